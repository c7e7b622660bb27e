//! The numbers by which a server's clients select strict tables. The log keeps them.

use super::admin::Admin;
use super::{CreateError, check_table};
use crate::strict::Reservation;
use crate::table::RawTable;
use tombolo_core::TableConfig;
use tombolo_platform::timer::timeout;

impl Admin<'_> {
    /// Returns the name of the strict table that has a number.
    pub fn strict_table_of(self, number: u8) -> Option<String> {
        self.node.handle.strict.table_of_number(number)
    }

    /// Returns the reason why a number may be that of a strict table, although this node knows of
    /// none. The node must not give its clients another table under that number then.
    pub fn may_be_strict(self, number: u8) -> Option<String> {
        self.node.handle.strict.why_number_unknown(number)
    }

    /// Returns true if the [doubt](Admin::may_be_strict) about a number also concerns a table that
    /// this node has under it: a peer has told that the number is a strict table's. A restore
    /// can leave a `db7` beside the strict database 7.
    pub fn is_reported_strict(self, number: u8) -> bool {
        self.node.handle.strict.is_number_hinted(number)
    }

    /// Returns true if a number needs no reservation: this node has
    /// [promised](crate::NodeBuilder::strict_numbers) it, and no member has been met that has not.
    pub fn is_promised_strict(self, number: u8) -> bool {
        let mut names = self.node.other_nodes_where(|_| true);
        names.push(self.node.name().to_owned());
        !names.iter().any(|name| self.node.engine().membership().lacks_strict_number(name, number))
    }

    /// Makes every member [doubt](Admin::may_be_strict) a number, until the result is used or
    /// dropped. This node then knows all tables that the members had before.
    ///
    /// # Errors
    ///
    /// [`CreateError::NoMajority`] also if a member is away, unless it has said goodbye and will
    /// ask the log when it returns.
    ///
    /// # Cancel safety
    ///
    /// After a dropped call the number is free again within 20 s.
    pub async fn reserve(self, number: u8) -> Result<Reservation, CreateError> {
        self.prepare().await?;
        Ok(self.node.handle.strict.reserve(number, self.node.ack.1).await?)
    }

    /// Creates a strict table unless it exists, and gives it a number, by one entry of the log. A
    /// number needs a reservation, unless it is [kept](Admin::is_promised_strict).
    ///
    /// # Errors
    ///
    /// As `Node::open`; [`CreateError::Strict`] if the number is taken.
    ///
    /// # Cancel safety
    ///
    /// A dropped call may have done both, or neither.
    ///
    /// # Panics
    ///
    /// If the declaration is not strict.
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

    /// Gives a strict table a number, as [`Admin::create_strict`] does.
    ///
    /// # Errors
    ///
    /// As that; [`CreateError::NoMajority`] also if the table is dropped meanwhile.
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

    /// Waits until the strict tables or their numbers differ from those of the version `known`.
    /// Returns the new version. The first is 0.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn strict_tables_changed(self, known: u64) -> u64 {
        self.node.handle.strict.changed(known).await
    }
}
