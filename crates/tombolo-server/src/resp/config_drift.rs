//! Warns when the state of the cluster overrides a setting of this node.
//!
//! Settings such as `--consistency`, `--acl-file` and `tables` apply only when something is
//! created. For example, if database 0 exists as `ordered`, a node that restarts with
//! `--consistency eventual` leaves it unchanged. Without a warning, the operator would believe that
//! the setting is in effect.

use tombolo_redis::DATABASES;

use super::conflict_functions;
use super::server::ServerState;
use crate::databases::{default_name, hidden_databases};
use crate::strict_tables::supports_eviction;
use crate::timeouts::CONFIG_DRIFT_INTERVAL;

/// Logs each difference once, when it arises. Never returns.
pub(super) async fn warn(server: &ServerState) {
    server.joined().await;
    let mut logged = Vec::new();
    let mut of_users = Vec::new();
    let mut compared = None;
    loop {
        // There can be thousands of users, so they are compared only after a change.
        let generation = server.users().refresh();
        if compared.replace(generation) != Some(generation) {
            of_users = server.users().overruled();
        }
        let found = [of_users.clone(), of_databases(server), of_configured_tables(server)].concat();
        for text in found.iter().filter(|text| !logged.contains(*text)) {
            tracing::warn!("{text}");
        }
        logged = found;
        tokio::time::sleep(CONFIG_DRIFT_INTERVAL).await;
    }
}

/// Compares `--consistency` and `--maxmemory-policy` with the numbered databases.
fn of_databases(server: &ServerState) -> Vec<String> {
    let policy = server.settings().maxmemory_policy.filter(|_| server.has_set_policy());
    let hidden = hidden_databases(server.node());
    let mut found: Vec<String> = hidden.map(|it| format!("{} {}", it.danger, it.remedy)).collect();
    for number in 0..DATABASES {
        let Some(table) = server.node().raw_table(&default_name(number)) else { continue };
        if server.table_name(number) != table.name() {
            continue;
        }
        let table_config = table.config();
        let consistency = server.settings().consistency_of(number);
        if table_config.consistency != consistency {
            found.push(format!(
                "--consistency {consistency} does not apply to database {number}, which already \
                 exists and is {}; change the mode with `tombolo alter`. A change to or from \
                 strict requires copying the keys to a new table",
                table_config.consistency
            ));
        }
        let can_evict = supports_eviction(&table);
        if let Some(policy) = policy.filter(|policy| *policy != table_config.evict) {
            let remedy = if can_evict {
                "change it with CONFIG SET maxmemory-policy"
            } else {
                "a bag or a strict table cannot evict keys"
            };
            found.push(format!(
                "--maxmemory-policy {policy} does not apply to database {number}, which has {}; \
                 {remedy}",
                table_config.evict
            ));
        }
    }
    found
}

/// Compares the setting `tables` with the tables that the cluster has.
fn of_configured_tables(server: &ServerState) -> Vec<String> {
    let mut found = Vec::new();
    for spec in &server.settings().tables {
        let name = spec.name();
        if server.pending_tables().check(name, None).is_err() {
            continue;
        }
        let Some(table) = server.node().raw_table(name) else {
            found.push(format!(
                "the setting `tables` lists the table {name}, which was dropped; remove it from \
                 the setting, or this node will create it again at its next start"
            ));
            continue;
        };
        let actual = table.config();
        let mut wanted = spec.config().clone();
        if conflict_functions::is_version_of(&actual.policy, &wanted.policy) {
            wanted.policy = actual.policy.clone();
        }
        if wanted != actual {
            found.push(format!(
                "the setting `tables` does not apply to {name}: the setting has {wanted}, and the \
                 table exists with {actual}; use `tombolo alter`, or change the setting"
            ));
        }
        if let Some(number) = spec.number().filter(|number| server.table_name(*number) != name) {
            found.push(format!(
                "the setting `tables` cannot give {name} the database number {number}, because \
                 that database is the table {}; choose another number, or drop that table and \
                 restart",
                server.table_name(number)
            ));
        }
    }
    found
}
