//! Membership summary: members by reachability, and differences between their tables.

use crate::engine::Engine;
use std::collections::BTreeSet;
use tombolo_core::NodeState;
use tombolo_status::{NodeStatus, PeerTables, TableStatus};

/// Membership summary, with the categories that the Erlang library CETS uses. The names are sorted,
/// and exclude this node.
#[derive(Default)]
pub(crate) struct Summary {
    pub(crate) available: Vec<String>,
    pub(crate) unavailable: Vec<String>,
    pub(crate) joined: Vec<String>,
    pub(crate) peer_tables: Vec<PeerTables>,
}

pub(crate) fn summarize_members(
    engine: &Engine,
    members: &[NodeStatus],
    tables: &[TableStatus],
) -> Summary {
    let links = engine.mesh().links();
    let linked: BTreeSet<&str> = links.iter().map(|link| link.peer.name.as_str()).collect();
    let refused = engine.links().refused_tables();
    let mut summary = Summary::default();
    for member in members.iter().filter(|member| !member.is_self) {
        let name = &member.name;
        if !linked.contains(name.as_str()) {
            if member.state != NodeState::Left {
                summary.unavailable.push(name.clone());
            }
            continue;
        }
        let named = |of: &dyn Fn(&TableStatus) -> bool| -> Vec<String> {
            tables.iter().filter(|table| of(table)).map(|table| table.name.clone()).collect()
        };
        let conflicts = named(&|table| table.conflicts_with.contains(name));
        let lacking = |table: &TableStatus| {
            !table.other_nodes.contains(name) && !table.conflicts_with.contains(name)
        };
        let missing = named(&lacking);
        let unknown: Vec<String> = refused.get(name).into_iter().flatten().cloned().collect();
        if missing.is_empty() && conflicts.is_empty() {
            summary.available.push(name.clone());
            // A table that is held apart from the peer's has not joined, even if no sync is
            // missing.
            let synced = |table: &TableStatus| {
                !table.missing.contains(name)
                    && table.pending_merges.iter().all(|held| held.peer != *name)
            };
            if tables.iter().all(synced) {
                summary.joined.push(name.clone());
            }
        }
        if !missing.is_empty() || !unknown.is_empty() || !conflicts.is_empty() {
            let node = name.clone();
            summary.peer_tables.push(PeerTables { node, missing, unknown, mismatched: conflicts });
        }
    }
    summary
}
