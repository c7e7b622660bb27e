//! Tables that are dropped on every node.

use crate::common::{TEST_TIMEOUT, builder, cluster, equal, start, tables, until, until_healthy};
use std::sync::Arc;
use tombolo::admin::AdminError;
use tombolo::{Ack, Node, TableConfig, WatchEvent, WriteError};
use tombolo_node::{AtomicOp, Edit, Expect, Expiry, Filter};
use tombolo_world::{apply, simulated};

fn lacks(node: &Node, name: &str) -> bool {
    node.as_ref().raw_table(name).is_none()
        && node.status().tables.iter().all(|table| table.name != name)
}

#[apply(simulated)]
async fn a_dropped_table_is_gone_everywhere_and_can_be_created_again() {
    let (nodes, before) = cluster(3).await;
    before[0].insert(b"k", &[7; 100_000], None).unwrap();
    equal(&before).await;
    let mut watch = before[2].watch(Filter::All);
    nodes[1].admin().drop_table("t").await.unwrap();
    until("it is gone", || nodes.iter().all(|node| lacks(node, "t"))).await;
    assert_eq!(nodes[0].admin().drop_table("t").await, Err(AdminError::NoTable("t".to_owned())));
    assert_eq!(before[0].insert(b"k", b"v", None), Err(WriteError::TableDropped));
    assert!(before[0].is_dropped());
    until("its records are freed", || before.iter().all(|table| table.info().bytes == 0)).await;
    while watch.next().await.is_some() {}

    let anew = tables(&nodes, "t").await;
    assert!(anew.iter().all(|table| table.is_empty()));
    anew[2].insert(b"k", b"new", None).unwrap();
    equal(&anew).await;
    assert!(!anew[0].is_dropped() && before[0].is_dropped());
    // The leader of the new table executes atomic operations.
    let edit = Edit::Put { value: b"1".as_slice().into(), expiry: Expiry::Default };
    let op = AtomicOp { key: b"a".into(), expect: Expect::Absent, edit, return_previous: false };
    anew[1].write_atomic(op, Ack::All, TEST_TIMEOUT).await.unwrap();
}

#[apply(simulated)]
async fn a_watch_reports_all_changes_of_a_table_that_was_dropped_meanwhile() {
    let (nodes, tables) = cluster(1).await;
    let mut slow = tables[0].watch_changes(Filter::All);
    let mut other = tables[0].watch_changes(Filter::All);
    tables[0].insert(b"k", b"last", None).unwrap();
    nodes[0].admin().drop_table("t").await.unwrap();
    // This watch ends when the table is dropped. The slow watch has read nothing by then.
    while other.next().await.is_some() {}
    let key: Arc<[u8]> = b"k".as_slice().into();
    let value: Arc<[u8]> = b"last".as_slice().into();
    let insert =
        WatchEvent::Insert { key: Arc::clone(&key), value: Arc::clone(&value), expires: None };
    assert_eq!(slow.next().await, Some(insert));
    assert_eq!(slow.next().await, Some(WatchEvent::Delete { key, value, expires: None }));
    assert_eq!(slow.next().await, None);
}

#[apply(simulated)]
async fn a_table_can_be_dropped_and_created_repeatedly() {
    let (nodes, _) = cluster(2).await;
    for round in 0..3u8 {
        let table = nodes[0]
            .as_ref()
            .raw_table_with("again", TableConfig::last_writer_wins())
            .await
            .unwrap();
        assert!(table.is_empty(), "round {round}");
        for key in 0..50u8 {
            table.insert(&[key], &[round], None).unwrap();
        }
        let other = nodes[1]
            .as_ref()
            .raw_table_with("again", TableConfig::last_writer_wins())
            .await
            .unwrap();
        equal(&[table, other]).await;
        nodes[usize::from(round % 2)].admin().drop_table("again").await.unwrap();
        until("it is gone", || nodes.iter().all(|node| lacks(node, "again"))).await;
    }
}

#[apply(simulated)]
async fn a_table_stays_dropped_although_a_node_and_its_snapshots_were_away() {
    let dir = tempfile::tempdir().unwrap();
    // Only `Node::leave` writes snapshots.
    let kept = |name: &str| builder(name).data_dir(dir.path().join(name));
    let stays = kept("stays").start().await.unwrap();
    let goes = kept("goes").join([stays.status().address]).start().await.unwrap();
    until_healthy(&[stays.clone(), goes.clone()]).await;
    let records = tables(&[stays.clone(), goes.clone()], "t").await;
    records[0].insert(b"k", b"v", None).unwrap();
    equal(&records).await;
    goes.leave().await;
    stays.admin().drop_table("t").await.unwrap();
    stays.leave().await;
    drop((records, stays, goes));

    // Both start from their disks, and only one of them knows of the drop.
    let goes = kept("goes").start().await.unwrap();
    until("it has the table", || !lacks(&goes, "t")).await;
    let stays = kept("stays").join([goes.status().address]).start().await.unwrap();
    assert!(lacks(&stays, "t"));
    until("it is gone", || lacks(&goes, "t") && lacks(&stays, "t")).await;
    let third = start("third", &[&goes]).await;
    until_healthy(&[goes, stays, third.clone()]).await;
    assert!(lacks(&third, "t"));
}
