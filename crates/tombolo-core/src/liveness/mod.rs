//! Failure detection: the one state machine that decides whether another node is alive.
//!
//! A node that stops replying may have crashed, may be suspended, or may run on the other side of
//! a network partition. The parts of Tombolo must react at different speeds. A writer should stop
//! waiting for the node within a second, but the node's records should be hidden only once no other
//! node reaches it either. If each part decided for itself, the parts could disagree. [`Liveness`]
//! therefore keeps one [`PeerState`] for each process, and everything else asks for that state.
//! `docs/internals/protocols/membership.md` describes the same machine in its section "Failure
//! detection".
//!
//! A *probe* is a ping that is sent while a reply is urgent. A *path* is a chain of links from this
//! node to a peer. Nodes find paths from each other's *lists of links*, which they gossip.
//!
//! # States
//!
//! | state | meaning | reported as |
//! |---|---|---|
//! | `Connected` | This node has a link to the peer, and the peer replies. | up |
//! | `Unresponsive` | The link is open, but a probe is overdue. Writers skip the peer. | up |
//! | `Indirect` | There is no link, but a path of links leads through other nodes. | up |
//! | `Suspect` | The last path was lost a moment ago, and may come back. | up |
//! | `Unreachable` | There is no path. The process may run behind a partition. | down |
//! | `Ended` | There is no path, and the peer's port is closed or the peer left. | down |
//!
//! Two flags complete the state. A peer that left is reported as `left` in every state. A peer
//! whose links keep breaking is *flapping* (see "Flapping" below).
//!
//! # Inputs and transitions
//!
//! | input | from | to |
//! |---|---|---|
//! | a link comes up | any | `Connected` |
//! | a [`LinkSample`] shows an overdue probe or data probe | `Connected` | `Unresponsive` |
//! | a sample shows that no probe is overdue | `Unresponsive` | `Connected` |
//! | a sample shows a [`LinkFailure`] | `Connected`, `Unresponsive` | the driver closes the link |
//! | the link ends | `Connected`, `Unresponsive` | `Indirect` or `Suspect` |
//! | the nodes' lists of links contain a path | any without a link | `Indirect` |
//! | the lists no longer contain a path | `Indirect` | `Suspect` |
//! | the suspicion times out | `Suspect` | `Unreachable` |
//! | a dial is refused, or the peer left | `Suspect`, `Unreachable` | `Ended` |
//! | a process accepts a dial, but does not link | `Ended` unless it has left | `Unreachable` |
//! | this process was paused | `Suspect` | `Suspect`, for longer by the pause |
//!
//! A node that is known only from gossip begins as `Unreachable`. [`LivenessTimeouts`] has all the
//! timeouts.
//!
//! # Example
//!
//! Nodes A, B and C are fully linked, with the default timeouts. At 0 s the cable between A and C
//! fails while A is writing.
//!
//! 1. At 0.8 s, A's probe is overdue. C is `Unresponsive`, and A's writers go on without C.
//! 2. At 3 s, A closes the link. B's list of links still names C, so C is `Indirect`. A reports C
//!    as up, and sends published messages through B.
//! 3. At 10 s, C's process is killed. B loses its link, and sends A its new list. C is `Suspect` on
//!    both nodes.
//! 4. At 10.1 s, B dials C and is refused. C is `Ended` on B, which reports C as down.
//! 5. A's dials get no response, because of the cable. At 12.4 s, C is `Unreachable` on A, which
//!    now reports C as down too.
//!
//! # Invariants
//!
//! - A peer is `Connected` or `Unresponsive` exactly while the node has a link to the peer.
//! - A peer has a path exactly while it is `Connected`, `Unresponsive` or `Indirect`. So a peer is
//!   never reported as down while the latest known list of a reachable node names the peer.
//! - Without a path, a peer is reported as down within `suspicion_timeout`, not counting the pauses
//!   of this process.
//! - [`Liveness::update`] returns each change of a reported state exactly once.
//!
//! # Samples
//!
//! A peer's state changes when a measurement of its link passes a threshold.
//!
//! Bytes arrive far too often to take the node's lock for each read. So the driver only records
//! timestamps, and hands [`Liveness`] a [`LinkSample`] of each link on every tick.
//!
//! A node sends two kinds of pings, and any byte from the peer counts as a reply to both. A
//! *heartbeat* goes out about once a second. A *probe* goes out only while a reply is urgent, for
//! example while a writer waits for the peer.
//!
//! A link has several TCP connections. The *data connection* carries the ops, and the *control
//! connection* carries small messages such as pings. A reply on the control connection does not
//! show that the data connection works, because a firewall may have dropped the state of only that
//! connection. So the driver also sends *data probes*, which test the data connection, and reports
//! in [`LinkSample::data_stalled_for`] how long these have failed.
//!
//! # Flapping
//!
//! Writers stop waiting for a peer whose links keep breaking.
//!
//! Suppose that the network between nodes A and B passes small packets and drops large ones. The
//! link comes up, breaks at the first large record, and comes up again. B is `Connected` most of
//! the time, so A's writers would wait for B again and again, each time until the link breaks.
//!
//! From the second break on, B is therefore *flapping*. Writers skip B until a penalty has passed
//! and B has caught up. The penalty doubles with each break. A link that lasts for
//! [`FlapDamping::stable_after`] resets the count.
//!
//! There is one exception. If B was `Unresponsive` when its last link ended, as after a pause of
//! its process, writers do wait for B. They would skip B within a second if it paused again, and
//! B's clients expect to see all writes.
//!
//! # What is not decided here
//!
//! The driver only measures: it timestamps arriving bytes, and notices pauses of its own process.
//! Being down does not end a membership; [`MembershipList`](crate::MembershipList) keeps the list
//! of nodes. The Raft group of the strict tables has its own election timer.

use crate::id::{Incarnation, NodeId};
use crate::membership::NodeInfo;
use crate::text::words;
use crate::time::Millis;
use crate::timeouts::{
    BACKLOG_TRIAL, DATA_CONNECTION_TIMEOUT, LINK_REPORT_DELAY, LivenessTimeouts, millis,
};
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;
use core::fmt;

/// The number of nodes that stay listed after they have left. The most recent ones are kept.
const MAX_LEFT_LISTED: usize = 16;

/// What this node knows about whether another process is alive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerState {
    /// This node has a link to the peer, and the peer replies.
    Connected,
    /// The link is open, but the reply to an urgent ping is overdue. Writers do not wait for the
    /// peer (rule "Slow peers").
    Unresponsive,
    /// This node has no link to the peer, but a path of links leads there through other nodes.
    Indirect,
    /// The last connection to the peer, direct or through other nodes, was lost a moment ago. The
    /// peer still counts as up, so that a connection that is reset and dialled again causes no
    /// node-down event.
    Suspect,
    /// No chain of links leads to the peer. Its process may be running behind a network partition.
    Unreachable,
    /// No chain of links leads to the peer, and its port refuses connections or it has left
    /// cleanly. A process that is no longer in the membership list is in this state too.
    Ended,
}

impl PeerState {
    /// Returns true if this node has a link to the peer.
    pub fn is_linked(self) -> bool {
        matches!(self, PeerState::Connected | PeerState::Unresponsive)
    }

    /// Returns true if the peer counts as running.
    pub fn is_up(self) -> bool {
        !matches!(self, PeerState::Unreachable | PeerState::Ended)
    }
}

/// The state of a node, as the status and the node events report it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeState {
    /// This node reaches the node directly or through other nodes, or did so a moment ago.
    Up,
    /// This node cannot reach the node. It may have crashed, or be behind a network partition.
    Down,
    /// The node shut down cleanly.
    Left,
}

words!(NodeState, "node state",
    NodeState::Up => "up", NodeState::Down => "down", NodeState::Left => "left");

impl NodeState {
    /// Returns true if a node in this state is down, and `evidence` does not suggest that its
    /// process still runs. The status then reports an outage, not a network partition.
    ///
    /// This is only a presumption for operators. Decisions use [`Liveness::has_ended`].
    pub fn is_presumed_ended(self, evidence: Evidence) -> bool {
        self == NodeState::Down && !Evidence::OF_RUNNING_PROCESS.contains(&evidence)
    }
}

/// Cause of a node being down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DownCause {
    /// The node shut down cleanly.
    Left,
    /// The link was lost, and no other node reaches the node either.
    Unreachable,
    /// A newer process of the same name took the node's place.
    Superseded,
}

/// The latest evidence on whether a process that is not linked is still running.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Evidence {
    /// There is no evidence: the process is linked, or never was.
    None,
    /// The connection timed out. The process may still be running behind a network partition.
    Timeout,
    /// The process closed its connections. The operating system does that when a process ends.
    Closed,
    /// Nothing listens at the node's address, or a different node does.
    Refused,
    /// A process accepts connections at the node's address, but no link is established.
    Answered,
}

words!(Evidence, "kind of evidence",
    Evidence::None => "none", Evidence::Timeout => "timeout", Evidence::Closed => "closed",
    Evidence::Refused => "refused", Evidence::Answered => "answered");

impl Evidence {
    /// The kinds of evidence which suggest that a node that is down runs behind a partition.
    pub const OF_RUNNING_PROCESS: [Evidence; 2] = [Evidence::Timeout, Evidence::Answered];
}

/// What the status shows about the liveness of one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeLiveness {
    /// The reported state.
    pub state: NodeState,
    /// The time at which the node entered `state`.
    pub since: Millis,
    /// The latest evidence about the node's process since its link was lost.
    pub evidence: Evidence,
}

/// A change of the reported state of one process. `None` means that the process is not in the
/// membership list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct StateChange {
    pub(crate) node: NodeId,
    pub(crate) before: Option<NodeState>,
    pub(crate) after: Option<NodeState>,
}

/// The state machine of one other process.
#[derive(Debug)]
struct Peer {
    id: NodeId,
    state: PeerState,
    /// False for a linked process that is no longer in the membership list, because a newer process
    /// of its name has superseded it.
    is_node: bool,
    has_left: bool,
    /// The state (up, down or left) that [`Liveness::update`] has last announced to the rest of the
    /// node.
    reported: Option<NodeState>,
    /// The time at which `reported` last changed.
    since: Millis,
    evidence: Evidence,
    /// True if this node, rather than the peer, ended the last link. If the peer's port refuses
    /// connections after that, the cause may be a firewall.
    was_dropped_here: bool,
    /// True if this node lost the peer together with at least half of the nodes, which may be the
    /// work of a firewall. See [`Liveness::note_lost_majority`].
    was_lost_with_majority: bool,
    /// True if a link has shown that the peer is in this node's site.
    is_in_site: bool,
    /// The time at which the last link ended.
    unlinked_at: Option<Millis>,
    /// In the state `Unresponsive`: the time at which bytes last arrived.
    last_seen: Millis,
    /// True if the peer named another site than this node's when it last linked.
    is_in_other_site: bool,
    /// The time at which the last link failed with [`LinkFailure::TimedOut`].
    timed_out_at: Option<Millis>,
    /// In the state `Suspect`: the time at which the peer becomes `Unreachable`.
    suspect_until: Millis,
    /// In the state `Unresponsive`: [`LinkSample::queue_overflows`] when that state began.
    overflows_before: u64,
    /// The ops that were still queued for the peer when it began to reply again. This is set while
    /// this node measures how fast they are sent, in order to close the link if that takes too
    /// long.
    backlog: Option<SkippedBacklog>,
    history: LinkHistory,
}

impl Peer {
    fn new(id: NodeId, now: Millis) -> Peer {
        Peer {
            id,
            state: PeerState::Unreachable,
            is_node: false,
            has_left: false,
            reported: None,
            since: now,
            evidence: Evidence::None,
            was_dropped_here: false,
            was_lost_with_majority: false,
            is_in_site: false,
            unlinked_at: None,
            last_seen: now,
            is_in_other_site: false,
            timed_out_at: None,
            suspect_until: now,
            overflows_before: 0,
            backlog: None,
            history: LinkHistory::default(),
        }
    }

    fn is_skipped_by_writers(&self) -> bool {
        self.state == PeerState::Unresponsive || self.history.is_skipped_by_writers()
    }

    /// Enters the state `Suspect`, in which the peer has a last chance to come back before it is
    /// reported as down.
    ///
    /// If the link to the peer has recently timed out, the peer has already been silent for the
    /// node timeout, so this state is shorter. That also applies if the peer was `Indirect` in
    /// between, because the links of other nodes time out a little later.
    fn suspect(&mut self, timeouts: &LivenessTimeouts, now: Millis) {
        let is_recent = |at| now.since(at) < millis(timeouts.node_timeout);
        let duration = if self.timed_out_at.is_some_and(is_recent) {
            timeouts.suspicion_after_silence()
        } else {
            timeouts.suspicion_timeout
        };
        self.state = PeerState::Suspect;
        self.suspect_until = now.plus(millis(duration));
    }

    /// Updates the state of a peer that has no link to this node. `has_path` is true if a chain of
    /// links leads to the peer, directly or through other nodes.
    fn advance(&mut self, has_path: bool, timeouts: &LivenessTimeouts, now: Millis) {
        match self.state {
            PeerState::Connected | PeerState::Unresponsive => {
                assert!(has_path, "a link is a path");
            }
            // If other nodes still reach the peer, it is running even if its port seems closed. A
            // firewall may be refusing only this node's connections.
            _ if has_path => self.state = PeerState::Indirect,
            _ if self.has_left || self.evidence == Evidence::Refused => {
                self.state = PeerState::Ended;
            }
            PeerState::Indirect => self.suspect(timeouts, now),
            PeerState::Suspect if now < self.suspect_until => {}
            PeerState::Suspect | PeerState::Unreachable | PeerState::Ended => {
                self.state = PeerState::Unreachable;
            }
        }
    }

    /// Returns the change of the reported state since the last call, if there is one.
    fn take_change(&mut self, now: Millis) -> Option<StateChange> {
        let after = self.is_node.then_some(match self.state.is_up() {
            _ if self.has_left => NodeState::Left,
            true => NodeState::Up,
            false => NodeState::Down,
        });
        let before = core::mem::replace(&mut self.reported, after);
        (before != after).then(|| {
            self.since = now;
            StateChange { node: self.id.clone(), before, after }
        })
    }
}

/// The failure detector of one node. It has the [`PeerState`] of every node in the membership list,
/// and of every linked process.
#[derive(Debug)]
pub struct Liveness {
    me: Incarnation,
    started: Millis,
    timeouts: LivenessTimeouts,
    damping: FlapDamping,
    peers: BTreeMap<Incarnation, Peer>,
    /// The shortest chains of links from this node to the others. Maps each reachable peer to the
    /// process before it on its chain, which is `me` for a linked peer.
    previous_hops: BTreeMap<Incarnation, Incarnation>,
    /// True if `previous_hops` has changed since [`Liveness::take_paths_changed`].
    paths_changed: bool,
}

// Inputs.
impl Liveness {
    pub(crate) fn new(
        me: Incarnation,
        timeouts: LivenessTimeouts,
        damping: FlapDamping,
        now: Millis,
    ) -> Liveness {
        Liveness {
            me,
            started: now,
            timeouts,
            damping,
            peers: BTreeMap::new(),
            previous_hops: BTreeMap::new(),
            paths_changed: false,
        }
    }

    /// Records that a link to `id` came up. The caller must then call [`Liveness::update`].
    pub(crate) fn link_up(&mut self, id: &NodeId, now: Millis) {
        let peer = self.peers.entry(id.incarnation()).or_insert_with(|| Peer::new(id.clone(), now));
        peer.state = PeerState::Connected;
        peer.evidence = Evidence::None;
        peer.timed_out_at = None;
        peer.backlog = None;
        peer.history.link_up(self.damping, now);
    }

    /// Records whether the linked `process` is in another site than this node.
    pub(crate) fn set_in_other_site(&mut self, process: Incarnation, is_in_other_site: bool) {
        self.peers.entry(process).and_modify(|peer| peer.is_in_other_site = is_in_other_site);
    }

    /// Records that the linked `process` is in this node's site.
    pub(crate) fn note_in_site(&mut self, process: Incarnation) {
        self.peers.get_mut(&process).expect("a linked process has a state").is_in_site = true;
    }

    /// Records that the link to `process` ended, either `closed` by the peer or dropped here. The
    /// caller must then call [`Liveness::update`].
    pub(crate) fn link_down(&mut self, process: Incarnation, closed: bool, now: Millis) {
        let peer = self.peers.get_mut(&process).expect("a linked process has a state");
        assert!(peer.state.is_linked(), "a link ends once");
        peer.history.link_down(self.damping, peer.state == PeerState::Unresponsive, now);
        peer.was_dropped_here = !closed;
        peer.unlinked_at = Some(now);
        peer.evidence = if closed { Evidence::Closed } else { Evidence::Timeout };
        peer.suspect(&self.timeouts, now);
    }

    /// Applies a measurement of the link to `process`. Returns a failure if the driver must close
    /// the link. A sample of a link that has ended meanwhile is ignored.
    pub(crate) fn link_sampled(
        &mut self,
        process: Incarnation,
        sample: &LinkSample,
        now: Millis,
    ) -> Option<LinkFailure> {
        let peer = self.peers.get_mut(&process).filter(|peer| peer.state.is_linked())?;
        peer.last_seen = Millis(now.0.saturating_sub(sample.silent_for));
        match (peer.state, sample.is_probe_overdue(&self.timeouts)) {
            (PeerState::Connected, true) => {
                peer.state = PeerState::Unresponsive;
                peer.overflows_before = sample.queue_overflows;
            }
            // Ops were dropped while the peer was unresponsive. On this link, writers would have to
            // wait for the sync that replaces those ops. On a new link they wait only for their own
            // ops.
            (PeerState::Unresponsive, false) if peer.overflows_before < sample.queue_overflows => {
                return Some(LinkFailure::QueueOverflowed);
            }
            (PeerState::Unresponsive, false) => {
                peer.state = PeerState::Connected;
                peer.backlog = Some(SkippedBacklog::new(sample, now));
            }
            (PeerState::Connected, false) => {
                let tried = peer.backlog.take_if(|backlog| backlog.is_trial_over(now));
                if tried.is_some_and(|backlog| backlog.is_too_long(sample)) {
                    return Some(LinkFailure::BacklogTooLong);
                }
            }
            _ => {}
        }
        let failure = sample.failure(&self.timeouts)?;
        if matches!(failure, LinkFailure::TimedOut { .. }) {
            peer.timed_out_at = Some(now);
        }
        Some(failure)
    }

    /// Records what a dial found at the address of `process`. The caller must then call
    /// [`Liveness::advance`].
    pub(crate) fn dialled(&mut self, process: Incarnation, evidence: Evidence) {
        if let Some(peer) = self.peers.get_mut(&process).filter(|peer| !peer.state.is_linked()) {
            peer.evidence = evidence;
        }
    }

    /// Records that this process was suspended or blocked for `paused` milliseconds, until `now`.
    /// The links that the pause has broken are not counted against their peers.
    ///
    /// The process could not dial meanwhile, so each `Suspect` peer gets that much more time before
    /// it is reported as down. If its timeout started again instead, a node that stalls often would
    /// never report a peer down.
    pub(crate) fn resumed(&mut self, paused: u64, now: Millis) {
        for peer in self.peers.values_mut() {
            peer.history.reset_breaks();
            if peer.state == PeerState::Suspect {
                let extended = peer.suspect_until.plus(paused);
                // The peer may have become `Suspect` only after the pause. So never give it more
                // time than a peer that becomes `Suspect` now.
                peer.suspect(&self.timeouts, now);
                peer.suspect_until = peer.suspect_until.min(extended);
            }
        }
    }

    /// Applies the current list of the other `nodes`, with their lists of links. Returns the
    /// changes of the reported states, as [`Liveness::advance`] does.
    pub(crate) fn update<'m>(
        &mut self,
        nodes: impl Iterator<Item = &'m NodeInfo>,
        now: Millis,
    ) -> Vec<StateChange> {
        self.peers.values_mut().for_each(|peer| peer.is_node = false);
        let mut links = BTreeMap::new();
        for node in nodes {
            let process = node.id.incarnation();
            let peer = self.peers.entry(process).or_insert_with(|| Peer::new(node.id.clone(), now));
            peer.is_node = true;
            peer.has_left = node.left;
            links.insert(process, &node.linked_to[..]);
        }
        let previous_hops = self.find_paths(&links);
        self.paths_changed |= previous_hops != self.previous_hops;
        let hops_before = core::mem::replace(&mut self.previous_hops, previous_hops);
        self.note_lost_majority(&hops_before);
        self.advance(now)
    }

    /// Sets `was_lost_with_majority` on the nodes to which no chain of links leads any more since
    /// this update, if there are at least two of them, and at least as many as the nodes that
    /// remain.
    ///
    /// A firewall that resets connections, or a proxy that stops, looks like the end of all
    /// processes behind it. If that cuts A off from B and C, A must not conclude that it is the
    /// only node left, because B and C still have a majority.
    ///
    /// Processes that end one after the other are not marked. When B is killed, C sends A a list of
    /// links without B. So B loses its path before C does. Behind a firewall, C's last list still
    /// names B, and both lose their paths in the same update.
    ///
    /// The marks are cleared once this node and the peers that it reaches outnumber the marked
    /// nodes, for example because new nodes have replaced the marked ones.
    fn note_lost_majority(&mut self, hops_before: &BTreeMap<Incarnation, Incarnation>) {
        let mut lost = Vec::new();
        let mut remaining = 1;
        for (process, peer) in &mut self.peers {
            if !peer.is_node || peer.has_left {
                peer.was_lost_with_majority = false;
            } else if self.previous_hops.contains_key(process) {
                peer.was_lost_with_majority = false;
                remaining += 1;
            } else if hops_before.contains_key(process) {
                lost.push(peer);
            }
        }
        if lost.len() >= remaining.max(2) {
            lost.into_iter().for_each(|peer| peer.was_lost_with_majority = true);
        }
        if self.peers.values().filter(|peer| peer.was_lost_with_majority).count() < remaining {
            self.peers.values_mut().for_each(|peer| peer.was_lost_with_majority = false);
        }
    }

    /// Finds the shortest chain of links to each node, and returns the previous hop of each. The
    /// search is breadth-first, from this node's links through the `links` that the nodes gossip.
    ///
    /// The list of a dead node is stale, but it does no harm: the search only reads the lists of
    /// nodes that it has already reached.
    fn find_paths(
        &self,
        links: &BTreeMap<Incarnation, &[Incarnation]>,
    ) -> BTreeMap<Incarnation, Incarnation> {
        let mut queue: VecDeque<Incarnation> = self.linked().map(NodeId::incarnation).collect();
        let mut previous_hops: BTreeMap<_, _> = queue.iter().map(|it| (*it, self.me)).collect();
        let mut missing: BTreeSet<Incarnation> =
            links.keys().copied().filter(|node| !previous_hops.contains_key(node)).collect();
        // In a full mesh no node is missing, and no list is read.
        while !missing.is_empty()
            && let Some(near) = queue.pop_front()
        {
            for remote in links.get(&near).copied().unwrap_or_default() {
                if missing.remove(remote) {
                    previous_hops.insert(*remote, near);
                    queue.push_back(*remote);
                }
            }
        }
        previous_hops
    }

    /// Applies the transitions that are due at `now`, and returns the changes of the reported
    /// states. Processes that have dropped out of the membership list come first. Listeners know
    /// nodes by name, so they must see a process go down before its successor comes up.
    pub(crate) fn advance(&mut self, now: Millis) -> Vec<StateChange> {
        let mut changes = Vec::new();
        self.peers.retain(|process, peer| {
            peer.advance(self.previous_hops.contains_key(process), &self.timeouts, now);
            changes.extend(peer.take_change(now));
            peer.is_node || peer.state.is_linked()
        });
        changes.sort_by(|a, b| (a.after.is_some(), &a.node).cmp(&(b.after.is_some(), &b.node)));
        changes
    }

    /// Makes writers wait again for the linked peers whose links kept breaking, if their penalty
    /// time is over and they have caught up. Returns true if there were any.
    pub(crate) fn end_flapping(
        &mut self,
        now: Millis,
        has_caught_up: impl Fn(Incarnation) -> bool,
    ) -> bool {
        // A peer whose links kept breaking is normally skipped by writers for a *penalty* time.
        // Ignore that time while this node and its peers with reliable links are not a majority.
        // There are two reasons:
        //
        // - A write that waits for no peer is lost if this process is killed.
        // - A node offers itself to Sentinel clients as their master only with a majority, and
        //   counts only the peers that writers wait for. So a cluster whose links all broke would
        //   have no master until the penalties end.
        //
        // The same holds within this node's site, for zonal tables and the failover scope `site`.
        let is_waived_for_all = self.lacks_stable_majority(|_| true);
        let is_waived_in_site = self.lacks_stable_majority(|peer| peer.is_in_site);
        let mut has_ended_any = false;
        for (process, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.state.is_linked()) {
            let is_waived = is_waived_for_all || is_waived_in_site && peer.is_in_site;
            let is_due = peer.history.penalty_end().is_some_and(|end| is_waived || end <= now);
            if is_due && has_caught_up(*process) {
                peer.history.end_penalty();
                has_ended_any = true;
            }
        }
        has_ended_any
    }

    /// Returns true if this node and its reliably linked peers are at most half of the nodes that
    /// `is_in_group` selects. A peer is reliably linked if it has a link and is not flapping, which
    /// means that its links have not kept breaking.
    fn lacks_stable_majority(&self, is_in_group: fn(&Peer) -> bool) -> bool {
        let group = || self.peers.values().filter(|peer| is_in_group(peer));
        let is_stable = |peer: &&Peer| peer.state.is_linked() && !peer.history.is_flapping();
        let is_counted = |peer: &&Peer| peer.state.is_linked() || !self.has_surely_ended(&peer.id);
        2 * (group().filter(is_stable).count() + 1) <= group().filter(is_counted).count() + 1
    }

    /// Returns true if [`Liveness::paths`] has changed since the last call.
    pub(crate) fn take_paths_changed(&mut self) -> bool {
        core::mem::take(&mut self.paths_changed)
    }
}

// Queries.
impl Liveness {
    /// Returns the state of a process. This node's own process is `Connected`.
    pub fn state(&self, process: Incarnation) -> PeerState {
        match self.peers.get(&process) {
            Some(peer) => peer.state,
            None if process == self.me => PeerState::Connected,
            None => PeerState::Ended,
        }
    }

    /// Returns true if this node has a link to the process `id`.
    pub fn is_linked(&self, id: &NodeId) -> bool {
        self.peers.get(&id.incarnation()).is_some_and(|peer| peer.state.is_linked())
    }

    /// Returns the processes that this node has a link to.
    pub fn linked(&self) -> impl Iterator<Item = &NodeId> {
        self.peers.values().filter(|peer| peer.state.is_linked()).map(|peer| &peer.id)
    }

    /// Returns the linked processes whose acknowledgements writers wait for. That leaves out the
    /// unresponsive peers, and those that writers skip because their links keep breaking.
    pub fn awaited(&self) -> impl Iterator<Item = &NodeId> {
        let linked = self.peers.values().filter(|peer| peer.state.is_linked());
        linked.filter(|peer| !peer.is_skipped_by_writers()).map(|peer| &peer.id)
    }

    /// Returns true if `process` is linked, but its reply to an urgent ping is overdue.
    pub fn is_unresponsive(&self, process: Incarnation) -> bool {
        self.state(process) == PeerState::Unresponsive
    }

    /// Returns the linked processes whose reply to an urgent ping is overdue.
    pub(crate) fn unresponsive(&self) -> BTreeSet<Incarnation> {
        self.peers.keys().copied().filter(|process| self.is_unresponsive(*process)).collect()
    }

    /// Returns true if `process` is known to be in another site, even if its link has ended.
    pub(crate) fn is_in_other_site(&self, process: Incarnation) -> bool {
        self.peers.get(&process).is_some_and(|peer| peer.is_in_other_site)
    }

    /// Returns true if `process` seems to have died: its last link was closed from its end, and its
    /// port refuses connections. If this node ended the link, as after a timeout, the closed port
    /// may be a firewall, and does not count.
    ///
    /// Unlike [`Liveness::has_surely_ended`], this ignores whether other nodes still report a link
    /// to the process.
    pub(crate) fn has_closed_port(&self, process: Incarnation) -> bool {
        let is_closed = |peer: &Peer| peer.evidence == Evidence::Refused && !peer.was_dropped_here;
        self.peers.get(&process).is_some_and(is_closed)
    }

    /// Returns true if `process` has ended, even if the unresponsive peer `witness` still has it in
    /// its gossiped list of links.
    ///
    /// For example, this node is B, the witness C is suspended, and A is killed. B finds the port
    /// of A closed, and C's list is merely outdated, so the result is true. But suppose that C was
    /// still sending well after B had lost its link to A, and did not report the loss of its own
    /// link. Then A is running, and the closed port is a firewall in front of B.
    pub(crate) fn has_ended_unnoticed_by(
        &self,
        process: Incarnation,
        witness: Incarnation,
    ) -> bool {
        let Some(peer) = self.peers.get(&process).filter(|it| it.is_node && !it.has_left) else {
            return true;
        };
        let last_seen = self.peers.get(&witness).map(|it| it.last_seen);
        let is_unnoticed = |(lost, seen): (Millis, Millis)| seen <= lost.plus(LINK_REPORT_DELAY);
        // A process whose links kept breaking never counts as ended here. Writers skip peers on
        // such links, so this node may lack writes that were acknowledged to clients.
        self.has_closed_port(process)
            && !peer.history.is_flapping()
            && peer.unlinked_at.zip(last_seen).is_some_and(is_unnoticed)
    }

    /// Returns what the status shows about `node`, which may also be this node, or a node that left
    /// before this node started.
    pub fn report(&self, node: &NodeInfo) -> NodeLiveness {
        let process = node.id.incarnation();
        if let Some(Peer { reported: Some(state), since, evidence, .. }) = self.peers.get(&process)
        {
            return NodeLiveness { state: *state, since: *since, evidence: *evidence };
        }
        let state = match node.left {
            _ if process == self.me => NodeState::Up,
            true => NodeState::Left,
            false => NodeState::Down,
        };
        NodeLiveness { state, since: self.started, evidence: Evidence::None }
    }

    /// Returns the processes that are reported as up, including this one.
    pub fn up(&self) -> BTreeSet<Incarnation> {
        let up = self.peers.iter().filter(|(_, peer)| peer.reported == Some(NodeState::Up));
        up.map(|(process, _)| *process).chain([self.me]).collect()
    }

    /// Returns true if nothing more is to be expected from `process`: it is `Ended`, has left, or
    /// is no longer in the membership list.
    pub fn has_ended(&self, process: Incarnation) -> bool {
        let is_gone = |peer: &Peer| !peer.is_node || peer.has_left;
        self.state(process) == PeerState::Ended || self.peers.get(&process).is_some_and(is_gone)
    }

    /// Returns true if the node `id` cannot be running behind a partition, so that majorities need
    /// not count it.
    ///
    /// This is stricter than [`Liveness::has_ended`], because a firewall can imitate an ended
    /// process. A closed port proves nothing if the link timed out first, or if at least half of
    /// the nodes were lost at once.
    pub fn has_surely_ended(&self, id: &NodeId) -> bool {
        self.peers.get(&id.incarnation()).is_some_and(|peer| {
            let may_be_cut_off = peer.was_dropped_here || peer.was_lost_with_majority;
            peer.has_left || peer.state == PeerState::Ended && !may_be_cut_off
        })
    }

    /// Returns true if this node, called `my_name`, is linked with more than half of the nodes,
    /// itself included. Exactly half is a majority if it has the node with the lowest name.
    ///
    /// All nodes count that have not left cleanly, even those that have ended.
    pub fn is_linked_with_majority(&self, my_name: &str) -> bool {
        let nodes = self.peers.values().filter(|peer| peer.is_node && !peer.has_left);
        let (linked, absent): (Vec<&Peer>, Vec<&Peer>) =
            nodes.partition(|peer| peer.state.is_linked());
        let lowest = linked.iter().map(|peer| peer.id.name.as_str()).fold(my_name, Ord::min);
        let has_lowest = absent.iter().all(|peer| lowest < peer.id.name.as_str());
        (linked.len() + 1, has_lowest) > (absent.len(), false)
    }

    /// Returns a shortest path of links to each reachable peer. A path begins with this node and
    /// ends with the peer.
    pub fn paths(&self) -> impl Iterator<Item = Vec<Incarnation>> {
        self.previous_hops.keys().map(|peer| {
            let mut path = vec![*peer];
            let mut hop = *peer;
            while hop != self.me {
                hop = self.previous_hops[&hop];
                path.push(hop);
            }
            path.reverse();
            path
        })
    }

    /// Returns true if some node counts as up although this node has no link to it. That node may
    /// soon link again or go down.
    pub(crate) fn is_unsettled(&self) -> bool {
        let is_up = |peer: &Peer| peer.reported == Some(NodeState::Up);
        self.peers.values().any(|peer| is_up(peer) && !peer.state.is_linked())
    }

    /// Returns the *flapping* peers, whose links keep breaking. Leader election avoids routes
    /// through them.
    pub(crate) fn flapping(&self) -> BTreeSet<Incarnation> {
        let flapping = self.peers.iter().filter(|(_, peer)| peer.history.is_flapping());
        flapping.map(|(process, _)| *process).collect()
    }

    /// Returns the peers that writers do not wait for (rule "Slow peers").
    pub fn skipped_by_writers(&self) -> BTreeSet<Incarnation> {
        let skipped = self.peers.iter().filter(|(_, peer)| peer.is_skipped_by_writers());
        skipped.map(|(process, _)| *process).collect()
    }

    /// Returns the name of each node that is up, but that writers do not wait for because its links
    /// keep breaking. Each name comes with the number of breaks. The names are sorted.
    pub fn flapping_nodes(&self) -> Vec<(String, u32)> {
        let up = self.peers.values().filter(|peer| peer.reported == Some(NodeState::Up));
        let skipped = up.filter(|peer| peer.history.is_skipped_by_writers());
        let mut nodes: Vec<_> =
            skipped.map(|peer| (peer.id.name.clone(), peer.history.breaks())).collect();
        nodes.sort();
        nodes
    }

    /// Returns the names of the nodes to remove from the membership list. These are the nodes that
    /// went down or left at least `forget_after` milliseconds ago. Of the nodes that left more
    /// recently, all but the latest [`MAX_LEFT_LISTED`] are removed too.
    pub(crate) fn due_to_forget(&self, forget_after: u64, now: Millis) -> Vec<String> {
        let is_gone = |peer: &&Peer| {
            matches!(peer.reported, Some(NodeState::Down | NodeState::Left))
                && !peer.state.is_linked()
        };
        let mut gone: Vec<&Peer> = self.peers.values().filter(is_gone).collect();
        gone.sort_by(|a, b| (a.since, &a.id).cmp(&(b.since, &b.id)));
        let mut left = gone.iter().filter(|peer| peer.has_left).count();
        gone.retain(|peer| {
            let is_surplus = peer.has_left && left > MAX_LEFT_LISTED;
            left -= usize::from(is_surplus);
            is_surplus || now.since(peer.since) >= forget_after
        });
        gone.into_iter().map(|peer| peer.id.name.clone()).collect()
    }
}

/// Up to this many bytes of ops that were queued for an unresponsive peer ([`SkippedBacklog`])
/// never close a link, because setting up a new link would take as long as sending those bytes.
const HARMLESS_BACKLOG: u64 = 128 * 1024;

/// The measurements of one link. All times are in milliseconds. The default value shows no fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LinkSample {
    /// The age of the unanswered probe (an urgent ping), or 0. The age is measured only up to the
    /// driver's last read of the link, so that the peer is not blamed for a pause of this process.
    pub probe_age: u64,
    /// The time for which the checks of the data connection, which carries the ops, have failed in
    /// either direction. Time in which either node [was busy](LinkSample::is_busy) does not count.
    /// Of each period in which the peer sends nothing on any connection, only the first
    /// [`LivenessTimeouts::probe_timeout`] counts.
    pub data_stalled_for: u64,
    /// Twice the shortest round trip of the link. It is added to the timeouts of probes, so that a
    /// distant peer does not count as unresponsive.
    pub round_trip_allowance: u64,
    /// Number of times that the queue of ops for the peer has overflowed.
    pub queue_overflows: u64,
    /// The bytes of ops that are queued for the peer. If writers waited for the peer again, their
    /// ops would queue behind these. The driver measures this only while the peer is unresponsive.
    pub skipped_bytes: u64,
    /// Bytes that were written to the data connection since the link came up.
    pub data_bytes_sent: u64,
    /// Time since bytes last arrived on any connection of the link.
    pub silent_for: u64,
    /// Age of the oldest heartbeat (a regular ping) that this node has sent since bytes last
    /// arrived from the peer, or 0.
    pub heartbeat_age: u64,
    /// Time since bytes last arrived on the data connection.
    pub data_silent_for: u64,
    /// Age of the oldest ping on the data connection whose own reply has not arrived, or 0.
    pub data_ping_age: u64,
    /// Time for which the data connection has had bytes to send, and could write none.
    pub data_blocked_for: u64,
    /// True if one of the two nodes has recently said that it is busy with a long piece of work,
    /// which delays its replies. A stalled data connection then does not close the link.
    pub is_busy: bool,
}

impl LinkSample {
    fn is_probe_overdue(&self, timeouts: &LivenessTimeouts) -> bool {
        self.probe_age >= millis(timeouts.probe_timeout()) + self.round_trip_allowance
            || self.data_stalled_for
                >= millis(timeouts.data_probe_timeout()) + self.round_trip_allowance
    }

    pub(crate) fn failure(&self, timeouts: &LivenessTimeouts) -> Option<LinkFailure> {
        let node_timeout = millis(timeouts.node_timeout);
        // Silence alone is not enough, so a heartbeat must be unanswered too. In a large idle
        // cluster, peers get their heartbeats in turn, and a healthy link can be silent for long.
        if self.silent_for >= node_timeout
            && self.heartbeat_age >= millis(timeouts.heartbeat_timeout())
        {
            return Some(LinkFailure::TimedOut { millis: self.silent_for });
        }
        if self.is_busy {
            return None;
        }
        let data_timeout = millis(DATA_CONNECTION_TIMEOUT);
        if self.data_silent_for >= data_timeout + node_timeout && self.data_ping_age >= data_timeout
        {
            return Some(LinkFailure::DataConnectionTimeout);
        }
        (self.data_blocked_for >= data_timeout).then_some(LinkFailure::DataConnectionBlocked)
    }
}

/// The ops that were queued for a peer when it stopped being unresponsive.
///
/// Suppose that node A writes 15 MB while node B is suspended. When B wakes, A's writers wait for B
/// again, and their ops queue behind the 15 MB. On a link of 20 Mbit/s, sending the backlog takes 6
/// s. So A watches the backlog for [`BACKLOG_TRIAL`], and closes the link if the rest would take
/// longer than that trial. On the next link a sync brings the backlog, and no writer waits for a
/// sync.
#[derive(Clone, Copy, Debug)]
struct SkippedBacklog {
    bytes: u64,
    /// [`LinkSample::data_bytes_sent`] when the peer replied again.
    sent_before: u64,
    trial_ends: Millis,
}

impl SkippedBacklog {
    fn new(sample: &LinkSample, now: Millis) -> SkippedBacklog {
        SkippedBacklog {
            bytes: sample.skipped_bytes,
            sent_before: sample.data_bytes_sent,
            trial_ends: now.plus(BACKLOG_TRIAL),
        }
    }

    fn is_trial_over(&self, now: Millis) -> bool {
        now >= self.trial_ends
    }

    /// Returns true if more of the backlog is left than the link has carried since the peer replied
    /// again. A small rest never counts as too long.
    fn is_too_long(&self, sample: &LinkSample) -> bool {
        let sent = sample.data_bytes_sent.saturating_sub(self.sent_before);
        self.bytes.saturating_sub(sent) > sent.max(HARMLESS_BACKLOG)
    }
}

/// The reason why the driver must close a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkFailure {
    /// Nothing has arrived for the node timeout, although a heartbeat was sent.
    TimedOut {
        /// Time since bytes last arrived.
        millis: u64,
    },
    /// The peer replies on another connection of the link, but nothing arrives on the data
    /// connection, which carries the ops.
    DataConnectionTimeout,
    /// The peer does not read the data connection.
    DataConnectionBlocked,
    /// The peer replies again, but ops for it were dropped while it was unresponsive.
    QueueOverflowed,
    /// The peer replies again, but writers would wait too long behind the ops that it has missed.
    BacklogTooLong,
}

impl fmt::Display for LinkFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LinkFailure::TimedOut { millis } => write!(f, "no reply for {millis} ms"),
            LinkFailure::DataConnectionTimeout => {
                f.write_str("nothing readable arrives on the replication connection")
            }
            LinkFailure::DataConnectionBlocked => {
                f.write_str("the replication connection accepts no data")
            }
            LinkFailure::QueueOverflowed => {
                f.write_str("the send queue overflowed while the peer was unresponsive")
            }
            LinkFailure::BacklogTooLong => {
                f.write_str("too many writes were queued while the peer was unresponsive")
            }
        }
    }
}

/// The times of *flap damping*, in milliseconds. If the links to a peer keep breaking, writers do
/// not wait for that peer until a *penalty* time has passed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FlapDamping {
    /// The shortest pause between two dials. The first penalty is 20 times as long.
    pub(crate) redial: u64,
    /// The longest time for which writers skip a peer whose links keep breaking. A link that lasts
    /// this long resets the count of breaks.
    pub(crate) stable_after: u64,
}

impl FlapDamping {
    /// Returns for how long writers do not wait for a peer whose links have broken `breaks` times:
    /// by default 2 s after the second break, then 4 s, 8 s, and so on up to a minute.
    fn penalty(self, breaks: u32) -> u64 {
        let doublings = breaks.saturating_sub(2).min(16);
        ((20 * self.redial) << doublings).min(self.stable_after)
    }
}

/// The breaks of the links to one process. A restarted node begins with an empty history, because
/// its old links may have ended with a crash.
#[derive(Default, Debug)]
struct LinkHistory {
    linked_at: Millis,
    /// The time at which the last link ended. `None` while a link is up, and before the first one.
    lost_at: Option<Millis>,
    /// Number of links that broke and were followed by another.
    breaks: u32,
    /// Set while the peer is *flapping*, which means that its links have broken repeatedly. This is
    /// the earliest time at which the peer may count as reliable again.
    penalty_end: Option<Millis>,
    /// True if the peer was `Unresponsive` when its last link ended.
    was_unresponsive: bool,
}

impl LinkHistory {
    fn link_up(&mut self, damping: FlapDamping, now: Millis) {
        // A link that is replaced by a new link at once does not count as broken.
        let broke = self.lost_at.take().is_some_and(|lost| 2 * now.since(lost) >= damping.redial);
        self.linked_at = now;
        self.breaks = self.breaks.saturating_add(u32::from(broke));
        // A single break is tolerated, because most links work once they are up again.
        if broke && self.breaks >= 2 {
            self.penalty_end = Some(now.plus(damping.penalty(self.breaks)));
        }
    }

    fn link_down(&mut self, damping: FlapDamping, was_unresponsive: bool, now: Millis) {
        self.was_unresponsive = was_unresponsive;
        self.lost_at = Some(now);
        if now.since(self.linked_at) >= damping.stable_after {
            self.reset_breaks();
        }
    }

    fn reset_breaks(&mut self) {
        self.breaks = 0;
    }

    fn end_penalty(&mut self) {
        self.penalty_end = None;
    }

    fn penalty_end(&self) -> Option<Millis> {
        self.penalty_end
    }

    fn breaks(&self) -> u32 {
        self.breaks
    }

    fn is_flapping(&self) -> bool {
        self.penalty_end.is_some()
    }

    fn is_skipped_by_writers(&self) -> bool {
        self.is_flapping() && !self.was_unresponsive
    }
}

#[cfg(test)]
mod tests;
