//! Databases: tables that hold values, counters, collections and locks, each under a key of its
//! own.
//!
//! A [`Table`](crate::Table) has one type for all its values. In a [`Database`], each key has one
//! of the data types of Redis, so Rust applications and Redis clients can share the data. For
//! example, the list that `database.list("jobs")` returns is the list that `LPOP jobs` pops.
//!
//! This file has the database, and the methods that return a typed handle for one key. `key.rs` has
//! what all handles share, and `handles.rs` has the handles of the data types, except for streams
//! and locks.

mod handles;
mod key;
mod lock;
mod stream;

pub use handles::{Counter, List, Map, Set, SortedSet, Value};
pub use lock::{Lock, LockGuard};
pub use stream::Stream;

use crate::typed::{Transaction, Write, WriteCall, WriteOptions};
use key::KeyHandle;
use std::time::Duration;
use tombolo_node::{Ack, RawTable, WriteError, debug_as};

/// A replicated table with the data types of Redis: strings, counters, hashes, sets, sorted sets,
/// lists and streams, as well as locks. Open it with [`Node::open`](crate::Node::open). Cloning is
/// cheap.
///
/// Methods such as [`Database::counter`] and [`Database::list`] return a typed handle for one key.
/// Creating a handle does not read or write anything.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let node = tombolo::Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
/// let shop = node.open::<tombolo::Database>("shop").await?;
/// let minute = std::time::Duration::from_secs(60);
/// let is_allowed = shop.counter("requests:ada").add(1).ttl(minute).keep_ttl().await? <= 10;
/// # assert!(is_allowed);
/// let cart = shop.map::<String, i64>("cart:ada");
/// cart.insert("apples", &3).await?;
/// cart.add("apples", 2).await?;
/// assert_eq!(cart.get("apples")?, Some(5));
/// # Ok(())
/// # }
/// ```
///
/// Reads use this node's copy, and wait only while a write to the same large collection is being
/// applied. They fail with a [`ReadError`](crate::ReadError) if the key holds another type. Writes
/// wait for [acknowledgements](Database::with_ack), and fail with a [`WriteError`].
///
/// # Consistency
///
/// A new database is `ordered`: one leader executes all writes. In an `eventual` database, each
/// node writes to its own copy at once. In both modes, all sides of a network partition keep
/// accepting writes, and are merged when the partition heals:
///
/// - The increments of both sides add up, and the elements that either side added are kept.
/// - A removal removes only what its node had seen.
/// - If the sides gave one key different data types, one type is kept, and the other goes to the
///   conflict log.
///
/// A [strict](crate::Consistency::Strict) database never needs a merge, because only the side with
/// a majority accepts writes. Its reads are also local, and may be stale unless you call
/// [`Database::latest`] first.
///
/// # Sharing data with Redis clients
///
/// Redis clients of the same cluster see the same data. For example, the Redis databases 0 and 7
/// are the tables `default` and `db7`.
///
/// Strings and bytes are stored unchanged, and all other types as JSON, so the number 42 is stored
/// as `42`. A write fails if its value would not read back from JSON unchanged, such as
/// `Some(None)` or an infinite float.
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

    /// Returns a handle to the same database whose writes wait for the nodes given by `ack`, for at
    /// most `timeout`.
    #[must_use]
    pub fn with_ack(&self, ack: Ack, timeout: Duration) -> Database {
        Database { ack, timeout, ..self.clone() }
    }

    /// Returns the underlying table of bytes.
    pub(crate) fn raw(&self) -> &RawTable {
        &self.raw
    }

    /// Makes the next read of a strict database linearizable.
    ///
    /// Waits until this node has every write that was acknowledged before the call. This costs a
    /// round trip to a majority of the voters. For a database that is not strict, the call returns
    /// at once, and reads may still be stale.
    ///
    /// # Errors
    ///
    /// [`WriteError::NoMajority`] if no majority is reached within the write timeout, or another
    /// error that a write can return.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn latest(&self) -> Result<&Self, WriteError> {
        self.raw.barrier(self.timeout).await.map(|()| self)
    }

    /// Returns a handle for the single value at `key`. Redis clients see it as a string.
    pub fn value<T>(&self, key: impl AsRef<[u8]>) -> Value<T> {
        Value::new(self.target(key))
    }

    /// Returns a handle for the counter at `key`. A missing key counts as 0.
    pub fn counter(&self, key: impl AsRef<[u8]>) -> Counter {
        Counter::new(self.target(key))
    }

    /// Returns a handle for the map at `key`. Redis clients see it as a hash. A missing key counts
    /// as an empty map.
    pub fn map<K, V>(&self, key: impl AsRef<[u8]>) -> Map<K, V> {
        Map::new(self.target(key))
    }

    /// Returns a handle for the set at `key`. A missing key counts as an empty set.
    pub fn set<T>(&self, key: impl AsRef<[u8]>) -> Set<T> {
        Set::new(self.target(key))
    }

    /// Returns a handle for the sorted set at `key`. A missing key counts as an empty sorted set.
    pub fn sorted_set<T>(&self, key: impl AsRef<[u8]>) -> SortedSet<T> {
        SortedSet::new(self.target(key))
    }

    /// Returns a handle for the list at `key`. A missing key counts as an empty list.
    pub fn list<T>(&self, key: impl AsRef<[u8]>) -> List<T> {
        List::new(self.target(key))
    }

    /// Returns a handle for the stream at `key`. A missing key counts as an empty stream.
    pub fn stream<K, V>(&self, key: impl AsRef<[u8]>) -> Stream<K, V> {
        Stream::new(self.target(key))
    }

    /// Returns a handle for the lock at `key`. This does not acquire the lock.
    pub fn lock(&self, key: impl AsRef<[u8]>) -> Lock {
        // Use a handle without the guard of an `on_node_down` hook. A lock holder changes only its
        // own token, but the guard could mistake that token for a new record of the node that went
        // down.
        let raw = if self.raw.is_guarded() { self.raw.lend() } else { self.raw.clone() };
        Lock { target: KeyHandle { raw, ..self.target(key) } }
    }

    /// Returns true if `key` exists, whatever its data type.
    pub fn contains(&self, key: impl AsRef<[u8]>) -> bool {
        self.raw.read_transaction(|at| at.exists(key.as_ref()))
    }

    /// Deletes `key`, whatever its data type, like `DEL`. Returns true if the key existed. Elements
    /// that other nodes add concurrently survive.
    #[doc(alias = "delete")]
    pub fn remove(&self, key: impl AsRef<[u8]>) -> Write<'static, bool> {
        self.target(key).clear("remove")
    }

    /// Reads and writes several keys atomically, like
    /// [`Table::transaction`](crate::Table::transaction). `run` is called again if a key that it
    /// read has changed, so **it must have no side effects**.
    ///
    /// In a network partition, each side executes its own transactions, unless the database is
    /// strict.
    ///
    /// # Errors
    ///
    /// The error of `run`, after which nothing is written, or a [`WriteError`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
    /// let shop: tombolo::Database = node.open("shop").await?;
    /// let (stock, orders) = (shop.counter("stock"), shop.list::<String>("orders"));
    /// stock.insert(1).await?;
    /// let ordered = shop.transaction(|t| {
    ///     let has_one = t.read(&stock).get()? > 0;
    ///     if has_one {
    ///         t.write(stock.add(-1))?;
    ///         t.write(orders.push_back("ada"))?;
    ///     }
    ///     Ok::<_, tombolo::WriteError>(has_one)
    /// });
    /// assert!(ordered.await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the transaction applies all of its writes or none. Its result is
    /// lost, including any value that it removed.
    pub fn transaction<'a, R: Send + 'a, E: From<WriteError> + Send + 'a>(
        &self,
        run: impl FnMut(Transaction<'_>) -> Result<R, E> + Send + 'a,
    ) -> Write<'a, R, E> {
        WriteCall(&self.raw, "transaction", WriteOptions::new(self.ack, self.timeout))
            .transaction(run)
    }

    fn target(&self, key: impl AsRef<[u8]>) -> KeyHandle {
        KeyHandle {
            raw: self.raw.clone(),
            key: key.as_ref().into(),
            ack: self.ack,
            timeout: self.timeout,
        }
    }
}

/// Borrows the table of bytes of the crate `tombolo-node`, whose API any release may change.
impl AsRef<RawTable> for Database {
    fn as_ref(&self) -> &RawTable {
        &self.raw
    }
}
