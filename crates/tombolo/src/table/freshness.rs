//! Age of a table's local copy.

use super::RawTable;
use std::time::Duration;
use tombolo_status::Freshness;

/// An error from [`Table::fresh_within`](crate::Table::fresh_within): the local copy may be older
/// than the caller allows. Retry later, or read anyway if stale data is acceptable.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("this node cannot confirm that its data is at most {} ms old: \
         {freshness}", .bound.as_millis())]
#[non_exhaustive]
pub struct Stale {
    /// Maximum age that the caller allowed.
    pub bound: Duration,
    /// Upper bounds on the actual age of the copy.
    pub freshness: Freshness,
}

impl RawTable {
    /// Returns upper bounds on the age of this node's copy of the table. It briefly locks the node
    /// and the table, so do not call it for every read. The age of a strict table is not known:
    /// use [`RawTable::barrier`].
    pub fn freshness(&self) -> Freshness {
        let engine = self.engine();
        engine.membership().watch_freshness(
            engine.driver(),
            engine.links(),
            std::slice::from_ref(self),
        )
    }

    /// Returns `Ok` if this node's copy is known to have everything that any member had written
    /// `bound` ago. A subsequent read sees at least those writes.
    ///
    /// A member that is down counts, because it may be alive on the other side of a split, until it
    /// says goodbye or a newer process of its name comes. Where that is too strict, compare with
    /// [`Freshness::reachable`]. In a healthy cluster, a bound below 300 ms is missed now and then,
    /// and one below 1.3 s may be missed by the first call in 10 s. In an idle cluster of more than
    /// nine nodes, that call may miss a bound of many seconds: see [`Freshness`].
    ///
    /// # Errors
    ///
    /// [`Stale`], with the upper bound on the age of the copy.
    pub fn fresh_within(&self, bound: Duration) -> Result<(), Stale> {
        let freshness = self.freshness();
        let is_fresh = freshness.age().is_some_and(|age| age <= bound);
        if is_fresh { Ok(()) } else { Err(Stale { bound, freshness }) }
    }
}
