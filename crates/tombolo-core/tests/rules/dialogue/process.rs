//! One process of a dialogue: a node, its tables, and the state that its driver would keep.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{
    BTreeStore, Change, Entry, ExclusiveWrite, Incarnation, LocalWrite, Millis, NewTable, Node,
    NodeId, OpRef, Resolution, ResolvableKey, Settings, Table, TableHost, TableId, TableLimits,
};

/// An owned copy of an op, for the queues between the nodes.
#[derive(Clone, Debug)]
pub struct Op {
    pub key: Vec<u8>,
    pub entry: Entry,
    pub replaces: Vec<tombolo_core::Dot>,
}

impl Op {
    fn of(key: &[u8], written: &LocalWrite<'_>, value: Option<&[u8]>) -> Op {
        let entry = Entry {
            dot: written.dot,
            timestamp: written.timestamp,
            meta: written.meta,
            expires: written.expires,
            value: value.map(Into::into),
        };
        Op { key: key.into(), entry, replaces: written.replaces.to_vec() }
    }

    pub fn as_ref(&self) -> OpRef<'_> {
        let key = &self.key;
        let entry = self.entry.as_ref();
        let replaces = &self.replaces;
        OpRef { key, entry, replaces, after: &[], request: None }
    }
}

/// The tables of one process.
pub struct Memory {
    me: Incarnation,
    /// The limits of the tables that are created from now on.
    limits: Cell<TableLimits>,
    tables: RefCell<BTreeMap<TableId, Table<BTreeStore>>>,
}

impl TableHost for Memory {
    type Store = BTreeStore;

    fn create(&mut self, new: NewTable<'_>) {
        let store = BTreeStore::default();
        let limits = self.limits.get();
        let table = Table::new(self.me, store, limits, new.config, new.history.clone());
        self.tables.get_mut().insert(new.id, table);
    }

    fn remove(&mut self, id: TableId) {
        self.tables.get_mut().remove(&id);
    }

    fn take_dirty(&mut self) -> Vec<TableId> {
        let tables = self.tables.get_mut().iter_mut();
        tables.filter_map(|(id, table)| table.take_dirty().then_some(*id)).collect()
    }

    fn with<R>(&self, id: TableId, step: impl FnOnce(&mut Table<BTreeStore>) -> R) -> R {
        step(self.tables.borrow_mut().get_mut(&id).expect("the node made the table"))
    }
}

/// The state that the transcript shows whenever it has changed, although no message carries it.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Watched {
    /// The last write of the node that all links acknowledged.
    pub acked: u64,
    pub tombstones: usize,
}

/// One process.
pub struct Process {
    pub id: NodeId,
    pub node: Node<Memory>,
    pub writable: BTreeSet<TableId>,
    /// The attached peers of each table, which get its ops.
    pub fan_out: BTreeSet<(TableId, Incarnation)>,
    /// The addresses that are being dialled.
    pub dialling: BTreeSet<String>,
    /// By how many milliseconds its wall clock is ahead.
    pub ahead: u64,
    watched: BTreeMap<TableId, Watched>,
}

impl Process {
    pub fn new(id: NodeId, now: Millis) -> Process {
        let memory =
            Memory { me: id.incarnation(), limits: Cell::default(), tables: RefCell::default() };
        let settings = Settings::new(id.clone(), id.name.clone());
        Process {
            id,
            node: Node::new(settings, memory, now),
            writable: BTreeSet::new(),
            fan_out: BTreeSet::new(),
            dialling: BTreeSet::new(),
            ahead: 0,
            watched: BTreeMap::new(),
        }
    }

    pub fn with<R>(&self, id: TableId, step: impl FnOnce(&mut Table<BTreeStore>) -> R) -> R {
        self.node.tables().with(id, step)
    }

    /// Makes the tables that are created later apply each chunk of a sync as it arrives, instead of
    /// buffering the response.
    pub fn make_stepwise(&self) {
        self.node.tables().limits.set(TableLimits { one_step_bytes: 0, ..TableLimits::default() });
    }

    /// Makes the tables that are created later send one record in each chunk of a sync.
    pub fn make_chunks_small(&self) {
        self.node.tables().limits.set(TableLimits { chunk_bytes: 1, ..TableLimits::default() });
    }

    /// Returns the ids of this process's tables.
    pub fn tables(&self) -> Vec<TableId> {
        self.node.tables().tables.borrow().keys().copied().collect()
    }

    /// The table that writes go to. A dialogue uses one table at a time.
    pub fn table(&self) -> TableId {
        *self.tables().first().expect("a table was declared before it is written")
    }

    /// Writes the table. `None` if there was nothing to delete.
    pub fn write(&self, now: Millis, key: &str, value: Option<(&str, Option<u64>)>) -> Option<Op> {
        let now = self.time(now);
        let expires = value.and_then(|(_, span)| span).map(|span| now.plus(span));
        let change = match value {
            Some((value, _)) => Change::Put { value: value.as_bytes(), expires, owner: None },
            None => Change::Delete,
        };
        self.with(self.table(), |table| {
            let written = table.write(now, key.as_bytes(), change)?;
            Some(Op::of(key.as_bytes(), &written, value.map(|(value, _)| value.as_bytes())))
        })
    }

    /// Resolves siblings by the newest one.
    pub fn resolve(&self, now: Millis, table: TableId, resolvable: &ResolvableKey) -> Option<Op> {
        let newest = resolvable.siblings.last()?;
        let value = newest.value.as_deref()?;
        self.with(table, |table| {
            let resolved = Resolution::Value { value, expires: newest.expires };
            let written = table.resolve(self.time(now), resolvable, resolved)?;
            Some(Op::of(&resolvable.key, &written, Some(value)))
        })
    }

    /// Overrides the other side's exclusive writes to a key with this node's value.
    pub fn override_writes(
        &self,
        now: Millis,
        table: TableId,
        exclusive: &ExclusiveWrite,
    ) -> Option<Op> {
        self.with(table, |table| {
            let now = self.time(now);
            let (written, shown) = table.override_writes(now, &exclusive.key, &exclusive.writes)?;
            let value = shown.as_ref().and_then(|entry| entry.value.as_deref());
            Some(Op::of(&exclusive.key, &written, value))
        })
    }

    /// The cluster time of this process.
    fn time(&self, now: Millis) -> Millis {
        self.node.clock().time(now)
    }

    /// Sets the cluster time of every table.
    pub fn set_wall(&self, now: Millis) {
        for id in self.tables() {
            self.with(id, |table| table.set_wall(self.time(now)));
        }
    }

    /// Returns the changes since the last call: table, state before, state now.
    pub fn changes(&mut self) -> Vec<(TableId, Watched, Watched)> {
        let mut changes = Vec::new();
        for id in self.tables() {
            let is = self.with(id, |table| Watched {
                acked: table.acked_by_all(),
                tombstones: table.tombstones(),
            });
            let was = self.watched.insert(id, is).unwrap_or_default();
            if was != is {
                changes.push((id, was, is));
            }
        }
        changes
    }
}
