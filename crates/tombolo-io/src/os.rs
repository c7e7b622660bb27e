//! The real [`Platform`], which passes each call to the operating system or to Tokio.
//!
//! [`Os`] is the current platform of every thread, unless a simulator has entered another one. For
//! example, `Os::connect` opens a Tokio `TcpStream`, and wraps it in an [`OsSocket`]. [`OsPort`]
//! likewise wraps a listening socket, and [`FileSystem`] wraps `std::fs`.

use crate::file_system::{Disk, DiskFile, Kind};
use crate::net::{Keepalive, Listener, Port, Socket, Stream};
use crate::timeouts::RUNTIME_SHUTDOWN_TIMEOUT;
use crate::{Boxed, Output, Platform, Work};
use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use std::fs::{self, Permissions, TryLockError};
use std::io;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::Ordering::{AcqRel, Release};
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::thread::{self, Thread};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::io::{Interest, ReadBuf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinHandle;

pub(crate) struct Os;

impl Platform for Os {
    fn wall(&self) -> SystemTime {
        SystemTime::now()
    }

    fn monotonic(&self) -> Duration {
        static START: OnceLock<(Duration, Instant)> = OnceLock::new();
        // A clock that shows a time before 1970 is wrong, but must not stop the node.
        let since_epoch = || self.wall().duration_since(UNIX_EPOCH).unwrap_or_default();
        let (wall, instant) = START.get_or_init(|| (since_epoch(), Instant::now()));
        *wall + instant.elapsed()
    }

    fn correction(&self) -> &AtomicI64 {
        static CORRECTION: AtomicI64 = AtomicI64::new(0);
        &CORRECTION
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn adopt(&'static self, task: Boxed<Output>) -> Boxed<Output> {
        task
    }

    fn blocking(&'static self, runtime: &Handle, work: Work) -> JoinHandle<Output> {
        runtime.spawn_blocking(work)
    }

    fn thread(&'static self, name: &str, work: Work) -> io::Result<()> {
        thread::Builder::new().name(name.to_owned()).spawn(work).map(drop)
    }

    fn runtime(&'static self, name: &str, end: Boxed<()>) -> io::Result<Handle> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        thread::Builder::new().name(name.to_owned()).spawn(move || {
            runtime.block_on(end);
            runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
        })?;
        Ok(handle)
    }

    fn block_on(&self, mut future: Pin<&mut dyn Future<Output = ()>>, limit: Option<Duration>) {
        let deadline = limit.and_then(|limit| Instant::now().checked_add(limit));
        let unpark = Arc::new(Unpark { thread: thread::current(), is_woken: false.into() });
        let waker = Waker::from(Arc::clone(&unpark));
        while future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
            match deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())) {
                Some(Duration::ZERO) => return,
                // Check the flag too. If the future has parked the thread itself, it has consumed
                // the token of `unpark`, and parking again would miss the wake-up.
                _ if unpark.is_woken.swap(false, AcqRel) => {}
                None => thread::park(),
                Some(left) => thread::park_timeout(left),
            }
        }
    }

    fn timers(&self) -> io::Result<&Handle> {
        static TIMERS: OnceLock<Handle> = OnceLock::new();
        static STARTING: Mutex<()> = Mutex::new(());
        if let Some(timers) = TIMERS.get() {
            return Ok(timers);
        }
        let _starting = STARTING.lock();
        if let Some(timers) = TIMERS.get() {
            return Ok(timers);
        }
        let handle = Os.runtime("tombolo-timer", Box::pin(std::future::pending()))?;
        Ok(TIMERS.get_or_init(|| handle))
    }

    fn listen(&'static self, address: SocketAddr) -> io::Result<Listener> {
        listen(address).map(Listener::from)
    }

    fn connect(&'static self, address: SocketAddr) -> Boxed<io::Result<Stream>> {
        Box::pin(async move { TcpStream::connect(address).await.map(Stream::from) })
    }

    fn resolve(&self, name: &str) -> Boxed<io::Result<Vec<SocketAddr>>> {
        let name = name.to_owned();
        Box::pin(async move { Ok(tokio::net::lookup_host(name).await?.collect()) })
    }

    fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(FileSystem)
    }

    fn own_record_bytes(&self, allocated: usize) -> usize {
        allocated
    }
}

/// The waker of `block_on`, which unparks the blocked thread.
struct Unpark {
    thread: Thread,
    is_woken: AtomicBool,
}

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Release);
        self.thread.unpark();
    }
}

/// Length of the kernel's queue of new connections; the system may set a lower limit. Thousands of
/// clients often reconnect at once after a restart.
const BACKLOG: u32 = 4096;

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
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

struct FileSystem;

impl Disk for FileSystem {
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let mut options = fs::File::options();
        options.mode(0o600).read(true).write(true).create(true).truncate(true);
        Ok(Box::new(options.open(path)?))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(fs::File::open(path)?))
    }

    fn open_to_write(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(fs::File::options().read(true).write(true).open(path)?))
    }

    fn create_dir(&self, path: &Path, mode: u32) -> io::Result<()> {
        fs::DirBuilder::new().mode(mode).recursive(true).create(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        fs::File::open(path)?.sync_all()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let entries = fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
        let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
        paths.sort();
        Ok(paths)
    }

    fn kind(&self, path: &Path) -> Option<Kind> {
        Some(match fs::metadata(path).ok()? {
            it if it.is_file() => Kind::File(it.len()),
            it if it.is_dir() => Kind::Directory,
            _ => Kind::Other,
        })
    }

    fn follow_links(&self, path: &Path) -> PathBuf {
        fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
    }
}

impl DiskFile for fs::File {
    fn sync(&mut self) -> io::Result<()> {
        self.sync_data()
    }

    fn try_lock(&mut self) -> Result<(), TryLockError> {
        fs::File::try_lock(self)
    }

    fn set_mode(&mut self, mode: u32) -> io::Result<()> {
        self.set_permissions(Permissions::from_mode(mode))?;
        // `sync` flushes only the data, which need not include the permissions.
        self.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_future_that_parks_its_thread_loses_no_wake_up() {
        let mut is_first = true;
        let future = std::future::poll_fn(|context| {
            if !std::mem::take(&mut is_first) {
                return Poll::Ready(());
            }
            context.waker().wake_by_ref();
            thread::park();
            Poll::Pending
        });
        Os.block_on(std::pin::pin!(future), None);
    }
}
