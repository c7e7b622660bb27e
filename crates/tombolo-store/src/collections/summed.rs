//! Members whose value is a number with increments.

use super::ranked::Item;
use crate::record::Record;
use tombolo_core::{CollectionType, EntryRef, PartKey, SUM_NAME, Sum, Total};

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
        let value = value(of, self.base_value(), self.total());
        let key = PartKey::parse(newest.key())?.key;
        let entry = EntryRef { value: Some(&value), ..newest.entry() };
        Some(Record::new(&PartKey::member(of, key, &self.name).to_bytes(), entry))
    }
}

/// The value of a member with increments.
pub(super) fn value(of: CollectionType, base: Option<&[u8]>, total: Total) -> Vec<u8> {
    if of != CollectionType::SortedSet {
        return add(base, total);
    }
    let score = base.and_then(|value| value.try_into().ok()).map_or(0.0, f64::from_be_bytes);
    let sum = score + (total.whole as f64 + total.part);
    // Infinity minus infinity is NaN, which counts as zero.
    (if sum.is_nan() { 0.0 } else { sum }).to_be_bytes().to_vec()
}

/// Adds the increments to the number in the text `base`. A text that is not a number is returned
/// unchanged.
pub(super) fn add(base: Option<&[u8]>, total: Total) -> Vec<u8> {
    let text = base.unwrap_or(b"0");
    let number = std::str::from_utf8(text).ok();
    if let Some(whole) =
        number.and_then(|text| text.parse::<i64>().ok()).filter(|_| total.part == 0.0)
    {
        let sum = i128::from(whole).saturating_add(total.whole);
        return sum.clamp(i64::MIN.into(), i64::MAX.into()).to_string().into_bytes();
    }
    match number.and_then(|text| text.parse::<f64>().ok()) {
        Some(number) => (number + total.whole as f64 + total.part).to_string().into_bytes(),
        None => text.to_vec(),
    }
}

/// The total of a record's increments that no reset has cancelled.
pub(super) fn total_of(record: &Record) -> Option<Total> {
    Sum::parse(record.entry().value?)?.total()
}

fn name_of(record: &Record) -> &[u8] {
    PartKey::parse(record.key()).map_or(&[], |part| part.name)
}

/// The name of the member that the sum `name` belongs to.
pub(super) fn member_of(name: &[u8]) -> &[u8] {
    &name[..name.len().saturating_sub(SUM_NAME)]
}
