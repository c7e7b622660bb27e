//! Sorted sets.

use super::place::{flag, handle, number, ranks};
use crate::codec::{EncodesAs, plain};
use crate::model::error::ReadError;
use crate::typed::{Source, Write};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::{Bound, RangeBounds};
use tombolo_data::CollectionType::SortedSet as Sorted;
use tombolo_data::{Edit, Member};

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
            .place
            .members(&self.source, Sorted)?
            .get(&plain::encode_unchecked::<T, _>(member)?)
            .as_ref()
            .map(Member::score))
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
            .place
            .members(&self.source, Sorted)?
            .rank(&plain::encode_unchecked::<T, _>(member)?))
    }

    /// Returns the rank of a member from the other end. The highest score has the rank 0.
    pub fn rev_rank<B>(&self, member: &B) -> Result<Option<usize>, ReadError>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        let members = self.place.members(&self.source, Sorted)?;
        Ok(members
            .rank(&plain::encode_unchecked::<T, _>(member)?)
            .map(|rank| members.len() - 1 - rank))
    }

    /// Returns the number of members. This takes constant time.
    pub fn len(&self) -> Result<usize, ReadError> {
        Ok(self.place.members(&self.source, Sorted)?.len())
    }

    /// Returns true if there are no members.
    pub fn is_empty(&self) -> Result<bool, ReadError> {
        Ok(self.len()? == 0)
    }

    /// Returns the members whose ranks are in `bounds`, with their scores, lowest score first.
    /// Ranks beyond the end are ignored.
    pub fn range(&self, bounds: impl RangeBounds<usize>) -> Result<Vec<(T, f64)>, ReadError> {
        let members = self.place.members(&self.source, Sorted)?;
        Ok(self.place.scored(members.range(ranks(bounds, members.len())))?)
    }

    /// Like [`SortedSet::range`], but highest score first. For example, `..10` returns the top ten.
    pub fn rev_range(&self, bounds: impl RangeBounds<usize>) -> Result<Vec<(T, f64)>, ReadError> {
        let members = self.place.members(&self.source, Sorted)?;
        let len = members.len();
        let ranks = ranks(bounds, len);
        Ok(self.place.scored(members.range_back(len - ranks.end..len - ranks.start))?)
    }

    /// Returns the members whose scores lie in `scores`, the lowest first.
    pub fn range_by_score(
        &self,
        scores: impl RangeBounds<f64>,
    ) -> Result<Vec<(T, f64)>, ReadError> {
        let members = self.place.members(&self.source, Sorted)?;
        let first = match scores.start_bound() {
            Bound::Unbounded => 0,
            Bound::Included(score) => members.count_before(*score, &[]),
            Bound::Excluded(score) => members.count_before(score.next_up(), &[]),
        };
        Ok(self.place.scored(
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
        self.place.edit("insert", put, flag)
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
        self.place.edit("add", add, |it, sum| Ok(number::<String>(it, sum)?.parse().unwrap_or(0.0)))
    }

    /// Removes a member. Returns true if it was there.
    pub fn remove<B>(&self, member: &B) -> Write<'static, bool>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        self.place.edit(
            "remove",
            plain::encode_unchecked::<T, _>(member).map(Edit::RemoveScore),
            flag,
        )
    }
}
