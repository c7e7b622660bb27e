//! The commands between MULTI and EXEC.

use crate::resp::session::queue::{MultiQueue, QueuedCommand};
use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec;
use tombolo_redis::spec::{Done, READ, Route, ScriptKind, Spec, WRITE};

use super::checks::{begins_long, may_write};
use super::ending::Step;
use crate::databases::SelectedTable;
use crate::resp::commands::row::{Handler, boxed};
use crate::resp::commands::{entry_of, handler_of, select};
use crate::resp::session::Session;

/// Approximate memory of a queued command besides its words, in bytes.
const QUEUED_COMMAND_OVERHEAD: usize = 64;

/// MULTI.
pub(super) fn begin_transaction(session: &mut Session, reply: &mut Reply) -> Result<Step, Failure> {
    if session.queue.is_some() {
        return Err(Failure::other("ERR MULTI calls can not be nested"));
    }
    session.queue = Some(Box::new(MultiQueue::new(session.selected())));
    reply.ok();
    Ok(Step::Done)
}

/// Queues a command if it has passed its checks. As in Redis, a refusal spoils the transaction.
pub(super) fn queue_command(
    session: &mut Session,
    checked: Result<&'static Spec, Failure>,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<Step, Failure> {
    let spec = checked.and_then(|spec| add_to_queue(session, spec, args).map(|()| spec));
    let spec = spec.inspect_err(|_| mark_failed(session))?;
    if let spec::Run::Select = spec.run {
        // Selected at once, so that the next commands are checked in their own table.
        return Ok(Step::Later(boxed!(select_now)));
    }
    reply.simple("QUEUED");
    Ok(Step::Done)
}

async fn select_now(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    select(session, args, reply).await.inspect_err(|_| mark_failed(session))
}

fn mark_failed(session: &mut Session) {
    if let Some(queue) = &mut session.queue {
        queue.has_error = true;
    }
}

fn add_to_queue(session: &mut Session, spec: &'static Spec, args: Args<'_>) -> Done {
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
    let Session { queue: Some(queue), table, number, .. } = session else {
        unreachable!("the dispatch queues only after MULTI");
    };
    // A transaction has no limit but the budget of clients.
    queue.bytes += QUEUED_COMMAND_OVERHEAD + args.size();
    let script_at = match spec.run {
        spec::Run::Script(ScriptKind::Text) => Some(1),
        _ => entry_of(spec).and_then(|entry| entry.script_at),
    };
    queue.scripts.extend(script_at.map(|at| args.at(at).to_vec()));
    if is_data_command {
        queue.push(
            SelectedTable { table: table.clone(), number: *number },
            spec,
            args,
            [writes, is_long],
        );
        return Ok(());
    }
    if spans_tables {
        queue.open_from = Some(queue.later.len());
    }
    queue.order.push((spec, QueuedCommand::Alone(args.from(0).collect())));
    Ok(())
}
