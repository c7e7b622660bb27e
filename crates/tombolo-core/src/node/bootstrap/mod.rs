//! Joining a cluster, and beginning one.
//!
//! A process starts with empty tables, or with the content of its snapshots. Until it has joined,
//! its tables are closed, it cannot be leader, and no other new process is filled from it. It joins
//! by syncing every table with a peer that has joined. If no such peer exists, several new nodes
//! that are linked begin a cluster together.
//!
//! A cluster that begins beside a live one serves empty tables and grants locks twice. So a node
//! begins a cluster only if no other cluster can be behind any known address: each address leads to
//! a linked node that has not joined either, or has had no process for long enough. A process that
//! answers without linking (it refuses this node, or stays silent) blocks the node for as long as
//! that lasts.
//!
//! # Restarting a site
//!
//! That caution would stop a site for as long as a network partition lasts. Suppose that the nodes
//! `eu1` and `eu2` lose their power, and return before the line to the site `us` does. `expect`
//! counts the nodes of `us`, and a proxy in front of `us` accepts connections, so neither node may
//! begin a cluster. Yet a zonal table must take writes whatever the other sites do.
//!
//! `eu1` does not need to begin a cluster, because its snapshots prove that it already has one. So
//! a node with a site and the snapshot of a zonal table *restarts its site*: it counts as joined
//! once it has reached no joined node for the bootstrap timeout. It is then in the state of a node
//! that has run through the partition, without the writes after its snapshots. Its tables open
//! after a sync with each linked peer, so the newest snapshot of the site takes effect. `eu2` may
//! have lost its disk: it joins `eu1` as it would join any cluster.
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

/// This node's way into its cluster.
#[derive(Debug)]
pub(super) struct JoinProgress {
    searching_since: Millis,
    /// Every address that was known at the start was tried, or the time for that is over.
    started: bool,
    /// The node has every table of its cluster, or has begun the cluster.
    joined: bool,
    /// True if peers refuse this process because its name is in use. It must take no writes then:
    /// they would be lost when it stops.
    name_taken: bool,
    /// The table that last kept the node from joining.
    lacking: TableId,
    /// The state that each linked peer was told last.
    last_sent: BTreeMap<Incarnation, JoinState>,
    /// The names that an operator has forgotten on this node before it joined. They are no longer
    /// expected. Members that are forgotten after a time do not count: they may be beyond a split.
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

    /// Lets tables be filled once all addresses were tried, so that several peers can send a part
    /// each. Returns true if that happens now.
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

    /// Stops waiting for the node `name`, as long as it is not linked.
    pub(super) fn stop_expecting(&mut self, name: &str) {
        if self.is_pending() {
            self.not_expected.insert(name.into());
        }
    }

    pub(super) fn complete(&mut self) {
        assert!(self.is_pending(), "a process joins once, and under a name of its own");
        self.joined = true;
    }

    /// The table at which the search for an unfilled one resumes. Tables are filled in the order of
    /// their ids, so a search from the start after every event would take quadratic time.
    pub(super) fn lacking(&self) -> TableId {
        self.lacking
    }

    pub(super) fn wait_for(&mut self, table: TableId) {
        self.lacking = table;
    }

    /// Sends the state to the peers that do not know it. Only a node that has joined fills others
    /// and writes outcomes.
    pub(super) fn announce(&mut self, links: &Links, effects: &mut Effects) {
        let state = self.state(links);
        for to in links.peers() {
            if self.last_sent.insert(to, state) != Some(state) {
                effects.send(to, Message::Join(state));
            }
        }
    }

    /// Forgets what `peer` was told, because its link is gone or new.
    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.last_sent.remove(&peer);
    }

    /// Notes that a zonal table was restored from a snapshot.
    pub(super) fn on_zonal_snapshot(&mut self) {
        self.has_zonal_snapshot = true;
    }

    /// Notes that a joined peer is linked. If that link breaks during the initial sync, the node
    /// waits for the entire bootstrap timeout again before it restarts its site.
    pub(super) fn on_cluster_reached(&mut self, now: Millis) {
        self.cluster_reached = Some(now);
    }

    /// Returns the bootstrap timeout, if waiting that long can let this node restart its site.
    pub(super) fn site_restart_timeout(&self, settings: &Settings, dials: &Dials) -> Option<u64> {
        let is_entitled = self.has_zonal_snapshot && !settings.site.is_empty();
        settings.begin.after.filter(|_| is_entitled && self.is_pending() && !dials.is_refused())
    }

    /// Returns true if the node may restart its site now. Discovery need not have answered, because
    /// its server may be in another site.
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
            // A peer that is joining has reached the cluster, and will fill this node.
            && links.iter().all(|(_, link)| link.join == Some(JoinState::Searching))
    }

    /// Lists the reasons against beginning a cluster, for a node without a peer that has joined.
    pub(super) fn obstacles(
        &self,
        now: Millis,
        settings: &Settings,
        links: &Links,
        dials: &Dials,
    ) -> Vec<UnreadyReason> {
        let rule = &settings.begin;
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
        // A peer that has joined, or will soon, can fill this node. A second cluster would have to
        // merge.
        let unresolved = links.iter().filter(|(_, link)| link.join != Some(JoinState::Searching));
        missing.extend(unresolved.map(|(_, link)| UnreadyReason::Peer(link.peer.clone())));
        missing
    }
}
