//! The one way in which a leader orders requests (rules 12 and 17).
//!
//! A [`Sequencer`] has the queue of each table, and the callers of this node. It executes the jobs
//! of a table in the order in which they came: short ones in *rounds* on a task, and a long one as
//! a round of its own on a thread. A [`Backend`] turns a round into facts. There are two: the
//! leases of ordered and eventual tables (`engine/leases.rs`), and the log of strict tables
//! (`strict/log.rs`).
#![cfg_attr(not(feature = "strict"), expect(dead_code, reason = "only the log needs some parts"))]

pub(crate) mod callers;
mod job;
mod order;
pub(crate) mod procedures;
mod queue;
mod rounds;

pub(crate) use job::Job;
pub(crate) use order::{Backend, Sequencer};
pub(crate) use rounds::Round;
