//! What the commands on hashes, sets and sorted sets have in common: scanning with a cursor,
//! choosing random members, and the limits of Redis's small encodings.
//!
//! For example, `HSCAN`, `SSCAN` and `ZSCAN` are all [`scan_collection`]. `SCAN` over the keys
//! shares its options and its reply format.

use std::collections::BTreeSet;
use std::iter;

use tombolo_core::glob::Matcher;
use tombolo_data::{CollectionType, Element, Elements, Meter, Transaction};

use super::arguments::parse_integer;
use crate::protocol::{Args, Failure, Protocol, ReplyBuffer, format_float, parse_i64};
use crate::spec::CommandResult;

/// Default of COUNT, as in Redis.
const DEFAULT_SCAN_COUNT: usize = 10;
/// Upper limit of `COUNT`. Larger pages would delay other connections, and `COUNT` is only a hint.
const MAX_SCAN_COUNT: usize = 4096;

const ONLY_IN_HSCAN: &str = "ERR NOVALUES option can only be used in HSCAN";

/// The cursor and the options of a scan.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ScanOptions<'a> {
    pub(super) cursor: u64,
    pub(super) pattern: Option<&'a [u8]>,
    pub(super) count: usize,
    /// The option `TYPE`: only keys of this type are returned.
    pub(super) wanted: Option<&'a [u8]>,
    with_values: bool,
}

impl<'a> ScanOptions<'a> {
    /// Parses the arguments of a scan over a collection of the type `of`, or of `SCAN` if `of` is
    /// `None`.
    pub(super) fn parse(
        args: Args<'a>,
        of: Option<CollectionType>,
    ) -> Result<ScanOptions<'a>, Failure> {
        let first = 1 + usize::from(of.is_some());
        // Rust's parser would accept a leading `+`, which no cursor of this server has.
        let digits = str::from_utf8(args.at(first)).ok().filter(|text| !text.starts_with('+'));
        let cursor = digits.and_then(|text| text.parse().ok());
        let mut options = ScanOptions {
            cursor: cursor.ok_or_else(|| Failure::other("ERR invalid cursor"))?,
            pattern: None,
            count: DEFAULT_SCAN_COUNT,
            wanted: None,
            with_values: of != Some(CollectionType::Set),
        };
        let mut remaining = args.from(first + 1);
        while let Some(arg) = remaining.next() {
            let mut value = || remaining.next().ok_or(Failure::Syntax);
            match arg.to_ascii_lowercase().as_slice() {
                // Everything matches `*`, so that pattern needs no matcher.
                b"match" => options.pattern = Some(value()?).filter(|pattern| *pattern != b"*"),
                b"count" => match parse_integer(value()?)? {
                    ..=0 => return Err(Failure::Syntax),
                    count => options.count = (count as usize).min(MAX_SCAN_COUNT),
                },
                b"type" if of.is_none() => options.wanted = Some(value()?),
                b"novalues" if of == Some(CollectionType::Hash) => options.with_values = false,
                b"novalues" => return Err(Failure::other(ONLY_IN_HSCAN)),
                // Valkey has this option.
                b"noscores" if of == Some(CollectionType::SortedSet) => options.with_values = false,
                _ => return Err(Failure::Syntax),
            }
        }
        Ok(options)
    }
}

/// The glob pattern of a scan or of `KEYS`. Matching can be slow, so it counts against the
/// transaction's limit of work.
pub(super) struct ScanPattern<'p> {
    matcher: Option<Matcher<'p>>,
    meter: Option<Meter>,
}

impl<'p> ScanPattern<'p> {
    /// Without a pattern, every name matches.
    pub(super) fn new(txn: &Transaction<'_>, pattern: Option<&'p [u8]>) -> ScanPattern<'p> {
        ScanPattern { matcher: pattern.map(Matcher::new), meter: txn.meter().cloned() }
    }

    pub(super) fn matches(&mut self, name: &[u8]) -> bool {
        let Some(matcher) = &mut self.matcher else { return true };
        if matcher.is_exhausted() {
            return false;
        }
        let matches = matcher.matches(name);
        let comparisons = matcher.refill() as u64;
        self.meter.as_ref().is_none_or(|meter| meter.spend(comparisons / 4)) && matches
    }

    /// Fails if a single name has taken too long to match.
    pub(super) fn finish(self) -> CommandResult {
        if self.matcher.is_some_and(|it| it.is_exhausted()) {
            Err(Failure::Pattern)
        } else {
            Ok(())
        }
    }
}

/// HSCAN, SSCAN and ZSCAN.
pub(super) fn scan_collection(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    of: CollectionType,
) -> CommandResult {
    let ScanOptions { cursor, pattern, count, with_values, .. } =
        ScanOptions::parse(args, Some(of))?;
    let mut pattern = ScanPattern::new(txn, pattern);
    let members = txn.elements(args.at(1), of)?;
    let start = reply.len();
    let mut written = 0;
    let show = |member: Element<'_>| {
        if !pattern.matches(member.name()) {
            return;
        }
        reply.bulk(member.name());
        // Names and values are items of one array, also in RESP3.
        written += 1;
        if with_values {
            match of {
                CollectionType::SortedSet => reply.text(&format_float(member.score())),
                _ => reply.bulk(member.value()),
            }
            written += 1;
        }
    };
    // As in Redis, a small collection is returned in one page, in its order.
    let is_small = || members.ranks() <= count || is_listpack(&members) || is_intset(&members);
    let next = if cursor == 0 && is_small() {
        members.iter().for_each(show);
        0
    } else {
        members.scan(cursor, count, show)
    };
    pattern.finish()?;
    reply.put_before(start, |reply| begin_page(next, written, reply));
    Ok(())
}

/// Begins a reply of SCAN: the next cursor, and `count` keys that have to follow.
pub(super) fn begin_page(next: u64, count: usize, reply: &mut ReplyBuffer) {
    reply.array(2);
    reply.text(&next.to_string());
    reply.array(count);
}

// ---- Random members: HRANDFIELD, SRANDMEMBER and ZRANDMEMBER ------------------------------------

/// The options of `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER`.
pub(super) struct RandomOptions {
    /// Number of members. If negative, members may repeat. With `None`, the reply is a single
    /// member instead of an array.
    count: Option<i64>,
    /// True if each member comes with its value or score.
    pub(super) with_values: bool,
}

impl RandomOptions {
    /// Parses the arguments after the key. `more` is the name of the option that adds values or
    /// scores, such as `withvalues`, if the command has one.
    pub(super) fn parse(args: Args<'_>, more: Option<&str>) -> Result<RandomOptions, Failure> {
        let Some(count) = args.get(2) else {
            return Ok(RandomOptions { count: None, with_values: false });
        };
        let count = Some(parse_i64(count).ok_or(Failure::NotInteger)?).filter(|it| *it != i64::MIN);
        let count = count.ok_or_else(|| Failure::other("ERR value is out of range"))?;
        let with_values = match (args.get(3), more) {
            (None, _) => false,
            (Some(arg), Some(more)) if arg.eq_ignore_ascii_case(more.as_bytes()) => true,
            _ => return Err(Failure::Syntax),
        };
        if args.len() > 4 {
            return Err(Failure::Syntax);
        }
        // The reply has two items per member, and its length must fit into an `i64`.
        if with_values && count.unsigned_abs() > i64::MAX as u64 / 2 {
            return Err(Failure::other("ERR value is out of range"));
        }
        Ok(RandomOptions { count: Some(count), with_values })
    }
}

/// Chooses random members, and writes the reply. `visit` writes each member.
pub(super) fn reply_random(
    txn: &mut Transaction<'_>,
    members: &Elements,
    request: &RandomOptions,
    reply: &mut ReplyBuffer,
    mut visit: impl FnMut(Element<'_>, &mut ReplyBuffer),
) {
    let Some(count) = request.count else {
        match members.any(txn.random()) {
            Some(member) => visit(member, reply),
            None => reply.null(),
        }
        return;
    };
    let start = reply.len();
    let mut written = 0;
    let mut show = |member: Element<'_>, reply: &mut ReplyBuffer| {
        visit(member, reply);
        written += 1;
    };
    if count < 0 {
        for _ in 0..count.unsigned_abs() {
            // The count is unbounded, so the loop also stops when the reply reaches its size limit.
            let member = members.any(txn.random()).filter(|_| !reply.has_overflowed());
            let Some(member) = member else { break };
            show(member, reply);
        }
    } else {
        let chosen = distinct_random(txn, members, count.unsigned_abs() as usize);
        chosen.into_iter().for_each(|member| show(member, reply));
    }
    let flat = request.with_values && reply.protocol == Protocol::Resp2;
    reply.put_before(start, |reply| reply.array(if flat { 2 * written } else { written }));
}

/// Returns up to `count` distinct random members. If `count` covers all members, they are returned
/// in the collection's order.
pub(super) fn distinct_random<'m>(
    txn: &mut Transaction<'_>,
    members: &'m Elements,
    count: usize,
) -> Vec<Element<'m>> {
    let len = members.len();
    if count <= len / 8 || count == 1 {
        let mut names = BTreeSet::new();
        let draws = iter::from_fn(|| members.any(txn.random()));
        return draws
            .filter(|member| names.insert(member.clone().into_name()))
            .take(count)
            .collect();
    }
    // Selection sampling (Knuth's Algorithm S): choose each member with the probability "members
    // still needed / members left".
    let mut chosen = Vec::with_capacity(count.min(len));
    for (passed, member) in members.iter().enumerate() {
        if random_below(txn, len - passed) < count - chosen.len() {
            chosen.push(member);
        }
    }
    chosen
}

/// Returns a random number below `end`, or 0 if `end` is 0.
fn random_below(txn: &mut Transaction<'_>, end: usize) -> usize {
    txn.random().checked_rem(end as u64).unwrap_or(0) as usize
}

// ---- Redis's small encodings --------------------------------------------------------------------
//
// With its default settings, Redis stores a small collection as an intset or a listpack.
// Applications rely on the order that these encodings give, so some replies depend on the same
// limits.

/// Maximum number of members of an intset.
pub(super) const MAX_INTSET_LEN: usize = 512;

/// Maximum number of members of a set or a sorted set in a listpack.
pub(super) const MAX_LISTPACK_LEN: usize = 128;

/// Maximum number of fields of a hash in a listpack.
const MAX_HASH_LISTPACK_LEN: usize = 512;

/// Returns true if Redis would keep a hash, a set or a sorted set as a listpack.
pub(super) fn is_listpack(members: &Elements) -> bool {
    let max =
        if members.of() == CollectionType::Hash { MAX_HASH_LISTPACK_LEN } else { MAX_LISTPACK_LEN };
    members.ranks() <= max && members.iter().all(|it| it.name().len().max(it.value().len()) <= 64)
}

/// Returns true if Redis would keep a collection as an intset.
pub(super) fn is_intset(members: &Elements) -> bool {
    members.of() == CollectionType::Set
        && members.ranks() <= MAX_INTSET_LEN
        && members.iter().all(|it| parse_i64(it.name()).is_some())
}

#[cfg(test)]
mod tests {
    use super::{MAX_SCAN_COUNT, ScanOptions};
    use crate::protocol::with_args;

    #[test]
    fn options_are_parsed() {
        with_args("scan 17 MATCH a* count 100 TYPE string", |args| {
            let expected = ScanOptions {
                cursor: 17,
                pattern: Some(b"a*"),
                count: 100,
                wanted: Some(b"string"),
                with_values: true,
            };
            assert_eq!(ScanOptions::parse(args, None).unwrap(), expected);
        });
        with_args("scan 0 count 1000000 match * type hash", |args| {
            let wanted = Some(b"hash".as_slice());
            let expected = ScanOptions {
                cursor: 0,
                pattern: None,
                count: MAX_SCAN_COUNT,
                wanted,
                with_values: true,
            };
            assert_eq!(ScanOptions::parse(args, None).unwrap(), expected);
        });
    }

    #[test]
    fn refusals_match_redis() {
        let cases = [
            ("scan x", "ERR invalid cursor"),
            ("scan -1", "ERR invalid cursor"),
            ("scan 0 match", "ERR syntax error"),
            ("scan 0 count 0", "ERR syntax error"),
            ("scan 0 count x", "ERR value is not an integer or out of range"),
            ("scan 0 foo bar", "ERR syntax error"),
        ];
        for (line, text) in cases {
            let refusal =
                with_args(line, |args| ScanOptions::parse(args, None).unwrap_err().to_string());
            assert_eq!(refusal, text, "{line}");
        }
    }
}
