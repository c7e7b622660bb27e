//! Measuring the clocks of the peers, and naming those that are wrong.
//!
//! Each linked peer is asked again and again. It answers as an NTP server would: half of the round
//! trip is taken for the way of the answer. These messages are also the signs of life on a link at
//! rest.

use super::{Effect, Node, Notice, Tables};
use crate::clock::ClusterClock;
use crate::id::{Incarnation, NodeId};
use crate::message::Message;
use crate::table::Sweep;
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;

/// The time of the node, and what was said of wrong clocks.
#[derive(Debug)]
pub(super) struct Clocks {
    pub(super) time: ClusterClock,
    last_judged: Millis,
    /// The nodes that were named because their clocks are wrong.
    wrong: BTreeSet<NodeId>,
}

impl Clocks {
    pub(super) fn new(max_drift: u64, now: Millis) -> Clocks {
        Clocks { time: ClusterClock::new(max_drift), last_judged: now, wrong: BTreeSet::new() }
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

    /// Takes the wall clock's word, and measures and names the clocks when it is time to.
    pub(super) fn tend_clocks(&mut self, now: Millis, wall: Millis) {
        self.clocks.time.tick(now, wall);
        let interval = self.settings.clock_interval;
        let due = self.links.iter().filter(|(_, link)| now.since(link.clock_asked) >= interval);
        for peer in due.map(|(peer, _)| *peer).collect::<Vec<_>>() {
            self.ask_clock(now, peer);
        }
        if now.since(self.clocks.last_judged) >= interval {
            self.clocks.last_judged = now;
            self.name_wrong_clocks();
        }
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
        link.clock_asked = now;
        self.effects.push(Effect::Send { to, message: Message::AskClock { asked: now } });
    }

    pub(super) fn on_ask_clock(&mut self, now: Millis, from: Incarnation, asked: Millis) {
        // The wall clock, not the cluster time: nodes would otherwise confirm each other's errors.
        let message = Message::Clock { asked, wall: self.clock().wall(now) };
        self.effects.push(Effect::Send { to: from, message });
        // The own question goes with the answer, so that three packets do for both directions.
        let asked = self.links.get(&from).map(|link| link.clock_asked);
        if asked.is_some_and(|asked| 2 * now.since(asked) >= self.settings.clock_interval) {
            self.ask_clock(now, from);
        }
    }

    pub(super) fn on_clock(&mut self, now: Millis, from: Incarnation, asked: Millis, wall: Millis) {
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
