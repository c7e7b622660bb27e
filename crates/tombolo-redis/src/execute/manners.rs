//! The conduct of a client's writes towards other clients.

use serde::{Deserialize, Serialize};
use tombolo_data::Transaction;

use crate::spec::ClientUser;

/// The part of a [`CallHeader`](crate::Header) that concerns subscribers and waiting clients. With the
/// default, the commands announce nothing and wait for nobody.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientContext {
    /// The keyspace notifications of the commands.
    pub notifications: NotificationMode,
    /// The classes of events that nobody wants, each as the bit of [`ClientContext::bit_of`].
    pub unwanted: u64,
    /// The clients that go before the commands.
    pub yield_policy: YieldPolicy,
    /// A number for the transaction's table, the same on every node.
    pub table: u64,
    /// A number for the client's user, the same on every node.
    pub user: u64,
    /// True if that user has all permissions, and so may revoke the leases of other users.
    pub is_unrestricted: bool,
    /// The ticket with which the first command waits, if it is a blocking one.
    pub ticket: Option<WaitTicket>,
}

impl ClientContext {
    /// Returns the bit of the class of events with this letter. `$` and `d` share theirs.
    pub fn bit_of(class: u8) -> u64 {
        1 << (class % 64)
    }

    pub(super) fn client_user(&self) -> ClientUser {
        ClientUser { number: self.user, is_unrestricted: self.is_unrestricted }
    }

    pub(super) fn wants(&self, class: u8) -> bool {
        self.unwanted & ClientContext::bit_of(class) == 0
    }

    pub(super) fn announce(&self, txn: &mut Transaction<'_>, class: u8, name: &str, key: &[u8]) {
        if self.wants(class) {
            txn.announce(class, name, key);
        }
    }

    /// Returns the number of the table or the user with this name.
    pub fn number_of(name: &str) -> u64 {
        tombolo_core::TableId::of(name).0
    }
}

/// The keyspace notifications of some commands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotificationMode {
    /// None are made, so subscribers are told of the effects.
    #[default]
    Effects,
    /// Each command has those of Redis.
    Commands,
    /// RESTORE and DEL are the halves of a MOVE.
    Move,
    /// RESTORE is a COPY from another database.
    Copy,
    /// Subscribers are told nothing, as of a flush.
    Nothing,
}

/// The clients that a write lets go first. It fails with
/// [`Failure::WaitersAhead`](crate::protocol::Failure::WaitersAhead) until they are done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum YieldPolicy {
    /// The write goes at once.
    #[default]
    ToNobody,
    /// A client that is moving one of its keys to another database.
    ToMoves,
    /// Those, and the clients that have waited longer for the elements that it would take.
    ToAll,
}

/// The identity of a command that waits, or that is moving a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WaitTicket {
    /// The place in the line, once a leader has given one. Later ones have higher ranks.
    pub rank: Option<u64>,
    /// A random number of the client's node.
    pub node: u64,
    /// A random number of the command.
    pub id: u64,
}
