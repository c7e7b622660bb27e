//! Atomic operations on a table, executed by its leader (rule 12).

use super::Table;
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
        self.duty = duty;
    }

    /// The peers to which the ops of `origin` must be passed on when they arrive from `from`.
    pub fn relays(&self, origin: Incarnation, from: Incarnation) -> &[Incarnation] {
        match &self.duty.relay {
            Some(relay) if relay.leader == origin && relay.parent == from => &relay.children,
            _ => &[],
        }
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
