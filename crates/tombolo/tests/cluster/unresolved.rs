//! Writes to keys with siblings, where the table's function is missing or fails.

use crate::backups::{file, restored};
use crate::common::{config_with_policy, cut_apart, heal_all, start, until, until_healthy};
use crate::table_extensions::TableExt;
use parking_lot::RwLock;
use std::time::Duration;
use tombolo::admin::AdminError;
use tombolo::{Consistency, Definition, Node, Table, TableConfig, WriteError};
use tombolo_world::{apply, simulated};

/// Each bit of a value is an item.
type Carts = Table<u32, u8>;

/// The key for which the resolver panics.
const PANICS: u32 = 0;
/// The key for which the resolver waits at its gate.
const HANGS: u32 = 1;

static GATE: RwLock<()> = RwLock::new(());

fn union(key: &u32, carts: Vec<u8>) -> Option<u8> {
    assert_ne!(*key, PANICS);
    carts.into_iter().reduce(|all, cart| all | cart)
}

fn gated(key: &u32, carts: Vec<u8>) -> Option<u8> {
    let _passed = (*key == HANGS).then(|| GATE.read());
    union(key, carts)
}

/// Starts n1, which leads and will have no functions, and two application nodes.
async fn beside_a_server() -> Vec<Node> {
    let mut nodes = vec![start("n1", &[]).await];
    for name in ["n2", "n3"] {
        nodes.push(start(name, &[&nodes[0]]).await);
    }
    until_healthy(&nodes).await;
    nodes
}

async fn open(nodes: &[Node], config: TableConfig) -> Vec<Carts> {
    let mut tables = Vec::new();
    for node in nodes {
        let carts = Definition::<Carts>::from_config("carts", config.clone());
        let with_function = match &*config.policy.to_string() {
            _ if node.name() == "n1" => carts,
            "resolve(union)" => carts.resolve("union", union),
            "resolve(gated)" => carts.resolve("gated", gated),
            "last_version(size)" => carts.version("size", |cart| u64::from(*cart).into()),
            _ => carts,
        };
        tables.push(node.open(with_function).await.unwrap());
    }
    tables
}

/// Gives each key the siblings `older` and 2.
async fn conflict(nodes: &[Node], tables: &[Carts], keys: u32, older: u8) {
    cut_apart(&nodes[..2], &nodes[2..]);
    until("n3 is alone", || nodes[2].other_nodes().is_empty()).await;
    tables[1].insert_many((0..keys).map(|key| (key, older))).await.unwrap();
    tables[2].insert_many((0..keys).map(|key| (key, 2))).await.unwrap();
    heal_all(nodes);
}

async fn all_have_siblings(nodes: &[Node], keys: usize) {
    let count = |node: &Node| node.status().tables.iter().map(|it| it.siblings).sum::<usize>();
    until("the siblings are as expected", || nodes.iter().all(|node| count(node) == keys)).await;
}

/// Makes one kind of write to each of the keys from 2 on. Returns the values that they built on.
async fn dependent_writes(carts: &Carts) -> [Result<Option<u8>, WriteError>; 6] {
    let swapped = carts.compare_and_set(&2, Some(&3), Some(&7)).await;
    let added = carts.transaction(|t| {
        let held = t.read(carts).get(&3)?;
        t.write(carts.insert(&3, &7)).map(|_| held)
    });
    [
        swapped.map(|it| it.then_some(3)),
        added.await,
        carts.update(&4, |held| Some(held? + 4)).await.map(|new| Some(new? - 4)),
        carts.take(&5).await,
        carts.replace(&6, &7).await,
        carts.touch(&7, Duration::from_secs(3_600)).await.map(|_| carts.get(&7).unwrap()),
    ]
}

async fn writes_need_the_function(policy: &str, older: u8, consistency: Consistency) {
    let nodes = beside_a_server().await;
    let tables = open(&nodes, TableConfig { consistency, ..config_with_policy(policy) }).await;
    // No resolution is written while a node is down.
    let absent = start("n4", &[&nodes[0]]).await;
    until("all know n4", || nodes.iter().all(|node| node.other_nodes().len() == 3)).await;
    drop(absent);
    conflict(&nodes, &tables, 9, older).await;
    all_have_siblings(&nodes, 9).await;

    assert_eq!(dependent_writes(&tables[0]).await, [const { Err(WriteError::Unresolved) }; 6]);
    assert!(matches!(nodes[0].admin().choose_side("carts"), Err(AdminError::Siblings(_))));
    assert_eq!(dependent_writes(&tables[1]).await, [const { Ok(Some(3)) }; 6]);
    tables[0].remove(&8).await.unwrap();
    all_have_siblings(&nodes, 2).await;
}

#[apply(simulated)]
async fn a_write_builds_on_the_decided_value_or_is_refused() {
    tokio::join!(
        writes_need_the_function("resolve(union)", 1, Consistency::Eventual),
        writes_need_the_function("resolve(union)", 1, Consistency::Ordered),
        writes_need_the_function("last_version(size)", 3, Consistency::Ordered),
    );
}

#[apply(simulated)]
async fn under_merge_only_no_write_builds_on_one_of_the_siblings() {
    for consistency in [Consistency::Eventual, Consistency::Ordered] {
        let nodes = beside_a_server().await;
        let tables =
            open(&nodes, TableConfig { consistency, ..config_with_policy("merge_only") }).await;
        conflict(&nodes, &tables, 9, 1).await;
        all_have_siblings(&nodes, 9).await;
        for table in &tables {
            assert_eq!(dependent_writes(table).await, [const { Err(WriteError::Unresolved) }; 6]);
        }
        tables[1].insert(&0, &3).await.unwrap();
        all_have_siblings(&nodes, 8).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[expect(clippy::await_holding_lock, reason = "the lock holds up the resolver")]
async fn one_application_writes_the_resolutions_whatever_happens_to_other_keys() {
    let nodes = beside_a_server().await;
    let tables = open(&nodes, config_with_policy("resolve(gated)")).await;
    let closed = GATE.write();
    conflict(&nodes, &tables, 1_000, 1).await;
    until("the resolver hangs", || !nodes[1].status().long_tasks.is_empty()).await;
    for key in [PANICS, HANGS] {
        assert_eq!(tables[1].take(&key).await, Err(WriteError::Unresolved));
        assert_eq!(tables[1].get(&2), Ok(Some(3)));
    }
    all_have_siblings(&nodes, 2).await;
    drop(closed);
    all_have_siblings(&nodes, 1).await;
    assert!((1..1_000).all(|key| tables[0].get(&key) == Ok(Some(3))));
}

/// Returns the alarm of a node for a missing conflict function.
fn missing_function(node: &Node) -> Option<String> {
    node.status().tables.into_iter().find_map(|table| table.missing_function)
}

#[apply(simulated)]
async fn a_function_that_no_linked_node_has_raises_an_alarm() {
    for (policy, name) in [("resolve(union)", "union"), ("last_version(size)", "size")] {
        let nodes = beside_a_server().await;
        let _tables = open(&nodes, config_with_policy(policy)).await;
        tokio::time::sleep(Duration::from_secs(15)).await;
        assert_eq!(nodes.iter().find_map(missing_function), None, "a linked application has it");

        cut_apart(&nodes[..1], &nodes[1..]);
        until("the alarm", || missing_function(&nodes[0]).is_some()).await;
        assert!(missing_function(&nodes[0]).unwrap().contains(name) && nodes[0].status().ready);
        assert_eq!(nodes[1..].iter().find_map(missing_function), None);
        heal_all(&nodes);
        until("the alarm ends", || missing_function(&nodes[0]).is_none()).await;
    }
}

#[apply(simulated)]
async fn a_lua_function_raises_an_alarm_without_servers_until_the_policy_changes() {
    let node = start("n1", &[]).await;
    node.as_ref().raw_table_with("carts", config_with_policy("lua(union@0)")).await.unwrap();
    until("the alarm", || missing_function(&node).is_some()).await;
    node.admin().alter("carts", config_with_policy("merge_only")).await.unwrap();
    assert_eq!(missing_function(&node), None);
}

#[apply(simulated)]
async fn a_backup_has_the_result_of_the_resolver() {
    let nodes = beside_a_server().await;
    let tables = open(&nodes, config_with_policy("resolve(union)")).await;
    // No resolution is written while a node is down.
    let absent = start("n4", &[&nodes[0]]).await;
    until("all know n4", || nodes.iter().all(|node| node.other_nodes().len() == 3)).await;
    drop(absent);
    conflict(&nodes, &tables, 3, 1).await;
    until("the sides have merged", || tables[1].get(&2) == Ok(Some(3))).await;

    let other = start("n5", &[]).await;
    let report = restored(&other, &file(&nodes[1], Some("carts")).await, false).await.remove(0);
    assert!(report.missing_function.unwrap().contains("resolve(union)") && !report.lacks_lua_text);
    until("the alarm", || missing_function(&other).is_some()).await;
    let carts = open(std::slice::from_ref(&other), config_with_policy("resolve(union)")).await;
    assert_eq!(carts[0].get(&2), Ok(Some(3)));
    until("the alarm ends", || missing_function(&other).is_none()).await;
}
