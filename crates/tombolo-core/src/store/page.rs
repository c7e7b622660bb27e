//! Pages in syncs and snapshots: many records of one collection, in the store's own format.
//!
//! Every element of a collection is a record with its own dot. Sent one by one, each element would
//! be unpacked, encoded, decoded, looked up and packed again, which takes twenty times as long as
//! copying it. For example, node A has a list of a million elements that the new node B lacks. A's
//! store keeps that list in 10,000 pages. A sends those pages as they are, and B's store *adopts*
//! each of them: it links the page into its own list.
//!
//! Only the store knows the format of a page. The core drives the transfer in three steps:
//!
//! 1. The responder's walk meets a [`StoredPage`], and sends it as a [`ChunkPage`] if the requester
//!    lacks all of its records.
//! 2. The requester's store [unpacks](crate::Store::unpack_page) the page into [`PageRecords`].
//! 3. The requester [adopts](crate::KeyCursor::adopt) the page, and counts its records as live.
//!
//! Invariant: a page means the same as one [`ChunkKey`](crate::ChunkKey) for each of its records,
//! with one entry and no other live dots. So a store may offer a page only if none of its records
//! has a sibling. The page of an entire key also says that the key has [no other
//! records](crate::ChunkKey::rest_of_key).
//!
//! A requester that cannot adopt a page merges those keys instead, with the same result. That
//! happens if both nodes have elements in the page's range, or if the table has watchers.

use crate::causality::Dot;
use crate::entry::EntryRef;
use alloc::boxed::Box;
use alloc::vec::Vec;

/// An estimate of the bytes that a record takes in a chunk, beside its key and its values.
pub(crate) const RECORD_OVERHEAD: usize = 64;

/// A page of a collection, as a sync or a snapshot carries it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChunkPage {
    /// The key of the collection, as clients know it.
    pub key: Box<[u8]>,
    /// Number of records in the page.
    pub records: u16,
    /// True if the sender has no other record under `key`.
    pub is_entire_key: bool,
    /// The page, in the store's format. Bytes from a peer or a file may be malformed.
    pub bytes: Box<[u8]>,
}

impl ChunkPage {
    /// Returns about the sum of [`ChunkKey::size`](crate::ChunkKey::size) for the records of the
    /// page.
    pub fn size(&self) -> usize {
        self.bytes.len() + usize::from(self.records) * (self.key.len() + RECORD_OVERHEAD)
    }
}

/// Error for a [`ChunkPage`] whose bytes are not a page.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a page of a collection is malformed")]
pub struct MalformedPage;

/// A page that a [walk](crate::Store::walk_pages) has met.
pub trait StoredPage {
    /// The key of the collection, as clients know it.
    fn key(&self) -> &[u8];

    /// Returns true if the page has all records of its key.
    fn is_entire_key(&self) -> bool;

    /// Number of elements in all pages of the collection.
    fn elements_of_key(&self) -> usize;

    /// Returns the encoded key of the collection's TTL record, which need not exist.
    fn ttl_record(&self) -> Box<[u8]>;

    /// Returns true if `predicate` is true for the dot of every record.
    fn all_dots(&self, predicate: &mut dyn FnMut(Dot) -> bool) -> bool;

    /// Copies the page.
    fn to_chunk_page(&self) -> ChunkPage;
}

/// What a [scan of the store](crate::Store::walk_pages) does with a [`StoredPage`], after the
/// caller has looked at that page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PageChoice {
    /// Visit the records of the page one by one.
    VisitRecords,
    /// Skip the records of the page.
    Skip,
    /// Skip the records of the page, and end this step of the walk as soon as possible.
    SkipAndPause,
}

/// The records of an unpacked page, in the page's order. The memory is reused for the next page.
#[derive(Default, Debug)]
pub struct PageRecords {
    records: Vec<UnpackedRecord>,
    /// The encoded key and the value of each record, one after the other.
    bytes: Vec<u8>,
    /// See [`PageRecords::are_prebuilt`].
    are_prebuilt: bool,
}

#[derive(Debug)]
struct UnpackedRecord {
    /// Its value is an empty placeholder. The real value is in `bytes`.
    entry: EntryRef<'static>,
    /// The offsets in `bytes` at which the key and the value end.
    key_end: usize,
    value_end: usize,
}

impl PageRecords {
    /// Returns an empty list for the records of [`PrebuiltPages`](crate::PrebuiltPages).
    pub(crate) fn of_prebuilt_pages() -> PageRecords {
        PageRecords { are_prebuilt: true, ..PageRecords::default() }
    }

    /// Returns true if this node has packed the page itself, from these records, rather than
    /// received it from a peer or a file. The store need not validate such a page.
    pub fn are_prebuilt(&self) -> bool {
        self.are_prebuilt
    }

    /// Removes all records.
    pub fn clear(&mut self) {
        self.records.clear();
        self.bytes.clear();
    }

    /// Appends the record whose encoded key consists of the `key_pieces`.
    #[inline]
    pub fn push(&mut self, key_pieces: [&[u8]; 2], entry: &EntryRef<'_>) {
        key_pieces.iter().for_each(|piece| self.bytes.extend_from_slice(piece));
        let key_end = self.bytes.len();
        self.bytes.extend_from_slice(entry.value.unwrap_or_default());
        let entry = EntryRef { value: entry.value.map(|_| &[][..]), ..*entry };
        self.records.push(UnpackedRecord { entry, key_end, value_end: self.bytes.len() });
    }

    /// Returns the encoded key and the entry of each record.
    #[inline]
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&[u8], EntryRef<'_>)> + Clone {
        let mut start = 0;
        self.records.iter().map(move |&UnpackedRecord { ref entry, key_end, value_end }| {
            let key = &self.bytes[start..key_end];
            start = value_end;
            (
                key,
                EntryRef { value: entry.value.map(|_| &self.bytes[key_end..value_end]), ..*entry },
            )
        })
    }

    /// Returns true if no two records have the same dot. Only a faulty peer sends a page with
    /// duplicate dots.
    pub(crate) fn has_distinct_dots(&self) -> bool {
        let dots = || self.records.iter().map(|record| record.entry.dot);
        if dots().is_sorted_by(|one, next| one < next) {
            return true;
        }
        let mut sorted: Vec<Dot> = dots().collect();
        sorted.sort_unstable();
        sorted.is_sorted_by(|one, next| one < next)
    }
}
