//! TCP connections and listeners, which work on any [`Platform`](crate::Platform).
//!
//! Code uses [`Stream`] and [`Listener`], much like the types of Tokio. They wrap the traits
//! [`Socket`] and [`Port`], which the operating system and the simulator implement. Each function
//! fails with the error of the system.

use std::fmt::Debug;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::{Shutdown, SocketAddr};
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// One end of a connection. One task at a time may wait to read, and one to write.
pub trait Socket: Debug + Send + Sync {
    /// Resolves when a read may succeed.
    fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Reads some bytes. At the end of the input it reads none.
    fn poll_read(&self, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>>;

    /// Reads some bytes, and leaves them for the next read.
    fn poll_peek(&self, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>>;

    /// Returns true if the peer has shut down its sending side, even if earlier bytes are still
    /// unread.
    fn has_input_ended(&self) -> bool;

    /// Resolves when a write may succeed.
    fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>>;

    /// Writes as many bytes as the system takes at once. `WouldBlock` if it takes none.
    fn try_write(&self, bytes: &[u8]) -> io::Result<usize>;

    /// As [`try_write`](Socket::try_write), for bytes in several pieces.
    fn try_write_vectored(&self, pieces: &[IoSlice<'_>]) -> io::Result<usize> {
        self.try_write(pieces.iter().find(|piece| !piece.is_empty()).map_or(&[], |piece| piece))
    }

    /// Shuts down reading, writing or both. Bytes that were written are still sent.
    fn shutdown(&self, how: Shutdown) -> io::Result<()>;

    /// Turns on `TCP_NODELAY`, and TCP keepalive with these settings.
    fn tune(&self, keepalive: Keepalive) -> io::Result<()>;

    /// Sets `TCP_USER_TIMEOUT`: the time after which the connection fails with `TimedOut` if the
    /// peer acknowledges nothing. `None` stands for the system's default of many minutes.
    fn set_timeout(&self, timeout: Option<Duration>) -> io::Result<()>;

    /// Makes writes fail with `WouldBlock` while about this many `bytes` wait to be sent, as
    /// `TCP_NOTSENT_LOWAT` does. Bytes that were sent but not yet acknowledged do not count, so a
    /// connection with a long round trip still gets its full bandwidth. A platform without such a
    /// limit does nothing.
    fn limit_unsent(&self, _bytes: u32) -> io::Result<()> {
        Ok(())
    }

    /// Returns the address of this end.
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Returns the address of the other end.
    fn peer_addr(&self) -> io::Result<SocketAddr>;

    /// Returns the number of the file descriptor, for operators to see.
    fn descriptor(&self) -> i32;
}

/// The settings of TCP keepalive, which probes the peer of an idle connection.
#[derive(Clone, Copy, Debug)]
pub struct Keepalive {
    /// Idle time before the first probe.
    pub after: Duration,
    /// Time between two probes.
    pub every: Duration,
    /// Number of unanswered probes that end a connection without a [timeout](Socket::set_timeout).
    pub probes: u32,
}

/// A connection. It closes when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Stream(Arc<dyn Socket>);

impl Stream {
    /// Wraps the socket of a platform.
    pub fn new(socket: impl Socket + 'static) -> Stream {
        Stream(Arc::new(socket))
    }

    /// Waits for the next byte, and leaves it to be read. Returns `None` at the end of the input.
    pub async fn peek(&self) -> io::Result<Option<u8>> {
        let mut byte = [0];
        let mut into = ReadBuf::new(&mut byte);
        poll_fn(|context| self.poll_peek(context, &mut into)).await?;
        Ok(into.filled().first().copied())
    }

    /// Waits until a write may succeed.
    pub async fn writable(&self) -> io::Result<()> {
        poll_fn(|context| self.poll_write_ready(context)).await
    }

    fn poll_writing(
        &self,
        context: &mut Context<'_>,
        write: impl Fn() -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.poll_write_ready(context))?;
            match write() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }
}

impl Deref for Stream {
    type Target = dyn Socket;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl AsyncRead for Stream {
    #[inline]
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.0.poll_read(context, into)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_writing(context, || self.0.try_write(bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_writing(context, || self.0.try_write_vectored(pieces))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.0.shutdown(Shutdown::Write) {
            // The peer has closed the connection first.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Poll::Ready(Ok(())),
            shut => Poll::Ready(shut),
        }
    }
}

/// A listening socket, as a platform implements it.
pub trait Port: Debug + Send + Sync {
    /// Takes the next connection, with the address of its other end.
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(Stream, SocketAddr)>>;

    /// Returns the address, with the port that the system has chosen for port 0.
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

/// A listening socket, which closes when it is dropped. It can be converted from Tokio's
/// `TcpListener`.
#[derive(Debug)]
pub struct Listener(Box<dyn Port>);

impl Listener {
    /// Wraps the port of a platform.
    pub fn new(port: impl Port + 'static) -> Listener {
        Listener(Box::new(port))
    }

    /// Waits for the next connection. This is cancel safe. Only one task at a time may wait.
    pub async fn accept(&self) -> io::Result<(Stream, SocketAddr)> {
        poll_fn(|context| self.0.poll_accept(context)).await
    }

    /// Returns the address, with the port that the system has chosen for port 0.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}
