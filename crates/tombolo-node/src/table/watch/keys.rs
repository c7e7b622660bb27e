//! Watched keys: the condition of a call, and the wait for an element.

use crate::debug_as;
use crate::error::WriteError;
use crate::table::RawTable;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tombolo_data::{ReadSet, Records, WatchedKeys};
use tombolo_platform::timer;

/// The first and the longest pause before another attempt to get an element that this node has.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(200);

/// Some keys of a table, watched for changes as with WATCH in Redis; from [`RawTable::watch_keys`].
///
/// Its methods and its drop take the table's lock for a moment. So do not use it inside a
/// transaction of the same table.
pub struct KeyWatch {
    table: RawTable,
    watched: WatchedKeys,
    /// The client's place in the lines of the keys, once it has waited.
    place: Option<Arc<Notify>>,
    /// The number of the client's line at each key.
    line: u64,
    rank: Option<u64>,
    pause: Duration,
}

debug_as!(KeyWatch, watch, is_in_line: watch.place.is_some());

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
        let watched = self.watching(|table, _| WatchedKeys::new(table, records, keys, self.now()));
        KeyWatch {
            table: self.without_node(),
            watched,
            place: None,
            line: line_of(&[]),
            rank: None,
            pause: FIRST_PAUSE,
        }
    }
}

fn line_of(name: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(name)
}

impl KeyWatch {
    /// Chooses the line in which the watch waits, before it has waited. Clients that compete for
    /// the same elements share a name, such as that of their consumer group. The default is the
    /// empty name. Without a name, the watch is woken by every arrival.
    #[must_use]
    pub fn in_line(mut self, name: Option<&[u8]>) -> KeyWatch {
        assert!(self.place.is_none(), "the watch is in a line already");
        self.line = name.map_or_else(tombolo_platform::random, line_of);
        self
    }

    /// Gives the watch a place in a line that spans the nodes, unless it has waited already. It
    /// then waits before those with a higher rank, and is also woken when others take an element.
    pub fn set_rank(&mut self, rank: u64) {
        self.rank = Some(rank);
    }

    /// Chooses a second line of this `name`, for clients that wait until an element has been idle
    /// for `min_idle` milliseconds. Call this instead of [`KeyWatch::in_line`]. The watch with the
    /// lowest `min_idle` is the first, and is also woken when others take an element.
    #[must_use]
    pub fn in_idle_line(mut self, name: &[u8], min_idle: u64) -> KeyWatch {
        assert!(self.place.is_none(), "the watch is in a line already");
        self.line = !line_of(name);
        self.rank = Some(min_idle);
        self
    }

    /// Joins the lines, unless the watch has waited already. Returns true if it is the first in the
    /// line of at least one key.
    pub fn is_first(&mut self) -> bool {
        let place = self.place.take().unwrap_or_else(|| self.join());
        let place = &*self.place.insert(place);
        self.table.watching(|_, lines| {
            self.watched.keys().any(|key| lines.is_first(key, self.line, place))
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
        self.table.watching(|table, _| self.watched.condition(table, records, self.table.now()))
    }

    /// Waits until a value or a member may have arrived under one of the keys, a stream may have
    /// lost a group, or the table is dropped. What has arrived since the watch began, or since the
    /// last call, counts.
    ///
    /// Of several watches that wait in one [line](KeyWatch::in_line) for a key, only the one that
    /// has waited longest is woken. The next is woken when that one is dropped.
    ///
    /// # Cancel safety
    ///
    /// A dropped call misses no arrival, and the watch keeps its place in the line.
    pub async fn arrival(&mut self) {
        let place = self.place.take().unwrap_or_else(|| self.join());
        let place = self.place.insert(place);
        self.table.access().running().run_until_cancelled(place.notified()).await;
    }

    fn join(&self) -> Arc<Notify> {
        let place = Arc::new(Notify::new());
        let watched = &self.watched;
        self.table.watching(|table, lines| {
            watched.keys().for_each(|key| lines.join(key, self.line, self.rank, &place));
            // A group may be gone without an arrival.
            if watched.has_arrivals(table)
                || !watched.is_unchanged(self.table.records(), self.table.now())
            {
                place.notify_one();
            }
        });
        place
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
        let pause = self.pause;
        if timer::timeout(pause, self.arrival()).await.is_err() {
            self.pause = LONGEST_PAUSE.min(2 * pause);
        }
    }
}

impl Drop for KeyWatch {
    fn drop(&mut self) {
        let watched = &self.watched;
        self.table.watching(|table, lines| {
            watched.end(table);
            if let Some(place) = &self.place {
                watched.keys().for_each(|key| lines.leave(key, self.line, place));
            }
        });
    }
}
