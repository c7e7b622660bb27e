//! Ownership of a running engine.

use crate::engine::Engine;
use crate::model::error::StopReason;
use crate::strict::Strict;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Keeps an engine running. The node and its tables share one handle, and the engine stops when the
/// last of them is dropped. Tasks of the engine must not hold it, or it would never stop.
pub(crate) struct Handle {
    pub(crate) engine: Arc<Engine>,
    pub(crate) strict: Arc<Strict>,
    /// Sender that ends the engine's own thread, if it has one.
    thread: Option<oneshot::Sender<()>>,
}

impl Handle {
    pub(crate) fn new(
        engine: Arc<Engine>,
        strict: Arc<Strict>,
        thread: Option<oneshot::Sender<()>>,
    ) -> Arc<Handle> {
        Arc::new(Handle { engine, strict, thread })
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.engine.stop(StopReason::Left);
        if let Some(thread) = self.thread.take() {
            // The thread may have ended by itself.
            let _ = thread.send(());
        }
    }
}
