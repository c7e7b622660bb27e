//! Clusters that ran separately and meet for the first time.

use super::{
    assert_read, config_with_policy, everywhere, greatest, later, open_tables, remove, write,
};
use crate::common::{
    TEST_TIMEOUT, builder, equal, free_address, start, tables, until, until_healthy,
};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use tombolo::conflict::{Resolution, Sibling};
use tombolo::discovery::File;
use tombolo::status::ClusterState;
use tombolo::{Ack, Node, NodeBuilder};
use tombolo_node::RawTable;
use tombolo_world::{apply, simulated};

type ResolvedKeys = Arc<Mutex<BTreeSet<String>>>;

/// Returns a node with the resolver `max`, which records the keys it is called for.
fn recording(name: &str, resolved: &ResolvedKeys) -> NodeBuilder {
    let resolved = Arc::clone(resolved);
    builder(name).resolver("max", move |key: &[u8], siblings: &[Sibling<'_>]| {
        resolved.lock().unwrap().insert(String::from_utf8(key.to_vec()).unwrap());
        Resolution::Value(greatest(siblings))
    })
}

async fn fill(table: &RawTable, records: &[(&str, &str)]) {
    for (key, value) in records {
        write(table, key, value).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_separate_pairs_merge_into_one_cluster_with_the_records_of_both() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("nodes");
    let resolved = ResolvedKeys::default();
    let n1 = recording("n1", &resolved).discovery(File::new(&path)).start().await.unwrap();
    let n2 = recording("n2", &resolved).join([n1.status().address]).start().await.unwrap();
    let n3 = recording("n3", &resolved).start().await.unwrap();
    let n4 = recording("n4", &resolved).join([n3.status().address]).start().await.unwrap();
    let nodes = [n1, n2, n3, n4];
    until_healthy(&nodes[..2]).await;
    until_healthy(&nodes[2..]).await;
    let people = open_tables(&nodes, "people", &config_with_policy("resolve(max)")).await;
    let plain = tables(&nodes, "plain").await;
    fill(&people[0], &[("alice", "32"), ("bob", "10"), ("same", "7")]).await;
    fill(&people[1], &[("michal", "40")]).await;
    fill(&people[3], &[("alice", "33"), ("kate", "3"), ("michal", "2"), ("same", "7")]).await;
    fill(&plain[2], &[("one", "of the second pair"), ("twice", "x"), ("twice", "x")]).await;
    later().await;
    fill(&plain[1], &[("one", "of the first pair"), ("exclusive", "y")]).await;
    assert!(resolved.lock().unwrap().is_empty(), "nothing met yet");
    std::fs::write(&path, nodes[2].status().address).unwrap();
    until_healthy(&nodes).await;
    until("the greater numbers stay", || {
        people.iter().all(|table| table.len() == 5)
            && everywhere(&people, "alice", Some("33"))
            && everywhere(&people, "michal", Some("40"))
            && nodes.iter().all(|node| super::siblings(node) == 0)
    })
    .await;
    for (key, number) in [("bob", "10"), ("kate", "3"), ("same", "7")] {
        assert_read(&people, key, Some(number));
    }
    let expected: BTreeSet<String> = ["alice", "michal"].map(str::to_owned).into();
    assert_eq!(*resolved.lock().unwrap(), expected, "only these were written differently");
    assert!(people.iter().all(|table| table.conflicts().iter().all(|one| one.key != b"same")));
    for (key, value) in [("one", "of the first pair"), ("twice", "x"), ("exclusive", "y")] {
        assert_read(&plain, key, Some(value));
    }
    equal(&people).await;
    equal(&plain).await;
    go_on(&plain).await;
}

/// Checks that writes and deletes of every node reach all others, including those of records that
/// another node wrote.
async fn go_on(tables: &[RawTable]) {
    for (number, table) in tables.iter().enumerate() {
        write(table, &format!("by {number}"), "v").await;
    }
    for (number, table) in tables.iter().enumerate() {
        let other = format!("by {}", (number + 1) % tables.len());
        assert_read(tables, &other, Some("v"));
        remove(table, &other).await;
        assert_read(tables, &other, None);
    }
    let mut last = None;
    for number in 0..100u32 {
        last = Some(tables[3].insert(&number.to_be_bytes(), b"bulk", None).unwrap());
    }
    tables[3].acknowledged(last.unwrap(), Ack::All, TEST_TIMEOUT).await.unwrap();
    let before = tables[0].len();
    for number in 0..100u32 {
        last = tables[0].remove(&number.to_be_bytes()).unwrap();
    }
    tables[0].acknowledged(last.unwrap(), Ack::All, TEST_TIMEOUT).await.unwrap();
    assert!(tables.iter().all(|table| table.len() == before - 100));
    equal(tables).await;
}

#[apply(simulated)]
async fn an_empty_node_that_knows_two_separate_nodes_merges_their_clusters() {
    let outsiders = [start("n1", &[]).await, start("n2", &[]).await];
    let policies = ["last_writer_wins", "newest", "merge_only", "last_version(/v)"];
    let mut pairs = Vec::new();
    for policy in policies {
        pairs.push(open_tables(&outsiders, policy, &config_with_policy(policy)).await);
    }
    for pair in &pairs {
        fill(&pair[0], &[("mine", "1"), ("same", "s"), ("both", r#"{"v":2}"#)]).await;
        later().await;
        fill(&pair[1], &[("yours", "2"), ("same", "s"), ("both", r#"{"v":1}"#)]).await;
    }
    let bridge = start("n3", &[&outsiders[0], &outsiders[1]]).await;
    let nodes = [outsiders[0].clone(), outsiders[1].clone(), bridge];
    until_healthy(&nodes).await;
    for policy in policies {
        let tables = open_tables(&nodes, policy, &config_with_policy(policy)).await;
        equal(&tables).await;
        for (key, value) in [("mine", "1"), ("yours", "2"), ("same", "s")] {
            assert_read(&tables, key, Some(value));
        }
        let stays = if policy.contains("version") { r#"{"v":2}"# } else { r#"{"v":1}"# };
        assert_read(&tables, "both", Some(stays));
        let open = usize::from(policy == "merge_only");
        until("what differs is open, what is equal is not", || {
            let open_keys = |table: &RawTable| table.unresolved(9).len() == open;
            let held = |table: &RawTable| {
                table.siblings(b"same").len() == 1 && table.siblings(b"both").len() == 1 + open
            };
            tables.iter().all(|table| open_keys(table) && held(table))
        })
        .await;
    }
}

#[apply(simulated)]
async fn a_node_that_is_configured_to_join_itself_is_unaffected() {
    let free = free_address();
    let myself = builder("n1").listen(free).join([free.to_string()]).start().await.unwrap();
    let table = tables(std::slice::from_ref(&myself), "t").await.pop().unwrap();
    write(&table, "k", "v").await;
    let status = myself.status();
    assert_eq!(
        (status.cluster_state, status.links.len(), status.nodes.len()),
        (ClusterState::Alone, 0, 1)
    );
    // Another node with the same two addresses still links with this one.
    let other = builder("n2").join([free.to_string(), free.to_string()]).start().await.unwrap();
    let nodes: [Node; 2] = [myself, other];
    until_healthy(&nodes).await;
    let there = nodes[1].as_ref().raw_table("t").unwrap();
    equal(&[table.clone(), there.clone()]).await;
    assert_read(&[table, there], "k", Some("v"));
}
