//! The transition relation: the steps that a state allows, and their effects.
//!
//! [`State::actions`] lists the steps, and the search follows each of them. For example, if node A
//! has an op queued for B, then B may receive the op, the link may break, or A may write again
//! first.
//!
//! Writes and faults use up a counter of the state's budget, so the search ends. Delivering a
//! message is free. This file also formats steps for traces; `rules.rs` and `sync.rs` have the
//! replication rules that the steps apply.

use std::fmt;

use crate::action::{Action, Kind};
use crate::bounds::{Bounds, Variant};
use crate::dots::{Dot, process_name};
use crate::state::{MAX_NODES, Message, PAIRS, Record, RequesterState, State};

impl State {
    /// All steps that are possible in this state.
    #[must_use]
    pub fn actions(&self, bounds: &Bounds) -> Vec<Action> {
        let mut actions = Vec::with_capacity(32);
        for at in self.nodes_up() {
            self.writes(at, bounds, &mut actions);
            for peer in (0..MAX_NODES).filter(|peer| self.is_linked(at, *peer)) {
                self.actions_on_link(at, peer, bounds, &mut actions);
            }
            if bounds.rules.is_lww() {
                let droppable = self.droppable(at, &bounds.rules).into_iter();
                actions.extend(
                    droppable.map(|dot| Action::DropTombstone { at, index: dot.index() as u8 }),
                );
            }
        }
        self.faults(bounds, &mut actions);
        actions
    }

    fn writes(&self, at: usize, bounds: &Bounds, actions: &mut Vec<Action>) {
        if self.left.operations == 0 || !self.may_write(at, bounds) {
            return;
        }
        for key in 0..bounds.keys as u8 {
            let shown = self.values(self.shown(at, key, &bounds.rules));
            let mut kinds = vec![Kind::Put];
            // A delete of an empty key makes no op (rule "Local writes").
            if self.left.deletes > 0 && !shown.is_empty() {
                kinds.push(Kind::Delete);
            }
            for kind in kinds.iter().copied() {
                actions.push(Action::Write { at, key, kind, fast: false });
                if bounds.fast_clocks {
                    actions.push(Action::Write { at, key, kind, fast: true });
                }
            }
            if bounds.rules.resolves && self.resolvable(at, key, &bounds.rules).is_some() {
                let kinds = kinds.into_iter();
                actions.extend(kinds.map(|kind| Action::Resolve { at, key, kind }));
            }
        }
    }

    fn may_write(&self, at: usize, bounds: &Bounds) -> bool {
        let node = &self.nodes[at];
        // The order of writers applies only to the initial processes, not to restarted ones.
        if bounds.writers_in_order && usize::from(node.process.unwrap_or(0)) < bounds.nodes {
            let process = usize::from(node.process.unwrap_or(0));
            let wrote = |origin| self.record(Dot::new(origin, 1)).kind != Kind::Unwritten;
            if !(0..process).all(wrote) {
                return false;
            }
        }
        // A new process waits for its initial sync (rule "Joining a cluster"). One wrong variant
        // lets it write earlier, and so does the exception for a process that has met nobody.
        let may_be_fresh = bounds.rules.has(Variant::FreshProcessWrites) && node.has_linked
            || bounds.alone && !node.has_linked;
        !node.fresh || may_be_fresh
    }

    fn actions_on_link(&self, at: usize, peer: usize, bounds: &Bounds, actions: &mut Vec<Action>) {
        let node = &self.nodes[at];
        let queue = &self.queues[at][peer];
        if !queue.is_empty() {
            actions.push(Action::Deliver { from: at, to: peer });
        }
        // Only ops are ever dropped.
        if self.left.drops > 0 && queue.iter().any(|message| matches!(message, Message::Op(_))) {
            actions.push(Action::Drop { from: at, to: peer });
        }
        if let Some(scan) = node.scans[peer] {
            // Offer every remaining key, because a store may be walked in any order.
            let keys = (0..bounds.keys as u8).filter(|key| scan.keys_left >> key & 1 == 1);
            actions.extend(keys.map(|key| Action::Scan { at, requester: peer, key }));
            if scan.keys_left == 0 {
                actions.push(Action::EndScan { at, requester: peer });
            }
        }
        match node.syncs[peer] {
            RequesterState::Idle if self.left.sync_requests > 0 => {
                actions.push(Action::RequestSync { at, peer })
            }
            RequesterState::Finishing(_) => actions.push(Action::AdvanceSeen { at, from: peer }),
            _ => {}
        }
        if self.left.cuts > 0 && node.syncs[peer] != RequesterState::Idle {
            actions.push(Action::Cut { requester: at, responder: peer });
        }
        // Skip a report without new information, which would lead to no new state.
        if self.has_news(at, peer, &bounds.rules) {
            actions.push(Action::Report { from: at, to: peer });
        }
    }

    fn faults(&self, bounds: &Bounds, actions: &mut Vec<Action>) {
        for (pair, (one, other)) in PAIRS.into_iter().enumerate() {
            if self.linked[pair] && self.left.breaks > 0 {
                actions.push(Action::Break { pair });
            }
            let up = |node_index: usize| self.nodes[node_index].process.is_some();
            if !self.linked[pair] && self.left.links > 0 && up(one) && up(other) {
                actions.push(Action::Link { pair });
            }
        }
        for node_index in 0..bounds.nodes {
            let up = self.nodes[node_index].process.is_some();
            // Never crash the last process, because nothing would be left to check.
            if up && self.left.crashes > 0 && self.nodes_up().count() > 1 {
                actions.push(Action::Crash { node_index });
            }
            if !up && self.left.restarts > 0 {
                actions.push(Action::Restart { node_index });
            }
        }
    }

    /// The state that follows from `action`.
    #[must_use]
    pub fn after(&self, action: Action, bounds: &Bounds) -> Self {
        let mut next = self.clone();
        next.apply(action, bounds);
        next
    }

    /// Executes a step.
    pub(crate) fn apply(&mut self, action: Action, bounds: &Bounds) {
        let rules = &bounds.rules;
        match action {
            Action::Write { at, key, kind, fast } => {
                self.charge(kind);
                let record = self.new_record(at, key, kind, fast, bounds);
                self.write(at, record, rules);
            }
            Action::Resolve { at, key, kind } => {
                self.charge(kind);
                let record = self.new_record(at, key, kind, false, bounds);
                self.write(at, Record { is_resolution: true, ..record }, rules);
            }
            Action::Deliver { from, to } => self.deliver(from, to, bounds.keys, rules),
            Action::Scan { at, requester, key } => self.scan(at, requester, key, rules),
            Action::EndScan { at, requester } => self.end_scan(at, requester, rules),
            Action::AdvanceSeen { at, from } => self.advance_seen(at, from, rules),
            Action::RequestSync { at, peer } => {
                // Saturate, because the final heal takes this step even with an empty budget.
                self.left.sync_requests = self.left.sync_requests.saturating_sub(1);
                self.request_sync(at, peer, rules);
            }
            Action::Cut { requester, responder } => {
                self.left.cuts -= 1;
                self.cut(requester, responder);
            }
            Action::Drop { from, to } => {
                self.left.drops -= 1;
                let queue = &mut self.queues[from][to];
                // `Resume` tells the receiver that ops are missing here (rule "Slow peers").
                queue.retain(|message| !matches!(message, Message::Op(_)));
                queue.push(Message::Resume);
            }
            Action::Link { pair } => {
                self.left.links = self.left.links.saturating_sub(1);
                self.link(pair, rules);
            }
            Action::Break { pair } => {
                self.left.breaks -= 1;
                self.unlink(pair);
            }
            Action::Crash { node_index } => {
                self.left.crashes -= 1;
                self.crash(node_index);
            }
            Action::Restart { node_index } => {
                self.left.restarts -= 1;
                self.restart(node_index);
            }
            Action::Report { from, to } => self.report(from, to, rules),
            Action::DropTombstone { at, index } => self.drop_tombstone(at, index),
        }
    }

    pub(crate) fn drop_tombstone(&mut self, at: usize, index: u8) {
        let live = self.nodes[at].live.into_iter();
        self.nodes[at].live = live.filter(|dot| dot.index() != usize::from(index)).collect();
    }

    fn charge(&mut self, kind: Kind) {
        self.left.operations -= 1;
        if kind == Kind::Delete {
            self.left.deletes -= 1;
        }
    }

    fn new_record(&self, at: usize, key: u8, kind: Kind, fast: bool, bounds: &Bounds) -> Record {
        let node = &self.nodes[at];
        let highest = self.writes.iter().map(|record| record.timestamp).max().unwrap_or(0);
        // A fast clock skips one timestamp, which leaves room for a later write with a slower
        // clock.
        let timestamp = if fast { highest + 2 } else { node.clock + 1 };
        // Timestamps matter only under last-writer-wins. Elsewhere they would only make equal
        // states look different.
        let timestamp = if bounds.rules.is_lww() { timestamp } else { 0 };
        Record { kind, key, timestamp, alone: node.fresh && !node.has_linked, ..Record::default() }
    }

    /// Name of the process that runs as a node, or the node's index if the node is down.
    #[must_use]
    pub fn name(&self, node_index: usize) -> String {
        match self.nodes[node_index].process {
            Some(process) => process_name(usize::from(process)).to_string(),
            None => format!("node {node_index}"),
        }
    }

    /// Describes an action in words. `self` must be the state before it.
    #[must_use]
    pub fn describe(&self, action: Action, bounds: &Bounds) -> String {
        Description { state: self, action, bounds }.to_string()
    }
}

struct Description<'a> {
    state: &'a State,
    action: Action,
    bounds: &'a Bounds,
}

impl fmt::Display for Description<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |node_index| self.state.name(node_index);
        match self.action {
            Action::Write { at, .. } | Action::Resolve { at, .. } => self.write(at, out),
            Action::Deliver { from, to } => {
                let message = self.state.queues[from][to][0];
                write!(out, "{} receives from {}: {message}", name(to), name(from))
            }
            Action::Scan { at, requester, key } => {
                write!(out, "{} walks key {key} for {}", name(at), name(requester))
            }
            Action::EndScan { at, requester } => {
                write!(out, "{} ends its response to {}", name(at), name(requester))
            }
            Action::AdvanceSeen { at, from } => {
                write!(out, "{} moves `seen`, as the sync from {} ends", name(at), name(from))
            }
            Action::RequestSync { at, peer } => {
                write!(out, "{} sends {} a sync request", name(at), name(peer))
            }
            Action::Cut { requester, responder } => {
                write!(out, "the sync of {} from {} is cut off", name(requester), name(responder))
            }
            Action::Drop { from, to } => {
                write!(out, "the ops on their way from {} to {} are dropped", name(from), name(to))
            }
            Action::Link { pair } => {
                let (one, other) = PAIRS[pair];
                write!(out, "{} and {} link and request syncs", name(one), name(other))
            }
            Action::Break { pair } => {
                let (one, other) = PAIRS[pair];
                write!(out, "the link of {} and {} breaks", name(one), name(other))
            }
            Action::Crash { node_index } => write!(out, "{} dies", name(node_index)),
            Action::Restart { node_index } => {
                let process = process_name(usize::from(self.state.processes));
                write!(out, "{process} starts on node {node_index} with empty memory")
            }
            Action::Report { from, to } => write!(out, "{} reports to {}", name(from), name(to)),
            Action::DropTombstone { at, .. } => {
                write!(out, "{} drops a tombstone that it takes for stable", name(at))
            }
        }
    }
}

impl Description<'_> {
    fn write(&self, at: usize, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The dot of the write is known only after the step.
        let after = self.state.after(self.action, self.bounds);
        let written = after.written() - self.state.written();
        let Some(dot) = written.into_iter().next() else { return Ok(()) };
        let record = after.record(dot);
        let what = if record.kind == Kind::Delete { "deletes" } else { "writes" };
        let suffix = if record.is_resolution { " as the resolution of a conflict" } else { "" };
        let name = self.state.name(at);
        let key = record.key;
        write!(out, "{name} {what} key {key}{suffix}: {dot}, replaces {}", record.replaces)?;
        if self.bounds.rules.is_lww() {
            write!(out, ", timestamp {}", record.timestamp)
        } else {
            Ok(())
        }
    }
}

impl fmt::Display for Message {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Op(dot) => write!(out, "op {dot}"),
            Self::Resume => write!(out, "ops were dropped"),
            Self::RequestSync { seen, live } => {
                write!(out, "RequestSync, seen {seen}, live above it {live}")
            }
            Self::Begin { seen, clock } => write!(out, "Begin, seen {seen}, clock {clock}"),
            Self::Chunk { key, now, list, entries } => {
                write!(out, "key {key} holds {list}, with entries {entries}, seen now {now}")
            }
            Self::Done(end) => write!(
                out,
                "Done, seen {}, live {}, pending removals {}",
                end.seen, end.alive, end.pending_removals
            ),
        }
    }
}
