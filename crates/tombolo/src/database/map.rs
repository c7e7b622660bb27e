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
    /// A map from names to values. Redis clients see it as a hash.
    ///
    /// If a name is written concurrently, the later value wins. A name that is written again
    /// survives a concurrent removal. Increments of a value add up.
    Map<K, V>
}

impl<K: DeserializeOwned, V: DeserializeOwned, S: Source> Map<K, V, S> {
    /// Returns the value under `name`.
    pub fn get<Q>(&self, name: &Q) -> Result<Option<V>, ReadError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let fields = self.place.members(&self.source, Hash)?;
        let field = fields.get(&plain::encode_unchecked::<K, _>(name)?);
        Ok(field.map(|field| self.place.decode(field.value())).transpose()?)
    }

    /// Returns true if there is a value under `name`.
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

    /// Returns the number of names, which is kept, not counted.
    pub fn len(&self) -> Result<usize, ReadError> {
        Ok(self.place.members(&self.source, Hash)?.len())
    }

    /// Returns true if there are no names.
    pub fn is_empty(&self) -> Result<bool, ReadError> {
        Ok(self.len()? == 0)
    }

    /// Returns all names with their values. Up to 512 come in the order of their first writes.
    pub fn to_vec(&self) -> Result<Vec<(K, V)>, ReadError> {
        let place = &self.place;
        let decode = |it: Member<'_>| Ok((place.decode(it.name())?, place.decode(it.value())?));
        place.members(&self.source, Hash)?.iter().map(decode).collect()
    }
}

impl<K: DeserializeOwned, V: DeserializeOwned> Map<K, V> {
    /// Writes a value. Returns true if the name is new.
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

    /// Removes a name. Returns true if it was there.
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
    /// Adds to the number under `name`, which is 0 if there is none. Returns the sum, as
    /// [`Counter::add`](crate::Counter::add) does.
    pub fn add<Q>(&self, name: &Q, by: i64) -> Write<'static, i64>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let add = plain::encode::<K, _>(name).map(|name| Edit::AddToField(name, by));
        self.place.edit("add", add, number)
    }
}
