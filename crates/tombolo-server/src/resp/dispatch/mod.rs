//! The one way from a client's words to a reply.
//!
//! [`run_batch`] runs the commands on data that have arrived together. For a command that cannot
//! join them, [`begin`] finds the command table entry, checks ACL permissions and pauses, and runs
//! the command as far as it can without waiting. The connection does the waiting. After a wait that
//! others can prolong, the command goes through all checks again ([`again`]).

mod batch;
mod checks;
mod ending;
mod exec;
mod pipeline;
mod queueing;
mod results;
mod steps;

pub(super) use batch::run_batch;
pub(super) use checks::ActivePause;
pub(super) use ending::{Step, finish_attempt, record_command, refuse_unread};
pub(super) use pipeline::{CallOutcome, Pipeline, ReceivedCommand};
pub(super) use results::CallResults;
pub(super) use steps::{begin, retry};
