//! Tables whose leader orders every write, written through another node.

use crate::common::on_bytes;
use crate::common::{
    TEST_TIMEOUT, cluster, content, cut_apart, equal, heal_all, open_tables, transact, until, value,
};
use crate::database::pair;
use crate::table_extensions::TableExt;
use crate::table_extensions::dump;
use std::time::Duration;
use tombolo::conflict::ResolveError;
use tombolo::{
    Ack, Acked, Consistency, Definition, Evict, Node, OwnerDown, Policy, Table, TableConfig,
    WriteError,
};
use tombolo_node::Choice;
use tombolo_node::{
    AtomicOp, Call, CollectionType, Edit, Expiry, RawTable, Transaction, TransactionError,
    cluster_time,
};

const HOUR: Duration = Duration::from_secs(3_600);

fn ordered() -> TableConfig {
    TableConfig { consistency: Consistency::Ordered, ..TableConfig::last_writer_wins() }
}

async fn typed() -> (Vec<Node>, Table<u32, u32>, Table<u32, u32>) {
    let (nodes, _) = cluster(2).await;
    let leader =
        nodes[0].open::<Table<_, _>>(Definition::from_config("o", ordered())).await.unwrap();
    let follower =
        nodes[1].open::<Table<_, _>>(Definition::from_config("o", ordered())).await.unwrap();
    (nodes, leader, follower)
}

async fn put(table: &RawTable, key: &[u8], value: &[u8]) -> Acked {
    let op = AtomicOp::new(key, Edit::Put { value: value.into(), expiry: Expiry::Default });
    table.write(&[op], Ack::All, TEST_TIMEOUT).await.unwrap().0
}

/// Checks that the leader, which is the first node, has made all writes.
fn assert_only_the_leader_wrote(nodes: &[Node], name: &str) {
    let writes = |node: &Node| {
        node.status().tables.iter().find(|table| table.name == name).unwrap().writes > 0
    };
    assert_eq!(nodes.iter().map(writes).collect::<Vec<_>>(), [true, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_write_of_a_typed_table_is_made_by_the_leader() {
    let (nodes, leader, follower) = typed().await;
    for table in [&follower, &leader] {
        table.insert(&1, &10).ttl(HOUR).await.unwrap();
        assert!(table.remaining(&1).is_some());
        assert_eq!(table.replace(&1, &11).await, Ok(Some(10)));
        table.insert(&1, &11).await.unwrap();
        assert_eq!(table.remaining(&1), None);
        table.touch(&1, HOUR).await.unwrap();
        assert!(table.remaining(&1).is_some());
        assert_eq!(table.touch(&99, HOUR).await.unwrap().receipt, None);
        assert_eq!(table.replace(&2, &20).await, Ok(None));
        table.insert_many((3..10).map(|key| (key, 10 * key))).await.unwrap();
        assert!(table.remove(&2).await.unwrap().receipt.is_some());
        assert_eq!(table.remove(&2).await.unwrap().receipt, None);
        table.remove_many([3, 4, 99]).await.unwrap();
        for (key, value) in [(5, 50), (6, 60), (7, 0)] {
            table.compare_and_set(&key, Some(&value), None).await.unwrap();
        }
        let batch = table.batch().remove(&8).unwrap().insert(&12, &120).unwrap();
        batch.insert_until(&13, &130, cluster_time() + HOUR).unwrap().write().await.unwrap();
        assert!(table.remaining(&13).is_some());
        assert_eq!(table.take(&9).await, Ok(Some(90)));
        for node in [&follower, &leader] {
            let mut left = dump(node.iter());
            left.sort_unstable();
            assert_eq!(left, [(1, 11), (7, 70), (12, 120), (13, 130)]);
        }
    }
    assert_only_the_leader_wrote(&nodes, "o");
}

/// The leader executes these writes, so they cannot conflict. `update` is left out: it compares and
/// swaps, and may fail with `Refused::Contended` beside a writer that never pauses.
#[tokio::test(flavor = "multi_thread")]
async fn a_hot_key_on_the_leader_makes_no_write_of_a_follower_fail() {
    let (_nodes, leader, follower) = typed().await;
    let noise = async {
        for number in 0..u32::MAX {
            leader.insert(&1, &number).ack(Ack::Local).await.unwrap();
            tokio::task::yield_now().await;
        }
    };
    let writes = async {
        for _ in 0..5 {
            follower.insert(&1, &0).await.unwrap();
            follower.touch(&1, HOUR).await.unwrap();
            follower.remove(&1).await.unwrap();
            follower.batch().remove(&1).unwrap().write().await.unwrap();
        }
    };
    tokio::select! { () = writes => {} () = noise => {} }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_typed_write_waits_for_the_end_of_a_pause() {
    let (_nodes, leader, follower) = typed().await;
    let pause = follower.as_ref().pause();
    let early = follower.insert(&1, &1).timeout(Duration::from_millis(50)).await;
    assert_eq!(early, Err(WriteError::Paused));
    let (written, ()) = tokio::join!(follower.insert(&2, &2), async { drop(pause) });
    written.unwrap();
    assert_eq!(dump(leader.iter()), [(2, 2)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_that_cannot_wait_are_refused() {
    let (nodes, _) = cluster(2).await;
    let tables = open_tables(&nodes, "o", &ordered()).await;
    put(&tables[1], b"k", b"kept").await;
    for table in &tables {
        assert_eq!(table.insert(b"k", b"", None), Err(WriteError::Ordered));
        assert_eq!(table.remove(b"k"), Err(WriteError::Ordered));
        assert_eq!(table.batch().remove(b"k").write(), Err(WriteError::Ordered));
    }
    assert_eq!(transact(&tables[1], |at| at.delete(b"k")), Err(WriteError::NotLeader));
    assert_eq!(value(&tables[0], b"k"), Some(b"kept".to_vec()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_record_is_owned_by_its_requester() {
    let (mut nodes, _) = cluster(2).await;
    let hide = TableConfig { policy: Policy::Newest, owner_down: OwnerDown::Hide, ..ordered() };
    let tables = open_tables(&nodes, "o", &hide).await;
    put(&tables[0], b"of the leader", b"").await;
    put(&tables[1], b"of the follower", b"").await;
    nodes.pop().unwrap().leave().await;
    until("it is hidden", || content(&tables[0]) == [(b"of the leader".to_vec(), vec![])]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_write_of_a_database_is_made_by_the_leader_and_can_be_restored() {
    let (nodes, [_, shop]) = pair(Consistency::Ordered).await;
    shop.counter("visits").insert(5).await.unwrap();
    assert_eq!(shop.counter("visits").add(2).await, Ok(7));
    shop.map::<String, i64>("cart").insert("apples", &3).await.unwrap();
    shop.map::<String, i64>("cart").insert("pears", &1).await.unwrap();
    assert_eq!(shop.map::<String, i64>("cart").add("apples", 1).await, Ok(4));
    shop.set::<String>("likes").insert("ada").await.unwrap();
    shop.set::<String>("likes").insert("bob").await.unwrap();
    shop.sorted_set::<String>("board").insert("ada", 1.0).await.unwrap();
    shop.sorted_set::<String>("board").insert("bob", 1.0).await.unwrap();
    assert_eq!(shop.sorted_set::<String>("board").add("ada", 0.5).await, Ok(1.5));
    for was_there in [true, false] {
        assert_eq!(shop.map::<String, String>("cart").remove("pears").await, Ok(was_there));
        assert_eq!(shop.set::<String>("likes").remove("bob").await, Ok(was_there));
        assert_eq!(shop.sorted_set::<String>("board").remove("bob").await, Ok(was_there));
    }
    let file = crate::backups::file(&nodes[1], None).await;
    for key in ["visits", "cart", "likes", "board"] {
        assert_eq!(shop.remove(key).await, Ok(true));
    }
    assert_eq!(shop.as_ref().read_transaction(|at| at.keys()), 0);

    crate::backups::restored(&nodes[1], &file, false).await;
    assert_eq!(shop.counter("visits").get(), Ok(7));
    assert_eq!(shop.map::<String, i64>("cart").to_vec(), Ok(vec![("apples".into(), 4)]));
    assert_eq!(shop.set::<String>("likes").to_vec(), Ok(vec!["ada".to_owned()]));
    assert_eq!(shop.sorted_set::<String>("board").range(0..9), Ok(vec![("ada".to_owned(), 1.5)]));
    assert_only_the_leader_wrote(&nodes, "shop");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_resolves_and_undoes_conflicts() {
    let (nodes, _) = cluster(2).await;
    // With `last_writer_wins`, the leader might merge first, and then be the only node with an
    // entry in its conflict log.
    let decides = TableConfig { policy: Policy::Newest, ..ordered() };
    let decides = open_tables(&nodes, "decides", &decides).await;
    let keeps = TableConfig { policy: Policy::MergeOnly, ..ordered() };
    let keeps = open_tables(&nodes, "keeps", &keeps).await;
    cut_apart(&nodes[..1], &nodes[1..]);
    until("they are apart", || nodes.iter().all(|node| node.status().links.is_empty())).await;
    for tables in [&decides, &keeps] {
        put(&tables[0], b"k", b"one").await;
        put(&tables[1], b"k", b"two").await;
    }
    heal_all(&nodes);
    equal(&decides).await;
    equal(&keeps).await;

    until("the merge is noted", || !decides[1].conflicts().is_empty()).await;
    let noted = decides[1].conflicts().remove(0);
    decides[1].undo(&noted.id, Ack::All, TEST_TIMEOUT).await.unwrap();
    assert!(decides.iter().all(|table| value(table, b"k") == noted.lost[0].value));
    let again = decides[1].undo(&noted.id, Ack::All, TEST_TIMEOUT).await;
    assert_eq!(again, Err(ResolveError::Changed("k".to_owned())));

    let older = keeps[1].siblings(b"k").remove(0);
    keeps[1].resolve(b"k", Choice::Take(&older.dot), None, Ack::All, TEST_TIMEOUT).await.unwrap();
    for table in &keeps {
        assert_eq!((value(table, b"k"), table.siblings(b"k").len()), (older.value.clone(), 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_of_100_000_elements_passes_through_a_follower() {
    let (_nodes, [leader, follower]) = pair(Consistency::Ordered).await;
    let follower = follower.with_ack(Ack::All, HOUR);
    // Each insert opens the set again, and so reads the transaction's own writes.
    let fill = |at: &mut Transaction<'_>| {
        for number in 0..100_000_u32 {
            at.set_mut(b"set")?.insert(&number.to_be_bytes())?;
        }
        Ok::<_, WriteError>(
            at.rename(b"set", b"renamed")? && at.elements(b"set", CollectionType::Set)?.is_empty(),
        )
    };
    assert_eq!(on_bytes(&follower, fill).await, Ok(true));
    assert_eq!(
        [&leader, &follower].map(|it| it.set::<String>("renamed").len()),
        [Ok(100_000), Ok(100_000)]
    );
    assert_eq!(follower.remove("renamed").await, Ok(true));
    until("the elements are freed", || leader.as_ref().is_empty() && follower.as_ref().is_empty())
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_evicts_for_the_writes_of_a_follower() {
    let (nodes, _) = cluster(2).await;
    let small = TableConfig { evict: Evict::AllKeysLru, max_memory: Some(100_000), ..ordered() };
    let tables = open_tables(&nodes, "o", &small).await;
    for key in 0..50 {
        put(&tables[1], &[key], &[key; 10_000]).await;
        assert!(value(&tables[1], &[key]).is_some());
    }
    equal(&tables).await;
    assert!((1..=10).contains(&tables[1].len()), "{}", tables[1].len());
    assert_eq!(nodes[0].as_ref().memory().evicted as usize + tables[1].len(), 50);
    assert_only_the_leader_wrote(&nodes, "o");
}

/// The usual rate limiter. Returns true if the counter has an expiry.
fn limit(at: &mut Transaction<'_>, key: &[u8]) -> Result<bool, TransactionError> {
    if at.add(key, 1)? == 1 {
        at.set_expiry(key, Some(at.now() + Duration::from_millis(2)))?;
    }
    Ok(at.value(key, |value| value.expires().is_some()))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_counter_never_outlives_its_expiry() {
    let (nodes, [leader, follower]) = pair(Consistency::Ordered).await;
    nodes[0].as_ref().set_procedure("limit", |at, key| vec![limit(at, key).unwrap().into()]);
    for _ in 0..50 {
        assert_eq!(
            on_bytes(&follower, |at| Ok::<_, WriteError>(limit(at, b"proposed")?)).await,
            Ok(true)
        );
        for (argument, long) in [(&b"long"[..], true), (b"short", false)] {
            let call = Call { procedure: "limit", argument, long, ..Call::default() };
            assert_eq!(
                *follower.as_ref().call(call, Ack::Local, TEST_TIMEOUT).await.unwrap().1,
                [1]
            );
        }
    }
    for _ in 0..5_000 {
        assert!(transact(leader.as_ref(), |at| limit(at, b"local")).unwrap().1);
    }
    until("all counters have expired", || leader.as_ref().read_transaction(|at| at.keys()) == 0)
        .await;
}
