//! The horizon: the writes that the records may reflect, although `seen` does not cover them yet
//! (rule 16).

use super::Replica;
use crate::clock::VersionVector;
use crate::id::Incarnation;
use crate::store::Store;
use crate::time::Millis;

/// The writes beyond `seen` that may have changed a record since the table began to catch up.
#[derive(Default, Debug)]
pub(super) struct Horizon {
    /// Empty unless the table is catching up.
    ahead: VersionVector,
    /// The time since which `ahead` has not grown, and none of its writes can still arrive.
    calm_since: Option<Millis>,
}

impl<S: Store> Replica<S> {
    /// Notes that the records are about to reflect some of `writes`: of each origin, those up to
    /// the sequence number. The table is catching up, unless `seen` covers them.
    pub fn run_ahead(&mut self, writes: impl IntoIterator<Item = (Incarnation, u64)>) {
        for (origin, seq) in writes {
            // Only a faulty peer names writes that this process has not made.
            if origin != self.me && seq > self.origins.seen(origin) {
                self.horizon.ahead.raise(origin, seq);
                self.horizon.calm_since = None;
                self.stirred = true;
            }
        }
    }

    /// Returns true if the records reflect exactly the writes that `seen` covers.
    pub fn is_whole(&self) -> bool {
        self.origins.covers_all(&self.horizon.ahead)
    }

    /// Returns true from the first step that is not whole, until [`Replica::end_catching_up`].
    pub fn is_catching_up(&self) -> bool {
        !self.horizon.ahead.is_empty()
    }

    /// The components of the horizon that `seen` does not cover.
    pub fn ahead(&self) -> VersionVector {
        let ahead = self.horizon.ahead.iter();
        ahead.filter(|(origin, seq)| *seq > self.origins.seen(*origin)).collect()
    }

    /// Ends catching up at once, if the table is whole.
    pub fn skip_calm(&mut self) {
        if self.is_whole() {
            self.horizon = Horizon::default();
        }
    }

    /// Ends catching up once `expects_more` has been false for `calm` milliseconds. Returns true if
    /// it has ended now.
    pub fn end_catching_up(&mut self, expects_more: bool, now: Millis, calm: u64) -> bool {
        if expects_more || !self.is_catching_up() {
            self.horizon.calm_since = None;
            return false;
        }
        let ends = now.since(*self.horizon.calm_since.get_or_insert(now)) >= calm;
        if ends {
            self.horizon = Horizon::default();
        }
        ends
    }
}
