//! The members that lag behind, and the keys that they may know.

use std::collections::{BTreeMap, BTreeSet};
use tombolo_core::{ForgottenMember, Incarnation, Millis, Store, Table, VersionVector};

/// Number of rounds for which a member may leave writes unconfirmed before it counts as absent.
const PATIENCE: u64 = 2;

/// Number of rounds for which an absent member still counts as a [recipient](Delivery), if its link
/// has stayed up. A member that lacks writes requests a sync after one round.
const MAX_LAG_ROUNDS: u64 = 30;

/// The last contact with each other member.
#[derive(Default)]
pub(crate) struct Contacts {
    members: BTreeMap<Incarnation, Contact>,
    /// The stable writes of an earlier round, and all that this node had then.
    settling: (VersionVector, VersionVector),
    /// See [`Attendance::settled`].
    settled: VersionVector,
    /// The writes that this node had at three rounds, the oldest first. The recipients have
    /// confirmed the first two, and are to confirm the third.
    checkpoints: [Checkpoint; 3],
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
pub(crate) struct Delivery {
    /// The members that are present, or lag behind on a link that has not broken.
    recipients: Vec<Incarnation>,
    /// Every recipient has these writes, with all that any recipient wrote before it had them.
    pub(crate) settled: Checkpoint,
}

impl Delivery {
    /// Returns true if every recipient has all writes of other processes that `table` has. Only
    /// such writes can arrive after the ops that this process sends next.
    pub(crate) fn is_complete<S: Store>(&self, table: &Table<S>) -> bool {
        let of_others = table.seen().iter().filter(|(origin, _)| *origin != table.me()).collect();
        self.recipients.iter().all(|member| table.is_confirmed_by(*member, &of_others))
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

/// The absence of at least one member: it is down, cut off, or far behind.
#[derive(Clone)]
pub(crate) struct Absence {
    /// No absent member knows a key that was born after this time.
    pub(crate) since: Millis,
    /// This process, and the members that are not absent.
    pub(crate) present: BTreeSet<Incarnation>,
}

/// The state of the other members at one round.
#[derive(Clone, Default)]
pub(crate) struct Attendance {
    pub(crate) absence: Option<Absence>,
    /// Writes that this node had, with all of its own before them, when it last heard that every
    /// present member has them too.
    pub(crate) confirmed: VersionVector,
    /// Writes that every member has, with all that any member wrote before it had them.
    pub(crate) settled: VersionVector,
    pub(crate) delivery: Delivery,
}

impl Contacts {
    /// Looks at the reports of the members. Call this once in each `round` of milliseconds.
    pub(crate) fn attendance<S: Store>(
        &mut self,
        table: &Table<S>,
        now: Millis,
        round: u64,
    ) -> Attendance {
        self.members.retain(|member, _| table.members().contains(member));
        let mut present = BTreeSet::from([table.me()]);
        let mut confirmed = table.seen();
        let mut last_contact = None;
        for member in table.members().iter().copied() {
            let first = || Contact { awaited: table.seen(), time: now, ..Contact::default() };
            let contact = self.members.entry(member).or_insert_with(first);
            contact.update(table, member, now);
            if contact.has_confirmed && now.since(contact.time) < PATIENCE * round {
                present.insert(member);
                let shared =
                    |(origin, seq): (_, u64)| (origin, seq.min(contact.confirmed.reach(origin)));
                confirmed = confirmed.iter().map(shared).collect();
            } else {
                last_contact = last_contact.max(Some(contact.time));
            }
        }
        let absence = last_contact.map(|time| Absence { since: time.plus(round), present });
        // Once a write is stable, this node has all that the members wrote without it (rule 6).
        let stable = table.all_stable();
        if stable.includes(&self.settling.1) {
            self.settled = std::mem::replace(&mut self.settling, (stable, table.seen())).0;
        }
        let delivery = self.delivery(table, now, round);
        Attendance { absence, confirmed, settled: self.settled.clone(), delivery }
    }

    /// Finds the recipients, and takes the next checkpoint if they have all confirmed the last one.
    fn delivery<S: Store>(&mut self, table: &Table<S>, now: Millis, round: u64) -> Delivery {
        let is_recipient = |contact: &Contact| {
            let rounds = if contact.has_stayed_linked { MAX_LAG_ROUNDS } else { PATIENCE };
            contact.has_confirmed && now.since(contact.time) < rounds * round
        };
        let recipients = self.members.iter().filter(|(_, contact)| is_recipient(contact));
        let recipients: Vec<_> = recipients.map(|(member, _)| *member).collect();
        let awaited = &self.checkpoints[2].writes;
        if recipients.iter().all(|member| table.is_confirmed_by(*member, awaited)) {
            self.checkpoints.rotate_left(1);
            self.checkpoints[2] = Checkpoint { writes: table.seen(), time: now };
        }
        Delivery { recipients, settled: self.checkpoints[0].clone() }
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
    /// Tells `table` which members are absent or forgotten, once in each `round` of milliseconds.
    pub(crate) fn report_to<S: Store>(&mut self, table: &mut Table<S>, now: Millis, round: u64) {
        // Stability follows a member's removal at once, so the table must learn of it at once.
        let has_same_members = self.contacts.members.keys().all(|it| table.members().contains(it));
        if has_same_members && now.0.abs_diff(self.last_round.0) < round {
            return;
        }
        self.last_round = now;
        let forgotten = self.forgotten_members(table, now, round);
        self.last_reached.retain(|member, _| table.members().contains(member));
        let reached = table.members().iter().filter(|member| table.may_reach(**member));
        self.last_reached.extend(reached.map(|member| (*member, now)));
        let absence = self.contacts.attendance(table, now, round).absence;
        let absent_since = absence.map(|Absence { since, present }| {
            let absent = self.last_reached.iter().filter(|(member, _)| !present.contains(member));
            // The clock may have been set back.
            absent.map(|(_, reached)| now.min(*reached).plus(round)).fold(since, Millis::max)
        });
        table.set_absent_members(absent_since, forgotten);
    }

    /// Returns the forgotten members. The table remembers the earlier ones, also across a restart,
    /// so that a restart neither ends the wait for a member nor begins it again.
    fn forgotten_members<S: Store>(
        &self,
        table: &Table<S>,
        now: Millis,
        round: u64,
    ) -> Vec<ForgottenMember> {
        let known: BTreeMap<_, _> =
            table.forgotten_members().iter().map(|member| (member.process, member)).collect();
        let describe = |process: Incarnation| {
            if let Some(contact) = self.contacts.members.get(&process) {
                let reached = self.last_reached.get(&process).copied().unwrap_or_default();
                let since = contact.time.max(reached).plus(round);
                let confirmed = contact.confirmed.clone();
                return Some(ForgottenMember { process, since, confirmed, is_awaited: true });
            }
            if let Some(member) = known.get(&process) {
                return Some((*member).clone());
            }
            // A running sync may still describe the process. Otherwise the process may know every
            // lease so far, and none of the writes. It is not awaited for the table's first leases.
            table.progress().next().is_none().then(|| ForgottenMember {
                process,
                since: now.plus(round),
                confirmed: VersionVector::default(),
                is_awaited: table.may_have_lease_from(Millis(now.0.saturating_sub(2 * round))),
            })
        };
        let may_run = table.roster().may_run.iter().copied();
        let processes = may_run.filter(|process| !table.members().contains(process));
        let mut members: Vec<_> = processes.filter_map(describe).collect();
        for member in &mut members {
            member.is_awaited &= now.0.abs_diff(member.since.0) < table.limits().forgotten_wait;
        }
        members
    }
}

impl Contact {
    fn update<S: Store>(&mut self, table: &Table<S>, member: Incarnation, now: Millis) {
        // The clock may have been set back.
        self.time = self.time.min(now);
        self.has_stayed_linked &= table.is_attached(member);
        if !table.is_confirmed_by(member, &self.awaited) {
            return;
        }
        let reported = table.reported(member).map(|(seen, _)| seen);
        // In a table without writes, even the old report of a dead member confirms all.
        if table.is_current(member) || reported != self.reported {
            self.time = now;
            self.has_stayed_linked = table.is_attached(member);
        }
        self.confirmed = std::mem::replace(&mut self.awaited, table.seen());
        self.reported = reported;
        self.has_confirmed = true;
    }
}
