//! Frees the hidden records of processes that may never return.
//!
//! In a table with `owner_down=hide`, the records of node A are removed when a new process named A
//! starts. If the names of pods change with each deployment, that never happens. And while A is
//! dead, its hidden records can fill a table that shows no key at all.
//!
//! So a node frees the records of a hidden process a minute after that process has stopped being a
//! member, and at once if memory is short. A may only be cut off, so the records are *reclaimed*
//! and not deleted, like those of a lease that has timed out. A still has them, and the first sync
//! after the heal brings them back (see `Replica::keeps`).
//!
//! A may lack a value that another node wrote for it. For example, B runs `EXPIRE` on a key of A
//! just after the network has failed. That write replaces A's value at the heal, so the key would
//! be lost if B reclaimed it. Such a value stays until A has reported it, or until
//! [`TableLimits::forgotten_wait`](super::TableLimits::forgotten_wait) after A has stopped being a member.
//!
//! The table has no index of the records of a process. One walk in short steps finds them.

use super::Table;
use crate::clock::{Dot, VersionVector};
use crate::id::Incarnation;
use crate::store::{Store, WalkCursor};
use crate::time::Millis;
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// Milliseconds for which the records of a former member stay. Departure hooks read them, and the
/// records of a new member can arrive before the news of its membership.
const FORMER_NODE_GRACE: u64 = 60_000;

/// Milliseconds between two counts of the hidden records. A count looks at every origin.
const HIDDEN_COUNT_INTERVAL: u64 = 1_000;

/// The state of the walk for hidden records.
#[derive(Default, Debug)]
pub(super) struct HiddenSweep {
    /// The hidden processes that have records and are no members, each with the time since when.
    former_nodes: BTreeMap<Incarnation, Millis>,
    /// The `seen` that former members reported last, while the values that they lack are kept.
    last_reports: BTreeMap<Incarnation, VersionVector>,
    /// The time of the last count, and true if memory was short then.
    last_count: (Millis, bool),
    /// The processes whose records the present walk frees.
    targets: BTreeSet<Incarnation>,
    /// The start of the next step, while a walk is under way.
    next: Option<WalkCursor>,
    /// The number of entries that the last walk for a process has left: its tombstones, and the
    /// values that it may lack. No further walk begins until the number changes.
    left: BTreeMap<Incarnation, u64>,
}

impl HiddenSweep {
    /// Returns true if a walk is under way, or will become due by itself.
    pub(super) fn is_pending(&self) -> bool {
        self.next.is_some() || !self.former_nodes.is_empty() || !self.last_reports.is_empty()
    }
}

impl<S: Store> Table<S> {
    /// Does one step of freeing the hidden records of former members. If memory `is_under_pressure`, those
    /// of members that are down go too. Writes nothing. Returns false if there was nothing to do.
    pub fn free_hidden_records(&mut self, is_under_pressure: bool) -> bool {
        if self.paused || self.defers_expiries() {
            return false;
        }
        self.plan_hidden_sweep(is_under_pressure);
        let Some(from) = self.hidden_sweep.next.take() else { return false };
        let replica = self.content.replica();
        let targets = &self.hidden_sweep.targets;
        let mut found: Vec<(Box<[u8]>, Dot)> = Vec::new();
        let next = replica.store().walk(&from, &mut |key, entry| {
            // A process may have returned since the walk began.
            let is_target = targets.contains(&entry.owner()) && replica.hides(entry.owner());
            if is_target && entry.value.is_some() && !self.is_kept_for(entry.owner(), entry.dot) {
                found.push((key.into(), entry.dot));
            }
        });
        found.iter().for_each(|(key, dot)| self.content.reclaim_hidden(key, *dot));
        if next.is_none() {
            let targets = core::mem::take(&mut self.hidden_sweep.targets);
            let hidden = self.content.replica().hidden_processes().into_iter();
            self.hidden_sweep.left.extend(hidden.filter(|(owner, _)| targets.contains(owner)));
        }
        self.hidden_sweep.next = next;
        true
    }

    /// Saves the reports of the members that are not in `remaining`, before stability drops them.
    pub(super) fn save_last_reports(&mut self, remaining: &BTreeSet<Incarnation>) {
        if !self.content.replica().hides_owners() {
            return;
        }
        for node in self.stability.nodes().difference(remaining) {
            let seen = self.stability.reported(*node).map(|(seen, _)| seen);
            self.hidden_sweep.last_reports.insert(*node, seen.unwrap_or_default());
        }
    }

    /// Returns true if the value `dot` must not be reclaimed, because its `owner` may lack it.
    fn is_kept_for(&self, owner: Incarnation, dot: Dot) -> bool {
        if self.nodes().contains(&owner) {
            return !self.has_reported(owner, dot);
        }
        let seen = self.hidden_sweep.last_reports.get(&owner);
        dot.origin != owner && seen.is_some_and(|seen| !seen.covers(dot))
    }

    /// Begins a walk if one is due.
    fn plan_hidden_sweep(&mut self, is_under_pressure: bool) {
        let now = self.wall;
        let sweep = &mut self.hidden_sweep;
        let (counted_at, was_short) = sweep.last_count;
        let is_recent = now.0.abs_diff(counted_at.0) < HIDDEN_COUNT_INTERVAL
            && (was_short || !is_under_pressure);
        if sweep.next.is_some() || is_recent {
            return;
        }
        sweep.last_count = (now, is_under_pressure);
        let hidden = self.content.replica().hidden_processes();
        let former = hidden.keys().filter(|owner| !self.stability.nodes().contains(owner));
        let since = |owner| sweep.former_nodes.get(owner).map_or(now, |since| now.min(*since));
        sweep.former_nodes = former.map(|owner| (*owner, since(owner))).collect();
        sweep.left.retain(|owner, left| hidden.get(owner) == Some(left));
        sweep.last_reports.retain(|owner, _| {
            let Some(since) = sweep.former_nodes.get(owner) else { return false };
            let is_awaited = now.since(*since) < self.limits.forgotten_wait;
            if !is_awaited {
                sweep.left.remove(owner);
            }
            is_awaited
        });
        let is_due = |owner: &Incarnation| {
            let since = sweep.former_nodes.get(owner);
            let is_gone = since.is_some_and(|since| now.since(*since) >= FORMER_NODE_GRACE);
            (is_under_pressure || is_gone) && !sweep.left.contains_key(owner)
        };
        sweep.targets = hidden.keys().copied().filter(is_due).collect();
        sweep.next = (!sweep.targets.is_empty()).then_some(WalkCursor::START);
    }
}
