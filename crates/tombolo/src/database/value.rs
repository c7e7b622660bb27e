//! Single values.

use super::place::{handle, is_done, put};
use crate::codec::{EncodesAs, plain};
use crate::model::error::ReadError;
use crate::typed::{Source, Write};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tombolo_data::{Expect, Order};

handle! {
    /// A single value in a [`Database`](crate::Database). Redis clients see it as a string. If
    /// nodes write it concurrently, the later write wins.
    Value<T>
}

impl<T: DeserializeOwned, S: Source> Value<T, S> {
    /// Returns the value on this node, or `None` if the key does not exist.
    pub fn get(&self) -> Result<Option<T>, ReadError> {
        self.place.string(&self.source)
    }
}

impl<T: DeserializeOwned> Value<T> {
    /// Sets the value, like `SET`. This replaces the key's previous content, whatever its data
    /// type, and its expiry.
    #[doc(alias = "set")]
    pub fn insert<B>(&self, value: &B) -> Write<'static, ()>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        self.place.edit("insert", plain::encode::<T, _>(value).map(put), |_, _| Ok(()))
    }

    /// Sets the value only if the key does not exist, like `SET … NX`. The leader executes the
    /// check and the write. Returns false if the key exists.
    #[doc(alias = "setnx")]
    pub fn insert_new<B>(&self, value: &B) -> Write<'static, bool>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        let put = plain::encode::<T, _>(value).map(put);
        self.place.edit_if("insert_new", (Order::Leader, Expect::NewKey), put, is_done)
    }
}
