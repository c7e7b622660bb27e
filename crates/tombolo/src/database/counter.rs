//! Counters.

use super::place::{handle, number, put};
use crate::model::error::ReadError;
use crate::typed::{Source, Write};
use tombolo_data::Edit;

handle! {
    /// An integer in a [`Database`](crate::Database) that any node can increment. Concurrent
    /// increments add up, even across a network partition. Redis clients see it as a string that
    /// works with `INCR`.
    Counter<>
}

impl<S: Source> Counter<S> {
    /// Returns the counter's value on this node, or 0 if the key does not exist.
    pub fn get(&self) -> Result<i64, ReadError> {
        Ok(self.place.string(&self.source)?.unwrap_or(0))
    }
}

impl Counter {
    /// Adds `by` to the counter, like `INCRBY`, and returns the new value. In an `eventual`
    /// database, increments from other nodes may still be in flight, so two callers may get the
    /// same result.
    #[doc(alias = "incr")]
    pub fn add(&self, by: i64) -> Write<'static, i64> {
        self.place.edit("add", Ok(Edit::Add(by)), number)
    }

    /// Sets the counter to `number`, and replaces its expiry. Concurrent increments, for example
    /// from the other side of a network partition, are added to the new value.
    #[doc(alias = "set")]
    pub fn insert(&self, number: i64) -> Write<'static, ()> {
        self.place.edit("insert", Ok(put(number.to_string().into_bytes().into())), |_, _| Ok(()))
    }
}
