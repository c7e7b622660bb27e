//! The contract between the core and its stores: one test suite for the reference implementation
//! and for the concurrent store, unordered and ordered.

use crate::common::Replace;
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::Arc;
use tombolo_core::{
    BTreeStore, BatchKind, Dot, Entry, EntryRef, Incarnation, KeyCursor, Millis, RecordKey, Store,
    Timestamp, WalkCursor, WriteMeta,
};
use tombolo_data::encoding::{CollectionType, Subkey};
use tombolo_store::{ConcurrentStore, KeyOrder, SHARDS, TableMemory};

/// A concurrent store with an ordered index.
struct OrderedStore(ConcurrentStore);

impl Default for OrderedStore {
    fn default() -> Self {
        OrderedStore(TableMemory::open(KeyOrder::Ordered, 0).0)
    }
}

impl Store for OrderedStore {
    fn entries(&self, key: &[u8], visit: &mut dyn FnMut(EntryRef<'_>)) {
        self.0.entries(key, visit);
    }

    fn locate(encoded: &[u8]) -> RecordKey<'_> {
        ConcurrentStore::locate(encoded)
    }

    fn open_key<'s>(&'s mut self, key: &'s [u8]) -> impl KeyCursor + 's {
        self.0.open_key(key)
    }

    fn begin(&mut self, kind: BatchKind) {
        self.0.begin(kind);
    }

    fn commit(&mut self) {
        self.0.commit();
    }

    fn walk(
        &self,
        from: &WalkCursor,
        visit: &mut dyn FnMut(&[u8], EntryRef<'_>),
    ) -> Option<WalkCursor> {
        self.0.walk(from, visit)
    }
}

/// The content of a store: the entries of each key, in the order of their dots.
type Contents = BTreeMap<Vec<u8>, Vec<Entry>>;

fn dot(origin: u64, seq: u64) -> Dot {
    Dot { origin: Incarnation(origin), seq }
}

fn entry(dot: Dot, value: Option<&[u8]>) -> Entry {
    Entry {
        dot,
        timestamp: Timestamp(dot.seq),
        meta: WriteMeta::default(),
        expires: None,
        value: value.map(Arc::from),
    }
}

/// An entry whose value names the write.
fn value_of(dot: Dot) -> Entry {
    let value = format!("{} of {}", dot.seq, dot.origin.0);
    entry(dot, Some(value.as_bytes()))
}

fn put<S: Store>(store: &mut S, key: &[u8], gone: &[Dot], new: &Entry) {
    store.replace(key, gone, Some(new.as_ref()));
}

fn stored_versions<S: Store>(store: &S, key: &[u8]) -> Vec<Entry> {
    let mut entries = Vec::new();
    store.entries(key, &mut |entry| entries.push(entry.to_entry()));
    entries.sort_by_key(|entry| entry.dot);
    entries
}

/// Walks over the store, and calls `change` after each step. Also checks what the core relies on:
/// each key is visited only once, with all its versions in a row.
fn walk_beside<S: Store>(store: &mut S, mut change: impl FnMut(&mut S)) -> Contents {
    let mut contents = Contents::new();
    let mut next = Some(WalkCursor::START);
    while let Some(from) = next {
        let mut last: Option<Vec<u8>> = None;
        next = store.walk(&from, &mut |key, entry| {
            let entries = contents.entry(key.to_vec()).or_default();
            let goes_on = last.as_deref() == Some(key);
            assert!(goes_on || entries.is_empty(), "{key:?} was shown in two places");
            entries.push(entry.to_entry());
            last = Some(key.to_vec());
        });
        assert!(
            next.as_ref().is_none_or(|next| next.position >= from.position && *next != from),
            "a step leads on"
        );
        change(store);
    }
    for entries in contents.values_mut() {
        entries.sort_by_key(|entry| entry.dot);
    }
    contents
}

fn walk<S: Store>(store: &mut S) -> Contents {
    walk_beside(store, |_| ())
}

/// Generates each test for all implementations.
macro_rules! contract {
    ($($promise:ident,)*) => {
        mod reference {
            $(#[test]
            fn $promise() {
                super::$promise::<super::BTreeStore>();
            })*
        }
        mod concurrent {
            $(#[test]
            fn $promise() {
                super::$promise::<super::ConcurrentStore>();
            })*
        }
        mod ordered {
            $(#[test]
            fn $promise() {
                super::$promise::<super::OrderedStore>();
            })*
        }
    };
}

contract! {
    an_empty_store_has_no_entries,
    an_entry_is_returned_completely_and_under_its_key_only,
    a_replaced_entry_is_gone_and_the_new_one_is_there,
    entries_that_are_not_replaced_stay_beside_the_new_one,
    only_the_named_siblings_are_removed,
    unknown_dots_have_no_effect,
    a_key_without_entries_is_gone,
    keys_and_values_can_be_any_bytes,
    a_walk_meets_what_stays_once_while_the_store_grows_and_shrinks,
    an_open_batch_returns_its_own_changes,
}

fn an_empty_store_has_no_entries<S: Store + Default>() {
    let mut store = S::default();
    assert_eq!(stored_versions(&store, b"a"), []);
    assert_eq!(walk(&mut store), Contents::new());
}

fn an_entry_is_returned_completely_and_under_its_key_only<S: Store + Default>() {
    let mut store = S::default();
    let value: Arc<[u8]> = b"one".as_slice().into();
    let expiring = Entry {
        dot: dot(1, 1),
        timestamp: Timestamp(77),
        meta: WriteMeta::default(),
        expires: Some(Millis(1_000)),
        value: Some(value),
    };
    let tombstone = entry(dot(2, 1), None);
    put(&mut store, b"a", &[], &expiring);
    put(&mut store, b"b", &[], &tombstone);
    assert_eq!(stored_versions(&store, b"a"), [expiring]);
    assert_eq!(stored_versions(&store, b"b"), [tombstone]);
    assert_eq!(stored_versions(&store, b"ab"), []);
    assert_eq!(walk(&mut store).len(), 2);
}

fn a_replaced_entry_is_gone_and_the_new_one_is_there<S: Store + Default>() {
    let mut store = S::default();
    put(&mut store, b"a", &[], &value_of(dot(1, 1)));
    put(&mut store, b"a", &[dot(1, 1)], &value_of(dot(2, 1)));
    assert_eq!(stored_versions(&store, b"a"), [value_of(dot(2, 1))]);
    // An expired value is replaced by a tombstone with the same dot.
    put(&mut store, b"a", &[dot(2, 1)], &entry(dot(2, 1), None));
    assert_eq!(stored_versions(&store, b"a"), [entry(dot(2, 1), None)]);
    assert_eq!(walk(&mut store).len(), 1);
}

fn entries_that_are_not_replaced_stay_beside_the_new_one<S: Store + Default>() {
    let mut store = S::default();
    let all: Vec<Entry> = (1..=4).map(|origin| value_of(dot(origin, 1))).collect();
    for new in &all {
        put(&mut store, b"a", &[], new);
    }
    assert_eq!(stored_versions(&store, b"a"), all);
    assert_eq!(walk(&mut store)[b"a".as_slice()], all);
}

fn only_the_named_siblings_are_removed<S: Store + Default>() {
    let mut store = S::default();
    for origin in 1..=4 {
        put(&mut store, b"a", &[], &value_of(dot(origin, 1)));
    }
    store.replace(b"a", &[dot(2, 1)], None);
    assert_eq!(stored_versions(&store, b"a"), [1, 3, 4].map(|origin| value_of(dot(origin, 1))));
    put(&mut store, b"a", &[dot(1, 1), dot(4, 1)], &value_of(dot(1, 2)));
    assert_eq!(stored_versions(&store, b"a"), [value_of(dot(1, 2)), value_of(dot(3, 1))]);
    store.replace(b"a", &[dot(1, 2)], None);
    assert_eq!(stored_versions(&store, b"a"), [value_of(dot(3, 1))]);
}

fn unknown_dots_have_no_effect<S: Store + Default>() {
    let mut store = S::default();
    let unknown_dots = [dot(1, 2), dot(9, 1)];
    store.replace(b"a", &unknown_dots, None);
    assert_eq!(walk(&mut store), Contents::new());
    put(&mut store, b"a", &unknown_dots, &value_of(dot(1, 1)));
    put(&mut store, b"b", &[dot(1, 1)], &value_of(dot(1, 2)));
    store.replace(b"a", &unknown_dots, None);
    assert_eq!(stored_versions(&store, b"a"), [value_of(dot(1, 1))]);
    assert_eq!(stored_versions(&store, b"b"), [value_of(dot(1, 2))]);
}

fn a_key_without_entries_is_gone<S: Store + Default>() {
    let mut store = S::default();
    put(&mut store, b"a", &[], &value_of(dot(1, 1)));
    put(&mut store, b"a", &[], &value_of(dot(2, 1)));
    store.replace(b"a", &[dot(1, 1), dot(2, 1)], None);
    assert_eq!(stored_versions(&store, b"a"), []);
    assert_eq!(walk(&mut store), Contents::new());
    put(&mut store, b"a", &[], &value_of(dot(1, 2)));
    assert_eq!(stored_versions(&store, b"a"), [value_of(dot(1, 2))]);
}

fn keys_and_values_can_be_any_bytes<S: Store + Default>() {
    let mut store = S::default();
    let long = vec![0xffu8; 100_000];
    for (seq, bytes) in (1u64..).zip([&b""[..], b"\0", b"\0\0", &[0xff, 0xfe], &long]) {
        let new = entry(dot(1, seq), Some(bytes));
        put(&mut store, bytes, &[], &new);
        assert_eq!(stored_versions(&store, bytes), [new]);
    }
    assert_eq!(walk(&mut store).len(), 5);
}

fn a_walk_meets_what_stays_once_while_the_store_grows_and_shrinks<S: Store + Default>() {
    let stay = 20 * SHARDS as u64;
    let mut store = S::default();
    let key = |seq: u64| format!("key {seq}").into_bytes();
    for seq in 1..=stay {
        put(&mut store, &key(seq), &[], &value_of(dot(1, seq)));
    }
    for grows in [true, false] {
        let mut seq = stay;
        let walked = walk_beside(&mut store, |store| {
            for _ in 0..500 {
                seq += 1;
                match grows {
                    true => put(store, &key(seq), &[], &value_of(dot(1, seq))),
                    false => store.replace(&key(seq), &[dot(1, seq)], None),
                }
            }
        });
        assert!((1..=stay).all(|seq| walked.contains_key(&key(seq))), "grows: {grows}");
    }
}

#[test]
fn a_walk_with_several_steps_a_shard_meets_each_key_once() {
    let many = 1_000 * SHARDS as u64;
    let mut store = ConcurrentStore::default();
    for seq in 1..=many {
        put(&mut store, &seq.to_be_bytes(), &[], &value_of(dot(1, seq)));
    }
    let mut steps = 0;
    assert_eq!(walk_beside(&mut store, |_| steps += 1).len(), many as usize);
    assert!(steps > 2 * SHARDS, "{steps} steps");
}

fn an_open_batch_returns_its_own_changes<S: Store + Default>() {
    let mut store = S::default();
    put(&mut store, b"a", &[], &value_of(dot(1, 1)));
    put(&mut store, b"b", &[], &value_of(dot(1, 2)));
    store.begin(BatchKind::Short);
    put(&mut store, b"a", &[dot(1, 1)], &value_of(dot(1, 3)));
    put(&mut store, b"a", &[], &value_of(dot(2, 1)));
    store.replace(b"b", &[dot(1, 2)], None);
    put(&mut store, b"c", &[], &value_of(dot(1, 4)));
    store.replace(b"c", &[dot(1, 4)], None);
    put(&mut store, b"d", &[], &value_of(dot(1, 5)));
    store.replace(b"e", &[dot(7, 7)], None);
    for committed in [false, true] {
        let walked = walk(&mut store);
        assert_eq!(walked.len(), 2, "committed: {committed}");
        assert_eq!(walked[b"a".as_slice()], [value_of(dot(1, 3)), value_of(dot(2, 1))]);
        assert_eq!(stored_versions(&store, b"d"), [value_of(dot(1, 5))]);
        assert_eq!(
            (stored_versions(&store, b"b"), stored_versions(&store, b"c")),
            (vec![], vec![])
        );
        if !committed {
            store.commit();
        }
    }
    put(&mut store, b"a", &[dot(1, 3), dot(2, 1)], &value_of(dot(1, 6)));
    assert_eq!(stored_versions(&store, b"a"), [value_of(dot(1, 6))]);
}

/// A step of a random test.
#[derive(Clone, Debug)]
struct Step {
    key: u8,
    /// The dots to remove, counted from the newest one ever used. The key need not have versions
    /// with these dots.
    gone: Vec<usize>,
    /// The new entry, if there is one: a value or a tombstone.
    new: Option<bool>,
    expires: Option<u64>,
    /// True if this step first begins a batch, or commits the open one.
    turns: bool,
}

/// The key of a step: a plain one, or that of a record of one of two collections.
fn key_of(number: u8) -> Vec<u8> {
    let subkey = match number {
        0..3 => return vec![number],
        3 => Subkey::ttl(b"key"),
        4 => Subkey::element(CollectionType::Hash, b"key", b""),
        5..8 => Subkey::element(CollectionType::Hash, b"key", &b"abc"[..usize::from(number - 4)]),
        8 => Subkey::element(CollectionType::Set, b"key", b"a"),
        9 => Subkey::increments(CollectionType::Hash, b"other", b"a"),
        _ => Subkey::element(CollectionType::Hash, b"other", b"a"),
    };
    subkey.to_bytes()
}

fn step() -> impl Strategy<Value = Step> {
    let new = prop_oneof![3 => Just(Some(true)), 1 => Just(Some(false)), 2 => Just(None)];
    let turns = prop_oneof![3 => Just(false), 1 => Just(true)];
    (0u8..11, vec(0usize..12, 0..8), new, proptest::option::of(0u64..100), turns)
        .prop_map(|(key, gone, new, expires, turns)| Step { key, gone, new, expires, turns })
}

/// Applies a step to the reference: a plain map.
fn apply_to_model(model: &mut Contents, key: &[u8], gone: &[Dot], new: Option<&Entry>) {
    let entries = model.entry(key.to_vec()).or_default();
    entries.retain(|entry| !gone.contains(&entry.dot));
    entries.extend(new.cloned());
    entries.sort_by_key(|entry| entry.dot);
    if entries.is_empty() {
        model.remove(key);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn both_stores_contain_what_a_plain_map_would(history in vec(step(), 0..120)) {
        let mut reference = BTreeStore::default();
        let mut concurrent = ConcurrentStore::default();
        let mut model = Contents::new();
        let mut given: Vec<Dot> = Vec::new();
        let mut open = false;
        for step in &history {
            if step.turns {
                let kind = [BatchKind::Short, BatchKind::Long, BatchKind::Direct][given.len() % 3];
                if open { concurrent.commit() } else { concurrent.begin(kind) }
                open = !open;
            }
            let key = key_of(step.key);
            let named = step.gone.iter().filter_map(|back| given.iter().rev().nth(*back));
            let gone: Vec<Dot> = named.copied().collect();
            let new = step.new.map(|is_value| {
                let dot = dot(given.len() as u64 % 3, given.len() as u64);
                given.push(dot);
                let value = is_value.then(|| value_of(dot).value).flatten();
                Entry { value, expires: step.expires.map(Millis), ..entry(dot, None) }
            });
            reference.replace(&key, &gone, new.as_ref().map(Entry::as_ref));
            concurrent.replace(&key, &gone, new.as_ref().map(Entry::as_ref));
            apply_to_model(&mut model, &key, &gone, new.as_ref());
            let expected = model.get(&key).cloned().unwrap_or_default();
            prop_assert_eq!(stored_versions(&reference, &key), expected.clone());
            prop_assert_eq!(stored_versions(&concurrent, &key), expected);
        }
        prop_assert_eq!(walk(&mut reference), model.clone());
        prop_assert_eq!(walk(&mut concurrent), model);
    }
}
