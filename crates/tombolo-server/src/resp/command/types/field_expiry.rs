//! Expiry of single fields of a hash, as in Redis 7.4.

use std::time::SystemTime;

use tombolo::raw::{CollectionType::Hash, Member, Members, PartKey, Transaction};

use super::super::{
    super::{failure::Failure, number::parse_i64, parser::Args, reply::Reply},
    expiry::{Conditions, Expiry},
};
use super::{Done, held, numbers::parse_integer};
use crate::time::{millis, moment};

/// Replies for a field that does not exist, and for one without an expiry.
const NO_FIELD: i64 = -2;
const NO_EXPIRY: i64 = -1;

/// Parses `FIELDS count field …`, which begins at the word `from` and ends the command. Each field
/// has `size` words: two if its value follows it.
pub(super) fn parse_fields(
    args: Args<'_>,
    from: usize,
    size: usize,
) -> Result<Vec<&[u8]>, Failure> {
    if !args.get(from).is_some_and(|word| word.eq_ignore_ascii_case(b"fields")) {
        let text = "ERR Mandatory argument FIELDS is missing or not at the right position";
        return Err(Failure::other(text));
    }
    let count = args.get(from + 1).and_then(parse_i64).filter(|count| *count > 0);
    let text = "ERR Parameter `numFields` should be greater than 0";
    let count = count.ok_or_else(|| Failure::other(text))?;
    let fields: Vec<&[u8]> = args.from(from + 2).collect();
    if !fields.len().is_multiple_of(size) || (fields.len() / size) as i64 != count {
        let text = "ERR The `numfields` parameter must match the number of arguments";
        return Err(Failure::other(text));
    }
    Ok(fields)
}

/// Parses the time at which a field expires.
pub(super) fn parse_time(
    time: &[u8],
    kind: Expiry,
    now: SystemTime,
    command: &'static str,
) -> Result<SystemTime, Failure> {
    let time = parse_integer(time)?;
    if time < 0 {
        return Err(Failure::other("ERR invalid expire time, must be >= 0"));
    }
    let when = kind.resolve(time, now).and_then(|when| u64::try_from(when).ok());
    when.map(moment).ok_or(Failure::ExpireTime(command))
}

/// Writes a field that expires at `expires`. Deletes it if that time has passed.
pub(super) fn put_until(
    at: &mut Transaction,
    members: &Members,
    field: PartKey<'_>,
    value: &[u8],
    expires: Option<SystemTime>,
) -> Done {
    if expires.is_some_and(|when| when <= at.now()) {
        at.remove_member(members, field)?;
    } else {
        at.put_member(members, field, value, expires)?;
    }
    Ok(())
}

/// Changes the expiry of a field. Deletes the field if that time has passed.
pub(super) fn keep_until(
    at: &mut Transaction,
    members: &Members,
    field: PartKey<'_>,
    expires: Option<SystemTime>,
) -> Done {
    match expires {
        Some(when) if when <= at.now() => drop(at.remove_member(members, field)?),
        _ => at.expire_member(members, field, expires)?,
    }
    Ok(())
}

fn expire(
    at: &mut Transaction,
    args: Args<'_>,
    reply: &mut Reply,
    kind: Expiry,
    name: &'static str,
) -> Done {
    let when = parse_time(args.at(2), kind, at.now(), name)?;
    let has_condition = !args.at(3).eq_ignore_ascii_case(b"fields");
    let conditions = match has_condition {
        true => Conditions::parse([args.at(3)].into_iter())?,
        false => Conditions::default(),
    };
    let wanted = parse_fields(args, 3 + usize::from(has_condition), 1)?;
    let key = args.at(1);
    let members = held(at, key, Hash)?;
    reply.array(wanted.len());
    for field in wanted {
        let Some(member) = at.member(&members, field) else {
            reply.integer(NO_FIELD);
            continue;
        };
        if !conditions.hold(millis(when) as i64, member.expires()) {
            reply.integer(0);
            continue;
        }
        keep_until(at, &members, PartKey::member(Hash, key, field), Some(when))?;
        // As in Redis, 2 means that the expiry was in the past and the field was deleted.
        reply.integer(if when <= at.now() { 2 } else { 1 });
    }
    Ok(())
}

pub(crate) fn hexpire(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    expire(at, args, reply, Expiry::Seconds, "hexpire")
}

pub(crate) fn hpexpire(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    expire(at, args, reply, Expiry::Millis, "hpexpire")
}

pub(crate) fn hexpireat(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    expire(at, args, reply, Expiry::UnixSeconds, "hexpireat")
}

pub(crate) fn hpexpireat(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    expire(at, args, reply, Expiry::UnixMillis, "hpexpireat")
}

pub(crate) fn hpersist(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let wanted = parse_fields(args, 2, 1)?;
    let key = args.at(1);
    let members = held(at, key, Hash)?;
    reply.array(wanted.len());
    for field in wanted {
        let member = at.member(&members, field);
        match member.map(Member::expires) {
            None => reply.integer(NO_FIELD),
            Some(None) => reply.integer(NO_EXPIRY),
            Some(Some(_)) => {
                keep_until(at, &members, PartKey::member(Hash, key, field), None)?;
                reply.integer(1);
            }
        }
    }
    Ok(())
}

/// Replies with `show(expiry, now)` for each requested field.
fn tell(
    at: &mut Transaction,
    args: Args<'_>,
    reply: &mut Reply,
    show: fn(u64, u64) -> u64,
) -> Done {
    let wanted = parse_fields(args, 2, 1)?;
    let members = held(at, args.at(1), Hash)?;
    reply.array(wanted.len());
    for field in wanted {
        reply.integer(match at.member(&members, field).map(Member::expires) {
            None => NO_FIELD,
            Some(None) => NO_EXPIRY,
            Some(Some(when)) => {
                i64::try_from(show(millis(when), millis(at.now()))).unwrap_or(i64::MAX)
            }
        });
    }
    Ok(())
}

pub(crate) fn httl(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    // A field that is found has not expired, so the difference is not negative.
    tell(at, args, reply, |when, now| (when - now).div_ceil(1000))
}

pub(crate) fn hpttl(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    tell(at, args, reply, |when, now| when - now)
}

pub(crate) fn hexpiretime(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    tell(at, args, reply, |when, _| when.div_ceil(1000))
}

pub(crate) fn hpexpiretime(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    tell(at, args, reply, |when, _| when)
}
