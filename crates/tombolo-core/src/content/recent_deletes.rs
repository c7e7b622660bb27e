//! Keeps a TTL update from bringing back a value that was deleted concurrently
//! (rule "Expiry and clocks").
//!
//! Suppose that node A runs `DEL k` while node B runs `EXPIRE k 60`. B's TTL update is a new
//! version with the old value, and A's delete has not seen it. In a table without tombstones, `k`
//! would be back after the merge.
//!
//! So both writes name their *original*, the write that created the value, and each replica
//! remembers the originals of deleted values until every node has the deletes. A TTL update with
//! such an original is *stale*, and the replica deletes it by a write of its own. If a delete is
//! forgotten early, no data is lost: the TTL update stays.
//!
//! A delete names only one original, but it may remove several values in a *bag*, a table with
//! several values for each key. For example, the client leases L and M have each added their own
//! *copy* of `ada`, and `SREM` removes both. A replica therefore also remembers each copy that it
//! removes when it writes or applies the delete.

use crate::causality::{Dot, VersionVector};
use crate::entry::{EntryRef, OriginalWrite};
use crate::id::{Incarnation, mix};
use crate::replica::Replica;
use crate::store::Store;
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::mem;
use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Minimum number of recent deletes that are remembered. Each takes about 15 bytes.
const MIN_REMEMBERED_DELETES: usize = 100_000;

/// Number of deletes that are remembered even under memory pressure.
const REMEMBERED_UNDER_PRESSURE: usize = 10_000;

/// Remembers the recently deleted values of a table, in order to find *stale* TTL updates: those
/// that were concurrent with the delete of their value, and would bring the value back. The deletes
/// are kept in two generations, `newer` and `older`, which are each forgotten as a whole.
#[derive(Default, Debug)]
pub struct RecentDeletes {
    newer: DeleteGeneration,
    older: DeleteGeneration,
    /// The keys that may have a TTL update of a deleted value, each with the write that created
    /// that value.
    overtaken: BTreeSet<(Box<[u8]>, OriginalWrite)>,
    /// True while the table does not merge with another side of a partition, for example because an
    /// operator must choose a side first. No deletes are remembered meanwhile.
    is_merge_blocked: bool,
    /// The number of deletes that were forgotten to save memory, without waiting until they were
    /// stable, since the last call of [`RecentDeletes::take_dropped_count`].
    dropped_count: u64,
}

/// A group of remembered deletes from one span of time, which are all forgotten together.
#[derive(Default, Debug)]
struct DeleteGeneration {
    /// For each deleted value, a hash of its key and of the write that created the value.
    values: HashTable<u64>,
    /// For each origin, the sequence number of its last delete in this generation. The generation
    /// can be forgotten once all these dots are stable.
    last: VersionVector,
}

impl DeleteGeneration {
    fn contains(&self, value: u64) -> bool {
        self.values.find(value, |known| *known == value).is_some()
    }
}

/// The TTL updates of a value that was deleted concurrently.
#[derive(Debug)]
pub struct StaleTtlUpdates {
    /// The key that has the TTL updates.
    pub key: Box<[u8]>,
    /// The write that made the value.
    pub original: OriginalWrite,
    /// The number of table alterations that the writers of the TTL updates knew (see
    /// `WriteMeta::config_version`). The write that deletes the updates carries the same number.
    pub config_version: u8,
    /// The dots of the TTL updates.
    pub dots: Vec<Dot>,
}

/// Returns the hash under which a deleted value of `key` is remembered.
fn hash_of_value(key: &[u8], original: OriginalWrite) -> u64 {
    // Without `mix`, similar short keys with similar timestamps would collide.
    xxh3_64_with_seed(key, mix(original.origin.0 ^ mix(original.timestamp.0)))
}

impl RecentDeletes {
    /// Call this for each version of `key` that the replica has just written or merged. A delete is
    /// remembered. A TTL update of a value whose delete is remembered is queued for
    /// [`RecentDeletes::take_stale_ttl_updates`].
    #[inline]
    pub fn on_version<S: Store>(
        &mut self,
        key: &[u8],
        version: &EntryRef<'_>,
        replica: &Replica<S>,
    ) {
        let Some(original) = version.meta.original.filter(|_| !self.is_merge_blocked) else {
            return;
        };
        self.on_version_with_original(key, version, original, replica);
    }

    /// Handles a TTL update or a delete of the value that `original` created.
    #[inline(never)]
    fn on_version_with_original<S: Store>(
        &mut self,
        key: &[u8],
        version: &EntryRef<'_>,
        original: OriginalWrite,
        replica: &Replica<S>,
    ) {
        // Ignore TTL records. In a TTL record, `original` is the creation time of the collection,
        // which concurrent TTL records share. Deleting one TTL record must not remove the others.
        if replica.store().may_hide_others(key) {
            return;
        }
        if version.value.is_none() {
            return self.on_delete(key, version, original, replica);
        }
        let value = hash_of_value(key, original);
        if self.newer.contains(value) || self.older.contains(value) {
            self.overtaken.insert((key.into(), original));
        }
    }

    /// Remembers the values that `delete` has removed. If `key` still has TTL updates of those
    /// values, queues the updates for deletion. `delete` must be the replica's last change, and
    /// `named` is its `meta.original`: the write that created the deleted value.
    fn on_delete<S: Store>(
        &mut self,
        key: &[u8],
        delete: &EntryRef<'_>,
        named: OriginalWrite,
        replica: &Replica<S>,
    ) {
        // In a bag (a table with several values for each key), one delete may remove equal values
        // of several owners, so remember all those values. The exception is a delete that leaves a
        // tombstone. Such a delete also removes values that its writer had not seen, and those must
        // not be remembered as deleted.
        let removes_copies =
            replica.is_bag() && !replica.remembers_deletes_of(delete.meta.config_version);
        let copies =
            removes_copies.then(|| replica.delta().removed_originals(delete.timestamp.millis()));
        let deleted = copies.into_iter().flatten().filter(|it| *it != named).chain([named]);
        for original in deleted.clone() {
            self.remember(hash_of_value(key, original), delete.dot);
        }
        if replica.delta().has_emptied() {
            return;
        }
        let originals: BTreeSet<OriginalWrite> = deleted.collect();
        replica.store().entries(key, &mut |entry| {
            let updated = entry.meta.original.filter(|it| originals.contains(it));
            self.overtaken.extend(updated.map(|original| (key.into(), original)));
        });
    }

    /// Records whether the merge with another side of a partition is blocked, for example until an
    /// operator chooses a side. While it is blocked, no delete is remembered, and the earlier ones
    /// are forgotten. The operator may choose the other side, whose values then win, whatever was
    /// deleted here.
    pub fn set_merge_blocked(&mut self, is_merge_blocked: bool) {
        if is_merge_blocked || self.is_merge_blocked {
            *self = RecentDeletes {
                is_merge_blocked,
                dropped_count: self.dropped_count,
                ..RecentDeletes::default()
            };
        }
    }

    fn remember(&mut self, value: u64, delete: Dot) {
        if self.newer.values.len() >= MIN_REMEMBERED_DELETES {
            self.dropped_count += self.older.values.len() as u64;
            // The new generation will be as large, so it reuses the memory of the one that ends.
            mem::swap(&mut self.older, &mut self.newer);
            self.newer.values.clear();
            self.newer.last = VersionVector::default();
        }
        self.newer.values.entry(value, |known| *known == value, |known| *known).or_insert(value);
        self.newer.last.raise(delete.origin, delete.seq);
    }

    /// Returns the next TTL updates that the caller must delete, because their value was deleted
    /// concurrently. Skips the queued updates that the replica no longer stores.
    pub fn take_stale_ttl_updates<S: Store>(
        &mut self,
        replica: &Replica<S>,
    ) -> Option<StaleTtlUpdates> {
        loop {
            let (key, original) = self.overtaken.pop_first()?;
            if let Some(overtaken) = StaleTtlUpdates::find(replica, &key, original) {
                return Some(overtaken);
            }
        }
    }

    /// Forgets the older generation of deletes once all of them are stable, because every
    /// concurrent TTL update has arrived by then. `stable` returns the sequence number up to which
    /// the dots of an origin are stable.
    pub fn forget_stable(&mut self, stable: impl Fn(Incarnation) -> u64) {
        if self.older.last.iter().all(|(origin, seq)| seq <= stable(origin)) {
            self.older = mem::take(&mut self.newer);
        }
    }

    /// Frees memory by forgetting deletes, the older generation first, until at most `keys` remain.
    /// `keys` is the number of keys in the table, but a minimum of `REMEMBERED_UNDER_PRESSURE`
    /// deletes is always allowed. Without this, 16 empty tables could keep 50 MiB of deletes for a
    /// node that is down.
    pub fn shrink_to(&mut self, keys: usize) {
        while self.len() > keys.max(REMEMBERED_UNDER_PRESSURE) {
            self.dropped_count += self.older.values.len() as u64;
            self.older = mem::take(&mut self.newer);
        }
    }

    /// Returns the number of deletes since the last call that were forgotten to save memory,
    /// without waiting until they were stable.
    pub fn take_dropped_count(&mut self) -> u64 {
        mem::take(&mut self.dropped_count)
    }

    /// Number of deletes that are remembered.
    pub fn len(&self) -> usize {
        self.newer.values.len() + self.older.values.len()
    }
}

impl StaleTtlUpdates {
    /// Finds the TTL updates under `key` of the value that `original` created. Skips an update that
    /// was written under a config in which deletes leave tombstones. Deleting that update would
    /// leave a tombstone, which could remove other values of the key.
    fn find<S: Store>(
        replica: &Replica<S>,
        key: &[u8],
        original: OriginalWrite,
    ) -> Option<StaleTtlUpdates> {
        let mut dots = Vec::new();
        let mut config_version = None;
        replica.store().entries(key, &mut |entry| {
            let is_ttl_update = entry.value.is_some() && entry.meta.original == Some(original);
            if is_ttl_update && !replica.remembers_deletes_of(entry.meta.config_version) {
                dots.push(entry.dot);
                config_version = config_version.max(Some(entry.meta.config_version));
            }
        });
        config_version.map(|config_version| StaleTtlUpdates {
            key: key.into(),
            original,
            config_version,
            dots,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_deletes_are_remembered_while_a_node_is_away() {
        let mut recent_deletes = RecentDeletes::default();
        let count = 3 * MIN_REMEMBERED_DELETES as u64 + 1;
        for seq in 1..=count {
            recent_deletes.remember(mix(seq), Dot { origin: Incarnation(1), seq });
        }
        recent_deletes.forget_stable(|_| 0);
        assert_eq!(recent_deletes.len(), MIN_REMEMBERED_DELETES + 1);
        assert_eq!(recent_deletes.take_dropped_count(), 2 * MIN_REMEMBERED_DELETES as u64);
        recent_deletes.forget_stable(|_| count - 1);
        recent_deletes.forget_stable(|_| count - 1);
        assert_eq!(recent_deletes.len(), 1);
        recent_deletes.forget_stable(|_| count);
        assert_eq!(recent_deletes.len(), 0);
    }
}
