//! The moment at which a member went down, and the records that a clean-up after it must spare.
//!
//! A hook may run for any time. The member may return meanwhile, and its new records may arrive
//! through any peer. So no link waits for the hook. Instead, the hook gets handles whose
//! writes leave the records as they are that the member wrote after it went down.

use crate::clock::ClockOffset;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{EntryRef, Incarnation, NodeId, TableId, VersionVector};

/// The knowledge of this node at the moment at which it found a member down.
pub(crate) struct Guard {
    /// The process that went down.
    pub(crate) node: NodeId,
    /// The next process of that name, if it was known already.
    pub(crate) successor: Option<NodeId>,
    /// The members with other names. This node is one, unless it is the successor.
    pub(crate) others: BTreeSet<Incarnation>,
    /// The writes that each table had.
    pub(crate) seen: BTreeMap<TableId, VersionVector>,
}

impl Guard {
    /// Returns true if the member may have written `entry` after it went down.
    pub(crate) fn spares(&self, table: TableId, offset: ClockOffset, entry: &EntryRef<'_>) -> bool {
        let owner = entry.owner();
        // A renewal keeps the owner of its value, and the log of a strict table names no owner.
        let is_anonymous = entry.mark.original.is_some() || owner == Incarnation::LOG;
        let is_of_successor = self.successor.as_ref().is_some_and(|next| {
            let is_later = offset.to_cluster(entry.stamp.millis()).0 >= next.started / 1_000;
            owner == next.incarnation() || is_anonymous && is_later && !self.others.contains(&owner)
        });
        let is_old = self.seen.get(&table).is_some_and(|seen| seen.covers(entry.dot));
        // An id does not tell its name, so every unknown process counts as a successor.
        let is_of_others = self.others.contains(&owner)
            && (!is_anonymous || self.others.contains(&entry.dot.origin));
        // An outcome belongs to the node that wrote it, whoever has written the merged values.
        is_of_successor || !is_old && (!is_of_others || entry.mark.outcome)
    }
}
