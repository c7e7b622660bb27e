//! Reads of a table. They use this node's copy, and usually take no lock.
//!
//! The store lets readers find one record while a writer changes others, so [`RawTable::get`] and
//! [`RawTable::read`] wait only while their own key is edited in place. Redis commands and writes
//! to collections do that, but the writes of plain strings from Rust never do.
//!
//! A read of several records must also see one consistent state: if a transaction moves a value
//! from key `a` to key `b`, no reader may find it under both.
//! [`RawTable::read_transaction`] therefore runs optimistically, checks afterwards that no writer interfered,
//! and takes the table's lock only after several failed attempts.
//!
//! This node's copy may lag behind the leader's. In a strict table, [`RawTable::barrier`] waits
//! until the copy has all acknowledged writes, which makes the next read linearizable.

use super::long_transaction::supervised_meter;
use super::write::{RecordsVersion, TransactionBatch};
use super::{OPTIMISTIC_RUNS, RawTable};
use crate::clock::{ClockOffset, now_and_nanos};
use crate::encoding::json;
use crate::error::{ReadError, WriteError};
use crate::receipt::Receipt;
use serde_json::value::{RawValue, to_raw_value};
use std::borrow::Cow;
use std::fmt;
use std::ops::{Bound, ControlFlow, Deref};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tombolo_core::{Encoding, EntryRef, Kind};
use tombolo_data::{
    Aspect, AtomicOp, Edit, StringValue, Subject, Transaction, TransactionContext, stored,
};
use tombolo_store::{OwnedRecord, RecordFilter};
use tracing::Instrument;

/// Number of runs of a long read.
const LONG_READ_ATTEMPTS: usize = 2;

/// Maximum number of collection members that one call of a scan skips.
const MAX_SKIPPED_PER_SCAN: usize = 4_096;

/// Maximum number of records that are tried as examples for a key.
const MAX_EXAMPLES: usize = 4_096;

/// Length of a key from which fewer examples are tried, in bytes.
const LONG_KEY_BYTES: usize = 1_024;

/// Value and expiry of a key, borrowed while the closure that reads them runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RawRecord<'a> {
    /// The value.
    pub value: &'a [u8],
    /// Expiry in [cluster time](crate::cluster_time). `None` if the value does not expire.
    pub expires: Option<SystemTime>,
}

/// A value that outlives the read. It dereferences to its bytes, which its clones share.
#[derive(Clone)]
pub struct Value {
    bytes: ValueBytes,
    expires: Option<SystemTime>,
}

#[derive(Clone)]
enum ValueBytes {
    /// Bytes in the memory of this node's table.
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

/// Reads of strings. A counter with increments is a string too (`docs/reference/data-types.md`).
impl RawTable {
    /// Calls `read` with the record of `key`, without a lock or a copy. `read` should be short and
    /// must not wait, because the table frees no memory meanwhile.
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

    /// Returns the receipt of the write that readers see under `key`. It changes with every write,
    /// also of the same value or of the expiry, and is equal on nodes that show the same write.
    /// `None` if the key holds no string.
    pub fn last_write(&self, key: &[u8]) -> Option<Receipt> {
        let dot = self.read_entry(key, |entry| Some(entry?.dot))?;
        Some(Receipt { origin: dot.origin, seq: dot.seq })
    }

    /// Prefetches the records of several keys into the processor's caches. Call it before you read
    /// or write these keys: the program then waits for memory once instead of once for each key.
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

    /// Does [`RawTable::len`], but leaves out hidden records, keys that the conflict function has
    /// deleted, and the grants and terms of leases.
    pub fn shown_len(&self) -> usize {
        let records: &dyn tombolo_data::Records = self.records();
        let may_have_deleted = self.rules().function_may_delete && records.has_siblings();
        if records.owners().is_none() && !may_have_deleted {
            return self.len();
        }
        if let Some(bag) = records.bag(&mut |_| true) {
            return bag.count_all();
        }
        // Only a read finds the keys that a function deletes. The lock keeps the counters in step.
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

    /// Calls `visit` with every record, in no order. A record that exists during the whole call is
    /// shown exactly once. Members of collections are left out: see [`RawTable::read_transaction`].
    pub fn for_each(&self, mut visit: impl FnMut(&[u8], RawRecord<'_>)) {
        self.records().for_each(self.now(), |key, entry| {
            visit_if_string(self, key, entry, &mut visit);
        });
    }

    /// Continues a scan at `cursor`, or starts one at 0. It calls `visit` with `at_least` records or
    /// a few more, and returns the next cursor, which is 0 at the end. Where most keys are
    /// tombstones it shows fewer records, even none, so that a call never takes long. A record that
    /// exists during the whole scan is shown exactly once. Members of collections are left out: see
    /// [`RawTable::read_transaction`].
    pub fn scan(
        &self,
        cursor: u64,
        at_least: usize,
        mut visit: impl FnMut(&[u8], RawRecord<'_>),
    ) -> u64 {
        let mut shown = 0;
        let mut skipped = 0;
        // The keys of members have no special meaning in tables without collections.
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

    /// Returns the record that readers see under `key`, without copying its value.
    #[inline(never)]
    pub fn get_record(&self, key: &[u8]) -> Option<OwnedRecord> {
        if !self.state.records.collections().has(key) {
            return self.state.records.get(key, || self.now());
        }
        let to_record = |text: Option<StringValue<'_>>| Some(OwnedRecord::new(key, text?.into()));
        self.read_transaction(|transaction| transaction.string(key, to_record)).ok().flatten()
    }

    /// Passes a scanned record to `visit` as [`stored::fold`] does.
    pub(crate) fn visit_merging_counters(
        &self,
        record: &[u8],
        entry: EntryRef<'_>,
        visit: impl FnOnce(&[u8], EntryRef<'_>),
    ) {
        // The objects of a bag are never counters, whatever their keys look like.
        if self.kind() == Kind::Bag || self.state.records.collections().is_empty() {
            return visit(record, entry);
        }
        stored::visit_merging_counters(&self.state.records, record, entry, self.now(), visit);
    }
}

impl TransactionBatch<'_> {
    /// Does the same as [`RawTable::read_transaction`], as the next transaction of the batch. It sees the
    /// earlier writes of the batch, and does not take the lock unless other writers disturb it.
    #[inline]
    pub fn read<R>(&mut self, mut read: impl FnMut(&mut Transaction<'_>) -> R) -> R {
        let table = self.table();
        let records = table.records();
        let before = RecordsVersion::of(table);
        let mut transaction = Transaction::new(records, self.next_read_context(before));
        let result = read(&mut transaction);
        // A single write changes one record in one step, so it cannot disturb the read of one key.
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
    /// Calls `read` with a transaction that may only read, and sees this node's copy as it is at
    /// one moment. It takes no lock. If writers come in between, `read` is called again, at last
    /// under the table's lock; so it must have no other effects.
    #[inline]
    pub fn read_transaction<R>(&self, read: impl FnMut(&mut Transaction<'_>) -> R) -> R {
        self.transactions().read(read)
    }

    /// Repeats a read that writers have disturbed, at last under the table's lock.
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

    /// Does the same as [`RawTable::read_transaction`], and passes the [barrier](RawTable::barrier) of a strict
    /// table first. So the read is linearizable there. Other tables are read at once.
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

    /// Does the same as [`RawTable::read_transaction`], for a `read` that may take long. Call it on a thread
    /// that may block. It never holds up writers, and its memory counts for the
    /// [budget of clients](crate::Account): the transaction's meter halts if that is used up.
    ///
    /// Returns `None` if writers keep changing what it reads.
    /// A [call](RawTable::call) to the leader is not disturbed so.
    pub fn read_long<R>(&self, mut read: impl FnMut(&mut Transaction<'_>) -> R) -> Option<R> {
        let mut supervised = |transaction: &mut Transaction<'_>| {
            transaction.set_meter(supervised_meter(self.memory(), None));
            read(transaction)
        };
        (0..LONG_READ_ATTEMPTS).find_map(|_| self.try_read_unlocked(&mut supervised))
    }

    /// Calls `read` once, without the lock. `None` if it has not seen one state of the table.
    fn try_read_unlocked<R>(&self, read: &mut impl FnMut(&mut Transaction<'_>) -> R) -> Option<R> {
        let time = self.state.clock.log_time();
        let mut transaction = Transaction::optimistic(&self.state.records, self.read_context());
        // The records of an entry must not be read at the time of the one before.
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

    /// Returns the conditions of a transaction that reads the table now.
    #[inline]
    fn read_context(&self) -> TransactionContext {
        let (now, nanos) = now_and_nanos();
        let now = self.state.clock.log_time().unwrap_or(now);
        // Picking a random member needs no better seed, and most reads need none.
        TransactionContext::read_only(self.rules(), now, nanos)
    }
}

/// Linearizable reads of strict tables.
impl RawTable {
    /// Waits until this node's copy of a strict table has every write that was acknowledged before
    /// the call, on any node, and the leader's time. A read that follows is linearizable. Costs a
    /// round trip to the leader, and one from there to a majority. Returns at once for other
    /// tables.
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

    /// Returns the reason why this node does not serve the table, and its copy may be outdated.
    /// That is [`WriteError::Stopped`] for a node that has ended. A strict table also has an outage
    /// after some seconds without a leader, without keeping up with it, or with a disk that hangs.
    pub fn outage(&self) -> Option<WriteError> {
        if self.engine().life().has_ended() {
            return Some(WriteError::Stopped);
        }
        self.raft_backend()?.outage().map(WriteError::NoMajority)
    }

    /// Waits for an [outage](RawTable::outage), and returns it.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn next_outage(&self) -> WriteError {
        let without_leader = async {
            let Some(raft) = self.raft_backend() else { return std::future::pending().await };
            WriteError::NoMajority(raft.next_outage().await)
        };
        self.engine().life().unless_ended(without_leader).await.unwrap_or(WriteError::Stopped)
    }

    /// Returns the number of times that this node has begun to replace its copy of a strict table,
    /// by a snapshot or after a fault of its disk. A barrier covers no read after the next time.
    pub fn reloads(&self) -> u64 {
        self.state.clock.reloads()
    }
}

// MERGED: Records as readers see them.

// MERGED: Reading tables in the order of their keys.

impl RawTable {
    /// Calls `visit` with the records from `from` to `to`, in the order of their keys' bytes, until
    /// `visit` returns `Break`. It takes no lock. A record that exists during the whole call is shown
    /// exactly once.
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the table is not ordered.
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

    /// As [`RawTable::range`], in the reverse order: the greatest key first.
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the table is not ordered.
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
    /// [`ReadError`] if the table is not ordered.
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
    /// [`ReadError`] if the table is not ordered.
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
    /// [`ReadError`] if the table is not ordered.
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
    /// [`ReadError`] if the table is not ordered.
    pub fn previous<R>(
        &self,
        key: &[u8],
        read: impl FnOnce(&[u8], RawRecord<'_>) -> R,
    ) -> Result<Option<R>, ReadError> {
        self.first_in_range(Bound::Unbounded, Bound::Excluded(key), true, read)
    }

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

    /// Calls `visit` with the records from `from` to `to` in the order of their keys, or in reverse
    /// with `back`. In a bag these are composite keys, which keep the objects of a key together. A
    /// table of kind `set` has no order, and shows nothing.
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

// MERGED: Keys and values as text for people: JSON in a typed table, and the bytes themselves in
// others.

impl RawTable {
    /// Returns true if the table holds Rust values: see [`Encoding::Typed`].
    #[inline]
    pub fn is_typed(&self) -> bool {
        self.state.identity.encoding() == Encoding::Typed
    }

    /// Returns a key as text. In a typed table that is JSON. In others, bytes that are not UTF-8
    /// are replaced.
    pub fn show_key(&self, key: &[u8]) -> String {
        let json = self.is_typed().then(|| json::show_key(self.kind(), key)).flatten();
        json.unwrap_or_else(|| String::from_utf8_lossy(key).into_owned())
    }

    /// Returns a value or an object as text, as [`RawTable::show_key`] does. If it has more than
    /// `limit` bytes, the text ends after about that many.
    pub fn show_value(&self, value: &[u8], limit: usize) -> String {
        let limit = if value.len() > limit { limit } else { usize::MAX };
        let json = self.is_typed().then(|| json::show_value(value, limit)).flatten();
        json.unwrap_or_else(|| String::from_utf8_lossy(&value[..limit.min(value.len())]).into())
    }

    /// Returns the key that a text means. A typed table takes JSON, or a string without its quotes.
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
        // In an empty table `17` may mean a number, so it must not become a string.
        let bare = bare.as_deref().filter(|_| json.is_none() || !self.is_empty());
        json.into_iter().chain(bare).find_map(write).ok_or_else(|| {
            WriteError::Json(format!(
                "table {:?} is typed, and has no key of this form: write the key as `tombolo \
                 scan` shows keys, or let the application write the first key of this form",
                self.name()
            ))
        })
    }

    /// Returns the value or object that a text means under `key`. A typed table takes JSON.
    ///
    /// # Errors
    ///
    /// [`WriteError::Json`] if the table is typed, and the text is not JSON, or is a number, say,
    /// among values that are strings.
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

    /// Returns the kind of the table's values, if none of its examples is of the kind of `json`.
    fn other_kind_than(&self, json: &str) -> Option<&'static str> {
        // An enum may be a string or an object, and an `Option` may be null.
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

    /// Calls `read` with the keys and values of about `limit` records, until it returns something.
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

    /// Refuses bytes that are not one key and one value of a typed table.
    #[inline]
    pub(crate) fn check_encoding(&self, key: &[u8], value: &[u8]) -> Result<(), WriteError> {
        let is_valid = || {
            json::show_key(self.kind(), key).is_some()
                && json::show_value(value, usize::MAX).is_some()
        };
        if !self.is_typed() || is_valid() { Ok(()) } else { Err(WriteError::Typed) }
    }

    /// Refuses an operation that would leave other bytes than a value in a typed table.
    pub(crate) fn check_operation(&self, op: &AtomicOp) -> Result<(), WriteError> {
        match &op.edit {
            Edit::Put { value, .. } => self.check_encoding(&op.key, value),
            Edit::Delete | Edit::Expire(_) => Ok(()),
            _ => self.must_not_be_typed(),
        }
    }

    /// Refuses a typed table, for calls that may write any bytes.
    #[inline]
    pub(crate) fn must_not_be_typed(&self) -> Result<(), WriteError> {
        if self.is_typed() { Err(WriteError::Typed) } else { Ok(()) }
    }
}

/// Returns the record that an entry of a table with this `offset` holds; `None` for a tombstone.
#[inline]
pub(crate) fn record_of<'a>(entry: &EntryRef<'a>, offset: ClockOffset) -> Option<RawRecord<'a>> {
    let expires = entry.expires.map(|at| offset.shown(at));
    entry.value.map(|value| RawRecord { value, expires })
}

/// Passes a scanned record to `visit` if readers see it as a string. Returns false if they do not.
fn visit_if_string(
    table: &RawTable,
    stored: &[u8],
    entry: EntryRef<'_>,
    visit: &mut impl FnMut(&[u8], RawRecord<'_>),
) -> bool {
    let mut is_shown = false;
    table.visit_merging_counters(stored, entry, |key, entry| {
        // The keys of members have no special meaning in tables without collections.
        is_shown = Subject::of(key).aspect == Aspect::String || !table.rules().has_collections;
        let shown = record_of(&entry, table.clock_offset()).filter(|_| is_shown);
        shown.into_iter().for_each(|record| visit(key, record));
    });
    is_shown
}
