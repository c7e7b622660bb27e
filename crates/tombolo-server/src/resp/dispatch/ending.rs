//! The end of a command: its error, its place in the statistics, and what others are shown of it.

use std::ops::{ControlFlow, Range};
use std::time::Duration;

use tombolo_redis::Executed;
use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec::{ADMIN, Done, FAST, Spec};

use crate::resp::commands::entry_of;
use crate::resp::commands::row::AsyncHandler;
use crate::resp::session::Session;
use crate::resp::statistics::RedactedArgs;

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
            Executed::Nothing => Step::NoElement,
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
    let position = if is_replied && session.tracking.is_none() {
        session.reply_mode.end(reply, start);
        start..reply.len()
    } else {
        match finish_unusual_attempt(session, attempted, start, reply) {
            ControlFlow::Continue(position) => position,
            ControlFlow::Break(step) => return step,
        }
    };
    session.writes.replied(position);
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
    if let Some(tracking) = &mut session.tracking
        && !matches!(attempted, Ok(Step::Call | Step::Long | Step::Later(_)))
    {
        tracking.ends(session.writes.current());
    }
    match attempted {
        Ok(Step::Done) => replace_if_failed(session, Ok(()), start, reply),
        Ok(step) => return ControlFlow::Break(step),
        Err(Failure::Behind) => return ControlFlow::Break(Step::BehindWaiters),
        Err(failure) => replace_if_failed(session, Err(failure), start, reply),
    }
    session.reply_mode.end(reply, start);
    ControlFlow::Continue(match session.tracking {
        None => start..reply.len(),
        Some(_) => session.write_invalidations_around(start, reply),
    })
}

/// Replaces the reply from `start` on by an error, if the command has failed or said too much.
pub(super) fn replace_if_failed(session: &Session, done: Done, start: usize, reply: &mut Reply) {
    let failure = match done {
        Ok(()) if !reply.has_overflowed() => return,
        Ok(()) => Failure::ReplyTooLarge(reply.limit()),
        Err(failure) => failure,
    };
    let error = failure.to_string();
    session.meter.failed(&session.server.statistics, session.command, &error);
    reply.truncate(start);
    reply.error(&error);
}

/// Refuses a command that has not begun, such as one that was too large to be read.
pub(crate) fn refuse_unread(session: &mut Session, failure: Failure, reply: &mut Reply) {
    set_current_command(session, None);
    if let Some(queue) = &mut session.queue {
        queue.has_error = true;
    }
    let start = reply.begin(usize::MAX);
    finish_attempt(session, Err(failure), start, reply);
}

/// Makes a command the current one.
#[inline]
pub(super) fn set_current_command(session: &mut Session, spec: Option<&'static Spec>) {
    session.command = spec;
    session.meter.received();
    session.reply_mode.begin();
}

/// Counts the command that has ended. `is_last` is true if no further command has arrived.
/// `args` is called only if the command was slow.
#[inline]
pub(crate) fn record_command<'a>(
    session: &mut Session,
    args: impl FnOnce() -> Args<'a>,
    is_last: bool,
) {
    let Some(spec) = session.command else { return };
    if let Some(time) = session.meter.ended(&session.server.statistics, spec, is_last) {
        log_slow(session, spec, args(), time);
    }
}

/// Adds a command to the slow log and the latency monitor, if its time exceeds their thresholds.
#[cold]
pub(super) fn log_slow(session: &Session, spec: &Spec, args: Args<'_>, time: Duration) {
    let statistics = &session.server.statistics;
    if statistics.monitor.wants(time) {
        statistics.monitor.add(spec.has(FAST), time);
    }
    if statistics.slow_log.wants(time) {
        let name = session.client.details().name.clone();
        statistics.slow_log.add(
            time,
            redacted_args(spec, args),
            session.client.address.to_string(),
            name,
        );
    }
}

/// Looks for signs of locks and queues in a command that has passed its checks, and shows it to the
/// clients that monitor this node.
#[inline]
pub(super) fn observe(session: &mut Session, spec: &Spec, args: Args<'_>) {
    if let Some(found) = session.server.uses.detect(spec, args) {
        session.report_use(found);
    }
    show_to_monitors(session, spec, args);
}

/// Shows a command that has passed its checks to the clients that monitor this node.
#[inline]
pub(super) fn show_to_monitors(session: &Session, spec: &Spec, args: Args<'_>) {
    let monitors = &session.server.monitors;
    // As in Redis, administrative commands are hidden, because they may contain secrets.
    if monitors.is_active() && !spec.has(ADMIN) {
        monitors.show(session.number, &session.client.address, &redacted_args(spec, args));
    }
}

/// Returns the words of a command as other clients may see them.
fn redacted_args(spec: &Spec, args: Args<'_>) -> RedactedArgs {
    RedactedArgs::of(args.from(0), entry_of(spec).and_then(|entry| (entry.secret_from)(args)))
}

#[cfg(test)]
mod tests {
    use super::{RedactedArgs, redacted_args};
    use crate::resp::commands::{TABLE, row::with_args};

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
