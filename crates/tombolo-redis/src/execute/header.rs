//! The conditions under which commands are executed.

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
    /// Rights of the client, from [`User::permissions_in`](crate::acl::User::permissions_in). They are
    /// checked for the commands of scripts and of EXEC. Empty if there is no restriction.
    #[serde(serialize_with = "copy_bytes")]
    pub permissions: &'a [u8],
    /// Name of the client's user, for refusals. Empty if there is no restriction.
    pub user: String,
    /// True if the keys that scripts read are noted, because the client has a cache.
    pub tracks_reads: bool,
    /// Database number of the transaction's table. `None` if the table was selected by name.
    pub table_database: Option<u8>,
    /// Number of the database that the client has selected, and in which a script begins.
    pub selected: Option<u8>,
    /// Maximum number of commands of scripts that are noted for MONITOR.
    pub monitor_limit: usize,
    /// Maximum size of a reply in bytes, unless it is a single value.
    pub max_reply: usize,
    /// Processor time of a script that works on few keys. Without a limit, no clock is read.
    pub time_limit: Option<Duration>,
    /// The commands of each EXEC, as ascending ranges of the bytes behind the header. All other
    /// commands stand alone.
    pub execs: Vec<Range<usize>>,
    /// The scripts and libraries that the commands name.
    #[serde(borrow)]
    pub sources: Vec<ScriptSource<'a>>,
    /// The conduct of the writes towards other clients.
    pub client: ClientContext,
}

impl<'a> CallHeader<'a> {
    /// Encodes the header at the end of `bytes`.
    pub(super) fn encode(&self, bytes: Vec<u8>) -> Vec<u8> {
        postcard::to_extend(self, bytes).expect("a vector takes any bytes")
    }

    /// Decodes the header of a call, and returns the rest of the call too.
    pub(super) fn decode(call: &'a [u8]) -> Option<(CallHeader<'a>, &'a [u8])> {
        postcard::take_from_bytes(call).ok()
    }

    /// Returns the header for a call whose commands are all those of one EXEC.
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
    /// The text of the script, or of the function's library. Or else a [`ScriptSource::REFERENCE`].
    #[serde(serialize_with = "copy_bytes")]
    pub text: &'a [u8],
    /// True for a function. A function may have the SHA1 of a script as its name.
    pub is_library: bool,
    /// True if the script or function has the flag `no-writes`.
    pub only_reads: bool,
}

impl ScriptSource<'_> {
    /// The first byte of a reference to a text, with which no valid text begins. The other bytes
    /// must never name another text, so they contain its hash.
    ///
    /// With a reference, the cost of a call does not depend on the length of the text. If the
    /// [`ExecutorHost`](crate::Host) lacks the text, the command asks for a long run, which must bring it.
    pub const REFERENCE: u8 = 0;

    /// Returns true if this is the source of the function, or else of the script, with this name.
    pub fn is_named(&self, name: &[u8], is_library: bool) -> bool {
        self.is_library == is_library && self.name.eq_ignore_ascii_case(name)
    }
}

/// Serializes bytes with one copy. By default, `serde` passes each byte to the serializer.
fn copy_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

// MERGED: The conduct of a client's writes towards other clients.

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
