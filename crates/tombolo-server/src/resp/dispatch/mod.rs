//! The one way from a client's words to a reply.
//!
//! [`run_batch`] runs the commands on data that have arrived together. For a command that cannot
//! join them, [`begin`] finds the command table entry, checks ACL permissions and pauses, and runs
//! the command as far as it can without waiting. The connection does the waiting. After a wait that
//! others can prolong, the command goes through all checks again ([`again`]).

mod exec;
mod pipeline;

pub(super) use pipeline::{CallOutcome, CallResults, Pipeline, ReceivedCommand};

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use tombolo::raw::RawTable;
use tombolo_data::Order;
use tombolo_redis::protocol::{Args, Failure, Protocol, Reply, Requests, quoted};
use tombolo_redis::spec::{
    self, ADMIN, NOT_QUEUED, CommandResult, FAST, FLUSHES, Group, WHILE_SUBSCRIBED, NO_AUTH, READ, READS_TIME, Route,
    Run, ScriptKind, Spec, WRITE,
};
use tombolo_redis::{Executed, CallHeader, ClientContext};

use super::commands::entry::{AsyncHandler, Handler, boxed};
use super::commands::{check_on_sentinel, entry_of, handler_of, select};
use super::execute::{LocalBatch, header, script_header, transfer, with_batch};
use super::scripts::{StoredScript, check_function_synced, is_long_script, writes};
use super::server::ServerState;
use super::session::multi::{MultiQueue, QueuedCommand};
use super::session::{ReplyMode, Session};
use super::statistics::RedactedArgs;
use crate::strict_tables::needs_read_barrier;

/// Size of a transaction's commands on data, in bytes, above which no short run is tried.
const LONG_TRANSACTION_BYTES: usize = 256 << 10;

/// Approximate memory of a queued command besides its words, in bytes.
const QUEUED_COMMAND_OVERHEAD: usize = 64;

// MERGED: The batch: commands that have arrived together, and run under one hold of the table's lock.
//
// # The problem
//
// A command such as `INCR` is cheap. Its surroundings are not: the checks of the connection's
// state, the executor, the clock, the table's lock, and a frame for each peer. A client that sends
// 16 commands in one packet should pay for those once.
//
// # The mechanism
//
// [`run_batch`] tests once that the connection is in no rare state, such as inside MULTI. It then
// runs one command on data after the other in one [`LocalBatch`], each as its own transaction.
// For example, `SET a 1`, `GET a`, `INCR n`, `SELECT 1`, `GET b` are two batches, with `SELECT`
// between them.
//
// A command that cannot join ends the batch, and gets the complete checks of [`begin`]. Examples
// are a command about the connection, one that is refused, and any command during a pause. If such
// a command is on data and passes, it runs in a batch of its own. A command that has to wait, for
// the leader or for an element, ends the batch too.
//
// # Invariants
//
// - A command joins only if all checks of [`begin`] would let it run at once.
// - The lock is released before anything that takes other locks, or the table's lock again:
//   tracking keys for a client's cache, reporting a use, the slow log, and [`begin`].

/// Runs the current command of `requests`, and the following ones for as long as they may join it
/// and `may_continue` returns true. Advances `requests` past the commands that have ended.
///
/// A result other than [`Step::Done`] is the state of the command that is the current one then.
#[inline]
pub(crate) fn run_batch(
    session: &mut Session,
    requests: &mut Requests<'_>,
    reply: &mut Reply,
    may_continue: impl Fn(&Session, &Reply) -> bool,
) -> Step {
    let Some(mut args) = requests.current() else { return Step::Done };
    let first = session.is_ordinary(reply.protocol).then(|| admit(session, args)).flatten();
    let mut permitted = match first {
        None => 0,
        Some(_) if session.login().is_unrestricted() => requests.len(),
        Some(_) => count_permitted(session, requests),
    };
    let Some(mut spec) = first.filter(|_| permitted > 0) else {
        return run_checked(session, requests, args, reply);
    };
    // The position of the first reply whose preceding invalidations are still to be written.
    let mut deferred = None;
    let step = with_batch(session, reply.protocol, |session, batch| {
        loop {
            let step = match session.tracking() {
                None => run_admitted(session, batch, spec, args, reply),
                Some(_) => run_tracked(session, batch, spec, args, &mut deferred, reply),
            };
            if !matches!(step, Step::Done) {
                return step;
            }
            requests.advance();
            let is_last = requests.is_input_drained();
            if let Some(time) = session.end_command(spec, is_last) {
                batch.unlock();
                log_slow(session, spec, args, time);
            }
            permitted -= 1;
            if permitted == 0 || !may_continue(session, reply) {
                return Step::Done;
            }
            let Some(next) = requests.current() else { return Step::Done };
            let Some(admitted) = admit(session, next) else { return Step::Done };
            args = next;
            spec = admitted;
        }
    });
    if let Some(start) = deferred {
        session.write_invalidations_before(start, reply);
    }
    step
}

/// Runs a command that cannot join a batch, as far as possible without waiting.
#[inline(never)]
fn run_checked(
    session: &mut Session,
    requests: &mut Requests<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> Step {
    let step = begin(session, args, reply);
    if let Step::Done = step {
        requests.advance();
        record_command(session, || args, requests.is_input_drained());
    }
    step
}

/// Returns the command table entry of a command that may join a batch, ACL permissions aside.
///
/// FCALL does not join, because finding its library takes another lock. Nor does the script of a
/// restricted user, whose permissions take long to encode, or that of a client with a cache.
#[inline(always)]
fn admit(session: &Session, args: Args<'_>) -> Option<&'static Spec> {
    let server = session.server();
    let table = session.table();
    let spec = server.commands().resolve(args).ok()??;
    // Other threads change these states, and each takes effect from the next command on.
    let is_rare = server.clients().pause().may_be_active()
        | server.clients().monitors().is_active()
        | table.is_paused()
        | table.is_congested()
        | !table.is_writable();
    let is_data_command = match spec.run {
        Run::Data(_) | Run::OfUser(_) | Run::Pop(_) => true,
        Run::Script(ScriptKind::Text | ScriptKind::Sha1) => {
            session.login().is_unrestricted() && session.tracking().is_none()
        }
        _ => false,
    };
    (is_data_command && !is_rare && spec.takes(args.len())).then_some(spec)
}

/// Returns the number of commands before the first one that the client's user may not send.
///
/// All are checked before the lock is taken, because no meter bounds the matching of key patterns.
#[inline(never)]
fn count_permitted(session: &Session, requests: &Requests<'_>) -> usize {
    let is_permitted = |args: &Args<'_>| {
        admit(session, *args).is_some_and(|spec| session.permits(spec, *args).is_ok())
    };
    requests.clone().take_while(is_permitted).count()
}

/// Runs a command that has joined the batch.
#[inline]
fn run_admitted(
    session: &mut Session,
    batch: &mut LocalBatch<'_>,
    spec: &'static Spec,
    args: Args<'_>,
    reply: &mut Reply,
) -> Step {
    let start = reply.len();
    session.receive_command(Some(spec));
    if let Some(found) = session.server().uses().detect(spec, args)
        && !session.has_reported(found)
    {
        batch.unlock();
        session.report_use(found);
    }
    session.start_command(spec);
    let attempted = run_data_command(session, batch, spec, args, reply);
    // The invalidations around the reply come from the table's feed, which needs the lock.
    if session.tracking().is_some() {
        batch.unlock();
    }
    finish_attempt(session, attempted, start, reply)
}

/// Does the same as [`run_admitted`] for a client that has a cache.
///
/// Such a client gets the invalidations of all earlier writes before each reply, and those of the
/// command's own keys after the reply. Reading them needs the table's lock. But a write to keys
/// that the client has not cached has no invalidations of its own. So consecutive writes of that
/// kind keep the lock, and the invalidations are inserted before the first of their replies
/// afterwards. `deferred` is the position of that reply.
#[inline(never)]
fn run_tracked(
    session: &mut Session,
    batch: &mut LocalBatch<'_>,
    spec: &'static Spec,
    args: Args<'_>,
    deferred: &mut Option<usize>,
    reply: &mut Reply,
) -> Step {
    session.tracking_mut().into_iter().for_each(|tracking| tracking.take_caching_choice());
    if let Some(tracking) = session.suspend_tracking_for(spec, args) {
        deferred.get_or_insert(reply.len());
        let step = run_admitted(session, batch, spec, args, reply);
        session.resume_tracking(tracking);
        return step;
    }
    batch.unlock();
    if let Some(start) = deferred.take() {
        session.write_invalidations_before(start, reply);
    }
    run_admitted(session, batch, spec, args, reply)
}

// MERGED: The attempts to run a command.

/// Checks a command that has just arrived, and runs it as far as possible without waiting.
pub(crate) fn begin(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Step {
    let start = reply.begin(session.server().settings().max_reply);
    let attempted = first_attempt(session, args, reply);
    finish_attempt(session, attempted, start, reply)
}

/// Runs the current command again after a wait. `has_turn` is true if it has waited for a paused
/// table, and is now the first in line.
pub(crate) fn retry(
    session: &mut Session,
    args: Args<'_>,
    has_turn: bool,
    reply: &mut Reply,
) -> Step {
    let start = reply.begin(session.server().settings().max_reply);
    // The client may have lost its rights while it waited.
    if !session.refresh_user() {
        session.close_after_reply();
        return Step::Done;
    }
    let spec = session.spec();
    let checked = check(session, spec, args, reply.protocol);
    let attempted = checked.and_then(|()| attempt(session, spec, args, has_turn, reply));
    finish_attempt(session, attempted, start, reply)
}

#[inline]
fn first_attempt(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<Step, Failure> {
    let found = session.server().commands().resolve(args);
    // This precedes the checks, so that they apply to the table that the command will use.
    if session.has_provisional_numbers()
        && matches!(found, Ok(Some(spec)) if session.must_follow(spec))
    {
        return Ok(Step::FollowNumber);
    }
    session.receive_command(*found.as_ref().unwrap_or(&None));
    let checked = found.and_then(|found| {
        let spec = found.ok_or_else(|| unknown(session, args))?;
        check(session, spec, args, reply.protocol).map(|()| spec)
    });
    if let Ok(spec) = checked {
        observe(session, spec, args);
    }
    if session.queue().is_some() && !checked.as_ref().is_ok_and(|spec| spec.has(NOT_QUEUED)) {
        return queue_command(session, checked, args, reply);
    }
    let spec = checked?;
    session.start_command(spec);
    if let Some(tracking) = session.tracking_mut()
        && !entry_of(spec).is_some_and(|entry| entry.keeps_caching)
    {
        tracking.take_caching_choice();
    }
    attempt(session, spec, args, false, reply)
}

/// Runs a command that the client may send, unless a pause holds it.
#[inline]
fn attempt(
    session: &mut Session,
    spec: &'static Spec,
    args: Args<'_>,
    has_turn: bool,
    reply: &mut Reply,
) -> Result<Step, Failure> {
    if session.subscriptions().delays(spec) {
        return Ok(Step::BehindMessages);
    }
    if is_client_paused(session, spec, args) || !has_turn && is_table_paused(session, spec, args)? {
        return Ok(Step::Paused);
    }
    // Besides the writers, WATCH and EXEC take the table's lock.
    if session.table().is_congested()
        && (spec.has(WRITE) || spec.group == Group::Transactions)
        && !has_turn
    {
        return Ok(Step::Congested);
    }
    if reads_strict_table(session, spec, args) {
        let Some(passed) = session.barrier_result() else { return Ok(Step::Barrier) };
        passed.map_err(|error| session.server().failure_of(error))?;
    }
    match handler_of(spec) {
        Handler::Data => with_batch(session, reply.protocol, |session, batch| {
            run_data_command(session, batch, spec, args, reply)
        }),
        _ if session.outbox().memory_bytes() > 0 => Ok(Step::BehindMessages),
        Handler::Now(run) => {
            reply.begin(session.server().max_server_reply());
            run(session, args, reply).map(|()| Step::Done)
        }
        Handler::Later(run) => Ok(Step::Later(run)),
        Handler::Waits(run) => Ok(Step::Waits(run)),
        Handler::Multi => begin_transaction(session, reply),
        Handler::Exec => match session.queue() {
            None => Err(Failure::other("ERR EXEC without MULTI")),
            Some(queue) => Ok(if queue.is_long { Step::Long } else { Step::Call }),
        },
    }
}

/// Runs a command on data that has passed its checks in `batch`, or else returns the step in which
/// it continues. If the client has a cache, `batch` must not be locked.
#[inline]
fn run_data_command(
    session: &mut Session,
    batch: &mut LocalBatch<'_>,
    spec: &Spec,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<Step, Failure> {
    // An invalid timeout is an error even if there is an element.
    spec.wait(args)?;
    if let Some(tracking) = session.tracking_mut() {
        tracking.begins(spec, args);
    }
    let order = match spec.route(args) {
        Route::Transfer(_) => return Ok(Step::Later(boxed!(transfer))),
        _ if begins_long(session, spec, args) => return Ok(Step::Long),
        Route::Read => None,
        Route::Write => Some(Order::Table),
        Route::Leader => Some(Order::Leader),
    };
    let start = reply.len();
    let is_script = matches!(spec.run, spec::Run::Script(_));
    let executed = match is_script || order.is_none() && spec.has(WRITE) {
        true => execute_with_own_header(session, batch, spec, order, args, reply),
        false => batch.execute(session, spec, order, args, reply),
    };
    match executed {
        Ok(executed) => Ok(executed.map_or(Step::Call, Step::from)),
        Err(failure) => {
            reply.truncate(start);
            step_after_failure(session, batch, failure)
        }
    }
}

/// Executes a script, or a command such as SORT that only reads with these arguments. The latter
/// must not wait for other clients as a write does.
#[inline(never)]
fn execute_with_own_header(
    session: &mut Session,
    batch: &mut LocalBatch<'_>,
    spec: &Spec,
    order: Option<Order>,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<Option<Executed>, Failure> {
    let has_manners = order.is_some() || session.server().notifier().publisher.classes().has(b'm');
    let manners = if has_manners { session.manners() } else { ClientContext::default() };
    if !matches!(spec.run, spec::Run::Script(_)) {
        let header = CallHeader { manners, ..header(session, reply.protocol) };
        return batch.execute_with_header(session, &header, spec, order, args, reply);
    }
    let stored = StoredScript::named_by(session.server(), spec, args);
    let order = order.filter(|_| writes(spec, args, stored.as_ref()));
    let rights = session.encoded_permissions();
    let header =
        script_header(session, reply.protocol, &rights, stored.iter().map(StoredScript::reference));
    batch.execute_with_header(session, &CallHeader { manners, ..header }, spec, order, args, reply)
}

/// Returns the step in which a command tries again after a failure, or else that failure.
#[cold]
fn step_after_failure(
    session: &Session,
    batch: &mut LocalBatch<'_>,
    failure: Failure,
) -> Result<Step, Failure> {
    match failure {
        _ if failure.needs_long_run() => Ok(Step::Long),
        // The table was paused after the checks.
        Failure::Paused => {
            batch.unlock();
            if session.has_paused(session.table()) { Err(failure) } else { Ok(Step::Paused) }
        }
        _ => Err(failure),
    }
}

fn unknown(session: &mut Session, args: Args<'_>) -> Failure {
    let name = args.at(0);
    if name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:") {
        // This is an HTTP request. A web page can make a browser send one here, with commands in
        // its body. So close the connection without a reply, before the body is read.
        tracing::warn!(
            "closed a Redis connection that sent an HTTP request; this is either a client that \
             uses the wrong port, or a cross-site attack"
        );
        session.close_after_reply();
        *session.reply_mode_mut() = ReplyMode::None;
    }
    let mut shown = String::new();
    for arg in args.from(1) {
        if shown.len() >= 128 {
            break;
        }
        shown += &format!("'{}' ", quoted(arg, 128 - shown.len()));
    }
    shown += alternative(name);
    let name = quoted(name, 128);
    Failure::Other(format!("ERR unknown command '{name}', with args beginning with: {shown}"))
}

/// Returns what replaces a command that Redis has and Tombolo lacks, or else an empty string.
fn alternative(name: &[u8]) -> &'static str {
    let is_any = |names: &[&str]| names.iter().any(|it| name.eq_ignore_ascii_case(it.as_bytes()));
    if is_any(&["save", "bgsave", "bgrewriteaof"]) {
        "(a Tombolo node with --data-dir writes snapshots automatically; to save a copy now, run \
         `tombolo backup FILE`)"
    } else if is_any(&["replicaof", "slaveof", "failover"]) {
        "(Tombolo has no masters and replicas; to add a node, start it with --join)"
    } else {
        ""
    }
}

// MERGED: The conditions under which a command may run: its form, the client's rights, and pauses.

/// Checks that this connection may send a command.
#[inline]
fn check(session: &mut Session, spec: &'static Spec, args: Args<'_>, protocol: Protocol) -> CommandResult {
    if session.client().is_sentinel {
        check_on_sentinel(spec)?;
    }
    if !spec.takes(args.len()) {
        return Err(Failure::Arity(spec.name));
    }
    if !session.login().is_unrestricted() && !spec.has(NO_AUTH) {
        session.authorize(spec, args)?;
    }
    if let Some(limit) =
        entry_of(spec).map(|entry| entry.max_bytes).filter(|limit| args.size() > *limit)
    {
        let name = spec.name;
        return Err(Failure::Other(format!(
            "ERR the arguments of '{name}' can have at most {limit} bytes; send less at a time"
        )));
    }
    if !spec.has(WHILE_SUBSCRIBED) && session.subscriptions().restricts(protocol) {
        return Err(Failure::Listening(spec.name));
    }
    if spec.has(READ | WRITE) {
        session.check_open()?;
        session.check_not_typed()?;
        check_function_synced(session.server(), spec, args)?;
    }
    Ok(())
}

/// True if a command has to wait for the end of CLIENT PAUSE. An operator's commands never wait, so
/// that the pause can be ended, and nor do those that end or reset the connection, or ask a
/// Sentinel.
#[inline]
fn is_client_paused(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    let never_waits = || {
        session.client().is_sentinel || spec.has(ADMIN) || spec.has(NO_AUTH) && spec.has(NOT_QUEUED)
    };
    session.server().clients().pause().blocks(|| counts_as_write(session, spec, args))
        && !never_waits()
}

fn counts_as_write(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    // A script counts as a write only if it may write.
    may_write(session, spec, args) || spec.counts_as_write() && !spec.has(WRITE)
}

/// True if a command has to wait for the end of TOMBOLO PAUSE.
///
/// # Errors
///
/// If this connection holds the pause, so that the command would wait for itself.
#[inline]
fn is_table_paused(session: &Session, spec: &Spec, args: Args<'_>) -> Result<bool, Failure> {
    let table = written_table(session);
    // A table that was dropped during its pause holds nobody any more.
    if !table.is_paused() || table.is_withdrawn() || !may_write(session, spec, args) {
        return Ok(false);
    }
    if session.has_paused(table) {
        let text = "ERR this connection has paused the table: UNPAUSE it first, or write on \
                    another connection";
        return Err(Failure::other(text));
    }
    Ok(true)
}

/// True if a command, and a transaction that has it, skips its short run. All others begin short,
/// and begin again if their failure [asks for that](Failure::needs_long_run).
#[inline]
fn begins_long(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    let is_large = |queue: &MultiQueue| {
        queue.data_commands.bytes().len() + args.size() > LONG_TRANSACTION_BYTES
    };
    // The clients that have caches are told before a flush, which no transaction can undo.
    spec.has(FLUSHES)
        || is_long_script(session, spec, args)
        || session.queue().is_some_and(is_large)
}

/// True if a command reads this node's copy of a strict table, and so needs a barrier first.
#[inline]
fn reads_strict_table(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    // The time of a strict table stands still between the entries of its log.
    needs_read_barrier(session.table())
        && spec.has(READ | WRITE | READS_TIME)
        && !may_write(session, spec, args)
}

/// The pause that holds a command.
pub(crate) enum ActivePause {
    Clients { server: Arc<ServerState>, is_write: bool },
    Table(RawTable),
}

impl ActivePause {
    /// Returns the pause that holds the current command.
    pub(crate) fn blocking(session: &Session, args: Args<'_>) -> ActivePause {
        match is_client_paused(session, session.spec(), args) {
            true => ActivePause::Clients {
                server: Arc::clone(session.server()),
                is_write: counts_as_write(session, session.spec(), args),
            },
            false => ActivePause::Table(written_table(session).clone()),
        }
    }

    /// Waits for the end of the pause. Returns the command's turn at a table: the writers that came
    /// later wait until it is dropped.
    pub(crate) async fn ended(&self) -> Option<impl Send + use<'_>> {
        match self {
            ActivePause::Clients { server, is_write } => {
                server.clients().pause().ended(*is_write).await;
                None
            }
            // A table that was dropped has no turns. The checks then word the error.
            ActivePause::Table(table) => table.unpaused().await.ok(),
        }
    }
}

/// The table that a write of the current command goes to. Of several, a paused one.
#[inline]
fn written_table(session: &Session) -> &RawTable {
    let tables = session.queue().into_iter().flat_map(|queue| queue.tables());
    tables.max_by_key(|table| table.is_paused()).unwrap_or(session.table())
}

/// True if a command may write to the selected table.
fn may_write(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    match handler_of(spec) {
        Handler::Data => {
            writes(spec, args, StoredScript::named_by(session.server(), spec, args).as_ref())
        }
        Handler::Exec => session.queue().is_some_and(|queue| queue.may_write()),
        Handler::Now(_) | Handler::Later(_) | Handler::Waits(_) | Handler::Multi => spec.has(WRITE),
    }
}

// MERGED: The commands between MULTI and EXEC.

/// MULTI.
fn begin_transaction(session: &mut Session, reply: &mut Reply) -> Result<Step, Failure> {
    if session.queue().is_some() {
        return Err(Failure::other("ERR MULTI calls can not be nested"));
    }
    session.begin_multi();
    reply.ok();
    Ok(Step::Done)
}

/// Queues a command if it has passed its checks. As in Redis, a refusal spoils the transaction.
fn queue_command(
    session: &mut Session,
    checked: Result<&'static Spec, Failure>,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<Step, Failure> {
    let spec = checked.and_then(|spec| add_to_queue(session, spec, args).map(|()| spec));
    let spec = spec.inspect_err(|_| mark_failed(session))?;
    if let spec::Run::Select = spec.run {
        // Selected at once, so that the next commands are checked in their own table.
        return Ok(Step::Later(boxed!(select_now)));
    }
    reply.simple("QUEUED");
    Ok(Step::Done)
}

async fn select_now(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    select(session, args, reply).await.inspect_err(|_| mark_failed(session))
}

fn mark_failed(session: &mut Session) {
    if let Some(queue) = session.queue_mut() {
        queue.has_error = true;
    }
}

fn add_to_queue(session: &mut Session, spec: &'static Spec, args: Args<'_>) -> CommandResult {
    let is_transfer = spec.has(WRITE) && matches!(spec.route(args), Route::Transfer(_));
    let is_server_command = !matches!(handler_of(spec), Handler::Data);
    let spans_tables = is_transfer || is_server_command && spec.name == "flushall";
    let is_data_command = spec.has(READ | WRITE) && !spans_tables;
    if is_data_command && is_server_command {
        return Err(Failure::NotInside(spec.name));
    }
    if is_data_command || is_transfer {
        session.check_not_typed()?;
    }
    let writes = is_data_command && may_write(session, spec, args);
    let is_long = begins_long(session, spec, args);
    let target = is_data_command.then(|| session.selected());
    let Some(queue) = session.queue_mut() else {
        unreachable!("the dispatch queues only after MULTI");
    };
    // A transaction has no limit but the budget of clients.
    queue.bytes += QUEUED_COMMAND_OVERHEAD + args.size();
    let script_at = match spec.run {
        spec::Run::Script(ScriptKind::Text) => Some(1),
        _ => entry_of(spec).and_then(|entry| entry.script_at),
    };
    queue.scripts.extend(script_at.map(|at| args.at(at).to_vec()));
    if let Some(target) = target {
        queue.push(target, spec, args, [writes, is_long]);
        return Ok(());
    }
    if spans_tables {
        queue.open_from = Some(queue.later.len());
    }
    queue.order.push((spec, QueuedCommand::Alone(args.from(0).collect())));
    Ok(())
}

// MERGED: The end of a command: its error, its place in the statistics, and what others are shown of it.

/// The state of a command after an attempt to run it.
pub(crate) enum Step {
    /// The reply is written.
    Done,
    /// The command has not begun, because the selected database number may mean another table now.
    FollowNumber,
    /// The command waits for the end of a pause.
    Paused,
    /// The command waits for the end of a large transaction.
    Congested,
    /// The command reads a strict table, and waits for a barrier.
    Barrier,
    /// The command has to run in a call: at the leader, or as a transaction that only reads.
    Call,
    /// The command has to run on a thread of its own.
    Long,
    /// The command waits until the messages of earlier scripts are published, or until earlier
    /// subscriptions are confirmed.
    BehindMessages,
    /// The command waits for other clients, which came first.
    BehindWaiters,
    /// A blocking command has found no element.
    NoElement,
    /// The command goes on in this function.
    Later(AsyncHandler),
    /// As `Later`, for as long as the client likes.
    Waits(AsyncHandler),
}

impl From<Executed> for Step {
    fn from(executed: Executed) -> Step {
        match executed {
            Executed::Replied => Step::Done,
            Executed::WouldBlock => Step::NoElement,
        }
    }
}

/// Ends an attempt whose reply begins at `start`. An error replaces the reply.
#[inline(always)]
pub(crate) fn finish_attempt(
    session: &mut Session,
    attempted: Result<Step, Failure>,
    start: usize,
    reply: &mut Reply,
) -> Step {
    let is_replied = matches!(attempted, Ok(Step::Done)) && !reply.has_overflowed();
    let position = if is_replied && session.tracking().is_none() {
        session.reply_mode_mut().end(reply, start);
        start..reply.len()
    } else {
        match finish_unusual_attempt(session, attempted, start, reply) {
            ControlFlow::Continue(position) => position,
            ControlFlow::Break(step) => return step,
        }
    };
    session.writes_mut().replied(position);
    Step::Done
}

/// The part of [`conclude`] for an error, a wait, or a client with a cache. Returns the position of
/// the reply, or else the step that the command waits in.
#[inline(never)]
fn finish_unusual_attempt(
    session: &mut Session,
    attempted: Result<Step, Failure>,
    start: usize,
    reply: &mut Reply,
) -> ControlFlow<Step, Range<usize>> {
    let written = session.writes().current();
    if let Some(tracking) = session.tracking_mut()
        && !matches!(attempted, Ok(Step::Call | Step::Long | Step::Later(_)))
    {
        tracking.ends(written);
    }
    match attempted {
        Ok(Step::Done) => replace_if_failed(session, Ok(()), start, reply),
        Ok(step) => return ControlFlow::Break(step),
        Err(Failure::Behind) => return ControlFlow::Break(Step::BehindWaiters),
        Err(failure) => replace_if_failed(session, Err(failure), start, reply),
    }
    session.reply_mode_mut().end(reply, start);
    ControlFlow::Continue(match session.tracking() {
        None => start..reply.len(),
        Some(_) => session.write_invalidations_around(start, reply),
    })
}

/// Replaces the reply from `start` on by an error, if the command has failed or said too much.
fn replace_if_failed(session: &Session, done: CommandResult, start: usize, reply: &mut Reply) {
    let failure = match done {
        Ok(()) if !reply.has_overflowed() => return,
        Ok(()) => Failure::ReplyTooLarge(reply.limit()),
        Err(failure) => failure,
    };
    let error = failure.to_string();
    session.meter().failed(session.server().statistics(), session.command(), &error);
    reply.truncate(start);
    reply.error(&error);
}

/// Refuses a command that has not begun, such as one that was too large to be read.
pub(crate) fn refuse_unread(session: &mut Session, failure: Failure, reply: &mut Reply) {
    session.receive_command(None);
    if let Some(queue) = session.queue_mut() {
        queue.has_error = true;
    }
    let start = reply.begin(usize::MAX);
    finish_attempt(session, Err(failure), start, reply);
}

/// Counts the command that has ended. `is_last` is true if no further command has arrived.
/// `args` is called only if the command was slow.
#[inline]
pub(crate) fn record_command<'a>(
    session: &mut Session,
    args: impl FnOnce() -> Args<'a>,
    is_last: bool,
) {
    let Some(spec) = session.command() else { return };
    if let Some(time) = session.end_command(spec, is_last) {
        log_slow(session, spec, args(), time);
    }
}

/// Adds a command to the slow log and the latency monitor, if its time exceeds their thresholds.
#[cold]
fn log_slow(session: &Session, spec: &Spec, args: Args<'_>, time: Duration) {
    let statistics = session.server().statistics();
    if statistics.monitor.wants(time) {
        statistics.monitor.add(spec.has(FAST), time);
    }
    if statistics.slow_log.wants(time) {
        let name = session.client().details().name.clone();
        statistics.slow_log.add(
            time,
            redacted_args(spec, args),
            session.client().address.to_string(),
            name,
        );
    }
}

/// Looks for signs of locks and queues in a command that has passed its checks, and shows it to the
/// clients that monitor this node.
#[inline]
fn observe(session: &mut Session, spec: &Spec, args: Args<'_>) {
    if let Some(found) = session.server().uses().detect(spec, args) {
        session.report_use(found);
    }
    show_to_monitors(session, spec, args);
}

/// Shows a command that has passed its checks to the clients that monitor this node.
#[inline]
fn show_to_monitors(session: &Session, spec: &Spec, args: Args<'_>) {
    let monitors = session.server().clients().monitors();
    // As in Redis, administrative commands are hidden, because they may contain secrets.
    if monitors.is_active() && !spec.has(ADMIN) {
        monitors.show(session.number(), &session.client().address, &redacted_args(spec, args));
    }
}

/// Returns the words of a command as other clients may see them.
fn redacted_args(spec: &Spec, args: Args<'_>) -> RedactedArgs {
    RedactedArgs::of(args.from(0), entry_of(spec).and_then(|entry| (entry.secret_from)(args)))
}

#[cfg(test)]
mod tests {
    use super::{RedactedArgs, redacted_args};
    use crate::resp::commands::TABLE;
    use crate::resp::commands::entry::with_args;

    #[test]
    fn no_password_is_shown() {
        let secrets = [
            "auth u secret",
            "HELLO 3 auth u secret",
            "acl SetUser u >secret",
            "CONFIG set maxmemory 1 RequirePass secret",
            "acl dryrun u auth secret",
            "config set masterauth secret",
        ];
        for line in secrets {
            let RedactedArgs(words) =
                with_args(line, |args| redacted_args(TABLE.resolve(args).unwrap().unwrap(), args));
            assert!(words.len() >= 3 && !words.concat().ends_with(b"secret"), "{words:?}");
        }
    }
}
