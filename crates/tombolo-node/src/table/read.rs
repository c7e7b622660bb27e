//! Reads of a table. They use this node's copy, and usually take no lock.
//!
//! The store lets readers find one record while a writer changes others, so [`RawTable::get`] and
//! [`RawTable::read`] wait only while their own key is edited in place. Redis commands and writes
//! to collections do that, but the writes of plain strings from Rust never do.
//!
//! A read of several records must also see one consistent state. For example, if a transaction
//! moves a value from key `a` to key `b`, no reader may find the value under both keys.
//! [`RawTable::read_transaction`] therefore runs optimistically, checks afterwards that no writer
//! interfered, and takes the table's lock only after several failed attempts.
//!
//! This node's copy may lag behind the leader's. In a strict table, [`RawTable::barrier`] waits
//! until the copy has all acknowledged writes, which makes the next read linearizable.
//!
//! The file also has the reads in key order, the reads of bags, and the conversion of keys and
//! values to and from text for people.
//!
//! # Terms
//!
//! - A *string* is a plain value under a key, as opposed to a collection.
//! - A *counter* is a string that `INCR` has changed. It is stored as one record, or *shard*, for
//!   the increments of each node, and readers see the sum.
//! - A *bag* is a table in which each key has several values, called *objects*.
//! - A *typed* table contains serialized Rust values, which tools show as JSON.

use super::long_transaction::supervised_meter;
use super::write::{RecordsVersion, TransactionBatch};
use super::{OPTIMISTIC_RUNS, RawTable};
use crate::acknowledgement::Receipt;
use crate::clock::{ClockOffset, now, now_and_nanos};
use crate::encoding::json;
use crate::error::{ReadError, WriteError};
use serde_json::value::{RawValue, to_raw_value};
use std::borrow::Cow;
use std::fmt;
use std::ops::{Bound, ControlFlow, Deref};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tombolo_core::{Encoding, EntryRef, Kind};
use tombolo_data::encoding::composite;
use tombolo_data::{
    Aspect, AtomicOp, Edit, StringValue, Subject, Transaction, TransactionContext, stored,
};
use tombolo_store::{OwnedRecord, RecordFilter};
use tracing::Instrument;

/// Number of attempts after which [`RawTable::read_long`] fails.
const LONG_READ_ATTEMPTS: usize = 2;

/// A scan returns only strings, and skips the elements of collections. One call of
/// [`RawTable::scan`] ends after it has skipped this many records, so that it never takes long.
const MAX_SKIPPED_PER_SCAN: usize = 4_096;

/// Maximum number of stored records that are examined to infer the type of a key or value given as
/// text.
const MAX_EXAMPLES: usize = 4_096;

/// Length of a key, in bytes, above which fewer than [`MAX_EXAMPLES`] records are examined.
const LONG_KEY_BYTES: usize = 1_024;

/// The value and expiry of a key, borrowed from the store while a closure reads them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RawRecord<'a> {
    /// The value.
    pub value: &'a [u8],
    /// The time at which the value expires, by the clock on which the nodes agree ([cluster
    /// time](crate::cluster_time)). `None` if the value does not expire.
    pub expires: Option<SystemTime>,
}

/// A value that can be kept after the read. It dereferences to its bytes, and clones share them.
#[derive(Clone)]
pub struct Value {
    bytes: ValueBytes,
    expires: Option<SystemTime>,
}

#[derive(Clone)]
enum ValueBytes {
    /// A reference-counted record in the memory of this node's table.
    Shared(OwnedRecord),
    /// A copy, for example from another node's table.
    Copied(Arc<[u8]>),
}

impl PartialEq for Value {
    fn eq(&self, other: &Value) -> bool {
        (&**self, self.expires) == (&**other, other.expires)
    }
}

impl Eq for Value {}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Value").field("bytes", &&**self).field("expires", &self.expires).finish()
    }
}

impl Value {
    pub(crate) fn new(bytes: Arc<[u8]>, expires: Option<SystemTime>) -> Value {
        Value { bytes: ValueBytes::Copied(bytes), expires }
    }

    /// Returns the expiry. `None` if the value does not expire.
    pub fn expires(&self) -> Option<SystemTime> {
        self.expires
    }
}

impl Deref for Value {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.bytes {
            ValueBytes::Shared(record) => record.entry().value.unwrap_or_default(),
            ValueBytes::Copied(bytes) => bytes,
        }
    }
}

/// Reads of strings, which are plain values as opposed to collections. Readers see a counter as a
/// string too, although it is stored as one record (*shard*) for the increments of each node.
impl RawTable {
    /// Calls `read` with the record of `key`, or with `None` if the key has no string. It takes no
    /// lock and makes no copy. `read` should be short and must not wait, because the table cannot
    /// free memory meanwhile.
    pub fn read<R>(&self, key: &[u8], read: impl FnOnce(Option<RawRecord<'_>>) -> R) -> R {
        self.read_entry(key, |entry| {
            read(entry.and_then(|entry| record_of(&entry, self.clock_offset())))
        })
    }

    /// Returns the value of `key`. Its bytes are shared with the table, not copied, and stay as
    /// they are when the key changes. It takes no lock.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo_node::{TableConfig, Node};
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let pages = node.raw_table_with("pages", TableConfig::default()).await?;
    /// pages.insert(b"/", b"<h1>", None)?;
    /// let page = pages.get(b"/").ok_or("it was put above")?;
    /// pages.remove(b"/")?;
    /// assert_eq!(*page, *b"<h1>");
    /// # Ok(())
    /// # }
    /// ```
    pub fn get(&self, key: &[u8]) -> Option<Value> {
        let record = self.get_record(key)?;
        let EntryRef { value, expires, .. } = record.entry();
        value?;
        let expires = expires.map(|at| self.clock_offset().shown(at));
        Some(Value { bytes: ValueBytes::Shared(record), expires })
    }

    /// Returns the receipt of the write whose value readers see under `key`, or `None` if the key
    /// has no string.
    ///
    /// The receipt can serve as a version number. It changes with every write, even one that writes
    /// the same value or only the expiry, and it is equal on all nodes whose readers get the value
    /// of that write.
    pub fn last_write(&self, key: &[u8]) -> Option<Receipt> {
        let dot = self.read_entry(key, |entry| Some(entry?.dot))?;
        Some(Receipt { origin: dot.origin, seq: dot.seq })
    }

    /// Prefetches the records of several keys into the processor's caches. Call it before you read
    /// or write these keys: the processor then waits for memory once instead of once for each key.
    /// Some dozens of keys at a time are best.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo_node::{TableConfig, Node};
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let pages = node.raw_table_with("pages", TableConfig::default()).await?;
    /// let keys: [&[u8]; 3] = [b"/", b"/a", b"/b"];
    /// pages.prefetch(keys);
    /// keys.iter().for_each(|key| pages.read(key, |found| assert!(found.is_none())));
    /// # Ok(())
    /// # }
    /// ```
    pub fn prefetch<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) {
        self.records().prefetch_keys(keys);
    }

    /// Returns the number of records like [`RawTable::len`], but leaves out three kinds that
    /// readers do not see. It may have to scan the table. The three kinds are:
    ///
    /// - records that are hidden, because the node that owns them is down or their client lease has
    ///   ended;
    /// - keys with concurrent values that the application's conflict function merges into a delete;
    /// - the internal records of client leases.
    pub fn shown_len(&self) -> usize {
        let records: &dyn tombolo_data::Records = self.records();
        let may_have_deleted = self.rules().function_may_delete && records.has_siblings();
        if records.owners().is_none() && !may_have_deleted {
            return self.len();
        }
        if let Some(bag) = records.bag(&mut |_| true) {
            return bag.count_all();
        }
        // Subtract the store's count of hidden keys from its count of all keys, under the lock so
        // that the two counts match. The store does not count the keys that a conflict function
        // merges into a delete. If there may be such keys, scan the table instead.
        let counted = self.with_core(|_| {
            let hidden = records.hidden_keys().filter(|_| !may_have_deleted)?;
            Some(records.keys().saturating_sub(hidden))
        });
        counted.unwrap_or_else(|| {
            let mut count = 0;
            self.for_each(|_, _| count += 1);
            count
        })
    }

    /// Calls `visit` with every string record, in no particular order. A record that exists during
    /// the entire call is visited exactly once. Elements of collections are left out: read them
    /// with [`RawTable::read_transaction`].
    pub fn for_each(&self, mut visit: impl FnMut(&[u8], RawRecord<'_>)) {
        self.records().for_each(self.now(), |key, entry| {
            visit_if_string(self, key, entry, &mut visit);
        });
    }

    /// Does one step of a scan, like `SCAN`. Start with the cursor 0, and pass the returned cursor
    /// to the next call. The scan is complete when 0 is returned.
    ///
    /// A step calls `visit` with `at_least` records or a few more. Where most keys are tombstones
    /// it visits fewer, or even none, so that it never takes long. A record that exists during the
    /// entire scan is visited exactly once. Elements of collections are left out: read them with
    /// [`RawTable::read_transaction`].
    pub fn scan(
        &self,
        cursor: u64,
        at_least: usize,
        mut visit: impl FnMut(&[u8], RawRecord<'_>),
    ) -> u64 {
        let mut shown = 0;
        let mut skipped = 0;
        // A counter is stored like a collection, with one record for each node's increments, but
        // readers see it as a string. So scan the records of counters, and skip those of other
        // collections. If the table cannot have collections, skip nothing: a key that looks like an
        // element is then an ordinary key.
        let parts =
            if self.takes_collections() { RecordFilter::Counters } else { RecordFilter::All };
        self.records().scan_while(cursor, parts, self.now(), |key, entry| {
            match visit_if_string(self, key, entry, &mut visit) {
                true => shown += 1,
                false => skipped += 1,
            }
            let is_enough = shown >= at_least || skipped >= MAX_SKIPPED_PER_SCAN;
            if is_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
    }

    /// Calls `read` with the string that readers see under `key`.
    #[inline]
    pub(super) fn read_entry<R>(
        &self,
        key: &[u8],
        read: impl FnOnce(Option<EntryRef<'_>>) -> R,
    ) -> R {
        if self.state.records.collections().is_empty() {
            return self.state.records.read_plain(key, || self.now(), read);
        }
        read(self.get_record(key).as_ref().map(OwnedRecord::entry))
    }

    /// Returns the record that readers see under `key`. A plain string is not copied. For a
    /// counter, the value is the sum of the increments that each node has stored separately.
    #[inline(never)]
    pub fn get_record(&self, key: &[u8]) -> Option<OwnedRecord> {
        if !self.state.records.collections().has(key) {
            return self.state.records.get(key, || self.now());
        }
        let to_record = |text: Option<StringValue<'_>>| Some(OwnedRecord::new(key, text?.into()));
        self.read_transaction(|transaction| transaction.string(key, to_record)).ok().flatten()
    }

    /// Passes a scanned record to `visit` as readers see it. A counter is stored as several
    /// records, one for each node's increments, and is passed as one record with the total. See
    /// [`stored::visit_merging_counters`].
    pub(crate) fn visit_merging_counters(
        &self,
        record: &[u8],
        entry: EntryRef<'_>,
        visit: impl FnOnce(&[u8], EntryRef<'_>),
    ) {
        // A bag has no counters, even if one of its stored keys happens to look like a counter's
        // record.
        if self.kind() == Kind::Bag || self.state.records.collections().is_empty() {
            return visit(record, entry);
        }
        stored::visit_merging_counters(&self.state.records, record, entry, self.now(), visit);
    }
}

impl TransactionBatch<'_> {
    /// Runs a read-only transaction like [`RawTable::read_transaction`], as the next transaction of
    /// the batch. It sees the batch's earlier writes, and takes the lock only if other writers keep
    /// interfering.
    #[inline]
    pub fn read<R>(&mut self, mut read: impl FnMut(&mut Transaction<'_>) -> R) -> R {
        let table = self.table();
        let records = table.records();
        let before = RecordsVersion::of(table);
        let mut transaction = Transaction::new(records, self.next_read_context(before));
        let result = read(&mut transaction);
        // Validate the read as a seqlock does: the store's two change counters must be the same as
        // before. One counts the writes of a single record, and the other the commits that change
        // several records. A write of one record is atomic, so a read of one record can ignore the
        // first counter. Every read must check the second.
        let is_undisturbed = transaction.is_single_read()
            || before.changes.is_some() && records.change_count() == before.changes;
        if is_undisturbed && before.batches.is_some() && records.batch_count() == before.batches {
            return result;
        }
        self.unlock();
        table.retry_read(&mut read)
    }
}

/// Read-only transactions.
impl RawTable {
    /// Calls `read` with a read-only transaction that sees this node's replica as of one moment.
    ///
    /// It normally takes no lock. If a writer interferes, `read` is called again, and after several
    /// failures it is called under the table's lock. So `read` must have no side effects.
    #[inline]
    pub fn read_transaction<R>(&self, read: impl FnMut(&mut Transaction<'_>) -> R) -> R {
        self.transactions().read(read)
    }

    /// Repeats a read with which writers have interfered: a few times without the lock, and then
    /// under the lock.
    #[cold]
    fn retry_read<R>(&self, mut read: &mut dyn FnMut(&mut Transaction<'_>) -> R) -> R {
        if let Some(result) = (0..OPTIMISTIC_RUNS).find_map(|_| self.try_read_unlocked(&mut read)) {
            return result;
        }
        self.peek_core(|_| {
            read(&mut Transaction::new(
                &self.state.records,
                self.read_context().with_function_calls(false),
            ))
        })
    }

    /// Runs a read-only transaction like [`RawTable::read_transaction`], but linearizably if the
    /// table is strict. It first waits in [`RawTable::barrier`] until this node has all
    /// acknowledged writes. Other tables are read at once.
    ///
    /// # Errors
    ///
    /// [`WriteError::NoMajority`] if this node has had no leader for `timeout`.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn read_latest<R>(
        &self,
        timeout: Duration,
        mut read: impl FnMut(&mut Transaction<'_>) -> R,
    ) -> Result<R, WriteError> {
        loop {
            let reloads = self.reloads();
            self.barrier(timeout).await?;
            let seen = self.read_transaction(&mut read);
            if self.reloads() == reloads {
                return Ok(seen);
            }
        }
    }

    /// Runs a read-only transaction like [`RawTable::read_transaction`], for a `read` that may take
    /// long. Call it on a thread that may block.
    ///
    /// `read` never runs under the lock. Its memory counts towards the [memory budget of
    /// clients](crate::Account), and the transaction is told to stop, through its `Meter`, if that
    /// budget is used up.
    ///
    /// Returns `None` if writers keep changing the keys that it reads. Use [`RawTable::call`] then,
    /// which the leader orders with those writers.
    pub fn read_long<R>(&self, mut read: impl FnMut(&mut Transaction<'_>) -> R) -> Option<R> {
        let mut supervised = |transaction: &mut Transaction<'_>| {
            transaction.set_meter(supervised_meter(self.memory(), None));
            read(transaction)
        };
        (0..LONG_READ_ATTEMPTS).find_map(|_| self.try_read_unlocked(&mut supervised))
    }

    /// Calls `read` once, without the lock. Returns `None` if it may have seen an inconsistent
    /// state.
    fn try_read_unlocked<R>(&self, read: &mut impl FnMut(&mut Transaction<'_>) -> R) -> Option<R> {
        let time = self.state.clock.log_time();
        let mut transaction = Transaction::optimistic(&self.state.records, self.read_context());
        // A strict table expires keys by the time of its last Raft log entry. If that time differs
        // now, the table has applied an entry while the transaction was being created. The
        // transaction could then check the new records for expiry against the old time, so give up
        // this attempt.
        if self.state.clock.log_time() != time {
            return None;
        }
        let result = read(&mut transaction);
        if transaction.saw_one_moment() {
            return Some(result);
        }
        let reads = transaction.finish();
        self.peek_core(|_| reads.is_valid(&self.state.records)).then_some(result)
    }

    /// Returns the rules, time and random seed for a read that starts now.
    #[inline]
    fn read_context(&self) -> TransactionContext {
        let (now, nanos) = now_and_nanos();
        let now = self.state.clock.log_time().unwrap_or(now);
        // The seed serves commands such as `SRANDMEMBER`, for which the clock is random enough.
        TransactionContext::read_only(self.rules(), now, nanos)
    }
}

/// Linearizable reads of strict tables.
impl RawTable {
    /// Makes the next read of a strict table linearizable, like ReadIndex in Raft. Returns at once
    /// for other tables.
    ///
    /// It waits until this node's replica has every write that was acknowledged on any node before
    /// the call, and the leader's current time, by which keys expire. That costs a round trip to
    /// the leader, and one from the leader to a majority.
    ///
    /// # Errors
    ///
    /// [`WriteError::NoMajority`] if this node has had no leader for `timeout`.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn barrier(&self, timeout: Duration) -> Result<(), WriteError> {
        if let Some(raft) = self.raft_backend() {
            self.check_writable()?;
            let request = raft.request(self, None, timeout);
            Box::pin(request.instrument(tracing::debug_span!("latest", table = self.name())))
                .await?;
        }
        Ok(())
    }

    /// Returns the reason why this node's replica may be outdated and should not be served, or
    /// `None` if there is no such *outage*.
    ///
    /// A node that has stopped returns [`WriteError::Stopped`]. A strict table returns
    /// [`WriteError::NoMajority`] after some seconds in which this node had no leader, could not
    /// keep up with the leader, or had a disk that hangs.
    pub fn outage(&self) -> Option<WriteError> {
        if self.engine().lifecycle().has_ended() {
            return Some(WriteError::Stopped);
        }
        self.raft_backend()?.outage().map(WriteError::NoMajority)
    }

    /// Waits until this node's replica may be outdated and should not be served, and returns the
    /// reason. See [`RawTable::outage`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn next_outage(&self) -> WriteError {
        let without_leader = async {
            let Some(raft) = self.raft_backend() else { return std::future::pending().await };
            WriteError::NoMajority(raft.next_outage().await)
        };
        self.engine().lifecycle().unless_ended(without_leader).await.unwrap_or(WriteError::Stopped)
    }

    /// Returns how often this node has begun to replace its replica of a strict table, with a Raft
    /// snapshot or after a disk fault.
    ///
    /// A replica is incomplete during the replacement. So a read after a
    /// [barrier](RawTable::barrier) is linearizable only if this number has not changed since
    /// before the barrier.
    pub fn reloads(&self) -> u64 {
        self.state.clock.reloads()
    }
}

/// Reads in key order.
impl RawTable {
    /// Calls `visit` with the records from `from` to `to`, in the order of their keys' bytes, until
    /// `visit` returns `Break`. It takes no lock. A record that exists during the entire call is
    /// visited exactly once.
    ///
    /// # Errors
    ///
    /// [`ReadError`] unless the table keeps its keys sorted, as the kind `ordered_set` does.
    pub fn range(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: impl FnMut(&[u8], RawRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        self.check_ordered()?;
        self.in_order(from, to, false, visit);
        Ok(())
    }

    /// Does the same as [`RawTable::range`] in reverse order: the greatest key first.
    ///
    /// # Errors
    ///
    /// [`ReadError`] unless the table keeps its keys sorted, as the kind `ordered_set` does.
    pub fn range_back(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        visit: impl FnMut(&[u8], RawRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadError> {
        self.check_ordered()?;
        self.in_order(from, to, true, visit);
        Ok(())
    }

    /// Calls `read` with the record that has the lowest key.
    ///
    /// # Errors
    ///
    /// [`ReadError`] unless the table keeps its keys sorted, as the kind `ordered_set` does.
    pub fn first<R>(
        &self,
        read: impl FnOnce(&[u8], RawRecord<'_>) -> R,
    ) -> Result<Option<R>, ReadError> {
        self.first_in_range(Bound::Unbounded, Bound::Unbounded, false, read)
    }

    /// Calls `read` with the record that has the greatest key.
    ///
    /// # Errors
    ///
    /// [`ReadError`] unless the table keeps its keys sorted, as the kind `ordered_set` does.
    pub fn last<R>(
        &self,
        read: impl FnOnce(&[u8], RawRecord<'_>) -> R,
    ) -> Result<Option<R>, ReadError> {
        self.first_in_range(Bound::Unbounded, Bound::Unbounded, true, read)
    }

    /// Calls `read` with the record that has the lowest key above `key`. `key` itself need not
    /// exist.
    ///
    /// # Errors
    ///
    /// [`ReadError`] unless the table keeps its keys sorted, as the kind `ordered_set` does.
    pub fn next<R>(
        &self,
        key: &[u8],
        read: impl FnOnce(&[u8], RawRecord<'_>) -> R,
    ) -> Result<Option<R>, ReadError> {
        self.first_in_range(Bound::Excluded(key), Bound::Unbounded, false, read)
    }

    /// Calls `read` with the record that has the greatest key below `key`. `key` itself need not
    /// exist.
    ///
    /// # Errors
    ///
    /// [`ReadError`] unless the table keeps its keys sorted, as the kind `ordered_set` does.
    pub fn previous<R>(
        &self,
        key: &[u8],
        read: impl FnOnce(&[u8], RawRecord<'_>) -> R,
    ) -> Result<Option<R>, ReadError> {
        self.first_in_range(Bound::Unbounded, Bound::Excluded(key), true, read)
    }

    /// Calls `read` with the first record between `from` and `to`, or with the last if `back` is
    /// true.
    fn first_in_range<R>(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        back: bool,
        read: impl FnOnce(&[u8], RawRecord<'_>) -> R,
    ) -> Result<Option<R>, ReadError> {
        // The walk needs an `FnMut`, but `read` can be called only once.
        let mut read = Some(read);
        let mut found = None;
        let visit = |key: &[u8], record: RawRecord<'_>| {
            found = read.take().map(|read| read(key, record));
            ControlFlow::Break(())
        };
        if back {
            self.range_back(from, to, visit)?;
        } else {
            self.range(from, to, visit)?;
        }
        Ok(found)
    }

    fn check_ordered(&self) -> Result<(), ReadError> {
        let kind = self.kind();
        if kind == Kind::OrderedSet { Ok(()) } else { Err(ReadError::NotSorted(kind)) }
    }

    /// Calls `visit` with the stored records from `from` to `to` in the order of their keys, or in
    /// reverse if `back` is true.
    ///
    /// In a bag, each value of a key is a record, whose stored key begins with that key. So the
    /// values of one key are visited together. A table of kind `set` has no order, so nothing is
    /// visited.
    pub fn in_order(
        &self,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        back: bool,
        mut visit: impl FnMut(&[u8], RawRecord<'_>) -> ControlFlow<()>,
    ) {
        let Some(ordered) = self.records().ordered() else { return };
        let offset = self.clock_offset();
        let visit = |key: &[u8], entry: EntryRef<'_>| {
            record_of(&entry, offset).map_or(ControlFlow::Continue(()), |record| visit(key, record))
        };
        if back {
            ordered.range_back(from, to, self.now(), visit);
        } else {
            ordered.range(from, to, self.now(), visit);
        }
    }
}

/// The reads of bags: tables in which a key has any number of distinct values, called *objects*.
///
/// Each object is a record of its own (rule "Bags"). Its key in the store is a *composite key*: the
/// bag's key, followed by the object's identity. So if node A adds `red` to `colours` while node B
/// adds `blue`, they write different records, and there is no conflict. The store keeps composite
/// keys sorted, so that the objects of one key lie together.
///
/// Normally an object is its own identity. If the table's policy names a *secondary key*, the
/// identity is that field of the object, and the entire object is stored as the record's value.
impl RawTable {
    /// Calls `visit` with every value (*object*) that `key` has in a bag. The objects come in the
    /// order of their bytes, or of their [secondary key](RawTable::has_secondary_key) if the bag
    /// has one. It takes no lock. Does nothing if the table is not a bag.
    pub fn for_objects(&self, key: &[u8], mut visit: impl FnMut(&[u8])) {
        let has_secondary_key = self.has_secondary_key();
        self.walk_key(key, |composite, value| {
            if let Some((_, identity)) = composite::decode(composite) {
                visit(if has_secondary_key { value } else { identity });
            }
            ControlFlow::Continue(())
        });
    }

    /// Returns the size of an object's record in bytes, key and value together.
    #[inline]
    pub fn object_size(&self, key: &[u8], object: &[u8]) -> usize {
        let (composite, value) = self.record_of_object(key, object);
        composite.len() + value.len()
    }

    /// Returns the number of values (*objects*) that `key` has in a bag, without expired or hidden
    /// ones.
    #[inline]
    pub fn count_objects(&self, key: &[u8]) -> usize {
        let bag = tombolo_data::Records::bag(self.records(), &mut |_| true);
        bag.and_then(|bag| bag.objects(key, now())).map_or(0, |objects| objects.count())
    }

    /// Returns the expiry of `object`, one of the values that `key` has in a bag. `None` if the
    /// object is not there or does not expire.
    #[inline]
    pub fn object_expires(&self, key: &[u8], object: &[u8]) -> Option<SystemTime> {
        let (composite, value) = self.record_of_object(key, object);
        self.read(&composite, |record| record.filter(|record| record.value == value)?.expires)
    }

    /// Returns true if the table is a bag whose conflict policy names a *secondary key*: a field
    /// that identifies each object, such as a device id. A key then has at most one object for each
    /// value of that field. Otherwise objects are identified by all their bytes.
    #[inline]
    pub fn has_secondary_key(&self) -> bool {
        self.conflict_resolver().objects.0.is_some()
    }

    /// Returns all values (*objects*) that `key` has in a bag.
    pub fn objects(&self, key: &[u8]) -> Vec<Vec<u8>> {
        let mut objects = Vec::new();
        self.for_objects(key, |object| objects.push(object.to_vec()));
        objects
    }

    /// True if the key of a bag has the object.
    pub fn contains_object(&self, key: &[u8], object: &[u8]) -> bool {
        let (composite, value) = self.record_of_object(key, object);
        self.kind() == Kind::Bag
            && self.records().read(&composite, now, |entry| {
                entry.is_some_and(|entry| entry.value == Some(value))
            })
    }

    /// Splits a stored record of a bag, as [`scan`](RawTable::scan) shows it, into the
    /// application's key and one of that key's values (an *object*). Returns `None` if the table is
    /// not a bag.
    pub fn object_at<'r>(
        &self,
        stored_key: &'r [u8],
        record: RawRecord<'r>,
    ) -> Option<(Cow<'r, [u8]>, &'r [u8])> {
        if self.kind() != Kind::Bag {
            return None;
        }
        let (key, identity) = composite::decode(stored_key)?;
        Some((key, if self.has_secondary_key() { record.value } else { identity }))
    }

    /// Returns the stored key and value of the record for `object`, one of the values of `key` in a
    /// bag. The stored key is a *composite key*: `key`, followed by the object or by the field that
    /// identifies the object.
    pub fn record_of_object<'o>(&self, key: &[u8], object: &'o [u8]) -> (Vec<u8>, &'o [u8]) {
        self.conflict_resolver().objects.record_of(key, object)
    }

    /// In a bag, each value of `key` is a record of its own. Returns the stored keys of these
    /// records, in order.
    pub(crate) fn composites(&self, key: &[u8]) -> Vec<Vec<u8>> {
        let mut composites = Vec::new();
        self.walk_key(key, |composite, _| {
            composites.push(composite.to_vec());
            ControlFlow::Continue(())
        });
        composites
    }

    /// In a bag, each value of `key` is a record of its own. Calls `visit` with the stored key and
    /// value of each such record, until `visit` returns `Break`.
    fn walk_key(&self, key: &[u8], mut visit: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>) {
        if self.kind() != Kind::Bag {
            return;
        }
        let mut prefix = Vec::with_capacity(key.len() + 2);
        composite::prefix(&mut prefix, key);
        let upper = composite::upper(&prefix);
        let to = upper.as_ref().map(Vec::as_slice);
        self.in_order(Bound::Included(&prefix), to, false, |composite, record| {
            visit(composite, record.value)
        });
    }
}

/// Keys and values as text, and checks of their encoding.
impl RawTable {
    /// Returns true if the table contains serialized Rust values: see [`Encoding::Typed`].
    #[inline]
    pub fn is_typed(&self) -> bool {
        self.state.identity.encoding() == Encoding::Typed
    }

    /// Returns a key as text for people. In a typed table the text is JSON. In other tables it is
    /// the key itself, with invalid UTF-8 replaced.
    pub fn show_key(&self, key: &[u8]) -> String {
        let json = self.is_typed().then(|| json::show_key(self.kind(), key)).flatten();
        json.unwrap_or_else(|| String::from_utf8_lossy(key).into_owned())
    }

    /// Returns a value as text for people, like [`RawTable::show_key`]. A value of more than
    /// `limit` bytes is cut off after about that many.
    pub fn show_value(&self, value: &[u8], limit: usize) -> String {
        let limit = if value.len() > limit { limit } else { usize::MAX };
        let json = self.is_typed().then(|| json::show_value(value, limit)).flatten();
        json.unwrap_or_else(|| String::from_utf8_lossy(&value[..limit.min(value.len())]).into())
    }

    /// Converts text to a key, as the inverse of [`RawTable::show_key`].
    ///
    /// A typed table takes JSON, or a string without its quotes. JSON does not say which Rust type
    /// is meant, so the keys that the table already has serve as examples of the encoding.
    ///
    /// # Errors
    ///
    /// [`WriteError::Json`] if the key does not have the form of the table's other keys.
    pub fn parse_key(&self, text: &str) -> Result<Vec<u8>, WriteError> {
        if !self.is_typed() {
            return Ok(text.into());
        }
        let json = serde_json::from_str::<&RawValue>(text).ok();
        let bare = to_raw_value(text).ok();
        let limit = (MAX_EXAMPLES * LONG_KEY_BYTES / text.len().max(LONG_KEY_BYTES)).max(1);
        let write = |json| {
            let mut has_examples = false;
            let found = self.find_example(limit, |key, _| {
                has_examples = true;
                json::write_key(self.kind(), json, Some(key))
            });
            if has_examples { found } else { json::write_key(self.kind(), json, None) }
        };
        // `17` could be a number, or a string without its quotes. In an empty table no existing key
        // tells which, so text that is valid JSON is read only as JSON.
        let bare = bare.as_deref().filter(|_| json.is_none() || !self.is_empty());
        json.into_iter().chain(bare).find_map(write).ok_or_else(|| {
            WriteError::Json(format!(
                "table {:?} is typed, and has no key of this form: write the key as `tombolo \
                 scan` shows keys, or let the application write the first key of this form",
                self.name()
            ))
        })
    }

    /// Converts text to a value that can be written under `key`.
    ///
    /// A [typed](RawTable::is_typed) table takes JSON. JSON does not say which Rust type is meant,
    /// so the key's current value, or else the value of another key, serves as an example of the
    /// encoding.
    ///
    /// # Errors
    ///
    /// [`WriteError::Json`] if the table is typed, and the text is not JSON or is of the wrong
    /// kind, such as a number in a table of strings.
    pub fn parse_value(&self, key: &[u8], text: &str) -> Result<Vec<u8>, WriteError> {
        if !self.is_typed() {
            return Ok(text.into());
        }
        let refused = |why: &dyn std::fmt::Display| {
            WriteError::Json(format!(
                "table {:?} is typed, so values must be JSON, with strings in double quotes: {why}",
                self.name()
            ))
        };
        let json = serde_json::from_str(text).map_err(|error| refused(&error))?;
        if let Some(kind) = self.other_kind_than(text) {
            return Err(refused(&format_args!("its values are {kind}, and this value is not")));
        }
        let current = self.get(key).map(|value| value.to_vec());
        let example = current.or_else(|| self.find_example(1, |_, value| Some(value.to_vec())));
        let value = json::write_value(self.kind(), json, example.as_deref());
        value.ok_or_else(|| refused(&"this value is nested too deeply, or has an invalid string"))
    }

    /// Detects a value of the wrong type, such as a string in a table of numbers. If no value in a
    /// sample of the table has the JSON type of `json`, returns a description of the type that the
    /// table has, such as "numbers". Returns `None` if the type fits, or cannot be told.
    fn other_kind_than(&self, json: &str) -> Option<&'static str> {
        // One Rust type can have several JSON types: an enum may be a string or an object, and an
        // `Option` may be null. So group the JSON types coarsely, and ignore null.
        let kind_of = |json: &str| match json.trim_start().as_bytes().first()? {
            b'n' => None,
            b't' | b'f' => Some("true or false"),
            b'"' | b'{' | b'[' => Some("strings, lists or objects"),
            _ => Some("numbers"),
        };
        let wanted =
            kind_of(json).filter(|_| !matches!(json, r#""NaN""# | r#""inf""# | r#""-inf""#))?;
        let mut other = None;
        let same = self.find_example(MAX_EXAMPLES, |_, value| {
            other = kind_of(&json::show_value(value, 16)?).or(other);
            (other == Some(wanted)).then_some(())
        });
        other.filter(|_| same.is_none())
    }

    /// Calls `read` with the keys and values of about `limit` records, until it returns `Some`.
    fn find_example<T>(
        &self,
        limit: usize,
        mut read: impl FnMut(&[u8], &[u8]) -> Option<T>,
    ) -> Option<T> {
        let mut found = None;
        let mut seen = 0;
        let mut cursor = 0;
        loop {
            cursor = self.scan(cursor, 1, |stored, record| {
                let (key, value) =
                    self.object_at(stored, record).unwrap_or((Cow::from(stored), record.value));
                found = found.take().or_else(|| read(&key, value));
                seen += 1;
            });
            if found.is_some() || seen >= limit || cursor == 0 {
                return found;
            }
        }
    }

    /// Fails with [`WriteError::Typed`] if the table contains serialized Rust values (it is
    /// *typed*), and `key` or `value` is not a well-formed serialization.
    #[inline]
    pub(crate) fn check_encoding(&self, key: &[u8], value: &[u8]) -> Result<(), WriteError> {
        let is_valid = || {
            json::show_key(self.kind(), key).is_some()
                && json::show_value(value, usize::MAX).is_some()
        };
        if !self.is_typed() || is_valid() { Ok(()) } else { Err(WriteError::Typed) }
    }

    /// In a table of serialized Rust values (a *typed* table), fails unless the operation is sure
    /// to leave a well-formed value. An increment, for example, would store plain digits.
    pub(crate) fn check_operation(&self, op: &AtomicOp) -> Result<(), WriteError> {
        match &op.edit {
            Edit::Put { value, .. } => self.check_encoding(&op.key, value),
            Edit::Delete | Edit::Expire(_) => Ok(()),
            _ => self.must_not_be_typed(),
        }
    }

    /// Fails if the table contains serialized Rust values (it is *typed*). This is for calls that
    /// could write any bytes, which the application could not deserialize.
    #[inline]
    pub(crate) fn must_not_be_typed(&self) -> Result<(), WriteError> {
        if self.is_typed() { Err(WriteError::Typed) } else { Ok(()) }
    }
}

/// Converts a stored entry to the record that readers see, or `None` for a tombstone. `offset`
/// converts the stored expiry time to the time that users see. It is zero except in a strict table.
#[inline]
pub(crate) fn record_of<'a>(entry: &EntryRef<'a>, offset: ClockOffset) -> Option<RawRecord<'a>> {
    let expires = entry.expires.map(|at| offset.shown(at));
    entry.value.map(|value| RawRecord { value, expires })
}

/// Passes a scanned record to `visit` if readers see it as a string. Returns false if it was
/// skipped.
fn visit_if_string(
    table: &RawTable,
    stored: &[u8],
    entry: EntryRef<'_>,
    visit: &mut impl FnMut(&[u8], RawRecord<'_>),
) -> bool {
    let mut is_shown = false;
    table.visit_merging_counters(stored, entry, |key, entry| {
        // In a table without collections, a key that looks like an element is an ordinary key.
        is_shown = Subject::of(key).aspect == Aspect::String || !table.rules().has_collections;
        let shown = record_of(&entry, table.clock_offset()).filter(|_| is_shown);
        shown.into_iter().for_each(|record| visit(key, record));
    });
    is_shown
}
