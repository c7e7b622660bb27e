//! A bag, as a table of sets (rule 11).
//!
//! Each object is a record with an expiry and an owner of its own. Operations on one member cost a
//! lookup. All others walk the objects of their key, and no commit validates such a walk.

use crate::encoding::{CollectionType::Set, Lifetime, Objects, PartKey, RESERVED, composite};
use crate::error::TransactionError;
use crate::members::Members;
use crate::meter::{LOOKUP, WRITE};
use crate::records::each_object;
use crate::transaction::Transaction;
use crate::writes::{Kind, Write};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use tombolo_core::{Dot, Entry, EntryRef, Incarnation, LeaseId, Mark, Millis, Stamp};
use xxhash_rust::xxh3::xxh3_64;

type Done<T = ()> = Result<T, TransactionError>;

/// Number of pages in which a scan passes a large bag, or a large key of one. Each costs a walk.
pub(crate) const PAGES: usize = 16;

fn prefix_of(key: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::new();
    composite::prefix(&mut prefix, key);
    prefix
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

    fn form(&self) -> Objects {
        self.records.objects().unwrap_or(Objects(None))
    }

    /// Returns the records of a key's objects. Stops after the first stored one unless `wants_all`.
    fn objects(&mut self, key: &[u8], wants_all: bool) -> BTreeMap<Vec<u8>, Entry> {
        let now = self.start.now;
        let prefix = prefix_of(key);
        self.earn_for_bag();
        let writes = self.writes.as_deref();
        let _ = self.charge(LOOKUP + self.written() as u64, key.len());
        let own = writes.iter().flat_map(|it| it.iter()).filter(|it| it.0.starts_with(&prefix));
        let own = own.filter_map(|(record, _)| {
            let entry = writes?.entry(record)?.filter(|entry| entry.is_visible(now))?;
            Some((record.to_vec(), entry.to_entry()))
        });
        let mut all: BTreeMap<_, _> = own.collect();
        each_object(self.records, key, now, &mut |record, entry| {
            if writes.is_none_or(|writes| writes.get(record).is_none()) {
                all.insert(record.to_vec(), entry.to_entry());
            }
            let size = record.len() + entry.value.map_or(0, <[u8]>::len);
            match self.charge(WRITE, 2 * size).is_ok() && (wants_all || all.is_empty()) {
                true => ControlFlow::Continue(()),
                false => ControlFlow::Break(()),
            }
        });
        all
    }

    /// Raises a proportional allowance by the size of the table: a key does not know its own.
    fn earn_for_bag(&mut self) {
        let records = self.records;
        self.earn_once(&RESERVED, || (2 * records.keys(), 2 * records.bytes()));
    }

    pub(crate) fn has_objects(&mut self, key: &[u8]) -> bool {
        !self.objects(key, false).is_empty()
    }

    /// Returns a copy of a key's objects, as a set that expires with the last of them.
    pub(crate) fn bag_members(&mut self, key: &[u8]) -> Members {
        let now = self.start.now;
        let form = self.form();
        let start = prefix_of(key).len();
        let objects = self.objects(key, true);
        let mut set = self.records.new_collection(key);
        for ((record, entry), position) in objects.iter().zip(0..) {
            let object = form.object(&record[start..], entry.value.as_deref().unwrap_or_default());
            let value = Set.stored(position, &[]);
            let entry = EntryRef { value: Some(&value), expires: None, ..self.stand_in() };
            set = set.with(PartKey::member(Set, key, object), Some(entry), now);
        }
        let last = objects.values().try_fold(now, |last, it| Some(last.max(it.expires?)));
        if let Some(deadline) = last.filter(|last| *last > now) {
            let lifetime = Lifetime::default().renewed(now, Some(deadline)).to_bytes();
            let entry = EntryRef { value: Some(&lifetime), ..self.stand_in() };
            set = set.with(PartKey::lifetime(key), Some(entry), now);
        }
        let mut members = Members::new(Set, set.of().map(|_| set), now, self.offset());
        members.meter.clone_from(&self.meter);
        members
    }

    /// An event for a record that is in no table.
    fn stand_in(&self) -> EntryRef<'static> {
        let dot = Dot { origin: self.start.writer, seq: 1 };
        let stamp = Stamp(self.start.now.0 << 16);
        EntryRef { dot, stamp, mark: Mark::default(), expires: None, value: None }
    }

    /// Returns true if the key of a bag has an object.
    pub(crate) fn has_object(&mut self, key: &[u8], object: &[u8]) -> Done<bool> {
        self.charge(LOOKUP, key.len() + object.len())?;
        let (record, value) = self.form().place(key, object);
        Ok(self.record(&record, |entry| entry.is_some_and(|it| it.value == Some(value))))
    }

    /// Writes an object, also one that is there: that renews it. Returns true if it is new.
    pub(crate) fn add_object(&mut self, key: &[u8], object: &[u8]) -> Done<bool> {
        let is_new = !self.has_object(key, object)?;
        let (record, value) = self.form().place(key, object);
        self.put_copy(&record, self.owner(), value, None).map(|()| is_new)
    }

    /// Writes one owner's copy of an object, and keeps those of others.
    fn put_copy(
        &mut self,
        record: &[u8],
        owner: Option<Incarnation>,
        value: &[u8],
        expires: Option<Millis>,
    ) -> Done {
        let before = self.written_copies(record);
        self.charge(LOOKUP * before.len() as u64, 0)?;
        self.write(record, Kind::Put(owner), value, expires)?;
        if let Some(writes) = self.writes.as_mut().filter(|_| !before.is_empty()) {
            writes.keep_copies(record, before);
        }
        Ok(())
    }

    fn written_copies(&self, record: &[u8]) -> Vec<Write> {
        let writes = self.writes.as_ref().filter(|_| self.records.owners().is_some());
        writes.map_or_else(Vec::new, |writes| writes.copies(record))
    }

    /// Returns the owners that have a visible copy of an object.
    fn holders(&self, record: &[u8], object: &Entry) -> BTreeSet<Option<Incarnation>> {
        let written = self.written_copies(record);
        let mut all: BTreeSet<_> = written.iter().filter_map(Write::copy_of).collect();
        let is_deleted = written.first().is_some_and(|it| it.copy_of().is_none());
        if let Some(up) = self.records.owners().filter(|_| !is_deleted) {
            self.records.entries(record, &mut |it| {
                let is_copy = it.value == object.value.as_deref() && it.is_visible(self.start.now);
                if is_copy && up.binary_search(&it.owner()).is_ok() {
                    all.insert(Some(it.owner()));
                }
            });
        }
        all
    }

    pub(crate) fn remove_object(&mut self, key: &[u8], object: &[u8]) -> Done<bool> {
        let is_there = self.has_object(key, object)?;
        if is_there {
            self.write(&self.form().place(key, object).0, Kind::Delete, &[], None)?;
        }
        Ok(is_there)
    }

    /// Removes all objects of a key. Returns true if there were any.
    pub(crate) fn remove_objects(&mut self, key: &[u8]) -> Done<bool> {
        let objects = self.objects(key, true);
        objects.keys().try_for_each(|record| self.write(record, Kind::Delete, &[], None))?;
        Ok(!objects.is_empty())
    }

    /// Removes the objects of all keys.
    pub(crate) fn clear_bag(&mut self) -> Done {
        self.earn_for_bag();
        let written = self.writes.iter().flat_map(|writes| writes.iter());
        let mut all: Vec<_> = written.map(|(record, _)| record.to_vec()).collect();
        all.retain(|record| !record.starts_with(&LeaseId::RECORDS));
        self.records.ascend([Bound::Unbounded; 2], self.start.now, &mut |record, _| {
            all.push(record.to_vec());
            match self.charge(LOOKUP, record.len()) {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            }
        });
        all.iter().try_for_each(|record| self.write(record, Kind::Delete, &[], None))
    }

    /// Gives all present objects of a key an expiry.
    pub(crate) fn renew_objects(&mut self, key: &[u8], expires: Option<Millis>) -> Done {
        for (record, object) in self.objects(key, true) {
            let holders = self.holders(&record, &object);
            // A renewal replaces all copies.
            if holders.len() < 2 && self.written_copies(&record).is_empty() {
                self.renew(&record, expires)?;
                continue;
            }
            let value = object.value.as_deref().unwrap_or_default();
            holders.into_iter().try_for_each(|it| self.put_copy(&record, it, value, expires))?;
        }
        Ok(())
    }

    /// Returns the keys of a bag. Costs a search for each.
    pub(crate) fn bag_keys(&mut self) -> BTreeSet<Vec<u8>> {
        let key_of = |record: &[u8]| Some(composite::decode(record)?.0.into_owned());
        let mut keys = BTreeSet::new();
        let mut from = Bound::Included(Vec::new());
        self.earn_for_bag();
        while from != Bound::Unbounded && self.charge(LOOKUP, 0).is_ok() {
            let mut next = None;
            let bounds = [from.as_ref().map(Vec::as_slice), Bound::Unbounded];
            self.records.ascend(bounds, self.start.now, &mut |record, _| {
                next = key_of(record);
                if next.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            from = match next.as_ref().map(|key| composite::upper(&prefix_of(key))) {
                Some(Bound::Excluded(behind)) => Bound::Included(behind),
                _ => Bound::Unbounded,
            };
            keys.extend(next.filter(|key| self.charge(0, key.len()).is_ok()));
        }
        let written = self.writes.iter().flat_map(|writes| writes.iter());
        for key in written.filter_map(|(record, _)| key_of(record)).collect::<BTreeSet<_>>() {
            keys.remove(&key);
            keys.extend(self.has_objects(&key).then_some(key));
        }
        keys
    }

    /// Does [`Transaction::scan`] for a bag. The keys come in the order of their hashes.
    pub(crate) fn scan_bag(
        &mut self,
        cursor: u64,
        count: usize,
        see: &mut dyn FnMut(&[u8]),
    ) -> u64 {
        let keys = self.bag_keys();
        let count = count.max(keys.len() / PAGES);
        let placed = keys.into_iter().map(|key| (xxh3_64(&key) >> 2, key));
        let left: BTreeSet<_> = placed.filter(|(place, _)| *place >= cursor).collect();
        let next = left.iter().skip(count).map(|(place, _)| *place).find(|place| *place > cursor);
        let page = left.iter().take_while(|(place, _)| next.is_none_or(|next| *place < next));
        page.for_each(|(_, key)| see(key));
        next.unwrap_or(0)
    }
}
