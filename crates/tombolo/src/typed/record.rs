//! Values that carry their own key.

use super::pending::{Insert, Write};
use super::{Replaced, Table};
use crate::codec::{DecodeError, EncodesAs, readable};
use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::model::receipt::Ack;
use crate::table::dump::DumpError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::borrow::Borrow;
use std::time::Duration;

/// A value that contains its own key, like a row with a key column.
///
/// The key is also stored beside the value, so it should be small and cheap to create.
pub trait Record: Serialize + DeserializeOwned {
    /// Type of the key under which the record is stored.
    type Key: Serialize + DeserializeOwned;

    /// Returns the record's key. It must depend only on the record.
    fn key(&self) -> Self::Key;
}

/// A replicated table of records that carry their own keys.
///
/// Created by [`Node::records`](crate::Node::records). It wraps a [`Table`] from keys to records.
/// [`Records::table`] returns that table, for ranges and all other methods that are not repeated
/// here.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use tombolo::{Node, Record};
/// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
/// #[derive(serde::Serialize, serde::Deserialize, PartialEq, Debug)]
/// struct Session {
///     token: u64,
///     user: String,
/// }
///
/// impl Record for Session {
///     type Key = u64;
///
///     fn key(&self) -> u64 {
///         self.token
///     }
/// }
///
/// let sessions = node.records::<Session>("sessions").await?;
/// let ada = Session { token: 7, user: "ada".to_owned() };
/// sessions.insert(&ada).await?;
/// assert_eq!(sessions.get(&7)?, Some(ada));
///
/// // A record that has another value by now is not deleted.
/// let stale = Session { token: 7, user: "grace".to_owned() };
/// sessions.remove_record(&stale).await?;
/// assert!(sessions.contains(&7));
/// # Ok(())
/// # }
/// ```
pub struct Records<R: Record> {
    table: Table<R::Key, R>,
}

debug_as!(Records<R: Record>, records, name: records.table.raw().name(), len: records.len());

impl<R: Record> Clone for Records<R> {
    fn clone(&self) -> Self {
        Records { table: self.table.clone() }
    }
}

impl<R: Record> Records<R> {
    pub(crate) fn new(table: Table<R::Key, R>) -> Records<R> {
        Records { table }
    }

    /// Returns the same table with other defaults: its writes wait for `ack`, for at most
    /// `timeout`.
    #[must_use]
    pub fn with_ack(&self, ack: Ack, timeout: Duration) -> Records<R> {
        Records { table: self.table.with_ack(ack, timeout) }
    }

    /// Returns the table from keys to records.
    pub fn table(&self) -> &Table<R::Key, R> {
        &self.table
    }

    /// As [`Table::latest`].
    ///
    /// # Errors
    ///
    /// As [`Table::latest`].
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn latest(&self) -> Result<&Self, WriteError> {
        self.table.latest().await.map(|_| self)
    }

    /// As [`Table::insert`], under the record's own key.
    pub fn insert(&self, record: &R) -> Insert {
        self.table.insert(&record.key(), record)
    }

    /// As [`Table::insert_many`], each under its own key.
    pub fn insert_many<'r>(&self, records: impl IntoIterator<Item = &'r R>) -> Insert
    where
        R: 'r,
    {
        self.table.insert_many(records.into_iter().map(|record| (record.key(), record)))
    }

    /// As [`Table::replace`], under the record's own key.
    pub fn replace(&self, record: &R) -> Insert<Replaced<R>>
    where
        R: Send + 'static,
    {
        self.table.replace(&record.key(), record)
    }

    /// As [`Table::get`].
    ///
    /// # Errors
    ///
    /// [`DecodeError`] if the value is not an `R`.
    pub fn get<Q>(&self, key: &Q) -> Result<Option<R>, DecodeError>
    where
        R::Key: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        self.table.get(key)
    }

    /// As [`Table::contains`].
    pub fn contains<Q>(&self, key: &Q) -> bool
    where
        R::Key: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        self.table.contains(key)
    }

    /// As [`Table::remaining`].
    pub fn remaining<Q>(&self, key: &Q) -> Option<Duration>
    where
        R::Key: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        self.table.remaining(key)
    }

    /// As [`Table::remove`].
    pub fn remove<Q>(&self, key: &Q) -> Write
    where
        R::Key: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        self.table.remove(key)
    }

    /// As [`Table::remove_many`].
    pub fn remove_many<Q: Borrow<R::Key>>(&self, keys: impl IntoIterator<Item = Q>) -> Write {
        self.table.remove_many(keys)
    }

    /// Deletes the record if this node holds exactly this value. Another record with the same key
    /// stays.
    pub fn remove_record(&self, record: &R) -> Write {
        self.table.remove_object(&record.key(), record)
    }

    /// As [`Table::touch`].
    pub fn touch<Q>(&self, key: &Q, ttl: Duration) -> Write
    where
        R::Key: EncodesAs<Q>,
        Q: Serialize + ?Sized,
    {
        self.table.touch(key, ttl)
    }

    /// Iterates over all records; keys are not decoded. See [`Table::iter`] for the guarantees
    /// while others write.
    pub fn iter(&self) -> impl Iterator<Item = Result<R, DecodeError>> + use<R> {
        self.table.values()
    }

    /// Iterates over the records for which `wanted` returns true. Every record is read, and errors
    /// are passed on.
    pub fn filter(
        &self,
        mut wanted: impl FnMut(&R) -> bool,
    ) -> impl Iterator<Item = Result<R, DecodeError>> {
        self.iter().filter(move |item| item.as_ref().map_or(true, &mut wanted))
    }

    /// Returns a record for which `wanted` returns true, as [`Table::find`] does.
    pub fn find(&self, wanted: impl FnMut(&R) -> bool) -> Option<R> {
        readable(self.filter(wanted)).next()
    }

    /// As [`Table::dump`], without the keys.
    pub fn dump(&self) -> Vec<R> {
        readable(self.iter()).collect()
    }

    /// As [`Table::remote_dump`], without the keys.
    ///
    /// # Errors
    ///
    /// [`DumpError`]; each variant says what to do.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn remote_dump(&self, node: &str) -> Result<Vec<R>, DumpError> {
        let records = self.table.remote_dump(node).await?;
        Ok(records.into_iter().map(|(_, record)| record).collect())
    }

    /// As [`Table::len`].
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// True if the table has no records.
    pub fn is_empty(&self) -> bool {
        self.table.is_empty()
    }
}
