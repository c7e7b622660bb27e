//! Does the I/O of the failure detector, and catches up after a pause of this process.
//!
//! # Failure detection
//!
//! The failure detector, [`Liveness`](tombolo_core::Liveness), is a pure state machine. At each
//! tick, [`LinkMonitor`] measures the links, passes the samples to it, and probes the peers whose
//! replies are urgent, for example because a writer waits for them. A *probe* is an extra ping on
//! the link's control connection, which is reserved for small messages. Ops use the link's data
//! connection.
//!
//! # Catching up after a pause
//!
//! Suppose that node B is suspended for two seconds. Node A marks B as `Unresponsive`, and
//! acknowledges writes that B lacks (rule "Slow peers"). When B wakes, it must not serve clients
//! until it has those writes. So B pings A on the data connection.
//!
//! Invariant: A makes its writers wait for B again *before* it replies to such a ping, and the
//! reply is queued behind A's ops. So once B has the reply, B has every earlier write of A, except
//! those whose ops were dropped or never sent. A sync brings those.
//!
//! # Deferring expiries
//!
//! After a pause, the node's clients wait for at most 15 s, and they do not wait for writes that
//! other sites made to zonal tables. So a table may still lack TTL updates when the node serves
//! again. Suppose that `worker:1` has a TTL of 5 s, which a client in the site `us` keeps
//! extending. Node B in the site `eu` wakes from a pause of 10 s, and serves its clients while the
//! sync from `us` is still running. B must not announce `worker:1` as expired.
//!
//! So before the node serves again, [`MissedWrites::find`] sets a *mark* on each table that lacks
//! writes. A marked table [defers its expiries](tombolo_core::Table::defer_expiries): it neither
//! announces nor frees keys that have expired since the pause began. The mark stays until the table
//! has caught up with every responsive peer. It is removed earlier if memory is full.

use super::Engine;
use crate::clock::{millis, monotonic};
use crate::table::RawTable;
use crate::timeouts::{CATCH_UP_PING_INTERVAL, DEFERRAL_POLL_INTERVAL, MAX_DEFERRAL};
use crate::transport::link::Link;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tombolo_core::{
    Event, Incarnation, LinkSample, Millis, PeerState, TICK, TableId, VersionVector,
};
use tombolo_data::MemoryPressure;

/// The state with which the node's periodic task (`run_ticker`) measures the links, and pings the
/// peers whose replies are urgent.
pub(crate) struct LinkMonitor {
    /// Tables whose writers may be waiting for acknowledgements.
    awaited: BTreeMap<TableId, RawTable>,
    /// The time at which the links were last measured.
    measured_at: Millis,
    /// The time at which the previous tick ended. This node has read its links since then, so it
    /// has seen every reply that had arrived by this time. The age of an unanswered ping is
    /// measured up to this time, and not up to now. Otherwise a reply that still waits in the
    /// socket would count as missing.
    read_until: Millis,
    incoming: IncomingWrites,
    /// True if a peer that still counts as responsive has not replied to a probe yet.
    awaits_pongs: bool,
}

impl LinkMonitor {
    pub(crate) fn new() -> LinkMonitor {
        LinkMonitor {
            awaited: BTreeMap::new(),
            measured_at: monotonic(),
            read_until: monotonic(),
            incoming: IncomingWrites::default(),
            awaits_pongs: false,
        }
    }

    /// Returns true if the next tick must come soon: a write is not acknowledged yet, peers are due
    /// to be pinged, or a ping is unanswered and may time out.
    pub(crate) fn needs_tick(&self) -> bool {
        !self.awaited.is_empty() || self.incoming.ticks_left > 0 || self.awaits_pongs
    }

    /// Measures all links for the failure detector. Call this at the start of each tick.
    pub(crate) fn measure(&mut self, engine: &Arc<Engine>) {
        let timeouts = engine.links.timeouts();
        let now = monotonic();
        // After a long gap this process was suspended or busy, and read nothing meanwhile.
        let gap = now.since(std::mem::replace(&mut self.measured_at, now));
        let was_blocked = gap > millis(timeouts.ping_interval);
        let links = engine.mesh().links();
        let measure = |link: &Arc<Link>| {
            if was_blocked {
                link.activity().discount_pause(gap, now);
            }
            (Arc::clone(link), link.sample_progress(now))
        };
        let samples = links.iter().map(measure).collect();
        if gap > millis(timeouts.longest_pause()) {
            engine.handle(Event::Woken { paused: gap });
        }
        for link in links.iter().filter(|_| was_blocked) {
            engine.handle(Event::Arriving { from: link.incarnation() });
        }
        engine.submit_samples(samples, self.read_until);
    }

    /// Sends a probe, an extra ping, to each peer whose reply is urgent. Call this at the end of
    /// each tick.
    ///
    /// `awaited` are the tables in which a writer has begun to wait for acknowledgements since the
    /// previous call. `awaits_peers` is true if a table waits for the peers before it can open or
    /// elect its leader.
    pub(crate) fn probe(&mut self, engine: &Engine, awaited: Vec<RawTable>, awaits_peers: bool) {
        self.awaited.extend(awaited.into_iter().map(|table| (table.id(), table)));
        self.awaited.retain(|id, table| {
            table.acks().acked() < table.acks().written() && engine.table(*id).is_some()
        });
        self.read_until = monotonic();
        let is_urgent =
            !self.awaited.is_empty() || awaits_peers || engine.links.topics().has_waiters();
        let links = engine.mesh().links();
        let ops = links.iter().map(|link| link.ops_in()).sum();
        let probes_all = self.incoming.tick(links.len(), ops) || is_urgent;
        self.awaits_pongs = false;
        for link in links.iter() {
            // Also probe a peer that has not answered its regular ping (heartbeat). It is then
            // found unresponsive before a writer has to wait for it.
            if probes_all || link.activity().heartbeat_age(self.read_until) >= millis(TICK) {
                link.probe();
            }
            self.awaits_pongs |=
                link.activity().has_unanswered_probe() && !link.may_be_unresponsive();
            if link.probe_data(is_urgent, engine.links.timeouts()) {
                engine.mesh().flush_data(link);
            }
        }
    }
}

/// Makes a node send probes (extra pings) to its peers while the writes of other nodes arrive, so
/// that it notices a partition as soon as the writing node does.
///
/// Suppose that the leader A and the follower B are cut off from C, D and E. A's writers wait for
/// acknowledgements, so A probes its peers, and knows after 0.8 s that it is in the minority. No
/// writer waits on B. Without probes, B would believe until its next regular ping that it is in the
/// majority, and would keep forwarding its clients' requests, for example for locks, to A.
#[derive(Default)]
struct IncomingWrites {
    /// The sum of the ops that had arrived on all links at the previous tick.
    ops: u64,
    /// The number of further ticks in which the peers are probed.
    ticks_left: u8,
}

impl IncomingWrites {
    /// Returns true if the peers should get an extra ping (a *probe*) in this tick. `links` is the
    /// number of links, and `ops` is the total number of ops that have arrived on them.
    fn tick(&mut self, links: usize, ops: u64) -> bool {
        let has_new_ops = std::mem::replace(&mut self.ops, ops) != ops;
        // The extra pings tell this node whether it is cut off from the majority. With at most
        // three nodes they are needless, because the sender of the ops and this node are a majority
        // by themselves.
        if has_new_ops && links > 2 {
            // Send the extra pings for two ticks, because a peer that has sent something within the
            // last tick gets none.
            self.ticks_left = 2;
        }
        let is_due = self.ticks_left > 0;
        self.ticks_left = self.ticks_left.saturating_sub(1);
        is_due
    }
}

impl Engine {
    /// Probes the linked peers from which nothing has arrived since `since`. Returns true if there
    /// are any.
    pub(crate) fn probe_peers_unseen_since(&self, since: Millis) -> bool {
        let links = self.mesh().links();
        let unseen: Vec<_> = links.iter().filter(|it| it.activity().received() < since).collect();
        for link in &unseen {
            link.probe();
        }
        !unseen.is_empty()
    }

    /// Handles a ping on the data connection, and returns true if the ping may be answered.
    ///
    /// A peer that was paused serves clients again once it has the answer. So this first tells the
    /// failure detector that the peer responds, which makes writers wait for the peer again.
    /// Returns false if the peer still counts as unresponsive, because the data connection towards
    /// it is stalled. The peer will then repeat its ping.
    pub(crate) fn may_reply_to_ping(self: &Arc<Self>, link: &Arc<Link>) -> bool {
        let may_be_unresponsive = link.may_be_unresponsive();
        if !may_be_unresponsive {
            return true;
        }
        let sample = (Arc::clone(link), LinkSample::default());
        self.submit_samples(vec![sample], link.activity().received());
        !self.machine.lock().liveness().is_unresponsive(link.incarnation())
    }

    /// Returns the bytes of the ops that are queued on `link`, which have piled up while writers
    /// did not wait for the unresponsive peer. The ops of zonal tables do not count if the peer is
    /// in another site, because no writer ever waits for those ops.
    fn skipped_bytes(&self, link: &Link) -> u64 {
        let is_awaited =
            |table: RawTable| !table.peek_core(|core| core.is_remote(link.incarnation()));
        let backlogs = link.data().backlogs_of_ops().into_iter();
        let awaited = backlogs.filter(|(id, _)| self.table(*id).is_some_and(is_awaited));
        awaited.map(|(_, bytes)| bytes as u64).sum()
    }

    /// Completes the link measurements in `samples` with the state of each link's probes and send
    /// queue, and passes them to the failure detector.
    ///
    /// This node must have read its sockets after the time `read_until`. Otherwise a reply that
    /// still waits in a socket would count as missing.
    fn submit_samples(
        self: &Arc<Self>,
        mut samples: Vec<(Arc<Link>, LinkSample)>,
        read_until: Millis,
    ) {
        let mut node = self.machine.lock();
        // The wait for the lock may have been long. So drop the samples of links that were replaced
        // meanwhile, and read the probes only now.
        samples.retain(|(link, _)| self.mesh().has(link));
        if samples.is_empty() {
            return;
        }
        let mut was_unresponsive = Vec::with_capacity(samples.len());
        for (link, sample) in &mut samples {
            // Set the flag before sampling, so that no ping of the peer is overlooked. If a ping
            // has arrived before this line, the sample shows that the peer responds. If the ping
            // arrives later, `may_reply_to_ping` sees the flag, waits for the node's lock, and
            // submits a new sample.
            was_unresponsive.push(link.set_may_be_unresponsive(true));
            link.activity().sample_probe(sample, read_until);
            sample.data_stalled_for = link.data_stalled_for();
            sample.queue_overflows = link.data().ops_stats().overflows;
            sample.data_bytes_sent = link.data().bytes_written();
            if node.liveness().is_unresponsive(link.incarnation()) {
                sample.skipped_bytes = self.skipped_bytes(link);
            }
        }
        let event = samples.iter().map(|(link, sample)| (link.incarnation(), *sample)).collect();
        self.handle_in(&mut node, Event::LinksSampled(event));
        self.links.topics().skip_unresponsive(node.liveness());
        for ((link, _), was_unresponsive) in samples.iter().zip(was_unresponsive) {
            let is_unresponsive = node.liveness().is_unresponsive(link.incarnation());
            link.set_may_be_unresponsive(is_unresponsive);
            let peer = &link.peer().name;
            if is_unresponsive && !was_unresponsive {
                tracing::warn!(
                    peer,
                    "the peer is unresponsive; writes no longer wait for its acknowledgement"
                );
                self.membership.peer_lost().notify_waiters();
            } else if was_unresponsive && !is_unresponsive {
                tracing::info!(
                    peer,
                    "the peer responds again; writes wait for its acknowledgement again"
                );
            }
        }
    }
}

/// Fetches the missed writes after each pause of this process, such as a suspended VM. Runs for as
/// long as the node runs.
pub(crate) async fn catch_up_after_pauses(engine: Arc<Engine>) {
    let pauses = engine.mesh().pauses();
    loop {
        let woken = pauses.woken().await;
        let peers = peers_before_pause(&engine);
        let missing = catch_up(&engine, woken).await;
        // Fetch the peers' pub/sub subscriptions, which may have changed during the pause. Later
        // ones cannot be missed, because the peers now wait for this node again before they confirm
        // a `SUBSCRIBE`.
        engine.links.topics().learn_subscriptions().await;
        let missed = MissedWrites::find(&engine, &peers, woken);
        pauses.note_caught_up(woken, monotonic());
        if !pauses.is_behind(monotonic()) {
            let millis = monotonic().since(woken);
            tracing::info!(millis, missing, "this process was paused, and is serving again");
        }
        tokio::select! {
            biased;
            _ = pauses.woken() => {}
            () = missed.wait(&engine) => {}
        }
    }
}

fn peers_before_pause(engine: &Engine) -> BTreeSet<Incarnation> {
    let mesh = engine.mesh();
    // Read the links before the list of lost peers. A link that ends between the two reads is then
    // in that list, so no peer is missed.
    let mut peers: BTreeSet<Incarnation> = mesh.links().iter().map(|it| it.incarnation()).collect();
    peers.extend(mesh.pauses().lost());
    peers
}

/// Waits until this node has the writes of each peer that it was linked with before the pause, or
/// no longer expects them. Returns the number of peers that were still awaited at the timeout.
async fn catch_up(engine: &Arc<Engine>, woken: Millis) -> usize {
    let mesh = engine.mesh();
    let mut peers = peers_before_pause(engine);
    loop {
        let links: Vec<Arc<Link>> = peers.iter().filter_map(|peer| mesh.link(*peer)).collect();
        for link in &links {
            // The ping is repeated, because a send queue that overflows drops the reply.
            if !has_replied(link, woken) {
                link.ping_data();
                mesh.flush_data(link);
            }
            link.probe();
        }
        let probed_at = monotonic();
        // Sleep even without peers, so that the runtime notices which clients have disconnected
        // during the pause.
        tokio::time::sleep(CATCH_UP_PING_INTERVAL).await;
        // The failure detector's opinion of the peers may date from before the pause. So give it
        // the results of the new probes before asking it below.
        let samples = links.into_iter().map(|link| (link, LinkSample::default()));
        engine.submit_samples(samples.collect(), probed_at);
        peers.retain(|peer| {
            let is_fresh = has_replied_since(engine, *peer, woken);
            let is_current = is_fresh && engine.machine.lock().is_current_with(*peer);
            is_awaited(engine, *peer, woken, probed_at, is_current)
        });
        if peers.is_empty()
            || probed_at.since(woken) >= millis(engine.links.timeouts().longest_catch_up())
        {
            return peers.len();
        }
    }
}

/// The peers whose writes one table lacks.
type MissingPeers = BTreeMap<Incarnation, MissingPeer>;

#[derive(Clone, Default)]
struct MissingPeer {
    /// Only for a peer in another site: the version vector that the peer has reported. The table
    /// has caught up with the peer once the table has all these writes.
    report: Option<VersionVector>,
    /// The table waits for the peer at least until this time, even if the peer becomes
    /// unresponsive. So a link that stalls for a moment during a long sync does not end the wait.
    ///
    /// Each check sets this time to one node timeout from now, if the peer is responsive and has
    /// replied since the pause.
    awaited_until: Millis,
}

/// The tables that still lack writes which their peers made during a pause of this process.
struct MissedWrites {
    /// The time at which this process resumed after its suspension, by the monotonic clock.
    woken: Millis,
    tables: BTreeMap<TableId, MissingPeers>,
}

impl MissedWrites {
    /// Finds the tables that lack writes of `peers`, and makes them defer the expiry of keys,
    /// because they may have missed TTL updates. All other tables stop deferring.
    fn find(engine: &Engine, peers: &BTreeSet<Incarnation>, woken: Millis) -> MissedWrites {
        let missing: MissingPeers =
            peers.iter().map(|peer| (*peer, MissingPeer::default())).collect();
        let tables = engine.tables.synced().into_iter();
        let tables = tables.map(|table| (table.id(), missing.clone())).collect();
        let mut missed = MissedWrites { woken, tables };
        missed.update_marks(engine);
        missed
    }

    /// After this process was suspended, a table does not expire keys while it may lack TTL
    /// updates. This lets each table expire keys again as soon as it has the missed writes, and
    /// returns when all tables do.
    async fn wait(mut self, engine: &Engine) {
        while !self.tables.is_empty() {
            // The ping is repeated, because a send queue that overflows drops the reply.
            for link in engine.mesh().links().iter().filter(|it| !has_replied(it, self.woken)) {
                link.ping_data();
                engine.mesh().flush_data(link);
            }
            tokio::time::sleep(DEFERRAL_POLL_INTERVAL).await;
            // If the process was suspended again, the peers' earlier replies do not prove that this
            // node has their writes. Leave the tables as they are until `find` runs for the new
            // suspension.
            if !engine.mesh().pauses().is_behind(monotonic()) {
                self.update_marks(engine);
            }
        }
    }

    fn update_marks(&mut self, engine: &Engine) {
        let woken = self.woken;
        let is_overdue = monotonic().since(woken) >= millis(MAX_DEFERRAL);
        self.tables.retain(|id, peers| {
            let Some(table) = engine.table(*id) else { return false };
            let defers = !is_overdue && lacks_writes(engine, *id, peers, woken) && may_wait(&table);
            table.set_lacks_missed_writes(defers);
            defers
        });
    }
}

/// Removes from `peers` those whose writes the table `id` now has. Returns true if the table should
/// still wait for one of the remaining peers.
fn lacks_writes(engine: &Engine, id: TableId, peers: &mut MissingPeers, woken: Millis) -> bool {
    let now = monotonic();
    let mut is_any_awaited = false;
    peers.retain(|peer, missing| {
        let is_fresh = has_replied_since(engine, *peer, woken);
        if is_fresh && engine.machine.lock().has_writes_of(id, *peer, &mut missing.report) {
            return false;
        }
        let is_responsive = is_awaited(engine, *peer, woken, now, false);
        if is_fresh && is_responsive {
            missing.awaited_until = now.plus(millis(engine.links.timeouts().node_timeout));
        }
        is_any_awaited |= is_responsive || now < missing.awaited_until;
        true
    });
    is_any_awaited
}

/// Returns true if the table may go on keeping expired keys while it waits for TTL updates that it
/// may have missed. It may not if memory is full, because the expired keys must then be freed.
fn may_wait(table: &RawTable) -> bool {
    table.pressure() < MemoryPressure::Full
}

/// Returns true if the peer has replied to a ping that was sent on the data connection after
/// `woken`, the time at which this process resumed from a suspension. The reply follows the peer's
/// earlier ops, so these have arrived too.
fn has_replied(link: &Link, woken: Millis) -> bool {
    link.fresh_until() >= woken.0
}

/// Returns [`has_replied`] for the current link of `peer`, and false if there is no link.
fn has_replied_since(engine: &Engine, peer: Incarnation, woken: Millis) -> bool {
    engine.mesh().link(peer).is_some_and(|link| has_replied(&link, woken))
}

/// Returns true if `peer` may have writes that this node lacks, and is likely to send them.
/// `is_current` is true if this node has all writes that the peer has sent over its current link.
fn is_awaited(
    engine: &Engine,
    peer: Incarnation,
    woken: Millis,
    probed_at: Millis,
    is_current: bool,
) -> bool {
    let link = engine.mesh().link(peer);
    let node = engine.machine.lock();
    match node.liveness().state(peer) {
        PeerState::Connected => !is_current,
        // The link is being replaced, which shows that the peer responds again.
        PeerState::Unresponsive if link.is_none_or(|link| link.is_closing()) => true,
        // The peer may be suspended itself, and must not hold up the clients of this node.
        PeerState::Unresponsive => false,
        _ if node.liveness().has_ended(peer) => false,
        _ => probed_at.since(woken) < millis(engine.links.timeouts().node_timeout),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incoming_writes_cause_probes_for_two_ticks_among_more_than_three_nodes() {
        let probes = |links| {
            let mut incoming = IncomingWrites::default();
            [0, 7, 7, 7, 8].map(|ops| incoming.tick(links, ops))
        };
        assert_eq!(probes(3), [false, true, true, false, true]);
        assert_eq!(probes(2), [false; 5]);
    }
}
