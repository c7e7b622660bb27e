//! Database numbers that clients give to tables.

use std::time::Duration;

use tokio::time::Instant;
use tombolo::raw::{AtomicOp, AtomicResult, Edit, Expect, Expiry, RawTable};
use tombolo::{Consistency, Declaration};
use tombolo_redis::acl::OWN_TABLES;
use tombolo_redis::protocol::Failure;

use super::failure;
use super::own_tables::{own_table, save};
use super::shared::Shared;
use crate::databases::{NUMBERS, open, table_name, table_names, usual_name};
use crate::declare::{PATIENCE, declare};
use crate::operate::{OperationError, check_not_strict};
use crate::strict;

/// Interval at which a node that does not know a database looks again.
const LOOK: Duration = Duration::from_millis(10);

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

    /// Opens or creates the table for a database number.
    pub(crate) async fn open_database(&self, number: u8) -> Result<RawTable, Failure> {
        let deadline = Instant::now() + PATIENCE;
        let consistency = self.settings.consistency_of(number);
        let is_logged = consistency == Consistency::Strict;
        let mut name = loop {
            let name = self.table_name(number);
            let known = match self.node.raw_table(&name) {
                Some(table) if table.is_strict() => break name,
                _ if !self.knows_numbers() => Err(Failure::Loading),
                // The number may be that of a strict table, whose clients must not get another.
                None if !is_logged => check_not_strict(&self.node, number).map_err(Failure::from),
                Some(_) if self.node.admin().is_told_strict(number) => {
                    check_not_strict(&self.node, number).map_err(Failure::from)
                }
                _ => break name,
            };
            match known {
                Ok(()) => break name,
                Err(failure) if Instant::now() >= deadline => return Err(failure),
                Err(_) => tokio::time::sleep(LOOK).await,
            }
        };
        if is_logged && self.node.raw_table(&name).is_none() {
            let declaration = Declaration::database(consistency);
            let created = strict::create(&self.node, &name, &declaration, Some(number)).await;
            // Another node may have been first, with any table.
            name = self.table_name(number);
            if self.node.raw_table(&name).is_none() {
                created?;
            }
        }
        let opened = open(&self.node, &name, consistency, self.eviction_policy(), PATIENCE).await;
        let table = opened.map_err(failure::of_create)?;
        self.check_fixed(number, table.is_strict())?;
        if self.lacks_logged_number(&table, number) {
            strict::log_number(&self.node, &table, number).await?;
        }
        self.notifier.opened(&table);
        Ok(table)
    }

    /// Returns true if clients may have a table under a number without [`Shared::open_database`].
    pub(crate) fn is_settled(&self, table: &RawTable, number: u8) -> bool {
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

    /// Refuses another table under a number that the settings keep for a strict one.
    pub(crate) fn check_fixed(&self, number: u8, is_strict: bool) -> Result<(), Failure> {
        if is_strict || !self.settings.strict_databases.contains(&number) {
            return Ok(());
        }
        Err(Failure::Other(format!(
            "ERR strict-databases keeps database {number} for a strict table, and this one is not \
             strict; drop it if it exists, or change the setting"
        )))
    }

    /// Creates a table, and gives it a number. Succeeds for a table that exists with this
    /// declaration, so that it can get a number later.
    pub(crate) async fn create_table(
        &self,
        name: &str,
        declaration: Declaration,
        index: Option<u8>,
    ) -> Result<(), Failure> {
        let node = &self.node;
        if name.starts_with(OWN_TABLES) && index.is_some() {
            let text = "ERR the server's own tables have no number; SELECT them by name";
            return Err(Failure::other(text));
        }
        if declaration.is_strict() {
            return Ok(strict::create(node, name, &declaration, index).await?);
        }
        let is_fixed = |number| self.is_fixed(number);
        let Some(index) = index.filter(|index| self.table_name(*index) != name) else {
            return Ok(strict::create_of_any_level(node, name, declaration, is_fixed).await?);
        };
        strict::check_name(node, name, &declaration, is_fixed)?;
        self.check_fixed(index, false)?;
        strict::check_free(node, index, name)?;
        check_not_strict(node, index)?;
        // Any node may create a strict table under such a number, and asks nobody.
        let is_contested = self.is_fixed(index);
        let _reserved =
            if is_contested { Some(strict::reserve(node, index, name).await?) } else { None };
        declare(node, name, declaration, PATIENCE).await.map_err(failure::of_create)?;
        self.give_number(index, name).await?;
        // A strict table may have got the number meanwhile.
        Ok(strict::check_free(node, index, name)?)
    }

    /// Returns true if the settings keep a number for strict tables.
    pub(crate) fn is_fixed(&self, number: u8) -> bool {
        self.settings.consistency_of(number) == Consistency::Strict
    }

    /// Assigns a database number to a table, on all nodes. Refuses a number that belongs to another
    /// table.
    async fn give_number(&self, database: u8, name: &str) -> Result<(), Failure> {
        let taken = |by: &str| {
            Failure::Other(format!(
                "ERR the table is there, but database {database} is the table {by}: choose \
                 another number, or run `tombolo drop {by}` if nobody needs its keys"
            ))
        };
        let numbers = own_table(&self.node, NUMBERS).await?;
        let put = Edit::Put { value: name.as_bytes().into(), expiry: Expiry::Default };
        let key = database.to_string().into_bytes();
        // Atomic, so that two clients on different nodes cannot both take the number.
        let op = AtomicOp { expect: Expect::Absent, ..AtomicOp::new(key, put) };
        let settings = &self.settings;
        let answer = numbers.write_atomic(op, settings.ack, settings.ack_timeout).await;
        match answer.map_err(|error| self.failure_of(error))? {
            // If the same table already has the number, succeed, so that the command is idempotent.
            (_, AtomicResult::Unmet(Some(other))) if *other != *name.as_bytes() => {
                Err(taken(&String::from_utf8_lossy(&other)))
            }
            _ => save(&self.node, NUMBERS).await,
        }
    }

    /// Closes the connections whose number or name has passed to another table, by a restore or at
    /// the end of a split. Otherwise the clients of one database would use two tables.
    pub(super) fn close_renumbered(&self) {
        let names = self.databases();
        let is_strict = |name: &str| self.node.raw_table(name).is_some_and(|it| it.is_strict());
        for client in self.registry.clients() {
            let details = client.details();
            let was = &details.table;
            let now = details.number.map(|number| (number, &names[usize::from(number)]));
            // The clients of a dropped table keep getting errors, instead of an empty database.
            let is_given = |number: u8, is: &str| is != usual_name(number) || is_strict(is);
            let is = now.filter(|(number, is)| *is != was && is_given(*number, is));
            if let Some((number, is)) = is {
                tracing::warn!(
                    "closed the Redis connection of {}: database {number} is the table {is} now. \
                     What it has written stays in the table {was}",
                    client.address
                );
                client.kill();
            } else if !client.is_sentinel && !details.is_strict && is_strict(was) {
                tracing::warn!(
                    "closed the Redis connection of {}: {was} is strict",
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

    /// Returns true if this node knows all assigned database numbers. Before it has joined its
    /// cluster, a number could resolve to the wrong table.
    fn knows_numbers(&self) -> bool {
        self.node.has_joined() && self.node.raw_table(NUMBERS).is_none_or(|it| it.is_writable())
    }

    /// Waits until this node knows all assigned database numbers.
    pub(crate) async fn numbers_known(&self) -> Result<(), Failure> {
        let known = async {
            while !self.knows_numbers() {
                tokio::time::sleep(LOOK).await;
            }
        };
        tokio::time::timeout(PATIENCE, known).await.or(Err(Failure::Loading))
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
            tokio::time::sleep(10 * LOOK).await;
        }
    }
}
