//! The members that lag behind, and the keys that they may know.

use crate::timeouts::{ABSENT_AFTER_ROUNDS, MAX_LAG_ROUNDS};
use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{ForgottenMember, Incarnation, Millis, Store, Table, VersionVector};

/// The last contact with each other member.
#[derive(Default)]
pub(crate) struct Contacts {
    nodes: BTreeMap<Incarnation, Contact>,
    /// The stable writes of an earlier round, and all that this node had then.
    settling: (VersionVector, VersionVector),
    /// See [`ClusterProgress::settled`].
    settled: VersionVector,
    /// The writes that this node had at three rounds, the oldest first. The recipients have
    /// confirmed the first two, and are to confirm the third.
    checkpoints: [Checkpoint; 3],
}

impl Contacts {
    /// Looks at the reports of the members. Call this once in each `round_ms` of milliseconds.
    pub(crate) fn observe<S: Store>(
        &mut self,
        table: &Table<S>,
        now: Millis,
        round_ms: u64,
    ) -> ClusterProgress {
        self.nodes.retain(|node, _| table.members().contains(node));
        let mut present = BTreeSet::from([table.me()]);
        let mut confirmed = table.seen();
        let mut last_contact = None;
        for node in table.members().iter().copied() {
            let first = || Contact { awaited: table.seen(), time: now, ..Contact::default() };
            let contact = self.nodes.entry(node).or_insert_with(first);
            contact.update(table, node, now);
            if contact.has_confirmed && now.since(contact.time) < ABSENT_AFTER_ROUNDS * round_ms {
                present.insert(node);
                let shared =
                    |(origin, seq): (_, u64)| (origin, seq.min(contact.confirmed.reach(origin)));
                confirmed = confirmed.iter().map(shared).collect();
            } else {
                last_contact = last_contact.max(Some(contact.time));
            }
        }
        let absence = last_contact.map(|time| Absence { since: time.plus(round_ms), present });
        // Once a write is stable, this node has all that the members wrote without it (rule 6).
        let stable = table.all_stable();
        if stable.includes(&self.settling.1) {
            self.settled = std::mem::replace(&mut self.settling, (stable, table.seen())).0;
        }
        let delivery = self.delivery(table, now, round_ms);
        ClusterProgress { absence, confirmed, settled: self.settled.clone(), delivery }
    }

    /// Finds the recipients, and takes the next checkpoint if they have all confirmed the last one.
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
    /// The writes that the member is to confirm next.
    awaited: VersionVector,
    /// The writes that it has confirmed before.
    confirmed: VersionVector,
    /// The member's last report.
    reported: Option<VersionVector>,
    /// The round in which the member was last found to keep up, or was first met.
    time: Millis,
    has_confirmed: bool,
    /// True if the member's link has been up in every round since `time`.
    has_stayed_linked: bool,
}

impl Contact {
    fn update<S: Store>(&mut self, table: &Table<S>, node: Incarnation, now: Millis) {
        // The clock may have been set back.
        self.time = self.time.min(now);
        self.has_stayed_linked &= table.is_attached(node);
        if !table.is_confirmed_by(node, &self.awaited) {
            return;
        }
        let reported = table.reported(node).map(|(seen, _)| seen);
        // In a table without writes, even the old report of a dead member confirms all.
        if table.is_current(node) || reported != self.reported {
            self.time = now;
            self.has_stayed_linked = table.is_attached(node);
        }
        self.confirmed = std::mem::replace(&mut self.awaited, table.seen());
        self.reported = reported;
        self.has_confirmed = true;
    }
}

/// The state of the other members at one round.
#[derive(Clone, Default)]
pub(crate) struct ClusterProgress {
    pub(crate) absence: Option<Absence>,
    /// Writes that this node had, with all of its own before them, when it last heard that every
    /// present member has them too.
    pub(crate) confirmed: VersionVector,
    /// Writes that every member has, with all that any member wrote before it had them.
    pub(crate) settled: VersionVector,
    pub(crate) delivery: DeliveryProgress,
}

/// The absence of at least one member: it is down, cut off, or far behind.
#[derive(Clone)]
pub(crate) struct Absence {
    /// No absent member knows a key that was born after this time.
    pub(crate) since: Millis,
    /// This process, and the members that are not absent.
    pub(crate) present: BTreeSet<Incarnation>,
}

/// The writes that this node had at some time.
#[derive(Clone, Default)]
pub(crate) struct Checkpoint {
    pub(crate) writes: VersionVector,
    pub(crate) time: Millis,
}

/// How far the writes have reached the nodes that are applying this node's ops.
///
/// Suppose that node C increments a counter, and node B deletes it. Node A gets B's reset at once,
/// while C's increments are delayed. If B now frees the reset, A applies that too, and then shows
/// the late increments. A has reported the reset, so stability does not prevent that. Nor does it
/// help to wait for the present members only: A counts as absent because of that very delay.
#[derive(Clone, Default)]
pub(crate) struct DeliveryProgress {
    /// The members that are present, or lag behind on a link that has not broken.
    recipients: Vec<Incarnation>,
    /// Every recipient has these writes, with all that any recipient wrote before it had them.
    pub(crate) settled: Checkpoint,
}

impl DeliveryProgress {
    /// Returns true if every recipient has all writes of other processes that `table` has. Only
    /// such writes can arrive after the ops that this process sends next.
    pub(crate) fn is_complete<S: Store>(&self, table: &Table<S>) -> bool {
        let of_others = table.seen().iter().filter(|(origin, _)| *origin != table.me()).collect();
        self.recipients.iter().all(|node| table.is_confirmed_by(*node, &of_others))
    }
}

/// The members that may be renewing client leases on another side of a network partition.
#[derive(Default)]
pub(crate) struct LeaseContacts {
    contacts: Contacts,
    /// The last round in which each member could be reached. A member that lags behind confirms no
    /// writes, but may still receive a new grant, and renew that lease after the link has broken.
    last_reached: BTreeMap<Incarnation, Millis>,
    last_round: Millis,
}

impl LeaseContacts {
    /// Tells `table` which members are absent or forgotten, once in each `round_ms` of
    /// milliseconds.
    pub(crate) fn report_to<S: Store>(&mut self, table: &mut Table<S>, now: Millis, round_ms: u64) {
        // Stability follows a member's removal at once, so the table must learn of it at once.
        let has_same_nodes = self.contacts.nodes.keys().all(|it| table.members().contains(it));
        if has_same_nodes && now.0.abs_diff(self.last_round.0) < round_ms {
            return;
        }
        self.last_round = now;
        let forgotten = self.forgotten_members(table, now, round_ms);
        self.last_reached.retain(|node, _| table.members().contains(node));
        let reached = table.members().iter().filter(|node| table.may_reach(**node));
        self.last_reached.extend(reached.map(|node| (*node, now)));
        let absence = self.contacts.observe(table, now, round_ms).absence;
        let absent_since = absence.map(|Absence { since, present }| {
            let absent = self.last_reached.iter().filter(|(node, _)| !present.contains(node));
            // The clock may have been set back.
            absent.map(|(_, reached)| now.min(*reached).plus(round_ms)).fold(since, Millis::max)
        });
        table.set_absent_members(absent_since, forgotten);
    }

    /// Returns the forgotten members. The table remembers the earlier ones, also across a restart,
    /// so that a restart neither ends the wait for a member nor begins it again.
    fn forgotten_members<S: Store>(
        &self,
        table: &Table<S>,
        now: Millis,
        round_ms: u64,
    ) -> Vec<ForgottenMember> {
        let known: BTreeMap<_, _> =
            table.forgotten_members().iter().map(|node| (node.process, node)).collect();
        let describe = |process: Incarnation| {
            if let Some(contact) = self.contacts.nodes.get(&process) {
                let reached = self.last_reached.get(&process).copied().unwrap_or_default();
                let since = contact.time.max(reached).plus(round_ms);
                let confirmed = contact.confirmed.clone();
                return Some(ForgottenMember { process, since, confirmed, is_awaited: true });
            }
            if let Some(node) = known.get(&process) {
                return Some((*node).clone());
            }
            // A running sync may still describe the process. Otherwise the process may know every
            // lease so far, and none of the writes. It is not awaited for the table's first leases.
            table.progress().next().is_none().then(|| ForgottenMember {
                process,
                since: now.plus(round_ms),
                confirmed: VersionVector::default(),
                is_awaited: table.may_have_lease_from(Millis(now.0.saturating_sub(2 * round_ms))),
            })
        };
        let may_run = table.roster().may_run.iter().copied();
        let processes = may_run.filter(|process| !table.members().contains(process));
        let mut nodes: Vec<_> = processes.filter_map(describe).collect();
        for node in &mut nodes {
            node.is_awaited &= now.0.abs_diff(node.since.0) < table.limits().forgotten_wait;
        }
        nodes
    }
}
