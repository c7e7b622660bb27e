//! Runs a transaction under the table's lock: as a direct one if possible, or else staged.
//!
//! [`Writer::transact`] begins a direct transaction if it can. Some work is possible only in a
//! staged one, because it cannot be undone, or has to see all changes before it makes the first:
//! writing a range tombstone, replacing siblings, scanning the table. Such code first calls
//! [`Transaction::stage`]. If nothing was written so far, the transaction simply goes on as a
//! staged one. Otherwise its further writes fail, and `transact` rolls it back and runs it a second
//! time, staged from the start. Both runs hold the table's lock.
//!
//! Memory is handled in the same way. A direct transaction may write as many bytes as the table is
//! sure to have, and is staged beyond that. Eviction is a transaction of its own, and so cannot
//! run while a direct transaction has open keys.

use crate::commit::{ExecutedRequest, OpSender, Refusal, Writer};
use crate::direct::{Direct, OpenTable};
use crate::keyspace::Keyspace;
use crate::open_keys::OpenKeys;
use crate::rules::{MemoryPressure, Order};
use crate::table_writer::TableWriter;
use crate::transaction::{ReadWriteSet, Transaction};
use std::sync::Arc;
use tombolo_core::{Incarnation, Request};

/// The way in which an attempt at a direct transaction has ended.
enum DirectAttempt<R> {
    /// The transaction has stayed direct, and its keys are open until the commit.
    Direct(R),
    /// The transaction has become a staged one, and waits for its commit.
    Staged(R, Box<ReadWriteSet>),
    /// The transaction has to run again, as a staged one.
    Restart,
}

/// The request that a transaction executes, and the way to find the reply in its result.
pub(crate) type RequestInProgress<'a, R> = (&'a Request, fn(&R) -> &Arc<[u8]>);

/// The result of a transaction, and the sequence number of its last write if there was any.
pub(crate) type Transacted<R> = Result<(R, Option<u64>), Refusal>;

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
        run: impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<Result<(R, Option<u64>), Refusal>, E> {
        if let Err(refusal) = self.may_write(order) {
            return Ok(Err(refusal));
        }
        self.transact_for(None, run)
    }

    /// Does [`Writer::transact`] for a transaction that may execute a request. The caller has
    /// checked that this node may write.
    #[inline]
    pub(crate) fn transact_for<R, E>(
        &mut self,
        request: Option<RequestInProgress<'_, R>>,
        mut run: impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<Transacted<R>, E> {
        let requester = self.requester(request.map(|(request, _)| request));
        let (result, read_write_set) = match self.run_direct(requester, &mut run)? {
            DirectAttempt::Direct(result) => (result, None),
            DirectAttempt::Staged(result, read_write_set) => (result, Some(read_write_set)),
            DirectAttempt::Restart => {
                self.run_staged(&mut run).map(|(it, read_write_set)| (it, Some(read_write_set)))?
            }
        };
        let executed = request.map(|(request, reply_in)| (request, reply_in(&result)));
        let last = match read_write_set {
            None => Ok(self.commit_direct(executed)),
            Some(read_write_set) => self.commit_staged(read_write_set, executed),
        };
        Ok(last.map(|last| (result, last)))
    }

    // The staged ways are out of line, to keep their drafts off the stack of direct transactions.
    #[inline(never)]
    fn run_staged<R, E>(
        &mut self,
        run: &mut impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<(R, Box<ReadWriteSet>), E> {
        let mut transaction = self.begin();
        let result = run(&mut transaction)?;
        Ok((result, Box::new(transaction.finish())))
    }

    #[inline(never)]
    #[allow(clippy::boxed_local, reason = "moving the draft out is the work to keep out of line")]
    fn commit_staged(
        &mut self,
        read_write_set: Box<ReadWriteSet>,
        request: Option<ExecutedRequest<'_>>,
    ) -> Result<Option<u64>, Refusal> {
        self.commit_for(*read_write_set, request)
    }

    /// Returns the bytes that a direct transaction may write. Its commit can neither evict nor be
    /// refused, so it gets none under memory pressure.
    #[inline]
    fn free_bytes(&self) -> usize {
        if self.pressure > MemoryPressure::None {
            return 0;
        }
        match self.keyspace.rules.max_bytes {
            usize::MAX => self.memory_limit,
            limit => self.memory_limit.min(limit.saturating_sub(self.memory().used_bytes)),
        }
    }

    #[inline]
    fn run_direct<R, E>(
        &mut self,
        requester: Incarnation,
        run: &mut impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<DirectAttempt<R>, E> {
        let rules = &self.keyspace.rules;
        let free_bytes = self.free_bytes();
        let is_possible = free_bytes > 0 && rules.has_collections && !rules.has_function;
        if !is_possible || !self.table.begin_direct() {
            return Ok(DirectAttempt::Restart);
        }
        let start = self.start();
        let now = start.now;
        let Keyspace { buffers, reusable, collector, unique, .. } = self.keyspace;
        let writer = TableWriter::new(self.table, buffers, [now; 2], None);
        let mut table = OpenTable { writer, is_open: true };
        // The transaction is large, so it is dropped where it lies, and never moved.
        let result = {
            let direct = Direct::new(&mut table, reusable, requester, free_bytes);
            let mut transaction = Transaction::direct(self.records, start, direct);
            let result = run(&mut transaction);
            match transaction.direct.as_ref().map(Direct::must_restart) {
                None => {
                    return Ok(DirectAttempt::Staged(result?, transaction.take_read_write_set()));
                }
                Some(true) => {
                    transaction.rewind_meter();
                    return Ok(DirectAttempt::Restart);
                }
                Some(false) => {
                    *unique = transaction.start.unique;
                    result?
                }
            }
        };
        if table.writer.finish(&mut |key, found| collector.note(key, found, now)).is_err() {
            return Ok(DirectAttempt::Restart);
        }
        table.is_open = false;
        Ok(DirectAttempt::Direct(result))
    }

    /// Commits the table's direct transaction, and sends its ops. Returns the number of the last.
    #[inline(never)]
    fn commit_direct(&mut self, request: Option<ExecutedRequest<'_>>) -> Option<u64> {
        let before = self.table.last_written();
        let Writer { table, keyspace, outbox, .. } = self;
        let Keyspace { rules, recent, evictor, .. } = keyspace;
        let mut ops = OpSender::new(*outbox, rules, recent, evictor, request);
        table.commit(|op| ops.add(op));
        self.end_commit(before, true, request)
    }
}
