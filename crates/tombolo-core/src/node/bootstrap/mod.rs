//! Joining a cluster, or *bootstrapping*, which means starting a new cluster
//! (rule "Joining a cluster").
//!
//! A process starts with empty tables, or with the content of its snapshots. Until it has *joined*,
//! its tables are closed, it cannot lead, and no other new process syncs from it. It joins by
//! syncing every table with a peer that has joined. If there is no such peer, the new nodes that
//! are linked bootstrap a cluster together.
//!
//! Suppose that node C restarts while it cannot reach A and B. If C bootstrapped a second cluster,
//! it would serve empty tables and grant locks twice. So a node bootstraps only if no cluster can
//! be running behind any known address: each address leads to a linked node that has not joined
//! either, or has had no process for long enough. A process that accepts connections without
//! linking blocks the bootstrap for as long as that lasts.
//!
//! # Restarting a site
//!
//! This caution would keep a site down for as long as a network partition lasts. Suppose that the
//! nodes `eu1` and `eu2` lose their power, and return while the site `us` is still unreachable. The
//! setting `expect`, the number of nodes that a bootstrap needs, includes the nodes of `us`. And a
//! proxy in front of `us` may accept connections. So neither node may bootstrap. Yet a zonal table
//! must accept writes whatever the other sites do.
//!
//! `eu1` does not need to bootstrap a cluster, because its snapshots prove that it already has one.
//! So a node with a site and the snapshot of a zonal table *restarts its site*: it counts as joined
//! once it has reached no joined node for the bootstrap timeout. It is then in the state of a node
//! that has run through the partition, without the writes after its snapshots. Its tables open
//! after a sync with each linked peer, so the newest snapshot of the site takes effect. If `eu2`
//! has lost its disk, it joins `eu1` as it would join any cluster.
//!
//! Invariant: a node without the snapshot of a zonal table never restarts a site.
//!
//! A node that refuses the link prevents the restart. A refusal shows that the network works, and
//! that a secret, a certificate or a clock is wrong.

pub(crate) mod dial;

use super::event::{Effects, UnreadyReason};
use super::links::Links;
use super::settings::Settings;
use crate::id::{Incarnation, TableId};
use crate::message::{JoinState, Message};
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use dial::Dials;

/// This node's progress in joining or bootstrapping a cluster.
///
/// Invariant: `started` and `joined` never become false again.
#[derive(Debug)]
pub(super) struct JoinProgress {
    searching_since: Millis,
    /// True once every known address was tried, or the startup timeout has passed. Initial syncs
    /// wait for this.
    started: bool,
    /// True once the node has every table of its cluster, or has bootstrapped the cluster.
    joined: bool,
    /// True if peers refuse this process because its name is in use. The process must then accept
    /// no writes, because they would be lost when it stops.
    name_taken: bool,
    /// The table that last kept the node from joining.
    lacking: TableId,
    /// The join state that was last sent to each linked peer.
    last_sent: BTreeMap<Incarnation, JoinState>,
    /// The nodes that an operator has told this node to forget before it joined. Each lowers by one
    /// the number of nodes that a bootstrap waits for. Nodes that are forgotten after a timeout are
    /// not listed, because they may be running behind a partition.
    not_expected: BTreeSet<String>,
    /// True if a zonal table was restored from a snapshot.
    has_zonal_snapshot: bool,
    /// The last time that this node, while it had not joined, was linked with a joined peer.
    cluster_reached: Option<Millis>,
}

impl JoinProgress {
    pub(super) fn new(now: Millis) -> JoinProgress {
        JoinProgress {
            searching_since: now,
            started: false,
            joined: false,
            name_taken: false,
            lacking: TableId(0),
            last_sent: BTreeMap::new(),
            not_expected: BTreeSet::new(),
            has_zonal_snapshot: false,
            cluster_reached: None,
        }
    }

    pub(super) fn begin_search(&mut self, now: Millis) {
        self.searching_since = now;
    }

    /// Milliseconds since the process began to look for its peers.
    pub(super) fn age(&self, now: Millis) -> u64 {
        now.since(self.searching_since)
    }

    pub(super) fn has_started(&self) -> bool {
        self.started
    }

    pub(super) fn has_joined(&self) -> bool {
        self.joined
    }

    pub(super) fn set_name_taken(&mut self, taken: bool) {
        self.name_taken = taken;
    }

    pub(super) fn state(&self, links: &Links) -> JoinState {
        match self.joined {
            true => JoinState::Joined,
            false if links.any_joined() => JoinState::Joining,
            false => JoinState::Searching,
        }
    }

    /// Allows initial syncs once all known addresses were tried, or the startup timeout has passed.
    /// The wait lets several peers link, so that each can send a part of the keys. Returns true
    /// only for the call that ends the wait.
    pub(super) fn start(&mut self, now: Millis, settings: &Settings, dials: &Dials) -> bool {
        let waited = self.age(now) >= settings.startup_timeout;
        let starts = !self.started && !self.name_taken && (waited || dials.all_tried());
        self.started |= starts;
        starts
    }

    /// Returns true if the node has not joined, and may do so.
    pub(super) fn is_pending(&self) -> bool {
        !self.joined && !self.name_taken
    }

    /// Makes the bootstrap wait for one node less, as long as the node `name` is not linked.
    pub(super) fn stop_expecting(&mut self, name: &str) {
        if self.is_pending() {
            self.not_expected.insert(name.into());
        }
    }

    pub(super) fn complete(&mut self) {
        assert!(self.is_pending(), "a process joins once, and under a name of its own");
        self.joined = true;
    }

    /// The table that last kept the node from joining. The next search for an unsynced table
    /// resumes there. Tables are synced in the order of their ids, so a search from the start after
    /// every event would take quadratic time.
    pub(super) fn lacking(&self) -> TableId {
        self.lacking
    }

    pub(super) fn wait_for(&mut self, table: TableId) {
        self.lacking = table;
    }

    /// Sends this node's [`JoinState`] to the peers that do not know its current value. The peers
    /// need it, because only a node that has joined may be the source of an initial sync, or
    /// resolve conflicts.
    pub(super) fn announce(&mut self, links: &Links, effects: &mut Effects) {
        let state = self.state(links);
        for to in links.peers() {
            if self.last_sent.insert(to, state) != Some(state) {
                effects.send(to, Message::Join(state));
            }
        }
    }

    /// Forgets what was sent to `peer`, because its link is gone or new.
    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.last_sent.remove(&peer);
    }

    /// Records that a zonal table was restored from a snapshot.
    pub(super) fn on_zonal_snapshot(&mut self) {
        self.has_zonal_snapshot = true;
    }

    /// Records that a linked peer has joined, so the cluster is reachable. If that link breaks
    /// during the initial sync, the node waits for the entire bootstrap timeout again before it
    /// restarts its site from snapshots.
    pub(super) fn on_cluster_reached(&mut self, now: Millis) {
        self.cluster_reached = Some(now);
    }

    /// Returns how long this node must be cut off from its cluster before it may restart its site
    /// from snapshots (see the module overview). `None` if the node cannot restart its site.
    pub(super) fn site_restart_timeout(&self, settings: &Settings, dials: &Dials) -> Option<u64> {
        let may_restart_site = self.has_zonal_snapshot && !settings.site.is_empty();
        settings
            .bootstrap
            .after
            .filter(|_| may_restart_site && self.is_pending() && !dials.is_refused())
    }

    /// Returns true if the node may now restart its site: count as joined, with only the data of
    /// its snapshots, because its cluster is unreachable. Discovery need not have replied, because
    /// the discovery server may be in another site.
    pub(super) fn may_restart_site(
        &self,
        now: Millis,
        settings: &Settings,
        links: &Links,
        dials: &Dials,
    ) -> bool {
        let Some(timeout) = self.site_restart_timeout(settings, dials) else { return false };
        let cut_off_since = self.cluster_reached.unwrap_or(self.searching_since);
        self.started
            && now.since(cut_off_since) >= timeout
            && dials.are_unreachable(timeout, now)
            // A peer that is joining has reached the cluster, and will bring this node the tables.
            && links.iter().all(|(_, link)| link.join == Some(JoinState::Searching))
    }

    /// Lists the reasons against bootstrapping a cluster, for a node without a joined peer.
    pub(super) fn obstacles(
        &self,
        now: Millis,
        settings: &Settings,
        links: &Links,
        dials: &Dials,
    ) -> Vec<UnreadyReason> {
        let rule = &settings.bootstrap;
        let mut missing = Vec::new();
        if self.name_taken {
            missing.push(UnreadyReason::NameTaken);
        }
        let here = links.len() + 1;
        let is_gone = |name: &&String| links.iter().all(|(_, link)| link.peer.name != **name);
        let gone = self.not_expected.iter().filter(is_gone).count();
        match rule.expect.filter(|_| !rule.at_once).map(|all| all.saturating_sub(gone)) {
            Some(expected) if here < expected => {
                missing.push(UnreadyReason::Expected { here, expected });
                missing.extend(dials.missing());
            }
            // All expected nodes are linked, so the other addresses do not matter.
            Some(_) => {}
            None => {
                let waited = self.age(now) >= settings.startup_timeout;
                let has_discovered = dials.is_complete() || rule.at_once && waited;
                if !has_discovered {
                    missing.push(UnreadyReason::Discovery);
                }
                missing.extend(dials.obstacles(rule, now));
            }
        }
        // A peer that has joined, or soon will, can give this node the tables. A second cluster
        // would have to merge with the first.
        let unresolved = links.iter().filter(|(_, link)| link.join != Some(JoinState::Searching));
        missing.extend(unresolved.map(|(_, link)| UnreadyReason::Peer(link.peer.clone())));
        missing
    }
}
