//! Builds the pages of a transaction before its commit, without the table's lock.
//!
//! The dots and timestamps of the rows are not known before the commit. But a row stores them only
//! as distances from the anchor of its page, which is the version of the first row. So the rows get
//! consecutive numbers as placeholders, and the commit replaces each anchor without touching a row.
//! The core then adopts the pages like those of a sync (`tombolo_core::PrebuiltPages`).

use super::page_bytes::PageBytes;
use super::transfer::OutgoingPage;
use super::tree::leaf_limit;
use crate::page::{Address, Builder, Change, Kind};
use std::slice;
use tombolo_core::{ChunkPage, Dot, EntryRef, Stamp, StoredPage};
use tombolo_data::NewRows;
use tombolo_data::encoding::PartKey;

/// Packs `rows` into full leaves.
pub(crate) fn build_pages(rows: NewRows<'_, '_>) -> Vec<ChunkPage> {
    let NewRows { key, of, origin, mark, members } = rows;
    let finish = |builder: Builder| {
        let (anchor, members) = builder.into_bytes();
        let pages = PageBytes { anchor, of, lifetimes: &[], members: &members };
        let members_of_large = Some(pages.members().len());
        OutgoingPage { key, pages, members_of_large }.to_chunk_page()
    };
    let limit = leaf_limit(Kind::Of(of));
    let mut pages = Vec::new();
    let mut open: Option<Builder> = None;
    for ((name, value), number) in members.zip(0..) {
        let address = Address::of(PartKey::member(of, key, name));
        debug_assert_eq!(address.spot.order, of.page_order(name), "the members are in order");
        let dot = Dot { origin, seq: number };
        let version =
            EntryRef { dot, stamp: Stamp(number), mark, expires: None, value: Some(value) };
        let change = Change::new(&address, slice::from_ref(&version));
        if !open.as_mut().is_some_and(|page| page.try_push(&change, limit)) {
            pages.extend(open.replace(Builder::beginning_with(&change, limit)).map(finish));
        }
    }
    pages.extend(open.map(finish));
    pages
}
