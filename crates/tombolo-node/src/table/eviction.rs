//! Eviction across the tables of a node, and the sharing of key usage between nodes.
//!
//! All tables share one memory limit, so the best key to evict may be in another table. For
//! example, a write to `pages` may choose an idle key of `thumbnails`. The writer holds only the
//! lock of `pages`, and samples the other tables through their lock-free readers
//! ([`NeighbourTables`]). It deletes the chosen keys after it has released its own lock
//! ([`EvictableTables::evict_displaced`]).
//!
//! An eviction is a delete, which reaches every node. So a key that is read only on node B must not
//! look idle to node A, and the nodes [report](RawTable::report_uses) to each other which keys were
//! used.

use super::state::LockedState;
use super::{RawTable, TableState};
use crate::timeouts::EVICTION_LOCK_TIMEOUT;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tombolo_core::{Evict, TableId};
use tombolo_data::{NeighbourTables, Records, Victim};

/// The tables in which this node may evict keys now: they have an eviction policy, and this node
/// may write to them.
///
/// Lock order: this lock may be taken while a table's lock is held.
#[derive(Default)]
pub(crate) struct EvictableTables(RwLock<BTreeMap<TableId, Weak<TableState>>>);

impl EvictableTables {
    /// Evicts about `bytes` bytes, from any of the tables. Returns false if there is no such table.
    pub(crate) fn evict(&self, bytes: usize) -> bool {
        let first = self.0.read().values().find_map(RawTable::upgrade);
        first.inspect(|table| table.with_writer(|writer| writer.evict(bytes))).is_some()
    }

    /// Evicts the keys that a write has chosen in other tables than its own, to free memory. If
    /// such a table stays locked for too long, its keys are skipped. Waiting could deadlock,
    /// because this thread itself may hold that lock.
    #[cold]
    pub(crate) fn evict_displaced(&self, displaced: Vec<(TableId, Victim)>) {
        let mut victims: BTreeMap<TableId, Vec<Victim>> = BTreeMap::new();
        displaced.into_iter().for_each(|(id, victim)| victims.entry(id).or_default().push(victim));
        for (id, victims) in victims {
            let Some(table) = self.0.read().get(&id).and_then(RawTable::upgrade) else { continue };
            let Some(mut locked) = table.state.locked.try_lock_for(EVICTION_LOCK_TIMEOUT) else {
                continue;
            };
            table.write_to(&mut locked, |writer| writer.evict_victims(&victims));
        }
    }
}

impl NeighbourTables for RawTable {
    fn for_each(&self, visit: &mut dyn FnMut(TableId, Evict, &dyn Records)) {
        let evictable_tables = self.state.resources.evictable_tables.0.read();
        for table in evictable_tables
            .values()
            .filter_map(RawTable::upgrade)
            .filter(|it| it.id() != self.id())
        {
            visit(table.id(), table.rules().evict, &table.state.records);
        }
    }
}

impl RawTable {
    /// Keeps the table listed in the [`EvictableTables`] exactly while this node may evict its
    /// keys. For example, an `ordered` table is added when this node becomes its leader, and
    /// removed when another node takes over.
    pub(crate) fn update_evictable(&self, locked: &mut LockedState) {
        let Some(is_evictable) = locked.update_evictable(self.is_writable()) else { return };
        match is_evictable {
            true => self
                .state
                .resources
                .evictable_tables
                .0
                .write()
                .insert(self.id(), Arc::downgrade(&self.state)),
            false => self.state.resources.evictable_tables.0.write().remove(&self.id()),
        };
    }

    /// Tells the peers which keys were used since the last call. Every node tracks usage, because
    /// any node may become the leader. The report is best effort: a peer whose connection has a
    /// backlog does not get it.
    pub(crate) fn report_uses(&self) {
        let uses = self.state.records.take_uses();
        let links = self.state.locked.lock().peers().links().to_vec();
        for link in links.iter().filter(|link| !uses.is_empty() && link.topics().waiting() == 0) {
            link.topics().push_message(|out| tombolo_wire::encode_key_usage(out, self.id(), &uses));
            link.flush_topics();
        }
    }
}
