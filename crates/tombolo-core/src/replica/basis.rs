//! The writes of other origins that the ops of a leader build on (rule 16).

use crate::clock::{Dot, Origins, VersionVector};
use crate::id::Incarnation;
use alloc::vec::Vec;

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
