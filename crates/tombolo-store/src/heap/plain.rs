//! The system's allocator, on platforms without a heap of huge pages.

use std::alloc::{GlobalAlloc, Layout, System};
use std::ptr::NonNull;

/// Allocates like `std::alloc::alloc`. Does not go through the program's allocator, which may count
/// its blocks: `usage.rs` counts them already.
pub(super) unsafe fn alloc(layout: Layout) -> *mut u8 {
    // SAFETY: The caller keeps the contract of `std::alloc::alloc`.
    unsafe { System.alloc(layout) }
}

/// Releases no memory and returns 0: the system's allocator has no such call.
pub(super) fn give_back() -> usize {
    0
}

pub(super) fn note_growth() {}

/// A compaction, which never begins: the system's allocator does not tell where it has room.
pub struct Compaction(std::convert::Infallible);

impl Compaction {
    pub(super) fn begin(_: usize) -> Option<Compaction> {
        None
    }

    pub(crate) fn begin_step(&mut self) -> bool {
        match self.0 {}
    }

    pub(crate) fn is_tired(&self) -> bool {
        match self.0 {}
    }

    pub(crate) fn take(&mut self, _: NonNull<u8>, _: Layout) -> Option<NonNull<u8>> {
        match self.0 {}
    }
}

/// Frees like `std::alloc::dealloc`.
pub(super) unsafe fn dealloc(block: *mut u8, layout: Layout) {
    // SAFETY: The caller keeps the contract of `std::alloc::dealloc`.
    unsafe { System.dealloc(block, layout) }
}
