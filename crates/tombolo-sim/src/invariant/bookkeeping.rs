//! Checks `CountersMatchStore`: the core's cached numbers agree with a scan of the store.
//!
//! These are the numbers of keys and tombstones, the live dots, the checksums, the fingerprint and
//! the index of leases. The same invariant covers three more facts:
//!
//! - A key has at most one version in a table that was always last-writer-wins.
//! - No pending removal is covered by `seen`.
//! - Every entry is what its origin wrote, or the tombstone of an expired value.

use super::hide::has_hidden_owner;
use super::{Checked, ReplicaView};
use crate::tables::SimTable;
use crate::violation::Invariant;
use std::collections::BTreeMap;
use tombolo_core::{Dot, DotSet, Entry, Incarnation, LeaseId, fingerprint_of};

pub(super) fn check(view: &ReplicaView<'_>) -> Checked {
    let found = view.process.with_table(view.table, |table| compare(view, table));
    match found.flatten() {
        Some(text) => Err(view.violation(Invariant::CountersMatchStore, text)),
        None => integrity(view),
    }
}

fn compare(view: &ReplicaView<'_>, table: &SimTable) -> Option<String> {
    let mut live: BTreeMap<Incarnation, DotSet> = BTreeMap::new();
    let mut checksums: BTreeMap<Incarnation, u64> = BTreeMap::new();
    let mut values = 0;
    let mut keys: BTreeMap<&[u8], usize> = BTreeMap::new();
    for (key, entry) in &view.entries {
        live.entry(entry.dot.origin).or_default().insert(entry.dot.seq);
        if let Some(print) = fingerprint_of(key, &entry.as_ref()) {
            values += 1;
            *keys.entry(key).or_default() += 1;
            let sum = checksums.entry(entry.dot.origin).or_default();
            *sum = sum.wrapping_add(print);
        }
    }
    let up = view.process.node.liveness().up();
    // The grants and terms of leases are never shown, and do not count as hidden records.
    let is_hidden = |entry: &Entry| {
        LeaseId::of_keeper(entry.as_ref().owner()).is_none() && has_hidden_owner(table, &up, entry)
    };
    let hides = view.process.node.tables().hides(view.table);
    let hidden = view.entries.iter().filter(|(_, entry)| hides && is_hidden(entry)).count() as u64;
    if table.hidden() != hidden {
        return Some(format!("hidden records: {}, but {hidden}", table.hidden()));
    }
    if let Err(difference) = table.check_leases() {
        return Some(format!("the index of leases: {difference}"));
    }
    let tombstones = view.entries.len() - values;
    let siblings = keys.values().filter(|values| **values > 1).count();
    let counted = (table.len(), table.tombstones(), table.sibling_keys());
    let walked = (keys.len(), tombstones, siblings);
    if counted != walked {
        let what = "keys with a value, tombstones, keys with siblings";
        return Some(format!("{what}: {counted:?}, but {walked:?}"));
    }
    // An alarm is an unresolved conflict. Only keys with siblings have one, and the list of alarms
    // must match the counter.
    if table.alarms() > siblings || table.alarms() != table.unresolved(&[], usize::MAX).len() {
        return Some(format!("{} alarms, but {siblings} keys with siblings", table.alarms()));
    }
    let total = checksums.values().fold(0u64, |sum, one| sum.wrapping_add(*one));
    if table.fingerprint() != total {
        return Some(format!("fingerprint {:x}, but {total:x}", table.fingerprint()));
    }
    for origin in table.origins().iter() {
        let known = table.origins().live(origin).unwrap_or_default();
        // Remove each known origin, so that only the dots of unknown origins remain.
        let walked = live.remove(&origin).unwrap_or_default();
        if known != walked {
            return Some(format!("live of {origin:?}: {known:?}, but {walked:?}"));
        }
        if table.origins().checksum(origin) != checksums.get(&origin).copied().unwrap_or(0) {
            return Some(format!("the checksum of {origin:?}"));
        }
    }
    if !live.is_empty() {
        return Some(format!("live dots of unknown origins: {live:?}"));
    }
    let pending: Vec<Dot> = Dot::each(&table.origins().pending_removals()).collect();
    if let Some(dot) = pending.iter().find(|dot| dot.seq <= table.seen_of(dot.origin)) {
        return Some(format!("{dot:?} is covered, and still a pending removal"));
    }
    (pending.len() != table.origins().pending_removals_len())
        .then(|| "removed_ahead_len".to_string())
}

fn integrity(view: &ReplicaView<'_>) -> Checked {
    for (at, (key, entry)) in view.entries.iter().enumerate() {
        let written = view.log.find(entry.dot).filter(|op| {
            let made =
                (op.timestamp, op.meta, op.expires) == (entry.timestamp, entry.meta, entry.expires);
            let same = made && op.key == *key;
            // An expired value becomes a tombstone and keeps its dot (rule "Expiry and clocks").
            let expired = entry.value.is_none() && op.expires.is_some();
            same && (op.value.as_deref() == entry.value.as_deref() || expired)
        });
        if written.is_none() {
            let text = format!("{key:?} holds {entry:?}, which nobody wrote");
            return Err(view.violation(Invariant::CountersMatchStore, text));
        }
        if view.log.is_always_lww() && view.entries[..at].iter().any(|(other, _)| other == key) {
            let text = format!("{key:?} has more than one version");
            return Err(view.violation(Invariant::CountersMatchStore, text));
        }
    }
    Ok(())
}
