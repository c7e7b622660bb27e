//! Defers the effects of expiry while the node may lack writes that renew keys.
//!
//! Suppose that `k` expires at second 5, and node B is suspended from second 1 to 8. A client
//! renews `k` on node A every second. When B wakes, its clock says that `k` has expired, and the
//! renewals still wait in its socket. B must not tell its watchers of an expiry, remove `k`, or end
//! a client lease, before it has applied those renewals.
//!
//! So the driver defers expiries until B has caught up. Meanwhile the
//! [expiry time](Deferral::expiry_time) stays at second 1. When the deferral ends, the expiry time
//! jumps to the present, and each key whose deadline still lies in the past expires once.
//!
//! A key may also have expired at second 5, and have been written anew at second 6. Watchers must
//! get the expiry before that write. So a write is judged at the [time at which it was
//! made](Deferral::change_time), but only for its own key, and only if no earlier write of the key
//! can be missing.
//!
//! Invariant: a deferral changes only what watchers are told, and when garbage is collected and
//! client leases end. Readers and writers compare deadlines with the cluster time, as always.

use crate::clock::{Dot, Origins};
use crate::entry::EntryRef;
use crate::message::OpRef;
use crate::time::Millis;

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
    pub(super) fn may_have_expired(self, old: &EntryRef<'_>, new: &EntryRef<'_>) -> bool {
        let is_deferred = |at: Millis| self.since < at && at <= new.timestamp.millis();
        old.value.is_some() && old.expires.is_some_and(is_deferred)
    }
}
