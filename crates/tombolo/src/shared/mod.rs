//! A table that the threads of this process share.

pub(crate) mod acknowledged;
pub(crate) mod capture;
pub(crate) mod eviction;
pub(crate) mod hub;
pub(crate) mod lists;
#[cfg(feature = "strict")]
mod logged;
mod numbers;
pub(crate) mod oversight;
pub(crate) mod parts;
mod peers;
pub(crate) mod span;
mod write;

pub(crate) use write::Execution;

use crate::callback::policy::Judge;
use crate::callback::resolve::Functions;
use crate::clock::{ClockOffset, now, steady};
use crate::codec::shape::Shape;
use crate::memory::Memory;
use crate::mesh::Mesh;
use crate::model::receipt::Receipt;
use crate::patience::Congestion;
use eviction::Caches;
use hub::Hub;
use lists::Lists;
use parts::access::Access;
use parts::acks::Acks;
use parts::declared::{Declared, rules};
use parts::identity::Identity;
use parts::judging::Judging;
use parts::lines::Lines;
use parts::lock::BellLock;
use parts::machine::Machine;
use parts::time::Time;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use tokio_util::sync::CancellationToken;
use tombolo_core::{
    Declaration, Epochs, Incarnation, KeyChange, Kind, Message, Millis, NewTable, Sweep, Table,
    TableId, TooOld,
};
use tombolo_data::{Due, Rules};
use tombolo_store::{ConcurrentStore, Reader};

/// Parts of the node that all its tables use.
#[derive(Clone)]
pub(crate) struct Common {
    pub(crate) mesh: Arc<Mesh>,
    pub(crate) functions: Arc<Functions>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) caches: Arc<Caches>,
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
            lists: Lists::default(),
            running: CancellationToken::new(),
        }
    }
}

/// The state of a table. The core's state machine is behind a lock
/// that is held briefly. The records beside it are read without a lock.
///
/// Lock order: the node machine, a table, a link's queue. None is held over a wait. The waiters'
/// lock is taken last. Wakers are called while neither it nor a table's lock is held.
pub(crate) struct SharedTable {
    identity: Identity,
    common: Common,
    declared: Declared,
    time: Time,
    records: Reader,
    machine: BellLock<Machine>,
    hub: Hub,
    acks: Acks,
    access: Access,
    /// The shapes of the keys and the values that this process has first opened the table with.
    pub(crate) shapes: [OnceLock<Shape>; 2],
    /// The handle by which the caches of the node know the table.
    itself: Weak<SharedTable>,
}

impl SharedTable {
    pub(crate) fn new(
        new: NewTable<'_>,
        table: Table<ConcurrentStore>,
        records: Reader,
        common: Common,
    ) -> Arc<SharedTable> {
        let NewTable { id, name, declaration, epochs, .. } = new;
        let identity = Identity::new(table.me(), &new);
        let used = common.lists.used.entrance(id);
        records.on_use(move || used.enter());
        let leads = Arc::<AtomicBool>::default();
        let access = Access::new(Arc::clone(&leads), &common.running);
        let rules = rules(declaration);
        let machine = Machine::new(id, table, records.clone(), rules, &common.lists, leads);
        Arc::new_cyclic(|itself| SharedTable {
            identity,
            declared: Declared::new(name, declaration, epochs, &common.functions, &records),
            time: Time::new(declaration.is_strict()),
            records,
            machine: BellLock::new(machine, Machine::note_changes),
            hub: Hub::default(),
            acks: Acks::new(common.lists.awaited.entrance(id)),
            access,
            shapes: Default::default(),
            common,
            itself: Weak::clone(itself),
        })
    }

    /// Returns the incarnation of this process.
    #[inline]
    pub(crate) fn me(&self) -> Incarnation {
        self.identity.me()
    }

    #[inline]
    pub(crate) fn id(&self) -> TableId {
        self.identity.id()
    }

    /// Returns the table's name.
    #[inline]
    pub(crate) fn name(&self) -> &str {
        self.identity.name()
    }

    /// Returns the name by which the node machine knows the table. It differs from
    /// [`SharedTable::name`] while a strict table has that name.
    pub(crate) fn declared_name(&self) -> &str {
        self.identity.declared_name()
    }

    pub(crate) fn set_shadowed(&self, is_shadowed: bool) {
        self.identity.set_shadowed(is_shadowed);
    }

    pub(crate) fn epochs(&self) -> Arc<Epochs> {
        self.declared.epochs()
    }

    /// Returns the message that declares this table.
    pub(crate) fn declare(&self) -> Message {
        let declaration = (*self.declaration()).clone();
        Message::Declare { name: self.full_name(), declaration, epochs: (*self.epochs()).clone() }
    }

    /// Returns the name by which nodes identify this table to each other.
    pub(crate) fn full_name(&self) -> String {
        self.identity.full_name()
    }

    #[inline]
    pub(crate) fn kind(&self) -> Kind {
        self.identity.kind()
    }

    /// Returns the receipt of a write of this node.
    #[inline]
    pub(crate) fn receipt(&self, seq: u64) -> Receipt {
        self.identity.receipt(seq)
    }

    #[inline]
    pub(crate) fn mesh(&self) -> &Arc<Mesh> {
        &self.common.mesh
    }

    #[inline]
    pub(crate) fn memory(&self) -> &Arc<Memory> {
        &self.common.memory
    }

    pub(crate) fn declaration(&self) -> Arc<Declaration> {
        self.declared.declaration()
    }

    /// Returns the current rules of transactions.
    #[inline]
    pub(crate) fn rules(&self) -> Rules {
        self.declared.rules()
    }

    /// Returns the current judge of siblings, which applies the table's policy.
    pub(crate) fn judge(&self) -> Arc<Judge> {
        self.declared.judge()
    }

    pub(crate) fn judging(&self) -> &Judging {
        self.declared.judging()
    }

    #[inline]
    pub(crate) fn is_strict(&self) -> bool {
        self.time.is_logged()
    }

    /// Returns the time by which readers see expiries.
    #[inline]
    pub(crate) fn now(&self) -> Millis {
        self.time.logged().unwrap_or_else(now)
    }

    /// Returns the offset of [`SharedTable::now`] and of the stored times from the cluster time.
    #[inline]
    pub(crate) fn clock_offset(&self) -> ClockOffset {
        // Reads of other tables do not pay for loading the rules.
        if self.is_strict() { self.rules().clock_offset } else { ClockOffset::NONE }
    }

    /// See [`RawTable::reloads`](crate::raw::RawTable::reloads).
    pub(crate) fn reloads(&self) -> u64 {
        self.time.reloads()
    }

    #[inline]
    pub(crate) fn records(&self) -> &Reader {
        &self.records
    }

    /// Returns the watchers of the table.
    pub(crate) fn hub(&self) -> &Hub {
        &self.hub
    }

    #[inline]
    pub(crate) fn acks(&self) -> &Acks {
        &self.acks
    }

    #[inline]
    pub(crate) fn access(&self) -> &Access {
        &self.access
    }

    #[inline]
    pub(crate) fn is_writable(&self) -> bool {
        self.access.is_open()
    }

    /// Returns true if the table was dropped, or replaced by another before it was ever open.
    #[inline]
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.access.is_withdrawn()
    }

    #[inline]
    pub(crate) fn congestion(&self) -> &Congestion {
        self.machine.congestion()
    }

    /// Adopts an altered declaration.
    pub(crate) fn adopt(&self, declaration: &Declaration, epochs: Epochs) {
        let mut machine = self.machine.lock();
        machine.table_mut().adopt(declaration, epochs.clone());
        let functions = &self.common.functions;
        self.declared.alter(self.declared_name(), declaration, epochs, functions, &self.records);
        machine.keyspace().adopt(self.rules());
        self.note_if_cache(&mut machine);
    }

    /// Runs a short step on the machine, and wakes the writers whose wait it may have ended.
    pub(crate) fn with<R>(&self, step: impl FnOnce(&mut Table<ConcurrentStore>) -> R) -> R {
        let mut machine = self.machine.lock();
        machine.table_mut().set_wall(self.now());
        let result = step(machine.table_mut());
        machine.follow_peers();
        // Sync chunks and op acknowledgements pass through here, so check for renewals of deleted
        // values (rule 9).
        if self.is_writable() {
            self.write_to(&mut machine, |writer| writer.delete_overtaken());
        }
        self.note_if_cache(&mut machine);
        // A node that ends closes its links. Without peers to wait for, all writes would seem
        // acknowledged.
        let has_moved =
            !self.mesh().has_ended() && self.acks.note_acked(machine.table().acked_by_all());
        drop(machine);
        self.acks.release(has_moved);
        result
    }

    /// Runs a short step on the machine that cannot end the wait of any writer.
    pub(crate) fn peek<R>(&self, step: impl FnOnce(&mut Table<ConcurrentStore>) -> R) -> R {
        step(self.machine.lock().table_mut())
    }

    /// Runs a short step on the machine and the lines of clients that wait for its keys.
    pub(crate) fn watching<R>(
        &self,
        step: impl FnOnce(&mut Table<ConcurrentStore>, &mut Lines) -> R,
    ) -> R {
        let mut machine = self.machine.lock();
        let (table, lines) = machine.watching();
        step(table, lines)
    }

    /// Opens the table for writes.
    pub(crate) fn open(&self) {
        self.access.open();
        self.note_if_cache(&mut self.machine.lock());
    }

    /// Marks the table as dropped, or as replaced by another before it was ever open. No writer
    /// waits for peers any more.
    pub(crate) fn withdraw(&self) {
        self.access.withdraw();
        self.with(|table| {
            let contacts: Vec<Incarnation> = table.contacts().map(|(peer, _)| peer).collect();
            contacts.into_iter().for_each(|peer| table.detach(peer));
        });
    }

    /// Keeps changes in the feed from now on. Returns the number of the last change so far.
    pub(crate) fn watch(&self) -> u64 {
        self.peek(Table::watch)
    }

    /// Returns at most `most` changes after the one with the given number.
    pub(crate) fn changes_since(
        &self,
        number: u64,
        most: usize,
    ) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        self.peek(|table| table.changes_since(number, most))
    }

    /// Waits until the feed has changes that no earlier call has reported.
    pub(crate) async fn changed(&self) {
        self.machine.rung().await;
    }

    /// Does one step of upkeep. Returns true if the current round has more to do.
    pub(crate) fn upkeep(&self, may_sweep: Sweep) -> bool {
        let mut machine = self.machine.lock();
        let has_more = machine.upkeep(steady(), self.now(), may_sweep);
        machine.warn_of_overruns(self.name());
        has_more
    }

    /// Returns the first deadline of a collection, or the first that follows `after`.
    pub(crate) fn next_deadline(&self, after: Option<&Due>) -> Option<Millis> {
        Some(tombolo_data::Records::due(&self.records, after, Millis(u64::MAX), 1).pop()?.0)
    }

    /// Does one step of the upkeep of collections.
    pub(crate) fn clean(&self) -> tombolo_data::Upkeep {
        let mut machine = self.machine.lock();
        if !self.is_withdrawn() {
            machine.list_collections();
        }
        if !self.is_writable() {
            return tombolo_data::Upkeep::default();
        }
        self.write_to(&mut machine, |writer| writer.upkeep())
    }
}
