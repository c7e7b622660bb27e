//! The state of a table that only the holder of its lock may touch.

use super::lines::Lines;
use crate::mesh::link::Link;
use crate::mesh::send_ops;
use crate::table::lists::{Entrance, Lists};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tombolo_core::{
    Arrival, Budget, Evict, Incarnation, Millis, OpRef, Overruns, Sweep, Table, TableId,
};
use tombolo_data::{Keyspace, Outbox, Rules};
use tombolo_store::{ConcurrentStore, Reader};
use tombolo_wire::OpsEncoder;

/// The core's table with its keyspace, and the links that its ops go to.
pub(in crate::table) struct Machine {
    table: Table<ConcurrentStore>,
    keyspace: Keyspace,
    peers: Peers,
    lines: Lines,
    records: Reader,
    /// True while the table is among the caches of the node.
    is_cache: bool,
    /// The overruns at the last alarm of each budget.
    alarmed: Overruns,
    leads: Arc<AtomicBool>,
    collected: Entrance,
    stirred: Entrance,
    unkept: Entrance,
}

/// The attached peers of a table, and the ops on their way to them.
///
/// Queueing a packet takes a checksum, and a lock for each link. So the commits of one writer, such
/// as those of 32 pipelined commands, are encoded into one frame. [`Peers::take_last`] queues that
/// frame when the writer has finished, and [`Machine::before_unlock`] does so after a panic.
/// Without receivers, nothing is encoded.
pub(in crate::table) struct Peers {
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
    /// Sequence number of the last op since [`Peers::take_last`].
    last: Option<u64>,
}

impl Outbox for Peers {
    #[inline]
    fn add(&mut self, op: &OpRef<'_>) {
        if self.receivers.is_empty() {
            return;
        }
        if !self.outgoing.has_room_for(op) {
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

impl Peers {
    #[inline]
    pub(in crate::table) fn links(&self) -> &[Arc<Link>] {
        &self.links
    }

    pub(in crate::table) fn names(&self) -> Arc<[String]> {
        Arc::clone(&self.names)
    }

    /// Queues the collected ops on the links. Returns the sequence number of the last op, if there
    /// was any since the last call.
    #[inline]
    pub(in crate::table) fn take_last(&mut self) -> Option<u64> {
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
        self.links.sort_by(|one, other| one.peer.name.cmp(&other.peer.name));
        self.names = self.links.iter().map(|link| link.peer.name.clone()).collect();
    }
}

impl Machine {
    /// Creates the machine of the table `id`. It keeps `leads` up to date.
    pub(in crate::table) fn new(
        id: TableId,
        table: Table<ConcurrentStore>,
        records: Reader,
        rules: Rules,
        lists: &Lists,
        leads: Arc<AtomicBool>,
    ) -> Machine {
        let unkept = lists.unkept.entrance(id);
        // A first round of upkeep gives the table the time base for remembering atomic operations.
        unkept.enter();
        Machine {
            table,
            keyspace: Keyspace::new(rules).seeded(tombolo_platform::random()),
            peers: Peers {
                links: Vec::new(),
                receivers: Vec::new(),
                names: Arc::default(),
                outgoing: OpsEncoder::new(id),
                last: None,
            },
            lines: Lines::default(),
            records,
            is_cache: false,
            alarmed: Overruns::default(),
            leads,
            collected: lists.collected.entrance(id),
            stirred: lists.stirred.entrance(id),
            unkept,
        }
    }

    #[inline]
    pub(in crate::table) fn table(&self) -> &Table<ConcurrentStore> {
        &self.table
    }

    #[inline]
    pub(in crate::table) fn table_mut(&mut self) -> &mut Table<ConcurrentStore> {
        &mut self.table
    }

    #[inline]
    pub(in crate::table) fn keyspace(&mut self) -> &mut Keyspace {
        &mut self.keyspace
    }

    pub(in crate::table) fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Returns what a write needs.
    #[inline]
    pub(in crate::table) fn writing(
        &mut self,
    ) -> (&mut Table<ConcurrentStore>, &mut Keyspace, &mut Peers) {
        (&mut self.table, &mut self.keyspace, &mut self.peers)
    }

    /// Returns the table, and the lines of the clients that wait for its keys.
    pub(in crate::table) fn watching(&mut self) -> (&mut Table<ConcurrentStore>, &mut Lines) {
        (&mut self.table, &mut self.lines)
    }

    /// Runs before each release of the lock, also during a panic. Returns true if there are changes
    /// for watchers.
    pub(in crate::table) fn before_unlock(&mut self) -> bool {
        self.peers.queue_ops();
        if self.leads.load(Ordering::Relaxed) != self.table.leads() {
            self.leads.store(self.table.leads(), Ordering::Release);
        }
        if self.table.take_stirred() {
            self.stirred.enter();
            self.unkept.enter();
            self.list_collections();
            while let Some((key, is_arrival)) = self.table.store_mut().as_mut().take() {
                self.lines.wake(&key, is_arrival);
            }
        }
        self.table.take_changed()
    }

    /// Lists the table for the next upkeep of collections, if it has any, or leases of clients.
    #[inline]
    pub(in crate::table) fn list_collections(&self) {
        if !self.records.collections().is_empty() || self.table.needs_lease_upkeep() {
            self.collected.enter();
        }
    }

    /// Sends the ops to `link` from now on. Returns the sequence number of the last op before.
    pub(in crate::table) fn attach(&mut self, link: &Arc<Link>) -> u64 {
        self.peers.change(|links| {
            links.retain(|other| other.incarnation != link.incarnation);
            links.push(Arc::clone(link));
        });
        self.choose_receivers();
        self.table.attach(link.incarnation)
    }

    /// Makes the ops go to the peers that the core has chosen. A detached one must get no more.
    /// Returns true if a peer was detached.
    pub(in crate::table) fn follow_peers(&mut self) -> bool {
        let has_detached = self.peers.links.len() > self.table.contacts().count();
        if has_detached {
            self.peers
                .change(|links| links.retain(|link| self.table.is_attached(link.incarnation)));
        }
        let linked = self.peers.links.iter().map(|link| link.incarnation);
        let chosen = linked.filter(|peer| self.table.sends_to(*peer));
        if !chosen.eq(self.peers.receivers.iter().map(|link| link.incarnation)) {
            self.choose_receivers();
        }
        has_detached
    }

    fn choose_receivers(&mut self) {
        // A dropped table loses its receivers and gets no more garbage collection, but clients may
        // hold it.
        self.peers.free_encoder();
        let chosen = self.peers.links.iter().filter(|link| self.table.sends_to(link.incarnation));
        self.peers.receivers = chosen.cloned().collect();
    }

    /// Applies the records of one transaction of `origin`, which the peer `from` has sent. Returns
    /// true if the transaction is to be [passed on](Machine::pass_on).
    #[inline]
    pub(in crate::table) fn take_in(
        &mut self,
        (origin, from): (Incarnation, Incarnation),
        records: &[OpRef<'_>],
    ) -> (Arrival, bool) {
        let arrival = match records {
            [record] => self.table.take_in(from, record),
            _ => self.table.take_in_batch(from, records),
        };
        (arrival, !self.table.relays(origin, from, arrival).is_empty())
    }

    /// Queues transactions for the peers that follow the leader through this node. That needs the
    /// lock, so that they stay ahead of this node's next op.
    ///
    /// The transactions are encoded again, because they may be only some of those of their frames.
    pub(in crate::table) fn pass_on(
        &self,
        (origin, from): (Incarnation, Incarnation),
        transactions: &[&[OpRef<'_>]],
    ) {
        let children = self.table.relays(origin, from, Arrival::InOrder);
        let links = || self.peers.links.iter().filter(|link| children.contains(&link.incarnation));
        let mut relayed = OpsEncoder::relaying(self.peers.outgoing.table());
        for records in transactions {
            if !relayed.has_room_for(&records[0]) {
                send_ops(&mut relayed, links());
            }
            records.iter().for_each(|record| relayed.add(record));
            relayed.end_commit(true);
        }
        send_ops(&mut relayed, links());
    }

    /// Checks if this node may evict in the table. Returns the answer if it has changed.
    pub(in crate::table) fn note_if_cache(&mut self, is_open: bool) -> Option<bool> {
        let rules = self.keyspace.rules();
        // A joining node may be the only one that is short of memory, and a delete reaches every
        // node.
        let is_cache = rules.evict != Evict::NoEviction
            && is_open
            && if rules.is_ordered { self.table.leads() } else { !self.table.is_paused() };
        (std::mem::replace(&mut self.is_cache, is_cache) != is_cache).then_some(is_cache)
    }

    /// Logs the budgets that were exceeded: at the first item, and whenever there are ten times as
    /// many.
    pub(in crate::table) fn warn_of_overruns(&mut self, table: &str) {
        let overruns = self.table.overruns();
        for budget in Budget::ALL {
            let items = overruns.of(budget);
            let alarmed = self.alarmed.of(budget);
            if items > 10 * alarmed {
                self.alarmed.add(budget, items - alarmed);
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
    pub(in crate::table) fn upkeep(&mut self, steady: Millis, now: Millis, sweep: Sweep) -> bool {
        let has_more = self.table.upkeep(steady, now, sweep);
        if has_more {
            return true;
        }
        // Every change lists the table for garbage collection, so this follows the last write.
        self.table.store_mut().free_removed();
        self.peers.free_encoder();
        if self.table.needs_upkeep() {
            self.unkept.enter();
        }
        false
    }
}
