//! Limits the memory of a long transaction, and tracks whether it still makes progress.
//!
//! A Lua script, or a command such as `SORT` on a large list, can allocate gigabytes or hang. Such
//! a transaction runs on its own thread with a [`Meter`], which calls the [`TransactionSupervisor`]
//! at intervals. The supervisor charges the thread's allocations to the node's memory budget for
//! clients, and halts the transaction if the budget is used up. Each call also counts as progress
//! in [`JobProgress`], which the leader's queue (`sequencer.rs`) polls to detect a request, or
//! *job*, that hangs.
//!
//! Removing data needs temporary memory too, and a user must still be able to delete data when
//! memory is short. So the memory for a *removal* is not charged to the client. It is a [`Loan`]
//! instead, which may exceed the node's limit for a short time.

use crate::memory::{Account, Loan, Memory};
use crate::timeouts::MAX_MEMORY_WAIT_MILLIS;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;
use tombolo_data::{Meter, Supervisor};
use tombolo_io::task;
use tombolo_store::allocated_by_thread;

/// The progress of a long request on the leader, such as a script. The thread that runs this *job*
/// shares it with the task that checks whether the job hangs.
#[derive(Default)]
pub(crate) struct JobProgress {
    /// True if the job has made progress since the last poll.
    has_progressed: AtomicBool,
    /// True once the leader has cancelled the job.
    ///
    /// Invariant: this changes only under the table's lock, where the job checks it before its
    /// commit. So a cancelled job never commits.
    is_cancelled: AtomicBool,
}

impl JobProgress {
    /// Records that the job makes progress. Returns false if the job was cancelled.
    pub(crate) fn report_progress(&self) -> bool {
        self.has_progressed.store(true, Relaxed);
        !self.is_cancelled.load(Relaxed)
    }

    /// Returns true if the job has made progress since the last call.
    pub(crate) fn take_progress(&self) -> bool {
        self.has_progressed.swap(false, Relaxed)
    }

    /// Cancels the job, unless it has made progress since the last poll. Returns true if it was
    /// cancelled. The caller holds the table's lock.
    pub(crate) fn cancel_if_idle(&self) -> bool {
        let is_idle = !self.has_progressed.load(Relaxed);
        self.is_cancelled.store(is_idle, Relaxed);
        is_idle
    }
}

/// Returns the [`Meter`] for a long transaction that this thread is about to run. The meter halts
/// the transaction if it uses too much memory or is cancelled, and reports to `progress` that it is
/// still working.
pub(crate) fn supervised_meter(memory: &Arc<Memory>, progress: Option<&Arc<JobProgress>>) -> Meter {
    Meter::new(Some(Box::new(TransactionSupervisor {
        memory: Arc::clone(memory),
        account: Account::open(memory, || ()),
        before: allocated_by_thread(),
        peak: 0.into(),
        removals: Mutex::new(RemovalMemory {
            ended: 0,
            began_with: None,
            loan: Loan::new(memory, 0),
        }),
        progress: progress.cloned(),
    })))
}

/// Supervises a transaction on the thread that runs it. It gets the thread's memory usage from the
/// allocator, so that nothing is missed: writes, replies, sorted copies, or the heap of a script.
struct TransactionSupervisor {
    memory: Arc<Memory>,
    account: Account,
    /// The bytes that the thread had allocated when the transaction began.
    before: usize,
    /// The most bytes that the transaction has used, or has announced that it will use.
    peak: AtomicUsize,
    removals: Mutex<RemovalMemory>,
    progress: Option<Arc<JobProgress>>,
}

impl TransactionSupervisor {
    /// Returns the bytes that the thread has allocated, and not freed, since the transaction began.
    fn allocated(&self) -> usize {
        allocated_by_thread().wrapping_sub(self.before).cast_signed().max(0) as usize
    }

    /// Covers the memory that the transaction uses for deleting data with a [`Loan`], so that this
    /// memory is not charged to the client. `ahead` is the number of bytes that the transaction is
    /// about to allocate.
    ///
    /// Returns the bytes that the client must still be charged for, as a pair: bytes already
    /// allocated, and bytes of `ahead`. If the node refuses the loan, these are the full amounts.
    fn borrow(&self, ahead: usize) -> (usize, usize) {
        let allocated = self.allocated();
        let mut removals = self.removals.lock();
        let of_allocated = removals.part_of(allocated);
        let of_ahead = removals.began_with.map_or(0, |_| ahead);
        // Double it, because the commit needs about as much memory again.
        let needed = of_allocated.saturating_add(of_ahead).saturating_mul(2);
        if !removals.loan.raise_to(needed) {
            return (allocated, ahead);
        }
        (allocated - of_allocated, ahead - of_ahead)
    }
}

impl Supervisor for TransactionSupervisor {
    fn begin_removal(&self) {
        self.removals.lock().began_with = Some(self.allocated());
    }

    fn end_removal(&self, kept: usize) {
        let mut removals = self.removals.lock();
        removals.ended = removals.part_of(self.allocated()).saturating_sub(kept);
        removals.began_with = None;
    }

    fn allows(&self, ahead: usize) -> bool {
        let (allocated, ahead) = self.borrow(ahead);
        let peak = self.peak.load(Relaxed).max(allocated.saturating_add(ahead));
        self.peak.store(peak, Relaxed);
        // Reserve twice the peak, because the commit and the reply need about as much memory again.
        let promised = peak.saturating_mul(2) - allocated;
        for _ in 0..MAX_MEMORY_WAIT_MILLIS {
            if self.account.set_usage_and_promise(allocated, promised).is_err() {
                return false;
            }
            // Clients that were disconnected to free memory for this transaction need a moment to
            // release it.
            if !self.memory.is_being_freed() {
                break;
            }
            task::sleep(Duration::from_millis(1));
        }
        self.progress.as_ref().is_none_or(|progress| progress.report_progress())
    }

    fn free_memory(&self) -> usize {
        self.memory.left_for_clients() / 2
    }
}

/// The bytes that a transaction has allocated in order to delete data. A *removal* is the period
/// between `begin_removal` and `end_removal`. Its memory is not charged to the client, so that
/// deletes work even when memory is full.
struct RemovalMemory {
    /// The memory that the transaction's finished deletes still use.
    ended: usize,
    /// The transaction's memory when the current delete began. `None` while nothing is being
    /// deleted.
    began_with: Option<usize>,
    loan: Loan,
}

impl RemovalMemory {
    /// Returns how many of the transaction's `allocated` bytes it has allocated in order to delete
    /// data.
    fn part_of(&self, allocated: usize) -> usize {
        (self.ended + allocated).saturating_sub(self.began_with.unwrap_or(allocated)).min(allocated)
    }
}
