//! The commands between MULTI and EXEC.

use crate::resp::session::queue::{Queue, Queued};
use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec;
use tombolo_redis::spec::{Done, READ, Route, ScriptKind, Spec, WRITE};

use super::checks::{begins_long, may_write};
use super::ending::Step;
use crate::databases::Selected;
use crate::resp::commands::row::{Run, boxed};
use crate::resp::commands::{row_of, run_of, select};
use crate::resp::session::Session;

/// Approximate memory of a queued command besides its words, in bytes.
const OVERHEAD: usize = 64;

/// MULTI.
pub(super) fn begin_transaction(session: &mut Session, reply: &mut Reply) -> Result<Step, Failure> {
    if session.queue.is_some() {
        return Err(Failure::other("ERR MULTI calls can not be nested"));
    }
    session.queue = Some(Box::new(Queue::new(session.selected())));
    reply.ok();
    Ok(Step::Done)
}

/// Queues a command if it has passed its checks. As in Redis, a refusal spoils the transaction.
pub(super) fn queue(
    session: &mut Session,
    checked: Result<&'static Spec, Failure>,
    args: Args<'_>,
    reply: &mut Reply,
) -> Result<Step, Failure> {
    let spec = checked.and_then(|spec| add(session, spec, args).map(|()| spec));
    let spec = spec.inspect_err(|_| spoil(session))?;
    if let spec::Run::Select = spec.run {
        // Selected at once, so that the next commands are checked in their own table.
        return Ok(Step::Later(boxed!(select_now)));
    }
    reply.simple("QUEUED");
    Ok(Step::Done)
}

async fn select_now(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    select(session, args, reply).await.inspect_err(|_| spoil(session))
}

fn spoil(session: &mut Session) {
    if let Some(queue) = &mut session.queue {
        queue.is_spoiled = true;
    }
}

fn add(session: &mut Session, spec: &'static Spec, args: Args<'_>) -> Done {
    let is_transfer = spec.has(WRITE) && matches!(spec.route(args), Route::Transfer(_));
    let is_own = !matches!(run_of(spec), Run::OnData);
    let spans_tables = is_transfer || is_own && spec.name == "flushall";
    let is_on_data = spec.has(READ | WRITE) && !spans_tables;
    if is_on_data && is_own {
        return Err(Failure::NotInside(spec.name));
    }
    if is_on_data || is_transfer {
        session.check_not_typed()?;
    }
    let writes = is_on_data && may_write(session, spec, args);
    let is_long = begins_long(session, spec, args);
    let Session { queue: Some(queue), table, number, .. } = session else {
        unreachable!("the dispatch queues only after MULTI");
    };
    // A transaction has no limit but the budget of clients.
    queue.bytes += OVERHEAD + args.size();
    let script_at = match spec.run {
        spec::Run::Script(ScriptKind::Text) => Some(1),
        _ => row_of(spec).and_then(|row| row.script_at),
    };
    queue.scripts.extend(script_at.map(|at| args.at(at).to_vec()));
    if is_on_data {
        queue.push(
            Selected { table: table.clone(), number: *number },
            spec,
            args,
            [writes, is_long],
        );
        return Ok(());
    }
    if spans_tables {
        queue.open_from = Some(queue.later.len());
    }
    queue.order.push((spec, Queued::Alone(args.from(0).collect())));
    Ok(())
}
