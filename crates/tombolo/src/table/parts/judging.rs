//! The runs that resolve the siblings of a table, and this node's turn to write outcomes (rule 8).

use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tombolo_core::Millis;

/// Maximum number of runs at a time. Each takes a thread.
const MOST_RUNS: usize = 8;

/// Number of runs for which a node leaves the outcomes to each node before it: about two seconds.
const PATIENCE: usize = 40;

/// Tells whether some node can run the conflict function of a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum FunctionState {
    /// A node has the function, or the policy needs none.
    #[default]
    Available,
    /// The function was first found absent at this steady time. It may be on its way.
    AwaitedSince(Millis),
    /// The function has been absent for so long that the alarm is raised.
    Missing,
}

/// The state that the runs of one table share.
#[derive(Default)]
pub(crate) struct Judging {
    runs: AtomicUsize,
    /// Number of runs that could have written an outcome, since a peer last wrote one.
    waited: AtomicUsize,
    /// Only the engine's periodic check of functions writes this.
    function: Mutex<FunctionState>,
}

impl Judging {
    pub(crate) fn function_state(&self) -> FunctionState {
        *self.function.lock()
    }

    pub(crate) fn set_function_state(&self, state: FunctionState) {
        *self.function.lock() = state;
    }

    /// Returns true while the alarm for a missing conflict function is raised.
    pub(crate) fn is_function_missing(&self) -> bool {
        self.function_state() == FunctionState::Missing
    }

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
