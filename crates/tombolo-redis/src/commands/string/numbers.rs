//! INCR and the other commands on strings that are numbers.

use tombolo_data::{LongDouble, Transaction, TransactionError};

use crate::{
    commands::arguments::{NOT_FINITE_ERROR, parse_integer},
    protocol::{Args, Failure, Reply},
    spec::CommandResult,
};

#[inline]
fn add(txn: &mut Transaction<'_>, key: &[u8], by: i64, reply: &mut Reply) -> CommandResult {
    reply.integer(txn.add(key, by)?);
    txn.announce(b'$', "incrby", key);
    Ok(())
}

pub(super) fn incr(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    add(txn, args.at(1), 1, reply)
}

pub(super) fn decr(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    add(txn, args.at(1), -1, reply)
}

pub(super) fn incrby(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    add(txn, args.at(1), parse_integer(args.at(2))?, reply)
}

pub(super) fn decrby(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let by = parse_integer(args.at(2))?.checked_neg();
    let by = by.ok_or_else(|| Failure::other("ERR decrement would overflow"))?;
    add(txn, args.at(1), by, reply)
}

pub(super) fn incrbyfloat(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    // As in Redis, a key of another type is the first error.
    txn.string(args.at(1), |_| ())?;
    let by = LongDouble::parse(args.at(2)).ok_or(Failure::NotFloat)?;
    let sum = txn.add_float(args.at(1), by).map_err(|error| match error {
        TransactionError::OutOfRange => Failure::other(NOT_FINITE_ERROR),
        error => error.into(),
    })?;
    reply.bulk(&sum);
    txn.announce(b'$', "incrbyfloat", args.at(1));
    Ok(())
}
