//! The commands of Redis on Tombolo's data, without sockets.
//!
//! A command is one function on a [`Transaction`](tombolo_data::Transaction), and one row with all
//! its facts ([`spec`]). One [`Executor`] runs it: alone, or in a pipeline, in EXEC or in
//! a script ([`serve`]). So its result is the same in all of them, and on every node.
//!
//! Each module uses only those before it: [`protocol`], [`spec`], [`lua`], [`rdb`], the commands,
//! the [`CommandTable`], [`acl`], the executor. The crate has no task. Time and
//! randomness come from the transaction, so the simulator runs it as it ships.

pub mod acl;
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
