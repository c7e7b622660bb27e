//! Sorted sets: members with a score each.

use std::collections::BTreeMap;

use tombolo::raw::{CollectionType::SortedSet, Member, PartKey, Total, Transaction};

use super::super::super::{
    failure::Failure,
    number::parse_float,
    parser::Args,
    reply::{Protocol, Reply},
};
use super::{
    Done, Held, held, held_to_add,
    list_moves::{parse_keys, parse_pop_count},
    numbers::parse_count,
    random,
};

/// Options of ZADD.
#[derive(Clone, Copy, Default)]
struct Options {
    only_new: bool,
    only_present: bool,
    only_greater: bool,
    only_less: bool,
    /// Option CH: the reply is the number of changed members, not that of new ones.
    count_changes: bool,
    increment: bool,
}

impl Options {
    /// Parses the options. Returns the index of the first score, too.
    fn parse(args: Args<'_>) -> Result<(Options, usize), Failure> {
        let mut options = Options::default();
        let mut first = 2;
        for word in args.from(2) {
            match word.to_ascii_lowercase().as_slice() {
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
        let words = args.len() - first;
        if words == 0 || !words.is_multiple_of(2) {
            return Err(Failure::Syntax);
        }
        let Options { only_new, only_present, only_greater, only_less, increment, .. } = options;
        let text = if only_new && only_present {
            "ERR XX and NX options at the same time are not compatible"
        } else if (only_greater && (only_less || only_new)) || (only_less && only_new) {
            "ERR GT, LT, and/or NX options at the same time are not compatible"
        } else if increment && words > 2 {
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
        let is_held_up =
            (self.only_greater && after <= before) || (self.only_less && after >= before);
        Ok((!is_held_up).then_some(after))
    }
}

fn parse_score(text: &[u8]) -> Result<f64, Failure> {
    parse_float(text).ok_or_else(|| Failure::other("ERR value is not a valid float"))
}

/// Executes ZADD. Members with an unchanged score are written again: otherwise a concurrent ZREM on
/// another node would remove them.
pub(crate) fn zadd(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let (options, first) = Options::parse(args)?;
    // As in Redis nothing is written if any score is wrong.
    let scores = (first..args.len()).step_by(2).map(|pair| parse_score(args.at(pair)));
    let scores: Vec<f64> = scores.collect::<Result<_, _>>()?;
    let key = args.at(1);
    let members = held(at, key, SortedSet)?;
    let mut written: BTreeMap<&[u8], f64> = BTreeMap::new();
    let mut new = 0;
    let mut changed = 0;
    let mut result = None;
    for (score, name) in scores.iter().copied().zip(args.from(first + 1).step_by(2)) {
        // If a member is named twice, the second occurrence sees the score from the first.
        let before = written.get(name).copied().or_else(|| members.get(name).map(Member::score));
        result = options.decide(before, score)?;
        if let Some(after) = result {
            new += usize::from(before.is_none());
            changed += usize::from(before.is_some_and(|before| before != after));
            written.insert(name, after);
        }
    }
    // Options such as XX may have excluded every member. The sorted set must not be created then.
    if !written.is_empty() {
        held_to_add(at, key, SortedSet)?;
    }
    for (name, score) in written {
        let part = PartKey::member(SortedSet, key, name);
        if options.increment {
            // Store the increment instead of the sum, so that increments of other islands add up.
            result = Some(add(at, &members, part, scores[0])?);
        } else {
            at.put_member(&members, part, &score.to_be_bytes(), None)?;
        }
    }
    match result {
        Some(score) if options.increment => reply.precise_double(score),
        None if options.increment => reply.null(),
        _ => reply.count(if options.count_changes { new + changed } else { new }),
    }
    Ok(())
}

pub(crate) fn zincrby(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let by = parse_score(args.at(2))?;
    let key = args.at(1);
    let name = args.at(3);
    let members = held_to_add(at, key, SortedSet)?;
    // `decide` is called only to refuse a sum that would be NaN.
    let options = Options { increment: true, ..Options::default() };
    options.decide(members.get(name).map(Member::score), by)?;
    reply.precise_double(add(at, &members, PartKey::member(SortedSet, key, name), by)?);
    Ok(())
}

/// Adds to a score so that the increments of other islands add up. Returns the new score.
fn add(at: &mut Transaction, members: &Held, part: PartKey<'_>, by: f64) -> Result<f64, Failure> {
    let score = at.add_to_member(members, part, Total { whole: 0, part: by })?;
    Ok(score.try_into().map_or(0.0, f64::from_be_bytes))
}

/// Returns true for a ZADD that depends on the present scores.
pub(super) fn has_condition(args: Args<'_>) -> bool {
    Options::parse(args).is_ok_and(|(it, _)| {
        it.only_new || it.only_present || it.only_greater || it.only_less || it.increment
    })
}

pub(crate) fn zrem(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(1);
    let members = held(at, key, SortedSet)?;
    let mut gone = std::collections::BTreeSet::new();
    for name in args.from(2).filter(|name| members.get(name).is_some()) {
        at.remove_member(&members, PartKey::member(SortedSet, key, name))?;
        gone.insert(name);
    }
    reply.count(gone.len());
    Ok(())
}

pub(crate) fn zcard(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    reply.count(held(at, args.at(1), SortedSet)?.len());
    Ok(())
}

fn score_or_null(members: &Held, name: &[u8], reply: &mut Reply) {
    match members.get(name) {
        Some(member) => reply.precise_double(member.score()),
        None => reply.null(),
    }
}

pub(crate) fn zscore(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    score_or_null(&held(at, args.at(1), SortedSet)?, args.at(2), reply);
    Ok(())
}

pub(crate) fn zmscore(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let members = held(at, args.at(1), SortedSet)?;
    reply.array(args.len() - 2);
    args.from(2).for_each(|name| score_or_null(&members, name, reply));
    Ok(())
}

fn rank(at: &mut Transaction, args: Args<'_>, reply: &mut Reply, from_end: bool) -> Done {
    let with_score = match (args.get(3), args.len()) {
        (None, _) => false,
        (Some(word), 4) if word.eq_ignore_ascii_case(b"withscore") => true,
        _ => return Err(Failure::Syntax),
    };
    let members = held(at, args.at(1), SortedSet)?;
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
    reply.count(if from_end { members.len() - 1 - rank } else { rank });
    if with_score {
        reply.precise_double(member.score());
    }
    Ok(())
}

pub(crate) fn zrank(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    rank(at, args, reply, false)
}

pub(crate) fn zrevrank(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    rank(at, args, reply, true)
}

pub(crate) fn zrandmember(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let request = random::Request::parse(args, Some("withscores"))?;
    let members = held(at, args.at(1), SortedSet)?;
    let with_scores = request.with_more;
    random::reply(at, &members, &request, reply, |member, reply| {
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
        reply.precise_double(score);
    }
}

/// Begins an array of `count` members for [`reply_pair`].
pub(super) fn begin_pairs(count: usize, with_scores: bool, reply: &mut Reply) {
    let flat = with_scores && reply.protocol == Protocol::Resp2;
    reply.array(if flat { 2 * count } else { count });
}

/// Removes members from an end. Returns them in the order of their removal.
fn pop(
    at: &mut Transaction,
    key: &[u8],
    greatest: bool,
    count: usize,
) -> Result<Vec<(Vec<u8>, f64)>, Failure> {
    let members = held(at, key, SortedSet)?;
    let count = count.min(members.len());
    // Read from the end, so that the greatest comes first.
    let taken: Vec<Member<'_>> = match greatest {
        false => members.range(0..count).collect(),
        true => members.range_back(members.len() - count..members.len()).collect(),
    };
    let mut popped = Vec::with_capacity(count);
    for member in taken {
        at.remove_member(&members, PartKey::member(SortedSet, key, member.name()))?;
        popped.push((member.name().to_vec(), member.score()));
    }
    Ok(popped)
}

fn pop_some(at: &mut Transaction, args: Args<'_>, reply: &mut Reply, greatest: bool) -> Done {
    if args.len() > 3 {
        return Err(Failure::Syntax);
    }
    let count = args.get(2).map(parse_count).transpose()?;
    let popped = pop(at, args.at(1), greatest, count.unwrap_or(1))?;
    match (count, &popped[..]) {
        // Without a count, even RESP3 replies with a flat pair instead of nested arrays.
        (None, [(name, score)]) => {
            reply.array(2);
            reply.bulk(name);
            reply.precise_double(*score);
        }
        _ => {
            begin_pairs(popped.len(), true, reply);
            popped.iter().for_each(|(name, score)| reply_pair(name, *score, true, reply));
        }
    }
    Ok(())
}

pub(crate) fn zpopmin(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    pop_some(at, args, reply, false)
}

pub(crate) fn zpopmax(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    pop_some(at, args, reply, true)
}

/// Pops for BZPOPMIN and BZPOPMAX. Writes nothing if no key has members.
fn pop_first(at: &mut Transaction, args: Args<'_>, reply: &mut Reply, greatest: bool) -> Done {
    // The last word is the timeout.
    for key in args.from(1).take(args.len() - 2) {
        if let [(name, score)] = &pop(at, key, greatest, 1)?[..] {
            reply.array(3);
            reply.bulk(key);
            reply.bulk(name);
            reply.precise_double(*score);
            break;
        }
    }
    Ok(())
}

pub(crate) fn bzpopmin(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    pop_first(at, args, reply, false)
}

pub(crate) fn bzpopmax(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    pop_first(at, args, reply, true)
}

/// Pops for ZMPOP and BZMPOP, whose keys begin at the word `first`. Writes nothing if no key has
/// members.
fn pop_several(at: &mut Transaction, args: Args<'_>, first: usize, reply: &mut Reply) -> Done {
    let (keys, rest) = parse_keys(args, first)?;
    let greatest = match args.at(rest).to_ascii_lowercase().as_slice() {
        b"min" => false,
        b"max" => true,
        _ => return Err(Failure::Syntax),
    };
    let count = parse_pop_count(args, rest + 1)?;
    for key in keys {
        let popped = pop(at, key, greatest, count)?;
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
            reply.precise_double(score);
        }
        break;
    }
    Ok(())
}

pub(crate) fn zmpop(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let start = reply.len();
    pop_several(at, args, 1, reply)?;
    if reply.len() == start {
        reply.null_array();
    }
    Ok(())
}

pub(crate) fn bzmpop(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    pop_several(at, args, 2, reply)
}
