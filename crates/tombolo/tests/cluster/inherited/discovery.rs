//! Discovery back-ends whose answers change, and the status of the addresses that they find.

use super::{assert_read, split, write};
use crate::common::{
    TEST_TIMEOUT, builder, equal, heal_all, start, tables, unresponsive_port, until, until_healthy,
};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;
use tombolo::discovery::{DiscoveredNodes, Discovery, DiscoveryError};
use tombolo::status::{DiscoveryPhase, DownReason, Reachability};
use tombolo::{Node, NodeBuilder, NodeEvent, TableConfig};
use tombolo_world::{apply, simulated};

/// A back-end whose answer, a list of addresses or an error, is set by the test.
#[derive(Clone)]
struct Registry {
    says: Arc<Mutex<Result<Vec<String>, String>>>,
    readied: Arc<AtomicUsize>,
    asked: Arc<AtomicUsize>,
}

impl Registry {
    fn says(addresses: Result<Vec<String>, String>) -> Registry {
        let says = Arc::new(Mutex::new(addresses));
        Registry { says, readied: Arc::default(), asked: Arc::default() }
    }

    fn say(&self, addresses: Result<Vec<String>, String>) {
        *self.says.lock().unwrap() = addresses;
    }

    fn found(&self) -> Result<DiscoveredNodes, DiscoveryError> {
        let says = self.says.lock().unwrap().clone();
        let mut found = DiscoveredNodes::default();
        for address in says.map_err(|error| DiscoveryError::Other(error.into()))? {
            found.add(&address).map_err(|error| DiscoveryError::Other(error.into()))?;
        }
        Ok(found)
    }
}

impl Discovery for Registry {
    fn name(&self) -> String {
        "registry".to_owned()
    }

    fn init(&mut self) -> Result<(), DiscoveryError> {
        let failed = self.found().map(drop);
        if failed.is_ok() {
            self.readied.fetch_add(1, SeqCst);
        }
        failed
    }

    fn nodes(&mut self) -> Result<DiscoveredNodes, DiscoveryError> {
        self.asked.fetch_add(1, SeqCst);
        self.found()
    }
}

fn addresses(nodes: &[&Node]) -> Vec<String> {
    nodes.iter().map(|node| node.status().address).collect()
}

fn finding(name: &str, registry: &Registry) -> NodeBuilder {
    builder(name).discovery(registry.clone())
}

fn phase(node: &Node) -> DiscoveryPhase {
    node.status().discovery.backends[0].phase
}

/// Returns an address at which nothing listens.
fn nowhere() -> String {
    let closed = unresponsive_port();
    closed.local_addr().unwrap().to_string()
}

#[apply(simulated)]
async fn a_registry_that_fails_at_first_is_initialised_and_queried_until_it_works() {
    let first = start("n1", &[]).await;
    let registry = Registry::says(Err("the database is starting".to_owned()));
    let second = finding("n2", &registry).start().await.unwrap();
    until("it is reported", || {
        let discovery = second.status().discovery;
        let reported =
            discovery.error.is_some_and(|error| error.contains("the database is starting"));
        reported && !discovery.works && discovery.backends[0].phase == DiscoveryPhase::Retrying
    })
    .await;
    assert_eq!(registry.asked.load(SeqCst), 0, "it is not asked before it is prepared");
    // After a failure the node must keep waiting, because the registry may know a cluster.
    assert!(second.wait_for_ready(Duration::from_millis(200)).await.is_err());
    registry.say(Ok(addresses(&[&first])));
    until_healthy(&[first.clone(), second.clone()]).await;
    until("it works", || phase(&second) == DiscoveryPhase::Regular).await;
    let discovery = second.status().discovery;
    assert!(discovery.works && discovery.error.is_none());
    assert_eq!(registry.readied.load(SeqCst), 1);
    // While the back-end fails, its last successful answer stays valid.
    registry.say(Err("the database is away".to_owned()));
    until("it fails", || phase(&second) == DiscoveryPhase::Retrying).await;
    assert_eq!(second.status().discovery.addresses, addresses(&[&first]));
    split(&[first.clone(), second.clone()], 1).await;
    first.admin().heal();
    second.admin().heal();
    until_healthy(&[first, second]).await;
    assert_eq!(registry.readied.load(SeqCst), 1, "an error is no reason to prepare it again");
}

/// A back-end that fails at the first request, and hangs at the second one until the sender is
/// dropped.
struct Hanging {
    until: mpsc::Receiver<()>,
    asked: bool,
}

impl Discovery for Hanging {
    fn nodes(&mut self) -> Result<DiscoveredNodes, DiscoveryError> {
        if self.asked {
            let _ = self.until.recv();
        }
        self.asked = true;
        Err(DiscoveryError::Other("the database is starting".into()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registry_that_fails_and_then_hangs_is_reported_with_its_error() {
    let (sender, receiver) = mpsc::channel();
    let registry = Hanging { until: receiver, asked: false };
    let node = builder("n1").discovery(registry).start().await.unwrap();
    until("it has hung for longer than an answer may take", || {
        let long = node.status().long_tasks;
        long.iter().any(|task| task.age > Duration::from_secs(2))
    })
    .await;
    let error = node.status().discovery.backends[0].error.clone();
    // The thread of the back-end must end with the node.
    drop(sender);
    assert_eq!(error.as_deref(), Some("the database is starting"));
}

#[apply(simulated)]
async fn nodes_appear_as_the_registry_names_them_and_stay_when_it_forgets_them() {
    let registry = Registry::says(Ok(Vec::new()));
    let another = Registry::says(Ok(Vec::new()));
    let mut nodes = Vec::new();
    for (name, registry) in [("n1", &registry), ("n2", &registry), ("n3", &another)] {
        let node = finding(name, registry).bootstrap_timeout(Duration::from_secs(1));
        nodes.push(node.start().await.unwrap());
    }
    nodes[0].wait_for_ready(TEST_TIMEOUT).await.unwrap();
    assert_eq!(phase(&nodes[0]), DiscoveryPhase::StartUp, "it has found nobody yet");
    assert!(nodes.iter().all(|node| node.other_nodes().is_empty()));
    registry.say(Ok(addresses(&[&nodes[0], &nodes[1]])));
    until_healthy(&nodes[..2]).await;
    let table = tables(&nodes[..2], "t").await;
    write(&table[0], "k", "v").await;
    another.say(Ok(addresses(&[&nodes[2], &nodes[0]])));
    until_healthy(&nodes).await;
    let shared = tables(&nodes, "t").await;
    assert_read(&shared, "k", Some("v"));
    // Removing a node from the answers does not end its links.
    registry.say(Ok(addresses(&[&nodes[0]])));
    another.say(Ok(addresses(&[&nodes[0]])));
    until("all nodes know that", || {
        let known = addresses(&[&nodes[0]]);
        nodes.iter().all(|node| node.status().discovery.addresses == known)
    })
    .await;
    write(&shared[2], "k", "w").await;
    assert_read(&shared, "k", Some("w"));
    until_healthy(&nodes).await;
    // After a split, the nodes link again although the answers name only one of them.
    split(&nodes, 1).await;
    heal_all(&nodes);
    until_healthy(&nodes).await;
}

#[apply(simulated)]
async fn an_unused_address_blocks_nothing_and_is_dropped_when_the_registry_drops_it() {
    let first = start("n1", &[]).await;
    let bad = nowhere();
    let registry = Registry::says(Ok([addresses(&[&first]), vec![bad.clone()]].concat()));
    let second = finding("n2", &registry).start().await.unwrap();
    second.wait_for_ready(TEST_TIMEOUT).await.unwrap();
    until_healthy(&[first.clone(), second.clone()]).await;
    let shared = tables(&[first.clone(), second.clone()], "t").await;
    write(&shared[1], "k", "v").await;
    let at = |address: &str| {
        let nodes = second.status().discovery.nodes;
        nodes.into_iter().find(|node| node.address == address).map(|node| node.reach)
    };
    until("it is known", || matches!(at(&bad), Some(Reachability::Nobody(_)))).await;
    let status = second.status();
    assert!(status.discovery.works, "the back-end did what it could");
    assert_eq!((status.available, status.joined), (vec!["n1".to_owned()], vec!["n1".to_owned()]));
    assert!(status.unavailable.is_empty(), "no node ever had that address");
    registry.say(Ok(addresses(&[&first])));
    until("it is forgotten", || at(&bad).is_none()).await;
    assert_eq!(at(&first.status().address), Some(Reachability::Linked("n1".to_owned())));
    // A node that is started at this address later is found.
    registry.say(Ok([addresses(&[&first]), vec![bad.clone()]].concat()));
    let third = builder("n3").listen(bad.parse().unwrap()).start().await.unwrap();
    let nodes = [first, second.clone(), third];
    until_healthy(&nodes).await;
    until("it is named", || at(&bad) == Some(Reachability::Linked("n3".to_owned()))).await;
}

#[apply(simulated)]
async fn tables_that_are_opened_later_or_twice_are_synced() {
    let first = start("n1", &[]).await;
    let second = start("n2", &[&first]).await;
    let nodes = [first, second];
    until_healthy(&nodes).await;
    for name in ["one", "two"] {
        // The first node fills the table before the second node opens it.
        let here =
            nodes[0].as_ref().raw_table_with(name, TableConfig::last_writer_wins()).await.unwrap();
        for number in 0..100u32 {
            here.insert(&number.to_be_bytes(), b"v", None).unwrap();
        }
        let there =
            nodes[1].as_ref().raw_table_with(name, TableConfig::last_writer_wins()).await.unwrap();
        let again =
            nodes[1].as_ref().raw_table_with(name, TableConfig::last_writer_wins()).await.unwrap();
        equal(&[here, there.clone(), again.clone()]).await;
        write(&again, "k", "w").await;
        assert_read(&[there], "k", Some("w"));
    }
    for node in &nodes {
        node.wait_for_ready(TEST_TIMEOUT).await.unwrap();
        let status = node.status();
        let names: Vec<_> = status.tables.iter().map(|table| table.name.as_str()).collect();
        assert_eq!(names, ["one", "two"], "each is there once");
        assert_eq!(status.joined.len(), 1);
        assert!(status.peer_tables.is_empty());
        let info = node.as_ref().raw_table("two").unwrap().info();
        assert_eq!((info.records, info.joined.len(), info.paused), (101, 1, None));
        assert_eq!(info.config, TableConfig::last_writer_wins());
        assert!(info.bytes > 400 && info.writable);
    }
}

#[apply(simulated)]
async fn a_node_that_is_cut_off_is_unavailable_remembered_and_available_again() {
    let first = start("n1", &[]).await;
    let second = start("n2", &[&first]).await;
    let nodes = vec![first, second];
    until_healthy(&nodes).await;
    let _tables = tables(&nodes, "t").await;
    let names = |names: &[String], expected: &[&str]| names == expected;
    until("both joined", || names(&nodes[0].status().joined, &["n2"])).await;
    let mut events = nodes[0].events();
    split(&nodes, 1).await;
    until("n2 is missed", || {
        let status = nodes[0].status();
        names(&status.unavailable, &["n2"])
            && status.available.is_empty()
            && status.downs.len() == 1
    })
    .await;
    assert!(nodes[0].other_nodes().is_empty());
    assert_eq!(nodes[0].nodes(), ["n1", "n2"], "it has not said goodbye");
    until("each remembers the other", || {
        let of = |node: &Node| node.down_history().iter().map(|down| down.node.clone()).collect();
        let both: [Vec<String>; 2] = [of(&nodes[0]), of(&nodes[1])];
        both == [vec!["n2".to_owned()], vec!["n1".to_owned()]]
    })
    .await;
    let down = nodes[0].down_history().remove(0);
    assert!(matches!(down.reason, DownReason::Unreachable { .. }), "{down:?}");
    heal_all(&nodes);
    until_healthy(&nodes).await;
    until("both joined again", || {
        let status = nodes[0].status();
        names(&status.joined, &["n2"]) && status.unavailable.is_empty()
    })
    .await;
    assert_eq!(nodes[0].down_history(), [down], "being up again is no down");
    let mut reported = Vec::new();
    while reported.len() < 2 {
        match events.next().await.expect("the node runs") {
            NodeEvent::NodeDown { node, left } => reported.push((node, Some(left))),
            NodeEvent::NodeUp { node } => reported.push((node, None)),
            _ => {}
        }
    }
    assert_eq!(reported, [("n2".to_owned(), Some(false)), ("n2".to_owned(), None)]);
}
