//! Batches from the reader's side: invisible before the commit, and complete afterwards.

use crate::common::{NOW, Writer, read, run_concurrently};
use std::ops::{Bound, ControlFlow};
use tombolo_core::{BatchKind, Store, VisibleOwners};
use tombolo_data::encoding::{CollectionType, Subkey, TtlRecord};
use tombolo_data::{OpenKeys, Records};
use tombolo_store::{KeyOrder, Reader, SnapshotUnit};

const KEYS: [&[u8]; 5] = [b"a", b"b", b"c", b"a key that is too long to lie in the entry", b"z"];

fn number(reader: &Reader, key: &[u8]) -> u64 {
    let value = read(reader, key).unwrap_or_else(|| panic!("{key:?} was there throughout"));
    u64::from_be_bytes(value.try_into().expect("eight bytes"))
}

fn in_order(reader: &Reader) -> Vec<Vec<u8>> {
    let mut keys = Vec::new();
    reader.ordered().expect("an ordered table").range(
        Bound::Unbounded,
        Bound::Unbounded,
        NOW,
        |key, _| {
            keys.push(key.to_vec());
            ControlFlow::Continue(())
        },
    );
    keys
}

#[test]
fn the_visible_owners_change_with_the_commit() {
    let (mut writer, reader) = Writer::open(KeyOrder::Ordered);
    writer.put(b"a", b"old");
    let version = Records::version(&reader);
    writer.store.begin(BatchKind::Short);
    writer.store.show_owners(Some(&VisibleOwners::default()), &[]);
    assert!(read(&reader, b"a").is_some());
    writer.store.commit();
    assert!(read(&reader, b"a").is_none());
    assert_ne!(Records::version(&reader), version);
}

#[test]
fn a_batch_is_invisible_before_its_commit() {
    let (mut writer, reader) = Writer::open(KeyOrder::Ordered);
    writer.put(b"a", b"old");
    writer.put(b"b", b"old");
    writer.store.begin(BatchKind::Short);
    writer.put(b"a", b"new");
    writer.remove(b"b");
    writer.put(b"c", b"new");
    writer.put(b"a", b"newer");
    assert_eq!(read(&reader, b"a").as_deref(), Some(&b"old"[..]));
    assert_eq!(read(&reader, b"b").as_deref(), Some(&b"old"[..]));
    assert_eq!(read(&reader, b"c"), None);
    assert_eq!(in_order(&reader), [b"a", b"b"]);
    assert_eq!(reader.siblings(b"a", NOW).len(), 1);
    assert!(
        (0..20).all(|random| reader.any_key(random << 40, NOW, &|_| true).as_deref() != Some(b"c"))
    );
    let mut walked = 0;
    reader.for_each(NOW, |_, entry| {
        assert_eq!(entry.value, Some(&b"old"[..]));
        walked += 1;
    });
    assert_eq!(walked, 2);
    writer.store.commit();
    assert_eq!(read(&reader, b"a").as_deref(), Some(&b"newer"[..]));
    assert_eq!((read(&reader, b"b"), in_order(&reader)), (None, vec![b"a".into(), b"c".into()]));
}

#[test]
fn a_reader_of_a_committed_record_never_sees_an_older_one_beside_it() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    let mut write = |pass: u64| {
        writer.store.begin(BatchKind::Short);
        for key in KEYS {
            writer.put(key, &pass.to_be_bytes());
        }
        writer.store.commit();
    };
    write(0);
    run_concurrently(write, || {
        let mut last = 0;
        // Read in both directions, because a batch is applied in the order of its keys.
        for key in KEYS.iter().chain(KEYS.iter().rev()) {
            let now = number(&reader, key);
            assert!(now >= last, "{key:?} is of batch {now}, after one of batch {last} was seen");
            last = now;
        }
    });
}

#[test]
fn keys_added_and_removed_in_a_batch_change_together_in_ranges_too() {
    let (mut writer, reader) = Writer::open(KeyOrder::Ordered);
    // Each batch removes the key of the previous one and adds its own. `last` names the present
    // one.
    let key = |pass: u64| [b"k", &pass.to_be_bytes()[..]].concat();
    let mut write = |pass: u64| {
        writer.store.begin(BatchKind::Short);
        writer.put(b"last", &pass.to_be_bytes());
        writer.put(&key(pass), b"");
        if pass > 0 {
            writer.remove(&key(pass - 1));
        }
        writer.store.commit();
    };
    write(0);
    run_concurrently(write, || {
        let last = number(&reader, b"last");
        let keys = in_order(&reader);
        assert!(keys.iter().filter(|found| **found < key(last)).count() == 0, "one that went");
        let has_arrived = keys.contains(&key(last));
        assert!(has_arrived || number(&reader, b"last") > last, "one that came is not there");
    });
}

#[test]
fn a_key_that_stays_through_batches_is_never_missed() {
    let (mut writer, reader) = Writer::open(KeyOrder::Ordered);
    let mut write = |pass: u64| {
        writer.store.begin(BatchKind::Short);
        writer.put(b"stays", &pass.to_be_bytes());
        writer.remove(b"goes");
        writer.put(b"goes", b"and comes back in the same batch");
        writer.store.commit();
    };
    write(0);
    run_concurrently(write, || {
        assert!(read(&reader, b"stays").is_some() && read(&reader, b"goes").is_some());
        assert_eq!(in_order(&reader), [&b"goes"[..], b"stays"]);
    });
}

/// Numbers of fields that make a small hash and a large one.
const SIZES: [usize; 2] = [2, 600];

fn field(key: &[u8], name: usize) -> Vec<u8> {
    Subkey::element(CollectionType::Hash, key, &name.to_be_bytes()).to_bytes()
}

fn put_fields(writer: &mut Writer, key: &[u8], count: usize) {
    let value = CollectionType::Hash.stored(1, b"value");
    (0..count).for_each(|name| writer.put(&field(key, name), &value));
}

fn count(reader: &Reader, key: &[u8]) -> usize {
    reader.collection(key, NOW).map_or(0, |hash| hash.count())
}

/// The reader runs on the writer's thread, so the test would hang if the reader waited at all.
#[test]
fn readers_do_not_wait_for_the_collections_of_a_long_batch() {
    for size in SIZES {
        let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
        put_fields(&mut writer, b"grows", size);
        put_fields(&mut writer, b"goes", size);
        writer.store.begin(BatchKind::Long);
        put_fields(&mut writer, b"grows", size + 1);
        (0..size).for_each(|name| writer.remove(&field(b"goes", name)));
        assert_eq!([count(&reader, b"grows"), count(&reader, b"goes")], [size, size]);
        writer.store.commit();
        assert_eq!([count(&reader, b"grows"), count(&reader, b"goes")], [size + 1, 0]);
    }
}

#[test]
fn the_writer_reads_its_own_edits_in_every_kind_of_batch() {
    let kinds = [BatchKind::Short, BatchKind::Long, BatchKind::Direct];
    for (size, kind) in SIZES.into_iter().flat_map(|size| kinds.map(|kind| (size, kind))) {
        let (mut writer, _) = Writer::open(KeyOrder::Hashed);
        // More keys than the list of open keys searches linearly.
        let keys: Vec<_> = (0..20_u8).map(|number| [number]).collect();
        put_fields(&mut writer, &keys[0], size);
        let ttl_record = Subkey::ttl(&keys[0]).to_bytes();
        let expiring = TtlRecord { deadline: NOW, ..TtlRecord::default() };
        writer.put(&ttl_record, &expiring.to_bytes());
        writer.store.begin(kind);
        (0..size).for_each(|name| writer.remove(&field(&keys[0], name)));
        keys[1..].iter().for_each(|key| put_fields(&mut writer, key, 1));
        assert!(!writer.store.hides_elements(&ttl_record, NOW));
        assert!(writer.store.note_expiry(&ttl_record, NOW), "the hash had fields at its deadline");
        let mut records = 0;
        writer.store.walk_all(&mut |_, _| records += 1);
        assert_eq!(records, keys.len());
        for key in &keys[1..] {
            assert_eq!(writer.store.open_collection(key, NOW).map(|hash| hash.count()), Some(1));
        }
        writer.store.commit();
    }
}

#[test]
fn a_key_that_a_batch_turns_from_a_string_into_a_hash_is_never_missing() {
    for (size, kind) in SIZES.into_iter().zip([BatchKind::Long, BatchKind::Short]) {
        let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
        let mut write = |pass: u64| {
            writer.store.begin(kind);
            writer.put(b"other", b"");
            if pass.is_multiple_of(2) {
                writer.put(b"key", b"text");
                (0..size).for_each(|name| writer.remove(&field(b"key", name)));
            } else {
                writer.remove(b"key");
                put_fields(&mut writer, b"key", size);
            }
            writer.store.commit();
        };
        write(0);
        run_concurrently(write, || {
            reader.key(b"key", NOW, &mut |string, hash| {
                let fields = hash.map_or(0, |hash| hash.count());
                assert_eq!(fields, if string.is_some() { 0 } else { size });
            });
        });
    }
}

#[test]
fn a_rollback_leaves_a_snapshot_and_the_ordered_index_as_they_were() {
    let (mut writer, reader) = Writer::open(KeyOrder::Ordered);
    writer.put(b"a", b"old");
    put_fields(&mut writer, b"hash", 1);
    let before = in_order(&reader);
    let snapshot = writer.store.cow_snapshot(SnapshotUnit::Keys, usize::MAX);
    writer.store.begin(BatchKind::Direct);
    writer.remove(b"a");
    writer.remove(&field(b"hash", 0));
    writer.put(b"b", b"new");
    assert_eq!(snapshot.map(Result::unwrap).count(), 2, "a snapshot does not wait for open keys");
    writer.store.roll_back(0);
    writer.store.commit();
    assert_eq!(in_order(&reader), before);
}
