//! Operations that take something from a key, and must not lose it when their future is dropped.
//!
//! A request cannot be called back from the leader. So the node finishes the operation. Its result
//! goes to a caller that asks for the same meanwhile, or else back into the table.

use super::RawTable;
use crate::error::WriteError;
use crate::receipt::Ack;
use crate::timeouts::{PUT_BACK_RETRY_DELAY, PUT_BACK_TIMEOUT, UNCLAIMED_ENTRIES_TTL};
use foldhash::HashMap;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, SystemTime};
use tokio::sync::{Mutex as FairMutex, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;
use tombolo_core::{Refused, TableId};
use tombolo_data::{AtomicOp, AtomicResult, Edit, Expect, Expiry, Order};
use tombolo_platform::timer;

type Operation = Pin<Box<dyn Future<Output = Result<AtomicResult, WriteError>> + Send>>;

impl RawTable {
    /// Returns what this operation has taken for a future that was dropped, if that is not back.
    pub async fn claim_abandoned(&self, op: &AtomicOp) -> Option<Box<[u8]>> {
        // The stray may be a record that a clean-up must spare.
        if self.guard().is_some() && is_undoable(op) {
            return None;
        }
        Some(self.node().abandoned_takes.claim_abandoned(self.id(), op).await?.bytes)
    }

    /// Does the same as [`RawTable::first_result`], for a first operation that takes something from
    /// its key and returns it. Call [`RawTable::claim_abandoned`] before.
    pub async fn take(
        &self,
        ops: Arc<[AtomicOp]>,
        ack: Ack,
        timeout: Duration,
    ) -> Result<AtomicResult, WriteError> {
        let can_put_back = is_undoable(&ops[0]);
        let expiry = || self.read_transaction(|at| at.value(&ops[0].key, |value| value.expires()));
        let expires = can_put_back.then(expiry).flatten();
        let table = self.clone();
        let owned = Arc::clone(&ops);
        let operation = Box::pin(async move { table.first_result(&owned, ack, timeout).await });
        let pending = Mutex::new(Some((operation as Operation, Waker::noop().clone())));
        let take = Arc::new(PendingTake { table: self.clone(), ops, expires, pending });
        let add = || self.node().abandoned_takes.add_pending(Arc::clone(&take) as _);
        let number = can_put_back.then(|| add().ok_or(WriteError::Stopped)).transpose()?;
        let caller = AbandonOnDrop { take, number };
        poll_fn(|context| caller.take.poll(context)).await
    }

    /// Has the leader execute operations. Returns the result of the first, even if a slow node has
    /// not acknowledged them in time. An operation that expects a value has that as its result.
    pub async fn first_result(
        &self,
        ops: &[AtomicOp],
        ack: Ack,
        timeout: Duration,
    ) -> Result<AtomicResult, WriteError> {
        let committed = self.operate(ops, Order::Leader, ack, timeout).await?;
        let is_written = !committed.acked.is_ok_and(|acked| acked.receipt.is_none());
        match (committed.output.into_iter().next().ok_or(WriteError::Lost)?, &ops[0].expect) {
            // Without a write, the clean-up after a node has spared the record.
            (AtomicResult::Done(_), Expect::Value(value)) => {
                Ok(AtomicResult::Done(is_written.then(|| value.clone())))
            }
            (result, _) => Ok(result),
        }
    }

    /// Puts the value of a stray back, unless an heir comes first.
    async fn put_back(&self, abandoned: &AbandonedTake) {
        use WriteError::{MemoryFull, NoLeader, NoMajority, NotReady, Paused};
        loop {
            let mut slot = abandoned.taken.lock().await;
            let Some(taken) = slot.take() else { return };
            match self.undo_taking(&abandoned.op, &taken).await {
                Ok(()) | Err(WriteError::TableDropped) => return,
                Err(MemoryFull | NoLeader | NoMajority(_) | NotReady | Paused) => {}
                Err(WriteError::Refused(Refused::Memory | Refused::Contended)) => {}
                // After an uncertain attempt, a second one could give an element to two callers.
                Err(error) => return self.report_loss(abandoned, &error),
            }
            *slot = Some(taken);
            // An heir must get its turn: on a full node, only the workers can make room.
            drop(slot);
            timer::sleep(PUT_BACK_RETRY_DELAY).await;
        }
    }

    async fn undo_taking(&self, op: &AtomicOp, taken: &TakenValue) -> Result<(), WriteError> {
        let when = |expect, edit| AtomicOp { expect, ..AtomicOp::new(&op.key[..], edit) };
        let value = taken.bytes.clone();
        let ops = match (&op.edit, taken.expires) {
            (Edit::Pop(end), None) => vec![when(Expect::Anything, Edit::Push(*end, value))],
            (Edit::Pop(end), Some(expires)) => {
                let push = Edit::Push(*end, value);
                let onto_rest = [when(Expect::Present, push.clone())];
                let pushed = self.first_result(&onto_rest, Ack::Local, PUT_BACK_TIMEOUT).await?;
                let left = self.time_until(expires);
                if matches!(pushed, AtomicResult::Done(_)) || left.is_zero() {
                    return Ok(());
                }
                // The expiry has gone with the last element.
                let expire = Edit::Expire(Expiry::KeepOr(left));
                vec![when(Expect::Anything, push), when(Expect::Anything, expire)]
            }
            // A value that was written meanwhile would have replaced this one.
            (_, expires) => vec![when(Expect::Absent, Edit::Put { value, expiry: expires.into() })],
        };
        self.first_result(&ops, Ack::Local, PUT_BACK_TIMEOUT).await.map(drop)
    }

    fn report_loss(&self, abandoned: &AbandonedTake, error: &WriteError) {
        let key = self.key_text(&abandoned.op.key);
        tracing::error!(table = self.name(), key, %error, "a cancelled call removed a value and \
            could not put it back; the value may be lost");
    }
}

/// An operation that the node finishes if its caller is gone.
struct PendingTake {
    table: RawTable,
    ops: Arc<[AtomicOp]>,
    expires: Option<SystemTime>,
    /// The operation and the waker of its caller. `None` once it has ended or is a stray.
    pending: Mutex<Option<(Operation, Waker)>>,
}

impl PendingTake {
    fn poll(&self, context: &mut Context<'_>) -> Poll<Result<AtomicResult, WriteError>> {
        let mut pending = self.pending.lock();
        let Some((operation, waker)) = &mut *pending else {
            return Poll::Ready(Err(WriteError::Stopped));
        };
        waker.clone_from(context.waker());
        let result = ready!(operation.as_mut().poll(context));
        *pending = None;
        Poll::Ready(result)
    }
}

/// Abandons an operation when its caller's future is dropped.
struct AbandonOnDrop {
    take: Arc<PendingTake>,
    /// The number as a taker. `None` if a leaving node could put nothing back.
    number: Option<u64>,
}

impl Drop for AbandonOnDrop {
    fn drop(&mut self) {
        // In this order a leaving node finds the operation as a taker or as a stray.
        self.take.abandon();
        if let Some(number) = self.number {
            self.take.table.node().abandoned_takes.remove_pending(number);
        }
    }
}

impl Abandon for PendingTake {
    fn abandon(&self) {
        let mut pending = self.pending.lock();
        let Some((operation, caller)) = pending.take() else { return };
        let table = self.table.clone();
        let abandoned_takes = Arc::clone(&table.node().abandoned_takes);
        let op = AtomicOp::new(&self.ops[0].key[..], self.ops[0].edit.clone());
        let (abandoned, mut result) = abandoned_takes.add(table.id(), op);
        drop(pending);
        caller.wake();
        let expires = self.expires;
        self.table.engine().spawn(async move {
            match operation.await {
                Ok(AtomicResult::Done(Some(bytes))) => {
                    *result = Some(TakenValue { bytes, expires })
                }
                Err(error) if !error.is_undone() => table.report_loss(&abandoned, &error),
                Ok(_) | Err(_) => abandoned.emptied.cancel(),
            }
            drop(result);
            if is_undoable(&abandoned.op) {
                // No guard may keep a value from going back.
                table.lend().put_back(&abandoned).await;
            } else {
                // The table would keep the node running.
                drop(table);
                let _ = timer::timeout(UNCLAIMED_ENTRIES_TTL, abandoned.emptied.cancelled()).await;
            }
            abandoned_takes.remove(&abandoned);
        });
    }
}

// MERGED: Strays: values that were taken from a table for a caller that has dropped its future.

/// The result of an operation that has taken something from a key.
struct TakenValue {
    bytes: Box<[u8]>,
    /// The expiry that the key had.
    expires: Option<SystemTime>,
}

/// An operation whose caller is gone.
struct AbandonedTake {
    table: TableId,
    op: AtomicOp,
    /// Locked while the operation, or an attempt to undo it, is under way. The lock is fair, so an
    /// heir that has waited for the operation comes before the undoing.
    taken: Arc<FairMutex<Option<TakenValue>>>,
    /// Held by the one caller that waits for `taken`. So a future that is not polled holds up no
    /// other caller.
    claimant: FairMutex<()>,
    /// Cancelled once `taken` is known to stay empty.
    emptied: CancellationToken,
}

type TakesOfKey = Vec<Arc<AbandonedTake>>;

/// An operation whose caller is still there.
trait Abandon: Send + Sync {
    /// Makes the operation a stray, unless its caller has the result.
    fn abandon(&self);
}

#[derive(Default)]
struct PendingTakes {
    by_number: BTreeMap<u64, Arc<dyn Abandon>>,
    latest: u64,
    is_closed: bool,
}

/// The strays of a node, and the operations that may become some.
#[derive(Default)]
pub(crate) struct AbandonedTakes {
    /// The oldest of each key comes first.
    by_key: Mutex<HashMap<Vec<u8>, TakesOfKey>>,
    pending: Mutex<PendingTakes>,
}

impl AbandonedTakes {
    /// Adds a taker, and returns its number. `None` if the node is leaving.
    fn add_pending(&self, take: Arc<dyn Abandon>) -> Option<u64> {
        let mut pending = self.pending.lock();
        let number = (!pending.is_closed).then_some(pending.latest + 1)?;
        pending.latest = number;
        pending.by_number.insert(number, take);
        Some(number)
    }

    fn remove_pending(&self, number: u64) {
        self.pending.lock().by_number.remove(&number);
    }

    /// Abandons all takers, and admits no more. A future that is dropped after the end of the node
    /// could not put its value back.
    pub(crate) fn abandon_pending(&self) {
        let closed = PendingTakes { is_closed: true, ..PendingTakes::default() };
        let pending = std::mem::replace(&mut *self.pending.lock(), closed);
        pending.by_number.values().for_each(|take| take.abandon());
    }

    /// Adds an operation that is under way. Returns it with the place for its result.
    fn add(
        &self,
        table: TableId,
        op: AtomicOp,
    ) -> (Arc<AbandonedTake>, OwnedMutexGuard<Option<TakenValue>>) {
        let taken = Arc::new(FairMutex::new(None));
        let result = Arc::clone(&taken).try_lock_owned().expect("the lock is new");
        let emptied = CancellationToken::new();
        let abandoned =
            Arc::new(AbandonedTake { table, op, taken, claimant: FairMutex::default(), emptied });
        self.by_key
            .lock()
            .entry(abandoned.op.key.clone())
            .or_default()
            .push(Arc::clone(&abandoned));
        (abandoned, result)
    }

    fn remove(&self, abandoned: &Arc<AbandonedTake>) {
        let mut all = self.by_key.lock();
        let of_key = all.get_mut(&abandoned.op.key).expect("a stray is removed once");
        of_key.retain(|other| !Arc::ptr_eq(other, abandoned));
        if of_key.is_empty() {
            all.remove(&abandoned.op.key);
        }
    }

    fn any(&self, matches: impl Fn(&AtomicOp) -> bool) -> bool {
        self.by_key.lock().values().flatten().any(|abandoned| matches(&abandoned.op))
    }

    /// Waits for the strays of the same operation, and returns the first value that is not put
    /// back. So a loop that drops its futures keeps the order of a list. It also makes progress if
    /// no single future lasts for a round trip.
    async fn claim_abandoned(
        &self,
        table: TableId,
        op: &AtomicOp,
    ) -> Option<TakenValue> {
        let of_key = self.by_key.lock().get(&op.key)?.clone();
        for abandoned in
            of_key.iter().filter(|abandoned| abandoned.table == table && abandoned.op == *op)
        {
            let Ok(_alone) = abandoned.claimant.try_lock() else { continue };
            if let Some(taken) = abandoned.taken.lock().await.take() {
                abandoned.emptied.cancel();
                return Some(taken);
            }
        }
        None
    }
}

/// Returns false for the delivery of entries, which stay pending in their stream.
fn is_undoable(op: &AtomicOp) -> bool {
    matches!(op.edit, Edit::Pop(_) | Edit::Delete)
}

/// Returns true if values may still have to be put back.
pub(crate) fn is_putting_back(abandoned_takes: &AbandonedTakes) -> bool {
    abandoned_takes.any(is_undoable)
}
