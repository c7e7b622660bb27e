//! Ownership of a running engine.

use crate::engine::Engine;
use crate::model::error::StopReason;
use crate::strays::Strays;
use crate::strict::Strict;
use std::sync::{Arc, OnceLock};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// Keeps an engine running. The node and its tables share one handle, and the engine stops when the
/// last of them is dropped. A task may hold it only to finish a call of the program.
pub(crate) struct Handle {
    pub(crate) engine: Arc<Engine>,
    pub(crate) strict: Arc<Strict>,
    pub(crate) strays: Arc<Strays>,
    /// Set when the node begins to leave, and cancelled when that is complete.
    pub(crate) left: OnceLock<CancellationToken>,
    /// Sender that ends the engine's own thread, if it has one.
    thread: Option<oneshot::Sender<()>>,
}

impl Handle {
    pub(crate) fn new(
        engine: Arc<Engine>,
        strict: Arc<Strict>,
        thread: Option<oneshot::Sender<()>>,
    ) -> Arc<Handle> {
        Arc::new(Handle { engine, strict, strays: Arc::default(), left: OnceLock::new(), thread })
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
