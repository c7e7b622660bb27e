//! An allocator that counts allocations. Unlike times, these counts do not vary with the machine's
//! speed.
//!
//! The methods of an allocator are unsafe by contract, so this module needs unsafe code. They pass
//! every call to the system's allocator and increment a counter.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Number of threads that have a counter of their own. The benchmarks have fewer threads.
const MAX_THREADS: usize = 64;

/// One counter for each thread, and a shared one for any further threads. Each has its own cache
/// line, so that counting costs only a load and a store.
static COUNTS: [Count; MAX_THREADS + 1] = [const { Count(AtomicU64::new(0)) }; MAX_THREADS + 1];

#[repr(align(64))]
struct Count(AtomicU64);

static THREADS_SO_FAR: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static COUNTER_INDEX: Cell<Option<usize>> = const { Cell::new(None) };
}

/// The system's allocator with a counter. It counts where it is the `#[global_allocator]`.
pub struct CountingAllocator;

/// Returns the number of allocations of this process so far. Resizing counts as one.
pub fn count() -> u64 {
    COUNTS.iter().map(|count| count.0.load(Ordering::Relaxed)).sum()
}

fn note() {
    // The initial value of `COUNTER_INDEX` is constant, so nothing is allocated here. Otherwise
    // this function would call itself.
    let mine = COUNTER_INDEX.get().unwrap_or_else(|| {
        let mine = THREADS_SO_FAR.fetch_add(1, Ordering::Relaxed).min(MAX_THREADS);
        COUNTER_INDEX.set(Some(mine));
        mine
    });
    let count = &COUNTS[mine].0;
    if mine < MAX_THREADS {
        // Only this thread changes the counter, so it needs no atomic addition.
        count.store(count.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
    } else {
        count.fetch_add(1, Ordering::Relaxed);
    }
}

// SAFETY: `System` keeps the contract of `GlobalAlloc`, and every method passes its arguments and
// results on unchanged. Counting neither allocates nor unwinds.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        note();
        // SAFETY: the caller keeps the contract of this method, which is that of `System`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        note();
        // SAFETY: see `alloc`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        note();
        // SAFETY: see `alloc`. `block` came from `System`, like every block of this allocator.
        unsafe { System.realloc(block, layout, size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: see `alloc`.
        unsafe { System.dealloc(block, layout) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_usable_and_counted() {
        let before = count();
        let layout = Layout::from_size_align(64, 8).unwrap();
        let larger = Layout::from_size_align(128, 8).unwrap();
        // SAFETY: the layouts are not empty, and each block is used within its size, and resized
        // and freed with its present layout.
        unsafe {
            let block = CountingAllocator.alloc(layout);
            block.write_bytes(7, 64);
            let block = CountingAllocator.realloc(block, layout, 128);
            assert_eq!(block.add(63).read(), 7);
            CountingAllocator.dealloc(block, larger);
            let zeroed = CountingAllocator.alloc_zeroed(layout);
            assert_eq!(zeroed.read(), 0);
            CountingAllocator.dealloc(zeroed, layout);
        }
        assert!(count() >= before + 3);
    }
}
