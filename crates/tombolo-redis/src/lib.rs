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
mod commands;
mod execute;
pub mod lua;
pub mod protocol;
pub mod rdb;
pub mod spec;
mod table;

pub use commands::{
    EVENT_CHANNEL_PREFIX, INTERNAL_TOPIC_PREFIX, SHARD_TOPIC_PREFIX, check_publish,
};
pub use commands::{LEASE_COMMANDS, check_flush_mode, pong};
pub use execute::{
    AclDenial, Call, CallHeader, CallResponse, ChunkedRemoval, CommandOutcome, CommandOutcomes,
    Executor, ExecutorHost, MAX_PIPELINE_REPLY_BYTES, MonitoredCommand, PROCEDURE, PendingMessage,
    ScriptSource, SideEffects, serve,
};
pub use execute::{
    ClientContext, NotificationMode, WaitQueueUpdate, WaitQueues, WaitTicket, YieldPolicy,
    notification,
};
pub use protocol::{DATABASES, REDIS_VERSION, REDIS_VERSION_NUMBER};
pub use spec::Executed;
pub use table::CommandTable;
pub use tombolo_core::{MAX_RECORD, glob};
pub use tombolo_data::Subject;
