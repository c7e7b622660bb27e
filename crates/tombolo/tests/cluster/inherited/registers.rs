//! Registers: the newest write wins, by hybrid logical clocks and by what its writer had seen.

use super::{assert_read, config_with_policy, later, open_tables, rejoin, split, text, write};
use crate::common::{cluster, cut_apart, equal, until};
use tombolo::Node;
use tombolo_node::RawTable;
use tombolo_world::{apply, simulated};

async fn both(nodes: &[Node]) -> [Vec<RawTable>; 2] {
    [
        open_tables(nodes, "latest", &config_with_policy("last_writer_wins")).await,
        open_tables(nodes, "newest", &config_with_policy("newest")).await,
    ]
}

#[apply(simulated)]
async fn an_older_write_is_not_applied() {
    let (nodes, _) = cluster(3).await;
    let all = both(&nodes).await;
    cut_apart(&nodes[1..2], &nodes[2..]);
    until("n2 and n3 are apart", || nodes[2].status().links.len() == 1).await;
    for tables in &all {
        tables[2].insert(b"k", b"first", None).unwrap();
    }
    later().await;
    for tables in &all {
        write(&tables[1], "k", "second").await;
        assert_eq!(text(&tables[0], "k").as_deref(), Some("second"));
    }
    rejoin(&nodes, &[&all[0], &all[1]]).await;
    for tables in &all {
        assert_read(tables, "k", Some("second"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_always_wins_over_a_value_that_its_writer_saw() {
    let (nodes, _) = cluster(3).await;
    let all = both(&nodes).await;
    for tables in &all {
        // The writes are faster than the wall clock ticks, so only the causal order can decide.
        for round in 0..300usize {
            let writer = &tables[round % 3];
            let next = &tables[(round + 1) % 3];
            let value = round.to_string();
            writer.insert(b"k", value.as_bytes(), None).unwrap();
            while text(next, "k").as_deref() != Some(&value) {
                tokio::task::yield_now().await;
            }
        }
        equal(tables).await;
        assert_read(tables, "k", Some("299"));
        assert!(tables.iter().all(|table| table.conflicts().is_empty()), "nobody missed another");
        write(&tables[0], "deleted", "x").await;
        tables[1].remove(b"deleted").unwrap().unwrap();
        until("n3 sees the delete", || text(&tables[2], "deleted").is_none()).await;
        write(&tables[2], "deleted", "again").await;
        assert_read(tables, "deleted", Some("again"));
    }
}

#[apply(simulated)]
async fn sides_that_merge_in_any_order_have_the_latest_value_of_each_key() {
    let (nodes, _) = cluster(3).await;
    let all = both(&nodes).await;
    for (round, order) in [[0, 1, 2], [2, 0, 1], [1, 2, 0]].into_iter().enumerate() {
        cut_apart(&nodes[..1], &nodes[1..]);
        cut_apart(&nodes[1..2], &nodes[2..]);
        until("all are alone", || nodes.iter().all(|node| node.status().links.is_empty())).await;
        let common = format!("common {round}");
        for writer in order {
            for tables in &all {
                write(&tables[writer], &common, &format!("of {writer}")).await;
                write(&tables[writer], &format!("own {round} {writer}"), "v").await;
            }
            later().await;
        }
        // n1 and n2 merge first. n3 follows later.
        nodes[0].admin().heal();
        nodes[1].admin().heal();
        until("two have met", || nodes[0].status().links.len() == 1).await;
        equal(&[all[0][0].clone(), all[0][1].clone()]).await;
        rejoin(&nodes, &[&all[0], &all[1]]).await;
        for tables in &all {
            assert_read(tables, &common, Some(&format!("of {}", order[2])));
            for writer in order {
                assert_read(tables, &format!("own {round} {writer}"), Some("v"));
            }
        }
    }
}

#[apply(simulated)]
async fn an_isolated_node_catches_up_without_another_write() {
    let (nodes, _) = cluster(3).await;
    let all = both(&nodes).await;
    split(&nodes, 1).await;
    for tables in &all {
        write(&tables[2], "k", "v").await;
        assert_eq!(text(&tables[1], "k").as_deref(), Some("v"));
        assert_eq!(text(&tables[0], "k"), None);
    }
    rejoin(&nodes, &[&all[0], &all[1]]).await;
    for tables in &all {
        assert_read(tables, "k", Some("v"));
    }
}
