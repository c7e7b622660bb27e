//! A node's access to the outside world: time, randomness, tasks, sockets, disks, TLS and
//! discovery.
//!
//! The node simulator runs entire nodes deterministically, with simulated networks, disks and
//! clocks. That is possible only if a node never calls the operating system directly. So a node
//! calls the functions of this crate instead. In the crates that a node consists of, Clippy forbids
//! direct calls such as `SystemTime::now`.
//!
//! Each function passes the call to the thread's [`current`] [`Platform`]. Normally that is the
//! operating system. A simulator [enters](enter) a platform of its own whenever it runs code of a
//! simulated node. For example, [`wall`] then returns that node's clock, which may be wrong on
//! purpose. A simulated node therefore runs the same compiled code as a real node.
//!
//! Timers and `Instant`s are those of Tokio, whose clock a simulator pauses.
//!
//! Two more modules connect a node to other machines. [`discovery`] finds the addresses of other
//! nodes. Its backends call the operating system directly, and are not simulated. `tls`, behind the
//! feature of that name, loads certificates and encrypts connections.

pub mod discovery;
pub mod disk;
mod file_system;
pub mod net;
mod os;
pub mod task;
mod timeouts;
pub mod timer;
#[cfg(feature = "tls")]
pub mod tls;

use file_system::Disk;
use net::{Listener, Stream};
use std::any::Any;
use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::{Duration, SystemTime};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// A boxed future.
pub type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The result of a task, with its type erased, so that [`Platform`] can be a trait object.
pub type Output = Box<dyn Any + Send>;

/// A closure to run on a thread that may block.
pub type Work = Box<dyn FnOnce() -> Output + Send>;

/// The operating system as one process sees it: either the real one, or a simulated machine.
pub trait Platform: Sync {
    /// Returns the machine's clock, which may jump.
    fn wall(&self) -> SystemTime;

    /// Returns a monotonic time since 1970: the machine's clock at the start of the process, plus
    /// the time since.
    fn monotonic(&self) -> Duration;

    /// Returns the variable that stores this process's clock correction: the milliseconds to add to
    /// [`monotonic`](Platform::monotonic) to get the time on which the cluster agrees. It is 0 at
    /// first.
    fn correction(&self) -> &AtomicI64;

    /// Returns 64 random bits, which are cryptographically secure outside a simulator.
    fn random(&self) -> u64;

    /// Wraps a future that is about to be spawned, so that it belongs to this process. A simulator
    /// enters this platform whenever the task is polled. The operating system returns the task
    /// unchanged.
    fn adopt(&'static self, task: Boxed<Output>) -> Boxed<Output>;

    /// Runs `work` on the blocking pool of `runtime`.
    fn blocking(&'static self, runtime: &Handle, work: Work) -> JoinHandle<Output>;

    /// Runs work on a new thread. Fails if the system refuses one.
    fn thread(&'static self, name: &str, work: Work) -> io::Result<()>;

    /// Returns a runtime on a new thread, which lasts at least until `end` is ready.
    fn runtime(&'static self, name: &str, end: Boxed<()>) -> io::Result<Handle>;

    /// Blocks the calling thread until `future` is ready, or `limit` has passed. Must not be called
    /// on a thread that runs tasks.
    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>, limit: Option<Duration>);

    /// Returns a runtime whose timers last as long as the process. Only the first call can fail.
    fn timers(&self) -> io::Result<&Handle>;

    /// Listens on a TCP port, on the current runtime.
    fn listen(&'static self, address: SocketAddr) -> io::Result<Listener>;

    /// Opens a TCP connection. `ConnectionRefused` means that the machine is reachable, but nothing
    /// listens on the port.
    fn connect(&'static self, address: SocketAddr) -> Boxed<io::Result<Stream>>;

    /// Looks up the addresses of `HOST:PORT`.
    fn resolve(&self, name: &str) -> Boxed<io::Result<Vec<SocketAddr>>>;

    /// Returns the file system.
    fn disk(&self) -> Arc<dyn Disk>;

    /// Returns the bytes that this process uses for records. `allocated` is the allocator's count
    /// for all records. The two differ only in a simulator, whose nodes share one allocator.
    fn own_record_bytes(&self, allocated: usize) -> usize;
}

thread_local! {
    static CURRENT: Cell<&'static dyn Platform> = const { Cell::new(&os::Os) };
}

/// Returns the platform of the running code.
#[inline]
pub fn current() -> &'static dyn Platform {
    CURRENT.get()
}

/// Runs `step` with `platform` as the thread's current platform. The previous one is restored
/// afterwards, also after a panic.
pub fn enter<R>(platform: &'static dyn Platform, step: impl FnOnce() -> R) -> R {
    struct RestorePlatform(&'static dyn Platform);

    impl Drop for RestorePlatform {
        fn drop(&mut self) {
            CURRENT.set(self.0);
        }
    }

    let _before = RestorePlatform(CURRENT.replace(platform));
    step()
}

/// Returns the clock of this machine, which may jump.
pub fn wall() -> SystemTime {
    current().wall()
}

/// Returns 64 random bits.
pub fn random() -> u64 {
    current().random()
}
