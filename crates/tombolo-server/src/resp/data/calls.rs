//! Calls: commands that run together as one transaction, on the leader or on a thread of this node.

use std::sync::{Arc, Weak};

use tokio::time::Instant;
use tombolo_data::{Allowance, Meter, Transaction};
use tombolo_node::{KeyWatch, Node, RawTable, Refused, WriteError};
use tombolo_redis::protocol::{Command, Failure, Protocol, Reply};
use tombolo_redis::spec::{Done, Spec};
use tombolo_redis::{
    Announces, Answer, Call, CommandTable, Ended, Header, Host, Notes, PROCEDURE, Source, Waiters,
    serve,
};

use crate::resp::kill::Kill;
use crate::resp::session::Session;
use crate::resp::settings::Settings;
use crate::resp::shared::Shared;
use crate::resp::sources::text_of;
use crate::resp::statistics::Words;

/// Number of copies of a call on its way to the leader: the call, its request, and their frame.
const COPIES: usize = 3;

/// The time that a call may take.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    /// Some milliseconds, on a thread that serves others too. Beyond that the call is undone.
    Short,
    /// As long as its data take, on a thread of its own.
    Long,
}

/// Returns the header for commands in the selected table whose rights this node has checked.
#[inline]
pub(crate) fn header(session: &Session, protocol: Protocol) -> Header<'static> {
    Header {
        protocol,
        here: session.number,
        selected: session.number,
        max_reply: session.shared.settings.max_reply,
        ..Header::default()
    }
}

/// Returns the header for commands that may be scripts. `rights` are those of the client.
pub(crate) fn script_header<'a>(
    session: &Session,
    protocol: Protocol,
    rights: &'a [u8],
    sources: impl Iterator<Item = Source<'a>>,
) -> Header<'a> {
    Header {
        rights,
        user: if rights.is_empty() { String::new() } else { session.login.name.clone() },
        notes_reads: session.tracking.as_ref().is_some_and(|tracking| tracking.caches()),
        shown: session.shared.monitors.shown_of_script(),
        time_limit: Some(session.shared.script_time()),
        sources: sources.collect(),
        ..header(session, protocol)
    }
}

/// The procedure by which a leader executes calls. Only a long call comes with a meter.
pub(crate) fn procedure(
    node: &Weak<Node>,
    commands: &CommandTable,
    waiters: &Waiters,
    transaction: &mut Transaction<'_>,
    call: &[u8],
) -> Vec<u8> {
    if let Some(meter) = transaction.meter() {
        meter.begin(Allowance::LONG);
    } else {
        let meter = Meter::new(None);
        meter.begin(Allowance::SHORT);
        transaction.set_meter(meter);
    }
    let kill = Kill::default();
    let is_killed = &|| node.upgrade().is_some_and(|node| kill.has_come(&node));
    let text_of = &|reference: &[u8]| text_of(&*node.upgrade()?, reference);
    serve(transaction, &Host { commands, is_killed, text_of, waiters: Some(waiters) }, call)
}

/// Lets the leader of `table` execute a call, and returns its answer once this node has the writes,
/// and the nodes that the server's settings ask for.
pub(crate) async fn ask_leader(
    session: &mut Session,
    table: &RawTable,
    call: &Call,
    pace: Pace,
    unless_changed: &[&KeyWatch],
) -> Result<Arc<[u8]>, WriteError> {
    let argument = call.bytes();
    let long = pace == Pace::Long;
    let call = tombolo_node::Call { procedure: PROCEDURE, argument, long, unless_changed };
    call_leader(session, table, call).await
}

/// Does the same as [`ask_leader`], for any procedure.
pub(super) async fn call_leader(
    session: &mut Session,
    table: &RawTable,
    call: tombolo_node::Call<'_>,
) -> Result<Arc<[u8]>, WriteError> {
    let Settings { ack, ack_timeout, .. } = session.shared.settings;
    session.hold(COPIES * call.argument.len()).or(Err(Refused::TooLarge))?;
    let answer = table.call(call, ack, ack_timeout).await;
    let receipt = match &answer {
        Ok((acked, _)) => acked.receipt,
        Err(WriteError::Timeout(lacking)) => lacking.receipt,
        Err(_) => None,
    };
    session.writes.settled(table, receipt);
    let (_, answer) = answer?;
    if receipt.is_some() {
        session.borrow_for_answer(answer.len());
    }
    Ok(answer)
}

/// Executes a call that only reads, on this node's copy of `table`. It passes the barrier of a
/// strict table first.
pub(crate) async fn read(
    session: &mut Session,
    table: &RawTable,
    call: Call,
    pace: Pace,
) -> Result<Arc<[u8]>, Failure> {
    session.hold(call.len())?;
    session.pass_barrier(table).await?;
    if pace == Pace::Long {
        return read_long(session, table, call).await;
    }
    let answer = table.look(|at| {
        session.meter.allow(at, session.shared.turns.allowance());
        let text_of = &|reference: &[u8]| text_of(&session.shared.node, reference);
        let host = Host { text_of, ..Host::new(session.shared.commands) };
        let answer = serve(at, &host, call.bytes());
        session.meter.count_work(at);
        answer
    });
    Ok(answer.into())
}

/// Runs a long read on a thread, or on the leader if writers keep disturbing it here.
async fn read_long(
    session: &mut Session,
    table: &RawTable,
    call: Call,
) -> Result<Arc<[u8]>, Failure> {
    let shared = Arc::clone(&session.shared);
    let here = table.clone();
    let read = move || {
        let kill = Kill::default();
        let mut given_up = None;
        let answer = here.look_long(|at| {
            if let Some(answer) = given_up.take() {
                return answer;
            }
            let began = Instant::now();
            at.meter().inspect(|meter| meter.begin(Allowance::LONG));
            let is_killed = &|| kill.has_come(&shared.node);
            let answer = serve(at, &Host { is_killed, ..Host::new(shared.commands) }, call.bytes());
            // A run that has hit a limit is not repeated, whatever it has read.
            let has_halted = at.meter().is_some_and(|meter| meter.halt().is_some());
            let is_late = kill.came() || began.elapsed() >= shared.script_time();
            if has_halted || is_late && has_failed(&answer) {
                given_up = Some(answer.clone());
            }
            answer
        });
        answer.or(given_up).map(Arc::from).ok_or(call)
    };
    match session.on_a_thread(read).await? {
        Ok(answer) => Ok(answer),
        Err(call) => {
            let answer = ask_leader(session, table, &call, Pace::Long, &[]).await;
            answer.map_err(|error| session.shared.failure_of(error))
        }
    }
}

fn has_failed(answer: &[u8]) -> bool {
    let is_error = |ended| matches!(ended, Ended::Replied([b'-', ..]));
    Answer::parse(answer).map_or(true, |mut answer| answer.replies.any(is_error))
}

/// Parses an answer, and does what its commands have left to the client's node.
pub(crate) fn read_answer<'a>(
    session: &mut Session,
    bytes: &'a [u8],
) -> Result<Answer<'a>, Failure> {
    // The replies are about to be copied.
    session.hold(2 * bytes.len())?;
    let mut answer = Answer::parse(bytes)?;
    take_notes(session, &mut answer.notes);
    Ok(answer)
}

/// Counts and logs what commands have noted, and takes their messages.
#[inline]
pub(super) fn take_notes(session: &mut Session, notes: &mut Notes) {
    session.meter.looked_up(notes);
    if let Some(rank) = notes.rank
        && let Some(ticket) = &mut session.ticket
    {
        ticket.rank = Some(rank);
    }
    if notes.has_more() {
        take_further_notes(session, notes);
    }
}

/// Returns true if [`take_notes`] may take a lock, so that the caller must not hold a table's. It
/// does so to log a refusal, to show the commands of a script, and to report the use of a queue.
pub(super) fn needs_other_locks(session: &Session, notes: &Notes) -> bool {
    let Shared { commands, uses, .. } = &*session.shared;
    let is_news = |name: &str| {
        let found = commands.named(name.as_bytes()).and_then(|spec| uses.shown_in_script(spec));
        found.is_some_and(|found| !session.has_reported(found))
    };
    !notes.refused.is_empty()
        || !notes.called.is_empty()
        || !notes.messages.is_empty()
        || notes.ran.iter().any(|(name, _)| is_news(name))
}

#[inline(never)]
fn take_further_notes(session: &mut Session, notes: &mut Notes) {
    let shared = &session.shared;
    for refusal in &notes.refused {
        session.was_refused(refusal);
    }
    for called in &notes.called {
        let words = Words::of(called.words.iter().map(Vec::as_slice), None);
        shared.monitors.show(called.database, &"lua", &words);
    }
    let mut found = None;
    for (name, calls) in &notes.ran {
        // A leader of another version may know more commands.
        if let Some(spec) = shared.commands.named(name.as_bytes()) {
            shared.statistics.ran_in_script(spec.number, *calls);
            found = found.or(shared.uses.shown_in_script(spec));
        }
    }
    if let Some(found) = found {
        session.report_use(found);
    }
    session.outbox.extend(notes.messages.drain(..), session.writes.place_of_current());
}

/// Writes the reply that a command got in a call, and counts it if it is an error.
pub(crate) fn pass_on(session: &Session, spec: &Spec, replied: &[u8], reply: &mut Reply) {
    if let Some(error) = replied.strip_prefix(b"-") {
        let statistics = &session.shared.statistics;
        session.meter.failed(statistics, Some(spec), String::from_utf8_lossy(error).trim_end());
    }
    reply.raw(replied);
}

/// Waits until this node has all writes that the leader of `table` has made, and lets that leader
/// check watched keys. Returns false if one has changed. Costs a round trip.
pub(crate) async fn catch_up(
    session: &mut Session,
    table: &RawTable,
    unless_changed: &[&KeyWatch],
) -> Result<bool, Failure> {
    let nothing = Call::new(&Header::default());
    match ask_leader(session, table, &nothing, Pace::Short, unless_changed).await {
        Ok(_) => Ok(true),
        Err(WriteError::Refused(Refused::Changed)) => Ok(false),
        Err(error) if error.is_undone() => Err(session.shared.failure_of(error)),
        // The usual texts would say that the client's command was executed, or may have been.
        Err(_) => Err(Failure::other(
            "TRYAGAIN no reply from the cluster in time; nothing was done, so it is safe to retry",
        )),
    }
}

/// Lets the leader of any table execute one command, which may take long. It waits for no other
/// client.
pub(crate) async fn write_to(
    session: &mut Session,
    table: &RawTable,
    words: &[&[u8]],
    announces: Announces,
    unless_changed: &[&KeyWatch],
) -> Result<Done, WriteError> {
    // The caller has the words, and they are copied twice here.
    session
        .hold(3 * words.iter().map(|word| word.len()).sum::<usize>())
        .or(Err(Refused::TooLarge))?;
    let mut call =
        Call::new(&Header { manners: session.announcing(announces), ..Header::default() });
    call.push(words.iter().copied().collect::<Command>().args());
    let answer = ask_leader(session, table, &call, Pace::Long, unless_changed).await?;
    Ok(Answer::parse(&answer).and_then(|mut answer| match answer.replies.next() {
        Some(Ended::Replied([b'-', error @ ..])) => {
            Err(Failure::other(String::from_utf8_lossy(error).trim_end()))
        }
        _ => Ok(()),
    }))
}
