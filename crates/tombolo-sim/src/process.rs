//! A process: a node of the shipping core, with its tables and its clock.

use crate::oracle::{Cause, Op, Truth};
use crate::requests::UnansweredRequest;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tombolo_core::{
    Change, Declaration, Dot, Epochs, Incarnation, Limits, Mark, Met, Millis, NewTable, Node,
    NodeId, OwnerDown, Remembered, Request, Stamp, Store, Table, TableId, Tables, VersionVector,
    Written,
};

/// A completed local write, with all fields of its op.
#[derive(Clone, Debug)]
pub struct DoneWrite {
    /// The table.
    pub table: TableId,
    /// The key.
    pub key: Box<[u8]>,
    /// The value, or `None` for a delete.
    pub value: Option<Box<[u8]>>,
    /// Expiry time of the value.
    pub expires: Option<Millis>,
    /// The unique id of the write.
    pub dot: Dot,
    /// The stamp of the write.
    pub stamp: Stamp,
    /// Properties of the write: epoch, owner, original, and the outcome flag.
    pub mark: Mark,
    /// The dots that the write replaces.
    pub replaces: Vec<Dot>,
    /// The reason for the write.
    pub cause: Cause,
    /// The request that the write executes.
    pub request: Option<Remembered>,
    /// The process that sent the request to the leader.
    pub asker: Option<Incarnation>,
}

impl DoneWrite {
    /// Builds the record of a write from its arguments and the table's result.
    pub fn of(
        table: TableId,
        key: &[u8],
        value: Option<&[u8]>,
        written: &Written<'_>,
        cause: Cause,
    ) -> DoneWrite {
        DoneWrite {
            table,
            key: key.into(),
            value: value.map(Box::from),
            expires: written.expires,
            dot: written.dot,
            stamp: written.stamp,
            mark: written.mark,
            replaces: written.replaces.to_vec(),
            cause,
            request: None,
            asker: None,
        }
    }

    /// Returns the process that must own the record: the one that asked for the write. An
    /// outcome or an island's value repeats an earlier value, and the core chooses its owner.
    pub fn owner(&self) -> Incarnation {
        match (self.asker, self.cause) {
            (Some(asker), _) => asker,
            (None, Cause::Client) => self.dot.origin,
            (None, _) => self.mark.owner.unwrap_or(self.dot.origin),
        }
    }
}

/// A write that a client is about to make.
#[derive(Clone, Debug)]
pub struct WantedWrite {
    /// The table.
    pub table: TableId,
    /// The key.
    pub key: Box<[u8]>,
    /// The value, or `None` for a delete.
    pub value: Option<Box<[u8]>>,
    /// Expiry time of the value.
    pub expires: Option<Millis>,
}

impl WantedWrite {
    /// Returns the change to make in the table.
    fn change(&self) -> Change<'_> {
        match &self.value {
            Some(value) => Change::Put { value, expires: self.expires, owner: None },
            None => Change::Delete,
        }
    }
}

/// The tables of one process. The node accesses them through [`Tables`](tombolo_core::Tables).
pub struct SimTables<S> {
    me: Incarnation,
    limits: Limits,
    tables: RefCell<BTreeMap<TableId, Table<S>>>,
    declared: RefCell<BTreeMap<TableId, (Declaration, Epochs)>>,
    /// The tables that were created since the last call of [`take_made`](Self::take_made).
    made: RefCell<Vec<TableId>>,
    /// The cluster time that the node currently uses.
    wall: Cell<Millis>,
    /// Writes of client threads that take a table's lock between two steps of the node: number of
    /// steps to wait, time, and write.
    planned: RefCell<VecDeque<(usize, Millis, WantedWrite)>>,
    done: RefCell<Vec<DoneWrite>>,
    steps: Cell<u64>,
}

impl<S: Store + Default> SimTables<S> {
    /// Returns an empty set of tables.
    pub fn new(me: Incarnation, limits: Limits) -> SimTables<S> {
        SimTables {
            me,
            limits,
            tables: RefCell::default(),
            declared: RefCell::default(),
            made: RefCell::default(),
            wall: Cell::default(),
            planned: RefCell::default(),
            done: RefCell::default(),
            steps: Cell::new(0),
        }
    }

    /// Calls `look` with a table, if it exists.
    pub fn look<R>(&self, id: TableId, look: impl FnOnce(&mut Table<S>) -> R) -> Option<R> {
        let mut tables = self.tables.borrow_mut();
        let table = tables.get_mut(&id)?;
        table.set_wall(self.wall.get());
        Some(look(table))
    }

    /// Returns the cluster time that the node used last.
    pub fn wall(&self) -> Millis {
        self.wall.get()
    }

    /// Sets the cluster time that the node uses.
    pub fn set_wall(&self, wall: Millis) {
        self.wall.set(wall);
    }

    /// Returns the declaration of a table.
    pub fn declared(&self, id: TableId) -> Option<Declaration> {
        self.declared.borrow().get(&id).map(|(declaration, _)| declaration.clone())
    }

    /// Returns the tables that were created since the last call, with their declarations.
    pub fn take_made(&self) -> Vec<(TableId, Declaration, Epochs)> {
        let declared = self.declared.borrow();
        let made = self.made.take().into_iter();
        made.map(|id| (id, declared[&id].0.clone(), declared[&id].1.clone())).collect()
    }

    /// Tests if a table hides the records of owners that are down.
    pub fn hides(&self, id: TableId) -> bool {
        let declared = self.declared.borrow();
        declared.get(&id).is_some_and(|(now, _)| now.owner_down == OwnerDown::Hide)
    }

    /// Returns the number of alterations of a table that this process knows of.
    pub fn epoch(&self, id: TableId) -> Option<u8> {
        self.declared.borrow().get(&id).map(|(_, epochs)| epochs.current())
    }

    /// Applies an alteration to a table.
    pub fn adopt(&self, id: TableId, declaration: &Declaration, epochs: &Epochs) {
        self.look(id, |table| table.adopt(declaration, epochs.clone()));
        self.declared.borrow_mut().insert(id, (declaration.clone(), epochs.clone()));
    }

    /// Returns the existing tables.
    pub fn ids(&self) -> Vec<TableId> {
        self.tables.borrow().keys().copied().collect()
    }

    /// Makes a write.
    pub fn write(&self, now: Millis, wanted: &WantedWrite) -> Option<DoneWrite> {
        self.look(wanted.table, |table| do_write(table, now, wanted)).flatten()
    }

    /// Makes several writes of one table as a batch.
    pub fn write_batch(
        &self,
        now: Millis,
        table: TableId,
        wanted: &[WantedWrite],
    ) -> Vec<DoneWrite> {
        let mut done = Vec::new();
        self.look(table, |t| {
            // A paused table accepts no writes. A real client would wait.
            if t.is_paused() {
                return;
            }
            let changes = wanted.iter().map(|wanted| (&*wanted.key, wanted.change()));
            t.write_batch(now, changes, |number, written| {
                let WantedWrite { key, value, .. } = &wanted[number];
                let value = value.as_deref();
                done.push(DoneWrite::of(table, key, value, written, Cause::Client));
            });
        });
        done
    }

    /// Schedules a write for the time after the next `after_steps` steps of the node.
    pub fn plan(&self, after_steps: usize, now: Millis, wanted: WantedWrite) {
        self.planned.borrow_mut().push_back((after_steps, now, wanted));
    }

    /// Returns the scheduled writes that were made, and cancels the others.
    pub fn take_done(&self) -> Vec<DoneWrite> {
        self.planned.borrow_mut().clear();
        self.done.take()
    }

    fn run_planned(&self, id: TableId, table: &mut Table<S>) {
        let mut planned = self.planned.borrow_mut();
        let Some((steps, now, wanted)) = planned.front_mut() else {
            return;
        };
        if *steps > 0 {
            *steps -= 1;
        } else if wanted.table == id {
            let done = do_write(table, *now, wanted);
            self.done.borrow_mut().extend(done);
            planned.pop_front();
        }
    }
}

fn do_write<S: Store>(
    table: &mut Table<S>,
    now: Millis,
    wanted: &WantedWrite,
) -> Option<DoneWrite> {
    if table.is_paused() {
        return None;
    }
    let written = table.write(now, &wanted.key, wanted.change())?;
    let value = wanted.value.as_deref();
    Some(DoneWrite::of(wanted.table, &wanted.key, value, &written, Cause::Client))
}

impl<S: Store + Default> Tables for SimTables<S> {
    type Store = S;

    fn create(&mut self, new: NewTable<'_>) {
        let NewTable { id, declaration, epochs, .. } = new;
        let table = Table::new(self.me, S::default(), self.limits, declaration, epochs.clone());
        self.declared.borrow_mut().insert(id, (declaration.clone(), epochs.clone()));
        self.made.borrow_mut().push(id);
        let before = self.tables.borrow_mut().insert(id, table);
        assert!(before.is_none(), "a table was made twice");
    }

    fn remove(&mut self, id: TableId) {
        self.tables.borrow_mut().remove(&id);
        self.declared.borrow_mut().remove(&id);
        self.made.borrow_mut().retain(|made| *made != id);
    }

    fn take_stirred(&mut self) -> Vec<TableId> {
        let tables = self.tables.get_mut().iter_mut();
        tables.filter_map(|(id, table)| table.take_stirred().then_some(*id)).collect()
    }

    fn with<R>(&self, id: TableId, step: impl FnOnce(&mut Table<S>) -> R) -> R {
        self.steps.set(self.steps.get() + 1);
        let mut tables = self.tables.borrow_mut();
        let table = tables.get_mut(&id).expect("the node speaks of tables that it made");
        table.set_wall(self.wall.get());
        self.run_planned(id, table);
        step(table)
    }
}

/// Contents of a table when it was paused.
#[derive(Clone, Debug)]
pub struct PausedState {
    pub(crate) seen: VersionVector,
    /// The live dots in order, each with true for a value and false for a tombstone.
    pub(crate) live: Vec<(Dot, bool)>,
}

/// A process of a node.
pub struct Process<S> {
    /// Number of the node.
    pub slot: usize,
    /// Full node id.
    pub id: NodeId,
    /// Short form of the node id.
    pub incarnation: Incarnation,
    /// The node machine of the production core.
    pub node: Node<SimTables<S>>,
    /// True while the process runs. The memory of an ended process stays readable for the checks.
    pub alive: bool,
    /// The tables that are open for writes.
    pub writable: BTreeSet<TableId>,
    /// The recipients of each table's ops, as process numbers.
    pub fan_out: BTreeSet<(TableId, usize)>,
    /// The simulator's own record of each table.
    pub truth: BTreeMap<TableId, Truth>,
    /// True after discovery has returned addresses.
    pub discovered: bool,
    /// The outcome of the last dial to each node.
    pub met: BTreeMap<usize, Met>,
    /// True once the process has joined a cluster or begun one.
    pub joined: bool,
    /// Linked peers that had joined when the link came up, with the tables that they had open.
    pub joined_peers: BTreeMap<usize, BTreeSet<TableId>>,
    /// True once the process has learned that a newer process has its name.
    pub superseded: bool,
    /// True if one of the process's tables may be held apart from a peer.
    pub may_hold: bool,
    /// The dropped tables that the process once had.
    pub dropped: BTreeSet<TableId>,
    /// The paused tables, with their contents at the beginning of the pause.
    pub paused: BTreeMap<TableId, PausedState>,
    /// The peers that were asked to fill a part of a table, as process numbers.
    pub fills: BTreeSet<(TableId, usize)>,
    /// Requests for atomic operations that a thread of the process will execute.
    pub to_serve: Vec<(TableId, Incarnation, Request)>,
    /// Executed requests that this leader has not answered.
    pub serving: Vec<UnansweredRequest>,
}

impl<S: Store + Default> Process<S> {
    /// Calls `look` with a table, if it exists.
    pub fn look<R>(&self, id: TableId, look: impl FnOnce(&mut Table<S>) -> R) -> Option<R> {
        self.node.tables().look(id, look)
    }

    /// Returns the sequence number up to which `seen` covers `origin`.
    pub fn seen_of(&self, table: TableId, origin: Incarnation) -> u64 {
        self.look(table, |t| t.seen_of(origin)).unwrap_or(0)
    }

    /// Tests if `seen` covers `dot`, or the dot arrived beyond a gap. Always true if the process
    /// has dropped the table.
    pub fn has(&self, table: TableId, dot: Dot) -> bool {
        dot.seq <= self.seen_of(table, dot.origin)
            || self.dropped.contains(&table)
            || self.truth.get(&table).is_some_and(|truth| truth.applied.contains(&dot))
    }

    /// Tests if an event is live on this process.
    pub fn holds(&self, table: TableId, op: &Op) -> bool {
        let mut live = false;
        self.look(table, |t| {
            t.store().entries(&op.key, &mut |entry| live |= entry.dot == op.dot);
        });
        live
    }
}
