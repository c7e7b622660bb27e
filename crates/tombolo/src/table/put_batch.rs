//! Applies the concurrent inserts of a program in batches, as a connection does with a pipeline.
//!
//! A lone insert takes the table's lock, reads the clock, waits for the memory of its key, and
//! sends a frame. With many writers on several threads, that costs more than the write itself, and
//! the threads fight for the lock.
//!
//! For example, 64 tasks call `insert`. The first writes at once, and claims the next flush
//! (`mesh/delegation.rs`). The others find the flush claimed, add their records to the table's open
//! [`PutBatch`], and sleep. Before the first task flushes, it applies that batch: under one hold of
//! the lock, with one prefetch, and into one frame. The technique is known as [flat combining]. The
//! sleeping tasks are not woken for that, but only by the acknowledgement. Each put is still a
//! commit of its own, with its own receipt.
//!
//! Invariants:
//!
//! - An open batch has a job at the node's `Delegation`, so the batch is applied even if no task
//!   of the program runs again. Only if the table stays locked for long does the job wake the tasks
//!   of the batch instead. They then wait for the lock, as they would have without a batch.
//! - A batch is closed under the table's lock, and every other write of the program calls
//!   [`RawTable::apply_open_batch`] first. So no write overtakes a put that was polled before it.
//!   Nor does a pause of the table.
//! - A put is attempted once, in its place. If the table is full, the put's caller gets that error.
//! - Dropping the future of a put applies the batch. So a put that was polled stays applied.
//!
//! Exceptions: a read does not apply the batch, and so may miss a put whose future is pending.
//! And if the table has just been altered to need a leader, the puts are given back to their
//! callers, which take the usual path.
//!
//! [flat combining]: https://people.csail.mit.edu/shanir/publications/Flat%20Combining%20SPAA%2010.pdf

use super::parts::lock::BellGuard;
use super::parts::machine::Machine;
use super::parts::open_batch::{Put, PutBatch, PutOutcome};
use super::{RawTable, Route};
use crate::clock::millis_at;
use crate::model::error::WriteError;
use crate::model::receipt::Receipt;
use std::future::poll_fn;
use std::iter::once;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tombolo_data::Order;

/// Maximum size of a key with its value, in bytes. A larger record gains little from a batch, and
/// would be copied once more.
const MAX_RECORD_BYTES: usize = 1_024;

/// Time for which a task waits for the table's lock on behalf of other tasks. That task may have
/// written to another table, and must not be held up by a large transaction in this one.
const LOCK_TIMEOUT: Duration = Duration::from_millis(1);

/// A put that waits in a batch. Dropping it applies the batch.
pub(crate) struct BatchedPut<'t> {
    table: &'t RawTable,
    batch: Arc<PutBatch>,
    index: usize,
}

impl BatchedPut<'_> {
    /// Waits for the receipt, usually until all peers have acknowledged the put. `None` if the put
    /// was not attempted, so that the caller has to write the record itself.
    pub(crate) async fn receipt(&self) -> Result<Option<Receipt>, WriteError> {
        let outcome = loop {
            match poll_fn(|context| self.batch.poll_outcome(self.index, context)).await {
                Some(outcome) => break outcome,
                None => self.table.apply_open_batch(),
            }
        };
        self.table.mesh().delegation().wake_others();
        match outcome {
            PutOutcome::Written(seq) => Ok(Some(self.table.receipt(*seq))),
            PutOutcome::Failed(error) => Err(WriteError::clone(error)),
            PutOutcome::GivenBack => Ok(None),
        }
    }
}

impl Drop for BatchedPut<'_> {
    fn drop(&mut self) {
        if !self.batch.is_applied() {
            self.table.apply_open_batch();
        }
    }
}

impl RawTable {
    /// Adds a put to the open batch, for a writer that waits for all peers. `None` if no other
    /// writer is at work, or if the put needs the usual path.
    #[inline]
    pub(crate) fn put_in_batch(
        &self,
        key: &[u8],
        value: &[u8],
        expires: Option<SystemTime>,
    ) -> Option<BatchedPut<'_>> {
        let open_batch = &self.state.open_batch;
        let delegation = self.mesh().delegation();
        let is_possible = (delegation.is_flush_claimed() || open_batch.has_unapplied_puts())
            && key.len() + value.len() <= MAX_RECORD_BYTES
            && self.guard().is_none()
            && self.is_writable();
        if !is_possible {
            return None;
        }
        let record = Put { key, value, expires: expires.map(millis_at) };
        let (batch, index) = open_batch.add(record, || self.turnstile().is_free())?;
        let put = BatchedPut { table: self, batch, index };
        delegation.note_writer();
        if index == 0 {
            let table = self.without_node();
            delegation.before_flush(Box::new(move || table.try_to_apply_open_batch()));
        } else if index + 1 >= PutBatch::FULL {
            // The peers can work on these puts while the other tasks fill the next batch.
            self.apply_open_batch();
            self.mesh().flush();
        }
        Some(put)
    }

    /// Applies the puts that wait in a batch, so that the caller's write does not overtake them.
    #[inline]
    pub(crate) fn apply_open_batch(&self) {
        if self.state.open_batch.has_unapplied_puts() {
            self.lock_and_close_batch();
        }
    }

    /// Does [`RawTable::apply_open_batch`], also for a put that another thread is just adding.
    #[inline(never)]
    pub(super) fn lock_and_close_batch(&self) {
        self.close_batch(self.state.machine.lock());
    }

    /// Applies the open batch, or leaves that to the tasks of its puts if the table stays locked.
    fn try_to_apply_open_batch(&self) {
        if !self.state.open_batch.has_unapplied_puts() {
            return;
        }
        match self.state.machine.try_lock_for(LOCK_TIMEOUT) {
            Some(machine) => self.close_batch(machine),
            None => self.state.open_batch.leave_to_callers(),
        }
    }

    /// Writes the puts of the open batch, and releases the table's lock.
    fn close_batch(&self, machine: BellGuard<'_, Machine>) {
        let Some(batch) = self.state.open_batch.take() else { return };
        let mut closing = self.state.open_batch.close(&batch);
        self.prefetch(closing.keys());
        self.with_locked_writer(machine, |writer| {
            if let Err(error) = self.check(0) {
                return closing.write_each(|_| Err(error.clone()));
            }
            if self.state.access.route(writer.keyspace.rules(), Order::Table) == Route::Local {
                closing.write_each(|Put { key, value, expires }| {
                    let seq = writer.put(once((key, Some(value))), expires)??;
                    Ok(seq.expect("only a delete may find nothing to write"))
                });
            }
        });
        let acks = &self.state.acks;
        let crowd = acks.register_all(closing.publish());
        self.mesh().batching().note(crowd);
        // The acknowledgement, or the end of the node, may have come before the registration.
        if self.mesh().has_ended() {
            acks.release_all();
        } else {
            acks.release_if_due(self.mesh().delegation());
        }
    }
}
