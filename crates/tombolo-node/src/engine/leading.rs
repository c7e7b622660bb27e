//! The back end of the sequencer for ordered and eventual tables (rule 12). The leader holds the
//! leases of its island, commits each job by itself, and remembers those that have written.

use super::Engine;
use crate::leader::{Backend, Job, JobBatch, Sequencer};
use crate::receipt::{Ack, AckTimeout, Receipt};
use crate::table::acks::DeferredReply;
use crate::table::{Execution, RawTable};
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{
    AtomicMessage, Event, ExecutedReply, Incarnation, Message, Reply, Request, RequestId,
    ServeResult, TableId,
};

/// The only term. A commit checks the leases under the table's lock, so no job needs another.
const TERM: u64 = 0;

// MERGED: The replies of a leader with leases. Those to writes wait for acknowledgements (rule 12).

/// A request, and the node that is to get the reply.
#[derive(Clone)]
pub(crate) struct ReplyAddress {
    requester: Incarnation,
    request: Request,
}

impl Engine {
    /// Executes a request after the earlier ones of its table, and replies to the node `asker`. The
    /// caller may hold the node's lock.
    pub(crate) fn serve(self: &Arc<Self>, id: TableId, requester: Incarnation, request: Request) {
        let Some(table) = self.table(id) else { return };
        let call = Arc::clone(&request.call);
        let job =
            Job { id: request.id, term: TERM, call, ticket: ReplyAddress { requester, request } };
        self.sequencer.submit(self, &table, job);
    }

    /// Answers a request once enough nodes have acknowledged its write.
    fn reply_when_acked(
        self: &Arc<Self>,
        table: &RawTable,
        requester: Incarnation,
        request: &Request,
        served: ServeResult,
    ) {
        let Request { id, attempt, copies, ack_timeout, .. } = *request;
        let (receipt, payload, is_payload_lost) = match served {
            ServeResult::Reply(reply) => {
                return self.reply(table.id(), requester, (id, attempt), reply);
            }
            ServeResult::Stale => return,
            ServeResult::Executed { dot, payload, is_payload_lost } => {
                (Receipt { origin: dot.origin, seq: dot.seq }, payload, is_payload_lost)
            }
        };
        self.mesh().schedule_flush();
        let deadline = Instant::now() + Duration::from_millis(ack_timeout.into());
        let deferred =
            DeferredReply { requester, id, attempt, receipt, payload, is_payload_lost, deadline };
        let (ack, deferred) = match copies {
            Some(0 | 1) => return self.reply_to_executed(table, &[deferred], &[], &[]),
            Some(copies) => (Ack::Count(copies as usize), deferred),
            None if receipt.origin != table.me() => (Ack::All, deferred),
            // Requests that wait for every peer share one task, because one acknowledgement covers
            // many. All others get a task of their own.
            None => match table.acks().deferred_replies().push(deferred) {
                Ok(waiting) => {
                    self.mesh().batching().note(waiting);
                    if waiting == 1 {
                        self.life.runtime().spawn(Arc::clone(self).reply_to_all(table.clone()));
                    }
                    return;
                }
                Err(deferred) => (Ack::All, deferred),
            },
        };
        let engine = Arc::clone(self);
        let table = table.clone();
        self.life.runtime().spawn(async move {
            let (by, missing) = wait_for_acks(&table, receipt, ack, deadline).await;
            engine.reply_to_executed(&table, &[deferred], &by, &missing);
        });
    }

    /// Answers the requests to a table as their writes are acknowledged. Ends when none is left.
    async fn reply_to_all(self: Arc<Self>, table: RawTable) {
        while let Some((receipt, deadline)) = table.acks().deferred_replies().first() {
            let (by, missing) = wait_for_acks(&table, receipt, Ack::All, deadline).await;
            // After a timeout only the first request is due, and sequence number 0 matches no
            // other.
            let acked_seq = if missing.is_empty() { table.acks().acked() } else { 0 };
            let (served, were_all) = table.acks().deferred_replies().take(acked_seq);
            // A peer for which no writer waits may have the first write, and not the last.
            let last = served.last().filter(|_| served.len() > 1);
            let by = last.map_or(by, |last| table.acked_by(last.receipt));
            self.reply_to_executed(&table, &served, &by, &missing);
            if were_all {
                return;
            }
        }
    }

    /// Replies to executed requests. `by` are the peers that have their writes.
    fn reply_to_executed(
        self: &Arc<Self>,
        table: &RawTable,
        served: &[DeferredReply],
        by: &[String],
        missing: &[String],
    ) {
        // Consecutive requests mostly come from one node, so they share one list of names.
        for some in served.chunk_by(|one, next| one.id.origin == next.id.origin) {
            // The list names the nodes other than the asker.
            let origin = some[0].id.origin;
            let link = self.mesh().link(origin);
            let peers =
                by.iter().filter(|name| link.as_ref().is_none_or(|l| l.peer().name != **name));
            let leader = (origin != table.me()).then_some(&self.me().name);
            let by: Arc<[String]> = peers.chain(leader).cloned().collect();
            for &DeferredReply {
                requester,
                id,
                attempt,
                receipt,
                ref payload,
                is_payload_lost,
                ..
            } in some
            {
                let dot = Some(receipt.dot());
                let payload = payload.clone();
                let by = Arc::clone(&by);
                let done = ExecutedReply {
                    dot,
                    read: None,
                    payload,
                    is_payload_lost,
                    by,
                    missing: missing.to_vec(),
                };
                self.reply(table.id(), requester, (id, attempt), Reply::Executed(done));
            }
        }
    }

    fn reply(
        self: &Arc<Self>,
        table: TableId,
        requester: Incarnation,
        (id, attempt): (RequestId, u32),
        reply: Reply,
    ) {
        let Some(link) = self.mesh().link(requester) else {
            // The node machine has the caller, or the way to an asker without a link. Use another
            // task, because this thread may hold the node's lock.
            let engine = Arc::clone(self);
            let event = Event::Replied { table, id, attempt, reply };
            self.life.runtime().spawn(async move { engine.handle(event) });
            return;
        };
        link.send(&Message::Atomic { table, body: AtomicMessage::Reply { id, attempt, reply } });
        // Replies come in groups, because one acknowledgement covers many writes: they share a
        // flush.
        self.mesh().schedule_flush();
    }
}

impl Backend for Engine {
    type Ticket = ReplyAddress;
    /// The leader that may have executed the request.
    type ReplyDetail = Option<Incarnation>;
    type BackgroundWork = ();
    type Computed = Vec<(ReplyAddress, ServeResult)>;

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
        job: &Job<ReplyAddress>,
        execution: &Execution<'_>,
    ) -> bool {
        assert!(!execution.call.is_long, "a long call would hold up the thread of its link");
        let ReplyAddress { requester, request } = &job.ticket;
        self.reply_when_acked(table, *requester, request, table.serve(request, execution));
        true
    }

    fn compute(self: &Arc<Self>, batch: &mut JobBatch<Engine>) -> Vec<(ReplyAddress, ServeResult)> {
        let table = batch.table().clone();
        let mut served = Vec::new();
        batch.execute(|job, execution| {
            served.push((job.ticket.clone(), table.serve(&job.ticket.request, execution)));
            ControlFlow::Continue(())
        });
        assert!(!batch.is_long() || served.len() <= 1, "a long job has a round of its own");
        // A relayed request is repeated while it runs, and only a write is remembered. Without a
        // write, the asker heeds only the reply to its latest attempt.
        if batch.is_long()
            && let [(ran, ServeResult::Reply(reply @ (Reply::Executed(_) | Reply::Refused(_))))] =
                &served[..]
        {
            let key_of = |ticket: &ReplyAddress| (ticket.request.id, ticket.request.is_lookup_only);
            let repeats = batch.take_waiting(|job| key_of(&job.ticket) == key_of(ran));
            let latest = repeats.map(|job| job.ticket).max_by_key(|it| it.request.attempt);
            let repeated = latest.map(|latest| (latest, ServeResult::Reply(reply.clone())));
            served.extend(repeated);
        }
        served
    }

    async fn commit(
        self: &Arc<Self>,
        batch: &JobBatch<Engine>,
        served: Vec<(ReplyAddress, ServeResult)>,
    ) {
        for (ReplyAddress { requester, request }, served) in served {
            self.reply_when_acked(batch.table(), requester, &request, served);
        }
    }

    fn reply(self: &Arc<Self>, table: &RawTable, job: &Job<ReplyAddress>, reply: Reply) {
        self.reply_when_acked(
            table,
            job.ticket.requester,
            &job.ticket.request,
            ServeResult::Reply(reply),
        );
    }

    /// The leader steps down while a job hangs, and other nodes execute the jobs that waited.
    fn note_hanging(self: &Arc<Self>, table: &RawTable) {
        let Ok(()) = self.command::<Infallible>(|node, now| {
            Ok(node.set_overdue(now, table.id(), self.procedures().hanging_on(table.id()) > 0))
        });
    }
}

/// Waits for the acknowledgements of a write. Returns the peers that have it, and those that were
/// waited for in vain.
async fn wait_for_acks(
    table: &RawTable,
    receipt: Receipt,
    ack: Ack,
    deadline: Instant,
) -> (Arc<[String]>, Vec<String>) {
    let timeout = deadline.saturating_duration_since(Instant::now());
    match table.acknowledged(receipt, ack, timeout).await {
        Ok(acked) => (acked.by, Vec::new()),
        Err(AckTimeout { by, missing, .. }) => (by.into(), missing),
    }
}
