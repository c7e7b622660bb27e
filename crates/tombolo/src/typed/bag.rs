//! [`Bag`], a typed table in which each key has a set of values (rule "Bags").
//!
//! Each value is a record of its own, whose stored key is composed of the bag's key and the value,
//! or the value's secondary key. So nodes can add values to one key concurrently without a
//! conflict. The code calls the values of a bag *objects*.

use super::read::{Iter, PageSource};
use super::write::KeyWrite;
use super::{Table, Write};
use crate::codec::{Codec, DecodeError, EncodeError, EncodesAs, PackedRecords, is_value};
use crate::lease::Lease;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::borrow::Borrow;
use std::ops::{Bound, ControlFlow};
use std::time::Duration;
use tombolo_data::encoding::composite;
use tombolo_data::{AtomicOp, Edit};
use tombolo_node::{Ack, DumpError, RawRecord, RawTable, Receipt, debug_as};

/// A replicated table in which each key has a set of values, also known as a multimap. For example,
/// the key `hall` can have one value for each user in that room. Method names call these values
/// *objects*.
///
/// Two values are equal if their encoded bytes are equal, and a key holds equal values only once.
/// So a struct with one more field is a different value. Each value is stored as its own record,
/// with its own expiry. Concurrent writes to one key conflict only if they concern the same value.
///
/// Open a bag with [`Node::open`](crate::Node::open). Cloning is cheap, and all clones refer to the
/// same bag.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use tombolo::Node;
/// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
/// let rooms = node.open::<tombolo::Bag<String, String>>("rooms").await?;
/// rooms.insert("hall", "ada").await?;
/// rooms.insert("hall", "grace").await?;
/// rooms.insert("tower", "ada").await?;
/// let mut hall = rooms.get_all("hall")?;
/// hall.sort();
/// assert_eq!(hall, ["ada", "grace"]);
/// assert_eq!(rooms.count("hall"), 2);
/// assert!(rooms.contains_object("tower", "ada"));
///
/// rooms.remove_object("hall", "grace").await?;
/// rooms.remove("tower").await?;
/// assert_eq!(rooms.len(), 1);
/// # Ok(())
/// # }
/// ```
pub struct Bag<K, V> {
    pub(crate) table: Table<K, V>,
}

debug_as!(Bag<K, V>, bag, name: bag.raw().name(), len: bag.raw().len());

impl<K, V> Clone for Bag<K, V> {
    fn clone(&self) -> Self {
        Bag { table: self.table.clone() }
    }
}

impl<K, V> Bag<K, V> {
    pub(crate) fn new(raw: RawTable, ack: Ack, timeout: Duration) -> Bag<K, V> {
        Bag { table: Table::new(raw, ack, timeout) }
    }

    /// Returns a handle to the same bag whose writes wait for the nodes given by `ack`, for at most
    /// `timeout`. To change this for one write, use [`Write::ack`] and [`Write::timeout`].
    #[must_use]
    pub fn with_ack(&self, ack: Ack, timeout: Duration) -> Bag<K, V> {
        Bag { table: self.table.with_ack(ack, timeout) }
    }

    /// Returns the underlying table of bytes.
    pub(crate) fn raw(&self) -> &RawTable {
        &self.table.raw
    }
}

/// Writes. Their error is [`WriteError`](crate::WriteError), whose variants say whether the write
/// was made.
impl<K, V> Bag<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Adds a value to `key`. If the key already has this value, the value is written again: its
    /// expiry is reset, and it survives a concurrent delete on another node.
    pub fn insert<Q, W>(&self, key: &Q, object: &W) -> Write<'static>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        self.add("insert", self.table.codec.packed::<K, V, _, _>(key, object))
    }

    /// Adds many pairs of key and value, and waits for the acknowledgements only once. If any pair
    /// cannot be added, nothing is written.
    pub fn insert_many<Q, W>(&self, objects: impl IntoIterator<Item = (Q, W)>) -> Write<'static>
    where
        Q: Borrow<K>,
        W: Borrow<V>,
    {
        self.add("insert_many", self.table.codec.records::<K, V>(objects))
    }

    /// Deletes all values of `key` that this node has. A value that another node adds concurrently
    /// survives. If the key has no values, nothing is replicated, and
    /// [`Acked::receipt`](crate::Acked::receipt) is `None`.
    ///
    /// With [`Write::lease`], deletes only what that lease has added.
    #[doc(alias = "delete")]
    pub fn remove<Q>(&self, key: &Q) -> Write<'static>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let one = KeyWrite::of_key(&self.table.raw, self.table.codec.lookup_key::<K, _>(key));
        let remove = self.table.call("remove");
        remove.plain(one, |target, one| match target.removes_only_leased {
            true => target.delete(&one.key),
            false => target.bag(|raw| raw.remove(&one.key)),
        })
    }

    /// Deletes one value of `key`. If the key does not have this value, nothing is replicated, and
    /// [`Acked::receipt`](crate::Acked::receipt) is `None`. The call also finds an equal value that
    /// an older version of your type has stored with different bytes. To do so, it reads all values
    /// of the key whenever there is no exact match.
    ///
    /// With [`Write::lease`], deletes only the copy that this lease has added. The value stays
    /// visible while another lease or node has a copy. The result has a receipt if this lease had a
    /// copy.
    pub fn remove_object<Q, W>(&self, key: &Q, object: &W) -> Write<'static>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        self.remove_encoded("remove_object", self.table.codec.packed::<K, V, _, _>(key, object))
    }

    /// Deletes many pairs of key and value, and waits for the acknowledgements only once. If any
    /// pair cannot be deleted, nothing is deleted.
    pub fn remove_objects<Q, W>(&self, objects: impl IntoIterator<Item = (Q, W)>) -> Write<'static>
    where
        Q: Borrow<K>,
        W: Borrow<V>,
    {
        self.remove_encoded("remove_objects", self.table.codec.records::<K, V>(objects))
    }

    /// Creates a lease, like [`Table::lease`]. If several leases add the same value, the value
    /// stays until the last of them ends.
    pub fn lease(&self, term: Duration) -> Write<'static, Lease> {
        self.table.lease(term)
    }

    /// Waits for acknowledgements of an earlier write, like [`Table::acknowledged`].
    pub fn acknowledged(&self, receipt: Receipt) -> Write<'static> {
        self.table.acknowledged(receipt)
    }

    fn add(
        &self,
        call: &'static str,
        encoded: Result<PackedRecords, EncodeError>,
    ) -> Write<'static> {
        self.table.call(call).plain(encoded, |target, objects| {
            if let Some(expires) = target.direct() {
                return target.bag(|raw| raw.add_many(objects.iter(), expires));
            }
            let placed: Vec<_> =
                objects.iter().map(|it| target.raw.record_of_object(it.0, it.1)).collect();
            target.put_many(&placed.iter().map(|it| (&it.0[..], it.1)).collect::<Vec<_>>())
        })
    }

    fn remove_encoded(
        &self,
        call: &'static str,
        encoded: Result<PackedRecords, EncodeError>,
    ) -> Write<'static> {
        self.table.call(call).each(encoded, RawTable::object_size, |target, key, object| {
            // A lease belongs to one process, so all its objects have this version's encoding.
            if target.removes_only_leased {
                return target.execute(AtomicOp::new(key, Edit::RemoveMember(object.into())));
            }
            target.bag(|raw| {
                let mut last = raw.remove_object(key, object)?;
                if last.is_none() && raw.is_typed() {
                    for stored in Self::in_other_forms(raw, key, object) {
                        last = raw.remove_object(key, &stored)?.or(last);
                    }
                }
                Ok(last)
            })
        })
    }

    /// Returns the stored objects of a key that decode to the same value as `object`, although
    /// another version of the application may have written them with other fields.
    fn in_other_forms(raw: &RawTable, key: &[u8], object: &[u8]) -> Vec<Vec<u8>> {
        let mut objects = raw.objects(key);
        objects.retain(|stored| is_value::<V>(stored, object));
        objects
    }
}

/// Reads use this node's copy of the bag. They take no lock and send no message.
impl<K, V> Bag<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Returns all values of `key`, in no particular order.
    ///
    /// # Errors
    ///
    /// [`DecodeError`] if a value cannot be decoded as a `V`.
    pub fn get_all<Q>(&self, key: &Q) -> Result<Vec<V>, DecodeError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let mut objects = Vec::new();
        // A key that cannot be encoded has no objects.
        self.table.codec.with_key::<K, _, _>(key, |key| {
            self.table.raw.for_objects(key, |object| {
                objects.push(self.table.codec.decode_value(key, object))
            });
        });
        objects.into_iter().collect()
    }

    /// Returns the number of values of `key`. This takes logarithmic time, and is exact: expired
    /// and hidden values do not count.
    ///
    /// After a lease with many values has ended, the first call may take about 4 µs for each of
    /// them.
    pub fn count<Q>(&self, key: &Q) -> usize
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let count = |key: &[u8]| self.table.raw.count_objects(key);
        self.table.codec.with_key::<K, _, _>(key, count).unwrap_or(0)
    }

    /// Returns true if `key` has at least one value.
    pub fn contains<Q>(&self, key: &Q) -> bool
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        self.count(key) > 0
    }

    /// Returns true if `key` has this value. A value that an older version of the type wrote with
    /// different fields does not match.
    pub fn contains_object<Q, W>(&self, key: &Q, object: &W) -> bool
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        let encoded = self.table.codec.record::<K, V, _, _>(key, object);
        encoded.is_ok_and(|(key, object)| self.table.raw.contains_object(&key, &object))
    }

    /// Returns the remaining TTL of one value. Returns `None` if the key does not have this value,
    /// or if the value does not expire.
    pub fn remaining<Q, W>(&self, key: &Q, object: &W) -> Option<Duration>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
        Q: Serialize + ?Sized,
        W: Serialize + ?Sized,
    {
        let (key, object) = self.table.codec.record::<K, V, _, _>(key, object).ok()?;
        let expires = self.table.raw.object_expires(&key, &object)?;
        Some(self.table.raw.time_until(expires))
    }

    /// Iterates over all pairs of key and value. The values of one key are returned consecutively.
    /// See [`Table::iter`] for what happens with concurrent writes.
    pub fn iter(&self) -> impl Iterator<Item = Result<(K, V), DecodeError>> + use<K, V> {
        Iter::new(self.table.source(if self.table.raw.has_secondary_key() {
            |codec, composite, object| codec.pair(&split(codec, composite)?.0, object)
        } else {
            |codec, composite, _| {
                let (key, object) = split(codec, composite)?;
                codec.pair(&key, object)
            }
        }))
    }

    /// Iterates over the keys that have at least one value. Each key is returned once, and costs
    /// one lookup.
    pub fn keys(&self) -> impl Iterator<Item = Result<K, DecodeError>> + use<K, V> {
        let source = self.table.source(|codec, key, _| codec.decode_key(key));
        BagKeys { source, from: Bound::Unbounded }
    }

    /// Fetches all pairs of key and value from the copy on the connected node `node`, like
    /// [`Table::remote_dump`].
    ///
    /// # Errors
    ///
    /// [`DumpError`]; see its variants for the next step.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn remote_dump(&self, node: &str) -> Result<Vec<(K, V)>, DumpError> {
        self.table.remote_dump(node).await
    }

    /// Returns the total number of values under all keys. An expired value still counts until it is
    /// removed, a few seconds later. A value that is hidden, because all its owners are down or
    /// their leases have ended, does not count.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Returns true if the bag has no values.
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }

    /// Returns a checksum of the bag's content, to compare the copies on two nodes. If both nodes
    /// have applied the same writes, equal fingerprints mean that their copies are equal, and
    /// different fingerprints mean that the copies differ.
    pub fn fingerprint(&self) -> u64 {
        self.table.fingerprint()
    }
}

type KeyAndObject<'c> = (std::borrow::Cow<'c, [u8]>, &'c [u8]);

fn split<'c>(codec: &Codec, composite: &'c [u8]) -> Result<KeyAndObject<'c>, DecodeError> {
    composite::decode(composite)
        .ok_or_else(|| codec.error(composite, &[], "it is not a value of a bag"))
}

/// Iterates over the keys of a bag, each once.
struct BagKeys<K> {
    source: PageSource<K>,
    from: Bound<Vec<u8>>,
}

impl<K> Iterator for BagKeys<K> {
    type Item = Result<K, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        let PageSource { raw, codec, decode } = &self.source;
        let mut found = None;
        let visit = |composite: &[u8], _: RawRecord<'_>| {
            found = Some(composite.to_vec());
            ControlFlow::Break(())
        };
        let from = self.from.as_ref();
        raw.in_order(from.map(Vec::as_slice), Bound::Unbounded, false, visit);
        let composite = found?;
        let key = match split(codec, &composite) {
            Ok((key, _)) => key,
            Err(error) => {
                // Skip the invalid record, or the next call would find it again.
                self.from = Bound::Excluded(composite);
                return Some(Err(error));
            }
        };
        let mut prefix = Vec::new();
        composite::prefix(&mut prefix, &key);
        // Skips the other objects of the key. The prefix ends in zeros, so it always has an upper
        // bound.
        self.from = match composite::upper(&prefix) {
            Bound::Excluded(beyond) => Bound::Included(beyond),
            _ => Bound::Excluded(prefix),
        };
        Some(decode(codec, &key, &[]))
    }
}

impl<K, V> Bag<K, V>
where
    K: Serialize + DeserializeOwned,
    V: Serialize + DeserializeOwned,
{
    /// Automatically removes the values that belong to a node that is down, like
    /// [`Table::remove_when_down`]. `belongs` is called for each value.
    pub fn remove_when_down(&self, belongs: impl Fn(&str, &K, &V) -> bool + Send + Sync + 'static) {
        self.table.remove_when_down(belongs);
    }
}

/// Borrows the table of bytes of the crate `tombolo-node`, whose API any release may change.
impl<K, V> AsRef<RawTable> for Bag<K, V> {
    fn as_ref(&self) -> &RawTable {
        &self.table.raw
    }
}
