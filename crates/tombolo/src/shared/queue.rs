//! The requests that wait at a leader while a long call runs without the table's lock.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tombolo_core::{Incarnation, Request};

/// A request, with the node that is to get its reply.
pub(crate) type Job = (Incarnation, Request);

/// The requests that wait, in the order in which they came. The askers limit their number.
#[derive(Default)]
pub(crate) struct Queue {
    waiting: Mutex<VecDeque<Job>>,
    /// True while a thread works through the queue. It changes only under the lock of `waiting`.
    is_busy: AtomicBool,
}

impl Queue {
    /// Returns true while requests have to wait.
    #[inline]
    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy.load(Relaxed)
    }

    /// Adds a request. Returns true if the caller must start a thread that calls [`Queue::next`].
    pub(crate) fn push(&self, job: Job) -> bool {
        let mut waiting = self.waiting.lock();
        waiting.push_back(job);
        !self.is_busy.swap(true, Relaxed)
    }

    /// Takes the next request. With `None` the thread's work is over.
    pub(crate) fn next(&self) -> Option<Job> {
        let mut waiting = self.waiting.lock();
        let job = waiting.pop_front();
        self.is_busy.store(job.is_some(), Relaxed);
        job
    }
}
