//! Concurrent calls get the same results as if each were made by itself.
//!
//! Concurrent writes share one flush of the links, and a follower sends concurrent calls to its
//! leader in one request. Both happen only while another call is under way, so each test first
//! starts such a call: see [`claim_flush`] and [`send_first_request`].
//!
//! Most tests run on a simulated machine. There the node cannot run between two polls of the test,
//! so the calls are certain to meet in one flush or request. Races need real threads.

use crate::common::{TEST_TIMEOUT, cluster, open_tables, start, until, until_healthy};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::task::coop;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tombolo::testing::Cluster;
use tombolo::{
    Ack, Acked, Consistency, Database, Node, Refused, Table, TableConfig, WatchEvent, WriteError,
};
use tombolo_io::task::block_on;
use tombolo_node::{AtomicOp, AtomicResult, Call, Edit, Expect, Filter, RawTable};
use tombolo_world::{apply, simulated};

type Texts = Table<String, String>;

/// A call that was polled once, so that it has its place in the order of the calls.
struct StartedCall<'a, T> {
    future: Pin<Box<dyn Future<Output = T> + 'a>>,
    first_poll: Poll<T>,
}

fn start_call<'a, T>(future: impl Future<Output = T> + 'a) -> StartedCall<'a, T> {
    let mut future = Box::pin(future);
    let first_poll = future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    StartedCall { future, first_poll }
}

impl<T> StartedCall<'_, T> {
    async fn result(self) -> T {
        match self.first_poll {
            Poll::Ready(result) => result,
            Poll::Pending => timeout(3 * TEST_TIMEOUT, self.future).await.expect("the call hangs"),
        }
    }
}

async fn results<T>(calls: Vec<StartedCall<'_, T>>) -> Vec<T> {
    let mut results = Vec::new();
    for call in calls {
        results.push(call.result().await);
    }
    results
}

/// Two nodes with the tables `t` and `other`. Node `n1` is the leader, and `n2` follows.
struct Pair {
    nodes: Vec<Node>,
    leader: Texts,
    follower: Texts,
    /// A second table of the follower, for the call that is already under way.
    other: Texts,
}

impl Pair {
    async fn eventual() -> Pair {
        Pair::with(TableConfig::last_writer_wins()).await
    }

    async fn ordered() -> Pair {
        Pair::with(ordered()).await
    }

    async fn with(config: TableConfig) -> Pair {
        let first = start("n1", &[]).await;
        let second = start("n2", &[&first]).await;
        let nodes = vec![first, second];
        until_healthy(&nodes).await;
        open_tables(&nodes, "t", &config).await;
        open_tables(&nodes, "other", &TableConfig::last_writer_wins()).await;
        let leader = open(&nodes[0], "t").await;
        let follower = open(&nodes[1], "t").await;
        let other = open(&nodes[1], "other").await;
        for table in [&follower, &other] {
            assert_eq!(table.take("wait for a leader").await, Ok(None));
        }
        assert_eq!(nodes[1].leader(), "n1");
        Pair { nodes, leader, follower, other }
    }

    /// Starts an insert on the follower, and checks that local reads see the value at once.
    fn start_insert(&self, key: &str, value: &str) -> StartedCall<'static, Written> {
        let insert = start_call(self.follower.insert(key, value));
        assert_eq!(get(&self.follower, key).as_deref(), Some(value));
        insert
    }

    #[track_caller]
    fn assert_both_have(&self, key: &str, value: Option<&str>) {
        assert_eq!(get(&self.follower, key).as_deref(), value, "{key} on the follower");
        assert_eq!(get(&self.leader, key).as_deref(), value, "{key} on the leader");
    }
}

type Written = Result<Acked, WriteError>;

fn ordered() -> TableConfig {
    TableConfig { consistency: Consistency::Ordered, ..TableConfig::last_writer_wins() }
}

async fn open(node: &Node, name: &str) -> Texts {
    let config = node.as_ref().raw_table(name).expect("the test has opened the table").config();
    node.open(tombolo::Definition::from_config(name, config)).await.unwrap()
}

fn get(table: &Texts, key: &str) -> Option<String> {
    table.get(key).unwrap()
}

/// Starts a write that claims the node's next flush, so that the next writes share that flush.
fn claim_flush(table: &Texts) -> StartedCall<'static, Written> {
    // A writer keeps its claim only while an earlier write is unacknowledged.
    table.as_ref().insert(b"unacknowledged", b"", None).unwrap();
    start_call(table.insert("claim", ""))
}

/// Starts a request to the leader, so that the next calls of the follower share a request.
fn send_first_request(table: &Texts) -> StartedCall<'static, Result<bool, WriteError>> {
    start_call(table.insert_new("first request", ""))
}

// Shared flushes.

#[apply(simulated)]
async fn each_concurrent_insert_gets_its_own_receipt_and_is_on_the_peer_when_it_returns() {
    let pair = Pair::eventual().await;
    let _claim = claim_flush(&pair.other);
    let mut inserts = vec![pair.start_insert("0", "value")];
    inserts.extend((1..200).map(|key| start_call(pair.follower.insert(&key.to_string(), "value"))));
    let mut receipts = Vec::new();
    for (key, insert) in inserts.into_iter().enumerate() {
        let acked = insert.result().await.unwrap();
        assert_eq!(*acked.by, ["n1"]);
        pair.assert_both_have(&key.to_string(), Some("value"));
        assert!(!receipts.contains(&acked.receipt.unwrap()));
        receipts.extend(acked.receipt);
    }
}

#[apply(simulated)]
async fn a_concurrent_insert_that_is_dropped_is_applied_and_replicated() {
    let pair = Pair::eventual().await;
    let _claim = claim_flush(&pair.other);
    drop(pair.start_insert("k", "1"));
    assert_eq!(get(&pair.follower, "k").as_deref(), Some("1"));
    until("the peer has the insert", || get(&pair.leader, "k").is_some()).await;
}

#[apply(simulated)]
async fn a_concurrent_insert_times_out_with_its_receipt_if_the_peer_does_not_acknowledge() {
    let pair = Pair::eventual().await;
    let _pause = pair.leader.pause();
    let _claim = claim_flush(&pair.other);
    let insert =
        timeout(TEST_TIMEOUT, pair.follower.insert("k", "1").timeout(TEST_TIMEOUT / 10)).await;
    let Ok(Err(WriteError::Timeout(late))) = insert else { panic!("{insert:?}") };
    assert_eq!(late.missing, ["n1"]);
    assert!(late.receipt.is_some());
    assert_eq!(get(&pair.follower, "k").as_deref(), Some("1"));
}

/// The first burst makes the flusher linger, so the second burst does not wake it.
#[apply(simulated)]
async fn the_end_of_a_stream_of_unacknowledged_writes_is_sent_without_a_further_write() {
    let pair = Pair::eventual().await;
    // Let the node forget the writers that have waited during the set-up.
    sleep(Duration::from_secs(5)).await;
    for round in 0..20 {
        let value = round.to_string();
        for burst in ["first", "second"] {
            for _ in 0..6 {
                let write = start_call(pair.follower.insert(burst, &value).ack(Ack::Local));
                write.result().await.unwrap();
            }
            for _ in 0..4 {
                tokio::task::yield_now().await;
            }
        }
        // In simulated time, and much shorter than the tick, whose flush would hide a fault.
        sleep(Duration::from_millis(13)).await;
        pair.assert_both_have("second", Some(&value));
    }
}

#[apply(simulated)]
async fn a_leaving_node_replicates_its_concurrent_inserts() {
    let pair = Pair::eventual().await;
    let _claim = claim_flush(&pair.other);
    let insert = pair.start_insert("k", "1");
    pair.nodes[1].leave().await;
    insert.result().await.unwrap();
    assert_eq!(get(&pair.leader, "k").as_deref(), Some("1"));
}

#[apply(simulated)]
async fn the_acknowledgements_of_an_old_write_name_a_node_that_has_joined_since() {
    let mut pair = Pair::eventual().await;
    let _claim = claim_flush(&pair.other);
    let inserts = vec![pair.start_insert("a", "1"), pair.start_insert("b", "1")];
    let receipt = results(inserts).await.remove(0).unwrap().receipt.unwrap();
    pair.nodes.push(start("n3", &[&pair.nodes[0]]).await);
    until_healthy(&pair.nodes).await;
    let acked = pair.follower.acknowledged(receipt).ack(Ack::Count(3)).await.unwrap();
    assert_eq!(*acked.by, ["n1", "n3"]);
}

// Flushes and wake-ups that the node leaves to the application.

#[apply(simulated)]
async fn calls_finish_although_the_writer_with_the_claim_is_never_polled_again() {
    let pair = Pair::eventual().await;
    let _first_claim = claim_flush(&pair.other);
    pair.start_insert("a", "1").result().await.unwrap();
    let _request = send_first_request(&pair.other);
    let _second_claim = claim_flush(&pair.other);
    assert_eq!(start_call(pair.follower.insert_new("b", "1")).result().await, Ok(true));
}

#[apply(simulated)]
async fn a_waiter_is_woken_although_the_waiters_before_it_are_never_polled_again() {
    let pair = Pair::ordered().await;
    let _request = send_first_request(&pair.other);
    let insert = |key: u32| start_call(pair.follower.insert(&key.to_string(), ""));
    let _forgotten: Vec<_> = (0..8).map(insert).collect();
    // The timer comes first, so that its wake-up cannot make up for a lost one.
    tokio::select! {
        biased;
        () = sleep(TEST_TIMEOUT) => panic!("the waiter was not woken"),
        written = pair.follower.insert("last", "") => written.unwrap(),
    };
}

/// Runs `calls` in a task of a Tokio runtime, and fails if they block that runtime for ever.
async fn run_in_another_runtime(calls: impl FnOnce() + Send + 'static) {
    let (finish, finished) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async { calls() });
        finish.send(()).unwrap();
    });
    timeout(3 * TEST_TIMEOUT, finished).await.expect("a call hangs").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_finishes_although_its_thread_blocks_the_runtime_of_the_application() {
    let pair = Pair::eventual().await;
    let table = pair.follower.clone();
    run_in_another_runtime(move || {
        for key in 0..10 {
            table.as_ref().insert(b"unacknowledged", b"", None).unwrap();
            block_on(table.insert("k", "1")).unwrap();
            let _request = send_first_request(&table);
            assert_eq!(block_on(table.insert_new(&key.to_string(), "1")), Ok(true));
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_can_block_on_more_writes_than_its_cooperative_budget_allows() {
    let (nodes, _) = cluster(1).await;
    let table = open(&nodes[0], "t").await;
    run_in_another_runtime(move || (0..200).for_each(|_| _ = table.insert("k", "").wait())).await;
}

#[apply(simulated)]
async fn waiting_calls_fail_when_their_node_stops_and_the_node_is_freed() {
    let mut cluster = Cluster::start(2).await;
    for index in 0..2 {
        cluster[index].as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    }
    let table = open(&cluster[1], "t").await;
    table.take("wait for a leader").await.unwrap();
    let owned_by_node = Arc::new(());
    let is_alive = Arc::downgrade(&owned_by_node);
    cluster[1]
        .as_ref()
        .set_procedure("unused", move |_, _| vec![0; Arc::strong_count(&owned_by_node)]);
    let first = send_first_request(&table);
    let shared = (0..40).map(|key| start_call(table.insert_new(&key.to_string(), ""))).collect();
    let insert = start_call(table.insert("k", ""));
    cluster.crash(1).await;
    assert!(matches!(first.result().await, Err(WriteError::Uncertain { .. })));
    assert!(results(shared).await.iter().all(|it| it.as_ref().is_err_and(WriteError::is_undone)));
    assert!(matches!(insert.result().await, Err(WriteError::Timeout(late)) if late.ended));
    drop(table);
    until("the node is freed", || is_alive.strong_count() == 0).await;
}

// Shared requests.

#[apply(simulated)]
async fn only_the_calls_of_a_shared_request_that_have_written_get_a_receipt() {
    let pair = Pair::ordered().await;
    let table = &pair.follower;
    let _request = send_first_request(&pair.other);
    let calls = [table.insert("a", ""), table.remove("missing"), table.insert("b", "")];
    let acked = results(calls.map(start_call).into()).await;
    let [Ok(first), Ok(removal), Ok(last)] = &acked[..] else { panic!("{acked:?}") };
    assert_eq!(*removal, Acked::default());
    assert_eq!(*first.by, ["n1"]);
    assert!(first.receipt.is_some());
    assert_eq!(first, last, "the calls have shared a request");
}

#[apply(simulated)]
async fn only_the_first_of_many_concurrent_calls_of_insert_new_succeeds() {
    let pair = Pair::eventual().await;
    let _request = send_first_request(&pair.other);
    let value = |number: usize| format!("{number:1000}");
    let calls = (0..100).map(|number| start_call(pair.follower.insert_new("k", &value(number))));
    let expected: Vec<_> = (0..100).map(|number| Ok(number == 0)).collect();
    assert_eq!(results(calls.collect()).await, expected);
    pair.assert_both_have("k", Some(&value(0)));
}

/// Runs `write`, and returns the values of the next 50 events of a watch on each node.
async fn watch_values(pair: &Pair, write: impl AsyncFnOnce()) -> [Vec<String>; 2] {
    let mut watches = [&pair.leader, &pair.follower].map(|it| it.as_ref().watch(Filter::All));
    for watch in &mut watches {
        assert_eq!(watch.next().await, Some(WatchEvent::Current));
    }
    let _request = send_first_request(&pair.other);
    write().await;
    let mut all = [Vec::new(), Vec::new()];
    for (watch, values) in watches.iter_mut().zip(&mut all) {
        for _ in 0..50 {
            match timeout(TEST_TIMEOUT, watch.next()).await.expect("an event is missing") {
                Some(WatchEvent::Insert { value, .. } | WatchEvent::Update { value, .. }) => {
                    values.push(String::from_utf8_lossy(&value).into_owned());
                }
                other => panic!("{other:?}"),
            }
        }
    }
    all
}

#[apply(simulated)]
async fn a_watch_reports_each_insert_of_a_shared_request() {
    let pair = Pair::ordered().await;
    let values: Vec<String> = (1..=50).map(|number| number.to_string()).collect();
    let insert = |value: &String| start_call(pair.follower.insert("k", value));
    let write = async || drop(results(values.iter().map(insert).collect()).await);
    assert_eq!(watch_values(&pair, write).await, [values.clone(), values]);
}

#[apply(simulated)]
async fn a_watch_has_an_event_for_each_increment_of_a_shared_request() {
    let pair = Pair::with(TableConfig::database(Consistency::Ordered)).await;
    let database = open_database(&pair.nodes[1]).await;
    let write = async || {
        let calls = (0..50).map(|_| start_call(database.counter("k").add(1))).collect();
        assert_eq!(results(calls).await, (1..=50).map(Ok).collect::<Vec<_>>());
    };
    // The event of an increment has the counter's value at the time when the event is read.
    assert_eq!(watch_values(&pair, write).await, [["50"; 50]; 2]);
}

async fn open_database(node: &Node) -> Database {
    let config = TableConfig::database(Consistency::Ordered);
    node.open(tombolo::Definition::from_config("t", config)).await.unwrap()
}

#[apply(simulated)]
async fn a_call_that_fails_in_a_shared_request_is_not_executed_after_later_calls() {
    let pair = Pair::with(TableConfig::database(Consistency::Ordered)).await;
    let counter = open_database(&pair.nodes[1]).await.counter("k");
    pair.follower.insert("k", "no number").await.unwrap();
    let alone = counter.add(1).await.unwrap_err();
    let _request = send_first_request(&pair.other);
    let failing = start_call(counter.add(1));
    counter.insert(5).await.unwrap();
    assert_eq!(failing.result().await, Err(alone));
    assert_eq!(counter.get(), Ok(5));
}

#[apply(simulated)]
async fn insert_new_of_a_key_with_a_large_value_is_not_executed_after_a_later_remove() {
    let pair = Pair::ordered().await;
    pair.follower.insert("k", &"large".repeat(1_000)).await.unwrap();
    let _request = send_first_request(&pair.other);
    let insert = start_call(pair.follower.insert_new("k", "new"));
    pair.follower.remove("k").await.unwrap();
    assert_eq!(insert.result().await, Ok(false));
    pair.assert_both_have("k", None);
}

#[apply(simulated)]
async fn a_call_with_a_large_result_is_not_executed_after_a_later_remove() {
    let pair = Pair::ordered().await;
    let raw = pair.follower.as_ref();
    for size in [100, 10_000] {
        let value = "v".repeat(size);
        pair.follower.insert("k", &value).await.unwrap();
        let _request = send_first_request(&pair.other);
        let unmet = AtomicOp { expect: Expect::Absent, ..AtomicOp::new("k", Edit::Delete) };
        let reading = start_call(raw.write_atomic(unmet, Ack::All, TEST_TIMEOUT));
        pair.follower.remove("k").timeout(TEST_TIMEOUT).await.unwrap();
        let found = reading.result().await.unwrap().1;
        assert_eq!(found, AtomicResult::Unmet(Some(value.as_bytes().into())));
    }
}

#[apply(simulated)]
async fn a_full_table_executes_the_concurrent_calls_of_a_follower_in_their_order() {
    let pair = Pair::with(TableConfig { max_memory: Some(1_000), ..ordered() }).await;
    let table = &pair.follower;
    table.insert("old", &"a".repeat(500)).await.unwrap();
    let _request = send_first_request(&pair.other);
    let refused = start_call(table.insert("new", &"b".repeat(500)));
    let replacing = start_call(table.insert("old", &"c".repeat(500)));
    // A call with another timeout takes another request.
    table.remove("old").timeout(TEST_TIMEOUT).await.unwrap();
    assert_eq!(refused.result().await, Err(Refused::Memory.into()));
    replacing.result().await.unwrap();
    pair.assert_both_have("old", None);
}

#[apply(simulated)]
async fn a_full_leader_refuses_only_the_calls_of_a_shared_request_that_need_memory() {
    let pair = Pair::ordered().await;
    pair.follower.insert("old", "1").await.unwrap();
    pair.nodes[0].set_max_memory(Some(1));
    let _request = send_first_request(&pair.other);
    let refused = start_call(pair.follower.insert("new", &"b".repeat(1_000)));
    let removal = start_call(pair.follower.remove("old"));
    // A call with another timeout takes another request, which must not overtake the removal.
    let later = pair.follower.remove("old").timeout(2 * TEST_TIMEOUT).await.unwrap();
    assert_eq!(later.receipt, None);
    assert_eq!(refused.result().await, Err(Refused::Memory.into()));
    assert!(removal.result().await.unwrap().receipt.is_some());
}

#[apply(simulated)]
async fn a_shared_call_does_not_overtake_a_large_call_that_waits_for_its_turn() {
    let pair = Pair::ordered().await;
    for is_dropped in [false, true] {
        let _request = send_first_request(&pair.other);
        // Without a budget, the large call has to wait as if another thread had the turn.
        while coop::has_budget_remaining() {
            coop::consume_budget().await;
        }
        let large = start_call(pair.follower.insert("k", &"large".repeat(1_000)));
        let small = start_call(pair.follower.insert("k", "small"));
        sleep(Duration::from_millis(10)).await;
        if is_dropped {
            drop(large);
        } else {
            large.result().await.unwrap();
        }
        small.result().await.unwrap();
        assert!(get(&pair.leader, "k").is_some_and(|value| value == "small"));
    }
}

#[apply(simulated)]
async fn a_large_call_does_not_overtake_an_unsent_shared_call() {
    let pair = Pair::ordered().await;
    let value = "large".repeat(1_000);
    let _request = send_first_request(&pair.other);
    let small = start_call(pair.follower.insert("k", "small"));
    pair.follower.insert("k", &value).await.unwrap();
    small.result().await.unwrap();
    pair.assert_both_have("k", Some(&value));
}

/// Keeps the leader's sequencer busy with a long call, until the returned token is cancelled.
async fn block_leader(pair: &Pair) -> (StartedCall<'_, bool>, CancellationToken) {
    let gate = CancellationToken::new();
    let has_begun = CancellationToken::new();
    let tokens = [has_begun.clone(), gate.clone()];
    pair.nodes[0].as_ref().set_procedure("gated", move |_, _| {
        tokens[0].cancel();
        block_on(tokens[1].cancelled());
        Vec::new()
    });
    let long = Call { procedure: "gated", long: true, ..Call::default() };
    let raw = pair.follower.as_ref();
    let call = start_call(async move { raw.call(long, Ack::All, TEST_TIMEOUT).await.is_ok() });
    has_begun.cancelled().await;
    (call, gate)
}

#[apply(simulated)]
async fn dropping_one_call_of_a_shared_request_cancels_only_that_call() {
    let pair = Pair::ordered().await;
    let (long, gate) = block_leader(&pair).await;
    let keys = ["first", "dropped early", "dropped late", "last"];
    let [first, early, late, last] = keys.map(|key| start_call(pair.follower.insert(key, "")));
    drop(early);
    sleep(Duration::from_millis(50)).await;
    drop(late);
    sleep(Duration::from_millis(50)).await;
    gate.cancel();
    assert!(long.result().await);
    assert_eq!(first.result().await.unwrap(), last.result().await.unwrap());
    assert_eq!(keys.map(|key| get(&pair.leader, key).is_some()), [true, false, false, true]);
}

#[apply(simulated)]
async fn a_dropped_call_is_left_out_of_a_shared_request_that_waits_for_a_leader() {
    let pair = Pair::ordered().await;
    let pause = pair.leader.pause();
    let _request = send_first_request(&pair.follower);
    let [kept, dropped] = ["kept", "dropped"].map(|key| start_call(pair.follower.insert(key, "")));
    sleep(Duration::from_millis(300)).await;
    assert_eq!(get(&pair.leader, "kept"), None);
    drop(dropped);
    drop(pause);
    kept.result().await.unwrap();
    pair.assert_both_have("dropped", None);
}

#[apply(simulated)]
async fn the_calls_of_a_shared_request_fail_when_their_table_is_dropped() {
    let pair = Pair::ordered().await;
    let _pause = pair.leader.pause();
    let _request = send_first_request(&pair.follower);
    let calls = (0..40).map(|key| start_call(pair.follower.insert(&key.to_string(), ""))).collect();
    pair.nodes[1].admin().drop_table("t").await.unwrap();
    assert_eq!(results(calls).await, vec![Err(WriteError::TableDropped); 40]);
}

#[apply(simulated)]
async fn each_increment_takes_effect_at_most_once_if_the_leader_crashes() {
    // The leader crashes before it has the requests, after it has executed them, and in between.
    for delay in 0..6 {
        let mut cluster = Cluster::start(3).await;
        open_database(&cluster[0]).await;
        open_database(&cluster[1]).await;
        let counter =
            open_database(&cluster[2]).await.with_ack(Ack::All, TEST_TIMEOUT).counter("k");
        counter.insert(0).await.unwrap();
        assert_eq!(cluster[2].leader(), "n0");
        let calls = (0..100).map(|_| start_call(counter.add(1))).collect();
        sleep(Duration::from_millis(delay)).await;
        cluster.crash(0).await;
        let all = results(calls).await;
        let mut sums: Vec<i64> = all.iter().flatten().copied().collect();
        let uncertain = all.iter().filter(|it| it.as_ref().is_err_and(|it| !it.is_undone()));
        let possible = sums.len()..=sums.len() + uncertain.count();
        assert!(possible.contains(&(counter.add(0).await.unwrap() as usize)), "{all:?}");
        sums.sort_unstable();
        assert!(sums.windows(2).all(|two| two[0] < two[1]), "{all:?}");
    }
}

#[apply(simulated)]
async fn a_shared_request_that_is_repeated_on_a_new_link_is_executed_once() {
    let pair = Pair::with(TableConfig::database(Consistency::Ordered)).await;
    let _third = start("n3", &[&pair.nodes[0]]).await;
    let counter = open_database(&pair.nodes[1]).await.counter("k");
    for delay in 0..6 {
        until("all nodes are linked", || pair.nodes[1].status().links.len() == 2).await;
        sleep(Duration::from_secs(2)).await;
        counter.insert(0).await.unwrap();
        let calls = (0..100).map(|_| start_call(counter.add(1).ack(Ack::Local))).collect();
        sleep(Duration::from_millis(delay)).await;
        pair.nodes[1].admin().cut("n1").unwrap();
        pair.nodes[1].admin().heal();
        let mut sums: Vec<i64> = results(calls).await.into_iter().map(Result::unwrap).collect();
        sums.sort_unstable();
        assert_eq!(sums, (1..=100).collect::<Vec<_>>());
        assert_eq!(counter.get(), Ok(100));
    }
}

async fn send_bytes(table: &RawTable, procedure: &str, argument: &[u8]) -> Result<(), WriteError> {
    table
        .call(Call { procedure, argument, ..Call::default() }, Ack::All, TEST_TIMEOUT)
        .await
        .map(drop)
}

#[apply(simulated)]
async fn a_malformed_shared_request_writes_nothing() {
    let pair = Pair::ordered().await;
    let raw = pair.follower.as_ref();
    let ops = postcard::to_vec(&vec![AtomicOp::new("k", Edit::Add(1))]).unwrap();
    let part = [&(ops.len() as u16).to_le_bytes()[..], &ops].concat();
    let none_cancelled = [0; 4];
    let malformed = [
        vec![0; 3],
        [&part[..], &[1], &none_cancelled].concat(),
        [&part[..], &[255, 255], &none_cancelled].concat(),
        [&part[..], &[3, 0, 255, 255, 127], &none_cancelled].concat(),
        [&part.repeat(33)[..], &none_cancelled].concat(),
    ];
    for argument in &malformed {
        let refused = send_bytes(raw, "tombolo.shared", argument).await;
        assert_eq!(refused, Err(Refused::NoProcedure.into()));
        pair.assert_both_have("k", None);
    }
    let valid = [&part.repeat(32)[..], &none_cancelled].concat();
    send_bytes(raw, "tombolo.shared", &valid).await.unwrap();
    pair.assert_both_have("k", Some("32"));
}

#[cfg(feature = "strict")]
#[apply(simulated)]
async fn a_strict_table_refuses_a_shared_request() {
    let node = crate::common::builder("n1").data_dir("/n1").start().await.unwrap();
    let table = node
        .as_ref()
        .raw_table_with("t", TableConfig::database(Consistency::Strict))
        .await
        .unwrap();
    let one_empty_part = [1, 0, 0, 0, 0, 0, 0];
    let refused = send_bytes(&table, "tombolo.shared", &one_empty_part).await;
    assert_eq!(refused, Err(Refused::NoProcedure.into()));
}

// Races between threads.

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn the_overlapping_writes_of_each_task_keep_their_order_on_many_threads() {
    for config in [TableConfig::last_writer_wins(), ordered()] {
        let pair = Pair::with(config).await;
        let mut tasks = tokio::task::JoinSet::new();
        for task in 0..32 {
            let table = pair.follower.with_ack(Ack::All, 3 * TEST_TIMEOUT);
            tasks.spawn(async move {
                for round in 0..40 {
                    let key = format!("{task} {round}");
                    // Some values are too large for a shared request.
                    let first = "1".repeat(if round % 8 == task % 8 { 3_000 } else { 1 });
                    let (one, two, is_new) = tokio::join!(
                        biased;
                        table.insert(&key, &first),
                        table.insert(&key, "2"),
                        table.insert_new(&key, "3")
                    );
                    one.and(two).unwrap();
                    assert_eq!(is_new, Ok(false));
                    assert!(get(&table, &key).is_some_and(|value| value == "2"));
                }
            });
        }
        timeout(6 * TEST_TIMEOUT, tasks.join_all()).await.expect("a task hangs");
        assert_eq!(pair.leader.len(), 32 * 40);
    }
}
