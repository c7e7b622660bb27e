//! Paused tables, after the pause tests of CETS.

use crate::common::{TEST_TIMEOUT, cluster, content, equal, open_tables, until, value};
use std::sync::Arc;
use std::time::Duration;
use tombolo::{Ack, Encoding, Table, TableConfig, WriteError};
use tombolo_node::RawTable;
use tombolo_world::{apply, simulated};

/// Starts a cluster with a typed table. Returns it as bytes on each node, and typed on the first.
async fn typed_cluster(count: usize) -> (Vec<tombolo::Node>, Vec<RawTable>, Table<u32, u32>) {
    let (nodes, _) = cluster(count).await;
    let typed = TableConfig { encoding: Encoding::Typed, ..TableConfig::last_writer_wins() };
    let tables = open_tables(&nodes, "numbers", &typed).await;
    let table = nodes[0].open::<Table<_, _>>("numbers").await.unwrap();
    (nodes, tables, table)
}

fn sorted(table: &Table<u32, u32>) -> Vec<(u32, u32)> {
    let mut records: Vec<_> = table.iter().map(|record| record.unwrap()).collect();
    records.sort_unstable();
    records
}

/// Lets other tasks run until writers that cannot proceed are waiting. Nothing reports that they
/// do.
async fn let_them_wait() {
    for _ in 0..50 {
        tokio::task::yield_now().await;
    }
}

#[apply(simulated)]
async fn a_table_that_is_paused_twice_resumes_when_both_guards_are_dropped() {
    let (nodes, tables, table) = typed_cluster(2).await;
    let first = tables[0].pause();
    let second = table.pause();
    let paused = nodes[0].status().tables[0].paused.clone().unwrap();
    assert_eq!(paused.guards, 2);
    assert_eq!(tables[0].insert(b"k", b"v", None), Err(WriteError::Paused));
    let writer = tokio::spawn({
        let table = table.clone();
        async move { table.insert(&1, &1).await }
    });
    let_them_wait().await;
    drop(first);
    let_them_wait().await;
    assert!(!writer.is_finished() && tables[0].is_paused());
    assert_eq!(table.get(&1).unwrap(), None);
    drop(second);
    writer.await.unwrap().unwrap();
    assert_eq!(table.get(&1).unwrap(), Some(1));
    assert!(!tables[0].is_paused() && nodes[0].status().tables[0].paused.is_none());
    equal(&tables).await;
}

#[apply(simulated)]
async fn a_guard_is_dropped_when_its_task_is_aborted_or_panics() {
    let (_nodes, tables) = cluster(1).await;
    let table = tables[0].clone();
    let owner = tokio::spawn(async move {
        let _guard = table.pause();
        std::future::pending::<()>().await;
    });
    until("the owner has paused the table", || tables[0].is_paused()).await;
    owner.abort();
    assert!(owner.await.unwrap_err().is_cancelled());
    assert!(tables[0].insert(b"k", b"v", None).is_ok());
    let table = tables[0].clone();
    let owner = tokio::spawn(async move {
        let _guard = table.pause();
        panic!("the owner dies");
    });
    assert!(owner.await.unwrap_err().is_panic());
    assert!(tables[0].insert(b"k", b"w", None).is_ok());
}

#[apply(simulated)]
async fn writes_that_wait_are_made_in_the_order_in_which_they_came() {
    let (_nodes, tables, table) = typed_cluster(2).await;
    let guard = table.pause();
    let order = Arc::new(std::sync::Mutex::new(Vec::new()));
    let mut writers = Vec::new();
    for number in 0..20 {
        let table = table.clone();
        let order = Arc::clone(&order);
        writers.push(tokio::spawn(async move {
            let acked = table.insert(&7, &number).await.unwrap();
            order.lock().unwrap().push((acked.receipt.unwrap().sequence(), number));
        }));
        // Each writer is in the queue before the next one is started.
        let_them_wait().await;
    }
    assert_eq!(table.get(&7).unwrap(), None);
    drop(guard);
    for writer in writers {
        writer.await.unwrap();
    }
    let mut order = order.lock().unwrap().clone();
    order.sort_unstable();
    let written: Vec<u32> = order.iter().map(|(_, number)| *number).collect();
    assert_eq!(written, (0..20).collect::<Vec<u32>>());
    assert_eq!(table.get(&7).unwrap(), Some(19));
    equal(&tables).await;
}

#[apply(simulated)]
async fn nobody_waits_for_the_end_of_a_pause_once_the_table_is_dropped() {
    let (nodes, tables) = cluster(1).await;
    let _guard = tables[0].pause();
    let table = tables[0].clone();
    let writer = tokio::spawn(async move { table.unpaused().await.map(drop) });
    let_them_wait().await;
    assert!(!writer.is_finished());
    nodes[0].admin().drop_table("t").await.unwrap();
    assert_eq!(writer.await.unwrap(), Err(WriteError::TableDropped));
}

#[apply(simulated)]
async fn a_second_pause_keeps_the_order_of_the_waiting_writers() {
    let (_nodes, _tables, table) = typed_cluster(1).await;
    let guard = table.pause();
    let turn_taker = table.as_ref().clone();
    let mut line = Box::pin(turn_taker.unpaused());
    assert!(futures_poll(&mut line).is_none());
    let behind = tokio::spawn({
        let table = table.clone();
        async move { table.insert(&1, &1).await }
    });
    let_them_wait().await;
    drop(guard);
    let turn = line.await.unwrap();
    // The writer behind waits for the end of the turn, and then for the guard that was taken during
    // the turn.
    let guard = table.pause();
    drop(turn);
    let_them_wait().await;
    assert!(!behind.is_finished());
    drop(guard);
    behind.await.unwrap().unwrap();
}

/// Polls a future once.
fn futures_poll<F: Future + Unpin>(future: &mut F) -> Option<F::Output> {
    let waker = std::task::Waker::noop();
    let mut context = std::task::Context::from_waker(waker);
    match std::pin::Pin::new(future).poll(&mut context) {
        std::task::Poll::Ready(output) => Some(output),
        std::task::Poll::Pending => None,
    }
}

#[apply(simulated)]
async fn a_cancelled_writer_leaves_the_queue_and_writes_nothing() {
    let (_nodes, _tables, table) = typed_cluster(1).await;
    let guard = table.pause();
    let mut first = Box::pin(table.insert(&1, &1));
    assert!(futures_poll(&mut first).is_none());
    let second = tokio::spawn({
        let table = table.clone();
        async move { table.insert(&2, &2).await }
    });
    let_them_wait().await;
    drop(first);
    drop(guard);
    second.await.unwrap().unwrap();
    assert_eq!(sorted(&table), [(2, 2)]);
}

async fn writes_elsewhere_wait(tables: &[RawTable]) {
    let guard = tables[1].pause();
    let receipt = tables[0].insert(b"far", b"1", None).unwrap();
    let late = tables[0].acknowledged(receipt, Ack::All, Duration::from_millis(150)).await;
    assert_eq!(late.unwrap_err().missing, ["n2"]);
    assert_eq!(value(&tables[1], b"far"), None, "it is not let in");
    drop(guard);
    tables[0].acknowledged(receipt, Ack::All, TEST_TIMEOUT).await.unwrap();
    assert_eq!(value(&tables[1], b"far").as_deref(), Some(&b"1"[..]));
}

#[apply(simulated)]
async fn a_write_on_another_node_waits_for_the_paused_one() {
    let (_nodes, tables) = cluster(3).await;
    writes_elsewhere_wait(&tables).await;
    equal(&tables).await;
}

#[apply(simulated)]
async fn ping_all_names_the_node_that_is_paused() {
    let (nodes, tables) = cluster(3).await;
    nodes[0].ping_all(TEST_TIMEOUT).await.unwrap();
    let guard = tables[2].pause();
    tables[0].insert(b"k", b"v", None).unwrap();
    let missing = nodes[0].ping_all(Duration::from_millis(200)).await.unwrap_err().missing;
    assert_eq!(missing, ["n3"]);
    drop(guard);
    nodes[0].ping_all(TEST_TIMEOUT).await.unwrap();
    assert_eq!(value(&tables[2], b"k").as_deref(), Some(&b"v"[..]));
}

#[apply(simulated)]
async fn a_node_that_joins_during_a_pause_is_served_by_the_paused_one() {
    let (nodes, tables) = cluster(1).await;
    for number in 0..200_u32 {
        tables[0].insert(&number.to_be_bytes(), b"v", None).unwrap();
    }
    let _guard = tables[0].pause();
    let before = content(&tables[0]);
    let second = crate::common::start("n2", &[&nodes[0]]).await;
    let copy = second
        .as_ref()
        .raw_table_with("t", tombolo::TableConfig::last_writer_wins())
        .await
        .unwrap();
    copy.insert(b"new", b"v", None).unwrap();
    until("the newcomer has all", || copy.len() == 201).await;
    assert_eq!(content(&tables[0]), before, "and the paused table has not moved");
}
