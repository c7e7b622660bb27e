//! Garbage collection of collections and counters, in clusters of embedded nodes only.

use crate::common::on_bytes;
use crate::common::{TEST_TIMEOUT, cut_apart, heal_all, transact, until, until_healthy};
use crate::database::pair;
use std::sync::{Mutex, mpsc};
use std::time::Duration;
use tombolo::conflict::ResolveError;
use tombolo::{Ack, Consistency, Database, WriteError};
use tombolo_node::{Call, Transaction, TransactionError};
use tombolo_world::{apply, simulated};

/// Writes counters and sets that expire at once, and counters that are deleted.
async fn write_garbage(database: &Database) {
    let fill = |at: &mut Transaction<'_>| {
        for number in 0..300_u16 {
            let [counter, set, deleted] =
                ["counter", "set", "deleted"].map(|name| format!("{name} {number}").into_bytes());
            at.add(&counter, 1)?;
            at.add(&deleted, 1)?;
            at.set_mut(&set)?.insert(b"member")?;
        }
        Ok::<_, WriteError>(())
    };
    on_bytes(database, fill).await.unwrap();
    let end = |at: &mut Transaction<'_>| {
        let soon = Some(at.now() + Duration::from_millis(1));
        for number in 0..300_u16 {
            at.set_expiry(format!("counter {number}").as_bytes(), soon)?;
            at.set_expiry(format!("set {number}").as_bytes(), soon)?;
            at.delete(format!("deleted {number}").as_bytes())?;
        }
        Ok::<_, WriteError>(())
    };
    on_bytes(database, end).await.unwrap();
    assert!(!database.as_ref().is_empty());
}

#[apply(simulated)]
async fn expired_collections_and_deleted_counters_are_freed() {
    for consistency in [Consistency::Ordered, Consistency::Eventual] {
        let (_nodes, databases) = pair(consistency).await;
        write_garbage(&databases[1]).await;
        until("no record is left", || databases.iter().all(|it| it.as_ref().is_empty())).await;
    }
}

#[apply(simulated)]
async fn a_database_that_never_had_a_leader_frees_its_deleted_counters() {
    let (_nodes, databases) = pair(Consistency::Eventual).await;
    databases[1].counter("k").add(1).await.unwrap();
    databases[0].remove("k").await.unwrap();
    until("no record is left", || databases.iter().all(|it| it.as_ref().is_empty())).await;
}

/// Repeats `write` until garbage collection has freed some records meanwhile.
async fn write_until_freed(write: fn(&mut Transaction<'_>) -> Result<(), TransactionError>) {
    let (_nodes, [leader, _follower]) = pair(Consistency::Eventual).await;
    let mut peak = 0;
    until("remains are freed", || {
        transact(leader.as_ref(), write).unwrap();
        peak = leader.as_ref().len().max(peak);
        leader.as_ref().len() + 5 < peak
    })
    .await;
}

#[apply(simulated)]
async fn a_counter_that_expires_again_and_again_is_freed_meanwhile() {
    write_until_freed(|at| match at.add(b"k", 1)? {
        1 => at.set_expiry(b"k", Some(at.now() + Duration::from_millis(40))),
        _ => Ok(()),
    })
    .await;
}

#[apply(simulated)]
async fn a_counter_that_is_deleted_again_and_again_leaves_nothing() {
    let (_nodes, [leader, _follower]) = pair(Consistency::Eventual).await;
    for _ in 0..100 {
        let again = |at: &mut Transaction<'_>| {
            at.delete(b"k")?;
            at.add(b"k", 1)?;
            at.set_expiry(b"k", Some(at.now() + Duration::from_secs(3_600)))
        };
        transact(leader.as_ref(), again).unwrap();
        assert_eq!(leader.as_ref().len(), 2, "one counter shard and its TTL record");
    }
}

#[apply(simulated)]
async fn a_rollback_keeps_the_elements_that_follow_the_delete_of_a_large_collection() {
    let (_nodes, [node, _other]) = pair(Consistency::Eventual).await;
    let fill = |at: &mut Transaction<'_>| {
        (0..300_u16).try_for_each(|it| at.set_mut(b"k")?.insert(&it.to_be_bytes()).map(drop))
    };
    transact(node.as_ref(), fill).unwrap();
    let replace = |at: &mut Transaction<'_>| {
        at.set_mut(b"k")?.insert(b"new")?;
        at.delete(b"k")?;
        at.set_mut(b"k")?.insert(b"new")?;
        let failed = at.attempt(|at| at.put(b"other", b"", None).and(at.add(b"k", 1)));
        assert_eq!(failed, Err(TransactionError::WrongType));
        assert!(at.exists(b"k"));
        Ok(())
    };
    transact(node.as_ref(), replace).unwrap();
    assert_eq!(node.set::<String>("k").len(), Ok(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn long_calls_do_not_delay_garbage_collection() {
    let (nodes, [leader, _]) = pair(Consistency::Ordered).await;
    let (open, gate) = mpsc::channel::<()>();
    let gate = Mutex::new(gate);
    nodes[0].as_ref().set_procedure("wait", move |_, _| {
        // The gate opens when the sender is dropped.
        let _ = gate.lock().unwrap().recv();
        Vec::new()
    });
    write_garbage(&leader).await;
    let call = Call { procedure: "wait", long: true, ..Call::default() };
    let freed = async {
        until("no record is left", || leader.as_ref().is_empty()).await;
        drop(open);
    };
    let (answer, ()) = tokio::join!(leader.as_ref().call(call, Ack::All, TEST_TIMEOUT), freed);
    answer.unwrap();
}

#[apply(simulated)]
async fn the_elements_of_the_losing_type_reach_the_conflict_log() {
    for consistency in [Consistency::Ordered, Consistency::Eventual] {
        let (nodes, [a, b]) = pair(consistency).await;
        cut_apart(&nodes[..1], &nodes[1..]);
        until("they are apart", || nodes.iter().all(|node| node.status().links.is_empty())).await;
        a.set::<String>("k").insert("loser").await.unwrap();
        b.map::<String, String>("k").insert("winner", "1").await.unwrap();
        heal_all(&nodes);
        until_healthy(&nodes).await;
        until("the leader has noted it", || !a.as_ref().conflicts().is_empty()).await;
        assert_eq!(a.as_ref().conflicts()[0].key_text, "k loser");
        until("only the winner is left", || a.as_ref().len() == 1 && b.as_ref().len() == 1).await;
        assert_eq!(a.map::<String, String>("k").get("winner"), Ok(Some("1".to_owned())));
        // The element can return only once the key no longer has the other type.
        let id = a.as_ref().conflicts()[0].id.clone();
        let undo = || a.as_ref().undo(&id, Ack::All, TEST_TIMEOUT);
        assert_eq!(undo().await, Err(ResolveError::OtherType("k".to_owned())));
        a.map::<String, String>("k").remove("winner").await.unwrap();
        undo().await.unwrap();
        assert_eq!(b.set::<String>("k").contains("loser"), Ok(true));
    }
}
