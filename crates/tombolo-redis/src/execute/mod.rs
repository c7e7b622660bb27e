//! The one executor of commands, and the calls that carry commands to the leader.

mod answer;
mod call;
mod events;
mod executor;
mod header;
mod host;
mod manners;
mod notes;
mod portions;
mod waiters;

pub use answer::{CallResponse, CommandOutcome, CommandOutcomes};
pub use call::{Call, MAX_PIPELINE_REPLY_BYTES, PROCEDURE, serve};
pub use events::notification;
pub use executor::Executor;
pub use header::{CallHeader, ScriptSource};
pub use host::ExecutorHost;
pub use manners::{ClientContext, NotificationMode, WaitTicket, YieldPolicy};
pub use notes::{AclDenial, MonitoredCommand, PendingMessage, SideEffects};
pub use portions::ChunkedRemoval;
pub use waiters::{WaitQueueUpdate, WaitQueues};
