//! The work that waits for the rounds of one table.

use super::job::Job;
use crate::memory::Account;
use crate::table::RawTable;
use std::collections::VecDeque;
use tokio::sync::oneshot;
use tombolo_core::RequestId;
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
