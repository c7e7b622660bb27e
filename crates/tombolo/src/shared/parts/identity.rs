//! The facts of a fragment that never change.

use crate::model::receipt::Receipt;
use crate::shared::fragment::Fragments;
use tombolo_core::{Incarnation, Kind, NewTable, TableId, full_name};
use tombolo_store::Reader;

/// The names of one fragment of a table, on one process.
pub(in crate::shared) struct Identity {
    me: Incarnation,
    id: TableId,
    name: String,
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
        Identity { me, id, name: name.to_owned(), generation, fragment, kind, spread_over }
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
        &self.name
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
        full_name(&self.name, self.generation, self.fragment)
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
