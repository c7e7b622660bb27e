//! The state of the members, as the clean-up after a node needs it.

use crate::callback::guard::Guard;
use crate::engine::parts::tables::Tables;
use crate::engine::parts::tables::registry::Host;
use std::collections::BTreeMap;
use std::time::Duration;
use tombolo_core::{Evidence, MemberState, Node, NodeId};

/// Time between two looks at the members. News of a process reach every linked node within it.
pub(crate) const LOOK: Duration = Duration::from_secs(1);

/// The state of a process, for all this node knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Presence {
    /// The process is up, or linked with one that this node reaches.
    Up,
    /// The process is down, and may run on the other side of a split.
    Silent,
    /// The process has left or is forgotten, or its port is closed.
    Ended,
}

/// Returns the newest process of each other member, and of the latest former members.
pub(crate) fn of(machine: &Node<Host>, me: &NodeId) -> BTreeMap<NodeId, Presence> {
    let members = machine.members();
    let reached = members.reached();
    let of = |id: &NodeId| match members.named(&id.name).map(|it| (it.state, it.evidence)) {
        Some((MemberState::Up, _)) => Presence::Up,
        _ if reached.contains(&id.incarnation()) => Presence::Up,
        Some((MemberState::Down, evidence)) if evidence != Evidence::Refused => Presence::Silent,
        _ => Presence::Ended,
    };
    let others = members.to_tell().into_iter().filter(|member| member.id != *me);
    others.map(|member| (member.id.clone(), of(&member.id))).collect()
}

/// Returns the guard for a clean-up after `node`, which is not up now.
pub(crate) fn guard(machine: &Node<Host>, tables: &Tables, me: &NodeId, node: &NodeId) -> Guard {
    let members = machine.members();
    let ids = members.others().map(|known| &known.member.id).chain([me]);
    let tables = tables.all();
    let this = me.supersedes(node).then(|| me.clone());
    Guard {
        node: node.clone(),
        successor: this.or_else(|| members.successor(node)),
        others: ids.filter(|id| id.name != node.name).map(NodeId::incarnation).collect(),
        seen: tables.iter().map(|table| (table.id(), table.peek(|it| it.seen()))).collect(),
    }
}
