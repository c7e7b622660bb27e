//! The driver of the failure detector, [`Liveness`](tombolo_core::Liveness).
//!
//! The failure detector is a pure state machine, so this module does its I/O. It probes the peers,
//! measures the links, and hands the measurements to the node machine. It keeps no state of a peer.
//!
//! It also catches up after a pause of this process (rule 13). Suppose that node B is suspended
//! for two seconds. Node A marks B as `Unresponsive`, and acknowledges writes that B lacks. When B
//! wakes, it must not serve clients until it has those writes. So B pings A on the data lane.
//!
//! Invariant: A makes its writers wait for B again *before* it answers such a ping, and the answer
//! follows A's ops. So after the answer, B lacks only ops that a sync has to bring.

use crate::clock::{millis, steady};
use crate::engine::Engine;
use crate::mesh::link::Link;
use crate::table::RawTable;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tombolo_core::{Event, Incarnation, LinkSample, Millis, PeerState, TICK, TableId};

/// Interval at which a node that catches up pings its peers, and checks their answers.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(10);

/// The part of the ticker that measures and probes the links.
pub(super) struct LinkMonitor {
    /// Tables whose writers may be waiting for acknowledgements.
    awaited: BTreeMap<TableId, RawTable>,
    /// The time at which the links were last measured.
    measured_at: Millis,
    /// The time at which the previous tick ended. The node has read its links since.
    read_until: Millis,
}

impl LinkMonitor {
    pub(super) fn new() -> LinkMonitor {
        LinkMonitor { awaited: BTreeMap::new(), measured_at: steady(), read_until: steady() }
    }

    /// Returns true while writes are not acknowledged, so that the next tick must come soon.
    pub(super) fn has_waiting_writers(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Measures all links for the failure detector. Call this at the start of each tick.
    pub(super) fn measure(&mut self, engine: &Arc<Engine>) {
        let timeouts = engine.links.timeouts();
        let now = steady();
        // After a long gap this process was suspended or busy, and read nothing meanwhile.
        let gap = now.since(std::mem::replace(&mut self.measured_at, now));
        let was_blocked = gap > millis(timeouts.ping_interval);
        let links = engine.mesh().links();
        let measure = |link: &Arc<Link>| {
            if was_blocked {
                link.activity.discount_pause(gap, now);
            }
            (Arc::clone(link), link.sample_progress(now))
        };
        let samples = links.iter().map(measure).collect();
        if gap > millis(timeouts.longest_pause()) {
            engine.handle(Event::Woken { paused: gap });
        }
        for link in links.iter().filter(|_| was_blocked) {
            engine.handle(Event::Arriving { from: link.incarnation });
        }
        engine.submit_samples(samples, self.read_until);
    }

    /// Probes the peers whose answers are urgent. Call this at the end of each tick.
    ///
    /// `awaited` are the tables in which a writer has begun to wait since the previous call.
    /// `awaits_peers` is true if a table waits for the peers' declarations, or for their routes.
    pub(super) fn probe(&mut self, engine: &Engine, awaited: Vec<RawTable>, awaits_peers: bool) {
        self.awaited.extend(awaited.into_iter().map(|table| (table.id(), table)));
        self.awaited.retain(|id, table| {
            table.acks().acked() < table.acks().written() && engine.table(*id).is_some()
        });
        self.read_until = steady();
        let is_urgent =
            self.has_waiting_writers() || awaits_peers || engine.links.topics().has_waiters();
        for link in engine.mesh().links().iter() {
            // A peer that misses a heartbeat is probed too, so that no later writer has to wait.
            if is_urgent || link.activity.heartbeat_age(self.read_until) >= millis(TICK) {
                link.probe();
            }
        }
    }
}

impl Engine {
    /// Makes writers wait again for a peer whose ping has just arrived on the data lane. Call this
    /// before answering the ping.
    pub(super) fn before_answering_ping(self: &Arc<Self>, link: &Arc<Link>) {
        let may_be_unresponsive = *link.may_be_unresponsive.lock();
        if may_be_unresponsive {
            let sample = (Arc::clone(link), LinkSample::default());
            self.submit_samples(vec![sample], link.activity.received());
        }
    }

    /// Completes the `samples` with the state of the probes, and hands them to the node machine.
    /// This node must have read its links after `read_until`.
    fn submit_samples(
        self: &Arc<Self>,
        mut samples: Vec<(Arc<Link>, LinkSample)>,
        read_until: Millis,
    ) {
        let mut node = self.driver.lock();
        // The wait for the lock may have been long. A sample must not be applied to a newer link,
        // and the probes are read only now.
        samples.retain(|(link, _)| self.mesh().has(link));
        if samples.is_empty() {
            return;
        }
        let mut was_unresponsive = Vec::with_capacity(samples.len());
        for (link, sample) in &mut samples {
            // If a ping arrives before this line, the sample shows that the probe is answered. If
            // it arrives later, its reader waits for the node's lock, and submits a new sample.
            was_unresponsive.push(std::mem::replace(&mut *link.may_be_unresponsive.lock(), true));
            link.activity.sample_probe(sample, read_until);
            sample.queue_overflows = link.data.tally().overflows;
        }
        let event = samples.iter().map(|(link, sample)| (link.incarnation, *sample)).collect();
        self.handle_in(&mut node, Event::LinksSampled(event));
        self.links.topics().set_skipped(&node.liveness().skipped_by_writers());
        for ((link, _), was_unresponsive) in samples.iter().zip(was_unresponsive) {
            let is_unresponsive = node.liveness().is_unresponsive(link.incarnation);
            *link.may_be_unresponsive.lock() = is_unresponsive;
            let peer = &link.peer.name;
            if is_unresponsive && !was_unresponsive {
                tracing::warn!(peer, "the peer is silent; writers do not wait for it");
                self.membership.peer_lost().notify_waiters();
            } else if was_unresponsive && !is_unresponsive {
                tracing::info!(peer, "the peer is heard again; writers wait for it");
            }
        }
    }
}

/// Catches up after each pause of this process, for as long as the node runs.
pub(super) async fn catch_up_after_pauses(engine: Arc<Engine>) {
    let pauses = engine.mesh().pauses();
    loop {
        let woken = pauses.woken().await;
        let missing = catch_up(&engine, woken).await;
        // The peers wait for this node again, so no later subscription is confirmed without it.
        engine.links.topics().learn_subscriptions().await;
        pauses.note_caught_up(woken, steady());
        if !pauses.is_behind(steady()) {
            let millis = steady().since(woken);
            tracing::info!(millis, missing, "this process has paused, and serves again");
        }
    }
}

/// Waits until the node is current with each peer that it was linked with, or has stopped waiting
/// for the peer. Returns the number of peers that were left when the time was over.
async fn catch_up(engine: &Arc<Engine>, woken: Millis) -> usize {
    let mesh = engine.mesh();
    // The links come first, because one that ends in between is then among the lost ones.
    let mut peers: BTreeSet<Incarnation> = mesh.links().iter().map(|it| it.incarnation).collect();
    peers.extend(mesh.pauses().lost());
    loop {
        let links: Vec<Arc<Link>> = peers.iter().filter_map(|peer| mesh.link(*peer)).collect();
        for link in &links {
            // The ping is repeated, because a queue that overflows drops the answer.
            if !has_answered(link, woken) {
                link.ask_fresh();
                mesh.flush_data(link);
            }
            link.probe();
        }
        let asked = steady();
        // The node also sleeps without peers: the runtime learns meanwhile which clients have left.
        tokio::time::sleep(CATCH_UP_INTERVAL).await;
        // The states of the peers may date from before the pause, so the probes are sampled first.
        let samples = links.into_iter().map(|link| (link, LinkSample::default()));
        engine.submit_samples(samples.collect(), asked);
        peers.retain(|peer| is_awaited(engine, *peer, woken, asked));
        if peers.is_empty()
            || asked.since(woken) >= millis(engine.links.timeouts().longest_catch_up())
        {
            return peers.len();
        }
    }
}

fn has_answered(link: &Link, woken: Millis) -> bool {
    link.counters.fresh.load(Relaxed) >= woken.0
}

/// Returns true if `peer` may have writes that this node lacks, and is likely to send them.
fn is_awaited(engine: &Engine, peer: Incarnation, woken: Millis, asked: Millis) -> bool {
    let link = engine.mesh().link(peer);
    let has_answered = link.as_ref().is_some_and(|link| has_answered(link, woken));
    let node = engine.driver.lock();
    match node.liveness().state(peer) {
        PeerState::Connected => !(has_answered && node.is_current_with(peer)),
        // A link that is about to be replaced belongs to a peer that answers again.
        PeerState::Unresponsive if link.is_none_or(|link| link.closed.is_cancelled()) => true,
        // The peer may be suspended itself, and must not hold up the clients of this node.
        PeerState::Unresponsive => false,
        _ if node.liveness().has_ended(peer) => false,
        _ => asked.since(woken) < millis(engine.links.timeouts().silence_timeout),
    }
}
