//! Calls into the application's code: event hooks, conflict resolvers and version functions.
//!
//! That code may block, hang or panic, and the node must keep running. So every call goes through
//! the [`CallbackRunner`], which catches panics and lists long calls in the status.
//!
//! - `events` broadcasts [`NodeEvent`]s to streams and hooks.
//! - `functions` has the functions that the application has registered, and the runner.
//! - `policy` applies a table's conflict policy to the siblings of a key.
//!
//! [`Callbacks`] is the engine's interface to the events and the runner.

pub(crate) mod events;
pub(crate) mod functions;
pub(crate) mod policy;

use crate::lifecycle::Lifecycle;
use events::{CleanupGuard, EventStream, Hook, Listener, NodeEvent, run_hook};
use functions::{CallbackRunner, Resolver};
use std::sync::Arc;

/// The name under which the status lists calls of `Resolver::begin` and `Resolver::finish`. They
/// tell the application's conflict resolver when a sync begins and ends.
const SYNC_CALLBACK_NAME: &str = "resolver, around a sync";
/// Maximum number of calls of `Resolver::begin` and `Resolver::finish` that may run at once for one
/// table.
const MAX_SYNC_CALLBACKS: usize = 8;

/// Emits the node's events, and starts calls of the application's hooks. Clones share the state.
#[derive(Clone)]
pub(crate) struct Callbacks {
    runner: Arc<CallbackRunner>,
}

impl Callbacks {
    pub(crate) fn new(runner: Arc<CallbackRunner>) -> Callbacks {
        Callbacks { runner }
    }

    /// Returns the runner through which every function of the application is called.
    pub(crate) fn runner(&self) -> &Arc<CallbackRunner> {
        &self.runner
    }

    pub(crate) fn emit(&self, event: NodeEvent) {
        self.runner.events.emit(event);
    }

    /// Notifies the `on_node_down` hooks that a node went down. `make_guard` is called only if
    /// there is such a hook.
    pub(crate) fn emit_node_down(&self, make_guard: impl FnOnce() -> CleanupGuard) {
        self.runner.events.emit_node_down(make_guard);
    }

    /// Returns the events from now until the node ends.
    pub(crate) fn events(&self, lifecycle: &Lifecycle) -> EventStream {
        self.runner.events.listen(lifecycle.running())
    }

    /// Returns a listener that gets a [`CleanupGuard`] for each node that goes down, from now until
    /// this node stops. The guard names the failed process, and protects records that the node
    /// writes after coming back.
    pub(crate) fn node_downs(&self, lifecycle: &Lifecycle) -> Listener<Arc<CleanupGuard>> {
        self.runner.events.node_downs(lifecycle.running())
    }

    /// Calls a hook with every event from now on.
    pub(crate) fn spawn_hook(&self, lifecycle: &Lifecycle, hook: Hook<NodeEvent>) {
        let events = self.runner.events.all(lifecycle.running());
        lifecycle.runtime().spawn(run_hook(events, hook, Arc::clone(&self.runner)));
    }

    /// Tells a table's resolver that a sync begins or has ended. The call runs on a thread that may
    /// block.
    pub(crate) fn notify_sync(
        &self,
        lifecycle: &Lifecycle,
        resolver: Arc<dyn Resolver>,
        (table, peer): (String, String),
        begins: bool,
    ) {
        let runner = Arc::clone(&self.runner);
        // Limit the calls, because each one that hangs ties up a thread of the runtime.
        if runner.running_calls(SYNC_CALLBACK_NAME, Some(&table)) >= MAX_SYNC_CALLBACKS {
            let cause = "its earlier calls have not returned, so it is not notified of further \
                         syncs";
            runner.fault(SYNC_CALLBACK_NAME, Some(&table), cause);
            return;
        }
        lifecycle.runtime().spawn_blocking(move || {
            // `CallbackRunner::call` has already reported a panic.
            let _ = runner.call(SYNC_CALLBACK_NAME, Some(&table), || {
                if begins { resolver.begin(&table, &peer) } else { resolver.finish(&table, &peer) }
            });
        });
    }
}
