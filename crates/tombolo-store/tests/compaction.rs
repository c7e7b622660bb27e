//! After mass deletes, compaction moves the surviving records together, so that memory goes back to
//! the system. All tests of a file share the process's heap, so this file has only one.

#![cfg(all(feature = "huge-pages", target_os = "linux"))]

#[allow(dead_code, reason = "other tests use the rest")]
#[path = "store/common/mod.rs"]
mod common;

use common::{NOW, Writer};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use tombolo_data::encoding::{CollectionType, Subkey};
use tombolo_store::{Compaction, KeyOrder, Reader, allocated_records, set_heap_limit};

const RECORDS: usize = 150_000;

fn resident() -> usize {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap();
    pages.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * 4096
}

/// The key of a string, an element of a large collection, or the element of a small one. Half of
/// the small collections share their key with a string, and both parts stay or go together.
fn key(number: usize) -> Vec<u8> {
    let name = number.to_be_bytes();
    match number % 3 {
        0 => name.to_vec(),
        1 => Subkey::element(CollectionType::Hash, b"large", &name).to_bytes(),
        _ => {
            let owner = if number % 20 < 10 { number + 10 } else { number };
            Subkey::element(CollectionType::Hash, &owner.to_be_bytes(), &name).to_bytes()
        }
    }
}

fn value(number: usize) -> Vec<u8> {
    vec![number as u8; 500 + number % 400]
}

fn expect_every_tenth(reader: &Reader) {
    let mut count = 0;
    reader.for_each(NOW, |key, entry| {
        let number = usize::from_be_bytes(*key.last_chunk().unwrap());
        assert_eq!(entry.value, Some(&value(number)[..]));
        count += 1;
    });
    assert_eq!(count, RECORDS / 10);
    let large = reader.collections().get(b"large", NOW).unwrap();
    assert_eq!(tombolo_data::Collection::count(&large), RECORDS / 30);
}

/// Returns the compaction that the heap currently needs, if any.
fn due(pass: &mut u64) -> Option<Compaction> {
    match pin!(Compaction::next(pass)).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(compaction) => Some(compaction),
        Poll::Pending => None,
    }
}

#[test]
fn memory_goes_back_although_every_tenth_record_stays() {
    let before = resident();
    let (mut writer, reader) = Writer::open(KeyOrder::Hashed);
    (0..RECORDS).for_each(|number| writer.put(&key(number), &value(number)));
    (0..RECORDS).filter(|number| number % 10 > 0).for_each(|number| writer.remove(&key(number)));
    let scattered = resident() - before;
    let used = allocated_records();
    assert!(scattered > 6 * used, "{scattered} for {used}");
    let bytes = reader.bytes();

    set_heap_limit(0);
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Relaxed) {
                expect_every_tenth(&reader);
            }
        });
        let mut pass = 0;
        while let Some(mut compaction) = due(&mut pass) {
            let mut next = Some(0);
            while let Some(from) = next {
                next = writer.store.compact(from, &mut compaction);
            }
        }
        is_over.store(true, Relaxed);
    });
    let compact = resident() - before;
    assert!(compact < scattered / 4, "{scattered} became {compact}, for {used}");
    assert_eq!(reader.bytes(), bytes);
    expect_every_tenth(&reader);
}
