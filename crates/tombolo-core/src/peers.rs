//! The replication progress of a table's linked peers, in both directions.
//!
//! **Outgoing.** A peer is *attached* once this node sends it the table's ops. The peer
//! acknowledges them with one cumulative sequence number, and writers wait for that
//! (rule "Stability").
//!
//! **Incoming.** The ops of one link arrive in order, but may begin after a gap. Suppose that node
//! B has seen A.1 to A.5, and a new link delivers A.9 to A.12. B remembers the range 9 to 12, and
//! requests a sync. When the sync has brought A.6 to A.8, B's `seen` jumps to A.12
//! (rule "Applying ops").
//!
//! Invariant: if ops are dropped on a link, no later op is acknowledged until a sync has closed the
//! gap.
//!
//! A *gap* is a run of missing sequence numbers, such as A.6 to A.8 above. A peer may also *relay*
//! (forward) the ops of another origin, usually a leader that has no link to this node.

use crate::causality::{Dot, VersionVector};
use crate::id::Incarnation;
use crate::replica::Replica;
use crate::store::Store;
use alloc::collections::{BTreeMap, BTreeSet};

/// A peer may forward the ops of other origins, such as a leader that has no link to this node.
/// This is the maximum number of such origins for which one link tracks the ops that have arrived.
const MAX_RELAYED_ORIGINS: usize = 64;

/// The linked peers of one table.
#[derive(Default, Debug)]
pub struct PeerSet {
    /// The peers that this node sends its ops to.
    attached: BTreeMap<Incarnation, PeerProgress>,
    /// The peers that already send their ops to this node, while this node does not send to them
    /// yet.
    not_yet_attached: BTreeMap<Incarnation, PeerProgress>,
    /// The peers that writers do not wait for, because they are unresponsive or their links keep
    /// breaking.
    skipped: BTreeSet<Incarnation>,
    /// Peers in other sites, if the table is zonal (rule "Sites").
    remote: BTreeSet<Incarnation>,
    /// True while a linked peer may still follow another leader. A new peer keeps its leader until
    /// the two nodes have caught up with each other.
    has_merging_peers: bool,
    /// The writes that some peer may have missed as ops. That peer gets them only by a sync, so
    /// this node's newer ops may arrive first.
    ///
    /// The value is this node's `seen` when it last began to send ops to a peer, or resumed after
    /// dropping ops. It is empty once all peers have reported these writes.
    gap: VersionVector,
}

impl PeerSet {
    /// Records that this node now sends its ops to `peer`, starting after the sequence number
    /// `base`.
    pub fn attach(&mut self, peer: Incarnation, base: u64) {
        // The peer may have begun to send its ops first. Keep the sequence number from its `Attach`
        // message, or its first op would seem to follow missing ops.
        let not_yet_attached = self.not_yet_attached.remove(&peer);
        self.attached.insert(peer, not_yet_attached.unwrap_or_default().starting_at(base));
    }

    /// Forgets the progress of `peer`, whose link is gone.
    pub fn detach(&mut self, peer: Incarnation) {
        let attached = self.attached.remove(&peer);
        let not_yet_attached = self.not_yet_attached.remove(&peer);
        assert!(attached.is_none() || not_yet_attached.is_none(), "a peer has one progress");
    }

    /// Returns the progress of `peer`, if this node sends it ops.
    pub fn get(&self, peer: Incarnation) -> Option<&PeerProgress> {
        self.attached.get(&peer)
    }

    pub fn get_mut(&mut self, peer: Incarnation) -> Option<&mut PeerProgress> {
        self.attached.get_mut(&peer)
    }

    /// The peers that this node sends its ops to, with their progress.
    pub fn iter(&self) -> impl Iterator<Item = (Incarnation, &PeerProgress)> {
        self.attached.iter().map(|(peer, progress)| (*peer, progress))
    }

    /// Records the arrival of the op `dot` from `peer`, which wrote or forwarded it. Returns
    /// whether the op is new, or `None` if this node has not begun to replicate with the peer
    /// ([`PeerSet::attach`]).
    pub fn on_op<S: Store>(
        &mut self,
        peer: Incarnation,
        dot: Dot,
        replica: &Replica<S>,
    ) -> Option<bool> {
        let progress = self.attached.get_mut(&peer)?.of_origin(peer, dot.origin);
        // Check before recording the op, because afterwards the op always counts as known.
        let is_known =
            dot.seq <= replica.origins().seen(dot.origin) || progress.has_applied(dot.seq);
        progress.on_op(dot.seq);
        Some(!is_known)
    }

    /// Records that the ops of `peer` on this link continue after `seq`. Returns true if ops were
    /// dropped and a sync must bring them.
    pub fn on_attach<S: Store>(
        &mut self,
        peer: Incarnation,
        seq: u64,
        replica: &mut Replica<S>,
    ) -> bool {
        let Some(progress) = self.attached.get_mut(&peer) else {
            // This node does not send ops to the peer yet. Keep the sequence number until it does.
            self.not_yet_attached.entry(peer).or_default().on_attach(seq);
            return false;
        };
        let dropped = progress.on_attach(seq);
        self.advance_seen(peer, peer, replica);
        // A sync may have brought the dropped ops already.
        dropped && replica.origins().seen(peer) < seq
    }

    /// Advances `seen` by the ops of `origin` that arrived on the link to `peer`. Returns the
    /// origin's new component of `seen`.
    pub fn advance_seen<S: Store>(
        &mut self,
        peer: Incarnation,
        origin: Incarnation,
        replica: &mut Replica<S>,
    ) -> u64 {
        let seen = replica.origins().seen(origin);
        let progress = self.attached.get_mut(&peer).map(|known| known.of_origin(peer, origin));
        let seen_seq = progress.map_or(seen, |progress| progress.extend_seen(seen));
        replica.advance(origin, seen_seq);
        seen_seq
    }

    /// Advances `seen` over the ops that have arrived on all links, except where an earlier op of
    /// their origin is still missing.
    pub fn advance_seen_for_all<S: Store>(&mut self, replica: &mut Replica<S>) {
        for (peer, progress) in &mut self.attached {
            // A sync may have closed the gap before the received ops.
            let seen_seq = progress.extend_seen(replica.origins().seen(*peer));
            replica.advance(*peer, seen_seq);
            for (origin, relayed) in &mut progress.relayed {
                let seen_seq = relayed.extend_seen(replica.origins().seen(*origin));
                replica.advance(*origin, seen_seq);
            }
        }
    }

    /// Returns true if the write `dot` was applied: `seen` covers it, or its origin has sent it as
    /// an op while earlier ops are still missing.
    pub fn has_applied<S: Store>(&self, dot: Dot, replica: &Replica<S>) -> bool {
        dot.seq <= replica.origins().seen(dot.origin)
            || self.get(dot.origin).is_some_and(|progress| progress.has_applied(dot.seq))
    }

    /// Returns true if the write `dot` may have arrived as an op, rather than in a sync.
    pub fn may_have_sent_as_op(&self, dot: Dot) -> bool {
        self.iter().any(|(peer, progress)| {
            let of_origin =
                if peer == dot.origin { Some(progress) } else { progress.relayed.get(&dot.origin) };
            let received = of_origin.and_then(|progress| progress.received.as_ref());
            received.is_some_and(|received| received.first <= dot.seq)
        })
    }

    /// Sets the peers that no writer waits for.
    pub fn set_skipped(&mut self, peers: BTreeSet<Incarnation>) {
        self.skipped = peers;
    }

    /// Notes whether a linked peer may still follow another leader, because the two nodes have not
    /// caught up with each other yet.
    pub(crate) fn set_has_merging_peers(&mut self, has_merging_peers: bool) {
        self.has_merging_peers = has_merging_peers;
    }

    /// Returns true while a linked peer may still follow another leader, because the two nodes have
    /// not caught up with each other yet.
    #[inline]
    pub(crate) fn has_merging_peers(&self) -> bool {
        self.has_merging_peers
    }

    /// Sets the peers in other sites of a zonal table.
    pub fn set_remote(&mut self, peers: BTreeSet<Incarnation>) {
        self.remote = peers;
    }

    /// The peers in other sites of a zonal table.
    #[inline]
    pub fn remote(&self) -> &BTreeSet<Incarnation> {
        &self.remote
    }

    /// Sets the writes that some peer may have missed as ops. That peer gets them only by a sync,
    /// so this node's newer ops may arrive first.
    pub fn set_gap(&mut self, writes: VersionVector) {
        self.gap = writes;
    }

    /// The writes that some peer may have missed as ops. That peer gets them only by a sync, so
    /// this node's newer ops may arrive first.
    #[inline]
    pub fn gap(&self) -> &VersionVector {
        &self.gap
    }

    /// Returns true if writers wait for `peer` when it is linked.
    pub fn is_awaited(&self, peer: Incarnation) -> bool {
        let is_skipped = self.get(peer).is_some_and(|it| it.acked < it.skipped_until);
        !is_skipped && !self.skipped.contains(&peer) && !self.remote.contains(&peer)
    }

    /// The last op that is acknowledged by every peer for which writers wait. `None` if there is no
    /// such peer.
    pub fn acked_by_all(&self) -> Option<u64> {
        let awaited = self.iter().filter(|(peer, _)| self.is_awaited(*peer));
        awaited.map(|(_, progress)| progress.acked()).min()
    }
}

/// The replication progress on the link to one peer: which of this node's ops the peer has
/// acknowledged, and which of the peer's ops have arrived.
///
/// Invariant: `acked` is at least `base` and `reported`, and never decreases while the link is up.
#[derive(Clone, Default, Debug)]
pub struct PeerProgress {
    /// This node's last op before it began to send ops to the peer. A sync brings the ops up to
    /// this one, so the peer need not acknowledge them.
    base: u64,
    /// The last op of this node that the peer has acknowledged (rule "Stability").
    acked: u64,
    /// The last op of this node that the peer's reported `seen` covers.
    reported: u64,
    /// Writers do not wait for the peer until it has acknowledged this op.
    skipped_until: u64,
    /// This node's last op at the previous call of [`PeerProgress::has_caught_up`].
    last_at_previous_check: u64,
    /// The peer's ops that arrived on this link. `None` until the peer has announced where its ops
    /// start.
    received: Option<ReceivedRange>,
    /// For each origin whose ops the peer forwards, the ops that have arrived. A peer forwards the
    /// ops of the leader and of other sites.
    relayed: BTreeMap<Incarnation, PeerProgress>,
}

/// The latest unbroken run of ops that has arrived on one link: the sequence numbers `from..=to`.
///
/// Invariant: `from <= to + 1`, and `ack <= to`.
#[derive(Clone, Debug)]
struct ReceivedRange {
    /// The first op of the link. Unlike `from`, it does not change when ops are dropped.
    first: u64,
    from: u64,
    to: u64,
    /// True if no op is missing before `from`: the range begins at the start of the link, or
    /// adjoins `seen`. While it is false, the range is not acknowledged.
    is_contiguous: bool,
    /// The last sequence number that was acknowledged to the peer.
    ack: u64,
}

impl PeerProgress {
    /// Starts tracking the peer's acknowledgements of this node's ops after `base`. The state of
    /// the other direction, the ops that the peer has sent, is unchanged.
    fn starting_at(self, base: u64) -> PeerProgress {
        // A sync brings the older ops, so no writer waits for their acknowledgement.
        PeerProgress { base, acked: base, reported: 0, last_at_previous_check: base, ..self }
    }

    /// Returns the state for the ops of `origin` that arrive from `peer`. `self` must be the
    /// progress of `peer`.
    fn of_origin(&mut self, peer: Incarnation, origin: Incarnation) -> &mut PeerProgress {
        if origin == peer {
            return self;
        }
        // Bound the memory by forgetting which forwarded ops have arrived. That is safe, and costs
        // at most one more sync.
        if self.relayed.len() >= MAX_RELAYED_ORIGINS && !self.relayed.contains_key(&origin) {
            self.relayed.clear();
        }
        self.relayed.entry(origin).or_default()
    }

    /// Returns true if the peer has forwarded ops of `origin`.
    pub(crate) fn relays(&self, origin: Incarnation) -> bool {
        self.relayed.contains_key(&origin)
    }

    /// The last op of this node that the peer has acknowledged, or that predates the link and needs
    /// no acknowledgement.
    pub fn acked(&self) -> u64 {
        debug_assert!(self.base.max(self.reported) <= self.acked);
        self.acked
    }

    /// Returns true if the peer is known to have this node's op `seq`.
    pub fn has(&self, seq: u64) -> bool {
        // `acked` starts at `base`, but the peer has not acknowledged the ops up to `base`.
        seq <= self.reported || (self.base < seq && seq <= self.acked)
    }

    /// Returns true if the peer has acknowledged every op that existed at the previous call. `last`
    /// is this node's latest op.
    pub(crate) fn has_caught_up(&mut self, last: u64) -> bool {
        let marked = core::mem::replace(&mut self.last_at_previous_check, last);
        self.acked >= marked
    }

    /// Keeps writers from waiting for the peer until it has acknowledged this node's op `seq`.
    pub(crate) fn skip_until(&mut self, seq: u64) {
        self.skipped_until = seq;
    }

    /// Records that the peer acknowledged this node's ops up to `seq`.
    pub(crate) fn on_ack(&mut self, seq: u64) {
        self.acked = self.acked.max(seq);
    }

    /// Records that the peer has reported seeing this node's ops up to `seq`.
    pub(crate) fn on_reported(&mut self, seq: u64) {
        self.reported = self.reported.max(seq);
        self.acked = self.acked.max(seq);
    }

    /// Records that the peer's ops on this link continue after `seq`. Returns true if ops were
    /// dropped.
    fn on_attach(&mut self, seq: u64) -> bool {
        match &mut self.received {
            None => {
                self.received = Some(ReceivedRange {
                    first: seq.saturating_add(1),
                    from: seq.saturating_add(1),
                    to: seq,
                    is_contiguous: true,
                    ack: seq,
                });
                false
            }
            Some(received) => received.skip_to(seq),
        }
    }

    /// Records that the peer's op `seq` came in. Returns true if ops before it were dropped.
    fn on_op(&mut self, seq: u64) -> bool {
        let Some(received) = &mut self.received else {
            // Forwarded ops come without an `Attach` message. It is always safe to treat all
            // earlier ops as dropped.
            self.received = Some(ReceivedRange {
                first: seq,
                from: seq,
                to: seq,
                is_contiguous: false,
                ack: 0,
            });
            return true;
        };
        let dropped = received.skip_to(seq.saturating_sub(1));
        received.to = received.to.max(seq);
        dropped
    }

    /// Returns true if the peer's op `seq` is in the range that has arrived on this link.
    fn has_applied(&self, seq: u64) -> bool {
        self.received.as_ref().is_some_and(|known| known.from <= seq && seq <= known.to)
    }

    /// Returns `seen` advanced over the ops that have arrived on this link, unless ops are missing
    /// in between. For example, if the ops 9 to 12 have arrived, 8 becomes 12, but 5 stays 5.
    fn extend_seen(&mut self, seen: u64) -> u64 {
        match &mut self.received {
            // The range adjoins or overlaps `seen`, so no op is missing in between.
            Some(received) if received.from <= seen.saturating_add(1) => {
                received.is_contiguous = true;
                seen.max(received.to)
            }
            _ => seen,
        }
    }

    /// Returns true if no op is missing before the latest ops that have arrived on this link, so
    /// that no sync is needed.
    pub fn is_contiguous(&self) -> bool {
        self.received.as_ref().is_some_and(|received| received.is_contiguous)
    }

    /// Returns true if no op of the peer is missing between `seen` and the ops of this link.
    pub(crate) fn continues(&self, seen: u64) -> bool {
        self.received.as_ref().is_some_and(|received| received.from <= seen.saturating_add(1))
    }

    /// The sequence number to acknowledge to the peer.
    pub(crate) fn ack(&mut self) -> u64 {
        self.received.as_mut().map_or(0, |received| {
            debug_assert!(received.ack <= received.to, "an acknowledgement is never taken back");
            // After a gap, the last acknowledgement is repeated until a sync has filled the gap
            // (rule "Stability").
            if received.is_contiguous {
                received.ack = received.to;
            }
            received.ack
        })
    }
}

impl ReceivedRange {
    /// Records that the next op comes after `seq`. If that leaves a gap, the range restarts after
    /// the gap, which a sync must close. Returns true for a gap.
    fn skip_to(&mut self, seq: u64) -> bool {
        debug_assert!(self.from <= self.to.saturating_add(1), "the interval is at worst empty");
        let is_gap = seq > self.to;
        if is_gap {
            // Remembering only the latest range is enough: the sync that closes this gap also
            // brings the ops before the gap.
            self.from = seq.saturating_add(1);
            self.to = seq;
            self.is_contiguous = false;
        }
        is_gap
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ops_after_a_gap_are_acknowledged_once_the_prefix_reaches_them() {
        let mut progress = PeerProgress::default();
        assert!(!progress.on_attach(10));
        assert!(!progress.on_op(11));
        assert_eq!(progress.ack(), 11);
        assert!(progress.on_attach(20));
        assert!(!progress.on_op(21));
        assert_eq!(progress.ack(), 11, "12 to 20 never came");
        assert_eq!(progress.extend_seen(15), 15);
        assert_eq!(progress.ack(), 11);
        assert_eq!(progress.extend_seen(20), 21);
        assert_eq!(progress.ack(), 21);
    }

    #[test]
    fn a_peer_that_linked_later_is_not_taken_for_one_that_has_the_write() {
        let mut progress = PeerProgress::default().starting_at(7);
        assert!(progress.acked() >= 7, "nobody waits for it");
        assert!(!progress.has(7), "but it does not count as a copy");
        progress.on_ack(8);
        assert!(progress.has(8));
        progress.on_reported(9);
        assert!(progress.has(7) && progress.has(9));
    }
}
