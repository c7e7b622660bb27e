//! Backups and restores.

use crate::common::{
    TEST_TIMEOUT, builder, content, cut_apart, equal, start, transact, until, until_healthy, value,
};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tombolo::backup::{BackupError, RestoreError, RestoreOptions, Restored, RestoredTable};
use tombolo::{Ack, Consistency, Database, Kind, Node, Policy, TableConfig, Versioned};
use tombolo_node::{AtomicOp, Edit, Expect, cluster_time};
use tombolo_world::{apply, simulated};

pub async fn file(node: &Node, only: Option<&str>) -> Vec<u8> {
    node.backup(only).await.unwrap().flat_map(Result::unwrap).collect()
}

pub fn options(dry_run: bool, exact: bool) -> RestoreOptions {
    RestoreOptions { dry_run, exact, ..RestoreOptions::default() }
}

pub async fn try_restore(
    node: &Node,
    file: &[u8],
    options: RestoreOptions,
) -> Result<Restored, RestoreError> {
    let mut restore = node.restore(options);
    for piece in file.chunks(10_000) {
        restore.feed(piece).await?;
    }
    restore.finish().await
}

pub async fn restored(node: &Node, file: &[u8], dry_run: bool) -> Vec<RestoredTable> {
    try_restore(node, file, options(dry_run, false)).await.unwrap().tables
}

pub fn counts(table: &RestoredTable) -> [u64; 4] {
    [table.added, table.changed, table.same, table.expired]
}

fn bag(policy: Policy) -> TableConfig {
    TableConfig { kind: Kind::Bag, policy, ..TableConfig::default() }
}

#[apply(simulated)]
async fn a_restore_rewrites_missing_or_changed_records_and_deletes_nothing() {
    let node = start("n1", &[]).await;
    let table = node.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    let far = cluster_time() + Duration::from_secs(1_000);
    table.insert(b"kept", b"1", None).unwrap();
    table.insert(b"changed", b"1", Some(far)).unwrap();
    table.insert(b"deleted", b"1", None).unwrap();
    let soon = cluster_time() + Duration::from_secs(5);
    table.insert(b"expires", b"1", Some(soon)).unwrap();
    let file = file(&node, None).await;
    table.insert(b"changed", b"1", None).unwrap();
    table.remove(b"deleted").unwrap();
    table.insert(b"new", b"1", None).unwrap();
    until("the record has expired", || cluster_time() >= soon).await;

    let before = (content(&table), table.fingerprint());
    let dry = restored(&node, &file, true).await;
    assert_eq!(counts(&dry[0]), [1, 1, 1, 1]);
    assert_eq!((content(&table), table.fingerprint()), before, "a dry run writes nothing");
    assert_eq!(restored(&node, &file, false).await, dry);
    table.read(b"changed", |record| assert_eq!(record.unwrap().expires, Some(far)));
    assert_eq!(value(&table, b"deleted").as_deref(), Some(&b"1"[..]));
    assert_eq!(value(&table, b"new").as_deref(), Some(&b"1"[..]));
    assert_eq!(value(&table, b"expires"), None);
    assert_eq!(counts(&restored(&node, &file, false).await[0]), [0, 0, 3, 1]);
}

#[tokio::test]
async fn a_backup_restores_bags_and_the_visible_sibling_into_another_cluster() {
    let one = start("n1", &[]).await;
    let two = start("n2", &[]).await;
    let linked = start("n3", &[&one]).await;
    until_healthy(&[one.clone(), linked.clone()]).await;
    let per = Versioned { field: "/v".to_owned(), per: Some("/id".to_owned()) };
    let plain = one.as_ref().raw_table_with("bag", bag(Policy::Newest)).await.unwrap();
    plain.insert_object(b"k\0", b"x", None).unwrap();
    plain.insert_object(b"k\0", b"y\0", None).unwrap();
    let versions =
        one.as_ref().raw_table_with("versions", bag(Policy::LastVersion(per))).await.unwrap();
    versions.insert_object(b"k", br#"{"id":1,"v":2}"#, None).unwrap();
    let merge = TableConfig { policy: Policy::MergeOnly, ..TableConfig::default() };
    let here = one.as_ref().raw_table_with("siblings", merge.clone()).await.unwrap();
    let there = linked.as_ref().raw_table_with("siblings", merge).await.unwrap();
    cut_apart(std::slice::from_ref(&one), std::slice::from_ref(&linked));
    here.insert(b"s", b"older", None).unwrap();
    there.insert(b"s", b"newer", None).unwrap();
    one.admin().heal();
    linked.admin().heal();
    equal(&[here.clone(), there.clone()]).await;
    assert_eq!(here.siblings(b"s").len(), 2);
    let large =
        one.as_ref().raw_table_with("large", TableConfig::last_writer_wins()).await.unwrap();
    for number in 0..3_000u32 {
        large.insert(&number.to_be_bytes(), &[number as u8; 300], None).unwrap();
    }

    let file = file(&one, None).await;
    let tables = restored(&two, &file, true).await;
    assert!(tables.iter().all(|table| table.created) && two.as_ref().raw_tables().is_empty());
    restored(&two, &file, false).await;
    for table in one.as_ref().raw_tables() {
        let again = two.as_ref().raw_table(table.name()).unwrap();
        assert_eq!(again.config(), table.config());
        assert_eq!(content(&again), content(&table), "{}", table.name());
    }
    let at = |name: &str| two.as_ref().raw_table(name).unwrap();
    assert_eq!(at("bag").objects(b"k\0"), [&b"x"[..], b"y\0"]);
    assert!(at("versions").contains_object(b"k", br#"{"id":1,"v":2}"#));
    assert_eq!(at("siblings").siblings(b"s").len(), 1);
}

#[tokio::test]
async fn a_restore_reaches_every_node_and_changes_no_other_table() {
    let one = start("n1", &[]).await;
    let two = start("n2", &[]).await;
    for name in ["a", "b", "c"] {
        let table =
            one.as_ref().raw_table_with(name, TableConfig::last_writer_wins()).await.unwrap();
        table.insert(b"k", name.as_bytes(), None).unwrap();
    }
    let all = file(&one, None).await;
    let linked = start("n3", &[&two]).await;
    until_healthy(&[two.clone(), linked.clone()]).await;
    two.as_ref().raw_table_with("b", bag(Policy::Newest)).await.unwrap();
    let tables = restored(&two, &all, false).await;
    let refused = tables[1].refused.as_deref().unwrap();
    assert!(refused.contains("kind=bag") && refused.contains("kind=set"), "{refused}");
    assert_eq!(counts(&tables[1]), [0; 4]);
    let has =
        |name: &str| linked.as_ref().raw_table(name).is_some_and(|t| value(&t, b"k").is_some());
    assert!(has("a") && has("c"));

    let fresh = start("n4", &[]).await;
    let only = RestoreOptions { only: Some("c".into()), ..RestoreOptions::default() };
    assert_eq!(try_restore(&fresh, &all, only).await.unwrap().tables.len(), 1);
    assert_eq!(fresh.as_ref().raw_tables().len(), 1);
    assert!(file(&one, Some("c")).await.len() < all.len());
}

#[tokio::test]
async fn a_truncated_or_corrupt_backup_is_reported() {
    let node = start("n1", &[]).await;
    let table = node.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    table.insert(b"k", &[1; 500], None).unwrap();
    let mut bytes = file(&node, None).await;
    let mut restore = node.restore(options(true, false));
    restore.feed(&bytes[..bytes.len() - 1]).await.unwrap();
    assert!(matches!(restore.finish().await, Err(RestoreError::Damage(_))));
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    let mut restore = node.restore(options(false, false));
    assert!(matches!(restore.feed(&bytes).await, Err(RestoreError::Damage(_))));
}

#[tokio::test]
async fn a_counter_is_restored_with_its_increments() {
    let one = start("n1", &[]).await;
    let two = start("n2", &[]).await;
    let newest = TableConfig { policy: Policy::Newest, ..TableConfig::default() };
    let table = one.as_ref().raw_table_with("t", newest).await.unwrap();
    // The order of the keys in the store decides which record is restored first.
    for at in 0..50u8 {
        if at % 2 == 0 {
            table.insert(&[at], b"5", None).unwrap();
        }
        let expect = Expect::Anything;
        let op = AtomicOp { key: vec![at], expect, edit: Edit::Add(1), return_previous: false };
        table.write_atomic(op, Ack::Local, TEST_TIMEOUT).await.unwrap();
    }
    let before = content(&table);
    assert_eq!(before[..2], [(vec![0], b"6".to_vec()), (vec![1], b"1".to_vec())]);

    let file = file(&one, None).await;
    assert_eq!(counts(&restored(&one, &file, false).await[0]), [0, 0, 50, 0]);
    assert_eq!(content(&table), before);
    assert_eq!(counts(&restored(&two, &file, false).await[0]), [50, 0, 0, 0]);
    assert_eq!(content(&two.as_ref().raw_table("t").unwrap()), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_revives_no_expired_collection() {
    let node = start("n1", &[]).await;
    node.as_ref()
        .raw_table_with("shop", TableConfig::database(Consistency::Eventual))
        .await
        .unwrap();
    let shop = node.open::<Database>("shop").await.unwrap();
    let far = cluster_time() + Duration::from_secs(1_000);
    let expire = |key: &'static str, at| {
        transact(shop.as_ref(), |t| t.set_expiry(key.as_bytes(), Some(at))).unwrap();
    };
    for key in ["before", "again", "after", "later", "never"] {
        shop.set::<String>(key).insert("old").await.unwrap();
    }
    expire("before", cluster_time() + Duration::from_millis(5));
    expire("again", cluster_time() + Duration::from_millis(5));
    until("two have expired", || shop.set::<String>("again").len() == Ok(0)).await;
    shop.set::<String>("again").insert("new").await.unwrap();
    expire("later", far);
    expire("after", cluster_time() + Duration::from_millis(500));
    let file = file(&node, None).await;
    until("the third has expired", || shop.set::<String>("after").len() == Ok(0)).await;

    let other = start("n2", &[]).await;
    restored(&other, &file, false).await;
    let shop = other.open::<Database>("shop").await.unwrap();
    let counts =
        ["before", "again", "after", "later", "never"].map(|key| shop.set::<String>(key).len());
    assert_eq!(counts, [0, 1, 0, 1, 1].map(Ok));
    let expires =
        |key: &[u8]| shop.as_ref().read_transaction(|at| at.value(key, |value| value.expires()));
    assert_eq!([expires(b"later"), expires(b"never")], [Some(far), None]);
}

#[tokio::test]
async fn a_dry_run_finds_the_objects_of_a_bag() {
    let node = start("n1", &[]).await;
    let bag = TableConfig { kind: Kind::Bag, ..TableConfig::last_writer_wins() };
    let bag = node.as_ref().raw_table_with("bag", bag).await.unwrap();
    for key in 0..50 {
        bag.insert_object(&[key], b"object", None).unwrap();
    }
    assert_eq!(counts(&restored(&node, &file(&node, None).await, true).await[0]), [0, 0, 50, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_a_point_in_time_snapshot_of_all_tables() {
    let node = start("n1", &[]).await;
    let first =
        node.as_ref().raw_table_with("first", TableConfig::last_writer_wins()).await.unwrap();
    let plain =
        node.as_ref().raw_table_with("plain", TableConfig::database(Consistency::Eventual)).await;
    let tables = [first, plain.unwrap()];
    // Writes one key after the other, so that every state is a prefix of the writes.
    let write = |number: u32| {
        let table = &tables[number as usize % 2];
        table.insert(&(number % 4_000).to_be_bytes(), &number.to_be_bytes(), None).unwrap();
    };
    (0..4_000).for_each(write);
    let is_over = AtomicBool::new(false);
    let runtime = tokio::runtime::Handle::current();
    let files: Vec<Vec<u8>> = std::thread::scope(|scope| {
        scope.spawn(|| (4_000..).take_while(|_| !is_over.load(Relaxed)).for_each(write));
        let files = scope.spawn(|| (0..5).map(|_| runtime.block_on(file(&node, None))).collect());
        let files = files.join();
        is_over.store(true, Relaxed);
        files.unwrap()
    });
    for file in files {
        restored(&node, &file, false).await;
        let values = tables.iter().flat_map(content).map(|(_, value)| value.try_into().unwrap());
        let mut numbers: Vec<u32> = values.map(u32::from_be_bytes).collect();
        numbers.sort_unstable();
        assert!(numbers.iter().copied().eq(numbers[0]..numbers[0] + 4_000));
    }
}

#[tokio::test]
async fn a_backup_that_is_not_read_is_cancelled_and_harms_no_other_backup() {
    let node = start("n1", &[]).await;
    let table = node.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    let large = vec![1; 1 << 20];
    (0..80).for_each(|key| _ = table.insert(&[key], &large, None).unwrap());
    let mut stalled = node.backup(None).await.unwrap();
    let mut quick = node.backup(None).await.unwrap();
    let mut file = Vec::new();
    for key in 0..80 {
        table.insert(&[key], b"new", None).unwrap();
        file.extend(quick.next().unwrap().unwrap());
    }
    file.extend(quick.flat_map(Result::unwrap));
    assert_eq!(stalled.next(), Some(Err(BackupError::TooSlow { table: "t".into() })));
    assert_eq!(stalled.next(), None, "the file gets no trailer");
    assert_eq!(counts(&restored(&node, &file, true).await[0]), [0, 80, 0, 0]);
}

#[apply(simulated)]
async fn a_node_that_has_not_joined_makes_no_empty_backup() {
    let empty = file(&start("other", &[]).await, None).await;
    let node = builder("n1").expect(2).start().await.unwrap();
    assert!(matches!(node.backup(None).await, Err(BackupError::TablesUnknown(_))));
    let restored = try_restore(&node, &empty, options(false, true)).await;
    assert!(matches!(restored, Err(RestoreError::TablesUnknown(_))));
    let dropped = node.admin().drop_table("t").await.unwrap_err();
    assert!(dropped.to_string().contains("has not joined"), "{dropped}");
}
