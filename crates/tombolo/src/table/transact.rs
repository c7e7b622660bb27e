//! Transactions on a table: those that read, those that write here, and those that the leader
//! orders (rule 12).

use crate::model::error::WriteError;
use crate::model::receipt::{Ack, Acked, Receipt};
use crate::table::RawTable;
use crate::table::key_watch::KeyWatch;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::Refused;
use tombolo_data::{self as data, AtomicOp, AtomicResult, Draft, Order, Reads, Transaction};
use tombolo_platform::timer;

/// A call of a procedure, for [`RawTable::call`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Call<'a> {
    /// The name that the procedure was [set](crate::Node::set_procedure) with.
    pub procedure: &'a str,
    /// The argument of the procedure.
    pub argument: &'a [u8],
    /// True if the procedure may block or take long. It then runs on a thread of its own, within
    /// the [budget of clients](crate::raw::Account). If it does not use its transaction for five
    /// times the silence timeout, the leader gives it up with [`Refused::Overdue`]. Unless the
    /// table is strict, it also steps down until the procedure returns. A procedure that is not
    /// long runs on a thread that serves links, and holds up the table's writers.
    pub long: bool,
    /// Keys of this table that must not have changed, or the call gets [`Refused::Changed`].
    pub unless_changed: &'a [&'a KeyWatch],
}

/// Longest time for which a transaction is tried again.
const LONGEST: Duration = Duration::from_secs(300);

impl RawTable {
    /// Calls `look` with a transaction that may only read, and sees this node's copy as it is at
    /// one moment. It takes no lock. If writers come in between, `look` is called again, at last
    /// under the table's lock; so it must have no other effects.
    #[inline]
    pub fn look<R>(&self, look: impl FnMut(&mut Transaction<'_>) -> R) -> R {
        self.shared.look(look)
    }

    /// Does the same as [`RawTable::look`], and passes the [barrier](RawTable::barrier) of a strict
    /// table first. So the read is linearizable there. Other tables are read at once.
    ///
    /// # Errors
    ///
    /// [`WriteError::NoMajority`] if this node has had no leader for `timeout`.
    ///
    /// # Cancel safety
    ///
    /// A dropped call changes nothing.
    pub async fn look_latest<R>(
        &self,
        timeout: Duration,
        mut look: impl FnMut(&mut Transaction<'_>) -> R,
    ) -> Result<R, WriteError> {
        loop {
            let reloads = self.reloads();
            self.barrier(timeout).await?;
            let seen = self.look(&mut look);
            if self.reloads() == reloads {
                return Ok(seen);
            }
        }
    }

    /// Does the same as [`RawTable::look`], for a `look` that may take long. Call it on a thread
    /// that may block. It never holds up writers, and its memory counts for the
    /// [budget of clients](crate::raw::Account): the transaction's meter halts if that is used up.
    ///
    /// Returns `None` if writers keep changing what it reads.
    /// A [call](RawTable::call) to the leader is not disturbed so.
    pub fn look_long<R>(&self, look: impl FnMut(&mut Transaction<'_>) -> R) -> Option<R> {
        self.shared.look_long(look)
    }

    /// Reads and changes several keys on this node, at once: no other write comes between, and
    /// readers on every node see all changes together or none, with the exceptions of
    /// [`RawBatch`](crate::raw::RawBatch). Returns the receipt of the last write, and the result of
    /// `run`.
    ///
    /// `run` holds up every writer of the table, and must not use the table in any other way. It is
    /// called again if the table has a resolver, and a key changes meanwhile. The keys of a bag
    /// are sets.
    ///
    /// # Errors
    ///
    /// [`WriteError`], or the error of `run`. Nothing is changed then. After
    /// [`WriteError::NotLeader`], use [`RawTable::call`] or [`RawTable::transaction`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use tombolo::{Declaration, Node, WriteError, raw::Order};
    /// # let node = Node::builder().name("n").listen("127.0.0.1:0".parse()?).start().await?;
    /// let seats = node.raw_table_with("seats", Declaration::default()).await?;
    /// seats.insert(b"a", b"ada", None)?;
    /// let moved = seats.try_transaction( Order::Table, |seats| {
    ///     Ok::<_, WriteError>(!seats.exists(b"b") && seats.rename(b"a", b"b")?)
    /// });
    /// assert!(moved?.1);
    /// # Ok(())
    /// # }
    /// ```
    #[inline]
    pub fn try_transaction<R, E: From<WriteError>>(
        &self,
        order: Order,
        mut run: impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<(Option<Receipt>, R), E> {
        self.must_not_be_typed()?;
        self.transact_in(order, |transaction| {
            transaction.show_sets();
            run(transaction)
        })
    }

    /// Does the same as [`RawTable::try_transaction`], in any kind of table.
    #[inline]
    pub(crate) fn transact_in<R, E: From<WriteError>>(
        &self,
        order: Order,
        run: impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<(Option<Receipt>, R), E> {
        self.check(0)?;
        let (seq, result) = self.shared.transact(self.guard(), order, run)?;
        Ok((seq.map(|seq| self.shared.receipt(seq)), result))
    }

    /// Calls a procedure on the leader of this island, and returns its answer once this node and
    /// those that `ack` asks for have its writes. `timeout` limits the waits for a leader and for
    /// acknowledgements.
    ///
    /// The requests of a table are executed one after the other, each as a transaction. Within one
    /// island a call is executed at most once, as [`RawTable::write_atomic`] explains. If the
    /// leader lacks the procedure and this node has it, it runs on a thread of this node, under the
    /// rules of [`RawTable::transaction`]. So it does in a
    /// [guarded](crate::Departure::guarded) table, which can call only the procedures of its node.
    ///
    /// # Errors
    ///
    /// [`WriteError`]; each variant says whether the call was executed.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes all of its writes or none. Its result is lost, also a value that it has
    /// removed.
    pub async fn call(
        &self,
        call: Call<'_>,
        ack: Ack,
        timeout: Duration,
    ) -> Result<(Acked, Arc<[u8]>), WriteError> {
        let Call { procedure, argument, long, unless_changed } = call;
        let condition = || {
            let mut watches = unless_changed.iter();
            let both = |all: Reads, watch: &&KeyWatch| Some(all.and(watch.condition()?));
            watches.try_fold(Reads::default(), both).ok_or(Refused::Changed)
        };
        self.must_not_be_typed()?;
        unless_changed.iter().try_for_each(|watch| watch.check_decided())?;
        let plain = data::Call { procedure, argument, is_long: long, ..data::Call::default() };
        let is_known = self.engine().procedures().find(procedure).is_some();
        if is_known && !long && unless_changed.is_empty() && !self.shared.rules().has_function {
            let run = |at: &mut Transaction<'_>| {
                Ok::<_, WriteError>(self.engine().procedures().run(
                    &self.shared,
                    &plain,
                    None,
                    at,
                )?)
            };
            if let Some((acked, answer)) = self.try_here(Order::Leader, ack, timeout, run).await? {
                return Ok((acked, answer.into()));
            }
        }
        let call = data::Call { condition: condition()?, ..plain.clone() };
        let answered = self.ask_leader(call, ack, timeout).await;
        if !is_known || !matches!(answered, Err(WriteError::Refused(Refused::NoProcedure))) {
            return answered;
        }

        let begun = Instant::now();
        loop {
            self.barrier(timeout).await?;
            let call = data::Call { condition: condition()?, ..plain.clone() }.encode();
            let proposed = self.propose_call(call).await?;
            if let Some((acked, answer)) = self.submit(proposed, ack, timeout, begun).await? {
                return Ok((acked, answer.into()));
            }
        }
    }

    /// Runs an encoded call on a blocking thread, in place of the leader. The result is that of
    /// [`SharedTable::propose`].
    async fn propose_call(
        &self,
        encoded: Arc<[u8]>,
    ) -> Result<(Draft, Result<Vec<u8>, WriteError>), WriteError> {
        let procedures = Arc::clone(self.engine().procedures());
        let guard = self.guard().cloned();
        let part = Arc::clone(&self.shared);
        let propose = move || {
            let call = data::Call::decode(&encoded).expect("this node has encoded the call");
            let run = |at: &mut Transaction<'_>, _: &[u8]| procedures.run(&part, &call, None, at);
            part.propose(guard.as_ref(), |transaction| Ok(call.run(transaction, &run)?))
        };
        self.engine().runtime().spawn_blocking(propose).await.unwrap_or(Err(WriteError::Stopped))
    }

    /// Runs a transaction that the leader of the island orders among all its other requests.
    /// Returns the result of `run` once this node and those that `ack` asks for have its writes.
    /// `timeout` limits the waits for a leader and for acknowledgements, and the time for further
    /// runs.
    ///
    /// `run` reads this node's copy, without a lock. The leader makes the writes as one batch if
    /// every key that `run` read is unchanged on the leader. Otherwise `run` is called again, so it
    /// must have no other effects. The run whose result or error is returned saw a consistent
    /// state; earlier runs may not have. Each run costs a round trip to the leader.
    ///
    ///  [`Database::transaction`](crate::Database::transaction) has an example.
    ///
    /// # Errors
    ///
    /// The error of `run`, after which nothing is written. Or [`WriteError`]; each variant says
    /// whether the writes were made. [`Refused::Contended`] if the keys changed at every run.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes all of its writes or none. Its result is lost, also a value that it has
    /// removed.
    pub async fn transaction<R, E: From<WriteError>>(
        &self,
        ack: Ack,
        timeout: Duration,
        run: impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<(Acked, R), E> {
        self.must_not_be_bag()?;
        self.must_not_be_typed()?;
        self.propose(ack, timeout, run).await
    }

    pub(crate) async fn propose<R, E: From<WriteError>>(
        &self,
        ack: Ack,
        timeout: Duration,
        mut run: impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<(Acked, R), E> {
        let begun = Instant::now();
        loop {
            // A run on a strict table needs the leader's time.
            self.barrier(timeout).await?;
            if let Some(done) = self
                .submit(self.shared.propose(self.guard(), &mut run)?, ack, timeout, begun)
                .await?
            {
                return Ok(done);
            }
        }
    }

    /// Asks the leader to commit a run of a transaction, whose first run has `begun` earlier.
    /// `None` if another run is needed.
    async fn submit<R, E: From<WriteError>>(
        &self,
        (draft, result): (Draft, Result<R, E>),
        ack: Ack,
        timeout: Duration,
        begun: Instant,
    ) -> Result<Option<(Acked, R)>, E> {
        let mut argument = Vec::new();
        let call = data::Call::of_proposal(draft, &mut argument);
        match self.ask_leader(call, ack, timeout).await {
            Err(WriteError::Refused(Refused::Changed)) => {}
            answered => return Ok(Some((answered?.0, result?))),
        }
        // Give the conflicting write time to reach this node.
        timer::sleep(Duration::from_millis(1)).await;
        if begun.elapsed() >= timeout.min(LONGEST) {
            return Err(WriteError::from(Refused::Contended).into());
        }
        Ok(None)
    }

    /// Runs a transaction where the table's consistency says: here, or as [`RawTable::transaction`]
    /// does. Waits for its acknowledgements.
    pub(crate) async fn write_with<R, E: From<WriteError>>(
        &self,
        ack: Ack,
        timeout: Duration,
        mut run: impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<(Acked, R), E> {
        match self.try_here(Order::Table, ack, timeout, &mut run).await? {
            Some(done) => Ok(done),
            None => self.propose(ack, timeout, run).await,
        }
    }

    /// Runs a transaction here, and waits for its acknowledgements. `None` if it needs the leader.
    async fn try_here<R, E: From<WriteError>>(
        &self,
        order: Order,
        ack: Ack,
        timeout: Duration,
        mut run: impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<Option<(Acked, R)>, E> {
        let mut failure = None;
        let done = self.transact_in(order, |at| {
            failure = None;
            // Any error will do that keeps the transaction from its commit.
            run(at).map_err(|error| failure = Some(error)).or(Err(WriteError::Stopped))
        });
        let (receipt, result) = match done {
            Ok(done) => done,
            Err(WriteError::NotLeader) => return Ok(None),
            // Requests wait for the end of a pause.
            Err(WriteError::Paused) if self.shared.rules().needs_leader(order) => return Ok(None),
            Err(WriteError::Undecided) => return Err(WriteError::Undecided.into()),
            Err(error) => return Err(failure.unwrap_or_else(|| error.into())),
        };
        let Some(receipt) = receipt else { return Ok(Some((Acked::default(), result))) };
        let acked = self.acknowledged(receipt, ack, timeout).await.map_err(WriteError::from)?;
        Ok(Some((acked, result)))
    }

    /// Executes operations as one transaction, where the table's consistency says: on this node, or
    /// on the leader as [`RawTable::write_atomic`] does. Returns their results once this node and
    /// those that `ack` asks for have the writes.
    ///
    /// # Errors
    ///
    /// [`WriteError`]; each variant says whether the operations were executed. If one of them
    /// fails, none is.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes all of its writes or none. Its result is lost, also a value that it has
    /// removed.
    pub async fn write(
        &self,
        ops: &[AtomicOp],
        ack: Ack,
        timeout: Duration,
    ) -> Result<(Acked, Vec<AtomicResult>), WriteError> {
        ops.iter().try_for_each(|op| self.check_operation(op))?;
        self.operate(ops, Order::Table, ack, timeout).await
    }

    /// Executes an atomic operation on the leader of this island, and waits until this node and
    /// those that `ack` asks for have its write. On the leader it costs as much as a write; on
    /// other nodes a round trip to the leader is added. `timeout` limits the waits for a leader and
    /// for acknowledgements.
    ///
    /// An operation is executed at most once, however often the leader changes. No other request of
    /// the island comes between its read and its write. During a split each island has a leader,
    /// and the join merges what both wrote like any concurrent writes. If the leader is cut off
    /// before it answers, no other one is asked. In an `eventual` table, plain writes do not ask
    /// the leader.
    ///
    /// # Errors
    ///
    /// [`WriteError`]; each variant says whether the operation was executed.
    ///
    /// # Cancel safety
    ///
    /// A dropped call makes all of its writes or none. Its result is lost, also a value that it has
    /// removed.
    pub async fn write_atomic(
        &self,
        op: AtomicOp,
        ack: Ack,
        timeout: Duration,
    ) -> Result<(Acked, AtomicResult), WriteError> {
        self.check_operation(&op)?;
        let (acked, mut results) = self.operate(&[op], Order::Leader, ack, timeout).await?;
        Ok((acked, results.pop().ok_or(WriteError::Lost)?))
    }

    /// Writes saved pieces of keys, as one transaction where the table's consistency
    /// says. Waits for its acknowledgements.
    pub(crate) async fn restore_pieces(
        &self,
        pieces: &[u8],
        ack: Ack,
        timeout: Duration,
    ) -> Result<(), WriteError> {
        let run = |at: &mut Transaction<'_>| Ok::<_, WriteError>(data::saved::restore(at, pieces)?);
        if self.try_here(Order::Table, ack, timeout, run).await?.is_some() {
            return Ok(());
        }
        match self.ask_leader(data::Call::of_restore(pieces), ack, timeout).await {
            // Only this node can run it: it has the guard, or the table's function.
            Err(WriteError::Refused(Refused::NoProcedure)) => {
                self.propose(ack, timeout, run).await?;
            }
            answered => drop(data::Call::results(&answered?.1).ok_or(WriteError::Lost)??),
        }
        Ok(())
    }

    pub(crate) async fn operate(
        &self,
        ops: &[AtomicOp],
        order: Order,
        ack: Ack,
        timeout: Duration,
    ) -> Result<(Acked, Vec<AtomicResult>), WriteError> {
        let mut results = Vec::new();
        let acked = self.operate_into(&mut results, ops, order, ack, timeout).await?;
        Ok((acked, results))
    }

    /// Executes operations. `results` has theirs also after a [`WriteError::Timeout`].
    pub(crate) async fn operate_into(
        &self,
        results: &mut Vec<AtomicResult>,
        ops: &[AtomicOp],
        order: Order,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Acked, WriteError> {
        self.must_not_be_bag()?;
        let mut run = |at: &mut Transaction<'_>| {
            *results = ops.iter().map(|op| at.apply(op)).collect::<Result<_, _>>()?;
            Ok::<_, WriteError>(())
        };
        if let Some((acked, ())) = self.try_here(order, ack, timeout, &mut run).await? {
            return Ok(acked);
        }
        let mut argument = Vec::new();
        let call = data::Call::of_operations(ops, &mut argument);
        let (acked, answer) = match self.ask(call, ack, timeout).await {
            // Only this node can run it: it has the guard, or the table's function.
            Err(WriteError::Refused(Refused::NoProcedure)) => {
                return Ok(Box::pin(self.propose(ack, timeout, run)).await?.0);
            }
            answered => answered?,
        };
        *results = data::Call::results(&answer).ok_or(WriteError::Lost)??;
        Ok(acked?)
    }
}
