//! Trees of pages, which know the rank of each member.
//!
//! A write moves the bytes of a page, so a large collection needs many pages. They are the leaves
//! of a B+ tree. Each inner node also counts the members below each child, so that `LINDEX q 5000`
//! or `ZRANK` finds its leaf as quickly as a lookup by name does.
//!
//! Clones share all nodes. A change copies the nodes on its path that are shared, and changes the
//! others in place. So a reader can keep a snapshot for the cost of a pointer, while the writer
//! continues.
//!
//! [`Tree::put`] changes one record. It descends to a leaf and edits the row there. If the leaf is
//! full, it is split first: the way back up adds the new child, and the change begins again. A leaf
//! that has become small is merged with a neighbour. [`Tree::adopt`] adds an entire leaf.
//!
//! Invariant: all leaves have the same depth, none is empty, and no member spans two leaves.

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

/// Returns the size in bytes that a leaf with several members has at most. With the headers of its
/// record and its block, it then takes 2 or 4 KiB.
///
/// Members in the order of their hashes leave a third of that unused on average, and the overhead
/// of a leaf counts for more. They also need the fewest steps to be found in a large leaf.
#[inline]
pub(super) fn leaf_limit(kind: PageKind) -> usize {
    (if kind.is_hashed() { 4_096 } else { 2_048 }) - 48
}

/// Largest number of children of a node.
const MAX_CHILDREN: usize = 32;

/// Bytes that a leaf takes beside its page: its place in the parent, and the rest of its block.
const LEAF_OVERHEAD: usize = size_of::<Child>() + 108;

/// Members in the order of their [`SortKey`]. Every operation on one takes logarithmic time.
#[derive(Clone, Default)]
pub(super) struct Tree {
    root: Option<Node>,
    len: usize,
    bytes: usize,
}

#[derive(Clone)]
enum Node {
    Leaf(Record),
    Inner(CowArc<Vec<Child>>),
}

#[derive(Clone)]
struct Child {
    /// The lower bound of the members below. That of a node's first child means nothing.
    low: LowerBound,
    len: usize,
    node: Node,
}

#[derive(Clone, Default)]
struct LowerBound {
    order: u64,
    name: Bytes<'static>,
}

impl LowerBound {
    /// Returns the lowest bound above `element`, or nearly so. `next` follows that member.
    fn above(element: &RowRef<'_>, next: u64) -> LowerBound {
        match element.order() {
            order if order < next => LowerBound { order: order + 1, name: Bytes::default() },
            order => LowerBound { order, name: Bytes::joined(&element.name(), &[0]) },
        }
    }

    /// Returns the highest bound up to `element`, or nearly so. `previous` precedes that member.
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

/// One change of a tree on its way down and up again.
struct TreeEdit<'p, 'f> {
    change: &'p RecordChange<'p>,
    visit: OnOldElement<'p, 'f>,
    /// The bytes of the tree before the change.
    tree_bytes: usize,
    /// False if the leaf was only split, so that the change must begin again.
    is_done: bool,
    /// The change of the number of members, wrapping.
    len: usize,
    /// The change of the bytes, wrapping.
    bytes: usize,
    /// Bytes of the leaves that others keep, and that were replaced.
    copied: usize,
    /// The new node that follows the node just changed, which its parent must insert.
    split: Option<Box<Child>>,
}

impl Tree {
    /// Returns the tree of the one page `bytes`.
    pub(super) fn of_page(anchor: &Anchor, bytes: &[u8]) -> Tree {
        Tree::of_leaf(Record::leaf(*anchor, &[bytes]))
    }

    fn of_leaf(leaf: Record) -> Tree {
        Tree { len: elements_in(leaf.value()), bytes: size(&leaf), root: Some(Node::Leaf(leaf)) }
    }

    /// Number of members.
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
        if let Node::Leaf(leaf) = self.root.as_ref()? { Some(leaf) } else { None }
    }

    /// The leaf in which the member at `sort_key` is or would be. Calls `pass` with the number of
    /// the members in each subtree before it.
    #[inline]
    pub(super) fn leaf_for(
        &self,
        sort_key: SortKey<'_>,
        mut pass: impl FnMut(usize),
    ) -> Option<&Record> {
        let mut node = self.root.as_ref()?;
        loop {
            let children = match node {
                Node::Leaf(leaf) => return Some(leaf),
                Node::Inner(children) => children,
            };
            let at = child_of(children, &sort_key);
            children[..at].iter().for_each(|child| pass(child.len));
            node = &children[at].node;
        }
    }

    /// The leaf that holds the member with `rank`, and the member's rank there.
    #[inline]
    pub(super) fn leaf_at(&self, mut rank: usize) -> Option<(&Record, usize)> {
        let mut node = self.root.as_ref().filter(|_| rank < self.len)?;
        let mut len = self.len;
        loop {
            let children = match node {
                Node::Leaf(leaf) => return Some((leaf, rank)),
                Node::Inner(children) => children,
            };
            let at = child_at(children, len, &mut rank);
            len = children[at].len;
            node = &children[at].node;
        }
    }

    /// Adds an entry to an index, or replaces it. Returns what [`Tree::put`] does.
    pub(super) fn insert(
        &mut self,
        sort_key: SortKey<'_>,
        expires: Option<Millis>,
        value: &[u8],
    ) -> usize {
        let entry = &[RecordChange::index_entry(expires, value)];
        self.put(&RecordChange::new(&RecordAddress::in_index(sort_key), entry), None)
    }

    /// Removes an entry from an index, if it is there. Returns what [`Tree::put`] does.
    pub(super) fn remove(&mut self, sort_key: SortKey<'_>) -> usize {
        self.put(&RecordChange::new(&RecordAddress::in_index(sort_key), &[]), None)
    }

    /// Gives a record its new versions. Before that it calls `visit` with the record's member, if
    /// the tree has it, as [`page::edit`] does. Returns the bytes that stay allocated because a
    /// clone has them.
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
        let is_thin = matches!(root, Node::Inner(children) if children.len() == 1);
        if is_thin || self.len == 0 || split.is_some() {
            self.change_root(split);
        }
        if is_done { copied } else { copied + self.put(change, visit) }
    }

    /// Adds the page `bytes` as a leaf. The tree must have no member in the range of that page.
    /// Returns what [`Tree::put`] does.
    ///
    /// Returns `None`, and changes nothing, if the bound between two leaves lies within the page's
    /// range.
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

    /// Adds a level above the root and the node `split`, or removes needless levels.
    #[cold]
    fn change_root(&mut self, split: Option<Box<Child>>) {
        let Some(root) = self.root.as_mut().filter(|_| self.len > 0) else {
            return *self = Tree::default();
        };
        if let Some(second) = split {
            let first = Child::new(LowerBound::default(), root.clone());
            *root = Node::Inner(CowArc::new(vec![first, *second]));
        }
        while let Node::Inner(children) = root
            && let [only] = &children[..]
        {
            *root = only.node.clone();
        }
    }

    /// Moves the leaves that `compaction` names, among some from the member with `rank` on. Returns
    /// the rank at which to go on.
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
                while let Node::Inner(children) = node {
                    let at = child_at(children, len, &mut rank);
                    len = children[at].len;
                    node = &mut children.make_mut()[at].node;
                }
                *node = Node::Leaf(copy);
            }
            rank = next;
        }
        Some(rank)
    }

    /// Takes all leaves in their order, and frees each node when its leaves are taken.
    pub(super) fn into_leaves(self) -> impl Iterator<Item = Record> + Send {
        let mut open: Vec<Node> = self.root.into_iter().collect();
        iter::from_fn(move || {
            loop {
                match open.pop()? {
                    Node::Leaf(leaf) => return Some(leaf),
                    Node::Inner(children) => {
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
    fn new(low: LowerBound, node: Node) -> Child {
        let len = match &node {
            Node::Leaf(leaf) => elements_in(leaf.value()),
            Node::Inner(children) => children.iter().map(|child| child.len).sum(),
        };
        Child { low, len, node }
    }

    /// The share of its limit that the node fills, in quarters.
    fn quarters(&self, kind: PageKind) -> usize {
        match &self.node {
            Node::Leaf(leaf) => 4 * leaf.value().len() / leaf_limit(kind),
            Node::Inner(children) => 4 * children.len() / MAX_CHILDREN,
        }
    }
}

/// Index of the child whose range contains `sort_key`.
#[inline(always)]
fn child_of(children: &[Child], sort_key: &SortKey<'_>) -> usize {
    if sort_key.order == 0 {
        return child_by_name(children, sort_key);
    }
    // Names matter only if a bound has the order of the spot.
    let at = child_by_order(children, sort_key.order);
    if children[at].low.order == sort_key.order { child_by_name(children, sort_key) } else { at }
}

/// Index of the last child whose lower bound has at most this `order`, or else 0.
///
/// A binary search would wait for five cache misses, one after the other. Hashes are spread evenly,
/// and neighbouring scores and deadlines mostly are. So the search begins where `order` would lie
/// between the outer bounds (interpolation search), and goes on child by child from there.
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
    // Invariant: the child `low` admits the spot, and those from `high` on do not.
    let mut low = 0;
    let mut high = children.len();
    // Lists and streams have no order beside their names, and change at their ends.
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

/// Index of the child that has the member with `rank` among `len`. Makes that the rank there.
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
    fn below(&mut self, node: &mut Node) {
        match node {
            Node::Leaf(leaf) => self.in_leaf(leaf),
            Node::Inner(children) => self.in_inner(children.make_mut()),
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

    /// Follows a change that has split the child `at`, or has left little or nothing of it.
    #[inline(never)]
    fn rebalance(&mut self, children: &mut Vec<Child>, at: usize) {
        if let Some(split) = self.split.take() {
            children[at].len -= split.len;
            self.split = insert_child(children, at + 1, *split);
        } else if children[at].len > 0 {
            self.merge(children, at);
        } else if let Node::Leaf(empty) = children.remove(at).node {
            self.bytes = self.bytes.wrapping_sub(size(&empty));
        }
    }

    #[inline(never)]
    fn in_leaf(&mut self, leaf: &mut Record) {
        let kind = self.change.address.kind;
        let length = leaf.value().len();
        let len = elements_in(leaf.value());
        let was_shared = leaf.is_shared();
        // The leaves at the ends of a long queue keep their whole blocks while they fill or drain.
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

    /// Follows a change for which `leaf` is too full. The change's member was `found` there.
    #[cold]
    fn split_leaf(&mut self, leaf: &mut Record, found: Result<usize, usize>) {
        let kind = self.change.address.kind;
        let page = Page::of(kind, leaf);
        let rank = match found {
            Err(rank) if rank == 0 || rank == page.len() => return self.add_leaf(leaf, rank > 0),
            Ok(rank) | Err(rank) => rank,
        };
        // A long member would not fit into either half.
        let is_long = self.change.min_length() > leaf_limit(kind) / 2;
        let cut = if is_long { rank } else { page.middle() }.clamp(1, page.len() - 1);
        let low = LowerBound::at(&page.row(cut), page.row(cut - 1).order());
        let [left, right] =
            [0..cut, cut..page.len()].map(|ranks| PageBuilder::part_of(&page, ranks));
        self.copied = if leaf.is_shared() { size(leaf) } else { 0 };
        self.bytes = (size(&left) + size(&right)).wrapping_sub(size(leaf));
        self.split = Some(Box::new(Child::new(low, Node::Leaf(right))));
        self.is_done = false;
        *leaf = left;
    }

    /// Puts a new member into a leaf of its own, behind the full `leaf` or before it.
    ///
    /// So a list that grows at one end leaves full leaves behind. The new leaf gets the whole gap,
    /// so that members which arrive in the opposite order fill it too.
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
        self.split = Some(Box::new(Child::new(low, Node::Leaf(new))));
    }

    /// Merges the child `at` with a neighbour, if both together leave room for growth.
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
            (Node::Leaf(one), Node::Leaf(other)) => {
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
            (Node::Inner(one), Node::Inner(other)) => {
                let mut more = other.into_inner();
                more[0].low = right.low;
                one.make_mut().append(&mut more);
            }
            _ => unreachable!("all leaves have the same depth"),
        }
    }
}

/// A new leaf on its way down a tree.
struct LeafInsertion<'p> {
    kind: PageKind,
    page: Page<'p>,
    /// The record of `page`. It is left here if the insertion has only split an old leaf around the
    /// page's range, and must begin again.
    leaf: Option<Record>,
    /// The change of the tree's bytes, wrapping.
    bytes: usize,
    /// See [`TreeEdit::copied`].
    copied: usize,
}

impl LeafInsertion<'_> {
    /// Adds the leaf, whose first member has this `sort_key`, below or beside `node`. Returns the
    /// new node that follows `node`.
    fn below(&mut self, node: &mut Node, sort_key: &SortKey<'_>) -> Option<Box<Child>> {
        let children = match node {
            Node::Leaf(old) => return Some(Box::new(self.beside(old, sort_key))),
            Node::Inner(children) => children.make_mut(),
        };
        let at = child_of(children, sort_key);
        let split = self.below(&mut children[at].node, sort_key);
        children[at].len += if self.leaf.is_none() { self.page.len() } else { 0 };
        let split = split?;
        children[at].len -= split.len;
        insert_child(children, at + 1, *split)
    }

    /// Makes two leaves of `old` and the new leaf, or of the two halves of `old`. Leaves the first
    /// in the place of `old`, and returns the second.
    fn beside(&mut self, old: &mut Record, sort_key: &SortKey<'_>) -> Child {
        let page = Page::of(self.kind, old);
        let rank = page.rank(*sort_key);
        // The new leaf gets the rest of the gap, because the next page probably follows it.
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
            return Child::new(low, Node::Leaf(right));
        }
        let mut new = self.leaf.take().expect("one leaf is reached");
        self.bytes = size(&new);
        if rank == 0 {
            mem::swap(old, &mut new);
        }
        Child::new(low, Node::Leaf(new))
    }
}

/// Inserts a `new` child at `at`. Splits the node if it has too many then, and returns the second
/// half.
fn insert_child(children: &mut Vec<Child>, at: usize, new: Child) -> Option<Box<Child>> {
    let is_last = at == children.len();
    // Most trees have few leaves, and a `Vec` would double its room.
    children.reserve_exact(1);
    children.insert(at, new);
    if children.len() <= MAX_CHILDREN {
        return None;
    }
    // A tree that grows at one end leaves full nodes behind.
    let cut = match at {
        _ if is_last => at,
        1 => 1,
        _ => children.len() / 2,
    };
    let right = children.split_off(cut);
    children.shrink_to_fit();
    Some(Box::new(Child::new(right[0].low.clone(), Node::Inner(CowArc::new(right)))))
}

#[cfg(test)]
mod tests;
