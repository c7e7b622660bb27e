//! A short command on this node's copy of the table.

use tombolo::WriteError;
use tombolo::raw::{ForwardReason, LocalOutcome};
use tombolo_data::{Order, Transaction};
use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec::Spec;
use tombolo_redis::{Executed, Header, Host, Notes, execute};

use super::calls::take_notes;
use crate::resp::failure;
use crate::resp::session::Session;
use crate::resp::sources::text_of;

/// Reason why a transaction has written nothing.
enum Stop {
    Refused(WriteError),
    Failed(Failure),
}

impl From<WriteError> for Stop {
    fn from(error: WriteError) -> Stop {
        Stop::Refused(error)
    }
}

/// Executes a command in the selected table, and writes its reply. `order` is `None` for a command
/// that only reads. Returns `None`, and does nothing, if the command has to travel to the leader.
///
/// # Errors
///
/// [`Failure::Long`] or [`Failure::Elsewhere`] if the command has to take the long way.
#[inline]
pub(crate) fn execute_here(
    session: &mut Session,
    header: &Header<'_>,
    spec: &Spec,
    order: Option<Order>,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<Option<Executed>, Failure> {
    let Session { shared, meter, table, writes, .. } = &mut *session;
    let start = reply.len();
    let mut notes = Notes::default();
    let text_of = &|reference: &[u8]| text_of(&shared.node, reference);
    let host = Host { text_of, waiters: Some(&shared.waiters), ..Host::new(shared.commands) };
    let mut run = |transaction: &mut Transaction<'_>| {
        // The transaction runs again if another thread has changed what it read.
        reply.truncate(start);
        notes.clear();
        meter.allow(transaction, shared.turns.allowance());
        let executed = execute(transaction, &host, header, spec, args, reply, &mut notes);
        meter.count_work();
        executed
    };
    let executed = match order {
        None => table.look(run),
        Some(order) => match table.local_transaction(order, |at| run(at).map_err(Stop::Failed)) {
            Ok(LocalOutcome::Committed(None, executed)) => Ok(executed),
            Ok(LocalOutcome::Committed(Some(receipt), executed)) => {
                writes.wrote_to_selected(table, receipt);
                Ok(executed)
            }
            Ok(LocalOutcome::Forward(ForwardReason::NotLeader)) => {
                reply.truncate(start);
                return Ok(None);
            }
            Ok(LocalOutcome::Forward(ForwardReason::Paused)) => return Err(Failure::Paused),
            Err(Stop::Refused(error)) => return Err(failure::of_write(error)),
            Err(Stop::Failed(failure)) => Err(failure),
        },
    };
    if !executed.as_ref().is_err_and(|it| it.asks_for_long_run() || matches!(it, Failure::Behind)) {
        take_notes(session, &mut notes);
    }
    executed.map(Some)
}
