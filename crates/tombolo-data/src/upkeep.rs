//! Upkeep of collections: the removal of records that readers do not see any more.
//!
//! These are the members of expired collections, sums that were reset, and members whose key shows
//! another type. The leader deletes them once every member of the cluster has the write that hides
//! them. Until then, another island may turn out to have renewed the collection in time.

use crate::encoding::{Lifetime, PartKey};
use crate::error::TransactionError;
use crate::records::{Collection, Records};
use crate::transaction::Transaction;
use crate::value::shown_type;
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{Dot, Entry, EntryRef, Millis};

/// Longest time between two rounds, in milliseconds. It is shorter if clocks differ by less.
const ROUND: u64 = 1_000;

/// Maximum number of expired keys that one round takes on.
const MOST_DUE: usize = 1_024;

/// Number of collections that a round searches for other leftovers.
const SEARCHED: usize = 4_096;

/// The result of a step of [`Writer::upkeep`](crate::Writer::upkeep).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Upkeep {
    /// True if another step should follow at once.
    pub has_more: bool,
    /// True if there is work that only the leader may do, and this node does not hold the leases.
    pub needs_leader: bool,
    /// The keys under which two islands wrote different types. The conflict ledger has the members
    /// that this step dropped.
    pub conflicts: Vec<Box<[u8]>>,
}

/// Facts about the cluster that a step needs.
pub(crate) struct Knowledge<'k> {
    /// Assumed largest difference between two clocks, in milliseconds.
    pub(crate) max_drift: u64,
    /// Number of records after which a step ends.
    pub(crate) step: usize,
    /// Returns true if every member of the cluster has what a record holds here.
    pub(crate) is_stable: &'k dyn Fn(&[u8]) -> bool,
    /// Returns true if every member of the cluster has a write.
    pub(crate) is_stable_write: &'k dyn Fn(Dot) -> bool,
}

/// Members that a step dropped because their key shows another type, with their records' keys.
pub(crate) type Losers = Vec<(Vec<u8>, Entry)>;

/// Progress of a table's upkeep.
#[derive(Default)]
pub(crate) struct Cleaner {
    /// The keys that the present round has yet to visit.
    keys: BTreeSet<Box<[u8]>>,
    /// Number of keys that the present round has changed.
    changed: usize,
    last_round: Millis,
    /// The cursor at which the next round goes on searching.
    cursor: u64,
    floors: Floors,
}

/// Earlier floors of collections whose lifetime is written too often to ever be stable.
#[derive(Default)]
struct Floors(BTreeMap<Box<[u8]>, Floor>);

struct Floor {
    /// The floor of a lifetime that every member of the cluster has.
    stable: Millis,
    /// A later write of the lifetime, with its floor.
    next: (Dot, Millis),
}

impl Floors {
    /// Notes the present write of a lifetime with its floor, and returns the latest stable floor.
    fn note(&mut self, key: &[u8], present: (Dot, Millis), knowledge: &Knowledge<'_>) -> Millis {
        // Keys that have calmed down are never removed one by one. The busy ones return.
        if self.0.len() >= SEARCHED {
            self.0.clear();
        }
        let floor = self.0.entry(key.into()).or_insert(Floor { stable: Millis(0), next: present });
        if (knowledge.is_stable_write)(floor.next.0) {
            *floor = Floor { stable: floor.next.1, next: present };
        }
        floor.stable
    }
}

impl Cleaner {
    /// Begins a round if one is due. Returns true if the present round has keys left.
    pub(crate) fn has_work(&mut self, records: &dyn Records, now: Millis, max_drift: u64) -> bool {
        // If more keys have expired than one round takes on, the next one begins at once.
        let is_due =
            now.0.abs_diff(self.last_round.0) >= ROUND.min(max_drift) || self.changed >= MOST_DUE;
        if self.keys.is_empty() && is_due {
            self.last_round = now;
            self.changed = 0;
            self.keys.extend(records.due(Millis(now.0.saturating_sub(max_drift)), MOST_DUE));
            self.cursor = records.scan_collections(self.cursor, SEARCHED, &mut |found| {
                let mut has_string = false;
                records.read(found.key(), now, &mut |_| has_string = true);
                if has_losers(found, has_string) || found.remains().next().is_some() {
                    self.keys.insert(found.key().into());
                }
            });
        }
        !self.keys.is_empty()
    }

    /// Ends the present round.
    pub(crate) fn give_up(&mut self) {
        self.keys.clear();
        self.changed = 0;
    }

    /// Cleans the next keys of the round in `transaction`. Returns the members that lost.
    pub(crate) fn step(
        &mut self,
        transaction: &mut Transaction<'_>,
        knowledge: &Knowledge<'_>,
    ) -> Result<Losers, TransactionError> {
        let mut losers = Losers::new();
        for _ in 0..knowledge.step {
            let Some(key) = self.keys.pop_first() else { break };
            let Some(found) = transaction.collection(&key) else { continue };
            let before = transaction.written();
            let is_unfinished = drop_remains(transaction, &*found, knowledge, &mut self.floors)?;
            drop_losers(transaction, &*found, knowledge, &mut losers)?;
            let after = transaction.written();
            if is_unfinished {
                self.keys.insert(key);
                break;
            }
            self.changed += usize::from(after > before);
            if after >= knowledge.step {
                break;
            }
        }
        Ok(losers)
    }
}

/// Confirms that a collection has expired, or deletes some records that readers do not see. Returns
/// true if more can be deleted at once.
fn drop_remains(
    transaction: &mut Transaction<'_>,
    found: &dyn Collection,
    knowledge: &Knowledge<'_>,
    floors: &mut Floors,
) -> Result<bool, TransactionError> {
    let now = transaction.start.now;
    let record = PartKey::lifetime(found.key());
    let lifetime = found.lifetime();
    if let Some(lifetime) = lifetime.filter(|lifetime| lifetime.deadline <= now) {
        // The end is written late, so that a node with a fast clock does not decide for all.
        if lifetime.deadline.plus(knowledge.max_drift) <= now {
            transaction.put_part(record, &lifetime.ended().to_bytes(), None)?;
        }
        return Ok(false);
    }
    let is_stable = |part: PartKey<'_>| (knowledge.is_stable)(&part.to_bytes());
    let is_settled = is_stable(record);
    let busy = lifetime.filter(|lifetime| !is_settled && lifetime.expires().is_some());
    let floor = busy.and_then(|Lifetime { floor, .. }| {
        let dot = transaction.record(&record.to_bytes(), |entry| Some(entry?.dot))?;
        Some(floors.note(found.key(), (dot, floor), knowledge))
    });
    let remains: Vec<PartKey<'_>> = found.remains().take(knowledge.step).collect();
    let mut dropped = 0;
    for part in remains.iter().copied().filter(|part| is_stable(*part)) {
        // No lifetime brings back a reset, or a member below a stable floor.
        let is_over = |entry: EntryRef<'_>| {
            Some(entry.original().stamp.millis()) < floor
                || entry.value.is_some_and(|it| part.is_reset(it))
        };
        if is_settled || transaction.record(&part.to_bytes(), |entry| entry.is_some_and(is_over)) {
            transaction.delete_part(part)?;
            dropped += 1;
        }
    }
    // The lifetime hides the remains, so it goes with the last of them.
    let is_last = is_settled && dropped == remains.len() && dropped < knowledge.step;
    if is_last && lifetime.is_some_and(|lifetime| lifetime.expires().is_none()) {
        transaction.delete_part(record)?;
    }
    // A busy key always has some remains that are too young.
    Ok(remains.len() == knowledge.step && 2 * dropped > remains.len())
}

/// Deletes the members that readers cannot see, because the key shows a string or another type.
fn drop_losers(
    transaction: &mut Transaction<'_>,
    found: &dyn Collection,
    knowledge: &Knowledge<'_>,
    losers: &mut Losers,
) -> Result<(), TransactionError> {
    let has_string = transaction.record(found.key(), |entry| entry.is_some());
    // Drop nothing until every node has all records: one in transit could change the type.
    let is_settled = || {
        let mut parts = found.entries().map(|(part, _)| part.to_bytes());
        (knowledge.is_stable)(found.key()) && parts.all(|record| (knowledge.is_stable)(&record))
    };
    if !has_losers(found, has_string) || !is_settled() {
        return Ok(());
    }
    let shown = shown_type(found, has_string);
    for (part, entry) in found.entries().filter(|(part, _)| part.role.of() != shown) {
        transaction.remove_part(part, entry)?;
        // Sums mean nothing to a reader of the ledger.
        if !part.role.is_sum() {
            losers.push((part.to_bytes(), entry.to_entry()));
        }
    }
    Ok(())
}

fn has_losers(found: &dyn Collection, has_string: bool) -> bool {
    found.types() > 1 || found.types() == 1 && found.of() != shown_type(found, has_string)
}
