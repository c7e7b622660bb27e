//! The commands that consume streams: `XREAD`, and everything about consumer groups.
//!
//! A consumer group delivers each entry to one of its consumers. For example,
//! `XREADGROUP GROUP g alice STREAMS s >` gives the next entry to `alice`. The entry is then
//! *pending* until `XACK` acknowledges it. If `alice` crashes, another consumer takes the entry
//! over with `XCLAIM` or `XAUTOCLAIM`. All of these commands change the group, so the leader runs
//! them.
//!
//! `XREAD` changes nothing, and runs on the client's node. With the option `BLOCK`, both read
//! commands may wait; [`parse_read_wait`] tells the server for what.
//!
//! The entries of these commands for the command table are in the parent module.

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use tombolo_data::{
    ClaimResult, CollectionType, PendingEntry, Stream, StreamEntry, StreamId, StreamMut,
    Transaction, TransactionError,
};

use super::{
    MAX_QUOTED_NAME_LEN, announce_if_new, count_limit, is_keyword, no_group, no_key_or_group,
    or_missing, parse_bound, parse_id, parse_range, parse_start, write_all, write_entry, write_id,
    wrong_options,
};
use crate::commands::arguments::parse_integer;
use crate::commands::blocking::BlockingResult;
use crate::commands::expiry::millis;
use crate::protocol::{Args, Command, Failure, Protocol, ReplyBuffer, parse_i64, quoted};
use crate::spec::{ClaimWait, CommandResult, Executed, Wait};

/// The longest timeout of `BLOCK`, in milliseconds. Redis adds it to the current time, and the sum
/// must fit into an `i64`.
const MAX_BLOCK_MILLIS: i64 = i64::MAX - (1 << 41);

/// The options of XREAD and XREADGROUP.
#[derive(Default)]
struct ReadOptions<'a> {
    count: i64,
    /// The milliseconds after BLOCK.
    block: Option<u64>,
    /// The names of the group and the consumer of an `XREADGROUP`. `None` for `XREAD`.
    reader: Option<[&'a [u8]; 2]>,
    skips_acknowledgement: bool,
    /// The milliseconds after `CLAIM`: a pending entry that has been idle for so long is delivered
    /// again.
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

    /// Calls `read` with the key and the id of each stream, and assembles the reply. `read` writes
    /// the stream's entries and returns their number, or returns `None` to leave the stream out.
    fn read_each(
        &self,
        args: Args<'_>,
        reply: &mut ReplyBuffer,
        mut read: impl FnMut(&[u8], &[u8], &mut ReplyBuffer) -> Result<Option<usize>, Failure>,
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

/// Returns the consumer group of an `XREADGROUP`. Blocked clients of one group compete for the same
/// entries, so the group's name is also the name of the queue in which they wait.
pub(super) fn read_group_name(args: Args<'_>) -> &[u8] {
    ReadOptions::parse(args).ok().and_then(|options| options.reader).map_or(&[], |[group, _]| group)
}

/// Returns the number of arguments that an option before `STREAMS` takes, including its name.
fn option_arg_count(option: &[u8]) -> Option<usize> {
    let options = [("group", 3), ("count", 2), ("block", 2), ("claim", 2), ("noack", 1)];
    options.into_iter().find(|(name, _)| is_keyword(option, name)).map(|(_, arg_count)| arg_count)
}

/// Returns the positions of the keys in `key … id …`, which begins at position `first`. The range
/// is empty if the numbers of keys and of ids cannot be equal.
fn keys_from(args: Args<'_>, first: usize) -> Range<usize> {
    let arg_count = args.len() - first;
    if arg_count.is_multiple_of(2) { first..first + arg_count / 2 } else { 0..0 }
}

/// Returns the positions of the keys. This skips the options one by one instead of searching for
/// `STREAMS`, because a group or a consumer may have that name.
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
    reply: &mut ReplyBuffer,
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

/// Parses the id of an `XREADGROUP`. An id requests the consumer's pending entries after that id.
/// `>` requests new entries, and is returned as `StreamId::MAX`.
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
    reply: &mut ReplyBuffer,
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

/// Writes an entry for `XREADGROUP … CLAIM`, followed by its idle time in milliseconds and its
/// number of earlier deliveries.
fn write_with_delivery(reply: &mut ReplyBuffer, entry: StreamEntry<'_>, numbers: [u64; 2]) {
    reply.array(4);
    write_id(reply, entry.id);
    reply.array(entry.fields().count());
    entry.fields().for_each(|arg| reply.bulk(arg));
    numbers.into_iter().for_each(|number| reply.unsigned(number));
}

/// Writes a pending entry. If the stream no longer has the entry, its fields are null.
fn write_again(reply: &mut ReplyBuffer, id: StreamId, entry: Option<StreamEntry<'_>>) {
    if let Some(entry) = entry {
        return write_entry(reply, entry);
    }
    reply.array(2);
    write_id(reply, id);
    reply.null_array();
}

/// Returns what an `XREAD` or `XREADGROUP` waits for, or `None` without the option `BLOCK`.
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

/// Rewrites an `XREAD` that is about to block, with each stream's current last id in place of `$`.
/// Otherwise each attempt would skip the entries that have arrived since. As in Redis, `+` is not
/// replaced.
fn pin(txn: &mut Transaction<'_>, args: Args<'_>) -> Command {
    let keys = read_key_positions(args);
    let mut command: Command = args.from(0).take(keys.end).collect();
    for (key, id) in keys_with_ids(args, keys) {
        // Ignore an error here. The next attempt reports it.
        match txn.stream(key) {
            Ok(stream) if id == b"$" => command.push(stream.last_id().to_string().as_bytes()),
            _ => command.push(id),
        }
    }
    command
}

/// Returns the stream under `key` with all entries that this node has. `Transaction::stream` may
/// show fewer: while a large sync is still arriving, it hides entries from readers, because earlier
/// entries may still be missing.
fn unfiltered_stream(txn: &mut Transaction<'_>, key: &[u8]) -> Option<Stream> {
    txn.elements(key, CollectionType::Stream).ok().map(Stream::from)
}

/// Returns true if a blocked `XREAD` has an entry after its id. As in Redis, the command keeps
/// waiting if a key has another type.
fn has_entries(txn: &mut Transaction<'_>, args: Args<'_>, keys: Range<usize>) -> bool {
    keys_with_ids(args, keys).any(|(key, id)| {
        let Some(stream) = unfiltered_stream(txn, key) else { return false };
        parse_read_id(&stream, id).is_ok_and(|id| stream.last().is_some_and(|last| last.id > id))
    })
}

/// Returns true if a blocked `XREADGROUP` should be tried again, because there is a new entry to
/// deliver. Also returns true if its stream or group is gone, so that the command runs and replies
/// with the error.
fn may_deliver(txn: &mut Transaction<'_>, args: Args<'_>, keys: Range<usize>) -> bool {
    let Ok(ReadOptions { reader: Some([name, _]), .. }) = ReadOptions::parse(args) else {
        return true;
    };
    keys_with_ids(args, keys).any(|(key, _)| {
        let Some(stream) = unfiltered_stream(txn, key) else { return true };
        stream.group(name).is_none_or(|group| group.next_id().is_some())
    })
}

/// Returns the earliest time at which a pending entry will have been idle long enough for
/// `XREADGROUP … CLAIM` to take it; see [`ClaimWait::next_idle`].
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

// ---- XGROUP -------------------------------------------------------------------------------------

/// Parses the options of CREATE and SETID. Returns ENTRIESREAD, and true for MKSTREAM.
fn parse_xgroup_options(args: Args<'_>) -> Result<(Option<u64>, bool), Failure> {
    let mut read = None;
    let mut creates = false;
    let mut remaining = args.from(5);
    while let Some(arg) = remaining.next() {
        if is_keyword(arg, "mkstream") && is_keyword(args.at(1), "create") {
            creates = true;
            continue;
        }
        let count = remaining.next().filter(|_| is_keyword(arg, "entriesread"));
        let count = parse_integer(count.ok_or_else(|| wrong_options(args))?)?;
        if count < -1 {
            return Err(Failure::other("ERR value for ENTRIESREAD must be positive or -1"));
        }
        read = u64::try_from(count).ok();
    }
    Ok((read, creates))
}

/// Opens the stream of an `XGROUP` subcommand for writing. The stream must exist unless `creates`
/// is set (`MKSTREAM`).
fn open_stream<'t, 'a>(
    txn: &'t mut Transaction<'a>,
    args: Args<'t>,
    creates: bool,
) -> Result<StreamMut<'t, 'a>, Failure> {
    Some(txn.stream_mut(args.at(2))?).filter(|stream| creates || stream.exists()).ok_or_else(|| {
        Failure::other(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may \
             want to use the MKSTREAM option to create an empty stream automatically.",
        )
    })
}

pub(super) fn xgroup_create(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let (read, creates) = parse_xgroup_options(args)?;
    let mut stream = open_stream(txn, args, creates)?;
    if args.len() > 8 {
        return Err(wrong_options(args));
    }
    let after = match args.at(4) {
        b"$" => stream.stream()?.last_id(),
        id => parse_id(id)?,
    };
    let added = stream.stream()?.entries_added();
    let read = read.map(|read| read.min(added));
    if !stream.create_group(args.at(3), after, read)? {
        return Err(Failure::other("BUSYGROUP Consumer Group name already exists"));
    }
    txn.announce(b't', "xgroup-create", args.at(2));
    reply.ok();
    Ok(())
}

pub(super) fn xgroup_setid(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let (read, _) = parse_xgroup_options(args)?;
    let mut stream = open_stream(txn, args, false)?;
    let mut group = stream.group_mut(args.at(3)).map_err(or_missing(|| no_group(args)))?;
    if args.len() > 7 {
        return Err(wrong_options(args));
    }
    let after = match args.at(4) {
        b"$" => group.stream()?.last_id(),
        id => parse_bound(id, 0)?,
    };
    let added = group.stream()?.entries_added();
    group.move_to(after, read.map(|read| read.min(added)))?;
    txn.announce(b't', "xgroup-setid", args.at(2));
    reply.ok();
    Ok(())
}

pub(super) fn xgroup_destroy(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let was_there = open_stream(txn, args, false)?.destroy_group(args.at(3))?;
    if was_there {
        txn.announce(b't', "xgroup-destroy", args.at(2));
    }
    reply.integer(was_there.into());
    Ok(())
}

pub(super) fn xgroup_createconsumer(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let mut stream = open_stream(txn, args, false)?;
    let mut group = stream.group_mut(args.at(3)).map_err(or_missing(|| no_group(args)))?;
    let is_new = group.create_consumer(args.at(4))?;
    if is_new {
        txn.announce(b't', "xgroup-createconsumer", args.at(2));
    }
    reply.integer(is_new.into());
    Ok(())
}

pub(super) fn xgroup_delconsumer(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let mut stream = open_stream(txn, args, false)?;
    let mut group = stream.group_mut(args.at(3)).map_err(or_missing(|| no_group(args)))?;
    let ended = group.remove_consumer(args.at(4))?;
    if ended.is_some() {
        txn.announce(b't', "xgroup-delconsumer", args.at(2));
    }
    reply.count(ended.unwrap_or(0));
    Ok(())
}

// ---- Pending entries: XACK, XNACK, XPENDING, XCLAIM and XAUTOCLAIM ------------------------------

/// Default and maximum of the COUNT of XAUTOCLAIM, as in Redis.
const DEFAULT_AUTOCLAIM_COUNT: i64 = 100;
const MAX_AUTOCLAIM_COUNT: i64 = i64::MAX / 16;

pub(super) fn xack(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let mut stream = txn.stream_mut(args.at(1))?;
    let mut acknowledged = 0;
    match stream.group_mut(args.at(2)) {
        Ok(mut group) => {
            for id in args.from(3) {
                acknowledged += usize::from(group.acknowledge(parse_id(id)?)?);
            }
        }
        Err(TransactionError::NoGroup) => {}
        Err(error) => return Err(error.into()),
    }
    reply.count(acknowledged);
    Ok(())
}

/// The arguments of `XNACK` that follow its mode.
#[derive(Default)]
struct XnackOptions {
    ids: Vec<StreamId>,
    deliveries: Option<u64>,
    is_forced: bool,
}

impl XnackOptions {
    fn parse(args: Args<'_>) -> Result<XnackOptions, Failure> {
        let mut release = XnackOptions::default();
        let mut remaining = args.from(4);
        while let Some(arg) = remaining.next() {
            if is_keyword(arg, "force") {
                release.is_forced = true;
                continue;
            }
            match remaining.next() {
                Some(count) if is_keyword(arg, "ids") => {
                    let count = parse_i64(count).filter(|count| *count > 0);
                    let count = count
                        .ok_or_else(|| Failure::other("ERR numids must be a positive integer"))?;
                    if count as usize > remaining.len() {
                        return Err(Failure::other("ERR number of IDs doesn't match numids"));
                    }
                    release.ids = remaining
                        .by_ref()
                        .take(count as usize)
                        .map(parse_id)
                        .collect::<Result<_, _>>()?;
                }
                Some(count) if is_keyword(arg, "retrycount") => {
                    let refusal = |_| Failure::other("ERR Invalid RETRYCOUNT value, must be >= 0");
                    release.deliveries = Some(parse_integer(count)?.try_into().map_err(refusal)?);
                }
                _ => {
                    let arg = quoted(arg, MAX_QUOTED_NAME_LEN);
                    return Err(Failure::Other(format!("ERR Unrecognized XNACK option '{arg}'")));
                }
            }
        }
        if release.ids.is_empty() {
            return Err(Failure::other("ERR syntax error, expected IDS keyword"));
        }
        Ok(release)
    }
}

pub(super) fn xnack(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let [key, name] = [1, 2].map(|index| args.at(index));
    let mut opened = txn.stream_mut(key)?;
    let mut group = opened.group_mut(name).map_err(or_missing(|| no_key_or_group(key, name)))?;
    let counted: fn(u64) -> u64 = match args.at(3).to_ascii_lowercase().as_slice() {
        b"silent" => |deliveries| deliveries.saturating_sub(1),
        b"fail" => |deliveries| deliveries,
        b"fatal" => |_| PendingEntry::MAX_DELIVERIES,
        _ => return Err(Failure::other("ERR mode must be SILENT, FAIL, or FATAL")),
    };
    let XnackOptions { ids, deliveries, is_forced } = XnackOptions::parse(args)?;
    let mut released = 0;
    for id in ids {
        let forced = (is_forced && group.entry(id, |_| ())?.is_some()).then_some(0);
        if let Some(before) = group.last_delivery(id, |it| it.deliveries)?.or(forced) {
            group.set_pending(PendingEntry::released(id, deliveries.unwrap_or(counted(before))))?;
            released += 1;
        }
    }
    reply.count(released);
    Ok(())
}

/// The pending entries that XPENDING lists.
struct XpendingFilter<'a> {
    idle: u64,
    count: usize,
    ids: RangeInclusive<StreamId>,
    consumer: Option<&'a [u8]>,
}

impl<'a> XpendingFilter<'a> {
    fn parse(args: Args<'a>) -> Result<XpendingFilter<'a>, Failure> {
        if !(6..=9).contains(&args.len()) {
            return Err(Failure::Syntax);
        }
        let idle = is_keyword(args.at(3), "idle").then(|| parse_integer(args.at(4))).transpose()?;
        let start = if idle.is_some() { 5 } else { 3 };
        let count = parse_integer(args.get(start + 2).ok_or(Failure::Syntax)?)?;
        Ok(XpendingFilter {
            idle: idle.map_or(0, at_least_0),
            count: usize::try_from(count).unwrap_or(0),
            ids: parse_range(args.at(start), args.at(start + 1))?,
            consumer: args.get(start + 3),
        })
    }

    fn write<'p>(
        &self,
        all: impl Iterator<Item = PendingEntry<'p>>,
        now: u64,
        reply: &mut ReplyBuffer,
    ) {
        let idle = all.filter(|pending| pending.is_idle(now, self.idle));
        write_all(reply, idle.take(self.count), |reply, pending| {
            reply.array(4);
            write_id(reply, pending.id);
            reply.bulk(pending.consumer);
            let idle = now.saturating_sub(pending.delivered).cast_signed();
            reply.integer(if pending.is_released() { -1 } else { idle });
            reply.unsigned(pending.deliveries);
        });
    }
}

fn at_least_0(number: i64) -> u64 {
    number.max(0).cast_unsigned()
}

pub(super) fn xpending(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let filter = (args.len() > 3).then(|| XpendingFilter::parse(args)).transpose()?;
    let stream = txn.stream(args.at(1))?;
    let group = stream.group(args.at(2)).ok_or_else(|| no_key_or_group(args.at(1), args.at(2)))?;
    let now = millis(txn.now());
    match &filter {
        None => write_pending_summary(&group, reply),
        Some(filter @ XpendingFilter { consumer: Some(consumer), ids, .. }) => {
            filter.write(group.pending_of(consumer, ids.clone()), now, reply);
        }
        Some(filter) => filter.write(group.pending(filter.ids.clone()), now, reply),
    }
    Ok(())
}

fn write_pending_summary(group: &tombolo_data::Group<'_>, reply: &mut ReplyBuffer) {
    let first = group.pending(StreamId::MIN..=StreamId::MAX).next();
    reply.array(4);
    reply.count(group.pending_count());
    for end in [first, group.last_pending()] {
        reply.or_null(end.map(|pending| pending.id), write_id);
    }
    if first.is_none() {
        return reply.null_array();
    }
    let counts = group.consumers().map(|it| (it.name, group.pending_count_of(it.name)));
    write_all(reply, counts.filter(|(_, count)| *count > 0), |reply, (name, count)| {
        reply.array(2);
        reply.bulk(name);
        reply.text(&count.to_string());
    });
}

/// Parses a numeric argument of `XCLAIM` or `XAUTOCLAIM`. `what` names the argument in the error.
fn parse_number(args: Args<'_>, text: &[u8], what: &str) -> Result<i64, Failure> {
    parse_i64(text).ok_or_else(|| {
        let command = args.name().to_ascii_uppercase();
        Failure::Other(format!("ERR Invalid {what} argument for {command}"))
    })
}

/// The options of XCLAIM.
#[derive(Default)]
struct XclaimOptions {
    /// The time of the delivery, in milliseconds since the Unix epoch.
    delivered: u64,
    deliveries: Option<u64>,
    is_forced: bool,
    shows_only_ids: bool,
    last: StreamId,
}

impl XclaimOptions {
    fn parse(args: Args<'_>, from: usize, now: u64) -> Result<XclaimOptions, Failure> {
        let mut claim = XclaimOptions::default();
        let mut time = now.cast_signed();
        let mut remaining = args.from(from);
        while let Some(arg) = remaining.next() {
            let unknown = || {
                Failure::Other(format!(
                    "ERR Unrecognized XCLAIM option '{}'",
                    quoted(arg, MAX_QUOTED_NAME_LEN)
                ))
            };
            let mut number = |what| parse_number(args, remaining.next().ok_or_else(unknown)?, what);
            match arg.to_ascii_lowercase().as_slice() {
                b"force" => claim.is_forced = true,
                b"justid" => claim.shows_only_ids = true,
                b"idle" => time = now.cast_signed().saturating_sub(number("IDLE option")?),
                b"time" => time = number("TIME option")?,
                b"retrycount" => claim.deliveries = number("RETRYCOUNT option")?.try_into().ok(),
                b"lastid" => claim.last = parse_id(remaining.next().ok_or_else(unknown)?)?,
                _ => return Err(unknown()),
            }
        }
        // As in Redis, a time that is negative or in the future is not an error, because the
        // client's clock may be wrong. The current time is used instead.
        claim.delivered = u64::try_from(time).unwrap_or(now).min(now);
        Ok(claim)
    }
}

fn write_claimed(reply: &mut ReplyBuffer, entry: StreamEntry<'_>, shows_only_ids: bool) {
    if shows_only_ids { write_id(reply, entry.id) } else { write_entry(reply, entry) }
}

pub(super) fn xclaim(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let [key, name, consumer] = [1, 2, 3].map(|index| args.at(index));
    announce_if_new(txn, [key, name, consumer]);
    let now = millis(txn.now());
    let mut opened = txn.stream_mut(key)?;
    let mut group = opened.group_mut(name).map_err(or_missing(|| no_key_or_group(key, name)))?;
    let idle = at_least_0(parse_number(args, args.at(4), "min-idle-time")?);
    let ids = args.from(5).map_while(|id| parse_id(id).ok());
    let claim = XclaimOptions::parse(args, 5 + ids.clone().count(), now)?;
    // Only the option LASTID can advance the group's last delivered id.
    if claim.last > StreamId::MIN {
        let progress =
            group.stream()?.group(name).map(|it| (it.last_delivered(), it.entries_read()));
        if let Some((_, read)) = progress.filter(|(last, _)| *last < claim.last) {
            group.move_to(claim.last, read)?;
        }
    }
    let start = reply.len();
    let mut claimed = 0;
    for id in ids {
        if group.entry(id, |_| ())?.is_none() {
            group.drop_missing(id)?;
            continue;
        }
        let before = match group.last_delivery(id, |it| (it.is_idle(now, idle), it.deliveries))? {
            Some((true, deliveries)) => deliveries,
            None if claim.is_forced => 1,
            _ => continue,
        };
        let counted = before.saturating_add((!claim.shows_only_ids).into());
        let deliveries = claim.deliveries.unwrap_or(counted);
        group.set_pending(PendingEntry { id, consumer, delivered: claim.delivered, deliveries })?;
        group.entry(id, |entry| write_claimed(reply, entry, claim.shows_only_ids))?;
        claimed += 1;
    }
    group.note_attempt(consumer, claimed > 0)?;
    reply.put_before(start, |reply| reply.array(claimed));
    Ok(())
}

pub(super) fn xautoclaim(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let [key, name, consumer] = [1, 2, 3].map(|index| args.at(index));
    announce_if_new(txn, [key, name, consumer]);
    let idle = at_least_0(parse_number(args, args.at(4), "min-idle-time")?);
    let from = parse_start(args.at(5))?;
    let mut count = DEFAULT_AUTOCLAIM_COUNT;
    let mut shows_only_ids = false;
    let mut remaining = args.from(6);
    while let Some(arg) = remaining.next() {
        if is_keyword(arg, "justid") {
            shows_only_ids = true;
            continue;
        }
        let number =
            remaining.next().filter(|_| is_keyword(arg, "count")).ok_or(Failure::Syntax)?;
        let number = parse_i64(number).filter(|count| (1..=MAX_AUTOCLAIM_COUNT).contains(count));
        count = number.ok_or_else(|| Failure::other("ERR COUNT must be > 0"))?;
    }
    let mut stream = txn.stream_mut(key)?;
    let mut group = stream.group_mut(name).map_err(or_missing(|| no_key_or_group(key, name)))?;
    let start = reply.len();
    let mut claimed = 0;
    let visit = |entry: StreamEntry<'_>| {
        write_claimed(reply, entry, shows_only_ids);
        claimed += 1;
    };
    let ClaimResult { next, missing } =
        group.claim_idle(consumer, (from, idle), count as usize, !shows_only_ids, visit)?;
    reply.put_before(start, |reply| {
        reply.array(3);
        write_id(reply, next);
        reply.array(claimed);
    });
    reply.each(missing, write_id);
    Ok(())
}
