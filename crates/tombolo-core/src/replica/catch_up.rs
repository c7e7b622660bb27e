//! The state that keeps transactions atomic across ops and syncs (rule "Catching up").
//!
//! # The high-water mark
//!
//! A sync copies keys, not transactions. Suppose that node A writes `x` and `y` in one transaction,
//! as dots A.7 and A.8. During a large sync, node B may have received `x` but not `y`, so its
//! readers see half of the transaction.
//!
//! B therefore tracks a [`HighWaterMark`]: the highest dots that its data may reflect, here A.8.
//! The table is *consistent* while `seen` covers the mark, and is *catching up* otherwise. If the
//! missing writes are lost for good, the mark is dropped.
//!
//! # The dependencies of ops
//!
//! Ops are applied in the order of their origin, but a leader's writes also depend on other
//! origins. Suppose that B takes over from leader A, and overwrites what A.8 wrote. Node C must not
//! apply B's op before A.8. So B's first op names A.8 in its field `after`. In the same way, an op
//! that frees garbage depends on the writes that the garbage has hidden. [`Dependencies`] decides
//! which dots an op has to name.

use crate::causality::{Dot, Origins, VersionVector};
use crate::id::Incarnation;
use crate::time::Millis;
use alloc::vec::Vec;
use core::mem;

/// The highest writes of each origin whose effects may be in the stored records, although `seen`
/// did not cover them when they arrived. Until `seen` reaches this mark, the table is *catching
/// up*: readers may see part of a transaction.
#[derive(Default, Debug)]
pub struct HighWaterMark {
    /// The highest such sequence number of each origin. Empty unless the table is catching up.
    ahead: VersionVector,
    /// The start of the current idle period, in which `ahead` has not grown, and none of the
    /// missing writes could arrive. If that lasts long enough, the writes count as lost, and the
    /// mark is dropped.
    idle_since: Option<Millis>,
}

impl HighWaterMark {
    /// Raises the mark for the origin of `dot` up to `dot`, which `seen` does not cover yet.
    pub(super) fn raise(&mut self, dot: Dot) {
        self.ahead.raise(dot.origin, dot.seq);
        self.idle_since = None;
    }

    pub(super) fn is_covered(&self, origins: &Origins) -> bool {
        origins.covers_all(&self.ahead)
    }

    pub(super) fn beyond(&self, origins: &Origins) -> VersionVector {
        self.ahead.iter().filter(|(origin, seq)| *seq > origins.seen(*origin)).collect()
    }

    /// Returns true if the table is *catching up*, so that readers may see part of a transaction.
    /// This state begins when the mark is first raised, and lasts until the replica drops the mark.
    pub fn is_catching_up(&self) -> bool {
        !self.ahead.is_empty()
    }

    /// Returns true if the table is catching up, and no missing write could arrive during the last
    /// `idle_timeout` milliseconds. `expects_more` is true if a missing write can arrive now.
    pub(super) fn is_idle_for(
        &mut self,
        expects_more: bool,
        now: Millis,
        idle_timeout: u64,
    ) -> bool {
        if expects_more || !self.is_catching_up() {
            self.idle_since = None;
            return false;
        }
        now.since(*self.idle_since.get_or_insert(now)) >= idle_timeout
    }
}

/// Tracks which writes of other origins the next op must name as its dependencies, so that
/// peers apply those writes first. For example, if B takes over from leader A, B's first op
/// names A's last write. An op names only the writes that no earlier op of this process has named.
#[derive(Default, Debug)]
pub(super) struct Dependencies {
    leads: bool,
    /// True if the next op depends on all of `seen`.
    is_due: bool,
    /// Further writes that the next op depends on.
    required: VersionVector,
    /// The writes that earlier ops have named.
    named: VersionVector,
    /// The dependencies of the last op.
    after: Vec<Dot>,
}

impl Dependencies {
    /// Records whether this process leads. The first op of a new leader depends on the writes of
    /// the previous one.
    pub(super) fn set_leads(&mut self, leads: bool) {
        self.is_due = leads && (self.is_due || !self.leads);
        self.leads = leads;
    }

    /// Records that `seen` has advanced by writes that the followers may not get as ops, for
    /// example by a sync. If this process leads, its next op must name those writes as
    /// dependencies.
    pub(super) fn on_claim(&mut self) {
        self.is_due = self.leads;
    }

    /// Lets the next op depend on `writes`, whether or not this process leads.
    pub(super) fn require(&mut self, writes: &VersionVector) {
        self.required.join(writes);
    }

    /// Computes the dependencies of the next op of the process `me`.
    #[inline]
    pub(super) fn on_write(&mut self, me: Incarnation, origins: &Origins) {
        self.after.clear();
        if self.is_due || !self.required.is_empty() {
            self.name_new_writes(me, origins);
        }
    }

    #[cold]
    fn name_new_writes(&mut self, me: Incarnation, origins: &Origins) {
        let required = mem::take(&mut self.required);
        let writes = if mem::take(&mut self.is_due) {
            origins.seen_vector()
        } else {
            required.iter().map(|(origin, seq)| (origin, seq.min(origins.seen(origin)))).collect()
        };
        let news = writes.beyond(&self.named);
        let others = news.iter().filter(|(origin, _)| *origin != me);
        self.after.extend(others.map(|(origin, seq)| Dot { origin, seq }));
        self.named.join(&news);
    }

    #[inline]
    pub(super) fn after(&self) -> &[Dot] {
        &self.after
    }
}
