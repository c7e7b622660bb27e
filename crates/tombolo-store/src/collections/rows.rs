//! Reading sorted members, whether they lie in one page or in a tree.
//!
//! A small collection is one page, and a large one is a [`Tree`] of pages. [`Rows`] hides that
//! difference from readers: it finds the page for a name or a rank, and a [`RowCursor`] continues
//! from one page to the next.
//!
//! The borrowed pages of a small collection or of a leaf, on their way into or out of the store.

use super::tree::Tree;
use crate::page::{self, Anchor, Page, PageKind, RecordAddress, RowRef, SortKey, elements_in};
use crate::record::Record;
use crate::walk::note_visits;
use std::iter;
use std::ops::Range;
use tombolo_core::EntryRef;
use tombolo_data::CollectionRecord;
use tombolo_data::encoding::CollectionType;

/// The members of one kind, in the order of their [`SortKey`].
#[derive(Clone, Copy)]
pub(super) struct Rows<'a> {
    pub(super) kind: PageKind,
    source: RowSource<'a>,
}

impl<'a> Rows<'a> {
    #[inline]
    pub(super) fn in_page(kind: PageKind, anchor: &'a Anchor, bytes: &'a [u8]) -> Rows<'a> {
        Rows { kind, source: RowSource::Page { anchor, bytes, skipped: 0 } }
    }

    /// Leaves out the first `count` members of a page.
    #[inline(always)]
    pub(super) fn without_first(mut self, count: usize) -> Rows<'a> {
        if let RowSource::Page { skipped, .. } = &mut self.source {
            *skipped = count;
        }
        self
    }

    #[inline]
    pub(super) fn in_tree(kind: PageKind, tree: &'a Tree) -> Rows<'a> {
        Rows { kind, source: RowSource::Tree(tree) }
    }

    /// Number of members.
    #[inline]
    pub(super) fn len(self) -> usize {
        match self.source {
            RowSource::Page { bytes, skipped, .. } => elements_in(bytes) - skipped,
            RowSource::Tree(tree) => tree.len(),
        }
    }

    /// Returns false if it is known without a search that no row has an expiry.
    #[inline]
    pub(super) fn may_expire(self) -> bool {
        !matches!(self.source, RowSource::Page { bytes, .. } if !page::may_expire(bytes))
    }

    /// Returns false if it is known without a search that no row holds increments.
    #[inline]
    pub(super) fn may_have_increments(self) -> bool {
        !matches!(self.source, RowSource::Page { bytes, .. } if !page::may_have_increments(bytes))
    }

    /// The page in which the member at `sort_key` is or would be. Calls `pass` with numbers that
    /// add up to that of the members in earlier pages.
    #[inline(always)]
    fn page_for(self, sort_key: SortKey<'_>, pass: impl FnMut(usize)) -> Page<'a> {
        let RowSource::Tree(tree) = self.source else { return self.page(None) };
        self.page(tree.leaf_for(sort_key, pass))
    }

    /// The page with the member that has `rank`. Makes `rank` the member's rank in that page.
    #[inline(always)]
    pub(super) fn page_at(self, rank: &mut usize) -> Page<'a> {
        let RowSource::Tree(tree) = self.source else { return self.page(None) };
        let found = tree.leaf_at(*rank);
        *rank = found.map_or(0, |(_, within)| within);
        self.page(found.map(|(leaf, _)| leaf))
    }

    /// The page of a leaf, or else the only page. That of an empty tree has no rows.
    #[inline(always)]
    fn page(self, leaf: Option<&'a Record>) -> Page<'a> {
        let (anchor, bytes, skipped) = match (leaf, self.source) {
            (Some(leaf), _) => (leaf.anchor(), leaf.value(), 0),
            (None, RowSource::Page { anchor, bytes, skipped }) => (anchor, bytes, skipped),
            (None, RowSource::Tree(_)) => (&Anchor::NONE, &[][..], 0),
        };
        let page = Page::new(self.kind, anchor, bytes);
        if skipped == 0 { page } else { page.without_first(skipped) }
    }

    /// Calls `inspect` with the member at `sort_key`, if it is there.
    #[inline(always)]
    pub(super) fn get<R>(
        self,
        sort_key: SortKey<'_>,
        inspect: impl FnOnce(RowRef<'a>) -> R,
    ) -> Option<R> {
        Some(inspect(self.page_for(sort_key, |_| ()).element(sort_key)?))
    }

    /// Calls `inspect` with the member that has `rank`, which must exist.
    #[inline(always)]
    pub(super) fn nth<R>(self, mut rank: usize, inspect: impl FnOnce(RowRef<'a>) -> R) -> R {
        let page = self.page_at(&mut rank);
        inspect(page.row(rank))
    }

    /// Passes the members with these ranks to `visit`, until it returns false.
    #[inline(always)]
    pub(super) fn each(self, ranks: Range<usize>, mut visit: impl FnMut(RowRef<'a>) -> bool) {
        let end = ranks.end.min(self.len());
        let mut rank = ranks.start;
        while rank < end {
            let mut within = rank;
            let page = self.page_at(&mut within);
            for within in within..page.len().min(within + end - rank) {
                note_visits(1);
                rank += 1;
                if !visit(page.row(within)) {
                    return;
                }
            }
        }
    }

    /// Passes the events of the record at `address` to `visit`.
    pub(super) fn versions(self, address: &RecordAddress<'_>, visit: &mut dyn FnMut(EntryRef<'_>)) {
        self.get(address.sort_key, |element| {
            element.each_of(address, |row| row.with_entry(|version| visit(*version)));
        });
    }

    /// Returns the record and the event of each row, in the collection `key`.
    pub(super) fn parts(self, key: &'a [u8]) -> impl Iterator<Item = CollectionRecord<'a>> {
        self.parts_in(key, 0..usize::MAX)
    }

    /// Does the same as [`Rows::parts`] for the members with these ranks.
    pub(super) fn parts_in(
        self,
        key: &'a [u8],
        ranks: Range<usize>,
    ) -> impl Iterator<Item = CollectionRecord<'a>> {
        let read = move |element: RowRef<'a>| {
            let further: Vec<_> = element.rows().skip(1).map(|row| row.part(key)).collect();
            iter::once(element.part(key)).chain(further)
        };
        self.range(ranks, read).flatten()
    }

    /// Returns the place before the first member at `sort_key` or after it.
    pub(super) fn from(self, sort_key: SortKey<'_>) -> RowCursor<'a> {
        let mut before = 0;
        let page = self.page_for(sort_key, |len| before += len);
        let within = page.rank(sort_key);
        RowCursor { rows: self, page, within, rank: before + within }
    }

    /// Number of members before `sort_key`.
    pub(super) fn rank(self, sort_key: SortKey<'_>) -> usize {
        let mut before = 0;
        let page = self.page_for(sort_key, |len| before += len);
        before + page.rank(sort_key)
    }

    /// Returns true if no member lies in the range from the first to the last member of `page`.
    pub(super) fn has_gap_for(self, page: &Page<'_>) -> bool {
        let next = page.row(0).with_sort_key(|first| self.from(first).element());
        next.is_none_or(|next| next.follows(&page.row(page.len() - 1)))
    }

    /// Returns the place before the member with `rank`, or the end.
    #[inline]
    pub(super) fn at(self, rank: usize) -> RowCursor<'a> {
        let len = self.len();
        let mut within = rank.min(len.saturating_sub(1));
        let page = self.page_at(&mut within);
        let within = if rank < len { within } else { page.len() };
        RowCursor { rows: self, page, within, rank: rank.min(len) }
    }

    /// Returns the results of `read` for the members with these ranks, in their order.
    #[inline]
    pub(super) fn range<T>(
        self,
        ranks: Range<usize>,
        mut read: impl FnMut(RowRef<'a>) -> T,
    ) -> impl Iterator<Item = T> {
        self.map_ranks(ranks, move |page, rank| read(page.row(rank)))
    }

    /// Does the same as [`Rows::range`] from the last member to the first.
    #[inline]
    pub(super) fn range_back<T>(
        self,
        ranks: Range<usize>,
        mut read: impl FnMut(RowRef<'a>) -> T,
    ) -> impl Iterator<Item = T> {
        self.map_ranks_back(ranks, move |page, rank| read(page.row(rank)))
    }

    /// Does [`Rows::range`], but passes the page of each member and its rank there.
    #[inline]
    pub(super) fn map_ranks<T>(
        self,
        ranks: Range<usize>,
        mut read: impl FnMut(&Page<'a>, usize) -> T,
    ) -> impl Iterator<Item = T> {
        let mut cursor = self.at(ranks.start);
        iter::from_fn(move || {
            (cursor.rank < ranks.end && cursor.has_element()).then_some(())?;
            cursor.advance();
            Some(read(&cursor.page, cursor.within - 1))
        })
    }

    /// Does the same as [`Rows::map_ranks`] from the last member to the first.
    #[inline]
    pub(super) fn map_ranks_back<T>(
        self,
        ranks: Range<usize>,
        mut read: impl FnMut(&Page<'a>, usize) -> T,
    ) -> impl Iterator<Item = T> {
        let mut cursor = self.at(ranks.end);
        iter::from_fn(move || {
            (cursor.rank > ranks.start).then(|| cursor.retreat())?;
            Some(read(&cursor.page, cursor.within))
        })
    }

    /// Returns the results of `read` for all members.
    #[inline]
    pub(super) fn all<T>(self, read: impl FnMut(RowRef<'a>) -> T) -> impl Iterator<Item = T> {
        self.range(0..usize::MAX, read)
    }
}

#[derive(Clone, Copy)]
enum RowSource<'a> {
    /// A page without some of its first members.
    Page {
        anchor: &'a Anchor,
        bytes: &'a [u8],
        skipped: usize,
    },
    Tree(&'a Tree),
}

/// A place among [`Rows`], from which their members are read one after the other.
pub(super) struct RowCursor<'a> {
    rows: Rows<'a>,
    page: Page<'a>,
    /// The number of members before the place in `page`.
    within: usize,
    /// The number of members before the place.
    rank: usize,
}

impl<'a> RowCursor<'a> {
    /// The member after the place.
    #[inline(always)]
    pub(super) fn element(&mut self) -> Option<RowRef<'a>> {
        self.has_element().then(|| self.page.row(self.within))
    }

    /// Returns true if a member follows the place, and goes to its page.
    #[inline(always)]
    fn has_element(&mut self) -> bool {
        if self.within == self.page.len() && self.rank < self.rows.len() {
            self.turn(self.rank);
        }
        self.within < self.page.len()
    }

    /// Returns the leaf that begins at the place, if one does.
    pub(super) fn leaf(&mut self) -> Option<&'a Record> {
        let RowSource::Tree(tree) = self.rows.source else { return None };
        (self.has_element() && self.within == 0).then_some(())?;
        tree.leaf_at(self.rank).map(|(leaf, _)| leaf)
    }

    /// Passes all members of the leaf that [`RowCursor::leaf`] has returned.
    pub(super) fn skip_leaf(&mut self) {
        note_visits(1);
        self.within = self.page.len();
        self.rank += self.page.len();
    }

    /// Passes the member that [`RowCursor::element`] has returned.
    #[inline(always)]
    pub(super) fn advance(&mut self) {
        note_visits(1);
        self.within += 1;
        self.rank += 1;
    }

    /// Goes back over a member, which must exist.
    #[inline]
    fn retreat(&mut self) {
        note_visits(1);
        self.rank -= 1;
        match self.within.checked_sub(1) {
            Some(previous) => self.within = previous,
            None => self.turn(self.rank),
        }
    }

    /// Goes to the page of the member with `rank`.
    #[cold]
    fn turn(&mut self, rank: usize) {
        *self = self.rows.at(rank);
    }
}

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
