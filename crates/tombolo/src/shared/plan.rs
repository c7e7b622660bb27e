//! Plans: transactions that are too large for one hold of the table's lock.

use super::calls::latest;
use super::transaction::{Access, NewValue, Transaction};
use super::{Machine, SharedTable};
use crate::clock::now;
use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::model::receipt::Receipt;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::vec::IntoIter;
use tombolo_core::{Change, Millis, VersionVector};
use tombolo_data::encoding::{Lifetime, PartKey, Role, Sum};

/// Number of records that one step writes.
pub(super) const STEP: usize = 256;

/// Time budget that the transaction of a plan reports to its closure.
const LONGEST: Duration = Duration::from_secs(300);

/// The writes of a transaction, to be made in short steps; from
/// [`RawTable::plan`](crate::raw::RawTable::plan).
///
/// Readers see each step. A key that gets new content loses its old content first. Keys that are
/// only deleted come last, so an interrupted move loses none of the moved data. A delete skips
/// records that others have written since the plan began.
pub struct Plan {
    table: Arc<SharedTable>,
    /// Version vector of the table when the plan began.
    seen: VersionVector,
    writes: IntoIter<(Vec<u8>, NewValue)>,
    /// Expiry times that the plan sets on collections, by key.
    deadlines: BTreeMap<Vec<u8>, Millis>,
    /// Bytes of memory that the next step must make room for. The first step does so for the whole
    /// plan.
    bytes: usize,
}

debug_as!(Plan, it, table: it.table.name, writes: it.writes.len());

impl SharedTable {
    /// Calls `run` without the lock, and returns its writes. None is made yet.
    pub(crate) fn plan<R, E>(
        self: &Arc<Self>,
        run: impl FnOnce(&mut Transaction) -> Result<R, E>,
    ) -> Result<(Plan, R), E> {
        let (seen, time) = self.peek(|table| (table.seen(), latest(table)));
        let mut transaction = Transaction::new(self, time, Instant::now() + LONGEST, Access::Plan);
        let result = run(&mut transaction)?;
        let mut writes: Vec<(Vec<u8>, NewValue)> = transaction.writes.into_iter().collect();
        let added = || writes.iter().filter(|(record, new)| !is_removal(record, new));
        let bytes = added().map(|(record, new)| record.len() + new.size()).sum();
        let filled: BTreeSet<&[u8]> = added().map(|(record, _)| key_of(record)).collect();
        // Copy the keys, because `writes` cannot be sorted while they borrow from it.
        let filled: BTreeSet<Vec<u8>> = filled.into_iter().map(<[u8]>::to_vec).collect();
        // Remove a key's old content before writing the new. Both together would look like a type
        // conflict after a split.
        writes.sort_by_cached_key(|(record, new)| {
            (!filled.contains(key_of(record)), !is_removal(record, new))
        });
        let deadlines = writes.iter().filter_map(|(record, new)| deadline(record, new)).collect();
        let writes = writes.into_iter();
        Ok((Plan { table: Arc::clone(self), seen, writes, deadlines, bytes }, result))
    }
}

impl Plan {
    /// Returns true if all writes are made.
    pub fn is_done(&self) -> bool {
        self.writes.len() == 0
    }

    /// Makes the next few hundred writes. Returns the receipt of the last one, if there was any.
    ///
    /// # Errors
    ///
    /// [`WriteError::Paused`]: call it again after the pause. [`WriteError::MemoryFull`], only from
    /// the first step: nothing is written. [`WriteError::Withdrawn`], [`WriteError::Stopped`]: the
    /// earlier steps stay written.
    pub fn step(&mut self) -> Result<Option<Receipt>, WriteError> {
        let table = Arc::clone(&self.table);
        if table.is_withdrawn() {
            return Err(WriteError::Withdrawn);
        }
        if table.mesh.has_ended() {
            return Err(WriteError::Stopped);
        }
        let mut machine = table.lock_to_write()?;
        let time = now();
        if self.bytes > 0 && !table.has_room(self.bytes) {
            // Evicting a collection that the plan extends would leave only its new members.
            machine.evictor.spare(self.writes.as_slice().iter().map(|(record, _)| &record[..]));
            if !table.make_room(&mut machine, time, self.bytes) {
                return Err(WriteError::MemoryFull);
            }
        }
        self.bytes = 0;
        let mut writes: Vec<(Vec<u8>, NewValue)> = self.writes.by_ref().take(STEP).collect();
        // Drop members of expired collections: written after the deadline, they would start a new
        // collection that never expires. Add 1 ms, because this step's stamps may reach the next
        // millisecond.
        let stamped = latest(&machine.table).plus(1);
        writes.retain(|(record, new)| is_removal(record, new) || !self.is_over(record, stamped));
        writes.retain_mut(|(record, new)| self.spare_later_writes(&machine, time, record, new));
        let changes = writes.iter().map(|(record, new)| (&record[..], new.change(None)));
        let changes: Vec<(&[u8], Change<'_>)> = changes.collect();
        let last = table.write_in_batches(&mut machine, time, &changes);
        drop(machine);
        table.mesh.schedule_flush();
        Ok(last.map(|seq| table.receipt(seq)))
    }

    /// Returns true if a record is a member of a collection whose deadline has come at `time`.
    fn is_over(&self, record: &[u8], time: Millis) -> bool {
        let member = PartKey::parse(record).filter(|part| part.role != Role::Lifetime);
        member.and_then(|part| self.deadlines.get(part.key)).is_some_and(|at| *at <= time)
    }

    /// Adjusts a removal so that it preserves writes made to its record since the plan began.
    /// Returns false if the removal must be skipped.
    fn spare_later_writes(
        &self,
        machine: &Machine,
        time: Millis,
        record: &[u8],
        new: &mut NewValue,
    ) -> bool {
        if !is_removal(record, new) {
            return true;
        }
        let held = machine.table.visible(record, time);
        let Some(reset) = new.value.as_deref().and_then(Sum::parse) else {
            return held.iter().all(|entry| self.seen.covers(entry.dot));
        };
        // Join the reset with the current sums, so that increments made since the plan began
        // survive.
        let sums = held.iter().filter_map(|entry| Sum::parse(entry.value.as_deref()?));
        new.value = Some(sums.fold(reset, Sum::join).to_bytes().into());
        true
    }
}

/// Returns true for a delete, and for the reset of a sum.
fn is_removal(record: &[u8], new: &NewValue) -> bool {
    let is_reset = |value| PartKey::parse(record).is_some_and(|part| part.is_reset(value));
    new.value.as_deref().is_none_or(is_reset)
}

/// Returns the key and the deadline of a collection, if the record holds its lifetime.
fn deadline(record: &[u8], new: &NewValue) -> Option<(Vec<u8>, Millis)> {
    let part = PartKey::parse(record).filter(|part| part.role == Role::Lifetime)?;
    Some((part.key.to_vec(), Lifetime::parse(new.value.as_deref()?)?.deadline))
}

/// Returns the key that a record belongs to, as users know it.
fn key_of(record: &[u8]) -> &[u8] {
    PartKey::parse(record).map_or(record, |part| part.key)
}
