//! Writes as futures.

use super::Transaction;
use crate::clock::{moment, now};
use crate::model::error::WriteError;
use crate::model::receipt::{Ack, Acked};
use crate::table::RawTable;
use crate::table::lease::{self, Lease};
use crate::table::write::WriteRequest;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};
use tokio::time::Instant;
use tombolo_core::LeaseId;
use tombolo_data::{self as data, AtomicOp, AtomicResult, Edit, Expect, Expiry};
use tombolo_data::{Order, TransactionError};
use tombolo_platform::timer::timeout;
use tracing::Span;

/// Options of a write: acknowledgements, timeout, expiry and owner.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(crate) ack: Ack,
    pub(crate) timeout: Duration,
    /// True if the caller set a timeout for this write. That timeout also covers the wait for a
    /// paused or unfilled table.
    in_time: bool,
    pub(crate) expiry: Expiry,
    /// True if the caller has chosen an expiry, which may be none.
    has_own_expiry: bool,
    pub(super) lease: Option<LeaseId>,
    /// True if the caller has given `lease` to this write, and not to a transaction around it.
    /// Only then does the lease restrict a removal.
    pub(super) has_own_lease: bool,
}

impl Options {
    pub(crate) fn new(ack: Ack, timeout: Duration) -> Options {
        Options {
            ack,
            timeout,
            in_time: false,
            expiry: Expiry::Default,
            has_own_expiry: false,
            lease: None,
            has_own_lease: false,
        }
    }

    pub(crate) fn has_expiry(&self) -> bool {
        self.expiry != Expiry::Default
    }

    /// Calls `write` when it is this writer's turn. A timeout of the caller limits that wait, and
    /// is then reduced by it.
    #[inline]
    pub(super) async fn in_turn<R>(
        &mut self,
        raw: &RawTable,
        write: impl FnMut() -> Result<R, WriteError>,
    ) -> Result<R, WriteError> {
        if !self.in_time {
            return raw.in_turn(write).await;
        }
        let begun = Instant::now();
        // `write` awaits nothing, so the timeout can only end the wait before it.
        let made = timeout(self.timeout, raw.in_turn(write)).await;
        self.timeout = self.timeout.saturating_sub(begun.elapsed());
        made.map_err(|_| raw.waited_for())?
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
        let Options { ack, timeout, lease, .. } = self;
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
    /// State of a write: its data and closures before the first poll, a future after it. Both share
    /// one allocation.
    #[project = Stage]
    enum Making<D, R, J, F> {
        Planned { plan: Option<(D, R, J)> },
        Running { #[pin] running: F },
    }
}

trait Make<T, E>: Send {
    /// Begins the write with these options, unless it has begun, and polls it.
    fn make(self: Pin<&mut Self>, options: Options, cx: &mut Context<'_>) -> Poll<Result<T, E>>;

    /// Makes the write as a part of a transaction.
    fn join(self: Pin<&mut Self>, options: Options, within: Transaction<'_>) -> Result<T, E>;
}

impl<T, E, D, R, J, F> Make<T, E> for Making<D, R, J, F>
where
    D: Send,
    R: FnOnce(D, Options) -> F + Send,
    J: FnOnce(D, Options, Transaction<'_>) -> Result<T, E> + Send,
    F: Future<Output = Result<T, E>> + Send,
{
    fn make(
        mut self: Pin<&mut Self>,
        options: Options,
        context: &mut Context<'_>,
    ) -> Poll<Result<T, E>> {
        if let Stage::Planned { plan } = self.as_mut().project()
            && let Some((data, run, _)) = plan.take()
        {
            self.set(Making::Running { running: run(data, options) });
        }
        match self.project() {
            Stage::Running { running } => running.poll(context),
            // The plan is gone only if it panicked, and a future is not polled after a panic.
            Stage::Planned { .. } => Poll::Pending,
        }
    }

    fn join(self: Pin<&mut Self>, options: Options, within: Transaction<'_>) -> Result<T, E> {
        let plan = if let Stage::Planned { plan } = self.project() { plan.take() } else { None };
        let (data, _, join) = plan.expect("a write that was polled cannot join a transaction");
        join(data, options, within)
    }
}

/// A write that is made when it is awaited, and resolves when it is acknowledged.
///
/// Every write of every handle is one of these. It owns its data, so it can be awaited in place,
/// sent to another task, [waited for](Write::wait) by a thread, or made a part of a
/// [transaction](Transaction::write). Its options have no effect once it was polled.
///
/// It runs in the `tracing` span `write`, of level `DEBUG`, with the fields `call` and `table`.
///
/// # Cancel safety
///
/// - Nothing happens until the write is polled.
/// - The write first waits if the table is paused or still being filled. Waiting writers proceed in
///   arrival order. If the write is dropped or times out before its turn, nothing is changed.
/// - Then the whole write is applied here in one go and sent to the other nodes. If it is dropped
///   after that, it still takes effect and goes on replicating.
/// - In an `ordered` table the leader applies it instead. A write that is dropped meanwhile takes
///   effect as a whole, or not at all.
///
/// # Acknowledgements
///
/// The write uses the table's acknowledgement settings
/// ([`Table::with_ack`](crate::Table::with_ack)), unless [`Write::ack`] or [`Write::timeout`] says
/// otherwise.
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
#[must_use = "nothing is written before it is awaited"]
pub struct Write<'a, T = Acked, E = WriteError> {
    options: Options,
    span: Span,
    making: Pin<Box<dyn Make<T, E> + 'a>>,
}

impl<T, E> fmt::Debug for Write<'_, T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Write").field("options", &self.options).finish_non_exhaustive()
    }
}

/// The call that has made a write: its table, its name, and the defaults of its handle.
pub(crate) struct Call<'t>(pub(crate) &'t RawTable, pub(crate) &'static str, pub(crate) Options);

impl Call<'_> {
    /// Returns a write of `data`. Either `run` makes it by itself, or `join` in a transaction.
    #[inline]
    pub(crate) fn write<'a, T, E, D: Send + 'a, F>(
        self,
        data: D,
        run: impl FnOnce(D, Options) -> F + Send + 'a,
        join: impl FnOnce(D, Options, Transaction<'_>) -> Result<T, E> + Send + 'a,
    ) -> Write<'a, T, E>
    where
        F: Future<Output = Result<T, E>> + Send + 'a,
    {
        let Call(raw, call, options) = self;
        let span = tracing::debug_span!("write", call, table = raw.name());
        Write { options, span, making: Box::pin(Making::Planned { plan: Some((data, run, join)) }) }
    }

    /// Returns a write that cannot be a part of a transaction.
    pub(crate) fn write_alone<'a, T, E, F>(
        self,
        run: impl FnOnce(RawTable, Options) -> F + Send + 'a,
    ) -> Write<'a, T, E>
    where
        F: Future<Output = Result<T, E>> + Send + 'a,
    {
        let Call(raw, call, _) = self;
        self.write(raw.clone(), run, move |_, _, _| panic!("`{call}` cannot join a transaction"))
    }
}

impl<T, E> Write<'_, T, E> {
    /// Sets the nodes that the write waits for.
    pub fn ack(mut self, ack: Ack) -> Self {
        self.options.ack = ack;
        self
    }

    /// Sets one time limit for both waits: for a paused table, and for acknowledgements. The error
    /// of a timeout says whether the write was made, and which nodes have it; a write that was made
    /// stays. A timeout of 200 ms or more may be exceeded by up to 100 ms.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout;
        self.options.in_time = true;
        self
    }

    /// Sets the time from the write to the expiry of its values, in place of the table's TTL. In a
    /// [`Database`](crate::Database) the whole key expires, and gets that expiry in the same step.
    /// Each node hides a record by itself from its expiry on; nothing is sent for that.
    ///
    /// Without an expiry, a new value has the table's TTL. A write that depends on the old value,
    /// such as an update, an increment or a push, keeps the old expiry.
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

    /// Does the same as [`Write::ttl`], with the time at which the values expire.
    pub fn until(self, at: SystemTime) -> Self {
        self.expiring(Expiry::At(at))
    }

    /// Keeps the expiry that the key has. [`Write::ttl`] then applies only to a key without one, as
    /// the window of a rate limiter needs it.
    pub fn keep_ttl(mut self) -> Self {
        self.options.expiry = match self.options.expiry {
            Expiry::Default | Expiry::Keep => Expiry::Keep,
            Expiry::In(ttl) | Expiry::KeepOr(ttl) => Expiry::KeepOr(ttl),
            Expiry::At(at) => Expiry::KeepOr(at.duration_since(moment(now())).unwrap_or_default()),
        };
        self
    }

    /// Makes the written values end with `lease`. If that has ended, or is one of another table,
    /// a write of a value fails with [`WriteError::Invalid`], and changes nothing.
    ///
    /// A removal with a lease removes only what that lease has written. For example, if two chat
    /// servers have added ada to a room with their leases, `remove_object("hall", "ada")` with the
    /// first lease leaves her in the room. This applies to [`Bag::remove`](crate::Bag::remove),
    /// `remove_object` and `remove_objects`, and to [`Table::remove`](crate::Table::remove),
    /// `remove_many` and the removals of a batch. If nothing was removed, there is no receipt.
    ///
    /// The lease of a whole transaction only owns the values, and restricts no removal. A call that
    /// has no use for a lease, such as `take` or `touch`, fails with [`WriteError::Invalid`].
    pub fn lease(mut self, lease: &Lease) -> Self {
        self.options.lease = Some(lease.id());
        self.options.has_own_lease = true;
        self
    }

    /// Makes the write, and blocks the thread until it resolves. It needs no runtime. Never call it
    /// on the runtime of a node that runs [there](crate::NodeBuilder::on_current_runtime).
    ///
    /// # Errors
    ///
    /// Those of the awaited write.
    pub fn wait(self) -> Result<T, E> {
        tombolo_platform::task::block_on(self)
    }

    pub(crate) fn expiring(mut self, expiry: Expiry) -> Self {
        let keeps = matches!(self.options.expiry, Expiry::Keep | Expiry::KeepOr(_));
        self.options.expiry = expiry;
        self.options.has_own_expiry = true;
        if keeps { self.keep_ttl() } else { self }
    }

    /// Makes the write in a transaction, whose options `outer` apply where the write has none.
    pub(super) fn join(mut self, outer: Options, within: Transaction<'_>) -> Result<T, E> {
        self.options.lease = self.options.lease.or(outer.lease);
        if !self.options.has_own_expiry {
            self = self.expiring(outer.expiry);
        }
        self.making.as_mut().join(self.options, within)
    }
}

impl<T, E> Future for Write<'_, T, E> {
    type Output = Result<T, E>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Write { options, span, making } = self.get_mut();
        span.in_scope(|| making.as_mut().make(*options, context))
    }
}
