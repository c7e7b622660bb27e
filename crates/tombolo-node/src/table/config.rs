//! A table's identity, which is fixed, and its configuration, which can be altered at run time.
//!
//! Every read and write needs some of these settings, so they are stored outside the table's lock.
//! [`LiveConfig`] keeps each setting in an [`ArcSwap`], which an alteration replaces under the
//! lock. A reader without the lock may briefly see a mix of old and new settings.
//!
//! [`ResolutionPasses`] coordinates the background *passes* that apply the conflict policy to keys
//! with concurrent values. Some policies call a *conflict function*, which is the application's own
//! code for merging such values. The write that stores the result is a *resolution*.

use super::backend::TableBackend;
use crate::acknowledgement::Receipt;
use crate::callback::Functions;
use crate::callback::policy::{ConflictResolver, has_function};
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use tombolo_core::{
    ConfigHistory, Encoding, Incarnation, Kind, Millis, NewTable, TableConfig, TableId, full_name,
};
use tombolo_data::TableRules;
use tombolo_store::Reader;

/// The suffix that is added to a table's name while a strict table has the same name: `orders` then
/// appears as `orders~shadowed`. Clients cannot create a name with this suffix.
const SHADOWED_SUFFIX: &str = "~shadowed";

/// Maximum number of passes that apply the conflict policy to one table's keys at the same time.
/// Each occupies a thread.
const MAX_CONCURRENT_PASSES: usize = 8;

/// Only one node should write the resolutions of conflicts, normally the one with the lowest id.
/// Before another node steps in, it waits this many passes over the conflicts, about two seconds,
/// for each peer with a lower id. For example, a node with two such peers writes only after 80
/// passes. See [`ResolutionPasses`].
const PASSES_PER_RANK: usize = 40;

/// The names of a table, and the facts about it that never change.
///
/// A strict table and another table can be created under one name, for example on two sides of a
/// network partition. The strict table keeps the name. The other table is *shadowed*: it keeps its
/// data, but this node shows `orders` as `orders~shadowed`.
pub(crate) struct TableIdentity {
    me: Incarnation,
    id: TableId,
    /// The original name followed by [`SHADOWED_SUFFIX`], such as `orders~shadowed`. The original
    /// name is a slice of this string, so it needs no field of its own.
    shadowed_name: String,
    is_shadowed: AtomicBool,
    /// Number of times that a table of this name was dropped before.
    generation: u32,
    kind: Kind,
    encoding: Encoding,
    backend: TableBackend,
}

impl TableIdentity {
    pub(crate) fn new(me: Incarnation, new: &NewTable<'_>) -> TableIdentity {
        let NewTable { id, name, generation, config, .. } = *new;
        let kind = config.kind;
        TableIdentity {
            me,
            id,
            shadowed_name: format!("{name}{SHADOWED_SUFFIX}"),
            is_shadowed: false.into(),
            generation,
            kind,
            encoding: config.encoding,
            backend: TableBackend::of(config),
        }
    }

    #[inline]
    pub(crate) fn me(&self) -> Incarnation {
        self.me
    }

    #[inline]
    pub(crate) fn id(&self) -> TableId {
        self.id
    }

    #[inline]
    pub(crate) fn name(&self) -> &str {
        if self.is_shadowed.load(Relaxed) { &self.shadowed_name } else { self.original_name() }
    }

    #[inline]
    pub(crate) fn original_name(&self) -> &str {
        &self.shadowed_name[..self.shadowed_name.len() - SHADOWED_SUFFIX.len()]
    }

    pub(crate) fn set_shadowed(&self, is_shadowed: bool) {
        self.is_shadowed.store(is_shadowed, Relaxed);
    }

    #[inline]
    pub(crate) fn kind(&self) -> Kind {
        self.kind
    }

    #[inline]
    pub(crate) fn encoding(&self) -> Encoding {
        self.encoding
    }

    #[inline]
    pub(crate) fn backend(&self) -> TableBackend {
        self.backend
    }

    pub(crate) fn full_name(&self) -> String {
        full_name(self.original_name(), self.generation)
    }

    #[inline]
    pub(crate) fn receipt(&self, seq: u64) -> Receipt {
        Receipt { origin: self.me, seq }
    }
}

/// The current configuration of a table, and the values that are derived from it. Readers take no
/// lock.
///
/// Invariant: a change of the configuration never changes the table's [`Kind`], and never makes a
/// table strict or non-strict.
pub(crate) struct LiveConfig {
    config: ArcSwap<TableConfig>,
    history: ArcSwap<ConfigHistory>,
    rules: ArcSwap<TableRules>,
    conflict_resolver: ArcSwap<ConflictResolver>,
    resolution_passes: ResolutionPasses,
}

impl LiveConfig {
    /// Derives the settings of a new table, and configures its `records` accordingly.
    pub(crate) fn new(
        name: &str,
        config: &TableConfig,
        history: &ConfigHistory,
        functions: &Arc<Functions>,
        records: &Reader,
    ) -> LiveConfig {
        LiveConfig {
            history: ArcSwap::from_pointee(history.clone()),
            config: ArcSwap::from_pointee(config.clone()),
            rules: ArcSwap::from_pointee(rules(config)),
            conflict_resolver: ArcSwap::new(configure_records(name, config, functions, records)),
            resolution_passes: ResolutionPasses::default(),
        }
    }

    /// Switches to an altered configuration. The caller holds the table's lock.
    pub(crate) fn alter(
        &self,
        name: &str,
        config: &TableConfig,
        history: ConfigHistory,
        functions: &Arc<Functions>,
        records: &Reader,
    ) {
        let clock_offset = self.rules().clock_offset;
        self.rules.store(Arc::new(TableRules { clock_offset, ..rules(config) }));
        let before = self.config.swap(Arc::new(config.clone()));
        debug_assert_eq!(before.kind, config.kind, "no alteration changes the kind");
        debug_assert_eq!(
            TableBackend::of(&before),
            TableBackend::of(config),
            "a table keeps its back end"
        );
        self.conflict_resolver.store(configure_records(name, config, functions, records));
        // Store the history last, so that a reader who sees the new history also sees the new
        // configuration.
        self.history.store(Arc::new(history));
    }

    /// Sets how far a strict table's time, which comes from the Raft log, is ahead of the cluster's
    /// wall-clock time. The caller holds the table's lock.
    #[cfg(feature = "strict")]
    pub(crate) fn set_clock_offset(&self, clock_offset: crate::clock::ClockOffset) {
        self.rules.store(Arc::new(TableRules { clock_offset, ..self.rules() }));
    }

    pub(crate) fn config(&self) -> Arc<TableConfig> {
        self.config.load_full()
    }

    pub(crate) fn config_history(&self) -> Arc<ConfigHistory> {
        self.history.load_full()
    }

    #[inline]
    pub(crate) fn rules(&self) -> TableRules {
        **self.rules.load()
    }

    pub(crate) fn conflict_resolver(&self) -> Arc<ConflictResolver> {
        self.conflict_resolver.load_full()
    }

    #[inline]
    pub(crate) fn resolution_passes(&self) -> &ResolutionPasses {
        &self.resolution_passes
    }
}

/// Configures the store for `config`. Installs a conflict resolver, which chooses the value that
/// readers see if a key has siblings, and returns that resolver. Also turns the tracking of key
/// usage on if the eviction policy needs it.
fn configure_records(
    name: &str,
    config: &TableConfig,
    functions: &Arc<Functions>,
    records: &Reader,
) -> Arc<ConflictResolver> {
    let conflict_resolver = Arc::new(ConflictResolver::new(name, config, functions));
    records.set_view(Arc::clone(&conflict_resolver) as _);
    records.set_tracks_usage(config.evict.goes_by_use());
    conflict_resolver
}

/// Returns the rules that transactions follow in a table with this configuration.
pub(crate) fn rules(config: &TableConfig) -> TableRules {
    TableRules { has_function: has_function(&config.policy), ..TableRules::of(config) }
}

/// Whether any node has the table's conflict function. A policy such as `resolve(NAME)` only names
/// the function, and the application must register its code.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum FunctionState {
    /// A node has the function, or the policy needs none.
    #[default]
    Available,
    /// No node has had the function since this monotonic time. The application may be about to
    /// register it, so there is no alarm yet.
    AwaitedSince(Millis),
    /// No node has had the function for so long that the node's status shows an alarm.
    Missing,
}

/// Coordinates the conflict resolution passes of one table (rule "Siblings").
///
/// A *pass* applies the conflict policy to keys with concurrent values. Its result for a key is a
/// *resolution*, a write that replaces those values. Every node runs passes, but only one should
/// write the resolutions, because the resolutions of two nodes would conflict again.
///
/// A node's *rank* is the number of its peers with a lower id, and the node of rank 0 normally
/// writes. That node may lack the application's conflict function, so a node of a higher rank steps
/// in if nobody has written for a while.
#[derive(Default)]
pub(crate) struct ResolutionPasses {
    /// The number of passes in progress.
    ///
    /// Invariant: `running <= MAX_CONCURRENT_PASSES`.
    running: AtomicUsize,
    /// How long this node has left it to the nodes with lower ids to replace siblings by the
    /// policy's choice. It counts the passes over the conflicts in which this node had such a write
    /// to make, and is reset when a peer makes one.
    passes_waited: AtomicUsize,
    /// Whether any node has the conflict function that the policy names. Only a periodic check in
    /// the engine changes this.
    function: Mutex<FunctionState>,
}

impl ResolutionPasses {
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

    /// Tries to start a *pass*, which applies the conflict policy to the keys that have siblings.
    /// After `true`, the caller must call [`ResolutionPasses::finish`].
    ///
    /// Returns `false` if a pass is running, because both would resolve the same keys. But
    /// `hung_calls` passes are stuck in the application's conflict function, and do not count as
    /// running. Otherwise one hung call would block the resolution of all other keys.
    pub(crate) fn try_start(&self, hung_calls: usize) -> bool {
        let one_more = |running| {
            (running <= hung_calls && running < MAX_CONCURRENT_PASSES).then_some(running + 1)
        };
        self.running.try_update(Relaxed, Relaxed, one_more).is_ok()
    }

    /// Ends a pass over the table's conflicts. `has_decided` is true if the policy has chosen a
    /// value for some key.
    pub(crate) fn finish(&self, has_decided: bool) {
        self.passes_waited.fetch_add(has_decided.into(), Relaxed);
        let running = self.running.fetch_sub(1, Relaxed);
        debug_assert!(running > 0, "only a pass that has started can finish");
    }

    /// Records that a peer has written a resolution. This node then need not take over that job,
    /// and starts its wait again: see [`ResolutionPasses::has_waited_for_rank`].
    pub(crate) fn yield_to_peer(&self) {
        self.passes_waited.store(0, Relaxed);
    }

    /// Returns true if this node may take over the job of replacing siblings by the conflict
    /// policy's choice. `rank` is the number of nodes that have precedence for that job. Each of
    /// them gets [`PASSES_PER_RANK`] passes over the conflicts to make such a write.
    pub(crate) fn has_waited_for_rank(&self, rank: usize) -> bool {
        self.passes_waited.load(Relaxed) >= rank * PASSES_PER_RANK
    }
}
