//! The model of streams: [`Streams`] behaves like a single Redis, and [`StreamHistory`] checks the
//! promises that hold across partitions.

mod commands;
mod content;
mod history;

pub(crate) use commands::Leeway;
pub(crate) use content::{Stream, StreamEvent, StreamId, Streams, ids_read};
pub(crate) use history::{StreamCommit, StreamHistory, StreamObserver};
