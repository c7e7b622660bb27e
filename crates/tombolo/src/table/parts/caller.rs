//! A call of this node that waits for the reply to its request. `sequencer/callers.rs` has the list
//! of all such calls, and hands out their replies.

use tokio::sync::oneshot;
use tombolo_core::{Reply, RequestId};

/// A caller that has joined the list. It must go on to `Callers::wait`, or call `Callers::leave`.
pub(crate) struct Caller<N> {
    pub(crate) id: RequestId,
    /// Gets the reply, and a note `N` of the sequencer's back end.
    pub(crate) answer: oneshot::Receiver<(Reply, N)>,
    /// Number of the callers that waited when this one joined, itself included.
    pub(crate) crowd: usize,
}
