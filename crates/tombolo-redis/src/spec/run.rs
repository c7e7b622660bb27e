//! The function of a command, and the place where it runs.

use std::{ops::Range, time::Duration};

use tombolo_data::Transaction;

use crate::protocol::{Args, Failure, Reply, parse_float};

/// Result of a command that has written its reply, or is refused.
pub type Done = Result<(), Failure>;

/// The way in which a command is executed.
#[derive(Clone, Copy)]
pub enum Run {
    /// A function on the data of one table.
    Data(fn(&mut Transaction<'_>, Args<'_>, &mut Reply) -> Done),
    /// A function that takes an element, for which a client may wait.
    Pop(Pop),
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
pub struct Pop {
    /// Takes an element and replies with it.
    pub(crate) run: fn(&mut Transaction<'_>, Args<'_>, &mut Reply) -> Result<Executed, Failure>,
    pub(crate) waits: Waits,
    pub(crate) nothing: Nothing,
}

/// Result of a command that has not failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Executed {
    /// The reply is written.
    Replied,
    /// A blocking command found no element. Neither the table nor the reply has changed.
    Nothing,
}

/// Parses a blocking command. Returns the positions of the keys that it waits for, and the position
/// of its timeout.
pub(crate) type Waits = fn(Args<'_>) -> Result<(Range<usize>, usize), Failure>;

/// Writes the reply of a blocking command that finds nothing in EXEC, where it does not wait.
pub(crate) type Nothing = fn(&mut Reply);

/// The wait of a blocking command. Its reply after the timeout is a null array.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// Positions of the keys at which an element may arrive.
    pub keys: Range<usize>,
    /// Time limit. `None` means waiting for ever.
    pub timeout: Option<Duration>,
}

impl Pop {
    pub(crate) fn wait(&self, args: Args<'_>) -> Result<Wait, Failure> {
        let (keys, timeout) = (self.waits)(args)?;
        let seconds = parse_float(args.at(timeout)).filter(|seconds| *seconds < f64::INFINITY);
        let text = "ERR timeout is not a float or out of range";
        let seconds = seconds.ok_or_else(|| Failure::other(text))?;
        if seconds < 0.0 {
            return Err(Failure::other("ERR timeout is negative"));
        }
        // Redis counts milliseconds in an `i64`, and a longer timeout could overflow the deadline.
        if seconds * 1e3 >= i64::MAX as f64 {
            return Err(Failure::other("ERR timeout is out of range"));
        }
        let timeout = Duration::try_from_secs_f64(seconds).map_err(|_| Failure::other(text))?;
        // As in Redis, a timeout of 0 means waiting for ever.
        Ok(Wait { keys, timeout: Some(timeout).filter(|timeout| !timeout.is_zero()) })
    }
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
