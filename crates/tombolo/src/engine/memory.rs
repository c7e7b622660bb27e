//! Monitoring of the node's memory: warnings, eviction, and stopping a joining node that has too
//! little.

use crate::engine::{Engine, rounds};
use crate::model::error::StopReason;
use crate::model::memory::MemoryStatus;
use crate::model::table::ProgressStatus;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;
use tombolo_core::JoinState;

/// Interval at which memory usage is measured.
const LOOK: Duration = Duration::from_millis(100);

/// The same while the node joins. A sync can then fill a small container between two usual looks.
const LOOK_WHILE_JOINING: Duration = Duration::from_millis(10);

/// Percentages of the limit at which a warning is logged.
const MARKS: [u64; 3] = [80, 90, 100];

/// Percentage points by which usage must fall below a threshold before its warning can repeat.
const APART: u64 = 5;

/// Percentage of the limit at which a node gives up joining its cluster. Above 100, because the
/// others can be full, and a node that starts fresh needs a little more than they do.
const GIVES_UP_AT: u64 = 125;

/// Number of freed bytes above which memory is returned to the system.
const SLACK: u64 = 16 << 20;

/// The memory estimate is given only after one in this many expected records has arrived.
const TELLING: u64 = 20;

/// Watches the memory until the node ends.
pub(crate) async fn run(engine: Arc<Engine>) {
    let rest = engine.detector.rest();
    let mut alarm = Alarm::default();
    let mut slack = Slack::default();
    let mut returning = None;
    let mut is_joining = true;
    loop {
        let look = if is_joining { LOOK_WHILE_JOINING } else { LOOK };
        // Measure often only while tables change, because they are what makes memory grow.
        rounds::next(look, rest, engine.lists.unkept.filled()).await;
        is_joining = is_joining && engine.node.lock().join_state() != JoinState::Joined;
        let memory = engine.memory_status();
        if returning.as_ref().is_none_or(JoinHandle::is_finished) {
            tombolo_store::note_growth();
            // Returning memory can take long, and would hold up the other tasks of this thread.
            returning = slack.is_due(memory.used).then(|| {
                let owner = Arc::clone(&engine);
                engine.runtime.spawn_blocking(move || owner.give_back())
            });
        }
        let Some(percent) = memory.percent() else { continue };
        if let Some(warning) = memory.warning().filter(|_| alarm.rings(percent)) {
            // Say it early: the system may kill the process before it reaches `GIVES_UP_AT`.
            let warning = if is_joining { memory.warning_while_joining() } else { warning };
            tracing::warn!("{warning}");
        }
        // Eviction by writes is not keeping up, for example because tables without an eviction
        // policy grow.
        if engine.memory.is_very_short() {
            engine.evict();
        }
        engine.gives_up();
    }
}

/// Memory that was used and is free now, but may still belong to the process.
#[derive(Default)]
struct Slack {
    /// Peak usage in bytes since free memory was last returned to the system.
    most: u64,
    /// Bytes in use at the last measurement.
    last: u64,
}

impl Slack {
    /// Returns true if much memory was freed and no more is being freed.
    fn is_due(&mut self, used: u64) -> bool {
        // Wait until usage stops falling: returning memory holds a lock that the deletes need.
        let is_falling = used + SLACK / 8 < self.last;
        self.last = used;
        self.most = self.most.max(used);
        let is_due = !is_falling && self.most - used > SLACK.max(used / 4);
        if is_due {
            self.most = used;
        }
        is_due
    }
}

/// State of the memory warnings. Each threshold is logged once.
#[derive(Default)]
struct Alarm {
    /// Number of thresholds that were logged.
    logged: usize,
}

impl Alarm {
    /// Returns true if usage has reached a threshold that is not logged yet.
    fn rings(&mut self, percent: u64) -> bool {
        let reached = |percent| MARKS.iter().filter(|mark| percent >= **mark).count();
        // Re-arm any threshold that usage has fallen well below.
        self.logged = self.logged.min(reached(percent + APART));
        let is_new = reached(percent) > self.logged;
        self.logged = self.logged.max(reached(percent));
        is_new
    }
}

impl Engine {
    pub(crate) fn memory_status(&self) -> MemoryStatus {
        MemoryStatus {
            used: self.memory.look(),
            limit: self.memory.limit(),
            evicted: self.memory.evicted(),
        }
    }

    /// Returns free memory to the system. Fragmented records are compacted first.
    fn give_back(&self) {
        tombolo_store::give_back(|compaction| {
            for table in self.registry.all() {
                let mut next = Some(0);
                while let Some(from) = next.filter(|_| !self.running.is_cancelled()) {
                    next = table.peek(|machine| machine.store_mut().compact(from, compaction));
                    // Yield, so that a writer that waits for the table's lock can take it.
                    std::thread::yield_now();
                }
            }
        });
    }

    /// Evicts a little from every table that allows it. Writes make room for themselves, but tables
    /// without an eviction policy grow too, and the limit can be lowered.
    fn evict(&self) {
        let tables = self.registry.all();
        // The shares add up to the 1/128 of the limit that `Memory::is_very_short` requires to be
        // free.
        let share = self.memory.limit().unwrap_or_default() / 128 / tables.len().max(1) as u64;
        // A joining node may be the only one that is short of memory, and a delete reaches every
        // node.
        for table in tables.iter().filter(|table| table.is_writable()) {
            table.write(|writer| writer.evict(share as usize));
        }
    }

    /// Stops the node if it has not joined its cluster and cannot hold the tables. Returns true if
    /// it has stopped.
    pub(crate) fn gives_up(&self) -> bool {
        let memory = self.memory_status();
        let over = memory.percent().is_some_and(|percent| percent >= GIVES_UP_AT);
        if over && self.node.lock().join_state() != JoinState::Joined {
            self.stop(StopReason::Memory { limit: memory.limit.unwrap_or_default() });
        }
        self.running.is_cancelled()
    }

    /// Estimates the bytes that this node needs for the tables that it is being filled with. `None`
    /// as long as too few records have arrived.
    pub(crate) fn expected_memory(&self, progress: &ProgressStatus) -> Option<u64> {
        let ProgressStatus { expected, received, .. } = *progress;
        let telling = received > 0 && received >= expected / TELLING;
        let all = u128::from(self.memory.look()) * u128::from(expected.max(received));
        telling.then(|| (all / u128::from(received)) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::{Alarm, Slack};

    #[test]
    fn memory_is_returned_once_after_each_fall_in_usage() {
        let mut slack = Slack::default();
        let used = [10, 200, 190, 150, 20, 20, 20, 30, 10, 200, 199, 100, 100];
        let due: Vec<bool> = used.into_iter().map(|mib| slack.is_due(mib << 20)).collect();
        let at: Vec<usize> = (0..due.len()).filter(|at| due[*at]).collect();
        assert_eq!(at, [5, 12]);
    }

    #[test]
    fn each_mark_is_logged_once_until_the_memory_was_lower() {
        let mut alarm = Alarm::default();
        let percents = [10, 79, 80, 85, 79, 81, 95, 89, 91, 100, 130, 96, 100, 94, 100, 20, 80];
        let rings: Vec<u64> = percents.into_iter().filter(|it| alarm.rings(*it)).collect();
        assert_eq!(rings, [80, 95, 100, 100, 80]);
    }
}
