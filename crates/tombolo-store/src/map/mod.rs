//! A hash map with one writer, and readers that never wait.
//!
//! This needs `unsafe`, because readers follow pointers that the writer may remove at the same
//! time. The safe alternative is a general concurrent map for several writers. With such a map, an
//! overwrite takes three times as long, and a read has two cache misses instead of one.
//!
//! [`Map::open`] returns the [`MapWriter`] and the shared [`Map`]. A reader calls [`Map::pin`], and
//! looks items up through the resulting [`PinnedMap`]. The map is divided into shards, each an
//! open-addressing array of pointers (`array.rs`) that grows separately.
//!
//! A *pin* is a guard that keeps the items which a reader finds from being freed. A *walk* iterates
//! over the map in short *steps*. It meets the keys in the order of their *positions*, which are
//! derived from their hashes (`order.rs`).
//!
//! # Safety
//!
//! Removed items are freed by deferred reclamation, with the crate `seize`. For example, a reader
//! pins the map and finds `x`, and the writer then overwrites `x`. The old item stays allocated
//! until that reader has dropped its pin. The rules are:
//!
//! - The map owns its items, each as one pointer (see [`MapItem`]).
//! - The writer first replaces or removes a pointer, and then *retires* it. The collector drops it
//!   once every reader that was pinned at that moment has finished. Readers follow pointers only
//!   while they are pinned, and what they find cannot outlive the [`PinnedMap`]. [`retired`]
//!   explains how long a retired pointer can wait.
//! - A shard that grows gets a new array with the same pointers, and the old array is retired. A
//!   reader that still uses the old array was pinned before, so the items that it finds there are
//!   not dropped either.
//! - The writer itself may follow every pointer without a pin: only the writer retires items, and
//!   that needs exclusive access.
//!
//! `tests/interleavings.rs` runs this module under loom.

#![allow(unsafe_code, reason = "see above; everything unsafe stays inside of this module")]

mod array;
mod order;
mod retired;

use crate::sync::{Arc, AtomicPtr, Collector, Guard, LocalGuard, Ordering};
use array::{SlotArray, SlotIndex};
pub(crate) use order::POSITIONS;
use order::{HashOrder, PART_BITS};
use retired::{Retired, RetiredList};
use std::cell::Cell;
use std::iter;
use std::marker::PhantomData;
use std::mem::ManuallyDrop;
use std::ops::Deref;
use std::ptr::{NonNull, null_mut};

/// Number of low bits that are dropped from a key's position (its place in the order of a walk) to
/// make a scan cursor. Positions have 63 bits, so cursors have 50. Callers can add two flag bits,
/// and the result is still exact in clients that parse numbers as 64-bit floats.
pub(crate) const CURSOR_SHIFT: u32 = 13;

/// Number of keys or items that are prefetched together.
const PREFETCH_BATCH: usize = 64;

/// An item with a key, which can be converted to a single pointer.
///
/// # Safety
///
/// `from_raw` must return the item that was passed to `into_raw`, and must not access its memory.
/// The map makes several copies from one pointer and forgets all but one; these must be usable at
/// the same time. The result of `shown` must stay valid until the item is dropped, even if `shown`
/// was called on such a copy.
pub(crate) unsafe trait MapItem: Send + Sync + Sized {
    /// The type that the pointer refers to.
    type Target: 'static;

    fn key(&self) -> &[u8];

    /// True if the item has this key.
    fn has_key(&self, key: &[u8]) -> bool {
        self.key() == key
    }

    /// Returns the item that readers see in place of this item, or `None` if they must see none.
    /// The result must be `self`, or an item with the same key that `self` owns. The writer always
    /// gets `self`. For example, during a commit of several keys, a placeholder shows either the
    /// old or the new content of its key.
    fn shown(&self) -> Option<&Self> {
        Some(self)
    }

    /// An upper estimate of the bytes that dropping the item frees, including all that it owns
    /// through pointers.
    fn owned_bytes(&self) -> usize;

    /// Converts the item to a pointer, which then owns it.
    fn into_raw(self) -> NonNull<Self::Target>;

    /// Converts a pointer back to the item.
    ///
    /// # Safety
    ///
    /// The pointer must come from `into_raw`, and its item must not have been dropped. Of all the
    /// results for one pointer, at most one may be dropped, after the last use of the others.
    unsafe fn from_raw(raw: NonNull<Self::Target>) -> Self;

    /// Returns true if `into_raw` has set a tag bit in this pointer, as it does for the record of a
    /// collection. [`PinnedMap::step_among`] selects items by that bit, without accessing their
    /// memory.
    fn is_marked(_raw: NonNull<Self::Target>) -> bool {
        false
    }
}

/// A borrowed item of a map. It is a bitwise copy of the item that is never dropped, so borrowing
/// changes no reference count.
pub(crate) struct ItemRef<'a, T> {
    item: ManuallyDrop<T>,
    borrowed: PhantomData<&'a T>,
}

impl<T: MapItem> ItemRef<'_, T> {
    /// # Safety
    ///
    /// `raw` must come from [`MapItem::into_raw`], and its item must not be dropped during the
    /// lifetime of the result. The caller chooses that lifetime.
    #[inline]
    unsafe fn new(raw: NonNull<T::Target>) -> Self {
        // SAFETY: The pointer comes from `into_raw`. `ManuallyDrop` keeps this copy from being
        // dropped.
        let item = ManuallyDrop::new(unsafe { T::from_raw(raw) });
        ItemRef { item, borrowed: PhantomData }
    }

    /// Returns the result of [`MapItem::shown`].
    #[inline]
    fn into_shown(self) -> Option<Self> {
        // SAFETY: The shown item lives as long as the borrowed one, and `MapItem` allows several
        // copies of an item. `ManuallyDrop` keeps this copy from being dropped.
        let item = ManuallyDrop::new(unsafe { std::ptr::read(self.item.shown()?) });
        Some(ItemRef { item, borrowed: PhantomData })
    }
}

impl<T> Deref for ItemRef<'_, T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        &self.item
    }
}

/// Yields the same items, but loads [`PREFETCH_BATCH`] of them at a time, in reverse order. Their
/// cache misses then overlap, whereas a simple loop would wait for each item.
fn prefetched<'a, T: MapItem + 'a>(
    mut items: impl Iterator<Item = ItemRef<'a, T>>,
) -> impl Iterator<Item = ItemRef<'a, T>> {
    let mut prefetched = Vec::new();
    iter::from_fn(move || {
        if prefetched.is_empty() {
            // Most steps of a walk over a small map are empty, and must not allocate.
            let first = items.next()?;
            prefetched.reserve(PREFETCH_BATCH);
            prefetched.push(first);
            prefetched.extend(items.by_ref().take(PREFETCH_BATCH - 1));
            std::hint::black_box(prefetched.iter().fold(0, |all, item| all ^ item.key().len()));
        }
        prefetched.pop()
    })
}

/// The pointer to the slot array of a shard. It is null until the shard gets its first item.
type Shard<T> = AtomicPtr<SlotArray<<T as MapItem>::Target>>;

/// One step of a walk over a map. A step covers a bounded number of slots, however large the map
/// is.
pub(crate) struct WalkStep<I> {
    /// The items with their positions in the order of the walk. They are not sorted.
    pub(crate) items: I,
    /// The position at which the next step begins, or `None` at the end of the map.
    pub(crate) next: Option<u64>,
}

/// The part of a map that the writer shares with the readers.
pub(crate) struct Map<T: MapItem> {
    shards: Box<[Shard<T>]>,
    /// Number of high bits of a hash that select the shard.
    shard_bits: u32,
    /// Number of groups of slots in one step of a walk. A group has about five items.
    step: u64,
    collector: Collector,
    order: HashOrder,
    owned: PhantomData<T>,
}

impl<T: MapItem> Map<T> {
    /// Creates an empty map with `1 << shard_bits` shards. Returns the write handle and the shared
    /// map.
    ///
    /// Maps with the same `seed` are walked in the same order. Each step of a walk covers `step`
    /// groups of slots.
    pub(crate) fn open(shard_bits: u32, seed: u64, step: u64) -> (MapWriter<T>, Arc<Map<T>>) {
        let shards = 1 << shard_bits;
        let map = Arc::new(Map {
            shards: (0..shards).map(|_| AtomicPtr::new(null_mut())).collect(),
            shard_bits,
            step,
            collector: retired::new_collector(),
            order: HashOrder::new(seed, shard_bits),
            owned: PhantomData,
        });
        let counts = (0..shards).map(|_| SlotCounts::default()).collect();
        let retired = RetiredList::new();
        (MapWriter { map: Arc::clone(&map), counts, retired, last: Cell::new(None) }, map)
    }

    #[inline]
    pub(crate) fn hash(&self, key: &[u8]) -> u64 {
        self.order.hash(key)
    }

    /// Returns the position of a key in the order in which walks meet the keys.
    pub(crate) fn position(&self, key: &[u8]) -> u64 {
        self.position_of_hash(self.hash(key))
    }

    /// The position of the key with this hash in a walk.
    pub(crate) fn position_of_hash(&self, hash: u64) -> u64 {
        self.order.position(hash)
    }

    /// The shard of the keys with this hash.
    #[inline]
    fn shard_of(&self, hash: u64) -> usize {
        hash.checked_shr(u64::BITS - self.shard_bits).unwrap_or(0) as usize
    }

    /// Pins the map for reading. Nothing that is found through the pin is freed until the pin is
    /// dropped. No other item that the writer removes meanwhile can be freed either, so keep the
    /// pin short.
    #[inline]
    pub(crate) fn pin(&self) -> PinnedMap<'_, T> {
        PinnedMap { map: self, guard: self.collector.enter() }
    }

    /// Picks an item at random, and returns the result of `pick` for it. Only items for which
    /// `counts` returns true are candidates, each with about the same chance. `random` selects the
    /// first candidate. While `pick` returns `None`, the search continues with the next candidate.
    ///
    /// After each step without a result, `may_go_on` gets the number of items that the step has
    /// passed. If it returns false, the search ends without a result.
    pub(crate) fn pick_random<R>(
        &self,
        random: u64,
        counts: impl Fn(&T) -> bool,
        pick: impl Fn(&T) -> Option<R>,
        may_go_on: &dyn Fn(usize) -> bool,
    ) -> Option<R> {
        // Start at the beginning of the step. From a position in its middle, the last items of the
        // step would be picked more often.
        let begin = self.pin().begin_of_step(random);
        let mut next = Some(begin);
        let mut wrapped = false;
        while let Some(from) = next.filter(|from| !wrapped || *from < begin) {
            let pin = self.pin();
            let step = pin.step(from);
            let mut passed = 0;
            let items = step.items.map(|(_, item)| item).inspect(|_| passed += 1);
            let mut found: Vec<ItemRef<'_, T>> = items.filter(|item| counts(item)).collect();
            let chosen = (random % found.len().max(1) as u64) as usize;
            found.rotate_left(chosen);
            if let Some(picked) = found.iter().find_map(|item| pick(item)) {
                return Some(picked);
            }
            if !may_go_on(passed) {
                return None;
            }
            let following = step.next.filter(|next| *next < POSITIONS);
            next = following.or((!wrapped).then_some(0));
            wrapped |= following.is_none();
        }
        None
    }

    /// Builds the step of a walk that begins at the position `from`. `array` is the slot array of
    /// that position's shard. Readers and the writer pass their own ways to `load` a slot and to
    /// `borrow` an item.
    fn step<'a>(
        &'a self,
        from: u64,
        array: Option<&'a SlotArray<T::Target>>,
        load: impl Fn(&AtomicPtr<T::Target>) -> *mut T::Target + Copy + 'a,
        is_wanted: impl Fn(bool) -> bool + 'a,
        borrow: impl Fn(NonNull<T::Target>) -> ItemRef<'a, T> + 'a,
    ) -> WalkStep<impl Iterator<Item = (u64, ItemRef<'a, T>)>> {
        let shard = u64::MAX.checked_shr(self.shard_bits).unwrap_or(0);
        let groups = array.map_or(1, SlotArray::groups) as u64;
        let (last, hashes) = if groups <= self.step {
            (from | shard, (0, u64::MAX))
        } else {
            // The shard needs several steps. A walk jumps between the 64 *parts* of a shard (see
            // `order.rs`). A step must end within one part, because only there do consecutive
            // positions lie next to each other in the array.
            let length = (shard / groups).saturating_mul(self.step) | ((1 << CURSOR_SHIFT) - 1);
            let last = from.saturating_add(length).min(from | shard >> PART_BITS);
            let within = |position| self.array_hash(self.order.hash_at(position));
            (last, (within(from), within(last)))
        };
        let (first, end) = hashes;
        let items = array.into_iter().flat_map(move |array| array.items_between(first, end, load));
        let items = items.filter(move |item| is_wanted(T::is_marked(*item)));
        let items = prefetched(items.map(borrow)).map(|item| (self.position(item.key()), item));
        let items = items.filter(move |(position, _)| (from..=last).contains(position));
        WalkStep { items, next: last.checked_add(1) }
    }

    /// Returns the hash that selects a group within a shard's array. The high bits are equal for
    /// all keys of a shard, so they are rotated to the low end.
    #[inline]
    fn array_hash(&self, hash: u64) -> u64 {
        hash.rotate_left(self.shard_bits)
    }
}

impl<T: MapItem> Drop for Map<T> {
    fn drop(&mut self) {
        for shard in &self.shards {
            let Some(array) = NonNull::new(shard.load(Ordering::Relaxed)) else { continue };
            // SAFETY: No other reference to the map is left, and the array came out of a box.
            let array = unsafe { Box::from_raw(array.as_ptr()) };
            for item in array.items(|slot| slot.load(Ordering::Relaxed)) {
                // SAFETY: The map owns each of its items, and converts each back once.
                drop(unsafe { T::from_raw(item) });
            }
        }
    }
}

/// A reader's access to the map; from [`Map::pin`]. The items that it finds stay allocated until it
/// is dropped.
pub(crate) struct PinnedMap<'m, T: MapItem> {
    map: &'m Map<T>,
    guard: LocalGuard<'m>,
}

impl<T: MapItem> PinnedMap<'_, T> {
    /// The item with this key.
    #[inline]
    pub(crate) fn get(&self, key: &[u8]) -> Option<ItemRef<'_, T>> {
        self.find(self.map.hash(key), |item| item.has_key(key))
    }

    /// The item with this hash for which `matches` returns true. The lowest byte of the hash does
    /// not matter.
    #[inline]
    pub(crate) fn find(&self, hash: u64, matches: impl Fn(&T) -> bool) -> Option<ItemRef<'_, T>> {
        let array = self.array(self.map.shard_of(hash))?;
        let load = |slot: &AtomicPtr<T::Target>| self.guard.protect(slot, Ordering::Acquire);
        // SAFETY: The pointer was in the map while this reader was pinned, so it stays valid until
        // the unpin.
        let matches = |item| matches(&*unsafe { ItemRef::<T>::new(item) });
        let (_, item) = array.find(self.map.array_hash(hash), load, matches)?;
        // SAFETY: As above. The lifetime of the reference is that of the pin.
        unsafe { ItemRef::<T>::new(item) }.into_shown()
    }

    /// Prefetches the group of slots for a hash.
    #[inline]
    pub(crate) fn prefetch_slots(&self, hash: u64) {
        if let Some(array) = self.array(self.map.shard_of(hash)) {
            array.prefetch_group(self.map.array_hash(hash));
        }
    }

    /// Prefetches the item with this hash. This reads the item's slots, so call
    /// [`PinnedMap::prefetch_slots`] some time before.
    #[inline]
    pub(crate) fn prefetch_record(&self, hash: u64) {
        if let Some(array) = self.array(self.map.shard_of(hash)) {
            array.prefetch_items(self.map.array_hash(hash));
        }
    }

    /// Prefetches the items of several keys: first all slots, then all items. The fetches from
    /// memory overlap, while separate searches would wait for each of them.
    pub(crate) fn prefetch_keys<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) {
        let mut keys = keys.into_iter();
        let mut hashes = [0; PREFETCH_BATCH];
        loop {
            let mut count = 0;
            for key in keys.by_ref().take(PREFETCH_BATCH) {
                let hash = self.map.hash(key);
                self.prefetch_slots(hash);
                hashes[count] = hash;
                count += 1;
            }
            hashes[..count].iter().for_each(|hash| self.prefetch_record(*hash));
            if count < PREFETCH_BATCH {
                return;
            }
        }
    }

    /// Rounds `position` down to where a step of a walk begins. A small shard is one step, so that
    /// is the start of the shard. In a larger shard, it is the start of one of the shard's 64
    /// parts. In a very large shard, returns `position` itself.
    fn begin_of_step(&self, position: u64) -> u64 {
        let shard = u64::MAX.checked_shr(self.map.shard_bits).unwrap_or(0);
        let groups = self.array(self.map.shard_of(position)).map_or(1, SlotArray::groups) as u64;
        let within = if groups <= self.map.step {
            shard
        } else if groups <= self.map.step << PART_BITS {
            shard >> PART_BITS
        } else {
            0
        };
        position & !within
    }

    /// Returns the step of a walk that begins at the position `from`. An item that is in the map
    /// during the entire walk is met exactly once.
    pub(crate) fn step(&self, from: u64) -> WalkStep<impl Iterator<Item = (u64, ItemRef<'_, T>)>> {
        self.step_among(from, |_| true)
    }

    /// Like [`PinnedMap::step`], but skips items without loading them. `is_wanted` gets the result
    /// of [`MapItem::is_marked`] for each pointer that the step examines.
    pub(crate) fn step_among<'a>(
        &'a self,
        from: u64,
        is_wanted: impl Fn(bool) -> bool + 'a,
    ) -> WalkStep<impl Iterator<Item = (u64, ItemRef<'a, T>)>> {
        let load = |slot: &AtomicPtr<T::Target>| self.guard.protect(slot, Ordering::Acquire);
        let array = self.array(self.map.shard_of(from));
        // SAFETY: The pointer was in the map while this reader was pinned, so it stays valid as
        // long as the pin, which the step borrows.
        let step =
            self.map.step(from, array, load, is_wanted, |item| unsafe { ItemRef::new(item) });
        let items = step.items.filter_map(|(position, item)| Some((position, item.into_shown()?)));
        WalkStep { items, next: step.next }
    }

    #[inline]
    fn array(&self, shard: usize) -> Option<&SlotArray<T::Target>> {
        let array = self.guard.protect(&self.map.shards[shard], Ordering::Acquire);
        // SAFETY: An array is retired only after it was replaced, so it stays valid while this
        // reader is pinned.
        unsafe { array.as_ref() }
    }
}

/// Number of slots in use in a shard, as the writer counts them.
///
/// Invariant: `items <= used`.
#[derive(Clone, Copy, Default)]
struct SlotCounts {
    /// Slots with an item.
    items: usize,
    /// Slots that do not end a search: those with an item, and those whose item was removed but
    /// that are only marked as freed.
    used: usize,
}

/// The result of a lookup by the writer: the hash of the key, the item's slot, and its pointer.
struct FoundItem<T: MapItem> {
    hash: u64,
    at: SlotIndex,
    item: NonNull<T::Target>,
}

impl<T: MapItem> Clone for FoundItem<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T: MapItem> Copy for FoundItem<T> {}

// SAFETY: It refers to an item of the map, and `MapItem` items are `Send`.
unsafe impl<T: MapItem> Send for FoundItem<T> {}

/// The write handle of a map. Each map has exactly one.
pub(crate) struct MapWriter<T: MapItem> {
    map: Arc<Map<T>>,
    counts: Box<[SlotCounts]>,
    retired: RetiredList<T>,
    /// The item that was looked up last. It is usually the next one to change, and this saves the
    /// second lookup.
    ///
    /// Invariant: the item is still in the map, in that slot. Every change of the map clears this
    /// field first.
    last: Cell<Option<FoundItem<T>>>,
}

impl<T: MapItem> MapWriter<T> {
    /// The item with this key.
    pub(crate) fn get(&self, key: &[u8]) -> Option<ItemRef<'_, T>> {
        self.get_hashed(self.hash(key), key)
    }

    #[inline]
    pub(crate) fn hash(&self, key: &[u8]) -> u64 {
        self.map.hash(key)
    }

    /// Does [`MapWriter::get`] for a key whose hash is known.
    #[inline]
    pub(crate) fn get_hashed(&self, hash: u64, key: &[u8]) -> Option<ItemRef<'_, T>> {
        let found = self.find(hash, key);
        self.last.set(found);
        // SAFETY: Only the writer removes items, and removing needs exclusive access.
        found.map(|found| unsafe { ItemRef::new(found.item) })
    }

    /// Looks up `key`, and returns a handle to read, replace or remove its item.
    pub(crate) fn slot<'w>(&'w mut self, key: &'w [u8]) -> WriteSlot<'w, T> {
        // SAFETY: The item is still in the map; see `last`.
        let matches = |last: &FoundItem<T>| unsafe { ItemRef::<T>::new(last.item) }.has_key(key);
        if let Some(last) = self.last.take().filter(matches) {
            return WriteSlot { hash: last.hash, found: Some(last), writer: self };
        }
        let hash = self.map.hash(key);
        WriteSlot { found: self.find(hash, key), writer: self, hash }
    }

    /// Does [`MapWriter::slot`] for a key whose hash is known.
    #[inline]
    pub(crate) fn slot_hashed<'w>(&'w mut self, hash: u64, key: &[u8]) -> WriteSlot<'w, T> {
        // SAFETY: The item is still in the map; see `last`.
        let matches = |last: &FoundItem<T>| unsafe { ItemRef::<T>::new(last.item) }.has_key(key);
        // `WriteSlot` selects the shard by `hash`, so a slot that was found under another hash
        // would be changed in the wrong array.
        let last = self.last.take().filter(|last| last.hash == hash && matches(last));
        let found = last.or_else(|| self.find(hash, key));
        WriteSlot { found, writer: self, hash }
    }

    /// All items in a shard, in no particular order.
    pub(crate) fn items(&self, shard: usize) -> impl Iterator<Item = ItemRef<'_, T>> {
        let items = self.array(shard).into_iter().flat_map(|array| array.items(load));
        // SAFETY: Only the writer removes items, which it cannot do while `self` is borrowed.
        prefetched(items.map(|item| unsafe { ItemRef::new(item) }))
    }

    /// The step of a walk over the map that begins at the position `from`.
    pub(crate) fn step(&self, from: u64) -> WalkStep<impl Iterator<Item = (u64, ItemRef<'_, T>)>> {
        let array = self.array(self.map.shard_of(from));
        // SAFETY: Only the writer removes items, which it cannot do while `self` is borrowed.
        self.map.step(from, array, load, |_| true, |item| unsafe { ItemRef::new(item) })
    }

    fn find(&self, hash: u64, key: &[u8]) -> Option<FoundItem<T>> {
        let array = self.array(self.map.shard_of(hash))?;
        // SAFETY: Only the writer removes items, which it cannot do while `self` is borrowed.
        let matches = |item| unsafe { ItemRef::<T>::new(item) }.has_key(key);
        let (at, item) = array.find(self.map.array_hash(hash), load, matches)?;
        Some(FoundItem { hash, at, item })
    }

    #[inline]
    fn array(&self, shard: usize) -> Option<&SlotArray<T::Target>> {
        let array = self.map.shards[shard].load(Ordering::Relaxed);
        // SAFETY: Only the writer replaces an array, and replacing needs exclusive access.
        unsafe { array.as_ref() }
    }

    /// Returns the array of a shard, after rehashing it if it has no capacity for another item.
    fn array_for_insert(&mut self, shard: usize) -> &SlotArray<T::Target> {
        let SlotCounts { items, used } = self.counts[shard];
        let (groups, capacity) =
            self.array(shard).map_or((0, 0), |now| (now.groups(), now.capacity()));
        if used >= capacity {
            // If many of the used slots have no item, and are only marked as freed, rehashing into
            // an array of the same size is enough. Each shard grows by a different factor, so that
            // the shards of a growing table do not all rehash at the same time.
            let more = groups.div_ceil(4) + groups * (shard % 8) / 16;
            let crowded = items * 4 >= capacity * 3;
            self.move_to(shard, if crowded { (groups + more).max(1) } else { groups });
        }
        self.array(shard).expect("a shard that was moved to an array has one")
    }

    /// Copies the slot array of the shard with this `position` to new memory, if `must_move`
    /// returns true for the array's address. Compaction uses this.
    pub(crate) fn move_slots(&mut self, position: u64, must_move: impl FnOnce(*const u8) -> bool) {
        let shard = self.map.shard_of(position);
        if let Some(array) = self.array(shard).filter(|array| must_move(array.address())) {
            self.move_to(shard, array.groups());
        }
    }

    /// Moves the items of a shard to a new array with this number of groups.
    fn move_to(&mut self, shard: usize, groups: usize) {
        // The item that was looked up last may get another slot.
        self.last.set(None);
        let new = SlotArray::new(groups);
        let items = self.items(shard).map(|item| {
            // This copy of the item is forgotten. The map keeps owning the pointer.
            let hash = self.map.array_hash(self.map.hash(item.key()));
            new.put(hash, ManuallyDrop::into_inner(item.item).into_raw());
        });
        let items = items.count();
        let old = self.map.shards[shard].swap(Box::into_raw(Box::new(new)), Ordering::AcqRel);
        self.counts[shard] = SlotCounts { items, used: items };
        if let Some(old) = NonNull::new(old) {
            // SAFETY: The array came from `Box::into_raw`, and new readers cannot find it any more.
            // The list only ever gets the collector of this map.
            unsafe {
                let bytes = old.as_ref().bytes();
                self.retired.push(Retired::Array(old), bytes, &self.map.collector);
            }
        }
    }

    /// Frees all items that were removed so far, even if other threads removed them. If readers
    /// still have a [pin](Map::pin), the last of them frees the items when it drops its pin.
    pub(crate) fn free_removed(&mut self) {
        // SAFETY: The list only ever gets the collector of this map.
        unsafe { self.retired.flush(&self.map.collector) };
    }

    #[inline]
    fn retire(&mut self, item: NonNull<T::Target>) {
        // SAFETY: The item was just removed, so that new readers cannot find it, and only the map
        // owned it.
        unsafe {
            let bytes = ItemRef::<T>::new(item).owned_bytes();
            self.retired.push(Retired::Item(item), bytes, &self.map.collector);
        }
    }
}

impl<T: MapItem> Drop for MapWriter<T> {
    fn drop(&mut self) {
        self.free_removed();
    }
}

/// Loads a slot for the writer. No ordering is needed, because only the writer stores to slots.
#[inline]
fn load<P>(slot: &AtomicPtr<P>) -> *mut P {
    slot.load(Ordering::Relaxed)
}

/// The writer's handle to the slot of one key, which may be vacant. It is like an `Entry` of
/// `HashMap`.
pub(crate) struct WriteSlot<'w, T: MapItem> {
    writer: &'w mut MapWriter<T>,
    hash: u64,
    found: Option<FoundItem<T>>,
}

impl<T: MapItem> WriteSlot<'_, T> {
    pub(crate) fn get(&self) -> Option<ItemRef<'_, T>> {
        // SAFETY: The item was in the map when this entry was created, and only this writer could
        // change that.
        self.found.map(|found| unsafe { ItemRef::new(found.item) })
    }

    /// Stores `item`, or removes the present item if `item` is `None`.
    #[inline]
    pub(crate) fn set(self, item: Option<T>) {
        match item {
            Some(item) => self.put(item),
            None => self.remove(),
        }
    }

    /// Stores an item, which must have the key of this entry.
    #[inline]
    pub(crate) fn put(self, item: T) {
        let shard = self.writer.map.shard_of(self.hash);
        let item = item.into_raw();
        if let Some(FoundItem { at, item: old, .. }) = self.found {
            self.writer.array(shard).into_iter().for_each(|array| array.replace(at, item));
            self.writer.retire(old);
            return;
        }
        let hash = self.writer.map.array_hash(self.hash);
        let was_empty = self.writer.array_for_insert(shard).put(hash, item);
        let count = &mut self.writer.counts[shard];
        count.items += 1;
        count.used += usize::from(was_empty);
        debug_assert!(count.items <= count.used, "every item occupies a used slot");
    }

    /// Removes the present item.
    pub(crate) fn remove(self) {
        let Some(FoundItem { at, item: old, .. }) = self.found else { return };
        let shard = self.writer.map.shard_of(self.hash);
        let Some(array) = self.writer.array(shard) else { return };
        let groups = array.groups();
        let capacity = array.capacity();
        let is_empty = array.remove(at);
        self.writer.retire(old);
        let count = &mut self.writer.counts[shard];
        count.items -= 1;
        count.used -= usize::from(is_empty);
        if groups > 1 && count.items < capacity / 8 {
            self.writer.move_to(shard, groups / 4);
        }
    }
}
