//! The ordered index: the keys of a table in the order of their bytes.
//!
//! The index is a B+ tree with immutable leaves. An insert or delete replaces one leaf by a changed
//! copy; only a leaf that has to be split or merged has its parent copied as well. A reader holds
//! one leaf at a time, and finds the next one by a new search from the root. So it never depends on
//! a node that a writer removes.
//!
//! Readers neither miss nor repeat a key that stays in the table. Every position in the tree stands
//! for a range of keys. A reader takes from a leaf only the keys in its range, and continues where
//! the range ends. A replaced node is never changed, so that a reader that still holds its parent
//! finds all keys that existed when it began. It may miss keys that were added since.

mod keys;

use arc_swap::{ArcSwap, Guard};
use keys::{BlockLayout, KeyBlock, KeyRun, separator};
use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;

/// Size limit of a node in bytes, without the common prefix of its keys. Every insert copies one
/// leaf: larger leaves would make writes slower, smaller ones the tree higher. glibc caches freed
/// blocks of up to 1,032 bytes.
const MAX_NODE_BYTES: usize = 960;

/// Inner nodes with fewer children are never split, however long their keys are.
const MIN_CHILDREN_TO_SPLIT: usize = 4;

/// Size in bytes below which a node is merged with a neighbour that has room.
const MERGE_BELOW_BYTES: usize = MAX_NODE_BYTES / 4;

enum Node {
    Leaf(KeyBlock),
    /// An inner node. Boxed, because inner nodes are rare and would make every leaf larger.
    Inner(Box<Inner>),
}

struct Inner {
    /// The lower bound of each child except the first. These are separators, not necessarily
    /// existing keys.
    lows: KeyBlock,
    children: Box<[ArcSwap<Node>]>,
}

/// Result of an insertion, as reported to the parent node.
enum InsertResult {
    Done,
    /// The node was split. The key is the lower bound of the second part.
    Split(Arc<Node>, Vec<u8>, Arc<Node>),
}

/// The ordered set of a table's keys. One writer at a time; readers never wait.
pub(crate) struct OrderedIndex {
    root: ArcSwap<Node>,
}

impl Default for OrderedIndex {
    fn default() -> OrderedIndex {
        OrderedIndex { root: ArcSwap::from_pointee(Node::Leaf(KeyBlock::default())) }
    }
}

impl OrderedIndex {
    /// Adds a key. Has no effect if the key exists.
    pub(crate) fn insert(&self, key: &[u8]) {
        if let InsertResult::Split(left, low, right) = put(&self.root, key) {
            let children = Box::new([left, right].map(ArcSwap::new));
            self.root.store(Arc::new(Node::inner(KeyBlock::pack(&[KeyRun::one(&low)]), children)));
        }
    }

    /// Removes a key, if it exists.
    pub(crate) fn remove(&self, key: &[u8]) {
        remove(&self.root, key);
        loop {
            let only = match &**self.root.load() {
                Node::Inner(inner) if inner.children.len() == 1 => inner.children[0].load_full(),
                _ => return,
            };
            self.root.store(only);
        }
    }

    /// Passes the keys from `from` to `to` to `visit`, as consecutive runs in ascending order.
    pub(crate) fn ascend(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        mut visit: impl FnMut(KeyRun<'_>) -> ControlFlow<()>,
    ) {
        let mut begin: Option<Vec<u8>> = None;
        loop {
            let from = begin.as_deref().map_or(from, Bound::Included);
            let (leaf, end) = self.leaf_after(from);
            // Leaves may have been merged since the last step. Keys that were shown already are
            // skipped.
            let keys = within(leaf.keys(), from, to);
            if !keys.is_empty() && visit(keys).is_break() {
                return;
            }
            match end {
                Some(end) if !is_past(&end, to) => begin = Some(end),
                _ => return,
            }
        }
    }

    /// Passes the keys from `to` down to `from` to `visit`, as consecutive runs. Each run is in
    /// ascending order and has to be read from its end.
    pub(crate) fn descend(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        mut visit: impl FnMut(KeyRun<'_>) -> ControlFlow<()>,
    ) {
        let mut end: Option<Vec<u8>> = None;
        loop {
            // The tree may change between two leaves, so each search restarts from the last key
            // reached.
            let to = end.as_deref().map_or(to, Bound::Excluded);
            let (leaf, begin) = self.leaf_before(to);
            let keys = within(leaf.keys(), from, to);
            if !keys.is_empty() && visit(keys).is_break() {
                return;
            }
            match begin {
                Some(begin) if is_past_start(&begin, from) => end = Some(begin),
                _ => return,
            }
        }
    }

    /// Finds the leaf with the first key that `from` admits, or the leaf before it. Returns the
    /// lower bound of the next leaf, too.
    fn leaf_after(&self, from: Bound<&[u8]>) -> (Guard<Arc<Node>>, Option<Vec<u8>>) {
        let mut node = self.root.load();
        let mut end = None;
        loop {
            let next = match &**node {
                Node::Leaf(_) => return (node, end),
                Node::Inner(inner) => {
                    let at = match from {
                        Bound::Unbounded => 0,
                        Bound::Included(key) | Bound::Excluded(key) => inner.child_of(key),
                    };
                    end = inner.low_of(at + 1).or(end);
                    inner.children[at].load()
                }
            };
            node = next;
        }
    }

    /// Finds the leaf with the last key that `to` admits, or the leaf after it. Returns its lower
    /// bound, too, which is `None` for the first leaf.
    fn leaf_before(&self, to: Bound<&[u8]>) -> (Guard<Arc<Node>>, Option<Vec<u8>>) {
        let mut node = self.root.load();
        let mut begin = None;
        loop {
            let next = match &**node {
                Node::Leaf(_) => return (node, begin),
                Node::Inner(inner) => {
                    let at = match to {
                        Bound::Unbounded => inner.children.len() - 1,
                        Bound::Included(key) => inner.child_of(key),
                        Bound::Excluded(key) => inner.lows.all().below(key),
                    };
                    begin = inner.low_of(at).or(begin);
                    inner.children[at].load()
                }
            };
            node = next;
        }
    }
}

impl Node {
    fn inner(lows: KeyBlock, children: Box<[ArcSwap<Node>]>) -> Node {
        Node::Inner(Box::new(Inner { lows, children }))
    }

    /// The keys of a leaf, or the separators of an inner node.
    fn keys(&self) -> KeyRun<'_> {
        match self {
            Node::Leaf(keys) => keys.all(),
            Node::Inner(inner) => inner.lows.all(),
        }
    }

    /// Size of the node in bytes, without the common prefix.
    fn size(&self) -> usize {
        match self {
            Node::Leaf(keys) => keys.size(),
            Node::Inner(inner) => inner.size(),
        }
    }

    /// True if there is no key below this node. An inner node never keeps an empty child beside
    /// others.
    fn is_empty(&self) -> bool {
        match self {
            Node::Leaf(keys) => keys.all().is_empty(),
            Node::Inner(inner) => inner.children.len() == 1 && inner.children[0].load().is_empty(),
        }
    }
}

impl Inner {
    fn size(&self) -> usize {
        self.lows.size() + size_of_val(&*self.children)
    }

    /// Index of the child whose range contains `key`.
    fn child_of(&self, key: &[u8]) -> usize {
        self.lows.all().up_to(key)
    }

    /// The lower bound of a child. `None` for the first child, and if there is no such child.
    fn low_of(&self, child: usize) -> Option<Vec<u8>> {
        let at = child.checked_sub(1).filter(|at| *at < self.lows.all().len())?;
        Some(self.lows.all().split(at).1.first_key())
    }

    /// A copy of the children with `new` in place of the range `gone`.
    fn children_with<const N: usize>(
        &self,
        gone: Range<usize>,
        new: [Arc<Node>; N],
    ) -> Box<[ArcSwap<Node>]> {
        let before = &self.children[..gone.start];
        let after = &self.children[gone.end..];
        let new = new.map(ArcSwap::new);
        before.iter().map(clone_slot).chain(new).chain(after.iter().map(clone_slot)).collect()
    }
}

/// True if `to` excludes `key` and all greater keys.
fn is_past(key: &[u8], to: Bound<&[u8]>) -> bool {
    match to {
        Bound::Unbounded => false,
        Bound::Included(to) => key > to,
        Bound::Excluded(to) => key >= to,
    }
}

/// True if `from` may admit keys below `key`.
fn is_past_start(key: &[u8], from: Bound<&[u8]>) -> bool {
    match from {
        Bound::Unbounded => true,
        Bound::Included(from) | Bound::Excluded(from) => key > from,
    }
}

/// The part of `keys` within both bounds.
fn within<'a>(keys: KeyRun<'a>, from: Bound<&[u8]>, to: Bound<&[u8]>) -> KeyRun<'a> {
    let start = match from {
        Bound::Unbounded => 0,
        Bound::Included(from) => keys.below(from),
        Bound::Excluded(from) => keys.up_to(from),
    };
    let end = match to {
        Bound::Unbounded => keys.len(),
        Bound::Included(to) => keys.up_to(to),
        Bound::Excluded(to) => keys.below(to),
    };
    // Contradictory bounds result in an empty range.
    keys.split(end).0.split(start.min(end)).1
}

/// A new slot that points to the same node.
fn clone_slot(child: &ArcSwap<Node>) -> ArcSwap<Node> {
    ArcSwap::new(child.load_full())
}

fn put(slot: &ArcSwap<Node>, key: &[u8]) -> InsertResult {
    let node = slot.load();
    match &**node {
        Node::Leaf(keys) => put_into_leaf(slot, keys.all(), key),
        Node::Inner(inner) => {
            let at = inner.child_of(key);
            let InsertResult::Split(left, low, right) = put(&inner.children[at], key) else {
                return InsertResult::Done;
            };
            let children = inner.children_with(at..at + 1, [left, right]);
            let (before, after) = inner.lows.all().split(at);
            let lows = KeyBlock::pack(&[before, KeyRun::one(&low), after]);
            put_inner(slot, Inner { lows, children })
        }
    }
}

fn put_into_leaf(slot: &ArcSwap<Node>, keys: KeyRun<'_>, key: &[u8]) -> InsertResult {
    let at = keys.below(key);
    if keys.has(at, key) {
        return InsertResult::Done;
    }
    let (before, after) = keys.split(at);
    let all = [before, KeyRun::one(key), after];
    let layout = BlockLayout::of(&all);
    if layout.size() <= MAX_NODE_BYTES || layout.len() == 1 {
        slot.store(Arc::new(Node::Leaf(layout.pack())));
        return InsertResult::Done;
    }
    // The middle is the best place to split for random keys. If keys arrive in ascending or
    // descending order, a split at the new key leaves full leaves behind. Such a split also
    // preserves the long common prefix of the other keys.
    let mut ahead = match (before.is_empty(), after.is_empty()) {
        (true, _) => 1,
        (_, true) => at,
        _ => layout.len() / 2,
    };
    let halves = all.map(|run| {
        let here = ahead.min(run.len());
        ahead -= here;
        run.split(here)
    });
    let left = KeyBlock::pack(&halves.map(|(left, _)| left));
    let right = KeyBlock::pack(&halves.map(|(_, right)| right));
    let low = separator(left.all(), right.all());
    InsertResult::Split(Arc::new(Node::Leaf(left)), low, Arc::new(Node::Leaf(right)))
}

fn put_inner(slot: &ArcSwap<Node>, new: Inner) -> InsertResult {
    if new.size() <= MAX_NODE_BYTES || new.children.len() < MIN_CHILDREN_TO_SPLIT {
        slot.store(Arc::new(Node::Inner(Box::new(new))));
        return InsertResult::Done;
    }
    let middle = new.children.len() / 2;
    let (children, others) = new.children.split_at(middle);
    let (lows, rest) = new.lows.all().split(middle - 1);
    let (low, others_lows) = rest.split(1);
    let half = |lows: KeyRun<'_>, children: &[ArcSwap<Node>]| {
        Arc::new(Node::inner(KeyBlock::pack(&[lows]), children.iter().map(clone_slot).collect()))
    };
    InsertResult::Split(half(lows, children), low.first_key(), half(others_lows, others))
}

/// Removes a key below this slot. A child may become empty; then a neighbour takes over its range.
fn remove(slot: &ArcSwap<Node>, key: &[u8]) {
    let node = slot.load();
    match &**node {
        Node::Leaf(keys) => {
            let keys = keys.all();
            let at = keys.below(key);
            if keys.has(at, key) {
                let (before, after) = keys.split(at);
                let left = KeyBlock::pack(&[before, after.split(1).1]);
                slot.store(Arc::new(Node::Leaf(left)));
            }
        }
        Node::Inner(inner) => {
            let at = inner.child_of(key);
            remove(&inner.children[at], key);
            if inner.children[at].load().size() >= MERGE_BELOW_BYTES {
                return;
            }
            // Merge the child with the next one, or else with the previous one.
            for first in [Some(at), at.checked_sub(1)].into_iter().flatten() {
                if first + 1 < inner.children.len() && merge_children(slot, inner, first) {
                    return;
                }
            }
        }
    }
}

/// Merges the child `first` with the next one, if one of them is empty or if both together leave
/// room for growth. Returns true if it did.
fn merge_children(slot: &ArcSwap<Node>, inner: &Inner, first: usize) -> bool {
    let left = inner.children[first].load_full();
    let right = inner.children[first + 1].load_full();
    let (before, after) = inner.lows.all().split(first);
    let (low, after) = after.split(1);
    // Readers keep using the old children until the new node is in place.
    let merged = if left.is_empty() {
        right
    } else if right.is_empty() {
        left
    } else if let Some(merged) = merged(&left, low, &right) {
        Arc::new(merged)
    } else {
        return false;
    };
    let children = inner.children_with(first..first + 2, [merged]);
    slot.store(Arc::new(Node::inner(KeyBlock::pack(&[before, after]), children)));
    true
}

/// Merges two neighbours of the same height, if the result leaves room for growth. `low` is the
/// lower bound of the second.
fn merged(left: &Node, low: KeyRun<'_>, right: &Node) -> Option<Node> {
    let fits = |size| size <= MAX_NODE_BYTES / 2;
    match (left, right) {
        (Node::Inner(one), Node::Inner(other)) => {
            let lows = [one.lows.all(), low, other.lows.all()];
            let layout = BlockLayout::of(&lows);
            let children = || one.children.iter().chain(&other.children).map(clone_slot).collect();
            let size = layout.size() + size_of_val(&*one.children) + size_of_val(&*other.children);
            fits(size).then(|| Node::inner(layout.pack(), children()))
        }
        _ => {
            let keys = [left.keys(), right.keys()];
            let layout = BlockLayout::of(&keys);
            fits(layout.size()).then(|| Node::Leaf(layout.pack()))
        }
    }
}
