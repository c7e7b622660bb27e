//! Joining a cluster, and beginning one.
//!
//! A process starts with empty tables, or with the content of its snapshots. Until it has joined,
//! its tables are closed, it is no leader, and no other new process is filled from it. It joins by
//! syncing every table with a peer that has joined. If no such peer exists, several new nodes that
//! are linked begin a cluster together.
//!
//! A cluster that begins beside a living one serves empty tables and gives out locks twice. So a
//! node begins only if no process can be behind any address that it knows: each one is linked and
//! has not joined either, or nobody was met there for long enough. An address where a process
//! answers without a link (it refuses this node, or says nothing) holds the node up for as long as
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
    /// Begins as soon as every known address was tried once, even without an answer. Does not begin
    /// if an address leads to a node that has joined.
    pub at_once: bool,
    /// Begins only when this many nodes that have not joined are linked, this node included.
    pub expect: Option<usize>,
    /// Begins after such a time in which no process was met at any known address; none for never.
    pub after: Option<u64>,
    /// The same time for addresses where the machine answers that no process listens.
    pub after_closed: u64,
}

impl Default for BeginRule {
    fn default() -> BeginRule {
        BeginRule { at_once: false, expect: None, after: Some(30_000), after_closed: 3_000 }
    }
}

/// A reason for which a node is not ready.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Unready {
    /// A peer takes this process for a second one of a name that is in use.
    NameTaken,
    /// A discovery back-end has not answered since the node started.
    Discovery,
    /// A known address that is not linked, where a process may be.
    Address {
        /// `HOST:PORT`.
        address: String,
        /// A process was met there.
        met: bool,
    },
    /// A linked peer that is joining too, or has not said yet if it has joined.
    Peer(NodeId),
    /// Fewer nodes are linked than are expected to begin a cluster.
    Expected {
        /// Number of linked nodes, this one included.
        here: usize,
        /// The expected number.
        expected: usize,
    },
    /// The table was not filled yet.
    Filling(TableId),
    /// The table stands still.
    Paused(TableId),
    /// Linked peers declare the table otherwise.
    Mismatch(TableId),
}

impl<T: Tables> Node<T> {
    /// Lists the reasons for which the node does not serve clients; none if it is ready.
    ///
    /// A node that has joined stays ready when it loses its peers, and during the syncs with peers
    /// that return.
    pub fn unready(&self, now: Millis) -> Vec<Unready> {
        let mut missing = Vec::new();
        if !self.joined && !self.is_fed() {
            // A node that is being filled is about to join, whatever keeps it from beginning a
            // cluster.
            missing = self.obstacles(now);
        }
        for (id, state) in self.tables.iter().filter(|(_, state)| state.fragment == 0) {
            // Fragment 0 speaks for the table, which is open only when all fragments are.
            let open = |id: &TableId| self.tables.get(id).is_some_and(|state| state.writable);
            // A new table waits for all peers. One that hangs must not make the others unready.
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

    /// True if this node may be filled from the peer: one of the two has joined.
    pub(super) fn feeds(&self, peer: Incarnation) -> bool {
        let joined = |link: &super::Link| link.join == Some(JoinState::Joined);
        self.joined || self.links.get(&peer).is_some_and(joined)
    }

    /// Joins once every table is filled by a peer that has joined, or begins a cluster if that is
    /// allowed; and tells the peers what changed.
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
        // This is asked after every event of a join. To look at all tables each time would take a
        // time that grows with the square of their number.
        let lacks = |id: &TableId| self.tables.get(id).is_some_and(|it| !self.may_open(it, now));
        if self.lacking.as_ref().is_some_and(lacks) {
            return false;
        }
        // They are filled in this order.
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
