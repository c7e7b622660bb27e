//! `maxmemory-policy`: the eviction policy of all numbered databases.
//!
//! Each table has its policy in its declaration. The table of settings keeps the policy that was
//! last set for all databases, for those that are first used later.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tombolo_node::{Evict, Kind, RawTable, Receipt, TableConfig};
use tombolo_redis::DATABASES;
use tombolo_redis::protocol::Failure;

use super::failure;
use super::own_tables::own_table;
use super::shared::Shared;
use crate::databases::{SETTINGS, usual_name};
use crate::declare::TableSpec;
use crate::operate::OperationError;

/// Name of the setting.
pub(crate) const POLICY: &str = "maxmemory-policy";

/// Key of the policy with which a node was last started.
const AT_START: &str = "maxmemory-policy-at-start";

/// Interval at which new databases are checked.
const CHECK: Duration = Duration::from_secs(1);

impl Shared {
    /// Returns the eviction policy of a database that is created now.
    pub(crate) fn eviction_policy(&self) -> Evict {
        self.stored_policy(POLICY).or(self.settings.maxmemory_policy).unwrap_or_default()
    }

    fn stored_policy(&self, key: &str) -> Option<Evict> {
        let settings = self.node.raw_table(SETTINGS).filter(RawTable::is_writable)?;
        str::from_utf8(&settings.get(key.as_bytes())?).ok()?.parse().ok()
    }

    /// Sets the eviction policy of all numbered databases, on every node. A node that has the
    /// returned write also has the alterations, which are sent before it.
    pub(crate) async fn set_eviction_policy(
        &self,
        evict: Evict,
    ) -> Result<(RawTable, Receipt), Failure> {
        self.set_eviction_policy_except(evict, &[]).await
    }

    async fn set_eviction_policy_except(
        &self,
        evict: Evict,
        spared: &[TableSpec],
    ) -> Result<(RawTable, Receipt), Failure> {
        self.numbers_known().await?;
        let settings = own_table(&self.node, SETTINGS).await?;
        settings.accept_writes_when_full();
        let tables = self.databases().into_iter().filter_map(|name| self.node.raw_table(&name));
        for table in tables.filter(|table| spared.iter().all(|it| it.name() != table.name())) {
            self.give_policy(&table, evict).await?;
        }
        let receipt = settings.insert(POLICY.as_bytes(), evict.to_string().as_bytes(), None);
        Ok((settings, receipt.map_err(failure::of_write)?))
    }

    /// Alters a database, unless it is a bag or strict, and so cannot evict.
    async fn give_policy(&self, table: &RawTable, evict: Evict) -> Result<(), OperationError> {
        let old = table.declaration();
        if old.kind == Kind::Bag || table.is_strict() || old.evict == evict {
            return Ok(());
        }
        Ok(self.node.admin().alter(table.name(), TableConfig { evict, ..old }).await?)
    }

    /// Sets the policy with which this node was started, unless a node was started with it before.
    /// So a restart does not undo a later `CONFIG SET`.
    async fn apply_policy_at_start(&self) -> Result<(), Failure> {
        let Some(evict) = self.settings.maxmemory_policy else { return Ok(()) };
        self.joined().await;
        let settings = own_table(&self.node, SETTINGS).await?;
        settings.writable().await.map_err(failure::of_write)?;
        if self.stored_policy(AT_START) != Some(evict) {
            // A table of the configuration has its own `evict` there.
            self.set_eviction_policy_except(evict, &self.settings.tables).await?;
            let stored = settings.insert(AT_START.as_bytes(), evict.to_string().as_bytes(), None);
            stored.map_err(failure::of_write)?;
        }
        Ok(())
    }

    /// Gives the policy to databases that a node created before it had heard of the policy. One
    /// that was altered since keeps its own.
    async fn give_policy_to_new_databases(&self) -> Result<(), OperationError> {
        let Some(evict) = self.stored_policy(POLICY) else { return Ok(()) };
        let tables = (0..DATABASES).filter_map(|number| self.node.raw_table(&usual_name(number)));
        let others = tables.filter(|table| table.declaration().evict != evict);
        for new in others.filter(|table| table.is_writable() && !table.was_altered()) {
            self.give_policy(&new, evict).await?;
        }
        Ok(())
    }
}

/// Keeps the policy of the databases as it was set. Never returns.
pub(super) async fn keep_policy(shared: Arc<Shared>) {
    while let Err(error) = shared.apply_policy_at_start().await {
        tracing::warn!("cannot apply --{POLICY} yet, will retry: {error}");
        tokio::time::sleep(CHECK).await;
    }
    shared.has_set_policy.store(true, Relaxed);
    loop {
        tokio::time::sleep(CHECK).await;
        if let Err(error) = shared.give_policy_to_new_databases().await {
            tracing::warn!("cannot apply the {POLICY} to a new database: {error}");
        }
    }
}
