//! The leader's side of a request to a table that is not strict (rule "Requests to the leader").
//!
//! Suppose that follower B forwards `INCR n` to the leader A. [`Engine::serve`] submits the request
//! to the [`Sequencer`], which orders the requests of each table and calls back through
//! [`Backend`]. A executes the request as one transaction, provided that the nodes on its side of
//! any partition have granted it their leader leases. The write is replicated like any other.
//!
//! A reply without a write is sent at once. A reply with a write is deferred until enough nodes
//! have acknowledged the write, or until the request's timeout. It then names the nodes that have
//! the write, and those that are missing.

use super::Engine;
use crate::acknowledgement::{Ack, AckTimeout, Receipt};
use crate::leader::{Backend, Job, JobBatch, Sequencer};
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

/// The term that all jobs have in the [`Sequencer`]. For strict tables, the sequencer uses terms to
/// drop the jobs of an earlier leadership. Other tables need no terms, because each commit checks
/// under the table's lock that this node still has its leader leases.
const TERM: u64 = 0;

/// A request, and the peer from which it came and to which the reply goes. That peer may have only
/// relayed the request, for a node that has no link to the leader.
#[derive(Clone)]
pub(crate) struct ReplyAddress {
    requester: Incarnation,
    request: Request,
}

impl Engine {
    /// Executes a request after the earlier requests of its table, and replies to `requester`. The
    /// caller may have locked the node machine.
    pub(crate) fn serve(self: &Arc<Self>, id: TableId, requester: Incarnation, request: Request) {
        let Some(table) = self.table(id) else { return };
        let call = Arc::clone(&request.call);
        let job =
            Job { id: request.id, term: TERM, call, ticket: ReplyAddress { requester, request } };
        self.sequencer.submit(self, &table, job);
    }

    /// Replies to a request. If it has written, the reply waits until enough nodes have
    /// acknowledged the write.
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
            // The requests that wait for every peer share one task, because one acknowledgement
            // covers many writes. Any other request gets a task of its own below.
            None => match table.acks().deferred_replies().push(deferred) {
                Ok(waiting) => {
                    self.mesh().batching().note(waiting);
                    if waiting == 1 {
                        self.lifecycle
                            .runtime()
                            .spawn(Arc::clone(self).reply_to_all(table.clone()));
                    }
                    return;
                }
                Err(deferred) => (Ack::All, deferred),
            },
        };
        let engine = Arc::clone(self);
        let table = table.clone();
        self.lifecycle.runtime().spawn(async move {
            let (by, missing) = wait_for_acks(&table, receipt, ack, deadline).await;
            engine.reply_to_executed(&table, &[deferred], &by, &missing);
        });
    }

    /// Sends a table's waiting replies in order, each as soon as all peers have acknowledged its
    /// write or its timeout has passed. Returns when no reply is left.
    async fn reply_to_all(self: Arc<Self>, table: RawTable) {
        while let Some((receipt, deadline)) = table.acks().deferred_replies().first() {
            let (by, missing) = wait_for_acks(&table, receipt, Ack::All, deadline).await;
            // `take` returns the first request, and the later ones whose writes are acknowledged up
            // to `acked_seq`. After a timeout, pass 0 to get only the first.
            let acked_seq = if missing.is_empty() { table.acks().acked() } else { 0 };
            let (served, were_all) = table.acks().deferred_replies().take(acked_seq);
            // Writers do not wait for an unresponsive peer, so it may have the first write but not
            // the last. Name only the peers that have the last write.
            let last = served.last().filter(|_| served.len() > 1);
            let by = last.map_or(by, |last| table.acked_by(last.receipt));
            self.reply_to_executed(&table, &served, &by, &missing);
            if were_all {
                return;
            }
        }
    }

    /// Replies to executed requests. The peers `by` have their writes, and the peers `missing` have
    /// not acknowledged them in time.
    fn reply_to_executed(
        self: &Arc<Self>,
        table: &RawTable,
        served: &[DeferredReply],
        by: &[String],
        missing: &[String],
    ) {
        // Consecutive requests mostly come from one node, so their replies can share one list of
        // the nodes that have the writes.
        for some in served.chunk_by(|one, next| one.id.origin == next.id.origin) {
            // The list names the nodes that have the write, except the request's origin.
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
            // The requester is this node, or has no direct link, so the node machine delivers the
            // reply. Use another task, because this thread may have locked the node machine.
            let engine = Arc::clone(self);
            let event = Event::Replied { table, id, attempt, reply };
            self.lifecycle.runtime().spawn(async move { engine.handle(event) });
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
        assert!(!batch.is_long() || served.len() <= 1, "a long job has a batch of its own");
        // A requester without a direct link keeps resending its request while a long call runs. If
        // the call wrote nothing, the requester accepts only the reply to its latest attempt. The
        // leader remembers only requests that wrote, so it would execute each resent copy again,
        // and every reply would come too late. So remove the waiting copies, and answer the latest
        // one with the reply that was just computed.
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

    /// Steps down as the table's leader while a job hangs, so that another node executes the
    /// waiting jobs.
    fn note_hanging(self: &Arc<Self>, table: &RawTable) {
        let Ok(()) = self.command::<Infallible>(|node, now| {
            Ok(node.set_overdue(now, table.id(), self.procedures().hanging_on(table.id()) > 0))
        });
    }
}

/// Waits for the acknowledgements of a write. Returns the peers that have the write, and those that
/// have not acknowledged it by `deadline`.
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
