//! Writes that wait for a peer that does not answer, dies, or says goodbye.

use super::freezing::{Freezer, freezable, with_long_timeouts};
use super::{assert_read, write};
use crate::common::{TEST_TIMEOUT, cluster, equal, start, tables, until, until_healthy};
use std::time::Duration;
use tokio::task::JoinHandle;
use tombolo::{Ack, AckTimeout, Acked, Node, Receipt, WriteError};
use tombolo_node::RawTable;
use tombolo_world::{apply, simulated};

type Waiter = JoinHandle<Result<Acked, AckTimeout>>;

fn wait(table: &RawTable, receipt: Receipt, ack: Ack, timeout: Duration) -> Waiter {
    let table = table.clone();
    tokio::spawn(async move { table.acknowledged(receipt, ack, timeout).await })
}

/// Starts three nodes with the table `t`. The last one can be frozen, and the others wait for it.
async fn three() -> (Vec<Node>, Vec<RawTable>, Freezer) {
    let first = with_long_timeouts("n1", &[]).await;
    let second = with_long_timeouts("n2", &[&first]).await;
    with_third(first, second).await
}

/// Adds a node that can be frozen to two others, and opens the table `t`.
async fn with_third(first: Node, second: Node) -> (Vec<Node>, Vec<RawTable>, Freezer) {
    let (third, freezer) = freezable("n3", &[&first]).await;
    let nodes = vec![first, second, third];
    until_healthy(&nodes).await;
    let tables = tables(&nodes, "t").await;
    (nodes, tables, freezer)
}

#[tokio::test(flavor = "multi_thread")]
async fn all_writers_waiting_for_a_peer_return_when_the_peer_is_killed() {
    let (mut nodes, mut shared, freezer) = three().await;
    let mut other = tables(&nodes, "other").await;
    let frozen = freezer.freeze().await;
    let mut waiters = Vec::new();
    for number in 0..50u32 {
        let receipt = shared[0].insert(&number.to_be_bytes(), b"v", None).unwrap();
        waiters.push(wait(&shared[0], receipt, Ack::All, TEST_TIMEOUT));
        let receipt = other[1].insert(&number.to_be_bytes(), b"v", None).unwrap();
        waiters.push(wait(&other[1], receipt, Ack::All, TEST_TIMEOUT));
    }
    let deleted = shared[0].remove(&7u32.to_be_bytes()).unwrap().unwrap();
    waiters.push(wait(&shared[0], deleted, Ack::All, TEST_TIMEOUT));
    let enough = shared[0].acknowledged(deleted, Ack::Count(2), TEST_TIMEOUT).await.unwrap();
    assert_eq!(*enough.by, ["n2"]);
    assert!(waiters.iter().all(|waiter| !waiter.is_finished()), "n3 has none of it");
    // Handles of the node would keep its sockets open.
    drop((nodes.pop(), shared.pop(), other.pop()));
    frozen.crash();
    for waiter in waiters {
        let acked = waiter.await.unwrap().unwrap();
        assert!(*acked.by == ["n1"] || *acked.by == ["n2"], "{acked:?}");
    }
    equal(&shared).await;
    assert_eq!((shared[1].len(), other[0].len()), (49, 50));
    // A new write does not wait for the node that has ended.
    write(&shared[1], "after", "v").await;
    assert_read(&shared, "after", Some("v"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_learns_which_peers_lack_its_forwarded_write() {
    let (nodes, _tables, freezer) = three().await;
    let mut squares = Vec::new();
    for node in &nodes {
        squares.push(node.open::<tombolo::Table<u32, u32>>("squares").await.unwrap());
    }
    squares[1].insert_new(&1, &1).ack(Ack::Count(3)).timeout(TEST_TIMEOUT).await.unwrap();
    let _frozen = freezer.freeze().await;
    let late = squares[1].insert_new(&2, &4).timeout(Duration::from_secs(1)).await.unwrap_err();
    let tombolo::WriteError::Timeout(late) = late else { panic!("{late}") };
    assert_eq!(late.missing, ["n3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_with_fewer_acks_or_shorter_timeouts_return_independently() {
    let (_nodes, tables, freezer) = three().await;
    let frozen = freezer.freeze().await;
    let short = Duration::from_millis(200);
    let receipt = tables[0].insert(b"k", b"v", None).unwrap();
    let all = wait(&tables[0], receipt, Ack::All, TEST_TIMEOUT);
    let two = wait(&tables[0], receipt, Ack::Count(2), TEST_TIMEOUT);
    let alone = wait(&tables[0], receipt, Ack::Local, TEST_TIMEOUT);
    assert_eq!(*two.await.unwrap().unwrap().by, ["n2"]);
    let hasty = wait(&tables[0], receipt, Ack::All, short).await.unwrap().unwrap_err();
    assert_eq!((hasty.by, hasty.missing), (vec!["n2".to_owned()], vec!["n3".to_owned()]));
    alone.await.unwrap().unwrap();
    assert!(!all.is_finished());
    frozen.thaw();
    all.await.unwrap().unwrap();
    until("n3 has it after all", || tables[0].acknowledged_by(receipt).len() == 2).await;
    assert_read(&tables, "k", Some("v"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_stops_waiting_for_an_unresponsive_peer() {
    let first = with_long_timeouts("n1", &[]).await;
    let second = start("n2", &[&first]).await;
    let (nodes, tables, freezer) = with_third(first, second).await;
    let frozen = freezer.freeze().await;
    let receipt = tables[1].insert(b"k", b"v", None).unwrap();
    let acked = tables[1].acknowledged(receipt, Ack::All, TEST_TIMEOUT).await.unwrap();
    assert_eq!(*acked.by, ["n1"]);
    frozen.thaw();
    until_healthy(&nodes).await;
    equal(&tables).await;
    assert_read(&tables, "k", Some("v"));
}

#[apply(simulated)]
async fn writes_go_through_while_a_peer_says_goodbye() {
    let (mut nodes, mut tables) = cluster(3).await;
    let writers = [0, 1].map(|node| {
        let table: RawTable = tables[node].clone();
        tokio::spawn(async move {
            for number in 0..400u32 {
                write(&table, &format!("{node}/{number}"), "v").await;
            }
        })
    });
    until("they are at it", || tables[0].len() > 100).await;
    nodes[2].leave().await;
    drop((nodes.pop(), tables.pop()));
    for writer in writers {
        writer.await.unwrap();
    }
    equal(&tables).await;
    assert_eq!(tables[1].len(), 800);
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_on_a_leaving_node_learn_that_acknowledgements_are_missing() {
    let (nodes, tables, freezer) = three().await;
    let frozen = freezer.freeze().await;
    let mut waiters = Vec::new();
    for number in 0..20u32 {
        let receipt = tables[0].insert(&number.to_be_bytes(), b"v", None).unwrap();
        waiters.push(wait(&tables[0], receipt, Ack::All, Duration::from_secs(3_600)));
    }
    until("n2 has it", || tables[1].len() == 20).await;
    nodes[0].leave().await;
    for waiter in waiters {
        let ended = tokio::time::timeout(TEST_TIMEOUT, waiter).await.expect("the node has ended");
        let error = ended.unwrap().expect_err("n3 never had it");
        assert!(!error.by.contains(&"n3".to_owned()), "{error}");
    }
    assert_eq!(tables[0].insert(b"late", b"v", None), Err(WriteError::Stopped));
    assert_eq!(tables[0].remove(b"late"), Err(WriteError::Stopped));
    frozen.thaw();
    equal(&tables[1..]).await;
    assert_eq!(tables[2].len(), 20, "n2 passes on what the writer could not");
}
