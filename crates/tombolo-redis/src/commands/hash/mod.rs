//! Commands on hashes.

mod expiry;
mod fields;
mod with_expiry;

use super::deadline::ExpiryUnit;
use tombolo_data::CollectionType::Hash;

use crate::{
    commands::paging,
    spec::{FAST, LEADER, ONE, READ, Run::Data, Spec, WRITE, command},
};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("hset", -4, WRITE | FAST, ONE, "key field value [field value ...]",
        "Sets fields of a hash.", Data(fields::hset)),
    command("hmset", -4, WRITE | FAST, ONE, "key field value [field value ...]",
        "Sets fields of a hash, as HSET.", Data(fields::hmset)),
    command("hsetnx", 4, WRITE | FAST | LEADER, ONE, "key field value",
        "Sets a field if it does not exist.", Data(fields::hsetnx)),
    command("hget", 3, READ | FAST, ONE, "key field",
        "Returns the value of a field.", Data(fields::hget)),
    command("hmget", -3, READ | FAST, ONE, "key field [field ...]",
        "Returns the values of several fields.",
        Data(fields::hmget)),
    command("hgetall", 2, READ, ONE, "key",
        "Returns all fields and their values.", Data(fields::hgetall)),
    command("hkeys", 2, READ, ONE, "key", "All fields.", Data(fields::hkeys)),
    command("hvals", 2, READ, ONE, "key", "All values.", Data(fields::hvals)),
    command("hdel", -3, WRITE | FAST, ONE, "key field [field ...]", "Deletes fields.",
        Data(fields::hdel)).removes(),
    command("hexists", 3, READ | FAST, ONE, "key field", "Tests if a field exists.",
        Data(fields::hexists)).reveals_no_content(),
    command("hlen", 2, READ | FAST, ONE, "key", "Returns the number of fields.", Data(fields::hlen))
        .reveals_no_content(),
    command("hstrlen", 3, READ | FAST, ONE, "key field", "Returns the length of a value.",
        Data(fields::hstrlen)).reveals_no_content(),
    command("hincrby", 4, WRITE | FAST | LEADER, ONE, "key field increment",
        "Adds to the number in a field.", Data(fields::hincrby)).reveals_content(),
    command("hincrbyfloat", 4, WRITE | FAST | LEADER, ONE, "key field increment",
        "Adds a floating-point number to the number in a field.", Data(fields::hincrbyfloat))
        .reveals_content(),
    command("hrandfield", -2, READ, ONE, "key [count [WITHVALUES]]", "Random fields.",
        Data(fields::hrandfield)),
    command("hscan", -3, READ, ONE, "key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
        "Iterates over the fields of a hash with a cursor.",
        Data(|txn, args, reply| paging::scan_collection(txn, args, reply, Hash))),
    command("hexpire", -6, WRITE | FAST, ONE,
        "key seconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the TTL of fields in seconds.",
        Data(|txn, args, reply| expiry::hexpire(txn, args, reply, ExpiryUnit::Seconds))),
    command("hpexpire", -6, WRITE | FAST, ONE,
        "key milliseconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the TTL of fields in milliseconds.",
        Data(|txn, args, reply| expiry::hexpire(txn, args, reply, ExpiryUnit::Millis))),
    command("hexpireat", -6, WRITE | FAST, ONE,
        "key unix-seconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the expiry time of fields in Unix seconds.",
        Data(|txn, args, reply| expiry::hexpire(txn, args, reply, ExpiryUnit::UnixSeconds))),
    command("hpexpireat", -6, WRITE | FAST, ONE,
        "key unix-milliseconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the expiry time of fields in Unix milliseconds.",
        Data(|txn, args, reply| expiry::hexpire(txn, args, reply, ExpiryUnit::UnixMillis))),
    command("hpersist", -5, WRITE | FAST, ONE, "key FIELDS numfields field [field ...]",
        "Removes the expiry of fields.", Data(expiry::hpersist)),
    command("httl", -5, READ | FAST, ONE, "key FIELDS numfields field [field ...]",
        "Returns the remaining TTL of fields in seconds.",
        Data(|txn, args, reply| expiry::httl(txn, args, reply, ExpiryUnit::Seconds))),
    command("hpttl", -5, READ | FAST, ONE, "key FIELDS numfields field [field ...]",
        "Returns the remaining TTL of fields in milliseconds.",
        Data(|txn, args, reply| expiry::httl(txn, args, reply, ExpiryUnit::Millis))),
    command("hexpiretime", -5, READ | FAST, ONE, "key FIELDS numfields field [field ...]",
        "Returns the expiry times of fields in Unix seconds.",
        Data(|txn, args, reply| expiry::httl(txn, args, reply, ExpiryUnit::UnixSeconds))),
    command("hpexpiretime", -5, READ | FAST, ONE, "key FIELDS numfields field [field ...]",
        "Returns the expiry times of fields in Unix milliseconds.",
        Data(|txn, args, reply| expiry::httl(txn, args, reply, ExpiryUnit::UnixMillis))),
    command("hgetdel", -5, WRITE | FAST | LEADER, ONE, "key FIELDS numfields field [field ...]",
        "Deletes fields, and returns their values.", Data(with_expiry::hgetdel)).reveals_content()
        .removes(),
    command("hgetex", -5, WRITE | FAST, ONE,
        "key [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|PERSIST] FIELDS numfields field \
         [field ...]",
        "Returns the values of fields, and optionally changes their \
         expiry.", Data(with_expiry::hgetex))
        .reveals_content(),
    command("hsetex", -6, WRITE | FAST, ONE,
        "key [NX|XX] [FNX|FXX] [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|KEEPTTL] FIELDS \
         numfields field value [field value ...]", "Sets fields together with their expiry.",
        Data(with_expiry::hsetex)).routed_by(with_expiry::hsetex_route),
];
