//! Validation of reads, as in optimistic concurrency control (Kung and Robinson, 1981).
//!
//! A transaction that runs without the table's lock may read a key that changes before the commit.
//! So it notes a *fingerprint* of each key that it reads in a [`ReadSet`]. The commit computes the
//! fingerprints again under the lock, and fails if one differs. The same check serves proposals and
//! `WATCH`.
//!
//! For example, node B reads `x`, whose value has the dot A.7, and proposes a write. Meanwhile the
//! leader A has overwritten `x` as A.8. The fingerprint includes the dot, so the leader refuses the
//! proposal.
//!
//! Invariant: nodes with the same writes compute the same fingerprints. So one node can validate
//! the reads of another.
//!
//! # `WATCH`
//!
//! With `WATCH`, a request is executed only if nothing has happened to some keys.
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

use crate::encoding::CollectionType;
use crate::encoding::stream::Section;
use crate::records::{Collection, Records, each_object};
use crate::subject::{Aspect, StreamRecord, Subject};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use tombolo_core::{
    Entry, EntryRef, Incarnation, Millis, Store, Table, VersionVector, fingerprint_of,
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The keys that a transaction has read, or that a client watches, each with a hash of what it held
/// (its *fingerprint*). A commit computes the hashes again to detect that a key has changed.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct ReadSet {
    keys: BTreeMap<Box<[u8]>, KeyFingerprints>,
    /// True if two reads of one key gave different fingerprints. The read set is then never valid.
    is_torn: bool,
    /// Only for `WATCH`: a version vector of the writes that the client's node has checked already.
    /// None of them has added anything to a watched key (see [arrivals](crate::Subject::arrival)).
    /// The leader checks the later writes.
    checked: Option<BTreeMap<u64, u64>>,
    /// The only leader that may commit the transaction, if there is such a condition. It is set by
    /// a transaction that runs on a follower, and adds stream entries in that leader's name. Each
    /// writer of a stream has a record (its *run*) that no other process may change.
    leader: Option<u64>,
}

/// What a transaction has read of one key, with a fingerprint for each part of the key. The commit
/// compares the fingerprints with the table to detect a change. A field is `None` if the
/// transaction has not read that part, and 0 if the part did not exist.
#[derive(Clone, Copy, Default, Debug, Serialize, Deserialize)]
struct KeyFingerprints {
    record: Option<u64>,
    elements: Option<u64>,
    ttl_record: Option<u64>,
    /// The hash of the key's elements that `WATCH` compares. Unlike `elements`, it leaves out the
    /// consumer groups of a stream. And in a bag, where a key has several values, it includes these
    /// values.
    watched: Option<u64>,
}

impl ReadSet {
    /// Adds a watched key, which must keep the value that it has at `now`.
    ///
    /// The TTL record of a collection is left out, because garbage collection changes that record,
    /// which must not break a `WATCH`. If a client changes the TTL, a separate check detects that:
    /// the one for writes that add something to a key ([arrivals](crate::Subject::arrival)).
    fn watch(&mut self, records: &dyn Records, key: &[u8], now: Millis) {
        let record = Some(stored_record(records, key, now));
        let watched = Some(watched(records, key, now));
        self.keys.entry(key.into()).or_insert(KeyFingerprints {
            record,
            watched,
            ..KeyFingerprints::default()
        });
    }

    /// Marks this read set as a `WATCH`. The caller has checked that none of the writes in
    /// `checked` has added anything to a watched key, so the leader needs to check only later
    /// writes.
    fn checked_up_to(self, checked: &VersionVector) -> ReadSet {
        ReadSet {
            checked: Some(checked.iter().map(|(origin, seq)| (origin.0, seq)).collect()),
            ..self
        }
    }

    /// Returns the union of two read sets, which is valid only if both are.
    #[must_use]
    pub fn and(mut self, other: ReadSet) -> ReadSet {
        self.note_all(&other);
        self
    }

    /// Returns the sequence number up to which the client's node has checked that the writes of
    /// `origin` added nothing to the watched keys. `None` unless this is a `WATCH`.
    pub(crate) fn checked(&self, origin: Incarnation) -> Option<u64> {
        Some(self.checked.as_ref()?.get(&origin.0).copied().unwrap_or(0))
    }

    /// Returns true if the read set comes from `WATCH`.
    pub(crate) fn is_watch(&self) -> bool {
        self.checked.is_some()
    }

    /// Adds the condition that only `leader` may commit the transaction.
    pub(crate) fn note_leader(&mut self, leader: Incarnation) {
        self.leader = Some(leader.0);
    }

    /// Returns true if `leader` may commit the transaction.
    pub(crate) fn allows(&self, leader: Incarnation) -> bool {
        self.leader.is_none_or(|required| required == leader.0)
    }

    /// Returns true if no key was read.
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.keys().map(|key| &key[..])
    }

    /// Returns true if the elements under `key` were read, and not only watched.
    pub(crate) fn has_read_elements(&self, key: &[u8]) -> bool {
        self.keys.get(key).is_some_and(|seen| seen.elements.is_some())
    }

    pub(crate) fn note_record(&mut self, key: &[u8], entry: Option<&EntryRef<'_>>) {
        let record = Some(entry.map_or(0, |entry| record_fingerprint(key, entry)));
        self.note(key, KeyFingerprints { record, ..KeyFingerprints::default() });
    }

    /// Reads the stored record `key` at `now`, and notes a hash of it, so that the commit can
    /// detect a change. Never calls the application's function for merging siblings.
    pub(crate) fn note_stored(&mut self, records: &dyn Records, key: &[u8], now: Millis) {
        self.note(
            key,
            KeyFingerprints {
                record: Some(stored_record(records, key, now)),
                ..KeyFingerprints::default()
            },
        );
    }

    pub(crate) fn note_conflict(&mut self, key: &[u8], siblings: &[Entry]) {
        self.note(
            key,
            KeyFingerprints {
                record: Some(conflict_fingerprint(key, siblings)),
                ..KeyFingerprints::default()
            },
        );
    }

    pub(crate) fn note_collection(&mut self, key: &[u8], found: Option<&dyn Collection>) {
        let elements = Some(elements_fingerprint(found));
        self.note(
            key,
            KeyFingerprints {
                elements,
                ttl_record: Some(ttl_fingerprint(found)),
                ..KeyFingerprints::default()
            },
        );
    }

    /// Adds reads that were validated when a transaction began, and must hold at its commit too.
    pub(crate) fn note_all(&mut self, other: &ReadSet) {
        other.keys.iter().for_each(|(key, seen)| self.note(key, *seen));
        self.leader = self.leader.or(other.leader);
        let Some(theirs) = &other.checked else { return };
        for (origin, seq) in self.checked.get_or_insert_with(|| theirs.clone()) {
            *seq = theirs.get(origin).map_or(0, |their| (*seq).min(*their));
        }
    }

    fn note(&mut self, key: &[u8], new: KeyFingerprints) {
        let Some(seen) = self.keys.get_mut(key) else {
            self.keys.insert(key.into(), new);
            return;
        };
        let pairs = [
            (&mut seen.record, new.record),
            (&mut seen.elements, new.elements),
            (&mut seen.ttl_record, new.ttl_record),
            (&mut seen.watched, new.watched),
        ];
        for (first, again) in pairs {
            self.is_torn |= again.is_some_and(|again| *first.get_or_insert(again) != again);
        }
    }

    /// Returns true if an element of a key that was read expires between the two times.
    ///
    /// Fingerprints cannot detect such an expiry, for two reasons. A fingerprint includes an
    /// expired hash field until the field is removed. And a collection that has expired has the
    /// same fingerprint as a collection whose elements had not yet reached the reading node.
    pub(crate) fn has_expiring_element(
        &self,
        records: &dyn Records,
        [one, two]: [Millis; 2],
    ) -> bool {
        let expires = |key: &[u8]| {
            let Some(found) = records.collection(key, one.min(two)) else { return false };
            let ends = found.ttl_record().is_some_and(|it| it.cutoff(one) != it.cutoff(two));
            let later = || elements_fingerprint(records.collection(key, one.max(two)).as_deref());
            found.expired(one) != found.expired(two) || ends && found.fingerprint() != later()
        };
        one != two && self.keys().filter(|key| self.has_read_elements(key)).any(expires)
    }

    /// Returns true if every key has the same fingerprints at `now` as when it was read.
    pub(crate) fn is_valid(&self, records: &dyn Records, now: Millis) -> bool {
        let is_same = |key: &[u8], seen: &KeyFingerprints| {
            let found = seen.elements.and_then(|_| records.collection(key, now));
            seen.record.is_none_or(|record| record == stored_record(records, key, now))
                && seen
                    .elements
                    .is_none_or(|elements| elements == elements_fingerprint(found.as_deref()))
                && seen
                    .ttl_record
                    .is_none_or(|ttl_record| ttl_record == ttl_fingerprint(found.as_deref()))
                && seen.watched.is_none_or(|before| before == watched(records, key, now))
        };
        !self.is_torn && self.keys.iter().all(|(key, seen)| is_same(key, seen))
    }
}

fn watched(records: &dyn Records, key: &[u8], now: Millis) -> u64 {
    watched_fingerprint(records.collection(key, now).as_deref())
        ^ objects_fingerprint(records, key, now)
}

/// Returns a hash of the values that a bag table has under `key`. It is 0 if there are none, or if
/// the table is no bag.
fn objects_fingerprint(records: &dyn Records, key: &[u8], now: Millis) -> u64 {
    let mut hash = 0_u64;
    if records.objects().is_some() {
        each_object(records, key, now, &mut |record, entry| {
            let value = entry.value.unwrap_or_default();
            hash = hash.wrapping_add(xxh3_64_with_seed(
                value,
                xxh3_64(record) ^ entry.expires.map_or(0, |at| at.0),
            ));
            ControlFlow::Continue(())
        });
    }
    hash
}

fn stored_record(records: &dyn Records, key: &[u8], now: Millis) -> u64 {
    if let Some(siblings) = records.conflict(key, now) {
        return conflict_fingerprint(key, &siblings);
    }
    let mut found = 0;
    records.read(key, now, &mut |entry| found = record_fingerprint(key, &entry));
    found
}

/// Hashes the entry without its value, so that the time does not grow with a string. The dot
/// identifies the value.
///
/// The exception is a value that a policy has merged from siblings. Two nodes with different older
/// siblings may compute different values, yet both values have the dot of the newest sibling. So
/// the bytes of such a value are hashed too.
fn record_fingerprint(key: &[u8], entry: &EntryRef<'_>) -> u64 {
    let value = entry.value.map(|value| if entry.meta.is_resolution { value } else { &[] });
    fingerprint_of(key, &EntryRef { value, ..*entry }).unwrap_or(0)
}

/// Hashes a key that has siblings, so that a commit can detect a change. It hashes the siblings,
/// and not the value into which the application's function merges them. So a node without that
/// function can validate the read too.
fn conflict_fingerprint(key: &[u8], siblings: &[Entry]) -> u64 {
    siblings.iter().map(|entry| record_fingerprint(key, &entry.as_ref())).fold(0, u64::wrapping_add)
}

fn elements_fingerprint(found: Option<&dyn Collection>) -> u64 {
    found.map_or(0, Collection::fingerprint)
}

/// Like [`elements_fingerprint`], but without the consumer groups of a stream, which Redis does not
/// count for `WATCH`.
///
/// For a stream, it hashes only the number of entries and the *runs*, the records in which each
/// writer notes its last id. That is enough: each new entry changes a run, and each removal changes
/// the number of entries.
fn watched_fingerprint(found: Option<&dyn Collection>) -> u64 {
    let Some(stream) = found.filter(|it| it.of() == Some(CollectionType::Stream)) else {
        return elements_fingerprint(found);
    };
    let [groups, entries] =
        [Section::Groups, Section::Entries].map(|it| stream.count_below(&[it as u8]));
    let runs = stream.range(0..groups).flat_map(|run| [run.stored_name(), run.stored_value()]);
    // Start at 1, because 0 means a missing key. After a partition, a stream may have nothing but
    // groups.
    runs.fold(1 + (stream.count() - entries) as u64, |hash, bytes| xxh3_64_with_seed(bytes, hash))
}

fn ttl_fingerprint(found: Option<&dyn Collection>) -> u64 {
    found.and_then(Collection::ttl_record).map_or(0, |ttl_record| xxh3_64(&ttl_record.to_bytes()))
}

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
    /// `None` if the key has not changed since [`Arrivals::take`] last returned it. Otherwise true
    /// if the key has gained a value or an element, or may have lost a consumer group, and false if
    /// elements were only removed or delivered.
    fresh: Option<bool>,
}

impl Arrivals {
    /// Adds a watcher of `key`, and returns the key's present [`Arrivals::count`]. If the count is
    /// higher later, a write has added something to the key.
    fn watch(&mut self, key: &[u8]) -> u64 {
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
    /// blocked clients can be woken. The flag is true if the key has gained a value or an element,
    /// or may have lost a consumer group. It is false if elements were only removed or delivered.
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
        // If the previous entry is for the same key, update it: only the latest write to a key
        // matters for the check.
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
