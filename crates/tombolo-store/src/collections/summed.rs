//! Members whose value is a number with increments.

use super::ranked::Item;
use crate::record::Record;
use tombolo_core::{EntryRef, Millis};
use tombolo_data::encoding::{CollectionType, PartKey, SUM_NAME, Sum, Total};

/// The records that make up one member: the value that was set, and the increments.
#[derive(Clone)]
pub(super) struct Summed {
    order: u64,
    name: Box<[u8]>,
    /// The value that was set last, if any.
    pub(super) base: Option<Record>,
    /// One record for each writer of increments, the oldest first. The last digit of a float
    /// depends on this order, which is the same on every node, and which a fold keeps.
    pub(super) sums: Vec<Record>,
}

impl Item for Summed {
    fn number(&self) -> u64 {
        self.order
    }

    fn name(&self) -> &[u8] {
        &self.name
    }
}

impl Summed {
    pub(super) fn new(order: u64, name: &[u8], base: Option<Record>) -> Summed {
        Summed { order, name: name.into(), base, sums: Vec::new() }
    }

    /// Replaces the sum called `name` with `record`; `None` removes the sum.
    pub(super) fn set(&mut self, name: &[u8], record: Option<Record>) {
        let at = self.sums.iter().position(|sum| name_of(sum) == name);
        at.map(|at| self.sums.remove(at));
        // Exactly, because a `Vec` would reserve room for four.
        self.sums.reserve_exact(usize::from(record.is_some()));
        self.sums.extend(record);
        self.sums.sort_by_key(|sum| sum.entry().original());
    }

    /// The record that was written last.
    fn newest(&self) -> Option<&Record> {
        self.sums.iter().chain(&self.base).max_by_key(|it| it.entry().rank())
    }

    /// Returns a test that fails for the remains of an earlier field: records that had expired when
    /// the newest one was written. No delete reaches them, so they stay until they are swept.
    fn is_live(&self) -> impl Fn(&&Record) -> bool {
        move |record| {
            let entry = record.entry();
            let outlives = |newest: &Record| {
                let newest = newest.entry();
                entry.expires == newest.expires || entry.is_visible(newest.stamp.millis())
            };
            entry.expires.is_none() || self.newest().is_none_or(outlives)
        }
    }

    /// The records that have not expired at `now`, if the member has.
    pub(super) fn remnants(&self, now: Millis) -> impl Iterator<Item = &Record> {
        let is_visible = move |record: &Record| record.entry().is_visible(now);
        let has_expired = !self.newest().is_some_and(is_visible);
        self.sums.iter().chain(&self.base).filter(move |record| has_expired && is_visible(record))
    }

    /// The records that count, although they have expired at `now`.
    pub(super) fn lapsed(&self, now: Millis) -> impl Iterator<Item = &Record> {
        let all = self.sums.iter().chain(&self.base);
        all.filter(move |record| !record.entry().is_visible(now)).filter(self.is_live())
    }

    /// The sums that count.
    pub(super) fn live_sums(&self) -> impl Iterator<Item = &Record> {
        self.sums.iter().filter(self.is_live())
    }

    /// The position and the value that were set last, if any.
    fn live_base(&self, of: CollectionType) -> Option<(u64, &[u8])> {
        Some(of.split(self.base.as_ref().filter(self.is_live())?.entry().value?))
    }

    /// The value that was set last, if any.
    pub(super) fn base_value(&self, of: CollectionType) -> Option<&[u8]> {
        self.live_base(of).map(|(_, value)| value)
    }

    /// The record that readers see: the value with all increments.
    pub(super) fn shown(&self, of: CollectionType) -> Option<Record> {
        let newest = self.newest()?;
        let (set_at, base) = self.live_base(of).unzip();
        let mut position = set_at.unwrap_or(u64::MAX);
        let mut total = Total::default();
        for sum in self.live_sums() {
            position = position.min(Sum::position(name_of(sum)));
            total = total + total_of(sum).unwrap_or_default();
        }
        let value = total.added_to_member(of, base);
        let stored = of.stored(position, &value);
        let key = PartKey::parse(newest.key())?.key;
        let entry = EntryRef { value: Some(&stored), ..newest.entry() };
        Some(Record::new(&PartKey::member(of, key, &self.name).to_bytes(), entry))
    }
}

/// The total of a record's increments that no reset has cancelled.
pub(super) fn total_of(record: &Record) -> Option<Total> {
    Sum::parse(record.entry().value?)?.total()
}

pub(super) fn name_of(record: &Record) -> &[u8] {
    PartKey::parse(record.key()).map_or(&[], |part| part.name)
}

/// The name of the member that the sum `name` belongs to.
pub(super) fn member_of(name: &[u8]) -> &[u8] {
    &name[..name.len().saturating_sub(SUM_NAME)]
}
