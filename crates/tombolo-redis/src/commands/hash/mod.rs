//! Commands on hashes.

mod expiry;
mod fields;
mod with_expiry;

use super::deadline::Expiry;
use tombolo_data::CollectionType::Hash;

use crate::{
    commands::paging,
    spec::{FAST, LEADER, ONE, READ, Run::Data, Spec, WRITE, row},
};

#[rustfmt::skip]
pub(super) const ROWS: &[Spec] = &[
    row("hset", -4, WRITE | FAST, ONE, "key field value [field value ...]",
        "Sets fields of a hash.", Data(fields::hset)),
    row("hmset", -4, WRITE | FAST, ONE, "key field value [field value ...]",
        "Sets fields of a hash, as HSET.", Data(fields::hmset)),
    row("hsetnx", 4, WRITE | FAST | LEADER, ONE, "key field value",
        "Sets a field if it does not exist.", Data(fields::hsetnx)),
    row("hget", 3, READ | FAST, ONE, "key field",
        "Returns the value of a field.", Data(fields::hget)),
    row("hmget", -3, READ | FAST, ONE, "key field [field ...]",
        "Returns the values of several fields.",
        Data(fields::hmget)),
    row("hgetall", 2, READ, ONE, "key",
        "Returns all fields and their values.", Data(fields::hgetall)),
    row("hkeys", 2, READ, ONE, "key", "All fields.", Data(fields::hkeys)),
    row("hvals", 2, READ, ONE, "key", "All values.", Data(fields::hvals)),
    row("hdel", -3, WRITE | FAST, ONE, "key field [field ...]", "Deletes fields.",
        Data(fields::hdel)).removes(),
    row("hexists", 3, READ | FAST, ONE, "key field", "Tests if a field exists.",
        Data(fields::hexists)).shows_no_content(),
    row("hlen", 2, READ | FAST, ONE, "key", "Returns the number of fields.", Data(fields::hlen))
        .shows_no_content(),
    row("hstrlen", 3, READ | FAST, ONE, "key field", "Returns the length of a value.",
        Data(fields::hstrlen)).shows_no_content(),
    row("hincrby", 4, WRITE | FAST | LEADER, ONE, "key field increment",
        "Adds to the number in a field.", Data(fields::hincrby)).shows_content(),
    row("hincrbyfloat", 4, WRITE | FAST | LEADER, ONE, "key field increment",
        "Adds a floating-point number to the number in a field.", Data(fields::hincrbyfloat))
        .shows_content(),
    row("hrandfield", -2, READ, ONE, "key [count [WITHVALUES]]", "Random fields.",
        Data(fields::hrandfield)),
    row("hscan", -3, READ, ONE, "key cursor [MATCH pattern] [COUNT count] [NOVALUES]",
        "Iterates over the fields of a hash with a cursor.",
        Data(|at, args, reply| paging::scan(at, args, reply, Hash))),
    row("hexpire", -6, WRITE | FAST, ONE,
        "key seconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the TTL of fields in seconds.",
        Data(|at, args, reply| expiry::change(at, args, reply, Expiry::Seconds))),
    row("hpexpire", -6, WRITE | FAST, ONE,
        "key milliseconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the TTL of fields in milliseconds.",
        Data(|at, args, reply| expiry::change(at, args, reply, Expiry::Millis))),
    row("hexpireat", -6, WRITE | FAST, ONE,
        "key unix-seconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the expiry time of fields in Unix seconds.",
        Data(|at, args, reply| expiry::change(at, args, reply, Expiry::UnixSeconds))),
    row("hpexpireat", -6, WRITE | FAST, ONE,
        "key unix-milliseconds [NX|XX|GT|LT] FIELDS numfields field [field ...]",
        "Sets the expiry time of fields in Unix milliseconds.",
        Data(|at, args, reply| expiry::change(at, args, reply, Expiry::UnixMillis))),
    row("hpersist", -5, WRITE | FAST, ONE, "key FIELDS numfields field [field ...]",
        "Removes the expiry of fields.", Data(expiry::hpersist)),
    row("httl", -5, READ | FAST, ONE, "key FIELDS numfields field [field ...]",
        "Returns the remaining TTL of fields in seconds.",
        Data(|at, args, reply| expiry::tell(at, args, reply, Expiry::Seconds))),
    row("hpttl", -5, READ | FAST, ONE, "key FIELDS numfields field [field ...]",
        "Returns the remaining TTL of fields in milliseconds.",
        Data(|at, args, reply| expiry::tell(at, args, reply, Expiry::Millis))),
    row("hexpiretime", -5, READ | FAST, ONE, "key FIELDS numfields field [field ...]",
        "Returns the expiry times of fields in Unix seconds.",
        Data(|at, args, reply| expiry::tell(at, args, reply, Expiry::UnixSeconds))),
    row("hpexpiretime", -5, READ | FAST, ONE, "key FIELDS numfields field [field ...]",
        "Returns the expiry times of fields in Unix milliseconds.",
        Data(|at, args, reply| expiry::tell(at, args, reply, Expiry::UnixMillis))),
    row("hgetdel", -5, WRITE | FAST | LEADER, ONE, "key FIELDS numfields field [field ...]",
        "Deletes fields, and returns their values.", Data(with_expiry::hgetdel)).shows_content()
        .removes(),
    row("hgetex", -5, WRITE | FAST, ONE,
        "key [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|PERSIST] FIELDS numfields field \
         [field ...]",
        "Returns the values of fields, and optionally changes their \
         expiry.", Data(with_expiry::hgetex))
        .shows_content(),
    row("hsetex", -6, WRITE | FAST, ONE,
        "key [NX|XX] [FNX|FXX] [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|KEEPTTL] FIELDS \
         numfields field value [field value ...]", "Sets fields together with their expiry.",
        Data(with_expiry::hsetex)).routed_by(with_expiry::hsetex_route),
];
