//! The back end of the sequencer for ordered and eventual tables (rule 12). The leader holds the
//! leases of its island, commits each job by itself, and remembers those that have written.

use crate::engine::Engine;
use crate::sequencer::{Backend, Job, Round, Sequencer};
use crate::table::{Execution, RawTable};
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::Arc;
use tombolo_core::{Incarnation, Reply, Request, Served, TableId};

/// The only term. A commit checks the leases under the table's lock, so no job needs another.
const TERM: u64 = 0;

/// A request, and the node that is to get the reply.
#[derive(Clone)]
pub(crate) struct Ticket {
    asker: Incarnation,
    request: Request,
}

impl Engine {
    /// Executes a request after the earlier ones of its table, and replies to the node `asker`. The
    /// caller may hold the node's lock.
    pub(crate) fn serve(self: &Arc<Self>, id: TableId, asker: Incarnation, request: Request) {
        let Some(table) = self.table(id) else { return };
        let call = Arc::clone(&request.call);
        let job = Job { id: request.id, term: TERM, call, ticket: Ticket { asker, request } };
        self.sequencer.submit(self, &table, job);
    }
}

impl Backend for Engine {
    type Ticket = Ticket;
    /// The leader that may have executed the request.
    type Note = Option<Incarnation>;
    type Chores = ();
    type Computed = Vec<(Ticket, Served)>;

    fn sequencer(&self) -> &Sequencer<Engine> {
        &self.sequencer
    }

    fn spawn(self: &Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_vital(task);
    }

    fn term(&self, _: &RawTable) -> Option<u64> {
        Some(TERM)
    }

    fn execute_at_once(
        self: &Arc<Self>,
        table: &RawTable,
        job: &Job<Ticket>,
        execution: &Execution<'_>,
    ) -> bool {
        assert!(!execution.call.is_long, "a long call would hold up the thread of its link");
        let Ticket { asker, request } = &job.ticket;
        self.answer_served(table, *asker, request, table.serve(request, execution));
        true
    }

    fn compute(self: &Arc<Self>, round: &mut Round<Engine>) -> Vec<(Ticket, Served)> {
        let table = round.table().clone();
        let mut served = Vec::new();
        round.execute(|job, execution| {
            served.push((job.ticket.clone(), table.serve(&job.ticket.request, execution)));
            ControlFlow::Continue(())
        });
        assert!(!round.is_long() || served.len() <= 1, "a long job has a round of its own");
        // A relayed request is repeated while it runs, and only a write is remembered. Without a
        // write, the asker heeds only the reply to its latest attempt.
        if round.is_long()
            && let [(ran, Served::Reply(reply @ (Reply::Done(_) | Reply::Refused(_))))] =
                &served[..]
        {
            let asks = |ticket: &Ticket| (ticket.request.id, ticket.request.is_recall);
            let repeats = round.take_waiting(|job| asks(&job.ticket) == asks(ran));
            let latest = repeats.map(|job| job.ticket).max_by_key(|it| it.request.attempt);
            let repeated = latest.map(|latest| (latest, Served::Reply(reply.clone())));
            served.extend(repeated);
        }
        served
    }

    async fn commit(self: &Arc<Self>, round: &Round<Engine>, served: Vec<(Ticket, Served)>) {
        for (Ticket { asker, request }, served) in served {
            self.answer_served(round.table(), asker, &request, served);
        }
    }

    fn reply(self: &Arc<Self>, table: &RawTable, job: &Job<Ticket>, reply: Reply) {
        self.answer_served(table, job.ticket.asker, &job.ticket.request, Served::Reply(reply));
    }

    /// The leader steps down while a job hangs, and other nodes execute the jobs that waited.
    fn note_hanging(self: &Arc<Self>, table: &RawTable) {
        let Ok(()) = self.command::<Infallible>(|node, now| {
            Ok(node.set_overdue(now, table.id(), self.procedures().hanging_on(table.id()) > 0))
        });
    }
}
