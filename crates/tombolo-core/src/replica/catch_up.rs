//! The horizon: the writes that the records may reflect, although `seen` does not cover them yet
//! (rule 16).

use crate::causality::{Dot, Origins, VersionVector};
use crate::id::Incarnation;
use crate::time::Millis;
use alloc::vec::Vec;

/// The writes beyond `seen` that may have changed a record since the table began to catch up.
#[derive(Default, Debug)]
pub struct HighWaterMark {
    /// Empty unless the table is catching up.
    ahead: VersionVector,
    /// The time since which `ahead` has not grown, and none of its writes can still arrive.
    calm_since: Option<Millis>,
}

impl HighWaterMark {
    /// Adds the writes of an origin up to `dot`, which `seen` does not cover.
    pub(super) fn raise(&mut self, dot: Dot) {
        self.ahead.raise(dot.origin, dot.seq);
        self.calm_since = None;
    }

    pub(super) fn is_covered(&self, origins: &Origins) -> bool {
        origins.covers_all(&self.ahead)
    }

    pub(super) fn beyond(&self, origins: &Origins) -> VersionVector {
        self.ahead.iter().filter(|(origin, seq)| *seq > origins.seen(*origin)).collect()
    }

    /// Returns true from the first step that is not whole, until the horizon is dropped.
    pub fn is_catching_up(&self) -> bool {
        !self.ahead.is_empty()
    }

    /// Returns true once `expects_more` has been false for `calm` milliseconds of catching up.
    pub(super) fn is_calm(&mut self, expects_more: bool, now: Millis, calm: u64) -> bool {
        if expects_more || !self.is_catching_up() {
            self.calm_since = None;
            return false;
        }
        now.since(*self.calm_since.get_or_insert(now)) >= calm
    }
}

// MERGED: The writes of other origins that the ops of a leader build on (rule 16).

/// The part of `seen` that this process has named in its ops, and the part that is due.
#[derive(Default, Debug)]
pub(super) struct LeaderDependencies {
    leads: bool,
    /// True if the next op must name what has changed in `seen`.
    is_due: bool,
    named: VersionVector,
    /// The dots that the last op names.
    after: Vec<Dot>,
}

impl LeaderDependencies {
    /// Notes that this process leads, or not. A new leader has the writes of the earlier one.
    pub(super) fn set_leads(&mut self, leads: bool) {
        self.is_due = leads && (self.is_due || !self.leads);
        self.leads = leads;
    }

    /// Notes that `seen` has advanced by writes that the peers may not get as ops.
    pub(super) fn on_claim(&mut self) {
        self.is_due = self.leads;
    }

    /// Chooses the dots that the next op of `me` names.
    #[inline]
    pub(super) fn on_write(&mut self, me: Incarnation, origins: &Origins) {
        self.after.clear();
        if self.is_due {
            self.name_news(me, origins);
        }
    }

    #[cold]
    fn name_news(&mut self, me: Incarnation, origins: &Origins) {
        self.is_due = false;
        let seen = origins.seen_vector();
        let news = seen.beyond(&self.named);
        let others = news.iter().filter(|(origin, _)| *origin != me);
        self.after.extend(others.map(|(origin, seq)| Dot { origin, seq }));
        self.named = seen;
    }

    #[inline]
    pub(super) fn after(&self) -> &[Dot] {
        &self.after
    }
}
