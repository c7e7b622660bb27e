//! `TOMBOLO RANGE`, `FIRST`, `LAST`, `NEXT` and `PREVIOUS`: reads in key order, for tables of the
//! kind `ordered_set`.
//!
//! For example, `TOMBOLO RANGE [a (c LIMIT 10` returns the first ten records from `a` up to, but
//! excluding, `c`.

use std::ops::{Bound, ControlFlow};

use tombolo_node::{RawRecord, ReadError};
use tombolo_redis::protocol::{Args, Failure, ReplyBuffer, parse_i64, quoted};
use tombolo_redis::spec::{Access, CommandResult, Group, READ, Spec};

use super::entry::{CommandEntry, boxed, later, now};
use crate::resp::session::Session;

#[rustfmt::skip]
pub(super) const COMMANDS: &[CommandEntry] = &[
    later(boxed!(range), Spec::server("tombolo|range", -4, READ, Group::Server,
        "from to [REV] [LIMIT count]",
        "Returns a range of keys with their values, from a table of the kind ordered_set.")
        .needs_on_all(|_| Some(Access::READ))).takes_mib(1),
    now(first, Spec::server("tombolo|first", 2, READ, Group::Server, "",
        "Returns the first key of an ordered_set table, with its \
         value.").needs_on_all(|_| Some(Access::READ))),
    now(last, Spec::server("tombolo|last", 2, READ, Group::Server, "",
        "Returns the last key of an ordered_set table, with its \
         value.").needs_on_all(|_| Some(Access::READ))),
    now(next, Spec::server("tombolo|next", 3, READ, Group::Server, "key",
        "Returns the key after the given key in an ordered_set table, with its \
         value.").needs_on_all(|_| Some(Access::READ)))
        .takes_mib(1),
    now(previous, Spec::server("tombolo|previous", 3, READ, Group::Server, "key",
        "Returns the key before the given key in an ordered_set table, with its \
         value.").needs_on_all(|_| Some(Access::READ)))
        .takes_mib(1),
];

/// Default limit of records in a range.
const DEFAULT_LIMIT: usize = 1_000;
/// Number of records that are read before other connections get a turn.
const RECORDS_PER_STEP: usize = 512;

/// Arguments of TOMBOLO RANGE.
struct RangeOptions {
    from: Bound<Vec<u8>>,
    to: Bound<Vec<u8>>,
    /// Descending order.
    back: bool,
    limit: usize,
}

fn parse(args: Args<'_>) -> Result<RangeOptions, Failure> {
    let from = args.at(2);
    let to = args.at(3);
    if from == b"+" || to == b"-" {
        return Err(Failure::other(
            "ERR the lower bound of a range must come first, even with REV",
        ));
    }
    let from = parse_end(from)?;
    let to = parse_end(to)?;
    let mut range = RangeOptions { from, to, back: false, limit: DEFAULT_LIMIT };
    let mut rest = args.from(4);
    while let Some(arg) = rest.next() {
        match arg.to_ascii_lowercase().as_slice() {
            b"rev" => range.back = true,
            b"limit" => {
                let limit = parse_i64(rest.next().unwrap_or_default());
                let limit = limit.and_then(|limit| usize::try_from(limit).ok());
                range.limit = limit.ok_or_else(|| {
                    Failure::other("ERR LIMIT must be a number of records, 0 or more")
                })?;
            }
            _ => return Err(Failure::option(arg, "REV or LIMIT count")),
        }
    }
    Ok(range)
}

/// Parses one end of a range, in the notation of ZRANGEBYLEX.
fn parse_end(arg: &[u8]) -> Result<Bound<Vec<u8>>, Failure> {
    match arg {
        b"-" | b"+" => Ok(Bound::Unbounded),
        [b'[', key @ ..] => Ok(Bound::Included(key.to_vec())),
        [b'(', key @ ..] => Ok(Bound::Excluded(key.to_vec())),
        other => {
            let other = quoted(other, 128);
            Err(Failure::Other(format!(
                "ERR '{other}' is not a valid range bound. Use [key to include a key, (key to \
                 exclude it, - for the lowest or + for the greatest key"
            )))
        }
    }
}

/// Reads a range in steps, and lets other connections run in between. The result is not a snapshot:
/// it may include writes that were made meanwhile.
async fn range(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let mut range = parse(args)?;
    // Probe the table, so that a table of another kind fails even for an empty range.
    session.table().first(|_, _| ()).map_err(not_ordered)?;
    let start = reply.len();
    let mut count = 0;
    // An overflowed reply is replaced by an error, so there is no use in reading on.
    while count < range.limit && !is_empty(&range) && !reply.has_overflowed() {
        let step_limit = RECORDS_PER_STEP.min(range.limit - count);
        let mut last: Option<Vec<u8>> = None;
        let mut step = 0;
        let visit = |key: &[u8], record: RawRecord<'_>| {
            pair(key, record, reply);
            step += 1;
            if step < step_limit {
                return ControlFlow::Continue(());
            }
            last = Some(key.to_vec());
            ControlFlow::Break(())
        };
        let from = slice(&range.from);
        let to = slice(&range.to);
        if range.back {
            session.table().range_back(from, to, visit).map_err(not_ordered)?;
        } else {
            session.table().range(from, to, visit).map_err(not_ordered)?;
        }
        count += step;
        // Fewer records than requested means that the range is exhausted.
        let Some(last) = last else { break };
        // Resume after the last key, so that concurrent writes and deletes cannot shift the
        // position.
        let end = if range.back { &mut range.to } else { &mut range.from };
        *end = Bound::Excluded(last);
        session.charge_memory(reply.allocated_bytes())?;
        session.server().clients().scheduler().yield_turn().await;
    }
    reply.put_before(start, |reply| reply.array(count));
    Ok(())
}

fn slice(bound: &Bound<Vec<u8>>) -> Bound<&[u8]> {
    bound.as_ref().map(Vec::as_slice)
}

/// Returns true if no key can lie between the bounds. Such a range must not reach the index, which
/// expects its bounds in order.
fn is_empty(range: &RangeOptions) -> bool {
    match (&range.from, &range.to) {
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
        (Bound::Included(from), Bound::Included(to)) => from > to,
        (
            Bound::Included(from) | Bound::Excluded(from),
            Bound::Included(to) | Bound::Excluded(to),
        ) => from >= to,
    }
}

fn pair(key: &[u8], record: RawRecord<'_>, reply: &mut ReplyBuffer) {
    reply.array(2);
    reply.bulk(key);
    reply.bulk(record.value);
}

fn first(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let shown = session.table().first(|key, record| pair(key, record, reply));
    or_null(shown, reply)
}

fn last(session: &mut Session, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let shown = session.table().last(|key, record| pair(key, record, reply));
    or_null(shown, reply)
}

fn next(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let shown = session.table().next(args.at(2), |key, record| pair(key, record, reply));
    or_null(shown, reply)
}

fn previous(session: &mut Session, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let shown = session.table().previous(args.at(2), |key, record| pair(key, record, reply));
    or_null(shown, reply)
}

fn or_null(shown: Result<Option<()>, ReadError>, reply: &mut ReplyBuffer) -> CommandResult {
    if shown.map_err(not_ordered)?.is_none() {
        reply.null();
    }
    Ok(())
}

fn not_ordered(error: ReadError) -> Failure {
    Failure::Other(match error {
        // Reword this error, whose own text recommends a method of the Rust API.
        ReadError::NotSorted(kind) => format!(
            "WRONGTYPE the keys of the table are not sorted (kind={kind}); run TOMBOLO CREATE \
             name KIND ordered_set, and SELECT that table"
        ),
        error => format!("WRONGTYPE {error}"),
    })
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;

    use super::{DEFAULT_LIMIT, is_empty, parse};
    use crate::resp::commands::entry::with_args;

    #[test]
    fn ends_and_options_are_parsed() {
        with_args("tombolo range [a (b REV limit 5", |args| {
            let range = parse(args).unwrap();
            assert_eq!(range.from, Bound::Included(b"a".to_vec()));
            assert_eq!(range.to, Bound::Excluded(b"b".to_vec()));
            assert_eq!((range.back, range.limit), (true, 5));
        });
        with_args("tombolo range - +", |args| {
            let range = parse(args).unwrap();
            assert_eq!((range.from, range.to), (Bound::Unbounded, Bound::Unbounded));
            assert_eq!((range.back, range.limit), (false, DEFAULT_LIMIT));
        });
    }

    #[test]
    fn ranges_that_cannot_contain_a_key_are_empty() {
        let empty = |line| with_args(line, |args| is_empty(&parse(args).unwrap()));
        for line in ["tombolo range [b [a", "tombolo range (a (a", "tombolo range [a (a"] {
            assert!(empty(line), "{line}");
        }
        for line in ["tombolo range [a [a", "tombolo range - (a", "tombolo range (b +"] {
            assert!(!empty(line), "{line}");
        }
    }

    #[test]
    fn wrong_arguments_are_refused() {
        let cases = [
            ("tombolo range a [b", "[key to include"),
            ("tombolo range + -", "the lower bound of a range must come first"),
            ("tombolo range - + limit", "LIMIT must be a number"),
            ("tombolo range - + limit x", "LIMIT must be a number"),
            ("tombolo range - + limit -1", "LIMIT must be a number"),
            ("tombolo range - + foo", "REV or LIMIT count"),
        ];
        for (line, part) in cases {
            let refusal = with_args(line, |args| parse(args).err().unwrap().to_string());
            assert!(refusal.contains(part), "{line}: {refusal}");
        }
    }
}
