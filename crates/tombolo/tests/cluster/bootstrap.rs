//! Nodes that join a cluster or bootstrap one, and serve no client before that.

use crate::common::{
    TEST_TIMEOUT, builder, free_address, start, tables, unresponsive_port, until, until_healthy,
    value,
};
use std::net::{Ipv6Addr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use tombolo::discovery::{DiscoveredNodes, Discovery, DiscoveryError, File};
use tombolo::status::ClusterState;
use tombolo::{Database, Node, Table, TableConfig};
use tombolo_world::{apply, simulated};

/// Long enough for a node that wrongly bootstraps a cluster to do so.
const MOMENT: Duration = Duration::from_millis(500);

/// Fails unless the node has not joined, serves no table, and names `cause`.
async fn waits(node: &Node, cause: &str) {
    let late = node.wait_for_ready(MOMENT).await.unwrap_err();
    assert!(late.to_string().contains(cause), "{late}");
    let opening = node.as_ref().raw_table_with("t", TableConfig::last_writer_wins());
    assert!(tokio::time::timeout(Duration::from_millis(50), opening).await.is_err());
    let table = node.as_ref().raw_table("t").unwrap();
    assert!(!table.is_writable() && table.insert(b"k", b"v", None).is_err());
    let status = node.status();
    assert_eq!(status.cluster_state, ClusterState::Joining);
    assert!(status.missing.iter().any(|one| one.contains(cause)), "{:?}", status.missing);
}

#[apply(simulated)]
async fn a_node_that_is_refused_serves_nobody_and_names_the_reason() {
    let first = start("n1", &[]).await;
    first.wait_for_ready(TEST_TIMEOUT).await.unwrap();
    let second = builder("n2").secret("another").join([first.status().address]);
    let second = second.bootstrap_timeout(Duration::from_millis(100)).start().await.unwrap();
    waits(&second, "secret").await;
}

#[apply(simulated)]
async fn opening_a_table_fails_with_the_reason_of_a_permanent_refusal() {
    let first = builder("n1").secret("right").start().await.unwrap();
    let wrong = [
        (builder("n2").secret("wrong"), "no secret in common"),
        (builder("n2"), "no secret in common"),
        (builder("n2").secret("right").cluster_name("other"), "no cluster name in common"),
    ];
    for (second, reason) in wrong {
        let second =
            second.bootstrap_timeout(Duration::from_secs(3_600)).join([first.status().address]);
        let second = second.start().await.unwrap();
        let opened =
            tokio::time::timeout(3 * TEST_TIMEOUT, second.open::<Table<u8, u8>>("t")).await;
        let error = opened.unwrap().unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[tokio::test(flavor = "current_thread")]
async fn a_table_fails_while_the_discovery_file_is_missing_and_opens_once_it_is_there() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("nodes");
    let first = start("n1", &[]).await;
    let second = builder("n2").discovery(File::new(&path)).bootstrap_timeout(MOMENT);
    let second = second.start().await.unwrap();
    let opened = tokio::time::timeout(3 * TEST_TIMEOUT, second.open::<Database>("d")).await;
    let error = opened.unwrap().unwrap_err().to_string();
    assert!(error.contains("does not exist yet"), "{error}");
    std::fs::write(&path, first.status().address).unwrap();
    second.wait_for_ready(TEST_TIMEOUT).await.unwrap();
    second.open::<Database>("d").await.unwrap();
}

/// A back-end that answers with an empty list several times, and then with its addresses.
struct EmptyAtFirst(usize, Vec<String>);

impl Discovery for EmptyAtFirst {
    fn nodes(&mut self) -> Result<DiscoveredNodes, DiscoveryError> {
        let mut found = DiscoveredNodes::default();
        self.0 = self.0.saturating_sub(1);
        self.1.iter().filter(|_| self.0 == 0).for_each(|address| found.add(address).unwrap());
        Ok(found)
    }
}

#[apply(simulated)]
async fn an_empty_node_list_bootstraps_a_cluster_only_after_the_timeout() {
    let first = start("n1", &[]).await;
    first.open::<Table<u8, u8>>("t").await.unwrap().insert(&1, &2).await.unwrap();
    let second = builder("n2").discovery(EmptyAtFirst(5, vec![first.status().address]));
    let second = second.bootstrap_timeout(Duration::from_secs(3_600)).start().await.unwrap();
    assert_eq!(second.open::<Table<u8, u8>>("t").await.unwrap().get(&1).unwrap(), Some(2));

    let alone = builder("n3").discovery(EmptyAtFirst(0, Vec::new())).bootstrap_timeout(MOMENT);
    alone.start().await.unwrap().wait_for_ready(3 * TEST_TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_can_start_at_the_address_of_one_that_has_just_left() {
    let mut node = start("n1", &[]).await;
    let address = node.status().address.parse().unwrap();
    for _ in 0..20 {
        node.leave().await;
        drop(TcpListener::bind(address).unwrap());
        node = builder("n1").listen(address).start().await.unwrap();
    }
}

#[apply(simulated)]
async fn a_peer_that_accepts_connections_but_never_replies_delays_the_bootstrap() {
    let frozen = unresponsive_port();
    let address = frozen.local_addr().unwrap().to_string();
    let node = builder("n1").join([address.clone()]).bootstrap_timeout(Duration::from_millis(100));
    let node = node.start().await.unwrap();
    waits(&node, &address).await;
    // The process has ended, so the port refuses connections.
    drop(frozen);
    node.wait_for_ready(2 * TEST_TIMEOUT).await.unwrap();
    assert_eq!(node.status().cluster_state, ClusterState::Alone);
}

/// A back-end that fails until the flag is set, and then returns one address.
struct Late(Arc<AtomicBool>, String);

impl Discovery for Late {
    fn name(&self) -> String {
        "late".to_owned()
    }

    fn nodes(&mut self) -> Result<DiscoveredNodes, DiscoveryError> {
        if !self.0.load(SeqCst) {
            return Err(DiscoveryError::Other("the database is starting".into()));
        }
        let mut found = DiscoveredNodes::default();
        found.add(&self.1).map_err(|error| DiscoveryError::Other(error.into()))?;
        Ok(found)
    }
}

#[apply(simulated)]
async fn a_node_whose_discovery_fails_waits_and_is_ready_with_every_record() {
    let first = start("n1", &[]).await;
    let shared = tables(std::slice::from_ref(&first), "t").await;
    for number in 0..1_000_u32 {
        shared[0].insert(&number.to_be_bytes(), b"v", None).unwrap();
    }
    let works = Arc::new(AtomicBool::new(false));
    let late = Late(Arc::clone(&works), first.status().address);
    let second = builder("n2").discovery(late).bootstrap_timeout(Duration::from_millis(100));
    let second = second.start().await.unwrap();
    waits(&second, "the database is starting").await;
    works.store(true, SeqCst);
    second.wait_for_ready(TEST_TIMEOUT).await.unwrap();
    assert_eq!(second.as_ref().raw_table("t").unwrap().len(), 1_000);
    // A node that has joined stays ready without peers and discovery.
    works.store(false, SeqCst);
    drop((first, shared));
    until("the peer is gone", || second.other_nodes().is_empty()).await;
    assert_eq!(second.as_ref().missing(), [""; 0]);
}

/// A back-end that returns only the local node at first, and all nodes from the second answer on.
struct Registry {
    own: String,
    others: Vec<String>,
    answers: usize,
}

impl Discovery for Registry {
    fn nodes(&mut self) -> Result<DiscoveredNodes, DiscoveryError> {
        let mut found = DiscoveredNodes::default();
        let others = if self.answers > 0 { &self.others[..] } else { &[] };
        self.answers += 1;
        for address in others.iter().chain([&self.own]) {
            found.add(address).map_err(|error| DiscoveryError::Other(error.into()))?;
        }
        Ok(found)
    }
}

#[apply(simulated)]
async fn a_registry_that_first_lists_only_the_node_itself_causes_no_bootstrap() {
    let first = start("n1", &[]).await;
    let shared = tables(std::slice::from_ref(&first), "t").await;
    shared[0].insert(b"lock", b"held", None).unwrap();
    let own = free_address().to_string();
    let others = vec![first.status().address];
    let registry = Registry { own: own.clone(), others, answers: 0 };
    let second = builder("n2").listen(own.parse().unwrap()).discovery(registry);
    let second = second.start().await.unwrap();
    second.wait_for_ready(TEST_TIMEOUT).await.unwrap();
    let lock = value(&second.as_ref().raw_table("t").expect("it came with the cluster"), b"lock");
    assert_eq!(lock.as_deref(), Some(&b"held"[..]));
}

#[apply(simulated)]
async fn nodes_that_start_together_bootstrap_one_cluster() {
    let addresses: Vec<String> = (0..3).map(|_| free_address().to_string()).collect();
    let mut starting = tokio::task::JoinSet::new();
    for (number, address) in addresses.iter().enumerate() {
        let node = builder(&format!("n{number}")).listen(address.parse().unwrap());
        // Without a time limit, the first node cannot bootstrap a cluster before the others are
        // linked.
        let node = node.join(addresses.clone()).bootstrap_timeout(None);
        starting.spawn(async move { node.start().await.unwrap() });
    }
    let nodes = starting.join_all().await;
    for node in &nodes {
        node.wait_for_ready(TEST_TIMEOUT).await.unwrap();
    }
    // Only the node that bootstrapped the cluster had to be linked with all nodes. The others may
    // join before they have all their links.
    until_healthy(&nodes).await;
}

#[apply(simulated)]
async fn a_cluster_of_an_expected_size_bootstraps_when_all_nodes_are_up() {
    let first = builder("n1").expect(2).start().await.unwrap();
    waits(&first, "1 of 2 expected nodes").await;
    let advice = first.status().missing.join("; ");
    assert!(!advice.contains("forget") && !advice.contains("recover"), "{advice}");
    let second = builder("n2").expect(2).join([first.status().address]).start().await.unwrap();
    for node in [&first, &second] {
        node.wait_for_ready(TEST_TIMEOUT).await.unwrap();
    }
    // A node joins a running cluster even if it expects more nodes.
    let third = builder("n3").expect(9).join([first.status().address]).start().await.unwrap();
    third.wait_for_ready(TEST_TIMEOUT).await.unwrap();
}

#[apply(simulated)]
async fn an_operator_can_bootstrap_although_a_peer_is_unresponsive() {
    let frozen = unresponsive_port();
    let address = frozen.local_addr().unwrap().to_string();
    let node = builder("n1").join([address]).bootstrap().start().await.unwrap();
    node.wait_for_ready(2 * TEST_TIMEOUT).await.unwrap();
}

#[tokio::test(flavor = "current_thread")]
async fn every_address_of_a_name_is_dialled() {
    let first = start("n1", &[]).await;
    let shared = tables(std::slice::from_ref(&first), "t").await;
    shared[0].insert(b"k", b"v", None).unwrap();
    let address = first.status().address.replace("127.0.0.1", "localhost");
    // `localhost` may also stand for ::1. There, a process accepts connections and never answers.
    let port = address.rsplit_once(':').unwrap().1.parse().unwrap();
    let _unresponsive = TcpListener::bind((Ipv6Addr::LOCALHOST, port));
    let second = builder("n2").join([address.clone()]).start().await.unwrap();
    second.wait_for_ready(TEST_TIMEOUT).await.unwrap();
    assert_eq!(value(&second.as_ref().raw_table("t").unwrap(), b"k").as_deref(), Some(&b"v"[..]));
    let rows = second.status().discovery.nodes;
    let row = rows.iter().find(|row| row.resolved == Some(first.status().address));
    assert_eq!(row.map(|row| &row.address), Some(&address), "{rows:?}");
}

#[tokio::test(flavor = "current_thread")]
async fn idle_connections_do_not_block_the_handshake_of_a_peer() {
    let first = start("n1", &[]).await;
    let address = first.status().address;
    let unresponsive: Vec<TcpStream> =
        (0..400).map(|_| TcpStream::connect(&address).unwrap()).collect();
    let second = start("n2", &[&first]).await;
    until_healthy(&[first, second]).await;
    assert_eq!(unresponsive.len(), 400);
}

#[apply(simulated)]
async fn a_node_that_has_joined_is_not_ready_without_a_required_table() {
    let node = builder("n1").start().await.unwrap();
    node.wait_for_ready(TEST_TIMEOUT).await.unwrap();
    node.as_ref().admin().require_table("d");
    assert_eq!(node.as_ref().missing(), ["table d is not open yet"]);
    node.open::<Database>("d").await.unwrap();
    assert!(node.status().ready);
}
