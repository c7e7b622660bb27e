//! The sink of a sync that finds exclusive writes: those that only the other island made. This
//! island then overrides them (rule 8).

use crate::causality::Dot;
use crate::client_lease::LeaseId;
use crate::content::TableContent;
use crate::content::conflict::Resolution;
use crate::entry::Entry;
use crate::id::Incarnation;
use crate::message::{Chunk, ChunkKey};
use crate::replica::{Discarded, LocalWrite};
use crate::store::Store;
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// A key that a peer wrote, or deleted, without having seen what was written here.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExclusiveWrite {
    /// The key that the peer wrote or deleted.
    pub key: Box<[u8]>,
    /// The writes that were not deleted or overwritten on the other island. Empty for a delete.
    pub writes: Vec<Dot>,
}

/// The exclusive writes that this island overrides.
#[derive(Default)]
pub(super) struct Overriding {
    /// The exclusive writes that were found, kept for the ledger.
    exclusive: BTreeMap<Dot, Entry>,
    /// The peers that are being overridden, each with its last op that was seen before the override
    /// began.
    peers: BTreeMap<Incarnation, u64>,
}

impl Overriding {
    /// Begins to override the exclusive writes of `peer`, whose ops were seen up to `seen`.
    pub(super) fn begin(&mut self, peer: Incarnation, seen: u64) {
        // A repeated request keeps the first sequence number, or later ops would be overridden too.
        self.peers.entry(peer).or_insert(seen);
    }

    /// Ends the override of `peer`, after all its exclusive writes were found.
    pub(super) fn end(&mut self, peer: Incarnation) {
        self.exclusive.clear();
        self.peers.remove(&peer);
    }

    /// Forgets `peer`, whose link is gone.
    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.peers.remove(&peer);
        if self.peers.is_empty() {
            self.exclusive.clear();
        }
    }

    /// Returns the exclusive writes in a chunk.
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
        // An override keeps only what readers see, so it would delete a grant or a term. These
        // merge by their own rules.
        if chunk_key.key.starts_with(&LeaseId::RECORDS) {
            return None;
        }
        let mut writes = Vec::new();
        for entry in &chunk_key.entries {
            if content.replica().origins().refuses(entry.dot) {
                continue;
            }
            // The overriding write must get a higher stamp than this entry.
            content.replica_mut().observe(entry.timestamp);
            self.exclusive.insert(entry.dot, entry.clone());
            writes.push(entry.dot);
        }
        (!writes.is_empty()).then(|| ExclusiveWrite { key: chunk_key.key.clone(), writes })
    }

    /// Rewrites the value of `key`, or writes a delete if there is none, to override the other
    /// island's writes `exclusive` or its delete. Also returns the entry that was rewritten.
    pub(super) fn write<'c, S: Store>(
        &mut self,
        content: &'c mut TableContent<S>,
        now: Millis,
        key: &[u8],
        exclusive: &[Dot],
    ) -> Option<(LocalWrite<'c>, Option<Entry>)> {
        let replica = content.replica();
        // Later writes of the other island are not overridden: they are concurrent with this write.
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
        // Record the other island's discarded writes in the ledger.
        let lost = exclusive.iter().filter_map(|dot| self.exclusive.remove(dot)).collect();
        let kept = shown.as_ref().map(Entry::as_ref);
        if let Some(discarded) = Discarded::new(kept, lost, true) {
            content.note_discarded(now, key, discarded);
        }
        let written = content.write_resolution(now, key, dots, resolved, owner);
        Some((written, shown))
    }
}
