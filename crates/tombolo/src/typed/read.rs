//! The reads of a typed table: single keys, iteration, and the ranges and prefixes of a sorted
//! table.
//!
//! The reads of single keys are generic over a [`Source`], so that the same methods work on the
//! table and inside a transaction. An [`Iter`] copies a page of records at a time, so that others
//! can write meanwhile.

use super::{Source, Table};
use crate::codec::{Codec, DecodeError, EncodesAs};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::ops::{Bound, ControlFlow, RangeBounds};
use std::time::Duration;
use tombolo_core::Kind;
use tombolo_data::encoding::composite;
use tombolo_node::{DumpError, RawTable, ReadError};
use tombolo_store::OwnedRecord;

/// Number of records in the first page. Each page has twice as many as the one before it.
const FIRST_PAGE_SIZE: usize = 64;

/// Maximum number of records in a page.
const MAX_PAGE_SIZE: usize = 1024;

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
    /// part.
    ///
    /// # Errors
    ///
    /// [`DumpError`]; see its variants for the next step. [`DumpError::Decode`] names the first
    /// record that cannot be decoded as `K` and `V`.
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
        Ok(self.codec.pairs(&records)?)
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

    pub(super) fn source<T>(&self, decode: Decode<T>) -> PageSource<T> {
        PageSource { raw: self.raw.clone(), codec: self.codec.clone(), decode }
    }
}

/// A stored value that has not been decoded, from [`Table::get_ref`]. It keeps its content even if
/// the key is overwritten or deleted.
#[derive(Clone)]
pub struct Ref<'t> {
    record: OwnedRecord,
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

/// Range reads, for tables that are [sorted](crate::Definition::sorted) by key.
///
/// Keys sort as a derived `Ord` would sort them: numbers by value, strings and lists
/// lexicographically, `None` before `Some`, tuples and structs field by field, enums in the order
/// of their variants, and floats by `total_cmp`. `std::cmp::Reverse` has no effect, because serde
/// does not see it.
impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Iterates over the records whose keys lie in `bounds`, in order; [`rev`](Iterator::rev)
    /// begins with the greatest key. Finding the first record takes logarithmic time.
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the table is not [sorted](crate::Definition::sorted), or a bound cannot be
    /// encoded.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::{Definition, Node, Table};
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let definition = Definition::new("moves").sorted();
    /// let moves: Table<(String, i32), String> = node.open(definition).await?;
    /// let key = |game: &str, number| (game.to_owned(), number);
    /// moves.insert(&key("b", 1), "d4").await?;
    /// moves.insert(&key("a", 2), "e5").await?;
    /// moves.insert(&key("a", -1), "start").await?;
    /// moves.insert(&key("a", 10), "0-0").await?;
    /// let of_a = moves.range(key("a", i32::MIN)..key("b", i32::MIN))?;
    /// let of_a = of_a.map(|record| record.map(|(_, text)| text)).collect::<Result<Vec<_>, _>>()?;
    /// assert_eq!(of_a, ["start", "e5", "0-0"]);
    ///
    /// let last_of_a = moves.range(..key("b", i32::MIN))?.next_back().transpose()?;
    /// assert_eq!(last_of_a, Some((key("a", 10), "0-0".to_owned())));
    /// # Ok(())
    /// # }
    /// ```
    pub fn range<B: RangeBounds<K>>(
        &self,
        bounds: B,
    ) -> Result<
        impl DoubleEndedIterator<Item = Result<(K, V), DecodeError>> + use<K, V, B>,
        ReadError,
    > {
        if !self.codec.is_ordered() {
            return Err(ReadError::NotSorted(self.raw.kind()));
        }
        let encode = |bound: Bound<&K>| match bound {
            Bound::Unbounded => Ok(Bound::Unbounded),
            Bound::Included(key) => self.codec.lookup_key::<K, _>(key).map(Bound::Included),
            Bound::Excluded(key) => self.codec.lookup_key::<K, _>(key).map(Bound::Excluded),
        };
        let from = encode(bounds.start_bound())?;
        let to = encode(bounds.end_bound())?;
        Ok(Range::new(self.source(Codec::pair), from, to))
    }
}

/// Says that a key type can be searched by a prefix of type `P`, in [`Table::prefix`].
///
/// The prefix of a `String` is a `str`. The prefix of a tuple is a tuple of references to its first
/// fields. For example, `(&str,)` is a prefix of `(String, u32)`.
pub trait BeginsWith<P: ?Sized> {
    /// The number of bytes at the end of an encoded prefix that only mark its end. They are left
    /// out when the prefix is compared with a key.
    const END: usize = 0;
}

impl BeginsWith<str> for String {
    const END: usize = composite::END_LEN;
}

macro_rules! tuples {
    ($(($($first:ident $prefix:ident),+; $($rest:ident),+))*) => {
        $(impl<$($first, $prefix: ?Sized,)+ $($rest),+> BeginsWith<($(&$prefix,)+)>
            for ($($first,)+ $($rest),+,)
        where
            $($first: EncodesAs<$prefix>),+
        {
        })*
    };
}

tuples! {
    (A P; B)
    (A P; B, C)
    (A P, B Q; C)
    (A P; B, C, D)
    (A P, B Q; C, D)
    (A P, B Q, C R; D)
}

impl<K, V> Table<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Iterates over the records of a sorted table whose keys begin with `prefix`, in order.
    ///
    /// # Errors
    ///
    /// [`ReadError`] if the table is not [sorted](crate::Definition::sorted), or the prefix cannot
    /// be encoded.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::{Definition, Node, Table};
    /// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
    /// let definition = Definition::new("rooms").sorted();
    /// let rooms: Table<(String, u32), String> = node.open(definition).await?;
    /// rooms.insert(&("lobby".to_owned(), 1), "ada").await?;
    /// rooms.insert(&("lobby".to_owned(), 2), "grace").await?;
    /// rooms.insert(&("lobby 2".to_owned(), 1), "edsger").await?;
    /// assert_eq!(rooms.prefix(&("lobby",))?.count(), 2);
    ///
    /// let definition = Definition::new("flags").sorted();
    /// let flags: Table<String, bool> = node.open(definition).await?;
    /// flags.insert("shop/new", &true).await?;
    /// assert_eq!(flags.prefix("shop/")?.count(), 1);
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "scan_prefix")]
    pub fn prefix<P>(
        &self,
        prefix: &P,
    ) -> Result<
        impl DoubleEndedIterator<Item = Result<(K, V), DecodeError>> + use<K, V, P>,
        ReadError,
    >
    where
        K: BeginsWith<P>,
        P: Serialize + ?Sized,
    {
        let from = self.encode_prefix(prefix)?;
        let to = composite::upper(&from);
        Ok(Range::new(self.source(Codec::pair), Bound::Included(from), to))
    }

    /// Returns the byte prefix shared by exactly those encoded keys that begin with `prefix`.
    pub(crate) fn encode_prefix<P>(&self, prefix: &P) -> Result<Vec<u8>, ReadError>
    where
        K: BeginsWith<P>,
        P: Serialize + ?Sized,
    {
        if !self.codec.is_ordered() {
            return Err(ReadError::NotSorted(self.raw.kind()));
        }
        let mut bytes = self.codec.key_prefix(prefix)?;
        // Strip the terminator of an encoded string, so that the prefix also matches longer
        // strings.
        bytes.truncate(bytes.len() - if self.raw.is_typed() { K::END } else { 0 });
        Ok(bytes)
    }
}

/// Function that makes an item from a record's key and value.
pub(super) type Decode<T> = fn(&Codec, &[u8], &[u8]) -> Result<T, DecodeError>;

/// Table to iterate over, and the function that decodes its records.
pub(super) struct PageSource<T> {
    pub(super) raw: RawTable,
    pub(super) codec: Codec,
    pub(super) decode: Decode<T>,
}

/// Iterates over a table, with the guarantees of [`Table::iter`].
///
/// An iterator holds no lock between two items. It copies a page of records at a time, and
/// remembers where to continue: a scan cursor in an unsorted table, or the last key in a sorted
/// one.
pub(super) struct Iter<T>(IterKind<T>);

enum IterKind<T> {
    Scan(Scan<T>),
    Range(Range<T>),
}

struct Scan<T> {
    source: PageSource<T>,
    page: VecDeque<Result<T, DecodeError>>,
    /// Cursor of the next page; `None` at the end.
    cursor: Option<u64>,
    size: usize,
}

impl<T> Iter<T> {
    pub(super) fn new(source: PageSource<T>) -> Iter<T> {
        Iter(match source.raw.kind() {
            Kind::Set => IterKind::Scan(Scan {
                source,
                page: VecDeque::new(),
                cursor: Some(0),
                size: FIRST_PAGE_SIZE,
            }),
            // In key order, the objects of one key of a bag are adjacent.
            Kind::OrderedSet | Kind::Bag => {
                IterKind::Range(Range::new(source, Bound::Unbounded, Bound::Unbounded))
            }
        })
    }
}

impl<T> Iterator for Iter<T> {
    type Item = Result<T, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        match &mut self.0 {
            IterKind::Scan(scan) => scan.next(),
            IterKind::Range(range) => range.next(),
        }
    }
}

impl<T> Scan<T> {
    fn next(&mut self) -> Option<Result<T, DecodeError>> {
        loop {
            if let Some(item) = self.page.pop_front() {
                return Some(item);
            }
            let PageSource { raw, codec, decode } = &self.source;
            let next = raw.scan(self.cursor?, self.size, |key, record| {
                self.page.push_back(decode(codec, key, record.value));
            });
            self.cursor = (next != 0).then_some(next);
            // The first pages are small, because the caller may stop after a few records.
            self.size = (self.size * 2).min(MAX_PAGE_SIZE);
        }
    }
}

/// Iterates over an ordered table in the order of the keys, from either end
/// ([`rev`](Iterator::rev) goes from the greatest key to the lowest).
///
/// While others write, it gives the same guarantees as `Iter`.
pub(super) struct Range<T> {
    source: PageSource<T>,
    /// Bounds of the keys that were not read yet: `from` and `to`.
    from: Bound<Vec<u8>>,
    to: Bound<Vec<u8>>,
    /// Records that were read from the front and not yet returned, in ascending order.
    front: VecDeque<Result<T, DecodeError>>,
    /// Records that were read from the back and not yet returned, in descending order.
    back: VecDeque<Result<T, DecodeError>>,
    size: usize,
    /// True once the whole range has been read from the table.
    done: bool,
}

impl<T> Range<T> {
    pub(super) fn new(source: PageSource<T>, from: Bound<Vec<u8>>, to: Bound<Vec<u8>>) -> Range<T> {
        Range {
            source,
            from,
            to,
            front: VecDeque::new(),
            back: VecDeque::new(),
            size: FIRST_PAGE_SIZE,
            done: false,
        }
    }

    fn read(&mut self, backwards: bool) {
        let PageSource { raw, codec, decode } = &self.source;
        let page = if backwards { &mut self.back } else { &mut self.front };
        let mut left = self.size;
        let mut last = None;
        let visit = |key: &[u8], record: tombolo_node::RawRecord<'_>| {
            page.push_back(decode(codec, key, record.value));
            left -= 1;
            if left > 0 {
                return ControlFlow::Continue(());
            }
            last = Some(Bound::Excluded(key.to_vec()));
            ControlFlow::Break(())
        };
        let from = self.from.as_ref().map(Vec::as_slice);
        let to = self.to.as_ref().map(Vec::as_slice);
        raw.in_order(from, to, backwards, visit);
        // A page that is not full has reached the other end.
        match last {
            None => self.done = true,
            Some(last) if backwards => self.to = last,
            Some(last) => self.from = last,
        }
        self.size = (self.size * 2).min(MAX_PAGE_SIZE);
    }
}

impl<T> Iterator for Range<T> {
    type Item = Result<T, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.front.is_empty() && !self.done {
            self.read(false);
        }
        // The remaining records may be in a page that was read from the other end.
        self.front.pop_front().or_else(|| self.back.pop_back())
    }
}

impl<T> DoubleEndedIterator for Range<T> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.back.is_empty() && !self.done {
            self.read(true);
        }
        // The remaining records may be in a page that was read from the other end.
        self.back.pop_front().or_else(|| self.front.pop_back())
    }
}
