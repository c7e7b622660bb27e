//! The rules by which a group is founded. They are pure.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::MemberId;
use crate::voters;

/// The identity of a group. A node is bound to one, on its disk, before the group takes a step.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ClusterId {
    /// A random number, which recoveries keep.
    pub(crate) id: u64,
    pub(crate) recoveries: u32,
    /// The first voters, with their names.
    pub(crate) initial_voters: BTreeMap<MemberId, String>,
}

/// The standing of a node, which it tells its peers.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct NodeState {
    pub(crate) member_id: MemberId,
    pub(crate) cluster_id: Option<ClusterId>,
    /// True if the node has a data directory that works.
    pub(crate) can_vote: bool,
    /// True if the node has files that it cannot use, and so may have belonged to any group.
    pub(crate) has_fault: bool,
    /// True if the node has entries of its group. Some node has seen a majority bound to it then.
    pub(crate) has_entries: bool,
    /// True while a request of the node waits for a group.
    pub(crate) wants_group: bool,
    /// The node that may found a group for this one, while it has none: see [`bootstrapper`].
    pub(crate) bootstrapper: Option<MemberId>,
}

/// The linked nodes that have told their standing, this one included, by their names.
pub(crate) type LinkedNodes = BTreeMap<String, NodeState>;

/// Reason why no group can be founded now.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum BootstrapError {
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
pub(crate) fn initial_voters(
    present: &LinkedNodes,
    expected: usize,
) -> Result<BTreeMap<MemberId, String>, BootstrapError> {
    if let Some((name, _)) = present.iter().find(|(_, node)| node.has_fault) {
        return Err(BootstrapError::Fault(name.clone()));
    }
    if 2 * present.len() <= expected {
        return Err(BootstrapError::Minority { here: present.len(), expected });
    }
    let eligible = present.iter().filter(|(_, node)| node.can_vote);
    let first = eligible.clone().take(voters::size_for(eligible.count()));
    let initial_voters: BTreeMap<_, _> =
        first.map(|(name, node)| (node.member_id, name.clone())).collect();
    let needed = expected.min(2);
    if initial_voters.len() < needed {
        return Err(BootstrapError::Disks { here: initial_voters.len(), needed });
    }
    Ok(initial_voters)
}

/// Returns the node that should found the group: the first that can vote.
pub(crate) fn bootstrapper(present: &LinkedNodes) -> Option<MemberId> {
    present.values().find(|node| node.can_vote).map(|node| node.member_id)
}

/// Returns true if a majority backs `member_id` as the founder. Two founders that cannot see each other
/// would divide the nodes between them, and neither group might ever begin.
pub(crate) fn is_backed(member_id: MemberId, present: &LinkedNodes, expected: usize) -> bool {
    2 * present.values().filter(|node| node.bootstrapper == Some(member_id)).count() > expected
}

/// Returns true if a group may take its first step. Each node is bound to one group, so no second
/// one can have a majority.
pub(crate) fn is_agreed(cluster_id: &ClusterId, present: &LinkedNodes, expected: usize) -> bool {
    2 * present.values().filter(|node| node.cluster_id.as_ref() == Some(cluster_id)).count()
        > expected
}

/// Returns the group that a node must take in place of its own, if there is one.
pub(crate) fn cluster_to_adopt<'p>(
    me: &NodeState,
    present: &'p LinkedNodes,
) -> Option<&'p ClusterId> {
    let offers = present.values().filter_map(|node| Some((node.cluster_id.as_ref()?, node)));
    let better = offers.filter(|(theirs, node)| match &me.cluster_id {
        None => true,
        Some(mine) if mine.id == theirs.id => theirs.recoveries > mine.recoveries,
        Some(_) => node.has_entries && !me.has_entries,
    });
    better.max_by_key(|(theirs, node)| (node.has_entries, theirs.recoveries)).map(|it| it.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn present(seats: &[(&str, MemberId)]) -> LinkedNodes {
        let node_state =
            |member_id| NodeState { member_id, can_vote: true, ..NodeState::default() };
        seats.iter().map(|(name, member_id)| ((*name).to_owned(), node_state(*member_id))).collect()
    }

    #[test]
    fn a_group_is_bootstrapped_by_a_majority_with_enough_disks() {
        let mut two = present(&[("a", 1), ("b", 2)]);
        assert_eq!(initial_voters(&two, 3).unwrap().len(), 2);
        assert_eq!(initial_voters(&two, 4), Err(BootstrapError::Minority { here: 2, expected: 4 }));
        two.get_mut("b").unwrap().can_vote = false;
        assert_eq!(initial_voters(&two, 3), Err(BootstrapError::Disks { here: 1, needed: 2 }));
        two.get_mut("b").unwrap().has_fault = true;
        assert_eq!(initial_voters(&two, 3), Err(BootstrapError::Fault("b".to_owned())));
    }

    #[test]
    fn a_node_with_entries_leaves_its_group_only_for_a_recovery_of_it() {
        let of = |id, recoveries| NodeState {
            cluster_id: Some(ClusterId { id, recoveries, initial_voters: BTreeMap::new() }),
            has_entries: true,
            ..NodeState::default()
        };
        let takes = |me: &NodeState, other| {
            cluster_to_adopt(me, &[(String::new(), other)].into()).is_some()
        };
        assert!(!takes(&of(1, 0), of(2, 1)));
        assert!(!takes(&of(1, 1), of(1, 0)));
        assert!(takes(&of(1, 0), of(1, 1)));
        assert!(takes(&NodeState { has_entries: false, ..of(1, 0) }, of(2, 0)));
    }
}
