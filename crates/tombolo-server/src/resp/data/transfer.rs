//! MOVE, and COPY to another database.
//!
//! No transaction spans two tables, so a move has two steps. The copy is written and acknowledged
//! first, so that no failure can lose the value. Then the original is deleted, unless it has
//! changed. That delete decides between rivals: the loser takes its copy back, and begins again.
//! A copy may be consumed before that, so a move makes the other writers of the key wait.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use tokio::time::sleep;
use tombolo_node::{Kind, RawTable, Refused, WriteError};
use tombolo_redis::protocol::{Args, Command, Failure, Reply, parse_i64};
use tombolo_redis::spec::{Done, Route, Transfer};
use tombolo_redis::{Announces, Call, Ended, Header};

use super::calls::{Pace, catch_up, read, read_answer, write_to};
use super::place::Place;
use crate::resp::session::Session;

/// Number of times that a MOVE begins again because another client has changed the key.
const ATTEMPTS: usize = 64;

/// A value in the form of DUMP, with its expiry in milliseconds since the Unix epoch or 0.
#[derive(PartialEq)]
struct Dump {
    bytes: Vec<u8>,
    expires: u64,
}

impl Dump {
    async fn read(
        session: &mut Session,
        table: &RawTable,
        key: &[u8],
    ) -> Result<Option<Dump>, Failure> {
        let mut call = Call::new(&Header::default().for_exec());
        for name in [&b"pexpiretime"[..], b"dump"] {
            call.push([name, key].into_iter().collect::<Command>().args());
        }
        let answer = read(session, table, call, Pace::Long).await?;
        let replies: Vec<_> = read_answer(session, &answer)?.replies.collect();
        let [Ended::Replied([b':', expires @ .., _, _]), Ended::Replied([b'$', dump @ .., _, _])] =
            replies[..]
        else {
            return Err(Failure::other("ERR the key cannot be dumped"));
        };
        let expires = parse_i64(expires).map_or(0, |at| at.max(0) as u64);
        // A missing value has only the line of its length.
        let start = dump.iter().position(|byte| *byte == b'\n');
        Ok(start.map(|start| Dump { bytes: dump[start + 1..].to_vec(), expires }))
    }
}

/// Executes the current command, whose route is a transfer.
pub(crate) async fn transfer(session: &mut Session, args: Args<'_>, reply: &mut Reply) -> Done {
    let Route::Transfer(transfer) = session.spec().route(args) else {
        unreachable!("the dispatch has asked for the route");
    };
    let from = args.at(1);
    let to = args.at(transfer.to);
    if from == to && session.shared.table_name(transfer.database) == session.table.name() {
        return Err(Failure::other("ERR source and destination objects are the same"));
    }
    session.authorize_database(transfer.database)?;
    let there = session.shared.open_database(transfer.database).await?;
    session.note_opened(&there, transfer.database);
    if there.is_typed() || there.kind() == Kind::Bag {
        let text = match there.is_typed() {
            true => {
                "is a typed table, which stores the values of a Rust application; use a table with \
                 ENCODING bytes"
            }
            false => {
                "is a bag, so keys cannot be moved or copied into it; select it, and add values \
                 with SADD"
            }
        };
        return Err(Failure::Other(format!("WRONGTYPE the other database {text}")));
    }
    let held = if transfer.moves { Some(hold(session, from).await?) } else { None };
    let mut holding = pin!(async {
        match &held {
            Some(place) => place.keep_holding(from).await,
            None => pending().await,
        }
    });
    for _ in 0..ATTEMPTS {
        let ended = tokio::select! {
            biased;
            ended = attempt(session, &there, [from, to], &transfer) => ended?,
            never = &mut holding => match never {},
        };
        if let Some(is_done) = ended {
            reply.integer(is_done.into());
            return Ok(());
        }
    }
    Err(Failure::other("TRYAGAIN other clients keep changing the key; it was not moved"))
}

/// Makes the other writers of a key wait, once no other move does so.
async fn hold(session: &Session, key: &[u8]) -> Result<Place, Failure> {
    loop {
        let held = Place::hold(session.table.clone(), session.new_ticket(), key).await;
        let refusal = |_| {
            Failure::other(
                "TRYAGAIN no reply from the cluster in time; the key was not moved, so it is safe \
                 to retry",
            )
        };
        match held.map_err(refusal)? {
            None => sleep(Duration::from_millis(2)).await,
            Some(place) => return Ok(place),
        }
    }
}

/// Returns true if the key was transferred, and `None` if it has changed meanwhile.
async fn attempt(
    session: &mut Session,
    there: &RawTable,
    [from, to]: [&[u8]; 2],
    transfer: &Transfer,
) -> Result<Option<bool>, Failure> {
    let here = session.table.clone();
    catch_up(session, &here, &[]).await?;
    let original = here.watch_keys([from]);
    original.check_decided().map_err(|error| session.shared.failure_of(error))?;
    let Some(value) = Dump::read(session, &here, from).await? else { return Ok(Some(false)) };
    let expires = value.expires.to_string();
    let mut restore = vec![b"restore", to, expires.as_bytes(), &value.bytes, b"absttl"];
    restore.extend(transfer.replaces.then_some(&b"replace"[..]));
    let announces = if transfer.moves { Announces::Move } else { Announces::Copy };
    match write_to(session, there, &restore, announces, &[])
        .await
        .map_err(|it| session.shared.failure_of(it))?
    {
        Err(taken) if taken.to_string().starts_with("BUSYKEY") => return Ok(Some(false)),
        copied => copied?,
    }
    if !transfer.moves {
        return Ok(Some(true));
    }
    let stopped = match write_to(session, &here, &[b"del", from], announces, &[&original]).await {
        Ok(Ok(())) => return Ok(Some(true)),
        Err(WriteError::Refused(Refused::Changed)) => Ok(None),
        Ok(Err(failure)) => Err(failure),
        Err(error) if error.is_undone() => Err(session.shared.failure_of(error)),
        // The original may be gone, so the copy must stay.
        Err(error) => return Err(session.shared.failure_of(error)),
    };
    take_back(session, there, to, &value).await?;
    stopped
}

/// Deletes a copy, unless another client has written its key since.
async fn take_back(session: &mut Session, there: &RawTable, key: &[u8], copy: &Dump) -> Done {
    let unchanged = there.watch_keys([key]);
    if Dump::read(session, there, key).await?.as_ref() != Some(copy) {
        return Ok(());
    }
    match write_to(session, there, &[b"del", key], Announces::Commands, &[&unchanged]).await {
        Err(WriteError::Refused(Refused::Changed)) => Ok(()),
        deleted => deleted.map_err(|error| session.shared.failure_of(error))?,
    }
}
