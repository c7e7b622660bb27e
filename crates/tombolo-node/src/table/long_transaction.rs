//! The overseer of a long transaction: it grants memory, and notes progress.

use crate::memory::{Account, Loan, Memory};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;
use tombolo_data::{Meter, Supervisor};
use tombolo_platform::task;
use tombolo_store::allocated_by_thread;

/// Number of milliseconds for which a transaction waits until closed accounts are empty.
const MAX_MEMORY_WAIT_MILLIS: usize = 200;

/// The signs of life of a long job.
#[derive(Default)]
pub(crate) struct JobProgress {
    /// True if the job has gone on since the last look.
    has_progressed: AtomicBool,
    /// True once the leader has given the job up. It changes only under the table's lock.
    is_cancelled: AtomicBool,
}

impl JobProgress {
    /// Notes that the job makes progress. Returns false if it was given up.
    pub(crate) fn report_progress(&self) -> bool {
        self.has_progressed.store(true, Relaxed);
        !self.is_cancelled.load(Relaxed)
    }

    /// Returns true if the job has gone on since the last call.
    pub(crate) fn take_progress(&self) -> bool {
        self.has_progressed.swap(false, Relaxed)
    }

    /// Gives the job up, unless it has news. Returns true if it did.
    pub(crate) fn cancel_if_idle(&self) -> bool {
        let is_idle = !self.has_progressed.load(Relaxed);
        self.is_cancelled.store(is_idle, Relaxed);
        is_idle
    }
}

/// Returns the meter for a long transaction that this thread is about to run.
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

/// Watches a transaction on the thread that runs it. It asks the allocator what the thread holds,
/// so that nothing is left out: writes, replies, sorted copies, the memory of scripts.
struct TransactionSupervisor {
    memory: Arc<Memory>,
    account: Account,
    /// The thread's count of bytes at the beginning.
    before: usize,
    /// The most that the transaction has had or announced, in bytes.
    peak: AtomicUsize,
    removals: Mutex<RemovalMemory>,
    progress: Option<Arc<JobProgress>>,
}

impl TransactionSupervisor {
    fn allocated(&self) -> usize {
        allocated_by_thread().wrapping_sub(self.before).cast_signed().max(0) as usize
    }

    /// Borrows the memory of removals, if the node can lend it. Returns what is left for the
    /// account: the bytes that are held, and those of `ahead`.
    fn borrow(&self, ahead: usize) -> (usize, usize) {
        let allocated = self.allocated();
        let mut removals = self.removals.lock();
        let of_allocated = removals.part_of(allocated);
        let of_ahead = removals.began_with.map_or(0, |_| ahead);
        // The commit takes as much again.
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
        // The commit and the way to the client take as much again.
        let promised = peak.saturating_mul(2) - allocated;
        for _ in 0..MAX_MEMORY_WAIT_MILLIS {
            if self.account.set_usage_and_promise(allocated, promised).is_err() {
                return false;
            }
            // Clients that were closed for this one need a moment to free their memory.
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

/// The part of a transaction's memory that serves to remove data, in bytes.
struct RemovalMemory {
    /// Memory of the removals that have ended.
    ended: usize,
    /// Memory of the transaction when the running removal began.
    began_with: Option<usize>,
    loan: Loan,
}

impl RemovalMemory {
    /// Returns their part of the transaction's `allocated` bytes.
    fn part_of(&self, allocated: usize) -> usize {
        (self.ended + allocated).saturating_sub(self.began_with.unwrap_or(allocated)).min(allocated)
    }
}
