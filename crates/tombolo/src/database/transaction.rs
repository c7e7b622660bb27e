//! Transactions on databases.

use super::place::{Place, ranks};
use super::stream::{entry, result_of};
use super::{Counter, Database, List, Map, Set, SortedSet, Stream, Value};
use crate::clock::later;
use crate::codec::{EncodesAs, plain};
use crate::model::error::WriteError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::marker::PhantomData;
use std::ops::RangeBounds;
use std::time::{Duration, SystemTime};
use tombolo_data::{
    AtomicResult, CollectionType, Edit, End, Member, Members, StreamId, Text, Transaction,
};

impl Database {
    /// Reads and changes several keys in one step, through their handles. The leader of the island
    /// makes all writes or none. `run` is called again if a key that it read has changed, so it
    /// must have no other effects. In a split each island has a leader of its own.
    ///
    /// # Errors
    ///
    /// The error of `run`, after which nothing is written, or a [`WriteError`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
    /// let shop = node.database("shop").await?;
    /// let (stock, orders) = (shop.counter("stock"), shop.list::<String>("orders"));
    /// stock.insert(1).await?;
    /// let ordered = shop.transaction(|t| {
    ///     let has_one = stock.within(t).get()? > 0;
    ///     if has_one {
    ///         stock.within(t).add(-1)?;
    ///         orders.within(t).push_back("ada")?;
    ///     }
    ///     Ok::<_, tombolo::WriteError>(has_one)
    /// });
    /// assert!(ordered.await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes all of its writes or none. Its result is lost, also a value that it has
    /// removed.
    pub async fn transaction<R, E: From<WriteError>>(
        &self,
        mut run: impl FnMut(&mut DatabaseTransaction<'_, '_>) -> Result<R, E>,
    ) -> Result<R, E> {
        let database = self.raw.name();
        let run = |raw: &mut Transaction<'_>| run(&mut DatabaseTransaction { raw, database });
        Ok(self.raw.transaction(b"", self.ack, self.timeout, run).await?.1)
    }
}

/// Reads and writes of several keys that take effect together; from [`Database::transaction`].
/// Handles join it with their method `within`.
///
/// Reads see the earlier writes of the same transaction. Time stands still in it.
#[derive(Debug)]
pub struct DatabaseTransaction<'t, 'a> {
    raw: &'t mut Transaction<'a>,
    database: &'t str,
}

impl<'a> DatabaseTransaction<'_, 'a> {
    /// Returns the same transaction on bytes, which can do all that the Redis commands do.
    pub fn raw(&mut self) -> &mut Transaction<'a> {
        self.raw
    }
}

/// The handle `H` in a transaction. Its methods do what those of `H` do, but do not wait. Each
/// fails with a [`WriteError`] if the key holds another type, or a value cannot be encoded or
/// decoded.
#[derive(Debug)]
pub struct Within<'t, 'a, H> {
    raw: &'t mut Transaction<'a>,
    place: &'t Place,
    handle: PhantomData<H>,
}

macro_rules! within {
    ($($name:ident $(<$($of:ident),+>)?),+) => {$(
        impl $(<$($of),+>)? $name $(<$($of),+>)? {
            /// Returns this handle as a part of a [transaction](Database::transaction).
            ///
            /// # Panics
            ///
            /// If the transaction is one of another database.
            pub fn within<'t, 'a>(
                &'t self,
                transaction: &'t mut DatabaseTransaction<'_, 'a>,
            ) -> Within<'t, 'a, Self> {
                let DatabaseTransaction { raw, database } = transaction;
                assert_eq!(self.place.raw.name(), *database, "a transaction stays in one database");
                Within { raw, place: &self.place, handle: PhantomData }
            }
        }
    )+};
}

within!(Value<T>, Counter, Map<K, V>, Set<T>, SortedSet<T>, List<T>, Stream<K, V>);

impl<H> Within<'_, '_, H> {
    /// Returns the time until the key expires. `None` if it holds nothing, or does not expire.
    pub fn remaining(self) -> Option<Duration> {
        let expires = self.raw.value(&self.place.key, |value| value.expires())?;
        Some(expires.duration_since(self.raw.now()).unwrap_or_default())
    }

    /// Makes the key expire after `ttl`. Returns false if it holds nothing.
    pub fn touch(self, ttl: Duration) -> Result<bool, WriteError> {
        let at = later(self.raw.now(), ttl);
        self.expire(Some(at))
    }

    /// Removes the expiry of the key. Returns false if it holds nothing.
    pub fn persist(self) -> Result<bool, WriteError> {
        self.expire(None)
    }

    /// Removes the key, whatever it holds. Returns false if it held nothing.
    pub fn clear(self) -> Result<bool, WriteError> {
        Ok(self.raw.delete(&self.place.key)?)
    }

    fn expire(self, at: Option<SystemTime>) -> Result<bool, WriteError> {
        self.raw.set_expiry(&self.place.key, at)?;
        Ok(self.raw.exists(&self.place.key))
    }

    fn string<T: DeserializeOwned>(self) -> Result<Option<T>, WriteError> {
        let decode = |text: Text<'_>| self.place.decode(text.bytes());
        Ok(self.raw.string(&self.place.key, |text| text.map(decode))?.transpose()?)
    }

    fn members(&mut self, of: CollectionType) -> Result<Members, WriteError> {
        Ok(self.raw.members(&self.place.key, of)?)
    }

    fn expires(&self) -> Option<SystemTime> {
        Some(later(self.raw.now(), self.place.ttl?))
    }

    fn put(self, value: &[u8]) -> Result<(), WriteError> {
        Ok(self.raw.put(&self.place.key, value, self.expires())?)
    }

    /// Makes a change of a counter or a collection, and returns its result, if it has one.
    fn change<T: DeserializeOwned>(self, edit: Edit) -> Result<Option<T>, WriteError> {
        let place = self.place;
        let (AtomicResult::Done(result) | AtomicResult::Unmet(result)) = self.apply(edit)?;
        Ok(result.map(|bytes| place.decode(&bytes)).transpose()?)
    }

    fn apply(self, edit: Edit) -> Result<AtomicResult, WriteError> {
        let result = self.raw.apply(&self.place.op(edit))?;
        if let Some(expiring) = self.place.expiring() {
            self.raw.apply(&expiring)?;
        }
        Ok(result)
    }

    fn number<T: DeserializeOwned + Default>(self, edit: Edit) -> Result<T, WriteError> {
        Ok(self.change(edit)?.unwrap_or_default())
    }

    fn flag(self, edit: Edit) -> Result<bool, WriteError> {
        Ok(self.number::<u8>(edit)? == 1)
    }
}

impl<T: DeserializeOwned> Within<'_, '_, Value<T>> {
    /// See [`Value::get`].
    pub fn get(self) -> Result<Option<T>, WriteError> {
        self.string()
    }

    /// See [`Value::insert`].
    pub fn insert<B: Serialize + ?Sized>(self, value: &B) -> Result<(), WriteError>
    where
        T: EncodesAs<B>,
    {
        self.put(&plain::encode::<T, _>(value)?)
    }
}

impl Within<'_, '_, Counter> {
    /// See [`Counter::get`].
    pub fn get(self) -> Result<i64, WriteError> {
        Ok(self.string()?.unwrap_or(0))
    }

    /// See [`Counter::add`].
    #[expect(clippy::should_implement_trait, reason = "it has the name of the handle's method")]
    pub fn add(self, by: i64) -> Result<i64, WriteError> {
        self.number(Edit::Add(by))
    }

    /// See [`Counter::insert`].
    pub fn insert(self, number: i64) -> Result<(), WriteError> {
        self.put(number.to_string().as_bytes())
    }
}

impl<K: DeserializeOwned, V: DeserializeOwned> Within<'_, '_, Map<K, V>> {
    /// See [`Map::get`].
    pub fn get<Q: Serialize + ?Sized>(mut self, name: &Q) -> Result<Option<V>, WriteError>
    where
        K: EncodesAs<Q>,
    {
        let fields = self.members(CollectionType::Hash)?;
        let field = fields.get(&plain::encode::<K, _>(name)?);
        Ok(field.map(|field| self.place.decode(field.value())).transpose()?)
    }

    /// See [`Map::contains`].
    pub fn contains<Q: Serialize + ?Sized>(mut self, name: &Q) -> Result<bool, WriteError>
    where
        K: EncodesAs<Q>,
    {
        Ok(self.members(CollectionType::Hash)?.get(&plain::encode::<K, _>(name)?).is_some())
    }

    /// See [`Map::len`].
    pub fn len(mut self) -> Result<usize, WriteError> {
        Ok(self.members(CollectionType::Hash)?.len())
    }

    /// See [`Map::is_empty`].
    pub fn is_empty(self) -> Result<bool, WriteError> {
        Ok(self.len()? == 0)
    }

    /// See [`Map::insert`].
    pub fn insert<Q: Serialize + ?Sized, W: Serialize + ?Sized>(
        self,
        name: &Q,
        value: &W,
    ) -> Result<bool, WriteError>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<W>,
    {
        self.flag(Edit::PutField(plain::encode::<K, _>(name)?, plain::encode::<V, _>(value)?))
    }

    /// See [`Map::remove`].
    pub fn remove<Q: Serialize + ?Sized>(self, name: &Q) -> Result<bool, WriteError>
    where
        K: EncodesAs<Q>,
    {
        self.flag(Edit::RemoveField(plain::encode::<K, _>(name)?))
    }
}

impl<K: DeserializeOwned> Within<'_, '_, Map<K, i64>> {
    /// See [`Map::add`].
    pub fn add<Q: Serialize + ?Sized>(self, name: &Q, by: i64) -> Result<i64, WriteError>
    where
        K: EncodesAs<Q>,
    {
        self.number(Edit::AddToField(plain::encode::<K, _>(name)?, by))
    }
}

impl<T: DeserializeOwned> Within<'_, '_, Set<T>> {
    /// See [`Set::contains`].
    pub fn contains<B: Serialize + ?Sized>(mut self, member: &B) -> Result<bool, WriteError>
    where
        T: EncodesAs<B>,
    {
        Ok(self.members(CollectionType::Set)?.get(&plain::encode::<T, _>(member)?).is_some())
    }

    /// See [`Set::len`].
    pub fn len(mut self) -> Result<usize, WriteError> {
        Ok(self.members(CollectionType::Set)?.len())
    }

    /// See [`Set::is_empty`].
    pub fn is_empty(self) -> Result<bool, WriteError> {
        Ok(self.len()? == 0)
    }

    /// See [`Set::insert`].
    pub fn insert<B: Serialize + ?Sized>(self, member: &B) -> Result<bool, WriteError>
    where
        T: EncodesAs<B>,
    {
        self.flag(Edit::PutMember(plain::encode::<T, _>(member)?))
    }

    /// See [`Set::remove`].
    pub fn remove<B: Serialize + ?Sized>(self, member: &B) -> Result<bool, WriteError>
    where
        T: EncodesAs<B>,
    {
        self.flag(Edit::RemoveMember(plain::encode::<T, _>(member)?))
    }
}

impl<T: DeserializeOwned> Within<'_, '_, SortedSet<T>> {
    /// See [`SortedSet::get`].
    pub fn get<B: Serialize + ?Sized>(mut self, member: &B) -> Result<Option<f64>, WriteError>
    where
        T: EncodesAs<B>,
    {
        let members = self.members(CollectionType::SortedSet)?;
        Ok(members.get(&plain::encode::<T, _>(member)?).as_ref().map(Member::score))
    }

    /// See [`SortedSet::len`].
    pub fn len(mut self) -> Result<usize, WriteError> {
        Ok(self.members(CollectionType::SortedSet)?.len())
    }

    /// See [`SortedSet::is_empty`].
    pub fn is_empty(self) -> Result<bool, WriteError> {
        Ok(self.len()? == 0)
    }

    /// See [`SortedSet::range`].
    pub fn range(mut self, bounds: impl RangeBounds<usize>) -> Result<Vec<(T, f64)>, WriteError> {
        let members = self.members(CollectionType::SortedSet)?;
        Ok(self.place.scored(members.range(ranks(bounds, members.len())))?)
    }

    /// See [`SortedSet::insert`].
    pub fn insert<B: Serialize + ?Sized>(self, member: &B, score: f64) -> Result<bool, WriteError>
    where
        T: EncodesAs<B>,
    {
        self.flag(Edit::PutScore(plain::encode::<T, _>(member)?, score))
    }

    /// See [`SortedSet::add`].
    pub fn add<B: Serialize + ?Sized>(self, member: &B, by: f64) -> Result<f64, WriteError>
    where
        T: EncodesAs<B>,
    {
        let digits: String = self.number(Edit::AddToScore(plain::encode::<T, _>(member)?, by))?;
        Ok(digits.parse().expect("a score is written as a number"))
    }

    /// See [`SortedSet::remove`].
    pub fn remove<B: Serialize + ?Sized>(self, member: &B) -> Result<bool, WriteError>
    where
        T: EncodesAs<B>,
    {
        self.flag(Edit::RemoveScore(plain::encode::<T, _>(member)?))
    }
}

impl<T: DeserializeOwned> Within<'_, '_, List<T>> {
    /// See [`List::len`].
    pub fn len(mut self) -> Result<usize, WriteError> {
        Ok(self.members(CollectionType::List)?.len())
    }

    /// See [`List::is_empty`].
    pub fn is_empty(self) -> Result<bool, WriteError> {
        Ok(self.len()? == 0)
    }

    /// See [`List::range`].
    pub fn range(mut self, bounds: impl RangeBounds<usize>) -> Result<Vec<T>, WriteError> {
        let elements = self.members(CollectionType::List)?;
        let found = elements.range(ranks(bounds, elements.len()));
        found.map(|element| Ok(self.place.decode(element.value())?)).collect()
    }

    /// See [`List::push_back`].
    pub fn push_back<B: Serialize + ?Sized>(self, element: &B) -> Result<usize, WriteError>
    where
        T: EncodesAs<B>,
    {
        self.number(Edit::Push(End::Right, plain::encode::<T, _>(element)?))
    }

    /// See [`List::push_front`].
    pub fn push_front<B: Serialize + ?Sized>(self, element: &B) -> Result<usize, WriteError>
    where
        T: EncodesAs<B>,
    {
        self.number(Edit::Push(End::Left, plain::encode::<T, _>(element)?))
    }

    /// See [`List::pop_front`]. An element that is not a `T` stays if the transaction fails.
    pub fn pop_front(self) -> Result<Option<T>, WriteError> {
        self.change(Edit::Pop(End::Left))
    }

    /// See [`List::pop_back`].
    pub fn pop_back(self) -> Result<Option<T>, WriteError> {
        self.change(Edit::Pop(End::Right))
    }

    /// See [`List::remove`].
    pub fn remove<B: Serialize + ?Sized>(mut self, element: &B) -> Result<bool, WriteError>
    where
        T: EncodesAs<B> + Serialize,
    {
        let elements = self.members(CollectionType::List)?;
        let bytes = plain::encode_like::<T, _>(element, elements.iter().map(Member::into_value))?;
        self.flag(Edit::RemoveElement(bytes))
    }
}

impl<K: DeserializeOwned, V: DeserializeOwned> Within<'_, '_, Stream<K, V>> {
    /// See [`Stream::push`].
    pub fn push<'f, Q, B>(
        self,
        fields: impl IntoIterator<Item = (&'f Q, &'f B)>,
    ) -> Result<StreamId, WriteError>
    where
        K: EncodesAs<Q>,
        V: EncodesAs<B>,
        Q: Serialize + ?Sized + 'f,
        B: Serialize + ?Sized + 'f,
    {
        result_of(Some(self.apply(entry::<K, V, _, _>(fields)?)?))
    }

    /// See [`Stream::acknowledge`].
    pub fn acknowledge(self, group: &str, id: StreamId) -> Result<bool, WriteError> {
        result_of(Some(self.apply(Edit::Acknowledge(group.into(), id))?))
    }
}
