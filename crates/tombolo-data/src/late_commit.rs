//! Staged transactions that are committed after the deadline of a collection that they wrote to.
//!
//! A TTL record hides the elements that were written before its deadline. An element with a later
//! HLC timestamp counts as a new collection, which never expires. For example, a script runs
//! `SADD s a` while `s` has a millisecond to live, and is committed two milliseconds later. If `a`
//! were written, `s` would return with one member and without its TTL.
//!
//! So such a collection gains no element (rule 12, "requests"). A value that the transaction has
//! replaced must go all the same: readers would see it if their clocks are behind the timestamps,
//! or if the other side of a network partition has extended the TTL.
//!
//! A direct transaction needs none of this. If one of its writes gets an HLC timestamp after the
//! millisecond in which it began, it is rolled back, and runs again as a staged one.

use crate::changes::{ChangeKind, ChangeList};
use crate::encoding::{CollectionType, PartKey, RecordRole, TtlRecord};
use crate::records::Records;
use std::collections::BTreeSet;
use tombolo_core::{Change, Incarnation, Millis};

/// The collections whose deadline passes before the last timestamp of a commit.
pub(crate) struct LateKeys<'c> {
    keys: BTreeSet<&'c [u8]>,
    /// The changed records of elements that are stored, and that no range tombstone of the
    /// transaction deletes.
    stored: BTreeSet<&'c [u8]>,
}

impl<'c> LateKeys<'c> {
    /// Finds the changed collections that were alive when the transaction `began`, and whose
    /// deadline is not after `last`, the time of its last write. `None` if there are none.
    pub(crate) fn find(
        changes: &'c ChangeList,
        records: &dyn Records,
        began: Millis,
        last: Millis,
    ) -> Option<LateKeys<'c>> {
        let expires = |key: &&[u8]| {
            let ttl = match changes.last(&PartKey::ttl(key).to_bytes()) {
                Some(change) => TtlRecord::parse(&change.value),
                None => records.collection(key, began).and_then(|found| found.ttl_record()),
            };
            ttl.is_some_and(|ttl| began < ttl.deadline && ttl.deadline <= last)
        };
        let keys: BTreeSet<&[u8]> = changes.collections().filter(expires).collect();
        if keys.is_empty() {
            return None;
        }
        let parts = changes.records().filter_map(PartKey::parse);
        let deleted: BTreeSet<&[u8]> = parts
            .filter(|part| part.role == RecordRole::RangeTombstone)
            .map(|part| part.key)
            .collect();
        let is_stored = |record: &&[u8]| match PartKey::parse(record) {
            Some(PartKey { role: RecordRole::Element(of), key, name })
                if keys.contains(key) && !deleted.contains(key) =>
            {
                let found = records.collection(key, began);
                found.is_some_and(|found| found.of() == Some(of) && found.base(name).is_some())
            }
            _ => false,
        };
        let of_run = changes.run.iter().map(|(record, _)| record);
        let stored = changes.records().chain(of_run).filter(is_stored).collect();
        Some(LateKeys { keys, stored })
    }

    /// Returns what the process `me` writes to `record` in place of `change`, if anything. `kind`
    /// is the kind of the staged change.
    pub(crate) fn amend<'v>(
        &self,
        record: &[u8],
        kind: ChangeKind,
        change: Change<'v>,
        me: Incarnation,
    ) -> Option<Change<'v>> {
        let (value, expires, owner) = match change {
            Change::Put { value, expires, owner } => (value, expires, owner.unwrap_or(me)),
            Change::Renew { value, expires, owner, .. } if kind.updates_staged_put() => {
                (value, expires, owner)
            }
            _ => return Some(change),
        };
        let is_late = |part: &PartKey<'_>| self.keys.contains(part.key) && !part.is_reset(value);
        match PartKey::parse(record).filter(is_late).map(|part| part.role) {
            None | Some(RecordRole::Ttl | RecordRole::RangeTombstone) => Some(change),
            // A counter shard keeps its earlier increments. One that follows a delete has a new
            // record. The marks of a stream must match its entries, so only its deletes are made.
            Some(RecordRole::Increments(_) | RecordRole::Element(CollectionType::Stream)) => None,
            // A TTL update has the time of the old value, so the deadline covers it.
            Some(RecordRole::Element(_)) if self.stored.contains(record) => {
                Some(Change::Renew { value, expires, owner, original: None })
            }
            Some(RecordRole::Element(_)) => Some(Change::Delete),
        }
    }
}
