//! The overseer of a long transaction: it grants memory, and notes progress.

use super::queue::Job;
use crate::memory::{Account, Memory};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tombolo_data::{Meter, Overseer};
use tombolo_store::allocated_by_thread;

/// Number of milliseconds for which a transaction waits until closed accounts are empty.
const WAITS: usize = 200;

/// Watches a transaction on the thread that runs it. It asks the allocator what the thread holds,
/// so that nothing is left out: writes, replies, sorted copies, the memory of scripts.
struct Oversight {
    memory: Arc<Memory>,
    account: Account,
    /// The thread's count of bytes at the beginning.
    before: usize,
    /// The most that the transaction has had or announced, in bytes.
    most: AtomicUsize,
    job: Option<Arc<Job>>,
}

/// Returns the meter for a long transaction that this thread is about to run.
pub(crate) fn overseen(memory: &Arc<Memory>, job: Option<&Arc<Job>>) -> Meter {
    Meter::new(Some(Box::new(Oversight {
        memory: Arc::clone(memory),
        account: Account::open(memory, || ()),
        before: allocated_by_thread(),
        most: 0.into(),
        job: job.cloned(),
    })))
}

impl Overseer for Oversight {
    fn allows(&self, ahead: usize) -> bool {
        let held = allocated_by_thread().wrapping_sub(self.before).cast_signed().max(0) as usize;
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
            std::thread::sleep(Duration::from_millis(1));
        }
        self.job.as_ref().is_none_or(|job| job.goes_on())
    }

    fn room(&self) -> usize {
        self.memory.left_for_clients() / 2
    }
}
