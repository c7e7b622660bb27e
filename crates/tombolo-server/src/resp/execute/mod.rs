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
//! (`long`).
//!
//! Some effects of a command belong to the client's node, such as statistics, `ACL LOG` entries and
//! the messages of a script. The executor returns them as `SideEffects`, and [`apply_side_effects`]
//! applies them.
//!
//! Blocking commands (`blocking`), and `MOVE` and `COPY … DB` (`transfer`), repeat or combine these
//! steps.

mod blocking;
mod long;
mod transfer;

pub(super) use blocking::{BlockedCommand, WaiterBackoff};
pub(super) use long::{ScriptKeyWatches, execute_long, flush};
pub(super) use transfer::transfer;

use std::sync::{Arc, Weak};

use tokio::time::Instant;
use tombolo_data::{Allowance, Meter, Order, Transaction};
use tombolo_node::{
    self, ForwardReason, KeyWatch, LocalOutcome, Node, RawTable, Refused, TransactionBatch,
    WriteError,
};
use tombolo_redis::protocol::{Args, Command, Failure, Protocol, ReplyBuffer};
use tombolo_redis::spec::{CommandResult, Spec};
use tombolo_redis::{
    Call, CallHeader, CallResponse, CommandOutcome, CommandTable, Executed, Executor, ExecutorHost,
    NotificationMode, PROCEDURE, ScriptSource, SideEffects, WaitQueues, serve,
};

use super::failure;
use super::scripts::{KillSignal, text_of};
use super::session::Session;
use super::settings::Settings;
use super::statistics::RedactedArgs;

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
    let Settings { ack, ack_timeout, .. } = *session.server().settings();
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
pub(crate) async fn execute_at_leader(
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
