//! The turns that connections take at the processor, so that a busy one starves no other.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, Weak};
use std::thread::available_parallelism;

use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tombolo_data::Allowance;

use crate::lock::lock;

/// Least number of threads on which the long reads of one user run at the same time.
const MIN_THREADS_PER_USER: usize = 2;

/// A 32nd of [`Allowance::SHORT`].
const REDUCED_ALLOWANCE: Allowance = Allowance::Fixed(1 << 12);

pub(crate) struct Scheduler {
    /// Held by the busy connections that wait for the next round of the scheduler: one for each of
    /// its threads.
    yield_queue: Semaphore,
    /// The threads of each user that has long work.
    of_users: Mutex<HashMap<String, Weak<Semaphore>>>,
    threads: usize,
    /// Has a clone for each long read that runs or waits.
    long_reads: Arc<()>,
}

impl Default for Scheduler {
    fn default() -> Scheduler {
        let threads =
            (available_parallelism().map_or(1, NonZeroUsize::get) / 2).max(MIN_THREADS_PER_USER);
        let workers = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        Scheduler {
            yield_queue: Semaphore::new(workers),
            of_users: Mutex::default(),
            threads,
            long_reads: Arc::default(),
        }
    }
}

impl Scheduler {
    /// Lets other tasks run. On each thread busy connections pass one at a time, so that a quiet
    /// one waits for the turn of one of them, however many there are.
    pub(crate) async fn yield_turn(&self) {
        let _first = self.yield_queue.acquire().await;
        tokio::task::yield_now().await;
    }

    /// Returns the work that a command may do on the thread of its connection. It shrinks while
    /// long reads run, so that a crowd of connections does not spend a full one each in vain.
    #[inline]
    pub(crate) fn allowance(&self) -> Allowance {
        if Arc::strong_count(&self.long_reads) > 1 { REDUCED_ALLOWANCE } else { Allowance::SHORT }
    }

    /// Returns the [allowance](Scheduler::allowance) of a command that runs under the same hold of a
    /// table's lock as earlier ones, which have `spent` so many units. Together they get no more
    /// than [`Allowance::SHORT`].
    #[inline]
    pub(crate) fn allowance_after(&self, spent: u64) -> Allowance {
        let units = |(Allowance::Fixed(units) | Allowance::Proportional(units))| units;
        Allowance::Fixed(units(self.allowance()).min(units(Allowance::SHORT).saturating_sub(spent)))
    }

    /// Waits until `user` may occupy another thread. The long reads of one user never wait for
    /// those of another.
    pub(crate) async fn reserve_thread(&self, user: &str) -> (OwnedSemaphorePermit, Arc<()>) {
        let counted = Arc::clone(&self.long_reads);
        let threads = {
            let mut of_users = lock(&self.of_users);
            of_users.retain(|_, threads| threads.strong_count() > 0);
            of_users.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
                let threads = Arc::new(Semaphore::new(self.threads));
                of_users.insert(user.to_owned(), Arc::downgrade(&threads));
                threads
            })
        };
        (threads.acquire_owned().await.expect("the semaphore is never closed"), counted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn commands_get_less_of_their_thread_while_a_long_read_runs() {
        let scheduler = Scheduler::default();
        let read = scheduler.reserve_thread("ada").await;
        assert_eq!(scheduler.allowance(), REDUCED_ALLOWANCE);
        assert_eq!(scheduler.allowance_after(1_000), REDUCED_ALLOWANCE);
        drop(read);
        assert_eq!(scheduler.allowance_after(1_000), Allowance::Fixed((1 << 17) - 1_000));
        assert_eq!(scheduler.allowance(), Allowance::SHORT);
    }
}
