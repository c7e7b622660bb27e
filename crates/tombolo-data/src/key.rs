//! Operations on keys of any type.

use crate::changes::ChangeKind;
use crate::editor::Editor;
use crate::encoding::stream::copied;
use crate::encoding::{
    Bytes, CollectionType, CounterShard, OriginTally, PartKey, RecordRole, TtlRecord,
};
use crate::error::{TransactionError, TxResult};
use crate::meter::{LOOKUP, VISIT};
use crate::records::{Collection, CollectionRef, Member};
use crate::transaction::Transaction;
use crate::value::Value;
use std::ptr;
use std::time::SystemTime;
use tombolo_core::{EntryRef, Millis};

/// Length of the longest value that is copied before the meter was asked for the memory, in bytes.
const MAX_UNCHARGED_COPY_BYTES: usize = 4_096;

impl Transaction<'_> {
    /// Returns true if `key` holds a value.
    pub fn exists(&mut self, key: &[u8]) -> bool {
        if self.has_sets() {
            return self.has_objects(key);
        }
        self.expiry_of(key).is_some()
    }

    /// Returns the expiry of whatever `key` holds, or `None` if the key is missing. Unlike
    /// [`Transaction::value`], this takes no snapshot of a collection, and adds up no counter.
    pub fn expiry_of(&mut self, key: &[u8]) -> Option<Option<SystemTime>> {
        if self.has_sets() {
            return self.value(key, |value| (!value.is_missing()).then(|| value.expires()));
        }
        if self.is_reserved(key) || self.charge_lookup(key).is_err() {
            return None;
        }
        let now = self.start.now;
        let deadline = self.read_key(key, |string, found, _| {
            string.map(|string| string.expires).or_else(|| {
                let found =
                    found.as_ref().map(CollectionRef::get).filter(|it| it.of().is_some())?;
                Some(found.ttl_record().and_then(TtlRecord::expires).filter(|at| now < *at))
            })
        });
        self.hits += u64::from(deadline.is_some());
        self.misses += u64::from(deadline.is_none());
        Some(deadline?.map(|at| self.offset().shown(at)))
    }

    /// Deletes a key, whatever it holds. Returns what [`Transaction::exists`] would have returned.
    /// Costs one write for each member of a small collection, and one in all for a large one.
    ///
    /// The siblings of a key that the conflict function has deleted are removed too, although the
    /// result is false.
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn delete(&mut self, key: &[u8]) -> TxResult<bool> {
        if !self.start.rules.function_may_delete || self.conflict(key).is_none() {
            return self.delete_stored(key);
        }
        let was_unresolved = self.is_unresolved;
        let existed = self.exists(key);
        // If the function has failed, readers see the newest sibling, and a delete must still work.
        // A transaction that may not call the function has to run again where it may.
        if self.may_call_function() {
            self.is_unresolved = was_unresolved;
        }
        self.delete_stored(key).map(|_| existed)
    }

    /// Does [`Transaction::delete`], but never calls the table's conflict function. Returns true if
    /// anything was stored, even siblings that the function deletes. Use it if no client sees the
    /// result.
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn delete_stored(&mut self, key: &[u8]) -> TxResult<bool> {
        if self.is_reserved(key) {
            return Ok(false);
        }
        if self.has_sets() {
            return self.remove_objects(key);
        }
        self.charge_lookup(key)?;
        let had_elements = self.remove_elements(key)?;
        let had_string = self.read_to_replace(key);
        if had_string {
            self.write(key, ChangeKind::Delete, &[], None)?;
        }
        Ok(had_string || had_elements)
    }

    /// Inside [`Transaction::with_lease`], deletes only what the lease has written under `key`: its
    /// copies of the objects of a bag, or a string that belongs to it. Returns true if there was
    /// any. Without a lease, does [`Transaction::delete`].
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn delete_owned(&mut self, key: &[u8]) -> TxResult<bool> {
        let Some(lease) = self.owner() else { return self.delete(key) };
        if self.has_sets() {
            return self.withdraw_objects(key, lease);
        }
        self.charge(LOOKUP, key.len())?;
        let owner = match self.changes().and_then(|changes| changes.last(key)) {
            Some(change) => change.kind.owner(),
            None => self.record(key, |entry| entry.map(|entry| entry.owner())),
        };
        if owner == Some(lease) { self.delete_stored(key) } else { Ok(false) }
    }

    /// Removes what a new string under `key` replaces. One that `lasts` also ends the expiry of a
    /// number, which would take the increments of another island away from it.
    #[inline]
    pub(crate) fn remove_replaced_collection(&mut self, key: &[u8], lasts: bool) -> TxResult {
        let now = self.start.now;
        let facts = |it: &dyn Collection| (it.ttl_record(), it.of(), may_expire_shards(it, now));
        let Some((ttl_record, of, may_expire)) = self.read_collection(key, |it| it.map(facts))
        else {
            return Ok(());
        };
        if of.is_some() {
            self.remove_elements(key)?;
        }
        // The string of a clean-up may yield to a concurrent one, and a lifetime would not.
        if lasts && may_expire && !self.is_protecting() {
            self.put_ttl_record(key, ttl_record, None)?;
        }
        Ok(())
    }

    /// Removes the members of every type. Returns true if there were any.
    fn remove_elements(&mut self, key: &[u8]) -> TxResult<bool> {
        let Some(found) = self.collection(key).filter(|found| found.of().is_some()) else {
            return Ok(false);
        };
        self.earn_for(key, Some(&*found));
        match found.tally().filter(|_| found.count() > self.start.max_single_deletes) {
            Some(tally) => self.write_range_tombstone(&*found, tally)?,
            None => found.entries().try_for_each(|it| self.remove_part(it.key(), it.entry()))?,
        }
        Ok(true)
    }

    /// Removes the members of a large collection by a clear marker (rule 15).
    fn write_range_tombstone(&mut self, found: &dyn Collection, tally: &OriginTally) -> TxResult {
        if !self.stage() {
            return Err(TransactionError::Halted);
        }
        // The marker cannot cover the later versions of a sum, nor writes that have no dot yet.
        let me = self.start.writer;
        if tally.may_need_resets(me) {
            self.charge(VISIT * found.count() as u64, 0)?;
            let shards = found.entries().filter(|part| part.role().is_shard());
            let mut shared = shards
                .filter(|shard| CounterShard::needs_reset(me, shard.key().name, shard.entry()));
            shared.try_for_each(|it| self.remove_part(it.key(), it.entry()))?;
        }
        for record in self.staged_elements(found.key())? {
            self.write(&record, ChangeKind::Delete, &[], None)?;
        }
        let name = tally.range().to_bytes();
        if name.is_empty() {
            return Ok(());
        }
        self.put_part(
            PartKey { role: RecordRole::RangeTombstone, key: found.key(), name: &name },
            &[],
            None,
        )
    }

    /// Returns the records of the members and increments under `key` whose last change has a value.
    fn staged_elements(&self, key: &[u8]) -> TxResult<Vec<Vec<u8>>> {
        let changes = self.changes().ok_or(TransactionError::ReadOnly)?;
        let mut records = Vec::new();
        for (part, change) in changes.of_collection(key, 0) {
            let is_element = change.kind.has_value() && !part.is_reset(&change.value);
            let record = (is_element && part.role.of().is_some()).then(|| part.to_bytes());
            let is_last =
                |record: &Vec<u8>| changes.last(record).is_some_and(|it| ptr::eq(it, change));
            records.extend(record.filter(is_last));
        }
        records.reverse();
        Ok(records)
    }

    /// Removes what this node has seen of a collection's record, which shows `entry`. Increments
    /// that its writer has added to a sum meanwhile stay.
    pub(crate) fn remove_part(&mut self, part: PartKey<'_>, entry: EntryRef<'_>) -> TxResult {
        // Without a clear marker, only a reset surely cancels a concurrent fold.
        let is_shared = part.role.is_shard()
            && (CounterShard::needs_reset(self.start.writer, part.name, entry)
                || entry.value.is_some_and(CounterShard::is_frozen));
        match entry.value.filter(|_| is_shared).and_then(CounterShard::parse) {
            Some(shard) => self.put_part(part, &shard.reset().to_bytes(), None),
            None => self.delete_part(part),
        }
    }

    /// Sets the expiry of whatever `key` holds, or removes the expiry. A time that has passed
    /// deletes the key. Does nothing if the key is missing.
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn set_expiry(&mut self, key: &[u8], expires: Option<SystemTime>) -> TxResult {
        self.set_deadline(key, self.stored_expiry(expires))
    }

    fn set_deadline(&mut self, key: &[u8], deadline: Option<Millis>) -> TxResult {
        if self.is_reserved(key) || deadline.is_some_and(|at| at <= self.start.now) {
            return self.delete_stored(key).map(drop);
        }
        if self.has_sets() {
            return self.update_objects_ttl(key, deadline);
        }
        self.check_unprotected(key)?;
        self.update_ttl(key, deadline)?;
        let now = self.start.now;
        let facts = |it: &dyn Collection| (it.ttl_record(), it.of(), may_expire_shards(it, now));
        let Some((ttl_record, of, may_expire)) = self.read_collection(key, |it| it.map(facts))
        else {
            return Ok(());
        };
        if of.is_some() || may_expire && self.exists(key) {
            self.put_ttl_record(key, ttl_record, deadline)?;
        }
        Ok(())
    }

    /// Copies the value and the expiry of `from` in place of whatever `to` holds. Returns false,
    /// and does nothing, if `from` is missing. Costs one write for each member.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn copy(&mut self, from: &[u8], to: &[u8]) -> TxResult<bool> {
        if from == to {
            return Ok(self.exists(from));
        }
        let (string, members) = self.entire_value(from, |value| match value {
            Value::String(text) => (Some((text.bytes().to_vec(), text.expires())), None),
            other => (None, other.members()),
        });
        if let Some((bytes, expires)) = string {
            return self.put(to, &bytes, expires).map(|()| true);
        }
        let Some(members) = members else { return Ok(false) };
        self.delete_stored(to)?;
        let mut copy = Editor::open(self, to, members.of())?;
        if members.of() == CollectionType::List {
            copy.push(crate::list::End::Right, members.iter().map(Member::into_value))?;
        } else if members.of() == CollectionType::Stream {
            let salt = copy.transaction.new_name();
            for record in members.iter() {
                let (name, value) = copied(record.name(), record.value(), salt);
                copy.put(&name, &value, None)?;
            }
        } else {
            for member in members.iter() {
                let stored = members.of().stored(member.position, member.value());
                copy.put(member.name(), &stored, member.expires)?;
            }
        }
        if let Some(deadline) = members.deadline() {
            self.set_deadline(to, Some(deadline))?;
        }
        Ok(true)
    }

    /// Does the same as [`Transaction::copy`], and deletes `from`.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn rename(&mut self, from: &[u8], to: &[u8]) -> TxResult<bool> {
        let copied = self.copy(from, to)?;
        if copied && from != to {
            self.delete_stored(from)?;
        }
        Ok(copied)
    }

    /// Does [`Transaction::update_ttl`] for a record of a collection.
    pub(crate) fn update_part_ttl(
        &mut self,
        part: PartKey<'_>,
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        self.with_record(part, |this, record| this.update_ttl(record, expires))
    }

    /// Gives a record another expiry, if it shows a value. Its value and its owner stay (rule 9).
    pub(crate) fn update_ttl(
        &mut self,
        record: &[u8],
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        // A proposed renewal carries no value, and the leader cannot tell that of a conflict.
        let is_put = self.start.is_proposal && self.conflict(record).is_some();
        let copy = |entry: EntryRef<'_>| {
            let owner = entry.owner();
            let kind = if is_put {
                ChangeKind::Put(Some(owner))
            } else {
                ChangeKind::UpdateTtl(owner, entry.original())
            };
            Some((Bytes::copied(entry.value?), kind))
        };
        // The meter has to grant the memory of a long value before it is copied.
        let found = self.record(record, |entry| {
            let size = entry?.value?.len();
            Some((size, entry.filter(|_| size <= MAX_UNCHARGED_COPY_BYTES).and_then(copy)))
        });
        let Some((size, short)) = found else { return Ok(()) };
        self.charge(0, size)?;
        let Some((value, kind)) = short.or_else(|| self.record(record, |entry| copy(entry?)))
        else {
            return Ok(());
        };
        self.write(record, kind, &value, expires)
    }

    /// Sets or clears the deadline of the collection under `key`, which had the lifetime `before`.
    pub(crate) fn put_ttl_record(
        &mut self,
        key: &[u8],
        before: Option<TtlRecord>,
        deadline: Option<Millis>,
    ) -> Result<(), TransactionError> {
        let after = before.unwrap_or_default().updated(self.start.now, deadline);
        self.put_part(PartKey::ttl(key), &after.to_bytes(), None)
    }
}

/// Returns true if a deadline lies ahead that would end the increments of another island.
fn may_expire_shards(found: &dyn Collection, now: Millis) -> bool {
    let deadline = found.ttl_record().and_then(TtlRecord::expires);
    found.of().is_none_or(|of| of == CollectionType::Counter) && deadline.is_some_and(|at| now < at)
}
