//! The names of a fragment, and the facts about it that never change.

use crate::model::receipt::Receipt;
use crate::shared::fragment::Fragments;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tombolo_core::{Incarnation, Kind, NewTable, TableId, full_name};
use tombolo_store::Reader;

/// End of the name of a table while a strict one has its own. Clients cannot create such a name.
const SHADOWED: &str = "~shadowed";

/// The names of one fragment of a table, on one process.
pub(in crate::shared) struct Identity {
    me: Incarnation,
    id: TableId,
    /// The id by which other nodes know the fragment. Only that of a strict table can differ.
    common_id: TableId,
    /// The declared name, followed by [`SHADOWED`].
    names: String,
    is_shadowed: AtomicBool,
    /// Number of times that a table of this name was dropped before.
    generation: u32,
    fragment: u16,
    kind: Kind,
    /// Number of fragments over which the keys of transactions are spread. A bag places its records
    /// itself.
    spread_over: u16,
}

impl Identity {
    pub(in crate::shared) fn new(me: Incarnation, new: &NewTable<'_>) -> Identity {
        let NewTable { id, name, generation, fragment, declaration, .. } = *new;
        assert!(fragment < declaration.fragments, "the declaration counts all fragments");
        let kind = declaration.kind;
        let spread_over = if kind == Kind::Bag { 1 } else { declaration.fragments };
        Identity {
            me,
            id,
            common_id: TableId::of_fragment(name, generation, fragment),
            names: format!("{name}{SHADOWED}"),
            is_shadowed: false.into(),
            generation,
            fragment,
            kind,
            spread_over,
        }
    }

    #[inline]
    pub(in crate::shared) fn me(&self) -> Incarnation {
        self.me
    }

    #[inline]
    pub(in crate::shared) fn id(&self) -> TableId {
        self.id
    }

    #[inline]
    pub(in crate::shared) fn name(&self) -> &str {
        if self.is_shadowed.load(Relaxed) { &self.names } else { self.declared_name() }
    }

    #[inline]
    pub(in crate::shared) fn declared_name(&self) -> &str {
        &self.names[..self.names.len() - SHADOWED.len()]
    }

    pub(in crate::shared) fn set_shadowed(&self, is_shadowed: bool) {
        self.is_shadowed.store(is_shadowed, Relaxed);
    }

    #[inline]
    pub(in crate::shared) fn common_id(&self) -> TableId {
        self.common_id
    }

    pub(in crate::shared) fn generation(&self) -> u32 {
        self.generation
    }

    #[inline]
    pub(in crate::shared) fn fragment(&self) -> u16 {
        self.fragment
    }

    #[inline]
    pub(in crate::shared) fn kind(&self) -> Kind {
        self.kind
    }

    pub(in crate::shared) fn full_name(&self) -> String {
        full_name(self.declared_name(), self.generation, self.fragment)
    }

    #[inline]
    pub(in crate::shared) fn receipt(&self, seq: u64) -> Receipt {
        Receipt { origin: self.me, fragment: self.fragment, seq }
    }

    /// Returns `records` as the only part of the table that a transaction may use.
    #[inline]
    pub(in crate::shared) fn confine<'r>(&self, records: &'r Reader) -> Fragments<'r> {
        Fragments::one(records, self.fragment, self.spread_over)
    }
}
