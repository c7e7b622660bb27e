//! Copy-on-write snapshots yield the table of one moment, whatever is written while they are read.

use crate::common::{NOW, Writer};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tombolo_core::{BatchKind, EntryRef, Incarnation, Store, VisibleOwners};
use tombolo_data::encoding::{BagFormat, Subkey};
use tombolo_data::time::ClockOffset;
use tombolo_data::{CollectionType, Value};
use tombolo_store::{
    CowSnapshot, KeyOrder, SiblingView, SnapshotKey, SnapshotOverrun, SnapshotUnit, ViewResult,
};

/// Values by the keys of their records.
type Content = BTreeMap<Vec<u8>, Vec<u8>>;

fn element(key: u16, name: u16) -> Vec<u8> {
    let [key, name] = [key, name].map(u16::to_be_bytes);
    Subkey::element(CollectionType::List, &key, &name).to_bytes()
}

fn string(key: u16) -> Vec<u8> {
    format!("string {key}").into_bytes()
}

fn begin(writer: &mut Writer, unit: SnapshotUnit, max_bytes: usize) -> CowSnapshot {
    writer.store.cow_snapshot(unit, max_bytes)
}

/// Adds what a snapshot has yielded to `content`, which must not have it yet.
fn add(snapshot: &CowSnapshot, key: SnapshotKey, content: &mut Content) {
    let mut add = |key: Vec<u8>, value: &[u8]| assert_eq!(content.insert(key, value.into()), None);
    snapshot.for_each_value(key, NOW, ClockOffset::NONE, |key, value| match value {
        Value::String(text) => add(key.into(), text.bytes()),
        list => {
            for element in list.elements().unwrap().iter() {
                let subkey = Subkey::element(CollectionType::List, key, element.name());
                add(subkey.to_bytes(), element.value());
            }
        }
    });
}

/// Reads at most `count` keys of a snapshot.
fn read(snapshot: &mut CowSnapshot, count: usize, content: &mut Content) {
    for _ in 0..count {
        let Some(key) = snapshot.next() else { return };
        add(snapshot, key.unwrap(), content);
    }
}

/// A batch of writes: keys with the length of their new values. Long elements make their collection
/// large.
fn writes() -> impl Strategy<Value = Vec<(Vec<u8>, Option<usize>)>> {
    let elements = (0..12u16, 0..6u16).prop_map(|(key, name)| element(key, name));
    let keys = prop_oneof![(0..12u16).prop_map(string), elements];
    prop::collection::vec((keys, prop::option::of(prop_oneof![1..9usize, 600..1_200usize])), 1..5)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn snapshots_that_overlap_each_yield_the_table_of_their_beginning(
        steps in prop::collection::vec((writes(), 0..8u8, 0..3usize), 1..80),
    ) {
        let (mut writer, _) = Writer::open(KeyOrder::Hashed);
        let mut model = Content::new();
        let mut open = Vec::new();
        for (number, (writes, random, count)) in steps.into_iter().enumerate() {
            let units = [SnapshotUnit::Keys, SnapshotUnit::Records];
            if let Some(unit) = units.get(usize::from(random)) {
                open.push((begin(&mut writer, *unit, usize::MAX), Content::new(), model.clone()));
            }
            if writes.len() > 1 {
                let kinds = [BatchKind::Short, BatchKind::Long, BatchKind::Direct];
 writer.store.begin(kinds[number % 3]);
            }
            for (key, length) in writes {
                if let Some(length) = length {
                    writer.put(&key, &vec![number as u8; length]);
                    model.insert(key, vec![number as u8; length]);
                } else {
                    writer.remove(&key);
                    model.remove(&key);
                }
            }
            writer.store.commit();
            open.iter_mut().for_each(|(snapshot, content, _)| read(snapshot, count, content));
        }
        for (mut snapshot, mut content, expected) in open {
            read(&mut snapshot, usize::MAX, &mut content);
            prop_assert_eq!(content, expected);
        }
    }
}

#[test]
fn a_large_table_is_snapshotted_beside_a_thread_that_rewrites_it() {
    let (mut writer, _) = Writer::open(KeyOrder::Hashed);
    let mut expected = Content::new();
    for key in 0..20_000 {
        // Every tenth collection is too large for a page.
        let length = if key % 10 == 0 { 2_100 } else { 1 };
        expected.extend([(string(key), vec![0]), (element(key, 0), vec![0; length])]);
    }
    expected.iter().for_each(|(key, value)| writer.put(key, value));
    let snapshots = [SnapshotUnit::Keys, SnapshotUnit::Records]
        .map(|unit| begin(&mut writer, unit, usize::MAX));
    let is_over = AtomicBool::new(false);
    let contents = std::thread::scope(|scope| {
        scope.spawn(|| {
            for key in (0..25_000).cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
                writer.remove(&string(key));
                writer.put(&element(key, 1), &[1; 2_100][..1 + usize::from(key % 3) * 1_049]);
            }
        });
        let reader = scope.spawn(|| {
            snapshots.map(|mut snapshot| {
                let mut content = Content::new();
                read(&mut snapshot, usize::MAX, &mut content);
                content
            })
        });
        let contents = reader.join();
        is_over.store(true, Ordering::Relaxed);
        contents.unwrap()
    });
    assert!(contents.iter().all(|content| *content == expected));
}

#[test]
fn a_snapshot_fails_only_if_its_reader_falls_behind() {
    let keys: [fn(u16) -> Vec<u8>; 2] = [string, |name| element(name % 4, name)];
    for (key, unit) in
        keys.into_iter().flat_map(|it| [(it, SnapshotUnit::Keys), (it, SnapshotUnit::Records)])
    {
        let (mut writer, _) = Writer::open(KeyOrder::Hashed);
        (0..1_000).for_each(|number| writer.put(&key(number), &[0; 1_000]));
        let mut stalled = begin(&mut writer, unit, 100_000);
        let mut quick = begin(&mut writer, unit, 100_000);
        let mut content = Content::new();
        for number in 0..1_000 {
            writer.put(&key(number), b"new");
            read(&mut quick, 2, &mut content);
        }
        read(&mut quick, usize::MAX, &mut content);
        assert_eq!(content.values().filter(|value| value.len() == 1_000).count(), 1_000);
        assert_eq!(stalled.next().unwrap().err(), Some(SnapshotOverrun), "{unit:?}");
    }
}

#[test]
fn keys_that_come_and_go_count_against_the_memory_limit_of_a_snapshot() {
    let (mut writer, _) = Writer::open(KeyOrder::Hashed);
    let mut stalled = begin(&mut writer, SnapshotUnit::Records, 10_000);
    for key in (0..1_000).map(string) {
        writer.put(&key, b"brief");
        writer.remove(&key);
    }
    assert_eq!(stalled.next().unwrap().err(), Some(SnapshotOverrun));
}

#[test]
fn a_snapshot_keeps_the_owners_of_its_moment() {
    let (mut writer, _) = Writer::open(KeyOrder::Hashed);
    writer.put(b"key", b"value");
    let owner = Incarnation(1);
    writer.store.show_owners(Some(&VisibleOwners::from_iter([owner])), &[]);
    let while_shown = begin(&mut writer, SnapshotUnit::Records, usize::MAX);
    writer.store.show_owners(Some(&VisibleOwners::default()), &[owner]);
    let while_hidden = begin(&mut writer, SnapshotUnit::Records, usize::MAX);
    for (mut snapshot, keys) in [(while_shown, 1), (while_hidden, 0)] {
        let mut content = Content::new();
        read(&mut snapshot, usize::MAX, &mut content);
        assert_eq!(content.len(), keys);
        writer.store.show_owners(None, &[]);
    }
}

/// The view of a bag without a second key.
struct BagView;

impl SiblingView for BagView {
    fn view(&self, _: &[u8], siblings: &[EntryRef<'_>]) -> ViewResult {
        ViewResult::Sibling(siblings.len() - 1)
    }

    fn objects(&self) -> Option<BagFormat> {
        Some(BagFormat(None))
    }
}

#[test]
fn the_export_of_a_bag_fails_when_writers_replace_too_much_of_what_it_has_read() {
    for (removed, expected) in [(50, Ok(999)), (1_000, Err(SnapshotOverrun))] {
        let (mut writer, reader) = Writer::open(KeyOrder::Ordered);
        reader.set_view(Arc::new(BagView));
        let object = |key: u16| BagFormat(None).record_of(&key.to_be_bytes(), &[7; 1_000]).0;
        (0..1_000).for_each(|key| writer.put(&object(key), b""));
        let snapshot = begin(&mut writer, SnapshotUnit::Records, 100_000);
        let mut export = snapshot.into_export(NOW, ClockOffset::NONE);
        // The first key comes only after the export has a handle of every object.
        let mut has_begun = false;
        while !has_begun {
            export.step(|_, _, _| has_begun = true).unwrap();
        }
        (0..removed).for_each(|key| writer.remove(&object(key)));
        let mut keys = 0;
        let result = loop {
            match export.step(|_, _, _| keys += 1) {
                Ok(true) => {}
                end => break end.map(|_| keys),
            }
        };
        assert_eq!(result, expected);
    }
}
