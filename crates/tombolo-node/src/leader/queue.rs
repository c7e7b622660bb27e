//! The two collections inside a sequencer, one for each end of a request.
//!
//! On the leader, a [`JobQueue`] has the requests of one table that wait to be executed. On the
//! requester, [`Callers`] has the tasks that wait for a reply. For example, when node B forwards
//! `INCR hits` to the leader A, B registers a caller under the request's id, and A queues a [`Job`]
//! with that id. The overview of the parent module explains how jobs form batches.

use crate::memory::Account;
use crate::table::RawTable;
use crate::table::forwarding::Caller;
use foldhash::HashMap;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tokio::sync::oneshot;
use tombolo_core::{Reply, RequestId};
use tombolo_data::Call;

/// The procedure name that is substituted for a call that cannot be decoded. No node has such a
/// procedure, so the call is refused.
const UNDECODABLE_PROCEDURE: &str = "tombolo.unreadable";

/// A request that waits at the leader, or is being executed.
pub(crate) struct Job<T> {
    pub(crate) id: RequestId,
    /// The only term in which the job may be executed. See
    /// [`Backend::term`](crate::leader::Backend::term).
    pub(crate) term: u64,
    /// The encoded call.
    pub(crate) call: Arc<[u8]>,
    /// The rest of the request, which only the back end reads.
    pub(crate) ticket: T,
}

impl<T> Job<T> {
    #[inline]
    pub(super) fn decode(&self) -> Call<'_> {
        Call::decode(&self.call)
            .unwrap_or(Call { procedure: UNDECODABLE_PROCEDURE, ..Call::default() })
    }
}

/// A job that waits in the queue.
pub(super) struct QueuedJob<T> {
    pub(super) job: Job<T>,
    pub(super) is_long: bool,
    /// Charges a large call to the memory budget of clients until the job is dropped.
    pub(super) _memory: Option<Account>,
}

/// The jobs of one table in the order of their arrival, and the background work `C` of its back
/// end. The queue has no limit of its own, because each requester limits its requests in flight.
///
/// The queue keeps the table's `is_busy` flag set from the arrival of a job until no job is queued
/// or running. Local writes check that flag, so that they do not overtake a job.
pub(super) struct JobQueue<T, C> {
    table: RawTable,
    jobs: VecDeque<QueuedJob<T>>,
    background_work: C,
    /// True during the batch of a long job.
    runs_long_job: bool,
    /// The queue length that the next batch waits for. Dropping the sender ends that wait.
    awaited: Option<(usize, oneshot::Sender<()>)>,
}

/// What the next batch of a table will be.
#[derive(Clone)]
pub(super) struct BatchPlan {
    pub(super) table: RawTable,
    pub(super) term: u64,
    pub(super) is_long: bool,
}

impl<T, C: Default + PartialEq> JobQueue<T, C> {
    pub(super) fn new(table: &RawTable) -> Self {
        JobQueue {
            table: table.clone(),
            jobs: VecDeque::new(),
            background_work: C::default(),
            runs_long_job: false,
            awaited: None,
        }
    }

    /// Switches the queue to `table`, if that has replaced an earlier table with the same id. A
    /// dropped table is ignored, because a batch that still runs on it must not switch the queue
    /// back.
    pub(super) fn follow(&mut self, table: &RawTable) {
        if !self.table.is_same_table(table) && !table.is_dropped() {
            assert_eq!(self.table.id(), table.id(), "a queue belongs to one id");
            self.table = table.clone();
        }
    }

    pub(super) fn push(&mut self, waiting: QueuedJob<T>) {
        self.jobs.push_back(waiting);
        self.table.access().set_busy(true);
        self.awaited.take_if(|(jobs, _)| self.jobs.len() >= *jobs);
    }

    /// Removes the first job, if it belongs to the batch that `plan` describes.
    pub(super) fn pop(&mut self, plan: &BatchPlan) -> Option<QueuedJob<T>> {
        self.jobs.front().filter(|it| it.job.term == plan.term && it.is_long == plan.is_long)?;
        self.jobs.pop_front()
    }

    /// Removes the job of the request `id`, and any retransmitted copies. With a `part`, removes
    /// only that part from the job's [`SharedCall`](tombolo_data::SharedCall).
    pub(super) fn cancel(&mut self, id: RequestId, part: Option<usize>) {
        let Some(part) = part else { return self.jobs.retain(|it| it.job.id != id) };
        for QueuedJob { job, .. } in self.jobs.iter_mut().filter(|it| it.job.id == id) {
            job.call = Call::without_part(&job.call, part);
        }
    }

    /// Removes and returns all jobs for which `matches` returns true.
    pub(super) fn take(&mut self, matches: impl Fn(&Job<T>) -> bool) -> VecDeque<QueuedJob<T>> {
        let (taken, kept) = self.jobs.drain(..).partition(|it| matches(&it.job));
        self.jobs = kept;
        taken
    }

    pub(super) fn has_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }

    /// Returns the background work, and whether a long job is running.
    pub(super) fn background_work(&mut self) -> (&mut C, bool) {
        (&mut self.background_work, self.runs_long_job)
    }

    /// Returns a receiver that resolves once `more` further jobs have arrived.
    pub(super) fn await_jobs(&mut self, more: usize) -> oneshot::Receiver<()> {
        assert!(!self.runs_long_job, "jobs are gathered between two rounds");
        let (sender, have_come) = oneshot::channel();
        self.awaited = Some((self.jobs.len() + more, sender));
        have_come
    }

    /// Drops the jobs that do not belong to the current term, and plans a batch for the rest.
    /// Returns `None` if there is no work, or if this node has no term.
    pub(super) fn plan(
        &mut self,
        term: impl FnOnce(&RawTable) -> Option<u64>,
    ) -> Option<BatchPlan> {
        let term = term(&self.table);
        self.jobs.retain(|it| Some(it.job.term) == term);
        self.end_batch();
        let term = term.filter(|_| self.has_jobs() || self.background_work != C::default())?;
        self.runs_long_job = self.jobs.front().is_some_and(|it| it.is_long);
        Some(BatchPlan { table: self.table.clone(), term, is_long: self.runs_long_job })
    }

    /// Records that no job is running. The table stays busy only if jobs are queued.
    pub(super) fn end_batch(&mut self) {
        self.runs_long_job = false;
        self.table.access().set_busy(self.has_jobs());
    }
}

type ReplySenders<N> = HashMap<RequestId, oneshot::Sender<(Reply, N)>>;

/// The tasks on this node that wait for the reply to a request, by request id. Each gets a reply,
/// and a detail `N` from the back end. The map is `None` once the node has stopped.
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
    pub(super) fn has(&self, id: RequestId) -> bool {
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
