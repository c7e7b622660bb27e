//! Assigns Redis database numbers to strict tables.
//!
//! A Redis client chooses a table with `SELECT 7`. All nodes must agree whether 7 means a strict
//! table. Otherwise node A could commit writes to the strict table, while node B creates an
//! ordinary table `db7` for its own clients.
//!
//! The Raft log therefore stores the numbers. Before a number is assigned, [`Admin::reserve`] makes
//! every node stop creating tables under it. No reservation is needed if the number is *promised*,
//! which means that all nodes were configured to keep it for strict tables
//! ([`Admin::is_promised_strict`]).

use super::admin::Admin;
use super::{CreateError, check_table};
use crate::strict::Reservation;
use crate::table::RawTable;
use tombolo_core::TableConfig;
use tombolo_io::timer::timeout;

impl Admin<'_> {
    /// Returns the name of the strict table with this database number, if there is one.
    pub fn strict_table_of(self, number: u8) -> Option<String> {
        self.node.handle.strict.table_of_number(number)
    }

    /// Returns a reason if the number may belong to a strict table that this node does not know
    /// yet. The node must then not give its clients any other table under that number.
    pub fn may_be_strict(self, number: u8) -> Option<String> {
        self.node.handle.strict.why_number_unknown(number)
    }

    /// Returns true if a peer has reported that the number belongs to a strict table. This node
    /// must then not serve even an existing table under that number. For example, a restore can
    /// leave an ordinary table `db7` beside the strict database 7.
    pub fn is_reported_strict(self, number: u8) -> bool {
        self.node.handle.strict.is_number_hinted(number)
    }

    /// Returns true if the number needs no reservation, because this node and all nodes that it has
    /// met have [promised](crate::NodeBuilder::strict_numbers) to keep it for a strict table.
    pub fn is_promised_strict(self, number: u8) -> bool {
        let mut names = self.node.other_nodes_where(|_| true);
        names.push(self.node.name().to_owned());
        !names.iter().any(|name| self.node.engine().membership().lacks_strict_number(name, number))
    }

    /// Reserves a database number for a strict table, so that no node gives the number to another
    /// table. [`Admin::may_be_strict`] returns a reason on every node until the reservation is used
    /// or dropped. After the call, this node knows all tables that the other nodes had before the
    /// reservation, so the caller can check that the number is unused.
    ///
    /// # Errors
    ///
    /// [`CreateError::NoMajority`] if there is no majority, and also if just one node is
    /// unreachable, because every node must confirm the reservation. A node that has shut down
    /// cleanly need not confirm, because it will consult the Raft log when it returns.
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the number is free again within 20 s.
    pub async fn reserve(self, number: u8) -> Result<Reservation, CreateError> {
        self.prepare().await?;
        Ok(self.node.handle.strict.reserve(number, self.node.ack.1).await?)
    }

    /// Creates a strict table unless it exists, and assigns it the Redis database number `number`,
    /// in one entry of the Raft log. The number must come with a reservation from
    /// [`Admin::reserve`], unless all nodes have [promised](Admin::is_promised_strict) to keep it
    /// for a strict table.
    ///
    /// # Errors
    ///
    /// As `Node::open`; [`CreateError::Strict`] if the number is taken.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, either the table exists and has the number, or nothing was
    /// changed.
    ///
    /// # Panics
    ///
    /// If `config` is not that of a strict table.
    pub async fn create_strict(
        self,
        name: &str,
        config: &TableConfig,
        number: Option<(u8, Option<Reservation>)>,
    ) -> Result<(), CreateError> {
        assert!(config.is_strict(), "the log creates only strict tables");
        check_table(name, config)?;
        self.prepare().await?;
        Ok(self.node.handle.strict.create(name, config, number, self.node.ack.1).await?)
    }

    /// Assigns a Redis database number to an existing strict table. The number needs a reservation,
    /// as in [`Admin::create_strict`].
    ///
    /// # Errors
    ///
    /// As [`Admin::create_strict`]. [`CreateError::NoMajority`] also means that the table was
    /// dropped meanwhile.
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have given the number.
    pub async fn give_number(
        self,
        table: &RawTable,
        number: (u8, Option<Reservation>),
    ) -> Result<(), CreateError> {
        Ok(self.node.handle.strict.give_number(table, number, self.node.ack.1).await?)
    }

    /// Drops a strict table, and so frees its number, unless the table has had a write. The log
    /// orders the drop with all writes, so no acknowledged write is lost. A table that was written
    /// stays, which is not an error.
    ///
    /// # Errors
    ///
    /// [`CreateError::NoMajority`] or [`CreateError::Uncertain`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have dropped the table.
    pub async fn drop_unwritten(self, table: &RawTable) -> Result<(), CreateError> {
        Ok(self.node.handle.strict.drop_unwritten(table, self.node.ack.1).await?)
    }

    async fn prepare(self) -> Result<(), CreateError> {
        let late = |_| Err(CreateError::NoMajority(self.node.missing().join("; ")));
        timeout(self.node.ack.1, self.node.prepare_strict()).await.unwrap_or_else(late)
    }

    /// Waits until the list of strict tables and their database numbers has changed. The list has a
    /// version, which starts at 0. Pass the last version that you have seen as `known`; the call
    /// returns the new version.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn strict_tables_changed(self, known: u64) -> u64 {
        self.node.handle.strict.changed(known).await
    }
}
