//! Counters.

use super::place::handle;
use crate::model::error::{ReadError, WriteError};
use tombolo_data::{Edit, Expect, Order};

handle! {
    /// A number whose increments add up, whichever nodes make them, and also across a split. Redis
    /// clients see it as the string that `INCR` uses.
    Counter
}

impl Counter {
    /// Returns the number as this node knows it: 0 if nobody has added anything.
    pub fn get(&self) -> Result<i64, ReadError> {
        Ok(self.place.string()?.unwrap_or(0))
    }

    /// Adds to the number, and returns the result. In an `eventual` database increments of other
    /// nodes may still be in flight, so two callers may get the same number.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    #[doc(alias = "incr")]
    pub async fn add(&self, by: i64) -> Result<i64, WriteError> {
        self.place.edit(Edit::Add(by)).await
    }

    /// Writes the number, in place of its expiry too. Concurrent increments, as from the other side
    /// of a split, are added to it.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes its write as a whole, or not at all.
    #[doc(alias = "set")]
    pub async fn insert(&self, number: i64) -> Result<(), WriteError> {
        let put = self.place.put(number.to_string().into_bytes().into());
        self.place.edit_if(Order::Table, Expect::Anything, put).await.map(drop)
    }
}
