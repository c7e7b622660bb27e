//! Atomic operations, and the leader that executes them.

use super::freezing::{Freezer, freezable};
use super::{assert_read, siblings, write};
use crate::common::{TEST_TIMEOUT, builder, cluster, equal, start, tables, until, until_healthy};
use crate::table_extensions::TableExt;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tombolo::{Ack, Node, NodeBuilder, Table, WriteError};
use tombolo_node::RawTable;
use tombolo_world::{apply, simulated};

type Ages = Table<String, u32>;

async fn ages(nodes: &[Node]) -> Vec<Ages> {
    let mut tables = Vec::new();
    for node in nodes {
        tables.push(node.open::<Table<String, u32>>("ages").await.unwrap());
    }
    tables
}

fn of_alice(ages: &Ages) -> Option<u32> {
    ages.get("alice").unwrap()
}

/// Starts three nodes. The first is the leader, and can be frozen.
async fn with_leader() -> (Vec<Node>, Vec<Ages>, Freezer) {
    let (first, freezer) = freezable("n1", &[]).await;
    let second = start("n2", &[&first]).await;
    let third = start("n3", &[&first]).await;
    let nodes = vec![first, second, third];
    until_healthy(&nodes).await;
    let ages = ages(&nodes).await;
    (nodes, ages, freezer)
}

#[apply(simulated)]
async fn insert_new_refuses_an_existing_key_on_every_node() {
    let (nodes, _) = cluster(2).await;
    let ages = ages(&nodes).await;
    assert!(ages[1].insert_new("alice", &32).await.unwrap());
    for (at, age) in [(1, 32), (0, 32), (1, 33), (0, 33)] {
        assert!(!ages[at].insert_new("alice", &age).await.unwrap());
        let there = ages[at].get_or_insert_with("alice", move || age).await.unwrap();
        assert_eq!(there, 32, "at node {}", at + 1);
    }
    assert!(ages.iter().all(|ages| of_alice(ages) == Some(32)));
    // A key that was deleted or has expired counts as new.
    ages[0].remove("alice").await.unwrap();
    assert_eq!(ages[1].get_or_insert_with("alice", move || 40).await.unwrap(), 40);
    ages[1].insert("alice", &41).ttl(Duration::from_millis(1)).await.unwrap();
    until("it has expired", || ages.iter().all(|ages| of_alice(ages).is_none())).await;
    assert!(ages[0].insert_new("alice", &42).await.unwrap());
    assert!(ages.iter().all(|ages| of_alice(ages) == Some(42)));
}

#[apply(simulated)]
async fn one_of_two_concurrent_inserts_finds_the_value_of_the_other() {
    let (nodes, _) = cluster(2).await;
    let ages = ages(&nodes).await;
    for round in 0..50u32 {
        let key = round.to_string();
        let (one, other) = tokio::join!(
            ages[0].get_or_insert_with(&key, move || 1),
            ages[1].get_or_insert_with(&key, move || 2),
        );
        let one = one.unwrap();
        let other = other.unwrap();
        assert!([(1, 1), (2, 2)].contains(&(one, other)), "{one:?} {other:?}");
        let stays = Some(one);
        assert!(ages.iter().all(|ages| ages.get(&key).unwrap() == stays));
    }
}

#[apply(simulated)]
async fn atomic_inserts_overwrite_each_other_in_one_order_on_all_nodes() {
    let (nodes, _) = cluster(3).await;
    let ages = ages(&nodes).await;
    for age in 0..20u32 {
        ages[age as usize % 3].insert_atomic("alice", &age).await.unwrap();
        assert!(ages.iter().all(|ages| of_alice(ages) == Some(age)));
    }
    for round in 0..20u32 {
        let [a, b, c] = [100, 200, 300].map(|of| of + round);
        let (one, two, three) = tokio::join!(
            ages[0].insert_atomic("alice", &a),
            ages[1].insert_atomic("alice", &b),
            ages[2].insert_atomic("alice", &c),
        );
        assert_eq!([one, two, three], [a, b, c].map(|it| Ok(Some(it))));
        // The leader writes all three, one after the other.
        let stays = of_alice(&ages[0]).filter(|last| [a, b, c].contains(last));
        assert!(ages.iter().all(|ages| of_alice(ages) == stays), "{stays:?}");
    }
    assert_eq!(nodes.iter().map(siblings).sum::<usize>(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_insert_waits_for_a_frozen_leader_and_is_executed_once() {
    let (_nodes, ages, freezer) = with_leader().await;
    assert!(ages[1].insert_new("bob", &1).await.unwrap(), "the leader works");
    let frozen = freezer.freeze().await;
    let mut writers = tokio::task::JoinSet::new();
    for ages in &ages[1..] {
        let ages = ages.clone();
        writers.spawn(async move { ages.insert_new("alice", &32).await });
    }
    let none = tokio::time::timeout(Duration::from_millis(200), writers.join_next()).await;
    assert!(none.is_err(), "nobody else decides");
    frozen.thaw();
    let mut done: Vec<bool> =
        writers.join_all().await.into_iter().map(|done| done.unwrap()).collect();
    done.sort_unstable();
    assert_eq!(done, [false, true]);
    assert!(ages.iter().all(|ages| of_alice(ages) == Some(32)));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_insert_that_was_under_way_when_the_leader_died_is_uncertain() {
    let (mut nodes, mut ages, freezer) = with_leader().await;
    assert!(ages[2].insert_new("bob", &1).await.unwrap(), "the leader works");
    let frozen = freezer.freeze().await;
    let requester = ages[2].clone().with_ack(Ack::All, TEST_TIMEOUT * 2);
    let mut writer = std::pin::pin!(requester.insert_new("alice", &32).into_future());
    // Time for the request to reach the leader's socket.
    assert!(tokio::time::timeout(Duration::from_millis(100), &mut writer).await.is_err());
    drop((nodes.remove(0), ages.remove(0)));
    frozen.crash();
    let error = writer.await.unwrap_err();
    assert!(error.to_string().contains("no reply from n1"), "{error}");
    assert!(ages[1].insert_new("alice", &32).await.unwrap(), "the next leader has not made it");
    assert!(ages.iter().all(|ages| of_alice(ages) == Some(32)));
    assert!(!ages[0].insert_new("alice", &33).await.unwrap());
    assert_eq!(nodes[1].leader(), "n2");
}

#[apply(simulated)]
async fn writers_get_no_error_when_the_leader_shuts_down_cleanly() {
    let (nodes, _) = cluster(3).await;
    let ages = ages(&nodes).await;
    let writers = ages[1..].iter().cloned().map(|ages| {
        tokio::spawn(async move {
            let mut made = 0;
            for round in 0..150u32 {
                // Both nodes try to insert each key.
                made += u32::from(ages.insert_new(&format!("k{round}"), &round).await.unwrap());
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            made
        })
    });
    let writers: Vec<_> = writers.collect();
    until("they are at work", || ages[0].len() > 20).await;
    nodes[0].leave().await;
    let mut made = 0;
    for writer in writers {
        made += writer.await.unwrap();
    }
    assert_eq!((made, ages[1].len(), ages[2].len()), (150, 150, 150));
    assert_eq!(nodes[2].leader(), "n2");
}

#[apply(simulated)]
async fn all_nodes_agree_on_the_leader_as_nodes_leave_and_lower_names_join() {
    let (mut nodes, mut shared) = cluster(3).await;
    let led_by = |nodes: &[Node], shared: &[RawTable], name: &str| {
        nodes.iter().all(|node| node.leader() == name && node.status().leader == name)
            && shared.iter().all(|table| table.info().leader == name)
    };
    assert!(led_by(&nodes, &shared, "n1"));
    nodes.remove(0).leave().await;
    shared.remove(0);
    until("n2 leads", || led_by(&nodes, &shared, "n2")).await;
    nodes.push(start("n0", &[&nodes[1]]).await);
    until("n0 is linked", || nodes.iter().all(|node| node.status().links.len() == 2)).await;
    shared.extend(tables(&nodes[2..], "t").await);
    until("n0 leads", || led_by(&nodes, &shared, "n0")).await;
    drop((nodes.pop(), shared.pop()));
    until("n2 leads again", || led_by(&nodes, &shared, "n2")).await;
}

#[apply(simulated)]
async fn a_pending_insert_new_does_not_overwrite_the_record_of_a_joining_leader() {
    let second = start("n2", &[]).await;
    let third = start("n3", &[&second]).await;
    let mut nodes = vec![second, third];
    until_healthy(&nodes).await;
    let mut all = ages(&nodes).await;
    let first = start("n1", &[]).await;
    let brought = ages(std::slice::from_ref(&first)).await;
    assert!(brought[0].insert_new("alice", &33).await.unwrap());
    let guard = all[0].pause();
    let requester = all[1].clone().with_ack(Ack::All, TEST_TIMEOUT * 2);
    let writer = tokio::spawn(async move { requester.insert_new("alice", &32).await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!writer.is_finished(), "n2 leads, and its table is paused");
    // The fourth node links the two clusters.
    let fourth = builder("n4").join([&nodes[0], &first].map(|node| node.status().address));
    nodes.extend([first, fourth.start().await.unwrap()]);
    all.extend(brought);
    until("all are linked", || nodes.iter().all(|node| node.status().links.len() == 3)).await;
    drop(guard);
    let made = writer.await.unwrap().unwrap();
    until_healthy(&nodes).await;
    all.extend(ages(&nodes[3..]).await);
    until("all read the same", || {
        let stays = of_alice(&all[0]);
        stays.is_some() && all.iter().all(|ages| of_alice(ages) == stays)
    })
    .await;
    // n1 is the leader now, and already has a record of the key.
    assert_eq!((made, of_alice(&all[0])), (false, Some(33)));
}

#[apply(simulated)]
async fn an_insert_on_a_stopped_node_fails() {
    let (nodes, _) = cluster(2).await;
    let ages = ages(&nodes).await;
    nodes[0].leave().await;
    let error = ages[0].insert_new("alice", &32).await.unwrap_err();

    assert_eq!(error.to_string(), "the node has stopped");
    assert!(ages[1].insert_new("alice", &33).await.unwrap());
}

#[apply(simulated)]
async fn an_atomic_insert_waits_while_the_leaders_table_is_paused_and_others_go_on() {
    let (nodes, shared) = cluster(2).await;
    let ages = ages(&nodes).await;
    let guard = ages[0].pause();
    let impatient = ages[1].clone().with_ack(Ack::All, Duration::from_millis(150));
    let error = impatient.insert_atomic("alice", &31).await.unwrap_err();
    assert!(matches!(error, WriteError::NoLeader), "{error}");
    let writers =
        ages.iter().cloned().zip([32, 33]).map(|(ages, age)| {
            tokio::spawn(async move { ages.insert_atomic("alice", &age).await })
        });
    let writers: Vec<_> = writers.collect();
    write(&shared[1], "k", "v").await;
    nodes[1].ping("n1").await.unwrap();
    assert_read(&shared, "k", Some("v"));
    assert!(writers.iter().all(|writer| !writer.is_finished()));
    assert_eq!(of_alice(&ages[0]), None);
    drop(guard);
    for writer in writers {
        writer.await.unwrap().unwrap();
    }
    equal(&[ages[0].as_ref().clone(), ages[1].as_ref().clone()]).await;
    assert!([Some(32), Some(33)].contains(&of_alice(&ages[0])));
}

/// Calls of a hook: the node that went down, and the leader at that time.
type Seen = Arc<Mutex<Vec<(String, String)>>>;

fn watching(name: &str, seen: &Seen, late: &Arc<OnceLock<Node>>) -> NodeBuilder {
    let seen = Arc::clone(seen);
    let late = Arc::clone(late);
    builder(name).on_node_down(async move |down| {
        let leader = late.get().map(Node::leader).unwrap_or_default();
        seen.lock().unwrap().push((down.name().to_owned(), leader));
    })
}

/// Starts three nodes. The second has the hook.
async fn hooked(seen: &Seen) -> [Node; 3] {
    let late = Arc::default();
    let first = start("n1", &[]).await;
    let second = watching("n2", seen, &late).join([first.status().address]);
    let second = second.start().await.unwrap();
    let third = start("n3", &[&first]).await;
    let nodes = [first, second, third];
    until_healthy(&nodes).await;
    late.set(nodes[1].clone()).expect("it is set once");
    nodes
}

#[apply(simulated)]
async fn a_hook_that_is_called_for_an_unresponsive_leader_sees_the_next_leader() {
    let seen = Seen::default();
    let [first, second, third] = hooked(&seen).await;
    drop(first);
    until("the hook was called", || !seen.lock().unwrap().is_empty()).await;
    assert_eq!(*seen.lock().unwrap(), [("n1".to_owned(), "n2".to_owned())]);
    assert_eq!((second.leader(), third.leader()), ("n2".to_owned(), "n2".to_owned()));
}

#[apply(simulated)]
async fn a_hook_that_is_called_for_a_leaders_goodbye_sees_the_next_leader() {
    let seen = Seen::default();
    let [first, _second, _third] = hooked(&seen).await;
    first.leave().await;
    until("the hook was called", || !seen.lock().unwrap().is_empty()).await;
    assert_eq!(*seen.lock().unwrap(), [("n1".to_owned(), "n2".to_owned())]);
}

#[apply(simulated)]
async fn a_node_that_has_left_leads_nobody_even_while_its_tables_are_read() {
    let (nodes, shared) = cluster(2).await;
    let ages = ages(&nodes).await;
    ages[1].insert_new("alice", &32).await.unwrap();
    nodes[0].leave().await;
    // Shorter than the node timeout: the goodbye alone must make n2 the leader.
    let soon = ages[1].clone().with_ack(Ack::All, Duration::from_millis(1_500));
    assert!(soon.insert_new("bob", &1).await.unwrap());
    assert_eq!(nodes[1].leader(), "n2");
    assert!(nodes[1].status().links.is_empty());
    assert_eq!((of_alice(&ages[0]), shared[0].len()), (Some(32), 0), "it reads what it had");
}
