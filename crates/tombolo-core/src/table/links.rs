//! Links to peers: acknowledgements, reports, and the progress that follows from them (rules 3, 6).

use super::{OpArrival, Table};
use crate::clock::{Dot, VersionVector};
use crate::id::Incarnation;
use crate::progress::PeerProgress;
use crate::roster::Roster;
use crate::store::Store;
use crate::time::Millis;
use alloc::collections::BTreeSet;
use alloc::sync::Arc;

impl<S: Store> Table<S> {
    /// Starts sending our ops to `peer`. Returns the number for the `Attach` message: our last op
    /// that is not sent to the peer.
    pub fn attach(&mut self, peer: Incarnation) -> u64 {
        let base = self.resume();
        self.peers.attach(peer, base);
        base
    }

    /// Notes that the ops go on to a peer that may have missed some. Returns the number for the
    /// `Attach` message.
    pub fn resume(&mut self) -> u64 {
        // That number shows no gap among the ops that a leader has passed on, such as those of
        // other sites. Their origins may have lost their links to this node since.
        if self.is_ordered {
            self.content.replica_mut().note_unrelayed();
        }
        self.peers.set_gap(self.seen());
        self.last_written()
    }

    /// Returns false if [`Table::may_overtake`] is false for every write.
    #[inline]
    pub fn may_overtake_any(&self) -> bool {
        self.has_remote_peers() || !self.peers.gap().is_empty()
    }

    /// Returns true if a linked peer may apply this node's next op long before the write `dot`,
    /// which is on its way between two other sites, or waits for a sync.
    pub fn may_overtake(&self, dot: Dot) -> bool {
        let is_crossing =
            self.has_remote_peers() && dot.origin != self.me() && dot.seq > self.stable(dot.origin);
        is_crossing || self.peers.gap().covers(dot) && !self.all_have_reported(dot)
    }

    fn all_have_reported(&self, dot: Dot) -> bool {
        self.peers.iter().all(|(peer, _)| self.has_reported(peer, dot))
    }

    fn forget_filled_gap(&mut self) {
        if self.peers.gap().iter().all(|(origin, seq)| self.all_have_reported(Dot { origin, seq }))
        {
            self.peers.set_gap(VersionVector::default());
        }
    }

    /// Returns true if our ops go to `peer`.
    pub fn is_attached(&self, peer: Incarnation) -> bool {
        self.peers.get(peer).is_some()
    }

    /// Notes where the ops of `peer` on the link start.
    pub fn on_attach(&mut self, peer: Incarnation, seq: u64) -> OpArrival {
        let dropped = self.peers.on_attach(peer, seq, self.content.replica_mut());
        if dropped { OpArrival::Gap } else { OpArrival::InOrder }
    }

    /// Forgets the state of the link to `peer`, which is gone. Events and reports that arrived
    /// stay: `seen` never shrinks, so a report remains true.
    pub fn detach(&mut self, peer: Incarnation) {
        self.content.replica_mut().reclaimed_mut().note_possibly_shared();
        self.peers.detach(peer);
        self.forget_filled_gap();
        self.waiting_ops.forget(peer);
        self.responses.close(peer);
        self.syncs.forget(peer);
    }

    /// The peers that our ops go to, with the progress of each.
    pub fn attached_peers(&self) -> impl Iterator<Item = (Incarnation, &PeerProgress)> {
        self.peers.iter()
    }

    /// The sequence number to acknowledge to `peer`; `None` if the peer is not attached.
    pub fn ack_for(&mut self, peer: Incarnation) -> Option<u64> {
        self.peers.get_mut(peer).map(PeerProgress::ack)
    }

    /// Notes that `peer` acknowledged our ops up to `seq`.
    pub fn on_ack(&mut self, peer: Incarnation, seq: u64) {
        // A faulty peer may acknowledge ops that were not written yet.
        let seq = seq.min(self.last_written());
        if let Some(progress) = self.peers.get_mut(peer) {
            progress.on_ack(seq);
        }
    }

    /// The last op of this node that is acknowledged by every peer for which writers wait. Without
    /// such a peer, the last write.
    pub fn acked_by_all(&self) -> u64 {
        self.peers.acked_by_all().unwrap_or_else(|| self.last_written())
    }

    /// Sets the peers that no writer waits for: they are silent, or their links keep breaking.
    pub fn set_skipped(&mut self, peers: BTreeSet<Incarnation>) {
        self.peers.set_skipped(peers);
    }

    /// Keeps writers from waiting for `peer` until it has all that this node has written so far.
    pub(crate) fn skip_until_caught_up(&mut self, peer: Incarnation) {
        let last = self.last_written();
        if let Some(progress) = self.peers.get_mut(peer) {
            progress.skip_until(last);
        }
    }

    /// Sets the linked peers in other sites, if the table is zonal. No writer waits for them.
    pub fn set_remote(&mut self, peers: BTreeSet<Incarnation>) {
        self.peers.set_remote(peers);
    }

    /// Returns true if writers wait for `peer` when it is linked.
    pub fn is_awaited(&self, peer: Incarnation) -> bool {
        self.peers.is_awaited(peer)
    }

    /// Returns true if `peer` has acknowledged every op that this node had written at the previous
    /// call.
    pub fn has_caught_up(&mut self, peer: Incarnation) -> bool {
        let last = self.last_written();
        self.peers.get_mut(peer).is_some_and(|progress| progress.has_caught_up(last))
    }

    /// Returns true if the ops of `peer` are taken in as they come: none before them is missing, no
    /// sync with it is open, and the table is not paused.
    pub fn is_current(&self, peer: Incarnation) -> bool {
        let is_contiguous = self.peers.get(peer).is_some_and(PeerProgress::is_contiguous);
        is_contiguous && !self.paused && self.sync_activity(peer).is_none()
    }

    /// Returns true if the op `dot` of a linked peer was taken in, after a gap or not.
    pub fn has_applied(&self, dot: Dot) -> bool {
        self.peers.has_applied(dot, self.content.replica())
    }

    /// Returns true if a linked peer is known to have the write `dot`, of whatever origin.
    pub fn peer_has(&self, peer: Incarnation, dot: Dot) -> bool {
        if dot.origin == self.me() {
            return self.peers.get(peer).is_some_and(|progress| progress.has(dot.seq));
        }
        self.has_reported(peer, dot)
    }

    /// Returns true if a single linked peer is known to have every write that `seen` covers.
    pub fn is_shared(&self, seen: &VersionVector) -> bool {
        let has_all =
            |peer| seen.iter().all(|(origin, seq)| self.peer_has(peer, Dot { origin, seq }));
        self.peers.iter().any(|(peer, _)| has_all(peer))
    }

    /// Sets the other members of the cluster.
    pub fn set_nodes(&mut self, others: BTreeSet<Incarnation>) {
        // No member can send a strict table an older write.
        if !self.is_strict && others != *self.nodes() {
            self.content.replica_mut().reclaimed_mut().note_possibly_shared();
            self.save_last_reports(&others);
            self.stability.set_nodes(others);
        }
    }

    /// The other members of the cluster.
    pub fn nodes(&self) -> &BTreeSet<Incarnation> {
        self.stability.nodes()
    }

    /// Returns true if a counted report of `node` covers `writes`. This node then has all that
    /// the member wrote before it had them (rule 6).
    pub fn is_confirmed_by(&self, node: Incarnation, writes: &VersionVector) -> bool {
        let replica = self.content.replica();
        writes.iter().all(|(origin, seq)| {
            seq <= self.stability.stable_among(|it| it == node, origin, replica)
        })
    }

    /// Sets the roster of the cluster, which the table only keeps for its writers.
    pub fn set_roster(&mut self, roster: Arc<Roster>) {
        self.roster = roster;
    }

    /// The roster of the cluster.
    pub fn roster(&self) -> &Arc<Roster> {
        &self.roster
    }

    /// Returns true if a member of the cluster may be on another side of a network partition: it
    /// has no link to this node, or their merge has not ended.
    #[inline]
    pub fn lacks_nodes(&self) -> bool {
        self.peers.has_merging_peers() || self.absent().next().is_some()
    }

    /// Notes whether a linked peer may have another leader, because their merge has not ended.
    pub(crate) fn set_has_merging_peers(&mut self, has_merging_peers: bool) {
        self.peers.set_has_merging_peers(has_merging_peers);
    }

    /// Returns true if a member without a link has reported the write `dot`, or if the write comes
    /// from a process without a link.
    pub fn absent_may_have(&self, Dot { origin, seq }: Dot) -> bool {
        let is_foreign = origin != self.me() && !self.is_attached(origin);
        self.absent().any(|node| is_foreign || self.stability.seq_of(node, origin) >= seq)
    }

    fn absent(&self) -> impl Iterator<Item = Incarnation> {
        self.stability.nodes().iter().copied().filter(|node| !self.is_attached(*node))
    }

    /// Adds a report: the member `about` has seen `changes`, in addition to its earlier reports.
    ///
    /// Returns true if `about` has seen an event that this node lacks, and there is no link to the
    /// event's origin. Only a sync with the peer that sent the report will bring it.
    pub fn on_report(
        &mut self,
        about: Incarnation,
        changes: &VersionVector,
        fingerprint: u64,
        now: Millis,
    ) -> bool {
        let me = self.me();
        // Ignore a report about this node itself, which another node has relayed.
        if about == me {
            return false;
        }
        // A report also counts as an acknowledgement of our ops.
        let reported_seq = changes.seq_of(me).min(self.last_written());
        match self.peers.get_mut(about) {
            Some(progress) => progress.on_reported(reported_seq),
            // The member gets writes through other nodes, and no link here breaks when that ends.
            None => self.content.replica_mut().reclaimed_mut().note_possibly_shared(),
        }
        let is_news = |(origin, seq)| seq > self.stability.seq_of(about, origin);
        if self.syncs.has_refused(about) && changes.iter().any(is_news) {
            self.syncs.on_offer(about);
        }
        self.stability.on_report(about, changes, fingerprint, self.content.replica(), now);
        self.forget_filled_gap();
        let replica = self.content.replica();
        // Ops of a linked origin come by its own link, and a gap among them is noticed there.
        let is_unseen = |origin, seq| seq > replica.origins().seen(origin) && origin != me;
        changes.iter().any(|(origin, seq)| is_unseen(origin, seq) && !self.gets_ops(origin))
    }

    /// Returns true if the ops of `origin` arrive here, from the origin or passed on by a peer.
    fn gets_ops(&self, origin: Incarnation) -> bool {
        let relay = self.role.relay.as_ref();
        let relay = relay.filter(|relay| relay.leader == origin || self.has_remote_peers());
        let parent = relay.and_then(|relay| self.peers.get(relay.parent));
        self.is_attached(origin) || parent.is_some_and(|parent| parent.relays(origin))
    }

    /// Returns true if `node` has made the write `dot`, or has reported it.
    pub(crate) fn has_reported(&self, node: Incarnation, dot: Dot) -> bool {
        node == dot.origin || self.stability.seq_of(node, dot.origin) >= dot.seq
    }

    /// The `seen` and the fingerprint that `peer` reported last.
    pub fn reported(&self, peer: Incarnation) -> Option<(VersionVector, u64)> {
        self.stability.reported(peer)
    }

    /// Milliseconds for which `peer` is known to have been ahead of this node.
    pub fn behind(&self, peer: Incarnation, now: Millis) -> u64 {
        self.stability.behind(peer, now)
    }

    /// Returns true if `peer` is known to have seen an event that we have not.
    pub fn is_behind(&self, peer: Incarnation) -> bool {
        self.stability.is_behind(peer)
    }

    /// Returns true if `peer` has the same `seen` as this node, but a different fingerprint.
    pub fn differs(&self, peer: Incarnation) -> bool {
        self.difference(peer).is_some()
    }

    /// The difference of the fingerprints, if [`Table::differs`].
    pub(crate) fn difference(&self, peer: Incarnation) -> Option<u64> {
        self.stability.difference(peer, self.content.replica())
    }

    /// The sequence number up to which the dots of `origin` are stable: every member has seen them.
    pub fn stable(&self, origin: Incarnation) -> u64 {
        self.stability.stable(origin, self.content.replica())
    }
}
