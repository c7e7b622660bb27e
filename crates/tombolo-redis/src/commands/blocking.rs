//! Helpers for the blocking pops of lists and sorted sets, such as `BLPOP`.
//!
//! No function in this crate blocks. If `BLPOP jobs 5` finds no element, it returns
//! [`Executed::WouldBlock`]. The server then gets a [`Wait`] from the command's entry, which names
//! the keys to watch and the timeout, and runs the command again when an element may have arrived.
//! The functions here parse that `Wait` for each layout of arguments. `execute/wait_queues.rs`
//! decides the order among several blocked clients.

use std::ops::Range;
use std::time::Duration;

use tombolo_data::CollectionType::{self, List, SortedSet};
use tombolo_data::{Stream, StreamId, Transaction};

use super::arguments::parse_keys;
use crate::protocol::{Args, Failure, ReplyBuffer, parse_float};
use crate::spec::{BlockingCommand, EmptyReplyFn, Executed, ParseWait, Run, Wait};

/// Result of the function of a blocking command.
pub(super) type BlockingResult = Result<Executed, Failure>;

/// Builds the [`Run`] of a blocking command, for its entry in the command table. Other commands
/// have `Data(…)` in that place.
pub(super) const fn blocking(
    run: fn(&mut Transaction<'_>, Args<'_>, &mut ReplyBuffer) -> BlockingResult,
    parse_wait: ParseWait,
    empty_reply: EmptyReplyFn,
) -> Run {
    Run::Blocking(BlockingCommand { run, parse_wait, empty_reply })
}

/// Parses the keys and the timeout of a command with the arguments `key [key ...] timeout`, such as
/// `BLPOP`.
pub(super) fn wait_for_all_keys(args: Args<'_>) -> Result<Option<Wait<'_>>, Failure> {
    wait_for_element(1..args.len() - 1, args.at(args.len() - 1))
}

/// Parses the key and the timeout of a command with the arguments `source destination ... timeout`,
/// such as `BLMOVE`. The command waits only for its source.
pub(super) fn wait_for_source(args: Args<'_>) -> Result<Option<Wait<'_>>, Failure> {
    wait_for_element(1..2, args.at(args.len() - 1))
}

/// Parses the keys and the timeout of a command with the arguments
/// `timeout numkeys key [key ...] ...`, such as `BLMPOP`.
pub(super) fn wait_for_counted_keys(args: Args<'_>) -> Result<Option<Wait<'_>>, Failure> {
    wait_for_element(3..parse_keys(args, 2)?.1, args.at(1))
}

fn wait_for_element(keys: Range<usize>, seconds: &[u8]) -> Result<Option<Wait<'static>>, Failure> {
    let seconds = parse_float(seconds).filter(|seconds| *seconds < f64::INFINITY);
    let text = "ERR timeout is not a float or out of range";
    let seconds = seconds.ok_or_else(|| Failure::other(text))?;
    if seconds < 0.0 {
        return Err(Failure::other("ERR timeout is negative"));
    }
    // Redis counts milliseconds in an `i64`, and a longer timeout could overflow the deadline.
    if seconds * 1e3 >= i64::MAX as f64 {
        return Err(Failure::other("ERR timeout is out of range"));
    }
    let timeout = Duration::try_from_secs_f64(seconds).map_err(|_| Failure::other(text))?;
    // As in Redis, a timeout of 0 means waiting for ever.
    let timeout = Some(timeout).filter(|timeout| !timeout.is_zero());
    Ok(Some(Wait {
        keys,
        timeout,
        queue: Some(&[]),
        claim: None,
        may_succeed: has_elements,
        pin: None,
    }))
}

/// Returns true if one of the keys is a list or a sorted set. Such a key always has an element.
fn has_elements(txn: &mut Transaction<'_>, args: Args<'_>, mut keys: Range<usize>) -> bool {
    keys.any(|key| matches!(txn.type_of(args.at(key)), Some(Some(List | SortedSet))))
}

/// Counts the elements of `key` that its blocked clients could take, up to `max`. For a stream,
/// these are the entries that the consumer group with the name `queue` has not delivered yet.
pub(crate) fn count_available(
    txn: &mut Transaction<'_>,
    key: &[u8],
    queue: &[u8],
    max: usize,
) -> usize {
    let count = match txn.type_of(key).flatten() {
        Some(of @ (List | SortedSet)) => txn.read_elements(key, of, |it| it.len().min(max)),
        Some(CollectionType::Stream) => txn.elements(key, CollectionType::Stream).map(|records| {
            let stream = Stream::from(records);
            let next = stream.group(queue).and_then(|group| group.next_id());
            next.map_or(0, |id| stream.range(id..=StreamId::MAX).take(max).count())
        }),
        _ => Ok(0),
    };
    count.unwrap_or(0)
}
