//! The commands on data. Each group is a file or a folder, and begins with its rows.
//!
//! A command parses its arguments, calls the operations of [`tombolo_data`], and writes its reply.
//! It [announces](tombolo_data::Transaction::announce) what it has changed, by the class and the
//! name that Redis has for that. `overwritten` stands before the event of a whole new value.
//! It may fail at any point: the executor then undoes its writes and removes its reply.

mod arguments;
mod bitmap;
mod blocking;
mod collections;
mod connection;
mod expiry;
mod generic;
mod geo;
mod hash;
mod hyperloglog;
mod leases;
mod list;
mod scripts;
mod server;
mod set;
mod sorted_set;
mod stream;
mod string;

pub(crate) use arguments::parse_database;
pub(crate) use blocking::count_available;
pub use connection::{
    EVENT_CHANNEL_PREFIX, INTERNAL_TOPIC_PREFIX, SHARD_TOPIC_PREFIX, check_publish, pong,
};
pub use leases::LEASE_COMMANDS;
pub use server::check_flush_mode;

use crate::spec::{Group, Spec};

/// The rows of all groups.
pub(crate) const GROUPS: &[(Group, &[Spec])] = &[
    (Group::String, string::COMMANDS),
    (Group::Generic, generic::COMMANDS),
    (Group::Hash, hash::COMMANDS),
    (Group::Set, set::COMMANDS),
    (Group::List, list::COMMANDS),
    (Group::SortedSet, sorted_set::COMMANDS),
    (Group::Stream, stream::COMMANDS),
    (Group::Bitmap, bitmap::COMMANDS),
    (Group::HyperLogLog, hyperloglog::COMMANDS),
    (Group::Geo, geo::COMMANDS),
    (Group::Scripting, scripts::COMMANDS),
    (Group::Server, server::COMMANDS),
    (Group::Connection, connection::COMMANDS),
    (Group::Pubsub, connection::PUBSUB_COMMANDS),
];
