//! Batches: several writes of one table that readers see together or not at all.

use crate::clock::millis_at;
use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::model::receipt::Receipt;
use crate::table::RawTable;
use std::cell::OnceCell;
use std::sync::Arc;
use std::time::SystemTime;
use tombolo_core::{Change as CoreChange, Kind};

/// Error of [`RawBatch::write`]. The batch changed nothing on any node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BatchError {
    /// A write of the batch is refused. It would also be refused outside of a batch.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The keys lie in different fragments of the table, which cannot be written in one step.
    /// Declare the table without fragments, or write the keys one by one.
    #[error("the keys of the batch lie in different fragments of the table")]
    Parts,
}

/// Outcome of [`RawTable::rename`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Renamed {
    /// The value has moved. Contains the receipt of the second of the two writes.
    Moved(Receipt),
    /// The old key holds nothing.
    Missing,
    /// The new key already holds a value, and `replace` was false.
    Taken,
}

/// Writes of one [`RawTable`] that are made together, in their order; from [`RawTable::batch`].
/// Nothing is written before [`RawBatch::write`].
///
/// A reader on any node that has seen one write of the batch sees all others from then on, or newer
/// writes of their keys. No reader sees only a part. Reads take no lock for that. There are three
/// exceptions:
///
/// - A walk (an iteration, a scan, a range) is not a snapshot. It shows each key as it finds it.
/// - A node that is being filled for the first time gets earlier batches in pieces.
///   [`RawTable::is_writable`] is false until then.
/// - Some nodes get the batches that they missed in pieces: a node that was unlinked for so long
///   that it was forgotten, an island that meets the others for the first time, and a node that
///   missed too many batches. Too many are more than 4 MiB of keys in this table, or more than 8
///   MiB of keys and values in batches that share keys. All other members get whole batches.
///
/// A batch has no limit but memory. It holds the table's lock on every node for as long as its
/// writes take. It costs a few hundred bytes for each key until every member has the batch.
#[must_use = "nothing is written before `write`"]
#[derive(Clone)]
pub struct RawBatch {
    table: RawTable,
    steps: Vec<Step>,
}

debug_as!(RawBatch, batch, table: batch.table.name(), len: batch.steps.len());

#[derive(Clone)]
enum Step {
    Put { key: Vec<u8>, value: Vec<u8>, expires: Option<SystemTime> },
    Delete { key: Vec<u8> },
    Add { key: Vec<u8>, object: Vec<u8>, expires: Option<SystemTime> },
    DeleteObject { key: Vec<u8>, object: Vec<u8> },
}

impl Step {
    fn key(&self) -> &[u8] {
        match self {
            Step::Put { key, .. }
            | Step::Delete { key }
            | Step::Add { key, .. }
            | Step::DeleteObject { key, .. } => key,
        }
    }

    fn size(&self) -> usize {
        let value = match self {
            Step::Put { value, .. } => value.len(),
            Step::Add { object, .. } | Step::DeleteObject { object, .. } => object.len(),
            Step::Delete { .. } => 0,
        };
        self.key().len() + value
    }
}

impl RawTable {
    /// Begins a batch of writes of this table.
    pub fn batch(&self) -> RawBatch {
        RawBatch { table: self.clone(), steps: Vec::new() }
    }

    /// Moves a value with its expiry from the key `from` to the key `to`, in one step: no other
    /// write of this node comes between, and readers on every node see both changes together. A
    /// value of `to` is replaced only if `replace` is true.
    ///
    /// As with [`RawTable::decide`], writes that this node does not have yet are not seen.
    ///
    /// # Errors
    ///
    /// [`BatchError`]; nothing is changed then.
    pub fn rename(&self, from: &[u8], to: &[u8], replace: bool) -> Result<Renamed, BatchError> {
        self.check(from.len().max(to.len()))?;
        self.must_not_be_bag()?;
        let part = self.part(from);
        if !Arc::ptr_eq(part, self.part(to)) {
            return Err(BatchError::Parts);
        }
        // The changes borrow the value, so it must outlive the closure that finds it.
        let value = OnceCell::new();
        let mut refused = Renamed::Missing;
        let look = || [from, to].into_iter().for_each(|key| drop(self.get(key)));
        let seq = part.write_batch(look, || {
            let Some(found) = self.get(from) else { return Ok(Vec::new()) };
            if !replace && self.get(to).is_some() {
                refused = Renamed::Taken;
                return Ok(Vec::new());
            }
            let found = value.get_or_init(|| found);
            let expires = found.expires().map(millis_at);
            let put = CoreChange::Put { value: found, expires, owner: None };
            // The delete comes first, so that a value that is renamed to its own key stays.
            let changes = vec![(from.to_vec(), CoreChange::Delete), (to.to_vec(), put)];
            Ok::<_, BatchError>(changes)
        })?;
        part.mesh.schedule_flush();
        Ok(seq.map_or(refused, |seq| Renamed::Moved(part.receipt(seq))))
    }
}

impl RawBatch {
    /// Adds a put to the batch; see [`RawTable::put`].
    pub fn put(mut self, key: &[u8], value: &[u8], expires: Option<SystemTime>) -> RawBatch {
        self.steps.push(Step::Put { key: key.to_vec(), value: value.to_vec(), expires });
        self
    }

    /// Adds a delete to the batch; see [`RawTable::delete`]. In a bag it deletes all objects of the
    /// key.
    pub fn delete(mut self, key: &[u8]) -> RawBatch {
        self.steps.push(Step::Delete { key: key.to_vec() });
        self
    }

    /// Adds an insert of a bag object to the batch; see [`RawTable::add`].
    pub fn add(mut self, key: &[u8], object: &[u8], expires: Option<SystemTime>) -> RawBatch {
        self.steps.push(Step::Add { key: key.to_vec(), object: object.to_vec(), expires });
        self
    }

    /// Adds a delete of a bag object to the batch; see [`RawTable::delete_object`]. The object is
    /// looked up when the batch is written.
    pub fn delete_object(mut self, key: &[u8], object: &[u8]) -> RawBatch {
        self.steps.push(Step::DeleteObject { key: key.to_vec(), object: object.to_vec() });
        self
    }

    /// Writes the batch, in one step on this node and in one step on every other. Returns the
    /// receipt of its last write: a node that has that write has the whole batch. Returns `None` if
    /// there was nothing to write, because all keys and objects to be deleted were absent.
    ///
    /// # Errors
    ///
    /// [`BatchError`]; no part of the batch is written then.
    pub fn write(self) -> Result<Option<Receipt>, BatchError> {
        self.make()
    }

    pub(crate) fn table(&self) -> &RawTable {
        &self.table
    }

    /// Writes the batch as [`RawBatch::write`] does, but keeps it, so that the caller can try again
    /// after a pause of the table.
    pub(crate) fn make(&self) -> Result<Option<Receipt>, BatchError> {
        let RawBatch { table, steps } = self;
        let Some(first) = steps.first() else { return Ok(None) };
        let is_bag = table.kind() == Kind::Bag;
        for step in steps {
            table.check(step.size())?;
            match step {
                Step::Put { .. } => table.must_not_be_bag()?,
                Step::Add { .. } | Step::DeleteObject { .. } => {
                    table.must_be_bag()?;
                }
                Step::Delete { .. } => {}
            }
        }
        let part = table.part_of_key(first.key());
        if !steps.iter().all(|step| Arc::ptr_eq(table.part_of_key(step.key()), part)) {
            return Err(BatchError::Parts);
        }
        // The plan is made under the table's lock, because deletes depend on the bag's current
        // objects.
        let plan = || {
            let mut changes = Vec::with_capacity(steps.len());
            for step in steps {
                self.plan(step, is_bag, &mut changes);
            }
            changes
        };
        let seq = part.write_batch(
            || drop(plan()),
            || {
                let changes = plan();
                Ok::<_, BatchError>(changes)
            },
        )?;
        part.mesh.schedule_flush();
        Ok(seq.map(|seq| part.receipt(seq)))
    }

    /// Translates one step of the batch into changes, and appends them to `changes`.
    fn plan<'s>(&self, step: &'s Step, is_bag: bool, changes: &mut Vec<(Vec<u8>, CoreChange<'s>)>) {
        match step {
            Step::Put { key, value, expires } => {
                let expires = expires.map(millis_at);
                changes.push((key.clone(), CoreChange::Put { value, expires, owner: None }));
            }
            Step::Delete { key } if is_bag => self.plan_delete_objects(key, changes),
            Step::Delete { key } => changes.push((key.clone(), CoreChange::Delete)),
            Step::Add { key, object, expires } => {
                let (composite, value) = self.table.place(key, object);
                let expires = expires.map(millis_at);
                changes.push((composite, CoreChange::Put { value, expires, owner: None }));
            }
            Step::DeleteObject { key, object } => {
                let (composite, value) = self.table.place(key, object);
                // An earlier change of the object in this batch takes precedence over the table's
                // content.
                let before = changes.iter().rev().find(|(key, _)| *key == composite);
                // With a second key the bag may hold another version of the object, which must
                // stay.
                let is_there = match before {
                    Some((_, change)) => change.value() == Some(value),
                    None => self.table.contains_object(key, object),
                };
                if is_there {
                    changes.push((composite, CoreChange::Delete));
                }
            }
        }
    }

    /// Adds the deletion of each object that the key holds or that this batch adds to it.
    fn plan_delete_objects(&self, key: &[u8], changes: &mut Vec<(Vec<u8>, CoreChange<'_>)>) {
        let mut prefix = Vec::with_capacity(key.len() + 2);
        crate::codec::composite::prefix(&mut prefix, key);
        let mut composites = self.table.composites(key);
        let given = changes.iter().map(|(key, _)| key).filter(|key| key.starts_with(&prefix));
        composites.extend(given.cloned());
        composites.sort_unstable();
        composites.dedup();
        changes.extend(composites.into_iter().map(|composite| (composite, CoreChange::Delete)));
    }
}
