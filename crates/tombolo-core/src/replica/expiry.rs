//! Removal of expired values, and of records whose owner was superseded (rules 9 and 10).

use super::{RemovedVersion, Replica, delta};
use crate::causality::{Dot, Origins};
use crate::entry::{EntryRef, fingerprint_of};
use crate::message::OpRef;
use crate::store::{Store, WalkCursor};
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::vec::Vec;

/// The expired values that a node may remove. A removal spreads to the other nodes (rule 9).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SweepScope {
    /// No expired value may be removed.
    Nothing,
    /// Only expired values that this process wrote may be removed.
    Own,
    /// All expired values may be removed.
    All,
}

/// The result of one step of a sweep.
#[derive(Debug)]
pub struct SweepStep {
    /// The events to remove, each with its key and the reason.
    pub found: Vec<(Box<[u8]>, Dot, SweepCause)>,
    /// The start of the next step; none at the end of the store.
    pub next: Option<WalkCursor>,
    /// Number of records that the step examined.
    pub examined: usize,
}

/// The reason why a sweep removes an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SweepCause {
    /// The value expired.
    Expired,
    /// The record's owner was superseded by a newer process.
    Purged,
}

/// Tracks the earliest expiry that the table may hold. Sweeps rest until then.
#[derive(Default, Debug)]
pub(super) struct EarliestExpiry {
    earliest: Option<Millis>,
    /// The earliest expiry that was added or left behind since the sweep began.
    earliest_in_sweep: Option<Millis>,
}

impl EarliestExpiry {
    /// Notes an entry that is added, or that a sweep leaves behind.
    #[inline]
    pub(super) fn note(&mut self, entry: &EntryRef<'_>) {
        let Some(at) = entry.expires.filter(|_| entry.value.is_some()) else { return };
        for earliest in [&mut self.earliest, &mut self.earliest_in_sweep] {
            *earliest = Some(earliest.map_or(at, |known| known.min(at)));
        }
    }
}

impl<S: Store> Replica<S> {
    /// Returns true if a sweep may find records to remove, now or later.
    pub fn needs_sweep(&self) -> bool {
        self.expiring.earliest.is_some() || self.owners.purges_any()
    }

    /// Returns true if a sweep at `time` may find records to remove.
    pub fn is_sweep_due(&self, time: Millis, max_drift: u64, which: SweepScope) -> bool {
        let has_expired = self.expiring.earliest.is_some_and(|at| time >= at.plus(max_drift));
        has_expired && which != SweepScope::Nothing || self.owners.purges_any()
    }

    /// Finds values that expired more than `max_drift` milliseconds ago, and records of superseded
    /// owners, in the step of a walk that begins at `from`. `which` limits only the expired
    /// values: no clock is needed to tell that an owner is superseded.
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
        // A sweep starts at position 0, and has then found no expiring value yet.
        expiring.earliest_in_sweep.take_if(|_| *from == WalkCursor::START);
        let next = store.walk(from, &mut |key, entry| {
            examined += 1;
            // Wait `max_drift` longer: readers on a node whose clock is behind may still see the
            // value (rule 9).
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
    /// Under last-writer-wins the value becomes a tombstone with the same dot and stamp, so that no
    /// older value can reappear. Under other policies the value is removed.
    pub fn expire(&mut self, key: &[u8], dot: Dot) {
        self.delta.clear();
        let mut expired = None;
        let mut values = 0;
        self.store.entries(key, &mut |entry| {
            values += usize::from(entry.value.is_some());
            // A tombstone has no fingerprint, so no event expires twice.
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
        // Bypass `substitute`, which would mark the dot as dead. The dot stays live, without its
        // value.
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
        // The value that expired was counted, so there is at least one.
        self.recount(values, values - 1);
        self.with_removed_versions(|this, removed| {
            this.owners.leases.note_change(key, removed, None);
            this.regroup_key(key, values - 1, removed, None);
        });
    }
}

/// Deferring the effects of expiry while renewals may be missing. See `deferral.rs`.
impl<S: Store> Replica<S> {
    /// Begins or ends a deferral. Call this before [`Replica::set_time`], because a deferral begins
    /// at the previous time.
    #[inline]
    pub fn defer_expiries(&mut self, defers: bool) {
        self.deferral = defers.then(|| self.deferral.unwrap_or(Deferral::new(self.time)));
    }

    /// Returns true during a deferral.
    #[inline]
    pub fn defers_expiries(&self) -> bool {
        self.deferral.is_some()
    }

    /// Returns the time up to which a deadline is known to have passed without a renewal. Outside
    /// of a deferral that is the cluster time.
    #[inline]
    pub fn expiry_time(&self) -> Millis {
        self.deferral.map_or(self.time, Deferral::expiry_time)
    }

    /// Returns the same as [`Replica::expiry_time`] for the key that is being changed.
    #[inline]
    pub fn change_time(&self) -> Millis {
        self.deferral.map_or(self.time, Deferral::change_time)
    }

    /// Sets the time at which the next write was made. Call [`Replica::end_change`] after it.
    #[inline]
    pub fn begin_change(&mut self, written: Millis) {
        if let Some(deferral) = &mut self.deferral {
            deferral.begin_change(written);
        }
    }

    /// Ends what [`Replica::begin_change`] has begun.
    #[inline]
    pub fn end_change(&mut self) {
        if let Some(deferral) = &mut self.deferral {
            deferral.end_change();
        }
    }

    /// Returns the time up to which `op` proves that its key was not renewed. Outside of a deferral
    /// that is the time of the op.
    #[inline]
    pub fn time_proved_by(&self, op: &OpRef<'_>) -> Millis {
        match self.deferral {
            Some(deferral) => deferral.time_proved_by(op, &self.origins),
            None => op.entry.timestamp.millis(),
        }
    }

    /// Counts a [skip](Replica::skips) if a sync brings the value `new`, and the present value of
    /// `key` had a deferred deadline before `new` was written. A sync does not show whether the key
    /// was renewed or has expired in between, so watchers may miss an expiry.
    pub fn note_unproved_expiry(&mut self, key: &[u8], new: &EntryRef<'_>) {
        let Some(deferral) = self.deferral else { return };
        let mut is_unproved = false;
        self.store.entries(key, &mut |old| is_unproved |= deferral.may_have_expired(&old, new));
        self.skips += u64::from(is_unproved && !self.origins.refuses(new.dot));
    }
}

// MERGED: Defers the effects of expiry while the node may lack writes that renew keys.
//
// Suppose that `k` expires at second 5, and node B is suspended from second 1 to 8. A client
// renews `k` on node A every second. When B wakes, its clock says that `k` has expired, and the
// renewals still wait in its socket. B must not tell its watchers of an expiry, remove `k`, or end
// a client lease, before it has applied those renewals.
//
// So the driver defers expiries until B has caught up. Meanwhile the
// [expiry time](Deferral::expiry_time) stays at second 1. When the deferral ends, the expiry time
// jumps to the present, and each key whose deadline still lies in the past expires once.
//
// A key may also have expired at second 5, and have been written anew at second 6. Watchers must
// get the expiry before that write. So a write is judged at the [time at which it was
// made](Deferral::change_time), but only for its own key, and only if no earlier write of the key
// can be missing.
//
// Invariant: a deferral changes only what watchers are told, and when garbage is collected and
// client leases end. Readers and writers compare deadlines with the cluster time, as always.

/// The times that stand in for the cluster time while expiries are deferred.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deferral {
    /// The cluster time of the last step before the deferral.
    since: Millis,
    /// The time of the write that is being applied.
    ///
    /// Invariant: `change >= since`, and the two are equal between writes.
    change: Millis,
}

impl Deferral {
    pub(super) fn new(since: Millis) -> Deferral {
        Deferral { since, change: since }
    }

    /// The time up to which a deadline is known to have passed without a renewal.
    pub(super) fn expiry_time(self) -> Millis {
        self.since
    }

    /// The same for the key that is being changed.
    pub(super) fn change_time(self) -> Millis {
        self.change
    }

    pub(super) fn begin_change(&mut self, written: Millis) {
        self.change = written.max(self.since);
    }

    pub(super) fn end_change(&mut self) {
        self.change = self.since;
    }

    /// Returns the time up to which `op` proves that its key was not renewed. That is the time of
    /// the op, unless `origins` lacks a write that came before the op.
    pub(super) fn time_proved_by(self, op: &OpRef<'_>, origins: &Origins) -> Millis {
        let written = op.entry.timestamp.millis();
        let Dot { origin, seq } = op.entry.dot;
        let follows_known_writes = seq.saturating_sub(1) <= origins.seen(origin)
            && op.replaces.iter().all(|dot| origins.refuses(*dot));
        if follows_known_writes { written } else { written.min(self.since) }
    }

    /// Returns true if the value `old` has a deferred deadline before `new` was written.
    fn may_have_expired(self, old: &EntryRef<'_>, new: &EntryRef<'_>) -> bool {
        let is_deferred = |at: Millis| self.since < at && at <= new.timestamp.millis();
        old.value.is_some() && old.expires.is_some_and(is_deferred)
    }
}
