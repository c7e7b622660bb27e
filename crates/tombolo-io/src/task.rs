//! Spawning tasks and threads, and blocking on futures.
//!
//! These functions replace those of Tokio and `std::thread`. They go through the current
//! [`Platform`](crate::Platform), so that a simulator knows to which node each task belongs, and
//! decides when it runs. On the operating system they behave like the originals.

use crate::{Boxed, Output, current};
use std::io;
use std::marker::PhantomData;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::runtime::{EnterGuard, Handle};
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinError, JoinHandle, JoinSet};

/// A Tokio runtime, whose tasks belong to the platform that spawns them.
#[derive(Clone, Debug)]
pub struct Runtime(Handle);

impl From<Handle> for Runtime {
    fn from(handle: Handle) -> Runtime {
        Runtime(handle)
    }
}

impl Runtime {
    /// Returns the runtime of the running code. Panics outside of one.
    pub fn current() -> Runtime {
        Runtime(Handle::current())
    }

    /// Starts a single-threaded runtime on a new thread. The runtime ends when the returned sender
    /// is used or dropped.
    ///
    /// # Errors
    ///
    /// If the system refuses a thread or a file descriptor.
    pub fn start(name: &str) -> io::Result<(Runtime, oneshot::Sender<()>)> {
        let (end, ended) = oneshot::channel();
        let handle = current().runtime(name, Box::pin(async { _ = ended.await }))?;
        Ok((Runtime(handle), end))
    }

    /// Makes this the current runtime, until the guard is dropped.
    pub fn enter(&self) -> EnterGuard<'_> {
        self.0.enter()
    }

    /// Starts a task. It keeps running if the handle is dropped.
    pub fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.0.spawn(TypedTask::adopt(task))
    }

    /// Runs `work` on a thread that may block. It keeps running if the returned future is dropped.
    pub fn spawn_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Blocking<T> {
        Blocking(current().blocking(&self.0, Box::new(move || Box::new(work()))), PhantomData)
    }
}

/// Calls [`Runtime::spawn`] on the current runtime.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    Runtime::current().spawn(task)
}

/// Calls [`Runtime::spawn_blocking`] on the current runtime.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Blocking<T> {
    Runtime::current().spawn_blocking(work)
}

/// Runs work on a new thread, which belongs to no runtime.
///
/// # Errors
///
/// If the system refuses a thread.
pub fn spawn_thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let work = move || -> Output {
        work();
        Box::new(())
    };
    current().thread(name, Box::new(work))
}

/// Blocks the thread until `future` is ready. Must not be called on a thread that runs tasks.
///
/// During this wait, and during each disk operation, a simulator runs other tasks on the same
/// thread. If one of those tasks needs an ordinary mutex that the caller holds, the thread
/// deadlocks. So a lock that is held across a wait or a disk operation must be a Tokio lock, and
/// must be acquired through this function.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    wait(future, None).expect("the wait has no limit")
}

/// As [`block_on`], but returns `None` after `limit`.
pub fn block_for<T>(limit: Duration, future: impl Future<Output = T>) -> Option<T> {
    wait(future, Some(limit))
}

/// Blocks the thread for `span`; see [`block_on`].
pub fn sleep(span: Duration) {
    block_for(span, std::future::pending::<()>());
}

fn wait<T>(future: impl Future<Output = T>, limit: Option<Duration>) -> Option<T> {
    let mut output = None;
    current().block_on(pin!(async { output = Some(future.await) }), limit);
    output
}

/// A future for the result of [`spawn_blocking`]. An error means that the work has panicked, or
/// that the runtime ended before the work began.
#[derive(Debug)]
pub struct Blocking<T>(JoinHandle<Output>, PhantomData<fn() -> T>);

impl<T> Blocking<T> {
    /// Returns true once the work has ended.
    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

impl<T: 'static> Future for Blocking<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_ok(downcast_output)
    }
}

/// Tasks that are aborted when the set is dropped.
#[derive(Debug)]
pub struct TaskSet<T>(JoinSet<T>);

impl<T> Default for TaskSet<T> {
    fn default() -> Self {
        TaskSet(JoinSet::new())
    }
}

impl<T: Send + 'static> TaskSet<T> {
    /// Starts a task on the current runtime.
    pub fn spawn(&mut self, task: impl Future<Output = T> + Send + 'static) -> AbortHandle {
        self.0.spawn(TypedTask::adopt(task))
    }

    /// Waits until any task ends, and returns its result. Returns `None` if the set is empty. This
    /// is cancel safe.
    pub async fn join_next(&mut self) -> Option<Result<T, JoinError>> {
        self.0.join_next().await
    }

    /// Aborts all tasks, and waits for their ends.
    pub async fn shutdown(&mut self) {
        self.0.shutdown().await;
    }
}

/// A task that the platform has adopted. Polling it restores the type of its result.
struct TypedTask<T>(Boxed<Output>, PhantomData<fn() -> T>);

impl<T: Send + 'static> TypedTask<T> {
    fn adopt(task: impl Future<Output = T> + Send + 'static) -> TypedTask<T> {
        TypedTask(current().adopt(Box::pin(ErasedTask(Box::pin(task)))), PhantomData)
    }
}

impl<T: 'static> Future for TypedTask<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        self.0.as_mut().poll(context).map(downcast_output)
    }
}

/// Erases the type of a task's result. An `async` block could do that too, but would store the task
/// twice.
struct ErasedTask<T>(Boxed<T>);

impl<T: Send + 'static> Future for ErasedTask<T> {
    type Output = Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Output> {
        self.0.as_mut().poll(context).map(|output| Box::new(output) as Output)
    }
}

fn downcast_output<T: 'static>(output: Output) -> T {
    *output.downcast().expect("a platform passes the result on")
}
