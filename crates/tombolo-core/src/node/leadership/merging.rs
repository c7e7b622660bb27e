//! Keeps a peer out of the choice of a table's leader until the peer has nearly caught up
//! (rule "Choosing a leader").
//!
//! A *side* is a group of nodes that have elected a leader together, for example while a network
//! partition separated them from the other nodes.
//!
//! A leader executes nothing until it has the writes of all nodes that follow it. Suppose that node
//! A was cut off while B and C took a gigabyte of writes. A has the lowest name, so it leads any
//! group that it is part of. If A joined the election as soon as its links were back, B and C would
//! take no write until the gigabyte had reached A.
//!
//! Every new peer therefore begins as a *merging peer*. The two nodes exchange ops and syncs, but
//! no routes, so each side keeps the leader that it had. A node sends [`AtomicMessage::CaughtUp`]
//! when it has completed a sync with the peer, and the other nodes of its side have reported the
//! same writes. Once both nodes have sent that message, each is a *merged peer* of the other, and
//! they elect one leader. The syncs of that election only carry the last few writes.
//!
//! Until then, a side goes on executing requests, with two exceptions. In both, the side would only
//! add a second leader, and serve data that it knows to be outdated:
//!
//! - **A side that is merely behind waits.** Such a side has no write that the peer lacks, like A
//!   in the example, unless a client wrote to A. If the side that is behind has more nodes than the
//!   other side, it waits for half a second at most, which is enough for a small merge.
//! - **A copy that was not open when the link came up waits,** because it has never had a leader.
//!
//! Both waits end once the node has merged with any side that executes requests. The node may even
//! lead that side, so a slow merge with a third node must not stop the node.
//!
//! If a node waits for the merge while the peer goes on executing, the node *defers* to the peer,
//! and says so with [`AtomicMessage::Defer`]. The peer then need not wait, and may count the node
//! for its majority.
//!
//! Invariant: a leader never waits for the transfer to a node that is merely behind it.

use super::election::Election;
use crate::causality::VersionVector;
use crate::id::Incarnation;
use crate::message::AtomicMessage;
use crate::node::anti_entropy::TableReplication;
use crate::store::Store;
use crate::sync::SyncStage;
use crate::table::Table;
use crate::time::Millis;
use crate::timeouts::LARGER_SIDE_WAIT;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// The messages that a step produces, each with its receiver.
pub(crate) type Outbox = Vec<(Incarnation, AtomicMessage)>;

/// For each peer of one table, whether the peer and this node have caught up with each other. Until
/// then the peer is *merging*. Afterwards it is *merged*, and the two elect a common leader.
///
/// Invariant: no peer is in both `merging` and `merged`.
#[derive(Default, Debug)]
pub(crate) struct PeerMerges {
    merging: BTreeMap<Incarnation, MergingPeer>,
    merged: BTreeSet<Incarnation>,
    /// The peers that have sent `CaughtUp`. The message can arrive before this node replicates the
    /// table with the peer, for example while the merge is still blocked here.
    caught_up: BTreeSet<Incarnation>,
    /// The peers that *defer* to this node: they execute no requests until their merge with this
    /// node has ended.
    deferring: BTreeSet<Incarnation>,
    /// True once this node has caught up with a peer whose replica opened before its own. This node
    /// then belongs to that peer's side, and need not wait for its merges with other peers.
    has_joined_side: bool,
    /// True if the table has had a write.
    ///
    /// A node whose replica has just opened normally does not wait for peers that have said that
    /// they wait themselves (`deferring`). But an empty table merges in no time, so there the node
    /// waits for them too. The first write then goes to the leader that all nodes will keep.
    has_writes: bool,
}

#[derive(Debug)]
struct MergingPeer {
    stage: MergeStage,
    role: MergeRole,
    /// The time at which this node stops waiting for the merge with the peer. It is set once this
    /// node's side has more nodes than the other sides, because the larger side waits only briefly.
    wait_ends: Option<Millis>,
    /// True if this node has last told the peer that it *defers*: it executes no requests until
    /// their merge has ended.
    is_deferred_to: bool,
    /// This node's `seen` after its latest merge with a third side, if such a merge has ended since
    /// this node met the peer.
    ///
    /// For example, A is merging with B, and meanwhile completes a merge with C. B may have sent
    /// `CaughtUp` before A had C's writes. So A also waits until B has reported these writes.
    writes_of_third_side: Option<VersionVector>,
}

/// The progress of this node's side in getting the writes of a merging peer.
#[derive(PartialEq, Debug)]
enum MergeStage {
    /// The first sync with the peer is not complete.
    Syncing,
    /// This node has these writes of the peer. Other nodes of its side may still lack them.
    Spreading(VersionVector),
    /// This node has sent `CaughtUp`.
    CaughtUp,
}

/// How this node's replica compared with a peer's when the two began to merge. The role decides
/// whether this node keeps executing requests during the merge, or waits for its end.
#[derive(PartialEq, Debug)]
enum MergeRole {
    /// This copy was not open.
    Closed,
    /// This copy was not open, and the peer's copy opened first. This node waits for the merge,
    /// while the peer may go on executing requests. Two nodes never both have this role, so they
    /// never leave the requests to each other.
    OpenedLater,
    /// This copy was open, and the peer has not yet said which writes it has.
    Unresolved,
    /// This copy was open, and had no write that the peer lacked. The field has the peer's writes
    /// that this copy lacked.
    Behind(VersionVector),
    /// This copy was open, and had writes that the peer lacked, or that another merging peer had
    /// lacked before. Its side keeps serving with its own leader.
    Ahead,
    /// This copy was open, and may be behind the peer's. Its side keeps executing requests anyway,
    /// because it has waited long enough, or has merged with a third side meanwhile.
    Independent,
}

impl MergeRole {
    fn was_closed(&self) -> bool {
        matches!(self, MergeRole::Closed | MergeRole::OpenedLater)
    }
}

impl PeerMerges {
    /// The peers that take part in the choice of this node's leader.
    pub(crate) fn merged(&self) -> &BTreeSet<Incarnation> {
        &self.merged
    }

    /// The peers that replicate the table, but do not take part in the choice of the leader yet.
    pub(crate) fn merging(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.merging.keys().copied()
    }

    /// Returns true if this node must wait until it and `peer` have caught up with each other.
    /// Meanwhile this node must not grant its leader lease, or execute requests if it leads.
    pub(crate) fn is_awaited(&self, peer: Incarnation, election: &Election) -> bool {
        match self.merging.get(&peer).map(|it| &it.role) {
            Some(MergeRole::Closed | MergeRole::OpenedLater) => {
                let may_pass = self.has_writes && self.deferring.contains(&peer);
                !self.has_joined_side && !may_pass
            }
            // Only a leader waits here. A follower may be linked with only a part of its side, so
            // the leader decides for the entire side.
            Some(MergeRole::Unresolved | MergeRole::Behind(_)) => {
                election.leads() && self.is_other_side(peer, election)
            }
            Some(MergeRole::Ahead | MergeRole::Independent) | None => false,
        }
    }

    /// Returns true if `peer` is on another side of a partition: the two nodes have not caught up
    /// with each other yet, and each may have executed requests without the other.
    pub(crate) fn is_other_side(&self, peer: Incarnation, election: &Election) -> bool {
        self.merging.get(&peer).is_some_and(|it| !it.role.was_closed() || self.has_joined_side)
            && election.is_ready(peer)
            && !self.deferring.contains(&peer)
    }

    /// The peers to which this node defers: they keep executing requests while this node waits for
    /// its merge with them.
    pub(crate) fn deferred_to(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.merging.iter().filter(|(_, it)| it.is_deferred_to).map(|(peer, _)| *peer)
    }

    /// Returns true if `peer` is still catching up with this node, and has said that it executes no
    /// requests until then.
    pub(crate) fn is_deferred_to_by(&self, peer: Incarnation) -> bool {
        self.merging.contains_key(&peer) && self.deferring.contains(&peer)
    }

    /// Returns true if this node has never had a leader, and waits for its merge with `peer`.
    pub(crate) fn awaits_first_merge(&self, peer: Incarnation) -> bool {
        !self.has_joined_side && self.was_met_while_closed(peer)
    }

    /// Returns true if `peer` is merging, and this node's copy was not open when the two met.
    pub(crate) fn was_met_while_closed(&self, peer: Incarnation) -> bool {
        self.merging.get(&peer).is_some_and(|it| it.role.was_closed())
    }

    /// Forgets a peer that no longer replicates the table with this node.
    pub(crate) fn forget(&mut self, peer: Incarnation) {
        self.merging.remove(&peer);
        self.merged.remove(&peer);
        self.caught_up.remove(&peer);
        self.deferring.remove(&peer);
    }

    /// Registers a new `peer` as merging, so that it stays out of the election until both nodes
    /// have caught up. Does nothing for a known peer. `was_open` is true if this node's copy was
    /// open when the two nodes began to replicate the table.
    pub(crate) fn meet(&mut self, peer: Incarnation, was_open: bool) {
        if self.merged.contains(&peer) || self.merging.contains_key(&peer) {
            return;
        }
        // The links to another side come up one by one. Suppose that this node has found that B
        // lacks some of its writes, and links with C afterwards. C may have got those writes from B
        // by then. This node must still count as ahead of C, or it would stop executing requests.
        let role = match was_open {
            true if self.merging.values().any(|it| it.role == MergeRole::Ahead) => MergeRole::Ahead,
            true => MergeRole::Unresolved,
            false => MergeRole::Closed,
        };
        let stage = MergeStage::Syncing;
        let met = MergingPeer {
            stage,
            role,
            wait_ends: None,
            is_deferred_to: false,
            writes_of_third_side: None,
        };
        self.merging.insert(peer, met);
    }

    /// Counts a peer in another site of a zonal table as merged. The two never share a leader, so
    /// they have nothing to wait for.
    pub(crate) fn meet_remote(&mut self, peer: Incarnation, outbox: &mut Outbox) {
        self.merging.remove(&peer);
        if self.merged.insert(peer) {
            // Send `CaughtUp` anyway. If the table is altered back to `ordered` before the peer
            // learns that it was zonal, the peer would otherwise wait for that message.
            outbox.push((peer, AtomicMessage::CaughtUp { wants_reply: false }));
        }
    }

    /// Records whether `peer` defers to this node, which means that the peer executes no request
    /// before the merge has ended.
    pub(crate) fn on_defer(&mut self, peer: Incarnation, defers: bool) {
        if defers {
            self.deferring.insert(peer);
        } else {
            self.deferring.remove(&peer);
        }
    }

    /// Records that the side of `peer` has this node's writes. Returns true if this node has caught
    /// up too, and has said so before.
    pub(crate) fn on_caught_up(&mut self, peer: Incarnation) -> bool {
        self.caught_up.insert(peer);
        self.merged.contains(&peer)
            || self.merging.get(&peer).is_some_and(|it| it.stage == MergeStage::CaughtUp)
    }

    /// Advances the merge with each peer that has not caught up yet, as far as the completed syncs,
    /// the reports and the peer's messages allow. The messages to send go into `outbox`.
    pub(crate) fn advance<S: Store>(&mut self, node: &MergingNode<'_, S>, outbox: &mut Outbox) {
        self.has_writes = self.has_writes || !node.table.seen().is_empty();
        for peer in self.merging().collect::<Vec<_>>() {
            let it = self.merging.get_mut(&peer).expect("the peer is merging");
            if it.advance_stage(peer, node) {
                // Ask for a reply if this node lacks the peer's `CaughtUp`. The peer may have sent
                // it earlier, and this node forgets the message when it blocks a merge.
                let wants_reply = !self.caught_up.contains(&peer);
                outbox.push((peer, AtomicMessage::CaughtUp { wants_reply }));
            }
            if it.stage == MergeStage::CaughtUp && self.caught_up.contains(&peer) {
                self.end_merge(peer, node);
            }
        }
        let others = self.merging().filter(|it| self.is_other_side(*it, node.election)).count();
        let is_larger = (1..=node.side.len()).contains(&others);
        for (&peer, it) in &mut self.merging {
            it.advance_role(peer, node, is_larger);
            let may_serve = node.election.is_ready(peer) && !self.deferring.contains(&peer);
            let defers = match &it.role {
                MergeRole::OpenedLater => !self.has_joined_side,
                // Leave the requests to the peer only if this side really lacks writes. If neither
                // side lacks anything, both wait, and the merge takes no time.
                MergeRole::Behind(missed) if it.wait_ends.is_none() => {
                    may_serve && !missed.is_empty() && !node.election.is_served()
                }
                _ => false,
            };
            if core::mem::replace(&mut it.is_deferred_to, defers) != defers {
                outbox.push((peer, AtomicMessage::Defer { defers }));
            }
        }
    }

    /// Turns `peer` into a merged peer, because both nodes have caught up.
    fn end_merge<S: Store>(&mut self, peer: Incarnation, node: &MergingNode<'_, S>) {
        let ended = self.merging.remove(&peer).expect("the peer is merging");
        debug_assert!(!self.merged.contains(&peer), "no peer is both merging and merged");
        self.merged.insert(peer);
        self.has_joined_side |= ended.role == MergeRole::OpenedLater;
        if !ended.role.was_closed() && node.election.is_ready(peer) {
            for other in self.merging.values_mut() {
                other.writes_of_third_side = Some(node.table.seen());
            }
        }
    }
}

impl MergingPeer {
    /// Advances the stage of the merge with `peer`. Returns true if `CaughtUp` must be sent now.
    fn advance_stage<S: Store>(&mut self, peer: Incarnation, node: &MergingNode<'_, S>) -> bool {
        let MergingNode { table, replicated, .. } = node;
        if self.stage == MergeStage::Syncing
            && replicated.is_synced_with(peer)
            && table.is_current(peer)
        {
            let here = |(origin, seq): (_, u64)| (origin, seq.min(table.seen_of(origin)));
            self.stage = MergeStage::Spreading(node.reported(peer).iter().map(here).collect());
        }
        let MergeStage::Spreading(writes) = &self.stage else { return false };
        let third = self.writes_of_third_side.as_ref();
        let has_caught_up =
            node.has_spread(writes) && third.is_none_or(|it| node.reported(peer).includes(it));
        if has_caught_up {
            self.stage = MergeStage::CaughtUp;
        }
        has_caught_up
    }

    /// Updates the [`MergeRole`], which decides whether this node stops executing requests until
    /// its merge with `peer` has ended. `is_larger` is true if this node's side has more nodes than
    /// the other sides together. Such a side waits for [`LARGER_SIDE_WAIT`] at most.
    fn advance_role<S: Store>(
        &mut self,
        peer: Incarnation,
        node: &MergingNode<'_, S>,
        is_larger: bool,
    ) {
        let table = node.table;
        let is_ahead = || !node.reported(peer).includes(&table.seen());
        // The first message of a sync response is also a report of the peer's writes.
        let has_reported = node.replicated.is_synced_with(peer)
            || node.replicated.has_cancelled(peer)
            || !matches!(table.sync_stage(peer), SyncStage::Requested | SyncStage::Closed);
        if is_larger {
            self.wait_ends.get_or_insert(node.now.plus(LARGER_SIDE_WAIT));
        }
        let has_waited = self.wait_ends.is_some_and(|end| node.now >= end);
        self.role = match &self.role {
            MergeRole::Closed if !node.is_open && node.election.is_ready(peer) => {
                MergeRole::OpenedLater
            }
            MergeRole::Unresolved | MergeRole::Behind(_) if has_waited => MergeRole::Independent,
            MergeRole::Unresolved if has_reported && is_ahead() => MergeRole::Ahead,
            MergeRole::Unresolved if has_reported => {
                MergeRole::Behind(node.reported(peer).beyond(&table.seen()))
            }
            // This node was behind, and has meanwhile completed a merge with another node. That
            // merge has brought the missed writes, or writes that this peer lacks. So this node no
            // longer waits for the peer.
            MergeRole::Behind(missed)
                if self.writes_of_third_side.is_some()
                    && (table.origins().covers_all(missed) || is_ahead()) =>
            {
                MergeRole::Independent
            }
            _ => return,
        };
    }
}

/// The state of this node that its merges depend on.
pub(crate) struct MergingNode<'a, S> {
    pub(crate) now: Millis,
    pub(crate) table: &'a Table<S>,
    /// True if this node's copy of the table is open.
    pub(crate) is_open: bool,
    /// This node's side: the peers that have caught up with it, and elect a leader with it.
    pub(crate) side: &'a BTreeSet<Incarnation>,
    pub(crate) replicated: &'a TableReplication,
    pub(crate) election: &'a Election,
}

impl<S: Store> MergingNode<'_, S> {
    /// The writes that `node` has reported.
    fn reported(&self, node: Incarnation) -> VersionVector {
        self.table.reported(node).map(|(seen, _)| seen).unwrap_or_default()
    }

    /// Returns true if `writes` have spread through this node's side: its leader, and each peer of
    /// the side whose replica is open, has reported them.
    ///
    /// The sides should elect a common leader only after that. A leader that lacked the writes
    /// would have to stop executing in order to fetch them. A follower needs the writes too,
    /// because it passes a reply to its client only when it has all earlier writes of the leader
    /// that replied.
    fn has_spread(&self, writes: &VersionVector) -> bool {
        let leader = self.election.following().route.as_ref().map(|route| route.path[0]);
        let open = self.side.iter().copied().filter(|peer| self.election.is_ready(*peer));
        let mut nodes = open.chain(leader).filter(|node| *node != self.table.me());
        nodes.all(|node| self.reported(node).includes(writes))
    }
}
