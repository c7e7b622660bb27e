//! Bytes that change on their way between two nodes.

use crate::common::{equal, tables, until, value, whole};
use crate::relay::relayed;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The value that the relay looks for, and the one that it puts in its place.
const RIGHT: &[u8] = b"balance=100";
const WRONG: &[u8] = b"balance=500";

/// Changes the value if it passes while `armed` is above zero, and decrements `armed`.
fn damage(bytes: &mut [u8], armed: &AtomicUsize) {
    let Some(at) = bytes.windows(RIGHT.len()).position(|part| part == RIGHT) else { return };
    let down = |count: usize| count.checked_sub(1);
    if armed.fetch_update(Ordering::SeqCst, Ordering::SeqCst, down).is_ok() {
        bytes[at..at + WRONG.len()].copy_from_slice(WRONG);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_that_changes_on_its_way_ends_the_link_and_comes_again() {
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
    whole(&nodes).await;
    equal(&tables).await;
}
