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
use catch_up::{HighWaterMark, LeaderDependencies};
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
    /// True if the config allows collections. Otherwise no record key has a special meaning, even
    /// if it looks like that of a range tombstone.
    has_collections: bool,
    /// The number of versions up to which a sync changes a client key in one step.
    small_key_entries: usize,
    is_bag: bool,
    /// True if the config has `owner_down=hide`.
    allows_leases: bool,
    high_water_mark: HighWaterMark,
    dependencies: LeaderDependencies,
    /// The cluster time that was passed to the last step.
    time: Millis,
    /// `Some` while the effects of expiry are deferred, after a pause of the process. See
    /// `expiry.rs`.
    deferral: Option<Deferral>,
    /// Number of keys that have a value.
    keys: usize,
    /// Bytes of the key and the value of the largest record that this replica has ever stored.
    largest_record: usize,
    /// The earliest expiry of any value. A sweep has nothing to find before that time.
    expiring: EarliestExpiry,
    /// Number of expired values that this process has removed.
    expired: u64,
    /// Number of times that a sync has advanced `seen`.
    claims: u64,
    /// The number of syncs that may have skipped a write, because the write was overwritten before
    /// it reached this node.
    skips: u64,
    /// True if records, their owners or `seen` have changed since [`Replica::take_dirty`].
    is_dirty: bool,
    delta: Delta,
    /// The kind of the open batch. The writes of a direct batch stay in `pending` until its commit.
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
            dependencies: LeaderDependencies::default(),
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

    /// Applies an altered config. Later writes get the new config version.
    pub fn adopt(&mut self, config: &TableConfig, history: ConfigHistory) {
        self.precedence = Precedence::new(config, history);
        self.has_collections = config.takes_collections();
        self.allows_leases = config.owner_down == OwnerDown::Hide;
    }

    /// The config version that local writes get now.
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

    /// The causal context: `seen`, live dots and pending removals, by origin.
    pub fn origins(&self) -> &Origins {
        &self.origins
    }

    /// An upper bound for the bytes of the key and the value of any record.
    pub(crate) fn largest_record(&self) -> usize {
        self.largest_record
    }

    /// The deletes and expired values that are not stable yet.
    pub fn tombstones(&self) -> &Tombstones {
        &self.tombstones
    }

    /// Sets the number of entries up to which a sync changes a client key in one step.
    pub(crate) fn set_small_key_entries(&mut self, entries: usize) {
        self.small_key_entries = entries;
    }

    /// Returns the number of versions up to which a sync changes a client key in one step. It is 0
    /// in a table without collections, whose keys are single records.
    pub(crate) fn small_key_entries(&self) -> usize {
        if self.has_collections { self.small_key_entries } else { 0 }
    }

    /// The keys of the range tombstones (rule "Range tombstones").
    pub fn range_tombstones(&self) -> &BTreeSet<Box<[u8]>> {
        if self.has_collections { self.store.range_tombstones() } else { NO_KEYS }
    }

    /// Returns true if `key` is a range tombstone that covers writes which have not arrived yet.
    pub fn awaits_elements(&self, key: &[u8]) -> bool {
        self.range_tombstones().contains(key)
            && !self.origins().covers_all(&self.store.tombstone_range(key))
    }

    /// The versions of `key` that a range tombstone deletes.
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

    /// Number of keys that have a value. An expired value counts until a sweep removes it.
    pub fn keys(&self) -> usize {
        self.keys
    }

    /// Number of expired values that this process has removed.
    pub fn expired(&self) -> u64 {
        self.expired
    }

    /// The cluster time that was passed to the last step.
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

    /// Advances `seen` of `origin` to `seq` at the end of a sync. The replica thereby *claims* to
    /// have applied all writes of `origin` up to `seq`.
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

    /// The number of times that a sync may have skipped a write. Watchers have then missed an
    /// intermediate value.
    pub fn skips(&self) -> u64 {
        self.skips
    }

    /// Records that the data may already reflect `writes`, which are the highest sequence number of
    /// each origin. Unless `seen` covers these writes, the table is catching up from now on
    /// (rule "Catching up").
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

    /// The components of the high-water mark that `seen` does not cover.
    pub fn ahead(&self) -> VersionVector {
        self.high_water_mark.beyond(&self.origins)
    }

    pub fn high_water_mark(&self) -> &HighWaterMark {
        &self.high_water_mark
    }

    /// Drops the high-water mark, and so ends catching up.
    pub fn drop_high_water_mark(&mut self) {
        self.high_water_mark = HighWaterMark::default();
        self.store.show_catching_up(false);
    }

    /// Ends catching up if the missing writes seem lost for good: `expects_more`, which says that
    /// they may still arrive, has been false for `idle_timeout` milliseconds. Returns true if this
    /// call has ended catching up.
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

    /// Returns the components of `seen` that moved since the last call.
    pub fn take_news(&mut self) -> VersionVector {
        self.origins.take_news()
    }

    /// Compacts the state of the origins that are not in `present` and have no live dots.
    pub fn deactivate_origins(&mut self, present: &BTreeSet<Incarnation>) {
        self.origins.deactivate(present);
    }

    /// See [`Origins::shrink`].
    pub fn shrink_origins(&mut self) {
        self.origins.shrink();
    }

    /// Begins a batch: readers see none of its changes before [`Replica::commit`].
    #[inline]
    pub fn begin(&mut self, kind: BatchKind) {
        self.batch = Some(kind);
        // A short batch edits collections in place and blocks readers meanwhile, whereas a long
        // batch edits copies. A table without collections has nothing to copy, so there a long
        // batch is just as cheap, and blocks no reader.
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

    /// The last change of a key, to take its discarded versions or to switch its recording on.
    pub fn delta_mut(&mut self) -> &mut Delta {
        &mut self.delta
    }

    /// Returns all values of `key`, including hidden and expired ones, the newest last.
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

    /// Returns true if the table is a bag.
    pub(crate) fn is_bag(&self) -> bool {
        self.is_bag
    }

    /// Returns true if a delete that is written now leaves a tombstone (rule "Last writer wins").
    pub fn remembers_deletes(&self) -> bool {
        self.remembers_deletes_of(self.config_version())
    }

    /// Returns true if the deletes of `config_version` leave tombstones.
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
    /// an op. Only then can a resolution be recognised for the conflict log.
    pub fn merge(&mut self, key: &[u8], replaces: &[Dot], new: Option<EntryRef<'_>>, exact: bool) {
        self.admit(key, replaces, new.filter(|version| !self.origins.refuses(version.dot)), exact);
    }

    /// Does the same as [`Replica::merge`], but does not check whether the dot of `new` is dead.
    fn admit(&mut self, key: &[u8], replaces: &[Dot], new: Option<EntryRef<'_>>, exact: bool) {
        self.delta.clear();
        // Refuse the values of a superseded owner, but accept its tombstones, which must still beat
        // older writes that are in flight.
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
        // For the conflict log: the sibling that stays, if a resolution only deletes the others.
        let mut left: Option<Entry> = None;
        // Fast path: if no version can beat the new one and there are no watchers, one lookup is
        // enough.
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

    /// Adds all `records` of `page` at once, if each is new here and replaces nothing. Otherwise
    /// returns false, and changes nothing.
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

    /// Removes the versions that the delta lists from `record`, and adds `new`, in the store and in
    /// all derived state. `kept` is the number of the record's values that stay.
    fn substitute(&mut self, record: &RecordKey<'_>, kept: usize, new: Option<EntryRef<'_>>) {
        if self.delta.removed().is_empty() && new.is_none() {
            return;
        }
        delta::open(&mut self.store, &mut self.delta, record).replace(new);
        self.count(record.encoded, kept, new);
    }

    /// Updates the derived state for the change in the delta, which the store has made already.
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

    /// Updates the derived state for a change of `key` that has replaced the versions `removed` by
    /// `new`, and has left `kept` values.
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

    /// Repairs a version whose content differs between two nodes, which only faulty memory can
    /// cause. To converge, both nodes keep the content that sorts higher (see `is_greater`).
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
