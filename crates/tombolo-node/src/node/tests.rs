//! Tests of a node in states that an application cannot bring about through the public API.

use super::Node;
use crate::backup::BackupError;
use crate::error::WriteError;
use crate::persistence::snapshot::{SnapshotManager, unsaved_writes};
use crate::table::RawTable;
use std::sync::Arc;
use std::time::Duration;
use tombolo_core::{Dot, EntryRef, Event, OpRef, TableConfig, Timestamp, WriteMeta};

async fn start() -> Node {
    let node = Node::builder().name("n").listen("127.0.0.1:0".parse().unwrap());
    node.start().await.unwrap()
}

#[tokio::test]
async fn a_drop_right_before_the_end_of_the_node_is_on_disk() {
    let node = start().await;
    node.raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    node.admin().drop_table("t").await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    // The task that writes snapshots did not run, as if it were busy with other tables.
    let manager =
        Arc::new(SnapshotManager::open(dir.path().to_owned(), Duration::from_secs(1)).unwrap());
    manager.finish(node.engine()).await;
    assert!(dir.path().join("tables.dropped").exists());
}

#[tokio::test]
async fn a_handle_that_is_made_while_its_table_is_dropped_refuses_writes() {
    let node = start().await;
    let table = node.raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    node.admin().drop_table("t").await.unwrap();
    let late = table.without_node().with_node(Arc::clone(&node.handle));
    for key in 0..20u8 {
        assert_eq!(late.get(&[key]), None);
        assert_eq!(late.insert(&[key], b"v", None), Err(WriteError::TableDropped));
    }
}

/// Returns two nodes, and the second node's replica of a table. That replica stays in the state
/// "catching up" for ever, because it has applied a write whose predecessor never arrives.
async fn catching_up(dir: &std::path::Path, config: TableConfig) -> (Node, Node, RawTable) {
    let named = |name: &str| Node::builder().name(name).listen("127.0.0.1:0".parse().unwrap());
    let source = named("a").zone("eu").start().await.unwrap();
    source.raw_table_with("t", config.clone()).await.unwrap();
    let kept = named("b").zone("us").data_dir(dir);
    let node = kept.join([source.status().address]).start().await.unwrap();
    let table = node.raw_table_with("t", config).await.unwrap();
    // The source stays linked and never sends the first write, so the table cannot catch up.
    let dot = Dot { origin: source.engine().me().incarnation(), seq: 2 };
    let meta = WriteMeta::default();
    let entry =
        EntryRef { dot, timestamp: Timestamp(1), meta, expires: None, value: Some(b"part") };
    let op = OpRef { key: b"theirs", entry, replaces: &[], after: &[], request: None };
    while !table.is_catching_up() {
        table.with_core(|core| core.apply_op(dot.origin, &op));
        node.engine().handle(Event::Gap { from: dot.origin, table: table.id() });
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    (source, node, table)
}

#[tokio::test]
async fn a_table_that_is_catching_up_is_saved_only_for_the_last_writes_of_its_node() {
    let dir = tempfile::tempdir().unwrap();
    let (_source, node, table) = catching_up(dir.path(), TableConfig::last_writer_wins()).await;
    assert_eq!(node.catching_up(), ["t"]);
    assert_eq!(node.backup(None).await.unwrap_err(), BackupError::CatchingUp { table: "t".into() });

    table.insert(b"mine", b"value", None).unwrap();
    let manager = node.snapshots.as_ref().unwrap();
    manager.save(node.engine()).await;
    assert_eq!(unsaved_writes(Some(manager), &table), 1);
    node.leave().await;
    assert_eq!(unsaved_writes(Some(manager), &table), 0);
}

#[tokio::test]
async fn a_zonal_table_is_saved_while_it_lacks_writes_of_another_site() {
    let dir = tempfile::tempdir().unwrap();
    let zonal =
        TableConfig { consistency: crate::Consistency::Zonal, ..TableConfig::last_writer_wins() };
    let (_source, node, _table) = catching_up(dir.path(), zonal).await;
    let manager = node.snapshots.as_ref().unwrap();
    // The table was saved when it opened, before it had the write of the other site.
    let first = manager.status().tables.get("t").map_or(0, |snapshot| snapshot.bytes);
    manager.save(node.engine()).await;
    assert!(manager.status().tables["t"].bytes > first);
}

#[tokio::test]
async fn a_node_that_returns_after_its_subscriptions_were_forgotten_cuts_its_subscribers_off() {
    let timeout = Duration::from_secs(30);
    let here = start().await;
    let there = Node::builder().name("m").listen("127.0.0.1:0".parse().unwrap());
    let there = there.join([here.status().address]).start().await.unwrap();
    there.wait_for_nodes(2, timeout).await.unwrap();
    let mut old = there.subscribe("news").await.unwrap();
    here.admin().cut("m").unwrap();
    here.engine().links().topics().forget(tokio::time::Instant::now() + 10 * timeout);
    assert_eq!(here.publish("news", "lost"), Ok(0));
    here.admin().heal();
    assert_eq!(tokio::time::timeout(timeout, old.next()).await, Ok(None));
    for (from, to) in [(&here, &there), (&there, &here)] {
        let mut new = to.subscribe(to.name()).await.unwrap();
        assert_eq!(from.publish(to.name(), "again"), Ok(1));
        assert!(tokio::time::timeout(timeout, new.next()).await.unwrap().is_some());
    }
}
