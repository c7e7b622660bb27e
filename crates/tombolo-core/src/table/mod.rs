//! One replicated table: a state machine that is composed of parts, each of which owns its fields.

mod arrivals;
mod atomic;
mod clearing;
mod conflicts;
mod hidden_records;
mod leases;
mod links;
mod logged;
mod snapshot;
mod syncs;
mod transaction;
mod upkeep;
mod view;

pub use arrivals::Arrival;
pub use logged::Installed;
pub use snapshot::Replayed;
pub use transaction::Savepoint;

use crate::budgets::Overruns;
use crate::conflict::Conflicts;
use crate::content::Content;
use crate::declaration::{Consistency, Epochs, TableConfig};
use crate::early::Early;
use crate::entry::Change;
use crate::feed::Feed;
use crate::id::Incarnation;
use crate::lease::Duty;
use crate::progress::Peers;
use crate::replica::{Replica, Written};
use crate::roster::Roster;
use crate::stability::Stability;
use crate::store::{BatchKind, Store};
use crate::sync::{MAX_SMALL_KEY_ENTRIES, Responses, Syncs};
use crate::time::Millis;
use alloc::sync::Arc;
use hidden_records::HiddenSweep;
use upkeep::Upkeep;

/// Limits of a table's work and memory.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Assumed largest difference between two clocks, in milliseconds. An expired record is removed
    /// that much later.
    pub max_drift: u64,
    /// Number of removed-ahead dots above which the table requests a sync.
    pub removed_ahead: usize,
    /// Bytes of keys and values in one chunk of a sync.
    pub chunk_bytes: usize,
    /// Memory limit of the conflict ledger, in bytes.
    pub conflict_log_bytes: usize,
    /// Limit of the bytes of changes that are kept for watchers. Nothing is kept before the table's
    /// first watcher.
    pub feed_bytes: usize,
    /// Number of records that one step of the upkeep changes.
    pub step: usize,
    /// Memory limit of the tombstones and other leftovers that wait for an absent member, in bytes.
    pub waiting_bytes: usize,
    /// Milliseconds after the last contact with a forgotten member for which the records of
    /// timed-out leases, and its own hidden records, wait for that member if it lacks them.
    pub forgotten_wait: u64,
    /// Number of rounds of the upkeep for which a reclaimed dot is remembered at least (rule 18).
    /// Unlike a time, rounds do not pass while the process is frozen.
    pub reclaimed_rounds: usize,
    /// Largest difference that is applied in one step, in bytes of memory: of the ops that wait,
    /// and of each sync. With a larger one the table is catching up (rule 16).
    pub one_step_bytes: usize,
    /// Number of entries up to which a sync changes a key in one step, however large the difference
    /// is. It counts as [`MAX_SMALL_KEY_ENTRIES`] at most.
    pub small_key_entries: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            max_drift: 1_000,
            removed_ahead: 10_000,
            chunk_bytes: 32 * 1024,
            conflict_log_bytes: 1 << 20,
            feed_bytes: 4 << 20,
            step: 256,
            waiting_bytes: 2 << 20,
            forgotten_wait: 24 * 3_600_000,
            reclaimed_rounds: 300,
            one_step_bytes: 8 << 20,
            small_key_entries: MAX_SMALL_KEY_ENTRIES,
        }
    }
}

/// One replicated table (rules 2 to 11, 13 and 16).
pub struct Table<S> {
    content: Content<S>,
    peers: Peers,
    early: Early,
    stability: Stability,
    roster: Arc<Roster>,
    duty: Duty,
    syncs: Syncs,
    responses: Responses,
    upkeep: Upkeep,
    hidden_sweep: HiddenSweep,
    overruns: Overruns,
    limits: Limits,
    /// The cluster time as last set. That of the replica also follows writes, which may be ahead.
    wall: Millis,
    is_strict: bool,
    is_ordered: bool,
    is_open: bool,
    paused: bool,
}

impl<S: Store> Table<S> {
    /// Creates an empty table of the process `me`, over `store`.
    pub fn new(
        me: Incarnation,
        store: S,
        limits: Limits,
        declaration: &TableConfig,
        epochs: Epochs,
    ) -> Table<S> {
        let is_strict = declaration.is_strict();
        let mut replica = Replica::new(me, store, declaration, epochs);
        replica.set_small_key_entries(limits.small_key_entries.min(MAX_SMALL_KEY_ENTRIES));
        let conflicts = Conflicts::new(limits.conflict_log_bytes, declaration);
        Table {
            content: Content::new(replica, conflicts, Feed::new(limits.feed_bytes)),
            peers: Peers::default(),
            early: Early::default(),
            stability: Stability::default(),
            roster: Arc::default(),
            duty: Duty::default(),
            syncs: Syncs::default(),
            responses: Responses::default(),
            upkeep: Upkeep::default(),
            hidden_sweep: HiddenSweep::default(),
            overruns: Overruns::default(),
            // The time of a log is the same on all nodes.
            limits: if is_strict { Limits { max_drift: 0, ..limits } } else { limits },
            wall: Millis(0),
            is_strict,
            is_ordered: declaration.consistency != Consistency::Eventual,
            is_open: false,
            paused: false,
        }
    }

    /// Applies an altered declaration: events written from now on belong to the new epoch.
    pub fn adopt(&mut self, declaration: &TableConfig, epochs: Epochs) {
        self.content.adopt(declaration, epochs);
        self.is_ordered = declaration.consistency != Consistency::Eventual;
        self.content.set_notes_foreign(self.is_ordered && self.duty.serves);
        if !self.paused {
            // Recheck the siblings: they may date from a concurrent alteration on another island,
            // which lost.
            self.content.judge_anew();
        }
        // Readers follow the new policy also while the table is paused.
        self.content.publish_siblings();
    }

    /// Sets the cluster time. Readers see no record that has expired by then.
    pub fn set_wall(&mut self, wall: Millis) {
        let replica = self.content.replica();
        let is_set_back = self.wall.since(wall) > self.limits.max_drift;
        self.wall = wall;
        // Expired values may be visible again, and no change tells the watchers so (rule 9).
        if is_set_back && replica.needs_sweep() && !self.is_strict {
            self.content.feed_mut().reset();
        }
        self.content.replica_mut().set_time(wall);
    }

    /// Writes `key` (rule 2). Returns `None`, and does nothing, for a delete of a key that has no
    /// value.
    ///
    /// The op must be sent to every attached peer, in the order of the writes. A direct transaction
    /// must use [`Table::write_record`] instead.
    #[inline]
    pub fn write(&mut self, now: Millis, key: &[u8], change: Change<'_>) -> Option<Written<'_>> {
        debug_assert!(!self.content.replica().is_direct(), "this function cannot fail");
        self.write_record(now, &S::locate(key), change).expect("only a direct write can fail")
    }

    /// Writes several keys (rule 2), each as [`Table::write`] does, and shows them to readers at
    /// once. Calls `wrote` for each change that was a write, with its key. The dots of the writes
    /// follow each other.
    ///
    /// The ops of a batch must be sent to every attached peer together: [`Table::take_in_batch`]
    /// receives them.
    pub fn write_batch<'c>(
        &mut self,
        now: Millis,
        changes: impl IntoIterator<Item = (&'c [u8], Change<'c>), IntoIter: Clone>,
        mut wrote: impl FnMut(&'c [u8], Change<'c>, &Written<'_>),
    ) {
        let changes = changes.into_iter();
        self.begin_batch(BatchKind::of_values(changes.clone().map(|(_, change)| change.value())));
        for (key, change) in changes {
            // A delete of a missing key is not a write and gets no dot, so the dots of the batch
            // stay consecutive.
            if let Some(written) = self.write(now, key, change) {
                wrote(key, change, &written);
            }
        }
        self.content.replica_mut().commit();
    }

    /// Pauses the table: neither its live dots nor its `seen` change until [`Table::unpause`]. Ops
    /// of peers are not taken in, and so not acknowledged. Syncs under way are abandoned, nothing
    /// expires, no outcome is written. Responses to peers continue.
    ///
    /// Ops that arrive during a pause are dropped, so memory stays bounded. Afterwards they form an
    /// ordinary gap, which a sync fills. The caller must hold back [`Table::write`].
    ///
    /// A strict table does not pause, because its log must go on.
    pub fn pause(&mut self) {
        self.paused = !self.is_strict;
        // Abandon open syncs, because their final phase would remove records and advance `seen`.
        self.syncs.abandon_all();
        self.early.drop_all();
    }

    /// Ends a pause. The caller must then request a sync from each peer.
    pub fn unpause(&mut self) {
        // An alteration during the pause changed only the rules, so apply them to the records now.
        if core::mem::take(&mut self.paused) {
            self.content.judge_anew();
            self.content.publish_siblings();
        }
    }

    /// Returns true while the table is paused.
    pub fn is_paused(&self) -> bool {
        self.paused
    }
}
