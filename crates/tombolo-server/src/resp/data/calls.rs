//! Calls: commands that run together as one transaction, on the leader or on a thread of this node.

use std::sync::Arc;

use tombolo::raw::{KeyWatch, RawTable};
use tombolo::{AtomicError, Refused, raw};
use tombolo_redis::protocol::{Command, Failure, Protocol, Reply};
use tombolo_redis::spec::Spec;
use tombolo_redis::{Answer, Call, Ended, Header, PROCEDURE, serve as serve_call};

use crate::resp::failure::has_done_nothing;
use crate::resp::session::Session;
use crate::resp::settings::Settings;
use crate::resp::sources::Stored;
use crate::resp::statistics::Words;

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
    stored: &'a [Stored],
) -> Header<'a> {
    Header {
        rights,
        shown: session.shared.monitors.shown_of_script(),
        // An endless script holds up other writers for less time than a silent peer does.
        time_limit: Some(session.shared.settings.ack_timeout.mul_f64(0.8)),
        sources: stored.iter().map(Stored::source).collect(),
        ..header(session, protocol)
    }
}

/// Lets the leader of `table` execute a call, and returns its answer once this node has the writes,
/// and the nodes that the server's settings ask for.
pub(crate) async fn ask_leader(
    session: &mut Session,
    table: &RawTable,
    call: &Call,
    long: bool,
    unless_changed: &[&KeyWatch],
) -> Result<Arc<[u8]>, AtomicError> {
    let Settings { ack, ack_timeout, .. } = session.shared.settings;
    let argument = call.bytes();
    let call = raw::Call { key: b"", procedure: PROCEDURE, argument, long, unless_changed };
    let answer = table.call(call, ack, ack_timeout).await;
    let receipt = match &answer {
        Ok((acked, _)) => acked.receipt,
        Err(AtomicError::Timeout(lacking)) => lacking.receipt,
        Err(_) => None,
    };
    session.writes.settled(table, receipt);
    answer.map(|(_, answer)| answer)
}

/// Executes a call that only reads on this node's copy of the selected table. Returns its answer.
pub(crate) async fn read_here(
    session: &Session,
    call: Call,
    long: bool,
) -> Result<Arc<[u8]>, Failure> {
    let table = session.table.clone();
    let commands = session.shared.commands;
    let look = move || table.look(|at| serve_call(at, commands, call.bytes())).into();
    if !long {
        return Ok(look());
    }
    let _turn = session.shared.readers.acquire().await;
    // The blocking task is cancelled only when the runtime shuts down.
    tokio::task::spawn_blocking(look).await.map_err(|_| Failure::Stopped)
}

/// Parses an answer, and does what its commands have left to the client's node.
pub(crate) fn read_answer<'a>(
    session: &mut Session,
    bytes: &'a [u8],
) -> Result<Answer<'a>, Failure> {
    let answer = Answer::parse(bytes)?;
    let notes = &answer.notes;
    session.meter.looked_up(notes);
    let shared = &session.shared;
    for refusal in &notes.refused {
        session.script_was_refused(&refusal.reason, &refusal.object);
    }
    for called in &notes.called {
        let words = Words::of(called.words.iter().map(Vec::as_slice), None);
        shared.monitors.show(called.database, &"lua", &words);
    }
    for (name, calls) in &notes.ran {
        // A leader of another version may know more commands.
        if let Some(spec) = shared.commands.named(name.as_bytes()) {
            shared.statistics.ran_in_script(spec.number, *calls);
        }
    }
    // Publishing only now lets every subscriber find the writes, on whichever node it reads.
    for message in &notes.messages {
        // The script has had its reply, so a message that is too large can only be dropped.
        let _ = session.publish(message.is_shard, &message.channel, &message.payload);
    }
    Ok(answer)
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
    match ask_leader(session, table, &nothing, false, unless_changed).await {
        Ok(_) => Ok(true),
        Err(AtomicError::Refused(Refused::Changed)) => Ok(false),
        Err(error) if has_done_nothing(&error) => Err(session.shared.failure_of(error)),
        // The usual texts would say that the client's command was executed, or may have been.
        Err(_) => Err(Failure::other("TRYAGAIN the cluster has not answered; nothing was done")),
    }
}

/// Lets the leader of any table execute one command, which may take long.
pub(crate) async fn write_to(
    session: &mut Session,
    table: &RawTable,
    words: &[&[u8]],
    unless_changed: &[&KeyWatch],
) -> Result<Result<(), Failure>, AtomicError> {
    let mut call = Call::new(&Header::default());
    call.push(words.iter().copied().collect::<Command>().args());
    let answer = ask_leader(session, table, &call, true, unless_changed).await?;
    Ok(Answer::parse(&answer).and_then(|mut answer| match answer.replies.next() {
        Some(Ended::Replied([b'-', error @ ..])) => {
            Err(Failure::other(String::from_utf8_lossy(error).trim_end()))
        }
        _ => Ok(()),
    }))
}
