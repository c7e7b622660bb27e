//! Tests of the change list, against a map that is copied for each savepoint.

use super::{ChangeKind, ChangeList, MIN_COMPACTED_BYTES};
use proptest::prelude::*;
use std::collections::BTreeMap;

fn put(list: &mut ChangeList, record: &[u8], value: &[u8]) {
    list.push(record, None, ChangeKind::Put(None), value, None);
}

#[test]
fn a_script_that_rewrites_one_key_keeps_few_changes() {
    let mut list = ChangeList::default();
    put(&mut list, b"k", b"before");
    let outer = list.begin_attempt();
    for number in 0..100_000_u32 {
        let script = list.begin_attempt();
        put(&mut list, b"k", &number.to_be_bytes());
        list.push(b"k", None, ChangeKind::Delete, &[], None);
        list.end_attempt(script);
        assert!(list.bytes() < 2 * MIN_COMPACTED_BYTES);
    }
    list.compact();
    assert_eq!(list.len(), 3, "the last put and the last delete stay");
    list.roll_back();
    list.end_attempt(outer);
    assert_eq!(list.last(b"k").unwrap().value, b"before");
}

#[test]
fn reading_all_changes_of_a_record_stays_cheap_in_a_long_list() {
    let mut list = ChangeList::default();
    (0..10_000_u32).for_each(|number| put(&mut list, &number.to_be_bytes(), b""));
    for _ in 0..2_000 {
        put(&mut list, b"k", b"");
        assert!(list.of_record(b"k").count() < 200);
    }
}

#[test]
fn a_logged_change_is_neither_patched_nor_dropped() {
    let mut list = ChangeList::default();
    put(&mut list, b"k", b"logged");
    list.mark_final();
    assert!(list.patch(b"k", 0..1).is_none());
    put(&mut list, b"k", b"next");
    list.compact();
    assert_eq!(list.len(), 2);
}

#[derive(Clone, Debug)]
enum Step {
    Put(u8, Vec<u8>),
    Delete(u8),
    Patch(u8, usize),
    Begin,
    End,
    RollBack,
    Compact,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => (0..3_u8, prop::collection::vec(any::<u8>(), 0..4)).prop_map(|(k, v)| Step::Put(k, v)),
        2 => (0..3_u8).prop_map(Step::Delete),
        3 => (0..3_u8, 0..6_usize).prop_map(|(key, at)| Step::Patch(key, at)),
        2 => Just(Step::Begin),
        2 => Just(Step::End),
        1 => Just(Step::RollBack),
        1 => Just(Step::Compact),
    ]
}

proptest! {
    #[test]
    fn replaying_the_list_gives_what_the_transaction_has_written(
        steps in prop::collection::vec(step(), 0..60),
    ) {
        let mut list = ChangeList::default();
        let mut model: BTreeMap<u8, Option<Vec<u8>>> = BTreeMap::new();
        let mut attempts = Vec::new();
        for step in steps {
            match step {
                Step::Put(key, value) => {
                    put(&mut list, &[key], &value);
                    model.insert(key, Some(value));
                }
                Step::Delete(key) => {
                    list.push(&[key], None, ChangeKind::Delete, &[], None);
                    model.insert(key, None);
                }
                Step::Patch(key, at) => {
                    if let Some(value) = list.patch(&[key], at..at + 1) {
                        value[at] ^= 0xff;
                        model.insert(key, Some(value.to_vec()));
                    }
                }
                Step::Begin => attempts.push((list.begin_attempt(), model.clone())),
                Step::End => attempts.pop().into_iter().for_each(|it| list.end_attempt(it.0)),
                Step::RollBack => {
                    list.roll_back();
                    model = attempts.last().map(|it| it.1.clone()).unwrap_or_default();
                }
                Step::Compact => list.compact(),
            }
            let value = |change| list.version(change).and_then(|it| it.value.map(<[u8]>::to_vec));
            let replayed = list.iter().map(|(key, change)| (key[0], value(change)));
            prop_assert_eq!(&replayed.collect::<BTreeMap<_, _>>(), &model);
            let last = list.records().map(|key| (key[0], value(list.last(key).unwrap())));
            prop_assert_eq!(&last.collect::<BTreeMap<_, _>>(), &model);
            prop_assert_eq!(list.bytes(), list.iter().map(|it| list.size_of(it.1)).sum::<usize>());
        }
    }
}
