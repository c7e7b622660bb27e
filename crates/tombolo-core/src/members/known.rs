//! One entry of the member list, with the reports about it that are deferred.

use super::NodeInfo;
use crate::id::{Incarnation, NodeId};
use alloc::collections::BTreeMap;

/// Limit of the reported successors that are remembered for a linked member. Each is a restart that
/// this node has not noticed yet, or a false report.
const MAX_DEFERRED_REPORTS: usize = 8;

/// An entry of the member list.
#[derive(Clone, Debug)]
pub struct NodeEntry {
    /// The information about the member that nodes exchange.
    pub node: NodeInfo,
    /// True while the member has a link to this node, so that only its own reports count.
    pub(super) linked: bool,
    /// Reports that are deferred while the member is linked: its goodbye, a newer list of its
    /// links, or newer processes of its name. Keyed by the start time of the process.
    pub(super) deferred: BTreeMap<u64, NodeEntry>,
}

impl NodeEntry {
    pub(super) fn new(node: NodeInfo) -> NodeEntry {
        NodeEntry { node, linked: false, deferred: BTreeMap::new() }
    }

    /// Merges `news`, a report about the same process. Returns true if anything changed.
    pub(super) fn update(&mut self, news: &NodeInfo) -> bool {
        let mut changed = false;
        if news.left && !self.node.left {
            self.node.left = true;
            changed = true;
        }
        if news.forgotten > self.node.forgotten {
            // A link proves that the process is alive, so a report that it was forgotten is
            // refuted.
            let objects = self.linked && news.is_forgotten();
            self.node.forgotten = news.forgotten.saturating_add(u32::from(objects));
            changed = true;
        }
        // Several nodes relay the list of links, so an older version may arrive later.
        if news.links_version > self.node.links_version {
            self.node.links_version = news.links_version;
            self.node.linked_to.clone_from(&news.linked_to);
            self.node.address.clone_from(&news.address);
            changed = true;
        }
        changed
    }

    /// Defers a report about a process of this name until the link is gone. Reports are merged,
    /// because each may be partial and a stale one may arrive last.
    pub(super) fn defer_report(&mut self, report: &NodeInfo) {
        let started = report.id.started;
        let fresh = || NodeEntry::new(report.clone());
        self.deferred.entry(started).or_insert_with(fresh).update(report);
        if self.deferred.len() > MAX_DEFERRED_REPORTS {
            self.deferred.pop_first();
        }
    }

    /// The known processes of this name that `newer` supersedes.
    pub(super) fn superseded_by(&self, newer: &NodeId) -> impl Iterator<Item = Incarnation> {
        let all = core::iter::once(self).chain(self.deferred.values());
        let older = all.filter(|known| newer.supersedes(&known.node.id));
        older.map(|known| known.node.id.incarnation())
    }
}
