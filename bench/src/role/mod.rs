//! Roles of child processes.
//!
//! A child runs this same binary. It reads commands of one line from its standard input, and writes
//! lines to its standard output:
//!
//! - `READY TEXT` once, when it can be used;
//! - `RES NAME VALUE` for each number, and `END` after the last number of a reply;
//! - any other line is for people, and the parent copies it to its error output.
//!
//! A child ends at the end of its input, so it never outlives its parent.

mod child;
mod fill;
mod lookups;
mod member;
mod nothing;
mod redis_load;
mod replica;

pub use child::Child;
pub use member::{Embedding, WriteKind};

use crate::floor;
use anyhow::Result;
use clap::Subcommand;
use std::io::Write;
use std::time::Duration;

/// The roles.
#[derive(Subcommand, Debug)]
pub enum Role {
    /// Return every byte.
    Pong,
    /// Look up keys in tables of this process.
    Lookups(lookups::Lookups),
    /// Fill a table, and report its memory.
    Fill(fill::Fill),
    /// Reply to Redis clients without doing anything.
    Nothing {
        /// Port to listen on.
        port: u16,
    },
    /// Load a server that speaks Redis's protocol.
    RedisLoad(redis_load::RedisLoad),
    /// Send single bytes, and wait for each to return.
    Ping {
        /// Address of the process that returns them.
        address: String,
        /// Duration in milliseconds.
        millis: u64,
    },
    /// Run a node with writers.
    Member(member::Member),
    /// Run a node for measuring initial syncs and heals.
    Replica(replica::Replica),
}

/// Plays a role to its end.
pub fn play(role: Role) -> Result<()> {
    match role {
        Role::Pong => floor::pong(),
        Role::Lookups(options) => lookups::play(&options),
        Role::Fill(options) => fill::play(&options),
        Role::Nothing { port } => nothing::play(port),
        Role::RedisLoad(load) => redis_load::play(&load),
        Role::Ping { address, millis } => floor::ping(&address, Duration::from_millis(millis)),
        Role::Member(options) => member::run(options),
        Role::Replica(options) => replica::run(options),
    }
}

/// Sends a line to the parent. Errors are ignored, because they mean that the parent has ended.
pub fn send_line(line: &str) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{line}");
    let _ = out.flush();
}

/// Sends a number to the parent.
pub fn result(name: &str, value: f64) {
    send_line(&format!("RES {name} {value}"));
}

/// Marks the end of a reply.
pub fn end() {
    send_line("END");
}
