//! The connection that carries messages from one node to another.

use super::process::Op;
use std::time::Duration;
use tombolo_core::{Message, TableConfig, TableId};

/// A message on a connection. A single FIFO queue in each direction is one of the orders that a
/// real link allows.
pub enum Packet {
    Op(TableId, Op),
    Message(Message),
}

/// The names of the sender and the receiver.
pub type Direction = (String, String);

/// Returns true if a packet counts against the bound of a queue and is dropped from a full one.
pub fn is_bounded(packet: &Packet) -> bool {
    matches!(packet, Packet::Op(..) | Packet::Message(Message::Ack { .. }))
}

pub fn parse_direction(direction: &str) -> Direction {
    let (from, to) =
        direction.split_once("->").unwrap_or_else(|| panic!("`{direction}` is no FROM->TO"));
    (from.to_string(), to.to_string())
}

pub fn number(word: &str) -> u64 {
    word.parse().unwrap_or_else(|_| panic!("`{word}` is no number"))
}

/// Parses a table config from its settings, in any order.
pub fn parse_config(words: &[&str]) -> TableConfig {
    let mut config = TableConfig::last_writer_wins();
    for word in words {
        let known = "a setting of a table";
        match word.split_once('=').unwrap_or_else(|| panic!("`{word}` is no NAME=VALUE")) {
            ("kind", kind) => config.kind = kind.parse().expect(known),
            ("policy", policy) => config.policy = policy.parse().expect(known),
            ("owner_down", choice) => config.owner_down = choice.parse().expect(known),
            ("merge", choice) => config.merge = choice.parse().expect(known),
            ("ttl", span) => config.ttl = Some(Duration::from_millis(number(span))),
            _ => panic!("`{word}` is not a setting of a table"),
        }
    }
    config
}
