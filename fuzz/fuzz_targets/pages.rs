//! Pages of collections from a peer or a file. A page that the store accepts must give the same
//! collection as its records do, and must stay editable.
#![no_main]

use libfuzzer_sys::fuzz_target;
use tombolo_core::{ChunkPage, Entry, KeyCursor, Millis, PageRecords, Store};
use tombolo_store::{ConcurrentStore, KeyOrder, Reader, TableMemory};

const KEY: &[u8] = b"key";

/// Returns all entries of a store, and the fingerprint of the collection that readers see.
fn content((store, reader): &(ConcurrentStore, Reader)) -> (Vec<(Vec<u8>, Entry)>, Option<u64>) {
    let mut entries = Vec::new();
    store.walk_all(&mut |key, entry| entries.push((key.to_vec(), entry.to_entry())));
    entries.sort_by_key(|(key, entry)| (key.clone(), entry.dot));
    let collection = reader.collections().get(KEY, Millis(1_000));
    (entries, collection.map(|it| tombolo_data::Collection::fingerprint(&it)))
}

fuzz_target!(|pages: Vec<(u8, bool, Vec<u8>)>| {
    let mut adopting = TableMemory::open(KeyOrder::Hashed, 0);
    let mut merging = TableMemory::open(KeyOrder::Hashed, 0);
    let mut records = PageRecords::default();
    for (count, is_entire_key, bytes) in pages {
        let page = ChunkPage {
            key: KEY.into(),
            records: count.into(),
            is_entire_key,
            bytes: bytes.into(),
        };
        if ConcurrentStore::unpack_page(&page, &mut records).is_err() {
            continue;
        }
        let is_adopted = adopting.0.open_key(KEY).adopt(&page, &records);
        for store in [&mut merging.0, &mut adopting.0].into_iter().take(2 - usize::from(is_adopted))
        {
            for (key, entry) in records.iter() {
                store.open_key(KEY).exchange(&ConcurrentStore::locate(key), |_| true, Some(entry));
            }
        }
    }
    let (entries, fingerprint) = content(&merging);
    assert_eq!(content(&adopting), (entries.clone(), fingerprint));
    for (key, _) in &entries {
        adopting.0.open_key(KEY).exchange(&ConcurrentStore::locate(key), |_| true, None);
    }
    assert_eq!(adopting.1.bytes(), 0);
});
