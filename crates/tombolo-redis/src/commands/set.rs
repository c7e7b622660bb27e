//! The commands on sets.
//!
//! Each member is a record of its own, so concurrent `SADD` and `SREM` merge, and need no leader in
//! an `eventual` table. `SPOP` and `SMOVE` do need the leader, so that two clients cannot take the
//! same member.
//!
//! The same commands serve a *bag*, a kind of table in which each key has several values. The
//! transaction presents each key of such a table as a set. The sorted sets reuse [`Operation`] for
//! their unions, intersections and differences.

use std::collections::BTreeSet;

use tombolo_data::CollectionType::Set;
use tombolo_data::{Bytes, Element, Elements, Transaction};

use super::arguments::{parse_count, parse_intercard};
use super::collections::{
    MAX_INTSET_LEN, RandomOptions, distinct_random, reply_random, scan_collection,
};
use crate::protocol::{Args, Failure, ReplyBuffer, parse_i64};
use crate::spec::Run::Data;
use crate::spec::{
    ALL, Access, BOTH, CommandResult, FAST, LEADER, NONE, ONE, READ, Spec, WRITE, command,
};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    command("sadd", -3, WRITE | FAST, ONE, "key member [member ...]",
        "Adds members.", Data(sadd)),
    command("srem", -3, WRITE | FAST, ONE, "key member [member ...]",
        "Deletes members.", Data(srem))
        .removes(),
    command("smembers", 2, READ, ONE, "key",
        "All members.", Data(smembers)),
    command("sismember", 3, READ | FAST, ONE, "key member",
        "Tests if a set has a member.", Data(sismember))
        .reveals_no_content(),
    command("smismember", -3, READ | FAST, ONE, "key member [member ...]",
        "Tests for each member if a set has it.", Data(smismember)),
    command("scard", 2, READ | FAST, ONE, "key",
        "Returns the number of members.", Data(scard))
        .reveals_no_content(),
    command("smove", 4, WRITE | FAST | LEADER, BOTH, "source destination member",
        "Moves a member to another set.", Data(smove))
        .needs(Access::BOTH, Access::WRITE),
    command("spop", -2, WRITE | FAST | LEADER, ONE, "key [count]",
        "Removes random members, and returns them.", Data(spop))
        .reveals_content().removes(),
    command("srandmember", -2, READ, ONE, "key [count]",
        "Random members.", Data(srandmember)),
    command("sunion", -2, READ, ALL, "key [key ...]",
        "Returns the union of sets.",
        Data(|txn, args, reply| combine(txn, args, reply, Operation::Union))),
    command("sinter", -2, READ, ALL, "key [key ...]",
        "Returns the intersection of sets.",
        Data(|txn, args, reply| combine(txn, args, reply, Operation::Intersection))),
    command("sdiff", -2, READ, ALL, "key [key ...]",
        "Returns the members of the first set that are in no other set.",
        Data(|txn, args, reply| combine(txn, args, reply, Operation::Difference))),
    command("sunionstore", -3, WRITE, ALL, "destination key [key ...]",
        "Stores the union of sets.",
        Data(|txn, args, reply| combine_and_store(txn, args, reply, Operation::Union)))
        .needs(Access::WRITE, Access::READ),
    command("sinterstore", -3, WRITE, ALL, "destination key [key ...]",
        "Stores the intersection of sets.",
        Data(|txn, args, reply| combine_and_store(txn, args, reply, Operation::Intersection)))
        .needs(Access::WRITE, Access::READ),
    command("sdiffstore", -3, WRITE, ALL, "destination key [key ...]",
        "Stores the members of the first set that are in no other set.",
        Data(|txn, args, reply| combine_and_store(txn, args, reply, Operation::Difference)))
        .needs(Access::WRITE, Access::READ),
    command("sintercard", -3, READ, NONE, "numkeys key [key ...] [LIMIT limit]",
        "Counts the members of the intersection of sets.", Data(sintercard))
        .numkeys_at(1),
    command("sscan", -3, READ, ONE, "key cursor [MATCH pattern] [COUNT count]",
        "Iterates over the members of a set with a cursor.",
        Data(|txn, args, reply| scan_collection(txn, args, reply, Set))),
];

fn sadd(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let mut set = txn.set_mut(args.at(1))?;
    let mut new = 0;
    for member in args.from(2) {
        new += usize::from(set.insert(member)?);
    }
    if new > 0 {
        txn.announce(b's', "sadd", args.at(1));
    }
    reply.count(new);
    Ok(())
}

fn srem(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let mut set = txn.set_mut(args.at(1))?;
    let mut gone = 0;
    for member in args.from(2) {
        gone += usize::from(set.remove(member)?);
    }
    if gone > 0 {
        txn.announce(b's', "srem", args.at(1));
    }
    reply.count(gone);
    Ok(())
}

fn smembers(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    Ok(txn.read_elements(args.at(1), Set, |members| {
        reply.set(members.len());
        members.iter().for_each(|member| reply.bulk(member.name()));
    })?)
}

fn sismember(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    Ok(txn.set_has(args.at(1), args.from(2), |has| reply.integer(has.into()))?)
}

fn smismember(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.array(args.len() - 2);
    sismember(txn, args, reply)
}

fn scard(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    reply.count(txn.read_elements(args.at(1), Set, |members| members.len())?);
    Ok(())
}

fn smove(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let from = args.at(1);
    let to = args.at(2);
    let member = args.at(3);
    let source = txn.elements(from, Set)?;
    if source.is_empty() {
        // As in Redis, the destination's type is not checked if the source is empty.
        reply.integer(0);
        return Ok(());
    }
    txn.elements(to, Set)?;
    let moves = source.get(member).is_some();
    drop(source);
    if moves && from != to {
        txn.set_mut(from)?.remove(member)?;
        txn.announce(b's', "srem", from);
        if txn.set_mut(to)?.insert(member)? {
            txn.announce(b's', "sadd", to);
        }
    }
    reply.integer(moves.into());
    Ok(())
}

fn spop(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let key = args.at(1);
    let count = args.get(2).map(parse_count).transpose()?;
    if args.len() > 3 {
        return Err(Failure::Syntax);
    }
    let members = txn.elements(key, Set)?;
    let chosen = distinct_random(txn, &members, count.unwrap_or(1));
    let chosen: Vec<_> = chosen.into_iter().map(|member| Bytes::copied(member.name())).collect();
    drop(members);
    match count {
        Some(_) => reply.set(chosen.len()),
        None if chosen.is_empty() => reply.null(),
        None => {}
    }
    let mut set = txn.set_mut(key)?;
    for name in &chosen {
        reply.bulk(name);
        set.remove(name)?;
    }
    if !chosen.is_empty() {
        txn.announce(b's', "spop", key);
    }
    Ok(())
}

fn srandmember(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> CommandResult {
    let request = RandomOptions::parse(args, None)?;
    let members = txn.elements(args.at(1), Set)?;
    reply_random(txn, &members, &request, reply, |member, reply| reply.bulk(member.name()));
    Ok(())
}

/// Operation on several sets or sorted sets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Union,
    Intersection,
    /// The members of the first set that are in no other set.
    Difference,
}

impl Operation {
    /// Returns up to `max` members of the union, intersection or difference of `sets`. If the
    /// transaction reaches its limit of work, the result is incomplete, and the executor discards
    /// it.
    pub(super) fn apply<'s>(
        self,
        txn: &Transaction<'_>,
        sets: &'s [Elements],
        max: usize,
    ) -> Vec<Bytes<'s>> {
        // Count extra work for each member, because inserting it into a `BTreeSet` takes longer
        // than reading it.
        let names = |set: &'s Elements| {
            set.iter().map(Element::into_name).take_while(|_| txn.charge(16, 0).is_ok())
        };
        let Some((first, others)) = sets.split_first() else { return Vec::new() };
        match self {
            Operation::Union => {
                let all = sets.iter().flat_map(names);
                let mut seen = BTreeSet::new();
                all.filter(|name| seen.insert(name.clone())).take(max).collect()
            }
            Operation::Intersection => {
                // The smallest set has the fewest members to look up in the others.
                let smallest = sets.iter().min_by_key(|set| set.len()).unwrap_or(first);
                let names = smallest.iter().map(Element::into_name);
                names
                    .filter(|name| sets.iter().all(|set| set.get(name).is_some()))
                    .take(max)
                    .collect()
            }
            Operation::Difference => {
                // Merge the sets that are smaller than the first into one, so that each name needs
                // one lookup for all of them.
                let (small, large): (Vec<_>, Vec<_>) =
                    others.iter().partition(|set| set.len() < first.len());
                let gathered: BTreeSet<Bytes<'_>> = small.into_iter().flat_map(names).collect();
                let names =
                    first.iter().map(Element::into_name).filter(|name| !gathered.contains(name));
                names
                    .filter(|name| large.iter().all(|set| set.get(name).is_none()))
                    .take(max)
                    .collect()
            }
        }
    }
}

/// Returns the set under each of `keys`. A missing key gives an empty set.
fn sets<'a>(
    txn: &mut Transaction<'_>,
    keys: impl Iterator<Item = &'a [u8]>,
) -> Result<Vec<Elements>, Failure> {
    keys.map(|key| Ok(txn.elements(key, Set)?)).collect()
}

fn combine(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    operation: Operation,
) -> CommandResult {
    let sets = sets(txn, args.from(1))?;
    let mut members = operation.apply(txn, &sets, usize::MAX);
    // Redis builds a union or a difference as a new set. If that set has only a few integers, Redis
    // stores it as a sorted array (an intset), and so replies in ascending order.
    let are_integers =
        members.len() <= MAX_INTSET_LEN && members.iter().all(|it| parse_i64(it).is_some());
    if are_integers && operation != Operation::Intersection {
        members.sort_by_cached_key(|member| parse_i64(member));
    }
    reply.set(members.len());
    members.iter().for_each(|member| reply.bulk(member));
    Ok(())
}

/// Stores the result under the first key, replacing whatever that key holds.
fn combine_and_store(
    txn: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    operation: Operation,
) -> CommandResult {
    let key = args.at(1);
    let sets = sets(txn, args.from(2))?;
    let members = operation.apply(txn, &sets, usize::MAX);
    // The source sets are snapshots, so the destination may also be a source.
    txn.delete_stored(key)?;
    let mut set = txn.set_mut(key)?;
    for member in &members {
        set.insert(member)?;
    }
    txn.announce(b'o', "overwritten", key);
    txn.announce(b's', &args.name(), key);
    reply.count(members.len());
    Ok(())
}

fn sintercard(txn: &mut Transaction<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> CommandResult {
    let (keys, max) = parse_intercard(args)?;
    let sets = sets(txn, args.from(2).take(keys))?;
    reply.count(Operation::Intersection.apply(txn, &sets, max).len());
    Ok(())
}
