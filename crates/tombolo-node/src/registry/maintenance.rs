//! The background work on a node's tables. The engine's tasks decide when each kind of work runs.
//!
//! - **Garbage collection** frees tombstones that every node has seen, expired values, and the
//!   records of dropped tables: [`TableRegistry::collect_garbage`].
//! - **Conflict resolution** applies a table's policy to keys that have concurrent values
//!   (rule "Siblings"): [`TableRegistry::resolve_conflicts`].
//! - **Memory monitoring** logs warnings, evicts keys if the writers do not keep up, and returns
//!   free memory to the system: [`TableRegistry::watch_memory`].
//! - **Compaction** defragments the heap of the records: [`TableRegistry::compact`].
//!
//! This work shares threads and table locks with the clients. So it proceeds in short steps, and
//! releases the lock after each. Whatever may block, such as a conflict function of the
//! application, runs on a blocking thread.

use super::TableRegistry;
use crate::callback::Callbacks;
use crate::callback::events::NodeEvent;
use crate::callback::policy::{PolicyDecision, common_expiry};
use crate::clock::now;
use crate::error::StopReason;
use crate::lifecycle::Lifecycle;
use crate::memory::warnings::{WARN_PERCENT, warning, warning_while_joining};
use crate::scheduling::TimeSlice;
use crate::table::RawTable;
use crate::timeouts::{COMPACTION_TIME_SLICE, GC_TIME_SLICE, KEY_USE_REPORT_INTERVAL};
use std::collections::VecDeque;
use tombolo_core::{
    EntryRef, Evict, Resolution, ResolvableKey, Store, SweepScope, TableId, WalkCursor,
};
use tombolo_io::task::Blocking;
use tombolo_status::{MemoryStatus, ProgressStatus};
use tombolo_store::Compaction;

/// Number of garbage collection passes within which each idle table is visited once.
const IDLE_CHECK_PASSES: usize = 100;

/// Maximum number of keys that one conflict resolution pass handles.
const MAX_KEYS_PER_PASS: usize = 256;

/// Percentages of the memory limit at which a warning is logged.
const WARNING_THRESHOLDS: [u64; 3] = [80, 90, 100];

/// Percentage points by which usage must fall below a threshold before its warning can repeat.
const WARNING_HYSTERESIS: u64 = 5;

/// Percentage of the memory limit at which a node stops trying to join its cluster. It is above
/// 100, because the other nodes may be full, and a new node needs a little more memory than they
/// do.
const JOIN_ABORT_PERCENT: u64 = 125;

/// Minimum number of freed bytes for which it is worth returning memory to the system.
const MIN_TRIM_BYTES: u64 = 2 << 20;

/// A new node estimates how much memory it will need after its initial sync. It does so only once
/// 1/20 of the expected records has arrived, because a smaller sample would be unreliable.
const ESTIMATE_SAMPLE_DIVISOR: u64 = 20;

/// The tables that garbage collection visits in rotation, even if they have not changed. A table
/// remembers the ids of executed requests to detect retries, and even an idle table must free the
/// old ids.
#[derive(Default)]
pub(crate) struct IdleTables {
    tables: Vec<RawTable>,
    /// Number of tables that each pass visits.
    per_pass: usize,
}

/// The state that [`TableRegistry::watch_memory`] keeps between its calls.
#[derive(Default)]
pub(crate) struct MemoryMonitor {
    warnings: WarningState,
    trim_trigger: TrimTrigger,
    eviction_trigger: EvictionTrigger,
    /// The task that returns free memory to the system.
    trimming: Option<Blocking<()>>,
}

impl TableRegistry {
    /// Does one pass of garbage collection, on the tables that have requested it and on some idle
    /// ones. The tables take turns in short steps, so that a large table does not delay the others.
    pub(crate) async fn collect_garbage(
        &self,
        lifecycle: &Lifecycle,
        idle: &mut IdleTables,
        may_sweep: SweepScope,
    ) {
        self.wipe_dropped(lifecycle);
        let gc_due = self.with_ids(&self.lists.gc_due.take());
        if idle.tables.is_empty() {
            idle.tables = self.all();
            idle.per_pass = idle.tables.len().div_ceil(IDLE_CHECK_PASSES);
        }
        let idle_due = idle.tables.drain(idle.tables.len().saturating_sub(idle.per_pass)..);
        let mut busy: VecDeque<_> = gc_due.into_iter().chain(idle_due).collect();
        let mut turn = TimeSlice::new(GC_TIME_SLICE);
        while let Some(table) = busy.pop_front() {
            if table.gc_step(may_sweep) {
                busy.push_back(table);
            }
            turn.yield_if_over().await;
        }
    }

    /// Frees the records of dropped tables. It does not wait until the last `RawTable` handle of
    /// such a table is gone, because applications and connections may keep one for a long time.
    fn wipe_dropped(&self, lifecycle: &Lifecycle) {
        let dropped = std::mem::take(&mut *self.index.dropped.lock());
        if dropped.is_empty() {
            return;
        }
        let is_in_use =
            |table: &RawTable| self.get(table.id()).is_some_and(|it| it.is_same_table(table));
        assert!(!dropped.iter().any(is_in_use), "only tables that nobody can open are wiped");
        // Freeing a large table would hold up the other tasks of this thread.
        lifecycle.runtime().spawn_blocking(move || {
            for table in dropped {
                let mut next = Some(WalkCursor::START);
                while let Some(from) = next {
                    next = table.peek_core(|core| core.wipe(&from));
                }
                // Empty the store's list of records that range tombstones have deleted, and free
                // the memory of the removed records. Garbage collection normally does both, but
                // does not visit a dropped table.
                while table.peek_core(|core| core.store_mut().take_cleared()).is_some() {}
                table.peek_core(|core| core.store_mut().free_removed());
                table.access().running().cancel();
            }
        });
    }

    /// Starts a pass that applies a table's conflict policy to the keys with siblings. The pass
    /// runs on a blocking thread, because the policy may call the application. Does nothing if a
    /// pass is already running.
    ///
    /// Only one node should write the chosen values (the *resolutions*). `rank` is the number of
    /// nodes that have precedence over this one for that job, or `None` if this node must write
    /// none. See [`Effect::ResolveConflicts`](tombolo_core::Effect::ResolveConflicts).
    pub(crate) fn resolve_conflicts(
        &self,
        lifecycle: &Lifecycle,
        callbacks: &Callbacks,
        id: TableId,
        rank: Option<usize>,
    ) {
        let Some(table) = self.get(id) else { return };
        if !table.resolution_passes().try_start(table.conflict_resolver().stuck_calls()) {
            return;
        }
        let callbacks = callbacks.clone();
        lifecycle.runtime().spawn_blocking(move || {
            // The siblings are copied, so that the policy runs while the table is not locked.
            let resolvable = table.with_core(|core| core.resolvable(now(), MAX_KEYS_PER_PASS));
            // The node of rank 0 normally writes the resolutions. But the nodes before this one may
            // lack the application's conflict function, so step in if they have written nothing for
            // a while.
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

    /// Acts on the last measurement of the memory: returns free memory to the system, logs
    /// warnings, and evicts keys. Returns false if the node has no memory limit.
    pub(crate) fn watch_memory(
        &self,
        lifecycle: &Lifecycle,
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
            let trim = || lifecycle.runtime().spawn_blocking(tombolo_store::trim_elsewhere);
            *trimming = trim_trigger.is_due(elsewhere as u64, memory.used).then(trim);
        }
        let Some(percent) = memory.percent() else { return false };
        if percent >= WARN_PERCENT
            && warnings.should_warn(percent)
            && let Some(warning) = warning(&memory, self.has_evicting_table())
        {
            // Warn a joining node's operator early, because the system may kill the process before
            // it reaches `JOIN_ABORT_PERCENT`.
            let warning = if is_joining { warning_while_joining(&memory) } else { warning };
            tracing::warn!("{warning}");
        }
        // Writers normally evict for themselves. Evict here if they do not keep up, for example
        // because the limit was lowered.
        let has_risen = eviction_trigger.has_risen(self.memory.records(), limit);
        eviction_trigger.is_evicting = (eviction_trigger.is_evicting || has_risen && !is_joining)
            && self.memory.is_nearly_full()
            // `is_nearly_full` is true if less than 1/128 of the limit is free, so evict that much.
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

    /// Returns the reason to stop a joining node, if its memory is too small for the cluster's
    /// data.
    pub(crate) fn out_of_memory_reason(&self) -> Option<StopReason> {
        let memory = self.memory_status();
        let over = memory.percent().is_some_and(|percent| percent >= JOIN_ABORT_PERCENT);
        over.then(|| StopReason::Memory { limit: memory.limit.unwrap_or_default() })
    }

    /// Estimates the bytes that this node will need at the end of its initial sync, by
    /// extrapolating from the records received so far. Returns `None` until enough records have
    /// arrived.
    pub(crate) fn expected_memory(&self, progress: &ProgressStatus) -> Option<u64> {
        let ProgressStatus { expected, received, .. } = *progress;
        let has_sample = received > 0 && received >= expected / ESTIMATE_SAMPLE_DIVISOR;
        let all = u128::from(self.memory.used()) * u128::from(expected.max(received));
        has_sample.then(|| (all / u128::from(received)) as u64)
    }

    /// Reports to the peers which keys were used on this node, for their eviction policies. Runs
    /// until the node stops.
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

    /// Defragments the heap whenever it has too many gaps, by moving the records of all tables.
    /// Runs until the node stops.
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

/// Applies the table's policy to the siblings of one key. Returns true if the policy has chosen a
/// result. This node writes that result only if `leads` is true, which means that it is the one
/// node in charge of writing resolutions.
///
/// If the policy cannot decide, every node reports the key as unresolved, and the result is false.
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
    // Leave the key for a later pass if the policy's conflict function is not on this node yet but
    // may still come, or if an earlier call of the function for this key hangs.
    let is_on_its_way =
        resolver.awaits_function() && !table.resolution_passes().is_function_missing();
    let is_early = is_on_its_way || resolvable.agree() && resolver.lacks_function();
    if is_early || resolver.is_stuck(&resolvable.key) {
        return false;
    }
    // Equal values are not a conflict, whatever the policy.
    let resolution = if resolvable.agree() {
        PolicyDecision::Keep(siblings.len() - 1)
    } else {
        resolver.decide(&resolvable.key, &siblings)
    };
    let key = String::from_utf8_lossy(&resolvable.key);
    // The key may have changed while the policy was running. The core table then ignores the
    // decision.
    match resolution {
        PolicyDecision::Unresolved(cause) => {
            if table.with_core(|core| core.alarm(resolvable, now(), &cause)) {
                tracing::warn!(table = table.name(), %key, cause, "a conflict is unresolved");
                let name = table.name().to_owned();
                let key = resolvable.key.to_vec();
                callbacks.emit(NodeEvent::Conflict { table: name, key, cause });
            }
            return false;
        }
        // Only one node on each side of a partition writes resolutions. If two nodes did, their
        // resolutions would be concurrent writes, and so a new conflict.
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
            // If the application's function has chosen, write the chosen value again as a new
            // version, instead of only deleting the other siblings. That function may choose
            // differently on nodes A and B. Each node would then delete the value that the other
            // keeps, and no value would be left.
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

/// Decides when to return free memory to the system. Records live in a separate heap, which
/// compaction shrinks. This concerns only the general allocator, which has everything else, such as
/// tombstones and the indexes of collections.
#[derive(Default)]
struct TrimTrigger {
    /// Peak usage in bytes since free memory was last returned to the system.
    peak: u64,
}

impl TrimTrigger {
    /// Returns true if enough memory was freed to be worth returning to the system. `elsewhere` is
    /// the number of bytes allocated outside the heap of the records, and `used` is the node's
    /// total. `elsewhere` must have fallen from its peak by more than 1/64 of `used`, and by more
    /// than [`MIN_TRIM_BYTES`].
    fn is_due(&mut self, elsewhere: u64, used: u64) -> bool {
        self.peak = self.peak.max(elsewhere);
        let is_due = self.peak - elsewhere > MIN_TRIM_BYTES.max(used / 64);
        if is_due {
            self.peak = elsewhere;
        }
        is_due
    }
}

/// Decides when to start evicting in the background: only if the records have grown, or the limit
/// has fallen.
///
/// Being short of memory is not enough. Suppose that a small node B is cut off, and so becomes its
/// own leader. If B then evicted, its deletes would reach the other nodes after the partition,
/// although they have enough memory.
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
        // If usage has fallen well below a threshold, allow its warning to be logged again.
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
