//! Records whose owners are down.

use super::{assert_read, config_with_policy, open_tables, rejoin, remove, split, text, write};
use crate::common::{builder, equal, heal_all, start, until, until_healthy};
use std::sync::{Arc, Mutex, OnceLock};
use tombolo::{Ack, Node, NodeBuilder, OwnerDown, TableConfig};
use tombolo_node::RawTable;
use tombolo_world::{apply, simulated};

/// Calls of a hook: the node that went down, and whether the record `stays` could still be read.
type Seen = Arc<Mutex<Vec<(String, bool)>>>;

type Late = Arc<OnceLock<RawTable>>;

fn hiding() -> TableConfig {
    TableConfig { owner_down: OwnerDown::Hide, ..config_with_policy("newest") }
}

fn hidden(node: &Node) -> u64 {
    node.status().tables.iter().map(|table| table.hidden).sum()
}

fn survivor(name: &str, seen: &Seen, table: &Late) -> NodeBuilder {
    let seen = Arc::clone(seen);
    let table = Arc::clone(table);
    builder(name).on_node_down(async move |node| {
        let read = table.get().is_some_and(|table| text(table, "stays").is_some());
        seen.lock().unwrap().push((node.name().to_owned(), read));
        assert!(read, "a hook that panics; the others are called all the same");
    })
}

/// Starts three nodes with a hook each, and a fourth without.
async fn four() -> (Vec<Node>, Vec<RawTable>, Vec<Seen>) {
    let mut nodes = Vec::<Node>::new();
    let mut seen = Vec::new();
    let mut late = Vec::new();
    for name in ["n1", "n2", "n3"] {
        seen.push(Seen::default());
        late.push(Late::default());
        let node = survivor(name, seen.last().unwrap(), late.last().unwrap());
        let seed = nodes.first().map(|first| first.status().address);
        nodes.push(node.join(seed).start().await.unwrap());
    }
    nodes.push(start("n4", &[&nodes[0]]).await);
    until_healthy(&nodes).await;
    let tables = open_tables(&nodes, "owned", &hiding()).await;
    for (table, late) in tables.iter().zip(&late) {
        late.set(table.clone()).expect("it is set once");
    }
    (nodes, tables, seen)
}

#[apply(simulated)]
async fn every_survivor_hides_what_the_dead_node_wrote_and_calls_its_hook_once() {
    let (mut nodes, mut tables, seen) = four().await;
    for key in ["stays", "rewritten", "deleted", "rewritten by both"] {
        write(&tables[3], key, "of n4").await;
    }
    write(&tables[0], "of n1", "v").await;
    split(&nodes, 3).await;
    let called = |times: usize| {
        let calls = |seen: &Seen| seen.lock().unwrap().iter().filter(|one| one.0 == "n4").count();
        seen.iter().all(|seen| calls(seen) == times)
    };
    until("n4's records are hidden by all", || nodes[..3].iter().all(|n| hidden(n) == 4)).await;
    until("every hook was called", || called(1)).await;
    assert_read(&tables[..3], "stays", None);
    assert_read(&tables[..3], "of n1", Some("v"));
    until("n4 sees only its own", || hidden(&nodes[3]) == 1).await;
    assert_eq!(text(&tables[3], "stays").as_deref(), Some("of n4"));
    write(&tables[1], "rewritten", "of n2").await;
    write(&tables[3], "rewritten by both", "of n4, again").await;
    super::later().await;
    write(&tables[2], "rewritten by both", "of n3").await;
    heal_all(&nodes);
    until_healthy(&nodes).await;
    equal(&tables).await;
    assert_read(&tables, "stays", Some("of n4"));
    assert_read(&tables, "rewritten", Some("of n2"));
    assert_read(&tables, "rewritten by both", Some("of n3"));
    assert_eq!(nodes.iter().map(hidden).sum::<u64>(), 0);
    remove(&tables[0], "deleted").await;
    // The process ends for real this time, and a new one takes its name.
    drop((nodes.pop(), tables.pop()));
    until("every hook was called again", || called(2)).await;
    assert_read(&tables, "stays", None);
    assert_read(&tables, "rewritten", Some("of n2"));
    nodes.push(start("n4", &[&nodes[2]]).await);
    tables.extend(open_tables(&nodes[3..], "owned", &hiding()).await);
    until_healthy(&nodes).await;
    equal(&tables).await;
    assert_read(&tables, "stays", None);
    write(&tables[3], "stays", "of the new n4").await;
    assert_read(&tables, "stays", Some("of the new n4"));
    assert_eq!(tables[0].len(), 4);
    for seen in seen {
        let seen = seen.lock().unwrap();
        let expected = [("n4".to_owned(), false), ("n4".to_owned(), false)];
        assert_eq!(*seen, expected, "hidden before the hook, and nobody else was ever down");
    }
}

/// Returns the settings of a node with a hook. The hook deletes the records whose keys begin with
/// the name of the node that went down, and waits until all peers have the deletes.
fn cleaning(name: &str) -> NodeBuilder {
    builder(name).on_node_down(async |down| {
        let node = down.name();
        let Some(table) = down.guarded().as_ref().raw_table("sessions") else { return };
        let mut owned = Vec::new();
        table.for_each(|key, _| {
            if key.starts_with(format!("{node}/").as_bytes()) {
                owned.push(key.to_vec());
            }
        });
        let mut last = None;
        for key in owned {
            last = table.remove(&key).unwrap().or(last);
        }
        let Some(last) = last else { return };
        let timeout = crate::common::TEST_TIMEOUT;
        table.acknowledged(last, Ack::All, timeout).await.unwrap();
    })
}

#[apply(simulated)]
async fn a_hook_that_deletes_what_the_dead_node_left_loses_nothing_it_writes_afterwards() {
    let n1 = cleaning("n1").start().await.unwrap();
    let n2 = cleaning("n2").join([n1.status().address]).start().await.unwrap();
    let n3 = start("n3", &[&n1]).await;
    let nodes = [n1, n2, n3];
    until_healthy(&nodes).await;
    let tables = open_tables(&nodes, "sessions", &config_with_policy("newest")).await;
    for key in ["n3/one", "n3/two", "n3/busy"] {
        write(&tables[2], key, "v").await;
    }
    write(&tables[0], "n1/one", "v").await;
    split(&nodes, 2).await;
    write(&tables[2], "n3/new", "v").await;
    write(&tables[2], "n3/busy", "w").await;
    until("the survivors have cleaned", || tables[..2].iter().all(|t| t.len() == 1)).await;
    assert_eq!(tables[2].len(), 5);
    rejoin(&nodes, &[&tables]).await;
    for (key, value) in [
        ("n1/one", Some("v")),
        ("n3/one", None),
        ("n3/two", None),
        ("n3/new", Some("v")),
        ("n3/busy", Some("w")),
    ] {
        assert_read(&tables, key, value);
    }
}
