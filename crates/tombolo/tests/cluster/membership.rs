//! Finding, admitting and refusing nodes, and nodes that leave.

use crate::common::{
    TEST_TIMEOUT, builder, cluster, free_address, start, tables, until, until_healthy,
};
use std::time::{Duration, UNIX_EPOCH};
use tombolo::discovery::File;
use tombolo::status::{ClusterState, NodeState};
use tombolo::{StartError, StopReason};
use tombolo_world::{apply, simulated};

#[apply(simulated)]
async fn seeds_may_come_up_later_and_in_any_order() {
    let free = |_| free_address();
    let addresses: Vec<std::net::SocketAddr> = (0..4).map(free).collect();
    let seeds: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let mut nodes = Vec::new();
    for number in [2, 0, 3, 1] {
        let builder = builder(&format!("n{number}")).listen(addresses[number]);
        nodes.push(builder.join(seeds.clone()).start().await.unwrap());
    }
    until_healthy(&nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_discovery_file_that_appears_late_with_a_wrong_line_is_used() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("nodes");
    let a = start("a", &[]).await;
    let b = builder("b").discovery(File::new(&path)).start().await.unwrap();
    assert_eq!(b.status().cluster_state, ClusterState::Joining);
    let lines = format!("# our nodes\nnot an address\n{} # a\n", a.status().address);
    std::fs::write(&path, lines).unwrap();
    until_healthy(&[a, b.clone()]).await;
    let discovery = b.status().discovery;
    assert!(!discovery.works && discovery.error.unwrap().contains(":2:"));
}

#[apply(simulated)]
async fn a_goodbye_is_no_failure() {
    let a = start("a", &[]).await;
    let b = start("c", &[]).await;
    let c = builder("b").join([a.status().address, b.status().address]).start().await.unwrap();
    until_healthy(&[a.clone(), b.clone(), c.clone()]).await;
    c.leave().await;
    assert_eq!(c.stopped().await, StopReason::Left);
    until("the others know", || {
        let left = |node: &tombolo::Node| {
            node.status().nodes.iter().any(|listed| listed.state == NodeState::Left)
        };
        [&a, &b]
            .into_iter()
            .all(|node| left(node) && node.status().cluster_state == ClusterState::Healthy)
    })
    .await;
}

#[apply(simulated)]
async fn the_status_does_not_name_a_forgotten_node() {
    let (nodes, _tables) = cluster(3).await;
    let names = |node: &tombolo::Node| {
        let tables = node.status().tables;
        let syncs = tables.into_iter().flat_map(|table| table.syncs);
        syncs.map(|sync| sync.peer).collect::<Vec<String>>()
    };
    until("all are synced", || names(&nodes[0]).len() == 2).await;
    nodes[2].leave().await;
    until("it is down", || nodes[0].admin().forget("n3").is_ok()).await;
    until("only the other is named", || names(&nodes[0]) == ["n2"]).await;
}

#[apply(simulated)]
async fn a_second_node_of_a_name_is_refused_and_stops() {
    let a = start("a", &[]).await;
    let b = start("b", &[]).await;
    let c = builder("c").join([a.status().address, b.status().address]).start().await.unwrap();
    until_healthy(&[a.clone(), b.clone(), c.clone()]).await;
    let twin = builder("b").join([a.status().address]).start().await;
    let Err(StartError::Stopped(StopReason::NameTaken(reason))) = twin else {
        panic!("a twin must not start");
    };
    assert!(reason.contains("\"b\" is taken") && reason.contains("--name"), "{reason}");
    assert!(!a.status().refusals.is_empty(), "the other side reports it too");
    let after = b.status();
    assert_eq!(after.cluster_state, ClusterState::Healthy, "{}", after.summary);
}

#[apply(simulated)]
async fn another_secret_and_another_cluster_are_refused() {
    let a = builder("a").secret("one").start().await.unwrap();
    let join = [a.status().address];
    let b = builder("b").secret("other").join(join.clone()).start().await.unwrap();
    let c = builder("c").secret("one").cluster_name("x").join(join).start().await.unwrap();
    for (node, words) in [(&b, "no secret in common"), (&c, "no cluster name in common")] {
        until("it is reported", || {
            node.status().refusals.iter().any(|refusal| refusal.reason.contains(words))
        })
        .await;
    }
    until("both are logged here", || a.status().refusals.len() >= 2).await;
    assert!(a.status().links.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_in_use_and_a_wrong_address_are_reported() {
    let a = start("a", &[]).await;
    let taken = builder("b").listen(a.status().address.parse().unwrap()).start().await;
    assert!(matches!(taken, Err(StartError::Listen { .. })));
    let wrong = builder("b").join(["nowhere"]).start().await;
    assert!(matches!(wrong, Err(StartError::Join(_))));
    let any = builder("b").listen("0.0.0.0:0".parse().unwrap()).start().await;
    assert!(matches!(any, Err(StartError::Unspecified(_))));
    let open = || builder("b").listen("0.0.0.0:0".parse().unwrap()).advertise("127.0.0.1:1");
    assert!(matches!(open().start().await, Err(StartError::Open(_))));
    open().secret("known to all nodes").start().await.unwrap();
    open().insecure().start().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_can_run_on_the_runtime_of_its_caller() {
    let a = builder("a").on_current_runtime().start().await.unwrap();
    let b = start("b", &[&a]).await;
    let nodes = [a, b];
    until_healthy(&nodes).await;
    let tables = tables(&nodes, "t").await;
    tables[0].insert(b"k", b"v", None).unwrap();
    until("it crosses", || tables[1].len() == 1).await;
}

/// A back-end whose first answer takes longer than the test waits for it.
struct Stuck;

impl tombolo::discovery::Discovery for Stuck {
    fn nodes(
        &mut self,
    ) -> Result<tombolo::discovery::DiscoveredNodes, tombolo::discovery::DiscoveryError> {
        tombolo_io::task::sleep(Duration::from_secs(3));
        Ok(tombolo::discovery::DiscoveredNodes::default())
    }
}

#[apply(simulated)]
async fn a_discovery_back_end_that_blocks_hides_no_other() {
    let a = start("a", &[]).await;
    let join = [a.status().address];
    let b = builder("b").discovery(Stuck).join(join).start().await.unwrap();
    assert_eq!(b.status().links.len(), 1, "it was linked before it started");
    until("it is reported", || !b.status().discovery.works).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_addresses_of_one_node_make_one_link() {
    let a = start("a", &[]).await;
    let address = a.status().address;
    let other = address.replace("127.0.0.1", "localhost");
    for round in 0..10 {
        let b = builder(&format!("b{round}")).join([address.clone(), other.clone()]);
        let b = b.start().await.unwrap();
        until("the nodes are linked", || !b.status().links.is_empty()).await;
        let since = b.status().links[0].since;
        tokio::time::sleep(std::time::Duration::from_millis(30)).await;
        assert_eq!(b.status().links[0].since, since, "nothing took its place");
        b.leave().await;
    }
}

/// A machine boots with its clock ten days ahead, and NTP corrects the clock.
#[apply(simulated)]
async fn a_start_time_in_the_future_bars_no_later_process() {
    let first = start("n1", &[]).await;
    let address = first.status().address;
    let start = |after| builder("n2").join([address.clone()]).started_after(after).start();
    let ten_days = Duration::from_secs(10 * 24 * 3_600);
    let ahead = start(tombolo_io::wall() + ten_days).await.unwrap();
    until_healthy(&[first.clone(), ahead.clone()]).await;
    ahead.leave().await;
    let next = match start(UNIX_EPOCH).await {
        // The server restarts its node in the same way.
        Err(StartError::Stopped(StopReason::Outranked { started })) => start(started).await,
        other => other,
    };
    until_healthy(&[first, next.unwrap()]).await;
}

/// The newer process has a link already when it meets a node that remembers the later start time.
#[apply(simulated)]
async fn a_linked_node_that_meets_a_start_time_in_the_future_may_start_again() {
    let first = start("n1", &[]).await;
    let ten_days = Duration::from_secs(10 * 24 * 3_600);
    let ahead = builder("n2").join([first.status().address]);
    let ahead = ahead.started_after(tombolo_io::wall() + ten_days).start().await.unwrap();
    until_healthy(&[first.clone(), ahead.clone()]).await;
    drop(ahead);
    let other = start("n3", &[]).await;
    let later = start("n2", &[&other]).await;
    until_healthy(&[other.clone(), later.clone()]).await;
    let _bridge = start("n4", &[&first, &other]).await;
    let reason = tokio::time::timeout(TEST_TIMEOUT, later.stopped()).await.unwrap();
    assert!(matches!(reason, StopReason::Outranked { .. }), "{reason}");
}

#[apply(simulated)]
async fn nodes_without_reconnects_stay_disconnected_until_an_operator_heals() {
    let a = builder("a").reconnect(None).start().await.unwrap();
    let b = builder("b").reconnect(None).join([a.status().address]).start().await.unwrap();
    let nodes = [a, b];
    until_healthy(&nodes).await;
    nodes[0].admin().cut("b").unwrap();
    until("both count the other as down", || nodes.iter().all(|it| it.other_nodes().is_empty()))
        .await;
    // A dial of b would have been refused.
    let reaches = nodes[1].status().discovery.nodes;
    assert!(matches!(reaches[0].reach, tombolo::status::Reachability::Node(_)), "{reaches:?}");
    nodes[0].admin().heal();
    until_healthy(&nodes).await;
}
