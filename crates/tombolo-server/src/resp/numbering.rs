//! Database numbers that clients give to tables.

use std::time::Duration;

use tokio::time::Instant;
use tombolo::raw::{AtomicOp, AtomicResult, Edit, Expect, Expiry, RawTable};
use tombolo_redis::acl::OWN_TABLES;
use tombolo_redis::protocol::Failure;

use super::failure;
use super::own_tables::{own_table, save};
use super::shared::Shared;
use crate::databases::{NUMBERS, open, table_name, table_names, usual_name};
use crate::declare::PATIENCE;

/// Interval at which a blank node is looked at again.
const LOOK: Duration = Duration::from_millis(10);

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
        let is_blank = self.stays_blank().await;
        self.numbers_known().await?;
        let name = self.table_name(number);
        // The number may be that of a strict table, whose clients must not get a second copy.
        if is_blank && self.node.raw_table(&name).is_none() {
            return Err(Failure::other(
                "TRYAGAIN this node has started with an empty data directory, and does not know \
                 the databases of its cluster yet; start or connect a majority of the nodes",
            ));
        }
        open(&self.node, &name, self.settings.consistency, self.eviction_policy(), PATIENCE)
            .await
            .inspect(|table| self.notifier.opened(table))
            .map_err(failure::of_create)
    }

    /// Returns true if the node is blank, and its peers do not end that soon. A node is ready after
    /// the sync with one peer, and blank until those with the others have ended too.
    async fn stays_blank(&self) -> bool {
        let deadline = Instant::now() + PATIENCE;
        while self.node.admin().is_blank() {
            let may_end = self.default_table.is_writable() && !self.node.other_nodes().is_empty();
            if !may_end || Instant::now() >= deadline {
                return true;
            }
            tokio::time::sleep(LOOK).await;
        }
        false
    }

    /// Assigns a database number to a table, on all nodes. Refuses a number that belongs to another
    /// table.
    pub(crate) async fn give_number(&self, database: u8, name: &str) -> Result<(), Failure> {
        if name.starts_with(OWN_TABLES) {
            return Err(Failure::other(
                "ERR the server's own tables have no number; SELECT them by name",
            ));
        }
        let taken = |by: &str| {
            Failure::Other(format!(
                "ERR the table is there, but database {database} is the table {by}: choose \
                 another number, or run `tombolo drop {by}` if nobody needs its keys"
            ))
        };
        let usual = usual_name(database);
        // Clients may already use a table such as `db7` as database 7. Reassigning the number would
        // show them another table's records.
        if self.node.raw_table(&usual).is_some() {
            return if usual == name { Ok(()) } else { Err(taken(&usual)) };
        }
        let is_strict = self.node.raw_table(name).is_some_and(|table| table.is_strict());
        let is_new = is_strict && self.table_name(database) != name;
        if let Some(away) = is_new.then(|| self.node.status().unavailable.pop()).flatten() {
            return Err(Failure::Other(format!(
                "TRYAGAIN the table is there, but {away} is away, and would give its clients \
                 another table as database {database}; start it, or run `tombolo forget {away}`"
            )));
        }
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

    /// Closes the connections whose number has passed to another table, by a restore or at the end
    /// of a split. Otherwise the clients of one database would use two tables.
    pub(super) fn close_renumbered(&self) {
        let names = self.databases();
        for client in self.registry.clients() {
            let details = client.details();
            let Some(number) = details.number else { continue };
            let [was, is] = [&details.table, &names[usize::from(number)]];
            // The clients of a dropped table keep getting errors, instead of an empty database.
            if was != is && *is != usual_name(number) {
                tracing::warn!(
                    "closed the Redis connection of {}: database {number} is the table {is} now. \
                     What it has written stays in the table {was}",
                    client.address
                );
                client.kill();
            }
        }
    }

    /// Waits until this node knows all assigned database numbers. Before it has joined its cluster,
    /// a number could resolve to the wrong table.
    pub(crate) async fn numbers_known(&self) -> Result<(), Failure> {
        let known = async {
            self.default_table.writable().await?;
            match self.node.raw_table(NUMBERS) {
                Some(numbers) => numbers.writable().await,
                // The node has joined by now, so a missing table means that no number was ever
                // assigned.
                None => Ok(()),
            }
        };
        tokio::time::timeout(PATIENCE, known)
            .await
            .map_err(|_| Failure::Loading)?
            .map_err(failure::of_write)
    }
}
