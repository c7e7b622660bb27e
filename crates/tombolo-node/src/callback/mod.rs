//! Calls into the application's code: event hooks, conflict resolvers and version functions.
//!
//! That code may block, hang or panic, and the node must keep running. So every call goes through
//! the [`CallbackRunner`]. It lists each call while it runs, so that the status can name the long
//! ones. It also catches panics, and reports each faulty callback once, however often the fault
//! repeats.
//!
//! A table's configuration only names its conflict function, as in `resolve(merge_carts)`, because
//! the configuration is replicated and code is not. Each node looks the name up in its own
//! [`Functions`].
//!
//! - `events` broadcasts [`NodeEvent`]s to streams and hooks.
//! - `policy` applies a table's conflict policy to the siblings of a key.
//!
//! [`Callbacks`] is the engine's interface to the events and the runner.

pub(crate) mod events;
pub(crate) mod policy;

pub use crate::encoding::field::{Number, Scalar as Version, Timestamp};
pub use tombolo_store::{Resolution, Resolver, Sibling};

use crate::clock::{monotonic, monotonic_system_time};
use crate::lifecycle::Lifecycle;
use crate::timeouts::LONG_CALL_MILLIS;
use events::{CleanupGuard, EventStream, Events, Hook, Listener, NodeEvent, run_hook};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;
use tombolo_data::Interpreter;
use tombolo_status::{FaultStatus, LongTask};

/// The name under which the status lists calls of `Resolver::begin` and `Resolver::finish`. They
/// tell the application's conflict resolver when a sync begins and ends.
const SYNC_CALLBACK_NAME: &str = "resolver, around a sync";
/// Maximum number of calls of `Resolver::begin` and `Resolver::finish` that may run at once for one
/// table.
const MAX_SYNC_CALLBACKS: usize = 8;

/// Number of different faults that are kept; newer ones replace the oldest.
const MAX_FAULTS: usize = 64;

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

/// The application's function that extracts a version from a stored value, so that a conflict
/// policy can compare concurrent values by it. Returns `None` if the value has no version.
pub(crate) type VersionFunction = Arc<dyn Fn(&[u8]) -> Option<Version> + Send + Sync>;

/// The name of a function, and the table that it is registered for. `None` stands for all tables.
type FunctionKey = (String, Option<String>);

/// Returns the table's own function of that name, or else the one for all tables.
fn find<F: Clone>(all: &RwLock<BTreeMap<FunctionKey, F>>, name: &str, table: &str) -> Option<F> {
    let all = all.read();
    let get = |table: Option<&str>| all.get(&(name.to_owned(), table.map(str::to_owned)));
    get(Some(table)).or_else(|| get(None)).cloned()
}

/// The conflict functions that the application has registered, by name.
#[derive(Default)]
pub(crate) struct Functions {
    /// Running calls of these functions, and their faults.
    pub(crate) runner: Arc<CallbackRunner>,
    resolvers: RwLock<BTreeMap<FunctionKey, Arc<dyn Resolver>>>,
    versioners: RwLock<BTreeMap<FunctionKey, VersionFunction>>,
    interpreter: RwLock<Option<Arc<dyn Interpreter>>>,
}

impl Functions {
    pub(crate) fn add_resolver(&self, name: &str, table: Option<&str>, it: Arc<dyn Resolver>) {
        self.resolvers.write().insert((name.to_owned(), table.map(str::to_owned)), it);
    }

    pub(crate) fn add_versioner(&self, name: &str, table: &str, versioner: VersionFunction) {
        self.versioners.write().insert((name.to_owned(), Some(table.to_owned())), versioner);
    }

    pub(crate) fn resolver(&self, name: &str, table: &str) -> Option<Arc<dyn Resolver>> {
        find(&self.resolvers, name, table)
    }

    pub(crate) fn set_interpreter(&self, interpreter: Arc<dyn Interpreter>) {
        *self.interpreter.write() = Some(interpreter);
    }

    pub(crate) fn interpreter(&self) -> Option<Arc<dyn Interpreter>> {
        self.interpreter.read().clone()
    }

    /// The names of all resolvers.
    pub(crate) fn names(&self) -> Vec<String> {
        self.resolvers.read().keys().map(|(name, _)| name.clone()).collect()
    }

    pub(crate) fn versioner(&self, name: &str, table: &str) -> Option<VersionFunction> {
        find(&self.versioners, name, table)
    }
}

/// Runs a function of the application. Catches a panic, and returns its message.
fn catch_panic<R>(run: impl FnOnce() -> R) -> Result<R, String> {
    // Unwind safety: the panic can leave only the application's own state inconsistent.
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        // `panic!` with a literal carries a `&str`, and with arguments a `String`.
        let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
        text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default()
    })
}

/// Calls the application's functions, and tracks the running calls and the faults.
#[derive(Default)]
pub(crate) struct CallbackRunner {
    /// Receives an event for each new fault.
    pub(crate) events: Events,
    /// Number of calls so far, and the running ones by their number.
    running: Mutex<(u64, BTreeMap<u64, RunningCall>)>,
    faults: Mutex<Vec<FaultStatus>>,
}

struct RunningCall {
    what: String,
    table: Option<String>,
    since: u64,
}

impl RunningCall {
    fn is(&self, what: &str, table: Option<&str>) -> bool {
        self.what == what && self.table.as_deref() == table
    }
}

impl CallbackRunner {
    /// Calls a user callback. The status lists the call if it takes long. A panic is caught,
    /// recorded as a fault, and returned as text.
    pub(crate) fn call<R>(
        &self,
        what: &str,
        table: Option<&str>,
        run: impl FnOnce() -> R,
    ) -> Result<R, String> {
        let number = self.begin(what, table);
        let called = self.call_short(what, table, run);
        self.running.lock().1.remove(&number);
        called
    }

    /// Like [`CallbackRunner::call`], for a callback that cannot take long. The call is not listed
    /// in the status.
    pub(crate) fn call_short<R>(
        &self,
        what: &str,
        table: Option<&str>,
        run: impl FnOnce() -> R,
    ) -> Result<R, String> {
        let called = catch_panic(run);
        if let Err(panic) = &called {
            self.fault(what, table, &format!("it panicked: {panic}"));
        }
        called
    }

    fn begin(&self, what: &str, table: Option<&str>) -> u64 {
        let task = RunningCall {
            what: what.to_owned(),
            table: table.map(str::to_owned),
            since: monotonic().0,
        };
        let mut running = self.running.lock();
        running.0 += 1;
        let number = running.0;
        running.1.insert(number, task);
        number
    }

    /// Returns the number of running calls of a function.
    fn running_calls(&self, what: &str, table: Option<&str>) -> usize {
        self.running.lock().1.values().filter(|task| task.is(what, table)).count()
    }

    /// Records a fault of the application's function `what`. The first fault of each function and
    /// table is logged and emitted as an event. Later faults are only counted.
    pub(crate) fn fault(&self, what: &str, table: Option<&str>, cause: &str) {
        let now = monotonic_system_time();
        let mut faults = self.faults.lock();
        let same = |fault: &&mut FaultStatus| fault.what == what && fault.table.as_deref() == table;
        // A function that fails with every call must not flood the log and the listeners.
        if let Some(known) = faults.iter_mut().find(same) {
            known.last = now;
            known.count += 1;
            cause.clone_into(&mut known.cause);
            return;
        }
        if faults.len() == MAX_FAULTS {
            faults.remove(0);
        }
        let what = what.to_owned();
        let table = table.map(str::to_owned);
        let cause = cause.to_owned();
        faults.push(FaultStatus {
            what: what.clone(),
            table: table.clone(),
            cause: cause.clone(),
            first: now,
            last: now,
            count: 1,
        });
        drop(faults);
        tracing::error!(
            what,
            table,
            cause,
            "a callback of the application failed; the node keeps running"
        );
        self.events.emit(NodeEvent::Fault { what, table, cause });
    }

    /// Returns the running calls that take long, oldest first.
    pub(crate) fn long_calls(&self) -> Vec<LongTask> {
        let now = monotonic().0;
        let running = self.running.lock();
        let age = |task: &RunningCall| now.saturating_sub(task.since);
        // Call numbers increase over time, so the oldest call comes first.
        let long = running.1.values().filter(|task| age(task) > LONG_CALL_MILLIS);
        let named = long.map(|task| LongTask {
            what: task.what.clone(),
            table: task.table.clone(),
            age: Duration::from_millis(age(task)),
        });
        named.collect()
    }

    /// Returns the recorded faults, oldest first.
    pub(crate) fn faults(&self) -> Vec<FaultStatus> {
        self.faults.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_fault_is_reported_once_and_counted_even_if_its_text_varies() {
        let runner = CallbackRunner::default();
        let mut events = runner.events.listen(tokio_util::sync::CancellationToken::new());
        for number in 0..3 {
            let failed = runner.call("hook 1", Some("t"), || panic!("number {number}"));
            assert_eq!(failed, Err::<(), _>(format!("number {number}")));
        }
        let faults = runner.faults();
        assert_eq!((faults.len(), faults[0].count), (1, 3));
        assert_eq!(faults[0].cause, "it panicked: number 2");
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let event = events.next().await;
            assert!(matches!(event, Some(NodeEvent::Fault { table: Some(t), .. }) if t == "t"));
            runner.events.emit(NodeEvent::Complete { table: "after".to_owned() });
            assert!(matches!(events.next().await, Some(NodeEvent::Complete { .. })));
        });
    }

    #[test]
    fn a_call_counts_as_running_until_it_returns_or_panics() {
        let runner = CallbackRunner::default();
        let seen = runner.call("resolver \"r\"", None, || {
            let _ = runner.call("resolver \"r\"", None, || panic!("over"));
            runner.running_calls("resolver \"r\"", None)
        });
        assert_eq!(seen, Ok(1));
        assert_eq!(runner.running_calls("resolver \"r\"", None), 0);
    }
}
