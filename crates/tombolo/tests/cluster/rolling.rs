//! Changes that roll through a running cluster, one node after the other, without a loss.

use crate::common::{builder, content, equal, tables, until, whole};
use std::path::Path;
use tombolo::admin::AdminError;
use tombolo::{Consistency, Definition, Node, NodeBuilder, Table};
use tombolo_platform::disk;
use tombolo_world::{apply, simulated};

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
    whole(nodes).await;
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
    whole(&nodes).await;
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
    whole(&nodes).await;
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
async fn a_new_node_learns_the_release_of_every_member_even_of_one_that_is_down() {
    let mut nodes = filled(|node| node).await;
    let knows = |node: &Node, count| {
        let members = node.status().members;
        let releases = members.iter().filter_map(|member| member.release.as_deref());
        releases.filter(|release| *release == env!("CARGO_PKG_VERSION")).count() == count
    };
    until("all know each other's releases", || nodes.iter().all(|node| knows(node, 3))).await;
    drop(nodes.pop());
    let new = builder("n4").join([nodes[0].status().address]).start().await.unwrap();
    until("the new node knows them, too", || knows(&new, 4)).await;
    assert_eq!(new.status().level, *Node::PROTOCOLS.end(), "a new cluster needs no upgrade");
    assert_eq!(nodes[0].admin().finish_upgrade(), Ok(*Node::PROTOCOLS.end()));
}

#[apply(simulated)]
async fn a_member_that_left_before_the_others_restarted_holds_up_the_finish() {
    let (lowest, highest) = Node::PROTOCOLS.into_inner();
    let dir = Path::new("/data");
    disk::create_dir(dir, 0o700).unwrap();
    disk::save(&dir.join("level"), format!("{lowest}\n").as_bytes()).unwrap();
    let first = builder("stays").data_dir(dir).start().await.unwrap();
    let goes = builder("goes").join([first.status().address]).start().await.unwrap();
    whole(&[first.clone(), goes.clone()]).await;
    goes.leave().await;
    until("it has left", || first.status().links.is_empty()).await;
    // The snapshots of tables have the members.
    drop(tables(std::slice::from_ref(&first), "t").await);
    first.admin().save("t").await.unwrap();
    first.leave().await;
    drop(first);

    let second = builder("stays").data_dir(dir).start().await.unwrap();
    let names_it = |error: AdminError| error.to_string().contains("release of goes");
    until("the finish is refused", || second.admin().finish_upgrade().is_err_and(names_it)).await;
    assert!(second.status().members.iter().any(|member| member.name == "goes"));
    second.admin().forget("goes").unwrap();
    assert_eq!(second.admin().finish_upgrade(), Ok(highest));
}

#[tokio::test]
async fn a_node_does_not_start_at_a_level_that_its_release_lacks() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("level");
    let start = || builder("n1").data_dir(dir.path()).start();
    let (lowest, highest) = Node::PROTOCOLS.into_inner();
    for (level, remedy) in [
        ((highest + 1).to_string(), "start that release"),
        ((lowest - 1).to_string(), "tombolo upgrade finish"),
        (String::new(), "from another node"),
    ] {
        std::fs::write(&file, &level).unwrap();
        let error = start().await.unwrap_err().to_string();
        assert!(error.contains(remedy), "{error}");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), level);
    }
}

#[tokio::test]
async fn a_new_node_keeps_to_the_level_of_an_older_cluster() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let files = dirs.each_ref().map(|dir| dir.path().join("level"));
    let lowest = *Node::PROTOCOLS.start();
    let new = builder("new").data_dir(dirs[0].path()).start().await.unwrap();
    assert!(!files[0].exists());
    std::fs::write(&files[1], format!("{lowest}\n")).unwrap();
    let old = builder("old").join([new.status().address]).data_dir(dirs[1].path());
    let old = old.start().await.unwrap();
    until("they are linked", || !new.status().links.is_empty()).await;
    assert_eq!([new.status().level, old.status().level], [lowest; 2]);
    assert_eq!(std::fs::read(&files[0]).unwrap(), std::fs::read(&files[1]).unwrap());
}

#[tokio::test]
async fn a_zonal_table_needs_a_finished_upgrade() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("level"), "15\n").unwrap();
    let node = builder("n1").zone("eu/a").data_dir(dir.path()).start().await.unwrap();
    let zonal = || Definition::<Table<u64, u64>>::new("sessions").consistency(Consistency::Zonal);
    let error = node.open(zonal()).await.unwrap_err().to_string();
    assert!(error.contains("consistency=zonal") && error.contains("upgrade finish"), "{error}");
    node.admin().finish_upgrade().unwrap();
    node.open(zonal()).await.unwrap().insert(&1, &2).await.unwrap();
}
