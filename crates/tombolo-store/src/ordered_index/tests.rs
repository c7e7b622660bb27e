//! Tests of packed keys against a sorted set.

use super::*;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use std::collections::BTreeSet;

type Model = BTreeSet<Vec<u8>>;

/// Keys with many common prefixes. Some are too long for end offsets of two bytes.
fn key() -> impl Strategy<Value = Vec<u8>> {
    let few = vec(prop_oneof![Just(0), Just(b'a'), Just(0xff)], 0..4);
    let before = prop_oneof![
        4 => Just(Vec::new()),
        4 => Just(b"session:".to_vec()),
        2 => Just(vec![b'a'; 40]),
        1 => Just(vec![b'a'; 70_000]),
    ];
    (before, few).prop_map(|(before, few)| [before, few].concat())
}

/// Several keys, either like `key` or all of the same length.
fn keys(limit: usize) -> impl Strategy<Value = Vec<Vec<u8>>> {
    let number = any::<u16>().prop_map(|number| number.to_be_bytes().to_vec());
    prop_oneof![vec(key(), 0..limit), vec(number, 0..limit)]
}

fn packed(model: &Model) -> KeyBlock {
    let runs: Vec<KeyRun<'_>> = model.iter().map(|key| KeyRun::one(key)).collect();
    KeyBlock::pack(&runs)
}

fn complete_keys(run: KeyRun<'_>) -> Vec<Vec<u8>> {
    run.suffixes().map(|suffix| [run.prefix(), suffix].concat()).collect()
}

fn listed(model: &Model) -> Vec<Vec<u8>> {
    model.iter().cloned().collect()
}

/// The result of an insertion, or `None` if the key exists.
fn with(keys: &KeyBlock, key: &[u8]) -> Option<KeyBlock> {
    let at = keys.all().below(key);
    let (before, after) = keys.all().split(at);
    (!keys.all().has(at, key)).then(|| KeyBlock::pack(&[before, KeyRun::one(key), after]))
}

fn without(keys: &KeyBlock, key: &[u8]) -> Option<KeyBlock> {
    let at = keys.all().below(key);
    let (before, after) = keys.all().split(at);
    keys.all().has(at, key).then(|| KeyBlock::pack(&[before, after.split(1).1]))
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn inserts_and_deletes_match_a_sorted_set(
        come in keys(40),
        go in vec(any::<Index>(), 0..40),
    ) {
        let mut keys = KeyBlock::default();
        let mut model = Model::new();
        for key in &come {
            let with = with(&keys, key);
            prop_assert_eq!(with.is_some(), model.insert(key.clone()));
            keys = with.unwrap_or(keys);
            prop_assert_eq!(complete_keys(keys.all()), listed(&model));
        }
        for index in go.iter().filter(|_| !come.is_empty()) {
            let key = index.get(&come);
            let without = without(&keys, key);
            prop_assert_eq!(without.is_some(), model.remove(key));
            keys = without.unwrap_or(keys);
            prop_assert_eq!(complete_keys(keys.all()), listed(&model));
        }
    }

    #[test]
    fn searches_match_a_sorted_set(
        stored in keys(40),
        sought in vec(key(), 1..10),
        cut in any::<Index>(),
    ) {
        let model: Model = stored.iter().cloned().collect();
        let keys = packed(&model);
        let first = cut.index(model.len() + 1);
        // A part of the keys must be searchable like all of them.
        for (run, from) in [(keys.all(), 0), (keys.all().split(first).1, first)] {
            for key in stored.iter().chain(&sought) {
                let part = || model.iter().skip(from);
                let below = part().filter(|stored| *stored < key).count();
                prop_assert_eq!(run.below(key), below);
                prop_assert_eq!(run.up_to(key), part().filter(|stored| *stored <= key).count());
                prop_assert_eq!(run.has(below, key), part().any(|stored| stored == key));
            }
        }
    }

    #[test]
    fn parts_are_packed_separately_and_together(stored in keys(40), cuts in any::<[Index; 2]>()) {
        let model: Model = stored.into_iter().collect();
        let keys = packed(&model);
        let first = cuts[0].index(model.len() + 1);
        let (left, rest) = keys.all().split(first);
        let (middle, right) = rest.split(cuts[1].index(model.len() + 1 - first));
        let parts = [left, middle, right].map(|run| KeyBlock::pack(&[run]));
        let separate: Vec<_> = parts.iter().flat_map(|part| complete_keys(part.all())).collect();
        prop_assert_eq!(&separate, &listed(&model));
        let together = KeyBlock::pack(&parts.each_ref().map(KeyBlock::all));
        prop_assert_eq!(complete_keys(together.all()), separate);
        // The size must not depend on the order of the operations.
        prop_assert_eq!(&together.block, &keys.block);
    }

    #[test]
    fn a_separator_lies_between_and_is_shortest(stored in keys(20), cut in any::<Index>()) {
        let model: Model = stored.into_iter().collect();
        prop_assume!(model.len() >= 2);
        let keys = packed(&model);
        let (left, right) = keys.all().split(1 + cut.index(model.len() - 1));
        let low = separator(left, right);
        let last = complete_keys(left).pop().unwrap();
        let first = complete_keys(right).swap_remove(0);
        prop_assert!(last < low && low <= first);
        // A separator that is one byte shorter would not lie between the keys.
        prop_assert!(low[..low.len() - 1] <= last[..]);
    }
}

#[test]
fn a_common_prefix_and_a_common_length_are_stored_once() {
    let numbers: Model = (0..50u8).map(|number| [&[7; 1_000][..], &[number]].concat()).collect();
    assert_eq!(
        packed(&numbers).block.len(),
        (4 + 1_000 + 50 + 8_usize).next_multiple_of(SIZE_STEP) - 8
    );
    let mixed: Model = numbers.into_iter().chain([vec![7; 1_000]]).collect();
    let keys = packed(&mixed);
    assert_eq!(keys.block.len(), (2 * 51 + 1_000 + 50 + 8_usize).next_multiple_of(SIZE_STEP) - 8);
    assert_eq!(keys.size(), keys.block.len() - 1_000);
}

#[test]
fn empty_sets_need_no_memory_and_large_ones_little_overhead() {
    assert_eq!(KeyBlock::pack(&[KeyBlock::default().all()]).block.len(), 0);
    assert_eq!(KeyBlock::default().all().below(b"a"), 0);
    assert!(!KeyBlock::default().all().has(0, b""));
    assert_eq!(size_of::<KeyBlock>(), 8 + size_of::<Box<[u8]>>());
}
