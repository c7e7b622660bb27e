//! Callers on this node that wait for the replies to their requests (rule 12).

use foldhash::HashMap;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tombolo_core::{Incarnation, Reply, RequestId};

/// A reply, and the leader that may have executed the request.
type Answer = (Reply, Option<Incarnation>);

/// The callers of this node's requests, by request. `None` once the node has ended.
pub(crate) struct Callers(Mutex<Option<HashMap<RequestId, oneshot::Sender<Answer>>>>);

impl Default for Callers {
    fn default() -> Callers {
        Callers(Mutex::new(Some(HashMap::default())))
    }
}

impl Callers {
    /// Registers the caller of a request. Returns the receiver for the answer, and the number of
    /// waiting callers; `None` if the node has ended.
    pub(crate) fn join(&self, id: RequestId) -> Option<(oneshot::Receiver<Answer>, usize)> {
        let (sender, answer) = oneshot::channel();
        let mut callers = self.0.lock();
        let waiting = callers.as_mut()?;
        waiting.insert(id, sender);
        Some((answer, waiting.len()))
    }

    /// Returns true if the caller of a request still waits.
    pub(crate) fn wait_for(&self, id: RequestId) -> bool {
        self.0.lock().as_ref().is_some_and(|waiting| waiting.contains_key(&id))
    }

    /// Hands the answer to the caller that waits for it.
    pub(crate) fn answer(&self, id: RequestId, answer: Answer) {
        if let Some(caller) = self.leave(id) {
            // The caller may be giving up.
            let _ = caller.send(answer);
        }
    }

    /// Forgets a caller, and returns its sender if it was waiting.
    pub(crate) fn leave(&self, id: RequestId) -> Option<oneshot::Sender<Answer>> {
        self.0.lock().as_mut()?.remove(&id)
    }

    /// Wakes all callers without an answer, because the node ends.
    pub(crate) fn end(&self) {
        // Bound to a name, so that the callers are woken outside of the lock.
        let waiting = self.0.lock().take();
        drop(waiting);
    }
}
