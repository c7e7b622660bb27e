//! The content of a table: its replica, and all state that must change together with the replica.
//!
//! A change of a record affects more than the store. Suppose that an op of node B overwrites `x`.
//! Watchers need an event, a discarded concurrent value must go to the conflict log, and the
//! request that the op executed must be remembered. Local writes, ops, syncs and expiry all make
//! such changes, and any of them could forget one of these steps.
//!
//! So every change goes through [`TableContent`]. Its methods have the same shape:
//!
//! 1. Publish what watchers must get *before* the change, such as the expiry of the old value or
//!    the end of its lease.
//! 2. Change the [`Replica`], which describes the change in a delta.
//! 3. Pass the delta to the conflict tracking and the change feed (`follow`).
//!
//! Several methods *reclaim* a record: they free it locally because it has expired, without
//! deleting it for other nodes. `replica/reclaiming.rs` explains that for collections, and
//! `replica/leases.rs` for client leases.
//!
//! Other terms in this file:
//!
//! - To *publish* a change is to append it to the feed.
//! - A client lease has two internal records: its *grant* creates the lease, and its *term* says
//!   when the lease ends. These two and the client's records are the lease's *entries*.
//! - When a lease ends or becomes live again, watchers need an event for each of its keys. These
//!   events are published in short steps, and a key is *settled* once its event is published.
//! - To *offer* a sync is to ask the peers to sync from this node.
//!
//! Invariant: no record changes without step 3, unless the method has checked that neither siblings
//! nor watchers are involved.

pub(crate) mod conflict;
pub(crate) mod executed;
pub(crate) mod recent_deletes;

use crate::causality::{Dot, VersionVector};
use crate::client_lease::LeaseId;
use crate::config::{ConfigHistory, TableConfig};
use crate::entry::{Change, EntryRef, WriteMeta};
use crate::feed::Feed;
use crate::id::Incarnation;
use crate::message::{OpRef, SyncEnd};
use crate::replica::{
    Discarded, LeasePhase, LocalWrite, NeedsStaging, PrebuiltPages, Reclaimer, Replica, SweepCause,
    SweepScope,
};
use crate::request::{ExecutedRequest, MAX_REMEMBERED_PAYLOAD, RequestId};
use crate::store::{BatchKind, ChunkPage, PageRecords, RecordKey, Store, WalkCursor};
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::sync::Arc;
use alloc::vec::Vec;
use conflict::{Conflicts, Resolution, ResolvableKey};
use executed::ExecutedRequests;
use recent_deletes::{RecentDeletes, StaleTtlUpdates};
use xxhash_rust::xxh3::xxh3_64;

/// When a write ends a client lease, watchers need an event for each key of the lease. The write
/// publishes the events for this many keys at once, and later steps publish the rest. So for a
/// small lease, all events are in the feed before `REVOKE` replies.
const INLINE_KEYS: usize = 16;

/// When a write ends a client lease, it publishes at most about this many bytes of events for the
/// lease's keys. Later steps publish the rest.
const INLINE_BYTES: usize = 32 << 10;

/// The replica of a table, together with the state that must be updated whenever a record changes,
/// such as the conflict log and the feed.
pub struct TableContent<S> {
    replica: Replica<S>,
    conflicts: Conflicts,
    feed: Feed,
    recent_deletes: RecentDeletes,
    executed: ExecutedRequests,
    /// The keys that other nodes have recently written, for checking `WATCH`. `None` unless this
    /// node leads an ordered table.
    remote_writes: Option<RemoteWrites>,
    restore_syncs: RestoreSyncs,
}

/// The syncs that are due because nodes disagree about a reclaimed record: one node has freed it as
/// expired, while another node may have extended its TTL (rule "Expired collections").
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum RestoreSyncs {
    /// No sync is due.
    #[default]
    Nothing,
    /// This node has a record that its peers may have freed, so it *offers* a sync: it asks the
    /// peers to sync from this node.
    Offer,
    /// This node asks its peers to sync from it, and also syncs from them, because it cannot tell
    /// alone whether the record has expired. For example, a peer's op has reclaimed a record that
    /// this node keeps, or this node has marked a dot as reclaimed without ever having its version.
    OfferAndRequest,
}

impl<S: Store> TableContent<S> {
    /// Creates the content of an empty table.
    pub fn new(replica: Replica<S>, conflicts: Conflicts, feed: Feed) -> TableContent<S> {
        let recent_deletes = RecentDeletes::default();
        let executed = ExecutedRequests::default();
        TableContent {
            replica,
            conflicts,
            feed,
            recent_deletes,
            executed,
            remote_writes: None,
            restore_syncs: RestoreSyncs::Nothing,
        }
    }

    pub fn replica(&self) -> &Replica<S> {
        &self.replica
    }

    /// Mutable access to the replica, only for calls that change no record, such as setting the
    /// time, beginning a batch or advancing `seen`.
    pub fn replica_mut(&mut self) -> &mut Replica<S> {
        &mut self.replica
    }

    pub fn conflicts(&self) -> &Conflicts {
        &self.conflicts
    }

    pub fn feed(&self) -> &Feed {
        &self.feed
    }

    pub fn feed_mut(&mut self) -> &mut Feed {
        &mut self.feed
    }

    /// Forgets the recent deletes that every node has. They were remembered only to recognise
    /// concurrent TTL updates of the deleted values. `stable` returns the sequence number up to
    /// which the dots of an origin are stable.
    pub fn forget_stable(&mut self, stable: impl Fn(Incarnation, &Replica<S>) -> u64) {
        self.recent_deletes.forget_stable(|origin| stable(origin, &self.replica));
    }

    pub fn recent_deletes(&self) -> &RecentDeletes {
        &self.recent_deletes
    }

    pub fn recent_deletes_mut(&mut self) -> &mut RecentDeletes {
        &mut self.recent_deletes
    }

    pub fn executed(&self) -> &ExecutedRequests {
        &self.executed
    }

    pub fn executed_mut(&mut self) -> &mut ExecutedRequests {
        &mut self.executed
    }

    /// The keys that other nodes have recently written, which a leader needs for checking `WATCH`.
    /// `None` unless [`TableContent::track_remote_writes`] has turned the tracking on.
    pub fn remote_writes(&self) -> Option<&RemoteWrites> {
        self.remote_writes.as_ref()
    }

    /// Starts tracking the keys that other nodes write if `notes` is true, and stops otherwise. A
    /// leader needs these keys for checking `WATCH`.
    pub fn track_remote_writes(&mut self, notes: bool) {
        let begin = || {
            let mut before = self.replica.origins().seen_vector();
            before.join(&self.replica.high_water_mark_beyond_seen());
            RemoteWrites::after(before)
        };
        self.remote_writes = notes.then(|| self.remote_writes.take().unwrap_or_else(begin));
    }

    #[inline]
    fn note_remote_write(&mut self, key: &[u8], entry: &EntryRef<'_>) {
        if let (Some(remote_writes), Some(value)) = (&mut self.remote_writes, entry.value)
            && let Some(key) = self.replica.store().key_gaining_from(key, value)
        {
            remote_writes.note(key, entry.dot);
        }
    }

    /// Starts recording changes for watchers. Returns the number of the latest change.
    pub fn watch(&mut self) -> u64 {
        self.feed.watch(&mut self.replica)
    }

    /// Adds a delete to the feed for values that have expired, so that watchers learn of them on
    /// time. Returns true if more are due. [`Feed::publish_expiries`] explains `bracket`.
    pub fn publish_expiries(&mut self, bracket: &'static [u8]) -> bool {
        self.feed.publish_expiries(bracket, &self.replica)
    }

    /// Call this before a write of `key` at `time`. If the write replaces a collection that has
    /// expired, this publishes that expiry, so that watchers get the expiry before the write.
    #[inline]
    pub fn publish_expiry_of(&mut self, key: &[u8], time: Millis) {
        if self.feed.publishes_expiries()
            && let Some(ttl_record) = self.replica.store().ttl_record_replaced_by(key)
        {
            self.note_expiry(&ttl_record, time);
        }
    }

    /// Does one step of telling watchers of the records that disappeared or reappeared, because
    /// their owner went down or came back. See [`Feed::publish_owner_changes`].
    pub fn publish_owner_changes(&mut self, limit: usize) -> bool {
        self.feed.publish_owner_changes(&self.replica, limit)
    }

    /// Hides the records of all owners that are not `up`. See [`Replica::set_owners`].
    pub fn set_owners(&mut self, up: Option<BTreeSet<Incarnation>>) {
        let toggled = self.replica.set_owners(up);
        // If an owner has come back, this node may have reclaimed its records while it was down.
        // Request the sync that restores them, because no new link may come up to trigger that
        // sync.
        if !self.replica.reclaimed().is_empty() && toggled.iter().any(|it| !self.replica.hides(*it))
        {
            self.request_reclaimed();
        }
        self.feed.on_owners(toggled);
    }

    /// Returns the next keys whose siblings can be resolved. See [`Conflicts::resolvable`].
    pub fn resolvable(
        &mut self,
        is_stable: impl FnMut(&Replica<S>, Dot) -> bool,
        now: Millis,
        limit: usize,
    ) -> Vec<ResolvableKey> {
        self.conflicts.resolvable(&self.replica, is_stable, now, limit)
    }

    /// Reports a key's conflict as unresolved. See [`Conflicts::alarm`].
    pub fn alarm(&mut self, resolvable: &ResolvableKey, now: Millis, cause: &str) -> bool {
        self.conflicts.alarm(&self.replica, resolvable, now, cause)
    }

    /// Makes the policy try again on all conflicts that it has left to a person. See
    /// [`Conflicts::end_alarms`].
    pub fn end_alarms(&mut self) {
        self.conflicts.end_alarms(self.replica.time());
    }

    /// Adds `discarded` to the conflict log: versions of `key` that were overridden because the
    /// other side of a partition was chosen as the winner.
    pub fn note_discarded(&mut self, now: Millis, key: &[u8], discarded: Discarded) {
        self.replica.set_time(now);
        self.conflicts.note_discarded(key, discarded, now);
    }

    /// Switches to `config` after the table was altered. Siblings that lose under the new policy
    /// stay until [`TableContent::reapply_policy`].
    pub fn adopt(&mut self, config: &TableConfig, history: ConfigHistory) {
        self.replica.adopt(config, history);
        self.conflicts.adopt(config, self.replica.time());
    }

    /// Removes the siblings that lose under the current policy.
    pub fn reapply_policy(&mut self) {
        for key in self.conflicts.siblings().keys() {
            self.settle_before_change(&key);
            self.replica.reapply_policy(&key);
            self.follow(&key);
        }
    }

    /// Publishes a change for each key that has siblings. Call this after the policy was altered,
    /// because the new policy may choose another sibling for readers.
    pub fn publish_siblings(&mut self) {
        self.feed.on_new_policy(&self.conflicts.siblings().keys(), &self.replica);
    }

    /// Writes `record` (rule "Local writes"). See [`Replica::write`].
    #[inline]
    pub fn write(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'_>,
    ) -> Result<Option<LocalWrite<'_>>, NeedsStaging> {
        match self.replica.is_direct() {
            true => self.write_pending(now, record, change).map(|()| None),
            false => Ok(self.write_at_once(now, record, change)),
        }
    }

    /// Writes `record` in a direct transaction. The table has neither watchers nor leases then, so
    /// only the replica changes before the commit.
    #[inline(never)]
    fn write_pending(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'_>,
    ) -> Result<(), NeedsStaging> {
        debug_assert!(!self.replica.has_unsettled_keys() && !self.feed.publishes_expiries());
        match change {
            // These changes begin by freeing other versions, which cannot be undone.
            Change::Reclaim { .. } => Err(NeedsStaging),
            Change::UpdateTtl { .. } if !self.replica.cleared(record.encoded).is_empty() => {
                Err(NeedsStaging)
            }
            _ => self.replica.write_pending(now, record, change),
        }
    }

    /// Writes `record` outside of a direct transaction. The live dots, the conflict log and the
    /// feed are updated at once, and not at a later commit.
    #[inline(never)]
    fn write_at_once(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'_>,
    ) -> Option<LocalWrite<'_>> {
        let key = record.encoded;
        match change {
            Change::Reclaim { deadline } => self.prepare_reclaim(key, deadline),
            // A TTL update applies to the key's newest stored value. That must not be a value which
            // a range tombstone has already deleted, so free such values first.
            Change::UpdateTtl { .. } if self.replica.cleared(key).is_empty() => {}
            Change::UpdateTtl { .. } => self.free(key),
            Change::Put { .. }
            | Change::Delete
            | Change::DeleteOwned { .. }
            | Change::WeakDelete => {}
        }
        self.replica.begin_change(now);
        self.settle_before_change(key);
        self.publish_expiry_of(key, now);
        self.feed.before_change(key, now, &self.replica);
        let version = self.replica.write(now, record, change);
        if let Some(version) = &version {
            self.follow_version(key, version);
        }
        self.replica.end_change();
        version.map(|version| self.replica.written(&version))
    }

    /// See [`Replica::write_pages`]. No other state has to be updated: the replica refuses pages if
    /// the table has watchers or leases, and new records have no siblings.
    pub fn write_pages<'r>(
        &mut self,
        now: Millis,
        built: (PrebuiltPages, Incarnation),
        records: impl Iterator<Item = (&'r [u8], &'r [u8])>,
        wrote: impl FnMut(&OpRef<'_>),
    ) -> usize {
        self.replica.write_pages(now, built, records, wrote)
    }

    /// Commits the current batch, so that readers see its changes. If the batch was a direct
    /// transaction, this also updates the live dots for its writes, and passes their ops to
    /// `wrote`.
    #[inline]
    pub fn commit(&mut self, mut wrote: impl FnMut(&OpRef<'_>)) {
        let TableContent { replica, recent_deletes, .. } = self;
        replica.commit();
        // A direct transaction never touches siblings, and its table has no watchers or leases. So
        // neither the conflict log nor the feed needs an update, only `recent_deletes`.
        replica.count_pending(|replica, op| {
            recent_deletes.on_version(op.key, &op.entry, replica);
            wrote(op);
        });
    }

    /// Runs `change`, which changes about `records` records, so that readers see all of its changes
    /// at once.
    pub(crate) fn in_one_step(&mut self, records: usize, change: impl FnOnce(&mut Self)) {
        if records <= 1 || self.replica.is_in_batch() {
            return change(self);
        }
        self.replica.begin(BatchKind::Short);
        change(self);
        self.replica.commit();
    }

    /// Remembers that the write `dot` executed the request `id`, with the reply `payload`, so that
    /// the request is not executed again. The sender of the request has all its replies below the
    /// number `floor`.
    pub fn executed_by(
        &mut self,
        dot: Dot,
        (id, floor): (RequestId, u64),
        payload: Option<Arc<[u8]>>,
    ) {
        let is_payload_lost =
            payload.as_ref().is_some_and(|payload| payload.len() > MAX_REMEMBERED_PAYLOAD);
        let payload = payload.filter(|_| !is_payload_lost);
        self.executed.learn(ExecutedRequest {
            id,
            floor,
            dot,
            payload,
            is_payload_lost,
            old: false,
        });
    }

    /// Applies the op of a peer (rule "Applying ops"). Unlike a sync, an op names exactly the
    /// versions that its writer had seen.
    #[inline]
    pub fn merge_op(&mut self, op: &OpRef<'_>) {
        // Remember the request that the op executed, even if a later write has already overwritten
        // the op's value.
        self.executed.on_op(op);
        if let (None, Some(deadline)) = (op.entry.value, op.entry.expires)
            && self.replica.reclaims()
        {
            let time = self.replica.expiry_time().max(deadline);
            return op
                .replaces
                .iter()
                .for_each(|it| self.reclaim(op.key, *it, time, Reclaimer::Unknown));
        }
        let written = self.replica.time_proved_by(op);
        self.replica.begin_change(written);
        self.settle_before_change(op.key);
        self.publish_expiry_of(op.key, written);
        self.feed.before_change(op.key, self.replica.change_time(), &self.replica);
        self.note_remote_write(op.key, &op.entry);
        self.conflicts.on_op(op, &self.replica);
        self.merge_version(op.key, op.replaces, op.entry, true);
        self.replica.end_change();
        // The writer of a delete has dropped the elements itself, so the other nodes learn of that
        // anyway. Without this exception, each eviction of a rescued key would cause syncs.
        let is_delete = op.entry.value.is_none();
        let syncs = if is_delete { RestoreSyncs::Nothing } else { RestoreSyncs::OfferAndRequest };
        self.reclaim_orphans(op.key, syncs);
    }

    /// Merges the version `new`, which an op or a sync has brought, and removes the versions
    /// `replaces`. `exact` is true for an op, which names exactly the versions that its writer had
    /// seen.
    #[inline]
    fn merge_version(&mut self, key: &[u8], replaces: &[Dot], new: EntryRef<'_>, exact: bool) {
        let late_lease = self.replica.lease_of_late_grant(key, &new);
        self.replica.merge(key, replaces, Some(new), exact);
        match late_lease.filter(|_| self.replica.origins().is_live(new.dot)) {
            Some(id) => self.reclaim_late_grant(id, key, new.dot),
            None => self.follow_version(key, &new),
        }
    }

    /// Removes the versions `dots` from `key`, and adds `new`. This is for syncs and garbage
    /// collection, where it is unknown whether the writer of `new` had seen those versions.
    pub fn merge(&mut self, key: &[u8], dots: &[Dot], new: Option<EntryRef<'_>>) {
        // The range tombstone `key` is about to go. Free the elements that it hides first, or they
        // would reappear.
        if !dots.is_empty() && self.replica.range_tombstones().contains(key) {
            while self.free_next() {}
        }
        self.settle_before_change(key);
        self.feed.before_change(key, self.replica.expiry_time(), &self.replica);
        let Some(entry) = new else {
            self.replica.merge(key, dots, None, false);
            return self.follow(key);
        };
        self.replica.note_unproved_expiry(key, &entry);
        self.note_remote_write(key, &entry);
        self.merge_version(key, dots, entry, false);
    }

    /// Merges `page`, a ready-made block of the elements `records`, by inserting it into the store
    /// as it is. Returns false, and changes nothing, if the records must be merged one by one.
    pub fn adopt_page(&mut self, page: &ChunkPage, records: &PageRecords) -> bool {
        // Watchers need the values before and after each change, so their tables merge record by
        // record.
        let is_followed = self.replica.delta().is_recording() || self.replica.has_unsettled_keys();
        if is_followed || !self.replica.adopt_page(page, records) {
            return false;
        }
        for (key, entry) in records.iter() {
            self.note_remote_write(key, &entry);
            self.recent_deletes.on_version(key, &entry, &self.replica);
        }
        true
    }

    /// Called when this node learns that another node, `by`, has reclaimed the version `dot` of
    /// `key`. This node reclaims the version too, unless it has a reason to keep the version at
    /// `time`, such as an extended TTL. In that case it schedules a sync that gives the version
    /// back.
    pub fn reclaim(&mut self, key: &[u8], dot: Dot, time: Millis, by: Reclaimer<'_>) {
        if let Some(id) = self.replica.lease_of_version(key, dot) {
            return self.follow_lease_reclaim(id, key, dot);
        }
        self.settle_before_change(key);
        self.prepare_reclaim(key, time);
        let keeps = self.replica.keeps_stored(key, dot, time, by);
        if keeps == Some(true) {
            self.replica.note_rescued(dot);
        }
        match keeps {
            Some(true) if matches!(by, Reclaimer::Unknown) => {
                self.schedule_restore_syncs(RestoreSyncs::OfferAndRequest)
            }
            Some(true) => self.schedule_restore_syncs(RestoreSyncs::Offer),
            None if self.replica.origins().refuses(dot) => {}
            Some(false) | None => {
                self.replica.reclaim(key, dot);
                self.follow(key);
                if keeps.is_none() {
                    self.schedule_restore_syncs(RestoreSyncs::OfferAndRequest);
                }
            }
        }
    }

    /// Call this after another node's change has removed versions of `record`. If that has removed
    /// the last TTL record of a collection, reclaims the elements that this node had only kept or
    /// restored because of a TTL record, and schedules `syncs` (see `replica/reclaiming.rs`).
    #[inline]
    pub(crate) fn reclaim_orphans(&mut self, record: &[u8], syncs: RestoreSyncs) {
        if !self.replica.may_leave_orphans(record) {
            return;
        }
        let orphans = self.replica.orphans(record);
        let time = self.replica.time();
        self.in_one_step(orphans.len(), |content| {
            for (element, dot) in &orphans {
                content.reclaim(element, *dot, time, Reclaimer::ThisNode);
                content.schedule_restore_syncs(syncs);
            }
        });
    }

    /// Reclaims the value `dot` of `key`, which readers do not see because the process that owns it
    /// is down.
    pub fn reclaim_hidden(&mut self, key: &[u8], dot: Dot) {
        self.settle_before_change(key);
        self.replica.reclaim(key, dot);
        // The owner may only be cut off, and then still has the value. So keep the dot restorable
        // for longer than the usual minute.
        self.replica.reclaimed_mut().note_possibly_shared();
        self.follow(key);
    }

    /// Applies what the last message of a sync response says about removed and reclaimed dots. See
    /// [`Replica::adopt_removals`].
    pub fn adopt_removals(&mut self, seen: &VersionVector, end: &SyncEnd) {
        if self.replica.adopt_removals(seen, end) {
            self.schedule_restore_syncs(RestoreSyncs::OfferAndRequest);
        }
    }

    /// Call this before reclaiming the element `key`, whose collection has expired by `time`. It
    /// tells the store and the watchers of the collection's expiry, unless they know of it already.
    pub fn prepare_reclaim(&mut self, key: &[u8], time: Millis) {
        // First remove the versions that a range tombstone has deleted. If they were reclaimed
        // instead, a sync could restore them.
        self.free(key);
        if let Some(ttl_record) = self.replica.store().ttl_record_of(key) {
            self.note_expiry(&ttl_record, time);
        }
    }

    /// Notifies the store and the watchers if the collection of `ttl_record` has expired by `time`.
    pub fn note_expiry(&mut self, ttl_record: &[u8], time: Millis) {
        if self.replica.store_mut().note_expiry(ttl_record, time) {
            self.feed.on_expiry(ttl_record, &self.replica);
        }
    }

    /// Stores `entry` of `key` again, which this node had reclaimed and a sync has brought back.
    /// Does so only if the entry has not expired by what this node now knows (see
    /// [`Replica::keeps`]). Returns true if the entry was restored.
    pub fn restore(&mut self, key: &[u8], entry: EntryRef<'_>) -> bool {
        // Always restore a TTL record. `Replica::keeps` accepts a TTL record only while elements of
        // its collection are stored, but a sync sends the TTL record before those elements. So
        // `keeps` would wrongly refuse the record.
        let is_ttl_record = self.replica.store().may_hide_others(key);
        let time = self.replica.time();
        let is_alive = is_ttl_record || self.replica.keeps(key, &entry, time, Reclaimer::ThisNode);
        if is_alive {
            self.settle_before_change(key);
            self.replica.restore(key, entry);
            self.replica.note_rescued(entry.dot);
            self.follow_version(key, &entry);
            self.schedule_restore_syncs(RestoreSyncs::Offer);
        }
        is_alive
    }

    fn schedule_restore_syncs(&mut self, restore_syncs: RestoreSyncs) {
        self.restore_syncs = self.restore_syncs.max(restore_syncs);
        self.replica.mark_dirty();
    }

    /// Returns which syncs have become necessary since the last call, in order to restore reclaimed
    /// records.
    pub fn take_restore_syncs(&mut self) -> RestoreSyncs {
        core::mem::take(&mut self.restore_syncs)
    }

    /// Removes the versions of `key` that a range tombstone deletes (rule "Range tombstones").
    pub fn free(&mut self, key: &[u8]) {
        let dots = self.replica.cleared(key);
        if !dots.is_empty() {
            self.replica.merge(key, &dots, None, false);
            self.conflicts.on_change(key, &mut self.replica);
            self.feed.on_cleared(key, &self.replica);
        }
    }

    /// A range tombstone deletes its elements at once, but they stay in memory until they are freed
    /// one by one. This frees the next such record. Returns false if there is none.
    pub fn free_next(&mut self) -> bool {
        self.replica.store_mut().take_cleared().inspect(|key| self.free(key)).is_some()
    }

    /// Removes the value `dot` of `key`, which has expired.
    pub fn expire(&mut self, key: &[u8], dot: Dot) {
        self.settle_before_change(key);
        self.feed.before_change(key, self.replica.time(), &self.replica);
        self.replica.expire(key, dot);
        self.follow(key);
    }

    /// Does one step of a *sweep*, a scan of the table, beginning at `from`. It removes expired
    /// values, and the records of owners that a newer process with the same name has replaced.
    /// Returns the start of the next step (`None` at the end of the store), and the number of
    /// records examined.
    pub fn sweep(
        &mut self,
        from: &WalkCursor,
        time: Millis,
        max_drift: u64,
        which: SweepScope,
    ) -> (Option<WalkCursor>, usize) {
        let swept = self.replica.sweep(from, time, max_drift, which);
        for (key, dot, end) in &swept.found {
            match end {
                SweepCause::Expired => self.expire(key, *dot),
                SweepCause::Purged => self.merge(key, &[*dot], None),
            }
        }
        self.replica.forget_purged();
        (swept.next, swept.examined)
    }

    /// Replaces damaged content of a version. See [`Replica::repair`].
    pub fn repair(&mut self, key: &[u8], theirs: EntryRef<'_>) {
        self.settle_before_change(key);
        self.replica.repair(key, theirs);
        self.follow(key);
    }

    /// Writes a conflict resolution that replaces the versions `dots`. These are siblings of `key`,
    /// or writes of the losing side of a partition.
    pub fn write_resolution(
        &mut self,
        now: Millis,
        key: &[u8],
        dots: Vec<Dot>,
        resolved: Resolution<'_>,
        owner: Option<Incarnation>,
    ) -> LocalWrite<'_> {
        let (value, expires) = resolved.value();
        let (config_version, original) = match resolved {
            Resolution::Amend { sibling, .. } => {
                (sibling.meta.config_version, Some(sibling.as_ref().original()))
            }
            // This write is a delete of the other siblings. Give it the kept sibling's config
            // version (the number of table alterations that its writer knew). If the table was
            // altered to `last_writer_wins` since, a delete under the current config would leave a
            // tombstone, which would remove the kept sibling too.
            Resolution::Keep(sibling) => (sibling.meta.config_version, None),
            Resolution::Value { .. } | Resolution::Delete => (self.replica.config_version(), None),
        };
        let meta = WriteMeta { config_version, owner, original, ..WriteMeta::default() };
        self.settle_before_change(key);
        let version = self.replica.write_resolution(now, key, dots, value, expires, meta);
        self.follow(key);
        self.replica.written(&version)
    }

    /// Finds the next key with TTL updates whose value was deleted concurrently, and deletes those
    /// updates (see `recent_deletes.rs`). Returns the key and the delete.
    pub fn delete_stale_ttl_updates(&mut self, now: Millis) -> Option<(Box<[u8]>, LocalWrite<'_>)> {
        let StaleTtlUpdates { key, original, config_version, dots } =
            self.recent_deletes.take_stale_ttl_updates(&self.replica)?;
        // Another node may have made a further TTL update of the same value. So this delete names
        // `original` too, and `recent_deletes` remembers it like any other delete.
        let meta = WriteMeta { config_version, original: Some(original), ..WriteMeta::default() };
        self.settle_before_change(&key);
        let version = self.replica.write_resolution(now, &key, dots, None, None, meta);
        self.follow_version(&key, &version);
        Some((key, self.replica.written(&version)))
    }

    /// Passes the replica's last change, which `version` caused, to the conflict tracking, the feed
    /// and the recent deletes.
    #[inline]
    fn follow_version(&mut self, key: &[u8], version: &EntryRef<'_>) {
        self.follow(key);
        self.recent_deletes.on_version(key, version, &self.replica);
    }

    /// Passes the replica's last change to the conflict tracking and the feed.
    #[inline]
    fn follow(&mut self, key: &[u8]) {
        self.conflicts.on_change(key, &mut self.replica);
        self.feed.on_change(key, &self.replica);
        if self.replica.has_changed_leases() {
            self.follow_leases();
        }
    }
}

/// Client leases: telling watchers when they end or return, and reclaiming and restoring their
/// records.
impl<S: Store> TableContent<S> {
    /// If a client lease of `key` has ended or become live again, and watchers do not know that
    /// yet, publishes the event for `key` now. Call this before every change of the key, so that
    /// watchers get the two events in the order in which readers saw them.
    #[inline]
    fn settle_before_change(&mut self, key: &[u8]) {
        if self.replica.has_unsettled_keys() {
            self.settle_key(key);
        }
    }

    /// *Settles* `key`: publishes the events for its client leases that have ended or become live
    /// again. Returns the size of the events in bytes.
    #[inline(never)]
    fn settle_key(&mut self, key: &[u8]) -> usize {
        let toggled = self.replica.settle_key(key);
        self.feed.on_toggled_leases(key, &toggled, &self.replica)
    }

    /// When a client lease ends or becomes live again, watchers need an event for each of its keys.
    /// This publishes the events for the next `max_keys` such keys of `lease`, or of any lease if
    /// `lease` is `None`. Stops early after `max_bytes` of events. Returns false if there was
    /// nothing to do.
    pub fn settle_keys(
        &mut self,
        lease: Option<LeaseId>,
        max_keys: usize,
        max_bytes: usize,
    ) -> bool {
        if !self.replica.has_unsettled_keys() {
            return false;
        }
        let mut bytes = 0;
        for _ in 0..max_keys {
            let Some(key) = self.replica.take_unsettled_key(lease) else { break };
            bytes += self.settle_key(&key);
            if bytes >= max_bytes {
                break;
            }
        }
        self.replica.show_hidden_keys();
        true
    }

    /// Recomputes the state of the client leases that the last change affected. For each lease that
    /// has ended or become live, publishes the events for its first [`INLINE_KEYS`] keys.
    #[inline(never)]
    fn follow_leases(&mut self) {
        for id in self.replica.refresh_leases() {
            self.settle_keys(Some(id), INLINE_KEYS, INLINE_BYTES);
        }
    }

    /// Reclaims the entry `dot` of `key`, which belongs to the lease `id`. `is_stable` is true if
    /// the caller knows that every node has the entry.
    pub fn reclaim_lease_entry(&mut self, id: LeaseId, key: &[u8], dot: Dot, is_stable: bool) {
        self.settle_before_change(key);
        self.replica.note_lease_reclaim(id, key, dot, is_stable);
        self.replica.reclaim(key, dot);
        self.follow(key);
    }

    /// Reclaims the version `dot`, a *grant* that has arrived too late, so that the lease `id` does
    /// not become live. The grant is the internal record that creates a lease.
    ///
    /// Suppose that node A grants a lease, and its op to node C is late. C gets the lease's record
    /// `ada` from node B, finds no grant, and reclaims `ada`. If C then accepted the grant, C would
    /// show the lease without `ada`. So C reclaims the grant too, and a sync restores the entire
    /// lease, the grant last.
    ///
    /// The same goes for a grant that a sync brings. If C still had `ada` when it requested the
    /// sync, the response leaves `ada` out, although C may have reclaimed `ada` since then.
    #[cold]
    fn reclaim_late_grant(&mut self, id: LeaseId, key: &[u8], dot: Dot) {
        self.reclaim_lease_entry(id, key, dot, false);
        // The lease may be live on other nodes, so keep the dot restorable for longer than the
        // usual minute.
        self.replica.reclaimed_mut().note_possibly_shared();
        self.request_reclaimed();
    }

    /// Called when a peer has reclaimed the version `dot` of `key`, which belongs to the client
    /// lease `id`. If the lease is live here, this node keeps the version, and asks its peers to
    /// sync it back. If this node is already freeing the lease, it reclaims the version too.
    fn follow_lease_reclaim(&mut self, id: LeaseId, key: &[u8], dot: Dot) {
        match self.replica.lease(id).map(|lease| lease.phase) {
            Some(LeasePhase::Live) => self.schedule_restore_syncs(RestoreSyncs::Offer),
            // The lease is not live here, but may still become live. Keep the version, but do not
            // ask the peers to sync from this node: two nodes in this state would ask each other
            // for ever. Unless a renewal arrives, this node soon frees the lease itself.
            Some(LeasePhase::TimedOut | LeasePhase::Incomplete) => {}
            _ => self.reclaim_lease_entry(id, key, dot, false),
        }
    }

    /// Puts back the reclaimed `entry` of `key`, unless its lease `id` is revoked.
    pub fn restore_lease_entry(&mut self, id: LeaseId, key: &[u8], entry: EntryRef<'_>) {
        if self.replica.is_lease_revoked(id) {
            return;
        }
        self.settle_before_change(key);
        self.replica.restore(key, entry);
        self.follow_version(key, &entry);
        // Other peers may have reclaimed the lease too, and this node may be the only one that can
        // give it back to them. So ask them to sync from this node.
        if self.replica.lease(id).is_some_and(|lease| lease.phase == LeasePhase::Live) {
            self.schedule_restore_syncs(RestoreSyncs::Offer);
        }
    }

    /// Schedules a sync with every peer, because one of them may have live records that this node
    /// has reclaimed.
    pub fn request_reclaimed(&mut self) {
        self.schedule_restore_syncs(RestoreSyncs::OfferAndRequest);
    }
}

/// The number of recent writes of other nodes that a leader remembers, in about 1 MiB. It should
/// exceed the number of writes by which a follower lags behind the leader. Otherwise that
/// follower's transactions with `WATCH` fail needlessly.
const MAX_REMOTE_WRITES: usize = 16_384;

/// The keys to which the latest ops and syncs from other nodes have added a value. The leader of an
/// ordered table uses them to check whether a key under `WATCH` has changed.
///
/// Suppose that a client of node B watches `k`, which is missing. Another site sets `k` and deletes
/// it again, and both writes reach leader A before B has seen them. `k` looks unchanged on A, but
/// the transaction must fail.
///
/// So for each recent write of another node, the leader remembers the key to which the write added
/// a value. A request says up to which dots its requester has checked the watched keys, and the
/// leader checks the later writes with [`RemoteWrites::leaves_unchanged`]. If the leader has
/// forgotten one of those writes, the keys count as changed.
#[derive(Debug)]
pub struct RemoteWrites {
    /// For each write, the hash of the key to which the write added a value.
    keys: BTreeMap<Dot, u64>,
    /// The dots of `keys`, in the order of their arrival.
    order: VecDeque<Dot>,
    /// The writes that may be missing from `keys`, because they are too old.
    forgotten: VersionVector,
}

impl RemoteWrites {
    /// Starts tracking. `before` are the writes that the table may have applied already, whose keys
    /// are therefore unknown.
    pub fn after(before: VersionVector) -> RemoteWrites {
        RemoteWrites { keys: BTreeMap::new(), order: VecDeque::new(), forgotten: before }
    }

    /// Records that the write `dot` has added a value to `key`.
    pub fn note(&mut self, key: &[u8], dot: Dot) {
        // No check can use a write that is older than a forgotten one. A large sync brings writes
        // in the order of their keys, so it soon has almost only such writes.
        if self.forgotten.covers(dot) {
            return;
        }
        if self.keys.insert(dot, xxh3_64(key)).is_none() {
            self.order.push_back(dot);
        }
        if self.order.len() > MAX_REMOTE_WRITES
            && let Some(oldest) = self.order.pop_front()
        {
            self.keys.remove(&oldest);
            self.forgotten.raise(oldest.origin, oldest.seq);
        }
    }

    /// Returns true if it is certain that the writes `after + 1..=last` of `origin` have added
    /// nothing to `keys`. A write that was overwritten before it arrived has added nothing.
    pub fn leaves_unchanged(
        &self,
        keys: &[&[u8]],
        origin: Incarnation,
        after: u64,
        last: u64,
    ) -> bool {
        debug_assert!(after < last, "there is a write");
        let hashes: BTreeSet<u64> = keys.iter().map(|key| xxh3_64(key)).collect();
        let mut gains = self.keys.range(Dot { origin, seq: after + 1 }..=Dot { origin, seq: last });
        self.forgotten.seq_of(origin) <= after && !gains.any(|(_, hash)| hashes.contains(hash))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ORIGIN: Incarnation = Incarnation(2);

    #[test]
    fn gains_are_found_in_any_order_until_they_are_forgotten() {
        let mut foreign = RemoteWrites::after([(ORIGIN, 3)].into_iter().collect());
        for (key, seq) in [(b"a", 9), (b"b", 5), (b"b", 6)] {
            foreign.note(key, Dot { origin: ORIGIN, seq });
        }
        let leaves_unchanged =
            |key: &[u8], after, last| foreign.leaves_unchanged(&[key], ORIGIN, after, last);
        assert!(
            !leaves_unchanged(b"a", 8, 9)
                && !leaves_unchanged(b"b", 4, 9)
                && !leaves_unchanged(b"c", 2, 9)
        );
        assert!(
            leaves_unchanged(b"a", 3, 8)
                && leaves_unchanged(b"b", 6, 9)
                && leaves_unchanged(b"c", 3, 9)
        );
        for seq in 1..=MAX_REMOTE_WRITES as u64 {
            foreign.note(&seq.to_le_bytes(), Dot { origin: Incarnation(3), seq });
        }
        assert_eq!(foreign.keys.len(), MAX_REMOTE_WRITES);
        assert!(
            !foreign.leaves_unchanged(&[b"c"], ORIGIN, 8, 10)
                && foreign.leaves_unchanged(&[b"a"], ORIGIN, 9, 10)
        );
    }
}
