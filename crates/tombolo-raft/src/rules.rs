//! The rules by which a group is founded and its voters are chosen. They are pure.

use crate::host::Surroundings;
use crate::types::Seat;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Largest number of voters.
const MOST_VOTERS: usize = 5;

/// Number of voters that must remain when one that has said goodbye goes without a successor.
const LEAST_VOTERS: usize = 3;

/// Time after which an absent learner is removed, and an absent voter may be replaced.
const ABSENCE: Duration = Duration::from_secs(60);

/// Number of entries that a learner may lack when it becomes a voter.
const CAUGHT_UP: u64 = 256;

/// The identity of a group. A node is bound to one, on its disk, before the group takes a step.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Charter {
    /// A random number, which recoveries keep.
    pub(crate) id: u64,
    pub(crate) recoveries: u32,
    /// The first voters, with their names.
    pub(crate) founders: BTreeMap<Seat, String>,
}

/// The standing of a node, which it tells its peers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Standing {
    pub(crate) seat: Seat,
    pub(crate) charter: Option<Charter>,
    /// True if the node has a data directory that works.
    pub(crate) can_vote: bool,
    /// True if the node has files that it cannot use, and so may have belonged to any group.
    pub(crate) has_fault: bool,
    /// True if the node has entries of its group. Some node has seen a majority bound to it then.
    pub(crate) has_entries: bool,
    /// True while a request of the node waits for a group.
    pub(crate) wants_group: bool,
    /// The node that may found a group for this one, while it has none: see [`founder`].
    pub(crate) backs: Option<Seat>,
}

/// The linked nodes that have told their standing, this one included, by their names.
pub(crate) type Present = BTreeMap<String, Standing>;

/// Reason why no group can be founded now.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Unfounded {
    #[error(
        "the group of the strict tables is founded by a majority of the {expected} nodes that are \
         known or expected, and {here} can agree; start or connect the others"
    )]
    Minority { here: usize, expected: usize },
    #[error(
        "strict tables need a data directory on at least {needed} of the nodes, and {here} have \
         one; start the nodes with --data-dir, or with NodeBuilder::data_dir"
    )]
    Disks { here: usize, needed: usize },
    #[error("{0} has files of a group that it cannot use; see its status")]
    Fault(String),
}

/// Returns the first voters of a new group, for nodes of which none belongs to one.
pub(crate) fn founders(
    present: &Present,
    expected: usize,
) -> Result<BTreeMap<Seat, String>, Unfounded> {
    if let Some((name, _)) = present.iter().find(|(_, node)| node.has_fault) {
        return Err(Unfounded::Fault(name.clone()));
    }
    if 2 * present.len() <= expected {
        return Err(Unfounded::Minority { here: present.len(), expected });
    }
    let able = present.iter().filter(|(_, node)| node.can_vote).take(MOST_VOTERS);
    let founders: BTreeMap<_, _> = able.map(|(name, node)| (node.seat, name.clone())).collect();
    let needed = expected.min(2);
    if founders.len() < needed {
        return Err(Unfounded::Disks { here: founders.len(), needed });
    }
    Ok(founders)
}

/// Returns the node that should found the group: the first that can vote.
pub(crate) fn founder(present: &Present) -> Option<Seat> {
    present.values().find(|node| node.can_vote).map(|node| node.seat)
}

/// Returns true if a majority backs `seat` as the founder. Two founders that cannot see each other
/// would divide the nodes between them, and neither group might ever begin.
pub(crate) fn is_backed(seat: Seat, present: &Present, expected: usize) -> bool {
    2 * present.values().filter(|node| node.backs == Some(seat)).count() > expected
}

/// Returns true if a group may take its first step. Each node is bound to one group, so no second
/// one can have a majority.
pub(crate) fn is_agreed(charter: &Charter, present: &Present, expected: usize) -> bool {
    2 * present.values().filter(|node| node.charter.as_ref() == Some(charter)).count() > expected
}

/// Returns the group that a node must take in place of its own, if there is one.
pub(crate) fn better_charter<'p>(me: &Standing, present: &'p Present) -> Option<&'p Charter> {
    let offers = present.values().filter_map(|node| Some((node.charter.as_ref()?, node)));
    let better = offers.filter(|(theirs, node)| match &me.charter {
        None => true,
        Some(mine) if mine.id == theirs.id => theirs.recoveries > mine.recoveries,
        Some(_) => node.has_entries && !me.has_entries,
    });
    better.max_by_key(|(theirs, node)| (node.has_entries, theirs.recoveries)).map(|it| it.0)
}

/// A member of the group, as its leader knows it.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) votes: bool,
    /// Number of entries that the member lacks. `None` until it has acknowledged one.
    pub(crate) lag: Option<u64>,
    /// The time since the member was present last.
    pub(crate) absent: Duration,
}

/// A change of the members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    Learn(Seat, String),
    Vote(BTreeSet<Seat>),
    Remove(Seat),
}

/// Returns the next change that the leader must make. `present` has the nodes of its group.
pub(crate) fn next_change(
    members: &BTreeMap<Seat, Member>,
    present: &Present,
    around: &Surroundings,
) -> Option<Change> {
    if let Some((name, node)) = present.iter().find(|(_, it)| !members.contains_key(&it.seat)) {
        return Some(Change::Learn(node.seat, name.clone()));
    }
    let here = |seat: Seat| present.values().find(|node| node.seat == seat);
    let is_gone = |member: &Member| member.absent >= ABSENCE || present.contains_key(&member.name);
    let mut voters: BTreeSet<Seat> =
        members.iter().filter(|it| it.1.votes).map(|it| *it.0).collect();
    let spare = members.iter().find(|(seat, member)| {
        let is_ready = member.lag.is_some_and(|lag| lag <= CAUGHT_UP);
        !member.votes && is_ready && here(**seat).is_some_and(|node| node.can_vote)
    });
    let mut absent = members.iter().filter(|(seat, _)| here(**seat).is_none());
    // Without a successor a voter stays, unless it is known not to return. Otherwise a cluster that
    // is stopped node by node would end with its data on one disk.
    let leaver = absent.clone().find(|(_, member)| {
        let has_left = around.left.contains(&member.name);
        let must_go = around.forgotten.contains(&member.name);
        let may_go = spare.is_some() && (has_left || is_gone(member));
        member.votes && (must_go || may_go || has_left && voters.len() > LEAST_VOTERS)
    });
    let before = voters.clone();
    leaver.inspect(|(seat, _)| _ = voters.remove(seat));
    voters.extend(spare.map(|(seat, _)| *seat).filter(|_| voters.len() < MOST_VOTERS));
    if voters != before {
        return Some(Change::Vote(voters));
    }
    let is_over = |member: &Member| is_gone(member) || around.forgotten.contains(&member.name);
    absent.find(|(_, member)| !member.votes && is_over(member)).map(|it| Change::Remove(*it.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn present(seats: &[(&str, Seat)]) -> Present {
        let standing = |seat| Standing { seat, can_vote: true, ..Standing::default() };
        seats.iter().map(|(name, seat)| ((*name).to_owned(), standing(*seat))).collect()
    }

    /// Members whose names are their seats.
    fn members(voters: &[Seat], learners: &[Seat]) -> BTreeMap<Seat, Member> {
        let member = |seat: &Seat| {
            let votes = voters.contains(seat);
            (*seat, Member { name: seat.to_string(), votes, lag: Some(0), absent: Duration::ZERO })
        };
        voters.iter().chain(learners).map(member).collect()
    }

    fn vote(seats: &[Seat]) -> Option<Change> {
        Some(Change::Vote(seats.iter().copied().collect()))
    }

    #[test]
    fn a_group_is_founded_by_a_majority_with_enough_disks() {
        let mut two = present(&[("a", 1), ("b", 2)]);
        assert_eq!(founders(&two, 3).unwrap().len(), 2);
        assert_eq!(founders(&two, 4), Err(Unfounded::Minority { here: 2, expected: 4 }));
        two.get_mut("b").unwrap().can_vote = false;
        assert_eq!(founders(&two, 3), Err(Unfounded::Disks { here: 1, needed: 2 }));
        two.get_mut("b").unwrap().has_fault = true;
        assert_eq!(founders(&two, 3), Err(Unfounded::Fault("b".to_owned())));
    }

    #[test]
    fn a_node_with_entries_leaves_its_group_only_for_a_recovery_of_it() {
        let of = |id, recoveries| Standing {
            charter: Some(Charter { id, recoveries, founders: BTreeMap::new() }),
            has_entries: true,
            ..Standing::default()
        };
        let takes =
            |me: &Standing, other| better_charter(me, &[(String::new(), other)].into()).is_some();
        assert!(!takes(&of(1, 0), of(2, 1)));
        assert!(!takes(&of(1, 1), of(1, 0)));
        assert!(takes(&of(1, 0), of(1, 1)));
        assert!(takes(&Standing { has_entries: false, ..of(1, 0) }, of(2, 0)));
    }

    #[test]
    fn a_node_that_lost_its_disk_learns_before_it_replaces_its_old_seat() {
        let here = present(&[("1", 1), ("2", 2), ("3", 9)]);
        let next = |members| next_change(&members, &here, &Surroundings::default());
        assert_eq!(next(members(&[1, 2, 3], &[])), Some(Change::Learn(9, "3".to_owned())));
        let mut learning = members(&[1, 2, 3], &[9]);
        learning.get_mut(&9).unwrap().lag = None;
        assert_eq!(next(learning), None);
        assert_eq!(next(members(&[1, 2, 3], &[9])), vote(&[1, 2, 9]));
        assert_eq!(next(members(&[1, 2, 9], &[3])), Some(Change::Remove(3)));
    }

    #[test]
    fn one_of_three_voters_stays_when_it_leaves_and_goes_when_it_is_forgotten() {
        let here = present(&[("1", 1), ("2", 2)]);
        let third = BTreeSet::from(["3".to_owned()]);
        let left = Surroundings { left: third.clone(), ..Surroundings::default() };
        assert_eq!(next_change(&members(&[1, 2, 3], &[]), &here, &left), None);
        assert_eq!(next_change(&members(&[1, 2, 3, 4], &[]), &here, &left), vote(&[1, 2, 4]));
        let forgotten = Surroundings { forgotten: third, ..Surroundings::default() };
        assert_eq!(next_change(&members(&[1, 2, 3], &[]), &here, &forgotten), vote(&[1, 2]));
    }

    #[test]
    fn a_sixth_node_votes_only_in_place_of_one_that_stays_away() {
        let here = present(&[("1", 1), ("2", 2), ("3", 3), ("4", 4), ("6", 6)]);
        let mut members = members(&[1, 2, 3, 4, 5], &[6]);
        assert_eq!(next_change(&members, &here, &Surroundings::default()), None);
        members.get_mut(&5).unwrap().absent = ABSENCE;
        assert_eq!(next_change(&members, &here, &Surroundings::default()), vote(&[1, 2, 3, 4, 6]));
    }
}
