//! The sink that lets this side of a partition override the other side (rule "Siblings").
//!
//! Suppose that an operator chooses side A, or that A wins by `larger_side_wins`. Side B has
//! written `x` and deleted `y`. A cannot just ignore these *exclusive* writes, because the next
//! sync would bring them.
//!
//! So A requests a sync from B, but does not merge it. For each key in the response, A writes its
//! own value again, or a delete if it has none, as a resolution that replaces B's dots. When the
//! two sides merge afterwards, the ordinary rules give both of them A's content.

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

/// A key that the other side has written or deleted, and whose change this node has not seen.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ExclusiveWrite {
    /// The key that the peer wrote or deleted.
    pub key: Box<[u8]>,
    /// The dots of the other side's live versions of the key. Empty for a delete.
    pub writes: Vec<Dot>,
}

/// The state of overriding other sides.
#[derive(Default)]
pub(super) struct Overriding {
    /// The exclusive writes that were found, kept for the conflict log.
    exclusive: BTreeMap<Dot, Entry>,
    /// The peers that are being overridden, each with the sequence number up to which this node had
    /// seen its writes when the override began.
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
        // An override keeps only what readers see, so it would delete the grants and terms of
        // leases. These merge by their own rules.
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

    /// Overrides the other side's change of `key`: its writes `exclusive`, or its delete. To do so,
    /// writes the local value again, or a delete if there is no value. Returns the write, and the
    /// version that the write has copied.
    pub(super) fn write<'c, S: Store>(
        &mut self,
        content: &'c mut TableContent<S>,
        now: Millis,
        key: &[u8],
        exclusive: &[Dot],
    ) -> Option<(LocalWrite<'c>, Option<Entry>)> {
        let replica = content.replica();
        // The other side's writes after the start of the override stay, as ordinary concurrent
        // writes.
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
