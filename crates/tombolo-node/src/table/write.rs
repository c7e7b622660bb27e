//! The write path: how every write to a table finds the node that may execute it, and commits.
//!
//! # The problem
//!
//! Some writes may run on any node, such as `SET` in an `eventual` table. Others need one order
//! for the entire cluster: if nodes A and B both ran `LPOP jobs` on their own copies, they would
//! hand out the same job. Such writes must run on the table's *leader*, one after the other.
//!
//! But the leader cannot execute every write. A Rust closure, for example, cannot be sent over the
//! network. To hide these cases, callers describe their write as a [`WriteRequest`] and pass it to
//! one entry point, [`RawTable::submit`].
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
//! enum that says why the next step is needed. An error never means "try the next step".
//!
//! ```text
//! submit
//!   1. run_locally ─────────────────────────────► run_and_commit ─► with_writer ─► store, peers
//!        │ ForwardReason                                ▲
//!   2. forward ──► send_to_leader ┄┄► sequencer ─► serve (on the leader)
//!        │ ProposalReason   ▲
//!   3. propose ─────────────┘  repeated while the leader finds that the reads have changed
//! ```
//!
//! A proposal is ordinary [optimistic concurrency control]. In a `strict` table, step 1 never
//! succeeds, and the leader commits through the Raft log (`strict/leader.rs`) instead of `serve`.
//! The protocols are rule "Local writes" and rule "Requests to the leader".
//!
//! The *sequencer* (`sequencer.rs`) is the leader's queue: it executes the requests of a table one
//! at a time, in the order of their arrival.
//!
//! The file follows a write's path: the public methods, which only build a request; `submit`; the
//! three steps; the leader's side; and the lock under which every commit happens. The two kinds of
//! batch, [`TransactionBatch`] and [`RawBatch`], come last. A `TransactionBatch` holds the table's
//! lock for local writes, so step 1 and the commit are its methods, and appear before the type.
//!
//! # Terms
//!
//! - A *procedure* is a function that is registered under a name, so that a request can name it.
//! - A *conflict function* is the application's own code that merges concurrent values of a key.
//! - A *bag* is a table in which each key has several values, called *objects*: see `read.rs`.
//! - A *receipt* is the public form of a dot. It identifies a write in order to wait for its
//!   acknowledgements.
//! - A *guarded* handle belongs to a callback that cleans up after a peer that went down. It cannot
//!   change the records that the peer has written since: see `apply_guard`.
//!
//! # Invariants
//!
//! - Only `WriteAccess::route` (`access.rs`) decides whether a write may run locally. It reads
//!   atomics that may be stale, so the commit checks the leader lease again under the table's lock.
//! - A step hands a write to the next step only if it has written nothing, so a write takes effect
//!   at most once. If the leader's reply is lost, the caller gets [`WriteError::Uncertain`], and no
//!   further step is tried.
//! - A local write on the leader never overtakes a request that waits in the leader's sequencer.
//! - The table's lock is never held across an `await`. A commit queues its ops on all links before
//!   it releases the lock, so peers receive the writes of this node in commit order.
//!
//! # Exceptions
//!
//! A synchronous caller cannot wait for a leader, so it takes step 1 only: [`RawTable::try_submit`]
//! returns the `ForwardReason` as an error. The Redis port takes step 1 for several commands under
//! one acquisition of the lock, through a [`TransactionBatch`], and falls back to
//! [`RawTable::call`] when a command must be forwarded.
//!
//! A plain put or delete reads nothing. If it needs no leader, it takes step 1 without building a
//! transaction, which saves a copy of the value: see `put_strings`.
//!
//! [optimistic concurrency control]: https://en.wikipedia.org/wiki/Optimistic_concurrency_control

use super::access::Route;
use super::long_transaction::JobProgress;
use super::state::{LockedState, NotifyingGuard};
use super::watch::KeyWatch;
use super::{OPTIMISTIC_RUNS, RawTable};
use crate::acknowledgement::{Ack, AckTimeout, Acked, Receipt};
use crate::callback::events::CleanupGuard;
use crate::clock::{millis_at, moment, now, now_and_nanos};
use crate::debug_as;
use crate::error::WriteError;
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
use tombolo_io::timer;
use tombolo_store::ConcurrentStore;
use tombolo_wire::MAX_RECORD;

/// Number of keys of a bulk write that are loaded into the CPU cache at once.
const PREFETCHED_KEYS: usize = 64;

/// Number of writes above which a commit is expected to lock its table for milliseconds.
const LONG_LOCK_WRITES: usize = 4_096;

/// Number of bytes that take about as long to write as one small record. A commit's size is divided
/// by this number, and added to its count of writes, before that count is compared with
/// [`LONG_LOCK_WRITES`].
const BYTES_PER_WRITE: usize = 4_096;

// The public methods. Most of them only check their arguments and describe the write, and leave the
// choice of the node to `submit`.

/// The arguments of [`RawTable::call`]. A *procedure* is a function that the application has
/// registered under a name, so that other nodes can ask the leader to run it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Call<'a> {
    /// The name under which the procedure was [registered](crate::Node::set_procedure).
    pub procedure: &'a str,
    /// The bytes that are passed to the procedure.
    pub argument: &'a [u8],
    /// Set this if the procedure may block or take long, like a Lua script.
    ///
    /// A short procedure runs on a thread that also serves the links, and blocks the table's other
    /// writers. A long procedure gets its own thread, and its memory counts towards the [memory
    /// budget of clients](crate::Account).
    ///
    /// If a long procedure does not use its transaction for five times the node timeout, the leader
    /// cancels the call with [`Refused::Overdue`]. Unless the table is strict, the leader also
    /// steps down until the procedure returns.
    pub long: bool,
    /// Watched keys of this table, as with `WATCH` in Redis. If any of them has changed since its
    /// watch began, the call fails with [`Refused::Changed`].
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
    /// Writes a value, like `SET`. Without `expires`, the table's default TTL applies, if it has
    /// one.
    ///
    /// Readers on this node see the value at once, and the peers get it in the background. To wait
    /// for the peers, pass the receipt to [`RawTable::acknowledged`].
    ///
    /// # Errors
    ///
    /// After any [`WriteError`], nothing has changed. A table whose writes need a leader returns
    /// [`WriteError::Ordered`]; use [`RawTable::write`] there.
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

    /// Deletes a key. In a bag, where a key has several values, it deletes all of them. Returns
    /// `None`, and sends nothing to the peers, if the key did not exist. The errors are those of
    /// [`RawTable::insert`].
    pub fn remove(&self, key: &[u8]) -> Result<Option<Receipt>, WriteError> {
        self.check(key.len())?;
        if self.kind() == Kind::Bag {
            return self.remove_objects(key);
        }
        self.put_strings(once((key, None)), None)
    }

    /// Executes `ops` as one transaction, and returns one result for each operation.
    ///
    /// The table's consistency mode decides where the transaction runs: on this node in an
    /// `eventual` table, and otherwise on the leader, as with [`RawTable::write_atomic`]. The call
    /// returns once this node, and the nodes that `ack` requires, have the writes.
    ///
    /// # Errors
    ///
    /// [`WriteError`]; each variant says whether the operations were executed. If one operation
    /// fails, none takes effect.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, all of the writes take effect or none. The result is lost,
    /// including any value that the call has removed from the table, such as a popped element.
    pub async fn write(
        &self,
        ops: &[AtomicOp],
        ack: Ack,
        timeout: Duration,
    ) -> Result<(Acked, Vec<AtomicResult>), WriteError> {
        ops.iter().try_for_each(|op| self.check_operation(op))?;
        self.operate(ops, Order::Table, ack, timeout).await?.acknowledged()
    }

    /// Executes an atomic operation, such as an increment, on the leader. Waits until this node,
    /// and the nodes that `ack` requires, have the write. `timeout` limits the waits for a leader
    /// and for acknowledgements. On the leader the call costs as much as a plain write; on other
    /// nodes it adds a round trip to the leader.
    ///
    /// No other request to the leader comes between the operation's read and its write. The
    /// operation is executed at most once, however often the leader changes (rule "At most once").
    /// So if the leader is cut off before it replies, the operation is not sent to another leader.
    ///
    /// There are two limits. During a network partition, each side has its own leader, and the
    /// writes of the two sides are later merged like any concurrent writes. And in an `eventual`
    /// table, plain writes bypass the leader, so they are not ordered with this operation.
    ///
    /// # Errors
    ///
    /// [`WriteError`]; each variant says whether the operation was executed.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, all of the writes take effect or none. The result is lost,
    /// including any value that the call has removed from the table, such as a popped element.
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

    /// Calls a procedure on the leader, and returns its output once this node, and the nodes that
    /// `ack` requires, have its writes. `timeout` limits the waits for a leader and for
    /// acknowledgements.
    ///
    /// The leader executes the requests of a table one after the other, each as a transaction. A
    /// call is executed at most once, as [`RawTable::write_atomic`] explains.
    ///
    /// If the leader lacks the procedure but this node has it, the procedure runs on a thread of
    /// this node, under the rules of [`RawTable::transaction`]. It may then run several times. A
    /// handle from [`NodeDownEvent::guarded`](crate::NodeDownEvent::guarded) always runs procedures
    /// in this way, so it can call only those that are registered on this node.
    ///
    /// # Errors
    ///
    /// [`WriteError`]; each variant says whether the call was executed.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, all of the writes take effect or none. The result is lost,
    /// including any value that the call has removed from the table, such as a popped element.
    pub async fn call(
        &self,
        call: Call<'_>,
        ack: Ack,
        timeout: Duration,
    ) -> Result<(Acked, Arc<[u8]>), WriteError> {
        self.must_not_be_typed()?;
        call.unless_changed.iter().try_for_each(|watch| watch.check_decided())?;
        let procedures = self.engine().procedures();
        // Run the call on this thread only in the simple case. A long procedure, or the
        // application's function for merging conflicts, would block the thread. And only the
        // leader's request queue (the sequencer) checks that the watched keys are unchanged.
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

    /// Runs a closure as a transaction that the leader orders among all its other requests. Returns
    /// the result of `run` once this node, and the nodes that `ack` requires, have its writes.
    /// `timeout` limits the waits for a leader and for acknowledgements, and the time for retries.
    ///
    /// The transaction is optimistic. `run` reads this node's replica, without a lock. The leader
    /// then commits the writes atomically, provided that every key that `run` has read is unchanged
    /// on the leader. Otherwise `run` is called again, so it must have no side effects. Each
    /// attempt costs a round trip to the leader.
    ///
    /// The attempt whose result or error is returned has seen a consistent state. Earlier attempts
    /// may not have. `Database::transaction` in the crate `tombolo` has an example.
    ///
    /// # Errors
    ///
    /// The error of `run`, after which nothing is written. Or [`WriteError`]; each variant says
    /// whether the writes were made. [`Refused::Contended`] means that other writers changed the
    /// keys during every attempt.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, all of the writes take effect or none. The result is lost,
    /// including any value that the call has removed from the table, such as a popped element.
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

    /// Runs a closure as a transaction on this node, without waiting for any other node. Returns
    /// the receipt of the last write, if there was one, and the result of `run`.
    ///
    /// No other write comes between the transaction's reads and writes. Readers on every node see
    /// all of its changes or none, with the exceptions that [`RawBatch`] lists. In
    /// a bag, where a key has several values, the transaction sees each key as a Redis set of them.
    ///
    /// `run` blocks every other writer of the table, and must use the table only through the
    /// transaction. If the table merges conflicts with a function of the application, `run` is
    /// first tried without the lock, and is called again if a key that it has read changes
    /// meanwhile.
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

    /// Submits `ops` as one transaction. The output has one result for each operation. Unlike
    /// [`RawTable::write`], this returns the output even if the wait for acknowledgements times
    /// out.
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

    /// Restores a part of a backup to the table, as one transaction. `pieces` has the saved keys of
    /// that part, in the encoding that `tombolo_data::saved::restore` reads.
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

/// The writes of bags: tables in which a key has several values, called *objects*.
impl RawTable {
    /// Adds `object` to the values of `key` in a bag, a table in which a key has any number of
    /// distinct values (*objects*). Equal objects are stored once. Adding an object that already
    /// exists is still a write, so that a concurrent delete on another node does not remove it.
    ///
    /// With the policy `last_version(FIELD,per=FIELD)`, the field after `per=` is the *secondary
    /// key*. Objects that agree in that field are versions of one object, and the bag keeps only
    /// one of them. If one writer had seen the other's object, the later write stays. If the writes
    /// were concurrent, the object with the greater value in the first `FIELD` stays.
    ///
    /// # Errors
    ///
    /// After any [`WriteError`], nothing has changed.
    pub fn insert_object(
        &self,
        key: &[u8],
        object: &[u8],
        expires: Option<SystemTime>,
    ) -> Result<Receipt, WriteError> {
        self.must_be_bag()?;
        self.check_encoding(key, object)?;
        let (composite, value) = self.record_of_object(key, object);
        self.put_record(&composite, value, expires)
    }

    /// Adds several values (*objects*) to the keys of a bag, in their order, and takes the lock
    /// only once. If one pair of key and object cannot be added, none is. Unlike
    /// [`RawTable::insert_object`], this does not check their encoding.
    pub fn add_many<'o>(
        &self,
        objects: impl Iterator<Item = (&'o [u8], &'o [u8])>,
        expires: Option<SystemTime>,
    ) -> Result<Option<Receipt>, WriteError> {
        self.must_be_bag()?;
        let stored: Vec<_> =
            objects.map(|(key, object)| self.record_of_object(key, object)).collect();
        let records: Vec<_> = stored.iter().map(|(key, value)| (&key[..], *value)).collect();
        self.put_records(&records, expires)
    }

    /// Deletes one object of a bag. Returns `None`, and sends nothing, if the object is not there.
    ///
    /// # Errors
    ///
    /// After any [`WriteError`], nothing has changed.
    pub fn remove_object(&self, key: &[u8], object: &[u8]) -> Result<Option<Receipt>, WriteError> {
        self.batch().remove_object(key, object).write()
    }

    /// Deletes all objects of a key that this node currently sees. Returns the receipt of the last
    /// delete.
    pub(crate) fn remove_objects(&self, key: &[u8]) -> Result<Option<Receipt>, WriteError> {
        let composites = self.composites(key);
        if composites.is_empty() {
            return Ok(None);
        }
        self.put_strings(composites.iter().map(|composite| (&composite[..], None)), None)
    }
}

impl TransactionBatch<'_> {
    /// Runs a transaction like [`RawTable::try_transaction`], but keeps the table's lock for the
    /// next transactions of the batch. If the write must go to the leader, this returns
    /// [`LocalOutcome::Forward`] instead of an error.
    ///
    /// The transaction edits its keys in place if it can, and readers of those keys wait meanwhile.
    /// So `run` must be short, and must read the table only through the transaction.
    ///
    /// # Errors
    ///
    /// [`WriteError`], or the error of `run`. After an error, this transaction has changed nothing,
    /// but the earlier transactions of the batch stay committed.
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

/// The description of a write, for [`RawTable::submit`]. It has up to two forms: a closure that
/// this node can run, and a message that the leader can execute.
///
/// Invariant: `run` and `remote` make the same writes and have the same output, so the caller
/// cannot tell which of them was used.
pub struct WriteRequest<'a, F, R> {
    /// [`Order::Leader`] if the write needs the leader even in an `eventual` table.
    order: Order,
    /// Makes the write in a transaction on this node: either to commit it here, or to propose its
    /// reads and writes to the leader. It may be called repeatedly.
    run: F,
    /// False if `run` must not run under the table's lock. `submit` then does not try to commit the
    /// write directly on this node, but sends the write, or the reads and writes that `run` has
    /// made without the lock, to the leader.
    may_run_locally: bool,
    /// The same write as a message that can be forwarded to the leader. `None` for a closure, which
    /// cannot be sent.
    remote: Option<RemoteCall<'a, R>>,
}

impl<F, R> WriteRequest<'static, F, R> {
    /// Describes a write by a closure that is known to be short, and so may run under the table's
    /// lock.
    ///
    /// A closure cannot be sent. If the write needs a leader on another node, the closure is
    /// *proposed*: this node runs it, and the leader validates its reads and commits its writes.
    #[inline]
    pub fn closure(order: Order, run: F) -> Self {
        WriteRequest { order, run, may_run_locally: true, remote: None }
    }

    /// Describes a write by a closure of the application. Such a closure may be slow or use the
    /// table in other ways, so it never runs under the table's lock. Even on the leader it runs
    /// optimistically: its reads are validated at the commit, and it runs again if they have
    /// changed.
    #[inline]
    pub fn optimistic(run: F) -> Self {
        WriteRequest { order: Order::Leader, run, may_run_locally: false, remote: None }
    }
}

/// A write in the form of a message to the leader, with the function that decodes the leader's
/// reply.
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
    /// Builds the call for the leader. If the argument has to be encoded, it is written to
    /// `buffer`.
    fn call(&self, buffer: &'a mut Vec<u8>) -> Result<data::Call<'a>, Refused> {
        match *self {
            CallBody::Operations(ops) => Ok(data::Call::of_operations(ops, buffer)),
            CallBody::Restore(pieces) => Ok(data::Call::of_restore(pieces)),
            CallBody::Procedure(call) => call.with_condition(),
        }
    }
}

/// Decodes the leader's reply to [`CallBody::Operations`] or [`CallBody::Restore`].
fn decode_results(reply: Arc<[u8]>) -> Result<Vec<AtomicResult>, WriteError> {
    Ok(data::Call::results(&reply).ok_or(WriteError::Lost)??)
}

/// A write that has taken effect, with its output and the result of waiting for the peers.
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
    /// Executes a write on the node that may execute it, and waits until this node, and the nodes
    /// that `ack` requires, have the write. `timeout` limits the waits for a leader and for
    /// acknowledgements.
    ///
    /// It tries three steps in order: run the write locally, forward it to the leader, or run it
    /// here without a commit and have the leader validate and commit its writes (a *proposal*). A
    /// timeout of the acknowledgements is not an error here, because the write has taken effect:
    /// see `Committed::acknowledged`.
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
            // A write that can also be sent as a message (`remote`) runs only Tombolo's own
            // operations or a short procedure. It may therefore edit keys in place, which makes
            // their readers wait. A closure must not, because it may call back into the
            // application.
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

    /// Runs a write on this node, for a caller that cannot wait. Where [`RawTable::submit`] would
    /// send the write to the leader, this fails with [`WriteError::NotLeader`] or
    /// [`WriteError::Paused`]. Returns the receipt of the last write, if there was any, and the
    /// output of `run`.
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

    /// Returns where a write would run now: on this thread, or in the leader's queue. `order` says
    /// whether the write needs the leader even in an `eventual` table. The result may be stale at
    /// once.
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

    /// Checks that the table accepts writes: it has finished its initial sync and was not dropped,
    /// and the node has not stopped.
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
    /// Nothing was written. The write must be sent to the leader's queue of requests, even if this
    /// node is the leader.
    Forward(ForwardReason),
}

/// The reason why a write that needs the leader cannot run at once on this node.
#[derive(Debug)]
pub enum ForwardReason {
    /// Another node is the leader, or this node is the leader but earlier requests are still
    /// queued.
    NotLeader,
    /// The table is paused on this node. A forwarded request waits for the end of the pause.
    Paused,
}

impl TransactionBatch<'_> {
    /// Runs a transaction on the calling thread and commits it, unless it must go to the leader.
    ///
    /// Whether the write may run here is checked twice: first without the lock, which is cheap, and
    /// then by the closure `admit` under the lock, which is reliable.
    ///
    /// `locking` is ignored if the table merges conflicts with a function of the application. That
    /// function may be slow, so the transaction then avoids the lock.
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
        // Check the route without the lock first, because a large transaction may hold the lock for
        // seconds.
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
            // A request may have entered the leader's queue while this thread waited for the lock.
            // This write must not overtake that request.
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
                // If the batch already had the lock, the decision that the write may run here
                // (`route`) is still current, and `transact` makes the remaining checks.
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
            // Return the error only if the reads that led to it are still valid. Otherwise `None`
            // runs the transaction again.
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
    /// Writes one record. `key` is the key in the store. In a bag, where a key has several values,
    /// get the stored key and value from [`RawTable::record_of_object`]. Unlike
    /// [`RawTable::insert`], this checks neither the table's kind nor its encoding.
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

    /// Writes several records in their order, like [`RawTable::put_record`], but takes the lock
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

    /// The fast path of plain writes: puts strings (`Some`) or deletes keys (`None`). Nothing is
    /// read, so no transaction is built. Returns the receipt of the last write, if there was one.
    ///
    /// Fails with [`WriteError::Ordered`] if the table's writes need the leader.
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

    /// The slow variant of [`RawTable::put_strings`], for a handle that cleans up after a node that
    /// went down. Such a handle has a *guard*, which keeps it from changing that node's newer
    /// records: see [`RawTable::apply_guard`]. The fast path cannot check a guard, so this uses a
    /// transaction.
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

    /// Keeps `transaction` from changing the records that this handle's *guard* protects, if the
    /// handle has one.
    ///
    /// Suppose that node C goes down, and the application's hook deletes C's records. C may come
    /// back while the hook runs, and write new records. The hook therefore gets *guarded* handles,
    /// whose transactions cannot change the records that C wrote after it went down.
    #[inline]
    fn apply_guard(&self, transaction: &mut Transaction<'_>) {
        if let Some(guard) = self.guard() {
            self.protect_new_records(Arc::clone(guard), transaction);
        }
    }

    /// Makes `transaction` skip its writes to each key that has a version which `guard` protects.
    /// Those are the versions that a node may have written after it was declared down.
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

/// The result of [`RawTable::forward`], the attempt to have the leader execute a write.
enum ForwardOutcome<R> {
    /// The leader has executed the write.
    Committed(Committed<R>),
    /// Nothing was written. This node has to run the write itself without committing it, and send
    /// its reads and writes to the leader: see [`RawTable::propose`].
    Propose(ProposalReason),
}

/// The reason why the leader cannot execute a write by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ProposalReason {
    /// The write is a closure, which cannot be sent.
    Closure,
    /// The write comes from a callback that cleans up after a node that went down, and must leave
    /// that node's newer records alone. Only this node knows which records those are, so the leader
    /// cannot run the write.
    Guarded,
    /// The write calls a function by its name (a *procedure*), and the application has not
    /// registered that function on the leader.
    LeaderLacksProcedure,
    /// The write reads a key with concurrent values, which the application's conflict function must
    /// merge. The leader never calls that function for a request: see [`RawTable::serve`].
    UnresolvedConflict,
}

/// A reply from the leader that says for certain whether the write has taken effect.
enum LeaderReply {
    /// The call was executed. The output is still encoded.
    Committed(Committed<Arc<[u8]>>),
    /// Nothing was written.
    Refused(Refused),
}

impl RawTable {
    /// Sends a write to the leader for execution, or returns the reason why the leader cannot
    /// execute it. The caller then falls back to [`RawTable::propose`].
    ///
    /// Concurrent calls of plain operations share one request if they can, which saves most of the
    /// cost of forwarding: see `engine/requests.rs`. The Raft back end cannot share requests, so
    /// a strict table sends each call by itself.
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
            CallBody::Operations(ops) if self.backend().replicates_by_ops() => {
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
                // Boxed, because this future is large, and calls that share a request do not need
                // it.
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

    /// Sends a call to the leader's queue of requests, which may be on this node, and waits for the
    /// reply.
    ///
    /// This is the only place where the write path chooses between Raft, for a strict table, and
    /// the engine, for any other. Both deliver a reply only once this node has the write, so the
    /// caller can read its own write.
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

    /// Converts the reply to a request into a result, and waits for any acknowledgements that are
    /// still missing. For [`Reply::Uncertain`], `leader` names the node that may have executed the
    /// request.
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
                let leader = leader.unwrap_or_else(|| "the previous leader".to_owned());
                Err(WriteError::Uncertain { leader })
            }
        }
    }

    /// Returns the acknowledgements of a write that the leader has made. The leader collects them
    /// before it replies, so this node normally does not wait. It waits only for [`Ack::Stable`],
    /// and for an [`Ack::Count`] that needs more nodes than have acknowledged to the leader.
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
            // The leader has waited for its linked peers, but not until the write is stable.
            Ack::Stable => timeout,
            // Too few nodes had acknowledged when the leader replied. The leader has already waited
            // for four fifths of the timeout, so wait only for the last fifth.
            Ack::Count(needed) if 1 + by.len() < needed => timeout / 5,
            _ => return Ok(Acked { by, receipt: Some(receipt) }),
        };
        Box::pin(self.acknowledged(receipt, ack, remaining)).await
    }
}

// Step 3: run the write on this node, and have the leader validate and commit it.

impl RawTable {
    /// Runs the write on this node without committing it, and sends its reads and writes to the
    /// leader as a *proposal*. The leader commits the writes if the keys that were read are
    /// unchanged. Otherwise this tries again.
    ///
    /// Fails with [`Refused::Contended`] if other writers change the keys that it reads during
    /// every attempt, until the timeout.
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
            // In a strict table, the attempt must see all committed writes and the leader's time.
            self.barrier(timeout).await?;
            let (rw_set, result) = match request.remote {
                Some(RemoteCall { body: CallBody::Procedure(call), decode }) => {
                    let (rw_set, output) = self.run_procedure_uncommitted(call, reason).await?;
                    (rw_set, output.and_then(|output| decode(output.into())).map_err(E::from))
                }
                _ => self.run_uncommitted(&mut request.run)?,
            };
            // Send the reads to the leader even if `run` has failed, without any writes. The error
            // may be caused by an outdated value on this node, so it is returned only once the
            // leader has confirmed that the reads are current.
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
            // A server can become the leader before it has registered its procedures, so the leader
            // may have the procedure by now. A forwarded call cannot lose against other writers.
            if matches!(reason, ProposalReason::LeaderLacksProcedure)
                && let ForwardOutcome::Committed(committed) =
                    self.forward(request.remote.as_ref(), ack, timeout).await?
            {
                return Ok(committed);
            }
        }
    }

    /// Runs a transaction on this node's replica, without the lock and without a commit. Returns
    /// what the transaction has read and written, and the result of `run`.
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

    /// Does the same as [`RawTable::run_uncommitted`] for a procedure of the application. The
    /// procedure may block, so it runs on a thread of its own.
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

// The leader's side of the writes that are sent to it, either to execute (step 2) or to validate
// and commit (step 3). The leader's queue (`sequencer.rs`) calls these methods for one request at a
// time.

/// A request that has reached the head of the leader's queue, with all that is needed to run it.
pub(crate) struct Execution<'a> {
    pub(crate) call: &'a data::Call<'a>,
    /// The procedure that the call names.
    pub(crate) run: &'a Procedure<'a>,
    /// Returns false once the request must not take effect, because it was cancelled or its caller
    /// on this node has gone away.
    pub(crate) is_wanted: &'a dyn Fn() -> bool,
}

impl RawTable {
    /// Executes a request on the leader: a forwarded write, or the reads and writes of a
    /// transaction that the requester has run. It does so only if this node still has its
    /// followers' permission to lead (the leader leases), and has not executed the request before.
    ///
    /// A short call runs under the table's lock. A long call runs optimistically, so that the
    /// writes of peers can be applied meanwhile.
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
                    // Call `is_wanted` only for its side effect, which is to report that the job
                    // makes progress. Otherwise a slow commit could be mistaken for a hung call.
                    is_wanted();
                    served
                }
                // The call needs the application's function for merging conflicts. After this
                // refusal, the requester runs the call on its own replica and sends its reads and
                // writes for the leader to validate and commit. Short calls are handled in the same
                // way.
                Err(UnresolvedConflict) => {
                    Some(ServeResult::Reply(Reply::Refused(Refused::UnresolvedConflict)))
                }
            },
        )
    }

    /// Cancels a long request that seems to hang, so that it can never commit. Returns false, and
    /// cancels nothing, if the request has made progress since the last poll. It also returns false
    /// if the table is locked, because the request may be committing right now.
    pub(crate) fn cancel_if_idle(&self, job: &JobProgress) -> bool {
        self.state.locked.try_lock_for(Duration::ZERO).is_some_and(|_locked| job.cancel_if_idle())
    }
}

// The commit, under the table's lock. Local writes and the leader share it.

/// Exclusive access to a table, through which `tombolo-data` validates and commits transactions.
pub(crate) type Writer<'w, 'r> = tombolo_data::Writer<'w, 'r, ConcurrentStore>;

/// One reading of the clock, which all writes share until the table's lock is released.
#[derive(Clone, Copy)]
struct WriteTime {
    /// The table's time, by which the writes get their timestamps and keys expire.
    now: Millis,
    /// True if the process was suspended for so long that its peers may have elected another
    /// leader. It must not act as the leader until they have replied again.
    has_stalled: bool,
}

/// Whether a transaction runs under the table's lock. Holding the lock is fastest, but blocks all
/// other writers, and the links that bring the writes of peers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Locking {
    /// The transaction runs under the lock, and edits its keys in place if the table allows that.
    /// Readers of those keys wait meanwhile, so the transaction must be very short.
    EditInPlace,
    /// The transaction runs under the lock, and buffers its writes until the commit. Readers do not
    /// wait.
    UnderLock,
    /// The transaction runs without the lock if it can. It is short, but may read a key with
    /// concurrent values. That calls the application's function for merging them, which may be
    /// slow.
    AvoidForResolver,
    /// The transaction runs without the lock if it can, because it may take long, like a Lua
    /// script.
    AvoidForLongRun,
}

/// The transaction has read a key with concurrent values, and the table's conflict policy has not
/// chosen among them. The transaction must not commit, whatever its result.
struct UnresolvedConflict;

/// The output of one run of a transaction.
type RunResult<R> = Result<R, UnresolvedConflict>;

impl TransactionBatch<'_> {
    /// Runs a transaction until it commits or fails. The caller supplies three closures:
    ///
    /// - `admit` is called under the lock before each attempt. It returns `Some` to stop with that
    ///   result, for example because this node is no longer the leader.
    /// - `run` is the transaction. `locking` decides whether it runs under the lock.
    /// - `commit` is called under the lock after each attempt. It returns the final result, or
    ///   `None` if the reads are stale and `run` must be called again.
    ///
    /// The batch keeps the lock afterwards only with [`Locking::UnderLock`].
    #[inline]
    fn run_and_commit<R, T>(
        &mut self,
        locking: Locking,
        admit: impl Fn(&Writer<'_, '_>) -> Option<T>,
        mut run: impl FnMut(&mut Transaction<'_>) -> R,
        commit: impl Fn(&mut Writer<'_, '_>, ReadWriteSet, RunResult<R>) -> Option<T>,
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

/// Runs a transaction under the lock, and commits it. Its reads cannot be stale, so one attempt is
/// enough.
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
    /// The part of [`TransactionBatch::run_and_commit`] for a transaction that avoids the lock.
    /// Calls `run` without the lock up to [`OPTIMISTIC_RUNS`] times. If other writers have
    /// invalidated every attempt, calls `run` once more under the lock, where it cannot be
    /// invalidated.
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

    /// Locks the table, and calls `step` with its writer.
    ///
    /// If memory is short, the writes may choose keys of other tables for eviction. Those keys are
    /// evicted after this table's lock is released.
    ///
    /// This does not check whether the write should go to the leader. Only callers that need no
    /// such check use it directly, such as eviction and the code that applies the Raft log.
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

    /// Reads the clock for all writes until the table's lock is released.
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

    /// Completes the writes since the table was locked: queues their ops on the links, records them
    /// in the `AckTracker`, and schedules a flush of the links to their sockets. Does nothing if
    /// there was no write.
    #[inline]
    fn finish_writes(&self, locked: &mut LockedState) {
        let (table, keyspace, peers) = locked.split_for_write();
        let Some(seq) = peers.take_last_seq() else { return };
        self.memory().count_evictions(keyspace.take_evicted());
        // If there is no peer to wait for, no acknowledgement will come, so the write counts as
        // acknowledged at once. That does not apply to a node that has stopped: it has no peers
        // only because it has closed its links.
        let is_awaited = peers.links().iter().any(|link| table.is_awaited(link.incarnation()));
        self.state.acks.wrote(seq, !is_awaited && !self.mesh().has_ended());
        self.mesh().schedule_flush_of_ops();
    }

    /// Runs a `step` that locks the table for `writes` writes with `bytes` bytes in total. The
    /// caller must hold no lock.
    ///
    /// If these numbers predict a long step, it runs in `block_in_place`, and the table reports
    /// [`RawTable::is_congested`] meanwhile. Other tasks can then await the end of the step,
    /// instead of blocking their threads on the lock.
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

    /// Returns how close the node is to its memory limit, which decides whether writes evict keys
    /// or are refused. After [`RawTable::accept_writes_when_full`], the result is always
    /// `MemoryPressure::None`.
    #[inline]
    pub(crate) fn pressure(&self) -> MemoryPressure {
        let is_exempt = self.state.access.writes_when_full();
        if is_exempt { MemoryPressure::None } else { self.memory().pressure() }
    }
}

// Batches of transactions that share one acquisition of the lock.

/// Consecutive transactions of one caller that share the table's lock and one reading of the clock.
/// Returned by [`RawTable::transactions`].
///
/// A short transaction costs less than the work around it: taking the lock, reading the clock,
/// loading the table's rules, waking watchers, and scheduling a flush of the links. A Redis client
/// that sends `INCR a`, `GET b` and `INCR c` in one packet should pay for that work once.
///
/// The batch takes the lock at its first write, here `INCR a`, and keeps it until
/// [`TransactionBatch::unlock`] or its drop. The ops of all those writes leave for the peers
/// together. Reads normally take no lock. A single local write or read is a batch of one.
///
/// A batch is not atomic. Each of its transactions commits or fails alone, and readers on other
/// threads may see the first before the second has run.
///
/// While the batch [is locked](TransactionBatch::is_locked), it blocks every other writer of the
/// table. The caller must bound that time, and must unlock the batch before it waits, or uses any
/// table in another way.
///
/// Invariant: although the batch reuses a reading of the clock, a transaction never sees a write
/// that was made after the transaction's own time. While the batch holds the lock, nobody else
/// writes. Without the lock, the batch reads the clock again whenever the table has changed.
pub struct TransactionBatch<'t> {
    table: &'t RawTable,
    rules: TableRules,
    /// The table's lock, with the time at which it was taken.
    lock: Option<(NotifyingGuard<'t, LockedState>, WriteTime)>,
    /// The time against which reads check expiries while the batch does not hold the lock.
    read_time: Millis,
    /// The store's change counters just before `read_time` was read from the clock. While the
    /// counters stay the same, nothing was written, and the next read may reuse `read_time`. `None`
    /// if the next read must read the clock again.
    read_version: Option<RecordsVersion>,
    /// The random seed that the latest read got, for commands such as `SRANDMEMBER`. It is 0 before
    /// the first read.
    seed: u64,
}

impl fmt::Debug for TransactionBatch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransactionBatch")
            .field("is_locked", &self.is_locked())
            .finish_non_exhaustive()
    }
}

/// The store's change counters, which work like the sequence number of a seqlock. If they are equal
/// and not `None` before and after some reads, those reads have seen one state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordsVersion {
    /// The number of commits that changed several records. `None` while such a commit is in
    /// progress.
    pub(crate) batches: Option<u64>,
    /// The number of changes of single records. `None` while such a change is in progress.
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

    /// Returns the table's rules, as loaded when the batch began or last took the lock.
    #[inline]
    pub(crate) fn rules(&self) -> TableRules {
        self.rules
    }

    /// Calls `step` with the table's writer, like [`RawTable::with_writer`], but keeps the lock
    /// unless keys of other tables have to be evicted.
    #[inline]
    fn with_writer<R>(&mut self, step: impl FnOnce(&mut Writer<'_, 't>) -> R) -> R {
        if !self.is_locked() {
            self.take_lock();
        }
        let (locked, time) = self.lock.as_mut().expect("the lock was just taken");
        let result = step(&mut self.table.writer(locked, *time));
        // The write may have chosen keys of other tables for eviction. Evict them now, because the
        // next write may need their memory. That takes their tables' locks, so release this one.
        let displaced = locked.keyspace().take_displaced();
        if !displaced.is_empty() {
            self.release_lock();
            self.table.state.resources.evictable_tables.evict_displaced(displaced);
        }
        result
    }

    /// Returns the rules, time and random seed for the next read. `version` has the store's current
    /// change counters. If they show a write since the last read, the clock is read again.
    #[inline]
    pub(crate) fn next_read_context(&mut self, version: RecordsVersion) -> TransactionContext {
        // The read may call the application's conflict function, which must not run under the lock.
        if self.rules.has_function {
            self.unlock();
        }
        // While the batch holds the lock, all its transactions use the same time. The clock is then
        // read only once more, to seed the random numbers of the first read.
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
        // The seed serves commands such as `SRANDMEMBER`, for which the clock is random enough.
        self.seed = self.seed.max(nanos);
        if let Some(log_time) = self.table.state.clock.log_time() {
            // A Raft log entry can change a strict table's time, and its offset from the cluster
            // time, without changing any record. The change counters would not show that. So
            // `read_version` stays `None`, which makes the next read load the time and the offset
            // again.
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

// Batches of writes that commit atomically.

/// A list of writes to one [`RawTable`] that are committed atomically, in their order. Returned by
/// [`RawTable::batch`]. Nothing is written before [`RawBatch::write`].
///
/// Once a reader on any node has seen one write of the batch, it sees all the others too, or newer
/// writes of their keys. Reads need no lock for that. There are three exceptions:
///
/// - An iteration, a scan or a range is not a snapshot. It shows each key as it finds it.
/// - A node that is [catching up](RawTable::is_catching_up) receives the batches that it has missed
///   key by key, so its readers may see a part of a batch. That happens in its initial sync, or
///   after it was down for long.
/// - If all nodes that have the entire batch stop while another node is catching up, that node
///   keeps its part of the batch for good.
///
/// Only memory limits the size of a batch. Every node holds the table's lock while it applies the
/// writes.
#[must_use = "nothing is written until `write` is called"]
#[derive(Clone)]
pub struct RawBatch {
    table: RawTable,
    writes: Vec<BatchedWrite>,
}

debug_as!(RawBatch, batch, table: batch.table.name(), len: batch.writes.len());

/// One write of a [`RawBatch`].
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

    /// Adds the delete of one value (*object*) of a bag's key to the batch; see
    /// [`RawTable::remove_object`]. The object is looked up only when the batch is written.
    pub fn remove_object(mut self, key: &[u8], object: &[u8]) -> RawBatch {
        self.writes.push(BatchedWrite::DeleteObject { key: key.to_vec(), object: object.to_vec() });
        self
    }

    /// Commits the batch on this node. Every other node also applies it in one step.
    ///
    /// Returns the receipt of the last write: a node that has that write has the entire batch.
    /// Returns `None` if there was nothing to write, because the keys and objects to delete did not
    /// exist.
    ///
    /// # Errors
    ///
    /// After any [`WriteError`], no part of the batch is written. A table whose writes need a
    /// leader returns [`WriteError::Ordered`]; use [`RawTable::write`] there.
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

    /// Commits the batch like [`RawBatch::write`], but does not consume it, so that the caller can
    /// retry after [`WriteError::Paused`]. It does not check the encoding of keys and values.
    #[inline]
    pub fn try_write(&self) -> Result<Option<Receipt>, WriteError> {
        let RawBatch { table, writes } = self;
        if writes.is_empty() {
            return Ok(None);
        }
        table.route(Order::Table).require_local()?;
        Ok(table.try_submit(Order::Table, |transaction| self.apply_to(transaction))?.0)
    }

    /// Converts the batch to operations, which can be sent to a leader. Fails with
    /// [`WriteError::Kind`] if the batch deletes an object of a bag.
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
                    // Some bags identify an object by one of its fields, the secondary key. The
                    // record may then contain a different object with the same field, which must
                    // not be deleted.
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
