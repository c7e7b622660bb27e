//! The methods of [`Node`] that report on the cluster: its nodes, pings, and readiness.
//!
//! The server's health checks and an application's tests build on these methods. The waiting ones
//! poll their condition, and report what was still missing when they time out.
//! `status_report::readiness` writes those messages.

use super::Node;
use crate::acknowledgement::Ack;
use crate::clock::monotonic;
use crate::status_report::readiness;
use crate::timeouts::HEALTH_POLL_INTERVAL;
use crate::transport::link::Link;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::NodeState;
use tombolo_io::timer;
use tombolo_status::{Freshness, NodeDown};
use tracing::Instrument;

/// An error from [`Node::ping`] or [`Node::ping_all`]: a node is not connected, it did not reply or
/// acknowledge in time, or this node has stopped. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{missing:?} did not reply, or lack writes of this node; the linked nodes are {linked:?}")]
#[non_exhaustive]
pub struct PingError {
    /// The names of the nodes that did not reply, or that lack writes of this node. May be empty if
    /// this node has stopped.
    pub missing: Vec<String>,
    /// The names of the nodes that are connected now.
    pub linked: Vec<String>,
}

/// An error from [`Node::wait_for_ready`] or [`Node::wait_for_nodes`]: the wait timed out, or the
/// node has stopped.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("not ready: {}", .missing.join("; "))]
#[non_exhaustive]
pub struct NotReady {
    /// One message for each condition that was not met.
    pub missing: Vec<String>,
}

impl Node {
    /// Returns upper bounds on how stale this node's data may be, one for each other node. For
    /// example, a bound of 2 s for node B means that this node has all writes that B made more than
    /// 2 s ago, in all tables.
    pub fn freshness(&self) -> Freshness {
        let engine = self.engine();
        engine.membership().watch_freshness(
            engine.machine(),
            engine.links(),
            &engine.tables().synced(),
        )
    }

    /// Returns the names of all nodes of the cluster, including this node and nodes that are down.
    /// Nodes that have shut down cleanly are not included. Briefly takes the node's lock.
    pub fn nodes(&self) -> Vec<String> {
        let mut names = self.other_nodes_where(|state| state != NodeState::Left);
        names.push(self.name().to_owned());
        names.sort();
        names
    }

    /// Returns the names of the other nodes that are up.
    pub fn other_nodes(&self) -> Vec<String> {
        self.other_nodes_where(|state| state == NodeState::Up)
    }

    pub(super) fn other_nodes_where(&self, counts: impl Fn(NodeState) -> bool) -> Vec<String> {
        let node = self.engine().machine().lock();
        let others =
            node.nodes().others().filter(|known| counts(node.liveness().report(&known.node).state));
        others.map(|known| known.node.id.name.clone()).collect()
    }

    /// Returns the name of the default leader, which is the lowest name among this node and its
    /// connected peers.
    pub fn leader(&self) -> String {
        self.engine().machine().lock().leader_name().to_owned()
    }

    /// Returns the last 256 times that a node went down, oldest first. Each entry has the node's
    /// name, the time, the reason, and how long the node had been up.
    pub fn down_history(&self) -> Vec<NodeDown> {
        self.engine().membership().down_history().history()
    }

    /// Pings a connected node, and returns the round-trip time.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn ping(&self, node: &str) -> Result<Duration, PingError> {
        let failed = || self.ping_error(vec![node.to_owned()]);
        let link = self.engine().mesh().named(node).ok_or_else(failed)?;
        let begun = Instant::now();
        let reply = link.ping_control();
        tokio::select! {
            // If the link is dropped, this pattern does not match and the second branch reports the
            // loss.
            Ok(()) = reply => Ok(begun.elapsed()),
            () = link.closing() => Err(failed()),
        }
    }

    /// Waits until every connected node has replied to a ping, and has applied all writes that this
    /// node made before the call, in every table. The call stops waiting for a node that
    /// disconnects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn ping_all(&self, timeout: Duration) -> Result<(), PingError> {
        let engine = self.engine();
        let called = Instant::now();
        // Pings carry timestamps of the monotonic clock.
        let begun = monotonic().0;
        let links = engine.mesh().links();
        let tables = engine.tables().all();
        // Writes that other tasks make from now on must not prolong the wait.
        let written: Vec<u64> = tables.iter().map(|table| table.acks().written()).collect();
        let mut missing = BTreeSet::new();
        // Ping all peers before waiting for any, so that the round trips overlap.
        for link in links.iter() {
            link.ping_data();
        }
        // Flush now, because there may be no later write to flush the pings.
        engine.mesh().flush();
        for link in links.iter() {
            let left = timeout.saturating_sub(called.elapsed());
            let replied = timer::timeout(left, replied_since(link, begun)).await;
            if replied.is_err() {
                missing.insert(link.peer().name.clone());
            }
        }
        // A reply follows the ops that its sender has queued, so the replies prove that this node
        // has the peers' writes. For the other direction, the peers must acknowledge this node's
        // writes.
        for (table, seq) in tables.iter().zip(written) {
            let left = timeout.saturating_sub(called.elapsed());
            let receipt = table.receipt(seq);
            let acked = table.acknowledged(receipt, Ack::All, left).await;
            missing.extend(acked.err().into_iter().flat_map(|late| late.missing));
        }
        if missing.is_empty() && !engine.lifecycle().has_ended() {
            return Ok(());
        }
        Err(self.ping_error(missing.into_iter().collect()))
    }

    fn ping_error(&self, missing: Vec<String>) -> PingError {
        let links = self.engine().mesh().links();
        PingError { missing, linked: links.iter().map(|link| link.peer().name.clone()).collect() }
    }

    /// Waits until the node is ready to serve all its tables. This is the same check as the
    /// server's HTTP route `/ready`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn wait_for_ready(&self, timeout: Duration) -> Result<(), NotReady> {
        let span = tracing::debug_span!("wait_for_ready");
        self.wait_until(timeout, || self.missing()).instrument(span).await
    }

    /// Returns true once the node has joined a cluster or bootstrapped one. The node then knows all
    /// tables that its peers had. It may serve strict tables even before that.
    pub fn has_joined(&self) -> bool {
        self.engine().machine().has_joined()
    }

    /// Returns a reason if the cluster may have a table that this node does not know yet. With
    /// `only`, the question concerns just the table of that name.
    ///
    /// Callers use this before they report that a table does not exist. A reason is returned until
    /// the node has joined its cluster, and has opened every strict table that is listed in its own
    /// files or by a peer.
    pub fn may_lack_table(&self, only: Option<&str>) -> Option<String> {
        if only.is_some_and(|name| self.raw_table(name).is_some()) {
            return None;
        }
        if !self.has_joined() {
            return Some("this node has not joined its cluster yet; try again".to_owned());
        }
        self.handle.strict.may_lack(only)
    }

    /// Waits until [`Node::may_lack_table`] returns `None`.
    ///
    /// # Errors
    ///
    /// The reason that still applies after the node's `ack_timeout`.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn wait_until_table_known(&self, only: Option<&str>) -> Result<(), String> {
        let known = self.wait_until(self.ack.1, || self.may_lack_table(only).into_iter().collect());
        known.await.map_err(|late| late.missing.concat())
    }

    /// Lists the reasons why the node is not ready, as readable text. Empty if it is ready.
    pub fn missing(&self) -> Vec<String> {
        let strict = &self.handle.strict;
        let serves_strict_tables = strict.has_tables() && strict.outage().is_none();
        readiness::missing(self.engine(), serves_strict_tables)
    }

    /// Returns the names of the tables that are catching up on this node. Readers of such a table
    /// may see part of a transaction or batch. In all other tables, they see all of its writes or
    /// none.
    pub fn catching_up(&self) -> Vec<String> {
        let tables = self.engine().tables().all().into_iter();
        let late = tables.filter(|table| table.peek_core(|core| core.is_catching_up()));
        let names: BTreeSet<String> = late.map(|table| table.name().to_owned()).collect();
        names.into_iter().collect()
    }

    /// Waits until at least `count` nodes are up, this node included.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn wait_for_nodes(&self, count: usize, timeout: Duration) -> Result<(), NotReady> {
        let missing = || {
            let others = self.other_nodes();
            let here = others.len() + 1;
            let name = self.name();
            let text = || format!("{here} of {count} nodes are up: {name} and {others:?}");
            if here < count { vec![text()] } else { Vec::new() }
        };
        self.wait_until(timeout, missing).await
    }

    async fn wait_until(
        &self,
        timeout: Duration,
        missing: impl Fn() -> Vec<String>,
    ) -> Result<(), NotReady> {
        let begun = Instant::now();
        loop {
            // Test the condition before the timeout, so that a timeout of zero reports the current
            // state.
            let missing = missing();
            if missing.is_empty() {
                return Ok(());
            }
            if self.engine().lifecycle().has_ended() {
                return Err(NotReady { missing: vec!["the node has stopped".to_owned()] });
            }
            if begun.elapsed() >= timeout {
                return Err(NotReady { missing });
            }
            timer::sleep(HEALTH_POLL_INTERVAL).await;
        }
    }
}

/// Waits until the peer has replied to a ping that was sent at the monotonic time `begun` or later,
/// or until the link is closed.
async fn replied_since(link: &Arc<Link>, begun: u64) {
    loop {
        // Register for the notification first, so that a reply right after the test is not missed.
        let refreshed = link.next_data_pong();
        if link.fresh_until() >= begun {
            return;
        }
        tokio::select! {
            () = refreshed => {}
            () = link.closing() => return,
        }
    }
}
