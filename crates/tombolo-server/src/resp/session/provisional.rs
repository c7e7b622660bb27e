//! Connections whose database number can still be given to another table.
//!
//! A client library sends `SELECT 4` when it connects, and gets the default table `db4`. Later the
//! program sends `TOMBOLO CREATE rooms INDEX 4`, perhaps on that very connection. The connection
//! must then use `rooms`, without an error and without a reconnect.
//!
//! So a session remembers each number that it has opened while the default table was unwritten.
//! Before each command, it checks that such a number still means the same table, and otherwise
//! selects the number again. The checks end with the first write to the default table, which makes
//! the number permanent. All other connections pay one comparison with 0.
//!
//! A connection is closed instead if it has state in the old table: a write, a transaction, watched
//! or cached keys, or a blocking command. Its client reconnects, and gets the new table.

use std::io;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tombolo_redis::DATABASES;
use tombolo_redis::spec::{self, Done, Group, NO_AUTH, READ, Spec, WRITE};

use super::state::Session;
use crate::databases::{SelectedTable, TABLE_POLL_INTERVAL, default_name};

/// Longest time between the drop of a strict default table and the creation of its successor.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

impl Session {
    /// Returns the selected number, if it is provisional.
    fn provisional_number(&self) -> Option<u8> {
        self.number.filter(|number| self.provisional & (1 << number) != 0)
    }

    /// Returns true if the selected number was provisional, and means another table now.
    pub(crate) fn has_moved(&self) -> bool {
        self.provisional_number().is_some_and(|number| {
            let name = self.server.table_name(number);
            // A strict default table is dropped before its number is given away.
            let was_released = self.table.is_strict() && self.table.is_withdrawn();
            name != self.table.name() || was_released && !self.table.was_written()
        })
    }

    /// Returns true if [`Session::follow_number`] must run before a command.
    #[cold]
    pub(crate) fn must_follow(&self, command: &Spec) -> bool {
        let Some(number) = self.provisional_number() else { return false };
        // A client can always log in, leave, or select another database.
        if command.has(NO_AUTH) || matches!(command.run, spec::Run::Select) {
            return false;
        }
        let uses_table = command.has(READ | WRITE) || command.group == Group::Transactions;
        self.has_moved() || uses_table && self.server.is_number_uncertain(&self.table, number)
    }

    /// Selects the provisional number again. Sets `closes` if the connection cannot move.
    pub(crate) async fn follow_number(&mut self) -> Done {
        let Some(number) = self.provisional_number() else { return Ok(()) };
        let old = self.table.clone();
        let server = &self.server;
        let given = async {
            while old.is_withdrawn() && server.table_name(number) == old.name() {
                sleep(TABLE_POLL_INTERVAL).await;
            }
        };
        // Without this wait, the connection would create the dropped table again at once.
        let _ = timeout(HANDOVER_TIMEOUT, given).await;
        let table = self.server.select_number(number).await?;
        if table.name() == old.name() && !old.is_withdrawn() {
            return Ok(());
        }
        let has_state = self.queue.is_some() || self.watches.keys > 0 || self.tracking.is_some();
        if has_state || old.was_written() {
            self.closes = true;
            return Ok(());
        }
        self.provisional &= !(1 << number);
        self.note_opened(&table, number);
        self.select(SelectedTable { table, number: Some(number) });
        Ok(())
    }

    /// Checks the provisional numbers after the writes of a batch were acknowledged, and forgets
    /// those that need no further checks.
    ///
    /// # Errors
    ///
    /// If a write has raced with the creation of another table under its number. The replies must
    /// not be sent then, because readers of that number will not find the write.
    #[cold]
    pub(crate) fn confirm_numbers(&mut self) -> io::Result<()> {
        let opened = self.provisional;
        for number in (1..DATABASES).filter(|number| opened & (1 << number) != 0) {
            let default = default_name(number);
            let is_written =
                self.server.node.raw_table(&default).is_some_and(|it| it.was_written());
            if is_written && self.server.table_name(number) != default {
                return Err(io::Error::other(format!("database {number} is another table now")));
            }
            // EXEC and DISCARD return to a database that was selected earlier.
            let is_in_use = self.number == Some(number) || self.queue.is_some();
            if is_written || !is_in_use {
                self.provisional &= !(1 << number);
            }
        }
        Ok(())
    }
}
