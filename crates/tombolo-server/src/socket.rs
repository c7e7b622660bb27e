//! A client's connection, with or without TLS.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use tombolo_platform::net::Stream;

use tombolo_tls::Tls;

/// Time limit of a TLS handshake.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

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
        tls: Option<&Tls>,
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
        // TLS and plain clients share one port, and only the first byte tells them apart.
        if first == Some(tombolo_tls::FIRST_BYTE) {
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

/// Polls once with a no-op waker. The caller waits for the socket by other means.
fn at_once<T>(poll: impl FnOnce(&mut Context<'_>) -> Poll<io::Result<T>>) -> io::Result<T> {
    match poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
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
