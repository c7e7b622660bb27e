//! Atomic operations that this node asked a leader to execute (rule 12).

use super::Engine;
use crate::clock::steady;
use crate::model::receipt::Ack;
use foldhash::HashSet;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::Instant;
use tombolo_core::{Operation, Reply, Request, RequestId, TableId};

/// Limit on the requests of this node that are under way. It bounds the state that every node keeps
/// of them, and that a sync has to send.
const UNDER_WAY: usize = 256;

/// Limit on the distance between the numbers of the oldest request under way and of the next one.
const WINDOW: u64 = 1_024;

/// Requests that this node sent, and requests of others that it has executed and will answer.
pub(crate) struct Requests {
    under_way: Semaphore,
    /// Requests of others that this node has executed and will answer.
    serving: Mutex<HashSet<RequestId>>,
}

impl Default for Requests {
    fn default() -> Requests {
        Requests { under_way: Semaphore::new(UNDER_WAY), serving: Mutex::default() }
    }
}

impl Requests {
    /// Notes that a request of another node was executed. Returns false if a reply to the same
    /// request is already pending.
    pub(crate) fn begin_to_serve(&self, id: RequestId) -> bool {
        self.serving.lock().insert(id)
    }

    /// Forgets a request of another node once it is answered.
    pub(crate) fn end_to_serve(&self, id: RequestId) {
        self.serving.lock().remove(&id);
    }
}

/// A request under way. Dropping it forgets the request, answered or not. Then this node does not
/// execute it any more, but another leader may.
pub(crate) struct UnderWay<'a> {
    engine: &'a Arc<Engine>,
    id: RequestId,
    answer: oneshot::Receiver<Reply>,
    /// True once the reply has come, which removes the request from the node and from the callers.
    is_answered: bool,
    _permit: SemaphorePermit<'a>,
}

impl UnderWay<'_> {
    /// Waits for the reply until `deadline` or the end of the node. Returns it with the name of the
    /// node that was asked last, if that node still owes its reply.
    pub(crate) async fn reply(mut self, deadline: Instant) -> (Reply, Option<String>) {
        let came = tokio::select! {
            biased;
            came = &mut self.answer => came.ok(),
            () = self.engine.mesh.overdue(deadline) => None,
            () = self.engine.running.cancelled() => None,
        };
        if let Some(reply) = came {
            self.is_answered = true;
            return (reply, None);
        }
        // The node machine hands over replies under this lock. So `try_recv` below finds any reply
        // that came before `give_up`.
        let mut node = self.engine.node.lock();
        let asked = node.asked(self.id).map(str::to_owned);
        node.give_up(self.id);
        let reply = self.answer.try_recv();
        drop(node);
        let missing = if asked.is_some() { Reply::Uncertain } else { Reply::Again };
        (reply.unwrap_or(missing), asked)
    }
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            self.engine.callers.leave(self.id);
            self.engine.node.lock().give_up(self.id);
        }
    }
}

impl Engine {
    /// Sends an operation to the leader of its table. `None` if the limits of requests under
    /// way leave no room for it before `deadline`.
    pub(crate) async fn request(
        self: &Arc<Self>,
        table: TableId,
        operation: Operation,
        ack: Ack,
        deadline: Instant,
    ) -> Option<UnderWay<'_>> {
        let admitted = async {
            let permit = self.requests.under_way.acquire().await.ok()?;
            // Every node remembers the numbers from the oldest open request on. If that request
            // gets no reply, new ones must wait, or that range would grow without a bound.
            while self.node.lock().open_requests() >= WINDOW {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Some(permit)
        };
        let permit = tokio::select! {
            biased;
            permit = admitted => permit?,
            () = self.mesh.overdue(deadline) => return None,
        };
        let copies = match ack {
            Ack::All | Ack::Stable => None,
            // The leader's own copy is enough.
            Ack::Local => Some(1),
            Ack::Count(count) => Some(count.min(u32::MAX as usize) as u32),
        };
        // Reserve a fifth of the time for the reply to come back.
        let patience = deadline.saturating_duration_since(Instant::now()).mul_f64(0.8);
        // No request waits for more than 5 minutes, so the cast loses nothing.
        let patience = patience.as_millis() as u32;
        let mut node = self.node.lock();
        let (id, floor) = node.next_request();
        let attempt = 0;
        let request = Request { id, floor, attempt, operation, copies, patience };
        let (answer, crowd) = self.callers.join(id);
        let effects = node.request(steady(), table, request);
        self.carry_out(&node, effects);
        drop(node);
        self.mesh.batching.note(crowd);
        if crowd == 1 {
            // Flush at once, because no other request would share the flush.
            self.mesh.flush();
        } else {
            self.mesh.schedule_flush();
        }
        Some(UnderWay { engine: self, id, answer, is_answered: false, _permit: permit })
    }
}
