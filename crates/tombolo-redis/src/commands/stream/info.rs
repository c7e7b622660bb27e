//! XINFO.

use tombolo_data::{Group, Remembering, StreamId, Transaction};

use super::ids::{
    count_limit, existing_stream, is_keyword, no_group, write_all, write_entry, write_id,
    wrong_options,
};
use crate::{
    commands::{arguments::parse_integer, deadline::millis},
    protocol::{Args, Reply},
    spec::CommandResult,
};

/// Default number of the entries that FULL lists, as in Redis.
const DEFAULT_XINFO_COUNT: usize = 10;

/// Number of entries in a node of Redis's tree. Clients expect the size of that tree.
const RADIX_NODE_ENTRIES: usize = 100;

pub(super) fn xinfo_stream(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let stream = existing_stream(txn, args.at(2))?;
    let listed = match args.len() {
        3 => None,
        4 if is_keyword(args.at(3), "full") => Some(DEFAULT_XINFO_COUNT),
        6 if is_keyword(args.at(3), "full") && is_keyword(args.at(4), "count") => {
            let count = parse_integer(args.at(5))?;
            Some(if count < 0 { DEFAULT_XINFO_COUNT } else { count_limit(count) })
        }
        _ => return Err(wrong_options(args)),
    };
    let first = stream.first();
    let nodes = stream.len().div_ceil(RADIX_NODE_ENTRIES);
    let remembering = stream.remembering();
    let [added, repeated] = stream.message_counts();
    // Clients from before Redis 8.6 refuse a reply with further fields.
    let has_producers = added > 0 || remembering != Remembering::default();
    reply.map(if listed.is_some() { 9 } else { 10 } + if has_producers { 6 } else { 0 });
    reply.field("length").count(stream.len());
    reply.field("radix-tree-keys").count(nodes);
    reply.field("radix-tree-nodes").count(nodes + 1);
    write_id(reply.field("last-generated-id"), stream.last_id());
    write_id(reply.field("max-deleted-entry-id"), stream.max_deleted_id());
    reply.field("entries-added").unsigned(stream.entries_added());
    write_id(reply.field("recorded-first-entry-id"), first.map_or(StreamId::MIN, |it| it.id));
    if has_producers {
        let [producers, messages] = stream.remembered(millis(txn.now()));
        reply.field("idmp-duration").unsigned(remembering.seconds);
        reply.field("idmp-maxsize").unsigned(remembering.messages);
        reply.field("pids-tracked").count(producers);
        reply.field("iids-tracked").count(messages);
        reply.field("iids-added").unsigned(added);
        reply.field("iids-duplicates").unsigned(repeated);
    }
    let Some(listed) = listed else {
        reply.field("groups").count(stream.groups().count());
        reply.field("first-entry").or_null(first, write_entry);
        reply.field("last-entry").or_null(stream.last(), write_entry);
        return Ok(());
    };
    let entries = stream.range(StreamId::MIN..=StreamId::MAX).take(listed);
    write_all(reply.field("entries"), entries, write_entry);
    write_all(reply.field("groups"), stream.groups(), |reply, it| write_full(reply, &it, listed));
    Ok(())
}

fn write_progress(reply: &mut Reply, group: &Group<'_>) {
    write_id(reply.field("last-delivered-id"), group.last_delivered());
    reply.field("entries-read").or_null(group.entries_read(), Reply::unsigned);
    reply.field("lag").or_null(group.lag(), Reply::integer);
}

/// Writes a group with its consumers, and the first `listed` pending entries of each.
fn write_full(reply: &mut Reply, group: &Group<'_>, listed: usize) {
    let all = || StreamId::MIN..=StreamId::MAX;
    let owned: usize = group.consumers().map(|it| group.pending_count_of(it.name)).sum();
    let released = group.pending_count().saturating_sub(owned);
    reply.map(7 + usize::from(released > 0));
    reply.field("name").bulk(group.name());
    write_progress(reply, group);
    reply.field("pel-count").count(group.pending_count());
    if released > 0 {
        reply.field("nacked-count").count(released);
    }
    write_all(reply.field("pending"), group.pending(all()).take(listed), |reply, pending| {
        reply.array(4);
        write_id(reply, pending.id);
        reply.bulk(pending.consumer);
        reply.unsigned(pending.delivered);
        reply.unsigned(pending.deliveries);
    });
    write_all(reply.field("consumers"), group.consumers(), |reply, consumer| {
        reply.map(5);
        reply.field("name").bulk(consumer.name);
        reply.field("seen-time").unsigned(consumer.seen);
        reply.field("active-time").integer(consumer.active.map_or(-1, u64::cast_signed));
        reply.field("pel-count").count(group.pending_count_of(consumer.name));
        let own = group.pending_of(consumer.name, all()).take(listed);
        write_all(reply.field("pending"), own, |reply, pending| {
            reply.array(3);
            write_id(reply, pending.id);
            reply.unsigned(pending.delivered);
            reply.unsigned(pending.deliveries);
        });
    });
}

pub(super) fn xinfo_groups(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let stream = existing_stream(txn, args.at(2))?;
    write_all(reply, stream.groups(), |reply, group| {
        reply.map(6);
        reply.field("name").bulk(group.name());
        reply.field("consumers").count(group.consumers().count());
        reply.field("pending").count(group.pending_count());
        write_progress(reply, &group);
    });
    Ok(())
}

pub(super) fn xinfo_consumers(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let stream = existing_stream(txn, args.at(2))?;
    let group = stream.group(args.at(3)).ok_or_else(|| no_group(args))?;
    let now = millis(txn.now());
    let since = |time: u64| now.saturating_sub(time).cast_signed();
    write_all(reply, group.consumers(), |reply, consumer| {
        reply.map(4);
        reply.field("name").bulk(consumer.name);
        reply.field("pending").count(group.pending_count_of(consumer.name));
        reply.field("idle").integer(since(consumer.seen));
        reply.field("inactive").integer(consumer.active.map_or(-1, since));
    });
    Ok(())
}
