//! The state machine of one replicated table, [`Table`].
//!
//! The driver keeps each table behind its own lock, and calls it from the thread that has the data:
//! the caller of a write, or the task that reads a link. No step waits, and each does bounded work.
//! The table performs no I/O. It returns ops and messages, which the driver sends.
//!
//! For example, a client runs `SET x 1` on node A:
//!
//! 1. [`Table::write`] stores the version A.7, and returns the data of its op. The driver queues
//!    the op for every attached peer, before it releases the lock.
//! 2. On node B, [`Table::apply_op`] stores A.7, and [`Table::ack_for`] returns the
//!    acknowledgement.
//! 3. On A, [`Table::on_ack`] advances [`Table::acked_by_all`], and the driver replies to the
//!    client.
//!
//! This file has local writes, transactions, read access, conflicts and requests. The other methods
//! are in `replication.rs` (ops, acknowledgements, syncs and snapshots), `gc.rs` (garbage
//! collection) and `strict.rs` (tables on the Raft log).
//!
//! # Transactions
//!
//! A transaction makes several writes that readers see at once:
//!
//! 1. [`Table::begin_direct`] if the writes may have to be undone, or else [`Table::begin_batch`].
//! 2. [`Table::write_record`] for each change. The caller reads its own writes from the store.
//! 3. In a direct transaction, [`Table::savepoint`] and [`Table::roll_back`] undo any number of the
//!    latest writes.
//! 4. [`Table::commit`] shows the writes to readers.
//!
//! No other step of the table may run in between. Both kinds have the same result, and differ in
//! when the caller gets the ops. A batch returns each op with its write. A direct transaction
//! yields its ops at the commit, when they are final. Either way, the ops must be sent to every
//! attached peer together.
//!
//! # Leader and followers
//!
//! The `Node` elects the leader, and gives the table its [`LeaderRole`]. The table uses that role
//! for two decisions:
//!
//! - **Whether to execute a request.** Before the leader executes a request, it calls
//!   [`Table::early_result`]. For example, a repeated `INCR` gets its remembered reply, and is not
//!   executed again.
//! - **Where ops go.** A node forwards the leader's ops to its children. In a zonal table, a node
//!   sends its ops to another site only through that site's leader (rule "Sites").
//!
//! A follower without a link to the leader reaches it through other nodes. The next node on its way
//! is its *parent*, and the follower is that node's *child*.
//!
//! # Terms
//!
//! - A peer is *attached* while this node sends it the table's ops.
//! - A *pending removal* is a dot that was removed although `seen` does not cover it yet, because
//!   the write that replaces it arrived first.
//! - The *cluster time* is the wall clock time on which most nodes agree.
//! - A record is *hidden* if it is stored, but readers do not see it because its owner is down.
//! - A *sweep* is the scan of the table that removes expired values.
//! - A *resolution* is the write that replaces siblings by the conflict policy's choice. If the
//!   policy leaves the choice to a person, the conflict is *unresolved*, and the key has an
//!   *alarm*.

mod gc;
mod replication;
mod strict;

pub use replication::{OpArrival, ReplayStep};
pub use strict::InstalledDots;

use crate::budgets::{Budget, Overruns};
use crate::causality::{Dot, Dots, Origins, VersionVector};
use crate::config::{ConfigHistory, Consistency, TableConfig};
use crate::content::TableContent;
use crate::content::conflict::{ConflictLog, Conflicts, Resolution, ResolvableKey, Unresolved};
use crate::content::executed::Execution;
use crate::entry::{Change, Entry};
use crate::feed::{BacklogReader, Feed, KeyChange, ShrinkChange, TooOld};
use crate::id::Incarnation;
use crate::message::OpRef;
use crate::peers::PeerSet;
use crate::replica::{Discarded, LocalWrite, NeedsStaging, PrebuiltPages, ReclaimedDots, Replica};
use crate::request::{LeaderRole, Reply, Request};
use crate::roster::Roster;
use crate::stability::Stability;
use crate::store::{BatchKind, RecordKey, Store};
use crate::sync::{MAX_SMALL_KEY_ENTRIES, Responses, Syncs};
use crate::time::{Millis, Timestamp};
use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;
use gc::{GcState, HiddenSweep};
use replication::WaitingOps;

/// One replicated table on one node. See the overview of the module for how to drive it.
///
/// Invariant: while [`Table::is_consistent`] is true, the records reflect exactly the writes that
/// [`Table::seen`] covers, and those are complete transactions.
pub struct Table<S> {
    content: TableContent<S>,
    peers: PeerSet,
    waiting_ops: WaitingOps,
    stability: Stability,
    roster: Arc<Roster>,
    /// The other nodes that still report a link to a node that has left the membership.
    linked_to_leaving: BTreeSet<Incarnation>,
    /// The live dots of ended processes that lie beyond a gap, and were offered to the peers.
    unreported_writes: Dots,
    /// True if a process has ended, or a sync has brought records, since `unreported_writes` was
    /// updated.
    may_have_unreported_writes: bool,
    role: LeaderRole,
    syncs: Syncs,
    responses: Responses,
    gc: GcState,
    hidden_sweep: HiddenSweep,
    overruns: Overruns,
    limits: TableLimits,
    /// The cluster time (the time on which most nodes agree) that [`Table::set_wall`] got last. The
    /// replica has a time too, but writes also change that one, so it cannot show whether the clock
    /// was set back.
    wall: Millis,
    is_strict: bool,
    is_ordered: bool,
    has_been_zonal: bool,
    is_open: bool,
    paused: bool,
}

/// Limits of a table's work and memory.
#[derive(Clone, Copy, Debug)]
pub struct TableLimits {
    /// The largest expected difference between two clocks, in milliseconds. An expired record is
    /// removed that much later. Default: 1 s.
    pub max_drift: u64,
    /// The number of pending removals above which the table requests a sync. A pending removal is a
    /// dot that was replaced before `seen` covered it, and that must be remembered until then.
    /// Default: 10,000.
    pub pending_removals: usize,
    /// The bytes of keys and values in one chunk of a sync. Default: 32 KiB.
    pub chunk_bytes: usize,
    /// The memory limit of the conflict log, in bytes. Default: 1 MiB.
    pub conflict_log_bytes: usize,
    /// The bytes of changes that are kept for watchers. Nothing is kept before the table's first
    /// watcher. Default: 4 MiB.
    pub feed_bytes: usize,
    /// The number of records that one step of garbage collection changes. Default: 256.
    pub step: usize,
    /// The memory limit, in bytes, for tombstones and other garbage that must be kept only because
    /// some node is down or unreachable. Default: 2 MiB.
    pub waiting_bytes: usize,
    /// For how long records are kept for a *forgotten* node that lacks them, in milliseconds after
    /// the last contact. A node is forgotten if it was down for so long that it was removed from
    /// the membership. It may still return.
    ///
    /// This applies to the records of client leases that have timed out, and to the records that
    /// the forgotten node owns in a table with `owner_down=hide`. Default: one day.
    pub forgotten_wait: u64,
    /// The minimum number of garbage collection rounds for which a reclaimed dot stays restorable
    /// (rule "Expired collections"). The unit is rounds rather than time, because no rounds pass
    /// while the process is suspended. Default: 300.
    pub reclaimed_rounds: usize,
    /// The size of the buffer, in bytes, that keeps readers from seeing part of a transaction. It
    /// applies to the ops that wait for earlier writes, and separately to each sync response. What
    /// fits is applied in one step. Anything larger is applied as it arrives, and the table is
    /// catching up (rule "Catching up"). Default: 8 MiB.
    pub one_step_bytes: usize,
    /// The size, in versions, up to which a sync changes all records of one key in one step, such
    /// as all fields of a small hash. That holds however large the response is. The default and
    /// maximum is [`MAX_SMALL_KEY_ENTRIES`].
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

/// A state of a direct transaction to roll back to. The default is the transaction's beginning.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Savepoint {
    writes: usize,
    journal: usize,
}

impl Savepoint {
    /// Returns the number of writes that the transaction had made.
    pub fn writes(self) -> usize {
        self.writes
    }
}

/// Creating, altering, writing and pausing a table.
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
        let has_been_zonal = config.is_zonal() || history.was_zonal();
        let mut replica = Replica::new(me, store, config, history);
        replica.set_small_key_entries(limits.small_key_entries.min(MAX_SMALL_KEY_ENTRIES));
        let conflicts = Conflicts::new(limits.conflict_log_bytes, config);
        Table {
            content: TableContent::new(replica, conflicts, Feed::new(limits.feed_bytes)),
            peers: PeerSet::default(),
            waiting_ops: WaitingOps::default(),
            stability: Stability::default(),
            roster: Arc::default(),
            linked_to_leaving: BTreeSet::new(),
            unreported_writes: Dots::new(),
            may_have_unreported_writes: false,
            role: LeaderRole::default(),
            syncs: Syncs::default(),
            responses: Responses::default(),
            gc: GcState::default(),
            hidden_sweep: HiddenSweep::default(),
            overruns: Overruns::default(),
            // A strict table takes its time from the Raft log, so no clocks can differ.
            limits: if is_strict { TableLimits { max_drift: 0, ..limits } } else { limits },
            wall: Millis(0),
            is_strict,
            is_ordered: config.consistency != Consistency::Eventual,
            has_been_zonal,
            is_open: false,
            paused: false,
        }
    }

    /// Switches to a new config, after the table was altered. Later writes carry the number of this
    /// config, their *config version*.
    pub fn adopt(&mut self, config: &TableConfig, history: ConfigHistory) {
        // Never clear the flag. If nodes alter a table concurrently, only one config wins, and
        // `history` lacks the others, which may have been zonal.
        self.has_been_zonal |= config.is_zonal() || history.was_zonal();
        self.content.adopt(config, history);
        self.is_ordered = config.consistency != Consistency::Eventual;
        self.content.track_remote_writes(self.is_ordered && self.role.serves);
        if !self.paused {
            // Apply the new policy to the existing siblings. They may have arisen under another
            // config, which the other side of a partition set concurrently, and which has now lost.
            self.content.reapply_policy();
        }
        // Readers follow the new policy also while the table is paused.
        self.content.publish_siblings();
    }

    /// Sets the cluster time, the wall clock time on which most nodes agree. Readers see no record
    /// that has expired by then.
    pub fn set_wall(&mut self, wall: Millis) {
        let replica = self.content.replica();
        let is_set_back = self.wall.since(wall) > self.limits.max_drift;
        self.wall = wall;
        // After the clock was set back, expired values may be visible again, and no write tells the
        // watchers so. Make the watchers start over (rule "Expiry and clocks").
        if is_set_back && replica.needs_sweep() && !self.is_strict {
            self.content.feed_mut().reset();
        }
        self.content.replica_mut().set_time(wall);
    }

    /// Writes `key` (rule "Local writes"). Returns `None`, and does nothing, for a delete of a key
    /// that has no value.
    ///
    /// The caller must send the op to all [peers that replicate the table](Table::attached_peers),
    /// in the order of the writes. A transaction from [`Table::begin_direct`] must use
    /// [`Table::write_record`] instead.
    #[inline]
    pub fn write(&mut self, now: Millis, key: &[u8], change: Change<'_>) -> Option<LocalWrite<'_>> {
        debug_assert!(!self.content.replica().is_direct(), "this function cannot fail");
        self.write_record(now, &S::locate(key), change).expect("only a direct write can fail")
    }

    /// Writes several keys (rule "Local writes"), each as [`Table::write`] does, and shows them to
    /// readers at once. Calls `wrote` for each change that was a write, with its key. The dots of
    /// the writes follow each other.
    ///
    /// The caller must send all these ops together to every peer that replicates the table. The
    /// peer passes them to [`Table::apply_batch`].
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

    /// Pauses the table, as `TOMBOLO PAUSE` does: neither its live dots nor its `seen` change until
    /// [`Table::unpause`]. The caller must not call [`Table::write`] meanwhile.
    ///
    /// The syncs that this node has requested are abandoned, no expired value is removed, and no
    /// conflict is resolved. Responses to peers continue. Ops of peers are dropped without an
    /// acknowledgement, so that memory stays bounded. A sync brings those writes after the pause.
    ///
    /// A strict table does not pause, because it must keep applying its log.
    pub fn pause(&mut self) {
        self.paused = !self.is_strict;
        // Abandon open syncs, because their final phase would remove records and advance `seen`.
        self.syncs.abandon_all();
        self.waiting_ops.drop_all();
    }

    /// Ends a pause. The caller must then request a sync from each peer.
    pub fn unpause(&mut self) {
        // An alteration during the pause has changed only the config, so apply the new policy to
        // the records now.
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

/// Local transactions. See the overview of this module.
impl<S: Store> Table<S> {
    /// Tries to begin a direct transaction, which edits the table in place and can be rolled back.
    /// After `true`, the caller must call [`Table::commit`], even if it has rolled all writes back.
    ///
    /// Returns false if the table is strict, if the store cannot roll back, or if a feature must
    /// look at each key right before it changes. That applies to a table that:
    ///
    /// - is a bag (`kind=bag`), or has `owner_down=hide`;
    /// - has watchers or client leases;
    /// - currently [defers expiries](Table::defer_expiries).
    #[inline]
    pub fn begin_direct(&mut self) -> bool {
        let replica = self.content.replica_mut();
        let may_begin = !self.is_strict && replica.allows_direct();
        if may_begin {
            replica.begin(BatchKind::Direct);
        }
        may_begin
    }

    /// Begins a *batch*: writes that readers see at once at [`Table::commit`], and that cannot be
    /// rolled back. [`BatchKind::of`] gives its `kind`.
    ///
    /// During a batch of the kind `BatchKind::Short`, readers of a changed collection wait for the
    /// commit. So until then, the caller must not read through the store's interface for readers,
    /// or the caller would deadlock.
    pub fn begin_batch(&mut self, kind: BatchKind) {
        debug_assert_ne!(kind, BatchKind::Direct, "`begin_direct` checks that it is possible");
        self.content.replica_mut().begin(kind);
    }

    /// Writes `record` (rule "Local writes"). All writes of a direct transaction must have the same
    /// `now`. [`Store::locate`] makes the argument from an encoded key.
    ///
    /// Returns the op of the write, except in a direct transaction. A delete of a record that has
    /// no value does nothing, and has no op.
    ///
    /// # Errors
    ///
    /// [`NeedsStaging`], only in a direct transaction. The store may have changed, so the caller
    /// must roll back.
    #[inline]
    pub fn write_record(
        &mut self,
        now: Millis,
        record: &RecordKey<'_>,
        change: Change<'_>,
    ) -> Result<Option<LocalWrite<'_>>, NeedsStaging> {
        self.content.write(now, record, change)
    }

    /// The fast path for adding many elements to a collection. The caller has packed them into
    /// `built`, as *pages*: the blocks in which the store keeps elements. The store takes these
    /// over unchanged. Call this after [`Table::begin_batch`].
    ///
    /// `records` has the encoded key and the value of each element in those pages, and `owner` owns
    /// the values. Calls `wrote` with the op of each record.
    ///
    /// Returns the number of records that were written. The caller must pass the others to
    /// [`Table::write_record`]. Writing stops at the first page whose range overlaps existing
    /// elements of the collection. Nothing is written if the table has watchers or client leases.
    pub fn write_pages<'r>(
        &mut self,
        now: Millis,
        built: PrebuiltPages,
        owner: Incarnation,
        records: impl Iterator<Item = (&'r [u8], &'r [u8])>,
        wrote: impl FnMut(&OpRef<'_>),
    ) -> usize {
        self.content.write_pages(now, (built, owner), records, wrote)
    }

    /// Returns the config version: the number of times that the table was altered. Local writes
    /// carry it in their [`WriteMeta`](crate::WriteMeta).
    #[inline]
    pub fn write_config_version(&self) -> u8 {
        self.content.replica().config_version()
    }

    /// Returns the current state of the direct transaction.
    #[inline]
    pub fn savepoint(&self) -> Savepoint {
        let replica = self.content.replica();
        Savepoint { writes: replica.pending_writes(), journal: replica.store().savepoint() }
    }

    /// Undoes the writes of the direct transaction since `savepoint`. Their dots are used again.
    pub fn roll_back(&mut self, savepoint: Savepoint) {
        let replica = self.content.replica_mut();
        replica.truncate_pending(savepoint.writes);
        replica.store_mut().roll_back(savepoint.journal);
    }

    /// Ends the transaction, and shows its writes to readers at once. If it is direct, calls
    /// `wrote` with the op of each write.
    #[inline]
    pub fn commit(&mut self, wrote: impl FnMut(&OpRef<'_>)) {
        self.content.commit(wrote);
    }
}

/// Read access, for the driver, for status reports and for watchers.
impl<S: Store> Table<S> {
    /// The incarnation of this process.
    pub fn me(&self) -> Incarnation {
        self.content.replica().me()
    }

    /// The limits of the table's work and memory.
    pub fn limits(&self) -> TableLimits {
        self.limits
    }

    /// The store that has the records.
    pub fn store(&self) -> &S {
        self.content.replica().store()
    }

    /// Number of keys that have a value. An expired value counts until garbage collection removes
    /// it.
    pub fn len(&self) -> usize {
        self.content.replica().keys()
    }

    /// Returns true if no key has a value.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The values of `key` that readers see at `now`, the newest last.
    pub fn visible(&self, key: &[u8], now: Millis) -> Vec<Entry> {
        self.content.replica().visible(key, now)
    }

    /// Returns the total size of the values that a write of `key` would replace: all siblings,
    /// expired ones included. A value that is hidden because its owner is down would stay, so it
    /// does not count. `None` if the write would replace no value.
    pub fn replaced_bytes(&self, key: &[u8]) -> Option<usize> {
        let replica = self.content.replica();
        let mut total = None;
        self.store().entries(key, &mut |entry| {
            if let Some(value) = entry.value.filter(|_| !replica.hides_from_writers(&entry)) {
                *total.get_or_insert(0) += value.len();
            }
        });
        total
    }

    /// Sequence number of the last write of this process.
    pub fn last_written(&self) -> u64 {
        self.content.replica().last_written()
    }

    /// The highest HLC timestamp that this table has given to a write, or has seen from another
    /// node.
    pub fn last_timestamp(&self) -> Timestamp {
        self.content.replica().last_timestamp()
    }

    /// The number of times that a sync has advanced `seen`. `seen` may then cover writes that this
    /// node never got, because they were replaced or deleted before the sync.
    pub fn claims(&self) -> u64 {
        self.content.replica().claims()
    }

    /// The number of times that a sync may have skipped a write. For example, a key was set to 1
    /// and then to 2, and the sync brings only 2. Watchers then miss the value 1.
    pub fn skips(&self) -> u64 {
        self.content.replica().skips()
    }

    /// What the table knows about the writes of each origin: its component of `seen`, its live
    /// dots, and the dots that were removed before `seen` covered them.
    pub fn origins(&self) -> &Origins {
        self.content.replica().origins()
    }

    /// Returns false if no single value has an expiry time. The TTL of an entire collection does
    /// not count.
    pub fn may_have_expiries(&self) -> bool {
        self.content.replica().needs_sweep()
    }

    /// The dots of records that were freed as expired, and that a sync may still restore
    /// (rule "Expired collections").
    pub fn reclaimed(&self) -> &ReclaimedDots {
        self.content.replica().reclaimed()
    }

    /// Counts the items, such as tombstones, that this process has dropped early although another
    /// node may still need them. There is one count for each [`Budget`], a kind of item with its
    /// own memory limit.
    pub fn overruns(&self) -> Overruns {
        self.overruns
    }

    /// Records that `items` were dropped because they exceeded the memory limit `budget`, although
    /// another node may still need them.
    pub fn note_overrun(&mut self, budget: Budget, items: u64) {
        self.overruns.add(budget, items);
    }

    /// The version vector `seen`, which covers the writes that were applied without a gap.
    pub fn seen(&self) -> VersionVector {
        self.origins().seen_vector()
    }

    /// The sequence number up to which the writes of `origin` were applied without a gap.
    pub fn seen_of(&self, origin: Incarnation) -> u64 {
        self.origins().seen(origin)
    }

    /// Returns true if records, their owners or `seen` changed since the last call.
    pub fn take_dirty(&mut self) -> bool {
        self.content.replica_mut().take_dirty()
    }

    /// Returns the components of `seen` that have advanced since the last call, for the next report
    /// to the peers.
    pub fn take_news(&mut self) -> VersionVector {
        self.content.replica_mut().take_news()
    }

    /// A checksum of the live values, with key, value and expiry of each. Equal `seen` and equal
    /// fingerprint mean equal tables.
    pub fn fingerprint(&self) -> u64 {
        self.origins().fingerprint()
    }

    /// The number of tombstones: deletes and expired values that are kept until they are stable.
    pub fn tombstones(&self) -> usize {
        self.content.replica().tombstones().len()
    }

    /// Number of expired values that this process has removed.
    pub fn expired(&self) -> u64 {
        self.content.replica().expired()
    }

    /// Number of live records that are hidden because their owner is down.
    pub fn hidden(&self) -> u64 {
        self.content.replica().hidden()
    }

    /// Returns the number of records whose owner is not in `up`. If the table had
    /// `owner_down=hide`, readers would not see these records.
    pub fn records_of_absent_owners(&self, up: &BTreeSet<Incarnation>) -> u64 {
        self.content.replica().records_of_absent_owners(up)
    }

    /// Returns the owner for a write that stores the value of `entry` again, unchanged. The value
    /// keeps its owner, unless that owner is down and the table hides its records. In that case the
    /// result is `None`, and the value will belong to this process.
    pub fn owner_of_copy(&self, entry: &Entry) -> Option<Incarnation> {
        self.content.replica().owner_of_copy(entry)
    }

    /// Starts recording changes for watchers, as many as [`TableLimits::feed_bytes`] allows.
    /// Returns the number of the latest change.
    ///
    /// [`TableLimits::feed_bytes`]: crate::table::TableLimits::feed_bytes
    pub fn watch(&mut self) -> u64 {
        self.content.watch()
    }

    /// Returns at most `limit` changes after `number`, the oldest first.
    ///
    /// # Errors
    ///
    /// If those changes are no longer kept. The watcher must then call [`Table::watch`] again, and
    /// start from the table's current content.
    pub fn changes_since(&self, number: u64, limit: usize) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        self.content.feed().since(number, limit)
    }

    /// Registers a *backlog reader*: a watcher that needs no values, and may fall further behind
    /// than the feed reaches. It has read the changes up to the number `read`.
    ///
    /// When a change that it has not read leaves the feed, `shrink` makes a smaller copy, which is
    /// kept for the reader. `shrink` must be the same for all readers. Call [`Table::watch`] first.
    pub fn add_backlog_reader(&mut self, read: u64, shrink: ShrinkChange) -> BacklogReader {
        self.content.feed_mut().add_backlog_reader(read, shrink)
    }

    /// Frees the changes that were kept for `reader`.
    pub fn remove_backlog_reader(&mut self, reader: BacklogReader) {
        self.content.feed_mut().remove_backlog_reader(reader);
    }

    /// Does the same as [`Table::changes_since`] for a reader from [`Table::add_backlog_reader`],
    /// which has read up to `number`.
    ///
    /// # Errors
    ///
    /// If the reader is too far behind: the changes that are kept for it exceed 16 times
    /// [`feed_bytes`](crate::table::TableLimits::feed_bytes). The largest burst of changes between
    /// two calls of [`Table::take_changed`] does not count towards that limit.
    pub fn changes_with_backlog(
        &mut self,
        reader: BacklogReader,
        number: u64,
        limit: usize,
    ) -> Result<Vec<Arc<KeyChange>>, TooOld> {
        self.content.feed_mut().since_with_backlog(reader, number, limit)
    }

    /// Frees the memory of old changes, once every watcher has received the changes up to the
    /// number `delivered`. The newest 64 KiB of changes stay, and so do all after `delivered`.
    pub fn trim_changes(&mut self, delivered: u64) {
        self.content.feed_mut().trim(delivered);
        // While the table is watched, the replica keeps copies of the values of the key that
        // changed last, in its `delta`. Free these copies too.
        self.content.replica_mut().delta_mut().clear();
    }

    /// Returns true if there were changes since the last call.
    pub fn take_changed(&mut self) -> bool {
        self.content.feed_mut().take_changed()
    }

    /// Returns true if watchers have yet to learn of some records that became hidden or visible. In
    /// a table with `owner_down=hide`, that happens when the node or the client lease that owns the
    /// records goes down or returns.
    pub fn has_visibility_changes(&self) -> bool {
        self.content.feed().has_visibility_changes() || self.content.replica().has_unsettled_keys()
    }
    /// Hides the records of all owners that are not in `up`, in a table with `owner_down=hide`.
    /// `None` hides none. Hidden records stay in the table, and show again as soon as their owner
    /// returns.
    pub fn set_owners(&mut self, up: Option<BTreeSet<Incarnation>>) {
        self.content.set_owners(up);
    }

    /// Records that the node of the process `owner` has restarted, so that the process is gone for
    /// good. Garbage collection removes its records, and any that arrive later are refused. Values
    /// that its writes had replaced do not come back.
    pub fn supersede(&mut self, owner: Incarnation) {
        self.content.replica_mut().supersede(owner);
    }
}

/// Conflicts, and their resolutions (rule "Siblings").
impl<S: Store> Table<S> {
    /// The conflict log: the versions that merges have discarded, and the unresolved conflicts.
    pub fn conflict_log(&self) -> &ConflictLog {
        self.content.conflicts().conflict_log()
    }

    /// Records in the conflict log that the version `lost` of the record `key` was deleted after a
    /// type conflict. For example, node A made a key a string, and node B made it a hash. Readers
    /// see the string, so the fields are deleted.
    pub fn note_hidden(&mut self, now: Millis, key: &[u8], lost: Entry) {
        let discarded = Discarded { kept: None, lost: Vec::from([lost]), by_resolution: true };
        self.content.note_discarded(now, key, discarded);
    }

    /// Returns true if a key has more than one value.
    pub fn has_siblings(&self) -> bool {
        self.sibling_keys() > 0
    }

    /// Number of keys that have more than one value.
    pub fn sibling_keys(&self) -> usize {
        self.content.conflicts().siblings().len()
    }

    /// Returns a copy of all keys that have more than one value.
    pub fn keys_with_siblings(&self) -> Vec<Box<[u8]>> {
        self.content.conflicts().siblings().keys()
    }

    /// The number of keys with an unresolved conflict: the conflict policy has left the choice to a
    /// person.
    pub fn alarms(&self) -> usize {
        self.content.conflicts().siblings().alarms()
    }

    /// Returns at most `limit` keys with an unresolved conflict, starting at the key `from`.
    pub fn unresolved(&self, from: &[u8], limit: usize) -> Vec<Unresolved> {
        self.content.conflicts().siblings().unresolved(from, limit)
    }

    /// Returns the unresolved conflict of `key`, if it has one.
    pub fn unresolved_key(&self, key: &[u8]) -> Option<Unresolved> {
        self.content.conflicts().siblings().unresolved_key(key)
    }

    /// Returns the next keys whose siblings the conflict policy should now replace by one value. A
    /// key is ready if:
    ///
    /// - all its siblings are stable;
    /// - at least one sibling is an ordinary write, and not the result of resolving an earlier
    ///   conflict;
    /// - the policy has not already left the choice to a person (see [`Table::alarm`]).
    ///
    /// Examines at most `limit` keys, and fewer if their values are large.
    pub fn resolvable(&mut self, now: Millis, limit: usize) -> Vec<ResolvableKey> {
        if self.paused {
            return Vec::new();
        }
        let mut stable = BTreeMap::new();
        let stability = &self.stability;
        self.content.resolvable(
            |replica, Dot { origin, seq }| {
                seq <= *stable.entry(origin).or_insert_with(|| stability.stable(origin, replica))
            },
            now,
            limit,
        )
    }

    /// Marks a key's conflict as unresolved, because the policy leaves the choice to a person.
    /// Returns false if the key no longer has these siblings.
    pub fn alarm(&mut self, resolvable: &ResolvableKey, now: Millis, cause: &str) -> bool {
        self.content.alarm(resolvable, now, cause)
    }

    /// Removes the marks that [`Table::alarm`] has set, so that the policy is applied to those keys
    /// again. Call this when the policy's conflict function has been registered.
    pub fn end_alarms(&mut self) {
        self.content.end_alarms();
    }

    /// Returns the write that ends a conflict in favour of `sibling`. Normally that write only
    /// deletes the other siblings. If it wrote the value again under a new dot, a concurrent delete
    /// would not remove that dot, and the value would come back.
    pub fn keeping<'e>(&self, sibling: &'e Entry) -> Resolution<'e> {
        match &sibling.value {
            // The table had the policy `last_writer_wins` at some time before `sibling` was
            // written, so the delete of the other siblings would be stored as a tombstone. That
            // tombstone could remove the chosen sibling too. So write the chosen value again
            // instead, as a TTL update does.
            Some(value)
                if self.content.replica().remembers_deletes_of(sibling.meta.config_version) =>
            {
                Resolution::Amend { value, sibling }
            }
            _ => Resolution::Keep(sibling),
        }
    }

    /// Ends a conflict: replaces the siblings by `resolved`, if the key still has exactly those
    /// siblings. The caller must send the op to the peers, like that of any write.
    pub fn resolve(
        &mut self,
        now: Millis,
        resolvable: &ResolvableKey,
        resolved: Resolution<'_>,
    ) -> Option<LocalWrite<'_>> {
        if self.paused {
            return None;
        }
        // First remove the siblings that a range tombstone has deleted, so that none of them can
        // win against a live sibling.
        self.content.free(&resolvable.key);
        // The policy ran without the lock. If the key has changed meanwhile, the resolution is
        // dropped.
        if self.visible(&resolvable.key, now) != resolvable.siblings {
            return None;
        }
        let all = resolvable.siblings.iter().map(|entry| entry.dot);
        let dots: Vec<Dot> =
            all.filter(|dot| !matches!(resolved, Resolution::Keep(it) if it.dot == *dot)).collect();
        let (value, _) = resolved.value();
        // A resolution that equals a sibling keeps that sibling's owner.
        let chosen = resolvable.siblings.iter().rev();
        let chosen =
            chosen.filter(|_| value.is_some()).find(|entry| entry.value.as_deref() == value);
        let owner = chosen.and_then(|entry| self.owner_of_copy(entry));
        Some(self.content.write_resolution(now, &resolvable.key, dots, resolved, owner))
    }

    /// Keeps a concurrent `EXPIRE` from bringing a deleted value back (rule "Expiry and clocks").
    /// For example, node A deletes a key while node B updates its TTL. The delete has not seen B's
    /// TTL update, which carries the value, so that update needs a delete of its own.
    ///
    /// Deletes such TTL updates of one key. Returns the key and the delete, whose op the caller
    /// must send to the peers. Call this after applying ops and sync messages, until it returns
    /// `None`.
    pub fn delete_stale_ttl_updates(&mut self, now: Millis) -> Option<(Box<[u8]>, LocalWrite<'_>)> {
        if self.paused { None } else { self.content.delete_stale_ttl_updates(now) }
    }

    /// Records whether the merge with any peer is blocked, for example until an operator chooses
    /// one side of a partition. Meanwhile [`Table::delete_stale_ttl_updates`] deletes nothing,
    /// because the side that made the TTL update may be chosen.
    pub fn set_merge_blocked(&mut self, is_merge_blocked: bool) {
        self.content.recent_deletes_mut().set_merge_blocked(is_merge_blocked);
    }

    /// Makes this side of a partition win for `key`, by writing its local value again. The write
    /// replaces the other side's writes, whose dots are `exclusive`, or undoes the other side's
    /// delete.
    ///
    /// Returns the write and the version that it has copied. That version is `None` if the key has
    /// no value here, so that the write is a delete.
    pub fn override_writes(
        &mut self,
        now: Millis,
        key: &[u8],
        exclusive: &[Dot],
    ) -> Option<(LocalWrite<'_>, Option<Entry>)> {
        self.syncs.override_writes(&mut self.content, now, key, exclusive)
    }
}

/// The result of a request at the leader.
#[derive(Debug)]
pub enum ServeResult {
    /// The request was executed, now or earlier. The reply must wait until the write is
    /// acknowledged.
    Executed {
        /// The write that executed the request.
        dot: Dot,
        /// The reply payload, if the operation has a result.
        payload: Option<Arc<[u8]>>,
        /// True if the payload was too large to be remembered.
        is_payload_lost: bool,
    },
    /// Nothing was written, so the reply can be sent at once.
    Reply(Reply),
    /// The requester no longer waits for the request, for example because this is a late duplicate.
    /// The request is not executed.
    Stale,
}

/// The roles of leader and follower (rule "Requests to the leader").
impl<S: Store> Table<S> {
    /// Returns true if this node may execute requests: it leads its side, has the leases of its
    /// followers, and the table is not paused.
    pub fn leads(&self) -> bool {
        self.role.serves && !self.paused
    }

    /// The leader that this node follows. Returns this node's own id if it leads, or has no leader.
    pub fn leader(&self) -> Incarnation {
        self.role.relay.as_ref().map_or(self.me(), |relay| relay.leader)
    }

    /// Sets this node's role in the leadership. The [`Node`](crate::Node) calls this.
    pub fn set_role(&mut self, role: LeaderRole) {
        self.content.replica_mut().set_leads(role.serves);
        self.content.track_remote_writes(self.is_ordered && role.serves);
        if role.remote_leaders.iter().any(|leader| !self.role.remote_leaders.contains(leader)) {
            self.peers.set_gap(self.seen());
        }
        self.role = role;
    }

    /// Returns true if it is certain that the writes of `origin` after the sequence number
    /// `checked` have stored no value under `keys`. `origin` must be another node.
    ///
    /// The leader uses this to validate `WATCH`: the requester has checked the writes up to
    /// `checked` itself, and the leader checks the later ones.
    pub fn is_untouched_by(&self, origin: Incarnation, checked: u64, keys: &[&[u8]]) -> bool {
        // Only the writes that `seen` covers need a check. Any later write of `origin` that is
        // stored here came with a sync that has broken off, and no requester can have checked it.
        let seen = self.seen_of(origin);
        seen <= checked
            || self
                .content
                .remote_writes()
                .is_some_and(|it| it.leaves_unchanged(keys, origin, checked, seen))
    }

    /// Returns the peers to which an op of `origin` must be forwarded after its `arrival` from the
    /// peer `from`. Forward it before the next local write, which may depend on the op.
    pub fn relays(
        &self,
        origin: Incarnation,
        from: Incarnation,
        arrival: OpArrival,
    ) -> &[Incarnation] {
        let passes = match &self.role.relay {
            Some(relay) => relay.parent == from && (origin == relay.leader || origin != from),
            // This node leads. It forwards an op of another site only once it has applied the op,
            // so that no follower shows the write before the leader does.
            None => arrival == OpArrival::InOrder && self.is_remote(from),
        };
        if passes { &self.role.children } else { &[] }
    }

    /// Returns true if the table is zonal, and the linked `peer` is in another site (rule "Sites").
    pub fn is_remote(&self, peer: Incarnation) -> bool {
        self.peers.remote().contains(&peer)
    }

    /// Returns true if the table is zonal, and a linked node of another site may write to it.
    pub fn has_remote_peers(&self) -> bool {
        !self.peers.remote().is_empty()
    }

    /// Returns true if the table is zonal, or has ever been. Sites do not wait for each other, so
    /// such a table may have a write of one site without an earlier write of another site, even
    /// while no sync is running (rule "Sites").
    pub fn has_been_zonal(&self) -> bool {
        self.has_been_zonal
    }

    /// Returns true if this node's [`Incarnation`] is lower than those of the leaders of all other
    /// sites. That picks one leader for work which two leaders must not do at once, such as
    /// compacting counters.
    pub fn is_first_site(&self) -> bool {
        self.role.remote_leaders.iter().all(|leader| self.me() < *leader)
    }

    /// Returns true if this node sends its ops directly to `peer`. In another site, only the leader
    /// gets them, and forwards them to the other nodes there.
    pub fn sends_to(&self, peer: Incarnation) -> bool {
        !self.is_remote(peer) || self.role.remote_leaders.contains(&peer)
    }

    /// If `peer` is in another site, returns the leader of this node's own site, which forwards the
    /// writes of `peer`. `None` if this node is that leader, or has no leader.
    pub fn gateway_to(&self, peer: Incarnation) -> Option<Incarnation> {
        self.role.relay.as_ref().filter(|_| self.is_remote(peer)).map(|relay| relay.leader)
    }

    /// Returns the result of a request that was executed before, or must not be executed here.
    /// `None` if the caller should execute the request now.
    pub fn early_result(&self, request: &Request) -> Option<ServeResult> {
        if !self.leads() {
            return Some(ServeResult::Reply(Reply::Retry));
        }
        early_result(request, &self.content, &self.peers)
    }

    /// Remembers that the transaction which begins with the write `first` has executed `request`,
    /// with the reply `payload`. The op of that write must carry the request.
    pub fn note_executed(&mut self, first: Dot, request: &Request, payload: Arc<[u8]>) {
        self.content.executed_by(first, (request.id, request.floor), Some(payload));
    }
}

/// Returns the result of a request that was executed before, or must not be executed. `None` if the
/// request is to be executed now.
fn early_result<S: Store>(
    request: &Request,
    content: &TableContent<S>,
    peers: &PeerSet,
) -> Option<ServeResult> {
    let id = request.id;
    let requester = id.origin;
    let executed = content.executed();
    // Ignore the request if the requester no longer waits for it: its number is below the
    // requester's floor, the lowest number that is still unanswered. A table with `owner_down=hide`
    // also ignores a process whose node has restarted since.
    if id.number < executed.floor(requester) || content.replica().refuses_owner(requester) {
        return Some(ServeResult::Stale);
    }
    if let Some(Execution { dot, payload, is_payload_lost, .. }) = executed.find(id) {
        // The request was executed, but its write may be missing here. During the election, this
        // leader got every write of its side of the network. So a missing write is on another side
        // of a partition, or is lost.
        if !peers.has_applied(*dot, content.replica()) {
            return Some(ServeResult::Reply(Reply::Uncertain));
        }
        return Some(ServeResult::Executed {
            dot: *dot,
            payload: payload.clone(),
            is_payload_lost: *is_payload_lost,
        });
    }
    if request.is_lookup_only {
        return Some(ServeResult::Reply(Reply::Uncertain));
    }
    let lacks_earlier = content.replica().origins().seen(requester) < request.after;
    // Refuse the request if this node lacks an earlier write of the requester. Also refuse a
    // requester in another site, which has its own leader now that the table is zonal.
    (lacks_earlier || peers.remote().contains(&requester))
        .then_some(ServeResult::Reply(Reply::Retry))
}
