//! Islands that are kept apart.
//!
//! A table may be declared so that two islands which both wrote it do not merge automatically: an
//! operator wants to look first (`merge=manual`), neither side is to change (`ignore`), or one
//! island is to take over the other's content (`larger_side_wins`). Then a peer is *held*: neither
//! its ops nor its syncs are taken in. A peer is also held while either node lacks the memory to
//! merge.
//!
//! A link does not reveal if two replicas belong to two islands: the link may have been down
//! briefly while a third node connected both. The writes do reveal it: if the writes that each had
//! when they met reach the other without this link, both are in one island.

mod adoption;

use super::anti_entropy::Replication;
use super::catalog::TableHost;
use super::context::Context;
use super::event::{BlockedMergeView, Effect, MemoryShortfall, Notice};
use crate::causality::VersionVector;
use crate::config::Policy;
use crate::error::AdminError;
use crate::id::{Incarnation, TableId};
use crate::message::{Message, SyncBody};
use crate::sync::{Preview, SyncGoal};
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;

/// Maximum number of differing keys for which the preview of a join is repeated.
const MAX_KEYS_FOR_REPEATED_PREVIEW: u64 = 10_000;

/// An island: the number of its nodes, and their lowest name.
type SideSize = (u32, String);

/// The linked peers whose tables are held apart. A held peer does not replicate the table.
#[derive(Default, Debug)]
pub(super) struct BlockedMerges {
    blocked: BTreeMap<(TableId, Incarnation), BlockedPeer>,
    /// The [adopted](adoption) writes of each table, until every linked peer has them.
    adopted: BTreeMap<TableId, VersionVector>,
    /// The peers that cannot be rivals, by table: the last one whose writes were adopted,
    /// and those for which a merge was decided since.
    sources: BTreeSet<(TableId, Incarnation)>,
    /// True if every table is held apart from islands that come back, to see first what a join
    /// would change.
    is_rehearsal: bool,
}

/// The state of a peer whose table is held apart.
#[derive(Debug)]
struct BlockedPeer {
    since: Millis,
    /// This node's `seen` when the hold began.
    mine: VersionVector,
    /// The peer's `seen` when the hold began, once the peer has reported it.
    theirs: Option<VersionVector>,
    stage: BlockStage,
    /// The last preview of a join, with its time.
    preview: Option<(Preview, Millis)>,
    /// The peer's island, once the peer has reported it.
    side: Option<SideSize>,
    /// This node's island, as last reported to the peer.
    last_sent_side: Option<SideSize>,
    /// The nodes of other islands that have joined this node during the hold. They do not count for
    /// its island: one that yields would else grow by the winner's nodes, and override the rest.
    newcomers: BTreeSet<Incarnation>,
    /// Set if this node lacks the memory to merge.
    need: Option<UnmetNeed>,
    /// Bytes that the peer lacks to merge, if it has said so.
    peer_lacks: Option<u64>,
    peer_end: PeerEnd,
}

/// The state of the peer's end of a hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PeerEnd {
    /// The peer holds the table too, unless it asks for a join.
    Blocks,
    /// The peer was told to hold the table. Until it attaches, its requests may be older than that.
    Notified,
    /// The peer has ended its hold while this table was being filled.
    Waits,
}

/// The stage of a hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BlockStage {
    /// The two nodes have just met, and may still turn out to be in one island.
    Comparing,
    /// The two nodes are in different islands.
    Diverged,
    /// This island has won, and is overriding the writes of the other island.
    Overriding,
}

impl BlockedPeer {
    fn new(since: Millis, mine: VersionVector, stage: BlockStage) -> BlockedPeer {
        BlockedPeer {
            since,
            mine,
            theirs: None,
            stage,
            preview: None,
            side: None,
            last_sent_side: None,
            newcomers: BTreeSet::new(),
            need: None,
            peer_lacks: None,
            peer_end: PeerEnd::Blocks,
        }
    }

    fn shortfall(&self) -> Option<MemoryShortfall> {
        let here = self.need.map(|need| MemoryShortfall { is_here: true, bytes: need.missing });
        here.or(self.peer_lacks.map(|bytes| MemoryShortfall { is_here: false, bytes }))
    }

    /// Returns true if the two nodes are known to be in different islands.
    fn is_diverged(&self) -> bool {
        self.stage != BlockStage::Comparing
    }

    /// Returns true if a preview of the join is due. Previews are repeated because both sides keep
    /// writing, unless so many keys differ that repeating is too expensive.
    fn wants_preview(&self, now: Millis, sync_interval: u64) -> bool {
        self.preview.as_ref().is_none_or(|(preview, previewed_at)| {
            preview.keys() <= MAX_KEYS_FOR_REPEATED_PREVIEW
                && now.since(*previewed_at) >= 10 * sync_interval
        })
    }
}

impl BlockedMerges {
    /// Returns the holds with the parts that their steps change.
    pub(super) fn at<'a, T>(
        &'a mut self,
        cx: &'a mut Context<T>,
        replication: &'a mut Replication,
        now: Millis,
    ) -> MergeControl<'a, T> {
        MergeControl { blocked_merges: self, cx, replication, now }
    }

    fn get(&self, peer: Incarnation, id: TableId) -> Option<&BlockedPeer> {
        self.blocked.get(&(id, peer))
    }

    fn get_mut(&mut self, peer: Incarnation, id: TableId) -> Option<&mut BlockedPeer> {
        self.blocked.get_mut(&(id, peer))
    }

    fn of(&self, id: TableId) -> impl Iterator<Item = (Incarnation, &BlockedPeer)> {
        let all = (id, Incarnation(0))..=(id, Incarnation(u64::MAX));
        self.blocked.range(all).map(|((_, peer), blocked)| (*peer, blocked))
    }

    /// The peers that a table is held apart from.
    pub(super) fn peers(&self, id: TableId) -> impl Iterator<Item = Incarnation> + '_ {
        self.of(id).map(|(peer, _)| peer)
    }

    /// The holds of these tables.
    fn within(&self, tables: &[TableId]) -> Vec<(Incarnation, TableId)> {
        tables.iter().flat_map(|id| self.peers(*id).map(|peer| (peer, *id))).collect()
    }

    pub(super) fn has_any(&self, id: TableId) -> bool {
        self.of(id).next().is_some()
    }

    pub(super) fn has(&self, peer: Incarnation, id: TableId) -> bool {
        self.get(peer, id).is_some()
    }

    /// Returns true if `peer` is held, and known to be in another island.
    pub(super) fn is_diverged(&self, peer: Incarnation, id: TableId) -> bool {
        self.get(peer, id).is_some_and(BlockedPeer::is_diverged)
    }

    /// Returns true if `peer` is held for lack of memory.
    pub(super) fn lacks_memory(&self, peer: Incarnation, id: TableId) -> bool {
        self.get(peer, id).and_then(BlockedPeer::shortfall).is_some()
    }

    /// Returns true if `peer` is held, and gets none of the table's content.
    pub(super) fn withholds_content(&self, peer: Incarnation, id: TableId) -> bool {
        self.get(peer, id).is_some_and(|blocked| blocked.stage != BlockStage::Overriding)
    }

    pub(super) fn is_rehearsal(&self) -> bool {
        self.is_rehearsal
    }

    pub(super) fn views(&self, id: TableId) -> Vec<BlockedMergeView> {
        let view = |(peer, blocked): (Incarnation, &BlockedPeer)| {
            let preview = blocked.preview.clone();
            BlockedMergeView {
                peer,
                since: blocked.since,
                is_diverged: blocked.is_diverged(),
                preview,
                shortfall: blocked.shortfall(),
            }
        };
        self.of(id).map(view).collect()
    }

    /// Records that a peer holds the table too, and its island if it has settled.
    pub(super) fn on_merge_blocked(
        &mut self,
        peer: Incarnation,
        id: TableId,
        side: Option<SideSize>,
    ) {
        let Some(blocked) = self.get_mut(peer, id) else { return };
        blocked.side = side;
        if blocked.peer_end == PeerEnd::Waits {
            blocked.peer_end = PeerEnd::Blocks;
        }
    }

    fn set_peer_end(&mut self, peer: Incarnation, id: TableId, peer_end: PeerEnd) {
        self.blocked.entry((id, peer)).and_modify(|blocked| blocked.peer_end = peer_end);
    }

    /// Forgets a hold without joining the peer.
    pub(super) fn forget(&mut self, peer: Incarnation, id: TableId) {
        self.blocked.remove(&(id, peer));
        self.sources.remove(&(id, peer));
    }

    pub(super) fn remove(&mut self, id: TableId) {
        self.blocked.retain(|(table, _), _| *table != id);
        self.adopted.remove(&id);
        self.sources.retain(|(table, _)| *table != id);
    }
}

/// The holds during one step of the node.
pub(super) struct MergeControl<'a, T> {
    blocked_merges: &'a mut BlockedMerges,
    cx: &'a mut Context<T>,
    replication: &'a mut Replication,
    now: Millis,
}

/// The beginning and the end of a hold.
impl<T: TableHost> MergeControl<'_, T> {
    /// Handles a linked peer that also has the table: starts replicating with the peer, or holds it
    /// apart.
    pub(super) fn meet(&mut self, peer: Incarnation, id: TableId) {
        if self.blocks_merges(id) {
            self.block(peer, id);
        } else {
            self.update_table(id);
            self.replication.add_and_sync(self.cx, self.now, peer, id);
        }
    }

    /// Returns true if islands that have both written the table must not merge by themselves.
    fn blocks_merges(&self, id: TableId) -> bool {
        self.cx.catalog[id].config.holds() || self.blocked_merges.is_rehearsal
    }

    fn block(&mut self, peer: Incarnation, id: TableId) {
        assert!(!self.replication[id].has_peer(peer), "a held peer does not replicate");
        self.adopt_from_side(id);
        let blocked = BlockedPeer::new(
            self.now,
            self.cx.catalog.with(id, |table| table.seen()),
            BlockStage::Comparing,
        );
        self.blocked_merges.blocked.insert((id, peer), blocked);
        self.update_table(id);
        self.replication.send_full_report(self.cx, peer, id);
    }

    /// Holds a peer that was met before, and whose report may have overtaken the news of the hold.
    pub(super) fn block_again(&mut self, peer: Incarnation, id: TableId) {
        self.block(peer, id);
        let theirs = self.reported(peer, id);
        self.blocked_merges.blocked.entry((id, peer)).and_modify(|blocked| blocked.theirs = theirs);
    }

    fn update_table(&self, id: TableId) {
        // No side can be chosen while the memory is short.
        let is_merge_blocked =
            self.blocked_merges.of(id).any(|(_, blocked)| blocked.shortfall().is_none());
        self.cx.catalog.with(id, |table| table.set_merge_blocked(is_merge_blocked));
    }

    /// Ends the hold of a peer before the peer has asked for it, and so adopts its writes.
    fn release(&mut self, peer: Incarnation, id: TableId) {
        self.adopt(peer, id, &self.reported(peer, id).unwrap_or_default());
        self.unblock(peer, id);
    }

    /// Ends the hold of a peer, and starts replicating with it.
    fn unblock(&mut self, peer: Incarnation, id: TableId) {
        let Some(blocked) = self.blocked_merges.blocked.remove(&(id, peer)) else { return };
        // A preview may be under way, and a table has only one sync with a peer at a time.
        self.cx.catalog.with(id, |table| table.abandon(peer));
        for ((table, _), other) in &mut self.blocked_merges.blocked {
            // After the first node of another island, its others may join without a decision.
            if *table == id && (blocked.is_diverged() || !other.newcomers.is_empty()) {
                other.newcomers.insert(peer);
            }
        }
        if blocked.is_diverged() {
            self.cx.effects.notify(Notice::MergeUnblocked { table: id, peer });
        }
        self.update_table(id);
        if blocked.stage == BlockStage::Overriding {
            // `begin_override` has attached the peer already, so only the sync remains.
            self.replication.add_peer(self.cx, peer, id);
            self.replication.request_sync(self.cx, self.now, peer, id);
        } else {
            self.replication.add_and_sync(self.cx, self.now, peer, id);
        }
    }

    /// Returns true if the table is being filled.
    fn is_in_initial_sync(&self, id: TableId) -> bool {
        self.replication.is_in_initial_sync(self.cx, id)
    }

    /// The `seen` that `peer` has reported last.
    fn reported(&self, peer: Incarnation, id: TableId) -> Option<VersionVector> {
        self.cx.catalog.with(id, |table| table.reported(peer).map(|(seen, _)| seen))
    }

    /// Those of `writes` that this copy lacks.
    fn unseen(&self, id: TableId, writes: &VersionVector) -> VersionVector {
        self.cx.catalog.with(id, |table| writes.beyond(&table.seen()))
    }

    /// Handles the attachment of a peer, which so says that it does not hold the table apart.
    pub(super) fn on_attach(&mut self, from: Incarnation, id: TableId) {
        self.blocked_merges.set_peer_end(from, id, PeerEnd::Blocks);
        self.on_merge_wish(from, id);
    }

    /// Handles a request for a join. It says the same, unless it has crossed the news of the hold.
    pub(super) fn on_sync_request(&mut self, from: Incarnation, id: TableId) {
        let counts = |blocked: &BlockedPeer| {
            blocked.peer_end != PeerEnd::Notified && blocked.shortfall().is_none()
        };
        if self.blocked_merges.get(from, id).is_some_and(counts) {
            self.on_merge_wish(from, id);
        }
    }

    /// Handles a held peer that asks to merge, by decision or because this node has all its writes.
    /// While this node is being filled from one island, it refuses peers that may bring other
    /// records: accepting them would connect two islands.
    fn on_merge_wish(&mut self, from: Incarnation, id: TableId) {
        if !self.blocked_merges.withholds_content(from, id) {
            return;
        }
        let is_rehearsed = self.blocked_merges.is_rehearsal && !self.cx.catalog[id].config.holds();
        if self.blocked_merges.lacks_memory(from, id) {
            self.unblock(from, id);
        } else if is_rehearsed && !self.has_initial_writes(from, id) {
            // The peer is not rehearsing, but must hold its table as well.
            self.send_blocked(from, id, true);
            self.blocked_merges.set_peer_end(from, id, PeerEnd::Notified);
        } else if !self.is_in_initial_sync(id)
            || self.reported(from, id).is_some_and(|it| it.is_empty())
            || self.has_all_of(from, id)
        {
            self.unblock(from, id);
        } else {
            self.blocked_merges.set_peer_end(from, id, PeerEnd::Waits);
        }
    }

    /// Returns true if this copy has all that `peer` had when the hold began.
    fn has_initial_writes(&self, peer: Incarnation, id: TableId) -> bool {
        let theirs = self.blocked_merges.get(peer, id).and_then(|blocked| blocked.theirs.as_ref());
        theirs.is_some_and(|theirs| self.unseen(id, theirs).is_empty())
    }

    /// Returns true if this copy has all that `peer` has reported.
    fn has_reported_writes(&self, peer: Incarnation, id: TableId) -> bool {
        self.reported(peer, id).is_some_and(|seen| self.unseen(id, &seen).is_empty())
    }

    /// Returns true if this copy has all that `peer` and its own sources have reported.
    /// Restored copies that ask each other in a ring would else wait for ever.
    fn has_all_of(&self, peer: Incarnation, id: TableId) -> bool {
        let mut peers = self.replication[id].peers().chain([peer]);
        peers.all(|peer| self.has_reported_writes(peer, id))
    }

    /// Handles the end of a table's first sync: towards held peers, the table now represents the
    /// island that filled it.
    pub(super) fn on_first_sync(&mut self, id: TableId) {
        for (peer, id) in self.blocked_merges.within(&[id]) {
            let seen = self.cx.catalog.with(id, |table| table.seen());
            self.blocked_merges.blocked.entry((id, peer)).and_modify(|blocked| {
                blocked.mine = seen;
                if !blocked.is_diverged() {
                    blocked.since = self.now;
                }
            });
            self.replication.send_full_report(self.cx, peer, id);
        }
    }

    /// Handles a peer's report of its own `seen`.
    pub(super) fn on_own_seen(&mut self, from: Incarnation, id: TableId) {
        let Some(blocked) = self.blocked_merges.get(from, id) else { return };
        if blocked.theirs.is_none() {
            let theirs = Some(self.reported(from, id).unwrap_or_default());
            self.blocked_merges
                .blocked
                .entry((id, from))
                .and_modify(|blocked| blocked.theirs = theirs);
            // Report again: the first report may have arrived before the peer knew that this node
            // has the table.
            self.replication.send_full_report(self.cx, from, id);
        }
        self.compare(from, id);
    }

    /// Ends a hold if the peer has all that this copy had when they met, or has adopted. The node
    /// that is ahead waits for that: only the other knows whose side it takes. A table
    /// that is being filled joins one peer at a time, because it must not connect islands.
    fn compare(&mut self, peer: Incarnation, id: TableId) {
        // Two nodes that have not joined belong to no island. If they ended their hold, each would
        // count as being filled, and stay apart from the nodes that have the records.
        if !self.cx.may_sync_from(peer) || self.is_in_initial_sync(id) {
            return;
        }
        let blocked = self.blocked_merges.get(peer, id).filter(|blocked| {
            blocked.theirs.is_some()
                && blocked.stage != BlockStage::Overriding
                && blocked.shortfall().is_none()
        });
        let Some((blocked, seen)) = blocked.zip(self.reported(peer, id)) else { return };
        if seen.includes(&blocked.mine) && self.includes_adopted(id, &seen) {
            self.release(peer, id);
        }
    }
}

/// Holds that last.
impl<T: TableHost> MergeControl<'_, T> {
    /// Rechecks every hold. A hold that persists means that the two nodes are in different islands.
    pub(super) fn tick(&mut self, awake: &[TableId]) {
        for (peer, id) in self.blocked_merges.within(awake) {
            // No report could be sent while the table was being filled.
            if !self.replication[id].has_sent_full_report(peer) {
                self.replication.send_full_report(self.cx, peer, id);
            }
            if self.blocked_merges.lacks_memory(peer, id) {
                self.recheck_memory(peer, id);
                continue;
            }
            if self
                .blocked_merges
                .get(peer, id)
                .is_some_and(|blocked| blocked.peer_end == PeerEnd::Waits)
            {
                self.on_merge_wish(peer, id);
            }
            self.compare(peer, id);
            let is_comparing =
                !self.blocked_merges.is_diverged(peer, id) && self.cx.may_sync_from(peer);
            let is_diverged = is_comparing && self.has_diverged(peer, id);
            let Some(blocked) = self.blocked_merges.get_mut(peer, id) else { continue };
            if is_diverged {
                blocked.stage = BlockStage::Diverged;
                self.cx.effects.notify(Notice::MergeBlocked { table: id, peer });
            }
            // A preview would miss the conflicts with the writes that are on their way.
            if self.blocked_merges.withholds_content(peer, id) && self.is_changing_sides(id) {
                continue;
            }
            self.send_side(peer, id);
            self.refresh_preview(peer, id);
            self.apply_larger_side_wins(peer, id);
        }
    }

    /// Returns true if the hold has lasted so long that no message in flight could still end it.
    /// A peer without other writes is no island, unless it says so.
    fn has_diverged(&self, peer: Incarnation, id: TableId) -> bool {
        // Three intervals leave time for the reports that may end the hold.
        let long = 3 * self.cx.settings.sync_interval;
        let lasts = |blocked: &BlockedPeer| {
            blocked.theirs.is_some() && self.now.since(blocked.since) >= long
        };
        !self.is_in_initial_sync(id)
            && self.blocked_merges.get(peer, id).is_some_and(lasts)
            && (self.blocked_merges.get(peer, id).is_some_and(|blocked| blocked.side.is_some())
                || !self.has_reported_writes(peer, id))
    }

    /// The island of this node for the table, in its contest with `other`.
    fn side(&self, other: Incarnation, id: TableId) -> SideSize {
        let blocked = self.blocked_merges.get(other, id);
        let counts =
            |peer: &Incarnation| blocked.is_none_or(|blocked| !blocked.newcomers.contains(peer));
        let names =
            || self.replication[id].peers().filter(counts).map(|peer| self.cx.links.name(peer));
        (names().count() as u32 + 1, names().fold(&*self.cx.settings.id.name, Ord::min).into())
    }

    /// Tells a peer that it is held apart, with the size and lowest name of this island.
    fn send_blocked(&mut self, to: Incarnation, table: TableId, must_block: bool) {
        let (nodes, lowest) = self.side(to, table);
        self.cx.effects.send(to, Message::MergeBlocked { table, nodes, lowest, must_block });
    }

    /// Sends a held peer the size and lowest name of this island whenever they change. With a stale
    /// size, each island might expect the other to override it.
    fn send_side(&mut self, to: Incarnation, id: TableId) {
        let side = self.side(to, id);
        let blocked = self
            .blocked_merges
            .get_mut(to, id)
            .filter(|blocked| blocked.stage == BlockStage::Diverged);
        let Some(blocked) = blocked else { return };
        if blocked.last_sent_side.as_ref() != Some(&side) {
            blocked.last_sent_side = Some(side);
            self.send_blocked(to, id, false);
        }
    }

    /// Requests a preview when one is due, and repeats a preview or override whose response has
    /// stalled.
    fn refresh_preview(&mut self, peer: Incarnation, id: TableId) {
        let Some(blocked) = self.blocked_merges.get(peer, id) else { return };
        let goal = match blocked.stage {
            BlockStage::Diverged
                if blocked.wants_preview(self.now, self.cx.settings.sync_interval) =>
            {
                SyncGoal::Preview
            }
            BlockStage::Overriding => SyncGoal::Override,
            _ => return,
        };
        let timeout = self.cx.settings.sync_timeout;
        self.cx.catalog.with(id, |table| table.abandon_silent(peer, self.now, timeout));
        self.cx.start_sync(self.now, peer, id, goal);
    }

    /// Stores the completed preview of a join.
    pub(super) fn on_previewed(&mut self, peer: Incarnation, id: TableId, preview: Preview) {
        if let Some(blocked) = self.blocked_merges.get_mut(peer, id) {
            blocked.preview = Some((preview, self.now));
        }
        self.apply_larger_side_wins(peer, id);
    }
}

// MERGED: The decisions that bring islands together: those of `larger_side_wins`, and those of an
// operator.

impl<T: TableHost> MergeControl<'_, T> {
    /// Ends the hold of a peer, whatever its island has written.
    pub(super) fn merge(&mut self, peer: Incarnation, id: TableId) {
        self.blocked_merges.sources.insert((id, peer));
        self.release(peer, id);
    }

    /// Applies the policy `larger_side_wins`. Islands without a conflict merge. Otherwise the
    /// island with more nodes wins, and on a tie the island whose lowest node name is greater.
    fn apply_larger_side_wins(&mut self, peer: Incarnation, id: TableId) {
        if self.cx.catalog[id].config.policy != Policy::LargerSideWins {
            return;
        }
        let Some(BlockedPeer {
            since,
            side: Some(theirs),
            stage: BlockStage::Diverged,
            preview: Some((preview, _)),
            ..
        }) = self.blocked_merges.get(peer, id)
        else {
            return;
        };
        if preview.conflicts == 0 {
            return self.merge(peer, id);
        }
        let mine = self.side(peer, id);
        // The node with the lowest name decides for its island. If it has no link to the peer,
        // another node decides after a while.
        let leads = mine.1 == self.cx.settings.id.name;
        let long = self.now.since(*since) >= 10 * self.cx.settings.sync_interval;
        if mine > *theirs && (leads || long) {
            self.begin_override(peer, id);
        }
    }

    /// Makes this island win: the peer gets all writes that are made here from now on. Before any
    /// of the peer's data is taken in, the writes that only its island made are found and
    /// overridden.
    fn begin_override(&mut self, peer: Incarnation, id: TableId) {
        // Attach only once: a second attachment would move `acked` past ops that the peer never
        // acknowledged.
        let blocked = self
            .blocked_merges
            .get_mut(peer, id)
            .filter(|blocked| blocked.stage != BlockStage::Overriding);
        let Some(blocked) = blocked else { return };
        blocked.stage = BlockStage::Overriding;
        self.cx.catalog.with(id, |table| table.abandon(peer));
        self.cx.effects.push(Effect::Attach { table: id, to: peer });
        self.cx.start_sync(self.now, peer, id, SyncGoal::Override);
    }
}

/// The decisions of an operator.
impl<T: TableHost> MergeControl<'_, T> {
    /// Merges a table with every peer that it is held apart from.
    pub(super) fn approve(&mut self, name: &str) -> Result<(), AdminError> {
        self.blocked_peers_of(name)?.into_iter().for_each(|(peer, id)| self.merge(peer, id));
        Ok(())
    }

    /// Lets this island's content replace that of every peer that the table is held apart from.
    pub(super) fn choose(&mut self, name: &str) -> Result<(), AdminError> {
        let mut blocked = self.blocked_peers_of(name)?;
        blocked.retain(|(peer, id)| !self.blocked_merges.lacks_memory(*peer, *id));
        let table = self.cx.catalog.id_of(name);
        // A table that is being filled cannot be chosen as a side yet.
        if blocked.is_empty() || !self.cx.catalog[table].writable {
            return Err(AdminError::NoBlockedMerge(name.into()));
        }
        self.cx.wake(table);
        blocked.into_iter().for_each(|(peer, id)| self.begin_override(peer, id));
        Ok(())
    }

    fn blocked_peers_of(&self, name: &str) -> Result<Vec<(Incarnation, TableId)>, AdminError> {
        let table = self.cx.catalog.find(name).ok_or_else(|| AdminError::NoTable(name.into()))?;
        let blocked = self.blocked_merges.within(&[table]);
        if blocked.is_empty() { Err(AdminError::NoBlockedMerge(name.into())) } else { Ok(blocked) }
    }

    /// Starts or ends a rehearsal. At its end, tables with `merge=auto` join.
    pub(super) fn rehearse(&mut self, on: bool) {
        self.blocked_merges.is_rehearsal = on;
        let blocked: Vec<_> = self.blocked_merges.blocked.keys().copied().collect();
        for (id, peer) in blocked {
            if !on
                && !self.cx.catalog[id].config.holds()
                && !self.blocked_merges.lacks_memory(peer, id)
            {
                self.release(peer, id);
            }
        }
    }
}

// MERGED: Holds for lack of memory (rule 19).

/// The last survey of a join that does not fit.
#[derive(Clone, Copy, Debug)]
struct UnmetNeed {
    /// Bytes by which the table would grow.
    bytes: u64,
    /// Bytes by which the limit is too low for that.
    missing: u64,
    /// The time of the next survey.
    due: Millis,
}

impl<T: TableHost> MergeControl<'_, T> {
    /// Holds `peer`, because a join would make the table grow by `bytes`, and tells it so.
    pub(super) fn on_need(&mut self, peer: Incarnation, id: TableId, bytes: u64) {
        let missing = self.missing(id, bytes).max(1);
        let earlier = self.blocked_merges.get(peer, id).and_then(|blocked| blocked.need);
        // A survey transfers all that differs, so surveys take a tenth of the time at most.
        let took = earlier.map_or(0, |need| self.now.since(need.due));
        let due = self.now.plus(10 * took.max(self.cx.settings.sync_interval));
        self.note_shortfall(peer, id, |blocked| {
            blocked.need = Some(UnmetNeed { bytes, missing, due })
        });
        self.send_missing_bytes(peer, id, missing);
    }

    /// Holds `peer`, which lacks `missing` bytes. With 0 it has found room.
    pub(super) fn on_out_of_memory(&mut self, peer: Incarnation, id: TableId, missing: u64) {
        if missing > 0 {
            self.note_shortfall(peer, id, |blocked| blocked.peer_lacks = Some(missing));
        } else {
            self.restart_comparison(peer, id, |blocked| blocked.peer_lacks = None);
        }
    }

    /// Ends the hold of `peer`, for which this node has found room.
    pub(super) fn on_enough_memory(&mut self, peer: Incarnation, id: TableId) {
        if !self.cx.catalog[id].config.holds() {
            return self.release(peer, id);
        }
        // Both sides may have written meanwhile, and such a table then needs a decision.
        self.send_missing_bytes(peer, id, 0);
        self.restart_comparison(peer, id, |blocked| blocked.need = None);
    }

    /// Begins an ordinary hold, if `change` ends the last shortage.
    fn restart_comparison(
        &mut self,
        peer: Incarnation,
        id: TableId,
        change: impl FnOnce(&mut BlockedPeer),
    ) {
        self.blocked_merges.get_mut(peer, id).map(change);
        if !self.blocked_merges.lacks_memory(peer, id) {
            self.block_again(peer, id);
        }
    }

    fn send_missing_bytes(&mut self, to: Incarnation, table: TableId, missing: u64) {
        let body = SyncBody::OutOfMemory { missing };
        self.cx.effects.send(to, Message::Sync { table, session: 0, body });
    }

    fn note_shortfall(
        &mut self,
        peer: Incarnation,
        table: TableId,
        note: impl FnOnce(&mut BlockedPeer),
    ) {
        let new = || BlockedPeer::new(self.now, VersionVector::default(), BlockStage::Diverged);
        let blocked = self.blocked_merges.blocked.entry((table, peer)).or_insert_with(new);
        let is_new = blocked.shortfall().is_none();
        note(blocked);
        if let Some(shortfall) = blocked.shortfall().filter(|_| is_new) {
            self.cx.effects.notify(Notice::NotEnoughMemory { table, peer, shortfall });
        }
    }

    fn missing(&self, id: TableId, bytes: u64) -> u64 {
        self.replication.memory_for(self.cx, id).map_or(0, |memory| memory.missing(bytes))
    }

    /// Ends the hold if the join fits now. Repeats the survey, because the peer may have shrunk.
    fn recheck_memory(&mut self, peer: Incarnation, id: TableId) {
        let Some(need) = self.blocked_merges.get(peer, id).and_then(|blocked| blocked.need) else {
            return;
        };
        let missing = self.missing(id, need.bytes);
        if missing == 0 {
            self.cx.catalog.with(id, |table| table.abandon(peer));
            return self.on_enough_memory(peer, id);
        }
        self.note_shortfall(peer, id, |blocked| blocked.need = Some(UnmetNeed { missing, ..need }));
        if self.now >= need.due {
            let timeout = self.cx.settings.sync_timeout;
            self.cx.catalog.with(id, |table| table.abandon_silent(peer, self.now, timeout));
            self.cx.start_sync(self.now, peer, id, SyncGoal::Estimate);
        }
    }
}
