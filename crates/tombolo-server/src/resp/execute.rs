//! Runs data commands on a table: on this node, or on the leader.
//!
//! A command's entry in the command table says where it may run:
//! - A read runs on this node, without the table's lock. In a strict table it first waits until
//!   this node has every acknowledged write (a *read barrier*).
//! - A write runs on this node too, if the node may write ([`LocalBatch`]). Otherwise it is
//!   forwarded to the leader in a *call* ([`forward_call`]). A call is a header with the client's
//!   context, followed by encoded commands. The leader executes it in [`procedure`], with the same
//!   executor.
//!
//! Either way a command starts as a *short run*, with a small allowance of work, because it
//! occupies a thread that serves other clients. For example, `SMEMBERS` of a million elements
//! exceeds the allowance. It is then undone, and restarted as a *long run* on a thread of its own
//! ([`execute_long`]).
//!
//! Some effects of a command belong to the client's node, such as statistics, `ACL LOG` entries and
//! the messages of a script. The executor returns them as `SideEffects`, and [`apply_side_effects`]
//! applies them.
//!
//! Blocking commands ([`BlockedCommand`]), and `MOVE` and `COPY … DB` ([`transfer`]), repeat or
//! combine these steps.
//!
//! # Long runs
//!
//! A command that is known to be long, such as `FLUSHDB`, skips the short run. For a long run, a
//! command is encoded as a call of its own. A read runs on a blocking thread of this node. A write
//! goes to the leader, even if that is this node, so that it waits for its turn in the sequencer.
//!
//! A large delete needs memory for its transaction, which a node at its memory limit lacks,
//! although that node needs the delete most. `FLUSHDB` and the removal of a range then fall back to
//! several smaller transactions, and so lose their atomicity. In a strict table, a delete is never
//! split.
//!
//! # Blocking commands
//!
//! The leader never pushes an element to a blocked client. Each client pops for itself: its node
//! watches the keys, and retries the command whenever an element may be there ([`BlockedCommand`]).
//!
//! Redis serves blocked clients in order of arrival, and so does Tombolo across nodes. Suppose that
//! worker 1 on node A and then worker 2 on node B send `BLPOP jobs 0`. Each failed attempt leaves a
//! *ticket* in the leader's wait queue for `jobs`, which gives the ticket a rank. When a job
//! arrives, both nodes retry. The leader refuses worker 2, or a plain `LPOP`, with
//! `Failure::WaitersAhead` while a ticket of lower rank is waiting, and the refused command backs
//! off ([`WaiterBackoff`]).
//!
//! Invariant: a ticket in the leader's queues belongs either to a running attempt or to a
//! [`TicketGuard`], which renews it and removes it when the client stops waiting. If the node fails
//! instead, the leader drops the ticket after a while.
//!
//! # `MOVE` and `COPY` to another database
//!
//! No transaction spans two tables, so `MOVE k 1` in database 0 takes several steps:
//! 1. Lock `k` at the leader of database 0, so that other writers wait.
//! 2. Read `k` as `DUMP` would, and `RESTORE` it in database 1.
//! 3. Delete `k` in database 0, unless it has changed since step 2.
//!
//! Invariant: the copy is acknowledged before the original is deleted, so a failure can leave the
//! key in both databases, but never in neither.
//!
//! If the key has changed after all, the move deletes its copy and starts again. The lock makes
//! that rare, which matters because a client could already have consumed the copy. `COPY` needs
//! only step 2.

use std::collections::{BTreeSet, HashMap};
use std::convert::Infallible;
use std::future::pending;
use std::ops::Range;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tombolo_data::{Allowance, Meter, Order, Transaction};
use tombolo_io::task;
use tombolo_node;
use tombolo_node::{
    Ack, ForwardReason, KeyWatch, Kind, LocalOutcome, Node, RawTable, Refused, TransactionBatch,
    WriteError,
};
use tombolo_redis::protocol::{Args, Command, Failure, Protocol, ReplyBuffer, parse_i64};
use tombolo_redis::spec::{
    self, ClaimWait, CommandResult, FLUSHES, READ, Route, Run, ScriptKind, Spec, Transfer, WRITE,
    Wait,
};
use tombolo_redis::{
    Call, CallHeader, CallResponse, ChunkedRemoval, ClientContext, CommandOutcome, CommandTable,
    Executed, Executor, ExecutorHost, NotificationMode, PROCEDURE, ScriptSource, SideEffects,
    WaitQueueUpdate, WaitQueues, WaitTicket, check_flush_mode, serve,
};

use super::clients::Unblock;
use super::failure::{self, dropped, of_call};
use super::scripts::{KillSignal, StoredScript, cache_script, text_of, writes};
use super::session::Session;
use super::session::multi::KEY_WATCH_OVERHEAD;
use super::settings::RespSettings;
use super::statistics::RedactedArgs;
use crate::databases::SelectedTable;
use crate::strict_tables::may_split_deletes;
use crate::time::unix_millis;
use crate::timeouts::{
    KEY_LOCK_RETRY_DELAY, MAX_CLAIM_SLEEP, MAX_WAIT_BEHIND_WAITERS, MAX_WAITER_BACKOFF,
    MIN_CLAIM_STANDBY_INTERVAL, MIN_WAITER_BACKOFF, TICKET_REQUEST_TIMEOUT,
};

/// Units of work after which a batch releases the table's lock before its next command. A
/// transaction counts its work in such units, and [`Allowance::SHORT`] of them take about two
/// milliseconds. This is an eighth of that, so each command still has most of the allowance.
const MAX_WORK_UNDER_LOCK: u64 = {
    let (Allowance::Fixed(units) | Allowance::Proportional(units)) = Allowance::SHORT;
    units / 8
};

/// Number of copies of a forwarded command that exist on its way to the leader: in the encoded
/// call, in the node's request, and in the link's frame. All count as the client's memory.
const CALL_COPIES: usize = 3;

// Short runs on this node.

/// Why a transaction has written nothing: the table refused the write, or the command failed. The
/// errors are boxed, because the result of every command is moved through several layers.
enum TransactionFailure {
    Refused(Box<WriteError>),
    Failed(Box<Failure>),
}

impl From<WriteError> for TransactionFailure {
    #[cold]
    fn from(error: WriteError) -> TransactionFailure {
        TransactionFailure::Refused(Box::new(error))
    }
}

impl From<Failure> for TransactionFailure {
    #[cold]
    fn from(failure: Failure) -> TransactionFailure {
        TransactionFailure::Failed(Box::new(failure))
    }
}

/// What consecutive commands of one connection share: the executor with the client's context (its
/// [`CallHeader`]), and the table's lock, which is kept from the first write on. Each command is
/// still its own transaction.
///
/// Invariant: the commands that run without releasing the lock together do no more work than
/// [`Allowance::SHORT`], which a single command may use too. So other writers wait no longer for a
/// batch than for one command.
pub(crate) struct LocalBatch<'b> {
    host: &'b ExecutorHost<'b>,
    executor: Executor<'b>,
    transactions: MeteredTransactions<'b>,
}

impl LocalBatch<'_> {
    /// Releases the table's lock until the next write. Call this before anything that may wait.
    /// Also call it before taking a lock that other threads hold while they use a table, which
    /// could deadlock.
    #[inline]
    pub(crate) fn unlock(&mut self) {
        self.transactions.batch.unlock();
    }

    /// Executes a command, and writes its reply. `order` is `None` for a command that only reads.
    /// Returns `None`, and does nothing, if the command has to be forwarded to the leader.
    ///
    /// # Errors
    ///
    /// The error of the command. [`Failure::NeedsLongRun`] or [`Failure::OtherDatabase`] if the
    /// command has to be restarted as a long run.
    #[inline]
    pub(crate) fn execute(
        &mut self,
        session: &mut Session,
        spec: &Spec,
        order: Option<Order>,
        args: Args<'_>,
        reply: &mut ReplyBuffer,
    ) -> Result<Option<Executed>, Failure> {
        self.transactions.execute(session, &mut self.executor, spec, order, args, reply)
    }

    /// Does the same as [`LocalBatch::execute`] for a command that needs other context than the
    /// rest of the batch. For example, the `header` of a script has its text and the user's
    /// permissions.
    pub(crate) fn execute_with_header(
        &mut self,
        session: &mut Session,
        header: &CallHeader<'_>,
        spec: &Spec,
        order: Option<Order>,
        args: Args<'_>,
        reply: &mut ReplyBuffer,
    ) -> Result<Option<Executed>, Failure> {
        let mut executor = Executor::new(self.host, header);
        self.transactions.execute(session, &mut executor, spec, order, args, reply)
    }
}

/// The transactions of a batch, with the limit on the time for which they hold the lock.
struct MeteredTransactions<'b> {
    batch: TransactionBatch<'b>,
    /// Units of work since the lock was taken. Meaningless while `batch` is not locked.
    work_under_lock: u64,
}

impl MeteredTransactions<'_> {
    // Not inlined. Every command passes through here, and one copy of the code is better for the
    // instruction cache.
    #[inline(never)]
    fn execute(
        &mut self,
        session: &mut Session,
        executor: &mut Executor<'_>,
        spec: &Spec,
        order: Option<Order>,
        args: Args<'_>,
        reply: &mut ReplyBuffer,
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
                // A write's transaction may run several times without releasing the lock, so the
                // work of those runs adds up. A read takes no lock, and needs no such sum.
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
                    session.record_local_write(receipt);
                }
                match executor.has_rare_state() {
                    true => self.apply_side_effects(session, executor),
                    false => session.meter_mut().record_lookups(executor.side_effects()),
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

    /// Converts the failure of a transaction into the command's error. Applies the command's side
    /// effects, unless the command will run again.
    #[cold]
    fn fail(
        &mut self,
        session: &mut Session,
        executor: &mut Executor<'_>,
        stop: TransactionFailure,
    ) -> Failure {
        match stop {
            TransactionFailure::Refused(error) => failure::of_write(*error),
            TransactionFailure::Failed(failure) => {
                let runs_again =
                    failure.needs_long_run() || matches!(*failure, Failure::WaitersAhead);
                if !runs_again {
                    self.apply_side_effects(session, executor);
                }
                *failure
            }
        }
    }

    #[inline(never)]
    fn apply_side_effects(&mut self, session: &mut Session, executor: &mut Executor<'_>) {
        if needs_other_locks(session, executor.side_effects()) {
            self.batch.unlock();
        }
        apply_side_effects(session, executor.side_effects());
    }

    #[inline]
    fn unlock_if_due(&mut self) {
        if self.work_under_lock > MAX_WORK_UNDER_LOCK {
            self.batch.unlock();
        }
    }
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
    let handles = Arc::clone(session.handles());
    debug_assert_eq!(handles.table.name(), session.table().name());
    let server = &*handles.server;
    let text_of = &|reference: &[u8]| text_of(server.node(), reference);
    let host = ExecutorHost {
        text_of,
        wait_queues: Some(server.wait_queues()),
        ..ExecutorHost::new(server.commands())
    };
    let header = CallHeader { client: session.client_context(), ..header(session, protocol) };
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

/// A command with everything that its transaction needs. The transaction may run more than once,
/// for example if another thread has changed its keys.
struct MeteredCommand<'c, 'e> {
    session: &'c mut Session,
    executor: &'c mut Executor<'e>,
    spec: &'c Spec,
    args: Args<'c>,
    reply: &'c mut ReplyBuffer,
    reply_start: usize,
    /// Units of work that were done since the table's lock was taken, by earlier commands and by
    /// earlier runs of this one. They reduce the allowance of the next run.
    earlier_work: u64,
    /// Units of work of all runs so far.
    work: u64,
}

impl MeteredCommand<'_, '_> {
    // Not inlined, because it has three callers: reads, direct transactions and staged
    // transactions.
    #[inline(never)]
    fn run(&mut self, transaction: &mut Transaction<'_>) -> Result<Executed, TransactionFailure> {
        self.reply.truncate(self.reply_start);
        let allowance =
            self.session.server().clients().scheduler().allowance_after(self.earlier_work);
        self.session.meter_mut().allow(transaction, allowance);
        let executed = self.executor.execute(transaction, self.spec, self.args, self.reply);
        let executed = executed.map_err(TransactionFailure::from);
        self.work += self.session.meter_mut().count_work(transaction);
        executed
    }
}

// Calls: commands that run on the leader, or on a thread of their own.

/// How long a call may run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RunLength {
    /// A few milliseconds, on a thread that serves others too. A call that needs more is undone.
    Short,
    /// As long as its data requires, on a thread of its own.
    Long,
}

/// Returns the context with which the executor runs commands in the selected table, such as the
/// RESP version. It carries no ACL permissions, so this node must have checked the commands.
#[inline]
pub(crate) fn header(session: &Session, protocol: Protocol) -> CallHeader<'static> {
    CallHeader {
        protocol,
        table_database: session.number(),
        selected: session.number(),
        max_reply: session.server().settings().max_reply,
        ..CallHeader::default()
    }
}

/// Returns the header for commands that may be scripts. It carries the user's encoded
/// permissions, because the commands that a script calls can only be checked where it runs.
pub(crate) fn script_header<'a>(
    session: &Session,
    protocol: Protocol,
    permissions: &'a [u8],
    sources: impl Iterator<Item = ScriptSource<'a>>,
) -> CallHeader<'a> {
    CallHeader {
        permissions,
        user: if permissions.is_empty() {
            String::new()
        } else {
            session.login().name().to_owned()
        },
        tracks_reads: session.tracking().is_some_and(|tracking| tracking.caches()),
        monitor_limit: session.server().clients().monitors().shown_of_script(),
        time_limit: Some(session.server().script_time()),
        sources: sources.collect(),
        ..header(session, protocol)
    }
}

/// Executes a call on the leader, and returns the encoded replies. This is the other end of
/// [`forward_call`].
///
/// A [`Meter`] limits the call's work. For a long run the node has already attached one to
/// `transaction`. A transaction without a meter is therefore a short run, and gets one here.
pub(crate) fn procedure(
    node: &Weak<Node>,
    commands: &CommandTable,
    wait_queues: &WaitQueues,
    transaction: &mut Transaction<'_>,
    call: &[u8],
) -> Vec<u8> {
    if let Some(meter) = transaction.meter() {
        meter.begin(Allowance::LONG);
    } else {
        let meter = Meter::new(None);
        meter.begin(Allowance::SHORT);
        transaction.set_meter(meter);
    }
    let kill = KillSignal::default();
    let is_killed = &|| node.upgrade().is_some_and(|node| kill.poll_killed(&node));
    let text_of = &|reference: &[u8]| text_of(&*node.upgrade()?, reference);
    serve(
        transaction,
        &ExecutorHost { commands, is_killed, text_of, wait_queues: Some(wait_queues) },
        call,
    )
}

/// Forwards a call to the leader of `table`, and returns the encoded replies.
///
/// Returns only once this node has the call's writes, and so do the nodes that the setting `ack`
/// requires. The leader refuses the call if a key in `unless_changed` has changed.
pub(crate) async fn forward_call(
    session: &mut Session,
    table: &RawTable,
    call: &Call,
    length: RunLength,
    unless_changed: &[&KeyWatch],
) -> Result<Arc<[u8]>, WriteError> {
    let argument = call.bytes();
    let long = length == RunLength::Long;
    let call = tombolo_node::Call { procedure: PROCEDURE, argument, long, unless_changed };
    call_leader(session, table, call).await
}

/// Does the same as [`forward_call`], for any procedure.
async fn call_leader(
    session: &mut Session,
    table: &RawTable,
    call: tombolo_node::Call<'_>,
) -> Result<Arc<[u8]>, WriteError> {
    let RespSettings { ack, ack_timeout, .. } = *session.server().settings();
    session.charge_memory(CALL_COPIES * call.argument.len()).or(Err(Refused::TooLarge))?;
    let result = table.call(call, ack, ack_timeout).await;
    let receipt = match &result {
        Ok((acked, _)) => acked.receipt,
        Err(WriteError::Timeout(lacking)) => lacking.receipt,
        Err(_) => None,
    };
    session.writes_mut().record_settled_write(table, receipt);
    let (_, result) = result?;
    if receipt.is_some() {
        session.borrow_for_reply(result.len());
    }
    Ok(result)
}

/// Executes a read-only call on this node's copy of `table`. If the table is strict, first waits
/// until that copy has every acknowledged write.
pub(crate) async fn read(
    session: &mut Session,
    table: &RawTable,
    call: Call,
    length: RunLength,
) -> Result<Arc<[u8]>, Failure> {
    session.charge_memory(call.len())?;
    session.pass_barrier(table).await?;
    if length == RunLength::Long {
        return read_long(session, table, call).await;
    }
    let result = table.read_transaction(|at| {
        let allowance = session.server().clients().scheduler().allowance();
        session.meter_mut().allow(at, allowance);
        let text_of = &|reference: &[u8]| text_of(session.server().node(), reference);
        let host = ExecutorHost { text_of, ..ExecutorHost::new(session.server().commands()) };
        let result = serve(at, &host, call.bytes());
        session.meter_mut().count_work(at);
        result
    });
    Ok(result.into())
}

/// Runs a slow read-only call on a thread of its own. The read is repeated if a concurrent write
/// changes its data. If that keeps happening, the call is forwarded to the leader, which can make
/// the writers wait.
async fn read_long(
    session: &mut Session,
    table: &RawTable,
    call: Call,
) -> Result<Arc<[u8]>, Failure> {
    let server = Arc::clone(session.server());
    let here = table.clone();
    let read = move || {
        let kill = KillSignal::default();
        let mut final_result = None;
        let result = here.read_long(|at| {
            if let Some(result) = final_result.take() {
                return result;
            }
            let began = Instant::now();
            at.meter().inspect(|meter| meter.begin(Allowance::LONG));
            let is_killed = &|| kill.poll_killed(server.node());
            let result = serve(
                at,
                &ExecutorHost { is_killed, ..ExecutorHost::new(server.commands()) },
                call.bytes(),
            );
            // A read is normally repeated if a concurrent write has invalidated it. Do not repeat a
            // run that has hit a limit or was killed: its failure is the final result.
            let has_halted = at.meter().is_some_and(|meter| meter.halt().is_some());
            let is_late = kill.was_killed() || began.elapsed() >= server.script_time();
            if has_halted || is_late && has_failed(&result) {
                final_result = Some(result.clone());
            }
            result
        });
        result.or(final_result).map(Arc::from).ok_or(call)
    };
    match session.run_blocking(read).await? {
        Ok(result) => Ok(result),
        Err(call) => {
            let result = forward_call(session, table, &call, RunLength::Long, &[]).await;
            result.map_err(|error| session.server().failure_of(error))
        }
    }
}

fn has_failed(result: &[u8]) -> bool {
    let is_error = |ended| matches!(ended, CommandOutcome::Replied([b'-', ..]));
    CallResponse::parse(result).map_or(true, |mut result| result.replies.any(is_error))
}

/// Parses the encoded result of a call, and applies its side effects.
pub(crate) fn parse_call_result<'a>(
    session: &mut Session,
    bytes: &'a [u8],
) -> Result<CallResponse<'a>, Failure> {
    // Count the result twice in the memory budget for clients, because its replies are about to be
    // copied to the reply buffer.
    session.charge_memory(2 * bytes.len())?;
    let mut result = CallResponse::parse(bytes)?;
    apply_side_effects(session, &mut result.side_effects);
    Ok(result)
}

/// Applies the effects of executed commands that belong on the client's node, even if the leader
/// ran the commands: statistics, refusals for `ACL LOG`, lines for `MONITOR`, and messages to
/// publish.
#[inline]
fn apply_side_effects(session: &mut Session, side_effects: &mut SideEffects) {
    session.record_lookups_and_rank(side_effects);
    if side_effects.has_more() {
        apply_rare_side_effects(session, side_effects);
    }
}

/// Returns true if [`apply_side_effects`] may take a lock, so that the caller must release the
/// table's lock first. It takes locks to log an ACL refusal, to show the commands of a script to
/// `MONITOR`, and to report that a script uses the table as a job queue (see `risky_uses`).
fn needs_other_locks(session: &Session, side_effects: &SideEffects) -> bool {
    let commands = session.server().commands();
    let uses = session.server().usage_detector();
    let is_unreported_use = |name: &str| {
        let found = commands.named(name.as_bytes()).and_then(|spec| uses.detect_in_script(spec));
        found.is_some_and(|found| !session.has_reported(found))
    };
    !side_effects.denials.is_empty()
        || !side_effects.monitored.is_empty()
        || !side_effects.messages.is_empty()
        || side_effects.command_counts.iter().any(|(name, _)| is_unreported_use(name))
}

#[inline(never)]
fn apply_rare_side_effects(session: &mut Session, side_effects: &mut SideEffects) {
    let server = session.server();
    for refusal in &side_effects.denials {
        session.log_denial(refusal);
    }
    for called in &side_effects.monitored {
        let args = RedactedArgs::of(called.args.iter().map(Vec::as_slice), None);
        server.clients().monitors().show(called.database, &"lua", &args);
    }
    let mut found = None;
    for (name, calls) in &side_effects.command_counts {
        // A leader of a newer release may name commands that this node does not know.
        if let Some(spec) = server.commands().named(name.as_bytes()) {
            server.statistics().record_script_calls(spec.number, *calls);
            found = found.or(server.usage_detector().detect_in_script(spec));
        }
    }
    if let Some(found) = found {
        session.report_use(found);
    }
    session.queue_script_messages(side_effects);
}

/// Copies the encoded reply of a command in a call to the client, and counts it if it is an error.
pub(crate) fn relay_reply(session: &Session, spec: &Spec, replied: &[u8], reply: &mut ReplyBuffer) {
    if let Some(error) = replied.strip_prefix(b"-") {
        let statistics = session.server().statistics();
        session.meter().record_error(
            statistics,
            Some(spec),
            String::from_utf8_lossy(error).trim_end(),
        );
    }
    reply.raw(replied);
}

/// Waits until this node has all writes that the leader of `table` has made so far, by sending an
/// empty call. Returns false if the leader finds that a key in `unless_changed` has changed.
pub(crate) async fn catch_up(
    session: &mut Session,
    table: &RawTable,
    unless_changed: &[&KeyWatch],
) -> Result<bool, Failure> {
    let nothing = Call::new(&CallHeader::default());
    match forward_call(session, table, &nothing, RunLength::Short, unless_changed).await {
        Ok(_) => Ok(true),
        Err(WriteError::Refused(Refused::Changed)) => Ok(false),
        Err(error) if error.is_undone() => Err(session.server().failure_of(error)),
        // Replace the error, because its usual text would claim that the client's command was
        // executed, or may have been.
        Err(_) => Err(Failure::other(
            "TRYAGAIN no reply from the cluster in time; nothing was done, so it is safe to retry",
        )),
    }
}

/// Lets the leader of `table` execute a command that the server has composed itself, such as the
/// `RESTORE` of a `MOVE`. It runs on a thread of its own, and does not queue behind blocked
/// clients. The outer error is that of the request, and the inner one that of the command.
async fn execute_at_leader(
    session: &mut Session,
    table: &RawTable,
    args: &[&[u8]],
    notifications: NotificationMode,
    unless_changed: &[&KeyWatch],
) -> Result<CommandResult, WriteError> {
    // Charge for three copies of the arguments: those of the caller, of the command and of the
    // call.
    session
        .charge_memory(3 * args.iter().map(|arg| arg.len()).sum::<usize>())
        .or(Err(Refused::TooLarge))?;
    let mut call = Call::new(&CallHeader {
        client: session.notifying_context(notifications),
        ..CallHeader::default()
    });
    call.push(args.iter().copied().collect::<Command>().args());
    let result = forward_call(session, table, &call, RunLength::Long, unless_changed).await?;
    Ok(CallResponse::parse(&result).and_then(|mut result| match result.replies.next() {
        Some(CommandOutcome::Replied([b'-', error @ ..])) => {
            Err(Failure::other(String::from_utf8_lossy(error).trim_end()))
        }
        _ => Ok(()),
    }))
}

// Long runs.

/// The size of one chunk, if a flush is split into several transactions: the number of keys in a
/// step of the scan, and the total bytes of keys in one `DEL`.
const FLUSH_CHUNK: (usize, usize) = (256, 256 << 10);

/// Executes the current command on a thread of its own, here or on the leader, and writes its
/// reply.
pub(crate) async fn execute_long(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Executed, Failure> {
    let spec = session.spec();
    // Store a script before it runs, so that EVALSHA works once the client has the reply.
    if let spec::Run::Script(ScriptKind::Text) = spec.run {
        cache_script(session, args.at(1)).await?;
    }
    if spec.has(FLUSHES) {
        check_flush_mode(args)?;
        flush(session, &session.table().clone()).await?;
        reply.ok();
        return Ok(Executed::Replied);
    }
    let original_table = session.selected();
    let done = match attempt_long(session, original_table.number, args, reply).await {
        // A script has called `SELECT` before it touched any key. Run it again in that database.
        Err(Failure::OtherDatabase(number)) => {
            // Check the permission first, because opening the database would create it.
            session.authorize_database(number)?;
            let table = session.server().open_database(number).await?;
            session.note_opened(&table, number);
            session.select(SelectedTable { table, number: Some(number) });
            attempt_long(session, original_table.number, args, reply).await
        }
        done => return done,
    };
    session.select(original_table);
    done
}

/// Runs the command in the selected table. `selected` is the database number in which a script
/// starts.
async fn attempt_long(
    session: &mut Session,
    selected: Option<u8>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Executed, Failure> {
    let spec = session.spec();
    if spec.has(READ | WRITE) {
        session.check_not_typed()?;
    }
    session.charge_memory(args.size())?;
    let stored = StoredScript::named_by(session.server(), spec, args);
    let permissions = session.encoded_permissions();
    let header = script_header(
        session,
        reply.protocol,
        &permissions,
        stored.iter().map(StoredScript::source),
    );
    let mut call = Call::new(&CallHeader { selected, client: session.client_context(), ..header });
    call.push(args);
    let mut script_keys = ScriptKeyWatches::default();
    script_keys.add(session, spec, args)?;
    let table = session.table().clone();
    let result = if writes(spec, args, stored.as_ref()) {
        let result = forward_call(session, &table, &call, RunLength::Long, &[]).await;
        let is_too_large = matches!(result, Err(WriteError::Refused(Refused::TooLarge)));
        if is_too_large && spec.is_chunkable() && may_split_deletes(&table) {
            return remove_in_chunks(session, args, reply).await.map(|()| Executed::Replied);
        }
        result.map_err(|error| session.server().failure_of(error))?
    } else {
        read(session, &table, call, RunLength::Long).await?
    };
    let CallResponse { mut replies, side_effects } = parse_call_result(session, &result)?;
    script_keys.track(session, &side_effects);
    let Some(CommandOutcome::Replied(replied)) = replies.next() else {
        return Ok(Executed::WouldBlock);
    };
    relay_reply(session, spec, replied, reply);
    Ok(Executed::Replied)
}

/// Executes the removal of a range as several transactions, because one would need too much memory.
async fn remove_in_chunks(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let table = session.table().clone();
    let mut removal = ChunkedRemoval::new(args);
    let mut has_begun = false;
    while let Some(argument) = removal.next_call() {
        let procedure = ChunkedRemoval::PROCEDURE;
        let call =
            tombolo_node::Call { procedure, argument, long: true, ..tombolo_node::Call::default() };
        let done = match call_leader(session, &table, call).await {
            Ok(result) => removal.apply_response(&result, reply),
            Err(error) => Err(session.server().failure_of(error)),
        };
        // After the first chunk, reply `UNCERTAIN`. The usual errors invite the client to repeat
        // the command, which could remove too much now that a part of the range is gone.
        done.map_err(|failure| match has_begun {
            true => Failure::Other(format!(
                "UNCERTAIN only a part of the range was removed; read the key before retrying. \
                 Removing the next part failed with: {failure}"
            )),
            false => failure,
        })?;
        has_begun = true;
    }
    Ok(())
}

/// Deletes all keys of `table` in one transaction. If the leader lacks the memory for that, deletes
/// them in several transactions, unless the table is strict.
pub(crate) async fn flush(session: &mut Session, table: &RawTable) -> CommandResult {
    session.server().notifier().invalidate_for_flush(table);
    if let Some(tracking) = session.tracking_mut() {
        tracking.command.flushes = true;
    }
    match execute_at_leader(session, table, &[b"flushdb"], NotificationMode::Nothing, &[]).await {
        Err(WriteError::Refused(Refused::TooLarge | Refused::Memory))
            if may_split_deletes(table) => {}
        flushed => return flushed.map_err(|error| session.server().failure_of(error))?,
    }
    catch_up(session, table, &[]).await?;
    let mut cursor = 0;
    loop {
        let mut keys: Vec<Vec<u8>> = Vec::new();
        cursor = table.read_transaction(|at| {
            keys.clear();
            at.show_sets();
            at.scan_stored(cursor, FLUSH_CHUNK.0, |key| keys.push(key.to_vec()))
        });
        while !keys.is_empty() {
            let mut args = vec![b"del".to_vec()];
            let mut bytes = 0;
            while bytes < FLUSH_CHUNK.1
                && let Some(key) = keys.pop()
            {
                bytes += key.len();
                args.push(key);
            }
            let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
            let deleted =
                execute_at_leader(session, table, &args, NotificationMode::Nothing, &[]).await;
            deleted.map_err(|error| session.server().failure_of(error))??;
        }
        if cursor == 0 {
            return Ok(());
        }
        tokio::task::coop::consume_budget().await;
    }
}

/// Watches the keys that scripts declare, for a client with `CLIENT TRACKING`.
///
/// A key is normally tracked before it is read, so that no change is missed. Which keys a script
/// reads is known only when it ends. These watches reveal whether such a key has changed in
/// between.
#[derive(Default)]
pub(crate) struct ScriptKeyWatches {
    watches: HashMap<Vec<u8>, KeyWatch>,
    /// Memory of the watches, in bytes.
    memory_bytes: usize,
}

impl ScriptKeyWatches {
    /// Watches the keys of a command that is about to run, if it is a script whose result the
    /// client caches.
    pub(crate) fn add(
        &mut self,
        session: &mut Session,
        spec: &Spec,
        args: Args<'_>,
    ) -> CommandResult {
        let caches = session.tracking().is_some_and(|tracking| tracking.caches());
        if !caches || !matches!(spec.run, Run::Script(_)) {
            return Ok(());
        }
        self.memory_bytes +=
            spec.keys_of(args).map(|key| 3 * key.len() + KEY_WATCH_OVERHEAD).sum::<usize>();
        session.charge_memory(args.size() + self.memory_bytes)?;
        for key in spec.keys_of(args) {
            self.watches.entry(key.to_vec()).or_insert_with(|| session.table().watch_keys([key]));
        }
        Ok(())
    }

    /// Registers the keys that the scripts have read, so that their next change sends the client an
    /// invalidation. A key that a script did not declare was not watched, and may have changed
    /// unnoticed, so it is invalidated at once.
    pub(crate) fn track(self, session: &mut Session, side_effects: &SideEffects) {
        let Some(tracking) = session.tracking_mut() else { return };
        for key in side_effects.read_keys.iter().collect::<BTreeSet<_>>() {
            tracking
                .track_script_read(key, || self.watches.get(key).is_none_or(KeyWatch::has_changed));
        }
    }
}

// Blocking commands.

/// Memory of one key's entry in a wait queue, besides three copies of the key, in bytes.
const WAIT_QUEUE_ENTRY_BYTES: usize = 768;

/// For [`ClaimTimer`]: after a check of a consumer group's pending entries, changes of the stream
/// are ignored for this many times as long as the check took. That bounds the cost of a busy group
/// with very many pending entries.
const PAUSE_FACTOR: u32 = 10;

/// For [`ClaimTimer`]: a consumer that is not first in its node's queue checks the pending entries
/// only as a fallback. Between two checks, it waits this many times as long as a check takes.
const STANDBY_FACTOR: u32 = 10_000;

/// A blocking command that waits for an element in some keys.
pub(crate) struct BlockedCommand {
    table: RawTable,
    /// The arguments for all further attempts.
    command: Arc<Command>,
    /// The positions of the keys in `command`.
    keys: Range<usize>,
    /// Tests on this node's copy whether another attempt is worth a round trip to the leader.
    may_succeed: fn(&mut Transaction<'_>, Args<'_>, Range<usize>) -> bool,
    watch: KeyWatch,
    /// `Some` for `XREADGROUP … CLAIM`, which can also succeed when a pending entry becomes idle.
    claim: Option<ClaimTimer>,
    /// The name of the wait queue at each key, such as a consumer group. `None` if the command does
    /// not compete with others, like `XREAD`.
    queue_name: Option<Vec<u8>>,
    /// The command's ticket, which keeps its position in the leader's queues of blocked clients.
    /// `Some` only between two attempts, because a running attempt has the ticket itself.
    ticket_guard: Option<TicketGuard>,
    deadline: Option<Instant>,
    unblocked: oneshot::Receiver<Unblock>,
}

impl BlockedCommand {
    /// Starts to watch the command's keys. The caller must then make an attempt, because an element
    /// that arrived earlier wakes nobody. Fails if the watches exceed the memory budget for
    /// clients.
    pub(crate) fn start(
        session: &mut Session,
        wait: Wait<'_>,
        args: Args<'_>,
    ) -> Result<BlockedCommand, Failure> {
        let watches = 1 + usize::from(wait.claim.is_some());
        session.charge_memory(
            watches * (3 * args.size() + WAIT_QUEUE_ENTRY_BYTES * wait.keys.len()),
        )?;
        if wait.queue.is_some() {
            session.issue_ticket();
        }
        let table = session.table().clone();
        let watch_keys = || table.watch_keys(wait.keys.clone().map(|at| args.at(at)));
        let watch = watch_keys().in_queue(wait.queue);
        let claim = wait.claim.zip(wait.queue);
        let claim = claim.map(|(claim, group)| ClaimTimer::new(claim, group, watch_keys()));
        let command = match wait.pin {
            Some(pin) => table.read_transaction(|at| pin(at, args)),
            None => args.from(0).collect(),
        };
        Ok(BlockedCommand {
            table,
            command: Arc::new(command),
            keys: wait.keys,
            may_succeed: wait.may_succeed,
            watch,
            claim,
            queue_name: wait.queue.map(<[u8]>::to_vec),
            ticket_guard: None,
            deadline: wait.timeout.map(|timeout| Instant::now() + timeout),
            unblocked: session.client().expect_unblock(),
        })
    }

    /// Returns the arguments for all further attempts.
    pub(crate) fn command(&self) -> Arc<Command> {
        Arc::clone(&self.command)
    }

    /// Call this after an attempt has found no element. If the leader has put the command's ticket
    /// into its queues of blocked clients, takes charge of renewing and removing that ticket.
    pub(crate) fn keep_ticket(&mut self, ticket: Option<WaitTicket>) {
        if let Some(ticket @ WaitTicket { rank: Some(rank), .. }) = ticket {
            self.watch.set_rank(rank);
            self.ticket_guard = Some(TicketGuard::new(self.table.clone(), ticket));
        }
    }

    /// Call this before the next attempt, which takes charge of the command's ticket. The ticket
    /// keeps its position in the leader's queues.
    pub(crate) fn begin_attempt(&mut self) {
        self.ticket_guard.take().into_iter().for_each(TicketGuard::hand_over);
    }

    /// Waits until another attempt may succeed. Returns false if the command has timed out.
    pub(crate) async fn wait(&mut self) -> Result<bool, Failure> {
        let over = sleep_until_some(self.deadline);
        let BlockedCommand {
            table,
            command,
            keys,
            may_succeed,
            watch,
            claim,
            queue_name,
            ticket_guard,
            ..
        } = self;
        let kept = async {
            let Some((ticket_guard, queue_name)) = ticket_guard.as_ref().zip(queue_name.as_ref())
            else {
                return pending().await;
            };
            ticket_guard
                .keep_renewing(
                    || keys.clone().map(|at| command.args().at(at).to_vec()).collect(),
                    queue_name,
                )
                .await
        };
        let is_idle = async {
            match claim {
                Some(claim) => Box::pin(claim.due(table, command.args())).await,
                None => pending().await,
            }
        };
        let may_succeed =
            || table.read_transaction(|at| may_succeed(at, command.args(), keys.clone()));
        let arrived = async {
            let mut is_here = may_succeed();
            loop {
                watch.next_attempt(is_here).await;
                if table.is_dropped() {
                    return Err(dropped(table));
                }
                // Check this node's copy before sending a request to the leader. The change may not
                // have added an element, or another client may have taken the element already.
                is_here = may_succeed();
                if is_here {
                    return Ok(());
                }
                // On a stopped node the watch fires continuously, so this loop would spin.
                if let Some(outage) = table.outage() {
                    return Err(of_call(outage, Duration::ZERO));
                }
            }
        };
        tokio::select! {
            biased;
            unblock = &mut self.unblocked => match unblock {
                Ok(Unblock::WithError) => {
                    Err(Failure::other("UNBLOCKED client unblocked via CLIENT UNBLOCK"))
                }
                Ok(Unblock::AsTimeout) | Err(_) => Ok(false),
            },
            // The timeout has priority. Otherwise a steady flow of elements that other clients take
            // could postpone it for ever.
            () = over => Ok(false),
            arrived = arrived => arrived.map(|()| true),
            () = is_idle => Ok(true),
            never = kept => match never {},
            // This node no longer gets the table's writes, so the client must move to another node.
            outage = table.next_outage() => Err(of_call(outage, Duration::ZERO)),
        }
    }
}

/// Sleeps until `deadline`, or for ever if there is none.
async fn sleep_until_some(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// Owns a *ticket*: an entry at the leader that keeps a blocked client's position in the wait
/// queues, or that locks a key for a `MOVE`. Dropping the guard removes the ticket there.
struct TicketGuard {
    table: RawTable,
    /// `None` once the ticket has been passed on to another attempt.
    ticket: Option<WaitTicket>,
}

impl TicketGuard {
    /// Takes charge of a ticket, and removes it at the leader when the guard is dropped.
    fn new(table: RawTable, ticket: WaitTicket) -> TicketGuard {
        TicketGuard { table, ticket: Some(ticket) }
    }

    /// Locks `key` at the leader for a `MOVE`, so that other writers of the key wait. Returns
    /// `None` if another move has locked it.
    async fn lock_key(
        table: RawTable,
        ticket: WaitTicket,
        key: &[u8],
    ) -> Result<Option<TicketGuard>, WriteError> {
        let ticket_guard = TicketGuard::new(table, ticket);
        Ok(ticket_guard.request_key_lock(key).await?.then_some(ticket_guard))
    }

    /// Renews the lock on `key`, however long the move takes. Never returns.
    async fn keep_key_locked(&self, key: &[u8]) -> Infallible {
        loop {
            tokio::time::sleep(WaitQueueUpdate::KEY_LOCK_TTL / 4).await;
            // Losing the lock is harmless for the data: the move deletes the key only if it is
            // unchanged.
            let _ = self.request_key_lock(key).await;
        }
    }

    async fn request_key_lock(&self, key: &[u8]) -> Result<bool, WriteError> {
        let Some(ticket) = self.ticket else { return Ok(false) };
        let table = ClientContext::number_of(self.table.name());
        send_ticket_request(
            &self.table,
            &WaitQueueUpdate::LockKey { table, ticket, key: key.to_vec() },
        )
        .await
    }

    /// Renews the ticket in the wait queue `queue_name` of each of the `keys`. Never returns.
    async fn keep_renewing(
        &self,
        keys: impl Fn() -> Vec<Vec<u8>>,
        queue_name: &[u8],
    ) -> Infallible {
        let table = ClientContext::number_of(self.table.name());
        loop {
            tokio::time::sleep(WaitQueueUpdate::RENEWAL_INTERVAL).await;
            if let Some(ticket) = self.ticket {
                // Ignore the result. If there is no leader, the client keeps waiting, and at worst
                // loses its position in the queue.
                let update = WaitQueueUpdate::Renew {
                    table,
                    ticket,
                    keys: keys(),
                    queue: queue_name.to_vec(),
                };
                // Boxed, because the future is large, and most waits end before a renewal.
                let _ = Box::pin(send_ticket_request(&self.table, &update)).await;
            }
        }
    }

    /// Consumes the guard without removing the ticket at the leader. The command's next attempt
    /// takes over the ticket.
    fn hand_over(mut self) {
        self.ticket = None;
    }
}

impl Drop for TicketGuard {
    fn drop(&mut self) {
        if let Some(WaitTicket { id, .. }) = self.ticket {
            let table = self.table.clone();
            // If this request fails, the leader drops the ticket by itself, once the ticket expires
            // or has kept other clients waiting for too long.
            task::spawn(async move {
                _ = send_ticket_request(&table, &WaitQueueUpdate::Leave(id)).await
            });
        }
    }
}

/// Sends a request about a ticket to the leader. Returns false if the leader replies that the key
/// is locked.
async fn send_ticket_request(
    table: &RawTable,
    update: &WaitQueueUpdate,
) -> Result<bool, WriteError> {
    let argument = &update.encode();
    let call = tombolo_node::Call {
        procedure: WaitQueueUpdate::PROCEDURE,
        argument,
        ..tombolo_node::Call::default()
    };
    Ok(*table.call(call, Ack::Local, TICKET_REQUEST_TIMEOUT).await?.1 != *WaitQueueUpdate::BUSY)
}

/// Wakes a consumer in `XREADGROUP … BLOCK … CLAIM` when a pending entry has become idle.
///
/// An entry becomes idle without any write, so only a timer can notice it. If each of 300 consumers
/// had its own timer, all 300 would request the same entry from the leader. So the consumers of a
/// group wait in a second queue on their node, sorted by their minimum idle time. Only the first
/// one checks the pending entries, and sleeps until the oldest becomes idle or the stream changes.
/// When it leaves the queue, the next consumer takes over. If consumers on several nodes request
/// the same entry, the leader gives it to one of them.
///
/// Invariant: no consumer of a node can claim an entry earlier than the first one in the queue.
///
/// The first consumer may be stuck, for example while it does not read its published messages. So
/// the others check every few seconds, and claim an entry that has been idle for a second too long.
struct ClaimTimer {
    claim: ClaimWait,
    watch: KeyWatch,
    /// True if an attempt has just been made for an entry that this node considers idle.
    has_tried: bool,
    /// The time between two checks while another consumer is first in the queue.
    standby_interval: Duration,
}

impl ClaimTimer {
    /// Creates the timer of a consumer of `group`. `watch` must watch the streams of the command.
    fn new(claim: ClaimWait, group: &[u8], watch: KeyWatch) -> ClaimTimer {
        let watch = watch.in_idle_queue(group, claim.min_idle);
        ClaimTimer { claim, watch, has_tried: false, standby_interval: MIN_CLAIM_STANDBY_INTERVAL }
    }

    /// Waits until the command `args` should try to claim an entry. Cancelling the wait loses
    /// nothing.
    async fn due(&mut self, table: &RawTable, args: Args<'_>) {
        loop {
            // On a stopped node the watch never blocks. Yield, so that the caller can notice the
            // stop.
            yield_now().await;
            if !self.watch.is_first() {
                if timeout(self.standby_interval, self.watch.arrival()).await.is_err()
                    && self.is_overdue(table, args)
                {
                    return;
                }
                continue;
            }
            let began = Instant::now();
            let idle_at =
                table.read_transaction(|at| (self.claim.next_idle)(at, args)).unwrap_or(u64::MAX);
            let pause = (PAUSE_FACTOR * began.elapsed()).min(MAX_CLAIM_SLEEP);
            if idle_at > unix_millis() {
                self.has_tried = false;
                tokio::select! {
                    biased;
                    () = sleep_until_cluster_time(idle_at) => {}
                    () = async { sleep(pause).await; self.watch.arrival().await } => {}
                }
            } else if self.has_tried {
                // The attempt has failed, although the entry looks idle here. Either the leader's
                // clock is behind, or a consumer on another node has claimed the entry, and that
                // write has not arrived here yet.
                self.has_tried = false;
                self.watch.next_attempt(true).await;
            } else {
                self.has_tried = true;
                return;
            }
        }
    }

    /// Returns true if an entry has been idle for so long that the first consumer must be stuck.
    fn is_overdue(&mut self, table: &RawTable, args: Args<'_>) -> bool {
        let began = Instant::now();
        let idle_at = table.read_transaction(|at| (self.claim.next_idle)(at, args));
        self.standby_interval = (STANDBY_FACTOR * began.elapsed()).max(MIN_CLAIM_STANDBY_INTERVAL);
        let grace = MAX_CLAIM_SLEEP.as_millis() as u64;
        idle_at.is_some_and(|at| at.saturating_add(grace) < unix_millis())
    }
}

async fn sleep_until_cluster_time(millis: u64) {
    while let left @ 1.. = millis.saturating_sub(unix_millis()) {
        sleep(Duration::from_millis(left).min(MAX_CLAIM_SLEEP)).await;
    }
}

/// The backoff of a command that has to let blocked clients go first. Stores the time waited so
/// far.
#[derive(Default)]
pub(crate) struct WaiterBackoff(Duration);

impl WaiterBackoff {
    /// Sleeps until the next attempt is due. After [`MAX_WAIT_BEHIND_WAITERS`] in total, lets the
    /// command overtake the blocked clients.
    pub(crate) async fn wait(&mut self, session: &mut Session) {
        let pause = (self.0 / 4).clamp(MIN_WAITER_BACKOFF, MAX_WAITER_BACKOFF);
        sleep(pause).await;
        self.0 += pause;
        if self.0 >= MAX_WAIT_BEHIND_WAITERS {
            session.overtake_waiters();
        }
        session.meter_mut().restart();
    }
}

// `MOVE` and `COPY` to another database.

/// Maximum number of attempts of a `MOVE` whose key other clients keep changing.
const MAX_MOVE_ATTEMPTS: usize = 64;

/// A value in the format of `DUMP`, with its expiry in milliseconds since the Unix epoch, or 0 for
/// none.
#[derive(PartialEq)]
struct Dump {
    bytes: Vec<u8>,
    expires: u64,
}

impl Dump {
    async fn read(
        session: &mut Session,
        table: &RawTable,
        key: &[u8],
    ) -> Result<Option<Dump>, Failure> {
        let mut call = Call::new(&CallHeader::default().for_exec());
        for name in [&b"pexpiretime"[..], b"dump"] {
            call.push([name, key].into_iter().collect::<Command>().args());
        }
        let result = read(session, table, call, RunLength::Long).await?;
        let replies: Vec<_> = parse_call_result(session, &result)?.replies.collect();
        let [
            CommandOutcome::Replied([b':', expires @ .., _, _]),
            CommandOutcome::Replied([b'$', dump @ .., _, _]),
        ] = replies[..]
        else {
            return Err(Failure::other("ERR the key cannot be dumped"));
        };
        let expires = parse_i64(expires).map_or(0, |at| at.max(0) as u64);
        // A missing key gives the null reply `$-1`, which has no second line.
        let start = dump.iter().position(|byte| *byte == b'\n');
        Ok(start.map(|start| Dump { bytes: dump[start + 1..].to_vec(), expires }))
    }
}

/// Executes the current command, which must be `MOVE`, or `COPY` with the option `DB`.
pub(crate) async fn transfer(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let Route::Transfer(transfer) = session.spec().route(args) else {
        unreachable!("the dispatch has asked for the route");
    };
    let from = args.at(1);
    let to = args.at(transfer.to);
    if from == to && session.server().table_name(transfer.database) == session.table().name() {
        return Err(Failure::other("ERR source and destination objects are the same"));
    }
    session.authorize_database(transfer.database)?;
    let target = session.server().open_database(transfer.database).await?;
    session.note_opened(&target, transfer.database);
    if target.is_typed() || target.kind() == Kind::Bag {
        let text = match target.is_typed() {
            true => {
                "is a typed table, which stores the values of a Rust application; use a table with \
                 ENCODING bytes"
            }
            false => {
                "is a bag, so keys cannot be moved or copied into it; select it, and add values \
                 with SADD"
            }
        };
        return Err(Failure::Other(format!("WRONGTYPE the other database {text}")));
    }
    let locked = if transfer.moves { Some(lock_key(session, from).await?) } else { None };
    let mut locking = pin!(async {
        match &locked {
            Some(ticket_guard) => ticket_guard.keep_key_locked(from).await,
            None => pending().await,
        }
    });
    for _ in 0..MAX_MOVE_ATTEMPTS {
        let ended = tokio::select! {
            biased;
            ended = attempt(session, &target, [from, to], &transfer) => ended?,
            never = &mut locking => match never {},
        };
        if let Some(is_done) = ended {
            reply.integer(is_done.into());
            return Ok(());
        }
    }
    Err(Failure::other("TRYAGAIN other clients keep changing the key; it was not moved"))
}

/// Locks `key` at the leader, so that its other writers wait. Waits while another move has the
/// lock.
async fn lock_key(session: &Session, key: &[u8]) -> Result<TicketGuard, Failure> {
    loop {
        let locked =
            TicketGuard::lock_key(session.table().clone(), session.new_ticket(), key).await;
        let refusal = |_| {
            Failure::other(
                "TRYAGAIN no reply from the cluster in time; the key was not moved, so it is safe \
                 to retry",
            )
        };
        match locked.map_err(refusal)? {
            None => sleep(KEY_LOCK_RETRY_DELAY).await,
            Some(ticket_guard) => return Ok(ticket_guard),
        }
    }
}

/// Makes one attempt. Returns the command's result, which is false if the source is missing or the
/// target exists. Returns `None` if the key has changed meanwhile, so that the move must start
/// again.
async fn attempt(
    session: &mut Session,
    target: &RawTable,
    [from, to]: [&[u8]; 2],
    transfer: &Transfer,
) -> Result<Option<bool>, Failure> {
    let source = session.table().clone();
    catch_up(session, &source, &[]).await?;
    let original = source.watch_keys([from]);
    original.check_decided().map_err(|error| session.server().failure_of(error))?;
    let Some(value) = Dump::read(session, &source, from).await? else { return Ok(Some(false)) };
    let expires = value.expires.to_string();
    let mut restore = vec![b"restore", to, expires.as_bytes(), &value.bytes, b"absttl"];
    restore.extend(transfer.replaces.then_some(&b"replace"[..]));
    let announces = if transfer.moves { NotificationMode::Move } else { NotificationMode::Copy };
    match execute_at_leader(session, target, &restore, announces, &[])
        .await
        .map_err(|it| session.server().failure_of(it))?
    {
        Err(taken) if taken.to_string().starts_with("BUSYKEY") => return Ok(Some(false)),
        copied => copied?,
    }
    if !transfer.moves {
        return Ok(Some(true));
    }
    let stopped =
        match execute_at_leader(session, &source, &[b"del", from], announces, &[&original]).await {
            Ok(Ok(())) => return Ok(Some(true)),
            Err(WriteError::Refused(Refused::Changed)) => Ok(None),
            Ok(Err(failure)) => Err(failure),
            Err(error) if error.is_undone() => Err(session.server().failure_of(error)),
            // The delete may have taken effect, so the copy must stay.
            Err(error) => return Err(session.server().failure_of(error)),
        };
    delete_copy(session, target, to, &value).await?;
    stopped
}

/// Deletes a copy, unless another client has written its key since.
async fn delete_copy(
    session: &mut Session,
    target: &RawTable,
    key: &[u8],
    copy: &Dump,
) -> CommandResult {
    let unchanged = target.watch_keys([key]);
    if Dump::read(session, target, key).await?.as_ref() != Some(copy) {
        return Ok(());
    }
    match execute_at_leader(
        session,
        target,
        &[b"del", key],
        NotificationMode::Commands,
        &[&unchanged],
    )
    .await
    {
        Err(WriteError::Refused(Refused::Changed)) => Ok(()),
        deleted => deleted.map_err(|error| session.server().failure_of(error))?,
    }
}
