//! Keeps a peer out of the choice of a table's leader until the peer has nearly caught up
//! (rule 12, "Merging peers").
//!
//! A leader executes nothing until it has the writes of all nodes that follow it. Suppose that node
//! A was cut off while B and C took a gigabyte of writes. A has the lowest name, so it leads any
//! group that it is part of. If A joined the election as soon as its links were back, B and C
//! would take no write until the gigabyte had reached A.
//!
//! Every new peer therefore begins as a *merging peer*. The two nodes exchange ops and syncs, but no
//! routes, so each side keeps the leader that it had. A node sends [`AtomicMessage::CaughtUp`] when
//! it has completed a sync with the peer, and the other nodes of its side have reported the same
//! writes. Once both nodes have sent that message, each is a *merged peer* of the other, and they
//! elect one leader. The syncs of that election only carry the last few writes.
//!
//! Until then, a side goes on executing requests, with two exceptions. In both, the side would
//! only add a second leader, and serve data that it knows to be outdated:
//!
//! - **A side that is merely behind waits.** That is a side which has no write that the peer lacks,
//!   and is not larger than the peer's side. In the example, A waits unless a client wrote to A.
//! - **A copy that was not open when the link came up waits,** because it has never had a leader.
//!   It does not wait for a peer that has sent [`AtomicMessage::Defer`], the promise to wait in its
//!   turn. A node defers only while its copy is closed and the peer's copy is open, so two nodes
//!   never defer to each other.
//!
//! Both waits end when the first of the awaited peers has merged. The node then belongs to that
//! peer's side, and may even lead it, so a slow merge with a third node must not stop the node.
//!
//! Invariant: a leader never waits for the transfer to or from a node that is merely behind it.

use super::leadership::Leadership;
use super::replication::Replicated;
use crate::clock::VersionVector;
use crate::id::Incarnation;
use crate::message::AtomicMessage;
use crate::store::Store;
use crate::sync::Checkpoint;
use crate::table::Table;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// The messages that a step produces, each with its receiver.
pub(super) type Outbox = Vec<(Incarnation, AtomicMessage)>;

/// The progress of each peer of one table towards a common leader.
///
/// Invariant: no peer is in both `merging` and `merged`.
#[derive(Default, Debug)]
pub(super) struct PeerMerges {
    merging: BTreeMap<Incarnation, MergingPeer>,
    merged: BTreeSet<Incarnation>,
    /// The peers that have sent `CaughtUp`. The message can arrive before this node replicates the
    /// table with the peer, for example while the merge is still blocked here.
    caught_up: BTreeSet<Incarnation>,
    /// The peers that have sent `Defer`.
    deferring: BTreeSet<Incarnation>,
    /// True once this node has merged with a peer that it had deferred to.
    has_joined_side: bool,
}

#[derive(Debug)]
struct MergingPeer {
    stage: MergeStage,
    role: MergeRole,
}

/// How far this node's side has got with the writes of a merging peer.
#[derive(PartialEq, Debug)]
enum MergeStage {
    /// The first sync with the peer is not complete.
    Syncing,
    /// This node has these writes of the peer. Other nodes of its side may still lack them.
    Spreading(VersionVector),
    /// This node has sent `CaughtUp`.
    CaughtUp,
}

/// What this node was when it met a merging peer. That decides whether it waits for the merge.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum MergeRole {
    /// This copy was not open.
    Closed,
    /// This copy was not open, and this node has sent `Defer`.
    Deferred,
    /// This copy was open, and the peer has not yet said which writes it has.
    Undecided,
    /// This copy was open, and had no write that the peer lacked.
    Behind,
    /// This copy was open, and its side goes on with its own leader.
    Independent,
}

impl PeerMerges {
    /// The peers that take part in the choice of this node's leader.
    pub(super) fn merged(&self) -> &BTreeSet<Incarnation> {
        &self.merged
    }

    /// The peers that replicate the table, but do not take part in the choice of the leader yet.
    pub(super) fn merging(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.merging.keys().copied()
    }

    /// Returns the merging peers that keep this node from granting its lease, or from executing
    /// requests if it leads.
    pub(super) fn awaited(&self, leadership: &Leadership) -> Vec<Incarnation> {
        let is_awaited = |peer: &Incarnation| match self.merging[peer].role {
            MergeRole::Closed | MergeRole::Deferred => {
                !self.has_joined_side && !self.deferring.contains(peer)
            }
            // A follower may see only a part of its side, so the leader decides for all.
            MergeRole::Undecided | MergeRole::Behind => {
                leadership.leads() && self.is_other_side(*peer, leadership)
            }
            MergeRole::Independent => false,
        };
        self.merging().filter(is_awaited).collect()
    }

    /// Returns true if `peer` is merging, and both copies were open when the nodes met. Each node
    /// may then execute requests without the other.
    pub(super) fn is_other_side(&self, peer: Incarnation, leadership: &Leadership) -> bool {
        let was_open =
            |it: &MergingPeer| !matches!(it.role, MergeRole::Closed | MergeRole::Deferred);
        self.merging.get(&peer).is_some_and(was_open)
            && leadership.is_ready(peer)
            && !self.deferring.contains(&peer)
    }

    /// Returns true if this node has deferred to `peer`, and their merge has not ended.
    pub(super) fn defers_to(&self, peer: Incarnation) -> bool {
        self.merging.get(&peer).is_some_and(|it| it.role == MergeRole::Deferred)
    }

    /// Forgets a peer that no longer replicates the table with this node.
    pub(super) fn forget(&mut self, peer: Incarnation) {
        self.merging.remove(&peer);
        self.merged.remove(&peer);
        self.caught_up.remove(&peer);
        self.deferring.remove(&peer);
    }

    /// Makes `peer` a merging peer, unless it is known already. `was_open` is true if this node's
    /// copy was open when the two nodes began to replicate the table.
    pub(super) fn meet(&mut self, peer: Incarnation, was_open: bool) {
        if !self.merged.contains(&peer) {
            let role = if was_open { MergeRole::Undecided } else { MergeRole::Closed };
            self.merging.entry(peer).or_insert(MergingPeer { stage: MergeStage::Syncing, role });
        }
    }

    /// Counts a peer in another site of a zonal table as merged. The two never share a leader, so
    /// they have nothing to wait for.
    pub(super) fn meet_remote(&mut self, peer: Incarnation, outbox: &mut Outbox) {
        self.merging.remove(&peer);
        if self.merged.insert(peer) {
            // The table may be altered to `ordered` before the peer learns that it was zonal.
            outbox.push((peer, AtomicMessage::CaughtUp { wants_reply: false }));
        }
    }

    /// Notes the peer's promise to execute no request before the merge has ended.
    pub(super) fn on_defer(&mut self, peer: Incarnation) {
        self.deferring.insert(peer);
    }

    /// Notes that the side of `peer` has this node's writes. Returns true if this node has caught
    /// up too, and has said so before.
    pub(super) fn on_caught_up(&mut self, peer: Incarnation) -> bool {
        self.caught_up.insert(peer);
        self.merged.contains(&peer)
            || self.merging.get(&peer).is_some_and(|it| it.stage == MergeStage::CaughtUp)
    }

    /// Moves each merging peer on as far as the syncs, the reports and its messages allow.
    /// `is_open` is true if this node's copy is open. `side` has the merged peers of this site.
    pub(super) fn advance<S: Store>(
        &mut self,
        table: &Table<S>,
        is_open: bool,
        side: &BTreeSet<Incarnation>,
        replicated: &Replicated,
        leadership: &Leadership,
        outbox: &mut Outbox,
    ) {
        let other_side = self.merging().filter(|it| self.is_other_side(*it, leadership)).count();
        let is_larger = side.len() + 1 > other_side && other_side > 0;
        for (&peer, MergingPeer { stage, role }) in &mut self.merging {
            let is_synced = replicated.is_synced_with(peer);
            let checkpoint = table.checkpoint(peer);
            // The first message of a sync response is also a report of the peer's writes.
            let has_reported =
                is_synced || !matches!(checkpoint, Checkpoint::Asked | Checkpoint::Closed);
            let reported = || table.reported(peer).map(|(seen, _)| seen).unwrap_or_default();
            *role = match *role {
                MergeRole::Closed if !is_open && leadership.is_ready(peer) => {
                    outbox.push((peer, AtomicMessage::Defer));
                    MergeRole::Deferred
                }
                MergeRole::Undecided | MergeRole::Behind if is_larger => MergeRole::Independent,
                MergeRole::Undecided if has_reported => match reported().includes(&table.seen()) {
                    true => MergeRole::Behind,
                    false => MergeRole::Independent,
                },
                unchanged => unchanged,
            };
            if *stage == MergeStage::Syncing && is_synced && table.is_current(peer) {
                let reported = reported();
                let here = |(origin, seq): (_, u64)| (origin, seq.min(table.seen_of(origin)));
                *stage = MergeStage::Spreading(reported.iter().map(here).collect());
            }
            if let MergeStage::Spreading(writes) = stage
                && has_spread(writes, table, side, leadership)
            {
                *stage = MergeStage::CaughtUp;
                // An earlier `CaughtUp` of the peer is lost if a blocked merge has come between.
                let wants_reply = !self.caught_up.contains(&peer);
                outbox.push((peer, AtomicMessage::CaughtUp { wants_reply }));
            }
        }
        self.end_merges(leadership);
    }

    /// Turns the peers into merged ones with which both nodes have caught up.
    fn end_merges(&mut self, leadership: &Leadership) {
        let has_ended = |peer: &Incarnation| {
            self.merging[peer].stage == MergeStage::CaughtUp && self.caught_up.contains(peer)
        };
        for peer in self.merging().filter(has_ended).collect::<Vec<_>>() {
            self.has_joined_side |= self.defers_to(peer);
            if self.is_other_side(peer, leadership) {
                for other in self.merging.values_mut() {
                    if matches!(other.role, MergeRole::Undecided | MergeRole::Behind) {
                        other.role = MergeRole::Independent;
                    }
                }
            }
            self.merging.remove(&peer);
            self.merged.insert(peer);
        }
    }
}

/// Returns true if this node's leader, and each peer of its `side` with an open copy, has reported
/// `writes`.
///
/// The leader would stop to fetch them otherwise. A follower needs them too, because it hands a
/// reply to its client only when it has all earlier writes of the leader that replied.
fn has_spread<S: Store>(
    writes: &VersionVector,
    table: &Table<S>,
    side: &BTreeSet<Incarnation>,
    leadership: &Leadership,
) -> bool {
    let leader = leadership.following().route.as_ref().map(|route| route.path[0]);
    let open = side.iter().copied().filter(|peer| leadership.is_ready(*peer));
    let mut nodes = open.chain(leader).filter(|node| *node != table.me());
    nodes.all(|node| table.reported(node).unwrap_or_default().0.includes(writes))
}
