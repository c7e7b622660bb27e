//! The state behind a table's lock, and the lock itself.
//!
//! Many code paths change a table: local writes, the ops of peers, syncs and garbage collection.
//! Each change needs the same follow-up. Its ops must be queued for the peers, watchers and blocked
//! clients must be woken, and background tasks must learn that the table has work. A path that
//! forgot one of these would cause a rare hang.
//!
//! So the follow-up is tied to the lock. [`NotifyingLock`] calls [`LockedState::before_unlock`] at
//! every release. For example, an op from node A pushes an element to `jobs`. The code that applies
//! the op knows nothing about clients, but when it unlocks the table, a client that is blocked in
//! `BLPOP jobs` wakes up.
//!
//! The file also has the parts of that state, [`PeerOutbox`] and [`KeyWaitQueues`]; the
//! [`TableClock`], which readers use without the lock; and the [`WorkLists`], through which the
//! background tasks learn of work.
//!
//! A peer is *attached* to a table while it gets the stream of this node's ops for that table. The
//! *core table* is the state machine `tombolo_core::Table`. The *cluster time* is the wall-clock
//! time on which most nodes agree.

use crate::scheduling::{LockContention, LongHeldMutex, LongSteps};
use crate::timeouts::{PAUSE_OVERLAP_MILLIS, SHORT_PAUSE_MILLIS};
use crate::transport::link::Link;
use crate::transport::send_ops;
use parking_lot::{Mutex, MutexGuard};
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

/// Everything that only the holder of a table's lock may touch.
pub(crate) struct LockedState {
    /// The core table: the replication state machine, with the writing half of the store.
    table: Table<ConcurrentStore>,
    /// The state that `tombolo-data` keeps between transactions, such as the progress of garbage
    /// collection and eviction.
    keyspace: Keyspace,
    peers: PeerOutbox,
    queues: KeyWaitQueues,
    records: Reader,
    /// True while this node may evict the table's keys, and has listed the table in
    /// `EvictableTables`.
    is_evictable: bool,
    /// The counts of discarded items that [`LockedState::warn_of_overruns`] last logged, one for
    /// each memory budget.
    warned: Overruns,
    /// True if this node may execute requests as the table's leader. This is a copy of
    /// `table.leads()`, for writers that do not hold the lock.
    ///
    /// Invariant: the copy equals `table.leads()` while the table is unlocked.
    leads: Arc<AtomicBool>,
    collection_gc_due: WorkListHandle,
    dirty: WorkListHandle,
    gc_due: WorkListHandle,
}

impl LockedState {
    /// Creates the state of the table `id`.
    pub(crate) fn new(
        id: TableId,
        table: Table<ConcurrentStore>,
        records: Reader,
        rules: TableRules,
        lists: &WorkLists,
        leads: Arc<AtomicBool>,
    ) -> LockedState {
        let gc_due = lists.gc_due.handle_for(id);
        // Request a first pass of garbage collection, which tells the core table the monotonic
        // time. The table remembers the ids of executed requests to detect retries, and needs that
        // time to forget old ids.
        gc_due.add();
        LockedState {
            table,
            keyspace: Keyspace::new(rules).seeded(tombolo_io::random()),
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

    /// Borrows the three parts that a write needs at once.
    #[inline]
    pub(crate) fn split_for_write(
        &mut self,
    ) -> (&mut Table<ConcurrentStore>, &mut Keyspace, &mut PeerOutbox) {
        (&mut self.table, &mut self.keyspace, &mut self.peers)
    }

    /// Borrows the core table and the queues of blocked clients at once.
    pub(crate) fn table_and_wait_queues(
        &mut self,
    ) -> (&mut Table<ConcurrentStore>, &mut KeyWaitQueues) {
        (&mut self.table, &mut self.queues)
    }

    /// Reacts to whatever the lock's holder has changed: queues new ops for the peers, lists the
    /// table for the background tasks, and wakes blocked clients. It runs before each release of
    /// the lock, even during a panic. Returns true if the feed has new changes for watchers.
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

    /// Adds the table to the work list of the task that frees the garbage of collections and client
    /// leases. Does nothing if the table has no collections, and no leases that need such work.
    #[inline]
    pub(crate) fn request_collection_gc(&self) {
        if !self.records.collections().is_empty() || self.table.needs_lease_gc() {
            self.collection_gc_due.add();
        }
    }

    /// Attaches a peer, so that it gets this node's ops over `link` from now on. Returns the
    /// sequence number of this node's last op so far. The peer gets the ops after that number.
    pub(crate) fn attach(&mut self, link: &Arc<Link>) -> u64 {
        self.peers.change(|links| {
            links.retain(|other| other.incarnation() != link.incarnation());
            links.push(Arc::clone(link));
        });
        self.choose_receivers();
        self.table.attach(link.incarnation())
    }

    /// Updates the lists of links in [`PeerOutbox`] after a step of the core table. The step may
    /// have *detached* a peer, which ends the stream of ops to that peer, or changed which peers
    /// get the ops directly. Returns true if a peer was detached.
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
        // Garbage collection normally frees the encoder's buffer, but a dropped table gets no more
        // garbage collection, and clients may keep it alive for long. Dropping a table removes its
        // receivers, so free the buffer here too.
        self.peers.free_encoder();
        let chosen = self.peers.links.iter().filter(|link| self.table.sends_to(link.incarnation()));
        self.peers.receivers = chosen.cloned().collect();
    }

    /// Applies the records of one transaction that `origin` has made and the peer `from` has sent.
    /// Returns whether the transaction arrived in order, and whether this node must
    /// [relay](LockedState::relay) it to other peers.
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

    /// Sends transactions of the leader on to the peers that reach the leader only through this
    /// node. This happens under the lock, so that they stay ahead of this node's next op.
    ///
    /// The received frames cannot be passed on as they are, because they may also contain
    /// transactions that must not be relayed. So the transactions are encoded again.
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

    /// Determines whether this node may evict keys of the table now. Returns the new value if it
    /// has changed since the last call.
    pub(crate) fn update_evictable(&mut self, is_open: bool) -> Option<bool> {
        let rules = self.keyspace.rules();
        // An eviction is a delete, which reaches every node. So a table must not evict during its
        // initial sync, before it is open. This new node may be the only one that is short of
        // memory, and would delete keys for which all other nodes have enough.
        let is_evictable = rules.evict != Evict::NoEviction
            && is_open
            && if rules.is_ordered { self.table.leads() } else { !self.table.is_paused() };
        (std::mem::replace(&mut self.is_evictable, is_evictable) != is_evictable)
            .then_some(is_evictable)
    }

    /// Logs a warning if the table has discarded data that a later merge may need.
    ///
    /// The table keeps tombstones and similar metadata for nodes that are down, each kind up to a
    /// memory [`Budget`]. Beyond a budget it discards items. The warning is logged at the first
    /// discarded item, and again whenever their number has grown tenfold.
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

    /// Does one step of the core table's garbage collection. Returns true if the current pass has
    /// more to do.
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
        // The pass is over, so free the unused buffers. Every change triggers a pass, so this also
        // happens after the last write of a burst.
        self.table.store_mut().free_removed();
        self.peers.free_encoder();
        if self.table.needs_gc() {
            self.gc_due.add();
        }
        false
    }
}

/// The peers that get this node's ops for a table (the *attached* peers), and the ops that are not
/// yet queued on their links.
///
/// Queueing a packet costs a checksum, and a lock for each link. So all commits under one
/// acquisition of the table's lock, such as those of 32 pipelined commands, are encoded into one
/// frame. [`PeerOutbox::take_last_seq`] queues that frame when the writer has finished, and
/// [`LockedState::before_unlock`] does so after a panic. Without receivers, nothing is encoded.
pub(crate) struct PeerOutbox {
    /// The links to all peers that replicate the table with this node, sorted by the peer's name.
    links: Vec<Arc<Link>>,
    /// The links that get this node's ops directly. In a `zonal` table, the followers in other
    /// sites (data centres) are left out, because their own site's leader relays the ops to them
    /// (rule "Sites").
    receivers: Vec<Arc<Link>>,
    /// The names of the peers in `links`, sorted. A write that all peers have acknowledged returns
    /// this list to its caller, and the `Arc` saves a copy for each write.
    names: Arc<[String]>,
    /// Ops that are not queued yet.
    ///
    /// Invariant: `outgoing` is empty while the table is unlocked, and when `receivers` changes. So
    /// whatever is queued later on a link, such as the reply to a request, follows these ops.
    outgoing: OpsEncoder,
    /// Sequence number of the newest op. `None` if there was no op since the last call of
    /// [`PeerOutbox::take_last_seq`].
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

/// A mutex that calls a function on its content before each release, even during a panic. If the
/// function returns true, the mutex notifies the task that waits in [`NotifyingLock::changed`].
///
/// So no code path that changes a table can forget to wake the watchers, or to queue its ops.
pub(crate) struct NotifyingLock<T> {
    inner: LongHeldMutex<T>,
    before_unlock: fn(&mut T) -> bool,
    notify: Notify,
    /// The number of releases at which `before_unlock` returned true. Only the holder of the lock
    /// writes it.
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

    /// Returns how often `before_unlock` has returned true, which means that the content had
    /// changed.
    pub(crate) fn change_count(&self) -> u64 {
        self.change_count.load(Ordering::Acquire)
    }

    /// See [`LongHeldMutex::wait_for_short_holder`].
    pub(crate) fn wait_for_short_holder(&self) {
        self.inner.wait_for_short_holder();
    }

    /// Waits until `before_unlock` returns true at a release of the lock. Returns at once if that
    /// has happened since the last call.
    pub(crate) async fn changed(&self) {
        self.notify.notified().await;
    }
}

/// The guard of a [`NotifyingLock`]. The order of the fields matters: `guard` is dropped first, so
/// the lock is already free when `notification` wakes the waiting task.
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
        // `guard` is still alive here, so `before_unlock` runs under the lock.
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

/// One queue of blocked clients that compete for the same elements. Each client may have a *rank*:
/// its position among the blocked clients of all nodes, which the leader assigns. Clients with a
/// rank come first, lowest rank first. The others follow in the order of their arrival.
type BlockedClients = VecDeque<(Option<u64>, Arc<Notify>)>;

/// The clients that are blocked on keys of the table, as in `BLPOP` or `XREADGROUP`.
///
/// Waking every client for one element would make all but one of them retry in vain. So competing
/// clients share a queue, and only the first of each queue is woken. A key can have several queues,
/// identified by numbers, for example one for each consumer group of a stream.
#[derive(Default)]
pub(crate) struct KeyWaitQueues(BTreeMap<Box<[u8]>, BTreeMap<u64, BlockedClients>>);

impl KeyWaitQueues {
    /// Adds `client` to the queue `number` of `key`.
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

    /// Removes a client from a queue, and wakes the next client if the removed one was the first.
    /// Only the first client is woken when elements arrive, and it may leave without having taken
    /// them all.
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

    /// Returns true if `client` is the first in the queue `number` of `key`.
    pub(crate) fn is_first(&self, key: &[u8], number: u64, client: &Arc<Notify>) -> bool {
        let first = self.0.get(key).and_then(|queues| queues.get(&number)?.front());
        first.is_some_and(|(_, first)| Arc::ptr_eq(first, client))
    }

    /// Wakes the first client in each queue of `key`, which has changed. `is_arrival` is true if
    /// the change has added an element.
    ///
    /// After any other change, the first client is woken only if it has a rank, which is its
    /// position among the blocked clients of all nodes. For example, a client on node B waits
    /// behind a client on node A. A pop from the list may mean that A's client has been served, and
    /// that B's client is next.
    pub(crate) fn wake(&self, key: &[u8], is_arrival: bool) {
        let queues = self.0.get(key).into_iter().flat_map(BTreeMap::values);
        let woken = queues.filter_map(VecDeque::front).filter(|it| is_arrival || it.0.is_some());
        woken.for_each(|(_, first)| first.notify_one());
    }
}

/// The time by which a table's keys expire. Readers use it without a lock.
///
/// Most tables use the cluster time, the wall-clock time on which most nodes agree. A strict table
/// uses the time of its last log entry instead, so that a key expires at the same position of the
/// log on every node.
#[derive(Default)]
pub(crate) struct TableClock {
    /// True for a strict table.
    follows_log: bool,
    /// The time of the last applied log entry, in milliseconds.
    log_time: AtomicU64,
    /// The number of times that the table has begun to replace its records with a Raft snapshot.
    reloads: AtomicU64,
    /// The monotonic time at which `RawTable::publish_expiries` last checked for expiries.
    expiries_checked: AtomicU64,
    /// True if this process was suspended, and the table has not yet received all writes that peers
    /// made meanwhile. The node may already serve clients again. But the missing writes may extend
    /// TTLs, so the table does not free or report expired keys yet.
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

    /// Returns the time of the last log entry. `None` if the table uses the cluster time.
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

    /// Returns true if the periodic check for expired keys is so late that the process was probably
    /// suspended.
    ///
    /// This detects only short suspensions. The node's watchdog notices those of more than
    /// `longest_unnoticed` milliseconds. If the last check is much older than that, the result is
    /// false, because the task that makes the checks may simply have ended.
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

/// For each background task of a node, the list of the tables that have work for that task.
#[derive(Clone, Default)]
pub(crate) struct WorkLists {
    /// Tables that have changed, which the node machine must visit at its next tick.
    pub(crate) dirty: WorkList,
    /// Tables that have changed, or still have tombstones or expiring records, for the next pass of
    /// garbage collection.
    pub(crate) gc_due: WorkList,
    /// Tables with collections or client leases, which have their own garbage collection.
    pub(crate) collection_gc_due: WorkList,
    /// Tables whose keys were used, for the next report of key usage to the peers, whose eviction
    /// policies need it.
    pub(crate) keys_used: WorkList,
    /// Tables with writers that wait for acknowledgements. Such writers start without a timer, and
    /// a periodic task makes those that wait for long set one for their timeout.
    pub(crate) awaiting_acks: WorkList,
    /// Tracks the large transactions that currently lock a table.
    pub(crate) long_locks: LongSteps,
}

/// The tables that wait for one background task. Clones refer to the same list.
///
/// A node can have thousands of idle tables, so a task that runs often must not scan them all.
/// Instead, a table adds itself to the task's [`WorkList`] when it has work, and the task takes the
/// entire list. For example, the first write to `users` lists that table for garbage collection.
/// Further writes find it listed already, which costs one atomic load.
///
/// Invariant: a table is in a list at most once.
#[derive(Clone, Default)]
pub(crate) struct WorkList {
    entries: Arc<Mutex<Vec<Arc<WorkListEntry>>>>,
    /// Notified when a table enters the empty list.
    added: Arc<Notify>,
}

/// The entry of one table in a [`WorkList`], the list of tables that a background task must visit.
/// Its flag is set while the table is listed.
struct WorkListEntry {
    table: TableId,
    is_listed: AtomicBool,
}

/// The handle with which one table adds itself to a [`WorkList`], so that a background task visits
/// the table.
pub(crate) struct WorkListHandle {
    entry: Arc<WorkListEntry>,
    list: WorkList,
}

impl WorkList {
    /// Returns the tables in the list, and empties it.
    pub(crate) fn take(&self) -> Vec<TableId> {
        let entries = std::mem::take(&mut *self.entries.lock());
        let leave = |entry: Arc<WorkListEntry>| {
            // Clear the flag before the caller locks the table, so that any later change lists the
            // table again.
            entry.is_listed.store(false, Relaxed);
            entry.table
        };
        entries.into_iter().map(leave).collect()
    }

    /// Waits until there is a table in the list.
    pub(crate) async fn non_empty(&self) {
        // Register for the notification first, so that a table added right after the check is not
        // missed.
        let added = self.added.notified();
        if self.entries.lock().is_empty() {
            added.await;
        }
    }

    pub(crate) fn handle_for(&self, table: TableId) -> WorkListHandle {
        let entry = Arc::new(WorkListEntry { table, is_listed: AtomicBool::new(false) });
        WorkListHandle { entry, list: self.clone() }
    }
}

impl WorkListHandle {
    /// Adds the table to the list. This costs next to nothing if the table is there already, as
    /// after most writes.
    #[inline]
    pub(crate) fn add(&self) {
        // Most calls end at the load. A swap on every call would take the cache line from other
        // cores.
        if !self.entry.is_listed.load(Relaxed) && !self.entry.is_listed.swap(true, Relaxed) {
            let mut entries = self.list.entries.lock();
            entries.push(Arc::clone(&self.entry));
            if entries.len() == 1 {
                drop(entries);
                self.list.added.notify_waiters();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_listed_once_until_the_list_is_taken() {
        let list = WorkList::default();
        let one = list.handle_for(TableId(1));
        let other = list.handle_for(TableId(2));
        one.add();
        other.add();
        one.add();
        assert_eq!(list.take(), [TableId(1), TableId(2)]);
        assert_eq!(list.take(), []);
        one.add();
        assert_eq!(list.take(), [TableId(1)]);
    }
}
