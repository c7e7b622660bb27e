//! Maps.

use super::place::handle;
use crate::codec::{EncodesAs, plain};
use crate::model::error::{ReadError, WriteError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tombolo_data::CollectionType::Hash;
use tombolo_data::{Edit, Member};

handle! {
    /// A map from names to values. Redis clients see it as a hash.
    ///
    /// If a name is written concurrently, the later value wins. A name that is written again
    /// survives a concurrent removal. Increments of a value add up.
    Map<K, V>
}

impl<K: DeserializeOwned, V: DeserializeOwned> Map<K, V> {
    /// Returns the value under `name`.
    pub fn get<Q>(&self, name: &Q) -> Result<Option<V>, ReadError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let fields = self.place.members(Hash)?;
        let field = fields.get(&plain::encode::<K, _>(name)?);
        Ok(field.map(|field| self.place.decode(field.value())).transpose()?)
    }

    /// Returns true if there is a value under `name`.
    pub fn contains<Q>(&self, name: &Q) -> Result<bool, ReadError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        Ok(self.place.members(Hash)?.get(&plain::encode::<K, _>(name)?).is_some())
    }

    /// Returns the number of names, which is kept, not counted.
    pub fn len(&self) -> Result<usize, ReadError> {
        Ok(self.place.members(Hash)?.len())
    }

    /// Returns true if there are no names.
    pub fn is_empty(&self) -> Result<bool, ReadError> {
        Ok(self.len()? == 0)
    }

    /// Returns all names with their values. Up to 512 come in the order of their first writes.
    pub fn to_vec(&self) -> Result<Vec<(K, V)>, ReadError> {
        let place = &self.place;
        let decode = |it: Member<'_>| Ok((place.decode(it.name())?, place.decode(it.value())?));
        place.members(Hash)?.iter().map(decode).collect()
    }

    /// Writes a value. Returns true if the name is new.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    pub async fn insert<Q, W>(&self, name: &Q, value: &W) -> Result<bool, WriteError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
        V: EncodesAs<W>,
        W: Serialize + ?Sized,
    {
        let put = Edit::PutField(plain::encode::<K, _>(name)?, plain::encode::<V, _>(value)?);
        self.place.flag(put).await
    }

    /// Removes a name. Returns true if it was there.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    pub async fn remove<Q>(&self, name: &Q) -> Result<bool, WriteError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        self.place.flag(Edit::RemoveField(plain::encode::<K, _>(name)?)).await
    }
}

impl<K: DeserializeOwned> Map<K, i64> {
    /// Adds to the number under `name`, which is 0 if there is none. Returns the sum, as
    /// [`Counter::add`](crate::Counter::add) does.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    pub async fn add<Q>(&self, name: &Q, by: i64) -> Result<i64, WriteError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        self.place.edit(Edit::AddToField(plain::encode::<K, _>(name)?, by)).await
    }
}
