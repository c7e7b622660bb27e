//! The state of a cluster with one collection, and its steps.
//!
//! A [`Step`] is a client's command, a step of garbage collection, a sync, an op, or a tick of the
//! clock. For example, node 0 adds an element and sets a TTL, node 1 syncs and runs `PERSIST`, the
//! clock ticks, and node 0 reclaims the element.
//!
//! Besides the replicas, [`State`] records facts that only `promises.rs` reads, such as the
//! elements that the writer of each TTL record has seen.

use std::rc::Rc;

use super::exemptions::{ExemptElements, Exemption};
use super::promises::TtlRecordFacts;
use super::rule::{Dots, History, Kind, NEVER, Replica, TtlRecord, Write, each, select};
use super::{Limits, Variant};

/// Length of a tick. Deadlines lie on ticks, and each command takes one unit of time.
const TICK: u8 = 10;

/// One step. The first number is the node that acts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// The clock moves to the next possible deadline.
    Tick,
    /// A client writes the element with this name.
    Add(usize, u8),
    /// A client sets this deadline.
    Expire(usize, u8),
    /// A client clears the deadline.
    Persist(usize),
    /// A client deletes the shown elements.
    Del(usize),
    /// Garbage collection reclaims the hidden elements.
    ReclaimElements(usize),
    /// Garbage collection reclaims an expired TTL record that hides nothing.
    ReclaimTtlRecord(usize),
    /// Garbage collection deletes the TTL records that have lost against an expired one.
    DeleteLosers(usize),
    /// Garbage collection deletes the TTL record of an emptied collection.
    DeleteTtlRecord(usize),
    /// The node asks the second node for a sync.
    Sync(usize, usize),
    /// The node applies the next op or transaction of the second node.
    Op(usize, usize),
}

#[derive(Clone, Hash, Default)]
pub struct State {
    pub now: u8,
    pub nodes: [Replica; 3],
    pub writes: Rc<Vec<Write>>,
    commands: u8,
    gc_ops: u8,
    /// Number of nodes that clients have used. Nodes are alike, so clients take them in order.
    used: usize,
    /// For each node, its `seen` when it last gained a TTL record. The others must confirm these
    /// writes before the node deletes another node's TTL record.
    awaited: [Dots; 3],
    /// For each node, the peers that it is due to ask for a sync.
    offers: [[bool; 3]; 3],
    /// For each node, the TTL records that it has refused because their reclaim had arrived first.
    refused: [Dots; 3],
    /// The TTL records that garbage collection has freed together with a greater one.
    pub beaten: Dots,
    pub exempt: ExemptElements,
    /// The facts about each TTL record, in the order of their writing.
    pub ttl_facts: Rc<Vec<TtlRecordFacts>>,
    /// True for a node that was equal to all others, and has done nothing but garbage collection
    /// since.
    pub idle: [bool; 3],
    pub deleted: Dots,
    pub overwritten: Dots,
}

impl State {
    /// Returns the dots of the origin that the node has not seen.
    fn pending(&self, node: usize, origin: usize) -> Dots {
        let unseen = ((1 << self.writes.len()) - 1) & !self.nodes[node].seen;
        select(unseen, |dot| self.writes[dot].origin == origin)
    }

    /// Returns the steps that are possible within the limits.
    pub fn steps(&self, limits: &Limits) -> Vec<Step> {
        let history = History::new(&self.writes, self.now, limits);
        let deadlines = (self.now / TICK + 1..=limits.ticks).map(|tick| tick * TICK);
        let mut steps = Vec::from_iter(deadlines.clone().next().map(|_| Step::Tick));
        for node in 0..limits.nodes {
            if self.commands < limits.commands && node <= self.used && node < limits.writers {
                let names = limits.names.min(self.commands + 1);
                steps.extend((0..names).map(|name| Step::Add(node, name)));
                if history.shown(self.nodes[node].live) != 0 {
                    steps.extend(deadlines.clone().map(|deadline| Step::Expire(node, deadline)));
                    steps.extend([Step::Persist(node), Step::Del(node)]);
                }
            }
            if limits.gc_ops.is_none_or(|limit| self.gc_ops < limit) {
                steps.extend(self.due(node, &history, limits));
            }
            for other in (0..limits.nodes).filter(|other| *other != node) {
                steps.push(Step::Sync(node, other));
                if limits.gc_ops.is_some() && self.pending(node, other) != 0 {
                    steps.push(Step::Op(node, other));
                }
            }
        }
        steps
    }

    /// Returns the step of garbage collection that the node may take, if any.
    fn due(&self, node: usize, history: &History<'_>, limits: &Limits) -> Option<Step> {
        let live = self.nodes[node].live;
        let dot = history.winner(live)?;
        let deadline = history.ttl_record(dot).deadline;
        if history.expired_entries(live) != 0 {
            return Some(Step::ReclaimElements(node));
        }
        if deadline <= self.now {
            let has_siblings = (live & history.ttl_records).count_ones() > 1;
            let is_deleted = has_siblings && !history.has(Variant::SiblingTtlRecordsReclaimed);
            let step = if is_deleted { Step::DeleteLosers } else { Step::ReclaimTtlRecord };
            return Some(step(node));
        }
        let is_unneeded = live & history.elements == 0
            || deadline == NEVER && history.has(Variant::PersistedTtlRecordDeleted);
        let waits = self.may_await_elements(node, history, limits);
        (is_unneeded && !waits).then_some(Step::DeleteTtlRecord(node))
    }

    /// Returns true if the node's TTL record may be a TTL update whose elements are about to be
    /// restored.
    fn may_await_elements(&self, node: usize, history: &History<'_>, limits: &Limits) -> bool {
        let Replica { live, reclaimed, .. } = self.nodes[node];
        let is_own = each(live & history.ttl_records).all(|dot| self.writes[dot].origin == node);
        let has_confirmed = |peer: &Replica| self.awaited[node] & !peer.seen == 0;
        let is_confirmed = self.nodes[..limits.nodes].iter().all(has_confirmed)
            || history.has(Variant::ConfirmationNotAwaited);
        let is_offered =
            self.offers[node].contains(&true) && !history.has(Variant::OfferNotAwaited);
        let may_wait = reclaimed != 0 || !history.has(Variant::OnlyReclaimersAwait);
        may_wait && !is_own && (!is_confirmed || is_offered && reclaimed != 0)
    }

    /// Offers a sync to the peers of a node that has kept or restored a dot.
    fn offer(&mut self, node: usize, limits: &Limits) {
        let is_always_taken = !limits.wrong.contains(&Variant::OfferIgnored);
        for peer in (0..limits.nodes).filter(|peer| *peer != node) {
            self.offers[peer][node] |= self.nodes[peer].reclaimed != 0 || is_always_taken;
        }
    }

    fn request_from_all(&mut self, node: usize, limits: &Limits) {
        self.offers[node] = std::array::from_fn(|peer| peer != node && peer < limits.nodes);
    }

    fn sync(&mut self, node: usize, other: usize, history: &History<'_>, limits: &Limits) {
        let request = self.nodes[node];
        (self.nodes[node], self.offers[node][other]) = history.sync(&request, &self.nodes[other]);
        self.idle[node] &= self.nodes[node] == request;
        let adopted = self.nodes[node].reclaimed & !request.seen & !request.reclaimed;
        if adopted != 0 && !history.has(Variant::AdoptionIsFinal) {
            self.request_from_all(node, limits);
        }
        if self.nodes[node].live & (request.reclaimed | self.nodes[other].reclaimed) != 0 {
            self.offer(node, limits);
        }
    }

    fn apply_op(&mut self, node: usize, origin: usize, history: &History<'_>, limits: &Limits) {
        let before = self.nodes[node];
        for dot in each(self.pending(node, origin)) {
            history.apply(&mut self.nodes[node], dot, false);
            self.refused[node] |= 1 << dot & history.ttl_records & before.reclaimed;
            let Write { kind, removes, .. } = history.writes[dot];
            if kind == Kind::Reclaim && (self.nodes[node].live | !before.seen) & removes != 0 {
                self.offer(node, limits);
                self.request_from_all(node, limits);
            }
            // If the origin has restored the dots since, its offer of a sync arrives after this op.
            let restored = removes & self.nodes[origin].live & self.nodes[node].reclaimed;
            self.offers[node][origin] |= restored != 0;
            // The TTL record of a new key and its first element are one transaction.
            if !self.ttl_facts.iter().any(|new| new.dot == dot && new.shown == 0) {
                break;
            }
        }
        if before.live & history.ttl_records & self.nodes[node].reclaimed != 0 {
            self.note_freed(before.seen, history, limits);
        }
        self.idle[node] = false;
    }

    /// Returns the state after a step.
    pub fn after(&self, step: Step, limits: &Limits) -> State {
        let history = History::new(&self.writes, self.now, limits);
        let mut next = self.clone();
        match step {
            Step::Tick => next.now = (self.now / TICK + 1) * TICK,
            Step::Add(node, _) | Step::Expire(node, _) | Step::Persist(node) | Step::Del(node) => {
                next.command(node, step, &history, limits);
            }
            Step::ReclaimElements(node) => {
                next.collect_garbage(
                    node,
                    Kind::Reclaim,
                    history.expired_entries(self.nodes[node].live),
                    limits,
                );
            }
            Step::ReclaimTtlRecord(node) => {
                next.free_ttl_records(node, Kind::Reclaim, &history, limits)
            }
            Step::DeleteLosers(node) => {
                let live = self.nodes[node].live;
                let winner = history.winner(live).filter(|_| !history.has(Variant::WinnerDeleted));
                let losers = select(live & history.ttl_records, |dot| Some(dot) != winner);
                next.collect_garbage(node, Kind::Delete, losers, limits);
            }
            Step::DeleteTtlRecord(node) => {
                next.free_ttl_records(node, Kind::Delete, &history, limits)
            }
            Step::Sync(node, other) => next.sync(node, other, &history, limits),
            Step::Op(node, origin) => next.apply_op(node, origin, &history, limits),
        }
        for (node, before) in self.nodes[..limits.nodes].iter().enumerate() {
            next.note_change(node, before.live, &history, limits);
        }
        if next.nodes[..limits.nodes].iter().all(|node| *node == next.nodes[0]) {
            next.idle = [true; 3];
        }
        next.note_hidden(limits);
        next
    }

    /// Updates the facts about a node that had the entries `before` at the start of the step.
    fn note_change(&mut self, node: usize, before: Dots, history: &History<'_>, limits: &Limits) {
        let Replica { seen, live, .. } = self.nodes[node];
        self.refused[node] &= !live;
        if before & history.ttl_records & !live != 0 {
            self.exempt[Exemption::SiblingHidden] |=
                history.hidden_siblings(before) & history.shown(before & live);
        }
        for gained in self.ttl_facts.iter().filter(|it| live & !before & 1 << it.dot != 0) {
            // The report of the record's writer counts only once this node has all writes that the
            // report names (rule "Stability").
            self.awaited[node] |= seen | gained.shown;
        }
        if live & history.ttl_records == 0 {
            self.awaited[node] = 0;
        }
        // Dropping confirmed writes and needless offers keeps the number of states small.
        let nodes = &self.nodes[..limits.nodes];
        self.awaited[node] &= nodes.iter().fold(0, |lacking, peer| lacking | !peer.seen);
        for (peer, theirs) in nodes.iter().enumerate() {
            self.offers[node][peer] &= theirs.live & !live != 0;
        }
    }

    fn free_ttl_records(
        &mut self,
        node: usize,
        kind: Kind,
        history: &History<'_>,
        limits: &Limits,
    ) {
        let Replica { seen, live, .. } = self.nodes[node];
        self.collect_garbage(node, kind, live & history.ttl_records, limits);
        self.note_freed(seen, history, limits);
        if let Some(winner) = history.winner(live) {
            self.beaten |= live & history.ttl_records & !(1 << winner);
        }
    }

    fn write(&mut self, origin: usize, kind: Kind, removes: Dots, limits: &Limits) {
        Rc::make_mut(&mut self.writes).push(Write { origin, timestamp: self.now, kind, removes });
        let history = History::new(&self.writes, self.now, limits);
        history.apply(&mut self.nodes[origin], self.writes.len() - 1, true);
    }

    fn command(&mut self, node: usize, step: Step, history: &History<'_>, limits: &Limits) {
        let Replica { seen, live, .. } = self.nodes[node];
        let shown = history.shown(live);
        let deadline = match step {
            Step::Expire(_, deadline) => Some(deadline),
            Step::Persist(_) => Some(NEVER),
            _ => (shown == 0 && live & history.ttl_records != 0).then_some(NEVER),
        };
        if let Some(deadline) = deadline {
            self.write_ttl_record(node, deadline, history, limits);
        }
        if let Step::Add(_, name) = step {
            let kind = Kind::Element { name };
            let earlier = select(seen, |dot| history.writes[dot].kind == kind);
            self.overwritten |= earlier;
            self.write(node, kind, earlier & live, limits);
        } else if step == Step::Del(node) {
            let entries = history.beside(live, shown);
            self.deleted |= entries;
            self.write(node, Kind::Delete, entries, limits);
        }
        self.now += 1;
        self.commands += 1;
        self.used = self.used.max(node + 1);
        self.idle[node] = false;
    }

    fn write_ttl_record(
        &mut self,
        node: usize,
        deadline: u8,
        history: &History<'_>,
        limits: &Limits,
    ) {
        let Replica { seen, live, reclaimed, .. } = self.nodes[node];
        let counts = history.winner(live).filter(|_| limits.allows(Exemption::LoserOutlives));
        let outranks =
            |dot| counts.is_some_and(|it| history.ttl_record(dot) > history.ttl_record(it));
        let outlived = select(reclaimed & history.ttl_records, outranks);
        let refused =
            if limits.allows(Exemption::TtlRecordRefused) { self.refused[node] } else { 0 };
        let known = seen & history.ttl_records & !refused & !outlived;
        let facts = TtlRecordFacts::new(self.writes.len(), known, history.shown(live));
        Rc::make_mut(&mut self.ttl_facts).push(facts);
        let ttl_record = next_ttl_record(history, live, deadline);
        self.write(node, Kind::TtlRecord(ttl_record), live & history.ttl_records, limits);
    }

    fn collect_garbage(&mut self, node: usize, kind: Kind, dots: Dots, limits: &Limits) {
        let is_plain = limits.wrong.contains(&Variant::FreeingDeletes);
        self.write(node, if is_plain { Kind::Delete } else { kind }, dots, limits);
        if limits.gc_ops.is_some() {
            self.gc_ops += 1;
            return;
        }
        // Only an op needs a dot. Without dots, any amount of garbage collection has finitely many
        // states.
        Rc::make_mut(&mut self.writes).pop();
        self.nodes[node].seen &= !(1 << self.writes.len());
    }
}

/// Returns the TTL record that a node with the entries `live` writes.
fn next_ttl_record(history: &History<'_>, live: Dots, deadline: u8) -> TtlRecord {
    let now = history.now;
    let oldest =
        each(live & history.elements).map(|element| history.writes[element].timestamp).min();
    let inherited = if history.has(Variant::CreationTimeOfLoserInherited) {
        each(live & history.ttl_records).map(|dot| history.ttl_record(dot).created).min()
    } else {
        history.winner(live).map(|dot| history.ttl_record(dot).created)
    };
    let oldest =
        oldest.filter(|_| inherited.is_none() || !history.has(Variant::CreationTimeOnlyInherited));
    let created = oldest.into_iter().chain(inherited).fold(now, u8::min);
    let floor = history.winner(live).map_or(0, |dot| history.ttl_record(dot).cutoff(now));
    TtlRecord { version: now, deadline, floor, created }
}
