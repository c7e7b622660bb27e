//! Removes expired values, and defers expiry while a node may have missed TTL updates
//! (rule "Expiry and clocks").
//!
//! # Sweeps
//!
//! Readers stop seeing a value at its deadline. A *sweep* walks the table in short steps, and
//! removes the values that expired more than `max_drift` ago. Each node sweeps by itself, and sends
//! no op. The sweep also removes the records of owners that a newer process has superseded
//! (rule "Hidden owners").
//!
//! # Deferral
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

use super::{RemovedVersion, Replica, delta};
use crate::causality::{Dot, Origins};
use crate::entry::{EntryRef, fingerprint_of};
use crate::message::OpRef;
use crate::store::{Store, WalkCursor};
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::vec::Vec;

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

/// The result of one step of a sweep.
#[derive(Debug)]
pub struct SweepStep {
    /// The versions to remove, each with its key and the reason.
    pub found: Vec<(Box<[u8]>, Dot, SweepCause)>,
    /// The start of the next step; none at the end of the store.
    pub next: Option<WalkCursor>,
    /// Number of records that the step examined.
    pub examined: usize,
}

/// The reason why a sweep removes a version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SweepCause {
    /// The value expired.
    Expired,
    /// The record's owner was superseded by a newer process.
    Purged,
}

/// A lower bound for the expiry times in the table. No sweep is needed before that time.
#[derive(Default, Debug)]
pub(super) struct EarliestExpiry {
    earliest: Option<Millis>,
    /// The earliest expiry that was added, or that the sweep has skipped, since the sweep began. It
    /// replaces `earliest` when the sweep ends.
    earliest_in_sweep: Option<Millis>,
}

impl EarliestExpiry {
    /// Accounts for a version that is added, or that a sweep leaves in the table.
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
    /// owners, in the step of a walk that begins at `from`. `which` limits only the expired values:
    /// no clock is needed to tell that an owner is superseded.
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
        // `values` includes the value that has expired, so it is at least 1.
        self.recount(values, values - 1);
        self.with_removed_versions(|this, removed| {
            this.owners.leases.note_change(key, removed, None);
            this.regroup_key(key, values - 1, removed, None);
        });
    }
}

/// Deferring the effects of expiry. See the overview of this module.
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

    /// Returns the time up to which expiries are certain: no TTL update for an earlier deadline can
    /// still be waiting. Outside of a deferral, this is the cluster time.
    #[inline]
    pub fn expiry_time(&self) -> Millis {
        self.deferral.map_or(self.time, Deferral::expiry_time)
    }

    /// Returns the same as [`Replica::expiry_time`] for the key that is being changed.
    #[inline]
    pub fn change_time(&self) -> Millis {
        self.deferral.map_or(self.time, Deferral::change_time)
    }

    /// Sets the time at which the write that is applied next was made. Call [`Replica::end_change`]
    /// after applying it.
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

    /// Returns the time up to which `op` proves that its key's TTL was not extended. For example,
    /// if `op` was written at second 6 and all earlier writes have arrived, then a deadline at
    /// second 5 has really passed. Outside of a deferral, the result is the time of the op.
    #[inline]
    pub fn time_proved_by(&self, op: &OpRef<'_>) -> Millis {
        match self.deferral {
            Some(deferral) => deferral.time_proved_by(op, &self.origins),
            None => op.entry.timestamp.millis(),
        }
    }

    /// Counts a [skip](Replica::skips) if watchers may miss an expiry because of a sync.
    ///
    /// This happens during a deferral, when the sync brings the value `new`, which was written
    /// after the deadline of the current value of `key`. The sync does not show whether the key
    /// expired before that write, or had its TTL extended.
    pub fn note_unproved_expiry(&mut self, key: &[u8], new: &EntryRef<'_>) {
        let Some(deferral) = self.deferral else { return };
        let mut is_unproved = false;
        self.store.entries(key, &mut |old| is_unproved |= deferral.may_have_expired(&old, new));
        self.skips += u64::from(is_unproved && !self.origins.refuses(new.dot));
    }
}

/// The times that replace the cluster time while expiries are deferred.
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

    /// The time up to which a deadline has certainly passed without a TTL update.
    pub(super) fn expiry_time(self) -> Millis {
        self.since
    }

    /// The same as [`Deferral::expiry_time`], but for the key that is being changed.
    pub(super) fn change_time(self) -> Millis {
        self.change
    }

    pub(super) fn begin_change(&mut self, written: Millis) {
        self.change = written.max(self.since);
    }

    pub(super) fn end_change(&mut self) {
        self.change = self.since;
    }

    /// Returns the time up to which `op` proves that its key's TTL was not extended.
    ///
    /// That is the time of `op` if this node has the origin's earlier ops, and every write that
    /// `op` replaces. Otherwise one of the missing writes may be an extension, so the result is no
    /// later than the start of the deferral.
    pub(super) fn time_proved_by(self, op: &OpRef<'_>, origins: &Origins) -> Millis {
        let written = op.entry.timestamp.millis();
        let Dot { origin, seq } = op.entry.dot;
        let follows_known_writes = seq.saturating_sub(1) <= origins.seen(origin)
            && op.replaces.iter().all(|dot| origins.refuses(*dot));
        if follows_known_writes { written } else { written.min(self.since) }
    }

    /// Returns true if the deadline of `old` lies after the start of the deferral, and not after
    /// the write `new`.
    fn may_have_expired(self, old: &EntryRef<'_>, new: &EntryRef<'_>) -> bool {
        let is_deferred = |at: Millis| self.since < at && at <= new.timestamp.millis();
        old.value.is_some() && old.expires.is_some_and(is_deferred)
    }
}
