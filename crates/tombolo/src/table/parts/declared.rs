//! The declaration of a table, and what follows from it.

use super::judging::Judging;
use crate::callback::policy::{Judge, has_function};
use crate::callback::resolve::Functions;
use arc_swap::ArcSwap;
use std::sync::Arc;
use tombolo_core::{Epochs, TableConfig};
use tombolo_data::Rules;
use tombolo_store::Reader;

/// The settings that an alteration changes. Readers take no lock.
pub(in crate::table) struct Declared {
    declaration: ArcSwap<TableConfig>,
    epochs: ArcSwap<Epochs>,
    rules: ArcSwap<Rules>,
    judge: ArcSwap<Judge>,
    judging: Judging,
}

impl Declared {
    /// Declares the table of `records`.
    pub(in crate::table) fn new(
        name: &str,
        declaration: &TableConfig,
        epochs: &Epochs,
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
    pub(in crate::table) fn alter(
        &self,
        name: &str,
        declaration: &TableConfig,
        epochs: Epochs,
        functions: &Arc<Functions>,
        records: &Reader,
    ) {
        let clock_offset = self.rules().clock_offset;
        self.rules.store(Arc::new(Rules { clock_offset, ..rules(declaration) }));
        let before = self.declaration.swap(Arc::new(declaration.clone()));
        debug_assert_eq!(before.kind, declaration.kind, "no alteration changes the kind");
        debug_assert_eq!(before.is_strict(), declaration.is_strict(), "a table keeps its back end");
        self.judge.store(connect(name, declaration, functions, records));
        // Last, so that a reader of the new epochs finds the new declaration.
        self.epochs.store(Arc::new(epochs));
    }

    /// Sets the offset of the table's time. The caller holds the table's lock.
    #[cfg(feature = "strict")]
    pub(in crate::table) fn set_clock_offset(&self, clock_offset: crate::clock::ClockOffset) {
        self.rules.store(Arc::new(Rules { clock_offset, ..self.rules() }));
    }

    pub(in crate::table) fn declaration(&self) -> Arc<TableConfig> {
        self.declaration.load_full()
    }

    pub(in crate::table) fn epochs(&self) -> Arc<Epochs> {
        self.epochs.load_full()
    }

    #[inline]
    pub(in crate::table) fn rules(&self) -> Rules {
        **self.rules.load()
    }

    pub(in crate::table) fn judge(&self) -> Arc<Judge> {
        self.judge.load_full()
    }

    #[inline]
    pub(in crate::table) fn judging(&self) -> &Judging {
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
    records.set_notes_use(declaration.evict.goes_by_use());
    judge
}

/// Returns the rules that transactions follow in a table with this declaration.
pub(in crate::table) fn rules(declaration: &TableConfig) -> Rules {
    Rules { has_function: has_function(&declaration.policy), ..Rules::of(declaration) }
}
