//! Measures a sync response that may not fit into memory (rule "Memory for a sync").
//!
//! A merge adds new records first, and removes dead ones last, so it needs memory for both. Suppose
//! that node B has 800 MB of a limit of 1 GB, and that node A has replaced all those keys during a
//! partition. The merged table fits, but an ordinary merge would need 1.6 GB.
//!
//! 1. During every merge, [`Growth`] extrapolates the size of the response from the chunks so far.
//! 2. If that size does not fit, the merge becomes a *size estimate*, [`SizeEstimate`]. The
//!    estimate stores nothing. It adds up the sizes of the new records, and subtracts those of the
//!    replaced and the dead records.
//! 3. If the result fits, the merge is *admitted*, and the estimate *prunes*: it removes the dead
//!    records before any are added. The node then requests the merge again.
//!
//! Otherwise the node evicts keys, or *blocks* the merge: it stops replicating the table with that
//! peer. `Node::on_estimated` makes that decision.
//!
//! A TTL record *hides* the expired elements of its collection from readers, so pruning must not
//! remove it before those elements. `sync/mod.rs` defines the other terms.

use super::merge;
use super::removals::{self, DeadVersion, KeyRemovals, Removals};
use crate::causality::{Dot, Dots, VersionVector, unite};
use crate::content::TableContent;
use crate::entry::{Entry, EntryRef};
use crate::message::{Chunk, ChunkKey, SyncEnd};
use crate::replica::{Reclaimer, Replica};
use crate::store::{RECORD_OVERHEAD, Replacement, Store};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;
use xxhash_rust::xxh3::xxh3_64;

/// An upper bound for the bytes that a record takes in addition to its key and value, including its
/// share of the collection's structure.
const MAX_RECORD_OVERHEAD: u64 = 512;

/// The extra bytes to allow for a record that makes its collection grow from one page into a tree
/// of pages.
const NEW_TREE_BYTES: u64 = 2_048;

/// The bytes that any sync may add without a memory check, just as ops are applied without one. If
/// the memory limit is below 128 MiB, a 128th of the limit applies instead.
const SMALL_SYNC_BYTES: u64 = 1 << 20;

/// The memory of a node that has a limit.
#[derive(Clone, Copy, Debug)]
pub struct MemoryUse {
    /// Bytes that the data takes.
    pub used: u64,
    /// The bytes at which the node begins to refuse writes.
    pub limit: u64,
}

impl MemoryUse {
    /// Returns the free bytes, if the node may exceed its limit by the fraction `beyond / 32`.
    fn free_bytes(self, beyond: u64) -> u64 {
        self.limit.saturating_add(self.limit / 32 * beyond).saturating_sub(self.used)
    }

    fn is_small(self, bytes: u64) -> bool {
        bytes <= SMALL_SYNC_BYTES.min(self.limit / 128)
    }

    /// Returns true if `bytes` more fit within the limit itself, so that no key has to be evicted.
    pub(crate) fn has_space_for(self, bytes: u64) -> bool {
        bytes <= self.free_bytes(0)
    }

    /// Returns true if a merge into a table with eviction must evict keys now. Client writes begin
    /// to evict at the same memory use.
    pub(crate) fn is_under_pressure(self) -> bool {
        self.used >= self.limit - self.limit / 32
    }

    /// Returns by how many bytes the limit is too low for a merge that adds `bytes`. That is 0 if
    /// the merge goes at most a 16th above the limit.
    pub(crate) fn missing(self, bytes: u64) -> u64 {
        let fits = bytes <= self.free_bytes(2) || self.is_small(bytes);
        if fits { 0 } else { self.used.saturating_add(bytes).saturating_sub(self.limit) }
    }
}

/// How the memory of a merge is checked before each chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MemoryCheck {
    /// The rest of the response must fit.
    EntireResponse,
    /// The same, but the table has an eviction policy, so the check may return
    /// [`MemoryDemand::Eviction`].
    MayEvict,
    /// The node has already allowed this merge, so only the chunk must fit.
    Admitted,
}

/// What a merge needs after its next chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MemoryDemand {
    /// The merge is expected to add this many bytes.
    Bytes(u64),
    /// The merge does not fit, and removing the dead records first would free hardly anything. A
    /// size estimate would then only transfer the response twice. So the node must allow the merge
    /// to evict keys, and check the same chunk again.
    Eviction,
}

impl MemoryDemand {
    /// The demand of a sync that merges nothing, or has just become a size estimate.
    pub(crate) const NONE: MemoryDemand = MemoryDemand::Bytes(0);
}

/// A running estimate of how much a merge makes the table grow, from the chunks that were measured.
#[derive(Clone, Copy, Default)]
pub(super) struct Growth {
    bytes: i64,
    entries: u64,
}

impl Growth {
    /// Returns true if there is enough memory to merge `chunk`, and the `later` versions that are
    /// still to come.
    ///
    /// `is_admitted` is true if the entire response was measured before, and the merge was allowed.
    /// Then only the chunk must fit.
    pub(super) fn allows<S: Store>(
        &mut self,
        replica: &Replica<S>,
        (chunk, later): (&Chunk, u64),
        (seen, reclaimed): (&VersionVector, &Dots),
        memory: MemoryUse,
        is_admitted: bool,
    ) -> bool {
        let entries = chunk.entries();
        let count = if is_admitted { entries } else { entries + later };
        let free = memory.free_bytes(2);
        let sent = chunk.size() as u64;
        let trees = NEW_TREE_BYTES * (chunk.keys.len() + chunk.pages.len()) as u64;
        // Try a cheap upper bound first. Most syncs are far from the limit, and the exact
        // measurement costs an extra lookup of each key.
        let upper_bound = (sent / entries + MAX_RECORD_OVERHEAD).saturating_mul(count);
        let surely_fits = upper_bound <= free.saturating_sub(trees);
        // The first of several chunks is always measured, because `expected` needs a sample.
        if surely_fits && (self.entries > 0 || later == 0) {
            return true;
        }
        // The merge will find the malformed page too, and abandon the sync.
        let Ok(chunk) = chunk.without_pages::<S>() else { return true };
        let before = self.bytes.max(0) as u64;
        let mut structure = 0;
        let stays = |dot: Dot| dot.is_in(reclaimed) || dot.is_in(&chunk.reclaimed);
        // A local version frees its memory if the responder has seen or removed the dot, and does
        // not list it as live. Of the removals that the responder's `seen` does not cover, only
        // those in this chunk are known here. Missing those of earlier chunks can only overestimate
        // the growth.
        let was_known = |dot: Dot| seen.covers(dot) || dot.is_in(&chunk.pending_removals);
        let add = &mut |_: &[u8], bytes| structure += bytes;
        let of_records =
            growth(replica, &chunk.keys, &BTreeSet::new(), seen, &was_known, &stays, add);
        let of_chunk = of_records + structure;
        *self = Growth { bytes: self.bytes + of_chunk, entries: self.entries + entries };
        let of_chunk = of_chunk.max(0) as u64;
        if surely_fits || is_admitted {
            return surely_fits || of_chunk <= memory.free_bytes(3);
        }
        // Expect at least the size of this chunk: it may have one large value, which the average of
        // many small values would hide.
        let rest = self.expected(count).max(of_chunk);
        rest <= free || memory.is_small(before.saturating_add(rest))
    }

    /// Estimates the bytes that `count` further entries add, from the chunks that were measured.
    pub(super) fn expected(&self, count: u64) -> u64 {
        (self.bytes.max(0) as u64 / self.entries.max(1)).saturating_mul(count)
    }
}

/// Returns true if it is not worth removing the dead records before the merge: that could free at
/// most a 16th of the memory limit, and this table has records that the responder has not seen.
///
/// The responder can have deleted only the records that its `seen` covers. Their sizes are unknown
/// without a scan of the table, so each counts as large as the largest record.
pub(super) fn has_little_to_prune<S: Store>(
    replica: &Replica<S>,
    seen: &VersionVector,
    memory: MemoryUse,
) -> bool {
    let origins = replica.origins();
    let all: u64 = origins.iter().map(|origin| origins.live_count(origin)).sum();
    let unknown =
        origins.iter().map(|origin| origins.live_above(origin, seen.seq_of(origin)).len());
    let unknown_count: u64 = unknown.sum();
    let record_bytes = (replica.largest_record() + RECORD_OVERHEAD) as u64;
    unknown_count > 0 && (all - unknown_count).saturating_mul(record_bytes) <= memory.limit / 16
}

/// The result of measuring a sync response that may not fit into memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryNeed {
    /// A lower bound for the bytes by which the rest of the merge would make the table grow at its
    /// peak.
    pub bytes: u64,
    /// True if this table has records that the peer has not seen.
    pub has_own_records: bool,
    /// True if the sync had merged a part of the response before the memory was full.
    pub has_merged: bool,
}

/// Measures how much memory merging a sync response would need, without storing its records.
/// Afterwards it can *prune*: make room for the merge by removing the local records that are dead
/// on the responder.
#[derive(Default)]
pub(super) struct SizeEstimate {
    bytes: i64,
    /// The bytes by which the table would shrink again after its peak size, because later chunks
    /// replace large records. The merge needs this memory until those chunks arrive.
    freed_late: i64,
    /// For each collection, by a hash of its key: the bytes that it needs beside its elements, for
    /// example when it grows from one page into a tree.
    ///
    /// Every chunk of a collection would report that same cost, so only the first one counts. The
    /// cost is dropped if the collection has dead elements, because new elements may reuse their
    /// space.
    structures: BTreeMap<u64, i64>,
    /// The dots that the responder has reclaimed, according to its chunks. They are not dead, so a
    /// new version of their record does not free their memory.
    reclaimed: Dots,
    /// The dots that the responder has removed before its `seen` covered them, according to its
    /// chunks.
    pending_removals: Dots,
    /// The local versions that a chunk would replace, including the dead elements of a small
    /// collection that gets new ones. They are not removed ahead of the merge, because readers
    /// would find the key missing until its new value arrives.
    protected: Dots,
    /// The dots that were live here when the first chunk was measured. Only these may be removed to
    /// make room for the merge. A version that another peer has sent since then is not safe to
    /// remove: the chunk with its key may have passed already, so `protected` may wrongly lack the
    /// version.
    present: Option<Dots>,
    /// All writes whose effects the response may contain. Removing dead records applies parts of
    /// these writes, so readers may then see part of a transaction until `seen` covers them.
    high_water_mark: VersionVector,
    /// The last TTL record of the response so far.
    last_ttl_record: Option<Box<[u8]>>,
    has_merged: bool,
    pass: EstimatePass,
}

/// What the current pass over the dead records does with them.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum EstimatePass {
    #[default]
    Counting,
    /// Removes all dead records except TTL records.
    Pruning,
    /// Removes the dead TTL records, unless readers would then see expired elements.
    PruningTtlRecords,
}

impl SizeEstimate {
    /// Creates the measurement that takes over from a merge which ran out of memory. The arguments
    /// are the state of that merge.
    pub(super) fn after(
        high_water_mark: VersionVector,
        reclaimed: Dots,
        pending_removals: Dots,
        has_merged: bool,
    ) -> SizeEstimate {
        SizeEstimate {
            high_water_mark,
            reclaimed,
            pending_removals,
            has_merged,
            ..SizeEstimate::default()
        }
    }

    pub(super) fn on_chunk<S: Store>(
        &mut self,
        replica: &Replica<S>,
        chunk: &Chunk,
        seen: &VersionVector,
    ) {
        self.high_water_mark.join(&chunk.seen_since);
        self.high_water_mark.join(&chunk.high_water_mark);
        unite(&mut self.reclaimed, &chunk.reclaimed);
        unite(&mut self.pending_removals, &chunk.pending_removals);
        self.on_keys(replica, &chunk.keys, seen);
    }

    fn on_keys<S: Store>(&mut self, replica: &Replica<S>, keys: &[ChunkKey], seen: &VersionVector) {
        self.present.get_or_insert_with(|| replica.origins().all_live());
        let mut of_structures = 0;
        let refused = keys.iter().filter(|chunk_key| self.is_refused(replica, chunk_key));
        let refused: BTreeSet<&[u8]> = refused.map(|chunk_key| &*chunk_key.key).collect();
        let stays = |dot: Dot| dot.is_in(&self.reclaimed);
        let was_known = |dot: Dot| seen.covers(dot) || dot.is_in(&self.pending_removals);
        let of_records =
            growth(replica, keys, &refused, seen, &was_known, &stays, &mut |key, bytes| {
                if bytes > 0 {
                    self.structures.entry(xxh3_64(key)).or_insert_with(|| {
                        of_structures += bytes;
                        bytes
                    });
                }
            });
        self.bytes += of_records;
        self.freed_late = (self.freed_late - of_records - of_structures).max(0);
        for chunk_key in keys {
            replica.store().entries(&chunk_key.key, &mut |entry| {
                if !stays(entry.dot) {
                    self.protected.entry(entry.dot.origin).or_default().insert(entry.dot.seq);
                }
            });
        }
        for records in removals::by_key::<S>(keys) {
            let removals = KeyRemovals::find(replica, records, &was_known, &stays);
            for DeadVersion { dot, .. } in removals.dead() {
                self.protected.entry(dot.origin).or_default().insert(dot.seq);
            }
        }
    }

    /// Returns true if `chunk_key` needs no memory, because the merge would not store it: this node
    /// has reclaimed the element, and its collection has no TTL record here or in the response.
    ///
    /// This happens after an eviction, which reclaims the elements and deletes the TTL record. A
    /// peer keeps sending those elements until it learns of that delete.
    fn is_refused<S: Store>(&mut self, replica: &Replica<S>, chunk_key: &ChunkKey) -> bool {
        let store = replica.store();
        if store.may_hide_others(&chunk_key.key) {
            self.last_ttl_record = Some(chunk_key.key.clone());
            return false;
        }
        let is_missing = |ttl_record: Box<[u8]>| {
            let mut is_stored = false;
            store.entries(&ttl_record, &mut |_| is_stored = true);
            !is_stored && self.last_ttl_record != Some(ttl_record)
        };
        chunk_key.entries.iter().all(|entry| replica.reclaimed().contains(entry.dot))
            && store.ttl_record_of(&chunk_key.key).is_some_and(is_missing)
    }

    pub(super) fn is_pruning(&self) -> bool {
        self.pass != EstimatePass::Counting
    }

    /// Switches from counting the dead records to removing them, from the next step on.
    pub(super) fn prune<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        removals: &mut Removals,
    ) {
        self.pass = EstimatePass::Pruning;
        content.replica_mut().raise_high_water_mark(self.high_water_mark.iter());
        removals.restart();
    }

    /// Counts or removes some dead records. Returns false if there are no more. `seen` is the
    /// responder's version vector.
    pub(super) fn step<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        seen: &VersionVector,
        removals: &mut Removals,
    ) -> bool {
        let Some(found) = removals.step(seen, content.replica(), false) else {
            let goes_on = self.pass == EstimatePass::Pruning;
            if goes_on {
                self.pass = EstimatePass::PruningTtlRecords;
                removals.restart();
            }
            return goes_on;
        };
        let present = self.present.as_ref();
        let is_late = |dead: &DeadVersion| present.is_some_and(|dots| !dead.dot.is_in(dots));
        let steps = removals::by_step::<S>(&found).filter(|step| !step.iter().any(is_late));
        let may_go = |dead: &&DeadVersion| !dead.dot.is_in(&self.protected);
        if self.pass == EstimatePass::Counting {
            let found = steps.flatten().filter(may_go);
            let removals = prunable(content.replica(), found, seen, removals.end());
            let saved = &mut |key: &[u8], _| _ = self.structures.remove(&xxh3_64(key));
            self.bytes += content.replica().store().growth(&removals, saved);
            return true;
        }
        for step in steps {
            content.in_one_step(step.len(), |content| {
                for dead in step.iter().filter(may_go) {
                    self.prune_version(content, dead, seen, removals.end());
                }
            });
        }
        true
    }

    /// Removes `dead` ahead of the merge. A TTL record or a range tombstone stays if readers might
    /// otherwise see expired or deleted elements.
    fn prune_version<S: Store>(
        &self,
        content: &mut TableContent<S>,
        dead: &DeadVersion,
        seen: &VersionVector,
        end: &SyncEnd,
    ) {
        let store = content.replica().store();
        let time = content.replica().time();
        let is_free = !store.may_hide_others(&dead.key)
            || self.pass == EstimatePass::PruningTtlRecords
                && !store.hides_elements(&dead.key, time);
        if is_free && !content.replica().awaits_elements(&dead.key) {
            // This removal may be only a part of a transaction, so mark the table as incomplete
            // (catching up). `prune` has done so too, but the mark may have been dropped meanwhile.
            content.replica_mut().raise_high_water_mark(self.high_water_mark.iter());
            merge::remove(content, dead, seen, end);
        }
    }

    pub(super) fn need<S: Store>(&self, replica: &Replica<S>, seen: &VersionVector) -> MemoryNeed {
        let at_end = self.bytes + self.structures.values().sum::<i64>();
        MemoryNeed {
            bytes: (at_end + self.freed_late).max(0) as u64,
            has_own_records: replica.origins().has_live_above(|origin| seen.seq_of(origin)),
            has_merged: self.has_merged,
        }
    }
}

/// Returns those of the dead versions `found` that can be removed ahead of the merge, and so count
/// as freed memory.
///
/// A TTL record is removed only after its elements, so it counts as removable if some of its
/// elements are. That is too optimistic if other elements stay, but the response is then measured
/// again after the removals.
fn prunable<'a, S: Store>(
    replica: &Replica<S>,
    found: impl Iterator<Item = &'a DeadVersion>,
    seen: &VersionVector,
    end: &SyncEnd,
) -> Vec<Replacement<'a>> {
    let store = replica.store();
    let time = replica.time();
    let by = Reclaimer::Responder(seen, end);
    let is_free = |DeadVersion { key, dot, .. }: &DeadVersion| {
        let hides = store.may_hide_others(key) && store.hides_elements(key, time);
        let is_kept = || replica.keeps_stored(key, *dot, time, by) == Some(true);
        !(hides || dot.is_in(&end.reclaimed) && is_kept())
    };
    let classified: Vec<_> = found.map(|dead| (dead, is_free(dead))).collect();
    let free = classified.iter().filter(|(_, is_free)| *is_free);
    let shrinking: BTreeSet<_> = free.filter_map(|(it, _)| store.ttl_record_of(&it.key)).collect();
    let counted =
        classified.iter().filter(|(dead, is_free)| *is_free || shrinking.contains(&dead.key));
    counted.map(|(it, _)| Replacement { key: &it.key, gone: vec![it.dot], new: vec![] }).collect()
}

/// Returns the bytes by which the records `keys` of a response would make the store grow (see
/// [`Store::growth`], which also explains `structure`).
///
/// - `refused` has the keys that the merge would not store.
/// - `seen` is the responder's version vector.
/// - `was_known` is true for the dots that the responder has seen or removed. A new version can
///   replace those.
/// - `stays` is true for the dots that the responder has only reclaimed. A new version does not
///   replace those.
fn growth<S: Store>(
    replica: &Replica<S>,
    keys: &[ChunkKey],
    refused: &BTreeSet<&[u8]>,
    seen: &VersionVector,
    was_known: &dyn Fn(Dot) -> bool,
    stays: &dyn Fn(Dot) -> bool,
    structure: &mut dyn FnMut(&[u8], i64),
) -> i64 {
    let with_removals = |records| (records, KeyRemovals::find(replica, records, was_known, stays));
    let runs: Vec<_> = removals::by_key::<S>(keys).map(with_removals).collect();
    let mut changes = Vec::new();
    for (records, removals) in &runs {
        let first = changes.len();
        let merged = records.iter().filter(|chunk_key| !refused.contains(&*chunk_key.key));
        changes
            .extend(merged.filter_map(|chunk_key| change_by(replica, chunk_key, was_known, stays)));
        for dead in removals.dead().iter().filter(|dead| !removals.is_kept(replica, dead, seen)) {
            if !changes[first..].iter().any(|change| change.gone.contains(&dead.dot)) {
                changes.push(Replacement { key: &dead.key, gone: vec![dead.dot], new: vec![] });
            }
        }
        // The store measures the changes of a collection together only if they are adjacent.
        changes[first..].sort_by_key(|change| S::locate(change.key).subkey.is_some());
    }
    replica.store().growth(&changes, structure)
}

/// Returns the change that `chunk_key` would make to its record, if it adds a version. Concurrent
/// values both stay until the merge is over, unless the last writer wins.
fn change_by<'a, S: Store>(
    replica: &Replica<S>,
    chunk_key: &'a ChunkKey,
    was_known: &dyn Fn(Dot) -> bool,
    stays: &dyn Fn(Dot) -> bool,
) -> Option<Replacement<'a>> {
    let origins = replica.origins();
    let is_new =
        |dot| !origins.refuses(dot) && !origins.is_live(dot) || replica.reclaimed().contains(dot);
    let new: Vec<_> =
        chunk_key.entries.iter().filter(|entry| is_new(entry.dot)).map(Entry::as_ref).collect();
    if new.is_empty() {
        return None;
    }
    let mut gone = Vec::new();
    replica.store().entries(&chunk_key.key, &mut |EntryRef { dot, .. }| {
        let may_go = was_known(dot) || replica.remembers_deletes();
        let comes_again = new.iter().any(|entry| entry.dot == dot);
        gone.extend((may_go && !chunk_key.lists(dot) && !stays(dot) || comes_again).then_some(dot));
    });
    Some(Replacement { key: &chunk_key.key, gone, new })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigHistory, Consistency, TableConfig};
    use crate::entry::WriteMeta;
    use crate::id::Incarnation;
    use crate::{BTreeStore, Timestamp};

    #[test]
    fn a_new_entry_does_not_take_the_memory_of_a_reclaimed_one() {
        let origin = Incarnation(2);
        let [old, new] = [1, 2].map(|seq| Entry {
            dot: Dot { origin, seq },
            timestamp: Timestamp(seq),
            meta: WriteMeta::default(),
            expires: None,
            value: Some([7; 1_000].into()),
        });
        let config = TableConfig::database(Consistency::Ordered);
        let store = BTreeStore::default();
        let mut replica = Replica::new(Incarnation(1), store, &config, ConfigHistory::default());
        replica.merge(b"k", &[], Some(old.as_ref()), false);
        let chunk_key = ChunkKey::new((*b"k").into(), Vec::new(), [new].into());
        let seen = [(origin, 2)].into_iter().collect();
        let memory = MemoryUse { used: 1_000, limit: 1_000 };
        for is_reclaimed in [false, true] {
            let mut chunk = Chunk { keys: vec![chunk_key.clone()], ..Chunk::default() };
            chunk.reclaimed.extend(is_reclaimed.then(|| (origin, [1].into_iter().collect())));
            let known = (&seen, &Dots::new());
            let fits = Growth::default().allows(&replica, (&chunk, 0), known, memory, false);
            assert_eq!(fits, !is_reclaimed);
            let mut estimate = SizeEstimate::default();
            estimate.on_chunk(&replica, &chunk, &seen);
            assert_eq!(estimate.need(&replica, &seen).bytes >= 1_000, is_reclaimed);
            // The new version does not replace the reclaimed one, so only the search for dead
            // versions can free that memory.
            assert_eq!(old.dot.is_in(&estimate.protected), !is_reclaimed);
        }
    }
}
