//! SET and the other commands that replace strings.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{SystemTime, UNIX_EPOCH};

use tombolo_data::{Text, Transaction};

use super::condition::Comparison;
use crate::{
    commands::deadline::ExpiryUnit,
    protocol::{Args, Failure, Reply, is_keyword, parse_i64},
    spec::{Access, CommandResult, Route},
};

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

    /// Parses the options from the word `first` on. `now` is called only for an expiry.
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

    /// True if the outcome depends on the present record.
    fn reads_old_value(self) -> bool {
        self.condition != Condition::Always || self.get || self.keep_ttl
    }
}

/// A SET that depends on the present value needs the leader: another node could write in between.
pub(super) fn set_route(args: Args<'_>) -> Route {
    // Any time will do, because only the conditions matter.
    let is_conditional = args.len() > 3
        && SetOptions::parse(args, || UNIX_EPOCH).is_ok_and(SetOptions::reads_old_value);
    if is_conditional { Route::Leader } else { Route::Write }
}

/// SET reveals the old value only with GET or a comparison. Otherwise write access is enough.
pub(super) fn set_access(args: Args<'_>) -> Access {
    if args.has_option(3, "get") || args.from(3).any(|arg| Comparison::from_arg(arg).is_some()) {
        Access::BOTH
    } else {
        Access::WRITE
    }
}

pub(super) fn set(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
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

/// Sets the key if the condition holds, and returns true then. Writes the reply of the option GET.
#[inline]
fn set_if(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    options: SetOptions<'_>,
    reply: &mut Reply,
) -> Result<bool, Failure> {
    let key = args.at(1);
    if options.get {
        txn.string(key, |old| reply.bulk_or_null(old.map(Text::bytes)))?;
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

pub(super) fn setnx(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let options = SetOptions { condition: Condition::IfAbsent, ..SetOptions::default() };
    let is_set = set_if(txn, args, options, reply)?;
    reply.integer(is_set.into());
    Ok(())
}

pub(super) fn getset(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    set_if(txn, args, SetOptions { get: true, ..SetOptions::default() }, reply).map(drop)
}

/// SETEX and PSETEX.
pub(super) fn setex(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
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

pub(super) fn mset(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    if args.len().is_multiple_of(2) {
        return Err(Failure::Arity("mset"));
    }
    put_pairs(txn, args, 1..args.len(), SetOptions::default())?;
    reply.ok();
    Ok(())
}

pub(super) fn msetnx(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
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

/// Sets the keys among these words, each to the word behind it.
fn put_pairs(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    positions: Range<usize>,
    options: SetOptions<'_>,
) -> CommandResult {
    for index in positions.clone().step_by(2) {
        let key = args.at(index);
        put(txn, key, args.at(index + 1), options)?;
        // Redis has the other order for SET.
        if options.expires.is_some() {
            txn.announce(b'g', "expire", key);
        }
        txn.announce(b'$', "set", key);
    }
    // Unlike SET, Redis stores these values although their time is over.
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

pub(super) fn counted_pairs(args: Args<'_>) -> Range<usize> {
    parse_pairs(args).unwrap_or_default()
}

pub(super) fn msetex_route(args: Args<'_>) -> Route {
    let options =
        parse_pairs(args).and_then(|it| SetOptions::parse_from(args, it.end, || UNIX_EPOCH));
    if options.is_ok_and(SetOptions::reads_old_value) { Route::Leader } else { Route::Write }
}

pub(super) fn msetex(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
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

#[cfg(test)]
mod tests {
    use super::{Condition, SetOptions};
    use crate::commands::deadline::from_unix_millis;
    use crate::protocol::with_args;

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
}
