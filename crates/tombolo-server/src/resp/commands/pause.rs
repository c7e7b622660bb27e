//! TOMBOLO PAUSE and UNPAUSE.

use std::time::Duration;

use tombolo_redis::protocol::{Args, Failure, Reply, parse_i64, whole_name};
use tombolo_redis::spec::{ADMIN, Done, Group, Scope, Spec};

use super::row::{CommandEntry, now};
use crate::operate;
use crate::resp::clients::pause_budget::{MAX_PAUSE_MILLIS, REFILL_FACTOR, TimedPause};
use crate::resp::session::Session;

#[rustfmt::skip]
pub(super) const PAUSE_COMMANDS: &[CommandEntry] = &[
    now(pause, Spec::server("tombolo|pause", 4, ADMIN, Group::Server, "table milliseconds",
        "Pauses a table on this node for a time, or until UNPAUSE.").scope(|_| Scope::Named(2))),
    now(unpause, Spec::server("tombolo|unpause", 3, ADMIN, Group::Server, "table",
        "Ends a PAUSE of this connection.").scope(|_| Scope::Named(2))),
];

/// Limit of the pauses that one connection holds.
const MAX_PAUSES: usize = 1024;

fn pause(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let table = operate::table(&session.server.node, &whole_name(args.at(2)))?;
    if table.is_strict() {
        let text = "ERR a strict table cannot be paused on one node; use CLIENT PAUSE to suspend \
                    the clients of this node";
        return Err(Failure::other(text));
    }
    let time = parse_i64(args.at(3)).filter(|time| (1..=MAX_PAUSE_MILLIS).contains(time));
    let time = time.ok_or_else(|| {
        let text =
            format!("ERR the duration of a pause must be 1 to {MAX_PAUSE_MILLIS} milliseconds");
        Failure::Other(text)
    })?;
    // Remove the pauses that have timed out, so that they do not count against the limit.
    session.pauses.retain(|pause| !pause.has_ended());
    if session.pauses.len() >= MAX_PAUSES {
        return Err(Failure::other(
            "ERR this connection has too many active pauses; UNPAUSE first",
        ));
    }
    let time = Duration::from_millis(time as u64);
    let charge = session.server.pause_budget.charge(time).map_err(|left| {
        Failure::Other(format!(
            "ERR tables of this node were paused for too long: only {} milliseconds of pause are \
             left; use a shorter pause, or wait (the allowance grows by 1 millisecond for every \
             {REFILL_FACTOR} milliseconds without a pause)",
            left.as_millis()
        ))
    })?;
    session.pauses.push(TimedPause::new(&table, time, charge));
    reply.ok();
    Ok(())
}

fn unpause(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let name = whole_name(args.at(2));
    let Some(index) = session.pauses.iter().rposition(|pause| pause.blocks(&name)) else {
        return Err(Failure::Other(format!(
            "ERR this connection has not paused table {name:?}; a pause ends when it times out, or \
             when the connection that sent PAUSE sends UNPAUSE or closes"
        )));
    };
    drop(session.pauses.remove(index));
    reply.ok();
    Ok(())
}
