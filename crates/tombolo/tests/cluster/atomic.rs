//! Atomic operations over real sockets: every node sends requests, and the leader executes them.

use crate::common::{
    TEST_TIMEOUT, cluster, cut_apart, equal, heal_all, transact, until, until_healthy, value,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;
use tombolo::{Ack, Database, OwnerDown, Policy, TableConfig, WriteError};
use tombolo_node::{
    AtomicOp, AtomicResult, Edit, Expect, Expiry, RawTable, TransactionError, cluster_time,
};

fn put(key: &str, value: &str, expect: Expect) -> AtomicOp {
    let edit = Edit::Put { value: value.as_bytes().into(), expiry: Expiry::Default };
    AtomicOp { key: key.as_bytes().to_vec(), expect, edit, return_previous: true }
}

fn add(key: &str, by: i64) -> AtomicOp {
    let expect = Expect::Anything;
    let edit = Edit::Add(by);
    AtomicOp { key: key.as_bytes().to_vec(), expect, edit, return_previous: false }
}

async fn run(table: &RawTable, op: AtomicOp) -> Result<AtomicResult, WriteError> {
    table.write_atomic(op, Ack::All, TEST_TIMEOUT).await.map(|(_, result)| result)
}

fn returned(result: AtomicResult) -> Option<String> {
    let (AtomicResult::Done(returned) | AtomicResult::Unmet(returned)) = result;
    returned.map(|returned| String::from_utf8_lossy(&returned).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_many_concurrent_inserts_of_a_key_succeeds() {
    let (_nodes, tables) = cluster(3).await;
    let mut tasks = tokio::task::JoinSet::new();
    for (at, table) in tables.iter().enumerate() {
        for client in 0..20 {
            let table = table.clone();
            tasks.spawn(async move {
                let value = format!("{at}/{client}");
                (value.clone(), run(&table, put("k", &value, Expect::Absent)).await.unwrap())
            });
        }
    }
    let all = tasks.join_all().await;
    let won: Vec<_> = all.iter().filter(|(_, o)| matches!(o, AtomicResult::Done(_))).collect();
    assert_eq!(won.len(), 1, "{all:?}");
    for (_, result) in all.iter().filter(|(_, o)| matches!(o, AtomicResult::Unmet(_))) {
        assert_eq!(returned(result.clone()).as_ref(), Some(&won[0].0));
    }
    for table in &tables {
        assert_eq!(
            value(table, b"k"),
            Some(won[0].0.clone().into_bytes()),
            "the write waits for the requester"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn increments_from_all_nodes_add_up_and_return_distinct_values() {
    let (_nodes, tables) = cluster(3).await;
    let mut tasks = tokio::task::JoinSet::new();
    for table in &tables {
        for _ in 0..4 {
            let table = table.clone();
            tasks.spawn(async move {
                let mut results = Vec::new();
                for _ in 0..50 {
                    results.extend(returned(run(&table, add("n", 1)).await.unwrap()));
                }
                results
            });
        }
    }
    let mut results: Vec<u64> =
        tasks.join_all().await.concat().iter().map(|digits| digits.parse().unwrap()).collect();
    results.sort_unstable();
    assert_eq!(results, (1..=600).collect::<Vec<u64>>());
    equal(&tables).await;
    assert_eq!(value(&tables[2], b"n"), Some(b"600".to_vec()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_sees_the_earlier_writes_of_its_requester() {
    let (_nodes, tables) = cluster(2).await;
    for round in 0..200 {
        let key = format!("k{round}");
        tables[1].insert(key.as_bytes(), b"5", None).unwrap();
        assert_eq!(returned(run(&tables[1], add(&key, 1)).await.unwrap()).as_deref(), Some("6"));
    }
}

/// Increments that one client made, one after the other.
#[derive(Default)]
struct Counted {
    sure: u64,
    /// Number of increments without a reply. Each of them counts once or not at all.
    uncertain: u64,
}

/// Increases a number until `asking` is false.
fn count_while(asking: &Arc<AtomicBool>, table: &RawTable) -> JoinHandle<Counted> {
    let asking = Arc::clone(asking);
    let table = table.clone();
    tokio::spawn(async move {
        let mut counted = Counted::default();
        while asking.load(Ordering::Relaxed) {
            match run(&table, add("n", 1)).await {
                Ok(_) => counted.sure += 1,
                Err(WriteError::Uncertain { .. } | WriteError::Timeout(_)) => {
                    counted.uncertain += 1
                }
                Err(WriteError::NoLeader) => {}
                Err(error) => panic!("{error}"),
            }
        }
        counted
    })
}

fn number(table: &RawTable) -> u64 {
    let digits = value(table, b"n").map(|value| String::from_utf8(value).unwrap());
    digits.map_or(0, |digits| digits.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_counted_twice_or_lost_while_leaders_end() {
    let (mut nodes, mut tables) = cluster(4).await;
    let last = tables.pop().unwrap();
    let asking = Arc::new(AtomicBool::new(true));
    let counting = count_while(&asking, &last);
    for _ in 0..2 {
        let before = number(&last);
        until("it counts on", || number(&last) > before + 20).await;
        tables.remove(0);
        // The node ends without a goodbye, as its process would.
        drop(nodes.remove(0));
    }
    let before = number(&last);
    until("it counts on", || number(&last) > before + 20).await;
    asking.store(false, Ordering::Relaxed);
    let Counted { sure, uncertain } = counting.await.unwrap();
    let found = number(&last);
    assert!(sure <= found && found <= sure + uncertain, "{sure} + {uncertain}, counted {found}");
}

#[tokio::test(flavor = "multi_thread")]
async fn increments_count_once_when_their_leader_is_cut_off() {
    let (nodes, _) = cluster(3).await;
    let mut tables = Vec::new();
    for node in &nodes {
        // Only in these tables do the increments of both sides add up.
        tables.push(node.open::<Database>("shop").await.unwrap().as_ref().clone());
    }
    let asking = Arc::new(AtomicBool::new(true));
    let clients = tables.iter().cycle().take(24);
    let clients: Vec<_> = clients.map(|table| count_while(&asking, table)).collect();
    for cut_off in [0, 1, 2, 0] {
        let before = number(&tables[cut_off]);
        until("they count on", || number(&tables[cut_off]) > before + 100).await;
        let others = (0..3).filter(|at| *at != cut_off);
        others.for_each(|at| cut_apart(&nodes[cut_off..=cut_off], &nodes[at..=at]));
        until("it is alone", || nodes[cut_off].status().links.is_empty()).await;
        heal_all(&nodes);
        until_healthy(&nodes).await;
    }
    asking.store(false, Ordering::Relaxed);
    let mut sure = 0;
    let mut uncertain = 0;
    for client in clients {
        let counted = client.await.unwrap();
        sure += counted.sure;
        uncertain += counted.uncertain;
    }
    equal(&tables).await;
    let found = number(&tables[0]);
    assert!(sure <= found && found <= sure + uncertain, "{sure} + {uncertain}, counted {found}");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_side_has_a_leader_and_the_merge_resolves_the_writes_of_both() {
    let (nodes, tables) = cluster(3).await;
    run(&tables[2], put("k", "whole", Expect::Absent)).await.unwrap();
    cut_apart(&nodes[..1], &nodes[1..]);
    until("they are apart", || nodes[1].status().links.len() == 1).await;
    for (table, text) in [(&tables[0], "left"), (&tables[2], "right")] {
        let done = run(table, put("new", text, Expect::Absent)).await.unwrap();
        assert_eq!(done, AtomicResult::Done(None));
    }
    nodes.iter().for_each(|node| node.admin().heal());
    until_healthy(&nodes).await;
    equal(&tables).await;
    let unmet = run(&tables[1], put("new", "late", Expect::Absent)).await.unwrap();
    assert!(matches!(unmet, AtomicResult::Unmet(Some(_))), "{unmet:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn conditions_and_numbers_are_checked_for_requests_from_any_node() {
    let (_nodes, tables) = cluster(2).await;
    for (round, table) in tables.iter().enumerate() {
        let key = format!("k{round}");
        assert_eq!(returned(run(table, put(&key, "a", Expect::Absent)).await.unwrap()), None);
        let expected = Expect::Value(b"b".as_slice().into());
        let unmet = run(table, put(&key, "c", expected)).await.unwrap();
        assert_eq!(returned(unmet).as_deref(), Some("a"));
        let expected = Expect::Value(b"a".as_slice().into());
        assert_eq!(
            returned(run(table, put(&key, "c", expected)).await.unwrap()).as_deref(),
            Some("a")
        );
        let refused = run(table, add(&key, 1)).await.unwrap_err();
        assert_eq!(refused, WriteError::from(TransactionError::NotAnInteger));
        assert_eq!(value(table, key.as_bytes()), Some(b"c".to_vec()));
    }
}

/// The leader executes the requests. The records belong to the nodes that sent them.
#[tokio::test(flavor = "multi_thread")]
async fn records_written_for_other_nodes_stay_visible_when_the_leader_is_gone() {
    let (nodes, _) = cluster(3).await;
    let hide = TableConfig {
        policy: Policy::Newest,
        owner_down: OwnerDown::Hide,
        ..TableConfig::last_writer_wins()
    };
    let mut tables = Vec::new();
    for node in &nodes {
        tables.push(node.as_ref().raw_table_with("sessions", hide.clone()).await.unwrap());
    }
    run(&tables[2], put("ada", "of n3", Expect::Absent)).await.unwrap();
    run(&tables[2], add("count", 3)).await.unwrap();
    run(&tables[0], put("bob", "of n1", Expect::Absent)).await.unwrap();
    // A change of the expiry alone keeps the owner.
    let hour = Some(cluster_time() + Duration::from_secs(3_600));
    let expire = |table: &RawTable, key: &[u8]| {
        transact(table, |at| at.set_expiry(key, hour)).unwrap().0.unwrap()
    };
    let receipts = [expire(&tables[0], b"ada"), expire(&tables[1], b"bob")];
    for (table, receipt) in tables.iter().zip(receipts) {
        table.acknowledged(receipt, Ack::All, TEST_TIMEOUT).await.unwrap();
    }
    cut_apart(&nodes[..1], &nodes[1..]);
    for table in &tables[1..] {
        until("n1's record is hidden", || value(table, b"bob").is_none()).await;
        assert_eq!(value(table, b"ada").as_deref(), Some(&b"of n3"[..]));
        assert_eq!(value(table, b"count").as_deref(), Some(&b"3"[..]));
    }
    until("n1 sees only its own", || value(&tables[0], b"ada").is_none()).await;
    assert!(value(&tables[0], b"bob").is_some() && value(&tables[0], b"count").is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_too_few_nodes_have_is_a_timeout_on_every_node() {
    let (_nodes, tables) = cluster(2).await;
    // The first request waits for a leader, which must not count for the timeout below.
    run(&tables[1], put("first", "", Expect::Anything)).await.unwrap();
    for (at, table) in tables.iter().enumerate() {
        let key = at.to_string();
        let op = put(&key, "1", Expect::Anything);
        let done = table.write_atomic(op, Ack::Count(3), Duration::from_secs(2)).await;
        assert!(matches!(done, Err(WriteError::Timeout(_))), "node {at}: {done:?}");
        assert_eq!(value(table, key.as_bytes()), Some(b"1".to_vec()), "the write stays");
    }
}
