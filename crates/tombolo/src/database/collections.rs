//! The collections of a database whose elements have names: [`Map`], [`Set`] and [`SortedSet`].
//!
//! A read decodes the elements in this node's copy. A write is one [`Edit`]; see [`super::key`].

use super::key::{flag, handle, number, ranks};
use crate::codec::{EncodesAs, plain};
use crate::typed::{Source, Write};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::{Bound, RangeBounds};
use tombolo_data::CollectionType::{self, Hash, SortedSet as Sorted};
use tombolo_data::{Edit, Element};
use tombolo_node::ReadError;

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
        let field = fields.get(&plain::encode_unchecked::<K, _>(name)?);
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
            .get(&plain::encode_unchecked::<K, _>(name)?)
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
        let put =
            || Ok(Edit::PutField(plain::encode::<K, _>(name)?, plain::encode::<V, _>(value)?));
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
            plain::encode_unchecked::<K, _>(name).map(Edit::RemoveField),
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
        let add = plain::encode::<K, _>(name).map(|name| Edit::AddToField(name, by));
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
            .get(&plain::encode_unchecked::<T, _>(member)?)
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
        self.target.edit("insert", plain::encode::<T, _>(member).map(Edit::PutMember), flag)
    }

    /// Removes a member. Returns true if it was there.
    pub fn remove<B>(&self, member: &B) -> Write<'static, bool>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        self.target.edit(
            "remove",
            plain::encode_unchecked::<T, _>(member).map(Edit::RemoveMember),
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
            .get(&plain::encode_unchecked::<T, _>(member)?)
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
            .rank(&plain::encode_unchecked::<T, _>(member)?))
    }

    /// Returns the rank of a member from the other end. The highest score has the rank 0.
    pub fn rev_rank<B>(&self, member: &B) -> Result<Option<usize>, ReadError>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        let members = self.target.members(&self.source, Sorted)?;
        Ok(members
            .rank(&plain::encode_unchecked::<T, _>(member)?)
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
        let put = plain::encode::<T, _>(member).map(|member| Edit::PutScore(member, score));
        self.target.edit("insert", put, flag)
    }

    /// Adds `by` to the score of a member, like `ZINCRBY`. A missing member starts at 0. Returns
    /// the new score.
    pub fn add<B>(&self, member: &B, by: f64) -> Write<'static, f64>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        let add = plain::encode::<T, _>(member).map(|member| Edit::AddToScore(member, by));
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
            plain::encode_unchecked::<T, _>(member).map(Edit::RemoveScore),
            flag,
        )
    }
}
