//! Checks the invariants that the crate's overview lists, such as A (no zombie) and B (no loss).
//!
//! For example, if node B has acknowledged a delete of `x` and still stores the deleted value, that
//! value is a zombie. The checks compare each process with the global record of all writes, which a
//! real node does not have.
//!
//! There are three kinds of check: on every state, on every step, and on the state that results
//! when all links are healed and all pairs have synced. The last kind checks convergence.

use std::fmt;

use crate::action::Kind;
use crate::bounds::{Bounds, Rules};
use crate::dots::{Dot, Dots};
use crate::settle::settle;
use crate::state::{RequesterState, State};

/// A violated invariant.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Violation {
    /// Invariant A, no zombie: the process has applied `by`, which replaced `dot`, but `dot` is
    /// still live there.
    Zombie {
        /// Index of the node with the violation.
        at: usize,
        /// The replaced dot.
        dot: Dot,
        /// The write that replaced the dot.
        by: Dot,
    },
    /// Invariant B, no loss: the process has applied `dot`, does not hold it, and knows no write
    /// that replaced it.
    Lost {
        /// Index of the node with the violation.
        at: usize,
        /// The lost value.
        dot: Dot,
        /// True if `seen` covers the dot. Otherwise the dot was only acknowledged.
        covered: bool,
    },
    /// A live value is older than a version that the process has applied (rule "Last writer wins").
    Older {
        /// Index of the node with the violation.
        at: usize,
        /// The live value.
        dot: Dot,
        /// The newer version.
        than: Dot,
    },
    /// A key has more than one version (rule "Last writer wins").
    TwoVersions {
        /// Index of the node with the violation.
        at: usize,
        /// The key.
        key: u8,
    },
    /// A dead dot became live again.
    Returned {
        /// Index of the node with the violation.
        at: usize,
        /// The dot that became live again.
        dot: Dot,
    },
    /// The `seen` of a process shrank.
    Forgotten {
        /// Index of the node with the violation.
        at: usize,
    },
    /// The `seen`, the live dots and the pending removals of a process contradict each other.
    InconsistentSets {
        /// Index of the node with the violation.
        at: usize,
    },
    /// An entry is live, although its origin is known to be superseded (rule "Hidden owners").
    Superseded {
        /// Index of the node with the violation.
        at: usize,
        /// The entry of the superseded origin.
        dot: Dot,
    },
    /// Siblings were resolved although the writer of one had seen the other (rule "Siblings").
    ResolvedOrdered {
        /// The older sibling, which the other's writer had seen.
        older: Dot,
        /// The newer sibling, whose writer had seen the older one.
        newer: Dot,
    },
    /// Invariant C, convergence: two processes differ after all nodes were linked and synced.
    Diverged {
        /// Index of one of the two nodes that differ.
        one: usize,
        /// Index of the other node.
        other: usize,
    },
    /// Invariant C, convergence: a pending removal remains after the final heal, although its
    /// origin is alive.
    PendingRemovalLeft {
        /// Index of the node with the violation.
        at: usize,
        /// The dot that is still a pending removal.
        dot: Dot,
    },
}

impl State {
    /// Checks the conditions on every state. Convergence is only checked in states without pending
    /// messages. This suffices: delivery does not use up any budget, so that from every other state
    /// such a state is reached and checked.
    pub(crate) fn check(&self, bounds: &Bounds) -> Result<(), Violation> {
        self.check_nodes(&bounds.rules)?;
        if self.is_quiet() { self.check_convergence(bounds) } else { Ok(()) }
    }

    pub(crate) fn check_nodes(&self, rules: &Rules) -> Result<(), Violation> {
        for at in self.nodes_up() {
            self.check_sets(at)?;
            for dot in self.nodes[at].ever_applied {
                self.check_no_zombie(at, dot)?;
                self.check_not_lost(at, dot, rules)?;
            }
            if rules.is_lww() {
                self.check_newest(at)?;
            }
            if rules.hide {
                self.check_superseded(at)?;
            }
        }
        Ok(())
    }

    fn check_superseded(&self, at: usize) -> Result<(), Violation> {
        let superseded = self.superseded(self.nodes[at].membership);
        let mut live = self.nodes[at].live.into_iter();
        // The entries must be removed as soon as the newer incarnation is known
        // (rule "Hidden owners").
        let left = live.find(|dot| superseded >> dot.origin() & 1 == 1);
        left.map_or(Ok(()), |dot| Err(Violation::Superseded { at, dot }))
    }

    fn check_sets(&self, at: usize) -> Result<(), Violation> {
        let node = &self.nodes[at];
        let pending = node.pending_removals;
        let is_prefix = node.seen.is_prefix() && node.seen.is_within(node.ever_applied);
        // A pending removal must be neither covered by `seen` nor live.
        let is_disjoint = (pending & node.seen).is_empty() && (pending & node.live).is_empty();
        if is_prefix && is_disjoint { Ok(()) } else { Err(Violation::InconsistentSets { at }) }
    }

    /// Checks invariant A, also for ops that are acknowledged but not covered by `seen`.
    fn check_no_zombie(&self, at: usize, by: Dot) -> Result<(), Violation> {
        // This runs for each version that was applied, so every replaced dot is checked.
        let zombies = self.nodes[at].live & self.record(by).replaces;
        zombies.into_iter().next().map_or(Ok(()), |dot| Err(Violation::Zombie { at, dot, by }))
    }

    /// Checks invariant B, also for ops that are acknowledged but not covered by `seen`.
    fn check_not_lost(&self, at: usize, dot: Dot, rules: &Rules) -> Result<(), Violation> {
        let node = &self.nodes[at];
        let is_value = self.record(dot).kind == Kind::Put;
        if !is_value || node.live.contains(dot) || self.is_succeeded(at, dot, rules) {
            return Ok(());
        }
        Err(Violation::Lost { at, dot, covered: node.seen.contains(dot) })
    }

    /// True if the absence of a value is justified: this process has a write that replaced the
    /// value, the value was deleted, or it was removed with its superseded owner.
    fn is_succeeded(&self, at: usize, dot: Dot, rules: &Rules) -> bool {
        let node = &self.nodes[at];
        let has = node.ever_applied | node.live;
        let all_processes = (1 << self.processes) - 1;
        // Any process may have removed the entry, and syncs spread the removal. So this process
        // need not know the newer incarnation.
        if rules.hide && self.superseded(all_processes) >> dot.origin() & 1 == 1 {
            return true;
        }
        let is_delete = |by: Dot| self.record(by).kind == Kind::Delete;
        if rules.is_lww() {
            let key = self.of_key(self.written(), self.record(dot).key);
            let mut above = key.into_iter().filter(|by| self.rank(*by) > self.rank(dot));
            // A newer delete may be gone itself, because stable tombstones are dropped.
            return above.any(|by| has.contains(by) || is_delete(by));
        }
        let mut replaced = self.written().into_iter();
        replaced.any(|by| {
            self.record(by).replaces.contains(dot)
                // The replacement may have been replaced in turn.
                && (has.contains(by) || is_delete(by) || self.is_succeeded(at, by, rules))
        })
    }

    /// Checks the part of invariant C that last-writer-wins guarantees at any moment. The writes of
    /// a process that bootstrapped without a peer are exempt, as documented: that process knew
    /// neither the competing versions, nor the nodes that a tombstone has to wait for.
    fn check_newest(&self, at: usize) -> Result<(), Violation> {
        let node = &self.nodes[at];
        for dot in node.live {
            let record = self.record(dot);
            let key = record.key;
            if self.of_key(node.live, key).len() > 1 {
                return Err(Violation::TwoVersions { at, key });
            }
            let versions = self.of_key(node.ever_applied, key).into_iter();
            let mut competing = versions.filter(|than| !self.record(*than).alone);
            let newer = competing.find(|than| self.rank(*than) > self.rank(dot));
            if let (Kind::Put, false, Some(than)) = (record.kind, record.alone, newer) {
                return Err(Violation::Older { at, dot, than });
            }
        }
        Ok(())
    }

    /// True if no message is pending and no sync is in progress, so that only new events change the
    /// state.
    fn is_quiet(&self) -> bool {
        let empty = self.queues.iter().flatten().all(Vec::is_empty);
        let idle = |node_index: usize| {
            let node = &self.nodes[node_index];
            node.syncs.iter().all(|syncs| *syncs == RequesterState::Idle)
                && node.scans.iter().all(Option::is_none)
        };
        empty && self.nodes_up().all(idle)
    }

    fn check_convergence(&self, bounds: &Bounds) -> Result<(), Violation> {
        let healed = settle(self.clone(), bounds, |_, _| ());
        healed.check_nodes(&bounds.rules)?;
        healed.check_survivors()
    }

    fn check_survivors(&self) -> Result<(), Violation> {
        if let Some((one, other)) = self.differing() {
            return Err(Violation::Diverged { one, other });
        }
        let origins = self.nodes_up().filter_map(|node_index| self.nodes[node_index].process);
        // Pending removals of a dead origin may stay: no node can fill the gap before them.
        let alive = origins.map(|origin| Dots::of_origin(usize::from(origin)));
        let alive = alive.fold(Dots::NONE, |all, dots| all | dots);
        for at in self.nodes_up() {
            if let Some(dot) = (self.nodes[at].pending_removals & alive).into_iter().next() {
                return Err(Violation::PendingRemovalLeft { at, dot });
            }
        }
        Ok(())
    }

    /// Two processes whose tables differ, if there are any.
    pub(crate) fn differing(&self) -> Option<(usize, usize)> {
        let one = self.nodes_up().next()?;
        let table = |node_index: usize| (self.nodes[node_index].seen, self.nodes[node_index].live);
        self.nodes_up().find(|other| table(*other) != table(one)).map(|other| (one, other))
    }

    /// Checks the conditions on a step from this state to `next`.
    pub(crate) fn check_step(&self, next: &Self, rules: &Rules) -> Result<(), Violation> {
        for at in self.nodes_up() {
            let before = &self.nodes[at];
            let after = &next.nodes[at];
            // A restarted process begins with nothing, so there is nothing to compare.
            if before.process != after.process {
                continue;
            }
            if !before.seen.is_within(after.seen)
                || !before.ever_applied.is_within(after.ever_applied)
            {
                return Err(Violation::Forgotten { at });
            }
            // A dot that `seen` covers and that is not live is dead, for ever.
            let dead = (before.seen - before.live) | before.pending_removals;
            if let Some(dot) = (dead & after.live).into_iter().next() {
                return Err(Violation::Returned { at, dot });
            }
        }
        if rules.resolves { self.check_resolved(next) } else { Ok(()) }
    }

    fn check_resolved(&self, next: &Self) -> Result<(), Violation> {
        let written = next.written() - self.written();
        let resolution = written.into_iter().find(|dot| next.record(*dot).is_resolution);
        let siblings = resolution.map_or(Dots::NONE, |dot| next.record(dot).replaces);
        for newer in siblings {
            let seen = (siblings & self.record(newer).past) - Dots::of(newer);
            if let Some(older) = seen.into_iter().next() {
                return Err(Violation::ResolvedOrdered { older, newer });
            }
        }
        Ok(())
    }

    /// Describes a violation in this state in words.
    #[must_use]
    pub fn explain(&self, violation: Violation) -> String {
        Explanation { state: self, violation }.to_string()
    }
}

struct Explanation<'a> {
    state: &'a State,
    violation: Violation,
}

impl fmt::Display for Explanation<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |node_index| self.state.name(node_index);
        match self.violation {
            Violation::Zombie { at, dot, by } => {
                write!(
                    out,
                    "A, zombie: {} has {by}, which replaced {dot}, and {dot} live",
                    name(at)
                )
            }
            Violation::Lost { at, dot, covered } => {
                let how = if covered { "covers" } else { "acknowledged" };
                write!(out, "B, loss: {} {how} {dot} and has nothing in its place", name(at))
            }
            Violation::Older { at, dot, than } => {
                write!(out, "last writer wins: {} shows {dot}, older than {than}", name(at))
            }
            Violation::TwoVersions { at, key } => {
                write!(out, "last writer wins: {} keeps two versions of key {key}", name(at))
            }
            Violation::Returned { at, dot } => {
                write!(out, "dead for ever: {dot} was dead at {} and lives again", name(at))
            }
            Violation::Forgotten { at } => write!(out, "{} forgot what it had applied", name(at)),
            Violation::InconsistentSets { at } => {
                write!(out, "the sets of {} contradict", name(at))
            }
            Violation::Superseded { at, dot } => {
                write!(out, "hide: {} keeps {dot} though a newer incarnation is known", name(at))
            }
            Violation::ResolvedOrdered { older, newer } => {
                write!(
                    out,
                    "resolved siblings in order: {newer} was written by one who had {older}"
                )
            }
            Violation::Diverged { one, other } => {
                write!(out, "C, divergence: {} and {} differ after a heal", name(one), name(other))
            }
            Violation::PendingRemovalLeft { at, dot } => {
                write!(out, "C: {dot} stays a pending removal at {} after a heal", name(at))
            }
        }
    }
}
