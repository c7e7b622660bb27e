//! The memory of removed records is freed, whichever thread has removed them. The count of
//! allocated bytes is global to the process, so the tests of this file run one at a time.

#[allow(dead_code, reason = "other tests use the rest")]
#[path = "store/common/mod.rs"]
mod common;

use common::{NOW, Writer};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Barrier;
use std::thread;
use tombolo_core::{BatchKind, Store};
use tombolo_data::encoding::{CollectionType, Subkey};
use tombolo_store::{KeyOrder, allocated_records};

static MEASURING: Mutex<()> = Mutex::new(());

/// Bytes for the slots of the maps, and for the free blocks that a thread caches.
const ALLOWANCE: usize = 100_000;

fn fields(numbers: Range<u32>) -> impl Iterator<Item = Vec<u8>> {
    numbers.map(|it| Subkey::element(CollectionType::Hash, b"hash", &it.to_be_bytes()).to_bytes())
}

fn growth_since(start: usize) -> usize {
    allocated_records().saturating_sub(start)
}

#[test]
fn a_batch_that_removes_many_elements_frees_their_pages_at_once() {
    let _alone = MEASURING.lock();
    let (mut writer, _) = Writer::open(KeyOrder::Hashed);
    fields(0..20).for_each(|field| writer.put(&field, &[7; 1_000]));
    let start = allocated_records();
    fields(20..1_120).for_each(|field| writer.put(&field, &[7; 1_000]));
    assert!(growth_since(start) > 1_000_000);
    writer.store.begin(BatchKind::Long);
    fields(20..1_120).for_each(|field| writer.remove(&field));
    writer.store.commit();
    assert!(growth_since(start) < ALLOWANCE, "{} bytes", growth_since(start));
}

#[test]
fn any_thread_can_free_what_another_has_removed() {
    let _alone = MEASURING.lock();
    let (mut writer, _) = Writer::open(KeyOrder::Hashed);
    let start = allocated_records();
    writer.put(b"key", &[7; 300_000]);
    thread::scope(|scope| _ = scope.spawn(|| writer.remove(b"key")));
    writer.store.free_removed();
    assert!(growth_since(start) < ALLOWANCE, "{} bytes", growth_since(start));
}

#[test]
fn a_single_record_is_freed_when_several_readers_finish() {
    let _alone = MEASURING.lock();
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    let start = allocated_records();
    writer.put(b"key", &[7; 1_000_000]);
    let [pinned, removed] = [Barrier::new(4), Barrier::new(4)];
    let read = || {
        reader.read(
            b"key",
            || NOW,
            |entry| {
                pinned.wait();
                removed.wait();
                assert_eq!(entry.and_then(|entry| entry.value), Some(&[7; 1_000_000][..]));
            },
        );
    };
    thread::scope(|scope| {
        (0..3).for_each(|_| _ = scope.spawn(read));
        pinned.wait();
        writer.remove(b"key");
        removed.wait();
    });
    assert!(growth_since(start) < ALLOWANCE, "{} bytes", growth_since(start));
}
