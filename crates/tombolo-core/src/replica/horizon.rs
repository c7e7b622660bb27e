//! The horizon: the writes that the records may reflect, although `seen` does not cover them yet
//! (rule 16).

use crate::clock::{Dot, Origins, VersionVector};
use crate::time::Millis;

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
