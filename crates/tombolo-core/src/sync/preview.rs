//! Reads a sync response to count what a merge would change, and changes nothing.
//!
//! Some tables, such as those with `merge=manual`, *block* the merge after a partition until
//! somebody decides. An operator then needs to know what approving the merge would do, for example
//! "adds 12 keys, deletes 3, and 2 are in conflict". The policy `larger_side_wins` needs to know
//! whether there is any conflict. Both run an ordinary sync, and pass its response to
//! [`PreviewSink`].

use super::removals::DeadVersion;
use crate::causality::{Dot, VersionVector};
use crate::message::{Chunk, ChunkKey};
use crate::replica::Replica;
use crate::store::Store;
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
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

/// A sync response that is being turned into a preview.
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

    /// Counts the keys of a chunk. `seen` is what the responder had seen when it read the chunk.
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
