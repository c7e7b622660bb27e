//! The commands on data, with one file for each group of Redis's manual.
//!
//! Each group's file begins with `COMMANDS`, its entries for the command table, and continues with
//! their functions. `sadd` in `set.rs` is a short example. A function parses its arguments, calls
//! the operations of its [`Transaction`](tombolo_data::Transaction), and writes one reply. It need
//! not care about locks, replication, or the node that it runs on.
//!
//! A function can rely on the following:
//!
//! - The arity and the ACL permissions have been checked.
//! - It may return an error at any point. Its writes and its partial reply are then discarded.
//!
//! In return, it must keep these rules:
//!
//! - It has no effects outside of its transaction and its reply, because it may be undone and run
//!   again.
//! - It takes the time from `txn.now()`, and random numbers from `txn.random()`.
//! - It creates Redis's keyspace notification for each change, by passing the notification's class
//!   and name to [`announce`](tombolo_data::Transaction::announce). If it replaces an entire value,
//!   it announces `overwritten` first.
//! - It [charges](tombolo_data::Transaction::charge) any work of its own that a client can make
//!   arbitrarily large. The transaction's *meter* counts that work, and stops a command that takes
//!   too long. The transaction already charges its reads and writes.
//!
//! `server` has the few commands of four small groups. Two files are no groups, but helpers:
//! `arguments` parses common arguments, expiry times and what blocking pops wait for, and
//! `collections` has the scans and random choices that several types share.

mod arguments;
mod bitmap;
mod collections;
mod generic;
mod geo;
mod hash;
mod hyperloglog;
mod leases;
mod list;
mod server;
mod set;
mod sorted_set;
mod stream;
mod string;

pub(crate) use arguments::{count_available, parse_database};
pub use leases::LEASE_COMMANDS;
pub use server::{
    EVENT_CHANNEL_PREFIX, INTERNAL_TOPIC_PREFIX, SHARD_TOPIC_PREFIX, check_flush_mode,
    check_publish, pong,
};

use crate::spec::{Group, Spec};

/// The entries of all commands in this module, by group. The lease commands are not here, because
/// the server adds them to its command `TOMBOLO`.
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
    (Group::Scripting, server::SCRIPT_COMMANDS),
    (Group::Server, server::COMMANDS),
    (Group::Connection, server::CONNECTION_COMMANDS),
    (Group::Pubsub, server::PUBSUB_COMMANDS),
];
