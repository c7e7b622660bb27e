//! The two kinds of sync that read a response without merging it, because the merge is blocked: a
//! preview, and an override (rule "Siblings"). `node/blocked_merge.rs` decides when to run them.
//!
//! # Previews
//!
//! A *preview* counts what a merge would change, and changes nothing.
//!
//! Some tables, such as those with `merge=manual`, *block* the merge after a partition until
//! somebody decides. An operator then needs to know what approving the merge would do, for example
//! "adds 12 keys, deletes 3, and 2 are in conflict". The policy `larger_side_wins` needs to know
//! whether there is any conflict. Both run an ordinary sync, and pass its response to
//! [`PreviewSink`].
//!
//! # Overriding
//!
//! This side of a partition can *override* the other side, so that this side's data wins the merge.
//!
//! Suppose that an operator chooses side A, or that A wins by `larger_side_wins`. Side B has
//! written `x` and deleted `y`. These writes are *exclusive*: only B has them. A cannot just ignore
//! them, because the next sync would bring them.
//!
//! So A requests a sync from B, but does not merge it. For each key in the response, A writes its
//! own value again, or a delete if it has none. That write is a *resolution*: it replaces B's dots,
//! as the write that ends a conflict does. When the two sides merge afterwards, the ordinary rules
//! give both of them A's content.

use super::removals::DeadVersion;
use crate::causality::{Dot, VersionVector};
use crate::client_lease::LeaseId;
use crate::content::TableContent;
use crate::content::conflict::Resolution;
use crate::entry::Entry;
use crate::id::Incarnation;
use crate::message::{Chunk, ChunkKey};
use crate::replica::{Discarded, LocalWrite, Replica};
use crate::store::Store;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// Maximum number of keys of each kind that a preview lists.
const MAX_LISTED_KEYS: usize = 100;

/// The changes that a merge with a peer would make here.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Preview {
    /// Number of keys that are new here.
    pub adds: u64,
    /// The number of keys whose value the peer has overwritten after seeing it, so that there is no
    /// conflict.
    pub updates: u64,
    /// Number of keys that would be deleted.
    pub deletes: u64,
    /// Number of keys that both sides wrote without having seen the other's write, with different
    /// values. The policy decides them.
    pub conflicts: u64,
    /// The first keys that would be added.
    pub added: Vec<Box<[u8]>>,
    /// The first keys that would be deleted.
    pub deleted: Vec<Box<[u8]>>,
    /// The first keys in conflict.
    pub conflicting: Vec<Box<[u8]>>,
}

impl Preview {
    /// Number of keys that a merge would change.
    pub fn keys(&self) -> u64 {
        self.adds + self.updates + self.deletes + self.conflicts
    }

    fn delete(&mut self, key: &[u8]) {
        self.deletes += 1;
        if self.deleted.len() < MAX_LISTED_KEYS {
            self.deleted.push(key.into());
        }
    }
}

/// Reads a sync response, and counts what merging it would change. It changes nothing itself.
#[derive(Default)]
pub(super) struct PreviewSink {
    preview: Preview,
    /// The local versions that were already counted as replaced or deleted by a chunk. The search
    /// for dead versions at the end of the response finds them again, and must not count them
    /// twice.
    counted: BTreeSet<Dot>,
}

impl PreviewSink {
    pub(super) fn into_preview(self) -> Preview {
        self.preview
    }

    /// Counts the keys that `chunk`, one message of the sync response, would add, update, delete or
    /// put in conflict. `seen` is what the responding node had seen when it read the chunk.
    pub(super) fn on_chunk<S: Store>(
        &mut self,
        replica: &Replica<S>,
        chunk: &Chunk,
        seen: &VersionVector,
    ) {
        for chunk_key in &chunk.keys {
            self.count(replica, chunk_key, seen);
        }
    }

    /// Counts as deleted the keys whose values are all dead on the responder.
    pub(super) fn on_dead<S: Store>(&mut self, replica: &Replica<S>, found: &[DeadVersion]) {
        let dots: BTreeSet<Dot> = found.iter().map(|dead| dead.dot).collect();
        let mut last: Option<&[u8]> = None;
        for DeadVersion { key, dot, .. } in found {
            // Siblings that are all removed count as one key. They are found one after the other.
            let is_counted = self.counted.contains(dot) || last == Some(key);
            if !is_counted && contains_only(replica, key, &dots) {
                self.preview.delete(key);
                last = Some(key);
            }
        }
    }

    fn count<S: Store>(
        &mut self,
        replica: &Replica<S>,
        chunk_key: &ChunkKey,
        seen: &VersionVector,
    ) {
        let mut stays: Vec<Box<[u8]>> = Vec::new();
        let mut goes: Vec<Dot> = Vec::new();
        replica.store().entries(&chunk_key.key, &mut |entry| {
            let Some(value) = entry.value else { return };
            if seen.covers(entry.dot) && !chunk_key.lists(entry.dot) {
                goes.push(entry.dot);
            } else {
                stays.push(value.into());
            }
        });
        let accepted = chunk_key.entries.iter().filter(|entry| {
            !replica.origins().refuses(entry.dot)
                && !replica.is_beaten(&chunk_key.key, &entry.as_ref())
        });
        let new: Vec<Option<&[u8]>> = accepted.map(|entry| entry.value.as_deref()).collect();
        let agree = |mine: &[u8]| new.iter().all(|value| *value == Some(mine));
        // If a value stays here beside a new one that differs, the key is in conflict. If no local
        // value stays, the key simply gets the peer's value.
        let preview = &mut self.preview;
        if !stays.is_empty() {
            if !stays.iter().all(|mine| agree(mine)) {
                preview.conflicts += 1;
                name(&mut preview.conflicting, &chunk_key.key);
            }
        } else if new.iter().all(Option::is_none) {
            if !goes.is_empty() {
                preview.delete(&chunk_key.key);
            }
        } else if !goes.is_empty() {
            preview.updates += 1;
        } else {
            preview.adds += 1;
            name(&mut preview.added, &chunk_key.key);
        }
        self.counted.extend(goes);
    }
}

fn name(named: &mut Vec<Box<[u8]>>, key: &[u8]) {
    if named.len() < MAX_LISTED_KEYS {
        named.push(key.into());
    }
}

/// Returns true if `key` has no value besides the versions `dead`.
fn contains_only<S: Store>(replica: &Replica<S>, key: &[u8], dead: &BTreeSet<Dot>) -> bool {
    let mut contains_only = true;
    replica.store().entries(key, &mut |entry| {
        contains_only &= entry.value.is_none() || dead.contains(&entry.dot);
    });
    contains_only
}

/// A key that the other side has written or deleted, and whose change this node has not seen.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExclusiveWrite {
    /// The key that the peer wrote or deleted.
    pub key: Box<[u8]>,
    /// The dots of the other side's live versions of the key. Empty for a delete.
    pub writes: Vec<Dot>,
}

/// The state that this node keeps while it overwrites the changes of the losing side of a partition
/// with its own values.
#[derive(Default)]
pub(super) struct Overriding {
    /// The versions that only the other side has. Each is kept until it is overwritten, and then
    /// goes into the conflict log.
    exclusive: BTreeMap<Dot, Entry>,
    /// The peers on the losing side whose changes are being overwritten. The number says up to
    /// which sequence number this node had seen the peer's writes when the overwriting began.
    peers: BTreeMap<Incarnation, u64>,
}

impl Overriding {
    /// Begins to overwrite the changes that only the side of `peer` has. This node has seen the
    /// peer's own writes up to the sequence number `seen`.
    pub(super) fn begin(&mut self, peer: Incarnation, seen: u64) {
        // A repeated request keeps the first sequence number. Otherwise the peer's ops that have
        // arrived since the first request would be overwritten too.
        self.peers.entry(peer).or_insert(seen);
    }

    /// Returns true while the changes of some peer's side are being overwritten.
    #[inline]
    pub(super) fn is_running(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Forgets the state for `peer`, after all changes that only its side has were found.
    pub(super) fn end(&mut self, peer: Incarnation) {
        self.exclusive.clear();
        self.peers.remove(&peer);
    }

    /// Forgets `peer`, whose link is gone or whose side is no longer overridden.
    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.peers.remove(&peer);
        if self.peers.is_empty() {
            self.exclusive.clear();
        }
    }

    /// Returns those keys of a sync response's `chunk` that the losing side has written: they have
    /// versions that this node has never had. The caller must overwrite these keys.
    pub(super) fn on_chunk<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        chunk: &Chunk,
    ) -> Vec<ExclusiveWrite> {
        chunk.keys.iter().filter_map(|chunk_key| self.find(content, chunk_key)).collect()
    }

    fn find<S: Store>(
        &mut self,
        content: &mut TableContent<S>,
        chunk_key: &ChunkKey,
    ) -> Option<ExclusiveWrite> {
        // Skip the internal records that store client leases. Readers do not see them, so
        // overwriting them with what readers see would delete them. They merge by their own rules.
        if chunk_key.key.starts_with(&LeaseId::RECORDS) {
            return None;
        }
        let mut writes = Vec::new();
        for entry in &chunk_key.entries {
            if content.replica().origins().refuses(entry.dot) {
                continue;
            }
            // The overriding write must get a higher timestamp than this entry.
            content.replica_mut().observe(entry.timestamp);
            self.exclusive.insert(entry.dot, entry.clone());
            writes.push(entry.dot);
        }
        (!writes.is_empty()).then(|| ExclusiveWrite { key: chunk_key.key.clone(), writes })
    }

    /// Makes this side's state of `key` win over the other side's change. `exclusive` has the dots
    /// of the other side's writes, and is empty if that side has deleted the key.
    ///
    /// Writes the local value again, or a delete if there is no value. Returns the write, and the
    /// version that the write has copied.
    pub(super) fn write<'c, S: Store>(
        &mut self,
        content: &'c mut TableContent<S>,
        now: Millis,
        key: &[u8],
        exclusive: &[Dot],
    ) -> Option<(LocalWrite<'c>, Option<Entry>)> {
        let replica = content.replica();
        // Do not overwrite what the other side has written after this node began to overwrite its
        // changes. Those writes stay, as ordinary concurrent writes.
        let is_later = |dot: Dot| self.peers.get(&dot.origin).is_some_and(|seen| dot.seq > *seen);
        let mut mine = replica.visible(key, now);
        mine.retain(|entry| !is_later(entry.dot));
        let mut dots: Vec<Dot> = exclusive.to_vec();
        replica.store().entries(key, &mut |entry| {
            if !is_later(entry.dot) {
                dots.push(entry.dot);
            }
        });
        if dots.is_empty() {
            return None;
        }
        let shown = mine.pop();
        let resolved = match &shown {
            Some(Entry { value: Some(value), expires, .. }) => {
                Resolution::Value { value, expires: *expires }
            }
            _ => Resolution::Delete,
        };
        let owner = shown.as_ref().and_then(|entry| replica.owner_of_copy(entry));
        // Record the other side's discarded writes in the conflict log.
        let lost = exclusive.iter().filter_map(|dot| self.exclusive.remove(dot)).collect();
        let kept = shown.as_ref().map(Entry::as_ref);
        if let Some(discarded) = Discarded::new(kept, lost, true) {
            content.note_discarded(now, key, discarded);
        }
        let written = content.write_resolution(now, key, dots, resolved, owner);
        Some((written, shown))
    }
}
