//! Operations on keys of any type.

use crate::editor::Editor;
use crate::encoding::{CollectionType, PartKey, Sum};
use crate::error::TransactionError;
use crate::time::millis_at;
use crate::transaction::{Start, Transaction};
use crate::value::Value;
use crate::writes::Kind;
use std::{collections::BTreeSet, time::SystemTime};
use tombolo_core::{EntryRef, Millis};

type Done<T = ()> = Result<T, TransactionError>;

/// Number of keys that one step of a walk over all keys asks for.
const STEP: usize = 1_024;

/// Number of keys up to which they are counted one by one.
const COUNTED: usize = 4_096;

/// Number of random keys that are tried before one is searched for.
const DRAWS: usize = 16;

impl Transaction<'_> {
    /// Returns true if `key` holds a value.
    pub fn exists(&mut self, key: &[u8]) -> bool {
        self.value(key, |value| !value.is_missing())
    }

    /// Deletes a key, whatever it holds. Returns true if it held something. Costs one write for
    /// each member.
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn delete(&mut self, key: &[u8]) -> Done<bool> {
        if self.is_reserved(key) {
            return Ok(false);
        }
        let had_members = self.remove_members(key)?;
        let had_string = self.record(key, |entry| entry.is_some());
        if had_string {
            self.write(key, Kind::Delete, &[], None)?;
        }
        Ok(had_string || had_members)
    }

    /// Removes the members of every type under `key`. Returns true if there were any.
    #[inline]
    pub(crate) fn remove_members(&mut self, key: &[u8]) -> Done<bool> {
        let Some(found) = self.collection(key).filter(|found| found.of().is_some()) else {
            return Ok(false);
        };
        found.entries().try_for_each(|(part, entry)| self.remove_part(part, entry))?;
        Ok(true)
    }

    /// Removes what this node has seen of a collection's record, which shows `entry`. Increments
    /// that its writer has added to a sum meanwhile stay.
    pub(crate) fn remove_part(&mut self, part: PartKey<'_>, entry: EntryRef<'_>) -> Done {
        let is_shared = part.role.is_sum() && Sum::needs_reset(self.start.writer, part.name, entry);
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
        self.set_deadline(key, expires.map(millis_at))
    }

    fn set_deadline(&mut self, key: &[u8], deadline: Option<Millis>) -> Done {
        if self.is_reserved(key) || deadline.is_some_and(|at| at <= self.start.now) {
            return self.delete(key).map(drop);
        }
        self.renew(key, deadline)?;
        match self.collection(key).filter(|found| found.of().is_some()) {
            Some(found) => self.put_lifetime(key, Some(&*found), deadline),
            None => Ok(()),
        }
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
        let (string, members) = self.value(from, |value| match value {
            Value::String(text) => (Some((text.bytes().to_vec(), text.expires())), None),
            other => (None, other.members()),
        });
        if let Some((bytes, expires)) = string {
            return self.put(to, &bytes, expires).map(|()| true);
        }
        let Some(members) = members else { return Ok(false) };
        self.delete(to)?;
        let mut copy = Editor::open(self, to, members.of())?;
        if members.of() == CollectionType::List {
            copy.push(crate::list::End::Right, members.iter().map(|member| member.value()))?;
        } else {
            for member in members.by_age() {
                copy.put(member.name(), member.value(), member.expires)?;
            }
        }
        drop(copy);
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
            self.delete(from)?;
        }
        Ok(copied)
    }

    /// Continues a scan of the keys at `cursor`, or starts one at 0. Passes about `count` keys to
    /// `see`, and returns the next cursor, which is 0 at the end and valid on every node.
    ///
    /// A key that keeps its type throughout a scan is passed at least once. No commit validates a
    /// scan: a key that another writer adds meanwhile may be missing.
    pub fn scan(&mut self, cursor: u64, count: usize, mut see: impl FnMut(&[u8])) -> u64 {
        // Written keys come first and all at once, because no cursor can point at a new key.
        let written = if cursor == 0 { self.written_keys() } else { BTreeSet::new() };
        for key in &written {
            if self.exists(key) {
                see(key);
            }
        }
        let mut left = count;
        let mut stored = self.as_stored();
        let Transaction { records, start, ref writes, .. } = *self;
        let is_written = |key: &[u8]| writes.as_ref().is_some_and(|writes| writes.concern(key));
        // The lowest bit of a cursor says that the scan is past the collections.
        let mut from = cursor >> 1;
        if cursor & 1 == 0 && start.rules.has_collections {
            from = records.scan_collections(from, count, &mut |found| {
                let key = found.key();
                let has_string = stored.record(key, |entry| entry.is_some());
                if !has_string && !is_written(key) && stored.exists(key) {
                    left = left.saturating_sub(1);
                    see(key);
                }
            });
            if from > 0 || left == 0 {
                return from << 1 | u64::from(from == 0);
            }
        }
        let next = records.scan_strings(from, left, start.now, &mut |key| {
            if !is_written(key) {
                see(key);
            }
        });
        if next == 0 { 0 } else { next << 1 | 1 }
    }

    /// Passes every key to `see`. Takes time in proportion to the size of the table.
    pub fn for_each_key(&mut self, mut see: impl FnMut(&[u8])) {
        let mut cursor = self.scan(0, STEP, &mut see);
        while cursor > 0 {
            cursor = self.scan(cursor, STEP, &mut see);
        }
    }

    /// Returns a random key, if there is any.
    pub fn random_key(&mut self) -> Option<Box<[u8]>> {
        for _ in 0..DRAWS {
            let drawn = self.records.any_key(self.random(), self.start.now);
            if let Some(key) = drawn.filter(|key| self.exists(key)) {
                return Some(key);
            }
        }
        let mut found = None;
        let mut cursor = self.scan(0, 1, |key| found = Some(key.into()));
        while found.is_none() && cursor > 0 {
            cursor = self.scan(cursor, 1, |key| found = Some(key.into()));
        }
        found
    }

    /// Deletes every key.
    ///
    /// # Errors
    ///
    /// [`TransactionError::ReadOnly`].
    pub fn clear(&mut self) -> Done {
        let mut keys: Vec<Box<[u8]>> = Vec::new();
        self.for_each_key(|key| keys.push(key.into()));
        keys.into_iter().try_for_each(|key| self.delete(&key).map(drop))
    }

    /// Returns the number of keys. Among more than some thousand, one that has expired counts until
    /// it is removed, as in Redis.
    pub fn keys(&mut self) -> usize {
        let mut keys = self.records.keys();
        if keys <= COUNTED {
            keys = 0;
            self.for_each_key(|_| keys += 1);
            return keys;
        }
        let mut stored = self.as_stored();
        for key in self.written_keys() {
            keys += usize::from(self.exists(&key));
            keys = keys.saturating_sub(stored.exists(&key).into());
        }
        keys
    }

    /// The keys, as users know them, that this transaction has written to.
    fn written_keys(&self) -> BTreeSet<Box<[u8]>> {
        let Some(writes) = &self.writes else { return Default::default() };
        let records = writes.iter().map(|(record, _)| record);
        let strings = records.filter(|record| !self.is_reserved(record));
        strings.chain(writes.collections()).map(Box::from).collect()
    }
}

impl<'a> Transaction<'a> {
    /// A transaction that sees the table at the same time, without the writes of this one.
    fn as_stored(&self) -> Transaction<'a> {
        Transaction::new(self.records, Start::reading(self.start.rules, self.start.now, 0))
    }
}
