//! Allocation from huge pages.
//!
//! The allocator `dlmalloc` divides the memory that this module gets from the system. Like the
//! system's allocator, it merges adjacent free pages, returns those at the end of the heap or all
//! when none is in use, and needs 8 bytes per block.
//!
//! A few surviving records can pin the memory of many deleted ones. [`give_back`] returns the free
//! pages between the records, and `compaction.rs` frees more pages.
//!
//! The system clears a page when it is first touched. For a huge page in a virtual machine this can
//! take milliseconds, in the middle of a client's write. So a thread of this module touches the
//! next page in advance.

use dlmalloc::{Allocator, Dlmalloc};
use parking_lot::Mutex;
use std::alloc::Layout;
use std::collections::BTreeSet;
use std::ptr::null_mut;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicPtr, Ordering};
use std::thread::{self, Thread};

/// Size of an ordinary page.
pub(super) const PAGE: usize = 4096;

/// Alignment of every block of this heap.
pub(super) const ALIGN: usize = 16;

/// Size of a huge page. On the few platforms with larger ones, the heap gets ordinary pages.
pub(super) const HUGE: usize = 2 * 1024 * 1024;

/// The heap, shared by all tables. Most allocations never reach it, because each thread keeps
/// blocks of its own (`block.rs`).
static HEAP: Mutex<Dlmalloc<Source>> = Mutex::new(
    const {
        let mut heap = Dlmalloc::new_with_allocator(Source { take, release });
        assert!(heap.set_granularity(HUGE));
        heap
    },
);

/// Allocates like `std::alloc::alloc`.
pub(super) unsafe fn alloc(layout: Layout) -> *mut u8 {
    // SAFETY: The caller keeps the contract of `std::alloc::alloc`.
    unsafe { HEAP.lock().malloc(layout.size(), layout.align()) }
}

/// Frees like `std::alloc::dealloc`.
pub(super) unsafe fn dealloc(block: *mut u8, layout: Layout) {
    // SAFETY: The caller keeps the contract of `std::alloc::dealloc`.
    unsafe { HEAP.lock().free(block, layout.size(), layout.align()) }
}

/// Addresses of the huge pages of the heap.
static PAGES: Mutex<BTreeSet<usize>> = Mutex::new(BTreeSet::new());

/// Returns the bytes that the heap has mapped, free or in use.
pub(super) fn mapped() -> usize {
    PAGES.lock().len() * HUGE
}

/// Returns the bytes of the blocks that are in use.
pub(super) fn used() -> usize {
    super::allocated_records().saturating_sub(super::large::used())
}

/// True during [`alloc_free`], which must not make the heap larger.
static IS_CLOSED: AtomicBool = AtomicBool::new(false);

/// Allocates a block from the free memory that the heap has. Returns null if there is none.
pub(super) fn alloc_free(size: usize) -> *mut u8 {
    let mut heap = HEAP.lock();
    IS_CLOSED.store(true, Ordering::Relaxed);
    // SAFETY: The alignment is a power of two, and the heap takes any size.
    let block = unsafe { heap.malloc(size, ALIGN) };
    IS_CLOSED.store(false, Ordering::Relaxed);
    block
}

/// Frees a block of [`alloc_free`].
pub(super) unsafe fn dealloc_free(block: *mut u8, size: usize) {
    // SAFETY: The caller guarantees that the block was allocated with this size, and is not used
    // any more.
    unsafe { HEAP.lock().free(block, size, ALIGN) }
}

/// True while huge pages are disabled for the heap.
static IS_SPARSE: AtomicBool = AtomicBool::new(false);

/// Disables or enables transparent huge pages for the heap. In the background, the kernel builds a
/// huge page wherever a small page is in use. That would undo [`give_back`] at about 100 MB a
/// minute.
fn set_sparse(is_sparse: bool) {
    let advice = if is_sparse { libc::MADV_NOHUGEPAGE } else { libc::MADV_HUGEPAGE };
    let pages = PAGES.lock();
    IS_SPARSE.store(is_sparse, Ordering::Relaxed);
    for page in pages.iter() {
        // SAFETY: The advice changes no content. Huge pages that exist stay as they are.
        unsafe { libc::madvise(std::ptr::without_provenance_mut(*page), HUGE, advice) };
    }
}

/// Asks for huge pages again if the heap has filled since [`give_back`].
pub(super) fn note_growth() {
    if IS_SPARSE.load(Ordering::Relaxed) && used() >= mapped() / 4 * 3 {
        set_sparse(false);
    }
}

/// Sizes of the free blocks that [`give_back`] looks for. The first is nearly a whole huge page.
const FREE: [usize; 4] = [HUGE - (4 << 10), 512 << 10, 128 << 10, 32 << 10];

/// Returns the free memory between records to the system, and reports the number of bytes. The
/// addresses stay in the heap.
pub(super) fn give_back() -> usize {
    set_sparse(true);
    let mut free = Vec::new();
    for size in FREE {
        loop {
            let block = alloc_free(size);
            if block.is_null() {
                break;
            }
            // Discard outside of the heap's lock, because the system call can take a while.
            discard(block, size);
            free.push((block, size));
        }
    }
    for (block, size) in &free {
        // SAFETY: The block was allocated above with this size.
        unsafe { dealloc_free(*block, *size) };
    }
    // Tombstones and the indexes of collections use the system's allocator, and glibc keeps free
    // pages unless asked to trim.
    #[cfg(target_env = "gnu")]
    // SAFETY: `malloc_trim` has no preconditions.
    unsafe {
        libc::malloc_trim(0);
    }
    free.iter().map(|(_, size)| size).sum()
}

/// Returns the whole pages within a block to the system. The block's content is lost.
pub(super) fn discard(block: *mut u8, size: usize) {
    let before = block.align_offset(PAGE);
    let pages = size.saturating_sub(before) / PAGE * PAGE;
    // SAFETY: These pages lie within the block. The heap only writes to free blocks, or reads what
    // it wrote there.
    unsafe { libc::madvise(block.wrapping_add(before).cast(), pages, libc::MADV_DONTNEED) };
}

/// The source of a heap's memory.
pub(super) struct Source {
    /// Returns a mapping, or null if there is none.
    pub(super) take: fn(usize) -> *mut u8,
    /// Releases the end of a mapping, or all of it, as [`unmap`] does.
    pub(super) release: fn(*mut u8, usize) -> bool,
}

// SAFETY: `take` returns zeroed memory of the stated length that nothing else uses. It is a
// mapping, so that any part of it that consists of whole pages can be returned.
unsafe impl Allocator for Source {
    fn alloc(&self, size: usize) -> (*mut u8, usize, u32) {
        ((self.take)(size), size, 0)
    }

    fn remap(&self, _: *mut u8, _: usize, _: usize, _: bool) -> *mut u8 {
        null_mut()
    }

    fn free_part(&self, start: *mut u8, size: usize, kept: usize) -> bool {
        (self.release)(start.wrapping_add(kept), size - kept)
    }

    fn free(&self, start: *mut u8, size: usize) -> bool {
        (self.release)(start, size)
    }

    fn can_release_part(&self, _: u32) -> bool {
        true
    }

    fn allocates_zeros(&self) -> bool {
        true
    }

    fn page_size(&self) -> usize {
        PAGE
    }
}

/// Provides huge pages to the allocator. The heap's lock is held, so only the thread in
/// `alloc_free` sees `IS_CLOSED` set.
fn take(size: usize) -> *mut u8 {
    if IS_CLOSED.load(Ordering::Relaxed) {
        return null_mut();
    }
    let ready = if size == HUGE { take_ready() } else { null_mut() };
    // Requests for several pages, and requests that come before the next page is prepared, touch
    // their pages on the caller's thread.
    let start = if ready.is_null() { map(size) } else { ready };
    if !start.is_null() {
        PAGES.lock().extend((start.addr()..start.addr() + size).step_by(HUGE));
    }
    start
}

fn release(start: *mut u8, size: usize) -> bool {
    let mut pages = PAGES.lock();
    let is_released = unmap(start, size);
    if is_released {
        let first = start.addr().next_multiple_of(HUGE);
        (first..start.addr() + size).step_by(HUGE).for_each(|page| _ = pages.remove(&page));
    }
    is_released
}

/// The next huge page, touched in advance. Null if there is none.
static READY: AtomicPtr<u8> = AtomicPtr::new(null_mut());

/// Takes the prepared page, or null, and wakes the thread that prepares the next one.
fn take_ready() -> *mut u8 {
    static PREPARER: OnceLock<Option<Thread>> = OnceLock::new();
    let page = READY.swap(null_mut(), Ordering::Acquire);
    let preparer = PREPARER.get_or_init(|| {
        let preparer = thread::Builder::new().name("tombolo-pages".to_owned());
        // If the thread cannot be started, allocations work, but may have to wait for the system.
        preparer.spawn(prepare).ok().map(|handle| handle.thread().clone())
    });
    preparer.iter().for_each(Thread::unpark);
    page
}

fn prepare() {
    loop {
        if READY.load(Ordering::Relaxed).is_null() {
            let page = map(HUGE);
            if !page.is_null() {
                // SAFETY: The page was just mapped and holds nothing. A kernel that does not know
                // this advice (before Linux 5.14) returns an error, and the page is touched at its
                // first use.
                unsafe { libc::madvise(page.cast(), HUGE, libc::MADV_POPULATE_WRITE) };
                READY.store(page, Ordering::Release);
            }
        }
        thread::park();
    }
}

/// Maps new memory that begins at the boundary of a huge page. Returns null if there is none.
fn map(size: usize) -> *mut u8 {
    // Map one extra huge page for alignment, because a mapping can begin anywhere between two
    // boundaries.
    let mapped = size + HUGE;
    // SAFETY: A new anonymous mapping does not affect existing memory.
    let start = unsafe {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let kind = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        libc::mmap(null_mut(), mapped, access, kind, -1, 0)
    };
    if start == libc::MAP_FAILED {
        return null_mut();
    }
    let start = start.cast::<u8>();
    let before = start.align_offset(HUGE);
    let begin = start.wrapping_add(before);
    unmap(start, before);
    unmap(begin.wrapping_add(size), HUGE - before);
    // SAFETY: The advice concerns pages of this mapping only. A system without huge pages refuses
    // it, and the memory consists of small pages.
    unsafe { libc::madvise(begin.cast(), size, libc::MADV_HUGEPAGE) };
    begin
}

/// Returns pages to the system. Returns false if the system did not take them.
pub(super) fn unmap(start: *mut u8, size: usize) -> bool {
    // SAFETY: All callers pass pages of a mapping of this heap that hold nothing.
    size == 0 || unsafe { libc::munmap(start.cast(), size) == 0 }
}

#[cfg(test)]
pub(super) mod tests {
    use super::{HUGE, READY, give_back};
    use crate::heap::{give, take};
    use parking_lot::Mutex;
    use std::alloc::Layout;
    use std::fs;
    use std::sync::atomic::Ordering;
    use std::time::{Duration, Instant};

    const BLOCK: Layout = match Layout::from_size_align(1_000, 8) {
        Ok(layout) => layout,
        Err(_) => unreachable!(),
    };
    pub(in crate::heap) const MIB: usize = 1024 * 1024;

    /// Held by tests that measure the memory of the process, because other tests would change it.
    pub(in crate::heap) static MEASURING: Mutex<()> = Mutex::new(());

    pub(in crate::heap) fn resident() -> usize {
        let pages = fs::read_to_string("/proc/self/statm").expect("Linux has it");
        let resident = pages.split(' ').nth(1).expect("the second number");
        resident.parse::<usize>().expect("a number") * 4096
    }

    /// The system's flags of the mapping that contains this address.
    fn flags(address: usize) -> String {
        let maps = fs::read_to_string("/proc/self/smaps").expect("Linux has it");
        let mut within = false;
        for line in maps.lines() {
            let span = line.split(' ').next().and_then(|span| span.split_once('-'));
            let number = |text| usize::from_str_radix(text, 16).ok();
            if let Some((Some(start), Some(end))) = span.map(|(a, b)| (number(a), number(b))) {
                within = (start..end).contains(&address);
            }
            if within && line.starts_with("VmFlags:") {
                return line.to_owned();
            }
        }
        panic!("no mapping has {address:x}");
    }

    #[test]
    fn blocks_lie_in_memory_that_may_use_huge_pages() {
        let _alone = MEASURING.lock();
        super::set_sparse(false);
        let block = take(BLOCK);
        let flags = flags(block.as_ptr().addr());
        assert!(flags.contains(" hg"), "{flags}");
        // SAFETY: It was taken so, and is given back once.
        unsafe { give(block, BLOCK) };
    }

    #[test]
    fn the_next_page_is_touched_in_advance() {
        let mut blocks = Vec::new();
        for _ in 0..3 {
            // Longer than a huge page, so that one has to be taken.
            blocks.extend((0..HUGE / BLOCK.size() + 1).map(|_| take(BLOCK)));
            let patience = Instant::now() + Duration::from_secs(20);
            while READY.load(Ordering::Relaxed).is_null() {
                assert!(Instant::now() < patience, "no page is made ready");
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        for block in blocks {
            // SAFETY: Each was taken so, and is given back once.
            unsafe { give(block, BLOCK) };
        }
    }

    #[test]
    fn unused_pages_are_returned_to_the_system() {
        let _alone = MEASURING.lock();
        let before = resident();
        let blocks: Vec<_> = (0..64 * MIB / BLOCK.size()).map(|_| take(BLOCK)).collect();
        for block in &blocks {
            // SAFETY: The block has so many bytes.
            unsafe { block.write_bytes(7, BLOCK.size()) };
        }
        let full = resident();
        assert!(full > before + 60 * MIB, "{before} {full}");
        for block in blocks {
            // SAFETY: Each was taken so, and is given back once.
            unsafe { give(block, BLOCK) };
        }
        let after = resident();
        assert!(after < before + 8 * MIB, "{before} {full} {after}");
    }

    #[test]
    fn free_memory_between_records_is_returned_on_demand() {
        let _alone = MEASURING.lock();
        let before = resident();
        let mut blocks: Vec<_> = (0..64 * MIB / BLOCK.size()).map(|_| take(BLOCK)).collect();
        for block in &blocks {
            // SAFETY: The block has so many bytes.
            unsafe { block.write_bytes(7, BLOCK.size()) };
        }
        // A record stays in every huge page.
        let stay: Vec<_> = (0..64).map(|at| blocks.swap_remove(at * blocks.len() / 64)).collect();
        for block in blocks {
            // SAFETY: Each was taken so, and is given back once.
            unsafe { give(block, BLOCK) };
        }
        give_back();
        let after = resident();
        assert!(after < before + 16 * MIB, "{before} {after}");
        let allows_huge_pages = || flags(stay[9].as_ptr().addr()).contains(" hg");
        super::note_growth();
        assert!(!allows_huge_pages(), "the system would fill the gaps again");
        let again: Vec<_> = (0..64 * MIB / BLOCK.size()).map(|_| take(BLOCK)).collect();
        super::note_growth();
        assert!(allows_huge_pages());
        // SAFETY: As above.
        again.into_iter().for_each(|block| unsafe { give(block, BLOCK) });
        for block in stay {
            // SAFETY: As above.
            unsafe {
                assert_eq!(block.read(), 7);
                give(block, BLOCK);
            }
        }
    }
}
