//! Database numbers that clients give to tables.

use std::time::Duration;

use tokio::time::Instant;
use tombolo_node::{Consistency, RawTable, TableConfig};
use tombolo_redis::protocol::Failure;

use super::failure;
use super::shared::Shared;
use crate::databases::{
    POLL_INTERVAL, is_placeholder, knows_numbers, open, table_name, table_names, usual_name,
    wait_for_numbers,
};
use crate::declare::PATIENCE;
use crate::operate::{OperationError, check_not_strict};
use crate::strict;

/// Interval at which the numbers of strict tables are compared with the log.
const RECONCILE: Duration = Duration::from_secs(1);

impl Shared {
    /// Returns the table name for each database number, starting at 0.
    pub(crate) fn databases(&self) -> Vec<String> {
        table_names(&self.node)
    }

    /// Returns the table name for a database number.
    pub(crate) fn table_name(&self, database: u8) -> String {
        table_name(&self.node, database)
    }

    /// Returns the table for `SELECT number`. A missing default table is created.
    pub(crate) async fn select_number(&self, number: u8) -> Result<RawTable, Failure> {
        let known = self.node.raw_table(&self.table_name(number));
        let table = match known.filter(|table| self.is_settled(table, number)) {
            Some(table) => table,
            None => self.open_database(number).await?,
        };
        self.settings.check_fixed(number, table.is_strict())?;
        Ok(self.after_initial_sync(table).await)
    }

    /// Returns the table for `SELECT name`.
    pub(crate) async fn select_name(&self, name: &str) -> Result<RawTable, Failure> {
        self.look_up(Some(name)).await?;
        if self.node.raw_table(name).is_none() {
            self.pending_tables.wait_for(name, None).await?;
        }
        let table = self.node.raw_table(name).ok_or_else(|| {
            Failure::Other(format!(
                "ERR there is no table '{name}'; create it with TOMBOLO CREATE {name}, or list the \
                 tables with TOMBOLO TABLES"
            ))
        })?;
        Ok(self.after_initial_sync(table).await)
    }

    /// Waits for the initial sync of a table that another node has just created, which takes only
    /// milliseconds. A node that is still joining may take long, so its clients get LOADING from
    /// their next command.
    async fn after_initial_sync(&self, table: RawTable) -> RawTable {
        if !table.is_writable() && self.node.has_joined() {
            let _ = tokio::time::timeout(PATIENCE, table.writable()).await;
        }
        table
    }

    /// Opens or creates the table for a database number.
    pub(crate) async fn open_database(&self, number: u8) -> Result<RawTable, Failure> {
        let deadline = Instant::now() + PATIENCE;
        let consistency = self.settings.consistency_of(number);
        let is_logged = consistency == Consistency::Strict;
        let mut name = loop {
            let name = self.table_name(number);
            let known = match self.node.raw_table(&name) {
                Some(table) if is_placeholder(&table, number) => {
                    self.check_unclaimed(number, table.is_strict())
                }
                Some(table) if table.is_strict() => break name,
                None => self.check_unclaimed(number, is_logged),
                Some(_) if !knows_numbers(&self.node) => Err(Failure::Loading),
                Some(_) if self.node.admin().is_told_strict(number) => {
                    check_not_strict(&self.node, number).map_err(Failure::from)
                }
                Some(_) => break name,
            };
            match known {
                Ok(()) => break name,
                Err(failure) if Instant::now() >= deadline => return Err(failure),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        };
        if is_logged && self.node.raw_table(&name).is_none() {
            let declaration = TableConfig::database(consistency);
            let created = strict::create(&self.node, &name, &declaration, Some(number)).await;
            // Another node may have been first, with any table.
            name = self.table_name(number);
            if self.node.raw_table(&name).is_none() {
                created?;
            }
        }
        let opened = open(&self.node, &name, consistency, self.eviction_policy(), PATIENCE).await;
        let table = opened.map_err(failure::of_create)?;
        self.settings.check_fixed(number, table.is_strict())?;
        if self.lacks_logged_number(&table, number) {
            strict::log_number(&self.node, &table, number).await?;
        }
        self.notifier.opened(&table);
        Ok(table)
    }

    /// Fails while a number may belong to another table than its default table, which is missing
    /// or unwritten. `is_strict` describes the default table.
    fn check_unclaimed(&self, number: u8, is_strict: bool) -> Result<(), Failure> {
        if !knows_numbers(&self.node) {
            return Err(Failure::Loading);
        }
        self.pending_tables.check("", Some(number))?;
        // The number may be that of a strict table, whose clients must not get another. The log
        // itself protects the clients of a strict default table.
        if is_strict { Ok(()) } else { Ok(check_not_strict(&self.node, number)?) }
    }

    /// Returns true if `table` is an unwritten default table whose number may belong to another.
    pub(crate) fn is_in_doubt(&self, table: &RawTable, number: u8) -> bool {
        // A table that still loads refuses all commands on data. They check again afterwards.
        table.is_writable()
            && is_placeholder(table, number)
            && self.check_unclaimed(number, table.is_strict()).is_err()
    }

    /// Returns true if clients may have a table under a number without [`Shared::open_database`].
    fn is_settled(&self, table: &RawTable, number: u8) -> bool {
        if self.is_in_doubt(table, number) {
            return false;
        }
        match table.is_strict() {
            true => !self.lacks_logged_number(table, number),
            false => !self.node.admin().is_told_strict(number),
        }
    }

    /// Returns true if another node could still serve another table under this number.
    fn lacks_logged_number(&self, table: &RawTable, number: u8) -> bool {
        let admin = self.node.admin();
        table.is_strict()
            && number > 0
            && admin.strict_table_of(number).is_none()
            && !admin.is_kept_strict(number)
    }

    /// Closes the connections whose number or name has passed to another table, by a restore or at
    /// the end of a split. Otherwise the clients of one database would use two tables.
    ///
    /// The connections of an unwritten default table move by themselves at their next command,
    /// unless they wait for an element or for an invalidation from that table.
    pub(super) fn close_renumbered(&self) {
        let names = self.databases();
        let is_strict = |name: &str| self.node.raw_table(name).is_some_and(|it| it.is_strict());
        for client in self.registry.clients() {
            let details = client.details();
            let was = &details.table;
            let now = details.number.map(|number| (number, &names[usize::from(number)]));
            // The clients of a dropped table keep getting errors, instead of an empty database.
            let is_given = |number: u8, is: &str| {
                is != usual_name(number) || is_strict(is) || self.node.raw_table(was).is_some()
            };
            let is = now.filter(|(number, is)| *is != was && is_given(*number, is));
            if let Some((number, is)) = is {
                // A strict default table is dropped before its number is given away.
                let is_unwritten = self.node.raw_table(was).map_or_else(
                    || details.is_strict && *was == usual_name(number),
                    |table| is_placeholder(&table, number),
                );
                if is_unwritten && details.cache.is_none() && !client.is_blocked() {
                    continue;
                }
                tracing::warn!(
                    "closed the Redis connection of {}, because database {number} is now the table \
                     {is}. The client's earlier writes stay in the table {was}",
                    client.address
                );
                client.kill();
            } else if !client.is_sentinel && !details.is_strict && is_strict(was) {
                tracing::warn!(
                    "closed the Redis connection of {}, because its table {was} is now a strict \
                     table; the client can reconnect",
                    client.address
                );
                client.kill();
            }
        }
    }

    /// Acts on the changes of the strict tables. Never returns.
    pub(super) async fn follow_strict_tables(&self) {
        let closing = async {
            let mut version = 0;
            loop {
                version = self.node.admin().strict_tables_changed(version).await;
                self.close_renumbered();
            }
        };
        let reconciling = async {
            let mut overruled = Vec::new();
            loop {
                tokio::time::sleep(RECONCILE).await;
                strict::reconcile(&self.node, &mut overruled).await;
            }
        };
        tokio::join!(closing, reconciling);
    }

    /// Waits until this node knows all assigned database numbers.
    pub(crate) async fn numbers_known(&self) -> Result<(), Failure> {
        wait_for_numbers(&self.node).await.then_some(()).ok_or(Failure::Loading)
    }

    /// Waits until this node has the tables of its cluster: `only` that one, or all.
    pub(crate) async fn look_up(&self, only: Option<&str>) -> Result<(), Failure> {
        self.node.look_up(only).await.map_err(|why| match self.node.has_joined() {
            true => OperationError::not_yet(why).into(),
            false => Failure::Loading,
        })
    }

    /// Waits until this node knows the table of each database. That takes a majority if one of them
    /// is strict, because the log may bring further ones.
    pub(crate) async fn databases_known(&self) -> Result<(), Failure> {
        self.look_up(None).await?;
        self.numbers_known().await?;
        let databases = self.databases();
        let has_fixed = !self.settings.strict_databases.is_empty();
        let counts = |table: &RawTable| {
            table.is_strict() && (has_fixed || databases.iter().any(|name| name == table.name()))
        };
        let Some(strict) = self.node.raw_tables().into_iter().find(counts) else { return Ok(()) };
        strict.barrier(self.settings.ack_timeout).await.map_err(|error| {
            let name = strict.name();
            Failure::Other(format!("TRYAGAIN the strict table {name:?} cannot be read: {error}"))
        })
    }

    /// Waits until this node has joined its cluster.
    pub(super) async fn joined(&self) {
        while !self.node.has_joined() {
            tokio::time::sleep(10 * POLL_INTERVAL).await;
        }
    }
}
