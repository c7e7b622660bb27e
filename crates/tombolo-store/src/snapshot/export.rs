//! Reads a snapshot as the keys of a Redis database, for an export in the RDB format.
//!
//! A table can have three things that Redis lacks, and an [`ExportReader`] translates each:
//!
//! - **Bags.** A bag stores each object (one of the values of a key) as a separate record, and a
//!   snapshot yields records in no order. An RDB file needs each key once, with all its members. So
//!   the reader first collects a handle of every object, then sorts the handles, and yields each
//!   key as a set. A handle shares its record with the table, so the reader needs 24 bytes for each
//!   object, whatever the object's size.
//! - **Owners.** Suppose that a chat server has written `ada` with a client lease. If the file had
//!   a plain string, Ada would be online in Redis for ever. So the exported key expires when the
//!   lease would end unless it is renewed. A set expires with its last member.
//! - **Siblings.** The file gets the value that readers see.
//!
//! The caller calls [`ExportReader::step`] until it returns false. [`ExportLosses`] then counts
//! what the translation could not express.

use super::{CowSnapshot, SnapshotKey, SnapshotOverrun, SnapshotUnit, is_of_lease, lock};
use crate::collections::RecordFilter;
use crate::record::{Indirect, Record};
use crate::view::{OwnedRecord, ViewResult};
use std::ops::ControlFlow;
use std::time::SystemTime;
use tombolo_core::{ClientLease, EntryRef, LeaseId, Millis};
use tombolo_data::encoding::composite;
use tombolo_data::time::ClockOffset;
use tombolo_data::{BagFormat, Value, stored};

/// The value of an exported key.
#[derive(Debug)]
pub enum ExportedValue<'a> {
    /// A string or a collection.
    Value(Value<'a>),
    /// The values of one key of a bag, a table in which a key has several values. There is at least
    /// one.
    Set(&'a [&'a [u8]]),
}

/// Counts of the properties of a table that its export cannot express.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ExportLosses {
    /// Number of records with an unresolved conflict. Only the newest sibling is exported.
    pub unresolved: u64,
    /// Number of records that the table would hide when the node that owns them goes down. They are
    /// exported without an expiry.
    pub owned_by_nodes: u64,
    /// Number of values in a bag (a table with several values for each key) that lose their expiry
    /// or lease in the export. A key is exported as one set with one expiry, and the set never
    /// expires if any of its values never does.
    pub member_expiries: u64,
}

/// How long a record stays visible if nobody writes it or renews its lease. A longer lifespan
/// compares as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lifespan {
    Until(Millis),
    WhileOwnerIsUp,
    Unlimited,
}

impl Lifespan {
    fn deadline(self) -> Option<Millis> {
        match self {
            Lifespan::Until(deadline) => Some(deadline),
            Lifespan::WhileOwnerIsUp | Lifespan::Unlimited => None,
        }
    }
}

/// A record as readers saw it at the moment of the snapshot.
struct VisibleRecord {
    record: OwnedRecord,
    lifespan: Lifespan,
}

/// Yields the keys of a snapshot for an export; from [`CowSnapshot::into_export`].
pub struct ExportReader {
    snapshot: CowSnapshot,
    /// The time of the table at the moment of the snapshot.
    now: Millis,
    offset: ClockOffset,
    /// True if the table hides a record once its owner, a client lease or a node, is gone.
    hides: bool,
    /// If the table is a bag, how its objects (the several values of a key) are stored as records.
    bag: Option<BagFormat>,
    /// The objects of a bag that were read and not yet exported.
    ///
    /// Invariant: once `is_sorted` is true, the objects are in descending order of their records'
    /// keys. The objects of one key of the bag are then adjacent.
    objects: Vec<VisibleRecord>,
    is_sorted: bool,
    losses: ExportLosses,
}

impl CowSnapshot {
    /// Begins to read this snapshot for an export. Nothing must have been read from it yet. `now`
    /// is the table's time when the snapshot began, and `offset` converts the table's times to
    /// those that users see.
    pub fn into_export(self, now: Millis, offset: ClockOffset) -> ExportReader {
        let bag = self.settings.objects();
        let mut state = lock(&self.state);
        debug_assert_eq!(state.passed, 0, "an export reads all of its snapshot");
        state.reader_keeps_records = bag.is_some();
        drop(state);
        ExportReader {
            hides: self.settings.owners().is_some(),
            snapshot: self,
            now,
            offset,
            bag,
            objects: Vec::new(),
            is_sorted: false,
            losses: ExportLosses::default(),
        }
    }
}

impl ExportReader {
    /// Passes the next few keys to `visit`, each with its value and expiry. A step may pass no key.
    /// Returns false at the end. In a bag (a table with several values for each key), one of the
    /// steps sorts all values, so call this on a thread that may block.
    ///
    /// # Errors
    ///
    /// [`SnapshotOverrun`] if writers have replaced more than the snapshot may keep in memory.
    pub fn step(
        &mut self,
        mut visit: impl FnMut(&[u8], ExportedValue<'_>, Option<SystemTime>),
    ) -> Result<bool, SnapshotOverrun> {
        let Some(content) = self.snapshot.next().transpose()? else {
            return Ok(self.export_set(visit));
        };
        if self.snapshot.unit == SnapshotUnit::Keys {
            // A table with collections has no bags, owners or unresolved keys.
            self.snapshot.for_each_value(content, self.now, self.offset, |key, value| {
                let expires = value.clone().expires();
                visit(key, ExportedValue::Value(value), expires);
            });
            return Ok(true);
        }
        for record in records_of(content) {
            let Some(visible) = self.visible(&record) else { continue };
            if self.bag.is_some() {
                self.objects.push(visible);
                continue;
            }
            let entry = visible.record.entry();
            let deadline = entry.expires.into_iter().chain(visible.lifespan.deadline()).min();
            if deadline.is_none() && visible.lifespan == Lifespan::WhileOwnerIsUp {
                self.losses.owned_by_nodes += 1;
            }
            let expires = deadline.map(|at| self.offset.shown(at));
            stored::value(Some(entry), None, self.now, self.offset, |value| {
                visit(record.key(), ExportedValue::Value(value), expires);
            });
        }
        Ok(true)
    }

    /// Returns counts of what the export could not express, for the keys that were exported so far.
    pub fn losses(&self) -> ExportLosses {
        self.losses
    }

    /// Passes the next key of a bag to `visit`, after all objects were read. Returns false if no
    /// key is left.
    fn export_set(
        &mut self,
        visit: impl FnOnce(&[u8], ExportedValue<'_>, Option<SystemTime>),
    ) -> bool {
        if !std::mem::replace(&mut self.is_sorted, true) {
            self.objects.sort_unstable_by(|one, other| other.record.key().cmp(one.record.key()));
        }
        let (Some(form), Some(last)) = (&self.bag, self.objects.last()) else { return false };
        let Some((key, identity)) = composite::decode(last.record.key()) else {
            // The record's key is not the encoded key of an object, so no reader of the bag can see
            // the record.
            self.objects.pop();
            return true;
        };
        let prefix = &last.record.key()[..last.record.key().len() - identity.len()];
        let start = self.objects.partition_point(|object| !object.record.key().starts_with(prefix));
        let objects = &self.objects[start..];
        let elements = objects.iter().rev().map(|VisibleRecord { record, .. }| {
            form.object(&record.key()[prefix.len()..], record.entry().value.unwrap_or_default())
        });
        let lifespans = objects.iter().map(|object| object.lifespan);
        let deadline = lifespans.clone().max().and_then(Lifespan::deadline);
        if deadline.is_none() {
            for lifespan in lifespans {
                self.losses.member_expiries += u64::from(lifespan.deadline().is_some());
                self.losses.owned_by_nodes += u64::from(lifespan == Lifespan::WhileOwnerIsUp);
            }
        }
        let expires = deadline.map(|at| self.offset.shown(at));
        visit(&key, ExportedValue::Set(&elements.collect::<Vec<_>>()), expires);
        self.objects.truncate(start);
        true
    }

    /// Returns what readers saw of a record, and counts the record if it is unresolved.
    fn visible(&mut self, record: &Record) -> Option<VisibleRecord> {
        let key = record.key();
        let now = self.now;
        let context = self.snapshot.settings.context(|| now);
        let shown = context.visible_record(key, record).filter(|_| !is_of_lease(key))?;
        let siblings = context.siblings(record);
        let entries: Vec<EntryRef<'_>> = siblings.iter().map(OwnedRecord::entry).collect();
        let is_shown = |entry: &&EntryRef<'_>| entry.value == shown.entry().value;
        let function = self.snapshot.settings.function();
        if !entries.iter().all(|entry| is_shown(&entry))
            && function.is_some_and(|view| view.view(key, &entries) == ViewResult::Unresolved)
        {
            self.losses.unresolved += 1;
        }
        // Two leases may have added the same object of a bag, as two siblings with equal values.
        // The object then stays until both leases have ended. A conflict function may return a
        // value that equals no sibling. That value lasts as long as any sibling does.
        let of_copies = entries.iter().filter(is_shown).map(|entry| self.lifespan(entry)).max();
        let lifespan = of_copies.or_else(|| entries.iter().map(|it| self.lifespan(it)).max())?;
        // If the record has siblings, `shown` is a new copy. Keep the equal sibling instead, which
        // shares its memory with the table.
        let shared = siblings.iter().find(|sibling| **sibling == shown).cloned();
        Some(VisibleRecord { record: shared.unwrap_or(shown), lifespan })
    }

    fn lifespan(&self, entry: &EntryRef<'_>) -> Lifespan {
        let lease = LeaseId::of_owner(entry.owner()).filter(|_| self.hides);
        let term = lease.map(|lease| self.end_of_term(lease));
        match entry.expires.into_iter().chain(term).min() {
            Some(deadline) => Lifespan::Until(deadline),
            None if self.hides => Lifespan::WhileOwnerIsUp,
            None => Lifespan::Unlimited,
        }
    }

    /// Returns the time at which `lease` ends unless it is renewed again. If the lease has ended
    /// since the snapshot began, returns the time of the snapshot.
    fn end_of_term(&self, lease: LeaseId) -> Millis {
        let map = self.snapshot.records.map.pin();
        let found = ClientLease::read(lease, &|key, visit| {
            let entry = map.entry(key);
            let string = entry.as_deref().and_then(Record::string);
            string.into_iter().flat_map(Record::versions).for_each(|it| visit(it.entry()));
        });
        found.map_or(self.now, |lease| lease.until)
    }
}

/// Returns the records in the content of a key.
///
/// Even a table without collections can have a stored collection here. A user's key may look like
/// the encoded key of a collection's record, and the store then packs it into a page. Such records
/// are copied out of their page.
fn records_of(content: SnapshotKey) -> impl Iterator<Item = Record> {
    let mut packed = Vec::new();
    if let Some(stored) = &content.collection {
        stored.walk(RecordFilter::All, None, |key, versions| {
            let siblings =
                versions.iter().map(|version| Record::new(key, version.entry())).collect();
            packed.push(Record::indirect(key, Indirect::Siblings(siblings)));
            ControlFlow::Continue(())
        });
    }
    content.record.into_iter().chain(packed)
}
