//! Watches on individual keys, which serve two Redis features.
//!
//! - **`WATCH`.** A client watches `balance`, reads it, and sends `MULTI … EXEC`. The [`KeyWatch`]
//!   becomes a condition of the call, and the leader refuses the call if `balance` has changed.
//! - **Blocking commands.** A client runs `BLPOP jobs 0` and finds the list empty. It waits in
//!   [`KeyWatch::arrival`] until an element may have arrived, and then tries again. Every arrival
//!   since the watch began counts, so an element that arrives just before the wait is not missed.
//!
//! Blocked clients that compete for the same elements share a wait queue, and only the first is
//! woken. The queues are in `table/state.rs`. A client may have a *rank*, which orders it in the
//! queue, lowest first. The leader assigns ranks to serve the blocked clients of all nodes in
//! order.

use crate::debug_as;
use crate::error::WriteError;
use crate::table::RawTable;
use crate::timeouts::{MAX_KEY_WATCH_BACKOFF, MIN_KEY_WATCH_BACKOFF};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tombolo_data::{ReadSet, Records, WatchedKeys};
use tombolo_io::timer;

/// Some keys of a table, watched for changes as with WATCH in Redis. Returned by
/// [`RawTable::watch_keys`].
///
/// Its methods and its drop take the table's lock for a moment. So do not use it inside a
/// transaction of the same table.
pub struct KeyWatch {
    table: RawTable,
    watched: WatchedKeys,
    /// The client's entry in the wait queues of its keys. `None` until it has first waited.
    waiter: Option<Arc<Notify>>,
    /// Identifies the wait queue that the client joins at each of its keys. A key can have several
    /// queues, for example one for each consumer group of a stream.
    queue: u64,
    /// Orders the client in its wait queues, lowest first. With `None`, the client joins at the
    /// end.
    rank: Option<u64>,
    /// The current backoff of [`KeyWatch::next_attempt`].
    retry_delay: Duration,
}

debug_as!(KeyWatch, watch, is_queued: watch.waiter.is_some());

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
    /// Chooses the queue in which the watch will wait for new elements. Only the first watch of
    /// each queue is woken. Clients that compete for the same elements use the same name, such as
    /// that of their consumer group. The default is the empty name. With `None`, the watch gets a
    /// queue of its own, and so is woken by every arrival.
    ///
    /// # Panics
    ///
    /// If the watch has already waited.
    #[must_use]
    pub fn in_queue(mut self, name: Option<&[u8]>) -> KeyWatch {
        assert!(self.waiter.is_none(), "the watch is in a wait queue already");
        self.queue = name.map_or_else(tombolo_io::random, queue_id);
        self
    }

    /// Gives the watch a rank: its position among the blocked clients of all nodes, as assigned by
    /// the leader. Call this before the watch first waits, because it has no effect afterwards.
    ///
    /// The watch waits ahead of those with a higher rank. It is woken not only when an element
    /// arrives, but also when one is taken. The client that took it may have been ahead in the
    /// order, on another node, so that it is now this watch's turn.
    pub fn set_rank(&mut self, rank: u64) {
        self.rank = Some(rank);
    }

    /// Chooses the wait queue for a client that takes over a stream's entries from other consumers,
    /// once an entry has been pending for `min_idle` milliseconds. Call this instead of
    /// [`KeyWatch::in_queue`].
    ///
    /// These clients have a separate queue for each `name`, sorted by `min_idle`. The first watch,
    /// which has the lowest `min_idle`, is woken when an element arrives, and also when another
    /// client takes one.
    ///
    /// # Panics
    ///
    /// If the watch has already waited.
    #[must_use]
    pub fn in_idle_queue(mut self, name: &[u8], min_idle: u64) -> KeyWatch {
        assert!(self.waiter.is_none(), "the watch is in a wait queue already");
        self.queue = !queue_id(name);
        self.rank = Some(min_idle);
        self
    }

    /// Joins the wait queues, unless the watch has already done so. Returns true if the watch is
    /// the first in the queue of at least one key.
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

    /// Checks that none of the watched keys has an unresolved conflict, so that a write may depend
    /// on their values. [`RawTable::call`] does this for the watches that it is given.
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

    /// Returns the state of the keys that the leader must find unchanged. Returns `None` if this
    /// node already knows of a change.
    pub(crate) fn condition(&self) -> Option<ReadSet> {
        let records = self.table.records();
        self.table
            .with_wait_queues(|table, _| self.watched.condition(table, records, self.table.now()))
    }

    /// Waits until something may have arrived under one of the keys: a value, or an element of a
    /// collection. It also returns if a stream may have lost a consumer group, or if the table is
    /// dropped. An arrival since the watch began, or since the previous call, counts too.
    ///
    /// Of the watches in one [queue](KeyWatch::in_queue) of a key, only the first is woken. The
    /// next one is woken when the first is dropped.
    ///
    /// # Cancel safety
    ///
    /// A dropped call misses no arrival, and the watch keeps its position in the queue.
    pub async fn arrival(&mut self) {
        let waiter = self.waiter.take().unwrap_or_else(|| self.join());
        let waiter = self.waiter.insert(waiter);
        self.table.access().running().run_until_cancelled(waiter.notified()).await;
    }

    /// Joins the wait queue of each key, and returns the `Notify` through which the watch is woken.
    fn join(&self) -> Arc<Notify> {
        let waiter = Arc::new(Notify::new());
        let watched = &self.watched;
        self.table.with_wait_queues(|table, queues| {
            watched.keys().for_each(|key| queues.join(key, self.queue, self.rank, &waiter));
            // Wake the watch at once if a key has changed between the start of the watch and now.
            // Any change counts, and not only a new element, because a blocked client must also
            // learn that its consumer group was deleted.
            if watched.has_arrivals(table)
                || !watched.is_unchanged(self.table.records(), self.table.now())
            {
                waiter.notify_one();
            }
        });
        waiter
    }

    /// Waits until a blocking command, such as `BLPOP`, should try again after it has found
    /// nothing.
    ///
    /// Normally that is when the next element [arrives](KeyWatch::arrival). But the attempt may
    /// have failed although this node already has the element, and then no further arrival may
    /// follow. Pass `is_here = true` in that case, and the wait also ends after a short backoff.
    ///
    /// This happens if the leader of an `eventual` table does not have the element yet. It also
    /// happens during a large sync, while the table holds back the entries of a stream.
    ///
    /// # Cancel safety
    ///
    /// A dropped call misses no arrival, and the watch keeps its position in the queue.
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
