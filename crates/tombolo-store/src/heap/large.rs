//! Allocation for large records, from ordinary pages.
//!
//! A page that was never touched takes no memory, so the unused rest of a mapping costs nothing.
//! The pages of a freed record go back to the system at once. Their addresses stay in the heap.

use super::pages::{self, PAGE, discard, unmap};
use dlmalloc::{Allocator, Dlmalloc};
use parking_lot::Mutex;
use std::alloc::Layout;
use std::marker::PhantomPinned;
use std::ptr::null_mut;

/// Size of the mappings from which records are allocated. Records share mappings, because the
/// system limits the number of mappings of a process.
const MAPPING: usize = 64 * 1024 * 1024;

/// The part of the heap for large records, shared by all tables.
static HEAP: Mutex<Dlmalloc<Source>> = Mutex::new(
    const {
        let mut heap = Dlmalloc::new_with_allocator(Source(PhantomPinned));
        assert!(heap.set_granularity(MAPPING));
        heap
    },
);

/// Allocates like `std::alloc::alloc`.
///
/// # Safety
///
/// `layout` must not have the size 0.
pub(super) unsafe fn alloc(layout: Layout) -> *mut u8 {
    // SAFETY: The caller keeps the contract of `std::alloc::alloc`.
    unsafe { HEAP.lock().malloc(layout.size(), layout.align()) }
}

/// Frees like `std::alloc::dealloc`.
///
/// # Safety
///
/// The block must come from [`alloc`] with this layout, and must not be used any more.
pub(super) unsafe fn dealloc(block: *mut u8, layout: Layout) {
    // Discard the pages before taking the lock, because the system call can take a while.
    // SAFETY: The caller no longer uses the block. `dlmalloc` keeps nothing in a block until that
    // block is freed below.
    unsafe { discard(block, layout.size()) };
    // SAFETY: The caller keeps the contract of `std::alloc::dealloc`.
    unsafe { HEAP.lock().free(block, layout.size(), layout.align()) }
}

/// The source of the heap's memory. It must not be `Unpin`, for the same reason as `Mapping` in
/// `arenas.rs`.
struct Source(PhantomPinned);

// SAFETY: `map` returns zeroed memory of the stated length that nothing else uses. It is a
// mapping, so that any part of it that consists of whole pages can be returned.
unsafe impl Allocator for Source {
    fn alloc(&self, size: usize) -> (*mut u8, usize, u32) {
        (map(size), size, 0)
    }

    fn remap(&self, _: *mut u8, _: usize, _: usize, _: bool) -> *mut u8 {
        null_mut()
    }

    fn free_part(&self, start: *mut u8, size: usize, kept: usize) -> bool {
        // SAFETY: Only `dlmalloc` has the `Source`, and it passes the unused end of memory that it
        // got from `alloc`, in multiples of `MAPPING`. The trait does not let this method be
        // `unsafe`.
        unsafe { unmap(start.wrapping_add(kept), size - kept) }
    }

    fn free(&self, start: *mut u8, size: usize) -> bool {
        // SAFETY: Only `dlmalloc` has the `Source`, and it passes memory that it got from `alloc`
        // and in which no block is left.
        unsafe { unmap(start, size) }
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

/// Maps new memory of ordinary pages. Returns null if there is none.
fn map(size: usize) -> *mut u8 {
    let Some(start) = pages::map(size) else { return null_mut() };
    // A system with transparent huge pages would touch more than a record needs.
    pages::refuse_huge(start.as_ptr(), size);
    start.as_ptr()
}

#[cfg(test)]
mod tests {
    use crate::heap::pages::tests::{MEASURING, MIB, resident};
    use crate::heap::{allocate_large, free_large};
    use std::alloc::Layout;

    #[test]
    fn large_records_take_their_size_and_give_it_back() {
        let _alone = MEASURING.lock();
        for length in [200_000, 512 << 10, (1 << 20) + 60, (2 << 20) + 60] {
            let before = resident();
            let count = 64 * MIB / length;
            let layout = Layout::from_size_align(length, 8).expect("a block fits into memory");
            let blocks: Vec<_> = (0..count).map(|_| allocate_large(layout)).collect();
            for block in &blocks {
                // SAFETY: The block has so many bytes.
                unsafe { block.write_bytes(7, length) };
            }
            let taken = resident() - before;
            assert!(taken < count * length + 8 * MIB, "{length}: {taken}");
            // The last block stays allocated. That must not keep the pages of the other blocks
            // resident.
            for block in &blocks[..count - 1] {
                // SAFETY: The block was allocated with this layout, and is freed once.
                unsafe { free_large(*block, layout) };
            }
            let left = resident().saturating_sub(before);
            assert!(left < length + 8 * MIB, "{length}: {left}");
            // SAFETY: As above.
            unsafe { free_large(blocks[count - 1], layout) };
        }
    }
}
