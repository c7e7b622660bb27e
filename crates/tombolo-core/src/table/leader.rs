//! The methods of [`Table`] for its leader and its followers (rule "Requests to the leader").
//!
//! The `Node` elects the leader, and gives the table its [`LeaderRole`]. The table uses that role
//! for two decisions:
//!
//! - **Whether to execute a request.** Before the leader executes a request, it calls
//!   [`Table::early_result`]. For example, a repeated `INCR` gets its remembered reply, and is not
//!   executed again.
//! - **Where ops go.** A node forwards the leader's ops to its children. In a zonal table, a node
//!   sends its ops to another site only through that site's leader (rule "Sites").
//!
//! A follower without a link to the leader reaches it through other nodes. The next node on its way
//! is its *parent*, and the follower is that node's *child*.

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
        /// The reply payload, if the operation has a result.
        payload: Option<Arc<[u8]>>,
        /// True if the payload was too large to be remembered.
        is_payload_lost: bool,
    },
    /// Nothing was written, so the reply can be sent at once.
    Reply(Reply),
    /// The requester no longer waits for the request, for example because this is a late duplicate.
    /// The request is not executed.
    Stale,
}

impl<S: Store> Table<S> {
    /// Returns true if this node may execute requests: it leads its side, has the leases of its
    /// followers, and the table is not paused.
    pub fn leads(&self) -> bool {
        self.role.serves && !self.paused
    }

    /// The leader that this node follows. Returns this node's own id if it leads, or has no leader.
    pub fn leader(&self) -> Incarnation {
        self.role.relay.as_ref().map_or(self.me(), |relay| relay.leader)
    }

    /// Sets this node's role in the leadership. The [`Node`](crate::Node) calls this.
    pub fn set_role(&mut self, role: LeaderRole) {
        self.content.replica_mut().set_leads(role.serves);
        self.content.track_remote_writes(self.is_ordered && role.serves);
        if role.remote_leaders.iter().any(|leader| !self.role.remote_leaders.contains(leader)) {
            self.peers.set_gap(self.seen());
        }
        self.role = role;
    }

    /// Returns true if it is certain that the writes of `origin` after the sequence number
    /// `checked` have stored no value under `keys`. `origin` must be another node.
    ///
    /// The leader uses this to validate `WATCH`: the requester has checked the writes up to
    /// `checked` itself, and the leader checks the later ones.
    pub fn is_untouched_by(&self, origin: Incarnation, checked: u64, keys: &[&[u8]]) -> bool {
        // Writes beyond `seen` are left out. They come from a sync that has broken off, and no
        // requester can have checked them.
        let seen = self.seen_of(origin);
        seen <= checked
            || self
                .content
                .remote_writes()
                .is_some_and(|it| it.leaves_unchanged(keys, origin, checked, seen))
    }

    /// Returns the peers to which an op of `origin` must be forwarded after its `arrival` from the
    /// peer `from`. Forward it before the next local write, which may depend on the op.
    pub fn relays(
        &self,
        origin: Incarnation,
        from: Incarnation,
        arrival: OpArrival,
    ) -> &[Incarnation] {
        let passes = match &self.role.relay {
            Some(relay) => relay.parent == from && (origin == relay.leader || origin != from),
            // This node leads. It forwards an op of another site only once it has applied the op,
            // so that no follower shows the write before the leader does.
            None => arrival == OpArrival::InOrder && self.is_remote(from),
        };
        if passes { &self.role.children } else { &[] }
    }

    /// Returns true if the table is zonal, and the linked `peer` is in another site (rule "Sites").
    pub fn is_remote(&self, peer: Incarnation) -> bool {
        self.peers.remote().contains(&peer)
    }

    /// Returns true if the table is zonal, and a linked node of another site may write to it.
    pub fn has_remote_peers(&self) -> bool {
        !self.peers.remote().is_empty()
    }

    /// Returns true if the table is zonal, or has ever been. It may then have a write of one site
    /// without an earlier write of another site, even if it is not catching up (rule "Sites").
    pub fn has_been_zonal(&self) -> bool {
        self.has_been_zonal
    }

    /// Returns true if this node's [`Incarnation`] is lower than those of the leaders of all other
    /// sites. That picks one leader for work which two leaders must not do at once, such as
    /// compacting counters.
    pub fn is_first_site(&self) -> bool {
        self.role.remote_leaders.iter().all(|leader| self.me() < *leader)
    }

    /// Returns true if this node sends its ops directly to `peer`. In another site, only the leader
    /// gets them, and forwards them to the other nodes there.
    pub fn sends_to(&self, peer: Incarnation) -> bool {
        !self.is_remote(peer) || self.role.remote_leaders.contains(&peer)
    }

    /// If `peer` is in another site, returns the leader of this node's own site, which forwards the
    /// writes of `peer`. `None` if this node is that leader, or has no leader.
    pub fn gateway_to(&self, peer: Incarnation) -> Option<Incarnation> {
        self.role.relay.as_ref().filter(|_| self.is_remote(peer)).map(|relay| relay.leader)
    }

    /// Returns the result of a request that was executed before, or must not be executed here.
    /// `None` if the caller should execute the request now.
    pub fn early_result(&self, request: &Request) -> Option<ServeResult> {
        if !self.leads() {
            return Some(ServeResult::Reply(Reply::Retry));
        }
        early_result(request, &self.content, &self.peers)
    }

    /// Remembers that the transaction which begins with the write `first` has executed `request`,
    /// with the reply `payload`. The op of that write must carry the request.
    pub fn note_executed(&mut self, first: Dot, request: &Request, payload: Arc<[u8]>) {
        self.content.executed_by(first, (request.id, request.floor), Some(payload));
    }
}

/// Returns the result of a request that was executed before, or must not be executed. `None` if the
/// request is to be executed now.
fn early_result<S: Store>(
    request: &Request,
    content: &TableContent<S>,
    peers: &PeerSet,
) -> Option<ServeResult> {
    let id = request.id;
    let requester = id.origin;
    let executed = content.executed();
    // Ignore the request if the requester no longer waits for it: its number is below the
    // requester's floor, the lowest number that is still unanswered. A table with `owner_down=hide`
    // also ignores a process whose node has restarted since.
    if id.number < executed.floor(requester) || content.replica().refuses_owner(requester) {
        return Some(ServeResult::Stale);
    }
    if let Some(Execution { dot, payload, is_payload_lost, .. }) = executed.find(id) {
        // The request was executed, but its write may be missing here. During the election, this
        // leader got every write of its side of the network. So a missing write is on another side
        // of a partition, or is lost.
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
    // Refuse the request if this node lacks an earlier write of the requester. Also refuse a
    // requester in another site, which has its own leader now that the table is zonal.
    (lacks_earlier || peers.remote().contains(&requester))
        .then_some(ServeResult::Reply(Reply::Retry))
}
