//! Single values.

use super::place::handle;
use crate::codec::{EncodesAs, plain};
use crate::model::error::{ReadError, WriteError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tombolo_data::{Expect, Order};

handle! {
    /// One value, which Redis clients see as a string. Of concurrent writes, the later one stays.
    Value<T>
}

impl<T: DeserializeOwned> Value<T> {
    /// Returns the value as this node knows it.
    pub fn get(&self) -> Result<Option<T>, ReadError> {
        self.place.string()
    }

    /// Writes the value, in place of whatever the key holds and of its expiry.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    #[doc(alias = "set")]
    pub async fn insert<B>(&self, value: &B) -> Result<(), WriteError>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        let put = self.place.put(plain::encode::<T, _>(value)?);
        self.place.edit_if(Order::Table, Expect::Anything, put).await.map(drop)
    }

    /// Has the leader write the value if the key holds nothing. Returns false if it holds
    /// something.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    #[doc(alias = "setnx")]
    pub async fn insert_new<B>(&self, value: &B) -> Result<bool, WriteError>
    where
        T: EncodesAs<B>,
        B: Serialize + ?Sized,
    {
        let put = self.place.put(plain::encode::<T, _>(value)?);
        self.place.edit_if(Order::Leader, Expect::Absent, put).await
    }
}
