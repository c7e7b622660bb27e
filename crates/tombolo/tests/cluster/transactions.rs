//! Transactions: several keys are read and written as if nobody else wrote.

use crate::common::{
    TEST_TIMEOUT, builder, cluster, cut_apart, equal, heal_all, transact, until, value,
};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use tombolo::{Ack, Consistency, Node, Policy, Refused, TableConfig, WriteError};
use tombolo_node::{Call, RawTable, Transaction, TransactionError};

const ACCOUNTS: [&[u8]; 4] = [b"a", b"b", b"c", b"d"];
const MONEY: i64 = 1_000;

fn balance(at: &mut Transaction<'_>, key: &[u8]) -> Result<i64, TransactionError> {
    let digits = at.get(key)?.map(String::from_utf8);
    Ok(digits.map_or(0, |digits| digits.unwrap().parse().unwrap()))
}

fn add(at: &mut Transaction<'_>, key: &[u8], by: i64) -> Result<(), TransactionError> {
    let sum = balance(at, key)? + by;
    at.put(key, sum.to_string().as_bytes(), None)
}

/// Moves one coin from the account of the first byte to that of the second, and counts.
fn transfer(at: &mut Transaction<'_>, argument: &[u8]) -> Vec<u8> {
    let moved = add(at, &argument[..1], -1)
        .and_then(|()| add(at, &argument[1..2], 1))
        .and_then(|()| add(at, b"count", 1));
    moved.unwrap();
    balance(at, b"count").unwrap().to_string().into_bytes()
}

/// A long call of the procedure `p`.
fn long(argument: &[u8]) -> Call<'_> {
    Call { procedure: "p", argument, long: true, ..Call::default() }
}

async fn bank() -> (Vec<Node>, Vec<RawTable>) {
    let (nodes, tables) = cluster(3).await;
    nodes.iter().for_each(|node| node.as_ref().set_procedure("p", transfer));
    let opened = ACCOUNTS.iter().fold(tables[0].batch(), |batch, key| {
        batch.insert(key, MONEY.to_string().as_bytes(), None)
    });
    let opened = opened.write().unwrap().unwrap();
    tables[0].acknowledged(opened, Ack::All, TEST_TIMEOUT).await.unwrap();
    (nodes, tables)
}

fn total(table: &RawTable) -> i64 {
    let sum = |at: &mut Transaction<'_>| -> Result<i64, TransactionError> {
        ACCOUNTS.iter().map(|key| balance(at, key)).sum()
    };
    table.read_transaction(sum).unwrap()
}

/// Transfers coins until `over` is set. Returns the numbers of the transfers that succeeded, and
/// the number of those that are uncertain.
async fn transfers(table: RawTable, from: usize, over: Arc<AtomicBool>) -> (Vec<u64>, u64) {
    let mut done = Vec::new();
    let mut uncertain = 0;
    let argument = [ACCOUNTS[from % 4], ACCOUNTS[(from + 1) % 4]].concat();
    while !over.load(Ordering::Relaxed) {
        match table
            .call(Call { long: from.is_multiple_of(2), ..long(&argument) }, Ack::All, TEST_TIMEOUT)
            .await
        {
            Ok((_, answer)) => done.push(String::from_utf8_lossy(&answer).parse().unwrap()),
            Err(WriteError::Uncertain { .. } | WriteError::Timeout(_)) => uncertain += 1,
            Err(WriteError::NoLeader) => {}
            Err(error) => panic!("{error}"),
        }
    }
    (done, uncertain)
}

#[tokio::test(flavor = "multi_thread")]
async fn transfers_from_all_nodes_happen_once_each_and_nobody_sees_half() {
    let (mut nodes, mut tables) = bank().await;
    let over = Arc::new(AtomicBool::new(false));
    let mut tasks = tokio::task::JoinSet::new();
    for (from, table) in tables.iter().enumerate().skip(1) {
        tasks.spawn(transfers(table.clone(), from, Arc::clone(&over)));
        tasks.spawn(transfers(table.clone(), from + 1, Arc::clone(&over)));
    }
    let count = |table: &RawTable| {
        value(table, b"count").map_or(0, |it| String::from_utf8(it).unwrap().parse().unwrap())
    };
    for left in [3, 2] {
        let before: u64 = count(&tables[left - 1]);
        until("the transfers go on", || {
            tables.iter().for_each(|table| assert_eq!(total(table), 4 * MONEY));
            count(&tables[left - 1]) > before + 20
        })
        .await;
        if left == 3 {
            // The leader ends without a goodbye, as its process would.
            tables.remove(0);
            drop(nodes.remove(0));
        }
    }
    over.store(true, Ordering::Relaxed);
    let results = tasks.join_all().await;
    equal(&tables).await;
    let mut done: Vec<u64> = results.iter().flat_map(|(done, _)| done.clone()).collect();
    let uncertain: u64 = results.iter().map(|(_, uncertain)| uncertain).sum();
    let counted = count(&tables[0]);
    let sure = done.len() as u64;
    assert!(
        sure <= counted && counted <= sure + uncertain,
        "{sure} + {uncertain}, counted {counted}"
    );
    done.sort_unstable();
    done.dedup();
    assert_eq!(done.len() as u64, sure, "two transfers saw the same count");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_procedure_that_fails_changes_nothing() {
    let (nodes, tables) = cluster(2).await;
    let unset = tables[1].call(long(b""), Ack::All, TEST_TIMEOUT).await;
    assert!(matches!(unset, Err(WriteError::Refused(Refused::NoProcedure))), "{unset:?}");
    for node in &nodes {
        node.as_ref().set_procedure("p", |at, argument| {
            at.put(b"k", argument, None).unwrap();
            assert_ne!(argument, b"panic");
            argument.to_vec()
        });
    }
    tables[1].call(long(b"kept"), Ack::All, TEST_TIMEOUT).await.unwrap();
    for call in [long(b"panic"), Call { long: false, ..long(b"panic") }] {
        let panicked = tables[1].call(call, Ack::All, TEST_TIMEOUT).await;
        assert!(matches!(panicked, Err(WriteError::Refused(Refused::Panicked))), "{panicked:?}");
    }
    for table in &tables {
        assert_eq!(value(table, b"k"), Some(b"kept".to_vec()));
    }
}

#[tokio::test]
async fn a_call_that_was_cancelled_before_its_turn_is_not_executed() {
    let node = builder("n").start().await.unwrap();
    let table = node.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    let (open, gate) = mpsc::channel::<()>();
    let gate = Mutex::new(gate);
    let has_begun = Arc::new(AtomicBool::new(false));
    let begins = Arc::clone(&has_begun);
    node.as_ref().set_procedure("p", move |at, argument| {
        begins.store(true, Ordering::Relaxed);
        // The gate opens for every call when the sender is dropped.
        let _ = gate.lock().unwrap().recv();
        at.put(argument, b"", None).unwrap();
        Vec::new()
    });
    let call = |argument: &'static [u8]| {
        let table = table.clone();
        async move { table.call(long(argument), Ack::Local, TEST_TIMEOUT).await }
    };
    let first = tokio::spawn(call(b"first"));
    until("the first call runs", || has_begun.load(Ordering::Relaxed)).await;
    tokio::select! {
        biased;
        done = call(b"never") => panic!("{done:?}"),
        () = std::future::ready(()) => {}
    }
    drop(open);
    first.await.unwrap().unwrap();
    call(b"other").await.unwrap();
    assert_eq!(value(&table, b"never"), None);
    assert_eq!(table.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_on_each_side_merges_like_any_other_write() {
    let (nodes, tables) = bank().await;
    cut_apart(&nodes[..1], &nodes[1..]);
    until("they are apart", || nodes[1].status().links.len() == 1).await;
    for (table, accounts) in [(&tables[0], b"ab"), (&tables[2], b"cd")] {
        table.call(long(accounts), Ack::All, TEST_TIMEOUT).await.unwrap();
    }
    heal_all(&nodes);
    equal(&tables).await;
    let merged: Vec<_> = ACCOUNTS.iter().map(|key| value(&tables[1], key).unwrap()).collect();
    assert_eq!(merged, [b"999".to_vec(), b"1001".to_vec(), b"999".to_vec(), b"1001".to_vec()]);
}

#[tokio::test]
async fn a_transaction_sees_its_own_writes_and_drops_those_of_a_failed_attempt() {
    let node = builder("n").start().await.unwrap();
    let table = node.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    table.insert(b"held", b"0", None).unwrap();
    let done = transact(&table, |at| {
        at.put(b"held", b"1", None)?;
        let early = at.attempt(|at| {
            at.put(b"held", b"2", None)?;
            at.put(b"new", b"2", None)?;
            let late = at.attempt(|at| {
                at.delete(b"held")?;
                assert!(!at.delete(b"held")?, "it is gone for this transaction");
                Err::<(), _>(TransactionError::WrongType)
            });
            assert_eq!(at.get(b"held")?, Some(b"2".to_vec()));
            late
        });
        assert!(early.is_err() && !at.exists(b"new"));
        assert_eq!(value(&table, b"held"), Some(b"0".to_vec()), "others do not see it yet");
        Ok(())
    });
    let (receipt, ()) = done.unwrap();
    assert!(receipt.is_some());
    assert_eq!(value(&table, b"held"), Some(b"1".to_vec()));
    assert_eq!(value(&table, b"new"), None);
}

#[tokio::test]
async fn a_read_transaction_runs_again_if_the_first_collection_was_created_meanwhile() {
    let node = builder("n").start().await.unwrap();
    let newest = TableConfig { policy: Policy::Newest, ..TableConfig::default() };
    let table = node.as_ref().raw_table_with("t", newest).await.unwrap();
    let seen = table.read_transaction(|at| {
        let before = at.exists(b"cart");
        if !before {
            transact(&table, |at| at.hash_mut(b"cart")?.insert(b"milk", b"2", None)).unwrap();
        }
        (before, at.exists(b"cart"))
    });
    assert_eq!(seen, (true, true), "the answer is that of one moment");
}

#[tokio::test]
async fn a_transaction_that_exceeds_the_memory_is_refused_and_writes_nothing() {
    let node = builder("n").max_memory(100 << 20).start().await.unwrap();
    let table = node.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    // The tests share one count of bytes, so the node may be full already.
    table.accept_writes_when_full();
    let mut written = 0_u32;
    let endless = transact(&table, |at| -> Result<(), _> {
        loop {
            at.put(&written.to_be_bytes(), &vec![0; 1 << 20], None)?;
            written += 1;
        }
    });
    assert_eq!(endless, Err(WriteError::MemoryFull));
    assert_eq!(written, 100);
    assert_eq!(table.len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_without_the_lock_sees_the_table_at_one_moment() {
    let node = builder("n").start().await.unwrap();
    let eventual = TableConfig::database(Consistency::Eventual);
    let table = node.as_ref().raw_table_with("t", eventual).await.unwrap();
    let is_over = Arc::new(AtomicBool::new(false));
    let ends = Arc::clone(&is_over);
    let reader = table.clone();
    let reads = std::thread::spawn(move || {
        let number = |at: &mut Transaction<'_>, key: &[u8]| {
            at.get(key).unwrap().map_or(0, |it| String::from_utf8(it).unwrap().parse().unwrap())
        };
        while !ends.load(Ordering::SeqCst) {
            let [a, b, again]: [u32; 3] =
                reader.read_transaction(|at| [b"a", b"b", b"a"].map(|k| number(at, k)));
            assert!(a == again && (a == b || a == b + 1), "{a} {b} {again}");
        }
    });
    for number in 1..=20_000 {
        table.insert(b"a", number.to_string().as_bytes(), None).unwrap();
        transact(&table, |at| at.add(b"b", 1)).unwrap();
    }
    is_over.store(true, Ordering::SeqCst);
    reads.join().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proposed_call_is_forwarded_once_the_leader_has_the_procedure() {
    let (nodes, tables) = cluster(2).await;
    let leader = nodes[0].clone();
    let on_leader = tables[0].clone();
    nodes[1].as_ref().set_procedure("p", move |at, _| {
        add(at, b"count", 1).unwrap();
        // Every proposal loses against this write.
        transact(&on_leader, |at| add(at, b"count", 1)).unwrap();
        leader.as_ref().set_procedure("p", |_, _| b"leader".to_vec());
        b"follower".to_vec()
    });
    let (_, output) = tables[1].call(long(b""), Ack::All, TEST_TIMEOUT).await.unwrap();
    assert_eq!(*output, *b"leader");
    assert!(tables[0].get(b"count").is_some(), "the call began as a proposal");
}
