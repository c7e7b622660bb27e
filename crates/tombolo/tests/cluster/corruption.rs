//! Bytes that change or get lost on their way between two nodes.

use crate::common::{equal, tables, until, until_healthy, value, write};
use crate::relay::relayed;
use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The value that the relay looks for, and the one that it puts in its place.
const RIGHT: &[u8] = b"balance=100";
const WRONG: &[u8] = b"balance=500";

/// Changes the value if it passes while `armed` is above zero, and decrements `armed`.
fn damage(bytes: &mut [u8], armed: &AtomicUsize) {
    let Some(at) = bytes.windows(RIGHT.len()).position(|part| part == RIGHT) else { return };
    let down = |count: usize| count.checked_sub(1);
    if armed.try_update(Ordering::SeqCst, Ordering::SeqCst, down).is_ok() {
        bytes[at..at + WRONG.len()].copy_from_slice(WRONG);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_that_is_corrupted_in_transit_closes_the_link_and_is_sent_again() {
    let armed = Arc::new(AtomicUsize::new(0));
    let relay = Arc::clone(&armed);
    let nodes = relayed(|node| node, move |bytes| damage(bytes, &relay)).await;
    let tables = tables(&nodes, "t").await;
    equal(&tables).await;

    // The relay changes the value twice: in the op, and in the sync that follows.
    armed.store(2, Ordering::SeqCst);
    tables[0].insert(b"account", RIGHT, None).unwrap();
    until("the value is there", || {
        let there = value(&tables[1], b"account");
        assert_ne!(there.as_deref(), Some(WRONG));
        there.as_deref() == Some(RIGHT)
    })
    .await;
    assert_eq!(armed.load(Ordering::SeqCst), 0, "the relay changed nothing");
    until_healthy(&nodes).await;
    equal(&tables).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_skip_a_peer_whose_data_connection_loses_everything_in_one_direction() {
    // Each direction of each connection gets its own copy of this flag.
    let is_black_hole = Cell::new(false);
    let pass = move |bytes: &mut Vec<u8>| {
        is_black_hole.update(|was| was || bytes.windows(RIGHT.len()).any(|part| part == RIGHT));
        if is_black_hole.get() {
            bytes.clear();
        }
    };
    // No timeout closes the link, so only skipping the peer can end the wait.
    let nodes = relayed(|node| node.node_timeout(Duration::from_secs(600)), pass).await;
    let tables = tables(&nodes, "t").await;
    equal(&tables).await;
    write(&tables[0], b"account", RIGHT).await;
    assert_eq!(value(&tables[1], b"account"), None);
    assert_eq!(nodes[0].status().links.len(), 1);
}
