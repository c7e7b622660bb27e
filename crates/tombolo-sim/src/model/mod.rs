//! The oracle of the simulated database. It shares no code with the data types, the commands or the
//! store: it knows commands as words, and replies as bytes.
//!
//! [`Content`] is a small sequential Redis. [`History`] applies the merge rules of
//! `docs/reference/data-types.md` to the transactions of all nodes. [`Streams`] and
//! [`StreamHistory`] do the same for streams.

mod commands;
mod content;
mod facts;
mod history;
mod reply;
mod streams;

pub(crate) use content::{Content, Effect, Item, Member, Type};
pub(crate) use facts::{Applied, Commit};
pub(crate) use history::{History, Observer};
pub(crate) use reply::{Command, Reply, encode};
pub(crate) use streams::{Deviations, Event, Id, Stream, StreamHistory, Streams};
pub(crate) use streams::{StreamCommit, StreamObserver, ids_read};
