//! The replica: the records of one table on this node, and all state that is derived from them.
//!
//! The store has the versions, but replication needs more: the live dots and the fingerprint
//! ([`Origins`]), the tombstones, the counts of keys and owners, and the index of leases. If one of
//! these missed a change, two nodes would disagree about what is deleted. So [`Replica`] owns the
//! store, and no other type changes a record.
//!
//! Every change has two halves. For example, an op A.7 overwrites `x`, which had the version B.3:
//!
//! 1. A `KeyWriter` removes B.3 from the store, adds A.7, and lists B.3 in the [`Delta`].
//! 2. `count_change` updates the derived state: A.7 becomes live, B.3 becomes dead, and the
//!    fingerprint changes.
//!
//! The caller then reads the delta, to update the conflict log and the change feed.
//!
//! Terms in this module:
//!
//! - The *derived state* is everything that the replica computes from the store, as listed above.
//! - The *fingerprint* is a checksum of all live values, by which nodes compare their tables.
//! - A *pending removal* is a dot that was overwritten or deleted before `seen` covered it.
//! - The *cluster time* is the wall-clock time on which most nodes agree.
//! - The *config version* of a write is the number of table alterations that its writer knew.
//! - A *resolution* is a write that replaces siblings by the choice of the conflict policy.
//! - A version is *hidden* while its owner is down, in a table with `owner_down=hide`.
//! - A *bag* is a table with several values for each key.
//!
//! This file merges the versions of other nodes ([`Replica::merge`]). `write.rs` has local writes,
//! `expiry.rs` and `reclaiming.rs` the removal of expired records, `owners.rs` and `leases/` hidden
//! records, and `catch_up.rs` the state for rule "Catching up".

mod catch_up;
mod delta;
mod expiry;
mod hidden_keys;
mod last_writer_wins;
mod leases;
mod owners;
mod pending;
mod reclaimed_dots;
mod reclaiming;
mod write;

pub use delta::{Delta, Discarded};
pub use expiry::{SweepCause, SweepScope};
pub use leases::{LeaseInfo, LeasePhase, TurnedLeases};
pub use pending::NeedsStaging;
pub use reclaimed_dots::ReclaimedDots;
pub use reclaiming::Reclaimer;
pub use write::{LocalWrite, PrebuiltPages};

use crate::causality::{Dot, Origins, VersionVector};
use crate::client_lease::LeaseId;
use crate::config::{ConfigHistory, Kind, OwnerDown, TableConfig};
use crate::entry::{Entry, EntryRef, fingerprint_of};
use crate::id::Incarnation;
use crate::store::page::{ChunkPage, PageRecords};
use crate::store::{BatchKind, NO_KEYS, RecordKey, Store};
use crate::time::HybridClock;
use crate::time::{Millis, Timestamp};
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec;
use alloc::vec::Vec;
use catch_up::{Dependencies, HighWaterMark};
use delta::RemovedVersion;
use expiry::{Deferral, EarliestExpiry};
use last_writer_wins::{Precedence, Tombstones};
use owners::{KeyGroups, Owners};
use pending::PendingWrites;

/// The records of one table, and the counters and sets that are derived from them.
///
/// Invariant: outside of a direct transaction (see `pending.rs`), a dot is live in `origins` if and
/// only if `store` has its version, and `keys` is the number of records with a value.
pub struct Replica<S> {
    me: Incarnation,
    store: S,
    clock: HybridClock,
    origins: Origins,
    reclaimed: ReclaimedDots,
    tombstones: Tombstones,
    owners: Owners,
    key_groups: KeyGroups,
    precedence: Precedence,
    /// True if the config allows collections. Otherwise every record key is a plain key, even if
    /// its bytes look like the key of a range tombstone.
    has_collections: bool,
    /// The size limit of a *small key*, in versions. A sync changes all records of a small key,
    /// such as the fields of a small hash, in one step, so that readers never see half of the
    /// change.
    small_key_entries: usize,
    is_bag: bool,
    /// True if the config has `owner_down=hide`.
    allows_leases: bool,
    high_water_mark: HighWaterMark,
    dependencies: Dependencies,
    /// The current cluster time (the time on which most nodes agree), as a caller last passed it
    /// in. The replica has no clock of its own for expiry.
    time: Millis,
    /// `Some` while this node may have missed TTL updates, after a pause of the process. Until it
    /// has applied them, it neither publishes expiries nor removes expired values. See `expiry.rs`.
    deferral: Option<Deferral>,
    /// Number of keys that have a value.
    keys: usize,
    /// Bytes of the key and the value of the largest record that this replica has ever stored.
    largest_record: usize,
    /// A lower bound for the expiry times of all values. Before that time, there is no need to scan
    /// the table for expired values.
    expiring: EarliestExpiry,
    /// Number of expired values that this process has removed.
    expired: u64,
    /// Number of times that the end of a sync has advanced `seen`. See [`Replica::claim`].
    claims: u64,
    /// The number of syncs that may have skipped a write, because the write was overwritten before
    /// it reached this node.
    skips: u64,
    /// True if records, their owners or `seen` have changed since [`Replica::take_dirty`].
    is_dirty: bool,
    delta: Delta,
    /// The kind of the current batch, from [`Replica::begin`] to [`Replica::commit`]. The writes of
    /// a direct transaction are listed in `pending` until its commit.
    batch: Option<BatchKind>,
    pending: PendingWrites,
}

impl<S: Store> Replica<S> {
    /// Creates the empty replica of the process `me`.
    pub fn new(
        me: Incarnation,
        store: S,
        config: &TableConfig,
        history: ConfigHistory,
    ) -> Replica<S> {
        Replica {
            me,
            store,
            clock: HybridClock::default(),
            origins: Origins::default(),
            reclaimed: ReclaimedDots::default(),
            tombstones: Tombstones::default(),
            owners: Owners::default(),
            key_groups: KeyGroups::default(),
            precedence: Precedence::new(config, history),
            has_collections: config.takes_collections(),
            small_key_entries: 0,
            is_bag: config.kind == Kind::Bag,
            allows_leases: config.owner_down == OwnerDown::Hide,
            high_water_mark: HighWaterMark::default(),
            dependencies: Dependencies::default(),
            time: Millis(0),
            deferral: None,
            keys: 0,
            largest_record: 0,
            expiring: EarliestExpiry::default(),
            expired: 0,
            claims: 0,
            skips: 0,
            is_dirty: false,
            delta: Delta::default(),
            batch: None,
            pending: PendingWrites::default(),
        }
    }

    /// Switches to `config` after the table was altered. `history` has the policies of the earlier
    /// configs, which still apply to the writes that were made under them.
    pub fn adopt(&mut self, config: &TableConfig, history: ConfigHistory) {
        self.precedence = Precedence::new(config, history);
        self.has_collections = config.takes_collections();
        self.allows_leases = config.owner_down == OwnerDown::Hide;
    }

    /// Returns the current *config version*: the number of alterations of the table that this node
    /// knows. Each local write carries this number.
    pub fn config_version(&self) -> u8 {
        self.precedence.config_version()
    }

    /// The incarnation of this process.
    pub fn me(&self) -> Incarnation {
        self.me
    }

    pub fn store(&self) -> &S {
        &self.store
    }

    /// Mutable access to the store, for memory maintenance only. The records must not change.
    pub fn store_mut(&mut self) -> &mut S {
        &mut self.store
    }

    /// Returns the state that says which writes this replica has applied (`seen`), and which of
    /// them are live.
    pub fn origins(&self) -> &Origins {
        &self.origins
    }

    /// An upper bound for the bytes of the key and the value of any record.
    pub(crate) fn largest_record(&self) -> usize {
        self.largest_record
    }

    /// Returns the index of the tombstones: the deletes and expired values that a
    /// `last_writer_wins` table stores until they are stable.
    pub fn tombstones(&self) -> &Tombstones {
        &self.tombstones
    }

    /// Sets the size limit of a *small key*, in versions. A sync changes all records of a small
    /// key, such as the fields of a small hash, in one step.
    pub(crate) fn set_small_key_entries(&mut self, entries: usize) {
        self.small_key_entries = entries;
    }

    /// Returns the size limit of a *small key*, in versions. A sync changes all records of a small
    /// key, such as the fields of a small hash, in one step. The limit is 0 in a table without
    /// collections, where each key is a single record anyway.
    pub(crate) fn small_key_entries(&self) -> usize {
        if self.has_collections { self.small_key_entries } else { 0 }
    }

    /// The keys of the range tombstones (rule "Range tombstones").
    pub fn range_tombstones(&self) -> &BTreeSet<Box<[u8]>> {
        if self.has_collections { self.store.range_tombstones() } else { NO_KEYS }
    }

    /// Returns true if `key` is a range tombstone, and some of the elements that it deletes may not
    /// have arrived on this node yet.
    pub fn awaits_elements(&self, key: &[u8]) -> bool {
        self.range_tombstones().contains(key)
            && !self.origins().covers_all(&self.store.tombstone_range(key))
    }

    /// Returns the dots of the versions of `key` that are still stored, although a range tombstone
    /// has deleted them.
    pub fn cleared(&self, key: &[u8]) -> Vec<Dot> {
        let mut dots = Vec::new();
        if !self.range_tombstones().is_empty() {
            self.store.entries(key, &mut |entry| {
                dots.extend(self.store.is_cleared(key, &entry).then_some(entry.dot));
            });
        }
        dots
    }

    /// Sequence number of the last write of this process.
    pub fn last_written(&self) -> u64 {
        self.origins.seen(self.me)
    }

    /// Number of keys that have a value. An expired value counts until the background scan
    /// ([`Replica::sweep`]) removes it.
    pub fn keys(&self) -> usize {
        self.keys
    }

    /// Number of expired values that this process has removed.
    pub fn expired(&self) -> u64 {
        self.expired
    }

    /// Returns the current cluster time (the time on which most nodes agree), as a caller last
    /// passed it in.
    pub fn time(&self) -> Millis {
        self.time
    }

    /// Sets the cluster time, which decides if a value has expired.
    pub fn set_time(&mut self, time: Millis) {
        self.time = time;
    }

    /// The highest timestamp given out or observed.
    pub fn last_timestamp(&self) -> Timestamp {
        self.clock.last()
    }

    /// Makes the timestamps of later writes higher than `timestamp`.
    pub fn observe(&mut self, timestamp: Timestamp) {
        self.clock.observe(timestamp);
    }

    /// Returns true if records, their owners or `seen` changed since the last call.
    pub fn take_dirty(&mut self) -> bool {
        core::mem::take(&mut self.is_dirty)
    }

    /// Advances `seen` of `origin` to `seq`.
    pub fn advance(&mut self, origin: Incarnation, seq: u64) {
        self.is_dirty = true;
        self.origins.advance(origin, seq);
    }

    /// Resets the clock and the `seen` of `origin`, so that a strict table can install a snapshot.
    /// Live versions stay.
    pub fn rewind(&mut self, origin: Incarnation) {
        self.clock = Default::default();
        self.origins.rewind(origin);
    }

    /// Advances `seen` of `origin` to `seq` at the end of a sync. This is called a *claim*, because
    /// the replica now counts all writes of `origin` up to `seq` as applied, including those that
    /// were overwritten before they could arrive.
    pub fn claim(&mut self, origin: Incarnation, seq: u64) {
        if seq > self.origins.seen(origin) {
            self.claims += 1;
            self.skips += u64::from(!self.are_all_live(origin, seq));
            self.dependencies.on_claim();
        }
        self.advance(origin, seq);
    }

    /// Returns true if all writes of `origin` after `seen` and up to `last` are known to be live.
    fn are_all_live(&self, origin: Incarnation, last: u64) -> bool {
        /// Largest number of writes that one step looks up.
        const MAX_LOOKUPS: u64 = 1 << 16;
        let seen = self.origins.seen(origin);
        last - seen <= MAX_LOOKUPS
            && (seen + 1..=last).all(|seq| self.origins.is_live(Dot { origin, seq }))
    }

    /// Returns the number of *skips*: times that a sync may have passed over a write. For example,
    /// node A sets `x` to 1 and then to 2, and the sync brings only the 2. The watchers of this
    /// node have then missed a change.
    pub fn skips(&self) -> u64 {
        self.skips
    }

    /// Records that the stored data may already contain effects of `writes`, which has the highest
    /// such sequence number of each origin. If `seen` does not cover these writes, the table is
    /// *catching up* from now on: readers may see part of a transaction (rule "Catching up").
    pub fn raise_high_water_mark(&mut self, writes: impl IntoIterator<Item = (Incarnation, u64)>) {
        for (origin, seq) in writes {
            // Only a faulty peer names writes that this process has not made.
            if origin != self.me && seq > self.origins.seen(origin) {
                self.high_water_mark.raise(Dot { origin, seq });
                self.store.show_catching_up(true);
                self.is_dirty = true;
            }
        }
    }

    /// Returns true if the records reflect exactly the writes that `seen` covers.
    pub fn is_consistent(&self) -> bool {
        self.high_water_mark.is_covered(&self.origins)
    }

    /// Returns the writes that the records may already reflect, although `seen` does not cover them
    /// yet. For each such origin, the result has the highest sequence number.
    pub fn ahead(&self) -> VersionVector {
        self.high_water_mark.beyond(&self.origins)
    }

    pub fn high_water_mark(&self) -> &HighWaterMark {
        &self.high_water_mark
    }

    /// Ends the state *catching up*, in which readers may see part of a transaction. The replica
    /// forgets its high-water mark, which lists the writes that it was waiting for.
    pub fn drop_high_water_mark(&mut self) {
        self.high_water_mark = HighWaterMark::default();
        self.store.show_catching_up(false);
    }

    /// Ends the state *catching up* (rule "Catching up") if there is nothing left to wait for.
    /// `expects_more` is true while a missing write may still arrive. Once it has been false for
    /// `idle_timeout` milliseconds, this function drops the high-water mark, and returns true.
    pub fn drop_high_water_mark_when_idle(
        &mut self,
        expects_more: bool,
        now: Millis,
        idle_timeout: u64,
    ) -> bool {
        let ends = self.high_water_mark.is_idle_for(expects_more, now, idle_timeout);
        if ends {
            self.drop_high_water_mark();
        }
        ends
    }

    /// Number of times that [`Replica::claim`] has advanced `seen`.
    pub fn claims(&self) -> u64 {
        self.claims
    }

    /// Makes the `Node` visit the table at its next tick.
    pub fn mark_dirty(&mut self) {
        self.is_dirty = true;
    }

    /// Returns the components of `seen` that have advanced since the last call, for the next report
    /// to the peers.
    pub fn take_news(&mut self) -> VersionVector {
        self.origins.take_news()
    }

    /// Saves memory for the origins that have left the cluster and have no live dots. `present`
    /// lists the processes that have not left. See [`Origins::deactivate`].
    pub fn deactivate_origins(&mut self, present: &BTreeSet<Incarnation>) {
        self.origins.deactivate(present);
    }

    /// Frees the memory that removed dots have left unused. See [`Origins::shrink`].
    pub fn shrink_origins(&mut self) {
        self.origins.shrink();
    }

    /// Begins a batch: readers see none of its changes before [`Replica::commit`].
    #[inline]
    pub fn begin(&mut self, kind: BatchKind) {
        self.batch = Some(kind);
        // A `Short` batch edits collections in place and makes readers wait. A `Long` batch edits
        // copies of the collections, so no reader waits. A table without collections has nothing to
        // copy, so there `Long` is just as cheap as `Short`, and is used instead.
        let must_not_block = kind == BatchKind::Short && !self.has_collections;
        self.store.begin(if must_not_block { BatchKind::Long } else { kind });
    }

    /// Shows all changes since [`Replica::begin`] to readers at once.
    #[inline]
    pub fn commit(&mut self) {
        self.batch = None;
        self.store.commit();
    }

    /// Returns true between [`Replica::begin`] and [`Replica::commit`].
    pub(crate) fn is_in_batch(&self) -> bool {
        self.batch.is_some()
    }

    /// The effect of the last change of a key.
    pub fn delta(&self) -> &Delta {
        &self.delta
    }

    /// Returns the effect of the last change of a key, mutably. Callers use this to take the
    /// versions that lost a conflict, or to start recording values for watchers.
    pub fn delta_mut(&mut self) -> &mut Delta {
        &mut self.delta
    }

    /// Returns all values of `key`, the newest last. This includes the values that readers do not
    /// see, because they have expired or their owner is down.
    pub fn values(&self, key: &[u8]) -> Vec<Entry> {
        self.matching(key, |entry| entry.value.is_some())
    }

    /// The values of `key` that readers see at `time`, the newest last.
    pub fn visible(&self, key: &[u8], time: Millis) -> Vec<Entry> {
        self.matching(key, |entry| self.shows(entry, time))
    }

    fn matching(&self, key: &[u8], matches: impl Fn(&EntryRef<'_>) -> bool) -> Vec<Entry> {
        let mut found = Vec::new();
        self.store.entries(key, &mut |entry| {
            if matches(&entry) {
                found.push(entry.to_entry());
            }
        });
        found.sort_by_key(|entry| entry.as_ref().recency());
        found
    }

    /// Returns true if readers see `entry` at `time`.
    pub fn shows(&self, entry: &EntryRef<'_>, time: Millis) -> bool {
        entry.is_visible(time) && !self.owners.hides(entry.owner())
    }

    /// Returns true if the table is a *bag*, which has several values for each key.
    pub(crate) fn is_bag(&self) -> bool {
        self.is_bag
    }

    /// Returns true if a delete that is written now leaves a tombstone (rule "Last writer wins").
    pub fn remembers_deletes(&self) -> bool {
        self.remembers_deletes_of(self.config_version())
    }

    /// Returns true if a delete leaves a tombstone when it is written under `config_version`, that
    /// is, after so many alterations of the table's config.
    pub(crate) fn remembers_deletes_of(&self, config_version: u8) -> bool {
        self.precedence.removes_older(config_version)
    }

    /// Returns true if a stored version of `key` would remove `new` under `last_writer_wins`
    /// (rule "Last writer wins").
    pub fn is_beaten(&self, key: &[u8], new: &EntryRef<'_>) -> bool {
        let mut beaten = false;
        self.store.entries(key, &mut |entry| beaten |= self.precedence.beats(&entry, new));
        beaten
    }

    /// Removes the versions `replaces` from `key`, and adds `new` unless `new` is stored already or
    /// its dot is dead. Readers see both changes at once.
    ///
    /// `exact` is true if `replaces` are exactly the dots that the writer of `new` had seen, as in
    /// an op but not in a sync. If `new` resolves a conflict, the conflict log records the replaced
    /// siblings as resolved only when `exact` is true.
    pub fn merge(&mut self, key: &[u8], replaces: &[Dot], new: Option<EntryRef<'_>>, exact: bool) {
        self.admit(key, replaces, new.filter(|version| !self.origins.refuses(version.dot)), exact);
    }

    /// Does the same as [`Replica::merge`], but does not check whether the dot of `new` is dead.
    fn admit(&mut self, key: &[u8], replaces: &[Dot], new: Option<EntryRef<'_>>, exact: bool) {
        self.delta.clear();
        // An owner is *superseded* once a newer process with the same name has started. Refuse the
        // values of such an owner. But accept its tombstones, which must still remove older writes
        // that are in flight.
        let value = new.filter(|version| version.value.is_some());
        let banned = value.filter(|version| self.owners.refuses(version.owner()));
        if let Some(version) = banned {
            self.origins.remember_removed(version.dot);
        }
        let new = new.filter(|_| banned.is_none());
        // A delete that leaves no tombstone is not stored, but still removes the entries that it
        // replaces.
        let put = new.and_then(|version| self.precedence.to_keep(version));
        let by_resolution = exact && new.is_some_and(|version| version.meta.is_resolution);
        let mut kept = 0;
        let mut beaten_by = None;
        let mut lost: Vec<Entry> = Vec::new();
        // A write that resolves a conflict may keep one sibling and only delete the others. `left`
        // is then the kept sibling, which the conflict log names as the winner.
        let mut left: Option<Entry> = None;
        // Fast path: without tombstones, no stored version can win against the new one, and without
        // watchers, nobody needs the old values. One pass over the record is then enough.
        let is_plain = !self.remembers_deletes() && !self.delta.is_recording();
        let Replica { store, delta, precedence, .. } = self;
        let record = &S::locate(key);
        let should_remove = |entry: &EntryRef<'_>| {
            let replaced = replaces.contains(&entry.dot);
            let loses = put.is_some_and(|version| precedence.beats(&version, entry));
            if replaced || loses {
                // A normal overwrite is no conflict. So log a version only if the writer of `new`
                // had not seen that version, or if `new` resolves a conflict.
                if !replaced || by_resolution {
                    lost.push(entry.to_entry());
                }
                return true;
            }
            kept += usize::from(entry.value.is_some());
            if by_resolution && entry.value.is_some() {
                left = Some(entry.to_entry());
            }
            if put.is_some_and(|version| precedence.beats(entry, &version)) {
                beaten_by = Some(entry.to_entry());
            }
            false
        };
        match is_plain && (put.is_some() || !replaces.is_empty()) {
            true => delta::open(store, delta, record).take(should_remove, put),
            false => delta::open(store, delta, record).choose(should_remove),
        }
        // Remember replaced dots that have not arrived yet, to refuse them when they do
        // (rule "Applying ops").
        for dot in replaces.iter().filter(|dot| !delta.removes(**dot)) {
            self.origins.remember_removed(*dot);
            if self.reclaimed.remove(*dot) && LeaseId::of_grant(key).is_some() {
                self.owners.leases.revisit_waiting();
            }
        }
        if let (Some(by), Some(version)) = (&beaten_by, put) {
            // The new version is older than a stored one, so it loses at once.
            self.origins.remember_removed(version.dot);
            self.delta.discard(Some(by.as_ref()), vec![version.to_entry()], false);
        }
        if !lost.is_empty() {
            let winner = new.filter(|version| version.value.is_some());
            self.delta.discard(winner.or(left.as_ref().map(Entry::as_ref)), lost, by_resolution);
        }
        if !is_plain {
            self.substitute(record, kept, put.filter(|_| beaten_by.is_none()));
        } else if put.is_some() || !self.delta.removed().is_empty() {
            self.count(key, kept, put);
        }
    }

    /// Inserts `page`, a ready-made block of a collection's elements, into the store as it is.
    /// `records` are the elements of the page. This works only if each record is new on this node
    /// and replaces nothing. Otherwise the function returns false, and changes nothing.
    pub fn adopt_page(&mut self, page: &ChunkPage, records: &PageRecords) -> bool {
        let is_new = |(_, entry): (_, EntryRef<'_>)| {
            entry.value.is_some()
                && !self.origins.refuses(entry.dot)
                && !self.owners.refuses(entry.owner())
                && LeaseId::of_entry(&entry).is_none()
        };
        let may_adopt =
            self.has_collections && records.iter().all(is_new) && records.has_distinct_dots();
        if !may_adopt || !delta::adopt(&mut self.store, page, records) {
            return false;
        }
        self.delta.clear();
        records.iter().for_each(|(key, entry)| self.count_change(key, 0, &[], Some(&entry)));
        true
    }

    /// Completes a change of `record`: removes the versions that `self.delta` lists from the store,
    /// adds `new`, and updates the live dots and counters. `kept` is the number of the record's
    /// values that stay.
    fn substitute(&mut self, record: &RecordKey<'_>, kept: usize, new: Option<EntryRef<'_>>) {
        if self.delta.removed().is_empty() && new.is_none() {
            return;
        }
        delta::open(&mut self.store, &mut self.delta, record).replace(new);
        self.count(record.encoded, kept, new);
    }

    /// Updates the live dots, checksums and counters after the store has changed `key`. The store
    /// has removed the versions in `self.delta`, has added `new`, and has left `kept` values in
    /// place.
    fn count(&mut self, key: &[u8], kept: usize, new: Option<EntryRef<'_>>) {
        self.with_removed_versions(|this, gone| this.count_change(key, kept, gone, new.as_ref()));
        debug_assert_eq!(
            self.count_values(key),
            self.delta.values_after(),
            "the store holds what was counted"
        );
    }

    /// Calls `then` with the delta's removed versions. They are moved out of the delta meanwhile,
    /// so that `then` can borrow the replica mutably.
    #[inline]
    fn with_removed_versions(&mut self, then: impl FnOnce(&mut Self, &[RemovedVersion])) {
        let mut removed = Vec::new();
        self.delta.swap_removed_versions(&mut removed);
        then(self, &removed);
        self.delta.swap_removed_versions(&mut removed);
    }

    /// Updates the live dots, checksums, counters and indexes after a change of `key`. The change
    /// has replaced the versions `removed` by `new`, and has left `kept` other values in place.
    // Inlined, because a write in a direct transaction replaces at most one version, so the
    // compiler can remove most of this code.
    #[inline(always)]
    fn count_change(
        &mut self,
        key: &[u8],
        kept: usize,
        removed: &[RemovedVersion],
        new: Option<&EntryRef<'_>>,
    ) {
        self.is_dirty = true;
        self.owners.count_change(removed, new);
        let mut before = kept;
        for &RemovedVersion { dot, fingerprint, .. } in removed {
            // The assertion skips the dots of this process: a hostile peer can forge such a dot, so
            // that two versions have the same dot.
            debug_assert!(dot.origin == self.me || self.origins.is_live(dot), "{dot:?} is dead");
            // Only tombstones have no fingerprint.
            if fingerprint.is_none() {
                self.tombstones.remove(dot);
            }
            before += usize::from(fingerprint.is_some());
            self.origins.remove(dot, fingerprint);
        }
        let mut after = kept;
        if let Some(entry) = new {
            debug_assert!(
                entry.dot.origin == self.me || !self.origins.is_live(entry.dot),
                "a dot is stored once"
            );
            self.origins.insert(entry.dot, fingerprint_of(key, entry));
            // The next local write must win over this version.
            self.clock.observe(entry.timestamp);
            if let Some(value) = entry.value {
                after += 1;
                self.largest_record = self.largest_record.max(key.len() + value.len());
                self.expiring.note(entry);
            } else {
                self.tombstones.insert(entry.dot, key, entry.expires.is_some());
            }
        }
        self.recount(before, after);
        self.owners.leases.note_change(key, removed, new);
        self.regroup_key(key, kept, removed, new);
        self.store.note_change(key, new.and_then(|entry| entry.value));
    }

    fn count_values(&self, key: &[u8]) -> usize {
        let mut values = 0;
        self.store.entries(key, &mut |entry| values += usize::from(entry.value.is_some()));
        values
    }

    /// Updates the key count after a key went from `before` to `after` values.
    #[inline]
    fn recount(&mut self, before: usize, after: usize) {
        debug_assert!(before == 0 || self.keys > 0, "a key with a value was counted");
        self.keys = self.keys + usize::from(after > 0) - usize::from(before > 0);
        self.delta.count_values(before, after);
    }

    /// Removes the versions of `key` that lose against its other versions under the current policy.
    pub fn reapply_policy(&mut self, key: &[u8]) {
        self.delta.clear();
        let mut entries: Vec<Entry> = Vec::new();
        self.store.entries(key, &mut |entry| entries.push(entry.to_entry()));
        entries.sort_by_key(|entry| entry.as_ref().rank());
        let is_beaten = |one: &&Entry| {
            entries.iter().any(|by| self.precedence.beats(&by.as_ref(), &one.as_ref()))
        };
        // The last entry has the highest rank, so no other version beats it.
        let lost: Vec<Entry> = entries.iter().filter(is_beaten).cloned().collect();
        if !lost.is_empty() {
            let dots: Vec<Dot> = lost.iter().map(|entry| entry.dot).collect();
            self.merge(key, &dots, None, false);
            // Record the discard after `merge`, which clears the delta.
            self.delta.discard(entries.last().map(Entry::as_ref), lost, false);
        }
    }

    /// Repairs a version whose content differs between two nodes, although its dot is the same.
    /// Only faulty memory can cause that. `theirs` is the version as the peer has it. Neither node
    /// knows which content is right, so both keep the content that sorts higher (see `is_greater`).
    pub fn repair(&mut self, key: &[u8], theirs: EntryRef<'_>) {
        self.delta.clear();
        let mut kept = 0;
        let mut worse = None;
        self.store.entries(key, &mut |mine| {
            if mine.dot == theirs.dot && is_greater(&theirs, &mine) {
                worse = Some(RemovedVersion::of(key, &mine));
            } else {
                kept += usize::from(mine.value.is_some());
            }
        });
        // Repair only dots that `seen` covers. An ordinary sync brings the others.
        let is_seen = theirs.dot.seq <= self.origins.seen(theirs.dot.origin);
        if let Some(mine) = worse.filter(|_| is_seen) {
            self.delta.remove(mine);
            self.substitute(&S::locate(key), kept, Some(theirs));
        }
    }
}

/// Compares two contents of the same dot, and returns true if `one` sorts above `other`. Returns
/// false if either is a tombstone, because a value that has expired on only one node is not
/// damaged.
fn is_greater(one: &EntryRef<'_>, other: &EntryRef<'_>) -> bool {
    one.value.is_some()
        && other.value.is_some()
        && (one.expires, one.value) > (other.expires, other.value)
}
