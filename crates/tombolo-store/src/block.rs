//! Allocates the blocks of memory for records, through a small cache in each thread.
//!
//! The map frees overwritten records in batches of several hundred, and new writes then allocate as
//! many blocks of the same sizes. Such a burst overflows the allocator's own cache. The allocator
//! would merge the free blocks and split them again, which touches their neighbours in memory. So
//! each thread keeps some of the blocks that it frees, in one stack for each size class.
//!
//! A cached block has usually left the processor's caches by the time it is reused. Writes to many
//! such blocks would fill the processor's store buffer and stall. So [`allocate`] prefetches each
//! cached block a few allocations before handing it out.

#![allow(unsafe_code, reason = "an allocator works with raw blocks of memory")]

use crate::heap;
use crate::prefetch::{CACHE_LINE, prefetch_line};
use std::alloc::Layout;
use std::cell::RefCell;
use std::ptr::NonNull;

/// Spacing of the size classes, in bytes. Blocks are 8 bytes longer than a multiple of this, which
/// matches the heap's block sizes.
pub(crate) const CLASS_SPACING: usize = 16;

/// Number of size classes that a thread caches. Longer blocks go back to the heap.
const CACHED_CLASSES: usize = 32;

/// Bytes that a thread caches per size class.
const MAX_BYTES_PER_CLASS: usize = 64 * 1024;

/// Maximum bytes that a thread caches in all size classes together. No other thread can empty the
/// cache, so a thread that frees many records and then sleeps keeps this much memory allocated.
const MAX_CACHED_BYTES: usize = 256 * 1024;

/// Length from which a block is allocated on ordinary pages. On huge pages, such a block would
/// leave much of its last page unused: a value of 1 MiB would take 2 MiB.
const LARGE_BLOCK_BYTES: usize = 128 * 1024;

thread_local! {
    static CACHE: RefCell<BlockCache> = const { RefCell::new(BlockCache::new()) };
}

/// Prefetch distance: a cached block is prefetched this many allocations before its use.
const PREFETCH_DISTANCE: usize = 4;

/// The free blocks that a thread caches, by size class.
struct BlockCache {
    by_class: [Vec<NonNull<u8>>; CACHED_CLASSES],
    /// Total length of the cached blocks. Invariant: `bytes <= MAX_CACHED_BYTES`.
    bytes: usize,
}

impl BlockCache {
    const fn new() -> BlockCache {
        BlockCache { by_class: [const { Vec::new() }; CACHED_CLASSES], bytes: 0 }
    }

    /// Caches a free block. Returns `None` if the size class is full or is not cached at all. The
    /// caller must then free the block.
    ///
    /// # Safety
    ///
    /// The block must come from [`allocate`] with a length of this size class, and must not be used
    /// any more once it is cached.
    unsafe fn push(&mut self, block: NonNull<u8>, class: usize) -> Option<()> {
        self.by_class
            .get(class)
            .filter(|cached| cached.len() < MAX_BYTES_PER_CLASS / class_bytes(class))?;
        // Empty the cache to make space. If the new block were refused instead, the cache could
        // stay filled with sizes that the workload no longer allocates.
        if self.bytes + class_bytes(class) > MAX_CACHED_BYTES {
            self.clear();
        }
        self.by_class[class].push(block);
        self.bytes += class_bytes(class);
        debug_assert!(self.bytes <= MAX_CACHED_BYTES);
        Some(())
    }

    fn clear(&mut self) {
        self.bytes = 0;
        for (class, blocks) in self.by_class.iter_mut().enumerate() {
            for block in std::mem::take(blocks) {
                // SAFETY: The caller of `push` has given up a block of this size class, so the
                // block has this layout. No cached class is as long as `LARGE_BLOCK_BYTES`.
                unsafe { heap::free(block, layout(class_bytes(class))) };
            }
        }
    }
}

impl Drop for BlockCache {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Frees the blocks that this thread has cached for new records. These take up to 256 KiB, and
/// count as allocated. Call this periodically, because the cache does not shrink when the load
/// falls.
pub fn clear_cache() {
    CACHE.with_borrow_mut(BlockCache::clear);
}

/// The smallest size class for `length` bytes.
#[inline]
pub(crate) fn size_class(length: usize) -> usize {
    length.saturating_sub(8).div_ceil(CLASS_SPACING)
}

/// The length of the blocks in a size class.
fn class_bytes(class: usize) -> usize {
    class * CLASS_SPACING + 8
}

fn layout(length: usize) -> Layout {
    Layout::from_size_align(length, align_of::<u64>()).expect("a record fits into memory")
}

/// Allocates a block of at least `length` bytes, aligned for a `u64`.
pub(crate) fn allocate(length: usize) -> NonNull<u8> {
    let class = size_class(length);
    // During thread exit the block cache may be destroyed already, and `try_with` then fails.
    let cached = CACHE.try_with(|blocks| {
        let cache = &mut *blocks.borrow_mut();
        let blocks = cache.by_class.get_mut(class)?;
        let block = blocks.pop()?;
        cache.bytes -= class_bytes(class);
        if let Some(later) = blocks.iter().rev().nth(PREFETCH_DISTANCE - 1) {
            (0..class_bytes(class))
                .step_by(CACHE_LINE)
                .for_each(|at| prefetch_line(later.as_ptr().wrapping_add(at)));
        }
        Some(block)
    });
    if let Ok(Some(block)) = cached {
        return block;
    }
    let layout = layout(class_bytes(class));
    if layout.size() < LARGE_BLOCK_BYTES {
        heap::allocate(layout)
    } else {
        heap::allocate_large(layout)
    }
}

/// Frees a block.
///
/// # Safety
///
/// The block must come from [`allocate`] with a length of the same [size class](size_class), and
/// must not be used any more.
pub(crate) unsafe fn free(block: NonNull<u8>, length: usize) {
    let class = size_class(length);
    let keep = |blocks: &RefCell<BlockCache>| {
        let mut blocks = blocks.borrow_mut();
        // During a compaction, a cached block may lie in an arena (a part of the heap) that is
        // being emptied. Reusing the block would put a new record into that arena.
        if heap::is_compacting() {
            blocks.clear();
            return None;
        }
        // SAFETY: The caller guarantees the size class, and no longer uses the block.
        unsafe { blocks.push(block, class) }
    };
    // A cached block is still allocated, so Miri would not notice a use after free. Under Miri,
    // only the unit tests use the cache.
    let uses_cache = cfg!(any(test, not(miri)));
    if uses_cache && let Ok(Some(())) = CACHE.try_with(keep) {
        return;
    }
    let layout = layout(class_bytes(class));
    let free = if layout.size() < LARGE_BLOCK_BYTES { heap::free } else { heap::free_large };
    // SAFETY: The caller guarantees that `allocate` allocated the block in this size class, and so
    // with this layout and from the same part of the heap.
    unsafe { free(block, layout) };
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cached(length: usize) -> usize {
        CACHE.with(|blocks| blocks.borrow().by_class[size_class(length)].len())
    }

    #[test]
    fn a_freed_block_is_reused_for_its_size() {
        for length in [1, 8, 9, 24, 25, 152, 153, 500, 504, 505, 100_000] {
            assert!(class_bytes(size_class(length)) >= length, "{length}");
            let block = allocate(length);
            // SAFETY: The block has this length, and is freed once.
            unsafe {
                block.write_bytes(7, length);
                free(block, length);
            }
            if size_class(length) < CACHED_CLASSES {
                let again = allocate(length);
                assert_eq!(again, block, "{length}");
                // SAFETY: As above.
                unsafe { free(again, length) };
            }
        }
    }

    #[test]
    fn a_thread_keeps_a_limited_number_of_blocks() {
        let length = 400;
        let blocks: Vec<_> = (0..MAX_BYTES_PER_CLASS / 100).map(|_| allocate(length)).collect();
        for block in blocks {
            // SAFETY: Each block is freed once.
            unsafe { free(block, length) };
        }
        let cached = cached(length) * class_bytes(size_class(length));
        assert!(
            cached <= MAX_BYTES_PER_CLASS && cached > MAX_BYTES_PER_CLASS / 2,
            "{cached} bytes"
        );
    }

    #[test]
    fn all_size_classes_share_one_limit() {
        let lengths = (CACHED_CLASSES - 8..CACHED_CLASSES).map(class_bytes);
        let all = lengths.clone().flat_map(|length| vec![length; MAX_BYTES_PER_CLASS / length]);
        for (block, length) in all.map(|length| (allocate(length), length)).collect::<Vec<_>>() {
            // SAFETY: Each block is freed once.
            unsafe { free(block, length) };
        }
        let total: usize = lengths.map(|length| cached(length) * length).sum();
        assert!((1..=MAX_CACHED_BYTES).contains(&total), "{total} bytes");
    }

    #[test]
    fn a_block_may_be_freed_by_another_thread() {
        let length = 100;
        let block =
            std::thread::spawn(move || allocate(length).as_ptr().expose_provenance()).join();
        let block = std::ptr::with_exposed_provenance_mut::<u8>(block.expect("it does not panic"));
        // SAFETY: As above.
        unsafe { free(NonNull::new(block).expect("a block"), length) };
        assert_eq!(cached(length), 1);
    }
}
