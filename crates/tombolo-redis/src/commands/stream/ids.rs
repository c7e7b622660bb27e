//! Ids in arguments and replies, and the replies and errors that commands on streams share.

use std::ops::RangeInclusive;

use itoa::Buffer;
use tombolo_data::{Stream, StreamEntry, StreamId, Transaction, TransactionError};

pub(super) use crate::protocol::is_keyword;
use crate::protocol::{Args, Failure, Reply, quoted};

/// Maximum length of an id, as in Redis.
const MAX_ID_LEN: usize = 127;

/// Number of bytes of a name that an error shows.
pub(super) const MAX_QUOTED_NAME_LEN: usize = 1024;

fn parse_half(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text.trim_ascii_start()).ok()?.parse().ok()
}

/// Parses `ms-seq`, or `ms` alone, which gets `missing` as its second half.
fn parse_halves(text: &[u8], missing: u64) -> Result<StreamId, Failure> {
    let mut halves = text.splitn(2, |byte| *byte == b'-').map(parse_half);
    let both = halves.next().flatten().zip(halves.next().unwrap_or(Some(missing)));
    let id = both.filter(|_| text.len() <= MAX_ID_LEN).map(|(ms, seq)| StreamId { ms, seq });
    id.ok_or_else(|| Failure::other("ERR Invalid stream ID specified as stream command argument"))
}

/// Parses the id of an entry.
pub(super) fn parse_id(text: &[u8]) -> Result<StreamId, Failure> {
    parse_halves(text, 0)
}

/// Parses an id, or `-` and `+` for the lowest and the highest.
pub(super) fn parse_bound(text: &[u8], missing: u64) -> Result<StreamId, Failure> {
    match text {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        _ => parse_halves(text, missing),
    }
}

/// Parses the start of a range. A `(` excludes the id.
pub(super) fn parse_start(text: &[u8]) -> Result<StreamId, Failure> {
    let Some(excluded) = text.strip_prefix(b"(") else { return parse_bound(text, 0) };
    let start = parse_id(excluded)?.next();
    start.ok_or_else(|| Failure::other("ERR invalid start ID for the interval"))
}

/// Parses both ends of a range.
pub(super) fn parse_range(start: &[u8], end: &[u8]) -> Result<RangeInclusive<StreamId>, Failure> {
    let start = parse_start(start)?;
    let Some(excluded) = end.strip_prefix(b"(") else {
        return Ok(start..=parse_bound(end, u64::MAX)?);
    };
    let end = parse_halves(excluded, u64::MAX)?.previous();
    Ok(start..=end.ok_or_else(|| Failure::other("ERR invalid end ID for the interval"))?)
}

/// Returns the limit that a COUNT sets. As in Redis, 0 sets none.
pub(super) fn count_limit(count: i64) -> usize {
    usize::try_from(count).ok().filter(|count| *count > 0).unwrap_or(usize::MAX)
}

/// Returns the stream under `key`, which must exist.
pub(super) fn existing_stream(txn: &mut Transaction<'_>, key: &[u8]) -> Result<Stream, Failure> {
    Some(txn.stream(key)?).filter(Stream::exists).ok_or_else(|| Failure::other("ERR no such key"))
}

pub(super) fn write_id(reply: &mut Reply, id: StreamId) {
    let mut text = [0; 41];
    let mut length = 0;
    for part in [Buffer::new().format(id.ms), "-", Buffer::new().format(id.seq)] {
        text[length..][..part.len()].copy_from_slice(part.as_bytes());
        length += part.len();
    }
    reply.bulk(&text[..length]);
}

pub(super) fn write_entry(reply: &mut Reply, entry: StreamEntry<'_>) {
    reply.array(2);
    write_id(reply, entry.id);
    reply.array(entry.fields().count());
    entry.fields().for_each(|arg| reply.bulk(arg));
}

/// Writes an array of `items`, whose number is known only at the end.
pub(super) fn write_all<T>(
    reply: &mut Reply,
    items: impl Iterator<Item = T>,
    mut write: impl FnMut(&mut Reply, T),
) {
    let start = reply.len();
    let count = items.map(|item| write(reply, item)).fold(0, |count, ()| count + 1);
    reply.put_before(start, |reply| reply.array(count));
}

/// Returns the error for a missing stream or group.
pub(super) fn no_key_or_group(key: &[u8], group: &[u8]) -> Failure {
    let [key, group] = [key, group].map(|name| quoted(name, MAX_QUOTED_NAME_LEN));
    Failure::Other(format!("NOGROUP No such key '{key}' or consumer group '{group}'"))
}

/// Returns the error of a subcommand for a missing group.
pub(super) fn no_group(args: Args<'_>) -> Failure {
    let [key, group] = [2, 3].map(|index| quoted(args.at(index), MAX_QUOTED_NAME_LEN));
    Failure::Other(format!("NOGROUP No such consumer group '{group}' for key name '{key}'"))
}

/// Returns a conversion of errors that words a missing group by `missing`.
pub(super) fn or_missing(
    missing: impl FnOnce() -> Failure,
) -> impl FnOnce(TransactionError) -> Failure {
    |error| match error {
        TransactionError::NoGroup => missing(),
        other => other.into(),
    }
}

/// Returns the error for wrong options of a subcommand.
pub(super) fn wrong_options(args: Args<'_>) -> Failure {
    let subcommand = quoted(args.at(1), 128);
    let command = args.name().to_ascii_uppercase();
    Failure::Other(format!(
        "ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} \
         HELP."
    ))
}

/// Announces a consumer that the command is about to create.
pub(super) fn announce_if_new(txn: &mut Transaction<'_>, [key, group, consumer]: [&[u8]; 3]) {
    let lacks =
        |stream: Stream| stream.group(group).is_some_and(|it| it.consumer(consumer).is_none());
    if txn.is_announcing() && txn.stream(key).is_ok_and(lacks) {
        txn.announce(b't', "xgroup-createconsumer", key);
    }
}
