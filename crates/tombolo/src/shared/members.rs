//! Collections in a transaction: hashes, sorted sets, sets, lists, and the increments of numbers.
//!
//! A key holds a string, or members of one type. A number that was increased is a string, too: its
//! value is what was set last, plus the increments since.

use super::transaction::{NewValue, Transaction, TransactionError};
use crate::clock::millis_at;
use crate::model::atomic::AtomicResult;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;
use tombolo_core::{Edit, Millis};
use tombolo_data::Member;
use tombolo_data::encoding::{CollectionType, PartKey, Place, RESERVED, Role, Sum, Total};
use tombolo_store::{Collection, Members};

/// The value of a number, and its expiry.
type Number = (Vec<u8>, Option<Millis>);

/// Collections that a transaction has read or changed.
#[derive(Default)]
pub(super) struct SeenCollections {
    /// The collections as the table had them when they were read first.
    pub(super) read: BTreeMap<Vec<u8>, Option<Arc<Collection>>>,
    /// Collections with the transaction's own writes.
    changed: BTreeMap<Vec<u8>, Arc<Collection>>,
}

impl SeenCollections {
    /// Applies a write of the transaction to the collection that the record belongs to.
    pub(super) fn apply(&mut self, record: &[u8], value: &NewValue, now: Millis) {
        if self.changed.is_empty() {
            return;
        }
        if let Some(part) = PartKey::parse(record)
            && let Some(collection) = self.changed.get_mut(part.key)
        {
            Arc::make_mut(collection).apply(part, value.entry(now), now);
        }
    }

    /// Forgets the transaction's own writes, which were rolled back.
    pub(super) fn forget_changes(&mut self) {
        self.changed.clear();
    }
}

impl Transaction {
    /// Returns the collection under `key`. `None` if it has no members, and no lifetime either.
    ///
    /// # Errors
    ///
    /// [`TransactionError::TooMany`].
    pub fn collection(&mut self, key: &[u8]) -> Result<Option<Arc<Collection>>, TransactionError> {
        let collections = self.table.records.collections();
        // Only unvalidated reads may take this shortcut. A validated read must be recorded even if
        // the table has no collections, because the first one may appear meanwhile.
        if self.is_unchecked() && collections.is_empty() && self.writes.is_empty() {
            return Ok(None);
        }
        if let Some(own) = self.collections.changed.get(key) {
            return Ok(Some(Arc::clone(own)));
        }
        let found = match self.collections.read.get(key) {
            Some(seen) => seen.clone(),
            None => collections.get(key, || self.now),
        };
        found.iter().for_each(|found| self.table.records.note_use_of(found));
        if !self.is_unchecked() && !self.collections.read.contains_key(key) {
            self.check_reads(self.collections.read.len())?;
            self.collections.read.insert(key.to_vec(), found.clone());
        }
        let mut own = None;
        for (part, value) in parts(&self.writes, key) {
            let own = own.get_or_insert_with(|| match &found {
                Some(found) => Arc::clone(found),
                None => Arc::new(Collection::new(key)),
            });
            Arc::make_mut(own).apply(part, value.entry(self.now), self.now);
        }
        if let Some(own) = &own {
            self.collections.changed.insert(key.to_vec(), Arc::clone(own));
        }
        Ok(own.or(found))
    }

    /// Does the same as [`RawTable::scan_collections`](crate::raw::RawTable::scan_collections). The
    /// collections that this transaction has changed come first.
    pub fn scan_collections(
        &mut self,
        cursor: u64,
        count: usize,
        mut see: impl FnMut(&Collection),
    ) -> u64 {
        // All collection records share a key prefix, so they are adjacent among the writes.
        let records = self.writes.range(RESERVED.to_vec()..).map(|(record, _)| record);
        let parts = records.map_while(|record| PartKey::parse(record));
        let changed: BTreeSet<Vec<u8>> = parts.map(|part| part.key.to_vec()).collect();
        for key in changed.iter().filter(|_| cursor == 0) {
            let has_string = self.is_set(key);
            let found = self.collection(key).ok().flatten();
            let shown = found.filter(|it| it.members().is_some() && has_string == Ok(false));
            shown.iter().for_each(|found| see(found));
        }
        self.table.scan_collections(cursor, count, self.now, |found| {
            if !changed.contains(found.key()) {
                see(found);
            }
        })
    }

    /// Returns true if every collection that the transaction read is still the same at `now`.
    pub(super) fn collections_are_current(&self, now: Millis) -> bool {
        let current = |key: &[u8]| self.table.records.collections().get(key, || now);
        self.collections.read.iter().all(|(key, seen)| match (seen, current(key)) {
            (None, None) => true,
            (Some(seen), Some(current)) => seen.is_same(&current),
            _ => false,
        })
    }

    /// Returns the value and the expiry of a number that has increments. `None` if `key` has none:
    /// then its record alone counts.
    pub(super) fn number(&mut self, key: &[u8]) -> Result<Option<Number>, TransactionError> {
        let Some(found) = self.collection(key)? else { return Ok(None) };
        let Some(sums) = found.members().filter(|it| it.of() == CollectionType::Counter) else {
            return Ok(None);
        };
        let set = self.show_record(key, |entry| {
            entry.map(|entry| (entry.value.map(<[u8]>::to_vec), entry.expires))
        })?;
        let expires = set.as_ref().map_or(found.expires().map(millis_at), |(_, expires)| *expires);
        let set = set.and_then(|(value, _)| value);
        Ok(Some((sums.count(set.as_deref()), expires)))
    }

    /// Returns true if `key` holds a string that was set. Such a string hides any members under the
    /// same key.
    ///
    /// # Errors
    ///
    /// [`TransactionError::TooMany`].
    pub fn is_set(&mut self, key: &[u8]) -> Result<bool, TransactionError> {
        self.show_record(key, |entry| entry.is_some())
    }

    /// Returns the increment that an operation makes, if the increments of several islands add up
    /// in this table.
    pub(super) fn increment(&self, edit: &Edit) -> Option<Total> {
        let by = match edit {
            Edit::Add(by) => Total { whole: (*by).into(), part: 0.0 },
            Edit::AddFloat(by) => Total { whole: 0, part: *by },
            _ => return None,
        };
        self.table.takes_collections().then_some(by)
    }

    /// Adds to the number that the string under `key` holds. The caller must have checked that the
    /// string is a number, and that `sum` is the new one.
    pub(super) fn add(
        &mut self,
        key: &[u8],
        by: Total,
        sum: Option<Arc<[u8]>>,
    ) -> Result<AtomicResult, TransactionError> {
        let found = self.collection(key)?;
        // The string may hide members of another type until they are deleted.
        let sums = found.as_ref().filter(|found| found.is_number()).and_then(|it| it.members());
        if sums.is_none() {
            // The increments must expire together with the string that they are added to.
            let set = self.show_record(key, |entry| entry.map(|entry| entry.expires))?;
            let expires = set.flatten();
            if expires.is_some() || found.as_ref().is_some_and(|it| it.has_lifetime()) {
                self.put_lifetime(key, expires)?;
            }
        }
        let seen = sums.into_iter().flat_map(Members::iter);
        let seen = seen.filter_map(|sum| Some((sum.name(), Sum::parse(sum.value())?)));
        self.add_to_own_sum(PartKey::member(CollectionType::Counter, key, b""), seen, by, None)?;
        if by.part == 0.0 {
            return Ok(AtomicResult::Done(sum));
        }
        // Read the sum back, because its last digit depends on the order in which floats are added.
        let value = self.number(key)?.map(|(value, _)| value.into());
        Ok(AtomicResult::Done(value))
    }

    /// Returns a member of a collection, unless its own expiry has passed.
    pub fn member<'m>(&self, members: &'m Members, name: &[u8]) -> Option<Member<'m>> {
        members.get(name).filter(|member| self.shows(member))
    }

    /// Returns true if a member's own expiry has not passed.
    pub fn shows(&self, member: &Member<'_>) -> bool {
        member.is_visible(self.now())
    }

    /// Writes a member. It replaces the one in `members` that has the same name.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn put_member(
        &mut self,
        members: &Members,
        part: PartKey<'_>,
        value: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<(), TransactionError> {
        self.reset_member(members, part)?;
        self.put_part(part, value, expires)
    }

    /// Sets the expiry of a member, or removes the expiry. Its increments stay increments, so that
    /// those of another island are still added.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn expire_member(
        &mut self,
        members: &Members,
        part: PartKey<'_>,
        expires: Option<SystemTime>,
    ) -> Result<(), TransactionError> {
        for (name, sum) in members.increments(part.name) {
            let record = PartKey::increments(members.of(), part.key, name);
            self.put_part(record, &sum.to_bytes(), expires)?;
        }
        let is_set = members.set_value(part.name).is_some();
        if is_set { self.renew(&part.to_bytes(), expires.map(millis_at)) } else { Ok(()) }
    }

    /// Deletes a member. Returns true if it was there.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn remove_member(
        &mut self,
        members: &Members,
        part: PartKey<'_>,
    ) -> Result<bool, TransactionError> {
        let was_there = self.member(members, part.name).is_some();
        if members.get(part.name).is_some() {
            self.reset_member(members, part)?;
            self.remove_part(part, None)?;
        }
        Ok(was_there)
    }

    /// Resets the increments of a member.
    fn reset_member(
        &mut self,
        members: &Members,
        part: PartKey<'_>,
    ) -> Result<(), TransactionError> {
        for (name, sum) in members.increments(part.name) {
            self.remove_part(PartKey::increments(members.of(), part.key, name), Some(sum))?;
        }
        Ok(())
    }

    /// Adds to the number that a member of a hash or sorted set holds. Returns the new value. The
    /// caller must have checked that both are numbers.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn add_to_member(
        &mut self,
        members: &Members,
        part: PartKey<'_>,
        by: Total,
    ) -> Result<Vec<u8>, TransactionError> {
        // A lifetime record is not a member, so there is no number to add to.
        let Some(of) = part.role.of() else { return Ok(Vec::new()) };
        let present = self.member(members, part.name);
        let expires = present.and_then(Member::expires);
        let mut seen = members;
        if present.is_none() {
            // The remains of a member that has expired and is not swept yet must not count.
            self.remove_member(members, part)?;
            seen = Members::none();
        }
        let sum = PartKey::increments(of, part.key, part.name);
        self.add_to_own_sum(sum, seen.increments(part.name), by, expires)?;
        Ok(seen.value_after(of, part.name, by))
    }

    /// Adds to the sum that this process keeps for a number.
    fn add_to_own_sum<'s>(
        &mut self,
        number: PartKey<'_>,
        seen: impl Iterator<Item = (&'s [u8], Sum)>,
        by: Total,
        expires: Option<SystemTime>,
    ) -> Result<(), TransactionError> {
        let (name, sum) = Sum::add(number.name, seen, self.adder, unique(), by);
        self.put_part(PartKey { name: &name, ..number }, &sum.to_bytes(), expires)
    }

    /// Writes a record of a collection.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn put_part(
        &mut self,
        part: PartKey<'_>,
        value: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<(), TransactionError> {
        if !self.table.takes_collections() {
            return Err(TransactionError::OnlyStrings);
        }
        self.write(&part.to_bytes(), Some(value.into()), expires.map(millis_at))
    }

    /// Deletes a record of a collection. If the record holds increments, only those that this node
    /// has seen are removed.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn remove_part(
        &mut self,
        part: PartKey<'_>,
        increments: Option<Sum>,
    ) -> Result<(), TransactionError> {
        let reset = increments.map(|sum| sum.reset().to_bytes().into());
        self.write(&part.to_bytes(), reset, None)
    }

    /// Removes the members of every type under `key`. Returns true if there were any.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn remove_members(&mut self, key: &[u8]) -> Result<bool, TransactionError> {
        let Some(found) = self.collection(key)? else { return Ok(false) };
        for (part, sum) in found.records() {
            self.remove_part(part, sum)?;
        }
        Ok(found.members().is_some())
    }

    /// Sets the expiry of whatever `key` holds, or removes the expiry.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn set_expiry(
        &mut self,
        key: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<(), TransactionError> {
        let expires = expires.map(millis_at);
        self.renew(key, expires)?;
        match self.collection(key)? {
            Some(found) if found.members().is_some() => self.put_lifetime(key, expires),
            _ => Ok(()),
        }
    }

    /// Starts a new collection under `key`, if the key has no members. The members that the
    /// transaction adds then do not expire with an earlier collection.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn begin_collection(&mut self, key: &[u8]) -> Result<(), TransactionError> {
        match self.collection(key)? {
            // Write a new lifetime even if the old one has ended: another island may have renewed
            // it.
            Some(found) if found.members().is_none() && found.lifetime().is_some() => {
                self.put_lifetime(key, None)
            }
            _ => Ok(()),
        }
    }

    /// Confirms that the collection under `key` has expired. From then on only an earlier renewal
    /// from another island brings it back, and its records may be deleted. Does nothing if the
    /// collection has no expiry, or if the expiry has not passed.
    ///
    /// Call this only on the leader, and only once the expiry has passed on every node's clock.
    ///
    /// # Errors
    ///
    /// [`TransactionError`].
    pub fn end_lifetime(&mut self, key: &[u8]) -> Result<(), TransactionError> {
        match self.collection(key)?.and_then(|found| found.lifetime()) {
            Some(lifetime) if lifetime.deadline <= self.now => {
                self.put_part(PartKey::lifetime(key), &lifetime.ended().to_bytes(), None)
            }
            _ => Ok(()),
        }
    }

    fn put_lifetime(
        &mut self,
        key: &[u8],
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        let before = self.collection(key)?.and_then(|found| found.lifetime());
        let after = before.unwrap_or_default().renewed(self.now, expires);
        self.put_part(PartKey::lifetime(key), &after.to_bytes(), None)
    }

    /// Returns the name of an element that is pushed to a list. `end` is the name of the present
    /// element at that end.
    pub fn pushed_name(&self, end: Option<&[u8]>, right: bool) -> Vec<u8> {
        Place::pushed(end, self.table.me, unique(), right)
    }

    /// Returns the name of an element that is inserted into a list right after the element
    /// `before`. `next` is the element that currently follows `before`.
    pub fn inserted_name(&self, before: &[u8], next: Option<&[u8]>) -> Vec<u8> {
        // Another process may have used greater numbers than this one.
        LAST_UNIQUE.fetch_max(Place::latest_behind(before, next), Ordering::Relaxed);
        Place::behind(before, self.table.me, unique())
    }
}

/// Returns the writes to records of the collection under `key`.
fn parts<'w>(
    writes: &'w BTreeMap<Vec<u8>, NewValue>,
    key: &[u8],
) -> impl Iterator<Item = (PartKey<'w>, &'w NewValue)> {
    let has_parts = writes.range(RESERVED.to_vec()..).next().is_some();
    let roles = Role::ALL.into_iter().filter(move |_| has_parts);
    roles.flat_map(move |role| {
        let first = PartKey { role, key, name: b"" }.to_bytes();
        let from = writes.range(first.clone()..);
        let own = from.take_while(move |(record, _)| record.starts_with(&first));
        own.filter_map(|(record, value)| Some((PartKey::parse(record)?, value)))
    })
}

/// The number that [`unique`] returned last.
static LAST_UNIQUE: AtomicU64 = AtomicU64::new(0);

/// Returns a number that is greater than all that this process has used before.
pub(super) fn unique() -> u64 {
    LAST_UNIQUE.fetch_add(1, Ordering::Relaxed) + 1
}
