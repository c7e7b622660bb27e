//! Views of siblings, and hidden owners.

use crate::common::Replace;
use std::ops::Bound::Unbounded;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tombolo_core::{
    Consistency, Dot, EntryRef, Incarnation, Millis, Store, TableConfig, Timestamp, VisibleOwners,
    WriteMeta,
};
use tombolo_data::{TableRules, Transaction, TransactionContext};
use tombolo_store::{
    ConcurrentStore, KeyOrder, NewestSibling, Reader, SiblingView, TableMemory, ViewResult,
};

const NOW: Millis = Millis(1_000);

/// A key with the values of its siblings.
type ViewCall = (Vec<u8>, Vec<Vec<u8>>);

/// A view that always returns the same result, and records its calls.
struct Always {
    result: ViewResult,
    recorded: Mutex<Vec<ViewCall>>,
    calls: AtomicUsize,
}

impl Always {
    fn new(result: ViewResult) -> Arc<Always> {
        Arc::new(Always { result, recorded: Mutex::default(), calls: AtomicUsize::new(0) })
    }
}

impl SiblingView for Always {
    fn view(&self, key: &[u8], siblings: &[EntryRef<'_>]) -> ViewResult {
        self.calls.fetch_add(1, Ordering::Relaxed);
        let values = siblings.iter().map(|entry| entry.value.expect("it is visible").to_vec());
        self.recorded.lock().expect("no test poisons it").push((key.to_vec(), values.collect()));
        self.result.clone()
    }
}

fn version(origin: u64, timestamp: u64, value: Option<&[u8]>) -> EntryRef<'_> {
    let dot = Dot { origin: Incarnation(origin), seq: timestamp };
    EntryRef {
        dot,
        timestamp: Timestamp(timestamp),
        meta: WriteMeta::default(),
        expires: None,
        value,
    }
}

fn add(store: &mut ConcurrentStore, key: &[u8], new: EntryRef<'_>) {
    store.replace(key, &[], Some(new));
}

fn value_of(entry: &EntryRef<'_>) -> Vec<u8> {
    entry.value.expect("it is visible").to_vec()
}

/// The results of all kinds of reads of `a`, the only key.
fn every_read(reader: &Reader) -> Vec<Option<Vec<u8>>> {
    let mut shown = vec![reader.read(b"a", || NOW, |entry| entry.as_ref().map(value_of))];
    shown.push(reader.get(b"a", || NOW).map(|entry| value_of(&entry.entry())));
    let mut one = None;
    reader.for_each(NOW, |_, entry| one = Some(value_of(&entry)));
    shown.push(one.take());
    reader.scan(0, 10, NOW, |_, entry| one = Some(value_of(&entry)));
    shown.push(one.take());
    if let Some(ordered) = reader.ordered() {
        ordered.range(Unbounded, Unbounded, NOW, |_, entry| {
            one = Some(value_of(&entry));
            ControlFlow::Continue(())
        });
        shown.push(one.take());
        ordered.range_back(Unbounded, Unbounded, NOW, |_, entry| {
            one = Some(value_of(&entry));
            ControlFlow::Continue(())
        });
        shown.push(one.take());
    }
    assert_eq!(reader.any_key(3, NOW, &|_| true).is_some(), shown[0].is_some());
    shown
}

fn assert_shown(reader: &Reader, value: Option<&[u8]>) {
    for shown in every_read(reader) {
        assert_eq!(shown.as_deref(), value);
    }
}

#[test]
fn a_view_is_not_called_for_one_entry_or_equal_values() {
    let (mut store, reader) = TableMemory::open(KeyOrder::Ordered, 0);
    let view = Always::new(ViewResult::Nothing);
    reader.set_view(view.clone());
    add(&mut store, b"a", version(1, 1, Some(b"same")));
    assert_shown(&reader, Some(b"same"));
    add(&mut store, b"a", version(2, 2, Some(b"same")));
    assert_shown(&reader, Some(b"same"));
    // Only one of these entries is visible.
    add(&mut store, b"a", version(3, 3, None));
    let past = EntryRef { expires: Some(NOW), ..version(4, 4, Some(b"past")) };
    add(&mut store, b"a", past);
    assert_shown(&reader, Some(b"same"));
    let newest = reader.read(b"a", || NOW, |entry| entry.map(|entry| entry.dot));
    assert_eq!(newest, Some(version(2, 2, None).dot));
    assert_eq!(view.calls.load(Ordering::Relaxed), 0);
}

#[test]
fn a_view_is_called_with_the_visible_siblings_and_the_newest_last() {
    let (mut store, reader) = TableMemory::open(KeyOrder::Hashed, 0);
    let view = Always::new(ViewResult::Sibling(1));
    reader.set_view(view.clone());
    add(&mut store, b"a", version(2, 7, Some(b"third")));
    add(&mut store, b"a", version(9, 8, None));
    add(&mut store, b"a", version(3, 5, Some(b"first")));
    add(&mut store, b"a", version(1, 7, Some(b"second")));
    let past = EntryRef { expires: Some(NOW), ..version(4, 6, Some(b"past")) };
    add(&mut store, b"a", past);
    assert_shown(&reader, Some(b"second"));
    let recorded = view.recorded.lock().expect("no test poisons it").clone();
    let siblings = [&b"first"[..], b"second", b"third"].map(<[u8]>::to_vec).to_vec();
    assert!(!recorded.is_empty());
    assert!(recorded.iter().all(|recorded| *recorded == (b"a".to_vec(), siblings.clone())));
    let listed = reader.siblings(b"a", NOW);
    assert!(
        listed
            .iter()
            .map(|kept| kept.entry().value)
            .eq(siblings.iter().map(|value| Some(value.as_slice())))
    );
    assert_eq!(reader.siblings(b"b", NOW), []);
}

#[test]
fn every_read_returns_the_result_of_the_view() {
    let (mut store, reader) = TableMemory::open(KeyOrder::Ordered, 0);
    add(&mut store, b"a", version(1, 1, Some(b"old")));
    add(&mut store, b"a", version(2, 2, Some(b"new")));
    assert_shown(&reader, Some(b"new"));
    let made = |expires| ViewResult::Value { value: b"made".as_slice().into(), expires };
    let other = reader.clone();
    for (result, shown) in [
        (ViewResult::Sibling(0), Some(&b"old"[..])),
        (ViewResult::Sibling(1), Some(b"new")),
        (ViewResult::Sibling(9), Some(b"new")),
        (made(None), Some(b"made")),
        (made(Some(Millis(NOW.0 + 1))), Some(b"made")),
        (made(Some(NOW)), None),
        (ViewResult::Nothing, None),
    ] {
        reader.set_view(Always::new(result));
        assert_shown(&other, shown);
    }
    // An entry made by the view has the rank of the newest sibling.
    reader.set_view(Always::new(made(None)));
    let dot = other.read(b"a", || NOW, |entry| entry.map(|entry| (entry.dot, entry.timestamp)));
    assert_eq!(dot, Some((version(2, 2, None).dot, Timestamp(2))));
    assert_eq!(reader.siblings(b"a", NOW).len(), 2);
    reader.set_view(Arc::new(NewestSibling));
    assert_shown(&other, Some(b"new"));
}

#[test]
fn any_key_skips_keys_that_the_view_hides() {
    let (mut store, reader) = TableMemory::open(KeyOrder::Hashed, 0);
    reader.set_view(Always::new(ViewResult::Nothing));
    for number in 0..2_000u32 {
        let key = number.to_be_bytes();
        add(&mut store, &key, version(1, 1, Some(b"one")));
        if number != 77 {
            add(&mut store, &key, version(2, 2, Some(b"two")));
        }
    }
    for random in 0..20u64 {
        let key = reader.any_key(random.wrapping_mul(0x9e37_79b9_7f4a_7c15), NOW, &|_| true);
        assert_eq!(key.as_deref(), Some(&77u32.to_be_bytes()[..]));
    }
}

fn up(owners: &[u64]) -> Option<VisibleOwners> {
    Some(owners.iter().copied().map(Incarnation).collect())
}

#[test]
fn entries_of_hidden_owners_disappear_and_return_at_once() {
    let (mut store, reader) = TableMemory::open(KeyOrder::Ordered, 0);
    add(&mut store, b"a", version(1, 1, Some(b"one")));
    for (owners, shown) in [
        (None, Some(&b"one"[..])),
        (up(&[]), None),
        (up(&[1, 2, 3]), Some(b"one")),
        (up(&[2, 3]), None),
        (None, Some(b"one")),
    ] {
        store.show_owners(owners.as_ref(), &[]);
        assert_shown(&reader, shown);
        assert_eq!(reader.siblings(b"a", NOW).len(), usize::from(shown.is_some()));
    }
}

#[test]
fn a_view_is_not_called_for_siblings_of_hidden_owners() {
    let (mut store, reader) = TableMemory::open(KeyOrder::Ordered, 0);
    let view = Always::new(ViewResult::Sibling(0));
    reader.set_view(view.clone());
    for origin in 1..=3u8 {
        add(&mut store, b"a", version(origin.into(), origin.into(), Some(&[origin])));
    }
    store.show_owners(up(&[3]).as_ref(), &[]);
    assert_shown(&reader, Some(&[3]));
    assert_eq!(view.calls.load(Ordering::Relaxed), 0);
    store.show_owners(up(&[2, 3]).as_ref(), &[]);
    assert_shown(&reader, Some(&[2]));
    store.show_owners(None, &[]);
    assert_shown(&reader, Some(&[1]));
}

#[test]
fn views_and_owners_change_beside_a_reader() {
    let (mut store, reader) = TableMemory::open(KeyOrder::Hashed, 0);
    add(&mut store, b"a", version(1, 1, Some(b"old")));
    add(&mut store, b"a", version(2, 2, Some(b"new")));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for pass in 0..5_000 {
                reader.set_view(Always::new(ViewResult::Sibling(pass % 2)));
                let owners = up(&[1, 2][..1 + pass % 2]).filter(|_| pass % 3 != 0);
                store.show_owners(owners.as_ref(), &[]);
            }
        });
        for _ in 0..20_000 {
            assert!(reader.read(b"a", || NOW, |entry| entry.is_some()));
        }
    });
}

#[test]
fn a_read_of_a_merged_value_is_invalid_once_an_older_sibling_arrives() {
    struct Count;

    impl SiblingView for Count {
        fn view(&self, _: &[u8], siblings: &[EntryRef<'_>]) -> ViewResult {
            ViewResult::Value { value: [siblings.len() as u8].into(), expires: None }
        }
    }

    let (mut store, reader) = TableMemory::open(KeyOrder::Hashed, 0);
    reader.set_view(Arc::new(Count));
    let mut add = |number: u64| {
        let dot = Dot { origin: Incarnation(number), seq: 1 };
        let bytes = number.to_be_bytes();
        let value = Some(&bytes[..]);
        let entry = EntryRef {
            dot,
            timestamp: Timestamp(number),
            meta: WriteMeta::default(),
            expires: None,
            value,
        };
        store.replace(b"key", &[], Some(entry));
    };
    add(3);
    add(2);
    let rules = TableRules::of(&TableConfig::database(Consistency::Eventual));
    let mut transaction =
        Transaction::optimistic(&reader, TransactionContext::read_only(rules, NOW, 0));
    assert_eq!(transaction.get(b"key"), Ok(Some(vec![2])));
    let read_write_set = transaction.finish();
    assert!(read_write_set.is_valid(&reader));
    add(1);
    assert!(!read_write_set.is_valid(&reader));
}
