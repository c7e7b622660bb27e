//! Distribution of a table's changes to its watchers.
//!
//! A write must cost the same for any number of watchers. So the writer only appends its change to
//! the table's feed, the buffer of recent changes, and notifies the hub. One task for each table
//! looks up the watchers of each change, and puts the change into their inboxes. A watcher whose
//! inbox is full is *behind*: it gets no more changes there, and reads the feed itself until it has
//! caught up. Changes are numbered, and a change is *dispatched* once the task has offered it to
//! the inboxes.
//!
//! The same task frees the feed of an idle table. Otherwise the feeds of 16 Redis databases that
//! were once watched would keep 64 MiB of old values, even after `FLUSHALL`. A watcher that is
//! behind still needs the feed, so the task waits until every watcher has taken all of its changes.
//!
//! # Finding the watchers of a key
//!
//! A table can have thousands of watchers, so a change must not be compared with each of them.
//! Every [`Filter`] is therefore converted to a half-open [`KeyRange`]. For example, the prefix
//! `user:` becomes the range from `user:` up to `user;`. An [`IntervalTree`] then finds the ranges
//! that contain a key.

use super::RawTable;
use crate::timeouts::FEED_TRIM_DELAY;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;
use std::task::{Context, Waker};
use tombolo_core::KeyChange;
use tombolo_data::Subject;
use tombolo_data::encoding::composite;
use tombolo_io::task::Runtime;
use tombolo_io::timer;

/// Maximum number of changes in an inbox.
const MAX_INBOX_CHANGES: usize = 1_024;
/// Maximum bytes of keys and values in an inbox, unless it contains a single change.
const MAX_INBOX_BYTES: usize = 1 << 20;

/// Maximum number of changes that are read from the feed under one acquisition of the table's lock.
pub(crate) const FEED_BATCH: usize = 256;

/// The watchers of a table. Each has an *inbox*, a queue into which a background task copies the
/// changes of the watched keys from the table's feed.
///
/// Lock order: the hub, then an inbox. The table's lock must not be taken while either is held.
#[derive(Default)]
pub(crate) struct WatchHub {
    state: Mutex<HubState>,
}

#[derive(Default)]
struct HubState {
    index: IntervalTree<Arc<WatchInbox>>,
    /// Number of the last change that was taken from the feed and passed to the queues (*inboxes*)
    /// of its watchers.
    dispatched: u64,
    /// True once the [`dispatch`] task has been started.
    running: bool,
}

impl WatchHub {
    /// Creates an inbox for the changes of the keys in `span`. The inbox gets no changes yet. The
    /// watcher must first read the earlier changes from the feed, and then call [`WatchHub::join`].
    pub(crate) fn register(
        &self,
        table: &RawTable,
        span: &KeyRange,
        runtime: &Runtime,
    ) -> Arc<WatchInbox> {
        let head = table.start_feed();
        let inbox = Arc::new(WatchInbox::default());
        // Make the watcher read the feed first. Otherwise the inbox would deliver new changes
        // before the older ones that are still in the feed.
        inbox.fall_behind();
        let mut state = self.state.lock();
        state.index.insert(span.clone(), Arc::clone(&inbox));
        if !state.running {
            // The first watcher starts the task. Tables without watchers have none.
            state.running = true;
            state.dispatched = head;
            // The caller may be on a thread without a runtime.
            runtime.spawn(dispatch(table.without_node()));
        }
        inbox
    }

    pub(crate) fn remove(&self, span: &KeyRange, inbox: &Arc<WatchInbox>) {
        self.state.lock().index.remove(span, |other| Arc::ptr_eq(other, inbox));
    }

    /// Makes a watcher get its changes from its inbox, after it has read the feed itself up to the
    /// change number `read`. Does nothing if the hub has already offered later changes to the
    /// inboxes, because this inbox has missed them.
    pub(crate) fn join(&self, inbox: &WatchInbox, read: u64) {
        let state = self.state.lock();
        // If later changes were already passed to the inboxes, this inbox has missed them. The
        // watcher must then read the feed itself once more.
        if read >= state.dispatched {
            let mut waiting = inbox.state.lock();
            waiting.behind = false;
            waiting.after = read;
        }
    }

    /// Returns the number of the change up to which a watcher has taken everything in its key
    /// range. `read` is the last change that it has taken.
    ///
    /// For example, the watcher has taken change 10, and the hub has passed 11 to 15 to the inboxes
    /// of their watchers. If this watcher's inbox is empty and has not missed any change, those
    /// five concerned other keys, so the result is 15. Otherwise it is 10.
    pub(crate) fn delivered_up_to(&self, inbox: &WatchInbox, read: u64) -> u64 {
        let state = self.state.lock();
        if inbox.is_caught_up() { read.max(state.dispatched) } else { read }
    }

    /// Returns the number of the last change that was offered to the inboxes, provided that every
    /// watcher has taken all of its changes up to there. Otherwise returns `None`.
    fn delivered(&self) -> Option<u64> {
        let state = self.state.lock();
        let is_caught_up = state.index.all().all(|inbox| inbox.is_caught_up());
        is_caught_up.then_some(state.dispatched)
    }

    /// Frees the feed of a dropped table that has no watcher left. A connection that has selected
    /// the table may keep it alive for a long time.
    pub(crate) fn free_unused_feed(&self, table: &RawTable) {
        let has_watchers = || self.state.lock().index.all().next().is_some();
        if table.access().running().is_cancelled() && !has_watchers() {
            table.trim_changes(u64::MAX);
        }
    }

    /// Copies one batch of changes from the feed to the queues (*inboxes*) of the watchers of their
    /// keys. Returns false if there were no changes.
    fn dispatch_some(&self, table: &RawTable) -> bool {
        let from = self.state.lock().dispatched;
        // Reading the feed takes the table's lock, so the hub's lock must not be held here.
        let changes = table.changes_since(from, FEED_BATCH);
        let mut wakers: Vec<Waker> = Vec::new();
        let more = match changes {
            Ok(changes) => {
                let mut state = self.state.lock();
                for change in &changes {
                    state.index.find(&change.key, &mut |inbox| wakers.extend(inbox.offer(change)));
                }
                state.dispatched = changes.last().map_or(from, |change| change.number);
                !changes.is_empty()
            }
            Err(_) => {
                // The writers were faster, and the feed has discarded changes that were not
                // dispatched yet. Make every watcher read the feed itself, where it learns that
                // changes are missing.
                let head = table.start_feed();
                let mut state = self.state.lock();
                wakers.extend(state.index.all().filter_map(|inbox| inbox.fall_behind()));
                state.dispatched = head;
                true
            }
        };
        // Wake without holding a lock: a waker may run user code, which may take any of the locks.
        wakers.into_iter().for_each(Waker::wake);
        more
    }
}

/// The task that copies a table's changes from its feed to the queues of the watchers, until the
/// node stops or the table is dropped.
async fn dispatch(table: RawTable) {
    let mut is_trimmed = true;
    loop {
        tokio::select! {
            () = table.changed() => is_trimmed = false,
            () = timer::sleep(FEED_TRIM_DELAY), if !is_trimmed => {
                if let Some(delivered) = table.hub().delivered() {
                    table.trim_changes(delivered);
                    is_trimmed = true;
                }
            }
            () = table.access().running().cancelled() => break,
        }
        while table.hub().dispatch_some(&table) {
            tokio::task::yield_now().await;
        }
    }
    table.hub().free_unused_feed(&table);
}

/// Changes that wait for one watcher.
#[derive(Default)]
pub(crate) struct WatchInbox {
    state: Mutex<InboxContent>,
}

#[derive(Default)]
struct InboxContent {
    changes: VecDeque<Arc<KeyChange>>,
    bytes: usize,
    /// Number of the last change that the watcher has read from the feed. Changes up to it are not
    /// put into the inbox.
    after: u64,
    /// True while the inbox gets no changes, for example because it was full. The watcher then
    /// reads the feed itself until it has caught up.
    behind: bool,
    waker: Option<Waker>,
}

/// Result of checking an inbox.
pub(crate) enum InboxStatus {
    Changes(VecDeque<Arc<KeyChange>>),
    /// The inbox is empty, but has missed changes. The watcher must read those from the feed
    /// itself.
    Behind,
    /// The inbox is empty, and the watcher will be woken.
    Empty,
}

impl WatchInbox {
    /// Puts a change into the inbox, unless the watcher already has it or reads the feed itself. If
    /// the inbox is full, the change is not added, and the watcher must read the feed from there
    /// on. Returns the watcher's waker, which must be woken while no lock is held.
    fn offer(&self, change: &Arc<KeyChange>) -> Option<Waker> {
        let mut waiting = self.state.lock();
        if waiting.behind || change.number <= waiting.after {
            return None;
        }
        let size = change.key.len() + change.value.len();
        let full =
            waiting.changes.len() >= MAX_INBOX_CHANGES || waiting.bytes + size > MAX_INBOX_BYTES;
        // An empty inbox takes a change of any size: its watcher has caught up and needs that
        // change next.
        if full && !waiting.changes.is_empty() {
            waiting.behind = true;
        } else {
            waiting.changes.push_back(Arc::clone(change));
            waiting.bytes += size;
        }
        waiting.waker.take()
    }

    /// Returns true if the watcher has taken every change that was dispatched so far.
    fn is_caught_up(&self) -> bool {
        let waiting = self.state.lock();
        waiting.changes.is_empty() && !waiting.behind
    }

    /// Returns the size of the keys and values in the inbox, in bytes.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.state.lock().bytes
    }

    /// Makes the watcher read the feed itself from now on. Returns its waker.
    pub(crate) fn fall_behind(&self) -> Option<Waker> {
        let mut waiting = self.state.lock();
        waiting.behind = true;
        waiting.waker.take()
    }

    /// Discards the contents of the inbox, and makes the watcher read the feed itself.
    pub(crate) fn discard(&self) {
        let mut waiting = self.state.lock();
        waiting.changes.clear();
        waiting.bytes = 0;
        waiting.behind = true;
    }

    /// Takes all changes from the inbox. If there are none, and the watcher need not read the feed
    /// itself, registers its waker for the next change.
    pub(crate) fn take(&self, context: &Context<'_>) -> InboxStatus {
        let mut waiting = self.state.lock();
        if !waiting.changes.is_empty() {
            waiting.bytes = 0;
            return InboxStatus::Changes(std::mem::take(&mut waiting.changes));
        }
        if waiting.behind {
            return InboxStatus::Behind;
        }
        // The inbox is still locked, so no change can come between the check and storing the waker.
        waiting.waker = Some(context.waker().clone());
        InboxStatus::Empty
    }
}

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

/// Converts a bound to the edge of a half-open range like [`edge`], but for a bag, in which a key
/// has several values. A bag stores each value of a key under a *composite key*, which sorts by the
/// key first and then by the value. The edge therefore lies before or after all composite keys of
/// the bound's key.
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
struct IntervalTree<T> {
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
    fn insert(&mut self, span: KeyRange, value: T) {
        let at = self.spans.partition_point(|(other, _)| other.from <= span.from);
        self.spans.insert(at, (span, value));
        // Defer the rebuild to the next search, so that many new watchers cause only one rebuild.
        self.stale = true;
    }

    /// Removes the entry of `span` for which `matches` returns true.
    fn remove(&mut self, span: &KeyRange, matches: impl Fn(&T) -> bool) {
        let first = self.spans.partition_point(|(other, _)| other.from < span.from);
        let mut alike = self.spans[first..].iter().take_while(|(other, _)| other.from == span.from);
        if let Some(at) = alike.position(|(_, value)| matches(value)) {
            self.spans.remove(first + at);
            self.stale = true;
        }
    }

    fn all(&self) -> impl Iterator<Item = &T> {
        self.spans.iter().map(|(_, value)| value)
    }

    /// Calls `visit` for every entry whose key range contains `key`. If `key` is the stored key of
    /// an element, the key of its collection is looked up.
    fn find(&mut self, key: &[u8], visit: &mut impl FnMut(&T)) {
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
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    /// Generates short keys of few different bytes, which are often equal or share a prefix.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        vec(prop::sample::select(vec![0x00, 0x01, 0xFE, 0xFF]), 0..4)
    }

    fn bound() -> impl Strategy<Value = Bound<Vec<u8>>> {
        prop_oneof![
            Just(Bound::Unbounded),
            key().prop_map(Bound::Included),
            key().prop_map(Bound::Excluded),
        ]
    }

    fn filter() -> impl Strategy<Value = Filter> {
        prop_oneof![
            Just(Filter::All),
            key().prop_map(Filter::Key),
            key().prop_map(Filter::Prefix),
            (bound(), bound()).prop_map(|(from, to)| Filter::Range(from, to)),
        ]
    }

    fn means(filter: &Filter, key: &[u8]) -> bool {
        match filter {
            Filter::All => true,
            Filter::Key(only) => only == key,
            Filter::Prefix(prefix) => key.starts_with(prefix),
            Filter::Range(from, to) => {
                let from = match from {
                    Bound::Included(from) => **from <= *key,
                    Bound::Excluded(from) => **from < *key,
                    Bound::Unbounded => true,
                };
                let to = match to {
                    Bound::Included(to) => *key <= **to,
                    Bound::Excluded(to) => *key < **to,
                    Bound::Unbounded => true,
                };
                from && to
            }
        }
    }

    proptest! {
        #[test]
        fn a_span_has_what_its_filter_means(filter in filter(), key in key(), object in key()) {
            prop_assert_eq!(KeyRange::new(filter.clone(), false).has(&key), means(&filter, &key));
            let mut composite = Vec::new();
            composite::encode(&mut composite, &key, &object);
            let range = KeyRange::new(filter.clone(), true);
            prop_assert_eq!(range.has(&composite), means(&filter, &key));
            let span = KeyRange::new(filter.clone(), false);
            let only = matches!(&filter, Filter::Key(only) if only == span.only().unwrap());
            prop_assert!(only || !matches!(filter, Filter::Key(_)));
        }

        #[test]
        fn the_index_finds_every_filter_that_matches_a_key(
            filters in vec(filter(), 0..40),
            gone in vec(any::<prop::sample::Index>(), 0..10),
            keys in vec(key(), 1..10),
        ) {
            let mut index = IntervalTree::default();
            for (number, filter) in filters.iter().enumerate() {
                index.insert(KeyRange::new(filter.clone(), false), number);
            }
            let mut left: Vec<usize> = (0..filters.len()).collect();
            for gone in gone.iter().filter(|_| !filters.is_empty()) {
                let gone = gone.index(filters.len());
                let range = KeyRange::new(filters[gone].clone(), false);
                index.remove(&range, |number| *number == gone);
                left.retain(|number| *number != gone);
                for key in &keys {
                    let mut found = Vec::new();
                    index.find(key, &mut |number| found.push(*number));
                    found.sort_unstable();
                    let meant = left.iter().copied().filter(|number| means(&filters[*number], key));
                    prop_assert_eq!(found, meant.collect::<Vec<_>>());
                }
            }
            prop_assert_eq!(index.all().count(), left.len());
        }
    }
}
