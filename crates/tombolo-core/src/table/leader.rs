//! The right of this node to execute atomic operations on a table (rule 12).

use super::{OpArrival, Table};
use crate::causality::Dot;
use crate::content::TableContent;
use crate::content::executed::Execution;
use crate::id::Incarnation;
use crate::peers::PeerSet;
use crate::request::{LeaderRole, Reply, Request};
use crate::store::Store;
use alloc::sync::Arc;

/// The result of a request at the leader.
#[derive(Debug)]
pub enum ServeResult {
    /// The request was executed, now or earlier. The reply must wait until the write is
    /// acknowledged.
    Executed {
        /// The write that executed the request.
        dot: Dot,
        /// The result to return to the asker.
        payload: Option<Arc<[u8]>>,
        /// True if the result was too large to be remembered.
        is_payload_lost: bool,
    },
    /// Nothing was written, so the reply can be sent at once.
    Reply(Reply),
    /// The asker no longer waits for the request.
    Stale,
}

/// Returns the result of a request that was executed before, or must not be executed. `None` if
/// the request is to be executed now.
fn early_result<S: Store>(
    request: &Request,
    content: &TableContent<S>,
    peers: &PeerSet,
) -> Option<ServeResult> {
    let id = request.id;
    let requester = id.origin;
    let executed = content.executed();
    // Tables with `owner_down=hide` accept no write for a superseded process.
    if id.number < executed.floor(requester) || content.replica().refuses_owner(requester) {
        return Some(ServeResult::Stale);
    }
    if let Some(Execution { dot, payload, is_payload_lost, .. }) = executed.find(id) {
        // The syncs for the leases brought every event of this island. A missing write is on
        // another island, or lost.
        if !peers.has_applied(*dot, content.replica()) {
            return Some(ServeResult::Reply(Reply::Uncertain));
        }
        return Some(ServeResult::Executed {
            dot: *dot,
            payload: payload.clone(),
            is_payload_lost: *is_payload_lost,
        });
    }
    if request.is_lookup_only {
        return Some(ServeResult::Reply(Reply::Uncertain));
    }
    let lacks_earlier = content.replica().origins().seen(requester) < request.after;
    // The asker's site has a leader of its own, since the table was altered.
    (lacks_earlier || peers.remote().contains(&requester))
        .then_some(ServeResult::Reply(Reply::Retry))
}

// MERGED: Atomic operations on a table, executed by its leader (rule 12).

impl<S: Store> Table<S> {
    /// Returns true if this node may execute atomic operations: it leads the island of the table
    /// and holds every lease. In a paused table atomic operations wait, as all writes do.
    pub fn leads(&self) -> bool {
        self.role.serves && !self.paused
    }

    /// The leader that this node follows, or else this node.
    pub fn leader(&self) -> Incarnation {
        self.role.relay.as_ref().map_or(self.me(), |relay| relay.leader)
    }

    /// Sets this node's part in the leadership. The node machine calls this.
    pub fn set_role(&mut self, role: LeaderRole) {
        self.content.replica_mut().set_leads(role.serves);
        self.content.track_remote_writes(self.is_ordered && role.serves);
        if role.remote_leaders.iter().any(|leader| !self.role.remote_leaders.contains(leader)) {
            self.peers.set_gap(self.seen());
        }
        self.role = role;
    }

    /// Returns true if it is certain that none of `keys` has gained anything here by the writes of
    /// `origin`, another node, after the one with the number `checked`.
    pub fn is_untouched_by(&self, origin: Incarnation, checked: u64, keys: &[&[u8]]) -> bool {
        // A sync that has broken off leaves writes beyond `seen`, which no asker can have checked.
        let seen = self.seen_of(origin);
        seen <= checked
            || self
                .content
                .remote_writes()
                .is_some_and(|it| it.leaves_unchanged(keys, origin, checked, seen))
    }

    /// The peers to which an op of `origin` must be passed on after its `arrival` from `from`. Do
    /// so before the next write, which may build on the op.
    pub fn relays(
        &self,
        origin: Incarnation,
        from: Incarnation,
        arrival: OpArrival,
    ) -> &[Incarnation] {
        let passes = match &self.role.relay {
            Some(relay) => relay.parent == from && (origin == relay.leader || origin != from),
            // No node of a site may show a write of another site before its leader does.
            None => arrival == OpArrival::InOrder && self.is_remote(from),
        };
        if passes { &self.role.children } else { &[] }
    }

    /// Returns true if the table is zonal, and the linked `peer` is in another site (rule 21).
    pub fn is_remote(&self, peer: Incarnation) -> bool {
        self.peers.remote().contains(&peer)
    }

    /// Returns true if the table is zonal, and a linked node of another site may write to it.
    pub fn has_remote_peers(&self) -> bool {
        !self.peers.remote().is_empty()
    }

    /// Returns true unless the leader of another site is to do the work that no two leaders may do
    /// at once.
    pub fn is_first_site(&self) -> bool {
        self.role.remote_leaders.iter().all(|leader| self.me() < *leader)
    }

    /// Returns true if this node's ops are sent to the attached `peer`. Another site gets them
    /// through its leader.
    pub fn sends_to(&self, peer: Incarnation) -> bool {
        !self.is_remote(peer) || self.role.remote_leaders.contains(&peer)
    }

    /// Returns the leader through which the writes of `peer` come, if that is in another site.
    pub fn gateway_to(&self, peer: Incarnation) -> Option<Incarnation> {
        self.role.relay.as_ref().filter(|_| self.is_remote(peer)).map(|relay| relay.leader)
    }

    /// Returns the result of a request that has an answer already, or must not be executed here.
    /// `None` if the request is to be executed here and now.
    pub fn early_result(&self, request: &Request) -> Option<ServeResult> {
        if !self.leads() {
            return Some(ServeResult::Reply(Reply::Retry));
        }
        early_result(request, &self.content, &self.peers)
    }

    /// Remembers that the batch which begins with the write `first` has executed `request`, with
    /// this answer. The op of that write must carry the request.
    pub fn note_executed(&mut self, first: Dot, request: &Request, payload: Arc<[u8]>) {
        self.content.executed_by(first, (request.id, request.floor), Some(payload));
    }
}
