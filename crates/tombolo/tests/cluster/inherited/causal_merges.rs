//! Merges by causal context, and the possible results of resolvers.

use super::{
    assert_read, config_with_policy, everywhere, greatest, later, open_tables, rejoin, split, write,
};
use super::{remove, siblings};
use crate::common::{builder, cluster, equal, heal_all, until, until_healthy};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use tombolo::Node;
use tombolo::conflict::{Resolution, Resolver, Sibling};
use tombolo::status::Outcome;
use tombolo_node::RawTable;

/// A resolver whose result depends on the key.
fn by_key(key: &[u8], siblings: &[Sibling<'_>]) -> Resolution {
    let first = siblings.first().unwrap();
    let last = siblings.last().unwrap();
    assert!(first.written <= last.written, "the newest comes last");
    match key {
        b"older" => Resolution::Value(first.value.to_vec()),
        b"newer" => Resolution::Value(last.value.to_vec()),
        b"made up" => Resolution::Value(b"neither".to_vec()),
        b"nothing" => Resolution::Delete,
        b"keep" => Resolution::KeepBoth,
        _ => panic!("about this key it cannot say anything"),
    }
}

async fn pair(describe: impl Fn(&str) -> tombolo::NodeBuilder) -> Vec<Node> {
    let one = describe("n1").start().await.unwrap();
    let two = describe("n2").join([one.status().address]).start().await.unwrap();
    let nodes = vec![one, two];
    until_healthy(&nodes).await;
    nodes
}

const RESOLVER_KEYS: [&str; 6] = ["older", "newer", "made up", "nothing", "keep", "panic"];

#[tokio::test(flavor = "multi_thread")]
async fn each_result_of_a_resolver_is_applied_and_a_panic_blocks_nothing_else() {
    let max = |_: &[u8], siblings: &[Sibling<'_>]| Resolution::Value(greatest(siblings));
    let nodes = pair(|name| builder(name).resolver("key", by_key).resolver("max", max)).await;
    let tables = open_tables(&nodes, "x", &config_with_policy("resolve(key)")).await;
    let others = open_tables(&nodes, "other", &config_with_policy("resolve(max)")).await;
    split(&nodes, 1).await;
    for (node, value) in [(0, "left"), (1, "right")] {
        for key in RESOLVER_KEYS {
            write(&tables[node], key, value).await;
        }
        write(&tables[node], value, "exclusive").await;
        write(&others[node], "n", if node == 0 { "12" } else { "7" }).await;
        later().await;
    }
    heal_all(&nodes);
    until_healthy(&nodes).await;
    until("all is decided that can be", || {
        everywhere(&tables, "older", Some("left"))
            && everywhere(&tables, "newer", Some("right"))
            && everywhere(&tables, "made up", Some("neither"))
            && everywhere(&tables, "nothing", None)
            && everywhere(&tables, "left", Some("exclusive"))
            && everywhere(&others, "n", Some("12"))
            && nodes.iter().all(|node| siblings(node) == 2)
            && tables.iter().all(|table| table.unresolved(9).len() == 2)
    })
    .await;
    for table in &tables {
        let open = table.unresolved(9);
        let open: Vec<(&[u8], bool)> =
            open.iter().map(|one| (&one.key[..], one.cause.contains("cannot say"))).collect();
        assert_eq!(open, [(&b"keep"[..], false), (&b"panic"[..], true)]);
    }
    assert_read(&tables, "keep", Some("right"));
    assert_read(&tables, "panic", Some("right"));
    check_conflict_logs(&tables);
    // The next write or delete of a key settles its unresolved conflict.
    write(&tables[0], "keep", "decided").await;
    remove(&tables[1], "panic").await;
    rejoin(&nodes, &[&tables, &others]).await;
    assert!(tables.iter().all(|table| table.unresolved(9).is_empty()));
    assert_read(&tables, "keep", Some("decided"));
    assert_read(&tables, "panic", None);
}

/// Checks that the conflict logs list each key with its discarded value, and each unresolved key
/// with both values.
fn check_conflict_logs(tables: &[RawTable]) {
    let noted: Vec<_> = tables.iter().flat_map(RawTable::conflicts).collect();
    for (key, lost) in [("older", "right"), ("newer", "left"), ("made up", "left")] {
        let about = noted.iter().filter(|one| one.key == key.as_bytes());
        let mut lost_values = about.flat_map(|one| &one.lost).map(|event| event.value.as_deref());
        assert!(lost_values.any(|value| value == Some(lost.as_bytes())), "{key}: {noted:?}");
    }
    let unresolved: BTreeSet<&[u8]> = noted
        .iter()
        .filter(|one| one.outcome == Outcome::Unresolved)
        .map(|one| &one.key[..])
        .collect();
    assert_eq!(unresolved, [&b"keep"[..], &b"panic"[..]].into());
    assert!(noted.iter().all(|one| one.key != b"left" && one.key != b"right"));
}

/// A resolver that records the keys it is called for, and panics at the beginning and the end of
/// every sync.
struct RecordingResolver {
    resolved: Arc<Mutex<BTreeSet<String>>>,
    begun: Arc<Mutex<u32>>,
}

impl Resolver for RecordingResolver {
    fn begin(&self, table: &str, peer: &str) {
        *self.begun.lock().unwrap() += 1;
        panic!("not ready for {table} of {peer}");
    }

    fn resolve(&self, key: &[u8], siblings: &[Sibling<'_>]) -> Resolution {
        self.resolved.lock().unwrap().insert(String::from_utf8(key.to_vec()).unwrap());
        Resolution::Value(greatest(siblings))
    }

    fn finish(&self, _: &str, _: &str) {
        panic!("not done");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_writes_that_did_not_see_each_other_are_in_conflict() {
    let resolved: Arc<Mutex<BTreeSet<String>>> = Arc::default();
    let begun: Arc<Mutex<u32>> = Arc::default();
    let noting =
        || RecordingResolver { resolved: Arc::clone(&resolved), begun: Arc::clone(&begun) };
    let nodes = pair(|name| builder(name).resolver("noting", noting())).await;
    let tables = open_tables(&nodes, "x", &config_with_policy("resolve(noting)")).await;
    for key in ["one side", "other side", "recreated", "both recreated", "equal counts", "same"] {
        for value in ["900", "901", "902"] {
            write(&tables[0], key, value).await;
        }
    }
    split(&nodes, 1).await;
    for value in ["5", "4", "3"] {
        write(&tables[0], "one side", value).await;
        write(&tables[1], "other side", value).await;
    }
    remove(&tables[0], "recreated").await;
    write(&tables[0], "recreated", "1").await;
    for (node, value) in [(0, "11"), (1, "10")] {
        write(&tables[node], "equal counts", value).await;
        write(&tables[node], "same", "77").await;
        remove(&tables[node], "both recreated").await;
        write(&tables[node], "both recreated", value).await;
        later().await;
    }
    write(&tables[1], "same", "76").await;
    write(&tables[1], "same", "77").await;
    rejoin(&nodes, &[&tables]).await;
    let expected = [
        ("one side", "3"),
        ("other side", "3"),
        ("recreated", "1"),
        ("both recreated", "11"),
        ("equal counts", "11"),
        ("same", "77"),
    ];
    for (key, value) in expected {
        assert_read(&tables, key, Some(value));
    }
    let expected: BTreeSet<String> = ["both recreated", "equal counts"].map(str::to_owned).into();
    assert_eq!(*resolved.lock().unwrap(), expected);
    assert!(*begun.lock().unwrap() > 0, "the resolver was notified of a sync, and panicked");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_larger_side_wins_in_one_table_while_the_other_tables_merge() {
    let (nodes, plain) = cluster(3).await;
    let yields = open_tables(&nodes, "yields", &config_with_policy("larger_side_wins")).await;
    let peaceful = open_tables(&nodes, "peaceful", &config_with_policy("larger_side_wins")).await;
    let newest = open_tables(&nodes, "newest", &config_with_policy("newest")).await;
    let open = open_tables(&nodes, "open", &config_with_policy("merge_only")).await;
    let all = [&plain, &yields, &peaceful, &newest, &open];
    for tables in all {
        write(&tables[0], "before", "0").await;
    }
    split(&nodes, 1).await;
    for tables in all {
        write(&tables[1], "exclusive right", "v").await;
        write(&tables[0], "exclusive left", "v").await;
        remove(&tables[0], "before").await;
    }
    for tables in [&plain, &yields, &newest, &open] {
        write(&tables[2], "both", "larger").await;
        later().await;
        write(&tables[0], "both", "smaller").await;
    }
    heal_all(&nodes);
    until("the tables that merge have merged", || {
        [&plain, &newest, &open].iter().all(|tables| {
            everywhere(tables, "exclusive left", Some("v"))
                && everywhere(tables, "exclusive right", Some("v"))
                && everywhere(tables, "before", None)
                && everywhere(tables, "both", Some("smaller"))
        })
    })
    .await;
    until("one has yielded", || {
        everywhere(&yields, "both", Some("larger"))
            && everywhere(&yields, "exclusive left", None)
            && everywhere(&yields, "exclusive right", Some("v"))
            && everywhere(&yields, "before", Some("0"))
    })
    .await;
    until("the one without a conflict has lost nothing", || {
        everywhere(&peaceful, "exclusive left", Some("v"))
            && everywhere(&peaceful, "exclusive right", Some("v"))
            && everywhere(&peaceful, "before", None)
    })
    .await;
    until_healthy(&nodes).await;
    for tables in all {
        equal(tables).await;
    }
    // The conflicts do not block later writes.
    for (number, tables) in all.into_iter().enumerate() {
        write(&tables[0], "after", &number.to_string()).await;
        assert_read(tables, "after", Some(&number.to_string()));
    }
    until("the conflict is reported", || open[1].unresolved(9).len() == 1).await;
}
