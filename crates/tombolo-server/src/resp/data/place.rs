//! A ticket in the lines of a table's leader, as the client's node keeps it.

use std::convert::Infallible;
use std::time::Duration;

use tombolo_node::{Ack, Call, RawTable, WriteError};
use tombolo_platform::task;
use tombolo_redis::{Errand, Manners, Ticket};

/// Time that an errand waits for the leader.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A ticket that the leader has. It leaves the lines when it is dropped.
pub(super) struct Place {
    table: RawTable,
    /// `None` once the ticket has left by itself.
    ticket: Option<Ticket>,
}

async fn run(table: &RawTable, errand: &Errand) -> Result<bool, WriteError> {
    let argument = &errand.encode();
    let call = Call { procedure: Errand::PROCEDURE, argument, ..Call::default() };
    Ok(*table.call(call, Ack::Local, TIMEOUT).await?.1 != *Errand::BUSY)
}

impl Place {
    /// Takes charge of a ticket with which a command has found nothing.
    pub(super) fn new(table: RawTable, ticket: Ticket) -> Place {
        Place { table, ticket: Some(ticket) }
    }

    /// Makes the other writers of `key` wait. `None` if another move holds it.
    pub(super) async fn hold(
        table: RawTable,
        ticket: Ticket,
        key: &[u8],
    ) -> Result<Option<Place>, WriteError> {
        let place = Place::new(table, ticket);
        Ok(place.ask_to_hold(key).await?.then_some(place))
    }

    /// Keeps the other writers of `key` waiting, however long the move takes.
    pub(super) async fn keep_holding(&self, key: &[u8]) -> Infallible {
        loop {
            tokio::time::sleep(Errand::HOLD / 4).await;
            // Without the hold, the move still deletes only what it has copied.
            let _ = self.ask_to_hold(key).await;
        }
    }

    async fn ask_to_hold(&self, key: &[u8]) -> Result<bool, WriteError> {
        let Some(ticket) = self.ticket else { return Ok(false) };
        let table = Manners::number_of(self.table.name());
        run(&self.table, &Errand::Hold { table, ticket, key: key.to_vec() }).await
    }

    /// Keeps the ticket in the `line` of some keys.
    pub(super) async fn keep(&self, keys: impl Fn() -> Vec<Vec<u8>>, line: &[u8]) -> Infallible {
        let table = Manners::number_of(self.table.name());
        loop {
            tokio::time::sleep(Errand::RENEWAL).await;
            if let Some(ticket) = self.ticket {
                // Without a leader the client goes on waiting. It only may lose its place.
                let errand = Errand::Renew { table, ticket, keys: keys(), line: line.to_vec() };
                // Boxed, because the future is large, and most waits end before a renewal.
                let _ = Box::pin(run(&self.table, &errand)).await;
            }
        }
    }

    /// Leaves the ticket to the next attempt of its command, which ends it or keeps it.
    pub(super) fn hand_over(mut self) {
        self.ticket = None;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Some(Ticket { id, .. }) = self.ticket {
            let table = self.table.clone();
            // If this fails, the leader ends the ticket when it has waited for it in vain.
            task::spawn(async move { _ = run(&table, &Errand::Leave(id)).await });
        }
    }
}
