//! The commands on strings, including counters.
//!
//! A string is one record, so of two concurrent writes only one survives. In an `eventual` table, a
//! command that ignores the old value, such as a plain `SET`, runs on the client's node. A command
//! that depends on the old value, such as `SET … NX` or `APPEND`, needs the leader.
//!
//! `INCR` and its relatives call [`Transaction::add`] instead of writing a new string. That records
//! the increment, so the increments on both sides of a partition add up after the merge.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{SystemTime, UNIX_EPOCH};

use tombolo_data::{LongDouble, StringValue, Transaction, TransactionError, Value};
use xxhash_rust::xxh3::xxh3_64;

use super::arguments::{ExpiryUnit, NOT_FINITE_ERROR, parse_integer};
use crate::protocol::{Args, Failure, Protocol, ReplyBuffer, is_keyword, parse_i64};
use crate::spec::Run::Data;
use crate::spec::{
    ALL, Access, BOTH, CommandResult, FAST, LEADER, NONE, ONE, PAIRS, READ, Route, Spec, WRITE,
    command,
};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("get", 2, READ | FAST, ONE, "key",
        "Returns the value of a key.", Data(get)),
    command("set", -3, WRITE, ONE,
        "key value [NX|XX|IFEQ value|IFNE value|IFDEQ digest|IFDNE digest] [GET] [EX seconds|PX \
         ms|EXAT unix-seconds|PXAT unix-ms|KEEPTTL]",
        "Sets a key, with optional conditions and expiry.", Data(set))
        .needs_by(set_access).routed_by(set_route),
    command("setex", 4, WRITE, ONE, "key seconds value",
        "Sets a key that expires after some seconds.",
        Data(|txn, args, reply| setex(txn, args, reply, ExpiryUnit::Seconds))),
    command("psetex", 4, WRITE, ONE, "key milliseconds value",
        "Sets a key that expires after some milliseconds.",
        Data(|txn, args, reply| setex(txn, args, reply, ExpiryUnit::Millis))),
    command("setnx", 3, WRITE | FAST | LEADER, ONE, "key value",
        "Sets a key if it does not exist.", Data(setnx)),
    command("mset", -3, WRITE, PAIRS, "key value [key value ...]",
        "Sets several keys together.", Data(mset)),
    command("mget", -2, READ | FAST, ALL, "key [key ...]",
        "Returns the values of several keys.", Data(mget)),
    command("getset", 3, WRITE | FAST | LEADER, ONE, "key value",
        "Sets a key and returns its old value.", Data(getset))
        .reveals_content(),
    command("getdel", 2, WRITE | FAST | LEADER, ONE, "key",
        "Deletes a key and returns its value.", Data(getdel))
        .reveals_content().removes(),
    command("delex", -2, WRITE | FAST | LEADER, ONE,
        "key [IFEQ value|IFNE value|IFDEQ digest|IFDNE digest]",
        "Deletes a key if its value meets a condition.", Data(delex))
        .reveals_content().removes(),
    command("delifeq", 3, WRITE | FAST | LEADER, ONE, "key value",
        "Deletes a key if it has a value.", Data(delifeq))
        .reveals_content().removes(),
    command("digest", 2, READ | FAST, ONE, "key",
        "Returns a hash of a value, for IFDEQ and IFDNE.", Data(digest)),
    command("msetex", -4, WRITE, NONE,
        "numkeys key value [key value ...] [NX|XX] [EX seconds|PX ms|EXAT unix-seconds|PXAT \
         unix-ms|KEEPTTL]",
        "Sets several keys together, with a condition and an expiry.", Data(msetex))
        .keys_found_by(counted_pairs).in_pairs().routed_by(msetex_route),
    command("increx", -2, WRITE | FAST | LEADER, ONE,
        "key [BYINT integer|BYFLOAT float] [SATURATE] [LBOUND lowerbound] [UBOUND upperbound] [EX \
         seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|PERSIST] [ENX]",
        "Adds to a number within bounds, and changes its expiry.", Data(increx))
        .reveals_content(),
    command("getex", -2, WRITE | FAST, ONE,
        "key [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|PERSIST]",
        "Returns the value of a key, and optionally changes its expiry.", Data(getex))
        .reveals_content(),
    command("incr", 2, WRITE | FAST | LEADER, ONE, "key",
        "Adds one to a number.", Data(incr))
        .reveals_content(),
    command("decr", 2, WRITE | FAST | LEADER, ONE, "key",
        "Subtracts one from a number.", Data(decr))
        .reveals_content(),
    command("incrby", 3, WRITE | FAST | LEADER, ONE, "key increment",
        "Adds to a number.", Data(incrby))
        .reveals_content(),
    command("decrby", 3, WRITE | FAST | LEADER, ONE, "key decrement",
        "Subtracts from a number.", Data(decrby))
        .reveals_content(),
    command("incrbyfloat", 3, WRITE | FAST | LEADER, ONE, "key increment",
        "Adds a floating-point number to a number.", Data(incrbyfloat))
        .reveals_content(),
    command("append", 3, WRITE | FAST | LEADER, ONE, "key value",
        "Adds bytes to the end of a value.", Data(append)),
    command("strlen", 2, READ | FAST, ONE, "key",
        "Returns the length of a value.", Data(strlen))
        .reveals_no_content(),
    command("getrange", 4, READ, ONE, "key start end",
        "Returns a part of a value.", Data(getrange)),
    command("substr", 4, READ, ONE, "key start end",
        "Returns a part of a value, as GETRANGE.", Data(getrange)),
    command("setrange", 4, WRITE | LEADER, ONE, "key offset value",
        "Overwrites a part of a value.", Data(setrange)),
    command("lcs", -3, READ, BOTH, "key1 key2 [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]",
        "Returns the longest common subsequence of two values.", Data(lcs)),
    command("msetnx", -3, WRITE | LEADER, PAIRS, "key value [key value ...]",
        "Sets several keys if none of them exists.", Data(msetnx)),
];

// ---- GET and the other commands that read an entire string --------------------------------------

fn get(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    Ok(txn.string(args.at(1), |text| reply.bulk_or_null(text.map(StringValue::bytes)))?)
}

fn mget(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.array(args.len() - 1);
    for key in args.from(1) {
        txn.entire_value(key, |value| match value {
            Value::String(text) => reply.bulk(text.bytes()),
            // As in Redis, a key of another type counts as missing.
            _ => reply.null(),
        });
    }
    Ok(())
}

fn strlen(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.count(txn.string_part(
        args.at(1),
        |_| 0,
        |text| text.map_or(0, |text| text.bytes().len()),
    )?);
    Ok(())
}

/// Change of the expiry by GETEX.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GetexExpiry<'a> {
    Unchanged,
    Never,
    At(ExpiryUnit, &'a [u8]),
}

impl<'a> GetexExpiry<'a> {
    fn parse(args: Args<'a>) -> Result<GetexExpiry<'a>, Failure> {
        let mut new = GetexExpiry::Unchanged;
        let mut remaining = args.from(2);
        while let Some(arg) = remaining.next() {
            // As in Redis an option may be repeated, but not combined with another one.
            new = match (new, ExpiryUnit::from_arg(arg)) {
                (GetexExpiry::At(..), None) => return Err(Failure::Syntax),
                (_, None) if arg.eq_ignore_ascii_case(b"persist") => GetexExpiry::Never,
                (GetexExpiry::At(other, _), Some(kind)) if other != kind => {
                    return Err(Failure::Syntax);
                }
                (GetexExpiry::Unchanged | GetexExpiry::At(..), Some(kind)) => {
                    GetexExpiry::At(kind, remaining.next().ok_or(Failure::Syntax)?)
                }
                _ => return Err(Failure::Syntax),
            };
        }
        Ok(new)
    }
}

fn getex(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let new = GetexExpiry::parse(args)?;
    let found = txn.string(args.at(1), |text| {
        reply.bulk_or_null(text.map(StringValue::bytes));
        text.map(StringValue::expires)
    })?;
    // Redis validates the expiry only if the key exists.
    let Some(before) = found else { return Ok(()) };
    let after = match new {
        GetexExpiry::Unchanged => before,
        GetexExpiry::Never => None,
        GetexExpiry::At(kind, time) => Some(kind.parse_positive(time, txn.now(), args)?),
    };
    // Skip a write that changes nothing, because the client would wait for its acknowledgement by
    // other nodes.
    if after != before {
        txn.set_expiry(args.at(1), after)?;
    }
    match new {
        GetexExpiry::At(..) => txn.announce(b'g', "expire", args.at(1)),
        GetexExpiry::Never if before.is_some() => txn.announce(b'g', "persist", args.at(1)),
        _ => {}
    }
    Ok(())
}

fn getdel(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    get(txn, args, reply)?;
    delete_if(txn, args.at(1), true).map(drop)
}

/// Deletes a key if `is_met` is true. Returns true if a key was deleted.
fn delete_if(txn: &mut Transaction<'_>, key: &[u8], is_met: bool) -> Result<bool, Failure> {
    let is_deleted = is_met && txn.delete_owned(key)?;
    if is_deleted {
        txn.announce(b'g', "del", key);
    }
    Ok(is_deleted)
}

fn delex(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let compare = |value: Value<'_>| match value {
        Value::Missing => Ok(false),
        Value::String(text) => {
            let refusal =
                || Failure::other("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
            Comparison::from_arg(args.at(2)).ok_or_else(refusal)?.is_met(text.bytes(), args.at(3))
        }
        _ => Err(Failure::other("ERR Key should be of string type if conditions are specified")),
    };
    let is_met = match args.len() {
        2 => true,
        4 => txn.entire_value(args.at(1), compare)?,
        _ => return Err(Failure::Arity("delex")),
    };
    reply.integer(delete_if(txn, args.at(1), is_met)?.into());
    Ok(())
}

fn delifeq(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let is_met = txn.string(args.at(1), |text| text.map(StringValue::bytes) == Some(args.at(2)))?;
    reply.integer(delete_if(txn, args.at(1), is_met)?.into());
    Ok(())
}

// ---- SET and the other commands that replace a string -------------------------------------------

/// Condition of SET: NX, XX or a comparison.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Condition<'a> {
    #[default]
    Always,
    IfAbsent,
    IfPresent,
    If(Comparison, &'a [u8]),
}

/// Options of SET.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct SetOptions<'a> {
    condition: Condition<'a>,
    /// Reply with the previous value.
    get: bool,
    keep_ttl: bool,
    expires: Option<SystemTime>,
}

impl<'a> SetOptions<'a> {
    #[inline]
    fn parse(args: Args<'a>, now: impl FnOnce() -> SystemTime) -> Result<SetOptions<'a>, Failure> {
        SetOptions::parse_from(args, 3, now)
    }

    /// Parses the options from position `first` on. `now` is called only for an expiry.
    #[inline]
    fn parse_from(
        args: Args<'a>,
        first: usize,
        now: impl FnOnce() -> SystemTime,
    ) -> Result<SetOptions<'a>, Failure> {
        let mut options = SetOptions::default();
        let mut expiry = None;
        let mut remaining = args.from(first);
        while let Some(arg) = remaining.next() {
            let is = |name| is_keyword(arg, name);
            if is("nx") {
                options.require(Condition::IfAbsent)?;
            } else if is("xx") {
                options.require(Condition::IfPresent)?;
            } else if let Some(comparison) = Comparison::from_arg(arg) {
                options
                    .require(Condition::If(comparison, remaining.next().ok_or(Failure::Syntax)?))?;
            } else if is("get") {
                options.get = true;
            } else if is("keepttl") && expiry.is_none() {
                options.keep_ttl = true;
            } else {
                let kind = ExpiryUnit::from_arg(arg).ok_or(Failure::Syntax)?;
                // As in Redis an option may be repeated, and the last one counts.
                let conflicts = expiry.is_some_and(|(other, _)| other != kind);
                if options.keep_ttl || conflicts {
                    return Err(Failure::Syntax);
                }
                expiry = Some((kind, remaining.next().ok_or(Failure::Syntax)?));
            }
        }
        // Evaluate the expiry last, because Redis reports any syntax error in the options first.
        if let Some((kind, time)) = expiry {
            options.expires = Some(kind.parse_positive(time, now(), args)?);
        }
        Ok(options)
    }

    /// Sets the condition. As in Redis, a condition may be repeated, but not combined with another.
    fn require(&mut self, condition: Condition<'a>) -> Result<(), Failure> {
        let is_new = match (self.condition, condition) {
            (Condition::If(before, _), Condition::If(now, _)) => before == now,
            (before, now) => before == Condition::Always || before == now,
        };
        self.condition = condition;
        is_new.then_some(()).ok_or(Failure::Syntax)
    }

    /// Returns true if the result or the reply depends on the key's current value or expiry.
    fn reads_old_value(self) -> bool {
        self.condition != Condition::Always || self.get || self.keep_ttl
    }
}

/// A `SET` that depends on the current value needs the leader. Otherwise another node could write
/// between the check and the write.
fn set_route(args: Args<'_>) -> Route {
    // Any time will do, because only the conditions matter.
    let is_conditional = args.len() > 3
        && SetOptions::parse(args, || UNIX_EPOCH).is_ok_and(SetOptions::reads_old_value);
    if is_conditional { Route::Leader } else { Route::Write }
}

/// SET reveals the old value only with GET or a comparison. Otherwise write access is enough.
fn set_access(args: Args<'_>) -> Access {
    if args.has_option(3, "get") || args.from(3).any(|arg| Comparison::from_arg(arg).is_some()) {
        Access::BOTH
    } else {
        Access::WRITE
    }
}

fn set(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    // The plain form is by far the most frequent one, and needs no options.
    let options = if args.len() == 3 {
        SetOptions::default()
    } else {
        SetOptions::parse(args, || txn.now())?
    };
    let is_set = set_if(txn, args, options, reply)?;
    match (options.get, is_set) {
        (true, _) => {}
        (false, true) => reply.ok(),
        (false, false) => reply.null(),
    }
    Ok(())
}

/// Sets the key if its condition is met, and returns whether it did. With the option `GET`, also
/// writes the old value as the reply.
#[inline]
fn set_if(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    options: SetOptions<'_>,
    reply: &mut ReplyBuffer,
) -> Result<bool, Failure> {
    let key = args.at(1);
    if options.get {
        txn.string(key, |old| reply.bulk_or_null(old.map(StringValue::bytes)))?;
    }
    let is_met = meets_condition(txn, key, options.condition)?;
    if is_met {
        put(txn, key, args.at(2), options)?;
        txn.announce(b'$', "set", key);
        if options.expires.is_some() {
            txn.announce(b'g', "expire", key);
        }
    }
    Ok(is_met)
}

#[inline]
fn meets_condition(
    txn: &mut Transaction<'_>,
    key: &[u8],
    condition: Condition<'_>,
) -> Result<bool, Failure> {
    match condition {
        Condition::Always => Ok(true),
        Condition::IfAbsent => Ok(!txn.exists(key)),
        Condition::IfPresent => Ok(txn.exists(key)),
        Condition::If(comparison, other) => txn.string(key, |old| {
            old.map_or(Ok(!comparison.wants_equal), |old| comparison.is_met(old.bytes(), other))
        })?,
    }
}

#[inline]
fn put(
    txn: &mut Transaction<'_>,
    key: &[u8],
    value: &[u8],
    options: SetOptions<'_>,
) -> CommandResult {
    let expires = if options.keep_ttl { txn.expiry_of(key).flatten() } else { options.expires };
    txn.put(key, value, expires)?;
    txn.announce(b'o', "overwritten", key);
    Ok(())
}

fn setnx(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let options = SetOptions { condition: Condition::IfAbsent, ..SetOptions::default() };
    let is_set = set_if(txn, args, options, reply)?;
    reply.integer(is_set.into());
    Ok(())
}

fn getset(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    set_if(txn, args, SetOptions { get: true, ..SetOptions::default() }, reply).map(drop)
}

/// SETEX and PSETEX.
fn setex(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    kind: ExpiryUnit,
) -> CommandResult {
    let expires = kind.parse_positive(args.at(2), txn.now(), args)?;
    put(
        txn,
        args.at(1),
        args.at(3),
        SetOptions { expires: Some(expires), ..SetOptions::default() },
    )?;
    txn.announce(b'$', "set", args.at(1));
    txn.announce(b'g', "expire", args.at(1));
    reply.ok();
    Ok(())
}

fn mset(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if args.len().is_multiple_of(2) {
        return Err(Failure::Arity("mset"));
    }
    put_pairs(txn, args, 1..args.len(), SetOptions::default())?;
    reply.ok();
    Ok(())
}

fn msetnx(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if args.len().is_multiple_of(2) {
        return Err(Failure::Arity("msetnx"));
    }
    let are_free = !args.from(1).step_by(2).any(|key| txn.exists(key));
    if are_free {
        put_pairs(txn, args, 1..args.len(), SetOptions::default())?;
    }
    reply.integer(are_free.into());
    Ok(())
}

/// Sets the keys of the `key value` pairs at `positions`.
fn put_pairs(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    positions: Range<usize>,
    options: SetOptions<'_>,
) -> CommandResult {
    for index in positions.clone().step_by(2) {
        let key = args.at(index);
        put(txn, key, args.at(index + 1), options)?;
        // Redis notifies of `expire` before `set` here, but after it for `SET`.
        if options.expires.is_some() {
            txn.announce(b'g', "expire", key);
        }
        txn.announce(b'$', "set", key);
    }
    // For an expiry in the past, Redis's `MSETEX` stores the values and lets them expire, whereas
    // its `SET` deletes the key.
    if options.expires.is_some_and(|deadline| deadline <= txn.now()) {
        let keys: BTreeSet<_> = positions.step_by(2).map(|index| args.at(index)).collect();
        keys.into_iter().for_each(|key| txn.announce(b'x', "expired", key));
    }
    Ok(())
}

/// Returns the positions of the keys and values of MSETEX.
fn parse_pairs(args: Args<'_>) -> Result<Range<usize>, Failure> {
    let count = parse_i64(args.at(1)).filter(|count| (1..=i32::MAX.into()).contains(count));
    let end = 2 + 2 * count.ok_or_else(|| Failure::other("ERR invalid numkeys value"))? as usize;
    if end > args.len() {
        return Err(Failure::other("ERR wrong number of key-value pairs"));
    }
    Ok(2..end)
}

fn counted_pairs(args: Args<'_>) -> Range<usize> {
    parse_pairs(args).unwrap_or_default()
}

fn msetex_route(args: Args<'_>) -> Route {
    let options =
        parse_pairs(args).and_then(|it| SetOptions::parse_from(args, it.end, || UNIX_EPOCH));
    if options.is_ok_and(SetOptions::reads_old_value) { Route::Leader } else { Route::Write }
}

fn msetex(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let pairs = parse_pairs(args)?;
    let options = SetOptions::parse_from(args, pairs.end, || txn.now())?;
    if options.get || matches!(options.condition, Condition::If(..)) {
        return Err(Failure::Syntax);
    }
    let mut keys = pairs.clone().step_by(2);
    let are_all_met =
        keys.all(|key| matches!(meets_condition(txn, args.at(key), options.condition), Ok(true)));
    if are_all_met {
        put_pairs(txn, args, pairs, options)?;
    }
    reply.integer(are_all_met.into());
    Ok(())
}

// ---- Comparisons for SET and DELEX, and DIGEST --------------------------------------------------

/// Number of hexadecimal digits in a digest, the hash of a string that `DIGEST` returns.
const DIGEST_DIGITS: usize = 16;

/// A comparison with the string under a key: IFEQ, IFNE, IFDEQ or IFDNE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Comparison {
    wants_equal: bool,
    is_of_digests: bool,
}

impl Comparison {
    fn from_arg(arg: &[u8]) -> Option<Comparison> {
        let index = [&b"ifeq"[..], b"ifne", b"ifdeq", b"ifdne"]
            .iter()
            .position(|it| arg.eq_ignore_ascii_case(it))?;
        Some(Comparison { wants_equal: index % 2 == 0, is_of_digests: index >= 2 })
    }

    /// Returns true if the key's `value` passes the comparison with the client's argument `other`.
    fn is_met(self, value: &[u8], other: &[u8]) -> Result<bool, Failure> {
        if !self.is_of_digests {
            return Ok((value == other) == self.wants_equal);
        }
        if other.len() != DIGEST_DIGITS {
            return Err(Failure::Other(format!(
                "ERR must be exactly {DIGEST_DIGITS} hexadecimal characters"
            )));
        }
        Ok(digest_of(value).as_bytes().eq_ignore_ascii_case(other) == self.wants_equal)
    }
}

fn digest_of(value: &[u8]) -> String {
    format!("{:0DIGEST_DIGITS$x}", xxh3_64(value))
}

fn digest(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let digest = txn.string(args.at(1), |text| text.map(StringValue::bytes).map(digest_of))?;
    reply.bulk_or_null(digest.as_ref().map(String::as_bytes));
    Ok(())
}

// ---- INCR and the other commands on numbers -----------------------------------------------------

#[inline]
fn add(txn: &mut Transaction<'_>, key: &[u8], by: i64, reply: &mut ReplyBuffer) -> CommandResult {
    reply.integer(txn.add(key, by)?);
    txn.announce(b'$', "incrby", key);
    Ok(())
}

fn incr(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    add(txn, args.at(1), 1, reply)
}

fn decr(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    add(txn, args.at(1), -1, reply)
}

fn incrby(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    add(txn, args.at(1), parse_integer(args.at(2))?, reply)
}

fn decrby(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let by = parse_integer(args.at(2))?.checked_neg();
    let by = by.ok_or_else(|| Failure::other("ERR decrement would overflow"))?;
    add(txn, args.at(1), by, reply)
}

fn incrbyfloat(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    // As in Redis, a wrong type takes precedence over an invalid increment.
    txn.string(args.at(1), |_| ())?;
    let by = LongDouble::parse(args.at(2)).ok_or(Failure::NotFloat)?;
    let sum = txn.add_float(args.at(1), by).map_err(|error| match error {
        TransactionError::OutOfRange => Failure::other(NOT_FINITE_ERROR),
        error => error.into(),
    })?;
    reply.bulk(&sum);
    txn.announce(b'$', "incrbyfloat", args.at(1));
    Ok(())
}

// ---- INCREX: an increment within bounds, together with a change of the expiry -------------------

/// Options of INCREX. Each may be given once.
#[derive(Default)]
struct IncrexOptions<'a> {
    by: Option<&'a [u8]>,
    is_float: bool,
    lowest: Option<&'a [u8]>,
    highest: Option<&'a [u8]>,
    /// The option `SATURATE`: a sum beyond a bound becomes that bound. Without it, such a sum is
    /// not written.
    saturates: bool,
    /// The new expiry: `None` if none was given, and `Some(None)` for `PERSIST`.
    expiry: Option<Option<(ExpiryUnit, &'a [u8])>>,
    /// The option `ENX`: set the expiry only if the key has none.
    keeps_expiry: bool,
}

impl<'a> IncrexOptions<'a> {
    fn parse(args: Args<'a>) -> Result<IncrexOptions<'a>, Failure> {
        let mut options = IncrexOptions::default();
        let mut remaining = args.from(2);
        while let Some(arg) = remaining.next() {
            let mut value = || remaining.next().ok_or(Failure::Syntax);
            let is_repeated = match arg.to_ascii_lowercase().as_slice() {
                name @ (b"byint" | b"byfloat") => {
                    options.is_float = name == b"byfloat";
                    options.by.replace(value()?).is_some()
                }
                b"lbound" => options.lowest.replace(value()?).is_some(),
                b"ubound" => options.highest.replace(value()?).is_some(),
                b"saturate" => std::mem::replace(&mut options.saturates, true),
                b"enx" => std::mem::replace(&mut options.keeps_expiry, true),
                b"persist" => options.expiry.replace(None).is_some(),
                other => {
                    let kind = ExpiryUnit::from_arg(other).ok_or(Failure::Syntax)?;
                    options.expiry.replace(Some((kind, value()?))).is_some()
                }
            };
            if is_repeated {
                return Err(Failure::Syntax);
            }
        }
        match options.expiry.filter(|_| options.keeps_expiry) {
            Some(None) => Err(Failure::Syntax),
            None if options.keeps_expiry => {
                Err(Failure::other("ERR ENX flag requires an expiration"))
            }
            _ => Ok(options),
        }
    }

    /// Parses the increment, the lower bound and the upper bound, and uses `defaults` for those
    /// that are missing. `refusal` ends the error text for an invalid number, as in "ERR LBOUND is
    /// not {refusal}".
    fn numbers<N: PartialOrd + Copy>(
        &self,
        parse: impl Fn(&[u8]) -> Option<N>,
        defaults: [N; 3],
        refusal: &str,
    ) -> Result<[N; 3], Failure> {
        let mut numbers = defaults;
        let given = [("Increment", self.by), ("LBOUND", self.lowest), ("UBOUND", self.highest)];
        for (number, (name, text)) in numbers.iter_mut().zip(given) {
            let parsed = text.map_or(Some(*number), &parse);
            *number =
                parsed.ok_or_else(|| Failure::Other(format!("ERR {name} is not {refusal}")))?;
        }
        if numbers[1] > numbers[2] {
            return Err(Failure::other("ERR LBOUND can't be greater than UBOUND"));
        }
        Ok(numbers)
    }

    /// Applies the bounds to `sum`. Returns the key's new value, or `None` if the key must stay
    /// unchanged.
    fn limit<N: PartialOrd>(&self, sum: N, [_, lowest, highest]: [N; 3]) -> Option<N> {
        match sum {
            sum if sum < lowest => self.saturates.then_some(lowest),
            sum if sum > highest => self.saturates.then_some(highest),
            sum => Some(sum),
        }
    }
}

fn increx(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let options = IncrexOptions::parse(args)?;
    let key = args.at(1);
    let now = txn.now();
    let expiry = options.expiry.flatten().map(|(kind, time)| kind.parse_positive(time, now, args));
    let expiry: Option<SystemTime> = expiry.transpose()?;
    reply.array(2);
    let add = if options.is_float { add_float } else { add_integer };
    if !add(txn, key, &options, reply)? {
        return Ok(());
    }
    let before = txn.value(key, |value| value.expires());
    let is_kept = options.expiry.is_none() || options.keeps_expiry && before.is_some();
    if !is_kept && before.or(expiry).is_some() {
        txn.set_expiry(key, expiry)?;
        txn.announce(b'g', if expiry.is_some() { "expire" } else { "persist" }, key);
    }
    Ok(())
}

/// Adds an integer, and replies with the new value and the increment that was applied. Returns true
/// if the key was written.
fn add_integer(
    txn: &mut Transaction<'_>,
    key: &[u8],
    options: &IncrexOptions<'_>,
    reply: &mut ReplyBuffer,
) -> Result<bool, Failure> {
    let numbers =
        options.numbers(parse_i64, [1, i64::MIN, i64::MAX], "an integer or out of range")?;
    let numbers = numbers.map(i128::from);
    let before = txn.string(key, |text| text.map(StringValue::bytes).map_or(Some(0), parse_i64))?;
    let before = before.ok_or(Failure::NotInteger)?;
    let after = options.limit(i128::from(before) + numbers[0], numbers);
    let by = i64::try_from(after.map_or(0, |after| after - i128::from(before)));
    let by = by.map_err(|_| Failure::other("ERR applied increment would overflow"))?;
    if after.is_some() {
        txn.add(key, by)?;
        txn.announce(b'$', "incrby", key);
    }
    reply.integer(before + by);
    reply.integer(by);
    Ok(after.is_some())
}

/// Does the same as [`add_integer`] with floats.
fn add_float(
    txn: &mut Transaction<'_>,
    key: &[u8],
    options: &IncrexOptions<'_>,
    reply: &mut ReplyBuffer,
) -> Result<bool, Failure> {
    let defaults = [1.0, f64::NEG_INFINITY, f64::INFINITY].map(LongDouble::from);
    let numbers = options.numbers(LongDouble::parse, defaults, "a valid float")?;
    if !numbers[0].is_finite() {
        return Err(Failure::other("ERR BYFLOAT increment cannot be Infinity"));
    }
    let before =
        txn.string(key, |text| LongDouble::parse(text.map_or(b"0", StringValue::bytes)))?;
    let before = before.ok_or(Failure::NotFloat)?;
    if !before.is_finite() {
        return Err(Failure::other("ERR value cannot be Infinity"));
    }
    let after = options.limit(before + numbers[0], numbers);
    let shown = [after.unwrap_or(before), after.unwrap_or(before) - before];
    if !shown.iter().all(|it| it.is_finite()) {
        return Err(Failure::other(NOT_FINITE_ERROR));
    }
    if let Some(after) = after {
        txn.add_up_to(key, &after.digits())?;
        txn.announce(b'$', "incrbyfloat", key);
    }
    for digits in shown.map(LongDouble::digits) {
        match reply.protocol {
            Protocol::Resp2 => reply.text(&digits),
            Protocol::Resp3 => reply.raw(format!(",{digits}\r\n").as_bytes()),
        }
    }
    Ok(after.is_some())
}

// ---- GETRANGE, SETRANGE and APPEND --------------------------------------------------------------

fn getrange(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let start = parse_integer(args.at(2))?;
    let end = parse_integer(args.at(3))?;
    let used = |length| byte_range(length, start, end).len();
    Ok(txn.string_part(args.at(1), used, |text| {
        let value = text.map_or(&[][..], |text| text.bytes());
        reply.bulk(&value[byte_range(value.len(), start, end)]);
    })?)
}

/// The bytes from `start` to `end`, both included. Negative numbers count from the end.
fn byte_range(length: usize, start: i64, end: i64) -> std::ops::Range<usize> {
    // Check before clamping: if both offsets lie before the first byte, both would become 0.
    if start < 0 && end < 0 && start > end {
        return 0..0;
    }
    let length = length as i64;
    let from_front = |offset: i64| if offset < 0 { (length + offset).max(0) } else { offset };
    let start = from_front(start);
    let end = from_front(end).min(length - 1);
    if start > end { 0..0 } else { start as usize..end as usize + 1 }
}

fn setrange(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let offset = usize::try_from(parse_integer(args.at(2))?);
    let offset = offset.map_err(|_| Failure::other("ERR offset is out of range"))?;
    let bytes = args.at(3);
    // An empty range changes nothing, and does not create the key.
    if bytes.is_empty() {
        return strlen(txn, args, reply);
    }
    let end = offset.saturating_add(bytes.len());

    reply.count(txn.update(
        args.at(1),
        |_| offset..end,
        |value| {
            value[offset..end].copy_from_slice(bytes);
            value.len()
        },
    )?);
    txn.announce(b'$', "setrange", args.at(1));
    Ok(())
}

fn append(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.count(txn.append(args.at(1), args.at(2))?);
    txn.announce(b'$', "append", args.at(1));
    Ok(())
}

// ---- LCS: the longest common subsequence of two strings -----------------------------------------

/// `LCS` refuses two strings if the product of their lengths exceeds this. At the limit, the
/// comparison takes some hundredths of a second.
const MAX_LCS_CELLS: usize = 16 << 20;

#[derive(Default)]
struct LcsOptions {
    only_length: bool,
    indexes: bool,
    min_match_len: usize,
    with_lengths: bool,
}

impl LcsOptions {
    fn parse(args: Args<'_>) -> Result<LcsOptions, Failure> {
        let mut options = LcsOptions::default();
        let mut remaining = args.from(3);
        while let Some(arg) = remaining.next() {
            match arg.to_ascii_lowercase().as_slice() {
                b"len" => options.only_length = true,
                b"idx" => options.indexes = true,
                b"withmatchlen" => options.with_lengths = true,
                b"minmatchlen" => {
                    let min_match_len = remaining.next().ok_or(Failure::Syntax)?;
                    let min_match_len = parse_i64(min_match_len).ok_or(Failure::NotInteger)?;
                    options.min_match_len = usize::try_from(min_match_len).unwrap_or(0);
                }
                _ => return Err(Failure::Syntax),
            }
        }
        if options.only_length && options.indexes {
            let refusal = "ERR If you want both the length and indexes, please just use IDX.";
            return Err(Failure::other(refusal));
        }
        Ok(options)
    }
}

fn lcs(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let options = LcsOptions::parse(args)?;

    let one = &txn.get(args.at(1))?.unwrap_or_default()[..];
    let other = &txn.get(args.at(2))?.unwrap_or_default()[..];
    // Time and memory grow with the product of the lengths, and the comparison cannot be
    // interrupted.
    if one.len().saturating_mul(other.len()) > MAX_LCS_CELLS {
        return Err(Failure::Other(format!(
            "ERR the values are too long to compare: the product of their lengths must not exceed \
             {MAX_LCS_CELLS}"
        )));
    }
    let cells = (one.len() + 1) * (other.len() + 1);
    txn.charge(cells as u64 / 8, cells * size_of::<u32>())?;
    let common = CommonSubsequence::of(one, other);
    if options.only_length {
        reply.count(common.length());
    } else if options.indexes {
        write_indexes(&common, &options, reply);
    } else {
        // The matches are stored last to first, so reverse them.
        let parts = common.matches.iter().rev().map(|(span, _)| &one[span.clone()]);
        reply.bulk(&parts.collect::<Vec<_>>().concat());
    }
    Ok(())
}

fn write_indexes(common: &CommonSubsequence, options: &LcsOptions, reply: &mut ReplyBuffer) {
    let shown: Vec<_> =
        common.matches.iter().filter(|(span, _)| span.len() >= options.min_match_len).collect();
    reply.map(2);
    reply.text("matches");
    reply.array(shown.len());
    for (span, other) in shown {
        reply.array(2 + usize::from(options.with_lengths));
        for range in [span, other] {
            reply.array(2);
            reply.count(range.start);
            // Redis reports the end of a range inclusively.
            reply.count(range.end - 1);
        }
        if options.with_lengths {
            reply.count(span.len());
        }
    }
    reply.text("len");
    reply.count(common.length());
}

/// Longest common subsequence of two strings.
struct CommonSubsequence {
    /// The matching ranges of the first and the second string, the last match first.
    matches: Vec<(Range<usize>, Range<usize>)>,
}

impl CommonSubsequence {
    fn of(one: &[u8], other: &[u8]) -> CommonSubsequence {
        let width = other.len() + 1;
        // Cell (i, j) holds the LCS length of the first i bytes of `one` and the first j bytes of
        // `other`.
        let mut lengths = vec![0_u32; (one.len() + 1) * width];
        for (i, byte) in one.iter().enumerate() {
            for (j, with) in other.iter().enumerate() {
                let above = i * width + j;
                lengths[above + width + 1] = if byte == with {
                    lengths[above] + 1
                } else {
                    lengths[above + 1].max(lengths[above + width])
                };
            }
        }
        let mut matches: Vec<(Range<usize>, Range<usize>)> = Vec::new();
        let mut i = one.len();
        let mut j = other.len();
        while i > 0 && j > 0 {
            if one[i - 1] != other[j - 1] {
                // On a tie, Redis steps back in the second string.
                if lengths[(i - 1) * width + j] > lengths[i * width + j - 1] {
                    i -= 1;
                } else {
                    j -= 1;
                }
                continue;
            }
            match matches.last_mut() {
                Some((span, with)) if span.start == i && with.start == j => {
                    span.start -= 1;
                    with.start -= 1;
                }
                _ => matches.push((i - 1..i, j - 1..j)),
            }
            i -= 1;
            j -= 1;
        }
        CommonSubsequence { matches }
    }

    fn length(&self) -> usize {
        self.matches.iter().map(|(span, _)| span.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::{Condition, ExpiryUnit, GetexExpiry, SetOptions, byte_range};
    use crate::commands::arguments::from_unix_millis;
    use crate::protocol::with_args;

    #[test]
    fn options_of_getex_are_those_of_redis() {
        with_args("getex k EX 10 ex 20", |args| {
            assert_eq!(
                GetexExpiry::parse(args).unwrap(),
                GetexExpiry::At(ExpiryUnit::Seconds, b"20")
            );
        });
        with_args("getex k persist PERSIST", |args| {
            assert_eq!(GetexExpiry::parse(args).unwrap(), GetexExpiry::Never);
        });
        for line in ["ex", "ex 1 px 1", "persist ex 1", "ex 1 persist", "keepttl", "nx"] {
            let refusal = with_args(&format!("getex k {line}"), |args| {
                GetexExpiry::parse(args).unwrap_err().to_string()
            });
            assert_eq!(refusal, "ERR syntax error", "{line}");
        }
    }

    /// Parses the options of a command, and passes them to `check`.
    fn parsed<T>(line: &str, check: impl FnOnce(SetOptions<'_>) -> T) -> T {
        with_args(line, |args| check(SetOptions::parse(args, || from_unix_millis(1_000)).unwrap()))
    }

    fn refusal(line: &str) -> String {
        with_args(line, |args| {
            SetOptions::parse(args, || from_unix_millis(1_000)).unwrap_err().to_string()
        })
    }

    #[test]
    fn options_in_any_order_and_case() {
        let condition = Condition::IfAbsent;
        let expected = SetOptions {
            condition,
            get: true,
            keep_ttl: false,
            expires: Some(from_unix_millis(11_000)),
        };
        parsed("set k v get Ex 10 nx", |options| assert_eq!(options, expected));
        let expires = |line| parsed(line, |options| options.expires);
        assert_eq!(expires("set k v px 5"), Some(from_unix_millis(1_005)));
        assert_eq!(expires("set k v exat 5"), Some(from_unix_millis(5_000)));
        assert_eq!(expires("set k v pxat 5"), Some(from_unix_millis(5)));
        assert_eq!(expires("set k v px 5 px 6"), Some(from_unix_millis(1_006)));
        assert!(parsed("set k v keepttl xx", |options| options.keep_ttl));
        parsed("set k v ifeq old", |options| {
            assert!(matches!(options.condition, Condition::If(it, b"old") if it.wants_equal));
        });
    }

    #[test]
    fn contradictory_options_are_syntax_errors() {
        for line in [
            "set k v nx xx",
            "set k v xx nx",
            "set k v ifeq old nx",
            "set k v ifeq",
            "set k v ex 10 px 10",
            "set k v ex 10 keepttl",
            "set k v keepttl ex 10",
            "set k v ex",
            "set k v nonsense",
            "set k v ex abc nonsense",
        ] {
            assert_eq!(refusal(line), "ERR syntax error", "{line}");
        }
    }

    #[test]
    fn invalid_times_are_refused() {
        assert_eq!(refusal("set k v ex 1.5"), "ERR value is not an integer or out of range");
        for time in ["0", "-1", "9223372036854775807", "9223372036854775"] {
            let line = format!("set k v ex {time}");
            assert_eq!(refusal(&line), "ERR invalid expire time in 'set' command", "{line}");
        }
    }

    #[test]
    fn byte_ranges_are_those_of_redis() {
        let cases = [
            (0, 3, "This"),
            (-3, -1, "ing"),
            (0, -1, "This is a string"),
            (10, 100, "string"),
            (-100, 3, "This"),
            (5, 3, ""),
            (-1, -5, ""),
            (16, 20, ""),
            (-100, -100, "T"),
            (i64::MIN, i64::MAX, "This is a string"),
        ];
        for (start, end, expected) in cases {
            let found = &b"This is a string"[byte_range(16, start, end)];
            assert_eq!(found, expected.as_bytes(), "{start} {end}");
        }
        assert!(byte_range(0, 0, -1).is_empty());
    }
}
