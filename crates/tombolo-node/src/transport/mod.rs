//! The TCP connections to the other nodes, and the decision when to write to them.
//!
//! The nodes form a full mesh. Each pair of nodes shares one [`Link`], which consists of three TCP
//! connections. The [`Mesh`] lists the links of this node. This module only sends; the tasks that
//! read the connections are in `engine::reader`.
//!
//! # The path of a write
//!
//! Suppose that a client sets `x` on node A, which is linked with B and C:
//!
//! 1. The table encodes the op once, and [`send_ops`] queues it on the links to B and C.
//! 2. The writer calls [`Mesh::schedule_flush_of_ops`]. Nothing is sent yet, because one system
//!    call for each write would limit the throughput.
//! 3. The flusher task lets all other ready tasks queue their ops too. Then it calls
//!    [`Mesh::flush`], which writes each queue to its socket without blocking.
//! 4. If B's socket is full, [`Mesh::resume_flushes`] writes the rest later. C is not delayed.
//!
//! # Writes that nobody waits for
//!
//! Suppose that an application writes with `Ack::Local` as fast as it can, and that the node has a
//! thread of its own. That thread would flush without pause, with a few ops in each system call,
//! and would wake the peers just as often. So after a flush of several ops for which nobody waited,
//! the flusher task *lingers*: for up to [`LINGER_INTERVAL`], further ops do not wake it. Any other
//! message, a full batch, or a writer that begins to wait still causes a flush at once.
//!
//! # Slow peers
//!
//! Invariant: queueing and flushing never wait for the network, so a slow peer cannot block the
//! thread of a writer. If the queue for a peer overflows, ops are dropped, and a sync repairs the
//! loss (rule "Slow peers").
//!
//! # Modules
//!
//! - [`handshake`] and [`security`] authenticate and encrypt a new connection.
//! - [`link`] chooses the connection for each message, and keeps track of pings.
//! - [`writer`] queues and writes the outgoing bytes of one connection.
//! - [`flow_control`] keeps syncs from delaying writes.
//! - [`activity`] and [`heartbeat`] take the measurements for failure detection.
//! - [`delegation`] saves thread switches if the node runs on its own thread.

pub(crate) mod activity;
pub(crate) mod delegation;
pub(crate) mod flow_control;
pub(crate) mod handshake;
pub(crate) mod heartbeat;
pub(crate) mod link;
pub(crate) mod security;
pub(crate) mod writer;

use crate::timeouts::{LINGER_INTERVAL, MAX_BACKPRESSURE_DELAY, MIN_KEEPALIVE_INTERVAL};
use activity::GracePeriod;
use arc_swap::ArcSwap;
use delegation::Delegation;
use heartbeat::Pauses;
use link::Link;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::{self, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;
use tokio::sync::Notify;
use tombolo_core::{Incarnation, Millis, TableId};
use tombolo_io::net::{Keepalive, Stream};
use tombolo_io::timer;
use tombolo_wire::OpsEncoder;
use writer::{FlushResult, Packet};

/// If many writers wait together, the node writes the queued ops to the sockets (*flushes*) as soon
/// as half of the writers have written: see [`WaiterPeak`]. If a flush will come soon anyway, for
/// example from a [`FlushClaim`], such an early flush also needs at least this many queued writes.
const MIN_CLAIMED_FLUSH: usize = 64;

/// The number of writers that must wait together before the node flushes early, when half of them
/// have written (see [`WaiterPeak`]). With fewer writers, the extra system call costs more than it
/// gains.
const MIN_SPLIT_WAITERS: usize = 16;

/// If nobody waits for the ops, the task that writes them to the sockets may *linger*: it collects
/// ops for [`LINGER_INTERVAL`] before it sends again. It does so only after it has sent at least
/// this many writes at once. So the writes of an application that writes now and then are not
/// delayed.
const MIN_LINGERING_FLUSH: usize = 4;

/// The links of this node that are up, and the state that schedules their flushes.
///
/// Invariant: `links` has at most one link for each peer incarnation. `Links::add` asserts this.
#[derive(Default)]
pub(crate) struct Mesh {
    links: ArcSwap<Vec<Arc<Link>>>,
    /// True from the call that wakes the *flusher task*, which writes the queued messages to the
    /// sockets, until that task begins to write.
    scheduled: AtomicBool,
    /// True while the task that writes the queued messages to the sockets is collecting ops. It
    /// then writes after [`LINGER_INTERVAL`], even if nobody wakes it.
    is_lingering: AtomicBool,
    wake: Notify,
    /// Counts the writers that wait for peers, to decide when an early flush pays off.
    batching: WaiterPeak,
    delegation: Delegation,
    /// Wakes the task that sends sync responses. Either a link has room for more chunks, or a send
    /// queue accepts ops again after an overflow, and that task must tell the peer of the gap.
    sync_capacity: Notify,
    /// Wakes the writers that wait in [`Mesh::pace`], because a queue is no longer congested.
    drained: Notify,
    /// Active while this node or any linked peer is busy. It extends the timeouts of writers.
    grace: GracePeriod,
    /// A deadline in monotonic milliseconds, which the [`heartbeat`] thread keeps advancing. If it
    /// passes, the process was suspended; see [`Mesh::has_stalled`]. It is 0 until that thread
    /// starts.
    awake_until: AtomicU64,
    /// The names of the peers that were linked since the heartbeat thread last took this set. After
    /// the process was suspended, that thread waits for a reply from these peers too, even if their
    /// links have ended again.
    newly_linked: parking_lot::Mutex<BTreeSet<String>>,
    pauses: Pauses,
    /// True once the node has stopped. Stopping closes all links, so a link that closes afterwards
    /// says nothing about which writes the peer has received.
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

    /// Returns the count of the waiting writers and requests, which decides when to flush early.
    #[inline]
    pub(crate) fn batching(&self) -> &WaiterPeak {
        &self.batching
    }

    /// Wakes the task that sends sync responses, because a link may have room for more chunks.
    pub(crate) fn note_sync_capacity(&self) {
        self.sync_capacity.notify_one();
    }

    /// Waits for [`Mesh::note_sync_capacity`]. Only one task may wait.
    pub(crate) async fn sync_capacity_noted(&self) {
        self.sync_capacity.notified().await;
    }

    /// Records that the node has stopped, and wakes everybody who waits for its background work.
    pub(crate) fn end(&self) {
        self.ended.store(true, Ordering::Release);
        self.pauses.end();
        self.delegation.end();
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }

    /// Returns true if the process was paused for so long that its peers may have declared it down,
    /// and they have not replied since. The node must not act as a leader meanwhile.
    #[inline]
    pub(crate) fn has_stalled(&self, now: Millis) -> bool {
        (1..now.0).contains(&self.awake_until.load(Ordering::Relaxed))
    }

    #[inline]
    pub(crate) fn pauses(&self) -> &Pauses {
        &self.pauses
    }

    /// Records that the node at one end of `link` is busy. For the next `span`, late replies
    /// neither close the link nor make a writer time out.
    pub(crate) fn extend_grace(&self, link: &Link, span: Duration) {
        link.extend_grace(span);
        self.grace.extend(span);
    }

    /// Resolves when a wait for peers has timed out. That is at `deadline`, or later if this node
    /// or a linked peer is busy at that time.
    pub(crate) async fn overdue(&self, deadline: tokio::time::Instant) {
        self.grace.wait_past(deadline).await;
    }

    /// Returns a snapshot of the links that are up.
    pub(crate) fn links(&self) -> Arc<Vec<Arc<Link>>> {
        self.links.load_full()
    }

    /// Returns the link to the process `to`. The cost is linear in the number of links.
    pub(crate) fn link(&self, to: Incarnation) -> Option<Arc<Link>> {
        self.links.load().iter().find(|link| link.incarnation() == to).map(Arc::clone)
    }

    /// Returns true if this very link is up. A newer link to the same peer does not count.
    pub(crate) fn has(&self, link: &Arc<Link>) -> bool {
        self.links.load().iter().any(|known| Arc::ptr_eq(known, link))
    }

    /// Returns the link to the node with this name.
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
        // Loading and then storing the list cannot lose a concurrent change, because the caller has
        // locked `LinkGate::linking`.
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

    /// Arranges for all send queues to be written to their sockets (*flushed*) once the other ready
    /// tasks have run, so that their writes share a system call.
    ///
    /// If a link [has enough queued](Link::is_due) to be worth a system call, this flushes at once.
    /// The peers then work while the local writers continue.
    pub(crate) fn schedule_flush(&self) {
        self.schedule_flush_unless(false);
    }

    /// Like [`Mesh::schedule_flush`], for the ops of a write. Does not wake the task that writes to
    /// the sockets if the ops will be sent soon anyway: when that task's timer fires, or by a
    /// writer that has promised to send them ([`FlushClaim`]).
    pub(crate) fn schedule_flush_of_ops(&self) {
        let is_claimed = self.delegation.rely_on_claim();
        self.schedule_flush_unless(is_claimed || self.is_lingering.load(Ordering::Acquire));
    }

    /// Call this when a writer begins to wait for acknowledgements. If the task that writes to the
    /// sockets is holding ops back to collect a larger batch, this makes it send them without that
    /// delay.
    #[inline]
    pub(crate) fn end_lingering(&self) {
        if self.is_lingering.load(Ordering::Acquire) {
            self.schedule_flush();
        }
    }

    /// Makes the caller responsible for the next write of the queued ops to the sockets (the
    /// *flush*). That saves waking the node's thread (see [`delegation`]). Call this before a write
    /// that will wait for acknowledgements.
    ///
    /// Returns `None` if another writer is responsible already, or if the node has no thread of its
    /// own or no peers.
    #[inline]
    pub(crate) fn claim_flush(&self) -> Option<FlushClaim<'_>> {
        let has_peers = || !self.links.load().is_empty();
        self.delegation.claim_flush(has_peers).then(|| FlushClaim(self))
    }

    /// Schedules a flush, unless `is_promised` says that one will come anyway, from a
    /// [`FlushClaim`] or from the flusher task's timer. In either case, flushes at once if a link
    /// has enough queued.
    fn schedule_flush_unless(&self, is_promised: bool) {
        let links = self.links.load();
        // A node without peers would otherwise wake the flusher task after each write.
        if links.is_empty() {
            return;
        }
        // Before a promised flush, an early flush of only a few writes would gain nothing.
        let min_entries = if is_promised { MIN_CLAIMED_FLUSH } else { 0 };
        let half = self.batching.half().map(|half| half.max(min_entries));
        if links.iter().any(|link| link.is_due(half)) {
            self.flush();
            return;
        }
        if is_promised {
            return;
        }
        // Most callers find a flush scheduled, and a load is cheaper than a swap. No op is missed:
        // the flusher clears `scheduled` before it locks the queues. A caller that queued after
        // that sees the cleared flag, and schedules again.
        if !self.scheduled.load(Ordering::Acquire) && !self.scheduled.swap(true, Ordering::AcqRel) {
            self.wake.notify_one();
        }
    }

    /// Applies backpressure to a writer with `Ack::Local`, which does not wait for any peer.
    ///
    /// If `table` congests the queues to all peers, this waits until one queue drains, for at most
    /// [`MAX_BACKPRESSURE_DELAY`]. Otherwise the queues would overflow again and again, and each
    /// overflow would cost a sync. As long as one peer keeps up, the writer is not delayed.
    pub(crate) async fn pace(&self, table: TableId) {
        let links = self.links();
        let is_congested = || links.iter().all(|link| link.data().is_congested_by(table));
        if !links.is_empty() && is_congested() {
            // Boxed, so that the timer does not enlarge the future of every write.
            let wait = Box::pin(async {
                // Register for the notification before the flush, so that a queue that drains right
                // after the flush is not missed.
                let drained = self.drained.notified();
                self.flush();
                if is_congested() {
                    // After the timeout the writer continues anyway. If ops are then dropped, a
                    // sync repairs the loss.
                    let _ = timer::timeout(MAX_BACKPRESSURE_DELAY, drained).await;
                }
            });
            wait.await;
        }
    }

    /// Writes the data and topics queues of all links, as far as the sockets accept the bytes.
    /// Never blocks.
    pub(crate) fn flush(&self) {
        for link in self.links.load().iter() {
            self.flush_data(link);
            if link.topics().waiting() > 0 {
                link.flush_topics();
            }
        }
    }

    /// Writes the control queues of all links, as far as the sockets accept the bytes.
    pub(crate) fn flush_control(&self) {
        for link in self.links.load().iter().filter(|link| link.control().waiting() > 0) {
            link.flush_control();
        }
    }

    /// Writes the data queue of one link, as far as the socket accepts the bytes. Closes the link
    /// if the write fails.
    pub(crate) fn flush_data(&self, link: &Link) {
        if link.data().flush() == FlushResult::Failed {
            link.close();
        }
        if link.data().has_resumed() {
            self.sync_capacity.notify_one();
        }
    }

    /// Continues each flush that stopped at a full socket, once the socket is writable again. One
    /// task runs this for each link. Returns when one of the link's connections is broken.
    pub(crate) async fn resume_flushes(&self, link: &Link) {
        let data = async {
            while link.data().unblocked().await {
                self.flush_data(link);
                if !link.data().is_congested() {
                    self.drained.notify_waiters();
                }
                // Wake the sync task even if the queue is congested. The backlog may belong to one
                // table, while the sync of another table can continue.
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

    /// Runs the task that writes the queued ops to the sockets if an application thread has
    /// promised to do so, but is late: see [`delegation`]. Never returns.
    pub(crate) async fn run_watchdog<F: Future>(&self, sleep: impl Fn(Duration) -> F) {
        self.delegation.watch(sleep, || self.flush()).await;
    }

    /// Runs the flusher task, which carries out [`Mesh::schedule_flush`]. Never returns. `sleep` is
    /// a timer of the node's runtime.
    pub(crate) async fn run_flusher<F: Future>(&self, sleep: impl Fn(Duration) -> F) {
        loop {
            if self.is_lingering.load(Relaxed) {
                tokio::select! {
                    biased;
                    () = self.wake.notified() => {}
                    _ = sleep(LINGER_INTERVAL) => {}
                }
            } else {
                self.wake.notified().await;
            }
            // Yield first, so that all tasks that can run now add their writes. Otherwise the
            // scheduler would run the flush right after the first write, and each batch would have
            // one op.
            tokio::task::yield_now().await;
            // Update both flags before the flush. A writer that saw their old values, and so did
            // not wake this task, has already queued its op, and this flush sends the op.
            self.is_lingering.store(self.should_linger(), Ordering::Release);
            self.scheduled.store(false, Ordering::Release);
            self.flush();
        }
    }

    /// Returns true if the flusher task should collect ops for [`LINGER_INTERVAL`] before its next
    /// flush. That pays if several writes are queued, and no writer has waited for a peer lately. A
    /// node on the application's runtime never does so, because its flusher runs only between the
    /// writers.
    fn should_linger(&self) -> bool {
        let has_many = |link: &Arc<Link>| link.data().waiting_entries() >= MIN_LINGERING_FLUSH;
        self.delegation.is_enabled()
            && self.batching.peak() == 0
            && self.links.load().iter().any(has_many)
    }
}

/// A writer's promise to *flush*: to write the queued messages of all links to their sockets. Other
/// writers rely on the promise, and do not wake the node's thread for their own ops. Dropping the
/// claim flushes.
pub struct FlushClaim<'a>(&'a Mesh);

impl FlushClaim<'_> {
    /// Yields while other tasks on the caller's runtime keep writing, and then flushes for all of
    /// them by dropping the claim.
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

/// Sets the socket options of a connection: `TCP_NODELAY`, keepalive probes and the TCP timeout.
///
/// The operating system then closes the connection after `dead_after` without a TCP
/// acknowledgement, even if the connection is idle. Errors are ignored, because the link also works
/// without these options.
pub(crate) fn tune(stream: &Stream, dead_after: Duration) {
    // Start the keepalive probes two intervals before the timeout. Otherwise a single lost probe
    // would end the connection.
    let every = (dead_after / 5).max(MIN_KEEPALIVE_INTERVAL);
    let after = dead_after.saturating_sub(2 * every).max(every);
    // Nine probes is the default of Linux. The number matters only while the TCP timeout is
    // switched off (see `Link::adjust_tcp_timeout`).
    let _ = stream.tune(Keepalive { after, every, probes: 9 });
    let _ = stream.set_timeout(Some(dead_after));
}

/// Finishes the frame in `ops`, unless it is empty, and queues it on each of `links`. The caller
/// must schedule a flush.
pub(crate) fn send_ops<'l>(ops: &mut OpsEncoder, links: impl IntoIterator<Item = &'l Arc<Link>>) {
    let table = ops.table();
    let records = ops.records();
    if records > 0 {
        let packet = Packet::from(ops.finish());
        links.into_iter().for_each(|link| link.data().push_ops(table, &packet, records));
    }
}

/// The recent peak of the number of writers and requests that wait for the same acknowledgement.
///
/// Suppose that 64 tasks on node A each write, and then wait for node B. One acknowledgement
/// releases all 64, and they write again together. So B idles while A writes, and A idles while B
/// applies the writes.
///
/// To keep both nodes busy, A flushes as soon as half of the peak, here 32 writes, is queued. One
/// half of the tasks then writes while the other half waits.
#[derive(Default)]
pub(crate) struct WaiterPeak {
    /// The peak in the current period (`now`) and in the previous period (`before`).
    now: AtomicUsize,
    before: AtomicUsize,
}

impl WaiterPeak {
    /// Records that `waiting` writers or requests wait for the same acknowledgement.
    pub(crate) fn note(&self, waiting: usize) {
        // The peak rarely changes, and a load is cheaper than a read-modify-write.
        if waiting > self.now.load(Relaxed) {
            self.now.fetch_max(waiting, Relaxed);
        }
    }

    /// Starts a new period. A peak is forgotten after two calls.
    pub(crate) fn tick(&self) {
        self.before.store(self.now.swap(0, Relaxed), Relaxed);
    }

    fn peak(&self) -> usize {
        self.now.load(Relaxed).max(self.before.load(Relaxed))
    }

    /// Returns half the recent peak number of waiting writers. Once that many writes are queued,
    /// they are sent at once. `None` if so few writers wait that this does not pay.
    pub(crate) fn half(&self) -> Option<usize> {
        let peak = self.peak();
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
