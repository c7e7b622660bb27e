//! The one executor of commands, and the calls that carry commands to the leader.

mod call;
mod executor;
mod header;
mod notifications;
mod side_effects;
mod wait_queues;

pub use call::{
    Call, CallResponse, ChunkedRemoval, CommandOutcome, CommandOutcomes, MAX_PIPELINE_REPLY_BYTES,
    PROCEDURE, serve,
};
pub use executor::{Executor, ExecutorHost};
pub use header::{
    CallHeader, ClientContext, NotificationMode, ScriptSource, WaitTicket, YieldPolicy,
};
pub use notifications::notification;
pub use side_effects::{AclDenial, MonitoredCommand, PendingMessage, SideEffects};
pub use wait_queues::{WaitQueueUpdate, WaitQueues};
