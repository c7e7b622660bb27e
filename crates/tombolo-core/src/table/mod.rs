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

pub use arrivals::OpArrival;
pub use logged::InstalledDots;
pub use snapshot::ReplayStep;
pub use transaction::Savepoint;

use crate::budgets::Overruns;
use crate::conflict::Conflicts;
use crate::content::TableContent;
use crate::declaration::{ConfigHistory, Consistency, TableConfig};
use crate::early::WaitingOps;
use crate::entry::Change;
use crate::feed::Feed;
use crate::id::Incarnation;
use crate::lease::LeaderRole;
use crate::progress::PeerSet;
use crate::replica::{LocalWrite, Replica};
use crate::roster::Roster;
use crate::stability::Stability;
use crate::store::{BatchKind, Store};
use crate::sync::{MAX_SMALL_KEY_ENTRIES, Responses, Syncs};
use crate::time::Millis;
use alloc::sync::Arc;
use hidden_records::HiddenSweep;
use upkeep::GcState;

/// Limits of a table's work and memory.
#[derive(Clone, Copy, Debug)]
pub struct TableLimits {
    /// Assumed largest difference between two clocks, in milliseconds. An expired record is removed
    /// that much later.
    pub max_drift: u64,
    /// Number of removed-ahead dots above which the table requests a sync.
    pub pending_removals: usize,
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

impl Default for TableLimits {
    fn default() -> Self {
        TableLimits {
            max_drift: 1_000,
            pending_removals: 10_000,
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
    content: TableContent<S>,
    peers: PeerSet,
    waiting_ops: WaitingOps,
    stability: Stability,
    roster: Arc<Roster>,
    role: LeaderRole,
    syncs: Syncs,
    responses: Responses,
    gc: GcState,
    hidden_sweep: HiddenSweep,
    overruns: Overruns,
    limits: TableLimits,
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
        limits: TableLimits,
        config: &TableConfig,
        history: ConfigHistory,
    ) -> Table<S> {
        let is_strict = config.is_strict();
        let mut replica = Replica::new(me, store, config, history);
        replica.set_small_key_entries(limits.small_key_entries.min(MAX_SMALL_KEY_ENTRIES));
        let conflicts = Conflicts::new(limits.conflict_log_bytes, config);
        Table {
            content: TableContent::new(replica, conflicts, Feed::new(limits.feed_bytes)),
            peers: PeerSet::default(),
            waiting_ops: WaitingOps::default(),
            stability: Stability::default(),
            roster: Arc::default(),
            role: LeaderRole::default(),
            syncs: Syncs::default(),
            responses: Responses::default(),
            gc: GcState::default(),
            hidden_sweep: HiddenSweep::default(),
            overruns: Overruns::default(),
            // The time of a log is the same on all nodes.
            limits: if is_strict { TableLimits { max_drift: 0, ..limits } } else { limits },
            wall: Millis(0),
            is_strict,
            is_ordered: config.consistency != Consistency::Eventual,
            is_open: false,
            paused: false,
        }
    }

    /// Applies an altered declaration: events written from now on belong to the new epoch.
    pub fn adopt(&mut self, config: &TableConfig, history: ConfigHistory) {
        self.content.adopt(config, history);
        self.is_ordered = config.consistency != Consistency::Eventual;
        self.content.track_remote_writes(self.is_ordered && self.role.serves);
        if !self.paused {
            // Recheck the siblings: they may date from a concurrent alteration on another island,
            // which lost.
            self.content.reapply_policy();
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
    pub fn write(&mut self, now: Millis, key: &[u8], change: Change<'_>) -> Option<LocalWrite<'_>> {
        debug_assert!(!self.content.replica().is_direct(), "this function cannot fail");
        self.write_record(now, &S::locate(key), change).expect("only a direct write can fail")
    }

    /// Writes several keys (rule 2), each as [`Table::write`] does, and shows them to readers at
    /// once. Calls `wrote` for each change that was a write, with its key. The dots of the writes
    /// follow each other.
    ///
    /// The ops of a batch must be sent to every attached peer together: [`Table::apply_batch`]
    /// receives them.
    pub fn write_batch<'c>(
        &mut self,
        now: Millis,
        changes: impl IntoIterator<Item = (&'c [u8], Change<'c>), IntoIter: Clone>,
        mut wrote: impl FnMut(&'c [u8], Change<'c>, &LocalWrite<'_>),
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
        self.waiting_ops.drop_all();
    }

    /// Ends a pause. The caller must then request a sync from each peer.
    pub fn unpause(&mut self) {
        // An alteration during the pause changed only the rules, so apply them to the records now.
        if core::mem::take(&mut self.paused) {
            self.content.reapply_policy();
            self.content.publish_siblings();
        }
    }

    /// Returns true while the table is paused.
    pub fn is_paused(&self) -> bool {
        self.paused
    }
}
