//! A table that the threads of this process share.

pub(crate) mod acknowledged;
pub(crate) mod callers;
pub(crate) mod capture;
pub(crate) mod eviction;
pub(crate) mod fragment;
pub(crate) mod hub;
mod judging;
mod lines;
pub(crate) mod lists;
mod lock;
mod log_time;
mod logged;
mod numbers;
pub(crate) mod oversight;
pub(crate) mod queue;
pub(crate) mod span;
pub(crate) mod turnstile;
pub(crate) mod unanswered;
mod waiters;
mod write;

use crate::callback::policy::Judge;
use crate::callback::resolve::Functions;
use crate::clock::steady;
use crate::memory::Memory;
use crate::mesh::Mesh;
use crate::mesh::link::Link;
use crate::model::receipt::Receipt;
use crate::patience::{Congestion, Holds};
use crate::shared::callers::Callers;
use crate::shared::eviction::Caches;
use crate::shared::fragment::rules;
use crate::shared::hub::Hub;
use crate::shared::judging::Judging;
use crate::shared::lines::Lines;
use crate::shared::lists::{Entrance, Lists};
use crate::shared::lock::BellLock;
use crate::shared::log_time::LoggedTime;
use crate::shared::queue::Queue;
use crate::shared::turnstile::Turnstile;
use crate::shared::unanswered::Unanswered;
use crate::shared::waiters::Waiters;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    Arrival, Declaration, Epochs, Incarnation, KeyChange, Kind, Message, NewTable, OpRef, Sweep,
    Table, TableId, TooOld, full_name,
};
use tombolo_data::{Keyspace, Rules};
use tombolo_status::SyncStatus;
use tombolo_store::{ConcurrentStore, Reader};
use tombolo_wire::Ops;

/// Parts of the node that all its tables use.
#[derive(Clone)]
pub(crate) struct Common {
    pub(crate) mesh: Arc<Mesh>,
    pub(crate) functions: Arc<Functions>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) caches: Arc<Caches>,
    /// Callers that wait for the replies of leaders.
    pub(crate) callers: Arc<Callers>,
    pub(crate) lists: Lists,
    /// Cancelled when the node ends.
    pub(crate) running: CancellationToken,
}

impl Common {
    pub(crate) fn new(functions: Arc<Functions>, max_memory: Option<u64>) -> Common {
        Common {
            mesh: Arc::default(),
            functions,
            memory: Arc::new(Memory::new(max_memory)),
            caches: Arc::default(),
            callers: Arc::default(),
            lists: Lists::default(),
            running: CancellationToken::new(),
        }
    }
}

/// One fragment of a table; most tables have only one. The core's state machine is behind a lock
/// that is held briefly. The records beside it are read without a lock.
///
/// Lock order: the node machine, a table, a link's queue. None is held over a wait. The waiters'
/// lock is taken last. Wakers are called while neither it nor a table's lock is held.
pub(crate) struct SharedTable {
    /// Incarnation of this process.
    pub(crate) me: Incarnation,
    pub(crate) id: TableId,
    /// The table's name, which all its fragments share.
    pub(crate) name: String,
    /// Number of times that a table of this name was dropped before.
    pub(crate) generation: u32,
    pub(crate) fragment: u16,
    /// The kind of the table, which no alteration changes.
    pub(crate) kind: Kind,
    pub(crate) is_strict: bool,
    logged_time: LoggedTime,
    declaration: ArcSwap<Declaration>,
    rules: ArcSwap<Rules>,
    /// Number of fragments over which the keys of transactions are spread. A bag places its records
    /// itself.
    spread_over: u16,
    judge: ArcSwap<Judge>,
    functions: Arc<Functions>,
    pub(crate) judging: Judging,
    /// Status of the last sync with each peer that changed anything. If none did, of the first
    /// sync.
    pub(crate) syncs: Mutex<BTreeMap<String, SyncStatus>>,
    pub(crate) records: Reader,
    machine: BellLock<Machine>,
    holds: Holds,
    /// Watchers of the table.
    pub(crate) hub: Hub,
    /// Sequence number up to which every peer that writers wait for has acknowledged this node's
    /// ops.
    acked: AtomicU64,
    /// Sequence number of this node's last write.
    written: AtomicU64,
    /// Writers that wait for every peer.
    pub(crate) for_all: Waiters,
    /// Writers that wait for anything else, such as a number of copies. They check again after
    /// every acknowledgement.
    pub(crate) for_some: Waiters,
    callers: Arc<Callers>,
    /// Atomic operations that this node executed for others and has not answered.
    pub(crate) unanswered: Unanswered,
    /// Handle for the list of tables with waiting writers. Each writer that starts to wait uses it.
    awaited: Entrance,
    /// Requests that wait behind a long call.
    pub(crate) queue: Queue,
    queued: Entrance,
    /// The answer of the machine to [`SharedTable::leads`], as of the last release of its lock.
    leads: Arc<AtomicBool>,
    writable: AtomicBool,
    /// True if the table was dropped, or if another node's has replaced it before it was ever open.
    withdrawn: AtomicBool,
    /// Notified when the table opens for writes, or is withdrawn.
    pub(crate) became_writable: Notify,
    /// Queue of the writers that wait while the table is paused.
    pub(crate) turnstile: Turnstile,
    pub(crate) mesh: Arc<Mesh>,
    pub(crate) memory: Arc<Memory>,
    caches: Arc<Caches>,
    itself: Weak<SharedTable>,
    /// True if writes are accepted also while the node is short of memory.
    pub(crate) writes_when_full: AtomicBool,
    /// Cancelled when the node ends, or the table was dropped.
    pub(crate) running: CancellationToken,
}

struct Machine {
    table: Table<ConcurrentStore>,
    /// Links to the peers that this node sends the table's ops to.
    links: Vec<Arc<Link>>,
    /// Sorted names of the attached peers. The list is shared, because each fully acknowledged
    /// write returns it.
    names: Arc<[String]>,
    /// Ops written under the current hold of the lock. They are queued on the links before
    /// unlocking.
    outgoing: Ops,
    keyspace: Keyspace,
    /// True while the table is among the [`Caches`].
    is_cache: bool,
    leads: Arc<AtomicBool>,
    lines: Lines,
    collected: Entrance,
    records: Reader,
    stirred: Entrance,
    unkept: Entrance,
}

impl Machine {
    /// Runs before each release of the lock. Returns true if there are changes for watchers.
    fn note_changes(&mut self) -> bool {
        if self.leads.load(Ordering::Relaxed) != self.table.leads() {
            self.leads.store(self.table.leads(), Ordering::Release);
        }
        if self.table.take_stirred() {
            self.stirred.enter();
            self.unkept.enter();
            if !self.records.collections().is_empty() {
                self.collected.enter();
            }
            while let Some(key) = self.table.store_mut().as_mut().take() {
                self.lines.wake(&key);
            }
        }
        self.table.take_changed()
    }

    fn set_links(&mut self, mut links: Vec<Arc<Link>>) {
        links.sort_by(|one, other| one.peer.name.cmp(&other.peer.name));
        self.names = links.iter().map(|link| link.peer.name.clone()).collect();
        self.links = links;
    }
}

/// Gives the records their view of siblings, and a list for their uses.
fn connect(records: &Reader, declaration: &Declaration, judge: &Arc<Judge>, used: Entrance) {
    records.set_view(Arc::clone(judge) as _);
    records.set_notes_use(declaration.evict.goes_by_use());
    records.on_use(move || used.enter());
}

impl SharedTable {
    pub(crate) fn new(
        NewTable { id, name, generation, fragment, declaration, .. }: NewTable<'_>,
        table: Table<ConcurrentStore>,
        records: Reader,
        common: Common,
    ) -> Arc<SharedTable> {
        let Common { mesh, functions, memory, caches, callers, lists, running } = common;
        let judge = Arc::new(Judge::new(name, declaration, &functions));
        let leads = Arc::<AtomicBool>::default();
        let machine = Machine {
            table,
            links: Vec::new(),
            names: Arc::default(),
            outgoing: Ops::default(),
            keyspace: Keyspace::new(rules(declaration)),
            is_cache: false,
            leads: Arc::clone(&leads),
            lines: Lines::default(),
            collected: lists.collected.entrance(id),
            records: records.clone(),
            stirred: lists.stirred.entrance(id),
            unkept: lists.unkept.entrance(id),
        };
        connect(&records, declaration, &judge, lists.used.entrance(id));
        // A first round of upkeep gives the table the time base for remembering atomic operations.
        machine.unkept.enter();
        Arc::new_cyclic(|itself| SharedTable {
            me: machine.table.me(),
            id,
            name: name.to_owned(),
            generation,
            fragment,
            kind: declaration.kind,
            is_strict: declaration.is_strict(),
            logged_time: LoggedTime::default(),
            declaration: ArcSwap::from_pointee(declaration.clone()),
            rules: ArcSwap::from_pointee(rules(declaration)),
            spread_over: if declaration.kind == Kind::Bag { 1 } else { declaration.fragments },
            judge: ArcSwap::new(judge),
            functions,
            judging: Judging::default(),
            syncs: Mutex::default(),
            records,
            machine: BellLock::new(machine, Machine::note_changes),
            hub: Hub::default(),
            acked: AtomicU64::new(0),
            written: AtomicU64::new(0),
            for_all: Waiters::default(),
            for_some: Waiters::default(),
            callers,
            unanswered: Unanswered::default(),
            awaited: lists.awaited.entrance(id),
            queue: Queue::default(),
            queued: lists.queued.entrance(id),
            holds: lists.holds,
            leads,
            writable: AtomicBool::new(false),
            withdrawn: AtomicBool::new(false),
            became_writable: Notify::new(),
            turnstile: Turnstile::default(),
            mesh,
            memory,
            caches,
            itself: Weak::clone(itself),
            writes_when_full: AtomicBool::new(false),
            running: running.child_token(),
        })
    }

    /// Returns the receipt of a write of this node.
    pub(crate) fn receipt(&self, seq: u64) -> Receipt {
        Receipt { origin: self.me, fragment: self.fragment, seq }
    }

    /// Returns the current declaration.
    pub(crate) fn declaration(&self) -> Arc<Declaration> {
        self.declaration.load_full()
    }

    /// Returns the current rules of transactions.
    #[inline]
    pub(crate) fn rules(&self) -> Rules {
        **self.rules.load()
    }

    /// Returns the current judge of siblings, which applies the table's policy.
    pub(crate) fn judge(&self) -> Arc<Judge> {
        self.judge.load_full()
    }

    /// Adopts an altered declaration.
    pub(crate) fn adopt(&self, declaration: &Declaration, epochs: Epochs) {
        let judge = Arc::new(Judge::new(&self.name, declaration, &self.functions));
        let mut machine = self.machine.lock();
        machine.table.adopt(declaration, epochs);
        machine.keyspace.adopt(rules(declaration));
        self.records.set_notes_use(declaration.evict.goes_by_use());
        self.rules.store(Arc::new(rules(declaration)));
        self.declaration.store(Arc::new(declaration.clone()));
        self.records.set_view(Arc::clone(&judge) as _);
        self.judge.store(judge);
        self.note_if_cache(&mut machine);
    }

    /// Runs a short step on the machine, and wakes the writers whose wait it may have ended.
    pub(crate) fn with<R>(&self, step: impl FnOnce(&mut Table<ConcurrentStore>) -> R) -> R {
        let mut machine = self.machine.lock();
        machine.table.set_wall(self.now());
        let result = step(&mut machine.table);
        // The step may have detached a peer, whose link must get no further ops.
        if machine.links.len() > machine.table.contacts().count() {
            let mut links = std::mem::take(&mut machine.links);
            links.retain(|link| machine.table.is_attached(link.incarnation));
            machine.set_links(links);
        }
        // Sync chunks and op acknowledgements pass through here, so check for renewals of deleted
        // values (rule 9).
        if self.is_writable() {
            self.write_to(&mut machine, &self.records, |writer| writer.delete_overtaken());
        }
        self.note_if_cache(&mut machine);
        let moved = self.note_acked(&machine);
        drop(machine);
        if moved {
            self.for_all.release(self.acked());
        }
        // Any step may have recorded one more copy of a write.
        self.for_some.release_all();
        result
    }

    #[inline]
    pub(crate) fn congestion(&self) -> &Congestion {
        self.machine.congestion()
    }

    /// Runs a short step on the machine that cannot end the wait of any writer.
    pub(crate) fn peek<R>(&self, step: impl FnOnce(&mut Table<ConcurrentStore>) -> R) -> R {
        step(&mut self.machine.lock().table)
    }

    /// Runs a short step on the machine and the lines of clients that wait for its keys.
    pub(crate) fn watching<R>(
        &self,
        step: impl FnOnce(&mut Table<ConcurrentStore>, &mut Lines) -> R,
    ) -> R {
        let Machine { table, lines, .. } = &mut *self.machine.lock();
        step(table, lines)
    }

    /// Takes in a batch of the peer `from`. Readers see all of it or nothing.
    pub(crate) fn take_in_batch(&self, from: Incarnation, ops: &[OpRef<'_>]) -> Arrival {
        let mut machine = self.machine.lock();
        machine.table.set_wall(self.now());
        machine.table.take_in_batch(from, ops)
    }

    /// Applies ops of the peer `from` under one hold of the lock. `feed` supplies them in their
    /// order. Returns [`Arrival::InOrder`] only if every op followed the one before it.
    pub(crate) fn take_in<E>(
        &self,
        from: Incarnation,
        feed: impl FnOnce(&mut dyn FnMut(&OpRef<'_>)) -> Result<(), E>,
    ) -> Result<Arrival, E> {
        let mut machine = self.machine.lock();
        machine.table.set_wall(self.now());
        let mut arrival = Arrival::InOrder;
        feed(&mut |op| {
            if op.entry.mark.outcome {
                self.judging.yield_to_peer();
            }
            match machine.table.take_in(from, op) {
                Arrival::InOrder => {}
                other => arrival = other,
            }
        })?;
        Ok(arrival)
    }

    /// Sends this node's ops to `link` from now on. An attachment goes first, and says where they
    /// start.
    pub(crate) fn attach(&self, link: &Arc<Link>) {
        let mut machine = self.machine.lock();
        let seq = machine.table.attach(link.incarnation);
        let mut links = std::mem::take(&mut machine.links);
        links.retain(|other| other.incarnation != link.incarnation);
        links.push(Arc::clone(link));
        machine.set_links(links);
        link.send(&Message::Attach { table: self.id, seq });
    }

    /// Resumes the ops on a link whose queue had overflowed and has been written. Tells the peer
    /// where the ops continue, and repeats the last acknowledgement.
    pub(crate) fn resume(&self, link: &Arc<Link>) {
        let mut machine = self.machine.lock();
        if machine.table.is_attached(link.incarnation) {
            // The ops in between were dropped with the queue. The peer sees the gap, and asks for a
            // sync.
            let seq = machine.table.last_written();
            link.send(&Message::Attach { table: self.id, seq });
            if let Some(seq) = machine.table.ack_for(link.incarnation) {
                link.send(&Message::Ack { table: self.id, seq });
            }
        }
    }

    /// Takes in the acknowledgement by `peer` of this node's ops up to `seq`.
    pub(crate) fn on_ack(&self, peer: Incarnation, seq: u64) {
        self.with(|table| table.on_ack(peer, seq));
    }

    /// Returns the sequence number up to which every peer that writers wait for has acknowledged.
    pub(crate) fn acked(&self) -> u64 {
        self.acked.load(Ordering::Acquire)
    }

    /// Returns true if every member is known to have a write (rule 6).
    pub(crate) fn is_stable(&self, receipt: Receipt) -> bool {
        self.machine.lock().table.stable(receipt.origin) >= receipt.seq
    }

    /// Returns the sequence number of this node's last write.
    pub(crate) fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    /// Returns the names of the linked peers that are known to have a write.
    pub(crate) fn acked_by(&self, receipt: Receipt) -> Arc<[String]> {
        let machine = self.machine.lock();
        let table = &machine.table;
        if table.contacts().all(|(peer, _)| table.peer_has(peer, receipt.dot())) {
            return Arc::clone(&machine.names);
        }
        // `copies` takes the same lock.
        drop(machine);
        let copies = self.copies(receipt).into_iter();
        copies.filter(|(_, has)| *has).map(|(name, _)| name).collect()
    }

    /// Returns true if every linked peer that writers wait for is known to have a write.
    pub(crate) fn all_have(&self, receipt: Receipt) -> bool {
        let machine = self.machine.lock();
        let table = &machine.table;
        let peers = table.contacts().map(|(peer, _)| peer);
        let mut awaited = peers.filter(|peer| table.is_awaited(*peer));
        awaited.all(|peer| table.peer_has(peer, receipt.dot()))
    }

    /// Returns true if some linked peer has not acknowledged all writes of this node.
    pub(crate) fn is_ahead(&self) -> bool {
        let machine = self.machine.lock();
        let written = machine.table.last_written();
        machine.table.contacts().any(|(_, contact)| contact.acked() < written)
    }

    /// Returns the names of the linked peers, each with true if the peer is known to have a write.
    pub(crate) fn copies(&self, receipt: Receipt) -> Vec<(String, bool)> {
        let machine = self.machine.lock();
        let table = &machine.table;
        let has = |link: &Arc<Link>| table.peer_has(link.incarnation, receipt.dot());
        machine.links.iter().map(|link| (link.peer.name.clone(), has(link))).collect()
    }

    /// Returns true if this node may execute atomic operations of the table. Takes no lock, so the
    /// commit has to check again.
    #[inline]
    pub(crate) fn leads(&self) -> bool {
        self.leads.load(Ordering::Acquire)
    }

    pub(crate) fn is_writable(&self) -> bool {
        self.writable.load(Ordering::Acquire)
    }

    pub(crate) fn open(&self) {
        self.writable.store(true, Ordering::Release);
        self.note_if_cache(&mut self.machine.lock());
        self.became_writable.notify_waiters();
    }

    pub(crate) fn is_withdrawn(&self) -> bool {
        self.withdrawn.load(Ordering::Acquire)
    }

    /// Marks the table as dropped, or as replaced by another before it was ever open. No writer
    /// waits for peers any more.
    pub(crate) fn withdraw(&self) {
        // Set `withdrawn` before clearing `writable`, so that a writer that finds the table closed
        // also learns why.
        self.withdrawn.store(true, Ordering::Release);
        self.writable.store(false, Ordering::Release);
        self.became_writable.notify_waiters();
        self.with(|table| {
            let contacts: Vec<Incarnation> = table.contacts().map(|(peer, _)| peer).collect();
            contacts.into_iter().for_each(|peer| table.detach(peer));
        });
    }

    /// Returns the name by which nodes identify this fragment to each other.
    pub(crate) fn full_name(&self) -> String {
        full_name(&self.name, self.generation, self.fragment)
    }

    /// Keeps changes in the feed from now on. Returns the number of the last change so far.
    pub(crate) fn watch(&self) -> u64 {
        self.machine.lock().table.watch()
    }

    /// Returns at most `most` changes after the one with the given number.
    pub(crate) fn changes_since(
        &self,
        number: u64,
        most: usize,
    ) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        self.machine.lock().table.changes_since(number, most)
    }

    /// Waits until the feed has changes that no earlier call has reported.
    pub(crate) async fn changed(&self) {
        self.machine.rung().await;
    }

    fn note_acked(&self, machine: &Machine) -> bool {
        // A node that ends closes its links. Without peers to wait for, all writes would seem
        // acknowledged.
        if self.mesh.has_ended() {
            return false;
        }
        let acked = machine.table.acked_by_all();
        self.acked.swap(acked, Ordering::AcqRel) != acked
    }

    /// Wakes writers that have waited for long, so that they set a timer for their timeout.
    pub(crate) fn nudge(&self) {
        let for_all = self.for_all.nudge();
        let for_some = self.for_some.nudge();
        if for_all || for_some {
            // Newer writers are still waiting, so list the table for the next nudge.
            self.awaited.enter();
        }
    }

    /// Lists the table for the next look at long calls, if it has one.
    pub(crate) fn note_if_queued(&self) {
        if self.queue.is_busy() {
            self.queued.enter();
        }
    }

    /// Does one step of upkeep. Returns true if the current round has more to do.
    pub(crate) fn upkeep(&self, may_sweep: Sweep) -> bool {
        let mut machine = self.machine.lock();
        let has_more = machine.table.upkeep(steady(), self.now(), may_sweep);
        if !has_more && machine.table.needs_upkeep() {
            machine.unkept.enter();
        }
        has_more
    }

    /// Does one step of the upkeep of collections.
    pub(crate) fn clean(&self) -> tombolo_data::Upkeep {
        let mut machine = self.machine.lock();
        if !self.records.collections().is_empty() && !self.is_withdrawn() {
            machine.collected.enter();
        }
        if !self.is_writable() {
            return tombolo_data::Upkeep::default();
        }
        self.write_to(&mut machine, &self.records, |writer| writer.upkeep())
    }

    /// Wakes all waiting writers after the end of the node.
    pub(crate) fn release_all(&self) {
        self.for_all.release_all();
        self.for_some.release_all();
    }
}
