//! The commands on data. Each group is a file or a folder, and begins with its rows.
//!
//! A command parses its arguments, calls the operations of [`tombolo_data`], and writes its reply.
//! It [announces](tombolo_data::Transaction::announce) what it has changed, by the class and the
//! name that Redis has for that. `overwritten` stands before the event of a whole new value.
//! It may fail at any point: the executor then undoes its writes and removes its reply.

mod arguments;
mod bitmap;
mod connection;
mod deadline;
mod generic;
mod geo;
mod hash;
mod hyperloglog;
mod leases;
mod list;
mod paging;
mod random;
mod scripts;
mod server;
mod set;
mod small;
mod sorted_set;
mod stream;
mod string;
mod waits;

pub(crate) use arguments::parse_database;
pub use connection::{EVENT_CHANNELS, OWN_TOPICS, SHARD_TOPICS, check_publish, pong};
pub use leases::LEASE_ROWS;
pub use server::check_flush_mode;
pub(crate) use waits::supply;

use crate::spec::{Group, Spec};

/// The rows of all groups.
pub(crate) const GROUPS: &[(Group, &[Spec])] = &[
    (Group::String, string::ROWS),
    (Group::Generic, generic::ROWS),
    (Group::Hash, hash::ROWS),
    (Group::Set, set::ROWS),
    (Group::List, list::ROWS),
    (Group::SortedSet, sorted_set::ROWS),
    (Group::Stream, stream::ROWS),
    (Group::Bitmap, bitmap::ROWS),
    (Group::HyperLogLog, hyperloglog::ROWS),
    (Group::Geo, geo::ROWS),
    (Group::Scripting, scripts::ROWS),
    (Group::Server, server::ROWS),
    (Group::Connection, connection::ROWS),
    (Group::Pubsub, connection::PUBSUB_ROWS),
];
