//! Writing to a typed table.

use super::Table;
use super::pending::{Insert, One, Write, write, write_all};
use crate::codec::packed::Packed;
use crate::codec::{DecodeError, EncodeError, EncodesAs, is_value};
use crate::model::receipt::{Ack, AckTimeout, Acked, Receipt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::borrow::Borrow;
use std::time::Duration;
use tombolo_data::{AtomicOp, Edit, Expect};

impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Writes a record, and waits until the nodes that the table's [`Ack`] asks for have it. By
    /// default these are all linked nodes. It costs one message for each node.
    ///
    /// # Errors
    ///
    /// [`WriteError`](crate::WriteError); each variant says whether the write was made.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let ages = node.table::<String, u32>("ages").await?;
    /// ages.insert("ada", &36).await?;
    /// assert_eq!(ages.get("ada")?, Some(36));
    /// # Ok(())
    /// # }
    /// ```
    pub fn insert<Q, W>(&self, key: &Q, value: &W) -> Insert
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        Insert::new(write(
            &self.raw,
            self.options(),
            self.one(key, value),
            |target, one, expiry| target.put(&one.key, &one.rest, expiry),
            |acked, _| acked,
        ))
    }

    /// Writes many records and waits once for all of them. They are encoded here and applied in one
    /// go, so write some thousand at a time. Readers may see some of them before the others.
    ///
    /// # Errors
    ///
    /// As [`Table::insert`]; if one of the records cannot be written, none is.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let ages = node.table::<String, u32>("ages").await?;
    /// ages.insert_many([("ada".to_owned(), 36), ("grace".to_owned(), 85)]).await?;
    /// ages.remove_many(["ada".to_owned(), "edsger".to_owned()]).await?;
    /// assert_eq!(ages.dump(), [("grace".to_owned(), 85)]);
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "extend")]
    pub fn insert_many<Q, W>(&self, records: impl IntoIterator<Item = (Q, W)>) -> Insert
    where
        Q: Borrow<K>,
        W: Borrow<V>,
    {
        Insert::new(write(
            &self.raw,
            self.options(),
            self.codec.records::<K, V>(records),
            |target, records, expiry| target.put_many(&records.iter().collect::<Vec<_>>(), expiry),
            |acked, _| acked,
        ))
    }

    /// Writes a record as [`Table::insert`] does, and returns the previous value as this node knew
    /// it. Reading and writing are one step on this node. Two nodes that put concurrently may both
    /// return the same previous value; `ordered` tables and atomic operations are exact.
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
    /// let ages = node.table::<String, u32>("ages").await?;
    /// assert_eq!(ages.replace("ada", &36).await?.previous?, None);
    /// assert_eq!(ages.replace("ada", &37).await?.previous?, Some(36));
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "put")]
    #[doc(alias = "swap")]
    pub fn replace<Q, W>(&self, key: &Q, value: &W) -> Insert<Replaced<V>>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W> + Send + 'static,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        let codec = self.codec.clone();
        let one = self.one(key, value);
        let key = one.as_ref().map(|one| one.key.clone()).unwrap_or_default();
        Insert::new(write(
            &self.raw,
            self.options(),
            one,
            |target, One { key, rest: value, .. }, expiry| {
                let put = Edit::Put { value: value[..].into(), expiry };
                target.execute(AtomicOp { tell_previous: true, ..AtomicOp::new(&key[..], put) })
            },
            move |acked, held| {
                let previous = held.map(|held| codec.decode_value(&key, &held)).transpose();
                Replaced { previous, acked }
            },
        ))
    }

    /// Deletes a key. If it holds nothing, nothing is sent, and [`Acked::receipt`] is `None`.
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
    /// let ages = node.table::<String, u32>("ages").await?;
    /// ages.insert("ada", &36).await?;
    /// assert!(ages.remove("ada").await?.receipt.is_some());
    /// assert!(ages.remove("ada").await?.receipt.is_none(), "it was gone");
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "delete")]
    pub fn remove<Q>(&self, key: &Q) -> Write
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        write(
            &self.raw,
            self.options(),
            One::of_key(&self.raw, self.codec.key::<K, _>(key)),
            |target, one, _| target.delete(&one.key),
            |acked, _| acked,
        )
    }

    /// Deletes many keys and waits once, for all of them.
    ///
    /// # Errors
    ///
    /// As [`Table::insert`]; if one of the keys cannot be deleted, none is.
    pub fn remove_many<Q: Borrow<K>>(&self, keys: impl IntoIterator<Item = Q>) -> Write {
        write_all(
            &self.raw,
            self.options(),
            self.codec.keys::<K>(keys),
            |_, key, _| key.len(),
            |target, key, _, _| target.delete(key),
        )
    }

    /// Deletes a record if this node holds it with exactly this value. Another value stays. Values
    /// are compared as [`Table::compare_and_set`] does.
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
    /// let ages = node.table::<String, u32>("ages").await?;
    /// ages.insert("ada", &37).await?;
    /// ages.remove_object("ada", &36).await?;
    /// assert!(ages.contains("ada"));
    /// # Ok(())
    /// # }
    /// ```
    pub fn remove_object<Q, W>(&self, key: &Q, value: &W) -> Write
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        self.delete_encoded(self.codec.packed::<K, V, _, _>(key, value))
    }

    /// Deletes each of the records that this node holds with exactly this value, and waits once for
    /// all.
    ///
    /// # Errors
    ///
    /// As [`Table::insert`]; if one of the records cannot be deleted, none is.
    pub fn remove_objects<Q, W>(&self, records: impl IntoIterator<Item = (Q, W)>) -> Write
    where
        Q: Borrow<K>,
        W: Borrow<V>,
    {
        self.delete_encoded(self.codec.records::<K, V>(records))
    }

    fn one<Q, W>(&self, key: &Q, value: &W) -> Result<One<Vec<u8>>, EncodeError>
    where
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        One::new(&self.raw, self.codec.key::<K, _>(key), || self.codec.value::<V, _>(value))
    }

    fn delete_encoded(&self, encoded: Result<Packed, EncodeError>) -> Write {
        write_all(
            &self.raw,
            self.options(),
            encoded,
            |_, key, _| key.len(),
            |target, key, value, _| {
                // Operations compare bytes, but an equal value may be encoded differently.
                let held = target.raw.get(key).filter(|held| is_value::<V>(held, value));
                let expect = Expect::Value(held.as_deref().unwrap_or(value).into());
                target.execute(AtomicOp { expect, ..AtomicOp::new(key, Edit::Delete) })
            },
        )
        .after_barrier(&self.raw)
    }

    /// Makes the value of a key expire after `ttl`. If the key holds nothing, nothing is sent, and
    /// [`Acked::receipt`] is `None`. With the policies `last_writer_wins` and `newest`, a
    /// concurrent write or delete on another node wins.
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
    /// let sessions = node.table::<u64, String>("sessions").await?;
    /// sessions.insert(&7, "ada").ttl(Duration::from_secs(10)).await?;
    /// sessions.touch(&7, Duration::from_secs(3_600)).await?;
    /// assert!(sessions.remaining(&7) > Some(Duration::from_secs(10)));
    /// assert!(sessions.touch(&8, Duration::from_secs(10)).await?.receipt.is_none());
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "expire")]
    pub fn touch<Q>(&self, key: &Q, ttl: Duration) -> Write
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let touched = write(
            &self.raw,
            self.options(),
            One::of_key(&self.raw, self.codec.key::<K, _>(key)),
            |target, One { key, .. }, expiry| {
                target.execute(AtomicOp::new(&key[..], Edit::Expire(expiry)))
            },
            |acked, _| acked,
        );
        Insert::new(touched).ttl(ttl).into_write()
    }

    /// Waits until an earlier write is acknowledged as `ack` requires. [`Acked`] has the receipt of
    /// a write.
    ///
    /// # Errors
    ///
    /// [`AckTimeout`] if the nodes do not acknowledge the write in time. The write goes on
    /// replicating.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn wait(
        &self,
        receipt: Receipt,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Acked, AckTimeout> {
        self.raw.acknowledged(receipt, ack, timeout).await
    }
}

/// Result of [`Table::replace`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Replaced<V> {
    /// Previous value of the key; `None` if the key held nothing. An error means that the value was
    /// not a `V`. The put was made all the same.
    pub previous: Result<Option<V>, DecodeError>,
    /// Nodes that acknowledged the put, and its receipt.
    pub acked: Acked,
}
