//! The fallback without huge pages: records are allocated by the system allocator, and there is no
//! compaction. This module has the same interface as the modules that it replaces.

use std::alloc::{GlobalAlloc, Layout, System};

/// Allocates like `std::alloc::alloc`, but bypasses the application's global allocator. That may be
/// `CountedSystem`, which would count the block a second time.
///
/// # Safety
///
/// `layout` must not have the size 0.
pub(super) unsafe fn alloc(layout: Layout) -> *mut u8 {
    // SAFETY: The caller keeps the contract of `std::alloc::alloc`.
    unsafe { System.alloc(layout) }
}

/// Does nothing, because without the feature `huge-pages` the store leaves the system allocator
/// alone.
pub fn trim_elsewhere() {}

/// Does nothing, like [`trim_elsewhere`].
pub(super) fn tune_elsewhere(_arenas: i32, _mapped_from: i32) {}

/// Does nothing: the system's allocator does not tell where it has gaps.
pub fn set_heap_limit(_bytes: usize) {}

pub(crate) fn is_compacting() -> bool {
    false
}

/// A compaction. Without the feature `huge-pages`, none ever begins.
pub struct Compaction(std::convert::Infallible);

impl Compaction {
    /// Waits for ever.
    pub async fn next(_generation: &mut u64) -> Compaction {
        std::future::pending().await
    }

    /// Cannot be called, because no `Compaction` exists.
    pub fn is_behind(&self) -> bool {
        match self.0 {}
    }

    pub(crate) fn moves<T>(&mut self, _: *const T) -> bool {
        match self.0 {}
    }
}

/// Frees like `std::alloc::dealloc`.
///
/// # Safety
///
/// The block must come from [`alloc`] with this layout, and must not be used any more.
pub(super) unsafe fn dealloc(block: *mut u8, layout: Layout) {
    // SAFETY: The caller keeps the contract of `std::alloc::dealloc`.
    unsafe { System.dealloc(block, layout) }
}
