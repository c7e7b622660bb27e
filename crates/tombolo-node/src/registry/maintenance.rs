//! Upkeep of the tables: stable tombstones, expired values, and the records of dropped tables.

use super::Tables;
use crate::callback::Callbacks;
use crate::callback::events::NodeEvent;
use crate::callback::policy::{Verdict, common_expiry};
use crate::clock::now;
use crate::error::StopReason;
use crate::lifecycle::Life;
use crate::memory::warnings::{WARNS_AT, warning, warning_while_joining};
use crate::schedule::Turn;
use crate::table::RawTable;
use std::collections::VecDeque;
use std::time::Duration;
use tombolo_core::{
    EntryRef, Evict, Resolution, ResolvableKey, Store, SweepScope, TableId, WalkCursor,
};
use tombolo_platform::task::Blocking;
use tombolo_status::{MemoryStatus, ProgressStatus};
use tombolo_store::Compaction;

/// Least time for which the upkeep task works on tables before it yields.
const GC_TIME_SLICE: Duration = Duration::from_micros(500);

/// Number of rounds of upkeep in which each table at rest is looked at once.
const REST: usize = 100;

/// The tables at rest that wait for their turn. The memory of atomic operations grows old although
/// nothing happens to a table.
#[derive(Default)]
pub(crate) struct Resting {
    tables: Vec<RawTable>,
    /// Number of tables for each round.
    share: usize,
}

impl Tables {
    /// Does one round of upkeep, in short steps. A table with more to do goes to the end of the
    /// queue, so that it does not hold up the others.
    pub(crate) async fn keep_up(&self, life: &Life, resting: &mut Resting, may_sweep: SweepScope) {
        self.wipe_dropped(life);
        let unkept = self.with_ids(&self.lists.unkept.take());
        if resting.tables.is_empty() {
            resting.tables = self.all();
            resting.share = resting.tables.len().div_ceil(REST);
        }
        let in_turn = resting.tables.drain(resting.tables.len().saturating_sub(resting.share)..);
        let mut busy: VecDeque<_> = unkept.into_iter().chain(in_turn).collect();
        let mut turn = Turn::new(GC_TIME_SLICE);
        while let Some(table) = busy.pop_front() {
            if table.upkeep(may_sweep) {
                busy.push_back(table);
            }
            turn.pass().await;
        }
    }

    /// Frees the records of dropped tables. Programs and connections may hold such tables for long.
    fn wipe_dropped(&self, life: &Life) {
        let dropped = std::mem::take(&mut *self.registry.dropped.lock());
        if dropped.is_empty() {
            return;
        }
        let is_in_use =
            |table: &RawTable| self.get(table.id()).is_some_and(|it| it.is_same_table(table));
        assert!(!dropped.iter().any(is_in_use), "only tables that nobody can open are wiped");
        // Freeing a large table would hold up the other tasks of this thread.
        life.runtime().spawn_blocking(move || {
            for table in dropped {
                let mut next = Some(WalkCursor::START);
                while let Some(from) = next {
                    next = table.peek(|machine| machine.wipe(&from));
                }
                // A dropped table gets no more garbage collection, which would otherwise do these
                // two steps.
                while table.peek(|machine| machine.store_mut().take_cleared()).is_some() {}
                table.peek(|machine| machine.store_mut().free_removed());
                table.access().running().cancel();
            }
        });
    }
}

// MERGED: The resolution of siblings (rule 8).

/// Largest number of keys whose siblings are resolved in one run.
const RESOLVABLE: usize = 256;

impl Tables {
    /// Resolves siblings of a table by its policy, on a thread that may block: the policy may call
    /// resolvers of the program. [`Effect::Judge`](tombolo_core::Effect::Judge) explains `rank`.
    pub(crate) fn judge(
        &self,
        life: &Life,
        callbacks: &Callbacks,
        id: TableId,
        rank: Option<usize>,
    ) {
        let Some(table) = self.get(id) else { return };
        if !table.judging().begin(table.judge().stuck_calls()) {
            return;
        }
        let callbacks = callbacks.clone();
        life.runtime().spawn_blocking(move || {
            // The siblings are copied, so that the policy runs while the table is not locked.
            let resolvable = table.with(|machine| machine.resolvable(now(), RESOLVABLE));
            // The nodes before this one may lack the function.
            let is_next = |rank| table.judge().calls_program && table.judging().has_outwaited(rank);
            let mut has_decided = false;
            for resolvable in &resolvable {
                let leads = rank.is_some_and(|rank| rank == 0 || is_next(rank));
                has_decided |= decide(&callbacks, &table, resolvable, leads);
            }
            table.judging().end(has_decided);
        });
    }
}

/// Returns true if the policy decides the key. Writes the outcome only if this node `leads`.
fn decide(
    callbacks: &Callbacks,
    table: &RawTable,
    resolvable: &ResolvableKey,
    leads: bool,
) -> bool {
    let write = |resolved: Resolution<'_>| {
        table.with_writer(|writer| writer.resolve(resolvable, resolved));
    };
    let siblings: Vec<EntryRef<'_>> = resolvable.siblings.iter().map(|one| one.as_ref()).collect();
    let judge = table.judge();
    let is_on_its_way = judge.awaits_function() && !table.judging().is_function_missing();
    let is_early = is_on_its_way || resolvable.agree() && judge.lacks_function();
    if is_early || judge.is_stuck(&resolvable.key) {
        return false;
    }
    // Equal values are not a conflict, whatever the policy.
    let verdict = if resolvable.agree() {
        Verdict::Keep(siblings.len() - 1)
    } else {
        judge.judge(&resolvable.key, &siblings)
    };
    let key = String::from_utf8_lossy(&resolvable.key);
    // The key may have changed while the policy was deciding. The table then ignores the
    // verdict.
    match verdict {
        Verdict::Unresolved(cause) => {
            if table.with(|machine| machine.alarm(resolvable, now(), &cause)) {
                tracing::warn!(table = table.name(), %key, cause, "a conflict is unresolved");
                let name = table.name().to_owned();
                let key = resolvable.key.to_vec();
                callbacks.tell(NodeEvent::Conflict { table: name, key, cause });
            }
            return false;
        }
        // Only one node of an island writes outcomes: those of two nodes would be siblings
        // again.
        _ if !leads => {}
        Verdict::Keep(at) => {
            if !resolvable.agree() && judge.lacks_field(&siblings) {
                tracing::warn!(
                    table = table.name(),
                    %key,
                    "some values in conflict lack the field that the policy compares"
                );
            }
            let kept = &resolvable.siblings[at];
            // With a user function, rewrite the chosen value instead of deleting the others.
            // Two nodes may choose differently, and each would delete the value that the other
            // keeps.
            let resolved = match (&kept.value, judge.calls_program) {
                (Some(value), true) => Resolution::Value { value, expires: kept.expires },
                _ => table.peek(|machine| machine.keeping(kept)),
            };
            write(resolved);
        }
        Verdict::Value(value) => {
            let expires = common_expiry(&siblings);
            write(Resolution::Value { value: &value, expires });
        }
        Verdict::Delete => write(Resolution::Delete),
    }
    true
}

// MERGED: Monitoring of the node's memory: warnings, eviction, compaction, and the limit at which a
// joining node gives up.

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
pub(crate) struct Watch {
    alarm: Alarm,
    slack: Slack,
    strain: Strain,
    /// The task that returns free memory to the system.
    trimming: Option<Blocking<()>>,
}

impl Tables {
    /// Acts on the last measurement: returns free memory, warns and evicts. Returns false if the
    /// memory has no limit.
    pub(crate) fn watch_memory(&self, life: &Life, watch: &mut Watch, is_joining: bool) -> bool {
        let Watch { alarm, slack, strain, trimming } = watch;
        let memory = self.memory_status();
        let elsewhere = tombolo_store::allocated_elsewhere();
        let limit = memory.limit.map_or(usize::MAX, |limit| limit as usize);
        tombolo_store::set_heap_limit(limit.saturating_sub(elsewhere));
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
    pub(crate) fn lack_of_memory(&self) -> Option<StopReason> {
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
    pub(crate) async fn report_uses(&self) {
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
    pub(crate) async fn compact(&self) {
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
