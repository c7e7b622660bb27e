//! Deletes and inserts while the cluster is split, and during the initial sync of a node.

use super::{assert_read, config_with_policy, later, open_tables, rejoin, remove, split, write};
use crate::common::{builder, cluster, equal, heal_all, tables, until, until_healthy, value};
use tombolo::{Node, TableConfig};
use tombolo_node::RawTable;
use tombolo_world::{apply, simulated};

const POLICIES: [&str; 5] =
    ["last_writer_wins", "newest", "merge_only", "last_version(/v)", "last_modified"];

async fn one_of_each(nodes: &[Node]) -> Vec<Vec<RawTable>> {
    let mut all = Vec::new();
    for policy in POLICIES {
        all.push(open_tables(nodes, policy, &config_with_policy(policy)).await);
    }
    all
}

async fn rejoin_all(nodes: &[Node], all: &[Vec<RawTable>]) {
    let all: Vec<&[RawTable]> = all.iter().map(Vec::as_slice).collect();
    rejoin(nodes, &all).await;
}

#[apply(simulated)]
async fn inserts_and_deletes_of_one_side_reach_both_under_every_policy() {
    let (nodes, _) = cluster(3).await;
    let all = one_of_each(&nodes).await;
    for tables in &all {
        for key in ["key1", "key2", "key5", "both", "again", "churned"] {
            write(&tables[0], key, r#"{"v":5,"modified":5}"#).await;
        }
    }
    split(&nodes, 1).await;
    for tables in &all {
        let left = &tables[0];
        let right = &tables[1];
        write(left, "key3", "3").await;
        remove(left, "key1").await;
        write(right, "rkey1", "1").await;
        remove(right, "key5").await;
        remove(left, "both").await;
        remove(&tables[2], "both").await;
        // The new value has a lower version than the stale one, and fewer writes. It must win all
        // the same.
        remove(right, "again").await;
        write(right, "again", r#"{"v":1,"modified":1}"#).await;
        for _ in 0..3 {
            remove(left, "churned").await;
            write(left, "churned", "x").await;
        }
        remove(left, "churned").await;
        write(left, "short-lived", "x").await;
        remove(left, "short-lived").await;
    }
    rejoin_all(&nodes, &all).await;
    for tables in &all {
        for key in ["key1", "key5", "both", "churned", "short-lived"] {
            assert_read(tables, key, None);
        }
        assert_read(tables, "key2", Some(r#"{"v":5,"modified":5}"#));
        assert_read(tables, "key3", Some("3"));
        assert_read(tables, "rkey1", Some("1"));
        assert_read(tables, "again", Some(r#"{"v":1,"modified":1}"#));
        assert_eq!(tables[2].len(), 4);
        for table in tables {
            let name = table.name();
            let noted = table.conflicts();
            assert!(noted.is_empty(), "{name}: nothing was written twice: {noted:?}");
        }
    }
    until("no delete is remembered", || {
        nodes.iter().all(|node| node.status().tables.iter().all(|table| table.tombstones == 0))
    })
    .await;
}

#[apply(simulated)]
async fn the_policy_decides_between_a_concurrent_insert_and_delete() {
    let (nodes, _) = cluster(2).await;
    let all = one_of_each(&nodes).await;
    for tables in &all {
        for key in ["update after delete", "delete after update", "insert last", "delete last"] {
            write(&tables[0], key, "before").await;
        }
    }
    split(&nodes, 1).await;
    let each = || all.iter().map(|tables| (&tables[0], &tables[1]));
    for (left, right) in each() {
        remove(left, "update after delete").await;
        write(right, "delete after update", "updated").await;
        remove(left, "insert last").await;
        remove(right, "insert last").await;
        remove(right, "delete last").await;
        write(right, "delete last", "again").await;
    }
    later().await;
    for (left, right) in each() {
        write(right, "update after delete", "updated").await;
        remove(left, "delete after update").await;
        write(right, "insert last", "again").await;
        remove(left, "delete last").await;
    }
    rejoin_all(&nodes, &all).await;
    for tables in &all {
        let by_time = tables[0].name() == "last_writer_wins";
        assert_read(tables, "update after delete", Some("updated"));
        assert_read(tables, "insert last", Some("again"));
        let unseen = |value| if by_time { None } else { Some(value) };
        assert_read(tables, "delete after update", unseen("updated"));
        assert_read(tables, "delete last", unseen("again"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_made_while_a_link_breaks_eventually_reach_both_sides() {
    let (nodes, tables) = cluster(2).await;
    for number in 0..200u32 {
        tables[0].insert(&number.to_be_bytes(), b"before", None).unwrap();
    }
    equal(&tables).await;
    for round in 0..5u32 {
        // No write waits for acknowledgements, so the cut may come before or after any of them.
        for number in 0..40u32 {
            let number = round * 40 + number;
            tables[0].insert(format!("new {number}").as_bytes(), b"v", None).unwrap();
            if number % 2 == 0 {
                tables[1].remove(&number.to_be_bytes()).unwrap();
            }
            if number % 40 == 20 {
                nodes[(round % 2) as usize]
                    .admin()
                    .cut(nodes[1 - (round % 2) as usize].name())
                    .unwrap();
            }
        }
        heal_all(&nodes);
        until_healthy(&nodes).await;
        equal(&tables).await;
    }
    assert_eq!(tables[1].len(), 300);
    for number in 0..200u32 {
        let left = value(&tables[0], &number.to_be_bytes());
        assert_eq!(left.is_some(), number % 2 == 1, "{number}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_initial_sync_does_not_undo_a_concurrent_delete() {
    // Both nodes can send a part of the table to n3, so both must send slowly.
    let slow = |name| builder(name).sync_rate(150_000);
    let first = slow("n1").start().await.unwrap();
    let second = slow("n2").join([first.status().address]).start().await.unwrap();
    let mut nodes = vec![first, second];
    let mut shared = tables(&nodes, "t").await;
    for number in 0..10_000u32 {
        shared[0].insert(&number.to_be_bytes(), &[1; 100], None).unwrap();
    }
    equal(&shared).await;
    nodes.push(builder("n3").join([nodes[0].status().address]).start().await.unwrap());
    let progress = || nodes[2].status().tables.iter().find_map(|table| table.progress.clone());
    until("a part is there", || progress().is_some_and(|far| far.received > 500)).await;
    for number in (0..10_000u32).step_by(50) {
        let writer = &shared[(number / 50 % 2) as usize];
        writer.remove(&number.to_be_bytes()).unwrap().unwrap();
        writer.insert(&(20_000 + number).to_be_bytes(), b"short-lived", None).unwrap();
        writer.remove(&(20_000 + number).to_be_bytes()).unwrap().unwrap();
    }
    assert!(progress().is_some(), "the initial sync still runs");
    let filled =
        nodes[2].as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    shared.push(filled);
    until_healthy(&nodes).await;
    equal(&shared).await;
    assert_eq!(shared[2].len(), 9_800);
    assert!((0..10_000u32).step_by(50).all(|n| value(&shared[2], &n.to_be_bytes()).is_none()));
}
