//! Builds the pages of a transaction before its commit, without the table's lock.
//!
//! The dots and timestamps of the rows are not known before the commit. But a row stores them only
//! as distances from the anchor of its page, which is the version of the first row. So the rows get
//! consecutive numbers as placeholders, and the commit replaces each anchor without touching a row.
//! The core then adopts the pages like those of a sync (`tombolo_core::PrebuiltPages`).

use super::page_bytes::PageBytes;
use super::transfer::OutgoingPage;
use super::tree::leaf_limit;
use crate::page::{PageBuilder, PageKind, RecordAddress, RecordChange};
use std::slice;
use tombolo_core::{ChunkPage, Dot, EntryRef, Stamp, StoredPage};
use tombolo_data::NewRows;
use tombolo_data::encoding::PartKey;

/// Packs `rows` into full leaves.
pub(crate) fn build_pages(rows: NewRows<'_, '_>) -> Vec<ChunkPage> {
    let NewRows { key, of, origin, mark, members: elements } = rows;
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
        let address = RecordAddress::of(PartKey::member(of, key, name));
        debug_assert_eq!(address.sort_key.order, of.page_order(name), "the members are in order");
        let dot = Dot { origin, seq: number };
        let version =
            EntryRef { dot, stamp: Stamp(number), mark, expires: None, value: Some(value) };
        let change = RecordChange::new(&address, slice::from_ref(&version));
        if !open.as_mut().is_some_and(|page| page.try_push(&change, limit)) {
            pages.extend(open.replace(PageBuilder::beginning_with(&change, limit)).map(finish));
        }
    }
    pages.extend(open.map(finish));
    pages
}
