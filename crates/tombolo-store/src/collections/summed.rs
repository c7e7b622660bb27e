//! Members whose value is a number with increments.

use super::ranked::Item;
use crate::record::Record;
use tombolo_core::EntryRef;
use tombolo_data::encoding::{CollectionType, PartKey, SUM_NAME, Sum, Total};

/// The records that make up one member: the value that was set, and the increments.
#[derive(Clone)]
pub(super) struct Summed {
    order: u64,
    name: Box<[u8]>,
    /// The value that was set last, if any.
    pub(super) base: Option<Record>,
    /// One record for each writer of increments.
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
        self.sums.retain(|sum| name_of(sum) != name);
        self.sums.extend(record);
    }

    /// The sum of all increments.
    pub(super) fn total(&self) -> Total {
        self.sums.iter().filter_map(total_of).fold(Total::default(), |one, other| one + other)
    }

    /// The value that was set last, if any.
    pub(super) fn base_value(&self) -> Option<&[u8]> {
        self.base.as_ref().and_then(|base| base.entry().value)
    }

    /// The record that readers see: the value with all increments.
    pub(super) fn shown(&self, of: CollectionType) -> Option<Record> {
        let newest = self.sums.iter().chain(&self.base).max_by_key(|it| it.entry().rank())?;
        let value = self.total().added_to_member(of, self.base_value());
        let key = PartKey::parse(newest.key())?.key;
        let entry = EntryRef { value: Some(&value), ..newest.entry() };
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
