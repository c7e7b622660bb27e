//! The data types that Redis clients see as strings: [`Value`] and [`Counter`].

use super::key::{handle, is_done, number, put};
use crate::codec::{EncodesAs, plain};
use crate::typed::{Source, Write};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tombolo_data::{Edit, Expect, Order};
use tombolo_node::ReadError;

handle! {
    /// A single value in a [`Database`](crate::Database). Redis clients see it as a string. If
    /// nodes write it concurrently, the later write wins.
    Value<T>
}

impl<T: DeserializeOwned, S: Source> Value<T, S> {
    /// Returns the value on this node, or `None` if the key does not exist.
    pub fn get(&self) -> Result<Option<T>, ReadError> {
        self.target.string(&self.source)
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
        self.target.edit("insert", plain::encode::<T, _>(value).map(put), |_, _| Ok(()))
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
        self.target.edit_if("insert_new", (Order::Leader, Expect::NewKey), put, is_done)
    }
}

handle! {
    /// An integer in a [`Database`](crate::Database) that any node can increment. Concurrent
    /// increments add up, even across a network partition. Redis clients see it as a string that
    /// works with `INCR`.
    Counter<>
}

impl<S: Source> Counter<S> {
    /// Returns the counter's value on this node, or 0 if the key does not exist.
    pub fn get(&self) -> Result<i64, ReadError> {
        Ok(self.target.string(&self.source)?.unwrap_or(0))
    }
}

impl Counter {
    /// Adds `by` to the counter, like `INCRBY`, and returns the new value. In an `eventual`
    /// database, increments from other nodes may still be in flight, so two callers may get the
    /// same result.
    #[doc(alias = "incr")]
    pub fn add(&self, by: i64) -> Write<'static, i64> {
        self.target.edit("add", Ok(Edit::Add(by)), number)
    }

    /// Sets the counter to `number`, and replaces its expiry. Concurrent increments, for example
    /// from the other side of a network partition, are added to the new value.
    #[doc(alias = "set")]
    pub fn insert(&self, number: i64) -> Write<'static, ()> {
        self.target.edit("insert", Ok(put(number.to_string().into_bytes().into())), |_, _| Ok(()))
    }
}
