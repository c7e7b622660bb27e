//! Requests over sockets while some links are cut.

use crate::common::{TEST_TIMEOUT, cluster, equal, heal_all, until, until_healthy, value};
use tombolo::{Ack, Node};
use tombolo_node::{AtomicOp, AtomicResult, Edit, RawTable};
use tombolo_world::{apply, simulated};

/// Adds 1 to a counter. Returns the sum, which the node must show at once.
async fn count(table: &RawTable, ack: Ack) -> u64 {
    let add = AtomicOp::new("n", Edit::Add(1));
    let (_, AtomicResult::Done(Some(sum))) =
        table.write_atomic(add, ack, TEST_TIMEOUT).await.unwrap()
    else {
        panic!("an increment returns the new value");
    };
    let number = |digits: &[u8]| str::from_utf8(digits).unwrap().parse::<u64>().unwrap();
    assert!(number(&value(table, b"n").unwrap()) >= number(&sum), "the node lacks its own write");
    number(&sum)
}

/// Cuts all links but `links`.
async fn leave_only(nodes: &[Node], links: &[(usize, usize)]) {
    for (a, b) in (0..nodes.len()).flat_map(|a| (a + 1..nodes.len()).map(move |b| (a, b))) {
        if !links.contains(&(a, b)) {
            nodes[a].admin().cut(nodes[b].name()).unwrap();
        }
    }
    let ends = || nodes.iter().map(|node| node.status().links.len()).sum::<usize>();
    until("the links are cut", || ends() == 2 * links.len()).await;
}

#[apply(simulated)]
async fn connected_nodes_count_in_one_order_whatever_links_are_cut() {
    let (nodes, tables) = cluster(4).await;
    let line = [(0, 1), (1, 2), (2, 3)];
    let star = [(0, 3), (1, 3), (2, 3)];
    let leader_at_the_edge = [(0, 1), (1, 2), (1, 3), (2, 3)];
    let mut expected = 1;
    assert_eq!(count(&tables[3], Ack::All).await, expected);
    for links in [&line[..], &star, &leader_at_the_edge] {
        leave_only(&nodes, links).await;
        for ack in [Ack::All, Ack::Local] {
            for table in tables.iter().rev().cycle().take(40) {
                expected += 1;
                assert_eq!(count(table, ack).await, expected, "{links:?}");
            }
        }
        heal_all(&nodes);
        until_healthy(&nodes).await;
    }
    equal(&tables).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_callers_wait_at_once() {
    let (_nodes, tables) = cluster(2).await;
    let mut callers = tokio::task::JoinSet::new();
    for _ in 0..5_000 {
        let table = tables[1].clone();
        callers.spawn(async move { count(&table, Ack::All).await });
    }
    let mut sums = callers.join_all().await;
    sums.sort_unstable();
    assert!(sums.into_iter().eq(1..=5_000));
}

#[apply(simulated)]
async fn a_preferred_node_leads_whatever_its_name() {
    let (nodes, tables) = cluster(3).await;
    count(&tables[0], Ack::All).await;
    nodes[2].admin().prefer_as_leader();
    let writes = || nodes[2].status().tables[0].writes;
    let counting = async {
        while writes() == 0 {
            count(&tables[1], Ack::All).await;
        }
    };
    tokio::time::timeout(3 * TEST_TIMEOUT, counting).await.expect("the preferred node leads");
    let before = writes();
    count(&tables[0], Ack::All).await;
    assert_eq!(writes(), before + 1);
}
