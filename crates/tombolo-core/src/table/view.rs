//! Read access to a table, for the driver, for status reports and for watchers.

use super::Table;
use crate::budgets::{Budget, Overruns};
use crate::clock::{Origins, VersionVector};
use crate::entry::Entry;
use crate::feed::{BacklogReader, KeyChange, ShrinkChange, TooOld};
use crate::id::Incarnation;
use crate::replica::ReclaimedDots;
use crate::store::Store;
use crate::time::{Millis, Timestamp};
use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;

impl<S: Store> Table<S> {
    /// The incarnation of this process.
    pub fn me(&self) -> Incarnation {
        self.content.replica().me()
    }

    /// The limits of the table's work and memory.
    pub fn limits(&self) -> super::TableLimits {
        self.limits
    }

    /// The store that holds the records.
    pub fn store(&self) -> &S {
        self.content.replica().store()
    }

    /// Number of keys that hold a value. An expired value counts until a sweep removes it.
    pub fn len(&self) -> usize {
        self.content.replica().keys()
    }

    /// Returns true if no key holds a value.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The values of `key` that readers see at `now`, the newest last.
    pub fn visible(&self, key: &[u8], now: Millis) -> Vec<Entry> {
        self.content.replica().visible(key, now)
    }

    /// Returns the total size of the values that a write of `key` replaces: all siblings, expired
    /// ones included. A hidden value stays, so it does not count. `None` if there is no such value.
    pub fn replaced_bytes(&self, key: &[u8]) -> Option<usize> {
        let replica = self.content.replica();
        let mut total = None;
        self.store().entries(key, &mut |entry| {
            if let Some(value) = entry.value.filter(|_| !replica.hides_from_writers(&entry)) {
                *total.get_or_insert(0) += value.len();
            }
        });
        total
    }

    /// Sequence number of the last write of this process.
    pub fn last_written(&self) -> u64 {
        self.content.replica().last_written()
    }

    /// The highest stamp given out or observed.
    pub fn last_timestamp(&self) -> Timestamp {
        self.content.replica().last_timestamp()
    }

    /// Number of times that a sync has advanced `seen`. A sync does not bring the writes that were
    /// replaced or deleted before it.
    pub fn claims(&self) -> u64 {
        self.content.replica().claims()
    }

    /// Number of times that a sync may have left out a write, because a later one had replaced it.
    pub fn skips(&self) -> u64 {
        self.content.replica().skips()
    }

    /// The causal context: `seen`, live dots and dots removed ahead, by origin.
    pub fn origins(&self) -> &Origins {
        self.content.replica().origins()
    }

    /// Returns false if no value has an expiry of its own.
    pub fn may_have_expiries(&self) -> bool {
        self.content.replica().needs_sweep()
    }

    /// The dots of expired records that were freed, and that may return (rule 18).
    pub fn reclaimed(&self) -> &ReclaimedDots {
        self.content.replica().reclaimed()
    }

    /// The items that this process has given up for their budgets, although a member may need them.
    pub fn overruns(&self) -> Overruns {
        self.overruns
    }

    /// Counts `items` that did not fit `budget`, and that another node may have needed.
    pub fn note_overrun(&mut self, budget: Budget, items: u64) {
        self.overruns.add(budget, items);
    }

    /// The version vector `seen`, which covers the events that were taken in without a gap.
    pub fn seen(&self) -> VersionVector {
        self.origins().seen_vector()
    }

    /// The sequence number up to which the events of `origin` were taken in without a gap.
    pub fn seen_of(&self, origin: Incarnation) -> u64 {
        self.origins().seen(origin)
    }

    /// Returns true if records, their owners or `seen` changed since the last call.
    pub fn take_dirty(&mut self) -> bool {
        self.content.replica_mut().take_dirty()
    }

    /// Returns the components of `seen` that moved since the last call, to be reported.
    pub fn take_news(&mut self) -> VersionVector {
        self.content.replica_mut().take_news()
    }

    /// A checksum of the live values, with key, value and expiry of each. Equal `seen` and equal
    /// fingerprint mean equal tables.
    pub fn fingerprint(&self) -> u64 {
        self.origins().fingerprint()
    }

    /// Number of deletes that are remembered because they are not stable yet.
    pub fn tombstones(&self) -> usize {
        self.content.replica().tombstones().len()
    }

    /// Number of expired values that this process has removed.
    pub fn expired(&self) -> u64 {
        self.content.replica().expired()
    }

    /// Number of live records that are hidden because their owner is down.
    pub fn hidden(&self) -> u64 {
        self.content.replica().hidden()
    }

    /// Returns the number of records whose owner is not in `up`: those that the table would hide
    /// if it had `owner_down=hide`.
    pub fn records_of_absent_owners(&self, up: &BTreeSet<Incarnation>) -> u64 {
        self.content.replica().records_of_absent_owners(up)
    }

    /// The owner of a copy of `entry`, when the value is written again unchanged: its present
    /// owner, if that owner's records are visible. `None` stands for this process.
    pub fn owner_of_copy(&self, entry: &Entry) -> Option<Incarnation> {
        self.content.replica().owner_of_copy(entry)
    }

    /// Starts recording changes for watchers, as many as [`TableLimits::feed_bytes`] allows. Returns the
    /// number of the latest change.
    ///
    /// [`TableLimits::feed_bytes`]: super::TableLimits::feed_bytes
    pub fn watch(&mut self) -> u64 {
        self.content.watch()
    }

    /// Returns at most `limit` changes after `number`, the oldest first.
    ///
    /// # Errors
    ///
    /// If those changes are no longer kept. The watcher must then call [`Table::watch`] again, and
    /// start from the table's current content.
    pub fn changes_since(&self, number: u64, limit: usize) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        self.content.feed().since(number, limit)
    }

    /// Keeps the changes after the number `read` for a watcher that needs no values, until it has
    /// read them. Changes that no longer fit into the feed pass through `shrink`, which must be the
    /// same for all readers. Call [`Table::watch`] first.
    pub fn add_backlog_reader(&mut self, read: u64, shrink: ShrinkChange) -> BacklogReader {
        self.content.feed_mut().add_backlog_reader(read, shrink)
    }

    /// Frees the changes that were kept for `reader`.
    pub fn remove_backlog_reader(&mut self, reader: BacklogReader) {
        self.content.feed_mut().remove_backlog_reader(reader);
    }

    /// Does the same as [`Table::changes_since`] for `reader`, which has read up to `number`.
    ///
    /// # Errors
    ///
    /// If the reader is behind by more than 16 times [`feed_bytes`](super::TableLimits::feed_bytes) of
    /// shrunk changes, not counting the largest step between two calls of [`Table::take_changed`].
    pub fn changes_with_backlog(
        &mut self,
        reader: BacklogReader,
        number: u64,
        limit: usize,
    ) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        self.content.feed_mut().since_with_backlog(reader, number, limit)
    }

    /// Frees the memory of old changes, once every watcher has received the changes up to the
    /// number `delivered`. The newest 64 KiB of changes stay, and so do all after `delivered`.
    pub fn trim_changes(&mut self, delivered: u64) {
        self.content.feed_mut().trim(delivered);
        // The delta of a watched table has copies of the values of the last key that changed.
        self.content.replica_mut().delta_mut().clear();
    }

    /// Returns true if there were changes since the last call.
    pub fn take_changed(&mut self) -> bool {
        self.content.feed_mut().take_changed()
    }

    /// Returns true if changes of records whose owners went up or down are still to be published.
    pub fn has_visibility_changes(&self) -> bool {
        self.content.feed().has_visibility_changes() || self.content.replica().has_unsettled_keys()
    }
    /// Hides the records of all owners that are not in `up`, in a table with `owner_down=hide`.
    /// `None` hides none. Hidden records stay in the table, and show again as soon as their owner
    /// returns.
    pub fn set_owners(&mut self, up: Option<BTreeSet<Incarnation>>) {
        self.content.set_owners(up);
    }

    /// Marks `owner` as superseded: the next sweeps remove its records, and new ones are refused.
    /// Records that the owner had replaced do not come back.
    pub fn supersede(&mut self, owner: Incarnation) {
        self.content.replica_mut().supersede(owner);
    }
}
