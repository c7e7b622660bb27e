//! The list of nodes, pings, the freshness of copies, and the reasons why nodes went down.

use crate::common::{
    TEST_TIMEOUT, builder, cluster, cut_apart, heal_all, start, tables, until, until_healthy,
};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tombolo::status::{DownReason, Reachability};
use tombolo::{Kind, NodeEvent, PingError, TableConfig};

#[tokio::test(flavor = "current_thread")]
async fn the_nodes_and_their_leader_are_listed_and_reply_to_pings() {
    let (nodes, _tables) = cluster(3).await;
    for node in &nodes {
        assert_eq!(node.nodes(), ["n1", "n2", "n3"]);
        assert_eq!(node.leader(), "n1");
    }
    assert_eq!(nodes[1].other_nodes(), ["n1", "n3"]);
    nodes[0].ping("n3").await.unwrap();
    let unknown = nodes[0].ping("n9").await.unwrap_err();
    let linked = vec!["n2".to_owned(), "n3".to_owned()];
    let PingError { missing, linked: mut known, .. } = unknown;
    known.sort();
    assert_eq!((missing, known), (vec!["n9".to_owned()], linked));
}

#[tokio::test(flavor = "current_thread")]
async fn ping_all_returns_when_all_nodes_have_every_write() {
    let (nodes, tables) = cluster(3).await;
    let others = crate::common::tables(&nodes, "u").await;
    for number in 0..500_u32 {
        tables[0].insert(&number.to_be_bytes(), b"v", None).unwrap();
        others[0].insert(&number.to_be_bytes(), b"v", None).unwrap();
    }
    nodes[0].ping_all(TEST_TIMEOUT).await.unwrap();
    for table in tables[1..].iter().chain(&others[1..]) {
        assert_eq!(table.len(), 500);
    }
    nodes[0].leave().await;
    assert!(nodes[0].ping_all(TEST_TIMEOUT).await.is_err(), "a node that has ended pings nobody");
}

#[tokio::test(flavor = "current_thread")]
async fn a_node_is_ready_when_its_tables_are_synced_and_says_what_is_missing() {
    let (nodes, tables) = cluster(2).await;
    nodes[0].wait_for_ready(TEST_TIMEOUT).await.unwrap();
    let guard = tables[0].pause();
    let late = nodes[0].wait_for_ready(Duration::from_millis(50)).await.unwrap_err();
    assert_eq!(late.to_string(), "not ready: table t is paused on this node");
    assert!(nodes[0].status().summary.contains("table t is paused"));
    drop(guard);
    nodes[0].wait_for_ready(TEST_TIMEOUT).await.unwrap();
    let late = nodes[0].wait_for_nodes(3, Duration::from_millis(50)).await.unwrap_err();
    assert!(late.to_string().contains("2 of 3 nodes"), "{late}");
    let third = start("n3", &[&nodes[0]]).await;
    nodes[0].wait_for_nodes(3, TEST_TIMEOUT).await.unwrap();
    third.wait_for_ready(TEST_TIMEOUT).await.unwrap();
    assert!(third.as_ref().raw_table("t").is_some(), "ready means that the tables are there");
    third.leave().await;
    assert!(third.wait_for_nodes(9, TEST_TIMEOUT).await.is_err(), "it has stopped");
}

#[tokio::test(flavor = "current_thread")]
async fn the_history_records_why_each_node_went_down() {
    let (nodes, _tables) = cluster(3).await;
    let mut events = nodes[0].events();
    nodes[1].leave().await;
    until("n2 is down", || nodes[0].down_history().len() == 1).await;
    let left = &nodes[0].down_history()[0];
    assert_eq!((left.node.as_str(), &left.reason), ("n2", &DownReason::Left));
    // The last node ends without a goodbye.
    drop(_tables);
    let mut nodes = nodes;
    drop(nodes.pop());
    until("n3 is down", || nodes[0].down_history().len() == 2).await;
    let unresponsive = &nodes[0].down_history()[1];
    assert_eq!(unresponsive.node, "n3");
    assert!(matches!(unresponsive.reason, DownReason::Unreachable { .. }), "{unresponsive:?}");
    let mut downs = Vec::new();
    while downs.len() < 2 {
        if let Some(NodeEvent::NodeDown { node, left }) = events.next().await {
            downs.push((node, left));
        }
    }
    assert_eq!(downs, [("n2".to_owned(), true), ("n3".to_owned(), false)]);
    let status = nodes[0].status();
    assert_eq!(status.downs, nodes[0].down_history());
    assert_eq!(status.unavailable, ["n3"], "who said goodbye is not missed");
}

#[tokio::test(flavor = "current_thread")]
async fn a_node_is_down_when_a_newer_process_takes_its_name() {
    let (nodes, tables) = cluster(2).await;
    drop(tables);
    let mut nodes = nodes;
    drop(nodes.pop());
    let again = start("n2", &[&nodes[0]]).await;
    until_healthy(&[nodes[0].clone(), again.clone()]).await;
    let reasons: Vec<DownReason> =
        nodes[0].down_history().into_iter().map(|down| down.reason).collect();
    assert_eq!(reasons.len(), 1, "{reasons:?}");
    assert_ne!(reasons[0], DownReason::Left);
}

#[tokio::test(flavor = "current_thread")]
async fn the_freshness_of_a_copy_is_bounded_and_grows_in_a_split() {
    let began = std::time::Instant::now();
    let (nodes, tables) = cluster(3).await;
    until("all is fresh", || tables[0].fresh_within(Duration::from_secs(2)).is_ok()).await;
    let fresh = tables[0].freshness();
    assert_eq!(fresh.nodes.len(), 2);
    assert!(
        fresh.to_string().starts_with("the data from all reachable nodes is at most"),
        "{fresh}"
    );
    nodes[0].admin().cut("n3").unwrap();
    nodes[2].admin().cut("n1").unwrap();
    until("n3 is unresponsive", || {
        let fresh = nodes[0].freshness();
        let text = fresh.to_string();
        let has_age = text.contains("; the data from n3 is ") && text.ends_with(" s old");
        has_age && fresh.reachable().is_some()
    })
    .await;
    // The displayed age is rounded, so the limit is clearly below it.
    let less = Duration::from_millis(900);
    let stale = tables[0].fresh_within(less).unwrap_err();
    assert!(stale.freshness.age() > Some(less));
    assert!(stale.freshness.age() <= Some(began.elapsed() + Duration::from_secs(1)));
    nodes[0].admin().heal();
    nodes[2].admin().heal();
    until("all is fresh again", || tables[0].fresh_within(less).is_ok()).await;
    // A paused table does not apply writes, so its age is unknown although all peers reply.
    let guard = tables[0].pause();
    assert_eq!(tables[0].freshness().reachable(), None);
    assert!(tables[0].fresh_within(Duration::from_secs(60)).is_err());
    drop(guard);
    until("it is fresh after a sync", || tables[0].freshness().age().is_some()).await;
}

#[tokio::test(flavor = "current_thread")]
async fn nodes_are_available_joined_or_in_conflict_as_in_cets() {
    let a = start("a", &[]).await;
    let b = start("b", &[]).await;
    // Tables of different kinds can never merge, so neither configuration wins.
    let ordered = TableConfig { kind: Kind::OrderedSet, ..TableConfig::last_writer_wins() };
    a.as_ref().raw_table_with("same", TableConfig::last_writer_wins()).await.unwrap();
    a.as_ref().raw_table_with("other", TableConfig::last_writer_wins()).await.unwrap();
    b.as_ref().raw_table_with("other", ordered).await.unwrap();
    let c = builder("c").join([a.status().address, b.status().address]).start().await.unwrap();
    until("the conflict is seen", || {
        let status = a.status();
        status.peer_tables.iter().any(|peer| peer.node == "b" && peer.mismatched == ["other"])
            && status.joined.is_empty() == status.available.is_empty()
            && !status.available.contains(&"b".to_owned())
    })
    .await;
    // There is also a conflict with c if c learned the configuration of b first.
    assert!(a.status().tables[0].conflicts_with.contains(&"b".to_owned()));
    drop(c);
}

#[tokio::test(flavor = "current_thread")]
async fn a_node_counts_as_joined_once_every_table_is_synced_with_it() {
    let (nodes, _tables) = cluster(3).await;
    let _more = tables(&nodes, "u").await;
    until("all joined", || nodes[0].status().joined == ["n2", "n3"]).await;
    let status = nodes[0].status();
    assert_eq!(status.available, ["n2", "n3"]);
    assert!(status.unavailable.is_empty() && status.peer_tables.is_empty());
    let info = nodes[0].as_ref().raw_table("t").unwrap().info();
    assert_eq!((info.other_nodes, info.joined), (status.available.clone(), status.available));
    assert_eq!((info.leader.as_str(), info.records, info.bytes), ("n1", 0, 0));
}

#[tokio::test(flavor = "current_thread")]
async fn another_protocol_and_a_closed_port_are_reported_differently() {
    let a = start("a", &[]).await;
    // One address leads to another protocol, the other to no process.
    let outsider = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let http_server = outsider.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = outsider.accept().await {
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
        }
    });
    let empty = {
        let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        closed.local_addr().unwrap().to_string()
    };
    let there = a.status().address;
    let join = [http_server.clone(), empty.clone(), there.clone()];
    let b = builder("b").join(join).start().await.unwrap();
    until("each address is known for what it is", || {
        let nodes = b.status().discovery.nodes;
        let at = |address: &str| nodes.iter().find(|node| node.address == address).cloned();
        let is = |address: &str, is: fn(&Reachability) -> bool| {
            at(address).is_some_and(|node| is(&node.reach))
        };
        is(&http_server, |reach| matches!(reach, Reachability::NotTombolo(_)))
            && is(&empty, |reach| matches!(reach, Reachability::Nobody(_)))
            && is(&there, |reach| *reach == Reachability::Linked("a".to_owned()))
            && at(&http_server).is_some_and(|node| node.is_without_tombolo())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_leaves_after_a_partition_loses_no_write() {
    // The rate limit makes the sync after the split last for seconds.
    let first = builder("n1").sync_rate(1_000_000).start().await.unwrap();
    let second = start("n2", &[&first]).await;
    let nodes = [first, second];
    until_healthy(&nodes).await;
    let tables = tables(&nodes, "t").await;
    cut_apart(&nodes[..1], &nodes[1..]);
    until("n1 is alone", || nodes[0].status().links.is_empty()).await;
    for number in 0..20_000_u32 {
        tables[0].insert(&number.to_be_bytes(), &[7; 100], None).unwrap();
    }
    heal_all(&nodes);
    until("they are linked", || !nodes[0].status().links.is_empty()).await;
    nodes[0].leave().await;
    assert_eq!(tables[1].len(), 20_000);
}

#[tokio::test(flavor = "current_thread")]
async fn a_node_that_restarts_at_once_goes_down_before_it_comes_up() {
    let (mut nodes, tables) = cluster(2).await;
    let mut events = nodes[0].events();
    let name = nodes[1].name().to_owned();
    drop((nodes.pop(), tables));
    let _again = start(&name, &[&nodes[0]]).await;
    let mut reported = Vec::new();
    while reported.len() < 2 {
        match events.next().await.unwrap() {
            NodeEvent::NodeDown { .. } => reported.push("down"),
            NodeEvent::NodeUp { .. } => reported.push("up"),
            _ => {}
        }
    }
    assert_eq!(reported, ["down", "up"]);
}
