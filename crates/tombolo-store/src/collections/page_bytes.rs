//! The borrowed pages of a small collection or of a leaf, on their way into or out of the store.

use crate::page::{Anchor, Kind, Page};
use tombolo_data::encoding::CollectionType;

/// A page of members, and the page of the TTL record if that has the same anchor.
#[derive(Clone, Copy)]
pub(super) struct PageBytes<'a> {
    pub(super) anchor: Anchor,
    pub(super) of: CollectionType,
    pub(super) lifetimes: &'a [u8],
    pub(super) members: &'a [u8],
}

impl PageBytes<'_> {
    pub(super) fn lifetimes(&self) -> Page<'_> {
        Page::new(Kind::Lifetime, &self.anchor, self.lifetimes)
    }

    pub(super) fn members(&self) -> Page<'_> {
        Page::new(Kind::Of(self.of), &self.anchor, self.members)
    }
}
