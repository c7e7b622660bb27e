//! [`Stream`], a database's append-only log with consumer groups.
//!
//! The leader executes every write to a stream, and returns its result in the postcard format.

use super::key::{KeyHandle, handle};
use crate::codec::{self, DecodeError, EncodeError, EncodesAs};
use crate::typed::{Source, Write, WriteOptions};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tombolo_data::{AtomicOp, AtomicResult, Edit, Expect, Order, StreamId};
use tombolo_node::{ReadError, WriteError};

/// Entries with their ids. Each entry is decoded separately, so that one with other types does not
/// hide the rest.
type Entries<K, V> = Vec<(StreamId, Result<Vec<(K, V)>, DecodeError>)>;

handle! {
    /// An append-only log in a [`Database`](crate::Database), like a Redis stream. Entries are
    /// sorted by id, and each has fields with a name and a value. After a network partition, the
    /// entries of both sides are kept.
    ///
    /// Each reader can track its own position with [`Stream::after`], or several consumers can
    /// share the work in a *consumer group*. A group delivers each entry at least once: the entry
    /// stays pending until it is acknowledged, and another consumer can claim it. The leader
    /// executes all writes to a stream.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
    /// let orders = node.open::<tombolo::Database>("shop").await?.stream::<String, u32>("orders");
    /// orders.create_group("packers").await?;
    /// orders.push([("apples", &3), ("pears", &1)]).await?;
    /// let minute = std::time::Duration::from_secs(60);
    /// for (id, fields) in orders.wait_deliver("packers", "ada", 10, minute).await? {
    ///     assert_eq!(fields?[0], ("apples".to_owned(), 3));
    ///     orders.acknowledge("packers", id).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    Stream<K, V>
}

impl<K: DeserializeOwned, V: DeserializeOwned, S: Source> Stream<K, V, S> {
    /// Returns the number of entries. This takes constant time.
    pub fn len(&self) -> Result<usize, ReadError> {
        Ok(stored(&self.target, &self.source)?.len())
    }

    /// Returns true if there are no entries.
    pub fn is_empty(&self) -> Result<bool, ReadError> {
        Ok(self.len()? == 0)
    }

    /// Returns the highest id that the stream has ever had, even if that entry was removed. Pass it
    /// to [`Stream::after`] to read only new entries.
    pub fn last_id(&self) -> Result<StreamId, ReadError> {
        Ok(stored(&self.target, &self.source)?.last_id())
    }

    /// Returns up to `count` entries whose ids are greater than `id`, like `XREAD`. Pass
    /// [`StreamId::MIN`] to start at the beginning.
    ///
    /// When a network partition heals, entries from the other side may have lower ids than your
    /// position, so you would miss them. Use a consumer group if no entry may be missed.
    #[doc(alias = "xread", alias = "xrange")]
    pub fn after(&self, id: StreamId, count: usize) -> Result<Entries<K, V>, ReadError> {
        let stream = stored(&self.target, &self.source)?;
        let entries = stream.after(id).take(count);
        Ok(entries.map(|entry| (entry.id, decode(&self.target, entry.fields()))).collect())
    }
}

impl<K: DeserializeOwned + 'static, V: DeserializeOwned + 'static> Stream<K, V> {
    /// Like [`Stream::after`], but waits for an entry for at most `limit`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn wait_after(
        &self,
        id: StreamId,
        count: usize,
        limit: Duration,
    ) -> Result<Entries<K, V>, ReadError> {
        let is_here = || {
            stored(&self.target, &self.source)
                .is_ok_and(|it| it.last().is_some_and(|last| last.id > id))
        };
        // An error ends the wait, and the read below returns it.
        let attempt = || async { Ok(self.after(id, 1).map_or(Some(()), |it| some(it).map(drop))) };
        _ = self.target.wait(limit, None, is_here, attempt).await;
        self.after(id, count)
    }

    /// Appends an entry with the given fields, like `XADD`, and returns its id. An entry needs at
    /// least one field.
    #[doc(alias = "xadd")]
    pub fn push<'f, Q, B>(
        &self,
        fields: impl IntoIterator<Item = (&'f Q, &'f B)>,
    ) -> Write<'static, StreamId>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<B>,
        Q: Serialize + ?Sized + 'f,
        B: Serialize + ?Sized + 'f,
    {
        let encode = |(name, value)| {
            Ok([codec::encode_plain::<K, _>(name)?, codec::encode_plain::<V, _>(value)?])
        };
        let fields_flat: Result<Vec<_>, _> = fields.into_iter().map(encode).collect();
        self.change(
            "push",
            fields_flat.map(|fields_flat| Edit::AddEntry(fields_flat.into_flattened())),
        )
    }

    /// Removes an entry. Returns true if it was there.
    #[doc(alias = "xdel")]
    pub fn remove(&self, id: StreamId) -> Write<'static, bool> {
        self.change("remove", Ok(Edit::RemoveEntry(id)))
    }

    /// Removes all entries except the newest `count`, like `XTRIM`. Returns the number of removed
    /// entries.
    #[doc(alias = "xtrim")]
    pub fn trim(&self, count: usize) -> Write<'static, usize> {
        self.change("trim", Ok(Edit::TrimEntries(count)))
    }

    /// Creates a consumer group that starts at the first entry of the stream. Returns false if the
    /// group already exists.
    #[doc(alias = "xgroup")]
    pub fn create_group(&self, group: &str) -> Write<'static, bool> {
        self.change("create_group", Ok(Edit::CreateGroup(group.into())))
    }

    /// Removes a consumer group with its list of pending entries. Returns true if the group
    /// existed.
    pub fn remove_group(&self, group: &str) -> Write<'static, bool> {
        self.change("remove_group", Ok(Edit::RemoveGroup(group.into())))
    }

    /// Delivers up to `count` new entries of the group to `consumer`, like `XREADGROUP`. The
    /// entries then stay pending until you [acknowledge](Stream::acknowledge) them, even if this
    /// call returns an error.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, its entries stay pending. For one minute, this node returns them
    /// to the next call with the same arguments. After that, use [`Stream::claim`] to get them.
    #[doc(alias = "xreadgroup")]
    pub fn deliver(
        &self,
        group: &str,
        consumer: &str,
        count: usize,
    ) -> Write<'static, Entries<K, V>> {
        let deliver = Edit::Deliver { group: group.into(), consumer: consumer.into(), count };
        self.entries("deliver", group, consumer, deliver, None)
    }

    /// Like [`Stream::deliver`], but waits up to `limit` for an entry, as
    /// [`List::wait_pop_front`](crate::List::wait_pop_front) does.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, its entries stay pending. For one minute, this node returns them
    /// to the next call with the same arguments. After that, use [`Stream::claim`] to get them.
    pub fn wait_deliver(
        &self,
        group: &str,
        consumer: &str,
        count: usize,
        limit: Duration,
    ) -> Write<'static, Entries<K, V>> {
        let deliver = Edit::Deliver { group: group.into(), consumer: consumer.into(), count };
        self.entries("wait_deliver", group, consumer, deliver, Some(limit))
    }

    /// Transfers to `consumer` up to `count` pending entries that were delivered at least `idle`
    /// ago, like `XAUTOCLAIM`. Call this periodically, to take over the entries of consumers that
    /// have crashed. Takes time proportional to the number of pending entries.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, its entries stay pending. For one minute, this node returns them
    /// to the next call with the same arguments. After that, use [`Stream::claim`] to get them.
    #[doc(alias = "xautoclaim")]
    pub fn claim(
        &self,
        group: &str,
        consumer: &str,
        count: usize,
        idle: Duration,
    ) -> Write<'static, Entries<K, V>> {
        let claim = Edit::Claim { group: group.into(), consumer: consumer.into(), count, idle };
        self.entries("claim", group, consumer, claim, None)
    }

    /// Marks an entry as processed by the group, like `XACK`. Returns true if the entry was
    /// pending.
    #[doc(alias = "xack")]
    pub fn acknowledge(&self, group: &str, id: StreamId) -> Write<'static, bool> {
        self.change("acknowledge", Ok(Edit::Acknowledge(group.into(), id)))
    }

    fn change<T: DeserializeOwned + 'static>(
        &self,
        call: &'static str,
        edit: Result<Edit, EncodeError>,
    ) -> Write<'static, T> {
        self.target.edit_if(call, (Order::Leader, Expect::Anything), edit, |_, it| result_of(it))
    }

    /// Returns the write that delivers entries to a consumer. With a `limit`, the write waits that
    /// long for entries to arrive.
    fn entries(
        &self,
        call: &'static str,
        group: &str,
        consumer: &str,
        edit: Edit,
        limit: Option<Duration>,
    ) -> Write<'static, Entries<K, V>> {
        let group = group.as_bytes().to_vec();
        let consumer = consumer.as_bytes().to_vec();
        let output = |target: &KeyHandle, result| Ok(decoded(target, &result_of(result)?));
        self.target.write(
            call,
            Ok(self.target.op(edit)),
            output,
            move |target, ops, it| async move {
                it.refuse_lease()?;
                let attempt = || async {
                    deliver_entries(&target, &group, &consumer, &ops, it).await.map(some)
                };
                let next = |stream: tombolo_data::Stream| stream.group(&group)?.next_id();
                let is_here = || stored(&target, &()).ok().and_then(next).is_some();
                let delivered = match limit {
                    None => attempt().await?,
                    Some(limit) => target.wait(limit, Some(&group), is_here, attempt).await?,
                };
                Ok(decoded(&target, &delivered.unwrap_or_default()))
            },
        )
    }
}

/// Encoded entries. The names and values of each entry's fields alternate.
type DeliveredEntries = Vec<(StreamId, Vec<Vec<u8>>)>;

/// Executes the operations that deliver entries to a consumer. If a cancelled call of the same
/// consumer has left entries that are still pending for it, returns those instead.
async fn deliver_entries(
    KeyHandle { raw, key, .. }: &KeyHandle,
    group: &[u8],
    consumer: &[u8],
    ops: &[AtomicOp],
    options: WriteOptions,
) -> Result<DeliveredEntries, WriteError> {
    while let Some(inherited) = raw.claim_abandoned(&ops[0]).await {
        let mut entries: DeliveredEntries = result_of(AtomicResult::Done(Some(inherited)))?;
        // Another consumer may have claimed some meanwhile.
        let stream = raw.read_transaction(|at| at.stream(key))?;
        let holder = |id| Some(stream.group(group)?.pending_at(id)?.consumer);
        entries.retain(|(id, _)| holder(*id) == Some(consumer));
        if !entries.is_empty() {
            return Ok(entries);
        }
    }
    result_of(raw.take(ops.into(), options.ack, options.timeout).await?)
}

fn stored(target: &KeyHandle, source: &impl Source) -> Result<tombolo_data::Stream, ReadError> {
    source.read_with(&target.raw, |at| at.stream(&target.key)).or(Err(ReadError::OtherType))
}

fn decode<'w, K: DeserializeOwned, V: DeserializeOwned>(
    target: &KeyHandle,
    mut fields_flat: impl Iterator<Item = &'w [u8]>,
) -> Result<Vec<(K, V)>, DecodeError> {
    let pairs = std::iter::from_fn(|| fields_flat.next().zip(fields_flat.next()));
    pairs.map(|(name, value)| Ok((target.decode(name)?, target.decode(value)?))).collect()
}

fn decoded<K: DeserializeOwned, V: DeserializeOwned>(
    target: &KeyHandle,
    all: &DeliveredEntries,
) -> Entries<K, V> {
    all.iter()
        .map(|(id, fields_flat)| (*id, decode(target, fields_flat.iter().map(|it| &it[..]))))
        .collect()
}

fn some<T>(entries: Vec<T>) -> Option<Vec<T>> {
    Some(entries).filter(|entries| !entries.is_empty())
}

/// Decodes the result of a change of a stream.
fn result_of<T: DeserializeOwned>(result: AtomicResult) -> Result<T, WriteError> {
    let AtomicResult::Done(Some(bytes)) = result else { return Err(WriteError::Lost) };
    postcard::from_bytes(&bytes).or(Err(WriteError::Lost))
}
