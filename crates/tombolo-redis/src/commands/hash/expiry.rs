//! Expiry of single fields of a hash, as in Redis 7.4.

use std::time::SystemTime;

use tombolo_data::{CollectionType::Hash, Member, Transaction};

use crate::{
    commands::{
        arguments::parse_integer,
        deadline::{ExpireConditions, ExpiryUnit, from_unix_millis, millis},
    },
    protocol::{Args, Failure, Reply, parse_i64},
    spec::CommandResult,
};

/// Replies for a field that does not exist, and for one without an expiry.
const NO_FIELD: i64 = -2;
const NO_EXPIRY: i64 = -1;

/// The latest expiry that Redis allows for a field, in Unix milliseconds.
const MAX_FIELD_EXPIRY: u64 = (1 << 46) - 1;

/// The options that may stand behind the fields, as well as before them.
const TRAILING_OPTIONS: &str = "nx xx gt lt fnx fxx ex px exat pxat keepttl persist";

/// Parses `FIELDS count field …`, which begins at the word `from` and ends the command.
pub(super) fn parse_fields(args: Args<'_>, from: usize) -> Result<Vec<&[u8]>, Failure> {
    Ok(split_fields(args, from, 1, |_| false)?.0)
}

/// Parses the words from `from` on. Returns the options, and the fields. Each field has `size`
/// words: two if its value follows it.
pub(super) fn options_and_fields(
    args: Args<'_>,
    from: usize,
    size: usize,
) -> Result<[Vec<&[u8]>; 2], Failure> {
    let before = args.from(from).position(|it| it.eq_ignore_ascii_case(b"fields")).unwrap_or(0);
    let is_option =
        |arg: &[u8]| TRAILING_OPTIONS.split(' ').any(|it| arg.eq_ignore_ascii_case(it.as_ref()));
    let (fields, end) = split_fields(args, from + before, size, is_option)?;
    Ok([args.from(from).take(before).chain(args.from(end)).collect(), fields])
}

/// Returns the fields, and the position behind them. A word there must be one that `may_follow`.
fn split_fields(
    args: Args<'_>,
    from: usize,
    size: usize,
    may_follow: impl Fn(&[u8]) -> bool,
) -> Result<(Vec<&[u8]>, usize), Failure> {
    if !args.get(from).is_some_and(|arg| arg.eq_ignore_ascii_case(b"fields")) {
        let text = "ERR Mandatory argument FIELDS is missing or not at the right position";
        return Err(Failure::other(text));
    }
    let count = args.get(from + 1).and_then(parse_i64).filter(|count| *count > 0);
    let text = "ERR Parameter `numFields` should be greater than 0";
    let count = count.ok_or_else(|| Failure::other(text))?;
    let arg_count = (count as usize).saturating_mul(size);
    let end = arg_count.saturating_add(from + 2);
    if end > args.len() || args.get(end).is_some_and(|arg| !may_follow(arg)) {
        let text = "ERR The `numfields` parameter must match the number of arguments";
        return Err(Failure::other(text));
    }
    Ok((args.from(from + 2).take(arg_count).collect(), end))
}

/// Parses the time at which a field expires.
pub(super) fn parse_time(
    time: &[u8],
    kind: ExpiryUnit,
    now: SystemTime,
    args: Args<'_>,
) -> Result<SystemTime, Failure> {
    let time = parse_integer(time)?;
    if time < 0 {
        return Err(Failure::other("ERR invalid expire time, must be >= 0"));
    }
    let when = kind.resolve(time, now).and_then(|when| u64::try_from(when).ok());
    when.filter(|when| *when <= MAX_FIELD_EXPIRY)
        .map(from_unix_millis)
        .ok_or_else(|| Failure::ExpireTime(args.name()))
}

/// Announces that fields have got an expiry, which may have passed, or have lost theirs.
pub(super) fn announce_expiry(txn: &mut Transaction<'_>, key: &[u8], when: Option<SystemTime>) {
    let name = when.map_or("hpersist", |when| if when <= txn.now() { "hdel" } else { "hexpire" });
    txn.announce(b'h', name, key);
}

/// HEXPIRE and its variants.
pub(super) fn hexpire(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    kind: ExpiryUnit,
) -> CommandResult {
    let when = parse_time(args.at(2), kind, txn.now(), args)?;
    let has_passed = when <= txn.now();
    let [options, wanted] = options_and_fields(args, 3, 1)?;
    let conditions = ExpireConditions::parse(options.iter().copied())?;
    if options.len() > 1 {
        return Err(Failure::other("ERR Multiple condition flags specified"));
    }
    let mut hash = txn.hash_mut(args.at(1))?;
    let mut has_changed = false;
    reply.array(wanted.len());
    for field in wanted {
        let Some(entry) = hash.get(field)? else {
            reply.integer(NO_FIELD);
            continue;
        };
        if !conditions.are_met(millis(when) as i64, entry.expires()) {
            reply.integer(0);
            continue;
        }
        hash.set_expiry(field, Some(when))?;
        has_changed = true;
        // As in Redis, 2 means that the expiry was in the past and the field was deleted.
        reply.integer(if has_passed { 2 } else { 1 });
    }
    if has_changed {
        announce_expiry(txn, args.at(1), Some(when));
    }
    Ok(())
}

pub(super) fn hpersist(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let wanted = parse_fields(args, 2)?;
    let mut hash = txn.hash_mut(args.at(1))?;
    let mut has_changed = false;
    reply.array(wanted.len());
    for field in wanted {
        match hash.get(field)?.as_ref().map(Member::expires) {
            None => reply.integer(NO_FIELD),
            Some(None) => reply.integer(NO_EXPIRY),
            Some(Some(_)) => {
                hash.set_expiry(field, None)?;
                has_changed = true;
                reply.integer(1);
            }
        }
    }
    if has_changed {
        announce_expiry(txn, args.at(1), None);
    }
    Ok(())
}

/// HTTL and its variants.
pub(super) fn httl(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    kind: ExpiryUnit,
) -> CommandResult {
    let wanted = parse_fields(args, 2)?;
    let members = txn.members(args.at(1), Hash)?;
    reply.array(wanted.len());
    for field in wanted {
        reply.integer(match members.get(field).as_ref().map(Member::expires) {
            None => NO_FIELD,
            Some(None) => NO_EXPIRY,
            // Redis rounds the expiry of a field up.
            Some(Some(when)) => kind.express(when, txn.now(), 999),
        });
    }
    Ok(())
}
