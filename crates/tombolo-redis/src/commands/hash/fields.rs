//! Hashes: fields with a value each.

use tombolo_data::{CollectionType::Hash, LongDouble, Member, Transaction, TransactionError};

use crate::{
    commands::{
        arguments::{NOT_FINITE_ERROR, parse_integer},
        random,
    },
    protocol::{Args, Failure, Protocol, Reply},
    spec::CommandResult,
};

pub(super) fn hset(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let new = set_fields(txn, args, "hset")?;
    reply.count(new);
    Ok(())
}

pub(super) fn hmset(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    set_fields(txn, args, "hmset")?;
    reply.ok();
    Ok(())
}

/// Writes pairs of fields and values. Returns the number of new fields.
fn set_fields(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    name: &'static str,
) -> Result<usize, Failure> {
    if !args.len().is_multiple_of(2) {
        return Err(Failure::Arity(name));
    }
    let mut hash = txn.hash_mut(args.at(1))?;
    let mut new = 0;
    for pair in (2..args.len()).step_by(2) {
        new += usize::from(hash.insert(args.at(pair), args.at(pair + 1), None)?);
    }
    txn.announce(b'h', "hset", args.at(1));
    Ok(new)
}

pub(super) fn hsetnx(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let mut hash = txn.hash_mut(args.at(1))?;
    let is_new = hash.get(args.at(2))?.is_none() && hash.insert(args.at(2), args.at(3), None)?;
    if is_new {
        txn.announce(b'h', "hset", args.at(1));
    }
    reply.integer(is_new.into());
    Ok(())
}

pub(super) fn hget(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    Ok(txn.read_members(args.at(1), Hash, |fields| {
        reply_value(fields.get(args.at(2)).as_ref(), reply);
    })?)
}

pub(super) fn hmget(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    Ok(txn.read_members(args.at(1), Hash, |fields| {
        reply.array(args.len() - 2);
        args.from(2).for_each(|field| reply_value(fields.get(field).as_ref(), reply));
    })?)
}

/// Writes the value of a field, or null if there is none.
pub(super) fn reply_value(entry: Option<&Member<'_>>, reply: &mut Reply) {
    reply.bulk_or_null(entry.map(Member::value));
}

pub(super) fn hgetall(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    Ok(txn.read_members(args.at(1), Hash, |hash| {
        reply.map(hash.len());
        for field in hash.iter() {
            reply.bulk(field.name());
            reply.bulk(field.value());
        }
    })?)
}

pub(super) fn hkeys(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    Ok(txn.read_members(args.at(1), Hash, |hash| {
        reply.array(hash.len());
        hash.iter().for_each(|field| reply.bulk(field.name()));
    })?)
}

pub(super) fn hvals(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    Ok(txn.read_members(args.at(1), Hash, |hash| {
        reply.array(hash.len());
        hash.iter().for_each(|field| reply.bulk(field.value()));
    })?)
}

pub(super) fn hdel(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let mut hash = txn.hash_mut(args.at(1))?;
    let mut gone = 0;
    for field in args.from(2) {
        gone += usize::from(hash.remove(field)?);
    }
    if gone > 0 {
        txn.announce(b'h', "hdel", args.at(1));
    }
    reply.count(gone);
    Ok(())
}

pub(super) fn hexists(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    Ok(txn.read_members(args.at(1), Hash, |fields| {
        reply.integer(fields.get(args.at(2)).is_some().into());
    })?)
}

pub(super) fn hlen(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.count(txn.read_members(args.at(1), Hash, |members| members.len())?);
    Ok(())
}

pub(super) fn hstrlen(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    Ok(txn.read_members(args.at(1), Hash, |fields| {
        reply.count(fields.get(args.at(2)).map_or(0, |entry| entry.value().len()));
    })?)
}

pub(super) fn hincrby(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let by = parse_integer(args.at(3))?;
    let sum = txn.hash_mut(args.at(1))?.add(args.at(2), by);
    reply.integer(sum.map_err(|error| match error {
        TransactionError::NotAnInteger => Failure::other("ERR hash value is not an integer"),
        error => error.into(),
    })?);
    txn.announce(b'h', "hincrby", args.at(1));
    Ok(())
}

pub(super) fn hincrbyfloat(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let by = LongDouble::parse(args.at(3)).ok_or(Failure::NotFloat)?;
    if !by.is_finite() {
        return Err(Failure::other("ERR value is NaN or Infinity"));
    }
    let sum = txn.hash_mut(args.at(1))?.add_float(args.at(2), by);
    reply.bulk(&sum.map_err(|error| match error {
        TransactionError::NotAFloat => Failure::other("ERR hash value is not a float"),
        TransactionError::OutOfRange => Failure::other(NOT_FINITE_ERROR),
        error => error.into(),
    })?);
    txn.announce(b'h', "hincrbyfloat", args.at(1));
    Ok(())
}

pub(super) fn hrandfield(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let request = random::RandomOptions::parse(args, Some("withvalues"))?;
    let fields = txn.members(args.at(1), Hash)?;
    // RESP3 has an array for each pair, and RESP2 one for all.
    let nested = reply.protocol == Protocol::Resp3;
    random::reply_random(txn, &fields, &request, reply, |entry, reply| {
        if request.with_values && nested {
            reply.array(2);
        }
        reply.bulk(entry.name());
        if request.with_values {
            reply.bulk(entry.value());
        }
    });
    Ok(())
}
