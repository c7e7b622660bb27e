//! The alarms and explanations in the status of the strict tables.
//!
//! An operator acts on these texts, and some actions lose data. So each text says what is wrong and
//! what to do, and advises a recovery only if nothing safer can help.

use std::path::Path;

use tombolo_status::StrictNode;

use crate::bootstrap::{LinkedNodes, NodeState};
use crate::voters;

/// Explains why a node that belongs to a group has no leader.
///
/// A *recovery* makes one node the only voter, and can lose acknowledged writes. A voter that is
/// down may only be behind a network partition, and come back. So the text advises a recovery only
/// if waiting cannot help. That is the case when at least half of the voters are linked again but
/// have lost their files, so that the rest can never form a majority.
pub(crate) fn without_leader(
    members: &[StrictNode],
    present: &LinkedNodes,
    has_majority: bool,
) -> String {
    let voters = members.iter().filter(|member| member.votes);
    let missing: Vec<&str> = voters.clone().filter(|it| !it.up).map(|it| &*it.name).collect();
    let voters = voters.count();
    if voters == 0 {
        return NOT_ADDED.to_owned();
    }
    if has_majority {
        return "the voters are electing a leader, or this node has no link to the leader; try \
                again"
            .to_owned();
    }
    // `up` means that the voter's member id is linked. If only its node name is linked, the node
    // has a new member id, so it has lost its files, unless it reports a disk fault.
    let is_wiped = |name: &&str| present.get(*name).is_some_and(|node| !node.has_fault);
    let wiped: Vec<&str> = missing.iter().copied().filter(is_wiped).collect();
    let reached = voters - missing.len();
    if 2 * wiped.len() >= voters {
        return format!(
            "this node reaches {reached} of {voters} voters, which is no majority, because {} \
             came back without the files of the strict tables. If these files are permanently \
             lost, run `tombolo recover`, which can lose acknowledged writes",
            wiped.join(", ")
        );
    }
    let of = if 2 * missing.len() < voters { " of both the old and the new voters" } else { "" };
    format!(
        "this node reaches {reached} of {voters} voters, which is no majority{of}; strict tables \
         refuse reads and writes here until a majority is back. Check that this node can reach {}",
        missing.join(", ")
    )
}

/// The reason why a node has no leader, if the node is new or has lost its files, and has not
/// reached a leader since.
const NOT_ADDED: &str = "this node has no copy of the strict tables yet, and reaches no leader to \
                         get one from; try again, and if this lasts, see the status of a voter";

/// The alarm of a node that cannot use its files.
pub(crate) fn fault(dir: &Path, error: &str) -> String {
    let dir = dir.display();
    format!(
        "this node does not vote, because it cannot use {dir}: {error}. If the disk is full, free \
         some space: the node then votes again automatically. If the files are damaged and the \
         other voters have a majority, stop the node, remove {dir}, and start it again"
    )
}

/// The alarm of a node whose disk hangs.
pub(crate) const DISK_HANGS: &str =
    "this node does not serve strict tables, because a write to its disk hangs; check the disk";

/// Why the strict tables are unavailable on a node that has a leader, but lacks some of its
/// entries.
pub(crate) const CATCHING_UP: &str = "this node is catching up with the leader; try again";

/// Returns a warning if the loss of one zone would leave the voters without a majority.
pub(crate) fn critical_zone(members: &[StrictNode]) -> Option<String> {
    let voters = members.iter().filter(|member| member.votes);
    let zones: Vec<_> = voters.map(|member| member.zone.as_deref()).collect();
    voters::critical_zone(&zones).map(|zone| {
        format!(
            "the loss of the zone {zone} would leave the voters without a majority; run nodes \
             with a data directory in three zones"
        )
    })
}

/// The alarm about a linked node that has a fault, or belongs to another group.
pub(crate) fn of_peer(name: &str, theirs: &NodeState, mine: &NodeState) -> Option<String> {
    if theirs.has_fault {
        return Some(format!(
            "{name} does not vote, because it cannot use its files; see the status of that node"
        ));
    }
    let (own, other) = mine.cluster_id.as_ref().zip(theirs.cluster_id.as_ref())?;
    let is_recovery = own.id == other.id && own.recoveries != other.recoveries;
    (own != other && !is_recovery).then(|| {
        format!(
            "{name} belongs to another Raft group, so it has other strict tables than this node. \
             Choose the group to discard, and back up its tables. Then stop its nodes, remove \
             `strict` from their data directories, and start them again"
        )
    })
}

/// Returns the text that reports a recovery, and the writes that it may have lost.
pub(crate) fn recovered(name: &str, members: &[StrictNode]) -> String {
    let lost = members.iter().filter(|member| member.votes && !member.up);
    let lost: Vec<&str> = lost.map(|member| &*member.name).collect();
    format!(
        "{name} is now the only voter, and the other nodes copy its strict tables when they link. \
         Writes that only {} had are lost, even acknowledged writes: locks may be free, and ids \
         and jobs may be given out again",
        lost.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bootstrap::BootstrapError;

    /// Returns the reason that n1 gives for having no leader, while the voters n2 and n3 are not
    /// up. `linked` lists the nodes that are linked under a new member id. The flag of each is true
    /// if the node has a disk fault, and false if it has lost its files.
    fn reason(linked: &[(&str, bool)]) -> String {
        let voters = ["n1", "n2", "n3"].map(|name| StrictNode {
            name: name.to_owned(),
            zone: None,
            votes: true,
            up: name == "n1",
            lag: None,
        });
        let node_state = |has_fault| NodeState { has_fault, ..NodeState::default() };
        let present = linked.iter().map(|(name, fault)| ((*name).to_owned(), node_state(*fault)));
        without_leader(&voters, &present.collect(), false)
    }

    #[test]
    fn no_advice_in_a_partition_or_at_the_first_start_can_lose_data() {
        let texts = [
            reason(&[]),
            // n3 may be behind a partition, and would complete the majority.
            reason(&[("n2", false)]),
            // A full disk can be fixed.
            reason(&[("n2", true), ("n3", true)]),
            without_leader(&[], &LinkedNodes::new(), false),
            BootstrapError::Minority { here: 1, expected: 3 }.to_string(),
        ];
        for text in texts {
            assert!(!text.contains("recover") && !text.contains("forget"), "{text}");
        }
    }

    #[test]
    fn a_recovery_is_advised_once_a_majority_of_voters_has_lost_its_files() {
        let text = reason(&[("n2", false), ("n3", false)]);
        assert!(text.contains("n2, n3 came back without the files"), "{text}");
        assert!(text.contains("`tombolo recover`, which can lose acknowledged writes"), "{text}");
    }
}
