//! Moving records together, so that the pages between them become free.
//!
//! A compaction chooses a share of the huge pages, enough for all records. A record elsewhere is
//! replaced by a copy on one of these. The allocator cannot be asked for a place. So each block
//! that it offers on another page is held until the end, and it offers the next one.

use super::pages::{self, HUGE};
use super::usage;
use std::alloc::Layout;
use std::ptr::NonNull;

/// Free bytes between the records below which moving them is not worth the time.
const WORTH: usize = 16 << 20;

/// Bytes by which the heap may grow before a compaction gives up. Writers need the memory that it
/// holds then.
const GROWTH: usize = 8 << 20;

/// Number of blocks that one step may hold: some 100 µs.
const TRIES: usize = 4_096;

/// A block that is held. They form a list, because a `Vec` of millions would take memory itself.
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
    /// Blocks that the present step may still hold.
    tries: usize,
}

impl Compaction {
    /// Begins a compaction if the records fill less than half of the heap's memory. `returned`
    /// bytes of it belong to the system.
    pub(super) fn begin(returned: usize) -> Option<Compaction> {
        let mapped = pages::mapped();
        let resident = mapped.saturating_sub(returned);
        let used = pages::used();
        if resident < used + used.max(WORTH) {
            return None;
        }
        // A quarter more than needed, because not every gap fits a record.
        let share = (u64::MAX / resident as u64) * (used + used / 4) as u64;
        Some(Compaction { share, limit: mapped + GROWTH, held: None, tries: 0 })
    }

    /// Begins a step. Returns false if the compaction has given up.
    pub(crate) fn begin_step(&mut self) -> bool {
        self.tries = TRIES;
        pages::mapped() <= self.limit
    }

    /// True if the step has used up its time, so that it may have left records out.
    pub(crate) fn is_tired(&self) -> bool {
        self.tries == 0
    }

    fn stays(&self, block: NonNull<u8>) -> bool {
        // Fibonacci hashing chooses evenly, at whatever distances the system has put the pages.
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
