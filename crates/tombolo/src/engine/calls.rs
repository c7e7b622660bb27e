//! Execution of requests, for this node and for others (rule 12).

use crate::callback::guard::Guard;
use crate::clock::{millis, steady};
use crate::engine::Engine;
use crate::model::error::WriteError;
use crate::shared::SharedTable;
use crate::shared::oversight::overseen;
use crate::shared::queue::Job;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tombolo_core::{
    Done, Incarnation, Millis, Refused, Reply, Request, RequestId, Served, TableId,
};
use tombolo_data::{Call, Draft, Halt, Transaction};

impl Engine {
    /// Executes a request after the earlier ones of its table, and replies to the node `asker`. The
    /// caller may hold the node's lock.
    pub(crate) fn serve(self: &Arc<Self>, id: TableId, asker: Incarnation, request: Request) {
        let Some(table) = self.table(id) else { return };
        let call = Call::decode(&request.call);
        if let Some(number) = call.as_ref().and_then(Call::withdrawn) {
            table.queue.withdraw(RequestId { number, ..request.id });
            let done = Served::Reply(Reply::Done(Done::default()));
            return self.answer_served(&table, asker, &request, done);
        }
        // A long call must not hold up this thread.
        let is_long = call.as_ref().is_some_and(|call| call.is_long);
        if !is_long && !table.queue.is_busy() {
            let served = self.execute(&table, &request, None, call);
            return self.answer_served(&table, asker, &request, served);
        }
        let job = Job::new(asker, request, &self.memory);
        if table.queue.push(&job) {
            table.note_if_queued();
            let engine = Arc::clone(self);
            self.runtime.spawn_blocking(move || engine.work_through(&table, job));
        }
    }

    /// Executes the jobs of a table from `first` on, until there are none or one is given up.
    fn work_through(self: &Arc<Self>, table: &Arc<SharedTable>, first: Arc<Job>) {
        let mut job = first;
        loop {
            let Job { asker, ref request, .. } = *job;
            let call = Call::decode(&request.call);
            let is_long = call.as_ref().is_some_and(|call| call.is_long);
            let served = self.execute(table, request, Some(&job), call);
            // A relayed request is repeated while it runs, and only a write is remembered. Without
            // a write, the asker heeds only the reply to its latest attempt.
            if is_long
                && let Served::Reply(reply @ (Reply::Done(_) | Reply::Refused(_))) = &served
                && let Some(latest) = table.queue.take_repeats(&job)
            {
                let served = Served::Reply(reply.clone());
                self.answer_served(table, latest.asker, &latest.request, served);
            }
            // The next job is taken first, so that the asker's next request finds an empty queue.
            let next = table.queue.after(&job);
            self.answer_served(table, asker, request, served);
            match next {
                Some(next) => job = next,
                None if job.is_abandoned() => return self.note_overdue(table),
                None => return,
            }
        }
    }

    /// Gives up the jobs that hang. The leader then steps down, and other nodes execute the jobs
    /// that waited. `paused` is the time since the last call.
    pub(crate) fn abandon_overdue_jobs(self: &Arc<Self>, paused: Duration) {
        // A process that has stood still cannot have made progress.
        let patience = millis(self.detector.overdue_after() + paused);
        let since = Millis(steady().0.saturating_sub(patience));
        for table in self.registry.tables(&self.lists.queued.take()) {
            let mut jobs = table.abandon_job(since);
            if let Some(Job { asker, request, .. }) = jobs.pop_front().as_deref() {
                tracing::error!(table = table.name, "a call hangs: it is given up");
                self.note_overdue(&table);
                let refusal = Served::Reply(Reply::Refused(Refused::Overdue));
                self.answer_served(&table, *asker, request, refusal);
            }
            jobs.into_iter().for_each(|job| self.serve(table.id, job.asker, job.request.clone()));
            table.note_if_queued();
        }
    }

    /// Tells the node machine whether a job of the table hangs.
    fn note_overdue(self: &Arc<Self>, table: &SharedTable) {
        let Ok(()) = self.command::<Infallible>(|node, now| {
            Ok(node.set_overdue(now, table.id, table.queue.hangs_since().is_some()))
        });
    }

    fn execute(
        &self,
        table: &SharedTable,
        request: &Request,
        job: Option<&Arc<Job>>,
        call: Option<Call<'_>>,
    ) -> Served {
        let Some(call) = call else { return Served::Reply(Reply::Refused(Refused::NoProcedure)) };
        let run = |at: &mut Transaction<'_>, _: &[u8]| self.run_procedure(table, &call, job, at);
        table.serve(request, job.map(Arc::as_ref), &call, &run)
    }

    /// Runs an encoded call on a blocking thread, in place of the leader. The result is that of
    /// [`SharedTable::propose`].
    pub(crate) async fn propose(
        self: &Arc<Self>,
        table: &Arc<SharedTable>,
        guard: Option<Arc<Guard>>,
        encoded: Arc<[u8]>,
    ) -> Result<(Draft, Result<Vec<u8>, WriteError>), WriteError> {
        let engine = Arc::clone(self);
        let table = Arc::clone(table);
        let propose = move || {
            let call = Call::decode(&encoded).expect("this node has encoded the call");
            let run =
                |at: &mut Transaction<'_>, _: &[u8]| engine.run_procedure(&table, &call, None, at);
            table.propose(guard.as_ref(), |transaction| Ok(call.run(transaction, &run)?))
        };
        self.runtime.spawn_blocking(propose).await.unwrap_or(Err(WriteError::Stopped))
    }

    /// Lets the procedure of a call fill a transaction. Returns its answer.
    pub(crate) fn run_procedure(
        &self,
        table: &SharedTable,
        call: &Call<'_>,
        job: Option<&Arc<Job>>,
        transaction: &mut Transaction<'_>,
    ) -> Result<Vec<u8>, Refused> {
        if call.is_long {
            transaction.set_meter(overseen(&self.memory, job));
        }
        let answer = match call.built_in() {
            Some(procedure) => procedure(transaction, call.argument)?,
            None => {
                let procedure = self.procedures.find(call.procedure).ok_or(Refused::NoProcedure)?;
                let run = || procedure(transaction, call.argument);
                let answer = match call.is_long {
                    true => self.tasks.call("procedure", Some(&table.name), run),
                    false => self.tasks.call_short("procedure", Some(&table.name), run),
                };
                answer.or(Err(Refused::Panicked))?
            }
        };
        if call.is_long {
            transaction.announce_commit();
        }
        // The asker would close a link that brings more than its memory holds.
        let fits = answer.len() <= self.memory.room();
        let is_denied = transaction.meter().is_some_and(|it| it.halt() == Some(Halt::Denied));
        if fits && !is_denied { Ok(answer) } else { Err(Refused::TooLarge) }
    }
}
