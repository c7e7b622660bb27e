//! Trees of pages, which know the rank of each member.
//!
//! A tree is a B+ tree whose nodes count the members below them. Clones share all nodes. A change
//! copies the nodes on its path that are shared, and changes the others in place. So a reader can
//! keep a snapshot for the cost of a pointer, while the writer continues.

use crate::heap::Compaction;
use crate::page::{Address, Anchor, Built, Change, Kind, Page, Row, RowRef, Spot, members_in};
use crate::record::Record;
use std::sync::Arc;
use std::{iter, mem};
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
    Inner(Arc<Vec<Child>>),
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

    #[inline]
    fn admits(&self, spot: Spot<'_>) -> bool {
        self.order < spot.order || self.order == spot.order && *self.name <= *spot.name
    }
}

/// One change of a tree on its way down and up again.
struct Put<'p, 'r> {
    address: &'p Address<'p>,
    new: &'p mut [Row<'r>],
    see: &'p mut dyn FnMut(Option<RowRef<'_, '_>>),
    /// The change of the number of members, wrapping.
    len: usize,
    /// The change of the bytes, wrapping.
    bytes: usize,
    /// Bytes of the leaves that others keep, and that were replaced.
    copied: usize,
}

/// The lower bounds and the nodes that follow a node which was split.
type Split = Vec<Child>;

impl Tree {
    /// Returns the tree of the one page `bytes`.
    pub(super) fn of_page(anchor: Anchor, bytes: &[u8]) -> Tree {
        let leaf = Record::leaf((anchor.dot, anchor.stamp), bytes.len(), |value| value.put(bytes));
        Tree { len: members_in(bytes), bytes: size(&leaf), root: Some(Node::Leaf(leaf)) }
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
            let at = child_of(children, spot);
            children[..at].iter().for_each(|child| pass(child.len));
            node = &children[at].node;
        }
    }

    /// The leaf that holds the member with `rank`, and the member's rank there.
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

    /// Replaces the rows of the record at `address` by `new`. Before that it calls `see` once,
    /// with the record's member. Returns the bytes that stay allocated because a clone has them.
    pub(super) fn put(
        &mut self,
        address: &Address<'_>,
        new: &mut [Row<'_>],
        see: &mut dyn FnMut(Option<RowRef<'_, '_>>),
    ) -> usize {
        let mut put = Put { address, new, see, len: 0, bytes: 0, copied: 0 };
        let root = self.root.get_or_insert_with(|| {
            let empty = Record::leaf((Anchor::NONE.dot, Anchor::NONE.stamp), 0, |_| ());
            put.bytes = size(&empty);
            Node::Leaf(empty)
        });
        let split = put.below(root);
        self.len = self.len.wrapping_add(put.len);
        self.bytes = self.bytes.wrapping_add(put.bytes);
        if !split.is_empty() {
            let first = Child::new(Bound::default(), root.clone());
            *root = Node::Inner(Arc::new(iter::once(first).chain(split).collect()));
        }
        while let Node::Inner(children) = root
            && let [only] = &children[..]
        {
            *root = only.node.clone();
        }
        if self.len == 0 {
            *self = Tree::default();
        }
        put.copied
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
                    node = &mut Arc::make_mut(children)[at].node;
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
#[inline]
fn child_of(children: &[Child], spot: Spot<'_>) -> usize {
    // Queues and streams change at their ends.
    match &children[1..] {
        [] => 0,
        [.., last] if last.low.admits(spot) => children.len() - 1,
        [second, ..] if !second.low.admits(spot) => 0,
        later => later.partition_point(|child| child.low.admits(spot)),
    }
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

fn leaf_of(kind: Kind, rows: &[Row<'_>]) -> Record {
    let anchor = rows.first().map_or(Anchor::NONE, Row::anchor);
    let built = Built::new(kind, anchor, rows);
    Record::leaf((anchor.dot, anchor.stamp), built.size(), |value| built.write(value))
}

/// Adds leaves with `rows` to `leaves`: one, or as many as their size needs. A cell has about
/// `stride` bytes.
fn cut(kind: Kind, rows: &[Row<'_>], stride: usize, leaves: &mut Vec<Record>) {
    let total: usize = rows.iter().map(|row| stride + row.size()).sum();
    let mut before = 0;
    let cuts = rows.iter().enumerate().filter_map(|(at, row)| {
        let imbalance = total.abs_diff(2 * before);
        before += stride + row.size();
        (at > 0 && !row.is_continued()).then_some((imbalance, at))
    });
    // A leaf that is nearly full would be split by the next write.
    match cuts.min().filter(|_| total > LEAF - LEAF / 8) {
        Some((_, at)) => {
            [&rows[..at], &rows[at..]].iter().for_each(|it| cut(kind, it, stride, leaves))
        }
        None => leaves.push(leaf_of(kind, rows)),
    }
}

impl Put<'_, '_> {
    fn below(&mut self, node: &mut Node) -> Split {
        let children = match node {
            Node::Leaf(leaf) => return self.in_leaf(leaf),
            Node::Inner(children) => Arc::make_mut(children),
        };
        let at = child_of(children, self.address.spot);
        let split = self.below(&mut children[at].node);
        let child = &mut children[at];
        child.len = child.len.wrapping_add(self.len) - split.iter().map(|it| it.len).sum::<usize>();
        if !split.is_empty() {
            return adopt(children, at + 1, split);
        }
        if child.len == 0 {
            self.forget(&children.remove(at).node);
        } else if self.bytes.cast_signed() < 0 && child.quarters() == 0 {
            self.merge(children, at);
        }
        Split::new()
    }

    /// Counts an empty node as gone.
    fn forget(&mut self, node: &Node) {
        if let Node::Leaf(leaf) = node {
            self.bytes = self.bytes.wrapping_sub(size(leaf));
        }
    }

    fn in_leaf(&mut self, leaf: &mut Record) -> Split {
        let kind = self.address.kind;
        let spot = self.address.spot;
        leaf.fetch();
        let page = Page::of(kind, leaf);
        let found = page.find(spot);
        (self.see)(found.ok().map(|at| page.row(at)));
        if found.is_err() && self.new.is_empty() {
            return Split::new();
        }
        let len = page.len();
        let bytes = size(leaf);
        let kept = if leaf.is_shared() { bytes } else { 0 };
        let growth = self.new.iter().map(|row| page.stride() + row.size()).sum::<usize>();
        let length = leaf.value().len();
        let change = Change::new(&page, self.address, found);
        let mut split = Split::new();
        match (found, change.splice(self.new)) {
            // A list that grows at one end leaves full leaves behind. The new leaf gets the whole
            // gap, so that members which arrive in the opposite order fill it too.
            (Err(at), _) if len > 0 && length + growth > LEAF && page.is_edge(at) => {
                let empty = Page::new(kind, Anchor::NONE, &[]);
                let alone = Change::new(&empty, self.address, Err(empty.end()));
                let mut new = alone.with_rows(self.new, |rows| leaf_of(kind, rows));
                self.len = 1;
                self.bytes = size(&new);
                if page.is_end(at) {
                    let low = Bound::above(page.row(page.previous(at)), spot.order);
                    return vec![Child::new(low, Node::Leaf(new))];
                }
                let low = Bound::at(page.row(at), spot.order);
                mem::swap(leaf, &mut new);
                return vec![Child::new(low, Node::Leaf(new))];
            }
            (_, Some(splice)) if splice.length(length, self.new.first()) <= length.max(LEAF) => {
                leaf.splice(&splice.edits(self.new.first(), 0));
                self.len = members_in(leaf.value()).wrapping_sub(len);
                self.bytes = self.bytes.wrapping_add(leaf.value().len()).wrapping_sub(length);
                self.copied = kept;
                return split;
            }
            _ => {
                let mut leaves = Vec::new();
                change.with_rows(self.new, |rows| cut(kind, rows, page.stride(), &mut leaves));
                split = leaves.windows(2).map(|two| follower(kind, &two[0], &two[1])).collect();
                *leaf = leaves.swap_remove(0);
            }
        }
        let leaves = || split.iter().filter_map(Child::leaf).chain([&*leaf]);
        self.len = leaves().map(|it| members_in(it.value())).sum::<usize>().wrapping_sub(len);
        self.bytes = self.bytes.wrapping_add(leaves().map(size).sum()).wrapping_sub(bytes);
        self.copied = kept;
        split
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
                let pages = [&*one, &other].map(|leaf| Page::of(self.address.kind, leaf));
                let rows: Vec<_> = pages.iter().flat_map(Page::all).map(RowRef::to_row).collect();
                let both = leaf_of(self.address.kind, &rows);
                self.bytes =
                    self.bytes.wrapping_add(size(&both)).wrapping_sub(size(one) + size(&other));
                *one = both;
            }
            (Node::Inner(one), Node::Inner(other)) => {
                let mut more = Arc::unwrap_or_clone(other);
                more[0].low = right.low;
                Arc::make_mut(one).append(&mut more);
            }
            _ => unreachable!("all leaves have the same depth"),
        }
    }
}

impl Child {
    fn leaf(&self) -> Option<&Record> {
        if let Node::Leaf(leaf) = &self.node { Some(leaf) } else { None }
    }
}

/// Returns the child for the leaf `right`, which follows `left`.
fn follower(kind: Kind, left: &Record, right: &Record) -> Child {
    let [before, page] = [left, right].map(|leaf| Page::of(kind, leaf));
    let last = before.row(before.previous(before.end()));
    Child::new(Bound::at(page.row(page.start()), last.order()), Node::Leaf(right.clone()))
}

/// Inserts `new` children at `at`. Splits the node if it has too many then.
fn adopt(children: &mut Vec<Child>, at: usize, new: Split) -> Split {
    let is_last = at == children.len();
    // Most trees have few leaves, and a `Vec` would double its room.
    children.reserve_exact(new.len());
    children.splice(at..at, new);
    if children.len() <= CHILDREN {
        return Split::new();
    }
    // A tree that grows at one end leaves full nodes behind.
    let cut = match at {
        _ if is_last => at,
        1 => 1,
        _ => children.len() / 2,
    };
    let right = children.split_off(cut);
    children.shrink_to_fit();
    vec![Child::new(right[0].low.clone(), Node::Inner(Arc::new(right)))]
}

#[cfg(test)]
mod tests;
