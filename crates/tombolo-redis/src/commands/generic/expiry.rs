//! Expiry of keys: EXPIRE, TTL, their variants, and PERSIST.

use std::time::SystemTime;

use tombolo_data::Transaction;

use crate::{
    commands::{
        arguments::parse_integer,
        deadline::{Conditions, Expiry, millis, moment},
    },
    protocol::{Args, Failure, Reply},
    spec::Done,
};

pub(super) fn expire(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    change_expiry(at, args, Expiry::Seconds, "expire", reply)
}

pub(super) fn pexpire(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    change_expiry(at, args, Expiry::Millis, "pexpire", reply)
}

pub(super) fn expireat(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    change_expiry(at, args, Expiry::UnixSeconds, "expireat", reply)
}

pub(super) fn pexpireat(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    change_expiry(at, args, Expiry::UnixMillis, "pexpireat", reply)
}

fn change_expiry(
    at: &mut Transaction<'_>,
    args: Args<'_>,
    kind: Expiry,
    command: &'static str,
    reply: &mut Reply,
) -> Done {
    let conditions = Conditions::parse(args.from(3))?;
    let when = kind.resolve(parse_integer(args.at(2))?, at.now());
    let when = when.ok_or(Failure::ExpireTime(command))?;
    let holds = expiry_of(at, args.at(1)).is_some_and(|current| conditions.hold(when, current));
    if holds {
        // As in Redis, an expiry in the past deletes the key at once.
        at.set_expiry(args.at(1), Some(moment(when.try_into().unwrap_or(0))))?;
    }
    reply.integer(holds.into());
    Ok(())
}

/// Returns the expiry of a key. `None` if the key is missing.
fn expiry_of(at: &mut Transaction<'_>, key: &[u8]) -> Option<Option<SystemTime>> {
    at.value(key, |value| (!value.is_missing()).then(|| value.expires()))
}

pub(super) fn persist(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let expires = expiry_of(at, args.at(1)).flatten().is_some();
    if expires {
        at.set_expiry(args.at(1), None)?;
    }
    reply.integer(expires.into());
    Ok(())
}

pub(super) fn ttl(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let now = millis(at.now());
    tell_expiry(at, args, reply, |when| round_to_seconds(when.saturating_sub(now)))
}

pub(super) fn pttl(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let now = millis(at.now());
    tell_expiry(at, args, reply, |when| when.saturating_sub(now))
}

pub(super) fn expiretime(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    tell_expiry(at, args, reply, round_to_seconds)
}

pub(super) fn pexpiretime(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    tell_expiry(at, args, reply, |when| when)
}

fn tell_expiry(
    at: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    express: impl FnOnce(u64) -> u64,
) -> Done {
    reply.integer(match expiry_of(at, args.at(1)) {
        // Redis replies -2 for a missing key, and -1 for a key without expiry.
        None => -2,
        Some(None) => -1,
        Some(Some(when)) => i64::try_from(express(millis(when))).unwrap_or(i64::MAX),
    });
    Ok(())
}

fn round_to_seconds(millis: u64) -> u64 {
    // Redis rounds to the nearest second, too.
    millis.saturating_add(500) / 1000
}
