//! Decides what happens to a parsed command: checks it, and runs it, queues it, or lets it wait.
//!
//! Deciding never waits. Each attempt to run a command returns a [`Step`]: either the reply is
//! written, or the step names what the command needs, such as the leader. The connection waits for
//! that, and calls [`retry`], which repeats all checks, because permissions or the table may have
//! changed.
//!
//! There are two entry points:
//! - [`begin`] is the general path. It looks the command up, checks its arity, the ACL permissions
//!   and the pauses, queues it inside `MULTI`, and otherwise runs it.
//! - [`run_batch`] is the fast path for data commands.
//!
//! If a command needs the leader, a [`Pipeline`] forwards it, together with the commands behind it,
//! in one request, named a *call*. The queued commands of `EXEC` are forwarded in the same way, and
//! [`ExecState`] assembles their reply. These two types follow the functions, and explain the
//! details.
//!
//! # Batches
//!
//! `INCR` itself is cheap, but the work around it is not: the checks of the connection's state, the
//! executor, the clock, the table's lock, and a frame for each peer. A client that sends 16
//! commands in one packet should pay for those once. So [`run_batch`] tests once that the
//! connection is in no special state, and then runs consecutive data commands in one
//! [`LocalBatch`], each as its own transaction. For example, `SET a 1`, `GET a`, `INCR n`,
//! `SELECT 1`, `GET b` are two batches, with `SELECT` between them. A command that cannot join the
//! batch ends it, and goes through [`begin`]. So does a command that has to wait.
//!
//! Invariant: a command joins a batch only if all checks of [`begin`] would let it run at once.
//!
//! Invariant: the batch releases the table's lock before anything that takes another lock, or takes
//! the table's lock again: tracking keys for a client's cache, reporting a risky use, the slow log,
//! and [`begin`].

use std::collections::{HashSet, VecDeque};
use std::iter::Peekable;
use std::mem::take;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use tombolo_data::Order;
use tombolo_node::{KeyWatch, RawTable, Refused, WriteError};
use tombolo_redis::protocol::{Args, Failure, Protocol, ReplyBuffer, Requests, quoted};
use tombolo_redis::spec::{
    self, ADMIN, CommandResult, FAST, FLUSHES, Group, NO_AUTH, NOT_QUEUED, READ, READS_TIME, Route,
    Run, ScriptKind, Spec, WHILE_SUBSCRIBED, WRITE,
};
use tombolo_redis::{
    Call, CallHeader, CallResponse, ClientContext, CommandOutcome, CommandOutcomes, Executed,
    SideEffects,
};

use super::commands::entry::{AsyncHandler, Handler, boxed};
use super::commands::{check_on_sentinel, entry_of, handler_of, select};
use super::execute::{
    LocalBatch, RunLength, ScriptKeyWatches, WaiterBackoff, catch_up, execute_long, forward_call,
    header, parse_call_result, read, relay_reply, script_header, transfer, with_batch,
};
use super::risky_uses::RiskyUse;
use super::scripts::{StoredScript, cache_script, check_function_synced, is_long_script, writes};
use super::server::ServerState;
use super::session::multi::{MultiQueue, QueuedCommand, WatchedKeys};
use super::session::{ReplyMode, Session};
use super::statistics::RedactedArgs;

/// Size of a transaction's data commands, in bytes, above which the transaction runs on a thread of
/// its own at once (a long run), without a first attempt on the connection's thread.
const LONG_TRANSACTION_BYTES: usize = 256 << 10;

/// Approximate memory of a queued command besides its arguments, in bytes.
const QUEUED_COMMAND_OVERHEAD: usize = 64;

/// The result of one attempt to run a command: it is done, or has to wait for something.
pub(crate) enum Step {
    /// The reply is written.
    Done,
    /// The command has not begun, because the selected database number may mean another table now.
    /// That can happen while its default table, such as `db4`, is unwritten. The session has to
    /// select the number again; see the overview of `session`.
    FollowNumber,
    /// The command waits for the end of `CLIENT PAUSE` or `TOMBOLO PAUSE`.
    Paused,
    /// The command waits until a large transaction has released the table's lock.
    Congested,
    /// The command reads a strict table, and waits for a read barrier: until this node has every
    /// acknowledged write of that table.
    Barrier,
    /// The command has to be forwarded to the leader, in a request that is named a *call*. `EXEC`
    /// always takes this step; its call runs on this node if the transaction only reads.
    Call,
    /// The command needs too much work for the connection's thread, and has to be restarted as a
    /// long run on a thread of its own.
    Long,
    /// The command waits until the messages of earlier scripts are published, or until earlier
    /// subscriptions are confirmed. That keeps the order of a connection's effects.
    BehindMessages,
    /// The command would take an element that a blocked client has been waiting for. It is retried
    /// shortly.
    BehindWaiters,
    /// A blocking command, such as `BLPOP`, has found no element.
    NoElement,
    /// The command continues in this asynchronous handler.
    Later(AsyncHandler),
    /// Like `Later`, but the client decides how long the command waits, as with `WAIT`.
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

// The fast path: batches of data commands.

/// Runs the current command of `requests`, and the following ones for as long as they may join the
/// batch and `may_continue` returns true. Advances `requests` past the commands that have ended.
///
/// After any result other than [`Step::Done`], the current command of `requests` has to wait.
#[inline]
pub(crate) fn run_batch(
    session: &mut Session,
    requests: &mut Requests<'_>,
    reply: &mut ReplyBuffer,
    may_continue: impl Fn(&Session, &ReplyBuffer) -> bool,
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
    // For a client with `CLIENT TRACKING`: the offset in `reply` at which cache invalidations still
    // have to be inserted; see `run_tracked`.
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
    reply: &mut ReplyBuffer,
) -> Step {
    let step = begin(session, args, reply);
    if let Step::Done = step {
        requests.advance();
        record_command(session, || args, requests.is_input_drained());
    }
    step
}

/// Returns the command table entry if the command may join a batch. Does not check ACL permissions.
///
/// `FCALL` never joins, because finding its library takes another lock. A script does not join if
/// its user lacks some ACL permissions, because encoding those for the script is slow. Nor does it
/// join if its client uses `CLIENT TRACKING`.
#[inline(always)]
fn admit(session: &Session, args: Args<'_>) -> Option<&'static Spec> {
    let server = session.server();
    let table = session.table();
    let spec = server.commands().resolve(args).ok()??;
    // Other threads change these states at any time, so they are tested for each command.
    let is_rare = server.clients().pause().may_be_active()
        | server.clients().monitors().is_active()
        | table.is_paused()
        | table.is_congested()
        | !table.is_writable();
    let is_data_command = match spec.run {
        Run::Data(_) | Run::DataWithUser(_) | Run::Blocking(_) => true,
        Run::Script(ScriptKind::Text | ScriptKind::Sha1) => {
            session.login().is_unrestricted() && session.tracking().is_none()
        }
        _ => false,
    };
    (is_data_command && !is_rare && spec.accepts_arity(args.len())).then_some(spec)
}

/// Counts how many commands at the front of `requests` may join the batch, and are permitted to the
/// user.
///
/// Call this before the table's lock is taken, because matching key patterns can take long.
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
    reply: &mut ReplyBuffer,
) -> Step {
    let start = reply.len();
    session.receive_command(Some(spec));
    if let Some(found) = session.server().usage_detector().detect(spec, args)
        && !session.has_reported(found)
    {
        batch.unlock();
        session.report_use(found);
    }
    session.start_command(spec);
    let attempted = run_data_command(session, batch, spec, args, reply);
    // `finish_attempt` sends this client's cache invalidations. It reads them from the table's
    // change feed, which takes the table's lock, so release the lock first.
    if session.tracking().is_some() {
        batch.unlock();
    }
    finish_attempt(session, attempted, start, reply)
}

/// Does the same as [`run_admitted`] for a client with `CLIENT TRACKING`.
///
/// Such a client gets the invalidations of all earlier writes before each reply, and those of the
/// command's own keys after the reply. Reading them takes the table's lock, so the batch must
/// release it. The exception is a write to keys that the client has not cached, which causes no
/// invalidations for this client. Consecutive writes of that kind keep the lock. `deferred`
/// remembers the offset of their first reply, where the invalidations of other clients' writes are
/// inserted later.
#[inline(never)]
fn run_tracked(
    session: &mut Session,
    batch: &mut LocalBatch<'_>,
    spec: &'static Spec,
    args: Args<'_>,
    deferred: &mut Option<usize>,
    reply: &mut ReplyBuffer,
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

// The general path: one attempt to run one command.

/// Checks a command that has just arrived, and runs it as far as possible without waiting.
pub(crate) fn begin(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> Step {
    let start = reply.begin(session.server().settings().max_reply);
    let attempted = first_attempt(session, args, reply);
    finish_attempt(session, attempted, start, reply)
}

/// Runs the current command again after a wait. `has_turn` is true if the command is first in the
/// queue of a paused or congested table, so that it must not wait for that table again.
pub(crate) fn retry(
    session: &mut Session,
    args: Args<'_>,
    has_turn: bool,
    reply: &mut ReplyBuffer,
) -> Step {
    let start = reply.begin(session.server().settings().max_reply);
    // The user may have been deleted or changed while the command waited.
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
    reply: &mut ReplyBuffer,
) -> Result<Step, Failure> {
    let found = session.server().commands().resolve(args);
    // The selected database number may have been given to another table. Select it again before the
    // checks, so that they apply to the table that the command will really use.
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

/// Runs a command that has passed its checks, or returns the step in which it has to wait.
#[inline]
fn attempt(
    session: &mut Session,
    spec: &'static Spec,
    args: Args<'_>,
    has_turn: bool,
    reply: &mut ReplyBuffer,
) -> Result<Step, Failure> {
    if session.subscriptions().delays(spec) {
        return Ok(Step::BehindMessages);
    }
    if is_client_paused(session, spec, args) || !has_turn && is_table_paused(session, spec, args)? {
        return Ok(Step::Paused);
    }
    // A large transaction has the table's lock. Writes, `WATCH` and `EXEC` need it, and would block
    // this thread.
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

/// Runs a data command in `batch`, or returns the step in which it continues. The command must have
/// passed its checks. If the client has a cache, `batch` must not be locked.
#[inline]
fn run_data_command(
    session: &mut Session,
    batch: &mut LocalBatch<'_>,
    spec: &Spec,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Step, Failure> {
    // Validate the timeout of a blocking command. A bad one is an error even if an element is
    // there.
    spec.wait(args)?;
    if let Some(tracking) = session.tracking_mut() {
        tracking.begin_command(spec, args);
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

/// Executes a command that needs another [`CallHeader`], the context for the executor, than the
/// rest of its batch. A script needs its text and the user's permissions there. A write command
/// that only reads with these arguments, such as `SORT` without `STORE`, needs a header that does
/// not make it wait behind blocked clients.
#[inline(never)]
fn execute_with_own_header(
    session: &mut Session,
    batch: &mut LocalBatch<'_>,
    spec: &Spec,
    order: Option<Order>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Option<Executed>, Failure> {
    let needs_client_context =
        order.is_some() || session.server().notifier().publisher.classes().has(b'm');
    let client_context =
        if needs_client_context { session.client_context() } else { ClientContext::default() };
    if !matches!(spec.run, spec::Run::Script(_)) {
        let header = CallHeader { client: client_context, ..header(session, reply.protocol) };
        return batch.execute_with_header(session, &header, spec, order, args, reply);
    }
    let stored = StoredScript::named_by(session.server(), spec, args);
    let order = order.filter(|_| writes(spec, args, stored.as_ref()));
    let permissions = session.encoded_permissions();
    let header = script_header(
        session,
        reply.protocol,
        &permissions,
        stored.iter().map(StoredScript::reference),
    );
    batch.execute_with_header(
        session,
        &CallHeader { client: client_context, ..header },
        spec,
        order,
        args,
        reply,
    )
}

/// Returns the step in which a failed command tries again, or the failure if it is final.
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

/// Returns the error for an unknown command, in the wording of Redis.
fn unknown(session: &mut Session, args: Args<'_>) -> Failure {
    let name = args.at(0);
    if name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:") {
        // This is an HTTP request. A hostile web page can make a browser send one to this port,
        // with Redis commands in its body. So close the connection without a reply, before the body
        // is read.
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

/// Returns a hint for a Redis command that Tombolo lacks on purpose, or else an empty string.
fn alternative(name: &[u8]) -> &'static str {
    let is_any = |names: &[&str]| names.iter().any(|it| name.eq_ignore_ascii_case(it.as_bytes()));
    if is_any(&["save", "bgsave", "bgrewriteaof", "lastsave"]) {
        "(a Tombolo node with --data-dir writes snapshots automatically; to save a copy now, run \
         `tombolo backup FILE`)"
    } else if is_any(&["replicaof", "slaveof", "failover"]) {
        "(Tombolo has no masters and replicas; to add a node, start it with --join)"
    } else if is_any(&["shutdown"]) {
        "(to stop a Tombolo node, send it SIGTERM, or press Ctrl-C)"
    } else {
        ""
    }
}

// The checks: a command's form, the client's permissions, and pauses.

/// Checks that this connection may send the command now: the port, the arity, the permissions, the
/// size, the subscription mode, and the state of the selected table.
#[inline]
fn check(
    session: &mut Session,
    spec: &'static Spec,
    args: Args<'_>,
    protocol: Protocol,
) -> CommandResult {
    if session.client().is_sentinel {
        check_on_sentinel(spec)?;
    }
    if !spec.accepts_arity(args.len()) {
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
        return Err(Failure::Subscribed(spec.name));
    }
    if spec.has(READ | WRITE) {
        session.check_open()?;
        session.check_not_typed()?;
        check_function_synced(session.server(), spec, args)?;
    }
    Ok(())
}

/// Returns true if a command has to wait for the end of `CLIENT PAUSE`.
///
/// Administrative commands never wait, so that an operator can end the pause. Neither do `QUIT`,
/// `RESET`, and commands on the Sentinel port.
#[inline]
fn is_client_paused(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    let never_waits = || {
        session.client().is_sentinel || spec.has(ADMIN) || spec.has(NO_AUTH) && spec.has(NOT_QUEUED)
    };
    session.server().clients().pause().blocks(|| counts_as_write(session, spec, args))
        && !never_waits()
}

fn counts_as_write(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    // Commands such as `PUBLISH` count as writes without the flag `WRITE`. A script has that flag,
    // but counts only if it may really write.
    may_write(session, spec, args) || spec.counts_as_write() && !spec.has(WRITE)
}

/// Returns true if a command has to wait for the end of `TOMBOLO PAUSE`.
///
/// # Errors
///
/// If this connection has paused the table, so that the command would wait for itself.
#[inline]
fn is_table_paused(session: &Session, spec: &Spec, args: Args<'_>) -> Result<bool, Failure> {
    let table = written_table(session);
    // If the table was dropped during its pause, the pause no longer blocks any command.
    if !table.is_paused() || table.is_dropped() || !may_write(session, spec, args) {
        return Ok(false);
    }
    if session.has_paused(table) {
        let text = "ERR this connection has paused the table: UNPAUSE it first, or write on \
                    another connection";
        return Err(Failure::other(text));
    }
    Ok(true)
}

/// Returns true if a command, or the transaction that contains it, starts as a long run, on a
/// thread of its own. Any other command is first tried with a small allowance of work, and is
/// restarted as a long run if [`Failure::needs_long_run`].
#[inline]
fn begins_long(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    let is_large = |queue: &MultiQueue| {
        queue.data_commands.bytes().len() + args.size() > LONG_TRANSACTION_BYTES
    };
    // A flush invalidates client-side caches before it runs. So it must not be tried first, and
    // then be undone and restarted.
    spec.has(FLUSHES)
        || is_long_script(session, spec, args)
        || session.queue().is_some_and(is_large)
}

/// Returns true if a command reads this node's copy of a strict table. It must then first wait
/// until that copy has every acknowledged write (a read barrier).
#[inline]
fn reads_strict_table(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    // Reading the time counts too: a strict table's clock advances only with the entries of its
    // log.
    session.table().backend().needs_read_barrier()
        && spec.has(READ | WRITE | READS_TIME)
        && !may_write(session, spec, args)
}

/// The pause that blocks a command: `CLIENT PAUSE`, or `TOMBOLO PAUSE` of its table.
pub(crate) enum ActivePause {
    Clients { server: Arc<ServerState>, is_write: bool },
    Table(RawTable),
}

impl ActivePause {
    /// Returns the pause that blocks the current command.
    pub(crate) fn blocking(session: &Session, args: Args<'_>) -> ActivePause {
        match is_client_paused(session, session.spec(), args) {
            true => ActivePause::Clients {
                server: Arc::clone(session.server()),
                is_write: counts_as_write(session, session.spec(), args),
            },
            false => ActivePause::Table(written_table(session).clone()),
        }
    }

    /// Waits for the end of the pause. For a table, returns a guard that keeps later writers
    /// waiting until it is dropped, so that paused writes run in their order of arrival.
    pub(crate) async fn ended(&self) -> Option<impl Send + use<'_>> {
        match self {
            ActivePause::Clients { server, is_write } => {
                server.clients().pause().ended(*is_write).await;
                None
            }
            // This fails if the table was dropped. The checks of the retry then produce the error.
            ActivePause::Table(table) => table.unpaused().await.ok(),
        }
    }
}

/// Returns the table that the current command writes to. If a transaction uses several tables,
/// returns a paused table if there is one.
#[inline]
fn written_table(session: &Session) -> &RawTable {
    let tables = session.queue().into_iter().flat_map(|queue| queue.tables());
    tables.max_by_key(|table| table.is_paused()).unwrap_or(session.table())
}

/// Returns true if a command may write, given its arguments and the flags of its script.
fn may_write(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    match handler_of(spec) {
        Handler::Data => {
            writes(spec, args, StoredScript::named_by(session.server(), spec, args).as_ref())
        }
        Handler::Exec => session.queue().is_some_and(|queue| queue.may_write()),
        Handler::Now(_) | Handler::Later(_) | Handler::Waits(_) | Handler::Multi => spec.has(WRITE),
    }
}

// Queueing commands between `MULTI` and `EXEC`.

/// Executes `MULTI`.
fn begin_transaction(session: &mut Session, reply: &mut ReplyBuffer) -> Result<Step, Failure> {
    if session.queue().is_some() {
        return Err(Failure::other("ERR MULTI calls can not be nested"));
    }
    session.begin_multi();
    reply.ok();
    Ok(Step::Done)
}

/// Queues a command inside `MULTI` if it has passed its checks. As in Redis, a refused command
/// makes the later `EXEC` fail.
fn queue_command(
    session: &mut Session,
    checked: Result<&'static Spec, Failure>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Step, Failure> {
    let spec = checked.and_then(|spec| add_to_queue(session, spec, args).map(|()| spec));
    let spec = spec.inspect_err(|_| mark_failed(session))?;
    if let spec::Run::Select = spec.run {
        // Select at once, so that the following commands are checked against the new table.
        return Ok(Step::Later(boxed!(select_now)));
    }
    reply.simple("QUEUED");
    Ok(Step::Done)
}

async fn select_now(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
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
    // Only the memory budget for clients limits the size of a transaction.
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

// The end of an attempt: errors, statistics and `MONITOR`.

/// Ends an attempt whose reply begins at the offset `start`. If the command has failed, its partial
/// reply is replaced with the error. Returns [`Step::Done`], or the step in which the command
/// waits.
#[inline(always)]
pub(crate) fn finish_attempt(
    session: &mut Session,
    attempted: Result<Step, Failure>,
    start: usize,
    reply: &mut ReplyBuffer,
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
    session.writes_mut().record_reply(position);
    Step::Done
}

/// The slow path of [`finish_attempt`]: an error, a wait, or a client with `CLIENT TRACKING`.
/// Returns `Continue` with the position of the reply, or `Break` with the step in which the command
/// waits.
#[inline(never)]
fn finish_unusual_attempt(
    session: &mut Session,
    attempted: Result<Step, Failure>,
    start: usize,
    reply: &mut ReplyBuffer,
) -> ControlFlow<Step, Range<usize>> {
    let written = session.writes().current();
    if let Some(tracking) = session.tracking_mut()
        && !matches!(attempted, Ok(Step::Call | Step::Long | Step::Later(_)))
    {
        tracking.end_command(written);
    }
    match attempted {
        Ok(Step::Done) => replace_if_failed(session, Ok(()), start, reply),
        Ok(step) => return ControlFlow::Break(step),
        Err(Failure::WaitersAhead) => return ControlFlow::Break(Step::BehindWaiters),
        Err(failure) => replace_if_failed(session, Err(failure), start, reply),
    }
    session.reply_mode_mut().end(reply, start);
    ControlFlow::Continue(match session.tracking() {
        None => start..reply.len(),
        Some(_) => session.write_invalidations_around(start, reply),
    })
}

/// Replaces the reply from `start` on with an error, if the command has failed or its reply is too
/// large.
fn replace_if_failed(
    session: &Session,
    done: CommandResult,
    start: usize,
    reply: &mut ReplyBuffer,
) {
    let failure = match done {
        Ok(()) if !reply.has_overflowed() => return,
        Ok(()) => Failure::ReplyTooLarge(reply.limit()),
        Err(failure) => failure,
    };
    let error = failure.to_bytes();
    let text = String::from_utf8_lossy(&error);
    session.meter().record_error(session.server().statistics(), session.command(), &text);
    reply.truncate(start);
    reply.error_bytes(&error);
}

/// Replies with an error to a command that was never dispatched, for example because it was too
/// large to read.
pub(crate) fn refuse_unread(session: &mut Session, failure: Failure, reply: &mut ReplyBuffer) {
    session.receive_command(None);
    if let Some(queue) = session.queue_mut() {
        queue.has_error = true;
    }
    let start = reply.begin(usize::MAX);
    finish_attempt(session, Err(failure), start, reply);
}

/// Records the statistics of the command that has ended. `is_last` is true if no further command
/// has arrived. `args` is called only for the slow log.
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

/// Passes a command to the detector of locks and job queues (see `risky_uses`), and shows it to
/// `MONITOR` clients. The command must have passed its checks.
#[inline]
fn observe(session: &mut Session, spec: &Spec, args: Args<'_>) {
    if let Some(found) = session.server().usage_detector().detect(spec, args) {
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

/// Returns the arguments of a command as other clients may see them: truncated, and without
/// passwords.
fn redacted_args(spec: &Spec, args: Args<'_>) -> RedactedArgs {
    RedactedArgs::of(args.from(0), entry_of(spec).and_then(|entry| (entry.secret_from)(args)))
}

// Forwarding to the leader.

/// Maximum number of commands in one pipeline. It bounds the time for which the leader is locked.
const MAX_COMMANDS: usize = 512;

/// Total size of a pipeline's scripts and libraries above which no more commands join.
const MAX_SOURCE_BYTES: usize = 256 << 10;

/// Number of commands for which a pipeline allocates memory in advance.
const PREALLOCATED_COMMANDS: usize = 16;

/// Consecutive commands of one client that are forwarded to the leader in one request, a *call*.
///
/// Without it, each of a client's pipelined writes would cost a round trip between nodes.
///
/// For example, a follower receives `SET a 1`, `GET a`, `INCR n` and `GET b` together. It checks
/// each command, and copies the client's bytes of the first three into a call. `GET a` is forwarded
/// too, because it must run between the two writes. `GET b` is not, because the follower can serve
/// it faster. The leader runs the commands in order, each as its own transaction, and returns their
/// encoded replies. The follower copies those to the client.
///
/// The connection drives a [`Pipeline`] in four steps: [`new`](Pipeline::new) with the current
/// command, [`offer`](Pipeline::offer) for each further command, [`send`](Pipeline::send), and
/// [`end_command`](Pipeline::end_command) for each reply.
///
/// Invariant: the client gets the same replies as if each command had been forwarded alone.
///
/// Invariant: `forwarded` is a prefix of `joined` and of `commands`. It has at least the first
/// command, and never ends inside a transaction.
///
/// # Transactions
///
/// The first command may be an `EXEC`, which brings the commands that the session has queued. A
/// later transaction joins too, on three conditions: all of it from `MULTI` to `EXEC` has arrived,
/// it writes, and each of its commands could be forwarded alone. Its commands pass through the
/// session's queue afterwards, when the replies are written, so that the client still gets `QUEUED`
/// for each.
#[derive(Default)]
pub(crate) struct Pipeline {
    /// All commands that were accepted into the pipeline, including `MULTI` and `EXEC`.
    joined: Vec<JoinedCommand>,
    /// The transaction of the first command, if that is EXEC.
    exec: Option<ExecState>,
    /// The data commands among `joined`, exactly as the client has sent them.
    commands: Vec<u8>,
    /// The range in `commands` of each complete transaction.
    execs: Vec<Range<usize>>,
    /// The transaction whose `MULTI` is in the pipeline, but whose `EXEC` is not yet.
    open: Option<OpenTransaction>,
    /// The part that is really forwarded: everything up to the last write. Trailing reads are
    /// faster on this node.
    forwarded: PipelinePrefix,
    /// The scripts and libraries that the commands name. `None` if no command is a script.
    stored: Option<Vec<StoredScript>>,
    /// True if no further command may join.
    is_closed: bool,
    /// True if a command of the pipeline revokes a lease. Only further `TOMBOLO LEASE` commands may
    /// join then, because the keyspace notifications for the lease's keys must precede those of
    /// later writes to the same keys.
    has_revocation: bool,
}

impl Pipeline {
    /// Begins a pipeline with the current command, which is `EXEC` or needs the leader.
    /// `more_bytes` is the size of the further commands for which memory is allocated in advance.
    pub(crate) fn new(
        session: &mut Session,
        first: ReceivedCommand<'_>,
        more_bytes: usize,
    ) -> Pipeline {
        let spec = session.spec();
        let mut pipeline = Pipeline {
            joined: Vec::with_capacity(if more_bytes > 0 { PREALLOCATED_COMMANDS } else { 1 }),
            commands: Vec::with_capacity(first.bytes.len() + more_bytes),
            ..Pipeline::default()
        };
        if let Handler::Exec = handler_of(spec) {
            let exec = ExecState::take(session);
            pipeline.is_closed = !exec.is_plain() || !takes_transactions(session);
            pipeline.exec = Some(exec);
            pipeline.join(session, spec, first);
            pipeline.forward_all();
            return pipeline;
        }
        assert!(session.queue().is_none(), "a command after MULTI is queued, and does not travel");
        // A client with `CLIENT TRACKING … NOLOOP` must get no invalidations for its own writes.
        // Telling those from others needs the id of each write, so forward one at a time.
        pipeline.is_closed = session.tracking().is_some_and(|it| it.options.no_loop);
        pipeline.join(session, spec, first);
        pipeline.push(
            spec,
            first,
            StoredScript::named_by(session.server(), spec, first.args),
            true,
        );
        pipeline
    }

    /// Discards a pipeline that has had no effect. If its first command is `EXEC`, the session gets
    /// the transaction back for another attempt.
    pub(crate) fn restore_transaction(self, session: &mut Session) {
        self.exec.into_iter().for_each(|exec| exec.restore_transaction(session));
    }

    /// Returns the number of commands that are forwarded.
    pub(crate) fn len(&self) -> usize {
        self.forwarded.commands
    }

    /// Returns the size in the input of the command at `index`, in bytes.
    pub(crate) fn size_of(&self, index: usize) -> usize {
        self.joined[index].size
    }

    /// Offers the client's next command. Returns false if the pipeline ends before that command,
    /// for example because it would be refused or has to wait. It is then dispatched normally
    /// afterwards.
    pub(crate) fn offer(&mut self, session: &Session, command: ReceivedCommand<'_>) -> bool {
        let args = command.args;
        let Ok(Some(spec)) = session.server().commands().resolve(args) else {
            return false;
        };
        let may_join = !self.is_closed
            && (!self.has_revocation || is_lease_command(spec))
            && self.joined.len() < MAX_COMMANDS
            && spec.accepts_arity(args.len())
            && session.permits(spec, args).is_ok()
            && !is_client_paused(session, spec, args);
        match handler_of(spec) {
            _ if !may_join => false,
            Handler::Data => self.offer_data_command(session, spec, command),
            Handler::Multi if self.open.is_none() && takes_transactions(session) => {
                self.join(session, spec, command);
                self.open = Some(OpenTransaction { start: self.commands.len(), writes: false });
                true
            }
            Handler::Exec => self.offer_exec(session, spec, command),
            _ => false,
        }
    }

    fn offer_data_command(
        &mut self,
        session: &Session,
        spec: &'static Spec,
        command: ReceivedCommand<'_>,
    ) -> bool {
        let args = command.args;
        // Inside `MULTI`, a command without keys runs on this node, so its transaction cannot join.
        if self.open.is_some() && !spec.has(READ | WRITE)
            || matches!(spec.route(args), Route::Transfer(_))
            || begins_long(session, spec, args)
            || check_function_synced(session.server(), spec, args).is_err()
        {
            return false;
        }
        // `MONITOR` shows the commands of all scripts in a call right after the call's first
        // command. So while a monitor is active, a script must be first in its call, or its
        // commands would appear out of order.
        if matches!(spec.run, spec::Run::Script(_))
            && session.server().clients().monitors().is_active()
        {
            return false;
        }
        let stored = StoredScript::named_by(session.server(), spec, args);
        let writes = writes(spec, args, stored.as_ref());
        // A read of a client with a cache must run on this node, where its keys are tracked.
        let joins = writes || session.tracking().is_none();
        if joins {
            self.join(session, spec, command);
            self.push(spec, command, stored, writes);
        }
        joins
    }

    /// Adds the `EXEC` of the open transaction. Returns false if there is no such transaction, or
    /// it only reads.
    fn offer_exec(
        &mut self,
        session: &Session,
        exec: &'static Spec,
        command: ReceivedCommand<'_>,
    ) -> bool {
        let Some(open) = self.open.take().filter(|open| open.writes) else { return false };
        self.join(session, exec, command);
        self.execs.push(open.start..self.commands.len());
        self.forward_all();
        true
    }

    /// Extends the forwarded prefix to all commands that have joined so far.
    fn forward_all(&mut self) {
        self.forwarded = PipelinePrefix { commands: self.joined.len(), bytes: self.commands.len() };
    }

    fn join(&mut self, session: &Session, spec: &'static Spec, command: ReceivedCommand<'_>) {
        debug_assert!(self.joined.len() < MAX_COMMANDS, "`offer` limits the pipeline");
        let risky_use = session.server().usage_detector().detect(spec, command.args);
        self.joined.push(JoinedCommand { spec, size: command.bytes.len(), risky_use });
    }

    /// Appends the data command that has just joined to the bytes of the call.
    fn push(
        &mut self,
        spec: &'static Spec,
        ReceivedCommand { args, bytes }: ReceivedCommand<'_>,
        text: Option<StoredScript>,
        writes: bool,
    ) {
        self.commands.extend_from_slice(bytes);
        match &mut self.open {
            Some(open) => open.writes |= writes,
            None if writes => self.forward_all(),
            None => {}
        }
        self.has_revocation |= is_lease_command(spec) && args.has_option(2, "revoke");
        if let spec::Run::Script(kind) = spec.run {
            let stored = self.stored.get_or_insert_default();
            let is_library = kind == spec::ScriptKind::Function;
            if !stored.iter().any(|known| known.source().is_named(args.at(1), is_library)) {
                stored.extend(text);
                let bytes: usize = stored.iter().map(|it| it.source().text.len()).sum();
                self.is_closed |= stored.len() > 1 && bytes > MAX_SOURCE_BYTES;
            }
        }
    }

    /// Executes the commands as one call, in the selected table or in that of the transaction. The
    /// call goes to the leader, unless it is a transaction that only reads.
    pub(crate) async fn send(
        &mut self,
        session: &mut Session,
        protocol: Protocol,
        length: RunLength,
    ) -> CallOutcome {
        self.try_send(session, protocol, length).await.unwrap_or_else(CallOutcome::NoEffect)
    }

    async fn try_send(
        &mut self,
        session: &mut Session,
        protocol: Protocol,
        length: RunLength,
    ) -> Result<CallOutcome, Failure> {
        if let Some(exec) = &mut self.exec {
            self.stored.get_or_insert_default().extend(exec.begin(session).await?);
        }
        let call = self.call(session, protocol, length);
        let table = session.table().clone();
        let result = match &self.exec {
            None => forward_call(session, &table, &call, length, &[]).await,
            Some(exec) if exec.queue().may_write() => {
                match exec.watches_for(session, &table).await? {
                    Some(watches) => forward_call(session, &table, &call, length, &watches).await,
                    None => Err(Refused::Changed.into()),
                }
            }
            Some(exec) => {
                let mut sent = CallOutcome::Idle;
                if exec.queue().target.is_some() {
                    sent = CallOutcome::Replied(read(session, &table, call, length).await?);
                }
                if exec.watches_are_unchanged(session).await? {
                    return Ok(sent);
                }
                Err(Refused::Changed.into())
            }
        };
        Ok(match (result, &mut self.exec) {
            (Ok(result), _) => CallOutcome::Replied(result),
            (Err(WriteError::Refused(Refused::Changed)), Some(exec)) => {
                exec.abort();
                CallOutcome::Idle
            }
            (Err(error @ (WriteError::NoLeader | WriteError::NoMajority(_))), _) => {
                CallOutcome::Failed(session.server().failure_of(error))
            }
            (Err(error), _) if error.is_undone() => {
                CallOutcome::NoEffect(session.server().failure_of(error))
            }
            (Err(error), _) => CallOutcome::Failed(session.server().failure_of(error)),
        })
    }

    /// Encodes the call: the session's transaction, if any, and then the forwarded commands.
    fn call(&self, session: &Session, protocol: Protocol, length: RunLength) -> Call {
        let source =
            if length == RunLength::Long { StoredScript::source } else { StoredScript::reference };
        let permissions = self.stored.as_ref().map(|_| session.encoded_permissions());
        let header = match permissions.as_ref().zip(self.stored.as_ref()) {
            None => header(session, protocol),
            Some((permissions, stored)) => {
                script_header(session, protocol, permissions, stored.iter().map(source))
            }
        };
        let queued = self.exec.as_ref().map(|exec| exec.queue().data_commands.bytes());
        debug_assert!(self.forwarded.commands > 0, "the current command is always forwarded");
        debug_assert!(self.execs.iter().all(|exec| exec.end <= self.forwarded.bytes));
        let shift = queued.map_or(0, <[u8]>::len);
        let later = self.execs.iter().map(|exec| shift + exec.start..shift + exec.end);
        let execs = queued.map(|_| 0..shift).into_iter().chain(later).collect();
        let header = CallHeader { execs, client: session.client_context(), ..header };
        let mut call = Call::with_capacity(&header, shift + self.forwarded.bytes);
        call.push_raw(queued.unwrap_or_default());
        call.push_raw(&self.commands[..self.forwarded.bytes]);
        call
    }

    /// If the pipeline begins with `EXEC`: registers the keys that the transaction's scripts have
    /// read for `CLIENT TRACKING`, and publishes the scripts' messages.
    pub(crate) async fn apply_side_effects(
        &mut self,
        session: &mut Session,
        side_effects: &SideEffects,
    ) {
        if let Some(exec) = &mut self.exec {
            exec.apply_side_effects(session, side_effects).await;
        }
    }

    /// Returns true if the command at `index` gets its reply from this call. `results` has the
    /// replies that are not taken yet.
    pub(crate) fn has_reached(
        &self,
        session: &Session,
        index: usize,
        results: &mut CallResults<'_>,
    ) -> bool {
        index < self.len() && (results.has_more() || session.queue().is_some())
    }

    /// Writes the reply of the command at `index`, from the next entries of `results`.
    ///
    /// Only the first command has been through [`begin`]. For the others, this
    /// function does the bookkeeping of `begin`, such as statistics and `MONITOR`. `parse` returns
    /// the command's arguments, which only monitors and transactions need.
    pub(crate) async fn end_command<'a>(
        &mut self,
        session: &mut Session,
        index: usize,
        parse: impl FnOnce() -> Args<'a>,
        results: &mut CallResults<'_>,
        reply: &mut ReplyBuffer,
    ) -> Step {
        assert!(index < self.len(), "only a command that has travelled gets its reply here");
        let JoinedCommand { spec, risky_use, .. } = self.joined[index];
        let start = reply.begin(usize::MAX);
        if index > 0 {
            session.receive_command(Some(spec));
            risky_use.into_iter().for_each(|found| session.report_use(found));
            let is_queued = session.queue().is_some() && !spec.has(NOT_QUEUED);
            if is_queued || session.server().clients().monitors().is_active() {
                let args = parse();
                show_to_monitors(session, spec, args);
                if is_queued {
                    let queued = queue_command(session, Ok(spec), args, reply);
                    return finish_attempt(session, queued, start, reply);
                }
            }
            session.start_command(spec);
        }
        let ended = match handler_of(spec) {
            Handler::Multi => begin_transaction(session, reply),
            Handler::Exec => {
                let exec = self.exec.take().unwrap_or_else(|| ExecState::take(session));
                exec.end(session, results, reply).await.map(|()| Step::Done)
            }
            _ => results.check().map(|()| {
                let replied =
                    results.take().inspect(|replied| relay_reply(session, spec, replied, reply));
                if replied.is_some() { Step::Done } else { Step::NoElement }
            }),
        };
        finish_attempt(session, ended, start, reply)
    }
}

/// What a pipeline remembers about a command, so that it need not parse the command again.
#[derive(Clone, Copy)]
struct JoinedCommand {
    spec: &'static Spec,
    /// The size of the command in the input, in bytes.
    size: usize,
    /// Set if the command looks like a lock or a job queue.
    risky_use: Option<RiskyUse>,
}

/// A complete command in the input of a connection.
#[derive(Clone, Copy)]
pub(crate) struct ReceivedCommand<'a> {
    pub(crate) args: Args<'a>,
    /// The command as the client has sent it.
    pub(crate) bytes: &'a [u8],
}

struct OpenTransaction {
    /// The offset of the transaction's first command in [`Pipeline::commands`].
    start: usize,
    writes: bool,
}

/// The length of a prefix of a pipeline, in commands and in bytes of data commands.
#[derive(Default)]
struct PipelinePrefix {
    commands: usize,
    bytes: usize,
}

/// The outcome of a pipeline's call.
pub(crate) enum CallOutcome {
    /// The call has run. These are its encoded replies.
    Replied(Arc<[u8]>),
    /// An `EXEC` has run no data command: the transaction had none, or a watched key has changed.
    Idle,
    /// The call was refused without any effect. Each command may still succeed alone.
    NoEffect(Failure),
    /// All commands have failed, or their outcome is unknown.
    Failed(Failure),
}

/// Returns true if this client's transactions may be forwarded in one pipeline with other commands.
/// They may not if `EXEC` needs extra work on this node, such as checking watched keys or
/// registering keys for `CLIENT TRACKING`, or if the table cannot take the write now.
fn takes_transactions(session: &Session) -> bool {
    session.watches().tables().next().is_none()
        && session.tracking().is_none()
        && session.table().is_writable()
        && !session.table().is_paused()
        && session.check_not_typed().is_ok()
}

/// Returns true for `TOMBOLO LEASE`, whose subcommands touch no key.
fn is_lease_command(spec: &Spec) -> bool {
    spec.name == "tombolo|lease"
}

/// The results of a call, which its data commands take one by one.
pub(crate) enum CallResults<'a> {
    /// The encoded replies of the commands that have run.
    Replies(Peekable<CommandOutcomes<'a>>),
    /// The failure of the first command or transaction, if any. The commands behind it have not
    /// run.
    First(Option<Failure>),
    /// The entire call has failed. Every command gets this error, because the client expects one
    /// reply for each.
    All(String),
}

impl<'a> CallResults<'a> {
    /// Returns the error if the next command or transaction has failed as a whole.
    fn check(&mut self) -> CommandResult {
        match self {
            CallResults::Replies(_) => Ok(()),
            CallResults::First(failure) => failure.take().map_or(Ok(()), Err),
            CallResults::All(error) => Err(Failure::other(&**error)),
        }
    }

    /// Takes the reply of the next command. Returns `None` for a blocking command that found no
    /// element.
    fn take(&mut self) -> Option<&'a [u8]> {
        let CallResults::Replies(replies) = self else { return None };
        match replies.next()? {
            CommandOutcome::Replied(replied) => Some(replied),
            CommandOutcome::WouldBlock => None,
        }
    }

    /// Returns true if the next command has a reply. A blocking command that found no element does
    /// not count: it is dispatched again by itself, and waits then.
    fn has_more(&mut self) -> bool {
        match self {
            CallResults::Replies(replies) => {
                matches!(replies.peek(), Some(CommandOutcome::Replied(_)))
            }
            CallResults::First(_) => false,
            CallResults::All(_) => true,
        }
    }
}

// `EXEC`.

/// A transaction between the start of its `EXEC` and its reply.
///
/// The queued data commands run together as one transaction, in one *call*, the request that a
/// `Pipeline` sends to the leader. The queued server commands, such as `PUBLISH`, run on this node
/// afterwards, while the reply is assembled in the order of the queue.
///
/// No transaction spans two tables. Suppose that a client queues `SET a 1`, `SELECT 1`, `SET b 2`.
/// The first table's commands form the *first part*, and `SET b 2` a *later part*. Each later part
/// is a call of its own, which runs when the reply reaches the part's first command. So each part
/// is atomic, but the transaction as a whole is not. The commands behind `MOVE`, `COPY … DB` and
/// `FLUSHALL` also start a later part, because those three use several tables.
///
/// Invariant: only the first part is checked against the watched keys, so a part that writes to a
/// watched table is always made the first. If that is impossible, `EXEC` fails before it writes.
struct ExecState {
    queue: Box<MultiQueue>,
    watches: WatchedKeys,
    script_keys: ScriptKeyWatches,
    /// True if a watched key has changed, so that no command runs.
    is_aborted: bool,
}

impl ExecState {
    /// Takes the transaction out of the session. `EXEC` ends all watches, whether it succeeds or
    /// not.
    fn take(session: &mut Session) -> ExecState {
        let (queue, watches) = session.take_multi().expect("the dispatch has seen MULTI");
        ExecState { queue, watches, script_keys: ScriptKeyWatches::default(), is_aborted: false }
    }

    /// Wraps a later part of a transaction, such as the commands for a second table. That part runs
    /// like a transaction of its own, without watched keys.
    fn of_part(queue: MultiQueue) -> ExecState {
        ExecState {
            queue: Box::new(queue),
            watches: WatchedKeys::default(),
            script_keys: ScriptKeyWatches::default(),
            is_aborted: false,
        }
    }

    /// Runs a later part of a transaction, such as the commands for a second table. Returns the
    /// replies of its commands.
    async fn run_part(
        mut self,
        session: &mut Session,
        protocol: Protocol,
    ) -> Result<VecDeque<Vec<u8>>, Failure> {
        let mut length = if self.queue.is_long { RunLength::Long } else { RunLength::Short };
        let mut behind = WaiterBackoff::default();
        loop {
            let stored = self.begin(session).await?;
            let permissions = session.encoded_permissions();
            let header = script_header(
                session,
                protocol,
                &permissions,
                stored.iter().map(StoredScript::source),
            );
            let mut call =
                Call::new(&CallHeader { client: session.client_context(), ..header }.for_exec());
            call.push_raw(self.queue.data_commands.bytes());
            let table = session.table().clone();
            let result = match self.queue.writes {
                true => forward_call(session, &table, &call, length, &[])
                    .await
                    .map_err(|error| session.server().failure_of(error))?,
                false => read(session, &table, call, length).await?,
            };
            match parse_call_result(session, &result) {
                Ok(CallResponse { replies, side_effects }) => {
                    self.apply_side_effects(session, &side_effects).await;
                    let replied = replies.filter_map(|ended| match ended {
                        CommandOutcome::Replied(bytes) => Some(bytes.to_vec()),
                        CommandOutcome::WouldBlock => None,
                    });
                    return Ok(replied.collect());
                }
                Err(Failure::WaitersAhead) => behind.wait(session).await,
                Err(Failure::NeedsLongRun) if length == RunLength::Short => {
                    length = RunLength::Long
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Reverses [`ExecState::take`], so that `EXEC` can be attempted again.
    fn restore_transaction(self, session: &mut Session) {
        session.restore_multi(self.queue, self.watches);
    }

    fn queue(&self) -> &MultiQueue {
        &self.queue
    }

    /// Returns true if the transaction writes, has only data commands of one table, and watches no
    /// key.
    fn is_plain(&self) -> bool {
        let MultiQueue { writes, has_error, order, .. } = &*self.queue;
        let is_data_command = order.iter().all(|(_, how)| matches!(how, QueuedCommand::First));
        *writes && !has_error && is_data_command && self.watches.tables().next().is_none()
    }

    /// Prepares to run the transaction's first part, which has the data commands of one table, and
    /// selects that table. Returns the scripts and libraries that the commands name. Fails with
    /// `EXECABORT` if the transaction must not run.
    async fn begin(&mut self, session: &mut Session) -> Result<Vec<StoredScript>, Failure> {
        let ExecState { queue, watches, script_keys, .. } = self;
        // The queue was taken out of the session, so the memory budget for clients no longer counts
        // it. Count it here, together with the two copies that are about to be made.
        session.charge_memory(3 * queue.bytes + watches.memory_bytes())?;
        if queue.has_error {
            let text = "EXECABORT Transaction discarded because of previous errors.";
            return Err(Failure::other(text));
        }
        if !queue.put_first(|table| watches.tables().any(|it| it.name() == table.name())) {
            return Err(Failure::other(
                "EXECABORT WATCH cannot guard a transaction that writes to two watched databases, \
                 or that writes after MOVE, COPY DB or FLUSHALL; nothing was written; split the \
                 transaction",
            ));
        }
        if let Some(target) = &queue.target {
            session.select(target.clone());
            // The table may have been dropped since the commands were queued.
            session.check_open()?;
        }
        for text in &queue.scripts {
            // A script that does not compile reports its error when it runs.
            let _ = cache_script(session, text).await;
        }
        let stored = prepare(session, queue, script_keys)?;
        session.charge_memory(
            queue.bytes + stored.iter().map(|it| it.source().text.len()).sum::<usize>(),
        )?;
        Ok(stored)
    }

    /// Checks the watched keys before a write to `table`. Keys in other tables are checked by the
    /// leaders of those tables now. Returns the watches on `table`, which its leader must check
    /// together with the write, or `None` if a key has already changed.
    async fn watches_for(
        &self,
        session: &mut Session,
        table: &RawTable,
    ) -> Result<Option<Vec<&KeyWatch>>, Failure> {
        let watches = &self.watches;
        if watches.have_changed() {
            return Ok(None);
        }
        for other in watches.tables().filter(|other| other.name() != table.name()) {
            if !catch_up(session, other, &watches.of(other)).await? {
                return Ok(None);
            }
        }
        Ok(Some(watches.of(table)))
    }

    /// Returns true if no watched key has changed. A read-only transaction calls this after its
    /// reads, so `true` proves that the keys were also unchanged during the reads.
    async fn watches_are_unchanged(&self, session: &mut Session) -> Result<bool, Failure> {
        for table in self.watches.tables() {
            session.pass_barrier(table).await?;
        }
        Ok(!self.watches.have_changed())
    }

    /// Notes that a watched key has changed.
    fn abort(&mut self) {
        self.is_aborted = true;
    }

    /// For `CLIENT TRACKING`, registers the keys that the transaction's scripts have read. Then
    /// publishes the messages that the scripts have sent with `PUBLISH`.
    async fn apply_side_effects(&mut self, session: &mut Session, side_effects: &SideEffects) {
        // The keys are tracked in the transaction's table, which is still selected.
        take(&mut self.script_keys).track(session, side_effects);
        session.flush_outbox().await;
    }

    /// Writes the reply of `EXEC`, once the data commands of the first table have run. `results`
    /// begins with their replies, or with the failure of the entire transaction.
    ///
    /// The other queued commands run now, each when its reply is due: server commands such as
    /// `PUBLISH`, and the later parts, such as the commands for other tables.
    async fn end(
        self,
        session: &mut Session,
        results: &mut CallResults<'_>,
        reply: &mut ReplyBuffer,
    ) -> CommandResult {
        let MultiQueue { original_table, order, later, .. } = *self.queue;
        session.select(original_table);
        results.check()?;
        if self.is_aborted {
            reply.null_array();
            return Ok(());
        }
        let own = session.command();
        let start = reply.len();
        reply.array(order.len());
        let mut remaining_parts = later.into_iter();
        let mut parts = Vec::new();
        for (spec, how) in order {
            session.set_command(Some(spec));
            session.meter_mut().count(spec);
            match how {
                QueuedCommand::First => {
                    match results.take() {
                        Some(replied) => relay_reply(session, spec, replied, reply),
                        None => reply.null(),
                    }
                    continue;
                }
                QueuedCommand::Later(index) => {
                    if let Some(part) =
                        (index == parts.len()).then(|| remaining_parts.next()).flatten()
                    {
                        let limit = session.server().settings().max_reply;
                        let part = ExecState::of_part(part);
                        let results = match reply.len() - start > limit {
                            true => Err(Failure::ReplyTooLarge(limit)),
                            false => Box::pin(part.run_part(session, reply.protocol)).await,
                        };
                        parts.push(results.map_err(|failure| failure.to_string()));
                    }
                    match &mut parts[index] {
                        Ok(replies) => relay_reply(
                            session,
                            spec,
                            &replies.pop_front().unwrap_or_default(),
                            reply,
                        ),
                        Err(error) => {
                            relay_reply(session, spec, format!("-{error}\r\n").as_bytes(), reply)
                        }
                    }
                }
                QueuedCommand::Alone(command) => {
                    execute_server_command(session, command.args(), start, reply).await
                }
            }
            session.charge_memory(reply.allocated_bytes())?;
            session.read_clock();
            session.yield_turn().await;
        }
        session.set_command(own);
        Ok(())
    }
}

/// Does what must precede the data commands of a transaction: registers their keys for
/// `CLIENT TRACKING`, and invalidates all client-side caches if one of them is a flush. Returns the
/// scripts and libraries that the commands name.
fn prepare(
    session: &mut Session,
    queue: &MultiQueue,
    script_keys: &mut ScriptKeyWatches,
) -> Result<Vec<StoredScript>, Failure> {
    let mut names = HashSet::new();
    let mut stored = Vec::new();
    let is_plain = |spec: &Spec| !spec.has(FLUSHES) && !matches!(spec.run, spec::Run::Script(_));
    if session.tracking().is_none() && queue.data_specs().all(is_plain) {
        return Ok(stored);
    }
    queue.each_data_command(|spec, args| {
        let is_script = matches!(spec.run, spec::Run::Script(_));
        if spec.has(FLUSHES) {
            session.server().notifier().invalidate_for_flush(session.table());
        }
        if let Some(tracking) = session.tracking_mut() {
            tracking.record_keys(spec, args);
        }
        if is_script
            && let Some(text) = StoredScript::named_by(session.server(), spec, args)
            && names.insert((args.at(1).to_ascii_lowercase(), text.source().is_library))
        {
            stored.push(text);
        }
        script_keys.add(session, spec, args)
    })?;
    Ok(stored)
}

/// Executes a queued command that runs by itself, outside the transaction of any one table, such as
/// `PUBLISH` or `MOVE`. The reply of `EXEC` begins at the offset `transaction_start`.
async fn execute_server_command(
    session: &mut Session,
    args: Args<'_>,
    transaction_start: usize,
    reply: &mut ReplyBuffer,
) {
    let spec = session.spec();
    let limit = session.server().settings().max_reply;
    let start = reply.begin(session.server().max_server_reply());
    let done = async {
        if start - transaction_start > limit {
            return Err(Failure::ReplyTooLarge(limit));
        }
        check(session, spec, args, reply.protocol)?;
        if reads_strict_table(session, spec, args) {
            session.pass_barrier(&session.table().clone()).await?;
        }
        match handler_of(spec) {
            Handler::Now(run) => run(session, args, reply),
            Handler::Later(run) | Handler::Waits(run) => run(session, args, reply).await,
            Handler::Data if spec.has(WRITE) => Box::pin(transfer(session, args, reply)).await,
            Handler::Data => {
                let executed = with_batch(session, reply.protocol, |session, batch| {
                    batch.execute(session, spec, None, args, reply)
                });
                match executed {
                    Err(failure) if failure.needs_long_run() => {
                        execute_long(session, args, reply).await.map(drop)
                    }
                    executed => executed.map(drop),
                }
            }
            Handler::Multi | Handler::Exec => unreachable!("MULTI and EXEC are never queued"),
        }
    };
    let done = done.await;
    // The confirmation of a queued `SUBSCRIBE` is inside the reply of `EXEC`. So that entire reply
    // must wait until the other nodes know the subscription.
    session.subscriptions_mut().withhold_from(transaction_start);
    replace_if_failed(session, done, start, reply);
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
            let RedactedArgs(args) =
                with_args(line, |args| redacted_args(TABLE.resolve(args).unwrap().unwrap(), args));
            assert!(args.len() >= 3 && !args.concat().ends_with(b"secret"), "{args:?}");
        }
    }
}
