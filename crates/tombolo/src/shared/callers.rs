//! Callers on this node that wait for the replies to their requests (rule 12).

use foldhash::HashMap;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tombolo_core::{Reply, RequestId};

/// The callers of this node's requests, by request.
#[derive(Default)]
pub(crate) struct Callers {
    waiting: Mutex<HashMap<RequestId, oneshot::Sender<Reply>>>,
}

impl Callers {
    /// Registers the caller of a request. Returns the receiver for the reply, and the number of
    /// waiting callers.
    pub(crate) fn join(&self, id: RequestId) -> (oneshot::Receiver<Reply>, usize) {
        let (sender, reply) = oneshot::channel();
        let mut waiting = self.waiting.lock();
        waiting.insert(id, sender);
        (reply, waiting.len())
    }

    /// Returns true if the caller of a request still waits.
    pub(crate) fn wait_for(&self, id: RequestId) -> bool {
        self.waiting.lock().contains_key(&id)
    }

    /// Hands the reply to the caller that waits for it.
    pub(crate) fn answer(&self, id: RequestId, reply: Reply) {
        if let Some(waiting) = self.waiting.lock().remove(&id) {
            // The caller may have given up.
            let _ = waiting.send(reply);
        }
    }

    /// Forgets a caller, answered or not.
    pub(crate) fn leave(&self, id: RequestId) {
        self.waiting.lock().remove(&id);
    }
}
