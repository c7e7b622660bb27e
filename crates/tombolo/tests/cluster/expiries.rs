//! A write that depends on the old value keeps its expiry.

use crate::common::{
    TEST_TIMEOUT, cluster, config_with_policy, cut_apart, heal_all, open_tables, until,
};
use crate::database::pair;
use crate::table_extensions::TableExt;
use std::time::{Duration, SystemTime};
use tombolo::{Ack, Consistency, Table};
use tombolo_node::Choice;

const HOUR: Duration = Duration::from_secs(3_600);

/// Makes each write, and checks the time that is left after it.
macro_rules! keep {
    ($remaining:expr; $($write:expr),+) => {$(
        $write.await.unwrap();
        assert!($remaining.is_some(), stringify!($write));
    )+};
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_of_values_and_collections_keep_the_expiry() {
    let (nodes, [_, db]) = pair(Consistency::Ordered).await;
    let table = nodes[1].open::<Table<u8, u8>>("sessions").await.unwrap();
    keep!(table.remaining(&0); table.insert(&0, &1).ttl(HOUR),
        table.compare_and_set(&0, Some(&1), Some(&2)), table.update(&0, |_| Some(3)),
        table.update_all(|_, _| Some(4)), table.insert_new(&0, &5));
    let counter = db.counter("counter");
    keep!(counter.remaining(); counter.add(1).ttl(HOUR), counter.add(-1));
    let map = db.map::<u8, i64>("map");
    keep!(map.remaining(); map.add(&1, 1).ttl(HOUR), map.insert(&1, &7),
        map.add(&1, 1));
    let ranks = db.sorted_set::<u8>("ranks");
    keep!(ranks.remaining(); ranks.add(&1, 1.0).ttl(HOUR), ranks.insert(&1, 2.0));
    let list = db.list::<u8>("list");
    keep!(list.remaining(); list.push_back(&1).ttl(HOUR), list.move_front_to(&list),
        list.push_back(&2), list.move_front_to(&list));
    assert_eq!(list.range(..).unwrap(), [2, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_that_resolves_a_conflict_gets_the_latest_expiry() {
    let (nodes, _) = cluster(2).await;
    let tables = open_tables(&nodes, "by hand", &config_with_policy("merge_only")).await;
    cut_apart(&nodes[..1], &nodes[1..]);
    tables[0].insert(b"k", b"1", Some(SystemTime::now() + 2 * HOUR)).unwrap();
    tables[1].insert(b"k", b"2", Some(SystemTime::now() + HOUR)).unwrap();
    let latest = tables[0].get(b"k").unwrap().expires();
    heal_all(&nodes);
    until("there are siblings", || tables[1].siblings(b"k").len() == 2).await;
    tables[1].resolve(b"k", Choice::Value(b"3"), None, Ack::All, TEST_TIMEOUT).await.unwrap();
    assert_eq!(tables[1].get(b"k").unwrap().expires(), latest);
}
