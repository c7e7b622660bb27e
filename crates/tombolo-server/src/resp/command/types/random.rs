//! Random members: HRANDFIELD, SRANDMEMBER and ZRANDMEMBER.

use std::collections::BTreeSet;

use tombolo::raw::{Member, Members, Transaction};

use super::super::super::{
    failure::Failure,
    number::parse_i64,
    parser::Args,
    reply::{Protocol, Reply},
};

/// Number and form of the random members that a command asks for.
pub(super) struct Request {
    /// Number of members. If negative, members may repeat. `None` asks for a single member instead
    /// of an array.
    count: Option<i64>,
    /// True if each member comes with its value or score.
    pub(super) with_more: bool,
}

impl Request {
    /// Parses the words after the key. `more` is the option for values or scores, if there is one.
    pub(super) fn parse(args: Args<'_>, more: Option<&str>) -> Result<Request, Failure> {
        let Some(count) = args.get(2) else { return Ok(Request { count: None, with_more: false }) };
        let count = Some(parse_i64(count).ok_or(Failure::NotInteger)?).filter(|it| *it != i64::MIN);
        let count = count.ok_or_else(|| Failure::other("ERR value is out of range"))?;
        let with_more = match (args.get(3), more) {
            (None, _) => false,
            (Some(word), Some(more)) if word.eq_ignore_ascii_case(more.as_bytes()) => true,
            _ => return Err(Failure::Syntax),
        };
        if args.len() > 4 {
            return Err(Failure::Syntax);
        }
        // The reply has two items per member, and its length must fit into an `i64`.
        if with_more && count.unsigned_abs() > i64::MAX as u64 / 2 {
            return Err(Failure::other("ERR value is out of range"));
        }
        Ok(Request { count: Some(count), with_more })
    }
}

/// Writes random members to the reply, calling `see` for each.
pub(super) fn reply(
    at: &Transaction,
    members: &Members,
    request: &Request,
    reply: &mut Reply,
    mut see: impl FnMut(Member<'_>, &mut Reply),
) {
    let Some(count) = request.count else {
        match any(at, members) {
            Some(member) => see(member, reply),
            None => reply.null(),
        }
        return;
    };
    let start = reply.len();
    let mut written = 0;
    let mut show = |member: Member<'_>, reply: &mut Reply| {
        see(member, reply);
        written += 1;
    };
    if count < 0 {
        for _ in 0..count.unsigned_abs() {
            // The count is unbounded, so the loop also stops when the reply reaches its size limit.
            let Some(member) = any(at, members).filter(|_| !reply.has_overflowed()) else { break };
            show(member, reply);
        }
    } else {
        for rank in distinct(members.len(), count.unsigned_abs() as usize) {
            let member = members.range(rank..rank + 1).next().filter(|member| at.shows(member));
            member.into_iter().for_each(|member| show(member, reply));
        }
    }
    let flat = request.with_more && reply.protocol == Protocol::Resp2;
    reply.put_before(start, |reply| reply.array(if flat { 2 * written } else { written }));
}

/// Returns a random member. If that member has expired, returns the next unexpired one.
fn any<'m>(at: &Transaction, members: &'m Members) -> Option<Member<'m>> {
    let first = below(members.len());
    let mut from_first = members.range(first..members.len()).chain(members.range(0..first));
    from_first.find(|member| at.shows(member))
}

/// Returns up to `count` distinct random ranks below `len`.
pub(super) fn distinct(len: usize, count: usize) -> Vec<usize> {
    if count >= len {
        return (0..len).collect();
    }
    // Floyd's sampling algorithm needs only one step per wanted rank.
    let mut chosen = BTreeSet::new();
    for last in len - count..len {
        let rank = below(last + 1);
        chosen.insert(if chosen.contains(&rank) { last } else { rank });
    }
    chosen.into_iter().collect()
}

/// Returns a random number below `end`, or 0 if `end` is 0.
pub(super) fn below(end: usize) -> usize {
    if end == 0 { 0 } else { rand::random_range(0..end) }
}

#[cfg(test)]
mod tests {
    use super::distinct;

    #[test]
    fn drawn_ranks_are_distinct() {
        for count in 0..12 {
            let mut ranks = distinct(10, count);
            ranks.dedup();
            assert_eq!(ranks.len(), count.min(10));
            assert!(ranks.iter().all(|rank| *rank < 10));
        }
    }
}
