//! `MOVE`, and `COPY` to another database.
//!
//! No transaction spans two tables, so `MOVE k 1` in database 0 takes several steps:
//! 1. Lock `k` at the leader of database 0, so that other writers wait.
//! 2. Read `k` as `DUMP` would, and `RESTORE` it in database 1.
//! 3. Delete `k` in database 0, unless it has changed since step 2.
//!
//! Invariant: the copy is acknowledged before the original is deleted, so a failure can leave the
//! key in both databases, but never in neither.
//!
//! If the key has changed after all, the move deletes its copy and starts again. The lock makes
//! that rare, which matters because a client could already have consumed the copy. `COPY` needs
//! only step 2.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use tokio::time::sleep;
use tombolo_node::{Kind, RawTable, Refused, WriteError};
use tombolo_redis::protocol::{Args, Command, Failure, ReplyBuffer, parse_i64};
use tombolo_redis::spec::{CommandResult, Route, Transfer};
use tombolo_redis::{Call, CallHeader, CommandOutcome, NotificationMode};

use super::blocking::TicketGuard;
use super::{RunLength, catch_up, execute_at_leader, parse_call_result, read};
use crate::resp::session::Session;

/// Maximum number of attempts of a `MOVE` whose key other clients keep changing.
const MAX_MOVE_ATTEMPTS: usize = 64;

/// A value in the format of `DUMP`, with its expiry in milliseconds since the Unix epoch, or 0 for
/// none.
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
        let mut call = Call::new(&CallHeader::default().for_exec());
        for name in [&b"pexpiretime"[..], b"dump"] {
            call.push([name, key].into_iter().collect::<Command>().args());
        }
        let result = read(session, table, call, RunLength::Long).await?;
        let replies: Vec<_> = parse_call_result(session, &result)?.replies.collect();
        let [
            CommandOutcome::Replied([b':', expires @ .., _, _]),
            CommandOutcome::Replied([b'$', dump @ .., _, _]),
        ] = replies[..]
        else {
            return Err(Failure::other("ERR the key cannot be dumped"));
        };
        let expires = parse_i64(expires).map_or(0, |at| at.max(0) as u64);
        // A missing key gives the null reply `$-1`, which has no second line.
        let start = dump.iter().position(|byte| *byte == b'\n');
        Ok(start.map(|start| Dump { bytes: dump[start + 1..].to_vec(), expires }))
    }
}

/// Executes the current command, which must be `MOVE`, or `COPY` with the option `DB`.
pub(crate) async fn transfer(
    session: &mut Session,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let Route::Transfer(transfer) = session.spec().route(args) else {
        unreachable!("the dispatch has asked for the route");
    };
    let from = args.at(1);
    let to = args.at(transfer.to);
    if from == to && session.server().table_name(transfer.database) == session.table().name() {
        return Err(Failure::other("ERR source and destination objects are the same"));
    }
    session.authorize_database(transfer.database)?;
    let target = session.server().open_database(transfer.database).await?;
    session.note_opened(&target, transfer.database);
    if target.is_typed() || target.kind() == Kind::Bag {
        let text = match target.is_typed() {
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
    let locked = if transfer.moves { Some(lock_key(session, from).await?) } else { None };
    let mut locking = pin!(async {
        match &locked {
            Some(ticket_guard) => ticket_guard.keep_key_locked(from).await,
            None => pending().await,
        }
    });
    for _ in 0..MAX_MOVE_ATTEMPTS {
        let ended = tokio::select! {
            biased;
            ended = attempt(session, &target, [from, to], &transfer) => ended?,
            never = &mut locking => match never {},
        };
        if let Some(is_done) = ended {
            reply.integer(is_done.into());
            return Ok(());
        }
    }
    Err(Failure::other("TRYAGAIN other clients keep changing the key; it was not moved"))
}

/// Locks `key` at the leader, so that its other writers wait. Waits while another move has the
/// lock.
async fn lock_key(session: &Session, key: &[u8]) -> Result<TicketGuard, Failure> {
    loop {
        let locked =
            TicketGuard::lock_key(session.table().clone(), session.new_ticket(), key).await;
        let refusal = |_| {
            Failure::other(
                "TRYAGAIN no reply from the cluster in time; the key was not moved, so it is safe \
                 to retry",
            )
        };
        match locked.map_err(refusal)? {
            None => sleep(Duration::from_millis(2)).await,
            Some(ticket_guard) => return Ok(ticket_guard),
        }
    }
}

/// Makes one attempt. Returns the command's result, which is false if the source is missing or the
/// target exists. Returns `None` if the key has changed meanwhile, so that the move must start
/// again.
async fn attempt(
    session: &mut Session,
    target: &RawTable,
    [from, to]: [&[u8]; 2],
    transfer: &Transfer,
) -> Result<Option<bool>, Failure> {
    let source = session.table().clone();
    catch_up(session, &source, &[]).await?;
    let original = source.watch_keys([from]);
    original.check_decided().map_err(|error| session.server().failure_of(error))?;
    let Some(value) = Dump::read(session, &source, from).await? else { return Ok(Some(false)) };
    let expires = value.expires.to_string();
    let mut restore = vec![b"restore", to, expires.as_bytes(), &value.bytes, b"absttl"];
    restore.extend(transfer.replaces.then_some(&b"replace"[..]));
    let announces = if transfer.moves { NotificationMode::Move } else { NotificationMode::Copy };
    match execute_at_leader(session, target, &restore, announces, &[])
        .await
        .map_err(|it| session.server().failure_of(it))?
    {
        Err(taken) if taken.to_string().starts_with("BUSYKEY") => return Ok(Some(false)),
        copied => copied?,
    }
    if !transfer.moves {
        return Ok(Some(true));
    }
    let stopped =
        match execute_at_leader(session, &source, &[b"del", from], announces, &[&original]).await {
            Ok(Ok(())) => return Ok(Some(true)),
            Err(WriteError::Refused(Refused::Changed)) => Ok(None),
            Ok(Err(failure)) => Err(failure),
            Err(error) if error.is_undone() => Err(session.server().failure_of(error)),
            // The delete may have taken effect, so the copy must stay.
            Err(error) => return Err(session.server().failure_of(error)),
        };
    delete_copy(session, target, to, &value).await?;
    stopped
}

/// Deletes a copy, unless another client has written its key since.
async fn delete_copy(
    session: &mut Session,
    target: &RawTable,
    key: &[u8],
    copy: &Dump,
) -> CommandResult {
    let unchanged = target.watch_keys([key]);
    if Dump::read(session, target, key).await?.as_ref() != Some(copy) {
        return Ok(());
    }
    match execute_at_leader(
        session,
        target,
        &[b"del", key],
        NotificationMode::Commands,
        &[&unchanged],
    )
    .await
    {
        Err(WriteError::Refused(Refused::Changed)) => Ok(()),
        deleted => deleted.map_err(|error| session.server().failure_of(error))?,
    }
}
