//! The right of this node to execute atomic operations on a table (rule 12).

use crate::atomic::{Reply, Request};
use crate::clock::Dot;
use crate::content::TableContent;
use crate::executed::Execution;
use crate::id::Incarnation;
use crate::progress::PeerSet;
use crate::store::Store;
use alloc::sync::Arc;
use alloc::vec::Vec;

/// This node's part in the leadership of a table, as the node machine has decided it.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct LeaderRole {
    /// True if this node leads its island and holds the leases, so that it executes requests.
    pub serves: bool,
    /// The place of this node on the way of the leader's ops; `None` unless another node leads.
    pub relay: Option<Relay>,
    /// The peers that follow the leader through this node, which passes ops on to them.
    pub children: Vec<Incarnation>,
    /// The leaders of other sites. No other far peer gets this node's ops (rule 21).
    pub remote_leaders: Vec<Incarnation>,
}

/// The way of the leader's ops through a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Relay {
    /// The origin of the ops.
    pub leader: Incarnation,
    /// The peer from which they come: the leader, or a node that is nearer to it.
    pub parent: Incarnation,
}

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
pub(crate) fn early_result<S: Store>(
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
