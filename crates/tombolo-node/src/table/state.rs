//! The state of a table that only the holder of its lock may touch.

use super::work_lists::{WorkListHandle, WorkLists};
use crate::blocking::{LockContention, LongHeldMutex};
use crate::transport::link::Link;
use crate::transport::send_ops;
use parking_lot::MutexGuard;
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::Ordering::{self, Acquire, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;
use tokio::sync::Notify;
use tombolo_core::{
    Budget, Evict, Incarnation, Millis, OpArrival, OpRef, Overruns, SweepScope, Table, TableId,
};
use tombolo_data::{Keyspace, Outbox, TableRules};
use tombolo_store::{ConcurrentStore, Reader};
use tombolo_wire::OpsEncoder;

/// Milliseconds since the last check for expiries that indicate a short pause of the process. The
/// checks are 50 ms apart.
const SHORT_PAUSE_MILLIS: u64 = 150;

/// Milliseconds by which the short pauses overlap with those that the node notices by itself.
const PAUSE_OVERLAP_MILLIS: u64 = 400;

/// The core's table with its keyspace, and the links that its ops go to.
pub(crate) struct LockedState {
    table: Table<ConcurrentStore>,
    keyspace: Keyspace,
    peers: PeerOutbox,
    queues: KeyWaitQueues,
    records: Reader,
    /// True while the table is among the caches of the node.
    is_evictable: bool,
    /// The overruns at the last alarm of each budget.
    warned: Overruns,
    leads: Arc<AtomicBool>,
    collection_gc_due: WorkListHandle,
    dirty: WorkListHandle,
    gc_due: WorkListHandle,
}

impl LockedState {
    /// Creates the machine of the table `id`. It keeps `leads` up to date.
    pub(crate) fn new(
        id: TableId,
        table: Table<ConcurrentStore>,
        records: Reader,
        rules: TableRules,
        lists: &WorkLists,
        leads: Arc<AtomicBool>,
    ) -> LockedState {
        let gc_due = lists.gc_due.handle_for(id);
        // A first round of upkeep gives the table the time base for remembering atomic operations.
        gc_due.add();
        LockedState {
            table,
            keyspace: Keyspace::new(rules).seeded(tombolo_platform::random()),
            peers: PeerOutbox {
                links: Vec::new(),
                receivers: Vec::new(),
                names: Arc::default(),
                outgoing: OpsEncoder::new(id),
                last: None,
            },
            queues: KeyWaitQueues::default(),
            records,
            is_evictable: false,
            warned: Overruns::default(),
            leads,
            collection_gc_due: lists.collection_gc_due.handle_for(id),
            dirty: lists.dirty.handle_for(id),
            gc_due,
        }
    }

    #[inline]
    pub(crate) fn table(&self) -> &Table<ConcurrentStore> {
        &self.table
    }

    #[inline]
    pub(crate) fn table_mut(&mut self) -> &mut Table<ConcurrentStore> {
        &mut self.table
    }

    #[inline]
    pub(crate) fn keyspace(&mut self) -> &mut Keyspace {
        &mut self.keyspace
    }

    pub(crate) fn peers(&self) -> &PeerOutbox {
        &self.peers
    }

    /// Returns what a write needs.
    #[inline]
    pub(crate) fn split_for_write(
        &mut self,
    ) -> (&mut Table<ConcurrentStore>, &mut Keyspace, &mut PeerOutbox) {
        (&mut self.table, &mut self.keyspace, &mut self.peers)
    }

    /// Returns the table, and the lines of the clients that wait for its keys.
    pub(crate) fn table_and_wait_queues(
        &mut self,
    ) -> (&mut Table<ConcurrentStore>, &mut KeyWaitQueues) {
        (&mut self.table, &mut self.queues)
    }

    /// Runs before each release of the lock, also during a panic. Returns true if there are changes
    /// for watchers.
    pub(crate) fn before_unlock(&mut self) -> bool {
        self.peers.queue_ops();
        if self.leads.load(Ordering::Relaxed) != self.table.leads() {
            self.leads.store(self.table.leads(), Ordering::Release);
        }
        if self.table.take_dirty() {
            self.dirty.add();
            self.gc_due.add();
            self.request_collection_gc();
            while let Some((key, is_arrival)) = self.table.store_mut().as_mut().take() {
                self.queues.wake(&key, is_arrival);
            }
        }
        self.table.take_changed()
    }

    /// Lists the table for the next upkeep of collections, if it has any, or leases of clients.
    #[inline]
    pub(crate) fn request_collection_gc(&self) {
        if !self.records.collections().is_empty() || self.table.needs_lease_gc() {
            self.collection_gc_due.add();
        }
    }

    /// Sends the ops to `link` from now on. Returns the sequence number of the last op before.
    pub(crate) fn attach(&mut self, link: &Arc<Link>) -> u64 {
        self.peers.change(|links| {
            links.retain(|other| other.incarnation() != link.incarnation());
            links.push(Arc::clone(link));
        });
        self.choose_receivers();
        self.table.attach(link.incarnation())
    }

    /// Makes the ops go to the peers that the core has chosen. A detached one must get no more.
    /// Returns true if a peer was detached.
    pub(crate) fn update_receivers(&mut self) -> bool {
        let has_detached = self.peers.links.len() > self.table.attached_peers().count();
        if has_detached {
            self.peers
                .change(|links| links.retain(|link| self.table.is_attached(link.incarnation())));
        }
        let linked = self.peers.links.iter().map(|link| link.incarnation());
        let chosen = linked.filter(|peer| self.table.sends_to(*peer));
        if !chosen.eq(self.peers.receivers.iter().map(|link| link.incarnation())) {
            self.choose_receivers();
        }
        has_detached
    }

    fn choose_receivers(&mut self) {
        // A dropped table loses its receivers and gets no more garbage collection, but clients may
        // hold it.
        self.peers.free_encoder();
        let chosen = self.peers.links.iter().filter(|link| self.table.sends_to(link.incarnation()));
        self.peers.receivers = chosen.cloned().collect();
    }

    /// Applies the records of one transaction of `origin`, which the peer `from` has sent. Returns
    /// true if the transaction is to be [passed on](LockedState::relay).
    #[inline]
    pub(crate) fn apply_transaction(
        &mut self,
        (origin, from): (Incarnation, Incarnation),
        records: &[OpRef<'_>],
    ) -> (OpArrival, bool) {
        let arrival = match records {
            [record] => self.table.apply_op(from, record),
            _ => self.table.apply_batch(from, records),
        };
        (arrival, !self.table.relays(origin, from, arrival).is_empty())
    }

    /// Queues transactions for the peers that follow the leader through this node. That needs the
    /// lock, so that they stay ahead of this node's next op.
    ///
    /// The transactions are encoded again, because they may be only some of those of their frames.
    pub(crate) fn relay(
        &self,
        (origin, from): (Incarnation, Incarnation),
        transactions: &[&[OpRef<'_>]],
    ) {
        let children = self.table.relays(origin, from, OpArrival::InOrder);
        let links =
            || self.peers.links.iter().filter(|link| children.contains(&link.incarnation()));
        let mut relayed = OpsEncoder::relaying(self.peers.outgoing.table());
        for records in transactions {
            if !relayed.can_append(&records[0]) {
                send_ops(&mut relayed, links());
            }
            records.iter().for_each(|record| relayed.add(record));
            relayed.end_commit(true);
        }
        send_ops(&mut relayed, links());
    }

    /// Checks if this node may evict in the table. Returns the answer if it has changed.
    pub(crate) fn update_evictable(&mut self, is_open: bool) -> Option<bool> {
        let rules = self.keyspace.rules();
        // A joining node may be the only one that is short of memory, and a delete reaches every
        // node.
        let is_evictable = rules.evict != Evict::NoEviction
            && is_open
            && if rules.is_ordered { self.table.leads() } else { !self.table.is_paused() };
        (std::mem::replace(&mut self.is_evictable, is_evictable) != is_evictable)
            .then_some(is_evictable)
    }

    /// Logs the budgets that were exceeded: at the first item, and whenever there are ten times as
    /// many.
    pub(crate) fn warn_of_overruns(&mut self, table: &str) {
        let overruns = self.table.overruns();
        for budget in Budget::ALL {
            let items = overruns.of(budget);
            let warned = self.warned.of(budget);
            if items > 10 * warned {
                self.warned.add(budget, items - warned);
                tracing::warn!(
                    table,
                    budget = budget.name(),
                    items,
                    "a memory budget is exceeded, so the table discards merge metadata that it \
                     kept for a node that is down. If that node accepted writes meanwhile, then \
                     after the merge {}",
                    budget.risk()
                );
            }
        }
    }

    /// Does one step of the core's upkeep. Returns true if the current round has more to do.
    pub(crate) fn gc_step(
        &mut self,
        monotonic_now: Millis,
        now: Millis,
        sweep: SweepScope,
    ) -> bool {
        let has_more = self.table.gc(monotonic_now, now, sweep);
        if has_more {
            return true;
        }
        // Every change lists the table for garbage collection, so this follows the last write.
        self.table.store_mut().free_removed();
        self.peers.free_encoder();
        if self.table.needs_gc() {
            self.gc_due.add();
        }
        false
    }
}

// MERGED: Lock of a table's state machine. It notifies the table's hub when a step has left changes
// for watchers.

/// The attached peers of a table, and the ops on their way to them.
///
/// Queueing a packet takes a checksum, and a lock for each link. So the commits of one writer, such
/// as those of 32 pipelined commands, are encoded into one frame. [`PeerOutbox::take_last_seq`] queues that
/// frame when the writer has finished, and [`LockedState::before_unlock`] does so after a panic.
/// Without receivers, nothing is encoded.
pub(crate) struct PeerOutbox {
    links: Vec<Arc<Link>>,
    /// The links that get this node's ops: all but those to the followers in other sites.
    receivers: Vec<Arc<Link>>,
    /// The sorted names of all peers, shared because each fully acknowledged write returns them.
    names: Arc<[String]>,
    /// Ops that are not queued yet.
    ///
    /// Invariant: `outgoing` is empty while the table is unlocked, and when `receivers` changes. So
    /// whatever is queued later on a link, such as the reply to a request, follows these ops.
    outgoing: OpsEncoder,
    /// Sequence number of the last op since [`PeerOutbox::take_last_seq`].
    last: Option<u64>,
}

impl Outbox for PeerOutbox {
    #[inline]
    fn add(&mut self, op: &OpRef<'_>) {
        if self.receivers.is_empty() {
            return;
        }
        if !self.outgoing.can_append(op) {
            self.queue_ops();
        }
        self.outgoing.add(op);
    }

    #[inline]
    fn send(&mut self, seq: u64, is_batch: bool) {
        self.outgoing.end_commit(is_batch);
        self.last = Some(seq);
    }
}

impl PeerOutbox {
    #[inline]
    pub(crate) fn links(&self) -> &[Arc<Link>] {
        &self.links
    }

    pub(crate) fn names(&self) -> Arc<[String]> {
        Arc::clone(&self.names)
    }

    /// Queues the collected ops on the links. Returns the sequence number of the last op, if there
    /// was any since the last call.
    #[inline]
    pub(crate) fn take_last_seq(&mut self) -> Option<u64> {
        self.queue_ops();
        self.last.take()
    }

    #[inline]
    fn queue_ops(&mut self) {
        if self.outgoing.records() > 0 {
            send_ops(&mut self.outgoing, &self.receivers);
        }
    }

    /// Frees the buffer in which ops are encoded. It has the size of the largest packet so far, up
    /// to 1 MiB.
    fn free_encoder(&mut self) {
        self.queue_ops();
        self.outgoing = OpsEncoder::new(self.outgoing.table());
    }

    fn change(&mut self, change: impl FnOnce(&mut Vec<Arc<Link>>)) {
        change(&mut self.links);
        self.links.sort_by(|one, other| one.peer().name.cmp(&other.peer().name));
        self.names = self.links.iter().map(|link| link.peer().name.clone()).collect();
    }
}

/// Mutex that notifies a waiting task when it is unlocked and its contents have changes to report.
/// So no code path that writes a table can forget the watchers.
///
/// The check for changes runs before each release of the lock, also during a panic. A table uses
/// the check to queue the ops that its writer has left behind.
pub(crate) struct NotifyingLock<T> {
    inner: LongHeldMutex<T>,
    before_unlock: fn(&mut T) -> bool,
    notify: Notify,
    /// Number of the steps that have left changes. Only the holder of the lock writes it.
    change_count: AtomicU64,
}

impl<T> NotifyingLock<T> {
    pub(crate) fn new(inner: T, before_unlock: fn(&mut T) -> bool) -> NotifyingLock<T> {
        NotifyingLock {
            inner: LongHeldMutex::new(inner),
            before_unlock,
            notify: Notify::new(),
            change_count: 0.into(),
        }
    }

    pub(crate) fn lock(&self) -> NotifyingGuard<'_, T> {
        self.guard(self.inner.lock())
    }

    #[inline]
    pub(crate) fn congestion(&self) -> &LockContention {
        &self.inner.congestion
    }

    /// Locks the mutex, unless that takes longer than `timeout`.
    pub(crate) fn try_lock_for(&self, timeout: Duration) -> Option<NotifyingGuard<'_, T>> {
        Some(self.guard(self.inner.try_lock_for(timeout)?))
    }

    fn guard<'a>(&'a self, guard: MutexGuard<'a, T>) -> NotifyingGuard<'a, T> {
        NotifyingGuard {
            guard,
            notification: NotifyOnDrop { notify: &self.notify, is_due: false },
            before_unlock: self.before_unlock,
            change_count: &self.change_count,
        }
    }

    /// Returns the number of the finished steps that have left changes.
    pub(crate) fn change_count(&self) -> u64 {
        self.change_count.load(Ordering::Acquire)
    }

    /// See [`LongHeldMutex::wait_for_short_holder`].
    pub(crate) fn wait_for_short_holder(&self) {
        self.inner.wait_for_short_holder();
    }

    /// Waits for the next notification. One that came while no task waited counts.
    pub(crate) async fn changed(&self) {
        self.notify.notified().await;
    }
}

/// Guard of a [`NotifyingLock`]. The order of the fields matters: `guard` is dropped first, so the lock
/// is free when `notification` notifies the waiting task.
pub(crate) struct NotifyingGuard<'a, T> {
    guard: MutexGuard<'a, T>,
    notification: NotifyOnDrop<'a>,
    change_count: &'a AtomicU64,
    before_unlock: fn(&mut T) -> bool,
}

struct NotifyOnDrop<'a> {
    notify: &'a Notify,
    is_due: bool,
}

impl<T> Drop for NotifyingGuard<'_, T> {
    fn drop(&mut self) {
        // Check for changes while the lock is still held, because the check mutates the contents.
        self.notification.is_due = (self.before_unlock)(&mut self.guard);
        if self.notification.is_due {
            self.change_count
                .store(self.change_count.load(Ordering::Relaxed) + 1, Ordering::Release);
        }
    }
}

impl Drop for NotifyOnDrop<'_> {
    fn drop(&mut self) {
        if self.is_due {
            self.notify.notify_one();
        }
    }
}

impl<T> Deref for NotifyingGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for NotifyingGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

// MERGED: Clients that wait until something arrives under a key.

/// Clients that compete for the same elements: those with a rank by that, and then the others in
/// the order in which they came.
type WaitQueue = VecDeque<(Option<u64>, Arc<Notify>)>;

/// The lines of each key, by their numbers.
#[derive(Default)]
pub(crate) struct KeyWaitQueues(BTreeMap<Box<[u8]>, BTreeMap<u64, WaitQueue>>);

impl KeyWaitQueues {
    pub(crate) fn join(
        &mut self,
        key: &[u8],
        number: u64,
        rank: Option<u64>,
        client: &Arc<Notify>,
    ) {
        let queues = self.0.entry(key.into()).or_default();
        let queue = queues.entry(number).or_default();
        let is_before = |other: &Option<u64>| other.unwrap_or(u64::MAX) <= rank.unwrap_or(u64::MAX);
        queue.insert(
            queue.partition_point(|(other, _)| is_before(other)),
            (rank, Arc::clone(client)),
        );
    }

    /// Removes a client, and wakes the next if it was the first. It may have been woken for an
    /// element that it does not take, or for one of several.
    pub(crate) fn leave(&mut self, key: &[u8], number: u64, client: &Arc<Notify>) {
        let Some(queues) = self.0.get_mut(key) else { return };
        let Some(queue) = queues.get_mut(&number) else { return };
        let position = queue.iter().position(|(_, other)| Arc::ptr_eq(other, client));
        position.and_then(|position| queue.remove(position));
        match queue.front() {
            Some((_, next)) if position == Some(0) => next.notify_one(),
            Some(_) => {}
            None => drop(queues.remove(&number)),
        }
        if queues.is_empty() {
            self.0.remove(key);
        }
    }

    /// Returns true if `client` is the first in the line `number` of `key`.
    pub(crate) fn is_first(&self, key: &[u8], number: u64, client: &Arc<Notify>) -> bool {
        let first = self.0.get(key).and_then(|queues| queues.get(&number)?.front());
        first.is_some_and(|(_, first)| Arc::ptr_eq(first, client))
    }

    /// Wakes the first client of each line of this key. Without an arrival, only if it has a rank:
    /// a client of another node may have been before it.
    pub(crate) fn wake(&self, key: &[u8], is_arrival: bool) {
        let queues = self.0.get(key).into_iter().flat_map(BTreeMap::values);
        let woken = queues.filter_map(VecDeque::front).filter(|it| is_arrival || it.0.is_some());
        woken.for_each(|(_, first)| first.notify_one());
    }
}

// MERGED: The time by which the readers of a table see expiries.

/// The cluster time, or in a strict table the time of its log. Readers take no lock.
#[derive(Default)]
pub(crate) struct TableClock {
    follows_log: bool,
    /// The time of the last entry.
    log_time: AtomicU64,
    /// Number of times that the records began to be replaced by those of a snapshot.
    reloads: AtomicU64,
    /// The steady time of the last check for expiries that watchers get on time.
    expiries_checked: AtomicU64,
    /// True while the table lacks writes that were made during a pause of the process, although the
    /// node serves again.
    lacks_missed_writes: AtomicBool,
}

impl TableClock {
    pub(crate) fn new(follows_log: bool) -> TableClock {
        TableClock { follows_log, ..TableClock::default() }
    }

    #[inline]
    pub(crate) fn follows_log(&self) -> bool {
        self.follows_log
    }

    /// Returns the time of the last entry. `None` if the table goes by the cluster time.
    #[inline]
    pub(crate) fn log_time(&self) -> Option<Millis> {
        self.follows_log.then(|| Millis(self.log_time.load(Acquire)))
    }

    pub(crate) fn reloads(&self) -> u64 {
        self.reloads.load(Acquire)
    }

    #[inline]
    pub(crate) fn lacks_missed_writes(&self) -> bool {
        self.lacks_missed_writes.load(Relaxed)
    }

    pub(crate) fn set_lacks_missed_writes(&self, lacks: bool) {
        self.lacks_missed_writes.store(lacks, Relaxed);
    }

    pub(crate) fn note_expiry_check(&self, monotonic_now: Millis) {
        self.expiries_checked.store(monotonic_now.0, Relaxed);
    }

    /// Returns true if the next check for expiries is so late that the process may have paused.
    ///
    /// The node itself notices a pause of more than `longest_unnoticed` milliseconds. A check that
    /// is even later does not count, because the checks may have stopped for good.
    #[inline]
    pub(crate) fn is_expiry_check_late(
        &self,
        monotonic_now: Millis,
        longest_unnoticed: u64,
    ) -> bool {
        let age = monotonic_now.0.saturating_sub(self.expiries_checked.load(Relaxed));
        (SHORT_PAUSE_MILLIS..longest_unnoticed + PAUSE_OVERLAP_MILLIS).contains(&age)
    }
}

#[cfg(feature = "strict")]
mod log {
    use super::*;
    use std::sync::atomic::Ordering::Release;

    impl TableClock {
        /// Sets the time of the log. The caller holds the table's lock.
        pub(in crate::table) fn set(&self, time: Millis) {
            assert!(self.follows_log, "only a strict table has a log");
            self.log_time.store(time.0, Release);
        }

        pub(in crate::table) fn note_reload(&self) {
            self.reloads.fetch_add(1, Release);
        }
    }
}
