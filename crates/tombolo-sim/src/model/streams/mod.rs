//! The oracle of streams: [`Streams`] is one Redis, and [`StreamHistory`] has the promises that
//! hold across splits.

mod commands;
mod content;
mod history;

pub(crate) use commands::Deviations;
pub(crate) use content::{Event, Id, Stream, Streams, ids_read};
pub(crate) use history::{StreamCommit, StreamHistory, StreamObserver};
