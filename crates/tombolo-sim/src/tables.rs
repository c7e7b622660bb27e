//! The tables of a simulated process.
//!
//! In production each table has a lock, and the core reaches it through a trait. [`SimTables`]
//! implements that trait with one thread. To simulate other threads, a client's write can be
//! *planned* to run between two accesses of the core, where it could get the lock in production.
//!
//! Writes go through the production writer. Their ops collect in an outbox, and `writing.rs` sends
//! them.

use crate::leases::TableReading;
use crate::oracle::Cause;
use crate::store::SimStore;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use tombolo_core::{
    ConfigHistory, Dot, Evict, Incarnation, LeaseId, MemoryUse, Millis, NewTable, OpRef, OwnerDown,
    Store, Table, TableConfig, TableHost, TableId, TableLimits, Timestamp, VersionVector,
    WriteMeta,
};
use tombolo_data::{Aspect, Keyspace, MemoryPressure, Outbox, Subject, TableRules, Writer};
use tombolo_store::Reader;

/// The bytes of a record in the production store, besides its key and value.
const RECORD_HEADER_BYTES: usize = 36;

/// A table of the production core.
pub type SimTable = Table<SimStore>;

/// The production writer of a table.
pub(crate) type SimWriter<'w> = Writer<'w, 'w, SimStore>;

/// A completed local write, with all fields of its op.
#[derive(Clone, Debug)]
pub(crate) struct RecordedWrite {
    pub(crate) table: TableId,
    pub(crate) key: Box<[u8]>,
    /// The value, or `None` for a delete.
    pub(crate) value: Option<Box<[u8]>>,
    pub(crate) expires: Option<Millis>,
    pub(crate) dot: Dot,
    pub(crate) timestamp: Timestamp,
    pub(crate) meta: WriteMeta,
    pub(crate) replaces: Vec<Dot>,
    pub(crate) cause: Cause,
    /// The process that sent the request to the leader.
    pub(crate) requester: Option<Incarnation>,
}

impl RecordedWrite {
    /// Returns the process that must own the record: the one whose client requested the write. A
    /// resolution or an override repeats an earlier value, and the core chooses its owner.
    pub(crate) fn owner(&self) -> Incarnation {
        // A grant or a term belongs to its lease, whoever writes it.
        let keeper = self.meta.owner.filter(|owner| LeaseId::of_keeper(*owner).is_some());
        match (keeper.or(self.requester), self.cause) {
            (Some(requester), _) => requester,
            (None, Cause::Client) => self.dot.origin,
            (None, _) => self.meta.owner.unwrap_or(self.dot.origin),
        }
    }
}

/// A packet of ops that a writer has sent.
pub(crate) struct SentPacket {
    pub(crate) table: TableId,
    pub(crate) packet: Rc<[u8]>,
    pub(crate) ops: Vec<RecordedWrite>,
    pub(crate) is_batch: bool,
    /// `seen` of the writer before the write, if it was the leader.
    pub(crate) leader_had: Option<VersionVector>,
}

/// An outbox that keeps the packets for the simulated network. Each commit gets a packet of its
/// own, so that faults can come between any two commits.
struct PacketOutbox {
    table: TableId,
    encoder: tombolo_wire::OpsEncoder,
    ops: Vec<RecordedWrite>,
    sent: Vec<SentPacket>,
    leader_had: Option<VersionVector>,
}

impl Outbox for PacketOutbox {
    fn add(&mut self, op: &OpRef<'_>) {
        self.encoder.add(op);
        self.ops.push(RecordedWrite {
            table: self.table,
            key: op.key.into(),
            value: op.entry.value.map(Box::from),
            expires: op.entry.expires,
            dot: op.entry.dot,
            timestamp: op.entry.timestamp,
            meta: op.entry.meta,
            replaces: op.replaces.to_vec(),
            cause: Cause::Client,
            requester: None,
        });
    }

    fn send(&mut self, seq: u64, is_batch: bool) {
        assert_eq!(self.ops.last().map(|op| op.dot.seq), Some(seq), "a packet names its last op");
        self.encoder.end_commit(is_batch);
        let packet = self.encoder.finish().into();
        let ops = std::mem::take(&mut self.ops);
        let leader_had = self.leader_had.clone();
        self.sent.push(SentPacket { table: self.table, packet, ops, is_batch, leader_had });
    }
}

/// A write that a client is about to make.
#[derive(Clone, Debug)]
pub struct PlannedWrite {
    /// The table.
    pub table: TableId,
    /// The key.
    pub key: Box<[u8]>,
    /// The value, or `None` for a delete.
    pub value: Option<Box<[u8]>>,
    /// Expiry time of the value.
    pub expires: Option<Millis>,
}

impl PlannedWrite {
    /// Makes the write, unless the table refuses it. A real node would then wait, or forward the
    /// write to the leader.
    pub(crate) fn put(&self, writer: &mut SimWriter<'_>) {
        let strings = [(&*self.key, self.value.as_deref())].into_iter();
        let _ = writer.put(strings, self.expires).expect("the write is small");
    }
}

/// One table of a process.
struct HostedTable {
    table: SimTable,
    keyspace: Keyspace,
    reader: Reader,
}

impl HostedTable {
    /// Returns the memory of the table's records. A real node measures its heap, which includes the
    /// tombstones of strings. [`Reader::bytes`] leaves those out, so they are added here.
    fn bytes(&self) -> usize {
        let mut bytes = self.reader.bytes();
        if self.table.tombstones() > 0 {
            self.table.store().walk_all(&mut |key, entry| {
                let is_string_tombstone =
                    entry.value.is_none() && matches!(Subject::of(key).aspect, Aspect::String);
                bytes += if is_string_tombstone { RECORD_HEADER_BYTES + key.len() } else { 0 };
            });
        }
        bytes
    }
}

/// The tables of one process. The node accesses them through [`TableHost`].
pub struct SimTables {
    me: Incarnation,
    limits: TableLimits,
    scans_production_store: bool,
    tables: RefCell<BTreeMap<TableId, HostedTable>>,
    configs: RefCell<BTreeMap<TableId, (TableConfig, ConfigHistory)>>,
    /// The tables that were created since the last call of [`take_made`](Self::take_made).
    made: RefCell<Vec<TableId>>,
    /// The cluster time that the node currently uses.
    wall: Cell<Millis>,
    /// The memory pressure on the process.
    pub(crate) pressure: Cell<MemoryPressure>,
    /// The memory limit that syncs must respect, in bytes.
    pub(crate) limit: Cell<Option<u64>>,
    /// Writes of client threads that take a table's lock between two steps of the node, each with
    /// the number of steps to wait.
    planned: RefCell<VecDeque<(usize, PlannedWrite)>>,
    done: RefCell<Vec<SentPacket>>,
    /// The states of a table with leases just before each write of the present step. A write may
    /// free memory by freeing a lease that a sync has stored earlier in the same step, so that no
    /// reading between two steps has the lease.
    pub(crate) before_writes: RefCell<Vec<TableReading>>,
}

impl SimTables {
    /// Returns an empty set of tables. `scans_production_store` is as in [`Config`](crate::Config).
    pub fn new(me: Incarnation, limits: TableLimits, scans_production_store: bool) -> SimTables {
        SimTables {
            me,
            limits,
            scans_production_store,
            tables: RefCell::default(),
            configs: RefCell::default(),
            made: RefCell::default(),
            wall: Cell::default(),
            pressure: Cell::default(),
            limit: Cell::default(),
            planned: RefCell::default(),
            done: RefCell::default(),
            before_writes: RefCell::default(),
        }
    }

    /// Calls `visit` with a table, if it exists.
    pub fn with_table<R>(&self, id: TableId, visit: impl FnOnce(&mut SimTable) -> R) -> Option<R> {
        let mut tables = self.tables.borrow_mut();
        let table = &mut tables.get_mut(&id)?.table;
        table.set_wall(self.wall.get());
        Some(visit(table))
    }

    /// Calls `work` with the writer of a table, if it exists. Also returns the packets to send.
    pub(crate) fn write<R>(
        &self,
        id: TableId,
        work: impl FnOnce(&mut SimWriter<'_>) -> R,
    ) -> Option<(R, Vec<SentPacket>)> {
        let mut tables = self.tables.borrow_mut();
        let HostedTable { table, keyspace, reader } = tables.get_mut(&id)?;
        let now = self.wall.get();
        table.set_wall(now);
        if table.has_leases() {
            self.before_writes.borrow_mut().push(TableReading::of(table));
        }
        let encoder = tombolo_wire::OpsEncoder::new(id);
        let leader_had = table.leads().then(|| table.seen());
        let mut outbox =
            PacketOutbox { table: id, encoder, ops: Vec::new(), sent: Vec::new(), leader_had };
        let result = work(&mut Writer {
            table,
            keyspace,
            records: reader,
            neighbours: &(),
            outbox: &mut outbox,
            now,
            pressure: self.pressure.get(),
            memory_limit: usize::MAX,
            has_stalled: false,
        });
        assert!(outbox.ops.is_empty(), "every op is sent before the lock is released");
        Some((result, outbox.sent))
    }

    /// Returns the handle by which a table is read without its lock.
    pub(crate) fn reader(&self, id: TableId) -> Option<Reader> {
        Some(self.tables.borrow().get(&id)?.reader.clone())
    }

    /// Returns the cluster time that the node used last.
    pub fn wall(&self) -> Millis {
        self.wall.get()
    }

    /// Sets the cluster time that the node uses.
    pub fn set_wall(&self, wall: Millis) {
        self.wall.set(wall);
    }

    /// Returns the config of a table.
    pub fn config_of(&self, id: TableId) -> Option<TableConfig> {
        self.configs.borrow().get(&id).map(|(table_config, _)| table_config.clone())
    }

    /// Returns the tables that were created since the last call, with their configs.
    pub fn take_made(&self) -> Vec<(TableId, TableConfig, ConfigHistory)> {
        let configs = self.configs.borrow();
        let made = self.made.take().into_iter();
        made.map(|id| (id, configs[&id].0.clone(), configs[&id].1.clone())).collect()
    }

    /// Tests if a table hides the records of owners that are down.
    pub fn hides(&self, id: TableId) -> bool {
        let configs = self.configs.borrow();
        configs.get(&id).is_some_and(|(now, _)| now.owner_down == OwnerDown::Hide)
    }

    /// Returns the config version of a table on this process.
    pub fn config_version(&self, id: TableId) -> Option<u8> {
        self.configs.borrow().get(&id).map(|(_, history)| history.current())
    }

    /// Applies an alteration to a table.
    pub fn adopt(&self, id: TableId, table_config: &TableConfig, history: &ConfigHistory) {
        self.write(id, |writer| {
            writer.table.adopt(table_config, history.clone());
            writer.keyspace.set_rules(TableRules::of(table_config));
        });
        self.configs.borrow_mut().insert(id, (table_config.clone(), history.clone()));
    }

    /// Returns the existing tables.
    pub fn ids(&self) -> Vec<TableId> {
        self.tables.borrow().keys().copied().collect()
    }

    /// Schedules a write for the time after the next `after_steps` steps of the node.
    pub fn plan(&self, after_steps: usize, wanted: PlannedWrite) {
        self.planned.borrow_mut().push_back((after_steps, wanted));
    }

    /// Returns the scheduled writes that were made, and cancels the others.
    pub(crate) fn take_done(&self) -> Vec<SentPacket> {
        self.planned.borrow_mut().clear();
        self.done.take()
    }

    fn run_planned(&self, id: TableId) {
        let mut planned = self.planned.borrow_mut();
        let Some((steps, wanted)) = planned.front_mut() else {
            return;
        };
        if *steps > 0 {
            *steps -= 1;
        } else if wanted.table == id {
            let done = self.write(id, |writer| wanted.put(writer));
            self.done.borrow_mut().extend(done.into_iter().flat_map(|((), sent)| sent));
            planned.pop_front();
        }
    }
}

impl TableHost for SimTables {
    type Store = SimStore;

    fn create(&mut self, new: NewTable<'_>) {
        let NewTable { id, config: table_config, history, .. } = new;
        let (store, reader) = SimStore::open(self.scans_production_store);
        reader.set_tracks_usage(table_config.evict != Evict::NoEviction);
        let table = Table::new(self.me, store, self.limits, table_config, history.clone());
        let keyspace = Keyspace::new(TableRules::of(table_config));
        self.configs.borrow_mut().insert(id, (table_config.clone(), history.clone()));
        self.made.borrow_mut().push(id);
        let before = self.tables.borrow_mut().insert(id, HostedTable { table, keyspace, reader });
        assert!(before.is_none(), "a table was made twice");
    }

    fn remove(&mut self, id: TableId) {
        self.tables.borrow_mut().remove(&id);
        self.configs.borrow_mut().remove(&id);
        self.made.borrow_mut().retain(|made| *made != id);
    }

    fn memory(&self) -> Option<MemoryUse> {
        let limit = self.limit.get()?;
        let used = self.tables.borrow().values().map(|it| it.bytes() as u64).sum();
        Some(MemoryUse { used, limit })
    }

    fn evictable(&self, id: TableId) -> u64 {
        self.write(id, |writer| writer.evictable() as u64).map_or(0, |(bytes, _)| bytes)
    }

    fn take_dirty(&mut self) -> Vec<TableId> {
        let tables = self.tables.get_mut().iter_mut();
        tables.filter_map(|(id, hosted)| hosted.table.take_dirty().then_some(*id)).collect()
    }

    fn with<R>(&self, id: TableId, step: impl FnOnce(&mut SimTable) -> R) -> R {
        self.run_planned(id);
        self.with_table(id, step).expect("the node speaks of tables that it made")
    }
}
