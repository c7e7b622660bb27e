//! Warnings of the settings and files of this node that the state of its cluster overrules.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tombolo_node::Kind;
use tombolo_redis::DATABASES;

use super::policies;
use super::shared::Shared;
use crate::databases::{hidden_databases, usual_name};

/// Interval at which the settings are compared with the cluster.
const CHECK: Duration = Duration::from_secs(1);

/// Logs each difference when it arises. Never returns.
pub(super) async fn warn(shared: &Shared) {
    shared.joined().await;
    let mut told = Vec::new();
    let mut of_users = Vec::new();
    let mut compared = None;
    loop {
        // There can be thousands of users, so they are compared only after a change.
        let generation = shared.users.refresh();
        if compared.replace(generation) != Some(generation) {
            of_users = shared.users.overruled();
        }
        let found = [of_users.clone(), of_databases(shared), of_declared_tables(shared)].concat();
        for text in found.iter().filter(|text| !told.contains(*text)) {
            tracing::warn!("{text}");
        }
        told = found;
        tokio::time::sleep(CHECK).await;
    }
}

fn of_databases(shared: &Shared) -> Vec<String> {
    let policy = shared.settings.maxmemory_policy.filter(|_| shared.has_set_policy.load(Relaxed));
    let hidden = hidden_databases(&shared.node);
    let mut found: Vec<String> = hidden.map(|it| format!("{} {}", it.danger, it.remedy)).collect();
    for number in 0..DATABASES {
        let Some(table) = shared.node.raw_table(&usual_name(number)) else { continue };
        if shared.table_name(number) != table.name() {
            continue;
        }
        let declared = table.declaration();
        let consistency = shared.settings.consistency_of(number);
        if declared.consistency != consistency {
            found.push(format!(
                "--consistency {consistency} does not apply to database {number}, which already \
                 exists and is {}; change the mode with `tombolo alter`. A change to or from \
                 strict requires copying the keys to a new table",
                declared.consistency
            ));
        }
        let can_evict = declared.kind != Kind::Bag && !table.is_strict();
        if let Some(policy) = policy.filter(|policy| *policy != declared.evict) {
            let remedy = if can_evict {
                "change it with CONFIG SET maxmemory-policy"
            } else {
                "a bag or a strict table cannot evict keys"
            };
            found.push(format!(
                "--maxmemory-policy {policy} does not apply to database {number}, which has {}; \
                 {remedy}",
                declared.evict
            ));
        }
    }
    found
}

/// Compares the setting `tables` with the tables that the cluster has.
fn of_declared_tables(shared: &Shared) -> Vec<String> {
    let mut found = Vec::new();
    for spec in &shared.settings.tables {
        let name = spec.name();
        if shared.pending_tables.check(name, None).is_err() {
            continue;
        }
        let Some(table) = shared.node.raw_table(name) else {
            found.push(format!(
                "the setting `tables` lists the table {name}, which was dropped; remove it from \
                 the setting, or this node will create it again at its next start"
            ));
            continue;
        };
        let actual = table.declaration();
        let mut wanted = spec.declaration().clone();
        if policies::is_version_of(&actual.policy, &wanted.policy) {
            wanted.policy = actual.policy.clone();
        }
        if wanted != actual {
            found.push(format!(
                "the setting `tables` does not apply to {name}: the setting has {wanted}, and the \
                 table exists with {actual}; use `tombolo alter`, or change the setting"
            ));
        }
        if let Some(number) = spec.number().filter(|number| shared.table_name(*number) != name) {
            found.push(format!(
                "the setting `tables` cannot give {name} the database number {number}, because \
                 that database is the table {}; choose another number, or drop that table and \
                 restart",
                shared.table_name(number)
            ));
        }
    }
    found
}
