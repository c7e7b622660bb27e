//! The write path: how every write to a table finds the node that may execute it, and commits.
//!
//! # The problem
//!
//! Some writes may run on any node, such as `SET` in an `eventual` table. Others need one order
//! for the entire cluster: if nodes A and B both ran `LPOP jobs` on their own copies, they would
//! hand out the same job. Such writes must run on the table's *leader*, one after the other.
//!
//! But the leader cannot execute every write. A Rust closure, for example, cannot be sent over the
//! network. Callers should not have to care, so they all describe their write as a
//! [`WriteRequest`] and pass it to one entry point, [`RawTable::submit`].
//!
//! # An example
//!
//! Node A leads the `ordered` table `stock`, and node B follows.
//!
//! 1. On A, `stock.insert("nails", &7)` **runs locally**, on the caller's thread.
//! 2. On B, the same call is **forwarded**. B encodes the operation, and A executes it and replies.
//! 3. On B, `stock.transaction(|t| ..)` reads `nails` and writes `screws`. B runs the closure on
//!    its own copy without committing, and **proposes** the result to A: "if `nails` is unchanged,
//!    write `screws`". If `nails` has changed, A refuses, and B runs the closure again.
//!
//! # The mechanism
//!
//! `submit` tries these three steps in order. Each step either finishes the write, or returns an
//! enum that says why the next step is needed. An error always means that the write has failed.
//!
//! ```text
//! submit
//!   1. run_locally ─────────────────────────────► run_and_commit ─► with_writer ─► store, peers
//!        │ ForwardReason                                ▲
//!   2. forward ──► send_to_leader ┄┄► sequencer ─► serve (on the leader)
//!        │ ProposalReason   ▲
//!   3. propose: draft ──────┘  repeated while the leader finds that the reads have changed
//! ```
//!
//! A proposal is ordinary [optimistic concurrency control]. In a `strict` table, step 1 never
//! succeeds, and the leader commits through the Raft log (`strict/log.rs`) instead of `serve`.
//!
//! The file follows the same order: the public methods, which only build a request; `submit`; the
//! three steps; the leader's side; and the lock under which every commit happens.
//!
//! # Invariants
//!
//! - Only [`WriteAccess::route`](crate::table::access::WriteAccess::route) decides whether a write may run
//!   locally. It reads atomics that may be stale, so the commit checks the leader's lease again
//!   under the table's lock.
//! - A step that passes a write on has written nothing, so a write takes effect at most once. If a
//!   reply is lost, the caller gets [`WriteError::Uncertain`], and no further step is tried.
//! - A local write on the leader never overtakes a request that waits in the leader's sequencer.
//! - The table's lock is never held across an `await`. A commit queues its ops on all links before
//!   it releases the lock, so peers receive the writes of this node in commit order.
//!
//! # Exceptions
//!
//! A synchronous caller cannot wait for a leader, so it takes step 1 only: [`RawTable::try_submit`]
//! returns the `ForwardReason` as an error. The Redis port takes step 1 for several commands under
//! one hold of the lock, through a [`TransactionBatch`], and uses [`RawTable::call`] if it has to.
//! Blind puts and deletes that need no leader take step 1 without building a transaction, which
//! saves a copy of each value: see `put_strings`.
//!
//! [optimistic concurrency control]: https://en.wikipedia.org/wiki/Optimistic_concurrency_control

use super::access::Route;
use super::long_transaction::JobProgress;
use super::state::{LockedState, NotifyingGuard};
use super::watch::keys::KeyWatch;
use super::{OPTIMISTIC_RUNS, RawTable};
use crate::callback::events::CleanupGuard;
use crate::clock::{millis_at, moment, now, now_and_nanos};
use crate::debug_as;
use crate::error::WriteError;
use crate::receipt::{Ack, AckTimeout, Acked, Receipt};
use crate::timeouts::{MAX_PROPOSAL_TIME, PROPOSAL_RETRY_DELAY};
use std::fmt;
use std::iter::once;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;
use tombolo_core::{ExecutedReply, Kind, Millis, Refused, Reply, Request, ServeResult};
use tombolo_data as data;
use tombolo_data::{
    AtomicOp, AtomicResult, Edit, MemoryPressure, Order, Procedure, ReadSet, ReadWriteSet, Refusal,
    TableRules, Transaction, TransactionContext,
};
use tombolo_platform::timer;
use tombolo_store::ConcurrentStore;
use tombolo_wire::MAX_RECORD;

/// Number of keys of a bulk write that are loaded into the CPU cache at once.
const PREFETCHED_KEYS: usize = 64;

/// Number of writes beyond which a transaction holds its table for milliseconds.
const LONG_LOCK_WRITES: usize = 4_096;

/// Number of written bytes that take as long as one write.
const BYTES_PER_WRITE: usize = 4_096;

// The public methods. They check their arguments and describe a write, but do not route it.

/// A call of a procedure, for [`RawTable::call`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Call<'a> {
    /// The name that the procedure was [set](crate::Node::set_procedure) with.
    pub procedure: &'a str,
    /// The argument of the procedure.
    pub argument: &'a [u8],
    /// True if the procedure may block or take long. It then runs on a thread of its own, within
    /// the [budget of clients](crate::Account). If it does not use its transaction for five
    /// times the silence timeout, the leader gives it up with [`Refused::Overdue`]. Unless the
    /// table is strict, it also steps down until the procedure returns. A procedure that is not
    /// long runs on a thread that serves links, and holds up the table's writers.
    pub long: bool,
    /// Keys of this table that must not have changed, or the call gets [`Refused::Changed`].
    pub unless_changed: &'a [&'a KeyWatch],
}

impl<'a> Call<'a> {
    /// Converts the call to the form that is sent to the leader. Fails with [`Refused::Changed`] if
    /// this node already knows that a watched key has changed.
    fn with_condition(&self) -> Result<data::Call<'a>, Refused> {
        let add_watch = |all: ReadSet, watch: &&KeyWatch| Some(all.and(watch.condition()?));
        let condition = self.unless_changed.iter().try_fold(ReadSet::default(), add_watch);
        let condition = condition.ok_or(Refused::Changed)?;
        let Call { procedure, argument, long, .. } = *self;
        Ok(data::Call { procedure, argument, is_long: long, condition, ..data::Call::default() })
    }
}

impl RawTable {
    /// Writes a value. Readers on this node see it at once; pass the receipt to
    /// [`RawTable::acknowledged`] to wait for other nodes. Without `expires` the table's TTL
    /// applies, if it has any.
    ///
    /// # Errors
    ///
    /// [`WriteError`]; nothing is changed then. An `ordered` table takes [`RawTable::write`]
    /// instead.
    pub fn insert(
        &self,
        key: &[u8],
        value: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<Receipt, WriteError> {
        self.must_not_be_bag()?;
        self.check_encoding(key, value)?;
        self.put_record(key, value, expires)
    }

    /// Deletes a key, in a bag all its objects. Returns `None`, and sends nothing, if the key held
    /// nothing.
    pub fn remove(&self, key: &[u8]) -> Result<Option<Receipt>, WriteError> {
        self.check(key.len())?;
        if self.kind() == Kind::Bag {
            return self.remove_objects(key);
        }
        self.put_strings(once((key, None)), None)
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
        self.operate(ops, Order::Table, ack, timeout).await?.acknowledged()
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
        let committed = self.operate(&[op], Order::Leader, ack, timeout).await?;
        let (acked, mut results) = committed.acknowledged()?;
        Ok((acked, results.pop().ok_or(WriteError::Lost)?))
    }

    /// Calls a procedure on the leader of this island, and returns its answer once this node and
    /// those that `ack` asks for have its writes. `timeout` limits the waits for a leader and for
    /// acknowledgements.
    ///
    /// The requests of a table are executed one after the other, each as a transaction. Within one
    /// island a call is executed at most once, as [`RawTable::write_atomic`] explains. If the
    /// leader lacks the procedure and this node has it, it runs on a thread of this node, under the
    /// rules of [`RawTable::transaction`]. So it does in a
    /// [guarded](crate::NodeDownEvent::guarded) table, which can call only the procedures of its
    /// node.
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
        self.must_not_be_typed()?;
        call.unless_changed.iter().try_for_each(|watch| watch.check_decided())?;
        let procedures = self.engine().procedures();
        // A long procedure or a conflict resolver would block this thread, and only the leader's
        // sequencer validates watched keys.
        let may_run_locally = !call.long
            && !self.rules().has_function
            && call.unless_changed.is_empty()
            && procedures.find(call.procedure).is_some();
        let run = |transaction: &mut Transaction<'_>| {
            let output = procedures.run(self, &call.with_condition()?, None, transaction)?;
            Ok::<Arc<[u8]>, WriteError>(output.into())
        };
        let remote = Some(RemoteCall { body: CallBody::Procedure(call), decode: Ok });
        let request = WriteRequest { order: Order::Leader, run, may_run_locally, remote };
        self.submit(request, ack, timeout).await?.acknowledged()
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
    ///  `Database::transaction` has an example.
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
        Ok(self.submit(WriteRequest::optimistic(run), ack, timeout).await?.acknowledged()?)
    }

    /// Reads and changes several keys on this node, at once: no other write comes between, and
    /// readers on every node see all changes together or none, with the exceptions of
    /// [`RawBatch`](crate::RawBatch). Returns the receipt of the last write, and the result of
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
    /// # use tombolo_node::{TableConfig, Node, WriteError, Order};
    /// # let node = Node::builder().name("n").listen("127.0.0.1:0".parse()?).start().await?;
    /// let seats = node.raw_table_with("seats", TableConfig::default()).await?;
    /// seats.insert(b"a", b"ada", None)?;
    /// let moved = seats.try_transaction(Order::Table, |seats| {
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
        self.try_submit(order, |transaction| {
            transaction.show_sets();
            run(transaction)
        })
    }

    /// Submits operations as one transaction. The output has one result for each operation.
    pub async fn operate(
        &self,
        ops: &[AtomicOp],
        order: Order,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Committed<Vec<AtomicResult>>, WriteError> {
        self.must_not_be_bag()?;
        let run = |transaction: &mut Transaction<'_>| {
            let results = ops.iter().map(|op| transaction.apply(op));
            results.collect::<Result<Vec<_>, _>>().map_err(WriteError::from)
        };
        let remote = Some(RemoteCall { body: CallBody::Operations(ops), decode: decode_results });
        self.submit(WriteRequest { order, run, may_run_locally: true, remote }, ack, timeout).await
    }

    /// Submits encoded pieces of a backup as one transaction.
    pub(crate) async fn restore_pieces(
        &self,
        pieces: &[u8],
        ack: Ack,
        timeout: Duration,
    ) -> Result<(), WriteError> {
        let run = |transaction: &mut Transaction<'_>| {
            data::saved::restore(transaction, pieces).map_err(WriteError::from)
        };
        let decode = |reply| decode_results(reply).map(drop);
        let remote = Some(RemoteCall { body: CallBody::Restore(pieces), decode });
        let request = WriteRequest { order: Order::Table, run, may_run_locally: true, remote };
        self.submit(request, ack, timeout).await?.acknowledged().map(drop)
    }
}

impl TransactionBatch<'_> {
    /// Does the same as [`RawTable::try_transaction`], and keeps the table's lock for the next
    /// transactions of the batch. If the write has to go to the leader, that is an outcome and not
    /// an error.
    ///
    /// The transaction edits its keys in place if it can, and readers of those keys wait for it. So
    /// `run` must be short, and must not read the table except through the transaction.
    ///
    /// # Errors
    ///
    /// [`WriteError`], or the error of `run`. This transaction has changed nothing then. The
    /// earlier ones of the batch stay committed.
    #[inline]
    pub fn write<R, E: From<WriteError>>(
        &mut self,
        order: Order,
        mut run: impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<LocalOutcome<R>, E> {
        self.table().must_not_be_typed()?;
        self.run_locally(order, Locking::EditInPlace, |transaction| {
            transaction.show_sets();
            run(transaction)
        })
    }
}

// The entry point.

/// The description of a write, for [`RawTable::submit`].
///
/// Invariant: `run` and `remote` make the same writes and have the same output, so the caller
/// cannot tell which of them was used.
pub struct WriteRequest<'a, F, R> {
    /// [`Order::Leader`] if the write needs the leader even in an `eventual` table.
    order: Order,
    /// Makes the write in a transaction on this node, in step 1 or 3. It may be called repeatedly.
    run: F,
    /// False if `run` must not run under the table's lock, so that step 1 is skipped.
    may_run_locally: bool,
    /// The write as a message that the leader can execute in step 2. `None` for a closure.
    remote: Option<RemoteCall<'a, R>>,
}

impl<F, R> WriteRequest<'static, F, R> {
    /// Describes a short closure of this crate, which may run under the table's lock.
    #[inline]
    pub fn closure(order: Order, run: F) -> Self {
        WriteRequest { order, run, may_run_locally: true, remote: None }
    }

    /// Describes a closure of the application. It may be slow or use the table in other ways, so it
    /// never runs under the table's lock, and is proposed even if this node is the leader.
    #[inline]
    pub fn optimistic(run: F) -> Self {
        WriteRequest { order: Order::Leader, run, may_run_locally: false, remote: None }
    }
}

/// A write as a message to the leader, with the way to read the leader's reply.
struct RemoteCall<'a, R> {
    body: CallBody<'a>,
    decode: fn(Arc<[u8]>) -> Result<R, WriteError>,
}

/// The content of a [`RemoteCall`]. It is encoded only if the write is really forwarded.
enum CallBody<'a> {
    Operations(&'a [AtomicOp]),
    Restore(&'a [u8]),
    Procedure(Call<'a>),
}

impl<'a> CallBody<'a> {
    /// Returns the call for the leader. `buffer` takes its argument, if that has to be encoded.
    fn call(&self, buffer: &'a mut Vec<u8>) -> Result<data::Call<'a>, Refused> {
        match *self {
            CallBody::Operations(ops) => Ok(data::Call::of_operations(ops, buffer)),
            CallBody::Restore(pieces) => Ok(data::Call::of_restore(pieces)),
            CallBody::Procedure(call) => call.with_condition(),
        }
    }
}

/// Decodes the leader's reply to operations or to a restore.
fn decode_results(reply: Arc<[u8]>) -> Result<Vec<AtomicResult>, WriteError> {
    Ok(data::Call::results(&reply).ok_or(WriteError::Lost)??)
}

/// A write that has taken effect.
pub struct Committed<R> {
    pub(crate) output: R,
    /// The result of the wait for other nodes. A timeout does not undo the write, so a caller that
    /// has popped an element, for example, still needs `output`.
    pub(crate) acked: Result<Acked, AckTimeout>,
}

impl<R> Committed<R> {
    /// Returns the acknowledgements and the output, or [`WriteError::Timeout`].
    #[inline]
    pub fn acknowledged(self) -> Result<(Acked, R), WriteError> {
        Ok((self.acked?, self.output))
    }
}

impl RawTable {
    /// Executes a write on the node that may execute it, and waits until this node and the nodes
    /// that `ack` asks for have it. `timeout` limits the waits for a leader and for those nodes.
    pub async fn submit<F, R, E>(
        &self,
        mut request: WriteRequest<'_, F, R>,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Committed<R>, E>
    where
        F: FnMut(&mut Transaction<'_>) -> Result<R, E>,
        E: From<WriteError>,
    {
        if request.may_run_locally {
            // Only a write that cannot be sent to the leader may call a closure of the application.
            let locking =
                if request.remote.is_some() { Locking::EditInPlace } else { Locking::UnderLock };
            let claim = (self.route(request.order) != Route::Leader).then(|| self.claim_flush(ack));
            let outcome =
                self.transactions().run_locally(request.order, locking, &mut request.run)?;
            if let LocalOutcome::Committed(receipt, output) = outcome {
                let acked = self.all_acknowledged(receipt, claim.flatten(), ack, timeout).await;
                return Ok(Committed { output, acked });
            }
        }
        let reason = match self.forward(request.remote.as_ref(), ack, timeout).await? {
            ForwardOutcome::Committed(committed) => return Ok(committed),
            ForwardOutcome::Propose(reason) => reason,
        };
        // Boxed, because this future is large, and would make the future of every write as large.
        Box::pin(self.propose(request, reason, ack, timeout)).await
    }

    /// Takes only step 1 of [`RawTable::submit`], for a caller that cannot wait. Returns the
    /// receipt of the last write, if there was any, and the output of `run`.
    #[inline]
    pub fn try_submit<R, E: From<WriteError>>(
        &self,
        order: Order,
        run: impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<(Option<Receipt>, R), E> {
        match self.transactions().run_locally(order, Locking::UnderLock, run)? {
            LocalOutcome::Committed(receipt, output) => Ok((receipt, output)),
            LocalOutcome::Forward(ForwardReason::NotLeader) => Err(WriteError::NotLeader.into()),
            LocalOutcome::Forward(ForwardReason::Paused) => Err(WriteError::Paused.into()),
        }
    }

    /// Returns where a write that asks for `order` would run now.
    #[inline]
    pub fn route(&self, order: Order) -> Route {
        self.state.access.route(self.rules(), order)
    }

    /// Checks that the table accepts writes now, and that `size` bytes fit into one record.
    #[inline]
    pub fn check(&self, size: usize) -> Result<(), WriteError> {
        self.check_writable()?;
        if size > MAX_RECORD {
            return Err(WriteError::TooLarge { size, limit: MAX_RECORD });
        }
        Ok(())
    }

    /// Checks that the table is open, and that the node has not stopped.
    #[inline]
    pub(super) fn check_writable(&self) -> Result<(), WriteError> {
        if !self.is_writable() {
            let is_dropped = self.is_dropped();
            return Err(if is_dropped { WriteError::TableDropped } else { WriteError::NotReady });
        }
        if self.mesh().has_ended() {
            return Err(WriteError::Stopped);
        }
        Ok(())
    }
}

// Step 1: run the write on this node.

/// The result of an attempt to run a write on this node.
#[derive(Debug)]
pub enum LocalOutcome<R> {
    /// The write has committed. There is no receipt if it changed nothing.
    Committed(Option<Receipt>, R),
    /// Nothing was written, and the write has to go through the leader's sequencer.
    Forward(ForwardReason),
}

/// The reason why a write that needs the leader cannot run at once on this node.
#[derive(Debug)]
pub enum ForwardReason {
    /// Another node is the leader, or this node leads and earlier requests still wait.
    NotLeader,
    /// The table is paused on this node. A forwarded request waits for the end of the pause.
    Paused,
}

impl TransactionBatch<'_> {
    /// Runs a transaction on the calling thread and commits it, if the route allows that.
    #[inline]
    fn run_locally<R, E: From<WriteError>>(
        &mut self,
        order: Order,
        locking: Locking,
        mut run: impl FnMut(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<LocalOutcome<R>, E> {
        let table = self.table();
        table.check_writable()?;
        let rules = self.rules();
        // Ask without the lock first, because a large transaction may hold the lock for seconds.
        let route = table.state.access.route(rules, order);
        if route == Route::Leader {
            return Ok(LocalOutcome::Forward(ForwardReason::NotLeader));
        }
        let refuse = |refusal| match refusal {
            Refusal::NotLeader => Ok(LocalOutcome::Forward(ForwardReason::NotLeader)),
            Refusal::Paused if route == Route::LocalLeader => {
                Ok(LocalOutcome::Forward(ForwardReason::Paused))
            }
            _ => Err(E::from(WriteError::from(refusal))),
        };
        let admit = |writer: &Writer<'_, '_>| {
            // A request may have entered the sequencer while this thread waited for the lock.
            let must_queue = table.state.access.route(rules, order) == Route::Leader;
            writer.may_write(order).err().or(must_queue.then_some(Refusal::NotLeader)).map(refuse)
        };
        let mut guarded_run = |transaction: &mut Transaction<'_>| {
            table.apply_guard(transaction);
            run(transaction)
        };
        let committed = |output, seq: Option<u64>| {
            Ok(LocalOutcome::Committed(seq.map(|it| table.receipt(it)), output))
        };
        if locking == Locking::EditInPlace && !rules.has_function {
            let was_locked = self.is_locked();
            return self.with_writer(|writer| {
                // If the batch had the lock, `route` is current, and `transact` checks the rest.
                if !was_locked && let Some(early_result) = admit(writer) {
                    return early_result;
                }
                let checked_run = |transaction: &mut Transaction<'_>| {
                    let output = guarded_run(transaction);
                    transaction.check_decided().or(Err(WriteError::Unresolved))?;
                    output
                };
                let outcome = writer.transact(order, checked_run)?;
                outcome.map_or_else(refuse, |(output, seq)| committed(output, seq))
            });
        }
        let locking =
            if rules.has_function { Locking::AvoidForResolver } else { Locking::UnderLock };
        self.run_and_commit(locking, admit, guarded_run, |writer, rw_set, result| match result {
            Err(UnresolvedConflict) => Some(Err(WriteError::Unresolved.into())),
            // An error counts only if the reads that led to it are still valid.
            Ok(Err(error)) => rw_set.is_valid(writer.records).then_some(Err(error)),
            Ok(Ok(output)) => match writer.commit(rw_set, order) {
                Ok(seq) => Some(committed(output, seq)),
                Err(Refusal::Changed) => None,
                Err(refusal) => Some(refuse(refusal)),
            },
        })
    }
}

impl RawTable {
    /// Writes one record by the key that it has in the store.
    #[inline]
    pub fn put_record(
        &self,
        key: &[u8],
        value: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<Receipt, WriteError> {
        self.check(key.len() + value.len())?;
        let receipt = self.put_strings(once((key, Some(value))), expires.map(millis_at))?;
        Ok(receipt.expect("only a delete may find nothing to write"))
    }

    /// Writes records by the keys that they have in the store, in their order, and takes the lock
    /// only once. If one record cannot be written, none is.
    pub fn put_records(
        &self,
        records: &[(&[u8], &[u8])],
        expires: Option<SystemTime>,
    ) -> Result<Option<Receipt>, WriteError> {
        self.check(records.iter().map(|(key, value)| key.len() + value.len()).max().unwrap_or(0))?;
        // Load the next keys into the CPU cache together, so that the writes wait for memory once.
        let prefetched = records.iter().enumerate().map(|(at, (key, value))| {
            if at % PREFETCHED_KEYS == 0 {
                self.prefetch(records[at..].iter().take(PREFETCHED_KEYS).map(|(key, _)| *key));
            }
            (*key, Some(*value))
        });
        self.put_strings(prefetched, expires.map(millis_at))
    }

    /// Puts strings (`Some`) or deletes keys (`None`), without reading anything and so without a
    /// transaction. Returns the receipt of the last write, if there was any.
    ///
    /// Fails with [`WriteError::Ordered`] if the writes of the table need the leader.
    #[inline]
    pub(crate) fn put_strings<'c>(
        &self,
        strings: impl Iterator<Item = (&'c [u8], Option<&'c [u8]>)> + Clone,
        expires: Option<Millis>,
    ) -> Result<Option<Receipt>, WriteError> {
        if self.guard().is_some() {
            return self.put_strings_guarded(strings, expires);
        }
        self.with_writer(|writer| {
            self.state.access.route(writer.keyspace.rules(), Order::Table).require_local()?;
            Ok(writer.put(strings, expires)??.map(|seq| self.receipt(seq)))
        })
    }

    /// Does the same as [`RawTable::put_strings`] in a transaction, which a guard needs.
    #[cold]
    fn put_strings_guarded<'c>(
        &self,
        strings: impl Iterator<Item = (&'c [u8], Option<&'c [u8]>)> + Clone,
        expires: Option<Millis>,
    ) -> Result<Option<Receipt>, WriteError> {
        self.route(Order::Table).require_local()?;
        let run = |transaction: &mut Transaction<'_>| {
            let result = strings.clone().try_for_each(|(key, value)| match value {
                Some(value) => transaction.put(key, value, expires.map(moment)),
                None => transaction.delete_stored(key).map(drop),
            });
            result.map_err(WriteError::from)
        };
        Ok(self.try_submit(Order::Table, run)?.0)
    }

    /// Applies this handle's guard to a transaction, if the handle has one.
    ///
    /// The hook that cleans up after node C gets guarded handles. C may come back while the hook
    /// runs, so the transaction must not change the records that C wrote after it went down.
    #[inline]
    fn apply_guard(&self, transaction: &mut Transaction<'_>) {
        if let Some(guard) = self.guard() {
            self.protect_new_records(Arc::clone(guard), transaction);
        }
    }

    #[cold]
    fn protect_new_records(&self, guard: Arc<CleanupGuard>, transaction: &mut Transaction<'_>) {
        let records = self.state.records.clone();
        let table = self.id();
        let log_time = self.state.clock.log_time();
        let offset = self.clock_offset();
        transaction.protect(move |key| {
            let siblings = records.siblings(key, log_time.unwrap_or_else(now));
            siblings.iter().any(|version| guard.protects(table, offset, &version.entry()))
        });
    }
}

// Step 2: have the leader execute the write.

/// The result of step 2.
enum ForwardOutcome<R> {
    Committed(Committed<R>),
    /// Nothing was written. This node has to run the write, and propose the result.
    Propose(ProposalReason),
}

/// The reason why the leader cannot execute a write by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ProposalReason {
    /// The write is a closure, which cannot be sent.
    Closure,
    /// The handle has a guard, and only this node knows which records the guard protects.
    Guarded,
    /// The application has not registered the procedure on the leader.
    LeaderLacksProcedure,
    /// The write reads a key with concurrent values, which the application's resolver must merge.
    /// The leader never calls a resolver for a request: see [`RawTable::serve`].
    UnresolvedConflict,
}

/// The definite reply of a leader.
enum LeaderReply {
    /// The call was executed. The output is still encoded.
    Committed(Committed<Arc<[u8]>>),
    /// Nothing was written.
    Refused(Refused),
}

impl RawTable {
    /// Sends a write to the leader for execution, if it can be sent. Operations share a request
    /// with concurrent calls if they can: see `engine/shared_requests.rs`.
    async fn forward<R>(
        &self,
        remote: Option<&RemoteCall<'_, R>>,
        ack: Ack,
        timeout: Duration,
    ) -> Result<ForwardOutcome<R>, WriteError> {
        let Some(remote) = remote else {
            return Ok(ForwardOutcome::Propose(ProposalReason::Closure));
        };
        if self.guard().is_some() {
            return Ok(ForwardOutcome::Propose(ProposalReason::Guarded));
        }
        let shared_reply = match remote.body {
            CallBody::Operations(ops) if self.is_replicated_by_ops() => {
                self.check_writable()?;
                self.engine().request_shared(self, ops, ack, timeout).await
            }
            _ => None,
        };
        let reply = match shared_reply {
            Some(reply) => self.finish_request(reply, ack, timeout).await?,
            None => {
                let mut buffer = Vec::new();
                let call = remote.body.call(&mut buffer)?;
                // Boxed, because most concurrent calls do not need this large future.
                Box::pin(self.send_to_leader(call, ack, timeout)).await?
            }
        };
        match reply {
            LeaderReply::Committed(Committed { output, acked }) => {
                Ok(ForwardOutcome::Committed(Committed { output: (remote.decode)(output)?, acked }))
            }
            LeaderReply::Refused(Refused::NoProcedure) => {
                Ok(ForwardOutcome::Propose(ProposalReason::LeaderLacksProcedure))
            }
            LeaderReply::Refused(Refused::UnresolvedConflict) => {
                Ok(ForwardOutcome::Propose(ProposalReason::UnresolvedConflict))
            }
            LeaderReply::Refused(refused) => Err(refused.into()),
        }
    }

    /// Sends a call to the leader's sequencer, which may be on this node, and waits for the reply.
    /// When a reply names a write, this node has that write too, so the caller can read it.
    async fn send_to_leader(
        &self,
        call: data::Call<'_>,
        ack: Ack,
        timeout: Duration,
    ) -> Result<LeaderReply, WriteError> {
        self.check_writable()?;
        if call.argument.len() > self.memory().max_request_bytes() {
            return Err(WriteError::MemoryFull);
        }
        let encoded = data::Call { pressure: self.pressure(), ..call }.encode();
        let reply = match self.raft_backend() {
            Some(raft) => (Box::pin(raft.request(self, Some(encoded), timeout)).await?, None),
            None => self.engine().request(self, encoded, ack, timeout).await,
        };
        self.finish_request(reply, ack, timeout).await
    }

    /// Turns the reply to a request into a result, and waits for the acknowledgements that the
    /// reply lacks. `leader` is the name of the node that may have executed an uncertain request.
    async fn finish_request(
        &self,
        (reply, leader): (Reply, Option<String>),
        ack: Ack,
        timeout: Duration,
    ) -> Result<LeaderReply, WriteError> {
        // A dropped table has no leader, so a retry would not help.
        if self.is_dropped() {
            return Err(WriteError::TableDropped);
        }
        match reply {
            Reply::Executed(ExecutedReply { is_payload_lost: true, .. }) => Err(WriteError::Lost),
            Reply::Executed(mut executed) => {
                let output = executed.payload.take().unwrap_or_default();
                let acked = self.acknowledged_after_reply(executed, ack, timeout).await;
                Ok(LeaderReply::Committed(Committed { output, acked }))
            }
            Reply::Refused(refused) => Ok(LeaderReply::Refused(refused)),
            Reply::Retry => Err(WriteError::NoLeader),
            Reply::Uncertain => {
                let asked = leader.unwrap_or_else(|| "the previous leader".to_owned());
                Err(WriteError::Uncertain { asked })
            }
        }
    }

    /// Returns the acknowledgements of a write that the leader has made. The leader collects them
    /// before it replies, so this node rarely has to wait for more.
    async fn acknowledged_after_reply(
        &self,
        ExecutedReply { dot, by, missing, .. }: ExecutedReply,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Acked, AckTimeout> {
        let Some(dot) = dot else { return Ok(Acked::default()) };
        let receipt = Receipt { origin: dot.origin, seq: dot.seq };
        if !missing.is_empty() {
            let by = by.to_vec();
            return Err(AckTimeout {
                wanted: ack,
                by,
                missing,
                ended: false,
                receipt: Some(receipt),
            });
        }
        let remaining = match ack {
            // The leader has waited for all acknowledgements, but not for the write to be stable.
            Ack::Stable => timeout,
            // The leader has too few peers, and has already waited for four fifths of the timeout.
            Ack::Count(needed) if 1 + by.len() < needed => timeout / 5,
            _ => return Ok(Acked { by, receipt: Some(receipt) }),
        };
        Box::pin(self.acknowledged(receipt, ack, remaining)).await
    }
}

// Step 3: run the write on this node, and have the leader validate and commit it.

impl RawTable {
    /// Proposes a write until the leader commits it. Fails with [`Refused::Contended`] if other
    /// writers change its keys at every attempt until the timeout.
    async fn propose<F, R, E>(
        &self,
        mut request: WriteRequest<'_, F, R>,
        reason: ProposalReason,
        ack: Ack,
        timeout: Duration,
    ) -> Result<Committed<R>, E>
    where
        F: FnMut(&mut Transaction<'_>) -> Result<R, E>,
        E: From<WriteError>,
    {
        let started = Instant::now();
        loop {
            // In a strict table, the draft must see all committed writes and the leader's time.
            self.barrier(timeout).await?;
            let (rw_set, result) = match request.remote {
                Some(RemoteCall { body: CallBody::Procedure(call), decode }) => {
                    let (rw_set, output) = self.run_procedure_uncommitted(call, reason).await?;
                    (rw_set, output.and_then(|output| decode(output.into())).map_err(E::from))
                }
                _ => self.run_uncommitted(&mut request.run)?,
            };
            // A failed run is proposed too, without writes. Its error may come from a stale read,
            // and counts only once the leader has validated the reads.
            let mut buffer = Vec::new();
            let proposal = data::Call::of_proposal(rw_set, &mut buffer);
            match self.send_to_leader(proposal, ack, timeout).await? {
                LeaderReply::Committed(Committed { acked, .. }) => {
                    return Ok(Committed { output: result?, acked });
                }
                LeaderReply::Refused(Refused::Changed) => {}
                LeaderReply::Refused(refused) => return Err(WriteError::from(refused).into()),
            }
            timer::sleep(PROPOSAL_RETRY_DELAY).await;
            if started.elapsed() >= timeout.min(MAX_PROPOSAL_TIME) {
                return Err(WriteError::from(Refused::Contended).into());
            }
        }
    }

    /// Runs a transaction on this node's copy, without the lock and without a commit. Returns the
    /// draft, which is the set of its reads and writes, and the result of `run`.
    fn run_uncommitted<R, E>(
        &self,
        run: impl FnOnce(&mut Transaction<'_>) -> Result<R, E>,
    ) -> Result<(ReadWriteSet, Result<R, E>), WriteError> {
        let start = self.with_writer(|writer| writer.start()).proposing();
        let mut transaction = Transaction::optimistic(&self.state.records, start);
        self.apply_guard(&mut transaction);
        let result = transaction.attempt(run);
        transaction.check_decided().or(Err(WriteError::Unresolved))?;
        let rw_set = transaction.finish();
        self.with_writer(|writer| writer.reserve(&rw_set));
        Ok((rw_set, result))
    }

    /// Does the same as [`RawTable::run_uncommitted`] for a procedure of the application. The procedure may
    /// block, so it runs on a thread of its own.
    async fn run_procedure_uncommitted(
        &self,
        call: Call<'_>,
        reason: ProposalReason,
    ) -> Result<(ReadWriteSet, Result<Vec<u8>, WriteError>), WriteError> {
        let procedures = Arc::clone(self.engine().procedures());
        if procedures.find(call.procedure).is_none() {
            return Err(match reason {
                ProposalReason::UnresolvedConflict => Refused::UnresolvedConflict.into(),
                _ => Refused::NoProcedure.into(),
            });
        }
        // The thread needs its own copy of the call, and must not keep the node running.
        let encoded = call.with_condition()?.encode();
        let table = self.with_node(self.node().non_owning(self.guard().cloned()));
        let run_on_thread = move || {
            let call = data::Call::decode(&encoded).expect("this node has encoded the call");
            let run = |transaction: &mut Transaction<'_>, _: &[u8]| {
                procedures.run(&table, &call, None, transaction)
            };
            table.run_uncommitted(|transaction| Ok(call.run(transaction, &run)?))
        };
        self.engine()
            .runtime()
            .spawn_blocking(run_on_thread)
            .await
            .unwrap_or(Err(WriteError::Stopped))
    }
}

// The leader's side of steps 2 and 3. The sequencer calls it for one request at a time.

/// A request whose turn has come in the leader's sequencer.
pub(crate) struct Execution<'a> {
    pub(crate) call: &'a data::Call<'a>,
    /// The procedure that the call names.
    pub(crate) run: &'a Procedure<'a>,
    /// Returns false once the request must have no effect, because nobody waits for it any more.
    pub(crate) is_wanted: &'a dyn Fn() -> bool,
}

impl RawTable {
    /// Executes a forwarded write or a proposal, if this node still holds the leader's lease and
    /// has not executed the request before.
    pub(crate) fn serve(&self, request: &Request, execution: &Execution<'_>) -> ServeResult {
        let Execution { call, run, is_wanted } = *execution;
        // Checked under the lock, so that a cancelled request cannot take effect after a later
        // write of its caller.
        let cancelled = || (!is_wanted()).then_some(ServeResult::Stale);
        if !call.is_long {
            let serve = |writer: &mut Writer<'_, '_>| writer.serve(request, call, run);
            return self.with_writer(|writer| cancelled().unwrap_or_else(|| serve(writer)));
        }
        self.transactions().run_and_commit(
            Locking::AvoidForLongRun,
            |writer| cancelled().or_else(|| writer.early_result(request, call)),
            |transaction| {
                call.run(transaction, run)
                    .inspect(|_| _ = transaction.build_pages(request.id.origin))
            },
            |writer, rw_set, output| match output {
                Ok(output) => {
                    let served = cancelled()
                        .or_else(|| writer.commit_request(request, call, rw_set, output));
                    // `is_wanted` also records progress, so a long commit counts as no hang.
                    is_wanted();
                    served
                }
                // As for a short call, the requester runs the call itself, and proposes it.
                Err(UnresolvedConflict) => {
                    Some(ServeResult::Reply(Reply::Refused(Refused::UnresolvedConflict)))
                }
            },
        )
    }

    /// Cancels a long request that hangs, so that it writes nothing. Returns false if the request
    /// has made progress, or may be committing.
    pub(crate) fn cancel_if_idle(&self, job: &JobProgress) -> bool {
        self.state.locked.try_lock_for(Duration::ZERO).is_some_and(|_locked| job.cancel_if_idle())
    }
}

// The commit, under the table's lock. Local writes and the leader share it.

/// Exclusive access to a table, through which `tombolo-data` validates and commits transactions.
pub(crate) type Writer<'w, 'r> = tombolo_data::Writer<'w, 'r, ConcurrentStore>;

/// The reading of the clock that all writes under one hold of the lock share.
#[derive(Clone, Copy)]
struct WriteTime {
    /// The time of the table.
    now: Millis,
    /// True if the process has stood still, and does not know yet whether it still leads.
    has_stalled: bool,
}

/// Whether a transaction runs under the table's lock. Holding the lock is fastest, but blocks all
/// other writers, and the links that bring the writes of peers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Locking {
    /// Hold the lock, and edit the keys in place if the table allows that. Readers of those keys
    /// wait meanwhile, so this is not for the code of an application.
    EditInPlace,
    /// The transaction is short, and runs under the lock.
    UnderLock,
    /// The transaction is short, but may call the application's resolver, which may be slow.
    AvoidForResolver,
    /// The transaction may take long, like a Lua script.
    AvoidForLongRun,
}

/// A transaction has read concurrent values of a key that the table's resolver has not merged. The
/// transaction must not commit, whatever its result.
struct UnresolvedConflict;

impl TransactionBatch<'_> {
    /// Runs a transaction until it commits or fails.
    ///
    /// Before each run, `admit` may return a result that ends the attempt. After the run, `commit`
    /// returns the result, or `None` if the reads are stale and `run` must be called again. Both
    /// are called under the lock. The batch keeps the lock only with [`Locking::UnderLock`].
    #[inline]
    fn run_and_commit<R, T>(
        &mut self,
        locking: Locking,
        admit: impl Fn(&Writer<'_, '_>) -> Option<T>,
        mut run: impl FnMut(&mut Transaction<'_>) -> R,
        commit: impl Fn(&mut Writer<'_, '_>, ReadWriteSet, Result<R, UnresolvedConflict>) -> Option<T>,
    ) -> T {
        let mut checked_run = |transaction: &mut Transaction<'_>| {
            let output = run(transaction);
            transaction.check_decided().map(|()| output).or(Err(UnresolvedConflict))
        };
        if locking == Locking::UnderLock {
            return self.with_writer(|writer| run_locked(writer, admit, checked_run, commit));
        }
        self.unlock();
        self.table().run_optimistically(locking, admit, &mut checked_run, commit)
    }
}

/// Runs a transaction under the lock, and commits it. Its reads cannot be stale.
#[inline]
fn run_locked<R, T>(
    writer: &mut Writer<'_, '_>,
    admit: impl Fn(&Writer<'_, '_>) -> Option<T>,
    mut run: impl FnMut(&mut Transaction<'_>) -> R,
    commit: impl Fn(&mut Writer<'_, '_>, ReadWriteSet, R) -> Option<T>,
) -> T {
    if let Some(early_result) = admit(writer) {
        return early_result;
    }
    let mut transaction = writer.begin();
    let result = run(&mut transaction);
    commit(writer, transaction.finish(), result).expect("the lock was held")
}

impl RawTable {
    /// Does [`TransactionBatch::run_and_commit`] for a transaction that avoids the lock. Calls
    /// `run` without the lock up to [`OPTIMISTIC_RUNS`] times, and then once under the lock.
    #[inline(never)]
    fn run_optimistically<R, T>(
        &self,
        locking: Locking,
        admit: impl Fn(&Writer<'_, '_>) -> Option<T>,
        run: &mut dyn FnMut(&mut Transaction<'_>) -> R,
        commit: impl Fn(&mut Writer<'_, '_>, ReadWriteSet, R) -> Option<T>,
    ) -> T {
        for _ in 0..OPTIMISTIC_RUNS {
            let admitted =
                self.with_writer(|writer| admit(writer).map_or_else(|| Ok(writer.start()), Err));
            let start = match admitted {
                Ok(start) => start.with_function_calls(locking == Locking::AvoidForResolver),
                Err(early_result) => return early_result,
            };
            let mut transaction = Transaction::optimistic(&self.state.records, start);
            let result = run(&mut transaction);
            let writes = transaction.written();
            let rw_set = transaction.finish();
            let bytes = rw_set.bytes();
            let validate = || self.with_writer(|writer| commit(writer, rw_set, result));
            if let Some(result) = self.track_long_lock(writes, bytes, validate) {
                return result;
            }
        }
        let locked_run = || self.with_writer(|writer| run_locked(writer, admit, run, commit));
        if locking == Locking::AvoidForLongRun {
            self.state.resources.lists.long_locks.run(self.congestion(), locked_run)
        } else {
            locked_run()
        }
    }

    /// Calls `step` under the table's lock. Background writers, such as eviction and the Raft log,
    /// begin here, because they write only to this node's copy and need no route.
    #[inline]
    pub(crate) fn with_writer<'r, R>(&'r self, step: impl FnOnce(&mut Writer<'_, 'r>) -> R) -> R {
        let mut locked = self.state.locked.lock();
        let result = self.write_to(&mut locked, step);
        let displaced = locked.keyspace().take_displaced();
        drop(locked);
        if !displaced.is_empty() {
            self.state.resources.evictable_tables.evict_displaced(displaced);
        }
        result
    }

    /// Does the same as [`RawTable::with_writer`] for a caller that holds the lock already.
    #[inline]
    pub(crate) fn write_to<'r, R>(
        &'r self,
        locked: &mut LockedState,
        step: impl FnOnce(&mut Writer<'_, 'r>) -> R,
    ) -> R {
        let time = self.write_time(locked);
        let result = step(&mut self.writer(locked, time));
        self.finish_writes(locked);
        result
    }

    /// Reads the clock for the writes under one hold of the lock.
    #[inline]
    fn write_time(&self, locked: &mut LockedState) -> WriteTime {
        let (now, monotonic_now) = self.read_clock(locked.table_mut());
        WriteTime { now, has_stalled: self.mesh().has_stalled(monotonic_now) }
    }

    /// Returns the writer of the locked table. Every write that this node makes passes through such
    /// a writer. The caller must call [`RawTable::finish_writes`] before it releases the lock.
    #[inline]
    fn writer<'w, 'r: 'w>(
        &'r self,
        locked: &'w mut LockedState,
        WriteTime { now, has_stalled }: WriteTime,
    ) -> Writer<'w, 'r> {
        let (table, keyspace, peers) = locked.split_for_write();
        Writer {
            table,
            keyspace,
            records: &self.state.records,
            neighbours: self,
            outbox: peers,
            now,
            pressure: self.pressure(),
            memory_limit: self.memory().max_request_bytes(),
            has_stalled,
        }
    }

    /// Ends the writes under one hold of the lock, and has their ops flushed to the peers.
    #[inline]
    fn finish_writes(&self, locked: &mut LockedState) {
        let (table, keyspace, peers) = locked.split_for_write();
        let Some(seq) = peers.take_last_seq() else { return };
        self.memory().count_evictions(keyspace.take_evicted());
        // Without a peer to wait for, no acknowledgement will come, so the write counts as
        // acknowledged. After the end of the node the peers are missing only because the links were
        // closed.
        let is_awaited = peers.links().iter().any(|link| table.is_awaited(link.incarnation()));
        self.state.acks.wrote(seq, !is_awaited && !self.mesh().has_ended());
        self.mesh().schedule_flush_of_ops();
    }

    /// Runs a step that locks the table for `writes` writes, of `bytes` bytes in all.
    pub(crate) fn track_long_lock<R>(
        &self,
        writes: usize,
        bytes: usize,
        step: impl FnOnce() -> R,
    ) -> R {
        let is_long = writes + bytes / BYTES_PER_WRITE > LONG_LOCK_WRITES;
        if is_long {
            self.state.resources.lists.long_locks.run(self.congestion(), step)
        } else {
            step()
        }
    }

    /// Returns the shortage of memory that this node's writes to the table meet.
    #[inline]
    pub(crate) fn pressure(&self) -> MemoryPressure {
        let is_exempt = self.state.access.writes_when_full();
        if is_exempt { MemoryPressure::None } else { self.memory().pressure() }
    }
}

// MERGED: Consecutive transactions of one caller that share the table's lock and a reading of the
// clock.
//
// A short transaction costs less than the work around it: taking the lock, reading the clock,
// loading the table's rules, waking watchers, and scheduling a flush of the links. A Redis client
// that sends `INCR a`, `GET b` and `INCR c` in one packet should pay for that work once.
//
// A [`TransactionBatch`] takes the lock at its first write, here `INCR a`, and keeps it until
// [`TransactionBatch::unlock`] or its drop. A batch that only reads never takes the lock. The ops
// of all writes under one hold of the lock leave for the peers together.
//
// A batch is not a transaction. Each of its transactions commits or fails alone, and readers on
// other threads may see the first before the second has run. [`TransactionBatch::write`] is in
// `write.rs`, and [`TransactionBatch::read`] in `read.rs`. A single local write, and a single
// [`RawTable::read_transaction`], is a batch of one.
//
// Invariant: no transaction sees a write that was made at a later time than its own. While the
// batch holds the lock, nobody else writes. Without the lock, it reads the clock again whenever
// the table has changed.

/// Transactions on one table that share its lock; from [`RawTable::transactions`].
///
/// While the batch [is locked](TransactionBatch::is_locked), it holds up every other writer of the
/// table. The caller must bound that time, and must [unlock](TransactionBatch::unlock) the batch
/// before it waits, or uses any table in another way.
pub struct TransactionBatch<'t> {
    table: &'t RawTable,
    rules: TableRules,
    /// The table's lock, with the time at which it was taken.
    lock: Option<(NotifyingGuard<'t, LockedState>, WriteTime)>,
    /// The time of the reads without the lock.
    read_time: Millis,
    /// The version of the records just before `read_time` was read from the clock.
    read_version: Option<RecordsVersion>,
    /// The seed of the latest read's random numbers, or 0 before the first read.
    seed: u64,
}

impl fmt::Debug for TransactionBatch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionBatch")
            .field("is_locked", &self.is_locked())
            .finish_non_exhaustive()
    }
}

/// Counts of the store's changes. Reads between two equal versions have seen one state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordsVersion {
    /// The number of commits of several records. `None` during such a commit.
    pub(crate) batches: Option<u64>,
    /// The number of changes of a record. `None` during such a change.
    pub(crate) changes: Option<u64>,
}

impl RecordsVersion {
    #[inline]
    pub(crate) fn of(table: &RawTable) -> RecordsVersion {
        RecordsVersion {
            batches: table.records().batch_count(),
            changes: table.records().change_count(),
        }
    }
}

impl RawTable {
    /// Begins a batch of transactions. That takes no lock yet.
    #[inline]
    pub fn transactions(&self) -> TransactionBatch<'_> {
        TransactionBatch {
            table: self,
            rules: self.rules(),
            lock: None,
            read_time: Millis(0),
            read_version: None,
            seed: 0,
        }
    }
}

impl<'t> TransactionBatch<'t> {
    /// Returns true if the batch holds the table's lock.
    #[inline]
    pub fn is_locked(&self) -> bool {
        self.lock.is_some()
    }

    /// Releases the table's lock, if the batch holds it. The next write takes the lock again.
    #[inline]
    pub fn unlock(&mut self) {
        if self.is_locked() {
            self.release_lock();
        }
    }

    #[inline(never)]
    fn release_lock(&mut self) {
        if let Some((mut locked, _)) = self.lock.take() {
            self.table.finish_writes(&mut locked);
        }
    }

    #[inline(never)]
    fn take_lock(&mut self) {
        let mut locked = self.table.state.locked.lock();
        let time = self.table.write_time(&mut locked);
        self.rules = locked.keyspace().rules();
        self.read_version = None;
        self.lock = Some((locked, time));
    }

    #[inline]
    pub(crate) fn table(&self) -> &'t RawTable {
        self.table
    }

    /// Returns the table's rules, as of the beginning of the batch or its latest lock.
    #[inline]
    pub(crate) fn rules(&self) -> TableRules {
        self.rules
    }

    /// Does the same as [`RawTable::with_writer`], but usually keeps the lock.
    #[inline]
    fn with_writer<R>(&mut self, step: impl FnOnce(&mut Writer<'_, 't>) -> R) -> R {
        if !self.is_locked() {
            self.take_lock();
        }
        let (locked, time) = self.lock.as_mut().expect("the lock was just taken");
        let result = step(&mut self.table.writer(locked, *time));
        // The next write may need the memory of these keys, and their tables have other locks.
        let displaced = locked.keyspace().take_displaced();
        if !displaced.is_empty() {
            self.release_lock();
            self.table.state.resources.evictable_tables.evict_displaced(displaced);
        }
        result
    }

    /// Returns the conditions of the next read, which finds the records at `version`.
    #[inline]
    pub(crate) fn next_read_context(&mut self, version: RecordsVersion) -> TransactionContext {
        // Such a read may call the application's resolver, which must not run under the lock.
        if self.rules.has_function {
            self.unlock();
        }
        // Under the lock the clock is needed only for the first seed.
        if self.seed == 0 || !self.is_locked() && self.read_version != Some(version) {
            self.read_clock(version);
        }
        self.seed = self.seed.wrapping_add(1);
        let now = self.lock.as_ref().map_or(self.read_time, |(_, time)| time.now);
        TransactionContext::read_only(self.rules, now, self.seed)
    }

    #[inline(never)]
    fn read_clock(&mut self, version: RecordsVersion) {
        let (now, nanos) = now_and_nanos();
        // Picking a random member needs no better seed, and most reads need none.
        self.seed = self.seed.max(nanos);
        if let Some(log_time) = self.table.state.clock.log_time() {
            // The log changes the time and its offset also without a write, so neither is kept.
            self.read_time = log_time;
            self.rules = self.table.rules();
        } else {
            self.read_time = now;
            let is_settled = version.batches.is_some() && version.changes.is_some();
            self.read_version = is_settled.then_some(version);
        }
    }
}

impl Drop for TransactionBatch<'_> {
    #[inline]
    fn drop(&mut self) {
        self.unlock();
    }
}

// MERGED: Batches: several writes of one table that readers see together or not at all.

/// Writes of one [`RawTable`] that are made together, in their order; from [`RawTable::batch`].
/// Nothing is written before [`RawBatch::write`].
///
/// A reader on any node that has seen one write of the batch sees all others from then on, or newer
/// writes of their keys. No reader sees only a part. Reads take no lock for that. There are three
/// exceptions:
///
/// - A walk (an iteration, a scan, a range) is not a snapshot. It shows each key as it finds it.
/// - A node that is [catching up](RawTable::is_catching_up) gets the batches that it missed in
///   pieces: when it is filled for the first time, or after a long absence.
/// - A batch stays a part if all nodes that have its rest end while another is catching up.
///
/// A batch has no limit but memory. It holds the table's lock on every node for as long as its
/// writes take.
#[must_use = "nothing is written until `write` is called"]
#[derive(Clone)]
pub struct RawBatch {
    table: RawTable,
    writes: Vec<BatchedWrite>,
}

debug_as!(RawBatch, batch, table: batch.table.name(), len: batch.writes.len());

#[derive(Clone)]
enum BatchedWrite {
    Put { key: Vec<u8>, value: Vec<u8>, expires: Option<SystemTime> },
    Delete { key: Vec<u8> },
    DeleteObject { key: Vec<u8>, object: Vec<u8> },
}

impl BatchedWrite {
    fn key(&self) -> &[u8] {
        match self {
            BatchedWrite::Put { key, .. }
            | BatchedWrite::Delete { key }
            | BatchedWrite::DeleteObject { key, .. } => key,
        }
    }

    fn size(&self) -> usize {
        let value = match self {
            BatchedWrite::Put { value, .. } => value.len(),
            BatchedWrite::DeleteObject { object, .. } => object.len(),
            BatchedWrite::Delete { .. } => 0,
        };
        self.key().len() + value
    }
}

impl RawTable {
    /// Begins a batch of writes of this table.
    pub fn batch(&self) -> RawBatch {
        RawBatch { table: self.clone(), writes: Vec::new() }
    }
}

impl RawBatch {
    /// Adds a put to the batch; see [`RawTable::insert`].
    pub fn insert(mut self, key: &[u8], value: &[u8], expires: Option<SystemTime>) -> RawBatch {
        self.writes.push(BatchedWrite::Put { key: key.to_vec(), value: value.to_vec(), expires });
        self
    }

    /// Adds a delete to the batch; see [`RawTable::remove`]. In a bag it deletes all objects of the
    /// key.
    pub fn remove(mut self, key: &[u8]) -> RawBatch {
        self.writes.push(BatchedWrite::Delete { key: key.to_vec() });
        self
    }

    /// Adds a delete of a bag object to the batch; see [`RawTable::remove_object`]. The object is
    /// looked up when the batch is written.
    pub fn remove_object(mut self, key: &[u8], object: &[u8]) -> RawBatch {
        self.writes.push(BatchedWrite::DeleteObject { key: key.to_vec(), object: object.to_vec() });
        self
    }

    /// Writes the batch, in one step on this node and in one step on every other. Returns the
    /// receipt of its last write: a node that has that write has the whole batch. Returns `None` if
    /// there was nothing to write, because all keys and objects to be deleted were absent.
    ///
    /// # Errors
    ///
    /// [`WriteError`]; no part of the batch is written then. An `ordered` table takes
    /// [`RawTable::write`] instead.
    pub fn write(self) -> Result<Option<Receipt>, WriteError> {
        for write in &self.writes {
            if let BatchedWrite::Put { key, value, .. } = write {
                self.table.check_encoding(key, value)?;
            }
        }
        self.try_write()
    }

    /// Returns the table that the batch writes to.
    #[inline]
    pub fn table(&self) -> &RawTable {
        &self.table
    }

    /// Writes the batch as [`RawBatch::write`] does, but keeps it, so that the caller can try again
    /// after a pause of the table.
    #[inline]
    pub fn try_write(&self) -> Result<Option<Receipt>, WriteError> {
        let RawBatch { table, writes } = self;
        if writes.is_empty() {
            return Ok(None);
        }
        table.route(Order::Table).require_local()?;
        Ok(table.try_submit(Order::Table, |transaction| self.apply_to(transaction))?.0)
    }

    /// Returns the writes of the batch as operations, for a table that is no bag.
    pub fn operations(&self) -> Result<Vec<AtomicOp>, WriteError> {
        let operation = |write: &BatchedWrite| match write {
            BatchedWrite::Put { key, value, expires } => {
                let put = Edit::Put { value: value[..].into(), expiry: (*expires).into() };
                Ok(AtomicOp::new(&key[..], put))
            }
            BatchedWrite::Delete { key } => Ok(AtomicOp::new(&key[..], Edit::Delete)),
            BatchedWrite::DeleteObject { .. } => Err(WriteError::Kind(self.table.kind())),
        };
        self.writes.iter().map(operation).collect()
    }

    /// Makes the writes of the batch in a transaction.
    fn apply_to(&self, transaction: &mut Transaction<'_>) -> Result<(), WriteError> {
        let table = &self.table;
        for write in &self.writes {
            table.check(write.size())?;
            match write {
                BatchedWrite::Put { key, value, expires } => {
                    table.must_not_be_bag()?;
                    transaction.put(key, value, *expires)?;
                }
                BatchedWrite::Delete { key } if table.kind() == Kind::Bag => {
                    for composite in &table.composites(key) {
                        transaction.delete_stored(composite)?;
                    }
                }
                BatchedWrite::Delete { key } => drop(transaction.delete_stored(key)?),
                BatchedWrite::DeleteObject { key, object } => {
                    table.must_be_bag()?;
                    let (composite, value) = table.record_of_object(key, object);
                    // With a second key the bag may hold another version, which must stay.
                    if transaction
                        .string(&composite, |stored| stored.map(|it| it.bytes()) == Some(value))?
                    {
                        transaction.delete_stored(&composite)?;
                    }
                }
            }
        }
        Ok(())
    }
}
