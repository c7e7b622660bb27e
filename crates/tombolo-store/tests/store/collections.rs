//! Collections as readers see them, while they are small, while they grow, and in batches.

use crate::common::{NOW, Replace, Writer, run_concurrently};
use std::collections::BTreeSet;
use tombolo_core::{
    BatchKind, Dot, EntryRef, Incarnation, Replacement, Store, Timestamp, WalkCursor, WriteMeta,
};
use tombolo_data::encoding::{CollectionType, CounterShard, Subkey, TtlRecord};
use tombolo_data::{Collection, Records};
use tombolo_store::{KeyOrder, Reader, visited_records};

/// More fields than a page holds.
const MANY: usize = 400;

fn field(key: &[u8], name: &[u8]) -> Vec<u8> {
    Subkey::element(CollectionType::Hash, key, name).to_bytes()
}

fn value(reader: &Reader, key: &[u8], name: &[u8]) -> Option<Vec<u8>> {
    let found = reader.collections().get(key, NOW)?;
    Some(found.get(name)?.value().to_vec())
}

#[test]
fn a_collection_shows_the_same_in_a_page_and_outside() {
    for order in [KeyOrder::Hashed, KeyOrder::Ordered] {
        let (mut writer, reader) = Writer::open(order);
        let mut names = BTreeSet::new();
        for number in 0..MANY {
            let name = format!("{number:03}").into_bytes();
            writer.put(&field(b"key", &name), &CollectionType::Hash.stored(1, &name));
            names.insert(name);
            let found = reader.collections().get(b"key", NOW).expect("it has elements");
            assert_eq!(found.count(), names.len());
            let shown: BTreeSet<_> =
                found.range(0..names.len()).map(|element| element.name().to_vec()).collect();
            assert_eq!(shown, names);
            assert!(names.iter().all(|name| found.get(name).is_some_and(|it| it.value() == name)));
            assert_eq!(reader.collections().len(), 1);
            let mut records = BTreeSet::new();
            reader.for_each(NOW, |key, _| assert!(records.insert(key.to_vec())));
            assert_eq!(records.len(), names.len());
        }
        for name in &names {
            writer.remove(&field(b"key", name));
        }
        let collections = reader.collections();
        assert!(collections.is_empty() && collections.get(b"key", NOW).is_none());
        assert_eq!((collections.len(), reader.bytes()), (0, 0));
    }
}

#[test]
fn the_elements_keep_their_order_when_the_collection_outgrows_its_page() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    let names = || {
        let found = reader.collections().get(b"key", NOW).expect("it has elements");
        let elements = found.range(0..found.count());
        let names = elements.map(|element| element.name().to_vec());
        names.filter(|name| name != b"long").collect::<Vec<_>>()
    };
    (0..20_u8).for_each(|name| writer.put(&field(b"key", &[name]), b""));
    let packed = names();
    writer.put(&field(b"key", b"long"), &[0; 3_000]);
    assert_eq!(names(), packed);
}

#[test]
fn a_collection_has_the_same_fingerprint_in_a_page_and_outside() {
    let fingerprints = [KeyOrder::Hashed, KeyOrder::Ordered].map(|order| {
        let (mut writer, reader) = Writer::open(order);
        (0..5_u8).for_each(|name| writer.put(&field(b"key", &[name]), b"value"));
        let fingerprint = || reader.collections().get(b"key", NOW).unwrap().fingerprint();
        let before = fingerprint();
        writer.put(&field(b"key", &[0]), b"value");
        writer.remove(&field(b"key", &[1]));
        assert_ne!(fingerprint(), before);
        fingerprint()
    });
    assert_eq!(fingerprints[0], fingerprints[1]);
}

/// The shard is older than the value that was set, and readers see that value whatever the total.
#[test]
fn every_hidden_increment_changes_the_fingerprint() {
    let infinity = f64::INFINITY.to_be_bytes();
    for (of, set) in [(CollectionType::Hash, &b"text"[..]), (CollectionType::SortedSet, &infinity)]
    {
        let fingerprint = |total: i64| {
            let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
            let name = CounterShard::name(b"m", 1, Incarnation(2), 1);
            let shard = CounterShard::default().increased(total.into(), 1, 2);
            writer.put(&Subkey::increments(of, b"key", &name).to_bytes(), &shard.to_bytes());
            writer.put(&Subkey::element(of, b"key", b"m").to_bytes(), &of.stored(1, set));
            assert_eq!(value(&reader, b"key", b"m").as_deref(), Some(set));
            reader.collections().get(b"key", NOW).unwrap().fingerprint()
        };
        assert_ne!(fingerprint(1), fingerprint(2), "{of:?}");
    }
}

#[test]
fn a_scan_shows_small_and_large_collections() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    for number in 0..100 {
        let key = format!("key {number}").into_bytes();
        let fields = if number % 10 == 0 { MANY } else { 3 };
        (0..fields).for_each(|name| writer.put(&field(&key, &name.to_be_bytes()), b""));
    }
    for count in [1, 7, 1_000] {
        let mut keys = BTreeSet::new();
        let mut cursor = 0;
        loop {
            cursor = reader.collections().scan(cursor, count, |found| {
                assert!(keys.insert(found.key().to_vec()));
            });
            if cursor == 0 {
                break;
            }
        }
        assert_eq!(keys.len(), 100);
    }
    let drawn = (0..2_000_u64).filter_map(|random| {
        // Multiplying by a large odd number spreads the values over all bits.
        Records::any_key(&reader, random.wrapping_mul(0x9e37_79b9_7f4a_7c15), NOW, &|_| true)
    });
    let drawn: BTreeSet<Vec<u8>> = drawn.map(Vec::from).collect();
    assert!(drawn.len() > 80, "{}", drawn.len());
}

#[test]
fn a_walk_misses_no_element_of_a_collection_that_outgrows_its_page() {
    let (mut writer, _reader) = Writer::open(KeyOrder::Hashed);
    let keys: Vec<[u8; 2]> = (0..2_000_u16).map(u16::to_be_bytes).collect();
    keys.iter().for_each(|key| writer.put(&field(key, b"stays"), b"value"));
    let mut seen = BTreeSet::new();
    let mut next = Some(WalkCursor::START);
    let mut growing = keys.iter();
    while let Some(from) = next {
        next = writer.store.walk(&from, &mut |key, _| {
            seen.insert(key.to_vec());
        });
        for key in growing.by_ref().take(20) {
            writer.put(&field(key, b"long"), &[0; 3_000]);
        }
    }
    assert!(keys.iter().all(|key| seen.contains(&field(key, b"stays"))));
}

#[test]
fn an_element_that_stays_is_seen_while_its_collection_outgrows_the_page() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    let mut write = |pass: u64| {
        let key = pass.to_be_bytes();
        writer.put(&field(&key, b"stays"), b"value");
        writer.put(b"last", &key);
        writer.put(&field(&key, b"long"), &[0; 3_000]);
        if let Some(old) = pass.checked_sub(100) {
            writer.remove(&field(&old.to_be_bytes(), b"stays"));
            writer.remove(&field(&old.to_be_bytes(), b"long"));
        }
    };
    write(0);
    run_concurrently(write, || {
        let last = reader.read(b"last", || NOW, |it| it?.value.map(<[u8]>::to_vec));
        let last = last.expect("it was there throughout");
        let shown = value(&reader, &last, b"stays");
        let now = reader.read(b"last", || NOW, |it| it?.value.map(<[u8]>::to_vec));
        let number = |key: &[u8]| u64::from_be_bytes(key.try_into().expect("eight bytes"));
        // The writer may have removed it meanwhile.
        let is_old = number(&now.expect("it is there")) - number(&last) >= 100;
        assert!(shown.is_some() || is_old, "{last:?}");
    });
}

/// This is the situation on a follower on which nobody has read the key since its deadline.
#[test]
fn a_collection_that_begins_again_after_its_expiry_visits_no_old_element() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    (0..MANY).for_each(|number| writer.put(&field(b"key", &number.to_be_bytes()), b""));
    let ttl_record = Subkey::ttl(b"key").to_bytes();
    let expiring = TtlRecord { deadline: NOW, ..TtlRecord::default() };
    writer.put(&ttl_record, &expiring.to_bytes());
    let before = visited_records();
    writer.put(&ttl_record, &expiring.updated(NOW, None).to_bytes());
    let dot = Dot { origin: Incarnation(2), seq: 1 };
    let timestamp = Timestamp(NOW.0 << 16);
    let new =
        EntryRef { dot, timestamp, meta: WriteMeta::default(), expires: None, value: Some(b"") };
    writer.store.replace(&field(b"key", b"new"), &[], Some(new));
    assert_eq!(reader.collections().get(b"key", NOW).unwrap().count(), 1);
    assert!(visited_records() - before < 10);
}

#[test]
fn the_elements_of_an_earlier_collection_are_no_key_although_nobody_reads_it() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    (0..MANY).for_each(|number| writer.put(&field(b"key", &number.to_be_bytes()), b""));
    let later = TtlRecord { floor: NOW, ..TtlRecord::default() };
    writer.put(&Subkey::ttl(b"key").to_bytes(), &later.to_bytes());
    assert_eq!(reader.collections().len(), 0);
}

#[test]
fn elements_change_together_with_the_other_keys_of_a_batch() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    let mut write = |pass: u64| {
        let value = pass.to_be_bytes();
        let stored = CollectionType::Hash.stored(1, &value);
        writer.store.begin([BatchKind::Short, BatchKind::Long][pass as usize % 2]);
        writer.put(&field(b"one", b"a"), &stored);
        writer.put(b"string", &value);
        writer.put(&field(b"other", b"a"), &stored);
        writer.store.commit();
    };
    write(0);
    run_concurrently(write, || {
        let mut last = value(&reader, b"one", b"a");
        for now in [
            reader.read(b"string", || NOW, |it| it?.value.map(<[u8]>::to_vec)),
            value(&reader, b"other", b"a"),
            value(&reader, b"one", b"a"),
        ] {
            assert!(now >= last, "{now:?} after {last:?}");
            last = now;
        }
    });
}

#[test]
fn the_growth_by_several_elements_is_known_before_they_come() {
    let entry = |seq, value| EntryRef {
        dot: Dot { origin: Incarnation(2), seq },
        timestamp: Timestamp(seq),
        meta: WriteMeta::default(),
        expires: None,
        value: Some(value),
    };
    let value = CollectionType::Hash.stored(1, &[7; 30]);
    let keys: Vec<_> = (0..5).map(|name| field(b"key", &[b'n', name])).collect();
    // For some size in this range, the five new elements together make the collection large,
    // although none of them would alone.
    for before in 0..80 {
        let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
        (0..before).for_each(|name| writer.put(&field(b"key", &[name]), &value));
        let change = |(seq, key)| Replacement { key, gone: vec![], new: vec![entry(seq, &value)] };
        let changes: Vec<_> = (1..).zip(keys.iter().map(Vec::as_slice)).map(change).collect();
        let mut expected = reader.bytes() as i64;
        expected += writer.store.growth(&changes, &mut |_, bytes| expected += bytes);
        let count = reader.collections().get(b"key", NOW).map_or(0, |found| found.count());
        assert_eq!(count, usize::from(before));
        changes.iter().for_each(|it| writer.store.replace(it.key, &[], Some(it.new[0])));
        assert_eq!(reader.bytes() as i64, expected, "after {before} elements");
    }
}
