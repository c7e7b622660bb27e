//! The Redis commands, implemented on Tombolo's data. This crate has no sockets and no tasks.
//!
//! A command such as `INCR c` can reach a table in many ways: alone, in a pipeline, inside `MULTI`,
//! from a Lua script, or forwarded to the leader. To give the same result in all of them, each
//! command is written once, as a function on a [`Transaction`](tombolo_data::Transaction), and one
//! [`Executor`] runs it. Everything else about the command, such as its arity, keys and ACL
//! categories, is in its entry of the command table, a [`Spec`](spec::Spec).
//!
//! # The way of a command
//!
//! 1. The server reads bytes from a client, and [`protocol::Parser`] finds the arguments in them.
//! 2. [`CommandTable::resolve`] finds the command's entry, and [`acl::User::check`] checks the
//!    client's permissions.
//! 3. If this node may execute the command, the server opens a transaction, and calls
//!    [`Executor::execute`]. Otherwise it encodes the command as a [`Call`], and the leader
//!    executes the call with [`serve`].
//! 4. The command's function writes its reply into a [`protocol::ReplyBuffer`].
//!
//! # Modules
//!
//! Each module uses only those above it.
//!
//! | module | contents |
//! |---|---|
//! | [`protocol`] | RESP2 and RESP3: requests, replies, errors and numbers |
//! | [`spec`] | the entry of a command in the command table |
//! | [`lua`] | the sandbox for scripts, functions and conflict functions |
//! | [`rdb`] | Redis's file format, also for `DUMP` and `RESTORE` |
//! | `commands` | the entries and functions of the commands, one file for each group |
//! | `command_table` | finding an entry by its name |
//! | [`acl`] | users and their permissions |
//! | `execute` | the executor, calls, keyspace notifications and wait queues |
//!
//! Commands take the time and random numbers from their transaction, so the simulators can run them
//! deterministically. To add a command, follow "Add a Redis command" in `CONTRIBUTING.md`.

pub mod acl;
pub mod client;
mod command_table;
mod commands;
mod execute;
pub mod lua;
pub mod protocol;
pub mod rdb;
pub mod spec;
mod timeouts;

pub use command_table::CommandTable;
pub use commands::{
    EVENT_CHANNEL_PREFIX, INTERNAL_TOPIC_PREFIX, LEASE_COMMANDS, SHARD_TOPIC_PREFIX,
    check_flush_mode, check_publish, pong,
};
pub use execute::{
    AclDenial, Call, CallHeader, CallResponse, ChunkedRemoval, ClientContext, CommandOutcome,
    CommandOutcomes, Executor, ExecutorHost, MAX_PIPELINE_REPLY_BYTES, MonitoredCommand,
    NotificationMode, PROCEDURE, PendingMessage, ScriptSource, SideEffects, WaitQueueUpdate,
    WaitQueues, WaitTicket, YieldPolicy, notification, serve,
};
pub use protocol::{DATABASES, REDIS_VERSION, REDIS_VERSION_NUMBER};
pub use spec::Executed;
pub use tombolo_core::{MAX_RECORD, glob};
pub use tombolo_data::Subject;
