//! The times of catching up (rule 16): how long ops and syncs wait, and when the state ends.

use super::context::Context;
use super::event::Notice;
use super::host::Tables;
use crate::clock::Dot;
use crate::id::{Incarnation, TableId};
use crate::liveness::Liveness;
use crate::members::{Known, Members};
use crate::message::Message;
use crate::store::Store;
use crate::table::Table;
use crate::time::Millis;

/// Applies the ops of a table that need not wait any more, and acknowledges them.
pub(super) fn release_ops(cx: &mut Context<impl Tables>, table: TableId) {
    cx.catalog.with(table, |machine| {
        for peer in machine.release_ops() {
            if let Some(seq) = machine.ack_for(peer) {
                cx.effects.send(peer, Message::Ack { table, seq });
            }
        }
    });
}

/// Ends the waits that have lasted too long, and catching up if nothing more is to come.
/// Nothing comes from a peer that `is_short`: one of the two lacks the memory to merge.
pub(super) fn tick(
    cx: &mut Context<impl Tables>,
    now: Millis,
    table: TableId,
    is_short: impl Fn(Incarnation) -> bool,
) {
    let calm = cx.settings.sync_interval;
    let missing = cx.catalog.with(table, |machine| {
        // Writers wait for the acknowledgements of waiting ops, so the wait is short. None waits
        // for the leader of a site, whose syncs take longer.
        let is_gateway = machine.leads() && machine.has_far_peers();
        machine.end_waits(now, if is_gateway { calm } else { calm / 4 });
        machine.end_catching_up(now, calm, |machine, dot| {
            may_arrive(&cx.members, &cx.liveness, machine, dot, &is_short)
        })
    });
    if let Some(missing) = missing.filter(|missing| !missing.is_empty()) {
        cx.effects.notify(Notice::Lost { table, missing });
    }
    release_ops(cx, table);
}

/// Returns true if a process that may be running has the write `dot`, or cannot be asked.
fn may_arrive<S: Store>(
    members: &Members,
    liveness: &Liveness,
    table: &Table<S>,
    dot: Dot,
    is_short: impl Fn(Incarnation) -> bool,
) -> bool {
    members.others().any(|known: &Known| {
        let member = known.member.id.incarnation();
        !liveness.has_ended(member)
            && !is_short(member)
            && (!liveness.is_linked(&known.member.id) || table.peer_has(member, dot))
    })
}
