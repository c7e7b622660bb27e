//! Commands on strings.

mod bounded;
mod condition;
mod get;
mod lcs;
mod numbers;
mod ranges;
mod set;

use super::deadline::Expiry;
use crate::spec::{ALL, BOTH, FAST, LEADER, NONE, ONE, PAIRS, READ, Run::Data, Spec, WRITE, row};

#[rustfmt::skip]
pub(super) const ROWS: &[Spec] = &[
    row("get", 2, READ | FAST, ONE, "key", "Returns the value of a key.", Data(get::get)),
    row("set", -3, WRITE, ONE,
        "key value [NX|XX|IFEQ value|IFNE value|IFDEQ digest|IFDNE digest] [GET] \
         [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|KEEPTTL]",
        "Sets a key, with optional conditions and expiry.", Data(set::set))
        .needs_by(set::needs)
        .routed_by(set::route),
    row("setex", 4, WRITE, ONE, "key seconds value", "Sets a key that expires after some seconds.",
        Data(|at, args, reply| set::expiring(at, args, reply, Expiry::Seconds))),
    row("psetex", 4, WRITE, ONE, "key milliseconds value",
        "Sets a key that expires after some milliseconds.",
        Data(|at, args, reply| set::expiring(at, args, reply, Expiry::Millis))),
    row("setnx", 3, WRITE | FAST | LEADER, ONE, "key value", "Sets a key if it does not exist.",
        Data(set::setnx)),
    row("mset", -3, WRITE, PAIRS, "key value [key value ...]", "Sets several keys together.",
        Data(set::mset)),
    row("mget", -2, READ | FAST, ALL, "key [key ...]", "Returns the values of several keys.",
        Data(get::mget)),
    row("getset", 3, WRITE | FAST | LEADER, ONE, "key value",
        "Sets a key and returns its old value.", Data(set::getset)).shows_content(),
    row("getdel", 2, WRITE | FAST | LEADER, ONE, "key", "Deletes a key and returns its value.",
        Data(get::getdel)).shows_content().removes(),
    row("delex", -2, WRITE | FAST | LEADER, ONE,
        "key [IFEQ value|IFNE value|IFDEQ digest|IFDNE digest]",
        "Deletes a key if its value meets a condition.", Data(get::delex))
        .shows_content().removes(),
    row("delifeq", 3, WRITE | FAST | LEADER, ONE, "key value", "Deletes a key if it has a value.",
        Data(get::delifeq)).shows_content().removes(),
    row("digest", 2, READ | FAST, ONE, "key", "Returns a hash of a value, for IFDEQ and IFDNE.",
        Data(condition::digest)),
    row("msetex", -4, WRITE, NONE,
        "numkeys key value [key value ...] [NX|XX] \
         [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|KEEPTTL]",
        "Sets several keys together, with a condition and an expiry.", Data(set::msetex))
        .keys_found_by(set::counted_pairs).in_pairs().routed_by(set::msetex_route),
    row("increx", -2, WRITE | FAST | LEADER, ONE,
        "key [BYINT integer|BYFLOAT float] [SATURATE] [LBOUND lowerbound] [UBOUND upperbound] \
         [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|PERSIST] [ENX]",
        "Adds to a number within bounds, and changes its expiry.", Data(bounded::increx))
        .shows_content(),
    row("getex", -2, WRITE | FAST, ONE,
        "key [EX seconds|PX ms|EXAT unix-seconds|PXAT unix-ms|PERSIST]",
        "Returns the value of a key, and optionally changes its \
         expiry.", Data(get::getex)).shows_content(),
    row("incr", 2, WRITE | FAST | LEADER, ONE, "key", "Adds one to a number.", Data(numbers::incr))
        .shows_content(),
    row("decr", 2, WRITE | FAST | LEADER, ONE, "key", "Subtracts one from a number.",
        Data(numbers::decr)).shows_content(),
    row("incrby", 3, WRITE | FAST | LEADER, ONE, "key increment", "Adds to a number.",
        Data(numbers::incrby)).shows_content(),
    row("decrby", 3, WRITE | FAST | LEADER, ONE, "key decrement", "Subtracts from a number.",
        Data(numbers::decrby)).shows_content(),
    row("incrbyfloat", 3, WRITE | FAST | LEADER, ONE, "key increment",
        "Adds a floating-point number to a number.", Data(numbers::incrbyfloat)).shows_content(),
    row("append", 3, WRITE | FAST | LEADER, ONE, "key value", "Adds bytes to the end of a value.",
        Data(ranges::append)),
    row("strlen", 2, READ | FAST, ONE, "key", "Returns the length of a value.", Data(get::strlen))
        .shows_no_content(),
    row("getrange", 4, READ, ONE, "key start end",
        "Returns a part of a value.", Data(ranges::getrange)),
    row("substr", 4, READ, ONE, "key start end", "Returns a part of a value, as GETRANGE.",
        Data(ranges::getrange)),
    row("setrange", 4, WRITE | LEADER, ONE, "key offset value", "Overwrites a part of a value.",
        Data(ranges::setrange)),
    row("lcs", -3, READ, BOTH, "key1 key2 [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]",
        "Returns the longest common subsequence of two values.", Data(lcs::lcs)),
    row("msetnx", -3, WRITE | LEADER, PAIRS, "key value [key value ...]",
        "Sets several keys if none of them exists.", Data(set::msetnx)),
];
