//! Restarts from snapshots: of one node, of all nodes, and from damaged files.

use crate::common::{
    builder, cluster_name, content, equal, start, tables, until, until_healthy, value,
};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tombolo::{Kind, Node, NodeBuilder, NodeEvent, OwnerDown, Policy, StartError, TableConfig};
use tombolo_node::cluster_time;
use tombolo_world::{apply, simulated};

/// Interval so long that only [`Node::leave`] writes snapshots.
const NEVER: Duration = Duration::from_secs(100_000);

fn kept(name: &str, dir: &Path) -> NodeBuilder {
    builder(name).data_dir(dir.join(name)).snapshot_every(NEVER)
}

async fn kept_start(name: &str, dir: &Path, join: &[&Node]) -> Node {
    let join = join.iter().map(|node| node.status().address);
    kept(name, dir).join(join).start().await.unwrap()
}

/// The snapshots of a node.
fn files(dir: &Path, ending: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut found: Vec<PathBuf> =
        entries.filter(|path| path.to_string_lossy().contains(ending)).collect();
    found.sort();
    found
}

#[apply(simulated)]
async fn a_restarted_node_syncs_only_the_difference_and_undoes_no_delete() {
    let dir = tempfile::tempdir().unwrap();
    let stays = start("stays", &[]).await;
    let goes = kept_start("goes", dir.path(), &[&stays]).await;
    until_healthy(&[stays.clone(), goes.clone()]).await;
    let records = tables(&[stays.clone(), goes.clone()], "t").await;
    for number in 0..2_000u32 {
        records[0].insert(&number.to_be_bytes(), b"value", None).unwrap();
    }
    equal(&records).await;
    goes.leave().await;
    drop(goes);
    records[0].remove(&7u32.to_be_bytes()).unwrap();
    records[0].insert(&8u32.to_be_bytes(), b"newer", None).unwrap();
    records[0].insert(b"new", b"value", None).unwrap();

    let described = kept("goes", dir.path()).join([stays.status().address]);
    let back = described.start().await.unwrap();
    let again = back.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    equal(&[records[0].clone(), again.clone()]).await;
    assert_eq!(value(&again, &7u32.to_be_bytes()), None);
    assert_eq!(value(&again, &8u32.to_be_bytes()).as_deref(), Some(&b"newer"[..]));
    assert_eq!(again.len(), 2_000);
    let status = back.status();
    let table = status.tables.iter().find(|table| table.name == "t").unwrap();
    let brought: u64 = table.syncs.iter().map(|sync| sync.brought).sum();
    assert!(brought <= 3, "the sync brought {brought} records of 2,000");
}

#[apply(simulated)]
async fn a_cluster_whose_nodes_all_stopped_has_everything_again() {
    let dir = tempfile::tempdir().unwrap();
    let one = kept_start("n1", dir.path(), &[]).await;
    let two = kept_start("n2", dir.path(), &[&one]).await;
    until_healthy(&[one.clone(), two.clone()]).await;
    let names = ["plain", "objects", "with siblings / and: a name \u{e4}"];
    let bag = TableConfig { kind: Kind::Bag, policy: Policy::Newest, ..TableConfig::default() };
    let merge = TableConfig { policy: Policy::MergeOnly, ..TableConfig::default() };
    let configs = [TableConfig::last_writer_wins(), bag, merge];
    for (name, config) in names.iter().zip(&configs) {
        for node in [&one, &two] {
            node.as_ref().raw_table_with(name, config.clone()).await.unwrap();
        }
    }
    let at = |node: &Node, name: &str| node.as_ref().raw_table(name).unwrap();
    let far = cluster_time() + Duration::from_secs(1_000);
    at(&one, names[0]).insert(b"a", b"1", Some(far)).unwrap();
    at(&one, names[0]).insert(b"gone", b"1", None).unwrap();
    at(&two, names[1]).insert_object(b"k", b"x", None).unwrap();
    at(&one, names[1]).insert_object(b"k", b"y", None).unwrap();
    for name in names {
        equal(&[at(&one, name), at(&two, name)]).await;
    }
    // Concurrent writes during a network cut leave siblings.
    one.admin().cut("n2").unwrap();
    two.admin().cut("n1").unwrap();
    at(&one, names[2]).insert(b"s", b"left", None).unwrap();
    at(&two, names[2]).insert(b"s", b"right", None).unwrap();
    one.admin().heal();
    two.admin().heal();
    equal(&[at(&one, names[2]), at(&two, names[2])]).await;
    at(&one, names[0]).remove(b"gone").unwrap();
    equal(&[at(&one, names[0]), at(&two, names[0])]).await;
    let before: Vec<u64> = names.iter().map(|name| at(&one, name).fingerprint()).collect();
    one.leave().await;
    two.leave().await;
    drop((one, two));

    let one = kept_start("n1", dir.path(), &[]).await;
    let two = kept_start("n2", dir.path(), &[&one]).await;
    until_healthy(&[one.clone(), two.clone()]).await;
    for (name, fingerprint) in names.iter().zip(before) {
        equal(&[at(&one, name), at(&two, name)]).await;
        assert_eq!(at(&one, name).fingerprint(), fingerprint, "{name}");
    }
    assert_eq!(value(&at(&two, names[0]), b"gone"), None);
    at(&two, names[0]).read(b"a", |record| assert_eq!(record.unwrap().expires, Some(far)));
    assert_eq!(at(&two, names[1]).objects(b"k"), [b"x", b"y"]);
    assert_eq!(at(&one, names[2]).siblings(b"s").len(), 2);
    assert_eq!(one.status().snapshots.unwrap().tables.len(), 3);
    // Writes after the restart are new: the process is a new incarnation.
    at(&one, names[0]).insert(b"a", b"2", None).unwrap();
    equal(&[at(&one, names[0]), at(&two, names[0])]).await;
}

#[apply(simulated)]
async fn records_whose_owner_is_replaced_do_not_come_back_with_its_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let hides = TableConfig {
        policy: Policy::Newest,
        owner_down: OwnerDown::Hide,
        ..TableConfig::last_writer_wins()
    };
    let node = kept_start("n1", dir.path(), &[]).await;
    node.as_ref()
        .raw_table_with("online", hides.clone())
        .await
        .unwrap()
        .insert(b"me", b"1", None)
        .unwrap();
    node.leave().await;
    drop(node);
    let node = kept_start("n1", dir.path(), &[]).await;
    let table = node.as_ref().raw_table_with("online", hides).await.unwrap();
    assert_eq!(value(&table, b"me"), None);
    assert!(table.is_empty(), "it is gone, and not only hidden");
}

#[apply(simulated)]
async fn a_running_node_writes_snapshots_of_changed_tables() {
    let dir = tempfile::tempdir().unwrap();
    let every = Duration::from_millis(20);
    let node = builder("n1").data_dir(dir.path()).snapshot_every(every).start().await.unwrap();
    let table = node.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    let at = |node: &Node| node.status().snapshots.unwrap().tables.get("t").copied();
    until("there is a snapshot", || at(&node).is_some()).await;
    let first = at(&node).unwrap();
    table.insert(b"k", &[7; 3_000], None).unwrap();
    until("there is a newer one", || at(&node).is_some_and(|now| now.bytes > first.bytes)).await;
    // A process that ends without a goodbye leaves its last regular snapshot.
    drop((table, node));
    let node = builder("n1").data_dir(dir.path()).snapshot_every(every).start().await.unwrap();
    assert_eq!(value(&node.as_ref().raw_table("t").unwrap(), b"k"), Some(vec![7; 3_000]));
}

#[tokio::test]
async fn a_folder_that_cannot_be_written_is_shown_and_the_node_goes_on() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("n1");
    let every = Duration::from_millis(20);
    let node = builder("n1").data_dir(&folder).snapshot_every(every).start().await.unwrap();
    // A directory in the place of the temporary file makes writing fail, even for root.
    let table = node.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    let status = || node.status().snapshots.unwrap();
    until("there is a snapshot", || status().tables.contains_key("t")).await;
    let file = files(&folder, ".snapshot").remove(0).with_extension("snapshot.tmp");
    std::fs::create_dir(&file).unwrap();
    table.insert(b"k", b"v", None).unwrap();
    until("the error is shown", || status().error.is_some()).await;
    assert_eq!(value(&table, b"k").as_deref(), Some(&b"v"[..]));
    std::fs::remove_dir(&file).unwrap();
    until("it is written again", || status().error.is_none()).await;
}

#[tokio::test]
async fn two_nodes_do_not_share_a_folder() {
    let dir = tempfile::tempdir().unwrap();
    let _one = builder("n1").data_dir(dir.path()).snapshot_every(NEVER).start().await.unwrap();
    let other = builder("n2").data_dir(dir.path()).snapshot_every(NEVER).start().await;
    assert!(matches!(other, Err(StartError::Snapshots { .. })));
}

/// Writes a snapshot with one record, by a node that then leaves.
async fn one_snapshot(dir: &Path, cluster: &str) -> PathBuf {
    let node = kept("n1", dir).cluster_name(cluster).start().await.unwrap();
    let table = node.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    table.insert(b"k", &[9; 5_000], None).unwrap();
    node.leave().await;
    files(&dir.join("n1"), ".snapshot").remove(0)
}

/// Starts a node after `damage` has changed its snapshot. The start fails, and the file stays.
/// Returns the error.
async fn damaged(cluster: &str, damage: impl FnOnce(&Path)) -> String {
    let dir = tempfile::tempdir().unwrap();
    damage(&one_snapshot(dir.path(), cluster).await);
    let error = kept("n1", dir.path()).start().await.unwrap_err();
    let StartError::Unreadable { file, reason } = error else { panic!("{error}") };
    std::fs::remove_file(file).unwrap();
    assert!(kept_start("n1", dir.path(), &[]).await.status().tables.is_empty());
    reason
}

fn rewrite(change: impl FnOnce(&mut Vec<u8>)) -> impl FnOnce(&Path) {
    move |path| {
        let mut bytes = std::fs::read(path).unwrap();
        change(&mut bytes);
        std::fs::write(path, bytes).unwrap();
    }
}

#[tokio::test]
async fn a_node_does_not_start_until_a_damaged_snapshot_is_removed() {
    let own = cluster_name();
    let flipped = damaged(
        &own,
        rewrite(|bytes| {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
        }),
    );
    assert!(flipped.await.contains("checksum"));
    let cut = damaged(&own, rewrite(|bytes| bytes.truncate(bytes.len() - 20)));
    assert!(cut.await.contains("truncated"));
    let longer = damaged(&own, rewrite(|bytes| bytes.push(0)));
    assert!(longer.await.contains("extra data after its end"));
    let garbage = damaged(&own, rewrite(|bytes| bytes.fill(b'x')));
    assert!(garbage.await.contains("not a Tombolo snapshot"));
    let empty = damaged(&own, rewrite(Vec::clear));
    assert!(empty.await.contains("not a Tombolo snapshot"));
    let other = damaged("another", |_| {});
    assert!(other.await.contains("cluster \"another\""));
    let renamed = damaged(&own, |path| {
        std::fs::rename(path, path.with_file_name("u-00.snapshot")).unwrap();
    });
    assert!(renamed.await.contains("table \"t\""));
}

#[tokio::test]
async fn snapshots_follow_a_change_of_the_clusters_name() {
    let dir = tempfile::tempdir().unwrap();
    one_snapshot(dir.path(), "old").await;
    let both = kept("n1", dir.path()).cluster_name("new").accept_cluster_name("old");
    both.start().await.unwrap().leave().await;
    let node = kept("n1", dir.path()).cluster_name("new").start().await.unwrap();
    assert_eq!(value(&node.as_ref().raw_table("t").unwrap(), b"k"), Some(vec![9; 5_000]));
}

#[tokio::test]
async fn an_unfinished_snapshot_is_removed_and_the_previous_one_is_used() {
    let dir = tempfile::tempdir().unwrap();
    let file = one_snapshot(dir.path(), &cluster_name()).await;
    let bytes = std::fs::read(&file).unwrap();
    let half = &bytes[..bytes.len() / 2];
    std::fs::write(file.with_extension("snapshot.tmp"), half).unwrap();
    // The node saves table `t` again as soon as it has started, under the same temporary name. So
    // only the file of another table shows reliably that the start removes unfinished snapshots.
    let of_other_table = file.with_file_name("u-00.snapshot.tmp");
    std::fs::write(&of_other_table, half).unwrap();
    let node = kept_start("n1", dir.path(), &[]).await;
    assert_eq!(value(&node.as_ref().raw_table("t").unwrap(), b"k"), Some(vec![9; 5_000]));
    assert!(!of_other_table.exists());
}

#[tokio::test]
async fn writers_go_on_while_a_snapshot_is_made_and_it_holds_what_was_there() {
    let dir = tempfile::tempdir().unwrap();
    let every = Duration::from_millis(5);
    let node = builder("n1").data_dir(dir.path()).snapshot_every(every).start().await.unwrap();
    let mut events = node.events();
    let table = node.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    for number in 0..20_000u32 {
        table.insert(&number.to_be_bytes(), &number.to_le_bytes(), None).unwrap();
        if number % 3 == 0 {
            table.remove(&(number / 2).to_be_bytes()).unwrap();
        }
        if number % 500 == 0 {
            tokio::task::yield_now().await;
        }
    }
    let before = content(&table);
    node.leave().await;
    while let Some(event) = events.next().await {
        assert!(!matches!(event, NodeEvent::Conflict { .. }));
    }
    drop((table, node));
    let node = builder("n1").data_dir(dir.path()).snapshot_every(every).start().await.unwrap();
    assert_eq!(content(&node.as_ref().raw_table("t").unwrap()), before);
}

#[tokio::test]
async fn every_snapshot_interval_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let often = builder("often").data_dir(dir.path().join("often")).snapshot_every(Duration::ZERO);
    let often = often.start().await.unwrap();
    often.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    until("a snapshot is there", || !files(&dir.path().join("often"), ".snapshot").is_empty())
        .await;
    let never = builder("never").data_dir(dir.path().join("never")).snapshot_every(Duration::MAX);
    let never = never.start().await.unwrap();
    never.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    never.admin().drop_table("t").await.unwrap();
    until("the drop is on disk", || !files(&dir.path().join("never"), ".dropped").is_empty()).await;
}

#[apply(simulated)]
async fn a_forgotten_node_does_not_return_with_the_snapshot_of_an_idle_table() {
    let dir = Path::new("/data");
    let first = kept_start("stays", dir, &[]).await;
    let goes = start("goes", &[&first]).await;
    let table = first.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    crate::common::write(&table, b"k", b"v").await;
    first.admin().save("t").await.unwrap();
    drop(goes);
    until("it is forgotten", || first.admin().forget("goes").is_ok()).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    // Without `leave` there is no last snapshot, as in a crash.
    drop((first, table));
    assert_eq!(kept_start("stays", dir, &[]).await.status().nodes.len(), 1);
}
