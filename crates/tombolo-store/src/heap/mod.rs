//! The heap for the records of all tables.
//!
//! A lookup can touch any record. On memory pages of 4 KiB, a million records take forty thousand
//! pages, far more than the processor's cache of address translations (TLB) holds. Each lookup then
//! needs a walk of the page table, which is even slower in a virtual machine. So records and the
//! map's slot arrays are allocated on huge pages of 2 MiB where the system has them, separately
//! from the rest of the process's memory.
//!
//! - `arenas.rs` is that heap. It consists of arenas, which `compaction.rs` empties
//!   when they have become sparse.
//! - `large.rs` allocates large records, on ordinary pages.
//! - `pages.rs` has the system calls. In this folder, a *page* is a page of virtual memory.
//! - `usage.rs` counts the allocated bytes, for the memory limit.
//!
//! Without the feature `huge-pages`, the system allocator takes the place of this heap
//! (`plain.rs`). The feature is optional because the heap starts a thread and keeps memory in
//! reserve, which an application with small tables does not expect.

#![allow(unsafe_code, reason = "an allocator works with raw blocks of memory")]

#[cfg(all(feature = "huge-pages", target_os = "linux", not(miri)))]
mod arenas;
#[cfg(all(feature = "huge-pages", target_os = "linux", not(miri)))]
mod compaction;
#[cfg(all(feature = "huge-pages", target_os = "linux", not(miri)))]
mod large;
#[cfg(all(feature = "huge-pages", target_os = "linux", not(miri)))]
mod pages;
#[cfg(not(all(feature = "huge-pages", target_os = "linux", not(miri))))]
mod plain;
#[cfg(not(all(feature = "huge-pages", target_os = "linux", not(miri))))]
use {plain as arenas, plain as compaction, plain as large, plain as pages};
mod usage;

pub use arenas::set_heap_limit;
pub use compaction::Compaction;
pub(crate) use compaction::is_compacting;
pub use pages::trim_elsewhere;
pub use usage::{
    CountedSystem, allocated_by_thread, allocated_elsewhere, allocated_records, unallocated,
};

use std::alloc::{Layout, handle_alloc_error};
use std::ops::Deref;
use std::ptr::{NonNull, slice_from_raw_parts_mut};
use std::slice;

/// Allocates a block of uninitialised memory. Aborts the process if there is none, like `Box`.
pub(crate) fn allocate(layout: Layout) -> NonNull<u8> {
    counted(layout, arenas::alloc)
}

/// Allocates a block for a large record, as [`allocate`] does for others.
pub(crate) fn allocate_large(layout: Layout) -> NonNull<u8> {
    counted(layout, large::alloc)
}

fn counted(layout: Layout, alloc: unsafe fn(Layout) -> *mut u8) -> NonNull<u8> {
    assert!(layout.size() > 0, "a block has at least one byte");
    usage::count_allocated(layout);
    // SAFETY: The layout is not empty.
    NonNull::new(unsafe { alloc(layout) }).unwrap_or_else(|| handle_alloc_error(layout))
}

/// Frees a block.
///
/// # Safety
///
/// The block must have been allocated by [`allocate`] with this layout, and must not be used any
/// more.
pub(crate) unsafe fn free(block: NonNull<u8>, layout: Layout) {
    usage::count_freed(layout);
    // SAFETY: The caller guarantees that `allocate` allocated the block with this layout, and that
    // the block is no longer used.
    unsafe { arenas::dealloc(block.as_ptr(), layout) };
}

/// Frees a block of a large record.
///
/// # Safety
///
/// The block must have been allocated by [`allocate_large`] with this layout, and must not be used
/// any more.
pub(crate) unsafe fn free_large(block: NonNull<u8>, layout: Layout) {
    usage::count_freed(layout);
    // SAFETY: The caller guarantees that `allocate_large` allocated the block with this layout, and
    // that the block is no longer used.
    unsafe { large::dealloc(block.as_ptr(), layout) };
}

/// A boxed slice in this heap.
pub(crate) struct HeapSlice<T> {
    first: NonNull<T>,
    length: usize,
}

// SAFETY: The slice owns its items, like a boxed slice.
unsafe impl<T: Send> Send for HeapSlice<T> {}
// SAFETY: The slice owns its items, like a boxed slice.
unsafe impl<T: Sync> Sync for HeapSlice<T> {}

impl<T> HeapSlice<T> {
    /// Creates a slice of `length` items, which must be at least one. If `make` panics, the memory
    /// leaks.
    pub(crate) fn new(length: usize, make: impl Fn() -> T) -> HeapSlice<T> {
        let first = allocate(layout_of::<T>(length)).cast::<T>();
        for index in 0..length {
            // SAFETY: The block has room for `length` items.
            unsafe { first.add(index).write(make()) };
        }
        HeapSlice { first, length }
    }
}

fn layout_of<T>(length: usize) -> Layout {
    Layout::array::<T>(length).expect("a slice fits into memory")
}

impl<T> Deref for HeapSlice<T> {
    type Target = [T];

    #[inline]
    fn deref(&self) -> &[T] {
        // SAFETY: `new` has written this number of items, and they live as long as the slice.
        unsafe { slice::from_raw_parts(self.first.as_ptr(), self.length) }
    }
}

impl<T> Drop for HeapSlice<T> {
    fn drop(&mut self) {
        // SAFETY: Items and block are dropped once, here, and the block was allocated with this
        // layout.
        unsafe {
            slice_from_raw_parts_mut(self.first.as_ptr(), self.length).drop_in_place();
            free(self.first.cast(), layout_of::<T>(self.length));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn a_slice_owns_its_items_and_drops_each_once() {
        let item = Arc::new(7);
        let slice = HeapSlice::new(1_000, || Arc::clone(&item));
        assert!(slice.len() == 1_000 && slice.iter().all(|item| **item == 7));
        assert_eq!(Arc::strong_count(&item), 1_001);
        drop(slice);
        assert_eq!(Arc::strong_count(&item), 1);
    }

    #[test]
    fn a_slice_is_aligned_like_its_items() {
        #[repr(align(64))]
        struct Line(#[allow(dead_code, reason = "it fills the line")] u8);

        let slices: Vec<_> = (1..50).map(|length| HeapSlice::new(length, || Line(1))).collect();
        assert!(slices.iter().all(|slice| slice.as_ptr().addr().is_multiple_of(64)));
    }
}
