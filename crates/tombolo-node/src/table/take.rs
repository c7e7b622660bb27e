//! Makes operations that take a value out of the table, such as a pop, safe to cancel.
//!
//! # The problem
//!
//! A worker on node B runs `jobs.pop()` in a `select!` with a timeout. The timeout fires and drops
//! the future, but the leader A has already removed the job, and a request cannot be recalled.
//! Without further care, the job would be lost.
//!
//! # The mechanism
//!
//! [`RawTable::take`] keeps the operation in a [`PendingTake`] instead of in the caller's future.
//! If the caller's future is dropped, the operation is *abandoned*: it becomes an
//! [`AbandonedTake`], and a background task finishes it. The value then goes to one of two places:
//!
//! - A caller on this node that makes the same operation meanwhile
//!   [claims](RawTable::claim_abandoned) the value. So the worker's next `pop` gets that very job.
//! - Otherwise the task puts the value back into the table.
//!
//! Invariant: an abandoned value goes to at most one place. If the result of putting it back is
//! uncertain, the possible loss is logged, because a retry could duplicate the value.
//!
//! # Exceptions
//!
//! Entries that were delivered from a stream are not put back, because they stay pending in their
//! consumer group. They can be claimed for a limited time.

use super::RawTable;
use crate::acknowledgement::Ack;
use crate::error::WriteError;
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
use tombolo_io::timer;

type Operation = Pin<Box<dyn Future<Output = Result<AtomicResult, WriteError>> + Send>>;

impl RawTable {
    /// Returns a value that an earlier [`RawTable::take`] of the same `op` has removed from the
    /// table, but could not deliver because its future was dropped. For example, after a cancelled
    /// pop, the next pop gets the element here.
    ///
    /// It waits for such operations if they are still running. Returns `None` if there is no such
    /// value, or if the value was already put back into the table.
    pub async fn claim_abandoned(&self, op: &AtomicOp) -> Option<Box<[u8]>> {
        // A handle with a guard belongs to a callback that cleans up after a node that went down,
        // and must not remove that node's newer records. The value of the cancelled operation may
        // come from such a record, so do not hand it out.
        if self.guard().is_some() && is_undoable(op) {
            return None;
        }
        Some(self.node().abandoned_takes.claim_abandoned(self.id(), op).await?.bytes)
    }

    /// Executes `ops` like [`RawTable::first_result`], where the first operation takes a value from
    /// its key and returns it. If the future is dropped, the value is not lost: it is put back, or
    /// handed to a later caller. Call [`RawTable::claim_abandoned`] first, to receive such a value.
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

    /// Executes `ops` on the leader, and returns the result of the first. A timeout of the
    /// acknowledgements is ignored, because the caller must not lose a value that was removed.
    ///
    /// If the first operation has the condition `Expect::Value(v)` and has made its write, the
    /// result contains `v`, the value that it has taken.
    pub async fn first_result(
        &self,
        ops: &[AtomicOp],
        ack: Ack,
        timeout: Duration,
    ) -> Result<AtomicResult, WriteError> {
        let committed = self.operate(ops, Order::Leader, ack, timeout).await?;
        let is_written = !committed.acked.is_ok_and(|acked| acked.receipt.is_none());
        match (committed.output.into_iter().next().ok_or(WriteError::Lost)?, &ops[0].expect) {
            // A callback that cleans up after a node that went down silently skips that node's
            // newer records. The operation then succeeds without a write, and nothing was taken.
            (AtomicResult::Done(_), Expect::Value(value)) => {
                Ok(AtomicResult::Done(is_written.then(|| value.clone())))
            }
            (result, _) => Ok(result),
        }
    }

    /// Writes a value back to the table, after it was taken for a caller whose future has been
    /// dropped. Does nothing if a later caller gets the value first, through
    /// [`RawTable::claim_abandoned`].
    ///
    /// It retries after errors that are temporary, and that guarantee that nothing was written.
    async fn put_back(&self, abandoned: &AbandonedTake) {
        use WriteError::{MemoryFull, NoLeader, NoMajority, NotReady, Paused};
        loop {
            let mut slot = abandoned.taken.lock().await;
            let Some(taken) = slot.take() else { return };
            match self.undo_taking(&abandoned.op, &taken).await {
                Ok(()) | Err(WriteError::TableDropped) => return,
                Err(MemoryFull | NoLeader | NoMajority(_) | NotReady | Paused) => {}
                Err(WriteError::Refused(Refused::Memory | Refused::Contended)) => {}
                // The write may have taken effect, so do not retry. The element could end up in the
                // list twice, and be handed to two callers.
                Err(error) => return self.report_loss(abandoned, &error),
            }
            *slot = Some(taken);
            // Unlock between attempts, so that a later caller can get the value directly. If the
            // memory is full, putting the value back keeps failing, and only callers that consume
            // elements can free memory.
            drop(slot);
            timer::sleep(PUT_BACK_RETRY_DELAY).await;
        }
    }

    /// Makes the write that reverses `op`: pushes a popped element, or restores a deleted value.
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
                // The pop removed the last element, and the list's TTL with it. Restore both.
                let expire = Edit::Expire(Expiry::KeepOr(left));
                vec![when(Expect::Anything, push), when(Expect::Anything, expire)]
            }
            // Restore the value only if the key is still absent. If somebody has written the key
            // since, that write would have replaced the value anyway.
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

/// A running operation that takes a value out of the table, such as a pop, and whose caller still
/// waits. The caller polls the operation, but does not own it. So a background task can finish the
/// operation if the caller's future is dropped.
struct PendingTake {
    table: RawTable,
    ops: Arc<[AtomicOp]>,
    expires: Option<SystemTime>,
    /// The operation, and the waker of its caller. `None` once the operation has finished or was
    /// abandoned.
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

/// Hands a running operation over to a background task when the caller's future is dropped, so that
/// the value which the operation takes is not lost.
struct AbandonOnDrop {
    take: Arc<PendingTake>,
    /// The operation's number in [`PendingTakes`]. `None` if its value cannot be put back, so that
    /// it is not registered there.
    number: Option<u64>,
}

impl Drop for AbandonOnDrop {
    fn drop(&mut self) {
        // Add the operation to the list of those without a caller before removing it from the
        // running ones, so that a node that shuts down always finds it in one of the two lists.
        self.take.abandon();
        if let Some(number) = self.number {
            self.take.table.node().abandoned_takes.remove_pending(number);
        }
    }
}

impl AbandonableOperation for PendingTake {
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
                // `lend` returns a handle without the guard of a clean-up callback. Such a guard
                // restricts writes, and could refuse this one.
                table.lend().put_back(&abandoned).await;
            } else {
                // Drop the handle before the wait, because it would keep the node running.
                drop(table);
                let _ = timer::timeout(UNCLAIMED_ENTRIES_TTL, abandoned.emptied.cancelled()).await;
            }
            abandoned_takes.remove(&abandoned);
        });
    }
}

/// The value that an operation has taken from a key.
struct TakenValue {
    bytes: Box<[u8]>,
    /// The expiry that the key had.
    expires: Option<SystemTime>,
}

/// An operation such as a pop whose caller's future was dropped, with the value that it has taken
/// out of the table. The value goes to a later caller, or is put back.
struct AbandonedTake {
    table: TableId,
    op: AtomicOp,
    /// The value, until a later caller gets it or it is put back into the table.
    ///
    /// The mutex is locked while the operation runs, and during each attempt to put the value back.
    /// It is fair, so a caller that already waits for the value gets it before the first such
    /// attempt.
    taken: Arc<FairMutex<Option<TakenValue>>>,
    /// Held by the one caller that waits for the value in `taken`. Other callers skip this
    /// operation instead of queueing behind that caller, whose future might never be polled again.
    claimant: FairMutex<()>,
    /// Fires once there is no value left to hand out: the operation has taken nothing, or a later
    /// caller has received the value.
    emptied: CancellationToken,
}

type TakesOfKey = Vec<Arc<AbandonedTake>>;

/// A running operation that can be handed over to a background task.
trait AbandonableOperation: Send + Sync {
    /// Detaches the operation from its caller, unless it has finished. It becomes an
    /// [`AbandonedTake`], which a background task finishes.
    fn abandon(&self);
}

/// The running pops and deletes of a node. A shutdown hands them over to background tasks while the
/// node still runs, so that their values can be put back into their tables.
#[derive(Default)]
struct PendingTakes {
    by_number: BTreeMap<u64, Arc<dyn AbandonableOperation>>,
    latest: u64,
    is_closed: bool,
}

/// A node's operations that take a value out of a table, such as pops. It has those whose caller's
/// future was dropped (the *abandoned* ones), and the running ones to which that may still happen.
#[derive(Default)]
pub(crate) struct AbandonedTakes {
    /// The abandoned operations on each key, oldest first.
    by_key: Mutex<HashMap<Vec<u8>, TakesOfKey>>,
    pending: Mutex<PendingTakes>,
}

impl AbandonedTakes {
    /// Registers a running operation, and returns its number. Returns `None` if the node is
    /// shutting down.
    fn add_pending(&self, take: Arc<dyn AbandonableOperation>) -> Option<u64> {
        let mut pending = self.pending.lock();
        let number = (!pending.is_closed).then_some(pending.latest + 1)?;
        pending.latest = number;
        pending.by_number.insert(number, take);
        Some(number)
    }

    fn remove_pending(&self, number: u64) {
        self.pending.lock().by_number.remove(&number);
    }

    /// Takes all running operations from their callers, so that background tasks put their values
    /// back, and refuses new operations. A shutdown calls this early, because a future that is
    /// dropped after the node has stopped could not put its value back.
    pub(crate) fn abandon_pending(&self) {
        let closed = PendingTakes { is_closed: true, ..PendingTakes::default() };
        let pending = std::mem::replace(&mut *self.pending.lock(), closed);
        pending.by_number.values().for_each(|take| take.abandon());
    }

    /// Registers an operation that is still running, but whose caller's future was dropped. Returns
    /// the new entry, and the lock on its `taken` field. Store the operation's value through that
    /// lock.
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
        let of_key = all.get_mut(&abandoned.op.key).expect("an abandoned take is removed once");
        of_key.retain(|other| !Arc::ptr_eq(other, abandoned));
        if of_key.is_empty() {
            all.remove(&abandoned.op.key);
        }
    }

    fn any(&self, matches: impl Fn(&AtomicOp) -> bool) -> bool {
        self.by_key.lock().values().flatten().any(|abandoned| matches(&abandoned.op))
    }

    /// Finds the operations that equal `op` and whose callers were dropped. Waits for each, oldest
    /// first, and returns the first value that has not been put back into the table.
    ///
    /// Suppose that a loop calls `pop` with a short timeout, and so keeps dropping its futures.
    /// Thanks to this method, the loop still gets the elements of a list in order. That works even
    /// if the timeout is shorter than a round trip to the leader.
    async fn claim_abandoned(&self, table: TableId, op: &AtomicOp) -> Option<TakenValue> {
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

/// Returns true if the value of `op` can be put back. That is false for entries delivered from a
/// stream, which stay pending in their consumer group.
fn is_undoable(op: &AtomicOp) -> bool {
    matches!(op.edit, Edit::Pop(_) | Edit::Delete)
}

/// Returns true if a pop or delete was cancelled, and its value may still have to be put back into
/// its table.
pub(crate) fn is_putting_back(abandoned_takes: &AbandonedTakes) -> bool {
    abandoned_takes.any(is_undoable)
}
