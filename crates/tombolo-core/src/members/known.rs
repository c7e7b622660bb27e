//! One entry of the member list, with the reports about it that are deferred.

use super::Member;
use crate::id::{Incarnation, NodeId};
use alloc::collections::BTreeMap;

/// Limit of the reported successors that are remembered for a linked member. Each is a restart that
/// this node has not noticed yet, or a false report.
const SUCCESSORS: usize = 8;

/// An entry of the member list.
#[derive(Clone, Debug)]
pub struct Known {
    /// The information about the member that nodes exchange.
    pub member: Member,
    /// True while the member has a link to this node, so that only its own reports count.
    pub(super) linked: bool,
    /// Reports that are deferred while the member is linked: its goodbye, a newer list of its
    /// links, or newer processes of its name. Keyed by the start time of the process.
    pub(super) hearsay: BTreeMap<u64, Known>,
}

impl Known {
    pub(super) fn new(member: Member) -> Known {
        Known { member, linked: false, hearsay: BTreeMap::new() }
    }

    /// Merges `news`, a report about the same process. Returns true if anything changed.
    pub(super) fn update(&mut self, news: &Member) -> bool {
        let mut changed = false;
        if news.left && !self.member.left {
            self.member.left = true;
            changed = true;
        }
        if news.forgotten > self.member.forgotten {
            // A link proves that the process is alive, so a report that it was forgotten is
            // refuted.
            let objects = self.linked && news.is_forgotten();
            self.member.forgotten = news.forgotten.saturating_add(u32::from(objects));
            changed = true;
        }
        // Several nodes relay the list of links, so an older version may arrive later.
        if news.links_version > self.member.links_version {
            self.member.links_version = news.links_version;
            self.member.linked_to.clone_from(&news.linked_to);
            self.member.address.clone_from(&news.address);
            changed = true;
        }
        changed
    }

    /// Defers a report about a process of this name until the link is gone. Reports are merged,
    /// because each may be partial and a stale one may arrive last.
    pub(super) fn keep(&mut self, word: &Member) {
        let started = word.id.started;
        let fresh = || Known::new(word.clone());
        self.hearsay.entry(started).or_insert_with(fresh).update(word);
        if self.hearsay.len() > SUCCESSORS {
            self.hearsay.pop_first();
        }
    }

    /// The known processes of this name that `newer` supersedes.
    pub(super) fn superseded_by(&self, newer: &NodeId) -> impl Iterator<Item = Incarnation> {
        let all = core::iter::once(self).chain(self.hearsay.values());
        let older = all.filter(|known| newer.supersedes(&known.member.id));
        older.map(|known| known.member.id.incarnation())
    }
}
