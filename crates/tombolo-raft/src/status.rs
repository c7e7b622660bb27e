//! The texts by which a node explains the state of its group.

use crate::rules::Standing;
use crate::voters;
use std::path::Path;
use tombolo_status::StrictNode;

/// Explains why a node that belongs to a group hears from no leader.
pub(crate) fn without_leader(members: &[StrictNode], has_majority: bool) -> String {
    let voters = members.iter().filter(|member| member.votes);
    let missing: Vec<&str> = voters.clone().filter(|it| !it.up).map(|it| &*it.name).collect();
    let voters = voters.count();
    let remedy = "If a majority is lost for good, run `tombolo recover`";
    if voters == 0 {
        format!("the group has no leader that has taken this node in. {remedy}")
    } else if !has_majority {
        let of = if 2 * missing.len() < voters { " of both the old and the new ones" } else { "" };
        format!(
            "this node reaches {} of {voters} voters, which is no majority{of}; start or connect \
             {}. {remedy}",
            voters - missing.len(),
            missing.join(", ")
        )
    } else {
        "the voters are electing a leader, or this node has no link to it; try again".to_owned()
    }
}

/// The alarm of a node that cannot use its files.
pub(crate) fn fault(dir: &Path, error: &str) -> String {
    let dir = dir.display();
    format!(
        "this node does not vote, because it cannot use {dir}: {error}. If the disk is full, make \
         room: the node then votes again by itself. If the files are damaged and the other voters \
         have a majority, stop the node, remove {dir}, and start it again"
    )
}

/// The alarm of a node whose disk hangs.
pub(crate) const HANGING: &str =
    "this node does not serve strict tables, because a write to its disk hangs; check the disk";

/// The reason of a node that hears a leader, and lacks its entries.
pub(crate) const BEHIND: &str = "this node is catching up with the leader; try again";

/// Names the zone whose loss would take the majority, if there is one.
pub(crate) fn vital_zone(members: &[StrictNode]) -> Option<String> {
    let voters = members.iter().filter(|member| member.votes);
    let zones: Vec<_> = voters.map(|member| member.zone.as_deref()).collect();
    voters::vital_zone(&zones).map(|zone| {
        format!(
            "the loss of the zone {zone} would leave the voters without a majority; run nodes \
             with a data directory in three zones"
        )
    })
}

/// The alarm about a linked node that has a fault, or belongs to another group.
pub(crate) fn of_peer(name: &str, theirs: &Standing, mine: &Standing) -> Option<String> {
    if theirs.has_fault {
        return Some(format!(
            "{name} does not vote, because it cannot use its files; see its status"
        ));
    }
    let (own, other) = mine.charter.as_ref().zip(theirs.charter.as_ref())?;
    let is_recovery = own.id == other.id && own.recoveries != other.recoveries;
    (own != other && !is_recovery).then(|| {
        format!(
            "{name} belongs to another group, so its strict tables are not this node's. Back up \
             the group to give up, stop its nodes, remove `strict` from their data directories, \
             and start them again"
        )
    })
}

/// The result of a recovery.
pub(crate) fn recovered(name: &str, members: &[StrictNode]) -> String {
    let lost = members.iter().filter(|member| member.votes && !member.up);
    let lost: Vec<&str> = lost.map(|member| &*member.name).collect();
    format!(
        "{name} is now the only voter, and the other nodes take its state as they link. Writes \
         that only {} had are lost, also acknowledged ones: locks may be free, and ids and jobs \
         may be given out again",
        lost.join(", ")
    )
}
