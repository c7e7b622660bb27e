//! Lists.

use super::place::{Place, handle, ranks};
use crate::codec::{EncodesAs, plain};
use crate::model::error::{ReadError, WriteError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::RangeBounds;
use std::time::Duration;
use tombolo_data::{AtomicOp, AtomicResult, CollectionType, Edit, End, Member, Order, Transaction};

handle! {
    /// A list, which can serve as a queue. After a split, the elements of both sides are kept.
    ///
    /// The leader makes every pop, so within an island one caller gets each element. An element is
    /// gone once it is popped, also if the process ends or the leader's answer is lost. Where
    /// that matters, [move](List::wait_move_front_to) it to a list of the worker, and
    /// [remove](List::remove) it there when the work is done.
    ///
    /// A pop returns its element even if a slow node has not acknowledged the removal in time. An
    /// element that is not a `T` is popped or moved too, so that it does not block the queue:
    /// [`WriteError::Popped`] has it.
    List<T>
}

impl<T: DeserializeOwned> List<T> {
    /// Returns the number of elements, which is kept, not counted.
    pub fn len(&self) -> Result<usize, ReadError> {
        Ok(self.place.members(CollectionType::List)?.len())
    }

    /// Returns true if there are no elements.
    pub fn is_empty(&self) -> Result<bool, ReadError> {
        Ok(self.len()? == 0)
    }

    /// Returns the elements with these indexes. Indexes beyond the end are left out.
    pub fn range(&self, bounds: impl RangeBounds<usize>) -> Result<Vec<T>, ReadError> {
        let elements = self.place.members(CollectionType::List)?;
        let found = elements.range(ranks(bounds, elements.len()));
        found.map(|element| Ok(self.place.decode(element.value())?)).collect()
    }

    /// Appends an element. Returns the new length.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    #[doc(alias = "rpush")]
    pub async fn push_back<B>(&self, element: &B) -> Result<usize, WriteError>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        self.place.edit(Edit::Push(End::Right, plain::encode::<T, _>(element)?)).await
    }

    /// Prepends an element. Returns the new length.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    #[doc(alias = "lpush")]
    pub async fn push_front<B>(&self, element: &B) -> Result<usize, WriteError>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        self.place.edit(Edit::Push(End::Left, plain::encode::<T, _>(element)?)).await
    }

    /// Removes the first element that equals `element`, as [`Table::compare_and_set`](crate::Table)
    /// compares them. Returns true if there was one. Takes time in proportion to its index.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    #[doc(alias = "lrem")]
    pub async fn remove<B>(&self, element: &B) -> Result<bool, WriteError>
    where
        T: EncodesAs<B> + Serialize,
        B: Serialize + ?Sized,
    {
        let read = |at: &mut Transaction<'_>| at.members(&self.place.key, CollectionType::List);
        let elements = self.place.raw.look_latest(self.place.timeout, read).await??;
        let bytes = plain::encode_like::<T, _>(element, elements.iter().map(Member::into_value))?;
        let remove = self.place.op(Edit::RemoveElement(bytes));
        let result = self.place.apply(Order::Leader, &[remove]).await?;
        Ok(matches!(result, AtomicResult::Done(Some(count)) if *count == *b"1"))
    }

    /// Removes the first element and returns it. `None` if the list is empty.
    ///
    /// # Cancel safety
    ///
    /// A dropped call [puts its element back](crate#dropping-a-future), at the same end.
    #[doc(alias = "lpop")]
    pub async fn pop_front(&self) -> Result<Option<T>, WriteError> {
        self.pop(End::Left).await
    }

    /// Removes the last element and returns it. `None` if the list is empty.
    ///
    /// # Cancel safety
    ///
    /// A dropped call [puts its element back](crate#dropping-a-future), at the same end.
    #[doc(alias = "rpop")]
    pub async fn pop_back(&self) -> Result<Option<T>, WriteError> {
        self.pop(End::Right).await
    }

    /// Moves the first element to the back of `other` in one step, and returns it.
    ///
    /// # Panics
    ///
    /// If `other` is a list of another database.
    ///
    /// # Cancel safety
    ///
    /// A dropped call leaves the element in exactly one of the two lists. So look into `other` too.
    #[doc(alias = "lmove")]
    pub async fn move_front_to(&self, other: &List<T>) -> Result<Option<T>, WriteError> {
        assert_eq!(self.place.raw.name(), other.place.raw.name(), "a move stays in one database");
        let moving = self.place.op(Edit::MoveTo(other.place.key[..].into()));
        let ops: Vec<AtomicOp> = [moving].into_iter().chain(other.place.expiring()).collect();
        let Place { raw, ack, timeout, .. } = &self.place;
        self.element(raw.first_result(&ops, *ack, *timeout).await?)
    }

    /// Does the same as [`List::pop_front`], but waits for an element, from any node, for at most
    /// `limit`. An element wakes the caller on each node that has waited longest.
    ///
    /// In a strict database it also waits for a majority, and fails with
    /// [`WriteError::NoMajority`] only after `limit`.
    ///
    /// # Cancel safety
    ///
    /// A dropped call [puts its element back](crate#dropping-a-future), at the same end.
    #[doc(alias = "blpop")]
    pub async fn wait_pop_front(&self, limit: Duration) -> Result<Option<T>, WriteError> {
        self.wait(limit, || self.pop_front()).await
    }

    /// Does the same as [`List::move_front_to`], and waits as [`List::wait_pop_front`] does.
    ///
    /// # Cancel safety
    ///
    /// A dropped call leaves the element in exactly one of the two lists. So look into `other` too.
    #[doc(alias = "blmove")]
    pub async fn wait_move_front_to(
        &self,
        other: &List<T>,
        limit: Duration,
    ) -> Result<Option<T>, WriteError> {
        self.wait(limit, || self.move_front_to(other)).await
    }

    async fn pop(&self, end: End) -> Result<Option<T>, WriteError> {
        let Place { raw, ack, timeout, .. } = &self.place;
        let pop = self.place.op(Edit::Pop(end));
        self.element(match raw.inherit(&pop).await {
            None => raw.take([pop].into(), *ack, *timeout).await?,
            inherited => AtomicResult::Done(inherited),
        })
    }

    fn element(&self, result: AtomicResult) -> Result<Option<T>, WriteError> {
        let AtomicResult::Done(Some(bytes)) = result else { return Ok(None) };
        self.place.decode(&bytes).map(Some).map_err(WriteError::Popped)
    }

    async fn wait<F>(
        &self,
        limit: Duration,
        attempt: impl Fn() -> F,
    ) -> Result<Option<T>, WriteError>
    where
        F: Future<Output = Result<Option<T>, WriteError>>,
    {
        let is_here = || self.place.raw.look(|at| at.exists(&self.place.key));
        self.place.wait(limit, Some(b""), is_here, attempt).await
    }
}
