//! The work that waits for the rounds of one table.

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

/// The name that stands for a call which cannot be decoded. No node has such a procedure.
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

/// A job that has not begun.
pub(super) struct QueuedJob<T> {
    pub(super) job: Job<T>,
    pub(super) is_long: bool,
    pub(super) _memory: Option<Account>,
}

/// The jobs of a table in the order in which they came, and the chores `C` of its back end. The
/// askers limit their number.
pub(super) struct JobQueue<T, C> {
    table: RawTable,
    jobs: VecDeque<QueuedJob<T>>,
    background_work: C,
    /// True during the round of a long job.
    runs_long_job: bool,
    /// The number of jobs that the next round waits for, and the means to tell it.
    awaited: Option<(usize, oneshot::Sender<()>)>,
}

/// The round that a table is to have next.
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

    /// Follows a table that has taken the place of another with its id. A round of the earlier one
    /// may still be running, and must not turn the queue back.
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

    /// Takes the first job, if it belongs into the round of `plan`.
    pub(super) fn pop(&mut self, plan: &BatchPlan) -> Option<QueuedJob<T>> {
        self.jobs.front().filter(|it| it.job.term == plan.term && it.is_long == plan.is_long)?;
        self.jobs.pop_front()
    }

    /// Drops the job of a request, with its repetitions. With a `part`, drops only that part of the
    /// job's [`SharedCall`](tombolo_data::SharedCall).
    pub(super) fn cancel(&mut self, id: RequestId, part: Option<usize>) {
        let Some(part) = part else { return self.jobs.retain(|it| it.job.id != id) };
        for QueuedJob { job, .. } in self.jobs.iter_mut().filter(|it| it.job.id == id) {
            job.call = Call::without_part(&job.call, part);
        }
    }

    /// Takes all jobs that `matches`.
    pub(super) fn take(&mut self, matches: impl Fn(&Job<T>) -> bool) -> VecDeque<QueuedJob<T>> {
        let (taken, kept) = self.jobs.drain(..).partition(|it| matches(&it.job));
        self.jobs = kept;
        taken
    }

    pub(super) fn has_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }

    /// Returns the chores, and true during the round of a long job.
    pub(super) fn background_work(&mut self) -> (&mut C, bool) {
        (&mut self.background_work, self.runs_long_job)
    }

    /// Returns a receiver that wakes once `more` further jobs have come.
    pub(super) fn await_jobs(&mut self, more: usize) -> oneshot::Receiver<()> {
        assert!(!self.runs_long_job, "jobs are gathered between two rounds");
        let (sender, have_come) = oneshot::channel();
        self.awaited = Some((self.jobs.len() + more, sender));
        have_come
    }

    /// Drops the work that does not belong to the present term, and plans a round for the rest.
    /// `None` if nothing is left.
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

    /// Notes that no job is being executed.
    pub(super) fn end_batch(&mut self) {
        self.runs_long_job = false;
        self.table.access().set_busy(self.has_jobs());
    }
}

// MERGED: A request as its leader has it.

// MERGED: Callers on this node that wait for the replies to their requests.

type ReplySenders<N> = HashMap<RequestId, oneshot::Sender<(Reply, N)>>;

/// The callers of this node's requests, by request. Each gets a reply, and a note `N` of its back
/// end. `None` once the node has ended.
pub(crate) struct Callers<N>(Mutex<Option<ReplySenders<N>>>);

impl<N> Default for Callers<N> {
    fn default() -> Callers<N> {
        Callers(Mutex::new(Some(HashMap::default())))
    }
}

impl<N> Callers<N> {
    /// Registers the caller of a request. `None` if the node has ended.
    pub(crate) fn join(&self, id: RequestId) -> Option<Caller<N>> {
        let (sender, reply) = oneshot::channel();
        let mut callers = self.0.lock();
        let waiting = callers.as_mut()?;
        assert!(waiting.insert(id, sender).is_none(), "each request has a number of its own");
        Some(Caller { id, reply, waiting_callers: waiting.len() })
    }

    /// Waits for the answer. `None` if the node ends before. If the future is dropped before the
    /// answer has come, it calls `cancel`.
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

    /// Takes a caller off the list. Returns false if its answer has come already.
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

    /// Hands the answer to the caller that waits for it.
    pub(crate) fn reply(&self, id: RequestId, reply: Reply, detail: N) {
        if let Some(caller) = self.remove(id) {
            // The caller may be giving up.
            let _ = caller.send((reply, detail));
        }
    }

    /// Hands the same answer to all callers.
    pub(crate) fn reply_to_all(&self, reply: &Reply, detail: N)
    where
        N: Copy,
    {
        let waiting = self.0.lock().as_mut().map(std::mem::take);
        in_order(waiting).for_each(|caller| _ = caller.send((reply.clone(), detail)));
    }

    /// Wakes all callers without an answer, because the node ends.
    pub(crate) fn end(&self) {
        // Bound to a name, so that the callers are woken outside of the lock.
        let waiting = self.0.lock().take();
        in_order(waiting).for_each(drop);
    }

    fn remove(&self, id: RequestId) -> Option<oneshot::Sender<(Reply, N)>> {
        self.0.lock().as_mut()?.remove(&id)
    }
}

/// Takes a caller off the list if it goes away without an answer, and withdraws its request.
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

/// Sorts callers. The order of the map depends on addresses, which a simulation cannot repeat.
fn in_order<N>(
    waiting: Option<ReplySenders<N>>,
) -> impl Iterator<Item = oneshot::Sender<(Reply, N)>> {
    waiting.into_iter().flatten().collect::<BTreeMap<_, _>>().into_values()
}
