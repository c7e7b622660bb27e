//! Callers on this node that wait for the replies to their requests.

use crate::table::parts::caller::Caller;
use foldhash::HashMap;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use tokio::sync::oneshot;
use tombolo_core::{Reply, RequestId};

type ReplySenders<N> = HashMap<RequestId, oneshot::Sender<(Reply, N)>>;

/// The callers of this node's requests, by request. Each gets a reply, and a note `N` of its back
/// end. `None` once the node has ended.
pub(crate) struct Callers<N>(Mutex<Option<ReplySenders<N>>>);

/// Takes a caller off the list if it goes away without an answer, and withdraws its request.
struct Leaving<'c, N, W: FnOnce()> {
    callers: &'c Callers<N>,
    id: RequestId,
    withdraw: Option<W>,
}

impl<N, W: FnOnce()> Drop for Leaving<'_, N, W> {
    fn drop(&mut self) {
        if let Some(withdraw) = self.withdraw.take()
            && self.callers.leave(self.id)
        {
            withdraw();
        }
    }
}

impl<N> Default for Callers<N> {
    fn default() -> Callers<N> {
        Callers(Mutex::new(Some(HashMap::default())))
    }
}

impl<N> Callers<N> {
    /// Registers the caller of a request. `None` if the node has ended.
    pub(crate) fn join(&self, id: RequestId) -> Option<Caller<N>> {
        let (sender, answer) = oneshot::channel();
        let mut callers = self.0.lock();
        let waiting = callers.as_mut()?;
        assert!(waiting.insert(id, sender).is_none(), "each request has a number of its own");
        Some(Caller { id, answer, crowd: waiting.len() })
    }

    /// Waits for the answer. `None` if the node ends before. If the future is dropped before the
    /// answer has come, it calls `withdraw`.
    pub(crate) async fn wait(
        &self,
        caller: Caller<N>,
        withdraw: impl FnOnce(),
    ) -> Option<(Reply, N)> {
        let mut leaving = Leaving { callers: self, id: caller.id, withdraw: Some(withdraw) };
        let answer = caller.answer.await;
        leaving.withdraw = None;
        answer.ok()
    }

    /// Takes a caller off the list. Returns false if its answer has come already.
    pub(crate) fn leave(&self, id: RequestId) -> bool {
        self.remove(id).is_some()
    }

    /// Returns true if no caller waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().as_ref().is_none_or(HashMap::is_empty)
    }

    /// Returns true if the caller of a request still waits.
    pub(super) fn has(&self, id: RequestId) -> bool {
        self.0.lock().as_ref().is_some_and(|waiting| waiting.contains_key(&id))
    }

    /// Hands the answer to the caller that waits for it.
    pub(crate) fn answer(&self, id: RequestId, reply: Reply, note: N) {
        if let Some(caller) = self.remove(id) {
            // The caller may be giving up.
            let _ = caller.send((reply, note));
        }
    }

    /// Hands the same answer to all callers.
    pub(crate) fn answer_all(&self, reply: &Reply, note: N)
    where
        N: Copy,
    {
        let waiting = self.0.lock().as_mut().map(std::mem::take);
        in_order(waiting).for_each(|caller| _ = caller.send((reply.clone(), note)));
    }

    /// Wakes all callers without an answer, because the node ends.
    pub(crate) fn end(&self) {
        // Bound to a name, so that the callers are woken outside of the lock.
        let waiting = self.0.lock().take();
        in_order(waiting).for_each(drop);
    }

    fn remove(&self, id: RequestId) -> Option<oneshot::Sender<(Reply, N)>> {
        self.0.lock().as_mut()?.remove(&id)
    }
}

/// Sorts callers. The order of the map depends on addresses, which a simulation cannot repeat.
fn in_order<N>(
    waiting: Option<ReplySenders<N>>,
) -> impl Iterator<Item = oneshot::Sender<(Reply, N)>> {
    waiting.into_iter().flatten().collect::<BTreeMap<_, _>>().into_values()
}
