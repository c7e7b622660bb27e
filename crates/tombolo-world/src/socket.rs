//! TCP sockets that behave more like real ones than those of turmoil.
//!
//! Without this, no writer would block and no connection would time out as in production. The
//! module adds what a kernel does: buffers with a size in bytes, timeouts, a backlog that fills
//! while the process is frozen, and a connect that hangs if the path is cut.

use crate::add_to_digest;
use crate::bandwidth::{self, Flow};
use crate::chance;
use crate::network::{self, Cut};
use crate::process::Process;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;
use std::{fmt, io};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tombolo_io::Boxed;
use tombolo_io::net::{Keepalive, Listener, Port, Socket, Stream};
use turmoil::net::{TcpListener, TcpStream};

/// Time after which the kernel closes an unresponsive connection that has no timeout of its own.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(900);

/// Flow control for one direction of a connection. It limits the bytes that are written and not
/// read yet.
struct Window {
    free: usize,
    writer: Option<Waker>,
    has_reader: bool,
    /// The passage of the bytes through a bottleneck, if the path has one.
    flow: Option<Arc<Flow>>,
}

impl Window {
    /// Returns the number of bytes that the sender may write now.
    fn writable(&self) -> usize {
        self.free.min(self.flow.as_ref().map_or(usize::MAX, |flow| flow.writable()))
    }
}

/// A sender and a receiver.
type Direction = (SocketAddr, SocketAddr);

/// The windows of new connections, which only one end has fetched so far. The other end finds its
/// window here.
static WINDOWS: Mutex<BTreeMap<Direction, Arc<Mutex<Window>>>> = Mutex::new(BTreeMap::new());

/// Forgets the connections of an earlier run.
pub(crate) fn clear() {
    WINDOWS.lock().clear();
}

fn window(from: SocketAddr, to: SocketAddr) -> Arc<Mutex<Window>> {
    let mut windows = WINDOWS.lock();
    windows.remove(&(from, to)).unwrap_or_else(|| {
        let flow = bandwidth::open_flow(from.ip(), to.ip());
        let any_size = || chance::one_of([16 << 10, 256 << 10, 4 << 20]);
        let free = flow.as_ref().map_or_else(any_size, |flow| flow.buffer_bytes);
        let window = Arc::new(Mutex::new(Window { free, writer: None, has_reader: true, flow }));
        windows.insert((from, to), Arc::clone(&window));
        window
    })
}

/// The open sockets of a process.
#[derive(Default)]
pub struct Sockets(Mutex<Vec<Weak<Mutex<SocketEnd>>>>);

impl Sockets {
    fn each(&self, mut visit: impl FnMut(&mut SocketEnd)) {
        self.0.lock().retain(|end| end.upgrade().inspect(|end| visit(&mut end.lock())).is_some());
    }

    /// Ends the connections that have timed out, or were reset. The kernel does so regularly.
    pub(crate) fn sweep(&self) {
        self.each(SocketEnd::sweep);
    }

    pub(crate) fn close_all(&self) {
        self.each(|end| end.close(io::ErrorKind::NotConnected));
    }

    /// Resets about half of the connections with another machine.
    pub fn reset(&self, peer: IpAddr) {
        self.each(|end| end.is_reset |= end.peer.ip() == peer && chance::percent(50));
    }
}

/// One end of a connection.
struct SocketEnd {
    /// The connection, or the error that has ended it.
    stream: Result<TcpStream, io::ErrorKind>,
    local: SocketAddr,
    peer: SocketAddr,
    /// The bytes that turmoil has delivered. Only [`SocketEnd::readable`] of them have arrived.
    received: VecDeque<u8>,
    /// Set once the input has ended, by a close or an error. The reader gets it after `received`.
    input_end: Option<Result<(), io::ErrorKind>>,
    reader: Option<Waker>,
    incoming: Arc<Mutex<Window>>,
    outgoing: Arc<Mutex<Window>>,
    timeout: Option<Duration>,
    /// The time since which the peer has acknowledged nothing.
    unacked_since: Option<Instant>,
    /// The path's count of losses when this connection was opened. Turmoil never retransmits, so a
    /// higher count means that the connection is dead.
    losses: usize,
    is_reset: bool,
}

impl SocketEnd {
    fn cut(&self) -> Option<Cut> {
        network::between(self.local.ip(), self.peer.ip())
    }

    fn sweep(&mut self) {
        let cut = self.cut();
        let has_lost = network::losses(self.local.ip(), self.peer.ip()) != self.losses;
        let since = self.unacked_since.unwrap_or_else(Instant::now);
        self.unacked_since = (cut.is_some() || has_lost).then_some(since);
        let outgoing = self.outgoing.lock();
        let is_refused = outgoing.free == 0 && !outgoing.has_reader && cut.is_none();
        drop(outgoing);
        if self.is_reset || is_refused {
            self.close(io::ErrorKind::ConnectionReset);
        } else if self.unacked_since.is_some()
            && since.elapsed() >= self.timeout.unwrap_or(DEFAULT_TIMEOUT)
        {
            self.close(io::ErrorKind::TimedOut);
        }
    }

    fn close(&mut self, error: io::ErrorKind) {
        if self.stream.is_ok() {
            self.stream = Err(error);
        }
        self.incoming.lock().has_reader = false;
        self.reader.take().into_iter().for_each(Waker::wake);
        self.outgoing.lock().writer.take().into_iter().for_each(Waker::wake);
    }

    /// Returns the number of bytes in `received` that have passed the bottleneck, if there is one.
    fn readable(&self) -> usize {
        let arrived = self.incoming.lock().flow.as_ref().map_or(usize::MAX, |flow| flow.arrived());
        self.received.len().min(arrived)
    }

    /// Ends the input without waiting for the bytes that are still in a bottleneck.
    fn abort_input(&mut self, end: Result<(), io::ErrorKind>) {
        self.received.truncate(self.readable());
        self.input_end.get_or_insert(end);
    }

    /// Moves all bytes that turmoil has delivered into `received`. Ready if there is input to read,
    /// or if the input has ended.
    fn poll_input(&mut self, context: &mut Context<'_>) -> Poll<()> {
        while self.input_end.is_none() {
            let mut bytes = [std::mem::MaybeUninit::uninit(); 4096];
            let mut into = ReadBuf::uninit(&mut bytes);
            let read = match &mut self.stream {
                Ok(stream) => Pin::new(stream).poll_read(context, &mut into),
                Err(error) => Poll::Ready(Err((*error).into())),
            };
            match read {
                Poll::Pending => break,
                Poll::Ready(Err(error)) => self.abort_input(Err(error.kind())),
                Poll::Ready(Ok(())) if into.filled().is_empty() => self.input_end = Some(Ok(())),
                Poll::Ready(Ok(())) => self.received.extend(into.filled()),
            }
        }
        if let Err(error) = self.stream {
            self.abort_input(Err(error));
        }
        let has_ended = self.received.is_empty() && self.input_end.is_some();
        if self.readable() == 0 && !has_ended {
            self.reader = Some(context.waker().clone());
            self.incoming.lock().flow.iter().for_each(|flow| flow.wake_on_arrival(context.waker()));
            return Poll::Pending;
        }
        Poll::Ready(())
    }

    /// Copies input without taking it. Returns the number of bytes.
    fn poll_copy(
        &mut self,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_input(context));
        if let (true, Some(Err(error))) = (self.received.is_empty(), self.input_end) {
            return Poll::Ready(Err(error.into()));
        }
        let count = self.readable().min(into.remaining());
        into.put_slice(&self.received.make_contiguous()[..count]);
        Poll::Ready(Ok(count))
    }
}

impl Drop for SocketEnd {
    fn drop(&mut self) {
        self.incoming.lock().has_reader = false;
    }
}

struct SimulatedSocket {
    process: &'static Process,
    end: Arc<Mutex<SocketEnd>>,
}

impl fmt::Debug for SimulatedSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulated").finish_non_exhaustive()
    }
}

fn open(process: &'static Process, stream: TcpStream) -> io::Result<Stream> {
    let local = stream.local_addr()?;
    let peer = stream.peer_addr()?;
    let end = Arc::new(Mutex::new(SocketEnd {
        stream: Ok(stream),
        local,
        peer,
        received: VecDeque::new(),
        input_end: None,
        reader: None,
        incoming: window(peer, local),
        outgoing: window(local, peer),
        timeout: None,
        unacked_since: None,
        losses: network::losses(local.ip(), peer.ip()),
        is_reset: false,
    }));
    process.sockets.0.lock().push(Arc::downgrade(&end));
    Ok(Stream::new(SimulatedSocket { process, end }))
}

impl Socket for SimulatedSocket {
    fn poll_read_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.end.lock().poll_input(context).map(Ok)
    }

    fn poll_read(&self, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut end = self.end.lock();
        let count = ready!(end.poll_copy(context, into))?;
        end.received.drain(..count);
        let mut window = end.incoming.lock();
        window.free += count;
        window.flow.iter().for_each(|flow| flow.note_read(count));
        window.writer.take().into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(()))
    }

    fn poll_peek(&self, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.end.lock().poll_copy(context, into).map_ok(drop)
    }

    fn has_input_ended(&self) -> bool {
        let mut end = self.end.lock();
        let _ = end.poll_input(&mut Context::from_waker(Waker::noop()));
        end.input_end.is_some() && end.readable() == end.received.len()
    }

    fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let end = self.end.lock();
        let mut window = end.outgoing.lock();
        if window.writable() == 0 && end.stream.is_ok() {
            window.writer = Some(context.waker().clone());
            window.flow.iter().for_each(|flow| flow.wake_on_sending(context.waker()));
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }

    fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        if self.process.has_ended() {
            return Err(io::ErrorKind::NotConnected.into());
        }
        let end = self.end.lock();
        let stream = end.stream.as_ref().map_err(|error| *error)?;
        let mut window = end.outgoing.lock();
        if window.writable() == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let bytes = &bytes[..bytes.len().min(window.writable())];
        // A reader must cope with a message that arrives in pieces.
        let at = if chance::percent(5) { chance::within(0..bytes.len() as u64 + 1) } else { 0 };
        let (first, second) = bytes.split_at(at as usize);
        stream.try_write(first)?;
        stream.try_write(second)?;
        window.free -= bytes.len();
        window.flow.iter().for_each(|flow| flow.note_written(bytes.len()));
        add_to_digest((end.local, end.peer), bytes);
        Ok(bytes.len())
    }

    fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        let mut end = self.end.lock();
        if how != Shutdown::Write {
            end.abort_input(Ok(()));
            end.reader.take().into_iter().for_each(Waker::wake);
        }
        let stream = end.stream.as_mut().map_err(|error| *error)?;
        at_once(pin!(std::future::poll_fn(|context| Pin::new(&mut *stream).poll_shutdown(context))))
    }

    fn tune(&self, _: Keepalive) -> io::Result<()> {
        Ok(())
    }

    fn set_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.end.lock().timeout = timeout;
        Ok(())
    }

    fn limit_unsent(&self, bytes: u32) -> io::Result<()> {
        let end = self.end.lock();
        // Without a bottleneck, every byte is sent at once.
        end.outgoing.lock().flow.iter().for_each(|flow| flow.limit_unsent(bytes as usize));
        Ok(())
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.end.lock().local)
    }

    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.end.lock().peer)
    }

    fn descriptor(&self) -> i32 {
        self.end.lock().peer.port().into()
    }
}

fn at_once<T>(future: Pin<&mut impl Future<Output = T>>) -> T {
    match future.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => unreachable!("turmoil does this at once"),
    }
}

pub(crate) async fn connect(process: &'static Process, address: SocketAddr) -> io::Result<Stream> {
    loop {
        let is_cut = || network::between(process.machine.ip, address.ip()).is_some();
        if !is_cut() {
            match TcpStream::connect(address).await {
                // Turmoil reports a connection request over a cut path as refused. A real one would
                // hang, so retry.
                Err(_) if is_cut() => {}
                connected => return open(process, connected?),
            }
        }
        sleep(Duration::from_secs(1)).await;
    }
}

struct Backlog {
    address: SocketAddr,
    accepted: Mutex<mpsc::UnboundedReceiver<(Stream, SocketAddr)>>,
    /// The accept loop, which owns the port. It is stored here, so that dropping the listener frees
    /// the port at once.
    _accepting: Arc<Mutex<Boxed<()>>>,
}

impl fmt::Debug for Backlog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(f)
    }
}

pub(crate) fn listen(process: &'static Process, address: SocketAddr) -> io::Result<Listener> {
    let port = at_once(pin!(TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port()))))?;
    let address = SocketAddr::new(address.ip(), port.local_addr()?.port());
    let (backlog, accepted) = mpsc::unbounded_channel();
    let accepting: Arc<Mutex<Boxed<()>>> = Arc::new(Mutex::new(Box::pin(async move {
        while let Ok((stream, peer)) = port.accept().await {
            let _ = open(process, stream).map(|stream| backlog.send((stream, peer)));
        }
    })));
    // This task belongs to the simulated kernel, and so keeps running while the process is frozen.
    let kept = Arc::downgrade(&accepting);
    tokio::spawn(std::future::poll_fn(move |context| {
        kept.upgrade().map_or(Poll::Ready(()), |it| it.lock().as_mut().poll(context))
    }));
    Ok(Listener::new(Backlog { address, accepted: Mutex::new(accepted), _accepting: accepting }))
}

impl Port for Backlog {
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(Stream, SocketAddr)>> {
        let accepted = ready!(self.accepted.lock().poll_recv(context));
        Poll::Ready(accepted.ok_or_else(|| io::ErrorKind::NotConnected.into()))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}
