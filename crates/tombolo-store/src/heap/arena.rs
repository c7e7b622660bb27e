//! An arena: one mapping of huge pages, which the allocator `dlmalloc` divides into blocks.
//!
//! Like the system's allocator, `dlmalloc` merges adjacent free blocks, and needs 8 bytes per
//! block.

use super::pages::{self, HUGE_PAGE, PAGE};
use dlmalloc::{Allocator, Dlmalloc};
use std::alloc::Layout;
use std::cell::Cell;
use std::iter::successors;
use std::ops::Range;
use std::ptr::{NonNull, null_mut};

/// A mapping with its blocks. Dropping the arena returns its memory to the system.
pub(super) struct Arena {
    /// The allocator is boxed, because its free blocks point to it, so it must not move.
    blocks: Box<Dlmalloc<Mapping>>,
    addresses: Range<usize>,
    /// Bytes of the blocks that are in use.
    used: usize,
    /// Bytes from the start of the arena to the end of the highest block so far. The rest was never
    /// touched, and takes no physical memory.
    touched: usize,
}

/// The memory of an arena. The allocator gets all of it at once, and never returns a part.
struct Mapping {
    start: *mut u8,
    size: usize,
    is_taken: Cell<bool>,
}

// SAFETY: The mapping belongs to one arena, and to no thread.
unsafe impl Send for Mapping {}

// SAFETY: The mapping is zeroed memory of the stated length, and is handed out once.
unsafe impl Allocator for Mapping {
    fn alloc(&self, size: usize) -> (*mut u8, usize, u32) {
        let is_refused = size > self.size || self.is_taken.replace(true);
        (if is_refused { null_mut() } else { self.start }, self.size, 0)
    }

    fn remap(&self, _: *mut u8, _: usize, _: usize, _: bool) -> *mut u8 {
        null_mut()
    }

    fn free_part(&self, _: *mut u8, _: usize, _: usize) -> bool {
        false
    }

    fn free(&self, _: *mut u8, _: usize) -> bool {
        false
    }

    fn can_release_part(&self, _: u32) -> bool {
        false
    }

    fn allocates_zeros(&self) -> bool {
        true
    }

    fn page_size(&self) -> usize {
        PAGE
    }
}

impl Arena {
    /// Maps an arena of at least `size` bytes. `None` if the system has no memory.
    pub(super) fn new(size: usize) -> Option<Arena> {
        let size = size.next_multiple_of(HUGE_PAGE);
        let start = pages::map_huge(size)?.as_ptr();
        let mapping = Mapping { start, size, is_taken: Cell::new(false) };
        let blocks = Box::new(Dlmalloc::new_with_allocator(mapping));
        Some(Arena { blocks, addresses: start.addr()..start.addr() + size, used: 0, touched: 0 })
    }

    pub(super) fn addresses(&self) -> Range<usize> {
        self.addresses.clone()
    }

    pub(super) fn used(&self) -> usize {
        self.used
    }

    /// Returns the bytes of the arena that take physical memory: blocks in use, and the gaps
    /// between them.
    pub(super) fn touched(&self) -> usize {
        self.touched
    }

    /// Allocates a block, which is valid until it is freed or the arena is dropped. Returns `None`
    /// if no gap is large enough.
    pub(super) fn alloc(&mut self, layout: Layout) -> Option<NonNull<u8>> {
        // SAFETY: The alignment of a layout is a power of two.
        let block = NonNull::new(unsafe { self.blocks.malloc(layout.size(), layout.align()) })?;
        let size = super::usage::gross_size(layout);
        self.used += size;
        self.touched = self.touched.max(block.addr().get() - self.addresses.start + size);
        Some(block)
    }

    /// Frees a block.
    ///
    /// # Safety
    ///
    /// This arena must have allocated the block with this layout, and it must not be used any more.
    pub(super) unsafe fn dealloc(&mut self, block: *mut u8, layout: Layout) {
        self.used -= super::usage::gross_size(layout);
        // SAFETY: Guaranteed by the caller.
        unsafe { self.blocks.free(block, layout.size(), layout.align()) }
    }

    /// Returns the memory pages in the gaps between blocks to the system. Call this only for an
    /// arena in which no further blocks will be allocated.
    pub(super) fn discard_gaps(&mut self) {
        let Mapping { start, size, .. } = *self.blocks.allocator();
        pages::split_huge(start, size);
        // `dlmalloc` cannot list its gaps. So find them by allocating them, the largest first, and
        // free them again afterwards.
        let mut gaps = Vec::new();
        for size in successors(Some(size), |size| Some(size / 2).filter(|half| *half > 2 * PAGE)) {
            // SAFETY: The alignment is a power of two.
            while let Some(gap) = NonNull::new(unsafe { self.blocks.malloc(size, 1) }) {
                // SAFETY: The block was just allocated, so neither a record nor the allocator's
                // own lists lie in it.
                unsafe { pages::discard(gap.as_ptr(), size) };
                gaps.push((gap, size));
            }
        }
        for (gap, size) in gaps {
            // SAFETY: The block was allocated above with this size.
            unsafe { self.blocks.free(gap.as_ptr(), size, 1) };
        }
    }
}

impl Drop for Arena {
    fn drop(&mut self) {
        let Mapping { start, size, .. } = *self.blocks.allocator();
        // SAFETY: `new` got this mapping from `map_huge`. `alloc` promises its blocks only for as
        // long as the arena exists.
        unsafe { pages::unmap_huge(start, size) };
    }
}
