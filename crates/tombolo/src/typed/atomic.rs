//! Atomic operations on single keys of typed tables (rule "Requests to the leader").
//!
//! A Rust closure cannot be sent to the leader, so methods such as `update` use compare-and-swap.
//! For example, node B reads 5 from its copy, computes 6, and asks the leader to write 6 if the key
//! still contains 5. If the key contains 7 by then, the leader replies with 7, and B calls the
//! closure again. The loop ends with [`Refused::Contended`] when the timeout has passed.

use super::{Source, Table, Transaction, Write, WriteOptions};
use crate::codec::{DecodeError, EncodeError, EncodesAs};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tombolo_core::Refused;
use tombolo_data::{AtomicOp, AtomicResult, Edit, Expect, Expiry, Order};
use tombolo_node::{RawTable, ReadError, WriteError};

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
