//! DUMP and RESTORE: values in the format of Redis's data files, to move them between servers.
//!
//! RESTORE reads nothing back from the collection that it writes. So a long run of it can build the
//! collection's pages without the table's lock. Its option APPEND, which Redis lacks, lets
//! `tombolo import` send a large collection in pieces (`rdb/splitter.rs`).

use std::time::SystemTime;

use tombolo_data::{
    Consumer, HashMut, ListAppender, Pending, SetMut, SortedSetMut, StreamMut, Transaction,
};

use crate::{
    commands::deadline::{from_unix_millis, millis},
    protocol::{Args, Failure, Reply, parse_i64},
    rdb::{self, Item, StreamItem},
    spec::{CommandResult, Route},
};

/// Length of a collection's dump from which on RESTORE skips its short run, in bytes. That run
/// would probably be undone after some milliseconds.
const MIN_LONG_DUMP_BYTES: usize = 32 << 10;

pub(super) fn dump(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    let dump = txn.whole_value(args.at(1), |value| rdb::dump(&value));
    reply.bulk_or_null(dump.as_deref());
    Ok(())
}

/// Without REPLACE the key must be missing, which only the leader can guarantee. Streams are
/// written only by the leader.
pub(super) fn restore_route(args: Args<'_>) -> Route {
    let is_stream = || args.get(3).and_then(rdb::type_of_dump) == Some(rdb::Type::Stream);
    if args.has_option(4, "replace") && !is_stream() { Route::Write } else { Route::Leader }
}

pub(super) fn restore(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let options = RestoreOptions::parse(args)?;
    let key = args.at(1);
    let dump = args.at(3);
    // Check the key before decoding the payload, which may take long.
    if !options.replace && !options.append && txn.exists(key) {
        return Err(Failure::other("BUSYKEY Target key name already exists."));
    }
    let expires = options.expiry(args.at(2), txn.now())?;
    let of = rdb::type_of_dump(dump);
    let is_long = dump.len() >= MIN_LONG_DUMP_BYTES && of != Some(rdb::Type::String);
    if let Some(meter) = txn.meter().filter(|meter| is_long && !meter.is_proportional()) {
        meter.exhaust();
        txn.charge(0, 0)?;
    }
    if !options.append {
        txn.delete_stored(key)?;
    }
    restore_value(txn, key, dump, options.append)?;
    if expires.is_some() {
        txn.set_expiry(key, expires)?;
    }
    match of.filter(|_| options.append) {
        Some(rdb::Type::List) => txn.announce(b'l', "rpush", key),
        Some(rdb::Type::Set) => txn.announce(b's', "sadd", key),
        Some(rdb::Type::SortedSet) => txn.announce(b'z', "zadd", key),
        Some(rdb::Type::Hash) => txn.announce(b'h', "hset", key),
        Some(rdb::Type::Stream) => txn.announce(b't', "xadd", key),
        Some(rdb::Type::String) | None => {
            txn.announce(b'n', "new", key);
            txn.announce(b'g', "restore", key);
        }
    }
    reply.ok();
    Ok(())
}

/// Decodes a dump straight into the transaction, whose meter ends one with too many members. Unless
/// the command `appends`, the key must be missing.
fn restore_value(
    txn: &mut Transaction<'_>,
    key: &[u8],
    dump: &[u8],
    appends: bool,
) -> CommandResult {
    let now = millis(txn.now());
    // The collection is opened only once, because reading it again would copy it.
    let meter = txn.meter().cloned();
    let mut unopened = Some(txn);
    let mut open = None;
    rdb::decode(dump, meter.as_ref(), |item| {
        if let Some(txn) = unopened.take() {
            open = Some(match item {
                Item::String(_) if appends => {
                    return Err(Failure::other("ERR APPEND needs the dump of a collection"));
                }
                Item::String(value) => return Ok(txn.put(key, value, None)?),
                Item::Field(..) => RestoreTarget::Hash(txn.hash_mut(key)?),
                Item::Member(_) => RestoreTarget::Set(txn.set_mut(key)?),
                Item::Scored(..) => RestoreTarget::SortedSet(txn.sorted_set_mut(key)?),
                Item::Element(_) => RestoreTarget::List(txn.list_appender(key)?),
                Item::Stream(_) => RestoreTarget::Stream(txn.stream_mut(key)?),
            });
        }
        match (open.as_mut(), item) {
            (_, Item::Field(_, _, Some(expires))) if expires <= now => {}
            (Some(RestoreTarget::Hash(hash)), Item::Field(name, value, expires)) => {
                hash.append(name, value, expires.map(from_unix_millis))?;
            }
            (Some(RestoreTarget::Set(set)), Item::Member(name)) => set.append(name)?,
            (Some(RestoreTarget::SortedSet(set)), Item::Scored(name, score)) => {
                set.set(name, score)?
            }
            (Some(RestoreTarget::List(list)), Item::Element(value)) => list.push(value)?,
            (Some(RestoreTarget::Stream(stream)), Item::Stream(item)) => {
                write_to_stream(stream, item)?
            }
            _ => unreachable!("all items of a dump are of one kind"),
        }
        Ok(())
    })
}

fn write_to_stream(stream: &mut StreamMut<'_, '_>, item: StreamItem<'_>) -> CommandResult {
    match item {
        // The head follows the entries of every dump.
        StreamItem::Entry { id, fields } => stream.append(id, fields.iter().copied())?,
        StreamItem::Head { last, max_deleted, added } => {
            stream.set_last_id(last, Some(added), Some(max_deleted))?;
        }
        // The decoder refuses a dump that repeats a group. One that exists is being appended to.
        StreamItem::Group { name, last_delivered, read } => {
            stream.create_group(name, last_delivered, read)?;
        }
        // This one only stands for the released entries.
        StreamItem::Consumer { name: [], seen: 0, .. } => {}
        StreamItem::Consumer { group, name, seen, active } => {
            stream.group_mut(group)?.set_consumer(Consumer { name, seen, active })?;
        }
        StreamItem::Pending { group, consumer, id, delivered, deliveries } => {
            stream.group_mut(group)?.set_pending(Pending {
                id,
                consumer,
                delivered,
                deliveries,
            })?;
        }
        StreamItem::Producers(producers) => stream.restore_producers(producers)?,
    }
    Ok(())
}

/// The collection that RESTORE writes.
enum RestoreTarget<'t, 'a> {
    Hash(HashMut<'t, 'a>),
    Set(SetMut<'t, 'a>),
    SortedSet(SortedSetMut<'t, 'a>),
    List(ListAppender<'t, 'a>),
    Stream(StreamMut<'t, 'a>),
}

#[derive(Default)]
struct RestoreOptions {
    replace: bool,
    append: bool,
    /// True if the TTL argument is an absolute time (ABSTTL) and not a duration.
    is_absolute: bool,
}

impl RestoreOptions {
    /// The time at which the value expires, if it does.
    fn expiry(&self, ttl: &[u8], now: SystemTime) -> Result<Option<SystemTime>, Failure> {
        let ttl = parse_i64(ttl).ok_or(Failure::NotInteger)?;
        let ttl = u64::try_from(ttl)
            .map_err(|_| Failure::other("ERR Invalid TTL value, must be >= 0"))?;
        let expires = if self.is_absolute { ttl } else { millis(now).saturating_add(ttl) };
        Ok((ttl > 0).then(|| from_unix_millis(expires)))
    }

    fn parse(args: Args<'_>) -> Result<RestoreOptions, Failure> {
        let mut options = RestoreOptions::default();
        let mut remaining = args.from(4);
        while let Some(arg) = remaining.next() {
            let mut number = |name: &str, range: std::ops::RangeInclusive<i64>, limits: &str| {
                let number = remaining.next().ok_or(Failure::Syntax)?;
                let number = parse_i64(number).ok_or(Failure::NotInteger)?;
                let refusal = format!("ERR Invalid {name} value, must be {limits}");
                range.contains(&number).then_some(()).ok_or(Failure::Other(refusal))
            };
            match arg.to_ascii_lowercase().as_slice() {
                b"replace" if !options.append => options.replace = true,
                b"append" if !options.replace => options.append = true,
                b"absttl" => options.is_absolute = true,
                // IDLETIME and FREQ are validated but ignored: a restored key always counts as just
                // used.
                b"idletime" => number("IDLETIME", 0..=i64::MAX, ">= 0")?,
                b"freq" => number("FREQ", 0..=255, ">= 0 and <= 255")?,
                _ => return Err(Failure::Syntax),
            }
        }
        Ok(options)
    }
}
