//! Reading sorted members, whether they lie in one page or in a tree.
//!
//! A small collection is one page, and a large one is a [`Tree`] of pages. [`Rows`] hides that
//! difference from readers: it finds the page for a name or a rank, and a [`Cursor`] continues from
//! one page to the next.

use super::tree::Tree;
use crate::page::{self, Address, Anchor, Kind, Page, RowRef, Spot, members_in};
use crate::record::Record;
use crate::visits::note_visits;
use std::iter;
use std::ops::Range;
use tombolo_core::EntryRef;
use tombolo_data::Part;

/// The members of one kind, in the order of their [`Spot`].
#[derive(Clone, Copy)]
pub(super) struct Rows<'a> {
    pub(super) kind: Kind,
    source: Source<'a>,
}

#[derive(Clone, Copy)]
enum Source<'a> {
    /// A page without some of its first members.
    Page {
        anchor: &'a Anchor,
        bytes: &'a [u8],
        skipped: usize,
    },
    Tree(&'a Tree),
}

/// A place among [`Rows`], from which their members are read one after the other.
pub(super) struct Cursor<'a> {
    rows: Rows<'a>,
    page: Page<'a>,
    /// The number of members before the place in `page`.
    within: usize,
    /// The number of members before the place.
    rank: usize,
}

impl<'a> Rows<'a> {
    #[inline]
    pub(super) fn in_page(kind: Kind, anchor: &'a Anchor, bytes: &'a [u8]) -> Rows<'a> {
        Rows { kind, source: Source::Page { anchor, bytes, skipped: 0 } }
    }

    /// Leaves out the first `count` members of a page.
    #[inline(always)]
    pub(super) fn without_first(mut self, count: usize) -> Rows<'a> {
        if let Source::Page { skipped, .. } = &mut self.source {
            *skipped = count;
        }
        self
    }

    #[inline]
    pub(super) fn in_tree(kind: Kind, tree: &'a Tree) -> Rows<'a> {
        Rows { kind, source: Source::Tree(tree) }
    }

    /// Number of members.
    #[inline]
    pub(super) fn len(self) -> usize {
        match self.source {
            Source::Page { bytes, skipped, .. } => members_in(bytes) - skipped,
            Source::Tree(tree) => tree.len(),
        }
    }

    /// Returns false if it is known without a search that no row has an expiry.
    #[inline]
    pub(super) fn may_expire(self) -> bool {
        !matches!(self.source, Source::Page { bytes, .. } if !page::may_expire(bytes))
    }

    /// Returns false if it is known without a search that no row holds increments.
    #[inline]
    pub(super) fn may_have_increments(self) -> bool {
        !matches!(self.source, Source::Page { bytes, .. } if !page::may_have_increments(bytes))
    }

    /// The page in which the member at `spot` is or would be. Calls `pass` with numbers that add up
    /// to that of the members in earlier pages.
    #[inline(always)]
    pub(super) fn page_for(self, spot: Spot<'_>, pass: impl FnMut(usize)) -> Page<'a> {
        let Source::Tree(tree) = self.source else { return self.page(None) };
        self.page(tree.leaf_for(spot, pass))
    }

    /// The page with the member that has `rank`. Makes `rank` the member's rank in that page.
    #[inline(always)]
    pub(super) fn page_at(self, rank: &mut usize) -> Page<'a> {
        let Source::Tree(tree) = self.source else { return self.page(None) };
        let found = tree.leaf_at(*rank);
        *rank = found.map_or(0, |(_, within)| within);
        self.page(found.map(|(leaf, _)| leaf))
    }

    /// The page of a leaf, or else the only page. That of an empty tree has no rows.
    #[inline(always)]
    fn page(self, leaf: Option<&'a Record>) -> Page<'a> {
        let (anchor, bytes, skipped) = match (leaf, self.source) {
            (Some(leaf), _) => (leaf.anchor(), leaf.value(), 0),
            (None, Source::Page { anchor, bytes, skipped }) => (anchor, bytes, skipped),
            (None, Source::Tree(_)) => (&Anchor::NONE, &[][..], 0),
        };
        let page = Page::new(self.kind, anchor, bytes);
        if skipped == 0 { page } else { page.without_first(skipped) }
    }

    /// Calls `look` with the member at `spot`, if it is there.
    #[inline(always)]
    pub(super) fn get<R>(self, spot: Spot<'_>, look: impl FnOnce(RowRef<'a>) -> R) -> Option<R> {
        Some(look(self.page_for(spot, |_| ()).member(spot)?))
    }

    /// Calls `look` with the member that has `rank`, which must exist.
    #[inline(always)]
    pub(super) fn nth<R>(self, mut rank: usize, look: impl FnOnce(RowRef<'a>) -> R) -> R {
        let page = self.page_at(&mut rank);
        look(page.row(rank))
    }

    /// Passes the members with these ranks to `see`, until it returns false.
    #[inline(always)]
    pub(super) fn each(self, ranks: Range<usize>, mut see: impl FnMut(RowRef<'a>) -> bool) {
        let end = ranks.end.min(self.len());
        let mut rank = ranks.start;
        while rank < end {
            let mut within = rank;
            let page = self.page_at(&mut within);
            for within in within..page.len().min(within + end - rank) {
                note_visits(1);
                rank += 1;
                if !see(page.row(within)) {
                    return;
                }
            }
        }
    }

    /// Passes the events of the record at `address` to `see`.
    pub(super) fn events(self, address: &Address<'_>, see: &mut dyn FnMut(EntryRef<'_>)) {
        self.get(address.spot, |member| {
            member.each_of(address, |row| row.with_entry(|event| see(*event)));
        });
    }

    /// Returns the record and the event of each row, in the collection `key`.
    pub(super) fn parts(self, key: &'a [u8]) -> impl Iterator<Item = Part<'a>> {
        self.parts_in(key, 0..usize::MAX)
    }

    /// Does the same as [`Rows::parts`] for the members with these ranks.
    pub(super) fn parts_in(
        self,
        key: &'a [u8],
        ranks: Range<usize>,
    ) -> impl Iterator<Item = Part<'a>> {
        let read = move |member: RowRef<'a>| {
            let further: Vec<_> = member.rows().skip(1).map(|row| row.part(key)).collect();
            iter::once(member.part(key)).chain(further)
        };
        self.range(ranks, read).flatten()
    }

    /// Returns the place before the first member at `spot` or after it.
    pub(super) fn from(self, spot: Spot<'_>) -> Cursor<'a> {
        let mut before = 0;
        let page = self.page_for(spot, |len| before += len);
        let within = page.rank(spot);
        Cursor { rows: self, page, within, rank: before + within }
    }

    /// Number of members before `spot`.
    pub(super) fn rank(self, spot: Spot<'_>) -> usize {
        let mut before = 0;
        let page = self.page_for(spot, |len| before += len);
        before + page.rank(spot)
    }

    /// Returns true if no member lies in the range from the first to the last member of `page`.
    pub(super) fn has_gap_for(self, page: &Page<'_>) -> bool {
        let next = page.row(0).with_spot(|first| self.from(first).member());
        next.is_none_or(|next| next.follows(&page.row(page.len() - 1)))
    }

    /// Returns the place before the member with `rank`, or the end.
    #[inline]
    pub(super) fn at(self, rank: usize) -> Cursor<'a> {
        let len = self.len();
        let mut within = rank.min(len.saturating_sub(1));
        let page = self.page_at(&mut within);
        let within = if rank < len { within } else { page.len() };
        Cursor { rows: self, page, within, rank: rank.min(len) }
    }

    /// Returns the results of `read` for the members with these ranks, in their order.
    #[inline]
    pub(super) fn range<T>(
        self,
        ranks: Range<usize>,
        mut read: impl FnMut(RowRef<'a>) -> T,
    ) -> impl Iterator<Item = T> {
        self.places(ranks, move |page, rank| read(page.row(rank)))
    }

    /// Does the same as [`Rows::range`] from the last member to the first.
    #[inline]
    pub(super) fn range_back<T>(
        self,
        ranks: Range<usize>,
        mut read: impl FnMut(RowRef<'a>) -> T,
    ) -> impl Iterator<Item = T> {
        self.places_back(ranks, move |page, rank| read(page.row(rank)))
    }

    /// Does [`Rows::range`], but passes the page of each member and its rank there.
    #[inline]
    pub(super) fn places<T>(
        self,
        ranks: Range<usize>,
        mut read: impl FnMut(&Page<'a>, usize) -> T,
    ) -> impl Iterator<Item = T> {
        let mut cursor = self.at(ranks.start);
        iter::from_fn(move || {
            (cursor.rank < ranks.end && cursor.has_member()).then_some(())?;
            cursor.advance();
            Some(read(&cursor.page, cursor.within - 1))
        })
    }

    /// Does the same as [`Rows::places`] from the last member to the first.
    #[inline]
    pub(super) fn places_back<T>(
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

impl<'a> Cursor<'a> {
    /// The member after the place.
    #[inline(always)]
    pub(super) fn member(&mut self) -> Option<RowRef<'a>> {
        self.has_member().then(|| self.page.row(self.within))
    }

    /// Returns true if a member follows the place, and goes to its page.
    #[inline(always)]
    fn has_member(&mut self) -> bool {
        if self.within == self.page.len() && self.rank < self.rows.len() {
            self.turn(self.rank);
        }
        self.within < self.page.len()
    }

    /// Returns the leaf that begins at the place, if one does.
    pub(super) fn leaf(&mut self) -> Option<&'a Record> {
        let Source::Tree(tree) = self.rows.source else { return None };
        (self.has_member() && self.within == 0).then_some(())?;
        tree.leaf_at(self.rank).map(|(leaf, _)| leaf)
    }

    /// Passes all members of the leaf that [`Cursor::leaf`] has returned.
    pub(super) fn skip_leaf(&mut self) {
        note_visits(1);
        self.within = self.page.len();
        self.rank += self.page.len();
    }

    /// Passes the member that [`Cursor::member`] has returned.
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
