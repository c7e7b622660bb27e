//! The state of a client that its commands depend on.
//!
//! The leader executes commands for clients that are connected to other nodes, so it cannot look at
//! their connections. Each *call*, which carries commands to the leader, therefore begins with a
//! [`CallHeader`]. For example, the header tells the leader that the client speaks RESP3, has
//! selected database 2, and may only use the keys `app:*`. Local commands get the same header,
//! without the encoding.
//!
//! The types in this file are encoded with `postcard`, so the order of their fields and variants is
//! part of the protocol between nodes.

use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};
use tombolo_data::Transaction;

use crate::protocol::Protocol;
use crate::spec::ClientUser;

/// Everything that the executor knows of a client, which may be connected to another node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CallHeader<'a> {
    /// The version in which the client gets its replies.
    pub protocol: Protocol,
    /// The client's ACL permissions, from
    /// [`User::permissions_in`](crate::acl::User::permissions_in). The executor checks them for the
    /// commands inside scripts and `EXEC`. Empty if the client is unrestricted.
    #[serde(serialize_with = "copy_bytes")]
    pub permissions: &'a [u8],
    /// Name of the client's user, for error messages. Empty if the client is unrestricted.
    pub user: String,
    /// True if the client uses `CLIENT TRACKING`, so the keys that its scripts read must be
    /// recorded.
    pub tracks_reads: bool,
    /// Database number of the transaction's table. `None` if the table was selected by name.
    pub table_database: Option<u8>,
    /// Number of the database that the client has selected, and in which a script begins.
    pub selected: Option<u8>,
    /// Maximum number of commands of scripts that are recorded for `MONITOR`. 0 records none.
    pub monitor_limit: usize,
    /// Maximum size of one command's reply in bytes. A reply that consists of a single value may be
    /// larger, so that every stored value can be read.
    pub max_reply: usize,
    /// CPU time limit of a script that works on few keys; a script that works on many gets more.
    /// With `None`, scripts have no time limit, and the executor reads no clock.
    pub time_limit: Option<Duration>,
    /// The commands of each `EXEC`, as ascending byte ranges of the commands that follow the
    /// header. The commands in one range are executed or undone together. Each command outside of
    /// the ranges is executed or undone by itself.
    pub execs: Vec<Range<usize>>,
    /// The stored scripts and libraries that `EVALSHA` and `FCALL` name in this call.
    #[serde(borrow)]
    pub sources: Vec<ScriptSource<'a>>,
    /// How the client's writes affect subscribers and blocked clients.
    pub client: ClientContext,
}

impl<'a> CallHeader<'a> {
    /// Encodes the header at the end of `bytes`.
    pub(super) fn encode(&self, bytes: Vec<u8>) -> Vec<u8> {
        postcard::serialize_with_flavor(self, bytes).expect("a vector takes any bytes")
    }

    /// Decodes the header of a call, and returns the rest of the call too.
    pub(super) fn decode(call: &'a [u8]) -> Option<(CallHeader<'a>, &'a [u8])> {
        postcard::take_from_bytes(call).ok()
    }

    /// Marks all commands of the call as one `EXEC`.
    #[must_use]
    pub fn for_exec(mut self) -> Self {
        self.execs.push(0..usize::MAX);
        self
    }
}

impl Default for CallHeader<'_> {
    /// The header of an unrestricted client with RESP2, without any limit.
    fn default() -> Self {
        CallHeader {
            protocol: Protocol::Resp2,
            permissions: &[],
            user: String::new(),
            tracks_reads: false,
            table_database: None,
            selected: None,
            monitor_limit: 0,
            max_reply: usize::MAX,
            time_limit: None,
            execs: Vec::new(),
            sources: Vec::new(),
            client: ClientContext::default(),
        }
    }
}

/// The source of a script or function that a command names.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct ScriptSource<'a> {
    /// The SHA1 or the name of the function, as the command has it.
    #[serde(serialize_with = "copy_bytes")]
    pub name: &'a [u8],
    /// The text of the script or of the function's library, or a
    /// [reference](ScriptSource::REFERENCE) to that text.
    #[serde(serialize_with = "copy_bytes")]
    pub text: &'a [u8],
    /// True for a function. The name alone does not tell, because a function may be named like the
    /// SHA1 of a script.
    pub is_library: bool,
    /// True if the script or function has the flag `no-writes`.
    pub only_reads: bool,
}

impl ScriptSource<'_> {
    /// The first byte of a `text` that is only a *reference*: a short identifier of a stored script
    /// or library, by which the executing node looks up the real text. No valid Lua text begins
    /// with this byte.
    ///
    /// A reference keeps a call small, however long its script is. Compiled scripts are cached by
    /// their reference. So the bytes after the first must contain the text's hash, and must never
    /// identify another text. If the [`ExecutorHost`](crate::ExecutorHost) lacks the text, the
    /// command fails with `NeedsLongRun`, and the client's node must repeat it with the full text.
    pub const REFERENCE: u8 = 0;

    /// Returns true if this is the source of the function (if `is_library`) or the script called
    /// `name`.
    pub fn is_named(&self, name: &[u8], is_library: bool) -> bool {
        self.is_library == is_library && self.name.eq_ignore_ascii_case(name)
    }
}

/// Serializes bytes with one copy. By default, `serde` passes each byte to the serializer.
fn copy_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

// ---- The client's effect on other clients -------------------------------------------------------

/// The part of a [`CallHeader`] that concerns other clients: subscribers of keyspace notifications,
/// blocked clients, and the owners of leases. With the default, commands create no notifications
/// and wait for nobody.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientContext {
    /// Which keyspace notifications the commands create.
    pub notifications: NotificationMode,
    /// The classes of keyspace notifications, such as `g` for generic commands, that no subscriber
    /// wants. Each class is one bit; see [`ClientContext::bit_of`].
    pub unwanted: u64,
    /// Which other clients go before this client's writes.
    pub yield_policy: YieldPolicy,
    /// A hash of the name of the transaction's table, from [`ClientContext::number_of`]. The queues
    /// of blocked clients are found by this number and the key.
    pub table: u64,
    /// A hash of the name of the client's ACL user, from [`ClientContext::number_of`]. A client
    /// lease belongs to the user that created it, and this number identifies that user.
    pub user: u64,
    /// True if that user has all permissions, and so may revoke the leases of other users.
    pub is_unrestricted: bool,
    /// If the first command is a blocking one, such as `BLPOP`: the ticket that holds its position
    /// among the blocked clients.
    pub ticket: Option<WaitTicket>,
}

impl ClientContext {
    /// Returns the bit in `unwanted` for a notification class, given as its letter in Redis's
    /// `notify-keyspace-events`. The classes `$` and `d` share one bit.
    pub fn bit_of(class: u8) -> u64 {
        1 << (class % 64)
    }

    pub(super) fn client_user(&self) -> ClientUser {
        ClientUser { number: self.user, is_unrestricted: self.is_unrestricted }
    }

    pub(super) fn wants(&self, class: u8) -> bool {
        self.unwanted & ClientContext::bit_of(class) == 0
    }

    /// Adds a keyspace notification to the transaction, unless no subscriber wants its class.
    pub(super) fn announce(&self, txn: &mut Transaction<'_>, class: u8, name: &str, key: &[u8]) {
        if self.wants(class) {
            txn.announce(class, name, key);
        }
    }

    /// Returns a hash of the name of a table or user, which is the same on every node.
    pub fn number_of(name: &str) -> u64 {
        tombolo_core::TableId::of(name).0
    }
}

/// Which keyspace notifications a client's commands create.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NotificationMode {
    /// The commands create no notifications themselves. If there are subscribers, their
    /// notifications are derived from the records that the commands have changed.
    #[default]
    Effects,
    /// Each command creates the notifications that it creates in Redis.
    Commands,
    /// The commands are the `RESTORE` and `DEL` that implement a `MOVE`. They create `move_to` and
    /// `move_from`.
    Move,
    /// The command is the `RESTORE` that implements a `COPY` from another database. It creates
    /// `copy_to`.
    Copy,
    /// Subscribers get no notifications at all, as for `FLUSHDB` in Redis.
    Nothing,
}

/// Which other clients a write lets go first. Until they are done, the write fails with
/// [`Failure::WaitersAhead`](crate::protocol::Failure::WaitersAhead), and the server retries it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum YieldPolicy {
    /// The write never lets another client go first.
    #[default]
    ToNobody,
    /// The write waits while a `MOVE` has locked one of its keys.
    ToMoves,
    /// The write waits while a `MOVE` has locked one of its keys. It also waits if it would take an
    /// element that a blocked client is waiting for, as `LPOP` would from a client in `BLPOP`.
    ToAll,
}

/// Identifies a blocked command, such as a `BLPOP`, in the leader's queues of blocked clients. A
/// `MOVE` also uses a ticket, to identify its lock on a key. Tickets are ordered by their `rank`,
/// which is the order of arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WaitTicket {
    /// The position in the order of arrival: a lower rank is served first. `None` until a leader
    /// has assigned one.
    pub rank: Option<u64>,
    /// A random number that identifies the client's node.
    pub node: u64,
    /// A random number that identifies the command.
    pub id: u64,
}
