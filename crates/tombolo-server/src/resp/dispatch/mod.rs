//! The one way from a client's words to a reply.
//!
//! [`begin`] finds the command's row, checks rights and pauses, and runs the command as far as it
//! can without waiting. The connection does the waiting. After a wait that others can prolong, the
//! command goes through all checks again ([`again`]).

mod checks;
mod ending;
mod exec;
mod pipeline;
mod queueing;
mod results;
mod steps;

pub(super) use checks::Pause;
pub(super) use ending::{Step, conclude, count, refuse_unread};
pub(super) use pipeline::{Pipeline, Sent};
pub(super) use results::Results;
pub(super) use steps::{again, begin};
