//! The rounds of one table.

use super::job::Job;
use super::order::Backend;
use super::queue::{Plan, Queue, Waiting};
use crate::patience::aside;
use crate::table::oversight::Progress;
use crate::table::{Execution, RawTable};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tombolo_core::{Refused, Reply, TableId};
use tombolo_platform::task;

/// Time after which a round takes no further job, so that its thread can serve others.
const TURN: Duration = Duration::from_millis(2);

/// Longest time for which a round waits for the callers of the one before.
const GATHERING: Duration = Duration::from_millis(1);

/// Interval at which the progress of a long job is checked.
const LOOK: Duration = Duration::from_millis(100);

/// Number of hanging runs from which a table refuses long jobs. Each keeps a thread, and the disks
/// and links of all tables need the same threads.
const MOST_HANGING: usize = 4;

/// Size in bytes from which a short job takes milliseconds. A proposal is short at any size.
const LARGE_JOB: usize = 256 << 10;

/// The jobs that are committed together: one long job, or else the short ones before that.
pub(crate) struct Round<B: Backend> {
    backend: Arc<B>,
    plan: Plan,
    /// The job of a long round, which has left the queue.
    long: Option<Arc<Long<B::Ticket>>>,
    /// Number of the jobs that were executed.
    executed: usize,
}

/// A long job, as its thread and the task that watches it share it.
struct Long<T> {
    waiting: Waiting<T>,
    progress: Arc<Progress>,
}

impl<B: Backend> Round<B> {
    pub(crate) fn table(&self) -> &RawTable {
        &self.plan.table
    }

    pub(crate) fn term(&self) -> u64 {
        self.plan.term
    }

    pub(crate) fn is_long(&self) -> bool {
        self.plan.is_long
    }

    /// Returns true if [`Round::execute`] may find a job.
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
            let flow = if waiting.job.call.len() > LARGE_JOB { aside(step) } else { step() };
            if flow.is_break() || began.elapsed() >= TURN {
                break;
            }
        }
    }

    /// Takes the waiting jobs that `is_meant` out of the queue. The caller answers them.
    pub(crate) fn take_waiting(
        &self,
        is_meant: impl Fn(&Job<B::Ticket>) -> bool,
    ) -> impl Iterator<Item = Job<B::Ticket>> {
        self.with_queue(|queue| queue.take(is_meant)).into_iter().flatten().map(|it| it.job)
    }

    /// Runs a step on the queue of the table. Only a round that was given up may find none.
    fn with_queue<R>(&self, step: impl FnOnce(&mut Queue<B::Ticket, B::Chores>) -> R) -> Option<R> {
        self.backend.sequencer().queues().lock().get_mut(&self.plan.table.id()).map(step)
    }

    /// Plans the next round of a table. If there is no work, it removes the queue instead.
    fn next(backend: &Arc<B>, table: TableId) -> Option<Round<B>> {
        let mut queues = backend.sequencer().queues().lock();
        let queue = queues.get_mut(&table).expect("only the table's task removes its queue");
        // The term is read under the lock, so that no job of a later one is dropped.
        let Some(plan) = queue.plan(|table| backend.term(table)) else {
            queues.remove(&table);
            return None;
        };
        Some(Round { backend: Arc::clone(backend), plan, long: None, executed: 0 })
    }

    /// Computes the round of a long job on a thread. `None` if the job has left the queue, or was
    /// refused: it has written nothing then.
    async fn compute_long(&self) -> Option<B::Computed> {
        let Round { backend, plan, .. } = self;
        let table = &plan.table;
        let waiting = self.with_queue(|queue| queue.pop(plan))??;
        let long = Arc::new(Long { waiting, progress: Arc::default() });
        let refuse = |refused| {
            self.with_queue(Queue::end_round);
            backend.reply(table, &long.waiting.job, Reply::Refused(refused));
        };
        let procedures = backend.sequencer().procedures();
        if procedures.hanging_on(table.id()) >= MOST_HANGING {
            refuse(Refused::Overdue);
            return None;
        }
        let mut round = Round {
            backend: Arc::clone(backend),
            plan: plan.clone(),
            long: Some(Arc::clone(&long)),
            executed: 0,
        };
        let mut thread =
            task::spawn_blocking(move || Arc::clone(&round.backend).compute(&mut round));
        // Looks are counted, and not the time: a process that stood still has made no progress.
        let mut idle = Duration::ZERO;
        while idle < procedures.overdue_after() || !table.give_up(&long.progress) {
            if let Ok(computed) = timeout(LOOK, &mut thread).await {
                return computed.inspect_err(|_| refuse(Refused::Panicked)).ok();
            }
            idle = if long.progress.take_news() { Duration::ZERO } else { idle + LOOK };
        }
        tracing::error!(
            table = table.name(),
            "a call, such as a script or procedure, has stopped making progress and was cancelled"
        );
        let hanging = procedures.hang(table, idle);
        backend.note_hanging(table);
        refuse(Refused::Overdue);
        let told = Arc::clone(backend);
        let table = table.clone();
        backend.spawn(async move {
            drop(thread.await);
            drop(hanging);
            told.note_hanging(&table);
        });
        None
    }

    /// Gives the callers of this round a moment to join the next. Otherwise busy callers form two
    /// halves that take turns, and each half pays for a commit.
    async fn gather(&self) {
        if self.executed >= B::CROWD
            && let Some(have_come) = self.with_queue(|it| it.await_jobs(self.executed * 3 / 4))
        {
            _ = timeout(GATHERING, have_come).await;
        } else {
            tokio::task::yield_now().await;
        }
    }
}

/// Runs the rounds of a table, one after the other, until nothing waits.
pub(super) async fn run_rounds<B: Backend>(backend: Arc<B>, table: TableId) {
    // The tasks that are ready may have further jobs for the first round.
    tokio::task::yield_now().await;
    while let Some(mut round) = Round::next(&backend, table) {
        if !backend.prepare(&round).await {
            continue;
        }
        let computed = match round.is_long() {
            true => round.compute_long().await,
            false => Some(backend.compute(&mut round)),
        };
        // This comes before the answers, so that an asker's next request finds the table free.
        round.with_queue(Queue::end_round);
        if let Some(computed) = computed {
            backend.commit(&round, computed).await;
        }
        round.gather().await;
    }
}
