//! Hooks, resolvers and discovery back ends that block or panic. The node keeps working, and its
//! status reports them.

use crate::common::{TEST_TIMEOUT, builder, start, transact, until, until_healthy, value};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use tombolo::conflict::{Resolution, Sibling};
use tombolo::discovery::{DiscoveredNodes, Discovery, DiscoveryError};
use tombolo::status::DiscoveryPhase;
use tombolo::{Ack, Node, NodeEvent, Policy, TableConfig, WriteError};
use tombolo_world::{apply, simulated};

/// Blocks a callback until the test opens the gate.
#[derive(Clone, Default)]
struct Gate(Arc<AtomicBool>);

impl Gate {
    fn wait(&self) {
        while !self.0.load(SeqCst) {
            tombolo_io::task::sleep(std::time::Duration::from_millis(5));
        }
    }
}

/// Opens the gate at the end of a test, also after a failure, so that the blocked thread ends.
impl Drop for Gate {
    fn drop(&mut self) {
        if Arc::strong_count(&self.0) == 2 {
            self.0.store(true, SeqCst);
        }
    }
}

async fn replicates(one: &Node, other: &Node) {
    let from = one.as_ref().raw_table_with("alive", TableConfig::last_writer_wins()).await.unwrap();
    let to = other.as_ref().raw_table_with("alive", TableConfig::last_writer_wins()).await.unwrap();
    for key in [b"a", b"b", b"c"] {
        let receipt = from.insert(key, b"v", None).unwrap();
        from.acknowledged(receipt, Ack::All, TEST_TIMEOUT).await.unwrap();
        assert_eq!(value(&to, key).as_deref(), Some(&b"v"[..]));
    }
}

#[apply(simulated)]
async fn a_hook_that_blocks_is_reported_and_delays_nothing_else() {
    let gate = Gate::default();
    let blocks = gate.clone();
    let hook_calls = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&hook_calls);
    let one = builder("n1")
        .on_event(move |_| blocks.wait())
        .on_event(move |_| {
            count.fetch_add(1, SeqCst);
        })
        .start()
        .await
        .unwrap();
    let other = start("n2", &[&one]).await;
    until_healthy(&[one.clone(), other.clone()]).await;
    replicates(&one, &other).await;
    until("the other hook is called", || hook_calls.load(SeqCst) > 0).await;
    until("the status names it", || {
        let long = one.status().long_tasks;
        long.iter().any(|task| task.what == "on_event hook 1" && task.age > Duration::from_secs(1))
    })
    .await;
    replicates(&other, &one).await;
    gate.0.store(true, SeqCst);
    until("it is over", || one.status().long_tasks.is_empty()).await;
}

#[apply(simulated)]
async fn a_hook_that_panics_is_reported_once_and_called_again() {
    let calls = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&calls);
    let one = builder("n1")
        .on_node_down(async move |node| {
            count.fetch_add(1, SeqCst);
            panic!("cannot bear that {} is down", node.name());
        })
        .start()
        .await
        .unwrap();
    let mut events = one.events();
    for name in ["n2", "n3"] {
        let other = start(name, &[&one]).await;
        one.wait_for_nodes(2, TEST_TIMEOUT).await.unwrap();
        other.leave().await;
        until("it is down", || one.down_history().iter().any(|down| down.node == name)).await;
    }
    until("the hook was called for both", || calls.load(SeqCst) == 2).await;
    until("both are counted", || one.status().faults.first().is_some_and(|one| one.count == 2))
        .await;
    let fault = one.status().faults[0].clone();
    assert_eq!((fault.what.as_str(), fault.table), ("on_node_down hook 1", None));
    assert_eq!(fault.cause, "it panicked: cannot bear that n3 is down");
    let other = start("n4", &[&one]).await;
    replicates(&one, &other).await;
    let mut fault_events = 0;
    loop {
        match events.next().await {
            Some(NodeEvent::Fault { .. }) => fault_events += 1,
            Some(NodeEvent::NodeUp { node }) if node == "n4" => break,
            Some(_) => {}
            None => panic!("the node ended"),
        }
    }
    assert_eq!(fault_events, 1);
}

/// Starts two nodes with siblings in a table. The first node resolves them with `resolve`.
async fn siblings(
    resolve: impl Fn(&[u8], &[Sibling<'_>]) -> Resolution + Send + Sync + 'static,
) -> (Node, Node) {
    let one = builder("n1").resolver("r", resolve).start().await.unwrap();
    let other = builder("n2")
        .resolver("r", |_: &[u8], _: &[Sibling<'_>]| Resolution::KeepBoth)
        .join([one.status().address])
        .start()
        .await
        .unwrap();
    until_healthy(&[one.clone(), other.clone()]).await;
    let policy = Policy::Resolve("r".to_owned());
    let config = TableConfig { policy, ..TableConfig::default() };
    let a = one.as_ref().raw_table_with("s", config.clone()).await.unwrap();
    let b = other.as_ref().raw_table_with("s", config).await.unwrap();
    one.admin().cut("n2").unwrap();
    other.admin().cut("n1").unwrap();
    a.insert(b"k", b"1", None).unwrap();
    b.insert(b"k", b"2", None).unwrap();
    one.admin().heal();
    other.admin().heal();
    until_healthy(&[one.clone(), other.clone()]).await;
    until("there are siblings", || a.siblings(b"k").len() == 2).await;
    (one, other)
}

#[apply(simulated)]
async fn a_resolver_that_blocks_is_named_with_its_table() {
    let gate = Gate::default();
    let blocks = gate.clone();
    let (one, other) = siblings(move |_, _| {
        blocks.wait();
        Resolution::KeepBoth
    })
    .await;
    until("the status names it", || {
        let long = one.status().long_tasks;
        long.iter().any(|task| {
            task.what == "resolver \"r\""
                && task.table.as_deref() == Some("s")
                && task.age > Duration::from_secs(1)
        })
    })
    .await;
    replicates(&one, &other).await;
    replicates(&other, &one).await;
    // Readers see the newest value, on which no write may build.
    let table = one.as_ref().raw_table("s").unwrap();
    assert!(value(&table, b"k").is_some());
    assert_eq!(transact(&table, |at| at.append(b"k", b"3")), Err(WriteError::Unresolved));
    let receipt = other.as_ref().raw_table("s").unwrap().insert(b"other", b"v", None).unwrap();
    let far = other.as_ref().raw_table("s").unwrap();
    far.acknowledged(receipt, Ack::All, TEST_TIMEOUT).await.unwrap();
    gate.0.store(true, SeqCst);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_that_waits_for_a_resolver_blocks_no_writer() {
    let gate = Gate::default();
    let asked = Arc::new(AtomicBool::new(false));
    gate.0.store(true, SeqCst);
    let blocks = gate.clone();
    let notes = asked.clone();
    let (one, _other) = siblings(move |_, _| {
        notes.store(true, SeqCst);
        blocks.wait();
        Resolution::KeepBoth
    })
    .await;
    let table = one.as_ref().raw_table("s").unwrap();
    gate.0.store(false, SeqCst);
    asked.store(false, SeqCst);
    let renames = table.clone();
    let renamed =
        tokio::task::spawn_blocking(move || transact(&renames, |at| at.rename(b"k", b"new")));
    until("the resolver is asked", || asked.load(SeqCst)).await;
    let writer = tokio::task::spawn_blocking(move || table.insert(b"other", b"v", None));
    let written = tokio::time::timeout(TEST_TIMEOUT, writer).await;
    gate.0.store(true, SeqCst);
    written.expect("the table is not locked").unwrap().unwrap();
    assert_eq!(renamed.await.unwrap(), Err(WriteError::Unresolved), "the resolver keeps both");
}

#[apply(simulated)]
async fn a_resolver_that_panics_is_reported_once_with_its_table() {
    let (one, other) = siblings(|_, _| panic!("no idea")).await;
    until("it is reported", || one.status().faults.iter().any(|fault| fault.count > 1)).await;
    let faults = one.status().faults;
    assert_eq!(faults.len(), 1, "{faults:?}");
    assert_eq!(
        (faults[0].what.as_str(), faults[0].table.as_deref()),
        ("resolver \"r\"", Some("s"))
    );
    assert!(faults[0].cause.contains("no idea"));
    replicates(&one, &other).await;
    let table = one.as_ref().raw_table("s").unwrap();
    assert!(value(&table, b"k").is_some(), "readers see the newest");
}

/// A back-end that calls a function of the test for each query.
struct FunctionBackend<F>(F);

impl<F: FnMut() -> Result<DiscoveredNodes, DiscoveryError> + Send + 'static> Discovery
    for FunctionBackend<F>
{
    fn name(&self) -> String {
        "acts".to_owned()
    }

    fn nodes(&mut self) -> Result<DiscoveredNodes, DiscoveryError> {
        (self.0)()
    }
}

#[apply(simulated)]
async fn a_back_end_that_panics_is_queried_again() {
    let other = start("n2", &[]).await;
    let address = other.status().address;
    let mut asked = 0;
    let acts = FunctionBackend(move || {
        asked += 1;
        assert!(asked > 2, "the registry is not there");
        let mut found = DiscoveredNodes::default();
        found.add(&address).map_err(|error| DiscoveryError::Other(error.into()))?;
        Ok(found)
    });
    let one = builder("n1").discovery(acts).start().await.unwrap();
    until("the panic is reported", || {
        let status = one.status();
        let backend = status.discovery.backends.iter().find(|one| one.name == "acts");
        backend.is_some_and(|one| one.phase == DiscoveryPhase::Retrying)
            && !status.discovery.works
            && status.faults.iter().any(|fault| fault.what == "discovery by acts")
    })
    .await;
    until_healthy(&[one.clone(), other.clone()]).await;
    until("it works", || {
        let discovery = one.status().discovery;
        discovery.works && discovery.backends[0].phase == DiscoveryPhase::Regular
    })
    .await;
    replicates(&one, &other).await;
}

#[apply(simulated)]
async fn a_back_end_that_blocks_is_reported_and_the_others_are_used() {
    let other = start("n2", &[]).await;
    let gate = Gate::default();
    let blocks = gate.clone();
    let acts = FunctionBackend(move || {
        blocks.wait();
        Ok(DiscoveredNodes::default())
    });
    let one = builder("n1").join([other.status().address]).discovery(acts).start().await.unwrap();
    until_healthy(&[one.clone(), other.clone()]).await;
    replicates(&one, &other).await;
    until("the status names it", || {
        let status = one.status();
        let backend = status.discovery.backends.iter().find(|one| one.name == "acts");
        backend.is_some_and(|one| one.asked.is_some() && one.error.is_some())
            && status.long_tasks.iter().any(|task| task.what == "discovery by acts")
    })
    .await;
    // The node has joined without an answer of this back-end.
    one.wait_for_ready(TEST_TIMEOUT).await.unwrap();
    gate.0.store(true, SeqCst);
}

#[tokio::test(flavor = "current_thread")]
async fn a_back_end_is_queried_at_once_when_a_node_comes_or_goes() {
    let asked = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&asked);
    let one = builder("n1").start().await.unwrap();
    let address = one.status().address;
    let acts = FunctionBackend(move || {
        count.fetch_add(1, SeqCst);
        let mut found = DiscoveredNodes::default();
        found.add(&address).map_err(|error| DiscoveryError::Other(error.into()))?;
        Ok(found)
    });
    let other = builder("n2").discovery(acts).start().await.unwrap();
    until_healthy(&[one.clone(), other.clone()]).await;
    // The first request is a regular one. The second follows as soon as n1 is linked, long before
    // the regular interval of five seconds ends.
    until("it was asked again for n1", || asked.load(SeqCst) >= 2).await;
    let before = asked.load(SeqCst);
    let begun = tokio::time::Instant::now();
    one.leave().await;
    until("it is asked again for its end", || asked.load(SeqCst) > before).await;
    assert!(begun.elapsed() < std::time::Duration::from_secs(4), "not only by its own pace");
}

#[path = "../../examples/discovery_backend.rs"]
#[expect(dead_code, reason = "the example's main is not called here")]
mod example;

#[apply(simulated)]
async fn the_back_end_of_the_example_is_queried() {
    // A process with threads cannot set environment variables safely. So the test uses an existing
    // variable without addresses, and a missing one, which is an error.
    let unset = example::Environment("TOMBOLO_NO_SUCH_VARIABLE".to_owned());
    let home = example::Environment("PATH".to_owned());
    let one = builder("n1").discovery(unset).discovery(home).start().await.unwrap();
    until("both have replied", || {
        let backends = one.status().discovery.backends;
        let phase = |name: &str| backends.iter().find(|one| one.name == name).map(|it| it.phase);
        phase("the variable TOMBOLO_NO_SUCH_VARIABLE") == Some(DiscoveryPhase::Retrying)
            && phase("the variable PATH") == Some(DiscoveryPhase::StartUp)
    })
    .await;
    let error = one.status().discovery.error.unwrap();
    assert!(error.contains("environment variable not found"), "{error}");
}
