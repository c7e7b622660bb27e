//! Tables of bytes.

pub(crate) mod atomic;
mod bag;
pub(crate) mod batch;
pub(crate) mod conflict;
pub(crate) mod convergence;
pub(crate) mod dump;
pub(crate) mod freshness;
pub(crate) mod info;
pub(crate) mod key_watch;
pub(crate) mod lease;
pub(crate) mod ordered;
pub(crate) mod orphans;
pub(crate) mod pause;
pub(crate) mod taking;
pub(crate) mod term;
mod text;
pub(crate) mod transact;

use crate::callback::guard::Guard;
use crate::clock::{millis_at, moment};
use crate::codec::Codec;
use crate::engine::Engine;
use crate::handle::Handle;
use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::model::receipt::{Ack, AckTimeout, Acked, Receipt};
use crate::model::record::{RawRecord, record};
use crate::shared::SharedTable;
use crate::shared::acknowledged::{self};

use std::fmt;
use std::iter::once;
use std::ops::{ControlFlow, Deref};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tombolo_core::{Declaration, Encoding, EntryRef, Kind};
use tombolo_data::{Aspect, Order, Subject};
use tombolo_store::Kept;
use tombolo_store::Parts;
use tombolo_wire::MAX_RECORD;

/// Number of keys of many writes that are loaded into the CPU cache at once.
const PREFETCHED: usize = 64;

/// Maximum number of collection members that one call of a scan skips.
const MOST_PASSED: usize = 4_096;

/// A value that outlives the read. It dereferences to its bytes, which its clones share.
#[derive(Clone)]
pub struct Value {
    bytes: Bytes,
    expires: Option<SystemTime>,
}

#[derive(Clone)]
enum Bytes {
    /// Bytes in the memory of this node's table.
    Kept(Kept),
    /// A copy, for example from another node's table.
    Own(Arc<[u8]>),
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
        Value { bytes: Bytes::Own(bytes), expires }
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
            Bytes::Kept(kept) => kept.entry().value.unwrap_or_default(),
            Bytes::Own(bytes) => bytes,
        }
    }
}

/// A table whose keys and values are bytes.
///
/// Reads are local and take no lock. A write is applied here at once and sent to every linked node.
/// [`RawTable::acknowledged`] waits until other nodes have it.
///
/// A [typed](RawTable::is_typed) table takes only the bytes of keys and values, as
/// [`RawTable::parse_key`] and [`RawTable::parse_value`] return them. It refuses the transactions
/// and calls of this type: use [`Table::transaction`](crate::Table::transaction).
#[derive(Clone)]
pub struct RawTable {
    pub(crate) shared: Arc<SharedTable>,
    encoding: Encoding,
    pub(crate) handle: Arc<Handle>,
}

debug_as!(RawTable, table, name: table.name(), kind: table.kind(), len: table.len());

impl RawTable {
    pub(crate) fn new(shared: Arc<SharedTable>, handle: Arc<Handle>) -> RawTable {
        let encoding = shared.declaration().encoding;
        RawTable { shared, encoding, handle }
    }

    pub(crate) fn engine(&self) -> &Arc<Engine> {
        &self.handle.engine
    }

    /// The guard of this handle's writes, if it cleans up after a node.
    #[inline]
    pub(crate) fn guard(&self) -> Option<&Arc<Guard>> {
        self.handle.guard.as_ref()
    }

    /// Returns the same table without a guard, in a handle that does not keep the node running.
    pub(crate) fn lend(&self) -> RawTable {
        RawTable { handle: self.handle.lend(None), ..self.clone() }
    }

    /// The encoding of typed keys and values in this table.
    pub(crate) fn codec(&self) -> Codec {
        Codec::new(self.name(), self.kind()).with_encoding(self.encoding)
    }

    /// Returns the table's name.
    pub fn name(&self) -> &str {
        self.shared.name()
    }

    /// Returns the current declaration. It can be altered while the cluster runs.
    pub fn declaration(&self) -> Declaration {
        Declaration::clone(&self.shared.declaration())
    }

    /// True if the table takes writes: the node has joined its cluster, and the table is filled.
    /// Until then reads see the records that have arrived so far, which may be none.
    pub fn is_writable(&self) -> bool {
        self.shared.is_writable()
    }

    /// True while readers on this node may see parts of transactions. See
    /// [`Node::catching_up`](crate::Node::catching_up).
    pub fn is_catching_up(&self) -> bool {
        self.shared.peek(|table| table.is_catching_up())
    }

    /// True if the table was dropped, or replaced by another node's. This handle never works again.
    pub fn is_withdrawn(&self) -> bool {
        self.shared.is_withdrawn()
    }

    /// Accepts writes of this node to the table also while the node's memory is full. This is for a
    /// few small records that must be changed at such a time, such as the rights of users.
    pub fn accept_writes_when_full(&self) {
        self.shared.access().accept_writes_when_full();
    }

    /// Waits until the table takes writes.
    ///
    /// # Errors
    ///
    /// [`WriteError::Withdrawn`] or [`WriteError::Stopped`], if the table will never take any.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn writable(&self) -> Result<(), WriteError> {
        loop {
            // Register for the notification first, so that an opening right after the check is not
            // missed.
            let opened = self.shared.access().changed();
            if self.is_writable() {
                return Ok(());
            }
            if self.shared.is_withdrawn() {
                return Err(WriteError::Withdrawn);
            }
            tokio::select! {
                () = opened => {}
                () = self.engine().life().ended() => return Err(WriteError::Stopped),
            }
        }
    }

    /// Calls `look` with the record of `key`, without a lock or a copy. `look` should be short and
    /// must not wait, because the table frees no memory meanwhile.
    pub fn read<R>(&self, key: &[u8], look: impl FnOnce(Option<RawRecord<'_>>) -> R) -> R {
        self.shared.read(key, |entry| {
            look(entry.and_then(|entry| record(&entry, self.shared.clock_offset())))
        })
    }

    /// Returns the receipt of the write that readers see under `key`. It changes with every write,
    /// also of the same value or of the expiry, and is equal on nodes that show the same write.
    /// `None` if the key holds no string.
    pub fn last_write(&self, key: &[u8]) -> Option<Receipt> {
        let dot = self.shared.read(key, |entry| Some(entry?.dot))?;
        Some(Receipt { origin: dot.origin, seq: dot.seq })
    }

    /// Returns true if the table can have collections: see [`Declaration::takes_collections`].
    pub fn takes_collections(&self) -> bool {
        self.shared.rules().has_collections
    }

    /// Returns the time that is left until `expires`.
    pub(crate) fn time_until(&self, expires: SystemTime) -> Duration {
        // The time of a strict table stands still while it is idle, and may be ahead after a jump.
        let of_table = self.shared.clock_offset().to_cluster(self.shared.now());
        let now = of_table.max(crate::clock::now());
        expires.duration_since(moment(now)).unwrap_or_default()
    }

    /// Returns true if the table is declared `consistency=strict`.
    #[inline]
    pub fn is_strict(&self) -> bool {
        self.shared.is_strict()
    }

    /// Returns true if the leader orders every write.
    #[inline]
    pub(crate) fn is_ordered(&self) -> bool {
        self.shared.rules().needs_leader(Order::Table)
    }

    /// Returns the value of `key`. Its bytes are shared with the table, not copied, and stay as
    /// they are when the key changes. It takes no lock.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::{Declaration, Node};
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let pages = node.raw_table_with("pages", Declaration::default()).await?;
    /// pages.insert(b"/", b"<h1>", None)?;
    /// let page = pages.get(b"/").ok_or("it was put above")?;
    /// pages.remove(b"/")?;
    /// assert_eq!(*page, *b"<h1>");
    /// # Ok(())
    /// # }
    /// ```
    pub fn get(&self, key: &[u8]) -> Option<Value> {
        let kept = self.shared.get(key)?;
        let EntryRef { value, expires, .. } = kept.entry();
        value?;
        let expires = expires.map(|at| self.shared.clock_offset().shown(at));
        Some(Value { bytes: Bytes::Kept(kept), expires })
    }

    /// Prefetches the records of several keys into the processor's caches. Call it before you read
    /// or write these keys: the program then waits for memory once instead of once for each key.
    /// Some dozens of keys at a time are best.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::{Declaration, Node};
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let pages = node.raw_table_with("pages", Declaration::default()).await?;
    /// let keys: [&[u8]; 3] = [b"/", b"/a", b"/b"];
    /// pages.prefetch(keys);
    /// keys.iter().for_each(|key| pages.read(key, |found| assert!(found.is_none())));
    /// # Ok(())
    /// # }
    /// ```
    pub fn prefetch<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) {
        self.shared.records().touch(keys);
    }

    /// Writes a value. Readers on this node see it at once; pass the receipt to
    /// [`RawTable::acknowledged`] to wait for other nodes. Without `expires` the table's TTL
    /// applies, if it has any.
    ///
    /// # Errors
    ///
    /// [`WriteError`]; nothing is changed then. An `ordered` table takes [`RawTable::write`]
    /// instead.
    pub fn insert(
        &self,
        key: &[u8],
        value: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<Receipt, WriteError> {
        self.must_not_be_bag()?;
        self.check_encoding(key, value)?;
        self.put_record(key, value, expires)
    }

    /// Writes a record by the key that it has in the store.
    #[inline]
    pub(crate) fn put_record(
        &self,
        key: &[u8],
        value: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<Receipt, WriteError> {
        self.check(key.len() + value.len())?;
        let seq =
            self.shared.put(self.guard(), once((key, Some(value))), expires.map(millis_at))?;
        Ok(self.shared.receipt(seq.expect("only a delete may find nothing to write")))
    }

    /// Writes several values in their order, under one hold of the lock. If one of them is
    /// too large, none is written.
    pub(crate) fn put_many(
        &self,
        records: &[(&[u8], &[u8])],
        expires: Option<SystemTime>,
    ) -> Result<Option<Receipt>, WriteError> {
        self.must_not_be_bag()?;
        self.write_records(records, expires)
    }

    /// Writes records by the keys that they have in the store. If one of them cannot be written,
    /// none is.
    fn write_records(
        &self,
        records: &[(&[u8], &[u8])],
        expires: Option<SystemTime>,
    ) -> Result<Option<Receipt>, WriteError> {
        self.check(records.iter().map(|(key, value)| key.len() + value.len()).max().unwrap_or(0))?;
        // Load the next keys into the CPU cache together, so that the writes wait for memory once.
        let prefetched = records.iter().enumerate().map(|(at, (key, value))| {
            if at % PREFETCHED == 0 {
                self.shared
                    .records()
                    .touch(records[at..].iter().take(PREFETCHED).map(|(key, _)| *key));
            }
            (*key, Some(*value))
        });
        let seq = self.shared.put(self.guard(), prefetched, expires.map(millis_at))?;
        Ok(seq.map(|seq| self.shared.receipt(seq)))
    }

    /// Deletes a key, in a bag all its objects. Returns `None`, and sends nothing, if the key held
    /// nothing.
    pub fn remove(&self, key: &[u8]) -> Result<Option<Receipt>, WriteError> {
        self.check(key.len())?;
        if self.kind() == Kind::Bag {
            return self.remove_objects(key);
        }
        Ok(self
            .shared
            .put(self.guard(), once((key, None)), None)?
            .map(|seq| self.shared.receipt(seq)))
    }

    /// Waits until the nodes that `ack` asks for have a write, and all earlier writes of this node
    /// to the table. A timeout of 200 ms or more may be exceeded by up to 100
    /// ms, because the clock is only read once the wait has lasted for some time.
    ///
    /// # Errors
    ///
    /// [`AckTimeout`] if the nodes do not acknowledge the write in time. The write stays, and goes
    /// on replicating.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn acknowledged(
        &self,
        receipt: Receipt,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Acked, AckTimeout> {
        acknowledged::acknowledged(&self.shared, receipt, ack, timeout).await
    }

    /// Waits for the acknowledgements of the last write of a call, if the call wrote anything.
    pub(crate) async fn all_acknowledged(
        &self,
        last: Option<Receipt>,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Acked, AckTimeout> {
        match last {
            Some(receipt) => self.acknowledged(receipt, ack, timeout).await,
            None => Ok(Acked::default()),
        }
    }

    /// Returns the names of the peers that are known to have a write.
    pub fn acknowledged_by(&self, receipt: Receipt) -> Vec<String> {
        self.shared.acked_by(receipt).to_vec()
    }

    /// Returns the number of records: keys that hold a value, or objects of a bag. An expired
    /// record counts until it is swept, some seconds later.
    pub fn len(&self) -> usize {
        self.shared.with(|table| table.len())
    }

    /// Returns the number of deleted records that are remembered until every member knows of them.
    pub fn tombstones(&self) -> usize {
        self.shared.with(|table| table.tombstones())
    }

    /// Returns the number of expired values that this process has removed.
    pub fn expired(&self) -> u64 {
        self.shared.with(|table| table.expired())
    }

    /// True if the table has no records.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the sum of hashes over the live records: dot, key, value and expiry of each. Two
    /// nodes that have taken in the same writes and have the same fingerprint have the same table.
    pub fn fingerprint(&self) -> u64 {
        self.shared.with(|table| table.fingerprint())
    }

    /// Calls `see` with every record, in no order. A record that exists during the whole call is
    /// shown exactly once. Members of collections are left out: see [`RawTable::look`].
    pub fn for_each(&self, mut see: impl FnMut(&[u8], RawRecord<'_>)) {
        self.shared.records().for_each(self.shared.now(), |key, entry| {
            show(&self.shared, key, entry, &mut see);
        });
    }

    /// Continues a scan at `cursor`, or starts one at 0. It calls `see` with `at_least` records or
    /// a few more, and returns the next cursor, which is 0 at the end. Where most keys are
    /// tombstones it shows fewer records, even none, so that a call never takes long. A record that
    /// exists during the whole scan is shown exactly once. Members of collections are left out: see
    /// [`RawTable::look`].
    pub fn scan(
        &self,
        cursor: u64,
        at_least: usize,
        mut see: impl FnMut(&[u8], RawRecord<'_>),
    ) -> u64 {
        let mut shown = 0;
        let mut passed = 0;
        // The keys of members have no special meaning in tables without collections.
        let parts = if self.takes_collections() { Parts::Counters } else { Parts::All };
        self.shared.records().scan_while(cursor, parts, self.shared.now(), |key, entry| {
            match show(&self.shared, key, entry, &mut see) {
                true => shown += 1,
                false => passed += 1,
            }
            let is_enough = shown >= at_least || passed >= MOST_PASSED;
            if is_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
    }

    /// Returns the kind of the table: set, ordered set or bag.
    pub fn kind(&self) -> Kind {
        self.shared.kind()
    }

    /// Returns [`WriteError::Kind`] unless each key of the table holds a bag of objects.
    pub(crate) fn must_be_bag(&self) -> Result<(), WriteError> {
        let kind = self.kind();
        if kind == Kind::Bag { Ok(()) } else { Err(WriteError::Kind(kind)) }
    }

    /// Returns [`WriteError::Kind`] unless each key of the table holds one value.
    pub(crate) fn must_not_be_bag(&self) -> Result<(), WriteError> {
        let kind = self.kind();
        if kind == Kind::Bag { Err(WriteError::Kind(kind)) } else { Ok(()) }
    }

    pub(crate) fn check(&self, size: usize) -> Result<(), WriteError> {
        if !self.is_writable() {
            let withdrawn = self.shared.is_withdrawn();
            return Err(if withdrawn { WriteError::Withdrawn } else { WriteError::NotReady });
        }
        if self.shared.mesh().has_ended() {
            return Err(WriteError::Stopped);
        }
        if size > MAX_RECORD {
            return Err(WriteError::TooLarge { size, limit: MAX_RECORD });
        }
        Ok(())
    }
}

/// Passes a scanned record to `see` if readers see it as a string. Returns false if they do not.
fn show(
    table: &SharedTable,
    stored: &[u8],
    entry: EntryRef<'_>,
    see: &mut impl FnMut(&[u8], RawRecord<'_>),
) -> bool {
    let mut is_shown = false;
    table.fold(stored, entry, |key, entry| {
        // The keys of members have no special meaning in tables without collections.
        is_shown = Subject::of(key).aspect == Aspect::String || !table.rules().has_collections;
        let shown = record(&entry, table.clock_offset()).filter(|_| is_shown);
        shown.into_iter().for_each(|record| see(key, record));
    });
    is_shown
}
