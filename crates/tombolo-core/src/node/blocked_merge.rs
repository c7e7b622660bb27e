//! Blocked merges: two *sides* of a partition, the groups of nodes that it has separated, are
//! linked again, but do not exchange a table.
//!
//! A table's config may forbid an automatic merge after both sides have written. With
//! `merge=manual` an operator approves it, with `ignore` an operator chooses a side, and with
//! `larger_side_wins` the nodes do (rule "Siblings"). Until then the peer is *blocked*: this node
//! applies neither its ops nor its syncs. A merge is also blocked while either node lacks the
//! memory for it (rule "Memory for a sync").
//!
//! A new link does not reveal whether two nodes were on different sides. The link between A and C
//! may have been down while B connected both. So every peer of such a table begins as blocked, and
//! the writes decide:
//!
//! 1. **Comparing.** A and C exchange reports. If C gets all writes that A had at that moment, for
//!    example through B, A unblocks C. The request for a sync then unblocks the other end.
//! 2. **Diverged.** If that does not happen within three sync intervals, they are on different
//!    sides. Each previews the merge, and waits for a decision.
//! 3. **Overriding.** If A's side wins, A overrides the writes that only C's side made, and then
//!    merges. If the merge is approved instead, the nodes merge at once.
//!
//! A *preview* is a sync that only shows what a merge would change. In a *rehearsal*, all tables
//! block their merges, so that operators can look at the previews.
//!
//! Invariant: a blocked peer is not among the peers that replicate the table.
//!
//! # Adopting a side
//!
//! A node without writes of its own must not connect two sides whose merge is blocked.
//!
//! Suppose that nodes A and B have both written, and block their merge. Node C has no writes that
//! either lacks, so it could sync with both. It would then pass A's writes to B, and so merge the
//! sides behind the operator's back. Two such nodes that replicate with each other would do the
//! same.
//!
//! So C takes a side. When C unblocks a peer, or a sync with a peer of C's own side brings writes
//! of another side, C *adopts* those writes: it commits itself to having them. From then on, C
//! unblocks only peers that have the adopted writes. If C has adopted A's writes, B stays blocked.
//!
//! A write is *foreign* if this node has neither applied nor adopted it, and its origin is not
//! among the peers that replicate the table with this node.
//!
//! A peer that already replicates the table is a *rival* if it has taken another side: it lacks
//! writes that this node has adopted, and has foreign writes. No sync is accepted from a rival. Two
//! nodes that are rivals of each other block their merge.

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
use core::mem;

/// The preview of a blocked merge, which shows what the merge would change, is refreshed regularly
/// only if at most this many keys differ. A larger preview is too expensive.
const MAX_KEYS_FOR_REPEATED_PREVIEW: u64 = 10_000;

/// For each table, the linked peers with which its merge is *blocked*. This node applies neither
/// the ops nor the syncs of such a peer, because a decision between two sides of a partition is
/// missing, or memory for the merge.
#[derive(Default, Debug)]
pub(super) struct BlockedMerges {
    blocked: BTreeMap<(TableId, Incarnation), BlockedPeer>,
    /// The *adopted* writes of each table. If two sides of a partition must not merge yet, and this
    /// node begins to sync with one of them, it adopts that side's writes: from then on it unblocks
    /// only peers that have those writes too. They are kept until every linked peer has them.
    adopted: BTreeMap<TableId, VersionVector>,
    /// For each table, the peers from which a sync is accepted whatever writes they have. These are
    /// the last peer whose side of a partition this node has taken, and the peers with which an
    /// operator or the policy has since decided to merge.
    sources: BTreeSet<(TableId, Incarnation)>,
    /// True during a rehearsal: every table blocks its merges, so that operators can preview them.
    is_rehearsal: bool,
}

/// The state of the blocked merge of one table with one peer.
#[derive(Debug)]
struct BlockedPeer {
    since: Millis,
    /// This node's `seen` when the merge was blocked.
    mine: VersionVector,
    /// The peer's `seen` when the merge was blocked, once the peer has reported it.
    theirs: Option<VersionVector>,
    stage: BlockStage,
    /// The last preview of the merge, with its time.
    preview: Option<(Preview, Millis)>,
    /// The number of nodes on the peer's side of the partition, once the peer has reported it. The
    /// policy `larger_side_wins` compares the two sides by it.
    side: Option<SideSize>,
    /// The size of this node's side, as last sent to the peer.
    last_sent_side: Option<SideSize>,
    /// The nodes of other sides that have merged with this node since this merge was blocked. They
    /// do not count for the size of this node's side. Otherwise a losing side would grow by the
    /// winner's nodes, and could then override the rest of the winning side.
    newcomers: BTreeSet<Incarnation>,
    /// Set if this node lacks the memory to merge.
    need: Option<UnmetNeed>,
    /// Bytes that the peer lacks to merge, if it has said so.
    peer_lacks: Option<u64>,
    peer_end: PeerEnd,
}

/// The stage of a blocked merge.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BlockStage {
    /// The two nodes have just linked, and may still turn out to be on the same side.
    Comparing,
    /// The two nodes were on different sides of a partition, and wait for a decision. A merge that
    /// waits for memory has this stage too.
    Diverged,
    /// An operator or the policy has chosen this node's side of the partition. This node is now
    /// overriding the writes that only the other side made, so that they do not survive the merge.
    Overriding,
}

/// Whether the peer blocks the merge at its end too.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PeerEnd {
    /// The peer blocks the merge, until it requests a sync.
    Blocks,
    /// This node has told the peer to block the merge. A sync request of the peer may have been
    /// sent before that message arrived, so it does not count until the peer sends `Attach` again.
    Notified,
    /// The peer has unblocked the merge, and waits for this node to finish its initial sync.
    Waits,
}

/// The memory that a merge needs, if this node has too little. It comes from the last *size
/// estimate*, a sync that only measures the response and merges nothing.
#[derive(Clone, Copy, Debug)]
struct UnmetNeed {
    /// Bytes by which the table would grow.
    bytes: u64,
    /// Bytes by which the limit is too low for that.
    missing: u64,
    /// The time of the next size estimate.
    due: Millis,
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

    /// Returns true if the two nodes are known to be on different sides.
    fn is_diverged(&self) -> bool {
        self.stage != BlockStage::Comparing
    }

    /// Returns true if it is time for a *preview*, a sync that only shows what the merge would
    /// change. Both sides of the partition keep writing, so previews are repeated, unless so many
    /// keys differ that a preview is too expensive.
    fn wants_preview(&self, now: Millis, sync_interval: u64) -> bool {
        self.preview.as_ref().is_none_or(|(preview, previewed_at)| {
            preview.keys() <= MAX_KEYS_FOR_REPEATED_PREVIEW
                && now.since(*previewed_at) >= 10 * sync_interval
        })
    }
}

impl BlockedMerges {
    /// Borrows the blocked merges together with the other parts that their steps change.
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

    /// The linked peers with which the merge of a table is blocked.
    pub(super) fn peers(&self, id: TableId) -> impl Iterator<Item = Incarnation> + '_ {
        self.of(id).map(|(peer, _)| peer)
    }

    /// Returns the blocked peers of these tables, each with its table.
    fn within(&self, tables: &[TableId]) -> Vec<(Incarnation, TableId)> {
        tables.iter().flat_map(|id| self.peers(*id).map(|peer| (peer, *id))).collect()
    }

    pub(super) fn has_any(&self, id: TableId) -> bool {
        self.of(id).next().is_some()
    }

    pub(super) fn has(&self, peer: Incarnation, id: TableId) -> bool {
        self.get(peer, id).is_some()
    }

    /// Returns true if the merge with `peer` is blocked, and not merely because the two nodes have
    /// just linked and are still comparing their writes.
    pub(super) fn is_diverged(&self, peer: Incarnation, id: TableId) -> bool {
        self.get(peer, id).is_some_and(BlockedPeer::is_diverged)
    }

    /// Returns true if `peer` is blocked because one of the two nodes lacks memory.
    pub(super) fn lacks_memory(&self, peer: Incarnation, id: TableId) -> bool {
        self.get(peer, id).and_then(BlockedPeer::shortfall).is_some()
    }

    /// Returns true if this node must not answer the sync requests of `peer`, because their merge
    /// is blocked. There is one exception: once this node's side of the partition was chosen to
    /// replace the peer's, the peer does get the table's content.
    pub(super) fn withholds_content(&self, peer: Incarnation, id: TableId) -> bool {
        self.get(peer, id).is_some_and(|blocked| blocked.stage != BlockStage::Overriding)
    }

    /// Returns true while this node overrides the side of `peer`. The two nodes then exchange ops,
    /// although the peer is not among those that replicate the table.
    pub(super) fn is_overriding(&self, peer: Incarnation, id: TableId) -> bool {
        self.get(peer, id).is_some_and(|blocked| blocked.stage == BlockStage::Overriding)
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

    /// Records that `peer` blocks the merge too. `side` has the number of nodes on the peer's side
    /// of the partition, if the peer has reported it.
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

    /// Forgets a blocked peer, without merging with it.
    pub(super) fn forget(&mut self, peer: Incarnation, id: TableId) {
        self.blocked.remove(&(id, peer));
        self.sources.remove(&(id, peer));
    }

    pub(super) fn remove(&mut self, id: TableId) {
        self.blocked.retain(|(table, _), _| *table != id);
        self.adopted.remove(&id);
        self.sources.retain(|(table, _)| *table != id);
    }

    /// Returns true if a table has begun to sync with one of two sides of a partition that must not
    /// merge yet, and still lacks some writes of that side.
    pub(super) fn lacks_adopted(&self, cx: &Context<impl TableHost>, id: TableId) -> bool {
        let has = |writes| cx.catalog.with(id, |table| table.origins().covers_all(writes));
        !self.adopted.get(&id).is_none_or(has)
    }
}

/// Changes blocked merges during one step of the node. It borrows the other parts of the node that
/// blocking and unblocking a peer must update.
pub(super) struct MergeControl<'a, T> {
    blocked_merges: &'a mut BlockedMerges,
    cx: &'a mut Context<T>,
    replication: &'a mut Replication,
    now: Millis,
}

/// Blocking and unblocking a peer.
impl<T: TableHost> MergeControl<'_, T> {
    /// Handles a linked peer that also has the table. Normally replication with the peer starts at
    /// once. But if the table must not merge automatically, it is held back (*blocked*) until the
    /// two nodes have compared their writes.
    pub(super) fn meet(&mut self, peer: Incarnation, id: TableId) {
        if self.blocks_merges(id) {
            self.block(peer, id);
        } else {
            self.update_table(id);
            self.replication.add_and_sync(self.cx, self.now, peer, id);
        }
    }

    /// Returns true if two sides that have both written the table must not merge automatically.
    fn blocks_merges(&self, id: TableId) -> bool {
        self.cx.catalog[id].config.blocks_merges() || self.blocked_merges.is_rehearsal
    }

    fn block(&mut self, peer: Incarnation, id: TableId) {
        assert!(!self.replication[id].has_peer(peer), "a blocked peer does not replicate");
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

    /// Blocks the merge with a peer that has replicated the table with this node before. Takes the
    /// peer's `seen` from its last report, instead of waiting for a new one. The peer's new report
    /// may already have arrived, ahead of its `MergeBlocked` message.
    pub(super) fn block_again(&mut self, peer: Incarnation, id: TableId) {
        self.block(peer, id);
        let theirs = self.reported(peer, id);
        self.blocked_merges.blocked.entry((id, peer)).and_modify(|blocked| blocked.theirs = theirs);
    }

    fn update_table(&self, id: TableId) {
        // Tell the table whether a merge waits for a decision, because the other side of the
        // partition may then still be chosen to replace the table's content. That cannot happen in
        // a merge that only waits for memory.
        let is_merge_blocked =
            self.blocked_merges.of(id).any(|(_, blocked)| blocked.shortfall().is_none());
        self.cx.catalog.with(id, |table| table.set_merge_blocked(is_merge_blocked));
    }

    /// Starts replicating with a blocked peer on this node's initiative. This node thereby takes
    /// the peer's side of the partition: from now on it unblocks only peers that have that peer's
    /// writes too (see "Adopting a side" above).
    fn release(&mut self, peer: Incarnation, id: TableId) {
        self.adopt(peer, id, &self.reported(peer, id).unwrap_or_default());
        self.unblock(peer, id);
    }

    /// Unblocks a peer, and starts replicating with it.
    fn unblock(&mut self, peer: Incarnation, id: TableId) {
        let Some(blocked) = self.blocked_merges.blocked.remove(&(id, peer)) else { return };
        // A preview or an override may be under way, and a table has only one sync with a peer at a
        // time.
        self.cx.catalog.with(id, |table| {
            table.abandon(peer);
            table.cancel_override(peer);
        });
        for ((table, _), other) in &mut self.blocked_merges.blocked {
            // Suppose that the sides {A} and {B, C} are merging, while A's merge with D stays
            // blocked. B and C must not count for the size of A's side against D, so record them in
            // `newcomers`. Once B has merged, C may be unblocked before it is known to be from
            // another side. So after the first newcomer, record every unblocked peer.
            if *table == id && (blocked.is_diverged() || !other.newcomers.is_empty()) {
                other.newcomers.insert(peer);
            }
        }
        if blocked.is_diverged() {
            self.cx.effects.notify(Notice::MergeUnblocked { table: id, peer });
        }
        self.update_table(id);
        if blocked.stage == BlockStage::Overriding {
            // `begin_override` has already started sending ops to the peer, so only the sync
            // remains.
            self.replication.add_peer(self.cx, peer, id);
            self.replication.request_sync(self.cx, self.now, peer, id);
        } else {
            self.replication.add_and_sync(self.cx, self.now, peer, id);
        }
    }

    /// Returns true during the table's initial sync.
    fn is_in_initial_sync(&self, id: TableId) -> bool {
        self.replication.is_in_initial_sync(self.cx, id)
    }

    /// The `seen` that `peer` has reported last.
    fn reported(&self, peer: Incarnation, id: TableId) -> Option<VersionVector> {
        self.cx.catalog.with(id, |table| table.reported(peer).map(|(seen, _)| seen))
    }

    /// Returns those `writes` that this copy lacks.
    fn unseen(&self, id: TableId, writes: &VersionVector) -> VersionVector {
        self.cx.catalog.with(id, |table| writes.beyond(&table.seen()))
    }

    /// Handles the message `Attach`, with which a peer starts sending its ops. It shows that the
    /// peer does not block the merge.
    pub(super) fn on_attach(&mut self, from: Incarnation, id: TableId) {
        self.blocked_merges.set_peer_end(from, id, PeerEnd::Blocks);
        self.on_merge_request(from, id);
    }

    /// Handles the peer's request for a sync. The request shows that the peer does not block the
    /// merge, unless the peer sent it before receiving this node's `MergeBlocked`.
    pub(super) fn on_sync_request(&mut self, from: Incarnation, id: TableId) {
        let counts = |blocked: &BlockedPeer| {
            blocked.peer_end != PeerEnd::Notified && blocked.shortfall().is_none()
        };
        if self.blocked_merges.get(from, id).is_some_and(counts) {
            self.on_merge_request(from, id);
        }
    }

    /// Handles a peer that wants to replicate the table, while this node still blocks their merge.
    /// The peer has got a decision, or has found by comparing writes that none is needed. Normally
    /// this node then unblocks the peer too.
    ///
    /// But while this node copies the table from one side in its initial sync, it lets peers wait
    /// that may bring other records. Otherwise it would get the writes of two sides, and merge them
    /// without a decision.
    fn on_merge_request(&mut self, from: Incarnation, id: TableId) {
        if !self.blocked_merges.withholds_content(from, id) {
            return;
        }
        let is_rehearsed =
            self.blocked_merges.is_rehearsal && !self.cx.catalog[id].config.blocks_merges();
        if self.blocked_merges.lacks_memory(from, id) {
            self.unblock(from, id);
        } else if is_rehearsed && !self.has_initial_writes(from, id) {
            // The table would merge automatically, but an operator has told this node to block all
            // merges in order to preview them (a *rehearsal*). The peer does not know that, so tell
            // it to block the merge too.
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

    /// Returns true if this copy has all writes that `peer` had when the merge was blocked.
    fn has_initial_writes(&self, peer: Incarnation, id: TableId) -> bool {
        let theirs = self.blocked_merges.get(peer, id).and_then(|blocked| blocked.theirs.as_ref());
        theirs.is_some_and(|theirs| self.unseen(id, theirs).is_empty())
    }

    /// Returns true if this copy has all writes that `peer` has reported.
    fn has_reported_writes(&self, peer: Incarnation, id: TableId) -> bool {
        self.reported(peer, id).is_some_and(|seen| self.unseen(id, &seen).is_empty())
    }

    /// Returns true if this copy has all writes that `peer` has reported, and all that the peers
    /// which replicate the table have reported.
    ///
    /// Unblocking `peer` then brings nothing new, so it is safe even during the initial sync.
    /// Without this exception, nodes that restart from snapshots and request syncs from each other
    /// in a ring would wait for ever.
    fn has_all_of(&self, peer: Incarnation, id: TableId) -> bool {
        let mut peers = self.replication[id].peers().chain([peer]);
        peers.all(|peer| self.has_reported_writes(peer, id))
    }

    /// Handles the end of a table's first sync. From now on, the table belongs to the side that it
    /// was copied from, so the comparisons with the blocked peers start from its new content.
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

    /// Starts replicating with the blocked `peer` if this node is merely behind it, so that no
    /// decision is needed. That is the case if the peer has all writes that this replica had when
    /// the merge was blocked. If this node has taken a side of a partition, the peer must have that
    /// side's writes too (see "Adopting a side" above).
    ///
    /// The node that is behind unblocks first, because only that node knows which side it takes. A
    /// table in its initial sync unblocks nobody, because it could get the writes of two sides.
    fn compare(&mut self, peer: Incarnation, id: TableId) {
        // Two nodes that have not joined a cluster belong to no side of a partition. If they
        // unblocked each other, each would begin an initial sync from the other. A table in its
        // initial sync unblocks nobody, so both would keep blocking the nodes that have the
        // records.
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

/// The periodic work for merges that stay blocked.
impl<T: TableHost> MergeControl<'_, T> {
    /// Rechecks the blocked peers of the `awake` tables. A peer that has stayed blocked for long
    /// enough counts as being on another side of a partition. The merge with such a peer is
    /// previewed, and is decided here if the policy is `larger_side_wins`.
    pub(super) fn tick(&mut self, awake: &[TableId]) {
        for (peer, id) in self.blocked_merges.within(awake) {
            // No report could be sent during the initial sync.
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
                self.on_merge_request(peer, id);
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
            // Wait if this node has just begun to sync with one side of the partition, and still
            // lacks some of that side's writes. A preview of the merge with `peer` would miss the
            // conflicts with those writes.
            if self.blocked_merges.withholds_content(peer, id) && self.is_changing_sides(id) {
                continue;
            }
            self.send_side(peer, id);
            self.refresh_preview(peer, id);
            self.apply_larger_side_wins(peer, id);
        }
    }

    /// Returns true if the two nodes were on different sides of a partition: the merge has been
    /// blocked for so long that no report in flight could still unblock it.
    ///
    /// If this node has all of the peer's writes, the peer may merely be behind. Such a peer counts
    /// only once it has itself said that the merge is blocked.
    fn has_diverged(&self, peer: Incarnation, id: TableId) -> bool {
        // Three intervals leave time for the reports that may unblock the merge.
        let long = 3 * self.cx.settings.sync_interval;
        let lasts = |blocked: &BlockedPeer| {
            blocked.theirs.is_some() && self.now.since(blocked.since) >= long
        };
        !self.is_in_initial_sync(id)
            && self.blocked_merges.get(peer, id).is_some_and(lasts)
            && (self.blocked_merges.get(peer, id).is_some_and(|blocked| blocked.side.is_some())
                || !self.has_reported_writes(peer, id))
    }

    /// Returns the number of nodes on this node's side of the partition, and their lowest name. The
    /// policy `larger_side_wins` compares that with the side of the peer `other`.
    fn side(&self, other: Incarnation, id: TableId) -> SideSize {
        let blocked = self.blocked_merges.get(other, id);
        let counts =
            |peer: &Incarnation| blocked.is_none_or(|blocked| !blocked.newcomers.contains(peer));
        let names =
            || self.replication[id].peers().filter(counts).map(|peer| self.cx.links.name(peer));
        (names().count() as u32 + 1, names().fold(&*self.cx.settings.id.name, Ord::min).into())
    }

    /// Sends a peer the message that its merge is blocked, with the size of this side.
    fn send_blocked(&mut self, to: Incarnation, table: TableId, must_block: bool) {
        let (nodes, lowest) = self.side(to, table);
        self.cx.effects.send(to, Message::MergeBlocked { table, nodes, lowest, must_block });
    }

    /// Sends a blocked peer the number of nodes on this side whenever it changes. With
    /// `larger_side_wins`, an outdated number could make each side wait for the other side to win.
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

    /// Runs the sync that a blocked merge currently needs, and repeats it if its response has
    /// stalled. Before a decision, that is a *preview*, which shows what the merge would change.
    /// After this node's side has won, it is the sync that finds the peer's writes to override.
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
        self.cx.abandon_stalled_sync(self.now, peer, id);
        self.cx.start_sync(self.now, peer, id, goal);
    }

    /// Stores the completed preview of a merge.
    pub(super) fn on_previewed(&mut self, peer: Incarnation, id: TableId, preview: Preview) {
        if let Some(blocked) = self.blocked_merges.get_mut(peer, id) {
            blocked.preview = Some((preview, self.now));
        }
        self.apply_larger_side_wins(peer, id);
    }
}

/// Deciding a blocked merge, by the policy `larger_side_wins` or for an operator.
impl<T: TableHost> MergeControl<'_, T> {
    /// Unblocks a peer because an operator or the policy has decided to merge, whatever the peer's
    /// side has written.
    pub(super) fn merge(&mut self, peer: Incarnation, id: TableId) {
        self.blocked_merges.sources.insert((id, peer));
        self.release(peer, id);
    }

    /// Applies the policy `larger_side_wins`. Sides without a conflict merge. Otherwise the side
    /// with more nodes wins, and on a tie the side whose lowest node name is greater.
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
        // The node with the lowest name decides for its side. If it has no link to the peer,
        // another node decides after a while.
        let leads = mine.1 == self.cx.settings.id.name;
        let long = self.now.since(*since) >= 10 * self.cx.settings.sync_interval;
        if mine > *theirs && (leads || long) {
            self.begin_override(peer, id);
        }
    }

    /// Makes this node's side of the partition win against the side of `peer`. The peer gets all
    /// writes that are made here from now on. Before any of the peer's data is applied, the writes
    /// that only its side made are found and overridden.
    fn begin_override(&mut self, peer: Incarnation, id: TableId) {
        // Start sending ops only once. A second `Effect::Attach` would make the table count ops as
        // acknowledged that the peer has never acknowledged.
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

    /// Carries out an operator's approval: merges the table with every peer with which its merge
    /// was blocked.
    pub(super) fn approve(&mut self, name: &str) -> Result<(), AdminError> {
        self.blocked_peers_of(name)?.into_iter().for_each(|(peer, id)| self.merge(peer, id));
        Ok(())
    }

    /// Carries out an operator's choice of this node's side of a partition. Its content replaces
    /// that of every peer whose merge of the table waits for a decision.
    pub(super) fn choose(&mut self, name: &str) -> Result<(), AdminError> {
        let mut blocked = self.blocked_peers_of(name)?;
        blocked.retain(|(peer, id)| !self.blocked_merges.lacks_memory(*peer, *id));
        let table = self.cx.catalog.id_of(name);
        // A table in its initial sync cannot be chosen as a side yet.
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

    /// Starts or ends a rehearsal, in which every table blocks its merges so that operators can
    /// preview them. At its end, the tables with `merge=auto` merge.
    pub(super) fn rehearse(&mut self, on: bool) {
        self.blocked_merges.is_rehearsal = on;
        let blocked: Vec<_> = self.blocked_merges.blocked.keys().copied().collect();
        for (id, peer) in blocked {
            if !on
                && !self.cx.catalog[id].config.blocks_merges()
                && !self.blocked_merges.lacks_memory(peer, id)
            {
                self.release(peer, id);
            }
        }
    }
}

/// Merges that are blocked for lack of memory (rule "Memory for a sync").
impl<T: TableHost> MergeControl<'_, T> {
    /// Blocks the merge with `peer`, because this node lacks the memory for the `bytes` by which
    /// the table would grow. Informs the peer.
    pub(super) fn on_need(&mut self, peer: Incarnation, id: TableId, bytes: u64) {
        let missing = self.missing(id, bytes).max(1);
        let earlier = self.blocked_merges.get(peer, id).and_then(|blocked| blocked.need);
        // Measuring the merge's size again transfers the entire difference. So pause for ten times
        // as long as the last measurement took.
        let took = earlier.map_or(0, |need| self.now.since(need.due));
        let due = self.now.plus(10 * took.max(self.cx.settings.sync_interval));
        self.note_shortfall(peer, id, |blocked| {
            blocked.need = Some(UnmetNeed { bytes, missing, due })
        });
        self.send_missing_bytes(peer, id, missing);
    }

    /// Blocks `peer`, which lacks `missing` bytes for the merge. 0 means that it has enough memory
    /// again.
    pub(super) fn on_out_of_memory(&mut self, peer: Incarnation, id: TableId, missing: u64) {
        if missing > 0 {
            self.note_shortfall(peer, id, |blocked| blocked.peer_lacks = Some(missing));
        } else {
            self.restart_comparison(peer, id, |blocked| blocked.peer_lacks = None);
        }
    }

    /// Continues the merge with `peer`, for which this node now has enough memory.
    pub(super) fn on_enough_memory(&mut self, peer: Incarnation, id: TableId) {
        if !self.cx.catalog[id].config.blocks_merges() {
            return self.release(peer, id);
        }
        // Both sides may have written meanwhile, and this table's config then needs a decision.
        self.send_missing_bytes(peer, id, 0);
        self.restart_comparison(peer, id, |blocked| blocked.need = None);
    }

    /// Applies `change`. If neither node lacks memory afterwards, starts to compare the two copies
    /// again, as on a new link.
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

    /// Checks whether the merge fits now. Repeats the size estimate when that is due, because the
    /// peer's table may have shrunk.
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
            self.cx.abandon_stalled_sync(self.now, peer, id);
            self.cx.start_sync(self.now, peer, id, SyncGoal::Estimate);
        }
    }
}

/// The size of a side: the number of its nodes, and their lowest name, which breaks ties.
type SideSize = (u32, String);

/// Keeping this node from connecting two sides of a partition that must not merge yet. The node
/// commits itself to one side, and accepts no sync from the other (see "Adopting a side" above).
impl<T: TableHost> MergeControl<'_, T> {
    /// Takes the side of `peer`: *adopts* those of its `writes` that this copy lacks. From now on,
    /// this node unblocks only peers that have these writes too.
    fn adopt(&mut self, peer: Incarnation, id: TableId, writes: &VersionVector) {
        let news = self.unseen(id, writes);
        if news.is_empty() || !self.blocks_merges(id) {
            return;
        }
        self.blocked_merges.adopted.entry(id).or_default().join(&news);
        if self.blocked_merges.sources.insert((id, peer)) {
            self.blocked_merges.sources.retain(|(table, source)| *table != id || *source == peer);
        }
        // A blocked merge has a preview, which shows the operator what the merge would do. The
        // existing previews do not show the conflicts with the newly adopted writes, so discard
        // them.
        for ((table, other), blocked) in &mut self.blocked_merges.blocked {
            if *table == id
                && blocked.stage == BlockStage::Diverged
                && blocked.shortfall().is_none()
            {
                blocked.preview = None;
                self.cx.catalog.with(id, |table| table.abandon(*other));
            }
        }
    }

    /// Takes the side of `peer` in a partition, if its `writes` include some from nodes that do not
    /// replicate the table with this node. This node *adopts* those writes: from now on, it
    /// unblocks only peers that have them too.
    ///
    /// Each origin is adopted only once. Otherwise the adopted writes would grow while clients keep
    /// writing, and a peer that merely lags would never have all of them.
    fn adopt_foreign(&mut self, peer: Incarnation, id: TableId, writes: &VersionVector) {
        let is_new =
            |origin| self.blocked_merges.adopted.get(&id).is_none_or(|it| it.seq_of(origin) == 0);
        let news = self.foreign(id, writes).iter().filter(|(origin, _)| is_new(*origin)).collect();
        self.adopt(peer, id, &news);
    }

    /// Takes the same side of a partition as the peers that already replicate the table with this
    /// node.
    ///
    /// For example, this node replicates with C, and C reports writes of A, which does not
    /// replicate with this node. This node adopts A's writes before any sync has brought them, and
    /// so will unblock only peers that have them too.
    fn adopt_from_side(&mut self, id: TableId) {
        for peer in self.replication[id].peers().collect::<Vec<_>>() {
            if let Some(seen) = self.reported(peer, id).filter(|_| !self.is_rival(peer, id)) {
                self.adopt_foreign(peer, id, &seen);
            }
        }
    }

    /// Returns true if `writes` include the writes of the side of a partition that this node has
    /// taken (its *adopted* writes), or if the node has taken no side.
    fn includes_adopted(&self, id: TableId, writes: &VersionVector) -> bool {
        self.blocked_merges.adopted.get(&id).is_none_or(|adopted| writes.includes(adopted))
    }

    /// Returns true if the table has begun to sync with one side of a partition, and still lacks
    /// some writes of that side. Until it has them, it cannot preview or decide the merge with
    /// another side.
    ///
    /// For an open table, this is true only while a peer has some of the missing writes.
    fn is_changing_sides(&self, id: TableId) -> bool {
        let is_coming = || {
            let Some(adopted) = self.blocked_merges.adopted.get(&id) else { return false };
            let missing = self.unseen(id, adopted);
            let peers = self.replication[id].peers().filter(|peer| !self.is_rival(*peer, id));
            let mut reports = peers.filter_map(|it| self.reported(it, id));
            reports.any(|seen| missing.beyond(&seen) != missing)
        };
        self.blocked_merges.lacks_adopted(self.cx, id)
            && (!self.cx.catalog[id].writable || is_coming())
    }

    /// Returns those `writes` that may come from another side of a partition. This node has not
    /// applied them, does not expect them from the side that it has taken, and does not replicate
    /// the table with their origins.
    fn foreign(&self, id: TableId, writes: &VersionVector) -> VersionVector {
        let adopted =
            |origin| self.blocked_merges.adopted.get(&id).map_or(0, |it| it.seq_of(origin));
        let is_foreign = |(origin, seq): &(Incarnation, u64)| {
            *seq > adopted(*origin) && !self.replication[id].has_peer(*origin)
        };
        self.unseen(id, writes).iter().filter(is_foreign).collect()
    }

    /// Returns true if `peer`, whose replica has `writes`, is a *rival*: it has taken another side
    /// of a partition than this node.
    ///
    /// For example, the merge of A and B is blocked, and this node has taken A's side. A peer that
    /// has B's writes, but lacks A's, is a rival.
    fn is_rival_with(&self, peer: Incarnation, id: TableId, writes: &VersionVector) -> bool {
        !self.blocked_merges.sources.contains(&(id, peer))
            && !self.includes_adopted(id, writes)
            && !self.foreign(id, writes).is_empty()
    }

    /// Returns true if the reports of `peer` show that it is a *rival*: it has taken another side
    /// of a blocked merge than this node. A sync with it would merge the two sides.
    pub(super) fn is_rival(&self, peer: Incarnation, id: TableId) -> bool {
        self.has_adopted(id)
            && self.reported(peer, id).is_some_and(|seen| self.is_rival_with(peer, id, &seen))
    }

    fn has_adopted(&self, id: TableId) -> bool {
        self.blocks_merges(id) && self.blocked_merges.adopted.contains_key(&id)
    }

    /// Abandons the sync with `peer` if its response would bring the writes of another side of a
    /// partition than the one that this node has taken. That would merge the two sides without a
    /// decision. Otherwise this node takes the peer's side (see "Adopting a side" above).
    ///
    /// `high_water_mark` has the writes that the response may include beyond those that the peer
    /// has reported.
    pub(super) fn check_response(
        &mut self,
        (peer, id, session): (Incarnation, TableId, u64),
        high_water_mark: impl Iterator<Item = (Incarnation, u64)>,
    ) {
        let is_open = || self.cx.catalog.with(id, |table| table.goal(peer, session).is_some());
        if !self.blocks_merges(id) || !self.replication[id].has_peer(peer) || !is_open() {
            return;
        }
        let reported = self.reported(peer, id).unwrap_or_default();
        let writes = reported.iter().chain(high_water_mark).collect();
        if self.has_adopted(id) && self.is_rival_with(peer, id, &writes) {
            self.replication.postpone(self.cx, peer, id);
        } else {
            self.adopt_foreign(peer, id, &writes);
        }
    }

    /// Finds the *rivals* in the `awake` tables: peers that still replicate a table with this node,
    /// but have taken another side of a blocked merge. Sends each the message `MergeBlocked`, and
    /// returns them with their tables.
    pub(super) fn notify_rivals(&mut self, awake: &[TableId]) -> BTreeSet<(Incarnation, TableId)> {
        awake.iter().for_each(|id| self.trim_adopted(*id));
        let mut sources = mem::take(&mut self.blocked_merges.sources);
        sources.retain(|(id, _)| self.has_adopted(*id));
        self.blocked_merges.sources = sources;
        let concerned: BTreeSet<_> =
            awake.iter().copied().filter(|id| self.has_adopted(*id)).collect();
        let mut rivals = BTreeSet::new();
        for id in concerned {
            for peer in self.replication[id].peers().collect::<Vec<_>>() {
                if self.is_rival(peer, id) {
                    self.send_blocked(peer, id, false);
                    rivals.insert((peer, id));
                }
            }
        }
        rivals
    }

    /// Returns true if every other node has ended, or has been linked for long enough to report its
    /// writes. No node can then return with writes that this node does not know of.
    fn has_all_reports(&self) -> bool {
        let cx = &*self.cx;
        let long = 3 * cx.settings.sync_interval;
        // The reports on a new link may still be in flight.
        let has_reported =
            |peer| cx.links.get(peer).is_some_and(|it| self.now.since(it.since) >= long);
        let mut nodes = cx.nodes.others().map(|entry| entry.node.id.incarnation());
        nodes.all(|node| has_reported(node) || cx.liveness.has_ended(node))
    }

    /// Returns true if a table that is not open yet cannot complete its initial sync. It has lost
    /// the peer that it was copying from. And no blocked peer can take over, because each lacks
    /// writes that the table already has, or expects from the lost peer's side. A node without a
    /// link might still continue the sync: see `has_all_reports`.
    fn is_stranded(&self, id: TableId) -> bool {
        let fits = |peer| {
            let seen = self.reported(peer, id).unwrap_or_default();
            self.includes_adopted(id, &seen)
                && self
                    .blocked_merges
                    .get(peer, id)
                    .is_none_or(|blocked| seen.includes(&blocked.mine))
        };
        !self.cx.catalog[id].writable
            && !self.is_in_initial_sync(id)
            && self.blocked_merges.peers(id).any(|peer| self.blocked_merges.is_diverged(peer, id))
            && !self.blocked_merges.peers(id).any(fits)
    }

    /// Returns the part of the table's *high-water mark* that may still arrive. The mark has the
    /// writes that a table which is catching up is still waiting for.
    ///
    /// The table drops the mark by itself when no missing write can arrive, but this module cannot
    /// wait for that. For example, node B adopts A.1 to A.4 from a sync that breaks off, and A
    /// crashes. Node C has only A.1 to A.3, and writes of another origin. B keeps the mark because
    /// C has A.1, but refuses C's syncs because C lacks A.4. So B would wait for ever.
    ///
    /// So once all nodes have reported, a write counts only if a linked peer has it. Here B keeps
    /// A.1 to A.3, and C is no longer a rival.
    fn reachable_high_water_mark(&self, id: TableId) -> VersionVector {
        let mark = self.cx.catalog.with(id, |table| table.high_water_mark_beyond_seen());
        if !self.has_all_reports() {
            return mark;
        }
        if self.is_stranded(id) {
            return VersionVector::default();
        }
        let mut available = VersionVector::default();
        let linked = self.replication[id].peers().chain(self.blocked_merges.peers(id));
        linked.filter_map(|peer| self.reported(peer, id)).for_each(|seen| available.join(&seen));
        mark.iter().map(|(origin, seq)| (origin, seq.min(available.seq_of(origin)))).collect()
    }

    /// Shrinks the table's *adopted* writes, which a peer must have to count as being on this
    /// node's side of a partition. Removes the writes that will never arrive. Removes all of them
    /// once this node and every linked peer have them.
    fn trim_adopted(&mut self, id: TableId) {
        let Some(adopted) = self.blocked_merges.adopted.get(&id) else { return };
        let sources = || self.replication[id].peers();
        if sources()
            .any(|peer| self.cx.catalog.with(id, |table| table.sync_activity(peer).is_some()))
        {
            return;
        }
        let seen = self.cx.catalog.with(id, |table| table.seen());
        let mut coming = self.reachable_high_water_mark(id);
        coming.join(&seen);
        sources().filter_map(|peer| self.reported(peer, id)).for_each(|it| coming.join(&it));
        let kept = adopted.iter().map(|(origin, seq)| (origin, seq.min(coming.seq_of(origin))));
        let kept: VersionVector = kept.collect();
        let has_them = |peer| self.reported(peer, id).is_some_and(|seen| seen.includes(&kept));
        if seen.includes(&kept) && sources().chain(self.blocked_merges.peers(id)).all(has_them) {
            self.blocked_merges.adopted.remove(&id);
        } else {
            self.blocked_merges.adopted.insert(id, kept);
        }
    }

    /// Blocks the merge with a peer that used to replicate the table, but has taken another side
    /// than this node. Tells the peer to block the merge too.
    pub(super) fn block_rival(&mut self, peer: Incarnation, id: TableId) {
        self.send_blocked(peer, id, true);
        self.block_again(peer, id);
        self.blocked_merges.set_peer_end(peer, id, PeerEnd::Notified);
    }
}
