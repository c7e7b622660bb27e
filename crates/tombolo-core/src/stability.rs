//! Decides which writes are *stable*: known to be on every node (rule "Stability").
//!
//! A tombstone may be dropped, and a conflict may be resolved, only when no older concurrent write
//! can still arrive. So every node regularly sends its peers a *report* with the changes of its
//! `seen`.
//!
//! A report alone is not enough. Suppose that node A deletes `x` as A.7, and node B reports
//! `{A: 7, B: 3}`. B.3 may be an older write of `x` that has not reached A yet. If A dropped the
//! tombstone now, B.3 would bring `x` back. So a report *counts* only once this node's own `seen`
//! covers it.
//!
//! Invariant: if the dot D is stable, this node has every write that another node made before that
//! node got D. So no write that is concurrent with D can still arrive.
//!
//! A report also carries the node's *fingerprint*, a checksum of its live values. Two nodes with
//! equal `seen` should have equal fingerprints.

use crate::causality::VersionVector;
use crate::id::Incarnation;
use crate::replica::Replica;
use crate::store::Store;
use crate::time::Millis;
use alloc::collections::{BTreeMap, BTreeSet};

/// Keeps what each other node has reported about its `seen`, and derives from that which writes are
/// stable.
#[derive(Default, Debug)]
pub struct Stability {
    /// The other nodes. A dot is stable when each of them has reported it, in a report that this
    /// node's own `seen` covers.
    nodes: BTreeSet<Incarnation>,
    reports: BTreeMap<Incarnation, NodeReports>,
}

/// What one other node has reported about its `seen`.
///
/// A report counts for stability only once this node has all writes that the report covers. So
/// reported changes pass through three fields: from `later` to `waiting` to `counted`.
///
/// Invariant: `later` is empty if `waiting` is.
#[derive(Default, Debug)]
struct NodeReports {
    /// The reported version vector that counts for stability, because this node's own `seen` covers
    /// it.
    counted: VersionVector,
    /// The oldest reported changes that this node's `seen` does not cover yet. In a busy table
    /// `seen` is always a little behind, so if only the newest report were kept, none would ever
    /// count.
    waiting: VersionVector,
    /// The time since which the changes in `waiting` have been waiting for this node's `seen` to
    /// cover them.
    waiting_since: Millis,
    /// The changes that were reported after `waiting`.
    later: VersionVector,
    /// The checksum of the node's live values, from its last report.
    fingerprint: u64,
}

impl NodeReports {
    /// Returns the highest sequence number of `origin` that the node has reported, even if that
    /// report does not count for stability yet.
    fn seq_of(&self, origin: Incarnation) -> u64 {
        let newer = self.later.seq_of(origin).max(self.waiting.seq_of(origin));
        self.counted.seq_of(origin).max(newer)
    }

    /// The node's complete `seen`, as last reported.
    fn latest(&self) -> VersionVector {
        let mut latest = self.counted.clone();
        latest.join(&self.waiting);
        latest.join(&self.later);
        latest
    }

    fn add(&mut self, changes: &VersionVector, fingerprint: Option<u64>, now: Millis) {
        // Reports may be reordered or relayed by several nodes, so drop the components that are
        // known already.
        let news = changes.iter().filter(|(origin, seq)| *seq > self.seq_of(*origin));
        let news: VersionVector = news.collect();
        self.fingerprint = fingerprint.unwrap_or(self.fingerprint);
        if self.waiting.is_empty() {
            assert!(self.later.is_empty(), "changes are later only behind waiting ones");
            self.waiting = news;
            self.waiting_since = now;
        } else {
            self.later.join(&news);
        }
    }

    /// Moves reported changes to `counted`, where they count for stability, as long as `covers`
    /// says that this node has all their writes.
    fn count(&mut self, covers: impl Fn(&VersionVector) -> bool, now: Millis) {
        while !self.waiting.is_empty() && covers(&self.waiting) {
            self.counted.join(&self.waiting);
            debug_assert!(covers(&self.counted), "a report counts only once `seen` covers it");
            // The later changes now wait as one group, which the next iteration may count too.
            self.waiting = core::mem::take(&mut self.later);
            self.waiting_since = now;
        }
    }
}

impl Stability {
    /// Sets the other nodes of the cluster.
    pub fn set_nodes(&mut self, others: BTreeSet<Incarnation>) {
        self.reports.retain(|node, _| others.contains(node));
        self.nodes = others;
    }

    /// The other nodes of the cluster.
    #[inline]
    pub fn nodes(&self) -> &BTreeSet<Incarnation> {
        &self.nodes
    }

    /// Adds a report: the node `about` has seen `changes`, in addition to its earlier reports.
    /// Without a `fingerprint`, the node's last one stays.
    pub fn on_report<S: Store>(
        &mut self,
        about: Incarnation,
        changes: &VersionVector,
        fingerprint: Option<u64>,
        replica: &Replica<S>,
        now: Millis,
    ) {
        self.reports.entry(about).or_default().add(changes, fingerprint, now);
        self.count(replica, now);
    }

    /// Lets reports count for stability once this node has all writes that they cover. Call this
    /// after `seen` has advanced.
    pub fn count<S: Store>(&mut self, replica: &Replica<S>, now: Millis) {
        for reports in self.reports.values_mut() {
            reports.count(|waiting| replica.origins().covers_all(waiting), now);
        }
    }

    /// The `seen` that `node` reported last, with the checksum of its live values.
    pub fn reported(&self, node: Incarnation) -> Option<(VersionVector, u64)> {
        self.reports.get(&node).map(|reports| (reports.latest(), reports.fingerprint))
    }

    /// Sequence number up to which `node` has seen the writes of `origin`, by its reports.
    pub fn seq_of(&self, node: Incarnation, origin: Incarnation) -> u64 {
        self.reports.get(&node).map_or(0, |reports| reports.seq_of(origin))
    }

    /// Returns the milliseconds for which `node` is known to have had writes that this node lacks.
    /// In a healthy table, that is the latency of an op.
    pub fn behind(&self, node: Incarnation, now: Millis) -> u64 {
        let reports = self.reports.get(&node).filter(|reports| !reports.waiting.is_empty());
        reports.map_or(0, |reports| now.since(reports.waiting_since))
    }

    /// Returns true if the other node is known to have a write that this node lacks.
    pub fn is_behind(&self, node: Incarnation) -> bool {
        self.reports.get(&node).is_some_and(|reports| !reports.waiting.is_empty())
    }

    /// Detects that `node` has other data than this table, although both have seen exactly the same
    /// writes. Returns the difference of their fingerprints (checksums of the live values) in that
    /// case.
    ///
    /// Fingerprints are sums, so further writes that both apply do not change the difference.
    pub fn difference<S: Store>(&self, node: Incarnation, replica: &Replica<S>) -> Option<u64> {
        let origins = replica.origins();
        let reports = self.reports.get(&node)?;
        let difference = reports.fingerprint.wrapping_sub(origins.fingerprint());
        // While one of the two has seen more than the other, different fingerprints are normal.
        let differs = difference != 0
            && reports.waiting.is_empty()
            && origins.all_seen(|origin, seq| reports.counted.seq_of(origin) == seq);
        differs.then_some(difference)
    }

    /// The sequence number up to which the dots of `origin` are stable: every node has seen them.
    pub fn stable<S: Store>(&self, origin: Incarnation, replica: &Replica<S>) -> u64 {
        self.stable_among(|_| true, origin, replica)
    }

    /// Does the same as [`Stability::stable`], but considers only the nodes for which `awaited` is
    /// true.
    pub fn stable_among<S: Store>(
        &self,
        awaited: impl Fn(Incarnation) -> bool,
        origin: Incarnation,
        replica: &Replica<S>,
    ) -> u64 {
        // A node that has never reported counts as 0, so no dot becomes stable.
        let nodes = self.nodes.iter().filter(|node| awaited(**node));
        let counted = nodes
            .map(|node| self.reports.get(node).map_or(0, |known| known.counted.seq_of(origin)));
        counted.fold(replica.origins().seen(origin), u64::min)
    }
}
