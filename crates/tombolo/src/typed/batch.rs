//! Batches of typed tables: several writes that readers see together or not at all.
//!
//! Suppose that an application moves a value from the key `a` to the key `b`. With two separate
//! writes, a reader could find the value under both keys, or under neither. A [`Batch`] collects
//! both writes, and commits them together. Unlike a transaction, a batch reads nothing.

use super::{Table, Write, WriteCall, WriteOptions};
use crate::codec::{Codec, EncodesAs};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::marker::PhantomData;
use std::time::{Duration, SystemTime};
use tombolo_data::{AtomicOp, Edit, Expiry, Order};
use tombolo_node::{Ack, Acked, RawBatch, Route, WriteError, debug_as};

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
