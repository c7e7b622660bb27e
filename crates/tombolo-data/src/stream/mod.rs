//! Streams: entries in the order of their ids, and consumer groups that deliver each at least once.
//!
//! After a split the entries of two islands lie between each other, so one id cannot tell what a
//! group has delivered. Each entry therefore belongs to the *run* of its writer, and a group keeps
//! a mark in every run (`docs/internals/decisions/a-group-marks-each-run.md`).

mod change;
mod deliver;
mod gaps;
mod group;
mod producers;
mod read;
mod references;

pub use change::{Keep, NewId, StreamMut};
pub use deliver::{ClaimResult, GroupMut};
pub use group::{Consumer, Group, PendingEntry};
pub use producers::{DedupLimits, Message, Producers};
pub use read::{Fields, Stream, StreamEntry};
pub use references::References;
