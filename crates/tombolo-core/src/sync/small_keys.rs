//! Lets a sync change a small key in one step.
//!
//! A sync copies records, and each field of a hash is a record. Suppose that node A runs
//! `HDEL h old` and `HSET h x 1 y 2` in one transaction, while node B is cut off. If the heal
//! brought the records one by one, and removed `old` at its end, readers on B would first see `x`
//! without `y`, and then both beside `old`.
//!
//! So all parts of a sync treat a small key as a unit:
//!
//! - The responder [reads](visit) the entire key at once. One chunk has all records that the
//!   requester lacks, and the live dots of the other records.
//! - The requester adds these records, and makes the [`KeyRemovals`] that follow from the dots, in
//!   one batch of the store.
//! - A key that has only lost records is in no chunk. The end of the sync finds all its
//!   [dead records](find_dead) together, and removes them in one batch.
//!
//! Invariant: if a key is small on both nodes, readers see all that one response changes in it, or
//! nothing.
//!
//! There are two exceptions. A range tombstone goes at the end, because its elements may still
//! arrive. So does a TTL record that has expired on the responder, or whose key is in no chunk: it
//! may have to hide an element that a third node is still sending.

use super::removals::DeadVersion;
use crate::clock::{Dot, VersionVector};
use crate::entry::EntryRef;
use crate::message::{ChunkKey, SyncEnd};
use crate::replica::{Reclaimer, Replica};
use crate::store::Store;
use alloc::vec::Vec;
use core::ops::ControlFlow;

/// Number of entries up to which a key is small. The docs promise 128 elements. The rest is for the
/// records that clients do not see, such as counter shards and the TTL record.
pub const MAX_SMALL_KEY_ENTRIES: usize = 256;

/// Bytes up to which a key is small: those of the key itself, and the names and values of its
/// records. The docs promise half of that, for the same reason.
const MAX_SMALL_KEY_BYTES: usize = 8 << 10;

/// Passes the entries of the clients' key `key` to `visit_entry`, each with the key of its record. Returns
/// false if the key is not small. `visit_entry` has then got only some entries.
///
/// In a table without collections every key is one record, and the result is always false.
pub(super) fn visit<S: Store>(
    replica: &Replica<S>,
    key: &[u8],
    visit_entry: &mut dyn FnMut(&[u8], EntryRef<'_>),
) -> bool {
    let max_entries = replica.small_key_entries();
    if max_entries == 0 {
        return false;
    }
    let mut entries = 0;
    let mut bytes = key.len();
    let walked = replica.store().walk_key(key, &mut |record, entry| {
        entries += 1;
        bytes += record.len() - key.len() + entry.value.map_or(0, <[u8]>::len);
        if entries > max_entries || bytes > MAX_SMALL_KEY_BYTES {
            return ControlFlow::Break(());
        }
        visit_entry(record, entry);
        ControlFlow::Continue(())
    });
    walked.is_continue()
}

/// Returns true if two records belong to the same key of clients.
pub(super) fn have_same_key<S: Store>(record: &[u8], other: &[u8]) -> bool {
    S::locate(record).key == S::locate(other).key
}

/// Splits the records of a chunk into runs, one for each key of clients.
pub(super) fn by_key<S: Store>(records: &[ChunkKey]) -> impl Iterator<Item = &[ChunkKey]> {
    records.chunk_by(|one, other| have_same_key::<S>(&one.key, &other.key))
}

/// Splits dead events into the steps of their removal: all of one small key, or else a single one.
pub(super) fn by_step<S: Store>(found: &[DeadVersion]) -> impl Iterator<Item = &[DeadVersion]> {
    found.chunk_by(|one, other| {
        one.is_of_small_key && other.is_of_small_key && have_same_key::<S>(&one.key, &other.key)
    })
}

/// Returns the values of the clients' key `key` that are gone on the responder, without range
/// tombstones. The result is empty if the key is not small.
pub(super) fn find_dead<S: Store>(
    replica: &Replica<S>,
    key: &[u8],
    is_gone: impl Fn(Dot) -> bool,
) -> Vec<DeadVersion> {
    let mut found = Vec::new();
    let is_small = visit(replica, key, &mut |record, entry| {
        let may_go = || entry.value.is_some() && !replica.range_tombstones().contains(record);
        if is_gone(entry.dot) && may_go() {
            found.push(DeadVersion { is_of_small_key: true, ..DeadVersion::of(record, &entry) });
        }
    });
    if is_small { found } else { Vec::new() }
}

/// The values that a small key loses in the step in which it gets the records of a chunk.
#[derive(Default)]
pub(super) struct KeyRemovals {
    /// The values that the responder has seen, and does not list. TTL records come last.
    dead: Vec<DeadVersion>,
    /// Says of each of them if it is dead or reclaimed, as the end of the response will.
    end: SyncEnd,
}

impl KeyRemovals {
    /// Finds the removals for `records`, which are one run of [`by_key`]. There are none unless the
    /// key is small on both nodes. `seen` is what the responder had seen when it read the key.
    pub(super) fn find<S: Store>(
        replica: &Replica<S>,
        records: &[ChunkKey],
        seen: &VersionVector,
        is_reclaimed: &dyn Fn(Dot) -> bool,
    ) -> KeyRemovals {
        let Some(ChunkKey { key, rest_of_key: Some(rest), .. }) = records.last() else {
            return KeyRemovals::default();
        };
        let is_listed = |dot| rest.contains(&dot) || records.iter().any(|found| found.lists(dot));
        let is_gone = |dot| seen.covers(dot) && !is_listed(dot);
        let mut dead = find_dead(replica, S::locate(key).key, is_gone);
        let is_ttl_record = |dead: &DeadVersion| replica.store().may_hide_others(&dead.key);
        dead.retain(|dead| !(is_ttl_record(dead) && is_reclaimed(dead.dot)));
        dead.sort_by_key(is_ttl_record);
        let mut end = SyncEnd::default();
        for DeadVersion { dot, .. } in &dead {
            let dots =
                if is_reclaimed(*dot) { &mut end.reclaimed } else { &mut end.pending_removals };
            dots.entry(dot.origin).or_default().insert(dot.seq);
        }
        KeyRemovals { dead, end }
    }

    /// Returns all values that are gone on the responder, in the order of their removal.
    pub(super) fn dead(&self) -> &[DeadVersion] {
        &self.dead
    }

    /// Returns the end that a response would have if it were about this key alone.
    pub(super) fn end(&self) -> &SyncEnd {
        &self.end
    }

    /// Returns true if `dead` stays, because it has only expired on the responder, and is alive
    /// here (rule 18, "expired collections").
    pub(super) fn is_kept<S: Store>(
        &self,
        replica: &Replica<S>,
        dead: &DeadVersion,
        seen: &VersionVector,
    ) -> bool {
        let by = Reclaimer::Responder(seen, &self.end);
        dead.dot.is_in(&self.end.reclaimed)
            && replica.keeps_held(&dead.key, dead.dot, replica.time(), by) == Some(true)
    }
}
