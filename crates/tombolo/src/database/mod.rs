//! Databases: tables that hold values, counters, collections and locks, each under a key of its
//! own.

mod counter;
mod list;
mod lock;
mod map;
mod place;
mod set;
mod sorted_set;
mod stream;
mod value;

pub use counter::Counter;
pub use list::List;
pub use lock::{Lock, LockGuard};
pub use map::Map;
pub use set::Set;
pub use sorted_set::SortedSet;
pub use stream::Stream;
pub use value::Value;

use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::model::receipt::Ack;
use crate::table::RawTable;
use crate::typed::{Call, Options, Transaction, Write};
use place::Place;
use std::time::Duration;

/// A replicated table of values, counters, maps, sets, sorted sets, lists, streams and locks, each
/// under a key of its own. A handle names a key and its types, and costs no access to the table.
///
/// In an `ordered` database the leader orders all writes; in an `eventual` one every node writes to
/// its own copy at once. Both go on during a split. When the split heals, the
/// increments of both sides add up, and the members of both are kept. A removal removes only what
/// its node had seen. A key that got two types keeps one of them: the other is in the conflict
/// ledger.
///
/// A [strict](crate::Consistency::Strict) database has no such merges: only the majority goes on in
/// a split. Its reads are local too, and may be stale, unless they follow [`Database::latest`].
///
/// Redis clients of the same cluster see the same data: the databases 0 and 7 are called `default`
/// and `db7` here. So that every language can read them, text and bytes are stored as they are, and
/// all other types as JSON, in which a number is its digits. A write rejects a value that would not
/// read back from JSON as it was written, such as `Some(None)` or an infinite float.
///
/// Reads are local, and wait only while a write to the same large collection is applied. They fail
/// with a [`ReadError`](crate::ReadError) if the key holds other types. Writes wait until the nodes
/// that [`Database::with_ack`] names have them, and fail with a [`WriteError`].
///
/// Created by [`Node::open`](crate::Node::open). Cloning is cheap.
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
    #[cfg_attr(feature = "raw", visibility::make(pub))]
    pub(crate) fn raw(&self) -> &RawTable {
        &self.raw
    }

    /// Waits until this node has every write that was acknowledged before the call, if the database
    /// is strict. A read that follows is then linearizable. It costs a round trip to a majority.
    /// Other databases return at once, and their reads stay local.
    ///
    /// # Errors
    ///
    /// [`WriteError::NoMajority`] after the timeout of writes, or another error of a write.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn latest(&self) -> Result<&Self, WriteError> {
        self.raw.barrier(self.timeout).await.map(|()| self)
    }

    /// Returns the value under `key`, which Redis clients see as a string.
    pub fn value<T>(&self, key: impl AsRef<[u8]>) -> Value<T> {
        Value::new(self.place(key))
    }

    /// Returns the counter under `key`. A new counter is 0.
    pub fn counter(&self, key: impl AsRef<[u8]>) -> Counter {
        Counter::new(self.place(key))
    }

    /// Returns the map under `key`, which Redis clients see as a hash. A new map is empty.
    pub fn map<K, V>(&self, key: impl AsRef<[u8]>) -> Map<K, V> {
        Map::new(self.place(key))
    }

    /// Returns the set under `key`. A new set is empty.
    pub fn set<T>(&self, key: impl AsRef<[u8]>) -> Set<T> {
        Set::new(self.place(key))
    }

    /// Returns the sorted set under `key`. A new sorted set is empty.
    pub fn sorted_set<T>(&self, key: impl AsRef<[u8]>) -> SortedSet<T> {
        SortedSet::new(self.place(key))
    }

    /// Returns the list under `key`. A new list is empty.
    pub fn list<T>(&self, key: impl AsRef<[u8]>) -> List<T> {
        List::new(self.place(key))
    }

    /// Returns the stream under `key`. A new stream is empty.
    pub fn stream<K, V>(&self, key: impl AsRef<[u8]>) -> Stream<K, V> {
        Stream::new(self.place(key))
    }

    /// Returns the lock under `key`. A new lock is free.
    pub fn lock(&self, key: impl AsRef<[u8]>) -> Lock {
        // A holder changes only its own token, which a guard may take for the other node's.
        let raw = if self.raw.guard().is_some() { self.raw.lend() } else { self.raw.clone() };
        Lock { place: Place { raw, ..self.place(key) } }
    }

    /// Returns true if `key` holds something.
    pub fn contains(&self, key: impl AsRef<[u8]>) -> bool {
        self.raw.look(|at| at.exists(key.as_ref()))
    }

    /// Removes whatever `key` holds. Returns true if it held something. Concurrent additions by
    /// other nodes survive.
    #[doc(alias = "delete")]
    pub fn remove(&self, key: impl AsRef<[u8]>) -> Write<'static, bool> {
        self.place(key).clear("remove")
    }

    /// Reads and changes several keys in one step, as
    /// [`Table::transaction`](crate::Table::transaction) does. `run` is called again if a key that
    /// it read has changed, so it must have no other effects. In a split each island has a leader
    /// of its own.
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
    /// A dropped call makes all of its writes or none. Its result is lost, also a value that it has
    /// removed.
    pub fn transaction<'a, R: Send + 'a, E: From<WriteError> + Send + 'a>(
        &self,
        run: impl FnMut(Transaction<'_>) -> Result<R, E> + Send + 'a,
    ) -> Write<'a, R, E> {
        Call(&self.raw, "transaction", Options::new(self.ack, self.timeout)).transaction(run)
    }

    fn place(&self, key: impl AsRef<[u8]>) -> Place {
        Place {
            raw: self.raw.clone(),
            key: key.as_ref().into(),
            ack: self.ack,
            timeout: self.timeout,
        }
    }
}
