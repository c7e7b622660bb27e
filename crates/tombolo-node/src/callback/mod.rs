//! Functions of the program that the node calls: hooks, resolvers and version functions.

pub(crate) mod events;
pub(crate) mod functions;
pub(crate) mod policy;

use crate::lifecycle::Lifecycle;
use events::{CleanupGuard, EventStream, Hook, Listener, NodeEvent, run_hook};
use functions::{CallbackRunner, Resolver};
use std::sync::Arc;

// MERGED: The program's side of a node: the events that it is told, and the calls of its functions.

/// Name of the calls that tell a resolver when a sync begins and ends. At most `MAX_SYNC_CALLBACKS` such
/// calls run at once for each table.
const SYNC_CALLBACK_NAME: &str = "resolver, around a sync";
const MAX_SYNC_CALLBACKS: usize = 8;

/// The listeners of the program, and its functions that are running.
#[derive(Clone)]
pub(crate) struct Callbacks {
    tasks: Arc<CallbackRunner>,
}

impl Callbacks {
    pub(crate) fn new(tasks: Arc<CallbackRunner>) -> Callbacks {
        Callbacks { tasks }
    }

    /// Returns the list through which every function of the program is called.
    pub(crate) fn tasks(&self) -> &Arc<CallbackRunner> {
        &self.tasks
    }

    pub(crate) fn emit(&self, event: NodeEvent) {
        self.tasks.events.emit(event);
    }

    /// Tells of a member that went down. `make_guard` is called only if there is a listener.
    pub(crate) fn emit_node_down(&self, make_guard: impl FnOnce() -> CleanupGuard) {
        self.tasks.events.emit_node_down(make_guard);
    }

    /// Returns the events from now until the node ends.
    pub(crate) fn events(&self, life: &Lifecycle) -> EventStream {
        self.tasks.events.listen(life.running())
    }

    /// Returns the departures from now until the node ends.
    pub(crate) fn node_downs(&self, life: &Lifecycle) -> Listener<Arc<CleanupGuard>> {
        self.tasks.events.node_downs(life.running())
    }

    /// Calls a hook with every event from now on.
    pub(crate) fn spawn_hook(&self, life: &Lifecycle, hook: Hook<NodeEvent>) {
        let events = self.tasks.events.all(life.running());
        life.runtime().spawn(run_hook(events, hook, Arc::clone(&self.tasks)));
    }

    /// Tells a table's resolver that a sync begins or has ended. The call runs on a thread that may
    /// block.
    pub(crate) fn notify_sync(
        &self,
        life: &Lifecycle,
        resolver: Arc<dyn Resolver>,
        (table, peer): (String, String),
        begins: bool,
    ) {
        let tasks = Arc::clone(&self.tasks);
        // Limit the calls, because each one that hangs ties up a thread of the runtime.
        if tasks.running_calls(SYNC_CALLBACK_NAME, Some(&table)) >= MAX_SYNC_CALLBACKS {
            let cause = "its earlier calls have not returned, so it is not notified of further \
                         syncs";
            tasks.fault(SYNC_CALLBACK_NAME, Some(&table), cause);
            return;
        }
        life.runtime().spawn_blocking(move || {
            // `CallbackRunner::call` has already reported a panic.
            let _ = tasks.call(SYNC_CALLBACK_NAME, Some(&table), || {
                if begins { resolver.begin(&table, &peer) } else { resolver.finish(&table, &peer) }
            });
        });
    }
}
