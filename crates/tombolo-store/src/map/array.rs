//! The hash table of one shard, with open addressing in groups of seven slots.
//!
//! As in SwissTable, each slot has a *tag*: one byte of its item's hash. A group stores its seven
//! tags in one word, followed by its seven pointers, and fills exactly one cache line. A search
//! compares all tags at once, and follows only the pointers whose tag matches. If the item is not
//! in its *home group*, which its hash selects, the search continues with the next group, and ends
//! at a group that has an empty slot.
//!
//! A slot without an item is *empty* or *freed*. A freed slot is what SwissTable calls a tombstone:
//! it can be reused, but does not end a search.
//!
//! Invariant: some slots are always empty, so every search ends. The caller ensures that by staying
//! within [`SlotArray::capacity`]. This module never dereferences the pointers in the slots.

use crate::heap::HeapSlice;
use crate::prefetch::{CACHE_LINE, prefetch_line};
use crate::sync::{AtomicPtr, AtomicU64, Ordering};
use std::iter::successors;
use std::ptr::{NonNull, null_mut};

/// Slots per group. The eighth byte of the tags is unused.
const GROUP_SLOTS: usize = 7;

/// Tag of an empty slot. A search ends at the first group that has such a slot.
const EMPTY: u8 = 0;

/// Tag of a slot whose item was removed, but past which searches must continue. The unused eighth
/// byte has this tag too, so that it never looks empty.
const FREED: u8 = 1;

/// The lowest bit of each byte. `HIGH_BITS` is the highest bit of each byte that belongs to a slot.
const LOW_BITS: u64 = 0x0101_0101_0101_0101;
const HIGH_BITS: u64 = 0x0080_8080_8080_8080;

#[repr(align(64))]
struct Group<P> {
    tags: AtomicU64,
    slots: [AtomicPtr<P>; GROUP_SLOTS],
}

/// The location of a slot in its array.
#[derive(Clone, Copy)]
pub(super) struct SlotIndex {
    group: usize,
    slot: usize,
}

/// The slots of a shard. Only one thread at a time may write.
pub(super) struct SlotArray<P> {
    groups: HeapSlice<Group<P>>,
}

impl<P> SlotArray<P> {
    pub(super) fn new(groups: usize) -> SlotArray<P> {
        let group = || Group {
            tags: AtomicU64::new(u64::from(FREED) << 56),
            slots: std::array::from_fn(|_| AtomicPtr::new(null_mut())),
        };
        SlotArray { groups: HeapSlice::new(groups.max(1), group) }
    }

    pub(super) fn address(&self) -> *const u8 {
        self.groups.as_ptr().cast()
    }

    pub(super) fn groups(&self) -> usize {
        self.groups.len()
    }

    /// Bytes of the slots, without the items that they point to.
    pub(super) fn bytes(&self) -> usize {
        size_of_val(&*self.groups)
    }

    /// Returns the number of slots that may have an item or be [`FREED`], about three quarters of
    /// all. The rest must stay empty, so that searches end. At this load, almost every item lies in
    /// the group at which its search begins.
    pub(super) fn capacity(&self) -> usize {
        let slots = self.groups.len() * GROUP_SLOTS;
        slots - slots.div_ceil(4)
    }

    /// Finds the item with this `hash` for which `matches` returns true. `load` reads a slot. A
    /// reader's `load` must keep the item from being freed, whereas the writer's is a plain load.
    #[inline]
    pub(super) fn find(
        &self,
        hash: u64,
        load: impl Fn(&AtomicPtr<P>) -> *mut P,
        matches: impl Fn(NonNull<P>) -> bool,
    ) -> Option<(SlotIndex, NonNull<P>)> {
        let tag = tag_of(hash);
        let mut group = self.home_group(hash);
        loop {
            let Group { tags, slots } = &self.groups[group];
            let tags = tags.load(Ordering::Acquire);
            for slot in marked_slots(matching_bytes(tags, tag)) {
                // The slot may have changed since its tag was read.
                let item = NonNull::new(load(&slots[slot]));
                if let Some(item) = item.filter(|item| matches(*item)) {
                    return Some((SlotIndex { group, slot }, item));
                }
            }
            if matching_bytes(tags, EMPTY) != 0 {
                return None;
            }
            group = self.after(group);
        }
    }

    /// Prefetches the group at which the search for a hash begins.
    #[inline]
    pub(super) fn prefetch_group(&self, hash: u64) {
        prefetch_line(&raw const self.groups[self.home_group(hash)]);
    }

    /// Prefetches the first four cache lines of the items that probably have this hash: those with
    /// a matching tag byte, in the group at which the search begins.
    #[inline]
    pub(super) fn prefetch_items(&self, hash: u64) {
        let Group { tags, slots } = &self.groups[self.home_group(hash)];
        for slot in marked_slots(matching_bytes(tags.load(Ordering::Relaxed), tag_of(hash))) {
            let item = slots[slot].load(Ordering::Relaxed).cast::<u8>();
            // The value is needed too, because a write hashes the old value to update the hash of
            // the table's content. A record of 150 bytes may span four lines, because it can begin
            // anywhere in the first.
            for line in 0..4 {
                prefetch_line(item.wrapping_add(line * CACHE_LINE));
            }
        }
    }

    /// Adds an item that is not in the map. Returns true if its slot was [`EMPTY`] before, and
    /// false if it was [`FREED`].
    pub(super) fn put(&self, hash: u64, item: NonNull<P>) -> bool {
        let mut group = self.home_group(hash);
        loop {
            let Group { tags, slots } = &self.groups[group];
            let before = tags.load(Ordering::Relaxed);
            // The tags `EMPTY` and `FREED` only differ in the lowest bit.
            if let Some(slot) = marked_slots(matching_bytes(before & !LOW_BITS, EMPTY)).next() {
                // The order of the two stores matters: a reader that sees the tag must also see the
                // item.
                slots[slot].store(item.as_ptr(), Ordering::Release);
                tags.store(with(before, slot, tag_of(hash)), Ordering::Release);
                return byte(before, slot) == EMPTY;
            }
            group = self.after(group);
        }
    }

    /// Replaces an item by another one with the same hash.
    pub(super) fn replace(&self, SlotIndex { group, slot }: SlotIndex, item: NonNull<P>) {
        self.groups[group].slots[slot].store(item.as_ptr(), Ordering::Release);
    }

    /// Removes an item. Returns true if its slot is [`EMPTY`] afterwards, and false if it is only
    /// [`FREED`], because searches must continue past it.
    pub(super) fn remove(&self, SlotIndex { group, slot }: SlotIndex) -> bool {
        let Group { tags, slots } = &self.groups[group];
        let before = tags.load(Ordering::Relaxed);
        // No search continues past a group that already has an empty slot, so this slot may become
        // empty too. In a full group, an empty slot would hide the items that overflowed into later
        // groups.
        let tag = if matching_bytes(before, EMPTY) != 0 { EMPTY } else { FREED };
        slots[slot].store(null_mut(), Ordering::Release);
        tags.store(with(before, slot, tag), Ordering::Release);
        tag == EMPTY
    }

    /// All items, in no particular order.
    pub(super) fn items<'a>(
        &'a self,
        load: impl Fn(&AtomicPtr<P>) -> *mut P + Copy + 'a,
    ) -> impl Iterator<Item = NonNull<P>> + 'a {
        let slots = self.groups.iter().flat_map(|group| &group.slots);
        slots.filter_map(move |slot| NonNull::new(load(slot)))
    }

    /// Returns at least all items whose hash is in `first..=last`, in no particular order. The
    /// caller must filter out the others.
    pub(super) fn items_between<'a>(
        &'a self,
        first: u64,
        last: u64,
        load: impl Fn(&AtomicPtr<P>) -> *mut P + Copy + 'a,
    ) -> impl Iterator<Item = NonNull<P>> + 'a {
        let first = self.home_group(first);
        let last = self.home_group(last);
        let is_full = |group: &usize| {
            matching_bytes(self.groups[*group].tags.load(Ordering::Acquire), EMPTY) == 0
        };
        // If the group of an item is full, the item is in the next group that had room.
        let after = successors(Some(last), |group| Some(self.after(*group)));
        let spilled = after.take_while(is_full).map(|group| self.after(group));
        let others = self.groups.len() - (last - first + 1);
        let groups = (first..=last).chain(spilled.take(others));
        let slots = groups.flat_map(|group| &self.groups[group].slots);
        slots.filter_map(move |slot| NonNull::new(load(slot)))
    }

    /// The group in which the search for a hash begins: the high bits choose it.
    #[inline]
    fn home_group(&self, hash: u64) -> usize {
        ((u128::from(hash) * self.groups.len() as u128) >> 64) as usize
    }

    #[inline]
    fn after(&self, group: usize) -> usize {
        if group + 1 < self.groups.len() { group + 1 } else { 0 }
    }
}

/// Returns the *tag* of an item, the byte of its hash that a search compares before it follows the
/// item's pointer. These hash bits do not also select the group, unless there are billions of
/// groups.
#[inline]
fn tag_of(hash: u64) -> u8 {
    ((hash >> 24) as u8).max(FREED + 1)
}

/// Sets the highest bit of each byte of `tags` that equals `tag`, and clears all other bits.
///
/// The lowest match is always correct. Higher matches may be false positives for bytes that differ
/// from `tag` in the last bit. Such a match only costs the check of one more slot.
#[inline]
fn matching_bytes(tags: u64, tag: u8) -> u64 {
    let differing = tags ^ (LOW_BITS * u64::from(tag));
    differing.wrapping_sub(LOW_BITS) & !differing & HIGH_BITS
}

/// The slots marked in a result of [`matching_bytes`].
#[inline]
fn marked_slots(mut bits: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let slot = (bits != 0).then(|| bits.trailing_zeros() as usize / 8);
        bits &= bits.wrapping_sub(1);
        slot
    })
}

#[inline]
fn byte(tags: u64, slot: usize) -> u8 {
    (tags >> (8 * slot)) as u8
}

#[inline]
fn with(tags: u64, slot: usize, tag: u8) -> u64 {
    tags & !(0xff << (8 * slot)) | u64::from(tag) << (8 * slot)
}
