//! The system's allocator, on platforms without a heap of huge pages.

use std::alloc::{GlobalAlloc, Layout, System};

/// Allocates like `std::alloc::alloc`. Does not go through the program's allocator, which may count
/// its blocks: `usage.rs` counts them already.
pub(super) unsafe fn alloc(layout: Layout) -> *mut u8 {
    // SAFETY: The caller keeps the contract of `std::alloc::alloc`.
    unsafe { System.alloc(layout) }
}

/// Does nothing: the records are among the program's own memory.
pub fn trim_elsewhere() {}

/// Does nothing, for the same reason.
pub(super) fn tune_elsewhere(_arenas: i32, _mapped_from: i32) {}

/// Does nothing: the system's allocator does not tell where it has gaps.
pub fn set_heap_limit(_bytes: usize) {}

pub(crate) fn is_compacting() -> bool {
    false
}

/// A compaction, which never begins.
pub struct Compaction(std::convert::Infallible);

impl Compaction {
    /// Waits for ever.
    pub async fn next(_generation: &mut u64) -> Compaction {
        std::future::pending().await
    }

    /// Cannot be called.
    pub fn is_behind(&self) -> bool {
        match self.0 {}
    }

    pub(crate) fn moves<T>(&mut self, _: *const T) -> bool {
        match self.0 {}
    }
}

/// Frees like `std::alloc::dealloc`.
pub(super) unsafe fn dealloc(block: *mut u8, layout: Layout) {
    // SAFETY: The caller keeps the contract of `std::alloc::dealloc`.
    unsafe { System.dealloc(block, layout) }
}
