//! One replicated table: a state machine that is composed of parts, each of which owns its fields.

mod gc;
mod leader;
mod replication;
mod strict;
mod waiting_ops;

pub use leader::ServeResult;
pub use replication::{OpArrival, ReplayStep};
pub use strict::InstalledDots;

use crate::budgets::{Budget, Overruns};
use crate::causality::{Dot, Origins, VersionVector};
use crate::config::{ConfigHistory, Consistency, TableConfig};
use crate::content::TableContent;
use crate::content::conflict::{ConflictLog, Conflicts, Resolution, ResolvableKey, Unresolved};
use crate::entry::{Change, Entry};
use crate::feed::{BacklogReader, Feed, KeyChange, ShrinkChange, TooOld};
use crate::id::Incarnation;
use crate::message::OpRef;
use crate::peers::PeerSet;
use crate::replica::{Discarded, LocalWrite, NeedsStaging, PrebuiltPages, ReclaimedDots, Replica};
use crate::request::LeaderRole;
use crate::roster::Roster;
use crate::stability::Stability;
use crate::store::{BatchKind, RecordKey, Store};
use crate::sync::{MAX_SMALL_KEY_ENTRIES, Responses, Syncs};
use crate::time::{Millis, Timestamp};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use gc::{GcState, HiddenSweep};
use waiting_ops::WaitingOps;

/// Limits of a table's work and memory.
#[derive(Clone, Copy, Debug)]
pub struct TableLimits {
    /// Assumed largest difference between two clocks, in milliseconds. An expired record is removed
    /// that much later.
    pub max_drift: u64,
    /// Number of removed-ahead dots above which the table requests a sync.
    pub pending_removals: usize,
    /// Bytes of keys and values in one chunk of a sync.
    pub chunk_bytes: usize,
    /// Memory limit of the conflict ledger, in bytes.
    pub conflict_log_bytes: usize,
    /// Limit of the bytes of changes that are kept for watchers. Nothing is kept before the table's
    /// first watcher.
    pub feed_bytes: usize,
    /// Number of records that one step of the upkeep changes.
    pub step: usize,
    /// Memory limit of the tombstones and other leftovers that wait for an absent member, in bytes.
    pub waiting_bytes: usize,
    /// Milliseconds after the last contact with a forgotten member for which the records of
    /// timed-out leases, and its own hidden records, wait for that member if it lacks them.
    pub forgotten_wait: u64,
    /// Number of rounds of the upkeep for which a reclaimed dot is remembered at least (rule 18).
    /// Unlike a time, rounds do not pass while the process is frozen.
    pub reclaimed_rounds: usize,
    /// Largest difference that is applied in one step, in bytes of memory: of the ops that wait,
    /// and of each sync. With a larger one the table is catching up (rule 16).
    pub one_step_bytes: usize,
    /// Number of entries up to which a sync changes a key in one step, however large the difference
    /// is. It counts as [`MAX_SMALL_KEY_ENTRIES`] at most.
    pub small_key_entries: usize,
}

impl Default for TableLimits {
    fn default() -> Self {
        TableLimits {
            max_drift: 1_000,
            pending_removals: 10_000,
            chunk_bytes: 32 * 1024,
            conflict_log_bytes: 1 << 20,
            feed_bytes: 4 << 20,
            step: 256,
            waiting_bytes: 2 << 20,
            forgotten_wait: 24 * 3_600_000,
            reclaimed_rounds: 300,
            one_step_bytes: 8 << 20,
            small_key_entries: MAX_SMALL_KEY_ENTRIES,
        }
    }
}

/// One replicated table (rules 2 to 11, 13 and 16).
pub struct Table<S> {
    content: TableContent<S>,
    peers: PeerSet,
    waiting_ops: WaitingOps,
    stability: Stability,
    roster: Arc<Roster>,
    role: LeaderRole,
    syncs: Syncs,
    responses: Responses,
    gc: GcState,
    hidden_sweep: HiddenSweep,
    overruns: Overruns,
    limits: TableLimits,
    /// The cluster time as last set. That of the replica also follows writes, which may be ahead.
    wall: Millis,
    is_strict: bool,
    is_ordered: bool,
    is_open: bool,
    paused: bool,
}

impl<S: Store> Table<S> {
    /// Creates an empty table of the process `me`, over `store`.
    pub fn new(
        me: Incarnation,
        store: S,
        limits: TableLimits,
        config: &TableConfig,
        history: ConfigHistory,
    ) -> Table<S> {
        let is_strict = config.is_strict();
        let mut replica = Replica::new(me, store, config, history);
        replica.set_small_key_entries(limits.small_key_entries.min(MAX_SMALL_KEY_ENTRIES));
        let conflicts = Conflicts::new(limits.conflict_log_bytes, config);
        Table {
            content: TableContent::new(replica, conflicts, Feed::new(limits.feed_bytes)),
            peers: PeerSet::default(),
            waiting_ops: WaitingOps::default(),
            stability: Stability::default(),
            roster: Arc::default(),
            role: LeaderRole::default(),
            syncs: Syncs::default(),
            responses: Responses::default(),
            gc: GcState::default(),
            hidden_sweep: HiddenSweep::default(),
            overruns: Overruns::default(),
            // The time of a log is the same on all nodes.
            limits: if is_strict { TableLimits { max_drift: 0, ..limits } } else { limits },
            wall: Millis(0),
            is_strict,
            is_ordered: config.consistency != Consistency::Eventual,
            is_open: false,
            paused: false,
        }
    }

    /// Applies an altered declaration: events written from now on belong to the new epoch.
    pub fn adopt(&mut self, config: &TableConfig, history: ConfigHistory) {
        self.content.adopt(config, history);
        self.is_ordered = config.consistency != Consistency::Eventual;
        self.content.track_remote_writes(self.is_ordered && self.role.serves);
        if !self.paused {
            // Recheck the siblings: they may date from a concurrent alteration on another island,
            // which lost.
            self.content.reapply_policy();
        }
        // Readers follow the new policy also while the table is paused.
        self.content.publish_siblings();
    }

    /// Sets the cluster time. Readers see no record that has expired by then.
    pub fn set_wall(&mut self, wall: Millis) {
        let replica = self.content.replica();
        let is_set_back = self.wall.since(wall) > self.limits.max_drift;
        self.wall = wall;
        // Expired values may be visible again, and no change tells the watchers so (rule 9).
        if is_set_back && replica.needs_sweep() && !self.is_strict {
            self.content.feed_mut().reset();
        }
        self.content.replica_mut().set_time(wall);
    }

    /// Writes `key` (rule 2). Returns `None`, and does nothing, for a delete of a key that has no
    /// value.
    ///
    /// The op must be sent to every attached peer, in the order of the writes. A direct transaction
    /// must use [`Table::write_record`] instead.
    #[inline]
    pub fn write(&mut self, now: Millis, key: &[u8], change: Change<'_>) -> Option<LocalWrite<'_>> {
        debug_assert!(!self.content.replica().is_direct(), "this function cannot fail");
        self.write_record(now, &S::locate(key), change).expect("only a direct write can fail")
    }

    /// Writes several keys (rule 2), each as [`Table::write`] does, and shows them to readers at
    /// once. Calls `wrote` for each change that was a write, with its key. The dots of the writes
    /// follow each other.
    ///
    /// The ops of a batch must be sent to every attached peer together: [`Table::apply_batch`]
    /// receives them.
    pub fn write_batch<'c>(
        &mut self,
        now: Millis,
        changes: impl IntoIterator<Item = (&'c [u8], Change<'c>), IntoIter: Clone>,
        mut wrote: impl FnMut(&'c [u8], Change<'c>, &LocalWrite<'_>),
    ) {
        let changes = changes.into_iter();
        self.begin_batch(BatchKind::of_values(changes.clone().map(|(_, change)| change.value())));
        for (key, change) in changes {
            // A delete of a missing key is not a write and gets no dot, so the dots of the batch
            // stay consecutive.
            if let Some(written) = self.write(now, key, change) {
                wrote(key, change, &written);
            }
        }
        self.content.replica_mut().commit();
    }

    /// Pauses the table: neither its live dots nor its `seen` change until [`Table::unpause`]. Ops
    /// of peers are not taken in, and so not acknowledged. Syncs under way are abandoned, nothing
    /// expires, no outcome is written. Responses to peers continue.
    ///
    /// Ops that arrive during a pause are dropped, so memory stays bounded. Afterwards they form an
    /// ordinary gap, which a sync fills. The caller must hold back [`Table::write`].
    ///
    /// A strict table does not pause, because its log must go on.
    pub fn pause(&mut self) {
        self.paused = !self.is_strict;
        // Abandon open syncs, because their final phase would remove records and advance `seen`.
        self.syncs.abandon_all();
        self.waiting_ops.drop_all();
    }

    /// Ends a pause. The caller must then request a sync from each peer.
    pub fn unpause(&mut self) {
        // An alteration during the pause changed only the rules, so apply them to the records now.
        if core::mem::take(&mut self.paused) {
            self.content.reapply_policy();
            self.content.publish_siblings();
        }
    }

    /// Returns true while the table is paused.
    pub fn is_paused(&self) -> bool {
        self.paused
    }
}

// MERGED: Local transactions: several writes that readers see at once.
//
// The caller holds the table's lock, and drives the table like this:
//
// 1. [`Table::begin_direct`] if the writes may have to be undone, or else [`Table::begin_batch`].
// 2. [`Table::write_record`] for each change. The caller reads its own writes from the store.
// 3. In a direct transaction, [`Table::savepoint`] and [`Table::roll_back`] undo any number of the
//    latest writes.
// 4. [`Table::commit`] shows the writes to readers.
//
// No other step of the table may run between the first and the last of these calls. Both kinds
// have the same result, and differ in when the caller gets the ops. A batch returns each op with
// its write. A direct transaction yields its ops at the commit, when they are final. Either way,
// the ops must be sent to every attached peer together.

/// A state of a direct transaction to roll back to. The default is the transaction's beginning.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Savepoint {
    writes: usize,
    journal: usize,
}

impl Savepoint {
    /// Returns the number of writes that the transaction had made.
    pub fn writes(self) -> usize {
        self.writes
    }
}

impl<S: Store> Table<S> {
    /// Tries to begin a direct transaction. After `true`, the caller must call [`Table::commit`],
    /// even if it has rolled all writes back.
    ///
    /// Returns false if the table is strict or a bag, has watchers or leases, hides owners or
    /// defers expiries, or if the store cannot roll back.
    #[inline]
    pub fn begin_direct(&mut self) -> bool {
        let replica = self.content.replica_mut();
        let may_begin = !self.is_strict && replica.allows_direct();
        if may_begin {
            replica.begin(BatchKind::Direct);
        }
        may_begin
    }

    /// Begins a batch that cannot be rolled back. [`BatchKind::of`] gives its `kind`. Readers of
    /// its collections wait for a short batch, so the caller must not read the table as they do.
    pub fn begin_batch(&mut self, kind: BatchKind) {
        debug_assert_ne!(kind, BatchKind::Direct, "`begin_direct` checks that it is possible");
        self.content.replica_mut().begin(kind);
    }

    /// Writes `record` (rule 2). All writes of a direct transaction must have the same `now`.
    /// [`Store::locate`] makes the argument from an encoded key.
    ///
    /// Returns the op of the write, except in a direct transaction. A delete of a record that has
    /// no value does nothing, and has no op.
    ///
    /// # Errors
    ///
    /// [`NeedsStaging`], only in a direct transaction. The store may have changed, so the caller
    /// must roll back.
    #[inline]
    pub fn write_record(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'_>,
    ) -> Result<Option<LocalWrite<'_>>, NeedsStaging> {
        self.content.write(now, record, change)
    }

    /// Writes new records by adopting the `built` pages, in a batch that is not direct. `records`
    /// has the encoded key and the value of each row, and `owner` owns the values. Calls `wrote`
    /// with the op of each record.
    ///
    /// Returns the number of records that were written. The caller must pass the others to
    /// [`Table::write_record`]. The writes end at the first page in whose range the collection has
    /// members. Nothing is written if the table has watchers or leases.
    pub fn write_pages<'r>(
        &mut self,
        now: Millis,
        built: PrebuiltPages,
        owner: Incarnation,
        records: impl Iterator<Item = (&'r [u8], &'r [u8])>,
        wrote: impl FnMut(&OpRef<'_>),
    ) -> usize {
        self.content.write_pages(now, (built, owner), records, wrote)
    }

    /// Returns the configuration version that local writes get in their [`WriteMeta`](crate::WriteMeta).
    #[inline]
    pub fn write_config_version(&self) -> u8 {
        self.content.replica().config_version()
    }

    /// Returns the present state of the direct transaction.
    #[inline]
    pub fn savepoint(&self) -> Savepoint {
        let replica = self.content.replica();
        Savepoint { writes: replica.pending_writes(), journal: replica.store().savepoint() }
    }

    /// Undoes the writes of the direct transaction since `savepoint`. Their dots are used again.
    pub fn roll_back(&mut self, savepoint: Savepoint) {
        let replica = self.content.replica_mut();
        replica.truncate_pending(savepoint.writes);
        replica.store_mut().roll_back(savepoint.journal);
    }

    /// Ends the transaction, and shows its writes to readers at once. If it is direct, calls
    /// `wrote` with the op of each write.
    #[inline]
    pub fn commit(&mut self, wrote: impl FnMut(&OpRef<'_>)) {
        self.content.commit(wrote);
    }
}

// MERGED: Read access to a table, for the driver, for status reports and for watchers.

impl<S: Store> Table<S> {
    /// The incarnation of this process.
    pub fn me(&self) -> Incarnation {
        self.content.replica().me()
    }

    /// The limits of the table's work and memory.
    pub fn limits(&self) -> TableLimits {
        self.limits
    }

    /// The store that holds the records.
    pub fn store(&self) -> &S {
        self.content.replica().store()
    }

    /// Number of keys that hold a value. An expired value counts until a sweep removes it.
    pub fn len(&self) -> usize {
        self.content.replica().keys()
    }

    /// Returns true if no key holds a value.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The values of `key` that readers see at `now`, the newest last.
    pub fn visible(&self, key: &[u8], now: Millis) -> Vec<Entry> {
        self.content.replica().visible(key, now)
    }

    /// Returns the total size of the values that a write of `key` replaces: all siblings, expired
    /// ones included. A hidden value stays, so it does not count. `None` if there is no such value.
    pub fn replaced_bytes(&self, key: &[u8]) -> Option<usize> {
        let replica = self.content.replica();
        let mut total = None;
        self.store().entries(key, &mut |entry| {
            if let Some(value) = entry.value.filter(|_| !replica.hides_from_writers(&entry)) {
                *total.get_or_insert(0) += value.len();
            }
        });
        total
    }

    /// Sequence number of the last write of this process.
    pub fn last_written(&self) -> u64 {
        self.content.replica().last_written()
    }

    /// The highest stamp given out or observed.
    pub fn last_timestamp(&self) -> Timestamp {
        self.content.replica().last_timestamp()
    }

    /// Number of times that a sync has advanced `seen`. A sync does not bring the writes that were
    /// replaced or deleted before it.
    pub fn claims(&self) -> u64 {
        self.content.replica().claims()
    }

    /// Number of times that a sync may have left out a write, because a later one had replaced it.
    pub fn skips(&self) -> u64 {
        self.content.replica().skips()
    }

    /// The causal context: `seen`, live dots and dots removed ahead, by origin.
    pub fn origins(&self) -> &Origins {
        self.content.replica().origins()
    }

    /// Returns false if no value has an expiry of its own.
    pub fn may_have_expiries(&self) -> bool {
        self.content.replica().needs_sweep()
    }

    /// The dots of expired records that were freed, and that may return (rule 18).
    pub fn reclaimed(&self) -> &ReclaimedDots {
        self.content.replica().reclaimed()
    }

    /// The items that this process has given up for their budgets, although a member may need them.
    pub fn overruns(&self) -> Overruns {
        self.overruns
    }

    /// Counts `items` that did not fit `budget`, and that another node may have needed.
    pub fn note_overrun(&mut self, budget: Budget, items: u64) {
        self.overruns.add(budget, items);
    }

    /// The version vector `seen`, which covers the events that were taken in without a gap.
    pub fn seen(&self) -> VersionVector {
        self.origins().seen_vector()
    }

    /// The sequence number up to which the events of `origin` were taken in without a gap.
    pub fn seen_of(&self, origin: Incarnation) -> u64 {
        self.origins().seen(origin)
    }

    /// Returns true if records, their owners or `seen` changed since the last call.
    pub fn take_dirty(&mut self) -> bool {
        self.content.replica_mut().take_dirty()
    }

    /// Returns the components of `seen` that moved since the last call, to be reported.
    pub fn take_news(&mut self) -> VersionVector {
        self.content.replica_mut().take_news()
    }

    /// A checksum of the live values, with key, value and expiry of each. Equal `seen` and equal
    /// fingerprint mean equal tables.
    pub fn fingerprint(&self) -> u64 {
        self.origins().fingerprint()
    }

    /// Number of deletes that are remembered because they are not stable yet.
    pub fn tombstones(&self) -> usize {
        self.content.replica().tombstones().len()
    }

    /// Number of expired values that this process has removed.
    pub fn expired(&self) -> u64 {
        self.content.replica().expired()
    }

    /// Number of live records that are hidden because their owner is down.
    pub fn hidden(&self) -> u64 {
        self.content.replica().hidden()
    }

    /// Returns the number of records whose owner is not in `up`: those that the table would hide
    /// if it had `owner_down=hide`.
    pub fn records_of_absent_owners(&self, up: &BTreeSet<Incarnation>) -> u64 {
        self.content.replica().records_of_absent_owners(up)
    }

    /// The owner of a copy of `entry`, when the value is written again unchanged: its present
    /// owner, if that owner's records are visible. `None` stands for this process.
    pub fn owner_of_copy(&self, entry: &Entry) -> Option<Incarnation> {
        self.content.replica().owner_of_copy(entry)
    }

    /// Starts recording changes for watchers, as many as [`TableLimits::feed_bytes`] allows. Returns the
    /// number of the latest change.
    ///
    /// [`TableLimits::feed_bytes`]: crate::table::TableLimits::feed_bytes
    pub fn watch(&mut self) -> u64 {
        self.content.watch()
    }

    /// Returns at most `limit` changes after `number`, the oldest first.
    ///
    /// # Errors
    ///
    /// If those changes are no longer kept. The watcher must then call [`Table::watch`] again, and
    /// start from the table's current content.
    pub fn changes_since(&self, number: u64, limit: usize) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        self.content.feed().since(number, limit)
    }

    /// Keeps the changes after the number `read` for a watcher that needs no values, until it has
    /// read them. Changes that no longer fit into the feed pass through `shrink`, which must be the
    /// same for all readers. Call [`Table::watch`] first.
    pub fn add_backlog_reader(&mut self, read: u64, shrink: ShrinkChange) -> BacklogReader {
        self.content.feed_mut().add_backlog_reader(read, shrink)
    }

    /// Frees the changes that were kept for `reader`.
    pub fn remove_backlog_reader(&mut self, reader: BacklogReader) {
        self.content.feed_mut().remove_backlog_reader(reader);
    }

    /// Does the same as [`Table::changes_since`] for `reader`, which has read up to `number`.
    ///
    /// # Errors
    ///
    /// If the reader is behind by more than 16 times [`feed_bytes`](crate::table::TableLimits::feed_bytes) of
    /// shrunk changes, not counting the largest step between two calls of [`Table::take_changed`].
    pub fn changes_with_backlog(
        &mut self,
        reader: BacklogReader,
        number: u64,
        limit: usize,
    ) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        self.content.feed_mut().since_with_backlog(reader, number, limit)
    }

    /// Frees the memory of old changes, once every watcher has received the changes up to the
    /// number `delivered`. The newest 64 KiB of changes stay, and so do all after `delivered`.
    pub fn trim_changes(&mut self, delivered: u64) {
        self.content.feed_mut().trim(delivered);
        // The delta of a watched table has copies of the values of the last key that changed.
        self.content.replica_mut().delta_mut().clear();
    }

    /// Returns true if there were changes since the last call.
    pub fn take_changed(&mut self) -> bool {
        self.content.feed_mut().take_changed()
    }

    /// Returns true if changes of records whose owners went up or down are still to be published.
    pub fn has_visibility_changes(&self) -> bool {
        self.content.feed().has_visibility_changes() || self.content.replica().has_unsettled_keys()
    }
    /// Hides the records of all owners that are not in `up`, in a table with `owner_down=hide`.
    /// `None` hides none. Hidden records stay in the table, and show again as soon as their owner
    /// returns.
    pub fn set_owners(&mut self, up: Option<BTreeSet<Incarnation>>) {
        self.content.set_owners(up);
    }

    /// Marks `owner` as superseded: the next sweeps remove its records, and new ones are refused.
    /// Records that the owner had replaced do not come back.
    pub fn supersede(&mut self, owner: Incarnation) {
        self.content.replica_mut().supersede(owner);
    }
}

// MERGED: Conflicts of a table, and the outcomes that end them (rule 8).

impl<S: Store> Table<S> {
    /// The conflict ledger: events that merges discarded, or could not decide.
    pub fn conflict_log(&self) -> &ConflictLog {
        self.content.conflicts().conflict_log()
    }

    /// Records in the ledger a value that was deleted because another key hid it from readers.
    pub fn note_hidden(&mut self, now: Millis, key: &[u8], lost: Entry) {
        let discarded = Discarded { kept: None, lost: Vec::from([lost]), by_resolution: true };
        self.content.note_discarded(now, key, discarded);
    }

    /// Returns true if a key holds more than one value.
    pub fn has_siblings(&self) -> bool {
        self.sibling_keys() > 0
    }

    /// Number of keys that hold more than one value.
    pub fn sibling_keys(&self) -> usize {
        self.content.conflicts().siblings().len()
    }

    /// Returns a copy of all keys that hold more than one value.
    pub fn keys_with_siblings(&self) -> Vec<Box<[u8]>> {
        self.content.conflicts().siblings().keys()
    }

    /// Number of keys that wait for a decision.
    pub fn alarms(&self) -> usize {
        self.content.conflicts().siblings().alarms()
    }

    /// At most `limit` keys that wait for a decision, starting at the key `from`.
    pub fn unresolved(&self, from: &[u8], limit: usize) -> Vec<Unresolved> {
        self.content.conflicts().siblings().unresolved(from, limit)
    }

    /// Returns the alarm of `key`, if the key waits for a decision.
    pub fn unresolved_key(&self, key: &[u8]) -> Option<Unresolved> {
        self.content.conflicts().siblings().unresolved_key(key)
    }

    /// Returns the next keys that can be resolved: their siblings are all stable, not yet outcomes,
    /// and raise no alarm. Examines at most `limit` keys, and fewer if their values are large.
    pub fn resolvable(&mut self, now: Millis, limit: usize) -> Vec<ResolvableKey> {
        if self.paused {
            return Vec::new();
        }
        let mut stable = BTreeMap::new();
        let stability = &self.stability;
        self.content.resolvable(
            |replica, Dot { origin, seq }| {
                seq <= *stable.entry(origin).or_insert_with(|| stability.stable(origin, replica))
            },
            now,
            limit,
        )
    }

    /// Raises an alarm, because the policy leaves the siblings of a key to a person. Returns false
    /// if the key does not hold these siblings any more.
    pub fn alarm(&mut self, resolvable: &ResolvableKey, now: Millis, cause: &str) -> bool {
        self.content.alarm(resolvable, now, cause)
    }

    /// Ends all alarms, because the policy has got its function. Their keys are judged again.
    pub fn end_alarms(&mut self) {
        self.content.end_alarms();
    }

    /// The outcome that keeps `sibling`. The sibling is normally not rewritten: a concurrent delete
    /// would miss the new write, and the value would come back.
    pub fn keeping<'e>(&self, sibling: &'e Entry) -> Resolution<'e> {
        match &sibling.value {
            // A table that was once last-writer-wins still keeps tombstones. The tombstone for the
            // other siblings could remove the chosen one too, so the chosen one is renewed.
            Some(value)
                if self.content.replica().remembers_deletes_of(sibling.meta.config_version) =>
            {
                Resolution::Amend { value, sibling }
            }
            _ => Resolution::Keep(sibling),
        }
    }

    /// Writes an outcome that replaces the siblings, if the key still holds exactly those siblings.
    /// The op must be sent to every attached peer, like that of any write.
    pub fn resolve(
        &mut self,
        now: Millis,
        resolvable: &ResolvableKey,
        resolved: Resolution<'_>,
    ) -> Option<LocalWrite<'_>> {
        if self.paused {
            return None;
        }
        // A cleared sibling must not be chosen over one that stays.
        self.content.free(&resolvable.key);
        // The policy ran without the lock. If the key has changed meanwhile, the outcome is
        // dropped.
        if self.visible(&resolvable.key, now) != resolvable.siblings {
            return None;
        }
        let all = resolvable.siblings.iter().map(|entry| entry.dot);
        let dots: Vec<Dot> =
            all.filter(|dot| !matches!(resolved, Resolution::Keep(it) if it.dot == *dot)).collect();
        let (value, _) = resolved.value();
        // An outcome that equals a sibling keeps that sibling's owner.
        let chosen = resolvable.siblings.iter().rev();
        let chosen =
            chosen.filter(|_| value.is_some()).find(|entry| entry.value.as_deref() == value);
        let owner = chosen.and_then(|entry| self.owner_of_copy(entry));
        Some(self.content.write_resolution(now, &resolvable.key, dots, resolved, owner))
    }

    /// Deletes the next renewals of a value that another node deleted concurrently (rule 9), and
    /// returns their key. Call this after ops and sync messages, until it returns `None`. The op
    /// must be sent to every attached peer, like that of any write.
    pub fn delete_stale_ttl_updates(&mut self, now: Millis) -> Option<(Box<[u8]>, LocalWrite<'_>)> {
        if self.paused { None } else { self.content.delete_stale_ttl_updates(now) }
    }

    /// Notes if the table is held apart from any peer. No renewal is overtaken meanwhile.
    pub fn set_merge_blocked(&mut self, is_merge_blocked: bool) {
        self.content.recent_deletes_mut().set_merge_blocked(is_merge_blocked);
    }

    /// Rewrites the value of `key`, to override another island's writes `exclusive` or its delete.
    /// Also returns the entry that was rewritten, or `None` if a delete was written.
    pub fn override_writes(
        &mut self,
        now: Millis,
        key: &[u8],
        exclusive: &[Dot],
    ) -> Option<(LocalWrite<'_>, Option<Entry>)> {
        self.syncs.override_writes(&mut self.content, now, key, exclusive)
    }
}
