//! `maxmemory-policy`: the eviction policy of all numbered databases.
//!
//! Redis has one policy for the server, but in Tombolo each table has its own. So
//! `CONFIG SET maxmemory-policy allkeys-lru` alters every numbered database. It also stores the
//! policy in the internal table of settings, for databases that are created later. A node may
//! create a database before it has received that record, so a background task applies the policy to
//! such databases afterwards.

use std::sync::Arc;

use tombolo_node::{Evict, RawTable, Receipt, TableConfig};
use tombolo_redis::DATABASES;
use tombolo_redis::protocol::Failure;

use super::failure;
use super::internal_tables::internal_table;
use super::server::ServerState;
use crate::admin::AdminFailure;
use crate::databases::{SETTINGS, default_name};
use crate::strict_tables::supports_eviction;
use crate::table_spec::TableSpec;
use crate::timeouts::EVICTION_POLICY_INTERVAL;

/// The name of the setting, which is also its key in the table of settings.
pub(crate) const POLICY: &str = "maxmemory-policy";

/// The key, in the table of settings, of the policy with which a node was last started.
const POLICY_AT_START: &str = "maxmemory-policy-at-start";

impl ServerState {
    /// Returns the eviction policy of a database that is created now.
    pub(crate) fn eviction_policy(&self) -> Evict {
        self.stored_policy(POLICY).or(self.settings().maxmemory_policy).unwrap_or_default()
    }

    fn stored_policy(&self, key: &str) -> Option<Evict> {
        let settings = self.node().raw_table(SETTINGS).filter(RawTable::is_writable)?;
        str::from_utf8(&settings.get(key.as_bytes())?).ok()?.parse().ok()
    }

    /// Sets the eviction policy of all numbered databases, on every node.
    ///
    /// Returns the internal table of settings, and the receipt of the write that stores the policy
    /// there. The caller need only wait for that write: the tables' new configurations are sent
    /// first, so a node that has acknowledged the write has those too.
    pub(crate) async fn set_eviction_policy(
        &self,
        evict: Evict,
    ) -> Result<(RawTable, Receipt), Failure> {
        self.set_eviction_policy_except(evict, &[]).await
    }

    async fn set_eviction_policy_except(
        &self,
        evict: Evict,
        excluded: &[TableSpec],
    ) -> Result<(RawTable, Receipt), Failure> {
        self.numbers_known().await?;
        let settings = internal_table(self.node(), SETTINGS).await?;
        settings.accept_writes_when_full();
        let tables = self.databases().into_iter().filter_map(|name| self.node().raw_table(&name));
        for table in tables.filter(|table| excluded.iter().all(|it| it.name() != table.name())) {
            self.apply_policy(&table, evict).await?;
        }
        let receipt = settings.insert(POLICY.as_bytes(), evict.to_string().as_bytes(), None);
        Ok((settings, receipt.map_err(failure::of_write)?))
    }

    /// Sets the eviction policy of one table. Does nothing for a bag or a strict table, which
    /// cannot evict.
    async fn apply_policy(&self, table: &RawTable, evict: Evict) -> Result<(), AdminFailure> {
        let old = table.config();
        if !supports_eviction(table) || old.evict == evict {
            return Ok(());
        }
        Ok(self.node().admin().alter(table.name(), TableConfig { evict, ..old }).await?)
    }

    /// Applies the policy from this node's settings, unless it equals the policy with which a node
    /// was last started. So a restart does not undo a later `CONFIG SET`.
    async fn apply_policy_at_start(&self) -> Result<(), Failure> {
        let Some(evict) = self.settings().maxmemory_policy else { return Ok(()) };
        self.joined().await;
        let settings = internal_table(self.node(), SETTINGS).await?;
        settings.writable().await.map_err(failure::of_write)?;
        if self.stored_policy(POLICY_AT_START) != Some(evict) {
            // Exclude the tables from the setting `tables`, because their own option `evict` takes
            // precedence.
            self.set_eviction_policy_except(evict, &self.settings().tables).await?;
            let stored =
                settings.insert(POLICY_AT_START.as_bytes(), evict.to_string().as_bytes(), None);
            stored.map_err(failure::of_write)?;
        }
        Ok(())
    }

    /// Applies the stored policy to databases that a node created before it had received the
    /// policy. A database that has been altered since its creation keeps its policy.
    async fn apply_policy_to_new_databases(&self) -> Result<(), AdminFailure> {
        let Some(evict) = self.stored_policy(POLICY) else { return Ok(()) };
        let tables =
            (0..DATABASES).filter_map(|number| self.node().raw_table(&default_name(number)));
        let others = tables.filter(|table| table.config().evict != evict);
        for new in others.filter(|table| table.is_writable() && !table.was_altered()) {
            self.apply_policy(&new, evict).await?;
        }
        Ok(())
    }
}

/// Applies the policy at startup, and then to each new database. Never returns.
pub(super) async fn keep_policy(server: Arc<ServerState>) {
    while let Err(error) = server.apply_policy_at_start().await {
        tracing::warn!("cannot apply --{POLICY} yet, will retry: {error}");
        tokio::time::sleep(EVICTION_POLICY_INTERVAL).await;
    }
    server.mark_policy_set();
    loop {
        tokio::time::sleep(EVICTION_POLICY_INTERVAL).await;
        if let Err(error) = server.apply_policy_to_new_databases().await {
            tracing::warn!("cannot apply the {POLICY} to a new database: {error}");
        }
    }
}
