//! Batches: several writes of one table that readers see together or not at all.

use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::model::receipt::Receipt;
use crate::table::RawTable;
use std::time::SystemTime;
use tombolo_core::Kind;
use tombolo_data::{AtomicOp, Edit, Order, Transaction};

/// Writes of one [`RawTable`] that are made together, in their order; from [`RawTable::batch`].
/// Nothing is written before [`RawBatch::write`].
///
/// A reader on any node that has seen one write of the batch sees all others from then on, or newer
/// writes of their keys. No reader sees only a part. Reads take no lock for that. There are three
/// exceptions:
///
/// - A walk (an iteration, a scan, a range) is not a snapshot. It shows each key as it finds it.
/// - A node that is [catching up](RawTable::is_catching_up) gets the batches that it missed in
///   pieces: when it is filled for the first time, or after a long absence.
/// - A batch stays a part if all nodes that have its rest end while another is catching up.
///
/// A batch has no limit but memory. It holds the table's lock on every node for as long as its
/// writes take.
#[must_use = "nothing is written until `write` is called"]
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
    DeleteObject { key: Vec<u8>, object: Vec<u8> },
}

impl Step {
    fn key(&self) -> &[u8] {
        match self {
            Step::Put { key, .. } | Step::Delete { key } | Step::DeleteObject { key, .. } => key,
        }
    }

    fn size(&self) -> usize {
        let value = match self {
            Step::Put { value, .. } => value.len(),
            Step::DeleteObject { object, .. } => object.len(),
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
}

impl RawBatch {
    /// Adds a put to the batch; see [`RawTable::insert`].
    pub fn insert(mut self, key: &[u8], value: &[u8], expires: Option<SystemTime>) -> RawBatch {
        self.steps.push(Step::Put { key: key.to_vec(), value: value.to_vec(), expires });
        self
    }

    /// Adds a delete to the batch; see [`RawTable::remove`]. In a bag it deletes all objects of the
    /// key.
    pub fn remove(mut self, key: &[u8]) -> RawBatch {
        self.steps.push(Step::Delete { key: key.to_vec() });
        self
    }

    /// Adds a delete of a bag object to the batch; see [`RawTable::remove_object`]. The object is
    /// looked up when the batch is written.
    pub fn remove_object(mut self, key: &[u8], object: &[u8]) -> RawBatch {
        self.steps.push(Step::DeleteObject { key: key.to_vec(), object: object.to_vec() });
        self
    }

    /// Writes the batch, in one step on this node and in one step on every other. Returns the
    /// receipt of its last write: a node that has that write has the whole batch. Returns `None` if
    /// there was nothing to write, because all keys and objects to be deleted were absent.
    ///
    /// # Errors
    ///
    /// [`WriteError`]; no part of the batch is written then. An `ordered` table takes
    /// [`RawTable::write`] instead.
    pub fn write(self) -> Result<Option<Receipt>, WriteError> {
        for step in &self.steps {
            if let Step::Put { key, value, .. } = step {
                self.table.check_encoding(key, value)?;
            }
        }
        self.make()
    }

    pub(crate) fn table(&self) -> &RawTable {
        &self.table
    }

    /// Writes the batch as [`RawBatch::write`] does, but keeps it, so that the caller can try again
    /// after a pause of the table.
    pub(crate) fn make(&self) -> Result<Option<Receipt>, WriteError> {
        let RawBatch { table, steps } = self;
        if steps.is_empty() {
            return Ok(None);
        }
        table.route(Order::Table).require_local()?;
        Ok(table.try_submit(Order::Table, |transaction| self.fill(transaction))?.0)
    }

    /// Returns the writes of the batch as operations, for a table that is no bag.
    pub(crate) fn operations(&self) -> Result<Vec<AtomicOp>, WriteError> {
        let operation = |step: &Step| match step {
            Step::Put { key, value, expires } => {
                let put = Edit::Put { value: value[..].into(), expiry: (*expires).into() };
                Ok(AtomicOp::new(&key[..], put))
            }
            Step::Delete { key } => Ok(AtomicOp::new(&key[..], Edit::Delete)),
            Step::DeleteObject { .. } => Err(WriteError::Kind(self.table.kind())),
        };
        self.steps.iter().map(operation).collect()
    }

    /// Makes the writes of the batch in a transaction.
    fn fill(&self, transaction: &mut Transaction<'_>) -> Result<(), WriteError> {
        let table = &self.table;
        for step in &self.steps {
            table.check(step.size())?;
            match step {
                Step::Put { key, value, expires } => {
                    table.must_not_be_bag()?;
                    transaction.put(key, value, *expires)?;
                }
                Step::Delete { key } if table.kind() == Kind::Bag => {
                    for composite in &table.composites(key) {
                        transaction.delete_stored(composite)?;
                    }
                }
                Step::Delete { key } => drop(transaction.delete_stored(key)?),
                Step::DeleteObject { key, object } => {
                    table.must_be_bag()?;
                    let (composite, value) = table.place(key, object);
                    // With a second key the bag may hold another version, which must stay.
                    if transaction
                        .string(&composite, |held| held.map(|held| held.bytes()) == Some(value))?
                    {
                        transaction.delete_stored(&composite)?;
                    }
                }
            }
        }
        Ok(())
    }
}
