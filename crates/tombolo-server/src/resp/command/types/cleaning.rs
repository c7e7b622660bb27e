//! Background removal of expired collections, and of members whose key now shows another type.
//!
//! Readers no longer see these records. Each island's leader deletes them once every node is known
//! to have the write that hides them. Until then, another island may turn out to have renewed the
//! collection in time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tokio::task::yield_now;
use tombolo::raw::{Collection, CollectionType, PartKey, RawTable, Transaction, cluster_time};

use super::super::super::{failure::Failure, shared::Shared};
use super::deleting::STEP;

/// Time between two rounds.
const ROUND: Duration = Duration::from_secs(1);
/// Maximum number of expired keys that one round processes.
const MOST_ENDED: usize = 1_024;
/// Number of keys that a round searches for members of several types.
const SEARCHED: usize = 4_096;
/// The list of tables is reused for one more round per this many tables. So thousands of idle
/// tables do not cost time in every round.
const LISTED: usize = 256;
/// Largest difference between two clocks. The end of a collection is written that much later, so
/// that a node with a fast clock does not decide for all.
const MAX_DRIFT: Duration = Duration::from_secs(1);

/// Cleans all tables for as long as the server runs.
pub(crate) async fn run(shared: Arc<Shared>) {
    // For each table, the scan cursor at which the next round resumes.
    let mut cursors: BTreeMap<String, u64> = BTreeMap::new();
    let mut rounds = tokio::time::interval(ROUND);
    loop {
        rounds.tick().await;
        let mut tables = shared.node.raw_tables();
        let repeats = tables.len() / LISTED;
        tables.retain(|it| it.takes_collections() && !it.collections().is_empty());
        cursors.retain(|name, _| tables.iter().any(|table| table.name() == name));
        clean_all(&tables, &mut cursors).await;
        // Listing thousands of tables is costly, so the list is reused for several rounds.
        for _ in 0..repeats {
            rounds.tick().await;
            clean_all(&tables, &mut cursors).await;
        }
    }
}

async fn clean_all(tables: &[RawTable], cursors: &mut BTreeMap<String, u64>) {
    for table in tables.iter().filter(|table| table.is_writable()) {
        let cursor = cursors.entry(table.name().to_owned()).or_default();
        // If more keys have expired than one round handles, start the next round at once.
        while clean(table, cursor).await >= MOST_ENDED {}
    }
}

/// Cleans some keys of a table. Returns the number of those that have changed.
async fn clean(table: &RawTable, cursor: &mut u64) -> usize {
    let ended = table.collections().due(cluster_time() - MAX_DRIFT, MOST_ENDED);
    // Keep only the keys: clients may change a collection before it is processed.
    let mut keys: BTreeSet<Vec<u8>> = ended.into_iter().map(|it| it.key().to_vec()).collect();
    *cursor = table.collections().scan(*cursor, SEARCHED, |it| {
        let has_string = || table.read(it.key(), |found| found.is_some());
        let may_lose = it.types() > 1 || !it.is_number() && has_string();
        if may_lose || it.remains().next().is_some() {
            keys.insert(it.key().to_vec());
        }
    });
    if !keys.is_empty() {
        // The table may have no leader yet, because no client has needed one.
        table.prepare_to_lead();
    }
    let mut changed = 0;
    for key in &keys {
        let mut has_changed = false;
        let is_ending = table.stored_collection(key).is_some_and(|found| found.expires().is_some());
        // A table that does not take writes now is cleaned later.
        while end_some(table, key).unwrap_or(false) {
            has_changed = true;
            // Keep the leftover records until the next round: they distinguish an expiry from an
            // earlier delete.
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

fn is_stable(table: &RawTable, part: PartKey<'_>) -> bool {
    table.is_stable_everywhere(&part.to_bytes())
}

/// Does one step of removing a collection: marks it as ended, or deletes some leftover records.
/// Returns true if anything was written.
fn end_some(table: &RawTable, key: &[u8]) -> Result<bool, Failure> {
    let Some(seen) = table.stored_collection(key) else { return Ok(false) };
    let ending = seen.expires();
    let remains = || seen.remains().take(STEP);
    let mut needed = remains().chain([PartKey::lifetime(key)]);
    if ending.is_none() && !needed.all(|part| is_stable(table, part)) {
        return Ok(false);
    }
    let done = table.transact_as_leader(|at: &mut Transaction| {
        // Another thread may have rewritten one of the leftover records, which must then stay.
        if !at.collection(key)?.is_some_and(|found| found.is_same(&seen)) {
            return Ok(());
        }
        match ending {
            Some(deadline) if deadline <= at.now() - MAX_DRIFT => at.end_lifetime(key)?,
            Some(_) => {}
            None => {
                // Member names may be long, so the deletes may exceed the size limit of one batch.
                at.allow_batches();
                remains().try_for_each(|part| at.remove_part(part, None))?;
                // The record of the lifetime hides the remaining members. So it is deleted last.
                if seen.has_lifetime() && remains().next().is_none() {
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
    let seen = table.stored_collection(key).filter(|it| has_losers(it, has_string));
    let Some(seen) = seen.filter(|_| table.is_stable_everywhere(key)) else { return Ok(()) };
    // Drop nothing until every node has all records: a record still in transit could change which
    // type is shown.
    for (number, (part, _)) in (1usize..).zip(seen.records()) {
        if !is_stable(table, part) {
            return Ok(());
        }
        if number.is_multiple_of(STEP) {
            yield_now().await;
        }
    }
    // Release the reference now, or dropping it later would free all members in one long step.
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

/// Deletes some members of the hidden types. Returns false if there are none, or if another node
/// leads.
fn drop_some_losers(table: &RawTable, key: &[u8]) -> Result<bool, Failure> {
    let done = table.transact_as_leader(|at: &mut Transaction| {
        // Check again: the key may have changed since it was read without the lock.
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

/// Returns the type that readers see. If the key has a string, its increments count as part of it.
fn shown_type(found: &Collection, has_string: bool) -> Option<CollectionType> {
    match has_string {
        true => Some(CollectionType::Counter),
        false => found.members().map(|members| members.of()),
    }
}

fn has_losers(found: &Collection, has_string: bool) -> bool {
    found.types() > 1 || found.types() == 1 && has_string && !found.is_number()
}
