//! Records that expire, tables that are large when they meet, and objects of bags.

use super::split;
use crate::common::{TEST_TIMEOUT, cluster, equal, heal_all, start, until, until_healthy};
use crate::table_extensions::dump;
use std::collections::BTreeSet;
use std::time::Duration;
use tombolo::{Bag, Definition, Node, Table, TableConfig};
use tombolo_world::{apply, simulated};

async fn codes(nodes: &[Node], config: &TableConfig) -> Vec<Table<String, u32>> {
    let mut tables = Vec::new();
    for node in nodes {
        tables.push(
            node.open::<Table<_, _>>(Definition::from_config("codes", config.clone()))
                .await
                .unwrap(),
        );
    }
    tables
}

#[apply(simulated)]
async fn a_node_that_joins_later_gets_unexpired_records_with_the_same_expiry() {
    let (mut nodes, _) = cluster(2).await;
    let config =
        TableConfig { ttl: Some(Duration::from_millis(50_000)), ..TableConfig::last_writer_wins() };
    let made = codes(&nodes, &config).await;
    made[0].insert("as declared", &1).await.unwrap();
    made[1].insert("longer", &2).ttl(Duration::from_secs(500)).await.unwrap();
    made[1].insert("gone", &3).ttl(Duration::from_millis(50)).await.unwrap();
    made[0].insert("touched", &4).ttl(Duration::from_secs(2)).await.unwrap();
    assert!(made[1].touch("touched", Duration::from_secs(500)).await.unwrap().receipt.is_some());
    until("one is gone", || made.iter().all(|table| table.len() == 3)).await;
    nodes.push(start("n3", &[&nodes[0]]).await);
    until_healthy(&nodes).await;
    let late = codes(&nodes[2..], &config).await.remove(0);
    let keys: BTreeSet<String> = late.keys().map(|key| key.unwrap()).collect();
    assert_eq!(keys, ["as declared", "longer", "touched"].map(str::to_owned).into());
    for (key, ttl) in [("as declared", 50), ("longer", 500), ("touched", 500)] {
        let left = late.remaining(key).unwrap();
        assert!(left <= Duration::from_secs(ttl), "{key}: {left:?}");
        assert!(left > Duration::from_secs(ttl) / 2, "{key}: {left:?}");
    }
    assert!(late.touch("gone", Duration::from_secs(9)).await.unwrap().receipt.is_none());
}

#[apply(simulated)]
async fn a_record_that_expires_in_a_split_is_gone_on_both_sides_unless_touched() {
    let (nodes, _) = cluster(2).await;
    let codes = codes(&nodes, &TableConfig::last_writer_wins()).await;
    let soon = Duration::from_secs(3);
    codes[0]
        .insert_many([("a", 1), ("b", 2)].map(|(key, n)| (key.to_owned(), n)))
        .ttl(soon)
        .await
        .unwrap();
    split(&nodes, 1).await;
    assert!(codes[1].touch("b", Duration::from_secs(500)).await.unwrap().receipt.is_some());
    until("both are gone here", || codes[0].is_empty()).await;
    // Each node sweeps at its own pace.
    until("one is gone there", || codes[1].len() == 1).await;
    heal_all(&nodes);
    until_healthy(&nodes).await;
    until("b lives on", || codes[0].get("b").unwrap() == Some(2)).await;
    assert!(codes.iter().all(|table| table.get("a").unwrap().is_none()));
    assert!(codes.iter().all(|table| table.remaining("b") > Some(Duration::from_secs(400))));
}

#[apply(simulated)]
async fn large_tables_merge_and_all_their_dumps_are_equal() {
    let mut nodes = vec![start("n1", &[]).await, start("n2", &[]).await];
    let mut tables = Vec::new();
    for node in &nodes {
        tables.push(node.open::<Table<u32, String>>("large").await.unwrap());
    }
    for (table, from) in tables.iter().zip([0u32, 20_000]) {
        // A third of the keys is in both tables.
        for part in 0..30 {
            let keys = from + part * 1_000..from + (part + 1) * 1_000;
            table.insert_many(keys.map(|key| (key, format!("value {key}")))).await.unwrap();
        }
    }
    nodes.push(start("n3", &[&nodes[0], &nodes[1]]).await);
    // Writers do not wait for the node that is in its initial sync.
    tables[0].insert(&7, &"new".to_owned()).await.unwrap();
    tables[1].remove(&49_999).await.unwrap();
    until_healthy(&nodes).await;
    tables.push(nodes[2].open::<Table<u32, String>>("large").await.unwrap());
    equal(&tables.iter().map(|table| table.as_ref().clone()).collect::<Vec<_>>()).await;
    let sorted = |mut dump: Vec<(u32, String)>| {
        dump.sort();
        dump
    };
    let dump = sorted(dump(tables[2].iter()));
    assert_eq!(dump.len(), 49_999);
    assert_eq!(dump[7], (7, "new".to_owned()));
    for table in &tables {
        for name in ["n1", "n2", "n3"] {
            assert!(sorted(table.remote_dump(name).await.unwrap()) == dump, "of {name}");
        }
    }
    for node in &nodes {
        node.wait_for_ready(TEST_TIMEOUT).await.unwrap();
    }
}

#[apply(simulated)]
async fn objects_of_a_bag_are_there_once_and_deleted_one_by_one_or_together() {
    let (nodes, _) = cluster(2).await;
    let here = nodes[0].open::<Bag<u32, u32>>("bag").await.unwrap();
    let there = nodes[1].open::<Bag<u32, u32>>("bag").await.unwrap();
    let sorted = || {
        let mut dumps = [dump(here.iter()), dump(there.iter())];
        dumps.iter_mut().for_each(|dump| dump.sort_unstable());
        assert_eq!(dumps[0], dumps[1]);
        dumps[0].clone()
    };
    for object in [1, 1, 2] {
        here.insert(&1, &object).await.unwrap();
        there.insert(&1, &object).await.unwrap();
    }
    assert_eq!(sorted(), [(1, 1), (1, 2)]);
    here.remove_object(&1, &2).await.unwrap();
    assert_eq!(sorted(), [(1, 1)]);
    there.insert_many([(1, 1), (1, 2), (1, 3), (1, 5), (2, 3)]).await.unwrap();
    here.remove_objects([(1, 2), (1, 5), (1, 4), (3, 3)]).await.unwrap();
    assert_eq!(sorted(), [(1, 1), (1, 3), (2, 3)]);
    there.remove(&1).await.unwrap();
    assert_eq!(sorted(), [(2, 3)]);
    // In a set, an object is deleted only if it is the value of the key.
    let set = nodes[0].open::<Table<u32, u32>>("set").await.unwrap();
    set.insert_many([(1, 1), (2, 2)]).await.unwrap();
    for key in [1, 2] {
        set.update(&key, |held| held.filter(|it| *it != 1)).await.unwrap();
    }
    assert_eq!(dump(set.iter()), [(2, 2)]);
}
