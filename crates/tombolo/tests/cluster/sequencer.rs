//! The order of requests. Every test runs on both back ends: the leases, and the log.

use crate::common::{TEST_TIMEOUT, builder, until, until_healthy};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tombolo::status::ClusterState;
use tombolo::{Ack, Consistency, Node, Refused, TableConfig, WriteError};
use tombolo_io::task::block_on;
use tombolo_node::{Call, RawTable, Transaction};

/// Makes two tests of each function, which gets a cluster.
macro_rules! on_both {
    ($($test:ident),* $(,)?) => {
        on_both!(leases, Ordered: $($test)*);
        on_both!(log, Strict: $($test)*);
    };
    ($backend:ident, $consistency:ident: $($test:ident)*) => {
        mod $backend {
            $(#[tombolo_world::apply(tombolo_world::simulated)]
            async fn $test() {
                super::$test(super::Cluster::start(tombolo::Consistency::$consistency).await).await;
            })*
        }
    };
}

on_both!(
    calls_wait_behind_a_long_one_in_the_order_in_which_they_came,
    a_read_does_not_wait_for_a_long_call,
    a_long_call_takes_effect_once_although_the_leader_gets_a_new_link,
    a_call_whose_caller_has_left_is_not_executed,
    a_watched_key_must_not_come_and_go_while_its_call_waits,
    a_watch_sees_the_call_just_before_its_own,
    a_full_table_refuses_only_writes_that_need_memory,
    a_procedure_that_panics_or_is_missing_changes_nothing,
    a_call_that_hangs_is_cancelled_and_the_next_one_runs,
    calls_that_hang_take_few_threads_however_often_they_are_repeated,
    garbage_collection_frees_an_expired_collection_on_all_nodes,
);

/// The limit of the table, in bytes.
const TABLE_LIMIT: usize = 64 << 10;

type CallResult = Result<String, WriteError>;

/// Three nodes with one table. The leader is the first.
struct Cluster {
    nodes: Vec<Node>,
    tables: Vec<RawTable>,
    /// Opens the gate of the procedure `gated` for good when it is dropped.
    gate: Option<DropGuard>,
    /// Number of runs of that procedure that have begun.
    begun: Arc<AtomicUsize>,
}

/// Appends the first byte of the argument to the key `log`, and returns the whole log.
fn append(at: &mut Transaction<'_>, argument: &[u8]) -> Vec<u8> {
    at.append(b"log", &argument[..1]).unwrap();
    at.get(b"log").unwrap().unwrap()
}

async fn call(table: &RawTable, call: Call<'_>) -> CallResult {
    let (_, answer) = table.call(call, Ack::All, TEST_TIMEOUT).await?;
    Ok(String::from_utf8(answer.to_vec()).unwrap())
}

fn short<'a>(procedure: &'a str, argument: &'a [u8]) -> Call<'a> {
    Call { procedure, argument, ..Call::default() }
}

async fn read(table: &RawTable, key: &str) -> Option<String> {
    let value = table.read_latest(TEST_TIMEOUT, |at| at.get(key.as_bytes())).await;
    value.unwrap().unwrap().map(|bytes| String::from_utf8(bytes).unwrap())
}

impl Cluster {
    async fn start(consistency: Consistency) -> Cluster {
        let mut nodes: Vec<Node> = Vec::new();
        for name in ["n1", "n2", "n3"] {
            let node = builder(name)
                .join(nodes.first().map(|first| first.status().address))
                .data_dir(format!("/{name}"))
                .ping_interval(Duration::from_millis(100))
                .node_timeout(Duration::from_secs(1));
            nodes.push(node.start().await.unwrap());
        }
        until_healthy(&nodes).await;
        let max_memory = Some(TABLE_LIMIT as u64);
        let config = TableConfig { max_memory, ..TableConfig::database(consistency) };
        let mut tables = crate::common::open_tables(&nodes, "t", &config).await;
        let (gate, begun) = set_procedures(&nodes);
        let voters = |node: &Node| node.status().strict.map(|group| group.nodes.len());
        let is_settled = |node: &Node| voters(node).is_none_or(|voters| voters == 3);
        for table in &tables {
            call(table, short("who", b"")).await.unwrap();
        }
        until("all nodes have a member id", || nodes.iter().all(is_settled)).await;
        let leader: usize = call(&tables[0], short("who", b"")).await.unwrap().parse().unwrap();
        nodes.swap(0, leader);
        tables.swap(0, leader);
        Cluster { nodes, tables, gate: Some(gate), begun }
    }

    /// Begins a long call that appends `0`, and stays in its procedure until the gate opens.
    async fn block_sequencer(&self) -> JoinHandle<CallResult> {
        let table = self.tables[1].clone();
        let long = Call { long: true, ..short("gated", b"0") };
        let running = tokio::spawn(async move { call(&table, long).await });
        until("the long call runs", || self.begun.load(SeqCst) > 0).await;
        running
    }

    /// Runs `calls` until the leader holds a large call of another node, or none any more.
    async fn until_queued<T>(&self, is_queued: bool, calls: impl Future<Output = T>) {
        let holds = || (self.nodes[0].as_ref().memory().clients >= LARGE.len() as u64) == is_queued;
        let has_changed = async {
            until("the leader's queue has changed", holds).await;
            // The memory use also includes a call that is still arriving.
            tokio::time::sleep(Duration::from_millis(500)).await;
        };
        tokio::select! {
            biased;
            _ = calls => panic!("a call has overtaken the long one"),
            () = has_changed => {}
        }
    }
}

/// An argument so large that the memory use of the leader shows whether the call is queued.
static LARGE: [u8; 1 << 20] = [b'L'; 1 << 20];

fn set_procedures(nodes: &[Node]) -> (DropGuard, Arc<AtomicUsize>) {
    let gate = CancellationToken::new();
    let begun = Arc::new(AtomicUsize::new(0));
    for (number, node) in nodes.iter().enumerate() {
        let gate = gate.clone();
        let begun = Arc::clone(&begun);
        node.as_ref().set_procedure("gated", move |at, argument| {
            let log = append(at, argument);
            begun.fetch_add(1, SeqCst);
            block_on(gate.cancelled());
            log
        });
        node.as_ref().set_procedure("append", append);
        node.as_ref().set_procedure("who", move |_, _| number.to_string().into_bytes());
        node.as_ref()
            .set_procedure("put", |at, value| at.put(b"k", value, None).map(|()| vec![]).unwrap());
        node.as_ref().set_procedure("delete", |at, _| at.delete(b"k").map(|_| vec![]).unwrap());
        node.as_ref().set_procedure("panic", |at, _| panic!("after {:?}", append(at, b"!")));
    }
    (gate.drop_guard(), begun)
}

/// Polls two futures in their order, until both are done.
async fn in_order<A, B>(one: impl Future<Output = A>, two: impl Future<Output = B>) -> (A, B) {
    tokio::join!(biased; one, two)
}

async fn calls_wait_behind_a_long_one_in_the_order_in_which_they_came(mut cluster: Cluster) {
    let first = cluster.block_sequencer().await;
    let gate = cluster.gate.take();
    let [leader, follower, _] = &cluster.tables[..] else { unreachable!() };
    let mut second = std::pin::pin!(call(follower, short("append", &LARGE)));
    cluster.until_queued(true, &mut second).await;
    let third = call(leader, Call { long: true, ..short("append", b"3") });
    let later = in_order(third, call(leader, short("append", b"4")));
    let ((third, fourth), ()) = in_order(later, async { drop(gate) }).await;
    let answers = [first.await.unwrap(), second.await, third, fourth];
    assert_eq!(answers.map(Result::unwrap), ["0", "0L", "0L3", "0L34"]);
}

async fn a_read_does_not_wait_for_a_long_call(mut cluster: Cluster) {
    call(&cluster.tables[2], short("append", b"a")).await.unwrap();
    let long = cluster.block_sequencer().await;
    for table in &cluster.tables {
        assert_eq!(read(table, "log").await.as_deref(), Some("a"));
    }
    cluster.gate = None;
    assert_eq!(long.await.unwrap().as_deref(), Ok("a0"));
    for table in &cluster.tables {
        assert_eq!(read(table, "log").await.as_deref(), Some("a0"));
    }
}

async fn a_long_call_takes_effect_once_although_the_leader_gets_a_new_link(mut cluster: Cluster) {
    // The leader of a strict table then opens a new epoch. Depending on the timing, the batch of
    // the old epoch is still proposed.
    for calls in 1..=12 {
        let (gate, begun) = set_procedures(&cluster.nodes);
        cluster.begun = begun;
        let long = cluster.block_sequencer().await;
        cluster.nodes[0].admin().cut(cluster.nodes[2].name()).unwrap();
        cluster.nodes[0].admin().heal();
        tokio::time::sleep(Duration::from_millis(500)).await;
        drop(gate);
        assert_eq!(long.await.unwrap(), Ok("0".repeat(calls)));
        until_healthy(&cluster.nodes).await;
    }
}

async fn a_call_whose_caller_has_left_is_not_executed(mut cluster: Cluster) {
    let long = cluster.block_sequencer().await;
    let own = call(&cluster.tables[0], short("append", b"x"));
    let of_peer = call(&cluster.tables[2], short("append", &LARGE));
    cluster.until_queued(true, in_order(own, of_peer)).await;
    cluster.until_queued(false, std::future::pending::<()>()).await;
    cluster.gate = None;
    long.await.unwrap().unwrap();
    assert_eq!(call(&cluster.tables[2], short("append", b"1")).await.as_deref(), Ok("01"));
}

/// Queues `before` and then a call that watches the key `k`. Returns the result of that call.
async fn watched_behind(mut cluster: Cluster, before: [Call<'_>; 2]) -> CallResult {
    let _long = cluster.block_sequencer().await;
    let gate = cluster.gate.take();
    let table = &cluster.tables[0];
    let watch = table.watch_keys([&b"k"[..]]);
    let watches = [&watch];
    let watched = call(table, Call { unless_changed: &watches, ..short("append", b"w") });
    let calls = in_order(in_order(call(table, before[0]), call(table, before[1])), watched);
    let (((one, two), watched), ()) = in_order(calls, async { drop(gate) }).await;
    one.and(two).unwrap();
    watched
}

async fn a_watched_key_must_not_come_and_go_while_its_call_waits(cluster: Cluster) {
    // A long call is committed by itself.
    let before = [short("put", b"v"), Call { long: true, ..short("delete", b"") }];
    assert_eq!(watched_behind(cluster, before).await, Err(Refused::Changed.into()));
}

async fn a_watch_sees_the_call_just_before_its_own(cluster: Cluster) {
    let before = [short("who", b""), short("put", b"v")];
    assert_eq!(watched_behind(cluster, before).await, Err(Refused::Changed.into()));
}

async fn a_full_table_refuses_only_writes_that_need_memory(cluster: Cluster) {
    let table = &cluster.tables[1];
    let large_value = &LARGE[..TABLE_LIMIT * 3 / 4];
    call(table, short("put", large_value)).await.unwrap();
    let too_much = call(table, short("put", &LARGE[..TABLE_LIMIT])).await;
    assert_eq!(too_much, Err(Refused::Memory.into()));
    // The table has no memory for this value in addition to the value that it replaces.
    call(table, short("put", large_value)).await.unwrap();
    call(table, short("delete", b"")).await.unwrap();
    assert_eq!(read(table, "k").await, None);
}

async fn a_procedure_that_panics_or_is_missing_changes_nothing(cluster: Cluster) {
    for table in &cluster.tables[..2] {
        for long in [false, true] {
            let panicked = call(table, Call { long, ..short("panic", b"") }).await;
            assert_eq!(panicked, Err(Refused::Panicked.into()));
            let missing = call(table, Call { long, ..short("missing", b"") }).await;
            assert_eq!(missing, Err(Refused::NoProcedure.into()));
        }
    }
    assert_eq!(call(&cluster.tables[2], short("append", b"1")).await.as_deref(), Ok("1"));
}

async fn a_call_that_hangs_is_cancelled_and_the_next_one_runs(mut cluster: Cluster) {
    let long = cluster.block_sequencer().await;
    let next = call(&cluster.tables[2], short("append", b"1")).await;
    assert_eq!(next.as_deref(), Ok("1"));
    assert_eq!(long.await.unwrap(), Err(Refused::Overdue.into()));
    assert_eq!(cluster.nodes[0].status().cluster_state, ClusterState::Stuck);
    cluster.gate = None;
    until_healthy(&cluster.nodes).await;
    assert_eq!(read(&cluster.tables[0], "log").await.as_deref(), Some("1"));
}

async fn calls_that_hang_take_few_threads_however_often_they_are_repeated(mut cluster: Cluster) {
    let long = Call { long: true, ..short("gated", b"0") };
    for _ in 0..13 {
        call(&cluster.tables[1], long).await.unwrap_err();
    }
    assert!(cluster.begun.load(SeqCst) <= 12, "four on each node that has led");
    cluster.gate = None;
    until_healthy(&cluster.nodes).await;
    assert_eq!(call(&cluster.tables[1], long).await.as_deref(), Ok("0"));
}

async fn garbage_collection_frees_an_expired_collection_on_all_nodes(cluster: Cluster) {
    let fill = |at: &mut Transaction<'_>| {
        (0..50).try_for_each(|member| at.set_mut(b"set")?.insert(&[member]).map(drop))?;
        let soon = at.now() + Duration::from_millis(200);
        at.set_expiry(b"set", Some(soon)).map_err(WriteError::from)
    };
    cluster.tables[1].transaction(Ack::All, TEST_TIMEOUT, fill).await.unwrap();
    until("no record is left", || cluster.tables.iter().all(RawTable::is_empty)).await;
}
