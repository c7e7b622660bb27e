//! Keeps a node without writes of its own from connecting two sides of a partition whose merge is
//! blocked (rule "Siblings").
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

use super::{BlockStage, BlockedMerges, MergeControl, PeerEnd};
use crate::causality::VersionVector;
use crate::id::{Incarnation, TableId};
use crate::node::catalog::TableHost;
use crate::node::context::Context;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::mem;

impl BlockedMerges {
    /// Returns true if a table has taken one side of a blocked merge, and has not yet received all
    /// writes that it has *adopted* (committed itself to having) from that side.
    pub(crate) fn lacks_adopted(&self, cx: &Context<impl TableHost>, id: TableId) -> bool {
        let has = |writes| cx.catalog.with(id, |table| table.origins().covers_all(writes));
        !self.adopted.get(&id).is_none_or(has)
    }
}

impl<T: TableHost> MergeControl<'_, T> {
    /// Takes the side of `peer`: *adopts* those of its `writes` that this copy lacks. From now on,
    /// this node unblocks only peers that have these writes too.
    pub(super) fn adopt(&mut self, peer: Incarnation, id: TableId, writes: &VersionVector) {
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

    /// Adopts (commits this copy to having) those `writes` of `peer` whose origins do not replicate
    /// the table with this node.
    ///
    /// Each origin is adopted only once. Otherwise the adopted writes would grow while clients keep
    /// writing, and a peer that merely lags would never have all of them.
    fn adopt_foreign(&mut self, peer: Incarnation, id: TableId, writes: &VersionVector) {
        let is_new =
            |origin| self.blocked_merges.adopted.get(&id).is_none_or(|it| it.seq_of(origin) == 0);
        let news = self.foreign(id, writes).iter().filter(|(origin, _)| is_new(*origin)).collect();
        self.adopt(peer, id, &news);
    }

    /// Follows the side that this node's own peers have taken. If they report writes whose origins
    /// do not replicate the table with this node, adopts those writes before any sync has brought
    /// them.
    pub(super) fn adopt_from_side(&mut self, id: TableId) {
        for peer in self.replication[id].peers().collect::<Vec<_>>() {
            if let Some(seen) = self.reported(peer, id).filter(|_| !self.is_rival(peer, id)) {
                self.adopt_foreign(peer, id, &seen);
            }
        }
    }

    /// Returns true if `writes` include all writes that this copy has adopted, which means
    /// committed itself to having when it took a side.
    pub(super) fn includes_adopted(&self, id: TableId, writes: &VersionVector) -> bool {
        self.blocked_merges.adopted.get(&id).is_none_or(|adopted| writes.includes(adopted))
    }

    /// Returns true if the table has taken a side, but has not received all writes that it has
    /// adopted from that side. Until then, it cannot preview or decide a merge for the side.
    ///
    /// For an open table, this is true only while a peer has some of the missing writes.
    pub(super) fn is_changing_sides(&self, id: TableId) -> bool {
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

    /// Returns those `writes` that this copy has neither applied nor adopted, and whose origins do
    /// not replicate the table with this node.
    fn foreign(&self, id: TableId, writes: &VersionVector) -> VersionVector {
        let adopted =
            |origin| self.blocked_merges.adopted.get(&id).map_or(0, |it| it.seq_of(origin));
        let is_foreign = |(origin, seq): &(Incarnation, u64)| {
            *seq > adopted(*origin) && !self.replication[id].has_peer(*origin)
        };
        self.unseen(id, writes).iter().filter(is_foreign).collect()
    }

    /// Returns true if `peer`, whose copy has `writes`, is a *rival*: it has taken another side
    /// than this node. Such a peer lacks writes that this node has adopted, and has writes of other
    /// origins that this node must not get.
    fn is_rival_with(&self, peer: Incarnation, id: TableId, writes: &VersionVector) -> bool {
        !self.blocked_merges.sources.contains(&(id, peer))
            && !self.includes_adopted(id, writes)
            && !self.foreign(id, writes).is_empty()
    }

    /// Returns true if the reports of `peer` show that it is a *rival*: it has taken another side
    /// of a blocked merge than this node. A sync with it would merge the two sides.
    pub(crate) fn is_rival(&self, peer: Incarnation, id: TableId) -> bool {
        self.has_adopted(id)
            && self.reported(peer, id).is_some_and(|seen| self.is_rival_with(peer, id, &seen))
    }

    fn has_adopted(&self, id: TableId) -> bool {
        self.blocks_merges(id) && self.blocked_merges.adopted.contains_key(&id)
    }

    /// Checks that a sync response of `peer` does not bring the writes of an opposing side, and
    /// abandons the sync if it does. Otherwise this node takes the peer's side: it adopts the
    /// response's writes whose origins do not replicate the table with this node.
    ///
    /// `high_water_mark` has the writes that the response may include beyond those that the peer
    /// has reported.
    pub(crate) fn check_response(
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
    pub(crate) fn notify_rivals(&mut self, awake: &[TableId]) -> BTreeSet<(Incarnation, TableId)> {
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
    /// the peer that it was copying from, and no blocked peer has all writes that the table already
    /// has or has adopted. A node without a link might still continue the sync: see
    /// `has_all_reports`.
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
        let mark = self.cx.catalog.with(id, |table| table.ahead());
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

    /// Ends this node's commitment to a side as far as it is no longer useful. Forgets the adopted
    /// writes that will never arrive, and all adopted writes once every linked peer has them.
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
    pub(crate) fn block_rival(&mut self, peer: Incarnation, id: TableId) {
        self.send_blocked(peer, id, true);
        self.block_again(peer, id);
        self.blocked_merges.set_peer_end(peer, id, PeerEnd::Notified);
    }
}
