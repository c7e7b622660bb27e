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

/// A job that has not begun.
pub(super) struct Waiting<T> {
    pub(super) job: Job<T>,
    pub(super) is_long: bool,
    pub(super) _memory: Option<Account>,
}

/// The jobs of a table in the order in which they came, and the chores `C` of its back end. The
/// askers limit their number.
pub(super) struct Queue<T, C> {
    table: RawTable,
    jobs: VecDeque<Waiting<T>>,
    chores: C,
    /// True during the round of a long job.
    is_held_up: bool,
    /// The number of jobs that the next round waits for, and the means to tell it.
    awaited: Option<(usize, oneshot::Sender<()>)>,
}

/// The round that a table is to have next.
#[derive(Clone)]
pub(super) struct Plan {
    pub(super) table: RawTable,
    pub(super) term: u64,
    pub(super) is_long: bool,
}

impl<T, C: Default + PartialEq> Queue<T, C> {
    pub(super) fn new(table: &RawTable) -> Self {
        Queue {
            table: table.clone(),
            jobs: VecDeque::new(),
            chores: C::default(),
            is_held_up: false,
            awaited: None,
        }
    }

    /// Follows a table that has taken the place of another with its id. A round of the earlier one
    /// may still be running, and must not turn the queue back.
    pub(super) fn follow(&mut self, table: &RawTable) {
        if !self.table.is_same_table(table) && !table.is_withdrawn() {
            assert_eq!(self.table.id(), table.id(), "a queue belongs to one id");
            self.table = table.clone();
        }
    }

    pub(super) fn push(&mut self, waiting: Waiting<T>) {
        self.jobs.push_back(waiting);
        self.table.access().set_busy(true);
        self.awaited.take_if(|(jobs, _)| self.jobs.len() >= *jobs);
    }

    /// Takes the first job, if it belongs into the round of `plan`.
    pub(super) fn pop(&mut self, plan: &Plan) -> Option<Waiting<T>> {
        self.jobs.front().filter(|it| it.job.term == plan.term && it.is_long == plan.is_long)?;
        self.jobs.pop_front()
    }

    /// Drops the job of a request, with its repetitions. With a `part`, drops only that part of the
    /// job's [`SharedCall`](tombolo_data::SharedCall).
    pub(super) fn withdraw(&mut self, id: RequestId, part: Option<usize>) {
        let Some(part) = part else { return self.jobs.retain(|it| it.job.id != id) };
        for Waiting { job, .. } in self.jobs.iter_mut().filter(|it| it.job.id == id) {
            job.call = Call::without_part(&job.call, part);
        }
    }

    /// Takes all jobs that `is_meant`.
    pub(super) fn take(&mut self, is_meant: impl Fn(&Job<T>) -> bool) -> VecDeque<Waiting<T>> {
        let (taken, kept) = self.jobs.drain(..).partition(|it| is_meant(&it.job));
        self.jobs = kept;
        taken
    }

    pub(super) fn has_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }

    /// Returns the chores, and true during the round of a long job.
    pub(super) fn chores(&mut self) -> (&mut C, bool) {
        (&mut self.chores, self.is_held_up)
    }

    /// Returns a receiver that wakes once `more` further jobs have come.
    pub(super) fn await_jobs(&mut self, more: usize) -> oneshot::Receiver<()> {
        assert!(!self.is_held_up, "jobs are gathered between two rounds");
        let (sender, have_come) = oneshot::channel();
        self.awaited = Some((self.jobs.len() + more, sender));
        have_come
    }

    /// Drops the work that does not belong to the present term, and plans a round for the rest.
    /// `None` if nothing is left.
    pub(super) fn plan(&mut self, term: impl FnOnce(&RawTable) -> Option<u64>) -> Option<Plan> {
        let term = term(&self.table);
        self.jobs.retain(|it| Some(it.job.term) == term);
        self.end_round();
        let term = term.filter(|_| self.has_jobs() || self.chores != C::default())?;
        self.is_held_up = self.jobs.front().is_some_and(|it| it.is_long);
        Some(Plan { table: self.table.clone(), term, is_long: self.is_held_up })
    }

    /// Notes that no job is being executed.
    pub(super) fn end_round(&mut self) {
        self.is_held_up = false;
        self.table.access().set_busy(self.has_jobs());
    }
}

// MERGED: A request as its leader has it.

/// The name that stands for a call which cannot be decoded. No node has such a procedure.
const UNREADABLE: &str = "tombolo.unreadable";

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
        Call::decode(&self.call).unwrap_or(Call { procedure: UNREADABLE, ..Call::default() })
    }
}

// MERGED: Callers on this node that wait for the replies to their requests.

type ReplySenders<N> = HashMap<RequestId, oneshot::Sender<(Reply, N)>>;

/// The callers of this node's requests, by request. Each gets a reply, and a note `N` of its back
/// end. `None` once the node has ended.
pub(crate) struct Callers<N>(Mutex<Option<ReplySenders<N>>>);

/// Takes a caller off the list if it goes away without an answer, and withdraws its request.
struct Leaving<'c, N, W: FnOnce()> {
    callers: &'c Callers<N>,
    id: RequestId,
    withdraw: Option<W>,
}

impl<N, W: FnOnce()> Drop for Leaving<'_, N, W> {
    fn drop(&mut self) {
        if let Some(withdraw) = self.withdraw.take()
            && self.callers.leave(self.id)
        {
            withdraw();
        }
    }
}

impl<N> Default for Callers<N> {
    fn default() -> Callers<N> {
        Callers(Mutex::new(Some(HashMap::default())))
    }
}

impl<N> Callers<N> {
    /// Registers the caller of a request. `None` if the node has ended.
    pub(crate) fn join(&self, id: RequestId) -> Option<Caller<N>> {
        let (sender, answer) = oneshot::channel();
        let mut callers = self.0.lock();
        let waiting = callers.as_mut()?;
        assert!(waiting.insert(id, sender).is_none(), "each request has a number of its own");
        Some(Caller { id, answer, crowd: waiting.len() })
    }

    /// Waits for the answer. `None` if the node ends before. If the future is dropped before the
    /// answer has come, it calls `withdraw`.
    pub(crate) async fn wait(
        &self,
        caller: Caller<N>,
        withdraw: impl FnOnce(),
    ) -> Option<(Reply, N)> {
        let mut leaving = Leaving { callers: self, id: caller.id, withdraw: Some(withdraw) };
        let answer = caller.answer.await;
        leaving.withdraw = None;
        answer.ok()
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
    pub(crate) fn answer(&self, id: RequestId, reply: Reply, note: N) {
        if let Some(caller) = self.remove(id) {
            // The caller may be giving up.
            let _ = caller.send((reply, note));
        }
    }

    /// Hands the same answer to all callers.
    pub(crate) fn answer_all(&self, reply: &Reply, note: N)
    where
        N: Copy,
    {
        let waiting = self.0.lock().as_mut().map(std::mem::take);
        in_order(waiting).for_each(|caller| _ = caller.send((reply.clone(), note)));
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

/// Sorts callers. The order of the map depends on addresses, which a simulation cannot repeat.
fn in_order<N>(
    waiting: Option<ReplySenders<N>>,
) -> impl Iterator<Item = oneshot::Sender<(Reply, N)>> {
    waiting.into_iter().flatten().collect::<BTreeMap<_, _>>().into_values()
}
