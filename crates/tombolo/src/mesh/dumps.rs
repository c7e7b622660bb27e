//! Requests for parts of the peer's tables. Each link has at most one at a time in each direction.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::sync::{Notify, oneshot};
use tombolo_wire::{DumpAsk, DumpPart};

/// Pending dump requests of a link, in both directions.
#[derive(Default)]
pub(crate) struct Dumps {
    /// Lock held by the caller whose request is in flight.
    turn: tokio::sync::Mutex<()>,
    calls: AtomicU64,
    /// This node's request that waits for its response.
    asked: Mutex<Option<(u64, oneshot::Sender<DumpPart>)>>,
    /// The peer's request that waits for this node's response. A newer one takes its place, so that
    /// a peer cannot make this node keep more than one.
    wanted: Mutex<Option<DumpAsk>>,
    came: Notify,
}

impl Dumps {
    /// Takes in a request of the peer.
    pub(crate) fn on_ask(&self, ask: DumpAsk) {
        *self.wanted.lock() = Some(ask);
        self.came.notify_one();
    }

    /// Resolves when a request of the peer has come.
    pub(crate) async fn wanted(&self) {
        self.came.notified().await;
    }

    /// Returns the newest request of the peer, if it has no response yet.
    pub(crate) fn take_wanted(&self) -> Option<DumpAsk> {
        self.wanted.lock().take()
    }

    /// Handles a response of the peer, or drops it if no caller waits for it any more.
    pub(crate) fn on_part(&self, part: DumpPart) {
        let mut asked = self.asked.lock();
        if asked.as_ref().is_some_and(|(call, _)| *call == part.call)
            && let Some((_, answer)) = asked.take()
        {
            // The caller may have given up.
            let _ = answer.send(part);
        }
    }

    /// Sends a request with `send`, which is given its number, and waits for the response. `None`
    /// if the link ended before.
    pub(crate) async fn ask(&self, send: impl FnOnce(u64)) -> Option<DumpPart> {
        let _turn = self.turn.lock().await;
        // Number the request, because the response to an earlier, abandoned one may still arrive.
        let call = self.calls.fetch_add(1, Relaxed);
        let (answer, answered) = oneshot::channel();
        *self.asked.lock() = Some((call, answer));
        send(call);
        answered.await.ok()
    }
}
