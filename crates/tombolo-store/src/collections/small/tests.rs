//! Tests of small collections. The main one applies the same random writes to a small and a large
//! collection, and checks that both show the same content.

use super::*;
use crate::collections::{Collection, LargeSlot};
use proptest::prelude::*;
use std::sync::Arc;
use tombolo_core::{Dot, Entry, Incarnation, OriginalWrite, Timestamp, WriteMeta};
use tombolo_data::Collection as _;
use tombolo_data::CollectionRecord;
use tombolo_data::encoding::{CounterShard, CounterTotal};

/// A write of the element with the number `element`, or of the TTL record if that is `None`. With
/// `keeps_siblings`, the old versions stay.
#[derive(Clone, Debug)]
struct Write {
    element: Option<u64>,
    keeps_siblings: bool,
    /// `None` adds no version, and `Some(None)` a tombstone.
    value: Option<Option<u64>>,
}

fn write() -> impl Strategy<Value = Write> {
    use proptest::option::weighted;
    let value = weighted(0.85, weighted(0.95, 0..40_u64));
    (weighted(0.8, 0..6_u64), prop::bool::weighted(0.05), value)
        .prop_map(|(element, keeps_siblings, value)| Write { element, keeps_siblings, value })
}

fn version(time: u64, value: Option<Vec<u8>>) -> Entry {
    let dot = Dot { origin: Incarnation(1 + time % 7 / 6), seq: time };
    let timestamp = Timestamp(time << 16);
    // A TTL record usually names the earlier write that created it, and its page is then read by a
    // faster path.
    let is_ttl_record = value.as_deref().and_then(TtlRecord::parse).is_some();
    let original = OriginalWrite { timestamp: Timestamp(1), origin: dot.origin };
    let original = (is_ttl_record && !time.is_multiple_of(5)).then_some(original);
    Entry {
        dot,
        timestamp,
        meta: WriteMeta { original, ..WriteMeta::default() },
        expires: None,
        value: value.map(Into::into),
    }
}

/// Returns the role, the name and the new version of the record that `write` changes at `time`.
fn record_of(of: CollectionType, write: &Write, time: u64) -> (RecordRole, Vec<u8>, Option<Entry>) {
    let value = |number: u64| match write.element {
        None => {
            let floor = Millis(time.saturating_sub(number));
            let deadline = Millis(time + 1 + number);
            TtlRecord { version: Millis(time), deadline, floor }.to_bytes().to_vec()
        }
        Some(_) if of == CollectionType::Counter => {
            let shard =
                CounterShard::default().increased(CounterTotal::from(number as i64), time, 1);
            if number == 0 { shard.reset() } else { shard }.to_bytes().to_vec()
        }
        Some(_) => vec![number as u8; number as usize % 3],
    };
    let new = write.value.map(|number| version(time, number.map(value)));
    match write.element {
        None => (RecordRole::Ttl, Vec::new(), new),
        Some(element) => (
            RecordRole::Element(of),
            CounterShard::name(&[], 0, Incarnation(1), element).to_vec(),
            new,
        ),
    }
}

/// Returns what readers learn from a collection at `now`.
fn reading(record: &Record, now: u64) -> Option<impl PartialEq + std::fmt::Debug + use<>> {
    let found = Collection::at(record.clone(), Millis(now))?;
    let owned = |stored: CollectionRecord<'_>| (stored.key().to_bytes(), stored.entry().to_entry());
    let shown: Vec<_> = found.entries().map(owned).collect();
    let remains: Vec<_> = found.garbage().map(owned).collect();
    // Only a large collection detects that it contains nothing but tombstones, so normalise that
    // case.
    if shown.is_empty() && remains.is_empty() && found.ttl_record().is_none() {
        return None;
    }
    let names: Vec<_> = (0..6).map(|it| CounterShard::name(&[], 0, Incarnation(1), it)).collect();
    let values: Vec<_> = names.iter().map(|it| Some(found.get(it)?.value().to_vec())).collect();
    Some((
        found.of(),
        found.count(),
        found.ttl_record(),
        found.fingerprint(),
        shown,
        remains,
        values,
    ))
}

/// Edits a large collection in its slot, and leaves it large however few rows it has.
fn edit_large(
    record: &Record,
    subkey: Subkey<'_>,
    gone: &mut Removal<'_>,
    new: Option<EntryRef<'_>>,
) {
    let slot = LargeSlot::of(record).unwrap();
    let (mut large, counted) = slot.take();
    Arc::make_mut(&mut large).replace(subkey, gone, new.as_slice(), &mut RangeDeletes::default());
    slot.put_back(large, counted);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_small_collection_shows_the_same_as_a_large_one(
        of in prop::sample::select(&TYPES[..]),
        writes in prop::collection::vec(write(), 1..40),
    ) {
        let mut record = None;
        let large = LargeSlot::copy(b"key", None);
        for (time, write) in (1..).zip(&writes) {
            let (role, name, new) = record_of(of, write, time);
            let subkey = Subkey { role, key: b"key", name: &name };
            let new = new.as_ref().map(Entry::as_ref);
            let gone = || if write.keeps_siblings { Removal::These(&[]) } else { Removal::ALL };
            edit_large(&large, subkey, &mut gone(), new);
            let mut gone = gone();
            if edit(&mut record, subkey, &mut gone, new).is_err() {
                let copy = LargeSlot::copy(b"key", record.as_ref());
                edit_large(&copy, subkey, &mut gone, new);
                prop_assert_eq!(reading(&copy, time), reading(&large, time));
                break;
            }
            // A read of a large collection applies its expiry to the shared state, so each read
            // gets a copy.
            for now in [time, time + 10, time + 50] {
                let expected = reading(&LargeSlot::copy(b"key", Some(&large)), now);
                prop_assert_eq!(record.as_ref().and_then(|it| reading(it, now)), expected);
            }
            let small = record.as_ref().map_or(SmallCollection::EMPTY, SmallCollection::of);
            let has_visible = small.to_large().in_state(SegmentState::Visible).next().is_some();
            prop_assert_eq!(small.has_visible(), has_visible);
        }
    }
}

#[test]
fn a_counter_is_overwritten_in_place_unless_a_reader_has_it() {
    let mut record = None;
    let increment = |record: &mut Option<Record>, time: u64| {
        let write = Write { element: Some(1), keeps_siblings: false, value: Some(Some(time)) };
        let (role, name, new) = record_of(CollectionType::Counter, &write, time);
        let subkey = Subkey { role, key: b"key", name: &name };
        edit(record, subkey, &mut { Removal::ALL }, new.as_ref().map(Entry::as_ref)).unwrap();
        record.as_ref().unwrap().value().as_ptr()
    };
    increment(&mut record, 1);
    let position = increment(&mut record, 2);
    assert_eq!([3, 4].map(|time| increment(&mut record, time)), [position; 2]);
    let snapshot = record.clone().unwrap();
    let before = reading(&snapshot, 5);
    assert_ne!(increment(&mut record, 5), position);
    assert_eq!(reading(&snapshot, 5), before);
}

#[test]
fn a_collection_keeps_its_age_in_both_forms_while_all_elements_are_replaced() {
    let age = |record: &Record| Collection::at(record.clone(), Millis(0)).unwrap().first_written();
    // Applies a write or a delete of `element` at `time` by the function `edit`.
    type Edit<'e> = &'e mut dyn FnMut(Subkey<'_>, Option<EntryRef<'_>>);
    let apply = |element, value, time, edit: Edit<'_>| {
        let write = Write { element: Some(element), keeps_siblings: false, value };
        let (role, name, new) = record_of(CollectionType::Hash, &write, time);
        edit(Subkey { role, key: b"key", name: &name }, new.as_ref().map(Entry::as_ref));
    };
    let mut record = None;
    apply(1, Some(Some(1)), 10, &mut |at, new| {
        edit(&mut record, at, &mut { Removal::ALL }, new).unwrap()
    });
    let mut small = record.unwrap();
    // The only row is overwritten. Then it is deleted and written again, as by a rollback.
    for (value, time) in [(Some(Some(2)), 20), (None, 30), (Some(Some(2)), 40)] {
        apply(1, value, time, &mut |at, new| {
            edit_record(&mut small, at, &mut { Removal::ALL }, new.as_slice()).unwrap();
        });
    }
    assert_eq!(age(&small), Some(Millis(10)));
    // The tree of the large collection becomes empty, so that its next leaf has a new anchor.
    let large = LargeSlot::copy(b"key", Some(&small));
    for (element, value, time) in [(1, None, 50), (2, Some(Some(1)), 60)] {
        apply(element, value, time, &mut |at, new| {
            edit_large(&large, at, &mut { Removal::ALL }, new)
        });
    }
    assert_eq!(age(&large), Some(Millis(10)));
    let content = LargeSlot::of(&large).unwrap().get();
    let shrunk = SmallCollection::of_large(b"key", &content).unwrap().unwrap();
    assert_eq!(age(&shrunk), Some(Millis(10)));
    assert_eq!(reading(&shrunk, 70), reading(&large, 70));
}
