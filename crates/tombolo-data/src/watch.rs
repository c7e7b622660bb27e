//! `WATCH`: a request is executed only if nothing has happened to some keys.
//!
//! The fingerprints of a [`ReadSet`] detect that a key has another value. But they miss a key that
//! came and went. For example, a client watches the missing key `k`, and another client runs
//! `SET k 1` and `DEL k`. The fingerprint is the same as before, yet `EXEC` must fail.
//!
//! A key can return to an earlier state only through an [arrival](Subject::arrival): a write that
//! gives it a value or an element. So two nodes also look for arrivals:
//!
//! 1. The watcher's node counts the arrivals under watched keys among all writes that it applies
//!    ([`Arrivals`]). At `EXEC`, [`WatchedKeys::condition`] checks these counts, and notes which
//!    writes that check has covered.
//! 2. The leader checks the later writes, which had not reached the watcher's node. For its own
//!    writes it keeps [`RecentArrivals`]. If it cannot tell, the keys count as changed.
//!
//! [`Arrivals`] also wakes the clients that are blocked on a key, as in `BLPOP`.

use crate::records::Records;
use crate::subject::{Aspect, StreamRecord, Subject};
use crate::transaction::read_set::ReadSet;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use tombolo_core::{Millis, Store, Table, VersionVector};
use xxhash_rust::xxh3::xxh3_64;

/// Keys that a client of this node watches. Call [`WatchedKeys::end`] when the client is done.
#[derive(Debug)]
pub struct WatchedKeys {
    reads: ReadSet,
    /// For each key of `reads`, its [`Arrivals::count`] when the watch began. A higher count means
    /// that a write has added something to the key since.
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

    /// Returns true if, since the watch began, this node has applied a write that gave a watched
    /// key a value, an element or an expiry (an [arrival](Subject::arrival)).
    pub fn has_arrivals<S: Store + AsMut<Arrivals>>(&self, table: &mut Table<S>) -> bool {
        let arrivals = table.store_mut().as_mut();
        self.keys().zip(&self.arrivals).any(|(key, before)| arrivals.count(key) != *before)
    }

    /// Returns true if the keys have the same values as when the watch began.
    pub fn is_unchanged(&self, records: &dyn Records, now: Millis) -> bool {
        self.reads.is_valid(records, now)
    }

    /// Returns the condition that a request to the leader carries, so that the leader executes the
    /// request only if the watched keys are unchanged. `None` if this node knows already that a key
    /// has changed or expired.
    pub fn condition<S: Store + AsMut<Arrivals>>(
        &self,
        table: &mut Table<S>,
        records: &dyn Records,
        now: Millis,
    ) -> Option<ReadSet> {
        if self.has_arrivals(table) || !self.is_unchanged(records, now) {
            return None;
        }
        // A sync advances the version vector, but does not bring a key that was created and deleted
        // again, so this node cannot have checked such writes. If there was a sync (`claims` has
        // changed), the leader must therefore check all writes since the watch began.
        let checked = if table.claims() == self.claims { table.seen() } else { self.seen.clone() };
        Some(self.reads.clone().checked_up_to(&checked))
    }

    /// Ends the watch.
    pub fn end<S: Store + AsMut<Arrivals>>(&self, table: &mut Table<S>) {
        self.keys().for_each(|key| table.store_mut().as_mut().unwatch(key));
    }
}

/// Counts the [arrivals](Subject::arrival), the writes that add something to a key, for each key
/// that clients of this node watch or are blocked on. The store reports every value that it
/// applies, whichever node wrote it.
#[derive(Default, Debug)]
pub struct Arrivals {
    watched: BTreeMap<Box<[u8]>, WatchedKey>,
    /// The watched keys that have changed, and that [`Arrivals::take`] has not returned yet.
    fresh: Vec<Box<[u8]>>,
}

#[derive(Default, Debug)]
struct WatchedKey {
    watchers: usize,
    arrivals: u64,
    /// `None` if the key has not changed since [`Arrivals::take`] last returned it. Otherwise the
    /// flag that `take` will return with the key.
    fresh: Option<bool>,
}

impl Arrivals {
    /// Adds a watcher of `key`, and returns the key's present [`Arrivals::count`]. If the count is
    /// higher later, a write has added something to the key.
    pub(crate) fn watch(&mut self, key: &[u8]) -> u64 {
        let watched = self.watched.entry(key.into()).or_default();
        watched.watchers += 1;
        watched.arrivals
    }

    /// Removes a watcher of `key`.
    fn unwatch(&mut self, key: &[u8]) {
        let watched = self.watched.get_mut(key).expect("the key has this watcher");
        watched.watchers -= 1;
        if watched.watchers == 0 {
            self.watched.remove(key);
        }
    }

    /// Returns the number of writes that have added something to `key` since it has had watchers.
    pub(crate) fn count(&self, key: &[u8]) -> u64 {
        self.watched.get(key).map_or(0, |watched| watched.arrivals)
    }

    /// Returns true if no key is watched.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.watched.is_empty()
    }

    /// Notes that the store writes `value` to `record`, or removes the record if `value` is `None`.
    #[inline]
    pub fn note(&mut self, record: &[u8], value: Option<&[u8]>) {
        if self.watched.is_empty() {
            return;
        }
        let subject = Subject::of(record);
        let is_arrival = value.is_some_and(|value| Subject::arrival(record, value).is_some());
        // Blocked consumers of a group must also be woken if the group may have been removed.
        let may_end_group = matches!(subject.aspect, Aspect::Ttl | Aspect::RangeTombstone)
            || matches!(subject.stream_record(), Some(StreamRecord::Group(_)));
        let is_taken = value.is_none() || subject.stream_record() == Some(StreamRecord::Delivery);
        let is_news = is_arrival || may_end_group;
        if !is_news && !is_taken {
            return;
        }
        let Some(watched) = self.watched.get_mut(subject.key) else { return };
        watched.arrivals += u64::from(is_arrival);
        if watched.fresh.replace(is_news || watched.fresh == Some(true)).is_none() {
            self.fresh.push(subject.key.into());
        }
    }

    /// Returns the next watched key that has changed since it was last returned, so that its
    /// blocked clients can be woken. The flag is true if the key has had arrivals, or may have lost
    /// a consumer group. It is false if elements were only removed or delivered.
    #[inline]
    pub fn take(&mut self) -> Option<(Box<[u8]>, bool)> {
        let key = self.fresh.pop()?;
        let fresh = self.watched.get_mut(&key).and_then(|watched| watched.fresh.take());
        Some((key, fresh == Some(true)))
    }
}

/// The number of its own writes that a leader remembers for checking `WATCH`, which take 256 KiB.
/// They must cover the time between the check on the client's node and the execution on the leader.
const MAX_RECENT_ARRIVALS: usize = 16_384;

/// The keys to which this node's latest writes have added something (their
/// [arrivals](Subject::arrival)). A leader checks the watched keys of a request against them.
///
/// Invariant: the sequence numbers in `arrivals` ascend.
#[derive(Default)]
pub(crate) struct RecentArrivals {
    /// Sequence number and hash of the key, the oldest first.
    arrivals: VecDeque<(u64, u64)>,
    /// Arrivals up to this sequence number may have been dropped from `arrivals`.
    forgotten: u64,
}

impl RecentArrivals {
    /// Notes that this node's write with the sequence number `seq` has added something to `key`.
    #[inline]
    pub(crate) fn note(&mut self, key: &[u8], seq: u64) {
        debug_assert!(self.arrivals.back().is_none_or(|(last, _)| *last < seq), "in order");
        let hash = xxh3_64(key);
        // A later arrival under the same key makes the earlier arrival redundant.
        if let Some(last) = self.arrivals.back_mut().filter(|(_, known)| *known == hash) {
            last.0 = seq;
            return;
        }
        if self.arrivals.len() == MAX_RECENT_ARRIVALS {
            self.forgotten = self.arrivals.pop_front().map_or(0, |(seq, _)| seq);
        }
        self.arrivals.push_back((seq, hash));
    }

    /// Forgets all arrivals. The next write follows `seq`.
    pub(crate) fn forget(&mut self, seq: u64) {
        *self = RecentArrivals { arrivals: VecDeque::new(), forgotten: seq };
    }

    /// Returns true if it is certain that no write of this node after the sequence number `seq` has
    /// added anything to one of `keys`.
    pub(crate) fn has_none_after<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]>,
        seq: u64,
    ) -> bool {
        let hashes: BTreeSet<u64> = keys.map(xxh3_64).collect();
        let mut later = self.arrivals.iter().rev().take_while(|(at, _)| *at > seq);
        seq >= self.forgotten && !later.any(|(_, hash)| hashes.contains(hash))
    }
}
