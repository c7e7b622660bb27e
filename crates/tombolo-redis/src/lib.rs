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

pub use commands::{EVENT_CHANNELS, OWN_TOPICS, SHARD_TOPICS, check_publish};
pub use commands::{LEASE_ROWS, check_flush_mode, pong};
pub use execute::{Announces, Errand, Manners, Ticket, Waiters, Yields, notification};
pub use execute::{
    Answer, Call, Called, Ended, Executor, Header, Host, Message, Notes, PIPELINE_REPLIES,
    PROCEDURE, Portions, Refusal, Replies, Source, serve,
};
pub use protocol::{DATABASES, REDIS_VERSION, REDIS_VERSION_NUMBER};
pub use spec::Executed;
pub use table::CommandTable;
pub use tombolo_core::{MAX_RECORD, glob};
pub use tombolo_data::Subject;
