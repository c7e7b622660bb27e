//! The commands on hashes, including the expiry of single fields.
//!
//! Each field is a record of its own, so concurrent writes to different fields of one hash all
//! survive a merge. In an `eventual` table, plain writes such as `HSET` therefore run on the
//! client's node. Commands that decide from the current value, such as `HSETNX` and `HINCRBY`, need
//! the leader.

use std::time::SystemTime;

use tombolo_data::CollectionType::Hash;
use tombolo_data::{Element, LongDouble, Transaction, TransactionError};

use super::arguments::{
    ExpireConditions, ExpiryUnit, NOT_FINITE_ERROR, from_unix_millis, millis, parse_integer,
};
use super::collections::{RandomOptions, reply_random, scan_collection};
use crate::protocol::{Args, Failure, Protocol, ReplyBuffer, parse_i64};
use crate::spec::Run::Data;
use crate::spec::{CommandResult, FAST, LEADER, ONE, READ, Route, Spec, WRITE, command};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("hset", -4, WRITE | FAST, ONE, "key field value [field value ...]",
        "Sets fields of a hash.", Data(hset)),
    command("hmset", -4, WRITE | FAST, ONE, "key field value [field value ...]",
        "Sets fields of a hash, as HSET.", Data(hmset)),
    command("hsetnx", 4, WRITE | FAST | LEADER, ONE, "key field value",
        "Sets a field if it does not exist.", Data(hsetnx)),
    command("hget", 3, READ | FAST, ONE, "key field",
        "Returns the value of a field.", Data(hget)),
    command("hmget", -3, READ | FAST, ONE, "key field [field ...]",
        "Returns the values of several fields.", Data(hmget)),
    command("hgetall", 2, READ, ONE, "key",
        "Returns all fields and their values.", Data(hgetall)),
    command("hkeys", 2, READ, ONE, "key",
        "All fields.", Data(hkeys)),
    command("hvals", 2, READ, ONE, "key",
        "All values.", Data(hvals)),
    command("hdel", -3, WRITE | FAST, ONE, "key field [field ...]",
        "Deletes fields.", Data(hdel))
        .removes(),
    command("hexists", 3, READ | FAST, ONE, "key field",
        "Tests if a field exists.", Data(hexists))
        .reveals_no_content(),
    command("hlen", 2, READ | FAST, ONE, "key",
        "Returns the number of fields.", Data(hlen))
        .reveals_no_content(),
    command("hstrlen", 3, READ | FAST, ONE, "key field",
        "Returns the length of a value.", Data(hstrlen))
        .reveals_no_content(),
    command("hincrby", 4, WRITE | FAST | LEADER, ONE, "key field increment",
        "Adds to the number in a field.", Data(hincrby))
        .reveals_content(),
    command("hincrbyfloat", 4, WRITE | FAST | LEADER, ONE, "key field increment",
        "Adds a floating-point number to the number in a field.", Data(hincrbyfloat))
        .reveals_content(),
    command("hrandfield", -2, READ, ONE, "key [count [WITHVALUES]]",
        "Random fields.", Data(hrandfield)),
    command("hscan", -3, READ, ONE, "key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
        "Iterates over the fields of a hash with a cursor.",
        Data(|txn, args, reply| scan_collection(txn, args, reply, Hash))),
    command("hexpire", -6, WRITE | FAST, ONE,
        "key seconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the TTL of fields in seconds.",
        Data(|txn, args, reply| hexpire(txn, args, reply, ExpiryUnit::Seconds))),
    command("hpexpire", -6, WRITE | FAST, ONE,
        "key milliseconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the TTL of fields in milliseconds.",
        Data(|txn, args, reply| hexpire(txn, args, reply, ExpiryUnit::Millis))),
    command("hexpireat", -6, WRITE | FAST, ONE,
        "key unix-seconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the expiry time of fields in Unix seconds.",
        Data(|txn, args, reply| hexpire(txn, args, reply, ExpiryUnit::UnixSeconds))),
    command("hpexpireat", -6, WRITE | FAST, ONE,
        "key unix-milliseconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the expiry time of fields in Unix milliseconds.",
        Data(|txn, args, reply| hexpire(txn, args, reply, ExpiryUnit::UnixMillis))),
    command("hpersist", -5, WRITE | FAST, ONE, "key FIELDS numfields field [field ...]",
        "Removes the expiry of fields.", Data(hpersist)),
    command("httl", -5, READ | FAST, ONE, "key FIELDS numfields field [field ...]",
        "Returns the remaining TTL of fields in seconds.",
        Data(|txn, args, reply| httl(txn, args, reply, ExpiryUnit::Seconds))),
    command("hpttl", -5, READ | FAST, ONE, "key FIELDS numfields field [field ...]",
        "Returns the remaining TTL of fields in milliseconds.",
        Data(|txn, args, reply| httl(txn, args, reply, ExpiryUnit::Millis))),
    command("hexpiretime", -5, READ | FAST, ONE, "key FIELDS numfields field [field ...]",
        "Returns the expiry times of fields in Unix seconds.",
        Data(|txn, args, reply| httl(txn, args, reply, ExpiryUnit::UnixSeconds))),
    command("hpexpiretime", -5, READ | FAST, ONE, "key FIELDS numfields field [field ...]",
        "Returns the expiry times of fields in Unix milliseconds.",
        Data(|txn, args, reply| httl(txn, args, reply, ExpiryUnit::UnixMillis))),
    command("hgetdel", -5, WRITE | FAST | LEADER, ONE, "key FIELDS numfields field [field ...]",
        "Deletes fields, and returns their values.", Data(hgetdel))
        .reveals_content().removes(),
    command("hgetex", -5, WRITE | FAST, ONE,
        "key [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|PERSIST] FIELDS numfields field \
         [field ...]",
        "Returns the values of fields, and optionally changes their expiry.", Data(hgetex))
        .reveals_content(),
    command("hsetex", -6, WRITE | FAST, ONE,
        "key [NX|XX] [FNX|FXX] [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|KEEPTTL] FIELDS \
         numfields field value [field value ...]",
        "Sets fields together with their expiry.", Data(hsetex))
        .routed_by(hsetex_route),
];

// ---- Fields and their values --------------------------------------------------------------------

fn hset(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let new = set_fields(txn, args, "hset")?;
    reply.count(new);
    Ok(())
}

fn hmset(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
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

fn hsetnx(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let mut hash = txn.hash_mut(args.at(1))?;
    let is_new = hash.get(args.at(2))?.is_none() && hash.insert(args.at(2), args.at(3), None)?;
    if is_new {
        txn.announce(b'h', "hset", args.at(1));
    }
    reply.integer(is_new.into());
    Ok(())
}

fn hget(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    Ok(txn.read_elements(args.at(1), Hash, |fields| {
        reply_value(fields.get(args.at(2)).as_ref(), reply);
    })?)
}

fn hmget(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    Ok(txn.read_elements(args.at(1), Hash, |fields| {
        reply.array(args.len() - 2);
        args.from(2).for_each(|field| reply_value(fields.get(field).as_ref(), reply));
    })?)
}

/// Writes the value of a field, or null if there is none.
fn reply_value(entry: Option<&Element<'_>>, reply: &mut ReplyBuffer) {
    reply.bulk_or_null(entry.map(Element::value));
}

fn hgetall(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    Ok(txn.read_elements(args.at(1), Hash, |hash| {
        reply.map(hash.len());
        for field in hash.iter() {
            reply.bulk(field.name());
            reply.bulk(field.value());
        }
    })?)
}

fn hkeys(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    Ok(txn.read_elements(args.at(1), Hash, |hash| {
        reply.array(hash.len());
        hash.iter().for_each(|field| reply.bulk(field.name()));
    })?)
}

fn hvals(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    Ok(txn.read_elements(args.at(1), Hash, |hash| {
        reply.array(hash.len());
        hash.iter().for_each(|field| reply.bulk(field.value()));
    })?)
}

fn hdel(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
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

fn hexists(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    Ok(txn.read_elements(args.at(1), Hash, |fields| {
        reply.integer(fields.get(args.at(2)).is_some().into());
    })?)
}

fn hlen(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.count(txn.read_elements(args.at(1), Hash, |members| members.len())?);
    Ok(())
}

fn hstrlen(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    Ok(txn.read_elements(args.at(1), Hash, |fields| {
        reply.count(fields.get(args.at(2)).map_or(0, |entry| entry.value().len()));
    })?)
}

fn hincrby(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let by = parse_integer(args.at(3))?;
    let sum = txn.hash_mut(args.at(1))?.add(args.at(2), by);
    reply.integer(sum.map_err(|error| match error {
        TransactionError::NotAnInteger => Failure::other("ERR hash value is not an integer"),
        error => error.into(),
    })?);
    txn.announce(b'h', "hincrby", args.at(1));
    Ok(())
}

fn hincrbyfloat(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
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

fn hrandfield(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let request = RandomOptions::parse(args, Some("withvalues"))?;
    let fields = txn.elements(args.at(1), Hash)?;
    // RESP3 has one nested array for each pair. RESP2 has one flat array for all pairs.
    let nested = reply.protocol == Protocol::Resp3;
    reply_random(txn, &fields, &request, reply, |entry, reply| {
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

// ---- Expiry of single fields (Redis 7.4) --------------------------------------------------------

/// Replies for a field that does not exist, and for one without an expiry.
const NO_FIELD: i64 = -2;
const NO_EXPIRY: i64 = -1;

/// The latest expiry that Redis allows for a field, in Unix milliseconds.
const MAX_FIELD_EXPIRY: u64 = (1 << 46) - 1;

/// The options that a client may put after the `FIELDS` block, as well as before it.
const TRAILING_OPTIONS: &str = "nx xx gt lt fnx fxx ex px exat pxat keepttl persist";

/// Parses `FIELDS count field …`, which begins at position `from` and ends the command.
fn parse_fields(args: Args<'_>, from: usize) -> Result<Vec<&[u8]>, Failure> {
    Ok(split_fields(args, from, 1, |_| false)?.0)
}

/// Parses the arguments from position `from` on. Returns the options, and the arguments of the
/// `FIELDS` block. Each field takes `size` arguments: 2 if a value follows it, and 1 otherwise.
fn options_and_fields(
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

/// Parses the `FIELDS` block at position `from`. Returns the block's arguments, and the position
/// after the block. If another argument follows the block, `may_follow` must return true for it.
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
fn parse_time(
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

/// Creates the keyspace notification for a change of the fields' expiry: `hexpire` for a time in
/// the future, `hdel` for a time in the past, and `hpersist` for `None`.
fn announce_expiry(txn: &mut Transaction<'_>, key: &[u8], when: Option<SystemTime>) {
    let name = when.map_or("hpersist", |when| if when <= txn.now() { "hdel" } else { "hexpire" });
    txn.announce(b'h', name, key);
}

/// HEXPIRE and its variants.
fn hexpire(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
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

fn hpersist(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let wanted = parse_fields(args, 2)?;
    let mut hash = txn.hash_mut(args.at(1))?;
    let mut has_changed = false;
    reply.array(wanted.len());
    for field in wanted {
        match hash.get(field)?.as_ref().map(Element::expires) {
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
fn httl(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    kind: ExpiryUnit,
) -> CommandResult {
    let wanted = parse_fields(args, 2)?;
    let members = txn.elements(args.at(1), Hash)?;
    reply.array(wanted.len());
    for field in wanted {
        reply.integer(match members.get(field).as_ref().map(Element::expires) {
            None => NO_FIELD,
            Some(None) => NO_EXPIRY,
            // Redis rounds the expiry of a field up.
            Some(Some(when)) => kind.express(when, txn.now(), 999),
        });
    }
    Ok(())
}

// ---- HGETDEL, HGETEX and HSETEX (Redis 8 and Valkey 9) ------------------------------------------

/// Expiry that a command gives to fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FieldExpiryChange {
    Unchanged,
    Never,
    At(SystemTime),
}

impl FieldExpiryChange {
    /// Returns the new expiry of a field that had the expiry `before`.
    fn after(self, before: Option<SystemTime>) -> Option<SystemTime> {
        match self {
            FieldExpiryChange::Unchanged => before,
            FieldExpiryChange::Never => None,
            FieldExpiryChange::At(when) => Some(when),
        }
    }
}

fn expiry_of(entry: Option<Element<'_>>) -> Option<SystemTime> {
    entry?.expires()
}

fn hgetdel(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let wanted = parse_fields(args, 2)?;
    let mut hash = txn.hash_mut(args.at(1))?;
    let mut has_changed = false;
    reply.array(wanted.len());
    for field in wanted {
        reply_value(hash.get(field)?.as_ref(), reply);
        has_changed |= hash.remove(field)?;
    }
    if has_changed {
        txn.announce(b'h', "hdel", args.at(1));
    }
    Ok(())
}

fn hgetex(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let [options, wanted] = options_and_fields(args, 2, 1)?;
    let expiry = match options[..] {
        [] => FieldExpiryChange::Unchanged,
        [option] if option.eq_ignore_ascii_case(b"persist") => FieldExpiryChange::Never,
        [option, time] => {
            let kind = ExpiryUnit::from_arg(option).ok_or(Failure::Syntax)?;
            FieldExpiryChange::At(parse_time(time, kind, txn.now(), args)?)
        }
        _ => return Err(Failure::Syntax),
    };
    let mut hash = txn.hash_mut(args.at(1))?;
    let mut has_changed = false;
    reply.array(wanted.len());
    for field in wanted {
        let found = hash.get(field)?;
        reply_value(found.as_ref(), reply);
        let is_there = found.is_some();
        let before = expiry_of(found);
        let after = expiry.after(before);
        // Skip a write that changes nothing, because the client would wait for its acknowledgement
        // by other nodes.
        if is_there && before != after {
            hash.set_expiry(field, after)?;
        }
        has_changed |= is_there && (before != after || matches!(expiry, FieldExpiryChange::At(_)));
    }
    if has_changed {
        announce_expiry(txn, args.at(1), expiry.after(None));
    }
    Ok(())
}

/// Options of HSETEX.
#[derive(Debug, PartialEq, Eq)]
struct HsetexOptions {
    /// Condition on the fields: true if all must exist (FXX), false if none may exist (FNX).
    exist: Option<bool>,
    /// Condition on the key: true if it must exist (XX), false if it must not (NX).
    key_exists: Option<bool>,
    expiry: FieldExpiryChange,
}

impl HsetexOptions {
    fn parse(
        option_args: &[&[u8]],
        args: Args<'_>,
        now: SystemTime,
    ) -> Result<HsetexOptions, Failure> {
        let mut exist = None;
        let mut key_exists = None;
        let mut expiry = None;
        let mut remaining = option_args.iter();
        while let Some(arg) = remaining.next() {
            let is_new = match arg.to_ascii_lowercase().as_slice() {
                b"fnx" => exist.replace(false).is_none(),
                b"fxx" => exist.replace(true).is_none(),
                b"nx" => key_exists.replace(false).is_none(),
                b"xx" => key_exists.replace(true).is_none(),
                b"keepttl" => expiry.replace(FieldExpiryChange::Unchanged).is_none(),
                other => match (ExpiryUnit::from_arg(other), remaining.next()) {
                    (Some(kind), Some(time)) => {
                        let when = parse_time(time, kind, now, args)?;
                        expiry.replace(FieldExpiryChange::At(when)).is_none()
                    }
                    _ => false,
                },
            };
            if !is_new {
                let known = "one of NX and XX, one of FNX and FXX, and one of EX, PX, EXAT, PXAT \
                             and KEEPTTL";
                return Err(Failure::option(arg, known));
            }
        }
        Ok(HsetexOptions { exist, key_exists, expiry: expiry.unwrap_or(FieldExpiryChange::Never) })
    }
}

fn hsetex_route(args: Args<'_>) -> Route {
    if has_condition(args) { Route::Leader } else { Route::Write }
}

/// Returns true if an HSETEX has a condition on its key or its fields.
fn has_condition(args: Args<'_>) -> bool {
    let [options, _] = options_and_fields(args, 2, 2).unwrap_or_default();
    let is = |arg: &[u8], name: &str| arg.eq_ignore_ascii_case(name.as_bytes());
    options.iter().any(|arg| ["nx", "xx", "fnx", "fxx"].iter().any(|name| is(arg, name)))
}

fn hsetex(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let [options, pairs] = options_and_fields(args, 2, 2)?;
    let HsetexOptions { exist, key_exists, expiry } =
        HsetexOptions::parse(&options, args, txn.now())?;
    let key = args.at(1);
    if exist.or(key_exists).is_some() {
        let members = txn.elements(key, Hash)?;
        let mut fields = pairs.iter().step_by(2);
        if exist.is_some_and(|exist| fields.any(|field| members.get(field).is_some() != exist))
            || key_exists == Some(members.is_empty())
        {
            reply.integer(0);
            return Ok(());
        }
    }
    let now = txn.now();
    let mut hash = txn.hash_mut(key)?;
    for &[field, value] in pairs.as_chunks().0 {
        let expires = expiry.after(expiry_of(hash.get(field)?));
        match expires {
            Some(when) if when <= now => hash.remove(field)?,
            _ => hash.insert(field, value, expires)?,
        };
    }
    txn.announce(b'h', "hset", key);
    if let FieldExpiryChange::At(when) = expiry {
        announce_expiry(txn, key, Some(when));
    }
    reply.integer(1);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Failure, FieldExpiryChange, HsetexOptions, has_condition, options_and_fields};
    use crate::commands::arguments::from_unix_millis;
    use crate::protocol::with_args;

    fn parsed(line: &str) -> Result<HsetexOptions, Failure> {
        with_args(line, |args| {
            HsetexOptions::parse(&options_and_fields(args, 2, 2)?[0], args, from_unix_millis(1_000))
        })
    }

    #[test]
    fn options_of_hsetex_stand_before_the_fields_or_behind_them() {
        let plain =
            HsetexOptions { exist: None, key_exists: None, expiry: FieldExpiryChange::Never };
        assert_eq!(parsed("hsetex k fields 1 fnx ex").unwrap(), plain);
        let expiry = FieldExpiryChange::At(from_unix_millis(6_000));
        let expected = HsetexOptions { exist: Some(false), key_exists: Some(true), expiry };
        assert_eq!(parsed("hsetex k EX 5 FNX XX FIELDS 1 f v").unwrap(), expected);
        assert_eq!(parsed("hsetex k xx fields 1 f v fnx ex 5").unwrap(), expected);
        assert!(with_args("hsetex k px 5 fields 1 f v nx", has_condition));
        assert!(!with_args("hsetex k fields 1 fxx v", has_condition));
    }

    #[test]
    fn options_that_contradict_each_other_are_refused() {
        for options in ["fnx fxx", "nx xx", "ex 1 px 1", "ex 1 keepttl", "ex", "word", "persist"] {
            let refusal = parsed(&format!("hsetex k {options} fields 1 f v")).unwrap_err();
            assert!(refusal.to_string().starts_with("ERR "), "{options}");
        }
    }
}
