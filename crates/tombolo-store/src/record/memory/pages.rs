//! Records whose values are pages: they are put together from pieces, and change by edits.

use super::{BUSY, Extra, Header, REFERENCES, ROOMY, Record, block_length};
use crate::block;
use crate::fetch::{LINE, fetch};
use std::mem::MaybeUninit;
use std::ops::Range;
use std::ptr::NonNull;
use std::slice;
use std::sync::atomic::Ordering;
use tombolo_core::{Dot, Incarnation, Stamp};

/// Number of bytes at the beginning of a record that [`Record::fetch`] asks for.
const FETCHED: usize = 2_048;

/// The replacement of some bytes of a value by two pieces.
pub(crate) struct Edit<'a> {
    pub(crate) old: Range<usize>,
    pub(crate) new: [&'a [u8]; 2],
}

impl Edit<'_> {
    /// Returns the length that `length` bytes have after `edits`.
    #[inline]
    pub(crate) fn length_after(length: usize, edits: &[Edit<'_>]) -> usize {
        edits.iter().fold(length, |sum, edit| sum + edit.added() - edit.old.len())
    }

    #[inline(always)]
    fn added(&self) -> usize {
        self.new[0].len() + self.new[1].len()
    }
}

/// The rest of the value of a new record, which is not written yet.
pub(crate) struct Filler<'a>(&'a mut [MaybeUninit<u8>]);

impl Filler<'_> {
    /// Lets `fill` write all of `value`. Panics if it leaves a part.
    #[inline]
    pub(super) fn fill(value: &mut [MaybeUninit<u8>], fill: impl FnOnce(&mut Filler<'_>)) {
        let mut filler = Filler(value);
        fill(&mut filler);
        assert!(filler.0.is_empty(), "the pieces fill the value");
    }

    /// Appends a piece. Panics if there is no room for it.
    #[inline(always)]
    pub(crate) fn put(&mut self, piece: &[u8]) {
        if !piece.is_empty() {
            let room = self.0.split_off_mut(..piece.len());
            let room = room.expect("the pieces are not longer than the value");
            // SAFETY: `room` has the length of `piece`, and is borrowed exclusively.
            unsafe { piece.as_ptr().copy_to_nonoverlapping(room.as_mut_ptr().cast(), piece.len()) };
        }
    }
}

impl Record {
    /// Creates the record of `key` with this version, whose value `fill` puts: `length` bytes.
    #[inline]
    pub(crate) fn packed(
        key: &[u8],
        version: (Dot, Stamp),
        length: usize,
        fill: impl FnOnce(&mut Filler<'_>),
    ) -> Record {
        Record::with_flags(0, key, version, length, fill)
    }

    /// Does the same as [`Record::packed`] without a key, and leaves some room for edits.
    #[inline]
    pub(crate) fn leaf(
        version: (Dot, Stamp),
        length: usize,
        fill: impl FnOnce(&mut Filler<'_>),
    ) -> Record {
        Record::with_flags(ROOMY, &[], version, length, fill)
    }

    #[inline]
    fn with_flags(
        flags: u8,
        key: &[u8],
        (dot, stamp): (Dot, Stamp),
        length: usize,
        fill: impl FnOnce(&mut Filler<'_>),
    ) -> Record {
        let header = Header {
            seq: dot.seq.to_ne_bytes(),
            stamp: stamp.0.to_ne_bytes(),
            origin: dot.origin.0.to_ne_bytes(),
            flags,
            ..Header::empty()
        };
        let extra = Extra::Collection { rare: None, string: None };
        Record::allocate(header, extra, key, length, fill)
    }

    /// The dot and the stamp.
    #[inline]
    pub(crate) fn version(&self) -> (Dot, Stamp) {
        let Header { seq, stamp, origin, .. } = *self.header();
        let origin = Incarnation(u64::from_ne_bytes(origin));
        (Dot { origin, seq: u64::from_ne_bytes(seq) }, Stamp(u64::from_ne_bytes(stamp)))
    }

    /// The value. It is empty if there is none.
    #[inline]
    pub(crate) fn value(&self) -> &[u8] {
        let (key_at, key) = self.key_span();
        self.bytes(key_at + key, self.header().value_length())
    }

    /// Prefetches the record. A search in a page would otherwise wait for one line after the other.
    #[inline]
    pub(crate) fn fetch(&self) {
        let first = self.0.as_ptr().cast::<u8>();
        let length = self.header().value_length().min(FETCHED);
        let mut at = LINE;
        while at < length {
            fetch(first.wrapping_add(at));
            at += 2 * LINE;
        }
    }

    /// Returns true if the record has another owner.
    #[inline]
    pub(crate) fn is_shared(&self) -> bool {
        // `Acquire` orders the reads of owners that have gone before the writes of this one.
        let count = self.header().count.load(Ordering::Acquire);
        // The map keeps its reference to a lent record, but lets nobody read the value.
        count & REFERENCES > 1 + u32::from(count & BUSY != 0)
    }

    /// Returns a copy of a record of [`Record::packed`] or [`Record::leaf`] with `edits`, which
    /// ascend and do not overlap.
    #[inline]
    fn spliced(&self, edits: &[Edit<'_>]) -> Record {
        let value = self.value();
        let length = Edit::length_after(value.len(), edits);
        let flags = self.header().flags & ROOMY;
        Record::with_flags(flags, self.key(), self.version(), length, |filler| {
            let mut end = 0;
            for Edit { old, new } in edits {
                filler.put(&value[end..old.start]);
                filler.put(new[0]);
                filler.put(new[1]);
                end = old.end;
            }
            filler.put(&value[end..]);
        })
    }

    /// The value, for changes that keep its length. A record with another owner is copied first.
    #[inline(always)]
    pub(crate) fn value_mut(&mut self) -> &mut [u8] {
        if self.is_shared() {
            self.replace_by_spliced(&[]);
        }
        let length = self.value().len();
        let start = self.length() - length;
        // SAFETY: This is the span of the value. No other reference to the record exists, as in
        // `splice`, and none can be made while it is borrowed exclusively.
        unsafe { slice::from_raw_parts_mut(self.0.cast::<u8>().add(start).as_ptr(), length) }
    }

    #[inline(never)]
    fn replace_by_spliced(&mut self, edits: &[Edit<'_>]) {
        let copy = self.spliced(edits);
        copy.continue_use(self);
        *self = copy;
    }

    /// Does the same as [`Record::spliced`], and in place if the record has no other owner and its
    /// block stays the right one.
    #[inline(always)]
    pub(crate) fn splice<const N: usize>(&mut self, edits: &[Edit<'_>; N]) {
        let old_length = self.value().len();
        let start = self.length() - old_length;
        // For each edit, the end of the bytes that follow it, and the distance by which they move.
        let mut ends = [old_length; N];
        let mut shifts = [0; N];
        let mut shift = 0;
        for at in 0..N {
            let old = &edits[at].old;
            ends[at] = edits.get(at + 1).map_or(old_length, |next| next.old.start);
            assert!(old.start <= old.end && old.end <= ends[at], "edits ascend within the value");
            shift += edits[at].added().cast_signed() - (old.end - old.start).cast_signed();
            shifts[at] = shift;
        }
        let length = old_length.wrapping_add_signed(shift);
        let block = |length: usize| block_length(self.header().flags, start + length);
        if self.is_shared() || shift != 0 && !block::is_same_size(block(old_length), block(length))
        {
            return self.replace_by_spliced(edits);
        }
        // SAFETY: No other reference to the record exists: a map counts as an owner until its
        // readers have left. The loop above has checked that the edits lie within the value, and
        // the block has room for the result. The moved bytes and the pieces cover all of it. The
        // pieces cannot be borrowed from the record, because it is borrowed exclusively.
        unsafe {
            let value = self.0.cast::<u8>().add(start);
            let slide = |at: usize| {
                let from = value.add(edits[at].old.end);
                from.offset(shifts[at]).copy_from(from, ends[at] - edits[at].old.end);
            };
            // In this order no bytes are overwritten before they have moved.
            for (at, shift) in shifts.iter().enumerate() {
                if *shift < 0 {
                    slide(at);
                }
            }
            for at in (0..N).rev() {
                if shifts[at] > 0 {
                    slide(at);
                }
                let before = if at == 0 { 0 } else { shifts[at - 1] };
                let mut to = value.add(edits[at].old.start.wrapping_add_signed(before));
                for piece in edits[at].new {
                    if !piece.is_empty() {
                        to.copy_from_nonoverlapping(NonNull::from(piece).cast(), piece.len());
                        to = to.add(piece.len());
                    }
                }
            }
            let length = u32::try_from(length).expect("a value is shorter than 4 GiB");
            self.header().value.store(length, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_have_the_same_result_in_place_and_in_a_copy() {
        let version = (Dot { origin: Incarnation(1), seq: 2 }, Stamp(3));
        let mut model: Vec<u8> = (0..100).collect();
        let mut record =
            Record::leaf(version, 100, |value| model.chunks(7).for_each(|it| value.put(it)));
        for step in 0..60_u8 {
            let kept = step.is_multiple_of(5).then(|| (record.clone(), model.clone()));
            let new = [step; 9];
            let (added, removed) = if step < 30 { (9, 2) } else { (1, 9) };
            // The first edit moves the bytes behind it to the left, not at all, or to the right.
            let early = &new[..usize::from(step % 3) * 2];
            let first = Edit { old: 1..3, new: [early, &[]] };
            record.splice(&[first, Edit { old: 40..40 + removed, new: [&new[..added], b"!"] }]);
            model.splice(40..40 + removed, [&new[..added], b"!"].concat());
            model.splice(1..3, early.iter().copied());
            assert_eq!((record.value(), record.version()), (&model[..], version));
            assert!(kept.is_none_or(|(record, model)| record.value() == model));
        }
    }
}
