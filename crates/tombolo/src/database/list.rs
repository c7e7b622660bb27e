//! [`List`], a database's list or queue.
//!
//! A pop needs more care than other writes, because its future may be dropped after the leader has
//! removed the element. The node keeps such an element, and either gives it to the next pop of the
//! same key or puts it back. So each pop first checks for an element that a cancelled pop has left.

use super::key::{KeyHandle, expiring, flag, handle, number, ranks};
use crate::codec::{EncodesAs, plain};
use crate::typed::{Source, Write, WriteOptions};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::RangeBounds;
use std::time::Duration;
use tombolo_data::{
    AtomicOp, AtomicResult, CollectionType, Edit, Element, Elements, End, Order, Transaction,
};
use tombolo_node::{ReadError, WriteError};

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
        let push = plain::encode::<T, _>(element).map(|it| Edit::Push(End::Right, it));
        self.target.edit("push_back", push, number)
    }

    /// Prepends an element. Returns the new length.
    #[doc(alias = "lpush")]
    pub fn push_front<B>(&self, element: &B) -> Write<'static, usize>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        let push = plain::encode::<T, _>(element).map(|it| Edit::Push(End::Left, it));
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
            let stored = plain::stored_like::<T>(bytes, elements.iter().map(Element::into_value));
            expiring(target.op(Edit::RemoveElement(stored)), options.expiry)
        };
        self.target.call("remove").write(
            (self.target.clone(), plain::encode_unchecked::<T, _>(element)),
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
