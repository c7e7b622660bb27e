//! Databases: their data types across a partition, and transactions from several nodes.

use crate::common::on_bytes;
use crate::common::{
    TEST_TIMEOUT, cluster, cut_apart, equal, heal_all, open_tables, start, transact, until,
    until_healthy,
};
use std::time::{Duration, SystemTime};
use tombolo::{Ack, Consistency, Database, Node, ReadError, TableConfig, WatchEvent, WriteError};
use tombolo_data::{Aspect, CollectionType, Subject};
use tombolo_node::{Filter, Transaction, TransactionError, Watch, cluster_time};

pub async fn pair(consistency: Consistency) -> ([Node; 2], [Database; 2]) {
    let a = start("n1", &[]).await;
    let b = start("n2", &[&a]).await;
    let nodes = [a, b];
    until_healthy(&nodes).await;
    open_tables(&nodes, "shop", &TableConfig::database(consistency)).await;
    let databases = [
        nodes[0].open::<Database>("shop").await.unwrap().with_ack(Ack::All, TEST_TIMEOUT),
        nodes[1].open::<Database>("shop").await.unwrap().with_ack(Ack::All, TEST_TIMEOUT),
    ];
    (nodes, databases)
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_from_both_sides_of_a_split_survive_the_merge() {
    write_on_both_sides(Consistency::Eventual).await;
    write_on_both_sides(Consistency::Ordered).await;
}

async fn write_on_both_sides(consistency: Consistency) {
    let (nodes, [a, b]) = pair(consistency).await;
    a.counter("visits").add(5).await.unwrap();
    a.map::<String, i64>("cart").insert("apples", &3).await.unwrap();
    a.set::<String>("likes").insert("ada").await.unwrap();
    a.sorted_set::<String>("board").insert("ada", 10.0).await.unwrap();
    cut_apart(&nodes[..1], &nodes[1..]);
    until("the nodes are apart", || nodes.iter().all(|node| node.status().links.is_empty())).await;

    assert_eq!(a.counter("visits").add(2).await, Ok(7));
    assert_eq!(b.counter("visits").add(-1).await, Ok(4));
    assert_eq!(a.map::<String, i64>("cart").add("apples", 1).await, Ok(4));
    assert_eq!(b.map::<String, i64>("cart").add("apples", 2).await, Ok(5));
    b.map::<String, i64>("cart").insert("pears", &1).await.unwrap();
    assert_eq!(a.set::<String>("likes").remove("ada").await, Ok(true));
    b.set::<String>("likes").insert("ada").await.unwrap();
    b.set::<String>("likes").insert("bob").await.unwrap();
    assert_eq!(a.sorted_set::<String>("board").add("ada", 1.0).await, Ok(11.0));
    assert_eq!(b.sorted_set::<String>("board").add("ada", 2.5).await, Ok(12.5));
    b.sorted_set::<String>("board").insert("bob", 1.0).await.unwrap();

    heal_all(&nodes);
    until_healthy(&nodes).await;
    for database in [&a, &b] {
        until("the increments add up", || database.counter("visits").get() == Ok(6)).await;
        let cart = database.map::<String, i64>("cart");
        until("the cart has all", || {
            let expected = [("apples".to_owned(), 6), ("pears".to_owned(), 1)];
            cart.to_vec() == Ok(expected.into())
        })
        .await;
        let likes = database.set::<String>("likes");
        // Ada was inserted again where her removal had not been seen.
        until("both like it", || likes.len() == Ok(2)).await;
        assert_eq!(likes.contains("ada"), Ok(true));
        let board = database.sorted_set::<String>("board");
        let expected = vec![("bob".to_owned(), 1.0), ("ada".to_owned(), 13.5)];
        until("the scores add up", || board.range(0..9) == Ok(expected.clone())).await;
        assert_eq!((board.rank("ada"), board.len()), (Ok(Some(1)), Ok(2)));
    }
}

/// Returns the expiry in the first TTL record that the watch reports.
async fn first_ttl_record(mut watch: Watch) -> Option<SystemTime> {
    while let Some(WatchEvent::Insert { key, value, .. }) = watch.next().await {
        if Subject::of(&key).aspect == Aspect::Ttl {
            return Subject::of(&key).expiry(&value);
        }
    }
    None
}

/// The string hides the elements of another type. It must keep its expiry nevertheless.
#[tokio::test(flavor = "multi_thread")]
async fn increments_expire_with_their_string_even_if_another_side_wrote_another_type() {
    let (nodes, [a, b]) = pair(Consistency::Eventual).await;
    cut_apart(&nodes[..1], &nodes[1..]);
    until("the nodes are apart", || nodes.iter().all(|node| node.status().links.is_empty())).await;
    let end = cluster_time() + Duration::from_secs(3_600);
    a.as_ref().insert(b"k", b"5", Some(end)).unwrap();
    b.map::<String, String>("k").insert("field", "value").await.unwrap();
    heal_all(&nodes);
    until_healthy(&nodes).await;
    until("the string is shown", || b.counter("k").get() == Ok(5)).await;
    equal(&[a.as_ref().clone(), b.as_ref().clone()]).await;
    assert_eq!(a.counter("k").add(1).await, Ok(6));
    // Readers show the string's expiry. The increments have a separate TTL record.
    let ttl_records = a.as_ref().watch(Filter::All);
    assert_eq!(first_ttl_record(ttl_records).await, Some(end));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_after_expiry_starts_afresh_even_if_the_other_side_extended_the_ttl() {
    let (nodes, [a, b]) = pair(Consistency::Eventual).await;
    a.set::<String>("likes").insert("ada").await.unwrap();
    cut_apart(&nodes[..1], &nodes[1..]);
    until("the nodes are apart", || nodes.iter().all(|node| node.status().links.is_empty())).await;
    let expire = |database: &Database, after: u64| {
        let expire = |at: &mut Transaction<'_>| {
            let when = at.now() + Duration::from_millis(after);
            at.set_expiry(b"likes", Some(when))
        };
        transact(database.as_ref(), expire).unwrap();
    };
    expire(&a, 1);
    expire(&b, 3_600_000);
    until("it is over on one side", || a.set::<String>("likes").len() == Ok(0)).await;
    a.set::<String>("likes").insert("bob").await.unwrap();
    heal_all(&nodes);
    until_healthy(&nodes).await;
    for database in [a, b] {
        let likes = database.set::<String>("likes");
        until("only the new one is left", || {
            (likes.len(), likes.contains("bob")) == (Ok(1), Ok(true))
        })
        .await;
    }
}

#[tokio::test]
async fn a_key_has_one_type_until_it_is_deleted() {
    let node = start("n1", &[]).await;
    let shop = node.open::<Database>("shop").await.unwrap();
    let cart = shop.map::<String, String>("k");
    assert_eq!((cart.get("a"), cart.remove("a").await), (Ok(None), Ok(false)));
    cart.insert("a", "text").await.unwrap();
    let numbers = shop.map::<String, i64>("k");
    assert_eq!(numbers.add("a", 1).await, Err(TransactionError::NotAnInteger.into()));
    assert!(matches!(numbers.get("a"), Err(ReadError::Decode(_))));
    assert_eq!(cart.get("a"), Ok(Some("text".to_owned())));
    assert_eq!(shop.set::<String>("k").insert("a").await, Err(TransactionError::WrongType.into()));
    assert_eq!(shop.counter("k").add(1).await, Err(TransactionError::WrongType.into()));
    assert_eq!(shop.counter("k").get(), Err(ReadError::OtherType));
    assert_eq!(shop.remove("k").await, Ok(true));
    assert_eq!(shop.remove("k").await, Ok(false));

    let counter = shop.counter("k");
    assert_eq!(counter.get(), Ok(0));
    counter.insert(5).await.unwrap();
    assert_eq!(counter.add(i64::MIN).await, Ok(5 + i64::MIN));
    assert!(counter.add(-6).await.is_err());
    assert_eq!(counter.get(), Ok(5 + i64::MIN));
    assert_eq!(cart.insert("a", "b").await, Err(TransactionError::WrongType.into()));
    let board = shop.sorted_set::<String>("board");
    assert!(matches!(board.insert("a", f64::NAN).await, Err(WriteError::Invalid(_))));
    board.insert("a", f64::INFINITY).await.unwrap();
    assert!(board.add("a", f64::NEG_INFINITY).await.is_err());
    assert_eq!(board.get("a"), Ok(Some(f64::INFINITY)));
}

/// The first reader after the expiry changes the index of the collections, also in the middle of a
/// scan.
#[tokio::test]
async fn a_scan_of_collections_may_read_the_table() {
    let node = start("n1", &[]).await;
    let shop = node.open::<Database>("shop").await.unwrap();
    shop.set::<String>("likes").insert("ada").await.unwrap();
    let table = shop.as_ref();
    shop.set::<String>("likes").touch(Duration::from_millis(1)).await.unwrap();
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert_eq!(table.read_transaction(|at| at.keys()), 0);
    assert_eq!(shop.set::<String>("likes").len(), Ok(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_of_one_key_begins_with_the_elements_of_that_key() {
    let node = start("n1", &[]).await;
    let shop = node.open::<Database>("shop").await.unwrap();
    shop.set::<String>("likes").insert("ada").await.unwrap();
    shop.counter("visits").add(2).await.unwrap();

    let mut likes = shop.as_ref().watch(Filter::Key(b"likes".to_vec()));
    let Some(WatchEvent::Insert { key, .. }) = likes.next().await else { panic!("ada is there") };
    assert_eq!(Subject::of(&key).aspect, Aspect::Element(CollectionType::Set, b"ada"));
    assert_eq!(likes.next().await, Some(WatchEvent::Current));

    let mut visits = shop.as_ref().watch(Filter::Key(b"visits".to_vec()));
    let Some(WatchEvent::Insert { value, .. }) = visits.next().await else { panic!("it is 2") };
    assert_eq!(*value, *b"2");
    assert_eq!(visits.next().await, Some(WatchEvent::Current));
}

/// Gives out the next number to a key of its own, and counts that in a sum and in a set.
fn draw(at: &mut Transaction<'_>) -> Result<u8, WriteError> {
    let number = at.get(b"last")?.map_or(0, |last| last[0]) + 1;
    at.put(b"last", &[number], None)?;
    at.set_mut(b"drawn")?.insert(&[number])?;
    at.add(b"count", 1)?;
    Ok(number)
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_of_all_nodes_take_effect_one_after_the_other() {
    let (nodes, _) = cluster(3).await;
    let mut tasks = Vec::new();
    for node in &nodes {
        let database = node.open::<Database>("shop").await.unwrap();
        let database = database.with_ack(Ack::All, Duration::from_secs(60));
        tasks.push(tokio::spawn(async move {
            let mut numbers = Vec::new();
            for _ in 0..20 {
                let count = database.counter("count");
                let (number, added) = tokio::join!(on_bytes(&database, draw), count.add(100));
                added.unwrap();
                numbers.push(number.unwrap());
            }
            numbers
        }));
    }
    let mut numbers = Vec::new();
    for task in tasks {
        numbers.extend(task.await.unwrap());
    }
    numbers.sort_unstable();
    assert_eq!(numbers, (1..=60).collect::<Vec<u8>>());
    let database = nodes[2].open::<Database>("shop").await.unwrap();
    until("all increments are there", || database.counter("count").get().ok() == Some(6_060)).await;
    until("all members are there", || database.set::<Vec<u8>>("drawn").len().ok() == Some(60))
        .await;
}

#[tokio::test]
async fn a_transaction_that_fails_writes_nothing() {
    let (nodes, _) = cluster(1).await;
    let database = nodes[0].open::<Database>("shop").await.unwrap();
    let fails = |at: &mut Transaction<'_>| draw(at).and(Err::<(), _>(WriteError::Paused));
    assert!(matches!(on_bytes(&database, fails).await, Err(WriteError::Paused)));
    assert_eq!(on_bytes(&database, draw).await.unwrap(), 1);
}

#[tokio::test]
async fn a_transaction_that_fails_on_outdated_data_runs_again() {
    let (nodes, _) = cluster(1).await;
    let database = nodes[0].open::<Database>("shop").await.unwrap();
    database.counter("leases").add(1).await.unwrap();
    let raw = nodes[0].as_ref().raw_table("shop").unwrap();
    let withdraw = |at: &mut Transaction<'_>| {
        let is_covered = at.exists(b"funds");
        if !is_covered {
            // The deposit arrives just after the read.
            transact(&raw, |other| other.put(b"funds", b"100", None)).unwrap();
            return Err(WriteError::Paused);
        }
        Ok(at.delete(b"funds")?)
    };
    assert!(on_bytes(&database, withdraw).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_database_is_ordered_and_an_existing_one_keeps_its_consistency() {
    let a = start("n1", &[]).await;
    let eventual = TableConfig::database(Consistency::Eventual);
    a.as_ref().raw_table_with("default", eventual.clone()).await.unwrap();
    a.as_ref().raw_table_with("plain", TableConfig::last_writer_wins()).await.unwrap();
    let b = start("n2", &[&a]).await;
    assert_eq!(b.open::<Database>("default").await.unwrap().as_ref().config(), eventual);
    let new = b.open::<Database>("shop").await.unwrap();
    assert_eq!(new.as_ref().config().consistency, Consistency::Ordered);
    let strings = b.open::<Database>("plain").await.unwrap();
    let error = strings.set::<String>("s").insert("a").await.unwrap_err().to_string();
    assert!(error.contains("only strings") && error.contains("policy=newest"), "{error}");
}
