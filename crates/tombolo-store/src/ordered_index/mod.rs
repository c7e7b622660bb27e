//! The ordered index: the keys of a table in the order of their bytes, for range reads.
//!
//! The hash map cannot answer "all keys from `user:100` to `user:200`". A table whose keys are
//! sorted (kind `ordered_set` or `bag`) therefore also lists its keys in this B+ tree. The tree has
//! no values, so it changes only when a key is added or removed.
//!
//! # Concurrency
//!
//! Leaves are immutable. An insert or delete atomically replaces one leaf by a changed copy. The
//! parent is copied too only if the leaf has to be split or merged. A reader uses one leaf at a
//! time, and finds the next one by a new search from the root. So it never depends on a node that
//! the writer removes.
//!
//! Invariant: a reader neither misses nor repeats a key that stays in the table. Every *slot*, the
//! atomic pointer to a node, stands for a range of keys. A reader takes from a leaf only the keys
//! in that range, and continues where the range ends. A replaced node is never changed, so a reader
//! that still has the old parent finds all keys that existed when it began. It may miss keys that
//! were added since.
//!
//! # Prefix compression
//!
//! Adjacent keys tend to have a common prefix. A [`KeyBlock`] stores the keys of one node in one
//! allocation, with that prefix only once. For example, `user:100` and `user:101` become the prefix
//! `user:10` and the suffixes `0` and `1`. A changed block is packed from [`KeyRun`]s, which borrow
//! ranges of the old keys or the one new key.

use arc_swap::{ArcSwap, Guard};
use std::cmp::Ordering;
use std::ops::{Bound, ControlFlow, Range};
use std::sync::Arc;

/// Size limit of a node in bytes, not counting the common prefix of its keys. Every insert copies
/// one leaf, so larger leaves would make writes slower. Smaller ones would make the tree higher.
/// The limit also stays below 1,032 bytes, up to which glibc caches freed blocks.
const MAX_NODE_BYTES: usize = 960;

/// Inner nodes with fewer children are never split, however long their keys are.
const MIN_CHILDREN_TO_SPLIT: usize = 4;

/// Size in bytes below which a node is merged with a neighbour that has enough free space.
const MERGE_BELOW_BYTES: usize = MAX_NODE_BYTES / 4;

/// Granularity of block sizes. Blocks are 8 bytes shorter than a multiple of this, which matches
/// glibc's block sizes. With such coarse steps, the block that an insert frees has the size that
/// another insert needs.
const SIZE_STEP: usize = 64;

/// The ordered set of a table's keys. One writer at a time; readers never wait.
pub(crate) struct OrderedIndex {
    root: ArcSwap<IndexNode>,
}

impl OrderedIndex {
    /// Adds a key. Has no effect if the key exists.
    pub(crate) fn insert(&self, key: &[u8]) {
        if let InsertResult::Split(left, low, right) = put(&self.root, key) {
            let children = Box::new([left, right].map(ArcSwap::new));
            self.root
                .store(Arc::new(IndexNode::inner(KeyBlock::pack(&[KeyRun::one(&low)]), children)));
        }
    }

    /// Removes a key, if it exists.
    pub(crate) fn remove(&self, key: &[u8]) {
        remove(&self.root, key);
        loop {
            let only = match &**self.root.load() {
                IndexNode::Inner(inner) if inner.children.len() == 1 => {
                    inner.children[0].load_full()
                }
                _ => return,
            };
            self.root.store(only);
        }
    }

    /// Passes the keys from `from` to `to` to `visit`, in ascending order, as one [`KeyRun`] for
    /// each leaf.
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
            // Leaves may have been merged since the last step, so skip the keys that were already
            // visited.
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

    /// Passes the keys from `to` down to `from` to `visit`, as one [`KeyRun`] for each leaf. Each
    /// run is in ascending order and has to be read from its end.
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

    /// Finds the leaf whose range contains the bound `from`. Also returns the lower bound of the
    /// next leaf, or `None` for the last leaf.
    fn leaf_after(&self, from: Bound<&[u8]>) -> (Guard<Arc<IndexNode>>, Option<Vec<u8>>) {
        let mut node = self.root.load();
        let mut end = None;
        loop {
            let next = match &**node {
                IndexNode::Leaf(_) => return (node, end),
                IndexNode::Inner(inner) => {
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

    /// Finds the leaf whose range contains the bound `to`. Also returns the lower bound of that
    /// leaf, or `None` for the first leaf.
    fn leaf_before(&self, to: Bound<&[u8]>) -> (Guard<Arc<IndexNode>>, Option<Vec<u8>>) {
        let mut node = self.root.load();
        let mut begin = None;
        loop {
            let next = match &**node {
                IndexNode::Leaf(_) => return (node, begin),
                IndexNode::Inner(inner) => {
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

impl Default for OrderedIndex {
    fn default() -> OrderedIndex {
        OrderedIndex { root: ArcSwap::from_pointee(IndexNode::Leaf(KeyBlock::default())) }
    }
}

enum IndexNode {
    Leaf(KeyBlock),
    /// An inner node. Boxed, because inner nodes are rare and would make every leaf larger.
    Inner(Box<Inner>),
}

impl IndexNode {
    fn inner(lows: KeyBlock, children: Box<[ArcSwap<IndexNode>]>) -> IndexNode {
        IndexNode::Inner(Box::new(Inner { lows, children }))
    }

    /// The keys of a leaf, or the separators of an inner node.
    fn keys(&self) -> KeyRun<'_> {
        match self {
            IndexNode::Leaf(keys) => keys.all(),
            IndexNode::Inner(inner) => inner.lows.all(),
        }
    }

    /// Size of the node in bytes, without the common prefix.
    fn size(&self) -> usize {
        match self {
            IndexNode::Leaf(keys) => keys.size(),
            IndexNode::Inner(inner) => inner.size(),
        }
    }

    /// Returns true if there is no key below this node. An inner node with several children is
    /// never empty, because empty children are merged away.
    fn is_empty(&self) -> bool {
        match self {
            IndexNode::Leaf(keys) => keys.all().is_empty(),
            IndexNode::Inner(inner) => {
                inner.children.len() == 1 && inner.children[0].load().is_empty()
            }
        }
    }
}

struct Inner {
    /// The lower bound of each child except the first. These are separators, not necessarily
    /// existing keys.
    lows: KeyBlock,
    children: Box<[ArcSwap<IndexNode>]>,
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
        new: [Arc<IndexNode>; N],
    ) -> Box<[ArcSwap<IndexNode>]> {
        let before = &self.children[..gone.start];
        let after = &self.children[gone.end..];
        let new = new.map(ArcSwap::new);
        before.iter().map(clone_slot).chain(new).chain(after.iter().map(clone_slot)).collect()
    }
}

/// Result of an insertion, as reported to the parent node.
enum InsertResult {
    Done,
    /// The node was split into two, which the parent must insert. The key between them is the lower
    /// bound of the second.
    Split(Arc<IndexNode>, Vec<u8>, Arc<IndexNode>),
}

/// True if `to` excludes `key` and all greater keys.
fn is_past(key: &[u8], to: Bound<&[u8]>) -> bool {
    match to {
        Bound::Unbounded => false,
        Bound::Included(to) => key > to,
        Bound::Excluded(to) => key >= to,
    }
}

/// Returns true if the lower bound `from` may allow keys below `key`, so that a descending read
/// must continue.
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
fn clone_slot(child: &ArcSwap<IndexNode>) -> ArcSwap<IndexNode> {
    ArcSwap::new(child.load_full())
}

fn put(slot: &ArcSwap<IndexNode>, key: &[u8]) -> InsertResult {
    let node = slot.load();
    match &**node {
        IndexNode::Leaf(keys) => put_into_leaf(slot, keys.all(), key),
        IndexNode::Inner(inner) => {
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

fn put_into_leaf(slot: &ArcSwap<IndexNode>, keys: KeyRun<'_>, key: &[u8]) -> InsertResult {
    let at = keys.below(key);
    if keys.has(at, key) {
        return InsertResult::Done;
    }
    let (before, after) = keys.split(at);
    let all = [before, KeyRun::one(key), after];
    let layout = BlockLayout::of(&all);
    if layout.size() <= MAX_NODE_BYTES || layout.len() == 1 {
        slot.store(Arc::new(IndexNode::Leaf(layout.pack())));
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
    InsertResult::Split(Arc::new(IndexNode::Leaf(left)), low, Arc::new(IndexNode::Leaf(right)))
}

fn put_inner(slot: &ArcSwap<IndexNode>, new: Inner) -> InsertResult {
    if new.size() <= MAX_NODE_BYTES || new.children.len() < MIN_CHILDREN_TO_SPLIT {
        slot.store(Arc::new(IndexNode::Inner(Box::new(new))));
        return InsertResult::Done;
    }
    let middle = new.children.len() / 2;
    let (children, others) = new.children.split_at(middle);
    let (lows, rest) = new.lows.all().split(middle - 1);
    let (low, others_lows) = rest.split(1);
    let half = |lows: KeyRun<'_>, children: &[ArcSwap<IndexNode>]| {
        Arc::new(IndexNode::inner(
            KeyBlock::pack(&[lows]),
            children.iter().map(clone_slot).collect(),
        ))
    };
    InsertResult::Split(half(lows, children), low.first_key(), half(others_lows, others))
}

/// Removes a key from the subtree that `slot` points to. A child may become empty; then a neighbour
/// takes over its range.
fn remove(slot: &ArcSwap<IndexNode>, key: &[u8]) {
    let node = slot.load();
    match &**node {
        IndexNode::Leaf(keys) => {
            let keys = keys.all();
            let at = keys.below(key);
            if keys.has(at, key) {
                let (before, after) = keys.split(at);
                let left = KeyBlock::pack(&[before, after.split(1).1]);
                slot.store(Arc::new(IndexNode::Leaf(left)));
            }
        }
        IndexNode::Inner(inner) => {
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

/// Merges the child `first` with the next one, if one of them is empty or if the merged node has
/// enough free space to grow. Returns true if it did.
fn merge_children(slot: &ArcSwap<IndexNode>, inner: &Inner, first: usize) -> bool {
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
    slot.store(Arc::new(IndexNode::inner(KeyBlock::pack(&[before, after]), children)));
    true
}

/// Merges two neighbours of the same height, if the result has enough free space to grow. `low` is
/// the lower bound of the second.
fn merged(left: &IndexNode, low: KeyRun<'_>, right: &IndexNode) -> Option<IndexNode> {
    let fits = |size| size <= MAX_NODE_BYTES / 2;
    match (left, right) {
        (IndexNode::Inner(one), IndexNode::Inner(other)) => {
            let lows = [one.lows.all(), low, other.lows.all()];
            let layout = BlockLayout::of(&lows);
            let children = || one.children.iter().chain(&other.children).map(clone_slot).collect();
            let size = layout.size() + size_of_val(&*one.children) + size_of_val(&*other.children);
            fits(size).then(|| IndexNode::inner(layout.pack(), children()))
        }
        _ => {
            let keys = [left.keys(), right.keys()];
            let layout = BlockLayout::of(&keys);
            fits(layout.size()).then(|| IndexNode::Leaf(layout.pack()))
        }
    }
}

/// The sorted keys of one node, prefix-compressed in one immutable allocation.
struct KeyBlock {
    /// The end offsets of the suffixes, then the common prefix, then the suffixes.
    block: Box<[u8]>,
    /// Length of the common prefix. A `u32`, because this struct is most of the size of a leaf.
    prefix: u32,
    count: u16,
    width: OffsetWidth,
}

/// Encoding of the end offsets of the suffixes.
#[derive(Clone, Copy)]
enum OffsetWidth {
    /// All suffixes have the same length, which is stored once, in four bytes. Keys are often
    /// numbers or digests, for which separate ends would take more space than anything else in the
    /// index.
    Uniform,
    Two,
    Four,
}

impl OffsetWidth {
    /// Number of bytes that `count` end offsets take.
    fn of(self, count: usize) -> usize {
        match self {
            OffsetWidth::Uniform => 4 * count.min(1),
            OffsetWidth::Two => 2 * count,
            OffsetWidth::Four => 4 * count,
        }
    }
}

/// A *run*: some consecutive keys of one node, borrowed as their common prefix and their suffixes.
/// Taking a part of a run does not touch the keys' memory.
#[derive(Clone, Copy)]
pub(crate) struct KeyRun<'a> {
    prefix: &'a [u8],
    /// The bytes of the suffixes. The slice may also contain suffixes of keys outside the run.
    suffixes: &'a [u8],
    /// Offset of the first suffix.
    start: usize,
    ends: EndOffsets<'a>,
}

/// The end offset of each suffix.
#[derive(Clone, Copy)]
enum EndOffsets<'a> {
    Uniform { length: usize, count: usize },
    Two(&'a [[u8; 2]]),
    Four(&'a [[u8; 4]]),
}

/// A key split into prefix and suffix.
type SplitKey<'a> = (&'a [u8], &'a [u8]);

impl Default for KeyBlock {
    fn default() -> KeyBlock {
        KeyBlock { block: Box::default(), prefix: 0, count: 0, width: OffsetWidth::Uniform }
    }
}

impl KeyBlock {
    /// Size in bytes, without the common prefix.
    fn size(&self) -> usize {
        self.block.len() - self.prefix as usize
    }

    fn all(&self) -> KeyRun<'_> {
        let count = usize::from(self.count);
        let (ends, rest) = self.block.split_at(self.width.of(count));
        let (prefix, suffixes) = rest.split_at(self.prefix as usize);
        let ends = match self.width {
            OffsetWidth::Uniform => {
                let length = ends.first_chunk().map_or(0, |end| u32::from_le_bytes(*end) as usize);
                EndOffsets::Uniform { length, count }
            }
            OffsetWidth::Two => EndOffsets::Two(ends.as_chunks().0),
            OffsetWidth::Four => EndOffsets::Four(ends.as_chunks().0),
        };
        KeyRun { prefix, suffixes, start: 0, ends }
    }

    /// Packs the keys of `runs`, which must be consecutive.
    fn pack(runs: &[KeyRun<'_>]) -> KeyBlock {
        BlockLayout::of(runs).pack()
    }
}

/// Layout of a block that will contain the keys of some consecutive runs.
struct BlockLayout<'r, 'a> {
    runs: &'r [KeyRun<'a>],
    /// Length of the common prefix.
    prefix: usize,
    count: usize,
    /// Sum of the lengths of all suffixes.
    suffixes: usize,
    width: OffsetWidth,
}

impl<'r, 'a> BlockLayout<'r, 'a> {
    fn of(runs: &'r [KeyRun<'a>]) -> BlockLayout<'r, 'a> {
        let mut some = runs.iter().filter(|run| !run.is_empty());
        // In sorted order, the common prefix of the first and the last key is that of all keys.
        let ends = some.clone().next().zip(some.clone().next_back());
        let prefix = ends.map_or(0, |(head, tail)| common_prefix(head.first(), tail.last()));
        let count = runs.iter().map(KeyRun::len).sum();
        let suffixes = runs.iter().map(KeyRun::total_length).sum::<usize>() - count * prefix;
        let length = ends.and_then(|(head, _)| head.uniform_length());
        let width = match suffixes {
            _ if some.all(|run| length.is_some() && run.uniform_length() == length) => {
                OffsetWidth::Uniform
            }
            0..=0xffff => OffsetWidth::Two,
            _ => OffsetWidth::Four,
        };
        BlockLayout { runs, prefix, count, suffixes, width }
    }

    fn len(&self) -> usize {
        self.count
    }

    /// Size of the block in bytes, without the common prefix.
    fn size(&self) -> usize {
        self.width.of(self.count) + self.suffixes
    }

    fn pack(self) -> KeyBlock {
        let Some(first) = self.runs.iter().find(|run| !run.is_empty()) else {
            return KeyBlock::default();
        };
        let prefix = u32::try_from(self.prefix).expect("a key is shorter than 4 GiB");
        let count = u16::try_from(self.count).expect("a node has some hundred keys");
        let used = self.prefix + self.size();
        let mut block = Vec::with_capacity((used + 8).next_multiple_of(SIZE_STEP) - 8);
        self.write_ends(&mut block);
        let (head, tail) = beginning(first.first(), self.prefix);
        block.extend_from_slice(head);
        block.extend_from_slice(tail);
        self.runs.iter().for_each(|run| run.write(self.prefix, &mut block));
        block.resize(block.capacity(), 0);
        KeyBlock { block: block.into(), prefix, count, width: self.width }
    }

    fn write_ends(&self, block: &mut Vec<u8>) {
        u32::try_from(self.suffixes).expect("the keys of a node are shorter than 4 GiB");
        let lengths = self.runs.iter().flat_map(|run| run.lengths());
        let ends = lengths.scan(0, |end, length| {
            *end += length - self.prefix;
            Some(*end)
        });
        match self.width {
            OffsetWidth::Uniform => {
                ends.take(1).for_each(|end| block.extend((end as u32).to_le_bytes()))
            }
            OffsetWidth::Two => ends.for_each(|end| block.extend((end as u16).to_le_bytes())),
            OffsetWidth::Four => ends.for_each(|end| block.extend((end as u32).to_le_bytes())),
        }
    }
}

impl<'a> KeyRun<'a> {
    /// A run of one key.
    fn one(key: &'a [u8]) -> KeyRun<'a> {
        let ends = EndOffsets::Uniform { length: key.len(), count: 1 };
        KeyRun { prefix: &[], suffixes: key, start: 0, ends }
    }

    fn len(&self) -> usize {
        match self.ends {
            EndOffsets::Uniform { count, .. } => count,
            EndOffsets::Two(ends) => ends.len(),
            EndOffsets::Four(ends) => ends.len(),
        }
    }

    fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The stored prefix. The keys may have more than that in common.
    pub(crate) fn prefix(&self) -> &'a [u8] {
        self.prefix
    }

    /// The rest of each key after the prefix.
    pub(crate) fn suffixes(self) -> impl DoubleEndedIterator<Item = &'a [u8]> {
        (0..self.len()).map(move |at| self.suffix(at))
    }

    /// A copy of the first key.
    fn first_key(&self) -> Vec<u8> {
        let (prefix, suffix) = self.first();
        [prefix, suffix].concat()
    }

    fn first(&self) -> SplitKey<'a> {
        (self.prefix, self.suffix(0))
    }

    fn last(&self) -> SplitKey<'a> {
        (self.prefix, self.suffix(self.len() - 1))
    }

    /// Splits the run before the key at `at`.
    fn split(self, at: usize) -> (KeyRun<'a>, KeyRun<'a>) {
        let (left, right) = match self.ends {
            EndOffsets::Uniform { length, count } => (
                EndOffsets::Uniform { length, count: at },
                EndOffsets::Uniform { length, count: count - at },
            ),
            EndOffsets::Two(ends) => (EndOffsets::Two(&ends[..at]), EndOffsets::Two(&ends[at..])),
            EndOffsets::Four(ends) => {
                (EndOffsets::Four(&ends[..at]), EndOffsets::Four(&ends[at..]))
            }
        };
        (KeyRun { ends: left, ..self }, KeyRun { start: self.begin(at), ends: right, ..self })
    }

    /// Number of keys less than `key`.
    fn below(&self, key: &[u8]) -> usize {
        self.count_first(key, |suffix, rest| suffix < rest)
    }

    /// Number of keys less than or equal to `key`.
    fn up_to(&self, key: &[u8]) -> usize {
        self.count_first(key, |suffix, rest| suffix <= rest)
    }

    /// True if the key at `at` equals `key`.
    fn has(&self, at: usize, key: &[u8]) -> bool {
        at < self.len() && key.strip_prefix(self.prefix) == Some(self.suffix(at))
    }

    fn count_first(&self, key: &[u8], is_first: impl Fn(&[u8], &[u8]) -> bool) -> usize {
        // If `key` does not begin with the prefix, comparing it with the prefix decides for all
        // keys at once.
        let (head, rest) = key.split_at(key.len().min(self.prefix.len()));
        match head.cmp(self.prefix) {
            Ordering::Less => 0,
            Ordering::Greater => self.len(),
            Ordering::Equal => {
                let mut low = 0;
                let mut high = self.len();
                while low < high {
                    let middle = low.midpoint(high);
                    if is_first(self.suffix(middle), rest) {
                        low = middle + 1;
                    } else {
                        high = middle;
                    }
                }
                low
            }
        }
    }

    fn suffix(&self, at: usize) -> &'a [u8] {
        &self.suffixes[self.begin(at)..self.begin(at + 1)]
    }

    /// Offset of the suffix `at`, which is the end of the one before.
    fn begin(&self, at: usize) -> usize {
        match (self.ends, at.checked_sub(1)) {
            (_, None) => self.start,
            (EndOffsets::Uniform { length, .. }, _) => self.start + at * length,
            (EndOffsets::Two(ends), Some(before)) => usize::from(u16::from_le_bytes(ends[before])),
            (EndOffsets::Four(ends), Some(before)) => u32::from_le_bytes(ends[before]) as usize,
        }
    }

    /// Lengths of the complete keys.
    fn lengths(self) -> impl Iterator<Item = usize> {
        self.suffixes().map(move |suffix| self.prefix.len() + suffix.len())
    }

    /// The length of the complete keys, if it is the same for all.
    fn uniform_length(&self) -> Option<usize> {
        if let EndOffsets::Uniform { length, .. } = self.ends {
            return Some(self.prefix.len() + length);
        }
        let first = self.lengths().next()?;
        self.lengths().all(|length| length == first).then_some(first)
    }

    /// Sum of the lengths of the complete keys.
    fn total_length(&self) -> usize {
        self.len() * self.prefix.len() + self.begin(self.len()) - self.start
    }

    /// Appends the rest of each key after its first `prefix` bytes, which all keys have in common.
    fn write(&self, prefix: usize, block: &mut Vec<u8>) {
        if prefix == self.prefix.len() {
            return block.extend_from_slice(&self.suffixes[self.start..self.begin(self.len())]);
        }
        let more = self.prefix.get(prefix..).unwrap_or_default();
        let less = prefix.saturating_sub(self.prefix.len());
        for suffix in self.suffixes() {
            block.extend_from_slice(more);
            block.extend_from_slice(&suffix[less..]);
        }
    }
}

/// The shortest key that is greater than all of `left`, and not greater than any of `right`.
fn separator(left: KeyRun<'_>, right: KeyRun<'_>) -> Vec<u8> {
    let same = common_prefix(left.last(), right.first());
    let (head, tail) = beginning(right.first(), same + 1);
    [head, tail].concat()
}

/// The first `length` bytes of a key.
fn beginning<'a>((head, tail): SplitKey<'a>, length: usize) -> SplitKey<'a> {
    let in_head = head.len().min(length);
    (&head[..in_head], &tail[..length - in_head])
}

/// Length of the common prefix of two keys.
fn common_prefix(one: SplitKey<'_>, other: SplitKey<'_>) -> usize {
    let (short, long) = if one.0.len() < other.0.len() { (one, other) } else { (other, one) };
    let (head, rest) = long.0.split_at(short.0.len());
    let in_head = equal_bytes(short.0, head);
    if in_head < head.len() {
        return in_head;
    }
    let in_rest = equal_bytes(short.1, rest);
    if in_rest < rest.len() {
        return in_head + in_rest;
    }
    long.0.len() + equal_bytes(&short.1[rest.len()..], long.1)
}

/// Number of equal bytes at the beginning of both slices.
fn equal_bytes(one: &[u8], other: &[u8]) -> usize {
    // Comparing 32 bytes at a time is faster than comparing single bytes, and keys may be long.
    const PIECE: usize = 32;
    let pieces = one.as_chunks::<PIECE>().0.iter().zip(other.as_chunks::<PIECE>().0);
    let equal = pieces.take_while(|(one, other)| one == other).count() * PIECE;
    let bytes = one[equal..].iter().zip(&other[equal..]);
    equal + bytes.take_while(|(one, other)| one == other).count()
}

#[cfg(test)]
mod tests;
