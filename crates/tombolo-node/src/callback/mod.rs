//! Functions of the program that the node calls: hooks, resolvers and version functions.

pub(crate) mod events;
pub(crate) mod functions;
pub(crate) mod policy;

use crate::lifecycle::Life;
use events::{EventStream, Guard, Hook, Listener, NodeEvent, run_hook};
use functions::{Resolver, Tasks};
use std::sync::Arc;

// MERGED: The program's side of a node: the events that it is told, and the calls of its functions.

/// Name of the calls that tell a resolver when a sync begins and ends. At most `BRACKETS` such
/// calls run at once for each table.
const BRACKET: &str = "resolver, around a sync";
const BRACKETS: usize = 8;

/// The listeners of the program, and its functions that are running.
#[derive(Clone)]
pub(crate) struct Callbacks {
    tasks: Arc<Tasks>,
}

impl Callbacks {
    pub(crate) fn new(tasks: Arc<Tasks>) -> Callbacks {
        Callbacks { tasks }
    }

    /// Returns the list through which every function of the program is called.
    pub(crate) fn tasks(&self) -> &Arc<Tasks> {
        &self.tasks
    }

    pub(crate) fn tell(&self, event: NodeEvent) {
        self.tasks.events.tell(event);
    }

    /// Tells of a member that went down. `departure` is called only if there is a listener.
    pub(crate) fn tell_departure(&self, departure: impl FnOnce() -> Guard) {
        self.tasks.events.tell_departure(departure);
    }

    /// Returns the events from now until the node ends.
    pub(crate) fn events(&self, life: &Life) -> EventStream {
        self.tasks.events.listen(life.running())
    }

    /// Returns the departures from now until the node ends.
    pub(crate) fn departures(&self, life: &Life) -> Listener<Arc<Guard>> {
        self.tasks.events.departures(life.running())
    }

    /// Calls a hook with every event from now on.
    pub(crate) fn spawn_hook(&self, life: &Life, hook: Hook<NodeEvent>) {
        let events = self.tasks.events.all(life.running());
        life.runtime().spawn(run_hook(events, hook, Arc::clone(&self.tasks)));
    }

    /// Tells a table's resolver that a sync begins or has ended. The call runs on a thread that may
    /// block.
    pub(crate) fn bracket(
        &self,
        life: &Life,
        resolver: Arc<dyn Resolver>,
        (table, peer): (String, String),
        begins: bool,
    ) {
        let tasks = Arc::clone(&self.tasks);
        // Limit the calls, because each one that hangs ties up a thread of the runtime.
        if tasks.under_way(BRACKET, Some(&table)) >= BRACKETS {
            let cause = "its earlier calls have not returned, so it is not notified of further \
                         syncs";
            tasks.fault(BRACKET, Some(&table), cause);
            return;
        }
        life.runtime().spawn_blocking(move || {
            // `Tasks::call` has already reported a panic.
            let _ = tasks.call(BRACKET, Some(&table), || {
                if begins { resolver.begin(&table, &peer) } else { resolver.finish(&table, &peer) }
            });
        });
    }
}
