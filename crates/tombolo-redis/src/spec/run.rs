//! The function of a command, and the place where it runs.

use std::{ops::Range, time::Duration};

use tombolo_data::Transaction;

use crate::protocol::{Args, Command, Failure, Reply};

/// Result of a command that has written its reply, or is refused.
pub type CommandResult = Result<(), Failure>;

/// The user that has sent a command, as the commands on leases need it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientUser {
    /// A number for the user, the same on every node.
    pub number: u64,
    /// True if the user has all permissions.
    pub is_unrestricted: bool,
}

/// The way in which a command is executed.
#[derive(Clone, Copy)]
pub enum Run {
    /// A function on the data of one table.
    Data(fn(&mut Transaction<'_>, Args<'_>, &mut Reply) -> CommandResult),
    /// The same, with the client's user.
    DataWithUser(fn(&mut Transaction<'_>, ClientUser, Args<'_>, &mut Reply) -> CommandResult),
    /// A function that takes an element or reads an entry, for which a client may wait.
    Blocking(BlockingCommand),
    /// A script in Lua. The first argument is its text or its name.
    Script(ScriptKind),
    /// The list of the subcommands.
    Help,
    /// PING. The server answers it for a connection, whose subscriptions change the reply.
    Ping,
    /// SELECT. The server executes it for a connection, and the executor for a script.
    Select,
    /// A message to a channel. The server sends that of a script once the script has committed.
    Publish {
        /// True for a shard channel.
        is_shard: bool,
    },
    /// A command of the server: its position among the rows that the server has given.
    Server(usize),
}

/// The first argument of a command that runs a script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptKind {
    /// The text of the script.
    Text,
    /// The SHA1 of a script that the server keeps.
    Sha1,
    /// The name of a function in a library that the server keeps.
    Function,
}

/// A blocking command.
#[derive(Clone, Copy)]
pub struct BlockingCommand {
    /// Takes an element and replies with it.
    pub(crate) run: fn(&mut Transaction<'_>, Args<'_>, &mut Reply) -> Result<Executed, Failure>,
    pub(crate) parse_wait: ParseWait,
    pub(crate) empty_reply: EmptyReplyFn,
}

/// Result of a command that has not failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Executed {
    /// The reply is written.
    Replied,
    /// A blocking command found no element. It has written no reply, and may be repeated.
    WouldBlock,
}

/// Parses the wait of a blocking command. `None` if its arguments ask for none.
pub(crate) type ParseWait = fn(Args<'_>) -> Result<Option<Wait<'_>>, Failure>;

/// Writes the reply of a blocking command that finds nothing in EXEC or a script. It does not wait
/// there.
pub(crate) type EmptyReplyFn = fn(&mut Reply);

/// Number of members that a portion of a large removal has.
pub(crate) const REMOVAL_CHUNK_LEN: usize = 2_048;

/// Divides a removal, given the present state of its key.
pub(crate) type SplitRemovalFn =
    fn(&mut Transaction<'_>, Args<'_>) -> Result<RemovalSplit, Failure>;

/// The command that removes the first portion, and the one that does the rest afterwards. `None` if
/// the removal is small.
pub(crate) type RemovalSplit = Option<[Command; 2]>;

/// The wait of a blocking command. Its reply after the timeout is a null array.
pub struct Wait<'a> {
    /// Positions of the keys at which an element may arrive.
    pub keys: Range<usize>,
    /// Time limit. `None` means waiting for ever.
    pub timeout: Option<Duration>,
    /// Name of the line of the clients that compete for the same elements, and so are served in
    /// turn. `None` if the command takes nothing away from others.
    pub queue: Option<&'a [u8]>,
    /// `Some` if the command also takes the entries that others have left idle.
    pub claim: Option<ClaimWait>,
    /// Returns true if this copy of the table is worth another attempt. It gets `keys`.
    pub may_succeed: fn(&mut Transaction<'_>, Args<'_>, Range<usize>) -> bool,
    /// Returns the command for all further attempts, if its words refer to the present state.
    pub pin: Option<fn(&mut Transaction<'_>, Args<'_>) -> Command>,
}

/// The wait of `XREADGROUP` with `CLAIM` for a pending entry to become idle.
#[derive(Clone, Copy)]
pub struct ClaimWait {
    /// Milliseconds after its last delivery from which an entry may be claimed.
    pub min_idle: u64,
    /// Returns the earliest cluster time at which the command can claim an entry that this copy of
    /// the table has, in milliseconds since the Unix epoch. `None` if no entry is pending. Looks at
    /// all pending entries of the group.
    pub next_idle: fn(&mut Transaction<'_>, Args<'_>) -> Option<u64>,
}

/// The place where a command has to run, given its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// The command only reads, so it runs on the client's node.
    Read,
    /// The command writes. The leader orders it if the table is `ordered`.
    Write,
    /// The command decides something once for all nodes, so the leader runs it in any table.
    Leader,
    /// The command takes a key to another database, which no single transaction can do.
    Transfer(Transfer),
}

/// A copy or move of the key in the first argument to another database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// Position of the destination key.
    pub to: usize,
    /// Number of the destination's database.
    pub database: u8,
    /// True if an existing destination key is overwritten.
    pub replaces: bool,
    /// True if the source key is deleted afterwards.
    pub moves: bool,
}
