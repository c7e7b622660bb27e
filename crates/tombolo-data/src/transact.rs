//! Runs a transaction under the table's lock: as a direct one if possible, or else staged.
//!
//! [`Writer::transact`] begins a direct transaction if it can. Some work is possible only in a
//! staged one, because it cannot be undone, or has to see all changes before it makes the first:
//! writing a range tombstone, replacing siblings, scanning the table. Such code first calls
//! [`Transaction::stage`]. If nothing was written so far, the transaction simply goes on as a
//! staged one. Otherwise it fails from then on, and `transact` runs it a second time.

use crate::commit::{Refusal, Writer};
use crate::direct::{Direct, OpenKeys, OpenTable};
use crate::rules::{Order, Pressure};
use crate::slots::Reusable;
use crate::transaction::{Draft, Transaction};
use tombolo_core::Millis;

/// The way in which an attempt at a direct transaction has ended.
enum Ending<R> {
    /// The transaction has stayed direct, and is committed. It has the number of its last write.
    Committed(R, Option<u64>),
    /// The transaction has become a staged one, and waits for its commit.
    Staged(R, Draft),
    /// The transaction has to run again, as a staged one.
    Restart,
}

impl<S: OpenKeys> Writer<'_, '_, S> {
    /// Runs a transaction and commits it, under the table's lock. Returns the result of `run`, and
    /// the sequence number of the last write if there was any.
    ///
    /// The transaction edits its keys in place, and readers of those keys wait for it. So `run`
    /// must be short, and must not read the table in any other way. In rare cases `run` is called a
    /// second time, after all writes of the first call were undone. Only the second result counts
    /// then.
    ///
    /// # Errors
    ///
    /// The error of `run`, or else a [`Refusal`]. Nothing is written then.
    #[inline]
    pub fn transact<R, E>(
        &mut self,
        order: Order,
        mut run: impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<Result<(R, Option<u64>), Refusal>, E> {
        if let Err(refusal) = self.may_write(order) {
            return Ok(Err(refusal));
        }
        let (result, draft) = match self.run_direct(&mut run)? {
            Ending::Committed(result, last) => return Ok(Ok((result, last))),
            Ending::Staged(result, draft) => (result, draft),
            Ending::Restart => {
                let mut transaction = self.begin();
                (run(&mut transaction)?, transaction.finish())
            }
        };
        Ok(self.commit_for(draft, None).map(|last| (result, last)))
    }

    /// Returns true if no write has to ask for memory, or for the decision of a conflict function.
    #[inline]
    fn allows_direct(&self) -> bool {
        let rules = &self.keyspace.rules;
        let has_memory = self.pressure == Pressure::None && rules.max_bytes == usize::MAX;
        has_memory && rules.has_collections && !rules.has_function
    }

    #[inline]
    fn run_direct<R, E>(
        &mut self,
        run: &mut impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<Ending<R>, E> {
        if !self.allows_direct() || !self.table.begin_direct() {
            return Ok(Ending::Restart);
        }
        let start = self.start();
        let repeats_lifetimes = !start.leads_all || self.table.may_overtake_any();
        self.keyspace.buffers.shrunk.truncate(0);
        let mut table = OpenTable { table: self.table, is_open: true };
        let buffers = &mut self.keyspace.buffers;
        let direct = Direct::new(&mut table, buffers, start.writer, self.room, repeats_lifetimes);
        let mut transaction = Transaction::direct(self.records, start, direct);
        let result = run(&mut transaction);
        match transaction.direct.as_ref().map(Direct::must_restart) {
            None => return Ok(Ending::Staged(result?, transaction.finish())),
            Some(true) => {
                transaction.rewind_meter();
                return Ok(Ending::Restart);
            }
            Some(false) => {}
        }
        let result = result?;
        let unique = transaction.start.unique;
        drop(transaction);
        table.is_open = false;
        drop(table);
        self.keyspace.unique = unique;
        Ok(Ending::Committed(result, self.commit_direct(start.now)))
    }

    /// Commits the table's direct transaction, and sends its ops. Returns the number of the last.
    #[inline(never)]
    fn commit_direct(&mut self, now: Millis) -> Option<u64> {
        let Writer { table, keyspace, outbox, .. } = self;
        for (key, ()) in keyspace.buffers.shrunk.iter() {
            keyspace.cleaner.note(key, table.store_mut().open(key, now).collection, now);
        }
        keyspace.buffers.record.reset();
        let mut last = None;
        let mut count = 0;
        table.commit_direct(|record, value, written| {
            keyspace.note_write(record, value, written.dot.seq);
            outbox.add(&written.op(record, value, None));
            last = Some(written.dot.seq);
            count += 1;
        });
        outbox.send(last?, count > 1);
        last
    }
}
