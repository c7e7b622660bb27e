//! Sorted sequences that know the rank of each item.
//!
//! A sequence is a B+ tree whose nodes count the items below them. Clones share all nodes, and a
//! change copies only the nodes on its path that are shared. So a reader can keep a snapshot of a
//! sequence for the cost of a pointer, while the writer continues.

use crate::visits::note_visits;
use std::iter;
use std::ops::Range;
use std::sync::Arc;

/// Largest number of items or children of a node.
const MOST: usize = 64;

/// Number of items or children below which a node is merged with a neighbour, if both together
/// leave room for growth.
const FEW: usize = MOST / 4;

/// The sort key (*place*) of an item: a number, then bytes to break ties. Comparing numbers does
/// not touch the memory of the items.
pub type Spot<'a> = (u64, &'a [u8]);

/// An item of a [`Ranked`] sequence.
pub trait Item: Clone {
    /// The numeric part of the item's sort key, stored in the item itself.
    fn number(&self) -> u64;

    /// The bytes of the item's sort key. No two items of a sequence have the same sort key.
    fn name(&self) -> &[u8];

    /// The sort key of the item.
    fn spot(&self) -> Spot<'_> {
        (self.number(), self.name())
    }

    /// True if the item sorts before `spot`. Reads the name only if the numbers are equal, because
    /// each name is a cache miss.
    fn is_before(&self, spot: Spot<'_>) -> bool {
        self.number() < spot.0 || self.number() == spot.0 && self.name() < spot.1
    }

    /// True if the item has the sort key `spot`.
    fn is_at(&self, spot: Spot<'_>) -> bool {
        self.number() == spot.0 && self.name() == spot.1
    }
}

/// A sorted sequence. Every operation on one item takes logarithmic time.
#[derive(Clone, Debug)]
pub struct Ranked<T> {
    /// The root node; `None` while the sequence is empty, as most sequences of small collections
    /// are.
    root: Option<Arc<Node<T>>>,
    len: usize,
}

#[derive(Clone, Debug)]
enum Node<T> {
    Leaf(Vec<T>),
    Inner(Vec<Child<T>>),
}

#[derive(Clone, Debug)]
struct Child<T> {
    /// The numeric sort key of the first item in the subtree.
    low: u64,
    /// Number of items in the subtree.
    len: usize,
    node: Arc<Node<T>>,
}

impl<T> Default for Ranked<T> {
    fn default() -> Ranked<T> {
        Ranked { root: None, len: 0 }
    }
}

impl<T: Item> Ranked<T> {
    /// Number of items.
    pub fn len(&self) -> usize {
        self.len
    }

    /// True if there are no items.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds an item. Replaces and returns an existing item with the same sort key.
    pub fn insert(&mut self, item: T) -> Option<T> {
        let root = self.root.get_or_insert_with(|| Arc::new(Node::Leaf(Vec::new())));
        let (old, split) = insert(root, item);
        self.len += usize::from(old.is_none());
        if let Some(right) = split {
            let left = Child::new(Arc::clone(root));
            *root = Arc::new(Node::Inner(vec![left, Child::new(right)]));
        }
        old
    }

    /// Removes and returns the item with the sort key `spot`.
    pub fn remove(&mut self, spot: Spot<'_>) -> Option<T> {
        let root = self.root.as_mut()?;
        let old = remove(root, spot);
        self.len -= usize::from(old.is_some());
        while let Node::Inner(children) = &**root
            && let [only] = &children[..]
        {
            *root = Arc::clone(&only.node);
        }
        if self.len == 0 {
            self.root = None;
        }
        old
    }

    /// The item with the sort key `spot`.
    pub fn find(&self, spot: Spot<'_>) -> Option<&T> {
        let mut node = self.root.as_ref()?;
        loop {
            match &**node {
                Node::Leaf(items) => {
                    return items.get(below(items, spot)).filter(|it| it.is_at(spot));
                }
                Node::Inner(children) => node = &children[child_of(children, spot)].node,
            }
        }
    }

    /// Mutable access to the item with the sort key `spot`. The sort key must not change.
    pub fn find_mut(&mut self, spot: Spot<'_>) -> Option<&mut T> {
        let mut node = self.root.as_mut()?;
        loop {
            match Arc::make_mut(node) {
                Node::Leaf(items) => {
                    let at = below(items, spot);
                    return items.get_mut(at).filter(|item| item.is_at(spot));
                }
                Node::Inner(children) => {
                    let at = child_of(children, spot);
                    node = &mut children[at].node;
                }
            }
        }
    }

    /// Number of items that sort before `spot`.
    pub fn rank(&self, spot: Spot<'_>) -> usize {
        let Some(mut node) = self.root.as_ref() else { return 0 };
        let mut before = 0;
        loop {
            match &**node {
                Node::Leaf(items) => return before + below(items, spot),
                Node::Inner(children) => {
                    let at = child_of(children, spot);
                    before += children[..at].iter().map(|child| child.len).sum::<usize>();
                    node = &children[at].node;
                }
            }
        }
    }

    /// The item with this rank.
    pub fn get(&self, rank: usize) -> Option<&T> {
        let (items, at) = self.leaf(rank)?;
        items.get(at)
    }

    /// The items with these ranks, in their order. Ranks beyond the end are left out.
    pub fn range(&self, ranks: Range<usize>) -> impl Iterator<Item = &T> {
        let end = ranks.end.min(self.len);
        let mut next = ranks.start;
        let mut run = [].iter();
        iter::from_fn(move || {
            if run.len() == 0 && next < end {
                let (items, at) = self.leaf(next)?;
                run = items[at..items.len().min(at + end - next)].iter();
                next += run.len();
            }
            note_visits(1);
            run.next()
        })
    }

    /// The items with these ranks, from the last to the first.
    pub fn range_back(&self, ranks: Range<usize>) -> impl Iterator<Item = &T> {
        let mut end = ranks.end.min(self.len);
        let start = ranks.start;
        let mut run = [].iter();
        iter::from_fn(move || {
            if run.len() == 0 && start < end {
                let (items, at) = self.leaf(end - 1)?;
                run = items[(at + 1).saturating_sub(end - start)..=at].iter();
                end -= run.len();
            }
            note_visits(1);
            run.next_back()
        })
    }

    /// All items in their order.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.range(0..self.len)
    }

    /// Takes all items in their order, and frees each node when its items are taken.
    pub fn into_items(self) -> impl Iterator<Item = T> {
        let mut open: Vec<Arc<Node<T>>> = self.root.into_iter().collect();
        let leaves = iter::from_fn(move || {
            loop {
                match Arc::unwrap_or_clone(open.pop()?) {
                    Node::Leaf(items) => return Some(items),
                    Node::Inner(inner) => open.extend(inner.into_iter().rev().map(|it| it.node)),
                }
            }
        });
        leaves.flatten()
    }

    /// The leaf that holds the item with a rank, and the item's index there.
    fn leaf(&self, rank: usize) -> Option<(&[T], usize)> {
        if rank >= self.len {
            return None;
        }
        let mut node = self.root.as_ref()?;
        let mut at = rank;
        loop {
            match &**node {
                Node::Leaf(items) if rank + 1 == self.len => return Some((items, items.len() - 1)),
                Node::Leaf(items) => return Some((items, at)),
                // Queues and streams ask for their last item at every write.
                Node::Inner(children) if rank + 1 == self.len => node = &children.last()?.node,
                Node::Inner(children) => {
                    let child = children.iter().find(|child| {
                        let here = at < child.len;
                        at -= if here { 0 } else { child.len };
                        here
                    });
                    node = &child?.node;
                }
            }
        }
    }
}

impl<T: Item> Node<T> {
    fn len(&self) -> usize {
        match self {
            Node::Leaf(items) => items.len(),
            Node::Inner(children) => children.iter().map(|child| child.len).sum(),
        }
    }

    /// Number of items or children of the node itself.
    fn size(&self) -> usize {
        match self {
            Node::Leaf(items) => items.len(),
            Node::Inner(children) => children.len(),
        }
    }

    fn first(&self) -> Option<&T> {
        match self {
            Node::Leaf(items) => items.first(),
            Node::Inner(children) => children.first()?.node.first(),
        }
    }
}

impl<T: Item> Child<T> {
    fn new(node: Arc<Node<T>>) -> Child<T> {
        let mut child = Child { low: 0, len: 0, node };
        child.refresh();
        child
    }

    /// Recomputes the item count and the lowest sort key after a change of the node.
    fn refresh(&mut self) {
        self.len = self.node.len();
        self.low = self.node.first().map_or(0, |first| first.number());
    }

    /// True if the first item is at `spot` or before it.
    fn begins_by(&self, spot: Spot<'_>) -> bool {
        if self.low != spot.0 {
            return self.low < spot.0;
        }
        self.node.first().is_none_or(|first| first.spot() <= spot)
    }
}

/// Number of items of a leaf before `spot`.
fn below<T: Item>(items: &[T], spot: Spot<'_>) -> usize {
    // Check the ends first, because many sequences grow and shrink there.
    let (Some(first), Some(last)) = (items.first(), items.last()) else { return 0 };
    if !first.is_before(spot) {
        return 0;
    }
    if last.is_before(spot) {
        return items.len();
    }
    if last.is_at(spot) {
        return items.len() - 1;
    }
    items.partition_point(|item| item.is_before(spot))
}

/// Index of the child whose range contains `spot`.
fn child_of<T: Item>(children: &[Child<T>], spot: Spot<'_>) -> usize {
    if children.last().is_some_and(|last| last.begins_by(spot)) {
        return children.len() - 1;
    }
    if children.get(1).is_none_or(|second| !second.begins_by(spot)) {
        return 0;
    }
    children.partition_point(|child| child.begins_by(spot)).saturating_sub(1)
}

/// The item that an insertion replaced, and the second half of the node if it had to be split.
type Inserted<T> = (Option<T>, Option<Arc<Node<T>>>);

fn insert<T: Item>(node: &mut Arc<Node<T>>, item: T) -> Inserted<T> {
    match Arc::make_mut(node) {
        Node::Leaf(items) => {
            let at = below(items, item.spot());
            if let Some(old) = items.get_mut(at).filter(|old| old.is_at(item.spot())) {
                return (Some(std::mem::replace(old, item)), None);
            }
            // Grow by a quarter: doubling would waste much of the memory of small collections,
            // which are the majority.
            if items.len() == items.capacity() {
                items.reserve_exact(items.len() / 4 + 1);
            }
            items.insert(at, item);
            (None, split(items, at).map(|right| Arc::new(Node::Leaf(right))))
        }
        Node::Inner(children) => {
            let at = child_of(children, item.spot());
            let child = &mut children[at];
            child.low = child.low.min(item.number());
            let (old, right) = insert(&mut child.node, item);
            child.len += usize::from(old.is_none());
            let Some(right) = right else { return (old, None) };
            child.refresh();
            children.insert(at + 1, Child::new(right));
            (old, split(children, at + 1).map(|right| Arc::new(Node::Inner(right))))
        }
    }
}

/// Splits a node that is too large after an insertion at `at`. Returns the second part.
fn split<E>(entries: &mut Vec<E>, at: usize) -> Option<Vec<E>> {
    if entries.len() <= MOST {
        return None;
    }
    // Split next to an insertion at either end, so that a sequence that grows there leaves full
    // nodes behind.
    let cut = match at {
        0 => 1,
        at if at + 1 == entries.len() => at,
        _ => entries.len() / 2,
    };
    Some(entries.split_off(cut))
}

fn remove<T: Item>(node: &mut Arc<Node<T>>, spot: Spot<'_>) -> Option<T> {
    match Arc::make_mut(node) {
        Node::Leaf(items) => {
            let at = below(items, spot);
            let found = items.get(at).is_some_and(|item| item.is_at(spot));
            found.then(|| items.remove(at))
        }
        Node::Inner(children) => {
            let at = child_of(children, spot);
            let old = remove(&mut children[at].node, spot)?;
            children[at].len -= 1;
            children[at].low = children[at].node.first().map_or(0, Item::number);
            if children[at].len == 0 {
                children.remove(at);
            // Small nodes are merged, so that the tree stays low.
            } else if children[at].node.size() < FEW {
                merge(children, at);
            }
            Some(old)
        }
    }
}

/// Merges the child `at` with a neighbour, if both together leave room for growth.
fn merge<T: Item>(children: &mut Vec<Child<T>>, at: usize) {
    let fits = |left: usize| {
        let pair = children.get(left..left + 2);
        pair.is_some_and(|pair| pair[0].node.size() + pair[1].node.size() <= MOST / 2)
    };
    let Some(left) = [Some(at), at.checked_sub(1)].into_iter().flatten().find(|left| fits(*left))
    else {
        return;
    };
    let right = Arc::unwrap_or_clone(children.remove(left + 1).node);
    match (Arc::make_mut(&mut children[left].node), right) {
        (Node::Leaf(items), Node::Leaf(more)) => items.extend(more),
        (Node::Inner(inner), Node::Inner(more)) => inner.extend(more),
        // All leaves have the same depth.
        _ => unreachable!("neighbours have the same height"),
    }
    children[left].refresh();
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    #[derive(Clone, PartialEq, Debug)]
    struct Word(u64, Vec<u8>, u32);

    impl Item for Word {
        fn number(&self) -> u64 {
            self.0
        }

        fn name(&self) -> &[u8] {
            &self.1
        }
    }

    /// Compares a sequence with an ordered map of the same items.
    fn compare(ranked: &Ranked<Word>, model: &BTreeMap<(u64, Vec<u8>), u32>) {
        let expected: Vec<Word> = model
            .iter()
            .map(|((number, name), value)| Word(*number, name.clone(), *value))
            .collect();
        assert_eq!(ranked.len(), expected.len());
        assert!(ranked.iter().eq(&expected));
        let len = expected.len();
        for (start, end) in [(0, len), (len / 3, len / 2), (len / 2, len + 5), (3, 2)] {
            let part = expected.get(start..end.min(len)).unwrap_or_default();
            assert!(ranked.range(start..end).eq(part));
            assert!(ranked.range_back(start..end).eq(part.iter().rev()));
        }
        for rank in [0, len / 2, len.saturating_sub(1), len] {
            assert_eq!(ranked.get(rank), expected.get(rank));
            if let Some(item) = expected.get(rank) {
                assert_eq!(
                    (ranked.rank(item.spot()), ranked.find(item.spot())),
                    (rank, Some(item))
                );
            }
        }
    }

    proptest! {
        #[test]
        fn ranked_behaves_like_an_ordered_map_with_ranks(
            steps in prop::collection::vec((0..12_u64, 0..60_u8, 0..5_u32), 1..1_500),
        ) {
            let mut ranked = Ranked::default();
            let mut model = BTreeMap::new();
            let mut kept = Vec::new();
            for (step, (number, name, action)) in steps.into_iter().enumerate() {
                let name = vec![name];
                if action < 3 || step < 500 {
                    let old = ranked.insert(Word(number, name.clone(), step as u32));
                    let expected = model.insert((number, name), step as u32);
                    prop_assert_eq!(old.map(|old| old.2), expected);
                } else {
                    let old = ranked.remove((number, &name)).map(|old| old.2);
                    prop_assert_eq!(old, model.remove(&(number, name)));
                }
                if step % 400 == 0 {
                    kept.push((ranked.clone(), model.clone()));
                }
            }
            compare(&ranked, &model);
            // Clones stay as they were.
            kept.iter().for_each(|(ranked, model)| compare(ranked, model));
            for (number, name) in model.keys().cloned().collect::<Vec<_>>() {
                prop_assert!(ranked.remove((number, &name)).is_some());
            }
            prop_assert!(ranked.is_empty() && ranked.get(0).is_none());
        }
    }

    #[test]
    fn growth_at_one_end_leaves_full_leaves() {
        let mut ranked = Ranked::default();
        (0..10_000).for_each(|number| drop(ranked.insert(Word(number, Vec::new(), 0))));
        assert!(ranked.range(5_000..5_003).map(|word| word.0).eq(5_000..5_003));
        fn leaves(node: &Node<Word>) -> usize {
            match node {
                Node::Leaf(_) => 1,
                Node::Inner(children) => children.iter().map(|child| leaves(&child.node)).sum(),
            }
        }
        assert!(leaves(&ranked.root.unwrap()) <= 10_000 / MOST + 2);
    }
}
