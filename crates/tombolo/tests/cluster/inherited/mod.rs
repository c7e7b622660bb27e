//! Cases from the tests of other replicated tables, run on real nodes. Users of such systems rely
//! on this behaviour.

mod acknowledgements;
mod atomic_operations;
mod causal_merges;
mod cluster_merges;
mod deletes;
mod discovery;
mod expiry;
mod field_policies;
pub mod freezing;
mod map_calls;
mod order;
mod owners;
mod partial_partitions;
mod reconnects;
mod registers;
mod requests;
mod typed_resolvers;

use crate::common::{
    TEST_TIMEOUT, config_with_policy, cut_apart, equal, heal_all, open_tables, until,
    until_healthy, value,
};
use std::time::Duration;
use tombolo::conflict::Sibling;
use tombolo::{Ack, Node};
use tombolo_node::RawTable;

async fn write(table: &RawTable, key: &str, new: &str) {
    let receipt = table.insert(key.as_bytes(), new.as_bytes(), None).unwrap();
    table.acknowledged(receipt, Ack::All, TEST_TIMEOUT).await.unwrap();
}

async fn remove(table: &RawTable, key: &str) {
    let receipt = table.remove(key.as_bytes()).unwrap().expect("there is something to delete");
    table.acknowledged(receipt, Ack::All, TEST_TIMEOUT).await.unwrap();
}

/// Waits until the next write gets a later time on every node's clock.
async fn later() {
    tokio::time::sleep(Duration::from_millis(5)).await;
}

/// Cuts the first `at` nodes from the others.
async fn split(nodes: &[Node], at: usize) {
    cut_apart(&nodes[..at], &nodes[at..]);
    until("they are apart", || {
        nodes.iter().enumerate().all(|(number, node)| {
            let side_size = if number < at { at } else { nodes.len() - at };
            node.status().links.len() == side_size - 1
        })
    })
    .await;
}

/// Ends all cuts, and waits until the nodes are one cluster with equal tables without siblings.
async fn rejoin(nodes: &[Node], tables: &[&[RawTable]]) {
    heal_all(nodes);
    until_healthy(nodes).await;
    until("no key holds several values", || nodes.iter().all(|node| siblings(node) == 0)).await;
    for tables in tables {
        equal(tables).await;
    }
}

fn siblings(node: &Node) -> usize {
    node.status().tables.iter().map(|table| table.siblings).sum()
}

fn text(table: &RawTable, key: &str) -> Option<String> {
    value(table, key.as_bytes()).map(|bytes| String::from_utf8(bytes).unwrap())
}

/// Returns true if every node has the expected value under the key.
fn everywhere(tables: &[RawTable], key: &str, expected: Option<&str>) -> bool {
    tables.iter().all(|table| text(table, key).as_deref() == expected)
}

/// Like [`everywhere`], but panics with the node and the key that differ.
fn assert_read(tables: &[RawTable], key: &str, expected: Option<&str>) {
    for (number, table) in tables.iter().enumerate() {
        let name = table.name();
        assert_eq!(text(table, key).as_deref(), expected, "{name}/{key} at node {}", number + 1);
    }
}

/// Returns the greatest of the siblings, which are numbers as text.
fn greatest(siblings: &[Sibling<'_>]) -> Vec<u8> {
    let number = |one: &Sibling<'_>| std::str::from_utf8(one.value).unwrap().parse::<u64>();
    let greatest = siblings.iter().map(|one| number(one).unwrap()).max();
    greatest.unwrap().to_string().into_bytes()
}
