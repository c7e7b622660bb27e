//! The index of a bag, with a concurrent writer and with concurrent versions of an object.

use crate::common::Replace;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use tombolo_core::{BatchKind, Dot, EntryRef, Incarnation, Millis, Store, Timestamp, WriteMeta};
use tombolo_data::{BagFormat, BagSnapshot, Records as _};
use tombolo_store::{KeyOrder, Reader, SiblingView, TableMemory, ViewResult};

const NOW: Millis = Millis(1_000);

fn version(origin: u64, seq: u64, value: &[u8]) -> EntryRef<'_> {
    let dot = Dot { origin: Incarnation(origin), seq };
    EntryRef {
        dot,
        timestamp: Timestamp(seq),
        meta: WriteMeta::default(),
        expires: None,
        value: Some(value),
    }
}

fn record(number: u64) -> Vec<u8> {
    BagFormat(None).record_of(b"room", &number.to_be_bytes()).0
}

fn snapshot(reader: &Reader) -> Box<dyn BagSnapshot> {
    reader.bag(&mut |_| true).expect("the table is a bag")
}

fn count(bag: &dyn BagSnapshot) -> usize {
    bag.objects(b"room", NOW).map_or(0, |objects| objects.count())
}

#[test]
fn a_count_sees_complete_batches_and_never_lags_behind_the_records() {
    let (mut store, reader) = TableMemory::open(KeyOrder::Bag, 0);
    let is_done = AtomicBool::new(false);
    // Small batches change the index in place, and large ones change a copy.
    let ends = [2, 4, 2_004, 2_006, 2_600, 2_602];
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                let has = |end: &u64| reader.get(&record(end - 1), || NOW).is_some();
                let min_keys = ends.into_iter().rfind(has).unwrap_or(0);
                let counted = count(&*snapshot(&reader)) as u64;
                assert!(counted >= min_keys && (counted == 0 || ends.contains(&counted)));
            }
        });
        let mut first = 0;
        for end in ends {
            store.begin(BatchKind::of((end - first) as usize, 0));
            (first..end)
                .for_each(|it| store.replace(&record(it), &[], Some(version(1, it + 1, b""))));
            store.commit();
            first = end;
        }
        is_done.store(true, Ordering::Relaxed);
    });
    let before = snapshot(&reader);
    (0..2_602).for_each(|number| store.remove_all(&record(number)));
    assert_eq!(count(&*before), 2_602, "a snapshot does not change");
    let emptied = snapshot(&reader);
    assert_eq!([count(&*emptied), emptied.keys(Millis(0))], [0, 0]);
    emptied.records_of(Incarnation(1), b"", &mut |_| panic!("the owner has a record"));
}

/// A policy that identifies an object by its first byte, and chooses the oldest version.
struct OldestVersion;

impl SiblingView for OldestVersion {
    fn view(&self, _: &[u8], _: &[EntryRef<'_>]) -> ViewResult {
        ViewResult::Sibling(0)
    }

    fn objects(&self) -> Option<BagFormat> {
        Some(BagFormat(Some(Arc::new(|object: &[u8]| Some(object[..1].to_vec())))))
    }
}

#[test]
fn a_bag_with_a_second_key_lists_the_version_that_its_policy_chooses() {
    let (mut store, reader) = TableMemory::open(KeyOrder::Bag, 0);
    reader.set_view(Arc::new(OldestVersion));
    let form = OldestVersion.objects().unwrap();
    for (origin, object) in [(1, b"a1"), (2, b"a2"), (3, b"b1")] {
        let (record, value) = form.record_of(b"room", object);
        store.replace(&record, &[], Some(version(origin, origin, value)));
    }
    let objects = snapshot(&reader).objects(b"room", NOW).unwrap();
    let listed = || objects.range(0..9).map(|it| it.name().to_vec()).collect::<Vec<_>>();
    assert_eq!(listed(), [b"a1", b"b1"]);
    assert!(objects.get(b"a1").is_some() && objects.get(b"a2").is_none());
    store.remove_all(&form.record_of(b"room", b"a1").0);
    assert_eq!(listed().len(), 2, "a snapshot lists all objects that it has counted");
}
