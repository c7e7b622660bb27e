//! The end of collections that expired, and of members that lost their key to another type.
//!
//! Readers do not see them any more. The leader of each island deletes them once every member of
//! the cluster is known to have the write that hides them. Until then another island may turn out
//! to have renewed the collection in time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tokio::task::yield_now;
use tombolo::raw::{
    Collection, CollectionType, Millis, PartKey, RawTable, Transaction, unix_millis,
};

use super::super::super::{failure::Failure, shared::Shared};
use super::deleting::STEP;

/// Time between two rounds.
const ROUND: Duration = Duration::from_secs(1);
/// Most keys that a round ends.
const MOST_ENDED: usize = 1_024;
/// Number of keys that a round searches for members of several types.
const SEARCHED: usize = 4_096;
/// Number of tables for each of which the list of tables is made one round later. Thousands of
/// tables at rest must not cost time in every round.
const LISTED: usize = 256;
/// Largest difference between two clocks, in milliseconds. The end of a collection is written that
/// much later, so that a node with a fast clock does not decide for all.
const MAX_DRIFT: u64 = 1_000;

/// Cleans all tables for as long as the server runs.
pub(crate) async fn run(shared: Arc<Shared>) {
    // Positions at which the searches go on.
    let mut cursors: BTreeMap<String, u64> = BTreeMap::new();
    let mut rounds = tokio::time::interval(ROUND);
    loop {
        rounds.tick().await;
        let mut tables = shared.node.raw_tables();
        let repeats = tables.len() / LISTED;
        tables.retain(|it| it.takes_collections() && !it.collections().is_empty());
        cursors.retain(|name, _| tables.iter().any(|table| table.name() == name));
        clean_all(&tables, &mut cursors).await;
        for _ in 0..repeats {
            rounds.tick().await;
            clean_all(&tables, &mut cursors).await;
        }
    }
}

async fn clean_all(tables: &[RawTable], cursors: &mut BTreeMap<String, u64>) {
    for table in tables.iter().filter(|table| table.is_writable()) {
        let cursor = cursors.entry(table.name().to_owned()).or_default();
        // If more has come to its end than one round cleans, the next one begins at once.
        while clean(table, cursor).await >= MOST_ENDED {}
    }
}

/// Cleans some keys of a table. Returns the number of those that have changed.
async fn clean(table: &RawTable, cursor: &mut u64) -> usize {
    let ended = table.collections().due(Millis(unix_millis() - MAX_DRIFT), MOST_ENDED);
    // Only the keys are kept: clients go on writing until a collection has its turn.
    let mut keys: BTreeSet<Vec<u8>> = ended.into_iter().map(|it| it.key().to_vec()).collect();
    *cursor = table.collections().scan(*cursor, SEARCHED, |it| {
        let has_string = || table.read(it.key(), |found| found.is_some());
        let may_lose = it.types() > 1 || !it.is_number() && has_string();
        if may_lose || it.remains().next().is_some() {
            keys.insert(it.key().to_vec());
        }
    });
    if !keys.is_empty() {
        // Perhaps no client has needed a leader yet.
        table.prepare_to_lead();
    }
    let mut changed = 0;
    for key in &keys {
        let mut has_changed = false;
        let is_ending = current(table, key).is_some_and(|found| found.expires().is_some());
        // A table that does not take writes now is cleaned later.
        while end_some(table, key).unwrap_or(false) {
            has_changed = true;
            // The remains stay until the next round: they tell an expiry from an earlier delete.
            if is_ending {
                break;
            }
            yield_now().await;
        }
        changed += usize::from(has_changed);
        let _ = drop_losers(table, key).await;
        yield_now().await;
    }
    changed
}

fn current(table: &RawTable, key: &[u8]) -> Option<Arc<Collection>> {
    table.collections().get(key, || Millis(unix_millis()))
}

fn is_stable(table: &RawTable, part: PartKey<'_>) -> bool {
    table.is_stable_everywhere(&part.to_bytes())
}

/// Does a step of ending a collection: marks it as ended, or deletes some of its remains. Returns
/// true if it has written anything.
fn end_some(table: &RawTable, key: &[u8]) -> Result<bool, Failure> {
    let Some(seen) = current(table, key) else { return Ok(false) };
    let ending = seen.lifetime().filter(|_| seen.expires().is_some());
    let remains = || seen.remains().take(STEP);
    let mut needed = remains().chain([PartKey::lifetime(key)]);
    if ending.is_none() && !needed.all(|part| is_stable(table, part)) {
        return Ok(false);
    }
    let done = table.transact_as_leader(|at: &mut Transaction| {
        // Another thread may have written one of the remains anew, which must not be deleted.
        if !at.collection(key)?.is_some_and(|found| found.is_same(&seen)) {
            return Ok(());
        }
        match ending {
            Some(lifetime) if lifetime.deadline.0 + MAX_DRIFT <= at.now() => {
                at.put_part(PartKey::lifetime(key), &lifetime.ended().to_bytes(), None)?;
            }
            Some(_) => {}
            None => {
                // The names of members may be long.
                at.allow_batches();
                remains().try_for_each(|part| at.remove_part(part, None))?;
                // The record of the lifetime hides the remaining members. So it is deleted last.
                if seen.lifetime().is_some() && remains().next().is_none() {
                    at.remove_part(PartKey::lifetime(key), None)?;
                }
            }
        }
        Ok::<(), Failure>(())
    })?;
    Ok(done.is_some_and(|(receipt, ())| receipt.is_some()))
}

/// Deletes members that readers cannot see, because the key shows a string or members of another
/// type.
async fn drop_losers(table: &RawTable, key: &[u8]) -> Result<(), Failure> {
    let has_string = table.read(key, |found| found.is_some());
    let seen = current(table, key).filter(|it| has_losers(it, has_string));
    let Some(seen) = seen.filter(|_| table.is_stable_everywhere(key)) else { return Ok(()) };
    // Nothing is dropped before every node has all records: one that is still on its way could
    // change which type is shown.
    for (number, (part, _)) in (1usize..).zip(seen.records()) {
        if !is_stable(table, part) {
            return Ok(());
        }
        if number.is_multiple_of(STEP) {
            yield_now().await;
        }
    }
    // The last holder frees all members in one step.
    drop(seen);
    if drop_some_losers(table, key)? {
        tracing::warn!(
            table = table.name(),
            key = %String::from_utf8_lossy(key),
            "two islands wrote different types under one key: the conflict ledger has the members \
             that were dropped"
        );
    }
    while drop_some_losers(table, key)? {
        yield_now().await;
    }
    Ok(())
}

/// Returns false if there is nothing to drop, or if another node leads.
fn drop_some_losers(table: &RawTable, key: &[u8]) -> Result<bool, Failure> {
    let done = table.transact_as_leader(|at: &mut Transaction| {
        // The key may have changed since the look without the lock.
        let has_string = at.read(key, |found| found.is_some())?;
        let found = at.collection(key)?.filter(|found| has_losers(found, has_string));
        let Some(found) = found else { return Ok(None) };
        let shown = shown_type(&found, has_string);
        at.allow_batches();
        for (part, sum) in found.records().filter(|(part, _)| part.role.of() != shown).take(STEP) {
            at.remove_part(part, sum)?;
        }
        Ok::<_, Failure>(Some((found, shown)))
    })?;
    let Some((Some(_), Some((dropped, shown)))) = done else { return Ok(false) };
    table.note_dropped(&dropped, shown, STEP);
    Ok(true)
}

/// The type whose members readers see. Increments belong to the string beside them.
fn shown_type(found: &Collection, has_string: bool) -> Option<CollectionType> {
    match has_string {
        true => Some(CollectionType::Counter),
        false => found.members().map(|members| members.of()),
    }
}

fn has_losers(found: &Collection, has_string: bool) -> bool {
    found.types() > 1 || found.types() == 1 && has_string && !found.is_number()
}
