//! Upkeep of the tables: stable tombstones, expired values, and the records of dropped tables.

use super::TableRegistry;
use crate::callback::Callbacks;
use crate::callback::events::NodeEvent;
use crate::callback::policy::{PolicyDecision, common_expiry};
use crate::clock::now;
use crate::error::StopReason;
use crate::lifecycle::Lifecycle;
use crate::memory::warnings::{WARN_PERCENT, warning, warning_while_joining};
use crate::schedule::TimeSlice;
use crate::table::RawTable;
use crate::timeouts::{COMPACTION_TIME_SLICE, GC_TIME_SLICE, KEY_USE_REPORT_INTERVAL};
use std::collections::VecDeque;
use tombolo_core::{
    EntryRef, Evict, Resolution, ResolvableKey, Store, SweepScope, TableId, WalkCursor,
};
use tombolo_platform::task::Blocking;
use tombolo_status::{MemoryStatus, ProgressStatus};
use tombolo_store::Compaction;

/// Number of rounds of upkeep in which each table at rest is looked at once.
const IDLE_CHECK_ROUNDS: usize = 100;

/// Largest number of keys whose siblings are resolved in one run.
const MAX_KEYS_PER_PASS: usize = 256;

/// Percentages of the limit at which a warning is logged.
const WARNING_THRESHOLDS: [u64; 3] = [80, 90, 100];

/// Percentage points by which usage must fall below a threshold before its warning can repeat.
const WARNING_HYSTERESIS: u64 = 5;

/// Percentage of the limit at which a node gives up joining its cluster. Above 100, because the
/// others can be full, and a node that starts fresh needs a little more than they do.
const JOIN_ABORT_PERCENT: u64 = 125;

/// Number of freed bytes above which memory is returned to the system.
const MIN_TRIM_BYTES: u64 = 2 << 20;

/// The memory estimate is given only after one in this many expected records has arrived.
const ESTIMATE_SAMPLE_DIVISOR: u64 = 20;

/// The tables at rest that wait for their turn. The memory of atomic operations grows old although
/// nothing happens to a table.
#[derive(Default)]
pub(crate) struct IdleTables {
    tables: Vec<RawTable>,
    /// Number of tables for each round.
    per_round: usize,
}

/// State that one look at the memory leaves for the next.
#[derive(Default)]
pub(crate) struct MemoryMonitor {
    warnings: WarningState,
    trim_trigger: TrimTrigger,
    eviction_trigger: EvictionTrigger,
    /// The task that returns free memory to the system.
    trimming: Option<Blocking<()>>,
}

impl TableRegistry {
    /// Does one round of upkeep, in short steps. A table with more to do goes to the end of the
    /// queue, so that it does not hold up the others.
    pub(crate) async fn collect_garbage(
        &self,
        life: &Lifecycle,
        idle: &mut IdleTables,
        may_sweep: SweepScope,
    ) {
        self.wipe_dropped(life);
        let gc_due = self.with_ids(&self.lists.gc_due.take());
        if idle.tables.is_empty() {
            idle.tables = self.all();
            idle.per_round = idle.tables.len().div_ceil(IDLE_CHECK_ROUNDS);
        }
        let in_turn = idle.tables.drain(idle.tables.len().saturating_sub(idle.per_round)..);
        let mut busy: VecDeque<_> = gc_due.into_iter().chain(in_turn).collect();
        let mut turn = TimeSlice::new(GC_TIME_SLICE);
        while let Some(table) = busy.pop_front() {
            if table.gc_step(may_sweep) {
                busy.push_back(table);
            }
            turn.yield_if_over().await;
        }
    }

    /// Frees the records of dropped tables. Programs and connections may hold such tables for long.
    fn wipe_dropped(&self, life: &Lifecycle) {
        let dropped = std::mem::take(&mut *self.index.dropped.lock());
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
                    next = table.peek_core(|core| core.wipe(&from));
                }
                // A dropped table gets no more garbage collection, which would otherwise do these
                // two steps.
                while table.peek_core(|core| core.store_mut().take_cleared()).is_some() {}
                table.peek_core(|core| core.store_mut().free_removed());
                table.access().running().cancel();
            }
        });
    }

    /// Resolves siblings of a table by its policy, on a thread that may block: the policy may call
    /// resolvers of the program. [`Effect::ConflictResolver`](tombolo_core::Effect::ConflictResolver) explains `rank`.
    pub(crate) fn resolve_conflicts(
        &self,
        life: &Lifecycle,
        callbacks: &Callbacks,
        id: TableId,
        rank: Option<usize>,
    ) {
        let Some(table) = self.get(id) else { return };
        if !table.resolution_passes().try_start(table.conflict_resolver().stuck_calls()) {
            return;
        }
        let callbacks = callbacks.clone();
        life.runtime().spawn_blocking(move || {
            // The siblings are copied, so that the policy runs while the table is not locked.
            let resolvable = table.with_core(|core| core.resolvable(now(), MAX_KEYS_PER_PASS));
            // The nodes before this one may lack the function.
            let is_next = |rank| {
                table.conflict_resolver().calls_application
                    && table.resolution_passes().has_waited_for_rank(rank)
            };
            let mut has_decided = false;
            for resolvable in &resolvable {
                let leads = rank.is_some_and(|rank| rank == 0 || is_next(rank));
                has_decided |= resolve_key(&callbacks, &table, resolvable, leads);
            }
            table.resolution_passes().finish(has_decided);
        });
    }

    /// Acts on the last measurement: returns free memory, warns and evicts. Returns false if the
    /// memory has no limit.
    pub(crate) fn watch_memory(
        &self,
        life: &Lifecycle,
        monitor: &mut MemoryMonitor,
        is_joining: bool,
    ) -> bool {
        let MemoryMonitor { warnings, trim_trigger, eviction_trigger, trimming } = monitor;
        let memory = self.memory_status();
        let elsewhere = tombolo_store::allocated_elsewhere();
        let limit = memory.limit.map_or(usize::MAX, |limit| limit as usize);
        tombolo_store::set_heap_limit(limit.saturating_sub(elsewhere));
        if trimming.as_ref().is_none_or(Blocking::is_finished) {
            // Returning memory can take long, and would hold up the other tasks of this thread.
            let trim = || life.runtime().spawn_blocking(tombolo_store::trim_elsewhere);
            *trimming = trim_trigger.is_due(elsewhere as u64, memory.used).then(trim);
        }
        let Some(percent) = memory.percent() else { return false };
        if percent >= WARN_PERCENT
            && warnings.should_warn(percent)
            && let Some(warning) = warning(&memory, self.has_evicting_table())
        {
            // Say it early: the system may kill the process before it reaches `JOIN_ABORT_PERCENT`.
            let warning = if is_joining { warning_while_joining(&memory) } else { warning };
            tracing::warn!("{warning}");
        }
        // Eviction by writes is not keeping up, for example because the limit was lowered.
        let has_risen = eviction_trigger.has_risen(self.memory.records(), limit);
        eviction_trigger.is_evicting = (eviction_trigger.is_evicting || has_risen && !is_joining)
            && self.memory.is_nearly_full()
            // That is the part of the limit that `Memory::is_nearly_full` requires to be free.
            && self.evictable_tables.evict(limit / 128);
        true
    }

    /// Returns true if a table evicts keys when the memory is full.
    pub(crate) fn has_evicting_table(&self) -> bool {
        self.all().iter().any(|table| table.config().evict != Evict::NoEviction)
    }

    pub(crate) fn memory_status(&self) -> MemoryStatus {
        let reserved = self.memory.reserved_for_clients() as u64;
        MemoryStatus {
            clients: self.memory.client_bytes() as u64,
            reserved_for_clients: self.memory.limit().map(|_| reserved),
            evicted_clients: self.memory.closed_accounts(),
            used: self.memory.used(),
            limit: self.memory.limit(),
            evicted: self.memory.evicted(),
        }
    }

    /// Returns the reason to stop, if the memory is too small for a node that has yet to join.
    pub(crate) fn out_of_memory_reason(&self) -> Option<StopReason> {
        let memory = self.memory_status();
        let over = memory.percent().is_some_and(|percent| percent >= JOIN_ABORT_PERCENT);
        over.then(|| StopReason::Memory { limit: memory.limit.unwrap_or_default() })
    }

    /// Estimates the bytes that this node needs for the tables that it is being filled with. `None`
    /// as long as too few records have arrived.
    pub(crate) fn expected_memory(&self, progress: &ProgressStatus) -> Option<u64> {
        let ProgressStatus { expected, received, .. } = *progress;
        let has_sample = received > 0 && received >= expected / ESTIMATE_SAMPLE_DIVISOR;
        let all = u128::from(self.memory.used()) * u128::from(expected.max(received));
        has_sample.then(|| (all / u128::from(received)) as u64)
    }

    /// Tells the peers which keys were used here, until the node ends.
    pub(crate) async fn report_uses(&self) {
        loop {
            self.lists.keys_used.non_empty().await;
            tokio::time::sleep(KEY_USE_REPORT_INTERVAL).await;
            for table in self.with_ids(&self.lists.keys_used.take()) {
                table.report_uses();
                tokio::task::yield_now().await;
            }
        }
    }

    /// Moves records whenever the heap has too many gaps, until the node ends.
    pub(crate) async fn compact(&self) {
        let mut round = 0;
        let mut turn = TimeSlice::new(COMPACTION_TIME_SLICE);
        loop {
            let mut compaction = Compaction::next(&mut round).await;
            for table in self.all() {
                let mut next = Some(0);
                while let Some(from) = next {
                    next = table.peek_core(|core| core.store_mut().compact(from, &mut compaction));
                    if !compaction.is_behind() {
                        turn.yield_if_over().await;
                    }
                }
            }
        }
    }
}

// MERGED: The resolution of siblings (rule 8).

/// Returns true if the policy decides the key. Writes the outcome only if this node `leads`.
fn resolve_key(
    callbacks: &Callbacks,
    table: &RawTable,
    resolvable: &ResolvableKey,
    leads: bool,
) -> bool {
    let write = |resolved: Resolution<'_>| {
        table.with_writer(|writer| writer.resolve(resolvable, resolved));
    };
    let siblings: Vec<EntryRef<'_>> = resolvable.siblings.iter().map(|one| one.as_ref()).collect();
    let resolver = table.conflict_resolver();
    let is_on_its_way =
        resolver.awaits_function() && !table.resolution_passes().is_function_missing();
    let is_early = is_on_its_way || resolvable.agree() && resolver.lacks_function();
    if is_early || resolver.is_stuck(&resolvable.key) {
        return false;
    }
    // Equal values are not a conflict, whatever the policy.
    let verdict = if resolvable.agree() {
        PolicyDecision::Keep(siblings.len() - 1)
    } else {
        resolver.decide(&resolvable.key, &siblings)
    };
    let key = String::from_utf8_lossy(&resolvable.key);
    // The key may have changed while the policy was deciding. The table then ignores the
    // verdict.
    match verdict {
        PolicyDecision::Unresolved(cause) => {
            if table.with_core(|core| core.alarm(resolvable, now(), &cause)) {
                tracing::warn!(table = table.name(), %key, cause, "a conflict is unresolved");
                let name = table.name().to_owned();
                let key = resolvable.key.to_vec();
                callbacks.emit(NodeEvent::Conflict { table: name, key, cause });
            }
            return false;
        }
        // Only one node of an island writes outcomes: those of two nodes would be siblings
        // again.
        _ if !leads => {}
        PolicyDecision::Keep(at) => {
            if !resolvable.agree() && resolver.lacks_field(&siblings) {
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
            let resolved = match (&kept.value, resolver.calls_application) {
                (Some(value), true) => Resolution::Value { value, expires: kept.expires },
                _ => table.peek_core(|core| core.keeping(kept)),
            };
            write(resolved);
        }
        PolicyDecision::Value(value) => {
            let expires = common_expiry(&siblings);
            write(Resolution::Value { value: &value, expires });
        }
        PolicyDecision::Delete => write(Resolution::Delete),
    }
    true
}

// MERGED: Monitoring of the node's memory: warnings, eviction, compaction, and the limit at which a
// joining node gives up.

/// Memory outside of the records that was used and is free, but may still belong to the process.
/// Tombstones and the indexes of collections take such memory.
#[derive(Default)]
struct TrimTrigger {
    /// Peak usage in bytes since free memory was last returned to the system.
    peak: u64,
}

impl TrimTrigger {
    /// Returns true if the bytes `elsewhere` have fallen by a noticeable part of all `used` ones.
    fn is_due(&mut self, elsewhere: u64, used: u64) -> bool {
        self.peak = self.peak.max(elsewhere);
        let is_due = self.peak - elsewhere > MIN_TRIM_BYTES.max(used / 64);
        if is_due {
            self.peak = elsewhere;
        }
        is_due
    }
}

/// The cause of eviction in the background. A node whose records do not grow must not begin with it
/// only because it has become a leader: its deletes would reach the others after a split.
#[derive(Default)]
struct EvictionTrigger {
    records: usize,
    limit: usize,
    is_evicting: bool,
}

impl EvictionTrigger {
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
struct WarningState {
    /// Number of thresholds that were logged.
    logged: usize,
}

impl WarningState {
    /// Returns true if usage has reached a threshold that is not logged yet.
    fn should_warn(&mut self, percent: u64) -> bool {
        let reached =
            |percent| WARNING_THRESHOLDS.iter().filter(|threshold| percent >= **threshold).count();
        // Re-arm any threshold that usage has fallen well below.
        self.logged = self.logged.min(reached(percent + WARNING_HYSTERESIS));
        let is_new = reached(percent) > self.logged;
        self.logged = self.logged.max(reached(percent));
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::{TrimTrigger, WarningState};

    #[test]
    fn memory_is_returned_once_after_each_fall_in_usage() {
        let mut trim_trigger = TrimTrigger::default();
        let used = [10, 200, 198, 190, 190, 20, 20, 21, 20, 200, 199];
        let due: Vec<bool> =
            used.into_iter().map(|mib| trim_trigger.is_due(mib << 20, 256 << 20)).collect();
        let at: Vec<usize> = (0..due.len()).filter(|at| due[*at]).collect();
        assert_eq!(at, [3, 5]);
    }

    #[test]
    fn each_threshold_is_logged_once_until_usage_has_fallen() {
        let mut warnings = WarningState::default();
        let percents = [10, 79, 80, 85, 79, 81, 95, 89, 91, 100, 130, 96, 100, 94, 100, 20, 80];
        let warned: Vec<u64> =
            percents.into_iter().filter(|it| warnings.should_warn(*it)).collect();
        assert_eq!(warned, [80, 95, 100, 100, 80]);
    }
}
