//! The transaction: reads of a table at one time, and writes that take effect together.
//!
//! This file reads and writes *records*. The files in `types/` build the operations on values from
//! that. For example, `INCR hits` reads the key with [`Transaction::read_key`], and writes a
//! counter shard with [`Transaction::put_subkey`].
//!
//! # Three modes
//!
//! A transaction must be able to fail without a trace, and readers must see all of its writes or
//! none. The methods here hide from the data types how that is achieved:
//!
//! - A **direct** transaction holds the table's lock, and edits the keys in place with an undo
//!   journal ([`Direct`]). This is the fast path of short commands.
//! - A **staged** transaction lists its changes ([`change_list`]), and reads them back from clones
//!   of its keys ([`Staged`]). Its commit replays the list. Long commands are staged because they
//!   lack the lock. Proposals and the transactions of strict tables are staged because their writes
//!   get dots only later: on the leader, or when the Raft entry is applied.
//! - A **read-only** transaction has neither state, and its writes fail.
//!
//! Code that cannot work in place, such as a scan, first calls [`Transaction::stage`]. Both kinds
//! of writes reach the core through [`table_writer`].
//!
//! # Without the lock
//!
//! An [optimistic](Transaction::optimistic) transaction runs while others write. It notes a
//! fingerprint of each key that it reads ([`read_set`]). [`Transaction::finish`] returns these
//! reads with the changes, as a [`ReadWriteSet`], and the commit fails if a fingerprint has
//! changed.
//!
//! # Special cases
//!
//! The last sections of the file can be skipped at first reading. They handle keys whose siblings
//! need a conflict function, reads after a lease was revoked, clean-ups that must protect some
//! records, and the [`Announcement`]s from which keyspace notifications are made.
//!
//! # Terms
//!
//! - A *proposal* is a transaction that runs on a follower, and is sent to the leader, which
//!   validates its reads and commits its writes.
//! - The [`Meter`] counts a transaction's work, and *halts* the transaction when its *allowance* is
//!   used up. A *short* transaction has a fixed allowance. A *long* one has a *proportional*
//!   allowance, which grows with the size of each key that it reads.
//! - An *attempt* is a part of a transaction that can be undone by itself, such as one command of a
//!   script. It begins at a *savepoint*.
//! - A key is *open* once a direct transaction has used it, or a staged one has cloned or changed
//!   its collection.
//! - A *bag* is a table with several values, called *objects*, under each key.
//! - A *conflict function* is a conflict policy that is written by the application.

pub(crate) mod change_list;
pub(crate) mod modes;
pub(crate) mod read_set;
pub(crate) mod table_writer;

use crate::encoding::{CollectionType, RESERVED_PREFIX, Subkey, TtlRecord};
use crate::error::TransactionError;
use crate::meter::{LOOKUP, Meter, VISIT, WRITE};
use crate::records::{BagSnapshot, Collection, CollectionRef, Records};
use crate::rules::TableRules;
use crate::subject::{Aspect, Subject};
use crate::time::ClockOffset;
use change_list::{ChangeKind, ChangeList};
use hashbrown::HashTable;
use hashbrown::hash_table::Entry::Vacant;
use modes::{ClonedKey, Direct, Staged};
use read_set::ReadSet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;
use std::{fmt, mem};
use tombolo_core::{
    Change, Entry, EntryRef, Incarnation, LeaseId, MAX_RECORD, Millis, Timestamp, WriteMeta,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The work that a scan is charged for one call of the application's function that merges siblings,
/// in the units of the [`Meter`], which limits a transaction's work.
///
/// A scan over many conflicts may exceed the limit of a short transaction, and then runs again as a
/// long one. The limit of a long transaction grows by more than this amount for each key, so the
/// second run can always finish.
const FUNCTION_CALL: u64 = 256;

/// The maximum number of bytes of announcements that one write of [`Announcement::RECORD`] carries.
const ANNOUNCEMENT_PIECE_BYTES: usize = 64 << 10;

/// Reads and writes of several keys of one table that take effect together, or not at all.
///
/// Reads see the writes that the same transaction made before. Other readers see these writes only
/// after the commit. Time stands still during a transaction, so no key expires in the middle of
/// one. Without a [`Meter`], a transaction has no limit but memory.
///
/// # Errors of writes
///
/// Besides its own errors, any write can fail with [`ReadOnly`](TransactionError::ReadOnly),
/// [`TooLarge`](TransactionError::TooLarge), [`MemoryFull`](TransactionError::MemoryFull) or
/// [`Halted`](TransactionError::Halted), or because the table does not allow the data type.
pub struct Transaction<'a> {
    pub(crate) records: &'a dyn Records,
    pub(crate) start: TransactionContext,
    /// A hash of each value that was read so far, by which the commit detects that the value has
    /// changed. `None` unless the transaction runs without the table's lock
    /// ([`Transaction::optimistic`]).
    pub(crate) reads: Option<ReadSet>,
    /// The table's change counter ([`Records::version`]), as long as it was the same at every read.
    /// `None` once the table has changed between two reads.
    pub(crate) version: Option<u64>,
    /// True if a read has found siblings, and the table's conflict function has not chosen among
    /// them. The transaction must not commit then: see [`Transaction::check_decided`].
    pub(crate) is_unresolved: bool,
    /// The state of a staged transaction. Boxed, because every command moves its transaction.
    pub(crate) staged: Option<Box<Staged>>,
    /// The state of a direct transaction.
    ///
    /// Invariant: at most one of `direct` and `staged` is set. With neither, the transaction is
    /// read-only.
    pub(crate) direct: Option<Direct<'a>>,
    /// Counts the transaction's work, and halts the transaction at a limit. `None` if there is no
    /// limit.
    pub(crate) meter: Option<Meter>,
    /// In a bag table (several values for each key), the snapshot of the store's index of all
    /// values. It is taken by the first read that needs it.
    pub(crate) bag: Option<Box<TransactionBag>>,
    /// The stored collection that was found last. It saves lookups, because most commands need
    /// their collection more than once.
    last_collection: Option<Arc<dyn Collection>>,
    /// A long transaction's limit on work grows once for each key that it reads. These are the
    /// hashes of the keys that were counted already: see [`Transaction::earn_once`].
    earned_for: HashTable<u64>,
    /// An upper bound of the number of keys that were looked up.
    lookups: usize,
    /// The number of reads that found a value, like `keyspace_hits` in Redis.
    pub(crate) hits: u64,
    /// The number of reads that found no value.
    pub(crate) misses: u64,
}

impl fmt::Debug for Transaction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("writes", &self.written()).finish_non_exhaustive()
    }
}

/// The time, table settings and facts about the cluster with which a transaction runs.
/// [`Writer::start`](crate::Writer::start) gathers them under the table's lock, so that the
/// transaction can run without it.
#[derive(Clone, Copy, Debug)]
pub struct TransactionContext {
    pub(crate) rules: TableRules,
    /// The time of the transaction. No write of the table has a later HLC timestamp.
    pub(crate) now: Millis,
    /// The HLC timestamp that the table's next write would get.
    pub(crate) timestamp: Timestamp,
    /// The version of the table's configuration with which the table's next write would be marked.
    /// It counts how often the table was altered.
    pub(crate) config_version: u8,
    /// The process id that the transaction puts into the names of new counter shards and list
    /// elements, so that they differ from the names that other processes choose.
    pub(crate) writer: Incarnation,
    /// The leader, as far as this node knows. In a strict table it equals `writer`.
    pub(crate) leader: Incarnation,
    /// True if the transaction will be sent to `leader`, which commits it.
    pub(crate) is_proposal: bool,
    /// True if reads may call the table's *conflict function*, the application's code that merges
    /// siblings.
    pub(crate) may_call_function: bool,
    /// The number of nodes in the cluster. New counter shards store it, so that garbage collection
    /// can tell that a node which may have the shard has since been removed from the cluster.
    pub(crate) cluster_size: u16,
    /// True if no other node can be acting as a leader, as far as this node knows: every node is
    /// reachable, and there is no other site.
    pub(crate) leads_all: bool,
    /// True if the cluster has forgotten a node, which may still be running and leading elsewhere.
    pub(crate) has_forgotten: bool,
    /// True if the table's consistency mode is `zonal`, or was `zonal` before the table was
    /// altered.
    pub(crate) has_been_zonal: bool,
    /// True if the table is a bag, and the transaction presents the values under each key as a
    /// Redis set. See [`Transaction::show_sets`].
    pub(crate) has_sets: bool,
    /// The client lease that owns the values which the transaction writes, if any.
    pub(crate) lease: Option<LeaseId>,
    /// The last unique number that `writer` has used in this table, for example in the name of a
    /// counter shard or a list position.
    pub(crate) unique: u64,
    /// Limit of the memory of the writes, in bytes. `None` if the transaction may only read.
    pub(crate) memory_limit: Option<usize>,
    /// The maximum number of elements that `DEL` deletes one by one. A larger collection gets a
    /// range tombstone.
    pub(crate) max_single_deletes: usize,
    /// The state from which the next random number follows.
    pub(crate) seed: u64,
}

impl TransactionContext {
    /// Returns the context of a read-only transaction at the time `now`. Its random numbers follow
    /// from `seed`.
    #[inline]
    pub fn read_only(rules: TableRules, now: Millis, seed: u64) -> TransactionContext {
        let writer = Incarnation(0);
        TransactionContext {
            rules,
            now,
            timestamp: Timestamp(0),
            config_version: 0,
            writer,
            leader: writer,
            is_proposal: false,
            may_call_function: true,
            cluster_size: 0,
            leads_all: false,
            has_forgotten: false,
            has_been_zonal: rules.is_zonal,
            has_sets: false,
            lease: None,
            unique: 0,
            memory_limit: None,
            max_single_deletes: 0,
            seed,
        }
    }

    /// Returns this context for a proposal: a transaction that runs here, and is committed by the
    /// leader.
    ///
    /// A proposal uses the process id with all bits inverted as its `writer`, and so has counter
    /// shards of its own. Suppose that it used the process's usual shard. The process might
    /// increment that shard locally before the leader commits the proposal. Both writes would start
    /// from the same old total, so one of the two increments would be lost.
    #[must_use]
    pub fn proposing(self) -> TransactionContext {
        TransactionContext {
            writer: Incarnation(!self.writer.0),
            is_proposal: true,
            may_call_function: true,
            ..self
        }
    }

    /// Returns this context with calls of the table's conflict function allowed or forbidden. Such
    /// a call may take any time, so forbid it in a transaction that others wait for.
    #[must_use]
    pub fn with_function_calls(self, may_call_function: bool) -> TransactionContext {
        TransactionContext { may_call_function, ..self }
    }

    /// Returns the process that commits the transaction: the leader if the transaction runs here
    /// and is then sent to it (a *proposal*), or else `writer`.
    pub(crate) fn committer(&self) -> Incarnation {
        if self.is_proposal { self.leader } else { self.writer }
    }
}

/// A finished transaction that waits for its commit: the reads to validate, and the changes to
/// make. Pass it to [`Writer::commit`](crate::Writer::commit) or
/// [`Call::of_proposal`](crate::Call::of_proposal). Dropping it discards the writes.
pub struct ReadWriteSet {
    pub(crate) start: TransactionContext,
    pub(crate) reads: Option<ReadSet>,
    pub(crate) staged: Box<Staged>,
    /// The transaction's meter. A long transaction has reserved memory for its writes through the
    /// meter, so the meter must live until the writes are made.
    pub(crate) meter: Option<Meter>,
}

impl ReadWriteSet {
    /// Returns the memory of the written values, in bytes.
    pub fn bytes(&self) -> usize {
        self.staged.changes.bytes()
    }

    /// Returns true if every key still holds what the transaction read. Keys are read at the
    /// transaction's time, so one that has expired since has not changed.
    pub fn is_valid(&self, records: &dyn Records) -> bool {
        self.reads.as_ref().is_none_or(|reads| reads.is_valid(records, self.start.now))
    }
}

/// For a *bag*, a table with several values under each key: the transaction's snapshot of the
/// store's index of all values, and the transaction's own writes that the snapshot still lacks.
/// `types/bag.rs` brings the snapshot up to date before each read.
pub(crate) struct TransactionBag {
    pub(crate) snapshot: Box<dyn BagSnapshot>,
    /// The records that the transaction has written, and that `snapshot` does not reflect yet.
    pub(crate) changed: BTreeSet<Vec<u8>>,
    /// How many of the leases that the transaction has revoked are accounted for: the records of
    /// these leases were added to `changed`.
    pub(crate) revocations: usize,
}

impl<'a> Transaction<'a> {
    // ---- Beginning and ending ----

    /// Begins a transaction that runs without the table's lock, while others may write. It notes
    /// its reads, and the commit fails if one of them has changed.
    pub fn optimistic(records: &'a dyn Records, start: TransactionContext) -> Transaction<'a> {
        let mut transaction = Transaction::new(records, start);
        transaction.reads = Some(ReadSet::default());
        transaction.version = records.version();
        // Let the change list collect consecutive puts in a plain buffer (`PutRun`), but only if
        // this node commits the transaction. The changes are encoded for other nodes if the leader
        // commits them (a proposal) or the table is strict, and the encoder would miss the puts in
        // that buffer.
        let commits_here = !start.is_proposal && !start.rules.is_strict;
        if let Some(staged) = transaction.staged.as_mut().filter(|_| commits_here) {
            staged.changes.collect_runs();
        }
        transaction
    }

    /// Begins a staged or read-only transaction whose reads are not validated. The caller must make
    /// sure that nothing it reads changes meanwhile, for example by holding the table's lock.
    #[inline]
    pub fn new(records: &'a dyn Records, start: TransactionContext) -> Transaction<'a> {
        Transaction::reusing(records, start, None)
    }

    /// Does [`Transaction::new`] with the buffers of an earlier staged transaction.
    #[inline]
    pub(crate) fn reusing(
        records: &'a dyn Records,
        start: TransactionContext,
        reusable: Option<Box<Staged>>,
    ) -> Self {
        let mut transaction = Transaction::without_writes(records, start);
        if start.memory_limit.is_some() {
            transaction.begin_staging(reusable.unwrap_or_default());
        }
        transaction
    }

    #[inline]
    fn begin_staging(&mut self, mut staged: Box<Staged>) {
        debug_assert!(self.direct.is_none(), "a transaction is never both direct and staged");
        staged.begin(self.start.writer.0, self.start.timestamp, self.start.rules.keeps_copies);
        self.staged = Some(staged);
    }

    #[inline(always)]
    pub(crate) fn direct(
        records: &'a dyn Records,
        start: TransactionContext,
        direct: Direct<'a>,
    ) -> Self {
        Transaction { direct: Some(direct), ..Transaction::without_writes(records, start) }
    }

    #[inline(always)]
    fn without_writes(records: &'a dyn Records, start: TransactionContext) -> Self {
        Transaction {
            records,
            start,
            reads: None,
            version: None,
            is_unresolved: false,
            staged: None,
            direct: None,
            meter: None,
            bag: None,
            last_collection: None,
            earned_for: HashTable::new(),
            lookups: 0,
            hits: 0,
            misses: 0,
        }
    }

    /// Prepares the transaction for the next request. In a strict table, all requests of one Raft
    /// entry run in the same transaction.
    ///
    /// Restores the context `start`, which the last request may have changed. Only the random
    /// numbers, and the counter that makes new names unique, continue where they were. The changes
    /// so far stay, and can no longer be rolled back or altered.
    pub(crate) fn restart(&mut self, start: TransactionContext) {
        self.start =
            TransactionContext { unique: self.start.unique, seed: self.start.seed, ..start };
        self.meter = None;
        self.earned_for.clear();
        if let Some(staged) = &mut self.staged {
            staged.is_protected = None;
            staged.announced = None;
            staged.changes.mark_final();
        }
    }

    /// Speeds up the commit of an [optimistic](Self::optimistic) transaction whose last writes have
    /// added thousands of elements to one collection. Packs these elements into the store's pages
    /// now, without the table's lock, so that the commit only has to insert the finished pages.
    /// Does nothing for any other transaction.
    ///
    /// `requester` is the process that has asked for the writes. Call this right before
    /// [`Transaction::finish`]. Readers see the same result without this call. Returns the number
    /// of elements in the pages.
    pub fn build_pages(&mut self, requester: Incarnation) -> usize {
        let TransactionContext { writer, config_version, .. } = self.start;
        let owner = (requester != writer).then_some(requester);
        let meta = WriteMeta { config_version, owner, ..WriteMeta::default() };
        let staged = self.staged.as_mut().filter(|staged| staged.is_protected.is_none());
        staged.map_or(0, |staged| staged.changes.run.build_pages(self.records, writer, meta))
    }

    /// Ends the transaction, and returns its reads and changes for the commit. Nothing is written
    /// yet.
    #[inline]
    pub fn finish(self) -> ReadWriteSet {
        let mut staged = self.staged.unwrap_or_default();
        staged.finish();
        ReadWriteSet { start: self.start, reads: self.reads, staged, meter: self.meter }
    }

    /// Does [`Transaction::finish`] without moving the transaction.
    #[cold]
    pub(crate) fn take_read_write_set(&mut self) -> Box<ReadWriteSet> {
        let spent =
            Transaction::new(self.records, TransactionContext { memory_limit: None, ..self.start });
        Box::new(mem::replace(self, spent).finish())
    }

    // ---- Direct or staged ----

    /// Returns true while the transaction edits its keys in place, and false if it is staged.
    pub fn is_direct(&self) -> bool {
        self.direct.is_some()
    }

    /// Turns a direct transaction into a staged one, and does nothing to any other.
    ///
    /// Returns false if that is too late, because the direct transaction has already written. All
    /// further writes then fail with [`Halted`](TransactionError::Halted), and `Writer::transact`
    /// rolls the transaction back and runs it again, staged from the start.
    #[inline]
    pub(crate) fn stage(&mut self) -> bool {
        self.direct.is_none() || self.leave_direct()
    }

    #[cold]
    fn leave_direct(&mut self) -> bool {
        let spent = self.meter.as_ref().map_or(0, Meter::spent);
        let Some(staged) = self.direct.as_mut().and_then(|direct| direct.leave(spent)) else {
            // Use up the transaction's allowance of work. A Lua script can catch the errors of its
            // writes, but it cannot continue without any allowance.
            self.meter.iter().for_each(Meter::exhaust);
            return false;
        };
        self.direct = None;
        self.begin_staging(staged);
        true
    }

    /// Returns the change list, if the transaction is staged.
    #[inline]
    pub(crate) fn changes(&self) -> Option<&ChangeList> {
        self.staged.as_ref().map(|staged| &staged.changes)
    }

    /// Returns the number of records that were written.
    pub fn written(&self) -> usize {
        let staged = || self.changes().map_or(0, |it| it.records().len() + it.run.len());
        self.direct.as_ref().map_or_else(staged, Direct::written)
    }

    /// Keeps the changes so far from being dropped when a later write changes the same record, so
    /// that watchers see each of these changes. Returns the number of changes. The caller must not
    /// roll them back afterwards.
    pub(crate) fn mark_changes_final(&mut self) -> usize {
        let Some(staged) = &mut self.staged else { return self.written() };
        staged.changes.mark_final();
        staged.changes.len()
    }

    // ---- Savepoints ----

    /// Calls `run` within a savepoint, and undoes the writes of `run` if it fails. Earlier writes
    /// stay. Attempts can be nested.
    #[inline]
    pub fn attempt<R, E>(&mut self, run: impl FnOnce(&mut Self) -> Result<R, E>) -> Result<R, E> {
        let outer = self.staged.as_deref_mut().map(Staged::begin_attempt);
        let outer_direct = self.direct.as_mut().map(Direct::begin_attempt);
        let result = run(self);
        if result.is_err() {
            self.roll_back();
        }
        if let Some((staged, outer)) = self.staged.as_mut().zip(outer) {
            staged.end_attempt(outer);
        }
        if let Some((direct, outer)) = self.direct.as_mut().zip(outer_direct) {
            direct.end_attempt(outer);
        }
        result
    }

    /// Undoes all writes so far, or inside an [attempt](Self::attempt), the writes of that attempt.
    pub fn roll_back(&mut self) {
        self.direct.iter_mut().for_each(Direct::roll_back);
        if self.staged.as_deref_mut().is_some_and(Staged::roll_back) {
            // The transaction reads its own writes from private copies of collections, and in a
            // table with several values for each key, from a snapshot of the index. The rollback
            // has dropped the copies that contained the undone writes, and the snapshot is dropped
            // here. The next read must build them again from the remaining changes, so charge for
            // that work.
            self.bag = None;
            let _ = self.charge(WRITE * self.written() as u64, 0);
        }
    }

    // ---- Time, settings and random numbers ----

    /// Returns the time at which the transaction runs, in whole milliseconds. It is a *cluster
    /// time*: the time on which most nodes agree, whatever this machine's clock shows.
    #[inline]
    pub fn now(&self) -> SystemTime {
        self.offset().shown(self.start.now)
    }

    /// Returns the offset between the cluster time, which users see, and the table's own time,
    /// which is stored in the records. The two differ only in a strict table.
    #[inline]
    pub(crate) fn offset(&self) -> ClockOffset {
        self.start.rules.clock_offset
    }

    /// Returns [`Transaction::now`] in milliseconds.
    #[inline]
    pub(crate) fn cluster_millis(&self) -> Millis {
        self.offset().to_cluster(self.start.now)
    }

    /// Converts an expiry that a user gives to the time of the table.
    #[inline]
    pub(crate) fn stored_expiry(&self, expires: Option<SystemTime>) -> Option<Millis> {
        expires.map(|at| self.offset().stored(at))
    }

    /// Returns true if the table can have hashes, sets, sorted sets, lists and streams.
    pub fn takes_collections(&self) -> bool {
        self.start.rules.has_collections
    }

    /// Returns true if the table is strict.
    pub fn is_strict(&self) -> bool {
        self.start.rules.is_strict
    }

    /// Returns true if `key` cannot be a user's key, because it looks like a collection's record.
    #[inline]
    pub fn is_reserved(&self, key: &[u8]) -> bool {
        key.starts_with(&RESERVED_PREFIX) && self.takes_collections()
    }

    /// Returns a random number, which is not cryptographically secure (SplitMix64: Steele, Lea and
    /// Flood).
    pub fn random(&mut self) -> u64 {
        self.start.seed = self.start.seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.start.seed;
        mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    /// Returns a number that is greater than `floor`, and greater than every number that this
    /// process has taken before in this table. Such numbers make the names of counter shards and
    /// list elements unique.
    pub(crate) fn unique_above(&mut self, floor: u64) -> u64 {
        unique_above(&mut self.start.unique, floor)
    }

    /// Returns a new 8-byte id. For example, a stream uses such an id for the entries that one
    /// writer adds. The id is unique among all writers, unless two 64-bit hashes collide.
    pub(crate) fn new_name(&mut self) -> [u8; 8] {
        xxh3_64_with_seed(&self.unique_above(0).to_be_bytes(), self.start.writer.0).to_be_bytes()
    }

    // ---- Metering ----

    /// Charges all further work of the transaction to `meter`.
    #[inline]
    pub fn set_meter(&mut self, meter: Meter) {
        self.meter = Some(meter);
    }

    /// Removes the meter, so that the caller can pass it to its next transaction.
    #[inline]
    pub fn take_meter(&mut self) -> Option<Meter> {
        self.rewind_meter();
        self.meter.take()
    }

    /// The meter of the transaction's work, if it has one.
    #[inline]
    pub fn meter(&self) -> Option<&Meter> {
        self.meter.as_ref()
    }

    /// Restores the transaction's unused allowance of work before a direct transaction is run again
    /// as a staged one. [`Transaction::stage`] has stopped the first run by using up the entire
    /// allowance, so the second run would otherwise halt at once.
    #[inline]
    pub(crate) fn rewind_meter(&self) {
        if let Some(spent) = self.direct.as_ref().and_then(Direct::work_before_restart) {
            self.meter.iter().for_each(|meter| meter.rewind(spent));
        }
    }

    /// Counts `units` of work, which allocates or copies `bytes` bytes, towards the transaction's
    /// limit (see [`Meter`]). The transaction charges its own operations; this is for the work that
    /// a caller does with their results.
    ///
    /// # Errors
    ///
    /// [`TransactionError::Halted`] if the work must not be done.
    #[inline]
    pub fn charge(&self, units: u64, bytes: usize) -> Result<(), TransactionError> {
        let goes_on = self.meter.as_ref().is_none_or(|meter| meter.take(units, bytes));
        if goes_on { Ok(()) } else { Err(TransactionError::Halted) }
    }

    /// Charges the lookup of `key`.
    #[inline]
    pub(crate) fn charge_lookup(&mut self, key: &[u8]) -> Result<(), TransactionError> {
        // A limit on work that grows with the keys that are read marks a long transaction, such as
        // a script. That must be staged, because a direct transaction blocks the readers of its
        // keys until it commits.
        if self.meter.as_ref().is_some_and(Meter::is_proportional) && !self.stage() {
            return Err(TransactionError::Halted);
        }
        self.charge(LOOKUP, key.len())
    }

    /// Resets a long transaction's limit on work, if the transaction has done about half a second
    /// of work since the last reset. This is for a caller that limits the total work in another
    /// way. Does nothing in a short transaction, or if the meter has already halted.
    pub fn renew_allowance(&mut self) {
        if self.meter.as_ref().is_some_and(Meter::renew) {
            self.earned_for.clear();
        }
    }

    /// Lets a long transaction do more work, in proportion to the size of `key`. Each key counts
    /// only once, so that an endless loop over one key still reaches the limit. `size` returns the
    /// key's number of elements, and its bytes.
    pub(crate) fn earn_once(&mut self, key: &[u8], size: impl FnOnce() -> (usize, usize)) {
        let Some(meter) = self.meter.as_ref().filter(|it| it.is_proportional()) else { return };
        let hash = xxh3_64_with_seed(key, self.start.writer.0);
        if let Vacant(slot) = self.earned_for.entry(hash, |known| *known == hash, |known| *known) {
            slot.insert(hash);
            let (items, bytes) = size();
            meter.earn(items, bytes);
        }
    }

    /// Reserves the memory that the commit will need, by asking the meter's supervisor, which
    /// grants memory to long transactions. The commit copies keys and values for the table, for its
    /// index and for the peers. If the memory is denied, the meter halts the transaction.
    pub fn charge_commit(&self) {
        let Some((meter, changes)) = self.meter.as_ref().zip(self.changes()) else { return };
        let copies = |of_deletes: bool| -> usize {
            let some = changes.iter().filter(|(_, it)| it.kind.has_value() != of_deletes);
            some.map(|(record, change)| 2 * (record.len() + change.value.len())).sum()
        };
        meter.supervisor().inspect(|supervisor| supervisor.begin_removal());
        meter.check(copies(true));
        meter.supervisor().inspect(|supervisor| supervisor.end_removal(0));
        meter.check(copies(false) + 2 * changes.run.bytes());
    }

    // ---- Validation and statistics of reads ----

    /// Checks a request's precondition: the keys that it has watched or read before, listed in
    /// `condition`. Returns true if none of them has changed, neither in the table nor through an
    /// earlier request in this transaction.
    ///
    /// An optimistic transaction then adds these keys to its own reads, so that the commit checks
    /// them again.
    pub(crate) fn requires(&mut self, condition: &ReadSet) -> bool {
        let reads_open_keys = |direct: &Direct<'_>| direct.has_opened() && !condition.is_empty();
        if self.direct.as_ref().is_some_and(reads_open_keys) && !self.stage() {
            return false;
        }
        self.staged.iter_mut().for_each(|staged| staged.changes.index_run());
        // As in Redis, a change of a stream's groups does not break a `WATCH` of the stream.
        let is_written = |key| {
            let counts = |subkey: Subkey<'_>| {
                condition.has_read_elements(key) || !Subject::of(&subkey.to_bytes()).is_of_group()
            };
            self.changes().is_some_and(|changes| {
                changes.last(key).is_some()
                    || changes.of_collection(key, 0).any(|(subkey, _)| counts(subkey))
            })
        };
        let is_valid =
            !condition.keys().any(is_written) && condition.is_valid(self.records, self.start.now);
        if let Some(reads) = self.reads.as_mut().filter(|_| is_valid) {
            reads.note_all(condition);
        }
        is_valid
    }

    /// Returns true if the transaction has looked up one key at most.
    #[inline]
    pub fn is_single_read(&self) -> bool {
        self.lookups <= 1
    }

    /// Notes a read for which no fingerprint is kept, so that the commit will not validate it. The
    /// read must still count for [`Transaction::is_single_read`] and
    /// [`Transaction::saw_one_moment`].
    pub(crate) fn note_unvalidated_read(&mut self) {
        self.lookups += 1;
        self.version.take_if(|first| Some(*first) != self.records.version());
    }

    /// Returns true if the table did not change between the first and the last read of an
    /// [optimistic](Self::optimistic) transaction. Its reads are then consistent with each other,
    /// without any validation.
    pub fn saw_one_moment(&self) -> bool {
        self.version.is_some()
    }

    /// Returns the numbers of keys whose values were found, and of those that were missing.
    #[inline]
    pub fn hits_and_misses(&self) -> (u64, u64) {
        (self.hits, self.misses)
    }

    // ---- Reading records ----

    /// Hints that these keys are about to be used, so that their cache misses overlap. Prefetching
    /// some dozens of keys takes little longer than looking up one.
    pub fn prefetch<'k>(&self, mut keys: impl Iterator<Item = &'k [u8]>) {
        self.records.prefetch(&mut keys);
    }

    /// Calls `inspect` with the string under `key`, the collection under `key`, and the meter. The
    /// string and the collection include the transaction's own writes. In a long transaction, this
    /// also raises the limit on work in proportion to the size of the key.
    #[inline]
    pub(crate) fn read_key<R>(
        &mut self,
        key: &[u8],
        inspect: impl FnOnce(Option<&EntryRef<'_>>, Option<CollectionRef<'_>>, Option<&Meter>) -> R,
    ) -> R {
        let now = self.start.now;
        if let Some(direct) = &mut self.direct {
            let notes_use = self.start.rules.evict.goes_by_use();
            if notes_use {
                direct.note_use_of_string(key);
            }
            let view = direct.open(key, now);
            if !view.has_siblings {
                view.collection.filter(|_| notes_use).inspect(|it| self.records.note_use(*it));
                let found = view.collection.map(CollectionRef::Open);
                return inspect(view.string.as_ref(), found, self.meter.as_ref());
            }
            if !self.stage() {
                return inspect(None, None, self.meter.as_ref());
            }
        }
        let mut inspect = Some(inspect);
        let mut result = None;
        self.read_stored_key(key, &mut |string, found, meter| {
            result = inspect.take().map(|inspect| inspect(string, found, meter));
        });
        result.expect("the key is passed once")
    }

    /// Does [`Transaction::read_key`] for a transaction that is not direct.
    #[inline]
    fn read_stored_key(&mut self, key: &[u8], visit: &mut OpenKeyVisitor<'_>) {
        let is_unchanged = |staged: &Staged| {
            staged.revoked.is_empty() && !staged.is_open(key) && !staged.changes.has_key(key)
        };
        let is_as_stored = self.staged.as_deref().is_none_or(is_unchanged)
            && self
                .last_collection
                .as_ref()
                .is_none_or(|last_collection| last_collection.key() != key)
            && !self.start.rules.has_function
            && !self.meter.as_ref().is_some_and(Meter::is_proportional);
        if !is_as_stored {
            return self.read_key_by_records(key, visit);
        }
        self.lookups += 1;
        let records = self.records;
        records.key(key, self.start.now, &mut |string, found| {
            if let Some(reads) = &mut self.reads {
                reads.note_record(key, string.as_ref());
            }
            let Transaction { start, reads, version, last_collection, .. } = self;
            let found = found.map(Collection::snapshot);
            let found = note_found((records, start), (reads, version), last_collection, key, found);
            visit(string.as_ref(), found.map(CollectionRef::Shared), self.meter.as_ref());
        });
    }

    /// The slow path of [`Transaction::read_stored_key`], which reads the collection and the string
    /// separately. It handles own writes, conflicts, revoked leases and long transactions.
    #[inline(never)]
    fn read_key_by_records(&mut self, key: &[u8], visit: &mut OpenKeyVisitor<'_>) {
        // Reading the string borrows the entire transaction, including the clone of the key's
        // collection. So move that clone out of the transaction meanwhile.
        let is_open = self.is_open(key) && self.open_clone(key).is_some();
        let mut taken = self.staged.as_mut().filter(|_| is_open).and_then(|it| it.take(key));
        let found = match &mut taken {
            Some((_, cloned)) => cloned.collection(self.start.now).map(CollectionRef::Open),
            None => self.stored_snapshot(key).map(CollectionRef::Shared),
        };
        self.earn_for(key, found.as_ref().map(CollectionRef::get));
        let meter = self.meter.take();
        self.record(key, |string| visit(string.as_ref(), found, meter.as_ref()));
        self.meter = meter;
        if let Some((staged, taken)) = self.staged.as_mut().zip(taken) {
            staged.put_back(taken);
        }
    }

    /// Calls `inspect` with the version of `record` that this transaction sees, if there is any.
    /// That version is the transaction's own last write, or else the stored value.
    #[inline]
    pub(crate) fn record<R>(
        &mut self,
        record: &[u8],
        inspect: impl FnOnce(Option<EntryRef<'_>>) -> R,
    ) -> R {
        let now = self.start.now;
        self.lookups += 1;
        let mut inspect = Some(inspect);
        let mut result = None;
        if let Some(direct) = &mut self.direct {
            let read = direct.read(record, now, &mut |entry| {
                result = inspect
                    .take()
                    .map(|inspect| inspect(Some(entry).filter(|it| it.is_visible(now))));
            });
            if read.is_ok() || !self.stage() {
                return result
                    .or_else(|| inspect.map(|inspect| inspect(None)))
                    .expect("one of them is left");
            }
        }
        let inspect = inspect.expect("a read that needs staging passes nothing");
        if let Some(staged) = self.staged.as_mut().filter(|it| it.changes.run.may_have(record)) {
            staged.changes.index_run();
        }
        if !self.revoked_leases().is_empty()
            && let Some(shown) = self.read_after_revocation(record)
        {
            return inspect(shown.as_ref().map(Entry::as_ref));
        }
        if let Some(written) = self.changes().and_then(|changes| changes.last_version(record)) {
            return inspect(written.filter(|entry| entry.is_visible(now)));
        }
        if let Some(siblings) = self.conflict(record) {
            return inspect(self.read_conflict(record, siblings).as_ref().map(Entry::as_ref));
        }
        let mut inspect = Some(inspect);
        let mut show = |entry: Option<EntryRef<'_>>| {
            let Some(inspect) = inspect.take() else { return };
            if let Some(reads) = &mut self.reads {
                reads.note_record(record, entry.as_ref());
                self.version.take_if(|first| Some(*first) != self.records.version());
            }
            result = Some(inspect(entry));
        };
        self.records.read(record, now, &mut |entry| show(Some(entry)));
        show(None);
        result.expect("the first call of `show` sets the result")
    }

    /// Returns true if the transaction is staged, and has made a private copy of the collection
    /// under `key` or has changed that collection.
    #[inline]
    fn is_open(&self, key: &[u8]) -> bool {
        self.staged.as_ref().is_some_and(|staged| staged.is_open(key))
    }

    /// Returns the collection under `key`, with the transaction's edits so far, for a caller that
    /// is about to edit it. Also returns the meter.
    ///
    /// A direct transaction gets the table's own collection, and a staged one gets a private clone.
    /// The collection is `None` if the key has neither elements nor a TTL record.
    #[inline]
    pub(crate) fn open_collection(
        &mut self,
        key: &[u8],
    ) -> (Option<&dyn Collection>, Option<&Meter>) {
        if self.direct.is_none() {
            return self.open_staged_collection(key);
        }
        let Transaction { direct, start, meter, .. } = self;
        (direct.as_mut().and_then(|direct| direct.collection(key, start.now)), meter.as_ref())
    }

    #[inline(never)]
    fn open_staged_collection(&mut self, key: &[u8]) -> (Option<&dyn Collection>, Option<&Meter>) {
        let now = self.start.now;
        if self.staged.is_none() {
            // The transaction may only read, so its first edit will fail.
            self.last_collection = self.stored_snapshot(key);
            return (self.last_collection.as_deref(), self.meter.as_ref());
        }
        let (cloned, meter) = self.open_clone(key).unzip();
        (cloned.and_then(|cloned| cloned.collection(now)), meter.flatten())
    }

    /// Returns the transaction's private copy of the collection under `key`, and the meter. Makes
    /// the copy at the first call. `None` unless the transaction is staged.
    #[inline]
    fn open_clone(&mut self, key: &[u8]) -> Option<(&mut ClonedKey, Option<&Meter>)> {
        let Transaction { records, start, reads, version, staged, last_collection, meter, .. } =
            self;
        let cloned = staged.as_mut()?.open(key, || {
            let stored = find_stored((*records, start), (reads, version), last_collection, key);
            records.clone_of(stored.as_deref())
        });
        Some((cloned, meter.as_ref()))
    }

    /// Calls `inspect` with the collection under `key`, with the transaction's own edits. Unlike
    /// [`Transaction::collection`], this only borrows a collection that the transaction is editing.
    /// A snapshot would force the next edit to copy pages.
    #[inline]
    pub(crate) fn read_collection<R>(
        &mut self,
        key: &[u8],
        inspect: impl FnOnce(Option<&dyn Collection>) -> R,
    ) -> R {
        if self.direct.is_some() || self.is_open(key) {
            return inspect(self.open_collection(key).0);
        }
        inspect(self.stored_snapshot(key).as_deref())
    }

    /// Returns a snapshot of the collection under `key`, with the transaction's own edits. `None`
    /// if the key has neither elements nor a TTL record.
    #[inline]
    pub(crate) fn collection(&mut self, key: &[u8]) -> Option<Arc<dyn Collection>> {
        if self.direct.is_some() || self.is_open(key) {
            return self.open_collection(key).0.map(Collection::snapshot);
        }
        self.stored_snapshot(key)
    }

    /// Returns the collection that the table has under `key`, without the transaction's own edits.
    /// An optimistic transaction notes the read, so that the commit validates it.
    #[inline]
    fn stored_snapshot(&mut self, key: &[u8]) -> Option<Arc<dyn Collection>> {
        let Transaction { records, start, reads, version, last_collection, .. } = self;
        find_stored((*records, start), (reads, version), last_collection, key)
    }

    // ---- Writing records ----

    /// Writes or deletes a record. In a table with collections, the key `record` may be an encoded
    /// [`Subkey`]. Fails for the internal records that store the state of a client lease.
    pub(crate) fn write(
        &mut self,
        record: &[u8],
        kind: ChangeKind,
        value: &[u8],
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        if record.starts_with(&LeaseId::RECORDS) {
            return Err(TransactionError::Reserved);
        }
        if let Some(subkey) = Subkey::parse(record).filter(|_| self.takes_collections()) {
            return self.write_subkey(subkey, kind, value, expires);
        }
        let expires = self.prepare_write(record.len() + value.len(), kind, expires)?;
        if let Some(direct) = &mut self.direct
            && direct.write_string(record, kind, value, expires).is_ok()
        {
            return Ok(());
        }
        self.write_staged(record, None, kind, value, expires)
    }

    /// Does [`Transaction::write`] for a record of a collection.
    #[inline(never)]
    fn write_subkey(
        &mut self,
        subkey: Subkey<'_>,
        kind: ChangeKind,
        value: &[u8],
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        let expires = self.prepare_write(subkey.encoded_length() + value.len(), kind, expires)?;
        if let Some(direct) = &mut self.direct
            && direct.write_subkey(subkey, kind, value, expires).is_ok()
        {
            return Ok(());
        }
        self.with_record(subkey, |this, record| {
            this.write_staged(record, Some(subkey.key), kind, value, expires)
        })
    }

    /// Checks that a record of `size` bytes is not too large, and counts its write towards the
    /// limit on work. Returns the record's expiry, which is `expires` unless the table's TTL
    /// setting applies.
    #[inline]
    fn prepare_write(
        &self,
        size: usize,
        kind: ChangeKind,
        expires: Option<Millis>,
    ) -> Result<Option<Millis>, TransactionError> {
        if size > MAX_RECORD {
            return Err(TransactionError::TooLarge { size, limit: MAX_RECORD });
        }
        self.charge(WRITE, size)?;
        Ok(if kind.has_value() {
            self.start.rules.expiry(expires, self.start.now)
        } else {
            expires
        })
    }

    /// Appends a change of `record` to the change list. `collection` is the key of the record's
    /// collection, if it has one. A direct transaction becomes a staged one first.
    #[inline(never)]
    fn write_staged(
        &mut self,
        record: &[u8],
        collection: Option<&[u8]>,
        kind: ChangeKind,
        value: &[u8],
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        if !self.stage() {
            return Err(TransactionError::Halted);
        }
        if self.is_protecting() && !self.may_write(record, kind, value)? {
            return Ok(());
        }
        let (staged, memory_limit) =
            self.staged.as_mut().zip(self.start.memory_limit).ok_or(TransactionError::ReadOnly)?;
        if kind.has_value() && staged.changes.bytes() > memory_limit {
            return Err(TransactionError::MemoryFull);
        }
        staged.changes.push(record, collection, kind, value, expires);
        if self.bag.is_some() {
            self.note_bag_write(record);
        }
        Ok(())
    }

    /// Calls `then` with the key of the record `subkey`, which is built in a buffer that is reused.
    #[inline(never)]
    pub(crate) fn with_record<R>(
        &mut self,
        subkey: Subkey<'_>,
        then: impl FnOnce(&mut Self, &[u8]) -> R,
    ) -> R {
        let buffer = self.staged.as_mut().map(|staged| mem::take(&mut staged.record_buffer));
        let mut record = buffer.unwrap_or_default();
        subkey.encode(&mut record);
        let result = then(self, &record);
        if let Some(staged) = &mut self.staged {
            staged.record_buffer = record;
        }
        result
    }

    /// Writes a record of a collection. Fails if the table allows no collections.
    #[inline]
    pub(crate) fn put_subkey(
        &mut self,
        subkey: Subkey<'_>,
        value: &[u8],
        expires: Option<Millis>,
    ) -> Result<(), TransactionError> {
        match self.start.rules.strings_only {
            None => {}
            Some(_) if self.start.rules.is_bag => return Err(TransactionError::OnlySets),
            Some(cause) => return Err(TransactionError::OnlyStrings(cause)),
        }
        self.write_subkey(subkey, ChangeKind::Put(None), value, expires)
    }

    /// Deletes a record of a collection.
    #[inline]
    pub(crate) fn delete_subkey(&mut self, subkey: Subkey<'_>) -> Result<(), TransactionError> {
        self.free_subkey(subkey, None)
    }

    /// Removes a record of a collection. If `expired` is given, the record is *reclaimed* as having
    /// expired at that time: a node with a later TTL may restore it (rule "Expired collections").
    /// Otherwise the record is deleted for good.
    #[inline]
    pub(crate) fn free_subkey(
        &mut self,
        subkey: Subkey<'_>,
        expired: Option<Millis>,
    ) -> Result<(), TransactionError> {
        self.write_subkey(subkey, ChangeKind::Delete, &[], expired)
    }

    /// Notes that a consumer group has lost track of `gaps` gaps in a stream. A *gap* is a range of
    /// ids that the group has read past while entries were missing there. A group remembers only a
    /// limited number of gaps, and searches only a part of a long one. An entry that arrives late
    /// in a lost gap may never be delivered, so the commit may raise an alarm.
    pub(crate) fn note_lost_gaps(&mut self, gaps: u64) {
        if gaps > 0 && self.stage() {
            self.staged.iter_mut().for_each(|staged| staged.lost_gaps += gaps);
        }
    }

    // ---- Keys in conflict ----

    /// Returns true if the transaction may call the table's *conflict function*, the application's
    /// code that merges siblings.
    #[inline]
    pub fn may_call_function(&self) -> bool {
        self.start.may_call_function
    }

    /// Checks that no read since the last call has found siblings among which the table's conflict
    /// function could not choose. Call this before the commit.
    ///
    /// If a key has siblings and the conflict function gives no decision, a read returns the newest
    /// sibling (rule "Siblings"). A write that built on that value would replace the other siblings
    /// unseen, so it must not be committed.
    ///
    /// # Errors
    ///
    /// [`TransactionError::Unresolved`]. Discard the writes since the last call.
    #[inline]
    pub fn check_decided(&mut self) -> Result<(), TransactionError> {
        if std::mem::take(&mut self.is_unresolved) {
            Err(TransactionError::Unresolved)
        } else {
            Ok(())
        }
    }

    /// Reads `record` for a write that replaces it, whatever its value. Returns true if it has a
    /// value. Never calls the conflict function, and an unresolved conflict is no error.
    pub(crate) fn read_to_replace(&mut self, record: &[u8]) -> bool {
        let before = self.is_unresolved;
        let may_call_function = std::mem::replace(&mut self.start.may_call_function, false);
        let has_value = self.record(record, |entry| entry.is_some());
        self.start.may_call_function = may_call_function;
        self.is_unresolved = before;
        has_value
    }

    /// Returns the siblings of `record`, if only the table's conflict function can choose among
    /// them. See [`Records::conflict`].
    #[inline]
    pub(crate) fn conflict(&self, record: &[u8]) -> Option<Vec<Entry>> {
        self.start.rules.has_function.then(|| self.records.conflict(record, self.start.now))?
    }

    /// Returns true if these siblings have different values, and the table uses a conflict function
    /// to choose among them.
    pub(crate) fn needs_function(&self, siblings: &[Entry]) -> bool {
        self.start.rules.has_function
            && siblings.windows(2).any(|two| two[0].as_ref().value != two[1].as_ref().value)
    }

    /// Returns true if the store may contain a key whose conflict the conflict function resolves by
    /// a delete. See [`Transaction::is_missing_although_stored`].
    pub(crate) fn function_may_have_deleted(&self) -> bool {
        self.start.rules.function_may_delete && self.records.has_siblings()
    }

    /// Returns true if a key still has its siblings in the store, but is missing for readers.
    ///
    /// For example, nodes A and B write `k` during a partition, and the table's conflict function
    /// returns `DELETE`. That result is written only once all nodes have both values, which takes
    /// long if a node is down. Until then each read calls the function. The key is also missing if
    /// this transaction has revoked the leases of all its values.
    ///
    /// Unlike a read, this call is not validated by the commit, and an unresolved key is no error.
    pub(crate) fn is_missing_although_stored(&self, key: &[u8]) -> bool {
        let siblings = self.siblings_after_revocation(key).or_else(|| self.conflict(key));
        let Some(siblings) = siblings else { return false };
        if !self.needs_function(&siblings) {
            return siblings.is_empty();
        }
        self.may_call_function()
            && self.charge(FUNCTION_CALL, 0).is_ok()
            && matches!(self.records.decide(key, &siblings), Ok(None))
    }

    /// Reads a record that has `siblings`: notes the read for validation, and returns the value
    /// that the table's conflict function chooses. If the function may not be called or does not
    /// decide, returns the newest sibling, and sets `is_unresolved` so that no write builds on that
    /// value.
    #[cold]
    fn read_conflict(&mut self, record: &[u8], siblings: Vec<Entry>) -> Option<Entry> {
        if let Some(reads) = &mut self.reads {
            reads.note_conflict(record, &siblings);
            self.version = None;
        }
        self.decide_conflict(record, siblings)
    }

    /// Returns the value that a reader gets among the siblings of `record`, like
    /// [`Transaction::read_conflict`], for a caller that has already noted the read for validation.
    fn decide_conflict(&mut self, record: &[u8], mut siblings: Vec<Entry>) -> Option<Entry> {
        if self.may_call_function()
            && let Ok(decided) = self.records.decide(record, &siblings)
        {
            return decided.filter(|entry| entry.as_ref().is_visible(self.start.now));
        }
        self.is_unresolved = self.staged.is_some();
        siblings.pop()
    }

    // ---- Reads after the revocation of a lease ----

    /// Returns the leases that the transaction has revoked, the latest last.
    ///
    /// A revocation deletes only the two internal records that store the lease's state. The store
    /// hides the values that the lease owns, but not before the commit. The commands of a `MULTI`
    /// or a script share one transaction, so after `TOMBOLO LEASE REVOKE id`, a `GET` of that
    /// lease's key would still find the key in the store.
    ///
    /// So each read leaves out the values of these leases: a read of one record by
    /// [`Transaction::read_after_revocation`], a scan by
    /// [`Transaction::siblings_after_revocation`], and a bag by indexing their objects again.
    ///
    /// Invariant: after a revocation, a transaction reads what others will read after its commit.
    #[inline]
    pub(crate) fn revoked_leases(&self) -> &[LeaseId] {
        self.staged.as_ref().map_or(&[], |staged| staged.revoked.as_slice())
    }

    /// Returns true if `owner` is a lease that the transaction has revoked.
    pub(crate) fn has_revoked(&self, owner: Incarnation) -> bool {
        let Some((id, changes)) = LeaseId::of_owner(owner).zip(self.changes()) else {
            return false;
        };
        matches!(changes.last_version(&id.records()[0]), Some(None))
    }

    /// Returns the stored values of `record` that readers will see after the commit, the newest
    /// last. Returns `None` if no revocation of this transaction hides a value of the record.
    fn siblings_after_revocation(&self, record: &[u8]) -> Option<Vec<Entry>> {
        if self.revoked_leases().is_empty() {
            return None;
        }
        let mut is_affected = false;
        self.records.entries(record, &mut |entry| is_affected |= self.has_revoked(entry.owner()));
        let owners = self.records.owners().filter(|_| is_affected)?;
        let mut siblings = Vec::new();
        self.records.entries(record, &mut |entry: EntryRef<'_>| {
            let _ = self.charge(VISIT, entry.value.map_or(0, <[u8]>::len));
            let is_shown = owners.contains(entry.owner()) && !self.has_revoked(entry.owner());
            if is_shown && entry.is_visible(self.start.now) {
                siblings.push(entry.to_entry());
            }
        });
        siblings.sort_unstable_by_key(|entry| entry.as_ref().recency());
        Some(siblings)
    }

    /// Reads a record of which a value belongs to a lease that this transaction has revoked.
    /// Returns the value that is visible without the revoked leases, or `Some(None)` if no value is
    /// left. Returns `None` if no revocation affects the record, so that the caller must read it as
    /// usual.
    #[cold]
    fn read_after_revocation(&mut self, record: &[u8]) -> Option<Option<Entry>> {
        if let Some(change) = self.changes()?.last(record) {
            return self.has_revoked(change.kind.owner()?).then_some(None);
        }
        // The read is noted first, so that the commit notices a change between the two lookups.
        if let Some(reads) = &mut self.reads {
            reads.note_stored(self.records, record, self.start.now);
        }
        let siblings = self.siblings_after_revocation(record)?;
        self.note_unvalidated_read();
        if self.needs_function(&siblings) {
            return Some(self.decide_conflict(record, siblings));
        }
        Some(self.records.choose(record, &siblings, self.start.now))
    }

    // ---- Protected records ----

    /// Makes this transaction a *clean-up*: one that removes the records of a node that went down.
    /// The node may have returned meanwhile, and the clean-up must not harm what it has written
    /// since. Such records are *protected*.
    ///
    /// `is_protected` gets the key of a record. Deletes silently skip protected records. Writing
    /// another value or expiry to one fails with [`TransactionError::Protected`].
    ///
    /// Further writes of the returned node may still be in transit. So the clean-up's changes to
    /// unprotected records get a low priority: if the clean-up and another write replace the same
    /// value concurrently, the other write wins.
    pub fn protect(&mut self, is_protected: impl Fn(&[u8]) -> bool + Send + Sync + 'static) {
        // Delete element by element, because a range tombstone would also delete protected
        // elements.
        self.start.max_single_deletes = usize::MAX;
        self.stage();
        if let Some(staged) = &mut self.staged {
            staged.is_protected = Some(Box::new(is_protected));
        }
    }

    #[inline]
    pub(crate) fn is_protecting(&self) -> bool {
        self.staged.as_ref().is_some_and(|staged| staged.is_protected.is_some())
    }

    fn is_protected(&self, record: &[u8]) -> bool {
        self.staged
            .iter()
            .flat_map(|staged| &staged.is_protected)
            .any(|is_protected| is_protected(record))
    }

    /// A transaction that cleans up after a node that went down must not harm that node's newer
    /// records. This checks one write against them: see [`Transaction::protect`]. Returns true if
    /// the write may be made, and false for a removal that must be skipped silently. Fails if the
    /// write would change a protected value.
    #[cold]
    pub(crate) fn may_write(
        &mut self,
        record: &[u8],
        kind: ChangeKind,
        value: &[u8],
    ) -> Result<bool, TransactionError> {
        let subkey = Subkey::parse(record).filter(|_| self.takes_collections());
        if subkey.is_none() {
            // Read the record, so that the commit fails if the node that was down has come back,
            // and writes the record meanwhile.
            self.read_to_replace(record);
        }
        if !self.is_protected(record) {
            return Ok(true);
        }
        if !kind.has_value() || subkey.is_some_and(|subkey| subkey.is_reset(value)) {
            self.staged.iter_mut().for_each(|staged| staged.skipped_deletes += 1);
            return Ok(false);
        }
        // TTL records, counter shards and stream records are updated by every writer of the key. A
        // put of these takes nothing away from the node that was down, whose newer records are
        // protected.
        let is_shared = matches!(
            Subject::of(record).aspect,
            Aspect::Ttl | Aspect::Increments(..) | Aspect::Element(CollectionType::Stream, _)
        );
        let extends = subkey.is_some() && is_shared && matches!(kind, ChangeKind::Put(_));
        if extends { Ok(true) } else { Err(TransactionError::Protected) }
    }

    /// In a transaction that cleans up after a node that went down ([`Transaction::protect`]),
    /// fails if the collection under `key` has a record that the node has written since. Call this
    /// before a write that affects the entire collection: a new expiry, or a string that replaces
    /// the collection.
    #[inline]
    pub(crate) fn check_unprotected(&mut self, key: &[u8]) -> Result<(), TransactionError> {
        if !self.is_protecting() {
            return Ok(());
        }
        let Some(found) = self.collection(key).filter(|it| it.of().is_some()) else {
            return Ok(());
        };
        let mut parts = found.entries().map(|stored| stored.key().to_bytes());
        if parts.any(|record| self.is_protected(&record))
            || self.is_protected(&Subkey::ttl(key).to_bytes())
        {
            Err(TransactionError::Protected)
        } else {
            Ok(())
        }
    }

    // ---- Announcements ----

    /// Makes the transaction collect [`Announcement`]s: the keyspace events that its commands
    /// report, such as `lpush`. Watchers then get these events, instead of deriving events from the
    /// written records. Does nothing in a read-only transaction, in a proposal, or in a table
    /// without collections.
    pub fn begin_announcing(&mut self) {
        let may = self.takes_collections() && !self.start.is_proposal && self.stage();
        if let Some(staged) = self.staged.as_mut().filter(|_| may) {
            staged.announced.get_or_insert_default();
        }
    }

    /// Returns true if the transaction collects [`Announcement`]s.
    #[inline]
    pub fn is_announcing(&self) -> bool {
        self.staged.as_ref().is_some_and(|staged| staged.announced.is_some())
    }

    /// Adds a keyspace event, such as `lpush` on `key`, if the transaction collects such events
    /// ([`Announcement`]s). A rollback removes the event.
    #[inline]
    pub fn announce(&mut self, class: u8, name: &str, key: &[u8]) {
        if self.is_announcing() {
            self.keep(&Announcement { class, name, key });
        }
    }

    #[cold]
    fn keep(&mut self, announcement: &Announcement<'_>) {
        // The error can be ignored here: if the meter halts, the entire command fails.
        let _ = self.charge(1, 2 * (announcement.name.len() + announcement.key.len()));
        if let Some(all) = self.staged.as_mut().and_then(|staged| staged.announced.as_mut()) {
            announcement.append_to(all);
        }
    }

    /// Removes the announcements of the present [attempt](Transaction::attempt), and returns them
    /// encoded. [`Announcement::all_in`] decodes them.
    pub fn take_announcements(&mut self) -> Vec<u8> {
        self.staged.as_mut().map(|staged| staged.take_announced()).unwrap_or_default()
    }
}

/// A function that gets the string and the collection of a key, and the meter.
type OpenKeyVisitor<'s> =
    dyn FnMut(Option<&EntryRef<'_>>, Option<CollectionRef<'_>>, Option<&Meter>) + 's;

/// Advances `last` to a number that is greater than both `last` and `floor`, and returns it.
#[inline]
pub(crate) fn unique_above(last: &mut u64, floor: u64) -> u64 {
    *last = (*last).max(floor).saturating_add(1);
    *last
}

/// Returns the stored collection under `key`, from the cache `last_collection` if possible, and
/// otherwise by a new lookup.
#[inline]
fn find_stored(
    (records, start): (&dyn Records, &TransactionContext),
    validation: (&mut Option<ReadSet>, &mut Option<u64>),
    last_collection: &mut Option<Arc<dyn Collection>>,
    key: &[u8],
) -> Option<Arc<dyn Collection>> {
    if let Some(found) = last_collection.as_ref().filter(|found| found.key() == key) {
        return Some(Arc::clone(found));
    }
    note_found(
        (records, start),
        validation,
        last_collection,
        key,
        records.collection(key, start.now),
    )
}

/// Notes that the stored collection `found` was read: marks it as used, for eviction; lets the
/// commit check that it is unchanged; and caches it in `last_collection`. Returns `found`, or
/// `None` if the table allows no collections.
#[inline(always)]
fn note_found(
    (records, start): (&dyn Records, &TransactionContext),
    (reads, version): (&mut Option<ReadSet>, &mut Option<u64>),
    last_collection: &mut Option<Arc<dyn Collection>>,
    key: &[u8],
    found: Option<Arc<dyn Collection>>,
) -> Option<Arc<dyn Collection>> {
    if start.rules.evict.goes_by_use() {
        found.iter().for_each(|found| records.note_use(&**found));
    }
    if let Some(reads) = reads {
        reads.note_collection(key, found.as_deref());
        version.take_if(|first| Some(*first) != records.version());
    }
    let found = found.filter(|_| start.rules.has_collections);
    // A read-only transaction never uses `last_collection`, so it skips the cost of cloning the
    // `Arc`.
    if start.memory_limit.is_some() {
        last_collection.clone_from(&found);
    }
    found
}

/// Returns the records in which a [clean-up](Transaction::protect) must lose against a concurrent
/// write. Returns `None` if the transaction is not a clean-up.
///
/// A clean-up removes or changes the records of a node that went down. Suppose that node A
/// considers B down, and sets B's key `status` to `offline`. But B has returned, and has just
/// written `online`, which A has not received yet. An ordinary put by A would have the newer
/// timestamp, and would win against B's write.
///
/// So the commit writes its puts to the returned records as TTL updates that carry the new value. A
/// TTL update keeps the timestamp of the value that it replaces, so B's `online` wins. Only strings
/// and existing elements of collections other than streams can be written in this way.
#[inline]
pub(crate) fn low_ranked_records<'w>(
    staged: &'w Staged,
    records: &dyn Records,
    now: Millis,
) -> Option<BTreeSet<&'w [u8]>> {
    staged.is_protected.as_ref()?;
    let yields = |record: &&[u8]| match Subject::of(record) {
        Subject { aspect: Aspect::String, .. } => true,
        // A TTL update keeps the old value's timestamp, so there must be a stored value. The
        // transaction must also not have raised the `floor` of the collection's TTL record. That is
        // a time before which all elements are hidden, and the old timestamp could lie before the
        // new one.
        Subject { key, aspect: Aspect::Element(of, name) } if of != CollectionType::Stream => {
            let found = records.collection(key, now).filter(|found| found.of() == Some(of));
            let ttl_record = staged.changes.last(&Subkey::ttl(key).to_bytes());
            let ttl_record = ttl_record.and_then(|written| TtlRecord::parse(&written.value));
            let floor = |ttl_record: Option<TtlRecord>| ttl_record.unwrap_or_default().floor;
            found.is_some_and(|found| {
                found.base(name).is_some() && floor(ttl_record) <= floor(found.ttl_record())
            })
        }
        _ => false,
    };
    Some(staged.changes.records().filter(yields).collect())
}

/// One keyspace event of a transaction, such as `lpush` on the key `jobs`.
///
/// Keyspace notifications name the command, but the written records do not tell which command made
/// them. So a transaction can add announcements, which are replicated as the value of the special
/// record [`Announcement::RECORD`]. That record is put before the other writes and deleted after
/// them, in one batch. So no table keeps it, and a watcher on any node can tell which changes the
/// announcements describe.
///
/// A node that gets the writes by a sync gets no announcements.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Announcement<'a> {
    /// The event's class: its letter in Redis's `notify-keyspace-events`.
    pub class: u8,
    /// The name of the event.
    pub name: &'a str,
    /// The key that it concerns.
    #[serde(with = "crate::encoding::bytes")]
    pub key: &'a [u8],
}

impl<'a> Announcement<'a> {
    /// The key of the record that carries announcements. Long announcements are put in several
    /// pieces, which the watcher concatenates until the record is deleted.
    pub const RECORD: &'static [u8] =
        &[RESERVED_PREFIX[0], RESERVED_PREFIX[1], RESERVED_PREFIX[2], 8];

    /// Encodes the event `hexpired` for the hash `key`, followed by `del` if the hash `is_emptied`.
    /// An expiry is no write, so each node makes these events for its own watchers.
    pub fn of_expired_fields(key: &[u8], is_emptied: bool) -> Vec<u8> {
        let mut all = Vec::new();
        Announcement { class: b'h', name: "hexpired", key }.append_to(&mut all);
        if is_emptied {
            Announcement { class: b'g', name: "del", key }.append_to(&mut all);
        }
        all
    }

    fn append_to(&self, all: &mut Vec<u8>) {
        postcard::to_extend(self, all).expect("a vector takes any size");
    }

    /// Decodes announcements, up to the first that is malformed.
    pub fn all_in(mut bytes: &'a [u8]) -> impl Iterator<Item = Announcement<'a>> {
        std::iter::from_fn(move || {
            let first;
            (first, bytes) = postcard::take_from_bytes(bytes).ok()?;
            Some(first)
        })
    }
}

/// Splits encoded announcements into the values for [`Announcement::RECORD`]. Returns at least one
/// value, which may be empty.
pub(crate) fn announcement_pieces(announced: &[u8]) -> impl Iterator<Item = &[u8]> + Clone {
    announced.chunks(ANNOUNCEMENT_PIECE_BYTES).chain(announced.is_empty().then_some(announced))
}

/// Wraps `changes` in the writes that carry their keyspace events: the puts of
/// [`Announcement::RECORD`] come first, and the delete of that record comes last.
pub(crate) fn with_announcements<'c>(
    announced: &'c [u8],
    changes: impl Iterator<Item = (&'c [u8], Change<'c>)> + Clone,
) -> impl Iterator<Item = (&'c [u8], Change<'c>)> + Clone {
    let put = |value| (Announcement::RECORD, Change::Put { value, expires: None, owner: None });
    announcement_pieces(announced)
        .map(put)
        .chain(changes)
        .chain([(Announcement::RECORD, Change::Delete)])
}
