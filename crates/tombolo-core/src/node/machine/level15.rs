//! Strict tables at level 15 of the protocol, where they are declared like all other tables.
//!
//! From level 16 on their log owns them, and the node machine knows only their names. Once no
//! release speaks level 15, this file goes, and with it every `is_strict` of the node machine.

use super::Node;
use crate::declaration::Declaration;
use crate::id::TableId;
use crate::node::event::Effect;
use crate::node::host::Tables;
use alloc::vec::Vec;

impl<T: Tables> Node<T> {
    /// Leaves all strict tables to the host, which keeps them. Peers' declarations of strict tables
    /// are ignored from now on.
    pub fn release_strict_tables(&mut self) -> Vec<Effect> {
        self.has_released = true;
        let strict = self.cx.catalog.iter().filter(|(_, known)| known.declaration.is_strict());
        for id in strict.map(|(id, _)| id).collect::<Vec<_>>() {
            self.end_work_on(id);
            self.cx.catalog.release(id);
        }
        self.cx.effects.take()
    }

    /// Returns true if a peer that is behind has sent this declaration.
    pub(super) fn is_for_the_log(&self, declaration: &Declaration) -> bool {
        self.has_released && declaration.is_strict()
    }

    /// Returns true if a strict table has the id that a table of another level needs. Only one that
    /// was created at level 15 can.
    pub(super) fn has_strict_in_place_of(&self, id: TableId, declaration: &Declaration) -> bool {
        match self.cx.catalog.get(id) {
            Some(known) => known.declaration.is_strict() && !declaration.is_strict(),
            None => self.cx.catalog.host().is_taken(id),
        }
    }
}
