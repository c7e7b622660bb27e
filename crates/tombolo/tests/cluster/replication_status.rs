//! What a node reports about replication: receipts, convergence, progress and sync counts.

use crate::common::{
    TEST_TIMEOUT, builder, cluster, cut_apart, equal, heal_all, start, until, until_healthy,
};
use std::ops::{Bound, ControlFlow};
use std::time::{Duration, UNIX_EPOCH};
use tombolo::{Ack, Kind, Node, NodeEvent, TableConfig};
use tombolo_world::{apply, simulated};

#[apply(simulated)]
async fn a_wait_for_a_receipt_ends_when_every_node_has_the_write() {
    let (nodes, tables) = cluster(3).await;
    let receipt = tables[0].insert(b"k", b"v", None).unwrap();
    assert_eq!(receipt.sequence(), 1);
    tables[0].acknowledged(receipt, Ack::Stable, TEST_TIMEOUT).await.unwrap();
    cut_apart(&nodes[..1], &nodes[1..]);
    until("n1 is alone", || nodes[0].status().links.is_empty()).await;
    let alone = tables[0].insert(b"k", b"w", None).unwrap();
    tables[0].acknowledged(alone, Ack::All, TEST_TIMEOUT).await.unwrap();
    let short = Duration::from_millis(300);
    tables[0].acknowledged(alone, Ack::Stable, short).await.unwrap_err();
    heal_all(&nodes);
    tables[0].acknowledged(alone, Ack::Stable, TEST_TIMEOUT).await.unwrap();
}

#[apply(simulated)]
async fn a_table_reports_convergence_or_the_nodes_that_are_behind() {
    let (nodes, tables) = cluster(3).await;
    for number in 0..50u32 {
        tables[0].insert(&number.to_be_bytes(), b"v", None).unwrap();
    }
    until("all have it", || tables.iter().all(|table| table.converged().converged)).await;
    cut_apart(&nodes[..1], &nodes[1..]);
    until("n1 is alone", || nodes[0].status().links.is_empty()).await;
    for number in 0..7u32 {
        tables[0].insert(&number.to_be_bytes(), b"w", None).unwrap();
    }
    let apart = tables[0].converged();
    assert!(!apart.converged);
    assert_eq!(apart.nodes.iter().map(|peer| peer.lacks).collect::<Vec<_>>(), [7, 7]);
    let digest = tables[0].digest(UNIX_EPOCH);
    assert!(digest.at_rest && digest.parts.len() == 256);
    let other = tables[1].digest(UNIX_EPOCH);
    let differing: Vec<u32> = (0..256)
        .filter(|part| digest.parts[*part as usize] != other.parts[*part as usize])
        .collect();
    assert!((1..=7).contains(&differing.len()));
    let keys = |table: &tombolo_node::RawTable| table.digest_part(differing[0], UNIX_EPOCH);
    assert_ne!(keys(&tables[0]), keys(&tables[1]));
    heal_all(&nodes);
    until("it has converged", || tables.iter().all(|table| table.converged().converged)).await;
    assert_eq!(tables[0].digest(UNIX_EPOCH), tables[2].digest(UNIX_EPOCH));
}

#[apply(simulated)]
async fn a_throttled_join_reports_progress_and_takes_parts_from_every_peer() {
    // The rate limit makes the join last long enough to be observed.
    let slow = |name: &'static str| builder(name).sync_rate(500_000);
    let first = slow("n1").start().await.unwrap();
    let second = slow("n2").join([first.status().address]).start().await.unwrap();
    let table = first.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    let other = second.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    for number in 0..20_000u32 {
        table.insert(&number.to_be_bytes(), &[7; 100], None).unwrap();
    }
    equal(&[table.clone(), other.clone()]).await;
    let sent = |node: &Node| {
        node.status().links.iter().filter(|link| link.peer == "n3").map(|link| link.bytes_out).sum()
    };
    let third = start("n3", &[&first, &second]).await;
    let mut events = third.events();
    let progress = || third.status().tables.iter().find_map(|table| table.progress.clone());
    until("it says how far it is", || {
        progress().is_some_and(|progress| {
            let has_estimate = progress.received > 1_000 && progress.remaining.is_some();
            has_estimate && progress.from.len() == 2 && progress.expected > progress.received
        })
    })
    .await;
    let filled = third.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    until_healthy(&[first.clone(), second.clone(), third.clone()]).await;
    equal(&[table, other, filled]).await;
    let bytes: [u64; 2] = [sent(&first), sent(&second)];
    let all = bytes[0] + bytes[1];
    // 20,000 records take about 150 bytes each on the wire. Each must be sent only once.
    assert!(all < 4_000_000, "{bytes:?} bytes were sent");
    assert!(bytes.iter().all(|bytes| *bytes > all / 4), "{bytes:?} bytes were sent");
    let complete = async {
        loop {
            if let Some(NodeEvent::Complete { table }) = events.next().await {
                return table;
            }
        }
    };
    assert_eq!(tokio::time::timeout(TEST_TIMEOUT, complete).await.unwrap(), "t");
}

#[apply(simulated)]
async fn the_status_counts_the_records_that_a_sync_added_and_removed() {
    let (nodes, tables) = cluster(2).await;
    for key in [b"a", b"b", b"c"] {
        tables[0].insert(key, b"v", None).unwrap();
    }
    equal(&tables).await;
    cut_apart(&nodes[..1], &nodes[1..]);
    until("n1 is alone", || nodes[0].status().links.is_empty()).await;
    tables[0].insert(b"brought", b"v", None).unwrap();
    tables[1].remove(b"a").unwrap();
    tables[1].remove(b"b").unwrap();
    heal_all(&nodes);
    until_healthy(&nodes).await;
    equal(&tables).await;
    let sync = |node: &Node| {
        let status = node.status();
        let table = status.tables.into_iter().find(|table| table.name == "t").unwrap();
        table.syncs[0].clone()
    };
    until("n2 says what came", || sync(&nodes[1]).brought == 1).await;
    assert_eq!(sync(&nodes[1]).peer, "n1");
    // The two deletes arrived as events, and removed two values.
    assert_eq!((sync(&nodes[0]).brought, sync(&nodes[0]).conflicts), (2, 0));
}

#[apply(simulated)]
async fn ordered_tables_are_read_in_order_on_every_node() {
    let (nodes, sets) = cluster(2).await;
    let ordered = TableConfig { kind: Kind::OrderedSet, ..TableConfig::last_writer_wins() };
    let one = nodes[0].as_ref().raw_table_with("o", ordered.clone()).await.unwrap();
    let two = nodes[1].as_ref().raw_table_with("o", ordered).await.unwrap();
    assert!(sets[0].first(|_, _| ()).unwrap_err().to_string().contains("`.sorted()`"));
    for number in (0..100u8).rev() {
        one.insert(&[number], &[number], None).unwrap();
    }
    one.remove(&[50]).unwrap();
    equal(&[one.clone(), two.clone()]).await;
    for table in [&one, &two] {
        let key = |key: &[u8], _: tombolo_node::RawRecord<'_>| key[0];
        assert_eq!(table.first(key).unwrap(), Some(0));
        assert_eq!(table.last(key).unwrap(), Some(99));
        assert_eq!(table.next(&[49], key).unwrap(), Some(51));
        assert_eq!(table.previous(&[51], key).unwrap(), Some(49));
        assert_eq!(table.next(&[99], key).unwrap(), None);
        let mut seen = Vec::new();
        let from = Bound::Included(&[48u8][..]);
        let to = Bound::Excluded(&[52u8][..]);
        let see = |key: &[u8], _: tombolo_node::RawRecord<'_>| {
            seen.push(key[0]);
            ControlFlow::Continue(())
        };
        table.range(from, to, see).unwrap();
        let see = |key: &[u8], _: tombolo_node::RawRecord<'_>| {
            seen.push(key[0]);
            if key[0] == 49 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        table.range_back(from, to, see).unwrap();
        assert_eq!(seen, [48, 49, 51, 51, 49]);
    }
}
