//! Short commands on this node's copy of the selected table.
//!
//! Everything that the commands of a batch have in common is set up once, by [`with_batch`]: the
//! executor with its header, and the table's [`TransactionBatch`], which keeps the lock from the
//! first write on. [`LocalBatch::execute`] then runs each command as a transaction of its own.
//!
//! Invariant: the commands under one hold of the lock do no more work together than
//! [`Allowance::SHORT`], which a single command may use too. So other writers wait no longer for a
//! batch than for one command.

use std::sync::Arc;

use tombolo::WriteError;
use tombolo::raw::{ForwardReason, LocalOutcome, TransactionBatch};
use tombolo_data::{Allowance, Order, Transaction};
use tombolo_redis::protocol::{Args, Failure, Protocol, Reply};
use tombolo_redis::spec::Spec;
use tombolo_redis::{Executed, Executor, Header, Host};

use super::calls::{header, take_notes};
use crate::resp::failure;
use crate::resp::session::Session;
use crate::resp::sources::text_of;

/// Units of work after which a batch releases the table's lock before its next command. That is an
/// eighth of [`Allowance::SHORT`], so that each command has almost the entire allowance.
const MAX_WORK_UNDER_LOCK: u64 = {
    let (Allowance::Fixed(units) | Allowance::Proportional(units)) = Allowance::SHORT;
    units / 8
};

/// Reason why a transaction has written nothing.
enum Stop {
    Refused(WriteError),
    Failed(Failure),
}

impl From<WriteError> for Stop {
    fn from(error: WriteError) -> Stop {
        Stop::Refused(error)
    }
}

/// The state that consecutive commands of one connection share.
pub(crate) struct LocalBatch<'b> {
    host: &'b Host<'b>,
    executor: Executor<'b>,
    transactions: MeteredTransactions<'b>,
}

/// The transactions of a batch, with the limit on the time for which they hold the lock.
struct MeteredTransactions<'b> {
    batch: TransactionBatch<'b>,
    /// Units of work since the lock was taken. Meaningless while `batch` is not locked.
    work_under_lock: u64,
}

/// Calls `run` with a batch for the selected table, and releases the table's lock afterwards.
///
/// `run` must not change the session's table, user or protocol.
#[inline]
pub(crate) fn with_batch<R>(
    session: &mut Session,
    protocol: Protocol,
    run: impl FnOnce(&mut Session, &mut LocalBatch<'_>) -> R,
) -> R {
    let handles = Arc::clone(&session.handles);
    let shared = &*handles.shared;
    let text_of = &|reference: &[u8]| text_of(&shared.node, reference);
    let host = Host { text_of, waiters: Some(&shared.waiters), ..Host::new(shared.commands) };
    let header = Header { manners: session.manners(), ..header(session, protocol) };
    let mut batch = LocalBatch {
        host: &host,
        executor: Executor::new(&host, &header),
        transactions: MeteredTransactions {
            batch: handles.table.transactions(),
            work_under_lock: 0,
        },
    };
    run(session, &mut batch)
}

impl LocalBatch<'_> {
    /// Releases the table's lock until the next write. Call this before anything that may wait, or
    /// that takes a lock which others hold while they use a table.
    #[inline]
    pub(crate) fn unlock(&mut self) {
        self.transactions.batch.unlock();
    }

    /// Executes a command, and writes its reply. `order` is `None` for a command that only reads.
    /// Returns `None`, and does nothing, if the command has to be forwarded to the leader.
    ///
    /// # Errors
    ///
    /// The error of the command. [`Failure::Long`] or [`Failure::Elsewhere`] if the command has to
    /// run again as a long one.
    #[inline]
    pub(crate) fn execute(
        &mut self,
        session: &mut Session,
        spec: &Spec,
        order: Option<Order>,
        args: Args<'_>,
        reply: &mut Reply,
    ) -> Result<Option<Executed>, Failure> {
        self.transactions.execute(session, &mut self.executor, spec, order, args, reply)
    }

    /// Does the same as [`LocalBatch::execute`] for a command that needs another header than the
    /// rest of the batch, such as a script.
    pub(crate) fn execute_with_header(
        &mut self,
        session: &mut Session,
        header: &Header<'_>,
        spec: &Spec,
        order: Option<Order>,
        args: Args<'_>,
        reply: &mut Reply,
    ) -> Result<Option<Executed>, Failure> {
        let mut executor = Executor::new(self.host, header);
        self.transactions.execute(session, &mut executor, spec, order, args, reply)
    }
}

impl MeteredTransactions<'_> {
    // Out of line, so that the instruction cache has one copy of the way of every command.
    #[inline(never)]
    fn execute(
        &mut self,
        session: &mut Session,
        executor: &mut Executor<'_>,
        spec: &Spec,
        order: Option<Order>,
        args: Args<'_>,
        reply: &mut Reply,
    ) -> Result<Option<Executed>, Failure> {
        let Session { shared, meter, table, writes, .. } = &mut *session;
        if !self.batch.is_locked() {
            self.work_under_lock = 0;
        }
        let earlier_work = self.work_under_lock;
        let work_under_lock = &mut self.work_under_lock;
        let start = reply.len();
        let mut run = |transaction: &mut Transaction<'_>| {
            // The transaction may run again, for example if another thread has changed its keys.
            reply.truncate(start);
            // The runs of a write may share a hold of the lock. Those of a read never do.
            let spent = if order.is_some() { *work_under_lock } else { earlier_work };
            meter.allow(transaction, shared.turns.allowance_after(spent));
            let executed = executor.execute(transaction, spec, args, reply);
            *work_under_lock += meter.count_work(transaction);
            executed
        };
        let executed = match order {
            None => self.batch.read(run),
            Some(order) => match self.batch.write(order, |at| run(at).map_err(Stop::Failed)) {
                Ok(LocalOutcome::Committed(receipt, executed)) => {
                    receipt.into_iter().for_each(|it| writes.wrote_to_selected(table, it));
                    Ok(executed)
                }
                Ok(LocalOutcome::Forward(ForwardReason::NotLeader)) => {
                    reply.truncate(start);
                    return Ok(None);
                }
                Ok(LocalOutcome::Forward(ForwardReason::Paused)) => return Err(Failure::Paused),
                Err(Stop::Refused(error)) => {
                    self.unlock_if_due();
                    return Err(failure::of_write(error));
                }
                Err(Stop::Failed(failure)) => Err(failure),
            },
        };
        self.unlock_if_due();
        let is_undone = |it: &Failure| it.asks_for_long_run() || matches!(it, Failure::Behind);
        if !executed.as_ref().is_err_and(is_undone) {
            // Logging a refusal, or showing the commands of a script, takes other locks.
            if executor.notes().has_more() {
                self.batch.unlock();
            }
            take_notes(session, executor.notes());
        }
        executed.map(Some)
    }

    #[inline]
    fn unlock_if_due(&mut self) {
        if self.work_under_lock > MAX_WORK_UNDER_LOCK {
            self.batch.unlock();
        }
    }
}
