//! A writer for tests, and helpers that run readers concurrently with it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tombolo_core::{Dot, EntryRef, Incarnation, KeyCursor, Millis, Store, Timestamp, WriteMeta};
use tombolo_store::{ConcurrentStore, KeyOrder, Reader, TableMemory};

/// Duration of the tests in which a writer and a reader run concurrently. Under Miri, a single
/// write can take a second.
const CONCURRENT_RUN_TIME: Duration = Duration::from_millis(if cfg!(miri) { 15_000 } else { 300 });

pub const NOW: Millis = Millis(1_000);

/// Changes a store without the core.
pub trait Replace: Store + Sized {
    /// Removes the versions `gone` of the record with this encoded key, and adds `new`.
    fn replace(&mut self, record: &[u8], gone: &[Dot], new: Option<EntryRef<'_>>) {
        let record = Self::locate(record);
        self.open_key(record.key).exchange(&record, |version| gone.contains(&version.dot), new);
    }

    /// Removes all versions of a record.
    fn remove_all(&mut self, record: &[u8]) {
        let record = Self::locate(record);
        self.open_key(record.key).exchange(&record, |_| true, None);
    }
}

impl<S: Store> Replace for S {}

/// A writer that numbers its writes. Each write replaces the previous one of its key.
pub struct Writer {
    pub store: ConcurrentStore,
    seq: u64,
}

impl Writer {
    pub fn open(order: KeyOrder) -> (Writer, Reader) {
        let (store, reader) = TableMemory::open(order, 0);
        (Writer { store, seq: 0 }, reader)
    }

    pub fn version(&mut self, key: &[u8], value: Option<&[u8]>, expires: Option<Millis>) {
        self.seq += 1;
        let mut gone = Vec::new();
        self.store.entries(key, &mut |entry| gone.push(entry.dot));
        let dot = Dot { origin: Incarnation(1), seq: self.seq };
        let entry = EntryRef {
            dot,
            timestamp: Timestamp(self.seq),
            meta: WriteMeta::default(),
            expires,
            value,
        };
        self.store.replace(key, &gone, Some(entry));
    }

    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.version(key, Some(value), None);
    }

    /// Removes the key from the store, as the core does once a delete is stable.
    pub fn remove(&mut self, key: &[u8]) {
        self.store.remove_all(key);
    }
}

pub fn staying(number: usize) -> Vec<u8> {
    format!("stays {number}").into_bytes()
}

/// Runs `inspect` repeatedly, while another thread calls `write` with 1, 2, 3 and so on.
pub fn run_concurrently(mut write: impl FnMut(u64) + Send, mut inspect: impl FnMut()) {
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut pass = 0;
            while !over.load(Ordering::Relaxed) {
                pass += 1;
                write(pass);
            }
        });
        // The writer must also end if `inspect` panics. Otherwise the scope would wait for ever.
        let end = EndOnDrop(&over);
        let start = Instant::now();
        while start.elapsed() < CONCURRENT_RUN_TIME {
            inspect();
        }
        drop(end);
    });
}

/// Number of the writer's passes in which the map grows.
const GROWING: u64 = 64;

/// Runs `inspect` repeatedly while a writer overwrites half of the `staying` keys, and adds and
/// removes so many others that the map has to move to larger arrays.
pub fn with_concurrent_writer(order: KeyOrder, count: usize, mut inspect: impl FnMut(&Reader)) {
    let (mut writer, reader) = Writer::open(order);
    for number in 0..count {
        writer.put(&staying(number), b"old");
    }
    let write = |pass: u64| {
        for number in 0..count {
            // The other half is never written again.
            if number % 2 == 0 {
                writer.put(&staying(number), &pass.to_be_bytes());
            }
            writer.put(&temporary_key(pass, number), b"new");
            // In the first passes, one of eight new keys stays, so that the map grows. Later none
            // does, so that `inspect` can catch up.
            if pass > 4 && (number % 8 != 0 || pass > GROWING) {
                writer.remove(&temporary_key(pass - 4, number));
            }
        }
    };
    run_concurrently(write, || inspect(&reader));
}

/// Returns a temporary key, which sorts directly after one of the keys that stay.
fn temporary_key(pass: u64, number: usize) -> Vec<u8> {
    format!("stays {number} while {pass} comes").into_bytes()
}

struct EndOnDrop<'a>(&'a AtomicBool);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

pub fn read(reader: &Reader, key: &[u8]) -> Option<Vec<u8>> {
    reader.read(key, || NOW, |entry| entry.and_then(|entry| entry.value.map(<[u8]>::to_vec)))
}
