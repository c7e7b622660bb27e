//! The one way in which a leader orders requests (rules 12 and 17).
//!
//! A [`Sequencer`] has the queue of each table, and the callers of this node. It executes the jobs
//! of a table in the order in which they came: short ones in *rounds* on a task, and a long one as
//! a round of its own on a thread. A [`Backend`] turns a round into facts. There are two: the
//! leases of ordered and eventual tables (`engine/leases.rs`), and the log of strict tables
//! (`strict/log.rs`).
#![cfg_attr(not(feature = "strict"), expect(dead_code, reason = "only the log needs some parts"))]

pub(crate) mod procedures;
pub(crate) mod queue;

pub(crate) use queue::Job;

use crate::blocking::block_in_place;
use crate::memory::Account;
use crate::table::long_transaction::JobProgress;
use crate::table::{Execution, RawTable};
use crate::timeouts::{GROUP_COMMIT_WINDOW, LEADER_TIME_SLICE, LONG_JOB_POLL_INTERVAL};
use parking_lot::Mutex;
use procedures::Procedures;
use queue::{BatchPlan, Callers, JobQueue, QueuedJob};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tombolo_core::{ExecutedReply, Refused, Reply, RequestId, TableId};
use tombolo_data::{Call, Transaction};
use tombolo_platform::task;

/// Size in bytes from which the call of a peer counts for the budget of clients. The asker's own
/// budget covers smaller ones, of which each caller has one.
const LARGE_CALL_BYTES: usize = 4_096;

/// Number of hanging runs from which a table refuses long jobs. Each keeps a thread, and the disks
/// and links of all tables need the same threads.
const MAX_HUNG_CALLS: usize = 4;

/// Size in bytes from which a short job takes milliseconds. A proposal is short at any size.
const LARGE_JOB_BYTES: usize = 256 << 10;

// MERGED: The sequencer as its back ends see it, and what it asks of them.

/// A protocol that makes the rounds of a leader durable, and executes each request at most once.
pub(crate) trait Backend: Sized + Send + Sync + 'static {
    /// The part of a request that only this back end reads.
    type Ticket: Send + Sync;
    /// The detail that a caller gets beside its reply.
    type ReplyDetail: Send;
    /// Work without a call that needs a round. The default value is no work.
    type BackgroundWork: Default + PartialEq + Send;
    /// A round that is computed, and waits for its commit.
    type Computed: Send;

    /// Number of calls in a round from which the next round waits a moment for their callers.
    const GATHER_THRESHOLD: usize = usize::MAX;

    fn sequencer(&self) -> &Sequencer<Self>;

    /// Runs a task until it ends or the node stops. Its panic stops the node.
    fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static);

    /// Returns the term in which this node executes the jobs of a table, or `None` if it executes
    /// none. Jobs of other terms are dropped: their askers learn by themselves that a term is over.
    fn term(&self, table: &RawTable) -> Option<u64>;

    /// Executes and answers a short job that no other waits before, on this thread. Returns false,
    /// and does nothing, if every job needs a round.
    fn execute_at_once(
        self: &Arc<Self>,
        _table: &RawTable,
        _job: &Job<Self::Ticket>,
        _execution: &Execution<'_>,
    ) -> bool {
        false
    }

    /// Waits until a round can be computed. Returns false to have it planned anew.
    fn prepare(self: &Arc<Self>, _batch: &JobBatch<Self>) -> impl Future<Output = bool> + Send {
        async { true }
    }

    /// Executes the jobs of a round. It may block if the round is long, and never otherwise.
    fn compute(self: &Arc<Self>, batch: &mut JobBatch<Self>) -> Self::Computed;

    /// Completes a round, and has its jobs answered. The table's next round begins only after that.
    fn commit(
        self: &Arc<Self>,
        batch: &JobBatch<Self>,
        computed: Self::Computed,
    ) -> impl Future<Output = ()> + Send;

    /// Answers a job with a reply that says nothing about the content of its table.
    fn reply(self: &Arc<Self>, table: &RawTable, job: &Job<Self::Ticket>, reply: Reply);

    /// Notes that a job of the table has begun to hang, or has come back.
    fn note_hanging(self: &Arc<Self>, _table: &RawTable) {}
}

type Queues<B> =
    BTreeMap<TableId, JobQueue<<B as Backend>::Ticket, <B as Backend>::BackgroundWork>>;

/// The requests of one node that go through the back end `B`.
pub(crate) struct Sequencer<B: Backend> {
    procedures: Arc<Procedures>,
    callers: Callers<B::ReplyDetail>,
    /// The tables that have work. Each has one task, which removes its queue when it ends.
    queues: Mutex<Queues<B>>,
}

impl<B: Backend> Sequencer<B> {
    pub(crate) fn new(procedures: Arc<Procedures>) -> Sequencer<B> {
        Sequencer { procedures, callers: Callers::default(), queues: Mutex::default() }
    }

    pub(crate) fn procedures(&self) -> &Arc<Procedures> {
        &self.procedures
    }

    pub(crate) fn callers(&self) -> &Callers<B::ReplyDetail> {
        &self.callers
    }

    /// Executes a job after the earlier ones of its table. Never waits for one of them.
    pub(crate) fn submit(&self, backend: &Arc<B>, table: &RawTable, job: Job<B::Ticket>) {
        let call = job.decode();
        if let Some((number, part)) = call.cancelled_request() {
            let id = RequestId { number, ..job.id };
            if let Some(queue) = self.queues.lock().get_mut(&table.id()) {
                queue.cancel(id, part);
            }
            return backend.reply(table, &job, Reply::Executed(ExecutedReply::default()));
        }
        let is_long = call.is_long;
        let at_once = |execution: &Execution<'_>| backend.execute_at_once(table, &job, execution);
        if !is_long
            && !table.access().is_busy()
            && self.execute(table, job.id, &call, None, at_once)
        {
            return;
        }
        let is_counted = job.id.origin != table.me() && job.call.len() > LARGE_CALL_BYTES;
        let memory = is_counted.then(|| Account::of_peers(table.memory()));
        memory.iter().for_each(|memory| _ = memory.set_usage(job.call.len()));
        self.change(backend, table, |queue| {
            queue.push(QueuedJob { job, is_long, _memory: memory })
        });
    }

    /// Changes the chores of a table. `change` also gets true during the round of a long job.
    pub(crate) fn change_background_work<R>(
        &self,
        backend: &Arc<B>,
        table: &RawTable,
        change: impl FnOnce(&mut B::BackgroundWork, bool) -> R,
    ) -> R {
        self.change(backend, table, |queue| {
            let (background_work, runs_long_job) = queue.background_work();
            change(background_work, runs_long_job)
        })
    }

    /// Changes the queue of a table, and starts its rounds unless they are running.
    fn change<R>(
        &self,
        backend: &Arc<B>,
        table: &RawTable,
        change: impl FnOnce(&mut JobQueue<B::Ticket, B::BackgroundWork>) -> R,
    ) -> R {
        let mut queues = self.queues.lock();
        let queue = queues.entry(table.id()).or_insert_with(|| {
            backend.spawn(run_batches(Arc::clone(backend), table.id()));
            JobQueue::new(table)
        });
        queue.follow(table);
        change(queue)
    }

    /// Calls `execute` with the means to execute the call of the request `id`.
    #[inline]
    fn execute<R>(
        &self,
        table: &RawTable,
        id: RequestId,
        call: &Call<'_>,
        progress: Option<&Arc<JobProgress>>,
        execute: impl FnOnce(&Execution<'_>) -> R,
    ) -> R {
        let run =
            |at: &mut Transaction<'_>, _: &[u8]| self.procedures.run(table, call, progress, at);
        // A caller that has given up must not find its write after a later one.
        let is_wanted = || {
            progress.is_none_or(|progress| progress.report_progress())
                && (id.origin != table.me() || self.callers.has(id))
        };
        execute(&Execution { call, run: &run, is_wanted: &is_wanted })
    }
}

// MERGED: The rounds of one table.

/// The jobs that are committed together: one long job, or else the short ones before that.
pub(crate) struct JobBatch<B: Backend> {
    backend: Arc<B>,
    plan: BatchPlan,
    /// The job of a long round, which has left the queue.
    long: Option<Arc<LongJob<B::Ticket>>>,
    /// Number of the jobs that were executed.
    executed: usize,
}

impl<B: Backend> JobBatch<B> {
    pub(crate) fn table(&self) -> &RawTable {
        &self.plan.table
    }

    pub(crate) fn term(&self) -> u64 {
        self.plan.term
    }

    pub(crate) fn is_long(&self) -> bool {
        self.plan.is_long
    }

    /// Returns true if [`JobBatch::execute`] may find a job.
    pub(crate) fn has_jobs(&self) -> bool {
        self.long.is_some() || self.with_queue(|queue| queue.has_jobs()) == Some(true)
    }

    /// Calls `execute` for one job after the other, until it breaks or the round is over.
    pub(crate) fn execute(
        &mut self,
        mut execute: impl FnMut(&Job<B::Ticket>, &Execution<'_>) -> ControlFlow<()>,
    ) {
        assert_eq!(self.executed, 0, "a round is computed once");
        let sequencer = self.backend.sequencer();
        let mut execute = |job: &Job<B::Ticket>, progress| {
            let table = &self.plan.table;
            sequencer.execute(table, job.id, &job.decode(), progress, |it| execute(job, it))
        };
        if self.plan.is_long {
            self.executed = 1;
            return self
                .long
                .iter()
                .for_each(|it| _ = execute(&it.waiting.job, Some(&it.progress)));
        }
        let began = Instant::now();
        while let Some(waiting) = self.with_queue(|queue| queue.pop(&self.plan)).flatten() {
            self.executed += 1;
            let mut step = || execute(&waiting.job, None);
            let flow = if waiting.job.call.len() > LARGE_JOB_BYTES {
                block_in_place(step)
            } else {
                step()
            };
            if flow.is_break() || began.elapsed() >= LEADER_TIME_SLICE {
                break;
            }
        }
    }

    /// Takes the waiting jobs that `matches` out of the queue. The caller answers them.
    pub(crate) fn take_waiting(
        &self,
        matches: impl Fn(&Job<B::Ticket>) -> bool,
    ) -> impl Iterator<Item = Job<B::Ticket>> {
        self.with_queue(|queue| queue.take(matches)).into_iter().flatten().map(|it| it.job)
    }

    /// Runs a step on the queue of the table. Only a round that was given up may find none.
    fn with_queue<R>(
        &self,
        step: impl FnOnce(&mut JobQueue<B::Ticket, B::BackgroundWork>) -> R,
    ) -> Option<R> {
        self.backend.sequencer().queues.lock().get_mut(&self.plan.table.id()).map(step)
    }

    /// Plans the next round of a table. If there is no work, it removes the queue instead.
    fn next(backend: &Arc<B>, table: TableId) -> Option<JobBatch<B>> {
        let mut queues = backend.sequencer().queues.lock();
        let queue = queues.get_mut(&table).expect("only the table's task removes its queue");
        // The term is read under the lock, so that no job of a later one is dropped.
        let Some(plan) = queue.plan(|table| backend.term(table)) else {
            queues.remove(&table);
            return None;
        };
        Some(JobBatch { backend: Arc::clone(backend), plan, long: None, executed: 0 })
    }

    /// Computes the round of a long job on a thread. `None` if the job has left the queue, or was
    /// refused: it has written nothing then.
    async fn compute_long(&self) -> Option<B::Computed> {
        let JobBatch { backend, plan, .. } = self;
        let table = &plan.table;
        let waiting = self.with_queue(|queue| queue.pop(plan))??;
        let long = Arc::new(LongJob { waiting, progress: Arc::default() });
        let refuse = |refused| {
            self.with_queue(JobQueue::end_batch);
            backend.reply(table, &long.waiting.job, Reply::Refused(refused));
        };
        let procedures = backend.sequencer().procedures();
        if procedures.hanging_on(table.id()) >= MAX_HUNG_CALLS {
            refuse(Refused::Overdue);
            return None;
        }
        let mut batch = JobBatch {
            backend: Arc::clone(backend),
            plan: plan.clone(),
            long: Some(Arc::clone(&long)),
            executed: 0,
        };
        let mut thread =
            task::spawn_blocking(move || Arc::clone(&batch.backend).compute(&mut batch));
        // Looks are counted, and not the time: a process that stood still has made no progress.
        let mut idle = Duration::ZERO;
        while idle < procedures.overdue_after() || !table.cancel_if_idle(&long.progress) {
            if let Ok(computed) = timeout(LONG_JOB_POLL_INTERVAL, &mut thread).await {
                return computed.inspect_err(|_| refuse(Refused::Panicked)).ok();
            }
            idle = if long.progress.take_progress() {
                Duration::ZERO
            } else {
                idle + LONG_JOB_POLL_INTERVAL
            };
        }
        tracing::error!(
            table = table.name(),
            "a call, such as a script or procedure, has stopped making progress and was cancelled"
        );
        let hanging = procedures.hang(table, idle);
        backend.note_hanging(table);
        refuse(Refused::Overdue);
        let notified_backend = Arc::clone(backend);
        let table = table.clone();
        backend.spawn(async move {
            drop(thread.await);
            drop(hanging);
            notified_backend.note_hanging(&table);
        });
        None
    }

    /// Gives the callers of this round a moment to join the next. Otherwise busy callers form two
    /// halves that take turns, and each half pays for a commit.
    async fn gather(&self) {
        if self.executed >= B::GATHER_THRESHOLD
            && let Some(have_come) = self.with_queue(|it| it.await_jobs(self.executed * 3 / 4))
        {
            _ = timeout(GROUP_COMMIT_WINDOW, have_come).await;
        } else {
            tokio::task::yield_now().await;
        }
    }
}

/// A long job, as its thread and the task that watches it share it.
struct LongJob<T> {
    waiting: QueuedJob<T>,
    progress: Arc<JobProgress>,
}

/// Runs the rounds of a table, one after the other, until nothing waits.
async fn run_batches<B: Backend>(backend: Arc<B>, table: TableId) {
    // The tasks that are ready may have further jobs for the first round.
    tokio::task::yield_now().await;
    while let Some(mut batch) = JobBatch::next(&backend, table) {
        if !backend.prepare(&batch).await {
            continue;
        }
        let computed = match batch.is_long() {
            true => batch.compute_long().await,
            false => Some(backend.compute(&mut batch)),
        };
        // This comes before the answers, so that an asker's next request finds the table free.
        batch.with_queue(JobQueue::end_batch);
        if let Some(computed) = computed {
            backend.commit(&batch, computed).await;
        }
        batch.gather().await;
    }
}
