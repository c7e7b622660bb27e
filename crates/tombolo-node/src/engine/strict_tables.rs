//! The tables that the log of the strict tables creates, alters and drops. The node machine knows
//! only their names. Each function takes the locked machine, so that no other table changes.

use super::Engine;
use crate::clock::monotonic;
use crate::registry::RegistryHost;
use crate::table::RawTable;
use std::collections::BTreeSet;
use std::sync::Arc;
use tombolo_core::{Node, Notice};

impl Engine {
    /// Gives `tables` their names, and drops all other strict tables.
    pub(crate) fn publish_strict_tables(
        self: &Arc<Self>,
        node: &mut Node<RegistryHost>,
        tables: &[&RawTable],
    ) {
        for table in node.tables().retain_strict(tables) {
            self.notice(node, Notice::Dropped { table });
        }
        node.tables().name_strict(tables);
        self.reserve_strict_names(
            node,
            tables.iter().map(|table| table.name().to_owned()).collect(),
        );
    }

    /// Makes other tables give way to the strict ones that have these names.
    pub(crate) fn reserve_strict_names(
        self: &Arc<Self>,
        node: &mut Node<RegistryHost>,
        names: BTreeSet<String>,
    ) {
        node.tables().shadow(names.clone());
        let effects = node.set_strict_names(monotonic(), names);
        self.carry_out(node, effects);
    }

    pub(crate) fn notify_altered(self: &Arc<Self>, node: &Node<RegistryHost>, table: &RawTable) {
        let config = table.config();
        self.notice(node, Notice::Altered { table: table.id(), config });
    }
}
