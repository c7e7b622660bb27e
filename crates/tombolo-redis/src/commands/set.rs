//! Sets: members without values.

use std::collections::BTreeSet;

use tombolo_data::{Bytes, CollectionType::Set, Member, Members, Transaction};

use crate::{
    commands::{
        arguments::{parse_count, parse_intercard},
        paging, random,
        small::INTSET,
    },
    protocol::{Args, Failure, Reply, parse_i64},
    spec::{ALL, Access, BOTH, Done, FAST, LEADER, NONE, ONE, READ, Run::Data, Spec, WRITE, row},
};

#[rustfmt::skip]
pub(super) const ROWS: &[Spec] = &[
    row("sadd", -3, WRITE | FAST, ONE, "key member [member ...]", "Adds members.", Data(sadd)),
    row("srem", -3, WRITE | FAST, ONE, "key member [member ...]", "Deletes members.", Data(srem))
        .removes(),
    row("smembers", 2, READ, ONE, "key", "All members.", Data(smembers)),
    row("sismember", 3, READ | FAST, ONE, "key member", "Tests if a set has a member.",
        Data(sismember)).shows_no_content(),
    row("smismember", -3, READ | FAST, ONE, "key member [member ...]",
        "Tests for each member if a set has it.", Data(smismember)),
    row("scard", 2, READ | FAST, ONE, "key", "Returns the number of members.", Data(scard))
        .shows_no_content(),
    row("smove", 4, WRITE | FAST | LEADER, BOTH, "source destination member",
        "Moves a member to another set.", Data(smove)).needs(Access::BOTH, Access::WRITE),
    row("spop", -2, WRITE | FAST | LEADER, ONE, "key [count]",
        "Removes random members, and returns them.", Data(spop)).shows_content().removes(),
    row("srandmember", -2, READ, ONE, "key [count]", "Random members.", Data(srandmember)),
    row("sunion", -2, READ, ALL, "key [key ...]", "Returns the union of sets.",
        Data(|at, args, reply| combine(at, args, reply, Operation::Union))),
    row("sinter", -2, READ, ALL, "key [key ...]", "Returns the intersection of sets.",
        Data(|at, args, reply| combine(at, args, reply, Operation::Intersection))),
    row("sdiff", -2, READ, ALL, "key [key ...]",
        "Returns the members of the first set that are in no other set.",
        Data(|at, args, reply| combine(at, args, reply, Operation::Difference))),
    row("sunionstore", -3, WRITE, ALL, "destination key [key ...]",
        "Stores the union of sets.",
        Data(|at, args, reply| combine_and_store(at, args, reply, Operation::Union)))
        .needs(Access::WRITE, Access::READ),
    row("sinterstore", -3, WRITE, ALL, "destination key [key ...]",
        "Stores the intersection of sets.",
        Data(|at, args, reply| combine_and_store(at, args, reply, Operation::Intersection)))
        .needs(Access::WRITE, Access::READ),
    row("sdiffstore", -3, WRITE, ALL, "destination key [key ...]",
        "Stores the members of the first set that are in no other set.",
        Data(|at, args, reply| combine_and_store(at, args, reply, Operation::Difference)))
        .needs(Access::WRITE, Access::READ),
    row("sintercard", -3, READ, NONE, "numkeys key [key ...] [LIMIT limit]",
        "Counts the members of the intersection of sets.", Data(sintercard)).counted_at(1),
    row("sscan", -3, READ, ONE, "key cursor [MATCH pattern] [COUNT count]",
        "Iterates over the members of a set with a cursor.",
        Data(|at, args, reply| paging::scan(at, args, reply, Set))),
];

fn sadd(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let mut set = at.set_mut(args.at(1))?;
    let mut new = 0;
    for member in args.from(2) {
        new += usize::from(set.insert(member)?);
    }
    if new > 0 {
        at.announce(b's', "sadd", args.at(1));
    }
    reply.count(new);
    Ok(())
}

fn srem(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let mut set = at.set_mut(args.at(1))?;
    let mut gone = 0;
    for member in args.from(2) {
        gone += usize::from(set.remove(member)?);
    }
    if gone > 0 {
        at.announce(b's', "srem", args.at(1));
    }
    reply.count(gone);
    Ok(())
}

fn smembers(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    Ok(at.read_members(args.at(1), Set, |members| {
        reply.set(members.len());
        members.iter().for_each(|member| reply.bulk(member.name()));
    })?)
}

fn sismember(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    Ok(at.set_has(args.at(1), args.from(2), |has| reply.integer(has.into()))?)
}

fn smismember(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    reply.array(args.len() - 2);
    sismember(at, args, reply)
}

fn scard(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    reply.count(at.read_members(args.at(1), Set, |members| members.len())?);
    Ok(())
}

fn smove(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let from = args.at(1);
    let to = args.at(2);
    let member = args.at(3);
    let source = at.members(from, Set)?;
    if source.is_empty() {
        // As in Redis, the destination's type is not checked if the source is empty.
        reply.integer(0);
        return Ok(());
    }
    at.members(to, Set)?;
    let moves = source.get(member).is_some();
    drop(source);
    if moves && from != to {
        at.set_mut(from)?.remove(member)?;
        at.announce(b's', "srem", from);
        if at.set_mut(to)?.insert(member)? {
            at.announce(b's', "sadd", to);
        }
    }
    reply.integer(moves.into());
    Ok(())
}

fn spop(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let key = args.at(1);
    let count = args.get(2).map(parse_count).transpose()?;
    if args.len() > 3 {
        return Err(Failure::Syntax);
    }
    let members = at.members(key, Set)?;
    let chosen = random::distinct(at, &members, count.unwrap_or(1));
    let chosen: Vec<_> = chosen.into_iter().map(|member| Bytes::copied(member.name())).collect();
    drop(members);
    match count {
        Some(_) => reply.set(chosen.len()),
        None if chosen.is_empty() => reply.null(),
        None => {}
    }
    let mut set = at.set_mut(key)?;
    for name in &chosen {
        reply.bulk(name);
        set.remove(name)?;
    }
    if !chosen.is_empty() {
        at.announce(b's', "spop", key);
    }
    Ok(())
}

fn srandmember(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let request = random::Request::parse(args, None)?;
    let members = at.members(args.at(1), Set)?;
    random::reply(at, &members, &request, reply, |member, reply| reply.bulk(member.name()));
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
    /// Returns up to `most` members of the operation's result.
    pub(super) fn apply<'s>(
        self,
        at: &Transaction<'_>,
        sets: &'s [Members],
        most: usize,
    ) -> Vec<Bytes<'s>> {
        // The names are sorted into a tree, which takes longer than the walk.
        let names = |set: &'s Members| {
            set.iter().map(Member::into_name).take_while(|_| at.charge(16, 0).is_ok())
        };
        let Some((first, others)) = sets.split_first() else { return Vec::new() };
        match self {
            Operation::Union => {
                let all = sets.iter().flat_map(names);
                let mut seen = BTreeSet::new();
                all.filter(|name| seen.insert(name.clone())).take(most).collect()
            }
            Operation::Intersection => {
                // The smallest set has the fewest members to look up in the others.
                let smallest = sets.iter().min_by_key(|set| set.len()).unwrap_or(first);
                let names = smallest.iter().map(Member::into_name);
                names
                    .filter(|name| sets.iter().all(|set| set.get(name).is_some()))
                    .take(most)
                    .collect()
            }
            Operation::Difference => {
                // Small sets are gathered into one, so that a name is not looked up in each.
                let (small, large): (Vec<_>, Vec<_>) =
                    others.iter().partition(|set| set.len() < first.len());
                let gathered: BTreeSet<Bytes<'_>> = small.into_iter().flat_map(names).collect();
                let names =
                    first.iter().map(Member::into_name).filter(|name| !gathered.contains(name));
                names
                    .filter(|name| large.iter().all(|set| set.get(name).is_none()))
                    .take(most)
                    .collect()
            }
        }
    }
}

/// Returns the sets under some keys, which may be empty.
fn sets<'a>(
    at: &mut Transaction<'_>,
    keys: impl Iterator<Item = &'a [u8]>,
) -> Result<Vec<Members>, Failure> {
    keys.map(|key| Ok(at.members(key, Set)?)).collect()
}

fn combine(
    at: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    operation: Operation,
) -> Done {
    let sets = sets(at, args.from(1))?;
    let mut members = operation.apply(at, &sets, usize::MAX);
    // Redis gathers a union or a difference in a new set, which keeps integers ascending.
    let are_integers = members.len() <= INTSET && members.iter().all(|it| parse_i64(it).is_some());
    if are_integers && operation != Operation::Intersection {
        members.sort_by_cached_key(|member| parse_i64(member));
    }
    reply.set(members.len());
    members.iter().for_each(|member| reply.bulk(member));
    Ok(())
}

/// Stores the result under the first key, replacing whatever that key holds.
fn combine_and_store(
    at: &mut Transaction<'_>,
    args: Args<'_>,
    reply: &mut Reply,
    operation: Operation,
) -> Done {
    let key = args.at(1);
    let sets = sets(at, args.from(2))?;
    let members = operation.apply(at, &sets, usize::MAX);
    // The source sets are snapshots, so the destination may also be a source.
    at.delete_stored(key)?;
    let mut set = at.set_mut(key)?;
    for member in &members {
        set.insert(member)?;
    }
    at.announce(b'o', "overwritten", key);
    at.announce(b's', &args.name(), key);
    reply.count(members.len());
    Ok(())
}

fn sintercard(at: &mut Transaction<'_>, args: Args<'_>, reply: &mut Reply) -> Done {
    let (keys, most) = parse_intercard(args)?;
    let sets = sets(at, args.from(2).take(keys))?;
    reply.count(Operation::Intersection.apply(at, &sets, most).len());
    Ok(())
}
