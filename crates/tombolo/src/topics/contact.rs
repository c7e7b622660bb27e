//! Decides for which peers the confirmation of a subscription waits.
//!
//! A node sends a message only to the peers that it knows to have subscribers. Suppose that a
//! client subscribes on node A, and another client then publishes on node B. B must know the
//! subscription by then. So A sends B a ping behind the subscription, and confirms the subscription
//! when B has answered.
//!
//! If A waited for every peer, one suspended machine or one distant site would delay all
//! subscriptions. A therefore waits only as a writer does:
//!
//! - A does not wait for a peer in another site.
//! - A does not wait for a peer that the [failure detector](tombolo_core::Liveness) tells writers
//!   to skip.
//! - A cannot probe a peer that it reaches only through other nodes. A stops waiting for such a
//!   peer once a ping is as late as an overdue probe, and waits again after the next answer.
//!
//! Invariant: a peer that was not waited for still gets the subscription before every message that
//! is published on A afterwards, because both are items of one stream. So the reply to a request
//! that is published on A always finds its subscriber.

use std::time::Duration;
use tokio::time::Instant;

/// The peers that a wait for subscriptions concerns.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PeerScope {
    /// The peers in this node's site.
    OwnSite,
    /// The peers in all sites.
    AllSites,
}

/// The reachability of one peer, and the state of the pings in the stream to that peer.
pub(super) struct Contact {
    /// The time since which the peer has been out of reach.
    pub(super) lost: Option<Instant>,
    /// Number of the ping at the peer's last return. Its subscriptions may be old until the answer.
    pub(super) returned: u64,
    /// True if the peer is in another site.
    pub(super) is_remote: bool,
    /// True if the route to the peer leads through other nodes.
    pub(super) is_indirect: bool,
    /// True if writers skip the peer.
    pub(super) is_skipped: bool,
    /// Number of the latest ping that was sent.
    asked: u64,
    /// Number of the latest ping that the peer has answered.
    answered: u64,
    /// The time since which the peer has owed an answer, and has sent none.
    silent_since: Option<Instant>,
}

impl Contact {
    /// Returns the contact of a peer that has no route yet.
    pub(super) fn new() -> Contact {
        Contact {
            lost: Some(Instant::now()),
            returned: 0,
            is_remote: false,
            is_indirect: false,
            is_skipped: false,
            asked: 0,
            answered: 0,
            silent_since: None,
        }
    }

    pub(super) fn on_ping_sent(&mut self, number: u64) {
        self.asked = self.asked.max(number);
        // Another thread may have flushed the ping, and read its answer already.
        if !self.has_answered(number) {
            self.silent_since.get_or_insert_with(Instant::now);
        }
    }

    pub(super) fn on_pong(&mut self, number: u64) {
        self.answered = self.answered.max(number);
        self.silent_since = (self.answered < self.asked).then(Instant::now);
    }

    pub(super) fn has_answered(&self, number: u64) -> bool {
        self.answered >= number
    }

    /// Returns true if a wait for the peers in `scope` includes this peer.
    pub(super) fn is_awaited(&self, scope: PeerScope) -> bool {
        let is_in_scope = scope == PeerScope::AllSites || !self.is_remote;
        is_in_scope && self.lost.is_none() && !self.is_skipped
    }

    /// Returns the time at which the wait for an indirect peer ends. `None` for a linked peer,
    /// which the failure detector judges.
    pub(super) fn deadline(&self, probe_timeout: Duration) -> Option<Instant> {
        self.silent_since.filter(|_| self.is_indirect).map(|since| since + probe_timeout)
    }
}
