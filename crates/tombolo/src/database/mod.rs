//! Databases: tables that hold counters, maps, sets and sorted sets, each under a key of its own.

mod counter;
mod error;
mod map;
mod set;
mod sorted_set;

pub use counter::Counter;
pub use error::DatabaseError;
pub use map::Map;
pub use set::Set;
pub use sorted_set::SortedSet;

use crate::model::debug_as;
use crate::model::receipt::Ack;
use crate::shared::transaction::{Transaction, TransactionError};
use crate::table::RawTable;
use std::sync::Arc;
use std::time::Duration;
use tombolo_data::encoding::CollectionType;
use tombolo_store::{Collection, Members};

/// A replicated table of counters, maps, sets and sorted sets, each under a key of its own.
///
/// Every node writes to its own copy at once, also during a split. When the split heals, the
/// increments of both sides add up, and the members of both are kept. A removal removes only what
/// its node had seen. A key that got two types keeps one of them: the other is in the conflict
/// ledger.
///
/// Redis clients of the same cluster see the same data: the databases 0 and 7 are called `default`
/// and `db7` here. Keys, names and values are bytes, so that every language can read them.
///
/// Reads take no lock. Writes wait until the nodes that [`Database::with_ack`] names have them.
/// Created by [`Node::database`](crate::Node::database). Cloning is cheap.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = tombolo::Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
/// let shop = node.database("shop").await?;
/// shop.counter("visits").add(1).await?;
/// let cart = shop.map("cart:ada");
/// cart.insert("apples", "3").await?;
/// cart.add("apples", 2).await?;
/// assert_eq!(cart.get("apples")?.as_deref(), Some(&b"5"[..]));
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Database {
    raw: RawTable,
    ack: Ack,
    timeout: Duration,
}

debug_as!(Database, database, name: database.raw.name());

impl Database {
    pub(crate) fn new(raw: RawTable, ack: Ack, timeout: Duration) -> Database {
        Database { raw, ack, timeout }
    }

    /// Returns the same database with other defaults: its writes wait for `ack`, for at most
    /// `timeout`.
    #[must_use]
    pub fn with_ack(&self, ack: Ack, timeout: Duration) -> Database {
        Database { ack, timeout, ..self.clone() }
    }

    /// Returns the underlying table of bytes.
    pub fn raw(&self) -> &RawTable {
        &self.raw
    }

    /// Returns the counter under `key`. A new counter is 0.
    pub fn counter(&self, key: impl Into<Vec<u8>>) -> Counter {
        Counter { place: self.place(key, CollectionType::Counter) }
    }

    /// Returns the map under `key`, which Redis clients see as a hash. A new map is empty.
    pub fn map(&self, key: impl Into<Vec<u8>>) -> Map {
        Map { place: self.place(key, CollectionType::Hash) }
    }

    /// Returns the set under `key`. A new set is empty.
    pub fn set(&self, key: impl Into<Vec<u8>>) -> Set {
        Set { place: self.place(key, CollectionType::Set) }
    }

    /// Returns the sorted set under `key`. A new sorted set is empty.
    pub fn sorted_set(&self, key: impl Into<Vec<u8>>) -> SortedSet {
        SortedSet { place: self.place(key, CollectionType::SortedSet) }
    }

    /// Deletes whatever `key` holds. Returns true if it held something. Concurrent additions by
    /// other nodes survive.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, DatabaseError> {
        let key = key.as_ref();
        self.write(key, |at| Ok(at.delete(key)?)).await
    }

    /// Reads and changes several keys in isolation from other writers. The leader of the island
    /// makes all writes or none. `run` is called again if a key that it read has changed; see
    /// [`RawTable::transaction`]. In a split each island has a leader of its own.
    ///
    /// # Errors
    ///
    /// The error of `run`, after which nothing is written, or [`DatabaseError::Leader`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
    /// let shop = node.database("shop").await?;
    /// let booked = shop.transaction(|t| {
    ///     let is_free = t.read(b"seat:7", |found| found.is_none())?;
    ///     if is_free {
    ///         t.put(b"seat:7", b"ada", None)?;
    ///         t.put(b"ticket:ada", b"7", None)?;
    ///     }
    ///     Ok(is_free)
    /// });
    /// assert!(booked.await?);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn transaction<R>(
        &self,
        run: impl FnMut(&mut Transaction) -> Result<R, DatabaseError>,
    ) -> Result<R, DatabaseError> {
        let (_, result) = self.raw.transaction(b"", self.ack, self.timeout, run).await?;
        Ok(result)
    }

    fn place(&self, key: impl Into<Vec<u8>>, of: CollectionType) -> Place {
        Place { database: self.clone(), key: key.into(), of }
    }

    async fn write<R>(
        &self,
        key: &[u8],
        run: impl FnOnce(&mut Transaction) -> Result<R, DatabaseError>,
    ) -> Result<R, DatabaseError> {
        let (receipt, result) = self.raw.transact(key, run)?;
        if let Some(receipt) = receipt {
            self.raw.acknowledged(receipt, self.ack, self.timeout).await?;
        }
        Ok(result)
    }
}

/// A key of a database, with the collection type that it is expected to hold.
#[derive(Clone, Debug)]
struct Place {
    database: Database,
    key: Vec<u8>,
    of: CollectionType,
}

impl Place {
    /// Calls `look` with the members that readers see now.
    fn read<R>(&self, look: impl FnOnce(&Transaction, &Members) -> R) -> Result<R, DatabaseError> {
        self.database.raw.glance(|at| {
            let found = self.held(at)?;
            Ok(look(at, members(found.as_deref())))
        })
    }

    /// Runs `change` in a transaction, and waits until its writes are acknowledged.
    async fn write<R>(
        &self,
        change: impl FnOnce(&mut Transaction, &Members) -> Result<R, TransactionError>,
    ) -> Result<R, DatabaseError> {
        let run = |at: &mut Transaction| {
            let found = self.held(at)?;
            Ok(change(at, members(found.as_deref()))?)
        };
        self.database.write(&self.key, run).await
    }

    /// As [`Place::write`], for a change that adds members. If the key has none, they begin a new
    /// collection.
    async fn add<R>(
        &self,
        change: impl FnOnce(&mut Transaction, &Members) -> Result<R, TransactionError>,
    ) -> Result<R, DatabaseError> {
        let add = |at: &mut Transaction, members: &Members| {
            if members.is_empty() {
                at.begin_collection(&self.key)?;
            }
            change(at, members)
        };
        self.write(add).await
    }

    /// Returns the collection under the key, or an error if the key holds another type.
    fn held(&self, at: &mut Transaction) -> Result<Option<Arc<Collection>>, DatabaseError> {
        let found = at.collection(&self.key)?.filter(|found| found.members().is_some());
        let holds = members(found.as_deref()).of();
        let is_text = at.is_set(&self.key)?;
        let fits = match self.of {
            // A counter consists of a string and increments. Either may be missing.
            CollectionType::Counter => is_text || found.is_none() || holds == self.of,
            _ => !is_text && (found.is_none() || holds == self.of),
        };
        if fits { Ok(found) } else { Err(DatabaseError::OtherType) }
    }
}

fn members(found: Option<&Collection>) -> &Members {
    found.and_then(Collection::members).unwrap_or(Members::none())
}
