//! The handles of a database's data types: [`Value`], [`Counter`], [`List`], [`Map`], [`Set`] and
//! [`SortedSet`].
//!
//! Redis clients see the first two as strings. A read decodes the elements in this node's copy. A
//! write is one [`Edit`]; see [`super::key`].
//!
//! A pop from a list needs more care than other writes, because its future may be dropped after the
//! leader has removed the element. The node keeps such an element, and either gives it to the next
//! pop of the same key or puts it back. So each pop first checks for an element that a cancelled
//! pop has left.

use super::key::{KeyHandle, expiring, flag, handle, is_done, number, put, ranks};
use crate::codec::{self, EncodesAs};
use crate::typed::{Source, Write, WriteOptions};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::{Bound, RangeBounds};
use std::time::Duration;
use tombolo_data::CollectionType::{self, Hash, SortedSet as Sorted};
use tombolo_data::{
    AtomicOp, AtomicResult, Edit, Element, Elements, End, Expect, Order, Transaction,
};
use tombolo_node::{ReadError, WriteError};

handle! {
    /// A single value in a [`Database`](crate::Database). Redis clients see it as a string. If
    /// nodes write it concurrently, the later write wins.
    Value<T>
}

impl<T: DeserializeOwned, S: Source> Value<T, S> {
    /// Returns the value on this node, or `None` if the key does not exist.
    pub fn get(&self) -> Result<Option<T>, ReadError> {
        self.target.string(&self.source)
    }
}

impl<T: DeserializeOwned> Value<T> {
    /// Sets the value, like `SET`. This replaces the key's previous content, whatever its data
    /// type, and its expiry.
    #[doc(alias = "set")]
    pub fn insert<B>(&self, value: &B) -> Write<'static, ()>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        self.target.edit("insert", codec::encode_plain::<T, _>(value).map(put), |_, _| Ok(()))
    }

    /// Sets the value only if the key does not exist, like `SET … NX`. The leader executes the
    /// check and the write. Returns false if the key exists.
    #[doc(alias = "setnx")]
    pub fn insert_new<B>(&self, value: &B) -> Write<'static, bool>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        let put = codec::encode_plain::<T, _>(value).map(put);
        self.target.edit_if("insert_new", (Order::Leader, Expect::NewKey), put, is_done)
    }
}

handle! {
    /// An integer in a [`Database`](crate::Database) that any node can increment. Concurrent
    /// increments add up, even across a network partition. Redis clients see it as a string that
    /// works with `INCR`.
    Counter<>
}

impl<S: Source> Counter<S> {
    /// Returns the counter's value on this node, or 0 if the key does not exist.
    pub fn get(&self) -> Result<i64, ReadError> {
        Ok(self.target.string(&self.source)?.unwrap_or(0))
    }
}

impl Counter {
    /// Adds `by` to the counter, like `INCRBY`, and returns the new value. In an `eventual`
    /// database, increments from other nodes may still be in flight, so two callers may get the
    /// same result.
    #[doc(alias = "incr")]
    pub fn add(&self, by: i64) -> Write<'static, i64> {
        self.target.edit("add", Ok(Edit::Add(by)), number)
    }

    /// Sets the counter to `number`, and replaces its expiry. Concurrent increments, for example
    /// from the other side of a network partition, are added to the new value.
    #[doc(alias = "set")]
    pub fn insert(&self, number: i64) -> Write<'static, ()> {
        self.target.edit("insert", Ok(put(number.to_string().into_bytes().into())), |_, _| Ok(()))
    }
}

handle! {
    /// A list in a [`Database`](crate::Database), which you can use as a queue. After a network
    /// partition, the elements of both sides are kept.
    ///
    /// The leader executes all pops, so only one caller gets each element. In a partition, each
    /// side can pop the same element, unless the database is strict.
    ///
    /// A popped element is gone, even if your process crashes or the leader's reply is lost. For a
    /// reliable queue, [move](List::wait_move_front_to) the element to a list that belongs to the
    /// worker, and [remove](List::remove) it from there when the work is done.
    ///
    /// A pop returns its element even if a slow node has not acknowledged the removal in time. An
    /// element that cannot be decoded as a `T` is also popped or moved, so that it does not block
    /// the queue. It is returned in [`WriteError::Popped`].
    List<T>
}

impl<T: DeserializeOwned, S: Source> List<T, S> {
    /// Returns the number of elements. This takes constant time.
    pub fn len(&self) -> Result<usize, ReadError> {
        Ok(self.target.members(&self.source, CollectionType::List)?.len())
    }

    /// Returns true if there are no elements.
    pub fn is_empty(&self) -> Result<bool, ReadError> {
        Ok(self.len()? == 0)
    }

    /// Returns the elements whose indexes are in `bounds`, counting from 0. Indexes beyond the end
    /// of the list are ignored.
    pub fn range(&self, bounds: impl RangeBounds<usize>) -> Result<Vec<T>, ReadError> {
        let elements = self.target.members(&self.source, CollectionType::List)?;
        let found = elements.range(ranks(bounds, elements.len()));
        found.map(|element| Ok(self.target.decode(element.value())?)).collect()
    }
}

impl<T: DeserializeOwned + 'static> List<T> {
    /// Appends an element. Returns the new length.
    #[doc(alias = "rpush")]
    pub fn push_back<B>(&self, element: &B) -> Write<'static, usize>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        let push = codec::encode_plain::<T, _>(element).map(|it| Edit::Push(End::Right, it));
        self.target.edit("push_back", push, number)
    }

    /// Prepends an element. Returns the new length.
    #[doc(alias = "lpush")]
    pub fn push_front<B>(&self, element: &B) -> Write<'static, usize>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        let push = codec::encode_plain::<T, _>(element).map(|it| Edit::Push(End::Left, it));
        self.target.edit("push_front", push, number)
    }

    /// Removes the first element that equals `element`, and returns true if there was one. If the
    /// elements contain maps, the order of the map entries does not matter for the comparison.
    /// Takes time proportional to the element's index.
    #[doc(alias = "lrem")]
    pub fn remove<B>(&self, element: &B) -> Write<'static, bool>
    where
        T: EncodesAs<B> + Serialize,
        B: Serialize + ?Sized,
    {
        let read = |target: &KeyHandle, at: &mut Transaction<'_>| {
            at.elements(&target.key, CollectionType::List)
        };
        let ops = |target: &KeyHandle, bytes, elements: Elements, options: WriteOptions| {
            let stored = codec::stored_like::<T>(bytes, elements.iter().map(Element::into_value));
            expiring(target.op(Edit::RemoveElement(stored)), options.expiry)
        };
        self.target.call("remove").write(
            (self.target.clone(), codec::encode_plain_unchecked::<T, _>(element)),
            move |(target, bytes), options| async move {
                let elements = target.raw.read_latest(options.timeout, |at| read(&target, at));
                let ops = ops(&target, bytes?, elements.await??, options);
                let (_, result) = options.operate(&target.raw, &ops, Order::Leader).await?;
                flag(&target, result.ok_or(WriteError::Lost)?)
            },
            move |(target, bytes), options, within| {
                let elements = within.read_with(&target.raw, |at| read(&target, at))?;
                let ops = ops(&target, bytes?, elements, options);
                flag(&target, within.apply(&target.raw, &ops, options)?.ok_or(WriteError::Lost)?)
            },
        )
    }

    /// Removes the first element and returns it. `None` if the list is empty.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the element is [put back](crate#dropping-a-future) at the same end
    /// of the list.
    #[doc(alias = "lpop")]
    pub fn pop_front(&self) -> Write<'static, Option<T>> {
        self.take("pop_front", Edit::Pop(End::Left), None)
    }

    /// Removes the last element and returns it. `None` if the list is empty.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the element is [put back](crate#dropping-a-future) at the same end
    /// of the list.
    #[doc(alias = "rpop")]
    pub fn pop_back(&self) -> Write<'static, Option<T>> {
        self.take("pop_back", Edit::Pop(End::Right), None)
    }

    /// Moves the first element to the back of `other` atomically, and returns it.
    ///
    /// # Panics
    ///
    /// If `other` belongs to another database.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the element is in exactly one of the two lists, so check `other`
    /// too.
    #[doc(alias = "lmove")]
    pub fn move_front_to(&self, other: &List<T>) -> Write<'static, Option<T>> {
        self.take("move_front_to", self.moving(other), None)
    }

    /// Like [`List::pop_front`], but waits up to `limit` for an element, as `BLPOP` does. Returns
    /// `None` if no element arrives in time. The element may be pushed on any node. A new element
    /// wakes the longest-waiting caller on each node.
    ///
    /// In a strict database, the call also waits for a majority, and fails with
    /// [`WriteError::NoMajority`] only after `limit`.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the element is [put back](crate#dropping-a-future) at the same end
    /// of the list.
    #[doc(alias = "blpop")]
    pub fn wait_pop_front(&self, limit: Duration) -> Write<'static, Option<T>> {
        self.take("wait_pop_front", Edit::Pop(End::Left), Some(limit))
    }

    /// Like [`List::move_front_to`], but waits up to `limit` for an element, as
    /// [`List::wait_pop_front`] does.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the element is in exactly one of the two lists, so check `other`
    /// too.
    #[doc(alias = "blmove")]
    pub fn wait_move_front_to(
        &self,
        other: &List<T>,
        limit: Duration,
    ) -> Write<'static, Option<T>> {
        self.take("wait_move_front_to", self.moving(other), Some(limit))
    }

    fn moving(&self, other: &List<T>) -> Edit {
        assert_eq!(
            self.target.raw.name(),
            other.target.raw.name(),
            "an element can be moved only within one database"
        );
        Edit::MoveTo(other.target.key[..].into())
    }

    /// Returns the write that pops or moves an element. With a `limit`, the write waits that long
    /// for an element to arrive.
    fn take(
        &self,
        call: &'static str,
        edit: Edit,
        limit: Option<Duration>,
    ) -> Write<'static, Option<T>> {
        let op = Ok(self.target.op(edit));
        self.target.write(call, op, element, move |target, ops, options| async move {
            options.refuse_lease()?;
            let attempt = || take(&target, &ops, options);
            let is_here = || target.raw.read_transaction(|at| at.exists(&target.key));
            let taken = match limit {
                None => attempt().await?,
                Some(limit) => target.wait(limit, Some(b""), is_here, attempt).await?,
            };
            element(&target, AtomicResult::Done(taken))
        })
    }
}

async fn take(
    KeyHandle { raw, .. }: &KeyHandle,
    ops: &[AtomicOp],
    WriteOptions { ack, timeout, .. }: WriteOptions,
) -> Result<Option<Box<[u8]>>, WriteError> {
    let result = if let Edit::MoveTo(_) = ops[0].edit {
        raw.first_result(ops, ack, timeout).await?
    } else if let Some(inherited) = raw.claim_abandoned(&ops[0]).await {
        return Ok(Some(inherited));
    } else {
        raw.take(ops.into(), ack, timeout).await?
    };
    Ok(if let AtomicResult::Done(taken) = result { taken } else { None })
}

fn element<T: DeserializeOwned>(
    target: &KeyHandle,
    of: AtomicResult,
) -> Result<Option<T>, WriteError> {
    let AtomicResult::Done(Some(bytes)) = of else { return Ok(None) };
    target.decode(&bytes).map(Some).map_err(WriteError::Popped)
}

handle! {
    /// A map from field names to values in a [`Database`](crate::Database). Redis clients see it as
    /// a hash.
    ///
    /// If nodes write one field concurrently, the later value wins. A write of a field survives a
    /// concurrent removal of that field. Concurrent increments of a field add up.
    Map<K, V>
}

impl<K: DeserializeOwned, V: DeserializeOwned, S: Source> Map<K, V, S> {
    /// Returns the value of the field `name`, like `HGET`.
    pub fn get<Q>(&self, name: &Q) -> Result<Option<V>, ReadError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let fields = self.target.members(&self.source, Hash)?;
        let field = fields.get(&codec::encode_plain_unchecked::<K, _>(name)?);
        Ok(field.map(|field| self.target.decode(field.value())).transpose()?)
    }

    /// Returns true if the field `name` exists.
    pub fn contains<Q>(&self, name: &Q) -> Result<bool, ReadError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        Ok(self
            .target
            .members(&self.source, Hash)?
            .get(&codec::encode_plain_unchecked::<K, _>(name)?)
            .is_some())
    }

    /// Returns the number of fields. This takes constant time.
    pub fn len(&self) -> Result<usize, ReadError> {
        Ok(self.target.members(&self.source, Hash)?.len())
    }

    /// Returns true if the map has no fields.
    pub fn is_empty(&self) -> Result<bool, ReadError> {
        Ok(self.len()? == 0)
    }

    /// Returns all fields with their values, like `HGETALL`. A map of up to 512 fields is returned
    /// in insertion order.
    pub fn to_vec(&self) -> Result<Vec<(K, V)>, ReadError> {
        let target = &self.target;
        let decode = |it: Element<'_>| Ok((target.decode(it.name())?, target.decode(it.value())?));
        target.members(&self.source, Hash)?.iter().map(decode).collect()
    }
}

impl<K: DeserializeOwned, V: DeserializeOwned> Map<K, V> {
    /// Sets the field `name` to `value`, like `HSET`. Returns true if the field is new.
    pub fn insert<Q, W>(&self, name: &Q, value: &W) -> Write<'static, bool>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
        V: EncodesAs<W>,
        W: Serialize + ?Sized,
    {
        let put = || {
            Ok(Edit::PutField(
                codec::encode_plain::<K, _>(name)?,
                codec::encode_plain::<V, _>(value)?,
            ))
        };
        self.target.edit("insert", put(), flag)
    }

    /// Removes the field `name`, like `HDEL`. Returns true if the field existed.
    pub fn remove<Q>(&self, name: &Q) -> Write<'static, bool>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        self.target.edit(
            "remove",
            codec::encode_plain_unchecked::<K, _>(name).map(Edit::RemoveField),
            flag,
        )
    }
}

impl<K: DeserializeOwned> Map<K, i64> {
    /// Adds `by` to the number in the field `name`, like `HINCRBY`. A missing field counts as 0.
    /// Returns the new value, as [`Counter::add`](crate::Counter::add) does.
    pub fn add<Q>(&self, name: &Q, by: i64) -> Write<'static, i64>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let add = codec::encode_plain::<K, _>(name).map(|name| Edit::AddToField(name, by));
        self.target.edit("add", add, number)
    }
}

handle! {
    /// A set in a [`Database`](crate::Database), like a Redis set. Two members are equal if their
    /// encoded bytes are equal.
    ///
    /// After a network partition, the members that either side added are kept. Inserting a member
    /// wins over a concurrent removal of that member.
    Set<T>
}

impl<T: DeserializeOwned, S: Source> Set<T, S> {
    /// Returns true if `member` is in the set.
    pub fn contains<B>(&self, member: &B) -> Result<bool, ReadError>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        Ok(self
            .target
            .members(&self.source, CollectionType::Set)?
            .get(&codec::encode_plain_unchecked::<T, _>(member)?)
            .is_some())
    }

    /// Returns the number of members. This takes constant time.
    pub fn len(&self) -> Result<usize, ReadError> {
        Ok(self.target.members(&self.source, CollectionType::Set)?.len())
    }

    /// Returns true if there are no members.
    pub fn is_empty(&self) -> Result<bool, ReadError> {
        Ok(self.len()? == 0)
    }

    /// Returns all members, in no particular order.
    pub fn to_vec(&self) -> Result<Vec<T>, ReadError> {
        let members = self.target.members(&self.source, CollectionType::Set)?;
        members.iter().map(|member| Ok(self.target.decode(member.name())?)).collect()
    }
}

impl<T: DeserializeOwned> Set<T> {
    /// Adds a member. Returns true if it is new.
    pub fn insert<B>(&self, member: &B) -> Write<'static, bool>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        self.target.edit("insert", codec::encode_plain::<T, _>(member).map(Edit::PutMember), flag)
    }

    /// Removes a member. Returns true if it was there.
    pub fn remove<B>(&self, member: &B) -> Write<'static, bool>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        self.target.edit(
            "remove",
            codec::encode_plain_unchecked::<T, _>(member).map(Edit::RemoveMember),
            flag,
        )
    }
}

handle! {
    /// A set in a [`Database`](crate::Database) whose members are sorted by score, like a Redis
    /// sorted set. Use it for a leaderboard, for example. Members with equal scores are sorted by
    /// their bytes. Finding a rank or a score takes logarithmic time.
    ///
    /// If nodes set one member's score concurrently, the later score wins, and all concurrent
    /// increments are added to it.
    SortedSet<T>
}

impl<T: DeserializeOwned, S: Source> SortedSet<T, S> {
    /// Returns the score of a member, like `ZSCORE`, or `None` if the member does not exist.
    #[doc(alias = "score")]
    pub fn get<B>(&self, member: &B) -> Result<Option<f64>, ReadError>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        Ok(self
            .target
            .members(&self.source, Sorted)?
            .get(&codec::encode_plain_unchecked::<T, _>(member)?)
            .as_ref()
            .map(Element::score))
    }

    /// Returns true if `member` is in the sorted set.
    pub fn contains<B>(&self, member: &B) -> Result<bool, ReadError>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        Ok(self.get(member)?.is_some())
    }

    /// Returns the rank of a member. The lowest score has the rank 0.
    pub fn rank<B>(&self, member: &B) -> Result<Option<usize>, ReadError>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        Ok(self
            .target
            .members(&self.source, Sorted)?
            .rank(&codec::encode_plain_unchecked::<T, _>(member)?))
    }

    /// Returns the rank of a member from the other end. The highest score has the rank 0.
    pub fn rev_rank<B>(&self, member: &B) -> Result<Option<usize>, ReadError>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        let members = self.target.members(&self.source, Sorted)?;
        Ok(members
            .rank(&codec::encode_plain_unchecked::<T, _>(member)?)
            .map(|rank| members.len() - 1 - rank))
    }

    /// Returns the number of members. This takes constant time.
    pub fn len(&self) -> Result<usize, ReadError> {
        Ok(self.target.members(&self.source, Sorted)?.len())
    }

    /// Returns true if there are no members.
    pub fn is_empty(&self) -> Result<bool, ReadError> {
        Ok(self.len()? == 0)
    }

    /// Returns the members whose ranks are in `bounds`, with their scores, lowest score first.
    /// Ranks beyond the end are ignored.
    pub fn range(&self, bounds: impl RangeBounds<usize>) -> Result<Vec<(T, f64)>, ReadError> {
        let members = self.target.members(&self.source, Sorted)?;
        Ok(self.target.scored(members.range(ranks(bounds, members.len())))?)
    }

    /// Like [`SortedSet::range`], but highest score first. For example, `..10` returns the top ten.
    pub fn rev_range(&self, bounds: impl RangeBounds<usize>) -> Result<Vec<(T, f64)>, ReadError> {
        let members = self.target.members(&self.source, Sorted)?;
        let len = members.len();
        let ranks = ranks(bounds, len);
        Ok(self.target.scored(members.range_back(len - ranks.end..len - ranks.start))?)
    }

    /// Returns the members whose scores lie in `scores`, the lowest first.
    pub fn range_by_score(
        &self,
        scores: impl RangeBounds<f64>,
    ) -> Result<Vec<(T, f64)>, ReadError> {
        let members = self.target.members(&self.source, Sorted)?;
        let first = match scores.start_bound() {
            Bound::Unbounded => 0,
            Bound::Included(score) => members.count_before(*score, &[]),
            Bound::Excluded(score) => members.count_before(score.next_up(), &[]),
        };
        Ok(self.target.scored(
            members.range(first..members.len()).take_while(|it| scores.contains(&it.score())),
        )?)
    }
}

impl<T: DeserializeOwned> SortedSet<T> {
    /// Adds a member, or sets the score of an existing member, like `ZADD`. Returns true if the
    /// member is new.
    pub fn insert<B>(&self, member: &B, score: f64) -> Write<'static, bool>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        let put = codec::encode_plain::<T, _>(member).map(|member| Edit::PutScore(member, score));
        self.target.edit("insert", put, flag)
    }

    /// Adds `by` to the score of a member, like `ZINCRBY`. A missing member starts at 0. Returns
    /// the new score.
    pub fn add<B>(&self, member: &B, by: f64) -> Write<'static, f64>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        let add = codec::encode_plain::<T, _>(member).map(|member| Edit::AddToScore(member, by));
        // As text, because JSON has no infinite numbers.
        self.target
            .edit("add", add, |it, sum| Ok(number::<String>(it, sum)?.parse().unwrap_or(0.0)))
    }

    /// Removes a member. Returns true if it was there.
    pub fn remove<B>(&self, member: &B) -> Write<'static, bool>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        self.target.edit(
            "remove",
            codec::encode_plain_unchecked::<T, _>(member).map(Edit::RemoveScore),
            flag,
        )
    }
}
