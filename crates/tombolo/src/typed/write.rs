//! The writes of typed tables: unconditional writes, atomic operations on single keys, and batches.
//!
//! # Unconditional writes
//!
//! A write of a table or bag such as `insert` or `remove` can take three paths. In an `eventual`
//! table it is applied on this node at once, which is the fast path. In a table with a leader, it
//! is forwarded as a list of operations. And in a transaction, those operations are applied to the
//! transaction.
//!
//! Each method describes its write only once, as a closure that calls a [`WriteTarget`]. The target
//! either applies each call directly, or collects the operations.
//!
//! # Atomic operations
//!
//! A Rust closure cannot be sent to the leader, so methods such as `update` use compare-and-swap
//! (rule "Requests to the leader").
//! For example, node B reads 5 from its copy, computes 6, and asks the leader to write 6 if the key
//! still contains 5. If the key contains 7 by then, the leader replies with 7, and B calls the
//! closure again. The loop ends with [`Refused::Contended`] when the timeout has passed.
//!
//! # Batches
//!
//! Suppose that an application moves a value from the key `a` to the key `b`. With two separate
//! writes, a reader could find the value under both keys, or under neither. A [`Batch`] collects
//! both writes, and commits them together. Unlike a transaction, a batch reads nothing.

use super::pending::{WriteCall, WriteOptions};
use super::{Source, Table, Transaction, Write};
use crate::codec::{Codec, DecodeError, EncodeError, EncodesAs, PackedRecords};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::borrow::Borrow;
use std::marker::PhantomData;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;
use tombolo_core::Refused;
use tombolo_data::{AtomicOp, AtomicResult, Edit, Expect, Expiry, Order};
use tombolo_node::clock::{millis, moment, now};
use tombolo_node::{
    Ack, Acked, FlushClaim, RawBatch, RawTable, ReadError, Receipt, Route, WriteError, debug_as,
};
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

impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned + 'static,
    V: Serialize + DeserializeOwned + Send + 'static,
{
    /// Sets `key` to `value` only if the key exists and its value satisfies `condition`, like
    /// `SET … XX` in Redis with an extra test. Otherwise returns false, and changes nothing.
    ///
    /// In an `eventual` table, this node tests and writes the key atomically, without the leader.
    /// So the test sees only the writes that have reached this node, and a concurrent write on
    /// another node causes a conflict, as with [`Table::insert`]. In other tables, the test and the
    /// write are atomic on the leader. Use [`Table::update`] to have the leader check the value.
    ///
    /// `condition` is called again if another writer changes the key meanwhile.
    ///
    /// # Errors
    ///
    /// The errors of [`Table::insert`], and an error if the current value cannot be decoded as a
    /// `V`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let scores = node.open::<tombolo::Table<String, u32>>("scores").await?;
    /// assert!(!scores.replace_if("ada", &7, |_| true).await?, "the key is missing");
    /// scores.insert("ada", &5).await?;
    /// assert!(scores.replace_if("ada", &7, |old| *old < 7).await?);
    /// assert!(!scores.replace_if("ada", &6, |old| *old < 6).await?);
    /// assert_eq!(scores.get("ada")?, Some(7));
    /// # Ok(())
    /// # }
    /// ```
    pub fn replace_if<'a, Q, W>(
        &self,
        key: &Q,
        value: &W,
        condition: impl FnMut(&V) -> bool + Send + 'a,
    ) -> Write<'a, bool>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        self.call("replace_if").write(
            (self.clone(), self.codec.record::<K, V, _, _>(key, value), condition),
            |(table, record, condition), options| async move {
                let (key, value) = record?;
                table.replace_if_met(&key, &value, condition, options).await
            },
            |(table, record, mut condition), options, within| {
                let (key, value) = record?;
                let old = table.decoded(&key, table.stored(&within, &key).as_deref())?;
                if !old.is_some_and(|old| condition(&old)) {
                    return Ok(false);
                }
                let put = Edit::Put { value: value.into(), expiry: options.expiry };
                table.execute_in(within, AtomicOp::new(key, put), options).map(|()| true)
            },
        )
    }

    async fn replace_if_met(
        &self,
        key: &[u8],
        value: &[u8],
        mut condition: impl FnMut(&V) -> bool,
        mut options: WriteOptions,
    ) -> Result<bool, WriteError> {
        let begun = Instant::now();
        let limit = options.timeout;
        // If the condition fails, the leader is never asked. So in a strict table, this node's copy
        // must be up to date.
        self.raw.barrier(limit).await?;
        let mut current = self.stored(&(), key);
        loop {
            let Some(old) = current else { return Ok(false) };
            if !self.decoded(key, Some(&old))?.is_some_and(|old| condition(&old)) {
                return Ok(false);
            }
            let put = Edit::Put { value: value.into(), expiry: options.expiry };
            let op = AtomicOp { expect: Expect::Value(old), ..AtomicOp::new(key, put) };
            options.timeout = limit.saturating_sub(begun.elapsed());
            let (_, result) = options.operate(&self.raw, &[op], Order::Table).await?;
            match result.ok_or(WriteError::Lost)? {
                AtomicResult::Done(_) => return Ok(true),
                AtomicResult::Unmet(newer) => current = newer,
            }
            if begun.elapsed() >= limit {
                return Err(Refused::Contended.into());
            }
        }
    }
}

/// Atomic operations, which read and write a key in one step.
///
/// You can call them on any node. They are forwarded to the [leader](crate::Node::leader), which
/// executes them one at a time. So they cost a round trip to the leader more than a
/// [`Table::insert`], except on the leader itself. The timeout applies to the entire operation.
///
/// Each operation is executed at most once, and no other atomic operation comes between its read
/// and its write. There are two limits. In a network partition each side has its own leader, unless
/// the table is strict, and the results are merged afterwards like any concurrent writes. And in an
/// `eventual` table, plain writes such as `insert` bypass the leader.
impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned + 'static,
    V: Serialize + DeserializeOwned + Send + 'static,
{
    /// Sets `key` to `value` only if the key does not exist, like `SET … NX` in Redis. Returns
    /// false, and changes nothing, if the key exists. Add [`Write::ttl`] to set a TTL atomically
    /// with the value.
    ///
    /// # Errors
    ///
    /// [`WriteError`]; each variant says whether the operation was executed.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let names = node.open::<tombolo::Table<String, u32>>("names").await?;
    /// assert!(names.insert_new("ada", &1).ttl(std::time::Duration::from_secs(60)).await?);
    /// assert!(!names.insert_new("ada", &2).await?);
    /// assert_eq!(names.get_or_insert_with("ada", || 3).await?, 1);
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "put_if_absent")]
    #[doc(alias = "setnx")]
    pub fn insert_new<Q, W>(&self, key: &Q, value: &W) -> Write<'static, bool>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        let op = |(key, value): (Vec<u8>, Vec<u8>), options: WriteOptions| {
            let put = Edit::Put { value: value.into(), expiry: options.expiry };
            [AtomicOp { expect: Expect::NewKey, ..AtomicOp::new(key, put) }]
        };
        let is_done = |result| matches!(result, Some(AtomicResult::Done(_)));
        self.call("insert_new").write(
            (self.raw.clone(), self.codec.record::<K, V, _, _>(key, value)),
            move |(raw, record): (RawTable, Result<_, EncodeError>), options| async move {
                Ok(is_done(options.operate(&raw, &op(record?, options), Order::Leader).await?.1))
            },
            move |(raw, record), options, within| {
                Ok(is_done(within.apply(&raw, &op(record?, options), options)?))
            },
        )
    }

    /// Returns the value of `key`, or inserts the result of `make` if the key does not exist.
    ///
    /// If this node does not have the key, it calls `make`, and the leader inserts that value
    /// unless another caller was faster. So all callers get the same value, unless they have
    /// different leaders, as on two sides of a network partition.
    ///
    /// # Errors
    ///
    /// As [`Table::insert_new`].
    #[doc(alias = "entry")]
    #[doc(alias = "get_or_insert")]
    pub fn get_or_insert_with<'a, Q>(
        &self,
        key: &Q,
        make: impl FnOnce() -> V + Send + 'a,
    ) -> Write<'a, V>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        self.call("get_or_insert_with").write(
            (self.clone(), self.codec.key::<K, _>(key), make),
            |(table, key, make), options| async move {
                let key = key?;
                table.raw.barrier(options.timeout).await?;
                if let Some(value) = table.decoded(&key, table.stored(&(), &key).as_deref())? {
                    return Ok(value);
                }
                let value = make();
                let op = table.replacing(&key, None, Some(&value), options)?;
                let AtomicResult::Unmet(stored) = table.execute(op, options).await? else {
                    return Ok(value);
                };
                table.decoded(&key, stored.as_deref())?.ok_or(WriteError::Lost)
            },
            |(table, key, make), options, within| {
                let key = key?;
                if let Some(value) = table.decoded(&key, table.stored(&within, &key).as_deref())? {
                    return Ok(value);
                }
                let value = make();
                let op = table.replacing(&key, None, Some(&value), options)?;
                table.execute_in(within, op, options).map(|()| value)
            },
        )
    }

    /// Atomically replaces the value of a key with the result of `change`, and returns the new
    /// value. `change` gets the current value, and is called again if another writer changed the
    /// key meanwhile. If it returns `None`, the key is deleted. The new value keeps the expiry of
    /// the old one.
    ///
    /// # Errors
    ///
    /// As [`Table::insert_new`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let hits = node.open::<tombolo::Table<String, u64>>("hits").await?;
    /// let one_more = |hits: Option<u64>| Some(hits.unwrap_or(0) + 1);
    /// assert_eq!(hits.update("/", one_more).await?, Some(1));
    /// assert_eq!(hits.update("/", one_more).await?, Some(2));
    /// assert_eq!(hits.take("/").await?, Some(2));
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "fetch_and_update", alias = "compare_and_set", alias = "replace")]
    #[doc(alias = "entry")]
    pub fn update<'a, Q>(
        &self,
        key: &Q,
        change: impl FnMut(Option<V>) -> Option<V> + Send + 'a,
    ) -> Write<'a, Option<V>>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        self.call("update").write(
            (self.clone(), self.codec.key::<K, _>(key), change),
            |(table, key, change), it| async move { table.change(&key?, change, it).await },
            |(table, key, mut change), options, within| {
                let key = key?;
                let current = table.stored(&within, &key);
                let new = change(table.decoded(&key, current.as_deref())?);
                let op = table.replacing(&key, current, new.as_ref(), options)?;
                table.execute_in(within, op, options).map(|()| new)
            },
        )
    }

    /// Deletes a key and returns its value, like `GETDEL` in Redis. If several callers take a key
    /// concurrently, only one gets the value, unless they have different leaders, as on two sides
    /// of a network partition. A value that cannot be decoded as a `V` is not deleted.
    ///
    /// # Errors
    ///
    /// The errors of [`Table::insert_new`], except [`WriteError::Timeout`]. If a slow node does not
    /// acknowledge the delete in time, the value is still returned, because it would otherwise be
    /// lost.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the value is [put back](crate#dropping-a-future), unless the key
    /// has a new value by then.
    #[doc(alias = "pop")]
    pub fn take<Q>(&self, key: &Q) -> Write<'static, Option<V>>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        self.call("take").write(
            (self.clone(), self.codec.lookup_key::<K, _>(key)),
            |(table, key), options| async move { table.take_value(&key?, options).await },
            |(table, key), options, within| {
                options.refuse_lease()?;
                let key = key?;
                let current = table.stored(&within, &key);
                let value = table.decoded(&key, current.as_deref())?;
                let op = table.replacing(&key, current, None, options)?;
                table.execute_in(within, op, options).map(|()| value)
            },
        )
    }

    async fn take_value(&self, key: &[u8], options: WriteOptions) -> Result<Option<V>, WriteError> {
        options.refuse_lease()?;
        let delete = AtomicOp::new(key, Edit::Delete);
        // Return the value that a cancelled `take` has removed, unless the key has been written
        // again since.
        if let Some(value) = self.raw.claim_abandoned(&delete).await
            && self.raw.read(key, |record| record.is_none())
        {
            return Ok(self.decoded(key, Some(&value))?);
        }
        let begun = Instant::now();
        let mut current = self.initial_value(key, options).await?;
        loop {
            let value = self.decoded(key, current.as_deref())?;
            let expect = current.map_or(Expect::Absent, Expect::Value);
            let op = AtomicOp { expect, ..delete.clone() };
            let left = options.timeout.saturating_sub(begun.elapsed());
            match self.raw.take([op].into(), options.ack, left).await? {
                AtomicResult::Done(taken) => return Ok(taken.and(value)),
                AtomicResult::Unmet(now) => current = now,
            }
            if begun.elapsed() >= options.timeout {
                return Err(Refused::Contended.into());
            }
        }
    }

    async fn change(
        &self,
        key: &[u8],
        mut change: impl FnMut(Option<V>) -> Option<V>,
        mut options: WriteOptions,
    ) -> Result<Option<V>, WriteError> {
        let begun = Instant::now();
        let limit = options.timeout;
        let mut current = self.initial_value(key, options).await?;
        loop {
            let new = change(self.decoded(key, current.as_deref())?);
            // Ask the leader even if the value is unchanged, because this node's copy may be
            // outdated.
            let op = self.replacing(key, current, new.as_ref(), options)?;
            options.timeout = limit.saturating_sub(begun.elapsed());
            match self.execute(op, options).await? {
                AtomicResult::Done(_) => return Ok(new),
                AtomicResult::Unmet(now) => current = now,
            }
            if begun.elapsed() >= limit {
                return Err(Refused::Contended.into());
            }
        }
    }

    /// Returns the operation that writes `new`, provided that the key still contains the bytes
    /// `current`.
    fn replacing(
        &self,
        key: &[u8],
        current: Option<Box<[u8]>>,
        new: Option<&V>,
        options: WriteOptions,
    ) -> Result<AtomicOp, EncodeError> {
        let expiry = if options.has_expiry() { options.expiry } else { Expiry::Keep };
        let new = new.map(|value| self.codec.value::<V, _>(value).map(Box::from)).transpose()?;
        // Writing the same value would make this node the owner of the record.
        let edit = if new == current && options.lease.is_none() {
            Edit::Expire(expiry)
        } else {
            new.map_or(Edit::Delete, |value| Edit::Put { value, expiry })
        };
        let expect = current.map_or(Expect::Absent, Expect::Value);
        Ok(AtomicOp { expect, ..AtomicOp::new(key, edit) })
    }

    async fn execute(
        &self,
        op: AtomicOp,
        options: WriteOptions,
    ) -> Result<AtomicResult, WriteError> {
        let wants_none = op.expect == Expect::Absent;
        match options.operate(&self.raw, &[op], Order::Leader).await?.1 {
            Some(AtomicResult::Unmet(None)) if wants_none => Err(ReadError::OtherType.into()),
            result => result.ok_or(WriteError::Lost),
        }
    }

    /// Executes an operation on a value that the transaction has just read. Only a collection that
    /// a Redis client has written can fail its condition.
    fn execute_in(
        &self,
        at: Transaction<'_>,
        op: AtomicOp,
        it: WriteOptions,
    ) -> Result<(), WriteError> {
        match at.apply(&self.raw, &[op], it)? {
            Some(AtomicResult::Unmet(_)) => Err(ReadError::OtherType.into()),
            _ => Ok(()),
        }
    }

    fn stored(&self, source: &impl Source, key: &[u8]) -> Option<Box<[u8]>> {
        source.value(&self.raw, key, |value| value.into())
    }

    /// Returns this node's value of the key, for the first attempt. If that value is outdated, the
    /// leader replies with the current one.
    async fn initial_value(
        &self,
        key: &[u8],
        it: WriteOptions,
    ) -> Result<Option<Box<[u8]>>, WriteError> {
        if self.raw.backend().needs_read_barrier()
            && self.decoded(key, self.stored(&(), key).as_deref()).is_err()
        {
            // Before a decoding error is returned, make sure that the key still contains that
            // value.
            self.raw.barrier(it.timeout).await?;
        }
        Ok(self.stored(&(), key))
    }

    fn decoded(&self, key: &[u8], value: Option<&[u8]>) -> Result<Option<V>, DecodeError> {
        value.map(|value| self.codec.decode_value(key, value)).transpose()
    }
}

impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Starts a [`Batch`] of writes that are applied atomically. Readers see all of its writes or
    /// none, except on a node that is [catching up](crate::Node::catching_up). If the writes depend
    /// on reads, use [`Table::transaction`] instead.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
    /// let seats = node.open::<tombolo::Table<String, String>>("seats").await?;
    /// let (old, new) = ("12a", "14c");
    /// seats.insert(old, "ada").await?;
    /// // A reader that finds her in the new seat no longer finds her in the old one.
    /// seats.batch().remove(old)?.insert(new, "ada")?.write().await?;
    /// assert_eq!(seats.get(new)?.as_deref(), Some("ada"));
    /// assert_eq!(seats.get(old)?, None);
    /// # Ok(())
    /// # }
    /// ```
    pub fn batch(&self) -> Batch<K, V> {
        Batch {
            raw: self.raw().batch(),
            codec: self.codec.clone(),
            ack: self.ack,
            timeout: self.timeout,
            types: PhantomData,
        }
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
        let run = |at: &mut tombolo_data::Transaction<'_>| Ok::<_, WriteError>(at.apply(&op)?);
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

/// A list of writes to one [`Table`] that are applied atomically and in order, from
/// [`Table::batch`]. Nothing is written until you await [`Batch::write`].
///
/// A reader that sees one write of the batch sees all of them, except on a node that is [catching
/// up](crate::Node::catching_up).
#[must_use = "nothing is written until `write` is called"]
pub struct Batch<K, V> {
    raw: RawBatch,
    codec: Codec,
    ack: Ack,
    timeout: Duration,
    types: PhantomData<fn() -> (K, V)>,
}

debug_as!(Batch<K, V>, batch, raw: batch.raw);

impl<K, V> Batch<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Adds an insert to the batch.
    ///
    /// # Errors
    ///
    /// [`WriteError::Encode`] if the key or the value cannot be encoded. The batch is dropped.
    pub fn insert<Q, W>(self, key: &Q, value: &W) -> Result<Batch<K, V>, WriteError>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        self.put(key, value, None)
    }

    /// Adds an insert to the batch. The record expires at `expires`.
    ///
    /// # Errors
    ///
    /// As [`Batch::insert`].
    pub fn insert_until<Q, W>(
        self,
        key: &Q,
        value: &W,
        expires: SystemTime,
    ) -> Result<Batch<K, V>, WriteError>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        self.put(key, value, Some(expires))
    }

    /// Adds a delete to the batch. It has no effect if the key does not exist when the batch is
    /// written.
    ///
    /// # Errors
    ///
    /// As [`Batch::insert`].
    pub fn remove<Q>(mut self, key: &Q) -> Result<Batch<K, V>, WriteError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let key = self.codec.lookup_key::<K, _>(key)?;
        self.raw = self.raw.remove(&key);
        Ok(self)
    }

    /// Applies the batch, and waits for the [acknowledgements](crate::Ack) of the other nodes. If
    /// the table is paused or in its initial sync, the write first waits for that to end.
    ///
    /// # Errors
    ///
    /// [`WriteError`]. Its variants say whether the batch was applied.
    pub fn write(self) -> Write<'static> {
        let table = self.raw.table().clone();
        WriteCall(&table, "batch", WriteOptions::new(self.ack, self.timeout)).write(
            self.raw,
            |batch, mut options| async move {
                let table = batch.table();
                let needs_leader = table.route(Order::Table) != Route::Local;
                if needs_leader || options.lease.is_some() || options.has_expiry() {
                    let given = options;
                    let ops = options.in_turn(table, || operations(&batch, given)).await?;
                    return Ok(options.operate(table, &ops, Order::Table).await?.0);
                }
                let ack = options.ack;
                let write = || Ok((table.claim_flush(ack), batch.try_write()?));
                let (claim, receipt) = options.in_turn(table, write).await?;
                Ok(table.all_acknowledged(receipt, claim, ack, options.timeout).await?)
            },
            |batch, options, within| {
                within.apply(batch.table(), &operations(&batch, options)?, options)?;
                Ok(Acked::default())
            },
        )
    }

    fn put<Q, W>(
        mut self,
        key: &Q,
        value: &W,
        expires: Option<SystemTime>,
    ) -> Result<Batch<K, V>, WriteError>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        let key = self.codec.key::<K, _>(key)?;
        let value = self.codec.value::<V, _>(value)?;
        self.raw = self.raw.insert(&key, &value, expires);
        Ok(self)
    }
}

/// Returns the operations of a batch. Values without their own expiry get the expiry in `options`.
fn operations(batch: &RawBatch, options: WriteOptions) -> Result<Vec<AtomicOp>, WriteError> {
    let mut ops = batch.operations()?;
    for op in &mut ops {
        if let Edit::Put { expiry: expiry @ Expiry::Default, .. } = &mut op.edit {
            *expiry = options.expiry;
        }
    }
    Ok(ops)
}
