//! The in-memory storage of a Tombolo table: one writer, and any number of concurrent readers.
//!
//! The replication core changes a table under the table's lock. Reads such as `GET` must not queue
//! behind that lock. [`TableMemory::open`] therefore returns two handles to the same memory: a
//! [`ConcurrentStore`] for the one writer, and a [`Reader`] that any thread may use without the
//! lock. A reader waits only while the writer is changing the very key that the reader wants.
//!
//! # Terms
//!
//! - A *record* is the unit of replication: a string key, or one element of a collection. For
//!   example, `SET x 1` writes one record, and `HSET h f 1 g 2` writes two.
//! - A *version* is the result of one write to a record: a value or a tombstone, with the write's
//!   dot and HLC timestamp. The core calls a version an *entry*
//!   ([`EntryRef`](tombolo_core::EntryRef)). A record has several versions, its *siblings*, after
//!   concurrent writes.
//! - A *key entry* is one item of the table's hash map. It contains all records of one key: the
//!   key's string, its collection, or both.
//! - A *page* packs many records of one collection into one block of bytes, one *row* per version.
//! - A *batch* is a group of changes that readers see all at once, such as those of a transaction.
//! - A key is *open* from the moment at which the writer begins to edit it until the *commit*,
//!   which shows the edits to readers. This is unrelated to open and closed replicas.
//! - A key entry is *busy* while the writer has marked it, so that its readers wait for the commit.
//! - A *bag* is a kind of table in which a key has several values, its *objects*. Each object is a
//!   record of its own.
//! - The type `Record` is not the replicated record. It is a reference-counted block of memory that
//!   contains a string, a collection or a page.
//!
//! # Modules, lowest layer first
//!
//! | module | subject |
//! |---|---|
//! | `heap`, `block` | allocation, optionally on huge pages |
//! | `map` | the hash map with one writer and lock-free readers, in [`SHARDS`] shards |
//! | `record` | reference-counted blocks of memory, which are the items of the map |
//! | `page` | the format of pages, and edits of a page in place |
//! | `collections` | hashes, sets, lists and the other types, built from pages ([`Collections`]) |
//! | `ordered_index` | the keys in byte order, for tables with [`KeyOrder::Ordered`] |
//! | `table_memory`, `view`, `reader` | the shared state, and the read path |
//! | `timeouts` | the backoff of a reader that waits for the writer |
//! | `snapshot`, `snapshot_stream` | the table as it was at one moment ([`CowSnapshot`]) |
//! | `store` | the write path: open a key, edit it, commit |
//!
//! To follow a write, start in `store/edit.rs`. To follow a read, start with [`Reader::read`].
//! Unsafe code is confined to `heap`, `block`, `map`, `record/memory`, `prefetch` and
//! `collections/tree/cow_arc`. Outside of these, only the opening of a key for edits in place is
//! unsafe (`Record::lend`).
//!
//! The types that show a conflict to applications, such as [`Sibling`], are in this crate and not
//! in the core, because they use `SystemTime` and the core is `no_std`.

mod block;
mod collections;
mod heap;
mod key_usage;
mod map;
mod ordered_index;
mod page;
mod prefetch;
mod reader;
mod record;
mod snapshot;
mod snapshot_stream;
mod store;
mod sync;
mod table_memory;
mod timeouts;
mod view;
mod walk;

pub use block::clear_cache;
pub use collections::{Collection, Collections, RecordFilter};
pub use heap::{
    Compaction, CountedSystem, allocated_by_thread, allocated_elsewhere, allocated_records,
    set_heap_limit, trim_elsewhere, unallocated,
};
pub use reader::{KeyHash, OrderedKeys, Reader};
pub use snapshot::{
    CowSnapshot, ExportLosses, ExportReader, ExportedValue, SnapshotKey, SnapshotOverrun,
    SnapshotUnit,
};
pub use snapshot_stream::SnapshotStream;
pub use store::{ConcurrentStore, KeyOrder, SHARDS};
pub use table_memory::TableMemory;
pub use view::{
    NewestSibling, OwnedRecord, Resolution, Resolver, Sibling, SiblingView, ViewResult,
};
pub use walk::visited_records;
