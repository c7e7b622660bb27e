//! The tables that the log of the strict tables creates, alters and drops. The node machine knows
//! only their names. Each function takes the locked machine, so that no other table changes.

use super::Engine;
use crate::clock::steady;
use crate::registry::Host;
use crate::table::RawTable;
use std::collections::BTreeSet;
use std::sync::Arc;
use tombolo_core::{Node, Notice};

impl Engine {
    /// Gives `tables` their names, and drops all other strict tables.
    pub(crate) fn show_logged(self: &Arc<Self>, node: &mut Node<Host>, tables: &[&RawTable]) {
        for table in node.tables().keep_logged(tables) {
            self.notice(node, Notice::Dropped { table });
        }
        node.tables().name_logged(tables);
        self.keep_names_free(node, tables.iter().map(|table| table.name().to_owned()).collect());
    }

    /// Makes other tables give way to the strict ones that have these names.
    pub(crate) fn keep_names_free(
        self: &Arc<Self>,
        node: &mut Node<Host>,
        names: BTreeSet<String>,
    ) {
        node.tables().shadow(names.clone());
        let effects = node.set_strict_names(steady(), names);
        self.carry_out(node, effects);
    }

    pub(crate) fn tell_altered(self: &Arc<Self>, node: &Node<Host>, table: &RawTable) {
        let declaration = table.declaration();
        self.notice(node, Notice::Altered { table: table.id(), config: declaration });
    }
}
