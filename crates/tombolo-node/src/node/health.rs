//! Members, pings, and waiting until the node is ready.

use super::Node;
use crate::clock::steady;
use crate::receipt::Ack;
use crate::status_report::readiness;
use crate::transport::link::Link;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::NodeState;
use tombolo_platform::timer;
use tombolo_status::{FailoverScope, Freshness, NodeDown};
use tracing::Instrument;

/// Interval at which the waiting methods test their condition.
const LOOK: Duration = Duration::from_millis(10);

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
    /// Returns upper bounds on how stale this node's data may be. There is one bound for each other
    /// node, and it is valid for all tables.
    pub fn freshness(&self) -> Freshness {
        let engine = self.engine();
        engine.membership().watch_freshness(
            engine.driver(),
            engine.links(),
            &engine.tables().synced(),
        )
    }

    /// Returns the names of all nodes of the cluster, including this node and nodes that are down.
    /// Nodes that have shut down cleanly are not included. Briefly takes the node's lock.
    pub fn nodes(&self) -> Vec<String> {
        let mut members = self.other_members(|state| state != NodeState::Left);
        members.push(self.name().to_owned());
        members.sort();
        members
    }

    /// Returns the names of the other nodes that are up.
    pub fn other_nodes(&self) -> Vec<String> {
        self.other_members(|state| state == NodeState::Up)
    }

    pub(super) fn other_members(&self, counts: impl Fn(NodeState) -> bool) -> Vec<String> {
        let node = self.engine().driver().lock();
        let others =
            node.nodes().others().filter(|known| counts(node.liveness().report(&known.node).state));
        others.map(|known| known.node.id.name.clone()).collect()
    }

    /// Returns the name of the default leader, which is the lowest name among this node and its
    /// connected peers.
    pub fn leader(&self) -> String {
        self.engine().driver().lock().leader_name().to_owned()
    }

    /// Returns the last 256 times that a node went down, oldest first. Each entry has the node's
    /// name, the time, the reason, and how long the node had been up.
    pub fn down_history(&self) -> Vec<NodeDown> {
        self.engine().membership().downs().history()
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
        let answer = link.ping_back();
        tokio::select! {
            // If the link is dropped, this pattern does not match and the second branch reports the
            // loss.
            Ok(()) = answer => Ok(begun.elapsed()),
            () = link.closed.cancelled() => Err(failed()),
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
        let begun = steady().0;
        let links = engine.mesh().links();
        let tables = engine.tables().all();
        // Writes that other tasks make from now on must not prolong the wait.
        let written: Vec<u64> = tables.iter().map(|table| table.acks().written()).collect();
        let mut missing = BTreeSet::new();
        // Ping all peers before waiting for any, so that the round trips overlap.
        for link in links.iter() {
            link.ask_fresh();
        }
        // Flush now, because there may be no later write to flush the pings.
        engine.mesh().flush();
        for link in links.iter() {
            let left = timeout.saturating_sub(called.elapsed());
            let answered = timer::timeout(left, answered(link, begun)).await;
            if answered.is_err() {
                missing.insert(link.peer.name.clone());
            }
        }
        // The answers cover what the peers have written. This node's own writes need
        // acknowledgements.
        for (table, seq) in tables.iter().zip(written) {
            let left = timeout.saturating_sub(called.elapsed());
            let receipt = table.receipt(seq);
            let acked = table.acknowledged(receipt, Ack::All, left).await;
            missing.extend(acked.err().into_iter().flat_map(|late| late.missing));
        }
        if missing.is_empty() && !engine.life().has_ended() {
            return Ok(());
        }
        Err(self.ping_error(missing.into_iter().collect()))
    }

    fn ping_error(&self, missing: Vec<String>) -> PingError {
        let links = self.engine().mesh().links();
        PingError { missing, linked: links.iter().map(|link| link.peer.name.clone()).collect() }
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

    /// Returns true once the node has joined a cluster or begun one. It then knows all tables that
    /// its peers had. Strict tables may be served before.
    pub fn has_joined(&self) -> bool {
        self.engine().driver().has_joined()
    }

    /// Returns the reason why the cluster may have a table that this node lacks: `only` that one,
    /// or any. That is so until the node has joined, and has the strict tables that its files and
    /// its peers name.
    pub fn may_lack(&self, only: Option<&str>) -> Option<String> {
        if only.is_some_and(|name| self.raw_table(name).is_some()) {
            return None;
        }
        if !self.has_joined() {
            return Some("this node has not joined its cluster yet; try again".to_owned());
        }
        self.handle.strict.may_lack(only)
    }

    /// Waits until [`Node::may_lack`] has no reason any more.
    ///
    /// # Errors
    ///
    /// The reason that is left after the timeout for acknowledgements.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn look_up(&self, only: Option<&str>) -> Result<(), String> {
        let known = self.wait_until(self.ack.1, || self.may_lack(only).into_iter().collect());
        known.await.map_err(|late| late.missing.concat())
    }

    /// Lists the reasons why the node is not ready, as readable text. Empty if it is ready.
    pub fn missing(&self) -> Vec<String> {
        let strict = &self.handle.strict;
        let is_led = strict.has_tables() && strict.outage().is_none();
        readiness::missing(self.engine(), is_led)
    }

    /// Returns the names of the tables that are catching up on this node. Readers of such a table
    /// may see part of a transaction or batch. In all other tables, they see all of its writes or
    /// none.
    pub fn catching_up(&self) -> Vec<String> {
        let tables = self.engine().tables().all().into_iter();
        let late = tables.filter(|table| table.peek(|machine| machine.is_catching_up()));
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
            if self.engine().life().has_ended() {
                return Err(NotReady { missing: vec!["the node has stopped".to_owned()] });
            }
            if begun.elapsed() >= timeout {
                return Err(NotReady { missing });
            }
            timer::sleep(LOOK).await;
        }
    }
}

/// Waits until the peer has answered a request made at `begun` or later, or the link is down.
async fn answered(link: &Arc<Link>, begun: u64) {
    loop {
        // Register for the notification first, so that an answer right after the test is not
        // missed.
        let refreshed = link.refreshed.notified();
        if link.counters.fresh.load(Relaxed) >= begun {
            return;
        }
        tokio::select! {
            () = refreshed => {}
            () = link.closed.cancelled() => return,
        }
    }
}

// MERGED: Decides whether clients should use this node, so that they all stay on one side of a
// partition.
//
// Every side of a network partition accepts writes. Suppose that node A is cut off from B and C,
// and that both sides have clients: each side then gives out the same lock. So load balancers and
// Sentinels send clients only to the nodes that have a majority, here B and C.
//
// The *electorate* is the set of nodes among which the majority is counted. Only the settings of
// the node choose it: the cluster, the node's site, or the voters of the strict tables. If the
// tables chose it, one `TOMBOLO CREATE` would change the failover of all databases, and the side
// of a partition that has not heard of the table would count differently from the other side.
//
// Invariant: a peer counts only while writers wait for it. Both facts are one state of
// [`Liveness`](tombolo_core::Liveness), which is read on every call. So once A has acknowledged a
// write without B and C, no later call finds a majority until one of them is back.
//
// Within the majority, a node that cannot serve the strict tables leaves the clients to a peer
// that can. That never changes which side has the clients, and never leaves that side without any
// node for them. The scope `site` ignores the strict tables, because they depend on other sites.

impl Node {
    /// Checks whether this node is on the majority side of the cluster. Returns `None` if it is,
    /// and otherwise a message with the reason.
    pub fn lacks_majority(&self) -> Option<String> {
        let engine = self.engine();
        let site = self.failover_site();
        let voters = self.deciding_voters();
        // After a fault between sites, the nodes of a site regain the strict tables one by one.
        // The clients of zonal tables must not be disconnected for that.
        if site.is_none()
            && let Some(why) = self.strict_obstacle(voters.is_some())
        {
            engine.membership().note_cut_off();
            return Some(format!("the strict tables are unavailable: {why}"));
        }
        let scope = engine.admission().local().profile.failover_scope;
        let counts_all_members = voters.is_none() && scope == FailoverScope::Cluster;
        if counts_all_members && engine.membership().may_lack_members(engine.driver()) {
            engine.membership().note_cut_off();
            let why = "no majority: this node has restarted from its snapshots, and has not \
                       reached most nodes of its cluster since; start those nodes, or wait for \
                       the network partition to heal. Only if they are permanently gone, restart \
                       this node with --bootstrap";
            return Some(why.to_owned());
        }
        if engine.driver().lock_for(None).defers_to_other_side(site.is_some()) {
            engine.membership().note_cut_off();
            return Some("this node is catching up with writes that it has missed".to_owned());
        }
        let mut electorate = voters.unwrap_or_else(|| self.possibly_running(site.as_deref()));
        electorate.sort();
        let absent = engine.membership().absent_majority(
            engine.tables(),
            engine.driver(),
            engine.links(),
            self.name(),
            &electorate,
        );
        absent.map(|absent| self.explain_minority(&absent, &electorate))
    }

    /// Says why the `absent` nodes of the sorted `electorate` do not count: this node cannot reach
    /// them, or it reaches enough of them again but has not synced with them yet.
    fn explain_minority(&self, absent: &[&str], electorate: &[String]) -> String {
        let engine = self.engine();
        let has_stopped = engine.links().mesh().has_ended();
        let (syncing, unreached): (Vec<&str>, Vec<&str>) = {
            let node = engine.driver().lock_for(None);
            let is_reached = |name: &str| node.liveness().awaited().any(|peer| peer.name == name);
            absent.iter().copied().partition(|name| !has_stopped && is_reached(name))
        };
        let total = electorate.len();
        let count = unreached.len();
        if 2 * count > total || 2 * count == total && unreached[0] == electorate[0] {
            return format!(
                "no majority: this node cannot reach {count} of the {total} nodes ({}), so clients \
                 should use another node. Check the network, and whether those nodes are running",
                unreached.join(", ")
            );
        }
        format!(
            "no majority yet: this node is still syncing with {}. Clients should use another node \
             until the sync is complete",
            syncing.join(", ")
        )
    }

    /// Returns a future that resolves when a peer next becomes unresponsive or loses its link, so
    /// that this node may have lost its majority. Events count from this call on, not from the
    /// first poll.
    pub fn peer_lost(&self) -> impl Future<Output = ()> + Send {
        self.engine().membership().peer_lost().notified()
    }

    /// Returns the voters of the strict tables, if the settings make them the electorate.
    fn deciding_voters(&self) -> Option<Vec<String>> {
        self.engine().admission().local().profile.fails_over_with_voters().then_some(())?;
        let group = self.handle.strict.status()?;
        let voters: Vec<String> = group.voters().map(|voter| voter.name.clone()).collect();
        (!voters.is_empty()).then_some(voters)
    }

    /// Returns the reason why this node does not serve the strict tables, if clients should avoid
    /// the node for it: because the tables are `required`, or a peer serves them.
    fn strict_obstacle(&self, required: bool) -> Option<String> {
        let strict = &self.handle.strict;
        strict.has_tables().then_some(())?;
        let why = strict.outage()?;
        let can_take_over = |name: &String| name != self.name();
        (required || strict.serving_nodes().iter().any(can_take_over)).then_some(why)
    }

    /// Returns this node, and the members in `site` or in the cluster that have not surely ended.
    fn possibly_running(&self, site: Option<&[String]>) -> Vec<String> {
        let node = self.engine().driver().lock_for(None);
        let others = node.nodes().others().map(|known| &known.node.id);
        let running = others.filter(|id| !node.liveness().has_surely_ended(id));
        let in_scope = running.filter(|id| site.is_none_or(|site| site.contains(&id.name)));
        in_scope.map(|id| id.name.clone()).chain([self.name().to_owned()]).collect()
    }

    /// Returns the members of this node's site, if clients fail over only among those. `None` if
    /// the failover scope is the cluster, or if the cluster has one site.
    pub fn failover_site(&self) -> Option<Vec<String>> {
        match self.engine().admission().local().profile.failover_scope {
            FailoverScope::Cluster => None,
            FailoverScope::Site => self.own_site_among_several(),
        }
    }

    /// Returns the members of this node's site, if the cluster has a zonal table and several sites.
    pub fn site_members(&self) -> Option<Vec<String>> {
        let has_zonal_tables = self.engine().driver().lock_for(None).has_zonal_tables();
        self.own_site_among_several().filter(|_| has_zonal_tables)
    }

    /// Returns the names of the members in this node's site, itself included, as far as it has met
    /// them. `None` if the cluster has no other site.
    fn own_site_among_several(&self) -> Option<Vec<String>> {
        let engine = self.engine();
        let sites = engine.membership().sites();
        let own = sites.get(self.name())?;
        let near = sites.iter().filter(|(_, site)| *site == own).map(|(name, _)| name.clone());
        let near: Vec<String> = near.collect();
        // A node that has joined during a cut does not know the site of the absent members.
        let node = engine.driver().lock_for(None);
        let is_far = |name| sites.get(name).map_or(!own.is_empty(), |site| site != own);
        let has_others = node.nodes().others().any(|known| is_far(&known.node.id.name));
        has_others.then_some(near)
    }
}
