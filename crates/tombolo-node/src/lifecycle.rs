//! The lifecycle of one node: its identity, its tasks, and its stop.
//!
//! A node stops in three steps. [`Lifecycle::note_stop`] records the reason. [`Lifecycle::end`]
//! cancels every task that was started with [`Lifecycle::spawn`]. Finally the task that accepts
//! peers drops its listener, and [`Lifecycle::port_freed`] resolves, so that a new node can use the
//! port.

use crate::clock::monotonic;
use crate::error::StopReason;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tombolo_core::{Millis, NodeId};
use tombolo_io::task::Runtime;

/// One incarnation of a node, from its start to its stop.
///
/// Invariant: `stopped` has a reason before `running` is cancelled, and that reason never changes.
pub(crate) struct Lifecycle {
    me: NodeId,
    /// The start of this node, by the monotonic clock.
    started: Millis,
    /// The earlier incarnation (process) of this node that wrote the snapshots which were loaded at
    /// the start. `None` if there are no such snapshots.
    predecessor: Option<NodeId>,
    runtime: Runtime,
    /// Cancelled when the node ends.
    running: CancellationToken,
    stopped: watch::Sender<Option<StopReason>>,
    /// Cancelled once the port for other nodes is free again.
    port_freed: CancellationToken,
}

impl Lifecycle {
    pub(crate) fn new(
        me: NodeId,
        predecessor: Option<NodeId>,
        runtime: Runtime,
        running: CancellationToken,
    ) -> Lifecycle {
        let is_earlier = |it: &NodeId| it.name == me.name && it.started <= me.started;
        assert!(predecessor.as_ref().is_none_or(is_earlier), "a process follows its predecessor");
        Lifecycle {
            me,
            started: monotonic(),
            predecessor,
            runtime,
            running,
            stopped: watch::Sender::new(None),
            port_freed: CancellationToken::new(),
        }
    }

    pub(crate) fn me(&self) -> &NodeId {
        &self.me
    }

    pub(crate) fn predecessor(&self) -> Option<&NodeId> {
        self.predecessor.as_ref()
    }

    /// Returns the milliseconds since the start.
    pub(crate) fn age(&self) -> u64 {
        monotonic().since(self.started)
    }

    /// Returns the runtime, for tasks that do not end with the node.
    pub(crate) fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    /// Returns a token that is cancelled when the node ends.
    pub(crate) fn running(&self) -> CancellationToken {
        self.running.clone()
    }

    /// Runs a task until it ends or the node stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(self.running().run_until_cancelled_owned(task));
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.running.is_cancelled()
    }

    /// Resolves when the node ends.
    pub(crate) fn ended(&self) -> impl Future<Output = ()> {
        self.running.cancelled()
    }

    /// Returns the result of `work`, or `None` if the node ends first.
    pub(crate) async fn unless_ended<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.running.run_until_cancelled(work).await
    }

    /// Records and logs the reason for the stop. Only the first call has an effect.
    pub(crate) fn note_stop(&self, reason: StopReason) {
        self.stopped.send_if_modified(|stopped| {
            let first = stopped.is_none();
            if first {
                match &reason {
                    StopReason::Left | StopReason::Removed | StopReason::Outranked { .. } => {
                        tracing::info!("{reason}")
                    }
                    _ => tracing::error!("stopping: {reason}"),
                }
                *stopped = Some(reason);
            }
            first
        });
    }

    /// Cancels the tasks of the node. Panics unless [`Lifecycle::note_stop`] was called before.
    pub(crate) fn end(&self) {
        assert!(self.stopped.borrow().is_some(), "a node ends only with a reason");
        self.running.cancel();
    }

    /// Waits until the node stops, and returns the reason.
    pub(crate) async fn stopped(&self) -> StopReason {
        let mut stopped = self.stopped.subscribe();
        let reason = stopped.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        reason.expect("the sender outlives this call")
    }

    /// Returns a guard whose drop resolves [`Lifecycle::port_freed`]. Drop it after the listener.
    pub(crate) fn port_guard(&self) -> DropGuard {
        assert!(!self.port_freed.is_cancelled(), "a node opens its port once");
        self.port_freed.clone().drop_guard()
    }

    /// Resolves once the port for other nodes is free again.
    pub(crate) fn port_freed(&self) -> impl Future<Output = ()> {
        self.port_freed.cancelled()
    }
}
