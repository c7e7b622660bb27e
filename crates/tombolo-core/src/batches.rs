//! Batches: writes that readers of the table see together or not at all, on every node.
//!
//! The store shows all writes of a batch in one step, on every node. A sync keeps a batch together
//! as well. So every node remembers the keys of a batch until the batch is stable (rule 6), and
//! sends their content in one chunk to a peer that lacks it.

use crate::clock::Dot;
use crate::id::Incarnation;
use crate::message::{Chunk, ChunkBatch};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::ops::Range;

/// Memory limit of the remembered batches, in bytes. The oldest batches are forgotten first. A node
/// that still lacks a forgotten batch, or one above this limit, receives its records one by one.
const REMEMBERED: usize = 4 << 20;

/// Memory in bytes of a remembered batch, and of each of its keys, without the bytes of the key
/// itself.
const OVERHEAD: usize = 64;

/// A key that a batch wrote, with the dots that it replaced there.
type KeyWrite = (Arc<[u8]>, Box<[Dot]>);

/// A batch of writes that is not stable yet.
pub struct Batch {
    /// The first write of the batch. The dots of the others follow it without a gap.
    pub first: Dot,
    /// Number of writes in the batch.
    pub count: u64,
    /// The keys that the batch wrote, each once, with the dots that it replaced there.
    pub keys: Box<[KeyWrite]>,
}

impl Batch {
    /// The dot of the batch's last write.
    pub fn last(&self) -> Dot {
        Dot { seq: self.first.seq.saturating_add(self.count.saturating_sub(1)), ..self.first }
    }

    fn bytes(&self) -> usize {
        OVERHEAD + self.keys.iter().map(|(key, replaces)| bytes_of(key, replaces)).sum::<usize>()
    }
}

/// The writes of a batch that is being applied, as long as it is small enough to be remembered.
#[derive(Default)]
pub struct Writes<'k> {
    /// Each key, with the place of the dots that it replaced in `replaces`.
    keys: Vec<(&'k [u8], Range<usize>)>,
    replaces: Vec<Dot>,
    bytes: usize,
}

impl<'k> Writes<'k> {
    /// Adds a write of `key` that replaced the dots `replaces`.
    pub fn add(&mut self, key: &'k [u8], replaces: &[Dot]) {
        self.bytes += bytes_of(key, replaces);
        if self.fit() {
            let start = self.replaces.len();
            self.replaces.extend(replaces);
            self.keys.push((key, start..self.replaces.len()));
        }
    }

    fn fit(&self) -> bool {
        OVERHEAD + self.bytes <= REMEMBERED
    }
}

impl<'k> FromIterator<(&'k [u8], &'k [Dot])> for Writes<'k> {
    fn from_iter<I: IntoIterator<Item = (&'k [u8], &'k [Dot])>>(all: I) -> Writes<'k> {
        let mut writes = Writes::default();
        all.into_iter().for_each(|(key, replaces)| writes.add(key, replaces));
        writes
    }
}

/// Returns the memory that one key of a remembered batch takes.
fn bytes_of(key: &[u8], replaces: &[Dot]) -> usize {
    OVERHEAD + key.len() + size_of_val(replaces)
}

/// The batches that are not stable yet.
#[derive(Default)]
pub struct Batches {
    /// The batches, in the order in which they arrived.
    by_age: BTreeMap<u64, Batch>,
    by_first: BTreeMap<Dot, u64>,
    by_key: BTreeMap<Arc<[u8]>, BTreeSet<u64>>,
    next: u64,
    bytes: usize,
}

impl Batches {
    /// The batches, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Batch> {
        self.by_age.values()
    }

    /// The batches that wrote `key`.
    pub fn of_key(&self, key: &[u8]) -> impl Iterator<Item = &Batch> {
        let ages = self.by_key.get(key).into_iter().flatten();
        ages.filter_map(|age| self.by_age.get(age))
    }

    /// Remembers a batch of `count` writes that begins with the dot `first`.
    pub fn remember(&mut self, first: Dot, count: u64, mut writes: Writes<'_>) {
        // A single key is replicated atomically anyway. Syncs may repeat a batch that is known
        // already.
        let has_one_key = writes.keys.iter().all(|(key, _)| *key == writes.keys[0].0);
        if !writes.fit() || has_one_key || self.by_first.contains_key(&first) {
            return;
        }
        // A batch may write a key several times.
        writes.keys.sort_by_key(|(key, _)| *key);
        let keys = writes.keys.chunk_by(|(one, _), (next, _)| one == next).map(|same| {
            let key = same[0].0;
            // Batches that wrote the same key share its bytes.
            let known = self.by_key.get_key_value(key).map(|(key, _)| Arc::clone(key));
            let replaces = same.iter().flat_map(|(_, place)| &writes.replaces[place.clone()]);
            (known.unwrap_or_else(|| key.into()), replaces.copied().collect())
        });
        let batch = Batch { first, count, keys: keys.collect() };
        self.bytes += batch.bytes();
        for (key, _) in &batch.keys {
            self.by_key.entry(Arc::clone(key)).or_default().insert(self.next);
        }
        self.by_first.insert(first, self.next);
        self.by_age.insert(self.next, batch);
        self.next += 1;
        while self.bytes > REMEMBERED {
            let Some(oldest) = self.by_age.keys().next().copied() else { break };
            self.forget(oldest);
        }
    }

    /// Remembers the batches whose keys a peer sent.
    pub fn remember_sent(&mut self, chunk: &Chunk) {
        for ChunkBatch { first, count, keys } in &chunk.batches {
            let writes = keys.iter().filter_map(|(number, replaces)| {
                Some((&*chunk.keys.get(*number as usize)?.key, &replaces[..]))
            });
            self.remember(*first, *count, writes.collect());
        }
    }

    /// Forgets stable batches, and stops after about `most` keys. Returns true if more may be left.
    /// `stable` returns the sequence number up to which the dots of an origin are stable.
    pub fn forget_stable(&mut self, stable: impl Fn(Incarnation) -> u64, most: usize) -> bool {
        // Computing stability visits every member, so the result is cached for each origin.
        let mut reach: BTreeMap<Incarnation, u64> = BTreeMap::new();
        let mut found: Vec<u64> = Vec::new();
        let mut keys = 0;
        for (age, batch) in &self.by_age {
            if keys >= most {
                break;
            }
            // The dots of a batch have no gap, so the last one is stable after all others.
            let Dot { origin, seq } = batch.last();
            if *reach.entry(origin).or_insert_with(|| stable(origin)) >= seq {
                found.push(*age);
                keys += batch.keys.len();
            }
        }
        found.into_iter().for_each(|age| self.forget(age));
        keys >= most
    }

    fn forget(&mut self, age: u64) {
        let Some(batch) = self.by_age.remove(&age) else { return };
        self.bytes -= batch.bytes();
        self.by_first.remove(&batch.first);
        for (key, _) in &batch.keys {
            if let Some(ages) = self.by_key.get_mut(key) {
                ages.remove(&age);
                if ages.is_empty() {
                    self.by_key.remove(key);
                }
            }
        }
        debug_assert_eq!(self.by_first.len(), self.by_age.len());
        debug_assert_eq!(self.by_age.is_empty(), self.by_key.is_empty());
        debug_assert_eq!(self.by_age.is_empty(), self.bytes == 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remember(batches: &mut Batches, seq: u64, keys: &[&[u8]]) {
        let first = Dot { origin: Incarnation(1), seq };
        batches.remember(
            first,
            keys.len() as u64,
            keys.iter().map(|key| (*key, &[][..])).collect(),
        );
    }

    #[test]
    fn the_oldest_make_room_and_nothing_of_them_is_left() {
        let mut batches = Batches::default();
        let long = [7; 1 << 18];
        for seq in 0..40u64 {
            let own = seq.to_be_bytes();
            remember(&mut batches, 10 * seq + 1, &[b"shared", &long, &own]);
        }
        assert!(batches.bytes <= REMEMBERED);
        let kept = batches.iter().count();
        assert!((10..16).contains(&kept), "{kept} are remembered");
        assert_eq!(batches.of_key(b"shared").count(), kept);
        assert_eq!(batches.of_key(&0u64.to_be_bytes()).count(), 0);
        assert_eq!(batches.of_key(&39u64.to_be_bytes()).count(), 1);
        let ages: Vec<u64> = batches.by_age.keys().copied().collect();
        ages.into_iter().for_each(|age| batches.forget(age));
        assert_eq!((batches.bytes, batches.by_key.len(), batches.by_first.len()), (0, 0, 0));
    }

    #[test]
    fn a_batch_that_cannot_be_kept_displaces_no_other() {
        let mut batches = Batches::default();
        remember(&mut batches, 1, &[b"a", b"b"]);
        remember(&mut batches, 3, &[b"a", &alloc::vec![7; REMEMBERED]]);
        assert_eq!(batches.iter().map(|batch| batch.first.seq).collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn stable_batches_are_forgotten_in_steps() {
        let mut batches = Batches::default();
        (0..5).for_each(|number| remember(&mut batches, 2 * number + 1, &[b"a", b"b"]));
        assert!(batches.forget_stable(|_| 6, 4));
        assert_eq!(batches.iter().count(), 3);
        assert!(!batches.forget_stable(|_| 6, 4));
        assert_eq!(batches.iter().count(), 2);
    }

    #[test]
    fn a_batch_is_remembered_once_and_only_if_it_wrote_several_keys() {
        let mut batches = Batches::default();
        remember(&mut batches, 1, &[b"a", b"a"]);
        assert_eq!(batches.iter().count(), 0);
        remember(&mut batches, 3, &[b"b", b"a", b"b"]);
        remember(&mut batches, 3, &[b"a", b"b"]);
        assert_eq!(batches.iter().map(|batch| batch.last().seq).collect::<Vec<_>>(), [5]);
    }
}
