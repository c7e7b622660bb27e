//! Single values.

use super::place::{handle, is_done, put};
use crate::codec::{EncodesAs, plain};
use crate::model::error::ReadError;
use crate::typed::{Source, Write};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tombolo_data::{Expect, Order};

handle! {
    /// One value, which Redis clients see as a string. Of concurrent writes, the later one stays.
    Value<T>
}

impl<T: DeserializeOwned, S: Source> Value<T, S> {
    /// Returns the value as this node knows it.
    pub fn get(&self) -> Result<Option<T>, ReadError> {
        self.place.string(&self.source)
    }
}

impl<T: DeserializeOwned> Value<T> {
    /// Writes the value, in place of whatever the key holds and of its expiry.
    #[doc(alias = "set")]
    pub fn insert<B>(&self, value: &B) -> Write<'static, ()>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        self.place.edit("insert", plain::encode::<T, _>(value).map(put), |_, _| Ok(()))
    }

    /// Has the leader write the value if the key holds nothing. Returns false if it holds
    /// something.
    #[doc(alias = "setnx")]
    pub fn insert_new<B>(&self, value: &B) -> Write<'static, bool>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        let put = plain::encode::<T, _>(value).map(put);
        self.place.edit_if("insert_new", (Order::Leader, Expect::Absent), put, is_done)
    }
}
