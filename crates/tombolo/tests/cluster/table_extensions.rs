//! Calls that other stores offer, built from the methods of `Table` as the changelog shows.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::Bound::{Excluded, Unbounded};
use tombolo::{EncodesAs, ReadError, Table, Write, WriteError};

/// All records that have the types.
pub fn dump<T, E>(records: impl Iterator<Item = Result<T, E>>) -> Vec<T> {
    records.flatten().collect()
}

type Found<K, V> = Result<Option<(K, V)>, ReadError>;

pub trait KeySteps<K, V> {
    fn first(&self) -> Found<K, V>;
    fn last(&self) -> Found<K, V>;
    fn next(&self, key: &K) -> Found<K, V>;
    fn previous(&self, key: &K) -> Found<K, V>;
}

impl<K: Serialize + DeserializeOwned, V: Serialize + DeserializeOwned> KeySteps<K, V>
    for Table<K, V>
{
    fn first(&self) -> Found<K, V> {
        Ok(self.range(..)?.next().transpose()?)
    }

    fn last(&self) -> Found<K, V> {
        Ok(self.range(..)?.next_back().transpose()?)
    }

    fn next(&self, key: &K) -> Found<K, V> {
        Ok(self.range((Excluded(key), Unbounded))?.next().transpose()?)
    }

    fn previous(&self, key: &K) -> Found<K, V> {
        Ok(self.range(..key)?.next_back().transpose()?)
    }
}

pub trait TableExt<K, V> {
    fn insert_atomic<Q: Serialize + ?Sized>(&self, key: &Q, value: &V) -> Write<'static, Option<V>>
    where
        K: EncodesAs<Q>;

    /// Returns the previous value.
    async fn replace<Q>(&self, key: &Q, value: &V) -> Result<Option<V>, WriteError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized;

    /// Returns true if the key held `expected`.
    async fn compare_and_set<Q: Serialize + ?Sized>(
        &self,
        key: &Q,
        expected: Option<&V>,
        new: Option<&V>,
    ) -> Result<bool, WriteError>
    where
        K: EncodesAs<Q>;

    /// Returns the number of records that it has changed.
    async fn update_all(
        &self,
        change: impl Fn(&K, V) -> Option<V> + Sync,
    ) -> Result<usize, WriteError>
    where
        K: Sync;
}

impl<K, V> TableExt<K, V> for Table<K, V>
where
    K: Serialize + DeserializeOwned + 'static,
    V: Serialize + DeserializeOwned + Clone + PartialEq + Send + Sync + 'static,
{
    fn insert_atomic<Q: Serialize + ?Sized>(&self, key: &Q, value: &V) -> Write<'static, Option<V>>
    where
        K: EncodesAs<Q>,
    {
        let value = value.clone();
        self.update(key, move |_| Some(value.clone()))
    }

    async fn replace<Q>(&self, key: &Q, value: &V) -> Result<Option<V>, WriteError>
    where
        K: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        let mut previous = None;
        let replace = |held| {
            previous = held;
            Some(value.clone())
        };
        self.update(key, replace).await?;
        Ok(previous)
    }

    async fn compare_and_set<Q: Serialize + ?Sized>(
        &self,
        key: &Q,
        expected: Option<&V>,
        new: Option<&V>,
    ) -> Result<bool, WriteError>
    where
        K: EncodesAs<Q>,
    {
        let mut is_set = false;
        let swap = |held: Option<V>| {
            is_set = held.as_ref() == expected;
            if is_set { new.cloned() } else { held }
        };
        self.update(key, swap).await?;
        Ok(is_set)
    }

    async fn update_all(
        &self,
        change: impl Fn(&K, V) -> Option<V> + Sync,
    ) -> Result<usize, WriteError>
    where
        K: Sync,
    {
        let mut changed = 0;
        for key in self.latest().await?.keys() {
            let key = key?;
            let mut old = None;
            let change = |held: Option<V>| {
                old.clone_from(&held);
                change(&key, held?)
            };
            let new = self.update::<K>(&key, change).await?;
            changed += usize::from(new != old);
        }
        Ok(changed)
    }
}
