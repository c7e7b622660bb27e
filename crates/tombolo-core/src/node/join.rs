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

use super::dial::Dials;
use super::event::Effects;
use super::links::Links;
use super::settings::Settings;
use super::view::Unready;
use crate::id::{Incarnation, TableId};
use crate::message::{JoinState, Message};
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

/// This node's way into its cluster.
#[derive(Debug)]
pub(super) struct Join {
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
    told: BTreeMap<Incarnation, JoinState>,
    /// The names that an operator has forgotten on this node before it joined. They are no longer
    /// expected. Members that are forgotten after a time do not count: they may be beyond a split.
    given_up: BTreeSet<String>,
}

impl Join {
    pub(super) fn new(now: Millis) -> Join {
        Join {
            searching_since: now,
            started: false,
            joined: false,
            name_taken: false,
            lacking: TableId(0),
            told: BTreeMap::new(),
            given_up: BTreeSet::new(),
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
        let waited = self.age(now) >= settings.patience;
        let starts = !self.started && !self.name_taken && (waited || dials.all_tried());
        self.started |= starts;
        starts
    }

    /// Returns true if the node has not joined, and may do so.
    pub(super) fn is_pending(&self) -> bool {
        !self.joined && !self.name_taken
    }

    /// Stops waiting for the node `name`, as long as it is not linked.
    pub(super) fn give_up(&mut self, name: &str) {
        if self.is_pending() {
            self.given_up.insert(name.into());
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
    pub(super) fn tell(&mut self, links: &Links, effects: &mut Effects) {
        let state = self.state(links);
        for to in links.peers() {
            if self.told.insert(to, state) != Some(state) {
                effects.send(to, Message::Join(state));
            }
        }
    }

    /// Forgets what `peer` was told, because its link is gone or new.
    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.told.remove(&peer);
    }

    /// Lists the reasons against beginning a cluster, for a node without a peer that has joined.
    pub(super) fn obstacles(
        &self,
        now: Millis,
        settings: &Settings,
        links: &Links,
        dials: &Dials,
    ) -> Vec<Unready> {
        let rule = &settings.begin;
        let mut missing = Vec::new();
        if self.name_taken {
            missing.push(Unready::NameTaken);
        }
        let here = links.len() + 1;
        let is_gone = |name: &&String| links.iter().all(|(_, link)| link.peer.name != **name);
        let gone = self.given_up.iter().filter(is_gone).count();
        match rule.expect.filter(|_| !rule.at_once).map(|all| all.saturating_sub(gone)) {
            Some(expected) if here < expected => {
                missing.push(Unready::Expected { here, expected });
                missing.extend(dials.missing());
            }
            // All expected nodes are linked, so the other addresses do not matter.
            Some(_) => {}
            None => {
                let waited = self.age(now) >= settings.patience;
                let answered = dials.is_complete() || rule.at_once && waited;
                if !answered {
                    missing.push(Unready::Discovery);
                }
                missing.extend(dials.obstacles(rule, now));
            }
        }
        // A peer that has joined, or will soon, can fill this node. A second cluster would have to
        // merge.
        let undecided = links.iter().filter(|(_, link)| link.join != Some(JoinState::Searching));
        missing.extend(undecided.map(|(_, link)| Unready::Peer(link.peer.clone())));
        missing
    }
}
