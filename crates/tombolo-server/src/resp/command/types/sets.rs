//! Sets: members without order.

use std::collections::BTreeSet;

use tombolo::raw::{CollectionType::Set, PartKey, Transaction};

use super::super::super::{failure::Failure, number::parse_i64, parser::Args, reply::Reply};
use super::{Done, Held, held, held_to_add, numbers::parse_count, random};

/// Executes SADD. Existing members are written again: otherwise a concurrent SREM on another node
/// would remove them.
pub(crate) fn sadd(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(1);
    let members = held_to_add(at, key, Set)?;
    let mut new = BTreeSet::new();
    for member in args.from(2) {
        // A member that exists is written again, so that a concurrent SREM does not remove it.
        at.put_part(PartKey::member(Set, key, member), &[], None)?;
        if members.get(member).is_none() {
            new.insert(member);
        }
    }
    reply.count(new.len());
    Ok(())
}

pub(crate) fn srem(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(1);
    let members = held(at, key, Set)?;
    let mut gone = BTreeSet::new();
    for member in args.from(2).filter(|member| members.get(member).is_some()) {
        at.remove_part(PartKey::member(Set, key, member), None)?;
        gone.insert(member);
    }
    reply.count(gone.len());
    Ok(())
}

pub(crate) fn smembers(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let members = held(at, args.at(1), Set)?;
    reply.set(members.len());
    members.iter().for_each(|member| reply.bulk(member.name()));
    Ok(())
}

pub(crate) fn sismember(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let members = held(at, args.at(1), Set)?;
    reply.integer(members.get(args.at(2)).is_some().into());
    Ok(())
}

pub(crate) fn smismember(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let members = held(at, args.at(1), Set)?;
    reply.array(args.len() - 2);
    args.from(2).for_each(|member| reply.integer(members.get(member).is_some().into()));
    Ok(())
}

pub(crate) fn scard(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    reply.count(held(at, args.at(1), Set)?.len());
    Ok(())
}

pub(crate) fn smove(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let from = args.at(1);
    let to = args.at(2);
    let member = args.at(3);
    let source = held(at, from, Set)?;
    if source.is_empty() {
        // As in Redis, the destination's type is not checked if the source is empty.
        reply.integer(0);
        return Ok(());
    }
    held(at, to, Set)?;
    let moves = source.get(member).is_some();
    if moves && from != to {
        at.remove_part(PartKey::member(Set, from, member), None)?;
        held_to_add(at, to, Set)?;
        at.put_part(PartKey::member(Set, to, member), &[], None)?;
    }
    reply.integer(moves.into());
    Ok(())
}

pub(crate) fn spop(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(1);
    let count = args.get(2).map(parse_count).transpose()?;
    if args.len() > 3 {
        return Err(Failure::Syntax);
    }
    let members = held(at, key, Set)?;
    let ranks = random::distinct(members.len(), count.unwrap_or(1));
    match count {
        Some(_) => reply.set(ranks.len()),
        None if ranks.is_empty() => reply.null(),
        None => {}
    }
    // The ranks stay valid while members are removed, because `members` does not change.
    for rank in ranks {
        for member in members.range(rank..rank + 1) {
            reply.bulk(member.name());
            at.remove_part(PartKey::member(Set, key, member.name()), None)?;
        }
    }
    Ok(())
}

pub(crate) fn srandmember(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let request = random::Request::parse(args, None)?;
    let members = held(at, args.at(1), Set)?;
    random::reply(at, &members, &request, reply, |member, reply| reply.bulk(member.name()));
    Ok(())
}

/// Operation on several sets.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Union,
    Intersection,
    /// The members of the first set that are in no other set.
    Difference,
}

impl Operation {
    /// Returns up to `most` members of the operation's result.
    fn apply(self, sets: &[Held], most: usize) -> Vec<&[u8]> {
        let Some((first, others)) = sets.split_first() else { return Vec::new() };
        match self {
            Operation::Union => {
                let all = sets.iter().flat_map(|set| set.iter().map(|member| member.name()));
                all.collect::<BTreeSet<_>>().into_iter().take(most).collect()
            }
            Operation::Intersection => {
                // The smallest set has the fewest members to look up in the others.
                let smallest = sets.iter().min_by_key(|set| set.len()).unwrap_or(first);
                let names = smallest.iter().map(|member| member.name());
                names
                    .filter(|name| sets.iter().all(|set| set.get(name).is_some()))
                    .take(most)
                    .collect()
            }
            Operation::Difference => {
                let names = first.iter().map(|member| member.name());
                names
                    .filter(|name| others.iter().all(|set| set.get(name).is_none()))
                    .take(most)
                    .collect()
            }
        }
    }
}

/// Returns the sets under some keys, which may be empty.
fn sets<'a>(
    at: &mut Transaction,
    keys: impl Iterator<Item = &'a [u8]>,
) -> Result<Vec<Held>, Failure> {
    keys.map(|key| held(at, key, Set)).collect()
}

fn combine(at: &mut Transaction, args: Args<'_>, reply: &mut Reply, operation: Operation) -> Done {
    let sets = sets(at, args.from(1))?;
    let members = operation.apply(&sets, usize::MAX);
    reply.set(members.len());
    members.iter().for_each(|member| reply.bulk(member));
    Ok(())
}

/// Stores the result under the first key, replacing whatever that key holds.
fn combine_and_store(
    at: &mut Transaction,
    args: Args<'_>,
    reply: &mut Reply,
    operation: Operation,
) -> Done {
    let key = args.at(1);
    let sets = sets(at, args.from(2))?;
    let members = operation.apply(&sets, usize::MAX);
    // The source sets are snapshots, so the destination may also be a source.
    at.delete(key)?;
    held_to_add(at, key, Set)?;
    for member in &members {
        at.put_part(PartKey::member(Set, key, member), &[], None)?;
    }
    reply.count(members.len());
    Ok(())
}

pub(crate) fn sunion(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    combine(at, args, reply, Operation::Union)
}

pub(crate) fn sinter(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    combine(at, args, reply, Operation::Intersection)
}

pub(crate) fn sdiff(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    combine(at, args, reply, Operation::Difference)
}

pub(crate) fn sunionstore(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    combine_and_store(at, args, reply, Operation::Union)
}

pub(crate) fn sinterstore(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    combine_and_store(at, args, reply, Operation::Intersection)
}

pub(crate) fn sdiffstore(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    combine_and_store(at, args, reply, Operation::Difference)
}

pub(crate) fn sintercard(at: &mut Transaction, args: Args<'_>, reply: &mut Reply) -> Done {
    let (keys, most) = parse_intercard(args)?;
    let sets = sets(at, args.from(2).take(keys))?;
    reply.count(Operation::Intersection.apply(&sets, most).len());
    Ok(())
}

/// Parses the number of keys and the limit of SINTERCARD and ZINTERCARD.
pub(super) fn parse_intercard(args: Args<'_>) -> Result<(usize, usize), Failure> {
    let keys = parse_i64(args.at(1)).and_then(|keys| usize::try_from(keys).ok());
    let keys = keys.filter(|keys| *keys > 0);
    let keys = keys.ok_or_else(|| Failure::other("ERR numkeys should be greater than 0"))?;
    if keys > args.len() - 2 {
        return Err(Failure::other("ERR Number of keys can't be greater than number of args"));
    }
    let mut most = usize::MAX;
    let mut words = args.from(2 + keys);
    while let Some(word) = words.next() {
        if !word.eq_ignore_ascii_case(b"limit") {
            return Err(Failure::Syntax);
        }
        let limit = parse_i64(words.next().ok_or(Failure::Syntax)?);
        let limit = limit.and_then(|limit| usize::try_from(limit).ok());
        let limit = limit.ok_or_else(|| Failure::other("ERR LIMIT can't be negative"))?;
        // As in Redis, a LIMIT of 0 means no limit.
        most = if limit == 0 { usize::MAX } else { limit };
    }
    Ok((keys, most))
}
