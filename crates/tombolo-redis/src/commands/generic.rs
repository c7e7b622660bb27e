//! The commands on keys of any type, which Redis's manual calls "generic": deleting, renaming,
//! expiring, scanning, dumping and sorting.
//!
//! A transaction covers one table. So `MOVE`, and `COPY` with the option `DB`, have the route
//! [`Route::Transfer`], and the server executes them as a `DUMP`, a `RESTORE` and perhaps a `DEL`.
//! Their functions in this file only report the errors of these forms.

use std::cmp::Ordering;
use std::time::SystemTime;

use tombolo_data::{
    CollectionType, Consumer, Element, Elements, End, HashMut, ListAppender, PendingEntry, SetMut,
    SortedSetMut, StreamMut, Transaction, Value,
};

use super::arguments::{
    ExpireConditions, ExpiryUnit, from_unix_millis, millis, parse_database, parse_integer,
};
use super::collections::{ScanOptions, ScanPattern, begin_page, is_intset, is_listpack};
use crate::protocol::{Args, Failure, ReplyBuffer, parse_float, parse_i64};
use crate::rdb::{self, Item, StreamItem};
use crate::spec::Run::Data;
use crate::spec::{
    ALL, Access, BOTH, Category, CommandResult, FAST, Group, Keys, LEADER, NONE, ONE, READ, Route,
    Scope, Spec, StoreOptions, Transfer, WRITE, command,
};

/// ACL categories of SORT and SORT_RO.
const SORTING: &[Category] =
    &[Category::Set, Category::SortedSet, Category::List, Category::Dangerous];

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("del", -2, WRITE, ALL, "key [key ...]",
        "Deletes keys.", Data(del))
        .removes(),
    command("unlink", -2, WRITE | FAST, ALL, "key [key ...]",
        "Deletes keys, as DEL does.", Data(del))
        .removes(),
    command("exists", -2, READ | FAST, ALL, "key [key ...]",
        "Returns the number of the given keys that exist.", Data(exists))
        .reveals_no_content(),
    command("touch", -2, READ | FAST, ALL, "key [key ...]",
        "Returns the number of the given keys that exist, as EXISTS.", Data(exists))
        .reveals_no_content(),
    command("type", 2, READ | FAST, ONE, "key",
        "Returns the type of a value.", Data(type_of))
        .reveals_no_content(),
    command("rename", 3, WRITE, BOTH, "key newkey",
        "Renames a key.", Data(rename))
        .takes_elements().needs(Access::BOTH, Access::WRITE),
    command("renamenx", 3, WRITE | FAST | LEADER, BOTH, "key newkey",
        "Renames a key if the new name is free.", Data(renamenx))
        .takes_elements().needs(Access::BOTH, Access::WRITE),
    command("copy", -3, WRITE, BOTH, "source destination [DB destination-db] [REPLACE]",
        "Copies the value of a key to another key.", Data(copy))
        .needs(Access::READ, Access::WRITE).routed_by(copy_route).scope(copy_scope),
    command("move", 3, WRITE | FAST, ONE, "key db",
        "Moves a key to another database.", Data(move_key))
        .reveals_content().routed_by(move_route).scope(|_| Scope::All),
    command("dump", 2, READ, ONE, "key",
        "Serializes a value in the RDB format of Redis.", Data(dump)),
    command("restore", -4, WRITE, ONE,
        "key ttl serialized-value [REPLACE|APPEND] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
        "Creates a key from what DUMP returned.", Data(restore))
        .routed_by(restore_route).listed_in(&[Category::Keyspace, Category::Dangerous]),
    command("expire", -3, WRITE | FAST, ONE, "key seconds [NX|XX|GT|LT]",
        "Sets the TTL of a key in seconds.",
        Data(|txn, args, reply| expire(txn, args, reply, ExpiryUnit::Seconds))),
    command("pexpire", -3, WRITE | FAST, ONE, "key milliseconds [NX|XX|GT|LT]",
        "Sets the TTL of a key in milliseconds.",
        Data(|txn, args, reply| expire(txn, args, reply, ExpiryUnit::Millis))),
    command("expireat", -3, WRITE | FAST, ONE, "key unix-seconds [NX|XX|GT|LT]",
        "Sets the expiry time of a key in Unix seconds.",
        Data(|txn, args, reply| expire(txn, args, reply, ExpiryUnit::UnixSeconds))),
    command("pexpireat", -3, WRITE | FAST, ONE, "key unix-milliseconds [NX|XX|GT|LT]",
        "Sets the expiry time of a key in Unix milliseconds.",
        Data(|txn, args, reply| expire(txn, args, reply, ExpiryUnit::UnixMillis))),
    command("ttl", 2, READ | FAST, ONE, "key",
        "Returns the remaining TTL of a key in seconds.",
        Data(|txn, args, reply| ttl(txn, args, reply, ExpiryUnit::Seconds))),
    command("pttl", 2, READ | FAST, ONE, "key",
        "Returns the remaining TTL of a key in milliseconds.",
        Data(|txn, args, reply| ttl(txn, args, reply, ExpiryUnit::Millis))),
    command("expiretime", 2, READ | FAST, ONE, "key",
        "Returns the expiry time of a key in Unix seconds.",
        Data(|txn, args, reply| ttl(txn, args, reply, ExpiryUnit::UnixSeconds))),
    command("pexpiretime", 2, READ | FAST, ONE, "key",
        "Returns the expiry time of a key in Unix milliseconds.",
        Data(|txn, args, reply| ttl(txn, args, reply, ExpiryUnit::UnixMillis))),
    command("persist", 2, WRITE | FAST, ONE, "key",
        "Removes the expiry of a key.", Data(persist)),
    command("scan", -2, READ, NONE, "cursor [MATCH pattern] [COUNT count] [TYPE type]",
        "Iterates over the keys with a cursor.", Data(scan)),
    command("keys", 2, READ, NONE, "pattern",
        "Returns all keys that match a pattern.", Data(keys))
        .listed_in(&[Category::Keyspace, Category::Dangerous]),
    command("randomkey", 1, READ, NONE, "",
        "Returns a random key.", Data(randomkey)),
    command("sort", -2, WRITE, ONE,
        "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC|DESC] [ALPHA] \
         [STORE destination]",
        "Sorts the elements of a list, set or sorted set.", Data(sort))
        .stores(StoreOptions { from: 2, options: &["store"] })
        .needs_on_all(sort_access_to_all)
        .listed_in(SORTING),
    command("sort_ro", -2, READ, ONE,
        "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC|DESC] [ALPHA]",
        "Sorts the elements of a list, set or sorted set.", Data(sort_ro))
        .needs_on_all(sort_access_to_all).listed_in(SORTING),
    Spec::container("object", Group::Generic, "Inspects how a value is stored."),
    command("object|encoding", 3, READ, Keys(2, 2, 1), "key",
        "Returns the name that Redis would use for the encoding of a value.", Data(object_encoding))
        .reveals_no_content(),
    command("object|refcount", 3, READ, Keys(2, 2, 1), "key",
        "Always returns 1, because values are not shared.", Data(object_refcount))
        .reveals_no_content(),
    Spec::help("object|help", Group::Generic),
];

// ---- DEL, EXISTS, TYPE and OBJECT ---------------------------------------------------------------

fn del(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let mut deleted = 0;
    for key in args.from(1) {
        if txn.delete_owned(key)? {
            txn.announce(b'g', "del", key);
            deleted += 1;
        }
    }
    reply.integer(deleted);
    Ok(())
}

fn exists(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    // As in Redis, a key that is named twice counts twice.
    reply.count(args.from(1).filter(|key| txn.exists(key)).count());
    Ok(())
}

fn type_of(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let is_set = txn.has_sets() && txn.exists(args.at(1));
    reply.simple(if is_set { "set" } else { txn.value(args.at(1), type_name) });
    Ok(())
}

/// Returns Redis's name for the type of a value.
fn type_name(value: Value<'_>) -> &'static str {
    match value {
        Value::Missing => "none",
        Value::String(_) => "string",
        Value::Hash(_) => "hash",
        Value::Set(_) => "set",
        Value::SortedSet(_) => "zset",
        Value::List(_) => "list",
        Value::Stream(_) => "stream",
    }
}

/// `OBJECT ENCODING`. Tombolo has other encodings than Redis, but tools depend on Redis's names. So
/// the reply is the encoding that Redis would choose with its default settings.
fn object_encoding(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let name = txn.value(args.at(2), |value| {
        Some(match value {
            Value::Missing => return None,
            Value::String(text) if parse_i64(text.bytes()).is_some() => "int",
            // Redis keeps strings of up to 44 bytes in one allocation with their header.
            Value::String(text) if text.bytes().len() <= 44 => "embstr",
            Value::String(_) => "raw",
            Value::Hash(fields) if is_listpack(&fields) => "listpack",
            Value::Set(members) if is_intset(&members) => "intset",
            Value::Hash(_) | Value::Set(_) => "hashtable",
            Value::SortedSet(members) if is_listpack(&members) => "listpack",
            Value::SortedSet(_) => "skiplist",
            Value::List(_) => "quicklist",
            Value::Stream(_) => "stream",
        })
    });
    reply.bulk_or_null(name.map(str::as_bytes));
    Ok(())
}

fn object_refcount(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    match txn.exists(args.at(2)) {
        true => reply.integer(1),
        false => reply.null(),
    }
    Ok(())
}

// ---- RENAME, RENAMENX, COPY and MOVE ------------------------------------------------------------

fn rename(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if !txn.rename(args.at(1), args.at(2))? {
        return Err(no_such_key());
    }
    announce_rename(txn, args);
    reply.ok();
    Ok(())
}

fn renamenx(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if !txn.exists(args.at(1)) {
        return Err(no_such_key());
    }
    let moved = !txn.exists(args.at(2)) && txn.rename(args.at(1), args.at(2))?;
    if moved {
        announce_rename(txn, args);
    }
    reply.integer(moved.into());
    Ok(())
}

fn announce_rename(txn: &mut Transaction<'_>, args: Args<'_>) {
    if args.at(1) != args.at(2) {
        txn.announce(b'n', "new", args.at(2));
        txn.announce(b'g', "rename_from", args.at(1));
        txn.announce(b'g', "rename_to", args.at(2));
    }
}

fn no_such_key() -> Failure {
    Failure::other("ERR no such key")
}

/// Options of COPY.
#[derive(Default)]
struct CopyOptions {
    database: Option<u8>,
    replaces: bool,
}

impl CopyOptions {
    fn parse(args: Args<'_>) -> Result<CopyOptions, Failure> {
        let mut options = CopyOptions::default();
        let mut remaining = args.from(3);
        while let Some(arg) = remaining.next() {
            match arg.to_ascii_lowercase().as_slice() {
                b"replace" => options.replaces = true,
                b"db" => {
                    options.database =
                        Some(parse_database(remaining.next().ok_or(Failure::Syntax)?)?)
                }
                _ => return Err(Failure::Syntax),
            }
        }
        Ok(options)
    }
}

fn copy_route(args: Args<'_>) -> Route {
    let Ok(CopyOptions { database: Some(database), replaces }) = CopyOptions::parse(args) else {
        return Route::Leader;
    };
    Route::Transfer(Transfer { to: 2, database, replaces, moves: false })
}

fn copy_scope(args: Args<'_>) -> Scope {
    if args.has_option(3, "db") { Scope::All } else { Scope::Selected }
}

fn copy(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let CopyOptions { database, replaces } = CopyOptions::parse(args)?;
    // The server executes `COPY … DB` itself, so this option gets here only from a script.
    if database.is_some() {
        return Err(Failure::other(
            "ERR a script can use only one database; call COPY with DB outside of the script",
        ));
    }
    if args.at(1) == args.at(2) {
        return Err(Failure::other("ERR source and destination objects are the same"));
    }
    let copied = (replaces || !txn.exists(args.at(2))) && txn.copy(args.at(1), args.at(2))?;
    if copied {
        txn.announce(b'n', "new", args.at(2));
        txn.announce(b'g', "copy_to", args.at(2));
    }
    reply.integer(copied.into());
    Ok(())
}

fn move_route(args: Args<'_>) -> Route {
    let transfer = |database| Transfer { to: 1, database, replaces: false, moves: true };
    // If the number is invalid, route the command as a read. `move_key` then replies with the
    // error.
    parse_database(args.at(2)).map(transfer).map_or(Route::Read, Route::Transfer)
}

/// Always fails. The server executes a valid `MOVE` itself, so this runs only for an invalid
/// database number, or inside a script.
fn move_key(_: &mut Transaction<'_>, args: Args<'_>, _: &mut ReplyBuffer) -> CommandResult {
    parse_database(args.at(2))?;
    Err(Failure::NotInside("move"))
}

// ---- EXPIRE, TTL, their variants, and PERSIST ---------------------------------------------------

/// EXPIRE and its variants.
fn expire(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    kind: ExpiryUnit,
) -> CommandResult {
    let conditions = ExpireConditions::parse(args.from(3))?;
    let when = kind.resolve(parse_integer(args.at(2))?, txn.now());
    let when = when.ok_or_else(|| Failure::ExpireTime(args.name()))?;
    let is_changed =
        txn.expiry_of(args.at(1)).is_some_and(|current| conditions.are_met(when, current));
    if is_changed {
        // As in Redis, an expiry in the past deletes the key at once.
        txn.set_expiry(args.at(1), Some(from_unix_millis(when.try_into().unwrap_or(0))))?;
        txn.announce(b'g', "expire", args.at(1));
    }
    reply.integer(is_changed.into());
    Ok(())
}

fn persist(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let expires = txn.expiry_of(args.at(1)).flatten().is_some();
    if expires {
        txn.set_expiry(args.at(1), None)?;
        txn.announce(b'g', "persist", args.at(1));
    }
    reply.integer(expires.into());
    Ok(())
}

/// TTL and its variants.
fn ttl(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    kind: ExpiryUnit,
) -> CommandResult {
    reply.integer(match txn.expiry_of(args.at(1)) {
        // Redis replies -2 for a missing key, and -1 for a key without expiry.
        None => -2,
        Some(None) => -1,
        // Redis rounds the expiry of a key to the nearest second.
        Some(Some(when)) => kind.express(when, txn.now(), 500),
    });
    Ok(())
}

// ---- SCAN, KEYS and RANDOMKEY -------------------------------------------------------------------

fn scan(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let ScanOptions { cursor, pattern, count, wanted, .. } = ScanOptions::parse(args, None)?;
    let mut pattern = ScanPattern::new(txn, pattern);
    let mut keys = Vec::new();
    let next = txn.scan(cursor, count, |key| {
        if pattern.matches(key) {
            keys.push(key.to_vec());
        }
    });
    pattern.finish()?;
    if let Some(wanted) = wanted {
        keys.retain(|key| wanted.eq_ignore_ascii_case(txn.value(key, type_name).as_bytes()));
    }
    begin_page(next, keys.len(), reply);
    keys.iter().for_each(|key| reply.bulk(key));
    Ok(())
}

fn keys(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let start = reply.len();
    let mut pattern = ScanPattern::new(txn, Some(args.at(1)));
    let mut count = 0;
    txn.for_each_key(|key| {
        if pattern.matches(key) {
            reply.bulk(key);
            count += 1;
        }
    });
    pattern.finish()?;
    reply.put_before(start, |reply| reply.array(count));
    Ok(())
}

fn randomkey(txn: &mut Transaction<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.bulk_or_null(txn.random_key().as_deref());
    Ok(())
}

// ---- DUMP and RESTORE ---------------------------------------------------------------------------
//
// These move a value between servers, in the format of Redis's data files.
//
// RESTORE never reads the collection that it writes. So when a large RESTORE runs on a thread of
// its own, it can pack the elements into the store's format without the table's lock. Its option
// APPEND, which Redis lacks, lets `tombolo import` send a large collection in pieces
// (`rdb/splitter.rs`).

/// Size in bytes from which `RESTORE` does not even try to restore a collection on a thread that
/// serves other clients. Such an attempt would probably reach its work limit and be undone. The
/// command fails with `NeedsLongRun` at once, and is repeated on a thread that may block.
const MIN_LONG_DUMP_BYTES: usize = 32 << 10;

fn dump(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let dump = txn.entire_value(args.at(1), |value| rdb::dump(&value));
    reply.bulk_or_null(dump.as_deref());
    Ok(())
}

/// Decides whether a `RESTORE` needs the leader. Without `REPLACE` it does, because the key must be
/// missing, which only the leader can guarantee. The leader also runs every write to a stream.
fn restore_route(args: Args<'_>) -> Route {
    let is_stream = || args.get(3).and_then(rdb::type_of_dump) == Some(rdb::Type::Stream);
    if args.has_option(4, "replace") && !is_stream() { Route::Write } else { Route::Leader }
}

fn restore(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let options = RestoreOptions::parse(args)?;
    let key = args.at(1);
    let dump = args.at(3);
    // Check whether the key exists before decoding the payload, because decoding may take long.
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

/// Decodes a dump directly into the transaction. If the dump expands to too many elements, the
/// transaction's limit of work stops it. Unless `appends` is set, the caller must have deleted the
/// key.
fn restore_value(
    txn: &mut Transaction<'_>,
    key: &[u8],
    dump: &[u8],
    appends: bool,
) -> CommandResult {
    let now = millis(txn.now());
    // Get the transaction's handle for writing the collection only once, at the first item, which
    // tells the type. Getting a handle for each item would copy the collection.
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
        // No need to maintain the last id here: every dump has a `Head` item after its entries.
        StreamItem::Entry { id, fields } => stream.append(id, fields.iter().copied())?,
        StreamItem::Head { last, max_deleted, added } => {
            stream.set_last_id(last, Some(added), Some(max_deleted))?;
        }
        // The group may exist already, if an earlier `RESTORE … APPEND` has created it. That is no
        // error: the decoder itself rejects a dump that repeats a group.
        StreamItem::Group { name, last_delivered, read } => {
            stream.create_group(name, last_delivered, read)?;
        }
        // This is no real consumer, but the placeholder under which a dump lists the entries that
        // `XNACK` has released.
        StreamItem::Consumer { name: [], seen: 0, .. } => {}
        StreamItem::Consumer { group, name, seen, active } => {
            stream.group_mut(group)?.set_consumer(Consumer { name, seen, active })?;
        }
        StreamItem::Pending { group, consumer, id, delivered, deliveries } => {
            stream.group_mut(group)?.set_pending(PendingEntry {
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

// ---- SORT and SORT_RO ---------------------------------------------------------------------------

/// Maximum memory for the values that one request looks up in other keys, in bytes.
const MAX_SORT_LOOKUP_BYTES: usize = 64 << 20;

/// Options of SORT.
#[derive(Default)]
struct SortOptions<'a> {
    /// BY pattern of the keys whose values decide the order. A pattern without `*` turns sorting
    /// off.
    by: Option<&'a [u8]>,
    /// GET patterns of the keys whose values are returned instead of the elements.
    get: Vec<&'a [u8]>,
    /// Offset and count of LIMIT. A negative count means all remaining elements.
    limit: Option<(i64, i64)>,
    descending: bool,
    /// True if elements are compared as bytes and not as numbers (ALPHA).
    alphabetic: bool,
    store: Option<&'a [u8]>,
}

/// Looks up other keys for the `BY` and `GET` patterns of one `SORT`, and bounds the memory of the
/// results.
struct SortLookups<'t, 'a> {
    txn: &'t mut Transaction<'a>,
    /// Memory that the results take, in bytes.
    size: usize,
}

impl SortLookups<'_, '_> {
    /// Looks up the key that `pattern` names for an element, and counts the result against the
    /// memory limit.
    fn find(&mut self, pattern: &[u8], element: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
        self.txn.charge(pattern.len() as u64 / 8 + 2, element.len())?;
        let found = look_up(self.txn, pattern, element);
        self.size += size_of_val(&found) + found.as_ref().map_or(0, Vec::len);
        // A pattern may name the same large value for every element.
        if self.size > MAX_SORT_LOOKUP_BYTES {
            let text = format!(
                "ERR SORT would read more than {MAX_SORT_LOOKUP_BYTES} bytes from other keys; add \
                 a LIMIT, or use fewer patterns"
            );
            return Err(Failure::Other(text));
        }
        Ok(found)
    }
}

/// The sort key of an element.
enum SortWeight {
    Number(f64),
    /// A textual sort key. `None` stands for a missing value, which sorts first.
    Text(Option<Vec<u8>>),
}

impl SortWeight {
    fn compare(&self, other: &SortWeight) -> Ordering {
        match (self, other) {
            (SortWeight::Number(one), SortWeight::Number(other)) => {
                one.partial_cmp(other).unwrap_or(Ordering::Equal)
            }
            (SortWeight::Text(one), SortWeight::Text(other)) => one.cmp(other),
            // All weights of one request are numbers, or all are texts.
            _ => Ordering::Equal,
        }
    }
}

impl<'a> SortOptions<'a> {
    fn parse(args: Args<'a>) -> Result<SortOptions<'a>, Failure> {
        let mut options = SortOptions::default();
        let mut remaining = args.from(2);
        while let Some(arg) = remaining.next() {
            let mut value = || remaining.next().ok_or(Failure::Syntax);
            match arg.to_ascii_lowercase().as_slice() {
                b"asc" => options.descending = false,
                b"desc" => options.descending = true,
                b"alpha" => options.alphabetic = true,
                b"by" => options.by = Some(value()?),
                b"get" => options.get.push(value()?),
                b"store" => options.store = Some(value()?),
                b"limit" => {
                    let skip = parse_integer(value()?)?;
                    options.limit = Some((skip, parse_integer(value()?)?));
                }
                _ => return Err(Failure::Syntax),
            }
        }
        Ok(options)
    }

    fn weight(
        &self,
        others: &mut SortLookups<'_, '_>,
        element: &[u8],
    ) -> Result<SortWeight, Failure> {
        let text = match self.by {
            Some(pattern) => others.find(pattern, element)?,
            None => Some(element.to_vec()),
        };
        if self.alphabetic {
            return Ok(SortWeight::Text(text));
        }
        let number = match text.as_deref() {
            None | Some(b"") => Some(0.0),
            // Redis parses numbers with C's `strtod`, which skips leading spaces.
            Some(text) => parse_float(text.trim_ascii_start()),
        };
        let text = "ERR One or more scores can't be converted into double";
        number.map(SortWeight::Number).ok_or_else(|| Failure::other(text))
    }

    /// Brings the elements into the order of the request, and drops those outside of its limit.
    fn arrange(
        &self,
        others: &mut SortLookups<'_, '_>,
        members: &Elements,
    ) -> Result<Vec<Vec<u8>>, Failure> {
        let len = members.len();
        let (skip, count) = self.limit.unwrap_or((0, -1));
        let start = usize::try_from(skip).unwrap_or(0).min(len);
        let end = start + usize::try_from(count).unwrap_or(len).min(len - start);
        let is_list = members.of() == CollectionType::List;
        let text = |it: Element<'_>| if is_list { it.value() } else { it.name() }.to_vec();
        let sorts = self.by.is_none_or(|pattern| pattern.contains(&b'*'));
        if !sorts && members.of() != CollectionType::Set {
            return Ok(match self.descending {
                true => members.range_back(len - end..len - start).map(text).collect(),
                false => members.range(start..end).map(text).collect(),
            });
        }
        let mut elements: Vec<Vec<u8>> = members.iter().map(text).collect();
        others.txn.charge(len as u64 * u64::from(len.max(1).ilog2()), 0)?;
        if sorts {
            let weighed = elements.into_iter().map(|it| Ok((self.weight(others, &it)?, it)));
            let mut weighed: Vec<(SortWeight, Vec<u8>)> =
                weighed.collect::<Result<_, Failure>>()?;
            weighed.sort_unstable_by(|(one, first), (other, second)| {
                // Redis also orders elements of equal weight by their bytes.
                let order = one.compare(other).then_with(|| first.cmp(second));
                if self.descending { order.reverse() } else { order }
            });
            elements = weighed.into_iter().map(|(_, element)| element).collect();
        } else {
            // A set has no order of its own, so sort it by bytes to make the result deterministic.
            // Redis does so in scripts and for STORE.
            elements.sort_unstable();
        }
        Ok(elements.drain(start..end).collect())
    }
}

/// Returns the elements of a list, set or sorted set.
fn sortable_elements(txn: &mut Transaction<'_>, key: &[u8]) -> Result<Elements, Failure> {
    txn.value(key, |value| match value {
        Value::Missing => Ok(Elements::none(CollectionType::List)),
        Value::List(all) | Value::Set(all) | Value::SortedSet(all) => Ok(all),
        Value::String(_) | Value::Hash(_) | Value::Stream(_) => Err(Failure::WrongType),
    })
}

/// Looks up the key that a pattern names for an element. `weight_*` names a string, and
/// `object_*->weight` a field of a hash.
fn look_up(txn: &mut Transaction<'_>, pattern: &[u8], element: &[u8]) -> Option<Vec<u8>> {
    if pattern == b"#" {
        return Some(element.to_vec());
    }
    let star = pattern.iter().position(|byte| *byte == b'*')?;
    let rest = &pattern[star + 1..];
    let arrow = rest.windows(2).position(|pair| pair == b"->");
    let arrow = arrow.filter(|arrow| arrow + 2 < rest.len());
    let key = [&pattern[..star], element, &rest[..arrow.unwrap_or(rest.len())]].concat();

    txn.entire_value(&key, |value| match (value, arrow) {
        (Value::String(text), None) => Some(text.bytes().to_vec()),
        (Value::Hash(fields), Some(arrow)) => {
            fields.get(&rest[arrow + 2..]).map(|field| field.value().to_vec())
        }
        // As in Redis, a key of another type counts as missing.
        _ => None,
    })
}

fn sort(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let options = SortOptions::parse(args)?;
    let elements = sortable_elements(txn, args.at(1))?;
    let mut others = SortLookups { txn, size: 0 };
    let elements = options.arrange(&mut others, &elements)?;
    let mut found = Vec::new();
    for element in elements {
        for pattern in &options.get {
            found.push(others.find(pattern, &element)?);
        }
        // Without GET, the result has the elements themselves.
        if options.get.is_empty() {
            found.push(Some(element));
        }
    }
    let Some(destination) = options.store else {
        reply.array(found.len());
        found.iter().for_each(|value| match value {
            Some(value) => reply.bulk(value),
            None => reply.null(),
        });
        return Ok(());
    };
    // Delete the old value first, because it may have another type.
    txn.delete_stored(destination)?;
    let elements = found.iter().map(|it| it.as_deref().unwrap_or_default());
    txn.list_mut(destination)?.push(End::Right, elements)?;
    txn.announce(b'o', "overwritten", destination);
    txn.announce(b'l', "sortstore", destination);
    reply.count(found.len());
    Ok(())
}

fn sort_ro(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    match SortOptions::parse(args)?.store {
        Some(_) => Err(Failure::Syntax),
        None => sort(txn, args, reply),
    }
}

/// Returns the ACL permission that a `SORT` needs on all keys. A pattern of `BY` or `GET` with a
/// `*` builds key names from the elements, so it can read any key.
fn sort_access_to_all(args: Args<'_>) -> Option<Access> {
    let mut patterns = StoreOptions { from: 2, options: &["by", "get"] }.positions(args);
    patterns.any(|index| args.at(index).contains(&b'*')).then_some(Access::READ)
}
