//! A map that keeps its entries in the order of their insertion, and reuses their memory.

use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Number of entries up to which a search compares all keys, which is faster than hashing.
const FEW: usize = 8;

/// Number of entries whose memory is kept for reuse.
const KEPT: usize = 64;

/// Capacity in bytes up to which a buffer is kept for reuse.
const KEPT_BYTES: usize = 4_096;

/// A value whose memory can serve another entry.
pub(crate) trait Reusable: Default {
    /// Makes the value equal to the default one.
    fn reset(&mut self);
}

impl<T> Reusable for Vec<T> {
    fn reset(&mut self) {
        if self.capacity() * size_of::<T>() > KEPT_BYTES {
            *self = Vec::new();
        }
        self.clear();
    }
}

/// A map from bytes to `T`. Once it has been used, a few small entries allocate nothing.
#[derive(Default)]
pub(crate) struct Slots<T> {
    /// The entries, followed by slots that wait for reuse.
    slots: Vec<(Vec<u8>, T)>,
    len: usize,
    /// The hashes and numbers of all entries if there are more than [`FEW`]; else empty. With the
    /// hashes here, a growing table need not read every key again.
    index: HashTable<(u64, usize)>,
    /// Seed of the hash, so that a client cannot choose keys that collide.
    pub(crate) seed: u64,
}

impl<T: Reusable> Slots<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the number of the entry with this key.
    #[inline]
    pub(crate) fn find(&self, key: &[u8]) -> Option<usize> {
        if self.len <= FEW {
            return self.slots[..self.len].iter().position(|(known, _)| known == key);
        }
        let hash = xxh3_64_with_seed(key, self.seed);
        Some(self.index.find(hash, |(known, at)| *known == hash && self.slots[*at].0 == key)?.1)
    }

    /// Adds an entry with the default value for a new key, and returns its number.
    pub(crate) fn push(&mut self, key: &[u8]) -> usize {
        debug_assert!(self.find(key).is_none(), "a key has one entry");
        let at = self.len;
        if at == self.slots.len() {
            self.slots.push(Default::default());
        }
        self.slots[at].0.extend_from_slice(key);
        self.len += 1;
        if self.len > FEW {
            for at in self.index.len()..self.len {
                let hash = xxh3_64_with_seed(&self.slots[at].0, self.seed);
                self.index.insert_unique(hash, (hash, at), |(hash, _)| *hash);
            }
        }
        at
    }

    pub(crate) fn get(&self, at: usize) -> (&[u8], &T) {
        let (key, value) = &self.slots[..self.len][at];
        (key, value)
    }

    pub(crate) fn get_mut(&mut self, at: usize) -> (&[u8], &mut T) {
        let (key, value) = &mut self.slots[..self.len][at];
        (key, value)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&[u8], &T)> + Clone {
        self.slots[..self.len].iter().map(|(key, value)| (&key[..], value))
    }

    /// Removes all entries but the first `len`.
    #[inline]
    pub(crate) fn truncate(&mut self, len: usize) {
        if len >= self.len {
            return;
        }
        if self.slots.len() > KEPT.max(len) {
            self.slots.truncate(KEPT.max(len));
            self.slots.shrink_to_fit();
        }
        let end = self.len.min(self.slots.len());
        for (key, value) in &mut self.slots[len..end] {
            key.reset();
            value.reset();
        }
        self.len = len;
        if self.len > FEW {
            self.index.retain(|(_, at)| *at < len);
        } else if self.index.capacity() > 2 * KEPT {
            self.index = HashTable::new();
        } else if !self.index.is_empty() {
            self.index.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_found_before_and_after_a_truncation() {
        let mut slots = Slots::<Vec<u8>>::default();
        for kept in [0, 3, FEW, FEW + 1, 200, 0] {
            for number in slots.len()..300 {
                assert_eq!(slots.push(&number.to_be_bytes()), number);
                assert!(slots.get(number).1.is_empty());
                slots.get_mut(number).1.push(1);
            }
            slots.truncate(kept);
            for number in 0..300usize {
                assert_eq!(slots.find(&number.to_be_bytes()), (number < kept).then_some(number));
            }
        }
    }
}
