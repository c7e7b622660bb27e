//! Batches: a reader that has seen one record of a batch sees all of them from then on, unless
//! its node is catching up.

use crate::common::{
    TEST_TIMEOUT, builder, cluster, cut_apart, equal, heal_all, start, transact, until,
    until_healthy, while_locked,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tombolo::{Ack, Kind, Table, TableConfig, WriteError};
use tombolo_node::RawTable;

const KEYS: [&[u8]; 3] = [b"a", b"b", b"c"];

fn number(table: &RawTable, key: &[u8]) -> u64 {
    let eight = |value: &[u8]| value.first_chunk().map(|bytes| u64::from_be_bytes(*bytes));
    table.read(key, |record| eight(record?.value)).unwrap_or(0)
}

fn write(table: &RawTable, number: u64, padding: usize) -> tombolo::Receipt {
    let value = [&number.to_be_bytes()[..], &vec![0; padding]].concat();
    let batch = KEYS.iter().fold(table.batch(), |batch, key| batch.insert(key, &value, None));
    batch.write().unwrap().unwrap()
}

/// Starts a thread that reads the keys forwards and backwards until `over` is set. It counts its
/// passes in `read`, and returns how often the values changed.
fn reader(
    table: &RawTable,
    over: &Arc<AtomicBool>,
    read: &Arc<AtomicU64>,
) -> std::thread::JoinHandle<u64> {
    let table = table.clone();
    let over = Arc::clone(over);
    let read = Arc::clone(read);
    std::thread::spawn(move || {
        let mut last = 0;
        let mut changes = 0;
        while !over.load(Ordering::Relaxed) {
            for key in KEYS.iter().chain(KEYS.iter().rev()) {
                // A catch-up can end between the read and the check after it.
                let was_catching_up = table.is_catching_up();
                let now = number(&table, key);
                assert!(
                    now >= last || was_catching_up || table.is_catching_up(),
                    "{key:?} is of batch {now}, one of {last} was seen before"
                );
                changes += u64::from(now > last);
                last = now;
            }
            read.fetch_add(1, Ordering::Relaxed);
            std::thread::yield_now();
        }
        changes
    })
}

/// Runs `story` while threads read the tables of all nodes except the first.
async fn beside_readers(tables: &[RawTable], story: impl AsyncFnOnce()) {
    let over = Arc::new(AtomicBool::new(false));
    let read = Arc::new(AtomicU64::new(0));
    let readers: Vec<_> = tables[1..].iter().map(|table| reader(table, &over, &read)).collect();
    until("the readers read", || read.load(Ordering::Relaxed) > 0).await;
    story().await;
    equal(tables).await;
    let so_far = read.load(Ordering::Relaxed);
    until("they have read the end", || read.load(Ordering::Relaxed) > so_far + 10).await;
    over.store(true, Ordering::Relaxed);
    for reader in readers {
        assert!(reader.join().expect("no part of a batch was seen") > 0, "nothing changed");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_reader_on_any_node_sees_a_part_of_a_batch() {
    let (_nodes, tables) = cluster(3).await;
    beside_readers(&tables, async || {
        for number in 1..=2_000 {
            let receipt = write(&tables[0], number, 0);
            if number % 10 == 0 {
                tables[0].acknowledged(receipt, Ack::All, TEST_TIMEOUT).await.unwrap();
                assert!(!tables.iter().any(RawTable::is_catching_up), "no link has failed");
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_stay_atomic_through_cuts_unless_the_node_is_catching_up() {
    let (nodes, tables) = cluster(3).await;
    beside_readers(&tables, async || {
        let mut number = 0;
        for round in 0..4 {
            // In every second round, only the last node is cut off from the writer, and gets the
            // batches through the second node.
            let cut_off = if round % 2 == 0 { &nodes[1..] } else { &nodes[2..] };
            cut_apart(&nodes[..1], cut_off);
            for _ in 0..50 {
                number += 1;
                write(&tables[0], number, 0);
            }
            heal_all(&nodes);
            // Writes continue while the syncs run.
            for _ in 0..200 {
                number += 1;
                write(&tables[0], number, 0);
                tokio::task::yield_now().await;
            }
            until_healthy(&nodes).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_that_a_full_queue_dropped_stay_atomic_unless_the_node_is_catching_up() {
    let (nodes, tables) = cluster(2).await;
    beside_readers(&tables, async || {
        while_locked(&tables[1], || {
            for number in 1..=32 {
                write(&tables[0], number, 1 << 20);
            }
        });
    })
    .await;
    let overflows: u64 = nodes[0].status().links.iter().map(|link| link.overflows).sum();
    assert!(overflows > 0, "the test is to drop something");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_of_any_size_is_atomic_and_later_writes_need_no_sync() {
    let (nodes, tables) = cluster(3).await;
    beside_readers(&tables, async || {
        let value = [&1u64.to_be_bytes()[..], &vec![0; 24 << 20]].concat();
        let mut batch = tables[0].batch();
        for key in KEYS {
            batch = batch.insert(key, &value, None);
            for number in 0..6_000u32 {
                batch = batch.insert(&[key, &number.to_be_bytes()].concat(), b"", None);
            }
        }
        // The peer applies nothing, so all of this waits in the queue together.
        while_locked(&tables[1], || {
            batch.write().unwrap();
            (2..6).for_each(|number| _ = write(&tables[0], number, 1 << 20));
        });
        tables[0].acknowledged(write(&tables[0], 6, 0), Ack::All, TEST_TIMEOUT).await.unwrap();
    })
    .await;
    assert_eq!(tables[1].len(), 18_003);
    assert!(nodes[0].status().links.iter().all(|link| link.overflows == 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_above_the_memory_limit_of_a_peer_is_synced_once_memory_is_free() {
    let a = start("a", &[]).await;
    let b = builder("b").max_memory(1 << 20).join([a.status().address]).start().await.unwrap();
    let nodes = [a, b];
    until_healthy(&nodes).await;
    let tables = crate::common::tables(&nodes, "t").await;
    write(&tables[0], 1, 24 << 20);
    until("it does not fit", || nodes[1].status().summary.contains("b lacks at least")).await;
    nodes[1].set_max_memory(None);
    until("it is there", || tables[1].len() == 3).await;
    let status = nodes[1].status();
    assert_eq!(status.links[0].ops_in, 0, "a sync brought it");
    assert!(status.refusals.is_empty(), "the writer is not at fault");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_that_is_refused_changes_nothing() {
    let (_nodes, tables) = cluster(1).await;
    let table = &tables[0];
    let wrong = table.batch().insert(b"a", b"", None).remove_object(b"b", b"object");
    assert_eq!(wrong.write(), Err(WriteError::Kind(Kind::Set)));
    assert!(table.is_empty());
    assert_eq!(table.batch().write(), Ok(None));
    assert_eq!(table.batch().remove(b"a").remove(b"b").write(), Ok(None));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_changes_the_objects_of_a_bag_atomically() {
    let a = start("a", &[]).await;
    let b = builder("b").join([a.status().address]).start().await.unwrap();
    let bag = TableConfig { kind: Kind::Bag, ..TableConfig::last_writer_wins() };
    let here = a.as_ref().raw_table_with("bag", bag.clone()).await.unwrap();
    let there = b.as_ref().raw_table_with("bag", bag).await.unwrap();
    for key in [b"k", b"l"] {
        here.insert_object(key, b"one", None).unwrap();
        here.insert_object(key, b"two", None).unwrap();
    }
    let receipt = here.batch().remove(b"k").remove_object(b"l", b"one").write().unwrap().unwrap();
    here.acknowledged(receipt, Ack::All, TEST_TIMEOUT).await.unwrap();
    for table in [&here, &there] {
        assert!(table.objects(b"k").is_empty());
        assert_eq!(table.objects(b"l"), [b"two"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_typed_batch_is_written_and_acknowledged_as_one() {
    let a = start("a", &[]).await;
    let b = start("b", &[&a]).await;
    let here = a.open::<Table<String, u32>>("typed").await.unwrap();
    let there = b.open::<Table<String, u32>>("typed").await.unwrap();
    let [one, two] = ["one", "two"].map(str::to_owned);
    here.insert(&one, &1).await.unwrap();
    let batch = here.batch().remove(&one).unwrap().insert(&two, &2).unwrap();
    let acked = batch.write().await.unwrap();
    assert_eq!(*acked.by, ["b"]);
    assert_eq!((there.get(&one).unwrap(), there.get(&two).unwrap()), (None, Some(2)));
    let nothing = here.batch().remove(&one).unwrap().write().await.unwrap();
    assert_eq!(nothing.receipt, None);
}

fn decimal(bytes: &[u8]) -> u64 {
    std::str::from_utf8(bytes).unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_loses_no_write_of_another_thread() {
    const ADDED: u64 = 20_000;
    let (_nodes, tables) = cluster(1).await;
    let table = &tables[0];
    let moved: u64 = std::thread::scope(|scope| {
        let adding = scope.spawn(|| {
            for _ in 0..ADDED {
                transact(table, |at| at.add(b"a", 1)).unwrap();
            }
        });
        let mut moved = 0;
        loop {
            let over = adding.is_finished();
            match transact(table, |at| at.rename(b"a", b"b")).unwrap().1 {
                true => moved += decimal(&table.get(b"b").unwrap()),
                _ if over => return moved,
                _ => {}
            }
        }
    });
    assert_eq!(moved, ADDED);
}
