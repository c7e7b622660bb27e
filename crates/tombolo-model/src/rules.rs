//! The rules for membership, writes, ops, reports and stability, and for what depends on stability:
//! dropping tombstones and resolving siblings. `sync.rs` has the syncs.
//!
//! Each function follows one rule. The wrong variants are implemented beside the right one.

use crate::action::Kind;
use crate::bounds::{Rules, Variant};
use crate::dots::{Dot, Dots, MAX_ORIGINS};
use crate::state::{Message, PAIRS, Record, Reports, RequesterState, State, pair_of};

impl State {
    /// Removes a dot from the live set. If `seen` does not cover the dot, it becomes a pending
    /// removal.
    pub(crate) fn remove(&mut self, at: usize, dot: Dot, rules: &Rules) {
        let node = &mut self.nodes[at];
        node.live.remove(dot);
        // A dot that `seen` covers is refused without being remembered.
        if !node.seen.contains(dot) && !rules.has(Variant::NoPendingRemovals) {
            node.pending_removals.insert(dot);
        }
    }

    /// Removes several dots.
    pub(crate) fn remove_all(&mut self, at: usize, dots: Dots, rules: &Rules) {
        for dot in dots {
            self.remove(at, dot, rules);
        }
    }

    /// Makes a dot live, unless `seen` covers it, it is a pending removal, or it is live already.
    pub(crate) fn put(&mut self, at: usize, dot: Dot, rules: &Rules) {
        // The clock moves up even if the version is refused: the next write here must have a higher
        // timestamp than every version that arrived (rule "Local writes").
        self.advance_clock(at, self.record(dot).timestamp);
        let node = &self.nodes[at];
        if (node.seen | node.pending_removals | node.live).contains(dot) {
            return;
        }
        let superseded = self.superseded(node.membership) >> dot.origin() & 1 == 1;
        if rules.hide && superseded && !rules.has(Variant::SupersededPutAgain) {
            return;
        }
        self.make_live(at, dot, rules);
    }

    fn make_live(&mut self, at: usize, dot: Dot, rules: &Rules) {
        self.nodes[at].live.insert(dot);
        if rules.is_lww() {
            self.keep_highest(at, self.record(dot).key, rules);
        }
    }

    /// Keeps the latest version of a key and removes the others (rule "Last writer wins").
    fn keep_highest(&mut self, at: usize, key: u8, rules: &Rules) {
        let versions = self.of_key(self.nodes[at].live, key);
        let highest = versions.into_iter().max_by_key(|dot| self.rank(*dot));
        let others = highest.map_or(versions, |highest| versions - Dots::of(highest));
        self.remove_all(at, others, rules);
    }

    pub(crate) fn advance_clock(&mut self, at: usize, clock: u8) {
        let node = &mut self.nodes[at];
        node.clock = node.clock.max(clock);
    }

    /// Advances `seen`, and merges into it the intervals of applied ops that it reaches.
    pub(crate) fn advance(&mut self, at: usize, to: Dots, rules: &Rules) {
        let node = &mut self.nodes[at];
        node.seen |= to;
        // Dots are visited in ascending order, so a whole interval is merged in one pass.
        for dot in node.applied {
            if dot.follows(node.seen) {
                node.seen.insert(dot);
            }
        }
        debug_assert!(node.seen.is_prefix(), "`seen` has a hole");
        node.applied -= node.seen;
        node.pending_removals -= node.seen;
        node.ever_applied |= node.seen;
        if rules.uses_stability() {
            self.count_reports(at);
        }
    }

    /// Makes a write, a delete, or (if `is_resolution`) the resolution of a conflict
    /// (rule "Local writes").
    pub(crate) fn write(&mut self, at: usize, record: Record, rules: &Rules) -> Dot {
        let node = &mut self.nodes[at];
        node.last_seq += 1;
        node.clock = record.timestamp;
        let origin = usize::from(node.process.expect("only a process writes"));
        let dot = Dot::new(origin, usize::from(node.last_seq));
        let node = &self.nodes[at];
        let past = node.seen | node.applied | node.live | node.pending_removals;
        let replaces = self.shown(at, record.key, rules);
        // Only the check of resolved conflicts needs the writer's past. Elsewhere it would only
        // make equal states look different.
        let past = if rules.resolves { past } else { Dots::NONE };
        self.writes[dot.index()] = Record { replaces, past, ..record };
        self.remove_all(at, replaces, rules);
        // Only tables in which the last writer wins keep a delete, as a tombstone.
        if record.kind == Kind::Put || rules.is_lww() {
            self.make_live(at, dot, rules);
        }
        self.advance(at, Dots::of(dot), rules);
        for peer in 0..self.nodes.len() {
            self.send(at, peer, Message::Op(dot));
        }
        dot
    }

    /// The live siblings of a key that a writer sees. Hidden ones are left out.
    pub(crate) fn shown(&self, at: usize, key: u8, rules: &Rules) -> Dots {
        let siblings = self.of_key(self.nodes[at].live, key);
        if !rules.hide {
            return siblings;
        }
        siblings.into_iter().filter(|dot| !self.is_hidden(at, *dot)).collect()
    }

    /// True if the origin of an entry is down, which in this model means not linked
    /// (rule "Hidden owners").
    fn is_hidden(&self, at: usize, dot: Dot) -> bool {
        let node_index = usize::from(self.node_of[dot.origin()]);
        let runs = self.nodes[node_index].process == Some(dot.origin() as u8);
        !(runs && (node_index == at || self.is_linked(node_index, at)))
    }

    /// Applies an op that was received from its origin (rule "Applying ops").
    pub(crate) fn apply_op(&mut self, at: usize, from: usize, dot: Dot, rules: &Rules) {
        let record = *self.record(dot);
        self.advance_clock(at, record.timestamp);
        let node = &self.nodes[at];
        // Ignore an op that already arrived by a sync, or earlier on this link
        // (rule "Applying ops").
        if (node.seen | node.applied).contains(dot) {
            return;
        }
        self.remove_all(at, record.replaces, rules);
        if record.kind == Kind::Put || rules.is_lww() {
            self.put(at, dot, rules);
        }
        let node = &mut self.nodes[at];
        node.ever_applied.insert(dot);
        if dot.follows(node.seen) {
            self.advance(at, Dots::of(dot), rules);
            return;
        }
        // Each link has one interval. An op after a second gap begins a new one: the dots of the
        // old interval are forgotten, but their effects stay.
        if !dot.follows(node.applied) {
            node.applied -= Dots::of_origin(dot.origin());
        }
        node.applied.insert(dot);
        self.request_sync(at, from, rules);
    }

    /// Asks a peer for a sync, unless one is in progress.
    pub(crate) fn request_sync(&mut self, at: usize, peer: usize, rules: &Rules) {
        if self.nodes[at].syncs[peer] != RequesterState::Idle || !self.is_linked(at, peer) {
            return;
        }
        self.nodes[at].syncs[peer] = RequesterState::Requested;
        let node = &self.nodes[at];
        // In the wrong variant where the responder names the dead dots, the responder needs all
        // live dots of the requester.
        let all = rules.has(Variant::DeadFromRequestersList);
        let live = if all { node.live } else { node.live - node.seen };
        self.send(at, peer, Message::RequestSync { seen: node.seen, live });
    }

    /// Brings a link up. The handshake comes first and exchanges the membership. Then each side
    /// requests a sync from the other.
    pub(crate) fn link(&mut self, pair: usize, rules: &Rules) {
        let (one, other) = PAIRS[pair];
        self.linked[pair] = true;
        let membership = self.nodes[one].membership | self.nodes[other].membership;
        for (at, peer) in [(one, other), (other, one)] {
            self.nodes[at].has_linked = true;
            self.extend_membership(at, membership, rules);
            self.request_sync(at, peer, rules);
        }
    }

    /// Takes a link down, with its pending messages and the syncs over it.
    pub(crate) fn unlink(&mut self, pair: usize) {
        let (one, other) = PAIRS[pair];
        self.linked[pair] = false;
        for (at, peer) in [(one, other), (other, one)] {
            self.queues[at][peer].clear();
            let origin = self.nodes[peer].process;
            let node = &mut self.nodes[at];
            node.syncs[peer] = RequesterState::Idle;
            node.scans[peer] = None;
            // The interval of applied ops is lost with the link. A sync has to cover its dots
            // again.
            if let Some(origin) = origin {
                node.applied -= Dots::of_origin(usize::from(origin));
            }
        }
    }

    /// Ends the process of a node, and discards its memory.
    pub(crate) fn crash(&mut self, node_index: usize) {
        for (pair, (one, other)) in PAIRS.into_iter().enumerate() {
            if one == node_index || other == node_index {
                self.unlink(pair);
            }
        }
        self.nodes[node_index] = Default::default();
    }

    /// Starts a process with empty memory, as a new incarnation that knows no other node.
    pub(crate) fn restart(&mut self, node_index: usize) {
        let process = self.processes;
        self.processes += 1;
        self.node_of[usize::from(process)] = node_index as u8;
        let node = &mut self.nodes[node_index];
        node.process = Some(process);
        node.membership = 1 << process;
        node.fresh = true;
    }

    /// Adds nodes that a handshake or a report named.
    fn extend_membership(&mut self, at: usize, membership: u8, rules: &Rules) {
        self.nodes[at].membership |= membership;
        let superseded = self.superseded(self.nodes[at].membership);
        for origin in (0..MAX_ORIGINS).filter(|origin| superseded >> origin & 1 == 1) {
            // Clear the reports of superseded nodes: they are never used again, and would only make
            // equal states look different.
            self.nodes[at].reports[origin] = Reports::default();
            if rules.hide {
                let dead = self.nodes[at].live & Dots::of_origin(origin);
                self.remove_all(at, dead, rules);
            }
        }
    }

    /// The incarnations in `membership` that a newer one of the same name replaces.
    pub(crate) fn superseded(&self, membership: u8) -> u8 {
        let knows = |origin: usize| membership >> origin & 1 == 1;
        let is_older = |origin: usize| {
            // Incarnations are numbered in the order of their starts.
            let mut newer = origin + 1..usize::from(self.processes);
            newer.any(|newer| knows(newer) && self.node_of[newer] == self.node_of[origin])
        };
        let older = (0..usize::from(self.processes)).filter(|origin| is_older(*origin));
        older.fold(0, |bits, origin| bits | 1 << origin)
    }

    /// `from` reports its `seen`, the counted reports of others, and the nodes that it knows
    /// (rule "Stability").
    ///
    /// The report arrives in the same step. This loses no generality: reports only grow, and a
    /// later report counts under weaker conditions, so that a delayed one allows nothing more.
    pub(crate) fn report(&mut self, from: usize, to: usize, rules: &Rules) {
        let reporter = self.nodes[from];
        if !rules.has(Variant::ReportsWithoutMembership) {
            self.extend_membership(to, reporter.membership, rules);
        }
        let superseded = self.superseded(self.nodes[to].membership);
        for origin in 0..usize::from(self.processes) {
            // A process needs no report about itself, and superseded nodes no longer count.
            let own = self.nodes[to].process == Some(origin as u8);
            if own || superseded >> origin & 1 == 1 {
                continue;
            }
            let is_reporter = reporter.process == Some(origin as u8);
            // Reports of other nodes are relayed only once they count for the reporter.
            let seen = if is_reporter { reporter.seen } else { reporter.reports[origin].counted };
            self.receive_report(to, origin, seen, rules);
        }
        self.count_reports(to);
    }

    /// True if a report would tell the receiver something that matters: about a tombstone
    /// (rule "Last writer wins"), a value that may have siblings (rule "Siblings"), or a node.
    /// Nothing else depends on stability.
    pub(crate) fn has_news(&self, from: usize, to: usize, rules: &Rules) -> bool {
        let matter = match (rules.is_lww(), rules.resolves) {
            (true, _) => self.written() - self.values(self.written()),
            (false, true) => self.written(),
            (false, false) => return false,
        };
        let reporter = &self.nodes[from];
        let receiver = &self.nodes[to];
        let superseded = self.superseded(receiver.membership);
        let tells = |origin: usize| {
            let is_reporter = reporter.process == Some(origin as u8);
            let seen = if is_reporter { reporter.seen } else { reporter.reports[origin].counted };
            let is_relevant =
                receiver.process != Some(origin as u8) && superseded >> origin & 1 == 0;
            let reports = &receiver.reports[origin];
            let waiting = reports.oldest | reports.newest;
            let counts = seen.is_within(receiver.seen);
            // A report that counts at once is new information, even if the same dots are pending
            // already.
            let known = reports.counted | if counts { Dots::NONE } else { waiting };
            is_relevant && !(seen & matter).is_within(known)
        };
        reporter.membership & !receiver.membership != 0 || (0..MAX_ORIGINS).any(tells)
    }

    fn receive_report(&mut self, at: usize, origin: usize, seen: Dots, rules: &Rules) {
        let node = &mut self.nodes[at];
        let covered = seen.is_within(node.seen) || rules.has(Variant::ReportCountsAtOnce);
        let reports = &mut node.reports[origin];
        let waits = seen.is_within(reports.oldest | reports.newest);
        if rules.has(Variant::WaitingReportHidesOthers) && waits {
            return;
        }
        // A covered report counts even if an earlier one is pending. The pending one may name a
        // write that was lost with all nodes that had it, and would then be pending for ever.
        if covered {
            reports.counted |= seen;
        } else if reports.oldest.is_empty() {
            reports.oldest = seen;
        } else if !seen.is_within(reports.oldest) {
            reports.newest |= seen;
        }
    }

    /// Counts the pending reports that the receiver's own `seen` covers by now.
    fn count_reports(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        for reports in &mut node.reports {
            // Loop twice, because the newest report becomes the oldest and may count as well.
            for _ in 0..2 {
                if !reports.oldest.is_empty() && reports.oldest.is_within(node.seen) {
                    reports.counted |= reports.oldest;
                    reports.oldest = reports.newest;
                    reports.newest = Dots::NONE;
                }
            }
        }
    }

    /// The dots that every node is known to have seen (rule "Stability").
    pub(crate) fn stable(&self, at: usize, rules: &Rules) -> Dots {
        let node = &self.nodes[at];
        let superseded = self.superseded(node.membership);
        let mut stable = node.seen;
        for origin in 0..usize::from(self.processes) {
            let own = node.process == Some(origin as u8);
            let mut counts = node.membership >> origin & 1 == 1 && superseded >> origin & 1 == 0;
            if rules.has(Variant::LinkedPeersOnly) {
                counts = self.is_peer(at, origin);
            }
            if counts && !own {
                stable = stable & node.reports[origin].counted;
            }
        }
        stable
    }

    fn is_peer(&self, at: usize, origin: usize) -> bool {
        let node_index = usize::from(self.node_of[origin]);
        let runs = self.nodes[node_index].process == Some(origin as u8);
        runs && node_index != at && self.linked[pair_of(at, node_index)]
    }

    /// The tombstones that may be dropped (rule "Last writer wins").
    pub(crate) fn droppable(&self, at: usize, rules: &Rules) -> Dots {
        let live = self.nodes[at].live;
        (live - self.values(live)) & self.stable(at, rules)
    }

    /// The siblings of a key that a leader may resolve now, or `None` (rule "Siblings"). Every node
    /// counts as leader in this model, because nodes can disagree on who leads.
    pub(crate) fn resolvable(&self, at: usize, key: u8, rules: &Rules) -> Option<Dots> {
        let siblings = self.of_key(self.nodes[at].live, key);
        let are_all_resolutions = siblings.into_iter().all(|dot| self.record(dot).is_resolution);
        // Siblings that are all resolutions are not resolved again, so that two leaders cannot loop
        // (rule "Siblings").
        if siblings.len() < 2 || are_all_resolutions {
            return None;
        }
        let wanted = match rules.wrong {
            Some(Variant::ResolvedBeforeStable) => siblings,
            Some(Variant::ResolvedByLinkedPeers) => {
                let linked = Rules { wrong: Some(Variant::LinkedPeersOnly), ..*rules };
                self.stable(at, &linked)
            }
            _ => self.stable(at, rules),
        };
        siblings.is_within(wanted).then_some(siblings)
    }
}
