//! Everything that a node takes from its surroundings: time, randomness, tasks, sockets and disks.
//!
//! The functions of this crate ask the [`current`] [`Platform`]. That is the operating system,
//! unless a simulator has [entered](enter) a platform of its own. So the simulated node is the
//! node that ships, in the same build. Clippy forbids the crates of a node every other way.
//!
//! Timers and `Instant`s are those of Tokio, whose clock a simulator pauses.

pub mod disk;
mod files;
pub mod net;
mod os;
pub mod task;
pub mod timer;

use files::Disk;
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

/// A future on the heap.
pub type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// The result of a task, of whatever type.
pub type Output = Box<dyn Any + Send>;

/// Work for a thread that may block.
pub type Work = Box<dyn FnOnce() -> Output + Send>;

/// One process on one machine.
pub trait Platform: Sync {
    /// Returns the machine's clock, which may jump.
    fn wall(&self) -> SystemTime;

    /// Returns a monotonic time since 1970: the machine's clock at the start of the process, plus
    /// the time since.
    fn steady(&self) -> Duration;

    /// The milliseconds by which the process believes the true time to be ahead of
    /// [`steady`](Platform::steady). Initially 0.
    fn correction(&self) -> &AtomicI64;

    /// Returns 64 random bits, which are fit for passwords.
    fn random(&self) -> u64;

    /// Makes a future a task of this process, before it is spawned.
    fn adopt(&'static self, task: Boxed<Output>) -> Boxed<Output>;

    /// Runs work on one of the threads of `runtime` that may block.
    fn blocking(&'static self, runtime: &Handle, work: Work) -> JoinHandle<Output>;

    /// Runs work on a new thread. Fails if the system refuses one.
    fn thread(&'static self, name: &str, work: Work) -> io::Result<()>;

    /// Returns a runtime on a new thread, which lasts at least until `end` is ready.
    fn runtime(&'static self, name: &str, end: Boxed<()>) -> io::Result<Handle>;

    /// Blocks a thread that may block until `future` is ready, or `limit` is over.
    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>, limit: Option<Duration>);

    /// Returns a runtime whose timers last as long as the process. Only the first call can fail.
    fn timers(&self) -> io::Result<&Handle>;

    /// Opens a port, on the current runtime.
    fn listen(&'static self, address: SocketAddr) -> io::Result<Listener>;

    /// Opens a connection. `ConnectionRefused` means that the machine has answered.
    fn connect(&'static self, address: SocketAddr) -> Boxed<io::Result<Stream>>;

    /// Looks up the addresses of `HOST:PORT`.
    fn resolve(&self, name: &str) -> Boxed<io::Result<Vec<SocketAddr>>>;

    /// Returns the file system.
    fn disk(&self) -> Arc<dyn Disk>;

    /// Returns the part of this process in the `allocated` bytes of all records of the program.
    fn own_records(&self, allocated: usize) -> usize;
}

thread_local! {
    static CURRENT: Cell<&'static dyn Platform> = const { Cell::new(&os::Os) };
}

/// Returns the platform of the running code.
#[inline]
pub fn current() -> &'static dyn Platform {
    CURRENT.get()
}

/// Runs `step` on another platform.
pub fn enter<R>(platform: &'static dyn Platform, step: impl FnOnce() -> R) -> R {
    struct Before(&'static dyn Platform);

    impl Drop for Before {
        fn drop(&mut self) {
            CURRENT.set(self.0);
        }
    }

    let _before = Before(CURRENT.replace(platform));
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
