//! The attempts to run a command.

use tombolo_data::Order;
use tombolo_redis::protocol::{Args, Failure, Reply, quoted};
use tombolo_redis::spec::{AT_ONCE, Group, Route, Spec, WRITE};
use tombolo_redis::{Executed, Header, Manners, spec};

use super::checks::{begins_long, check, is_client_paused, is_table_paused, reads_strict_table};
use super::ending::{Step, finish_attempt, observe, set_current_command};
use super::queueing::{begin_transaction, queue_command};
use crate::resp::commands::row::{Handler, boxed};
use crate::resp::commands::{entry_of, handler_of};
use crate::resp::data::{LocalBatch, header, script_header, transfer, with_batch};
use crate::resp::session::Session;
use crate::resp::session::wanted::ReplyMode;
use crate::resp::sources::{StoredScript, writes};

/// Checks a command that has just arrived, and runs it as far as possible without waiting.
pub(crate) fn begin(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Step {
    let start = reply.begin(session.server.settings.max_reply);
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
    let start = reply.begin(session.server.settings.max_reply);
    // The client may have lost its rights while it waited.
    if !session.refresh_user() {
        session.closes = true;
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
    let found = session.server.commands.resolve(args);
    // This precedes the checks, so that they apply to the table that the command will use.
    if session.provisional != 0 && matches!(found, Ok(Some(spec)) if session.must_follow(spec)) {
        return Ok(Step::FollowNumber);
    }
    set_current_command(session, *found.as_ref().unwrap_or(&None));
    let checked = found.and_then(|found| {
        let spec = found.ok_or_else(|| unknown(session, args))?;
        check(session, spec, args, reply.protocol).map(|()| spec)
    });
    if let Ok(spec) = checked {
        observe(session, spec, args);
    }
    if session.queue.is_some() && !checked.as_ref().is_ok_and(|spec| spec.has(AT_ONCE)) {
        return queue_command(session, checked, args, reply);
    }
    let spec = checked?;
    session.meter.starts(&session.server.statistics, spec);
    if let Some(tracking) = &mut session.tracking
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
    if session.subscriptions.delays(spec) {
        return Ok(Step::BehindMessages);
    }
    if is_client_paused(session, spec, args) || !has_turn && is_table_paused(session, spec, args)? {
        return Ok(Step::Paused);
    }
    // Besides the writers, WATCH and EXEC take the table's lock.
    if session.table.is_congested()
        && (spec.has(WRITE) || spec.group == Group::Transactions)
        && !has_turn
    {
        return Ok(Step::Congested);
    }
    if reads_strict_table(session, spec, args) {
        let Some(passed) = session.barrier.result(&session.table) else { return Ok(Step::Barrier) };
        passed.map_err(|error| session.server.failure_of(error))?;
    }
    match handler_of(spec) {
        Handler::Data => with_batch(session, reply.protocol, |session, batch| {
            run_data_command(session, batch, spec, args, reply)
        }),
        _ if session.outbox.memory_bytes() > 0 => Ok(Step::BehindMessages),
        Handler::Now(run) => {
            reply.begin(session.server.max_server_reply());
            run(session, args, reply).map(|()| Step::Done)
        }
        Handler::Later(run) => Ok(Step::Later(run)),
        Handler::Waits(run) => Ok(Step::Waits(run)),
        Handler::Multi => begin_transaction(session, reply),
        Handler::Exec => match &session.queue {
            None => Err(Failure::other("ERR EXEC without MULTI")),
            Some(queue) => Ok(if queue.is_long { Step::Long } else { Step::Call }),
        },
    }
}

/// Runs a command on data that has passed its checks in `batch`, or else returns the step in which
/// it continues. If the client has a cache, `batch` must not be locked.
#[inline]
pub(super) fn run_data_command(
    session: &mut Session,
    batch: &mut LocalBatch<'_>,
    spec: &Spec,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<Step, Failure> {
    // An invalid timeout is an error even if there is an element.
    spec.wait(args)?;
    if let Some(tracking) = &mut session.tracking {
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
    let has_manners = order.is_some() || session.server.notifier.publisher.classes().has(b'm');
    let manners = if has_manners { session.manners() } else { Manners::default() };
    if !matches!(spec.run, spec::Run::Script(_)) {
        let header = Header { manners, ..header(session, reply.protocol) };
        return batch.execute_with_header(session, &header, spec, order, args, reply);
    }
    let stored = StoredScript::named_by(&session.server, spec, args);
    let order = order.filter(|_| writes(spec, args, stored.as_ref()));
    let rights = session.encoded_permissions();
    let header =
        script_header(session, reply.protocol, &rights, stored.iter().map(StoredScript::reference));
    batch.execute_with_header(session, &Header { manners, ..header }, spec, order, args, reply)
}

/// Returns the step in which a command tries again after a failure, or else that failure.
#[cold]
fn step_after_failure(
    session: &Session,
    batch: &mut LocalBatch<'_>,
    failure: Failure,
) -> Result<Step, Failure> {
    match failure {
        _ if failure.asks_for_long_run() => Ok(Step::Long),
        // The table was paused after the checks.
        Failure::Paused => {
            batch.unlock();
            if session.has_paused(&session.table) { Err(failure) } else { Ok(Step::Paused) }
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
        session.closes = true;
        session.reply_mode = ReplyMode::None;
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
