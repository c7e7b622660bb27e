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
mod capture;
mod collections;
mod fetch;
mod heap;
mod index;
mod kept;
mod lookup;
mod map;
mod page;
mod reader;
mod record;
mod recording;
mod records;
mod resolver;
mod sampling;
mod source;
mod store;
mod sync;
mod uses;
mod view;
mod visits;
mod walk;

pub use block::clear_cache;
pub use capture::export::{ExportLosses, ExportReader, ExportedValue};
pub use capture::{CowSnapshot, SnapshotKey, SnapshotOverrun, SnapshotUnit};
pub use collections::{Collection, Collections, RecordFilter};
pub use heap::{
    Compaction, CountedSystem, allocated_by_thread, allocated_elsewhere, allocated_records,
    set_heap_limit, trim_elsewhere, unallocated,
};
pub use kept::OwnedRecord;
pub use reader::{KeyHash, OrderedKeys, Reader};
pub use recording::SnapshotStream;
pub use records::TableMemory;
pub use resolver::{Resolution, Resolver, Sibling};
pub use store::{ConcurrentStore, KeyOrder, SHARDS};
pub use view::{NewestSibling, SiblingView, ViewResult};
pub use visits::visited_records;
