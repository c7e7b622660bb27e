//! Operations on keys of any type.

use crate::changes::Kind;
use crate::editor::Editor;
use crate::encoding::stream::copied;
use crate::encoding::{Bytes, CollectionType, Lifetime, PartKey, Role, Sum, Tally};
use crate::error::TransactionError;
use crate::meter::{LOOKUP, VISIT};
use crate::records::{Collection, Found, Member};
use crate::transaction::Transaction;
use crate::value::Value;
use std::ptr;
use std::time::SystemTime;
use tombolo_core::{EntryRef, Millis};

type Done<T = ()> = Result<T, TransactionError>;

/// Length of the longest value that is copied before the meter was asked for the memory, in bytes.
const UNANNOUNCED_COPY: usize = 4_096;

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
                let found = found.as_ref().map(Found::get).filter(|it| it.of().is_some())?;
                Some(found.lifetime().and_then(Lifetime::expires).filter(|at| now < *at))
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
    pub fn delete(&mut self, key: &[u8]) -> Done<bool> {
        if !self.start.rules.function_may_delete || self.conflict(key).is_none() {
            return self.delete_stored(key);
        }
        let was_unresolved = self.is_unresolved;
        let existed = self.exists(key);
        // If the function has failed, readers see the newest sibling, and a delete must still work.
        // A transaction that may not call the function has to run again where it may.
        if self.asks() {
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
    pub fn delete_stored(&mut self, key: &[u8]) -> Done<bool> {
        if self.is_reserved(key) {
            return Ok(false);
        }
        if self.has_sets() {
            return self.remove_objects(key);
        }
        self.charge_lookup(key)?;
        let had_members = self.remove_members(key)?;
        let had_string = self.read_to_replace(key);
        if had_string {
            self.write(key, Kind::Delete, &[], None)?;
        }
        Ok(had_string || had_members)
    }

    /// Inside [`Transaction::with_lease`], deletes only what the lease has written under `key`: its
    /// copies of the objects of a bag, or a string that belongs to it. Returns true if there was
    /// any. Without a lease, does [`Transaction::delete`].
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn delete_owned(&mut self, key: &[u8]) -> Done<bool> {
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
    pub(crate) fn make_way_for_string(&mut self, key: &[u8], lasts: bool) -> Done {
        let now = self.start.now;
        let facts = |it: &dyn Collection| (it.lifetime(), it.of(), may_expire_sums(it, now));
        let Some((lifetime, of, may_expire)) = self.read_collection(key, |it| it.map(facts)) else {
            return Ok(());
        };
        if of.is_some() {
            self.remove_members(key)?;
        }
        // The string of a clean-up may yield to a concurrent one, and a lifetime would not.
        if lasts && may_expire && !self.is_sparing() {
            self.put_lifetime(key, lifetime, None)?;
        }
        Ok(())
    }

    /// Removes the members of every type. Returns true if there were any.
    fn remove_members(&mut self, key: &[u8]) -> Done<bool> {
        let Some(found) = self.collection(key).filter(|found| found.of().is_some()) else {
            return Ok(false);
        };
        self.earn_for(key, Some(&*found));
        match found.tally().filter(|_| found.count() > self.start.few) {
            Some(tally) => self.clear_members(&*found, tally)?,
            None => found.entries().try_for_each(|it| self.remove_part(it.key(), it.entry()))?,
        }
        Ok(true)
    }

    /// Removes the members of a large collection by a clear marker (rule 15).
    fn clear_members(&mut self, found: &dyn Collection, tally: &Tally) -> Done {
        if !self.stage() {
            return Err(TransactionError::Halted);
        }
        // The marker cannot cover the later versions of a sum, nor writes that have no dot yet.
        let me = self.start.writer;
        if tally.may_need_resets(me) {
            self.charge(VISIT * found.count() as u64, 0)?;
            let sums = found.entries().filter(|part| part.role().is_sum());
            let mut shared = sums.filter(|sum| Sum::needs_reset(me, sum.key().name, sum.entry()));
            shared.try_for_each(|it| self.remove_part(it.key(), it.entry()))?;
        }
        for record in self.staged_members(found.key())? {
            self.write(&record, Kind::Delete, &[], None)?;
        }
        let name = tally.reach().to_bytes();
        if name.is_empty() {
            return Ok(());
        }
        self.put_part(PartKey { role: Role::Cleared, key: found.key(), name: &name }, &[], None)
    }

    /// Returns the records of the members and increments under `key` whose last change has a value.
    fn staged_members(&self, key: &[u8]) -> Done<Vec<Vec<u8>>> {
        let changes = self.changes().ok_or(TransactionError::ReadOnly)?;
        let mut records = Vec::new();
        for (part, change) in changes.of_collection(key, 0) {
            let is_member = change.kind.has_value() && !part.is_reset(&change.value);
            let record = (is_member && part.role.of().is_some()).then(|| part.to_bytes());
            let is_last =
                |record: &Vec<u8>| changes.last(record).is_some_and(|it| ptr::eq(it, change));
            records.extend(record.filter(is_last));
        }
        records.reverse();
        Ok(records)
    }

    /// Removes what this node has seen of a collection's record, which shows `entry`. Increments
    /// that its writer has added to a sum meanwhile stay.
    pub(crate) fn remove_part(&mut self, part: PartKey<'_>, entry: EntryRef<'_>) -> Done {
        // Without a clear marker, only a reset surely cancels a concurrent fold.
        let is_shared = part.role.is_sum()
            && (Sum::needs_reset(self.start.writer, part.name, entry)
                || entry.value.is_some_and(Sum::is_sealed));
        match entry.value.filter(|_| is_shared).and_then(Sum::parse) {
            Some(sum) => self.put_part(part, &sum.reset().to_bytes(), None),
            None => self.delete_part(part),
        }
    }

    /// Sets the expiry of whatever `key` holds, or removes the expiry. A time that has passed
    /// deletes the key. Does nothing if the key is missing.
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn set_expiry(&mut self, key: &[u8], expires: Option<SystemTime>) -> Done {
        self.set_deadline(key, self.stored_expiry(expires))
    }

    fn set_deadline(&mut self, key: &[u8], deadline: Option<Millis>) -> Done {
        if self.is_reserved(key) || deadline.is_some_and(|at| at <= self.start.now) {
            return self.delete_stored(key).map(drop);
        }
        if self.has_sets() {
            return self.renew_objects(key, deadline);
        }
        self.check_members(key)?;
        self.renew(key, deadline)?;
        let now = self.start.now;
        let facts = |it: &dyn Collection| (it.lifetime(), it.of(), may_expire_sums(it, now));
        let Some((lifetime, of, may_expire)) = self.read_collection(key, |it| it.map(facts)) else {
            return Ok(());
        };
        if of.is_some() || may_expire && self.exists(key) {
            self.put_lifetime(key, lifetime, deadline)?;
        }
        Ok(())
    }

    /// Copies the value and the expiry of `from` in place of whatever `to` holds. Returns false,
    /// and does nothing, if `from` is missing. Costs one write for each member.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn copy(&mut self, from: &[u8], to: &[u8]) -> Done<bool> {
        if from == to {
            return Ok(self.exists(from));
        }
        let (string, members) = self.whole_value(from, |value| match value {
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
    pub fn rename(&mut self, from: &[u8], to: &[u8]) -> Done<bool> {
        let copied = self.copy(from, to)?;
        if copied && from != to {
            self.delete_stored(from)?;
        }
        Ok(copied)
    }

    /// Does [`Transaction::renew`] for a record of a collection.
    pub(crate) fn renew_part(
        &mut self,
        part: PartKey<'_>,
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        self.with_record(part, |this, record| this.renew(record, expires))
    }

    /// Gives a record another expiry, if it shows a value. Its value and its owner stay (rule 9).
    pub(crate) fn renew(
        &mut self,
        record: &[u8],
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        // A proposed renewal carries no value, and the leader cannot tell that of a conflict.
        let is_put = self.start.is_proposal && self.conflict(record).is_some();
        let copy = |entry: EntryRef<'_>| {
            let owner = entry.owner();
            let kind =
                if is_put { Kind::Put(Some(owner)) } else { Kind::Renew(owner, entry.original()) };
            Some((Bytes::copied(entry.value?), kind))
        };
        // The meter has to grant the memory of a long value before it is copied.
        let found = self.record(record, |entry| {
            let size = entry?.value?.len();
            Some((size, entry.filter(|_| size <= UNANNOUNCED_COPY).and_then(copy)))
        });
        let Some((size, short)) = found else { return Ok(()) };
        self.charge(0, size)?;
        let Some((value, renewal)) = short.or_else(|| self.record(record, |entry| copy(entry?)))
        else {
            return Ok(());
        };
        self.write(record, renewal, &value, expires)
    }

    /// Sets or clears the deadline of the collection under `key`, which had the lifetime `before`.
    pub(crate) fn put_lifetime(
        &mut self,
        key: &[u8],
        before: Option<Lifetime>,
        deadline: Option<Millis>,
    ) -> Result<(), TransactionError> {
        let after = before.unwrap_or_default().renewed(self.start.now, deadline);
        self.put_part(PartKey::lifetime(key), &after.to_bytes(), None)
    }
}

/// Returns true if a deadline lies ahead that would end the increments of another island.
fn may_expire_sums(found: &dyn Collection, now: Millis) -> bool {
    let deadline = found.lifetime().and_then(Lifetime::expires);
    found.of().is_none_or(|of| of == CollectionType::Counter) && deadline.is_some_and(|at| now < at)
}
