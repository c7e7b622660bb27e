//! A persistent map with `u64` keys: a clone takes constant time, and does not see later changes.
//!
//! A table publishes its live leases ([`VisibleOwners`](crate::VisibleOwners)) after each grant and
//! revocation. If it copied the entire set, 100,000 grants would cost 100,000² steps. [`RadixMap`]
//! is a trie that copies only the path to the changed key ([path
//! copying](https://en.wikipedia.org/wiki/Persistent_data_structure#Path_copying)). With 100,000
//! keys, that is three branches and one leaf, or about 1 KB.
//!
//! Each level uses four bits of the key, the lowest first, so the depth is at most 16.

use alloc::sync::Arc;
use alloc::vec::Vec;

/// Number of bits of a key that one level of the trie [`RadixMap`] uses to choose a child.
const LEVEL_BITS: u32 = 4;

const CHILDREN: usize = 1 << LEVEL_BITS;

/// Number of entries above which a leaf becomes a branch.
const MAX_LEAF_ENTRIES: usize = 32;

/// A map whose clones share the nodes that neither has changed.
#[derive(Clone, Debug)]
pub(crate) struct RadixMap<V>(Subtree<V>);

/// Invariant: no node is empty. An empty subtree is `None`.
type Subtree<V> = Option<Arc<TrieNode<V>>>;

#[derive(Clone, Debug)]
enum TrieNode<V> {
    /// Entries in the order of their keys.
    Leaf(Vec<(u64, V)>),
    Branch([Subtree<V>; CHILDREN]),
}

impl<V> Default for RadixMap<V> {
    fn default() -> Self {
        RadixMap(None)
    }
}

impl<V: Copy> RadixMap<V> {
    pub(crate) fn get(&self, key: u64) -> Option<V> {
        let mut node = self.0.as_deref()?;
        let mut depth = 0;
        loop {
            match node {
                TrieNode::Leaf(entries) => return find(entries, key).ok().map(|at| entries[at].1),
                TrieNode::Branch(children) => node = children[child_of(key, depth)].as_deref()?,
            }
            depth += 1;
        }
    }

    /// Sets the value of `key`. `None` removes the key.
    pub(crate) fn set(&mut self, key: u64, value: Option<V>) {
        set_in(&mut self.0, 0, key, value);
    }
}

fn find<V>(entries: &[(u64, V)], key: u64) -> Result<usize, usize> {
    entries.binary_search_by_key(&key, |entry| entry.0)
}

fn child_of(key: u64, depth: u32) -> usize {
    (key >> (depth * LEVEL_BITS)) as usize % CHILDREN
}

fn set_in<V: Copy>(subtree: &mut Subtree<V>, depth: u32, key: u64, value: Option<V>) {
    let node = Arc::make_mut(subtree.get_or_insert_with(|| Arc::new(TrieNode::Leaf(Vec::new()))));
    let is_empty = match node {
        TrieNode::Branch(children) => {
            set_in(&mut children[child_of(key, depth)], depth + 1, key, value);
            children.iter().all(Option::is_none)
        }
        TrieNode::Leaf(entries) => {
            match (find(entries, key), value) {
                (Ok(at), Some(value)) => entries[at].1 = value,
                (Ok(at), None) => _ = entries.remove(at),
                (Err(at), Some(value)) => entries.insert(at, (key, value)),
                (Err(_), None) => {}
            }
            entries.is_empty()
        }
    };
    if let TrieNode::Leaf(entries) = node
        && entries.len() > MAX_LEAF_ENTRIES
    {
        let mut children: [Subtree<V>; CHILDREN] = Default::default();
        for &(key, value) in entries.iter() {
            set_in(&mut children[child_of(key, depth)], depth + 1, key, Some(value));
        }
        *node = TrieNode::Branch(children);
    }
    if is_empty {
        *subtree = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clone_keeps_its_entries_while_the_map_changes() {
        // With the large shift, all keys share their low bits, and the trie gets its full depth.
        for shift in [0, 54] {
            let keys = || (0..1_000_u64).map(|number| (number << shift, number));
            let mut map = RadixMap::default();
            keys().for_each(|(key, number)| map.set(key, Some(number)));
            let clone = map.clone();
            keys().for_each(|(key, number)| map.set(key, (number % 2 == 0).then_some(0)));
            for (key, number) in keys() {
                assert_eq!(clone.get(key), Some(number));
                assert_eq!(map.get(key), (number % 2 == 0).then_some(0));
            }
            keys().for_each(|(key, _)| map.set(key, None));
            assert!(map.0.is_none(), "an empty map has no nodes");
        }
    }
}
