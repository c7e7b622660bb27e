//! Local writes (rule 2) and the outcomes of conflicts (rule 8).

use super::pending_list::Edit;
use super::{Removed, Replica};
use crate::atomic::RequestRef;
use crate::clock::Dot;
use crate::entry::{Change, EntryRef, Mark};
use crate::id::Incarnation;
use crate::message::OpRef;
use crate::store::Store;
use crate::time::{Millis, Stamp};
use alloc::vec::Vec;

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

impl<S: Store> Replica<S> {
    /// Writes `key` (rule 2). Returns `None`, and does nothing, for a delete of a key that has no
    /// value.
    pub fn write<'c>(
        &mut self,
        now: Millis,
        key: &[u8],
        change: Change<'c>,
    ) -> Option<EntryRef<'c>> {
        let Edit { event, is_stored, kept } = self.edit(now, key, change)?;
        self.basis.on_write(self.me, &self.origins);
        self.count(key, kept, is_stored.then_some(event));
        if event.value.is_none() && event.expires.is_some() {
            self.delta.removed().iter().for_each(|dot| self.reclaimed.insert(*dot));
        }
        self.cover_own(event.dot);
        Some(event)
    }

    /// Does the first half of a write: changes the store, and describes the change in the delta.
    #[inline]
    pub(super) fn edit<'c>(
        &mut self,
        now: Millis,
        key: &[u8],
        change: Change<'c>,
    ) -> Option<Edit<'c>> {
        self.time = now;
        self.delta.clear();
        // Unless an entry may outlast the write or is recorded, the key is looked up once.
        let is_plain = !self.owners.are_watched() && !self.delta.is_recording();
        match change {
            Change::Put { value, expires, owner } if is_plain => {
                let event = self.new_value(now, value, expires, owner);
                self.take(key, |_| true, Some(event));
                Some(Edit { event, is_stored: true, kept: 0 })
            }
            Change::Delete if is_plain && !self.remembers_deletes() => {
                Some(Edit { event: self.delete(now, key)?, is_stored: false, kept: 0 })
            }
            _ => self.write_over_entries(now, key, change),
        }
    }

    /// Advances `seen` to a write of this process. That must come after the write was counted,
    /// because a dot that is covered and not live counts as dead.
    #[inline]
    pub(super) fn cover_own(&mut self, dot: Dot) {
        self.origins.advance(self.me, dot.seq);
        debug_assert_eq!(self.last_written(), dot.seq, "own dots have no gap");
    }

    /// Moves the entries of `key` that `takes` chooses from the store to the delta, and adds `new`.
    #[inline]
    fn take(
        &mut self,
        key: &[u8],
        mut takes: impl FnMut(&EntryRef<'_>) -> bool,
        new: Option<EntryRef<'_>>,
    ) {
        let Replica { store, delta, .. } = self;
        let mut takes = |entry: EntryRef<'_>| {
            takes(&entry).then(|| delta.remove(Removed::of(key, &entry))).is_some()
        };
        store.exchange(key, &mut takes, new);
    }

    /// Deletes `key` without a tombstone, if it has a visible value.
    fn delete(&mut self, now: Millis, key: &[u8]) -> Option<EntryRef<'static>> {
        let mut newest = None;
        let mut has_expired = false;
        let is_visible = |entry: &EntryRef<'_>| {
            let is_visible = entry.is_visible(now);
            newest = newest.max(is_visible.then(|| entry.original()));
            has_expired |= !is_visible;
            is_visible
        };
        self.take(key, is_visible, None);
        let mark = Mark { epoch: self.epoch(), original: Some(newest?), ..Mark::default() };
        if has_expired {
            self.take(key, |_| true, None);
        }
        Some(self.new_event(now, None, None, mark))
    }

    /// Returns true if a write of the entry's key does not see the entry, and so keeps it.
    pub fn hides_from_writers(&self, entry: &EntryRef<'_>) -> bool {
        self.owners.hides_from_writers(entry.owner())
    }

    /// Makes a write that depends on the entries of `key`.
    fn write_over_entries<'c>(
        &mut self,
        now: Millis,
        key: &[u8],
        change: Change<'c>,
    ) -> Option<Edit<'c>> {
        let mut visible = false;
        let mut kept = 0;
        let mut meant = None;
        let spared = match change {
            Change::Reclaim { .. } => self.store.winner_of(key),
            // A reset must not expire with the increments that it has not seen.
            Change::Renew { value, .. } => self.store.reset_beside(key, value),
            _ => None,
        };
        let Replica { me, store, delta, owners, precedence, is_bag, .. } = self;
        let keeps_copies = *is_bag && owners.are_watched();
        store.entries(key, &mut |entry| {
            let hidden = owners.hides_from_writers(entry.owner());
            let stays = match change {
                Change::Withdraw { owner } => entry.owner() != owner,
                _ => hidden || keeps_copies && is_copy_of_another(&entry, change, *me),
            };
            if stays && !precedence.removes_unseen(entry.mark.epoch) || spared == Some(entry.dot) {
                // The writer does not see a hidden value, so the write keeps it. Under
                // last-writer-wins the value is removed anyway, because every other node will
                // remove it.
                kept += usize::from(entry.value.is_some());
                return;
            }
            visible |= !stays && entry.is_visible(now);
            // A sibling that has expired is not the value that the writer means.
            meant = meant.max(Some((entry.is_visible(now), entry.original(), entry.mark.epoch)));
            delta.remove(Removed::of(key, &entry));
        });
        let newest = meant.map(|(_, original, _)| original);
        let epoch = match (change, meant) {
            // In a later epoch, these would rank above the writes that have replaced the value.
            (Change::Renew { .. } | Change::Retract, Some((.., epoch))) => epoch,
            _ => self.epoch(),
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
                ((self.reclaims() && spared.is_none()).then_some(deadline), None, None)
            }
            // A tombstone beats renewals by its stamp, so only a delete without a tombstone names
            // the original.
            Change::Delete | Change::Withdraw { .. } => {
                (None, None, newest.filter(|_| !self.remembers_deletes()))
            }
        };
        let mark = Mark { epoch, owner, original, outcome: false };
        let event = self.new_event(now, change.value(), expires, mark);
        // No need for `merge`: no event of the key has a higher stamp.
        let stored = self.precedence.to_keep(event);
        self.record_values(key, stored);
        self.store.replace(key, self.delta.removed(), stored);
        Some(Edit { event, is_stored: stored.is_some(), kept })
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
        let event = self.new_event(now, value, expires, Mark { outcome: true, ..mark });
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

    /// Creates the event of a [`Change::Put`].
    #[inline(always)]
    pub(super) fn new_value<'v>(
        &mut self,
        now: Millis,
        value: &'v [u8],
        expires: Option<Millis>,
        owner: Option<Incarnation>,
    ) -> EntryRef<'v> {
        let mark = Mark { epoch: self.epoch(), owner, ..Mark::default() };
        self.new_event(now, Some(value), expires, mark)
    }

    /// Creates the next event of this process.
    #[inline(always)]
    fn new_event<'v>(
        &mut self,
        now: Millis,
        value: Option<&'v [u8]>,
        expires: Option<Millis>,
        mark: Mark,
    ) -> EntryRef<'v> {
        // In tables with siblings, dots alone say what a write replaces. So the clock may rewind
        // after a stamp from the far future.
        if !self.precedence.last_writer_wins() {
            self.clock.rewind_to(now);
        }
        // Omit the owner if it is this process, which the dot names already.
        let owner = mark.owner.filter(|owner| *owner != self.me);
        EntryRef {
            dot: Dot { origin: self.me, seq: self.last_written() + self.pending.len() as u64 + 1 },
            stamp: self.clock.next(now),
            mark: Mark { owner, ..mark },
            expires,
            value,
        }
    }
}
