//! MOVE, and COPY to another database.
//!
//! No transaction spans two tables, so a move has two steps. The copy is written and acknowledged
//! first, so that no failure can lose the value. Then the original is deleted, unless it has
//! changed. That delete decides between rivals: the loser takes its copy back, and begins again.

use tokio::task::spawn_blocking;
use tombolo::raw::RawTable;
use tombolo::{AtomicError, Refused};
use tombolo_redis::dump_of;
use tombolo_redis::protocol::{Args, Failure, Reply};
use tombolo_redis::spec::{Done, Route, Transfer};

use super::calls::{catch_up, write_to};
use crate::databases::has_keys;
use crate::resp::failure;
use crate::resp::session::Session;
use crate::time::millis;

/// Number of times that a MOVE begins again because another client has changed the key.
const ATTEMPTS: usize = 16;

/// A value in the form of DUMP, with its expiry in milliseconds since the Unix epoch or 0.
#[derive(PartialEq)]
struct Dump {
    bytes: Vec<u8>,
    expires: u64,
}

impl Dump {
    fn of(table: &RawTable, key: &[u8]) -> Option<Dump> {
        table.look(|at| {
            let expires = at.value(key, |value| value.expires()).map_or(0, millis);
            Some(Dump { bytes: dump_of(at, key)?, expires })
        })
    }

    /// Reads a value on a blocking thread, because a collection may be large.
    async fn read(table: &RawTable, key: &[u8]) -> Result<Option<Dump>, Failure> {
        let table = table.clone();
        let key = key.to_vec();
        // The blocking task is cancelled only when the runtime shuts down.
        spawn_blocking(move || Dump::of(&table, &key)).await.map_err(|_| Failure::Stopped)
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
    if !has_keys(&there) {
        return Err(Failure::other("WRONGTYPE the other database is kind=bag or has fragments"));
    }
    for _ in 0..ATTEMPTS {
        if let Some(is_done) = attempt(session, &there, [from, to], &transfer).await? {
            reply.integer(is_done.into());
            return Ok(());
        }
    }
    Err(Failure::other("TRYAGAIN other clients keep changing the key; it was not moved"))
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
    let Some(value) = Dump::read(&here, from).await? else { return Ok(Some(false)) };
    let expires = value.expires.to_string();
    let mut restore = vec![b"restore", to, expires.as_bytes(), &value.bytes, b"absttl"];
    restore.extend(transfer.replaces.then_some(&b"replace"[..]));
    match write_to(session, there, &restore, &[])
        .await
        .map_err(|it| session.shared.failure_of(it))?
    {
        Err(taken) if taken.to_string().starts_with("BUSYKEY") => return Ok(Some(false)),
        copied => copied?,
    }
    if !transfer.moves {
        return Ok(Some(true));
    }
    let stopped = match write_to(session, &here, &[b"del", from], &[&original]).await {
        Ok(Ok(())) => return Ok(Some(true)),
        Err(AtomicError::Refused(Refused::Changed)) => Ok(None),
        Ok(Err(failure)) => Err(failure),
        Err(error) if failure::has_done_nothing(&error) => Err(session.shared.failure_of(error)),
        // The original may be gone, so the copy must stay.
        Err(error) => return Err(session.shared.failure_of(error)),
    };
    take_back(session, there, to, &value).await?;
    stopped
}

/// Deletes a copy, unless another client has written its key since.
async fn take_back(session: &mut Session, there: &RawTable, key: &[u8], copy: &Dump) -> Done {
    let unchanged = there.watch_keys([key]);
    if Dump::read(there, key).await?.as_ref() != Some(copy) {
        return Ok(());
    }
    match write_to(session, there, &[b"del", key], &[&unchanged]).await {
        Err(AtomicError::Refused(Refused::Changed)) => Ok(()),
        deleted => deleted.map_err(|error| session.shared.failure_of(error))?,
    }
}
