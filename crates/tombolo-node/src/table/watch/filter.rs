//! The key ranges that watchers follow, and an index that finds the watchers of a key.
//!
//! A table can have thousands of watchers, so a change must not be compared with each of them.
//! Every [`Filter`] is therefore converted to a half-open [`KeyRange`]. For example, the prefix
//! `user:` becomes the range from `user:` up to `user;`. An [`IntervalTree`] then finds the ranges
//! that contain a key.

use std::ops::Bound;
use tombolo_data::Subject;
use tombolo_data::encoding::composite;

/// Selection of the keys whose changes a watch reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Filter {
    /// All keys.
    All,
    /// One key, with all elements of its collection. In a bag, all values of the key.
    Key(Vec<u8>),
    /// All keys with this prefix.
    Prefix(Vec<u8>),
    /// All keys between two bounds, in the order of their bytes. Every kind of table supports it.
    Range(Bound<Vec<u8>>, Bound<Vec<u8>>),
}

/// Half-open range of keys, from `from` up to but excluding `to`. Every filter maps to one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct KeyRange {
    pub(crate) from: Vec<u8>,
    /// Exclusive upper bound; `None` if the range is unbounded.
    pub(crate) to: Option<Vec<u8>>,
}

impl KeyRange {
    pub(crate) fn new(filter: Filter, bag: bool) -> KeyRange {
        match filter {
            Filter::All => KeyRange { from: Vec::new(), to: None },
            Filter::Key(key) if bag => {
                let mut prefix = Vec::new();
                composite::prefix(&mut prefix, &key);
                KeyRange::of_prefix(prefix)
            }
            Filter::Key(key) => KeyRange { to: Some(after(key.clone())), from: key },
            Filter::Prefix(prefix) if bag => {
                let mut begin = Vec::new();
                composite::begin(&mut begin, &prefix);
                KeyRange::of_prefix(begin)
            }
            Filter::Prefix(prefix) => KeyRange::of_prefix(prefix),
            Filter::Range(from, to) => {
                let edge = |bound, is_lower| {
                    if bag { edge_of_bag(bound, is_lower) } else { edge(bound, is_lower) }
                };
                // Without a lower bound the range begins at the empty key, the lowest of all.
                KeyRange { from: edge(from, true).unwrap_or_default(), to: edge(to, false) }
            }
        }
    }

    fn of_prefix(prefix: Vec<u8>) -> KeyRange {
        let to = match composite::upper(&prefix) {
            Bound::Included(end) | Bound::Excluded(end) => Some(end),
            Bound::Unbounded => None,
        };
        KeyRange { from: prefix, to }
    }

    /// Returns true if a watch of this range must report changes of the stored record `key`. For an
    /// element of a collection, the collection's key must be in the range.
    pub(crate) fn has(&self, key: &[u8]) -> bool {
        let key = watched_key(key);
        *self.from <= *key && ends_after(self.to.as_deref(), key)
    }

    /// Returns the key if the range contains exactly one.
    pub(crate) fn only(&self) -> Option<&[u8]> {
        // The next key after any key is the same with a zero byte at its end.
        let to = self.to.as_deref()?;
        (to.split_last() == Some((&0, &self.from))).then_some(&self.from)
    }
}

/// Returns the key by which watchers know a record. For an element, that is the key of its
/// collection.
fn watched_key(record: &[u8]) -> &[u8] {
    Subject::of(record).key
}

/// Returns the lowest key above `key`.
fn after(mut key: Vec<u8>) -> Vec<u8> {
    key.push(0);
    key
}

/// Converts a bound to the edge of a half-open range. For a lower bound, returns the first key in
/// the range. For an upper bound, returns the first key after the range.
fn edge(bound: Bound<Vec<u8>>, is_lower: bool) -> Option<Vec<u8>> {
    match bound {
        Bound::Unbounded => None,
        Bound::Included(key) => Some(if is_lower { key } else { after(key) }),
        Bound::Excluded(key) => Some(if is_lower { after(key) } else { key }),
    }
}

/// Converts a bound like [`edge`], for a bag. A bag stores each value of a key under a *composite
/// key*, which sorts by the key first and then by the value. The edge therefore lies before or
/// after all composite keys of the bound's key.
fn edge_of_bag(bound: Bound<Vec<u8>>, is_lower: bool) -> Option<Vec<u8>> {
    let (key, with) = match bound {
        Bound::Unbounded => return None,
        Bound::Included(key) => (key, is_lower),
        Bound::Excluded(key) => (key, !is_lower),
    };
    let mut prefix = Vec::new();
    composite::prefix(&mut prefix, &key);
    // The prefix ends in zeros, so its range always has an upper bound.
    if with { Some(prefix) } else { KeyRange::of_prefix(prefix).to }
}

fn ends_after(to: Option<&[u8]>, key: &[u8]) -> bool {
    to.is_none_or(|to| key < to)
}

/// An interval tree, which finds all key ranges (*spans*) that contain a key. The cost of a search
/// grows with the logarithm of the number of spans, and with the number of results.
pub(crate) struct IntervalTree<T> {
    /// The spans, sorted by their first key. They form an implicit binary tree: the middle span of
    /// any subtree is its root.
    spans: Vec<(KeyRange, T)>,
    /// For each key range in `spans`, the index of the range with the highest end in its subtree. A
    /// search uses this to skip subtrees. It is outdated while `stale` is true.
    last: Vec<usize>,
    /// True if `last` must be built again.
    stale: bool,
}

impl<T> Default for IntervalTree<T> {
    fn default() -> IntervalTree<T> {
        IntervalTree { spans: Vec::new(), last: Vec::new(), stale: false }
    }
}

impl<T> IntervalTree<T> {
    pub(crate) fn insert(&mut self, span: KeyRange, value: T) {
        let at = self.spans.partition_point(|(other, _)| other.from <= span.from);
        self.spans.insert(at, (span, value));
        // Defer the rebuild to the next search, so that many new watchers cause only one rebuild.
        self.stale = true;
    }

    /// Removes the entry of `span` for which `matches` returns true.
    pub(crate) fn remove(&mut self, span: &KeyRange, matches: impl Fn(&T) -> bool) {
        let first = self.spans.partition_point(|(other, _)| other.from < span.from);
        let mut alike = self.spans[first..].iter().take_while(|(other, _)| other.from == span.from);
        if let Some(at) = alike.position(|(_, value)| matches(value)) {
            self.spans.remove(first + at);
            self.stale = true;
        }
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &T> {
        self.spans.iter().map(|(_, value)| value)
    }

    /// Calls `visit` for every entry whose key range contains `key`. If `key` is the stored key of
    /// an element, the key of its collection is looked up.
    pub(crate) fn find(&mut self, key: &[u8], visit: &mut impl FnMut(&T)) {
        if self.stale {
            self.last = vec![0; self.spans.len()];
            self.build(0, self.spans.len());
            self.stale = false;
        }
        self.find_in(0, self.spans.len(), watched_key(key), visit);
    }

    /// Builds `last` for the tree of the spans `from..to`. Returns the index of the span with the
    /// highest end, or `None` if there are no spans.
    fn build(&mut self, from: usize, to: usize) -> Option<usize> {
        if from == to {
            return None;
        }
        let middle = from.midpoint(to);
        let mut last = middle;
        for other in [self.build(from, middle), self.build(middle + 1, to)].into_iter().flatten() {
            let end = |at: usize| self.spans[at].0.to.as_deref();
            // A span without an end ends after all others.
            if end(last).is_some_and(|by| ends_after(end(other), by)) {
                last = other;
            }
        }
        self.last[middle] = last;
        Some(last)
    }

    fn find_in(&self, from: usize, to: usize, key: &[u8], visit: &mut impl FnMut(&T)) {
        if from == to {
            return;
        }
        let middle = from.midpoint(to);
        // Prune this subtree if all of its spans end at or before the key.
        if !ends_after(self.spans[self.last[middle]].0.to.as_deref(), key) {
            return;
        }
        self.find_in(from, middle, key, visit);
        let (span, value) = &self.spans[middle];
        // The spans to the right begin no earlier than this one.
        if *span.from <= *key {
            if ends_after(span.to.as_deref(), key) {
                visit(value);
            }
            self.find_in(middle + 1, to, key, visit);
        }
    }
}

#[cfg(test)]
mod tests;
