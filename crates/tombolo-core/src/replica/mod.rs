//! The replica: the records of one table, and all state that is derived from them.
//!
//! The replica holds the store, the causal context ([`Origins`]), the clock, the tombstones, the
//! owners and the rules of each epoch, which one function changes together. No other module changes
//! the store. Each change of a key goes through `key_writer.rs`, and leaves a [`Delta`], from which
//! the ledger and the feed learn of the change.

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
    /// False if no key has a special meaning, even if it looks like that of a clear marker.
    has_collections: bool,
    /// See [`Replica::set_small_key_entries`].
    small_key_entries: usize,
    is_bag: bool,
    /// True if the declaration has `owner_down=hide`.
    allows_leases: bool,
    high_water_mark: HighWaterMark,
    dependencies: LeaderDependencies,
    /// The cluster time that was passed to the last step.
    time: Millis,
    /// `Some` while the effects of expiry are deferred.
    deferral: Option<Deferral>,
    /// Number of keys that hold a value.
    keys: usize,
    /// Bytes of the key and the value of the largest record that this replica has ever stored.
    largest_record: usize,
    /// Values with an expiry. Without any, a sweep has nothing to find.
    expiring: EarliestExpiry,
    /// Number of expired values that this process has removed.
    expired: u64,
    /// Number of times that a sync has advanced `seen`.
    claims: u64,
    /// Number of those times at which a write may never have been applied here.
    skips: u64,
    /// True if records, their owners or `seen` changed.
    is_dirty: bool,
    delta: Delta,
    /// The open batch. The local writes of a direct one are `pending` until its commit.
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

    /// Applies an altered declaration: events written from now on belong to the new epoch.
    pub fn adopt(&mut self, config: &TableConfig, history: ConfigHistory) {
        self.precedence = Precedence::new(config, history);
        self.has_collections = config.takes_collections();
        self.allows_leases = config.owner_down == OwnerDown::Hide;
    }

    /// The epoch that events written now belong to.
    pub fn config_version(&self) -> u8 {
        self.precedence.config_version()
    }

    /// The incarnation of this process.
    pub fn me(&self) -> Incarnation {
        self.me
    }

    /// The store that holds the records.
    pub fn store(&self) -> &S {
        &self.store
    }

    /// Mutable access to the store, for memory maintenance only. The records must not change.
    pub fn store_mut(&mut self) -> &mut S {
        &mut self.store
    }

    /// The causal context: `seen`, live dots and dots removed ahead, by origin.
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

    /// Sets the number of entries up to which a sync changes a key of clients in one step.
    pub(crate) fn set_small_key_entries(&mut self, entries: usize) {
        self.small_key_entries = entries;
    }

    /// Returns that number. It is 0 in a table without collections, whose keys are single records.
    pub(crate) fn small_key_entries(&self) -> usize {
        if self.has_collections { self.small_key_entries } else { 0 }
    }

    /// The keys of the clear markers (rule 15).
    pub fn range_tombstones(&self) -> &BTreeSet<Box<[u8]>> {
        if self.has_collections { self.store.range_tombstones() } else { NO_KEYS }
    }

    /// Returns true if `key` is a clear marker whose members may still arrive.
    pub fn awaits_elements(&self, key: &[u8]) -> bool {
        self.range_tombstones().contains(key)
            && !self.origins().covers_all(&self.store.tombstone_range(key))
    }

    /// The events of `key` that a clear marker deletes.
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

    /// Number of keys that hold a value. An expired value counts until a sweep removes it.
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

    /// The highest stamp given out or observed.
    pub fn last_timestamp(&self) -> Timestamp {
        self.clock.last()
    }

    /// Makes the stamps of later writes higher than `timestamp`.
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

    /// Forgets the clock, and which writes of `origin` were seen. Those that are live stay.
    pub fn rewind(&mut self, origin: Incarnation) {
        self.clock = Default::default();
        self.origins.rewind(origin);
    }

    /// Advances `seen` of `origin` to `seq` at the end of a sync.
    pub fn claim(&mut self, origin: Incarnation, seq: u64) {
        if seq > self.origins.seen(origin) {
            self.claims += 1;
            self.skips += u64::from(!self.are_all_live(origin, seq));
            self.dependencies.on_claim();
        }
        self.advance(origin, seq);
    }

    /// Returns true if all writes of `origin` between `seen` and `last` are known to be live.
    fn are_all_live(&self, origin: Incarnation, last: u64) -> bool {
        /// Largest number of writes that one step looks up.
        const MAX_LOOKUPS: u64 = 1 << 16;
        let seen = self.origins.seen(origin);
        last - seen <= MAX_LOOKUPS
            && (seen + 1..=last).all(|seq| self.origins.is_live(Dot { origin, seq }))
    }

    /// Number of times that [`Replica::claim`] may have passed over a write that was never here.
    pub fn skips(&self) -> u64 {
        self.skips
    }

    /// Notes that the records reflect some of `writes`: of each origin, those up to the sequence
    /// number. The table is catching up, unless `seen` covers them (rule 16).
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

    /// The components of the horizon that `seen` does not cover.
    pub fn ahead(&self) -> VersionVector {
        self.high_water_mark.beyond(&self.origins)
    }

    /// The writes that the records may reflect beyond `seen`.
    pub fn high_water_mark(&self) -> &HighWaterMark {
        &self.high_water_mark
    }

    /// Drops the horizon, and so ends catching up.
    pub fn drop_high_water_mark(&mut self) {
        self.high_water_mark = HighWaterMark::default();
        self.store.show_catching_up(false);
    }

    /// Drops the horizon once `expects_more` has been false for `calm` milliseconds. Returns true
    /// if it is dropped now.
    pub fn drop_high_water_mark_when_calm(
        &mut self,
        expects_more: bool,
        now: Millis,
        calm: u64,
    ) -> bool {
        let ends = self.high_water_mark.is_calm(expects_more, now, calm);
        if ends {
            self.drop_high_water_mark();
        }
        ends
    }

    /// Number of times that [`Replica::claim`] has advanced `seen`.
    pub fn claims(&self) -> u64 {
        self.claims
    }

    /// Has the node look at the table at its next tick.
    pub fn mark_dirty(&mut self) {
        self.is_dirty = true;
    }

    /// Returns the components of `seen` that moved since the last call.
    pub fn take_news(&mut self) -> VersionVector {
        self.origins.take_news()
    }

    /// Stores those origins compactly that are not `present` and have no live dots.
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
        // Readers of a table without collections never wait, and it has nothing to clone.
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

    /// The last change of a key, to take its discarded events or to switch its recording on.
    pub fn delta_mut(&mut self) -> &mut Delta {
        &mut self.delta
    }

    /// The values that `key` holds, hidden and expired ones included, the newest last.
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

    /// Returns true if deletes written now are kept until they are stable (rule 7).
    pub fn remembers_deletes(&self) -> bool {
        self.remembers_deletes_of(self.config_version())
    }

    /// Returns true if the deletes of `config_version` are kept until they are stable.
    pub(crate) fn remembers_deletes_of(&self, config_version: u8) -> bool {
        self.precedence.removes_older(config_version)
    }

    /// Returns true if an event that `key` holds would remove `new` (rule 7).
    pub fn is_beaten(&self, key: &[u8], new: &EntryRef<'_>) -> bool {
        let mut beaten = false;
        self.store.entries(key, &mut |entry| beaten |= self.precedence.beats(&entry, new));
        beaten
    }

    /// Removes the events `replaces` from `key` and adds `new`, unless the replica refuses it.
    /// Readers see both in one step.
    ///
    /// `exact` says that `replaces` are exactly the dots that the writer of `new` superseded.
    pub fn merge(&mut self, key: &[u8], replaces: &[Dot], new: Option<EntryRef<'_>>, exact: bool) {
        self.admit(key, replaces, new.filter(|version| !self.origins.refuses(version.dot)), exact);
    }

    /// Does the same as [`Replica::merge`] for a `new` event whose dot is not dead.
    fn admit(&mut self, key: &[u8], replaces: &[Dot], new: Option<EntryRef<'_>>, exact: bool) {
        self.delta.clear();
        // A tombstone outlasts its owner, because older writes may still be on their way.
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
        // The sibling that stays, if the outcome only deletes the others.
        let mut left: Option<Entry> = None;
        // If no entry can beat the event, and none is recorded, the key is looked up once.
        let is_plain = !self.remembers_deletes() && !self.delta.is_recording();
        let Replica { store, delta, precedence, .. } = self;
        let record = &S::locate(key);
        let should_remove = |entry: &EntryRef<'_>| {
            let replaced = replaces.contains(&entry.dot);
            let loses = put.is_some_and(|version| precedence.beats(&version, entry));
            if replaced || loses {
                // An event that the writer had seen is simply overwritten. The ledger gets only
                // unseen events, and those that an outcome replaces.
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
        // Remember replaced dots that have not arrived yet, to refuse them when they do (rule 3).
        for dot in replaces.iter().filter(|dot| !delta.removes(**dot)) {
            self.origins.remember_removed(*dot);
            if self.reclaimed.remove(*dot) && LeaseId::of_grant(key).is_some() {
                self.owners.leases.revisit_waiting();
            }
        }
        if let (Some(by), Some(version)) = (&beaten_by, put) {
            // The event that arrived is the older one, so rule 7 removes it at once.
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

    /// Does [`Replica::merge`] for all `records` of `page`, if each is new here, and replaces
    /// nothing. Otherwise returns false, and changes nothing.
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

    /// Removes the dots of the delta from `record` and adds `new`, in the store and in all derived
    /// state. `kept` is the number of the record's values that stay.
    fn substitute(&mut self, record: &RecordKey<'_>, kept: usize, new: Option<EntryRef<'_>>) {
        if self.delta.removed().is_empty() && new.is_none() {
            return;
        }
        delta::open(&mut self.store, &mut self.delta, record).replace(new);
        self.count(record.encoded, kept, new);
    }

    /// Does the same as [`Replica::substitute`] for a store that has changed already.
    fn count(&mut self, key: &[u8], kept: usize, new: Option<EntryRef<'_>>) {
        self.with_removed_versions(|this, gone| this.count_change(key, kept, gone, new.as_ref()));
        debug_assert_eq!(
            self.count_values(key),
            self.delta.values_after(),
            "the store holds what was counted"
        );
    }

    /// Calls `then` with the events that the delta has as removed. The delta lacks them meanwhile.
    #[inline]
    fn with_removed_versions(&mut self, then: impl FnOnce(&mut Self, &[RemovedVersion])) {
        let mut removed = Vec::new();
        self.delta.swap_removed_versions(&mut removed);
        then(self, &removed);
        self.delta.swap_removed_versions(&mut removed);
    }

    /// Updates the derived state for a change of `key` that has replaced the events `removed` by
    /// `new`, and has left `kept` values.
    // Inlined, because a direct write replaces one event at most, and so needs little of this.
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
            // A hostile peer can forge a dot of this process, which then stands for two events.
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
            // The next local write must win over this event.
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

    /// Removes the events of `key` that lose against its other events under the current rules.
    pub fn reapply_policy(&mut self, key: &[u8]) {
        self.delta.clear();
        let mut entries: Vec<Entry> = Vec::new();
        self.store.entries(key, &mut |entry| entries.push(entry.to_entry()));
        entries.sort_by_key(|entry| entry.as_ref().rank());
        let is_beaten = |one: &&Entry| {
            entries.iter().any(|by| self.precedence.beats(&by.as_ref(), &one.as_ref()))
        };
        // The last entry has the highest rank, so no other event beats it.
        let lost: Vec<Entry> = entries.iter().filter(is_beaten).cloned().collect();
        if !lost.is_empty() {
            let dots: Vec<Dot> = lost.iter().map(|entry| entry.dot).collect();
            self.merge(key, &dots, None, false);
            // Record the discard after `merge`, which clears the delta.
            self.delta.discard(entries.last().map(Entry::as_ref), lost, false);
        }
    }

    /// Repairs an event whose content differs between two nodes. The greater content wins on both,
    /// so `theirs` replaces the local event if it is greater.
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

/// Returns true if `one` wins over `other`, two contents of the same dot. Tombstones are ignored: a
/// value that has expired on only one node is not damaged.
fn is_greater(one: &EntryRef<'_>, other: &EntryRef<'_>) -> bool {
    one.value.is_some()
        && other.value.is_some()
        && (one.expires, one.value) > (other.expires, other.value)
}
