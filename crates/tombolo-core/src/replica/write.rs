//! Local writes (rule 2) and the outcomes of conflicts (rule 8).
//!
//! A write has two halves. The first changes the store, and the second counts that change in the
//! derived state. Usually the second half follows at once. In a direct transaction it waits for the
//! commit, so that a rollback has nothing to undo there (`pending.rs`).

use super::pending::{Edit, NeedsStaging};
use super::precedence::Precedence;
use super::{Replica, key_writer};
use crate::atomic::RequestRef;
use crate::clock::{Clock, Dot};
use crate::entry::{Change, EntryRef, Mark};
use crate::id::Incarnation;
use crate::key_cursor::RecordKey;
use crate::message::OpRef;
use crate::store::{BatchKind, Store};
use crate::time::{Millis, Stamp};
use alloc::vec::Vec;
use core::{mem, slice};

/// A local write, with the fields that its op carries to the peers.
#[derive(Debug)]
pub struct Written<'a> {
    /// The identity of the write.
    pub dot: Dot,
    /// The stamp of the write.
    pub stamp: Stamp,
    /// Properties of the write: epoch, owner, original, and the outcome flag.
    pub mark: Mark,
    /// Expiry time of the value.
    pub expires: Option<Millis>,
    /// The dots that the write supersedes.
    pub replaces: &'a [Dot],
    /// The writes of other origins that the write follows. See [`OpRef::after`].
    pub after: &'a [Dot],
}

impl<'a> Written<'a> {
    /// Returns the op that tells the peers of this write of `value` under `key`.
    #[inline]
    pub fn op(
        &self,
        key: &'a [u8],
        value: Option<&'a [u8]>,
        request: Option<RequestRef<'a>>,
    ) -> OpRef<'a> {
        let Written { dot, stamp, mark, expires, replaces, after } = *self;
        OpRef {
            key,
            entry: EntryRef { dot, stamp, mark, expires, value },
            replaces,
            after,
            request,
        }
    }
}

/// Returns true if `change` adds or renews an object of a bag, and `entry` is another owner's copy
/// of it. Each owner that adds an object has a copy, so the object outlasts all but the last.
fn is_copy_of_another(entry: &EntryRef<'_>, change: Change<'_>, me: Incarnation) -> bool {
    let owner = match change {
        Change::Put { owner, .. } => owner.unwrap_or(me),
        Change::Renew { owner, .. } => owner,
        _ => return false,
    };
    entry.value == change.value() && entry.owner() != owner
}

/// Creates the event of the next local write.
struct EventSource<'r> {
    dot: Dot,
    now: Millis,
    clock: &'r mut Clock,
    precedence: &'r Precedence,
}

impl EventSource<'_> {
    #[inline(always)]
    fn event(self, value: Option<&[u8]>, expires: Option<Millis>, mark: Mark) -> EntryRef<'_> {
        let EventSource { dot, now, clock, precedence } = self;
        // In tables with siblings, dots alone say what a write replaces. So the clock may rewind
        // after a stamp from the far future.
        if !precedence.last_writer_wins() {
            clock.rewind_to(now);
        }
        // Omit the owner if it is this process, which the dot names already.
        let owner = mark.owner.filter(|owner| *owner != dot.origin);
        EntryRef { dot, stamp: clock.next(now), mark: Mark { owner, ..mark }, expires, value }
    }
}

impl<S: Store> Replica<S> {
    /// Writes `record` (rule 2) outside of a direct transaction, and returns the event. Returns
    /// `None` for a delete of a record without a value, which does nothing.
    #[inline(always)]
    pub fn write<'c>(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'c>,
    ) -> Option<EntryRef<'c>> {
        debug_assert!(!self.is_direct(), "a direct transaction counts its writes at the commit");
        let Edit { event, is_stored, kept } = self.edit(now, record, change)?;
        self.basis.on_write(self.me, &self.origins);
        self.count(record.encoded, kept, is_stored.then_some(event));
        if event.value.is_none() && event.expires.is_some() {
            self.delta.removed().iter().for_each(|dot| self.reclaimed.insert(*dot));
        }
        // A dot that is covered and not live counts as dead, so `seen` advances last.
        self.origins.advance(self.me, event.dot.seq);
        debug_assert_eq!(self.last_written(), event.dot.seq, "own dots have no gap");
        Some(event)
    }

    /// Writes `record` in a direct transaction, and appends the write to the pending list.
    ///
    /// # Errors
    ///
    /// [`NeedsStaging`] if the effects of the write cannot wait for the commit.
    #[inline(always)]
    pub fn write_pending(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'_>,
    ) -> Result<(), NeedsStaging> {
        let Some(edit) = &self.edit(now, record, change) else { return Ok(()) };
        self.pending.push(now, record.encoded, edit, self.delta.removed_events())
    }

    /// Does the first half of a write: changes the store, and describes that in the delta.
    #[inline(always)]
    fn edit<'c>(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'c>,
    ) -> Option<Edit<'c>> {
        self.time = now;
        self.delta.clear();
        match change {
            Change::Put { value, expires, owner } if self.needs_one_pass() => {
                let mark = Mark { epoch: self.epoch(), owner, ..Mark::default() };
                let event = self.next_event(now).event(Some(value), expires, mark);
                key_writer::open(&mut self.store, &mut self.delta, record)
                    .take(|_| true, Some(event));
                Some(Edit { event, is_stored: true, kept: 0 })
            }
            Change::Delete if self.needs_one_pass() && !self.remembers_deletes() => {
                self.delete(now, record)
            }
            _ => self.write_over_entries(now, record, change),
        }
    }

    /// Returns true if a write can remove each entry as it meets it: no entry outlasts the write,
    /// and no watcher needs the old values.
    #[inline]
    fn needs_one_pass(&self) -> bool {
        !self.owners.are_watched() && !self.delta.is_recording()
    }

    /// Returns true if no derived state has to see a key right before it changes, as the feed and
    /// the index of leases do.
    #[inline]
    pub fn allows_direct(&self) -> bool {
        !self.delta.is_recording()
            && !self.owners.are_watched()
            && !self.has_leases()
            && !self.has_unsettled_keys()
            && !self.is_bag
            && self.deferral.is_none()
            && self.store.can_roll_back()
    }

    /// Returns true during a direct transaction.
    #[inline]
    pub fn is_direct(&self) -> bool {
        self.batch == Some(BatchKind::Direct)
    }

    /// Returns the number of pending writes.
    #[inline]
    pub fn pending_writes(&self) -> usize {
        self.pending.len()
    }

    /// Drops all pending writes but the first `count`. The caller must roll the store back too.
    pub fn truncate_pending(&mut self, count: usize) {
        self.pending.truncate(count);
    }

    /// Counts each pending write in the derived state, and then passes its op to `follow`. Of the
    /// replica's delta, only the numbers of values describe that write meanwhile.
    #[inline]
    pub fn count_pending(&mut self, mut follow: impl FnMut(&Self, &OpRef<'_>)) {
        if self.pending_writes() == 0 {
            return;
        }
        // `seen` advances first, or a write that replaces an earlier one of the same transaction
        // would remember that as removed ahead. Nobody asks for dead dots before the loop ends.
        self.origins.advance(self.me, self.next_dot().seq - 1);
        let mut pending = mem::take(&mut self.pending);
        for (key, value, write) in pending.iter() {
            let removed = write.removed.as_slice();
            let replaces = removed.first().map_or(&[][..], |old| slice::from_ref(&old.dot));
            let entry = EntryRef { value, ..write.event };
            let mut op = OpRef { key, entry, replaces, after: &[], request: None };
            self.basis.on_write(self.me, &self.origins);
            self.count_change(key, 0, removed, write.is_stored.then_some(&op.entry));
            op.after = self.basis.after();
            follow(self, &op);
        }
        pending.truncate(0);
        self.pending = pending;
    }

    /// Deletes `record` without a tombstone, if it has a visible value.
    #[inline(never)]
    fn delete(&mut self, now: Millis, record: &RecordKey<'_>) -> Option<Edit<'static>> {
        let mut newest = None;
        let mut has_expired = false;
        let is_visible = |entry: &EntryRef<'_>| {
            let is_visible = entry.is_visible(now);
            newest = newest.max(is_visible.then(|| entry.original()));
            has_expired |= !is_visible;
            is_visible
        };
        let mut writer = key_writer::open(&mut self.store, &mut self.delta, record);
        writer.take(is_visible, None);
        let original = Some(newest?);
        if has_expired {
            writer.take(|_| true, None);
        }
        drop(writer);
        let mark = Mark { epoch: self.epoch(), original, ..Mark::default() };
        Some(Edit {
            event: self.next_event(now).event(None, None, mark),
            is_stored: false,
            kept: 0,
        })
    }

    /// Returns true if a write of the entry's key does not see the entry, and so keeps it.
    pub fn hides_from_writers(&self, entry: &EntryRef<'_>) -> bool {
        self.owners.hides_from_writers(entry.owner())
    }

    /// Makes a write that depends on the entries of `record`.
    #[inline(never)]
    fn write_over_entries<'c>(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'c>,
    ) -> Option<Edit<'c>> {
        let mut visible = false;
        let mut kept = 0;
        let mut meant = None;
        let spared = match change {
            Change::Reclaim { .. } => self.store.winner_of(record.encoded),
            // A reset must not expire with the increments that it has not seen.
            Change::Renew { value, .. } => self.store.reset_beside(record.encoded, value),
            _ => None,
        };
        let dot = self.next_dot();
        let reclaims = self.is_reclaim(change, record.encoded);
        let Replica { store, delta, clock, owners, precedence, is_bag, .. } = self;
        let keeps_copies = *is_bag && owners.are_watched();
        let mut writer = key_writer::open(store, delta, record);
        writer.choose(|entry| {
            let hidden = owners.hides_from_writers(entry.owner());
            let stays = match change {
                Change::Withdraw { owner } => entry.owner() != owner,
                _ => hidden || keeps_copies && is_copy_of_another(entry, change, dot.origin),
            };
            if stays && !precedence.removes_unseen(entry.mark.epoch) || spared == Some(entry.dot) {
                // The writer does not see a hidden value, so the write keeps it. Under
                // last-writer-wins the value is removed anyway, because every other node will
                // remove it.
                kept += usize::from(entry.value.is_some());
                return false;
            }
            visible |= !stays && entry.is_visible(now);
            // A sibling that has expired is not the value that the writer means.
            meant = meant.max(Some((entry.is_visible(now), entry.original(), entry.mark.epoch)));
            true
        });
        let newest = meant.map(|(_, original, _)| original);
        let epoch = match (change, meant) {
            // In a later epoch, these would rank above the writes that have replaced the value.
            (Change::Renew { .. } | Change::Retract, Some((.., epoch))) => epoch,
            _ => precedence.epoch(),
        };
        let (expires, owner, original) = match change {
            Change::Put { expires, owner, .. } => (expires, owner, None),
            Change::Renew { expires, owner, original, .. } => {
                (expires, Some(owner), original.or(newest))
            }
            // Only the delta has changed so far, so returning leaves the table untouched.
            Change::Delete | Change::Withdraw { .. } | Change::Retract if !visible => return None,
            Change::Reclaim { .. } if meant.is_none() => return None,
            Change::Retract => (None, None, newest),
            Change::Reclaim { deadline } => {
                ((reclaims && spared.is_none()).then_some(deadline), None, None)
            }
            // A tombstone beats renewals by its stamp, so only a delete without a tombstone names
            // the original.
            Change::Delete | Change::Withdraw { .. } => {
                (None, None, newest.filter(|_| !precedence.removes_older(epoch)))
            }
        };
        let mark = Mark { epoch, owner, original, outcome: false };
        let event =
            EventSource { dot, now, clock, precedence }.event(change.value(), expires, mark);
        // No need for `merge`: no event of the key has a higher stamp.
        let stored = precedence.to_keep(event);
        writer.replace(stored);
        Some(Edit { event, is_stored: stored.is_some(), kept })
    }

    /// Returns true if `change` leaves the record `key` restorable. Otherwise it acts as a delete.
    fn is_reclaim(&self, change: Change<'_>, key: &[u8]) -> bool {
        matches!(change, Change::Reclaim { .. }) && self.reclaims() && self.is_of_collection(key)
    }

    /// Writes `value`, or a delete, that replaces the siblings `dots` of `key`. `mark` supplies the
    /// epoch, the owner and the original.
    pub fn write_outcome<'v>(
        &mut self,
        now: Millis,
        key: &[u8],
        dots: Vec<Dot>,
        value: Option<&'v [u8]>,
        expires: Option<Millis>,
        mark: Mark,
    ) -> EntryRef<'v> {
        self.time = now;
        self.basis.on_write(self.me, &self.origins);
        let event = self.next_event(now).event(value, expires, Mark { outcome: true, ..mark });
        // Advance `seen` after the merge, because `merge` refuses a dot that `seen` covers.
        self.merge(key, &dots, Some(event), true);
        self.origins.advance(self.me, event.dot.seq);
        // `merge` recorded only the dots that the key held here, but the op must name all replaced
        // dots.
        self.delta.supersede(dots);
        event
    }

    /// The last local write, `event`, with the fields that its op carries to the peers.
    pub fn written(&self, event: &EntryRef<'_>) -> Written<'_> {
        let EntryRef { dot, stamp, mark, expires, .. } = *event;
        Written {
            dot,
            stamp,
            mark,
            expires,
            replaces: self.delta.removed(),
            after: self.basis.after(),
        }
    }

    /// Notes that this process executes the requests of its island from now on, or not.
    pub fn set_leads(&mut self, leads: bool) {
        self.basis.set_leads(leads);
    }

    /// Notes that a leader has applied an op that its peers may lack: one of another site that it
    /// has not passed on (rule 21), or one that has arrived during a merge (rule 12).
    pub fn note_unrelayed(&mut self) {
        self.basis.on_claim();
    }

    /// Returns the dot of the next local write.
    #[inline(always)]
    fn next_dot(&self) -> Dot {
        Dot { origin: self.me, seq: self.last_written() + self.pending.len() as u64 + 1 }
    }

    #[inline(always)]
    fn next_event(&mut self, now: Millis) -> EventSource<'_> {
        let dot = self.next_dot();
        EventSource { dot, now, clock: &mut self.clock, precedence: &self.precedence }
    }
}
