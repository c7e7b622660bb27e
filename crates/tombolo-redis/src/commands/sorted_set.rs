//! The commands on sorted sets.
//!
//! Each member is a record of its own, and members are ordered by score and then by name. A
//! member's *rank* is its index in that order. Every kind of range is first converted to a range of
//! ranks by [`RangeRequest`], so that reading, counting, storing and removing a range share one
//! implementation.
//!
//! In an `eventual` table, a plain `ZADD` runs on the client's node. Commands that decide from the
//! current scores, such as `ZADD … GT` and `ZPOPMIN`, need the leader.

use std::collections::BTreeMap;
use std::iter;
use std::ops::Range;

use tombolo_data::CollectionType::SortedSet;
use tombolo_data::{
    Bytes, Element, Elements, ElementsRef, End, Transaction, TransactionError, Value,
};

use super::arguments::{
    BlockingResult, Keyword, blocking, parse_count, parse_integer, parse_intercard, parse_keys,
    parse_pop_count, ranks, wait_for_all_keys, wait_for_counted_keys, with_ranks,
};
use super::collections::{MAX_LISTPACK_LEN, RandomOptions, reply_random, scan_collection};
use super::set::Operation;
use crate::protocol::{Args, Failure, Protocol, ReplyBuffer, parse_float, parse_i64};
use crate::spec::Run::Data;
use crate::spec::{
    Access, BOTH, BUT_LAST, CommandResult, Executed, FAST, LEADER, NONE, ONE, READ,
    REMOVAL_CHUNK_LEN, RemovalSplit, Route, Spec, WRITE, command,
};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("zadd", -4, WRITE | FAST, ONE,
        "key [NX|XX] [GT|LT] [CH] [INCR] score member [score member ...]",
        "Adds members, or changes their scores.", Data(zadd))
        .routed_by(zadd_route).needs_by(zadd_needs),
    command("zincrby", 4, WRITE | FAST | LEADER, ONE, "key increment member",
        "Adds to the score of a member.", Data(zincrby))
        .reveals_content(),
    command("zrem", -3, WRITE | FAST, ONE, "key member [member ...]",
        "Deletes members.", Data(zrem))
        .routed_by(zrem_route).removes(),
    command("zcard", 2, READ | FAST, ONE, "key",
        "Returns the number of members.", Data(zcard))
        .reveals_no_content(),
    command("zscore", 3, READ | FAST, ONE, "key member",
        "Returns the score of a member.", Data(zscore)),
    command("zmscore", -3, READ | FAST, ONE, "key member [member ...]",
        "Returns the scores of several members.", Data(zmscore)),
    command("zrank", -3, READ | FAST, ONE, "key member [WITHSCORE]",
        "Returns the number of members with a lower score.",
        Data(|txn, args, reply| zrank(txn, args, reply, End::Left))),
    command("zrevrank", -3, READ | FAST, ONE, "key member [WITHSCORE]",
        "Returns the number of members with a higher score.",
        Data(|txn, args, reply| zrank(txn, args, reply, End::Right))),
    command("zcount", 4, READ | FAST, ONE, "key min max",
        "Returns the number of members within a range of scores.",
        Data(|txn, args, reply| count_range(txn, args, reply, RangeBy::Score))),
    command("zlexcount", 4, READ | FAST, ONE, "key min max",
        "Counts the members within a lexicographical range.",
        Data(|txn, args, reply| count_range(txn, args, reply, RangeBy::Name))),
    command("zrange", -4, READ, ONE,
        "key start stop [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]",
        "Returns the members within a range of ranks or scores, or a lexicographical range.",
        Data(zrange)),
    command("zrevrange", -4, READ, ONE, "key start stop [WITHSCORES]",
        "Returns the members within a range of ranks, the highest score first.",
        Data(|txn, args, reply| range_by(txn, args, reply, RangeBy::Rank, End::Right))),
    command("zrangebyscore", -4, READ, ONE, "key min max [WITHSCORES] [LIMIT offset count]",
        "Returns the members within a range of scores.",
        Data(|txn, args, reply| range_by(txn, args, reply, RangeBy::Score, End::Left))),
    command("zrevrangebyscore", -4, READ, ONE, "key max min [WITHSCORES] [LIMIT offset count]",
        "Returns the members within a range of scores, the highest first.",
        Data(|txn, args, reply| range_by(txn, args, reply, RangeBy::Score, End::Right))),
    command("zrangebylex", -4, READ, ONE, "key min max [LIMIT offset count]",
        "Returns the members within a lexicographical range.",
        Data(|txn, args, reply| range_by(txn, args, reply, RangeBy::Name, End::Left))),
    command("zrevrangebylex", -4, READ, ONE, "key max min [LIMIT offset count]",
        "Returns the members within a lexicographical range, in reverse order.",
        Data(|txn, args, reply| range_by(txn, args, reply, RangeBy::Name, End::Right))),
    command("zrangestore", -5, WRITE, BOTH,
        "dst src min max [BYSCORE|BYLEX] [REV] [LIMIT offset count]",
        "Stores a range of members.", Data(zrangestore))
        .needs(Access::WRITE, Access::READ),
    command("zremrangebyrank", 4, WRITE, ONE, "key start stop",
        "Deletes the members within a range of ranks.",
        Data(|txn, args, reply| remove_range(txn, args, reply, RangeBy::Rank)))
        .removes_in_chunks(|txn, args| split_range_removal(txn, args, RangeBy::Rank)),
    command("zremrangebyscore", 4, WRITE, ONE, "key min max",
        "Deletes the members within a range of scores.",
        Data(|txn, args, reply| remove_range(txn, args, reply, RangeBy::Score)))
        .removes_in_chunks(|txn, args| split_range_removal(txn, args, RangeBy::Score)),
    command("zremrangebylex", 4, WRITE, ONE, "key min max",
        "Deletes the members within a lexicographical range.",
        Data(|txn, args, reply| remove_range(txn, args, reply, RangeBy::Name)))
        .removes_in_chunks(|txn, args| split_range_removal(txn, args, RangeBy::Name)),
    command("zpopmin", -2, WRITE | FAST | LEADER, ONE, "key [count]",
        "Removes the members with the lowest scores, and returns them.",
        Data(|txn, args, reply| pop_some(txn, args, reply, End::Left)))
        .reveals_content().removes(),
    command("zpopmax", -2, WRITE | FAST | LEADER, ONE, "key [count]",
        "Removes the members with the highest scores, and returns them.",
        Data(|txn, args, reply| pop_some(txn, args, reply, End::Right)))
        .reveals_content().removes(),
    command("zmpop", -4, WRITE | LEADER, NONE, "numkeys key [key ...] MIN|MAX [COUNT count]",
        "Pops members from the first non-empty sorted set.", Data(zmpop))
        .numkeys_at(1).reveals_content().removes(),
    command("bzpopmin", -3, WRITE | FAST | LEADER, BUT_LAST, "key [key ...] timeout",
        "Pops the member with the lowest score, blocking until there is one.",
        blocking(|txn, args, reply| pop_first(txn, args, reply, End::Left),
            wait_for_all_keys, ReplyBuffer::null_array))
        .reveals_content().removes(),
    command("bzpopmax", -3, WRITE | FAST | LEADER, BUT_LAST, "key [key ...] timeout",
        "Pops the member with the highest score, blocking until there is one.",
        blocking(|txn, args, reply| pop_first(txn, args, reply, End::Right),
            wait_for_all_keys, ReplyBuffer::null_array))
        .reveals_content().removes(),
    command("bzmpop", -5, WRITE | LEADER, NONE,
        "timeout numkeys key [key ...] MIN|MAX [COUNT count]",
        "Pops members from the first non-empty sorted set, blocking until there is one.",
        blocking(bzmpop, wait_for_counted_keys, ReplyBuffer::null_array))
        .numkeys_at(2).reveals_content().removes(),
    command("zrandmember", -2, READ, ONE, "key [count [WITHSCORES]]",
        "Random members.", Data(zrandmember)),
    command("zunion", -3, READ, NONE,
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]",
        "Returns the union of sorted sets.",
        Data(|txn, args, reply| combine_and_reply(txn, args, reply, Operation::Union)))
        .numkeys_at(1),
    command("zinter", -3, READ, NONE,
        "numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX] [WITHSCORES]",
        "Returns the intersection of sorted sets.",
        Data(|txn, args, reply| combine_and_reply(txn, args, reply, Operation::Intersection)))
        .numkeys_at(1),
    command("zdiff", -3, READ, NONE, "numkeys key [key ...] [WITHSCORES]",
        "Returns the members that only the first sorted set has.",
        Data(|txn, args, reply| combine_and_reply(txn, args, reply, Operation::Difference)))
        .numkeys_at(1),
    command("zunionstore", -4, WRITE, ONE,
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX]",
        "Stores the union of sorted sets.",
        Data(|txn, args, reply| combine_and_store(txn, args, reply, Operation::Union)))
        .numkeys_at(2).needs(Access::WRITE, Access::READ),
    command("zinterstore", -4, WRITE, ONE,
        "destination numkeys key [key ...] [WEIGHTS weight [weight ...]] [AGGREGATE SUM|MIN|MAX]",
        "Stores the intersection of sorted sets.",
        Data(|txn, args, reply| combine_and_store(txn, args, reply, Operation::Intersection)))
        .numkeys_at(2).needs(Access::WRITE, Access::READ),
    command("zdiffstore", -4, WRITE, ONE, "destination numkeys key [key ...]",
        "Stores the members that only the first sorted set has.",
        Data(|txn, args, reply| combine_and_store(txn, args, reply, Operation::Difference)))
        .numkeys_at(2).needs(Access::WRITE, Access::READ),
    command("zintercard", -3, READ, NONE, "numkeys key [key ...] [LIMIT limit]",
        "Counts the members of the intersection of sorted sets.", Data(zintercard))
        .numkeys_at(1),
    command("zscan", -3, READ, ONE, "key cursor [MATCH pattern] [COUNT count] [NOSCORES]",
        "Iterates over the members and scores of a sorted set with a cursor.",
        Data(|txn, args, reply| scan_collection(txn, args, reply, SortedSet))),
];

// ---- Members and their scores -------------------------------------------------------------------

/// Options of ZADD.
#[derive(Clone, Copy, Default)]
struct ZaddOptions {
    only_new: bool,
    only_present: bool,
    only_greater: bool,
    only_less: bool,
    /// Option CH: the reply is the number of changed members, not that of new ones.
    count_changes: bool,
    increment: bool,
}

impl ZaddOptions {
    /// Returns true if the current scores decide what is written.
    fn depends_on_scores(self) -> bool {
        self.only_new || self.only_present || self.only_greater || self.only_less || self.increment
    }

    /// Parses the options. Returns the index of the first score, too.
    fn parse(args: Args<'_>) -> Result<(ZaddOptions, usize), Failure> {
        let mut options = ZaddOptions::default();
        let mut first = 2;
        for arg in args.from(2) {
            match Keyword::of(arg).as_slice() {
                b"nx" => options.only_new = true,
                b"xx" => options.only_present = true,
                b"gt" => options.only_greater = true,
                b"lt" => options.only_less = true,
                b"ch" => options.count_changes = true,
                b"incr" => options.increment = true,
                _ => break,
            }
            first += 1;
        }
        // Each member has a score, so the rest consists of pairs.
        let arg_count = args.len() - first;
        if arg_count == 0 || !arg_count.is_multiple_of(2) {
            return Err(Failure::Syntax);
        }
        let ZaddOptions { only_new, only_present, only_greater, only_less, increment, .. } =
            options;
        let text = if only_new && only_present {
            "ERR XX and NX options at the same time are not compatible"
        } else if (only_greater && (only_less || only_new)) || (only_less && only_new) {
            "ERR GT, LT, and/or NX options at the same time are not compatible"
        } else if increment && arg_count > 2 {
            "ERR INCR option supports a single increment-element pair"
        } else {
            return Ok((options, first));
        };
        Err(Failure::other(text))
    }

    /// Returns the member's new score, or `None` if the options forbid the write.
    fn decide(self, before: Option<f64>, score: f64) -> Result<Option<f64>, Failure> {
        let Some(before) = before else { return Ok((!self.only_present).then_some(score)) };
        if self.only_new {
            return Ok(None);
        }
        let after = if self.increment { before + score } else { score };
        if after.is_nan() {
            return Err(Failure::other("ERR resulting score is not a number (NaN)"));
        }
        let is_rejected =
            (self.only_greater && after <= before) || (self.only_less && after >= before);
        Ok((!is_rejected).then_some(after))
    }
}

fn parse_score(text: &[u8]) -> Result<f64, Failure> {
    parse_float(text).ok_or(Failure::NotFloat)
}

/// Returns the permissions that `ZADD` needs. With `INCR`, its reply reveals the score, as that of
/// `ZINCRBY` does.
fn zadd_needs(args: Args<'_>) -> Access {
    let shows_score = ZaddOptions::parse(args).is_ok_and(|(options, _)| options.increment);
    if shows_score { Access::BOTH } else { Access::WRITE }
}

pub(crate) fn zadd(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let (options, first) = ZaddOptions::parse(args)?;
    // As in Redis nothing is written if any score is wrong.
    let first_score = parse_score(args.at(first))?;
    let others: Vec<f64> =
        args.from(first).step_by(2).skip(1).map(parse_score).collect::<Result<_, _>>()?;
    let scores = iter::once(first_score).chain(others);
    let mut set = txn.sorted_set_mut(args.at(1))?;
    let mut new = 0;
    let mut changed = 0;
    let mut result = None;
    for (score, name) in scores.zip(args.from(first + 1).step_by(2)) {
        let is_plain = !options.depends_on_scores();
        let before = if is_plain { set.insert(name, score)? } else { set.score(name)? };
        result = options.decide(before, score)?;
        let Some(after) = result else { continue };
        new += usize::from(before.is_none());
        changed += usize::from(before.is_some_and(|before| before != after));
        if options.increment {
            let sum = set.add(name, score)?;
            result = Some(before.map_or(score, |_| sum));
        } else if !is_plain {
            set.set(name, after)?;
        }
    }
    if new + changed > 0 {
        txn.announce(b'z', if options.increment { "zincr" } else { "zadd" }, args.at(1));
    }
    match result {
        Some(score) if options.increment => reply.double(score),
        None if options.increment => reply.null(),
        _ => reply.count(if options.count_changes { new + changed } else { new }),
    }
    Ok(())
}

fn zincrby(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let by = parse_score(args.at(2))?;
    let mut set = txn.sorted_set_mut(args.at(1))?;
    // `decide` is called only to refuse a sum that would be NaN.
    let before = set.score(args.at(3))?;
    ZaddOptions { increment: true, ..ZaddOptions::default() }.decide(before, by)?;
    let after = set.add(args.at(3), by)?;
    if before != Some(after) {
        txn.announce(b'z', "zincr", args.at(1));
    }
    // For a new member, reply with the increment itself. Redis keeps the sign of -0 there, but the
    // stored score does not.
    reply.double(before.map_or(by, |_| after));
    Ok(())
}

/// A `ZADD` that depends on the current scores needs the leader.
fn zadd_route(args: Args<'_>) -> Route {
    let has_condition =
        ZaddOptions::parse(args).is_ok_and(|(options, _)| options.depends_on_scores());
    if has_condition { Route::Leader } else { Route::Write }
}

/// Decides whether a `ZREM` needs the leader. Job queues claim a job with `ZREM` of one member: the
/// worker that gets the reply 1 owns the job. Only one worker may get that reply, so this form
/// needs the leader. With several members it does not, because the count would not tell a worker
/// which members it has removed.
fn zrem_route(args: Args<'_>) -> Route {
    if args.len() == 3 { Route::Leader } else { Route::Write }
}

fn zrem(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let mut set = txn.sorted_set_mut(args.at(1))?;
    let mut gone = 0;
    for name in args.from(2) {
        gone += usize::from(set.remove(name)?);
    }
    if gone > 0 {
        txn.announce(b'z', "zrem", args.at(1));
    }
    reply.count(gone);
    Ok(())
}

/// Stores a sorted set under `key`, replacing any value. `event` is the name of the keyspace
/// notification.
pub(crate) fn store_sorted_set<'a>(
    txn: &mut Transaction<'_>,
    key: &[u8],
    event: &str,
    members: impl Iterator<Item = (&'a [u8], f64)>,
) -> CommandResult {
    txn.delete_stored(key)?;
    let mut set = txn.sorted_set_mut(key)?;
    for (name, score) in members {
        set.set(name, score)?;
    }
    txn.announce(b'o', "overwritten", key);
    txn.announce(b'z', event, key);
    Ok(())
}

fn zcard(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.count(txn.read_elements(args.at(1), SortedSet, |members| members.len())?);
    Ok(())
}

fn score_or_null(members: &ElementsRef<'_>, name: &[u8], reply: &mut ReplyBuffer) {
    match members.get(name) {
        Some(member) => reply.double(member.score()),
        None => reply.null(),
    }
}

fn zscore(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    Ok(txn.read_elements(args.at(1), SortedSet, |set| score_or_null(&set, args.at(2), reply))?)
}

fn zmscore(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    Ok(txn.read_elements(args.at(1), SortedSet, |members| {
        reply.array(args.len() - 2);
        args.from(2).for_each(|name| score_or_null(&members, name, reply));
    })?)
}

fn zrank(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    end: End,
) -> CommandResult {
    let with_score = match (args.get(3), args.len()) {
        (None, _) => false,
        (Some(arg), 4) if arg.eq_ignore_ascii_case(b"withscore") => true,
        _ => return Err(Failure::Syntax),
    };
    let members = txn.elements(args.at(1), SortedSet)?;
    let found = members.rank(args.at(2)).zip(members.get(args.at(2)));
    let Some((rank, member)) = found else {
        // As in Redis, the reply is a null array with `WITHSCORE`, and a null string without it.
        if with_score {
            reply.null_array()
        } else {
            reply.null()
        }
        return Ok(());
    };
    if with_score {
        reply.array(2);
    }
    reply.count(if end == End::Right { members.len() - 1 - rank } else { rank });
    if with_score {
        reply.double(member.score());
    }
    Ok(())
}

fn zrandmember(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let request = RandomOptions::parse(args, Some("withscores"))?;
    let members = txn.elements(args.at(1), SortedSet)?;
    let with_scores = request.with_values;
    reply_random(txn, &members, &request, reply, |member, reply| {
        reply_pair(member.name(), member.score(), with_scores, reply);
    });
    Ok(())
}

/// Writes a member, optionally with its score. In RESP3, member and score form a nested array.
fn reply_pair(name: &[u8], score: f64, with_score: bool, reply: &mut ReplyBuffer) {
    if with_score && reply.protocol == Protocol::Resp3 {
        reply.array(2);
    }
    reply.bulk(name);
    if with_score {
        reply.double(score);
    }
}

/// Begins an array of `count` members for [`reply_pair`].
fn begin_pairs(count: usize, with_scores: bool, reply: &mut ReplyBuffer) {
    let flat = with_scores && reply.protocol == Protocol::Resp2;
    reply.array(if flat { 2 * count } else { count });
}

/// Removes members from an end. Returns them in the order of their removal.
fn pop(
    txn: &mut Transaction<'_>,
    key: &[u8],
    end: End,
    count: usize,
) -> Result<Vec<(Bytes<'static>, f64)>, Failure> {
    let popped = txn.pop_scored(key, end, count)?;
    if !popped.is_empty() {
        txn.announce(b'z', if end == End::Left { "zpopmin" } else { "zpopmax" }, key);
    }
    Ok(popped)
}

fn pop_some(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    end: End,
) -> CommandResult {
    if args.len() > 3 {
        return Err(Failure::Syntax);
    }
    let count = args.get(2).map(parse_count).transpose()?;
    let popped = pop(txn, args.at(1), end, count.unwrap_or(1))?;
    match (count, &popped[..]) {
        // Without a count, even RESP3 replies with a flat pair instead of nested arrays.
        (None, [(name, score)]) => {
            reply.array(2);
            reply.bulk(name);
            reply.double(*score);
        }
        _ => {
            begin_pairs(popped.len(), true, reply);
            popped.iter().for_each(|(name, score)| reply_pair(name, *score, true, reply));
        }
    }
    Ok(())
}

/// Pops for BZPOPMIN and BZPOPMAX.
fn pop_first(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    end: End,
) -> BlockingResult {
    // The last argument is the timeout.
    for key in args.from(1).take(args.len() - 2) {
        if let [(name, score)] = &pop(txn, key, end, 1)?[..] {
            reply.array(3);
            reply.bulk(key);
            reply.bulk(name);
            reply.double(*score);
            return Ok(Executed::Replied);
        }
    }
    Ok(Executed::WouldBlock)
}

/// `ZMPOP` and `BZMPOP`: pops from the first sorted set that has members. `first` is the position
/// of `numkeys`.
fn pop_several(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    first: usize,
    reply: &mut ReplyBuffer,
) -> BlockingResult {
    let (keys, rest) = parse_keys(args, first)?;
    let end = match Keyword::of(args.at(rest)).as_slice() {
        b"min" => End::Left,
        b"max" => End::Right,
        _ => return Err(Failure::Syntax),
    };
    let count = parse_pop_count(args, rest + 1)?;
    for key in keys {
        let popped = pop(txn, key, end, count)?;
        // The first key that has members is the only one that is changed.
        if popped.is_empty() {
            continue;
        }
        reply.array(2);
        reply.bulk(key);
        reply.array(popped.len());
        for (name, score) in popped {
            reply.array(2);
            reply.bulk(&name);
            reply.double(score);
        }
        return Ok(Executed::Replied);
    }
    Ok(Executed::WouldBlock)
}

fn zmpop(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    if pop_several(txn, args, 1, reply)? == Executed::WouldBlock {
        reply.null_array();
    }
    Ok(())
}

fn bzmpop(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> BlockingResult {
    pop_several(txn, args, 2, reply)
}

// ---- Ranges by rank, by score and by name -------------------------------------------------------

/// What the two bounds of a range are: ranks, scores or names (`BYLEX`).
#[derive(Clone, Copy, PartialEq, Eq)]
enum RangeBy {
    Rank,
    Score,
    Name,
}

/// A bound of a range of scores, such as `5`, or `(5` to exclude 5.
struct ScoreBound {
    score: f64,
    is_inclusive: bool,
}

impl ScoreBound {
    fn parse(text: &[u8]) -> Result<ScoreBound, Failure> {
        let (text, is_inclusive) = match text {
            [b'(', rest @ ..] => (rest, false),
            _ => (text, true),
        };
        // Redis parses a bound with C's `strtod`, which skips leading spaces, and parses an empty
        // text as 0.
        let score = if text.is_empty() { Some(0.0) } else { parse_float(text.trim_ascii_start()) };
        let score = score.ok_or_else(|| Failure::other("ERR min or max is not a float"))?;
        Ok(ScoreBound { score, is_inclusive })
    }

    /// Returns the number of members below this bound. With `above`, members with exactly this
    /// score count too.
    fn rank(&self, members: &ElementsRef<'_>, above: bool) -> usize {
        match above {
            false => members.count_before(self.score, &[]),
            // Counting up to the next float includes this score. Infinity has no next float.
            true if self.score == f64::INFINITY => members.len(),
            true => members.count_before((self.score + 0.0).next_up(), &[]),
        }
    }
}

/// A bound of a range of names: `-`, `+`, `[name` or `(name`.
enum LexBound<'a> {
    Lowest,
    Greatest,
    At { name: &'a [u8], is_inclusive: bool },
}

impl<'a> LexBound<'a> {
    fn parse(text: &'a [u8]) -> Result<LexBound<'a>, Failure> {
        match text {
            b"-" => Ok(LexBound::Lowest),
            b"+" => Ok(LexBound::Greatest),
            [b'[', name @ ..] => Ok(LexBound::At { name, is_inclusive: true }),
            [b'(', name @ ..] => Ok(LexBound::At { name, is_inclusive: false }),
            _ => Err(Failure::other("ERR min or max not valid string range item")),
        }
    }

    /// True if a member's name satisfies this bound.
    fn admits(&self, member: &[u8], is_lower: bool) -> bool {
        match self {
            LexBound::Lowest => is_lower,
            LexBound::Greatest => !is_lower,
            LexBound::At { name, is_inclusive } if member == *name => *is_inclusive,
            LexBound::At { name, .. } => (member > *name) == is_lower,
        }
    }

    /// Returns the number of members before this bound, which is the range's lower bound if
    /// `is_lower`. The result is only meaningful if all members have the same score, and so are
    /// sorted by name.
    fn rank(&self, members: &ElementsRef<'_>, is_lower: bool) -> usize {
        let score = members.range(0..1).next().map_or(0.0, |first| first.score());
        match self {
            LexBound::Lowest => 0,
            LexBound::Greatest => members.len(),
            LexBound::At { name, is_inclusive } => {
                let before = members.count_before(score, name);
                let next = members.range(before..before + 1).next();
                let is_there = next.is_some_and(|next| next.name() == *name);
                // If a member equals the bound, the rank lies after that member in two cases: an
                // exclusive lower bound, and an inclusive upper bound.
                before + usize::from(is_there && is_lower != *is_inclusive)
            }
        }
    }
}

/// The ranks between two scores.
fn by_score(members: &ElementsRef<'_>, min: &[u8], max: &[u8]) -> Result<Range<usize>, Failure> {
    let min = ScoreBound::parse(min)?;
    let max = ScoreBound::parse(max)?;
    let start = min.rank(members, !min.is_inclusive);
    Ok(start..max.rank(members, max.is_inclusive).max(start))
}

/// The ranks between two names.
fn by_name(members: &ElementsRef<'_>, min: &[u8], max: &[u8]) -> Result<Range<usize>, Failure> {
    let min = LexBound::parse(min)?;
    let max = LexBound::parse(max)?;
    let first = members.range(0..1).next();
    let last = members.range_back(0..members.len()).next();
    let (Some(first), Some(last)) = (first, last) else { return Ok(0..0) };
    // If all scores are equal, the members are sorted by name, and a binary search works. If the
    // scores differ and the sorted set is large, Redis's result is arbitrary, so the same search
    // will do.
    if first.score() == last.score() || members.len() > MAX_LISTPACK_LEN {
        let start = min.rank(members, true);
        return Ok(start..max.rank(members, false).max(start));
    }
    // A small sorted set with several scores: Redis returns the first run of consecutive members
    // within the bounds.
    if !min.admits(last.name(), true) || !max.admits(first.name(), false) {
        return Ok(0..0);
    }
    let start = members.iter().take_while(|it| !min.admits(it.name(), true)).count();
    let inside = members.range(start..members.len());
    Ok(start..start + inside.take_while(|it| max.admits(it.name(), false)).count())
}

/// A request for a range, as the options of ZRANGE describe it.
struct RangeRequest {
    by: RangeBy,
    reverse: bool,
    with_scores: bool,
    /// Offset and count of LIMIT. A negative count means all remaining members.
    limit: Option<(i64, i64)>,
}

impl RangeRequest {
    fn new(by: RangeBy, reverse: bool) -> RangeRequest {
        RangeRequest { by, reverse, with_scores: false, limit: None }
    }

    /// Parses the options from position `from` on. `any_form` is true for `ZRANGE` and
    /// `ZRANGESTORE`, the only commands that accept `REV`, `BYSCORE` and `BYLEX`.
    fn options(
        mut self,
        args: Args<'_>,
        from: usize,
        any_form: bool,
    ) -> Result<RangeRequest, Failure> {
        let mut remaining = args.from(from);
        while let Some(arg) = remaining.next() {
            match Keyword::of(arg).as_slice() {
                b"withscores" => self.with_scores = true,
                b"limit" => {
                    let skip = remaining.next().ok_or(Failure::Syntax)?;
                    let count = remaining.next().ok_or(Failure::Syntax)?;
                    self.limit = Some((parse_integer(skip)?, parse_integer(count)?));
                }
                // Only ZRANGE and ZRANGESTORE take these options. The older commands imply the form
                // by their name.
                b"rev" if any_form => self.reverse = true,
                b"byscore" if any_form => self.by = RangeBy::Score,
                b"bylex" if any_form => self.by = RangeBy::Name,
                _ => return Err(Failure::Syntax),
            }
        }
        if self.limit.is_some() && self.by == RangeBy::Rank {
            return Err(Failure::other(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or \
                 BYLEX",
            ));
        }
        if self.with_scores && self.by == RangeBy::Name {
            return Err(Failure::other(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
            ));
        }
        Ok(self)
    }

    /// Returns a snapshot of the sorted set whose key is at position `key`, and the ranks between
    /// the two bounds that follow the key.
    fn find(
        &self,
        txn: &mut Transaction<'_>,
        args: Args<'_>,
        key: usize,
    ) -> Result<(Elements, Range<usize>), Failure> {
        let members = txn.elements(args.at(key), SortedSet);
        let members = members.map_err(|error| self.refusal(args, key, error))?;
        let ranks = self.ranks(&members.borrowed(), args.at(key + 1), args.at(key + 2))?;
        Ok((members, ranks))
    }

    /// Like [`RangeRequest::find`] for the key at position 1, but passes the result to `visit`.
    /// This is faster, because it takes no snapshot.
    fn read(
        &self,
        txn: &mut Transaction<'_>,
        args: Args<'_>,
        visit: impl FnOnce(ElementsRef<'_>, Range<usize>),
    ) -> CommandResult {
        let read = txn.read_elements(args.at(1), SortedSet, |members| {
            self.ranks(&members, args.at(2), args.at(3)).map(|ranks| visit(members, ranks))
        });
        read.map_err(|error| self.refusal(args, 1, error))?
    }

    /// Returns the error for a sorted set that could not be read. As in Redis, an invalid bound
    /// takes precedence over a wrong type.
    fn refusal(&self, args: Args<'_>, key: usize, error: TransactionError) -> Failure {
        let none = Elements::none(SortedSet);
        let ranks = self.ranks(&none.borrowed(), args.at(key + 1), args.at(key + 2));
        ranks.err().unwrap_or_else(|| error.into())
    }

    /// Returns the ranks between two bounds, after applying `LIMIT`. Ranks count from the lowest
    /// score, also in a reversed range.
    fn ranks(
        &self,
        members: &ElementsRef<'_>,
        from: &[u8],
        to: &[u8],
    ) -> Result<Range<usize>, Failure> {
        // In a reversed range of scores or names the greater end comes first.
        let (min, max) = if self.reverse { (to, from) } else { (from, to) };
        let found = match self.by {
            RangeBy::Score => by_score(members, min, max)?,
            RangeBy::Name => by_name(members, min, max)?,
            RangeBy::Rank => {
                let found = ranks(parse_integer(from)?, parse_integer(to)?, members.len());
                match self.reverse {
                    true => members.len() - found.end..members.len() - found.start,
                    false => found,
                }
            }
        };
        let Some((skip, count)) = self.limit else { return Ok(found) };
        // As in Redis, a negative offset gives an empty result.
        let Ok(skip) = usize::try_from(skip) else { return Ok(0..0) };
        let skip = skip.min(found.len());
        let count = usize::try_from(count).unwrap_or(usize::MAX).min(found.len() - skip);
        Ok(match self.reverse {
            true => found.end - skip - count..found.end - skip,
            false => found.start + skip..found.start + skip + count,
        })
    }
}

/// Collects the members with these ranks in the order of the request.
fn collect(members: &Elements, ranks: Range<usize>, reverse: bool) -> Vec<Element<'_>> {
    if reverse { members.range_back(ranks).collect() } else { members.range(ranks).collect() }
}

/// `ZREVRANGE`, `ZRANGEBYSCORE` and the other commands whose name implies the kind of range. With
/// `End::Right`, the highest score comes first.
fn range_by(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    by: RangeBy,
    end: End,
) -> CommandResult {
    reply_range(
        txn,
        args,
        reply,
        &RangeRequest::new(by, end == End::Right).options(args, 4, false)?,
    )
}

fn reply_range(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    request: &RangeRequest,
) -> CommandResult {
    request.read(txn, args, |members, ranks| {
        begin_pairs(ranks.len(), request.with_scores, reply);
        let write = |member: Element<'_>| {
            reply_pair(member.name(), member.score(), request.with_scores, reply)
        };
        match request.reverse {
            true => members.range_back(ranks).for_each(write),
            false => members.range(ranks).for_each(write),
        }
    })
}

fn zrange(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply_range(txn, args, reply, &RangeRequest::new(RangeBy::Rank, false).options(args, 4, true)?)
}

/// ZCOUNT and ZLEXCOUNT.
fn count_range(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    by: RangeBy,
) -> CommandResult {
    RangeRequest::new(by, false).read(txn, args, |_, ranks| reply.count(ranks.len()))
}

fn zrangestore(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let request = RangeRequest::new(RangeBy::Rank, false).options(args, 5, true)?;
    // ZRANGESTORE always stores the scores, so WITHSCORES is a syntax error.
    if request.with_scores {
        return Err(Failure::Syntax);
    }
    let (members, ranks) = request.find(txn, args, 2)?;
    let found = collect(&members, ranks, request.reverse);
    store_sorted_set(
        txn,
        args.at(1),
        "zrangestore",
        found.iter().map(|member| (member.name(), member.score())),
    )?;
    reply.count(found.len());
    Ok(())
}

fn remove_range(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    by: RangeBy,
) -> CommandResult {
    let (members, ranks) = RangeRequest::new(by, false).find(txn, args, 1)?;
    let names = members.into_names(ranks.clone());
    let mut set = txn.sorted_set_mut(args.at(1))?;
    reply.count(ranks.len());
    for name in &names {
        set.remove(name)?;
    }
    if !ranks.is_empty() && txn.is_announcing() {
        txn.announce(b'z', &args.name(), args.at(1));
    }
    Ok(())
}

/// Splits a large `ZREMRANGEBY…` into a command that removes the lowest chunk of the range, and one
/// that removes the rest.
fn split_range_removal(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    by: RangeBy,
) -> Result<RemovalSplit, Failure> {
    let (_, ranks) = RangeRequest::new(by, false).find(txn, args, 1)?;
    if ranks.len() <= REMOVAL_CHUNK_LEN {
        return Ok(None);
    }
    let remove = |start, stop| with_ranks("zremrangebyrank", args.at(1), start, stop);
    let chunk_len = REMOVAL_CHUNK_LEN as i64;
    let first = remove(ranks.start as i64, ranks.start as i64 + chunk_len - 1);
    if by != RangeBy::Rank {
        return Ok(Some([first, args.from(0).collect()]));
    }
    let start = parse_integer(args.at(2))?;
    let stop = parse_integer(args.at(3))?;
    let rest = remove(
        if start < 0 { start + chunk_len } else { start },
        if stop < 0 { stop } else { stop - chunk_len },
    );
    Ok(Some([first, rest]))
}

// ---- Unions, intersections and differences ------------------------------------------------------
//
// A plain set can be a source too. Each of its members then has the score 1.

/// Function that combines the scores of a member in several sets.
#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

impl Aggregate {
    fn of(self, one: f64, other: f64) -> f64 {
        match self {
            // The sum of opposite infinities is NaN, which counts as 0, as in Redis.
            Aggregate::Sum if (one + other).is_nan() => 0.0,
            Aggregate::Sum => one + other,
            Aggregate::Min => one.min(other),
            Aggregate::Max => one.max(other),
        }
    }
}

/// The sets that a command combines, with their weights and its options.
struct CombineRequest {
    sets: Vec<Elements>,
    weights: Vec<f64>,
    aggregate: Aggregate,
    with_scores: bool,
}

fn no_keys(args: Args<'_>) -> Failure {
    Failure::Other(format!("ERR at least 1 input key is needed for '{}' command", args.name()))
}

/// Returns the members of the set or sorted set under a key.
fn set_or_sorted_set(txn: &mut Transaction<'_>, key: &[u8]) -> Result<Elements, Failure> {
    txn.value(key, |value| match value {
        Value::Missing => Ok(Elements::none(SortedSet)),
        Value::Set(members) | Value::SortedSet(members) => Ok(members),
        _ => Err(Failure::WrongType),
    })
}

impl CombineRequest {
    /// Parses the arguments from `numkeys` on, which is at position `first`, and reads the source
    /// sets.
    fn parse(
        txn: &mut Transaction<'_>,
        args: Args<'_>,
        first: usize,
        operation: Operation,
    ) -> Result<CombineRequest, Failure> {
        let count = parse_i64(args.at(first)).ok_or(Failure::NotInteger)?;
        let count = usize::try_from(count).ok().filter(|count| *count > 0);
        let count = count.ok_or_else(|| no_keys(args))?;
        if count > args.len() - first - 1 {
            return Err(Failure::Syntax);
        }
        let keys = args.from(first + 1).take(count);
        let sets = keys.map(|key| set_or_sorted_set(txn, key)).collect::<Result<_, _>>()?;
        let weights = vec![1.0; count];
        let mut request =
            CombineRequest { sets, weights, aggregate: Aggregate::Sum, with_scores: false };
        // ZDIFF takes neither weights nor a function, because its result has the scores of the
        // first set.
        let has_scores = operation != Operation::Difference;
        // In the STORE variants, the destination precedes the number of keys.
        let is_stored = first > 1;
        let mut remaining = args.from(first + 1 + count);
        while let Some(arg) = remaining.next() {
            match arg.to_ascii_lowercase().as_slice() {
                b"weights" if has_scores && remaining.len() >= count => {
                    for weight in &mut request.weights {
                        let text = remaining.next().unwrap_or_default();
                        let refusal = || Failure::other("ERR weight value is not a float");
                        *weight = parse_float(text).ok_or_else(refusal)?;
                    }
                }
                b"aggregate" if has_scores => {
                    let function = remaining.next().ok_or(Failure::Syntax)?;
                    request.aggregate = match function.to_ascii_lowercase().as_slice() {
                        b"sum" => Aggregate::Sum,
                        b"min" => Aggregate::Min,
                        b"max" => Aggregate::Max,
                        _ => return Err(Failure::Syntax),
                    };
                }
                b"withscores" if !is_stored => request.with_scores = true,
                _ => return Err(Failure::Syntax),
            }
        }
        Ok(request)
    }

    /// The result, in the order of the scores and names.
    fn combine(&self, txn: &Transaction<'_>, operation: Operation) -> Vec<(Bytes<'_>, f64)> {
        let mut all: BTreeMap<Bytes<'_>, Option<f64>> = operation
            .apply(txn, &self.sets, usize::MAX)
            .into_iter()
            .map(|name| (name, None))
            .collect();
        let mut sets: Vec<_> = self.sets.iter().zip(&self.weights).collect();
        // Redis begins with the smallest set. Use the same order, because it decides the rounding
        // of a sum.
        if !matches!(operation, Operation::Difference) {
            sets.sort_by_key(|(set, _)| set.len());
        }
        for (set, weight) in sets {
            if txn.charge(16 * set.len().min(all.len()) as u64, 0).is_err() {
                break;
            }
            let add = |member: &Element<'_>, sum: &mut Option<f64>| {
                let score = weighted(set, member, *weight);
                *sum = Some(sum.map_or(score, |sum| self.aggregate.of(sum, score)));
            };
            // Iterate over whichever is smaller, the source or the result. A union may have many
            // small sources, and an intersection a small result.
            if set.len() < all.len() {
                set.iter().for_each(|it| {
                    all.get_mut(it.name()).into_iter().for_each(|sum| add(&it, sum))
                });
            } else {
                all.iter_mut()
                    .for_each(|(name, sum)| set.get(name).into_iter().for_each(|it| add(&it, sum)));
            }
        }
        let mut all: Vec<_> =
            all.into_iter().filter_map(|(name, sum)| Some((name, sum?))).collect();
        // Adding 0.0 turns -0 into 0, because both must compare as equal scores.
        all.sort_by(|one, other| (one.1 + 0.0).total_cmp(&(other.1 + 0.0)));
        all
    }
}

/// The score of a member times the weight of its set.
fn weighted(set: &Elements, member: &Element<'_>, weight: f64) -> f64 {
    let score = if set.of() == SortedSet { member.score() } else { 1.0 };
    let product = score * weight;
    // Infinity times zero is NaN, which counts as 0, as in Redis.
    if product.is_nan() { 0.0 } else { product }
}

fn combine_and_reply(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    operation: Operation,
) -> CommandResult {
    let request = CombineRequest::parse(txn, args, 1, operation)?;
    let members = request.combine(txn, operation);
    begin_pairs(members.len(), request.with_scores, reply);
    for (name, score) in members {
        reply_pair(&name, score, request.with_scores, reply);
    }
    Ok(())
}

fn combine_and_store(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    operation: Operation,
) -> CommandResult {
    let request = CombineRequest::parse(txn, args, 2, operation)?;
    let members = request.combine(txn, operation);
    reply.count(members.len());
    store_sorted_set(
        txn,
        args.at(1),
        &args.name(),
        members.iter().map(|(name, score)| (&**name, *score)),
    )
}

fn zintercard(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    // Redis words this error differently for ZINTERCARD than for SINTERCARD.
    if parse_i64(args.at(1)).is_some_and(|keys| keys < 1) {
        return Err(no_keys(args));
    }
    let (keys, max) = parse_intercard(args)?;
    let sets = args
        .from(2)
        .take(keys)
        .map(|key| set_or_sorted_set(txn, key))
        .collect::<Result<Vec<_>, _>>()?;
    reply.count(Operation::Intersection.apply(txn, &sets, max).len());
    Ok(())
}
