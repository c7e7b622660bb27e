//! A short command on this node's copy of the table.

use tombolo::WriteError;
use tombolo_data::{Order, Transaction};
use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec::Spec;
use tombolo_redis::{Executed, Notes, execute};

use super::calls::header;
use crate::resp::failure;
use crate::resp::session::Session;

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
#[inline]
pub(crate) fn execute_here(
    session: &mut Session,
    spec: &Spec,
    order: Option<Order>,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<Option<Executed>, Failure> {
    let header = header(session, reply.protocol);
    let commands = session.shared.commands;
    let start = reply.len();
    let mut notes = Notes::default();
    let mut run = |transaction: &mut Transaction<'_>| {
        // The transaction runs again if another thread has changed what it read.
        reply.truncate(start);
        notes.clear();
        execute(transaction, commands, &header, spec, args, reply, &mut notes)
    };
    let executed = match order {
        None => session.table.look(run)?,
        Some(order) => match session.table.transact(b"", order, |at| run(at).map_err(Stop::Failed))
        {
            Ok((None, executed)) => executed,
            Ok((Some(receipt), executed)) => {
                session.writes.wrote_to_selected(&session.table, receipt);
                executed
            }
            Err(Stop::Refused(WriteError::NotLeader)) => {
                reply.truncate(start);
                return Ok(None);
            }
            Err(Stop::Refused(error)) => return Err(failure::of_write(error)),
            Err(Stop::Failed(failure)) => return Err(failure),
        },
    };
    session.meter.looked_up(&notes);
    Ok(Some(executed))
}
