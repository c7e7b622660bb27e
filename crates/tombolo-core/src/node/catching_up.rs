//! The times of catching up (rule 16): how long ops and syncs wait, and when the state ends.

use super::context::Context;
use super::event::Notice;
use super::host::TableHost;
use crate::clock::Dot;
use crate::id::{Incarnation, TableId};
use crate::liveness::Liveness;
use crate::members::{MembershipList, NodeEntry};
use crate::message::Message;
use crate::store::Store;
use crate::table::Table;
use crate::time::Millis;

/// Applies the ops of a table that need not wait any more, and acknowledges them.
pub(super) fn release_ops(cx: &mut Context<impl TableHost>, table: TableId) {
    cx.catalog.with(table, |table_state| {
        for peer in table_state.release_ops() {
            if let Some(seq) = table_state.ack_for(peer) {
                cx.effects.send(peer, Message::Ack { table, seq });
            }
        }
    });
}

/// Ends the waits that have lasted too long, and catching up if nothing more is to come.
/// Nothing comes from a peer that `lacks_memory`: one of the two lacks the memory to merge.
pub(super) fn tick(
    cx: &mut Context<impl TableHost>,
    now: Millis,
    table: TableId,
    lacks_memory: impl Fn(Incarnation) -> bool,
) {
    let calm = cx.settings.sync_interval;
    let missing = cx.catalog.with(table, |table_state| {
        // Writers wait for the acknowledgements of waiting ops, so the wait is short. None waits
        // for the leader of a site, whose syncs take longer.
        let is_gateway = table_state.leads() && table_state.has_remote_peers();
        table_state.end_waits(now, if is_gateway { calm } else { calm / 4 });
        table_state.end_catching_up(now, calm, |table_state, dot| {
            may_arrive(&cx.nodes, &cx.liveness, table_state, dot, &lacks_memory)
        })
    });
    if let Some(missing) = missing.filter(|missing| !missing.is_empty()) {
        cx.effects.notify(Notice::Lost { table, missing });
    }
    release_ops(cx, table);
}

/// Returns true if a process that may be running has the write `dot`, or cannot be asked.
fn may_arrive<S: Store>(
    nodes: &MembershipList,
    liveness: &Liveness,
    table: &Table<S>,
    dot: Dot,
    lacks_memory: impl Fn(Incarnation) -> bool,
) -> bool {
    nodes.others().any(|known: &NodeEntry| {
        let node = known.node.id.incarnation();
        !liveness.has_ended(node)
            && !lacks_memory(node)
            && (!liveness.is_linked(&known.node.id) || table.peer_has(node, dot))
    })
}
