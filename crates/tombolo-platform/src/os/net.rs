//! The sockets of the operating system.

use crate::net::{Keepalive, Listener, Port, Socket, Stream};
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{Interest, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// Length of the kernel's queue of new connections; the system may set a lower limit. Thousands of
/// clients often reconnect at once after a restart.
const BACKLOG: u32 = 4096;

pub(super) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // Otherwise the port would be blocked for a while after a restart, by old connections in
    // TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

impl From<TcpListener> for Listener {
    fn from(listener: TcpListener) -> Listener {
        Listener::new(OsPort(listener))
    }
}

#[derive(Debug)]
struct OsPort(TcpListener);

impl Port for OsPort {
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(Stream, SocketAddr)>> {
        self.0.poll_accept(context).map_ok(|(stream, address)| (stream.into(), address))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

impl From<TcpStream> for Stream {
    fn from(stream: TcpStream) -> Stream {
        Stream::new(OsSocket(stream))
    }
}

#[derive(Debug)]
struct OsSocket(TcpStream);

impl Socket for OsSocket {
    fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_read_ready(context)
    }

    fn poll_read(&self, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            ready!(self.0.poll_read_ready(context))?;
            let mut read = None;
            let _ = self.0.try_io(Interest::READABLE, || {
                let capacity = into.remaining();
                // A short read means that the socket is empty now. Reporting `WouldBlock` to Tokio
                // saves the next system call, which would find nothing.
                match read.insert(self.0.try_read_buf(into)) {
                    Ok(count) if (1..capacity).contains(count) => {
                        Err(io::ErrorKind::WouldBlock.into())
                    }
                    _ => Ok(()),
                }
            });
            match read {
                None => {}
                Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => {}
                Some(read) => return Poll::Ready(read.map(drop)),
            }
        }
    }

    fn poll_peek(&self, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.0.poll_peek(context, into).map_ok(drop)
    }

    #[cfg(target_os = "linux")]
    fn has_input_ended(&self) -> bool {
        use rustix::event::{PollFd, PollFlags, Timespec, poll};
        // Ask the kernel directly. Tokio assumes that a new socket is readable, and learns that it
        // was closed only when it next polls for events.
        let mut poll_fds = [PollFd::new(&self.0, PollFlags::RDHUP)];
        poll(&mut poll_fds, Some(&Timespec::default())).is_ok_and(|ended| ended > 0)
    }

    #[cfg(not(target_os = "linux"))]
    fn has_input_ended(&self) -> bool {
        let ready = std::pin::pin!(self.0.ready(Interest::READABLE));
        match ready.poll(&mut Context::from_waker(std::task::Waker::noop())) {
            Poll::Ready(Ok(ready)) => ready.is_read_closed(),
            Poll::Ready(Err(_)) => true,
            Poll::Pending => false,
        }
    }

    fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.poll_write_ready(context)
    }

    fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn try_write_vectored(&self, pieces: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(pieces)
    }

    fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        SockRef::from(&self.0).shutdown(how)
    }

    fn tune(&self, Keepalive { after, every, probes }: Keepalive) -> io::Result<()> {
        self.0.set_nodelay(true)?;
        let probes = TcpKeepalive::new().with_time(after).with_interval(every).with_retries(probes);
        SockRef::from(&self.0).set_tcp_keepalive(&probes)
    }

    fn set_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        SockRef::from(&self.0).set_tcp_user_timeout(timeout)
    }

    #[cfg(target_os = "linux")]
    fn limit_unsent(&self, bytes: u32) -> io::Result<()> {
        SockRef::from(&self.0).set_tcp_notsent_lowat(bytes)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.0.peer_addr()
    }

    fn descriptor(&self) -> i32 {
        self.0.as_raw_fd()
    }
}
