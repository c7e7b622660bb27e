//! The content of a table: its replica, and all state that must change together with the replica.
//!
//! Every change of a key goes through this type. So no change can miss the conflict ledger or the
//! change feed.

mod leases;

use crate::atomic::{Remembered, RequestId, TOLD_BYTES};
use crate::clock::{Dot, VersionVector};
use crate::conflict::{Conflicts, Resolvable, Resolved};
use crate::declaration::{Epochs, TableConfig};
use crate::entry::{Change, EntryRef, Mark};
use crate::executed::Executed;
use crate::feed::Feed;
use crate::foreign::Foreign;
use crate::id::Incarnation;
use crate::key_cursor::RecordKey;
use crate::message::{OpRef, SyncEnd};
use crate::page::{ChunkPage, PageRecords};
use crate::renewals::{Overtaken, Renewals};
use crate::replica::{
    Discarded, End, NeedsStaging, PrebuiltPages, Reclaimer, Replica, Sweep, Written,
};
use crate::store::{BatchKind, Cursor, Store};
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::sync::Arc;
use alloc::vec::Vec;

/// The replica of a table, with its conflicts, change feed, renewals and executed requests.
pub struct Content<S> {
    replica: Replica<S>,
    conflicts: Conflicts,
    feed: Feed,
    renewals: Renewals,
    executed: Executed,
    /// `None` unless this node leads an ordered table.
    foreign: Option<Foreign>,
    kept: Kept,
}

/// The syncs that are due because this replica has kept what another has reclaimed (rule 18).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Kept {
    /// None.
    #[default]
    Nothing,
    /// The peers should ask this node.
    Offers,
    /// This node should also ask them, because it cannot tell alone if a record is alive: it has
    /// kept it against an op, or has reclaimed it without having seen it.
    OffersAndAsks,
}

impl<S: Store> Content<S> {
    /// Composes the content of an empty table.
    pub fn new(replica: Replica<S>, conflicts: Conflicts, feed: Feed) -> Content<S> {
        let renewals = Renewals::default();
        let executed = Executed::default();
        Content { replica, conflicts, feed, renewals, executed, foreign: None, kept: Kept::Nothing }
    }

    /// Read access to the replica.
    pub fn replica(&self) -> &Replica<S> {
        &self.replica
    }

    /// The replica, for steps that change no key: clocks, batches and the causal context.
    pub fn replica_mut(&mut self) -> &mut Replica<S> {
        &mut self.replica
    }

    /// The table's conflicts and their ledger.
    pub fn conflicts(&self) -> &Conflicts {
        &self.conflicts
    }

    /// The change feed.
    pub fn feed(&self) -> &Feed {
        &self.feed
    }

    /// Mutable access to the change feed.
    pub fn feed_mut(&mut self) -> &mut Feed {
        &mut self.feed
    }

    /// Forgets stable deletes. `stable` returns the sequence number up to which the dots of an
    /// origin are stable.
    pub fn forget_stable(&mut self, stable: impl Fn(Incarnation, &Replica<S>) -> u64) {
        self.renewals.forget_stable(|origin| stable(origin, &self.replica));
    }

    /// The recent deletes that renewals are checked against.
    pub fn renewals(&self) -> &Renewals {
        &self.renewals
    }

    /// Mutable access to the recent deletes that renewals are checked against.
    pub fn renewals_mut(&mut self) -> &mut Renewals {
        &mut self.renewals
    }

    /// The executed atomic operations.
    pub fn executed(&self) -> &Executed {
        &self.executed
    }

    /// Mutable access to the executed atomic operations.
    pub fn executed_mut(&mut self) -> &mut Executed {
        &mut self.executed
    }

    /// The keys that other nodes have added to, if they are noted.
    pub fn foreign(&self) -> Option<&Foreign> {
        self.foreign.as_ref()
    }

    /// Begins to note those keys, or ends that.
    pub fn set_notes_foreign(&mut self, notes: bool) {
        let begin = || {
            let mut before = self.replica.origins().seen_vector();
            before.join(&self.replica.ahead());
            Foreign::after(before)
        };
        self.foreign = notes.then(|| self.foreign.take().unwrap_or_else(begin));
    }

    #[inline]
    fn note_foreign(&mut self, key: &[u8], entry: &EntryRef<'_>) {
        if let (Some(foreign), Some(value)) = (&mut self.foreign, entry.value)
            && let Some(key) = self.replica.store().gaining(key, value)
        {
            foreign.note(key, entry.dot);
        }
    }

    /// Starts recording changes for watchers. Returns the number of the latest change.
    pub fn watch(&mut self) -> u64 {
        self.feed.watch(&mut self.replica)
    }

    /// Publishes the values that have expired. See [`Feed::tell_expiries`].
    pub fn tell_expiries(&mut self, bracket: &'static [u8]) -> bool {
        self.feed.tell_expiries(bracket, &self.replica)
    }

    /// Tells of an expired collection before a write at `time` begins its key anew.
    #[inline]
    pub fn tell_expiry_of(&mut self, key: &[u8], time: Millis) {
        if self.feed.tells_expiries()
            && let Some(lifetime) = self.replica.store().lifetime_replaced_by(key)
        {
            self.note_expiry(&lifetime, time);
        }
    }

    /// Publishes changes of records whose owners went up or down. See [`Feed::publish_turned`].
    pub fn publish_turned(&mut self, most: usize) -> bool {
        self.feed.publish_turned(&self.replica, most)
    }

    /// Hides the records of all owners that are not `up`. See [`Replica::set_owners`].
    pub fn set_owners(&mut self, up: Option<BTreeSet<Incarnation>>) {
        let turned = self.replica.set_owners(up);
        // The records of an owner that is back may be reclaimed here, although no link has broken.
        if !self.replica.reclaimed().is_empty() && turned.iter().any(|it| !self.replica.hides(*it))
        {
            self.ask_for_reclaimed();
        }
        self.feed.on_owners(turned);
    }

    /// Returns the next keys whose siblings can be resolved. See [`Conflicts::resolvable`].
    pub fn resolvable(
        &mut self,
        is_stable: impl FnMut(&Replica<S>, Dot) -> bool,
        now: Millis,
        most: usize,
    ) -> Vec<Resolvable> {
        self.conflicts.resolvable(&self.replica, is_stable, now, most)
    }

    /// Raises the alarm of a key. See [`Conflicts::alarm`].
    pub fn alarm(&mut self, resolvable: &Resolvable, now: Millis, cause: &str) -> bool {
        self.conflicts.alarm(&self.replica, resolvable, now, cause)
    }

    /// See [`Conflicts::end_alarms`].
    pub fn end_alarms(&mut self) {
        self.conflicts.end_alarms(self.replica.time());
    }

    /// Adds events that were overridden to the ledger.
    pub fn note_discarded(&mut self, now: Millis, key: &[u8], discarded: Discarded) {
        self.replica.set_time(now);
        self.conflicts.note_discarded(key, discarded, now);
    }

    /// Applies an altered declaration. Siblings that lose under the new policy stay until
    /// [`Content::judge_anew`].
    pub fn adopt(&mut self, declaration: &TableConfig, epochs: Epochs) {
        self.replica.adopt(declaration, epochs);
        self.conflicts.adopt(declaration, self.replica.time());
    }

    /// Removes the siblings that lose under the current policy.
    pub fn judge_anew(&mut self) {
        for key in self.conflicts.siblings().keys() {
            self.settle_before_change(&key);
            self.replica.judge_anew(&key);
            self.follow(&key);
        }
    }

    /// Publishes each key that has siblings, because an altered policy may show another one of
    /// them.
    pub fn publish_siblings(&mut self) {
        self.feed.on_new_policy(&self.conflicts.siblings().keys(), &self.replica);
    }

    /// Writes `record` (rule 2). See [`Replica::write`].
    #[inline]
    pub fn write(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'_>,
    ) -> Result<Option<Written<'_>>, NeedsStaging> {
        match self.replica.is_direct() {
            true => self.write_pending(now, record, change).map(|()| None),
            false => Ok(self.write_at_once(now, record, change)),
        }
    }

    /// Does [`Content::write`] in a direct transaction. The table has neither watchers nor leases
    /// then, so only the replica has work to do before the commit.
    #[inline(never)]
    fn write_pending(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'_>,
    ) -> Result<(), NeedsStaging> {
        debug_assert!(!self.replica.has_unsettled_keys() && !self.feed.tells_expiries());
        match change {
            // These changes begin by freeing other events, which cannot be undone.
            Change::Reclaim { .. } => Err(NeedsStaging),
            Change::Renew { .. } if !self.replica.cleared(record.encoded).is_empty() => {
                Err(NeedsStaging)
            }
            _ => self.replica.write_pending(now, record, change),
        }
    }

    /// Does [`Content::write`] outside of a direct transaction.
    #[inline(never)]
    fn write_at_once(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'_>,
    ) -> Option<Written<'_>> {
        let key = record.encoded;
        match change {
            Change::Reclaim { deadline } => self.prepare_reclaim(key, deadline),
            // A renewal names the newest value of the key as its original.
            Change::Renew { .. } if self.replica.cleared(key).is_empty() => {}
            Change::Renew { .. } => self.free(key),
            Change::Put { .. } | Change::Delete | Change::Withdraw { .. } | Change::Retract => {}
        }
        self.replica.begin_change(now);
        self.settle_before_change(key);
        self.tell_expiry_of(key, now);
        self.feed.before_change(key, now, &self.replica);
        let event = self.replica.write(now, record, change);
        if let Some(event) = &event {
            self.follow_event(key, event);
        }
        self.replica.end_change();
        event.map(|event| self.replica.written(&event))
    }

    /// See [`Replica::write_pages`]. That refuses a table with watchers or leases, and new records
    /// have no siblings and renew nothing. So no other part has to follow these writes.
    pub fn write_pages<'r>(
        &mut self,
        now: Millis,
        built: (PrebuiltPages, Incarnation),
        records: impl Iterator<Item = (&'r [u8], &'r [u8])>,
        wrote: impl FnMut(&OpRef<'_>),
    ) -> usize {
        self.replica.write_pages(now, built, records, wrote)
    }

    /// Ends a batch. If it was direct, completes its writes and passes their ops to `wrote`.
    #[inline]
    pub fn commit(&mut self, mut wrote: impl FnMut(&OpRef<'_>)) {
        let Content { replica, renewals, .. } = self;
        replica.commit();
        // No pending write concerns siblings, watchers or leases, so only the renewals follow it.
        replica.count_pending(|replica, op| {
            renewals.on_event(op.key, &op.entry, replica);
            wrote(op);
        });
    }

    /// Calls `change`, which changes a few `records`, so that readers see all of that at once.
    pub(crate) fn in_one_step(&mut self, records: usize, change: impl FnOnce(&mut Self)) {
        if records <= 1 || self.replica.is_in_batch() {
            return change(self);
        }
        self.replica.begin(BatchKind::Short);
        change(self);
        self.replica.commit();
    }

    /// Remembers that the write `dot` executed the request `id`, with the result `told`.
    pub fn executed_by(
        &mut self,
        dot: Dot,
        (id, floor): (RequestId, u64),
        told: Option<Arc<[u8]>>,
    ) {
        let lost = told.as_ref().is_some_and(|told| told.len() > TOLD_BYTES);
        let told = told.filter(|_| !lost);
        self.executed.learn(Remembered { id, floor, dot, told, lost, old: false });
    }

    /// Merges an op from a peer, with the exact causal context of its writer (rule 3).
    #[inline]
    pub fn merge_op(&mut self, op: &OpRef<'_>) {
        // The request counts as executed even if the write is overwritten already.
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
        self.tell_expiry_of(op.key, written);
        self.feed.before_change(op.key, self.replica.change_time(), &self.replica);
        self.note_foreign(op.key, &op.entry);
        self.conflicts.on_op(op, &self.replica);
        let late_lease = self.replica.lease_of_late_grant(op.key, &op.entry);
        self.replica.merge(op.key, op.replaces, Some(op.entry), true);
        match late_lease.filter(|_| self.replica.origins().is_live(op.entry.dot)) {
            Some(id) => self.reclaim_late_grant(id, op.key, op.entry.dot),
            None => self.follow_event(op.key, &op.entry),
        }
        self.replica.end_change();
    }

    /// Removes `dots` from `key` and adds `new`, whose writer may or may not have seen those dots.
    pub fn merge(&mut self, key: &[u8], dots: &[Dot], new: Option<EntryRef<'_>>) {
        // Without its marker, an event that is not freed yet would be back.
        if !dots.is_empty() && self.replica.clear_markers().contains(key) {
            while self.free_next() {}
        }
        self.settle_before_change(key);
        self.feed.before_change(key, self.replica.expiry_time(), &self.replica);
        if let Some(entry) = &new {
            self.replica.note_unproved_expiry(key, entry);
            self.note_foreign(key, entry);
        }
        self.replica.merge(key, dots, new, false);
        match &new {
            Some(event) => self.follow_event(key, event),
            None => self.follow(key),
        }
    }

    /// Does [`Content::merge`] for all `records` of `page` at once. Returns false, and changes
    /// nothing, if they must be merged one by one.
    pub fn adopt_page(&mut self, page: &ChunkPage, records: &PageRecords) -> bool {
        // Watchers get the values before and after each change.
        let is_followed = self.replica.delta().is_recording() || self.replica.has_unsettled_keys();
        if is_followed || !self.replica.adopt_page(page, records) {
            return false;
        }
        for (key, entry) in records.iter() {
            self.note_foreign(key, &entry);
            self.renewals.on_event(key, &entry, &self.replica);
        }
        true
    }

    /// Reclaims the event `dot` of `key`, as `by` has done, unless it is alive here at `time`.
    pub fn reclaim(&mut self, key: &[u8], dot: Dot, time: Millis, by: Reclaimer<'_>) {
        if let Some(id) = self.replica.lease_of_event(key, dot) {
            return self.follow_lease_reclaim(id, key, dot);
        }
        self.settle_before_change(key);
        self.prepare_reclaim(key, time);
        let keeps = self.replica.keeps_held(key, dot, time, by);
        match keeps {
            Some(true) if matches!(by, Reclaimer::Unknown) => self.note_kept(Kept::OffersAndAsks),
            Some(true) => self.note_kept(Kept::Offers),
            None if self.replica.origins().refuses(dot) => {}
            Some(false) | None => {
                self.replica.reclaim(key, dot);
                self.follow(key);
                if keeps.is_none() {
                    self.note_kept(Kept::OffersAndAsks);
                }
            }
        }
    }

    /// Reclaims the value `dot` of `key`, whose owner is a hidden process.
    pub fn reclaim_hidden(&mut self, key: &[u8], dot: Dot) {
        self.settle_before_change(key);
        self.replica.reclaim(key, dot);
        // The owner has no link, and still has the value.
        self.replica.reclaimed_mut().disturb();
        self.follow(key);
    }

    /// Takes in the end of a response. See [`Replica::adopt_removals`].
    pub fn adopt_removals(&mut self, seen: &VersionVector, end: &SyncEnd) {
        if self.replica.adopt_removals(seen, end) {
            self.note_kept(Kept::OffersAndAsks);
        }
    }

    /// Does what must precede the reclaiming of `key`, whose collection has expired by `time`.
    pub fn prepare_reclaim(&mut self, key: &[u8], time: Millis) {
        // An event that a clear marker has deleted is dead.
        self.free(key);
        if let Some(lifetime) = self.replica.store().lifetime_of(key) {
            self.note_expiry(&lifetime, time);
        }
    }

    /// Tells the store and the watchers if the collection of the record `lifetime` has expired.
    pub fn note_expiry(&mut self, lifetime: &[u8], time: Millis) {
        if self.replica.store_mut().note_expiry(lifetime, time) {
            self.feed.on_expiry(lifetime, &self.replica);
        }
    }

    /// Takes back the reclaimed `entry` of `key`, if it is alive here, and returns true then.
    pub fn restore(&mut self, key: &[u8], entry: EntryRef<'_>) -> bool {
        // A lifetime comes before its members, so it hides none yet.
        let is_lifetime = self.replica.store().may_hide_others(key);
        let time = self.replica.time();
        let is_alive = is_lifetime || self.replica.keeps(key, &entry, time, Reclaimer::ThisNode);
        if is_alive {
            self.settle_before_change(key);
            self.replica.restore(key, entry);
            self.follow_event(key, &entry);
            self.note_kept(Kept::Offers);
        }
        is_alive
    }

    fn note_kept(&mut self, kept: Kept) {
        self.kept = self.kept.max(kept);
        self.replica.stir();
    }

    /// Returns the syncs that have become due since the last call.
    pub fn take_kept(&mut self) -> Kept {
        core::mem::take(&mut self.kept)
    }

    /// Removes the events of `key` that a clear marker deletes (rule 15).
    pub fn free(&mut self, key: &[u8]) {
        let dots = self.replica.cleared(key);
        if !dots.is_empty() {
            self.replica.merge(key, &dots, None, false);
            self.conflicts.on_change(key, &mut self.replica);
            self.feed.on_cleared(key, &self.replica);
        }
    }

    /// Frees the next key that may hold a cleared event. Returns false if there is none.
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

    /// Removes expired values and records of superseded owners, in one step of a sweep that begins
    /// at `from`. Returns the start of the next step (`None` at the end of the store), and the
    /// number of records examined.
    pub fn sweep(
        &mut self,
        from: &Cursor,
        time: Millis,
        max_drift: u64,
        which: Sweep,
    ) -> (Option<Cursor>, usize) {
        let swept = self.replica.sweep(from, time, max_drift, which);
        for (key, dot, end) in &swept.found {
            match end {
                End::Expired => self.expire(key, *dot),
                End::Purged => self.merge(key, &[*dot], None),
            }
        }
        self.replica.forget_purged();
        (swept.next, swept.looked_at)
    }

    /// Replaces damaged content of an event. See [`Replica::repair`].
    pub fn repair(&mut self, key: &[u8], theirs: EntryRef<'_>) {
        self.settle_before_change(key);
        self.replica.repair(key, theirs);
        self.follow(key);
    }

    /// Writes an outcome that replaces `dots`, which `key` holds or another island wrote.
    pub fn write_outcome(
        &mut self,
        now: Millis,
        key: &[u8],
        dots: Vec<Dot>,
        resolved: Resolved<'_>,
        owner: Option<Incarnation>,
    ) -> Written<'_> {
        let (value, expires) = resolved.value();
        let (epoch, original) = match resolved {
            Resolved::Amend { sibling, .. } => {
                (sibling.mark.epoch, Some(sibling.as_ref().original()))
            }
            // In a later epoch the delete might leave a tombstone, which would remove this one too.
            Resolved::Keep(sibling) => (sibling.mark.epoch, None),
            Resolved::Value { .. } | Resolved::Delete => (self.replica.epoch(), None),
        };
        let mark = Mark { epoch, owner, original, ..Mark::default() };
        self.settle_before_change(key);
        let event = self.replica.write_outcome(now, key, dots, value, expires, mark);
        self.follow(key);
        self.replica.written(&event)
    }

    /// Deletes the next renewals whose value was deleted, and returns their key.
    pub fn delete_overtaken(&mut self, now: Millis) -> Option<(Box<[u8]>, Written<'_>)> {
        let Overtaken { key, original, epoch, dots } =
            self.renewals.take_overtaken(&self.replica)?;
        // The renewal may have been renewed in turn, so this delete is remembered as well.
        let mark = Mark { epoch, original: Some(original), ..Mark::default() };
        self.settle_before_change(&key);
        let event = self.replica.write_outcome(now, &key, dots, None, None, mark);
        self.follow_event(&key, &event);
        Some((key, self.replica.written(&event)))
    }

    /// Passes the replica's last change, caused by `event`, to the conflicts, the feed and the
    /// renewals.
    #[inline]
    fn follow_event(&mut self, key: &[u8], event: &EntryRef<'_>) {
        self.follow(key);
        self.renewals.on_event(key, event, &self.replica);
    }

    /// Passes the replica's last change to the conflicts and the feed.
    #[inline]
    fn follow(&mut self, key: &[u8]) {
        self.conflicts.on_change(key, &mut self.replica);
        self.feed.on_change(key, &self.replica);
        if self.replica.has_changed_leases() {
            self.follow_leases();
        }
    }
}
