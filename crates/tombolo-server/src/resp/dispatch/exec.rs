//! EXEC. The commands on data run together as one call. The others, such as PUBLISH, run on this
//! node once the call has been answered.

use std::collections::HashSet;
use std::mem::take;
use std::sync::Arc;

use tombolo::{Refused, WriteError};
use tombolo_redis::protocol::{Args, Failure, Protocol, Reply, each_command};
use tombolo_redis::spec::{Done, FLUSHES, READ, Spec};
use tombolo_redis::{Answer, Call, Ended, spec};

use super::checks::{check, reads_strict_table};
use super::ending::replace_if_failed;
use crate::resp::commands::row::Run;
use crate::resp::commands::run_of;
use crate::resp::data::{
    Declared, ask_leader, catch_up, execute_here, execute_long, header, pass_on, read_answer,
    read_long, read_short, script_header,
};
use crate::resp::session::Session;
use crate::resp::session::queue::Queue;
use crate::resp::session::watches::Watches;
use crate::resp::sources::{Stored, note_use};

/// Size of a call, in bytes, above which no short run is tried.
const LONG_FROM: usize = 256 << 10;

pub(super) async fn exec(session: &mut Session, _: Args<'_>, reply: &mut Reply) -> Done {
    let queue = session.queue.take().ok_or_else(|| Failure::other("ERR EXEC without MULTI"))?;
    // The queue has left the session, and is about to be copied.
    session.hold(3 * queue.bytes + session.watches.held())?;
    // EXEC ends all watches, whether it succeeds or not.
    let watches = take(&mut session.watches);
    let mut declared = Declared::default();
    let answer = match queue.is_spoiled {
        true => Err(Failure::other("EXECABORT Transaction discarded because of previous errors.")),
        false => call(session, &queue, &watches, &mut declared, reply.protocol).await,
    };
    let bytes = answer.as_ref().ok().and_then(Option::as_deref);
    let read = bytes.map(|bytes| read_answer(session, bytes));
    // The keys are tracked in the transaction's table, which is still selected.
    if let Some(Ok(read)) = &read {
        declared.track(session, &read.notes);
    }
    session.select(queue.home);
    let Some(read) = read else { return answer.map(|_| reply.null_array()) };
    let mut replies = read?.replies;
    session.empty_outbox().await;
    let own = session.command;
    let start = reply.len();
    reply.array(queue.order.len());
    for (spec, command) in queue.order {
        session.command = Some(spec);
        session.meter.count(spec);
        match command {
            Some(command) => {
                execute_own(session, command.args(), start, reply).await;
                session.hold(reply.held())?;
                session.meter.read_clock(&session.shared.statistics);
                session.give_way().await;
            }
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
    declared: &mut Declared,
    protocol: Protocol,
) -> Result<Option<Arc<[u8]>>, Failure> {
    if let Some(place) = &queue.place {
        session.select(place.clone());
        // The table may have been dropped since the commands were queued.
        session.check_open()?;
    }
    for text in &queue.scripts {
        // A script that does not compile fails in its turn.
        let _ = note_use(session, text).await;
    }
    let stored = prepare(session, queue, declared)?;
    session.hold(queue.bytes + stored.iter().map(|it| it.source().text.len()).sum::<usize>())?;
    let rights = session.rights();
    let header = script_header(session, protocol, &rights, &stored);
    let mut call = Call::new(&header.for_exec());
    call.push_raw(queue.on_data.bytes());
    let table = session.table.clone();
    let is_short = call.len() <= LONG_FROM;
    if !queue.writes {
        for read in watches.tables().chain(queue.place.as_ref().map(|place| &place.table)) {
            session.pass_barrier(read).await?;
        }
        let answer =
            match is_short.then(|| read_short(session, &call)).filter(|it| !Answer::is_long(it)) {
                Some(answer) => answer,
                None => read_long(session, &table, call).await?,
            };
        // Checked after the reads, so that these have seen the watched keys as they were.
        return Ok(Some(answer).filter(|_| !watches.have_changed()));
    }
    if watches.have_changed() {
        return Ok(None);
    }
    // The leader of each table checks its keys once more, that of the transaction's table last.
    for other in watches.tables().filter(|other| other.name() != table.name()) {
        if !catch_up(session, other, &watches.of(other)).await? {
            return Ok(None);
        }
    }
    let watches = watches.of(&table);
    let mut answer = ask_leader(session, &table, &call, !is_short, &watches).await;
    if answer.as_ref().is_ok_and(|answer| Answer::is_long(answer)) {
        answer = ask_leader(session, &table, &call, true, &watches).await;
    }
    match answer {
        Ok(answer) => Ok(Some(answer)),
        Err(WriteError::Refused(Refused::Changed)) => Ok(None),
        Err(error) => Err(session.shared.failure_of(error)),
    }
}

/// Tells the client's cache of the commands on data. Returns the scripts and libraries that they
/// name.
fn prepare(
    session: &mut Session,
    queue: &Queue,
    declared: &mut Declared,
) -> Result<Vec<Stored>, Failure> {
    let mut names = HashSet::new();
    let mut stored = Vec::new();
    let mut specs = queue.order.iter().filter(|(_, own)| own.is_none()).map(|(spec, _)| *spec);
    let is_plain = |spec: &Spec| !spec.has(FLUSHES) && !matches!(spec.run, spec::Run::Script(_));
    if session.tracking.is_none() && specs.clone().all(is_plain) {
        return Ok(stored);
    }
    each_command(queue.on_data.bytes(), |args| {
        let spec = specs.next().expect("each queued command has a row");
        let is_script = matches!(spec.run, spec::Run::Script(_));
        if spec.has(FLUSHES) {
            session.shared.notifier.flushes(&session.table);
        }
        if let Some(tracking) = session.tracking.as_ref().filter(|_| !is_script && spec.has(READ)) {
            tracking.reads(spec.keys_of(args));
        }
        if is_script
            && let Some(text) = Stored::named_by(&session.shared, spec, args)
            && names.insert(args.at(1).to_ascii_lowercase())
        {
            stored.push(text);
        }
        declared.add(session, spec, args)
    })?;
    Ok(stored)
}

/// Executes a command that is not on data. The reply of the whole transaction begins at `whole`.
async fn execute_own(session: &mut Session, args: Args<'_>, whole: usize, reply: &mut Reply) {
    let spec = session.spec();
    let limit = session.shared.settings.max_reply;
    let start = reply.begin(session.shared.max_own_reply());
    let done = async {
        if start - whole > limit {
            return Err(Failure::ReplyTooLarge(limit));
        }
        check(session, spec, args, reply.protocol)?;
        if reads_strict_table(session, spec, args) {
            session.pass_barrier(&session.table.clone()).await?;
        }
        match run_of(spec) {
            Run::Now(run) => run(session, args, reply),
            Run::Later(run) | Run::Waits(run) => run(session, args, reply).await,
            Run::OnData => {
                match execute_here(
                    session,
                    &header(session, reply.protocol),
                    spec,
                    None,
                    args,
                    reply,
                ) {
                    Err(Failure::Long) => execute_long(session, args, reply).await.map(drop),
                    executed => executed.map(drop),
                }
            }
            Run::Exec => unreachable!("EXEC is never queued"),
        }
    };
    let done = done.await;
    replace_if_failed(session, done, start, reply);
}
