//! A simulated process, which implements the platform that a node runs on.
//!
//! It gives the node its clocks, tasks, threads, sockets and disk. Each task is wrapped, so that it
//! runs only while its process does. For example, after [`Process::freeze`] no task of the node is
//! polled, but its sockets still accept connections and bytes, as after `SIGSTOP`.

use crate::chance;
use crate::machine::Machine;
use crate::socket::{self, Sockets};
use crate::thread::{self, Thread};
use parking_lot::Mutex;
use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tombolo_io::disk::Disk;
use tombolo_io::net::{Listener, Stream};
use tombolo_io::{Boxed, Output, Platform, Work};
use tombolo_store::allocated_records;

thread_local! {
    static RUNNING: Cell<Option<&'static Process>> = const { Cell::new(None) };
}

/// A process on a machine. It is never freed, so that oracles can ask what became of it.
pub struct Process {
    /// The machine that it runs on.
    pub machine: &'static Machine,
    /// The open connections.
    pub sockets: Sockets,
    /// Delivers SIGTERM.
    pub terminate: Notify,
    booted: OnceLock<Booted>,
    correction: AtomicI64,
    has_ended: AtomicBool,
    /// The tasks that wait for the thaw, while the process is frozen.
    frozen: Mutex<Option<Vec<Waker>>>,
    /// Number of times that it was frozen or thawed.
    freezes: AtomicUsize,
    tasks: AtomicUsize,
    /// Bytes of the records that this process has allocated. While the process's code is running,
    /// the bytes of all other processes instead.
    records: AtomicUsize,
}

struct Booted {
    runtime: Handle,
    at: Instant,
    wall: Duration,
    disk: Arc<dyn Disk>,
}

impl Process {
    pub(crate) fn new(machine: &'static Machine) -> &'static Process {
        Box::leak(Box::new(Process {
            machine,
            sockets: Sockets::default(),
            terminate: Notify::new(),
            booted: OnceLock::new(),
            correction: 0.into(),
            has_ended: false.into(),
            frozen: Mutex::new(None),
            freezes: 0.into(),
            tasks: 0.into(),
            records: 0.into(),
        }))
    }

    /// Returns the process whose code is running.
    pub fn running() -> Option<&'static Process> {
        RUNNING.get()
    }

    /// Gives the process the current runtime, and the disk of its machine.
    pub(crate) fn boot(&'static self) {
        self.booted.get_or_init(|| Booted {
            runtime: Handle::current(),
            at: Instant::now(),
            wall: self.machine.wall(),
            disk: self.machine.disk.mount(self),
        });
    }

    fn booted(&self) -> &Booted {
        self.booted.get().expect("only a process that has booted runs")
    }

    /// Ends the process at once. Nothing that it still does reaches a socket or a disk.
    pub(crate) fn end(&self) {
        self.has_ended.store(true, Relaxed);
    }

    /// Returns true after an exit, a kill or a power cut.
    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Relaxed)
    }

    /// Stops all tasks and threads, as SIGSTOP does. The kernel goes on.
    pub fn freeze(&self) {
        self.freezes.fetch_add(1, Relaxed);
        self.frozen.lock().get_or_insert_default();
    }

    /// Lets the tasks and threads go on, in a random order.
    pub fn thaw(&self) {
        self.freezes.fetch_add(1, Relaxed);
        let mut waiting = self.frozen.lock().take().unwrap_or_default();
        waiting.sort_by_cached_key(|_| chance::any());
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Returns a token for the present period of uninterrupted running, or `None` if the process is
    /// frozen or has ended. If two calls return the same `Some`, the process has run all the time
    /// between them.
    pub fn run_token(&self) -> Option<usize> {
        (!self.has_ended() && self.frozen.lock().is_none()).then(|| self.freezes.load(Relaxed))
    }

    /// Returns the number of tasks and threads.
    pub fn tasks(&self) -> usize {
        self.tasks.load(Relaxed)
    }

    fn run<R>(&'static self, step: impl FnOnce() -> R) -> R {
        if RUNNING.replace(Some(self)).is_some() {
            return step();
        }
        // All processes share one real heap, with one count of record bytes. This switches
        // `records` between the share of this process and that of all others.
        let switch = || {
            let other_part = allocated_records().wrapping_sub(self.records.load(Relaxed));
            self.records.store(other_part, Relaxed);
        };
        switch();
        let result = tombolo_io::enter(self, step);
        switch();
        RUNNING.set(None);
        result
    }
}

impl Platform for Process {
    fn wall(&self) -> SystemTime {
        UNIX_EPOCH + self.machine.wall()
    }

    fn monotonic(&self) -> Duration {
        self.booted().wall + self.booted().at.elapsed()
    }

    fn correction(&self) -> &AtomicI64 {
        &self.correction
    }

    fn random(&self) -> u64 {
        chance::any()
    }

    fn adopt(&'static self, task: Boxed<Output>) -> Boxed<Output> {
        self.tasks.fetch_add(1, Relaxed);
        Box::pin(Task { process: self, future: Some(task) })
    }

    fn blocking(&'static self, runtime: &Handle, work: Work) -> JoinHandle<Output> {
        runtime.spawn(self.adopt(Box::pin(async {
            scheduling_delay().await;
            let output = Thread::new(work).await;
            scheduling_delay().await;
            output
        })))
    }

    fn thread(&'static self, _: &str, work: Work) -> io::Result<()> {
        self.blocking(&self.booted().runtime, work);
        Ok(())
    }

    fn runtime(&'static self, _: &str, _: Boxed<()>) -> io::Result<Handle> {
        Ok(self.booted().runtime.clone())
    }

    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>, limit: Option<Duration>) {
        thread::block_on(future, limit);
    }

    fn timers(&self) -> io::Result<&Handle> {
        Ok(&self.booted().runtime)
    }

    fn listen(&'static self, address: SocketAddr) -> io::Result<Listener> {
        socket::listen(self, address)
    }

    fn connect(&'static self, address: SocketAddr) -> Boxed<io::Result<Stream>> {
        Box::pin(socket::connect(self, address))
    }

    fn resolve(&self, name: &str) -> Boxed<io::Result<Vec<SocketAddr>>> {
        let address = name.parse().map_err(|_| io::Error::other("the name is not known"));
        Box::pin(async { Ok(vec![address?]) })
    }

    fn disk(&self) -> Arc<dyn Disk> {
        Arc::clone(&self.booted().disk)
    }

    fn own_record_bytes(&self, allocated: usize) -> usize {
        // Records are freed some time after their removal, perhaps while another process runs. The
        // share of that process can then be negative, which must not look like full memory.
        usize::try_from(allocated.wrapping_sub(self.records.load(Relaxed)).cast_signed())
            .unwrap_or(0)
    }
}

/// Waits for a random short time, as a real thread does until it is scheduled.
async fn scheduling_delay() {
    match chance::within(0..10) {
        0..5 => {}
        5..9 => tokio::task::yield_now().await,
        _ => tokio::time::sleep(chance::millis(1..20)).await,
    }
}

/// A task that runs only while its process does.
struct Task {
    process: &'static Process,
    future: Option<Boxed<Output>>,
}

impl Future for Task {
    type Output = Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Output> {
        let process = self.process;
        if process.has_ended() {
            return Poll::Pending;
        }
        if let Some(waiting) = &mut *process.frozen.lock() {
            waiting.push(context.waker().clone());
            return Poll::Pending;
        }
        let future = self.future.as_mut().expect("only the drop takes it");
        process.run(|| future.as_mut().poll(context))
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.process.tasks.fetch_sub(1, Relaxed);
        self.process.run(|| self.future = None);
    }
}
