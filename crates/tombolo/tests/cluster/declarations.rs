//! Nodes that declare one table in different ways.

use crate::common::{PATIENCE, cluster, cut_apart, heal_all, start, until, value, whole};
use std::time::Duration;
use tombolo::raw::RawTable;
use tombolo::status::Verdict;
use tombolo::{Ack, CreateError, Declaration, Definition, Kind, Node, Policy, Table};
use tombolo_world::{apply, simulated};

fn of_kind(kind: Kind) -> Declaration {
    Declaration { kind, ..Declaration::last_writer_wins() }
}

/// Declares a table differently on two nodes at the same time. Returns the table of the node whose
/// declaration holds.
async fn race(nodes: &[Node], name: &str, declared: [Declaration; 2]) -> RawTable {
    let [first, second] = declared;
    let both = tokio::join!(
        nodes[0].raw_table_with(name, first.clone()),
        nodes[1].raw_table_with(name, second.clone())
    );
    let (table, refused) = match both {
        (Ok(table), Err(refused)) | (Err(refused), Ok(table)) => (table, refused),
        (Ok(_), Ok(_)) => panic!("both were told that they had their way"),
        (Err(one), Err(other)) => panic!("neither had its way: {one}; {other}"),
    };
    assert!(matches!(refused, CreateError::Mismatch(_)), "{refused}");
    let text = refused.to_string();
    assert!(text.contains(&first.to_string()) && text.contains(&second.to_string()), "{text}");
    table
}

#[apply(simulated)]
async fn of_two_declarations_at_one_moment_one_holds_and_the_other_caller_is_told() {
    let (nodes, _) = cluster(3).await;
    let newest = Declaration { policy: Policy::Newest, ..Declaration::default() };
    let minute =
        Declaration { ttl: Some(Duration::from_millis(60_000)), ..Declaration::last_writer_wins() };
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
        table.acknowledged(receipt, Ack::All, PATIENCE).await.unwrap();
        for node in &nodes {
            let there = node.raw_table_with(&name, table.declaration()).await.unwrap();
            until("every node has it", || value(&there, b"k").is_some()).await;
        }
    }
    whole(&nodes).await;
}

/// Two islands have tables with the same name that can never merge.
#[apply(simulated)]
async fn tables_that_cannot_be_one_are_named_and_hold_up_nobody() {
    let one = start("n1", &[]).await;
    let other = start("n2", &[&one]).await;
    let nodes = [one, other];
    whole(&nodes).await;
    cut_apart(&nodes[..1], &nodes[1..]);
    until("they are apart", || nodes.iter().all(|node| node.status().links.is_empty())).await;
    let set = nodes[0].raw_table_with("t", of_kind(Kind::Set)).await.unwrap();
    let ordered = nodes[1].raw_table_with("t", of_kind(Kind::OrderedSet)).await.unwrap();
    set.insert(b"k", b"set", None).unwrap();
    ordered.insert(b"k", b"ordered", None).unwrap();
    heal_all(&nodes);
    for (node, table) in nodes.iter().zip([&set, &ordered]) {
        until("the conflict is named", || {
            let status = node.status();
            status.verdict == Verdict::Apart && status.verdict_line.contains("kind=ordered_set")
        })
        .await;
        let error = node.wait_for_ready(std::time::Duration::ZERO).await.unwrap_err();
        assert!(error.to_string().contains("kind=ordered_set"), "{error}");
        let receipt = table.insert(b"later", b"v", None).unwrap();
        table.acknowledged(receipt, Ack::All, PATIENCE).await.unwrap();
    }
    assert_eq!(value(&set, b"k").as_deref(), Some(&b"set"[..]));
    assert_eq!(value(&ordered, b"k").as_deref(), Some(&b"ordered"[..]));
}

#[apply(simulated)]
async fn a_declaration_that_can_be_altered_is_refused_with_that_advice() {
    let node = start("n1", &[]).await;
    node.open::<Table<u8, u8>>("t").await.unwrap();
    let minute =
        Declaration { ttl: Some(Duration::from_secs(60)), ..Declaration::last_writer_wins() };
    let refused = node
        .open::<Table<u8, u8>>(Definition::declared("t", minute.clone()))
        .await
        .unwrap_err()
        .to_string();
    assert!(refused.contains("admin().alter"), "{refused}");
    node.admin().alter("t", minute.clone()).await.unwrap();
    node.open::<Table<u8, u8>>(Definition::declared("t", minute)).await.unwrap();
    let refused =
        node.raw_table_with("t", of_kind(Kind::OrderedSet)).await.unwrap_err().to_string();
    assert!(refused.contains("another name"), "{refused}");

    let odd = Declaration { ttl: Some(Duration::from_nanos(1)), ..Declaration::last_writer_wins() };
    let refused = node.raw_table_with("odd", odd).await.unwrap_err().to_string();
    assert!(refused.contains("whole milliseconds, not 1ns"), "{refused}");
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
                    .open::<Table<u8, u8>>(Definition::declared(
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
async fn a_time_to_live_that_one_island_declared_holds_after_the_split() {
    let (nodes, _) = cluster(2).await;
    cut_apart(&nodes[..1], &nodes[1..]);
    until("they are apart", || nodes.iter().all(|node| node.status().links.is_empty())).await;
    let mut tables = Vec::new();
    for hours in 1..8 {
        let ttl = Some(Duration::from_secs(hours * 3_600));
        let name = format!("t{hours}");
        let expiring = Declaration { ttl, ..Declaration::last_writer_wins() };
        nodes[0].open::<Table<u8, u8>>(Definition::declared(&name, expiring)).await.unwrap();
        tables.push(nodes[1].open::<Table<u8, u8>>(&name).await.unwrap());
    }
    heal_all(&nodes);
    until("all expire", || tables.iter().all(|it| it.raw().declaration().ttl.is_some())).await;
}
