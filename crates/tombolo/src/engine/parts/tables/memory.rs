//! Monitoring of the node's memory: warnings, eviction, compaction, and the limit at which a
//! joining node gives up.

use super::Tables;
use crate::engine::parts::life::Life;
use crate::engine::schedule::Turn;
use crate::model::error::StopReason;
use crate::model::memory::{WARNS_AT, warning, warning_while_joining};
use std::time::Duration;
use tombolo_core::Evict;
use tombolo_platform::task::Blocking;
use tombolo_status::{MemoryStatus, ProgressStatus};
use tombolo_store::Compaction;

/// Percentages of the limit at which a warning is logged.
const MARKS: [u64; 3] = [80, 90, 100];

/// Percentage points by which usage must fall below a threshold before its warning can repeat.
const APART: u64 = 5;

/// Percentage of the limit at which a node gives up joining its cluster. Above 100, because the
/// others can be full, and a node that starts fresh needs a little more than they do.
const GIVES_UP_AT: u64 = 125;

/// Number of freed bytes above which memory is returned to the system.
const SLACK: u64 = 2 << 20;

/// Time for which uses of keys are collected for one report.
const REPORT: Duration = Duration::from_millis(20);

/// Least time for which a compaction works before it yields.
const COMPACTION_TIME_SLICE: Duration = Duration::from_micros(200);

/// The memory estimate is given only after one in this many expected records has arrived.
const TELLING: u64 = 20;

/// State that one look at the memory leaves for the next.
#[derive(Default)]
pub(in crate::engine) struct Watch {
    alarm: Alarm,
    slack: Slack,
    strain: Strain,
    /// The task that returns free memory to the system.
    trimming: Option<Blocking<()>>,
}

impl Tables {
    /// Acts on the last measurement: returns free memory, warns and evicts. Returns false if the
    /// memory has no limit.
    pub(in crate::engine) fn watch_memory(
        &self,
        life: &Life,
        watch: &mut Watch,
        is_joining: bool,
    ) -> bool {
        let Watch { alarm, slack, strain, trimming } = watch;
        let memory = self.memory_status();
        let elsewhere = tombolo_store::allocated_elsewhere();
        let limit = memory.limit.map_or(usize::MAX, |limit| limit as usize);
        tombolo_store::set_room(limit.saturating_sub(elsewhere));
        if trimming.as_ref().is_none_or(Blocking::is_finished) {
            // Returning memory can take long, and would hold up the other tasks of this thread.
            let trim = || life.runtime().spawn_blocking(tombolo_store::trim_elsewhere);
            *trimming = slack.is_due(elsewhere as u64, memory.used).then(trim);
        }
        let Some(percent) = memory.percent() else { return false };
        if percent >= WARNS_AT
            && alarm.rings(percent)
            && let Some(warning) = warning(&memory, self.has_caches())
        {
            // Say it early: the system may kill the process before it reaches `GIVES_UP_AT`.
            let warning = if is_joining { warning_while_joining(&memory) } else { warning };
            tracing::warn!("{warning}");
        }
        // Eviction by writes is not keeping up, for example because the limit was lowered.
        let has_risen = strain.has_risen(self.memory.records(), limit);
        strain.is_evicting = (strain.is_evicting || has_risen && !is_joining)
            && self.memory.is_very_short()
            // That is the part of the limit that `Memory::is_very_short` requires to be free.
            && self.caches.evict(limit / 128);
        true
    }

    /// Returns true if a table evicts keys when the memory is full.
    pub(crate) fn has_caches(&self) -> bool {
        self.all().iter().any(|table| table.declaration().evict != Evict::NoEviction)
    }

    pub(crate) fn memory_status(&self) -> MemoryStatus {
        let reserved = self.memory.reserved_for_clients() as u64;
        MemoryStatus {
            clients: self.memory.held() as u64,
            reserved_for_clients: self.memory.limit().map(|_| reserved),
            evicted_clients: self.memory.closed_accounts(),
            used: self.memory.used(),
            limit: self.memory.limit(),
            evicted: self.memory.evicted(),
        }
    }

    /// Returns the reason to stop, if the memory is too small for a node that has yet to join.
    pub(in crate::engine) fn lack_of_memory(&self) -> Option<StopReason> {
        let memory = self.memory_status();
        let over = memory.percent().is_some_and(|percent| percent >= GIVES_UP_AT);
        over.then(|| StopReason::Memory { limit: memory.limit.unwrap_or_default() })
    }

    /// Estimates the bytes that this node needs for the tables that it is being filled with. `None`
    /// as long as too few records have arrived.
    pub(crate) fn expected_memory(&self, progress: &ProgressStatus) -> Option<u64> {
        let ProgressStatus { expected, received, .. } = *progress;
        let telling = received > 0 && received >= expected / TELLING;
        let all = u128::from(self.memory.used()) * u128::from(expected.max(received));
        telling.then(|| (all / u128::from(received)) as u64)
    }

    /// Tells the peers which keys were used here, until the node ends.
    pub(in crate::engine) async fn report_uses(&self) {
        loop {
            self.lists.used.filled().await;
            tokio::time::sleep(REPORT).await;
            for table in self.with_ids(&self.lists.used.take()) {
                table.report_uses();
                tokio::task::yield_now().await;
            }
        }
    }

    /// Moves records whenever the heap has too many gaps, until the node ends.
    pub(in crate::engine) async fn compact(&self) {
        let mut round = 0;
        let mut turn = Turn::new(COMPACTION_TIME_SLICE);
        loop {
            let mut compaction = Compaction::next(&mut round).await;
            for table in self.all() {
                let mut next = Some(0);
                while let Some(from) = next {
                    next = table.peek(|machine| machine.store_mut().compact(from, &mut compaction));
                    if !compaction.is_behind() {
                        turn.pass().await;
                    }
                }
            }
        }
    }
}

/// Memory outside of the records that was used and is free, but may still belong to the process.
/// Tombstones and the indexes of collections take such memory.
#[derive(Default)]
struct Slack {
    /// Peak usage in bytes since free memory was last returned to the system.
    most: u64,
}

impl Slack {
    /// Returns true if the bytes `elsewhere` have fallen by a noticeable part of all `used` ones.
    fn is_due(&mut self, elsewhere: u64, used: u64) -> bool {
        self.most = self.most.max(elsewhere);
        let is_due = self.most - elsewhere > SLACK.max(used / 64);
        if is_due {
            self.most = elsewhere;
        }
        is_due
    }
}

/// The cause of eviction in the background. A node whose records do not grow must not begin with it
/// only because it has become a leader: its deletes would reach the others after a split.
#[derive(Default)]
struct Strain {
    records: usize,
    limit: usize,
    is_evicting: bool,
}

impl Strain {
    /// Returns true if the `records` have grown since the last call, or the `limit` has fallen.
    fn has_risen(&mut self, records: usize, limit: usize) -> bool {
        let has_risen = records > self.records || limit < self.limit;
        self.records = records;
        self.limit = limit;
        has_risen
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

#[cfg(test)]
mod tests {
    use super::{Alarm, Slack};

    #[test]
    fn memory_is_returned_once_after_each_fall_in_usage() {
        let mut slack = Slack::default();
        let used = [10, 200, 198, 190, 190, 20, 20, 21, 20, 200, 199];
        let due: Vec<bool> =
            used.into_iter().map(|mib| slack.is_due(mib << 20, 256 << 20)).collect();
        let at: Vec<usize> = (0..due.len()).filter(|at| due[*at]).collect();
        assert_eq!(at, [3, 5]);
    }

    #[test]
    fn each_mark_is_logged_once_until_the_memory_was_lower() {
        let mut alarm = Alarm::default();
        let percents = [10, 79, 80, 85, 79, 81, 95, 89, 91, 100, 130, 96, 100, 94, 100, 20, 80];
        let rings: Vec<u64> = percents.into_iter().filter(|it| alarm.rings(*it)).collect();
        assert_eq!(rings, [80, 95, 100, 100, 80]);
    }
}
