//! The requests that wait at a leader while a long call runs without the table's lock.

use crate::clock::steady;
use crate::memory::{Account, Memory};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use tombolo_core::{Incarnation, Millis, Request, RequestId};

/// A request that waits, or is being executed.
pub(crate) struct Job {
    /// The node that is to get the reply.
    pub(crate) asker: Incarnation,
    pub(crate) request: Request,
    /// Time of the last progress, by the steady clock.
    progress: AtomicU64,
    /// True once the leader has given the job up. It changes only under the table's lock.
    is_abandoned: AtomicBool,
    _memory: Account,
}

impl Job {
    pub(crate) fn new(asker: Incarnation, request: Request, memory: &Arc<Memory>) -> Arc<Job> {
        let account = Account::of_peers(memory);
        let _ = account.hold(request.call.len());
        let progress = steady().0.into();
        Arc::new(Job { asker, request, progress, is_abandoned: false.into(), _memory: account })
    }

    /// Notes that the job makes progress. Returns false if it was given up.
    pub(crate) fn goes_on(&self) -> bool {
        self.progress.store(steady().0, Relaxed);
        !self.is_abandoned()
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Relaxed)
    }

    /// Time of the last progress, by the steady clock.
    pub(crate) fn progress(&self) -> Millis {
        Millis(self.progress.load(Relaxed))
    }
}

/// The jobs of a table, in the order in which they came. The askers limit their number.
#[derive(Default)]
pub(crate) struct Queue {
    /// The job that is being executed, followed by those that wait.
    jobs: Mutex<VecDeque<Arc<Job>>>,
    /// True while there are jobs. It changes only under their lock.
    is_busy: AtomicBool,
    /// The jobs that were given up, and whose threads have not come back.
    hanging: Mutex<Vec<Arc<Job>>>,
}

impl Queue {
    /// Returns true while requests have to wait.
    #[inline]
    pub(crate) fn is_busy(&self) -> bool {
        self.is_busy.load(Relaxed)
    }

    /// Adds a job. Returns true if it is the first: the caller must then start a thread for it.
    pub(crate) fn push(&self, job: &Arc<Job>) -> bool {
        let mut jobs = self.jobs.lock();
        jobs.push_back(Arc::clone(job));
        !self.is_busy.swap(true, Relaxed)
    }

    /// Drops the attempts of a request that have not begun.
    pub(crate) fn withdraw(&self, id: RequestId) {
        let mut is_running = true;
        self.jobs.lock().retain(|job| std::mem::take(&mut is_running) || job.request.id != id);
    }

    /// Drops the waiting attempts that ask the same as the running job, and returns the latest.
    pub(crate) fn take_repeats(&self, running: &Arc<Job>) -> Option<Arc<Job>> {
        let asks = |job: &Job| (job.request.id, job.request.is_recall);
        let mut repeats = Vec::new();
        let mut jobs = self.jobs.lock();
        if !running.is_abandoned() {
            jobs.retain(|job| {
                let is_repeat = asks(job) == asks(running) && !Arc::ptr_eq(job, running);
                repeats.extend(is_repeat.then(|| Arc::clone(job)));
                !is_repeat
            });
        }
        repeats.into_iter().max_by_key(|job| job.request.attempt)
    }

    /// Ends a job, and returns the next one. With `None` the thread's work is over.
    pub(crate) fn after(&self, done: &Arc<Job>) -> Option<Arc<Job>> {
        let mut jobs = self.jobs.lock();
        if done.is_abandoned() {
            self.hanging.lock().retain(|job| !Arc::ptr_eq(job, done));
            return None;
        }
        jobs.pop_front();
        self.is_busy.store(!jobs.is_empty(), Relaxed);
        jobs.front().inspect(|next| _ = next.goes_on()).cloned()
    }

    /// Gives up the running job if it has made no progress since `since`. Returns it, followed by
    /// the jobs that waited. The caller holds the table's lock.
    pub(super) fn abandon(&self, since: Millis) -> VecDeque<Arc<Job>> {
        let mut jobs = self.jobs.lock();
        let Some(running) = jobs.front().filter(|job| job.progress() < since) else {
            return VecDeque::new();
        };
        running.is_abandoned.store(true, Relaxed);
        self.hanging.lock().push(Arc::clone(running));
        self.is_busy.store(false, Relaxed);
        std::mem::take(&mut jobs)
    }

    /// Time of the last progress of the oldest job that hangs.
    pub(crate) fn hangs_since(&self) -> Option<Millis> {
        self.hanging.lock().first().map(|job| job.progress())
    }
}
