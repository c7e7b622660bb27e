//! Disconnects the Redis clients of a node that has lost its majority.
//!
//! Suppose that n3 is cut off from n1 and n2. A Sentinel or a Kubernetes Service then sends new
//! connections to n1, but cannot close those that a program has open on n3. The program would use
//! two nodes, also after the partition has healed. So the node closes the connections itself:
//!
//! - With a Sentinel port, the node disconnects its clients once, so that they ask for the master
//!   again. A former master also turns new clients away while other Sentinels may still name it.
//! - With [`require_majority`](super::Settings::require_majority), the node disconnects its clients
//!   and turns new ones away until it has a majority again.
//!
//! The task that renews the node's candidacy calls [`Fencing::follow`] after each renewal.
//!
//! Invariant: clients of the Sentinel port are never disconnected or turned away.

use std::sync::atomic::Ordering;

use tokio::time::Instant;

use super::master::Majority;
use super::shared::ServerState;

/// What [`Fencing::follow`] remembers between its calls.
#[derive(Default)]
pub(super) struct Fencing {
    /// True if this node is the last master that its Sentinel has named.
    was_master: bool,
    /// The time until which other Sentinels may name this node, although it has no majority.
    named_until: Option<Instant>,
}

impl Fencing {
    /// Disconnects the clients if `majority` calls for that, and sets [`ServerState::rejects_clients`].
    pub(super) fn follow(&mut self, majority: &Majority, server: &ServerState) {
        let sentinel = server.sentinel.as_ref();
        let requires_majority = server.settings.require_majority;
        let mut disconnects_once = false;
        if let Majority::JustLost(why) = majority
            && (sentinel.is_some() || requires_majority)
        {
            tracing::warn!(
                "this node disconnects the clients of its Redis port, so that they fail over to \
                 another node: {why}"
            );
            disconnects_once = true;
            let of_master = sentinel.filter(|_| self.was_master);
            self.named_until = of_master.map(|sentinel| Instant::now() + sentinel.named_after_loss);
        }
        let is_named = self.named_until.is_some_and(|until| Instant::now() < until);
        let rejects_clients =
            !matches!(majority, Majority::Present) && (requires_majority || is_named);
        server.rejects_clients.store(rejects_clients, Ordering::Relaxed);
        if rejects_clients || disconnects_once {
            let clients = server.registry.clients();
            clients.iter().filter(|client| !client.is_sentinel).for_each(|client| client.kill());
        }
        // The majority may be lost just now, and the next call must still know the master.
        if let Some(sentinel) = sentinel
            && let Ok(master) = sentinel.master()
        {
            self.was_master = master.node == sentinel.own.node;
            sentinel.announce_change();
        }
    }
}
