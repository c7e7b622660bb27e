//! Helpers that start nodes and wait for conditions.

use std::net::SocketAddr;
use std::sync::mpsc;
use std::time::Duration;
use tokio::time::Instant;
use tombolo::status::ClusterState;
use tombolo::{Ack, Database, Node, NodeBuilder, Receipt, TableConfig, WriteError};
use tombolo_io::net::Listener;
use tombolo_node::{Order, RawTable, Transaction, TransactionError};

/// Returns a builder whose cluster name belongs to this process, and so with nextest to one test.
///
/// Nodes keep dialling the port of a peer that has ended, and the system can give that port to a
/// node of another test. With one cluster name for all tests, the two clusters would then merge.
pub fn builder(name: &str) -> NodeBuilder {
    let builder = Node::builder().name(name).cluster_name(&cluster_name());
    builder.listen("127.0.0.1:0".parse().unwrap())
}

/// Returns the cluster name that [`builder`] sets.
pub fn cluster_name() -> String {
    format!("test-{:08}", std::process::id())
}

pub async fn start(name: &str, join: &[&Node]) -> Node {
    let join = join.iter().map(|node| node.status().address);
    builder(name).join(join).start().await.unwrap()
}

/// Starts `count` nodes and waits until they are one cluster with the table `t`.
pub async fn cluster(count: usize) -> (Vec<Node>, Vec<RawTable>) {
    let mut nodes = vec![start("n1", &[]).await];
    for number in 2..=count {
        nodes.push(start(&format!("n{number}"), &[&nodes[0]]).await);
    }
    until_healthy(&nodes).await;
    let tables = tables(&nodes, "t").await;
    (nodes, tables)
}

pub async fn tables(nodes: &[Node], name: &str) -> Vec<RawTable> {
    open_tables(nodes, name, &TableConfig::last_writer_wins()).await
}

pub async fn until_healthy(nodes: &[Node]) {
    until("the cluster is healthy", || {
        nodes.iter().all(|node| {
            let status = node.status();
            let here = status.nodes.iter().filter(|listed| !listed.linked_to.is_empty());
            let alone = nodes.len() == 1 && status.cluster_state == ClusterState::Alone;
            alone || status.cluster_state == ClusterState::Healthy && here.count() == nodes.len()
        })
    })
    .await;
}

pub async fn equal(tables: &[RawTable]) {
    until("the tables are equal", || {
        let first = content(&tables[0]);
        let equal = |table: &RawTable| {
            table.fingerprint() == tables[0].fingerprint() && content(table) == first
        };
        tables.iter().all(equal)
    })
    .await;
}

pub fn content(table: &RawTable) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut records = Vec::new();
    table.for_each(|key, record| records.push((key.to_vec(), record.value.to_vec())));
    records.sort();
    records
}

pub async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < Duration::from_secs(30), "not in 30 s: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub fn value(table: &RawTable, key: &[u8]) -> Option<Vec<u8>> {
    table.read(key, |record| record.map(|record| record.value.to_vec()))
}

pub fn cut_apart(one: &[Node], other: &[Node]) {
    for a in one {
        for b in other {
            a.admin().cut(b.name()).unwrap();
            b.admin().cut(a.name()).unwrap();
        }
    }
}

pub fn heal_all(nodes: &[Node]) {
    nodes.iter().for_each(|node| node.admin().heal());
}

pub const TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a transaction on the node of `table`.
pub fn transact<R>(
    table: &RawTable,
    mut run: impl FnMut(&mut Transaction<'_>) -> Result<R, TransactionError>,
) -> Result<(Option<Receipt>, R), WriteError> {
    table.try_transaction(Order::Table, |at| Ok(run(at)?))
}

/// Runs `during` while the table is locked, so that the table applies no writes of its peers.
pub fn while_locked(table: &RawTable, during: impl FnOnce()) {
    let table = table.clone();
    let (holds, held) = mpsc::channel();
    let (release, released) = mpsc::channel();
    let holder = std::thread::spawn(move || {
        transact(&table, |_| {
            holds.send(()).unwrap();
            released.recv().unwrap();
            Ok(())
        })
    });
    held.recv().unwrap();
    during();
    release.send(()).unwrap();
    holder.join().unwrap().unwrap();
}

pub fn config_with_policy(policy: &str) -> TableConfig {
    TableConfig { policy: policy.parse().unwrap(), ..TableConfig::default() }
}

pub async fn open_tables(nodes: &[Node], name: &str, config: &TableConfig) -> Vec<RawTable> {
    let mut tables = Vec::new();
    for node in nodes {
        tables.push(node.as_ref().raw_table_with(name, config.clone()).await.unwrap());
    }
    tables
}

/// Writes a record, and waits until every linked node has it.
pub async fn write(table: &RawTable, key: &[u8], new: &[u8]) -> Receipt {
    let receipt = table.insert(key, new, None).unwrap();
    table.acknowledged(receipt, Ack::All, TEST_TIMEOUT).await.unwrap();
    receipt
}

/// Opens a port on the platform of the test. Nobody accepts its connections.
pub fn unresponsive_port() -> Listener {
    tombolo_io::current().listen("127.0.0.1:0".parse().unwrap()).unwrap()
}

/// Returns an address at which nobody listens.
pub fn free_address() -> SocketAddr {
    unresponsive_port().local_addr().unwrap()
}

/// Runs a transaction on the bytes of a database.
pub async fn on_bytes<R>(
    database: &Database,
    run: impl FnMut(&mut Transaction<'_>) -> Result<R, WriteError>,
) -> Result<R, WriteError> {
    Ok(database.as_ref().transaction(Ack::All, TEST_TIMEOUT, run).await?.1)
}
