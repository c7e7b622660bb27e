//! Optimistic transactions on tables and databases.
//!
//! The application's closure runs on this node, and gets a [`Transaction`]. That handle records
//! what the closure reads, and buffers what it writes. If another writer has changed a key that was
//! read, the commit is refused, and the closure runs again.
//!
//! Transactions have no reads and writes of their own. [`Transaction::read`] returns a copy of an
//! ordinary handle with the transaction as its [`Source`], and [`Transaction::write`] takes an
//! ordinary [`Write`].

use super::Table;
use super::pending::{Write, WriteCall, WriteOptions};
use std::cell::RefCell;
use std::fmt;
use std::time::Duration;
use tombolo_data as data;
use tombolo_data::{AtomicOp, AtomicResult};
use tombolo_node::{RawTable, WriteError, WriteRequest};

/// Reads and writes of several keys that take effect atomically. [`Table::transaction`] and
/// [`Database::transaction`](crate::Database::transaction) pass it to your closure.
///
/// Reads see the earlier writes of the same transaction. No key expires during a transaction.
#[derive(Clone, Copy)]
pub struct Transaction<'t> {
    table: &'t RawTable,
    options: WriteOptions,
    run: &'t dyn DynAttempt,
}

impl fmt::Debug for Transaction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("table", &self.table.name()).finish_non_exhaustive()
    }
}

/// One run of a transaction's closure.
struct Attempt<'r, 'a> {
    at: RefCell<&'r mut data::Transaction<'a>>,
}

/// An [`Attempt`] as a trait object, so that [`Transaction`] needs only one lifetime parameter.
trait DynAttempt {
    fn with(&self, work: &mut dyn FnMut(&mut data::Transaction<'_>));
}

impl DynAttempt for Attempt<'_, '_> {
    fn with(&self, work: &mut dyn FnMut(&mut data::Transaction<'_>)) {
        work(&mut self.at.borrow_mut());
    }
}

/// The state that a handle reads: `()` for this node's copy, or a transaction.
pub trait Source {
    /// Calls `read` with a transaction over this state.
    fn read_with<R>(
        &self,
        table: &RawTable,
        read: impl FnMut(&mut data::Transaction<'_>) -> R,
    ) -> R;

    /// Calls `visit` with the value of a key of a table.
    fn value<R>(&self, table: &RawTable, key: &[u8], visit: impl Fn(&[u8]) -> R) -> Option<R> {
        self.read_with(table, |at| at.string(key, |it| it.map(|text| visit(text.bytes()))).ok()?)
    }

    /// Returns the time until a key expires.
    fn remaining(&self, table: &RawTable, key: &[u8]) -> Option<Duration> {
        self.read_with(table, |at| {
            let expires = at.value(key, |value| value.expires())?;
            Some(expires.duration_since(at.now()).unwrap_or_default())
        })
    }
}

impl Source for () {
    fn read_with<R>(
        &self,
        table: &RawTable,
        read: impl FnMut(&mut data::Transaction<'_>) -> R,
    ) -> R {
        table.read_transaction(read)
    }

    #[inline]
    fn value<R>(&self, table: &RawTable, key: &[u8], visit: impl Fn(&[u8]) -> R) -> Option<R> {
        table.read(key, |record| record.map(|it| visit(it.value)))
    }

    fn remaining(&self, table: &RawTable, key: &[u8]) -> Option<Duration> {
        Some(table.time_until(table.read_transaction(|at| at.value(key, |value| value.expires()))?))
    }
}

impl Source for Transaction<'_> {
    fn read_with<R>(
        &self,
        table: &RawTable,
        mut read: impl FnMut(&mut data::Transaction<'_>) -> R,
    ) -> R {
        self.must_be_of(table);
        let mut seen = None;
        self.run.with(&mut |at| seen = Some(read(at)));
        seen.expect("the closure was called")
    }
}

/// A handle whose reads can be a part of a transaction.
pub trait Readable {
    /// The same handle, with a transaction as its source.
    type Within<'t>;

    /// Returns that handle.
    fn within<'t>(&self, transaction: Transaction<'t>) -> Self::Within<'t>;
}

impl<'t> Transaction<'t> {
    /// Returns a handle that reads inside the transaction, as in `t.read(&table).get(key)`.
    /// `handle` is a [`Table`], or the handle of a key in a [`Database`](crate::Database), such as
    /// a counter. The result has all methods of `handle` that read one key.
    ///
    /// Always read through this method. A direct read of `handle` does not see the transaction's
    /// writes, and is not checked for concurrent changes.
    ///
    /// # Panics
    ///
    /// The reads panic if `handle` belongs to another table than the transaction.
    pub fn read<H: Readable>(self, handle: &H) -> H::Within<'t> {
        handle.within(self)
    }

    /// Adds a write to the transaction, as in `t.write(table.insert(key, value))`, and returns its
    /// result at once. A blocking pop does not wait for an element here.
    ///
    /// The transaction's own acknowledgement setting and timeout apply, so an
    /// [`Acked`](crate::Acked) that this method returns is empty.
    ///
    /// # Errors
    ///
    /// The errors of the write, for example if a value is too large, or does not fit the type of
    /// its key.
    ///
    /// # Panics
    ///
    /// If the write belongs to another table, has already been polled, or is itself a transaction.
    /// Also if it comes from [`Table::lease`], [`Table::acknowledged`], [`Table::resolve`] or
    /// [`Table::undo`].
    pub fn write<T, E>(self, write: Write<'_, T, E>) -> Result<T, E> {
        write.join(self.options, self)
    }

    pub(super) fn must_be_of(self, table: &RawTable) {
        assert_eq!(table.name(), self.table.name(), "a transaction can use only one table");
    }

    /// Executes operations, and returns the result of the first.
    pub(crate) fn apply(
        self,
        table: &RawTable,
        ops: &[AtomicOp],
        options: WriteOptions,
    ) -> Result<Option<AtomicResult>, WriteError> {
        let mut first = None;
        for op in ops {
            let result = self.read_with(table, |at| options.apply(at, op))?;
            first.get_or_insert(result);
        }
        Ok(first)
    }
}

impl WriteCall<'_> {
    /// Returns the write that runs `work` as a transaction.
    pub(crate) fn transaction<'a, R: Send + 'a, E: From<WriteError> + Send + 'a>(
        self,
        work: impl FnMut(Transaction<'_>) -> Result<R, E> + Send + 'a,
    ) -> Write<'a, R, E> {
        self.write_standalone(move |table, options| transact(table, work, options))
    }
}

async fn transact<R, E: From<WriteError>>(
    table: RawTable,
    mut work: impl FnMut(Transaction<'_>) -> Result<R, E>,
    options: WriteOptions,
) -> Result<R, E> {
    let run = |at: &mut data::Transaction<'_>| {
        let run = Attempt { at: RefCell::new(at) };
        work(Transaction { table: &table, options, run: &run })
    };
    let committed =
        table.submit(WriteRequest::optimistic(run), options.ack, options.timeout).await?;
    Ok(committed.acknowledged()?.1)
}

impl<K, V> Table<K, V> {
    /// Reads and writes several keys of this table atomically. Returns the result of `run` after
    /// the writes are [acknowledged](crate::Ack).
    ///
    /// Transactions are optimistic, like `WATCH` and `MULTI` in Redis. `run` reads this node's copy
    /// without a lock. The leader then applies all writes, provided that no key that `run` has read
    /// has changed. Otherwise `run` is called again, so **it must have no side effects**. Each
    /// attempt costs a round trip to the leader. The attempt whose result or error is returned has
    /// seen one consistent state of the table.
    ///
    /// Transactions and atomic operations are serializable among the nodes that reach each other.
    /// In a network partition, each side executes its own, unless the table is strict. In an
    /// `eventual` table, plain writes such as [`Table::insert`] bypass the leader, and are not part
    /// of this order.
    ///
    /// # Errors
    ///
    /// The error that `run` returns, in which case nothing is written, or a [`WriteError`]. The
    /// error is [`Refused::Contended`](crate::Refused::Contended) if other writers kept changing
    /// the keys until the table's timeout.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
    /// #[derive(Debug, thiserror::Error)]
    /// enum PayError {
    ///     #[error("not enough coins")]
    ///     TooFew,
    ///     #[error(transparent)]
    ///     Record(#[from] tombolo::DecodeError),
    ///     #[error(transparent)]
    ///     Table(#[from] tombolo::WriteError),
    /// }
    ///
    /// let coins = node.open::<tombolo::Table<String, u32>>("coins").await?;
    /// coins.insert("ada", &10).await?;
    /// let left = coins.transaction(|t| {
    ///     let had = t.read(&coins).get("ada")?.unwrap_or(0);
    ///     let left = had.checked_sub(3).ok_or(PayError::TooFew)?;
    ///     t.write(coins.insert("ada", &left))?;
    ///     t.write(coins.update("grace", |had| Some(had.unwrap_or(0) + 3)))?;
    ///     Ok::<_, PayError>(left)
    /// });
    /// assert_eq!(left.await?, 7);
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
        self.call("transaction").transaction(run)
    }
}
