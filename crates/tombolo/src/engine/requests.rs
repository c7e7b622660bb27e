//! Callers' side of the requests to leaders (rule 12). The node machine has the rules, the limits
//! and the timeouts, so a caller only waits for its answer.

use super::Engine;
use crate::clock::steady;
use crate::engine::parts::tables::registry::Host;
use crate::model::receipt::Ack;
use crate::table::RawTable;
use crate::table::parts::caller::Caller;
use crate::table::parts::unsent::SingleRequest;
use parking_lot::Mutex;
use std::future::poll_fn;
use std::mem::take;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tombolo_core::{Asking, Incarnation, Node, Reply, RequestId, TableId};
use tombolo_data::Call;

/// Milliseconds for which the withdrawal of a request waits for a leader.
const WITHDRAWAL_WAITS: u32 = 5_000;

/// The request of a call that waits for its turn at the node machine. Another task may send the
/// request meanwhile. Dropping this cancels the request in either case.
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

    /// Returns the caller of the request, which was sent. `None` if the node has ended before.
    fn into_caller(self) -> Option<Caller<Option<Incarnation>>> {
        let SingleRequest::Sent(caller) = take(&mut *self.request.lock()) else { return None };
        Some(caller)
    }
}

impl Drop for QueuedRequest<'_> {
    fn drop(&mut self) {
        // Bound to a name, because the node machine must not be locked under the request's lock.
        let request = take(&mut *self.request.lock());
        match request {
            SingleRequest::Unsent { .. } => {
                self.table.unsent_requests().remove_single(&self.request)
            }
            SingleRequest::Sent(caller) => {
                if self.engine.sequencer.callers().leave(caller.id) {
                    self.engine.give_up(self.table.id(), caller.id);
                }
            }
            SingleRequest::Gone => {}
        }
    }
}

impl Engine {
    /// Gives up a request whose caller has gone away: this node neither executes nor repeats it.
    /// Another leader is told to drop it, but may have begun it by then.
    fn give_up(self: &Arc<Self>, table: TableId, id: RequestId) {
        self.driver.lock_for(None).give_up(table, id);
        self.spawn(Arc::clone(self).withdraw(table, id, None));
    }

    /// Tells the leader to drop a request that may wait there, or one `part` of a shared request.
    /// Nobody waits for the reply.
    pub(super) async fn withdraw(
        self: Arc<Self>,
        table: TableId,
        id: RequestId,
        part: Option<usize>,
    ) {
        let Some(table) = self.table(table) else { return };
        table.congestion().eased().await;
        let mut node = self.driver.lock_for(Some(&table));
        // A request outlasts a broken link. But it may wait behind others, and those behind the one
        // to drop.
        let call = Call::withdrawal(id.number, part);
        let mut effects = node.send_aside(table.id(), Arc::clone(&call));
        let asking = Asking {
            call,
            copies: Some(1),
            timeout: WITHDRAWAL_WAITS,
            after: table.acks().written(),
        };
        effects.extend(node.request(steady(), table.id(), asking).1);
        self.carry_out(&node, effects);
        self.mesh().schedule_flush();
    }

    /// Has the leader of `table` execute an operation. When this returns, this node has the write
    /// that the reply names. [`Reply::Uncertain`] comes with the name of the leader, if it is
    /// known.
    ///
    /// `timeout` limits the wait for a leader, after which the reply is [`Reply::Again`], and the
    /// wait for acknowledgements. It does not limit the leader's work.
    pub(crate) async fn request(
        self: &Arc<Self>,
        table: &RawTable,
        call: Arc<[u8]>,
        ack: Ack,
        timeout: Duration,
    ) -> (Reply, Option<String>) {
        let sent = {
            let mut turn = pin!(self.driver.turn(table));
            if let Poll::Ready(_turn) = poll_fn(|cx| Poll::Ready(turn.as_mut().poll(cx))).await {
                let mut node = self.driver.lock_for(Some(table));
                self.send_unsent_requests(&mut node, table);
                self.send_request(&mut node, table, call, ack, timeout)
            } else {
                // Later calls that share a request do not wait for the turn, and must not overtake.
                let queued =
                    QueuedRequest::new(self, table, SingleRequest::Unsent { call, ack, timeout });
                let _turn = turn.await;
                self.send_unsent_requests(&mut self.driver.lock_for(Some(table)), table);
                queued.into_caller()
            }
        };
        let Some(caller) = sent else { return (Reply::Again, None) };
        self.wait_for_reply(table, caller).await
    }

    /// Hands a request to the node machine, which queues it for the leader. `None` if the node has
    /// ended. The caller must go on to [`Engine::wait_for_reply`], or withdraw the request.
    pub(super) fn send_request(
        self: &Arc<Self>,
        node: &mut Node<Host>,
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
        let asking = Asking { call, copies, timeout, after: table.acks().written() };
        let (id, effects) = node.request(steady(), table.id(), asking);
        let Some(caller) = self.sequencer.callers().join(id) else {
            node.give_up(table.id(), id);
            return None;
        };
        self.carry_out(node, effects);
        Some(caller)
    }

    /// Waits for the reply to a request. If the future is dropped, the request is withdrawn.
    pub(super) async fn wait_for_reply(
        self: &Arc<Self>,
        table: &RawTable,
        caller: Caller<Option<Incarnation>>,
    ) -> (Reply, Option<String>) {
        let id = caller.id;
        self.mesh().batching().note(caller.crowd);
        // Flush at once only if no other request would share the flush.
        if caller.crowd == 1 {
            self.mesh().flush();
        }
        let answer = self.sequencer.callers().wait(caller, || self.give_up(table.id(), id)).await;
        // Without an answer the node has ended.
        let Some((reply, asked)) = answer else { return (Reply::Uncertain, None) };
        let name = asked.filter(|_| reply == Reply::Uncertain).and_then(|asked| {
            self.driver.lock().members().find(asked).map(|known| known.member.id.name.clone())
        });
        (reply, name)
    }
}
