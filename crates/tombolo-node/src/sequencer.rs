//! The sequencer: the queue in which a leader executes the requests of a table, one at a time.
//!
//! Suppose that nodes B and C both forward `INCR hits` to the leader A. A must run one increment
//! after the other, and must commit each before it replies. Committing requests one by one would be
//! slow, and a long script must not block a thread that serves the links.
//!
//! # The mechanism
//!
//! A *job* is a request that has reached the leader. It is *long* if it may block or take a while,
//! like a script, and otherwise *short*.
//!
//! The [`Sequencer`] keeps a [`JobQueue`] of [`Job`]s for each table that has work, and one task
//! for each queue. The task repeats these steps ([`run_batches`]):
//!
//! 1. Plan a [`JobBatch`]: either one long job, or the short jobs at the head of the queue.
//! 2. *Compute* the batch: execute its jobs in order. A long job gets its own thread.
//! 3. *Commit* the batch, and reply to its jobs. This is group commit.
//!
//! What a commit means is up to the [`Backend`]. There are two:
//!
//! | back end | tables | a commit |
//! |---|---|---|
//! | the engine (`engine/requests.rs`) | all but strict ones | is local, under leader leases |
//! | Raft (`strict/leader.rs`) | strict ones | appends an entry to the log |
//!
//! They implement rule "Requests to the leader" and rule "Strict tables". The sequencer also keeps
//! the [`Callers`] on this node that wait for a reply, whichever node leads.
//!
//! # Procedures
//!
//! A request cannot carry code, so it names a *procedure*: a function that reads and writes through
//! a transaction, and returns bytes. For example, the server registers a procedure that executes
//! Redis commands. A few procedures, such as the one for atomic operations, are built into
//! `tombolo-data`. [`Procedures`] has those that the application has registered.
//!
//! # Invariants
//!
//! - The queued jobs of a table are executed in the order of their arrival.
//! - A table's next batch begins only after the previous one has committed.
//! - A job is executed only in the *term*, or period of leadership, for which it was submitted.
//!
//! # Exceptions
//!
//! If a table's queue is empty, the engine executes a short job at once, without a batch. A long
//! job that stops making progress is cancelled, so that the queue can move on. Its thread cannot be
//! killed and counts as *hung* until it returns, but it can no longer commit.
#![cfg_attr(not(feature = "strict"), expect(dead_code, reason = "only the log needs some parts"))]

use crate::callback::CallbackRunner;
use crate::clock::{millis, monotonic};
use crate::memory::Account;
use crate::scheduling::block_in_place;
use crate::table::forwarding::Caller;
use crate::table::long_transaction::{JobProgress, supervised_meter};
use crate::table::{Execution, RawTable};
use crate::timeouts::{GROUP_COMMIT_WINDOW, LEADER_TIME_SLICE, LONG_JOB_POLL_INTERVAL};
use arc_swap::ArcSwap;
use foldhash::HashMap;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use tombolo_core::{ExecutedReply, Millis, Refused, Reply, RequestId, TableId};
use tombolo_data::{Call, HaltReason, Transaction};
use tombolo_io::task;

/// Size in bytes above which a peer's queued request counts towards this node's memory budget for
/// clients. Smaller requests need no accounting here. Each client has only one request in flight,
/// and the node that the client is connected to already counts it.
const LARGE_CALL_BYTES: usize = 4_096;

/// Number of hung calls at which a table refuses further long requests, such as scripts. A hung
/// call was cancelled for lack of progress, but its thread has not returned. So it occupies a
/// thread of the pool that the disk and the links of all tables need too.
const MAX_HUNG_CALLS: usize = 4;

/// Size in bytes above which a request takes milliseconds even if it is not marked as long, and so
/// runs in `block_in_place`. For example, a proposal, which carries the finished writes of a
/// transaction, is never marked as long, however large it is.
const LARGE_JOB_BYTES: usize = 256 << 10;

/// A request names the registered function (*procedure*) to run. This name is substituted if the
/// request cannot be decoded. No node has such a procedure, so the request is refused.
const UNDECODABLE_PROCEDURE: &str = "tombolo.unreadable";

/// A protocol that commits the groups of requests (*batches*) that a [`Sequencer`] forms, and
/// ensures that each request takes effect at most once. There are two: Raft for strict tables, and
/// local commits under leader leases for all others.
pub(crate) trait Backend: Sized + Send + Sync + 'static {
    /// The part of a request that only this back end reads, such as where to send the reply.
    type Ticket: Send + Sync;
    /// Extra information that a caller gets with its reply, such as the log index in Raft.
    type ReplyDetail: Send;
    /// Work for which a batch must run although no request is queued, such as confirming a
    /// linearizable read in Raft. The default value means that there is no such work.
    type BackgroundWork: Default + PartialEq + Send;
    /// The result of [`Backend::compute`], which [`Backend::commit`] consumes.
    type Computed: Send;

    /// If a batch had at least this many jobs, the next batch waits briefly until their callers
    /// have sent their next requests, so that one commit serves them all. By default it never
    /// waits.
    const GATHER_THRESHOLD: usize = usize::MAX;

    fn sequencer(&self) -> &Sequencer<Self>;

    /// Spawns a task that runs until it ends or the node stops. If the task panics, the node stops.
    fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static);

    /// Returns the term in which this node executes the jobs of a table, or `None` if it executes
    /// none. A *term* identifies one period of leadership.
    ///
    /// Jobs of other terms are dropped without a reply. Their requesters learn by themselves that
    /// the term has ended.
    fn term(&self, table: &RawTable) -> Option<u64>;

    /// The fast path for a request (`job`) that finds its table's queue empty, and is not a long
    /// one such as a script: executes the request on this thread, and replies. Returns false, and
    /// does nothing, if this back end can commit only in batches, as Raft does.
    fn execute_at_once(
        self: &Arc<Self>,
        _table: &RawTable,
        _job: &Job<Self::Ticket>,
        _execution: &Execution<'_>,
    ) -> bool {
        false
    }

    /// Waits until the back end is ready to execute the jobs of `batch`. Returns false if the batch
    /// is outdated. The sequencer then discards it, and plans a new batch from the queue.
    fn prepare(self: &Arc<Self>, _batch: &JobBatch<Self>) -> impl Future<Output = bool> + Send {
        async { true }
    }

    /// Executes the requests of a batch, through [`JobBatch::execute`]. It may block only if the
    /// batch consists of one long request, such as a script, because only such a batch gets its own
    /// thread.
    fn compute(self: &Arc<Self>, batch: &mut JobBatch<Self>) -> Self::Computed;

    /// Commits the result of [`Backend::compute`], and arranges the replies to its jobs. The
    /// table's next batch begins only after this future has resolved.
    fn commit(
        self: &Arc<Self>,
        batch: &JobBatch<Self>,
        computed: Self::Computed,
    ) -> impl Future<Output = ()> + Send;

    /// Sends a reply that does not depend on the table's content and so needs no commit, such as a
    /// refusal.
    fn reply(self: &Arc<Self>, table: &RawTable, job: &Job<Self::Ticket>, reply: Reply);

    /// Called when a long request of the table, such as a script, was cancelled because it made no
    /// progress, and again when that request's thread has finally returned.
    fn note_hanging(self: &Arc<Self>, _table: &RawTable) {}
}

type Queues<B> =
    BTreeMap<TableId, JobQueue<<B as Backend>::Ticket, <B as Backend>::BackgroundWork>>;

/// The queues in which this node, as a leader, orders the requests of each table, and the callers
/// on this node that wait for a reply. `B` is the protocol that commits the requests.
pub(crate) struct Sequencer<B: Backend> {
    procedures: Arc<Procedures>,
    callers: Callers<B::ReplyDetail>,
    /// The queues of the tables that have work.
    ///
    /// Invariant: each queue has exactly one [`run_batches`] task, and only that task removes the
    /// queue.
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

    /// Executes a job at once if possible, and otherwise queues it behind the earlier jobs of its
    /// table. It never waits for those jobs.
    ///
    /// A job may also be the cancellation of an earlier request. That request is then removed from
    /// the queue, if it is still there.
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

    /// Lets `change` modify the table's [`Backend::BackgroundWork`], the work for which a batch
    /// must run although no request is queued. The second argument of `change` is true while a long
    /// job, such as a script, is running. That work then has to wait for the job.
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

    /// Lets `change` modify the queue of a table. Creates the queue and starts its task if
    /// necessary.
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

    /// Builds the [`Execution`] of the request `id`, and passes it to `execute`. `progress` is
    /// given for a long job.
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
        // Skip the job if its caller on this node has gone away. The caller may have made a newer
        // write since, which this job must not overwrite.
        let is_wanted = || {
            progress.is_none_or(|progress| progress.report_progress())
                && (id.origin != table.me() || self.callers.has(id))
        };
        execute(&Execution { call, run: &run, is_wanted: &is_wanted })
    }
}

/// The requests (*jobs*) that are committed together: either one long job, such as a script, or
/// consecutive short ones. Short jobs stay in the queue until [`JobBatch::execute`] takes them, so
/// a batch can include jobs that arrive after the batch was created.
pub(crate) struct JobBatch<B: Backend> {
    backend: Arc<B>,
    plan: BatchPlan,
    /// The only job of the batch, if that is a long job. It has already left the queue.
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

    /// Calls `execute` for each request (*job*) of the batch in order. Stops when `execute` returns
    /// `Break`, after [`LEADER_TIME_SLICE`], or when the next job needs another batch: it is a long
    /// one such as a script, or was sent for another term of leadership.
    pub(crate) fn execute(
        &mut self,
        mut execute: impl FnMut(&Job<B::Ticket>, &Execution<'_>) -> ControlFlow<()>,
    ) {
        assert_eq!(self.executed, 0, "a batch is computed once");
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

    /// Removes the queued jobs for which `matches` returns true. The caller must reply to them.
    pub(crate) fn take_waiting(
        &self,
        matches: impl Fn(&Job<B::Ticket>) -> bool,
    ) -> impl Iterator<Item = Job<B::Ticket>> {
        self.with_queue(|queue| queue.take(matches)).into_iter().flatten().map(|it| it.job)
    }

    /// Runs `step` on the table's queue. Returns `None` if the queue no longer exists. That happens
    /// only if a hung job was cancelled, and its thread calls this after the queue's task has
    /// ended.
    fn with_queue<R>(
        &self,
        step: impl FnOnce(&mut JobQueue<B::Ticket, B::BackgroundWork>) -> R,
    ) -> Option<R> {
        self.backend.sequencer().queues.lock().get_mut(&self.plan.table.id()).map(step)
    }

    /// Plans the next batch of a table. If there is no work, removes the queue and returns `None`.
    fn next(backend: &Arc<B>, table: TableId) -> Option<JobBatch<B>> {
        let mut queues = backend.sequencer().queues.lock();
        let queue = queues.get_mut(&table).expect("only the table's task removes its queue");
        // `plan` drops all jobs that do not belong to the current term of leadership. So read the
        // term while the queues are locked. Otherwise a new term could begin after the read, and
        // its first job would be dropped.
        let Some(plan) = queue.plan(|table| backend.term(table)) else {
            queues.remove(&table);
            return None;
        };
        Some(JobBatch { backend: Arc::clone(backend), plan, long: None, executed: 0 })
    }

    /// Executes a batch that consists of one long job, such as a script, on a blocking thread.
    /// Cancels the job if it stops making progress.
    ///
    /// Returns `None` if the job has left the queue, was refused, has panicked, or was cancelled
    /// because it hangs. The job has written nothing in these cases.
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
        // Measure the time without progress by counting polls, and not by the clock. If the entire
        // process is suspended, the clock advances and the job does not, but the job must not be
        // cancelled as hung.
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

    /// Waits briefly until most callers of this batch have sent their next job.
    ///
    /// Without the wait, 64 busy callers would split into two groups that take turns: one group
    /// queues while the other commits. That would double the number of commits.
    async fn gather(&self) {
        if self.executed >= B::GATHER_THRESHOLD
            && let Some(arrived) = self.with_queue(|it| it.await_jobs(self.executed * 3 / 4))
        {
            _ = timeout(GROUP_COMMIT_WINDOW, arrived).await;
        } else {
            tokio::task::yield_now().await;
        }
    }
}

/// A request that may block or take long, such as a script. The thread that runs it shares it with
/// the task that watches its progress.
struct LongJob<T> {
    waiting: QueuedJob<T>,
    progress: Arc<JobProgress>,
}

/// The task of one table's queue. It executes and commits one group of requests (*batch*) after the
/// other, and ends when there is no work left.
async fn run_batches<B: Backend>(backend: Arc<B>, table: TableId) {
    // Let the other ready tasks run first, because they may add jobs to the first batch.
    tokio::task::yield_now().await;
    while let Some(mut batch) = JobBatch::next(&backend, table) {
        if !backend.prepare(&batch).await {
            continue;
        }
        let computed = match batch.is_long() {
            true => batch.compute_long().await,
            false => Some(backend.compute(&mut batch)),
        };
        // Clear the table's busy flag before any reply is sent. Otherwise a requester's next
        // request could still find the flag set, and would be queued instead of running at once.
        batch.with_queue(JobQueue::end_batch);
        if let Some(computed) = computed {
            backend.commit(&batch, computed).await;
        }
        batch.gather().await;
    }
}

// The leader's side: the queue of one table.

/// A request that waits at the leader, or is being executed.
pub(crate) struct Job<T> {
    pub(crate) id: RequestId,
    /// The period of leadership for which the request was sent. The job is dropped if that period
    /// has ended. See [`Backend::term`].
    pub(crate) term: u64,
    /// The encoded call.
    pub(crate) call: Arc<[u8]>,
    /// The rest of the request, which only the back end reads.
    pub(crate) ticket: T,
}

impl<T> Job<T> {
    #[inline]
    fn decode(&self) -> Call<'_> {
        Call::decode(&self.call)
            .unwrap_or(Call { procedure: UNDECODABLE_PROCEDURE, ..Call::default() })
    }
}

/// A job that waits in the queue.
struct QueuedJob<T> {
    job: Job<T>,
    is_long: bool,
    /// Charges a large call to the memory budget of clients until the job is dropped.
    _memory: Option<Account>,
}

/// The requests (*jobs*) of one table in the order of their arrival at the leader. `C` is other
/// work that needs a commit, such as confirming a linearizable read in Raft. The queue has no limit
/// of its own, because each requester limits its requests in flight.
///
/// The queue keeps the table's `is_busy` flag set from the arrival of a job until no job is queued
/// or running. Local writes check that flag, so that they do not overtake a job.
struct JobQueue<T, C> {
    table: RawTable,
    jobs: VecDeque<QueuedJob<T>>,
    background_work: C,
    /// True while the current batch consists of a long job, such as a script.
    runs_long_job: bool,
    /// Set while the next batch waits for more jobs to arrive ([`JobBatch::gather`]). It has the
    /// queue length to wait for, and a sender that is dropped at that length to end the wait.
    awaited: Option<(usize, oneshot::Sender<()>)>,
}

/// Describes the next batch of a table: the term of leadership to which its jobs belong, and
/// whether it has one long job or several short ones.
#[derive(Clone)]
struct BatchPlan {
    table: RawTable,
    term: u64,
    is_long: bool,
}

impl<T, C: Default + PartialEq> JobQueue<T, C> {
    fn new(table: &RawTable) -> Self {
        JobQueue {
            table: table.clone(),
            jobs: VecDeque::new(),
            background_work: C::default(),
            runs_long_job: false,
            awaited: None,
        }
    }

    /// Points the queue at `table`, if `table` has replaced an earlier table with the same id. Does
    /// nothing if `table` is dropped: a batch may still be running on the old table, and must not
    /// point the queue back at it.
    fn follow(&mut self, table: &RawTable) {
        if !self.table.is_same_table(table) && !table.is_dropped() {
            assert_eq!(self.table.id(), table.id(), "a queue belongs to one id");
            self.table = table.clone();
        }
    }

    fn push(&mut self, waiting: QueuedJob<T>) {
        self.jobs.push_back(waiting);
        self.table.access().set_busy(true);
        self.awaited.take_if(|(jobs, _)| self.jobs.len() >= *jobs);
    }

    /// Removes the first job, if it belongs to the batch that `plan` describes.
    fn pop(&mut self, plan: &BatchPlan) -> Option<QueuedJob<T>> {
        self.jobs.front().filter(|it| it.job.term == plan.term && it.is_long == plan.is_long)?;
        self.jobs.pop_front()
    }

    /// Removes the job of the request `id`, and any retransmitted copies. One request can carry the
    /// operations of several callers ([`SharedCall`](tombolo_data::SharedCall)). If `part` is
    /// given, only the operations of the caller with that index are removed.
    fn cancel(&mut self, id: RequestId, part: Option<usize>) {
        let Some(part) = part else { return self.jobs.retain(|it| it.job.id != id) };
        for QueuedJob { job, .. } in self.jobs.iter_mut().filter(|it| it.job.id == id) {
            job.call = Call::without_part(&job.call, part);
        }
    }

    /// Removes and returns all jobs for which `matches` returns true.
    fn take(&mut self, matches: impl Fn(&Job<T>) -> bool) -> VecDeque<QueuedJob<T>> {
        let (taken, kept) = self.jobs.drain(..).partition(|it| matches(&it.job));
        self.jobs = kept;
        taken
    }

    fn has_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }

    /// Returns the work that needs a commit although no request is queued
    /// ([`Backend::BackgroundWork`]), and whether a long request, such as a script, is running.
    fn background_work(&mut self) -> (&mut C, bool) {
        (&mut self.background_work, self.runs_long_job)
    }

    /// Returns a receiver that resolves once `more` further jobs have arrived.
    fn await_jobs(&mut self, more: usize) -> oneshot::Receiver<()> {
        assert!(!self.runs_long_job, "jobs are gathered between two batches");
        let (sender, arrived) = oneshot::channel();
        self.awaited = Some((self.jobs.len() + more, sender));
        arrived
    }

    /// Drops the jobs that were sent for another term of leadership than the current one, and
    /// describes the next batch of the remaining jobs. Returns `None` if there is no work, or if
    /// this node does not lead.
    fn plan(&mut self, term: impl FnOnce(&RawTable) -> Option<u64>) -> Option<BatchPlan> {
        let term = term(&self.table);
        self.jobs.retain(|it| Some(it.job.term) == term);
        self.end_batch();
        let term = term.filter(|_| self.has_jobs() || self.background_work != C::default())?;
        self.runs_long_job = self.jobs.front().is_some_and(|it| it.is_long);
        Some(BatchPlan { table: self.table.clone(), term, is_long: self.runs_long_job })
    }

    /// Records that no job is running. The table's `is_busy` flag, which makes local writes join
    /// the queue, stays set only if jobs are queued.
    fn end_batch(&mut self) {
        self.runs_long_job = false;
        self.table.access().set_busy(self.has_jobs());
    }
}

// The requester's side: the callers that wait for a reply.

type ReplySenders<N> = HashMap<RequestId, oneshot::Sender<(Reply, N)>>;

/// The tasks on this node that wait for the reply to a request, by request id. Each gets the reply,
/// and extra information of the type `N`: see [`Backend::ReplyDetail`]. The map is `None` once the
/// node has stopped.
pub(crate) struct Callers<N>(Mutex<Option<ReplySenders<N>>>);

impl<N> Default for Callers<N> {
    fn default() -> Callers<N> {
        Callers(Mutex::new(Some(HashMap::default())))
    }
}

impl<N> Callers<N> {
    /// Registers the caller of a request. Returns `None` if the node has stopped.
    pub(crate) fn join(&self, id: RequestId) -> Option<Caller<N>> {
        let (sender, reply) = oneshot::channel();
        let mut callers = self.0.lock();
        let waiting = callers.as_mut()?;
        assert!(waiting.insert(id, sender).is_none(), "each request has a number of its own");
        Some(Caller { id, reply, waiting_callers: waiting.len() })
    }

    /// Waits for the reply. Returns `None` if the node stops first. If the future is dropped before
    /// the reply has arrived, it unregisters the caller and calls `cancel`.
    pub(crate) async fn wait(
        &self,
        caller: Caller<N>,
        cancel: impl FnOnce(),
    ) -> Option<(Reply, N)> {
        let mut guard = CancelOnDrop { callers: self, id: caller.id, cancel: Some(cancel) };
        let reply = caller.reply.await;
        guard.cancel = None;
        reply.ok()
    }

    /// Unregisters a caller. Returns false if its reply has already arrived.
    pub(crate) fn leave(&self, id: RequestId) -> bool {
        self.remove(id).is_some()
    }

    /// Returns true if no caller waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().as_ref().is_none_or(HashMap::is_empty)
    }

    /// Returns true if the caller of a request still waits.
    fn has(&self, id: RequestId) -> bool {
        self.0.lock().as_ref().is_some_and(|waiting| waiting.contains_key(&id))
    }

    /// Delivers a reply to its caller, if the caller still waits.
    pub(crate) fn reply(&self, id: RequestId, reply: Reply, detail: N) {
        if let Some(caller) = self.remove(id) {
            // The send fails if the caller is just being dropped.
            let _ = caller.send((reply, detail));
        }
    }

    /// Delivers the same reply to all callers.
    pub(crate) fn reply_to_all(&self, reply: &Reply, detail: N)
    where
        N: Copy,
    {
        let waiting = self.0.lock().as_mut().map(std::mem::take);
        in_order(waiting).for_each(|caller| _ = caller.send((reply.clone(), detail)));
    }

    /// Wakes all callers without a reply and refuses new ones, because the node stops.
    pub(crate) fn end(&self) {
        // A separate statement releases the lock before the callers are woken.
        let waiting = self.0.lock().take();
        in_order(waiting).for_each(drop);
    }

    fn remove(&self, id: RequestId) -> Option<oneshot::Sender<(Reply, N)>> {
        self.0.lock().as_mut()?.remove(&id)
    }
}

/// Unregisters a caller whose future is dropped before the reply, and cancels its request.
struct CancelOnDrop<'c, N, W: FnOnce()> {
    callers: &'c Callers<N>,
    id: RequestId,
    cancel: Option<W>,
}

impl<N, W: FnOnce()> Drop for CancelOnDrop<'_, N, W> {
    fn drop(&mut self) {
        if let Some(cancel) = self.cancel.take()
            && self.callers.leave(self.id)
        {
            cancel();
        }
    }
}

/// Sorts callers by request id. The order of the hash map depends on memory addresses, and would
/// make a simulation irreproducible.
fn in_order<N>(
    waiting: Option<ReplySenders<N>>,
) -> impl Iterator<Item = oneshot::Sender<(Reply, N)>> {
    waiting.into_iter().flatten().collect::<BTreeMap<_, _>>().into_values()
}

/// A function of the application that executes calls. It gets a transaction and the call's
/// argument, and returns the output.
pub(crate) type Procedure = Arc<dyn Fn(&mut Transaction<'_>, &[u8]) -> Vec<u8> + Send + Sync>;

/// The procedures of a node by name. All tables share them.
///
/// A *call* is a request to run a procedure. It is *long* if it may block or take a while, like a
/// script, and then gets its own thread.
///
/// A procedure may panic or hang. A panic becomes a refusal of the request. Hung calls are tracked
/// here, so that the node can report them, and can limit how many threads they occupy.
pub(crate) struct Procedures {
    named: ArcSwap<BTreeMap<String, Procedure>>,
    runner: Arc<CallbackRunner>,
    overdue_after: Duration,
    /// The cancelled calls whose threads have not returned yet, oldest first.
    hanging: Mutex<Vec<Weak<HungCall>>>,
}

/// A long call that was cancelled because it made no progress, and whose thread still runs.
pub(crate) struct HungCall {
    id: TableId,
    /// The name of its table.
    pub(crate) table: String,
    /// The monotonic time of its last progress.
    pub(crate) since: Millis,
}

impl Procedures {
    pub(crate) fn new(runner: Arc<CallbackRunner>, overdue_after: Duration) -> Procedures {
        Procedures { named: ArcSwap::default(), runner, overdue_after, hanging: Mutex::default() }
    }

    /// Registers a procedure. It replaces an earlier one of the same name.
    pub(crate) fn set(&self, name: &str, procedure: &Procedure) {
        self.named.rcu(|before| {
            let mut all = BTreeMap::clone(before);
            all.insert(name.to_owned(), Arc::clone(procedure));
            all
        });
    }

    pub(crate) fn find(&self, name: &str) -> Option<Procedure> {
        self.named.load().get(name).cloned()
    }

    /// Runs the procedure that `call` names in `transaction`, and returns its output. Does not
    /// commit.
    ///
    /// Fails if the procedure is unknown or panics, or if the call needs more memory than it may
    /// have.
    pub(crate) fn run(
        &self,
        table: &RawTable,
        call: &Call<'_>,
        progress: Option<&Arc<JobProgress>>,
        transaction: &mut Transaction<'_>,
    ) -> Result<Vec<u8>, Refused> {
        if call.is_long {
            transaction.set_meter(supervised_meter(table.memory(), progress));
        }
        let output = match call.built_in() {
            Some(procedure) => procedure(transaction, call.argument)?,
            None => {
                let procedure = self.find(call.procedure).ok_or(Refused::NoProcedure)?;
                transaction.show_sets();
                let run = || procedure(transaction, call.argument);
                let output = match call.is_long {
                    true => self.runner.call("procedure", Some(table.name()), run),
                    false => self.runner.call_short("procedure", Some(table.name()), run),
                };
                output.or(Err(Refused::Panicked))?
            }
        };
        if call.is_long {
            transaction.charge_commit();
        }
        // Refuse an output that exceeds the maximum size of a reply. The requester would close the
        // link on receiving such a reply.
        let fits = output.len() <= table.memory().max_request_bytes();
        let is_denied = transaction.meter().is_some_and(|it| it.halt() == Some(HaltReason::Denied));
        if fits && !is_denied { Ok(output) } else { Err(Refused::TooLarge) }
    }

    /// Returns the time without progress after which a long call is cancelled.
    fn overdue_after(&self) -> Duration {
        self.overdue_after
    }

    /// Records that a long request was cancelled after it had made no progress for `idle`, while
    /// its thread still runs. The request counts as *hung* until the returned value is dropped.
    fn hang(&self, table: &RawTable, idle: Duration) -> Arc<HungCall> {
        let since = Millis(monotonic().0.saturating_sub(millis(idle)));
        let new = Arc::new(HungCall { id: table.id(), table: table.name().to_owned(), since });
        let mut hanging = self.hanging.lock();
        hanging.retain(|run| run.strong_count() > 0);
        hanging.push(Arc::downgrade(&new));
        new
    }

    /// Returns the call that has been hanging the longest.
    pub(crate) fn oldest_hanging(&self) -> Option<Arc<HungCall>> {
        self.hanging.lock().iter().find_map(Weak::upgrade)
    }

    /// Returns the number of this table's requests that were cancelled for lack of progress, and
    /// whose threads still run.
    pub(crate) fn hanging_on(&self, table: TableId) -> usize {
        self.hanging.lock().iter().filter_map(Weak::upgrade).filter(|run| run.id == table).count()
    }
}
