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
//! This file merges the versions of other nodes ([`Replica::merge`]), removes expired values, and
//! tracks whether the table is catching up. The sections below explain the last two. `write.rs` has
//! local writes, `reclaiming.rs` the records of expired collections, and `owners.rs` and
//! `leases.rs` hidden records.
//!
//! # Expiry
//!
//! The replica removes expired values, and defers expiry while this node may have missed TTL
//! updates (rule "Expiry and clocks").
//!
//! ## Sweeps
//!
//! Readers stop seeing a value at its *deadline*, the time at which it expires. A *sweep* walks the
//! table in short steps, and removes the values that expired more than `max_drift` ago. That
//! setting is the largest tolerated difference between the clocks of two nodes. Each node sweeps by
//! itself, and sends no op. In a table with `owner_down=hide`, the sweep also removes the records
//! of *superseded* owners, which a newer process with the same name has replaced
//! (rule "Hidden owners").
//!
//! ## Deferral
//!
//! Suppose that `k` expires at second 5, and node B is suspended from second 1 to 8. A client
//! extends the TTL of `k` on node A every second. When B wakes, its clock says that `k` has
//! expired, while the TTL updates still wait in its socket. B must not publish an expiry, remove
//! `k`, or end a client lease, before it has applied those updates.
//!
//! So the driver defers expiries until B has caught up. Meanwhile the [expiry
//! time](Deferral::expiry_time) stays at second 1. When the deferral ends, the expiry time jumps to
//! the present, and each key whose deadline is still in the past expires once.
//!
//! A key may also have expired at second 5, and have been written again at second 6. Watchers must
//! get the expiry before that write. So while the write is applied, its key alone uses the time of
//! the write as its [expiry time](Deferral::change_time), provided that no earlier write of the key
//! can be missing.
//!
//! Invariant: a deferral changes only what watchers get, and when garbage is collected and client
//! leases end. Readers and writers compare deadlines with the cluster time, as always.
//!
//! # Catching up
//!
//! Two pieces of state keep transactions atomic across ops and syncs (rule "Catching up").
//!
//! ## The high-water mark
//!
//! A sync copies keys, not transactions. Suppose that node A writes `x` and `y` in one transaction,
//! as dots A.7 and A.8. During a large sync, node B may have received `x` but not `y`, so its
//! readers see half of the transaction.
//!
//! B therefore tracks a [`HighWaterMark`]: the highest dots that its data may reflect, here A.8.
//! The table is *consistent* while `seen` covers the mark, and is *catching up* otherwise. If the
//! missing writes are lost for good, the mark is dropped.
//!
//! ## The dependencies of ops
//!
//! Ops are applied in the order of their origin, but a leader's writes also depend on other
//! origins. Suppose that B takes over from leader A, and overwrites what A.8 wrote. Node C must not
//! apply B's op before A.8. So B's first op names A.8 in its field `after`. In the same way, an op
//! that frees garbage depends on the writes that the garbage has hidden. [`Dependencies`] decides
//! which dots an op has to name.

mod delta;
mod last_writer_wins;
mod leases;
mod owners;
mod reclaimed_dots;
mod reclaiming;
mod write;

pub use delta::{Delta, Discarded, NeedsStaging};
pub use leases::{LeaseInfo, LeasePhase, ToggledLeases};
pub use reclaimed_dots::ReclaimedDots;
pub use reclaiming::Reclaimer;
pub use write::{LocalWrite, PrebuiltPages};

use crate::causality::{Dot, Dots, Origins, VersionVector};
use crate::client_lease::LeaseId;
use crate::config::{ConfigHistory, Kind, Merge, OwnerDown, TableConfig};
use crate::entry::{Entry, EntryRef, fingerprint_of};
use crate::id::Incarnation;
use crate::message::OpRef;
use crate::store::{BatchKind, ChunkPage, NO_KEYS, PageRecords, RecordKey, Store, WalkCursor};
use crate::time::{HybridClock, Millis, Timestamp};
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec;
use alloc::vec::Vec;
use core::mem;
use delta::{PendingWrites, RemovedVersion};
use last_writer_wins::{Precedence, Tombstones};
use owners::{KeyGroups, Owners};

/// The records of one table, and the counters and sets that are computed from them.
///
/// Invariant: a dot is live in `origins` if and only if `store` has its version, and `keys` is the
/// number of records with a value. The exception is a *direct* transaction, which edits the store
/// at once, but updates `origins` and `keys` only at its commit (see `delta.rs`).
pub struct Replica<S> {
    me: Incarnation,
    store: S,
    clock: HybridClock,
    origins: Origins,
    reclaimed: ReclaimedDots,
    /// The dots that are live here although some node has reclaimed them (see `reclaiming.rs`). May
    /// include dots that were removed since the last [`Replica::shrink_origins`].
    rescued: Dots,
    tombstones: Tombstones,
    owners: Owners,
    key_groups: KeyGroups,
    precedence: Precedence,
    /// True if the config allows collections. Otherwise every record key is a plain key, even if
    /// its bytes look like the key of a range tombstone.
    has_collections: bool,
    /// True if an operator may choose one side of a partition, and so discard the other's writes.
    is_merged_manually: bool,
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
    /// has applied them, it neither publishes expiries nor removes expired values. See
    /// [`Deferral`].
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
    /// The kind of the current *batch*: the changes from [`Replica::begin`] to [`Replica::commit`],
    /// which readers see at once. `None` outside of a batch.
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
            rescued: Dots::new(),
            tombstones: Tombstones::default(),
            owners: Owners::default(),
            key_groups: KeyGroups::default(),
            precedence: Precedence::new(config, history),
            has_collections: config.takes_collections(),
            is_merged_manually: config.merge == Merge::Manual,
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
        self.is_merged_manually = config.merge == Merge::Manual;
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

    /// Returns the current cluster time (the time on which most nodes agree). The replica reads no
    /// clock, so this is the value that a caller last passed in.
    pub fn time(&self) -> Millis {
        self.time
    }

    /// Sets the cluster time, which decides if a value has expired.
    pub fn set_time(&mut self, time: Millis) {
        self.time = time;
    }

    /// The highest HLC timestamp that this replica has given to a write, or has seen from another
    /// node.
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

    /// Resets the HLC and the `seen` of `origin`, so that a strict table can install a Raft
    /// snapshot, which may be older than the table's content. The stored versions stay.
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

    /// Returns true if the records reflect exactly the writes that `seen` covers, so that readers
    /// see only complete transactions. This is false, for example, in the middle of a large sync.
    pub fn is_consistent(&self) -> bool {
        self.high_water_mark.is_covered(&self.origins)
    }

    /// Returns the writes that the records may already reflect, although `seen` does not cover them
    /// yet. For each such origin, the result has the highest sequence number.
    pub fn high_water_mark_beyond_seen(&self) -> VersionVector {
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

    /// Ends the state *catching up*, in which readers may see part of a transaction, if there is
    /// nothing left to wait for (rule "Catching up"). Returns true if the state ends now.
    ///
    /// `expects_more` is true while a missing write may still arrive. The state ends once
    /// `expects_more` has been false for `idle_timeout` milliseconds.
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

    /// The number of times that the end of a sync has advanced `seen`, by [`Replica::claim`].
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
        self.forget_removed_rescued();
    }

    /// Begins a batch: readers see none of its changes before [`Replica::commit`].
    #[inline]
    pub fn begin(&mut self, kind: BatchKind) {
        self.batch = Some(kind);
        // Choose how the store hides the unfinished batch from readers. A `Short` batch edits
        // collections in place, and makes readers wait. A `Long` batch edits copies of the
        // collections, so no reader waits. A table without collections has nothing to copy, so it
        // uses `Long` in place of `Short` at no cost.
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

    /// Returns true if a delete leaves a tombstone when its writer knows `config_version`
    /// alterations of the table. That is the case if the policy was `last_writer_wins` at any time
    /// up to that alteration.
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
    /// `exact` is true if the writer of `new` had seen all versions in `replaces`. An op says so,
    /// but a sync does not. The flag only affects the conflict log: if `new` resolves a conflict,
    /// the log names `new` as the resolution of the replaced siblings only when `exact` is true.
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
        // Repair the version only if `seen` covers its dot. Otherwise an ordinary sync will send
        // the version anyway.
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

/// Says which expired values a node may remove. Syncs spread a removal to other nodes, so a node
/// that cannot trust its clock must not remove values that other nodes wrote
/// (rule "Expiry and clocks").
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SweepScope {
    /// No expired value may be removed.
    Nothing,
    /// Only expired values that this process wrote may be removed.
    Own,
    /// All expired values may be removed.
    All,
}

/// The result of one step of a *sweep*, the scan that finds the expired values of a table.
#[derive(Debug)]
pub struct SweepStep {
    /// The versions to remove, each with its key and the reason.
    pub found: Vec<(Box<[u8]>, Dot, SweepCause)>,
    /// The start of the next step; none at the end of the store.
    pub next: Option<WalkCursor>,
    /// Number of records that the step examined.
    pub examined: usize,
}

/// The reason why a *sweep*, the background scan of a table, removes a version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SweepCause {
    /// The value expired.
    Expired,
    /// A newer process with the same name has replaced the record's owner, in a table with
    /// `owner_down=hide`.
    Purged,
}

/// A lower bound for the expiry times in the table. Before that time, there is no need for a
/// *sweep*, the scan that removes expired values.
#[derive(Default, Debug)]
struct EarliestExpiry {
    earliest: Option<Millis>,
    /// The earliest expiry time among the values that the current sweep has left in the table, and
    /// the values that were written since that sweep began. It replaces `earliest` when the sweep
    /// ends.
    earliest_in_sweep: Option<Millis>,
}

impl EarliestExpiry {
    /// Lowers the bound to the expiry time of `entry`, if that is earlier. Call this for each
    /// version that is added, and for each version that a sweep leaves in the table.
    #[inline]
    fn note(&mut self, entry: &EntryRef<'_>) {
        let Some(at) = entry.expires.filter(|_| entry.value.is_some()) else { return };
        for earliest in [&mut self.earliest, &mut self.earliest_in_sweep] {
            *earliest = Some(earliest.map_or(at, |known| known.min(at)));
        }
    }
}

/// Finding and removing expired values.
impl<S: Store> Replica<S> {
    /// Returns true if [`Replica::sweep`] may find records to remove, now or later: values with a
    /// TTL, or records of a process that a restart has replaced.
    pub fn needs_sweep(&self) -> bool {
        self.expiring.earliest.is_some() || self.owners.purges_any()
    }

    /// Returns true if a sweep at `time` may find records to remove.
    pub fn is_sweep_due(&self, time: Millis, max_drift: u64, which: SweepScope) -> bool {
        let has_expired = self.expiring.earliest.is_some_and(|at| time >= at.plus(max_drift));
        has_expired && which != SweepScope::Nothing || self.owners.purges_any()
    }

    /// Does one step of a *sweep*, a scan of the table, beginning at `from`. It finds the values
    /// that expired more than `max_drift` milliseconds ago, and the records whose owner was
    /// replaced by a newer process with the same name. The caller removes them.
    ///
    /// `which` limits only the expired values, because no clock is needed to tell that an owner was
    /// replaced.
    pub fn sweep(
        &mut self,
        from: &WalkCursor,
        time: Millis,
        max_drift: u64,
        which: SweepScope,
    ) -> SweepStep {
        let mut found = Vec::new();
        let mut examined = 0;
        let me = self.me();
        let Replica { store, owners, expiring, .. } = self;
        // A new sweep has not met any expiring value yet.
        expiring.earliest_in_sweep.take_if(|_| *from == WalkCursor::START);
        let next = store.walk(from, &mut |key, entry| {
            examined += 1;
            // Wait `max_drift` longer: readers on a node whose clock is behind may still see the
            // value (rule "Expiry and clocks").
            let is_over = entry.expires.is_some_and(|at| time >= at.plus(max_drift))
                && (which == SweepScope::All || which == SweepScope::Own && entry.dot.origin == me);
            if entry.value.is_some() && owners.purges(entry.owner()) {
                found.push((key.into(), entry.dot, SweepCause::Purged));
            } else if is_over && entry.value.is_some() {
                found.push((key.into(), entry.dot, SweepCause::Expired));
            } else {
                expiring.note(&entry);
            }
        });
        if next.is_none() {
            expiring.earliest = expiring.earliest_in_sweep;
        }
        SweepStep { found, next, examined }
    }

    /// Removes the value `dot` of `key`, which has expired.
    ///
    /// Under last-writer-wins the value becomes a tombstone with the same dot and timestamp, so
    /// that no older value can reappear. Under other policies the value is removed.
    pub fn expire(&mut self, key: &[u8], dot: Dot) {
        self.delta.clear();
        let mut expired = None;
        let mut values = 0;
        self.store.entries(key, &mut |entry| {
            values += usize::from(entry.value.is_some());
            // A tombstone has no fingerprint, so no version expires twice.
            if let Some(fingerprint) = fingerprint_of(key, &entry).filter(|_| entry.dot == dot) {
                expired = Some((EntryRef { value: None, ..entry }.to_entry(), fingerprint));
            }
        });
        let Some((tombstone, fingerprint)) = expired else { return };
        self.expired += 1;
        if !self.precedence.removes_older(tombstone.meta.config_version) {
            self.merge(key, &[dot], None, false);
            return;
        }
        self.is_dirty = true;
        // Replace the value by the tombstone directly. The usual way, `substitute`, would mark the
        // dot as dead, but the dot must stay live, because the tombstone has the same dot.
        self.delta.remove(RemovedVersion {
            fingerprint: Some(fingerprint),
            ..RemovedVersion::of(key, &tombstone.as_ref())
        });
        delta::open(&mut self.store, &mut self.delta, &S::locate(key))
            .replace(Some(tombstone.as_ref()));
        debug_assert_eq!(self.count_values(key), values - 1, "exactly one value expired");
        self.origins.expire(dot, fingerprint);
        self.tombstones.insert(dot, key, true);
        self.store.note_change(key, None);
        // `values` includes the value that has expired, so it is at least 1.
        self.recount(values, values - 1);
        self.with_removed_versions(|this, removed| {
            this.owners.leases.note_change(key, removed, None);
            this.regroup_key(key, values - 1, removed, None);
        });
    }
}

/// Deferring expiry. After a pause of the process, TTL updates may still wait in its sockets, so
/// values that look expired may not be. See the overview of this module.
impl<S: Store> Replica<S> {
    /// Begins or ends a *deferral*. During a deferral, this node may have missed TTL updates, for
    /// example because its process was suspended. So it neither removes further expired values, nor
    /// tells watchers that they have expired.
    ///
    /// Call this before [`Replica::set_time`], so that a new deferral starts from the last time
    /// before the suspension.
    #[inline]
    pub fn defer_expiries(&mut self, defers: bool) {
        self.deferral = defers.then(|| self.deferral.unwrap_or(Deferral::new(self.time)));
    }

    /// Returns true while expiries are held back, because this node may have missed TTL updates.
    /// See [`Replica::defer_expiries`].
    #[inline]
    pub fn defers_expiries(&self) -> bool {
        self.deferral.is_some()
    }

    /// Returns the time up to which values have certainly expired. This is normally the current
    /// cluster time. But while this node may have missed TTL updates ([`Replica::defer_expiries`]),
    /// it is the time at which that state began.
    #[inline]
    pub fn expiry_time(&self) -> Millis {
        self.deferral.map_or(self.time, Deferral::expiry_time)
    }

    /// Returns the time up to which the values of the key that is being changed have certainly
    /// expired. This is [`Replica::expiry_time`], or the later time that [`Replica::begin_change`]
    /// has set for this one key.
    #[inline]
    pub fn change_time(&self) -> Millis {
        self.deferral.map_or(self.time, Deferral::change_time)
    }

    /// Call this before applying a write that was made at the time `written`, and call
    /// [`Replica::end_change`] afterwards.
    ///
    /// This matters only while expiries are held back ([`Replica::defer_expiries`]). Suppose that
    /// `k` expired at second 5, and was written again at second 6. Watchers must get the expiry
    /// before that write. So the values of this one key count as expired up to `written`.
    #[inline]
    pub fn begin_change(&mut self, written: Millis) {
        if let Some(deferral) = &mut self.deferral {
            deferral.begin_change(written);
        }
    }

    /// Resets the time that [`Replica::begin_change`] has set, after the write was applied.
    #[inline]
    pub fn end_change(&mut self) {
        if let Some(deferral) = &mut self.deferral {
            deferral.end_change();
        }
    }

    /// Returns the time up to which no TTL update of the key of `op` can still be missing. For
    /// example, if `op` was written at second 6 and all earlier writes have arrived, then a value
    /// that was due to expire at second 5 has really expired. Unless expiries are deferred, the
    /// result is simply the time of the op.
    #[inline]
    pub fn time_proved_by(&self, op: &OpRef<'_>) -> Millis {
        match self.deferral {
            Some(deferral) => deferral.time_proved_by(op, &self.origins),
            None => op.entry.timestamp.millis(),
        }
    }

    /// Counts a [skip](Replica::skips), a change that watchers may have missed, if a sync may have
    /// passed over an expiry of `key`.
    ///
    /// For example, this node was suspended and holds back expiries. Its value of `key` was due to
    /// expire at second 5, and the sync brings the value `new`, written at second 6. The sync does
    /// not show whether the key expired in between, or had its TTL extended.
    pub fn note_unproved_expiry(&mut self, key: &[u8], new: &EntryRef<'_>) {
        let Some(deferral) = self.deferral else { return };
        let mut is_unproved = false;
        self.store.entries(key, &mut |old| is_unproved |= deferral.may_have_expired(&old, new));
        self.skips += u64::from(is_unproved && !self.origins.refuses(new.dot));
    }
}

/// The state of a node that holds back expiries, because it was paused and may have missed TTL
/// updates. Its two times decide in place of the current time whether a value has certainly
/// expired.
#[derive(Clone, Copy, Debug)]
struct Deferral {
    /// The last cluster time that the replica knew before it began to hold back expiries.
    since: Millis,
    /// The time of the write that is being applied.
    ///
    /// Invariant: `change >= since`, and the two are equal between writes.
    change: Millis,
}

impl Deferral {
    fn new(since: Millis) -> Deferral {
        Deferral { since, change: since }
    }

    /// The time up to which values have certainly expired. A value with a later expiry time may
    /// have a TTL update that this node has not applied yet.
    fn expiry_time(self) -> Millis {
        self.since
    }

    /// The time up to which the values of the key that is being changed have certainly expired.
    /// While a write is applied, this may be the time of that write, and so be later than
    /// [`Deferral::expiry_time`].
    fn change_time(self) -> Millis {
        self.change
    }

    fn begin_change(&mut self, written: Millis) {
        self.change = written.max(self.since);
    }

    fn end_change(&mut self) {
        self.change = self.since;
    }

    /// Returns the time up to which `op` proves that its key's TTL was not extended.
    ///
    /// That is the time of `op` if this node has the origin's earlier ops, and every write that
    /// `op` replaces. Otherwise one of the missing writes may be an extension, so the result is no
    /// later than the start of the deferral.
    fn time_proved_by(self, op: &OpRef<'_>, origins: &Origins) -> Millis {
        let written = op.entry.timestamp.millis();
        let Dot { origin, seq } = op.entry.dot;
        let follows_known_writes = seq.saturating_sub(1) <= origins.seen(origin)
            && op.replaces.iter().all(|dot| origins.refuses(*dot));
        if follows_known_writes { written } else { written.min(self.since) }
    }

    /// Returns true if the value `old` may have expired without watchers being told: its expiry
    /// time is after this node began to hold back expiries, and no later than the write of `new`.
    fn may_have_expired(self, old: &EntryRef<'_>, new: &EntryRef<'_>) -> bool {
        let is_deferred = |at: Millis| self.since < at && at <= new.timestamp.millis();
        old.value.is_some() && old.expires.is_some_and(is_deferred)
    }
}

/// The highest writes of each origin whose effects may be in the stored records, although `seen`
/// did not cover them when they arrived. Until `seen` reaches this mark, the table is *catching
/// up*: readers may see part of a transaction.
#[derive(Default, Debug)]
pub struct HighWaterMark {
    /// The highest such sequence number of each origin. Empty unless the table is catching up.
    high_water_marks: VersionVector,
    /// The start of the current idle period, in which the mark has not grown, and none of the
    /// missing writes could arrive. If that lasts long enough, the writes count as lost, and the
    /// mark is dropped.
    idle_since: Option<Millis>,
}

impl HighWaterMark {
    /// Raises the mark for the origin of `dot` up to `dot`, which `seen` does not cover yet.
    fn raise(&mut self, dot: Dot) {
        self.high_water_marks.raise(dot.origin, dot.seq);
        self.idle_since = None;
    }

    fn is_covered(&self, origins: &Origins) -> bool {
        origins.covers_all(&self.high_water_marks)
    }

    fn beyond(&self, origins: &Origins) -> VersionVector {
        self.high_water_marks.iter().filter(|(origin, seq)| *seq > origins.seen(*origin)).collect()
    }

    /// Returns true if the table is *catching up*, so that readers may see part of a transaction.
    /// This state begins when the mark is first raised, and lasts until the replica drops the mark.
    pub fn is_catching_up(&self) -> bool {
        !self.high_water_marks.is_empty()
    }

    /// Returns true if the table has waited in vain for its missing writes: the mark is set, and
    /// `expects_more` has been false for `idle_timeout` milliseconds. `expects_more` says whether a
    /// missing write can still arrive.
    fn is_idle_for(&mut self, expects_more: bool, now: Millis, idle_timeout: u64) -> bool {
        if expects_more || !self.is_catching_up() {
            self.idle_since = None;
            return false;
        }
        now.since(*self.idle_since.get_or_insert(now)) >= idle_timeout
    }
}

/// Tracks which writes of other origins the next op must name as its dependencies, so that
/// peers apply those writes first. For example, if B takes over from leader A, B's first op
/// names A's last write. An op names only the writes that no earlier op of this process has named.
#[derive(Default, Debug)]
struct Dependencies {
    leads: bool,
    /// True if the next op must name all writes that `seen` covers as its dependencies, for example
    /// because this process has just become the leader.
    is_due: bool,
    /// Further writes that the next op depends on.
    required: VersionVector,
    /// The writes that earlier ops of this process have listed as dependencies. Later ops need not
    /// list them again.
    named: VersionVector,
    /// The dependencies of the last op.
    after: Vec<Dot>,
}

impl Dependencies {
    /// Records whether this process leads. The first op of a new leader depends on the writes of
    /// the previous one.
    fn set_leads(&mut self, leads: bool) {
        self.is_due = leads && (self.is_due || !self.leads);
        self.leads = leads;
    }

    /// Records that `seen` has advanced by writes that the followers may not get as ops, for
    /// example by a sync. If this process leads, its next op must name those writes as
    /// dependencies.
    fn on_claim(&mut self) {
        self.is_due = self.leads;
    }

    /// Lets the next op depend on `writes`, whether or not this process leads.
    fn require(&mut self, writes: &VersionVector) {
        self.required.join(writes);
    }

    /// Computes the dependencies of the next op of the process `me`.
    #[inline]
    fn on_write(&mut self, me: Incarnation, origins: &Origins) {
        self.after.clear();
        if self.is_due || !self.required.is_empty() {
            self.name_new_writes(me, origins);
        }
    }

    #[cold]
    fn name_new_writes(&mut self, me: Incarnation, origins: &Origins) {
        let required = mem::take(&mut self.required);
        let writes = if mem::take(&mut self.is_due) {
            origins.seen_vector()
        } else {
            required.iter().map(|(origin, seq)| (origin, seq.min(origins.seen(origin)))).collect()
        };
        let news = writes.beyond(&self.named);
        let others = news.iter().filter(|(origin, _)| *origin != me);
        self.after.extend(others.map(|(origin, seq)| Dot { origin, seq }));
        self.named.join(&news);
    }

    #[inline]
    fn after(&self) -> &[Dot] {
        &self.after
    }
}
