//! Writes as futures.

use super::target::{Previous, Target};
use crate::codec::EncodeError;
use crate::codec::packed::Packed;
use crate::model::debug_as;
use crate::model::error::WriteError;
use crate::model::receipt::{Ack, Acked};
use crate::table::RawTable;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};
use tokio::time::Instant;
use tombolo_data::Expiry;
use tombolo_platform::timer::timeout;
use tombolo_store::Spot;

/// Options of a write: acknowledgements, timeout and expiry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    pub(crate) ack: Ack,
    pub(crate) timeout: Duration,
    /// True if the caller set a timeout for this write. That timeout also covers the wait for a
    /// paused or unfilled table.
    in_time: bool,
    pub(super) expiry: Expiry,
}

impl Options {
    pub(crate) fn new(ack: Ack, timeout: Duration) -> Options {
        Options { ack, timeout, in_time: false, expiry: Expiry::Default }
    }
}

pin_project_lite::pin_project! {
    /// State of a write: a closure before the first poll, a future after it. Both share one
    /// allocation.
    #[project = Stage]
    enum Making<P, F> {
        Planned { plan: Option<P> },
        Running { #[pin] running: F },
    }
}

trait Make<T>: Send {
    /// Begins the write with these options, unless it has begun, and polls it.
    fn make(
        self: Pin<&mut Self>,
        options: Options,
        context: &mut Context<'_>,
    ) -> Poll<Result<T, WriteError>>;
}

impl<T, P, F> Make<T> for Making<P, F>
where
    P: FnOnce(Options) -> F + Send,
    F: Future<Output = Result<T, WriteError>> + Send,
{
    fn make(
        mut self: Pin<&mut Self>,
        options: Options,
        context: &mut Context<'_>,
    ) -> Poll<Result<T, WriteError>> {
        if let Stage::Planned { plan } = self.as_mut().project()
            && let Some(plan) = plan.take()
        {
            self.set(Making::Running { running: plan(options) });
        }
        match self.project() {
            Stage::Running { running } => running.poll(context),
            // The plan is gone only if it panicked, and a future is not polled after a panic.
            Stage::Planned { .. } => Poll::Pending,
        }
    }
}

/// A write that is made when it is awaited, and resolves when it is acknowledged.
///
/// The write owns its data, so it can be awaited in place, sent to another task, or joined with
/// others.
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
/// let scores = node.table::<String, u32>("scores").await?;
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
pub struct Write<T = Acked> {
    options: Options,
    making: Pin<Box<dyn Make<T>>>,
}

debug_as!(Write<T>, write, options: write.options);

impl<T> Write<T> {
    pub(crate) fn new<F>(
        options: Options,
        plan: impl FnOnce(Options) -> F + Send + 'static,
    ) -> Write<T>
    where
        F: Future<Output = Result<T, WriteError>> + Send + 'static,
    {
        Write { options, making: Box::pin(Making::Planned { plan: Some(plan) }) }
    }

    /// Sets the nodes that the write waits for. This has no effect once the write was polled.
    pub fn ack(self, ack: Ack) -> Write<T> {
        self.with(|options| options.ack = ack)
    }

    /// Sets one time limit for both waits: for a paused table, and for acknowledgements. The error
    /// of a timeout says whether the write was made, and which nodes have it; a write that was made
    /// stays. A timeout of 200 ms or more may be exceeded by up to 100 ms. This has no effect once
    /// the write was polled.
    pub fn timeout(self, timeout: Duration) -> Write<T> {
        self.with(|options| {
            options.timeout = timeout;
            options.in_time = true;
        })
    }

    fn with(mut self, change: impl FnOnce(&mut Options)) -> Write<T> {
        change(&mut self.options);
        self
    }
}

impl Write {
    /// Makes the write wait until a strict table is up to date, because it begins with a local
    /// read.
    pub(super) fn after_barrier(self, raw: &RawTable) -> Write {
        if !raw.is_strict() {
            return self;
        }
        let raw = raw.clone();
        Write::new(self.options, move |options| async move {
            raw.barrier(options.timeout).await?;
            Write { options, ..self }.await
        })
    }
}

impl<T> Future for Write<T> {
    type Output = Result<T, WriteError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let options = self.options;
        self.making.as_mut().make(options, context)
    }
}

/// A [`Write`] of values, whose expiry can be set. It is as [safe to drop](Write#cancel-safety).
///
/// Each node hides a record by itself from its expiry on; nothing is sent for that.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use std::time::{Duration, SystemTime};
/// # use tombolo::Node;
/// # let node = Node::builder().name("a").listen("127.0.0.1:0".parse()?).start().await?;
/// let codes = node.table::<String, u32>("codes").await?;
/// codes.insert("ada", &4711).ttl(Duration::from_secs(60)).await?;
/// assert!(codes.remaining("ada") <= Some(Duration::from_secs(60)));
///
/// codes.insert("grace", &1).until(SystemTime::UNIX_EPOCH).await?;
/// assert_eq!(codes.get("grace")?, None);
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is written before it is awaited"]
pub struct Insert<T = Acked>(Write<T>);

debug_as!(Insert<T>, insert, options: insert.0.options);

impl<T> Insert<T> {
    pub(crate) fn new(write: Write<T>) -> Insert<T> {
        Insert(write)
    }

    /// Returns the write without the methods that set an expiry.
    pub(super) fn into_write(self) -> Write<T> {
        self.0
    }

    /// Sets the time from the write to the expiry of its values. It replaces the table's TTL.
    pub fn ttl(self, ttl: Duration) -> Insert<T> {
        Insert(self.0.with(|options| options.expiry = Expiry::In(ttl)))
    }

    /// Sets the time at which the values expire. It replaces the table's TTL.
    pub fn until(self, at: SystemTime) -> Insert<T> {
        Insert(self.0.with(|options| options.expiry = Expiry::At(at)))
    }

    /// As [`Write::ack`].
    pub fn ack(self, ack: Ack) -> Insert<T> {
        Insert(self.0.ack(ack))
    }

    /// As [`Write::timeout`].
    pub fn timeout(self, timeout: Duration) -> Insert<T> {
        Insert(self.0.timeout(timeout))
    }
}

impl<T> Future for Insert<T> {
    type Output = Result<T, WriteError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context)
    }
}

/// Encoded data of a write.
pub(super) trait Writes {
    /// Prefetches the record when the write begins. Its slot in the map was prefetched earlier.
    fn arrive(&self, _raw: &RawTable) {}
}

/// Data of a write to one key. The key's slot in the map is prefetched while the rest is encoded.
/// The cache miss would otherwise take a quarter of the time to prepare a write.
pub(super) struct One<R> {
    pub(super) key: Vec<u8>,
    pub(super) rest: R,
    spot: Spot,
}

impl<R> One<R> {
    pub(super) fn new(
        raw: &RawTable,
        key: Result<Vec<u8>, EncodeError>,
        rest: impl FnOnce() -> Result<R, EncodeError>,
    ) -> Result<One<R>, EncodeError> {
        let key = key?;
        let spot = raw.part(&key).records().approach(&key);
        Ok(One { rest: rest()?, key, spot })
    }
}

impl One<()> {
    pub(super) fn of_key(
        raw: &RawTable,
        key: Result<Vec<u8>, EncodeError>,
    ) -> Result<One<()>, EncodeError> {
        One::new(raw, key, || Ok(()))
    }
}

impl<R> Writes for One<R> {
    fn arrive(&self, raw: &RawTable) {
        raw.part(&self.key).records().arrive(self.spot);
    }
}

impl Writes for Packed {}

/// Returns a write of the data in `encoded`. When it is the writer's turn, `apply` writes the data
/// in one go: it gets the expiry. `done` makes the output of the write.
pub(super) fn write<E, T>(
    raw: &RawTable,
    options: Options,
    encoded: Result<E, EncodeError>,
    apply: impl Fn(&mut Target<'_>, &E, Expiry) -> Applied + Send + Sync + 'static,
    done: impl FnOnce(Acked, Previous) -> T + Send + 'static,
) -> Write<T>
where
    E: Writes + Send + Sync + 'static,
{
    let raw = raw.clone();
    Write::new(options, move |options| async move {
        // An encoding error is only returned here, so that callers handle all errors in one place.
        let encoded = encoded?;
        encoded.arrive(&raw);
        let apply = || {
            let mut target = Target::new(&raw);
            apply(&mut target, &encoded, options.expiry)?;
            Ok(target)
        };
        let mut left = options.timeout;
        let target = if options.in_time {
            let begun = Instant::now();
            // `apply` awaits nothing, so the timeout can only end the wait before it.
            let made = timeout(left, raw.in_turn(apply)).await;
            left = left.saturating_sub(begun.elapsed());
            made.map_err(|_| raw.waited_for())??
        } else {
            raw.in_turn(apply).await?
        };
        let (acked, previous) = target.finish(options.ack, left).await?;
        Ok(done(acked, previous))
    })
}

/// Returns a write of many records in one go. If one of them is too large, none is written. `size`
/// returns the size of a key with its value, and `apply` writes one record.
pub(super) fn write_all(
    raw: &RawTable,
    options: Options,
    encoded: Result<Packed, EncodeError>,
    size: fn(&RawTable, &[u8], &[u8]) -> usize,
    apply: fn(&mut Target<'_>, &[u8], &[u8], Expiry) -> Applied,
) -> Write {
    let apply = move |target: &mut Target<'_>, all: &Packed, expiry| {
        // All sizes are checked before the first write, so that a record that is too large leaves
        // nothing half done.
        let sizes = all.iter().map(|(key, value)| size(target.raw, key, value));
        target.raw.check(sizes.max().unwrap_or_default())?;
        all.iter().try_for_each(|(key, value)| apply(target, key, value, expiry))
    };
    write(raw, options, encoded, apply, |acked, _| acked)
}

type Applied = Result<(), WriteError>;
