//! The borrowed pages of a small collection or of a leaf, on their way into or out of the store.

use crate::page::{Anchor, Page, PageKind};
use tombolo_data::encoding::CollectionType;

/// A page of members, and the page of the TTL record if that has the same anchor.
#[derive(Clone, Copy)]
pub(super) struct PageBytes<'a> {
    pub(super) anchor: Anchor,
    pub(super) of: CollectionType,
    pub(super) ttl_records: &'a [u8],
    pub(super) elements: &'a [u8],
}

impl PageBytes<'_> {
    pub(super) fn ttl_records(&self) -> Page<'_> {
        Page::new(PageKind::TtlRecord, &self.anchor, self.ttl_records)
    }

    pub(super) fn elements(&self) -> Page<'_> {
        Page::new(PageKind::Of(self.of), &self.anchor, self.elements)
    }
}
