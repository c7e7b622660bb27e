//! The handles of a database: types, expiry, queues and locks.

use crate::common::{TEST_TIMEOUT, cluster, cut_apart, until};
use crate::database::pair;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use tokio::task::JoinSet;
use tombolo::{Ack, Consistency, Database, Table, TableConfig, WriteError};
use tombolo_world::{apply, simulated};

const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Job {
    id: u32,
}

#[apply(simulated)]
async fn a_write_gives_a_key_of_any_type_its_expiry_only_once() {
    let (_nodes, [_, b]) = pair(Consistency::Ordered).await;
    macro_rules! check {
        ($handle:expr, $($write:tt)+) => {
            assert_eq!($handle.touch(HOUR).await, Ok(false));
            $handle.$($write)+.ttl(HOUR).keep_ttl().await.unwrap();
            $handle.$($write)+.ttl(9 * HOUR).keep_ttl().await.unwrap();
            assert!($handle.remaining().is_some_and(|left| left <= HOUR));
            assert_eq!($handle.touch(None).await, Ok(true));
            assert_eq!($handle.remaining(), None);
            assert_eq!($handle.touch(Duration::from_millis(30)).await, Ok(true));
            until("it has expired", || !b.contains("k")).await;
        };
    }
    check!(b.value::<Job>("k"), insert_new(&Job { id: 1 }));
    check!(b.counter("k"), add(1));
    check!(b.map::<u32, Job>("k"), insert(&1, &Job { id: 1 }));
    check!(b.set::<String>("k"), insert("a"));
    check!(b.sorted_set::<String>("k"), add("a", 1.0));
    check!(b.list::<Job>("k"), push_back(&Job { id: 1 }));
}

#[apply(simulated)]
async fn a_sorted_set_has_ranks_and_ranges_from_both_ends() {
    let (_nodes, [a, b]) = pair(Consistency::Ordered).await;
    for player in 0..300 {
        b.sorted_set::<u32>("board").insert(&player, f64::from(player / 2)).await.unwrap();
    }
    let board = a.sorted_set::<u32>("board");
    assert_eq!(board.rev_range(..2), Ok(vec![(299, 149.0), (298, 149.0)]));
    assert_eq!(board.rev_range(299..=usize::MAX), Ok(vec![(0, 0.0)]));
    assert_eq!(board.range(300..), Ok(vec![]));
    assert_eq!(board.range_by_score(10.0..11.0), Ok(vec![(20, 10.0), (21, 10.0)]));
    assert_eq!([board.rank(&297), board.rev_rank(&297)], [Ok(Some(297)), Ok(Some(2))]);
    assert_eq!(board.add(&0, f64::INFINITY).await, Ok(f64::INFINITY));
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_workers_on_all_nodes_get_each_element_once() {
    let (nodes, _) = cluster(3).await;
    let mut workers = JoinSet::new();
    for node in nodes.iter().cycle().take(6) {
        let jobs = node.open::<Database>("shop").await.unwrap().list::<Option<Job>>("jobs");
        workers.spawn(async move {
            let mut done = Vec::new();
            while let Some(job) = jobs.wait_pop_front(HOUR).await.unwrap().unwrap() {
                done.push(job.id);
            }
            done
        });
    }
    let jobs = nodes[1].open::<Database>("shop").await.unwrap().list::<Option<Job>>("jobs");
    for job in (0..300).map(|id| Some(Job { id })).chain((0..6).map(|_| None)) {
        jobs.push_back(&job).await.unwrap();
    }
    let mut done = workers.join_all().await.concat();
    done.sort_unstable();
    assert_eq!(done, (0..300).collect::<Vec<_>>());
    assert_eq!(jobs.wait_pop_front(Duration::from_millis(20)).await, Ok(None));
}

#[apply(simulated)]
async fn an_element_of_another_type_is_returned_and_blocks_no_queue() {
    let (_nodes, [a, b]) = pair(Consistency::Eventual).await;
    a.list::<String>("jobs").push_back("odd").await.unwrap();
    let [jobs, working] = ["jobs", "working"].map(|key| b.list::<Job>(key));
    jobs.push_back(&Job { id: 1 }).await.unwrap();
    let Err(WriteError::Popped(error)) = jobs.pop_front().await else { panic!("it is no job") };
    assert_eq!(error.value::<String>().as_deref(), Some("odd"));
    assert_eq!(jobs.wait_move_front_to(&working, TEST_TIMEOUT).await, Ok(Some(Job { id: 1 })));
    assert_eq!(jobs.move_front_to(&working).await, Ok(None));
    assert_eq!(working.range(..), Ok(vec![Job { id: 1 }]));
    assert_eq!(working.remove(&Job { id: 1 }).await, Ok(true));
    assert!(!b.contains("working"));
}

#[apply(simulated)]
async fn one_guard_holds_a_lock_at_a_time() {
    let (nodes, _) = cluster(3).await;
    let is_inside = Arc::new(AtomicBool::new(false));
    let mut tasks = JoinSet::new();
    for node in nodes.iter().cycle().take(6) {
        let lock = node.open::<Database>("shop").await.unwrap().lock("l");
        let is_inside = Arc::clone(&is_inside);
        tasks.spawn(async move {
            for round in 0..10 {
                let guard = lock.acquire(HOUR).await.unwrap();
                assert!(!is_inside.swap(true, SeqCst));
                tokio::time::sleep(Duration::from_millis(1)).await;
                is_inside.store(false, SeqCst);
                if round % 2 == 0 {
                    assert_eq!(guard.release().await, Ok(true));
                }
            }
        });
    }
    tasks.join_all().await;
}

#[apply(simulated)]
async fn a_guard_renews_its_lease_and_releases_no_lock_of_another() {
    let (_nodes, [a, b]) = pair(Consistency::Ordered).await;
    let lease = Duration::from_secs(3);
    let guard = b.lock("l").acquire(lease).await.unwrap();
    tokio::time::sleep(lease + lease / 10).await;
    assert!(guard.is_held());
    assert!(a.lock("l").try_acquire(HOUR).await.unwrap().is_none());

    a.remove("l").await.unwrap();
    let next = a.lock("l").acquire(HOUR).await.unwrap();
    guard.lost().await;
    assert!(!guard.is_held());
    assert_eq!(guard.release().await, Ok(false));
    assert_eq!(next.release().await, Ok(true));
}

#[apply(simulated)]
async fn the_lock_of_a_node_that_is_gone_is_free_after_its_lease() {
    let (nodes, [a, b]) = pair(Consistency::Ordered).await;
    let _held = b.lock("l").acquire(Duration::from_secs(1)).await.unwrap();
    cut_apart(&nodes[..1], &nodes[1..]);
    assert!(a.lock("l").acquire(HOUR).await.unwrap().is_held());
}

#[apply(simulated)]
async fn a_transaction_changes_handles_of_all_types_together_or_not_at_all() {
    let (_nodes, [a, b]) = pair(Consistency::Ordered).await;
    let stock = &b.counter("stock");
    let orders = &b.list::<Job>("orders");
    let last = &b.value::<Job>("last");
    let buyers = &b.set::<String>("buyers");
    let bought = &b.map::<String, i64>("bought");
    let board = &b.sorted_set::<String>("board");
    stock.insert(5).await.unwrap();
    let buy = |id| {
        b.transaction(move |t| {
            let count = t.write(orders.push_back(&Job { id }).ttl(HOUR))?;
            t.write(last.insert(&Job { id }))?;
            assert_eq!(t.write(buyers.insert("ada"))?, count == 1);
            t.write(bought.add("ada", 1))?;
            t.write(board.add("ada", 0.5))?;
            assert_eq!(t.read(last).get()?, Some(Job { id }));
            let left = t.write(stock.add(-1))?;
            if left < 0 { Err(Box::<dyn Error + Send + Sync>::from("sold out")) } else { Ok(count) }
        })
    };
    for id in 1..=7 {
        assert_eq!(buy(id).await.ok(), (id <= 5).then_some(id as usize));
    }
    assert_eq!(a.counter("stock").get(), Ok(0));
    assert_eq!(a.value("last").get(), Ok(Some(Job { id: 5 })));
    assert_eq!(a.map::<String, i64>("bought").get("ada"), Ok(Some(5)));
    assert!(a.list::<Job>("orders").remaining().is_some());
    let seen = b.transaction(|t| {
        assert!(t.read(buyers).contains("ada")? && t.write(bought.remove("ada"))?);
        assert!(t.write(orders.remove(&Job { id: 1 }))?);
        let first = t.write(orders.pop_front())?;
        Ok::<_, WriteError>((first, t.read(orders).len()?, t.read(board).range(..)?))
    });
    assert_eq!(seen.await, Ok((Some(Job { id: 2 }), 3, vec![("ada".to_owned(), 2.5)])));
}

#[apply(simulated)]
async fn a_slow_third_node_costs_neither_an_element_nor_a_lock() {
    let (nodes, _) = cluster(3).await;
    let jobs = nodes[1].open::<Database>("jobs").await.unwrap();
    let table = nodes[1].open::<Table<u8, u8>>("table").await.unwrap();
    jobs.list::<u8>("queue").push_back(&7).await.unwrap();
    table.insert(&1, &7).await.unwrap();
    let lease = Duration::from_secs(3);
    let guard = jobs.lock("lock").acquire(lease).await.unwrap();
    let _paused = ["jobs", "table"].map(|name| nodes[2].as_ref().raw_table(name).unwrap().pause());
    let hasty = Duration::from_millis(700);
    assert_eq!(jobs.with_ack(Ack::All, hasty).list("queue").pop_front().await, Ok(Some(7_u8)));
    assert_eq!(table.with_ack(Ack::All, hasty).take(&1).await, Ok(Some(7)));
    assert!(tokio::time::timeout(lease, guard.lost()).await.is_err());
}

#[apply(simulated)]
async fn an_element_with_a_hash_map_is_found_again() {
    let (_nodes, [_, b]) = pair(Consistency::Ordered).await;
    let list = b.list::<HashMap<u8, f64>>("list");
    let element = || (0..20).map(|key| (key, f64::from(key).sqrt())).collect::<HashMap<_, _>>();
    list.push_back(&element()).await.unwrap();
    assert_eq!(list.remove(&element()).await, Ok(true));
}

#[apply(simulated)]
async fn a_waiter_gets_an_element_that_reaches_it_before_the_leader() {
    let (nodes, _) = cluster(3).await;
    let mut lists = Vec::new();
    for node in &nodes {
        node.as_ref()
            .raw_table_with("jobs", TableConfig::database(Consistency::Eventual))
            .await
            .unwrap();
        lists.push(node.open::<Database>("jobs").await.unwrap().with_ack(Ack::Local, TEST_TIMEOUT));
    }
    let mut queues = JoinSet::new();
    for queue in 0..16_u8 {
        let [waiting, pushing] = [1, 2].map(|node| lists[node].list::<u32>([queue]));
        queues.spawn(async move {
            for job in 0..100 {
                let both =
                    tokio::join!(waiting.wait_pop_front(TEST_TIMEOUT), pushing.push_back(&job));
                assert_eq!(both.0, Ok(Some(job)));
            }
        });
    }
    queues.join_all().await;
}
