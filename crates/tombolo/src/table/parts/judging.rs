//! The runs that resolve the siblings of a table, and this node's turn to write outcomes (rule 8).

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Maximum number of runs at a time. Each takes a thread.
const MOST_RUNS: usize = 8;

/// Number of runs for which a node leaves the outcomes to each node before it: about two seconds.
const PATIENCE: usize = 40;

/// The state that the runs of one table share.
#[derive(Default)]
pub(crate) struct Judging {
    runs: AtomicUsize,
    /// Number of runs that could have written an outcome, since a peer last wrote one.
    waited: AtomicUsize,
}

impl Judging {
    /// Begins a run, unless one is at work: a second would resolve the same keys. Runs that may
    /// hang in one of `stuck` calls do not count.
    pub(crate) fn begin(&self, stuck: usize) -> bool {
        let one_more = |runs| (runs <= stuck && runs < MOST_RUNS).then_some(runs + 1);
        self.runs.fetch_update(Relaxed, Relaxed, one_more).is_ok()
    }

    /// Ends a run.
    pub(crate) fn end(&self, has_decided: bool) {
        self.waited.fetch_add(has_decided.into(), Relaxed);
        self.runs.fetch_sub(1, Relaxed);
    }

    /// Notes that a peer writes outcomes.
    pub(in crate::table) fn yield_to_peer(&self) {
        self.waited.store(0, Relaxed);
    }

    /// Returns true if the `rank` nodes before this one have let their turns pass.
    pub(crate) fn has_outwaited(&self, rank: usize) -> bool {
        self.waited.load(Relaxed) >= rank * PATIENCE
    }
}
