//! The tables of the configuration, which a node creates at its start.
//!
//! Without them, a client could send `SELECT 4` and write before anybody has created the table that
//! should have the number 4. That happens on a new cluster, and after each restart of a cluster
//! without data directories.
//!
//! The configuration is a list of creates that the node runs once it has joined its cluster. So the
//! state of the cluster wins over the file: a table that exists is never altered, and a number is
//! never taken from a table that has data. `overruled.rs` warns of such differences.
//!
//! Invariant: while a table is pending, this node gives its clients no default table under that
//! table's number. They wait, and get `LOADING` with the reason if that takes too long.

use std::time::Duration;

use tokio::time::sleep;
use tombolo_node::{Node, TableConfig};

use super::create::{create_exactly, prepared};
use super::pending_tables::{JOINING, PendingTables};
use super::policies;
use super::settings::Settings;
use crate::databases::{knows_numbers, table_name};
use crate::declare::TableSpec;
use crate::operate::OperationError;
use crate::strict;

/// Interval between two attempts to create a table.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Interval at which a table checks whether its Lua function has been loaded.
const FUNCTION_INTERVAL: Duration = Duration::from_millis(500);

/// Creates one declared table, for as long as that takes. Each table has its own task, so that a
/// strict table without a majority delays no other table.
pub(super) async fn create_declared(
    node: &Node,
    settings: &Settings,
    pending: &PendingTables,
    spec: &TableSpec,
) {
    let name = spec.name();
    loop {
        match try_create(node, settings, spec).await {
            Ok(()) => break,
            Err(OperationError::Bad(reason)) => {
                tracing::error!(
                    "cannot create the table {name} from the setting `tables`: {reason}"
                );
                break;
            }
            Err(error) => pending.postpone(name, error.to_string()),
        }
        // The cluster has a strict table that this node cannot load yet. That is an outage of the
        // strict tables, which must not keep the node from serving all others.
        if node.has_joined() && node.may_lack(Some(name)).is_some() {
            node.admin().waive_table(name);
        }
        sleep(RETRY_INTERVAL).await;
    }
    pending.finish(name);
    if let Some(table) = node.raw_table(name) {
        // This fails if the table is dropped first, and then there is nothing to wait for.
        let _ = table.writable().await;
    }
    node.admin().waive_table(name);
    bind_function(node, name).await;
}

async fn try_create(
    node: &Node,
    settings: &Settings,
    spec: &TableSpec,
) -> Result<(), OperationError> {
    let name = spec.name();
    let existing = node.raw_table(name).map(|table| table.declaration());
    // This comes first, so that a restart needs neither a leader nor a majority.
    if existing.is_some() && spec.number().is_none_or(|number| table_name(node, number) == name) {
        return Ok(());
    }
    if !knows_numbers(node) {
        return Err(OperationError::not_yet(JOINING.to_owned()));
    }
    if let Some(why) = node.may_lack(Some(name)) {
        return Err(OperationError::not_yet(why));
    }
    let declaration = match existing.clone() {
        Some(declaration) => declaration,
        None => match prepared(node, spec).await {
            // The conflict function may be missing: libraries are loaded through a node that
            // serves, and Rust programs join later.
            Err(OperationError::Bad(_)) => spec.declaration().clone(),
            other => other?,
        },
    };
    let is_refused = |number: u8| {
        settings.check_fixed(number, declaration.is_strict()).is_err()
            || matches!(strict::check_free(node, number, name), Err(OperationError::Conflict(_)))
    };
    let number = spec.number().filter(|number| !is_refused(*number));
    if existing.is_some() && number.is_none() {
        return Ok(());
    }
    create_exactly(node, settings, name, &declaration, number).await
}

/// Alters a table that was created before its Lua function was loaded, as soon as a library has
/// that function. Until then the table keeps all values that conflict.
async fn bind_function(node: &Node, name: &str) {
    loop {
        let Some(table) = node.raw_table(name) else { return };
        let unbound = table.declaration().policy;
        if !policies::lacks_digest(&unbound) {
            return;
        }
        let mut bound = unbound.clone();
        if table.is_writable() && policies::prepare(node, name, &mut bound).await.is_ok() {
            // Another node may have been first.
            let change = |old: TableConfig| match old.policy == unbound {
                true => TableConfig { policy: bound.clone(), ..old },
                false => old,
            };
            if let Err(error) = node.admin().alter_with(name, change).await {
                return tracing::warn!("cannot set the conflict function of table {name}: {error}");
            }
        }
        sleep(FUNCTION_INTERVAL).await;
    }
}
