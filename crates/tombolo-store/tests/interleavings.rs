//! The source of the map, run under loom: it tries every interleaving of a writer and a reader, and
//! every value that the memory model allows a load to return.
//!
//! The items have a cell that loom observes. A run fails if an item is read before it is written,
//! while it is dropped, or afterwards. The collector here is simpler than `seize`, and frees items
//! as early as allowed.

#![allow(unsafe_code, reason = "the map's own is tried with it")]

#[path = "../src/heap/mod.rs"]
#[allow(dead_code, unused_imports, reason = "records are not allocated here")]
mod heap;
#[path = "../src/map/mod.rs"]
#[allow(dead_code, unused_imports, reason = "what walks and scans need is not all tried")]
mod map;
#[path = "../src/prefetch.rs"]
mod prefetch;
mod sync;

use map::{ItemRef, Map, MapItem, MapWriter};
use std::ptr::NonNull;

/// A reference-counted item with a key of one byte.
struct Item(NonNull<Inner>);

struct Inner {
    key: u8,
    value: loom::cell::UnsafeCell<u8>,
}

// SAFETY: The target is written only before the item is shared, and when it ends.
unsafe impl Send for Item {}
// SAFETY: As above.
unsafe impl Sync for Item {}

impl Item {
    fn new(key: u8, value: u8) -> Item {
        let inner = Inner { key, value: loom::cell::UnsafeCell::new(value) };
        Item(NonNull::from(Box::leak(Box::new(inner))))
    }

    fn value(&self) -> u8 {
        // SAFETY: The item is alive. Otherwise loom reports it.
        unsafe { self.0.as_ref() }.value.with(|value| unsafe { *value })
    }
}

impl Drop for Item {
    fn drop(&mut self) {
        // SAFETY: Each leaked pointer belongs to exactly one item.
        let inner = unsafe { Box::from_raw(self.0.as_ptr()) };
        inner.value.with_mut(|value| {
            // SAFETY: No other reference is left. Otherwise loom reports it.
            unsafe { *value = 0 };
        });
    }
}

// SAFETY: An item consists of the pointer only.
unsafe impl MapItem for Item {
    type Target = Inner;

    fn key(&self) -> &[u8] {
        // SAFETY: The item is alive.
        std::slice::from_ref(unsafe { &self.0.as_ref().key })
    }

    fn owned_bytes(&self) -> usize {
        size_of::<Inner>()
    }

    fn into_raw(self) -> NonNull<Inner> {
        std::mem::ManuallyDrop::new(self).0
    }

    unsafe fn from_raw(raw: NonNull<Inner>) -> Item {
        Item(raw)
    }
}

fn put(writer: &mut MapWriter<Item>, key: u8, value: u8) {
    writer.slot(&[key]).put(Item::new(key, value));
}

fn remove(writer: &mut MapWriter<Item>, key: u8) {
    writer.slot(&[key]).remove();
}

fn read(map: &Map<Item>, key: u8) -> Option<u8> {
    map.pin().get(&[key]).map(|item: ItemRef<'_, Item>| item.value())
}

/// Runs `write` and `inspect` concurrently, on a map that starts with the keys `0..items`.
fn run_concurrently(
    items: u8,
    write: impl Fn(&mut MapWriter<Item>) + Send + Sync + Copy + 'static,
    inspect: impl Fn(&Map<Item>) + Send + Sync + Copy + 'static,
) {
    loom::model(move || {
        let (mut writer, map) = Map::open(0, 0, 64);
        (0..items).for_each(|key| put(&mut writer, key, key));
        let reader = loom::thread::spawn(move || inspect(&map));
        write(&mut writer);
        reader.join().expect("the reader ends");
    });
}

#[test]
fn an_overwritten_item_is_never_absent_and_never_goes_back() {
    run_concurrently(
        1,
        |writer| {
            put(writer, 0, 1);
            put(writer, 0, 2);
        },
        |map| {
            let first = read(map, 0).expect("it is there throughout");
            let second = read(map, 0).expect("it is there throughout");
            assert!(first <= second);
        },
    );
}

#[test]
fn an_item_that_was_looked_up_before_its_slots_moved_is_overwritten_in_its_new_slot() {
    loom::model(|| {
        let (mut writer, map) = Map::open(0, 0, 64);
        (0..3).for_each(|key| put(&mut writer, key, key));
        remove(&mut writer, 0);
        assert!(writer.get(&[2]).is_some());
        writer.move_slots(0, |_| true);
        put(&mut writer, 2, 9);
        assert_eq!(read(&map, 2), Some(9));
    });
}

#[test]
fn an_unchanged_item_is_found_while_others_come_and_go() {
    run_concurrently(
        2,
        |writer| {
            remove(writer, 0);
            put(writer, 5, 5);
        },
        |map| {
            assert!(read(map, 0).is_none_or(|value| value == 0));
            assert_eq!(read(map, 1), Some(1));
        },
    );
}

#[test]
fn an_item_found_by_a_pinned_reader_outlives_its_removal() {
    run_concurrently(
        1,
        |writer| {
            remove(writer, 0);
            put(writer, 7, 7);
        },
        |map| {
            let pin = map.pin();
            if let Some(item) = pin.get(&[0]) {
                assert_eq!((item.value(), item.value()), (0, 0));
            }
        },
    );
}

#[test]
fn an_unchanged_item_is_found_while_the_shard_moves_to_a_larger_array() {
    // A group has room for six items, so that the seventh makes the shard move.
    run_concurrently(
        6,
        |writer| put(writer, 6, 6),
        |map| {
            assert_eq!(read(map, 3), Some(3));
            assert!(read(map, 6).is_none_or(|value| value == 6));
        },
    );
}

#[test]
fn a_walk_returns_an_unchanged_item_once_while_the_shard_moves() {
    run_concurrently(
        6,
        |writer| {
            put(writer, 6, 6);
            put(writer, 3, 33);
        },
        |map| {
            let pin = map.pin();
            let met = pin.step(0).items.filter(|(_, item)| item.key() == [3]);
            let met: Vec<u8> = met.map(|(_, item)| item.value()).collect();
            assert!(met == [3] || met == [33], "{met:?}");
        },
    );
}
