//! Updates the node's set of tables from the *catalog*, the list of strict tables in the Raft log.
//!
//! The Raft log creates, alters and drops strict tables. The node machine knows only their names,
//! so that it gives no other table such a name. Each method takes the locked node machine, so that
//! no table is created or dropped at the same time.

use super::Engine;
use crate::clock::monotonic;
use crate::registry::RegistryHost;
use crate::table::RawTable;
use std::collections::BTreeSet;
use std::sync::Arc;
use tombolo_core::{Node, Notice};

impl Engine {
    /// Makes `tables` available under their names, and drops all other strict tables.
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

    /// Reserves `names` for strict tables. Another table with such a name is *shadowed*: it is
    /// still replicated, but users find it under a different name.
    pub(crate) fn reserve_strict_names(
        self: &Arc<Self>,
        node: &mut Node<RegistryHost>,
        names: BTreeSet<String>,
    ) {
        node.tables().shadow(names.clone());
        let effects = node.set_strict_names(monotonic(), names);
        self.carry_out(node, effects);
    }

    /// Logs that a strict table was altered, and tells the application.
    pub(crate) fn notify_altered(self: &Arc<Self>, node: &Node<RegistryHost>, table: &RawTable) {
        let config = table.config();
        self.notice(node, Notice::Altered { table: table.id(), config });
    }
}
