//! Noticing that two clusters which never met are merging.
//!
//! They merge like the islands of a split. That may be a mistake of the configuration, so the
//! operator is told. Nothing here changes what is replicated.

use super::{Effect, Node, Notice, Tables};
use crate::id::{Incarnation, NodeId, TableId};
use crate::members::Member;
use crate::message::JoinState;
use crate::time::Millis;
use alloc::collections::BTreeSet;

/// A link from this node, which has data, to a peer with which it shares no member. The peer may
/// still turn out to be a new node, or to have no data.
#[derive(Debug)]
pub(super) struct Meeting {
    peer: NodeId,
    /// The processes that the peer knew. A table may be filled by any of them.
    theirs: BTreeSet<Incarnation>,
    since: Millis,
}

impl<T: Tables> Node<T> {
    /// Begins a meeting if the peer may be of another cluster. Call it before learning `members`.
    pub(super) fn begin_meeting(&mut self, now: Millis, peer: &NodeId, members: &[Member]) {
        // Names count, not processes: a node that restarts is a new process of a known name.
        let is_shared = |member: &Member| self.members.knows_name(&member.id.name);
        let has_data = |id: &TableId| self.host.with(*id, |table| !table.is_empty());
        if !self.joined || members.iter().any(is_shared) || !self.tables.keys().any(has_data) {
            return;
        }
        let theirs = members.iter().map(|member| member.id.incarnation()).collect();
        self.meetings.push(Meeting { peer: peer.clone(), theirs, since: now });
    }

    /// Ends the meeting with a peer that is in no cluster yet.
    pub(super) fn meet_joining(&mut self, from: Incarnation, state: JoinState) {
        if state != JoinState::Joined {
            self.meetings.retain(|meeting| meeting.peer.incarnation() != from);
        }
    }

    /// Handles a sync that brings records. Tells the operator, once, if it is the table's first
    /// sync with a node of another cluster.
    pub(super) fn meet_records(&mut self, from: Incarnation, table: TableId) {
        let Some(at) = self.meetings.iter().position(|it| it.theirs.contains(&from)) else {
            return;
        };
        if self.tables.get(&table).is_some_and(|state| state.peers.get(&from) == Some(&false)) {
            let Meeting { peer, .. } = self.meetings.remove(at);
            self.effects.push(Effect::Notice(Notice::OtherCluster { peer }));
        }
    }

    /// Ends the meetings whose first syncs are over, and have brought no records.
    pub(super) fn end_meetings(&mut self, now: Millis) {
        self.meetings.retain(|meeting| {
            let peer = meeting.peer.incarnation();
            // The peer's tables may not be declared here yet, so wait for a while in any case.
            now.since(meeting.since) < self.settings.ask_timeout
                || self.tables.values().any(|state| state.peers.get(&peer) == Some(&false))
        });
    }
}
