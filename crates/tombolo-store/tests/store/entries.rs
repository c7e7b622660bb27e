//! Key entries: keys that have both a string and a collection, and tables that mix the two.

use crate::common::{NOW, Writer, read};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use tombolo_core::{BatchKind, Store, WalkCursor};
use tombolo_data::Records;
use tombolo_data::encoding::{CollectionType, Subkey};
use tombolo_data::time::ClockOffset;
use tombolo_store::{KeyOrder, Reader, SnapshotUnit};

/// Numbers of fields that make a small collection and a large one. Miri is too slow for the large
/// one.
#[cfg(not(miri))]
const SIZES: [usize; 2] = [2, 600];
#[cfg(miri)]
const SIZES: [usize; 1] = [2];

fn field(key: &[u8], name: usize) -> Vec<u8> {
    Subkey::element(CollectionType::Hash, key, &name.to_be_bytes()).to_bytes()
}

fn put_fields(writer: &mut Writer, key: &[u8], count: usize) {
    let value = CollectionType::Hash.stored(1, b"value");
    (0..count).for_each(|name| writer.put(&field(key, name), &value));
}

/// Returns the string of `key` and its number of fields, from one lookup.
fn parts(reader: &Reader, key: &[u8]) -> (Option<Vec<u8>>, usize) {
    let mut calls = Vec::new();
    reader.key(key, NOW, &mut |string, collection| {
        let string = string.and_then(|string| string.value).map(<[u8]>::to_vec);
        calls.push((string, collection.map_or(0, |found| found.count())));
    });
    assert_eq!(calls.len(), 1);
    calls.remove(0)
}

#[test]
fn a_key_with_both_parts_counts_once_and_each_part_changes_by_itself() {
    let batches = [None, Some(BatchKind::Short), Some(BatchKind::Long)];
    for (size, batch) in SIZES.into_iter().flat_map(|size| batches.map(|batch| (size, batch))) {
        let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
        let mut change = |change: &dyn Fn(&mut Writer)| {
            if let Some(kind) = batch {
                writer.store.begin(kind);
            }
            change(&mut writer);
            writer.store.commit();
            (parts(&reader, b"key"), reader.keys(), reader.collections().len())
        };
        let text = || Some(b"text".to_vec());
        let put_string = |writer: &mut Writer| writer.put(b"key", b"text");
        let remove_fields =
            |writer: &mut Writer| (0..size).for_each(|name| writer.remove(&field(b"key", name)));

        assert_eq!(change(&|writer| put_fields(writer, b"key", size)), ((None, size), 1, 1));
        let of_collection = reader.bytes();
        assert_eq!(change(&put_string), ((text(), size), 1, 0));
        let of_both = reader.bytes();
        assert_eq!(change(&|writer| writer.remove(b"key")), ((None, size), 1, 1));
        assert_eq!(reader.bytes(), of_collection);

        let swap = |writer: &mut Writer| {
            put_string(writer);
            remove_fields(writer);
        };
        assert_eq!(change(&swap), ((text(), 0), 1, 0));
        assert_eq!(reader.bytes(), of_both - of_collection);
        assert_eq!(change(&|writer| put_fields(writer, b"key", size)), ((text(), size), 1, 0));
        assert_eq!(read(&reader, b"key"), text());

        let remove_both = |writer: &mut Writer| {
            writer.remove(b"key");
            remove_fields(writer);
        };
        assert_eq!(change(&remove_both), ((None, 0), 0, 0));
        assert!(reader.collections().is_empty());
        assert_eq!(reader.bytes(), 0);
    }
}

#[test]
fn walks_pass_both_parts_of_a_key_once_although_they_stop_within_it() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    let mut expected = Vec::new();
    for (key, size) in (0..6_u8).map(|number| [number]).zip(SIZES.into_iter().cycle()) {
        writer.put(&key, b"text");
        put_fields(&mut writer, &key, size);
        expected.extend((0..size).map(|name| field(&key, name)).chain([key.to_vec()]));
    }
    expected.sort();
    for by_reader in [false, true] {
        let mut seen = Vec::new();
        let mut next = Some(WalkCursor::START);
        while let Some(from) = next {
            next = if by_reader {
                reader.resume(&from, NOW, |key, _| {
                    seen.push(key.to_vec());
                    ControlFlow::Break(())
                })
            } else {
                writer.store.walk(&from, &mut |key, _| seen.push(key.to_vec()))
            };
        }
        seen.sort();
        assert_eq!(seen, expected);
    }
}

#[test]
fn a_snapshot_keeps_both_parts_of_a_key_when_one_changes() {
    let (mut writer, _reader) = Writer::open(KeyOrder::Hashed);
    let mut expected = BTreeSet::new();
    for key in [b"a", b"b", b"c"] {
        writer.put(key, b"text");
        put_fields(&mut writer, key, 1);
        expected.extend([key.to_vec(), field(key, 0)]);
    }
    let mut snapshot = writer.store.cow_snapshot(SnapshotUnit::Records, usize::MAX);
    writer.remove(b"a");
    writer.remove(&field(b"b", 0));
    let all: Vec<_> = snapshot.by_ref().map(Result::unwrap).collect();
    assert_eq!(all.len(), 3);
    let mut seen = BTreeSet::new();
    for content in all {
        snapshot.for_each_value(content, NOW, ClockOffset::NONE, |key, _| {
            assert!(seen.insert(key.to_vec()))
        });
    }
    assert_eq!(seen, expected);
}

#[test]
fn scans_among_many_strings_have_full_pages_and_bounded_steps() {
    const STRINGS: usize = 30_000;
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    (0..STRINGS).for_each(|number| writer.put(format!("{number}").as_bytes(), b""));
    put_fields(&mut writer, b"hash", 1);
    let count_calls = |step: &mut dyn FnMut(u64) -> u64| {
        std::iter::successors(Some(0), |cursor| Some(step(*cursor)).filter(|next| *next > 0))
            .count()
    };

    let mut keys = [0, 0];
    let mut visit = |_: &[u8], has_string: bool| keys[usize::from(has_string)] += 1;
    let pages =
        count_calls(&mut |cursor| Records::scan_keys(&reader, cursor, 1_000, NOW, &mut visit));
    assert_eq!((keys, pages), ([1, STRINGS], 31));

    for (count, calls) in [(1, 2..10), (4_096, 1..2)] {
        let mut found = 0;
        let steps = count_calls(&mut |at| reader.collections().scan(at, count, |_| found += 1));
        assert!(found == 1 && calls.contains(&steps), "{found} in {steps} calls for {count}");
    }
}
