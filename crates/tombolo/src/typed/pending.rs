//! [`Write`], the future that every writing method returns.
//!
//! A call such as `table.insert("a", &1)` only encodes its arguments. The caller can then change
//! the options, as in `.ttl(minute).ack(Ack::Local)`, and either await the write or add it to a
//! transaction.
//!
//! So a method gives [`WriteCall::write`] its encoded data and two closures: `run` executes the
//! write by itself, and `join` applies it within a transaction. [`WriteState`] stores them until
//! one is called.
//!
//! Invariant: nothing is written before the first poll, and at most one of the two closures is
//! called.

use super::Transaction;
use crate::lease::{self, Lease};
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};
use tokio::time::Instant;
use tombolo_core::LeaseId;
use tombolo_data as data;
use tombolo_data::{AtomicOp, AtomicResult, Edit, Expect, Expiry, Order, TransactionError};
use tombolo_io::timer::timeout;
use tombolo_node::clock::{moment, now};
use tombolo_node::{Ack, Acked, RawTable, WriteError, WriteRequest};
use tracing::Span;

/// Options of a write: acknowledgements, timeout, expiry and owner.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteOptions {
    pub(crate) ack: Ack,
    pub(crate) timeout: Duration,
    /// True if the caller set a timeout for this write. That timeout also covers the wait for a
    /// table that is paused or in its initial sync.
    has_own_timeout: bool,
    pub(crate) expiry: Expiry,
    /// True if the caller has chosen an expiry, which may be none.
    has_own_expiry: bool,
    pub(super) lease: Option<LeaseId>,
    /// True if the caller has given `lease` to this write, and not to a transaction around it.
    /// Only then does the lease restrict a removal.
    pub(super) has_own_lease: bool,
}

impl WriteOptions {
    pub(crate) fn new(ack: Ack, timeout: Duration) -> WriteOptions {
        WriteOptions {
            ack,
            timeout,
            has_own_timeout: false,
            expiry: Expiry::Default,
            has_own_expiry: false,
            lease: None,
            has_own_lease: false,
        }
    }

    pub(crate) fn has_expiry(&self) -> bool {
        self.expiry != Expiry::Default
    }

    /// Waits until the table accepts writes and earlier waiting writers are done, and then calls
    /// `write`. If the caller has set a timeout, that timeout limits the wait, and the time spent
    /// is subtracted from it.
    #[inline]
    pub(super) async fn in_turn<R>(
        &mut self,
        raw: &RawTable,
        write: impl FnMut() -> Result<R, WriteError>,
    ) -> Result<R, WriteError> {
        if !self.has_own_timeout {
            return raw.in_turn(write).await;
        }
        let begun = Instant::now();
        // `write` awaits nothing, so the timeout can only end the wait before it.
        let made = Box::pin(timeout(self.timeout, raw.in_turn(write))).await;
        self.timeout = self.timeout.saturating_sub(begun.elapsed());
        made.map_err(|_| raw.wait_timeout_error())?
    }

    /// Executes an operation in a transaction, with the lease if there is one.
    pub(super) fn apply(
        &self,
        at: &mut data::Transaction<'_>,
        op: &AtomicOp,
    ) -> Result<AtomicResult, TransactionError> {
        let Some(id) = self.lease else { return at.apply(op) };
        at.with_lease(lease::USER, id, |at| match op.edit {
            _ if !self.has_own_lease => at.apply(op),
            Edit::Delete if op.expect == Expect::Anything => {
                at.show_sets();
                at.delete_owned(&op.key).map(|_| AtomicResult::Done(None))
            }
            Edit::RemoveMember(_) => {
                at.show_sets();
                at.apply(op)
            }
            Edit::Expire(_) => Err(TransactionError::LeaseUnused),
            _ => at.apply(op),
        })
    }

    /// Fails if the caller has given a lease to a write that has no use for one.
    pub(crate) fn refuse_lease(&self) -> Result<(), WriteError> {
        if self.has_own_lease { Err(TransactionError::LeaseUnused.into()) } else { Ok(()) }
    }

    /// Executes operations together, and waits for acknowledgements. Returns the first result.
    pub(crate) async fn operate(
        self,
        raw: &RawTable,
        ops: &[AtomicOp],
        order: Order,
    ) -> Result<(Acked, Option<AtomicResult>), WriteError> {
        let WriteOptions { ack, timeout, lease, .. } = self;
        let run = |at: &mut data::Transaction<'_>| {
            let results = ops.iter().map(|op| self.apply(at, op));
            Ok::<Vec<_>, WriteError>(results.collect::<Result<_, _>>()?)
        };
        let committed = match lease {
            None => raw.operate(ops, order, ack, timeout).await?,
            // An encoded operation cannot name a lease, so this write cannot be forwarded.
            Some(_) => {
                Box::pin(raw.submit(WriteRequest::closure(order, run), ack, timeout)).await?
            }
        };
        let (acked, results) = committed.acknowledged()?;
        Ok((acked, results.into_iter().next()))
    }
}

pin_project_lite::pin_project! {
    /// The state of a write: its data and closures before the first poll, and its future
    /// afterwards. Both states share one allocation.
    #[project = Stage]
    enum WriteState<D, R, J, F> {
        Planned { plan: Option<(D, R, J)> },
        Running { #[pin] running: F },
    }
}

/// A [`WriteState`] without the types of its data and closures.
trait DynWrite<T, E>: Send {
    /// Starts the write with these options, unless it has already started, and polls it.
    fn poll_write(
        self: Pin<&mut Self>,
        options: WriteOptions,
        cx: &mut Context<'_>,
    ) -> Poll<Result<T, E>>;

    /// Makes the write as a part of a transaction.
    fn join(self: Pin<&mut Self>, options: WriteOptions, within: Transaction<'_>) -> Result<T, E>;
}

impl<T, E, D, R, J, F> DynWrite<T, E> for WriteState<D, R, J, F>
where
    D: Send,
    R: FnOnce(D, WriteOptions) -> F + Send,
    J: FnOnce(D, WriteOptions, Transaction<'_>) -> Result<T, E> + Send,
    F: Future<Output = Result<T, E>> + Send,
{
    fn poll_write(
        mut self: Pin<&mut Self>,
        options: WriteOptions,
        context: &mut Context<'_>,
    ) -> Poll<Result<T, E>> {
        if let Stage::Planned { plan } = self.as_mut().project()
            && let Some((data, run, _)) = plan.take()
        {
            self.set(WriteState::Running { running: run(data, options) });
        }
        match self.project() {
            Stage::Running { running } => running.poll(context),
            // The plan is gone only if it panicked, and a future is not polled after a panic.
            Stage::Planned { .. } => Poll::Pending,
        }
    }

    fn join(self: Pin<&mut Self>, options: WriteOptions, within: Transaction<'_>) -> Result<T, E> {
        let plan = if let Stage::Planned { plan } = self.project() { plan.take() } else { None };
        let (data, _, join) = plan.expect("a write that was polled cannot join a transaction");
        join(data, options, within)
    }
}

/// A write that has not started yet. Awaiting it applies the write, and waits for the
/// acknowledgements of the other nodes.
///
/// All write methods return this type. Before you await it, you can set options such as
/// [`Write::ttl`], [`Write::ack`] and [`Write::timeout`]. Options have no effect after the first
/// poll.
///
/// A `Write` owns its data. So you can also send it to another task, block a thread on it with
/// [`Write::wait`], or add it to a [transaction](Transaction::write).
///
/// The write runs in the `tracing` span `write`, at level `DEBUG`, with the fields `call` and
/// `table`.
///
/// # Cancel safety
///
/// - Nothing happens until the write is polled.
/// - If the table is paused or in its initial sync, writes wait in arrival order. A write that is
///   dropped or times out during this wait changes nothing.
/// - Then the write is applied atomically on this node, and sent to the other nodes. If it is
///   dropped after that, it stays applied and continues to replicate.
/// - In an `ordered` table, the leader applies the write instead. If the write is dropped
///   meanwhile, it takes effect completely or not at all.
///
/// # Acknowledgements
///
/// The write uses the acknowledgement settings of its handle (see
/// [`Table::with_ack`](crate::Table::with_ack)), unless you override them with [`Write::ack`] or
/// [`Write::timeout`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use std::time::Duration;
/// # use tombolo::{Ack, Node};
/// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
/// let scores = node.open::<tombolo::Table<String, u32>>("scores").await?;
///
/// // In place, saying how it waits.
/// scores.insert("ada", &1).ack(Ack::Local).await?;
///
/// // As requests whose responses are waited for later.
/// let mut requests = tokio::task::JoinSet::new();
/// for player in ["ada", "grace", "edsger"] {
///     requests.spawn(scores.insert(player, &10).timeout(Duration::from_secs(1)));
/// }
/// while let Some(response) = requests.join_next().await {
///     response??;
/// }
/// assert_eq!(scores.len(), 3);
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is written until this is awaited"]
pub struct Write<'a, T = Acked, E = WriteError> {
    options: WriteOptions,
    span: Span,
    state: Pin<Box<dyn DynWrite<T, E> + 'a>>,
}

impl<T, E> fmt::Debug for Write<'_, T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Write").field("options", &self.options).finish_non_exhaustive()
    }
}

/// The method call that creates a [`Write`]: the table, the method's name for tracing, and the
/// default options of the handle.
pub(crate) struct WriteCall<'t>(
    pub(crate) &'t RawTable,
    pub(crate) &'static str,
    pub(crate) WriteOptions,
);

impl WriteCall<'_> {
    /// Returns a write of `data`. If the write is awaited, `run` executes it. If it is added to a
    /// transaction, `join` applies it.
    #[inline]
    pub(crate) fn write<'a, T, E, D: Send + 'a, F>(
        self,
        data: D,
        run: impl FnOnce(D, WriteOptions) -> F + Send + 'a,
        join: impl FnOnce(D, WriteOptions, Transaction<'_>) -> Result<T, E> + Send + 'a,
    ) -> Write<'a, T, E>
    where
        F: Future<Output = Result<T, E>> + Send + 'a,
    {
        let WriteCall(raw, call, options) = self;
        let span = tracing::debug_span!("write", call, table = raw.name());
        Write {
            options,
            span,
            state: Box::pin(WriteState::Planned { plan: Some((data, run, join)) }),
        }
    }

    /// Returns a write that panics if it is added to a transaction.
    pub(crate) fn write_standalone<'a, T, E, F>(
        self,
        run: impl FnOnce(RawTable, WriteOptions) -> F + Send + 'a,
    ) -> Write<'a, T, E>
    where
        F: Future<Output = Result<T, E>> + Send + 'a,
    {
        let WriteCall(raw, call, _) = self;
        self.write(raw.clone(), run, move |_, _, _| {
            panic!("`{call}` cannot be part of a transaction")
        })
    }
}

impl<T, E> Write<'_, T, E> {
    /// Sets which nodes must acknowledge this write before it returns.
    pub fn ack(mut self, ack: Ack) -> Self {
        self.options.ack = ack;
        self
    }

    /// Sets the time limit for this write. It covers both the wait for a paused table and the wait
    /// for acknowledgements.
    ///
    /// A timeout does not roll the write back. The error says whether the write was applied, and
    /// which nodes have it. A timeout of 200 ms or more may be exceeded by up to 100 ms.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout;
        self.options.has_own_timeout = true;
        self
    }

    /// Makes the written values expire after `ttl`, overriding the table's default TTL. In a
    /// [`Database`](crate::Database), the TTL applies to the entire key, and is set atomically with
    /// the write. Each node hides an expired record by its own clock, without any message.
    ///
    /// Without this option, a new value gets the table's default TTL. A write that depends on the
    /// old value, such as an update, an increment or a push, keeps the old expiry.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = tombolo::Node::builder().listen("127.0.0.1:0".parse()?).start().await?;
    /// # use std::time::{Duration, SystemTime};
    /// let codes: tombolo::Table<String, u32> = node.open("codes").await?;
    /// codes.insert("ada", &4711).ttl(Duration::from_secs(60)).await?;
    /// codes.insert("ada", &4712).keep_ttl().await?;
    /// assert!(codes.remaining("ada").is_some_and(|left| left <= Duration::from_secs(60)));
    ///
    /// codes.insert("grace", &1).until(SystemTime::UNIX_EPOCH).await?;
    /// assert_eq!(codes.get("grace")?, None);
    /// # Ok(())
    /// # }
    /// ```
    pub fn ttl(self, ttl: Duration) -> Self {
        self.expiring(Expiry::In(ttl))
    }

    /// Like [`Write::ttl`], but sets the time at which the values expire.
    pub fn until(self, at: SystemTime) -> Self {
        self.expiring(Expiry::At(at))
    }

    /// Keeps the key's existing expiry, like `KEEPTTL` in Redis. If you also set [`Write::ttl`],
    /// that TTL applies only if the key has no expiry yet. A rate limiter can use this to start its
    /// window with the first increment.
    pub fn keep_ttl(mut self) -> Self {
        self.options.expiry = match self.options.expiry {
            Expiry::Default | Expiry::Keep => Expiry::Keep,
            Expiry::In(ttl) | Expiry::KeepOr(ttl) => Expiry::KeepOr(ttl),
            Expiry::At(at) => Expiry::KeepOr(at.duration_since(moment(now())).unwrap_or_default()),
        };
        self
    }

    /// Attaches the written values to `lease`, so that they disappear when the lease ends. If the
    /// lease has already ended, or belongs to another table, the write fails with
    /// [`WriteError::Invalid`], and changes nothing.
    ///
    /// A removal with a lease removes only what that lease has written. For example, two chat
    /// servers have each added Ada to a room with their own lease. Then
    /// `remove_object("hall", "ada")` with the first lease leaves her in the room. This applies to
    /// [`Bag::remove`](crate::Bag::remove), `remove_object` and `remove_objects`, to
    /// [`Table::remove`](crate::Table::remove) and `remove_many`, and to the removals in a batch.
    /// If nothing was removed, the result has no receipt.
    ///
    /// A lease on an entire transaction applies to the values that the transaction writes, but does
    /// not restrict its removals. Operations that cannot use a lease, such as `take` and `touch`,
    /// fail with [`WriteError::Invalid`].
    pub fn lease(mut self, lease: &Lease) -> Self {
        self.options.lease = Some(lease.id());
        self.options.has_own_lease = true;
        self
    }

    /// Executes the write, and blocks the current thread until it is done. Use this in synchronous
    /// code; it needs no async runtime.
    ///
    /// If the node was started with
    /// [`NodeBuilder::on_current_runtime`](crate::NodeBuilder::on_current_runtime), never call this
    /// method on that runtime.
    ///
    /// # Errors
    ///
    /// The same as when you await the write.
    pub fn wait(self) -> Result<T, E> {
        // In a task of Tokio, nothing would renew the task's budget while its thread is blocked.
        tombolo_io::task::block_on(tokio::task::coop::unconstrained(self))
    }

    pub(crate) fn expiring(mut self, expiry: Expiry) -> Self {
        let keeps = matches!(self.options.expiry, Expiry::Keep | Expiry::KeepOr(_));
        self.options.expiry = expiry;
        self.options.has_own_expiry = true;
        if keeps { self.keep_ttl() } else { self }
    }

    /// Applies the write within a transaction. The transaction's lease and expiry, in `outer`,
    /// apply unless the write has its own.
    pub(super) fn join(mut self, outer: WriteOptions, within: Transaction<'_>) -> Result<T, E> {
        self.options.lease = self.options.lease.or(outer.lease);
        if !self.options.has_own_expiry {
            self = self.expiring(outer.expiry);
        }
        self.state.as_mut().join(self.options, within)
    }
}

impl<T, E> Future for Write<'_, T, E> {
    type Output = Result<T, E>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Write { options, span, state } = self.get_mut();
        span.in_scope(|| state.as_mut().poll_write(*options, context))
    }
}
