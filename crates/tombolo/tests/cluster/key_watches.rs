//! Watched keys: the condition of a call, and the wait for an element.

use crate::common::on_bytes;
use crate::common::{TEST_TIMEOUT, until};
use crate::database::pair;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;
use tokio::time::timeout;
use tombolo::{Ack, Consistency, Database, Node, Refused, WriteError};
use tombolo_node::{Call, KeyWatch, Transaction};

const BOTH: [Consistency; 2] = [Consistency::Ordered, Consistency::Eventual];

async fn nodes(consistency: Consistency) -> ([Node; 2], [Database; 2]) {
    let (nodes, databases) = pair(consistency).await;
    let count = |at: &mut Transaction<'_>, _: &[u8]| at.add(b"calls", 1).map(|_| vec![]).unwrap();
    nodes[0].as_ref().set_procedure("of the leader", count);
    nodes[1].as_ref().set_procedure("of the follower", count);
    (nodes, databases)
}

fn watch(database: &Database, key: &str) -> KeyWatch {
    database.as_ref().watch_keys([key.as_bytes()])
}

/// Returns true if calls under the watch are executed, and false if they are refused.
async fn passes(follower: &Database, watch: &KeyWatch) -> bool {
    let before = follower.counter("calls").get().unwrap();
    for procedure in ["of the leader", "of the follower"] {
        let call = Call { procedure, unless_changed: &[watch], ..Call::default() };
        match follower.as_ref().call(call, Ack::All, TEST_TIMEOUT).await {
            Ok(_) | Err(WriteError::Refused(Refused::Changed)) => {}
            Err(error) => panic!("{error}"),
        }
    }
    let executed = follower.counter("calls").get().unwrap() - before;
    assert_eq!(executed, if watch.has_changed() { 0 } else { 2 });
    executed > 0
}

fn has_arrival(watch: &mut KeyWatch) -> bool {
    pin!(watch.arrival()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_came_and_went_has_changed() {
    for consistency in BOTH {
        let (_nodes, [leader, follower]) = nodes(consistency).await;
        let watches = ["string", "set"].map(|key| watch(&follower, key));
        leader.counter("string").insert(1).await.unwrap();
        leader.set::<String>("set").insert("member").await.unwrap();
        leader.remove("string").await.unwrap();
        leader.set::<String>("set").remove("member").await.unwrap();
        for watch in &watches {
            assert!(!passes(&follower, watch).await);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_came_and_went_is_noticed_by_a_node_that_missed_both_writes() {
    let (_nodes, [leader, follower]) = nodes(Consistency::Ordered).await;
    let leader = leader.with_ack(Ack::Local, TEST_TIMEOUT);
    let watch = watch(&follower, "k");
    let pause = follower.as_ref().pause();
    leader.counter("k").insert(1).await.unwrap();
    leader.remove("k").await.unwrap();
    drop(pause);
    let call = Call { procedure: "of the leader", unless_changed: &[&watch], ..Call::default() };
    let refused = follower.as_ref().call(call, Ack::All, TEST_TIMEOUT).await;
    assert_eq!(refused.unwrap_err(), Refused::Changed.into());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_expires_has_changed_unless_it_had_expired_before() {
    let (_nodes, [leader, follower]) = nodes(Consistency::Ordered).await;
    let fill = |at: &mut Transaction<'_>| {
        let soon = Some(at.now() + Duration::from_secs(3));
        at.put(b"string", b"", soon)?;
        at.set_mut(b"set")?.insert(b"member")?;
        at.set_expiry(b"set", soon).map_err(WriteError::from)
    };
    on_bytes(&leader, fill).await.unwrap();
    let early = ["string", "set"].map(|key| watch(&follower, key));
    let were_alive = follower.set::<String>("set").len() == Ok(1);
    until("both have expired", || follower.set::<String>("set").len() == Ok(0)).await;
    let late = ["string", "set"].map(|key| watch(&follower, key));
    until("garbage collection has removed them", || follower.as_ref().is_empty()).await;
    for (early, late) in early.iter().zip(&late) {
        assert!(!were_alive || !passes(&follower, early).await);
        assert!(passes(&follower, late).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_of_other_keys_are_no_change() {
    for consistency in BOTH {
        let (_nodes, [leader, follower]) = nodes(consistency).await;
        leader.set::<String>("k").insert("member").await.unwrap();
        let watch = follower.as_ref().watch_keys([&b"k"[..], b"missing"]);
        let noise = async {
            loop {
                leader.counter("kk").add(1).await.unwrap();
                leader.set::<String>("other").insert("k").await.unwrap();
                leader.remove("other").await.unwrap();
            }
        };
        let calls = async {
            for _ in 0..20 {
                assert!(passes(&follower, &watch).await);
            }
        };
        tokio::select! { () = calls => {} () = noise => {} }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_arrival_wakes_the_watch_that_has_waited_longest() {
    let (nodes, [leader, follower]) = nodes(Consistency::Ordered).await;
    let [mut first, mut second, mut third] = [(); 3].map(|()| watch(&follower, "jobs"));
    assert!(![&mut first, &mut second, &mut third].into_iter().any(has_arrival));
    leader.set::<String>("other").insert("1").await.unwrap();
    assert!(!has_arrival(&mut first));
    leader.set::<String>("jobs").insert("1").await.unwrap();
    timeout(TEST_TIMEOUT, first.arrival()).await.unwrap();
    assert!(![&mut first, &mut second, &mut third].into_iter().any(has_arrival));
    drop(first);
    assert!(!has_arrival(&mut third));
    assert!(has_arrival(&mut second));

    let mut late = watch(&follower, "late");
    leader.set::<String>("late").insert("1").await.unwrap();
    assert!(has_arrival(&mut late), "it came before the wait began");
    nodes[0].admin().drop_table("shop").await.unwrap();
    timeout(TEST_TIMEOUT, third.arrival()).await.unwrap();
}
