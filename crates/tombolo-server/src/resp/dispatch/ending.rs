//! The end of a command: its error, its place in the statistics, and what others are shown of it.

use std::ops::{ControlFlow, Range};
use std::time::Duration;

use tombolo_redis::Executed;
use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec::{ADMIN, Done, FAST, Spec};

use crate::resp::commands::row::Later;
use crate::resp::commands::row_of;
use crate::resp::session::Session;
use crate::resp::statistics::Words;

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
    Behind,
    /// A blocking command has found no element.
    Empty,
    /// The command goes on in this function.
    Later(Later),
    /// As `Later`, for as long as the client likes.
    Waits(Later),
}

impl From<Executed> for Step {
    fn from(executed: Executed) -> Step {
        match executed {
            Executed::Replied => Step::Done,
            Executed::Nothing => Step::Empty,
        }
    }
}

/// Ends an attempt whose reply begins at `start`. An error replaces the reply.
#[inline(always)]
pub(crate) fn conclude(
    session: &mut Session,
    attempted: Result<Step, Failure>,
    start: usize,
    reply: &mut Reply,
) -> Step {
    let is_replied = matches!(attempted, Ok(Step::Done)) && !reply.has_overflowed();
    let position = if is_replied && session.tracking.is_none() {
        session.wanted.end(reply, start);
        start..reply.len()
    } else {
        match conclude_unusual(session, attempted, start, reply) {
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
fn conclude_unusual(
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
        Err(Failure::Behind) => return ControlFlow::Break(Step::Behind),
        Err(failure) => replace_if_failed(session, Err(failure), start, reply),
    }
    session.wanted.end(reply, start);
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
    session.meter.failed(&session.shared.statistics, session.command, &error);
    reply.truncate(start);
    reply.error(&error);
}

/// Refuses a command that has not begun, such as one that was too large to be read.
pub(crate) fn refuse_unread(session: &mut Session, failure: Failure, reply: &mut Reply) {
    received(session, None);
    if let Some(queue) = &mut session.queue {
        queue.is_spoiled = true;
    }
    let start = reply.begin(usize::MAX);
    conclude(session, Err(failure), start, reply);
}

/// Makes a command the current one.
#[inline]
pub(super) fn received(session: &mut Session, spec: Option<&'static Spec>) {
    session.command = spec;
    session.meter.received();
    session.wanted.begin();
}

/// Counts the command that has ended. `is_last` is true if no further command has arrived.
/// `args` is called only if the command was slow.
#[inline]
pub(crate) fn count<'a>(session: &mut Session, args: impl FnOnce() -> Args<'a>, is_last: bool) {
    let Some(spec) = session.command else { return };
    if let Some(time) = session.meter.ended(&session.shared.statistics, spec, is_last) {
        log_slow(session, spec, args(), time);
    }
}

/// Adds a command to the slow log and the latency monitor, if its time exceeds their thresholds.
#[cold]
pub(super) fn log_slow(session: &Session, spec: &Spec, args: Args<'_>, time: Duration) {
    let statistics = &session.shared.statistics;
    if statistics.monitor.wants(time) {
        statistics.monitor.add(spec.has(FAST), time);
    }
    if statistics.slow_log.wants(time) {
        let name = session.client.details().name.clone();
        statistics.slow_log.add(time, shown(spec, args), session.client.address.to_string(), name);
    }
}

/// Looks for signs of locks and queues in a command that has passed its checks, and shows it to the
/// clients that monitor this node.
#[inline]
pub(super) fn observe(session: &mut Session, spec: &Spec, args: Args<'_>) {
    if let Some(found) = session.shared.uses.shown_by(spec, args) {
        session.report_use(found);
    }
    show_to_monitors(session, spec, args);
}

/// Shows a command that has passed its checks to the clients that monitor this node.
#[inline]
pub(super) fn show_to_monitors(session: &Session, spec: &Spec, args: Args<'_>) {
    let monitors = &session.shared.monitors;
    // As in Redis, administrative commands are hidden, because they may contain secrets.
    if monitors.are_there() && !spec.has(ADMIN) {
        monitors.show(session.number, &session.client.address, &shown(spec, args));
    }
}

/// Returns the words of a command as other clients may see them.
fn shown(spec: &Spec, args: Args<'_>) -> Words {
    Words::of(args.from(0), row_of(spec).and_then(|row| (row.secret_from)(args)))
}

#[cfg(test)]
mod tests {
    use super::{Words, shown};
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
            let Words(words) =
                with_args(line, |args| shown(TABLE.resolve(args).unwrap().unwrap(), args));
            assert!(words.len() >= 3 && !words.concat().ends_with(b"secret"), "{words:?}");
        }
    }
}
