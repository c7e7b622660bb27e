//! Typed resolvers, which are called only for keys in conflict.

use super::{config_with_policy, later, siblings, split};
use crate::common::{builder, cluster, equal, heal_all, until, until_healthy};
use crate::table_extensions::dump;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Mutex;
use tombolo::{Bag, Definition, Kind, Node, Table, TableConfig};
use tombolo_world::{apply, simulated};

/// Keys for which a resolver was called.
static RESOLVED_KEYS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

async fn ages(nodes: &[Node], config: TableConfig) -> Vec<Table<String, u32>> {
    let mut tables = Vec::new();
    for node in nodes {
        let ages = Definition::<Table<String, u32>>::from_config("ages", config.clone());
        let ages = ages.resolve("highest", |key, ages| {
            RESOLVED_KEYS.lock().unwrap().insert(key.clone());
            ages.into_iter().max()
        });
        tables.push(node.open(ages).await.unwrap());
    }
    tables
}

fn named(ages: &[(&str, u32)]) -> Vec<(String, u32)> {
    ages.iter().map(|(name, age)| ((*name).to_owned(), *age)).collect()
}

fn sorted(table: &Table<String, u32>) -> Vec<(String, u32)> {
    let mut records = dump(table.iter());
    records.sort();
    records
}

async fn the_highest_stays(config: TableConfig) {
    let (nodes, _) = cluster(3).await;
    let ages = ages(&nodes, config).await;
    ages[0].insert_many(named(&[("seen", 1), ("gone", 1)])).await.unwrap();
    split(&nodes, 1).await;
    let one = named(&[("alice", 32), ("bob", 10), ("michal", 40), ("same", 7), ("seen", 2)]);
    ages[0].insert_many(one).await.unwrap();
    let other = named(&[("alice", 33), ("kate", 3), ("michal", 2), ("same", 7)]);
    ages[1].insert_many(other).await.unwrap();
    ages[1].remove("gone").await.unwrap();
    // A write that replaces values its writer has seen causes no conflict.
    ages[2].insert("kate", &1).await.unwrap();
    ages[2].insert("kate", &3).await.unwrap();
    heal_all(&nodes);
    until_healthy(&nodes).await;
    let stays =
        named(&[("alice", 33), ("bob", 10), ("kate", 3), ("michal", 40), ("same", 7), ("seen", 2)]);
    until("the highest stay", || ages.iter().all(|table| sorted(table) == stays)).await;
    until("all is settled", || nodes.iter().map(siblings).sum::<usize>() == 0).await;
    let resolved: Vec<String> = RESOLVED_KEYS.lock().unwrap().iter().cloned().collect();
    assert_eq!(resolved, ["alice", "michal"], "only what differs");
    equal(&ages.iter().map(|table| table.as_ref().clone()).collect::<Vec<_>>()).await;
}

#[apply(simulated)]
async fn a_typed_resolver_is_called_only_for_the_keys_in_conflict() {
    the_highest_stays(config_with_policy("resolve(highest)")).await;
}

#[apply(simulated)]
async fn the_keys_of_an_ordered_table_are_read_by_its_typed_resolver() {
    let config = TableConfig { kind: Kind::OrderedSet, ..config_with_policy("resolve(highest)") };
    the_highest_stays(config).await;
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
struct User {
    name: String,
    age: u32,
    updated: u64,
}

#[apply(simulated)]
async fn records_that_contain_their_keys_are_resolved_by_their_fields() {
    const USERS: Definition<'_, Table<String, User>> =
        Definition::new("users").resolve("users", |name, users: Vec<User>| {
            assert!(users.iter().all(|user| user.name == *name));
            users.into_iter().max_by_key(|user| user.updated)
        });
    let one = builder("n1").start().await.unwrap();
    let two = builder("n2").join([one.status().address]).start().await.unwrap();
    let nodes = [one, two];
    until_healthy(&nodes).await;
    let mut users = Vec::new();
    for node in &nodes {
        users.push(node.open(USERS).await.unwrap());
    }
    split(&nodes, 1).await;
    let user = |age, updated| User { name: "alice".to_owned(), age, updated };
    // The value that is written last has the older update time.
    users[1].insert("alice", &user(25, 900)).await.unwrap();
    later().await;
    users[0].insert("alice", &user(30, 100)).await.unwrap();
    heal_all(&nodes);
    until_healthy(&nodes).await;
    until("the later update stays", || {
        users.iter().all(|users| users.get("alice").unwrap() == Some(user(25, 900)))
    })
    .await;
    assert_eq!(users[0].len(), 1);
}

#[apply(simulated)]
async fn a_bag_with_a_resolver_is_refused() {
    let node = crate::common::start("n1", &[]).await;
    let bag = TableConfig { kind: Kind::Bag, ..config_with_policy("resolve(highest)") };
    let refused = node
        .open::<Bag<String, u32>>(Definition::from_config("bag", bag))
        .await
        .unwrap_err()
        .to_string();
    assert!(refused.contains("calls no conflict function"), "{refused}");
    assert!(node.as_ref().raw_table("bag").is_none());
}
