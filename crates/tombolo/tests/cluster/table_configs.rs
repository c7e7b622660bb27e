//! Nodes that open one table with different configurations.

use crate::common::{
    TEST_TIMEOUT, cluster, cut_apart, heal_all, start, until, until_healthy, value,
};
use std::time::Duration;
use tombolo::status::ClusterState;
use tombolo::{
    Ack, Bag, CreateError, Database, Definition, Encoding, Kind, Node, Policy, Table, TableConfig,
};
use tombolo_node::RawTable;
use tombolo_world::{apply, simulated};

fn of_kind(kind: Kind) -> TableConfig {
    TableConfig { kind, ..TableConfig::last_writer_wins() }
}

/// Creates a table with different configurations on two nodes at the same time. Returns the table
/// of the node whose configuration wins.
async fn race(nodes: &[Node], name: &str, configs: [TableConfig; 2]) -> RawTable {
    let [first, second] = configs;
    let both = tokio::join!(
        nodes[0].as_ref().raw_table_with(name, first.clone()),
        nodes[1].as_ref().raw_table_with(name, second.clone())
    );
    let (table, refused) = match both {
        (Ok(table), Err(refused)) | (Err(refused), Ok(table)) => (table, refused),
        (Ok(_), Ok(_)) => panic!("both configurations were accepted"),
        (Err(one), Err(other)) => panic!("neither had its way: {one}; {other}"),
    };
    assert!(matches!(refused, CreateError::Mismatch(_)), "{refused}");
    let text = refused.to_string();
    assert!(text.contains(&first.to_string()) && text.contains(&second.to_string()), "{text}");
    table
}

#[apply(simulated)]
async fn of_two_concurrent_configs_one_wins_and_the_other_caller_gets_an_error() {
    let (nodes, _) = cluster(3).await;
    let newest = TableConfig { policy: Policy::Newest, ..TableConfig::default() };
    let minute =
        TableConfig { ttl: Some(Duration::from_millis(60_000)), ..TableConfig::last_writer_wins() };
    let pairs = [
        [newest.clone(), minute.clone()],
        [minute, newest],
        [of_kind(Kind::Set), of_kind(Kind::OrderedSet)],
        [of_kind(Kind::OrderedSet), of_kind(Kind::Set)],
    ];
    for (number, pair) in pairs.into_iter().enumerate() {
        let name = format!("t{number}");
        let table = race(&nodes, &name, pair).await;
        let receipt = table.insert(b"k", b"v", None).unwrap();
        table.acknowledged(receipt, Ack::All, TEST_TIMEOUT).await.unwrap();
        for node in &nodes {
            let there = node.as_ref().raw_table_with(&name, table.config()).await.unwrap();
            until("every node has it", || value(&there, b"k").is_some()).await;
        }
    }
    until_healthy(&nodes).await;
}

/// The two sides of a partition have tables with the same name that can never merge.
#[apply(simulated)]
async fn tables_that_can_never_merge_are_reported_and_block_nothing() {
    let one = start("n1", &[]).await;
    let other = start("n2", &[&one]).await;
    let nodes = [one, other];
    until_healthy(&nodes).await;
    cut_apart(&nodes[..1], &nodes[1..]);
    until("they are apart", || nodes.iter().all(|node| node.status().links.is_empty())).await;
    let set = nodes[0].as_ref().raw_table_with("t", of_kind(Kind::Set)).await.unwrap();
    let ordered = nodes[1].as_ref().raw_table_with("t", of_kind(Kind::OrderedSet)).await.unwrap();
    set.insert(b"k", b"set", None).unwrap();
    ordered.insert(b"k", b"ordered", None).unwrap();
    heal_all(&nodes);
    for (node, table) in nodes.iter().zip([&set, &ordered]) {
        until("the conflict is named", || {
            let status = node.status();
            status.cluster_state == ClusterState::MergeBlocked
                && status.summary.contains("kind=ordered_set")
        })
        .await;
        let error = node.wait_for_ready(std::time::Duration::ZERO).await.unwrap_err();
        assert!(error.to_string().contains("kind=ordered_set"), "{error}");
        let receipt = table.insert(b"later", b"v", None).unwrap();
        table.acknowledged(receipt, Ack::All, TEST_TIMEOUT).await.unwrap();
    }
    assert_eq!(value(&set, b"k").as_deref(), Some(&b"set"[..]));
    assert_eq!(value(&ordered, b"k").as_deref(), Some(&b"ordered"[..]));
}

#[apply(simulated)]
async fn a_mismatch_that_an_alteration_could_fix_is_refused_with_that_advice() {
    let node = start("n1", &[]).await;
    node.open::<Table<u8, u8>>("t").await.unwrap();
    let minute =
        TableConfig { ttl: Some(Duration::from_secs(60)), ..TableConfig::last_writer_wins() };
    let refused = node
        .open::<Table<u8, u8>>(Definition::from_config("t", minute.clone()))
        .await
        .unwrap_err()
        .to_string();
    assert!(refused.contains("admin().alter"), "{refused}");
    node.admin().alter("t", minute.clone()).await.unwrap();
    node.open::<Table<u8, u8>>(Definition::from_config("t", minute)).await.unwrap();
    let refused =
        node.as_ref().raw_table_with("t", of_kind(Kind::OrderedSet)).await.unwrap_err().to_string();
    assert!(refused.contains("another table name"), "{refused}");

    let odd = TableConfig { ttl: Some(Duration::from_nanos(1)), ..TableConfig::last_writer_wins() };
    let refused = node.as_ref().raw_table_with("odd", odd).await.unwrap_err().to_string();
    assert!(refused.contains("whole number of milliseconds, not 1ns"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_write_after_a_race_of_kinds_waits_for_every_node() {
    let (nodes, _) = cluster(3).await;
    for round in 0..60 {
        let mut racing = tokio::task::JoinSet::new();
        for (number, node) in nodes.iter().cloned().enumerate() {
            let kind = if (round + number) % 3 == 0 { Kind::OrderedSet } else { Kind::Set };
            racing.spawn(async move {
                let table = node
                    .open::<Table<u8, u8>>(Definition::from_config(
                        &format!("t{round}"),
                        of_kind(kind),
                    ))
                    .await;
                Some(table.ok()?.insert(&1, &1).await.unwrap().by.len())
            });
        }
        let copies: Vec<usize> = racing.join_all().await.into_iter().flatten().collect();
        assert!(!copies.is_empty() && copies.iter().all(|by| *by == 2), "{round}: {copies:?}");
    }
}

#[apply(simulated)]
async fn a_default_ttl_that_one_side_configured_applies_after_the_partition() {
    let (nodes, _) = cluster(2).await;
    cut_apart(&nodes[..1], &nodes[1..]);
    until("they are apart", || nodes.iter().all(|node| node.status().links.is_empty())).await;
    let mut tables = Vec::new();
    for hours in 1..8 {
        let ttl = Some(Duration::from_secs(hours * 3_600));
        let name = format!("t{hours}");
        let expiring = TableConfig { ttl, ..TableConfig::last_writer_wins() };
        nodes[0].open::<Table<u8, u8>>(Definition::from_config(&name, expiring)).await.unwrap();
        tables.push(nodes[1].open::<Table<u8, u8>>(&name).await.unwrap());
    }
    heal_all(&nodes);
    until("all expire", || tables.iter().all(|it| it.as_ref().config().ttl.is_some())).await;
}

#[apply(simulated)]
async fn every_handle_creates_its_table_with_the_policy_newest() {
    let node = start("a", &[]).await;
    node.open::<Table<u8, u8>>("table").await.unwrap();
    node.open::<Bag<u8, u8>>("bag").await.unwrap();
    node.open::<Database>("database").await.unwrap();
    node.as_ref().raw_table_with("raw", TableConfig::default()).await.unwrap();
    for name in ["table", "bag", "database", "raw"] {
        assert_eq!(
            node.as_ref().raw_table(name).unwrap().config().policy,
            Policy::Newest,
            "{name}"
        );
    }
}

#[apply(simulated)]
async fn a_definition_without_a_policy_opens_a_table_with_any_policy() {
    type Ages = Table<String, u8>;
    let first = start("a", &[]).await;
    let policies = [Policy::LastWriterWins, Policy::MergeOnly, Policy::LargerSideWins];
    for (number, policy) in policies.into_iter().enumerate() {
        let name = format!("t{number}");
        let named = Definition::<Ages>::new(&name).policy(policy.clone());
        first.open(named).await.unwrap().insert("ada", &36).await.unwrap();
        // This node opens the table before it has joined.
        let builder = crate::common::builder(&format!("n{number}"));
        let node = builder.join([first.status().address]).start().await.unwrap();
        let ages = node.open::<Ages>(&name).await.unwrap();
        assert_eq!(ages.get("ada").unwrap(), Some(36));
        assert_eq!(ages.as_ref().config().policy, policy);
        let other = node.open(Definition::<Ages>::new(&name).policy(Policy::Newest)).await;
        assert!(matches!(other, Err(CreateError::Mismatch(_))));
        node.leave().await;
    }
}

#[apply(simulated)]
async fn a_table_with_the_former_default_policy_opens_after_it_was_altered() {
    let node = start("a", &[]).await;
    let minute = Duration::from_secs(60);
    let typed = TableConfig { encoding: Encoding::Typed, ..TableConfig::last_writer_wins() };
    node.as_ref()
        .raw_table_with("t", TableConfig { ttl: Some(minute), ..typed.clone() })
        .await
        .unwrap();
    node.admin().alter("t", TableConfig { policy: Policy::MergeOnly, ..typed }).await.unwrap();
    let with_ttl = |ttl| Definition::<Table<u8, u8>>::new("t").ttl(ttl);
    node.open(with_ttl(minute)).await.unwrap();
    assert!(matches!(node.open(with_ttl(2 * minute)).await, Err(CreateError::Mismatch(_))));
}

#[apply(simulated)]
async fn a_default_bag_keeps_an_add_that_a_delete_did_not_see() {
    let (nodes, _) = cluster(2).await;
    let here = nodes[0].open::<Bag<u8, u8>>("rooms").await.unwrap();
    let there = nodes[1].open::<Bag<u8, u8>>("rooms").await.unwrap();
    for room in [1, 2] {
        here.insert(&room, &7).await.unwrap();
    }
    cut_apart(&nodes[..1], &nodes[1..]);
    for room in [1, 2] {
        here.insert(&room, &7).ack(Ack::Local).await.unwrap();
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    there.remove_object(&1, &7).ack(Ack::Local).await.unwrap();
    there.remove(&2).ack(Ack::Local).await.unwrap();
    assert_eq!(there.len(), 0);
    heal_all(&nodes);
    until("both nodes have both objects", || here.len() == 2 && there.len() == 2).await;
}
