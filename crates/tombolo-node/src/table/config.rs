//! The declaration of a table, and what follows from it.

use crate::callback::functions::Functions;
use crate::callback::policy::{Judge, has_function};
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

/// The settings that an alteration changes. Readers take no lock.
pub(crate) struct Declared {
    declaration: ArcSwap<TableConfig>,
    epochs: ArcSwap<ConfigHistory>,
    rules: ArcSwap<TableRules>,
    judge: ArcSwap<Judge>,
    judging: Judging,
}

impl Declared {
    /// Declares the table of `records`.
    pub(crate) fn new(
        name: &str,
        declaration: &TableConfig,
        epochs: &ConfigHistory,
        functions: &Arc<Functions>,
        records: &Reader,
    ) -> Declared {
        Declared {
            epochs: ArcSwap::from_pointee(epochs.clone()),
            declaration: ArcSwap::from_pointee(declaration.clone()),
            rules: ArcSwap::from_pointee(rules(declaration)),
            judge: ArcSwap::new(connect(name, declaration, functions, records)),
            judging: Judging::default(),
        }
    }

    /// Adopts an altered declaration. The caller holds the table's lock.
    pub(crate) fn alter(
        &self,
        name: &str,
        declaration: &TableConfig,
        epochs: ConfigHistory,
        functions: &Arc<Functions>,
        records: &Reader,
    ) {
        let clock_offset = self.rules().clock_offset;
        self.rules.store(Arc::new(TableRules { clock_offset, ..rules(declaration) }));
        let before = self.declaration.swap(Arc::new(declaration.clone()));
        debug_assert_eq!(before.kind, declaration.kind, "no alteration changes the kind");
        debug_assert_eq!(before.is_strict(), declaration.is_strict(), "a table keeps its back end");
        self.judge.store(connect(name, declaration, functions, records));
        // Last, so that a reader of the new epochs finds the new declaration.
        self.epochs.store(Arc::new(epochs));
    }

    /// Sets the offset of the table's time. The caller holds the table's lock.
    #[cfg(feature = "strict")]
    pub(crate) fn set_clock_offset(&self, clock_offset: crate::clock::ClockOffset) {
        self.rules.store(Arc::new(TableRules { clock_offset, ..self.rules() }));
    }

    pub(crate) fn declaration(&self) -> Arc<TableConfig> {
        self.declaration.load_full()
    }

    pub(crate) fn epochs(&self) -> Arc<ConfigHistory> {
        self.epochs.load_full()
    }

    #[inline]
    pub(crate) fn rules(&self) -> TableRules {
        **self.rules.load()
    }

    pub(crate) fn judge(&self) -> Arc<Judge> {
        self.judge.load_full()
    }

    #[inline]
    pub(crate) fn judging(&self) -> &Judging {
        &self.judging
    }
}

/// Makes the records show siblings and note uses as the declaration says. Returns their judge.
fn connect(
    name: &str,
    declaration: &TableConfig,
    functions: &Arc<Functions>,
    records: &Reader,
) -> Arc<Judge> {
    let judge = Arc::new(Judge::new(name, declaration, functions));
    records.set_view(Arc::clone(&judge) as _);
    records.set_tracks_usage(declaration.evict.goes_by_use());
    judge
}

/// Returns the rules that transactions follow in a table with this declaration.
pub(crate) fn rules(declaration: &TableConfig) -> TableRules {
    TableRules { has_function: has_function(&declaration.policy), ..TableRules::of(declaration) }
}

// MERGED: The names of a table, and the facts about it that never change.

/// End of the name of a table while a strict one has its own. Clients cannot create such a name.
const SHADOWED: &str = "~shadowed";

/// The names of a table, on one process.
pub(crate) struct Identity {
    me: Incarnation,
    id: TableId,
    /// The declared name, followed by [`SHADOWED`].
    names: String,
    is_shadowed: AtomicBool,
    /// Number of times that a table of this name was dropped before.
    generation: u32,
    kind: Kind,
    encoding: Encoding,
}

impl Identity {
    pub(crate) fn new(me: Incarnation, new: &NewTable<'_>) -> Identity {
        let NewTable { id, name, generation, config: declaration, .. } = *new;
        let kind = declaration.kind;
        Identity {
            me,
            id,
            names: format!("{name}{SHADOWED}"),
            is_shadowed: false.into(),
            generation,
            kind,
            encoding: declaration.encoding,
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
        if self.is_shadowed.load(Relaxed) { &self.names } else { self.declared_name() }
    }

    #[inline]
    pub(crate) fn declared_name(&self) -> &str {
        &self.names[..self.names.len() - SHADOWED.len()]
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
        full_name(self.declared_name(), self.generation)
    }

    #[inline]
    pub(crate) fn receipt(&self, seq: u64) -> Receipt {
        Receipt { origin: self.me, seq }
    }
}

// MERGED: The runs that resolve the siblings of a table, and this node's turn to write outcomes
// (rule 8).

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
    pub(crate) fn yield_to_peer(&self) {
        self.waited.store(0, Relaxed);
    }

    /// Returns true if the `rank` nodes before this one have let their turns pass.
    pub(crate) fn has_outwaited(&self, rank: usize) -> bool {
        self.waited.load(Relaxed) >= rank * PATIENCE
    }
}
