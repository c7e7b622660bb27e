//! The [`Platform`] that ships: it passes each call to the operating system or to Tokio.

mod disk;
mod net;

use crate::files::Disk;
use crate::net::{Listener, Stream};
use crate::{Boxed, Output, Platform, Work};
use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::Ordering::{AcqRel, Release};
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinHandle;

pub(crate) struct Os;

impl Platform for Os {
    fn wall(&self) -> SystemTime {
        SystemTime::now()
    }

    fn steady(&self) -> Duration {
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
            // Without a limit, work that blocks would keep the thread alive.
            runtime.shutdown_timeout(Duration::from_millis(100));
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
        let _alone = STARTING.lock();
        if let Some(timers) = TIMERS.get() {
            return Ok(timers);
        }
        let handle = Os.runtime("tombolo-timer", Box::pin(std::future::pending()))?;
        Ok(TIMERS.get_or_init(|| handle))
    }

    fn listen(&'static self, address: SocketAddr) -> io::Result<Listener> {
        net::listen(address).map(Listener::from)
    }

    fn connect(&'static self, address: SocketAddr) -> Boxed<io::Result<Stream>> {
        Box::pin(async move { TcpStream::connect(address).await.map(Stream::from) })
    }

    fn resolve(&self, name: &str) -> Boxed<io::Result<Vec<SocketAddr>>> {
        let name = name.to_owned();
        Box::pin(async move { Ok(tokio::net::lookup_host(name).await?.collect()) })
    }

    fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(disk::FileSystem)
    }

    fn own_records(&self, allocated: usize) -> usize {
        allocated
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Poll;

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
