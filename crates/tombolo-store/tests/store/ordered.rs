//! Range reads of an ordered table, alone and with a concurrent writer.

use crate::common::{NOW, Writer, run_concurrently, staying, with_concurrent_writer};
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::ops::ControlFlow;
use tombolo_core::Millis;
use tombolo_store::{KeyOrder, Reader};

type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// A bound with an owned key.
type Owned = Bound<Vec<u8>>;

fn borrowed(bound: &Owned) -> Bound<&[u8]> {
    bound.as_ref().map(Vec::as_slice)
}

fn range(reader: &Reader, from: Bound<&[u8]>, to: Bound<&[u8]>, limit: usize) -> Pairs {
    let mut shown = Pairs::new();
    reader.ordered().expect("an ordered table").range(from, to, NOW, |key, entry| {
        shown.push((key.to_vec(), entry.value.expect("it is visible").to_vec()));
        if shown.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    shown
}

fn range_back(reader: &Reader, from: Bound<&[u8]>, to: Bound<&[u8]>, limit: usize) -> Pairs {
    let mut shown = Pairs::new();
    reader.ordered().expect("an ordered table").range_back(from, to, NOW, |key, entry| {
        shown.push((key.to_vec(), entry.value.expect("it is visible").to_vec()));
        if shown.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    shown
}

/// The records of a sorted map within the bounds. `BTreeMap::range` would panic for contradictory
/// ones.
fn expected(model: &BTreeMap<Vec<u8>, Vec<u8>>, from: &Owned, to: &Owned) -> Pairs {
    let pairs = model.iter().filter(|(key, _)| {
        (match from {
            Included(from) => *key >= from,
            Excluded(from) => *key > from,
            Unbounded => true,
        }) && (match to {
            Included(to) => *key <= to,
            Excluded(to) => *key < to,
            Unbounded => true,
        })
    });
    pairs.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Keys from a small range, so that many steps use the same ones. Most are short, some are longer,
/// and a few are so long that two do not fit into one leaf.
fn key_of(number: u16) -> Vec<u8> {
    let mut key = number.to_be_bytes().to_vec();
    if number.is_multiple_of(5) {
        key.extend_from_slice(&[7; 30]);
    }
    if number.is_multiple_of(50) {
        key.extend_from_slice(&[7; 2_000]);
    }
    key
}

fn bound() -> impl Strategy<Value = Owned> {
    let key = (0u16..1_100).prop_map(key_of);
    prop_oneof![
        1 => Just(Unbounded),
        1 => Just(Included(Vec::new())),
        3 => key.clone().prop_map(Included),
        3 => key.prop_map(Excluded),
    ]
}

/// A part of a random test: a series of keys with the distance `stride`.
#[derive(Clone, Debug)]
struct Run {
    put: bool,
    first: u16,
    count: u16,
    stride: u16,
}

fn run() -> impl Strategy<Value = Run> {
    (any::<bool>(), 0u16..1_000, 1u16..600, 1u16..400).prop_map(|(put, first, count, stride)| Run {
        put,
        first,
        count,
        stride,
    })
}

fn apply(writer: &mut Writer, model: &mut BTreeMap<Vec<u8>, Vec<u8>>, run: &Run) {
    for step in 0..run.count {
        // Strides that exceed the range wrap around, so that the keys arrive out of order.
        let key = key_of(
            ((u32::from(run.first) + u32::from(step) * u32::from(run.stride)) % 1_000) as u16,
        );
        if run.put {
            let value = step.to_be_bytes().to_vec();
            writer.put(&key, &value);
            model.insert(key, value);
        } else {
            writer.remove(&key);
            model.remove(&key);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        cases: 100,
        ..ProptestConfig::default()
    })]

    #[test]
    fn ranges_match_a_sorted_map(
        history in vec(run(), 1..20),
        bounds in vec((bound(), bound(), 1usize..200), 1..20),
    ) {
        let (mut writer, reader) = Writer::open(KeyOrder::Ordered);
        let mut model = BTreeMap::new();
        for run in &history {
            apply(&mut writer, &mut model, run);
            let all: Pairs = model.clone().into_iter().collect();
            prop_assert_eq!(range(&reader, Unbounded, Unbounded, usize::MAX), all);
        }
        for (from, to, limit) in &bounds {
            let expected = expected(&model, from, to);
            let lower = borrowed(from);
            let upper = borrowed(to);
            let forth: Pairs = expected.iter().take(*limit).cloned().collect();
            prop_assert_eq!(range(&reader, lower, upper, *limit), forth);
            let back: Pairs = expected.into_iter().rev().take(*limit).collect();
            prop_assert_eq!(range_back(&reader, lower, upper, *limit), back);
        }
    }
}

#[test]
fn a_hashed_table_has_no_order() {
    assert!(Writer::open(KeyOrder::Hashed).1.ordered().is_none());
    assert!(Writer::open(KeyOrder::Ordered).1.ordered().is_some());
}

#[test]
fn invisible_keys_are_skipped() {
    let (mut writer, reader) = Writer::open(KeyOrder::Ordered);
    writer.put(b"a", b"one");
    writer.version(b"b", None, None);
    writer.version(b"c", Some(b"past"), Some(NOW));
    writer.version(b"d", Some(b"two"), Some(Millis(NOW.0 + 1)));
    let seen = vec![(b"a".to_vec(), b"one".to_vec()), (b"d".to_vec(), b"two".to_vec())];
    assert_eq!(range(&reader, Unbounded, Unbounded, usize::MAX), seen);
    assert_eq!(range(&reader, Excluded(b"a"), Unbounded, 1), seen[1..]);
    assert_eq!(range_back(&reader, Unbounded, Excluded(b"d"), 1), seen[..1]);
    writer.put(b"b", b"back");
    assert_eq!(range(&reader, Included(b"b"), Included(b"c"), usize::MAX).len(), 1);
}

#[test]
fn the_order_is_kept_while_a_table_grows_and_empties() {
    const COUNT: usize = 20_000;
    let (mut writer, reader) = Writer::open(KeyOrder::Ordered);
    // 7919 and the count have no common factor, so that every number occurs once, out of order.
    let key = |step: usize| (((step * 7_919) % COUNT) as u32).to_be_bytes();
    for pass in 0..2 {
        for step in 0..COUNT {
            writer.put(&key(step), b"x");
        }
        let shown = range(&reader, Unbounded, Unbounded, usize::MAX);
        assert_eq!(shown.len(), COUNT);
        assert!(shown.is_sorted());
        for left in (0..COUNT).rev() {
            // Remove the keys out of order the first time, and from last to first the second time.
            let number = if pass == 0 { key(left) } else { (left as u32).to_be_bytes() };
            writer.remove(&number);
            if left % 1_000 == 0 {
                let shown = range(&reader, Unbounded, Unbounded, usize::MAX);
                assert_eq!(shown.len(), left);
                let mut back = range_back(&reader, Unbounded, Unbounded, usize::MAX);
                back.reverse();
                assert_eq!(shown, back);
            }
        }
    }
}

/// Checks that `shown` is sorted and contains all `staying` keys within the bounds.
fn assert_stays(shown: &Pairs, from: &Owned, to: &Owned, stays: &BTreeMap<Vec<u8>, Vec<u8>>) {
    assert!(shown.windows(2).all(|pair| pair[0].0 < pair[1].0), "out of order or twice");
    let keys = shown.iter().map(|(key, _)| key).filter(|key| stays.contains_key(*key));
    let wanted = expected(stays, from, to);
    assert!(keys.eq(wanted.iter().map(|(key, _)| key)), "from {from:?} to {to:?}");
}

/// A pseudo-random number. The sequence is the same in every run.
fn random(state: &mut u64) -> usize {
    *state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
    (*state >> 40) as usize
}

/// Reads the table in every possible way, and checks each result.
fn check_range(reader: &Reader, stays: &BTreeMap<Vec<u8>, Vec<u8>>, state: &mut u64) {
    let mut bound = || {
        let key = staying(random(state) % (stays.len() + 5));
        match random(state) % 8 {
            0 => Unbounded,
            // Some bounds lie before and after all keys.
            1 => Included(Vec::new()),
            2 => Excluded(vec![0xff]),
            3..5 => Excluded(key),
            _ => Included(key),
        }
    };
    let from = bound();
    let to = bound();
    let lower = borrowed(&from);
    let upper = borrowed(&to);
    assert_stays(&range(reader, lower, upper, usize::MAX), &from, &to, stays);
    let mut back = range_back(reader, lower, upper, usize::MAX);
    back.reverse();
    assert_stays(&back, &from, &to, stays);
    // The first key that stays must never be skipped.
    if let Some((first, _)) = expected(stays, &from, &to).first() {
        let shown = range(reader, lower, upper, 1);
        assert!(shown.first().is_some_and(|(key, _)| key <= first), "from {from:?} to {to:?}");
    }
    if let Some((last, _)) = expected(stays, &from, &to).last() {
        let shown = range_back(reader, lower, upper, 1);
        assert!(shown.first().is_some_and(|(key, _)| key >= last), "from {from:?} to {to:?}");
    }
}

fn stays(count: usize) -> BTreeMap<Vec<u8>, Vec<u8>> {
    (0..count).map(|number| (staying(number), Vec::new())).collect()
}

#[test]
fn staying_keys_are_returned_once_and_in_order_beside_a_writer() {
    let stays = stays(500);
    let mut state = 1;
    with_concurrent_writer(KeyOrder::Ordered, stays.len(), |reader| {
        check_range(reader, &stays, &mut state)
    });
}

/// Adds and removes many keys around a few that stay, so that the tree grows, and shrinks back to
/// its root.
fn beside_waves(count: usize, wave: usize) {
    let stays = stays(count);
    let (mut writer, reader) = Writer::open(KeyOrder::Ordered);
    for key in stays.keys() {
        writer.put(key, b"x");
    }
    let mut thrown = 7;
    let write = |pass: u64| {
        let coming = |_| {
            let mut key = staying(random(&mut thrown) % (count + 5));
            key.push(random(&mut thrown) as u8);
            key.extend_from_slice(&random(&mut thrown).to_be_bytes());
            // Some keys come before and after all that stay.
            key[0] = b's' - 1 + (random(&mut thrown) % 3) as u8;
            key
        };
        let mut come: Vec<Vec<u8>> = (0..wave).map(coming).collect();
        for key in &come {
            writer.put(key, b"new");
        }
        if pass.is_multiple_of(2) {
            come.sort();
        }
        for key in &come {
            writer.remove(key);
        }
    };
    let mut state = 1;
    run_concurrently(write, || check_range(&reader, &stays, &mut state));
}

#[test]
fn a_single_staying_key_is_never_missed_beside_waves() {
    beside_waves(1, 40);
    beside_waves(1, 1_000);
}

#[test]
fn staying_keys_are_never_missed_beside_waves() {
    beside_waves(20, 300);
    beside_waves(300, 5_000);
}

#[test]
fn a_key_that_is_overwritten_constantly_is_in_every_range() {
    let stays = stays(3);
    let (mut writer, reader) = Writer::open(KeyOrder::Ordered);
    for key in stays.keys() {
        writer.put(key, b"first");
    }
    let mut state = 1;
    run_concurrently(
        |pass| writer.put(&staying(1), &pass.to_be_bytes()),
        || check_range(&reader, &stays, &mut state),
    );
}
