//! The requests to a table's leader that this node has not sent yet.
//!
//! If many tasks on a follower forward writes at once, their operations share requests. A *call* is
//! one task's invocation of a write method. A [`SharedRequest`] collects the operations of several
//! calls until it is sent, and each call is one *part* of it. This file has the state that the
//! calls and the sending task share. A request is *frozen* once it is encoded for sending.
//! `engine/requests.rs` explains the mechanism, and drives that state through these steps:
//!
//! ```text
//! UnsentRequests::add* ─► pop ─► freeze ─► set_id ─► set_reply        cancel_part at any time
//! ```
//!
//! A call that cannot share a request may have to wait for the node machine's lock. It then joins
//! the same queue as a [`SingleRequest`], so that later calls do not overtake it.
//!
//! Lock order: the node machine, the queue, the content of a request.

use crate::acknowledgement::Ack;
use crate::transport::delegation::Delegation;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tombolo_core::{Incarnation, Reply, RequestId};
use tombolo_data::{AtomicOp, Call, MemoryPressure, SharedCall};

/// The unsent requests of one table, oldest first. Only the newest accepts further calls.
#[derive(Default)]
pub(crate) struct UnsentRequests(Mutex<VecDeque<UnsentRequest>>);

/// An entry of [`UnsentRequests`].
pub(crate) enum UnsentRequest {
    Shared(Arc<SharedRequest>),
    Single(Arc<Mutex<SingleRequest>>),
}

/// A request that belongs to one call alone. Sending it needs the node machine's lock, and
/// whichever task first gets that lock sends it, even if that is the task of another call.
#[derive(Default)]
pub(crate) enum SingleRequest {
    Unsent {
        call: Arc<[u8]>,
        ack: Ack,
        timeout: Duration,
    },
    Sent(Caller<Option<Incarnation>>),
    /// The caller has cancelled the request, or the node has stopped.
    #[default]
    Gone,
}

/// One request that carries the operations of several calls. All of them have the same `ack` mode
/// and the same `timeout`.
pub(crate) struct SharedRequest {
    pub(crate) ack: Ack,
    pub(crate) timeout: Duration,
    content: Mutex<SharedContent>,
    /// Set once the request was handed to the node machine.
    id: OnceLock<RequestId>,
    /// The reply, with the name of the leader if the reply is [`Reply::Uncertain`].
    reply: OnceLock<(Reply, Option<String>)>,
    /// Notified when the request is already encoded for sending, and all of its calls have been
    /// cancelled, so that nobody waits for the reply.
    abandoned: Notify,
}

#[derive(Default)]
struct SharedContent {
    call: SharedCall,
    /// True once the call was encoded, so that a change of `call` no longer reaches the leader.
    is_frozen: bool,
    /// The wakers of the calls that wait for the reply, each with the call's index within the
    /// request.
    wakers: Vec<(usize, Waker)>,
}

impl UnsentRequests {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Adds the operations of a call to the newest request if possible, and otherwise to a new one.
    /// Returns the request, and the position of this call among the calls in that request. Position
    /// 0 means that the request is new, and the caller must start a task that sends it.
    pub(crate) fn add(
        &self,
        operations: &[AtomicOp],
        ack: Ack,
        timeout: Duration,
    ) -> (Arc<SharedRequest>, usize) {
        let mut queue = self.0.lock();
        // A request carries its timeout in whole milliseconds.
        let is_alike = |request: &SharedRequest| {
            request.ack == ack && request.timeout.as_millis() == timeout.as_millis()
        };
        if let Some(UnsentRequest::Shared(newest)) = queue.back()
            && is_alike(newest)
        {
            let call = &mut newest.content.lock().call;
            if !call.is_full() {
                return (Arc::clone(newest), call.add(operations));
            }
        }
        let mut content = SharedContent::default();
        let index = content.call.add(operations);
        let request = Arc::new(SharedRequest {
            ack,
            timeout,
            content: Mutex::new(content),
            id: OnceLock::new(),
            reply: OnceLock::new(),
            abandoned: Notify::new(),
        });
        queue.push_back(UnsentRequest::Shared(Arc::clone(&request)));
        (request, index)
    }

    /// Adds the request of one call, so that no later call overtakes it.
    pub(crate) fn add_single(&self, request: Arc<Mutex<SingleRequest>>) {
        self.0.lock().push_back(UnsentRequest::Single(request));
    }

    /// Removes the request of a call whose future was dropped.
    pub(crate) fn remove_single(&self, request: &Arc<Mutex<SingleRequest>>) {
        let is_request =
            |it: &_| matches!(it, UnsentRequest::Single(it) if Arc::ptr_eq(it, request));
        let mut queue = self.0.lock();
        if let Some(index) = queue.iter().position(is_request) {
            queue.remove(index);
        }
    }

    /// Takes the oldest request, so that no further call is added to it.
    pub(crate) fn pop(&self) -> Option<UnsentRequest> {
        self.0.lock().pop_front()
    }
}

impl SharedRequest {
    /// Encodes the request for sending, after which changes no longer reach the leader. Returns
    /// `None` if all calls in the request were cancelled.
    pub(crate) fn freeze(&self, pressure: MemoryPressure) -> Option<Arc<[u8]>> {
        let SharedContent { call, is_frozen, .. } = &mut *self.content.lock();
        *is_frozen = true;
        let mut argument = Vec::new();
        let has_parts = !call.is_empty();
        has_parts.then(|| Call { pressure, ..Call::of_shared(call, &mut argument) }.encode())
    }

    pub(crate) fn id(&self) -> Option<RequestId> {
        self.id.get().copied()
    }

    pub(crate) fn set_id(&self, id: RequestId) {
        self.id.set(id).expect("a request is sent once");
    }

    /// Wakes all calls with the reply. Only the first reply counts.
    pub(crate) fn set_reply(&self, reply: (Reply, Option<String>), delegation: &Delegation) {
        if self.reply.set(reply).is_ok() {
            let wakers = std::mem::take(&mut self.content.lock().wakers);
            delegation.wake(wakers.into_iter().map(|(_, waker)| waker));
        }
    }

    /// Returns the reply if it has arrived. Otherwise registers the waker of the call that has the
    /// position `index` in this request.
    pub(crate) fn poll_reply(
        &self,
        index: usize,
        context: &Context<'_>,
    ) -> Poll<&(Reply, Option<String>)> {
        if self.reply.get().is_none() {
            let wakers = &mut self.content.lock().wakers;
            match wakers.iter_mut().find(|(part, _)| *part == index) {
                Some((_, waker)) => waker.clone_from(context.waker()),
                None => wakers.push((index, context.waker().clone())),
            }
        }
        // The reply may have come between the first check and the lock.
        self.reply.get().map_or(Poll::Pending, Poll::Ready)
    }

    /// Removes the operations of the call at `index` from the request, because that call's future
    /// was dropped. Does nothing if the reply has arrived.
    ///
    /// Returns true if the request was already encoded for sending. The caller must then also
    /// cancel these operations in the encoded request, which may be at the leader by now.
    pub(crate) fn cancel_part(&self, index: usize) -> bool {
        if self.reply.get().is_some() {
            return false;
        }
        let mut content = self.content.lock();
        content.call.cancel_part(index);
        content.wakers.retain(|(part, _)| *part != index);
        let SharedContent { ref call, is_frozen, .. } = *content;
        let is_abandoned = is_frozen && call.is_empty();
        drop(content);
        if is_abandoned {
            self.abandoned.notify_one();
        }
        is_frozen
    }

    /// Resolves once the request is encoded for sending, and all of its calls have been cancelled
    /// since.
    pub(crate) async fn abandoned(&self) {
        self.abandoned.notified().await;
    }
}

/// A task on this node that has registered with `Callers::join` (`sequencer.rs`) for the reply to
/// a request. It must go on to `Callers::wait`, or call `Callers::leave`.
pub(crate) struct Caller<N> {
    pub(crate) id: RequestId,
    /// Receives the reply, together with extra information `N`. For a strict table that is the
    /// index in the Raft log. For other tables it is the leader that may have executed the request.
    pub(crate) reply: oneshot::Receiver<(Reply, N)>,
    /// The number of waiting callers when this one registered, including itself.
    pub(crate) waiting_callers: usize,
}
