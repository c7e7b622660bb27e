//! Parsers for the arguments that several groups of commands have, such as counts, ranks and
//! `numkeys`. Their rules and error texts are Redis's.

use crate::protocol::{Args, Command, DATABASES, Failure, parse_i64};

/// Error of an increment whose result would be infinite.
pub(super) const NOT_FINITE_ERROR: &str = "ERR increment would produce NaN or Infinity";

/// Parses a count that must not be negative.
pub(super) fn parse_count(text: &[u8]) -> Result<usize, Failure> {
    let count = parse_i64(text).and_then(|count| usize::try_from(count).ok());
    count.ok_or_else(|| Failure::other("ERR value is out of range, must be positive"))
}

pub(super) fn parse_integer(text: &[u8]) -> Result<i64, Failure> {
    parse_i64(text).ok_or(Failure::NotInteger)
}

/// Converts the `start` and `stop` of a command such as `LRANGE` to a range of indexes among `len`
/// elements. Negative numbers count from the end, and `stop` is included. For example, 1 and -1
/// give `1..3` for three elements.
pub(super) fn ranks(start: i64, stop: i64, len: usize) -> std::ops::Range<usize> {
    let len = len as i64;
    let from_start = |rank: i64| if rank < 0 { rank.saturating_add(len) } else { rank };
    let start = from_start(start).max(0);
    let stop = from_start(stop).min(len - 1);
    if start > stop { 0..0 } else { start as usize..stop as usize + 1 }
}

/// Builds the command `name key start stop`.
pub(super) fn with_ranks(name: &str, key: &[u8], start: i64, stop: i64) -> Command {
    let ranks = [start, stop].map(|rank| rank.to_string());
    [name.as_bytes(), key, ranks[0].as_bytes(), ranks[1].as_bytes()].into_iter().collect()
}

/// Parses `numkeys key [key ...]` from position `first` on. Returns the keys, and the position of
/// the next argument, which must exist.
pub(super) fn parse_keys(args: Args<'_>, first: usize) -> Result<(Vec<&[u8]>, usize), Failure> {
    let count = parse_i64(args.at(first)).and_then(|count| usize::try_from(count).ok());
    let count = count.filter(|count| *count > 0);
    let count = count.ok_or_else(|| Failure::other("ERR numkeys should be greater than 0"))?;
    let rest = first.saturating_add(1).saturating_add(count);
    if rest >= args.len() {
        return Err(Failure::Syntax);
    }
    Ok((args.from(first + 1).take(count).collect(), rest))
}

/// Parses the optional `COUNT count` at position `from`, which ends `LMPOP` and `ZMPOP`. The
/// default is 1.
pub(super) fn parse_pop_count(args: Args<'_>, from: usize) -> Result<usize, Failure> {
    let Some(arg) = args.get(from) else { return Ok(1) };
    let is_option = arg.eq_ignore_ascii_case(b"count") && args.len() == from + 2;
    let count = args.get(from + 1).filter(|_| is_option).ok_or(Failure::Syntax)?;
    let count = parse_i64(count).and_then(|count| usize::try_from(count).ok());
    let count = count.filter(|count| *count > 0);
    count.ok_or_else(|| Failure::other("ERR count should be greater than 0"))
}

/// Parses the arguments of `SINTERCARD` and `ZINTERCARD`. Returns the number of keys and the limit.
pub(super) fn parse_intercard(args: Args<'_>) -> Result<(usize, usize), Failure> {
    let keys = parse_i64(args.at(1)).and_then(|keys| usize::try_from(keys).ok());
    let keys = keys.filter(|keys| *keys > 0);
    let keys = keys.ok_or_else(|| Failure::other("ERR numkeys should be greater than 0"))?;
    if keys > args.len() - 2 {
        return Err(Failure::other("ERR Number of keys can't be greater than number of args"));
    }
    let mut max = usize::MAX;
    let mut remaining = args.from(2 + keys);
    while let Some(arg) = remaining.next() {
        if !arg.eq_ignore_ascii_case(b"limit") {
            return Err(Failure::Syntax);
        }
        let limit = parse_i64(remaining.next().ok_or(Failure::Syntax)?);
        let limit = limit.and_then(|limit| usize::try_from(limit).ok());
        let limit = limit.ok_or_else(|| Failure::other("ERR LIMIT can't be negative"))?;
        // As in Redis, a LIMIT of 0 means no limit.
        max = if limit == 0 { usize::MAX } else { limit };
    }
    Ok((keys, max))
}

/// Parses the number of a database.
pub(crate) fn parse_database(arg: &[u8]) -> Result<u8, Failure> {
    let number = parse_i64(arg).ok_or(Failure::NotInteger)?;
    let number = u8::try_from(number).ok().filter(|number| *number < DATABASES);
    number.ok_or_else(|| Failure::other("ERR DB index is out of range"))
}

/// An argument in lower case, for matching it against the names of options without an allocation.
pub(super) struct Keyword {
    bytes: [u8; 16],
    len: usize,
}

impl Keyword {
    /// Converts `arg`. An argument of more than 16 bytes cannot be an option, and becomes empty.
    #[inline]
    pub(super) fn of(arg: &[u8]) -> Keyword {
        let mut bytes = [0; 16];
        let arg = if arg.len() <= bytes.len() { arg } else { &[] };
        bytes.iter_mut().zip(arg).for_each(|(lower, byte)| *lower = byte.to_ascii_lowercase());
        Keyword { bytes, len: arg.len() }
    }

    #[inline]
    pub(super) fn as_slice(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::ranks;

    #[test]
    fn ranks_count_from_both_ends() {
        assert_eq!(ranks(0, -1, 3), 0..3);
        assert_eq!(ranks(-2, 100, 3), 1..3);
        assert_eq!(ranks(-100, 0, 3), 0..1);
        assert_eq!(ranks(2, 1, 3), 0..0);
        assert_eq!(ranks(3, 5, 3), 0..0);
        assert_eq!(ranks(0, -1, 0), 0..0);
        assert_eq!(ranks(i64::MIN, i64::MAX, 2), 0..2);
    }
}
