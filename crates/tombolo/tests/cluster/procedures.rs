//! Procedures: a call reaches the one that it names, whichever node leads.

use crate::common::{
    TEST_TIMEOUT, builder, cluster, config_with_policy, cut_apart, heal_all, open_tables, tables,
    transact, until, until_healthy, value,
};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;
use tombolo::{Ack, Refused, WriteError};
use tombolo_node::{Call, RawTable, Transaction};

async fn call(table: &RawTable, procedure: &str, long: bool) -> Result<String, WriteError> {
    let call = Call { procedure, long, ..Call::default() };
    let (_, answer) = table.call(call, Ack::All, TEST_TIMEOUT).await?;
    Ok(String::from_utf8(answer.to_vec()).unwrap())
}

/// A procedure that counts its calls under the key `name`.
fn counting(name: &'static str) -> impl Fn(&mut Transaction<'_>, &[u8]) -> Vec<u8> {
    move |at, _| format!("{name} {}", at.add(name.as_bytes(), 1).unwrap()).into_bytes()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_reaches_its_own_procedure_or_is_refused() {
    let (nodes, tables) = cluster(2).await;
    nodes[0].as_ref().set_procedure("a", counting("a"));
    nodes[0].as_ref().set_procedure("b", counting("b"));
    for (table, round) in tables.iter().zip(1..) {
        assert_eq!(call(table, "a", false).await, Ok(format!("a {round}")));
        assert_eq!(call(table, "b", true).await, Ok(format!("b {round}")));
        assert_eq!(call(table, "c", false).await, Err(Refused::NoProcedure.into()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_procedure_that_the_leader_lacks_runs_on_the_caller_and_counts_once() {
    let (nodes, tables) = cluster(3).await;
    nodes[0].as_ref().set_procedure("other", counting("other"));
    nodes[1..].iter().for_each(|node| node.as_ref().set_procedure("n", counting("n")));
    let calls = async |table: &RawTable, long: bool| {
        let mut answers = Vec::new();
        for _ in 0..10 {
            answers.push(call(table, "n", long).await.unwrap());
        }
        answers
    };
    let (mut answers, others) = tokio::join!(calls(&tables[1], false), calls(&tables[2], true));
    answers.extend(others);
    assert!((1..=20).all(|number| answers.contains(&format!("n {number}"))), "{answers:?}");
    assert_eq!(value(&tables[0], b"n"), Some(b"20".to_vec()));
    assert_eq!(tables[0].len(), 1);

    nodes[1].as_ref().set_procedure("panics", |at, _| panic!("after {:?}", at.delete(b"n")));
    assert_eq!(call(&tables[1], "panics", false).await, Err(Refused::Panicked.into()));
    assert_eq!(tables[0].len(), 1);
}

#[tokio::test]
async fn a_long_call_blocks_neither_the_table_nor_the_thread_of_its_caller() {
    // The procedure runs on the leader, or on the caller if the leader lacks it.
    for has_it in 0..2 {
        let (nodes, tables) = cluster(2).await;
        let (open, gate) = mpsc::channel::<()>();
        let gate = Mutex::new(gate);
        let runs = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&runs);
        nodes[has_it].as_ref().set_procedure("p", move |at, _| {
            let first = at.get(b"k").unwrap();
            counted.fetch_add(1, SeqCst);
            // The gate opens for every run when the sender is dropped.
            let _ = gate.lock().unwrap().recv();
            assert_eq!(at.get(b"k").unwrap(), first, "the first run sees two states");
            first.unwrap()
        });
        let meanwhile = async {
            until("the call runs", || runs.load(SeqCst) == 1).await;
            for table in &tables {
                crate::common::write(table, b"k", b"new").await;
            }
            drop(open);
        };
        let (answer, ()) = tokio::join!(call(&tables[1], "p", true), meanwhile);
        assert_eq!(answer.as_deref(), Ok("new"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_call_ends_although_its_key_changes_all_the_time() {
    let (nodes, tables) = cluster(2).await;
    nodes[0].as_ref().set_procedure("p", |at, _| {
        at.add(b"k", 1_000_000).unwrap();
        std::thread::sleep(Duration::from_millis(100));
        Vec::new()
    });
    let is_over = Arc::new(AtomicBool::new(false));
    let ends = Arc::clone(&is_over);
    let leader = tables[0].clone();
    let writer = tokio::task::spawn_blocking(move || {
        let mut added = 0;
        while !ends.load(SeqCst) {
            transact(&leader, |at| at.add(b"k", 1)).unwrap();
            added += 1;
            std::thread::sleep(Duration::from_millis(1));
        }
        added
    });
    let answer = call(&tables[1], "p", true).await;
    is_over.store(true, SeqCst);
    answer.unwrap();
    let total = 1_000_000 + writer.await.unwrap();
    assert_eq!(value(&tables[0], b"k"), Some(total.to_string().into_bytes()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_call_hangs_cancels_the_call_and_steps_down() {
    let quick = |name| {
        builder(name).ping_interval(Duration::from_millis(100)).node_timeout(Duration::from_secs(1))
    };
    let a = quick("a").start().await.unwrap();
    let b = quick("b").join([a.status().address]).start().await.unwrap();
    let nodes = [a, b];
    until_healthy(&nodes).await;
    let tables = tables(&nodes, "t").await;
    let (open, gate) = mpsc::channel::<()>();
    let gate = Mutex::new(gate);
    nodes[0].as_ref().set_procedure("hangs", move |at, _| {
        at.add(b"never", 1).unwrap();
        let _ = gate.lock().unwrap().recv();
        Vec::new()
    });
    for (node, name) in nodes.iter().zip(["a", "b"]) {
        node.as_ref().set_procedure("who", move |_, _| name.into());
    }
    assert_eq!(call(&tables[1], "who", false).await, Ok("a".into()));
    assert_eq!(call(&tables[1], "hangs", true).await, Err(Refused::Overdue.into()));
    assert_eq!(call(&tables[1], "who", false).await, Ok("b".into()));
    let line = nodes[0].status().summary;
    assert!(line.starts_with("stuck: a call on table t"), "{line}");
    drop(open);
    until_healthy(&nodes).await;
    assert_eq!(value(&tables[0], b"never"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_that_reads_an_unresolved_conflict_needs_the_procedure_on_its_own_node() {
    let (nodes, _) = cluster(2).await;
    let tables = open_tables(&nodes, "x", &config_with_policy("merge_only")).await;
    cut_apart(&nodes[..1], &nodes[1..]);
    until("n1 is alone", || nodes[0].status().links.is_empty()).await;
    tables[0].insert(b"n", b"1", None).unwrap();
    tables[1].insert(b"n", b"2", None).unwrap();
    heal_all(&nodes);
    until("both values are kept", || tables.iter().all(|it| it.siblings(b"n").len() == 2)).await;
    until_healthy(&nodes).await;

    let append = |at: &mut Transaction<'_>, _: &[u8]| {
        _ = at.append(b"n", b"0");
        Vec::new()
    };
    nodes[0].as_ref().set_procedure("append", append);
    assert_eq!(call(&tables[1], "append", false).await, Err(Refused::UnresolvedConflict.into()));
    // With the procedure, the caller runs it, and finds that the policy keeps both values.
    nodes[1].as_ref().set_procedure("append", append);
    assert_eq!(call(&tables[1], "append", false).await, Err(WriteError::Unresolved));
    assert!(tables.iter().all(|table| table.siblings(b"n").len() == 2));
}
