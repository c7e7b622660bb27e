//! Transactions on typed tables.

use super::Table;
use crate::clock::later;
use crate::codec::{Codec, EncodesAs};
use crate::model::error::WriteError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;
use tombolo_data as data;

/// Reads and writes of several keys that take effect together; from [`Table::transaction`].
///
/// Reads see the earlier writes of the same transaction. Time stands still in it, so no key expires
/// in the middle. Each method fails with a [`WriteError`] if a key or value cannot be encoded or
/// decoded, or is too large.
pub struct Transaction<'t, 'a, K, V> {
    raw: &'t mut data::Transaction<'a>,
    codec: &'t Codec,
    /// The first key that was used.
    first: Option<Vec<u8>>,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> fmt::Debug for Transaction<'_, '_, K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.raw.fmt(f)
    }
}

impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Reads and writes several keys in one step. Returns the result of `run` once the nodes that
    /// the table's [`Ack`](crate::Ack) asks for have its writes.
    ///
    /// `run` reads this node's copy, without a lock. The leader of the island makes all writes, if
    /// every key that `run` has read is unchanged there. Otherwise `run` is called again, so it
    /// must have no other effects. Each run costs a round trip to the leader. The run whose result
    /// or error is returned has seen one state of the table.
    ///
    /// Transactions and atomic operations are serializable within an island. Plain writes take part
    /// in that order only in an `ordered` table. In a table of several fragments, all keys must lie
    /// in the same one.
    ///
    /// # Errors
    ///
    /// The error of `run`, after which nothing is written, or a [`WriteError`]:
    /// [`Refused::Contended`](crate::Refused::Contended) if other writers were faster until the
    /// table's timeout.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
    /// #[derive(Debug, thiserror::Error)]
    /// enum PayError {
    ///     #[error("not enough coins")]
    ///     TooFew,
    ///     #[error(transparent)]
    ///     Table(#[from] tombolo::WriteError),
    /// }
    ///
    /// let coins = node.table::<String, u32>("coins").await?;
    /// coins.insert("ada", &10).await?;
    /// let left = coins.transaction(|t| {
    ///     let left = t.get("ada")?.unwrap_or(0).checked_sub(3).ok_or(PayError::TooFew)?;
    ///     let earned = t.get("grace")?.unwrap_or(0) + 3;
    ///     t.insert("ada", &left)?;
    ///     t.insert("grace", &earned)?;
    ///     Ok::<_, PayError>(left)
    /// });
    /// assert_eq!(left.await?, 7);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes all of its writes or none. Its result is lost, also a value that it has
    /// removed.
    pub async fn transaction<R, E: From<WriteError>>(
        &self,
        mut run: impl FnMut(&mut Transaction<'_, '_, K, V>) -> Result<R, E>,
    ) -> Result<R, E> {
        let mut typed = |raw: &mut data::Transaction<'_>| {
            let codec = &self.codec;
            let mut transaction = Transaction { raw, codec, first: None, types: PhantomData };
            (run(&mut transaction), transaction.first)
        };
        // A run that cannot write tells which fragment the transaction is about.
        let first = self.raw.fragments.as_ref().and_then(|_| self.raw.look(|at| typed(at).1));
        let part = self.raw.part(&first.unwrap_or_default());
        Ok(self.raw.propose(part, self.ack, self.timeout, |at| typed(at).0).await?.1)
    }
}

impl<K, V> Transaction<'_, '_, K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Returns the value of `key`.
    pub fn get<Q>(&mut self, key: &Q) -> Result<Option<V>, WriteError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let key = self.key(key)?;
        let decode = |text: data::Text<'_>| self.codec.decode_value(&key, text.bytes());
        Ok(self.raw.string(&key, |text| text.map(decode))?.transpose()?)
    }

    /// Returns true if `key` holds a value.
    pub fn contains<Q>(&mut self, key: &Q) -> Result<bool, WriteError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let key = self.key(key)?;
        Ok(self.raw.exists(&key))
    }

    /// Returns the time until the value of `key` expires, as [`Table::remaining`] does.
    pub fn remaining<Q>(&mut self, key: &Q) -> Result<Option<Duration>, WriteError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let key = self.key(key)?;
        let expires = self.raw.value(&key, |value| value.expires());
        Ok(expires.map(|at| at.duration_since(self.raw.now()).unwrap_or_default()))
    }

    /// Writes a record. It expires by the table's TTL, unless [`Transaction::touch`] follows.
    pub fn insert<Q, W>(&mut self, key: &Q, value: &W) -> Result<(), WriteError>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        let key = self.key(key)?;
        written(self.raw.put(&key, &self.codec.value::<V, _>(value)?, None))
    }

    /// Removes a key. Returns true if it held a value.
    pub fn remove<Q>(&mut self, key: &Q) -> Result<bool, WriteError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let key = self.key(key)?;
        let held = self.raw.exists(&key);
        written(self.raw.delete(&key)).map(|()| held)
    }

    /// Makes the value of `key` expire after `ttl`. Returns false if it has none.
    pub fn touch<Q>(&mut self, key: &Q, ttl: Duration) -> Result<bool, WriteError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let key = self.key(key)?;
        written(self.raw.set_expiry(&key, Some(later(self.raw.now(), ttl))))?;
        Ok(self.raw.exists(&key))
    }

    fn key<Q: Serialize + ?Sized>(&mut self, key: &Q) -> Result<Vec<u8>, WriteError> {
        let key = self.codec.key::<K, _>(key)?;
        self.first.get_or_insert_with(|| key.clone());
        Ok(key)
    }
}

/// Ignores the refusal of a write by the run that only finds the fragment.
fn written<T>(result: Result<T, data::TransactionError>) -> Result<(), WriteError> {
    match result {
        Ok(_) | Err(data::TransactionError::ReadOnly) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
