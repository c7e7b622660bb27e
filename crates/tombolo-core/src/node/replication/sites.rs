//! Syncs between sites (rule 21). A difference crosses once: only the leader of a site fetches it,
//! and from one peer after the other.

use super::{Replication, TableReplication};
use crate::id::{Incarnation, TableId};
use crate::node::context::Context;
use crate::node::host::TableHost;
use crate::time::Millis;
use alloc::vec::Vec;

impl TableReplication {
    /// Returns the leader through which this node gets the writes of `peer`, if it asks for none.
    pub(super) fn gateway_to(
        &self,
        cx: &Context<impl TableHost>,
        id: TableId,
        peer: Incarnation,
    ) -> Option<Incarnation> {
        let has_all_records = cx.catalog[id].writable || self.has_synced_with_open();
        let may_have = has_all_records && cx.is_remote(id, peer);
        may_have.then(|| cx.catalog.with(id, |table| table.gateway_to(peer))).flatten()
    }

    /// Returns true if the table has what `peer` had when they linked, by a sync or through the
    /// leader.
    pub(in crate::node) fn has_content_of(
        &self,
        cx: &Context<impl TableHost>,
        id: TableId,
        peer: Incarnation,
    ) -> bool {
        match self.gateway_to(cx, id, peer) {
            Some(_) => self.caught_up.get(&peer) == Some(&None),
            None => self.is_synced_with(peer),
        }
    }

    /// Milliseconds for which the table has had a write that `node` has not reported.
    pub(in crate::node) fn lag_of(
        &self,
        cx: &Context<impl TableHost>,
        id: TableId,
        node: Incarnation,
        now: Millis,
    ) -> u64 {
        cx.catalog.with(id, |table| self.reports.lag.of(table, node, now))
    }

    /// Returns true if a sync with `peer` may begin now.
    pub(super) fn may_request(
        &self,
        cx: &Context<impl TableHost>,
        now: Millis,
        id: TableId,
        peer: Incarnation,
    ) -> bool {
        let has_all_records = cx.catalog[id].writable || self.has_synced_with_open();
        if !cx.links.is_remote(peer) || has_all_records && !cx.is_remote(id, peer) {
            return true;
        }
        if let Some(leader) = self.gateway_to(cx, id, peer) {
            // Links come up one by one after a cut, so the leader gets some time for its own.
            let is_cut = cx.nodes.find(leader).is_none_or(|it| !it.node.linked_to.contains(&peer));
            let behind = cx.catalog.with(id, |table| table.behind(peer, now));
            let linked = cx.links.get(peer).map_or(0, |link| now.since(link.since));
            if !is_cut || behind.min(linked) < cx.settings.sync_timeout {
                return false;
            }
        }
        let may_bring_it = |other: &Incarnation| {
            let link = cx
                .links
                .get(*other)
                .filter(|_| *other != peer && !cx.liveness.is_unresponsive(*other));
            link.is_some_and(|link| link.is_remote || !has_all_records)
        };
        let mut others = self.peers().filter(may_bring_it);
        cx.catalog.with(id, |table| others.all(|other| table.sync_activity(other).is_none()))
    }

    /// Leaves the far peers to the leader. Should this node lead one day, it syncs with each.
    pub(super) fn leave_to_leader(&mut self, cx: &Context<impl TableHost>, id: TableId) {
        if !cx.catalog[id].config.is_zonal() {
            return;
        }
        let remote = self.peers().filter(|peer| self.gateway_to(cx, id, *peer).is_some());
        for peer in remote.collect::<Vec<_>>() {
            self.peers.insert(peer, false);
            cx.catalog.with(id, |table| {
                table.decline_offer(peer);
                if let Some(first) = self.caught_up.get_mut(&peer) {
                    first.take_if(|writes| table.origins().covers_all(writes));
                }
            });
        }
    }

    /// Returns true if the leader has the only work that is left with `peer`.
    pub(super) fn is_left_to_leader(
        &self,
        cx: &Context<impl TableHost>,
        id: TableId,
        peer: Incarnation,
    ) -> bool {
        self.gateway_to(cx, id, peer).is_some() && self.has_content_of(cx, id, peer)
    }
}

impl Replication {
    /// Notes a report of `peer` about itself. The first one on a link has all that it has seen.
    pub(in crate::node) fn on_own_report(
        &mut self,
        cx: &Context<impl TableHost>,
        id: TableId,
        peer: Incarnation,
    ) {
        let state = self.of(id);
        if cx.links.is_remote(peer) {
            let reported = || cx.catalog.with(id, |table| table.reported(peer));
            state.caught_up.entry(peer).or_insert_with(|| reported().map(|(seen, _)| seen));
        }
    }
}
