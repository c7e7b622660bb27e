//! Expiry of keys: EXPIRE, TTL, their variants, and PERSIST.

use tombolo_data::Transaction;

use crate::{
    commands::{
        arguments::parse_integer,
        deadline::{Conditions, Expiry, moment},
    },
    protocol::{Args, Failure, Reply},
    spec::Done,
};

/// EXPIRE and its variants.
pub(super) fn change(
    at: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    kind: Expiry,
) -> Done {
    let conditions = Conditions::parse(args.from(3))?;
    let when = kind.resolve(parse_integer(args.at(2))?, at.now());
    let when = when.ok_or_else(|| Failure::ExpireTime(args.name()))?;
    let holds = at.expiry_of(args.at(1)).is_some_and(|current| conditions.hold(when, current));
    if holds {
        // As in Redis, an expiry in the past deletes the key at once.
        at.set_expiry(args.at(1), Some(moment(when.try_into().unwrap_or(0))))?;
        at.announce(b'g', "expire", args.at(1));
    }
    reply.integer(holds.into());
    Ok(())
}

pub(super) fn persist(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let expires = at.expiry_of(args.at(1)).flatten().is_some();
    if expires {
        at.set_expiry(args.at(1), None)?;
        at.announce(b'g', "persist", args.at(1));
    }
    reply.integer(expires.into());
    Ok(())
}

/// TTL and its variants.
pub(super) fn tell(
    at: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    kind: Expiry,
) -> Done {
    reply.integer(match at.expiry_of(args.at(1)) {
        // Redis replies -2 for a missing key, and -1 for a key without expiry.
        None => -2,
        Some(None) => -1,
        // Redis rounds the expiry of a key to the nearest second.
        Some(Some(when)) => kind.express(when, at.now(), 500),
    });
    Ok(())
}
