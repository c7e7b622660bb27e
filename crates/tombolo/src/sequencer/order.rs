//! The sequencer as its back ends see it, and what it asks of them.

use super::callers::Callers;
use super::job::Job;
use super::procedures::Procedures;
use super::queue::{Queue, Waiting};
use super::rounds::{Round, run_rounds};
use crate::memory::Account;
use crate::table::oversight::Progress;
use crate::table::{Execution, RawTable};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tombolo_core::{Done, Reply, RequestId, TableId};
use tombolo_data::{Call, Transaction};

/// Size in bytes from which the call of a peer counts for the budget of clients. The asker's own
/// budget covers smaller ones, of which each caller has one.
const LARGE_CALL: usize = 4_096;

/// A protocol that makes the rounds of a leader durable, and executes each request at most once.
pub(crate) trait Backend: Sized + Send + Sync + 'static {
    /// The part of a request that only this back end reads.
    type Ticket: Send + Sync;
    /// The detail that a caller gets beside its reply.
    type Note: Send;
    /// Work without a call that needs a round. The default value is no work.
    type Chores: Default + PartialEq + Send;
    /// A round that is computed, and waits for its commit.
    type Computed: Send;

    /// Number of calls in a round from which the next round waits a moment for their callers.
    const CROWD: usize = usize::MAX;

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
    fn prepare(self: &Arc<Self>, _round: &Round<Self>) -> impl Future<Output = bool> + Send {
        async { true }
    }

    /// Executes the jobs of a round. It may block if the round is long, and never otherwise.
    fn compute(self: &Arc<Self>, round: &mut Round<Self>) -> Self::Computed;

    /// Completes a round, and has its jobs answered. The table's next round begins only after that.
    fn commit(
        self: &Arc<Self>,
        round: &Round<Self>,
        computed: Self::Computed,
    ) -> impl Future<Output = ()> + Send;

    /// Answers a job with a reply that says nothing about the content of its table.
    fn reply(self: &Arc<Self>, table: &RawTable, job: &Job<Self::Ticket>, reply: Reply);

    /// Notes that a job of the table has begun to hang, or has come back.
    fn note_hanging(self: &Arc<Self>, _table: &RawTable) {}
}

pub(super) type Queues<B> =
    BTreeMap<TableId, Queue<<B as Backend>::Ticket, <B as Backend>::Chores>>;

/// The requests of one node that go through the back end `B`.
pub(crate) struct Sequencer<B: Backend> {
    procedures: Arc<Procedures>,
    callers: Callers<B::Note>,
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

    pub(crate) fn callers(&self) -> &Callers<B::Note> {
        &self.callers
    }

    /// Executes a job after the earlier ones of its table. Never waits for one of them.
    pub(crate) fn submit(&self, backend: &Arc<B>, table: &RawTable, job: Job<B::Ticket>) {
        let call = job.decode();
        if let Some((number, part)) = call.withdrawn() {
            let id = RequestId { number, ..job.id };
            if let Some(queue) = self.queues.lock().get_mut(&table.id()) {
                queue.withdraw(id, part);
            }
            return backend.reply(table, &job, Reply::Done(Done::default()));
        }
        let is_long = call.is_long;
        let at_once = |execution: &Execution<'_>| backend.execute_at_once(table, &job, execution);
        if !is_long
            && !table.access().is_busy()
            && self.execute(table, job.id, &call, None, at_once)
        {
            return;
        }
        let is_counted = job.id.origin != table.me() && job.call.len() > LARGE_CALL;
        let memory = is_counted.then(|| Account::of_peers(table.memory()));
        memory.iter().for_each(|memory| _ = memory.hold(job.call.len()));
        self.change(backend, table, |queue| queue.push(Waiting { job, is_long, _memory: memory }));
    }

    /// Changes the chores of a table. `change` also gets true during the round of a long job.
    pub(crate) fn change_chores<R>(
        &self,
        backend: &Arc<B>,
        table: &RawTable,
        change: impl FnOnce(&mut B::Chores, bool) -> R,
    ) -> R {
        self.change(backend, table, |queue| {
            let (chores, is_held_up) = queue.chores();
            change(chores, is_held_up)
        })
    }

    /// Changes the queue of a table, and starts its rounds unless they are running.
    fn change<R>(
        &self,
        backend: &Arc<B>,
        table: &RawTable,
        change: impl FnOnce(&mut Queue<B::Ticket, B::Chores>) -> R,
    ) -> R {
        let mut queues = self.queues.lock();
        let queue = queues.entry(table.id()).or_insert_with(|| {
            backend.spawn(run_rounds(Arc::clone(backend), table.id()));
            Queue::new(table)
        });
        queue.follow(table);
        change(queue)
    }

    pub(super) fn queues(&self) -> &Mutex<Queues<B>> {
        &self.queues
    }

    /// Calls `execute` with the means to execute the call of the request `id`.
    #[inline]
    pub(super) fn execute<R>(
        &self,
        table: &RawTable,
        id: RequestId,
        call: &Call<'_>,
        progress: Option<&Arc<Progress>>,
        execute: impl FnOnce(&Execution<'_>) -> R,
    ) -> R {
        let run =
            |at: &mut Transaction<'_>, _: &[u8]| self.procedures.run(table, call, progress, at);
        // A caller that has given up must not find its write after a later one.
        let is_wanted = || {
            progress.is_none_or(|progress| progress.goes_on())
                && (id.origin != table.me() || self.callers.has(id))
        };
        execute(&Execution { call, run: &run, is_wanted: &is_wanted })
    }
}
