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

use tombolo_data::{Allowance, Order, Transaction};
use tombolo_node::{ForwardReason, LocalOutcome, TransactionBatch, WriteError};
use tombolo_redis::protocol::{Args, Failure, Protocol, Reply};
use tombolo_redis::spec::Spec;
use tombolo_redis::{Executed, Executor, Header, Host};

use super::calls::{header, needs_other_locks, take_notes};
use crate::resp::failure;
use crate::resp::session::Session;
use crate::resp::sources::text_of;

/// Units of work after which a batch releases the table's lock before its next command. That is an
/// eighth of [`Allowance::SHORT`], so that each command has almost the entire allowance.
const MAX_WORK_UNDER_LOCK: u64 = {
    let (Allowance::Fixed(units) | Allowance::Proportional(units)) = Allowance::SHORT;
    units / 8
};

/// Reason why a transaction has written nothing. The errors are boxed, because the result of every
/// command is moved through several layers.
enum Stop {
    Refused(Box<WriteError>),
    Failed(Box<Failure>),
}

impl From<WriteError> for Stop {
    #[cold]
    fn from(error: WriteError) -> Stop {
        Stop::Refused(Box::new(error))
    }
}

impl From<Failure> for Stop {
    #[cold]
    fn from(failure: Failure) -> Stop {
        Stop::Failed(Box::new(failure))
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

/// A command with all that its transaction needs. The transaction may run more than once, for
/// example if another thread has changed its keys.
struct MeteredCommand<'c, 'e> {
    session: &'c mut Session,
    executor: &'c mut Executor<'e>,
    spec: &'c Spec,
    args: Args<'c>,
    reply: &'c mut Reply,
    reply_start: usize,
    /// Units of work that were done before the next run, under the same hold of the lock.
    earlier_work: u64,
    /// Units of work of all runs so far.
    work: u64,
}

impl MeteredCommand<'_, '_> {
    // Out of line, because reads, direct transactions and staged ones each call it.
    #[inline(never)]
    fn run(&mut self, transaction: &mut Transaction<'_>) -> Result<Executed, Stop> {
        let Session { shared, meter, .. } = &mut *self.session;
        self.reply.truncate(self.reply_start);
        meter.allow(transaction, shared.turns.allowance_after(self.earlier_work));
        let executed = self.executor.execute(transaction, self.spec, self.args, self.reply);
        let executed = executed.map_err(Stop::from);
        self.work += meter.count_work(transaction);
        executed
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
        let earlier_work = if self.batch.is_locked() { self.work_under_lock } else { 0 };
        let mut command = MeteredCommand {
            reply_start: reply.len(),
            earlier_work,
            work: 0,
            session,
            executor,
            spec,
            args,
            reply,
        };
        let outcome = match order {
            None => {
                self.batch.read(|at| command.run(at)).map(|it| LocalOutcome::Committed(None, it))
            }
            Some(order) => self.batch.write(order, |at| {
                // The runs of a write may share a hold of the lock. Those of a read never do.
                command.earlier_work = earlier_work + command.work;
                command.run(at)
            }),
        };
        let reply_start = command.reply_start;
        self.work_under_lock = earlier_work + command.work;
        self.unlock_if_due();
        match outcome {
            Ok(LocalOutcome::Committed(receipt, executed)) => {
                if let Some(receipt) = receipt {
                    session.writes.wrote_to_selected(&session.table, receipt);
                }
                match executor.has_rare_state() {
                    true => self.take_notes(session, executor),
                    false => session.meter.looked_up(executor.notes()),
                }
                Ok(Some(executed))
            }
            Ok(LocalOutcome::Forward(ForwardReason::NotLeader)) => {
                reply.truncate(reply_start);
                Ok(None)
            }
            Ok(LocalOutcome::Forward(ForwardReason::Paused)) => Err(Failure::Paused),
            Err(stop) => Err(self.fail(session, executor, stop)),
        }
    }

    /// Returns the error of a command whose transaction has stopped.
    #[cold]
    fn fail(&mut self, session: &mut Session, executor: &mut Executor<'_>, stop: Stop) -> Failure {
        match stop {
            Stop::Refused(error) => failure::of_write(*error),
            Stop::Failed(failure) => {
                let runs_again = failure.asks_for_long_run() || matches!(*failure, Failure::Behind);
                if !runs_again {
                    self.take_notes(session, executor);
                }
                *failure
            }
        }
    }

    #[inline(never)]
    fn take_notes(&mut self, session: &mut Session, executor: &mut Executor<'_>) {
        if needs_other_locks(session, executor.notes()) {
            self.batch.unlock();
        }
        take_notes(session, executor.notes());
    }

    #[inline]
    fn unlock_if_due(&mut self) {
        if self.work_under_lock > MAX_WORK_UNDER_LOCK {
            self.batch.unlock();
        }
    }
}
