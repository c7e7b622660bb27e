//! Commands on keys of any type.

mod copy;
mod dump;
mod expiry;
mod keys;
mod scan;
mod sort;

use super::deadline::ExpiryUnit;
use crate::spec::{
    ALL, Access, BOTH, Category, FAST, Group, Keys, LEADER, NONE, ONE, READ, Run::Data, Scope,
    Spec, StoreOptions, WRITE, command,
};

/// ACL categories of SORT and SORT_RO.
const SORTING: &[Category] =
    &[Category::Set, Category::SortedSet, Category::List, Category::Dangerous];

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("del", -2, WRITE, ALL, "key [key ...]", "Deletes keys.", Data(keys::del)).removes(),
    command("unlink", -2, WRITE | FAST, ALL, "key [key ...]", "Deletes keys, as DEL does.",
        Data(keys::del)).removes(),
    command("exists", -2, READ | FAST, ALL, "key [key ...]",
        "Returns the number of the given keys that exist.", Data(keys::exists)).reveals_no_content(),
    command("touch", -2, READ | FAST, ALL, "key [key ...]",
        "Returns the number of the given keys that exist, as EXISTS.", Data(keys::exists))
        .reveals_no_content(),
    command("type", 2, READ | FAST, ONE, "key", "Returns the type of a value.", Data(keys::type_of))
        .reveals_no_content(),
    command("rename", 3, WRITE, BOTH, "key newkey", "Renames a key.", Data(copy::rename))
        .takes_elements()
        .needs(Access::BOTH, Access::WRITE),
    command("renamenx", 3, WRITE | FAST | LEADER, BOTH, "key newkey",
        "Renames a key if the new name is free.", Data(copy::renamenx))
        .takes_elements()
        .needs(Access::BOTH, Access::WRITE),
    command("copy", -3, WRITE, BOTH, "source destination [DB destination-db] [REPLACE]",
        "Copies the value of a key to another key.", Data(copy::copy))
        .needs(Access::READ, Access::WRITE)
        .routed_by(copy::copy_route)
        .scope(copy::copy_scope),
    command("move", 3, WRITE | FAST, ONE, "key db", "Moves a key to another database.",
        Data(copy::move_key))
        .reveals_content()
        .routed_by(copy::move_route)
        .scope(|_| Scope::All),
    command("dump", 2, READ, ONE, "key", "Serializes a value in the RDB format of Redis.",
        Data(dump::dump)),
    command("restore", -4, WRITE, ONE,
        "key ttl serialized-value [REPLACE|APPEND] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
        "Creates a key from what DUMP returned.", Data(dump::restore))
        .routed_by(dump::restore_route)
        .listed_in(&[Category::Keyspace, Category::Dangerous]),
    command("expire", -3, WRITE | FAST, ONE, "key seconds [NX|XX|GT|LT]",
        "Sets the TTL of a key in seconds.",
        Data(|txn, args, reply| expiry::expire(txn, args, reply, ExpiryUnit::Seconds))),
    command("pexpire", -3, WRITE | FAST, ONE, "key milliseconds [NX|XX|GT|LT]",
        "Sets the TTL of a key in milliseconds.",
        Data(|txn, args, reply| expiry::expire(txn, args, reply, ExpiryUnit::Millis))),
    command("expireat", -3, WRITE | FAST, ONE, "key unix-seconds [NX|XX|GT|LT]",
        "Sets the expiry time of a key in Unix seconds.",
        Data(|txn, args, reply| expiry::expire(txn, args, reply, ExpiryUnit::UnixSeconds))),
    command("pexpireat", -3, WRITE | FAST, ONE, "key unix-milliseconds [NX|XX|GT|LT]",
        "Sets the expiry time of a key in Unix milliseconds.",
        Data(|txn, args, reply| expiry::expire(txn, args, reply, ExpiryUnit::UnixMillis))),
    command("ttl", 2, READ | FAST, ONE, "key", "Returns the remaining TTL of a key in seconds.",
        Data(|txn, args, reply| expiry::ttl(txn, args, reply, ExpiryUnit::Seconds))),
    command("pttl", 2, READ | FAST, ONE, "key", "Returns the remaining TTL of a key in milliseconds.",
        Data(|txn, args, reply| expiry::ttl(txn, args, reply, ExpiryUnit::Millis))),
    command("expiretime", 2, READ | FAST, ONE, "key",
        "Returns the expiry time of a key in Unix seconds.",
        Data(|txn, args, reply| expiry::ttl(txn, args, reply, ExpiryUnit::UnixSeconds))),
    command("pexpiretime", 2, READ | FAST, ONE, "key",
        "Returns the expiry time of a key in Unix milliseconds.",
        Data(|txn, args, reply| expiry::ttl(txn, args, reply, ExpiryUnit::UnixMillis))),
    command("persist", 2, WRITE | FAST, ONE, "key", "Removes the expiry of a key.",
        Data(expiry::persist)),
    command("scan", -2, READ, NONE, "cursor [MATCH pattern] [COUNT count] [TYPE type]",
        "Iterates over the keys with a cursor.", Data(scan::scan)),
    command("keys", 2, READ, NONE, "pattern", "Returns all keys that match a pattern.",
        Data(scan::keys)).listed_in(&[Category::Keyspace, Category::Dangerous]),
    command("randomkey", 1, READ, NONE, "", "Returns a random key.", Data(scan::randomkey)),
    command("sort", -2, WRITE, ONE,
        "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC|DESC] \
         [ALPHA] [STORE destination]",
        "Sorts the elements of a list, set or sorted set.", Data(sort::sort))
        .stores(StoreOptions { from: 2, options: &["store"] })
        .needs_on_all(sort::sort_access_to_all)
        .listed_in(SORTING),
    command("sort_ro", -2, READ, ONE,
        "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC|DESC] [ALPHA]",
        "Sorts the elements of a list, set or sorted set.", Data(sort::sort_ro))
        .needs_on_all(sort::sort_access_to_all)
        .listed_in(SORTING),
    Spec::container("object", Group::Generic, "Inspects how a value is stored."),
    command("object|encoding", 3, READ, Keys(2, 2, 1), "key",
        "Returns the name that Redis would use for the encoding of a \
         value.", Data(keys::object_encoding)).reveals_no_content(),
    command("object|refcount", 3, READ, Keys(2, 2, 1), "key",
        "Always returns 1, because values are not shared.",
        Data(keys::object_refcount)).reveals_no_content(),
    Spec::help("object|help", Group::Generic),
];
