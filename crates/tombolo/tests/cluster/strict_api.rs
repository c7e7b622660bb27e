//! Typed tables, databases, locks and backups with `consistency=strict`.

use crate::backups::{counts, file, options, try_restore};
use crate::common::{builder, cut_apart, equal, heal_all, start, until, until_healthy};
use crate::table_extensions::TableExt;
use crate::table_extensions::dump;
use std::time::Duration;
use tempfile::TempDir;
use tombolo::backup::BackupError;
use tombolo::{
    Ack, Consistency, CreateError, Database, Definition, Node, Table, TableConfig, WatchEvent,
    WriteError,
};
use tombolo_world::{apply, simulated};

const SHORT: Duration = Duration::from_millis(300);
const MINUTE: Duration = Duration::from_secs(60);

/// Starts three voters, and opens the strict database `db` on each.
async fn trio() -> (TempDir, Vec<Node>, Vec<Database>) {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes: Vec<Node> = Vec::new();
    for name in ["n1", "n2", "n3"] {
        let join = nodes.first().map(|first| first.status().address);
        let node = builder(name).join(join).data_dir(dir.path().join(name));
        nodes.push(node.start().await.unwrap());
    }
    until_healthy(&nodes).await;
    let mut databases = Vec::new();
    for node in &nodes {
        let database = node
            .open::<Database>(Definition::new("db").consistency(Consistency::Strict))
            .await
            .unwrap();
        database.latest().await.unwrap();
        databases.push(database);
    }
    let voters = |node: &Node| {
        node.status().strict.unwrap_or_default().nodes.iter().filter(|it| it.votes).count()
    };
    until("all nodes vote", || nodes.iter().all(|node| voters(node) == 3)).await;
    (dir, nodes, databases)
}

async fn table(node: &Node) -> Table<String, u32> {
    let strict =
        TableConfig { consistency: Consistency::Strict, ..TableConfig::last_writer_wins() };
    node.open::<Table<_, _>>(Definition::from_config("t", strict)).await.unwrap()
}

/// Cuts the last node off, and waits until the others have a leader.
async fn isolate_last(nodes: &[Node], databases: &[Database]) {
    cut_apart(&nodes[..2], &nodes[2..]);
    databases[0].latest().await.unwrap();
    databases[1].latest().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn typed_writes_and_awaited_reads_have_one_order_on_all_nodes() {
    let (_dir, nodes, _) = trio().await;
    let tables = [table(&nodes[0]).await, table(&nodes[1]).await, table(&nodes[2]).await];
    for round in 0..9 {
        let [one, two, three] = [0, 1, 2].map(|at| &tables[(at + round as usize) % 3]);
        assert!(one.insert_new("a", &round).await.unwrap());
        assert_eq!(two.latest().await.unwrap().get("a").unwrap(), Some(round));
        assert_eq!(three.replace("a", &10).await.unwrap(), Some(round));
        assert_eq!(one.update("a", |held| Some(held? + 1)).await.unwrap(), Some(11));
        two.batch().remove("a").unwrap().insert("b", &1).unwrap().write().await.unwrap();
        assert_eq!(three.update_all(|_, held| Some(held + 1)).await.unwrap(), 1);
        let moved = one.transaction(|t| {
            let held = t.read(one).get("b")?.unwrap_or(0);
            t.write(one.insert("c", &held))?;
            t.write(one.take("b"))
        });
        assert_eq!(moved.await, Ok(Some(2)));
        assert!(two.compare_and_set("c", Some(&2), None).await.unwrap());
        assert!(three.remove("c").await.unwrap().receipt.is_none());
    }
    tables[2].insert("a", &1).ack(Ack::Stable).await.unwrap();
    assert_eq!(tables[0].remote_dump("n3").await.unwrap(), [("a".to_owned(), 1)]);
    until("the copies agree", || tables[0].as_ref().converged().converged).await;
    assert!(tables[0].fresh_within(MINUTE).is_err());
    let ordered =
        nodes[0].open::<Database>(Definition::new("db").consistency(Consistency::Ordered)).await;
    assert!(matches!(ordered, Err(CreateError::Mismatch(_))));
}

#[apply(simulated)]
async fn a_time_to_live_counts_from_its_write_and_a_watch_sees_its_end() {
    let (_dir, nodes, _) = trio().await;
    let table = table(&nodes[2]).await;
    let mut watch = table.watch().with_prompt_expiry();
    table.insert("short", &1).ttl(SHORT).await.unwrap();
    while !matches!(watch.next().await.unwrap().unwrap(), WatchEvent::Delete { .. }) {}
    assert!(!table.contains("short"));

    // The clock of an idle table does not advance. The next TTL must not count from that old time.
    table.insert("long", &1).await.unwrap();
    tokio::time::sleep(SHORT).await;
    let before = tombolo_node::cluster_time();
    assert!(table.transaction(|t| t.write(table.touch("long", MINUTE))).await.is_ok());
    let mut expires = None;
    table.as_ref().for_each(|_, record| expires = record.expires);
    assert!(expires > Some(before + MINUTE - SHORT / 2));
}

#[apply(simulated)]
async fn only_the_majority_gives_out_a_lock_and_each_holder_has_a_greater_token() {
    let (_dir, nodes, databases) = trio().await;
    let impatient = databases[2].with_ack(Ack::All, SHORT);
    let first = databases[2].lock("l").acquire(Duration::from_secs(1)).await.unwrap();
    isolate_last(&nodes, &databases).await;
    let second = databases[0].lock("l").acquire(MINUTE).await.unwrap();
    first.lost().await;

    let refused = impatient.lock("free").try_acquire(MINUTE).await;
    assert!(matches!(refused, Err(WriteError::NoMajority(_))), "{refused:?}");
    assert!(matches!(impatient.latest().await, Err(WriteError::NoMajority(_))));
    let backup = nodes[2].backup(None);
    let jobs = impatient.list::<u32>("jobs");
    let free = impatient.lock("free");
    let healing = async {
        assert!(matches!(backup.await, Err(BackupError::Unconfirmed { .. })));
        databases[1].list::<u32>("jobs").push_back(&7).await.unwrap();
        heal_all(&nodes);
    };
    let (job, third, ()) = tokio::join!(jobs.wait_pop_front(MINUTE), free.acquire(MINUTE), healing);
    assert_eq!(job, Ok(Some(7)));
    let tokens = [first, second, third.unwrap()].map(|guard| guard.fencing_token().unwrap());
    assert!(tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
}

#[apply(simulated)]
async fn a_learner_and_a_node_that_missed_the_compacted_log_get_everything() {
    let (_dir, nodes, databases) = trio().await;
    databases[0].value::<u32>("deleted").insert(&1).await.unwrap();
    let jobs = databases[2].latest().await.unwrap().list::<u32>("jobs");
    let mut waiting = databases[2].as_ref().watch_keys([&b"jobs"[..]]);
    isolate_last(&nodes, &databases).await;
    databases[0].remove("deleted").await.unwrap();
    databases[0].list::<u32>("jobs").push_back(&7).ttl(MINUTE).await.unwrap();
    databases[0].counter("count").add(3).await.unwrap();
    let large = "v".repeat(1 << 20);
    for _ in 0..24 {
        databases[0].value::<String>("large").insert(&large).await.unwrap();
    }
    let is_compacted = |node: &Node| node.status().strict.unwrap().log_bytes < 20 << 20;
    until("the logs are compacted", || nodes[..2].iter().all(is_compacted)).await;
    heal_all(&nodes);
    tokio::time::timeout(MINUTE, waiting.arrival()).await.unwrap();

    let learner = start("n4", &[&nodes[0]]).await;
    let learned = learner.open::<Database>("db").await.unwrap().with_ack(Ack::All, MINUTE);
    for (database, count) in [(&databases[2].with_ack(Ack::All, MINUTE), 4), (&learned, 5)] {
        assert!(!database.latest().await.unwrap().contains("deleted"));
        assert!(database.list::<u32>("jobs").remaining().is_some());
        assert_eq!(database.counter("count").add(1).await, Ok(count));
    }
    assert_eq!(jobs.pop_front().await, Ok(Some(7)));
    let all: Vec<_> = databases.iter().chain([&learned]).map(|it| it.as_ref().clone()).collect();
    equal(&all).await;
}

#[apply(simulated)]
async fn a_backup_of_any_node_has_every_acknowledged_write_and_can_be_restored() {
    let (_dir, nodes, databases) = trio().await;
    databases[0].set::<u32>("set").insert(&1).await.unwrap();
    databases[0].counter("count").add(3).ttl(MINUTE).await.unwrap();
    let file = file(&nodes[2], None).await;
    databases[0].remove("set").await.unwrap();
    databases[0].counter("count").add(1).await.unwrap();
    databases[0].counter("later").add(1).await.unwrap();

    let restored = try_restore(&nodes[1], &file, options(false, true)).await.unwrap();
    assert_eq!(counts(&restored.tables[0]), [1, 1, 0, 0]);
    let database = databases[2].latest().await.unwrap();
    assert_eq!(database.counter("count").get(), Ok(3));
    assert_eq!(database.set::<u32>("set").to_vec(), Ok(vec![1]));
    assert!(!database.contains("later"));
}

#[apply(simulated)]
async fn the_records_of_a_node_that_goes_down_are_removed() {
    let (_dir, nodes, _) = trio().await;
    let tables = [table(&nodes[0]).await, table(&nodes[1]).await, table(&nodes[2]).await];
    tables.iter().for_each(|table| table.remove_when_down(|node, key, _| key == node));
    tables[2].insert_many([("n2".to_owned(), 1), ("n3".to_owned(), 1)]).await.unwrap();
    tables[0].latest().await.unwrap();
    nodes[2].leave().await;
    until("only n2 is left", || dump(tables[0].iter()) == [("n2".to_owned(), 1)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_drops_its_futures_gets_every_job_of_a_strict_queue() {
    let (_dir, _nodes, databases) = trio().await;
    crate::cancelling::work_with_cancellations(&databases[1]).await;
}

#[apply(simulated)]
async fn a_node_that_has_just_started_is_not_ready_or_backed_up_without_its_strict_tables() {
    let dir = tempfile::tempdir().unwrap();
    let start = async || builder("n1").data_dir(dir.path()).start().await.unwrap();
    let first = start().await;
    table(&first).await.insert("a", &1).await.unwrap();
    first.leave().await;

    let second = start().await;
    until("it has its table", || {
        let status = second.status();
        assert!(!status.ready || !status.tables.is_empty());
        status.ready
    })
    .await;
    second.leave().await;

    let third = start().await;
    let backup = file(&third, None).await;
    let restored = try_restore(&third, &backup, options(true, false)).await.unwrap();
    assert_eq!(restored.tables.len(), 1);
}
