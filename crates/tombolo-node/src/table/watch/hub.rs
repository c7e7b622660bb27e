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

use super::filter::{IntervalTree, KeyRange};
use crate::table::RawTable;
use crate::timeouts::FEED_TRIM_DELAY;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Waker};
use tombolo_core::KeyChange;
use tombolo_io::task::Runtime;
use tombolo_io::timer;

/// Maximum number of changes in an inbox.
const MAX_INBOX_CHANGES: usize = 1_024;
/// Maximum bytes of keys and values in an inbox, unless it contains a single change.
const MAX_INBOX_BYTES: usize = 1 << 20;

/// Maximum number of changes that are read from the feed under one acquisition of the table's lock.
pub(crate) const FEED_BATCH: usize = 256;

/// Watchers of a table, with their inboxes.
///
/// Lock order: the hub, then an inbox. The table's lock must not be taken while either is held.
#[derive(Default)]
pub(crate) struct WatchHub {
    state: Mutex<HubState>,
}

#[derive(Default)]
struct HubState {
    index: IntervalTree<Arc<WatchInbox>>,
    /// Number of the last change that was offered to the inboxes.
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
        // If later changes were already dispatched, this inbox has missed them. The watcher then
        // stays behind, and reads the feed once more.
        if read >= state.dispatched {
            let mut waiting = inbox.state.lock();
            waiting.behind = false;
            waiting.after = read;
        }
    }

    /// Returns the number of the change up to which a watcher has taken everything in its key
    /// range. `read` is the last change that it has taken.
    ///
    /// For example, the watcher has taken change 10, and the hub has dispatched 11 to 15.
    /// If the inbox is empty and the watcher is not behind, those five concerned other keys, so
    /// the result is 15. Otherwise it is 10.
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

    /// Dispatches one batch of changes to the inboxes. Returns false if there were none.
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

/// The hub's task. It dispatches changes until the node stops or the table is dropped.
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
    /// True while the watcher reads the feed itself.
    behind: bool,
    waker: Option<Waker>,
}

/// Result of checking an inbox.
pub(crate) enum InboxStatus {
    Changes(VecDeque<Arc<KeyChange>>),
    /// The inbox is empty, and the watcher must read the feed.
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
