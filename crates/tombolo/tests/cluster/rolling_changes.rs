//! Changes of the secret, the cluster name or the release, which restart one node after the other
//! and lose no data.

use crate::common::{builder, content, equal, tables, until, until_healthy};
use std::path::Path;
use tombolo::admin::AdminError;
use tombolo::{Node, NodeBuilder};
use tombolo_io::disk;
use tombolo_world::{apply, simulated};

/// The protocol version of this release, and that of the simulated next release.
const CURRENT: u16 = *Node::PROTOCOLS.end();
const NEXT: u16 = CURRENT + 1;

/// Makes a node behave like the next release, which speaks the current version and its own.
fn next_release(node: NodeBuilder) -> NodeBuilder {
    with_protocols(node, CURRENT..=NEXT)
}

/// Restarts the nodes one after the other, with the settings that `change` makes. Each must have
/// all records before the next one stops.
async fn roll(nodes: &mut [Node], change: impl Fn(NodeBuilder) -> NodeBuilder) {
    for at in 0..nodes.len() {
        restart(nodes, at, &change).await;
    }
}

async fn restart(nodes: &mut [Node], at: usize, change: impl Fn(NodeBuilder) -> NodeBuilder) {
    let addresses: Vec<String> = nodes.iter().map(|node| node.status().address).collect();
    nodes[at].leave().await;
    let free = || std::net::TcpListener::bind(&addresses[at]).is_ok();
    until("its port is free", free).await;
    let successor = builder(nodes[at].name()).listen(addresses[at].parse().unwrap());
    nodes[at] = change(successor.join(addresses.clone())).start().await.unwrap();
    until_healthy(nodes).await;
    let tables = tables(nodes, "t").await;
    equal(&tables).await;
    assert_eq!(content(&tables[at]).len(), 100);
}

/// Starts three nodes with the settings that `change` makes, and writes 100 records.
async fn filled(change: impl Fn(NodeBuilder) -> NodeBuilder) -> Vec<Node> {
    let mut nodes: Vec<Node> = Vec::new();
    for name in ["n1", "n2", "n3"] {
        let join: Vec<String> = nodes.iter().map(|node| node.status().address).collect();
        nodes.push(change(builder(name).join(join)).start().await.unwrap());
    }
    until_healthy(&nodes).await;
    let tables = tables(&nodes, "t").await;
    for number in 0..100u8 {
        tables[0].insert(&[number], b"kept", None).unwrap();
    }
    equal(&tables).await;
    nodes
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_secret_takes_two_passes_and_loses_nothing() {
    let mut nodes = filled(|node| node.secret("old")).await;
    roll(&mut nodes, |node| node.secret("new").accept_secret("old")).await;
    for node in &nodes {
        let status = node.status();
        assert_eq!(status.secrets, 2);
        assert!(status.links.iter().all(|link| !link.old_secret), "the second pass may begin");
    }
    roll(&mut nodes, |node| node.secret("new")).await;
    assert_eq!(nodes[0].status().secrets, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_shows_which_peers_do_not_know_the_new_secret() {
    let mut nodes = filled(|node| node.secret("old")).await;
    restart(&mut nodes, 0, |node| node.secret("new").accept_secret("old")).await;
    let joins = nodes[1].status().address;
    let last =
        builder("n4").secret("new").accept_secret("old").join([joins]).start().await.unwrap();
    nodes.push(last);
    until_healthy(&nodes).await;
    let old = |node: &Node| {
        let links = node.status().links.into_iter().filter(|link| link.old_secret);
        let mut peers: Vec<String> = links.map(|link| link.peer).collect();
        peers.sort();
        peers
    };
    until("n2 and n3 are told apart from n4", || old(&nodes[0]) == ["n2", "n3"]).await;
    assert_eq!(old(&nodes[1]), [""; 0], "the old secret is all that n2 knows");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_cluster_gets_its_first_secret() {
    let mut nodes = filled(|node| node).await;
    roll(&mut nodes, |node| node.secret("new").accept_secret("")).await;
    roll(&mut nodes, |node| node.secret("new")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_name_takes_two_passes_and_loses_nothing() {
    let mut nodes = filled(|node| node.cluster_name("old")).await;
    roll(&mut nodes, |node| node.cluster_name("new").accept_cluster_name("old")).await;
    assert!(nodes[0].status().links.iter().all(|link| !link.old_cluster_name));
    roll(&mut nodes, |node| node.cluster_name("new")).await;
    assert_eq!(nodes[0].status().cluster_names, ["new"]);
}

#[apply(simulated)]
async fn a_new_node_learns_the_release_of_every_node_even_of_one_that_is_down() {
    let mut nodes = filled(|node| node).await;
    let knows = |node: &Node, count| {
        let listed_nodes = node.status().nodes;
        let releases = listed_nodes.iter().filter_map(|listed| listed.release.as_deref());
        releases.filter(|release| *release == env!("CARGO_PKG_VERSION")).count() == count
    };
    until("all know each other's releases", || nodes.iter().all(|node| knows(node, 3))).await;
    drop(nodes.pop());
    let new = builder("n4").join([nodes[0].status().address]).start().await.unwrap();
    until("the new node knows them, too", || knows(&new, 4)).await;
    assert_eq!(
        new.status().protocol_version,
        *Node::PROTOCOLS.end(),
        "a new cluster needs no upgrade"
    );
    assert_eq!(nodes[0].admin().finish_upgrade(), Ok(*Node::PROTOCOLS.end()));
}

#[apply(simulated)]
async fn a_node_that_left_before_the_others_restarted_blocks_the_end_of_the_upgrade() {
    let dir = Path::new("/data");
    let first = next_release(builder("stays")).data_dir(dir).start().await.unwrap();
    let goes = builder("goes").join([first.status().address]).start().await.unwrap();
    until_healthy(&[first.clone(), goes.clone()]).await;
    goes.leave().await;
    until("it has left", || first.status().links.is_empty()).await;
    // The list of nodes is saved in the snapshots of tables.
    drop(tables(std::slice::from_ref(&first), "t").await);
    first.admin().save("t").await.unwrap();
    first.leave().await;
    drop(first);

    let second = next_release(builder("stays")).data_dir(dir).start().await.unwrap();
    let names_it = |error: AdminError| error.to_string().contains("release of goes");
    until("the finish is refused", || second.admin().finish_upgrade().is_err_and(names_it)).await;
    assert!(second.status().nodes.iter().any(|listed| listed.name == "goes"));
    second.admin().forget("goes").unwrap();
    assert_eq!(second.admin().finish_upgrade(), Ok(NEXT));
}

#[tokio::test]
async fn a_node_does_not_start_at_a_protocol_version_that_its_release_lacks() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("level");
    let start = || builder("n1").data_dir(dir.path()).start();
    for (file_text, remedy) in [
        (NEXT.to_string(), "start that release"),
        ("15".to_owned(), "tombolo backup"),
        ("16".to_owned(), "tombolo backup"),
        (String::new(), "from another node"),
    ] {
        std::fs::write(&file, &file_text).unwrap();
        let error = start().await.unwrap_err().to_string();
        assert!(error.contains(remedy), "{error}");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), file_text);
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);
    }
    std::fs::write(&file, CURRENT.to_string()).unwrap();
    let two_releases_later = with_protocols(builder("n1"), NEXT..=NEXT + 1);
    let error = two_releases_later.data_dir(dir.path()).start().await.unwrap_err().to_string();
    assert!(error.contains("tombolo upgrade finish"), "{error}");
}

#[tokio::test]
async fn any_single_file_of_an_old_release_makes_the_start_fail_without_a_change() {
    let names = "lock removed sites strict tables.dropped t-01.snapshot t-01.snapshot.tmp";
    for name in names.split(' ') {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(name);
        std::fs::write(&file, "old").unwrap();
        let error = builder("n1").data_dir(dir.path()).start().await.unwrap_err().to_string();
        assert!(error.contains("tombolo backup") && error.contains("tombolo restore"), "{error}");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "old");
        assert_eq!(dir.path().read_dir().unwrap().count(), 1, "{name}");
    }
}

#[tokio::test]
async fn a_directory_with_only_unrelated_files_is_new() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("lost+found")).unwrap();
    let _node = builder("n1").data_dir(dir.path()).start().await.unwrap();
    assert_eq!(std::fs::read_to_string(dir.path().join("level")).unwrap(), format!("{CURRENT}\n"));
}

#[tokio::test]
async fn a_directory_that_was_emptied_under_a_running_node_is_not_taken_for_an_old_one() {
    let dir = tempfile::tempdir().unwrap();
    let start = || builder("n1").data_dir(dir.path()).start();
    let node = start().await.unwrap();
    std::fs::remove_file(dir.path().join("level")).unwrap();
    tables(std::slice::from_ref(&node), "t").await[0].insert(b"k", b"v", None).unwrap();
    node.leave().await;
    assert_eq!(content(&start().await.unwrap().as_ref().raw_table("t").unwrap()).len(), 1);
}

/// Starts a node that must be refused by `cluster`, and waits until both sides show the `advice`.
async fn assert_refused(cluster: &Node, node: NodeBuilder, advice: &str) {
    let refused = node.join([cluster.status().address]).start().await.unwrap();
    let shows_advice =
        |node: &Node| node.status().refusals.iter().any(|refusal| refusal.reason.contains(advice));
    until("both sides show the refusal", || shows_advice(cluster) && shows_advice(&refused)).await;
    assert!(refused.status().links.is_empty());
}

#[apply(simulated)]
async fn a_node_of_an_old_release_is_refused_whichever_side_dials() {
    let old_release = |name| with_protocols(builder(name), 15..=16);
    let new = builder("new").start().await.unwrap();
    assert_refused(&new, old_release("dials"), "tombolo backup").await;
    let old = old_release("old").start().await.unwrap();
    assert_refused(&old, builder("dials"), "tombolo backup").await;
}

#[apply(simulated)]
async fn a_cluster_rolls_to_the_next_release_and_back_until_the_upgrade_is_finished() {
    let dir = |name: &str| Path::new("/data").join(name);
    let saved_version = |name: &str| disk::read_to_string(dir(name).join("level")).unwrap();
    let levels = |nodes: &[Node]| {
        nodes.iter().map(|node| node.status().protocol_version).collect::<Vec<_>>()
    };
    let mut nodes = filled(|node| node).await;

    // A mixed cluster keeps the old version, and any node can go back.
    restart(&mut nodes, 0, |node| next_release(node).data_dir(dir("n1"))).await;
    restart(&mut nodes, 0, |node| node.data_dir(dir("n1"))).await;
    restart(&mut nodes, 0, |node| next_release(node).data_dir(dir("n1"))).await;
    restart(&mut nodes, 1, |node| next_release(node).data_dir(dir("n2"))).await;
    let names_n3 = |error: AdminError| error.to_string().contains(": n3 runs release");
    let all_refuse = || nodes.iter().all(|it| it.admin().finish_upgrade().is_err_and(names_n3));
    until("the finish is refused because of n3", all_refuse).await;
    assert_eq!(levels(&nodes), [CURRENT; 3]);

    // Only the operator raises the version, even if all nodes speak the next one.
    restart(&mut nodes, 2, next_release).await;
    assert_eq!(levels(&nodes), [CURRENT; 3]);
    assert_eq!(saved_version("n2"), format!("{CURRENT}\n"));
    until("the finish succeeds", || nodes[0].admin().finish_upgrade() == Ok(NEXT)).await;
    until("all nodes follow", || levels(&nodes) == [NEXT; 3]).await;
    assert_eq!([saved_version("n1"), saved_version("n2")], [NEXT; 2].map(|it| format!("{it}\n")));

    // A node without files learns the version in the handshake.
    restart(&mut nodes, 2, next_release).await;
    assert_eq!(levels(&nodes), [NEXT; 3]);

    // The old release can neither join nor use the files any more.
    assert_refused(&nodes[0], builder("n4"), "release by release").await;
    nodes[1].leave().await;
    let error = builder("n2").data_dir(dir("n2")).start().await.unwrap_err().to_string();
    assert!(error.contains("start that release"), "{error}");
}

/// Makes a node act as a release that speaks these protocol versions.
fn with_protocols(builder: NodeBuilder, protocols: std::ops::RangeInclusive<u16>) -> NodeBuilder {
    tombolo_node::NodeBuilder::from(builder).simulate_protocols(protocols).into()
}
