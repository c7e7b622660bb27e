//! Removes expired values, and defers expiry while a node may have missed TTL updates
//! (rule "Expiry and clocks").
//!
//! # Sweeps
//!
//! Readers stop seeing a value at its *deadline*, the time at which it expires. A *sweep* walks the
//! table in short steps, and removes the values that expired more than `max_drift` ago. That
//! setting is the largest tolerated difference between the clocks of two nodes. Each node sweeps by
//! itself, and sends no op. In a table with `owner_down=hide`, the sweep also removes the records
//! of *superseded* owners, which a newer process with the same name has replaced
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
pub(super) struct EarliestExpiry {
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
    pub(super) fn note(&mut self, entry: &EntryRef<'_>) {
        let Some(at) = entry.expires.filter(|_| entry.value.is_some()) else { return };
        for earliest in [&mut self.earliest, &mut self.earliest_in_sweep] {
            *earliest = Some(earliest.map_or(at, |known| known.min(at)));
        }
    }
}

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
        // Do not use `substitute`, which would mark the dot as dead. The dot must stay live as a
        // tombstone, and only loses its value.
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
    /// Begins or ends a *deferral*, during which no further value is published or removed as
    /// expired, because this node may have missed TTL updates. Call this before
    /// [`Replica::set_time`], so that a new deferral holds expiry at the time before the pause.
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
    /// [`Replica::end_change`] afterwards. While expiries are deferred, the values of the write's
    /// key then count as expired up to `written`, so that watchers get the expiry of the old value
    /// before the write.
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
    /// This happens while expiries are deferred, when the sync brings the value `new`, which was
    /// written after the expiry time of the current value of `key`. The sync does not show whether
    /// the key expired before that write, or had its TTL extended.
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
pub(super) struct Deferral {
    /// The last cluster time that the replica knew before it began to hold back expiries.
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

    /// The time up to which a deadline of the key that is being changed has certainly passed. While
    /// a write is applied, this may be later than [`Deferral::expiry_time`].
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

    /// Returns true if the value `old` may have expired unnoticed: its expiry time lies between the
    /// start of the deferral and the time at which `new` was written.
    fn may_have_expired(self, old: &EntryRef<'_>, new: &EntryRef<'_>) -> bool {
        let is_deferred = |at: Millis| self.since < at && at <= new.timestamp.millis();
        old.value.is_some() && old.expires.is_some_and(is_deferred)
    }
}
