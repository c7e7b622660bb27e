//! Busy nodes: a step that outlasts every timeout breaks no link and ends no wait.

use crate::common::{
    TEST_TIMEOUT, builder, cluster, equal, start, tables, until_healthy, while_locked,
};
use crate::inherited::freezing::on_own_runtime;
use crate::relay::relayed;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::task::JoinHandle;
use tombolo::{Ack, Node, NodeBuilder, NodeEvent};
use tombolo_node::{Call, RawTable};

/// Longer than all limits of a link: 3 s without any byte, 5 s of full sockets, and 13 s without
/// data.
const LONG: Duration = Duration::from_secs(15);

/// The default timeout of a write.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Events of the nodes of a test.
#[derive(Clone, Default)]
struct Events(Arc<Mutex<Vec<NodeEvent>>>);

impl Events {
    fn node(&self, name: &str, join: &[&Node]) -> NodeBuilder {
        let events = self.clone();
        let note = move |event: &NodeEvent| events.0.lock().unwrap().push(event.clone());
        builder(name).join(join.iter().map(|node| node.status().address)).on_event(note)
    }

    fn assert_none_is_down(&self) {
        let events = self.0.lock().unwrap();
        assert!(!events.is_empty());
        assert!(!events.iter().any(|it| matches!(it, NodeEvent::NodeDown { .. })), "{events:?}");
    }
}

/// Writes more than the sockets hold. The task returns the peers that acknowledged it in time.
fn write_much(table: &RawTable, key: &[u8]) -> JoinHandle<Vec<String>> {
    let receipt = table.insert(key, &vec![7; 16 << 20], None).unwrap();
    let table = table.clone();
    let acked = async move { table.acknowledged(receipt, Ack::All, TIMEOUT).await };
    tokio::spawn(async move { acked.await.unwrap().by.to_vec() })
}

/// Checks that each write came as an op. After a broken link, a sync would have brought it.
fn assert_ops_came(node: &Node, from: &str) {
    let links = node.status().links;
    assert_eq!(links.iter().find(|link| link.peer == from).unwrap().ops_in, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_whose_only_thread_is_blocked_stay_linked_and_are_waited_for() {
    let events = Events::default();
    let a = events.node("a", &[]).start().await.unwrap();
    let (b, thread_of_b) = on_own_runtime(events.node("b", &[&a])).await;
    let (c, thread_of_c) = on_own_runtime(events.node("c", &[&a])).await;
    let nodes = [a, b, c];
    until_healthy(&nodes).await;
    let tables = tables(&nodes, "t").await;
    equal(&tables).await;
    let held = [thread_of_b.freeze().await, thread_of_c.freeze().await];
    let writers = [write_much(&tables[0], b"a"), write_much(&tables[1], b"b")];
    tokio::time::sleep(LONG).await;
    drop(held);
    let [of_a, of_b] = writers;
    assert_eq!(of_a.await.unwrap(), ["b", "c"]);
    assert_eq!(of_b.await.unwrap(), ["a", "c"]);
    // A node that drew wrong conclusions from its stall would do so at its next ticks.
    tokio::time::sleep(Duration::from_secs(1)).await;
    for (node, from) in [(1, "a"), (2, "a"), (0, "b"), (2, "b")] {
        assert_ops_came(&nodes[node], from);
    }
    events.assert_none_is_down();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn a_node_whose_table_is_locked_stays_linked_and_is_waited_for() {
    let a = start("a", &[]).await;
    let b = builder("b").join([a.status().address]).on_current_runtime().start().await.unwrap();
    let nodes = [a, b];
    until_healthy(&nodes).await;
    let tables = tables(&nodes, "t").await;
    equal(&tables).await;
    let mut writers = Vec::new();
    while_locked(&tables[1], || {
        writers.extend([b"1", b"2"].map(|key| write_much(&tables[0], key)));
        std::thread::sleep(LONG);
    });
    for writer in writers {
        assert_eq!(writer.await.unwrap(), ["b"]);
    }
    assert_eq!(nodes[1].status().links[0].ops_in, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_peer_is_waited_for_while_a_large_write_crosses_a_slow_path() {
    let is_slow = Arc::new(AtomicBool::new(true));
    let path = Arc::clone(&is_slow);
    let pass = move |bytes: &mut Vec<u8>| {
        if bytes.len() > 10_000 && path.load(Ordering::Relaxed) {
            tokio::task::block_in_place(|| std::thread::sleep(Duration::from_millis(50)));
        }
    };
    let nodes = relayed(|node| node, pass).await;
    let tables = tables(&nodes, "t").await;
    equal(&tables).await;
    let writer = write_much(&tables[0], b"k");
    tokio::time::sleep(TIMEOUT + Duration::from_secs(2)).await;
    assert!(!writer.is_finished(), "the path passes 1.3 MB a second at most");
    is_slow.store(false, Ordering::Relaxed);
    assert_eq!(writer.await.unwrap(), ["b"]);
    assert_ops_came(&nodes[1], "a");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_and_its_reply_may_be_larger_than_any_record() {
    let (nodes, tables) = cluster(2).await;
    // Only the leader has the procedure, so both the argument and the reply cross the link.
    nodes[0].as_ref().set_procedure("twice", |_, argument| argument.repeat(2));
    let argument = vec![7; 70 << 20];
    let call = Call { procedure: "twice", argument: &argument, ..Call::default() };
    let (_, answer) = tables[1].call(call, Ack::All, TEST_TIMEOUT).await.unwrap();
    assert!(*answer == argument.repeat(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_large_batch_that_waits_delays_no_other_table_and_is_not_overtaken() {
    // Ping rarely, so that no measurement of the clocks waits for the table while the test has
    // locked it.
    let rarely = Duration::from_secs(100);
    let calm = |name| builder(name).ping_interval(rarely).node_timeout(4 * rarely);
    let runtime = tombolo_node::runtime(std::num::NonZeroUsize::MIN).unwrap();
    let a = calm("a").start().await.unwrap();
    let b = calm("b").join([a.status().address]).on_current_runtime().start();
    let nodes = [a, runtime.spawn(b).await.unwrap().unwrap()];
    until_healthy(&nodes).await;
    let large = tables(&nodes, "large").await;
    equal(&large).await;
    let others = tables(&nodes, "other").await;
    equal(&others).await;
    // A message that concerns all tables, such as a report, may not overtake the batch. If one
    // happens to arrive while the table is locked, it delays the other table too. So try several
    // times. A reader that waited for the batch itself would fail every attempt.
    for attempt in 1..=10 {
        let has_overtaken = overtakes_waiting_batch(&large, &others[0]).await;
        assert_eq!(*large[1].get(&0_u32.to_be_bytes()).unwrap(), *b"later");
        assert_eq!(nodes[1].status().links[0].ops_in, attempt * 5_002, "no sync was needed");
        if has_overtaken {
            return runtime.shutdown_background();
        }
    }
    panic!("the write to the other table waited for the batch in every attempt");
}

/// Locks `large[1]`, and writes a batch and then the value "later" to `large[0]`. Returns true if
/// a subsequent write to `other` is acknowledged before the lock is released. When this returns,
/// the peer has applied all these writes.
async fn overtakes_waiting_batch(large: &[RawTable], other: &RawTable) -> bool {
    // `Ack::All` would stop waiting for a peer that does not reply to a probe.
    let both = Ack::Count(2);
    let mut receipts = Vec::new();
    let mut has_overtaken = false;
    while_locked(&large[1], || {
        let put = |batch: tombolo_node::RawBatch, key: u32| {
            batch.insert(&key.to_be_bytes(), &[7; 64], None)
        };
        (0..5_000).fold(large[0].batch(), put).write().unwrap();
        receipts.push(large[0].insert(&0_u32.to_be_bytes(), b"later", None).unwrap());
        receipts.push(other.insert(b"k", b"v", None).unwrap());
        let acked = other.acknowledged(receipts[1], both, Duration::from_secs(2));
        let runtime = tokio::runtime::Handle::current();
        has_overtaken = tokio::task::block_in_place(|| runtime.block_on(acked)).is_ok();
    });
    for (table, receipt) in [&large[0], other].into_iter().zip(receipts) {
        table.acknowledged(receipt, both, TEST_TIMEOUT).await.unwrap();
    }
    has_overtaken
}
