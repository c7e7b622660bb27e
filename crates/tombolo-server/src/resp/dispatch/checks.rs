//! The conditions under which a command may run: its form, the client's rights, and pauses.

use std::sync::Arc;

use tombolo_node::RawTable;
use tombolo_redis::protocol::{Args, Failure, Protocol};
use tombolo_redis::spec::{
    ADMIN, AT_ONCE, Done, FLUSHES, LISTENING, NO_AUTH, READ, READS_TIME, Spec, WRITE,
};

use crate::resp::commands::row::Run;
use crate::resp::commands::{check_on_sentinel, row_of, run_of};
use crate::resp::session::Session;
use crate::resp::session::queue::Queue;
use crate::resp::shared::Shared;
use crate::resp::sources::{Stored, check_arrived, is_long_script, writes};

/// Size of a transaction's commands on data, in bytes, above which no short run is tried.
const LONG_FROM: usize = 256 << 10;

/// Checks that this connection may send a command.
#[inline]
pub(super) fn check(
    session: &mut Session,
    spec: &'static Spec,
    args: Args<'_>,
    protocol: Protocol,
) -> Done {
    if session.client.is_sentinel {
        check_on_sentinel(spec)?;
    }
    if !spec.takes(args.len()) {
        return Err(Failure::Arity(spec.name));
    }
    if !session.login.is_unrestricted && !spec.has(NO_AUTH) {
        session.authorize(spec, args)?;
    }
    if let Some(limit) = row_of(spec).map(|row| row.largest).filter(|limit| args.size() > *limit) {
        let name = spec.name;
        return Err(Failure::Other(format!(
            "ERR the arguments of '{name}' can have at most {limit} bytes; send less at a time"
        )));
    }
    if !spec.has(LISTENING) && session.listening.restricts(protocol) {
        return Err(Failure::Listening(spec.name));
    }
    if spec.has(READ | WRITE) {
        session.check_open()?;
        session.check_not_typed()?;
        check_arrived(&session.shared, spec, args)?;
    }
    Ok(())
}

/// True if a command has to wait for the end of CLIENT PAUSE. An operator's commands never wait, so
/// that the pause can be ended, and nor do those that end or reset the connection, or ask a
/// Sentinel.
#[inline]
pub(super) fn is_client_paused(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    let never_waits =
        || session.client.is_sentinel || spec.has(ADMIN) || spec.has(NO_AUTH) && spec.has(AT_ONCE);
    session.shared.client_pause.holds(|| counts_as_write(session, spec, args)) && !never_waits()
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
pub(super) fn is_table_paused(
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
) -> Result<bool, Failure> {
    let table = written_table(session);
    // A table that was dropped during its pause holds nobody any more.
    if !table.is_paused() || table.is_withdrawn() || !may_write(session, spec, args) {
        return Ok(false);
    }
    if session.holds_pause(table) {
        let text = "ERR this connection has paused the table: UNPAUSE it first, or write on \
                    another connection";
        return Err(Failure::other(text));
    }
    Ok(true)
}

/// True if a command, and a transaction that has it, skips its short run. All others begin short,
/// and begin again if their failure [asks for that](Failure::asks_for_long_run).
#[inline]
pub(super) fn begins_long(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    let is_large = |queue: &Queue| queue.on_data.bytes().len() + args.size() > LONG_FROM;
    // The clients that have caches are told before a flush, which no transaction can undo.
    spec.has(FLUSHES)
        || is_long_script(session, spec, args)
        || session.queue.as_deref().is_some_and(is_large)
}

/// True if a command reads this node's copy of a strict table, and so needs a barrier first.
#[inline]
pub(super) fn reads_strict_table(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    // The time of a strict table stands still between the entries of its log.
    session.table.is_strict()
        && spec.has(READ | WRITE | READS_TIME)
        && !may_write(session, spec, args)
}

/// The pause that holds a command.
pub(crate) enum Pause {
    OfClients { shared: Arc<Shared>, is_write: bool },
    OfTable(RawTable),
}

impl Pause {
    /// Returns the pause that holds the current command.
    pub(crate) fn holding(session: &Session, args: Args<'_>) -> Pause {
        match is_client_paused(session, session.spec(), args) {
            true => Pause::OfClients {
                shared: Arc::clone(&session.shared),
                is_write: counts_as_write(session, session.spec(), args),
            },
            false => Pause::OfTable(written_table(session).clone()),
        }
    }

    /// Waits for the end of the pause. Returns the command's turn at a table: the writers that came
    /// later wait until it is dropped.
    pub(crate) async fn ended(&self) -> Option<impl Send + use<'_>> {
        match self {
            Pause::OfClients { shared, is_write } => {
                shared.client_pause.ended(*is_write).await;
                None
            }
            // A table that was dropped has no turns. The checks then word the error.
            Pause::OfTable(table) => table.unpaused().await.ok(),
        }
    }
}

/// The table that a write of the current command goes to. Of several, a paused one.
#[inline]
fn written_table(session: &Session) -> &RawTable {
    let tables = session.queue.iter().flat_map(|queue| queue.tables());
    tables.max_by_key(|table| table.is_paused()).unwrap_or(&session.table)
}

/// True if a command may write to the selected table.
pub(super) fn may_write(session: &Session, spec: &Spec, args: Args<'_>) -> bool {
    match run_of(spec) {
        Run::OnData => writes(spec, args, Stored::named_by(&session.shared, spec, args).as_ref()),
        Run::Exec => session.queue.as_ref().is_some_and(|queue| queue.may_write()),
        Run::Now(_) | Run::Later(_) | Run::Waits(_) | Run::Multi => spec.has(WRITE),
    }
}
