//! Transactions on a table: on this node, and on the leader of the island.

use super::RawTable;
use super::atomic::LONGEST;
use crate::model::atomic::{AtomicError, AtomicResult};
use crate::model::error::WriteError;
use crate::model::receipt::{Ack, Acked, Receipt};
use crate::shared::plan::Plan;
use crate::shared::proposal::{ACCEPTED, PROCEDURE};
use crate::shared::transaction::Transaction;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{Operation, Refused};
use tombolo_store::Kept;

impl RawTable {
    /// Reads and changes several keys in one step: no other write of this node comes between, and
    /// readers on every node see all changes together or none, with the exceptions of
    /// [`RawBatch`](crate::raw::RawBatch). Returns the receipt of the last write, and the result of
    /// `run`.
    ///
    /// `run` holds up every writer of the table, so it must be short. It must not write to the
    /// table in any other way. As with [`RawTable::decide`], writes that this node does not have
    /// yet are not seen: use [`RawTable::call`] to include them. A resolver of the program is not
    /// asked about siblings; `run` sees the newest of them.
    ///
    /// In a table of several fragments, `key` chooses the one that `run` can use. In others any key
    /// will do.
    ///
    /// # Errors
    ///
    /// [`WriteError`], or the error of `run`. Nothing is changed then.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::{Declaration, Node, raw::TransactionError};
    /// # let node = Node::builder().name("n").listen("127.0.0.1:0".parse()?).start().await?;
    /// let seats = node.create_table("seats", Declaration::default()).await?;
    /// seats.put(b"a", b"ada", None)?;
    /// let moved = seats.transact(b"a", |seats| {
    ///     let who = seats.read(b"a", |found| found.map(|it| it.value.to_vec()))?;
    ///     if let Some(who) = &who {
    ///         seats.put(b"b", who, None)?;
    ///         seats.delete(b"a")?;
    ///     }
    ///     Ok::<_, TransactionError>(who.is_some())
    /// });
    /// assert!(moved?.1);
    /// # Ok(())
    /// # }
    /// ```
    pub fn transact<R, E: From<WriteError>>(
        &self,
        key: &[u8],
        run: impl FnOnce(&mut Transaction) -> Result<R, E>,
    ) -> Result<(Option<Receipt>, R), E> {
        self.check(0)?;
        self.must_not_be_bag()?;
        let part = self.part(key);
        let (seq, result) = part.transact(run)?;
        part.mesh.schedule_flush();
        Ok((seq.map(|seq| part.receipt(seq)), result))
    }

    /// Calls `run` with a transaction that may write any number of keys and members, and returns
    /// its writes as a [`Plan`]. Nothing is written before [`Plan::step`]. `run` holds no lock, so
    /// it may take long; call this on a thread that may block. `key` chooses the fragment, as in
    /// [`RawTable::transact`].
    ///
    /// # Errors
    ///
    /// [`WriteError`], or the error of `run`.
    pub fn plan<R, E: From<WriteError>>(
        &self,
        key: &[u8],
        run: impl FnOnce(&mut Transaction) -> Result<R, E>,
    ) -> Result<(Plan, R), E> {
        self.check(0)?;
        self.must_not_be_bag()?;
        self.part(key).plan(run)
    }

    /// Calls the procedure of the program ([`Node::set_procedure`](crate::Node::set_procedure)) on
    /// the leader of this island, and returns its answer once the nodes that `ack` asks for have
    /// its writes. `timeout` limits the whole call, and is at most 5 minutes.
    ///
    /// The procedure may read and write any number of keys. The calls of a table run one after the
    /// other. Readers on every node see all writes of a call together or none, with the exceptions
    /// of [`RawBatch`](crate::raw::RawBatch). Within one island a call is executed at most once,
    /// as [`RawTable::execute`] explains.
    ///
    /// In a table of several fragments, `key` chooses the one that the call can use. In others any
    /// key will do.
    ///
    /// # Errors
    ///
    /// [`AtomicError`]; each variant says whether the call was executed.
    pub async fn call(
        &self,
        key: &[u8],
        argument: &[u8],
        ack: Ack,
        timeout: Duration,
    ) -> Result<(Acked, Arc<[u8]>), AtomicError> {
        let deadline = Instant::now() + timeout.min(LONGEST);
        self.ask_to_call(key, [&[PROCEDURE], argument].concat(), ack, deadline).await
    }

    /// Runs a transaction that the leader of the island serializes with all other such transactions
    /// and with the atomic operations. Returns the result of `run` once the nodes that `ack` asks
    /// for have its writes. `timeout` limits the whole call, and is at most 5 minutes.
    ///
    /// `run` reads this node's copy, without a lock. The leader applies the writes as one batch if
    /// every key that `run` read is unchanged on the leader. Otherwise `run` is called again, so it
    /// must have no other effects. The run whose result or error is returned saw a consistent
    /// state; earlier runs may not have. Each run costs a round trip to the leader, and a pass over
    /// all members of the collections that it read.
    ///
    /// In a table of several fragments, `key` chooses the one that `run` can use. In others any key
    /// will do. [`Database::transaction`](crate::Database::transaction) has an example.
    ///
    /// # Errors
    ///
    /// The error of `run`, after which nothing is written. Or [`AtomicError`]; each variant says
    /// whether the writes were made. [`Refused::Contended`] if the keys changed at every run.
    pub async fn transaction<R, E: From<AtomicError>>(
        &self,
        key: &[u8],
        ack: Ack,
        timeout: Duration,
        mut run: impl FnMut(&mut Transaction) -> Result<R, E>,
    ) -> Result<(Acked, R), E> {
        let deadline = Instant::now() + timeout.min(LONGEST);
        self.check(0).map_err(AtomicError::from)?;
        loop {
            let (call, result) = self.part(key).propose(deadline.into_std(), &mut run);
            let (acked, answer) = self.ask_to_call(key, call, ack, deadline).await?;
            if *answer == *ACCEPTED {
                return Ok((acked, result?));
            }
            // Give the conflicting write time to reach this node before retrying.
            tokio::time::sleep(Duration::from_millis(1)).await;
            if Instant::now() >= deadline {
                return Err(AtomicError::from(Refused::Contended).into());
            }
        }
    }

    /// Sends a call to the leader, and returns its answer.
    async fn ask_to_call(
        &self,
        key: &[u8],
        call: Vec<u8>,
        ack: Ack,
        deadline: Instant,
    ) -> Result<(Acked, Arc<[u8]>), AtomicError> {
        self.check(call.len())?;
        self.must_not_be_bag()?;
        let operation = Operation::Call(call.into());
        match self.ask_leader(self.part(key), operation, ack, deadline).await? {
            (acked, AtomicResult::Done(answer)) => Ok((acked, answer.unwrap_or_default())),
            // A call has no condition that could be unmet.
            (_, AtomicResult::Unmet(_)) => Err(AtomicError::NoLeader),
        }
    }

    /// Calls `look` with a transaction that may only read, and sees all keys as they are at one
    /// moment on this node. `look` may run several times, until no key changes meanwhile. It may
    /// take as long as `time`, and blocks the thread.
    ///
    /// In a table of several fragments, `key` chooses the one that `look` can read.
    ///
    /// # Errors
    ///
    /// [`Refused::Contended`] if other writers change the keys at every run.
    pub fn look<R>(
        &self,
        key: &[u8],
        time: Duration,
        look: impl Fn(&mut Transaction) -> R,
    ) -> Result<R, AtomicError> {
        self.check(0)?;
        self.must_not_be_bag()?;
        let until = std::time::Instant::now() + time.min(LONGEST);
        self.part(key).look(until, look).ok_or(Refused::Contended.into())
    }

    /// Returns the receipt of the write that readers see under `key`. It changes with every write,
    /// also if the value stays the same. `None` if the key holds nothing.
    pub fn last_write(&self, key: &[u8]) -> Option<Receipt> {
        let part = self.part(key);
        let kept = part.records.get(key, crate::clock::now);
        let dot = kept.as_ref().map(Kept::entry)?.dot;
        Some(Receipt { origin: dot.origin, fragment: part.fragment, seq: dot.seq })
    }
}
