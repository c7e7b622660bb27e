//! Writing to a typed table.

use super::target::One;
use super::{Table, Write};
use crate::codec::EncodesAs;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::borrow::Borrow;
use std::time::Duration;
use tombolo_data::{AtomicOp, Edit, Expiry};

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
    /// [`WriteError`](crate::WriteError). Its variants say whether the write was applied.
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
        let one = One::new(&self.raw, self.codec.key::<K, _>(key), value);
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
        let one = One::of_key(&self.raw, self.codec.lookup_key::<K, _>(key));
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
        let one = One::of_key(&self.raw, self.codec.lookup_key::<K, _>(key));
        let touch = self.call("touch").plain(one, |target, one| {
            target.execute(AtomicOp::new(&one.key[..], Edit::Expire(target.expiry)))
        });
        touch.expiring(ttl.into().map_or(Expiry::Default, Expiry::In))
    }
}
