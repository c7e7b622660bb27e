//! Polls the discovery back-ends for the addresses of other nodes.
//!
//! A back-end is a source of addresses, such as a fixed list, DNS or Kubernetes. Each back-end has
//! its own task, because it may block, fail or panic. Whenever the combined list changes, the
//! node machine gets an `Event::Discovered`, and decides which addresses to dial.
//!
//! The event also says whether discovery is *complete*. A node that finds no other node may
//! bootstrap a new cluster (rule "Joining a cluster"), so it must not conclude that too early.
//! Suppose that node A starts, and Kubernetes does not list the running nodes B and C yet. If A
//! trusted that reply, it would create a second cluster. So an empty reply must be repeated
//! [`MIN_EMPTY_REPLIES`] times.
//!
//! A host name may resolve to every node of a cluster, and its addresses change as nodes come and
//! go. So each name is looked up repeatedly, and each of its addresses is dialled as if the
//! back-end had returned it.
//!
//! The module also keeps the result of dialling each address, for the status.

use crate::callback::{CallbackRunner, Callbacks};
use crate::clock::monotonic_system_time;
use crate::lifecycle::Lifecycle;
use crate::timeouts::{
    DISCOVERY_INTERVALS, DNS_LOOKUP_INTERVALS, MAX_DISCOVERY_BACKOFF, MIN_DISCOVERY_INTERVAL,
    SLOW_DISCOVERY_THRESHOLD,
};
use crate::transport::handshake::{HandshakeConfig, HandshakeError};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tombolo_core::{Event, NodeId};
use tombolo_io::discovery::{DiscoveredNodes, Discovery, DiscoveryError, Registration};
use tombolo_io::task::{self, Runtime};
use tombolo_status::{BackendStatus, DiscoveryPhase, Reachability};
use tombolo_wire::hello::Refusal;

/// The number of consecutive replies of a discovery back-end that must name no other node before
/// this node believes that it is alone. One reply is not enough, because the back-end's list may
/// not be complete yet. If the list does not even contain this node, it must also stay empty for
/// `bootstrap_timeout`.
const MIN_EMPTY_REPLIES: u32 = 3;

/// Number of addresses whose dial results are kept.
const MAX_DIAL_RESULTS: usize = 4_096;

/// State of the discovery: the back-ends, the addresses that they found, and the results of
/// dialling.
#[derive(Default)]
pub(crate) struct DiscoveryState {
    backends: Mutex<Vec<BackendState>>,
    /// The addresses behind host names.
    names: HostLookups,
    /// Discovery result that was last reported to the node machine and the log.
    reported: Mutex<LastReported>,
    /// A counter that grows whenever a node comes up or goes down. A change makes the tasks query
    /// their back-ends early.
    recheck: watch::Sender<u64>,
    /// For each address, the result of dialling it. The flag is true for a refusal that only a
    /// change of settings can end.
    dial_results: Mutex<BTreeMap<String, (Reachability, bool)>>,
    /// See [`NodeBuilder::bootstrap_timeout`](crate::NodeBuilder::bootstrap_timeout).
    bootstrap_timeout: Option<Duration>,
}

/// What the discovery tasks share.
struct DiscoveryContext {
    state: Arc<DiscoveryState>,
    me: Registration,
    runner: Arc<CallbackRunner>,
    runtime: Runtime,
    running: CancellationToken,
    /// Hands an event to the node machine.
    report: Box<dyn Fn(Event) + Send + Sync>,
}

/// The combined addresses and errors of all back-ends.
pub(crate) struct Discovered {
    pub(crate) addresses: Vec<String>,
    pub(crate) error: Option<String>,
}

#[derive(Default)]
struct LastReported {
    addresses: Vec<String>,
    /// True once every back-end has given a trustworthy result (see `BackendState::is_complete`),
    /// and every host name was looked up. Only then may this node bootstrap a new cluster.
    complete: bool,
    error: Option<String>,
}

struct BackendState {
    status: BackendStatus,
    /// True once the back-end has returned another node, or has returned none often enough to be
    /// believed (see [`MIN_EMPTY_REPLIES`]). It never becomes false again.
    is_complete: bool,
    empty_replies: u32,
    /// The time since which the back-end has named no other node, and has had no problem.
    empty_since: Instant,
    problems: Vec<String>,
}

impl DiscoveryState {
    pub(crate) fn new(bootstrap_timeout: Option<Duration>) -> DiscoveryState {
        DiscoveryState { bootstrap_timeout, ..DiscoveryState::default() }
    }

    /// Starts the queries. `report` hands their results to the node machine.
    pub(crate) fn start(
        self: &Arc<Self>,
        lifecycle: &Lifecycle,
        callbacks: &Callbacks,
        local: &HandshakeConfig,
        backends: Vec<Box<dyn Discovery>>,
        report: impl Fn(Event) + Send + Sync + 'static,
    ) {
        assert!(self.backends.lock().is_empty(), "discovery starts once");
        let context = DiscoveryContext {
            state: Arc::clone(self),
            me: Registration {
                name: local.id.name.clone(),
                address: local.address.clone(),
                clusters: local.clusters.clone(),
            },
            runner: Arc::clone(callbacks.runner()),
            runtime: lifecycle.runtime().clone(),
            running: lifecycle.running(),
            report: Box::new(report),
        };
        spawn(&Arc::new(context), backends);
    }

    pub(crate) fn bootstrap_timeout(&self) -> Option<Duration> {
        self.bootstrap_timeout
    }

    /// Returns the addresses of a host name. The list is empty if the name was never resolved, or
    /// is an IP address itself.
    pub(crate) fn addresses_of(&self, name: &str) -> Vec<String> {
        self.names.addresses(name)
    }

    /// Queries the back-ends again soon, because a node came up or went down.
    pub(crate) fn recheck(&self) {
        self.recheck.send_modify(|count| *count += 1);
    }

    /// Returns the current status of every back-end.
    pub(crate) fn backends(&self) -> Vec<BackendStatus> {
        self.backends.lock().iter().map(|state| state.status.clone()).collect()
    }

    /// Returns the addresses and errors of all back-ends together.
    pub(crate) fn discovered(&self) -> Discovered {
        let backends = self.backends.lock();
        let mut addresses: Vec<String> = Vec::new();
        for address in backends.iter().flat_map(|state| &state.status.addresses) {
            // Several back-ends may name the same node.
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        let problems: Vec<&String> = backends
            .iter()
            .flat_map(|state| state.problems.iter().chain(&state.status.error))
            .collect();
        let error = problems.iter().map(|text| text.as_str()).collect::<Vec<_>>().join("; ");
        let error = (!error.is_empty()).then_some(error);
        Discovered { addresses, error }
    }

    /// Returns the result of the last attempt to dial an address.
    pub(crate) fn dial_result(&self, address: &str) -> Reachability {
        self.dial_results
            .lock()
            .get(address)
            .map_or(Reachability::Unknown, |(dial_result, _)| dial_result.clone())
    }

    /// Returns true if the link to `address` was refused for a reason that no retry can fix:
    /// another secret, certificate, cluster name or protocol version.
    pub(crate) fn is_refused_permanently(&self, address: &str) -> bool {
        self.dial_results.lock().get(address).is_some_and(|(_, is_persistent)| *is_persistent)
    }

    /// Records the result of an attempt to dial an address.
    pub(crate) fn dialled(&self, address: &str, outcome: &Result<NodeId, HandshakeError>) {
        let dial_result = match outcome {
            Ok(peer) => Reachability::Node(peer.name.clone()),
            Err(error) => match (error.refusal(), error) {
                (Some(refusal @ Refusal::NotTombolo), _) => {
                    Reachability::NotTombolo(refusal.to_string())
                }
                (Some(_), _) => Reachability::Refused(error.to_string()),
                (None, HandshakeError::Unreachable(cause)) => Reachability::Nobody(cause.clone()),
                (None, HandshakeError::Closed(error)) => Reachability::Nobody(error.to_string()),
                (None, HandshakeError::Timeout) => Reachability::Nobody(error.to_string()),
                (None, HandshakeError::LargePackets) => Reachability::Refused(error.to_string()),
                (None, _) => Reachability::NotTombolo(error.to_string()),
            },
        };
        let is_persistent =
            outcome.as_ref().err().and_then(HandshakeError::refusal).is_some_and(|refusal| {
                use Refusal::{Certificate, Cluster, Protocol, Secret};
                matches!(refusal, Secret | Certificate | Cluster { .. } | Protocol { .. })
            });
        let mut dial_results = self.dial_results.lock();
        // Bound the map, which would grow for ever if each restart of a node brings a new address.
        if dial_results.len() >= MAX_DIAL_RESULTS && !dial_results.contains_key(address) {
            dial_results.clear();
        }
        dial_results.insert(address.to_owned(), (dial_result, is_persistent));
    }

    fn change(&self, index: usize, change: impl FnOnce(&mut BackendState)) {
        change(self.backends.lock().get_mut(index).expect("no back-end is ever removed"));
    }
}

/// Queries the back-ends for as long as the node runs, each at its own pace. They may block, fail
/// or panic: the node keeps using the addresses that each found last.
fn spawn(context: &Arc<DiscoveryContext>, backends: Vec<Box<dyn Discovery>>) {
    let mut names: BTreeSet<String> = BTreeSet::new();
    for backend in &backends {
        // The status and the log tell back-ends apart by their names.
        let called = backend.name();
        let mut name = called.clone();
        let mut number = 1;
        while !names.insert(name.clone()) {
            number += 1;
            name = format!("{called} ({number})");
        }
        let status = BackendStatus { name, ..BackendStatus::default() };
        let state = BackendState {
            status,
            is_complete: false,
            empty_replies: 0,
            empty_since: Instant::now(),
            problems: Vec::new(),
        };
        context.state.backends.lock().push(state);
    }
    // Tell the node machine now. If there are no back-ends, no reply would ever trigger that, and
    // the node would wait for discovery for ever.
    report_changes(context);
    for (index, backend) in backends.into_iter().enumerate() {
        let querying = poll_backend(Arc::clone(context), index, backend);
        context.runtime.spawn(context.running.clone().run_until_cancelled_owned(querying));
    }
}

/// Result of a query. The inner error is the back-end's own, the outer one is its panic.
type QueryResult = Result<Result<DiscoveredNodes, DiscoveryError>, String>;

/// Queries one back-end again and again, and records its replies.
async fn poll_backend(
    context: Arc<DiscoveryContext>,
    index: usize,
    mut backend: Box<dyn Discovery>,
) {
    backend.register(&context.me);
    let mut recheck = context.state.recheck.subscribe();
    // `spawn` added a state for each back-end, and none is ever removed.
    let name = context.state.backends.lock()[index].status.name.clone();
    let mut ready = false;
    let mut panics = 0_u32;
    // Each query moves the back-end to a thread that may block, and gives it back.
    while let Some((reply, is_ready, returned)) =
        query(&context, index, &name, backend, ready).await
    {
        backend = returned;
        ready = is_ready;
        panics = if reply.is_err() { panics + 1 } else { 0 };
        let pause = match &reply {
            // The pauses are 1, 2, 4, 8, 16 and 32 s. After a panic `panics` is at least 1.
            Err(_) => MAX_DISCOVERY_BACKOFF.min(DISCOVERY_INTERVALS.0 * (1 << (panics - 1).min(5))),
            Ok(Ok(found)) if has_other_nodes(&context, &found.addresses) => DISCOVERY_INTERVALS.1,
            Ok(_) => DISCOVERY_INTERVALS.0,
        };
        record_reply(&context, index, reply, pause);
        let rechecked = async {
            // Nodes often come or go together, and one query is enough for all of them.
            tokio::time::sleep(MIN_DISCOVERY_INTERVAL).await;
            // The sender lives as long as the node, so this cannot fail.
            let _ = recheck.changed().await;
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            // After a panic the full pause applies, even if nodes come and go.
            () = rechecked, if panics == 0 => {}
        }
    }
}

/// Queries a back-end on a thread that may block, and initialises it first unless it is `ready`.
/// Returns the result, the new value of `ready`, and the back-end. Returns `None` if the node's
/// runtime is shutting down.
async fn query(
    context: &Arc<DiscoveryContext>,
    index: usize,
    name: &str,
    mut backend: Box<dyn Discovery>,
    ready: bool,
) -> Option<(QueryResult, bool, Box<dyn Discovery>)> {
    context.state.change(index, |state| state.status.asked = Some(monotonic_system_time()));
    let runner = Arc::clone(&context.runner);
    let what = format!("discovery by {name}");
    let mut querying = task::spawn_blocking(move || {
        let mut is_ready = ready;
        let reply = runner.call(&what, None, || {
            if !is_ready {
                backend.init()?;
                is_ready = true;
            }
            backend.nodes()
        });
        // A back-end that panicked may be in any state, so it is initialised again.
        (is_ready && reply.is_ok(), reply, backend)
    });
    // A blocking call cannot be cancelled. So a back-end that hangs is reported and waited for.
    loop {
        if let Ok(returned) = tokio::time::timeout(SLOW_DISCOVERY_THRESHOLD, &mut querying).await {
            context.state.change(index, |state| state.status.asked = None);
            let (ready, reply, backend) = returned.ok()?;
            return Some((reply, ready, backend));
        }
        context.state.change(index, |state| {
            // Keep an earlier error, which is more informative. Otherwise the log would alternate
            // between the two messages while a slow back-end keeps failing.
            if state.status.error.is_none() {
                let error = format!("{name} has not replied; still waiting for it");
                fail(&mut state.status, error);
            }
        });
        report_changes(context);
    }
}

/// True if one of the addresses is not this node's own.
fn has_other_nodes(context: &DiscoveryContext, addresses: &[String]) -> bool {
    addresses.iter().any(|address| *address != context.me.address)
}

/// Updates the state of a back-end after a query. `pause` is the time until the next query.
fn record_reply(
    context: &Arc<DiscoveryContext>,
    index: usize,
    reply: QueryResult,
    pause: Duration,
) {
    context.state.change(index, |state| {
        if let Ok(Ok(found)) = &reply {
            let others = has_other_nodes(context, &found.addresses);
            // A reply with problems does not prove that there is no other node, and this node must
            // not bootstrap a second cluster (rule "Joining a cluster").
            let empty = !others && found.problems.is_empty();
            state.empty_replies = if empty { state.empty_replies + 1 } else { 0 };
            if state.empty_replies <= 1 {
                state.empty_since = Instant::now();
            }
            let is_over = |after: Duration| state.empty_since.elapsed() >= after;
            let waited =
                !found.addresses.is_empty() || context.state.bootstrap_timeout.is_some_and(is_over);
            // The flag is never reset, so that a back-end that fails later does not delay the
            // node's start.
            state.is_complete |= others || state.empty_replies >= MIN_EMPTY_REPLIES && waited;
        }
        let status = &mut state.status;
        let error = match reply {
            Ok(Ok(found)) => {
                status.answered = Some(monotonic_system_time());
                state.problems = found.problems.iter().map(ToString::to_string).collect();
                status.addresses = found.addresses;
                None
            }
            Ok(Err(error)) => Some(error.to_string()),
            Err(panic) => {
                let name = &status.name;
                let pause = pause.as_secs();
                Some(format!("{name} panicked ({panic}); retrying in {pause} s"))
            }
        };
        match error {
            Some(error) => fail(status, error),
            None => {
                status.error = None;
                status.failing_since = None;
            }
        }
        status.phase = match (&status.error, has_other_nodes(context, &status.addresses)) {
            (Some(_), _) => DiscoveryPhase::Retrying,
            (None, false) => DiscoveryPhase::StartUp,
            (None, true) => DiscoveryPhase::Regular,
        };
    });
    report_changes(context);
}

/// Logs a new discovery error. Tells the node machine if the addresses have changed, or whether the
/// list can be trusted to be complete.
fn report_changes(context: &Arc<DiscoveryContext>) {
    // Keep the lock until the end. Otherwise an older result from one task could overwrite a newer
    // result from another.
    let mut reported = context.state.reported.lock();
    let found = context.state.discovered();
    if let Some(error) = found.error.as_ref().filter(|error| reported.error.as_ref() != Some(error))
    {
        tracing::warn!("discovery: {error}");
    }
    reported.error = found.error;
    update_lookups(context, &found.addresses);
    let (addresses, looked_up) =
        context.state.names.resolved(&found.addresses, &context.me.address);
    let complete = looked_up && context.state.backends.lock().iter().all(|state| state.is_complete);
    if complete != reported.complete || addresses != reported.addresses {
        tracing::debug!(?addresses, complete, "discovery");
        reported.complete = complete;
        reported.addresses.clone_from(&addresses);
        (context.report)(Event::Discovered { addresses, complete });
    }
}

/// Records a failed request. `failing_since` keeps the time of the first failure in a series.
fn fail(status: &mut BackendStatus, error: String) {
    status.error = Some(error);
    status.failing_since.get_or_insert_with(monotonic_system_time);
}

/// The host names that the back-ends currently return, each with the state of its DNS lookups.
#[derive(Default)]
struct HostLookups(Mutex<BTreeMap<String, Lookup>>);

/// State of the lookups of one name.
#[derive(Clone, Default)]
struct Lookup {
    /// A token that identifies the task that looks this name up. The task ends when it no longer
    /// finds its own token here.
    task: Arc<()>,
    /// True once a lookup has finished, with or without an address.
    ended: bool,
    /// Number of lookups in a row that found an address.
    successes: u32,
    /// The addresses that were found last.
    addresses: Vec<String>,
}

impl HostLookups {
    fn addresses(&self, name: &str) -> Vec<String> {
        self.0.lock().get(name).map(|lookup| lookup.addresses.clone()).unwrap_or_default()
    }

    /// Replaces each host name in `given` by its addresses. The flag is true if every name was
    /// looked up often enough for discovery to be complete. `own` is this node's address.
    ///
    /// A name that could not be resolved stays in the list, so that dialling it reports the cause.
    fn resolved(&self, given: &[String], own: &str) -> (Vec<String>, bool) {
        let names = self.0.lock();
        let mut addresses: Vec<String> = Vec::new();
        for address in given {
            let found = names.get(address).map_or(&[][..], |lookup| &lookup.addresses);
            let pending = names.get(address).is_some_and(|lookup| !lookup.ended);
            // Dial nothing while the first lookup is pending: its addresses follow in a moment.
            let itself = (found.is_empty() && !pending).then_some(address);
            for address in found.iter().chain(itself) {
                if !addresses.contains(address) {
                    addresses.push(address.clone());
                }
            }
        }
        // If only this node was found, wait for repeated lookups: DNS may list this node before it
        // lists the other nodes.
        let is_alone = addresses.iter().all(|address| address == own);
        let is_enough = |it: &Lookup| it.ended && (!is_alone || it.successes >= MIN_EMPTY_REPLIES);
        (addresses, names.values().all(is_enough))
    }
}

/// Starts a lookup task for each new host name in `given`, and ends the tasks of the names that are
/// gone. This node's own address needs no lookup.
fn update_lookups(context: &Arc<DiscoveryContext>, given: &[String]) {
    let is_name = |address: &&String| {
        **address != context.me.address && address.parse::<SocketAddr>().is_err()
    };
    let mut names = context.state.names.0.lock();
    // Removing a name also ends its `look_up` task.
    names.retain(|name, _| given.contains(name));
    for name in given.iter().filter(is_name) {
        if !names.contains_key(name) {
            let lookup = Lookup::default();
            let lookups = look_up(Arc::clone(context), name.clone(), Arc::clone(&lookup.task));
            names.insert(name.clone(), lookup);
            context.runtime.spawn(context.running.clone().run_until_cancelled_owned(lookups));
        }
    }
}

async fn look_up(context: Arc<DiscoveryContext>, name: String, task: Arc<()>) {
    loop {
        let found = addresses(&name).await;
        let pause = {
            let mut names = context.state.names.0.lock();
            // Stop if the name was removed, or was removed and added again with a new task.
            let lookup = names.get_mut(&name).filter(|lookup| Arc::ptr_eq(&lookup.task, &task));
            let Some(lookup) = lookup else { return };
            lookup.ended = true;
            lookup.successes = if found.is_ok() { lookup.successes.saturating_add(1) } else { 0 };
            // A failed lookup keeps the earlier addresses: the nodes are still there if only the
            // DNS server is down.
            if let Ok(found) = found {
                lookup.addresses = found.iter().map(ToString::to_string).collect();
            }
            if lookup.successes < MIN_EMPTY_REPLIES {
                DNS_LOOKUP_INTERVALS.0
            } else {
                DNS_LOOKUP_INTERVALS.1
            }
        };
        report_changes(&context);
        tokio::time::sleep(pause).await;
    }
}

/// Returns every address of `HOST:PORT`, sorted.
pub(crate) async fn addresses(name: &str) -> io::Result<Vec<SocketAddr>> {
    let mut found = tombolo_io::current().resolve(name).await?;
    // DNS servers rotate the order in every reply, which must not look like a change.
    found.sort_unstable();
    found.dedup();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;
    use tombolo_io::discovery::Registration;

    #[tokio::test]
    async fn a_name_that_comes_and_goes_is_looked_up_by_one_task() {
        let context = &Arc::new(DiscoveryContext {
            state: Arc::default(),
            me: Registration { name: "n".into(), address: "n:1".into(), clusters: Vec::new() },
            runner: Arc::default(),
            runtime: tombolo_io::task::Runtime::current(),
            running: Default::default(),
            report: Box::new(drop),
        });
        // Without a port a lookup fails at once, and is repeated after a second.
        let name = ["nowhere".to_owned()];
        for _ in 0..50 {
            update_lookups(context, &name);
            while !context.state.names.resolved(&name, "").1 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            update_lookups(context, &[]);
        }
        update_lookups(context, &name);
        let begun = Instant::now();
        while tokio::runtime::Handle::current().metrics().num_alive_tasks() > 1 {
            assert!(begun.elapsed() < Duration::from_secs(30), "all tasks go on");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    #[test]
    fn a_name_resolves_to_all_its_addresses() {
        let names = HostLookups::default();
        let given = ["service:1".to_owned(), "10.0.0.9:1".to_owned()];
        let resolved = || names.resolved(&given, "10.0.0.1:1");
        names.0.lock().insert(given[0].clone(), Lookup::default());
        assert_eq!(resolved(), (vec![given[1].clone()], false), "it is looked up");
        let addresses: Vec<String> = (1..4).map(|number| format!("10.0.0.{number}:1")).collect();
        let found = Lookup { ended: true, addresses: addresses.clone(), ..Lookup::default() };
        names.0.lock().insert(given[0].clone(), found);
        assert_eq!(resolved(), ([&addresses[..], &given[1..]].concat(), true));
        names.0.lock().insert(given[0].clone(), Lookup { ended: true, ..Lookup::default() });
        assert_eq!(resolved(), (given.to_vec(), true), "whoever dials it learns why");
    }

    #[test]
    fn a_name_that_leads_only_to_this_node_is_looked_up_again_before_that_is_believed() {
        let names = HostLookups::default();
        let own = "10.0.0.1:1".to_owned();
        for successes in 0..=MIN_EMPTY_REPLIES {
            let addresses = vec![own.clone()];
            let found = Lookup { ended: true, successes, addresses, ..Lookup::default() };
            names.0.lock().insert("service:1".to_owned(), found);
            let resolved = names.resolved(&["service:1".to_owned()], &own);
            assert_eq!(resolved, (vec![own.clone()], successes == MIN_EMPTY_REPLIES));
        }
    }
}
