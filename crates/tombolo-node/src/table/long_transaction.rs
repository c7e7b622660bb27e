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
const WAITS: usize = 200;

/// The signs of life of a long job.
#[derive(Default)]
pub(crate) struct Progress {
    /// True if the job has gone on since the last look.
    has_news: AtomicBool,
    /// True once the leader has given the job up. It changes only under the table's lock.
    is_given_up: AtomicBool,
}

impl Progress {
    /// Notes that the job makes progress. Returns false if it was given up.
    pub(crate) fn goes_on(&self) -> bool {
        self.has_news.store(true, Relaxed);
        !self.is_given_up.load(Relaxed)
    }

    /// Returns true if the job has gone on since the last call.
    pub(crate) fn take_news(&self) -> bool {
        self.has_news.swap(false, Relaxed)
    }

    /// Gives the job up, unless it has news. Returns true if it did.
    pub(crate) fn give_up(&self) -> bool {
        let is_idle = !self.has_news.load(Relaxed);
        self.is_given_up.store(is_idle, Relaxed);
        is_idle
    }
}

/// Watches a transaction on the thread that runs it. It asks the allocator what the thread holds,
/// so that nothing is left out: writes, replies, sorted copies, the memory of scripts.
struct Oversight {
    memory: Arc<Memory>,
    account: Account,
    /// The thread's count of bytes at the beginning.
    before: usize,
    /// The most that the transaction has had or announced, in bytes.
    most: AtomicUsize,
    removals: Mutex<Removals>,
    progress: Option<Arc<Progress>>,
}

/// The part of a transaction's memory that serves to remove data, in bytes.
struct Removals {
    /// Memory of the removals that have ended.
    ended: usize,
    /// Memory of the transaction when the running removal began.
    began_with: Option<usize>,
    loan: Loan,
}

impl Removals {
    /// Returns their part of the transaction's `held` bytes.
    fn part_of(&self, held: usize) -> usize {
        (self.ended + held).saturating_sub(self.began_with.unwrap_or(held)).min(held)
    }
}

/// Returns the meter for a long transaction that this thread is about to run.
pub(crate) fn overseen(memory: &Arc<Memory>, progress: Option<&Arc<Progress>>) -> Meter {
    Meter::new(Some(Box::new(Oversight {
        memory: Arc::clone(memory),
        account: Account::open(memory, || ()),
        before: allocated_by_thread(),
        most: 0.into(),
        removals: Mutex::new(Removals { ended: 0, began_with: None, loan: Loan::new(memory, 0) }),
        progress: progress.cloned(),
    })))
}

impl Oversight {
    fn held(&self) -> usize {
        allocated_by_thread().wrapping_sub(self.before).cast_signed().max(0) as usize
    }

    /// Borrows the memory of removals, if the node can lend it. Returns what is left for the
    /// account: the bytes that are held, and those of `ahead`.
    fn borrow(&self, ahead: usize) -> (usize, usize) {
        let held = self.held();
        let mut removals = self.removals.lock();
        let of_held = removals.part_of(held);
        let of_ahead = removals.began_with.map_or(0, |_| ahead);
        // The commit takes as much again.
        let needed = of_held.saturating_add(of_ahead).saturating_mul(2);
        if !removals.loan.raise_to(needed) {
            return (held, ahead);
        }
        (held - of_held, ahead - of_ahead)
    }
}

impl Supervisor for Oversight {
    fn begin_removal(&self) {
        self.removals.lock().began_with = Some(self.held());
    }

    fn end_removal(&self, kept: usize) {
        let mut removals = self.removals.lock();
        removals.ended = removals.part_of(self.held()).saturating_sub(kept);
        removals.began_with = None;
    }

    fn allows(&self, ahead: usize) -> bool {
        let (held, ahead) = self.borrow(ahead);
        let most = self.most.load(Relaxed).max(held.saturating_add(ahead));
        self.most.store(most, Relaxed);
        // The commit and the way to the client take as much again.
        let promised = most.saturating_mul(2) - held;
        for _ in 0..WAITS {
            if self.account.hold_and_promise(held, promised).is_err() {
                return false;
            }
            // Clients that were closed for this one need a moment to free their memory.
            if !self.memory.is_being_freed() {
                break;
            }
            task::sleep(Duration::from_millis(1));
        }
        self.progress.as_ref().is_none_or(|progress| progress.goes_on())
    }

    fn free_memory(&self) -> usize {
        self.memory.left_for_clients() / 2
    }
}
