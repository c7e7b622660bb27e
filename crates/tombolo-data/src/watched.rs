//! Watched keys, as with WATCH in Redis: a request is executed only if nothing has happened to
//! them.
//!
//! Fingerprints tell if a key holds something else. They miss a key that came and went, which takes
//! an arrival. The watcher's node counts the arrivals among the writes that it has taken in, and
//! the leader checks its own later writes.

use crate::arrivals::Arrivals;
use crate::reads::ReadSet;
use crate::records::Records;
use tombolo_core::{Millis, Store, Table, VersionVector};

/// Keys that a client of this node watches. Call [`WatchedKeys::end`] when the client is done.
#[derive(Debug)]
pub struct WatchedKeys {
    reads: ReadSet,
    /// For each key of `reads`, the count of its arrivals when the watch began.
    arrivals: Vec<u64>,
    /// The writes that the table had when the watch began.
    seen: VersionVector,
    claims: u64,
}

impl WatchedKeys {
    /// Begins to watch keys. The caller holds the table's lock.
    pub fn new<'k, S: Store + AsMut<Arrivals>>(
        table: &mut Table<S>,
        records: &dyn Records,
        keys: impl Iterator<Item = &'k [u8]>,
        now: Millis,
    ) -> WatchedKeys {
        let mut reads = ReadSet::default();
        keys.for_each(|key| reads.watch(records, key, now));
        let arrivals = reads.keys().map(|key| table.store_mut().as_mut().watch(key)).collect();
        WatchedKeys { reads, arrivals, seen: table.seen(), claims: table.claims() }
    }

    /// The keys, each once.
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.reads.keys()
    }

    /// Returns true if something has arrived under one of the keys on this node.
    pub fn has_arrivals<S: Store + AsMut<Arrivals>>(&self, table: &mut Table<S>) -> bool {
        let arrivals = table.store_mut().as_mut();
        self.keys().zip(&self.arrivals).any(|(key, before)| arrivals.count(key) != *before)
    }

    /// Returns true if the keys hold what they held when the watch began.
    pub fn is_unchanged(&self, records: &dyn Records, now: Millis) -> bool {
        self.reads.is_valid(records, now)
    }

    /// Returns the condition for a request. `None` if this node knows already that a key has
    /// changed or expired.
    pub fn condition<S: Store + AsMut<Arrivals>>(
        &self,
        table: &mut Table<S>,
        records: &dyn Records,
        now: Millis,
    ) -> Option<ReadSet> {
        if self.has_arrivals(table) || !self.is_unchanged(records, now) {
            return None;
        }
        // A sync does not bring a key that came and went. So the leader checks those writes too.
        let checked = if table.claims() == self.claims { table.seen() } else { self.seen.clone() };
        Some(self.reads.clone().checked_up_to(&checked))
    }

    /// Ends the watch.
    pub fn end<S: Store + AsMut<Arrivals>>(&self, table: &mut Table<S>) {
        self.keys().for_each(|key| table.store_mut().as_mut().unwatch(key));
    }
}
