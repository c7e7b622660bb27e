//! Expiry of single fields of a hash, as in Redis 7.4.

use std::time::SystemTime;

use tombolo_data::{CollectionType::Hash, Member, Transaction};

use crate::{
    commands::{
        arguments::parse_integer,
        deadline::{Conditions, Expiry, millis, moment},
    },
    protocol::{Args, Failure, Reply, parse_i64},
    spec::Done,
};

/// Replies for a field that does not exist, and for one without an expiry.
const NO_FIELD: i64 = -2;
const NO_EXPIRY: i64 = -1;

/// The latest expiry that Redis allows for a field, in Unix milliseconds.
const LATEST: u64 = (1 << 46) - 1;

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
    args: Args<'_>,
) -> Result<SystemTime, Failure> {
    let time = parse_integer(time)?;
    if time < 0 {
        return Err(Failure::other("ERR invalid expire time, must be >= 0"));
    }
    let when = kind.resolve(time, now).and_then(|when| u64::try_from(when).ok());
    when.filter(|when| *when <= LATEST).map(moment).ok_or_else(|| Failure::ExpireTime(args.name()))
}

/// HEXPIRE and its variants.
pub(super) fn change(
    at: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    kind: Expiry,
) -> Done {
    let when = parse_time(args.at(2), kind, at.now(), args)?;
    let has_passed = when <= at.now();
    let has_condition = !args.at(3).eq_ignore_ascii_case(b"fields");
    let conditions = match has_condition {
        true => Conditions::parse([args.at(3)].into_iter())?,
        false => Conditions::default(),
    };
    let wanted = parse_fields(args, 3 + usize::from(has_condition), 1)?;
    let mut hash = at.hash_mut(args.at(1))?;
    reply.array(wanted.len());
    for field in wanted {
        let Some(member) = hash.get(field)? else {
            reply.integer(NO_FIELD);
            continue;
        };
        if !conditions.hold(millis(when) as i64, member.expires()) {
            reply.integer(0);
            continue;
        }
        hash.set_expiry(field, Some(when))?;
        // As in Redis, 2 means that the expiry was in the past and the field was deleted.
        reply.integer(if has_passed { 2 } else { 1 });
    }
    Ok(())
}

pub(super) fn hpersist(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let wanted = parse_fields(args, 2, 1)?;
    let mut hash = at.hash_mut(args.at(1))?;
    reply.array(wanted.len());
    for field in wanted {
        match hash.get(field)?.as_ref().map(Member::expires) {
            None => reply.integer(NO_FIELD),
            Some(None) => reply.integer(NO_EXPIRY),
            Some(Some(_)) => {
                hash.set_expiry(field, None)?;
                reply.integer(1);
            }
        }
    }
    Ok(())
}

/// HTTL and its variants.
pub(super) fn tell(
    at: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    kind: Expiry,
) -> Done {
    let wanted = parse_fields(args, 2, 1)?;
    let members = at.members(args.at(1), Hash)?;
    reply.array(wanted.len());
    for field in wanted {
        reply.integer(match members.get(field).as_ref().map(Member::expires) {
            None => NO_FIELD,
            Some(None) => NO_EXPIRY,
            // Redis rounds the expiry of a field up.
            Some(Some(when)) => kind.express(when, at.now(), 999),
        });
    }
    Ok(())
}
