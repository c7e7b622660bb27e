//! The turns that connections take at the processor, so that a busy one starves no other.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, Weak};
use std::thread::available_parallelism;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::lock::lock;

/// Least number of threads on which the long reads of one user run at the same time.
const THREADS: usize = 2;

pub(crate) struct Turns {
    /// Held by the one busy connection that waits for the next round of the scheduler.
    line: tokio::sync::Mutex<()>,
    /// The threads of each user that has long work.
    of_users: Mutex<HashMap<String, Weak<Semaphore>>>,
    threads: usize,
}

impl Default for Turns {
    fn default() -> Turns {
        let threads = (available_parallelism().map_or(1, NonZeroUsize::get) / 2).max(THREADS);
        Turns { line: tokio::sync::Mutex::default(), of_users: Mutex::default(), threads }
    }
}

impl Turns {
    /// Lets other tasks run. Busy connections pass one at a time, so that a quiet one waits for the
    /// turn of one of them, however many there are.
    pub(crate) async fn give_way(&self) {
        let _first = self.line.lock().await;
        tokio::task::yield_now().await;
    }

    /// Waits until `user` may occupy another thread. The long reads of one user never wait for
    /// those of another.
    pub(crate) async fn of_thread(&self, user: &str) -> OwnedSemaphorePermit {
        let threads = {
            let mut of_users = lock(&self.of_users);
            of_users.retain(|_, threads| threads.strong_count() > 0);
            of_users.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
                let threads = Arc::new(Semaphore::new(self.threads));
                of_users.insert(user.to_owned(), Arc::downgrade(&threads));
                threads
            })
        };
        threads.acquire_owned().await.expect("the semaphore is never closed")
    }
}
