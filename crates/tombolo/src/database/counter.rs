//! Counters.

use super::place::{handle, number, put};
use crate::model::error::ReadError;
use crate::typed::{Source, Write};
use tombolo_data::Edit;

handle! {
    /// A number whose increments add up, whichever nodes make them, and also across a split. Redis
    /// clients see it as the string that `INCR` uses.
    Counter<>
}

impl<S: Source> Counter<S> {
    /// Returns the number as this node knows it: 0 if nobody has added anything.
    pub fn get(&self) -> Result<i64, ReadError> {
        Ok(self.place.string(&self.source)?.unwrap_or(0))
    }
}

impl Counter {
    /// Adds to the number, and returns the result. In an `eventual` database increments of other
    /// nodes may still be in flight, so two callers may get the same number.
    #[doc(alias = "incr")]
    pub fn add(&self, by: i64) -> Write<'static, i64> {
        self.place.edit("add", Ok(Edit::Add(by)), number)
    }

    /// Writes the number, in place of its expiry too. Concurrent increments, as from the other side
    /// of a split, are added to it.
    #[doc(alias = "set")]
    pub fn insert(&self, number: i64) -> Write<'static, ()> {
        self.place.edit("insert", Ok(put(number.to_string().into_bytes().into())), |_, _| Ok(()))
    }
}
