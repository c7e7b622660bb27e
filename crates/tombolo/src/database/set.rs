//! Sets.

use super::place::{flag, handle};
use crate::codec::{EncodesAs, plain};
use crate::model::error::ReadError;
use crate::typed::{Source, Write};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tombolo_data::{CollectionType, Edit};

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
            .place
            .members(&self.source, CollectionType::Set)?
            .get(&plain::encode_unchecked::<T, _>(member)?)
            .is_some())
    }

    /// Returns the number of members. This takes constant time.
    pub fn len(&self) -> Result<usize, ReadError> {
        Ok(self.place.members(&self.source, CollectionType::Set)?.len())
    }

    /// Returns true if there are no members.
    pub fn is_empty(&self) -> Result<bool, ReadError> {
        Ok(self.len()? == 0)
    }

    /// Returns all members, in no particular order.
    pub fn to_vec(&self) -> Result<Vec<T>, ReadError> {
        let members = self.place.members(&self.source, CollectionType::Set)?;
        members.iter().map(|member| Ok(self.place.decode(member.name())?)).collect()
    }
}

impl<T: DeserializeOwned> Set<T> {
    /// Adds a member. Returns true if it is new.
    pub fn insert<B>(&self, member: &B) -> Write<'static, bool>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        self.place.edit("insert", plain::encode::<T, _>(member).map(Edit::PutMember), flag)
    }

    /// Removes a member. Returns true if it was there.
    pub fn remove<B>(&self, member: &B) -> Write<'static, bool>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        self.place.edit(
            "remove",
            plain::encode_unchecked::<T, _>(member).map(Edit::RemoveMember),
            flag,
        )
    }
}
