//! Transactions: reads and writes of several keys that take effect together.

use super::SharedTable;
use super::members::SeenCollections;
use crate::clock::{millis_at, moment};
use crate::model::atomic::{AtomicOp, AtomicResult};
use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::model::receipt::Receipt;
use crate::model::record::{RawRecord, record};
use crate::shared::{MAX_BATCH_BYTES, MAX_BATCH_WRITES};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tombolo_core::{
    Change, Decision, Dot, EntryRef, Incarnation, KeyOperation, Mark, Millis, Refused, Room, Stamp,
    fragment_of,
};
use tombolo_store::Kept;
use tombolo_wire::MAX_RECORD;

/// Maximum number of keys that one transaction may read. Each is validated before the commit.
const MOST_READS: usize = 64 * 1024;

/// Error of a read or write in a [`Transaction`]. The call had no effect.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransactionError {
    /// The write is refused. It would also be refused outside of a transaction.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The atomic operation cannot be executed on what the key holds.
    #[error("{0}")]
    Refused(#[from] Refused),
    /// The transaction would read or write too many keys. Make several transactions.
    #[error("the transaction uses more than {limit} keys and members")]
    TooMany {
        /// Maximum number of keys that a transaction may read, or write.
        limit: usize,
    },
    /// The written keys and values are too large together. Make several transactions.
    #[error("the transaction writes more than {limit} bytes of keys and values")]
    TooLarge {
        /// Maximum total size of the written keys and values, in bytes.
        limit: usize,
    },
    /// The key lies in another fragment of the table than the one that the transaction runs in.
    /// Declare the table without fragments.
    #[error("the keys of the transaction lie in different fragments of the table")]
    Parts,
    /// The transaction may only read.
    #[error("the transaction may only read")]
    ReadOnly,
    /// The declaration of the table allows no collections.
    #[error(
        "this table holds only strings; collections need kind=set policy=newest, without ttl, \
         fragments or owner_down=hide"
    )]
    OnlyStrings,
}

/// Reads and writes of several keys of one table that take effect together, or not at all.
///
/// Reads see the writes that the same transaction made before. Other readers see these writes only
/// after the commit. [`RawTable::transact`](crate::raw::RawTable::transact) runs a transaction on
/// this node, [`RawTable::transaction`](crate::raw::RawTable::transaction) and
/// [`RawTable::call`](crate::raw::RawTable::call) by the leader of the island.
pub struct Transaction {
    pub(super) table: Arc<SharedTable>,
    /// Id under which the transaction's increments are summed.
    pub(super) adder: Incarnation,
    fragments: u16,
    /// Time to live of values that are written without an expiry, in milliseconds.
    ttl: Option<u64>,
    pub(super) now: Millis,
    until: Instant,
    access: Access,
    /// True if the writes may be more than one batch holds.
    has_batches: bool,
    /// The entry that each key showed when it was read first. Empty if no other thread can write.
    pub(super) reads: BTreeMap<Vec<u8>, Option<Kept>>,
    pub(super) collections: SeenCollections,
    pub(super) writes: BTreeMap<Vec<u8>, NewValue>,
    /// Size of the written keys and values, in bytes.
    size: usize,
    /// Number of savepoints so far.
    savepoints: usize,
    /// Keys that were written after a savepoint, each with its value at that savepoint.
    replaced: Vec<(Vec<u8>, Option<NewValue>)>,
}

debug_as!(Transaction, it, table: it.table.name, reads: it.reads.len(), writes: it.writes.len());

/// Rights of a transaction, and of other threads while it runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// Other threads write concurrently. Each key that was read is validated at the end.
    Shared,
    /// Like `Shared`, but the transaction may not write.
    ReadOnly,
    /// The transaction may not write, and its reads are not validated.
    Glance,
    /// The caller holds the table's lock.
    Exclusive,
    /// Other threads write concurrently, and reads are not validated. The number of writes is
    /// unlimited.
    Plan,
}

/// Point in a [`Transaction`] to roll back to; from [`Transaction::savepoint`].
#[derive(Clone, Copy, Debug)]
pub struct Savepoint {
    replaced: usize,
}

/// Pending write of a transaction: a new value, or a delete if there is no value.
#[derive(Clone)]
pub(super) struct NewValue {
    pub(super) value: Option<Arc<[u8]>>,
    pub(super) expires: Option<Millis>,
    /// Owner that the record keeps. Set only if the write changes just the expiry.
    pub(super) owner: Option<Incarnation>,
    /// Number of savepoints that were taken before this write.
    savepoints: usize,
}

impl NewValue {
    pub(super) fn size(&self) -> usize {
        self.value.as_deref().map_or(0, <[u8]>::len)
    }

    /// Converts the pending write into a change. A new value belongs to `owner`.
    pub(super) fn change(&self, owner: Option<Incarnation>) -> Change<'_> {
        let expires = self.expires;
        match (&self.value, self.owner) {
            (Some(value), Some(owner)) => Change::Renew { value, expires, owner },
            (Some(value), None) => Change::Put { value, expires, owner },
            (None, _) => Change::Delete,
        }
    }

    /// Returns the value as an entry that is written at `now`. Its dot is not known yet.
    pub(super) fn entry(&self, now: Millis) -> Option<EntryRef<'_>> {
        let dot = Dot { origin: Incarnation(0), seq: 0 };
        let entry = EntryRef {
            dot,
            // The low 16 bits of a stamp count the writes of one millisecond.
            stamp: Stamp(now.0 << 16),
            mark: Mark::default(),
            expires: self.expires,
            value: self.value.as_deref(),
        };
        (entry.value.is_some() && entry.is_visible(now)).then_some(entry)
    }
}

impl Transaction {
    /// Begins a transaction that should end before `until`. `now` must not be before the stamp of
    /// any write, because members of collections are hidden by their stamps.
    pub(super) fn new(
        table: &Arc<SharedTable>,
        now: Millis,
        until: Instant,
        access: Access,
    ) -> Transaction {
        let declaration = table.declaration();
        Transaction {
            table: Arc::clone(table),
            adder: table.me,
            fragments: declaration.fragments,
            ttl: declaration.ttl_millis(),
            now,
            until,
            access,
            has_batches: access == Access::Plan,
            reads: BTreeMap::new(),
            collections: SeenCollections::default(),
            writes: BTreeMap::new(),
            size: 0,
            savepoints: 0,
            replaced: Vec::new(),
        }
    }

    /// Returns the time of the transaction, which does not advance while the transaction runs.
    pub fn now(&self) -> SystemTime {
        moment(self.now)
    }

    /// Returns the time that the transaction has left. Nothing interrupts a transaction, and other
    /// writers may be waiting. So a long transaction must check this itself, and return at zero.
    pub fn time_left(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }

    /// Allows more writes than one batch holds, for a collection of any size. They are made as
    /// several batches: this node writes nothing else between them, but readers may see the first
    /// ones before the last. Only a transaction of [`RawTable::transact`](crate::raw::RawTable) or
    /// [`RawTable::transact_as_leader`](crate::raw::RawTable) can have several.
    pub fn allow_batches(&mut self) {
        self.has_batches |= self.access == Access::Exclusive;
    }

    /// Calls `look` with the record of `key`.
    pub fn read<R>(
        &mut self,
        key: &[u8],
        look: impl FnOnce(Option<RawRecord<'_>>) -> R,
    ) -> Result<R, TransactionError> {
        self.show(key, |entry| look(entry.and_then(|entry| record(&entry))))
    }

    /// Returns the receipt of the write that `key` shows, without those of this transaction. See
    /// [`RawTable::last_write`](crate::raw::RawTable::last_write).
    pub fn last_write(&mut self, key: &[u8]) -> Result<Option<Receipt>, TransactionError> {
        let fragment = self.table.fragment;
        let dot = self.stored(key, |entry| entry.map(|entry| entry.dot))?;
        Ok(dot.map(|dot| Receipt { origin: dot.origin, fragment, seq: dot.seq }))
    }

    /// Writes a value, as [`RawTable::put`](crate::raw::RawTable::put) does. The value replaces
    /// whatever the key holds, even a collection.
    pub fn put(
        &mut self,
        key: &[u8],
        value: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<(), TransactionError> {
        self.replace(key, Some(value.into()), expires.map(millis_at))
    }

    /// Deletes a key, whatever it holds. Returns true if it held something.
    pub fn delete(&mut self, key: &[u8]) -> Result<bool, TransactionError> {
        let had_members = self.remove_members(key)?;
        let held = self.show_record(key, |entry| entry.is_some())?;
        if held {
            self.write(key, None, None)?;
        }
        Ok(held || had_members)
    }

    /// Executes an atomic operation.
    pub fn execute(&mut self, op: &AtomicOp) -> Result<AtomicResult, TransactionError> {
        self.apply(&op.clone().into())
    }

    /// Executes an atomic operation in the form in which peers send it.
    pub(super) fn apply(&mut self, op: &KeyOperation) -> Result<AtomicResult, TransactionError> {
        // The memory is checked once for all writes, at the end of the transaction.
        let room = Room { most: MAX_RECORD.saturating_sub(op.key.len()), may_grow: true };
        let decide =
            |shown: Option<EntryRef<'_>>| op.edit.decide(&op.expect, op.tell_previous, shown, room);
        match self.show(&op.key, decide)? {
            Decision::Put { value, expires, told } => {
                // Writes the increment and not the sum, so that increments of other islands can be
                // added.
                if let Some(by) = self.increment(&op.edit) {
                    return self.add(&op.key, by, told);
                }
                self.replace(&op.key, Some(value.into()), expires)?;
                Ok(AtomicResult::Done(told))
            }
            Decision::Delete { told } => {
                self.replace(&op.key, None, None)?;
                Ok(AtomicResult::Done(told))
            }
            Decision::Nothing => Ok(AtomicResult::Done(None)),
            Decision::Unmet(holds) => Ok(AtomicResult::Unmet(holds)),
            Decision::Refused(refused) => Err(refused.into()),
        }
    }

    /// Continues a scan at `cursor`, or starts one at 0. It calls `see` with `at_least` keys or a
    /// few more, and returns the next cursor, which is 0 at the end. A scan is not a snapshot: a
    /// key that another writer adds meanwhile may be missing.
    pub fn scan(&self, cursor: u64, at_least: usize, mut see: impl FnMut(&[u8])) -> u64 {
        let mut shown = 0;
        let mut show = |key: &[u8]| {
            see(key);
            shown += 1;
            if shown < at_least { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        if cursor == 0 {
            let holds = |key: &[u8]| self.table.records.read(key, || self.now, |it| it.is_some());
            let written = self.writes.iter().filter(|(_, new)| new.entry(self.now).is_some());
            // Show only new keys here. Keys that the table already has come from the scan below.
            for (key, _) in written.filter(|(key, _)| !holds(key)) {
                // Ignore `at_least` for new keys: a cursor cannot point to a key that is not in the
                // table.
                let _ = show(key);
            }
        }
        self.table.records.scan_while(cursor, self.now, |key, entry| match self.writes.get(key) {
            Some(new) if new.entry(self.now).is_none() => ControlFlow::Continue(()),
            None if entry.value.is_none() => ControlFlow::Continue(()),
            _ => show(key),
        })
    }

    /// Returns a savepoint, to which the transaction can roll back its later writes.
    pub fn savepoint(&mut self) -> Savepoint {
        self.savepoints += 1;
        Savepoint { replaced: self.replaced.len() }
    }

    /// Drops the writes since `savepoint`.
    pub fn roll_back_to(&mut self, savepoint: Savepoint) {
        // Each collection is rebuilt from the remaining writes at its next read.
        self.collections.forget_changes();
        while self.replaced.len() > savepoint.replaced {
            let Some((key, before)) = self.replaced.pop() else { return };
            self.size += before.as_ref().map_or(0, |before| key.len() + before.size());
            let length = key.len();
            let dropped = match before {
                Some(before) => self.writes.insert(key, before),
                None => self.writes.remove(&key),
            };
            self.size -= dropped.map_or(0, |dropped| length + dropped.size());
        }
    }

    /// Drops all writes that the transaction has made so far.
    pub fn roll_back(&mut self) {
        self.collections.forget_changes();
        self.writes.clear();
        self.replaced.clear();
        self.size = 0;
    }

    /// Returns the current entry of each key that the transaction read, in key order.
    pub(super) fn current(&self) -> Vec<Option<Kept>> {
        // All keys are read at the time of the transaction. So a value that expires meanwhile does
        // not count as changed.
        self.reads.keys().map(|key| self.table.records.get(key, || self.now)).collect()
    }

    /// Pairs the entry that the transaction saw for each key with its entry from
    /// [`Transaction::current`].
    pub(super) fn reads<'e>(
        &'e self,
        current: &'e [Option<Kept>],
    ) -> Vec<(Option<EntryRef<'e>>, Option<EntryRef<'e>>)> {
        let entry = |kept: &'e Option<Kept>| kept.as_ref().map(Kept::entry);
        self.reads.values().zip(current).map(|(seen, now)| (entry(seen), entry(now))).collect()
    }

    /// Returns the changes to make, whose records belong to `owner`.
    pub(super) fn changes(
        &self,
        owner: Option<Incarnation>,
    ) -> impl Iterator<Item = (&[u8], Change<'_>)> {
        self.writes.iter().map(move |(key, new)| (&key[..], new.change(owner)))
    }

    /// Calls `look` with the entry that `key` shows, increments included.
    fn show<R>(
        &mut self,
        key: &[u8],
        look: impl FnOnce(Option<EntryRef<'_>>) -> R,
    ) -> Result<R, TransactionError> {
        if let Some((value, expires)) = self.number(key)? {
            let number =
                NewValue { value: Some(value.into()), expires, owner: None, savepoints: 0 };
            return Ok(look(number.entry(self.now)));
        }
        self.show_record(key, look)
    }

    /// Calls `look` with the entry of `key`, without adding increments.
    pub(super) fn show_record<R>(
        &mut self,
        key: &[u8],
        look: impl FnOnce(Option<EntryRef<'_>>) -> R,
    ) -> Result<R, TransactionError> {
        if let Some(written) = self.writes.get(key) {
            return Ok(look(written.entry(self.now)));
        }
        self.stored(key, look)
    }

    /// Calls `look` with the stored entry of a key, and records the read for validation.
    pub(super) fn stored<R>(
        &mut self,
        key: &[u8],
        look: impl FnOnce(Option<EntryRef<'_>>) -> R,
    ) -> Result<R, TransactionError> {
        self.check_fragment(key)?;
        if self.is_unchecked() {
            return Ok(self.table.records.read(key, || self.now, look));
        }
        // Repeatable read: return the entry seen first, whatever others have written since.
        if let Some(seen) = self.reads.get(key) {
            return Ok(look(seen.as_ref().map(Kept::entry)));
        }
        self.check_reads(self.reads.len())?;
        let seen = self.table.records.get(key, || self.now);
        let result = look(seen.as_ref().map(Kept::entry));
        self.reads.insert(key.to_vec(), seen);
        Ok(result)
    }

    /// Returns true if the transaction does not record its reads for validation.
    pub(super) fn is_unchecked(&self) -> bool {
        matches!(self.access, Access::Glance | Access::Exclusive)
    }

    /// Checks that another key may be read.
    pub(super) fn check_reads(&self, reads: usize) -> Result<(), TransactionError> {
        let is_full = reads >= MOST_READS && self.access != Access::Plan;
        if is_full { Err(TransactionError::TooMany { limit: MOST_READS }) } else { Ok(()) }
    }

    fn check_fragment(&self, key: &[u8]) -> Result<(), TransactionError> {
        let is_here = self.fragments < 2 || fragment_of(key, self.fragments) == self.table.fragment;
        if is_here { Ok(()) } else { Err(TransactionError::Parts) }
    }

    /// Replaces whatever the key holds with a string, or deletes the key if `value` is `None`.
    fn replace(
        &mut self,
        key: &[u8],
        value: Option<Arc<[u8]>>,
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        self.remove_members(key)?;
        self.write(key, value, expires)
    }

    /// Gives the record of `key` another expiry. Its value and its owner stay.
    pub(super) fn renew(
        &mut self,
        key: &[u8],
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        let copy = |entry: EntryRef<'_>| Some((Arc::from(entry.value?), entry.owner()));
        let Some((value, stored)) = self.show_record(key, |entry| entry.and_then(copy))? else {
            return Ok(());
        };
        let owner = self.writes.get(key).map_or(Some(stored), |written| written.owner);
        self.write(key, Some(value), expires)?;
        self.writes.get_mut(key).into_iter().for_each(|written| written.owner = owner);
        Ok(())
    }

    /// Writes one record.
    pub(super) fn write(
        &mut self,
        key: &[u8],
        value: Option<Arc<[u8]>>,
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        self.check_fragment(key)?;
        if matches!(self.access, Access::ReadOnly | Access::Glance) {
            return Err(TransactionError::ReadOnly);
        }
        let default = || self.ttl.map(|ttl| self.now.plus(ttl));
        let expires = if value.is_some() { expires.or_else(default) } else { None };
        let value = NewValue { value, expires, owner: None, savepoints: self.savepoints };
        let size = key.len() + value.size();
        if size > MAX_RECORD {
            return Err(WriteError::TooLarge { size, limit: MAX_RECORD }.into());
        }
        let is_limited = !self.has_batches;
        let before = self.writes.get(key);
        if is_limited && before.is_none() && self.writes.len() >= MAX_BATCH_WRITES {
            return Err(TransactionError::TooMany { limit: MAX_BATCH_WRITES });
        }
        let total = self.size - before.map_or(0, |before| key.len() + before.size()) + size;
        // A single record may be as large as outside of a transaction.
        let is_alone = self.writes.len() == usize::from(before.is_some());
        if is_limited && total > MAX_BATCH_BYTES && !is_alone {
            return Err(TransactionError::TooLarge { limit: MAX_BATCH_BYTES });
        }
        // Only the first write after a savepoint replaces a value that a rollback needs.
        if before.map_or(0, |before| before.savepoints) < self.savepoints {
            self.replaced.push((key.to_vec(), before.cloned()));
        }
        self.size = total;
        self.collections.apply(key, &value, self.now);
        self.writes.insert(key.to_vec(), value);
        Ok(())
    }
}
