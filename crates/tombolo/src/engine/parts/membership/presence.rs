//! The state of the members, as the clean-up after a node needs it.

use crate::callback::guard::Guard;
use crate::engine::parts::tables::Tables;
use crate::engine::parts::tables::registry::Host;
use std::collections::BTreeMap;
use std::time::Duration;
use tombolo_core::{Node, NodeId, PeerState};

/// Time between two looks at the members. News of a process reach every linked node within it.
pub(crate) const LOOK: Duration = Duration::from_secs(1);

/// Returns the state of the newest process of each other member, and of the latest former members.
pub(crate) fn of(machine: &Node<Host>, me: &NodeId) -> BTreeMap<NodeId, PeerState> {
    let others = machine.members().to_tell().into_iter().filter(|member| member.id != *me);
    others.map(|it| (it.id.clone(), machine.liveness().state(it.id.incarnation()))).collect()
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
