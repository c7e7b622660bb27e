//! Eviction across the tables of a node, and the uses of keys across the nodes.

use super::state::Machine;
use super::{RawTable, TableState};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tombolo_core::{Evict, TableId};
use tombolo_data::{NeighbourTables, Records, Victim};

/// Longest wait for the lock of a table that has victims. This thread may hold that lock itself, if
/// a program writes to one table during a transaction of another.
const PATIENCE: Duration = Duration::from_millis(20);

/// The tables in which this node may evict: they have a policy, and it may write them. The lock is
/// taken after that of a table.
#[derive(Default)]
pub(crate) struct Caches(RwLock<BTreeMap<TableId, Weak<TableState>>>);

impl Caches {
    /// Evicts about `bytes` bytes, from any of the tables. Returns false if there is no table.
    pub(crate) fn evict(&self, bytes: usize) -> bool {
        let first = self.0.read().values().find_map(RawTable::upgrade);
        first.inspect(|table| table.with_writer(|writer| writer.evict(bytes))).is_some()
    }

    /// Evicts the keys that the write to another table has displaced.
    #[cold]
    pub(crate) fn evict_displaced(&self, displaced: Vec<(TableId, Victim)>) {
        let mut victims: BTreeMap<TableId, Vec<Victim>> = BTreeMap::new();
        displaced.into_iter().for_each(|(id, victim)| victims.entry(id).or_default().push(victim));
        for (id, victims) in victims {
            let Some(table) = self.0.read().get(&id).and_then(RawTable::upgrade) else { continue };
            let Some(mut machine) = table.state.machine.try_lock_for(PATIENCE) else { continue };
            table.write_to(&mut machine, |writer| writer.evict_victims(&victims));
        }
    }
}

impl NeighbourTables for RawTable {
    fn for_each(&self, see: &mut dyn FnMut(TableId, Evict, &dyn Records)) {
        let caches = self.state.common.caches.0.read();
        for table in caches.values().filter_map(RawTable::upgrade).filter(|it| it.id() != self.id())
        {
            see(table.id(), table.rules().evict, &table.state.records);
        }
    }
}

impl RawTable {
    /// Enters the table among the [`Caches`], or removes it, if its state has changed so.
    pub(crate) fn note_if_cache(&self, machine: &mut Machine) {
        let Some(is_cache) = machine.note_if_cache(self.is_writable()) else { return };
        match is_cache {
            true => {
                self.state.common.caches.0.write().insert(self.id(), Arc::downgrade(&self.state))
            }
            false => self.state.common.caches.0.write().remove(&self.id()),
        };
    }

    /// Tells the peers which keys were used since the last call. Every node counts them, because
    /// any may become the leader. A peer whose lane is busy misses them.
    pub(crate) fn report_uses(&self) {
        let uses = self.state.records.take_uses();
        let links = self.state.machine.lock().peers().links().to_vec();
        for link in links.iter().filter(|link| !uses.is_empty() && link.topics.waiting() == 0) {
            link.topics.push_message(|out| tombolo_wire::encode_key_usage(out, self.id(), &uses));
            link.flush_topics();
        }
    }
}
