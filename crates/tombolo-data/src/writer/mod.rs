//! The [`Writer`], which runs and commits transactions under the table's lock.
//!
//! This file has the commits, and the execution of requests on the leader. [`memory`] adds the
//! memory limits, and [`strict`] the Raft entries of strict tables.
//!
//! # Direct transactions
//!
//! [`Writer::transact`] runs a short transaction, such as `INCR hits`, and lets it edit the table
//! in place. Its commit only publishes the edits, and sends their ops.
//!
//! Some work is possible only in a staged transaction, because it cannot be undone, or must see all
//! changes before it makes the first: writing a range tombstone, replacing siblings, scanning the
//! table. Such code first calls [`Transaction::stage`]. If nothing was written so far, the
//! transaction simply continues as a staged one. Otherwise `transact` rolls it back and runs it a
//! second time, staged from the start.
//!
//! Memory is handled in the same way. A direct transaction may write as many bytes as the table is
//! sure to have, and is staged beyond that. Eviction is a transaction of its own, and so cannot run
//! while a direct transaction has open keys.
//!
//! # Staged transactions
//!
//! [`Writer::commit`] validates the reads, frees memory, and replays the change list. For example,
//! a script has run without the lock, has read `a`, and has written `b`. Under the lock, the commit
//! checks that `a` is unchanged, and that there is memory for `b`. It then passes the change of `b`
//! to a [`TableWriter`], as a direct transaction would have done. If `a` has changed, the commit
//! returns [`Refusal::Changed`], and the caller runs the script again.
//!
//! A transaction that ends with thousands of new elements has already packed them into the store's
//! pages, without the lock ([`PutRun`]). The commit offers these pages to the core. If the core
//! inserts them, the elements' changes need not be replayed one by one.
//!
//! Invariant: nothing can fail after the first change was replayed, so a replay needs no rollback.
//!
//! # Requests
//!
//! The leader executes the requests of its followers (rule "Requests to the leader"). Strict tables
//! use [`strict`] instead.
//!
//! For example, the follower B forwards `INCR k` to the leader A as a [`Call`]. A runs the call's
//! procedure in a transaction, and commits it. The first op of that commit carries the request's id
//! and its reply. So every node that has the write also knows that the request was executed, and a
//! retry gets the same reply instead of a second increment.
//!
//! A short call runs under the table's lock, in [`Writer::serve`]. A long call takes three steps:
//!
//! 1. Under the lock, [`Writer::early_result`] checks that the request must be executed.
//! 2. Without the lock, [`Call::run`] runs the procedure in an optimistic transaction.
//! 3. Under the lock again, [`Writer::commit_request`] validates the reads and commits.

pub(crate) mod memory;
pub(crate) mod strict;

use crate::call::{self, Call, Procedure};
use crate::encoding::{
    CollectionType, CounterShard, RESERVED_PREFIX, RecordRole, Subkey, TtlRecord,
};
use crate::error::TransactionError;
use crate::eviction::{Evictor, NeighbourTables, Victim};
use crate::gc::GarbageCollector;
use crate::gc::compaction::ShardCompactor;
use crate::records::{OpenKeys, Records};
use crate::rules::{MemoryPressure, Order, TableRules};
use crate::subject::{Aspect, Subject};
use crate::transaction::change_list::{ChangeKind, ChangeList, PutRun, RunPages, StagedChange};
use crate::transaction::modes::{Direct, OpenTable, Staged};
use crate::transaction::read_set::RecentArrivals;
use crate::transaction::table_writer::{self, TableWriter, WriteBuffers};
use crate::transaction::{self, ReadWriteSet, Transaction, TransactionContext};
use std::collections::BTreeSet;
use std::ptr;
use std::sync::Arc;
use tombolo_core::{
    BatchKind, Budget, Change, Dot, Evict, ExclusiveWrite, ExecutedReply, Incarnation, LeaseId,
    LocalWrite, MAX_REMEMBERED_PAYLOAD, Millis, OpRef, Refused, Reply, Request, RequestRef,
    Resolution, ResolvableKey, ServeResult, Table, TableId, Timestamp,
};

/// Everything that a write to one table needs. The caller takes the table's lock, reads the clock
/// once, and builds a `Writer` for as long as it holds the lock.
pub struct Writer<'w, 'r, S> {
    /// The table of the core.
    pub table: &'w mut Table<S>,
    /// This crate's own state for the table.
    pub keyspace: &'w mut Keyspace,
    /// The view through which transactions read the records of `table`.
    pub records: &'r dyn Records,
    /// The node's other tables, in which a write may evict.
    pub neighbours: &'w dyn NeighbourTables,
    /// The receiver of the ops.
    pub outbox: &'w mut dyn Outbox,
    /// The present time by the table's own clock. In a strict table, that clock has an
    /// [offset](crate::time::ClockOffset) from the cluster time.
    pub now: Millis,
    /// The node's memory pressure.
    pub pressure: MemoryPressure,
    /// The node's memory limit in bytes, which no transaction may exceed by itself.
    pub memory_limit: usize,
    /// True if the process was paused, and does not know yet whether it is still the leader.
    pub has_stalled: bool,
}

/// The state that this crate keeps for one table on one node, such as the progress of garbage
/// collection and eviction. It lives under the table's lock, and is not sent to other nodes.
pub struct Keyspace {
    rules: TableRules,
    announces_maintenance: bool,
    /// The last unique number that this process has used, for example in the name of a counter
    /// shard.
    ///
    /// Invariant: it never decreases, so no name is used twice.
    unique: u64,
    /// In a strict table, the time of the last applied log entry.
    time: Millis,
    /// Counts the transactions. It seeds their random numbers.
    transactions: u64,
    buffers: WriteBuffers,
    /// The emptied buffers of the last staged transaction, which the next one reuses.
    reusable: Option<Box<Staged>>,
    recent: RecentArrivals,
    evictor: Evictor,
    evicted: u64,
    compactor: ShardCompactor,
    collector: GarbageCollector,
    /// The keys in which garbage collection has deleted elements because two nodes had written
    /// different types. They are reported in the next
    /// [`GcProgress::conflicts`](crate::GcProgress::conflicts).
    conflicts: Vec<Box<[u8]>>,
}

impl Keyspace {
    /// Sets whether the writes of eviction and garbage collection come with their own keyspace
    /// events ([`Announcement`](crate::Announcement)). If they do, watchers get the event `evicted`
    /// for an eviction, and no event for freed garbage.
    pub fn announce_maintenance(&mut self, announces: bool) {
        self.announces_maintenance = announces;
    }

    /// Creates the state of an empty table.
    pub fn new(rules: TableRules) -> Keyspace {
        Keyspace {
            rules,
            announces_maintenance: false,
            unique: 0,
            time: Millis(0),
            transactions: 0,
            buffers: WriteBuffers::default(),
            reusable: None,
            recent: RecentArrivals::default(),
            evictor: Evictor::default(),
            evicted: 0,
            compactor: ShardCompactor::default(),
            collector: GarbageCollector::default(),
            conflicts: Vec::new(),
        }
    }

    /// Makes the random numbers of transactions differ from those in other tables.
    pub fn seeded(self, seed: u64) -> Keyspace {
        Keyspace { transactions: seed >> 1, ..self }
    }

    /// The rules of the table.
    #[inline]
    pub fn rules(&self) -> TableRules {
        self.rules
    }

    /// Replaces the table's settings, after its configuration was altered or its clock offset has
    /// changed.
    pub fn set_rules(&mut self, rules: TableRules) {
        self.rules = rules;
        // Forget the keys that were chosen for eviction, because the old eviction policy has chosen
        // them.
        self.evictor = Evictor::default();
    }

    /// Returns the keys of other tables that writes to this table have chosen for eviction since
    /// the last call. They are not evicted yet, because those tables were not locked. Release this
    /// table's lock, and pass each key to [`Writer::evict_victims`] of its own table.
    #[inline]
    pub fn take_displaced(&mut self) -> Vec<(TableId, Victim)> {
        std::mem::take(&mut self.evictor.displaced)
    }

    /// Returns the number of keys that were evicted since the last call.
    #[inline]
    pub fn take_evicted(&mut self) -> u64 {
        std::mem::take(&mut self.evicted)
    }
}

/// Takes the ops of a table's commits, and sends them to the peers that replicate the table, in
/// commit order.
pub trait Outbox {
    /// Takes the next op.
    fn add(&mut self, op: &OpRef<'_>);

    /// Sends the ops that were added since the last call. `seq` is the sequence number of the last
    /// one. If `is_batch`, peers must make them visible together.
    fn send(&mut self, seq: u64, is_batch: bool);
}

/// Why a commit was refused. Nothing was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The table is paused on this node: its content must not change until it is resumed.
    Paused,
    /// The write needs the leader, and this node is not acting as the leader.
    NotLeader,
    /// The write needs memory, and there is none.
    MemoryFull,
    /// A key that the transaction read has changed since. Run the transaction again.
    Changed,
}

/// The request that a commit executes, with its reply.
type ExecutedRequest<'a> = (&'a Request, &'a Arc<[u8]>);

/// Changes of records, in the order in which they are made.
trait Changes<'c>: Iterator<Item = (&'c [u8], Change<'c>)> + Clone {}

impl<'c, I: Iterator<Item = (&'c [u8], Change<'c>)> + Clone> Changes<'c> for I {}

/// How the first run of a transaction has ended, in which it tries to edit the table in place (as a
/// *direct* transaction).
enum DirectAttempt<R> {
    /// The transaction has edited its keys in place, and is ready to commit. Readers of these keys
    /// wait until then.
    Direct(R),
    /// The transaction has become a staged one, and waits for its commit.
    Staged(R, Box<ReadWriteSet>),
    /// The transaction has to run again, as a staged one.
    Restart,
}

/// The request that a transaction executes, and a function that finds the reply in the
/// transaction's result.
type RequestInProgress<'a, R> = (&'a Request, fn(&R) -> &Arc<[u8]>);

/// The result of a transaction, and the sequence number of its last write if there was any.
type Transacted<R> = Result<(R, Option<u64>), Refusal>;

impl<'r, S: OpenKeys> Writer<'_, 'r, S> {
    // ---- Beginning a transaction ----

    /// Checks that this node may execute a write now.
    ///
    /// # Errors
    ///
    /// [`Refusal::Paused`], [`Refusal::NotLeader`].
    #[inline]
    pub fn may_write(&self, order: Order) -> Result<(), Refusal> {
        if self.table.is_paused() {
            return Err(Refusal::Paused);
        }
        let is_leaders = self.keyspace.rules.needs_leader(order);
        if is_leaders && !self.leads() { Err(Refusal::NotLeader) } else { Ok(()) }
    }

    /// Returns the process id that this node puts into the names of counter shards and list
    /// elements. All leaders of a strict table use the same id, so that a counter has only one
    /// shard.
    #[inline]
    pub(crate) fn origin(&self) -> Incarnation {
        if self.keyspace.rules.is_strict { Incarnation::LOG } else { self.table.me() }
    }

    /// Returns true if this node may act as the leader now.
    #[inline]
    pub(crate) fn leads(&self) -> bool {
        self.table.leads() && !self.has_stalled
    }

    /// Returns the context for a transaction that begins now. The transaction itself may run
    /// without the lock.
    #[inline(always)]
    pub fn start(&mut self) -> TransactionContext {
        // The transaction's time is that of the next HLC timestamp, which may be ahead of `now`. A
        // collection expires by comparing its deadline with the timestamps of its elements, so
        // deadlines and timestamps must come from the same clock.
        let timestamp = self.next_timestamp(self.now);
        let writer = self.origin();
        let Keyspace { rules, unique, ref mut transactions, .. } = *self.keyspace;
        *transactions += 1;
        let seed = self.table.me().0 ^ transactions.rotate_left(32);
        let max_single_deletes = self.table.limits().step;
        TransactionContext {
            rules,
            now: timestamp.millis(),
            timestamp,
            config_version: self.table.write_config_version(),
            writer,
            leader: if rules.is_strict { writer } else { self.table.leader() },
            is_proposal: false,
            may_call_function: false,
            cluster_size: self.table.roster().size,
            leads_all: !self.table.lacks_nodes() && !self.table.has_remote_peers(),
            has_forgotten: self.table.roster().has_forgotten(),
            has_been_zonal: self.table.has_been_zonal(),
            has_sets: false,
            lease: None,
            unique,
            memory_limit: Some(self.memory_limit),
            max_single_deletes,
            seed,
        }
    }

    /// Returns the HLC timestamp that the next write at `now` gets. If a wrong clock has pushed the
    /// HLC far into the future, returns a timestamp for `now` instead.
    #[inline]
    fn next_timestamp(&self, now: Millis) -> Timestamp {
        let last = self.table.last_timestamp();
        // An HLC timestamp far in the future would make every value with an expiry look expired.
        let next = if last.millis().is_far_after(now) { 0 } else { last.0 + 1 };
        Timestamp(next.max(now.0 << 16))
    }

    /// Begins a staged transaction whose reads are not validated. So it must be committed before
    /// the table's lock is released.
    #[inline]
    pub fn begin(&mut self) -> Transaction<'r> {
        Transaction::reusing(self.records, self.start(), self.keyspace.reusable.take())
    }

    fn begin_maintenance(&mut self) -> Transaction<'r> {
        let mut transaction = self.begin();
        if self.keyspace.announces_maintenance {
            transaction.begin_announcing();
        }
        transaction
    }

    /// Returns the process that owns the values which a transaction writes: the sender of
    /// `request`, or this process if there is no request. Owners matter in tables with
    /// `owner_down=hide`.
    #[inline]
    fn requester(&self, request: Option<&Request>) -> Incarnation {
        debug_assert!(request.is_none() || self.table.leads(), "only the leader executes requests");
        request.map_or(self.table.me(), |request| request.id.origin)
    }

    // ---- Running a transaction under the lock ----

    /// Runs a transaction and commits it, under the table's lock. Returns the result of `run`, and
    /// the sequence number of the last write if there was any.
    ///
    /// The transaction edits its keys in place, and readers of those keys wait for it. So `run`
    /// must be short, and must not read the table in any other way. In rare cases `run` is called a
    /// second time, after all writes of the first call were undone. Only the second result counts
    /// then.
    ///
    /// # Errors
    ///
    /// The error of `run`, or else a [`Refusal`]. Nothing is written then.
    #[inline]
    pub fn transact<R, E>(
        &mut self,
        order: Order,
        run: impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<Result<(R, Option<u64>), Refusal>, E> {
        if let Err(refusal) = self.may_write(order) {
            return Ok(Err(refusal));
        }
        self.transact_for(None, run)
    }

    /// Does [`Writer::transact`] for a transaction that may execute a request. The caller has
    /// checked that this node may write.
    #[inline]
    fn transact_for<R, E>(
        &mut self,
        request: Option<RequestInProgress<'_, R>>,
        mut run: impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<Transacted<R>, E> {
        let requester = self.requester(request.map(|(request, _)| request));
        let (result, read_write_set) = match self.run_direct(requester, &mut run)? {
            DirectAttempt::Direct(result) => (result, None),
            DirectAttempt::Staged(result, read_write_set) => (result, Some(read_write_set)),
            DirectAttempt::Restart => {
                self.run_staged(&mut run).map(|(it, read_write_set)| (it, Some(read_write_set)))?
            }
        };
        let executed = request.map(|(request, reply_in)| (request, reply_in(&result)));
        let last = match read_write_set {
            None => Ok(self.commit_direct(executed)),
            Some(read_write_set) => self.commit_staged(read_write_set, executed),
        };
        Ok(last.map(|last| (result, last)))
    }

    #[inline]
    fn run_direct<R, E>(
        &mut self,
        requester: Incarnation,
        run: &mut impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<DirectAttempt<R>, E> {
        let rules = &self.keyspace.rules;
        let free_bytes = self.free_bytes();
        let is_possible = free_bytes > 0 && rules.has_collections && !rules.has_function;
        if !is_possible || !self.table.begin_direct() {
            return Ok(DirectAttempt::Restart);
        }
        let start = self.start();
        let now = start.now;
        let Keyspace { buffers, reusable, collector, unique, .. } = self.keyspace;
        let writer = TableWriter::new(self.table, buffers, [now; 2], None);
        let mut table = OpenTable { writer, is_open: true };
        // A `Transaction` is large, so it lives and is dropped in this block, and is never moved.
        let result = {
            let direct = Direct::new(&mut table, reusable, requester, free_bytes);
            let mut transaction = Transaction::direct(self.records, start, direct);
            let result = run(&mut transaction);
            match transaction.direct.as_ref().map(Direct::must_restart) {
                None => {
                    return Ok(DirectAttempt::Staged(result?, transaction.take_read_write_set()));
                }
                Some(true) => {
                    transaction.rewind_meter();
                    return Ok(DirectAttempt::Restart);
                }
                Some(false) => {
                    debug_assert!(transaction.start.unique >= *unique, "no number is used twice");
                    *unique = transaction.start.unique;
                    result?
                }
            }
        };
        if table.writer.finish(&mut |key, found| collector.note(key, found, now)).is_err() {
            return Ok(DirectAttempt::Restart);
        }
        table.is_open = false;
        Ok(DirectAttempt::Direct(result))
    }

    /// Returns the bytes that a direct transaction may write. Its commit can neither evict keys nor
    /// be refused. So under memory pressure the result is 0, which makes a writing transaction
    /// become a staged one.
    #[inline]
    fn free_bytes(&self) -> usize {
        if self.pressure > MemoryPressure::None {
            return 0;
        }
        match self.keyspace.rules.max_bytes {
            usize::MAX => self.memory_limit,
            limit => self.memory_limit.min(limit.saturating_sub(self.memory().used_bytes)),
        }
    }

    /// Commits the table's direct transaction, and sends its ops. Returns the number of the last.
    #[inline(never)]
    fn commit_direct(&mut self, request: Option<ExecutedRequest<'_>>) -> Option<u64> {
        let before = self.table.last_written();
        let Writer { table, keyspace, outbox, .. } = self;
        let Keyspace { rules, recent, evictor, .. } = keyspace;
        let mut ops = OpSender::new(*outbox, rules, recent, evictor, request);
        table.commit(|op| ops.add(op));
        self.end_commit(before, true, request)
    }

    // The staged paths are not inlined, to keep their large values off the stack of direct
    // transactions.
    #[inline(never)]
    fn run_staged<R, E>(
        &mut self,
        run: &mut impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<(R, Box<ReadWriteSet>), E> {
        let mut transaction = self.begin();
        let result = run(&mut transaction)?;
        Ok((result, Box::new(transaction.finish())))
    }

    #[inline(never)]
    #[allow(clippy::boxed_local, reason = "unboxing the set is the work to keep out of line")]
    fn commit_staged(
        &mut self,
        read_write_set: Box<ReadWriteSet>,
        request: Option<ExecutedRequest<'_>>,
    ) -> Result<Option<u64>, Refusal> {
        self.commit_for(*read_write_set, request)
    }

    // ---- Committing a staged transaction ----

    /// Validates the reads of a finished transaction, and makes its writes as one batch. Returns
    /// the sequence number of the last write, if there was any.
    ///
    /// # Errors
    ///
    /// [`Refusal`]. Nothing of the transaction is written then.
    #[inline]
    pub fn commit(
        &mut self,
        read_write_set: ReadWriteSet,
        order: Order,
    ) -> Result<Option<u64>, Refusal> {
        self.may_write(order)?;
        self.commit_for(read_write_set, None)
    }

    /// Does [`Writer::commit`] for a transaction that may execute a `request`. The caller has
    /// checked that this node may write.
    fn commit_for(
        &mut self,
        read_write_set: ReadWriteSet,
        request: Option<ExecutedRequest<'_>>,
    ) -> Result<Option<u64>, Refusal> {
        if !read_write_set.is_valid(self.records) {
            return Err(Refusal::Changed);
        }
        assert!(
            read_write_set.start.memory_limit.is_some(),
            "a transaction that only reads has no commit"
        );
        self.reserve(&read_write_set);
        let ReadWriteSet { start, mut staged, meter: _until_written, .. } = read_write_set;
        let pages = staged.changes.run.take_pages();
        let written = self.write_staged(&staged, pages, start.now, request);
        // A consumer group remembers the ranges of a stream's ids in which it has found no entries,
        // so that it can deliver entries that arrive late. Here a group had too many such ranges to
        // remember them all. An entry can arrive late only after an interrupted sync, which leaves
        // records that the version vector does not cover. So raise the alarm only if there are such
        // records.
        if staged.lost_gaps > 0 && !self.table.origins().live_beyond_seen().is_empty() {
            self.table.note_overrun(Budget::Gaps, staged.lost_gaps);
        }
        staged.clear();
        self.keyspace.reusable = Some(staged);
        written
    }

    /// Keeps later transactions from reusing the numbers with which `read_write_set` has made names
    /// unique, for example list positions. A commit does this by itself. Call it for a transaction
    /// that has run here, but is sent to the leader for its commit.
    pub fn reserve(&mut self, read_write_set: &ReadWriteSet) {
        self.keyspace.unique = self.keyspace.unique.max(read_write_set.start.unique);
    }

    /// Writes the changes of a staged transaction to the table, after freeing memory for them.
    /// `began` is the time at which the transaction ran.
    ///
    /// The changes are adjusted in two cases. A clean-up ([`Transaction::protect`]) gets writes
    /// that lose against concurrent ones. And a collection that has expired since `began` must not
    /// get new elements ([`LateKeys`]).
    fn write_staged(
        &mut self,
        staged: &Staged,
        pages: Option<RunPages>,
        began: Millis,
        request: Option<ExecutedRequest<'_>>,
    ) -> Result<Option<u64>, Refusal> {
        let Staged { changes, announced, .. } = staged;
        if changes.is_empty() && announced.as_ref().is_none_or(Vec::is_empty) {
            return Ok(None);
        }
        let me = self.table.me();
        let requester = self.requester(request.map(|(request, _)| request));
        let now = began.max(self.now);
        let as_staged =
            changes.iter().map(|(record, StagedChange { kind, value, expires, .. })| {
                let role = Subkey::parse(record).map(|subkey| subkey.role);
                (record, *kind, kind.change(role, value, *expires, requester))
            });
        let as_staged = as_staged.chain(changes.run.iter().map(|(record, value)| {
            (
                record,
                ChangeKind::Put(None),
                Change::Put { value, expires: None, owner: Some(requester) },
            )
        }));
        let sized = as_staged.clone().map(|(record, _, change)| (record, change));
        self.ensure_memory(sized, &|key| changes.has_key(key))?;
        let yielding = transaction::low_ranked_records(staged, self.records, now);
        let yields = |record| yielding.as_ref().is_some_and(|all| all.contains(record));
        let pieces =
            announced.as_deref().map_or(0, |it| transaction::announcement_pieces(it).count());
        let writes = changes.len() + pieces + self.deletes_for_tombstones(changes, began);
        let last = Timestamp(self.next_timestamp(now).0.saturating_add(writes as u64 - 1)).millis();
        let late = (last > began).then(|| LateKeys::find(changes, self.records, began, last));
        let amended = as_staged.filter_map(|(record, kind, change)| {
            let change = match change {
                Change::Delete if staged.is_protected.is_some() => Change::WeakDelete,
                Change::Put { value, expires, owner } if yields(record) => {
                    Change::UpdateTtl { value, expires, owner: owner.unwrap_or(me), original: None }
                }
                change => change,
            };
            match &late {
                Some(Some(late)) => Some((record, late.amend(record, kind, change, me)?)),
                _ => Some((record, change)),
            }
        });
        let times = [began, now];
        let batch = Some(BatchKind::of(writes, changes.bytes()));
        let is_lone_string = writes == 1 && changes.collections().len() == 0;
        // The transaction may have packed its puts into the store's blocks (*pages*) before the
        // commit. The pages contain the puts as they were staged, so they cannot be used if the
        // commit has adjusted any change.
        let is_amended = matches!(late, Some(Some(_))) || yielding.is_some();
        let paged = pages.filter(|_| !is_amended).map(|pages| (&changes.run, pages));
        let Some(all) = announced else {
            let batch = batch.filter(|_| !is_lone_string);
            return Ok(self.replay(times, amended, paged, batch, request));
        };
        Ok(self.replay(times, transaction::with_announcements(all, amended), paged, batch, request))
    }

    /// Returns how many extra deletes the commit may have to write. A range tombstone may delete
    /// only the elements that this node's version vector covers, so any other element needs a
    /// delete of its own. `began` is the time of the transaction.
    fn deletes_for_tombstones(&self, changes: &ChangeList, began: Millis) -> usize {
        let is_too_wide = |subkey: &Subkey<'_>| {
            subkey.role == RecordRole::RangeTombstone
                && table_writer::reaches_unseen_writes(self.table, *subkey)
        };
        let tombstones = changes.records().filter_map(Subkey::parse).filter(is_too_wide);
        let deleted = tombstones.filter_map(|subkey| self.records.collection(subkey.key, began));
        deleted.map(|found| found.entries().count()).sum()
    }

    /// Checks that `changes` fit into memory, and evicts if necessary. Keys for which
    /// `is_protected` returns true, such as the written keys, are not evicted.
    #[inline]
    fn ensure_memory<'c>(
        &mut self,
        changes: impl Changes<'c>,
        is_protected: &dyn Fn(&[u8]) -> bool,
    ) -> Result<(), Refusal> {
        if self.pressure == MemoryPressure::None && self.keyspace.rules.max_bytes == usize::MAX {
            return Ok(());
        }
        let replaced = |record: &[u8]| self.table.replaced_bytes(record);
        let bytes = self.memory().needed_bytes(changes, replaced, self.records, self.now);
        if bytes > 0 && !self.evict_for(bytes, is_protected) {
            return Err(Refusal::MemoryFull);
        }
        Ok(())
    }

    /// Writes the changes of a transaction that `began` at that time, with timestamps from `now`
    /// on, and sends their ops. Returns the sequence number of the last write.
    ///
    /// In a `batch`, readers see all changes together. Without a batch, each change is visible as
    /// soon as it is written. All changes must then be of strings, and a `request` may have only
    /// one change.
    ///
    /// `paged` is given if some of the puts among `changes` were already packed into the store's
    /// blocks (*pages*). It has the buffer of these puts ([`PutRun`]), and the pages.
    #[inline]
    fn replay<'c>(
        &mut self,
        [began, now]: [Millis; 2],
        mut changes: impl Changes<'c>,
        mut paged: Option<(&PutRun, RunPages)>,
        batch: Option<BatchKind>,
        request: Option<ExecutedRequest<'_>>,
    ) -> Option<u64> {
        assert!(self.may_write(Order::Table).is_ok(), "only the leader writes to an ordered table");
        let before = self.table.last_written();
        let owner = self.requester(request.map(|(request, _)| request));
        let Writer { table, keyspace, outbox, .. } = self;
        let Keyspace { rules, buffers, collector, recent, evictor, .. } = keyspace;
        if let Some(kind) = batch {
            table.begin_batch(kind);
        }
        let mut ops = OpSender::new(*outbox, rules, recent, evictor, request);
        let send = &mut |op: &OpRef<'_>| ops.add(op);
        let mut writer = TableWriter::new(table, buffers, [began, now], Some(send));
        while let Some((record, change)) = changes.next() {
            // Find the first put that the pages contain. The same record may be put twice, so
            // compare the addresses of the keys, and not their bytes.
            let begins_here = |(run, pages): &mut (&PutRun, RunPages)| {
                run.puts(pages.puts.clone()).next().is_some_and(|(first, _)| ptr::eq(first, record))
            };
            if let Some((run, RunPages { puts, built })) = paged.take_if(begins_here)
                && let written @ 1.. = writer.write_pages(built, owner, run.puts(puts))
            {
                changes.by_ref().take(written - 1).for_each(drop);
                continue;
            }
            let written = match Subkey::parse(record).filter(|_| rules.has_collections) {
                Some(subkey) => writer.write_subkey(subkey, change),
                None => writer.write_string(record, change),
            };
            written.expect("only a direct write can fail");
        }
        let finished = writer.finish(&mut |key, found| collector.note(key, found, began));
        finished.expect("only a direct write can fail");
        if batch.is_some() {
            table.commit(|_| ());
        }
        self.end_commit(before, batch.is_some(), request)
    }

    /// Ends a commit whose writes follow the sequence number `before`, and sends their ops. The
    /// table remembers the `request` with its reply, so that a retry is not executed again. Returns
    /// the sequence number of the last write.
    #[inline]
    fn end_commit(
        &mut self,
        before: u64,
        is_atomic: bool,
        request: Option<ExecutedRequest<'_>>,
    ) -> Option<u64> {
        let last = Some(self.table.last_written()).filter(|last| *last > before)?;
        let has_several = last > before + 1;
        if let Some((request, reply)) = request {
            debug_assert!(is_atomic || !has_several, "one op stands for all writes of a request");
            let first = Dot { origin: self.table.me(), seq: before + 1 };
            self.table.note_executed(first, request, Arc::clone(reply));
        }
        self.outbox.send(last, is_atomic && has_several);
        Some(last)
    }

    // ---- Writes without a transaction ----

    /// Puts strings (`Some`) or deletes keys (`None`), one after the other. Returns the sequence
    /// number of the last write, if there was any.
    ///
    /// This equals a transaction with these writes. It reads nothing, so the caller's own list is
    /// replayed without a copy. Readers may see the first write before the last.
    ///
    /// # Errors
    ///
    /// [`Refusal`], or the error of a write in a transaction. Nothing is written then.
    #[inline]
    pub fn put<'c>(
        &mut self,
        strings: impl Iterator<Item = (&'c [u8], Option<&'c [u8]>)> + Clone,
        expires: Option<Millis>,
    ) -> Result<Result<Option<u64>, Refusal>, TransactionError> {
        let rules = self.keyspace.rules;
        let is_plain = |key: &[u8]| {
            !key.starts_with(&RESERVED_PREFIX) && self.records.collection(key, self.now).is_none()
        };
        if rules.has_collections && !strings.clone().all(|(key, _)| is_plain(key)) {
            let mut transaction = self.begin();
            let shown = expires.map(|at| rules.clock_offset.shown(at));
            for (key, value) in strings {
                match value {
                    Some(value) => transaction.put(key, value, shown)?,
                    None => drop(transaction.delete_stored(key)?),
                }
            }
            return Ok(self.commit(transaction.finish(), Order::Table));
        }
        let changes = changes_of(strings.clone(), rules.expiry(expires, self.now));
        let prepared = self.prepare(strings);
        Ok(prepared.map(|()| self.replay([self.now; 2], changes, None, None, None)))
    }

    /// Checks that this node may write, and frees memory for the strings of [`Writer::put`].
    ///
    /// # Errors
    ///
    /// The [`Refusal`] that `put` would return.
    #[inline]
    fn prepare<'c>(
        &mut self,
        strings: impl Iterator<Item = (&'c [u8], Option<&'c [u8]>)> + Clone,
    ) -> Result<(), Refusal> {
        self.may_write(Order::Table)?;
        let is_protected = |key: &[u8]| strings.clone().any(|(written, _)| written == key);
        self.ensure_memory(changes_of(strings.clone(), None), &is_protected)
    }

    /// Writes the resolution of a conflict, if the key still has the same siblings
    /// (rule "Siblings"). Returns the sequence number of the write, if one was made.
    pub fn resolve(&mut self, resolvable: &ResolvableKey, resolved: Resolution<'_>) -> Option<u64> {
        let value = match resolved {
            Resolution::Value { value, .. } | Resolution::Amend { value, .. } => Some(value),
            Resolution::Delete | Resolution::Keep(_) => None,
        };
        // If the siblings of a counter shard were merged, the result keeps the timestamp of the
        // last increment. A collection's TTL expires only the records that were written before its
        // deadline, so with a new timestamp the shard might never expire.
        let subject = Subject::of(&resolvable.key);
        let counts = |value: &[u8]| self.keyspace.rules.has_collections && subject.counts(value);
        let last = resolvable.siblings.iter().rfind(|it| it.value.as_deref().is_some_and(counts));
        // Suppose that the cluster has fewer nodes than when the shard was written. A node that has
        // left or was forgotten may have deleted the increments, and its delete would not remove a
        // merged shard that it has never seen. So write nothing: readers merge the siblings by
        // themselves.
        let lacks_nodes =
            |shard: CounterShard| shard.cluster_size() > self.table.roster().accounted;
        if value
            .filter(|value| counts(value))
            .and_then(CounterShard::parse)
            .is_some_and(lacks_nodes)
        {
            return None;
        }
        let resolved = match value.zip(last) {
            Some((value, sibling)) if counts(value) => Resolution::Amend { value, sibling },
            _ => resolved,
        };
        let written = self.table.resolve(self.now, resolvable, resolved)?;
        Some(send_single_op(self.outbox, &resolvable.key, value, &written))
    }

    /// Deletes the values that a TTL update has wrongly kept alive. Call this after applying ops or
    /// a part of a sync. Returns true if there were any.
    ///
    /// For example, node A runs `DEL k` while node B runs `EXPIRE k 60`. A's delete has not seen
    /// B's TTL update, and so does not remove it. But the delete must win
    /// (rule "Expiry and clocks"), so this function deletes the TTL update by a write of its own.
    pub fn delete_overtaken(&mut self) -> bool {
        let before = self.table.last_written();
        while let Some((key, written)) = self.table.delete_stale_ttl_updates(self.now) {
            send_single_op(self.outbox, &key, None, &written);
        }
        self.table.last_written() > before
    }

    /// Revokes a client lease by deleting its *grant*, the record that says that the lease exists.
    /// A follower may do this too. Every node then frees the lease's other records by itself.
    fn delete_grant(&mut self, id: LeaseId) {
        let [grant, _] = id.records();
        if let Some(written) = self.table.write(self.now, &grant, Change::Delete) {
            send_single_op(self.outbox, &grant, None, &written);
        }
    }

    /// Makes this node's side of a partition win, in a table that does not merge automatically
    /// (rule "Siblings"). `exclusive` lists the writes that only the other side has. Each of their
    /// keys is written again with this node's value, by a write that replaces those writes.
    pub fn override_writes(&mut self, exclusive: &[ExclusiveWrite]) {
        for ExclusiveWrite { key, writes } in exclusive {
            if let Some((written, shown)) = self.table.override_writes(self.now, key, writes) {
                let value = shown.as_ref().and_then(|entry| entry.value.as_deref());
                send_single_op(self.outbox, key, value, &written);
            }
        }
    }
}

fn changes_of<'c>(
    strings: impl Iterator<Item = (&'c [u8], Option<&'c [u8]>)> + Clone,
    expires: Option<Millis>,
) -> impl Changes<'c> {
    let put = move |value| Change::Put { value, expires, owner: None };
    strings.map(move |(key, value)| (key, value.map_or(Change::Delete, put)))
}

/// Passes the ops of one commit to the outbox. It also notes which keys the ops may have created,
/// so that the leader can check `WATCH`. And if a key gets a TTL, it lets a paused search for keys
/// to evict begin again.
struct OpSender<'o> {
    outbox: &'o mut dyn Outbox,
    /// The keys that this node's latest writes may have created, against which the leader checks
    /// `WATCH`. `None` in an `eventual` table.
    recent: Option<&'o mut RecentArrivals>,
    /// `None` if the table never evicts.
    evictor: Option<&'o mut Evictor>,
    /// The request that the commit executes. Only the first op carries it, because receivers apply
    /// all ops of a commit together.
    request: Option<RequestRef<'o>>,
}

impl<'o> OpSender<'o> {
    #[inline]
    fn new(
        outbox: &'o mut dyn Outbox,
        rules: &TableRules,
        recent: &'o mut RecentArrivals,
        evictor: &'o mut Evictor,
        request: Option<ExecutedRequest<'o>>,
    ) -> OpSender<'o> {
        // A small reply is replicated with the op, so that a later leader can repeat the reply for
        // a retry. A large reply would cost the peers too much memory, so the op only marks it as
        // lost.
        let request = request.map(|(request, reply)| {
            let payload =
                Some(&reply[..]).filter(|payload| payload.len() <= MAX_REMEMBERED_PAYLOAD);
            RequestRef {
                id: request.id,
                floor: request.floor,
                payload,
                is_payload_lost: payload.is_none(),
            }
        });
        let recent = rules.is_ordered.then_some(recent);
        let evictor = (rules.evict != Evict::NoEviction).then_some(evictor);
        OpSender { outbox, recent, evictor, request }
    }

    /// Takes the next op of the commit.
    #[inline]
    fn add(&mut self, op: &OpRef<'_>) {
        if let Some(recent) = &mut self.recent
            && let Some(key) = op.entry.value.and_then(|value| Subject::arrival(op.key, value))
        {
            recent.note(key, op.entry.dot.seq);
        }
        let sets_ttl = || op.entry.expires.is_some() || Subject::of(op.key).aspect == Aspect::Ttl;
        if let Some(evictor) =
            self.evictor.as_mut().filter(|_| op.entry.value.is_some() && sets_ttl())
        {
            evictor.wake();
        }
        match self.request {
            None => self.outbox.add(op),
            Some(_) => self.outbox.add(&OpRef { request: self.request.take(), ..*op }),
        }
    }
}

/// Sends the op of a single write, and returns its sequence number.
fn send_single_op(
    outbox: &mut dyn Outbox,
    key: &[u8],
    value: Option<&[u8]>,
    written: &LocalWrite<'_>,
) -> u64 {
    outbox.add(&written.op(key, value, None));
    outbox.send(written.dot.seq, false);
    written.dot.seq
}

/// The collections that a staged transaction has changed, and that expire before its commit ends.
///
/// A TTL record hides the elements that were written before its deadline. An element with a later
/// HLC timestamp counts as a new collection, which never expires. For example, a script runs
/// `SADD s a` while `s` has a millisecond to live, and is committed two milliseconds later. If `a`
/// were written, `s` would return with one member and without its TTL.
///
/// So the commit adds no element to such a collection (rule "Requests to the leader"). It must
/// still remove each old value that the transaction has replaced. Readers would otherwise see the
/// old value if their clocks are behind the timestamps, or if the other side of a network partition
/// has extended the TTL.
///
/// A direct transaction needs none of this. If one of its writes gets an HLC timestamp after the
/// millisecond in which it began, it is rolled back, and runs again as a staged one.
struct LateKeys<'c> {
    keys: BTreeSet<&'c [u8]>,
    /// The records of those changed elements that the table already had. Collections that the
    /// transaction deletes by a range tombstone are left out.
    stored: BTreeSet<&'c [u8]>,
}

impl<'c> LateKeys<'c> {
    /// Finds the changed collections that were alive when the transaction `began`, and whose
    /// deadline is not after `last`, the time of its last write. `None` if there are none.
    fn find(
        changes: &'c ChangeList,
        records: &dyn Records,
        began: Millis,
        last: Millis,
    ) -> Option<LateKeys<'c>> {
        let expires = |key: &&[u8]| {
            let ttl = match changes.last(&Subkey::ttl(key).to_bytes()) {
                Some(change) => TtlRecord::parse(&change.value),
                None => records.collection(key, began).and_then(|found| found.ttl_record()),
            };
            ttl.is_some_and(|ttl| began < ttl.deadline && ttl.deadline <= last)
        };
        let keys: BTreeSet<&[u8]> = changes.collections().filter(expires).collect();
        if keys.is_empty() {
            return None;
        }
        let parts = changes.records().filter_map(Subkey::parse);
        let deleted: BTreeSet<&[u8]> = parts
            .filter(|subkey| subkey.role == RecordRole::RangeTombstone)
            .map(|subkey| subkey.key)
            .collect();
        let is_stored = |record: &&[u8]| match Subkey::parse(record) {
            Some(Subkey { role: RecordRole::Element(of), key, name })
                if keys.contains(key) && !deleted.contains(key) =>
            {
                let found = records.collection(key, began);
                found.is_some_and(|found| found.of() == Some(of) && found.base(name).is_some())
            }
            _ => false,
        };
        let of_run = changes.run.iter().map(|(record, _)| record);
        let stored = changes.records().chain(of_run).filter(is_stored).collect();
        Some(LateKeys { keys, stored })
    }

    /// Returns the change to write in place of `change`, so that an expired collection does not
    /// come back. `None` means that nothing is written. `kind` is the kind of the staged change,
    /// and `me` is this process.
    fn amend<'v>(
        &self,
        record: &[u8],
        kind: ChangeKind,
        change: Change<'v>,
        me: Incarnation,
    ) -> Option<Change<'v>> {
        let (value, expires, owner) = match change {
            Change::Put { value, expires, owner } => (value, expires, owner.unwrap_or(me)),
            Change::UpdateTtl { value, expires, owner, .. } if kind.updates_staged_put() => {
                (value, expires, owner)
            }
            _ => return Some(change),
        };
        let is_late =
            |subkey: &Subkey<'_>| self.keys.contains(subkey.key) && !subkey.is_reset(value);
        match Subkey::parse(record).filter(is_late).map(|subkey| subkey.role) {
            None | Some(RecordRole::Ttl | RecordRole::RangeTombstone) => Some(change),
            // Skip the write. A counter shard then simply keeps its earlier increments. In a
            // stream, the read positions of the consumer groups must match the entries, so all puts
            // are skipped, and only deletes are written.
            Some(RecordRole::Increments(_) | RecordRole::Element(CollectionType::Stream)) => None,
            // Write a TTL update instead of the put. It keeps the old value's timestamp, so the
            // element expires with its collection.
            Some(RecordRole::Element(_)) if self.stored.contains(record) => {
                Some(Change::UpdateTtl { value, expires, owner, original: None })
            }
            Some(RecordRole::Element(_)) => Some(Change::Delete),
        }
    }
}

/// Executing requests on the leader.
impl<S: OpenKeys> Writer<'_, '_, S> {
    /// Executes a request under the table's lock, as [`Writer::transact`] does. So `run` must be
    /// short, must read the table only through its transaction, and may be called twice.
    pub fn serve(
        &mut self,
        request: &Request,
        call: &Call<'_>,
        run: &Procedure<'_>,
    ) -> ServeResult {
        if let Some(served) = self.early_result(request, call) {
            return served;
        }
        let checked_run = |transaction: &mut Transaction<'_>| {
            let reply = call.run(transaction, run);
            // The leader does not call the application's functions for merging siblings: it may
            // lack them, and a slow one would delay the requests for all other keys. After this
            // refusal, the requester runs the call itself, and sends its reads and writes for the
            // leader to validate and commit.
            transaction.check_decided().or(Err(Refused::UnresolvedConflict))?;
            reply.map(Arc::from)
        };
        let transacted = self.with_pressure_of(call, |writer| {
            writer.transact_for(Some((request, |reply| reply)), checked_run)
        });
        match transacted {
            Ok(written) => {
                self.served(request, call, written).expect("nothing changes under the lock")
            }
            Err(refused) => ServeResult::Reply(Reply::Refused(refused)),
        }
    }

    /// Calls `write` under the memory pressure of this node or of the requester's node, whichever
    /// is higher. A write takes memory on both nodes.
    fn with_pressure_of<R>(&mut self, call: &Call<'_>, write: impl FnOnce(&mut Self) -> R) -> R {
        let own = self.pressure;
        self.pressure = own.max(call.pressure);
        let result = write(self);
        self.pressure = own;
        result
    }

    /// Returns the result of a request that must not be executed: this node does not lead, the
    /// request was executed before, or a watched key may have changed.
    ///
    /// After `None`, a long request may run without the lock. Take [`Writer::start`], pass an
    /// optimistic transaction to [`Call::run`], and pass the finished transaction and the reply to
    /// [`Writer::commit_request`].
    pub fn early_result(&self, request: &Request, call: &Call<'_>) -> Option<ServeResult> {
        if !self.leads() {
            return Some(ServeResult::Reply(Reply::Retry));
        }
        let changed = ServeResult::Reply(Reply::Refused(Refused::Changed));
        let early = self.table.early_result(request);
        early.or_else(|| self.has_missed(call).then_some(changed))
    }

    /// Returns true if the `WATCH` of `call` must fail, because a write that the requester had not
    /// seen may have added something to a watched key. Comparing values would miss a key that was
    /// created and deleted again.
    pub fn has_missed(&self, call: &Call<'_>) -> bool {
        let condition = &call.condition;
        let me = self.origin();
        // Only in an ordered table does the leader have all writes, and remember the latest ones.
        let Some(checked) = condition.checked(me).filter(|_| self.keyspace.rules.is_ordered) else {
            return false;
        };
        let keys: Vec<&[u8]> = condition.keys().collect();
        let is_untouched = |(origin, _)| {
            let checked = condition.checked(origin).unwrap_or(0);
            origin == me || self.table.is_untouched_by(origin, checked, &keys)
        };
        !self.table.seen().iter().all(is_untouched)
            || !self.keyspace.recent.has_none_after(condition.keys(), checked)
    }

    /// Commits the transaction that has executed a request, and returns the request's result.
    /// `None` if a key that the transaction read has changed: run it again.
    pub fn commit_request(
        &mut self,
        request: &Request,
        call: &Call<'_>,
        read_write_set: ReadWriteSet,
        reply: Result<Vec<u8>, Refused>,
    ) -> Option<ServeResult> {
        // While the transaction ran without the lock, this node may have lost the leadership, or a
        // watched key may have been written.
        if let Some(served) = self.early_result(request, call) {
            return Some(served);
        }
        let payload: Arc<[u8]> = match reply {
            Ok(reply) => reply.into(),
            // The procedure may have failed only because its reads were inconsistent, so run it
            // again.
            Err(_) if !read_write_set.is_valid(self.records) => return None,
            Err(refused) => return Some(ServeResult::Reply(Reply::Refused(refused))),
        };
        let commit =
            |writer: &mut Self| writer.commit_for(read_write_set, Some((request, &payload)));
        let written = self.with_pressure_of(call, commit);
        self.served(request, call, written.map(|last| (payload, last)))
    }

    /// Converts the result of a commit into the result of its request. Returns `None` if a read
    /// key has changed, so that the request must run again.
    fn served(
        &mut self,
        request: &Request,
        call: &Call<'_>,
        mut written: Transacted<Arc<[u8]>>,
    ) -> Option<ServeResult> {
        if call.is_shared() && written == Err(Refusal::MemoryFull) {
            written = self.with_pressure_of(call, |writer| writer.serve_when_full(request, call));
        }
        match written {
            Ok((payload, Some(seq))) => {
                let dot = Dot { origin: self.table.me(), seq };
                Some(ServeResult::Executed { dot, payload: Some(payload), is_payload_lost: false })
            }
            Ok((payload, None)) => {
                let last = Dot { origin: self.table.me(), seq: self.table.last_written() };
                let read = (last.seq > 0).then_some(last);
                Some(ServeResult::Reply(Reply::Executed(ExecutedReply {
                    read,
                    payload: Some(payload),
                    ..ExecutedReply::default()
                })))
            }
            Err(Refusal::Changed) => None,
            Err(Refusal::MemoryFull) => Some(ServeResult::Reply(Reply::Refused(Refused::Memory))),
            Err(Refusal::Paused | Refusal::NotLeader) => unreachable!("the node leads"),
        }
    }

    /// Executes a *shared* call again after it did not fit into memory. A shared call combines the
    /// operations of several callers, one in each *part*. This time only the parts that need memory
    /// are refused, so that one caller's delete does not fail because of another caller's insert.
    fn serve_when_full(&mut self, request: &Request, call: &Call<'_>) -> Transacted<Arc<[u8]>> {
        let mut transaction = self.begin();
        let memory = self.memory();
        let me = self.table.me();
        let needs_memory = |transaction: &Transaction<'_>| {
            let changes = &transaction.staged.as_ref().expect("`begin` stages").changes;
            let of_part = changes.since(changes.savepoint_serial()).map(|(record, staged)| {
                let role = Subkey::parse(record).map(|subkey| subkey.role);
                (record, staged.kind.change(role, &staged.value, staged.expires, me))
            });
            let replaced = |record: &[u8]| self.table.replaced_bytes(record);
            memory.needed_bytes(of_part, replaced, self.records, self.now) > 0
        };
        let reply = call::execute_parts(&mut transaction, call.argument, needs_memory);
        let reply: Arc<[u8]> = reply.expect("the first run has decoded the call").into();
        // This second run can meet a conflict that the first run did not. In the first run, one
        // caller's operation may have overwritten a key that has siblings. If that operation is
        // refused now, a later caller's operation reads the siblings.
        transaction.check_decided().or(Err(Refusal::MemoryFull))?;
        let last = self.commit_for(transaction.finish(), Some((request, &reply)))?;
        Ok((reply, last))
    }
}
