//! Records whose values are pages: building them from several slices of bytes (*pieces*), and
//! resizing them in place.
//!
//! A write to a collection usually changes the length of a page by a few bytes. Allocating a new
//! block each time would copy the entire page. So the block of such a record may have *slack*, free
//! space behind the value, into which [`Record::resize`] grows the page.
//!
//! Invariant: the value is always fully initialised, and changes only while no other reference to
//! the record can read it. [`ValueFiller`] ensures the first part, and [`Record::is_shared`] the
//! second.

use super::{BUSY, COLLECTION, HEADER, Header, LONG_KEY, OptionalFields, REFERENCES, Record};
use crate::block;
use std::mem::MaybeUninit;
use std::slice;
use std::sync::atomic::Ordering;
use tombolo_core::{EntryRef, Incarnation, Millis, Timestamp};

/// The dot and the timestamp from which a page of a collection counts. The page's rows, one for
/// each version, store their dots and timestamps as distances from the anchor, which makes them
/// short.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(C, packed(4))]
pub(crate) struct Anchor {
    pub(crate) seq: u64,
    pub(crate) timestamp: Timestamp,
    pub(crate) origin: Incarnation,
}

impl Anchor {
    /// A placeholder for a record that has no page, or only empty ones.
    pub(crate) const NONE: Anchor =
        Anchor { seq: 0, timestamp: Timestamp(0), origin: Incarnation(0) };

    #[inline]
    pub(crate) fn of(version: &EntryRef<'_>) -> Anchor {
        Anchor { seq: version.dot.seq, timestamp: version.timestamp, origin: version.dot.origin }
    }

    /// Returns this anchor, with its timestamp moved back to `time` if that is earlier.
    pub(crate) fn not_after(self, time: Option<Millis>) -> Anchor {
        let earlier = time.filter(|time| *time < self.millis());
        Anchor { timestamp: earlier.map_or(self.timestamp, |it| Timestamp(it.0 << 16)), ..self }
    }

    #[inline]
    pub(crate) fn millis(self) -> Millis {
        self.timestamp.millis()
    }
}

/// The part of a new record's value that is not initialised yet. The field is private, so only code
/// that writes the bytes can shorten it.
pub(crate) struct ValueFiller<'a>(&'a mut [MaybeUninit<u8>]);

impl ValueFiller<'_> {
    /// Calls `fill` to initialise `value`. Panics unless `fill` writes all of it.
    #[inline]
    pub(crate) fn fill(value: &mut [MaybeUninit<u8>], fill: impl FnOnce(&mut ValueFiller<'_>)) {
        let mut filler = ValueFiller(value);
        fill(&mut filler);
        assert!(filler.0.is_empty(), "the pieces fill the value");
    }

    /// Appends the bytes `piece` to the value. Panics if there is no room for them.
    #[inline(always)]
    pub(crate) fn put(&mut self, piece: &[u8]) {
        if !piece.is_empty() {
            let target = self.0.split_off_mut(..piece.len());
            let target = target.expect("the pieces are not longer than the value");
            // SAFETY: `target` has the length of `piece`, and is borrowed exclusively.
            unsafe {
                piece.as_ptr().copy_to_nonoverlapping(target.as_mut_ptr().cast(), piece.len())
            };
        }
    }
}

/// Returns the free space that rounds the block of a record with `length` bytes up to a multiple of
/// `step` bytes. The result is in units of [`block::CLASS_SPACING`]. `step` must be a power of two.
#[inline]
fn slack_classes(length: usize, step: usize) -> u8 {
    // The heap puts 8 bytes before each block.
    (((length + 8).wrapping_neg() & (step - 1)) / block::CLASS_SPACING) as u8
}

impl Record {
    /// The granularity of the blocks of tree leaves, in bytes. With few distinct sizes, a freed
    /// block is soon reused by another leaf.
    pub(crate) const LEAF_STEP: usize = 128;

    /// The largest `step` for [`Record::resize`], which is the granularity of a block's size in
    /// bytes.
    pub(crate) const MAX_STEP: usize = 128 * block::CLASS_SPACING;

    /// Creates the record of the collection `key`, whose value is `head` and then the `pieces`.
    #[inline]
    pub(crate) fn packed(key: &[u8], anchor: Anchor, head: &[u8], pieces: &[&[u8]]) -> Record {
        Record::with_step(block::CLASS_SPACING, key, anchor, head, pieces)
    }

    /// Creates a leaf of a tree, whose value consists of the `pieces`.
    #[inline]
    pub(crate) fn leaf(anchor: Anchor, pieces: &[&[u8]]) -> Record {
        Record::with_step(Record::LEAF_STEP, &[], anchor, &[], pieces)
    }

    #[inline(never)]
    fn with_step(step: usize, key: &[u8], anchor: Anchor, head: &[u8], pieces: &[&[u8]]) -> Record {
        let length = head.len() + pieces.iter().map(|piece| piece.len()).sum::<usize>();
        let config_version_or_slack = slack_classes(HEADER + key.len() + length, step).into();
        let header = Header { version: anchor.into(), config_version_or_slack, ..Header::empty() };
        Record::allocate(
            header,
            OptionalFields::Collection { indirect: None, string: None },
            key,
            length,
            |to| {
                to.put(head);
                pieces.iter().for_each(|piece| to.put(piece));
            },
        )
    }

    /// Returns the dot and the timestamp from which the pages in this record count.
    #[inline]
    pub(crate) fn anchor(&self) -> &Anchor {
        // SAFETY: Only `set_anchor` writes the anchor, through `&mut` of the sole owner or of a
        // lent handle. The contract of `lend` rules out the second case while this borrow lasts.
        unsafe { &*self.header().version.get() }
    }

    /// Changes the anchor of a record that has no other owner.
    #[inline]
    pub(crate) fn set_anchor(&mut self, anchor: Anchor) {
        assert!(!self.is_shared(), "a shared record never changes");
        // SAFETY: No other reference may read the anchor, and this one is borrowed exclusively.
        unsafe { self.header().version.get().write(anchor) };
    }

    /// The value. It is empty if there is none.
    #[inline(always)]
    pub(crate) fn value(&self) -> &[u8] {
        // SAFETY: This is the span of the value.
        unsafe { self.bytes(self.value_at(), self.header().value_length()) }
    }

    /// Returns the offset of the value. The fast path is for a collection without optional fields.
    #[inline(always)]
    fn value_at(&self) -> usize {
        #[cold]
        fn of_any(record: &Record) -> usize {
            record.length() - record.header().value_length()
        }
        let Header { flags, key, .. } = *self.header();
        if flags == COLLECTION && key != LONG_KEY {
            HEADER + usize::from(key)
        } else {
            of_any(self)
        }
    }

    /// Returns the value for editing. Copies the record first if it is shared, like
    /// [`Record::resize`].
    #[inline(always)]
    pub(crate) fn value_mut(&mut self, step: usize) -> &mut [u8] {
        self.resize(self.header().value_length(), step)
    }

    /// Returns true if another reference can read the record, so that it must not be changed in
    /// place.
    #[inline]
    pub(crate) fn is_shared(&self) -> bool {
        // `Acquire` makes the reads of all former owners happen before the writes of this one.
        let count = self.header().count.load(Ordering::Acquire);
        // A record that the map has lent to the writer has two references, but the map's does not
        // count: nobody can read the value through it.
        count & REFERENCES > 1 + u32::from(count & BUSY != 0)
    }

    /// Cuts the value of a collection to `length` bytes, or extends it with zeros. Returns the
    /// value, for changes.
    ///
    /// The record is replaced by a copy if it has another owner, if its block is too small, or if
    /// two `step`s of the block would be free. The new block is a multiple of `step`, which must be
    /// a power of two up to [`Record::MAX_STEP`].
    #[inline(always)]
    pub(crate) fn resize(&mut self, length: usize, step: usize) -> &mut [u8] {
        if length != self.header().value_length() || self.is_shared() {
            self.change_length(length, step);
        }
        let start = self.value_at();
        // SAFETY: This is the span of the value, and the record is not shared. So no other
        // reference may read the value: a map counts as an owner until its readers have left,
        // unless it has lent the record. No new reference can be made while `self` is borrowed
        // exclusively.
        unsafe { slice::from_raw_parts_mut(self.0.cast::<u8>().add(start).as_ptr(), length) }
    }

    #[inline(never)]
    fn change_length(&mut self, length: usize, step: usize) {
        assert!(self.is_collection() && step <= Record::MAX_STEP);
        let header = self.header();
        let old_length = header.value_length();
        let old_end = self.value_at() + old_length;
        let block = block::size_class(header.block_length(old_end));
        let slack = block.checked_sub(block::size_class(old_end - old_length + length));
        let Some(slack) =
            slack.filter(|it| it * block::CLASS_SPACING < 2 * step && !self.is_shared())
        else {
            return self.replace_by_copy(length, step);
        };
        if length > old_length {
            // SAFETY: The block has room for these bytes, because the new slack is not negative.
            // The record is not shared, so nothing refers to them.
            unsafe { self.0.cast::<u8>().add(old_end).write_bytes(0, length - old_length) };
        }
        header.config_version_or_slack.store(slack as u8, Ordering::Relaxed);
        let length = u32::try_from(length).expect("a value is shorter than 4 GiB");
        header.value.store(length, Ordering::Relaxed);
    }

    #[inline(never)]
    fn replace_by_copy(&mut self, length: usize, step: usize) {
        let kept = &self.value()[..length.min(self.header().value_length())];
        let config_version_or_slack =
            slack_classes(HEADER + self.key().len() + length, step).into();
        let header =
            Header { version: (*self.anchor()).into(), config_version_or_slack, ..Header::empty() };
        let extra = OptionalFields::Collection { indirect: None, string: None };
        let mut copy = Record::allocate(header, extra, self.key(), length, |to| {
            to.put(kept);
            std::mem::take(&mut to.0).fill(MaybeUninit::new(0));
        });
        copy.inherit_usage(self);
        *self = copy;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_resized_in_place_unless_it_is_shared_or_its_block_does_not_fit() {
        let anchor = Anchor { seq: 2, timestamp: Timestamp(3), origin: Incarnation(1) };
        let mut model: Vec<u8> = (0..100).collect();
        let mut record = Record::leaf(anchor, &model.chunks(7).collect::<Vec<_>>());
        let mut moves = 0;
        for pass in 0..120_u8 {
            let kept = (pass % 40 == 7).then(|| (record.clone(), model.clone()));
            let target = record.value().as_ptr();
            model.resize(if pass < 60 { model.len() + 9 } else { model.len() - 10 }, 0);
            let value = record.resize(model.len(), Record::LEAF_STEP);
            assert_eq!(*value, model[..]);
            value[0] = pass;
            model[0] = pass;
            moves += usize::from(record.value().as_ptr() != target);
            assert!(record.value() == model && *record.anchor() == anchor);
            assert!(kept.is_none_or(|(record, model)| record.value() == model));
            let free = record.header().block_length(0);
            assert!(free < 2 * Record::LEAF_STEP, "{free} bytes are free");
        }
        assert!(moves < 12, "{moves} moves");
    }
}
