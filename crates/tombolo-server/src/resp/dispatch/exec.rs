//! EXEC. The commands on data run together as one call. The others, such as PUBLISH, run on this
//! node once the call has been answered.

use std::convert::Infallible;
use std::mem::take;
use std::sync::Arc;

use tombolo::{AtomicError, Refused};
use tombolo_redis::protocol::{Args, Failure, Protocol, Reply, each_command};
use tombolo_redis::spec::{Done, FLUSHES, LONG, READ};
use tombolo_redis::{Call, Ended, Header, spec};

use super::checks::check;
use super::ending::replace_if_failed;
use crate::resp::commands::row::Run;
use crate::resp::commands::run_of;
use crate::resp::data::{
    ask_leader, catch_up, execute_here, pass_on, read_answer, read_here, script_header,
};
use crate::resp::session::Session;
use crate::resp::session::queue::Queue;
use crate::resp::session::watches::Watches;
use crate::resp::sources::{Scripts, Stored};

/// Size of a transaction, in bytes, above which it runs on a thread of its own.
const LONG_FROM: usize = 1 << 20;

pub(super) async fn exec(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    let queue = session.queue.take().ok_or_else(|| Failure::other("ERR EXEC without MULTI"))?;
    // EXEC ends all watches, whether it succeeds or not.
    let watches = take(&mut session.watches);
    let answer = match queue.is_spoiled {
        true => Err(Failure::other("EXECABORT Transaction discarded because of previous errors.")),
        false => call(session, &queue, &watches, reply.protocol).await,
    };
    session.select(queue.home);
    let Some(answer) = answer? else {
        reply.null_array();
        return Ok(());
    };
    let mut replies = read_answer(session, &answer)?.replies;
    let own = session.command;
    let start = reply.len();
    reply.array(queue.order.len());
    for (spec, command) in queue.order {
        session.command = Some(spec);
        session.meter.count(spec);
        match command {
            Some(command) => execute_own(session, command.args(), start, reply).await,
            None => match replies.next() {
                Some(Ended::Replied(replied)) => pass_on(session, spec, replied, reply),
                Some(Ended::Nothing) | None => reply.null(),
            },
        }
    }
    session.command = own;
    Ok(())
}

/// Executes the commands on data. Returns their answer, or `None` if a watched key has changed.
async fn call(
    session: &mut Session,
    queue: &Queue,
    watches: &Watches,
    protocol: Protocol,
) -> Result<Option<Arc<[u8]>>, Failure> {
    if let Some(place) = &queue.place {
        session.select(place.clone());
        // The table may have been dropped since the commands were queued.
        session.check_open()?;
    }
    for text in &queue.scripts {
        Scripts(&session.shared.node).note_use(text).await;
    }
    let (stored, has_long) = prepare(session, queue);
    let long = has_long || queue.bytes > LONG_FROM;
    let rights = session.rights();
    let header = script_header(session, protocol, &rights, &stored);
    let mut call = Call::new(&Header { is_exec: true, ..header });
    call.push_raw(queue.on_data.bytes());
    if !queue.writes {
        let answer = read_here(session, call, long).await?;
        // Checked after the reads, so that these have seen the watched keys as they were.
        return Ok(Some(answer).filter(|_| !watches.have_changed()));
    }
    if watches.have_changed() {
        return Ok(None);
    }
    let table = session.table.clone();
    // The leader of each table checks its keys once more, that of the transaction's table last.
    for other in watches.tables().filter(|other| other.name() != table.name()) {
        if !catch_up(session, other, &watches.of(other)).await? {
            return Ok(None);
        }
    }
    match ask_leader(session, &table, &call, long, &watches.of(&table)).await {
        Ok(answer) => Ok(Some(answer)),
        Err(AtomicError::Refused(Refused::Changed)) => Ok(None),
        Err(error) => Err(session.shared.failure_of(error)),
    }
}

/// Tells the client's cache of the commands on data. Returns the scripts and libraries that they
/// name, and true if one of them may take long.
fn prepare(session: &Session, queue: &Queue) -> (Vec<Stored>, bool) {
    let mut stored = Vec::new();
    let mut specs = queue.order.iter().filter(|(_, own)| own.is_none()).map(|(spec, _)| *spec);
    let has_long = specs.clone().any(|spec| spec.has(LONG));
    if !has_long && session.tracking.is_none() {
        return (stored, false);
    }
    let Ok(()) = each_command::<Infallible>(queue.on_data.bytes(), |args| {
        let spec = specs.next().expect("each queued command has a row");
        let is_script = matches!(spec.run, spec::Run::Script(_));
        if spec.has(FLUSHES) {
            session.shared.notifier.flushes(&session.table);
        }
        // A script may read the keys that it names.
        if let Some(tracking) = session.tracking.as_ref().filter(|_| is_script || spec.has(READ)) {
            tracking.reads(spec.keys_of(args));
        }
        if is_script && !stored.iter().any(|known| known.source().name == args.at(1)) {
            stored.extend(Stored::named_by(&session.shared.node, spec, args));
        }
        Ok(())
    });
    (stored, has_long)
}

/// Executes a command that is not on data. The reply of the whole transaction begins at `whole`.
async fn execute_own(session: &mut Session, args: Args<'_>, whole: usize, reply: &mut Reply) {
    let spec = session.spec();
    let limit = session.shared.settings.max_reply;
    let start = reply.begin(limit);
    let done = async {
        if start - whole > limit {
            return Err(Failure::ReplyTooLarge(limit));
        }
        check(session, spec, args, reply.protocol)?;
        match run_of(spec) {
            Run::Now(run) => run(session, args, reply),
            Run::Later(run) | Run::Waits(run) => run(session, args, reply).await,
            Run::OnData => execute_here(session, spec, None, args, reply).map(drop),
            Run::Exec => unreachable!("EXEC is never queued"),
        }
    };
    let done = done.await;
    replace_if_failed(session, done, start, reply);
}
