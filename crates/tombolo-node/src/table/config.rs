//! The declaration of a table, and what follows from it.

use crate::callback::functions::Functions;
use crate::callback::policy::{ConflictResolver, has_function};
use crate::receipt::Receipt;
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

/// End of the name of a table while a strict one has its own. Clients cannot create such a name.
const SHADOWED_SUFFIX: &str = "~shadowed";

/// Maximum number of runs at a time. Each takes a thread.
const MAX_CONCURRENT_PASSES: usize = 8;

/// Number of runs for which a node leaves the outcomes to each node before it: about two seconds.
const PASSES_PER_RANK: usize = 40;

/// The names of a table, on one process.
pub(crate) struct TableIdentity {
    me: Incarnation,
    id: TableId,
    /// The declared name, followed by [`SHADOWED_SUFFIX`].
    shadowed_name: String,
    is_shadowed: AtomicBool,
    /// Number of times that a table of this name was dropped before.
    generation: u32,
    kind: Kind,
    encoding: Encoding,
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

    pub(crate) fn full_name(&self) -> String {
        full_name(self.original_name(), self.generation)
    }

    #[inline]
    pub(crate) fn receipt(&self, seq: u64) -> Receipt {
        Receipt { origin: self.me, seq }
    }
}

/// The settings that an alteration changes. Readers take no lock.
pub(crate) struct LiveConfig {
    config: ArcSwap<TableConfig>,
    history: ArcSwap<ConfigHistory>,
    rules: ArcSwap<TableRules>,
    conflict_resolver: ArcSwap<ConflictResolver>,
    resolution_passes: ResolutionPasses,
}

impl LiveConfig {
    /// Declares the table of `records`.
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

    /// Adopts an altered declaration. The caller holds the table's lock.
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
        debug_assert_eq!(before.is_strict(), config.is_strict(), "a table keeps its back end");
        self.conflict_resolver.store(configure_records(name, config, functions, records));
        // Last, so that a reader of the new epochs finds the new declaration.
        self.history.store(Arc::new(history));
    }

    /// Sets the offset of the table's time. The caller holds the table's lock.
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

/// Makes the records show siblings and note uses as the declaration says. Returns their judge.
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

/// Returns the rules that transactions follow in a table with this declaration.
pub(crate) fn rules(config: &TableConfig) -> TableRules {
    TableRules { has_function: has_function(&config.policy), ..TableRules::of(config) }
}

// MERGED: The names of a table, and the facts about it that never change.

// MERGED: The runs that resolve the siblings of a table, and this node's turn to write outcomes
// (rule 8).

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
pub(crate) struct ResolutionPasses {
    running: AtomicUsize,
    /// Number of runs that could have written an outcome, since a peer last wrote one.
    passes_waited: AtomicUsize,
    /// Only the engine's periodic check of functions writes this.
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

    /// Begins a run, unless one is at work: a second would resolve the same keys. Runs that may
    /// hang in one of `hung_calls` calls do not count.
    pub(crate) fn try_start(&self, hung_calls: usize) -> bool {
        let one_more = |running| {
            (running <= hung_calls && running < MAX_CONCURRENT_PASSES).then_some(running + 1)
        };
        self.running.fetch_update(Relaxed, Relaxed, one_more).is_ok()
    }

    /// Ends a run.
    pub(crate) fn finish(&self, has_decided: bool) {
        self.passes_waited.fetch_add(has_decided.into(), Relaxed);
        let running = self.running.fetch_sub(1, Relaxed);
        debug_assert!(running > 0, "only a pass that has started can finish");
    }

    /// Notes that a peer writes outcomes.
    pub(crate) fn yield_to_peer(&self) {
        self.passes_waited.store(0, Relaxed);
    }

    /// Returns true if the `rank` nodes before this one have let their turns pass.
    pub(crate) fn has_waited_for_rank(&self, rank: usize) -> bool {
        self.passes_waited.load(Relaxed) >= rank * PASSES_PER_RANK
    }
}
