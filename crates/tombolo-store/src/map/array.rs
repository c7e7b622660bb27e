//! The hash table of one shard: groups of seven slots, each group one cache line.
//!
//! The first word of a group has a tag of one byte for each slot. A search only examines slots
//! whose tag matches, so that almost every slot it looks at is the right one. This module never
//! dereferences the pointers in the slots.

use crate::fetch::{LINE, fetch};
use crate::heap::HeapSlice;
use crate::sync::{AtomicPtr, AtomicU64, Ordering};
use std::iter::successors;
use std::ptr::{NonNull, null_mut};

/// Slots per group. The eighth byte of the tags is unused.
const LANES: usize = 7;

/// Tag of an empty slot. A search ends at a group with one.
const EMPTY: u8 = 0;

/// Tag of a slot that was freed, and past which searches must continue. The unused byte has it,
/// too.
const FREED: u8 = 1;

/// The lowest bit of each byte. `HIGH` is the highest bit of each byte that belongs to a slot.
const LOW: u64 = 0x0101_0101_0101_0101;
const HIGH: u64 = 0x0080_8080_8080_8080;

#[repr(align(64))]
struct Group<P> {
    tags: AtomicU64,
    slots: [AtomicPtr<P>; LANES],
}

/// The position of an item.
#[derive(Clone, Copy)]
pub(super) struct At {
    group: usize,
    lane: usize,
}

/// The slots of a shard. Only one thread at a time may write.
pub(super) struct Array<P> {
    groups: HeapSlice<Group<P>>,
}

impl<P> Array<P> {
    pub(super) fn new(groups: usize) -> Array<P> {
        let group = || Group {
            tags: AtomicU64::new(u64::from(FREED) << 56),
            slots: std::array::from_fn(|_| AtomicPtr::new(null_mut())),
        };
        Array { groups: HeapSlice::new(groups.max(1), group) }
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

    /// Limit of the slots that may be occupied or freed. The rest stays empty, because searches end
    /// there. With this limit, almost every item lies in the group at which its search begins.
    pub(super) fn room(&self) -> usize {
        let slots = self.groups.len() * LANES;
        slots - slots.div_ceil(4)
    }

    /// Finds the item with this `hash` for which `is` returns true. `load` reads a slot in the way
    /// that is safe for the caller.
    #[inline]
    pub(super) fn find(
        &self,
        hash: u64,
        load: impl Fn(&AtomicPtr<P>) -> *mut P,
        is: impl Fn(NonNull<P>) -> bool,
    ) -> Option<(At, NonNull<P>)> {
        let tag = tag_of(hash);
        let mut group = self.home(hash);
        loop {
            let Group { tags, slots } = &self.groups[group];
            let tags = tags.load(Ordering::Acquire);
            for lane in lanes(bytes_like(tags, tag)) {
                // The slot may have changed since its tag was read.
                let item = NonNull::new(load(&slots[lane]));
                if let Some(item) = item.filter(|item| is(*item)) {
                    return Some((At { group, lane }, item));
                }
            }
            if bytes_like(tags, EMPTY) != 0 {
                return None;
            }
            group = self.after(group);
        }
    }

    /// Prefetches the group at which the search for a hash begins.
    #[inline]
    pub(super) fn touch(&self, hash: u64) {
        fetch(&raw const self.groups[self.home(hash)]);
    }

    /// Prefetches the items that probably have this hash, as far as small ones reach.
    #[inline]
    pub(super) fn touch_items(&self, hash: u64) {
        let Group { tags, slots } = &self.groups[self.home(hash)];
        for lane in lanes(bytes_like(tags.load(Ordering::Relaxed), tag_of(hash))) {
            let item = slots[lane].load(Ordering::Relaxed).cast::<u8>();
            // Also behind the key: a write reads the value that it replaces, for the fingerprint.
            // A record of 150 bytes may lie in four lines, because it begins anywhere in the first.
            for line in 0..4 {
                fetch(item.wrapping_add(line * LINE));
            }
        }
    }

    /// Adds an item that is not in the map. Returns true if its slot was empty before, not just
    /// freed.
    pub(super) fn put(&self, hash: u64, item: NonNull<P>) -> bool {
        let mut group = self.home(hash);
        loop {
            let Group { tags, slots } = &self.groups[group];
            let before = tags.load(Ordering::Relaxed);
            // The tags `EMPTY` and `FREED` only differ in the lowest bit.
            if let Some(lane) = lanes(bytes_like(before & !LOW, EMPTY)).next() {
                // The order of the two stores matters: a reader that sees the tag must also see the
                // item.
                slots[lane].store(item.as_ptr(), Ordering::Release);
                tags.store(with(before, lane, tag_of(hash)), Ordering::Release);
                return byte(before, lane) == EMPTY;
            }
            group = self.after(group);
        }
    }

    /// Replaces an item by another one with the same hash.
    pub(super) fn replace(&self, At { group, lane }: At, item: NonNull<P>) {
        self.groups[group].slots[lane].store(item.as_ptr(), Ordering::Release);
    }

    /// Removes an item. Returns true if its slot is empty afterwards, not just freed.
    pub(super) fn remove(&self, At { group, lane }: At) -> bool {
        let Group { tags, slots } = &self.groups[group];
        let before = tags.load(Ordering::Relaxed);
        // No search continues past a group that has an empty slot. Only then may this one become
        // empty, too.
        let tag = if bytes_like(before, EMPTY) != 0 { EMPTY } else { FREED };
        slots[lane].store(null_mut(), Ordering::Release);
        tags.store(with(before, lane, tag), Ordering::Release);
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

    /// The items that were put with a hash from `first` to `last`, among others, in no order.
    pub(super) fn items_between<'a>(
        &'a self,
        first: u64,
        last: u64,
        load: impl Fn(&AtomicPtr<P>) -> *mut P + Copy + 'a,
    ) -> impl Iterator<Item = NonNull<P>> + 'a {
        let first = self.home(first);
        let last = self.home(last);
        let is_full = |group: &usize| {
            bytes_like(self.groups[*group].tags.load(Ordering::Acquire), EMPTY) == 0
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
    fn home(&self, hash: u64) -> usize {
        ((u128::from(hash) * self.groups.len() as u128) >> 64) as usize
    }

    #[inline]
    fn after(&self, group: usize) -> usize {
        if group + 1 < self.groups.len() { group + 1 } else { 0 }
    }
}

/// The tag of an item. It consists of hash bits that do not select the group, unless there are
/// billions of groups.
#[inline]
fn tag_of(hash: u64) -> u8 {
    ((hash >> 24) as u8).max(FREED + 1)
}

/// Marks the bytes of `tags` that equal `tag` by their highest bits. The lowest mark is always
/// correct. Higher ones can also stand for bytes that differ in the last bit, which costs a look at
/// one slot.
#[inline]
fn bytes_like(tags: u64, tag: u8) -> u64 {
    let differing = tags ^ (LOW * u64::from(tag));
    differing.wrapping_sub(LOW) & !differing & HIGH
}

/// The slots marked in a result of [`bytes_like`].
#[inline]
fn lanes(mut bits: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let lane = (bits != 0).then(|| bits.trailing_zeros() as usize / 8);
        bits &= bits.wrapping_sub(1);
        lane
    })
}

#[inline]
fn byte(tags: u64, lane: usize) -> u8 {
    (tags >> (8 * lane)) as u8
}

#[inline]
fn with(tags: u64, lane: usize, tag: u8) -> u64 {
    tags & !(0xff << (8 * lane)) | u64::from(tag) << (8 * lane)
}
