//! The rules for bootstrapping the Raft group without an operator. All functions here are pure.
//!
//! Raft needs an initial set of voters. If nodes chose that set independently, two groups could
//! start, and each would accept writes. So a bootstrap needs a majority of the expected nodes. For
//! example, n1, n2 and n3 are linked, and a client creates the first strict table on n2:
//!
//! 1. n2 sets `wants_group` in the [`NodeState`] that it sends to its peers.
//! 2. Each node names a [`bootstrapper`]: the first node by name that can vote, here n1.
//! 3. Once a majority [has named](is_backed) n1, n1 creates a [`ClusterId`] with the
//!    [`initial_voters`], and *binds* itself to that id by saving it to disk.
//! 4. n2 and n3 see n1's cluster id, [adopt](cluster_to_adopt) it, and bind themselves too.
//! 5. Once a majority [is bound](is_agreed), an initial voter writes the first entry of the log.
//!
//! Invariant: a node is bound to one cluster id at a time. A node that has log entries changes its
//! cluster id only when its own group is *recovered*, that is, restarted from one node after the
//! loss of a majority. So two groups cannot both get a majority of the same nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::types::MemberId;
use crate::voters;

/// The identity of a Raft group. A node saves it to disk before it takes any part in that group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ClusterId {
    /// A random number from the bootstrap. A recovery keeps it.
    pub(crate) id: u64,
    /// Number of recoveries from a lost majority. Of two cluster ids with the same `id`, the one
    /// with more recoveries supersedes the other.
    pub(crate) recoveries: u32,
    /// The voters at the bootstrap or at the latest recovery, with their node names.
    pub(crate) initial_voters: BTreeMap<MemberId, String>,
}

/// A node's relation to the Raft group. The node sends it to its peers in each *hello*, the status
/// message of the module `network`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct NodeState {
    pub(crate) member_id: MemberId,
    /// The group that the node is *bound* to, if any. A node binds itself to a group before it
    /// takes part in it, and belongs to only one.
    pub(crate) cluster_id: Option<ClusterId>,
    /// True if the node has a working data directory.
    pub(crate) can_vote: bool,
    /// True if the node has Raft files that it cannot use. It may then belong to an existing group
    /// without knowing which.
    pub(crate) has_fault: bool,
    /// True if the node has log entries of its group. Entries prove that the group has started,
    /// because the first entry is written only once a majority of the nodes has joined the group.
    pub(crate) has_entries: bool,
    /// True while a request on the node is waiting for a group to be bootstrapped.
    pub(crate) wants_group: bool,
    /// While the node has no group: the member id of the node that, in this node's view, should
    /// bootstrap the group. See [`bootstrapper`].
    pub(crate) bootstrapper: Option<MemberId>,
}

/// The states of this node and of the linked nodes that have sent their state, by node name.
pub(crate) type LinkedNodes = BTreeMap<String, NodeState>;

/// Why no group can be bootstrapped now.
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

/// Returns the initial voters of a new group, given linked nodes of which none belongs to a group.
///
/// Fails if the nodes in `present` are no majority of the `expected` nodes, or if too few of them
/// have a data directory. Also fails if a node cannot read its Raft files, because those files may
/// belong to an existing group.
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

/// Returns the node that should bootstrap the group: the first by name that can vote.
pub(crate) fn bootstrapper(present: &LinkedNodes) -> Option<MemberId> {
    present.values().find(|node| node.can_vote).map(|node| node.member_id)
}

/// Returns true if a majority of the `expected` nodes has chosen `member_id` as the node that
/// bootstraps the group. Without this check, two nodes that cannot see each other could each start
/// a group. Each might win some of the other nodes, and neither group might ever get a majority.
pub(crate) fn is_backed(member_id: MemberId, present: &LinkedNodes, expected: usize) -> bool {
    2 * present.values().filter(|node| node.bootstrapper == Some(member_id)).count() > expected
}

/// Returns true if a majority of the `expected` nodes has joined the group `cluster_id`, so that
/// the group may write its first log entry. Each node belongs to only one group, so no second group
/// can have a majority.
pub(crate) fn is_agreed(cluster_id: &ClusterId, present: &LinkedNodes, expected: usize) -> bool {
    2 * present.values().filter(|node| node.cluster_id.as_ref() == Some(cluster_id)).count()
        > expected
}

/// Returns the cluster id of a peer's Raft group, if this node must join that group.
///
/// That is so in three cases:
///
/// - This node has no group yet.
/// - The peer has the same group with a higher `recoveries`: the group was restarted after the loss
///   of its majority.
/// - This node has no log entries, and the peer belongs to another group and does have entries.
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

    fn present(member_ids: &[(&str, MemberId)]) -> LinkedNodes {
        let node_state =
            |member_id| NodeState { member_id, can_vote: true, ..NodeState::default() };
        member_ids
            .iter()
            .map(|(name, member_id)| ((*name).to_owned(), node_state(*member_id)))
            .collect()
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
