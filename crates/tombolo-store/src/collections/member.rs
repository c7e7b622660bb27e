//! Members as readers see them: the value that was set, with the increments of all writers.
//!
//! Most members are one row, which is read as it is. A member that was incremented has a row for
//! each counter shard. For example, after `HSET h f 10` and `HINCRBY h f 1` on each of the nodes A
//! and B, the field `f` has three rows, and readers see 12. [`ElementRecords`] adds such rows up.

use crate::page::RowRef;
use std::slice;
use tombolo_core::{Dot, EntryRef, Millis, Original, fingerprint_of};
use tombolo_data::encoding::{Bytes, CollectionType, Sum, Total, stream_filing};
use tombolo_data::{Member, Part};

/// Returns the member that begins with `row`.
#[inline(always)]
pub(super) fn element<'a>(of: CollectionType, row: RowRef<'a>) -> Member<'a> {
    if has_increments(row) {
        return element_with_shards(of, &{ row });
    }
    let Some(stored) = row.plain_value() else {
        return Member::new(of, row.name(), row.value().unwrap_or_default(), row.expires());
    };
    let (position, value) = of.split(stored);
    Member::placed(row.name(), position, value.into(), row.expires())
}

#[inline(never)]
fn element_with_shards<'a>(of: CollectionType, row: &RowRef<'a>) -> Member<'a> {
    if let Some((position, value)) = lone_shard(of, row) {
        return Member::placed(row.name(), position, value, row.expires());
    }
    with_increments(*row, &[], |records| {
        let (position, value) = records.shown(of);
        Member::placed(row.name(), position, value, records.newest().entry().expires)
    })
}

/// Does the same as [`ElementRecords::shown`], if the member consists of one counter shard.
#[inline]
fn lone_shard(of: CollectionType, row: &RowRef<'_>) -> Option<(u64, Bytes<'static>)> {
    let position = row.shard_position().filter(|_| row.is_alone())?;
    let value = Sum::total_in(row.value().as_deref()).added_to_member(of, None);
    Some((if of.has_positions() { position } else { 0 }, value))
}

/// Returns the position of the member with increments that begins with `row`.
pub(super) fn position(of: CollectionType, row: RowRef<'_>) -> u64 {
    match row.shard_position().filter(|_| row.is_alone()) {
        Some(position) => position,
        None => with_increments(row, &[], |records| records.shown(of).0),
    }
}

/// Returns true if the member that begins with `row` has increments.
#[inline(always)]
pub(super) fn has_increments(row: RowRef<'_>) -> bool {
    row.is_increments() || !row.is_alone()
}

/// Calls `inspect` with the entry that the member shows which begins with `row`.
#[inline]
pub(super) fn shown<R>(
    of: CollectionType,
    row: RowRef<'_>,
    inspect: impl FnOnce(&EntryRef<'_>) -> R,
) -> R {
    if !has_increments(row) {
        return row.with_entry(inspect);
    }
    if let Some((position, value)) = lone_shard(of, &row) {
        return inspect(&EntryRef { value: Some(&of.stored(position, &value)), ..row.version().0 });
    }
    with_increments(row, &[], |records| {
        let (position, value) = records.shown(of);
        inspect(&EntryRef { value: Some(&of.stored(position, &value)), ..records.newest().entry() })
    })
}

/// Calls `inspect` with the records of the member that begins with `row`, in the collection `key`.
pub(super) fn with_increments<'a, R>(
    row: RowRef<'a>,
    key: &'a [u8],
    inspect: impl FnOnce(ElementRecords<'_, 'a>) -> R,
) -> R {
    if row.is_alone() {
        return inspect(ElementRecords(slice::from_ref(&row.part(key))));
    }
    let mut parts: Vec<_> = row.rows().map(|row| row.part(key)).collect();
    parts.sort_by_key(|part| (!part.role().is_sum(), part.entry().original()));
    inspect(ElementRecords(&parts))
}

/// The records of one member: its sums, the oldest first, and then the value that was set. The last
/// digit of a float depends on this order, which is the same on every node, and which a fold keeps.
#[derive(Clone, Copy)]
pub(super) struct ElementRecords<'s, 'a>(&'s [Part<'a>]);

impl<'s, 'a> ElementRecords<'s, 'a> {
    /// The record that was written last.
    fn newest(self) -> &'s Part<'a> {
        self.0.iter().max_by_key(|part| part.entry().recency()).expect("a member has a record")
    }

    /// The records without the remains of an earlier field: those that had expired when the newest
    /// one was written. No delete reaches them, so they stay until they are swept.
    fn live(self) -> impl Iterator<Item = &'s Part<'a>> {
        self.0.iter().filter(move |part| {
            let entry = part.entry();
            let outlives = |newest: EntryRef<'_>| {
                entry.expires == newest.expires || entry.is_visible(newest.stamp.millis())
            };
            entry.expires.is_none() || outlives(self.newest().entry())
        })
    }

    /// The records that have not expired at `now`, if the member has.
    pub(super) fn remnants(self, now: Millis) -> impl Iterator<Item = &'s Part<'a>> {
        let has_expired = !self.newest().entry().is_visible(now);
        self.0.iter().filter(move |part| has_expired && part.entry().is_visible(now))
    }

    /// The records that count, although they have expired at `now`.
    pub(super) fn lapsed(self, now: Millis) -> impl Iterator<Item = &'s Part<'a>> {
        self.live().filter(move |part| !part.entry().is_visible(now))
    }

    /// The sums that count.
    pub(super) fn sums(self) -> impl Iterator<Item = &'s Part<'a>> {
        self.live().filter(|part| part.role().is_sum())
    }

    /// The position and the value that were set last, if any.
    pub(super) fn base(self, of: CollectionType) -> Option<(u64, &'s [u8])> {
        Some(of.split(self.live().find(|part| !part.role().is_sum())?.entry().value?))
    }

    /// The position, and the value with all increments.
    fn shown(self, of: CollectionType) -> (u64, Bytes<'static>) {
        let (set_at, base) = self.base(of).unzip();
        let mut position = set_at.unwrap_or(u64::MAX);
        let mut total = None;
        for shard in self.sums() {
            position = position.min(Sum::position(shard.key().name));
            total = Some(total.unwrap_or(Total::default()) + Sum::total_in(shard.entry().value));
        }
        // Beside the sums of an earlier field, a value such as `007` stays as it was written.
        let set = || Bytes::copied(base.unwrap_or_default());
        let value = total.map_or_else(set, |total| total.added_to_member(of, base));
        (if of.has_positions() { position } else { 0 }, value)
    }
}

/// The share of a member in the fingerprint of its collection.
#[inline]
pub(super) fn share(of: CollectionType, name: &[u8], entry: &EntryRef<'_>) -> u64 {
    // The original stands for the dot, which a seal or a fold changes.
    let Original { stamp, origin } = entry.original();
    let dot = Dot { origin, seq: stamp.0 };
    fingerprint_of(name, &EntryRef { dot, ..*entry }).unwrap_or(0).rotate_left(of as u32)
}

/// Returns the number by which the index of its collection sorts a member, if that lists it. The
/// index has the members of a sorted set by score, the fields of a hash that expire by that time,
/// and the pending entries of a stream by consumer.
#[inline]
pub(super) fn index_order(of: CollectionType, name: &[u8], entry: &EntryRef<'_>) -> Option<u64> {
    match of {
        CollectionType::SortedSet => Some(order_of_score(score_in(entry.value?))),
        CollectionType::Hash => entry.expires.map(|at| at.0),
        CollectionType::Stream => stream_filing(name, entry.value?),
        _ => None,
    }
}

/// Returns the score that is the value of a member.
#[inline]
pub(super) fn score_in(value: &[u8]) -> f64 {
    value.try_into().map_or(0.0, f64::from_be_bytes)
}

/// Maps a score to an integer with the same sort order.
#[inline]
pub(super) fn order_of_score(score: f64) -> u64 {
    // Adding zero turns -0 into 0, so that both have the same order.
    let bits = (score + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}

/// Returns the value of a member whose score has this order.
#[inline]
pub(super) fn score_of_order(order: u64) -> [u8; 8] {
    (if order >> 63 == 1 { order ^ 1 << 63 } else { !order }).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_are_in_their_order() {
        let scores = [f64::NEG_INFINITY, -1e300, -1.5, 0.0, 1e-300, 2.0, 1e300, f64::INFINITY];
        let orders = scores.map(order_of_score);
        assert!(orders.is_sorted_by(|one, other| one < other));
        assert_eq!(orders.map(score_of_order), scores.map(f64::to_be_bytes));
        assert_eq!(order_of_score(0.0), order_of_score(-0.0));
    }
}
