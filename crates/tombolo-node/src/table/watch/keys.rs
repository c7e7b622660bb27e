//! Watched keys: the condition of a call, and the wait for an element.

use crate::debug_as;
use crate::error::WriteError;
use crate::table::RawTable;
use crate::timeouts::{MAX_KEY_WATCH_BACKOFF, MIN_KEY_WATCH_BACKOFF};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tombolo_data::{ReadSet, Records, WatchedKeys};
use tombolo_platform::timer;

/// Some keys of a table, watched for changes as with WATCH in Redis; from [`RawTable::watch_keys`].
///
/// Its methods and its drop take the table's lock for a moment. So do not use it inside a
/// transaction of the same table.
pub struct KeyWatch {
    table: RawTable,
    watched: WatchedKeys,
    /// The client's place in the lines of the keys, once it has waited.
    waiter: Option<Arc<Notify>>,
    /// The number of the client's line at each key.
    queue: u64,
    rank: Option<u64>,
    retry_delay: Duration,
}

debug_as!(KeyWatch, watch, is_in_line: watch.waiter.is_some());

impl RawTable {
    /// Begins to watch keys. Pass the watch to [`RawTable::call`], to have the call refused if one
    /// of them has changed since.
    ///
    /// Every write counts, and so does an expiry, even if the key ends up as it was. In an
    /// `eventual` table, writes that have reached neither this node nor the leader are missed.
    pub fn watch_keys<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) -> KeyWatch {
        // Collected first, so that the iterator of the caller does not run under the lock.
        let keys = keys.into_iter().collect::<Vec<_>>().into_iter();
        let records = self.records();
        let watched =
            self.with_wait_queues(|table, _| WatchedKeys::new(table, records, keys, self.now()));
        KeyWatch {
            table: self.without_node(),
            watched,
            waiter: None,
            queue: queue_id(&[]),
            rank: None,
            retry_delay: MIN_KEY_WATCH_BACKOFF,
        }
    }
}

fn queue_id(name: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(name)
}

impl KeyWatch {
    /// Chooses the line in which the watch waits, before it has waited. Clients that compete for
    /// the same elements share a name, such as that of their consumer group. The default is the
    /// empty name. Without a name, the watch is woken by every arrival.
    #[must_use]
    pub fn in_queue(mut self, name: Option<&[u8]>) -> KeyWatch {
        assert!(self.waiter.is_none(), "the watch is in a line already");
        self.queue = name.map_or_else(tombolo_platform::random, queue_id);
        self
    }

    /// Gives the watch a place in a line that spans the nodes, unless it has waited already. It
    /// then waits before those with a higher rank, and is also woken when others take an element.
    pub fn set_rank(&mut self, rank: u64) {
        self.rank = Some(rank);
    }

    /// Chooses a second line of this `name`, for clients that wait until an element has been idle
    /// for `min_idle` milliseconds. Call this instead of [`KeyWatch::in_queue`]. The watch with the
    /// lowest `min_idle` is the first, and is also woken when others take an element.
    #[must_use]
    pub fn in_idle_queue(mut self, name: &[u8], min_idle: u64) -> KeyWatch {
        assert!(self.waiter.is_none(), "the watch is in a line already");
        self.queue = !queue_id(name);
        self.rank = Some(min_idle);
        self
    }

    /// Joins the lines, unless the watch has waited already. Returns true if it is the first in the
    /// line of at least one key.
    pub fn is_first(&mut self) -> bool {
        let waiter = self.waiter.take().unwrap_or_else(|| self.join());
        let waiter = &*self.waiter.insert(waiter);
        self.table.with_wait_queues(|_, queues| {
            self.watched.keys().any(|key| queues.is_first(key, self.queue, waiter))
        })
    }

    /// Returns true if this node knows that one of the keys has changed or expired.
    pub fn has_changed(&self) -> bool {
        self.condition().is_none()
    }

    /// Checks that a write may build on the values that readers see. [`RawTable::call`] does that
    /// for its own table.
    ///
    /// # Errors
    ///
    /// [`WriteError::Unresolved`] if a key has concurrent values, and the policy does not decide.
    pub fn check_decided(&self) -> Result<(), WriteError> {
        if self.table.rules().has_function {
            for key in self.watched.keys() {
                if let Some(siblings) = self.table.records().conflict(key, self.table.now()) {
                    self.table.records().decide(key, &siblings)?;
                }
            }
        }
        Ok(())
    }

    /// Returns what the leader must find unchanged. `None` if this node knows of a change.
    pub(crate) fn condition(&self) -> Option<ReadSet> {
        let records = self.table.records();
        self.table
            .with_wait_queues(|table, _| self.watched.condition(table, records, self.table.now()))
    }

    /// Waits until a value or a member may have arrived under one of the keys, a stream may have
    /// lost a group, or the table is dropped. What has arrived since the watch began, or since the
    /// last call, counts.
    ///
    /// Of several watches that wait in one [line](KeyWatch::in_queue) for a key, only the one that
    /// has waited longest is woken. The next is woken when that one is dropped.
    ///
    /// # Cancel safety
    ///
    /// A dropped call misses no arrival, and the watch keeps its place in the line.
    pub async fn arrival(&mut self) {
        let waiter = self.waiter.take().unwrap_or_else(|| self.join());
        let waiter = self.waiter.insert(waiter);
        self.table.access().running().run_until_cancelled(waiter.notified()).await;
    }

    fn join(&self) -> Arc<Notify> {
        let waiter = Arc::new(Notify::new());
        let watched = &self.watched;
        self.table.with_wait_queues(|table, queues| {
            watched.keys().for_each(|key| queues.join(key, self.queue, self.rank, &waiter));
            // A group may be gone without an arrival.
            if watched.has_arrivals(table)
                || !watched.is_unchanged(self.table.records(), self.table.now())
            {
                waiter.notify_one();
            }
        });
        waiter
    }

    /// Waits for an [arrival](KeyWatch::arrival) after an attempt that has found nothing.
    ///
    /// With `is_here`, this node has what the attempt was for, and the wait also ends after a short
    /// pause. The leader of an `eventual` table may lack the element, and a table that is catching
    /// up holds back the entries of streams.
    ///
    /// # Cancel safety
    ///
    /// A dropped call misses no arrival, and the watch keeps its place in the line.
    pub async fn next_attempt(&mut self, is_here: bool) {
        if !is_here {
            return self.arrival().await;
        }
        let retry_delay = self.retry_delay;
        if timer::timeout(retry_delay, self.arrival()).await.is_err() {
            self.retry_delay = MAX_KEY_WATCH_BACKOFF.min(2 * retry_delay);
        }
    }
}

impl Drop for KeyWatch {
    fn drop(&mut self) {
        let watched = &self.watched;
        self.table.with_wait_queues(|table, queues| {
            watched.end(table);
            if let Some(waiter) = &self.waiter {
                watched.keys().for_each(|key| queues.leave(key, self.queue, waiter));
            }
        });
    }
}
