//! Databases: tables that hold counters, maps, sets and sorted sets, each under a key of its own.

mod counter;
mod error;
mod map;
mod place;
mod set;
mod sorted_set;

pub use counter::Counter;
pub use error::DatabaseError;
pub use map::Map;
pub use set::Set;
pub use sorted_set::SortedSet;

use crate::model::debug_as;
use crate::model::receipt::Ack;
use crate::table::RawTable;
use place::Place;
use std::time::Duration;
use tombolo_data::{AtomicOp, AtomicResult, Edit, Expect, Transaction};

/// A replicated table of counters, maps, sets and sorted sets, each under a key of its own.
///
/// In an `ordered` database the leader orders all writes; in an `eventual` one every node writes to
/// its own copy at once. Both go on during a split. When the split heals, the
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
        Counter { place: self.place(key) }
    }

    /// Returns the map under `key`, which Redis clients see as a hash. A new map is empty.
    pub fn map(&self, key: impl Into<Vec<u8>>) -> Map {
        Map { place: self.place(key) }
    }

    /// Returns the set under `key`. A new set is empty.
    pub fn set(&self, key: impl Into<Vec<u8>>) -> Set {
        Set { place: self.place(key) }
    }

    /// Returns the sorted set under `key`. A new sorted set is empty.
    pub fn sorted_set(&self, key: impl Into<Vec<u8>>) -> SortedSet {
        SortedSet { place: self.place(key) }
    }

    /// Deletes whatever `key` holds. Returns true if it held something. Concurrent additions by
    /// other nodes survive.
    ///
    /// # Errors
    ///
    /// [`DatabaseError`].
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, DatabaseError> {
        let op = AtomicOp { expect: Expect::Present, ..AtomicOp::new(key.as_ref(), Edit::Delete) };
        let (_, results) = self.raw.write(&[op], self.ack, self.timeout).await?;
        Ok(matches!(results[..], [AtomicResult::Done(_)]))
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
    ///     let is_free = !t.exists(b"seat:7");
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
        run: impl FnMut(&mut Transaction<'_>) -> Result<R, DatabaseError>,
    ) -> Result<R, DatabaseError> {
        let (_, result) = self.raw.transaction(b"", self.ack, self.timeout, run).await?;
        Ok(result)
    }

    fn place(&self, key: impl Into<Vec<u8>>) -> Place {
        Place { raw: self.raw.clone(), key: key.into(), ack: self.ack, timeout: self.timeout }
    }
}
