//! INCR and the other commands on strings that are numbers.

use tombolo_data::{Transaction, TransactionError};

use crate::{
    commands::arguments::{NO_NUMBER, parse_integer},
    protocol::{Args, Failure, Reply, parse_float},
    spec::Done,
};

pub(super) fn incr(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    reply.integer(at.add(args.at(1), 1)?);
    Ok(())
}

pub(super) fn decr(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    reply.integer(at.add(args.at(1), -1)?);
    Ok(())
}

pub(super) fn incrby(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    reply.integer(at.add(args.at(1), parse_integer(args.at(2))?)?);
    Ok(())
}

pub(super) fn decrby(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let by = parse_integer(args.at(2))?.checked_neg();
    let by = by.ok_or_else(|| Failure::other("ERR decrement would overflow"))?;
    reply.integer(at.add(args.at(1), by)?);
    Ok(())
}

pub(super) fn incrbyfloat(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let by = parse_float(args.at(2)).ok_or(Failure::NotFloat)?;
    let sum = at.add_float(args.at(1), by).map_err(|error| match error {
        TransactionError::OutOfRange => Failure::other(NO_NUMBER),
        error => error.into(),
    })?;
    reply.bulk(&sum);
    Ok(())
}
