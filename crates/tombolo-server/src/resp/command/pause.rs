//! TOMBOLO PAUSE and UNPAUSE, and the queueing of writes to a paused table.

use std::time::Duration;

use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tombolo::raw::RawTable;

use super::{
    super::{
        failure::{Failure, whole_name},
        number::parse_i64,
        parser::{Args, Command},
        reply::Reply,
        session::Session,
    },
    CommandResult, Flow, Slow, attempt,
    pause_budget::{Charge, REFILL},
};
use crate::operate;

/// Limit of the pauses that one connection holds.
const MOST_PAUSES: usize = 1024;

/// Longest pause in milliseconds. A pause holds up the writers of all nodes, so a hung client must
/// not keep it for ever.
pub(super) const LONGEST: i64 = 600_000;

/// Pause of a table. It ends after its time, or when it is dropped.
pub(crate) struct TimedPause {
    table: String,
    timer: AbortOnDropHandle<()>,
}

impl TimedPause {
    fn new(table: &RawTable, time: Duration, charge: Charge) -> TimedPause {
        let guard = (table.pause(), charge);
        // The task owns the guard. So the pause ends in time while the connection is busy, and at
        // once when the connection closes, which aborts the task.
        let timer = tokio::spawn(async move {
            sleep(time).await;
            drop(guard);
        });
        TimedPause { table: table.name().to_owned(), timer: AbortOnDropHandle::new(timer) }
    }

    /// True while the pause holds up writes to `table`.
    pub(crate) fn holds(&self, table: &str) -> bool {
        self.table == table && !self.timer.is_finished()
    }
}

pub(crate) fn pause(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let table = operate::table(&session.shared.node, &whole_name(args.at(2)))?;
    let time = parse_i64(args.at(3)).filter(|time| (1..=LONGEST).contains(time));
    let time = time.ok_or_else(|| {
        Failure::Other(format!("ERR a pause takes 1 to {LONGEST} milliseconds, and then ends"))
    })?;
    // Remove the pauses that have timed out, so that they do not count against the limit.
    session.pauses.retain(|pause| !pause.timer.is_finished());
    if session.pauses.len() >= MOST_PAUSES {
        return Err(Failure::other("ERR this connection has paused too often; UNPAUSE first"));
    }
    let time = Duration::from_millis(time as u64);
    let charge = session.shared.pause_budget.charge(time).map_err(|left| {
        Failure::Other(format!(
            "ERR tables of this node were paused for too long, and {} milliseconds of pause are \
             left; each {REFILL} milliseconds without a pause give one back",
            left.as_millis()
        ))
    })?;
    session.pauses.push(TimedPause::new(&table, time, charge));
    reply.ok();
    Ok(Flow::Next)
}

pub(crate) fn unpause(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let name = whole_name(args.at(2));
    let Some(held) = session.pauses.iter().rposition(|pause| pause.holds(&name)) else {
        return Err(Failure::Other(format!(
            "ERR this connection has not paused table {name:?}; a pause ends after its \
             time, with UNPAUSE on the connection that sent PAUSE, or with that connection"
        )));
    };
    drop(session.pauses.remove(held));
    reply.ok();
    Ok(Flow::Next)
}

/// Makes a write wait until the table is unpaused. Refuses it if this connection holds the pause:
/// it would wait for itself.
pub(crate) fn wait_in_line(session: &Session, args: Args<'_>) -> CommandResult {
    refuse_own_pause(session)?;
    Ok(Flow::Slow(Slow::Paused(args.from(0).collect())))
}

/// Waits until the selected table is not paused.
pub(crate) async fn wait_for_end(session: &Session) -> Result<(), Failure> {
    if session.table.is_paused() {
        refuse_own_pause(session)?;
        drop(session.table.unpaused().await?);
    }
    Ok(())
}

fn refuse_own_pause(session: &Session) -> Result<(), Failure> {
    if session.pauses.iter().any(|pause| pause.holds(session.table.name())) {
        return Err(Failure::Other(
            "ERR this connection has paused the table: UNPAUSE it first, or write on another \
             connection"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Executes a queued write when its turn comes. Returns its next step, which may be to wait again.
pub(crate) async fn execute_in_turn(
    session: &mut Session,
    waiting: &Command,
    reply: &mut Reply,
) -> CommandResult {
    // The turn borrows the table, while `attempt` needs the whole session mutably.
    let table = session.table.clone();
    loop {
        session.shared.client_pause.ended().await;
        session.shared.large.ended().await;
        let turn = table.unpaused().await?;
        // The client may have lost its rights while it waited.
        if !session.follows_user() {
            return Ok(Flow::Close);
        }
        let start = reply.len();
        // With this flag, `attempt` reports another pause as an error and does not queue the write
        // again.
        session.in_turn = true;
        let done = attempt(session, waiting.args(), reply);
        session.in_turn = false;
        drop(turn);
        match done {
            // The table was paused again between the turn and the write.
            Err(Failure::Paused) => reply.truncate(start),
            done => return done,
        }
    }
}
