//! The map's synchronisation primitives under loom.

#![allow(unsafe_code, reason = "the map's own is tried with it")]

pub(crate) use loom::sync::Arc;
use loom::sync::Mutex;
pub(crate) use loom::sync::atomic::{AtomicPtr, AtomicU64, Ordering};

/// Each retired pointer goes to the collector at once, so that it is freed as early as allowed.
pub(crate) const BATCH_LENGTH: usize = 1;

/// Does nothing, because this collector has no batches.
pub(crate) fn flush_thread(_: &Collector) {}

/// A collector that drops retired items as soon as nobody is pinned.
pub(crate) struct Collector(Mutex<State>);

#[derive(Default)]
struct State {
    pinned: usize,
    retired: Vec<Box<dyn FnOnce() + Send>>,
}

struct Sent<T>(*mut T);

// SAFETY: Retired items may be dropped on any thread, as with `seize`.
unsafe impl<T> Send for Sent<T> {}

impl<T> Sent<T> {
    fn get(self) -> *mut T {
        self.0
    }
}

impl Collector {
    pub(crate) fn new() -> Collector {
        Collector(Mutex::default())
    }

    pub(crate) fn batch_size(self, _: usize) -> Collector {
        self
    }

    pub(crate) fn enter(&self) -> LocalGuard<'_> {
        self.0.lock().expect("no test poisons it").pinned += 1;
        LocalGuard(self)
    }

    /// # Safety
    ///
    /// The same as for `seize`.
    pub(crate) unsafe fn retire<T: 'static>(
        &self,
        item: *mut T,
        reclaim: unsafe fn(*mut T, &Collector),
    ) {
        let item = Sent(item);
        let dropped = move || {
            // SAFETY: Guaranteed by the caller, and nobody is pinned.
            unsafe { reclaim(item.get(), &Collector::new()) };
        };
        self.0.lock().expect("no test poisons it").retired.push(Box::new(dropped));
        self.free();
    }

    fn free(&self) {
        let mut state = self.0.lock().expect("no test poisons it");
        if state.pinned == 0 {
            let retired = std::mem::take(&mut state.retired);
            drop(state);
            retired.into_iter().for_each(|retired| retired());
        }
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.free();
    }
}

pub(crate) struct LocalGuard<'a>(&'a Collector);

/// The guard of a pinned reader, with the interface of `seize`.
pub(crate) trait Guard {
    fn protect<T>(&self, pointer: &AtomicPtr<T>, _: Ordering) -> *mut T {
        pointer.load(Ordering::Acquire)
    }
}

impl Guard for LocalGuard<'_> {}

impl Drop for LocalGuard<'_> {
    fn drop(&mut self) {
        self.0.0.lock().expect("no test poisons it").pinned -= 1;
        self.0.free();
    }
}
