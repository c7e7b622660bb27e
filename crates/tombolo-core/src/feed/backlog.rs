//! Keeps the changes that the feed has dropped, for watchers that need no values.
//!
//! The feed has the newest 4 MiB of changes with their values. One `SETBIT` on a bitmap of 5 MB, or
//! one `MSET` of 50,000 keys, pushes changes out before any watcher could read them. A watcher that
//! keeps a copy of the table then starts over. But a server that sends keyspace notifications
//! cannot: it would have to disconnect its subscribers, and flush the caches of its clients.
//!
//! Such a watcher registers as a [`BacklogReader`]. When the feed drops a change that a reader has
//! not read, the change loses its value and moves to the backlog. It stays there until all readers
//! have read it. So the backlog is empty while the readers keep up.
//!
//! The backlog has a limit too, beyond which a reader gets [`TooOld`](super::TooOld). The largest
//! step does not count towards the limit. A step is everything that happens under one acquisition
//! of the table's lock, such as a transaction. No reader can take the first change of a step before
//! its last change is made, so even a fast reader needs the entire step to be kept.

use super::{KeyChange, size};
use alloc::collections::{BTreeMap, VecDeque};
use alloc::sync::Arc;

/// A function that removes from a change what the [`BacklogReader`]s do not need, such as its
/// value, so that many more changes can be kept for them.
pub type ShrinkChange = fn(&mut KeyChange);

/// The id of a watcher for which unread changes are kept without their values.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct BacklogReader(u64);

/// The changes that the feed has dropped for lack of space, but that a [`BacklogReader`] has not
/// read yet. They are kept without their values.
#[derive(Default, Debug)]
pub(super) struct Backlog {
    /// The number of the last change that each reader has read.
    readers: BTreeMap<BacklogReader, u64>,
    last_reader: u64,
    shrink: Option<ShrinkChange>,
    /// The kept changes, the oldest first. Invariant: their numbers have no gaps, and the oldest
    /// change that is still in the feed directly follows the last change here.
    changes: VecDeque<Arc<KeyChange>>,
    bytes: usize,
    /// The bytes that were added in the current *step*, that is, since the table's lock was last
    /// released.
    step_bytes: usize,
    /// The highest value of `step_bytes` since the backlog was last empty.
    largest_step: usize,
}

impl Backlog {
    /// Adds a reader that has read the changes up to the number `read`. `shrink` is applied to each
    /// change that is kept. It replaces the function of earlier readers, so all must pass the same
    /// one.
    pub(super) fn add_reader(&mut self, read: u64, shrink: ShrinkChange) -> BacklogReader {
        self.last_reader += 1;
        self.shrink = Some(shrink);
        let reader = BacklogReader(self.last_reader);
        self.readers.insert(reader, read);
        reader
    }

    pub(super) fn remove_reader(&mut self, reader: BacklogReader) {
        self.readers.remove(&reader);
        self.free_read();
    }

    /// Records that `reader` has the changes up to the number `read`.
    pub(super) fn advance(&mut self, reader: BacklogReader, read: u64) {
        self.readers.entry(reader).and_modify(|position| *position = read);
        self.free_read();
    }

    /// The kept changes, the oldest first.
    pub(super) fn changes(&self) -> &VecDeque<Arc<KeyChange>> {
        &self.changes
    }

    /// Takes `change`, which the feed has just dropped, and keeps it if a reader has not read it
    /// yet. Then drops the oldest changes while the backlog has more than `limit` plus
    /// `largest_step` bytes.
    pub(super) fn offer(&mut self, mut change: Arc<KeyChange>, limit: usize) {
        let Some(shrink) = self.shrink.filter(|_| self.is_needed(&change)) else { return };
        debug_assert!(self.changes.back().is_none_or(|last| last.number + 1 == change.number));
        shrink(Arc::make_mut(&mut change));
        self.bytes += size(&change);
        self.step_bytes += size(&change);
        self.largest_step = self.largest_step.max(self.step_bytes);
        self.changes.push_back(change);
        while self.bytes > limit + self.largest_step {
            self.drop_oldest();
        }
    }

    /// Records that the table's lock is released, so that the readers can run.
    pub(super) fn end_step(&mut self) {
        self.step_bytes = 0;
    }

    /// Drops all changes, and frees their memory. The readers stay.
    pub(super) fn clear(&mut self) {
        self.changes = VecDeque::new();
        self.bytes = 0;
        self.largest_step = 0;
    }

    fn is_needed(&self, change: &KeyChange) -> bool {
        self.readers.values().any(|read| *read < change.number)
    }

    fn free_read(&mut self) {
        while self.changes.front().is_some_and(|oldest| !self.is_needed(oldest)) {
            self.drop_oldest();
        }
        if self.changes.is_empty() {
            self.clear();
        }
    }

    fn drop_oldest(&mut self) {
        self.bytes -= self.changes.pop_front().map_or(0, |change| size(&change));
    }
}
