//! Streams.

use super::place::{Place, handle};
use crate::codec::{DecodeError, EncodesAs, plain};
use crate::model::error::{ReadError, WriteError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tombolo_data::{AtomicOp, AtomicResult, Edit, Order, StreamId};

/// Entries with their ids. One whose fields are of other types does not hide the rest.
type Entries<K, V> = Vec<(StreamId, Result<Vec<(K, V)>, DecodeError>)>;

handle! {
    /// A stream: entries in the order of their ids, each with fields that have a name and a value.
    /// After a split, the entries of both sides are kept.
    ///
    /// Readers keep their own place, or share the work as consumers of a *group*. A group delivers
    /// each entry at least once: the entry is pending until it is acknowledged, and another
    /// consumer can claim it. The leader makes all changes.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
    /// let orders = node.database("shop").await?.stream::<String, u32>("orders");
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

impl<K: DeserializeOwned, V: DeserializeOwned> Stream<K, V> {
    /// Returns the number of entries, which is kept, not counted.
    pub fn len(&self) -> Result<usize, ReadError> {
        Ok(self.stored()?.len())
    }

    /// Returns true if there are no entries.
    pub fn is_empty(&self) -> Result<bool, ReadError> {
        Ok(self.len()? == 0)
    }

    /// Returns the highest id that the stream has had. New entries come [after](Stream::after) it.
    pub fn last_id(&self) -> Result<StreamId, ReadError> {
        Ok(self.stored()?.last_id())
    }

    /// Returns up to `count` entries with ids above `id`; [`StreamId::MIN`] for the first ones.
    ///
    /// When a split heals, the entries of the other side may lie before the place of such a reader.
    /// Use a group where none may be missed.
    #[doc(alias = "xread", alias = "xrange")]
    pub fn after(&self, id: StreamId, count: usize) -> Result<Entries<K, V>, ReadError> {
        let stream = self.stored()?;
        let entries = stream.after(id).take(count);
        Ok(entries.map(|entry| (entry.id, self.decode(entry.fields()))).collect())
    }

    /// Does the same as [`Stream::after`], but waits for an entry for at most `limit`.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn wait_after(
        &self,
        id: StreamId,
        count: usize,
        limit: Duration,
    ) -> Result<Entries<K, V>, ReadError> {
        let is_here = || self.stored().is_ok_and(|it| it.last().is_some_and(|last| last.id > id));
        // An error ends the wait, and the read below returns it.
        let attempt = || async { Ok(self.after(id, 1).map_or(Some(()), |it| some(it).map(drop))) };
        _ = self.place.wait(limit, None, is_here, attempt).await;
        self.after(id, count)
    }

    /// Adds an entry with these fields, of which there must be at least one. Returns its id.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    #[doc(alias = "xadd")]
    pub async fn push<'f, Q, B>(
        &self,
        fields: impl IntoIterator<Item = (&'f Q, &'f B)>,
    ) -> Result<StreamId, WriteError>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<B>,
        Q: Serialize + ?Sized + 'f,
        B: Serialize + ?Sized + 'f,
    {
        self.change(entry::<K, V, _, _>(fields)?).await
    }

    /// Removes an entry. Returns true if it was there.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    #[doc(alias = "xdel")]
    pub async fn remove(&self, id: StreamId) -> Result<bool, WriteError> {
        self.change(Edit::RemoveEntry(id)).await
    }

    /// Removes all entries but the last `count`. Returns the number of those that it has removed.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    #[doc(alias = "xtrim")]
    pub async fn trim(&self, count: usize) -> Result<usize, WriteError> {
        self.change(Edit::TrimEntries(count)).await
    }

    /// Creates a group that begins with the first entry. Returns false if it exists already.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    #[doc(alias = "xgroup")]
    pub async fn create_group(&self, group: &str) -> Result<bool, WriteError> {
        self.change(Edit::CreateGroup(group.into())).await
    }

    /// Removes a group with its pending entries. Returns true if it was there.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    pub async fn remove_group(&self, group: &str) -> Result<bool, WriteError> {
        self.change(Edit::RemoveGroup(group.into())).await
    }

    /// Gives `consumer` up to `count` entries that the group has not delivered yet. They are
    /// pending from then on, also if the call fails meanwhile.
    ///
    /// # Cancel safety
    ///
    /// The entries of a dropped call stay pending. For a minute, this node gives them to the next
    /// call with the same arguments. After that, they must be claimed.
    #[doc(alias = "xreadgroup")]
    pub async fn deliver(
        &self,
        group: &str,
        consumer: &str,
        count: usize,
    ) -> Result<Entries<K, V>, WriteError> {
        let deliver = Edit::Deliver { group: group.into(), consumer: consumer.into(), count };
        self.entries(group, consumer, deliver).await
    }

    /// Does the same as [`Stream::deliver`], and waits as
    /// [`List::wait_pop_front`](crate::List::wait_pop_front) does.
    ///
    /// # Cancel safety
    ///
    /// The entries of a dropped call stay pending. For a minute, this node gives them to the next
    /// call with the same arguments. After that, they must be claimed.
    pub async fn wait_deliver(
        &self,
        group: &str,
        consumer: &str,
        count: usize,
        limit: Duration,
    ) -> Result<Entries<K, V>, WriteError> {
        let attempt = || async { self.deliver(group, consumer, count).await.map(some) };
        let next = |stream: tombolo_data::Stream| stream.group(group.as_bytes())?.next_id();
        let is_here = || self.stored().ok().and_then(next).is_some();
        let found = self.place.wait(limit, Some(group.as_bytes()), is_here, attempt).await?;
        Ok(found.unwrap_or_default())
    }

    /// Gives `consumer` up to `count` pending entries that were delivered at least `idle` ago. Call
    /// this now and then, for the entries of consumers that have ended. Takes time in proportion to
    /// the number of pending entries.
    ///
    /// # Cancel safety
    ///
    /// The entries of a dropped call stay pending. For a minute, this node gives them to the next
    /// call with the same arguments. After that, they must be claimed.
    #[doc(alias = "xautoclaim")]
    pub async fn claim(
        &self,
        group: &str,
        consumer: &str,
        count: usize,
        idle: Duration,
    ) -> Result<Entries<K, V>, WriteError> {
        let claim = Edit::Claim { group: group.into(), consumer: consumer.into(), count, idle };
        self.entries(group, consumer, claim).await
    }

    /// Ends the delivery of an entry. Returns true if it was pending.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    #[doc(alias = "xack")]
    pub async fn acknowledge(&self, group: &str, id: StreamId) -> Result<bool, WriteError> {
        self.change(Edit::Acknowledge(group.into(), id)).await
    }

    fn stored(&self) -> Result<tombolo_data::Stream, ReadError> {
        self.place.raw.look(|at| at.stream(&self.place.key)).or(Err(ReadError::OtherType))
    }

    fn decode<'w>(
        &self,
        mut words: impl Iterator<Item = &'w [u8]>,
    ) -> Result<Vec<(K, V)>, DecodeError> {
        let pairs = std::iter::from_fn(|| words.next().zip(words.next()));
        let decode = |(name, value)| Ok((self.place.decode(name)?, self.place.decode(value)?));
        pairs.map(decode).collect()
    }

    async fn change<T: DeserializeOwned>(&self, edit: Edit) -> Result<T, WriteError> {
        let Place { raw, ack, timeout, .. } = &self.place;
        let ops: Vec<AtomicOp> =
            [self.place.op(edit)].into_iter().chain(self.place.expiring()).collect();
        result_of(raw.operate(&ops, Order::Leader, *ack, *timeout).await?.1.into_iter().next())
    }

    /// Makes a change that gives entries to a consumer.
    async fn entries(
        &self,
        group: &str,
        consumer: &str,
        edit: Edit,
    ) -> Result<Entries<K, V>, WriteError> {
        let Place { raw, ack, timeout, .. } = &self.place;
        let op = self.place.op(edit);
        let mut entries: Vec<(StreamId, Vec<Vec<u8>>)> = Vec::new();
        while entries.is_empty()
            && let Some(inherited) = raw.inherit(&op).await
        {
            entries = result_of(Some(AtomicResult::Done(Some(inherited))))?;
            // Another consumer may have claimed some meanwhile.
            let stream = raw.look(|at| at.stream(&op.key))?;
            let holder = |id| Some(stream.group(group.as_bytes())?.pending_at(id)?.consumer);
            entries.retain(|(id, _)| holder(*id) == Some(consumer.as_bytes()));
        }
        if entries.is_empty() {
            let ops = [op].into_iter().chain(self.place.expiring()).collect();
            entries = result_of(Some(raw.take(ops, *ack, *timeout).await?))?;
        }
        let decode =
            |(id, words): &(_, Vec<Vec<u8>>)| (*id, self.decode(words.iter().map(|it| &it[..])));
        Ok(entries.iter().map(decode).collect())
    }
}

fn some<T>(entries: Vec<T>) -> Option<Vec<T>> {
    Some(entries).filter(|entries| !entries.is_empty())
}

/// Returns the change that adds an entry.
pub(super) fn entry<'f, K, V, Q, B>(
    fields: impl IntoIterator<Item = (&'f Q, &'f B)>,
) -> Result<Edit, WriteError>
where
    K: DeserializeOwned,
    V: DeserializeOwned,
    Q: Serialize + ?Sized + 'f,
    B: Serialize + ?Sized + 'f,
{
    let mut words = Vec::new();
    for (name, value) in fields {
        words.extend([plain::encode::<K, _>(name)?, plain::encode::<V, _>(value)?]);
    }
    Ok(Edit::AddEntry(words))
}

/// Decodes the result of a change of a stream.
pub(super) fn result_of<T: DeserializeOwned>(
    result: Option<AtomicResult>,
) -> Result<T, WriteError> {
    let Some(AtomicResult::Done(Some(bytes))) = result else { return Err(WriteError::Lost) };
    postcard::from_bytes(&bytes).or(Err(WriteError::Lost))
}
