//! Tracks which nodes keep up with this node's writes, for the garbage collector.
//!
//! Garbage can be freed safely once it is stable: every node has it. But while one node is down,
//! nothing becomes stable, and memory would fill up. So the collector needs finer information. For
//! example, node C has been down since 12:00. A session that was created at 12:05 and has expired
//! is unknown to C, so its garbage need not wait for C.
//!
//! Once in each round of garbage collection, [`Contacts::observe`] compares the version vectors
//! that the other nodes have reported with this node's own. It sorts the nodes into groups:
//!
//! - A *present* node has confirmed recent writes of this node within the last
//!   [`ABSENT_AFTER_ROUNDS`] rounds. Any other node is *absent*: it is down, cut off, or lagging.
//! - The *recipients* are the present nodes, and those absent nodes that still have their link and
//!   lag by less than [`MAX_LAG_ROUNDS`] rounds. They are still applying this node's ops.
//!
//! A node *confirms* writes by reporting a version vector that covers them. A write is *settled*
//! once every node has it, and also has everything that any node wrote before receiving it.
//!
//! The result is a [`ClusterProgress`]. [`LeaseContacts`] derives similar facts for client leases.

use crate::timeouts::{ABSENT_AFTER_ROUNDS, MAX_LAG_ROUNDS};
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{ForgottenNode, Incarnation, Millis, Store, Table, VersionVector};

/// What this node knows about the writes that each other node has received. It is updated once in
/// each round of garbage collection.
#[derive(Default)]
pub(crate) struct Contacts {
    nodes: BTreeMap<Incarnation, Contact>,
    /// Finds the *settled* writes, for which no concurrent write is still in transit anywhere. It
    /// has two version vectors from an earlier round of garbage collection: the writes that were
    /// stable then, and all writes that this node had then. Once the second vector is stable too,
    /// the first becomes `settled`.
    settling: (VersionVector, VersionVector),
    /// The writes that every node has, together with all writes that are concurrent with them. See
    /// [`ClusterProgress::settled`].
    settled: VersionVector,
    /// This node's version vector at three earlier rounds of garbage collection, the oldest first.
    /// All nodes that still apply this node's ops have reported that they have the writes of the
    /// first two vectors. This node is waiting for them to report the writes of the third.
    checkpoints: [Checkpoint; 3],
}

impl Contacts {
    /// Reads the other nodes' latest reports, and returns their progress. Call this once in each
    /// round, which lasts `round_ms` milliseconds.
    pub(crate) fn observe<S: Store>(
        &mut self,
        table: &Table<S>,
        now: Millis,
        round_ms: u64,
    ) -> ClusterProgress {
        let known = self.nodes.len();
        self.nodes.retain(|node, _| table.nodes().contains(node));
        let has_lost_node = self.nodes.len() < known;
        let mut present = BTreeSet::from([table.me()]);
        let mut confirmed = table.seen();
        let mut last_contact = None;
        let mut indirect = BTreeSet::new();
        for node in table.nodes().iter().copied() {
            let first = || Contact {
                awaited: table.seen(),
                awaited_at: now,
                time: now,
                ..Contact::default()
            };
            let contact = self.nodes.entry(node).or_insert_with(first);
            contact.update(table, node, now, round_ms);
            contact
                .count_indirect_round(table.nodes_to_resync().any(|it| it == node), has_lost_node);
            indirect.extend(contact.has_passed_on_writes().then_some(node));
            if contact.has_kept_up && now.since(contact.time) < ABSENT_AFTER_ROUNDS * round_ms {
                present.insert(node);
                let shared =
                    |(origin, seq): (_, u64)| (origin, seq.min(contact.confirmed.seq_of(origin)));
                confirmed = confirmed.iter().map(shared).collect();
            } else {
                last_contact = last_contact.max(Some(contact.time));
            }
        }
        let absence = last_contact.map(|time| Absence { since: time.plus(round_ms), present });
        // Find the *settled* writes, for which no concurrent write is still in transit anywhere.
        // For example, by the time that A.7 is stable, this node has everything that the other
        // nodes wrote before they got A.7 (rule "Stability"). Once those concurrent writes are
        // stable too, A.7 is settled.
        let stable = table.all_stable();
        if stable.includes(&self.settling.1) {
            self.settled = std::mem::replace(&mut self.settling, (stable, table.seen())).0;
        }
        let delivery = self.delivery(table, now, round_ms);
        ClusterProgress { absence, confirmed, settled: self.settled.clone(), delivery, indirect }
    }

    /// Finds the *recipients*: the nodes that are still applying this node's ops, even if they lag.
    /// If they all have the writes of the latest saved copy of this node's version vector (a
    /// *checkpoint*), saves a new one.
    fn delivery<S: Store>(
        &mut self,
        table: &Table<S>,
        now: Millis,
        round_ms: u64,
    ) -> DeliveryProgress {
        let is_recipient = |contact: &Contact| {
            let rounds =
                if contact.has_stayed_linked { MAX_LAG_ROUNDS } else { ABSENT_AFTER_ROUNDS };
            contact.has_confirmed && now.since(contact.time) < rounds * round_ms
        };
        let recipients = self.nodes.iter().filter(|(_, contact)| is_recipient(contact));
        let recipients: Vec<_> = recipients.map(|(node, _)| *node).collect();
        let awaited = &self.checkpoints[2].writes;
        if recipients.iter().all(|node| table.is_confirmed_by(*node, awaited)) {
            self.checkpoints.rotate_left(1);
            self.checkpoints[2] = Checkpoint { writes: table.seen(), time: now };
        }
        DeliveryProgress { recipients, settled: self.checkpoints[0].clone() }
    }
}

#[derive(Default)]
struct Contact {
    /// The writes that the other node must report next to count as keeping up. This is this node's
    /// version vector at the time when the other node last passed this test, or was first seen.
    awaited: VersionVector,
    /// The time at which `awaited` was set.
    awaited_at: Millis,
    /// The last `awaited` vector that the other node's reports have covered. The other node is
    /// known to have these writes.
    confirmed: VersionVector,
    /// The version vector that the other node had reported when it was last found to keep up.
    reported: Option<VersionVector>,
    /// The time at which garbage collection last found the other node keeping up with this node's
    /// writes, or first saw that node.
    time: Millis,
    has_confirmed: bool,
    /// The number of rounds in which the other node has failed to confirm `awaited`.
    missed_rounds: u64,
    /// True if the node has confirmed `confirmed` promptly. A late confirmation does not show that
    /// the node has recent writes. For example, the node was cut off an hour ago, and a third node
    /// has only now forwarded its last report.
    has_kept_up: bool,
    /// True if the node's link has been up in every round since `time`.
    has_stayed_linked: bool,
    /// The number of consecutive rounds in which the node has had no link.
    unlinked_rounds: u64,
    /// True if the node has no link, but a new report of it has arrived through a third node.
    is_indirect: bool,
    /// The number of rounds that the node has had, while `is_indirect`, to pass on the last writes
    /// of ended processes.
    indirect_rounds: u64,
}

impl Contact {
    /// Returns true if the node is reachable only through a third node, and has had enough time to
    /// pass on the last writes of ended processes.
    fn has_passed_on_writes(&self) -> bool {
        self.indirect_rounds >= MAX_LAG_ROUNDS
    }

    /// Advances `indirect_rounds` while a resync with the node is due. If a process has just ended
    /// (`has_lost_node`), a new wait begins. A running wait is not prolonged, or a node in a crash
    /// loop would keep all garbage.
    fn count_indirect_round(&mut self, is_resync_due: bool, has_lost_node: bool) {
        let is_waiting = self.is_indirect && is_resync_due;
        let begins_anew = !is_waiting || has_lost_node && self.has_passed_on_writes();
        self.indirect_rounds = if begins_anew { 0 } else { self.indirect_rounds + 1 };
    }

    fn update<S: Store>(
        &mut self,
        table: &Table<S>,
        node: Incarnation,
        now: Millis,
        round_ms: u64,
    ) {
        // The clock may have been set back.
        self.time = self.time.min(now);
        let is_linked = table.is_attached(node);
        self.has_stayed_linked &= is_linked;
        self.is_indirect &= !is_linked;
        self.unlinked_rounds = if is_linked { 0 } else { self.unlinked_rounds + 1 };
        if !table.is_confirmed_by(node, &self.awaited) {
            self.missed_rounds += 1;
            return;
        }
        // No rounds run while the table is paused or the process is suspended. If the node has no
        // link now, its confirmation may date from the beginning of such a pause.
        let waited = now.since(std::mem::replace(&mut self.awaited_at, now));
        let is_recent = is_linked || waited <= (ABSENT_AFTER_ROUNDS + 1) * round_ms;
        self.has_kept_up =
            std::mem::take(&mut self.missed_rounds) < ABSENT_AFTER_ROUNDS && is_recent;
        let reported = table.reported(node).map(|(seen, _)| seen);
        // In a table without new writes, even the last report of a crashed node covers all writes,
        // and the node would seem to keep up. So the report counts only if the other node is
        // evidently alive: this node is applying its ops as they arrive, or the report has changed.
        if table.is_current(node) || reported != self.reported {
            self.time = now;
            self.has_stayed_linked = is_linked;
            // In the first rounds without a link, the report may be the last one of that link.
            self.is_indirect = self.unlinked_rounds > ABSENT_AFTER_ROUNDS;
        }
        self.confirmed = std::mem::replace(&mut self.awaited, table.seen());
        self.reported = reported;
        self.has_confirmed = true;
    }
}

/// How far the other nodes have got with receiving writes, as observed in one round of garbage
/// collection.
#[derive(Clone, Default)]
pub(crate) struct ClusterProgress {
    pub(crate) absence: Option<Absence>,
    /// The writes that every *present* node is known to have. A node is present if it keeps up with
    /// this node's writes, and is not down, cut off or lagging.
    pub(crate) confirmed: VersionVector,
    /// The *settled* writes. Every node has them, and also has everything that any node wrote
    /// before it got them. So no concurrent write can still arrive anywhere.
    pub(crate) settled: VersionVector,
    pub(crate) delivery: DeliveryProgress,
    /// The nodes that are reachable only through a third node, and have had enough time to pass on
    /// the last writes of ended processes.
    indirect: BTreeSet<Incarnation>,
}

impl ClusterProgress {
    /// Returns true if `table` may still get the last writes of a process that has left the
    /// membership: from that process itself, or by a [resync](Table::nodes_to_resync) with another
    /// node.
    ///
    /// No resync is possible with a node that is reachable only through a third node. Such a node
    /// offers the writes to its own peers, which pass them on. The node counts only for
    /// [`MAX_LAG_ROUNDS`], because its link may never come up, and all garbage would stay.
    pub(crate) fn awaits_last_writes<S: Store>(&self, table: &Table<S>) -> bool {
        table.has_leaving_peer()
            || table
                .nodes_to_resync()
                .any(|it| table.is_attached(it) || !self.indirect.contains(&it))
    }
}

/// The nodes that are absent: down, cut off, or lagging. There is an `Absence` only while at least
/// one node is absent.
#[derive(Clone)]
pub(crate) struct Absence {
    /// The time of the last contact with any node that is now down, cut off or lagging, plus one
    /// round of garbage collection as a margin. None of these nodes knows a key that was created
    /// after this time.
    pub(crate) since: Millis,
    /// This process, and the nodes that keep up with its writes.
    pub(crate) present: BTreeSet<Incarnation>,
}

/// This node's version vector at an earlier round, with the time of that round.
#[derive(Clone, Default)]
pub(crate) struct Checkpoint {
    pub(crate) writes: VersionVector,
    pub(crate) time: Millis,
}

/// How far the writes have reached the *recipients*: the nodes that are still applying this node's
/// ops, even if they lag.
///
/// The garbage collector needs this to free a *reset*, the record by which a delete cancels a
/// counter's increments. Suppose that node C increments a counter, and node B deletes it. Node A
/// gets B's reset at once, while C's increments are delayed. If B now frees the reset, A frees it
/// too, and then shows the late increments.
///
/// Waiting until the reset is stable does not prevent this, because A already has the reset. Nor
/// does it help to wait only for the nodes that keep up: A is not among them, because of that very
/// delay.
#[derive(Clone, Default)]
pub(crate) struct DeliveryProgress {
    /// The nodes that keep up with this node's writes, and those that lag behind on a link that has
    /// not broken.
    pub(super) recipients: Vec<Incarnation>,
    /// The writes that all nodes in `recipients` have. These nodes also have everything that any of
    /// them wrote before it got these writes, so no concurrent write is still in transit among
    /// them.
    pub(crate) settled: Checkpoint,
}

impl DeliveryProgress {
    /// Returns true if all nodes that still apply this node's ops already have every write of other
    /// processes that `table` has.
    ///
    /// For example, the increments of node C that a reset cancels are then no longer on their way
    /// to any of those nodes. This node's own writes need no check, because its ops arrive in
    /// order. The result says nothing about writes that have not reached this node yet.
    pub(crate) fn is_complete<S: Store>(&self, table: &Table<S>) -> bool {
        let of_others = table.seen().iter().filter(|(origin, _)| *origin != table.me()).collect();
        self.recipients.iter().all(|node| table.is_confirmed_by(*node, &of_others))
    }

    /// Does the same as [`ClusterProgress::awaits_last_writes`], but considers only resyncs with
    /// linked recipients.
    pub(crate) fn awaits_last_writes<S: Store>(&self, table: &Table<S>) -> bool {
        let is_recipient = |node| table.is_attached(node) && self.recipients.contains(&node);
        table.has_leaving_peer() || table.nodes_to_resync().any(is_recipient)
    }

    /// Returns true if the recipients have all versions of `record`, and the writes of other nodes
    /// that came before these versions. For example, if this node has overwritten a version that
    /// node C wrote, the recipients must have C's op too.
    ///
    /// Checkpoints advance only in rounds of garbage collection. So this may still return false
    /// for some seconds after the last recipient has got these writes.
    pub(crate) fn has_delivered<S: Store>(&self, table: &Table<S>, record: &[u8]) -> bool {
        let mut is_settled = true;
        table.store().entries(record, &mut |it| is_settled &= self.settled.writes.covers(it.dot));
        is_settled || self.is_complete(table)
    }
}

/// Tracks the nodes that may be renewing client leases on another side of a network partition. The
/// core keeps the records of a timed-out lease for such nodes (rule "Client leases").
#[derive(Default)]
pub(crate) struct LeaseContacts {
    contacts: Contacts,
    /// For each node, the time of the last round of garbage collection in which that node could be
    /// reached. This may be later than the time at which the node last kept up with this node's
    /// writes. A lagging node may still learn of a new client lease, and renew that lease after the
    /// link has broken.
    last_reached: BTreeMap<Incarnation, Millis>,
    last_round: Millis,
}

impl LeaseContacts {
    /// Tells `table` since when nodes have been absent (down, cut off or lagging), and which nodes
    /// the cluster has forgotten. The table keeps the records of timed-out leases that such nodes
    /// may still renew. Runs at most once in `round_ms` milliseconds, unless a node was removed.
    pub(crate) fn report_to<S: Store>(&mut self, table: &mut Table<S>, now: Millis, round_ms: u64) {
        // When a node is removed from the cluster, writes become stable without it at once. That
        // node may still renew client leases, so report the removal to the table at once too.
        let has_same_nodes = self.contacts.nodes.keys().all(|it| table.nodes().contains(it));
        if has_same_nodes && now.0.abs_diff(self.last_round.0) < round_ms {
            return;
        }
        self.last_round = now;
        let forgotten = self.forgotten_nodes(table, now, round_ms);
        self.last_reached.retain(|node, _| table.nodes().contains(node));
        let reached = table.nodes().iter().filter(|node| table.may_reach(**node));
        self.last_reached.extend(reached.map(|node| (*node, now)));
        let absence = self.contacts.observe(table, now, round_ms).absence;
        let absent_since = absence.map(|Absence { since, present }| {
            let absent = self.last_reached.iter().filter(|(node, _)| !present.contains(node));
            // The clock may have been set back.
            absent.map(|(_, reached)| now.min(*reached).plus(round_ms)).fold(since, Millis::max)
        });
        table.set_absent_nodes(absent_since, forgotten);
    }

    /// Returns the nodes that the cluster has forgotten, but that may still be running. The table
    /// persists this list, so that a restart of this node neither ends nor restarts the wait for
    /// such a node.
    fn forgotten_nodes<S: Store>(
        &self,
        table: &Table<S>,
        now: Millis,
        round_ms: u64,
    ) -> Vec<ForgottenNode> {
        let known: BTreeMap<_, _> =
            table.forgotten_nodes().iter().map(|node| (node.process, node)).collect();
        let describe = |process: Incarnation| {
            if let Some(contact) = self.contacts.nodes.get(&process) {
                let reached = self.last_reached.get(&process).copied().unwrap_or_default();
                let since = contact.time.max(reached).plus(round_ms);
                let confirmed = contact.confirmed.clone();
                return Some(ForgottenNode { process, since, confirmed, is_awaited: true });
            }
            if let Some(node) = known.get(&process) {
                return Some((*node).clone());
            }
            // The process was removed from the cluster, and this node has never had contact with
            // it. If a sync is running, wait: the sync may bring a peer's note of the last contact.
            // Otherwise assume the worst: the process may know every lease so far, and has none of
            // this node's writes. But keep timed-out leases for the process only if the table
            // already had leases two rounds of garbage collection ago.
            table.progress().next().is_none().then(|| ForgottenNode {
                process,
                since: now.plus(round_ms),
                confirmed: VersionVector::default(),
                is_awaited: table.may_have_lease_from(Millis(now.0.saturating_sub(2 * round_ms))),
            })
        };
        let may_run = table.roster().may_run.iter().copied();
        let processes = may_run.filter(|process| !table.nodes().contains(process));
        let mut nodes: Vec<_> = processes.filter_map(describe).collect();
        for node in &mut nodes {
            node.is_awaited &= now.0.abs_diff(node.since.0) < table.limits().forgotten_wait;
        }
        nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tombolo_core::{BTreeStore, Change, ConfigHistory, TableConfig, TableLimits};

    /// No rounds run while a table is paused, or while its process is suspended.
    #[test]
    fn a_report_from_before_a_long_pause_does_not_make_an_unlinked_node_present() {
        let [me, other] = [1, 2].map(Incarnation);
        let config = TableConfig::last_writer_wins();
        let store = BTreeStore::default();
        let limits = TableLimits::default();
        let mut table = Table::new(me, store, limits, &config, ConfigHistory::default());
        table.set_nodes([other].into());
        let mut contacts = Contacts::default();
        let mut is_present_at = |second: u64| {
            let now = Millis(1_000 * second);
            table.write(now, b"k", Change::Put { value: b"v", expires: None, owner: None });
            let absence = contacts.observe(&table, now, 1_000).absence;
            table.on_report(other, &table.seen(), Some(table.fingerprint()), now);
            absence.is_none()
        };
        assert_eq!([1, 2, 3, 600, 601].map(&mut is_present_at), [false, true, true, false, true]);
    }
}
