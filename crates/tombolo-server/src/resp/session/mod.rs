//! The state of a connection between two commands. `state` composes the other parts.

mod barrier;
pub(super) mod listening;
pub(super) mod login;
pub(super) mod meter;
mod outbox;
mod provisional;
pub(super) mod queue;
mod rights;
mod state;
pub(super) mod tracking;
pub(super) mod wanted;
pub(super) mod watches;
pub(super) mod writes;

pub(crate) use state::Session;
