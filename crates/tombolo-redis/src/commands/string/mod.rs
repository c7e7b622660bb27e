//! Commands on strings.

mod bounded;
mod condition;
mod get;
mod lcs;
mod numbers;
mod ranges;
mod set;

use super::deadline::ExpiryUnit;
use crate::spec::{
    ALL, BOTH, FAST, LEADER, NONE, ONE, PAIRS, READ, Run::Data, Spec, WRITE, command,
};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("get", 2, READ | FAST, ONE, "key", "Returns the value of a key.", Data(get::get)),
    command("set", -3, WRITE, ONE,
        "key value [NX|XX|IFEQ value|IFNE value|IFDEQ digest|IFDNE digest] [GET] \
         [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|KEEPTTL]",
        "Sets a key, with optional conditions and expiry.", Data(set::set))
        .needs_by(set::set_access)
        .routed_by(set::set_route),
    command("setex", 4, WRITE, ONE, "key seconds value", "Sets a key that expires after some seconds.",
        Data(|txn, args, reply| set::setex(txn, args, reply, ExpiryUnit::Seconds))),
    command("psetex", 4, WRITE, ONE, "key milliseconds value",
        "Sets a key that expires after some milliseconds.",
        Data(|txn, args, reply| set::setex(txn, args, reply, ExpiryUnit::Millis))),
    command("setnx", 3, WRITE | FAST | LEADER, ONE, "key value", "Sets a key if it does not exist.",
        Data(set::setnx)),
    command("mset", -3, WRITE, PAIRS, "key value [key value ...]", "Sets several keys together.",
        Data(set::mset)),
    command("mget", -2, READ | FAST, ALL, "key [key ...]", "Returns the values of several keys.",
        Data(get::mget)),
    command("getset", 3, WRITE | FAST | LEADER, ONE, "key value",
        "Sets a key and returns its old value.", Data(set::getset)).reveals_content(),
    command("getdel", 2, WRITE | FAST | LEADER, ONE, "key", "Deletes a key and returns its value.",
        Data(get::getdel)).reveals_content().removes(),
    command("delex", -2, WRITE | FAST | LEADER, ONE,
        "key [IFEQ value|IFNE value|IFDEQ digest|IFDNE digest]",
        "Deletes a key if its value meets a condition.", Data(get::delex))
        .reveals_content().removes(),
    command("delifeq", 3, WRITE | FAST | LEADER, ONE, "key value", "Deletes a key if it has a value.",
        Data(get::delifeq)).reveals_content().removes(),
    command("digest", 2, READ | FAST, ONE, "key", "Returns a hash of a value, for IFDEQ and IFDNE.",
        Data(condition::digest)),
    command("msetex", -4, WRITE, NONE,
        "numkeys key value [key value ...] [NX|XX] \
         [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|KEEPTTL]",
        "Sets several keys together, with a condition and an expiry.", Data(set::msetex))
        .keys_found_by(set::counted_pairs).in_pairs().routed_by(set::msetex_route),
    command("increx", -2, WRITE | FAST | LEADER, ONE,
        "key [BYINT integer|BYFLOAT float] [SATURATE] [LBOUND lowerbound] [UBOUND upperbound] \
         [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|PERSIST] [ENX]",
        "Adds to a number within bounds, and changes its expiry.", Data(bounded::increx))
        .reveals_content(),
    command("getex", -2, WRITE | FAST, ONE,
        "key [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|PERSIST]",
        "Returns the value of a key, and optionally changes its \
         expiry.", Data(get::getex)).reveals_content(),
    command("incr", 2, WRITE | FAST | LEADER, ONE, "key", "Adds one to a number.", Data(numbers::incr))
        .reveals_content(),
    command("decr", 2, WRITE | FAST | LEADER, ONE, "key", "Subtracts one from a number.",
        Data(numbers::decr)).reveals_content(),
    command("incrby", 3, WRITE | FAST | LEADER, ONE, "key increment", "Adds to a number.",
        Data(numbers::incrby)).reveals_content(),
    command("decrby", 3, WRITE | FAST | LEADER, ONE, "key decrement", "Subtracts from a number.",
        Data(numbers::decrby)).reveals_content(),
    command("incrbyfloat", 3, WRITE | FAST | LEADER, ONE, "key increment",
        "Adds a floating-point number to a number.", Data(numbers::incrbyfloat)).reveals_content(),
    command("append", 3, WRITE | FAST | LEADER, ONE, "key value", "Adds bytes to the end of a value.",
        Data(ranges::append)),
    command("strlen", 2, READ | FAST, ONE, "key", "Returns the length of a value.", Data(get::strlen))
        .reveals_no_content(),
    command("getrange", 4, READ, ONE, "key start end",
        "Returns a part of a value.", Data(ranges::getrange)),
    command("substr", 4, READ, ONE, "key start end", "Returns a part of a value, as GETRANGE.",
        Data(ranges::getrange)),
    command("setrange", 4, WRITE | LEADER, ONE, "key offset value", "Overwrites a part of a value.",
        Data(ranges::setrange)),
    command("lcs", -3, READ, BOTH, "key1 key2 [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]",
        "Returns the longest common subsequence of two values.", Data(lcs::lcs)),
    command("msetnx", -3, WRITE | LEADER, PAIRS, "key value [key value ...]",
        "Sets several keys if none of them exists.", Data(set::msetnx)),
];
