//! Statuses of tables with fragments, each combined into one.

use crate::table::fragments::weighted;
use std::collections::BTreeMap;
use tombolo_status::{HeldStatus, PreviewStatus, ProgressStatus, SyncStatus, TableStatus};

/// Combines the statuses of fragments into one for each table.
pub(crate) fn grouped(mut fragments: Vec<(u16, TableStatus)>) -> Vec<TableStatus> {
    fragments.sort_by(|one, other| (&one.1.name, one.0).cmp(&(&other.1.name, other.0)));
    let mut tables: Vec<TableStatus> = Vec::new();
    for (fragment, mut status) in fragments {
        status.fingerprint = weighted(fragment, status.fingerprint);
        // After sorting, the fragments of a table are adjacent.
        match tables.last_mut().filter(|table| table.name == status.name) {
            Some(table) => join(table, status),
            None => tables.push(status),
        }
    }
    tables
}

fn join(table: &mut TableStatus, other: TableStatus) {
    // Destructure every field, so that a new one fails to compile until it is combined here.
    let TableStatus {
        name: _,
        declaration: _,
        epoch: _,
        records,
        bytes,
        tombstones,
        expired,
        fingerprint,
        seen,
        writable,
        complete,
        catching_up,
        missing,
        unacknowledged,
        writes,
        conflict,
        hidden,
        siblings,
        given_up,
        ledger,
        progress,
        syncs,
        held,
        // All fragments are created, paused and resumed together.
        other_nodes: _,
        conflicts_with: _,
        paused: _,
    } = other;
    table.records += records;
    table.bytes += bytes;
    table.tombstones += tombstones;
    table.expired += expired;
    table.fingerprint = table.fingerprint.wrapping_add(fingerprint);
    let mut counts = BTreeMap::from_iter(std::mem::take(&mut table.seen));
    for (node, count) in seen {
        *counts.entry(node).or_default() += count;
    }
    table.seen = counts.into_iter().collect();
    table.writable &= writable;
    table.complete &= complete;
    table.catching_up |= catching_up;
    unite(&mut table.missing, missing);
    table.unacknowledged += unacknowledged;
    table.writes += writes;
    table.conflict = table.conflict.take().or(conflict);
    table.hidden += hidden;
    table.siblings += siblings;
    for (budget, items) in given_up {
        *table.given_up.entry(budget).or_default() += items;
    }
    table.ledger.add(&ledger);
    table.progress = table.progress.take().into_iter().chain(progress).reduce(both);
    for sync in syncs {
        match table.syncs.iter_mut().find(|known| known.peer == sync.peer) {
            Some(known) => add_sync(known, &sync),
            None => table.syncs.push(sync),
        }
    }
    for held in held {
        match table.held.iter_mut().find(|known| known.peer == held.peer) {
            Some(known) => add_held(known, held),
            None => table.held.push(held),
        }
    }
}

fn unite(names: &mut Vec<String>, others: Vec<String>) {
    for name in others {
        if !names.contains(&name) {
            names.push(name);
        }
    }
}

pub(super) fn both(mut one: ProgressStatus, other: ProgressStatus) -> ProgressStatus {
    unite(&mut one.from, other.from);
    ProgressStatus {
        expected: one.expected + other.expected,
        received: one.received + other.received,
        since: one.since.min(other.since),
        // Fragments are synced in parallel, so the slowest one decides.
        remaining: one.remaining.zip(other.remaining).map(|(one, other)| one.max(other)),
        from: one.from,
    }
}

fn add_sync(sync: &mut SyncStatus, other: &SyncStatus) {
    sync.at = sync.at.max(other.at);
    sync.brought += other.brought;
    sync.removed += other.removed;
    sync.conflicts += other.conflicts;
}

fn add_held(held: &mut HeldStatus, other: HeldStatus) {
    held.since = held.since.min(other.since);
    held.apart |= other.apart;
    held.shortage =
        held.shortage.take().into_iter().chain(other.shortage).max_by_key(|it| it.bytes);
    // A preview of the table needs the previews of all fragments.
    held.preview = held.preview.take().zip(other.preview).map(|(one, other)| sum(one, other));
}

/// Largest number of keys in each list of a preview.
const NAMED: usize = 100;

fn sum(mut one: PreviewStatus, other: PreviewStatus) -> PreviewStatus {
    for (keys, more) in one.keys.iter_mut().zip(other.keys) {
        keys.extend(more);
        keys.sort_unstable();
        keys.truncate(NAMED);
    }
    PreviewStatus {
        looked: one.looked.min(other.looked),
        adds: one.adds + other.adds,
        updates: one.updates + other.updates,
        deletes: one.deletes + other.deletes,
        conflicts: one.conflicts + other.conflicts,
        keys: one.keys,
    }
}
