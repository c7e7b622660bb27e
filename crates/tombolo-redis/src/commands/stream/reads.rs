//! XREAD and XREADGROUP, and what they wait for.

use std::{ops::Range, time::Duration};

use tombolo_data::{CollectionType, Stream, StreamEntry, StreamId, Transaction};

use super::ids::{
    announce_if_new, count_limit, is_keyword, no_key_or_group, or_missing, parse_id, write_entry,
    write_id,
};
use crate::{
    commands::{arguments::parse_integer, deadline::millis, waits::BlockingResult},
    protocol::{Args, Command, Failure, Protocol, Reply, parse_i64},
    spec::{ClaimWait, Executed, Wait},
};

/// The longest timeout in milliseconds. Redis adds it to the time, in an `i64`.
const MAX_BLOCK_MILLIS: i64 = i64::MAX - (1 << 41);

/// The options of XREAD and XREADGROUP.
#[derive(Default)]
struct ReadOptions<'a> {
    count: i64,
    /// The milliseconds after BLOCK.
    block: Option<u64>,
    /// The group and the consumer. `None` exactly for XREAD.
    reader: Option<[&'a [u8]; 2]>,
    skips_acknowledgement: bool,
    /// The milliseconds after CLAIM, from which on a pending entry is delivered again.
    idle: Option<u64>,
    /// Positions of the keys. As many ids follow them.
    keys: Range<usize>,
}

impl<'a> ReadOptions<'a> {
    fn parse(args: Args<'a>) -> Result<ReadOptions<'a>, Failure> {
        let has_group = is_keyword(args.at(0), "xreadgroup");
        let for_groups = |option: &str| {
            Failure::Other(format!(
                "ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."
            ))
        };
        let mut options = ReadOptions::default();
        let mut index = 1;
        loop {
            let arg = args.get(index).ok_or(Failure::Syntax)?;
            match (args.get(index + 1), args.get(index + 2)) {
                (Some(_), _) if is_keyword(arg, "streams") => break,
                (Some(time), _) if is_keyword(arg, "block") => {
                    options.block = Some(parse_timeout(time)?)
                }
                (Some(count), _) if is_keyword(arg, "count") => {
                    options.count = parse_integer(count)?
                }
                (Some(group), Some(consumer)) if is_keyword(arg, "group") => {
                    if !has_group {
                        return Err(for_groups("GROUP"));
                    }
                    options.reader = Some([group, consumer]);
                }
                (Some(_), _) if is_keyword(arg, "claim") && !has_group => {
                    return Err(for_groups("CLAIM"));
                }
                (Some(time), _) if is_keyword(arg, "claim") => {
                    options.idle = Some(parse_idle(time)?)
                }
                _ if is_keyword(arg, "noack") && has_group => options.skips_acknowledgement = true,
                _ if is_keyword(arg, "noack") => return Err(for_groups("NOACK")),
                _ => return Err(Failure::Syntax),
            }
            index += option_arg_count(arg).unwrap_or(1);
        }
        options.keys = keys_from(args, index + 1);
        if options.keys.is_empty() {
            let name = args.name();
            let ids = if has_group { "ID or '>'" } else { "ID, '+', or '$'" };
            return Err(Failure::Other(format!(
                "ERR Unbalanced '{name}' list of streams: for each stream key an {ids} must \
                 be specified."
            )));
        }
        if has_group && options.reader.is_none() {
            return Err(Failure::other("ERR Missing GROUP option for XREADGROUP"));
        }
        Ok(options)
    }

    /// Replies with the streams of which `read` writes something. It gets the key and the id of
    /// each, and returns the number of entries that it has written.
    fn read_each(
        &self,
        args: Args<'_>,
        reply: &mut Reply,
        mut read: impl FnMut(&[u8], &[u8], &mut Reply) -> Result<Option<usize>, Failure>,
    ) -> BlockingResult {
        let is_map = reply.protocol == Protocol::Resp3;
        let start = reply.len();
        let mut streams = 0;
        for (key, id) in keys_with_ids(args, self.keys.clone()) {
            let entries = reply.len();
            let Some(count) = read(key, id, reply)? else { continue };
            streams += 1;
            reply.put_before(entries, |reply| {
                if !is_map {
                    reply.array(2);
                }
                reply.bulk(key);
                reply.array(count);
            });
        }
        match streams {
            0 if self.block.is_some() => return Ok(Executed::WouldBlock),
            0 => reply.null_array(),
            _ if is_map => reply.put_before(start, |reply| reply.map(streams)),
            _ => reply.put_before(start, |reply| reply.array(streams)),
        }
        Ok(Executed::Replied)
    }
}

fn parse_timeout(text: &[u8]) -> Result<u64, Failure> {
    match parse_i64(text) {
        None => Err(Failure::other("ERR timeout is not an integer or out of range")),
        Some(..0) => Err(Failure::other("ERR timeout is negative")),
        Some(MAX_BLOCK_MILLIS..) => Err(Failure::other("ERR timeout is out of range")),
        Some(millis) => Ok(millis.cast_unsigned()),
    }
}

fn parse_idle(text: &[u8]) -> Result<u64, Failure> {
    match parse_i64(text) {
        None => Err(Failure::other("ERR min-idle-time is not an integer or out of range")),
        Some(..0) => Err(Failure::other("ERR min-idle-time must be a positive integer")),
        Some(millis) => Ok(millis.cast_unsigned()),
    }
}

/// Returns the group of XREADGROUP.
pub(super) fn read_group_name(args: Args<'_>) -> &[u8] {
    ReadOptions::parse(args).ok().and_then(|options| options.reader).map_or(&[], |[group, _]| group)
}

/// Returns the number of words of an option before STREAMS, with its arguments.
fn option_arg_count(option: &[u8]) -> Option<usize> {
    let options = [("group", 3), ("count", 2), ("block", 2), ("claim", 2), ("noack", 1)];
    options.into_iter().find(|(name, _)| is_keyword(option, name)).map(|(_, arg_count)| arg_count)
}

/// Returns the first half of the words from `first` on, or nothing if their number is odd.
fn keys_from(args: Args<'_>, first: usize) -> Range<usize> {
    let arg_count = args.len() - first;
    if arg_count.is_multiple_of(2) { first..first + arg_count / 2 } else { 0..0 }
}

/// Returns the positions of the keys. A group or a consumer may be named STREAMS, too.
pub(super) fn read_key_positions(args: Args<'_>) -> Range<usize> {
    let mut index = 1;
    while let Some(arg_count) = args.get(index).and_then(option_arg_count) {
        index += arg_count;
    }
    if args.get(index).is_some_and(|arg| is_keyword(arg, "streams")) {
        keys_from(args, index + 1)
    } else {
        0..0
    }
}

/// Returns each key with its id.
fn keys_with_ids(args: Args<'_>, keys: Range<usize>) -> impl Iterator<Item = (&[u8], &[u8])> {
    args.from(keys.start).zip(args.from(keys.end))
}

/// Returns the id after which XREAD begins.
fn parse_read_id(stream: &Stream, id: &[u8]) -> Result<StreamId, Failure> {
    match id {
        b"$" => Ok(stream.last_id()),
        b"+" => Ok(stream.last().and_then(|it| it.id.previous()).unwrap_or(stream.last_id())),
        b">" => Err(Failure::other(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> \
             <consumer> option.",
        )),
        _ => parse_id(id),
    }
}

pub(super) fn xread(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> BlockingResult {
    let options = ReadOptions::parse(args)?;
    options.read_each(args, reply, |key, id, reply| {
        let stream = txn.stream(key)?;
        let mut count = 0;
        for entry in stream.after(parse_read_id(&stream, id)?).take(count_limit(options.count)) {
            write_entry(reply, entry);
            count += 1;
        }
        Ok((count > 0).then_some(count))
    })
}

/// Returns the id after which XREADGROUP repeats pending entries. The highest stands for new ones.
fn parse_history(id: &[u8]) -> Result<StreamId, Failure> {
    match id {
        b">" => Ok(StreamId::MAX),
        [sign @ (b'$' | b'+')] => {
            let sign = char::from(*sign);
            Err(Failure::Other(format!(
                "ERR The {sign} ID is meaningless in the context of XREADGROUP: you want to read \
                 the history of this consumer by specifying a proper ID, or use the > ID to get \
                 new messages. The {sign} ID would just return an empty result set."
            )))
        }
        _ => parse_id(id),
    }
}

pub(super) fn xreadgroup(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> BlockingResult {
    let options = ReadOptions::parse(args)?;
    let [name, consumer] = options.reader.ok_or(Failure::Syntax)?;
    let count = count_limit(options.count);
    let now = millis(txn.now());
    options.read_each(args, reply, |key, id, reply| {
        announce_if_new(txn, [key, name, consumer]);
        let mut stream = txn.stream_mut(key)?;
        let mut group = stream.group_mut(name).map_err(or_missing(|| {
            let missing = no_key_or_group(key, name);
            Failure::Other(format!("{missing} in XREADGROUP with GROUP option"))
        }))?;
        let after = parse_history(id)?;
        if after == StreamId::MAX {
            let is_pending = !options.skips_acknowledgement;
            let count = match options.idle {
                None => group.deliver(consumer, count, is_pending, |it| write_entry(reply, it))?,
                Some(idle) => {
                    let claimed = group.deliver_idle(consumer, idle, count, |it, before| {
                        write_with_delivery(
                            reply,
                            it,
                            [now.saturating_sub(before.delivered), before.deliveries],
                        );
                    })?;
                    let visit = |it: StreamEntry<'_>| write_with_delivery(reply, it, [0, 0]);
                    claimed + group.deliver(consumer, count - claimed, is_pending, visit)?
                }
            };
            return Ok((count > 0).then_some(count));
        }
        let again =
            group.deliver_again(consumer, after, count, |id, it| write_again(reply, id, it));
        Ok(Some(again?))
    })
}

/// Writes an entry for CLAIM, with the time since its last delivery and the number of these.
fn write_with_delivery(reply: &mut Reply, entry: StreamEntry<'_>, numbers: [u64; 2]) {
    reply.array(4);
    write_id(reply, entry.id);
    reply.array(entry.fields().count());
    entry.fields().for_each(|arg| reply.bulk(arg));
    numbers.into_iter().for_each(|number| reply.unsigned(number));
}

/// Writes a pending entry, which may have been removed.
fn write_again(reply: &mut Reply, id: StreamId, entry: Option<StreamEntry<'_>>) {
    if let Some(entry) = entry {
        return write_entry(reply, entry);
    }
    reply.array(2);
    write_id(reply, id);
    reply.null_array();
}

pub(super) fn parse_read_wait(args: Args<'_>) -> Result<Option<Wait<'_>>, Failure> {
    let ReadOptions { block: Some(millis), reader, keys, idle, .. } = ReadOptions::parse(args)?
    else {
        return Ok(None);
    };
    Ok(Some(Wait {
        keys,
        // As in Redis, a timeout of 0 means waiting for ever.
        timeout: (millis > 0).then(|| Duration::from_millis(millis)),
        queue: reader.map(|[group, _]| group),
        claim: idle.map(|min_idle| ClaimWait { min_idle, next_idle }),
        may_succeed: if reader.is_some() { may_deliver } else { has_entries },
        pin: if reader.is_some() { None } else { Some(pin) },
    }))
}

/// Returns XREAD with the present ids in place of `$`. As in Redis, `+` stays the last entry.
fn pin(txn: &mut Transaction<'_>, args: Args<'_>) -> Command {
    let keys = read_key_positions(args);
    let mut command: Command = args.from(0).take(keys.end).collect();
    for (key, id) in keys_with_ids(args, keys) {
        // The next attempt reports an error.
        match txn.stream(key) {
            Ok(stream) if id == b"$" => command.push(stream.last_id().to_string().as_bytes()),
            _ => command.push(id),
        }
    }
    command
}

/// Returns the stream under `key`, with the entries that readers must not get yet.
fn unfiltered_stream(txn: &mut Transaction<'_>, key: &[u8]) -> Option<Stream> {
    txn.members(key, CollectionType::Stream).ok().map(Stream::from)
}

/// True if XREAD has a later entry. As in Redis, it goes on waiting for a key of another type.
fn has_entries(txn: &mut Transaction<'_>, args: Args<'_>, keys: Range<usize>) -> bool {
    keys_with_ids(args, keys).any(|(key, id)| {
        let Some(stream) = unfiltered_stream(txn, key) else { return false };
        parse_read_id(&stream, id).is_ok_and(|id| stream.last().is_some_and(|last| last.id > id))
    })
}

/// True if XREADGROUP has a new entry to deliver, or has lost a group and so has to fail.
fn may_deliver(txn: &mut Transaction<'_>, args: Args<'_>, keys: Range<usize>) -> bool {
    let Ok(ReadOptions { reader: Some([name, _]), .. }) = ReadOptions::parse(args) else {
        return true;
    };
    keys_with_ids(args, keys).any(|(key, _)| {
        let Some(stream) = unfiltered_stream(txn, key) else { return true };
        stream.group(name).is_none_or(|group| group.next_id().is_some())
    })
}

/// Implements [`ClaimWait::next_idle`].
fn next_idle(txn: &mut Transaction<'_>, args: Args<'_>) -> Option<u64> {
    let options = ReadOptions::parse(args).ok()?;
    let [name, _] = options.reader?;
    let min_idle = options.idle?;
    let mut earliest: Option<u64> = None;
    for (key, _) in keys_with_ids(args, options.keys) {
        let Some(stream) = unfiltered_stream(txn, key) else { continue };
        let Some(group) = stream.group(name) else { continue };
        for pending in group.pending(StreamId::MIN..=StreamId::MAX) {
            let is_released = pending.is_released();
            let idle_at = if is_released { 0 } else { pending.delivered.saturating_add(min_idle) };
            // A deleted entry stays pending, but CLAIM never delivers it.
            if earliest.is_none_or(|known| idle_at < known) && stream.get(pending.id).is_some() {
                earliest = Some(idle_at);
            }
        }
    }
    earliest
}
