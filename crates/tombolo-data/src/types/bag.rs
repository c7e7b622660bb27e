//! Presents a bag as a table of sets, as the Redis commands need it. A *bag* is a table with
//! several values, called *objects*, under each key.
//!
//! In a bag, each object is a record with its own expiry and owner. In a table with
//! `owner_down=hide`, an object has one *copy* for each owner that has added it. For example, if
//! the leases A and B both add `ada` to `lobby`, the record has two versions, and `ada` stays until
//! both leases are gone. A removal inside [`Transaction::with_lease`] removes only the copy of that
//! lease.
//!
//! An operation on one element reads its record. All other operations read a [`BagSnapshot`], the
//! store's index of the objects. A transaction takes that snapshot when it first needs one, and
//! applies its own writes to it before each further read. So `SCARD` always equals the length of
//! `SMEMBERS` in the same transaction. No commit validates the reads of the snapshot.

use super::Elements;
use crate::encoding::CollectionType::Set;
use crate::encoding::{BagFormat, RESERVED_PREFIX, TtlRecord, composite};
use crate::error::{TransactionError, TxResult};
use crate::meter::{LOOKUP, VISIT, WRITE};
use crate::records::{BagSnapshot, ShownObject};
use crate::transaction::change_list::{ChangeKind, StagedChange};
use crate::transaction::{Transaction, TransactionBag};
use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use tombolo_core::{Incarnation, LeaseId, Millis, OriginalWrite};

/// Units of work for one search of the index.
const INDEX_SEARCH: u64 = 2 * LOOKUP;

/// Units of work for indexing one record again.
const INDEX_UPDATE: u64 = 3 * WRITE;

/// A transaction keeps its snapshot of the bag's index as long as at most this many of its own
/// writes are not applied to the snapshot yet. Beyond that, it may drop the snapshot, and take a
/// new one at its next read.
const MIN_NOTED_WRITES: usize = 1_024;

/// One owner's copy of an object.
struct ObjectCopy {
    /// The owner, as in [`ChangeKind::Put`]: `None` stands for the requester of the write.
    owner: Option<Incarnation>,
    value: Vec<u8>,
    expires: Option<Millis>,
    /// The write that made the copy. `None` if this transaction has added the copy.
    original: Option<OriginalWrite>,
}

impl Transaction<'_> {
    /// Makes the transaction show each key of a bag as a set of its objects, and refuse values of
    /// other types. Does nothing in another table.
    #[inline]
    pub fn show_sets(&mut self) {
        self.start.has_sets = self.start.rules.is_bag;
    }

    /// Returns true if the transaction [shows a bag as sets](Transaction::show_sets).
    #[inline]
    pub fn has_sets(&self) -> bool {
        self.start.has_sets
    }

    fn bag_format(&self) -> BagFormat {
        self.records.objects().unwrap_or(BagFormat(None))
    }

    /// Takes a snapshot of the bag's index if there is none yet, and applies the transaction's own
    /// writes to it. Afterwards [`Transaction::snapshot`] returns it. If the transaction has
    /// reached its limit on work, there may be no snapshot, and all keys then look missing.
    fn update_snapshot(&mut self) {
        let records = self.records;
        // A long transaction's limit on work grows with the size of the keys that it reads. The
        // size of one key of a bag is not known cheaply, so count the entire table instead.
        self.earn_once(&RESERVED_PREFIX, || (2 * records.keys(), 2 * records.bytes()));
        let bag = self.bag.take().or_else(|| self.take_snapshot());
        let Some(mut bag) = bag.filter(|_| self.charge(INDEX_SEARCH, 0).is_ok()) else { return };
        if self.note_revoked_objects(&mut bag).is_err() {
            return;
        }
        for record in mem::take(&mut bag.changed) {
            if self.charge(INDEX_UPDATE, record.len()).is_err() {
                return;
            }
            let copies = self.copies(&record);
            let deadline = copies.iter().map(|it| it.expires.unwrap_or(TtlRecord::NEVER)).max();
            let shown = deadline.zip(copies.last()).map(|(deadline, newest)| ShownObject {
                deadline,
                value: &newest.value,
                has_conflict: false,
            });
            bag.snapshot.set(&record, shown);
        }
        self.bag = Some(bag);
    }

    /// Adds to `bag.changed` the objects of each lease that the transaction has revoked since the
    /// last call, so that the snapshot will drop that lease's copies.
    fn note_revoked_objects(&self, bag: &mut TransactionBag) -> TxResult {
        let TransactionBag { snapshot, changed, revocations } = bag;
        let leases = &self.revoked_leases()[*revocations..];
        if leases.is_empty() {
            return Ok(());
        }
        *revocations += leases.len();
        for lease in leases {
            self.charge(INDEX_SEARCH, 0)?;
            snapshot.records_of(lease.owner(), &[], &mut |record| {
                changed.insert(record.to_vec());
                self.charge(LOOKUP, record.len()).is_ok()
            });
        }
        // The snapshot knows the owners only of committed copies. This transaction may itself have
        // added copies for the revoked leases, so mark all its writes as changed too.
        changed.extend(self.written_objects().map(<[u8]>::to_vec));
        self.charge(VISIT * self.written() as u64, 0)
    }

    /// Returns the records of the objects that the transaction has written.
    fn written_objects(&self) -> impl Iterator<Item = &[u8]> {
        let written = self.changes().into_iter().flat_map(|changes| changes.records());
        written.filter(|record| !record.starts_with(&LeaseId::RECORDS))
    }

    fn take_snapshot(&mut self) -> Option<Box<TransactionBag>> {
        let may_continue =
            &mut |records: usize| self.charge(INDEX_UPDATE * records as u64, 0).is_ok();
        let snapshot = self.records.bag(may_continue)?;
        self.note_unvalidated_read();
        let changed = self.written_objects().map(<[u8]>::to_vec).collect();
        Some(Box::new(TransactionBag { snapshot, changed, revocations: 0 }))
    }

    /// Notes that the snapshot lacks a write of `record`.
    #[cold]
    pub(crate) fn note_bag_write(&mut self, record: &[u8]) {
        // Drop a snapshot that is far behind. A large `DEL` or `FLUSHDB` is seldom followed by a
        // read, so copying all its keys into `changed` would be wasted. If a read does follow,
        // applying all writes to a new snapshot at most doubles the work.
        let limit = MIN_NOTED_WRITES.max(self.written() / 2);
        self.bag.take_if(|bag| bag.changed.len() >= limit);
        if let Some(bag) = &mut self.bag {
            bag.changed.insert(record.to_vec());
        }
    }

    fn snapshot(&self) -> Option<&dyn BagSnapshot> {
        self.bag.as_ref().map(|bag| &*bag.snapshot)
    }

    /// Returns the visible copies of the object in `record` after the transaction's writes, the
    /// newest last. It replays the writes as the commit will make them.
    fn copies(&self, record: &[u8]) -> Vec<ObjectCopy> {
        let visible = self.records.owners();
        let mut stored = Vec::new();
        self.records.entries(record, &mut |entry| {
            let _ = self.charge(VISIT, entry.value.map_or(0, <[u8]>::len));
            let is_shown = visible.as_ref().is_none_or(|owners| owners.contains(entry.owner()));
            if let Some(value) = entry.value.filter(|_| is_shown) {
                let copy = ObjectCopy {
                    owner: Some(entry.owner()),
                    value: value.to_vec(),
                    expires: entry.expires,
                    original: Some(entry.original()),
                };
                stored.push((entry.recency(), copy));
            }
        });
        stored.sort_unstable_by_key(|(recency, _)| *recency);
        let mut copies: Vec<_> = stored.into_iter().map(|(_, copy)| copy).collect();
        for change in self.changes_of_copies(record).into_iter().rev() {
            let _ = self.charge(VISIT * (1 + copies.len() as u64), 0);
            copies.retain(|copy| self.outlasts(copy, change));
            let original = match change.kind {
                ChangeKind::Delete | ChangeKind::RemoveOwnerCopy(_) => continue,
                ChangeKind::UpdateTtl(_, original) if !change.kind.updates_staged_put() => {
                    Some(original)
                }
                ChangeKind::Put(_) | ChangeKind::UpdateTtl(..) => None,
            };
            let owner = change.kind.owner();
            let value = change.value.clone();
            copies.push(ObjectCopy { owner, value, expires: change.expires, original });
        }
        copies.retain(|copy| copy.expires.is_none_or(|at| self.start.now < at));
        copies.retain(|copy| copy.owner.is_none_or(|owner| !self.has_revoked(owner)));
        copies
    }

    /// Returns this transaction's changes of `record` that decide which owners have a copy of the
    /// object, the newest first. The list stops at the newest change that replaced all copies,
    /// because older changes do not matter.
    fn changes_of_copies(&self, record: &[u8]) -> Vec<&StagedChange> {
        let mut found = Vec::new();
        for change in self.changes().into_iter().flat_map(|changes| changes.of_record(record)) {
            found.push(change);
            let keeps_others = self.start.rules.keeps_copies && change.kind != ChangeKind::Delete;
            if !keeps_others && !matches!(change.kind, ChangeKind::RemoveOwnerCopy(_)) {
                break;
            }
        }
        found
    }

    /// Returns true if `copy`, one owner's version of an object, is still there after `change` of
    /// the same record.
    fn outlasts(&self, copy: &ObjectCopy, change: &StagedChange) -> bool {
        let writer = self.start.writer;
        match change.kind {
            ChangeKind::Delete => false,
            ChangeKind::RemoveOwnerCopy(owner) => copy.owner != Some(owner),
            ChangeKind::Put(_) | ChangeKind::UpdateTtl(..) => {
                self.start.rules.keeps_copies
                    && copy.value == change.value
                    && copy.owner.unwrap_or(writer) != change.kind.owner().unwrap_or(writer)
            }
        }
    }

    /// Counts the work of looking at all stored versions of an object. Each owner that has added
    /// the object may have one.
    fn charge_copies(&self, record: &[u8]) -> TxResult {
        let mut copies = 0;
        if self.start.rules.keeps_copies {
            self.records.entries(record, &mut |_| copies += 1);
        }
        self.charge(VISIT * copies, 0)
    }

    pub(crate) fn has_objects(&mut self, key: &[u8]) -> bool {
        !self.bag_elements(key).is_empty()
    }

    /// Returns the objects of a key as a set. The set's expiry is the latest expiry of any object.
    pub(crate) fn bag_elements(&mut self, key: &[u8]) -> Elements {
        let now = self.start.now;
        let _ = self.charge(INDEX_SEARCH, key.len());
        self.update_snapshot();
        let objects = self.snapshot().and_then(|bag| bag.objects(key, now));
        let mut elements = Elements::new(Set, objects, now, self.offset());
        elements.meter.clone_from(&self.meter);
        elements
    }

    /// Adds the records of the visible objects of a key to `all`. The snapshot must be up to date.
    fn collect_records(&self, key: &[u8], all: &mut Vec<Vec<u8>>) {
        let Some(bag) = self.snapshot() else { return };
        bag.records(key, self.start.now, &mut |record| {
            all.push(record.to_vec());
            self.charge(LOOKUP, record.len()).is_ok()
        });
    }

    /// Returns the records of the visible objects of a key.
    fn object_records(&mut self, key: &[u8]) -> Vec<Vec<u8>> {
        self.update_snapshot();
        let mut all = Vec::new();
        self.collect_records(key, &mut all);
        all
    }

    /// Returns true if the bag has `object` under `key`.
    pub(crate) fn has_object(&mut self, key: &[u8], object: &[u8]) -> TxResult<bool> {
        self.charge(LOOKUP, key.len() + object.len())?;
        let (record, value) = self.bag_format().record_of(key, object);
        self.charge_copies(&record)?;
        Ok(self.shown_value(&record, |shown| shown == Some(value)))
    }

    /// Calls `inspect` with the value that readers see in the record of an object.
    fn shown_value<R>(&mut self, record: &[u8], inspect: impl FnOnce(Option<&[u8]>) -> R) -> R {
        let written = self.changes().and_then(|changes| changes.last(record));
        // After the removal of one owner's copy, or the revocation of one lease, the copies of
        // other owners are still there.
        let removes_owner_copy =
            |change: &StagedChange| matches!(change.kind, ChangeKind::RemoveOwnerCopy(_));
        if written.is_some_and(|it| removes_owner_copy(it) || !self.revoked_leases().is_empty()) {
            return inspect(self.copies(record).last().map(|copy| copy.value.as_slice()));
        }
        self.record(record, |entry| inspect(entry.and_then(|entry| entry.value)))
    }

    /// Writes an object. One that exists already is written again, and so gets a new expiry.
    /// Returns true if the object is new.
    pub(crate) fn add_object(&mut self, key: &[u8], object: &[u8]) -> TxResult<bool> {
        let is_new = !self.has_object(key, object)?;
        let (record, value) = self.bag_format().record_of(key, object);
        self.put_copy(&record, self.owner(), value, None).map(|()| is_new)
    }

    /// Writes one owner's copy of an object, and keeps those of others.
    pub(crate) fn put_copy(
        &mut self,
        record: &[u8],
        owner: Option<Incarnation>,
        value: &[u8],
        expires: Option<Millis>,
    ) -> TxResult {
        self.write_copy(record, ChangeKind::Put(owner), value, expires)
    }

    /// Puts or removes one owner's copy of an object, or updates the TTL of that copy.
    fn write_copy(
        &mut self,
        record: &[u8],
        kind: ChangeKind,
        value: &[u8],
        expires: Option<Millis>,
    ) -> TxResult {
        self.charge_copies(record)?;
        self.write(record, kind, value, expires)
    }

    /// Gives one copy another expiry. A stored copy gets a TTL update, and not a put, so that a
    /// concurrent removal of that copy wins (rule "Expiry and clocks").
    fn set_copy_expiry(
        &mut self,
        record: &[u8],
        copy: &ObjectCopy,
        expires: Option<Millis>,
    ) -> TxResult {
        let kind = match copy.owner.zip(copy.original) {
            Some((owner, original)) => ChangeKind::UpdateTtl(owner, original),
            None => ChangeKind::Put(copy.owner),
        };
        self.write_copy(record, kind, &copy.value, expires)
    }

    /// Gives the copy that `owner` has of an object another expiry, if the copy still exists.
    pub(crate) fn update_copy_ttl(
        &mut self,
        record: &[u8],
        owner: Incarnation,
        expires: Option<Millis>,
    ) -> TxResult {
        let copy = self.copies(record).into_iter().rfind(|copy| copy.owner == Some(owner));
        copy.map_or(Ok(()), |copy| self.set_copy_expiry(record, &copy, expires))
    }

    /// Deletes one owner's copy of an object, and keeps those of others.
    pub(crate) fn remove_owner_copy(&mut self, record: &[u8], owner: Incarnation) -> TxResult {
        self.write_copy(record, ChangeKind::RemoveOwnerCopy(owner), &[], None)
    }

    /// Removes an object, and returns true if it was there. With a lease, removes only the copy
    /// of that lease, and returns true if the lease had one.
    pub(crate) fn remove_object(&mut self, key: &[u8], object: &[u8]) -> TxResult<bool> {
        let is_there = self.has_object(key, object)?;
        let (record, value) = self.bag_format().record_of(key, object);
        let Some(owner) = self.owner() else {
            if is_there {
                self.write(&record, ChangeKind::Delete, &[], None)?;
            }
            return Ok(is_there);
        };
        let is_own = |copy: &ObjectCopy| copy.owner == Some(owner) && copy.value == value;
        let has_copy = self.copies(&record).iter().any(is_own);
        if has_copy {
            self.remove_owner_copy(&record, owner)?;
        }
        Ok(has_copy)
    }

    /// Removes all objects of a key. Returns true if there were any.
    pub(crate) fn remove_objects(&mut self, key: &[u8]) -> TxResult<bool> {
        let records = self.object_records(key);
        records.iter().try_for_each(|record| self.write(record, ChangeKind::Delete, &[], None))?;
        Ok(!records.is_empty())
    }

    /// Removes all copies that `owner` has under a key. Returns true if there were any. The work
    /// is in proportion to these copies, and to the earlier writes of the transaction.
    pub(crate) fn remove_owner_copies(&mut self, key: &[u8], owner: Incarnation) -> TxResult<bool> {
        self.update_snapshot();
        let mut prefix = Vec::new();
        composite::prefix(&mut prefix, key);
        // The snapshot knows the owners only of committed copies, so also search the copies that
        // this transaction has added.
        self.charge(self.written() as u64, key.len())?;
        let written = self.written_objects().filter(|record| record.starts_with(&prefix));
        let mut records: BTreeSet<_> = written.map(<[u8]>::to_vec).collect();
        self.snapshot().ok_or(TransactionError::Halted)?.records_of(
            owner,
            &prefix,
            &mut |record| {
                records.insert(record.to_vec());
                self.charge(LOOKUP, record.len()).is_ok()
            },
        );
        let mut had_any = false;
        for record in records {
            self.charge(LOOKUP, 0)?;
            if self.copies(&record).iter().any(|copy| copy.owner == Some(owner)) {
                self.remove_owner_copy(&record, owner)?;
                had_any = true;
            }
        }
        Ok(had_any)
    }

    /// Removes the objects of all keys.
    pub(crate) fn clear_bag(&mut self) -> TxResult {
        let mut keys = Vec::new();
        self.for_each_key(|key| keys.push(key.to_vec()));
        let mut records = Vec::new();
        keys.iter().for_each(|key| self.collect_records(key, &mut records));
        records.iter().try_for_each(|record| self.write(record, ChangeKind::Delete, &[], None))
    }

    /// Gives all present objects of a key an expiry.
    pub(crate) fn update_objects_ttl(&mut self, key: &[u8], expires: Option<Millis>) -> TxResult {
        for record in self.object_records(key) {
            if !self.start.rules.keeps_copies {
                self.update_ttl(&record, expires)?;
                continue;
            }
            let Some(value) = self.shown_value(&record, |it| it.map(<[u8]>::to_vec)) else {
                continue;
            };
            let copies = self.copies(&record).into_iter().filter(|copy| copy.value == value);
            // Of an owner's concurrent copies, the newest comes last and stays in the map.
            let by_owner: BTreeMap<_, _> = copies.map(|copy| (copy.owner, copy)).collect();
            by_owner.values().try_for_each(|copy| self.set_copy_expiry(&record, copy, expires))?;
        }
        Ok(())
    }

    /// Returns the number of keys of a bag that have a visible object.
    pub(crate) fn count_bag_keys(&mut self) -> usize {
        self.update_snapshot();
        self.snapshot().map_or(0, |bag| bag.keys(self.start.now))
    }

    /// Returns a random key of a bag, if it has any.
    pub(crate) fn random_bag_key(&mut self) -> Option<Box<[u8]>> {
        let random = self.random();
        self.update_snapshot();
        self.snapshot()?.any_key(random, self.start.now)
    }

    /// Does [`Transaction::scan`] for a bag. The keys come in the order of their hashes.
    pub(crate) fn scan_bag(
        &mut self,
        cursor: u64,
        count: usize,
        visit: &mut dyn FnMut(&[u8]),
    ) -> u64 {
        self.update_snapshot();
        let Some(bag) = self.snapshot() else { return 0 };
        // Charge before the keys are read, so that a huge `count` halts a short transaction at
        // once.
        let limit = count.min(bag.keys(self.start.now)) as u64;
        if self.charge(2 * INDEX_SEARCH * limit, 0).is_err() {
            return 0;
        }
        bag.scan(cursor, count, self.start.now, &mut |key| {
            if self.charge(0, key.len()).is_ok() {
                visit(key);
            }
        })
    }
}
