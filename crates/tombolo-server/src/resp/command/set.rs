//! SET, SETEX, PSETEX and MSET.

use std::time::SystemTime;

use tombolo::raw::{AtomicOp, Expect, cluster_time};

use super::{
    super::{failure::Failure, parser::Args, reply::Reply},
    CommandResult, Flow,
    atomic::{self, Answer, AtomicOperation},
    expiry::Expiry,
    records::Records,
};

/// Condition of SET: the options NX, XX and IFEQ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Condition<'a> {
    #[default]
    Always,
    IfAbsent,
    IfPresent,
    IfEqual(&'a [u8]),
}

/// Options of SET.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Options<'a> {
    pub(super) condition: Condition<'a>,
    /// Reply with the previous value.
    pub(super) get: bool,
    pub(super) keep_ttl: bool,
    pub(super) expires: Option<SystemTime>,
}

impl<'a> Options<'a> {
    pub(super) fn parse(args: Args<'a>, now: SystemTime) -> Result<Options<'a>, Failure> {
        let mut options = Options::default();
        let mut expiry = None;
        let mut words = args.from(3);
        while let Some(word) = words.next() {
            let is = |name: &[u8]| word.eq_ignore_ascii_case(name);
            if is(b"nx") {
                options.require(Condition::IfAbsent)?;
            } else if is(b"xx") {
                options.require(Condition::IfPresent)?;
            } else if is(b"ifeq") {
                options.require(Condition::IfEqual(words.next().ok_or(Failure::Syntax)?))?;
            } else if is(b"get") {
                options.get = true;
            } else if is(b"keepttl") && expiry.is_none() {
                options.keep_ttl = true;
            } else {
                let kind = Expiry::from_word(word).ok_or(Failure::Syntax)?;
                // As in Redis an option may be repeated, and the last one counts.
                let conflicts = expiry.is_some_and(|(other, _)| other != kind);
                if options.keep_ttl || conflicts {
                    return Err(Failure::Syntax);
                }
                expiry = Some((kind, words.next().ok_or(Failure::Syntax)?));
            }
        }
        // Evaluate the expiry last, because Redis reports any syntax error in the options first.
        if let Some((kind, time)) = expiry {
            options.expires = Some(kind.positive(time, now, "set")?);
        }
        Ok(options)
    }

    /// Sets the condition. As in Redis, a condition may be repeated, but not combined with another.
    fn require(&mut self, condition: Condition<'a>) -> Result<(), Failure> {
        let is_new = self.condition == Condition::Always || self.condition == condition;
        self.condition = condition;
        is_new.then_some(()).ok_or(Failure::Syntax)
    }

    /// True if the outcome depends on the present record.
    fn look_first(self) -> bool {
        self.condition != Condition::Always || self.get || self.keep_ttl
    }

    fn to_atomic(self, key: &[u8], value: &[u8]) -> AtomicOperation {
        let expect = match self.condition {
            Condition::Always => Expect::Anything,
            Condition::IfAbsent => Expect::Absent,
            Condition::IfPresent => Expect::Present,
            Condition::IfEqual(value) => Expect::Value(value.into()),
        };
        let expiry = match self.expires {
            Some(at) => tombolo::raw::Expiry::At(at),
            None if self.keep_ttl => tombolo::raw::Expiry::Keep,
            // Without an expiry option, SET discards the expiry of the old value.
            None => tombolo::raw::Expiry::Default,
        };
        let op = AtomicOp { tell_previous: self.get, ..atomic::put(key, value, expect, expiry) };
        AtomicOperation { op, answer: if self.get { Answer::Previous } else { Answer::Ok } }
    }
}

/// Parses a SET whose outcome depends on the present record. Refuses any other.
pub(crate) fn conditional(args: Args<'_>) -> Result<AtomicOperation, Failure> {
    let options = Options::parse(args, cluster_time())?;
    // A plain SET needs no leader, so it must not join a group of atomic operations.
    let conditional = options.look_first().then(|| options.to_atomic(args.at(1), args.at(2)));
    conditional.ok_or(Failure::Syntax)
}

pub(crate) fn set(records: &mut impl Records, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    // The plain form is by far the most frequent one. It needs neither the options nor the clock.
    if args.len() == 3 {
        records.put(args.at(1), args.at(2), None)?;
        reply.ok();
        return Ok(Flow::Next);
    }
    let options = Options::parse(args, records.now())?;
    // Another node could write between the test and this write, so the leader has to do both.
    if options.look_first() {
        return records.execute(options.to_atomic(args.at(1), args.at(2)), reply);
    }
    records.put(args.at(1), args.at(2), options.expires)?;
    reply.ok();
    Ok(Flow::Next)
}

pub(crate) fn setex(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    set_expiring(records, args, Expiry::Seconds, "setex", reply)
}

pub(crate) fn psetex(
    records: &mut impl Records,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    set_expiring(records, args, Expiry::Millis, "psetex", reply)
}

fn set_expiring(
    records: &mut impl Records,
    args: Args<'_>,
    kind: Expiry,
    command: &'static str,
    reply: &mut Reply,
) -> CommandResult {
    let expires = kind.positive(args.at(2), records.now(), command)?;
    records.put(args.at(1), args.at(3), Some(expires))?;
    reply.ok();
    Ok(Flow::Next)
}

pub(crate) fn mset(records: &mut impl Records, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    if args.len().is_multiple_of(2) {
        return Err(Failure::Arity("mset"));
    }
    records.put_pairs(args)?;
    reply.ok();
    Ok(Flow::Next)
}

#[cfg(test)]
mod tests {
    use super::{Condition, Options};
    use crate::resp::command::tests::with_args;
    use crate::time::moment;

    /// Parses the options of a command, and passes them to `check`.
    fn parsed<T>(line: &str, check: impl FnOnce(Options<'_>) -> T) -> T {
        with_args(line, |args| check(Options::parse(args, moment(1_000)).unwrap()))
    }

    fn refusal(line: &str) -> String {
        with_args(line, |args| Options::parse(args, moment(1_000)).unwrap_err().to_string())
    }

    #[test]
    fn options_in_any_order_and_case() {
        let condition = Condition::IfAbsent;
        let expected =
            Options { condition, get: true, keep_ttl: false, expires: Some(moment(11_000)) };
        parsed("set k v get Ex 10 nx", |options| assert_eq!(options, expected));
        let expires = |line| parsed(line, |options| options.expires);
        assert_eq!(expires("set k v px 5"), Some(moment(1_005)));
        assert_eq!(expires("set k v exat 5"), Some(moment(5_000)));
        assert_eq!(expires("set k v pxat 5"), Some(moment(5)));
        assert_eq!(expires("set k v px 5 px 6"), Some(moment(1_006)));
        assert!(parsed("set k v keepttl xx", |options| options.keep_ttl));
        parsed("set k v ifeq old", |options| {
            assert_eq!(options.condition, Condition::IfEqual(b"old"));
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
