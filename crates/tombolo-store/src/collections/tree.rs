//! B+ trees of pages, which also find an element by its *rank*, its index in sort order.
//!
//! A write moves the bytes of its page, so pages must stay small, and a large collection needs
//! many. They are the leaves of a B+ tree. Each inner node also counts the elements below each
//! child, which makes it an order-statistic tree: `LINDEX q 5000` or `ZRANK` finds its leaf as
//! quickly as a lookup by name does.
//!
//! The tree is copy-on-write. Clones share all nodes. A change copies the shared nodes on its path,
//! and changes the others in place. So a reader can keep a snapshot for the cost of a pointer,
//! while the writer continues.
//!
//! [`Tree::put`] changes one record. It descends to a leaf and edits the row there. If the leaf is
//! full, it is split first: the parents add the new child, and the change starts again from the
//! root. A leaf that has become small is merged with a neighbour. [`Tree::adopt`] adds an entire
//! leaf.
//!
//! Invariant: all leaves have the same depth, no leaf is empty, and no element spans two leaves.

mod cow_arc;

use crate::heap::Compaction;
use crate::page::{
    self, Anchor, OnOldElement, Page, PageBuilder, PageFull, PageKind, PagePlacement,
    RecordAddress, RecordChange, RowRef, SortKey, elements_in,
};
use crate::record::Record;
use cow_arc::CowArc;
use std::{iter, mem};
use tombolo_core::Millis;
use tombolo_data::encoding::Bytes;

/// Returns the size limit in bytes for a leaf with several elements. With the headers of its record
/// and its block, a full leaf takes 2 or 4 KiB.
///
/// Hashes, sets and sorted sets get the larger size. Random insertions leave their leaves a third
/// empty on average, so the fixed overhead of a leaf weighs more. The byte of hash that they store
/// for each element also keeps the search of a large leaf fast.
#[inline]
pub(super) fn leaf_limit(kind: PageKind) -> usize {
    (if kind.is_hashed() { 4_096 } else { 2_048 }) - 48
}

/// Largest number of children of a node.
const MAX_CHILDREN: usize = 32;

/// Estimated bytes that a leaf takes in addition to its page: its slot in the parent, and the
/// headers and the unused space of its block.
const LEAF_OVERHEAD: usize = size_of::<Child>() + 108;

/// A copy-on-write B+ tree of elements, in the order of their [`SortKey`]. Finding, adding or
/// removing an element takes logarithmic time, and cloning takes constant time.
///
/// Invariant: `root` is `None` exactly if `len` is 0.
#[derive(Clone, Default)]
pub(super) struct Tree {
    root: Option<TreeNode>,
    len: usize,
    bytes: usize,
}

#[derive(Clone)]
enum TreeNode {
    Leaf(Record),
    Inner(CowArc<Vec<Child>>),
}

#[derive(Clone)]
struct Child {
    /// No element below this child sorts before this bound. The bound of a node's first child is
    /// not used.
    low: LowerBound,
    len: usize,
    node: TreeNode,
}

#[derive(Clone, Default)]
struct LowerBound {
    order: u64,
    name: Bytes<'static>,
}

impl LowerBound {
    /// Returns the lower bound for the leaf after the one that ends with `element`. The bound is
    /// just above `element`, so that new elements between the two leaves go to the later leaf.
    /// `next` is the [`SortKey::order`] of the element that follows.
    fn above(element: &RowRef<'_>, next: u64) -> LowerBound {
        match element.order() {
            order if order < next => LowerBound { order: order + 1, name: Bytes::default() },
            order => LowerBound { order, name: Bytes::joined(&element.name(), &[0]) },
        }
    }

    /// Returns the lower bound for the leaf that begins with `element`. The bound is at or just
    /// below `element`, so that new elements between two leaves go to the earlier leaf. `previous`
    /// is the [`SortKey::order`] of the preceding element. If the orders differ, the bound needs no
    /// name.
    fn at(element: &RowRef<'_>, previous: u64) -> LowerBound {
        let order = element.order();
        LowerBound {
            order,
            name: Bytes::copied(
                &element.name()[..if previous < order { 0 } else { element.name().len() }],
            ),
        }
    }

    #[inline(always)]
    fn admits(&self, sort_key: &SortKey<'_>) -> bool {
        if self.order == sort_key.order {
            *self.name <= *sort_key.name
        } else {
            self.order < sort_key.order
        }
    }
}

/// The state of one [`Tree::put`], as it descends to a leaf and returns.
struct TreeEdit<'p, 'f> {
    change: &'p RecordChange<'p>,
    visit: OnOldElement<'p, 'f>,
    /// The bytes of the tree before the change.
    tree_bytes: usize,
    /// False if the leaf was only split, and the change must start again from the root.
    is_done: bool,
    /// The change of the number of elements. A decrease is a wrapped negative number.
    len: usize,
    /// The change of the tree's bytes. A decrease is a wrapped negative number.
    bytes: usize,
    /// Bytes of the old leaves that were copied because a snapshot shares them.
    copied: usize,
    /// After a split, the new right neighbour of the node that was just changed. The parent must
    /// insert it.
    split: Option<Box<Child>>,
}

impl Tree {
    /// Returns the tree of the one page `bytes`.
    pub(super) fn of_page(anchor: &Anchor, bytes: &[u8]) -> Tree {
        Tree::of_leaf(Record::leaf(*anchor, &[bytes]))
    }

    fn of_leaf(leaf: Record) -> Tree {
        Tree {
            len: elements_in(leaf.value()),
            bytes: size(&leaf),
            root: Some(TreeNode::Leaf(leaf)),
        }
    }

    /// Number of elements.
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Memory of the tree, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The leaf of a tree that has only one.
    pub(super) fn only_leaf(&self) -> Option<&Record> {
        if let TreeNode::Leaf(leaf) = self.root.as_ref()? { Some(leaf) } else { None }
    }

    /// Returns the leaf in which the element at `sort_key` is or would be. Calls `pass` with the
    /// number of elements in each subtree that it skips.
    #[inline]
    pub(super) fn leaf_for(
        &self,
        sort_key: SortKey<'_>,
        mut pass: impl FnMut(usize),
    ) -> Option<&Record> {
        let mut node = self.root.as_ref()?;
        loop {
            let children = match node {
                TreeNode::Leaf(leaf) => return Some(leaf),
                TreeNode::Inner(children) => children,
            };
            let at = child_of(children, &sort_key);
            children[..at].iter().for_each(|child| pass(child.len));
            node = &children[at].node;
        }
    }

    /// The leaf that holds the element with `rank`, and the element's rank there.
    #[inline]
    pub(super) fn leaf_at(&self, mut rank: usize) -> Option<(&Record, usize)> {
        let mut node = self.root.as_ref().filter(|_| rank < self.len)?;
        let mut len = self.len;
        loop {
            let children = match node {
                TreeNode::Leaf(leaf) => return Some((leaf, rank)),
                TreeNode::Inner(children) => children,
            };
            let at = child_at(children, len, &mut rank);
            len = children[at].len;
            node = &children[at].node;
        }
    }

    /// Adds or replaces an entry in a tree of the kind `Index`. Returns the copied bytes, as
    /// [`Tree::put`] does.
    pub(super) fn insert(
        &mut self,
        sort_key: SortKey<'_>,
        expires: Option<Millis>,
        value: &[u8],
    ) -> usize {
        let entry = &[RecordChange::index_entry(expires, value)];
        self.put(&RecordChange::new(&RecordAddress::in_index(sort_key), entry), None)
    }

    /// Removes an entry from a tree of the kind `Index`, if it exists. Returns the copied bytes, as
    /// [`Tree::put`] does.
    pub(super) fn remove(&mut self, sort_key: SortKey<'_>) -> usize {
        self.put(&RecordChange::new(&RecordAddress::in_index(sort_key), &[]), None)
    }

    /// Replaces all versions of a record. If the element exists, `visit` first gets its old
    /// content, as in [`page::edit`].
    ///
    /// Returns the *copied bytes*: the size of the old leaves that stay allocated because a
    /// snapshot shares them.
    #[inline(never)]
    pub(super) fn put(
        &mut self,
        change: &RecordChange<'_>,
        mut visit: OnOldElement<'_, '_>,
    ) -> usize {
        let Some(root) = &mut self.root else {
            if !change.versions.is_empty() {
                *self = Tree::of_leaf(change.to_leaf());
            }
            return 0;
        };
        let tree_bytes = self.bytes;
        let mut put = TreeEdit {
            change,
            visit: visit.as_deref_mut(),
            tree_bytes,
            is_done: true,
            len: 0,
            bytes: 0,
            copied: 0,
            split: None,
        };
        put.below(root);
        let TreeEdit { is_done, len, bytes, copied, split, .. } = put;
        self.len = self.len.wrapping_add(len);
        self.bytes = self.bytes.wrapping_add(bytes);
        let is_thin = matches!(root, TreeNode::Inner(children) if children.len() == 1);
        if is_thin || self.len == 0 || split.is_some() {
            self.change_root(split);
        }
        debug_assert_eq!(self.root.is_none(), self.len == 0, "only an empty tree has no root");
        if is_done { copied } else { copied + self.put(change, visit) }
    }

    /// Adds the page `bytes` as a leaf. The tree must have no element in the range of that page.
    /// Returns the copied bytes, as [`Tree::put`] does.
    ///
    /// Returns `None`, and changes nothing, if the boundary between two leaves lies within the
    /// page's range.
    pub(super) fn adopt(&mut self, kind: PageKind, anchor: &Anchor, bytes: &[u8]) -> Option<usize> {
        let page = Page::new(kind, anchor, bytes);
        let [first, last] = [0, page.len() - 1].map(|rank| {
            page.row(rank)
                .with_sort_key(|sort_key| self.leaf_for(sort_key, |_| ()).map(std::ptr::from_ref))
        });
        if first != last {
            return None;
        }
        let Some(root) = &mut self.root else {
            *self = Tree::of_page(anchor, bytes);
            return Some(0);
        };
        let leaf = Some(Record::leaf(*anchor, &[bytes]));
        let mut insertion = LeafInsertion { kind, page, leaf, bytes: 0, copied: 0 };
        let split = page.row(0).with_sort_key(|sort_key| insertion.below(root, &sort_key));
        self.bytes = self.bytes.wrapping_add(insertion.bytes);
        self.change_root(split);
        if insertion.leaf.is_some() {
            let copied = self.adopt(kind, anchor, bytes).expect("the split has left the gap whole");
            return Some(insertion.copied + copied);
        }
        self.len += page.len();
        Some(insertion.copied)
    }

    /// Adds a level if the root was split and `split` is its new right neighbour. Then removes
    /// roots that have only one child.
    #[cold]
    fn change_root(&mut self, split: Option<Box<Child>>) {
        let Some(root) = self.root.as_mut().filter(|_| self.len > 0) else {
            return *self = Tree::default();
        };
        if let Some(second) = split {
            let first = Child::new(LowerBound::default(), root.clone());
            *root = TreeNode::Inner(CowArc::new(vec![first, *second]));
        }
        while let TreeNode::Inner(children) = root
            && let [only] = &children[..]
        {
            *root = only.node.clone();
        }
    }

    /// Does one step of a heap compaction: examines up to [`MAX_CHILDREN`] leaves from the element
    /// with `rank` on, and copies those that lie in a part of the heap which is being emptied.
    /// Returns the rank for the next step, or `None` at the end.
    pub(super) fn compact(
        &mut self,
        mut rank: usize,
        compaction: &mut Compaction,
    ) -> Option<usize> {
        for _ in 0..MAX_CHILDREN {
            let (leaf, within) = self.leaf_at(rank)?;
            let next = rank - within + elements_in(leaf.value());
            if let Some(copy) = leaf.moved(compaction) {
                let mut node = self.root.as_mut()?;
                let mut len = self.len;
                while let TreeNode::Inner(children) = node {
                    let at = child_at(children, len, &mut rank);
                    len = children[at].len;
                    node = &mut children.make_mut()[at].node;
                }
                *node = TreeNode::Leaf(copy);
            }
            rank = next;
        }
        Some(rank)
    }

    /// Consumes the tree, and yields its leaves in order. Inner nodes are freed gradually, as the
    /// iterator passes them.
    pub(super) fn into_leaves(self) -> impl Iterator<Item = Record> + Send {
        let mut open: Vec<TreeNode> = self.root.into_iter().collect();
        iter::from_fn(move || {
            loop {
                match open.pop()? {
                    TreeNode::Leaf(leaf) => return Some(leaf),
                    TreeNode::Inner(children) => {
                        open.extend(children.iter().rev().map(|child| child.node.clone()));
                    }
                }
            }
        })
    }
}

#[inline]
fn size(leaf: &Record) -> usize {
    LEAF_OVERHEAD + leaf.value().len()
}

impl Child {
    fn new(low: LowerBound, node: TreeNode) -> Child {
        let len = match &node {
            TreeNode::Leaf(leaf) => elements_in(leaf.value()),
            TreeNode::Inner(children) => children.iter().map(|child| child.len).sum(),
        };
        Child { low, len, node }
    }

    /// Returns how full the node is, in quarters of its limit, rounded down.
    fn quarters(&self, kind: PageKind) -> usize {
        match &self.node {
            TreeNode::Leaf(leaf) => 4 * leaf.value().len() / leaf_limit(kind),
            TreeNode::Inner(children) => 4 * children.len() / MAX_CHILDREN,
        }
    }
}

/// Index of the child whose range contains `sort_key`.
#[inline(always)]
fn child_of(children: &[Child], sort_key: &SortKey<'_>) -> usize {
    if sort_key.order == 0 {
        return child_by_name(children, sort_key);
    }
    // Names matter only if a child's lower bound has the same `order` as the sort key.
    let at = child_by_order(children, sort_key.order);
    if children[at].low.order == sort_key.order { child_by_name(children, sort_key) } else { at }
}

/// Returns the index of the last child whose lower bound has at most this `order`, or 0.
///
/// A binary search would wait for five cache misses, one after the other. But hashes are spread
/// evenly, and so are most neighbouring scores and deadlines. So this is an interpolation search:
/// it guesses the child from the first and the last bound, and continues child by child from there.
#[inline(always)]
fn child_by_order(children: &[Child], order: u64) -> usize {
    let [_, second, ..] = children else { return 0 };
    let last = children.len() - 1;
    let lowest = second.low.order;
    let highest = children[last].low.order;
    if order < lowest {
        return 0;
    }
    if order >= highest {
        return last;
    }
    let step = (highest - lowest).div_ceil(last as u64 - 1);
    let mut at = 1 + ((order - lowest) / step) as usize;
    while children[at].low.order > order {
        at -= 1;
    }
    while children[at + 1].low.order <= order {
        at += 1;
    }
    at
}

#[inline(never)]
fn child_by_name(children: &[Child], sort_key: &SortKey<'_>) -> usize {
    // Invariant: the lower bound of the child `low` is at most the sort key, and the bounds from
    // `high` on are greater.
    let mut low = 0;
    let mut high = children.len();
    // Lists and streams are sorted only by name, and mostly change at their ends. Try the ends
    // first.
    if sort_key.order == 0 && high > 1 {
        if !children[1].low.admits(sort_key) {
            return 0;
        }
        if children[high - 1].low.admits(sort_key) {
            return high - 1;
        }
    }
    while high - low > 1 {
        let middle = (low + high) / 2;
        if children[middle].low.admits(sort_key) {
            low = middle;
        } else {
            high = middle;
        }
    }
    low
}

/// Returns the index of the child that has the element with `rank`, and changes `rank` to the rank
/// within that child. `len` is the number of elements below all children. Counts from the nearer
/// end.
#[inline]
fn child_at(children: &[Child], len: usize, rank: &mut usize) -> usize {
    let is_early = 2 * *rank < len;
    let mut at = if is_early { 0 } else { children.len() - 1 };
    let mut before = if is_early { 0 } else { len - children[at].len };
    while before + children[at].len <= *rank {
        before += children[at].len;
        at += 1;
    }
    while *rank < before {
        at -= 1;
        before -= children[at].len;
    }
    *rank -= before;
    at
}

impl TreeEdit<'_, '_> {
    #[inline]
    fn below(&mut self, node: &mut TreeNode) {
        match node {
            TreeNode::Leaf(leaf) => self.in_leaf(leaf),
            TreeNode::Inner(children) => self.in_inner(children.make_mut()),
        }
    }

    #[inline(never)]
    fn in_inner(&mut self, children: &mut Vec<Child>) {
        let RecordAddress { kind, sort_key, .. } = self.change.address;
        let at = child_of(children, sort_key);
        let child = &mut children[at];
        self.below(&mut child.node);
        child.len = child.len.wrapping_add(self.len);
        let has_shrunk = self.bytes.cast_signed() < 0 && self.is_done;
        if self.split.is_some() || child.len == 0 || has_shrunk && child.quarters(*kind) == 0 {
            self.rebalance(children, at);
        }
    }

    /// Repairs `children` after an edit has split the child `at`, has emptied it, or has left it
    /// less than a quarter full.
    #[inline(never)]
    fn rebalance(&mut self, children: &mut Vec<Child>, at: usize) {
        if let Some(split) = self.split.take() {
            children[at].len -= split.len;
            self.split = insert_child(children, at + 1, *split);
        } else if children[at].len > 0 {
            self.merge(children, at);
        } else if let TreeNode::Leaf(empty) = children.remove(at).node {
            self.bytes = self.bytes.wrapping_sub(size(&empty));
        }
    }

    #[inline(never)]
    fn in_leaf(&mut self, leaf: &mut Record) {
        let kind = self.change.address.kind;
        let length = leaf.value().len();
        let len = elements_in(leaf.value());
        let was_shared = leaf.is_shared();
        // The first and the last leaf of a long list or stream fill or drain constantly. Resize
        // them in larger steps, so that they are rarely copied.
        let share = if kind.is_queue() { self.tree_bytes / 8 } else { 0 };
        let placement = PagePlacement {
            bytes: 0..length,
            limit: leaf_limit(kind),
            is_leaf: true,
            owns_anchor: true,
            step: Record::LEAF_STEP,
            step_at_ends: 1 << share.clamp(Record::LEAF_STEP, Record::MAX_STEP).ilog2(),
        };
        if let Err(PageFull(found)) =
            page::edit(leaf, &placement, self.change, self.visit.as_deref_mut())
        {
            return self.split_leaf(leaf, found);
        }
        if was_shared && !leaf.is_shared() {
            self.copied = LEAF_OVERHEAD + length;
        }
        self.len = elements_in(leaf.value()).wrapping_sub(len);
        self.bytes = leaf.value().len().wrapping_sub(length);
    }

    /// Makes space for a change that does not fit into `leaf`. `found` is the result of the search
    /// for the change's element in that leaf.
    #[cold]
    fn split_leaf(&mut self, leaf: &mut Record, found: Result<usize, usize>) {
        let kind = self.change.address.kind;
        let page = Page::of(kind, leaf);
        let rank = match found {
            Err(rank) if rank == 0 || rank == page.len() => return self.add_leaf(leaf, rank > 0),
            Ok(rank) | Err(rank) => rank,
        };
        // A long element might not fit into either half, so cut the leaf right at that element.
        let is_long = self.change.min_length() > leaf_limit(kind) / 2;
        let cut = if is_long { rank } else { page.middle() }.clamp(1, page.len() - 1);
        let low = LowerBound::at(&page.row(cut), page.row(cut - 1).order());
        let [left, right] =
            [0..cut, cut..page.len()].map(|ranks| PageBuilder::part_of(&page, ranks));
        self.copied = if leaf.is_shared() { size(leaf) } else { 0 };
        self.bytes = (size(&left) + size(&right)).wrapping_sub(size(leaf));
        self.split = Some(Box::new(Child::new(low, TreeNode::Leaf(right))));
        self.is_done = false;
        *leaf = left;
    }

    /// Puts a new element into a leaf of its own, after the full `leaf` or before it.
    ///
    /// A list that grows at one end then leaves full leaves behind, and not half-full ones. Later
    /// elements that sort between the two leaves go to the new leaf. So the new leaf fills up even
    /// if they arrive in the opposite order.
    fn add_leaf(&mut self, leaf: &mut Record, is_last: bool) {
        let RecordAddress { kind, sort_key, .. } = self.change.address;
        let mut new = self.change.to_leaf();
        self.len = 1;
        self.bytes = size(&new);
        let page = Page::of(*kind, leaf);
        let low = match is_last {
            true => LowerBound::above(&page.row(page.len() - 1), sort_key.order),
            false => LowerBound::at(&page.row(0), sort_key.order),
        };
        if !is_last {
            mem::swap(leaf, &mut new);
        }
        self.split = Some(Box::new(Child::new(low, TreeNode::Leaf(new))));
    }

    /// Merges the child `at` with a neighbour, if the merged node has enough free space to grow.
    fn merge(&mut self, children: &mut Vec<Child>, at: usize) {
        let kind = self.change.address.kind;
        let fits = |left: &usize| {
            let both = children.get(*left..left + 2);
            both.is_some_and(|both| both[0].quarters(kind) + both[1].quarters(kind) < 2)
        };
        let Some(left) = [Some(at), at.checked_sub(1)].into_iter().flatten().find(fits) else {
            return;
        };
        let right = children.remove(left + 1);
        children[left].len += right.len;
        match (&mut children[left].node, right.node) {
            (TreeNode::Leaf(one), TreeNode::Leaf(other)) => {
                let kept = [&*one, &other].into_iter().filter(|leaf| leaf.is_shared());
                self.copied += kept.map(size).sum::<usize>();
                let pages = [&*one, &other].map(|leaf| Page::of(kind, leaf));
                let mut both = PageBuilder::like(&pages[0]);
                pages.iter().for_each(|page| both.extend(page, 0..page.len()));
                let both = both.into_leaf();
                self.bytes =
                    self.bytes.wrapping_add(size(&both)).wrapping_sub(size(one) + size(&other));
                *one = both;
            }
            (TreeNode::Inner(one), TreeNode::Inner(other)) => {
                let mut more = other.into_inner();
                more[0].low = right.low;
                one.make_mut().append(&mut more);
            }
            _ => unreachable!("all leaves have the same depth"),
        }
    }
}

/// The state of one [`Tree::adopt`], as it descends and returns.
struct LeafInsertion<'p> {
    kind: PageKind,
    page: Page<'p>,
    /// The new leaf, until it is inserted. If the page belongs in the middle of an old leaf, the
    /// first descent only splits that leaf, and the insertion must start again.
    leaf: Option<Record>,
    /// The change of the tree's bytes. A decrease is a wrapped negative number.
    bytes: usize,
    /// See [`TreeEdit::copied`].
    copied: usize,
}

impl LeafInsertion<'_> {
    /// Inserts the leaf, whose first element has this `sort_key`, into the subtree `node`. If
    /// `node` was split, returns its new right neighbour.
    fn below(&mut self, node: &mut TreeNode, sort_key: &SortKey<'_>) -> Option<Box<Child>> {
        let children = match node {
            TreeNode::Leaf(old) => return Some(Box::new(self.split_for_new_leaf(old, sort_key))),
            TreeNode::Inner(children) => children.make_mut(),
        };
        let at = child_of(children, sort_key);
        let split = self.below(&mut children[at].node, sort_key);
        children[at].len += if self.leaf.is_none() { self.page.len() } else { 0 };
        let split = split?;
        children[at].len -= split.len;
        insert_child(children, at + 1, *split)
    }

    /// Turns the leaf `old` into two leaves: `old` and the new leaf, or the two halves of `old` if
    /// the new leaf belongs between them. Stores the first in `old`, and returns the second.
    fn split_for_new_leaf(&mut self, old: &mut Record, sort_key: &SortKey<'_>) -> Child {
        let page = Page::of(self.kind, old);
        let rank = page.rank(*sort_key);
        // The sort keys after the new leaf belong to the new leaf, because the next page of a sync
        // probably goes there.
        let low = match rank == page.len() {
            true => LowerBound::above(&page.row(rank - 1), sort_key.order),
            false => LowerBound::at(&page.row(rank), self.page.row(self.page.len() - 1).order()),
        };
        if rank > 0 && rank < page.len() {
            let [left, right] =
                [0..rank, rank..page.len()].map(|it| PageBuilder::part_of(&page, it));
            self.copied = if old.is_shared() { size(old) } else { 0 };
            self.bytes = (size(&left) + size(&right)).wrapping_sub(size(old));
            *old = left;
            return Child::new(low, TreeNode::Leaf(right));
        }
        let mut new = self.leaf.take().expect("one leaf is reached");
        self.bytes = size(&new);
        if rank == 0 {
            mem::swap(old, &mut new);
        }
        Child::new(low, TreeNode::Leaf(new))
    }
}

/// Inserts a `new` child at `at`. Splits the node if it has too many then, and returns the second
/// half.
fn insert_child(children: &mut Vec<Child>, at: usize, new: Child) -> Option<Box<Child>> {
    let is_last = at == children.len();
    // Most trees have few leaves, and a `Vec` would double its capacity.
    children.reserve_exact(1);
    children.insert(at, new);
    if children.len() <= MAX_CHILDREN {
        return None;
    }
    // If the new child is at either end, split there. A tree that grows at one end then leaves full
    // nodes behind.
    let cut = match at {
        _ if is_last => at,
        1 => 1,
        _ => children.len() / 2,
    };
    let right = children.split_off(cut);
    children.shrink_to_fit();
    Some(Box::new(Child::new(right[0].low.clone(), TreeNode::Inner(CowArc::new(right)))))
}

#[cfg(test)]
mod tests;
