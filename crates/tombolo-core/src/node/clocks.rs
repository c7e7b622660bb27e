//! Measures the clocks of the peers, and reports those that are wrong.
//!
//! The node regularly sends each linked peer a *probe*, a request for the peer's wall clock. As in
//! NTP, the reply is assumed to take half of the round trip. [`ClusterClock`] derives from these
//! measurements the *cluster time*, on which most clocks agree. The probes are also the heartbeats
//! of a link.
//!
//! With 80 nodes, one heartbeat a second between all pairs would cost each idle node 79 probes a
//! second. So an idle node with many peers probes them in turn, four in each interval. It returns
//! to probing all of them as soon as a table is written, a reply is late, or a clock is wrong. A
//! writer therefore never waits longer for a dead peer than in a small cluster.

use super::event::{Effects, Notice};
use super::links::Links;
use super::settings::Settings;
use crate::cluster_time::ClusterClock;
use crate::id::{Incarnation, NodeId};
use crate::message::Message;
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// The number of peers that an idle node of a large cluster probes in one interval. The peers take
/// turns. The node receives about as many probes from others, and each probe tests both directions
/// of a link.
const IDLE_PROBES_PER_INTERVAL: u64 = 4;

/// A node with at most this many peers probes all of them in every interval, even when it is idle.
const MAX_PEERS_PROBED_ALL: usize = 2 * IDLE_PROBES_PER_INTERVAL as usize;

/// The state of the *probes* to one peer. A probe is a request for the peer's wall clock, and also
/// serves as the heartbeat of the link.
#[derive(Clone, Copy, Debug)]
struct ClockProbe {
    sent: Millis,
    /// The time of the oldest probe to which the peer has not replied.
    unanswered: Option<Millis>,
}

/// Measures the wall clocks of the peers, derives from them the *cluster time* on which most clocks
/// agree, and reports the clocks that are wrong.
#[derive(Debug)]
pub(super) struct ClockMonitor {
    me: NodeId,
    /// Milliseconds between two probes of a peer.
    interval: u64,
    time: ClusterClock,
    /// Invariant: there is one entry for each link.
    probes: BTreeMap<Incarnation, ClockProbe>,
    last_checked: Millis,
    /// An idle node with many peers divides each interval into [`IDLE_PROBES_PER_INTERVAL`] time
    /// slots, and probes one peer in each slot. This is the number of the last such slot.
    last_turn: u64,
    /// The nodes whose clocks were reported as wrong.
    wrong: BTreeSet<NodeId>,
}

impl ClockMonitor {
    pub(super) fn new(settings: &Settings, now: Millis) -> ClockMonitor {
        ClockMonitor {
            me: settings.id.clone(),
            interval: settings.clock_interval,
            time: ClusterClock::new(settings.max_drift),
            probes: BTreeMap::new(),
            last_checked: now,
            last_turn: 0,
            wrong: BTreeSet::new(),
        }
    }

    pub(super) fn time(&self) -> &ClusterClock {
        &self.time
    }

    /// Returns the offset of this node's wall clock, and of each linked peer's, from the cluster
    /// time, in milliseconds.
    pub(super) fn errors(&self, links: &Links) -> Vec<(NodeId, i64)> {
        let peer = |peer| links.get(peer).map(|link| link.peer.clone());
        let peers = self.time.errors().filter_map(|(id, error)| Some((peer(id)?, error)));
        core::iter::once((self.me.clone(), self.time.own_error())).chain(peers).collect()
    }

    pub(super) fn linked(&mut self, now: Millis, peer: Incarnation, effects: &mut Effects) {
        self.probes.insert(peer, ClockProbe { sent: now, unanswered: None });
        self.time.linked(peer);
        self.send_probe(now, peer, effects);
    }

    pub(super) fn unlinked(&mut self, peer: Incarnation) {
        self.probes.remove(&peer);
        self.time.unlinked(peer);
    }

    /// Forgets the clocks of processes that are neither linked nor among `nodes`.
    pub(super) fn retain_nodes(&mut self, nodes: &BTreeSet<Incarnation>) {
        self.time.retain_nodes(nodes);
    }

    /// Handles the process at `address`, which refused to link because its time is `ahead`
    /// milliseconds ahead of this node's. `offset` is the value that [`ClusterClock::ahead`] had
    /// when the attempt to link began.
    pub(super) fn on_refused(
        &mut self,
        now: Millis,
        address: &str,
        ahead: i64,
        offset: i64,
        has_joined: bool,
    ) {
        // If this node's cluster time has changed since the attempt began, `ahead` is relative to
        // an outdated time, and is ignored.
        if offset != self.time.ahead() || self.time.refused(ahead) {
            return;
        }
        // A node that has joined counts the other process's time among the clocks whose majority
        // decides the cluster time. Otherwise a node that started a cluster alone, with a wrong
        // clock, would keep the others from joining.
        if has_joined {
            self.time.count_refusal(address, ahead, now);
        }
    }

    /// Applies a reading of the wall clock that was taken between two ticks.
    pub(super) fn read_wall(&mut self, now: Millis, wall: Millis) {
        self.time.tick(now, wall);
    }

    /// Applies a reading of the wall clock, probes the peers that are due, and reports wrong
    /// clocks.
    pub(super) fn tick(
        &mut self,
        now: Millis,
        wall: Millis,
        is_at_rest: bool,
        links: &Links,
        effects: &mut Effects,
    ) {
        assert_eq!(self.probes.len(), links.len(), "every link is probed");
        self.time.tick(now, wall);
        for peer in self.take_due_probes(now, is_at_rest) {
            self.send_probe(now, peer, effects);
        }
        if now.since(self.last_checked) >= self.interval {
            self.last_checked = now;
            self.report_wrong_clocks(links, effects);
        }
    }

    /// Returns the peers to ask for their wall clock now: normally all that were not asked for an
    /// interval, but only one at a time if this node is idle and has many peers. If all clocks seem
    /// to have jumped, the peers are asked early, to confirm that.
    fn take_due_probes(&mut self, now: Millis, is_at_rest: bool) -> Vec<Incarnation> {
        let due = self.probes.iter().filter(|(peer, probe)| {
            now.since(probe.sent) >= self.interval
                || probe.unanswered.is_none() && self.time.needs_confirmation(**peer)
        });
        if !(is_at_rest && self.trusts_many_peers(now)) {
            return due.map(|(peer, _)| *peer).collect();
        }
        let turn = now.0 / (self.interval / IDLE_PROBES_PER_INTERVAL).max(1);
        if core::mem::replace(&mut self.last_turn, turn) == turn {
            return Vec::new();
        }
        // After all peers were probed at once, their `sent` times are equal. Break the tie by
        // starting after this node's own id, or all nodes would probe the same peer.
        let me = self.me.incarnation();
        let next = due.min_by_key(|(peer, probe)| (probe.sent, peer.0.wrapping_sub(me.0)));
        next.map(|(peer, _)| *peer).into_iter().collect()
    }

    /// Returns true if the node may save probes by probing its peers in turn: it has many peers, no
    /// clock is wrong, and no reply is late.
    fn trusts_many_peers(&self, now: Millis) -> bool {
        let is_late = |sent: Millis| 2 * now.since(sent) >= self.interval;
        self.probes.len() > MAX_PEERS_PROBED_ALL
            && self.wrong.is_empty()
            // One late reply may be the first sign of a partition.
            && !self.probes.values().any(|probe| probe.unanswered.is_some_and(is_late))
    }

    fn probe(&mut self, peer: Incarnation) -> &mut ClockProbe {
        self.probes.get_mut(&peer).expect("the peer is linked")
    }

    fn send_probe(&mut self, now: Millis, to: Incarnation, effects: &mut Effects) {
        let probe = self.probe(to);
        probe.sent = now;
        probe.unanswered.get_or_insert(now);
        effects.send(to, Message::ClockRequest { sent_at: now });
    }

    pub(super) fn on_request(
        &mut self,
        now: Millis,
        from: Incarnation,
        sent_at: Millis,
        effects: &mut Effects,
    ) {
        // Reply with the wall clock, and not the cluster time. Otherwise the nodes would confirm
        // each other's errors.
        effects.send(from, Message::ClockReply { sent_at, wall: self.time.wall(now) });
        // If this node's own clock request is due soon, send it with the reply. Both nodes then
        // measure each other's clock with three packets instead of four.
        if 2 * now.since(self.probe(from).sent) >= self.interval {
            self.send_probe(now, from, effects);
        }
    }

    pub(super) fn on_reply(
        &mut self,
        now: Millis,
        from: Incarnation,
        sent_at: Millis,
        wall: Millis,
    ) {
        self.probe(from).unanswered = None;
        self.time.measured(from, sent_at, now, wall);
    }

    fn report_wrong_clocks(&mut self, links: &Links, effects: &mut Effects) {
        let errors = self.errors(links);
        for (node, ahead) in &errors {
            let known = self.wrong.contains(node);
            // Hysteresis: a wrong clock counts as right again only within half of the tolerance. So
            // a clock at the limit is not reported again and again.
            let wrong = self.time.is_wrong(if known { ahead.saturating_mul(2) } else { *ahead });
            if wrong {
                self.wrong.insert(node.clone());
            } else {
                self.wrong.remove(node);
            }
            if wrong != known {
                effects.notify(Notice::Clock { node: node.clone(), ahead: *ahead, wrong });
            }
        }
        self.wrong.retain(|node| errors.iter().any(|(known, _)| known == node));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_was_cut_off_while_all_clocks_were_set_keeps_the_time_of_those_who_refuse_it() {
        let now = Millis(1_000_000);
        let id = NodeId { name: "a".into(), started: 1 };
        let mut clocks = ClockMonitor::new(&Settings::new(id, "a:1".into()), now);
        for peer in [Incarnation(2), Incarnation(3)] {
            clocks.time.linked(peer);
            clocks.time.unlinked(peer);
        }
        let right = now.plus(3_000);
        clocks.time.tick(now, right);
        assert_eq!(clocks.time.time(now), now, "the last readings outvote its own clock");
        // All refusals were in flight before the first one arrived.
        for address in ["b:1", "c:1", "d:1"] {
            clocks.on_refused(now, address, 3_000, 0, true);
            assert_eq!(clocks.time.time(now), right);
        }
    }
}
