//! One member, with the observations of this node.

use super::{Evidence, Member, MemberState};
use crate::id::{Incarnation, NodeId};
use crate::time::Millis;
use alloc::collections::BTreeMap;

/// Limit of the reported successors that are remembered for a linked member. Each is a restart that
/// this node has not noticed yet, or a false report.
const SUCCESSORS: usize = 8;

/// A member, with the observations of this node.
#[derive(Clone, Debug)]
pub struct Known {
    /// The information about the member that nodes exchange.
    pub member: Member,
    /// The member's state, as this node judges it.
    pub state: MemberState,
    /// The time at which the member entered its current state.
    pub since: Millis,
    /// True if this node has a link to the member.
    pub linked: bool,
    /// The latest evidence about the member's process since the link was lost.
    pub evidence: Evidence,
    /// True if the last link was given up here. A firewall may then be what refuses connections.
    pub(super) fell_silent: bool,
    /// True while the membership protocol reports the member as alive.
    pub(super) heard: bool,
    /// Reports that are deferred while the member is linked: its goodbye, or newer processes of its
    /// name. Keyed by the start time of the process.
    pub(super) hearsay: BTreeMap<u64, Known>,
}

impl Known {
    pub(super) fn new(member: Member, state: MemberState, now: Millis) -> Known {
        let state = if member.left { MemberState::Left } else { state };
        let evidence = Evidence::None;
        let hearsay = BTreeMap::new();
        Known {
            member,
            state,
            since: now,
            linked: false,
            evidence,
            fell_silent: false,
            heard: false,
            hearsay,
        }
    }

    /// Returns true if the process cannot be on the other side of a split: it has said goodbye, or
    /// its port is closed, and its link did not fall silent before that.
    pub fn has_surely_ended(&self) -> bool {
        let is_closed = self.evidence == Evidence::Refused && !self.fell_silent;
        self.state == MemberState::Left || self.state == MemberState::Down && is_closed
    }

    pub(super) fn become_state(&mut self, state: MemberState, now: Millis) {
        if self.state != state {
            self.state = state;
            self.since = now;
        }
    }

    /// Merges `news`, a report about the same process. Returns true if anything changed.
    pub(super) fn update(&mut self, news: &Member, now: Millis) -> bool {
        let mut changed = false;
        if news.left && !self.member.left {
            self.member.left = true;
            changed = true;
            self.become_state(MemberState::Left, now);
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
    pub(super) fn keep(&mut self, word: &Member, now: Millis) {
        let started = word.id.started;
        let fresh = || Known::new(word.clone(), MemberState::Down, now);
        self.hearsay.entry(started).or_insert_with(fresh).update(word, now);
        if self.hearsay.len() > SUCCESSORS {
            self.hearsay.pop_first();
        }
    }

    /// Finds the entry of the process `id`, among the processes of this member's name.
    pub(super) fn process(&mut self, id: &NodeId) -> Option<&mut Known> {
        if self.member.id == *id { Some(self) } else { self.hearsay.get_mut(&id.started) }
    }

    /// The known processes of this name that `newer` supersedes.
    pub(super) fn superseded_by(&self, newer: &NodeId) -> impl Iterator<Item = Incarnation> {
        let all = core::iter::once(self).chain(self.hearsay.values());
        let older = all.filter(|known| newer.supersedes(&known.member.id));
        older.map(|known| known.member.id.incarnation())
    }
}
