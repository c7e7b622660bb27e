//! Executes commands, on the client's node or on the leader.
//!
//! The function of a command only reads and writes keys. This module does everything around that:
//! it charges the work, undoes a command that fails, runs scripts, creates keyspace notifications,
//! and lets blocked clients go first.
//!
//! - `executor`: the [`Executor`], through which every command on data passes. It also collects
//!   the side effects of commands, and completes their keyspace notifications. Start here.
//! - `header`: the [`CallHeader`], which is all that the executor knows about the client.
//! - `call`: commands that are encoded for the leader, and the leader's response.
//! - `wait_queues`: the order in which blocked clients are served.
//!
//! The executor never sees a connection. It gets the client's state in the header, and returns
//! bytes and side effects, so it works the same when the client is connected to another node.

mod call;
mod executor;
mod header;
mod wait_queues;

pub use call::{
    Call, CallResponse, ChunkedRemoval, CommandOutcome, CommandOutcomes, MAX_PIPELINE_REPLY_BYTES,
    PROCEDURE, serve,
};
pub use executor::{
    AclDenial, Executor, ExecutorHost, MonitoredCommand, PendingMessage, SideEffects, notification,
};
pub use header::{
    CallHeader, ClientContext, NotificationMode, ScriptSource, WaitTicket, YieldPolicy,
};
pub use wait_queues::{WaitQueueUpdate, WaitQueues};
