//! Restores work on keys: afterwards each equals the backup's, on every node.

use crate::backups::{counts, file, options, restored, try_restore};
use crate::common::{
    TEST_TIMEOUT, cluster, content, cut_apart, heal_all, open_tables, start, until,
};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};
use tombolo::backup::{RestoreError, RestoreOptions};
use tombolo::{Ack, Consistency, Database, Evict, Kind, Node, Policy, TableConfig, WriteError};
use tombolo_node::{Element, End, RawTable, Transaction, TransactionError, cluster_time};
use tombolo_world::{apply, simulated};

/// Returns three nodes with an ordered database. The last one follows.
async fn database() -> (Vec<Node>, Vec<RawTable>) {
    let (nodes, _) = cluster(3).await;
    let tables = open_tables(&nodes, "db", &TableConfig::database(Consistency::Ordered)).await;
    assert_ne!(tables[2].info().leader, nodes[2].name());
    (nodes, tables)
}

async fn write(
    table: &RawTable,
    mut run: impl FnMut(&mut Transaction<'_>) -> Result<(), TransactionError>,
) {
    let run = |at: &mut Transaction<'_>| Ok::<_, WriteError>(run(at)?);
    table.transaction(Ack::All, TEST_TIMEOUT, run).await.unwrap();
}

/// Returns type, value and expiry of every key as text. The names of elements are left out.
fn keys(table: &RawTable) -> BTreeMap<String, String> {
    table.read_transaction(|at| {
        let mut keys = Vec::new();
        at.for_each_key(|key| keys.push(String::from_utf8(key.into()).unwrap()));
        let described = keys.into_iter().map(|key| {
            let expires = at.value(key.as_bytes(), |value| value.expires());
            let text = match at.value(key.as_bytes(), |value| value.elements()) {
                None => format!("{:?}", at.get(key.as_bytes())),
                Some(members) => {
                    let is_list = members.of() == tombolo_node::CollectionType::List;
                    let item = |it: Element<'_>| {
                        format!("{:?}", ((!is_list).then_some(it.name()), it.value(), it.expires()))
                    };
                    format!("{:?} {}", members.of(), members.iter().map(item).collect::<String>())
                }
            };
            (key, format!("{text} {expires:?}"))
        });
        described.collect()
    })
}

fn after(seconds: u64) -> Option<SystemTime> {
    Some(cluster_time() + Duration::from_secs(seconds))
}

/// Gives `key` a value of the type with the number `of`, in a shape that depends on `variant`.
fn fill(at: &mut Transaction<'_>, key: &[u8], of: u8, variant: u8) -> Result<(), TransactionError> {
    at.delete(key)?;
    let names = [[b"z", b"a", b"m"], [b"a", b"m", b"z"]][usize::from(variant % 2)];
    for name in names {
        match of {
            0 => at.put(key, name, None)?,
            1 => drop(at.add(key, 1 + i64::from(variant))?),
            2 => drop(at.hash_mut(key)?.insert(name, b"1", after(900).filter(|_| name == b"m"))?),
            3 => drop(at.hash_mut(key)?.add(name, 100 + i64::from(variant))?),
            4 => drop(at.set_mut(key)?.insert(&[name[0], variant])?),
            5 => drop(at.sorted_set_mut(key)?.add(name, 0.5 + f64::from(variant))?),
            _ => drop(at.list_mut(key)?.push(End::Right, [&name[..]].into_iter())?),
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_restores_every_type_over_every_other_on_every_node() {
    let (nodes, tables) = database().await;
    let pairs = || (0..7).flat_map(|saved| (0..7).map(move |live| (saved, live)));
    let name = |saved: u8, live: u8, kind: &str| format!("{saved} {live} {kind}").into_bytes();
    write(&tables[0], |at| {
        pairs().try_for_each(|(saved, live)| {
            fill(at, &name(saved, live, "lasts"), saved, 0)?;
            fill(at, &name(saved, live, "expires"), saved, 0)?;
            at.set_expiry(&name(saved, live, "expires"), after(1_000))
        })
    })
    .await;
    let saved = keys(&tables[0]);
    let file = file(&nodes[1], Some("db")).await;
    write(&tables[0], |at| {
        pairs().try_for_each(|(saved, live)| {
            fill(at, &name(saved, live, "expires"), live, 1)?;
            fill(at, &name(saved, live, "lasts"), live, 1)?;
            at.set_expiry(&name(saved, live, "lasts"), after(2_000))
        })
    })
    .await;

    assert_eq!(counts(&restored(&nodes[2], &file, false).await[0]), [0, 98, 0, 0]);
    tables.iter().for_each(|table| assert_eq!(keys(table), saved));
    assert_eq!(counts(&restored(&nodes[2], &file, false).await[0]), [0, 0, 98, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_differs_only_in_its_elements_or_their_order_is_restored() {
    let (nodes, tables) = database().await;
    write(&tables[0], |at| {
        fill(at, b"order", 2, 0)?;
        at.hash_mut(b"order")?.set_expiry(b"m", None)?;
        (0..8).try_for_each(|of| fill(at, &[b'0' + of], of, 0))
    })
    .await;
    let saved = keys(&tables[0]);
    let file = file(&nodes[0], Some("db")).await;
    write(&tables[0], |at| {
        at.add(b"1", -90)?;
        at.hash_mut(b"2")?.set_expiry(b"m", None)?;
        at.hash_mut(b"3")?.add(b"a", -90)?;
        fill(at, b"order", 2, 1)?;
        at.hash_mut(b"order")?.set_expiry(b"m", None)?;
        at.set_mut(b"4")?.remove(b"a\0")?;
        at.sorted_set_mut(b"5")?.add(b"a", -90.0)?;
        at.list_mut(b"6")?.push(End::Right, [&b"more"[..]].into_iter())?;
        fill(at, b"7", 7, 1)
    })
    .await;
    assert_eq!(counts(&restored(&nodes[0], &file, false).await[0]), [0, 8, 1, 0]);
    assert_eq!(keys(&tables[1]), saved);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_collections_are_restored_in_pieces_and_a_truncated_file_changes_none() {
    let (nodes, tables) = database().await;
    // Text that does not compress, so that a collection spans several blocks.
    let text =
        |number: u32| format!("{:x?}", [1, 2, 3, 4, 5, 6].map(|it| (!number).wrapping_pow(9 * it)));
    let texts: Vec<String> = (0..5_000).map(text).collect();
    write(&tables[0], |at| {
        at.list_mut(b"list")?.push(End::Left, texts.iter().map(String::as_bytes))?;
        let mut hash = at.hash_mut(b"hash")?;
        texts.iter().try_for_each(|text| hash.insert(text.as_bytes(), b"1", None).map(drop))?;
        at.set_expiry(b"list", after(1_000))
    })
    .await;
    let saved = keys(&tables[0]);
    let file = file(&nodes[0], Some("db")).await;
    assert_eq!(counts(&restored(&nodes[2], &file, false).await[0]), [0, 0, 2, 0]);
    write(&tables[0], |at| {
        at.list_mut(b"list")?.pop(End::Right, 1, |_| ())?;
        at.hash_mut(b"hash")?.insert(b"more", b"1", None)?;
        at.put(b"new", b"1", None)
    })
    .await;
    let changed = keys(&tables[0]);

    for eighths in 1..=8 {
        let cut = &file[..file.len() * eighths / 8 - 1];
        let failed = try_restore(&nodes[2], cut, options(false, true)).await;
        assert!(matches!(failed, Err(RestoreError::Damage(_))), "{failed:?}");
        let now = keys(&tables[0]);
        assert!(changed.iter().all(|(key, it)| now[key] == *it || now[key] == saved[key]));
    }
    try_restore(&nodes[2], &file, options(false, true)).await.unwrap();
    assert!(tables.iter().all(|table| keys(table) == saved));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_key_is_not_restored_and_removes_no_newer_key() {
    let (nodes, tables) = database().await;
    let mut soon = cluster_time();
    write(&tables[0], |at| {
        soon = at.now() + Duration::from_secs(2);
        at.hash_mut(b"fields")?.insert(b"brief", b"1", Some(soon))?;
        at.hash_mut(b"some")?.insert(b"brief", b"1", Some(soon))?;
        at.hash_mut(b"some")?.insert(b"lasting", b"1", None)?;
        (0..7).try_for_each(|of| {
            fill(at, &[b'0' + of], of, 0)?;
            at.set_expiry(&[b'0' + of], Some(soon))
        })
    })
    .await;
    let file = file(&nodes[0], Some("db")).await;
    until("they have expired", || cluster_time() >= soon).await;
    let some = keys(&tables[0])["some"].clone();
    write(&tables[0], |at| at.delete(b"some").and(at.put(b"2", b"newer", None))).await;

    let report = restored(&nodes[2], &file, false).await;
    assert_eq!(counts(&report[0])[..3], [1, 0, 0]);
    assert_eq!(keys(&tables[0]).into_keys().collect::<Vec<_>>(), ["2", "some"]);
    assert_eq!(keys(&tables[0])["some"], some);
    try_restore(&nodes[2], &file, options(false, true)).await.unwrap();
    assert_eq!(keys(&tables[0]).into_keys().collect::<Vec<_>>(), ["some"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exact_restore_deletes_the_keys_that_the_backup_lacks() {
    let (nodes, tables) = database().await;
    let bag = TableConfig { kind: Kind::Bag, ..TableConfig::last_writer_wins() };
    let bag = nodes[2].as_ref().raw_table_with("bag", bag).await.unwrap();
    bag.insert_object(b"key", b"saved", None).unwrap();
    write(&tables[0], |at| fill(at, b"saved", 2, 0)).await;
    let saved = keys(&tables[0]);
    let [all, one] = [file(&nodes[2], None).await, file(&nodes[2], Some("db")).await];
    write(&tables[0], |at| {
        (0..3_000).try_for_each(|it| fill(at, format!("{it}").as_bytes(), (it % 7) as u8, 0))
    })
    .await;
    (0..9).for_each(|key| _ = bag.insert_object(&[key], b"new", None).unwrap());
    let later =
        nodes[2].as_ref().raw_table_with("later", TableConfig::last_writer_wins()).await.unwrap();
    later.insert(b"key", b"new", None).unwrap();
    let deleted = async |file, options| {
        let tables = try_restore(&nodes[2], file, options).await.unwrap().tables;
        Vec::from_iter(tables.iter().map(|table| format!("{} {}", table.name, table.deleted)))
    };

    assert_eq!(deleted(&one, options(true, true)).await, ["db 3000"]);
    let only = RestoreOptions { only: Some("bag".into()), ..options(true, true) };
    assert_eq!(deleted(&all, only).await, ["bag 9"]);
    for dry_run in [true, false] {
        let expected = ["bag 9", "db 3000", "t 0", "later 1"];
        assert_eq!(deleted(&all, options(dry_run, true)).await, expected);
    }
    tables.iter().for_each(|table| assert_eq!(keys(table), saved));
    assert_eq!(nodes[0].as_ref().raw_table("bag").unwrap().len(), 1);
    assert!(nodes[0].as_ref().raw_table("later").unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_ends_only_when_the_peers_have_the_data_even_if_it_writes_nothing() {
    let (nodes, tables) = cluster(2).await;
    let pause = tables[1].pause();
    tables[0].insert(b"key", b"1", None).unwrap();
    let file = file(&nodes[0], None).await;
    let mut restore = std::pin::pin!(try_restore(&nodes[0], &file, options(false, false)));
    assert!(tokio::time::timeout(Duration::from_millis(300), &mut restore).await.is_err());
    drop(pause);
    assert_eq!(restore.await.unwrap().down, [""; 0]);
    assert_eq!(content(&tables[1]), content(&tables[0]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_names_the_nodes_that_are_down() {
    let (nodes, tables) = cluster(3).await;
    cut_apart(&nodes[..2], &nodes[2..]);
    until("the link is gone", || tables[0].info().other_nodes == ["n2"]).await;
    tables[0].insert(b"key", b"1", None).unwrap();
    let restored =
        try_restore(&nodes[0], &file(&nodes[0], None).await, options(false, false)).await;
    assert_eq!(restored.unwrap().down, ["n3"]);
}

#[tokio::test]
async fn a_table_with_other_limits_of_memory_is_restored() {
    let [one, two] = [start("n1", &[]).await, start("n2", &[]).await];
    let table = one.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    table.insert(b"key", b"1", None).unwrap();
    let evicting = TableConfig { evict: Evict::AllKeysLru, ..TableConfig::last_writer_wins() };
    two.as_ref().raw_table_with("t", evicting).await.unwrap();
    assert_eq!(counts(&restored(&two, &file(&one, None).await, false).await[0]), [1, 0, 0, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_catching_up_compares_no_key_before_it_has_caught_up() {
    let (nodes, tables) = cluster(2).await;
    let write = |value: &[u8]| {
        let batch = (0..32).fold(tables[0].batch(), |batch, key| batch.insert(&[key], value, None));
        batch.write().unwrap().unwrap()
    };
    tables[0].acknowledged(write(b"saved"), Ack::All, TEST_TIMEOUT).await.unwrap();
    let file = file(&nodes[1], None).await;
    cut_apart(&nodes[..1], &nodes[1..]);
    write(&vec![0; 1 << 20]);
    heal_all(&nodes);
    let is_equal = || tables[0].fingerprint() == tables[1].fingerprint();
    until("the sync has begun", || tables[1].is_catching_up() || is_equal()).await;
    assert_eq!(counts(&restored(&nodes[1], &file, false).await[0]), [0, 32, 0, 0]);
    assert!(content(&tables[0]).iter().all(|(_, value)| value == b"saved"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_is_restored_in_a_partition_delivers_the_entries_of_the_other_side() {
    let (nodes, _) = database().await;
    let mut streams = Vec::new();
    for node in &nodes {
        streams.push(node.open::<Database>("db").await.unwrap().stream::<String, u8>("s"));
    }
    streams[0].create_group("g").await.unwrap();
    let saved = streams[0].push([("n", &1)]).await.unwrap();
    let file = file(&nodes[0], Some("db")).await;
    streams[0].push([("n", &2)]).await.unwrap();
    cut_apart(&nodes[..2], &nodes[2..]);
    until("the nodes are apart", || nodes[2].status().links.is_empty()).await;
    let other = streams[0].push([("n", &3)]).await.unwrap();
    assert_eq!(counts(&restored(&nodes[2], &file, false).await[0]), [0, 1, 0, 0]);
    assert_eq!(counts(&restored(&nodes[2], &file, false).await[0]), [0, 0, 1, 0]);
    heal_all(&nodes);
    let has_both = |at: usize| {
        let all = streams[at].after(tombolo::StreamId::MIN, 9).unwrap();
        all.iter().map(|(id, _)| *id).eq([saved, other])
    };
    until("the sides have merged", || (0..3).all(has_both)).await;
    let delivered = streams[0].wait_deliver("g", "c", 9, TEST_TIMEOUT).await.unwrap();
    assert!(delivered.iter().map(|(id, _)| *id).eq([saved, other]));
}

/// The file was written by release 0.3.0. Its tables `plain`, `sorted` and `bag` have 4, 3 and 8
/// fragments. Each has the keys `key:000` to `key:099`, and the value of `key:N` is `value:N`.
#[tokio::test(flavor = "multi_thread")]
async fn a_backup_with_fragments_restores_into_one_table() {
    let file = include_bytes!("fragments-0.3.0.backup");
    let (nodes, _) = cluster(2).await;
    let record = |n| (format!("key:{n:03}").into_bytes(), format!("value:{n:03}").into_bytes());
    let saved: Vec<_> = (0..100).map(record).collect();
    let check = |node: &Node| {
        let [plain, sorted, bag] =
            ["plain", "sorted", "bag"].map(|it| node.as_ref().raw_table(it).unwrap());
        assert_eq!(plain.config(), TableConfig::database(Consistency::Eventual));
        assert_eq!((sorted.kind(), bag.kind(), bag.len()), (Kind::OrderedSet, Kind::Bag, 100));
        assert_eq!((&content(&plain), &content(&sorted)), (&saved, &saved));
        assert!(saved.iter().all(|(key, value)| bag.contains_object(key, value)));
    };
    let only = |name: &str| RestoreOptions { only: Some(name.to_owned()), ..Default::default() };
    for name in ["plain", "sorted", "bag"] {
        let report = try_restore(&nodes[0], file, only(name)).await.unwrap();
        assert_eq!(report.tables[0].added, 100);
    }
    nodes.iter().for_each(check);

    // The file alternates between the fragments. An exact restore must not take the keys of one
    // fragment for all keys of the table, and delete those of the others.
    let plain = nodes[0].as_ref().raw_table("plain").unwrap();
    plain.insert(b"extra", b"v", None).unwrap();
    plain.insert(b"key:001", b"changed", None).unwrap();
    plain.remove(b"key:002").unwrap();
    let exact = RestoreOptions { exact: true, ..only("plain") };
    let report = try_restore(&nodes[0], file, exact).await.unwrap().tables.remove(0);
    assert_eq!((report.same, report.changed, report.added, report.deleted), (98, 1, 1, 1));
    nodes.iter().for_each(check);
}

/// The file is `fragments-0.3.0.backup`, except that the key `key:099` begins with `FF 54 FF`.
#[tokio::test(flavor = "multi_thread")]
async fn a_reserved_key_of_a_table_with_fragments_restores_under_another_policy() {
    let file = include_bytes!("fragments-reserved-key.backup");
    let node = start("n1", &[]).await;
    let refused = try_restore(&node, file, RestoreOptions::default()).await.unwrap_err();
    assert_eq!(refused, RestoreError::ReservedKey { table: "plain".to_owned() });

    let plain = node.as_ref().raw_table("plain").unwrap();
    let altered = TableConfig { policy: Policy::LastWriterWins, ..plain.config() };
    node.admin().alter("plain", altered).await.unwrap();
    let report = try_restore(&node, file, RestoreOptions::default()).await.unwrap();
    let keys: u64 = report.tables.iter().map(|table| table.added + table.same).sum();
    assert_eq!(keys, 300, "{report:?}");
    assert!(content(&plain).contains(&(b"\xffT\xff:099".to_vec(), b"value:099".to_vec())));
}

#[tokio::test]
async fn a_table_with_another_policy_is_restored() {
    let policies = ["last_writer_wins", "merge_only", "last_version(/v)", "ignore", "newest"];
    let source = start("n1", &[]).await;
    let saved = source.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    saved.insert(b"key", b"1", None).unwrap();
    let file = file(&source, None).await;
    for policy in policies {
        let node = start("n2", &[]).await;
        let config = TableConfig { policy: policy.parse().unwrap(), ..TableConfig::default() };
        let table = node.as_ref().raw_table_with("t", config.clone()).await.unwrap();
        // Under `last_writer_wins` the restored key must beat the tombstone of this delete.
        table.insert(b"key", b"2", None).unwrap();
        table.remove(b"key").unwrap();
        let report = restored(&node, &file, false).await.remove(0);
        assert_eq!(report.kept_policy.is_some(), policy != "last_writer_wins");
        assert_eq!((content(&table), table.config()), (content(&saved), config));
    }
}

#[tokio::test]
async fn a_restore_names_the_settings_that_it_has_not_changed() {
    let source = start("n1", &[]).await;
    let config = TableConfig { merge: "manual".parse().unwrap(), ..TableConfig::default() };
    source.as_ref().raw_table_with("t", config).await.unwrap();
    let file = file(&source, None).await;
    assert_eq!(restored(&source, &file, false).await[0].kept_settings, None);

    let node = start("n2", &[]).await;
    let config = TableConfig { max_memory: Some(1 << 20), ..TableConfig::default() };
    node.as_ref().raw_table_with("t", config).await.unwrap();
    let expected = "merge is auto here, and manual in the backup; \
                    max_memory is 1048576 here, and none in the backup";
    assert_eq!(restored(&node, &file, false).await[0].kept_settings.as_deref(), Some(expected));
}

#[tokio::test]
async fn a_table_whose_policy_cannot_store_the_saved_keys_refuses_the_backup() {
    let config_of = |kind, policy: &str| TableConfig {
        kind,
        policy: policy.parse().unwrap(),
        ..TableConfig::default()
    };
    let cases = [
        [config_of(Kind::Set, "newest"), config_of(Kind::Set, "merge_only")],
        [config_of(Kind::Bag, "newest"), config_of(Kind::Bag, "last_modified(per=/id)")],
    ];
    for [saved, known] in cases {
        let [source, node] = [start("n1", &[]).await, start("n2", &[]).await];
        source.as_ref().raw_table_with("t", saved).await.unwrap();
        node.as_ref().raw_table_with("t", known).await.unwrap();
        assert!(restored(&node, &file(&source, None).await, false).await[0].refused.is_some());
    }
}

#[apply(simulated)]
async fn a_restore_into_a_table_whose_merge_is_blocked_says_so() {
    let (nodes, _) = cluster(2).await;
    let ignores = TableConfig { policy: Policy::Ignore, ..TableConfig::default() };
    let tables = open_tables(&nodes, "apart", &ignores).await;
    cut_apart(&nodes[..1], &nodes[1..]);
    until("the nodes are apart", || nodes.iter().all(|it| it.other_nodes().is_empty())).await;
    tables[0].insert(b"key", b"1", None).unwrap();
    tables[1].insert(b"key", b"2", None).unwrap();
    let file = file(&nodes[0], Some("apart")).await;
    heal_all(&nodes);
    let is_blocked =
        || nodes[0].status().tables.iter().any(|table| !table.pending_merges.is_empty());
    until("the merge is blocked", is_blocked).await;
    tables[0].remove(b"key").unwrap();

    let error = try_restore(&nodes[0], &file, RestoreOptions::default()).await.unwrap_err();
    assert_eq!(error, RestoreError::MergeBlocked { table: "apart".into(), node: "n2".into() });
    assert_eq!(content(&tables[0]), [(b"key".to_vec(), b"1".to_vec())]);
}
