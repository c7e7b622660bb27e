//! Futures that are dropped in the middle of a pop, a take, a shutdown or a restore.

use crate::backups::{file, options};
use crate::common::{TEST_TIMEOUT, builder, cluster, start, until, write};
use crate::executors::poll_once;
use crate::table_extensions::TableExt;
use std::task::Poll;
use std::time::Duration;
use tombolo::backup::RestoreError;
use tombolo::{Ack, Database, Table, WriteError};

const HOUR: Duration = Duration::from_secs(3_600);

/// Options that make a call wait, so that it never finishes at its first poll.
const LATE: (Ack, Duration) = (Ack::Count(9), Duration::from_millis(300));

/// Repeats a call until it ends, and drops each future after one poll or a millisecond.
async fn with_cancellations<F: Future>(call: impl Fn() -> F) -> F::Output {
    let begun = std::time::Instant::now();
    loop {
        if let Poll::Ready(output) = poll_once(call()) {
            return output;
        }
        if let Ok(output) = tokio::time::timeout(Duration::from_millis(1), call()).await {
            return output;
        }
        assert!(begun.elapsed() < 3 * TEST_TIMEOUT, "the call makes no progress");
    }
}

/// Checks that a worker which keeps dropping its futures gets all jobs, in their order.
pub async fn work_with_cancellations(db: &Database) {
    let list = db.list::<u32>("jobs");
    let stream = db.stream::<u32, u32>("entries");
    stream.create_group("g").await.unwrap();
    for job in 0..20 {
        list.push_back(&job).await.unwrap();
        stream.push([(&0, &job)]).await.unwrap();
    }
    for job in 0..20 {
        assert_eq!(with_cancellations(|| list.wait_pop_front(HOUR)).await, Ok(Some(job)));
        let entries = with_cancellations(|| stream.wait_deliver("g", "c", 1, HOUR)).await.unwrap();
        assert_eq!(entries[0].1, Ok(vec![(0, job)]));
    }
    assert_eq!(list.pop_front().await, Ok(None));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_drops_its_futures_gets_every_job_in_order() {
    let (nodes, _) = cluster(2).await;
    for node in &nodes {
        work_with_cancellations(&node.open::<Database>("db").await.unwrap()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_pops_and_takes_are_undone_with_their_expiry_before_the_node_leaves() {
    for (leaves, stays) in [(0, 1), (1, 0)] {
        let (nodes, _) = cluster(2).await;
        let db = nodes[stays].open::<Database>("db").await.unwrap();
        let table = nodes[stays].open::<Table<u32, u32>>("tickets").await.unwrap();
        let late_db = nodes[leaves].open::<Database>("db").await.unwrap().with_ack(LATE.0, LATE.1);
        let late = nodes[leaves].open::<Table<u32, u32>>("tickets").await.unwrap();
        // These are the first requests, which wait for a leader.
        late.insert_atomic(&1, &1).ttl(HOUR).await.unwrap();
        late.insert_atomic(&2, &2).await.unwrap();
        for (key, job) in [("one", 1), ("three", 1), ("three", 2), ("three", 3)] {
            let list = late_db.with_ack(Ack::All, TEST_TIMEOUT).list::<u32>(key);
            list.push_back(&job).ttl(HOUR).keep_ttl().await.unwrap();
        }
        let mut changes = table.as_ref().watch_changes(tombolo_node::Filter::All);
        assert!(poll_once(late.with_ack(LATE.0, LATE.1).take(&2)).is_pending());
        tokio::time::timeout(TEST_TIMEOUT, changes.next()).await.expect("the value is taken");
        table.insert_atomic(&2, &20).await.unwrap();
        assert!(poll_once(late.with_ack(LATE.0, LATE.1).take(&1)).is_pending());
        assert!(poll_once(late_db.list::<u32>("one").pop_front()).is_pending());
        assert!(poll_once(late_db.list::<u32>("three").wait_pop_front(HOUR)).is_pending());
        assert!(poll_once(late_db.list::<u32>("three").pop_back()).is_pending());
        nodes[leaves].leave().await;
        assert_eq!(db.list::<u32>("one").range(..), Ok(vec![1]));
        assert_eq!(db.list::<u32>("three").range(..), Ok(vec![1, 2, 3]));
        assert_eq!([table.get(&1), table.get(&2)], [Ok(Some(1)), Ok(Some(20))]);
        assert!(db.list::<u32>("one").remaining().is_some() && table.remaining(&1).is_some());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pop_that_outlives_its_node_leaves_its_element_in_the_list() {
    let (nodes, _) = cluster(2).await;
    let list = nodes[0].open::<Database>("db").await.unwrap().list::<u32>("jobs");
    let db = nodes[1].open::<Database>("db").await.unwrap();
    db.list::<u32>("jobs").push_back(&1).await.unwrap();
    let late = db.with_ack(LATE.0, LATE.1).list::<u32>("jobs");
    let mut pop = std::pin::pin!(late.pop_front());
    assert!(poll_once(&mut pop).is_pending());
    until("the element is taken", || list.range(..) == Ok(vec![])).await;
    nodes[1].leave().await;
    assert_eq!(list.range(..), Ok(vec![1]));
    assert_eq!(pop.await, Err(WriteError::Stopped));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_leave_and_stopped_wait_for_the_last_snapshot() {
    for leaves_again in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let node = builder("a").data_dir(dir.path()).start().await.unwrap();
        let table = node.open::<Table<u32, u32>>("t").await.unwrap();
        table.insert_many((0..20_000).map(|key| (key, key))).await.unwrap();
        let mut events = node.events();
        _ = poll_once(node.leave());
        // The events end before the snapshot begins.
        while events.next().await.is_some() {}
        if leaves_again {
            node.leave().await
        } else {
            drop(node.stopped().await)
        }
        assert!(node.status().snapshots.unwrap().tables["t"].bytes > 20_000);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_whose_feed_was_dropped_does_not_claim_success() {
    let (nodes, tables) = cluster(1).await;
    write(&tables[0], b"key", b"value").await;
    let backup = file(&nodes[0], None).await;
    let mut restore = start("other", &[]).await.restore(options(false, true));
    assert!(poll_once(restore.feed(&backup)).is_pending());
    assert_eq!(restore.feed(&[]).await, Err(RestoreError::Interrupted));
    assert_eq!(restore.finish().await.err(), Some(RestoreError::Interrupted));
}
