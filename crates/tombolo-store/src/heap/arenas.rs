//! The heap of huge pages: a list of arenas, and the policy for defragmenting them.
//!
//! An [`Arena`] is one mapping of huge pages, which the allocator `dlmalloc` divides into blocks.
//!
//! Deleted records leave gaps, which larger records cannot use. For example, after nine of every
//! ten keys are deleted, every huge page still has a few records, and no memory can go back to the
//! system.
//!
//! Once the gaps exceed a threshold, the heap *closes* its sparsest arenas, so that they get no
//! more blocks. That begins a new *generation*, and wakes the tasks that wait for one. Each of them
//! runs a compaction (`compaction.rs`), which moves the records of the closed arenas into the open
//! ones, mostly into gaps. A closed arena goes back to the system when its last block is freed.
//!
//! Invariant: every allocated block lies in exactly one open or closed arena.

use super::pages::{self, HUGE_PAGE, PAGE};
use super::usage::allocated_records;
use dlmalloc::{Allocator, Dlmalloc};
use parking_lot::Mutex;
use std::alloc::Layout;
use std::cell::Cell;
use std::iter::successors;
use std::marker::PhantomPinned;
use std::ops::Range;
use std::ptr::{NonNull, null_mut};
use std::task::Waker;

/// A new arena has about 1/32 of the heap's size, and one compaction moves about as much.
const HEAP_FRACTION: usize = 32;

/// No compaction begins while the gaps take at most this many bytes.
const MIN_GAP_BYTES: usize = 3 << 20;

/// While the heap exceeds its limit, a compaction begins when the gaps between blocks exceed 1/15
/// of the heap. A full arena can have 1/16 unused at its end, so with a lower threshold compactions
/// would never end.
const GAP_DIVISOR_UNDER_PRESSURE: usize = 15;

/// The heap *overflows* if it exceeds its limit by more than 1/14, and the gaps also exceed 1/14 of
/// the records. Writers must then wait for the compaction.
const OVERFLOW_DIVISOR: usize = 14;

/// While the heap is within its limit, a compaction begins when the gaps between blocks exceed 1/3
/// of the heap.
const GAP_DIVISOR: usize = 3;

/// Number of size classes, one for each doubling of a block's size.
const CLASSES: usize = 20;

/// The heap, shared by all tables. Most allocations never reach it, because each thread keeps
/// blocks of its own (`block.rs`).
pub(super) static HEAP: Mutex<Heap> = Mutex::new(Heap::new());

pub(super) struct Heap {
    /// The arenas that accept blocks, oldest first. A block goes to the first arena in which it
    /// fits, so gaps are filled before new memory is touched.
    open: Vec<Arena>,
    /// The start address of each arena in `open` with its index there, sorted by address.
    by_address: Vec<(usize, usize)>,
    /// For each size class, the index of the first open arena that may have a large enough gap.
    first_fit: [usize; CLASSES],
    /// The arenas that are being emptied, sorted by address.
    closed: Vec<Arena>,
    /// The arena that is opened next. Its first page is touched in advance.
    next_arena: Option<Arena>,
    /// Sum of [`Arena::touched`] over the open arenas.
    touched: usize,
    /// Sum of [`Arena::used`] over the open arenas.
    used: usize,
    /// Number of blocks in all arenas.
    blocks: usize,
    /// The heap is under memory pressure while its records and gaps together exceed this many
    /// bytes.
    limit: usize,
    /// The current *generation*: the number of times that sparse arenas were chosen for emptying.
    /// Each generation needs one compaction.
    generation: u64,
    /// True from the moment at which arenas are chosen for emptying, until a compaction has walked
    /// the tables.
    is_due: bool,
    /// The tasks that wait to run the next compaction.
    waiting: Vec<Waker>,
}

/// Allocates like `std::alloc::alloc`.
///
/// # Safety
///
/// `layout` must not have the size 0.
pub(super) unsafe fn alloc(layout: Layout) -> *mut u8 {
    HEAP.lock().alloc(layout).map_or(null_mut(), NonNull::as_ptr)
}

/// Frees like `std::alloc::dealloc`.
///
/// # Safety
///
/// The block must come from [`alloc`] with this layout, and must not be used any more.
pub(super) unsafe fn dealloc(block: *mut u8, layout: Layout) {
    let mut heap = HEAP.lock();
    // SAFETY: The caller keeps the contract of `std::alloc::dealloc`.
    let emptied = unsafe { heap.dealloc(block, layout) };
    let waiting = heap.close_if_sparse();
    // Unmap without the lock, because the system call can take a while.
    drop(heap);
    drop(emptied);
    waiting.into_iter().for_each(Waker::wake);
}

/// Sets the size in bytes, records and gaps together, above which the heap is compacted more
/// aggressively. By default there is no limit. Allocations never fail because of this limit.
pub fn set_heap_limit(bytes: usize) {
    let mut heap = HEAP.lock();
    heap.limit = bytes;
    let waiting = heap.close_if_sparse();
    drop(heap);
    waiting.into_iter().for_each(Waker::wake);
}

impl Heap {
    const fn new() -> Heap {
        Heap {
            open: Vec::new(),
            by_address: Vec::new(),
            first_fit: [0; CLASSES],
            closed: Vec::new(),
            next_arena: None,
            touched: 0,
            used: 0,
            blocks: 0,
            limit: usize::MAX,
            generation: 0,
            is_due: false,
            waiting: Vec::new(),
        }
    }

    fn alloc(&mut self, layout: Layout) -> Option<NonNull<u8>> {
        let class = (layout.size().ilog2() as usize).min(CLASSES - 1);
        loop {
            let index = self.first_fit[class];
            if index == self.open.len() {
                // Twice the size leaves room for the allocator's headers and for the alignment.
                let size = 2 * layout.size();
                let next_arena =
                    self.next_arena.take_if(|next_arena| next_arena.addresses().len() >= size);
                self.open.push(next_arena.or_else(|| Arena::new(size.max(self.growth_step())))?);
                self.index();
            }
            if let Some(block) = self.alloc_in(index, layout) {
                return Some(block);
            }
            self.first_fit[class] += 1;
        }
    }

    fn alloc_in(&mut self, index: usize, layout: Layout) -> Option<NonNull<u8>> {
        let arena = &mut self.open[index];
        let touched = arena.touched();
        let block = arena.alloc(layout)?;
        self.blocks += 1;
        self.used += super::usage::gross_size(layout);
        self.touched += arena.touched() - touched;
        if arena.touched().div_ceil(HUGE_PAGE) > touched.div_ceil(HUGE_PAGE) {
            self.touch_ahead(index);
        }
        Some(block)
    }

    /// Asks the background thread to touch the huge page that the arena `index` needs next. If the
    /// arena has no further page, prepares the next arena.
    fn touch_ahead(&mut self, index: usize) {
        let addresses = self.open[index].addresses();
        let next = addresses.start + self.open[index].touched().next_multiple_of(HUGE_PAGE);
        if addresses.contains(&next) {
            pages::touch_ahead(next);
        } else if self.next_arena.is_none() {
            self.next_arena = Arena::new(self.growth_step());
            self.next_arena
                .iter()
                .for_each(|next_arena| pages::touch_ahead(next_arena.addresses().start));
        }
    }

    /// Frees a block. Returns its arena if that arena was being emptied and has no blocks left, so
    /// that the caller can unmap it after unlocking the heap.
    ///
    /// # Safety
    ///
    /// This heap must have allocated the block with this layout, and the block must not be used any
    /// more.
    unsafe fn dealloc(&mut self, block: *mut u8, layout: Layout) -> Option<Arena> {
        self.blocks -= 1;
        let below = self.by_address.partition_point(|(start, _)| *start <= block.addr());
        let open = self.by_address[..below].last().map(|(_, index)| *index);
        if let Some(index) = open.filter(|at| self.open[*at].addresses().contains(&block.addr())) {
            // SAFETY: The block lies in this arena. The caller guarantees the rest.
            unsafe { self.open[index].dealloc(block, layout) };
            self.used -= super::usage::gross_size(layout);
            self.first_fit.iter_mut().for_each(|first| *first = index.min(*first));
            return None;
        }
        let index = self.closed.partition_point(|arena| arena.addresses().end <= block.addr());
        // SAFETY: A block that is in no open arena lies in this closed one.
        unsafe { self.closed[index].dealloc(block, layout) };
        (self.closed[index].used() == 0).then(|| self.closed.remove(index))
    }

    /// Returns the size of a new arena.
    pub(super) fn growth_step(&self) -> usize {
        (self.touched / HEAP_FRACTION / HUGE_PAGE).max(1) * HUGE_PAGE
    }

    fn index(&mut self) {
        self.by_address = self.open.iter().map(|arena| arena.addresses().start).zip(0..).collect();
        self.by_address.sort_unstable();
    }

    /// If the gaps between blocks exceed their threshold, moves the sparsest arenas to `closed`,
    /// and requests a compaction to empty them. Returns the compaction tasks that the caller must
    /// wake.
    #[inline]
    fn close_if_sparse(&mut self) -> Vec<Waker> {
        let gaps = self.touched - self.used;
        let is_under_pressure = || self.footprint() > self.limit;
        let is_sparse = gaps > self.touched / GAP_DIVISOR
            || gaps > self.touched / GAP_DIVISOR_UNDER_PRESSURE && is_under_pressure();
        if gaps <= MIN_GAP_BYTES || !is_sparse || self.is_due {
            return Vec::new();
        }
        self.close_sparsest();
        self.generation += 1;
        self.is_due = true;
        std::mem::take(&mut self.waiting)
    }

    /// Moves the sparsest arena to `closed`, so that it gets no more blocks. Further arenas follow
    /// as long as their records together take at most 1/[`HEAP_FRACTION`] of the heap. The limit
    /// matters because moved records take their memory twice until the compaction ends.
    #[cold]
    fn close_sparsest(&mut self) {
        let mut sparsest: Vec<&Arena> = self.open.iter().collect();
        sparsest.retain(|arena| {
            arena.touched() - arena.used() >= arena.touched() / GAP_DIVISOR_UNDER_PRESSURE
        });
        sparsest.sort_by_key(|arena| arena.used() / (arena.touched() / 1_024).max(1));
        let mut moved = 0;
        let mut chosen = Vec::new();
        for arena in sparsest {
            moved += arena.used();
            if moved > self.touched / HEAP_FRACTION && !chosen.is_empty() {
                break;
            }
            chosen.push(arena.addresses());
        }
        for arena in self.open.extract_if(.., |arena| chosen.contains(&arena.addresses())) {
            self.touched -= arena.touched();
            self.used -= arena.used();
            self.closed.push(arena);
        }
        self.closed.sort_unstable_by_key(|arena| arena.addresses().start);
        self.first_fit = [0; CLASSES];
        self.index();
    }

    /// Checks if a new compaction is needed. Returns the current `generation`, which numbers the
    /// compactions, if it is later than `known_generation`. Otherwise registers `task` to be woken
    /// when the next one is needed.
    pub(super) fn generation_after(&mut self, known_generation: u64, task: &Waker) -> Option<u64> {
        if self.generation == known_generation
            && !self.waiting.iter().any(|known| known.will_wake(task))
        {
            self.waiting.push(task.clone());
        }
        Some(self.generation).filter(|generation| *generation > known_generation)
    }

    /// Ends the compaction with the number `generation`, after it has walked the tables. Returns
    /// the emptied arenas for the caller to drop, and the tasks to wake if another compaction is
    /// needed at once.
    pub(super) fn end_generation(&mut self, generation: u64) -> (Vec<Arena>, Vec<Waker>) {
        // A process may run several nodes, each with its own compaction. If the generation has
        // advanced, another node's compaction has already ended this one.
        if generation != self.generation {
            return Default::default();
        }
        let emptied = self.closed.extract_if(.., |arena| arena.used() == 0).collect();
        // Readers and the block caches of other threads may keep a few blocks for a long time.
        // Return the memory around those blocks now.
        self.closed.iter_mut().for_each(Arena::discard_gaps);
        self.is_due = false;
        (emptied, self.close_if_sparse())
    }

    /// Returns the addresses of the arenas that are being emptied, sorted.
    pub(super) fn closed(&self) -> Vec<Range<usize>> {
        self.closed.iter().map(Arena::addresses).collect()
    }

    /// Returns the bytes of all records, large ones included, and of the gaps in the open arenas.
    pub(super) fn footprint(&self) -> usize {
        allocated_records() + self.touched - self.used
    }

    /// Returns true if the heap exceeds its limit considerably, and gaps are the cause. See
    /// [`OVERFLOW_DIVISOR`].
    pub(super) fn overflows(&self) -> bool {
        let excess = self.footprint().saturating_sub(self.limit);
        excess > self.limit / OVERFLOW_DIVISOR
            && self.touched - self.used > allocated_records() / OVERFLOW_DIVISOR
    }

    pub(super) fn blocks(&self) -> usize {
        self.blocks
    }
}

/// A mapping with its blocks. Dropping the arena returns its memory to the system.
///
/// Like the system's allocator, `dlmalloc` merges adjacent free blocks, and needs 8 bytes per
/// block.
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
    /// Free blocks point into the `Dlmalloc` that contains this field, and it writes through these
    /// pointers while it has `&mut self`. That is undefined behaviour if it is `Unpin`, because the
    /// compiler then assumes that `&mut self` is the only way to reach it.
    _is_aliased: PhantomPinned,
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
        let mapping =
            Mapping { start, size, is_taken: Cell::new(false), _is_aliased: PhantomPinned };
        let blocks = Box::new(Dlmalloc::new_with_allocator(mapping));
        Some(Arena { blocks, addresses: start.addr()..start.addr() + size, used: 0, touched: 0 })
    }

    fn addresses(&self) -> Range<usize> {
        self.addresses.clone()
    }

    pub(super) fn used(&self) -> usize {
        self.used
    }

    /// Returns the bytes of the arena that take physical memory: blocks in use, and the gaps
    /// between them.
    fn touched(&self) -> usize {
        self.touched
    }

    /// Allocates a block, which is valid until it is freed or the arena is dropped. Returns `None`
    /// if no gap is large enough.
    pub(super) fn alloc(&mut self, layout: Layout) -> Option<NonNull<u8>> {
        // SAFETY: The alignment of a layout is a power of two.
        let block = NonNull::new(unsafe { self.blocks.malloc(layout.size(), layout.align()) })?;
        let size = crate::heap::usage::gross_size(layout);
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
        self.used -= crate::heap::usage::gross_size(layout);
        // SAFETY: Guaranteed by the caller.
        unsafe { self.blocks.free(block, layout.size(), layout.align()) }
    }

    /// Returns the memory pages in the gaps between blocks to the system. Call this only for an
    /// arena in which no further blocks will be allocated.
    fn discard_gaps(&mut self) {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::heap::pages::tests::{MEASURING, MIB, flags, resident};

    const BLOCK: Layout = Layout::new::<[u64; 125]>();

    fn fill(heap: &mut Heap, bytes: usize) -> Vec<NonNull<u8>> {
        let take = |_| {
            let block = heap.alloc(BLOCK).expect("the system has memory");
            // SAFETY: The block has this many bytes.
            unsafe { block.write_bytes(7, BLOCK.size()) };
            block
        };
        (0..bytes / BLOCK.size()).map(take).collect()
    }

    /// Frees the blocks whose index `is_freed`, and returns the others.
    fn free(
        heap: &mut Heap,
        blocks: Vec<NonNull<u8>>,
        is_freed: impl Fn(usize) -> bool,
    ) -> Vec<NonNull<u8>> {
        let (freed, kept): (Vec<_>, Vec<_>) = (0..).zip(blocks).partition(|(at, _)| is_freed(*at));
        for (_, block) in freed {
            // SAFETY: Each block was allocated with this layout, and is freed once.
            drop(unsafe { heap.dealloc(block.as_ptr(), BLOCK) });
        }
        kept.into_iter().map(|(_, block)| block).collect()
    }

    #[test]
    fn gaps_are_filled_before_the_heap_grows() {
        let _alone = MEASURING.lock();
        let mut heap = Heap::new();
        let blocks = fill(&mut heap, 9 * MIB);
        assert!(flags(blocks[0].addr().get()).contains(" hg"), "it may use huge pages");
        let touched = heap.touched;
        free(&mut heap, blocks, |at| at % 3 == 0);
        fill(&mut heap, 3 * MIB);
        assert_eq!(heap.touched, touched);
    }

    #[test]
    fn few_gaps_are_tolerated_only_while_memory_is_short() {
        let _alone = MEASURING.lock();
        let mut heap = Heap::new();
        let blocks = fill(&mut heap, 40 * MIB);
        let sparse = blocks[20_000].addr().get();
        free(&mut heap, blocks, |at| at % 10 == 0 || (19_900..20_000).contains(&at));
        heap.close_if_sparse();
        assert!(heap.closed().is_empty());
        heap.limit = 0;
        heap.close_if_sparse();
        assert!(matches!(&heap.closed()[..], [only] if only.contains(&sparse)));
        let is_closed = |heap: &Heap, at: usize| heap.closed()[0].contains(&at);
        assert!(fill(&mut heap, 8 * MIB).iter().all(|it| !is_closed(&heap, it.addr().get())));
    }

    #[test]
    fn memory_goes_back_although_a_block_of_each_arena_cannot_move() {
        let _alone = MEASURING.lock();
        let before = resident();
        let mut heap = Heap::new();
        let blocks = fill(&mut heap, 64 * MIB);
        assert!(resident() > before + 60 * MIB);
        let kept = free(&mut heap, blocks, |at| at % 1_000 > 0);
        heap.close_if_sparse();
        heap.end_generation(1);
        let after = resident();
        assert!(after < before + 12 * MIB, "{before} {after}");
        let allows_huge_pages = flags(kept[9].addr().get()).contains(" hg");
        assert!(!allows_huge_pages, "the system would fill the gaps again");
        // SAFETY: The blocks are in use.
        assert!(kept.iter().all(|block| unsafe { block.add(999).read() } == 7));
        free(&mut heap, kept, |_| true);
        assert!(heap.closed().is_empty());
    }
}
