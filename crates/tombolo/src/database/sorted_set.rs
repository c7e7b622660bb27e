use super::error::DatabaseError;
use super::place::Place;
use std::ops::Range;
use tombolo_data::{CollectionType, Edit, Member};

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
        Ok(self.place.members(CollectionType::SortedSet)?.get(name.as_ref()).map(Member::score))
    }

    /// Returns the rank of a member. The lowest score has the rank 0.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn rank(&self, name: impl AsRef<[u8]>) -> Result<Option<usize>, DatabaseError> {
        Ok(self.place.members(CollectionType::SortedSet)?.rank(name.as_ref()))
    }

    /// Returns the number of members, without iterating over them.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn count(&self) -> Result<usize, DatabaseError> {
        Ok(self.place.members(CollectionType::SortedSet)?.len())
    }

    /// Returns the members with these ranks and their scores, the lowest score first. Ranks beyond
    /// the end are left out.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn range(&self, ranks: Range<usize>) -> Result<Vec<(Vec<u8>, f64)>, DatabaseError> {
        let members = self.place.members(CollectionType::SortedSet)?;
        let end = ranks.end.min(members.len());
        let found = members.range(ranks.start.min(end)..end);
        Ok(found.map(|member| (member.name().to_vec(), member.score())).collect())
    }

    /// Adds a member, or sets its score.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn insert(&self, name: impl AsRef<[u8]>, score: f64) -> Result<(), DatabaseError> {
        self.place.edit(Edit::PutScore(name.as_ref().into(), score)).await.map(drop)
    }

    /// Adds to the score of a member, which begins at 0. Returns the sum as this node knows it.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn add(&self, name: impl AsRef<[u8]>, by: f64) -> Result<f64, DatabaseError> {
        self.place.number(Edit::AddToScore(name.as_ref().into(), by)).await
    }

    /// Removes a member. Returns true if it was there.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn remove(&self, name: impl AsRef<[u8]>) -> Result<bool, DatabaseError> {
        self.place.flag(Edit::RemoveScore(name.as_ref().into())).await
    }
}
