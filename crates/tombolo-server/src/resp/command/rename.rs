//! RENAME, RENAMENX and COPY.

use tombolo::raw::{BatchError, Expect, Expiry};

use super::{
    super::{failure::Failure, parser::Args, reply::Reply},
    CommandResult, Flow,
    atomic::{self, Answer, AtomicOperation},
    records::Records,
};

pub(crate) fn rename(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    move_value(records, args, true)?;
    reply.ok();
    Ok(Flow::Next)
}

pub(crate) fn renamenx(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let moved = move_value(records, args, false)?;
    reply.integer(moved.into());
    Ok(Flow::Next)
}

/// Moves a value to another key. Returns false if that key holds a value which must stay.
fn move_value(records: &mut impl Records, args: Args<'_>, replace: bool) -> Result<bool, Failure> {
    let moved = records.rename(args.at(1), args.at(2), replace)?;
    moved.ok_or_else(|| Failure::other("ERR no such key"))
}

pub(crate) fn copy(records: &mut impl Records, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let expect = match (args.get(3), args.len()) {
        (None, _) => Expect::Absent,
        (Some(word), 4) if word.eq_ignore_ascii_case(b"replace") => Expect::Anything,
        // The DB option gets here only in a transaction, which is limited to one table.
        (Some(word), _) if word.eq_ignore_ascii_case(b"db") => {
            return Err(Failure::other("ERR COPY works within the selected database only"));
        }
        _ => return Err(Failure::Syntax),
    };
    if args.at(1) == args.at(2) {
        return Err(Failure::other("ERR source and destination objects are the same"));
    }
    let found =
        records.read(args.at(1), |found| found.map(|it| (it.value.to_vec(), it.expires)))?;
    let Some((value, expires)) = found else {
        reply.integer(0);
        return Ok(Flow::Next);
    };
    let expiry = expires.map_or(Expiry::Default, Expiry::At);
    // Without REPLACE the destination must be absent, which only the leader can guarantee.
    let op = atomic::put(args.at(2), &value, expect, expiry);
    records.execute(AtomicOperation { op, answer: Answer::Whether }, reply)
}

impl From<BatchError> for Failure {
    fn from(error: BatchError) -> Failure {
        match error {
            BatchError::Write(error) => error.into(),
            other => Failure::Other(format!("ERR {other}")),
        }
    }
}
