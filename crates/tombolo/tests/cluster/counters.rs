//! Numbers with increments are read and written like any other value.

use crate::common::{TEST_TIMEOUT, builder, content, transact, value};
use std::time::Duration;
use tombolo::{Ack, Node, Policy, TableConfig, WatchEvent};
use tombolo_node::{AtomicOp, Edit, Expect, Filter, RawTable};

async fn node_with_numbers() -> (Node, RawTable) {
    let node = builder("n").start().await.unwrap();
    let newest = TableConfig { policy: Policy::Newest, ..TableConfig::default() };
    let table = node.as_ref().raw_table_with("t", newest).await.unwrap();
    (node, table)
}

async fn add(table: &RawTable, key: &[u8], by: i64) {
    let edit = Edit::Add(by);
    let op = AtomicOp { key: key.to_vec(), expect: Expect::Anything, edit, return_previous: false };
    table.write_atomic(op, Ack::Local, TEST_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn every_read_shows_the_increments() {
    let (_node, table) = node_with_numbers().await;
    table.insert(b"set", b"5", None).unwrap();
    for _ in 0..3 {
        add(&table, b"set", 1).await;
        add(&table, b"new", 2).await;
    }
    assert_eq!(value(&table, b"set"), Some(b"8".to_vec()));
    assert_eq!(table.get(b"new").as_deref(), Some(&b"6"[..]));
    let version = table.last_write(b"set");
    add(&table, b"set", 1).await;
    assert_ne!(table.last_write(b"set"), version);
    let all = [(b"new".to_vec(), b"6".to_vec()), (b"set".to_vec(), b"9".to_vec())];
    assert_eq!(content(&table), all);
    let mut scanned = Vec::new();
    assert_eq!(table.scan(0, 10, |key, it| scanned.push((key.to_vec(), it.value.to_vec()))), 0);
    scanned.sort();
    assert_eq!(scanned, all);
}

#[tokio::test]
async fn a_plain_write_discards_the_increments() {
    let (_node, table) = node_with_numbers().await;
    add(&table, b"n", 7).await;
    table.insert(b"n", b"1", None).unwrap();
    assert_eq!(value(&table, b"n"), Some(b"1".to_vec()));
    add(&table, b"n", 7).await;
    table.batch().insert(b"n", b"2", None).insert(b"m", b"", None).write().unwrap();
    assert_eq!(value(&table, b"n"), Some(b"2".to_vec()));
    add(&table, b"n", 7).await;
    transact(&table, |at| at.rename(b"n", b"m")).unwrap();
    assert_eq!(content(&table), [(b"m".to_vec(), b"9".to_vec())]);
    add(&table, b"m", 7).await;
    table.remove(b"m").unwrap();
    assert_eq!(content(&table), []);
}

#[tokio::test]
async fn a_watch_reports_the_value_with_its_increments() {
    let (_node, table) = node_with_numbers().await;
    add(&table, b"n", 1).await;
    let mut watch = table.watch(Filter::Key(b"n".to_vec()));
    let mut next = async || {
        let event = tokio::time::timeout(Duration::from_secs(20), watch.next()).await;
        event.unwrap().unwrap()
    };
    let event = next().await;
    assert!(matches!(&event, WatchEvent::Insert { value, .. } if **value == *b"1"), "{event:?}");
    assert_eq!(next().await, WatchEvent::Current);
    add(&table, b"n", 1).await;
    let event = next().await;
    assert!(matches!(&event, WatchEvent::Update { value, .. } if **value == *b"2"), "{event:?}");
    table.remove(b"n").unwrap();
    let event = next().await;
    assert!(matches!(&event, WatchEvent::Delete { key, .. } if **key == *b"n"), "{event:?}");
    add(&table, b"n", 5).await;
    let event = next().await;
    assert!(matches!(&event, WatchEvent::Insert { value, .. } if **value == *b"5"), "{event:?}");
}
