//! Counters whose concurrent increments add up (`docs/types.md`). This module simulates the shell
//! that executes INCR and SET.

use crate::process::WantedWrite;
use crate::sight::Sight;
use crate::world::World;
use std::collections::BTreeMap;
use tombolo_core::{Kind, Merge, OwnerDown, Policy, Store, TableId};
use tombolo_data::encoding::{CollectionType, PartKey, Role, Sum, Total};

/// The keys of the counters.
pub(crate) const NUMBERS: [&[u8]; 2] = [b"x", b"y"];

/// One sum of a counter, as a process holds it.
struct FoundSum {
    sum: Sum,
    /// True if every member has the sum.
    is_stable: bool,
}

impl<S: Store + Default> World<S> {
    /// Returns the table that can hold counters in this schedule, if there is one. Other tables
    /// would lose increments that a reset had not seen.
    pub(crate) fn counting_table(&self) -> Option<TableId> {
        if self.config.altering || self.config.forgetting || self.config.disagree {
            return None;
        }
        let number = self.config.tables.iter().position(|declared| {
            declared.kind == Kind::Set
                && declared.policy == Policy::Newest
                && declared.owner_down == OwnerDown::Keep
                && declared.merge == Merge::Auto
                && declared.fragments == 1
        });
        number.map(|number| TableId::of(&World::<S>::table_name(number)))
    }

    /// Sometimes increments or resets a counter, as a client of `process`. Returns false if it did
    /// neither.
    pub(crate) fn some_count(&mut self, process: usize) -> bool {
        let Some(table) = self.counting_table() else { return false };
        if !self.rng.chance(40) {
            return false;
        }
        let key = NUMBERS[self.rng.below(NUMBERS.len())];
        let sums = self.sums(process, table, key);
        let open = sums.iter().filter(|(_, found)| found.sum.total().is_some());
        let writes: Vec<(Vec<u8>, Option<Sum>)> = match self.rng.below(10) {
            0..7 => {
                if open.count() > 1 {
                    self.sight(Sight::AddedUp);
                }
                let me = self.procs[process].incarnation;
                let seen = sums.iter().map(|(name, found)| (&name[..], found.sum));
                let version = self.counts.ops + 1;
                let (name, sum) = Sum::add(b"", seen, me, version, Total { whole: 1, part: 0.0 });
                vec![(name, Some(sum))]
            }
            7..9 => open.map(|(name, found)| (name.clone(), Some(found.sum.reset()))).collect(),
            _ => {
                let may_go = |found: &FoundSum| found.is_stable && found.sum.total().is_none();
                let gone = sums.iter().filter(|(_, found)| may_go(found));
                gone.map(|(name, _)| (name.clone(), None)).collect()
            }
        };
        let wanted = writes.into_iter().map(|(name, sum)| WantedWrite {
            table,
            key: PartKey::member(CollectionType::Counter, key, &name).to_bytes().into(),
            value: sum.map(|sum| sum.to_bytes().into()),
            expires: None,
        });
        let wanted: Vec<WantedWrite> = wanted.collect();
        match &wanted[..] {
            [one] => drop(self.write(process, one)),
            several => drop(self.write_batch(process, several)),
        }
        true
    }

    /// Returns the sums of a counter that a process holds, by name.
    fn sums(&self, process: usize, table: TableId, key: &[u8]) -> BTreeMap<Vec<u8>, FoundSum> {
        let mut sums: BTreeMap<Vec<u8>, FoundSum> = BTreeMap::new();
        self.procs[process].look(table, |t| {
            t.store().walk_all(&mut |record, entry| {
                let part = PartKey::parse(record).filter(|part| part.key == key);
                let sum = entry.value.and_then(Sum::parse);
                let (Some(part), Some(sum)) = (part, sum) else { return };
                let is_stable = t.stable(entry.dot.origin) >= entry.dot.seq;
                let found = sums.entry(part.name.to_vec());
                let found = found.or_insert(FoundSum { sum, is_stable });
                // Concurrent versions of one sum are merged, and count as one.
                found.sum = found.sum.join(sum);
                found.is_stable &= is_stable;
            });
        });
        sums
    }

    /// Returns the value of a counter on a process.
    pub(crate) fn number(&self, process: usize, table: TableId, key: &[u8]) -> i128 {
        let sums = self.sums(process, table, key);
        sums.values().filter_map(|found| found.sum.total()).map(|total| total.whole).sum()
    }
}

/// Returns true if a record is a sum of the counter under `key`.
pub(crate) fn is_sum_of(record: &[u8], key: &[u8]) -> bool {
    let part = PartKey::parse(record);
    part.is_some_and(|part| part.key == key && part.role == Role::Member(CollectionType::Counter))
}
