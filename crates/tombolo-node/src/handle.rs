//! Ties the life of a node to the values that the application keeps.
//!
//! A `Node` and its tables share one [`Handle`], and the node stops when the application drops the
//! last of them. A background task that kept that handle would keep the node running forever. Such
//! a task uses a [non-owning](Handle::non_owning) handle instead.

use crate::callback::events::CleanupGuard;
use crate::engine::Engine;
use crate::error::StopReason;
use crate::strict::Strict;
use crate::table::take::AbandonedTakes;
use std::sync::{Arc, OnceLock};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// A node's reference to its engine. An *owning* handle keeps the engine running until the handle
/// is dropped. So a background task may keep an owning handle only while it finishes a call that
/// the application has made.
pub(crate) struct Handle {
    pub(crate) engine: Arc<Engine>,
    pub(crate) strict: Arc<Strict>,
    pub(crate) abandoned_takes: Arc<AbandonedTakes>,
    /// Set when the node begins its clean shutdown (`Node::leave`). The token is cancelled when the
    /// shutdown is complete.
    pub(crate) left: Arc<OnceLock<CancellationToken>>,
    /// Set only in the handle that an `on_node_down` hook gets. The guard keeps the hook from
    /// changing records that the failed node may have written after coming back.
    pub(crate) guard: Option<Arc<CleanupGuard>>,
    /// Stops the engine when this handle is dropped. `None` in a [non-owning](Handle::non_owning)
    /// handle.
    _owner: Option<Owner>,
}

/// Stops an engine when it is dropped.
struct Owner {
    engine: Arc<Engine>,
    /// If the engine runs on a thread of its own, sending on this channel ends that thread.
    thread: Option<oneshot::Sender<()>>,
}

impl Handle {
    pub(crate) fn new(
        engine: Arc<Engine>,
        strict: Arc<Strict>,
        thread: Option<oneshot::Sender<()>>,
    ) -> Arc<Handle> {
        let owner = Owner { engine: Arc::clone(&engine), thread };
        Arc::new(Handle {
            engine,
            strict,
            abandoned_takes: Arc::default(),
            left: Arc::default(),
            guard: None,
            _owner: Some(owner),
        })
    }

    /// Returns a handle that does not keep the engine running, so that the engine's own tasks may
    /// keep it.
    pub(crate) fn non_owning(&self, guard: Option<Arc<CleanupGuard>>) -> Arc<Handle> {
        let engine = Arc::clone(&self.engine);
        Arc::new(Handle {
            engine,
            strict: Arc::clone(&self.strict),
            abandoned_takes: Arc::clone(&self.abandoned_takes),
            left: Arc::clone(&self.left),
            guard,
            _owner: None,
        })
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.engine.stop(StopReason::Left);
        if let Some(thread) = self.thread.take() {
            // The thread may have ended by itself.
            let _ = thread.send(());
        }
    }
}
