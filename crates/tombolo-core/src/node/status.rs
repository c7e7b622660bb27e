//! The queries of [`Node`]: its state for status reports, health checks and the driver's decisions.
//!
//! The driver changes the node machine with events, and reads it through the methods here. For
//! example, [`Node::join_state`] says how far the node has come in joining its cluster, and
//! [`Node::unsynced_peers`] names the peers with which a table is not synced yet.
//!
//! A *side* is a group of nodes that stayed connected during a network partition. After the
//! partition, each side may keep its own leader until the two have merged. Load balancers and
//! Sentinels send clients to the nodes that have a *majority*, so several queries say which peers
//! count for it.
//!
//! Invariant: no query changes anything.

use super::Node;
use super::catalog::{CatalogEntry, TableHost};
use super::event::{LinkView, TableView, UnsharedWrites};
use crate::causality::VersionVector;
use crate::cluster_time::ClusterClock;
use crate::id::{Incarnation, NodeId, TableId};
use crate::liveness::Liveness;
use crate::membership::MembershipList;
use crate::message::{Dropped, JoinState, Message};
use crate::replica::SweepScope;
use crate::time::Millis;
use alloc::vec::Vec;

impl<T: TableHost> Node<T> {
    /// The tables.
    pub fn tables(&self) -> &T {
        self.cx.catalog.host()
    }

    /// The nodes of the cluster.
    pub fn nodes(&self) -> &MembershipList {
        &self.cx.nodes
    }

    /// The failure detector, which knows the state of each node.
    pub fn liveness(&self) -> &Liveness {
        &self.cx.liveness
    }

    /// The node's progress in joining a cluster.
    pub fn join_state(&self) -> JoinState {
        self.cx.join.state(&self.cx.links)
    }

    /// True once the node has joined, or has tried all its initial addresses for long enough.
    pub fn has_started(&self) -> bool {
        self.cx.join.has_joined() || self.cx.join.has_started()
    }

    /// Returns true if ticks may come at longer intervals: no table has pending work, and each
    /// other node is linked or known to be gone.
    pub fn is_at_rest(&self) -> bool {
        self.cx.join.has_joined()
            && self.cx.active_tables.awake().is_empty()
            && !self.cx.liveness.is_unsettled()
            && self.membership.dials().is_backed_off()
    }

    /// Returns true if a node that is not linked may run at an address that this node knows.
    pub fn may_miss_nodes(&self) -> bool {
        self.membership.dials().may_miss_nodes()
    }

    /// Returns true during a [rehearsal](Node::rehearse), in which no table merges automatically
    /// after a partition, so that operators can preview the merge.
    pub fn is_rehearsing(&self) -> bool {
        self.blocked_merges.is_rehearsal()
    }

    /// Returns true if the cluster has a zonal table, so that each site serves its own clients.
    pub fn has_zonal_tables(&self) -> bool {
        self.cx.catalog.iter().any(|(_, entry)| entry.config.is_zonal())
    }

    /// Returns true if the linked `peer` was on another side of a network partition, and the two
    /// sides have not finished merging. Each side may still have a leader of its own. So this node
    /// must not count the peer when it checks whether it has a majority of the nodes.
    pub fn is_on_other_side(&self, peer: Incarnation) -> bool {
        self.leaders.is_on_other_side(&self.cx, peer)
    }

    /// Returns true if the linked `peer` is in another site, while this node's own site is still
    /// merging a zonal table after a partition.
    ///
    /// For example, `eu1` and `eu2` were cut off from each other, and both are linked with `us1`.
    /// `us1` takes no part in their merge. If both counted `us1`, both would have a majority, so
    /// only one of them may count it.
    pub fn is_between_sides(&self, peer: Incarnation) -> bool {
        self.leaders.is_between_sides(&self.cx, peer)
    }

    /// Returns true if this node executes no requests of some table until it has caught up with
    /// another side of a partition, which does execute them. Clients should use that other side,
    /// which counts this node for its majority.
    ///
    /// Pass `in_site` as true if clients stay in their site. A side in another site is then of no
    /// use to them, and does not count.
    pub fn defers_to_other_side(&self, in_site: bool) -> bool {
        self.leaders.defers(&self.cx, in_site)
    }

    /// Returns true if this node's replica of `table` was not open yet when it linked with `peer`,
    /// and the node has not yet caught up with any nodes that serve the table. Such a node has
    /// never executed a request of the table.
    pub fn awaits_first_merge(&self, table: TableId, peer: Incarnation) -> bool {
        self.cx.catalog.has(table) && self.leaders.awaits_first_merge(table, peer)
    }

    /// Returns true if `peer` replicates `table`, but does not take part in the choice of its
    /// leader yet, because one of the two nodes has not caught up.
    pub fn is_merging_with(&self, table: TableId, peer: Incarnation) -> bool {
        self.cx.catalog.has(table) && self.leaders.merging_peers(table).any(|it| it == peer)
    }

    /// The name of the node that usually leads: the lowest name among this node and its linked
    /// peers that have joined. Peers that are still merging with this node after a partition do not
    /// count. With zonal tables, only the peers of this node's site count.
    pub fn leader_name(&self) -> &str {
        let is_zonal = self.has_zonal_tables();
        let counts = |peer: &&NodeId| !(is_zonal && self.cx.links.is_remote(peer.incarnation()));
        let is_own_side = |peer: &&NodeId| !self.is_on_other_side(peer.incarnation());
        &self
            .cx
            .joined_peers()
            .filter(counts)
            .filter(is_own_side)
            .fold(&self.cx.settings.id, Ord::min)
            .name
    }

    /// Returns how far `node` lags behind this node, in milliseconds: the age of the oldest write
    /// here that the reports of `node` do not cover. Strict tables do not count. The lag is tracked
    /// only if this node has a site.
    pub fn lag_of(&self, node: Incarnation, now: Millis) -> u64 {
        let lag = |id| self.replication[id].lag_of(&self.cx, id, node, now);
        self.cx.catalog.ids().map(lag).max().unwrap_or(0)
    }

    /// The links that are up.
    pub fn link_views(&self) -> Vec<LinkView> {
        let links = self.cx.links.iter();
        links.map(|(_, link)| LinkView { peer: link.peer.clone(), since: link.since }).collect()
    }

    /// The cluster time, and the clocks from which it is derived.
    pub fn clock(&self) -> &ClusterClock {
        self.cx.clocks.time()
    }

    /// The wall clocks of this node and the linked ones: how far each is ahead of the cluster time,
    /// in milliseconds.
    pub fn clock_errors(&self) -> Vec<(NodeId, i64)> {
        self.cx.clocks.errors(&self.cx.links)
    }

    /// Returns which expired values the tables may remove.
    ///
    /// A process that knows other nodes, but has measured none of their clocks, must not remove
    /// their values. It may have started from a snapshot on a machine whose clock is wrong.
    pub fn may_sweep(&self, now: Millis) -> SweepScope {
        if self.clock().is_compared() {
            return SweepScope::All;
        }
        if !self.cx.nodes.awaited().is_empty() {
            return SweepScope::Nothing;
        }
        // If the entire cluster was shut down cleanly, the nodes that left may be about to start
        // again. Until their clocks can be compared, this node removes only its own expired values.
        let may_return = self.cx.join.age(now) < self.cx.settings.forget_after;
        if self.cx.nodes.had_others() && may_return { SweepScope::Own } else { SweepScope::All }
    }

    /// The id of the table `name`, whether or not the table exists. The id changes each time that
    /// the name is dropped.
    pub fn id_of(&self, name: &str) -> TableId {
        self.cx.catalog.id_of(name)
    }

    /// The generation of the table `name`: the number of times that the name was dropped.
    pub fn generation(&self, name: &str) -> u32 {
        self.cx.catalog.generation(name)
    }

    /// The dropped tables, to be saved for the next process of this node.
    pub fn dropped(&self) -> Vec<Dropped> {
        self.cx.catalog.dropped()
    }

    /// The `Declare` message of a table, with its current and earlier configs.
    pub fn declared(&self, id: TableId) -> Option<Message> {
        self.cx.catalog.get(id).map(CatalogEntry::declare)
    }

    /// The views of all tables.
    pub fn table_views(&self) -> Vec<TableView> {
        self.cx.catalog.ids().map(|id| self.view(id)).collect()
    }

    /// The view of one table, if it is declared.
    pub fn table_view(&self, id: TableId) -> Option<TableView> {
        self.cx.catalog.has(id).then(|| self.view(id))
    }

    /// Returns true if a linked peer shares a table with this node, and has not yet said that its
    /// own copy is open.
    pub fn is_peer_in_initial_sync(&self, peer: Incarnation) -> bool {
        let is_shared = |id: &TableId| self.replication[*id].peers().any(|it| it == peer);
        self.cx.catalog.ids().filter(is_shared).any(|id| !self.leaders.open_copies(id)(peer))
    }

    fn view(&self, id: TableId) -> TableView {
        let entry = &self.cx.catalog[id];
        let state = &self.replication[id];
        let is_missing = |peer: &Incarnation| !state.has_content_of(&self.cx, id, *peer);
        let is_open = self.leaders.open_copies(id);
        TableView {
            id,
            name: entry.name.clone(),
            config: entry.config.clone(),
            writable: entry.writable,
            missing: self.partners(id).filter(is_missing).collect(),
            merging: self.leaders.merging_peers(id).filter(|peer| is_open(*peer)).collect(),
            mismatches: entry
                .mismatches
                .iter()
                .map(|(peer, it)| (*peer, it.theirs.clone()))
                .collect(),
            blocked: self.blocked_merges.views(id),
            config_version: entry.history.current(),
            carried_by: state.peers().chain(self.blocked_merges.peers(id)).collect(),
            paused: self.cx.is_paused(id),
        }
    }

    /// The linked peers that replicate a table or may do so soon: all except those with a config
    /// mismatch, and those whose merge stays blocked.
    fn partners(&self, id: TableId) -> impl Iterator<Item = Incarnation> + '_ {
        let mismatches = &self.cx.catalog[id].mismatches;
        let peers = self.cx.links.peers();
        peers.filter(move |peer| {
            !mismatches.contains_key(peer) && !self.blocked_merges.is_diverged(*peer, id)
        })
    }

    /// Returns true if the merge of `table` with `peer` is blocked.
    pub fn is_merge_blocked_with(&self, table: TableId, peer: Incarnation) -> bool {
        self.blocked_merges.has(peer, table)
    }

    /// The linked peers with which a table is not synced, for any reason. All linked peers if there
    /// is no such table.
    pub fn unsynced_peers(&self, table: TableId) -> Vec<Incarnation> {
        let is_synced = |peer| {
            self.cx.catalog.has(table)
                && self.replication[table].has_content_of(&self.cx, table, peer)
        };
        self.cx.links.peers().filter(|peer| !is_synced(*peer)).collect()
    }

    /// Returns true if this node has all writes that the linked `peer` made before its latest
    /// message, in every open table.
    ///
    /// Tables that accept no writes from the peer, such as paused tables, do not count. Nor do
    /// zonal tables if the peer is in another site.
    pub fn is_current_with(&self, peer: Incarnation) -> bool {
        let mut near = self.cx.catalog.iter().filter(|(id, _)| !self.cx.is_remote(*id, peer));
        near.all(|(id, _)| self.has_writes_of(id, peer, &mut None))
    }

    /// Returns true if the table `id` has the writes that the linked `peer` made before its latest
    /// message. Unlike [`Node::is_current_with`], this also checks a zonal table for a peer in
    /// another site.
    ///
    /// The writes of such a peer may come through this site's leader, so a message from the peer
    /// does not prove that they have arrived. Instead, the table must have the writes that the peer
    /// has reported. The first call stores that report in `awaited`. Pass the same variable again,
    /// so that later writes do not prolong the wait.
    pub fn has_writes_of(
        &self,
        id: TableId,
        peer: Incarnation,
        awaited: &mut Option<VersionVector>,
    ) -> bool {
        let catalog = &self.cx.catalog;
        let takes_writes = catalog.has(id)
            && catalog[id].writable
            && !catalog[id].mismatches.contains_key(&peer)
            && !self.blocked_merges.has(peer, id)
            && !self.cx.is_paused(id);
        if !takes_writes {
            return true;
        }
        if !self.cx.is_remote(id, peer) {
            return self.replication[id].is_synced_with(peer)
                && catalog.with(id, |table| table.is_current(peer));
        }
        let has_report = catalog.with(id, |table| {
            let report = || table.reported(peer).map(|(seen, _)| seen).unwrap_or_default();
            table.origins().covers_all(awaited.get_or_insert_with(report))
        });
        has_report && self.replication[id].has_content_of(&self.cx, id, peer)
    }

    /// Returns the `seen` of every open table, as the writes that a leaving node must hand to a
    /// peer before it stops. After a partition, no other node may have them. [`Node::drop_shared`]
    /// removes the tables whose writes a peer has received.
    ///
    /// Call this only once. While other nodes write, `seen` keeps growing, and no peer's report
    /// would ever cover its latest value.
    pub fn unshared(&self) -> UnsharedWrites {
        let open = self.cx.catalog.iter().filter(|(_, it)| it.writable);
        open.map(|(id, _)| (id, self.cx.catalog.with(id, |table| table.seen()))).collect()
    }

    /// Removes from `unshared` the tables that a linked peer has caught up with, and those that no
    /// other node replicates. The remaining tables have writes that would be lost with this node.
    pub fn drop_shared(&self, unshared: &mut UnsharedWrites) {
        if self.cx.links.is_empty() {
            // A link that broke may be up again in a moment.
            let is_up = self.cx.liveness.is_unsettled();
            unshared.retain(|_, _| is_up);
            return;
        }
        unshared.retain(|id, seen| {
            self.cx.catalog.has(*id)
                && self.partners(*id).next().is_some()
                && !self.cx.catalog.with(*id, |table| table.is_shared(seen))
        });
    }
}
