use super::{DatabaseError, Place};
use std::ops::Range;
use tombolo_core::Refused;
use tombolo_data::Member;
use tombolo_data::encoding::{CollectionType, PartKey, Total};

/// A set of names in the order of their scores, such as a leaderboard.
///
/// If a member's score is set concurrently, the later score wins, and all increments are added to
/// it.
#[derive(Clone, Debug)]
pub struct SortedSet {
    pub(super) place: Place,
}

impl SortedSet {
    /// Returns the score of a member.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn score(&self, name: impl AsRef<[u8]>) -> Result<Option<f64>, DatabaseError> {
        self.place.read(|_, members| members.get(name.as_ref()).map(Member::score))
    }

    /// Returns the rank of a member. The lowest score has the rank 0.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn rank(&self, name: impl AsRef<[u8]>) -> Result<Option<usize>, DatabaseError> {
        self.place.read(|_, members| members.rank(name.as_ref()))
    }

    /// Returns the number of members, without iterating over them.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn count(&self) -> Result<usize, DatabaseError> {
        self.place.read(|_, members| members.len())
    }

    /// Returns the members with these ranks and their scores, the lowest score first. Ranks beyond
    /// the end are left out.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn range(&self, ranks: Range<usize>) -> Result<Vec<(Vec<u8>, f64)>, DatabaseError> {
        self.place.read(|_, members| {
            let end = ranks.end.min(members.len());
            let found = members.range(ranks.start.min(end)..end);
            found.map(|member| (member.name().to_vec(), member.score())).collect()
        })
    }

    /// Adds a member, or sets its score.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn insert(&self, name: impl AsRef<[u8]>, score: f64) -> Result<(), DatabaseError> {
        // NaN cannot be ordered.
        if score.is_nan() {
            return Err(Refused::NotANumber("a score").into());
        }
        let part = self.part(name.as_ref());
        let score = score.to_be_bytes();
        self.place.add(|at, members| at.put_member(members, part, &score, None)).await
    }

    /// Adds to the score of a member, which begins at 0. Returns the sum as this node knows it.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn add(&self, name: impl AsRef<[u8]>, by: f64) -> Result<f64, DatabaseError> {
        let part = self.part(name.as_ref());
        let sum = self.place.add(|at, members| {
            let before = members.get(part.name).map_or(0.0, Member::score);
            // Infinity and its negative add up to NaN.
            if (before + by).is_nan() {
                return Err(Refused::OutOfRange.into());
            }
            at.add_to_member(members, part, Total { whole: 0, part: by })
        });
        Ok(sum.await?.try_into().map_or(0.0, f64::from_be_bytes))
    }

    /// Removes a member. Returns true if it was there.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn remove(&self, name: impl AsRef<[u8]>) -> Result<bool, DatabaseError> {
        let part = self.part(name.as_ref());
        self.place.write(|at, members| at.remove_member(members, part)).await
    }

    fn part<'a>(&'a self, name: &'a [u8]) -> PartKey<'a> {
        PartKey::member(CollectionType::SortedSet, &self.place.key, name)
    }
}
