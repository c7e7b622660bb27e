//! The tables of the configuration that this node is still creating.
//!
//! `declared_tables.rs` creates the tables, and takes each off this list. `SELECT` and
//! `TOMBOLO CREATE` consult the list, so that they do not take a declared name or number first.

use std::collections::BTreeMap;
use std::sync::Mutex;

use tokio::time::{sleep, timeout};
use tombolo_redis::protocol::Failure;

use crate::databases::TABLE_POLL_INTERVAL;
use crate::declare::{ADMIN_TIMEOUT, TableSpec};
use crate::lock::lock;

/// The reason why a table is pending before the first attempt, and while the node joins.
pub(super) const JOINING: &str = "this node is joining its cluster";

/// The declared tables that this node has not created or found yet.
pub(crate) struct PendingTables {
    by_name: Mutex<BTreeMap<String, PendingTable>>,
}

struct PendingTable {
    number: Option<u8>,
    /// The reason why the latest attempt has failed.
    reason: String,
}

impl PendingTables {
    pub(super) fn new(specs: &[TableSpec]) -> PendingTables {
        let entry = |spec: &TableSpec| {
            (
                spec.name().to_owned(),
                PendingTable { number: spec.number(), reason: JOINING.to_owned() },
            )
        };
        PendingTables { by_name: Mutex::new(specs.iter().map(entry).collect()) }
    }

    /// Fails while a table is pending that has this name or this number.
    pub(crate) fn check(&self, name: &str, number: Option<u8>) -> Result<(), Failure> {
        let pending = lock(&self.by_name);
        let found = pending
            .iter()
            .find(|(key, it)| *key == name || number.is_some() && it.number == number);
        found.map_or(Ok(()), |(name, PendingTable { reason, .. })| {
            Err(Failure::Other(format!("LOADING table {name} is being created: {reason}")))
        })
    }

    /// Waits for a few seconds until [`PendingTables::check`] succeeds.
    pub(crate) async fn wait_for(&self, name: &str, number: Option<u8>) -> Result<(), Failure> {
        let created = async {
            while self.check(name, number).is_err() {
                sleep(TABLE_POLL_INTERVAL).await;
            }
        };
        timeout(ADMIN_TIMEOUT, created).await.or_else(|_| self.check(name, number))
    }

    /// Waits until no table is pending.
    pub(super) async fn wait_for_all(&self) {
        while !lock(&self.by_name).is_empty() {
            sleep(TABLE_POLL_INTERVAL).await;
        }
    }

    /// Notes that a table exists, or will never be created.
    pub(super) fn finish(&self, name: &str) {
        lock(&self.by_name).remove(name);
    }

    /// Notes why a table is still pending, and logs each new reason.
    pub(super) fn postpone(&self, name: &str, reason: String) {
        if let Some(pending) = lock(&self.by_name).get_mut(name).filter(|it| it.reason != reason) {
            tracing::info!(
                "the table {name} from the setting `tables` is not created yet: {reason}"
            );
            pending.reason = reason;
        }
    }
}
