//! The rules by which a group is founded. They are pure.

use crate::types::Seat;
use crate::voters;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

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
        "bootstrapping the strict tables needs a majority of the {expected} nodes that are known \
         or expected, and this node reaches only {here}, counting itself; start the other nodes, \
         or wait for the network partition to heal"
    )]
    Minority { here: usize, expected: usize },
    #[error(
        "strict tables need a data directory on at least {needed} of the nodes, and {here} have \
         one; start the nodes with a data directory (--data-dir, or NodeBuilder::data_dir in Rust)"
    )]
    Disks { here: usize, needed: usize },
    #[error("{0} has files of strict tables that it cannot use; see the status of that node")]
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
    let able = present.iter().filter(|(_, node)| node.can_vote);
    let first = able.clone().take(voters::size_for(able.count()));
    let founders: BTreeMap<_, _> = first.map(|(name, node)| (node.seat, name.clone())).collect();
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

#[cfg(test)]
mod tests {
    use super::*;

    fn present(seats: &[(&str, Seat)]) -> Present {
        let standing = |seat| Standing { seat, can_vote: true, ..Standing::default() };
        seats.iter().map(|(name, seat)| ((*name).to_owned(), standing(*seat))).collect()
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
}
