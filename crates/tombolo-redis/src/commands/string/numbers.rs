//! INCR and the other commands on strings that are numbers.

use tombolo_data::{LongDouble, Transaction, TransactionError};

use crate::{
    commands::arguments::{NO_NUMBER, parse_integer},
    protocol::{Args, Failure, Reply},
    spec::Done,
};

#[inline]
fn add(at: &mut Transaction<'_>, key: &[u8], by: i64, reply: &mut Reply) -> Done {
    reply.integer(at.add(key, by)?);
    at.announce(b'$', "incrby", key);
    Ok(())
}

pub(super) fn incr(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    add(at, args.at(1), 1, reply)
}

pub(super) fn decr(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    add(at, args.at(1), -1, reply)
}

pub(super) fn incrby(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    add(at, args.at(1), parse_integer(args.at(2))?, reply)
}

pub(super) fn decrby(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let by = parse_integer(args.at(2))?.checked_neg();
    let by = by.ok_or_else(|| Failure::other("ERR decrement would overflow"))?;
    add(at, args.at(1), by, reply)
}

pub(super) fn incrbyfloat(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    // As in Redis, a key of another type is the first error.
    at.string(args.at(1), |_| ())?;
    let by = LongDouble::parse(args.at(2)).ok_or(Failure::NotFloat)?;
    let sum = at.add_float(args.at(1), by).map_err(|error| match error {
        TransactionError::OutOfRange => Failure::other(NO_NUMBER),
        error => error.into(),
    })?;
    reply.bulk(&sum);
    at.announce(b'$', "incrbyfloat", args.at(1));
    Ok(())
}
