//! Expiry of keys: EXPIRE, TTL, their variants, and PERSIST.

use tombolo_data::Transaction;

use crate::{
    commands::{
        arguments::parse_integer,
        deadline::{ExpireConditions, ExpiryUnit, from_unix_millis},
    },
    protocol::{Args, Failure, Reply},
    spec::CommandResult,
};

/// EXPIRE and its variants.
pub(super) fn expire(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    kind: ExpiryUnit,
) -> CommandResult {
    let conditions = ExpireConditions::parse(args.from(3))?;
    let when = kind.resolve(parse_integer(args.at(2))?, txn.now());
    let when = when.ok_or_else(|| Failure::ExpireTime(args.name()))?;
    let is_changed =
        txn.expiry_of(args.at(1)).is_some_and(|current| conditions.are_met(when, current));
    if is_changed {
        // As in Redis, an expiry in the past deletes the key at once.
        txn.set_expiry(args.at(1), Some(from_unix_millis(when.try_into().unwrap_or(0))))?;
        txn.announce(b'g', "expire", args.at(1));
    }
    reply.integer(is_changed.into());
    Ok(())
}

pub(super) fn persist(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let expires = txn.expiry_of(args.at(1)).flatten().is_some();
    if expires {
        txn.set_expiry(args.at(1), None)?;
        txn.announce(b'g', "persist", args.at(1));
    }
    reply.integer(expires.into());
    Ok(())
}

/// TTL and its variants.
pub(super) fn ttl(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    kind: ExpiryUnit,
) -> CommandResult {
    reply.integer(match txn.expiry_of(args.at(1)) {
        // Redis replies -2 for a missing key, and -1 for a key without expiry.
        None => -2,
        Some(None) => -1,
        // Redis rounds the expiry of a key to the nearest second.
        Some(Some(when)) => kind.express(when, txn.now(), 500),
    });
    Ok(())
}
