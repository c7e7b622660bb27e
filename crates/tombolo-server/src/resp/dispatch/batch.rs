//! The batch: commands that have arrived together, and run under one hold of the table's lock.
//!
//! # The problem
//!
//! A command such as `INCR` is cheap. Its surroundings are not: the checks of the connection's
//! state, the executor, the clock, the table's lock, and a frame for each peer. A client that sends
//! 16 commands in one packet should pay for those once.
//!
//! # The mechanism
//!
//! [`run_batch`] tests once that the connection is in no rare state, such as inside MULTI. It then
//! runs one command on data after the other in one [`LocalBatch`], each as its own transaction.
//! For example, `SET a 1`, `GET a`, `INCR n`, `SELECT 1`, `GET b` are two batches, with `SELECT`
//! between them.
//!
//! A command that cannot join ends the batch, and gets the complete checks of [`begin`]. Examples
//! are a command about the connection, one that is refused, and any command during a pause. If such
//! a command is on data and passes, it runs in a batch of its own. A command that has to wait, for
//! the leader or for an element, ends the batch too.
//!
//! # Invariants
//!
//! - A command joins only if all checks of [`begin`] would let it run at once.
//! - The lock is released before anything that takes other locks, or the table's lock again:
//!   tracking keys for a client's cache, reporting a use, the slow log, and [`begin`].

use tombolo_redis::protocol::{Args, Reply, Requests};
use tombolo_redis::spec::{Run, ScriptKind, Spec};

use super::ending::{Step, finish_attempt, log_slow, record_command, set_current_command};
use super::steps::{begin, run_data_command};
use crate::resp::data::{LocalBatch, with_batch};
use crate::resp::session::Session;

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
        Some(_) if session.login.is_unrestricted => requests.len(),
        Some(_) => count_permitted(session, requests),
    };
    let Some(mut spec) = first.filter(|_| permitted > 0) else {
        return run_checked(session, requests, args, reply);
    };
    // The position of the first reply whose preceding invalidations are still to be written.
    let mut deferred = None;
    let step = with_batch(session, reply.protocol, |session, batch| {
        loop {
            let step = match session.tracking {
                None => run_admitted(session, batch, spec, args, reply),
                Some(_) => run_tracked(session, batch, spec, args, &mut deferred, reply),
            };
            if !matches!(step, Step::Done) {
                return step;
            }
            requests.advance();
            let is_last = requests.is_input_drained();
            if let Some(time) = session.meter.ended(&session.server.statistics, spec, is_last) {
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
    let Session { server, table, .. } = session;
    let spec = server.commands.resolve(args).ok()??;
    // Other threads change these states, and each takes effect from the next command on.
    let is_rare = server.client_pause.may_be_active()
        | server.monitors.is_active()
        | table.is_paused()
        | table.is_congested()
        | !table.is_writable();
    let is_data_command = match spec.run {
        Run::Data(_) | Run::OfUser(_) | Run::Pop(_) => true,
        Run::Script(ScriptKind::Text | ScriptKind::Sha1) => {
            session.login.is_unrestricted && session.tracking.is_none()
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
    set_current_command(session, Some(spec));
    if let Some(found) = session.server.uses.detect(spec, args)
        && !session.has_reported(found)
    {
        batch.unlock();
        session.report_use(found);
    }
    session.meter.starts(&session.server.statistics, spec);
    let attempted = run_data_command(session, batch, spec, args, reply);
    // The invalidations around the reply come from the table's feed, which needs the lock.
    if session.tracking.is_some() {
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
    session.tracking.iter_mut().for_each(|tracking| tracking.take_caching_choice());
    if let Some(tracking) = session.tracking.take_if(|it| it.is_unaffected_by(spec, args)) {
        deferred.get_or_insert(reply.len());
        let step = run_admitted(session, batch, spec, args, reply);
        session.tracking = Some(tracking);
        return step;
    }
    batch.unlock();
    if let Some(start) = deferred.take() {
        session.write_invalidations_before(start, reply);
    }
    run_admitted(session, batch, spec, args, reply)
}
