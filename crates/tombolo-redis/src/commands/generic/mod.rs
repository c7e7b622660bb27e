//! Commands on keys of any type.

mod copy;
mod dump;
mod expiry;
mod keys;
mod scan;
mod sort;

use super::deadline::Expiry;
use crate::spec::{
    ALL, Access, BOTH, Category, FAST, Group, Keys, LEADER, NONE, ONE, READ, Run::Data, Scope,
    Spec, Store, WRITE, row,
};

/// ACL categories of SORT and SORT_RO.
const SORTING: &[Category] =
    &[Category::Set, Category::SortedSet, Category::List, Category::Dangerous];

#[rustfmt::skip]
pub(super) const ROWS: &[Spec] = &[
    row("del", -2, WRITE, ALL, "key [key ...]", "Deletes keys.", Data(keys::del)).removes(),
    row("unlink", -2, WRITE | FAST, ALL, "key [key ...]", "Deletes keys, as DEL does.",
        Data(keys::del)).removes(),
    row("exists", -2, READ | FAST, ALL, "key [key ...]",
        "Returns the number of the given keys that exist.", Data(keys::exists)).shows_no_content(),
    row("touch", -2, READ | FAST, ALL, "key [key ...]",
        "Returns the number of the given keys that exist, as EXISTS.", Data(keys::exists))
        .shows_no_content(),
    row("type", 2, READ | FAST, ONE, "key", "Returns the type of a value.", Data(keys::type_of))
        .shows_no_content(),
    row("rename", 3, WRITE, BOTH, "key newkey", "Renames a key.", Data(copy::rename))
        .takes_elements()
        .needs(Access::BOTH, Access::WRITE),
    row("renamenx", 3, WRITE | FAST | LEADER, BOTH, "key newkey",
        "Renames a key if the new name is free.", Data(copy::renamenx))
        .takes_elements()
        .needs(Access::BOTH, Access::WRITE),
    row("copy", -3, WRITE, BOTH, "source destination [DB destination-db] [REPLACE]",
        "Copies the value of a key to another key.", Data(copy::copy))
        .needs(Access::READ, Access::WRITE)
        .routed_by(copy::copy_route)
        .scope(copy::copy_scope),
    row("move", 3, WRITE | FAST, ONE, "key db", "Moves a key to another database.",
        Data(copy::move_key))
        .shows_content()
        .routed_by(copy::move_route)
        .scope(|_| Scope::All),
    row("dump", 2, READ, ONE, "key", "Serializes a value in the RDB format of Redis.",
        Data(dump::dump)),
    row("restore", -4, WRITE, ONE,
        "key ttl serialized-value [REPLACE|APPEND] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
        "Creates a key from what DUMP returned.", Data(dump::restore))
        .routed_by(dump::restore_route)
        .listed_in(&[Category::Keyspace, Category::Dangerous]),
    row("expire", -3, WRITE | FAST, ONE, "key seconds [NX|XX|GT|LT]",
        "Sets the TTL of a key in seconds.",
        Data(|at, args, reply| expiry::change(at, args, reply, Expiry::Seconds))),
    row("pexpire", -3, WRITE | FAST, ONE, "key milliseconds [NX|XX|GT|LT]",
        "Sets the TTL of a key in milliseconds.",
        Data(|at, args, reply| expiry::change(at, args, reply, Expiry::Millis))),
    row("expireat", -3, WRITE | FAST, ONE, "key unix-seconds [NX|XX|GT|LT]",
        "Sets the expiry time of a key in Unix seconds.",
        Data(|at, args, reply| expiry::change(at, args, reply, Expiry::UnixSeconds))),
    row("pexpireat", -3, WRITE | FAST, ONE, "key unix-milliseconds [NX|XX|GT|LT]",
        "Sets the expiry time of a key in Unix milliseconds.",
        Data(|at, args, reply| expiry::change(at, args, reply, Expiry::UnixMillis))),
    row("ttl", 2, READ | FAST, ONE, "key", "Returns the remaining TTL of a key in seconds.",
        Data(|at, args, reply| expiry::tell(at, args, reply, Expiry::Seconds))),
    row("pttl", 2, READ | FAST, ONE, "key", "Returns the remaining TTL of a key in milliseconds.",
        Data(|at, args, reply| expiry::tell(at, args, reply, Expiry::Millis))),
    row("expiretime", 2, READ | FAST, ONE, "key",
        "Returns the expiry time of a key in Unix seconds.",
        Data(|at, args, reply| expiry::tell(at, args, reply, Expiry::UnixSeconds))),
    row("pexpiretime", 2, READ | FAST, ONE, "key",
        "Returns the expiry time of a key in Unix milliseconds.",
        Data(|at, args, reply| expiry::tell(at, args, reply, Expiry::UnixMillis))),
    row("persist", 2, WRITE | FAST, ONE, "key", "Removes the expiry of a key.",
        Data(expiry::persist)),
    row("scan", -2, READ, NONE, "cursor [MATCH pattern] [COUNT count] [TYPE type]",
        "Iterates over the keys with a cursor.", Data(scan::scan)),
    row("keys", 2, READ, NONE, "pattern", "Returns all keys that match a pattern.",
        Data(scan::keys)).listed_in(&[Category::Keyspace, Category::Dangerous]),
    row("randomkey", 1, READ, NONE, "", "Returns a random key.", Data(scan::randomkey)),
    row("sort", -2, WRITE, ONE,
        "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC|DESC] \
         [ALPHA] [STORE destination]",
        "Sorts the elements of a list, set or sorted set.", Data(sort::sort))
        .stores(Store { from: 2, options: &["store"] })
        .needs_on_all(sort::needs_on_all)
        .listed_in(SORTING),
    row("sort_ro", -2, READ, ONE,
        "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC|DESC] [ALPHA]",
        "Sorts the elements of a list, set or sorted set.", Data(sort::sort_ro))
        .needs_on_all(sort::needs_on_all)
        .listed_in(SORTING),
    Spec::container("object", Group::Generic, "Inspects how a value is stored."),
    row("object|encoding", 3, READ, Keys(2, 2, 1), "key",
        "Returns the name that Redis would use for the encoding of a \
         value.", Data(keys::encoding)).shows_no_content(),
    row("object|refcount", 3, READ, Keys(2, 2, 1), "key",
        "Always returns 1, because values are not shared.",
        Data(keys::refcount)).shows_no_content(),
    Spec::help("object|help", Group::Generic),
];
