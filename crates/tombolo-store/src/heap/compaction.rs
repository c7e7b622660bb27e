//! Defragmentation of the heap: a walk over all tables that replaces each record in a *closed*
//! arena by a copy. An arena is one mapping of memory. The heap closes a sparsely used arena to new
//! blocks in order to empty it, and the other arenas are *open*.
//!
//! The heap knows which arenas it wants to empty, but not who points to their blocks. So each node
//! runs a task that awaits [`Compaction::next`], passes the result to `ConcurrentStore::compact` of
//! every table, and drops it. The stores ask [`Compaction::moves`] about each block. Copies are
//! allocated in the open arenas.

use super::arenas::HEAP;
use std::future::poll_fn;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Poll, Waker};

/// Number of compactions under way. Each node of a process runs its own.
static RUNNING: AtomicUsize = AtomicUsize::new(0);

/// Returns true while a compaction is under way.
#[inline]
pub(crate) fn is_compacting() -> bool {
    RUNNING.load(Relaxed) > 0
}

/// A compaction in progress. Pass it to `ConcurrentStore::compact` of every table, and then drop
/// it, which returns the emptied arenas to the system.
pub struct Compaction {
    generation: u64,
    /// The addresses of the arenas that this compaction empties, sorted.
    closed: Vec<Range<usize>>,
    /// Size of the heap at the beginning, in bytes.
    footprint: usize,
    /// Number of blocks at the beginning.
    blocks: usize,
    /// Number of blocks that were examined.
    examined: usize,
}

impl Compaction {
    /// Waits until the heap needs a compaction. Start with `generation` at 0, and pass the same
    /// variable to every call. It remembers which compactions the caller has already done.
    pub async fn next(generation: &mut u64) -> Compaction {
        let closed = |task: &Waker| HEAP.lock().generation_after(*generation, task);
        *generation =
            poll_fn(|context| closed(context.waker()).map_or(Poll::Pending, Poll::Ready)).await;
        RUNNING.fetch_add(1, Relaxed);
        let heap = HEAP.lock();
        let closed = heap.closed();
        Compaction {
            generation: *generation,
            closed,
            footprint: heap.footprint(),
            blocks: heap.blocks(),
            examined: 0,
        }
    }

    /// Returns true if the heap grows faster than the compaction advances. The caller should then
    /// stop yielding to writers between its steps.
    pub fn is_behind(&self) -> bool {
        let heap = HEAP.lock();
        let grown = heap.footprint().saturating_sub(self.footprint);
        // A compaction frees about the size of one new arena (`growth_step`). So writers may add
        // half that size during the entire compaction. The allowed amount grows with the share of
        // blocks that were examined so far.
        let allowed = heap.growth_step() / 2;
        heap.overflows()
            || grown as u128 * self.blocks as u128 > allowed as u128 * self.examined as u128
    }

    /// Returns true if `block` lies in an arena that this compaction empties, and must be replaced
    /// by a copy. Also counts the block as examined.
    pub(crate) fn moves<T>(&mut self, block: *const T) -> bool {
        self.examined += 1;
        let index = self.closed.partition_point(|arena| arena.end <= block.addr());
        self.closed.get(index).is_some_and(|arena| arena.contains(&block.addr()))
    }
}

impl Drop for Compaction {
    fn drop(&mut self) {
        RUNNING.fetch_sub(1, Relaxed);
        let (emptied, waiting) = HEAP.lock().end_generation(self.generation);
        drop(emptied);
        waiting.into_iter().for_each(Waker::wake);
    }
}
