//! Sorted sets: members with a score each.

use std::iter;

use tombolo_data::{Bytes, CollectionType::SortedSet, End, MembersRef, Transaction};

use crate::{
    commands::{
        arguments::{Keyword, parse_count, parse_keys, parse_pop_count},
        random,
        waits::BlockingResult,
    },
    protocol::{Args, Failure, Protocol, Reply, parse_float},
    spec::{Access, CommandResult, Executed, Route},
};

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
    /// Returns true if the present scores decide what is written.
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
        // From here on the member exists.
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

/// Returns the rights that ZADD needs. With INCR it shows the score, as ZINCRBY does.
pub(super) fn zadd_needs(args: Args<'_>) -> Access {
    let shows_score = ZaddOptions::parse(args).is_ok_and(|(options, _)| options.increment);
    if shows_score { Access::BOTH } else { Access::WRITE }
}

pub(crate) fn zadd(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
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

pub(super) fn zincrby(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let by = parse_score(args.at(2))?;
    let mut set = txn.sorted_set_mut(args.at(1))?;
    // `decide` is called only to refuse a sum that would be NaN.
    let before = set.score(args.at(3))?;
    ZaddOptions { increment: true, ..ZaddOptions::default() }.decide(before, by)?;
    let after = set.add(args.at(3), by)?;
    if before != Some(after) {
        txn.announce(b'z', "zincr", args.at(1));
    }
    // The reply for a new member keeps the sign of a zero, although the set does not.
    reply.double(before.map_or(by, |_| after));
    Ok(())
}

/// A ZADD that depends on the present scores needs the leader.
pub(super) fn zadd_route(args: Args<'_>) -> Route {
    let has_condition =
        ZaddOptions::parse(args).is_ok_and(|(options, _)| options.depends_on_scores());
    if has_condition { Route::Leader } else { Route::Write }
}

/// Job queues claim a job by ZREM of one member, which needs the leader. With several members, the
/// count cannot serve as a claim.
pub(super) fn zrem_route(args: Args<'_>) -> Route {
    if args.len() == 3 { Route::Leader } else { Route::Write }
}

pub(super) fn zrem(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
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

/// Stores a sorted set, replacing whatever the key holds. `event` is announced.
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

pub(super) fn zcard(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    reply.count(txn.read_members(args.at(1), SortedSet, |members| members.len())?);
    Ok(())
}

fn score_or_null(members: &MembersRef<'_>, name: &[u8], reply: &mut Reply) {
    match members.get(name) {
        Some(member) => reply.double(member.score()),
        None => reply.null(),
    }
}

pub(super) fn zscore(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    Ok(txn.read_members(args.at(1), SortedSet, |set| score_or_null(&set, args.at(2), reply))?)
}

pub(super) fn zmscore(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    Ok(txn.read_members(args.at(1), SortedSet, |members| {
        reply.array(args.len() - 2);
        args.from(2).for_each(|name| score_or_null(&members, name, reply));
    })?)
}

pub(super) fn zrank(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    end: End,
) -> CommandResult {
    let with_score = match (args.get(3), args.len()) {
        (None, _) => false,
        (Some(arg), 4) if arg.eq_ignore_ascii_case(b"withscore") => true,
        _ => return Err(Failure::Syntax),
    };
    let members = txn.members(args.at(1), SortedSet)?;
    let found = members.rank(args.at(2)).zip(members.get(args.at(2)));
    let Some((rank, member)) = found else {
        // As in Redis, the null is of the type that the reply would have.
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

pub(super) fn zrandmember(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> CommandResult {
    let request = random::RandomOptions::parse(args, Some("withscores"))?;
    let members = txn.members(args.at(1), SortedSet)?;
    let with_scores = request.with_values;
    random::reply_random(txn, &members, &request, reply, |member, reply| {
        reply_pair(member.name(), member.score(), with_scores, reply);
    });
    Ok(())
}

/// Writes a member, optionally with its score. In RESP3, member and score form a nested array.
pub(super) fn reply_pair(name: &[u8], score: f64, with_score: bool, reply: &mut Reply) {
    if with_score && reply.protocol == Protocol::Resp3 {
        reply.array(2);
    }
    reply.bulk(name);
    if with_score {
        reply.double(score);
    }
}

/// Begins an array of `count` members for [`reply_pair`].
pub(super) fn begin_pairs(count: usize, with_scores: bool, reply: &mut Reply) {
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

pub(super) fn pop_some(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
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
pub(super) fn pop_first(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    end: End,
) -> BlockingResult {
    // The last word is the timeout.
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

/// Pops for ZMPOP and BZMPOP, whose keys begin at the word `first`.
fn pop_several(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    first: usize,
    reply: &mut Reply,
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

pub(super) fn zmpop(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> CommandResult {
    if pop_several(txn, args, 1, reply)? == Executed::WouldBlock {
        reply.null_array();
    }
    Ok(())
}

pub(super) fn bzmpop(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
) -> BlockingResult {
    pop_several(txn, args, 2, reply)
}
