//! Finds the local versions that a sync must remove, and keeps small keys atomic (rule "Syncs").
//!
//! # Removals
//!
//! A deleted record is in no chunk. Instead, the end of a response lists the responder's live dots.
//! A local dot that the responder has seen and does not list is dead. The table has no index from
//! dots to keys, so [`Removals`] walks the table in short steps to find those versions.
//!
//! # Small keys
//!
//! A sync changes a small client key, such as a hash with a few fields, in one step.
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
//! - A key that has only lost records is in no chunk. The end of the sync finds all its [dead
//!   records](find_dead) together, and removes them in one batch.
//!
//! Invariant: if a key is small on both nodes, readers see either all or none of the changes that
//! one response makes to the key.
//!
//! There are two exceptions. A range tombstone is removed only at the end of the sync, because its
//! elements may still arrive. The same goes for a TTL record that has expired on the responder, or
//! whose key is in no chunk: the TTL record may have to hide an element that a third node is still
//! sending.
//!
//! # Terms
//!
//! A *client key* is a key as clients know it, with all its records. It is *small* if it has at
//! most 256 versions and 8 KiB. A version is *gone* on the responder if it is dead or reclaimed
//! there. `sync/mod.rs` defines the other terms.

use crate::causality::{Dot, DotSet, Dots, VersionVector};
use crate::entry::EntryRef;
use crate::message::{ChunkKey, OpRef, SyncEnd};
use crate::replica::{Reclaimer, Replica};
use crate::store::{PageChoice, Store, StoredPage, WalkCursor};
use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::ControlFlow;

/// The number of dead TTL records that one step of the search returns. They are returned after all
/// other dead versions.
const LAST_REMOVALS_PER_STEP: usize = 1_024;

/// The number of versions up to which a client key counts as small, so that a sync changes all its
/// records at once. The docs promise that for 128 elements. The margin is for records that clients
/// do not see, such as counter shards and the TTL record.
pub const MAX_SMALL_KEY_ENTRIES: usize = 256;

/// The bytes up to which a client key counts as small, so that a sync changes all its records at
/// once. The key itself and the names and values of its records count. The docs promise half of
/// this size, to leave a margin for records that clients do not see.
const MAX_SMALL_KEY_BYTES: usize = 8 << 10;

/// The search for the versions that a sync must remove: those that are live here, but dead on the
/// node that sent the response. The table has no index from dots to keys, so the search scans the
/// table in short steps.
pub(super) struct Removals {
    /// The end of the response, with the responder's live dots.
    end: SyncEnd,
    /// The dead dots whose keys the scan of the table has not found yet.
    dead: Dots,
    /// The dead dots whose keys the scan of the table has found. They are still live here while
    /// their removal is buffered.
    found: Dots,
    /// The dead TTL records that the walk has found (see [`Store::may_hide_others`]). They are
    /// removed last, so that readers do not see the expired elements of their collections again.
    last: Vec<DeadVersion>,
    /// The position at which the scan of the table continues. `None` when the scan is over.
    next: Option<WalkCursor>,
}

/// A local version that is dead or reclaimed on the responder.
#[derive(Clone)]
pub(super) struct DeadVersion {
    pub(super) key: Box<[u8]>,
    pub(super) dot: Dot,
    /// True if the version has an expiry.
    pub(super) expires: bool,
    /// True if the version belongs to a small key, such as a hash with a few fields. All dead
    /// versions of such a key must be removed in one step, so that readers never see half of the
    /// change.
    pub(super) is_of_small_key: bool,
}

impl DeadVersion {
    pub(super) fn of(key: &[u8], entry: &EntryRef<'_>) -> DeadVersion {
        let expires = entry.expires.is_some();
        DeadVersion { key: key.into(), dot: entry.dot, expires, is_of_small_key: false }
    }
}

impl Removals {
    pub(super) fn new(end: SyncEnd) -> Removals {
        Removals {
            end,
            dead: Dots::new(),
            found: Dots::new(),
            last: Vec::new(),
            next: Some(WalkCursor::START),
        }
    }

    /// Begins the search again.
    pub(super) fn restart(&mut self) {
        *self = Removals::new(core::mem::take(&mut self.end));
    }

    /// Returns true once the first step was done.
    pub(super) fn is_begun(&self) -> bool {
        self.next != Some(WalkCursor::START)
    }

    /// The last message of the response.
    pub(super) fn end(&self) -> &SyncEnd {
        &self.end
    }

    /// Returns the value that `op` writes, if that value is dead or reclaimed on the responder.
    pub(super) fn find_in(&self, op: &OpRef<'_>, seen: &VersionVector) -> Option<DeadVersion> {
        let dot = op.entry.dot;
        let is_gone = self.end.is_dead(dot, seen) || dot.is_in(&self.end.reclaimed);
        (is_gone && op.entry.value.is_some()).then(|| DeadVersion::of(op.key, &op.entry))
    }

    /// Does one step of the search for dead versions. Returns those that the step has found, or
    /// `None` when the search is complete.
    ///
    /// With `until_none`, the search is repeated until it finds nothing. A merge needs that,
    /// because the table may change during the search. All other kinds of sync search only once.
    pub(super) fn step<S: Store>(
        &mut self,
        seen: &VersionVector,
        replica: &Replica<S>,
        until_none: bool,
    ) -> Option<Vec<DeadVersion>> {
        // A merge searches until nothing is dead, because a third node may meanwhile have sent a
        // value that is dead on the responder. A preview searches once.
        let is_first = self.next == Some(WalkCursor::START) && self.dead.is_empty();
        if is_first || until_none && (self.dead.is_empty() || self.next.is_none()) {
            self.dead = self.search(seen, replica);
            self.next = Some(WalkCursor::START);
        }
        debug_assert!(self.dead.values().all(|dots| !dots.is_empty()), "the search can end");
        let Some(from) = self.next.clone().filter(|_| !self.dead.is_empty()) else {
            let rest = self.last.len().saturating_sub(LAST_REMOVALS_PER_STEP);
            return Some(self.last.split_off(rest)).filter(|last| !last.is_empty());
        };
        let mut found = self.walk(&from, seen, replica);
        // A merge postpones TTL records until the end. Other syncs do not: a preview, for example,
        // needs the versions of one key together.
        let comes_last =
            |it: &mut DeadVersion| until_none && replica.store().may_hide_others(&it.key);
        self.last.extend(found.extract_if(.., comes_last));
        Some(found)
    }

    /// Returns the dots that are live here, but that the responder has removed. Either its `seen`
    /// covers the dot and the dot is not live there, or it has removed the dot before `seen`
    /// covered it (a pending removal).
    ///
    /// Tombstones are left out, and stay until they are stable. Before `seen` has advanced, an
    /// older version may still arrive, and would become visible without the tombstone.
    fn search<S: Store>(&self, seen: &VersionVector, replica: &Replica<S>) -> Dots {
        let origins = replica.origins();
        let mut dead = Dots::new();
        for theirs in &self.end.live {
            let Some(mine) = origins.live(theirs.origin) else {
                continue;
            };
            let mut gone: DotSet = mine - &theirs.live;
            // The responder has not seen dots above its `seen`, so those dots are not dead.
            gone.remove_range(seen.seq_of(theirs.origin).saturating_add(1)..);
            if !gone.is_empty() {
                dead.insert(theirs.origin, gone);
            }
        }
        for dot in Dot::each(&self.end.pending_removals) {
            if origins.is_live(dot) {
                dead.entry(dot.origin).or_default().insert(dot.seq);
            }
        }
        for (origin, gone) in &mut dead {
            if let Some(tombstones) = replica.tombstones().of(*origin) {
                *gone -= tombstones;
            }
            if let Some(found) = self.found.get(origin) {
                *gone -= found;
            }
        }
        // Drop empty sets: an empty map signals that the search is complete.
        dead.retain(|_, gone| !gone.is_empty());
        dead
    }

    /// Scans the next part of the table, starting at `from`, and returns the dead versions in it.
    /// The dead versions of a small collection must be removed together. So if the scan finds one,
    /// all of them are returned, even those that the scan has not reached.
    fn walk<S: Store>(
        &mut self,
        from: &WalkCursor,
        seen: &VersionVector,
        replica: &Replica<S>,
    ) -> Vec<DeadVersion> {
        let mut walked: Vec<DeadVersion> = Vec::new();
        // Most pages have no dead version, and reading only their dots is much cheaper.
        let offer =
            &mut |page: &dyn StoredPage| match page.all_dots(&mut |it| !it.is_in(&self.dead)) {
                true => PageChoice::Skip,
                false => PageChoice::VisitRecords,
            };
        self.next = replica.store().walk_pages(from, offer, &mut |key, entry| {
            if entry.dot.is_in(&self.dead) {
                walked.push(DeadVersion::of(key, &entry));
            }
        });
        let mut found = Vec::new();
        for run in walked.chunk_by(|a, b| have_same_key::<S>(&a.key, &b.key)) {
            // Find the other dead versions of the same collection. Use the responder's live dots in
            // `self.end` for that. `self.dead` was computed earlier, and lacks the versions that a
            // third node has sent since.
            let is_gone = |dot: Dot| !dot.is_in(&self.found) && self.end.is_gone(dot, seen);
            let mut together = find_dead(replica, S::locate(&run[0].key).key, is_gone);
            together.retain(|dead| !replica.store().may_hide_others(&dead.key));
            together.iter().for_each(|dead| _ = self.note_found(dead.dot));
            found.extend(run.iter().filter(|dead| self.note_found(dead.dot)).cloned());
            found.append(&mut together);
        }
        found
    }

    /// Moves `dot` from the dead dots to the found ones. Returns false if it was found before.
    fn note_found(&mut self, dot: Dot) -> bool {
        if let Some(of_origin) = self.dead.get_mut(&dot.origin) {
            of_origin.remove(dot.seq);
            if of_origin.is_empty() {
                self.dead.remove(&dot.origin);
            }
        }
        self.found.entry(dot.origin).or_default().insert(dot.seq)
    }
}

/// Passes all versions of the client key `key` to `visit_entry`, each with the key of its record,
/// provided that the key is small enough for a sync to change it at once.
///
/// Returns false if the key has too many versions or bytes. `visit_entry` has then got only some of
/// them. In a table without collections every key is one record, and the result is always false.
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

/// Returns true if two records belong to the same client key.
fn have_same_key<S: Store>(record: &[u8], other: &[u8]) -> bool {
    S::locate(record).key == S::locate(other).key
}

/// Splits the records of a chunk into runs, one for each client key.
pub(super) fn by_key<S: Store>(records: &[ChunkKey]) -> impl Iterator<Item = &[ChunkKey]> {
    records.chunk_by(|one, other| have_same_key::<S>(&one.key, &other.key))
}

/// Splits dead versions into the groups that must each be removed in one step. A group is either
/// all dead versions of one small key, such as a hash with a few fields, or a single version.
pub(super) fn by_step<S: Store>(found: &[DeadVersion]) -> impl Iterator<Item = &[DeadVersion]> {
    found.chunk_by(|one, other| {
        one.is_of_small_key && other.is_of_small_key && have_same_key::<S>(&one.key, &other.key)
    })
}

/// Returns the values of the client key `key` that are dead or reclaimed on the responder
/// (`is_gone`), except range tombstones. The result is empty if the key is too large for a sync to
/// change it at once.
fn find_dead<S: Store>(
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

/// The values that a sync must remove from one small key, such as the deleted fields of a small
/// hash. They are removed in the same step that adds the key's new records from a chunk, so that
/// readers never see half of the change.
#[derive(Default)]
pub(super) struct KeyRemovals {
    /// The local values whose dots the responder has seen or removed, and does not list as live.
    /// TTL records come last.
    dead: Vec<DeadVersion>,
    /// Says for each value in `dead` whether it is dead or only reclaimed on the responder. The
    /// last message of the response normally says that, but has not arrived yet. So this stand-in
    /// is built from the chunk.
    end: SyncEnd,
}

impl KeyRemovals {
    /// Finds the local values to remove from one client key. `records` are a chunk's records of
    /// that key, as [`by_key`] groups them. The result is empty unless the key is small on both
    /// nodes.
    ///
    /// `was_known` tests if the responder knew a dot when it read the key: its `seen` covered the
    /// dot, or it had removed the dot before that (a pending removal).
    pub(super) fn find<S: Store>(
        replica: &Replica<S>,
        records: &[ChunkKey],
        was_known: &dyn Fn(Dot) -> bool,
        is_reclaimed: &dyn Fn(Dot) -> bool,
    ) -> KeyRemovals {
        let Some(ChunkKey { key, rest_of_key: Some(rest), .. }) = records.last() else {
            return KeyRemovals::default();
        };
        let is_listed =
            |dot| rest.contains(&dot) || records.iter().any(|chunk_key| chunk_key.lists(dot));
        let is_gone = |dot| was_known(dot) && !is_listed(dot);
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

    /// Returns all values that are dead or reclaimed on the responder, in the order in which they
    /// must be removed.
    pub(super) fn dead(&self) -> &[DeadVersion] {
        &self.dead
    }

    /// Returns a stand-in for the last message of the response. It says only which of this key's
    /// values are dead on the responder, and which are reclaimed.
    pub(super) fn end(&self) -> &SyncEnd {
        &self.end
    }

    /// Returns true if the version `dead` must stay here after all: the responder has only
    /// reclaimed it as expired, and it has not expired on this node (rule "Expired collections").
    pub(super) fn is_kept<S: Store>(
        &self,
        replica: &Replica<S>,
        dead: &DeadVersion,
        seen: &VersionVector,
    ) -> bool {
        let by = Reclaimer::Responder(seen, &self.end);
        dead.dot.is_in(&self.end.reclaimed)
            && replica.keeps_stored(&dead.key, dead.dot, replica.time(), by) == Some(true)
    }
}
