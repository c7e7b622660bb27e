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

use super::{Effect, Node, Notice, Tables};
use crate::id::{Incarnation, NodeId, TableId};
use crate::message::{JoinState, Message};
use crate::time::Millis;
use alloc::string::String;
use alloc::vec::Vec;

/// The conditions on which a node that finds no cluster begins one. Times are in milliseconds.
#[derive(Clone, Debug)]
pub struct BeginRule {
    /// Begins a cluster as soon as every known address was tried once, even without an answer. Does
    /// not begin one if an address leads to a node that has joined.
    pub at_once: bool,
    /// Begins a cluster only when this many nodes that have not joined are linked, this node
    /// included.
    pub expect: Option<usize>,
    /// Begins a cluster after no process has answered at any known address for this long; `None`
    /// for never.
    pub after: Option<u64>,
    /// The waiting time before beginning a cluster, for addresses that refuse connections.
    pub after_closed: u64,
}

impl Default for BeginRule {
    fn default() -> BeginRule {
        BeginRule { at_once: false, expect: None, after: Some(30_000), after_closed: 3_000 }
    }
}

/// A reason why a node is not ready.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Unready {
    /// A peer refuses this process because its node name is already in use.
    NameTaken,
    /// A discovery back-end has not answered since the node started.
    Discovery,
    /// A known address that is not linked, where a process may be.
    Address {
        /// The address, as `HOST:PORT`.
        address: String,
        /// True if a process answered at the address.
        met: bool,
    },
    /// A linked peer that is joining too, or has not said yet if it has joined.
    Peer(NodeId),
    /// Fewer nodes are linked than are expected to begin a cluster.
    Expected {
        /// Number of linked nodes, this one included.
        here: usize,
        /// Number of nodes that are expected to begin the cluster.
        expected: usize,
    },
    /// The table was not filled yet.
    Filling(TableId),
    /// The table is paused.
    Paused(TableId),
    /// Linked peers declare the table differently.
    Mismatch(TableId),
}

impl<T: Tables> Node<T> {
    /// Lists the reasons why the node does not serve clients; empty if the node is ready.
    ///
    /// A node that has joined stays ready when it loses its peers, and during the syncs with peers
    /// that return.
    pub fn unready(&self, now: Millis) -> Vec<Unready> {
        let mut missing = Vec::new();
        if !self.joined && !self.is_fed() {
            // Obstacles to beginning a cluster only matter without a joined peer that fills this
            // node.
            missing = self.obstacles(now);
        }
        for (id, state) in self.tables.iter().filter(|(_, state)| state.fragment == 0) {
            // Fragment 0 represents the table, which is open only when all fragments are.
            let open = |id: &TableId| self.tables.get(id).is_some_and(|state| state.writable);
            // A new table waits for all peers. A peer that hangs must not make the other nodes
            // unready.
            let is_new = || self.joined && self.is_silent(state, now);
            if !state.mismatches.is_empty() {
                missing.push(Unready::Mismatch(*id));
            }
            if self.is_paused(*id) {
                missing.push(Unready::Paused(*id));
            } else if !state.fragments.iter().all(open) && !is_new() {
                missing.push(Unready::Filling(*id));
            }
        }
        missing
    }

    /// The node's progress in joining a cluster.
    pub fn join_state(&self) -> JoinState {
        match (self.joined, self.is_fed()) {
            (true, _) => JoinState::Joined,
            (false, true) => JoinState::Joining,
            (false, false) => JoinState::Searching,
        }
    }

    /// True if a linked peer has joined, so that this node can be filled.
    pub(super) fn is_fed(&self) -> bool {
        self.links.values().any(|link| link.join == Some(JoinState::Joined))
    }

    /// True if this node may sync from the peer: at least one of the two nodes has joined.
    pub(super) fn feeds(&self, peer: Incarnation) -> bool {
        let joined = |link: &super::Link| link.join == Some(JoinState::Joined);
        self.joined || self.links.get(&peer).is_some_and(joined)
    }

    /// Joins once a joined peer has filled every table, or begins a cluster if that is allowed.
    /// Sends the new join state to the peers.
    pub(super) fn drive_join(&mut self, now: Millis) {
        if !self.joined && !self.name_taken {
            let fed = self.is_fed();
            self.joined = if fed {
                // A node that joins half filled would serve reads that miss records.
                self.has_all_tables(now)
            } else {
                self.obstacles(now).is_empty()
            };
            if self.joined {
                self.wake_all();
                self.effects.push(Effect::Notice(Notice::Joined { begun: !fed }));
            }
        }
        // Only a node that has joined fills others and writes outcomes, so the peers must know.
        let state = self.join_state();
        for (to, link) in &mut self.links {
            if link.told_join != Some(state) {
                link.told_join = Some(state);
                self.effects.push(Effect::Send { to: *to, message: Message::Join(state) });
            }
        }
    }

    /// Returns true if every table may open.
    fn has_all_tables(&mut self, now: Millis) -> bool {
        // This runs after every event of a join. Checking all tables each time would take quadratic
        // time, so check the last unfilled table first.
        let lacks = |id: &TableId| self.tables.get(id).is_some_and(|it| !self.may_open(it, now));
        if self.lacking.as_ref().is_some_and(lacks) {
            return false;
        }
        // Tables are filled in the order of their ids, so resume the search at the last unfilled
        // table.
        let after = self.lacking.unwrap_or(TableId(0));
        let next = self.tables.range(after..).chain(self.tables.range(..after));
        self.lacking = next.map(|(id, _)| *id).find(lacks);
        self.lacking.is_none()
    }

    /// Lists the reasons against beginning a cluster, for a node without a peer that has joined.
    fn obstacles(&self, now: Millis) -> Vec<Unready> {
        let rule = &self.settings.begin;
        let mut missing = Vec::new();
        if self.name_taken {
            missing.push(Unready::NameTaken);
        }
        let here = self.links.len() + 1;
        match rule.expect.filter(|_| !rule.at_once) {
            Some(expected) if here < expected => {
                missing.push(Unready::Expected { here, expected });
                missing.extend(self.dials.missing());
            }
            // All expected nodes are linked, so the other addresses do not matter.
            Some(_) => {}
            None => {
                let waited = now.since(self.born) >= self.settings.patience;
                let answered = self.dials.is_complete() || rule.at_once && waited;
                if !answered {
                    missing.push(Unready::Discovery);
                }
                missing.extend(self.dials.obstacles(rule, now));
            }
        }
        // A peer that has joined, or will soon, can fill this node. A second cluster would have to
        // merge.
        let undecided = self.links.values().filter(|link| link.join != Some(JoinState::Searching));
        missing.extend(undecided.map(|link| Unready::Peer(link.peer.clone())));
        missing
    }
}
