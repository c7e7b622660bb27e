//! Conflicts: keys with several values, and the ledger of the events that merges discarded (rule
//! 8).

mod ledger;
mod siblings;

pub use ledger::{Conflict, ConflictLog, Outcome};
pub use siblings::{Resolution, ResolvableKey, Unresolved};

use crate::clock::Dot;
use crate::declaration::TableConfig;
use crate::entry::Entry;
use crate::message::OpRef;
use crate::replica::{Discarded, Replica};
use crate::store::Store;
use crate::time::Millis;
use alloc::string::ToString;
use alloc::sync::Arc;
use alloc::vec::Vec;
use siblings::Siblings;

/// The conflicts of one table.
#[derive(Debug)]
pub struct Conflicts {
    siblings: Siblings,
    conflict_log: ConflictLog,
    /// The table's policy as text, for ledger entries.
    policy: Arc<str>,
}

impl Conflicts {
    /// Creates an empty record of conflicts, whose ledger keeps at most `conflict_log_bytes`.
    pub fn new(conflict_log_bytes: usize, config: &TableConfig) -> Conflicts {
        Conflicts {
            siblings: Siblings::default(),
            conflict_log: ConflictLog::new(conflict_log_bytes),
            policy: config.policy.to_string().into(),
        }
    }

    /// Applies an altered declaration at `time`. A new policy clears all alarms, because it may
    /// decide conflicts that the old policy left unresolved.
    pub fn adopt(&mut self, config: &TableConfig, time: Millis) {
        let policy = config.policy.to_string();
        if *policy == *self.policy {
            return;
        }
        self.policy = policy.into();
        self.end_alarms(time);
    }

    /// Ends all alarms, so that the policy judges their keys again.
    pub fn end_alarms(&mut self, time: Millis) {
        for key in self.siblings.end_alarms() {
            self.conflict_log.settle(&key, time);
        }
    }

    /// The conflict ledger.
    pub fn conflict_log(&self) -> &ConflictLog {
        &self.conflict_log
    }

    /// The keys that hold more than one value.
    pub fn siblings(&self) -> &Siblings {
        &self.siblings
    }

    /// Returns the next keys whose siblings can be resolved. See [`Siblings::resolvable`].
    pub fn resolvable<S: Store>(
        &mut self,
        replica: &Replica<S>,
        is_stable: impl FnMut(&Replica<S>, Dot) -> bool,
        now: Millis,
        limit: usize,
    ) -> Vec<ResolvableKey> {
        self.siblings.resolvable(replica, is_stable, now, limit)
    }

    /// Updates the sibling index and the ledger after the replica has changed `key`.
    #[inline]
    pub fn on_change<S: Store>(&mut self, key: &[u8], replica: &mut Replica<S>) {
        let time = replica.time();
        for discarded in replica.delta_mut().take_discarded() {
            self.note_discarded(key, discarded, time);
        }
        // Most changes concern a key with one value, and need no lookup in the sibling index.
        let delta = replica.delta();
        if delta.touches_siblings() && self.siblings.count(key, delta.values_after()) {
            self.conflict_log.settle(key, time);
        }
    }

    /// Updates the ledger for a peer's op: retracts events that its writer had seen, and records an
    /// overridden delete. Call this before the op is merged.
    pub fn on_op<S: Store>(&mut self, op: &OpRef<'_>, replica: &Replica<S>) {
        if overrides_delete(op, replica) {
            let kept = Some(op.entry.to_entry());
            self.note(op.key, Outcome::Overruled, kept, Vec::new(), replica.time());
        }
        // Most ledgers are empty, and looking up each dot would slow every op down.
        if !self.conflict_log.is_empty() {
            op.replaces.iter().for_each(|dot| self.conflict_log.retract(*dot));
        }
    }

    /// Records in the ledger the events that were discarded at `time`.
    pub fn note_discarded(&mut self, key: &[u8], discarded: Discarded, time: Millis) {
        let Discarded { kept, lost, by_resolution } = discarded;
        let outcome = if by_resolution { Outcome::Collapsed } else { Outcome::Discarded };
        self.note(key, outcome, kept, lost, time);
    }

    /// Raises an alarm, because the policy leaves the siblings of a key to a person. Returns false
    /// if the key does not hold these siblings any more.
    pub fn alarm<S: Store>(
        &mut self,
        replica: &Replica<S>,
        resolvable: &ResolvableKey,
        now: Millis,
        cause: &str,
    ) -> bool {
        // The policy was asked without the lock, and the key may have changed meanwhile.
        if replica.visible(&resolvable.key, now) != resolvable.siblings {
            return false;
        }
        let Some(is_new) = self.siblings.raise(&resolvable.key, now, cause) else { return false };
        if is_new {
            let siblings = resolvable.siblings.clone();
            self.note(&resolvable.key, Outcome::Unresolved, None, siblings, replica.time());
        }
        true
    }

    fn note(
        &mut self,
        key: &[u8],
        outcome: Outcome,
        kept: Option<Entry>,
        lost: Vec<Entry>,
        time: Millis,
    ) {
        self.conflict_log.note(Conflict {
            // `ConflictLog::note` computes the id.
            id: 0,
            at: time,
            key: key.into(),
            policy: Arc::clone(&self.policy),
            outcome,
            kept,
            lost,
            settled: None,
        });
    }
}

/// Returns true if `op` is an outcome by which another island restores a value that was deleted
/// here.
fn overrides_delete<S: Store>(op: &OpRef<'_>, replica: &Replica<S>) -> bool {
    let origins = replica.origins();
    let is_dead = |dot: &Dot| dot.seq <= origins.seen(dot.origin) && !origins.is_live(*dot);
    // The key was deleted here if it is empty, and every dot that the outcome replaces is dead.
    op.entry.meta.is_resolution
        && op.entry.value.is_some()
        && !origins.refuses(op.entry.dot)
        && !op.replaces.is_empty()
        && op.replaces.iter().all(is_dead)
        && replica.values(op.key).is_empty()
}
