//! Maps.

use super::place::{flag, handle, number};
use crate::codec::{EncodesAs, plain};
use crate::model::error::ReadError;
use crate::typed::{Source, Write};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tombolo_data::CollectionType::Hash;
use tombolo_data::{Edit, Member};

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
        let fields = self.place.members(&self.source, Hash)?;
        let field = fields.get(&plain::encode_unchecked::<K, _>(name)?);
        Ok(field.map(|field| self.place.decode(field.value())).transpose()?)
    }

    /// Returns true if the field `name` exists.
    pub fn contains<Q>(&self, name: &Q) -> Result<bool, ReadError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        Ok(self
            .place
            .members(&self.source, Hash)?
            .get(&plain::encode_unchecked::<K, _>(name)?)
            .is_some())
    }

    /// Returns the number of fields. This takes constant time.
    pub fn len(&self) -> Result<usize, ReadError> {
        Ok(self.place.members(&self.source, Hash)?.len())
    }

    /// Returns true if the map has no fields.
    pub fn is_empty(&self) -> Result<bool, ReadError> {
        Ok(self.len()? == 0)
    }

    /// Returns all fields with their values, like `HGETALL`. A map of up to 512 fields is returned
    /// in insertion order.
    pub fn to_vec(&self) -> Result<Vec<(K, V)>, ReadError> {
        let place = &self.place;
        let decode = |it: Member<'_>| Ok((place.decode(it.name())?, place.decode(it.value())?));
        place.members(&self.source, Hash)?.iter().map(decode).collect()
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
        self.place.edit("insert", put(), flag)
    }

    /// Removes the field `name`, like `HDEL`. Returns true if the field existed.
    pub fn remove<Q>(&self, name: &Q) -> Write<'static, bool>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        self.place.edit(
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
        self.place.edit("add", add, number)
    }
}
