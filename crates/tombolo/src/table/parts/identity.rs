//! The names of a table, and the facts about it that never change.

use crate::model::receipt::Receipt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tombolo_core::{Encoding, Incarnation, Kind, NewTable, TableId, full_name};

/// End of the name of a table while a strict one has its own. Clients cannot create such a name.
const SHADOWED: &str = "~shadowed";

/// The names of a table, on one process.
pub(in crate::table) struct Identity {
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
    pub(in crate::table) fn new(me: Incarnation, new: &NewTable<'_>) -> Identity {
        let NewTable { id, name, generation, declaration, .. } = *new;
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
    pub(in crate::table) fn me(&self) -> Incarnation {
        self.me
    }

    #[inline]
    pub(in crate::table) fn id(&self) -> TableId {
        self.id
    }

    #[inline]
    pub(in crate::table) fn name(&self) -> &str {
        if self.is_shadowed.load(Relaxed) { &self.names } else { self.declared_name() }
    }

    #[inline]
    pub(in crate::table) fn declared_name(&self) -> &str {
        &self.names[..self.names.len() - SHADOWED.len()]
    }

    pub(in crate::table) fn set_shadowed(&self, is_shadowed: bool) {
        self.is_shadowed.store(is_shadowed, Relaxed);
    }

    #[inline]
    pub(in crate::table) fn kind(&self) -> Kind {
        self.kind
    }

    #[inline]
    pub(in crate::table) fn encoding(&self) -> Encoding {
        self.encoding
    }

    pub(in crate::table) fn full_name(&self) -> String {
        full_name(self.declared_name(), self.generation)
    }

    #[inline]
    pub(in crate::table) fn receipt(&self, seq: u64) -> Receipt {
        Receipt { origin: self.me, seq }
    }
}
