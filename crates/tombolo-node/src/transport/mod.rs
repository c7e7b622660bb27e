//! Links to the other nodes, and the schedule of their flushes.

pub(crate) mod activity;
pub(crate) mod delegation;
pub(crate) mod flow_control;
pub(crate) mod handshake;
pub(crate) mod heartbeat;
pub(crate) mod link;
pub(crate) mod noise;
mod pauses;
pub(crate) mod security;
pub(crate) mod send_queue;
pub(crate) mod writer;

use crate::timeouts::MAX_BACKPRESSURE_DELAY;
use activity::GracePeriod;
use arc_swap::ArcSwap;
use delegation::Delegation;
use link::Link;
use pauses::Pauses;
use send_queue::Packet;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::{self, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;
use tokio::sync::Notify;
use tombolo_core::{Incarnation, Millis, TableId};
use tombolo_platform::net::{Keepalive, Stream};
use tombolo_platform::timer;
use tombolo_wire::OpsEncoder;
use writer::FlushResult;

/// Number of queued writes below which a flush is left to the writer that has claimed it.
const MIN_CLAIMED_FLUSH: usize = 64;

/// Smallest number of waiting writers that is split into halves. Below it, an early flush costs
/// more than it gains.
const MIN_SPLIT_WAITERS: usize = 16;

/// Every link that is up.
#[derive(Default)]
pub(crate) struct Mesh {
    links: ArcSwap<Vec<Arc<Link>>>,
    /// True if a flush is scheduled.
    scheduled: AtomicBool,
    wake: Notify,
    /// The writers and requests that wait for the peers.
    batching: WaiterPeak,
    delegation: Delegation,
    /// Wakes the task that drives syncs: a queue has room again, or a link may resume.
    sync_capacity: Notify,
    /// Wakes writers that were too fast for every peer.
    drained: Notify,
    /// Holds while this node or a linked peer is busy.
    grace: GracePeriod,
    /// Time by the steady clock after which the process counts as stalled; 0 before the first beat
    /// of the pulse, which moves it on.
    awake_until: AtomicU64,
    /// Names of the peers that were linked since the pulse has looked.
    newly_linked: parking_lot::Mutex<BTreeSet<String>>,
    pauses: Pauses,
    /// True once the node has ended. Links that close after that say nothing about what the peers
    /// have.
    ended: AtomicBool,
}

impl Mesh {
    pub(crate) fn new(has_own_thread: bool) -> Mesh {
        Mesh { delegation: Delegation::new(has_own_thread), ..Mesh::default() }
    }

    #[inline]
    pub(crate) fn delegation(&self) -> &Delegation {
        &self.delegation
    }

    /// Returns the count of the waiting writers and requests, which decides when to flush.
    #[inline]
    pub(crate) fn batching(&self) -> &WaiterPeak {
        &self.batching
    }

    /// Wakes the task that drives syncs, because a link may take more.
    pub(crate) fn note_sync_capacity(&self) {
        self.sync_capacity.notify_one();
    }

    /// Waits until a link may take more. Only one task may wait.
    pub(crate) async fn sync_capacity_noted(&self) {
        self.sync_capacity.notified().await;
    }

    pub(crate) fn end(&self) {
        self.ended.store(true, Ordering::Release);
        self.pauses.end();
        self.delegation.end();
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }

    /// Returns true if the process has stood still for so long that its peers may have given it up,
    /// and has not heard from them since.
    #[inline]
    pub(crate) fn has_stalled(&self, now: Millis) -> bool {
        (1..now.0).contains(&self.awake_until.load(Ordering::Relaxed))
    }

    #[inline]
    pub(crate) fn pauses(&self) -> &Pauses {
        &self.pauses
    }

    /// Notes that one end of `link` is busy. For `span`, its late answers break no link and end no
    /// wait.
    pub(crate) fn extend_grace(&self, link: &Link, span: Duration) {
        link.extend_grace(span);
        self.grace.extend(span);
    }

    /// Resolves when a wait for peers has timed out: at `deadline`, or later if this node or a
    /// linked peer is busy then.
    pub(crate) async fn overdue(&self, deadline: tokio::time::Instant) {
        self.grace.wait_past(deadline).await;
    }

    pub(crate) fn links(&self) -> Arc<Vec<Arc<Link>>> {
        self.links.load_full()
    }

    pub(crate) fn link(&self, to: Incarnation) -> Option<Arc<Link>> {
        self.links.load().iter().find(|link| link.incarnation() == to).map(Arc::clone)
    }

    /// Returns true if this link is up. Another link to the same peer does not count.
    pub(crate) fn has(&self, link: &Arc<Link>) -> bool {
        self.links.load().iter().any(|known| Arc::ptr_eq(known, link))
    }

    pub(crate) fn named(&self, name: &str) -> Option<Arc<Link>> {
        self.links.load().iter().find(|link| link.peer().name == name).map(Arc::clone)
    }

    /// Returns the sorted names of those `peers` that are linked.
    pub(crate) fn names(&self, peers: &[Incarnation]) -> Vec<String> {
        let links = self.links.load();
        let named = links.iter().filter(|link| peers.contains(&link.incarnation()));
        let mut names: Vec<String> = named.map(|link| link.peer().name.clone()).collect();
        names.sort();
        names
    }

    pub(crate) fn add(&self, link: Arc<Link>) {
        // No change is lost between load and store: links are added and removed under
        // `LinkGate::linking`.
        let mut links = self.links().as_ref().clone();
        self.newly_linked.lock().insert(link.peer().name.clone());
        links.push(link);
        self.links.store(Arc::new(links));
    }

    pub(crate) fn remove(&self, link: &Arc<Link>) {
        let mut links = self.links().as_ref().clone();
        self.pauses.note_lost(link.incarnation());
        links.retain(|other| !Arc::ptr_eq(other, link));
        self.links.store(Arc::new(links));
    }

    /// Schedules a flush of all queues at the end of the scheduler's tick, so that everything
    /// written in this tick shares a system call. If enough waits for a system call of its own, it
    /// flushes at once, so that the peers work at the same time as the writers.
    pub(crate) fn schedule_flush(&self) {
        self.schedule_flush_unless(false);
    }

    /// Does [`Mesh::schedule_flush`] for the ops of a write, which may share a writer's flush.
    pub(crate) fn schedule_flush_of_ops(&self) {
        self.schedule_flush_unless(self.delegation.rely_on_claim());
    }

    /// Lets a writer that will wait for acknowledgements flush its own ops, and those of concurrent
    /// writers. `None` if another writer or the node does that. Call this before the write.
    #[inline]
    pub(crate) fn claim_flush(&self) -> Option<FlushClaim<'_>> {
        let has_peers = || !self.links.load().is_empty();
        self.delegation.claim_flush(has_peers).then(|| FlushClaim(self))
    }

    fn schedule_flush_unless(&self, is_claimed: bool) {
        let links = self.links.load();
        // A single node would otherwise wake the flusher after each write.
        if links.is_empty() {
            return;
        }
        // The writer with the claim flushes when its runtime is idle, so small halves gain nothing.
        let min_entries = if is_claimed { MIN_CLAIMED_FLUSH } else { 0 };
        let half = self.batching.half().map(|half| half.max(min_entries));
        if links.iter().any(|link| link.is_due(half)) {
            self.flush();
            return;
        }
        if is_claimed {
            return;
        }
        // Most callers find a flush scheduled, and a load is cheaper than a swap. No op is missed:
        // the flusher clears `scheduled` before it locks the queues. A caller that queued after
        // that sees the cleared flag, and schedules again.
        if !self.scheduled.load(Ordering::Acquire) && !self.scheduled.swap(true, Ordering::AcqRel) {
            self.wake.notify_one();
        }
    }

    /// Holds up a writer with `Ack::Local` for a moment while its `table` crowds the queues to all
    /// peers. Otherwise they would overflow again and again, and syncs would have to make up for
    /// that. As long as one peer keeps up, writers are not slowed down for the others.
    pub(crate) async fn pace(&self, table: TableId) {
        let links = self.links();
        let is_congested = || links.iter().all(|link| link.data().is_congested_by(table));
        if !links.is_empty() && is_congested() {
            // Boxed, so that the timer does not enlarge the future of every write.
            let wait = Box::pin(async {
                // Register for the notification before the flush, so that room freed by the flush
                // is not missed.
                let drained = self.drained.notified();
                self.flush();
                if is_congested() {
                    // After a timeout the writer goes on anyway: a sync makes up for dropped ops.
                    let _ = timer::timeout(MAX_BACKPRESSURE_DELAY, drained).await;
                }
            });
            wait.await;
        }
    }

    /// Writes the queues of all links, as far as the sockets take them. Never blocks.
    pub(crate) fn flush(&self) {
        for link in self.links.load().iter() {
            self.flush_data(link);
            if link.topics().waiting() > 0 {
                link.flush_topics();
            }
        }
    }

    /// Writes the queues of the control lanes, as far as the sockets take them.
    pub(crate) fn flush_control(&self) {
        for link in self.links.load().iter().filter(|link| link.control().waiting() > 0) {
            link.flush_control();
        }
    }

    /// Writes the queue of a link's data lane, as far as the socket takes it.
    pub(crate) fn flush_data(&self, link: &Link) {
        if link.data().flush() == FlushResult::Failed {
            link.close();
        }
        if link.data().has_resumed() {
            self.sync_capacity.notify_one();
        }
    }

    /// Continues the flushes of a link that its sockets have cut short. Returns when one of the
    /// connections is broken.
    pub(crate) async fn resume_flushes(&self, link: &Link) {
        let data = async {
            while link.data().unblocked().await {
                self.flush_data(link);
                if !link.data().is_congested() {
                    self.drained.notify_waiters();
                }
                // One table may have room for a sync, however long the backlog of another is.
                self.sync_capacity.notify_one();
            }
        };
        let control = async {
            while link.control().unblocked().await {
                link.flush_control();
            }
        };
        let topics = async {
            while link.topics().unblocked().await {
                link.flush_topics();
            }
        };
        tokio::select! {
            () = data => {}
            () = control => {}
            () = topics => {}
        }
    }

    /// Does the jobs that the program's threads have left undone, for as long as the node runs.
    pub(crate) async fn run_watchdog<F: Future>(&self, sleep: impl Fn(Duration) -> F) {
        self.delegation.watch(sleep, || self.flush()).await;
    }

    /// Carries out scheduled flushes for as long as the node runs.
    pub(crate) async fn run_flusher(&self) {
        loop {
            self.wake.notified().await;
            // Yield first, so that all tasks that can run now add their writes. Otherwise the
            // scheduler would run the flush right after the first write, and each batch would have
            // one op.
            tokio::task::yield_now().await;
            self.scheduled.store(false, Ordering::Release);
            self.flush();
        }
    }
}

/// A writer's promise to flush all links, on which other writers rely. Dropping the claim flushes.
pub struct FlushClaim<'a>(&'a Mesh);

impl FlushClaim<'_> {
    /// Lets the other tasks of the caller's runtime write for as long as they do, and then flushes.
    pub(crate) async fn flush_with_others(self) {
        self.0.delegation.wait_for_writers().await;
    }
}

impl Drop for FlushClaim<'_> {
    fn drop(&mut self) {
        self.0.delegation.end_claim();
        self.0.flush();
    }
}

/// Sets the socket options of a link. Small packets are sent at once. The system gives up a
/// connection after `silence` without an acknowledgement, also an idle one. An option that the
/// system refuses only costs speed.
pub(crate) fn tune(stream: &Stream, silence: Duration) {
    // The probes begin before `silence` is over. Otherwise one lost probe would end the connection.
    let every = (silence / 5).max(Duration::from_secs(1));
    let after = silence.saturating_sub(2 * every).max(every);
    // The number of probes is the default of Linux. It counts only while the timeout is lifted.
    let _ = stream.tune(Keepalive { after, every, probes: 9 });
    let _ = stream.set_timeout(Some(silence));
}

/// Finishes the frame of `ops`, unless it is empty, and queues it on each of `links`.
pub(crate) fn send_ops<'l>(ops: &mut OpsEncoder, links: impl IntoIterator<Item = &'l Arc<Link>>) {
    let table = ops.table();
    let records = ops.records();
    if records > 0 {
        let packet = Packet::from(ops.finish());
        links.into_iter().for_each(|link| link.data().push_ops(table, &packet, records));
    }
}

// MERGED: Size of the largest group of writers and requests that wait for the peers at once.

/// Number of writers and requests that wait for the same acknowledgement.
///
/// One acknowledgement releases all waiting writers, and they write again together. So either the
/// writers or the peers would be idle at any time. To keep both busy, the writers are split into
/// two halves: one writes while the other waits. A flush is therefore due as soon as half of the
/// writers have queued something.
#[derive(Default)]
pub(crate) struct WaiterPeak {
    /// Peak number of waiters in the current tick period (`now`) and in the previous one
    /// (`before`).
    now: AtomicUsize,
    before: AtomicUsize,
}

impl WaiterPeak {
    /// Notes that `waiting` writers or requests wait for the same acknowledgement.
    pub(crate) fn note(&self, waiting: usize) {
        // The peak rarely changes, and a load is cheaper than a read-modify-write.
        if waiting > self.now.load(Relaxed) {
            self.now.fetch_max(waiting, Relaxed);
        }
    }

    /// Begins a new period, and forgets the one before the last.
    pub(crate) fn tick(&self) {
        self.before.store(self.now.swap(0, Relaxed), Relaxed);
    }

    /// Returns half the peak number of waiters, or `None` if they are too few to split.
    pub(crate) fn half(&self) -> Option<usize> {
        let peak = self.now.load(Relaxed).max(self.before.load(Relaxed));
        (peak >= MIN_SPLIT_WAITERS).then_some(peak.div_ceil(2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_the_recent_peak_of_waiters_counts() {
        let peak = WaiterPeak::default();
        assert_eq!(peak.half(), None);
        peak.note(MIN_SPLIT_WAITERS - 1);
        assert_eq!(peak.half(), None, "a small one is not divided");
        [31, 63, 20].iter().for_each(|waiting| peak.note(*waiting));
        assert_eq!(peak.half(), Some(32));
        peak.tick();
        peak.note(17);
        assert_eq!(peak.half(), Some(32));
        peak.tick();
        assert_eq!(peak.half(), Some(9), "the larger one is long ago");
        peak.tick();
        assert_eq!(peak.half(), None);
    }
}
