//! Decides what happens to a parsed command: checks it, and runs it, queues it, or lets it wait.
//!
//! Nothing in this file waits. Each attempt to run a command returns a [`Step`]: either the reply
//! is written, or the step names what the command needs, such as the leader. The connection waits
//! for that, and calls [`retry`], which repeats all checks, because permissions or the table may
//! have changed.
//!
//! There are two entry points:
//! - [`begin`] is the general path. It looks the command up, checks its arity, the ACL permissions
//!   and the pauses, queues it inside `MULTI`, and otherwise runs it.
//! - [`run_batch`] is the fast path for data commands.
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

mod exec;
mod pipeline;

pub(super) use pipeline::{CallOutcome, CallResults, Pipeline, ReceivedCommand};

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use tombolo_data::Order;
use tombolo_node::RawTable;
use tombolo_redis::protocol::{Args, Failure, Protocol, ReplyBuffer, Requests, quoted};
use tombolo_redis::spec::{
    self, ADMIN, CommandResult, FAST, FLUSHES, Group, NO_AUTH, NOT_QUEUED, READ, READS_TIME, Route,
    Run, ScriptKind, Spec, WHILE_SUBSCRIBED, WRITE,
};
use tombolo_redis::{CallHeader, ClientContext, Executed};

use super::commands::entry::{AsyncHandler, Handler, boxed};
use super::commands::{check_on_sentinel, entry_of, handler_of, select};
use super::execute::{LocalBatch, header, script_header, transfer, with_batch};
use super::scripts::{StoredScript, check_function_synced, is_long_script, writes};
use super::server::ServerState;
use super::session::multi::{MultiQueue, QueuedCommand};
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
    if is_any(&["save", "bgsave", "bgrewriteaof"]) {
        "(a Tombolo node with --data-dir writes snapshots automatically; to save a copy now, run \
         `tombolo backup FILE`)"
    } else if is_any(&["replicaof", "slaveof", "failover"]) {
        "(Tombolo has no masters and replicas; to add a node, start it with --join)"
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
