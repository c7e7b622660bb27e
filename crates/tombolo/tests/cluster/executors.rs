//! Every async method on a thread without Tokio: first dropped, then run to its end.
//! `cargo xtask tidy` checks that no name is missing here.

use crate::backups::options;
use crate::common::{TEST_TIMEOUT, builder};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};
use tombolo::testing::Cluster;
use tombolo::{
    Ack, Bag, Consistency, Database, Definition, Kind, Node, OwnerDown, Policy, StartError,
    StreamId, Table, TableConfig, WriteError,
};
use tombolo_node::Choice;
use tombolo_node::{AtomicOp, Call, Edit, Filter, LeaseId};

/// A timeout so short that every wait sets its timer at once.
const SHORT: Duration = Duration::from_millis(20);

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

#[track_caller]
fn block_on<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let begun = Instant::now();
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        thread::park_timeout(6 * TEST_TIMEOUT);
        assert!(begun.elapsed() < 6 * TEST_TIMEOUT, "the call hangs");
    }
}

/// Polls a future once and drops it, as `select!` does when another branch is ready.
pub fn poll_once<F: Future>(future: F) -> Poll<F::Output> {
    pin!(future).poll(&mut Context::from_waker(Waker::noop()))
}

/// Makes each call twice. It may fail, but must neither panic nor hang.
macro_rules! each {
    ($($call:expr),+ $(,)?) => {$(
        _ = poll_once($call);
        _ = block_on($call);
    )+};
}

fn call_tables(node: &Node, consistency: Consistency) {
    let config = TableConfig { consistency, ..TableConfig::last_writer_wins() };
    let name = format!("table-{consistency}");
    let table =
        block_on(node.open::<Table<u32, u32>>(Definition::from_config(&name, config))).unwrap();
    let mut watch = table.watch();
    let receipt = block_on(table.insert(&0, &0)).unwrap().receipt.unwrap();
    let table = table.with_ack(Ack::All, SHORT);
    each!(table.insert(&1, &1).timeout(SHORT), table.insert(&1, &1).ack(Ack::Count(9)));
    each!(
        table.insert_new(&2, &2),
        table.get_or_insert_with(&3, || 3),
        table.remove(&2),
        table.latest()
    );
    each!(table.resolve(&1, |_| None), table.update(&1, |_| Some(3)));
    each!(table.replace_if(&1, &4, |_| true));
    each!(table.take(&1), watch.next());
    each!(table.batch().insert(&4, &4).unwrap().write(), table.remote_dump("a"));
    each!(
        table.transaction(|_| Ok::<_, WriteError>(())),
        table.acknowledged(receipt).ack(Ack::Count(9))
    );
    each!(table.as_ref().acknowledged(receipt, Ack::Stable, SHORT));
}

fn call_keys(db: &Database) {
    let mut watch = db.watch("watched");
    assert!(poll_once(watch.changed()).is_pending());
    block_on(db.with_ack(Ack::All, TEST_TIMEOUT).counter("watched").add(1)).unwrap();
    assert!(block_on(watch.changed()));
    let value = db.value::<u32>("value");
    each!(value.insert(&1), value.insert_new(&2), value.touch(TEST_TIMEOUT), value.touch(None));
    each!(value.clear(), db.remove("value"), db.latest());
    each!(db.transaction(|_| Ok::<_, WriteError>(())));
    each!(db.counter("counter").add(1), db.counter("counter").insert(1));
    let map = db.map::<u32, i64>("map");
    each!(map.insert(&1, &1), map.add(&1, 1), map.remove(&1));
    each!(db.set::<u32>("set").insert(&1), db.set::<u32>("set").remove(&1));
    let ranks = db.sorted_set::<u32>("ranks");
    each!(ranks.insert(&1, 1.0), ranks.add(&1, 1.0), ranks.remove(&1));
    let [list, other] = ["list", "other"].map(|key| db.list::<u32>(key));
    each!(list.wait_pop_front(SHORT), list.wait_move_front_to(&other, SHORT));
    each!(list.push_back(&1), list.push_front(&2), list.pop_front(), list.pop_back());
    each!(list.move_front_to(&other), list.remove(&1));
    let stream = db.stream::<u32, u32>("stream");
    let id = StreamId::MIN;
    each!(stream.create_group("g"), stream.wait_after(id, 1, SHORT));
    each!(stream.wait_deliver("g", "c", 1, SHORT), stream.push([(&1, &1)]));
    each!(stream.deliver("g", "c", 1), stream.claim("g", "c", 1, SHORT));
    each!(stream.acknowledge("g", id), stream.remove(id), stream.trim(0), stream.remove_group("g"));
    let lock = db.with_ack(Ack::All, TEST_TIMEOUT).lock("lock");
    // With this lease, the next call hangs if a dropped one has kept the lock.
    let lease = 100 * TEST_TIMEOUT;
    each!(lock.try_acquire(lease), lock.acquire(lease));
    each!(block_on(lock.acquire(lease)).unwrap().release());
    assert!(poll_once(block_on(lock.acquire(lease)).unwrap().lost()).is_pending());
}

fn call_raw(db: &Database) {
    let raw = db.as_ref();
    let op = || AtomicOp::new("raw", Edit::Add(1));
    each!(raw.writable(), raw.decongested(), raw.unpaused(), raw.barrier(SHORT));
    each!(raw.read_latest(SHORT, |_| ()));
    each!(raw.transaction(Ack::All, SHORT, |_| Ok::<_, WriteError>(())));
    each!(raw.write(&[op()], Ack::All, SHORT), raw.write_atomic(op(), Ack::All, SHORT));
    each!(raw.call(Call::default(), Ack::All, SHORT), raw.undo("0", Ack::All, SHORT));
    each!(raw.resolve(b"key", Choice::Value(b"1"), None, Ack::All, SHORT));
    each!(raw.watch(Filter::All).with_prompt_expiry().next());
    let mut watch = raw.watch_keys([&b"absent"[..]]);
    _ = poll_once(watch.arrival());
    _ = poll_once(raw.next_outage());
    each!(watch.next_attempt(true));
}

fn call_node(node: &Node) {
    let plain = TableConfig::last_writer_wins;
    each!(
        node.open::<Table<u32, u32>>("t"),
        node.as_ref().raw_table_with("raw", plain()),
        node.open::<Database>("db")
    );
    let hiding = Definition::new("leased").policy(Policy::Newest).owner_down(OwnerDown::Hide);
    if let Ok(table) = block_on(node.open::<Table<u32, u32>>(hiding)) {
        each!(table.lease(TEST_TIMEOUT), async { table.lease(TEST_TIMEOUT).await?.revoke().await });
        each!(table.as_ref().revoke_leases(&[LeaseId::new(1)], Ack::All, SHORT));
    }
    each!(node.open::<Bag<u32, u32>>("bag"));
    each!(node.open::<Bag<u32, u32>>(Definition::from_config(
        "bag",
        TableConfig { kind: Kind::Bag, ..plain() }
    )));
    each!(node.ping("a"), node.ping_all(SHORT), node.wait_for_ready(SHORT));
    each!(node.wait_for_nodes(9, SHORT), node.subscribe("news"), node.admin().save("t"));
    each!(
        node.as_ref().snapshot_tables(&node.as_ref().raw_tables()),
        node.backup(None),
        node.as_ref().wait_while_behind()
    );
    each!(node.as_ref().wait_until_table_known(None));
    let backup = block_on(node.backup(Some("t"))).into_iter().flatten();
    let file: Vec<u8> = backup.flatten().flatten().collect();
    let mut restore = node.restore(options(false, false));
    _ = block_on(restore.feed(&file));
    _ = block_on(restore.finish());
    _ = poll_once(node.events().next());
    _ = poll_once(node.subscriber(0).cut_off());
}

fn call_admin(node: &Node, consistency: Consistency) {
    let admin = node.admin();
    let raw = node.as_ref().admin();
    let config = || TableConfig { consistency, ..TableConfig::last_writer_wins() };
    let table = block_on(node.as_ref().raw_table_with("changed", config())).unwrap();
    each!(admin.alter("changed", config()), raw.alter_with("changed", |it| it));
    #[cfg(feature = "strict")]
    if table.is_strict() {
        each!(raw.reserve(1), raw.create_strict("changed", &config(), None));
        each!(raw.give_number(&table, (1, None)), raw.strict_tables_changed(0));
    }
    each!(admin.drop_table(table.name()));
}

#[test]
fn every_call_works_without_tokio_and_can_be_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes: Vec<Node> = Vec::new();
    for name in ["a", "b", "c"] {
        let join = nodes.first().map(|first| first.status().address);
        let node = builder(name).join(join).data_dir(dir.path().join(name));
        nodes.push(block_on(node.start()).unwrap());
    }
    nodes.iter().for_each(|node| block_on(node.wait_for_nodes(3, TEST_TIMEOUT)).unwrap());
    let strict = cfg!(feature = "strict").then_some(Consistency::Strict);
    for consistency in [Consistency::Eventual, Consistency::Ordered].into_iter().chain(strict) {
        for node in &nodes[..2] {
            let db = block_on(node.open::<Database>(
                Definition::new(&format!("db-{consistency}")).consistency(consistency),
            ));
            let db = db.unwrap().with_ack(Ack::All, SHORT);
            call_keys(&db);
            call_raw(&db);
            call_tables(node, consistency);
        }
        call_admin(&nodes[1], consistency);
    }
    let node = &nodes[1];
    call_node(node);
    each!(node.admin().recover(), node.leave(), node.stopped());
    call_node(node);
}

#[test]
fn no_call_panics_for_a_runtime_that_is_missing_has_ended_or_has_no_timers() {
    let start = || builder("a").on_current_runtime().start();
    assert!(matches!(block_on(start()), Err(StartError::NoRuntime)));
    let node = tokio::runtime::Runtime::new().unwrap().block_on(start()).unwrap();
    let untimed = tokio::runtime::Builder::new_current_thread().build().unwrap();
    assert!(untimed.block_on(node.wait_for_nodes(2, SHORT)).is_err());
    each!(node.subscriber(0).settled(), node.leave(), node.stopped());
}

#[test]
fn the_test_cluster_needs_no_tokio() {
    let mut cluster = block_on(Cluster::start_with(2, |_, node| node));
    each!(Cluster::start(1));
    block_on(cluster.split(&[0]));
    block_on(cluster.heal());
    block_on(cluster.crash(1));
    block_on(cluster.restart(1));
    each!(cluster.settle());
}
