use super::error::DatabaseError;
use super::place::Place;
use tombolo_data::{CollectionType, Edit};

/// A set of names. After a split, the members of both sides are kept. A member that was inserted
/// again survives a concurrent removal.
#[derive(Clone, Debug)]
pub struct Set {
    pub(super) place: Place,
}

impl Set {
    /// Returns true if `name` is a member.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn contains(&self, name: impl AsRef<[u8]>) -> Result<bool, DatabaseError> {
        Ok(self.place.members(CollectionType::Set)?.get(name.as_ref()).is_some())
    }

    /// Returns the number of members, without iterating over them.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn count(&self) -> Result<usize, DatabaseError> {
        Ok(self.place.members(CollectionType::Set)?.len())
    }

    /// Returns all members, in no particular order.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn members(&self) -> Result<Vec<Vec<u8>>, DatabaseError> {
        let members = self.place.members(CollectionType::Set)?;
        Ok(members.iter().map(|member| member.name().to_vec()).collect())
    }

    /// Adds a member. An existing member is written again, so that it survives a concurrent
    /// removal.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn insert(&self, name: impl AsRef<[u8]>) -> Result<(), DatabaseError> {
        self.place.edit(Edit::PutMember(name.as_ref().into())).await.map(drop)
    }

    /// Removes a member. Returns true if it was there.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn remove(&self, name: impl AsRef<[u8]>) -> Result<bool, DatabaseError> {
        self.place.flag(Edit::RemoveMember(name.as_ref().into())).await
    }
}
