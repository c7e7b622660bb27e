//! The memory limit and eviction. All nodes of a test are one process, so they share one count of
//! allocated bytes; each has its own limit.

use crate::common::{TEST_TIMEOUT, builder, cluster, equal, start, transact, until, value};
use std::ops::Range;
use std::time::{Duration, SystemTime};
use tombolo::status::ClusterState;
use tombolo::{Ack, Bag, Evict, Policy, Refused, TableConfig, WriteError};
use tombolo_node::{
    AtomicOp, CollectionType, Edit, Expect, Expiry, RawTable, Transaction, cluster_time,
};

#[tokio::test]
async fn a_full_node_accepts_deletes_and_refuses_writes_that_need_more_memory() {
    let (nodes, tables) = cluster(2).await;
    let table = &tables[0];
    table.insert(b"a", b"12345", None).unwrap();
    table.insert(b"b", b"12345", None).unwrap();
    equal(&tables).await;
    nodes[0].set_max_memory(Some(1));
    assert_eq!(table.insert(b"new", b"", None), Err(WriteError::MemoryFull));
    assert_eq!(table.insert(b"a", b"123456", None), Err(WriteError::MemoryFull));
    table.insert(b"a", b"54321", None).unwrap();
    table.remove(b"b").unwrap();
    assert!(nodes[0].status().summary.contains("writes that need more memory are refused"));
    assert_eq!(nodes[0].status().cluster_state, ClusterState::Healthy);
    // Writes of other nodes are not refused, or the nodes would differ.
    tables[1].insert(b"new", b"from the other node", None).unwrap();
    equal(&tables).await;
    assert_eq!(value(table, b"new").as_deref(), Some(&b"from the other node"[..]));
    nodes[0].set_max_memory(None);
    table.insert(b"new again", b"1", None).unwrap();
}

#[tokio::test]
async fn a_node_that_joins_evicts_nothing() {
    let first = builder("n1").sync_rate(1_000_000).start().await.unwrap();
    let evicts = TableConfig { evict: Evict::AllKeysLru, ..TableConfig::last_writer_wins() };
    let table = first.as_ref().raw_table_with("t", evicts).await.unwrap();
    for number in 0..400u32 {
        table.insert(&number.to_be_bytes(), &[7; 10_000], None).unwrap();
    }
    // Enough for both copies, but not enough for the last third to come without an eviction.
    let limit = first.as_ref().memory().used * 17 / 10;
    let second = builder("n2").join([first.status().address]).max_memory(limit);
    let second = second.start().await.unwrap();
    until("it is synced", || {
        let evicted = second.as_ref().memory().evicted;
        let is_open = second.as_ref().raw_table("t").is_some_and(|table| table.is_writable());
        assert!(is_open || evicted == 0, "{evicted} were evicted before the table was open");
        is_open
    })
    .await;
}

#[tokio::test]
async fn a_bag_with_too_little_memory_for_all_objects_accepts_none() {
    let node = start("n1", &[]).await;
    let bag = node.open::<Bag<String, Vec<u8>>>("b").await.unwrap();
    let limit = TableConfig { max_memory: Some(100_000), ..bag.as_ref().config() };
    node.admin().alter("b", limit).await.unwrap();
    let objects = |count: u8| (0..count).map(|it| ("k".to_owned(), vec![it; 1_000]));
    let refused = bag.insert_many(objects(200)).await.unwrap_err();
    assert!(matches!(refused, WriteError::MemoryFull), "{refused}");
    assert_eq!(bag.len(), 0);
    bag.insert_many(objects(50)).await.unwrap();
    assert_eq!(bag.len(), 50);
}

#[tokio::test]
async fn a_full_leader_refuses_atomic_operations_that_grow() {
    let node = start("n1", &[]).await;
    let table = node.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    table.insert(b"other", b"takes some memory", None).unwrap();
    node.set_max_memory(Some(1));
    let value = b"1".as_slice().into();
    let edit = Edit::Put { value, expiry: Expiry::Default };
    let op = AtomicOp { key: b"k".into(), expect: Expect::Absent, edit, return_previous: false };
    let refused = table.write_atomic(op.clone(), Ack::All, TEST_TIMEOUT).await.unwrap_err();
    assert_eq!(refused, WriteError::Refused(Refused::Memory));
    node.set_max_memory(None);
    table.write_atomic(op, Ack::All, TEST_TIMEOUT).await.unwrap();
}

/// Fills a table beyond the limit of the first node, which writes. Returns the number of records.
async fn fill(evict: Evict, expires: impl Fn(u32) -> Option<SystemTime>) -> (Vec<bool>, u64) {
    let (nodes, tables) = cluster(2).await;
    nodes[0]
        .admin()
        .alter("t", TableConfig { evict, ..TableConfig::last_writer_wins() })
        .await
        .unwrap();
    until("both know the policy", || tables.iter().all(|t| t.config().evict == evict)).await;
    nodes[0].set_max_memory(Some(nodes[0].as_ref().memory().used + (32 << 20)));
    let value = [7; 10_000];
    for number in 0..4_000u32 {
        let key = number.to_be_bytes();
        // Key 0 is read all the time.
        tables[0].read(&0u32.to_be_bytes(), |_| ());
        let receipt = tables[0].insert(&key, &value, expires(number)).unwrap();
        // Waiting keeps the queue short. But on a busy machine, 4,000 round trips take minutes.
        if number.is_multiple_of(20) {
            tables[0].acknowledged(receipt, Ack::All, TEST_TIMEOUT).await.unwrap();
        }
    }
    equal(&tables).await;
    let is_there = |number: u32| tables[1].read(&number.to_be_bytes(), |record| record.is_some());
    ((0..4_000).map(is_there).collect(), nodes[0].as_ref().memory().evicted)
}

#[tokio::test]
async fn a_table_that_evicts_takes_every_write_and_stays_equal() {
    let (there, evicted) = fill(Evict::AllKeysLru, |_| None).await;
    let left = there.iter().filter(|is| **is).count();
    assert_eq!(left + evicted as usize, 4_000);
    assert!((400..3_000).contains(&left), "{left} are left");
    assert!(there[0], "the key that is read all the time was evicted");
    let young = there[3_000..].iter().filter(|is| **is).count();
    let old = there[..1_000].iter().filter(|is| **is).count();
    assert!(young > old, "{young} of the youngest are left, and {old} of the oldest");
}

#[tokio::test]
async fn a_collection_is_evicted_entirely() {
    let (nodes, tables) = cluster(2).await;
    let evicts =
        TableConfig { evict: Evict::AllKeysLru, policy: Policy::Newest, ..TableConfig::default() };
    nodes[0].admin().alter("t", evicts.clone()).await.unwrap();
    until("both know the policy", || tables.iter().all(|t| t.config() == evicts)).await;
    nodes[0].set_max_memory(Some(nodes[0].as_ref().memory().used + (32 << 20)));
    for number in 0..400_u32 {
        let key = number.to_be_bytes();
        let fill = |at: &mut Transaction<'_>| {
            for name in (0..10).map(|name| [name]) {
                at.hash_mut(&key)?.insert(&name, &[7; 10_000], None)?;
            }
            // Key 0 is read all the time.
            at.elements(&0_u32.to_be_bytes(), CollectionType::Hash).map(drop)
        };
        let (receipt, ()) = transact(&tables[0], fill).unwrap();
        tables[0].acknowledged(receipt.unwrap(), Ack::All, TEST_TIMEOUT).await.unwrap();
    }
    equal(&tables).await;
    let members = |number: u32| {
        tables[1]
            .read_transaction(|at| at.elements(&number.to_be_bytes(), CollectionType::Hash))
            .unwrap()
            .len()
    };
    let left: Vec<usize> = (0..400).map(members).collect();
    assert!(left.iter().all(|members| [0, 10].contains(members)), "{left:?}");
    assert_eq!(left[0], 10, "the hash that is read all the time was evicted");
    let evicted = left.iter().filter(|members| **members == 0).count();
    assert_eq!(evicted as u64, nodes[0].as_ref().memory().evicted);
    assert!((1..300).contains(&evicted), "{evicted}");
}

fn add_members(table: &RawTable, numbers: Range<u32>) -> Result<(), WriteError> {
    let added = transact(table, |at| {
        let mut set = at.set_mut(b"set")?;
        numbers.clone().try_for_each(|number| set.insert(&number.to_be_bytes()).map(drop))
    });
    added.map(drop)
}

#[tokio::test]
async fn a_large_collection_is_evicted_in_one_step() {
    let node = start("n1", &[]).await;
    let newest = TableConfig { policy: Policy::Newest, ..TableConfig::default() };
    let table = node.as_ref().raw_table_with("large", newest.clone()).await.unwrap();
    add_members(&table, 0..17_000).unwrap();
    let max_memory = Some(table.info().bytes as u64);
    let evicts = TableConfig { evict: Evict::AllKeysRandom, max_memory, ..newest };
    node.admin().alter("large", evicts).await.unwrap();
    table.insert(b"string", b"1", None).unwrap();
    assert!(!table.read_transaction(|at| at.exists(b"set")));
    until("the elements are freed", || table.len() == 1).await;
    assert_eq!(node.as_ref().memory().evicted, 1);
}

#[tokio::test]
async fn a_transaction_does_not_evict_the_collection_that_it_extends() {
    let node = start("n1", &[]).await;
    let newest = TableConfig { policy: Policy::Newest, ..TableConfig::default() };
    let table = node.as_ref().raw_table_with("large", newest.clone()).await.unwrap();
    add_members(&table, 0..200).unwrap();
    let max_memory = Some(table.info().bytes as u64);
    let evicts = TableConfig { evict: Evict::AllKeysRandom, max_memory, ..newest };
    node.admin().alter("large", evicts).await.unwrap();
    assert_eq!(add_members(&table, 200..210), Err(WriteError::MemoryFull));
    assert_eq!(node.as_ref().memory().evicted, 0);
}

#[tokio::test]
async fn only_records_that_expire_are_evicted_if_that_is_configured() {
    let far = cluster_time() + Duration::from_secs(10_000);
    let expires = |number: u32| {
        (!number.is_multiple_of(4)).then_some(far + Duration::from_millis(number.into()))
    };
    let (there, evicted) = fill(Evict::VolatileTtl, expires).await;
    assert!(evicted > 1_000, "{evicted}");
    assert!(there.iter().step_by(4).all(|is| *is), "a record without an expiry was evicted");
}

#[tokio::test]
async fn a_table_may_have_a_limit_of_its_own() {
    let node = start("n1", &[]).await;
    let limit = 100_000;
    let small = TableConfig { max_memory: Some(limit), ..TableConfig::last_writer_wins() };
    let table = node.as_ref().raw_table_with("small", small.clone()).await.unwrap();
    let other =
        node.as_ref().raw_table_with("other", TableConfig::last_writer_wins()).await.unwrap();
    let mut fits = 0u32;
    while table.insert(&fits.to_be_bytes(), &[7; 1_000], None).is_ok() {
        fits += 1;
    }
    assert!((90..100).contains(&fits), "{fits}");
    assert!(table.info().bytes as u64 <= limit);
    other.insert(b"k", &[7; 200_000], None).unwrap();
    table.insert(&0u32.to_be_bytes(), &[8; 1_000], None).unwrap();
    table.remove(&0u32.to_be_bytes()).unwrap();
    table.insert(b"new", &[7; 1_000], None).unwrap();

    let evicts = TableConfig { evict: Evict::AllKeysLfu, ..small };
    node.admin().alter("small", evicts).await.unwrap();
    for number in 0..250u32 {
        // Key 1 is read often, and then no more.
        (number..100).for_each(|_| table.read(&1u32.to_be_bytes(), |_| ()));
        table.insert(&number.to_be_bytes(), &[7; 1_000], None).unwrap();
    }
    assert!((80..100).contains(&table.len()), "{}", table.len());
    assert!(
        table.read(&1u32.to_be_bytes(), |record| record.is_some()),
        "a key that was read often is gone"
    );
}
