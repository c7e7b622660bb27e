//! The links that are up, with what each peer has said about joining and leaving.
//!
//! [`Links`] only records these facts. The failure detector ([`Liveness`](crate::Liveness)) decides
//! whether a linked peer is responsive, and the driver owns the connections.

use crate::id::{Incarnation, NodeId};
use crate::message::JoinState;
use crate::time::Millis;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// A link that is up.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) peer: NodeId,
    pub(super) since: Millis,
    /// True if the peer is in another site.
    pub(super) is_remote: bool,
    /// The peer's progress in joining a cluster. The peer sends it after the configs of all its
    /// tables, so `None` means that more configs may follow.
    pub(super) join: Option<JoinState>,
    /// The time at which `join` was first set. By then, the peer had sent the configs of all tables
    /// that it had.
    pub(super) all_configs_received: Option<Millis>,
    /// The time of the last [`Event::Arriving`](super::Event::Arriving) from the peer. The link
    /// keeps this time for all tables, because a busy node gets many such events.
    last_arriving: Millis,
    /// True if the peer has announced that it leaves, and still waits for this node's message
    /// `Released`, which says that no request depends on the peer any more.
    is_leaving: bool,
    /// True once the peer has confirmed that it no longer needs this node, which is leaving.
    has_released: bool,
}

impl Link {
    pub(super) fn has_joined(&self) -> bool {
        self.join == Some(JoinState::Joined)
    }
}

/// The links of this node, by peer.
#[derive(Default, Debug)]
pub(super) struct Links {
    up: BTreeMap<Incarnation, Link>,
    /// Time at which a link was last lost.
    last_loss: Option<Millis>,
}

impl Links {
    pub(super) fn add(&mut self, now: Millis, peer: NodeId, is_remote: bool) {
        let link = Link {
            peer,
            since: now,
            is_remote,
            join: None,
            all_configs_received: None,
            last_arriving: Millis(0),
            is_leaving: false,
            has_released: false,
        };
        self.up.insert(link.peer.incarnation(), link);
    }

    /// Removes a link. Returns false if there was none.
    pub(super) fn remove(&mut self, now: Millis, peer: Incarnation) -> bool {
        let was_up = self.up.remove(&peer).is_some();
        if was_up {
            self.last_loss = Some(now);
        }
        was_up
    }

    pub(super) fn set_join(&mut self, now: Millis, peer: Incarnation, state: JoinState) {
        if let Some(link) = self.up.get_mut(&peer) {
            link.join = Some(state);
            link.all_configs_received.get_or_insert(now);
        }
    }

    /// Records that the messages of `peer` are late but not lost.
    pub(super) fn on_arriving(&mut self, now: Millis, peer: Incarnation) {
        self.up.entry(peer).and_modify(|link| link.last_arriving = now);
    }

    /// Returns the last time at which the messages of `peer` were known to be late but not lost. A
    /// sync with `peer` counts as active until then.
    pub(super) fn last_arriving(&self, peer: Incarnation) -> Millis {
        self.get(peer).map_or(Millis(0), |link| link.last_arriving)
    }

    pub(super) fn is_remote(&self, peer: Incarnation) -> bool {
        self.get(peer).is_some_and(|link| link.is_remote)
    }

    /// Records that `peer` is leaving, and is waiting for this node's message `Released`.
    pub(super) fn on_goodbye(&mut self, peer: Incarnation) {
        self.up.entry(peer).and_modify(|link| link.is_leaving = true);
    }

    /// Returns the leaving peers that must now be sent `Released`, each only once. `is_free` is
    /// true for a peer on which no request of this node depends.
    pub(super) fn take_leaving(
        &mut self,
        is_free: impl Fn(Incarnation) -> bool,
    ) -> Vec<Incarnation> {
        let mut free = Vec::new();
        for (peer, link) in &mut self.up {
            if link.is_leaving && is_free(*peer) {
                link.is_leaving = false;
                free.push(*peer);
            }
        }
        free
    }

    pub(super) fn on_released(&mut self, peer: Incarnation) {
        self.up.entry(peer).and_modify(|link| link.has_released = true);
    }

    /// Returns true if every peer has confirmed that it no longer needs this node, which is
    /// leaving.
    pub(super) fn have_released(&self) -> bool {
        self.up.values().all(|link| link.has_released)
    }

    pub(super) fn get(&self, peer: Incarnation) -> Option<&Link> {
        self.up.get(&peer)
    }

    /// The name of a peer that is linked.
    pub(super) fn name(&self, peer: Incarnation) -> &str {
        &self.up[&peer].peer.name
    }

    pub(super) fn len(&self) -> usize {
        self.up.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.up.is_empty()
    }

    pub(super) fn peers(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.up.keys().copied()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Incarnation, &Link)> {
        self.up.iter().map(|(peer, link)| (*peer, link))
    }

    /// Returns true if a linked peer has joined, so that this node can get its tables from that
    /// peer.
    pub(super) fn any_joined(&self) -> bool {
        self.up.values().any(Link::has_joined)
    }

    /// Returns true if no link is up, and the last link was lost less than `span` milliseconds ago.
    pub(super) fn were_lost_within(&self, now: Millis, span: u64) -> bool {
        self.up.is_empty() && self.has_lost_any_within(now, span)
    }

    /// Returns true if any link was lost less than `span` milliseconds ago.
    pub(super) fn has_lost_any_within(&self, now: Millis, span: u64) -> bool {
        self.last_loss.is_some_and(|lost| now.since(lost) < span)
    }
}
