//! Tables of bytes.

pub(crate) mod atomic;
mod bag;
pub(crate) mod batch;
mod collections;
pub(crate) mod conflict;
pub(crate) mod convergence;
pub(crate) mod dump;
pub(crate) mod fragments;
pub(crate) mod freshness;
pub(crate) mod info;
mod merged;
pub(crate) mod ordered;
pub(crate) mod pause;
mod transact;

use crate::clock::{millis_at, moment, now};
use crate::codec::Codec;
use crate::engine::Engine;
use crate::engine::handle::Handle;
use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::model::receipt::{Ack, AckTimeout, Acked, Receipt};
use crate::model::record::{RawRecord, record};
use crate::shared::SharedTable;
use crate::shared::acknowledged::{self};
use crate::table::fragments::{LastWrites, weighted};

use std::borrow::Cow;
use std::fmt;
use std::ops::{ControlFlow, Deref};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};
use tombolo_core::{Change as CoreChange, Declaration, Dot, EntryRef, Kind};
use tombolo_data::encoding::RESERVED;
use tombolo_store::Kept;
use tombolo_wire::MAX_RECORD;

/// Number of bits in a scan's cursor that hold the position in a fragment. The bits above them hold
/// the number of the fragment.
const POSITION_BITS: u32 = 53;
const POSITION_MASK: u64 = (1 << POSITION_BITS) - 1;

/// Maximum number of collection members that one call of a scan skips.
const MOST_PASSED: usize = 4_096;

/// Version of a key's value; see [`RawTable::version`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Version(Dot);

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

/// Change that [`RawTable::decide`] makes to a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Change nothing.
    Keep,
    /// Write a value.
    Put {
        /// The value.
        value: Vec<u8>,
        /// The expiry. Without one the table's TTL applies, if it has any.
        expires: Option<SystemTime>,
    },
    /// Change only the expiry. The value and its owner stay (see [`OwnerDown`](crate::OwnerDown)).
    /// Nothing happens if the key holds nothing. With the policies `last_writer_wins` and `newest`,
    /// a concurrent write or delete on another node wins.
    Expire {
        /// The new expiry. Without one the table's TTL counts from now on, if it has any.
        expires: Option<SystemTime>,
    },
    /// Delete the key. Nothing happens if the key holds nothing.
    Delete,
}

/// A table whose keys and values are bytes.
///
/// Reads are local and take no lock. A write is applied here at once and sent to every linked node.
/// [`RawTable::acknowledged`] waits until other nodes have it.
#[derive(Clone)]
pub struct RawTable {
    /// First fragment, in most tables the only one. It has the name and the declaration, and is
    /// writable once all fragments are.
    pub(crate) shared: Arc<SharedTable>,
    /// All fragments, if there are several.
    pub(crate) fragments: Option<Arc<[Arc<SharedTable>]>>,
    handle: Arc<Handle>,
}

debug_as!(RawTable, table, name: table.name(), kind: table.kind(), len: table.len());

impl RawTable {
    pub(crate) fn engine(&self) -> &Arc<Engine> {
        &self.handle.engine
    }

    /// The encoding of typed keys and values in this table.
    pub(crate) fn codec(&self) -> Codec {
        Codec::new(self.name(), self.kind())
    }

    /// Returns the table's name.
    pub fn name(&self) -> &str {
        &self.shared.name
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

    /// True if the table was dropped, or replaced by another node's. This handle never works again.
    pub fn is_withdrawn(&self) -> bool {
        self.shared.is_withdrawn()
    }

    /// Accepts writes of this node to the table also while the node's memory is full. This is for a
    /// few small records that must be changed at such a time, such as the rights of users.
    pub fn accept_writes_when_full(&self) {
        self.shared.writes_when_full.store(true, Ordering::Relaxed);
    }

    /// Waits until the table takes writes.
    ///
    /// # Errors
    ///
    /// [`WriteError::Withdrawn`] or [`WriteError::Stopped`], if the table will never take any.
    pub async fn writable(&self) -> Result<(), WriteError> {
        loop {
            // Register for the notification first, so that an opening right after the check is not
            // missed.
            let opened = self.shared.became_writable.notified();
            if self.is_writable() {
                return Ok(());
            }
            if self.shared.is_withdrawn() {
                return Err(WriteError::Withdrawn);
            }
            tokio::select! {
                () = opened => {}
                () = self.engine().running.cancelled() => return Err(WriteError::Stopped),
            }
        }
    }

    /// True if the table is synced with every node that is linked now.
    pub fn is_complete(&self) -> bool {
        let fragments = self.engine().node.lock().views_of(self.name());
        // The name may belong to a new table by now, while this handle refers to the dropped one.
        !self.is_withdrawn()
            && fragments.iter().all(|view| view.writable && view.missing.is_empty())
    }

    /// Calls `look` with the record of `key`, without a lock or a copy. `look` should be short and
    /// must not wait, because the table frees no memory meanwhile.
    pub fn read<R>(&self, key: &[u8], look: impl FnOnce(Option<RawRecord<'_>>) -> R) -> R {
        self.part(key).read(key, |entry| look(entry.and_then(|entry| record(&entry))))
    }

    /// Returns the version of the value that `key` shows; `None` if it shows none. Every write and
    /// every change of the expiry produces a new version. Nodes that show the same write return the
    /// same version.
    pub fn version(&self, key: &[u8]) -> Option<Version> {
        self.part(key).read(key, |entry| {
            let entry = entry.filter(|entry| entry.value.is_some())?;
            Some(Version(entry.dot))
        })
    }

    /// Returns the value of `key`. Its bytes are shared with the table, not copied, and stay as
    /// they are when the key changes. It takes no lock.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::{Declaration, Node};
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let pages = node.create_table("pages", Declaration::default()).await?;
    /// pages.put(b"/", b"<h1>", None)?;
    /// let page = pages.get(b"/").ok_or("it was put above")?;
    /// pages.delete(b"/")?;
    /// assert_eq!(*page, *b"<h1>");
    /// # Ok(())
    /// # }
    /// ```
    pub fn get(&self, key: &[u8]) -> Option<Value> {
        let kept = self.part(key).get(key)?;
        let EntryRef { value, expires, .. } = kept.entry();
        value?;
        let expires = expires.map(moment);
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
    /// let pages = node.create_table("pages", Declaration::default()).await?;
    /// let keys: [&[u8]; 3] = [b"/", b"/a", b"/b"];
    /// pages.prefetch(keys);
    /// keys.iter().for_each(|key| pages.read(key, |found| assert!(found.is_none())));
    /// # Ok(())
    /// # }
    /// ```
    pub fn prefetch<'k>(&self, keys: impl IntoIterator<Item = &'k [u8]>) {
        match self.parts() {
            [part] => part.records.touch(keys),
            _ => keys.into_iter().for_each(|key| self.part(key).records.touch([key])),
        }
    }

    /// Writes a value. Readers on this node see it at once; pass the receipt to
    /// [`RawTable::acknowledged`] to wait for other nodes. Without `expires` the table's TTL
    /// applies, if it has any.
    ///
    /// # Errors
    ///
    /// [`WriteError`]; nothing is changed then.
    pub fn put(
        &self,
        key: &[u8],
        value: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<Receipt, WriteError> {
        self.check(key.len() + value.len())?;
        self.must_not_be_bag()?;
        let change = CoreChange::Put { value, expires: expires.map(millis_at), owner: None };
        let part = self.part(key);
        let seq = part.write(key, change)?;
        part.mesh.schedule_flush();
        // `seq` is `None` only for a delete of a missing key, never for a put.
        Ok(part.receipt(seq.unwrap_or_default()))
    }

    /// Writes several values in their order, with few acquisitions of the lock. If one of them is
    /// too large, none is written.
    pub(crate) fn put_many(
        &self,
        records: &[(&[u8], &[u8])],
        expires: Option<SystemTime>,
    ) -> Result<LastWrites, WriteError> {
        self.must_not_be_bag()?;
        self.write_records(records, expires)
    }

    /// Writes records by the keys that they have in the store. If one of them cannot be written,
    /// none is.
    fn write_records(
        &self,
        records: &[(&[u8], &[u8])],
        expires: Option<SystemTime>,
    ) -> Result<LastWrites, WriteError> {
        self.check(records.iter().map(|(key, value)| key.len() + value.len()).max().unwrap_or(0))?;
        let expires = expires.map(millis_at);
        let by_part: Vec<(&Arc<SharedTable>, Cow<'_, [_]>)> = match self.parts() {
            [part] => vec![(part, records.into())],
            parts => {
                let of = |part| {
                    let its = |(key, _): &&(&[u8], &[u8])| Arc::ptr_eq(self.part(key), part);
                    (part, records.iter().filter(its).copied().collect())
                };
                parts.iter().map(of).collect()
            }
        };
        // Check before the first write, so that the memory limit refuses all records or none.
        by_part.iter().try_for_each(|(part, records)| part.check_room(records))?;
        let mut last = LastWrites::default();
        for (part, records) in by_part {
            let seq = part.write_many(&records, expires)?;
            seq.into_iter().for_each(|seq| last.note(part.receipt(seq)));
        }
        self.shared.mesh.schedule_flush();
        Ok(last)
    }

    /// Deletes a key, in a bag all its objects. Returns `None`, and sends nothing, if the key held
    /// nothing.
    pub fn delete(&self, key: &[u8]) -> Result<Option<Receipt>, WriteError> {
        self.check(key.len())?;
        if self.kind() == Kind::Bag {
            return self.delete_objects(key);
        }
        let part = self.part(key);
        let seq = part.write(key, CoreChange::Delete)?;
        part.mesh.schedule_flush();
        Ok(seq.map(|seq| part.receipt(seq)))
    }

    /// Reads a key and changes it in one step: no other write of this node comes between. `choose`
    /// runs under the table's lock, so it must be short and must not use this table.
    ///
    /// `choose` sees only the writes that this node has. Two nodes may decide concurrently, each
    /// without the other's write; the table's policy then decides between the two.
    pub fn decide<R>(
        &self,
        key: &[u8],
        choose: impl FnOnce(Option<RawRecord<'_>>) -> (Change, R),
    ) -> Result<(Option<Receipt>, R), WriteError> {
        self.check(key.len())?;
        self.must_not_be_bag()?;
        let mut chosen = Change::Keep;
        let mut held = Vec::new();
        let mut too_large = None;
        let part = self.part(key);
        let (seq, result) = part.decide(key, |entry| {
            let (change, result) = choose(entry.and_then(|entry| record(&entry)));
            chosen = change;
            let change = match &chosen {
                Change::Keep => None,
                Change::Delete => Some(CoreChange::Delete),
                Change::Expire { expires } => entry.map(|entry| {
                    held.extend_from_slice(entry.value.unwrap_or_default());
                    let owner = entry.owner();
                    CoreChange::Renew { value: &held, expires: expires.map(millis_at), owner }
                }),
                Change::Put { value, expires } => {
                    let size = key.len() + value.len();
                    // The closure cannot return an error, so it reports the size through
                    // `too_large`.
                    too_large = (size > MAX_RECORD).then_some(size);
                    let expires = expires.map(millis_at);
                    too_large.is_none().then_some(CoreChange::Put { value, expires, owner: None })
                }
            };
            (change, result)
        })?;
        if let Some(size) = too_large {
            return Err(WriteError::TooLarge { size, limit: MAX_RECORD });
        }
        part.mesh.schedule_flush();
        Ok((seq.map(|seq| part.receipt(seq)), result))
    }

    /// Waits until the nodes that `ack` asks for have a write, and all earlier writes of this node
    /// to the same fragment of the table. A timeout of 200 ms or more may be exceeded by up to 100
    /// ms, because the clock is only read once the wait has lasted for some time.
    ///
    /// # Errors
    ///
    /// [`AckTimeout`] if the nodes do not acknowledge the write in time. The write stays, and goes
    /// on replicating.
    pub async fn acknowledged(
        &self,
        receipt: Receipt,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Acked, AckTimeout> {
        acknowledged::acknowledged(self.part_of(receipt), receipt, ack, timeout).await
    }

    /// Returns the names of the peers that are known to have a write.
    pub fn acknowledged_by(&self, receipt: Receipt) -> Vec<String> {
        self.part_of(receipt).acked_by(receipt).to_vec()
    }

    /// Returns the number of records: keys that hold a value, or objects of a bag. An expired
    /// record counts until it is swept, some seconds later.
    pub fn len(&self) -> usize {
        self.parts().iter().map(|part| part.with(|table| table.len())).sum()
    }

    /// Returns the number of expired values that this process has removed.
    pub fn expired(&self) -> u64 {
        self.parts().iter().map(|part| part.with(|table| table.expired())).sum()
    }

    /// True if the table has no records.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the sum of hashes over the live records: dot, key, value and expiry of each. Two
    /// nodes that have taken in the same writes and have the same fingerprint have the same table.
    pub fn fingerprint(&self) -> u64 {
        let parts = self.parts().iter();
        let sums =
            parts.map(|part| weighted(part.fragment, part.with(|table| table.fingerprint())));
        sums.fold(0, u64::wrapping_add)
    }

    /// Calls `see` with every record, in no order. A record that exists during the whole call is
    /// shown exactly once. Members of collections are left out: see [`RawTable::scan_collections`].
    pub fn for_each(&self, mut see: impl FnMut(&[u8], RawRecord<'_>)) {
        for part in self.parts() {
            part.records.for_each(now(), |key, entry| {
                if let Some(record) = record(&entry) {
                    show(part, key, record, &mut see);
                }
            });
        }
    }

    /// Continues a scan at `cursor`, or starts one at 0. It calls `see` with `at_least` records or
    /// a few more, and returns the next cursor, which is 0 at the end. Where most keys are
    /// tombstones it shows fewer records, even none, so that a call never takes long. A record that
    /// exists during the whole scan is shown exactly once. Members of collections are left out: see
    /// [`RawTable::scan_collections`].
    pub fn scan(
        &self,
        cursor: u64,
        at_least: usize,
        mut see: impl FnMut(&[u8], RawRecord<'_>),
    ) -> u64 {
        let mut shown = 0;
        let mut passed = 0;
        self.scan_while(cursor, |key, record| {
            match show(&self.shared, key, record, &mut see) {
                true => shown += 1,
                false => passed += 1,
            }
            let is_enough = shown >= at_least || passed >= MOST_PASSED;
            if is_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
    }

    /// Continues a scan as [`scan`](RawTable::scan) does, but shows the records as they are stored.
    /// Each member of a collection is a record, whose key is a
    /// [`PartKey`](crate::raw::PartKey).
    pub fn scan_stored(
        &self,
        cursor: u64,
        at_least: usize,
        mut see: impl FnMut(&[u8], RawRecord<'_>),
    ) -> u64 {
        let mut shown = 0;
        self.scan_while(cursor, |key, record| {
            see(key, record);
            shown += 1;
            if shown < at_least { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })
    }

    /// Continues a scan as [`scan_stored`](RawTable::scan_stored) does, until `see` breaks.
    pub(crate) fn scan_while(
        &self,
        cursor: u64,
        mut see: impl FnMut(&[u8], RawRecord<'_>) -> ControlFlow<()>,
    ) -> u64 {
        let first = cursor >> POSITION_BITS;
        let mut position = cursor & POSITION_MASK;
        let mut enough = false;
        for (number, part) in (0..).zip(self.parts()).skip(first as usize) {
            // The scan stopped at the very end of the previous fragment, so it continues with this
            // one.
            if enough {
                return number << POSITION_BITS;
            }
            position = part.records.scan_while(position, now(), |key, entry| {
                let more = record(&entry).map_or(ControlFlow::Continue(()), |it| see(key, it));
                enough |= more.is_break();
                more
            });
            if position > 0 {
                return number << POSITION_BITS | position;
            }
        }
        0
    }

    /// Returns a random key. `None` if the table is empty.
    pub fn random_key(&self) -> Option<Vec<u8>> {
        if self.is_empty() {
            // Without this check, millions of tombstones might be searched in vain.
            return None;
        }
        let dice: u64 = rand::random();
        let parts = self.parts();
        // Fall back on the other fragments if the chosen one is empty.
        let first = (dice % parts.len() as u64) as usize;
        let mut from_first = parts[first..].iter().chain(&parts[..first]);
        from_first.find_map(|part| part.records.any_key(rand::random(), now())).map(Vec::from)
    }

    /// Returns the kind of the table: set, ordered set or bag.
    pub fn kind(&self) -> Kind {
        self.shared.kind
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
        if self.shared.mesh.has_ended() {
            return Err(WriteError::Stopped);
        }
        if size > MAX_RECORD {
            return Err(WriteError::TooLarge { size, limit: MAX_RECORD });
        }
        Ok(())
    }
}

/// Passes a scanned record to `see` as readers see it. Returns false if it is hidden from them.
fn show(
    part: &SharedTable,
    key: &[u8],
    found: RawRecord<'_>,
    see: &mut impl FnMut(&[u8], RawRecord<'_>),
) -> bool {
    let Some((key, number)) = part.shown_as(key) else { return false };
    let number = number.as_ref().map(Kept::entry);
    let shown = number.as_ref().and_then(record).unwrap_or(found);
    // The reserved prefix has no special meaning in tables without collections.
    let is_member = key.starts_with(&RESERVED) && part.takes_collections();
    if !is_member {
        see(key, shown);
    }
    !is_member
}
