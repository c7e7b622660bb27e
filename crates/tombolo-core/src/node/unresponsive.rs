//! Decides which unresponsive peers the election of a table's leader may skip (rule 12).
//!
//! An election waits for every peer. Suppose that the follower C is suspended, and the leader A is
//! killed. B cannot get the lease of C, so it would take no write until its link to C times out.
//!
//! But B cannot tell a suspended node from one that runs behind a new network partition. So B
//! skips C only if no other leader can be executing requests there:
//!
//! - **C has not announced that it leads.** A leader is replaced only when its links have ended.
//! - **C hides no other node.** Each node that C is linked with takes part in B's election, or has
//!   ended. So C is not the only connection to a running leader.
//! - **B and its responsive peers are a majority.** C may find B unresponsive too, but two disjoint
//!   groups cannot both be a majority. Exactly half is a majority if it has the lowest id.
//! - **B has all writes that C has reported.** Otherwise C may have the only copy of a lock.
//!
//! Skipping is not remembered. Once C answers again, the leader waits for the lease of C and syncs
//! with C, as with any peer. The guarantee that a request is executed at most once does not depend
//! on this module: see [`requests`](super::requests).

use super::context::Context;
use super::host::TableHost;
use super::leadership::Election;
use crate::id::{Incarnation, NodeId, TableId};
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Returns the unresponsive peers that an election among this node and `electors` may skip.
pub(super) fn skippable_peers(
    cx: &Context<impl TableHost>,
    table: TableId,
    election: &Election,
    electors: &BTreeSet<Incarnation>,
) -> BTreeSet<Incarnation> {
    let mut peers: BTreeSet<Incarnation> =
        electors.iter().copied().filter(|peer| cx.liveness.is_unresponsive(*peer)).collect();
    if peers.is_empty() || !is_responsive_majority(cx, table, electors) {
        return BTreeSet::new();
    }
    peers.retain(|peer| {
        !election.is_leader(*peer)
            && hides_no_node(cx, table, election, electors, *peer)
            && has_reported_writes(cx, table, *peer)
    });
    peers
}

/// Returns true if `node` cannot share a leader with this node, because the table is zonal.
fn is_in_other_site(cx: &Context<impl TableHost>, table: TableId, node: Incarnation) -> bool {
    cx.catalog[table].config.is_zonal() && cx.liveness.is_in_other_site(node)
}

/// Returns true if this node and the responsive `electors` are a majority of the members that may
/// still be running. A member that has said goodbye counts for neither part.
fn is_responsive_majority(
    cx: &Context<impl TableHost>,
    table: TableId,
    electors: &BTreeSet<Incarnation>,
) -> bool {
    let nodes = cx.nodes.others().chain([cx.nodes.me()]).map(|known| &known.node);
    let counted = nodes.filter(|node| {
        let process = node.id.incarnation();
        !node.left && !cx.liveness.has_closed_port(process) && !is_in_other_site(cx, table, process)
    });
    let (responsive, absent): (Vec<&NodeId>, Vec<&NodeId>) =
        counted.map(|node| &node.id).partition(|id| {
            let node = id.incarnation();
            node == cx.me() || electors.contains(&node) && !cx.liveness.is_unresponsive(node)
        });
    let has_lowest = responsive.iter().min() < absent.iter().min();
    !responsive.is_empty() && (responsive.len(), has_lowest) > (absent.len(), false)
}

/// Returns true if each node that `peer` is linked with, or reaches its leader through, is an
/// elector or has ended.
fn hides_no_node(
    cx: &Context<impl TableHost>,
    table: TableId,
    election: &Election,
    electors: &BTreeSet<Incarnation>,
    peer: Incarnation,
) -> bool {
    let Some(known) = cx.nodes.find(peer) else { return false };
    let linked = known.node.linked_to.iter().filter(|it| !is_in_other_site(cx, table, **it));
    let route = election.route_of(peer).into_iter().flat_map(|route| &route.path);
    linked.chain(route).all(|node| {
        *node == cx.me()
            || electors.contains(node)
            || cx.liveness.has_ended_unnoticed_by(*node, peer)
    })
}

/// Returns true if this node has all writes that `peer` has reported.
fn has_reported_writes(cx: &Context<impl TableHost>, table: TableId, peer: Incarnation) -> bool {
    cx.catalog.with(table, |it| it.reported(peer).is_none_or(|(seen, _)| it.seen().includes(&seen)))
}
