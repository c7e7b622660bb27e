//! The tables in which the server keeps its users, scripts, functions and settings.

use tombolo::raw::RawTable;
use tombolo::{Declaration, Node};
use tombolo_redis::protocol::Failure;

use super::failure;
use crate::declare::{PATIENCE, declare};

/// Opens one of these tables, or creates it. They are `eventual`, so that a node can change them
/// without a leader.
pub(crate) async fn own_table(node: &Node, name: &str) -> Result<RawTable, Failure> {
    declare(node, name, Declaration::default(), PATIENCE).await.map_err(failure::of_create)
}

/// Returns the bytes that each of these may take: loaded scripts, scripts of EVAL, and libraries.
pub(crate) fn room(node: &Node) -> usize {
    node.memory().limit.map_or(u64::MAX, |limit| limit / 32).clamp(1 << 20, 32 << 20) as usize
}
