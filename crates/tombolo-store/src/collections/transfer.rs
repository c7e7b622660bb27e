//! Pages on their way between nodes, through a snapshot file, or from an import.
//!
//! Sending a collection record by record would unpack every row on the sender, and pack it again on
//! the receiver. So a sync sends pages as they lie in memory (`tombolo_core::ChunkPage`). A walk
//! offers an [`OutgoingPage`]: a small collection with its TTL record, or one leaf of a large
//! collection. The receiver validates the bytes as an [`IncomingPage`], and *adopts* the page: it
//! links the page into its own collection unchanged.
//!
//! | part | bytes | content |
//! |---|---|---|
//! | anchor | 24 | origin, sequence number and HLC timestamp, little-endian |
//! | type | 1 | the type of the elements, as in the head of a small collection |
//! | length | 1 | the length of the next part; 0 for a leaf |
//! | TTL record | | the page of the TTL record |
//! | elements | | the page of the elements |
//!
//! # Pages of a large transaction
//!
//! A transaction such as `RESTORE` of a large hash builds its pages before the commit, without the
//! table's lock ([`build_pages`]). The dots and timestamps of the rows are not known yet. But a row
//! stores them only as distances from the anchor of its page, which is the version of the first
//! row. So the rows get consecutive numbers as placeholders, and the commit replaces each anchor
//! without touching a row ([`rebase_page`]). The core then adopts the pages like those of a sync.

use super::large::is_element;
use super::rows::PageBytes;
use super::small::TYPES;
use super::tree::leaf_limit;
use crate::page::{Anchor, Page, PageBuilder, PageKind, RecordAddress, RecordChange};
use std::slice;
use tombolo_core::{
    ChunkPage, Dot, EntryRef, Incarnation, MalformedPage, PageRecords, StoredPage, Timestamp,
};
use tombolo_data::NewRows;
use tombolo_data::encoding::Subkey;

// The longest key and the largest page that may be sent as a page, in bytes. Unpacking a page
// repeats the key for each record, so these limits bound the receiver's memory. A page beyond the
// limits is sent as single records.
const MAX_KEY_BYTES: usize = 1_024;
const MAX_PAGE_BYTES: usize = 16 << 10;

/// The page of a collection that is offered to a sync or a snapshot.
#[derive(Clone, Copy)]
pub(crate) struct OutgoingPage<'a> {
    pub(super) key: &'a [u8],
    pub(super) pages: PageBytes<'a>,
    /// For a leaf, the number of elements in its collection, as far as the sender knows. `None` if
    /// `pages` are a complete small collection.
    pub(super) elements_of_large: Option<usize>,
}

impl OutgoingPage<'_> {
    /// Returns true if a receiver accepts a page of this size.
    pub(super) fn is_within_limits(&self) -> bool {
        self.key.len() <= MAX_KEY_BYTES && self.pages.elements.len() <= MAX_PAGE_BYTES
    }

    /// Number of elements in the page.
    pub(crate) fn len(&self) -> usize {
        self.pages.elements().len()
    }
}

impl StoredPage for OutgoingPage<'_> {
    fn key(&self) -> &[u8] {
        self.key
    }

    fn is_entire_key(&self) -> bool {
        self.elements_of_large.is_none()
    }

    fn elements_of_key(&self) -> usize {
        self.elements_of_large.unwrap_or_else(|| self.len())
    }

    fn ttl_record(&self) -> Box<[u8]> {
        Subkey::ttl(self.key).to_bytes().into()
    }

    fn all_dots(&self, holds: &mut dyn FnMut(Dot) -> bool) -> bool {
        [self.pages.ttl_records(), self.pages.elements()]
            .iter()
            .all(|page| page.all().all(|row| holds(row.version().0.dot)))
    }

    fn to_chunk_page(&self) -> ChunkPage {
        let PageBytes { anchor, of, ttl_records, elements } = self.pages;
        let numbers = encode_anchor(anchor);
        let head = [of as u8, u8::try_from(ttl_records.len()).expect("the head has this length")];
        let records = self.pages.ttl_records().rows() + self.pages.elements().rows();
        ChunkPage {
            key: self.key.into(),
            records: u16::try_from(records).expect("the page is within the limits"),
            is_entire_key: self.is_entire_key(),
            bytes: [numbers.as_flattened(), &head, ttl_records, elements].concat().into(),
        }
    }
}

fn encode_anchor(anchor: Anchor) -> [[u8; 8]; 3] {
    [anchor.origin.0, anchor.seq, anchor.timestamp.0].map(u64::to_le_bytes)
}

/// Gives the rows of a page from [`build_pages`] their real dots and timestamps. `first` is the
/// version of the first row. It becomes the page's anchor, from which the other rows store only
/// their distances.
pub(crate) fn rebase_page(page: &mut ChunkPage, first: &EntryRef<'_>) {
    let numbers = encode_anchor(Anchor::of(first));
    page.bytes[..size_of_val(&numbers)].copy_from_slice(numbers.as_flattened());
}

/// A page from a peer or a file whose structure was validated, so that reading its rows cannot
/// panic.
pub(crate) struct IncomingPage<'a> {
    pub(super) key: &'a [u8],
    pub(super) pages: PageBytes<'a>,
    pub(super) is_entire_key: bool,
}

/// Splits the bytes of `page` into their parts, without validating the parts.
fn split(page: &ChunkPage) -> Option<PageBytes<'_>> {
    let (numbers, rest) = page.bytes.split_at_checked(24)?;
    let [origin, seq, timestamp] =
        <[_; 3]>::try_from(numbers.as_chunks().0).ok()?.map(u64::from_le_bytes);
    let anchor = Anchor { origin: Incarnation(origin), seq, timestamp: Timestamp(timestamp) };
    let ([of, length], rest) = rest.split_first_chunk()?;
    let (ttl_records, elements) = rest.split_at_checked(usize::from(*length))?;
    Some(PageBytes { anchor, of: *TYPES.get(usize::from(*of))?, ttl_records, elements })
}

impl<'a> IncomingPage<'a> {
    /// Validates the structure of `page`.
    pub(crate) fn checked(page: &'a ChunkPage) -> Result<IncomingPage<'a>, MalformedPage> {
        let PageBytes { anchor, of, ttl_records, elements } = split(page).ok_or(MalformedPage)?;
        let rows_in = |kind, bytes| Page::check(kind, &anchor, bytes).ok_or(MalformedPage);
        let is_valid = page.key.len() <= MAX_KEY_BYTES
            && (1..=MAX_PAGE_BYTES).contains(&elements.len())
            && (page.is_entire_key || ttl_records.is_empty())
            && rows_in(PageKind::TtlRecord, ttl_records)? + rows_in(PageKind::Of(of), elements)?
                == usize::from(page.records);
        if is_valid { Ok(IncomingPage::already_checked(page)) } else { Err(MalformedPage) }
    }

    /// Returns the view of a `page` that has passed [`IncomingPage::checked`].
    pub(crate) fn already_checked(page: &'a ChunkPage) -> IncomingPage<'a> {
        let pages = split(page).expect("the page was checked");
        IncomingPage { key: &page.key, pages, is_entire_key: page.is_entire_key }
    }

    /// Replaces the content of `records` by the records of the page. Fails if a sequence number
    /// exceeds the limit that also applies to single records.
    pub(crate) fn unpack(&self, records: &mut PageRecords) -> Result<(), MalformedPage> {
        records.clear();
        // The encoded keys of all records with the same role begin with the same bytes.
        let mut prefix = Vec::new();
        let mut prefix_role = None;
        for row in self.pages.ttl_records().all().chain(self.pages.elements().all()) {
            let record = row.record(self.key);
            if prefix_role.replace(record.role()) != Some(record.role()) {
                Subkey { name: &[], ..record.key() }.encode(&mut prefix);
            }
            let entry = record.entry();
            if entry.dot.seq > Dot::MAX_SEQ {
                return Err(MalformedPage);
            }
            records.push([&prefix, record.key().name], &entry);
        }
        Ok(())
    }

    /// Returns true if the page may be linked into a collection as it is. `records` are its
    /// unpacked records. The page must be [editable](Page::is_editable), have at most one version
    /// of the TTL record, and have no tombstones or reset counter shards. Pages that this node has
    /// built itself are trusted.
    pub(super) fn is_adoptable(&self, records: &PageRecords) -> bool {
        debug_assert!(!records.are_prebuilt() || self.is_valid_for(records));
        records.are_prebuilt() || self.is_valid_for(records)
    }

    fn is_valid_for(&self, records: &PageRecords) -> bool {
        let ttl_records = self.pages.ttl_records();
        let mut parts = subkeys_of(records);
        ttl_records.rows() <= 1
            && ttl_records.is_editable(&mut parts)
            && self.pages.elements().is_editable(&mut parts)
            && subkeys_of(records).all(|(subkey, entry)| is_element(subkey.role, entry.value))
    }
}

/// Returns the unpacked `records` of a page, with their keys parsed as subkeys.
#[inline]
pub(super) fn subkeys_of(
    records: &PageRecords,
) -> impl Iterator<Item = (Subkey<'_>, EntryRef<'_>)> + Clone {
    records.iter().map(|(key, entry)| (Subkey::parse(key).expect("a page has parts"), entry))
}

/// Packs the elements of a large transaction into full leaves, before the commit. `rows` must be in
/// the order in which pages sort their elements. Their dots and timestamps are placeholders until
/// [`rebase_page`].
pub(crate) fn build_pages(rows: NewRows<'_, '_>) -> Vec<ChunkPage> {
    let NewRows { key, of, origin, meta, elements } = rows;
    let finish = |builder: PageBuilder| {
        let (anchor, elements) = builder.into_bytes();
        let pages = PageBytes { anchor, of, ttl_records: &[], elements: &elements };
        let elements_of_large = Some(pages.elements().len());
        OutgoingPage { key, pages, elements_of_large }.to_chunk_page()
    };
    let limit = leaf_limit(PageKind::Of(of));
    let mut pages = Vec::new();
    let mut open: Option<PageBuilder> = None;
    for ((name, value), number) in elements.zip(0..) {
        let address = RecordAddress::of(Subkey::element(of, key, name));
        debug_assert_eq!(address.sort_key.order, of.page_order(name), "the elements are in order");
        let dot = Dot { origin, seq: number };
        let version =
            EntryRef { dot, timestamp: Timestamp(number), meta, expires: None, value: Some(value) };
        let change = RecordChange::new(&address, slice::from_ref(&version));
        if !open.as_mut().is_some_and(|page| page.try_push(&change, limit)) {
            pages.extend(open.replace(PageBuilder::beginning_with(&change, limit)).map(finish));
        }
    }
    pages.extend(open.map(finish));
    pages
}
