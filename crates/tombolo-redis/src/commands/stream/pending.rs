//! XACK, XPENDING, XCLAIM and XAUTOCLAIM: the entries that were delivered and not acknowledged.

use std::ops::RangeInclusive;

use tombolo_data::{Claimed, Group, Pending, StreamEntry, StreamId, Transaction, TransactionError};

use super::ids::{
    MAX_QUOTED_NAME_LEN, is_keyword, no_key_or_group, or_missing, parse_id, parse_range,
    parse_start,
};
use super::ids::{announce_if_new, write_all, write_entry, write_id};
use crate::{
    commands::{arguments::parse_integer, deadline::millis},
    protocol::{Args, Failure, Reply, parse_i64, quoted},
    spec::CommandResult,
};

/// Default and maximum of the COUNT of XAUTOCLAIM, as in Redis.
const DEFAULT_AUTOCLAIM_COUNT: i64 = 100;
const MAX_AUTOCLAIM_COUNT: i64 = i64::MAX / 16;

pub(super) fn xack(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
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

/// The arguments of XNACK behind its mode.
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

pub(super) fn xnack(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let [key, name] = [1, 2].map(|index| args.at(index));
    let mut opened = txn.stream_mut(key)?;
    let mut group = opened.group_mut(name).map_err(or_missing(|| no_key_or_group(key, name)))?;
    let counted: fn(u64) -> u64 = match args.at(3).to_ascii_lowercase().as_slice() {
        b"silent" => |deliveries| deliveries.saturating_sub(1),
        b"fail" => |deliveries| deliveries,
        b"fatal" => |_| Pending::MOST_DELIVERIES,
        _ => return Err(Failure::other("ERR mode must be SILENT, FAIL, or FATAL")),
    };
    let XnackOptions { ids, deliveries, is_forced } = XnackOptions::parse(args)?;
    let mut released = 0;
    for id in ids {
        let forced = (is_forced && group.entry(id, |_| ())?.is_some()).then_some(0);
        if let Some(before) = group.last_delivery(id, |it| it.deliveries)?.or(forced) {
            group.set_pending(Pending::released(id, deliveries.unwrap_or(counted(before))))?;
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

    fn write<'p>(&self, all: impl Iterator<Item = Pending<'p>>, now: u64, reply: &mut Reply) {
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
    reply: &mut Reply,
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

fn write_pending_summary(group: &Group<'_>, reply: &mut Reply) {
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

/// Parses a number of a claim. `what` names it in the error.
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
        // As in Redis, an impossible time is no error: the client's clock may be wrong.
        claim.delivered = u64::try_from(time).unwrap_or(now).min(now);
        Ok(claim)
    }
}

fn write_claimed(reply: &mut Reply, entry: StreamEntry<'_>, shows_only_ids: bool) {
    if shows_only_ids { write_id(reply, entry.id) } else { write_entry(reply, entry) }
}

pub(super) fn xclaim(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let [key, name, consumer] = [1, 2, 3].map(|index| args.at(index));
    announce_if_new(txn, [key, name, consumer]);
    let now = millis(txn.now());
    let mut opened = txn.stream_mut(key)?;
    let mut group = opened.group_mut(name).map_err(or_missing(|| no_key_or_group(key, name)))?;
    let idle = at_least_0(parse_number(args, args.at(4), "min-idle-time")?);
    let ids = args.from(5).map_while(|id| parse_id(id).ok());
    let claim = XclaimOptions::parse(args, 5 + ids.clone().count(), now)?;
    // Only the option LASTID can move the group.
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
        group.set_pending(Pending { id, consumer, delivered: claim.delivered, deliveries })?;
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
    reply: &mut Reply,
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
    let Claimed { next, missing } =
        group.claim_idle(consumer, (from, idle), count as usize, !shows_only_ids, visit)?;
    reply.put_before(start, |reply| {
        reply.array(3);
        write_id(reply, next);
        reply.array(claimed);
    });
    reply.each(missing, write_id);
    Ok(())
}
