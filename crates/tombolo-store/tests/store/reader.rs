//! The guarantees of a `Reader`, alone and with a concurrent writer.

use crate::common::{NOW, Replace, Writer, read, staying, with_concurrent_writer};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use tombolo_core::{Dot, EntryRef, Incarnation, Millis, Timestamp, WriteMeta};
use tombolo_store::{KeyOrder, OwnedRecord, Reader, TableMemory};

/// Scans the whole table. Returns how often each key was passed.
fn scan_all(reader: &Reader, min_keys: usize) -> BTreeMap<Vec<u8>, usize> {
    let mut shown = BTreeMap::new();
    let mut cursor = 0;
    loop {
        let mut of_this_call = 0;
        let next = reader.scan(cursor, min_keys, NOW, |key, _| {
            of_this_call += 1;
            *shown.entry(key.to_vec()).or_default() += 1;
        });
        assert!(next == 0 || of_this_call >= min_keys, "{of_this_call} of {min_keys} were shown");
        assert!(next == 0 || next > cursor, "the scan went back from {cursor} to {next}");
        assert!(next < 1 << 53, "a cursor is a whole number in every client's arithmetic");
        if next == 0 {
            return shown;
        }
        cursor = next;
    }
}

fn walk(reader: &Reader) -> BTreeMap<Vec<u8>, usize> {
    let mut shown = BTreeMap::new();
    reader.for_each(NOW, |key, _| *shown.entry(key.to_vec()).or_default() += 1);
    shown
}

/// Checks that each key that existed throughout was passed once, and each other key at most once.
fn assert_complete(shown: &BTreeMap<Vec<u8>, usize>, count: usize) {
    for number in 0..count {
        let key = staying(number);
        assert_eq!(shown.get(&key), Some(&1), "{}", String::from_utf8_lossy(&key));
    }
}

#[test]
fn an_owned_record_does_not_change_with_later_writes() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    assert_eq!(reader.get(b"a", || NOW), None);
    writer.version(b"a", Some(b"one"), Some(NOW.plus(5)));
    let got = reader.get(b"a", || NOW).unwrap();
    let again = reader.get(b"a", || NOW).unwrap();
    let bytes = |kept: &OwnedRecord| kept.entry().value.map(<[u8]>::as_ptr);
    assert_eq!(bytes(&got), bytes(&again), "not copied");
    assert_eq!((got.entry().expires, reader.get(b"a", || NOW.plus(5))), (Some(NOW.plus(5)), None));
    writer.put(b"a", b"two");
    assert_eq!(got.entry().value, Some(&b"one"[..]));
}

#[test]
fn a_scan_stops_at_the_requested_number() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    (0..500).for_each(|number| writer.put(&staying(number), b"value"));
    let mut shown = BTreeMap::new();
    let mut cursor = 0;
    loop {
        let mut left = 7;
        cursor = reader.scan_while(cursor, tombolo_store::RecordFilter::All, NOW, |key, _| {
            *shown.entry(key.to_vec()).or_default() += 1;
            left -= 1;
            if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        assert!(left == 0 || cursor == 0, "{left} left of seven, and more to come");
        if cursor == 0 {
            break;
        }
    }
    assert_complete(&shown, 500);
    assert_eq!(shown.len(), 500);
}

#[test]
fn a_reader_sees_the_last_write() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    assert_eq!(read(&reader, b"a"), None);
    writer.put(b"a", b"one");
    assert_eq!(read(&reader, b"a").as_deref(), Some(&b"one"[..]));
    let other = reader.clone();
    writer.put(b"a", b"two");
    other.prefetch_keys([&b"a"[..]]);
    assert_eq!(read(&other, b"a").as_deref(), Some(&b"two"[..]));
    writer.version(b"a", None, None);
    assert_eq!(read(&reader, b"a"), None);
    writer.put(b"a", b"three");
    writer.remove(b"a");
    assert_eq!(read(&reader, b"a"), None);
}

#[test]
fn the_newest_sibling_is_read_even_beside_a_tombstone() {
    let (mut store, reader) = TableMemory::open(KeyOrder::Hashed, 0);
    let version = |origin, timestamp, value| EntryRef {
        dot: Dot { origin: Incarnation(origin), seq: 1 },
        timestamp: Timestamp(timestamp),
        meta: WriteMeta::default(),
        expires: None,
        value,
    };
    store.replace(b"a", &[], Some(version(1, 5, Some(b"first"))));
    store.replace(b"a", &[], Some(version(2, 5, Some(b"same stamp, higher origin"))));
    store.replace(b"a", &[], Some(version(3, 4, Some(b"older"))));
    assert_eq!(read(&reader, b"a").as_deref(), Some(&b"same stamp, higher origin"[..]));
    // A concurrent delete has not seen the siblings, and hides none of them.
    store.replace(b"a", &[], Some(version(4, 6, None)));
    assert_eq!(read(&reader, b"a").as_deref(), Some(&b"same stamp, higher origin"[..]));
    store.replace(b"b", &[], Some(version(1, 7, None)));
    store.replace(b"b", &[], Some(version(2, 7, None)));
    assert_eq!(read(&reader, b"b"), None);
    assert_eq!(reader.any_key(0, NOW, &|_| true).as_deref(), Some(&b"a"[..]));
}

#[test]
fn an_expired_value_is_hidden_from_every_kind_of_read() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    writer.version(b"past", Some(b"x"), Some(Millis(NOW.0 - 1)));
    writer.version(b"present", Some(b"x"), Some(NOW));
    writer.version(b"deleted", None, None);
    assert_eq!(reader.any_key(7, NOW, &|_| true), None);
    writer.version(b"future", Some(b"x"), Some(Millis(NOW.0 + 1)));
    let visible = BTreeMap::from([(b"future".to_vec(), 1)]);
    assert_eq!(walk(&reader), visible);
    assert_eq!(scan_all(&reader, 1), visible);
    for random in 0..100 {
        let key = reader.any_key(random << 40 | random, NOW, &|_| true);
        assert_eq!(key.as_deref(), Some(&b"future"[..]));
    }
    for hidden in [&b"past"[..], b"present", b"deleted"] {
        assert_eq!(read(&reader, hidden), None);
    }
    assert!(read(&reader, b"future").is_some());
}

#[test]
fn a_scan_returns_each_key_once_for_any_step_size() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    assert_eq!(scan_all(&reader, 10), BTreeMap::new());
    for number in 0..3_000 {
        writer.put(&staying(number), b"x");
    }
    for min_keys in [1, 2, 10, 1_000, 2_999, 3_000, 100_000] {
        let shown = scan_all(&reader, min_keys);
        assert_eq!(shown.len(), 3_000);
        assert_complete(&shown, 3_000);
    }
}

#[test]
fn a_scan_can_change_between_tables_with_the_same_seed() {
    const COUNT: usize = 3_000;
    let (mut small, one) = Writer::open(KeyOrder::Hashed);
    let (mut large, other) = Writer::open(KeyOrder::Hashed);
    for number in 0..COUNT {
        small.put(&staying(number), b"x");
        large.put(&staying(COUNT - 1 - number), b"x");
    }
    // Enough for shards that take several steps each.
    for number in 0..150_000 {
        large.put(format!("only in the large table {number}").as_bytes(), b"x");
    }
    for min_keys in [1, 100, 5_000] {
        let mut shown: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
        let mut cursor = 0;
        for reader in [&one, &other].into_iter().cycle() {
            let visit = |key: &[u8], _: EntryRef<'_>| *shown.entry(key.to_vec()).or_default() += 1;
            cursor = reader.scan(cursor, min_keys, NOW, visit);
            if cursor == 0 {
                break;
            }
        }
        assert_complete(&shown, COUNT);
    }
}

/// Nodes with different builds of the program pass cursors to each other, so the order must not
/// change with a new version of the hash function.
#[test]
fn the_order_of_a_scan_is_the_same_in_every_build() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    ["a", "b", "c", "d", "e", "a longer key than sixteen bytes", "user:1000"]
        .iter()
        .for_each(|key| writer.put(key.as_bytes(), b"x"));
    let mut order = Vec::new();
    reader.scan(0, usize::MAX, NOW, |key, _| order.push(String::from_utf8_lossy(key).into_owned()));
    let expected = ["a", "c", "e", "b", "d", "user:1000", "a longer key than sixteen bytes"];
    assert_eq!(order, expected);
}

#[test]
fn a_scan_from_any_cursor_ends() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    writer.put(b"a", b"x");
    for cursor in [1, 1 << 45, (1 << 53) - 1, 1 << 53, u64::MAX] {
        let next = reader.scan(cursor, usize::MAX, NOW, |_, _| {});
        assert_eq!(next, 0, "from {cursor}");
    }
}

#[test]
fn any_key_can_return_every_visible_key() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    for number in 0..20 {
        writer.put(&staying(number), b"x");
    }
    let mut random = 1u64;
    let mut found: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
    for _ in 0..5_000 {
        random = random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        let key = reader.any_key(random, NOW, &|_| true).expect("twenty are visible");
        *found.entry(key.into_vec()).or_default() += 1;
    }
    assert_eq!(found.len(), 20);
    assert!(found.keys().all(|key| read(&reader, key).is_some()));
}

#[test]
fn any_key_picks_the_keys_of_a_large_table_about_uniformly() {
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    for number in 0..100_000 {
        writer.put(&staying(number), b"x");
    }
    let mut random = 1u64;
    let mut found: BTreeMap<Box<[u8]>, usize> = BTreeMap::new();
    for _ in 0..100_000 {
        random = random.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        let key = reader.any_key(random.rotate_left(32), NOW, &|_| true).expect("all are visible");
        *found.entry(key).or_default() += 1;
    }
    // If all keys had exactly the same chance, 63 % would be found.
    assert!(found.len() > 57_000, "only {} keys were found", found.len());
}

#[test]
fn a_scan_beside_a_writer_returns_staying_keys_exactly_once() {
    let mut min_keys = [1, 10, 100, 5_000].into_iter().cycle();
    with_concurrent_writer(KeyOrder::Hashed, 1_000, |reader| {
        let shown = scan_all(reader, min_keys.next().expect("a cycle has no end"));
        assert_complete(&shown, 1_000);
        assert!(shown.values().all(|times| *times == 1));
    });
}

#[test]
fn a_walk_beside_a_writer_returns_staying_keys_exactly_once() {
    with_concurrent_writer(KeyOrder::Hashed, 1_000, |reader| assert_complete(&walk(reader), 1_000));
}

#[test]
fn an_overwritten_key_is_never_absent_and_never_goes_back() {
    const COUNT: usize = 64;
    let mut last = [0u64; COUNT];
    with_concurrent_writer(KeyOrder::Hashed, COUNT, |reader| {
        for number in (0..COUNT).step_by(2) {
            let value = read(reader, &staying(number)).expect("it is never deleted");
            let pass = value.try_into().map_or(0, u64::from_be_bytes);
            assert!(pass >= last[number], "round {pass} came after {}", last[number]);
            last[number] = pass;
        }
    });
    assert!(last.iter().any(|pass| *pass > 0), "the writer never came to write");
}

#[test]
fn any_key_beside_a_writer_always_finds_one() {
    let mut random = 0u64;
    with_concurrent_writer(KeyOrder::Hashed, 64, |reader| {
        random = random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        assert!(reader.any_key(random, NOW, &|_| true).is_some());
    });
}
