//! Compares the index of leases with the records, for tests and simulators.

use super::index::{LeasePhase, lease_of};
use crate::client_lease::LeaseId;
use crate::replica::Replica;
use crate::replica::hidden_keys::{is_counted, is_process};
use crate::store::Store;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use core::fmt::Debug;

fn compare<T: PartialEq + Debug>(what: &str, indexed: T, stored: T) -> Result<(), String> {
    if indexed == stored {
        return Ok(());
    }
    Err(format!("{what}: the index of leases has {indexed:?}, and the store {stored:?}"))
}

impl<S: Store> Replica<S> {
    /// See [`Table::check_leases`](crate::Table::check_leases).
    pub fn check_leases(&self) -> Result<(), String> {
        let index = &self.owners.leases;
        let mut keys: BTreeMap<(LeaseId, Box<[u8]>), u32> = BTreeMap::new();
        // For each lease: its records, and its grants and terms.
        let mut counts: BTreeMap<LeaseId, [usize; 2]> = BTreeMap::new();
        let mut is_key_hidden: BTreeMap<Box<[u8]>, bool> = BTreeMap::new();
        let mut hidden_values = 0;
        self.store.walk_all(&mut |key, entry| {
            if entry.value.is_none() {
                return;
            }
            let is_hidden = index.is_hidden_lease(entry.owner());
            hidden_values += usize::from(is_hidden);
            let is_down = is_process(entry.owner()) && self.hides(entry.owner());
            *is_key_hidden.entry(key.into()).or_insert(true) &=
                is_counted(key) && (is_hidden || is_down);
            let Some(id) = lease_of(key, entry.owner()) else { return };
            let is_record = entry.owner() == id.owner();
            counts.entry(id).or_default()[usize::from(!is_record)] += 1;
            if is_record {
                *keys.entry((id, key.into())).or_default() += 1;
            }
        });
        let indexed_keys = index.keys.iter().map(|(position, it)| (position.clone(), it.values));
        compare("keys", indexed_keys.collect(), keys)?;
        compare("entries", index.entries, counts.values().flatten().sum())?;
        let stored = index.leases.iter().filter(|(_, it)| it.phase != LeasePhase::Freed);
        let indexed_counts = stored.map(|(id, it)| (*id, [it.records, it.bookkeeping]));
        compare("counts", indexed_counts.collect(), counts)?;
        compare("hidden values", index.hidden_values, hidden_values)?;
        if index.unsettled.is_empty() {
            let hidden_keys = is_key_hidden.values().filter(|is_hidden| **is_hidden).count();
            compare("hidden keys", self.key_groups.hidden(), hidden_keys)?;
        }
        self.check_phases()
    }

    fn check_phases(&self) -> Result<(), String> {
        let index = &self.owners.leases;
        let queued = index.leases.iter().map(|(id, it)| (it.phase, it.order, *id));
        compare("queues", &index.queues, &queued.collect())?;
        let waiting = index.leases.values().filter(|it| it.phase == LeasePhase::Waiting);
        compare("waiting values", index.waiting_values, waiting.map(|it| it.records).sum())?;
        let mut by_user = BTreeSet::new();
        for (&id, state) in &index.leases {
            compare("grant and term", (state.granted, state.until), self.read_lease(id))?;
            let is_live = state.phase == LeasePhase::Live;
            compare("visibility", (id, index.visible.contains(id.owner())), (id, is_live))?;
            compare("odd turns", (id, state.turns % 2 == 1), (id, is_live))?;
            by_user.extend(state.granted.map(|it| (it.user, id)));
        }
        for ((id, _), indexed) in &index.keys {
            let is_settled = index.leases[id].turns == indexed.settled_turns;
            let is_listed = index.unsettled.contains_key(id);
            compare("settled or listed", (id, is_settled || is_listed), (id, true))?;
        }
        compare("users", &index.by_user, &by_user)
    }
}
