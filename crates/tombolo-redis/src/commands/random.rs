//! Random members: HRANDFIELD, SRANDMEMBER and ZRANDMEMBER.

use std::{collections::BTreeSet, iter};

use tombolo_data::{Member, Members, Transaction};

use crate::protocol::{Args, Failure, Protocol, Reply, parse_i64};

/// Number and form of the random members that a command asks for.
pub(super) struct RandomOptions {
    /// Number of members. If negative, members may repeat. `None` asks for a single member instead
    /// of an array.
    count: Option<i64>,
    /// True if each member comes with its value or score.
    pub(super) with_values: bool,
}

impl RandomOptions {
    /// Parses the words after the key. `more` is the option for values or scores, if there is one.
    pub(super) fn parse(args: Args<'_>, more: Option<&str>) -> Result<RandomOptions, Failure> {
        let Some(count) = args.get(2) else {
            return Ok(RandomOptions { count: None, with_values: false });
        };
        let count = Some(parse_i64(count).ok_or(Failure::NotInteger)?).filter(|it| *it != i64::MIN);
        let count = count.ok_or_else(|| Failure::other("ERR value is out of range"))?;
        let with_values = match (args.get(3), more) {
            (None, _) => false,
            (Some(arg), Some(more)) if arg.eq_ignore_ascii_case(more.as_bytes()) => true,
            _ => return Err(Failure::Syntax),
        };
        if args.len() > 4 {
            return Err(Failure::Syntax);
        }
        // The reply has two items per member, and its length must fit into an `i64`.
        if with_values && count.unsigned_abs() > i64::MAX as u64 / 2 {
            return Err(Failure::other("ERR value is out of range"));
        }
        Ok(RandomOptions { count: Some(count), with_values })
    }
}

/// Writes random members to the reply, calling `visit` for each.
pub(super) fn reply_random(
    txn: &mut Transaction<'_>,
    members: &Members,
    request: &RandomOptions,
    reply: &mut Reply,
    mut visit: impl FnMut(Member<'_>, &mut Reply),
) {
    let Some(count) = request.count else {
        match members.any(txn.random()) {
            Some(member) => visit(member, reply),
            None => reply.null(),
        }
        return;
    };
    let start = reply.len();
    let mut written = 0;
    let mut show = |member: Member<'_>, reply: &mut Reply| {
        visit(member, reply);
        written += 1;
    };
    if count < 0 {
        for _ in 0..count.unsigned_abs() {
            // The count is unbounded, so the loop also stops when the reply reaches its size limit.
            let member = members.any(txn.random()).filter(|_| !reply.has_overflowed());
            let Some(member) = member else { break };
            show(member, reply);
        }
    } else {
        let chosen = distinct_random(txn, members, count.unsigned_abs() as usize);
        chosen.into_iter().for_each(|member| show(member, reply));
    }
    let flat = request.with_values && reply.protocol == Protocol::Resp2;
    reply.put_before(start, |reply| reply.array(if flat { 2 * written } else { written }));
}

/// Returns up to `count` distinct random members. If that is all of them, they are in their order.
pub(super) fn distinct_random<'m>(
    txn: &mut Transaction<'_>,
    members: &'m Members,
    count: usize,
) -> Vec<Member<'m>> {
    let len = members.len();
    if count <= len / 8 || count == 1 {
        let mut names = BTreeSet::new();
        let draws = iter::from_fn(|| members.any(txn.random()));
        return draws
            .filter(|member| names.insert(member.clone().into_name()))
            .take(count)
            .collect();
    }
    // Selection sampling (Knuth): each member is chosen with the share that is still wanted.
    let mut chosen = Vec::with_capacity(count.min(len));
    for (passed, member) in members.iter().enumerate() {
        if random_below(txn, len - passed) < count - chosen.len() {
            chosen.push(member);
        }
    }
    chosen
}

/// Returns a random number below `end`, or 0 if `end` is 0.
fn random_below(txn: &mut Transaction<'_>, end: usize) -> usize {
    txn.random().checked_rem(end as u64).unwrap_or(0) as usize
}
