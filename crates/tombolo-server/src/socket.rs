//! Accepts the connections of clients, with or without TLS. The Redis server and HTTP both use it.
//!
//! TLS and plain clients share one port, and [`Socket::open`] tells them apart by their first byte.
//! For example, on a node with a certificate, a plain `redis-cli` on the same machine is served.
//! One on another machine gets an error in plain text, which says that TLS is needed.
//!
//! The file also has two helpers for the loops that accept connections. [`AcceptBacklog`] estimates
//! how long a connection has waited, and [`AcceptFailures`] backs off after an error.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::task::coop::has_budget_remaining;
use tokio::time::{Instant, timeout};
use tokio_rustls::server::TlsStream;
use tombolo_io::current;
use tombolo_io::net::Stream;
use tombolo_io::tls::ServerTls;

use crate::timeouts::{ACCEPT_LOG_INTERVAL, ACCEPT_RETRY_DELAY, TLS_HANDSHAKE_TIMEOUT};

/// Connection of a client.
pub(crate) enum Socket {
    Plain(Stream),
    Tls(Box<TlsStream<Stream>>),
}

impl Socket {
    /// Returns the underlying TCP stream.
    pub(crate) fn tcp(&self) -> &Stream {
        match self {
            Socket::Plain(stream) => stream,
            Socket::Tls(stream) => stream.get_ref().0,
        }
    }

    /// Prepares an accepted connection. If the node has a certificate, clients on other machines
    /// must use TLS; those that do not are sent `refusal`. Clients on this machine may choose.
    pub(crate) async fn open(
        mut stream: Stream,
        tls: Option<&ServerTls>,
        refusal: &str,
    ) -> io::Result<Socket> {
        let Some(tls) = tls else { return Ok(Socket::Plain(stream)) };
        // A dual-stack socket reports an IPv4 client by a mapped address, so canonicalise it first.
        let is_local = stream.peer_addr()?.ip().to_canonical().is_loopback();
        // Only peek: the TLS handshake must still be able to read this byte.
        let first = stream.peek();
        // Local clients get no timeout, because pools may connect long before their first request.
        let first =
            if is_local { first.await? } else { timeout(TLS_HANDSHAKE_TIMEOUT, first).await?? };
        if first == Some(tombolo_io::tls::FIRST_BYTE) {
            let stream = timeout(TLS_HANDSHAKE_TIMEOUT, tls.accept(stream)).await??;
            return Ok(Socket::Tls(Box::new(stream)));
        }
        if is_local {
            return Ok(Socket::Plain(stream));
        }
        // Refuse in plain text, so that the client can show its user why the connection failed.
        stream.write_all(refusal.as_bytes()).await?;
        Err(io::Error::other("a client on another machine does not use TLS"))
    }

    /// Resolves when a read may succeed. A TLS stream is always reported ready, because it may hold
    /// buffered data.
    pub(crate) fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Socket::Plain(stream) => stream.poll_read_ready(context),
            Socket::Tls(_) => Poll::Ready(Ok(())),
        }
    }

    /// Writes as much of `bytes` as is possible without waiting.
    pub(crate) fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Socket::Plain(stream) => stream.try_write(bytes),
            Socket::Tls(stream) => at_once(|context| Pin::new(stream).poll_write(context, bytes)),
        }
    }

    /// Flushes the data that TLS has buffered, as far as possible without waiting.
    pub(crate) fn try_flush(&mut self) -> io::Result<()> {
        match self {
            Socket::Plain(_) => Ok(()),
            Socket::Tls(stream) => at_once(|context| Pin::new(stream).poll_flush(context)),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Socket::Tls(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Socket::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            Socket::Tls(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Plain(stream) => Pin::new(stream).poll_flush(context),
            Socket::Tls(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Socket::Tls(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}

/// Polls once with a no-op waker. The caller waits for the socket by other means.
fn at_once<T>(poll: impl FnOnce(&mut Context<'_>) -> Poll<io::Result<T>>) -> io::Result<T> {
    match poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
    }
}

/// Estimates how long accepted connections have waited in the kernel's backlog.
///
/// After the process was suspended, the backlog may have thousands of connections. The last is
/// accepted much later than the first, but its commands may be just as old. So its commands too
/// must wait until the node has caught up with its peers; see `Connection::may_be_stale`.
#[derive(Default)]
pub(crate) struct AcceptBacklog {
    /// The monotonic time since which the backlog has not been empty.
    nonempty_since: Option<Duration>,
}

impl AcceptBacklog {
    /// Waits for `accept`. Also returns the monotonic time since which the backlog has not been
    /// empty.
    pub(crate) async fn take<T>(&mut self, accept: impl Future<Output = T>) -> (T, Duration) {
        let mut accept = pin!(accept);
        poll_fn(|context| {
            let polled = accept.as_mut().poll(context);
            // tokio also returns `Pending` to a task that has used up its cooperative scheduling
            // budget. Such a `Pending` does not mean that the backlog is empty.
            if polled.is_pending() && has_budget_remaining() {
                self.nonempty_since = None;
            }
            polled.map(|accepted| {
                (accepted, *self.nonempty_since.get_or_insert_with(|| current().monotonic()))
            })
        })
        .await
    }
}

/// Accept failures of one listener. The usual cause is a lack of file descriptors, which ends when
/// other connections close.
pub(crate) struct AcceptFailures {
    /// Protocol of the listener, for the log.
    protocol: &'static str,
    /// Time at which a failure was last logged.
    logged: Option<Instant>,
}

impl AcceptFailures {
    pub(crate) fn new(protocol: &'static str) -> AcceptFailures {
        AcceptFailures { protocol, logged: None }
    }

    /// Logs the failure, unless another one was logged recently. Then waits until a new attempt
    /// makes sense.
    pub(crate) async fn pause(&mut self, error: &io::Error) {
        if self.should_log(Instant::now()) {
            tracing::warn!(
                "cannot accept connections of {} clients: {error}. If this continues, raise the \
                 limit of open files (ulimit -Hn)",
                self.protocol
            );
        }
        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
    }

    fn should_log(&mut self, now: Instant) -> bool {
        let is_due =
            self.logged.is_none_or(|logged| now.duration_since(logged) >= ACCEPT_LOG_INTERVAL);
        if is_due {
            self.logged = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_failure_is_logged_now_and_then() {
        let mut failures = AcceptFailures::new("HTTP");
        let start = Instant::now();
        let mut logged = |after| failures.should_log(start + after);
        assert!(logged(Duration::ZERO));
        assert!(!logged(ACCEPT_RETRY_DELAY) && !logged(ACCEPT_LOG_INTERVAL - ACCEPT_RETRY_DELAY));
        assert!(logged(ACCEPT_LOG_INTERVAL));
        assert!(!logged(ACCEPT_LOG_INTERVAL + ACCEPT_RETRY_DELAY));
    }
}
