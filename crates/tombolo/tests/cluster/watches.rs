//! Watching tables.

use crate::common::{
    builder, cluster, content, cut_apart, equal, heal_all, open_tables, start, until, until_healthy,
};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tombolo::{Cursor, Definition, Kind, OwnerDown, ReadError, Table, TableConfig, WatchEvent};
use tombolo_node::{Filter, RawTable, Watch, cluster_time};

/// Builds a copy of a table from the events of a watch.
struct Follower {
    watch: Watch,
    copy: BTreeMap<Vec<u8>, Vec<u8>>,
    resets: usize,
}

impl Follower {
    fn new(watch: Watch) -> Follower {
        Follower { watch, copy: BTreeMap::new(), resets: 0 }
    }

    async fn next(&mut self) -> WatchEvent {
        let next = tokio::time::timeout(Duration::from_secs(30), self.watch.next()).await;
        let event = next.expect("an event in 30 s").expect("the node runs");
        match event.clone() {
            WatchEvent::Insert { key, value, .. }
            | WatchEvent::Update { key, value, .. }
            | WatchEvent::Shown { key, value, .. }
            | WatchEvent::Conflict { key, value, .. } => {
                self.copy.insert(key.to_vec(), value.to_vec());
            }
            WatchEvent::Delete { key, .. } | WatchEvent::Hidden { key, .. } => {
                self.copy.remove(&key[..]);
            }
            WatchEvent::Reset => {
                self.copy.clear();
                self.resets += 1;
            }
            _ => {}
        }
        event
    }

    async fn until(&mut self, is_meant: impl Fn(&WatchEvent) -> bool) -> WatchEvent {
        loop {
            let event = self.next().await;
            if is_meant(&event) {
                return event;
            }
        }
    }

    async fn current(&mut self) {
        self.until(|event| *event == WatchEvent::Current).await;
    }

    async fn until_key(&mut self, key: &[u8]) {
        while !self.copy.contains_key(key) {
            self.next().await;
        }
    }

    /// Follows until the copy equals the table. Nobody may write the table meanwhile.
    async fn assert_equal(&mut self, table: &RawTable) {
        while content(table) != self.copy.clone().into_iter().collect::<Vec<_>>() {
            self.next().await;
        }
    }
}

fn bytes(text: &str) -> Arc<[u8]> {
    text.as_bytes().into()
}

fn insert(key: &str, value: &str) -> WatchEvent {
    WatchEvent::Insert { key: bytes(key), value: bytes(value), expires: None }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_sees_the_writes_of_other_nodes() {
    let (_nodes, tables) = cluster(2).await;
    tables[1].insert(b"before", b"0", None).unwrap();
    equal(&tables).await;
    let mut here = Follower::new(tables[0].watch(Filter::All));
    assert_eq!(here.next().await, insert("before", "0"));
    assert_eq!(here.next().await, WatchEvent::Current);
    tables[1].insert(b"k", b"1", None).unwrap();
    assert_eq!(here.next().await, insert("k", "1"));
    let expires = Some(cluster_time() + Duration::from_secs(3_600));
    tables[1].insert(b"k", b"2", expires).unwrap();
    let key = bytes("k");
    let value = bytes("2");
    assert_eq!(here.next().await, WatchEvent::Update { key, value, expires });
    tables[1].remove(b"k").unwrap();
    let key = bytes("k");
    let value = bytes("2");
    assert_eq!(here.next().await, WatchEvent::Delete { key, value, expires });
    assert_eq!(here.resets, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_sees_a_delete_when_an_expired_record_is_swept() {
    let (_nodes, tables) = cluster(1).await;
    let mut here = Follower::new(tables[0].watch(Filter::All));
    here.current().await;
    tables[0].insert(b"k", b"v", Some(cluster_time() + Duration::from_millis(100))).unwrap();
    assert!(matches!(here.next().await, WatchEvent::Insert { .. }));
    let WatchEvent::Delete { expires, .. } = here.next().await else { panic!("no delete") };
    assert!(expires.is_some_and(|at| at < SystemTime::now()), "{expires:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_of_changes_leaves_out_the_content() {
    let (_nodes, tables) = cluster(2).await;
    tables[0].insert(b"before", b"1", None).unwrap();
    until("it is on both", || tables[1].get(b"before").is_some()).await;
    let mut here = tables[1].watch_changes(Filter::All);
    tables[0].insert(b"after", b"2", None).unwrap();
    assert_eq!(here.next().await, Some(insert("after", "2")));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_write_gives_a_key_another_version_on_all_nodes() {
    let (_nodes, tables) = cluster(2).await;
    assert_eq!(tables[0].last_write(b"k"), None);
    let mut versions = Vec::new();
    for _ in 0..3 {
        tables[0].insert(b"k", b"same", None).unwrap();
        versions.push(tables[0].last_write(b"k").expect("the key has a value"));
    }
    assert!(versions[0] != versions[1] && versions[1] != versions[2]);
    until("the other has it, too", || tables[1].last_write(b"k") == Some(versions[2])).await;
    tables[1].remove(b"k").unwrap();
    assert_eq!(tables[1].last_write(b"k"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conflict_and_its_resolution_are_reported() {
    let (nodes, _) = cluster(2).await;
    let policy = "merge_only".parse().unwrap();
    let tables = open_tables(&nodes, "x", &TableConfig { policy, ..TableConfig::default() }).await;
    cut_apart(&nodes[..1], &nodes[1..]);
    until("they are apart", || nodes.iter().all(|node| node.status().links.is_empty())).await;
    tables[0].insert(b"k", b"one", None).unwrap();
    tokio::time::sleep(Duration::from_millis(5)).await;
    tables[1].insert(b"k", b"two", None).unwrap();
    let mut here = Follower::new(tables[0].watch(Filter::Key(b"k".to_vec())));
    assert_eq!(here.next().await, insert("k", "one"));
    heal_all(&nodes);
    let conflict = here.until(|event| matches!(event, WatchEvent::Conflict { .. })).await;
    let key = bytes("k");
    let value = bytes("two");
    let expires = None;
    assert_eq!(conflict, WatchEvent::Conflict { key, value, expires });
    tables[0].insert(b"k", b"both", None).unwrap();
    let key = bytes("k");
    let value = bytes("both");
    let expires = None;
    assert_eq!(here.next().await, WatchEvent::Update { key, value, expires });
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_see_records_hidden_and_shown_as_their_owner_goes_and_returns() {
    let (nodes, _) = cluster(3).await;
    let policy = "newest".parse().unwrap();
    let owner_down = OwnerDown::Hide;
    let config = TableConfig { policy, owner_down, ..TableConfig::default() };
    let tables = open_tables(&nodes, "x", &config).await;
    tables[0].insert(b"mine", b"1", None).unwrap();
    tables[1].insert(b"theirs", b"2", None).unwrap();
    equal(&tables).await;
    let mut here = Follower::new(tables[0].watch(Filter::All));
    here.current().await;
    cut_apart(&nodes[1..2], &[nodes[0].clone(), nodes[2].clone()]);
    let key = bytes("theirs");
    let value = bytes("2");
    let expires = None;
    let hidden = WatchEvent::Hidden { key: key.clone(), value: value.clone() };
    assert_eq!(here.next().await, hidden);
    assert_eq!(content(&tables[0]), [(b"mine".to_vec(), b"1".to_vec())]);
    heal_all(&nodes);
    let shown = WatchEvent::Shown { key, value, expires };
    assert_eq!(here.until(|event| *event != hidden).await, shown);
    until_healthy(&nodes).await;
    nodes[1].leave().await;
    assert_eq!(here.until(|event| *event != shown).await, hidden);
    here.assert_equal(&tables[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_filter_passes_only_matching_keys() {
    for kind in [Kind::Set, Kind::OrderedSet] {
        let (nodes, _) = cluster(1).await;
        let tables =
            open_tables(&nodes, "x", &TableConfig { kind, ..TableConfig::last_writer_wins() })
                .await;
        let prefix = || Filter::Prefix(b"room/1/".to_vec());
        let from = Bound::Included(b"room/1/b".to_vec());
        let to = Bound::Included(b"z".to_vec());
        let range = || Filter::Range(from.clone(), to.clone());
        let one = || Filter::Key(b"room/1/a".to_vec());
        let keys: [&[u8]; 5] = [b"room/1", b"room/1/a", b"room/1/b", b"room/2/a", b"z"];
        let meant: [(Filter, &[&[u8]]); 3] =
            [(prefix(), &keys[1..3]), (range(), &keys[2..]), (one(), &keys[1..2])];
        // Three keys exist before the watch begins.
        for key in &keys[..3] {
            tables[0].insert(key, b"0", None).unwrap();
        }
        for (filter, meant) in meant {
            let mut here = Follower::new(tables[0].watch(filter.clone()));
            here.current().await;
            let there = here.copy.keys().map(Vec::as_slice).collect::<Vec<_>>();
            let before = meant.iter().filter(|key| tables[0].read(key, |read| read.is_some()));
            assert_eq!(there, before.copied().collect::<Vec<_>>(), "{filter:?}");
            for key in keys {
                tables[0].insert(key, b"1", None).unwrap();
            }
            for key in meant {
                let event = here.next().await;
                assert!(here.copy.get(*key).is_some_and(|value| value == b"1"), "{event:?}");
            }
            assert_eq!(here.copy.len(), meant.len(), "{filter:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_of_a_bag_reports_its_objects() {
    let (nodes, _) = cluster(1).await;
    let bag = TableConfig { kind: Kind::Bag, ..TableConfig::last_writer_wins() };
    let bag = TableConfig { policy: "newest".parse().unwrap(), ..bag };
    let tables = open_tables(&nodes, "x", &bag).await;
    tables[0].insert_object(b"k", b"one", None).unwrap();
    let mut here = Follower::new(tables[0].watch(Filter::Key(b"k".to_vec())));
    assert_eq!(here.next().await, insert("k", "one"));
    here.current().await;
    tables[0].insert_object(b"key", b"not meant", None).unwrap();
    tables[0].insert_object(b"k", b"two", None).unwrap();
    assert_eq!(here.next().await, insert("k", "two"));
    tables[0].remove_object(b"k", b"one").unwrap();
    let key = bytes("k");
    let value = bytes("one");
    assert_eq!(here.next().await, WatchEvent::Delete { key, value, expires: None });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_watcher_is_reset_and_ends_with_the_table() {
    let (_nodes, tables) = cluster(2).await;
    let mut slow = Follower::new(tables[0].watch(Filter::All));
    let mut quick = Follower::new(tables[0].watch(Filter::Key(b"last".to_vec())));
    slow.current().await;
    quick.current().await;
    tables[1].insert(b"gone", b"v", None).unwrap();
    slow.until_key(b"gone").await;
    // More changes than the feed keeps.
    tables[1].remove(b"gone").unwrap();
    let large = vec![7; 64 * 1024];
    for number in 0..200u32 {
        tables[1].insert(&number.to_be_bytes(), &large, None).unwrap();
    }
    tables[1].insert(b"last", b"v", None).unwrap();
    equal(&tables).await;
    quick.until(|event| *event == insert("last", "v")).await;
    assert_eq!(quick.copy.len(), 1);
    slow.assert_equal(&tables[0]).await;
    assert_eq!(slow.resets, 1);
    tables[1].insert(b"after", b"v", None).unwrap();
    assert_eq!(slow.until(|event| *event != WatchEvent::Current).await, insert("after", "v"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_with_a_full_inbox_misses_nothing_that_the_feed_keeps() {
    let (_nodes, tables) = cluster(1).await;
    let mut slow = Follower::new(tables[0].watch(Filter::All));
    slow.current().await;
    for number in 0..5_000u32 {
        tables[0].insert(b"k", &number.to_be_bytes(), None).unwrap();
    }
    for number in 0..5_000u32 {
        slow.next().await;
        assert_eq!(slow.copy[&b"k".to_vec()], number.to_be_bytes(), "each write, in its order");
    }
    assert_eq!(slow.resets, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_goes_on_from_its_cursor() {
    let (_nodes, tables) = cluster(2).await;
    let filter = || Filter::Prefix(b"k".to_vec());
    let mut first = Follower::new(tables[0].watch(filter()));
    let unfinished = first.watch.cursor();
    first.current().await;
    tables[1].insert(b"k1", b"1", None).unwrap();
    tables[1].insert(b"k2", b"2", None).unwrap();
    first.until_key(b"k1").await;
    let cursor: Cursor = first.watch.cursor().to_string().parse().unwrap();
    drop(first);
    tables[0].insert(b"another", b"x", None).unwrap();
    tables[1].insert(b"k3", b"3", None).unwrap();
    equal(&tables).await;
    let mut second = Follower::new(tables[0].watch_from(filter(), &cursor));
    assert_eq!(second.next().await, insert("k2", "2"));
    assert_eq!(second.next().await, insert("k3", "3"));
    // Two cursors cannot continue: one from another node, and one taken before the first reading
    // was complete.
    for (table, cursor) in [(&tables[1], &cursor), (&tables[0], &unfinished)] {
        let mut other = Follower::new(table.watch_from(filter(), cursor));
        assert_eq!(other.next().await, WatchEvent::Reset);
        other.current().await;
        assert_eq!(other.copy.len(), 3);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cursor_of_a_watch_without_events_advances() {
    let (_nodes, tables) = cluster(1).await;
    let narrow = || Filter::Key(b"narrow".to_vec());
    let mut quiet = tables[0].watch(narrow());
    let mut busy = tables[0].watch(Filter::All);
    assert_eq!(quiet.next().await, Some(WatchEvent::Current));
    assert_eq!(busy.next().await, Some(WatchEvent::Current));
    // The filter matches nothing, but polling moves the cursor to the present.
    let nothing = tokio::time::timeout(Duration::from_millis(1), quiet.next()).await;
    assert!(nothing.is_err());
    let large = vec![7; 64 * 1024];
    for number in 0..200u32 {
        tables[0].insert(&number.to_be_bytes(), &large, None).unwrap();
        busy.next().await;
    }
    let mut later = None;
    until("the cursor is one that can be gone on from", || {
        let watch = tables[0].watch_from(narrow(), &quiet.cursor());
        later = (watch.cursor() == quiet.cursor()).then_some(watch);
        later.is_some()
    })
    .await;
    tables[0].insert(b"narrow", b"v", None).unwrap();
    assert_eq!(later.unwrap().next().await, Some(insert("narrow", "v")));
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_watchers_get_only_their_own_events() {
    let (_nodes, tables) = cluster(1).await;
    let prefix = |number: u32| format!("{number:05}/").into_bytes();
    let mut all = Vec::new();
    for number in 0..10_000 {
        let mut watch = tables[0].watch(Filter::Prefix(prefix(number)));
        assert_eq!(watch.next().await, Some(WatchEvent::Current));
        all.push(watch);
    }
    for number in (0..10_000).rev() {
        tables[0].insert(&prefix(number), &number.to_be_bytes(), None).unwrap();
    }
    for (number, watch) in (0u32..).zip(&mut all) {
        let Some(WatchEvent::Insert { key, value, .. }) = watch.next().await else {
            panic!("one insert each");
        };
        assert_eq!((&key[..], &value[..]), (&prefix(number)[..], &number.to_be_bytes()[..]));
    }
    tables[0].insert(&prefix(7), b"again", None).unwrap();
    assert!(matches!(all[7].next().await, Some(WatchEvent::Update { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_end_with_the_table_while_all_nodes_write() {
    let (_nodes, tables) = cluster(2).await;
    let write = |table: RawTable, seed: u32| {
        tokio::spawn(async move {
            for number in 0..20_000u32 {
                let mixed = number.wrapping_mul(2_654_435_761).wrapping_add(seed) >> 16;
                let key = (mixed % 97).to_be_bytes();
                if mixed.is_multiple_of(3) {
                    table.remove(&key).unwrap();
                } else {
                    table.insert(&key, &vec![seed as u8; (mixed % 2_000) as usize], None).unwrap();
                }
                if number.is_multiple_of(50) {
                    tokio::task::yield_now().await;
                }
            }
        })
    };
    let writers = [write(tables[0].clone(), 1), write(tables[1].clone(), 2)];
    let mut followers = Vec::new();
    for number in 0..4 {
        let mut follower = Follower::new(tables[number % 2].watch(Filter::All));
        // The writers make at least this number of changes, however fast they are.
        for _ in 0..number * 10 {
            follower.next().await;
        }
        followers.push(follower);
    }
    for writer in writers {
        writer.await.unwrap();
    }
    equal(&tables).await;
    for follower in &mut followers {
        follower.assert_equal(&tables[0]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_with_its_node() {
    let node = start("n1", &[]).await;
    let table = node.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    let mut left = table.watch(Filter::All);
    let mut waiting = table.watch(Filter::All);
    let waiting = tokio::spawn(async move { while waiting.next().await.is_some() {} });
    table.insert(b"k", b"v", None).unwrap();
    node.leave().await;
    waiting.await.unwrap();
    let ends = async { while left.next().await.is_some() {} };
    tokio::time::timeout(Duration::from_secs(30), ends).await.unwrap();
    // A watch alone does not keep a node running.
    let node = builder("n2").start().await.unwrap();
    let table = node.as_ref().raw_table_with("t", TableConfig::last_writer_wins()).await.unwrap();
    let mut watch = table.watch(Filter::All);
    drop((node, table));
    let ends = async { while watch.next().await.is_some() {} };
    tokio::time::timeout(Duration::from_secs(30), ends).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_typed_watch_reports_decoded_values_and_decoding_errors() {
    let node = start("n1", &[]).await;
    let table = node.open::<Table<u32, String>>("t").await.unwrap();
    let flags = node.open::<Table<u32, Option<bool>>>("t").await.unwrap();
    let mut watch = table.watch();
    let mut one = table.watch_key(&2).unwrap();
    for watch in [&mut watch, &mut one] {
        assert_eq!(watch.next().await.unwrap().unwrap(), WatchEvent::Current);
    }
    table.insert(&1, &"a".to_owned()).await.unwrap();
    let expected = WatchEvent::Insert { key: 1, value: "a".to_owned(), expires: None };
    assert_eq!(watch.next().await.unwrap().unwrap(), expected);
    let cursor = watch.cursor();
    flags.insert(&1, &Some(true)).await.unwrap();
    table.insert(&2, &"b".to_owned()).await.unwrap();
    assert!(watch.next().await.unwrap().is_err());
    let expected = WatchEvent::Insert { key: 2, value: "b".to_owned(), expires: None };
    assert_eq!(watch.next().await.unwrap().unwrap(), expected);
    assert_eq!(one.next().await.unwrap().unwrap(), expected);
    assert!(table.watch_from(&cursor).next().await.unwrap().is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_typed_prefix_finds_and_watches_the_keys_that_begin_with_it() {
    let node = start("n1", &[]).await;
    let ordered = TableConfig { kind: Kind::OrderedSet, ..TableConfig::last_writer_wins() };
    type Key = (String, u8, String);
    let table =
        node.open::<Table<Key, u8>>(Definition::from_config("t", ordered.clone())).await.unwrap();
    let key = |room: &str, seat, who: &str| (room.to_owned(), seat, who.to_owned());
    let in_hall = [key("hall", 0, "a"), key("hall", 7, ""), key("hall", 7, "b")];
    let others = [key("hal", 7, "a"), key("hall\0", 7, "a"), key("hall2", 7, "a")];
    for key in in_hall.iter().chain(&others) {
        table.insert(key, &1).await.unwrap();
    }
    let key_of = |record: Result<(Key, u8), _>| record.unwrap().0;
    assert_eq!(Vec::from_iter(table.prefix(&("hall",)).unwrap().map(key_of)), in_hall);
    assert_eq!(Vec::from_iter(table.prefix(&("hall", &7)).unwrap().map(key_of)), in_hall[1..]);

    let mut watch = table.watch_prefix(&("hall", &7)).unwrap();
    for key in &in_hall[1..] {
        let event = watch.next().await.unwrap().unwrap();
        assert!(matches!(event, WatchEvent::Insert { key: expected, .. } if expected == *key));
    }
    assert_eq!(watch.next().await.unwrap().unwrap(), WatchEvent::Current);
    table.remove(&others[0]).await.unwrap();
    table.remove(&in_hall[2]).await.unwrap();
    let event = watch.next().await.unwrap().unwrap();
    assert_eq!(event, WatchEvent::Delete { key: in_hall[2].clone(), value: 1, expires: None });

    let texts =
        node.open::<Table<String, u8>>(Definition::from_config("texts", ordered)).await.unwrap();
    for text in ["a", "a/", "a/\0b", "a/b", "a0", "b"] {
        texts.insert(text, &1).await.unwrap();
    }
    assert_eq!(texts.prefix("a/").unwrap().count(), 3);
    assert_eq!(texts.prefix("").unwrap().count(), 6);
    let unordered = node.open::<Table<String, u8>>("unordered").await.unwrap();
    assert!(matches!(unordered.prefix("a"), Err(ReadError::NotSorted(_))));
}

#[tokio::test]
async fn an_expiry_is_reported_before_the_value_is_swept_and_only_once() {
    let node = start("a", &[]).await;
    let table =
        node.as_ref().raw_table_with("typing", TableConfig::last_writer_wins()).await.unwrap();
    let mut follower = Follower::new(table.watch(Filter::All).with_prompt_expiry());
    assert_eq!(follower.next().await, WatchEvent::Current);
    let soon = Some(cluster_time() + Duration::from_secs(1));
    table.insert(b"ada", b"renewed", soon).unwrap();
    table.insert(b"ada", b"renewed", None).unwrap();
    table.insert(b"bob", b"typing", soon).unwrap();
    // A paused table sweeps nothing.
    let pause = table.pause();
    follower.until(|event| matches!(event, WatchEvent::Delete { .. })).await;
    assert!(table.get(b"bob").is_none());
    assert_eq!(follower.copy.keys().collect::<Vec<_>>(), [b"ada"]);
    drop(pause);
    until("the value is swept", || node.status().tables[0].expired == 1).await;
    table.insert(b"eve", b"typing", None).unwrap();
    assert!(matches!(follower.next().await, WatchEvent::Insert { .. }));
}

#[tokio::test]
async fn a_watch_copies_few_large_values_ahead() {
    let node = start("n1", &[]).await;
    for (name, kind) in [("hashed", Kind::Set), ("ordered", Kind::OrderedSet)] {
        let config = TableConfig { kind, ..TableConfig::last_writer_wins() };
        let table = node.as_ref().raw_table_with(name, config).await.unwrap();
        (0..50).for_each(|key| _ = table.insert(&[key], &[0; 100_000], None).unwrap());
        let mut follower = Follower::new(table.watch(Filter::All));
        follower.next().await;
        (0..50).for_each(|key| _ = table.remove(&[key]).unwrap());
        // The watch had already copied all the content that it still reports.
        while follower.next().await != WatchEvent::Current {}
        assert_eq!(follower.copy.len(), 3, "{name}");
    }
}
