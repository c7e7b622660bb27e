//! Compaction: moving records onto fewer pages, so that the other pages become free.
//!
//! A compaction chooses a share of the huge pages, enough for all records. A record on another page
//! is replaced by a copy on a chosen page. The allocator cannot be asked for a specific address. So
//! each block that it offers on another page is held until the end, which makes it offer a
//! different one.

use super::pages::{self, HUGE};
use super::usage;
use std::alloc::Layout;
use std::ptr::NonNull;

/// Minimum of free bytes between the records for which a compaction is worth its time.
const WORTH: usize = 16 << 20;

/// Bytes by which the heap may grow before a compaction gives up. Growth means that writers need
/// the blocks that the compaction holds.
const GROWTH: usize = 8 << 20;

/// Maximum number of blocks that one step may allocate and hold, which takes about 100 µs.
const TRIES: usize = 4_096;

/// A free block that the compaction holds. Held blocks form a linked list, because a `Vec` of
/// millions would take memory itself.
struct Held {
    next: Option<NonNull<Held>>,
    size: usize,
}

/// A compaction under way. See [`give_back`](super::give_back).
pub struct Compaction {
    /// Share of the pages that stay in use, as a fraction of `u64::MAX`.
    share: u64,
    /// Size of the heap at which the compaction gives up.
    limit: usize,
    held: Option<NonNull<Held>>,
    /// Number of blocks that the current step may still allocate and hold.
    tries: usize,
}

impl Compaction {
    /// Begins a compaction if the records fill less than half of the heap's memory. `returned`
    /// bytes of the heap were already given back to the system.
    pub(super) fn begin(returned: usize) -> Option<Compaction> {
        let mapped = pages::mapped();
        let resident = mapped.saturating_sub(returned);
        let used = pages::used();
        if resident < used + used.max(WORTH) {
            return None;
        }
        // Keep a quarter more pages than needed, because not every gap fits a record.
        let share = (u64::MAX / resident as u64) * (used + used / 4) as u64;
        Some(Compaction { share, limit: mapped + GROWTH, held: None, tries: 0 })
    }

    /// Begins a step. Returns false if the compaction has given up.
    pub(crate) fn begin_step(&mut self) -> bool {
        self.tries = TRIES;
        pages::mapped() <= self.limit
    }

    /// True if the step has used up its budget, so that it may have skipped records.
    pub(crate) fn is_tired(&self) -> bool {
        self.tries == 0
    }

    fn stays(&self, block: NonNull<u8>) -> bool {
        // Fibonacci hashing selects pages evenly, however the system has spaced them.
        ((block.addr().get() / HUGE) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) < self.share
    }

    /// Allocates a block in place of `old`, as [`take`](super::take) does, on a page that stays.
    /// `None` if `old` is on such a page, or no room was found.
    pub(crate) fn take(&mut self, old: NonNull<u8>, layout: Layout) -> Option<NonNull<u8>> {
        let size = layout.size();
        assert!(size >= size_of::<Held>() && layout.align() <= pages::ALIGN);
        if self.stays(old) {
            return None;
        }
        while !self.is_tired() {
            let block = NonNull::new(pages::alloc_free(size))?;
            if self.stays(block) {
                usage::count_taken(layout);
                return Some(block);
            }
            // SAFETY: The block is new, aligned, and long enough.
            unsafe { block.cast().write(Held { next: self.held, size }) };
            self.held = Some(block.cast());
            self.tries -= 1;
        }
        None
    }
}

impl Drop for Compaction {
    fn drop(&mut self) {
        while let Some(block) = self.held {
            // SAFETY: `take` has written the block, and only this list refers to it.
            unsafe {
                let Held { next, size } = block.read();
                self.held = next;
                pages::dealloc_free(block.as_ptr().cast(), size);
            }
        }
    }
}
