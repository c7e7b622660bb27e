use super::error::DatabaseError;
use super::place::Place;
use std::collections::BTreeMap;
use tombolo_data::{CollectionType::Hash, Edit};

/// A map from names to values. Redis clients see it as a hash.
///
/// If a name is written concurrently, the later value wins. A name that is written again survives a
/// concurrent removal. Increments of a value add up.
#[derive(Clone, Debug)]
pub struct Map {
    pub(super) place: Place,
}

impl Map {
    /// Returns the value under `name`.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn get(&self, name: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, DatabaseError> {
        Ok(self.place.members(Hash)?.get(name.as_ref()).map(|field| field.value().to_vec()))
    }

    /// Returns all names with their values.
    ///
    /// # Errors
    ///
    /// [`DatabaseError::OtherType`].
    pub fn entries(&self) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, DatabaseError> {
        let fields = self.place.members(Hash)?;
        Ok(fields.iter().map(|field| (field.name().to_vec(), field.value().to_vec())).collect())
    }

    /// Writes a value.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn insert(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<(), DatabaseError> {
        self.place.edit(Edit::PutField(name.as_ref().into(), value.as_ref().into())).await.map(drop)
    }

    /// Adds to the integer under `name`, which is 0 if there is none. Returns the sum as this node
    /// knows it.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn add(&self, name: impl AsRef<[u8]>, by: i64) -> Result<i64, DatabaseError> {
        self.place.number(Edit::AddToField(name.as_ref().into(), by)).await
    }

    /// Removes a name. Returns true if it was there.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn remove(&self, name: impl AsRef<[u8]>) -> Result<bool, DatabaseError> {
        self.place.flag(Edit::RemoveField(name.as_ref().into())).await
    }
}
