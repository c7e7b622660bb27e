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

/// Reads are local: no lock, no network, no await. So they may be stale. In a strict table, a read
/// after [`Table::latest`] is linearizable: `table.latest().await?.get(key)`.
impl<K, V, S: Source> Table<K, V, S>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Returns the value of `key` on this node. It costs a map lookup and a decode. As with a
    /// `HashMap`, the key may be given in a borrowed form, `&str` for `String`: see [`EncodesAs`].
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

    /// True if `key` holds a value. The value is not decoded.
    #[doc(alias = "contains_key")]
    pub fn contains<Q>(&self, key: &Q) -> bool
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let read = |key: &[u8]| self.source.value(&self.raw, key, |_| ());
        self.codec.with_key::<K, _, _>(key, read).flatten().is_some()
    }

    /// Returns the time until the value of `key` expires. `None` if the key holds nothing, or if
    /// its value does not expire.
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
    /// Returns the value of `key` as it is stored, without a copy. [`Ref::decode`] reads it as a
    /// type that borrows from it, and that may leave out fields.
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

    /// Iterates over all records.
    ///
    /// The iterator takes no lock. It reads and decodes one page of records at a time, so it delays
    /// no writer and does not copy a large table as a whole. A record that exists during the whole
    /// iteration comes exactly once, as it is when its page is read. A record that is added or
    /// deleted meanwhile may come or not. An ordered table comes in the order of its keys, others
    /// in no order.
    ///
    /// An item is an error if its record is of another type. The iteration goes on. Each record
    /// costs a decode.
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

    /// Returns all records of the linked node `node`, read over the link in parts of 256 KiB. The
    /// table's timeout is the limit for each part. Records of other types are left out.
    ///
    /// # Errors
    ///
    /// [`DumpError`]; each variant says what to do.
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
    /// A dropped call changes nothing.
    pub async fn remote_dump(&self, node: &str) -> Result<Vec<(K, V)>, DumpError> {
        let records = self.raw.remote_dump(node, self.timeout).await?;
        Ok(self.codec.pairs(&records))
    }

    /// Returns the number of records. An expired record counts until it is swept, some seconds
    /// later. A record that is hidden, because its owner is down or its lease has ended, does not.
    ///
    /// This takes constant time, but walks the table while a node that is down has hidden records,
    /// and for a moment after a lease with many records has ended.
    pub fn len(&self) -> usize {
        self.raw.shown_len()
    }

    /// True if no key holds a value.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the sum of hashes over the live records. Two nodes that have taken in the same
    /// writes have the same fingerprint exactly if their tables are equal.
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

/// A value as a table stores it; from [`Table::get_ref`]. It stays as it is when its key changes.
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
