//! Nodes at moments that a program cannot choose.

use super::Node;
use crate::model::error::WriteError;
use crate::snapshot::Keeper;
use crate::table::RawTable;
use std::sync::Arc;
use std::time::Duration;
use tombolo_core::Declaration;

async fn start() -> Node {
    let node = Node::builder().name("n").listen("127.0.0.1:0".parse().unwrap());
    node.start().await.unwrap()
}

#[tokio::test]
async fn a_drop_right_before_the_end_of_the_node_is_on_disk() {
    let node = start().await;
    node.create_table("t", Declaration::default()).await.unwrap();
    node.admin().drop_table("t").unwrap();
    let dir = tempfile::tempdir().unwrap();
    // The keeper did not run, as if it were busy with other tables.
    let keeper = Arc::new(Keeper::open(dir.path().to_owned(), Duration::from_secs(1)).unwrap());
    keeper.finish(node.engine()).await;
    assert!(dir.path().join("tables.dropped").exists());
}

#[tokio::test]
async fn a_handle_that_is_made_while_its_table_is_dropped_is_withdrawn() {
    let node = start().await;
    let spread = Declaration { fragments: 4, ..Declaration::default() };
    let table = node.create_table("t", spread).await.unwrap();
    node.admin().drop_table("t").unwrap();
    let late = RawTable::new(Arc::clone(&table.shared), Arc::clone(&node.handle));
    for key in 0..20u8 {
        assert_eq!(late.get(&[key]), None);
        assert_eq!(late.put(&[key], b"v", None), Err(WriteError::Withdrawn));
    }
}
