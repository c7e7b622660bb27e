//! Transactions, on tables and on databases.

use super::Table;
use super::pending::{Call, Options, Write};
use crate::model::error::WriteError;
use crate::table::RawTable;
use crate::table::write::WriteRequest;
use std::cell::RefCell;
use std::fmt;
use std::time::Duration;
use tombolo_data::{self as data, AtomicOp, AtomicResult};

/// Reads and writes of several keys that take effect together; from [`Table::transaction`] and
/// [`Database::transaction`](crate::Database::transaction).
///
/// Reads see the earlier writes of the same transaction. Time stands still in it, so no key expires
/// in the middle.
#[derive(Clone, Copy)]
pub struct Transaction<'t> {
    table: &'t RawTable,
    options: Options,
    run: &'t dyn Access,
}

impl fmt::Debug for Transaction<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").field("table", &self.table.name()).finish_non_exhaustive()
    }
}

/// One run of a transaction's closure.
struct Run<'r, 'a> {
    at: RefCell<&'r mut data::Transaction<'a>>,
}

/// A [`Run`] without its lifetimes.
trait Access {
    fn with(&self, work: &mut dyn FnMut(&mut data::Transaction<'_>));
}

impl Access for Run<'_, '_> {
    fn with(&self, work: &mut dyn FnMut(&mut data::Transaction<'_>)) {
        work(&mut self.at.borrow_mut());
    }
}

/// The state that a handle reads: `()` for this node's copy, or a transaction.
pub trait Source {
    /// Calls `look` with a transaction over this state.
    fn look<R>(&self, table: &RawTable, look: impl FnMut(&mut data::Transaction<'_>) -> R) -> R;

    /// Calls `see` with the value of a key of a table.
    fn value<R>(&self, table: &RawTable, key: &[u8], see: impl Fn(&[u8]) -> R) -> Option<R> {
        self.look(table, |at| at.string(key, |it| it.map(|text| see(text.bytes()))).ok()?)
    }

    /// Returns the time until a key expires.
    fn remaining(&self, table: &RawTable, key: &[u8]) -> Option<Duration> {
        self.look(table, |at| {
            let expires = at.value(key, |value| value.expires())?;
            Some(expires.duration_since(at.now()).unwrap_or_default())
        })
    }
}

impl Source for () {
    fn look<R>(&self, table: &RawTable, look: impl FnMut(&mut data::Transaction<'_>) -> R) -> R {
        table.look(look)
    }

    #[inline]
    fn value<R>(&self, table: &RawTable, key: &[u8], see: impl Fn(&[u8]) -> R) -> Option<R> {
        table.read(key, |record| record.map(|it| see(it.value)))
    }

    fn remaining(&self, table: &RawTable, key: &[u8]) -> Option<Duration> {
        Some(table.time_until(table.look(|at| at.value(key, |value| value.expires()))?))
    }
}

impl Source for Transaction<'_> {
    fn look<R>(
        &self,
        table: &RawTable,
        mut look: impl FnMut(&mut data::Transaction<'_>) -> R,
    ) -> R {
        self.must_be_of(table);
        let mut seen = None;
        self.run.with(&mut |at| seen = Some(look(at)));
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
    /// Returns a handle that reads within the transaction. `handle` is a [`Table`], or one of a key
    /// of a [`Database`](crate::Database). The result has all its methods that read one key. Reads
    /// of `handle` itself see neither the transaction's writes, nor does the leader check them.
    ///
    /// # Panics
    ///
    /// The reads panic if the handle is one of another table.
    pub fn read<H: Readable>(self, handle: &H) -> H::Within<'t> {
        handle.within(self)
    }

    /// Makes a write as a part of the transaction, and returns its result at once. A write that
    /// would wait for an element does not. Acknowledgements and timeout are the transaction's, so
    /// an [`Acked`](crate::Acked) is empty.
    ///
    /// # Errors
    ///
    /// Those of the write: a value does not fit its key or type, or is too large.
    ///
    /// # Panics
    ///
    /// If the write is one of another table, was polled before, or is a transaction itself. So do
    /// [`Table::lease`], [`Table::acknowledged`], [`Table::resolve`] and [`Table::undo`].
    pub fn write<T, E>(self, write: Write<'_, T, E>) -> Result<T, E> {
        write.join(self.options, self)
    }

    pub(super) fn must_be_of(self, table: &RawTable) {
        assert_eq!(table.name(), self.table.name(), "a transaction stays in one table");
    }

    /// Executes operations, and returns the result of the first.
    pub(crate) fn apply(
        self,
        table: &RawTable,
        ops: &[AtomicOp],
        options: Options,
    ) -> Result<Option<AtomicResult>, WriteError> {
        let mut first = None;
        for op in ops {
            let result = self.look(table, |at| options.apply(at, op))?;
            first.get_or_insert(result);
        }
        Ok(first)
    }
}

impl Call<'_> {
    /// Returns the write that runs `work` as a transaction.
    pub(crate) fn transaction<'a, R: Send + 'a, E: From<WriteError> + Send + 'a>(
        self,
        work: impl FnMut(Transaction<'_>) -> Result<R, E> + Send + 'a,
    ) -> Write<'a, R, E> {
        self.write_alone(move |table, options| transact(table, work, options))
    }
}

async fn transact<R, E: From<WriteError>>(
    table: RawTable,
    mut work: impl FnMut(Transaction<'_>) -> Result<R, E>,
    options: Options,
) -> Result<R, E> {
    let run = |at: &mut data::Transaction<'_>| {
        let run = Run { at: RefCell::new(at) };
        work(Transaction { table: &table, options, run: &run })
    };
    let committed =
        table.submit(WriteRequest::optimistic(run), options.ack, options.timeout).await?;
    Ok(committed.acknowledged()?.1)
}

impl<K, V> Table<K, V> {
    /// Reads and writes several keys in one step. Returns the result of `run` once the nodes that
    /// the table's [`Ack`](crate::Ack) asks for have its writes.
    ///
    /// `run` reads this node's copy, without a lock. The leader of the island makes all writes, if
    /// every key that `run` has read is unchanged there. Otherwise `run` is called again, so it
    /// must have no other effects. Each run costs a round trip to the leader. The run whose result
    /// or error is returned has seen one state of the table.
    ///
    /// Transactions and atomic operations are serializable within an island. Plain writes take part
    /// in that order only in an `ordered` table.
    ///
    /// # Errors
    ///
    /// The error of `run`, after which nothing is written, or a [`WriteError`]:
    /// [`Refused::Contended`](crate::Refused::Contended) if other writers were faster until the
    /// table's timeout.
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
    /// A dropped call makes all of its writes or none. Its result is lost, also a value that it has
    /// removed.
    pub fn transaction<'a, R: Send + 'a, E: From<WriteError> + Send + 'a>(
        &self,
        run: impl FnMut(Transaction<'_>) -> Result<R, E> + Send + 'a,
    ) -> Write<'a, R, E> {
        self.call("transaction").transaction(run)
    }
}
