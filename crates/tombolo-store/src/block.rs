//! Allocation of memory for records.
//!
//! The map's collector frees several hundred overwritten records at once, and new writes then
//! allocate as many blocks of the same sizes. That exceeds what the allocator caches; it would
//! merge and split blocks each time, which touches their neighbours in memory. So each thread keeps
//! some of the blocks that it frees.
//!
//! A reused block has long left the processor's caches. Writing to many such blocks fills the
//! processor's store buffer and stalls it. So a block is prefetched some time before it is needed.

#![allow(unsafe_code, reason = "memory of any length is had from the allocator alone")]

use crate::fetch::{LINE, fetch};
use crate::heap;
use std::alloc::Layout;
use std::cell::RefCell;
use std::ptr::NonNull;

/// Spacing of the size classes, in bytes. Blocks are 8 bytes longer than a multiple of this, which
/// matches the heap's block sizes.
pub(crate) const STEP: usize = 16;

/// Number of size classes that a thread caches. Longer blocks go back to the heap.
const SIZES: usize = 32;

/// Bytes that a thread caches per size class.
const KEPT: usize = 64 * 1024;

/// Bytes that a thread caches in all size classes together. No other thread can empty the cache, so
/// a thread that frees many records and then sleeps keeps this much allocated.
const MAX_CACHED_BYTES: usize = 256 * 1024;

/// Length from which a block belongs to a large record. On huge pages, such blocks would leave much
/// of the last page unused: a value of 1 MiB would take 2 MiB.
const LARGE: usize = 128 * 1024;

thread_local! {
    static BLOCKS: RefCell<Blocks> = const { RefCell::new(Blocks::new()) };
}

/// Prefetch distance: a cached block is prefetched this many allocations before its use.
const AHEAD: usize = 4;

/// The free blocks that a thread caches, by size class.
struct Blocks {
    by_size: [Vec<NonNull<u8>>; SIZES],
    /// The sum of the lengths of the blocks. At most [`MAX_CACHED_BYTES`].
    bytes: usize,
}

impl Blocks {
    const fn new() -> Blocks {
        Blocks { by_size: [const { Vec::new() }; SIZES], bytes: 0 }
    }

    /// Caches a free block of the class `size`. Returns `None` if that class has no room.
    fn push(&mut self, block: NonNull<u8>, size: usize) -> Option<()> {
        self.by_size.get(size).filter(|kept| kept.len() < KEPT / bytes(size))?;
        // Refusing the block instead would leave the cache to sizes that are no longer written.
        if self.bytes + bytes(size) > MAX_CACHED_BYTES {
            self.clear();
        }
        self.by_size[size].push(block);
        self.bytes += bytes(size);
        Some(())
    }

    fn clear(&mut self) {
        self.bytes = 0;
        for (size, blocks) in self.by_size.iter_mut().enumerate() {
            for block in std::mem::take(blocks) {
                // SAFETY: The block was allocated with a length of this size class, so it has this
                // layout.
                unsafe { heap::give(block, layout(bytes(size))) };
            }
        }
    }
}

impl Drop for Blocks {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Frees the blocks of records that this thread caches: up to 256 KiB, which count as allocated.
/// Call it now and then, because the cache keeps the most that it has ever needed of each size.
pub fn clear_cache() {
    BLOCKS.with_borrow_mut(Blocks::clear);
}

/// The smallest size class for `length` bytes.
#[inline]
pub(crate) fn size(length: usize) -> usize {
    length.saturating_sub(8).div_ceil(STEP)
}

/// The length of the blocks in a size class.
fn bytes(size: usize) -> usize {
    size * STEP + 8
}

fn layout(length: usize) -> Layout {
    Layout::from_size_align(length, align_of::<u64>()).expect("a record fits into memory")
}

/// Allocates a block of at least `length` bytes, aligned for a `u64`.
pub(crate) fn take(length: usize) -> NonNull<u8> {
    let size = size(length);
    // During thread exit the block cache may be destroyed already, and `try_with` then fails.
    let kept = BLOCKS.try_with(|blocks| {
        let cache = &mut *blocks.borrow_mut();
        let blocks = cache.by_size.get_mut(size)?;
        let block = blocks.pop()?;
        cache.bytes -= bytes(size);
        if let Some(later) = blocks.iter().rev().nth(AHEAD - 1) {
            (0..bytes(size)).step_by(LINE).for_each(|at| fetch(later.as_ptr().wrapping_add(at)));
        }
        Some(block)
    });
    if let Ok(Some(block)) = kept {
        return block;
    }
    let layout = layout(bytes(size));
    if layout.size() < LARGE { heap::take(layout) } else { heap::take_large(layout) }
}

/// Frees a block.
///
/// # Safety
///
/// The block must have been allocated with this length, and must not be used any more.
pub(crate) unsafe fn give(block: NonNull<u8>, length: usize) {
    let size = size(length);
    let keep = |blocks: &RefCell<Blocks>| {
        let mut blocks = blocks.borrow_mut();
        // A cached block may lie in a closed arena, and would bring a new record there.
        if heap::is_compacting() {
            blocks.clear();
            return None;
        }
        blocks.push(block, size)
    };
    if let Ok(Some(())) = BLOCKS.try_with(keep) {
        return;
    }
    let layout = layout(bytes(size));
    let give = if layout.size() < LARGE { heap::give } else { heap::give_large };
    // SAFETY: The caller guarantees that `take` allocated the block with this length, and so from
    // the same part of the heap.
    unsafe { give(block, layout) };
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(length: usize) -> usize {
        BLOCKS.with(|blocks| blocks.borrow().by_size[size(length)].len())
    }

    #[test]
    fn a_freed_block_is_reused_for_its_size() {
        for length in [1, 8, 9, 24, 25, 152, 153, 500, 504, 505, 100_000] {
            assert!(bytes(size(length)) >= length, "{length}");
            let block = take(length);
            // SAFETY: The block has this length, and is freed once.
            unsafe {
                block.write_bytes(7, length);
                give(block, length);
            }
            if size(length) < SIZES {
                let again = take(length);
                assert_eq!(again, block, "{length}");
                // SAFETY: As above.
                unsafe { give(again, length) };
            }
        }
    }

    #[test]
    fn a_thread_keeps_a_limited_number_of_blocks() {
        let length = 400;
        let blocks: Vec<_> = (0..KEPT / 100).map(|_| take(length)).collect();
        for block in blocks {
            // SAFETY: Each block is freed once.
            unsafe { give(block, length) };
        }
        let kept = kept(length) * bytes(size(length));
        assert!(kept <= KEPT && kept > KEPT / 2, "{kept} bytes");
    }

    #[test]
    fn all_size_classes_share_one_limit() {
        let lengths = (SIZES - 8..SIZES).map(bytes);
        let all = lengths.clone().flat_map(|length| vec![length; KEPT / length]);
        for (block, length) in all.map(|length| (take(length), length)).collect::<Vec<_>>() {
            // SAFETY: Each block is freed once.
            unsafe { give(block, length) };
        }
        let cached: usize = lengths.map(|length| kept(length) * length).sum();
        assert!((1..=MAX_CACHED_BYTES).contains(&cached), "{cached} bytes");
    }

    #[test]
    fn a_block_may_be_freed_by_another_thread() {
        let length = 100;
        let block = std::thread::spawn(move || take(length).as_ptr().expose_provenance()).join();
        let block = std::ptr::with_exposed_provenance_mut::<u8>(block.expect("it does not panic"));
        // SAFETY: As above.
        unsafe { give(NonNull::new(block).expect("a block"), length) };
        assert_eq!(kept(length), 1);
    }
}
