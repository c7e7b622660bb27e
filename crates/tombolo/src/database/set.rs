use super::{DatabaseError, Place};
use tombolo_data::encoding::{CollectionType, PartKey};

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
        self.place.read(|_, members| members.get(name.as_ref()).is_some())
    }

    /// Returns the number of members, without iterating over them.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn count(&self) -> Result<usize, DatabaseError> {
        self.place.read(|_, members| members.len())
    }

    /// Returns all members, in no particular order.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn members(&self) -> Result<Vec<Vec<u8>>, DatabaseError> {
        self.place.read(|_, members| members.iter().map(|it| it.name().to_vec()).collect())
    }

    /// Adds a member. An existing member is written again, so that it survives a concurrent
    /// removal.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn insert(&self, name: impl AsRef<[u8]>) -> Result<(), DatabaseError> {
        let part = self.part(name.as_ref());
        self.place.add(|at, _| at.put_part(part, b"", None)).await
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
        PartKey::member(CollectionType::Set, &self.place.key, name)
    }
}
