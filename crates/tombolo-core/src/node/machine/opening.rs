//! The moments at which tables are filled, the node joins, and tables open (rule 1).

use super::Node;
use crate::id::TableId;
use crate::node::context::Context;
use crate::node::event::{Effect, Notice};
use crate::node::host::TableHost;
use crate::node::links::Link;
use crate::node::view::UnreadyReason;
use crate::time::Millis;
use alloc::vec::Vec;

/// Milliseconds for which a node probes its other peers after it has lost a link.
const PROBE_AFTER_LINK_LOSS: u64 = 500;

impl<T: TableHost> Node<T> {
    /// Lists the reasons why the node does not serve clients; empty if the node is ready.
    ///
    /// A node that has joined stays ready when it loses its peers, and during the syncs with peers
    /// that return. A new table does not count either: all nodes would be unready at once.
    pub fn unready(&self, now: Millis) -> Vec<UnreadyReason> {
        let cx = &self.cx;
        let mut missing = self.obstacles(now);
        for (id, known) in cx.catalog.iter() {
            if !known.mismatches.is_empty() {
                missing.push(UnreadyReason::Mismatch(id));
            }
            if cx.is_paused(id) {
                missing.push(UnreadyReason::Paused(id));
            } else if !known.writable && !known.is_late {
                missing.push(UnreadyReason::InitialSync(id));
            }
        }
        missing
    }

    /// Lists the reasons against beginning a cluster; empty if the node has found one.
    pub fn obstacles(&self, now: Millis) -> Vec<UnreadyReason> {
        if self.cx.join.has_joined() || self.cx.links.any_joined() {
            return Vec::new();
        }
        let Context { join, settings, links, .. } = &self.cx;
        let dials = self.membership.dials();
        let mut obstacles = join.obstacles(now, settings, links, dials);
        if !obstacles.is_empty()
            && let Some(timeout) = join.site_restart_timeout(settings, dials)
        {
            obstacles.insert(0, UnreadyReason::SiteRestart { timeout });
        }
        obstacles
    }

    /// Returns true if a table of a node that has joined is not open yet, or may be electing a
    /// leader. The driver must then probe the peers, because both steps can go on without a peer
    /// that is [unresponsive](crate::PeerState::Unresponsive).
    pub fn awaits_peers(&self, now: Millis) -> bool {
        let is_waiting = |id: &TableId| {
            self.cx.catalog.get(*id).is_some_and(|it| !it.writable)
                || self.leaders.is_electing(&self.cx, *id)
        };
        // If the leader's link has ended, the stale route of a suspended peer may replace it.
        let has_lost_link = self.cx.links.has_lost_any_within(now, PROBE_AFTER_LINK_LOSS);
        self.cx.join.has_joined()
            && (has_lost_link || self.cx.active_tables.awake().iter().any(is_waiting))
    }

    /// Joins if that is allowed, and sends the new join state to the peers.
    pub(super) fn drive_join(&mut self, now: Millis) {
        if self.cx.join.is_pending()
            && let Some(notice) = self.way_to_join(now)
        {
            self.cx.join.complete();
            self.cx.wake_all();
            self.cx.effects.notify(notice);
        }
        self.cx.join.announce(&self.cx.links, &mut self.cx.effects);
    }

    /// Returns the notice for the way in which the node may join now: a joined peer has filled
    /// every table, the node may begin a cluster, or it may restart its site.
    fn way_to_join(&mut self, now: Millis) -> Option<Notice> {
        if self.cx.links.any_joined() {
            self.cx.join.on_cluster_reached(now);
            // A node that joins half filled would serve reads that miss records.
            return self.has_all_tables(now).then_some(Notice::Joined { begun: false });
        }
        if self.obstacles(now).is_empty() {
            return Some(Notice::Joined { begun: true });
        }
        let Context { join, settings, links, .. } = &self.cx;
        let may_restart = join.may_restart_site(now, settings, links, self.membership.dials());
        may_restart.then_some(Notice::SiteRestarted)
    }

    /// Returns true if every table may open.
    fn has_all_tables(&mut self, now: Millis) -> bool {
        let first = self.cx.join.lacking();
        let lacking = self.cx.catalog.ids_from(first).find(|id| !self.may_open(now, *id));
        lacking.inspect(|id| self.cx.join.wait_for(*id)).is_none()
    }

    /// Begins to fill the empty tables among `concerned`.
    pub(super) fn begin_initial_syncs(&mut self, now: Millis, concerned: &[TableId]) {
        // The old content of other tables may take the room that these need (rule 19).
        let waits =
            || self.replication.is_restoring(&self.cx) && self.cx.catalog.host().memory().is_some();
        if !self.cx.join.has_started() || waits() {
            return;
        }
        for id in concerned.iter().copied() {
            self.replication.skip_unresponsive(&self.cx, id, self.leaders.open_copies(id));
            let is_empty = self.replication.is_empty(&self.cx, id);
            if is_empty && !self.cx.is_paused(id) && !self.awaits_config(now, id) {
                self.replication.begin_initial_sync(
                    &mut self.cx,
                    now,
                    id,
                    self.leaders.open_copies(id),
                );
            }
        }
    }

    /// Opens the filled tables of a node that has joined. Each peer first gets the time to say if
    /// it has the table.
    pub(super) fn open_tables(&mut self, now: Millis, concerned: &[TableId]) {
        if !self.cx.join.has_joined() {
            return;
        }
        for table in concerned.iter().copied() {
            if !self.cx.catalog[table].writable && self.may_open(now, table) {
                self.cx.catalog.open(table);
                self.cx.effects.push(Effect::Writable { table });
            }
        }
    }

    fn may_open(&self, now: Millis, id: TableId) -> bool {
        let state = &self.replication[id];
        let awaits = self.awaits_config(now, id);
        // No peer can fill the table: no peer was ever linked, all linked peers declare the table
        // differently, or the link broke during the first sync and no peer came back.
        let nobody = !state.has_peers()
            && !self.cx.links.were_lost_within(now, self.cx.settings.startup_timeout);
        // The peer that does not fit into the memory may have the only open copy (rule 19).
        let lacks_memory =
            self.blocked_merges.peers(id).any(|peer| self.blocked_merges.lacks_memory(peer, id));
        // It has a part of one island's records, and the peers may be of another (rule 8).
        let is_torn =
            self.blocked_merges.has_any(id) && self.blocked_merges.lacks_adopted(&self.cx, id);
        let is_complete =
            state.has_all_records(&self.cx) || nobody && !is_torn || self.is_synced_in_site(id);
        !awaits && if lacks_memory { state.has_synced_with_open() } else { is_complete }
    }

    /// Returns true if the table needs only the peers of this site, and is synced with them.
    fn is_synced_in_site(&self, id: TableId) -> bool {
        let state = &self.replication[id];
        let mut near = state.peers().filter(|peer| !self.cx.is_remote(id, *peer));
        self.cx.catalog[id].opens_in_its_site() && near.all(|peer| state.is_synced_with(peer))
    }

    /// Returns true if some linked peer has not declared the table yet, and may still do so.
    fn awaits_config(&self, now: Millis, id: TableId) -> bool {
        let known = &self.cx.catalog[id];
        let state = &self.replication[id];
        let counts = |link: &Link| !(link.is_remote && known.opens_in_its_site());
        self.cx.links.iter().filter(|(_, link)| counts(link)).any(|(peer, link)| {
            // While a hold is unresolved, the peer may turn out to be the one that fills this
            // table.
            let has_declared = state.has_peer(peer)
                // The first write must wait for a peer whose declaration gives way.
                || known.mismatches.get(&peer).is_some_and(|mismatch| mismatch.lasts)
                || self.blocked_merges.is_diverged(peer, id)
                || self.blocked_merges.has(peer, id) && state.has_peers();
            // A peer sends its join state after all its declarations, so until then it may have the
            // table. A peer that sends nothing at all loses its link.
            let since = link.since.max(known.created);
            let may_declare = now.since(since) < self.cx.settings.startup_timeout
                && !self.cx.liveness.is_unresponsive(peer);
            link.join.is_none() || !has_declared && may_declare
        })
    }
}
