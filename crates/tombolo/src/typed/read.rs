//! Reading a typed table.

use super::walk::{Decode, Iter, Walked};
use super::{Source, Table};
use crate::codec::Codec;
use crate::codec::{DecodeError, EncodesAs};
use crate::table::dump::DumpError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tombolo_store::Kept;

/// Reads use this node's copy of the table. They take no lock and send no message, so they may miss
/// a recent write on another node. In a strict table, `table.latest().await?.get(key)` is a
/// linearizable read; see [`Table::latest`].
impl<K, V, S: Source> Table<K, V, S>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Returns the value of `key` from this node's copy, or `None` if the key does not exist, like
    /// `GET` in Redis. The call does not use the network. As with a `HashMap`, the key may be given
    /// in a borrowed form, `&str` for `String`: see [`EncodesAs`].
    ///
    /// # Errors
    ///
    /// [`DecodeError`] if the value is not a `V`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let ages = node.open::<tombolo::Table<String, u32>>("ages").await?;
    /// ages.insert("ada", &36).await?;
    /// assert_eq!(ages.get("ada")?, Some(36));
    /// assert_eq!(ages.get("grace")?, None);
    /// assert!(ages.contains("ada"));
    /// # Ok(())
    /// # }
    /// ```
    pub fn get<Q>(&self, key: &Q) -> Result<Option<V>, DecodeError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let read = |key: &[u8]| {
            self.source.value(&self.raw, key, |value| self.codec.decode_value(key, value))
        };
        self.codec.with_key::<K, _, _>(key, read).flatten().transpose()
    }

    /// Returns true if `key` exists. The value is not decoded.
    #[doc(alias = "contains_key")]
    pub fn contains<Q>(&self, key: &Q) -> bool
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let read = |key: &[u8]| self.source.value(&self.raw, key, |_| ());
        self.codec.with_key::<K, _, _>(key, read).flatten().is_some()
    }

    /// Returns the remaining TTL of `key`. Returns `None` if the key does not exist, or does not
    /// expire.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// # use tombolo::{Definition, Node, Table};
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let definition = Definition::new("codes").ttl(Duration::from_secs(60));
    /// let codes: Table<String, u32> = node.open(definition).await?;
    /// codes.insert("ada", &4711).await?;
    /// assert!(codes.remaining("ada") <= Some(Duration::from_secs(60)));
    /// codes.touch("ada", Duration::from_secs(600)).await?;
    /// assert!(codes.remaining("ada") > Some(Duration::from_secs(60)));
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "ttl")]
    pub fn remaining<Q>(&self, key: &Q) -> Option<Duration>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        self.source.remaining(&self.raw, &self.codec.lookup_key::<K, _>(key).ok()?)
    }
}

impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Returns the stored value of `key` without copying or decoding it. [`Ref::decode`] can then
    /// decode it as a type that borrows from the stored bytes, or that has only some of the fields.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct Page { title: String, body: String }
    ///
    /// #[derive(serde::Deserialize)]
    /// struct Title<'a> { title: &'a str }
    ///
    /// let pages = node.open::<tombolo::Table<String, Page>>("pages").await?;
    /// pages.insert("/", &Page { title: "Home".into(), body: "…".into() }).await?;
    /// let page = pages.get_ref("/").ok_or("it was inserted above")?;
    /// assert_eq!(page.decode::<Title>()?.title, "Home");
    /// # Ok(())
    /// # }
    /// ```
    pub fn get_ref<Q>(&self, key: &Q) -> Option<Ref<'_>>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let record = self.codec.with_key::<K, _, _>(key, |key| self.raw.get_record(key))??;
        Some(Ref { record, codec: &self.codec })
    }

    /// Iterates over all keys and values. A sorted table is returned in key order, and other tables
    /// in no particular order.
    ///
    /// The iterator takes no lock, and decodes one page of records at a time. So it does not delay
    /// writers, and does not copy the entire table. A key that exists during the entire iteration
    /// is returned exactly once, with the value that it has when its page is read. A key that is
    /// added or deleted meanwhile may or may not be returned.
    ///
    /// A record that cannot be decoded is returned as an error, and the iteration continues.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let ages = node.open::<tombolo::Table<String, u32>>("ages").await?;
    /// ages.insert("ada", &36).await?;
    /// ages.insert("grace", &85).await?;
    /// for record in ages.iter() {
    ///     let (name, age) = record?;
    ///     println!("{name} is {age}");
    /// }
    /// let names: Result<Vec<String>, _> = ages.keys().collect();
    /// assert_eq!(names?.len(), 2);
    /// # Ok(())
    /// # }
    /// ```
    pub fn iter(&self) -> impl Iterator<Item = Result<(K, V), DecodeError>> + use<K, V> {
        self.walk(Codec::pair)
    }

    /// Iterates over all keys. Values are not decoded.
    pub fn keys(&self) -> impl Iterator<Item = Result<K, DecodeError>> + use<K, V> {
        self.walk(|codec, key, _| codec.decode_key(key))
    }

    /// Fetches all keys and values from the copy on another node, for example to compare it with
    /// the local copy. `node` is the name of a connected node.
    ///
    /// The records are transferred in parts of 256 KiB, and the table's timeout applies to each
    /// part. Records that cannot be decoded as `K` and `V` are skipped without an error.
    ///
    /// # Errors
    ///
    /// [`DumpError`]; see its variants for the next step.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::Node;
    /// # let any = "127.0.0.1:0".parse()?;
    /// # let a = Node::builder().name("a").listen(any).start().await?;
    /// # let b = Node::builder().name("b").listen(any).join([a.status().address]).start().await?;
    /// let ages = b.open::<tombolo::Table<String, u32>>("ages").await?;
    /// ages.insert("ada", &36).await?;
    /// assert_eq!(ages.remote_dump("a").await?, [("ada".to_owned(), 36)]);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn remote_dump(&self, node: &str) -> Result<Vec<(K, V)>, DumpError> {
        let records = self.raw.remote_dump(node, self.timeout).await?;
        Ok(self.codec.pairs(&records))
    }

    /// Returns the number of keys. An expired key still counts until it is removed, a few seconds
    /// later. A key that is hidden, because its [owner is down](crate::OwnerDown::Hide) or its
    /// [lease](crate::Lease) has ended, does not count. Neither does a key that the table's
    /// conflict function has deleted.
    ///
    /// This normally takes constant time. It scans the table while a conflict function's result is
    /// provisional, and for a moment after a lease with many records has ended.
    pub fn len(&self) -> usize {
        self.raw.shown_len()
    }

    /// Returns true if the table has no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns a checksum of the table's content, to compare the copies on two nodes. If both nodes
    /// have applied the same writes, equal fingerprints mean that their copies are equal, and
    /// different fingerprints mean that the copies differ.
    pub fn fingerprint(&self) -> u64 {
        self.raw.fingerprint()
    }

    fn walk<T>(&self, decode: Decode<T>) -> Iter<T> {
        Iter::new(self.source(decode))
    }

    pub(super) fn source<T>(&self, decode: Decode<T>) -> Walked<T> {
        Walked { raw: self.raw.clone(), codec: self.codec.clone(), decode }
    }
}

/// A stored value that has not been decoded, from [`Table::get_ref`]. It keeps its content even if
/// the key is overwritten or deleted.
#[derive(Clone)]
pub struct Ref<'t> {
    record: Kept,
    codec: &'t Codec,
}

impl std::fmt::Debug for Ref<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ref").finish_non_exhaustive()
    }
}

impl Ref<'_> {
    /// Reads the value as a `T`, whose `&str` and `&[u8]` point into the table's memory.
    ///
    /// # Errors
    ///
    /// [`DecodeError`] if the value is not a `T`.
    #[inline]
    pub fn decode<'v, T: Deserialize<'v>>(&'v self) -> Result<T, DecodeError> {
        self.codec.decode_value(self.record.key(), self.record.entry().value.unwrap_or_default())
    }
}
