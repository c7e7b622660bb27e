//! Requests to the leader of a table that is not strict, on the requester and on the leader
//! (rule "Requests to the leader").
//!
//! # The requester
//!
//! Suppose that a client of follower B sends `INCR n`. [`Engine::request`] passes the call to the
//! node machine, and waits for the reply. The node machine finds the leader, repeats the request
//! when that is safe, and applies the timeouts. If the caller's future is dropped, the request is
//! cancelled on this node and on the leader.
//!
//! # The leader
//!
//! On the leader A, [`Engine::serve`] submits B's request to the [`Sequencer`], which orders the
//! requests of each table and calls back through [`Backend`]. A executes the request as one
//! transaction, provided that the nodes on its side of any partition have granted it their leader
//! leases. The write is replicated like any other.
//!
//! A reply without a write is sent at once. A reply with a write is deferred until enough nodes
//! have acknowledged the write, or until the request's timeout. It then names the nodes that have
//! the write, and those that are missing.
//!
//! # Shared requests
//!
//! A connection forwards the commands of a pipeline as one request. A Rust application has no
//! pipeline: it has many tasks, each with one call. With a request for each call, a follower would
//! spend most of its time on numbering and sending requests, and its threads would contend for the
//! node machine's lock.
//!
//! For example, 64 tasks on B call `insert_new`. The first call finds no request in flight, and is
//! sent at once by itself. The second call opens a [`SharedRequest`]. The next calls add their
//! operations to that request, or to a new one when it is full. Once the application's ready tasks
//! have run (see `transport/delegation.rs`), a [`SendTask`] sends the requests. So no call waits
//! for an earlier reply, and requests grow with the load. [`SharedCall`] describes the leader's
//! side.
//!
//! Invariant: the calls of a table reach the leader in the order in which they were made. Each
//! table has one queue of *unsent requests*. A [`SendTask`] is started for each shared request, and
//! sends the entire queue. A call that does not share a request also sends the queue before its own
//! request. If that call has to wait for the node machine's lock, it appends its request to the
//! queue instead.
//!
//! Invariant: once a call has been dropped, this node does not send its operations again. The other
//! calls of a shared request go on.

use super::Engine;
use crate::acknowledgement::{Ack, AckTimeout, Receipt};
use crate::clock::monotonic;
use crate::registry::RegistryHost;
use crate::sequencer::{Backend, Job, JobBatch, Sequencer};
use crate::table::acks::DeferredReply;
use crate::table::forwarding::{Caller, SharedRequest, SingleRequest, UnsentRequest};
use crate::table::{Execution, RawTable};
use crate::timeouts::CANCELLATION_TIMEOUT_MILLIS;
use parking_lot::Mutex;
use std::convert::Infallible;
use std::future::poll_fn;
use std::mem::take;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::time::Instant;
use tombolo_core::{
    AtomicMessage, Event, ExecutedReply, Incarnation, Message, NewRequest, Node, Refused, Reply,
    Request, RequestId, ServeResult, TableId,
};
use tombolo_data::{AtomicOp, Call, MemoryPressure, SharedCall};

/// The [`Sequencer`] tags each queued request with a *term*, a period of leadership. That lets
/// strict tables drop the requests of an earlier leadership. All other tables use this constant
/// term, because each commit checks under the table's lock that this node still has its leader
/// leases.
const TERM: u64 = 0;

/// The requester's side.
impl Engine {
    /// Cancels a request whose caller has gone away, so that this node neither executes nor repeats
    /// it. A remote leader is told to drop the request, but may have begun it by then.
    fn cancel_abandoned(self: &Arc<Self>, table: TableId, id: RequestId) {
        self.machine.lock_for(None).cancel_request(table, id);
        self.spawn(Arc::clone(self).cancel_on_leader(table, id, None));
    }

    /// Tells the leader to drop the request `id`, which may still be in the leader's queue. With
    /// `part`, the request combines the operations of several callers ([`SharedRequest`]), and only
    /// those of that one caller are dropped. Nobody waits for the reply.
    async fn cancel_on_leader(self: Arc<Self>, table: TableId, id: RequestId, part: Option<usize>) {
        let Some(table) = self.table(table) else { return };
        table.congestion().released().await;
        let mut node = self.machine.lock_for(Some(&table));
        // Send the cancellation twice. One copy is an ordinary request, which is repeated if the
        // link breaks, but may be queued behind the very request that it cancels. The other copy is
        // a direct message, which bypasses the queue.
        let call = Call::cancellation(id.number, part);
        let mut effects = node.send_unqueued(table.id(), Arc::clone(&call));
        let new_request = NewRequest {
            call,
            copies: Some(1),
            timeout: CANCELLATION_TIMEOUT_MILLIS,
            after: table.acks().written(),
        };
        effects.extend(node.request(monotonic(), table.id(), new_request).1);
        self.carry_out(&node, effects);
        self.mesh().schedule_flush();
    }

    /// Has the leader of `table` execute `call`, and returns the reply. By then this node has
    /// applied the call's write, so the caller can read it. If the result is unknown
    /// ([`Reply::Uncertain`]), the second value is the leader's name, as far as that is known.
    ///
    /// `timeout` limits the wait for a leader, after which the reply is [`Reply::Retry`], and the
    /// wait for acknowledgements. It does not limit how long the leader works on the call.
    pub(crate) async fn request(
        self: &Arc<Self>,
        table: &RawTable,
        call: Arc<[u8]>,
        ack: Ack,
        timeout: Duration,
    ) -> (Reply, Option<String>) {
        let sent = {
            let mut turn = pin!(self.machine.request_turn(table));
            if let Poll::Ready(_turn) = poll_fn(|cx| Poll::Ready(turn.as_mut().poll(cx))).await {
                let mut node = self.machine.lock_for(Some(table));
                self.send_unsent_requests(&mut node, table);
                self.send_request(&mut node, table, call, ack, timeout)
            } else {
                // This call must wait for its turn to lock the node machine. Put it into the queue
                // of unsent requests meanwhile. Otherwise a later call, which adds its operations
                // to the request of other callers and need not wait, would overtake this one.
                let queued =
                    QueuedRequest::new(self, table, SingleRequest::Unsent { call, ack, timeout });
                let _turn = turn.await;
                self.send_unsent_requests(&mut self.machine.lock_for(Some(table)), table);
                queued.into_caller()
            }
        };
        let Some(caller) = sent else { return (Reply::Retry, None) };
        self.wait_for_reply(table, caller).await
    }

    /// Passes a request to the node machine, which queues it for the leader. Returns `None` if the
    /// node has stopped. The caller must go on to [`Engine::wait_for_reply`], or cancel the
    /// request.
    fn send_request(
        self: &Arc<Self>,
        node: &mut Node<RegistryHost>,
        table: &RawTable,
        call: Arc<[u8]>,
        ack: Ack,
        timeout: Duration,
    ) -> Option<Caller<Option<Incarnation>>> {
        assert!(!table.is_strict(), "the requests of a strict table go through the log");
        let copies = match ack {
            Ack::All | Ack::Stable => None,
            // The leader's own copy is enough.
            Ack::Local => Some(1),
            Ack::Count(count) => Some(u32::try_from(count).unwrap_or(u32::MAX)),
        };
        let timeout = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
        let new_request = NewRequest { call, copies, timeout, after: table.acks().written() };
        let (id, effects) = node.request(monotonic(), table.id(), new_request);
        let Some(caller) = self.sequencer.callers().join(id) else {
            node.cancel_request(table.id(), id);
            return None;
        };
        self.carry_out(node, effects);
        Some(caller)
    }

    /// Waits for the reply to a request. Dropping the future cancels the request.
    async fn wait_for_reply(
        self: &Arc<Self>,
        table: &RawTable,
        caller: Caller<Option<Incarnation>>,
    ) -> (Reply, Option<String>) {
        let id = caller.id;
        self.mesh().batching().note(caller.waiting_callers);
        // Write the request to the socket at once only if no other caller is active, whose request
        // could share the system call.
        if caller.waiting_callers == 1 {
            self.mesh().flush();
        }
        let outcome =
            self.sequencer.callers().wait(caller, || self.cancel_abandoned(table.id(), id)).await;
        // There is no reply only if the node has stopped.
        let Some((reply, executor)) = outcome else { return (Reply::Uncertain, None) };
        let name = executor.filter(|_| reply == Reply::Uncertain).and_then(|executor| {
            self.machine.lock().nodes().find(executor).map(|known| known.node.id.name.clone())
        });
        (reply, name)
    }

    /// Like [`Engine::request`], but sends `operations` in one request together with those of other
    /// concurrent calls. Returns `None` if sharing is impossible or does not pay. Nothing was sent
    /// then, and the caller must use [`Engine::request`].
    pub(crate) async fn request_shared(
        self: &Arc<Self>,
        table: &RawTable,
        operations: &[AtomicOp],
        ack: Ack,
        timeout: Duration,
    ) -> Option<(Reply, Option<String>)> {
        // On the leader a request does not cross the network, so sharing would save little.
        if table.access().leads() {
            return None;
        }
        // Do not combine calls into one request if one call could make the others fail. In a table
        // that merges siblings by a function of the application, one key with an unresolved
        // conflict makes the leader refuse the entire request. And near a memory limit, some calls
        // may fit although all of them together do not.
        let rules = table.rules();
        if rules.has_function
            || rules.max_bytes < usize::MAX
            || table.pressure() >= MemoryPressure::Full
        {
            return None;
        }
        let unsent = table.unsent_requests();
        let is_alone = || unsent.is_empty() && self.sequencer.callers().is_empty();
        if is_alone() || !SharedCall::accepts(operations) {
            return None;
        }
        let claim = self.mesh().claim_flush();
        let (request, index) = unsent.add(operations, ack, timeout);
        let part = SharedPart { engine: self, table, request, index };
        if index == 0 {
            let sender = SendTask::new(self, table);
            self.mesh().delegation().before_flush(Box::new(move || sender.start()));
        } else if index + 1 == SharedCall::MAX_PARTS {
            // The leader can work on this request while the other tasks fill the next one.
            SendTask::new(self, table).start();
        }
        if let Some(claim) = claim {
            claim.flush_with_others().await;
        }
        Some(part.reply().await)
    }

    /// Passes the table's unsent requests to the node machine, the oldest first.
    fn send_unsent_requests(self: &Arc<Self>, node: &mut Node<RegistryHost>, table: &RawTable) {
        while let Some(request) = table.unsent_requests().pop() {
            match request {
                UnsentRequest::Shared(request) => self.send_shared_request(node, table, request),
                UnsentRequest::Single(request) => {
                    // Keep the request locked while it is sent, so that a caller which is dropped
                    // meanwhile sees it as sent, and cancels it.
                    let mut request = request.lock();
                    if let SingleRequest::Unsent { call, ack, timeout } = take(&mut *request)
                        && let Some(caller) = self.send_request(node, table, call, ack, timeout)
                    {
                        *request = SingleRequest::Sent(caller);
                    }
                }
            }
        }
    }

    fn send_shared_request(
        self: &Arc<Self>,
        node: &mut Node<RegistryHost>,
        table: &RawTable,
        request: Arc<SharedRequest>,
    ) {
        let receiver = ReplyTask { table: table.without_node(), request };
        let request = &receiver.request;
        let Some(call) = request.freeze(table.pressure()) else { return };
        if let Some(caller) = self.send_request(node, table, call, request.ack, request.timeout) {
            request.set_id(caller.id);
            self.spawn(receiver.run(Arc::clone(self), caller));
        }
    }
}

/// A request whose caller waits for its turn to lock the node machine. Another task may send the
/// request meanwhile. Dropping this value cancels the request, whether or not it was sent.
struct QueuedRequest<'a> {
    engine: &'a Arc<Engine>,
    table: &'a RawTable,
    request: Arc<Mutex<SingleRequest>>,
}

impl<'a> QueuedRequest<'a> {
    fn new(engine: &'a Arc<Engine>, table: &'a RawTable, request: SingleRequest) -> Self {
        let request = Arc::new(Mutex::new(request));
        table.unsent_requests().add_single(Arc::clone(&request));
        QueuedRequest { engine, table, request }
    }

    /// Returns the handle with which to wait for the reply, once the request was sent. Returns
    /// `None` if the node stopped before it sent the request.
    fn into_caller(self) -> Option<Caller<Option<Incarnation>>> {
        let SingleRequest::Sent(caller) = take(&mut *self.request.lock()) else { return None };
        Some(caller)
    }
}

impl Drop for QueuedRequest<'_> {
    fn drop(&mut self) {
        // Take the request out in a separate statement, which releases its lock. The code below may
        // lock the node machine, and must not do so under the request's lock.
        let request = take(&mut *self.request.lock());
        match request {
            SingleRequest::Unsent { .. } => {
                self.table.unsent_requests().remove_single(&self.request)
            }
            SingleRequest::Sent(caller) => {
                if self.engine.sequencer.callers().leave(caller.id) {
                    self.engine.cancel_abandoned(self.table.id(), caller.id);
                }
            }
            SingleRequest::Gone => {}
        }
    }
}

/// One call's place in a request that carries the operations of several calls. Dropping this value
/// before the reply cancels only that call's operations.
struct SharedPart<'a> {
    engine: &'a Arc<Engine>,
    table: &'a RawTable,
    request: Arc<SharedRequest>,
    index: usize,
}

impl SharedPart<'_> {
    /// Waits for the reply to the shared request, and returns the result of this caller's
    /// operations.
    async fn reply(&self) -> (Reply, Option<String>) {
        let reply = poll_fn(|context| self.request.poll_reply(self.index, context)).await;
        self.table.mesh().delegation().wake_others();
        let (Reply::Executed(done), _) = reply else { return reply.clone() };
        let found =
            done.payload.as_deref().and_then(|payload| SharedCall::result_of(payload, self.index));
        let result = match found {
            Some(Some(result)) => result,
            Some(None) => return (Reply::Refused(Refused::Memory), None),
            None => {
                return (
                    Reply::Executed(ExecutedReply {
                        is_payload_lost: true,
                        ..ExecutedReply::default()
                    }),
                    None,
                );
            }
        };
        let payload = Some(result.encoded.into());
        let own = match result.has_written {
            true => ExecutedReply {
                payload,
                by: done.by.clone(),
                missing: done.missing.clone(),
                ..*done
            },
            false => ExecutedReply {
                payload,
                dot: None,
                by: done.by.clone(),
                missing: Vec::new(),
                ..*done
            },
        };
        (Reply::Executed(own), None)
    }
}

impl Drop for SharedPart<'_> {
    fn drop(&mut self) {
        if !self.request.cancel_part(self.index) {
            return;
        }
        let table = self.table.id();
        // The `SendTask` encodes the request, sends it and sets its id under one lock of the node
        // machine. So if the request has no id here, it was not sent with this part, and the leader
        // need not be told.
        let mut node = self.engine.machine.lock_for(None);
        let Some(id) = self.request.id() else { return };
        node.rewrite_request(table, id, |call| Call::without_part(call, self.index));
        self.engine.spawn(Arc::clone(self.engine).cancel_on_leader(table, id, Some(self.index)));
    }
}

/// A task that sends a table's queued requests to the leader. If the node stops before the task has
/// run, dropping the task fails the calls in those requests.
struct SendTask {
    engine: Arc<Engine>,
    table: RawTable,
    has_sent: bool,
}

impl SendTask {
    fn new(engine: &Arc<Engine>, table: &RawTable) -> SendTask {
        SendTask { engine: Arc::clone(engine), table: table.without_node(), has_sent: false }
    }

    fn start(self) {
        Arc::clone(&self.engine).spawn(self.run());
    }

    async fn run(mut self) {
        if !self.engine.mesh().delegation().is_enabled() {
            // The node shares the application's runtime, whose ready tasks may still add their
            // calls.
            tokio::task::yield_now().await;
        }
        let SendTask { engine, table, has_sent } = &mut self;
        let _turn = engine.machine.request_turn(table).await;
        engine.send_unsent_requests(&mut engine.machine.lock_for(Some(table)), table);
        *has_sent = true;
    }
}

impl Drop for SendTask {
    fn drop(&mut self) {
        while !self.has_sent
            && let Some(request) = self.table.unsent_requests().pop()
        {
            // Fail only the requests that several callers share. A caller with a request of its own
            // notices by itself that the node has stopped.
            if let UnsentRequest::Shared(request) = request {
                drop(ReplyTask { table: self.table.clone(), request });
            }
        }
    }
}

/// A task that waits for the leader's reply to a [`SharedRequest`], and passes the reply to each
/// call in that request. If the task is dropped before the reply, those calls fail.
struct ReplyTask {
    table: RawTable,
    request: Arc<SharedRequest>,
}

impl ReplyTask {
    async fn run(self, engine: Arc<Engine>, caller: Caller<Option<Incarnation>>) {
        tokio::select! {
            biased;
            reply = engine.wait_for_reply(&self.table, caller) => {
                self.request.set_reply(reply, self.table.mesh().delegation());
            }
            () = self.request.abandoned() => {}
        }
    }
}

impl Drop for ReplyTask {
    fn drop(&mut self) {
        let reply = if self.request.id().is_some() { Reply::Uncertain } else { Reply::Retry };
        self.request.set_reply((reply, None), self.table.mesh().delegation());
    }
}

/// A request, and the peer from which it came and to which the reply goes. That peer may have only
/// relayed the request, for a node that has no link to the leader.
#[derive(Clone)]
pub(crate) struct ReplyAddress {
    requester: Incarnation,
    request: Request,
}

/// The leader's side.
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

    /// Steps down as the table's leader while a long request, such as a script, hangs, so that
    /// another node executes the waiting requests.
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
