//! Eviction: choosing and removing keys when memory is nearly full.
//!
//! The node that executes a write frees memory for it, in the written table or in the
//! [`NeighbourTables`]. An eviction is a replicated write, so the key goes on every node.
//! `writer/memory.rs` decides when to evict, and how much.
//!
//! # Choosing victims
//!
//! A *victim* is a key that is chosen for eviction. The [`Evictor`] works like the CLOCK algorithm.
//! The store spreads keys over [`SAMPLE_SLOTS`] slots by their hashes, and a *hand* sweeps these
//! slots in a circle. Each search samples the next 128 or so keys, and lowers their
//! [`LfuCounter`]s. Those that the eviction policy allows are *candidates*, and the quarter that it
//! ranks lowest become victims.
//!
//! # Keys with a TTL
//!
//! A key without a TTL is simply deleted, but a key with a TTL expires early instead. Suppose that
//! a user's requests go to node B during a network partition, and that each extends the TTL of her
//! session. To the full node A the session looks unused, so A evicts it first. A delete would win
//! over B's TTL updates, and the heal would log the user out.
//!
//! So A only *reclaims* the fields: it frees them without declaring them deleted for other nodes. A
//! also deletes the TTL record that it has, and every node with only that record frees the fields
//! too. B has a newer TTL record, keeps the fields, and gives them back
//! (rule "Expired collections").
//!
//! # During a sync
//!
//! A collection is not evicted while a sync has brought only a part of it, because the rest would
//! stay behind. All other keys of a sync can be evicted as soon as they have arrived.

use crate::encoding::{Bytes, Subkey, TtlRecord};
use crate::error::TransactionError;
use crate::gc::cluster_progress::ClusterProgress;
use crate::records::{Collection, CollectionRecord, LfuCounter, Records, SAMPLE_SLOTS, SampledKey};
use crate::timeouts::{KEYS_PER_PAUSE_MS, LFU_HALF_LIFE_MS, MIN_EVICTION_PAUSE_MS};
use crate::transaction::change_list::ChangeKind;
use crate::transaction::{Transaction, TransactionContext};
use std::ops::Range;
use std::sync::Arc;
use std::vec::IntoIter;
use tombolo_core::{Dot, Evict, Millis, Store, Table, TableId};
use xxhash_rust::xxh3::xxh3_64;

/// The number of keys in one sample, of which a quarter become victims. That is four sampled keys
/// for each victim; Redis uses five.
const SAMPLE_KEYS: usize = 128;

/// A search for keys to evict normally goes on until it has half a sample's worth of candidates.
/// After this many samples, it is satisfied with [`MIN_CANDIDATES`]. Candidates may be rare if the
/// policy evicts only keys with an expiry.
const USUAL_SAMPLES: usize = 32;

/// The number of candidates that a search tries to find, even if that takes [`MAX_SAMPLES`]
/// samples.
const MIN_CANDIDATES: usize = 8;

/// Maximum number of samples that a search takes.
const MAX_SAMPLES: usize = 256;

/// Maximum number of candidates for one transaction, which holds the table's lock meanwhile.
const MAX_CANDIDATES_PER_TRANSACTION: usize = 10_000;

/// A collection with a TTL is normally evicted by making it expire early, so that a concurrent TTL
/// update can bring it back. That takes a write for each element. So a collection with more
/// elements than this is deleted instead, which takes one range tombstone.
const MAX_RECLAIMED_ELEMENTS: usize = 256;

/// Bytes that a record takes beside its key and value.
pub(crate) const RECORD_OVERHEAD: usize = 48;

/// The other tables in which a node may evict. They share the node's memory with the written one.
pub trait NeighbourTables {
    /// Passes each table to `visit`, with its policy and its records.
    fn for_each(&self, visit: &mut dyn FnMut(TableId, Evict, &dyn Records));
}

/// No other tables.
impl NeighbourTables for () {
    fn for_each(&self, _: &mut dyn FnMut(TableId, Evict, &dyn Records)) {}
}

/// The state of one table's search for victims.
#[derive(Default)]
pub(crate) struct Evictor {
    chosen: IntoIter<Candidate>,
    /// Victims in other tables, which the caller evicts once it has released this table's lock.
    pub(crate) displaced: Vec<(TableId, Victim)>,
    /// The hash slot at which the next search for victims begins, like the hand of the CLOCK
    /// algorithm. The search samples the same slots in this table and in the node's other tables.
    hand: u64,
    /// True if the current pass over all keys halves their LFU counters.
    halves: bool,
    /// When the last pass over all keys began that halved the LFU counters. Before the first such
    /// pass, the time of the first search.
    halved: Option<Millis>,
    /// The number of hash slots that were searched since a key was last found that may be evicted.
    empty_slots: u64,
    /// The period in which no search starts, because a pass over all keys has found none that may
    /// be evicted.
    pause: Range<Millis>,
}

impl Evictor {
    /// Evicts about `bytes` bytes in `transaction`, skipping keys for which `is_protected` returns
    /// true. Victims in `neighbours` are only added to `displaced`, because their tables are not
    /// locked.
    pub(crate) fn evict(
        &mut self,
        transaction: &mut Transaction<'_>,
        replication: &dyn ReplicationState,
        neighbours: Option<&dyn NeighbourTables>,
        bytes: usize,
        is_protected: &dyn Fn(&[u8]) -> bool,
    ) -> Result<EvictionProgress, TransactionError> {
        if !transaction.stage() {
            return Err(TransactionError::Halted);
        }
        let mut evicted = EvictionProgress::default();
        let mut freed = 0;
        // The table does not change before the commit, so a second search could find the same keys.
        let mut may_search = true;
        for _ in 0..MAX_CANDIDATES_PER_TRANSACTION {
            if self.chosen.len() == 0 && std::mem::take(&mut may_search) {
                evicted.searched = self.search(transaction, replication, neighbours.unwrap_or(&()));
            }
            let Some(Candidate { table, victim, .. }) = self.chosen.next() else { break };
            match table {
                None if !is_protected(&victim.key) && victim.evict(transaction, replication)? => {
                    debug_assert!(!transaction.exists(&victim.key), "a key is evicted as a whole");
                    evicted.keys += 1;
                    freed += victim.bytes;
                }
                Some(table) if neighbours.is_some() && !self.has_displaced(table, &victim) => {
                    evicted.displaced += victim.bytes;
                    self.displaced.push((table, victim));
                }
                _ => {}
            }
            if freed + evicted.displaced >= bytes {
                break;
            }
        }
        Ok(evicted)
    }

    /// Returns true if `victim` of another table was chosen recently, and still waits in
    /// `displaced`. In a small table, the search can reach a key again before the caller has
    /// evicted that key.
    fn has_displaced(&self, table: TableId, victim: &Victim) -> bool {
        let mut latest = self.displaced.iter().rev().take(SAMPLE_KEYS);
        latest.any(|(other, known)| *other == table && known.key == victim.key)
    }

    /// Returns true if there are candidates, or a search at `now` may find some.
    pub(crate) fn may_find(&self, now: Millis) -> bool {
        self.chosen.len() > 0 || !self.pause.contains(&now)
    }

    /// Lets the search for victims run again, if it was paused because it found none. Called when a
    /// key gets a TTL, because a `volatile-…` policy may evict that key.
    pub(crate) fn wake(&mut self) {
        self.empty_slots = 0;
        self.pause = Range::default();
    }

    /// Samples the next keys of all tables, and stores the best victims in `chosen`. Returns the
    /// number of slots searched.
    ///
    /// Each sweep ages every key once, so the LFU counters of different tables can be compared.
    fn search(
        &mut self,
        transaction: &Transaction<'_>,
        replication: &dyn ReplicationState,
        neighbours: &dyn NeighbourTables,
    ) -> u64 {
        let now = transaction.start.now;
        let tables = |visit: &mut TableVisitor<'_>| {
            let policy = transaction.start.rules.evict;
            if policy != Evict::NoEviction {
                visit(None, policy, transaction.records);
            }
            neighbours.for_each(&mut |table, policy, records| visit(Some(table), policy, records));
        };
        let mut keys = 0;
        tables(&mut |_, _, records| keys += records.keys() as u64);
        let width = (SAMPLE_SLOTS * SAMPLE_KEYS as u64 / keys.max(1)).max(1);
        let mut found = Vec::with_capacity(if keys > 0 { SAMPLE_KEYS } else { 0 });
        let mut left = if keys > 0 { SAMPLE_SLOTS } else { 0 };
        for taken in 0..MAX_SAMPLES {
            if left == 0
                || found.len()
                    >= if taken < USUAL_SAMPLES { SAMPLE_KEYS / 2 } else { MIN_CANDIDATES }
            {
                break;
            }
            let mut slots = self.hand..SAMPLE_SLOTS.min(self.hand + width.min(left));
            tables(&mut |table, policy, records| {
                let age = |usage| self.aged(policy, usage);
                slots.end = records.sample(slots.clone(), now, &age, &mut |sampled| {
                    let is_complete =
                        |_: &_| table.is_some() || !replication.is_cut_by_sync(sampled.key);
                    let Some(rank) = rank(policy, &sampled).filter(is_complete) else { return };
                    let SampledKey { key, usage, bytes, expires, .. } = sampled;
                    let victim = Victim {
                        key: Bytes::copied(key),
                        usage: age(usage),
                        expires: expires.is_some(),
                        bytes,
                    };
                    let rank = (rank, xxh3_64(key));
                    found.push(Candidate { table, policy, rank, victim });
                });
            });
            left -= slots.end - slots.start;
            self.advance(slots.end, now);
        }
        self.empty_slots =
            if found.is_empty() { self.empty_slots + SAMPLE_SLOTS - left } else { 0 };
        if self.empty_slots >= SAMPLE_SLOTS {
            self.empty_slots = 0;
            self.pause = now..now.plus(MIN_EVICTION_PAUSE_MS.max(keys / KEYS_PER_PAUSE_MS));
        }
        let mut chosen = best_quarter(found);
        if replication.is_partitioned() {
            postpone_final_evictions(&mut chosen, transaction, replication);
        }
        self.chosen = chosen.into_iter();
        SAMPLE_SLOTS - left
    }

    /// Returns a key's LFU counter after the search for victims has sampled the key. Under LRU the
    /// counter drops each time. Under LFU it drops only in a pass that halves the counters.
    fn aged(&self, policy: Evict, usage: LfuCounter) -> LfuCounter {
        let goes_by_number = matches!(policy, Evict::AllKeysLfu | Evict::VolatileLfu);
        match goes_by_number {
            true if self.halves => usage.halved(),
            true => usage,
            false => usage.aged(),
        }
    }

    /// Moves the search position to `slot`. When a new pass over all keys begins, decides whether
    /// that pass halves the LFU counters. Halving goes by time, and not by the number of passes.
    /// Otherwise a flood of writes would cause many passes, and popular keys would lose their
    /// counts.
    fn advance(&mut self, slot: u64, now: Millis) {
        self.hand = slot % SAMPLE_SLOTS;
        let halved = self.halved.get_or_insert(now);
        if self.hand == 0 {
            self.halves = now >= halved.plus(LFU_HALF_LIFE_MS) || halved.is_far_after(now);
            if self.halves {
                *halved = now;
            }
        }
    }
}

/// The result of one step of evicting.
#[derive(Default)]
pub(crate) struct EvictionProgress {
    /// Number of keys that the transaction deletes.
    pub(crate) keys: u64,
    /// Bytes of the victims in other tables.
    pub(crate) displaced: usize,
    /// The number of slots that were searched.
    pub(crate) searched: u64,
}

struct Candidate {
    /// The other table that contains the key, or `None` for the table that is being written.
    table: Option<TableId>,
    policy: Evict,
    /// Rank among the candidates of one policy: the lowest is evicted first. Between equal ranks
    /// the hash of the key decides, so that no table is preferred.
    rank: ((LfuCounter, Millis), u64),
    victim: Victim,
}

/// A callback for one table: its id (`None` for the written table), its policy and its records.
type TableVisitor<'a> = dyn FnMut(Option<TableId>, Evict, &dyn Records) + 'a;

/// Returns the rank of a key under a policy. `None` if the policy does not evict the key.
#[deny(clippy::wildcard_enum_match_arm)]
fn rank(policy: Evict, key: &SampledKey<'_>) -> Option<(LfuCounter, Millis)> {
    if policy.only_expiring() && key.expires.is_none() {
        return None;
    }
    match policy {
        Evict::NoEviction => None,
        Evict::AllKeysLru | Evict::VolatileLru | Evict::AllKeysLfu | Evict::VolatileLfu => {
            Some((key.usage, key.written))
        }
        // Slots follow from the hashes of the keys, so the sample is already random.
        Evict::AllKeysRandom | Evict::VolatileRandom => Some((LfuCounter::NEW, Millis(0))),
        Evict::VolatileTtl => Some((LfuCounter::NEW, key.expires?)),
        _ => unreachable!("clippy refuses an eviction policy without an arm"),
    }
}

/// Returns the lowest quarter of the candidates of each policy. Ranks of different policies cannot
/// be compared.
fn best_quarter(mut found: Vec<Candidate>) -> Vec<Candidate> {
    let mut chosen = Vec::new();
    while let Some(policy) = found.first().map(|first| first.policy) {
        let others = found.extract_if(.., |it| it.policy != policy).collect();
        let mut rivals = std::mem::replace(&mut found, others);
        let count = rivals.len().div_ceil(4);
        rivals.select_nth_unstable_by_key(count - 1, |it| it.rank);
        rivals.truncate(count);
        rivals.sort_unstable_by_key(|it| it.rank);
        chosen.append(&mut rivals);
    }
    chosen
}

/// A key that was chosen for eviction.
#[derive(Debug)]
pub struct Victim {
    key: Bytes<'static>,
    /// The key's LFU counter when the key was chosen. If the counter is higher later, the key was
    /// used in between.
    usage: LfuCounter,
    /// True if the key had a TTL then.
    expires: bool,
    pub(crate) bytes: usize,
}

impl Victim {
    /// Removes the key, unless it was used since it was chosen, or the policy may no longer evict
    /// it. Returns true if the key was removed.
    pub(crate) fn evict(
        &self,
        transaction: &mut Transaction<'_>,
        replication: &dyn ReplicationState,
    ) -> Result<bool, TransactionError> {
        if !transaction.stage() {
            return Err(TransactionError::Halted);
        }
        let policy = transaction.start.rules.evict;
        let usage = || transaction.records.usage(&self.key);
        let is_used = policy.goes_by_use() && usage().is_some_and(|usage| usage > self.usage);
        let is_eligible = policy != Evict::NoEviction
            && (!policy.only_expiring()
                || transaction.value(&self.key, |value| value.expires().is_some()));
        if !is_eligible || is_used {
            return Ok(false);
        }
        // Skip a collection of which a sync has brought only a part, because the rest would arrive
        // afterwards and stay. `is_ahead_of_sync` reads every element, so it is checked only now,
        // and not during the search.
        if replication.is_cut_by_sync(&self.key)
            || replication.is_ahead_of_sync(transaction, &self.key)
        {
            return Ok(false);
        }
        let is_evicted = self.expires && self.expire_early(transaction, replication)?
            || self.delete(transaction)?;
        if is_evicted {
            transaction.announce(b'e', "evicted", &self.key);
        }
        Ok(is_evicted)
    }

    /// Frees a key with a TTL as if it had expired, so that a concurrent TTL update can bring the
    /// key back. Returns false, and writes nothing, if the key must be deleted instead.
    fn expire_early(
        &self,
        transaction: &mut Transaction<'_>,
        replication: &dyn ReplicationState,
    ) -> Result<bool, TransactionError> {
        let TransactionContext { rules, now, .. } = transaction.start;
        if !rules.has_collections {
            return Ok(false);
        }
        let string = transaction.record(&self.key, |entry| entry.map(|entry| entry.expires));
        let found = match (string, transaction.collection(&self.key)) {
            (Some(Some(_)), None) => {
                return transaction
                    .write(&self.key, ChangeKind::Delete, &[], Some(now))
                    .map(|()| true);
            }
            (None, Some(found)) => found,
            _ => return Ok(false),
        };
        // If the key comes back, it must come back with all its elements. So every node must have
        // every element.
        let can_return = |element: CollectionRecord<'_>| {
            let entry = element.entry();
            replication.is_stable(entry.dot)
                && !entry.value.is_some_and(|value| element.key().is_frozen(value))
        };
        let is_reclaimable = may_delete_ttl_record(&self.key, transaction, replication)
            && found.ttl_record().and_then(TtlRecord::expires).is_some_and(|at| now < at)
            && (1..=MAX_RECLAIMED_ELEMENTS).contains(&found.count())
            && found.garbage().next().is_none()
            && found.entries().all(can_return);
        if !is_reclaimable {
            return Ok(false);
        }
        // Remove the TTL record before the elements. A node that still had that record would keep
        // the elements.
        transaction.delete_subkey(Subkey::ttl(&self.key))?;
        found
            .entries()
            .try_for_each(|element| transaction.free_subkey(element.key(), Some(now)))?;
        Ok(true)
    }

    /// Deletes the key as `DEL` does. Returns false if it is missing.
    fn delete(&self, transaction: &mut Transaction<'_>) -> Result<bool, TransactionError> {
        // The garbage collector frees no TTL record of an empty collection while the table is
        // catching up. So delete that record here, or the eviction would leave it behind.
        let found = transaction.records.is_catching_up().then(|| transaction.collection(&self.key));
        let is_plain = |found: &Arc<dyn Collection>| found.garbage().next().is_none();
        let has_ttl_record =
            found.flatten().filter(is_plain).is_some_and(|it| it.ttl_record().is_some());
        let is_deleted = transaction.delete_stored(&self.key)?;
        if is_deleted && has_ttl_record {
            transaction.delete_subkey(Subkey::ttl(&self.key))?;
        }
        Ok(is_deleted)
    }
}

/// What an eviction must know about the replication of the table in which it evicts.
pub(crate) trait ReplicationState {
    /// Returns true if every node of the cluster has the write `dot`.
    fn is_stable(&self, dot: Dot) -> bool;

    /// Returns true if a node is down, or if the merge after a network partition is not over.
    fn is_partitioned(&self) -> bool;

    /// Returns true if an op that has written the TTL record of the collection `key` may still be
    /// on its way to a linked node.
    ///
    /// For example, C replaces the TTL record, and B evicts the key. A gets B's op first, and keeps
    /// the elements because it still has the old record. The evicted key would stay visible on A
    /// until C's op arrives. So B deletes the elements instead.
    fn is_ttl_in_transit(&self, key: &[u8]) -> bool;

    /// Returns true if a sync may have brought only a part of the collection `key`.
    fn is_cut_by_sync(&self, key: &[u8]) -> bool;

    /// Returns true if an op for the collection `key` may have overtaken a running sync. The sync
    /// may then still bring the collection's older elements.
    fn is_ahead_of_sync(&self, transaction: &mut Transaction<'_>, key: &[u8]) -> bool;
}

/// The [`ReplicationState`] of a table, and what its garbage collector knows about the other nodes.
pub(crate) struct TableProgress<'t, S> {
    pub(crate) table: &'t Table<S>,
    pub(crate) progress: &'t ClusterProgress,
}

impl<S: Store> ReplicationState for TableProgress<'_, S> {
    fn is_stable(&self, dot: Dot) -> bool {
        dot.seq <= self.table.stable(dot.origin)
    }

    fn is_partitioned(&self) -> bool {
        self.table.lacks_nodes() || self.table.is_catching_up()
    }

    fn is_ttl_in_transit(&self, key: &[u8]) -> bool {
        // During a merge, nearly every TTL record of the other side counts as in transit. Deletes
        // would then log out the sessions that the other side keeps alive, which is worse than a
        // late eviction. So a table that is catching up keeps expiring keys early.
        !self.table.is_catching_up()
            && !self.progress.delivery.has_delivered(self.table, &Subkey::ttl(key).to_bytes())
    }

    fn is_cut_by_sync(&self, key: &[u8]) -> bool {
        self.table.may_be_cut_by_sync(key) && self.table.progress().next().is_some()
    }

    fn is_ahead_of_sync(&self, transaction: &mut Transaction<'_>, key: &[u8]) -> bool {
        let is_ahead =
            |element: CollectionRecord<'_>| self.table.may_have_overtaken_sync(element.entry().dot);
        self.table.is_catching_up()
            && self.table.progress().next().is_some()
            && transaction.collection(key).is_some_and(|found| found.entries().any(is_ahead))
    }
}

/// Returns true if an early expiry may delete the TTL record of the collection `key`.
///
/// If several nodes write, another node's new element may be in transit, and would never expire
/// without that record. So with several writers, an early expiry is used only during a partition.
fn may_delete_ttl_record(
    key: &[u8],
    transaction: &Transaction<'_>,
    replication: &dyn ReplicationState,
) -> bool {
    let rules = transaction.start.rules;
    let has_one_writer = rules.is_ordered && !rules.is_zonal;
    has_one_writer || replication.is_partitioned() && !replication.is_ttl_in_transit(key)
}

/// During a partition, removes from `chosen` the collections with a TTL that could only be evicted
/// by a delete. A delete is final, even if the other side has extended the TTL. Other collections
/// with a TTL are evicted by an early expiry, which the other side can undo.
///
/// Does nothing unless at least a quarter of `chosen` remains, so that every victim is still among
/// the least used keys.
///
/// For example, a client sets one field of a session just before a network partition. Node A does
/// not know whether the other side has that field, so A could only delete the session.
fn postpone_final_evictions(
    chosen: &mut Vec<Candidate>,
    transaction: &Transaction<'_>,
    replication: &dyn ReplicationState,
) {
    let needs_delete = |key: &[u8], found: &dyn Collection| {
        let is_stable = |element: CollectionRecord<'_>| replication.is_stable(element.entry().dot);
        found.count() <= MAX_RECLAIMED_ELEMENTS
            && found.entries().any(is_stable)
            && !(found.entries().all(is_stable)
                && may_delete_ttl_record(key, transaction, replication))
    };
    let is_final = |Candidate { table, victim, .. }: &mut Candidate| {
        let found = || transaction.records.collection(&victim.key, transaction.start.now);
        table.is_none()
            && victim.expires
            && found().is_some_and(|it| needs_delete(&victim.key, &*it))
    };
    let mut postponed: Vec<_> = chosen.extract_if(.., is_final).collect();
    if 3 * chosen.len() < postponed.len() {
        chosen.append(&mut postponed);
    }
}
