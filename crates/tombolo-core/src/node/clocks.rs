//! Measuring the clocks of the peers, and naming those that are wrong.
//!
//! The node asks each linked peer for its wall clock at intervals. As in NTP, the answer is assumed
//! to take half of the round trip. These messages are also the heartbeats of a link.
//!
//! Heartbeats between all pairs of nodes would make an idle node cost more the larger its cluster
//! is. So a node with many peers probes them in turn while nothing happens, at a constant rate. It
//! returns to probing all of them as soon as a table is written, an answer is late, or a clock is
//! wrong. A writer therefore never waits longer for a dead peer than in a small cluster.

use super::{Effect, Node, Notice, Tables};
use crate::clock::ClusterClock;
use crate::id::{Incarnation, NodeId};
use crate::message::Message;
use crate::table::Sweep;
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// Number of peers that an idle node probes in one interval, if it probes them in turn. It is
/// probed as often by others, and each probe serves both directions.
const PROBES: u64 = 4;

/// Largest number of peers that an idle node probes in every interval.
const FEW_PEERS: usize = 2 * PROBES as usize;

/// The last question for the clock of one peer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Probe {
    sent: Millis,
    /// Time of the oldest question that the peer has not answered.
    unanswered: Option<Millis>,
}

impl Probe {
    /// Creates the state of a link that came up at `now`.
    pub(super) fn new(now: Millis) -> Probe {
        Probe { sent: now, unanswered: None }
    }
}

/// The cluster time, and the clocks that were reported as wrong.
#[derive(Debug)]
pub(super) struct Clocks {
    pub(super) time: ClusterClock,
    last_judged: Millis,
    /// The last of the [`PROBES`] parts of an interval in which a peer had its turn.
    last_turn: u64,
    /// The nodes that were named because their clocks are wrong.
    wrong: BTreeSet<NodeId>,
}

impl Clocks {
    pub(super) fn new(max_drift: u64, now: Millis) -> Clocks {
        let time = ClusterClock::new(max_drift);
        Clocks { time, last_judged: now, last_turn: 0, wrong: BTreeSet::new() }
    }
}

impl<T: Tables> Node<T> {
    /// The time that the node goes by, and the clocks that it is derived from.
    pub fn clock(&self) -> &ClusterClock {
        &self.clocks.time
    }

    /// The wall clocks of this node and the linked ones: how far each is ahead of the cluster time,
    /// in milliseconds.
    pub fn clock_errors(&self) -> Vec<(NodeId, i64)> {
        let peer = |peer: &Incarnation| self.links.get(peer).map(|link| link.peer.clone());
        let peers = self.clock().errors().filter_map(|(id, error)| Some((peer(&id)?, error)));
        let own = (self.settings.id.clone(), self.clock().own_error());
        core::iter::once(own).chain(peers).collect()
    }

    /// Takes in a reading of the wall clock, probes the peers that are due, and reports wrong
    /// clocks.
    pub(super) fn tend_clocks(&mut self, now: Millis, wall: Millis) {
        self.clocks.time.tick(now, wall);
        for peer in self.take_due_probes(now) {
            self.ask_clock(now, peer);
        }
        if now.since(self.clocks.last_judged) >= self.settings.clock_interval {
            self.clocks.last_judged = now;
            self.name_wrong_clocks();
        }
    }

    /// Returns the peers to probe now.
    fn take_due_probes(&mut self, now: Millis) -> Vec<Incarnation> {
        let interval = self.settings.clock_interval;
        let due = self.links.iter().filter(|(_, link)| now.since(link.probe.sent) >= interval);
        if !self.probes_in_turn(now) {
            return due.map(|(peer, _)| *peer).collect();
        }
        let turn = now.0 / (interval / PROBES).max(1);
        if core::mem::replace(&mut self.clocks.last_turn, turn) == turn {
            return Vec::new();
        }
        // After a round of probes to all, the times are equal. Each node then begins behind its own
        // id, or all nodes would probe the same peer.
        let me = self.settings.id.incarnation();
        let next = due.min_by_key(|(peer, link)| (link.probe.sent, peer.0.wrapping_sub(me.0)));
        next.map(|(peer, _)| *peer).into_iter().collect()
    }

    /// Returns true if the node has many peers, and no reason to doubt any of them.
    fn probes_in_turn(&self, now: Millis) -> bool {
        let is_late = |sent: Millis| 2 * now.since(sent) >= self.settings.clock_interval;
        self.links.len() > FEW_PEERS
            && self.is_at_rest()
            && self.clocks.wrong.is_empty()
            // One silent peer may be the first sign of a split.
            && !self.links.values().any(|link| link.probe.unanswered.is_some_and(is_late))
    }

    /// The expired values that may be removed. A process that knows other nodes and the clock of
    /// none of them leaves theirs where they are: it may have begun from a snapshot on a machine
    /// whose clock is wrong.
    pub fn may_sweep(&self, now: Millis) -> Sweep {
        if self.clock().is_compared() {
            return Sweep::All;
        }
        if !self.members.awaited().is_empty() {
            return Sweep::Nothing;
        }
        // Nodes that said goodbye may be about to start again, when all were stopped in order.
        let may_return = now.since(self.born) < self.settings.forget_after;
        if self.members.had_others() && may_return { Sweep::Own } else { Sweep::All }
    }

    pub(super) fn ask_clock(&mut self, now: Millis, to: Incarnation) {
        let Some(link) = self.links.get_mut(&to) else { return };
        link.probe.sent = now;
        link.probe.unanswered.get_or_insert(now);
        self.effects.push(Effect::Send { to, message: Message::AskClock { asked: now } });
    }

    pub(super) fn on_ask_clock(&mut self, now: Millis, from: Incarnation, asked: Millis) {
        // The wall clock, not the cluster time: nodes would otherwise confirm each other's errors.
        let message = Message::Clock { asked, wall: self.clock().wall(now) };
        self.effects.push(Effect::Send { to: from, message });
        // The own question goes with the answer, so that three packets do for both directions.
        let asked = self.links.get(&from).map(|link| link.probe.sent);
        if asked.is_some_and(|asked| 2 * now.since(asked) >= self.settings.clock_interval) {
            self.ask_clock(now, from);
        }
    }

    pub(super) fn on_clock(&mut self, now: Millis, from: Incarnation, asked: Millis, wall: Millis) {
        if let Some(link) = self.links.get_mut(&from) {
            link.probe.unanswered = None;
        }
        self.clocks.time.measured(from, asked, now, wall);
    }

    fn name_wrong_clocks(&mut self) {
        let errors = self.clock_errors();
        for (node, ahead) in &errors {
            let known = self.clocks.wrong.contains(node);
            // A clock at the limit is not named again and again: it must come half as close first.
            let wrong = self.clock().is_wrong(if known { ahead.saturating_mul(2) } else { *ahead });
            if wrong {
                self.clocks.wrong.insert(node.clone());
            } else {
                self.clocks.wrong.remove(node);
            }
            if wrong != known {
                let notice = Notice::Clock { node: node.clone(), ahead: *ahead, wrong };
                self.effects.push(Effect::Notice(notice));
            }
        }
        self.clocks.wrong.retain(|node| errors.iter().any(|(known, _)| known == node));
    }
}
