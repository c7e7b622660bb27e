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
    Staged(R, Box<Draft>),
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
        match self.run_direct(&mut run)? {
            Ending::Committed(result, last) => Ok(Ok((result, last))),
            Ending::Staged(result, draft) => Ok(self.commit_staged(draft).map(|it| (result, it))),
            Ending::Restart => self.run_staged(&mut run),
        }
    }

    // The staged ways are out of line, to keep their drafts off the stack of direct transactions.
    #[inline(never)]
    fn run_staged<R, E>(
        &mut self,
        run: &mut impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<Result<(R, Option<u64>), Refusal>, E> {
        let mut transaction = self.begin();
        let result = run(&mut transaction)?;
        Ok(self.commit_for(transaction.finish(), None).map(|last| (result, last)))
    }

    #[inline(never)]
    #[allow(clippy::boxed_local, reason = "moving the draft out is the work to keep out of line")]
    fn commit_staged(&mut self, draft: Box<Draft>) -> Result<Option<u64>, Refusal> {
        self.commit_for(*draft, None)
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
        let now = start.now;
        let repeats_lifetimes = !start.leads_all || self.table.may_overtake_any();
        self.keyspace.buffers.shrunk.truncate(0);
        let mut table = OpenTable { table: self.table, is_open: true };
        let buffers = &mut self.keyspace.buffers;
        let direct = Direct::new(&mut table, buffers, start.writer, self.room, repeats_lifetimes);
        // The transaction is large, so it is dropped where it lies, and never moved.
        let (result, unique) = {
            let mut transaction = Transaction::direct(self.records, start, direct);
            let result = run(&mut transaction);
            match transaction.direct.as_ref().map(Direct::must_restart) {
                None => return Ok(Ending::Staged(result?, transaction.take_draft())),
                Some(true) => {
                    transaction.rewind_meter();
                    return Ok(Ending::Restart);
                }
                Some(false) => (result?, transaction.start.unique),
            }
        };
        table.is_open = false;
        drop(table);
        self.keyspace.unique = unique;
        Ok(Ending::Committed(result, self.commit_direct(now)))
    }

    /// Commits the table's direct transaction, and sends its ops. Returns the number of the last.
    #[inline(never)]
    fn commit_direct(&mut self, now: Millis) -> Option<u64> {
        if self.keyspace.buffers.shrunk.len() > 0 {
            self.note_garbage(now);
        }
        let Writer { table, keyspace, outbox, .. } = self;
        keyspace.buffers.record.reset();
        let mut last = None;
        let mut count = 0;
        table.commit(|op| {
            keyspace.note_write(op.key, op.entry.value, op.entry.dot.seq);
            outbox.add(op);
            last = Some(op.entry.dot.seq);
            count += 1;
        });
        outbox.send(last?, count > 1);
        last
    }

    /// Tells the garbage collector of the keys in which the transaction may have left garbage.
    #[inline(never)]
    fn note_garbage(&mut self, now: Millis) {
        let Writer { table, keyspace, .. } = self;
        for (key, ()) in keyspace.buffers.shrunk.iter() {
            keyspace.cleaner.note(key, table.store_mut().open_collection(key, now), now);
        }
    }
}
