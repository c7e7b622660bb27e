//! The unconditional writes of typed tables and bags, such as `insert` and `remove`.
//!
//! Such a write can take three paths. In an `eventual` table it is applied on this node at once,
//! which is the fast path. In a table with a leader, it is forwarded as a list of operations. And
//! in a transaction, those operations are applied to the transaction.
//!
//! Each method describes its write only once, as a closure that calls a [`WriteTarget`]. The target
//! either applies each call directly, or collects the operations.

use super::pending::{WriteCall, WriteOptions};
use super::{Table, Write};
use crate::codec::packed::PackedRecords;
use crate::codec::{EncodeError, EncodesAs};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::borrow::Borrow;
use std::time::{Duration, SystemTime};
use tombolo_data::{AtomicOp, Edit, Expiry, Order, Transaction};
use tombolo_node::clock::{millis, moment, now};
use tombolo_node::{Acked, FlushClaim, RawTable, Receipt, Route, WriteError};
use tombolo_store::KeyHash;

impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Sets `key` to `value`, like `SET` in Redis.
    ///
    /// Awaiting the result waits for the [acknowledgements](crate::Ack) of the other nodes, by
    /// default of all connected nodes. The write costs one message to each node.
    ///
    /// # Errors
    ///
    /// [`WriteError`]. Its variants say whether the write was applied.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let ages = node.open::<tombolo::Table<String, u32>>("ages").await?;
    /// ages.insert("ada", &36).await?;
    /// assert_eq!(ages.get("ada")?, Some(36));
    /// # Ok(())
    /// # }
    /// ```
    pub fn insert<Q, W>(&self, key: &Q, value: &W) -> Write<'static>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        let value = || self.codec.value::<V, _>(value);
        let one = KeyWrite::new(&self.raw, self.codec.key::<K, _>(key), value);
        self.call("insert").plain(one, |target, one| target.put(&one.key, &one.rest))
    }

    /// Inserts many keys, and waits for the acknowledgements only once. All records are encoded
    /// first and then applied together, so pass at most a few thousand at a time.
    ///
    /// Readers may see some of the keys before the others. Use [`Table::batch`] if they must appear
    /// together.
    ///
    /// # Errors
    ///
    /// As [`Table::insert`]; if any record cannot be written, nothing is written.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let ages = node.open::<tombolo::Table<String, u32>>("ages").await?;
    /// ages.insert_many([("ada".to_owned(), 36), ("grace".to_owned(), 85)]).await?;
    /// ages.remove_many(["ada".to_owned(), "edsger".to_owned()]).await?;
    /// assert_eq!(ages.len(), 1);
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "extend")]
    pub fn insert_many<Q, W>(&self, records: impl IntoIterator<Item = (Q, W)>) -> Write<'static>
    where
        Q: Borrow<K>,
        W: Borrow<V>,
    {
        self.call("insert_many").plain(self.codec.records::<K, V>(records), |target, records| {
            target.put_many(&records.iter().collect::<Vec<_>>())
        })
    }

    /// Deletes a key. If the key does not exist, nothing is replicated, and the result has no
    /// [receipt](crate::Acked::receipt).
    ///
    /// # Errors
    ///
    /// As [`Table::insert`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let ages = node.open::<tombolo::Table<String, u32>>("ages").await?;
    /// ages.insert("ada", &36).await?;
    /// assert!(ages.remove("ada").await?.receipt.is_some());
    /// assert!(ages.remove("ada").await?.receipt.is_none(), "it was gone");
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "delete")]
    pub fn remove<Q>(&self, key: &Q) -> Write<'static>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let one = KeyWrite::of_key(&self.raw, self.codec.lookup_key::<K, _>(key));
        self.call("remove").plain(one, |target, one| target.delete(&one.key))
    }

    /// Deletes many keys and waits for the acknowledgements only once.
    ///
    /// # Errors
    ///
    /// As [`Table::insert`]; if any key cannot be deleted, nothing is deleted.
    pub fn remove_many<Q: Borrow<K>>(&self, keys: impl IntoIterator<Item = Q>) -> Write<'static> {
        let keys = self.codec.keys::<K>(keys);
        self.call("remove_many").each(keys, |_, key, _| key.len(), |to, key, _| to.delete(key))
    }

    /// Sets the TTL of an existing key, like `EXPIRE` in Redis. With `None`, the key gets the
    /// table's default TTL, or no expiry if the table has none. If the key does not exist, nothing
    /// is replicated, and the result has no [receipt](crate::Acked::receipt).
    ///
    /// With the policies `last_writer_wins` and `newest`, a concurrent write or delete on another
    /// node wins over this TTL update.
    ///
    /// # Errors
    ///
    /// As [`Table::insert`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let sessions = node.open::<tombolo::Table<u64, String>>("sessions").await?;
    /// sessions.insert(&7, "ada").ttl(Duration::from_secs(10)).await?;
    /// sessions.touch(&7, Duration::from_secs(3_600)).await?;
    /// assert!(sessions.remaining(&7) > Some(Duration::from_secs(10)));
    /// assert!(sessions.touch(&8, Duration::from_secs(10)).await?.receipt.is_none());
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "expire")]
    pub fn touch<Q>(&self, key: &Q, ttl: impl Into<Option<Duration>>) -> Write<'static>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let one = KeyWrite::of_key(&self.raw, self.codec.lookup_key::<K, _>(key));
        let touch = self.call("touch").plain(one, |target, one| {
            target.execute(AtomicOp::new(&one.key[..], Edit::Expire(target.expiry)))
        });
        touch.expiring(ttl.into().map_or(Expiry::Default, Expiry::In))
    }
}

/// Receives the writes of one method call. Either it applies each write to this node's copy at
/// once, or it collects them as unconditional operations, for the leader or for a transaction.
pub(super) struct WriteTarget<'t> {
    pub(super) raw: &'t RawTable,
    pub(super) expiry: Expiry,
    /// True if the call has a lease, so that a removal affects only what that lease has written.
    pub(super) removes_only_leased: bool,
    /// The collected operations, which are executed together. `None` if each write is applied at
    /// once.
    ops: Option<Vec<AtomicOp>>,
    /// The receipt of the last write so far. A node that acknowledges it has all earlier writes
    /// too.
    last: Option<Receipt>,
    claim: Option<FlushClaim<'t>>,
}

type WriteResult = Result<(), WriteError>;

impl WriteTarget<'_> {
    #[inline]
    fn new(raw: &RawTable, options: WriteOptions, collects: bool) -> WriteTarget<'_> {
        let WriteOptions { expiry, has_own_lease: removes_only_leased, .. } = options;
        let claim = if collects { None } else { raw.claim_flush(options.ack) };
        WriteTarget {
            raw,
            expiry,
            removes_only_leased,
            ops: collects.then(Vec::new),
            last: None,
            claim,
        }
    }

    /// Returns the expiry with which a value can be written directly, or `None` if the write needs
    /// an operation. `Some(None)` means that the table's default TTL applies.
    #[inline]
    pub(super) fn direct(&self) -> Option<Option<SystemTime>> {
        match self.expiry {
            _ if self.ops.is_some() => None,
            Expiry::Default => Some(None),
            Expiry::In(ttl) => Some(Some(moment(now().plus(millis(ttl))))),
            Expiry::At(at) => Some(Some(at)),
            Expiry::Keep | Expiry::KeepOr(_) => None,
        }
    }

    #[inline]
    pub(super) fn put(&mut self, key: &[u8], value: &[u8]) -> WriteResult {
        let Some(expires) = self.direct() else {
            let put = Edit::Put { value: value.into(), expiry: self.expiry };
            return self.execute(AtomicOp::new(key, put));
        };
        self.raw.put_record(key, value, expires).map(|receipt| self.last = Some(receipt))
    }

    pub(super) fn put_many(&mut self, all: &[(&[u8], &[u8])]) -> WriteResult {
        let Some(expires) = self.direct() else {
            self.raw.check(all.iter().map(|it| it.0.len() + it.1.len()).max().unwrap_or(0))?;
            return all.iter().try_for_each(|(key, value)| self.put(key, value));
        };
        self.raw.must_not_be_bag()?;
        self.raw.put_records(all, expires).map(|receipt| self.last = receipt.or(self.last))
    }

    pub(super) fn delete(&mut self, key: &[u8]) -> WriteResult {
        if self.ops.is_some() {
            return self.execute(AtomicOp::new(key, Edit::Delete));
        }
        self.raw.remove(key).map(|receipt| self.last = receipt.or(self.last))
    }

    /// Reads and changes a key in one step.
    pub(super) fn execute(&mut self, op: AtomicOp) -> WriteResult {
        if let Some(ops) = &mut self.ops {
            ops.push(op);
            return Ok(());
        }
        let run = |at: &mut Transaction<'_>| Ok::<_, WriteError>(at.apply(&op)?);
        let (receipt, _) = self.raw.try_submit(Order::Table, run)?;
        self.last = receipt.or(self.last);
        Ok(())
    }

    /// Applies a write to a bag directly, even if other writes are collected. A bag is never
    /// `ordered`, and has no transactions.
    pub(super) fn bag(
        &mut self,
        write: impl FnOnce(&RawTable) -> Result<Option<Receipt>, WriteError>,
    ) -> WriteResult {
        write(self.raw).map(|receipt| self.last = receipt.or(self.last))
    }

    /// Executes the operations, if there are any, and waits for acknowledgements.
    async fn finish(self, options: WriteOptions) -> Result<Acked, WriteError> {
        let Some(ops) = self.ops.filter(|ops| !ops.is_empty()) else {
            let WriteOptions { ack, timeout, .. } = options;
            return Ok(self.raw.all_acknowledged(self.last, self.claim, ack, timeout).await?);
        };
        // Boxed, because this future is large and most tables never need it.
        Ok(Box::pin(options.operate(self.raw, &ops, Order::Table)).await?.0)
    }
}

/// The encoded data of a write, which may prefetch the record that the write will replace.
pub(super) trait Prefetch {
    /// Prefetches the record when the write begins. Its slot in the map was prefetched earlier.
    fn prefetch(&self, _raw: &RawTable) {}
}

/// The encoded data of a write to one key. The key's slot in the record map is prefetched while the
/// rest is encoded. That cache miss would otherwise take a quarter of the time to prepare a write.
pub(super) struct KeyWrite<R> {
    pub(super) key: Vec<u8>,
    pub(super) rest: R,
    hash: KeyHash,
}

impl<R> KeyWrite<R> {
    pub(super) fn new(
        raw: &RawTable,
        key: Result<Vec<u8>, EncodeError>,
        rest: impl FnOnce() -> Result<R, EncodeError>,
    ) -> Result<KeyWrite<R>, EncodeError> {
        let key = key?;
        let hash = raw.records().prefetch_slots(&key);
        Ok(KeyWrite { rest: rest()?, key, hash })
    }
}

impl KeyWrite<()> {
    pub(super) fn of_key(
        raw: &RawTable,
        key: Result<Vec<u8>, EncodeError>,
    ) -> Result<KeyWrite<()>, EncodeError> {
        KeyWrite::new(raw, key, || Ok(()))
    }
}

impl<R> Prefetch for KeyWrite<R> {
    fn prefetch(&self, raw: &RawTable) {
        raw.records().prefetch_record(self.hash);
    }
}

impl Prefetch for PackedRecords {}

impl WriteCall<'_> {
    /// Returns an unconditional write of the data in `encoded`. Once the table accepts writes,
    /// `apply` passes the data to a [`WriteTarget`].
    #[inline]
    pub(super) fn plain<D: Prefetch + Send + Sync + 'static>(
        self,
        encoded: Result<D, EncodeError>,
        apply: impl Fn(&mut WriteTarget<'_>, &D) -> WriteResult + Copy + Send + Sync + 'static,
    ) -> Write<'static> {
        type Input<D> = (RawTable, Result<D, EncodeError>);
        let data = (self.0.clone(), encoded);
        let run = move |(raw, encoded): Input<D>, mut options: WriteOptions| async move {
            // An encoding error is only returned here, so that callers handle all errors in one
            // place.
            let encoded = encoded?;
            encoded.prefetch(&raw);
            let collects = raw.route(Order::Table) != Route::Local || options.lease.is_some();
            let given = options;
            let apply = || {
                let mut target = WriteTarget::new(&raw, given, collects);
                apply(&mut target, &encoded).map(|()| target)
            };
            let target = options.in_turn(&raw, apply).await?;
            target.finish(options).await
        };
        self.write(data, run, move |(raw, encoded), options, within| {
            within.must_be_of(&raw);
            let mut target = WriteTarget::new(&raw, options, true);
            apply(&mut target, &encoded?)?;
            within.apply(&raw, &target.ops.unwrap_or_default(), options)?;
            Ok(Acked::default())
        })
    }

    /// Returns a write of many records. If one of them is too large, none is written. `size`
    /// returns the size of a key with its value, and `apply` writes one record.
    pub(super) fn each(
        self,
        encoded: Result<PackedRecords, EncodeError>,
        size: fn(&RawTable, &[u8], &[u8]) -> usize,
        apply: fn(&mut WriteTarget<'_>, &[u8], &[u8]) -> WriteResult,
    ) -> Write<'static> {
        self.plain(encoded, move |target, all| {
            let sizes = all.iter().map(|(key, value)| size(target.raw, key, value));
            target.raw.check(sizes.max().unwrap_or_default())?;
            all.iter().try_for_each(|(key, value)| apply(target, key, value))
        })
    }
}
