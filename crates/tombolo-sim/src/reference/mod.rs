//! An independent model of Redis, against which the simulated database is checked.
//!
//! The model shares no code with the data types, the commands or the store, so a bug there is not
//! repeated here. It sees only commands and replies, as a client does.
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

pub(crate) use content::{Content, Element, KeyContent, KeyEffect, Type};
pub(crate) use facts::{Applied, Commit};
pub(crate) use history::{History, Observer};
pub(crate) use reply::{Command, Reply, encode};
pub(crate) use streams::{Leeway, Stream, StreamEvent, StreamHistory, StreamId, Streams};
pub(crate) use streams::{StreamCommit, StreamObserver, ids_read};
