//! A `Node` with its tables in ordinary maps. The fuzz targets use this file too.

use std::cell::RefCell;
use std::collections::BTreeMap;
use tombolo_core::{
    BTreeStore, Event, Millis, NewTable, Node, NodeId, Settings, Table, TableHost, TableId,
    TableLimits,
};

pub const NOW: Millis = Millis(1_000);

#[derive(Default)]
pub struct Memory {
    /// The tables that were made, by name.
    pub made: Vec<String>,
    pub tables: RefCell<BTreeMap<TableId, Table<BTreeStore>>>,
}

impl TableHost for Memory {
    type Store = BTreeStore;

    fn create(&mut self, new: NewTable<'_>) {
        let store = BTreeStore::default();
        let limits = TableLimits::default();
        let table = Table::new(me().incarnation(), store, limits, new.config, new.history.clone());
        assert!(self.tables.get_mut().insert(new.id, table).is_none(), "made twice");
        self.made.push(new.name.into());
    }

    fn remove(&mut self, id: TableId) {
        assert!(self.tables.get_mut().remove(&id).is_some(), "it was made");
    }

    fn take_dirty(&mut self) -> Vec<TableId> {
        self.tables.get_mut().keys().copied().collect()
    }

    fn with<R>(&self, id: TableId, step: impl FnOnce(&mut Table<BTreeStore>) -> R) -> R {
        step(self.tables.borrow_mut().get_mut(&id).expect("the node made the table"))
    }
}

pub fn me() -> NodeId {
    NodeId { name: "me".into(), started: 1 }
}

pub fn peer() -> NodeId {
    NodeId { name: "peer".into(), started: 1 }
}

/// A node with a link to the peer.
pub fn linked() -> Node<Memory> {
    let mut node = Node::new(Settings::new(me(), "me:1".into()), Memory::default(), NOW);
    node.handle(NOW, Event::Linked { peer: peer(), site: String::new(), nodes: Vec::new() });
    node
}
