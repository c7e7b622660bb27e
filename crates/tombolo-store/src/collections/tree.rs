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
//! [`Tree::put`] makes every change. It descends to a leaf and splices the row into it. If the leaf
//! is then too large, it is split, and the way back up adds the new children. A leaf that has
//! become small is merged with a neighbour.
//!
//! Invariant: all leaves have the same depth, none is empty, and no member spans two leaves.

mod shared;

use crate::heap::Compaction;
use crate::page::{
    Address, Anchor, Change, Content, Kind, Page, Row, RowRef, Span, Splice, Spot, members_in,
};
use crate::record::Record;
use shared::Shared;
use std::{iter, mem, slice};
use tombolo_core::EntryRef;
use tombolo_data::encoding::Bytes;

/// Size in bytes beyond which a leaf with several members is split.
pub(super) const LEAF: usize = 2_048;

/// Largest number of children of a node.
const CHILDREN: usize = 32;

/// Bytes that a leaf takes beside its record: its place in the parent, and the rest of its block.
const OVERHEAD: usize = size_of::<Child>() + 72;

/// Members in the order of their [`Spot`]. Every operation on one takes logarithmic time.
#[derive(Clone, Default)]
pub(super) struct Tree {
    root: Option<Node>,
    len: usize,
    bytes: usize,
}

#[derive(Clone)]
enum Node {
    Leaf(Record),
    Inner(Shared<Vec<Child>>),
}

#[derive(Clone)]
struct Child {
    /// The lower bound of the members below. That of a node's first child means nothing.
    low: Bound,
    len: usize,
    node: Node,
}

#[derive(Clone, Default)]
struct Bound {
    order: u64,
    name: Bytes<'static>,
}

impl Bound {
    /// Returns the lowest bound above `member`, or nearly so. `next` follows that member.
    fn above(member: RowRef<'_, '_>, next: u64) -> Bound {
        match member.order() {
            order if order < next => Bound { order: order + 1, name: Bytes::default() },
            order => Bound { order, name: Bytes::joined(&member.name(), &[0]) },
        }
    }

    /// Returns the highest bound up to `member`, or nearly so. `previous` precedes that member.
    fn at(member: RowRef<'_, '_>, previous: u64) -> Bound {
        let order = member.order();
        Bound {
            order,
            name: Bytes::copied(
                &member.name()[..if previous < order { 0 } else { member.name().len() }],
            ),
        }
    }

    #[inline(always)]
    fn admits(&self, spot: &Spot<'_>) -> bool {
        if self.order == spot.order { *self.name <= *spot.name } else { self.order < spot.order }
    }
}

/// The new content of a record.
enum New<'p, 'r> {
    Rows(&'p mut [Row<'r>]),
    /// One version, which is packed into a row only if it cannot overwrite the old one.
    Version(&'p EntryRef<'r>),
}

/// One change of a tree on its way down and up again.
struct Put<'p, 'r> {
    address: &'p Address<'r>,
    new: New<'p, 'r>,
    see: &'p mut dyn FnMut(&RowRef<'_, '_>),
    /// The change of the number of members, wrapping.
    len: usize,
    /// The change of the bytes, wrapping.
    bytes: usize,
    /// Bytes of the leaves that others keep, and that were replaced.
    copied: usize,
    /// The new nodes that follow the node just changed, which its parent must adopt.
    split: Vec<Child>,
}

impl Tree {
    /// Returns the tree of the one page `bytes`.
    pub(super) fn of_page(anchor: Anchor, bytes: &[u8]) -> Tree {
        let version = (anchor.dot, anchor.stamp);
        Tree::of_leaf(Record::leaf(version, bytes.len(), |value| value.put(bytes)))
    }

    #[cold]
    fn of_record(address: &Address<'_>, new: New<'_, '_>) -> Tree {
        let of_rows = |rows: &mut [Row<'_>]| Content::of_record(address.kind, rows).to_leaf();
        match new {
            New::Rows([]) => Tree::default(),
            New::Rows(rows) => Tree::of_leaf(of_rows(rows)),
            New::Version(version) => Tree::of_leaf(of_rows(&mut [Row::new(address, version)])),
        }
    }

    fn of_leaf(leaf: Record) -> Tree {
        Tree { len: members_in(leaf.value()), bytes: size(&leaf), root: Some(Node::Leaf(leaf)) }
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

    /// The leaf in which the member at `spot` is or would be. Calls `pass` with the number of the
    /// members in each subtree before it.
    #[inline]
    pub(super) fn leaf_for(&self, spot: Spot<'_>, mut pass: impl FnMut(usize)) -> Option<&Record> {
        let mut node = self.root.as_ref()?;
        loop {
            let children = match node {
                Node::Leaf(leaf) => return Some(leaf),
                Node::Inner(children) => children,
            };
            let at = child_of(children, &spot);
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

    /// Replaces the rows of the record at `address` by `new`. Before that it calls `see` with the
    /// record's member, if the tree has it. Returns the bytes that stay allocated because a clone
    /// has them.
    #[inline]
    pub(super) fn put<'r>(
        &mut self,
        address: &Address<'r>,
        new: &mut [Row<'r>],
        see: &mut dyn FnMut(&RowRef<'_, '_>),
    ) -> usize {
        self.change(address, New::Rows(new), see)
    }

    /// Does the same as [`Tree::put`] for the row of one version.
    #[inline]
    pub(super) fn put_version(
        &mut self,
        address: &Address<'_>,
        new: &EntryRef<'_>,
        see: &mut dyn FnMut(&RowRef<'_, '_>),
    ) -> usize {
        self.change(address, New::Version(new), see)
    }

    #[inline(never)]
    fn change<'p, 'r>(
        &mut self,
        address: &'p Address<'r>,
        new: New<'p, 'r>,
        see: &'p mut dyn FnMut(&RowRef<'_, '_>),
    ) -> usize {
        let Some(root) = &mut self.root else {
            *self = Tree::of_record(address, new);
            return 0;
        };
        let mut put = Put { address, new, see, len: 0, bytes: 0, copied: 0, split: Vec::new() };
        put.below(root);
        self.len = self.len.wrapping_add(put.len);
        self.bytes = self.bytes.wrapping_add(put.bytes);
        let is_thin = matches!(root, Node::Inner(children) if children.len() == 1);
        if is_thin || self.len == 0 || !put.split.is_empty() {
            self.change_root(mem::take(&mut put.split));
        }
        put.copied
    }

    /// Adds a level above the root and the nodes of `split`, or removes needless levels.
    #[cold]
    fn change_root(&mut self, split: Vec<Child>) {
        let Some(root) = self.root.as_mut().filter(|_| self.len > 0) else {
            return *self = Tree::default();
        };
        if !split.is_empty() {
            let first = Child::new(Bound::default(), root.clone());
            *root = Node::Inner(Shared::new(iter::once(first).chain(split).collect()));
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
        for _ in 0..CHILDREN {
            let (leaf, within) = self.leaf_at(rank)?;
            let next = rank - within + members_in(leaf.value());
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

fn size(leaf: &Record) -> usize {
    OVERHEAD + leaf.length()
}

impl Child {
    fn new(low: Bound, node: Node) -> Child {
        let len = match &node {
            Node::Leaf(leaf) => members_in(leaf.value()),
            Node::Inner(children) => children.iter().map(|child| child.len).sum(),
        };
        Child { low, len, node }
    }

    /// The share of its limit that the node fills, in quarters.
    fn quarters(&self) -> usize {
        match &self.node {
            Node::Leaf(leaf) => 4 * leaf.value().len() / LEAF,
            Node::Inner(children) => 4 * children.len() / CHILDREN,
        }
    }
}

/// Index of the child whose range contains `spot`.
#[inline(never)]
fn child_of(children: &[Child], spot: &Spot<'_>) -> usize {
    // Invariant: the child `low` admits the spot, and those from `high` on do not.
    let mut low = 0;
    let mut high = children.len();
    // Lists and streams have no order beside their names, and change at their ends.
    if spot.order == 0 && high > 1 {
        if !children[1].low.admits(spot) {
            return 0;
        }
        if children[high - 1].low.admits(spot) {
            return high - 1;
        }
    }
    while high - low > 1 {
        let middle = (low + high) / 2;
        if children[middle].low.admits(spot) {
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

/// Adds leaves with the rows of `span` to `leaves`: one, or as many as their size needs.
fn cut(span: Span<'_>, leaves: &mut Vec<Record>) {
    // A leaf that is nearly full would be split by the next write.
    match (span.size() > LEAF - LEAF / 8).then(|| span.halves()).flatten() {
        Some(halves) => halves.into_iter().for_each(|half| cut(half, leaves)),
        None => leaves.push(Content::of_spans(span, None).to_leaf()),
    }
}

impl Put<'_, '_> {
    #[inline]
    fn below(&mut self, node: &mut Node) {
        match node {
            Node::Leaf(leaf) => self.in_leaf(leaf),
            Node::Inner(children) => self.in_inner(children.make_mut()),
        }
    }

    #[inline(never)]
    fn in_inner(&mut self, children: &mut Vec<Child>) {
        let at = child_of(children, &self.address.spot);
        let child = &mut children[at];
        self.below(&mut child.node);
        child.len = child.len.wrapping_add(self.len);
        let has_shrunk = self.bytes.cast_signed() < 0;
        if !self.split.is_empty() || child.len == 0 || has_shrunk && child.quarters() == 0 {
            self.rebalance(children, at);
        }
    }

    /// Follows a change that has split the child `at`, or has left little or nothing of it.
    #[inline(never)]
    fn rebalance(&mut self, children: &mut Vec<Child>, at: usize) {
        if !self.split.is_empty() {
            let split = mem::take(&mut self.split);
            children[at].len -= split.iter().map(|child| child.len).sum::<usize>();
            self.split = adopt(children, at + 1, split);
        } else if children[at].len == 0 {
            self.forget(&children.remove(at).node);
        } else {
            self.merge(children, at);
        }
    }

    /// Counts an empty node as gone.
    fn forget(&mut self, node: &Node) {
        if let Node::Leaf(leaf) = node {
            self.bytes = self.bytes.wrapping_sub(size(leaf));
        }
    }

    #[inline(never)]
    fn in_leaf(&mut self, leaf: &mut Record) {
        if self.address.spot.order != 0 && !self.address.is_at_cursor() {
            leaf.fetch();
        }
        let page = Page::for_edit(self.address, Anchor::of(leaf), leaf.value());
        let found = page.find_for_edit(self.address);
        if let Ok(member) = &found {
            (self.see)(member);
        }
        let kept = if leaf.is_shared() { size(leaf) } else { 0 };
        let mut packed;
        let new = match mem::replace(&mut self.new, New::Rows(&mut [])) {
            New::Rows(rows) => rows,
            New::Version(version) => {
                if let Ok(member) = &found
                    && let Some(overwrite) = member.overwrite(self.address, version)
                {
                    self.copied = kept;
                    return overwrite.apply(leaf.value_mut());
                }
                packed = Row::new(self.address, version);
                slice::from_mut(&mut packed)
            }
        };
        let length = leaf.value().len();
        let change = Change::new(&page, self.address, &found, |_| ());
        if change.old_rows() == 0 && new.is_empty() {
            return;
        }
        if let Err(at) = found
            && page.is_edge(at)
            && length + new.iter().map(|row| page.stride() + row.size()).sum::<usize>() > LEAF
        {
            let is_last = page.is_end(at);
            return self.add_leaf(leaf, new, is_last);
        }
        let mut splice = Splice::new();
        change.splice(new, &mut splice);
        let len = page.len();
        leaf.splice(&splice.edits(new, 0));
        let changed = leaf.value();
        self.copied = kept;
        self.len = members_in(changed).wrapping_sub(len);
        self.bytes = changed.len().wrapping_sub(length);
        if changed.len() > length.max(LEAF) && members_in(changed) > 1 {
            self.split_leaf(leaf);
        }
    }

    /// Puts a new member into a leaf of its own, behind the full `leaf` or before it.
    ///
    /// So a list that grows at one end leaves full leaves behind. The new leaf gets the whole gap,
    /// so that members which arrive in the opposite order fill it too.
    #[cold]
    fn add_leaf(&mut self, leaf: &mut Record, rows: &mut [Row<'_>], is_last: bool) {
        let order = self.address.spot.order;
        let mut new = Content::of_record(self.address.kind, rows).to_leaf();
        self.len = 1;
        self.bytes = size(&new);
        let page = Page::of(self.address.kind, leaf);
        let low = match is_last {
            true => Bound::above(page.row(page.previous(page.end())), order),
            false => Bound::at(page.row(page.start()), order),
        };
        if !is_last {
            mem::swap(leaf, &mut new);
        }
        self.split.push(Child::new(low, Node::Leaf(new)));
    }

    #[cold]
    fn split_leaf(&mut self, leaf: &mut Record) {
        let kind = self.address.kind;
        let mut leaves = Vec::new();
        cut(Span::all(&Page::of(kind, leaf)), &mut leaves);
        self.bytes =
            self.bytes.wrapping_add(leaves.iter().map(size).sum()).wrapping_sub(size(leaf));
        self.split = leaves.windows(2).map(|two| follower(kind, &two[0], &two[1])).collect();
        *leaf = leaves.swap_remove(0);
    }

    /// Merges the child `at` with a neighbour, if both together leave room for growth.
    fn merge(&mut self, children: &mut Vec<Child>, at: usize) {
        let fits = |left: &usize| {
            let both = children.get(*left..left + 2);
            both.is_some_and(|both| both.iter().map(Child::quarters).sum::<usize>() < 2)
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
                let [first, second] = [&*one, &other].map(|leaf| Page::of(self.address.kind, leaf));
                let both = Content::of_spans(Span::all(&first), Some(Span::all(&second))).to_leaf();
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

/// Returns the child for the leaf `right`, which follows `left`.
fn follower(kind: Kind, left: &Record, right: &Record) -> Child {
    let [before, page] = [left, right].map(|leaf| Page::of(kind, leaf));
    let last = before.row(before.previous(before.end()));
    Child::new(Bound::at(page.row(page.start()), last.order()), Node::Leaf(right.clone()))
}

/// Inserts `new` children at `at`. Splits the node if it has too many then, and returns the
/// second half.
fn adopt(children: &mut Vec<Child>, at: usize, new: Vec<Child>) -> Vec<Child> {
    let is_last = at == children.len();
    // Most trees have few leaves, and a `Vec` would double its room.
    children.reserve_exact(new.len());
    children.splice(at..at, new);
    if children.len() <= CHILDREN {
        return Vec::new();
    }
    // A tree that grows at one end leaves full nodes behind.
    let cut = match at {
        _ if is_last => at,
        1 => 1,
        _ => children.len() / 2,
    };
    let right = children.split_off(cut);
    children.shrink_to_fit();
    vec![Child::new(right[0].low.clone(), Node::Inner(Shared::new(right)))]
}

#[cfg(test)]
mod tests;
