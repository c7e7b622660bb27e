//! Bags: tables in which a key has any number of distinct values, called *objects*.
//!
//! Each object is a record of its own (rule "Bags"). Its key in the store is a *composite key*: the
//! bag's key, followed by the object's identity. So if node A adds `red` to `colours` while node B
//! adds `blue`, they write different records, and there is no conflict. The store keeps composite
//! keys sorted, so that the objects of one key lie together.
//!
//! Normally an object is its own identity. If the table's policy names a *secondary key*, the
//! identity is that field of the object, and the entire object is stored as the record's value.

use super::RawTable;
use super::read::RawRecord;
use crate::acknowledgement::Receipt;
use crate::clock::now;
use crate::error::WriteError;
use std::borrow::Cow;
use std::ops::{Bound, ControlFlow};
use std::time::SystemTime;
use tombolo_core::Kind;
use tombolo_data::encoding::composite;

impl RawTable {
    /// Adds `object` to the values of `key` in a bag, a table in which a key has any number of
    /// distinct values (*objects*). Equal objects are stored once. Adding an object that already
    /// exists is still a write, so that a concurrent delete on another node does not remove it.
    ///
    /// With the policy `last_version(FIELD,per=FIELD)`, the field after `per=` is the *secondary
    /// key*. Objects that agree in that field are versions of one object, and the bag keeps only
    /// one of them. If one writer had seen the other's object, the later write stays. If the writes
    /// were concurrent, the object with the greater value in the first `FIELD` stays.
    ///
    /// # Errors
    ///
    /// After any [`WriteError`], nothing has changed.
    pub fn insert_object(
        &self,
        key: &[u8],
        object: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<Receipt, WriteError> {
        self.must_be_bag()?;
        self.check_encoding(key, object)?;
        let (composite, value) = self.record_of_object(key, object);
        self.put_record(&composite, value, expires)
    }

    /// Adds several pairs of key and object in their order, and takes the lock only once. If one
    /// cannot be added, none is. Unlike [`RawTable::insert_object`], this does not check their
    /// encoding.
    pub fn add_many<'o>(
        &self,
        objects: impl Iterator<Item = (&'o [u8], &'o [u8])>,
        expires: Option<SystemTime>,
    ) -> Result<Option<Receipt>, WriteError> {
        self.must_be_bag()?;
        let stored: Vec<_> =
            objects.map(|(key, object)| self.record_of_object(key, object)).collect();
        let records: Vec<_> = stored.iter().map(|(key, value)| (&key[..], *value)).collect();
        self.put_records(&records, expires)
    }

    /// Deletes one object of a bag. Returns `None`, and sends nothing, if the object is not there.
    ///
    /// # Errors
    ///
    /// After any [`WriteError`], nothing has changed.
    pub fn remove_object(&self, key: &[u8], object: &[u8]) -> Result<Option<Receipt>, WriteError> {
        self.batch().remove_object(key, object).write()
    }

    /// Deletes all objects of a key that this node currently sees. Returns the receipt of the last
    /// delete.
    pub(crate) fn remove_objects(&self, key: &[u8]) -> Result<Option<Receipt>, WriteError> {
        let composites = self.composites(key);
        if composites.is_empty() {
            return Ok(None);
        }
        self.put_strings(composites.iter().map(|composite| (&composite[..], None)), None)
    }

    /// Calls `visit` with every value (*object*) that `key` has in a bag. The objects come in the
    /// order of their bytes, or of their [secondary key](RawTable::has_secondary_key) if the bag
    /// has one. It takes no lock. Does nothing if the table is not a bag.
    pub fn for_objects(&self, key: &[u8], mut visit: impl FnMut(&[u8])) {
        let has_secondary_key = self.has_secondary_key();
        self.walk_key(key, |composite, value| {
            if let Some((_, identity)) = composite::decode(composite) {
                visit(if has_secondary_key { value } else { identity });
            }
            ControlFlow::Continue(())
        });
    }

    /// Returns the size of an object's record in bytes, key and value together.
    #[inline]
    pub fn object_size(&self, key: &[u8], object: &[u8]) -> usize {
        let (composite, value) = self.record_of_object(key, object);
        composite.len() + value.len()
    }

    /// Returns the number of values (*objects*) that `key` has in a bag, without expired or hidden
    /// ones.
    #[inline]
    pub fn count_objects(&self, key: &[u8]) -> usize {
        let bag = tombolo_data::Records::bag(self.records(), &mut |_| true);
        bag.and_then(|bag| bag.objects(key, now())).map_or(0, |objects| objects.count())
    }

    /// Returns the expiry of an object of a bag. `None` if the object is not there or does not
    /// expire.
    #[inline]
    pub fn object_expires(&self, key: &[u8], object: &[u8]) -> Option<SystemTime> {
        let (composite, value) = self.record_of_object(key, object);
        self.read(&composite, |record| record.filter(|record| record.value == value)?.expires)
    }

    /// Returns true if the table is a bag whose conflict policy names a *secondary key*: a field
    /// that identifies each object, such as a device id. A key then has at most one object for each
    /// value of that field. Otherwise objects are identified by all their bytes.
    #[inline]
    pub fn has_secondary_key(&self) -> bool {
        self.conflict_resolver().objects.0.is_some()
    }

    /// Returns all values (*objects*) that `key` has in a bag.
    pub fn objects(&self, key: &[u8]) -> Vec<Vec<u8>> {
        let mut objects = Vec::new();
        self.for_objects(key, |object| objects.push(object.to_vec()));
        objects
    }

    /// True if the key of a bag has the object.
    pub fn contains_object(&self, key: &[u8], object: &[u8]) -> bool {
        let (composite, value) = self.record_of_object(key, object);
        self.kind() == Kind::Bag
            && self.records().read(&composite, now, |entry| {
                entry.is_some_and(|entry| entry.value == Some(value))
            })
    }

    /// Splits a record of a bag, as [`scan`](RawTable::scan) shows it, into its key and its object.
    /// Returns `None` if the table is not a bag.
    pub fn object_at<'r>(
        &self,
        stored_key: &'r [u8],
        record: RawRecord<'r>,
    ) -> Option<(Cow<'r, [u8]>, &'r [u8])> {
        if self.kind() != Kind::Bag {
            return None;
        }
        let (key, identity) = composite::decode(stored_key)?;
        Some((key, if self.has_secondary_key() { record.value } else { identity }))
    }

    /// Returns the stored key and value of the record for one object of a bag. The stored key is a
    /// *composite key*: `key`, followed by the object or by the field that identifies it.
    pub fn record_of_object<'o>(&self, key: &[u8], object: &'o [u8]) -> (Vec<u8>, &'o [u8]) {
        self.conflict_resolver().objects.record_of(key, object)
    }

    /// Returns the keys under which the store keeps the objects of `key`, one for each object, in
    /// order.
    pub(crate) fn composites(&self, key: &[u8]) -> Vec<Vec<u8>> {
        let mut composites = Vec::new();
        self.walk_key(key, |composite, _| {
            composites.push(composite.to_vec());
            ControlFlow::Continue(())
        });
        composites
    }

    /// Calls `visit` with the stored key and value of each record that contains an object of `key`,
    /// until `visit` returns `Break`.
    fn walk_key(&self, key: &[u8], mut visit: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>) {
        if self.kind() != Kind::Bag {
            return;
        }
        let mut prefix = Vec::with_capacity(key.len() + 2);
        composite::prefix(&mut prefix, key);
        let upper = composite::upper(&prefix);
        let to = upper.as_ref().map(Vec::as_slice);
        self.in_order(Bound::Included(&prefix), to, false, |composite, record| {
            visit(composite, record.value)
        });
    }
}
