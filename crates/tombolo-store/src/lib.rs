//! Concurrent record maps for Tombolo: one writer, and many readers.
//!
//! [`TableMemory::open`] returns the two ends of a table's memory: a [`ConcurrentStore`], to which
//! the replication core writes under the table's lock, and a [`Reader`], which any number of
//! threads use without that lock. A reader waits only while the writer edits its key in place.
//!
//! Records are stored in a hash map with [`SHARDS`] shards. One entry of the map holds all records
//! of a key: its string, its collection, or both. The shards allow walks over the table in short
//! steps, and let a growing table move to larger arrays one shard at a time. A table opened with
//! [`KeyOrder::OrderedKeys`] also has an index of its keys, which only changes when a key is added
//! or removed. Members of [`Collections`] are records too, which lie packed in pages. A
//! [`CowSnapshot`] reads a table as it was at one moment.
//!
//! Types that show a record to users, such as [`Sibling`], are here and not in the core, because
//! their times are `SystemTime` and the core is `no_std`.

mod backoff;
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
mod resolver;
mod snapshot;
mod snapshot_stream;
mod store;
mod sync;
mod table_memory;
mod view;
mod walk;

pub use block::clear_cache;
pub use collections::{Collection, Collections, RecordFilter};
pub use heap::{
    Compaction, CountedSystem, allocated_by_thread, allocated_elsewhere, allocated_records,
    set_heap_limit, trim_elsewhere, unallocated,
};
pub use reader::{KeyHash, OrderedKeys, Reader};
pub use resolver::{Resolution, Resolver, Sibling};
pub use snapshot::export::{ExportLosses, ExportReader, ExportedValue};
pub use snapshot::{CowSnapshot, SnapshotKey, SnapshotOverrun, SnapshotUnit};
pub use snapshot_stream::SnapshotStream;
pub use store::{ConcurrentStore, KeyOrder, SHARDS};
pub use table_memory::TableMemory;
pub use view::{NewestSibling, OwnedRecord, SiblingView, ViewResult};
pub use walk::visited_records;
