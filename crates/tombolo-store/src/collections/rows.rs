//! Reads sorted rows in the same way from a small or a large collection.
//!
//! A small collection is one page, and a large one consists of [`Tree`]s of pages. [`Rows`] hides
//! that difference: it finds the page for a sort key or a *rank*, an element's index in sort order.
//! A [`RowCursor`] continues from one page to the next. For example, `LRANGE q 100 199` descends
//! the tree once for rank 100, and again only when it reaches the end of a leaf.
//!
//! Throughout this module, an element is represented by its first row, from which [`RowRef::rows`]
//! reaches the others.

use super::tree::Tree;
use crate::page::{self, Anchor, Page, PageKind, RecordAddress, RowRef, SortKey, elements_in};
use crate::record::Record;
use crate::walk::note_visits;
use std::iter;
use std::ops::Range;
use tombolo_core::EntryRef;
use tombolo_data::CollectionRecord;
use tombolo_data::encoding::CollectionType;

/// A read-only view of one sorted sequence in a collection, whether that sequence is stored in a
/// single page or in a [`Tree`] of pages.
///
/// A collection keeps several such sequences apart, and `kind` says which one this is: for example
/// the fields of a hash, the versions of its TTL record, or its range tombstones. The elements are
/// in the order of their [`SortKey`]. A *row* is one stored version, so a field that nodes A and B
/// have set concurrently is one element with two rows.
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

    /// Leaves out the first `count` elements of a single page. Has no effect on a tree.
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

    /// Number of elements.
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

    /// Returns false if it is known without a search that no row is a counter shard that holds
    /// increments of a hash field or of a score.
    #[inline]
    pub(super) fn may_have_increments(self) -> bool {
        !matches!(self.source, RowSource::Page { bytes, .. } if !page::may_have_increments(bytes))
    }

    /// Returns the page in which the element at `sort_key` is or would be. `pass` gets the size of
    /// each subtree that is skipped, so the sum of its arguments is the rank of the page's first
    /// element.
    #[inline(always)]
    fn page_for(self, sort_key: SortKey<'_>, pass: impl FnMut(usize)) -> Page<'a> {
        let RowSource::Tree(tree) = self.source else { return self.page(None) };
        self.page(tree.leaf_for(sort_key, pass))
    }

    /// Returns the page with the element that has `rank`, and changes `rank` to the element's rank
    /// within that page.
    #[inline(always)]
    pub(super) fn page_at(self, rank: &mut usize) -> Page<'a> {
        let RowSource::Tree(tree) = self.source else { return self.page(None) };
        let found = tree.leaf_at(*rank);
        *rank = found.map_or(0, |(_, within)| within);
        self.page(found.map(|(leaf, _)| leaf))
    }

    /// Returns the page of `leaf`. Without a leaf, returns the single page, or an empty page for an
    /// empty tree.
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

    /// Calls `inspect` with the element at `sort_key`, if it is there.
    #[inline(always)]
    pub(super) fn get<R>(
        self,
        sort_key: SortKey<'_>,
        inspect: impl FnOnce(RowRef<'a>) -> R,
    ) -> Option<R> {
        Some(inspect(self.page_for(sort_key, |_| ()).element(sort_key)?))
    }

    /// Calls `inspect` with the element that has `rank`, which must exist.
    #[inline(always)]
    pub(super) fn nth<R>(self, mut rank: usize, inspect: impl FnOnce(RowRef<'a>) -> R) -> R {
        let page = self.page_at(&mut rank);
        inspect(page.row(rank))
    }

    /// Passes the elements with these ranks to `visit`, until it returns false.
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

    /// Passes the versions of the record at `address` to `visit`.
    pub(super) fn versions(self, address: &RecordAddress<'_>, visit: &mut dyn FnMut(EntryRef<'_>)) {
        self.get(address.sort_key, |element| {
            element.each_of(address, |row| row.with_entry(|version| visit(*version)));
        });
    }

    /// Unpacks every row into its record's key and its version. `key` is the key of the collection.
    pub(super) fn records(self, key: &'a [u8]) -> impl Iterator<Item = CollectionRecord<'a>> {
        self.records_in(key, 0..usize::MAX)
    }

    /// Like [`Rows::records`], for the elements with these ranks.
    pub(super) fn records_in(
        self,
        key: &'a [u8],
        ranks: Range<usize>,
    ) -> impl Iterator<Item = CollectionRecord<'a>> {
        let read = move |element: RowRef<'a>| {
            let further: Vec<_> = element.rows().skip(1).map(|row| row.record(key)).collect();
            iter::once(element.record(key)).chain(further)
        };
        self.range(ranks, read).flatten()
    }

    /// Returns a cursor before the first element that does not sort before `sort_key`.
    pub(super) fn from(self, sort_key: SortKey<'_>) -> RowCursor<'a> {
        let mut before = 0;
        let page = self.page_for(sort_key, |len| before += len);
        let within = page.rank(sort_key);
        RowCursor { rows: self, page, within, rank: before + within }
    }

    /// Number of elements before `sort_key`.
    pub(super) fn rank(self, sort_key: SortKey<'_>) -> usize {
        let mut before = 0;
        let page = self.page_for(sort_key, |len| before += len);
        before + page.rank(sort_key)
    }

    /// Returns true if no element lies between the first and the last element of `page`, inclusive.
    /// `page` must have elements.
    pub(super) fn has_gap_for(self, page: &Page<'_>) -> bool {
        let next = page.row(0).with_sort_key(|first| self.from(first).element());
        next.is_none_or(|next| next.follows(&page.row(page.len() - 1)))
    }

    /// Returns a cursor before the element with `rank`, or at the end if there is no such element.
    #[inline]
    pub(super) fn at(self, rank: usize) -> RowCursor<'a> {
        let len = self.len();
        let mut within = rank.min(len.saturating_sub(1));
        let page = self.page_at(&mut within);
        let within = if rank < len { within } else { page.len() };
        RowCursor { rows: self, page, within, rank: rank.min(len) }
    }

    /// Returns the results of `read` for the elements with these ranks, in their order.
    #[inline]
    pub(super) fn range<T>(
        self,
        ranks: Range<usize>,
        mut read: impl FnMut(RowRef<'a>) -> T,
    ) -> impl Iterator<Item = T> {
        self.map_ranks(ranks, move |page, rank| read(page.row(rank)))
    }

    /// Like [`Rows::range`], in reverse order.
    #[inline]
    pub(super) fn range_back<T>(
        self,
        ranks: Range<usize>,
        mut read: impl FnMut(RowRef<'a>) -> T,
    ) -> impl Iterator<Item = T> {
        self.map_ranks_back(ranks, move |page, rank| read(page.row(rank)))
    }

    /// Like [`Rows::range`], but `read` gets each element's page and its rank in that page, and
    /// parses the row itself.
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

    /// Like [`Rows::map_ranks`], in reverse order.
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

    /// Returns the results of `read` for all elements.
    #[inline]
    pub(super) fn all<T>(self, read: impl FnMut(RowRef<'a>) -> T) -> impl Iterator<Item = T> {
        self.range(0..usize::MAX, read)
    }
}

#[derive(Clone, Copy)]
enum RowSource<'a> {
    /// A single page, without its first `skipped` elements.
    Page {
        anchor: &'a Anchor,
        bytes: &'a [u8],
        skipped: usize,
    },
    Tree(&'a Tree),
}

/// A position between two elements of [`Rows`]. It keeps the current page, so moving to a neighbour
/// usually needs no search.
pub(super) struct RowCursor<'a> {
    rows: Rows<'a>,
    page: Page<'a>,
    /// Number of elements before the cursor in `page`.
    within: usize,
    /// Number of elements before the cursor in all pages.
    rank: usize,
}

impl<'a> RowCursor<'a> {
    /// Returns the element after the cursor, without advancing.
    #[inline(always)]
    pub(super) fn element(&mut self) -> Option<RowRef<'a>> {
        self.has_element().then(|| self.page.row(self.within))
    }

    /// Returns true if an element follows the cursor. At the end of a page, moves to the next page
    /// first.
    #[inline(always)]
    fn has_element(&mut self) -> bool {
        if self.within == self.page.len() && self.rank < self.rows.len() {
            self.turn(self.rank);
        }
        self.within < self.page.len()
    }

    /// Returns the next leaf of a tree, if the cursor is exactly at its beginning.
    pub(super) fn leaf(&mut self) -> Option<&'a Record> {
        let RowSource::Tree(tree) = self.rows.source else { return None };
        (self.has_element() && self.within == 0).then_some(())?;
        tree.leaf_at(self.rank).map(|(leaf, _)| leaf)
    }

    /// Advances over the entire leaf that [`RowCursor::leaf`] has returned.
    pub(super) fn skip_leaf(&mut self) {
        note_visits(1);
        self.within = self.page.len();
        self.rank += self.page.len();
    }

    /// Advances over the element that [`RowCursor::element`] has returned.
    #[inline(always)]
    pub(super) fn advance(&mut self) {
        note_visits(1);
        self.within += 1;
        self.rank += 1;
    }

    /// Goes back over an element, which must exist.
    #[inline]
    fn retreat(&mut self) {
        note_visits(1);
        self.rank -= 1;
        match self.within.checked_sub(1) {
            Some(previous) => self.within = previous,
            None => self.turn(self.rank),
        }
    }

    /// Goes to the page of the element with `rank`.
    #[cold]
    fn turn(&mut self, rank: usize) {
        *self = self.rows.at(rank);
    }
}

/// The borrowed pages of a small collection or of one leaf, on their way into or out of the store.
/// Both pages count their dots and timestamps from `anchor`, and `ttl_records` is empty for a leaf.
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
