//! Counts allocated bytes, for the node's memory limit and its status.
//!
//! The memory of the process has three parts:
//!
//! - Records and slot arrays, which the heap counts itself ([`allocated_records`]).
//! - All other allocations, which are known only if [`CountedSystem`] is the global allocator
//!   ([`allocated_elsewhere`]).
//! - Resident memory that belongs to no allocation, such as gaps and stacks ([`unallocated`]).

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Bytes of records and of the arrays that point to them.
static RECORD_BYTES: AtomicUsize = AtomicUsize::new(0);

/// Counters of the bytes that [`CountedSystem`] has allocated. With a single counter, every
/// allocation would wait for the cache line that another thread has just written.
static OTHER_BYTES: [Counter; COUNTERS] = [const { Counter(AtomicUsize::new(0)) }; COUNTERS];

const COUNTERS: usize = 16;

/// A counter padded to two cache lines, because processors fetch lines in pairs.
#[repr(align(128))]
struct Counter(AtomicUsize);

thread_local! {
    /// Index of this thread's counter. The variable has no destructor, because the allocator is
    /// still called after destructors have run.
    static COUNTER_INDEX: Cell<usize> = const { Cell::new(usize::MAX) };

    /// Bytes that this thread has allocated, less those that it has freed. The count wraps around.
    static NET_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Returns the number of allocated bytes of all tables' records.
#[inline]
pub fn allocated_records() -> usize {
    RECORD_BYTES.load(Relaxed)
}

/// Returns the bytes that the process has allocated outside of records, or 0 unless
/// [`CountedSystem`] is its global allocator. All threads constantly write the underlying counters,
/// so this is too slow to call for every write.
pub fn allocated_elsewhere() -> usize {
    let total =
        OTHER_BYTES.iter().fold(0usize, |total, each| total.wrapping_add(each.0.load(Relaxed)));
    // The counters are read one by one, so the sum may include a free without its allocation, and
    // be negative.
    usize::try_from(total.cast_signed()).unwrap_or(0)
}

/// Returns the resident bytes of the process that belong to no allocation, such as gaps in the
/// heaps, and stacks. Returns 0 unless [`CountedSystem`] is the global allocator and the system is
/// Linux. Costs a few system calls.
pub fn unallocated() -> usize {
    let elsewhere = allocated_elsewhere();
    let resident = (elsewhere > 0).then(anonymous).flatten();
    resident.unwrap_or(0).saturating_sub(elsewhere + allocated_records())
}

/// Returns the resident bytes of the process that no file backs. Known on Linux only.
fn anonymous() -> Option<usize> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    Some(line.split_whitespace().next()?.parse::<usize>().ok()? * 1024)
}

/// Returns the number of bytes that this thread has allocated through [`CountedSystem`], less those
/// that it has freed. Only the wrapping difference of two readings has a meaning.
pub fn allocated_by_thread() -> usize {
    NET_BYTES.get()
}

pub(super) fn count_allocated(layout: Layout) {
    RECORD_BYTES.fetch_add(gross_size(layout), Relaxed);
}

pub(super) fn count_freed(layout: Layout) {
    RECORD_BYTES.fetch_sub(gross_size(layout), Relaxed);
}

/// Bytes that a block takes in the heap. Both `dlmalloc` and the system allocator put 8 bytes
/// before a block, and round blocks up to multiples of 16.
pub(super) fn gross_size(layout: Layout) -> usize {
    (layout.size() + 8).next_multiple_of(16)
}

/// Adds to this thread's counter. To subtract, pass the wrapping negation.
#[inline]
fn count(bytes: usize) {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    if COUNTER_INDEX.get() == usize::MAX {
        COUNTER_INDEX.set(NEXT.fetch_add(1, Relaxed) % COUNTERS);
    }
    NET_BYTES.set(NET_BYTES.get().wrapping_add(bytes));
    OTHER_BYTES[COUNTER_INDEX.get()].0.fetch_add(bytes, Relaxed);
}

/// A global allocator that wraps the system allocator, and counts the allocated bytes.
///
/// By default, a node's memory limit covers only its tables. If you make this type your
/// `#[global_allocator]`, the limit covers the memory of the entire process.
#[derive(Clone, Copy, Debug)]
pub struct CountedSystem;

impl CountedSystem {
    /// Tunes the system allocator so that it retains little freed memory, relative to a memory
    /// limit of `limit` bytes. `threads` is the number of busy threads.
    ///
    /// This affects the entire process. It slows down allocations that are larger than 1/256 of the
    /// limit, or larger than 4 MiB.
    pub fn fit(limit: u64, threads: usize) {
        let arenas = 2 * threads.min(256) as i32 + 1;
        // Each of glibc's heaps keeps up to twice `mapped_from` bytes of free memory at its end,
        // which `malloc_trim` does not return.
        let mapped_from = (limit / 256).clamp(256 << 10, 4 << 20);
        super::pages::tune_elsewhere(arenas, mapped_from as i32);
    }
}

// No `#[inline]`: inlined calls would be compiled with the application, which may be unoptimised.
// SAFETY: Every call is passed on to the system's allocator as it is.
unsafe impl GlobalAlloc for CountedSystem {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(gross_size(layout));
        // SAFETY: The caller keeps the contract of `GlobalAlloc`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(gross_size(layout));
        // SAFETY: The caller keeps the contract of `GlobalAlloc`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(gross_size(layout).wrapping_neg());
        // SAFETY: The caller keeps the contract of `GlobalAlloc`.
        unsafe { System.dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: The size was checked by the caller; the alignment is that of a layout.
        let new = unsafe { Layout::from_size_align_unchecked(size, layout.align()) };
        count(gross_size(new).wrapping_sub(gross_size(layout)));
        // SAFETY: The caller keeps the contract of `GlobalAlloc`.
        unsafe { System.realloc(block, layout, size) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counted_block_keeps_its_content_when_it_grows() {
        let short = Layout::new::<[u64; 2]>();
        let long = Layout::new::<[u64; 100]>();
        // SAFETY: The layouts are not empty. Each block is used within its layout, and freed once.
        unsafe {
            CountedSystem.dealloc(CountedSystem.alloc(short), short);
            let block = CountedSystem.alloc_zeroed(short);
            block.write(7);
            let grown = CountedSystem.realloc(block, short, long.size());
            assert_eq!(grown.cast::<[u8; 2]>().read(), [7, 0]);
            CountedSystem.dealloc(grown, long);
        }
    }

    #[test]
    fn threads_may_free_what_others_allocated() {
        let size = 1 << 40;
        let before = allocated_elsewhere();
        std::thread::spawn(move || count(size)).join().expect("it only counts");
        let full = allocated_elsewhere();
        std::thread::spawn(move || count(size.wrapping_neg())).join().expect("it only counts");
        assert!(full >= size && allocated_elsewhere() < size, "{before} {full}");
    }
}
