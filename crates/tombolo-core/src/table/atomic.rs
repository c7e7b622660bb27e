//! Atomic operations on a table, executed by its leader (rule 12).

use super::{Arrival, Table};
use crate::atomic::{Reply, Request};
use crate::clock::Dot;
use crate::id::Incarnation;
use crate::lease::{self, Duty, Served};
use crate::store::Store;
use alloc::sync::Arc;

impl<S: Store> Table<S> {
    /// Returns true if this node may execute atomic operations: it leads the island of the table
    /// and holds every lease. In a paused table atomic operations wait, as all writes do.
    pub fn leads(&self) -> bool {
        self.duty.serves && !self.paused
    }

    /// The leader that this node follows, or else this node.
    pub fn leader(&self) -> Incarnation {
        self.duty.relay.as_ref().map_or(self.me(), |relay| relay.leader)
    }

    /// Sets this node's part in the leadership. The node machine calls this.
    pub fn set_duty(&mut self, duty: Duty) {
        self.content.replica_mut().set_leads(duty.serves);
        self.content.set_notes_foreign(self.is_ordered && duty.serves);
        if duty.far_leaders.iter().any(|leader| !self.duty.far_leaders.contains(leader)) {
            self.peers.set_gap(self.seen());
        }
        self.duty = duty;
    }

    /// Returns true if it is certain that none of `keys` has gained anything here by the writes of
    /// `origin`, another node, after the one with the number `checked`.
    pub fn is_spared_by(&self, origin: Incarnation, checked: u64, keys: &[&[u8]]) -> bool {
        // A sync that has broken off leaves writes beyond `seen`, which no asker can have checked.
        let seen = self.seen_of(origin);
        seen <= checked
            || self.content.foreign().is_some_and(|it| it.spares(keys, origin, checked, seen))
    }

    /// The peers to which an op of `origin` must be passed on after its `arrival` from `from`. Do
    /// so before the next write, which may build on the op.
    pub fn relays(
        &self,
        origin: Incarnation,
        from: Incarnation,
        arrival: Arrival,
    ) -> &[Incarnation] {
        let passes = match &self.duty.relay {
            Some(relay) => relay.parent == from && (origin == relay.leader || origin != from),
            // No node of a site may show a write of another site before its leader does.
            None => arrival == Arrival::InOrder && self.is_far(from),
        };
        if passes { &self.duty.children } else { &[] }
    }

    /// Returns true if the table is zonal, and the linked `peer` is in another site (rule 21).
    pub fn is_far(&self, peer: Incarnation) -> bool {
        self.peers.far().contains(&peer)
    }

    /// Returns true if the table is zonal, and a linked node of another site may write to it.
    pub fn has_far_peers(&self) -> bool {
        !self.peers.far().is_empty()
    }

    /// Returns true unless the leader of another site is to do the work that no two leaders may do
    /// at once.
    pub fn is_first_site(&self) -> bool {
        self.duty.far_leaders.iter().all(|leader| self.me() < *leader)
    }

    /// Returns true if this node's ops are sent to the attached `peer`. Another site gets them
    /// through its leader.
    pub fn sends_to(&self, peer: Incarnation) -> bool {
        !self.is_far(peer) || self.duty.far_leaders.contains(&peer)
    }

    /// Returns the leader through which the writes of `peer` come, if that is in another site.
    pub fn gateway_to(&self, peer: Incarnation) -> Option<Incarnation> {
        self.duty.relay.as_ref().filter(|_| self.is_far(peer)).map(|relay| relay.leader)
    }

    /// Returns the result of a request that has an answer already, or must not be executed here.
    /// `None` if the request is to be executed here and now.
    pub fn early_result(&self, request: &Request) -> Option<Served> {
        if !self.leads() {
            return Some(Served::Reply(Reply::Again));
        }
        lease::early_result(request, &self.content, &self.peers)
    }

    /// Remembers that the batch which begins with the write `first` has executed `request`, with
    /// this answer. The op of that write must carry the request.
    pub fn note_executed(&mut self, first: Dot, request: &Request, answer: Arc<[u8]>) {
        self.content.executed_by(first, (request.id, request.floor), Some(answer));
    }
}
