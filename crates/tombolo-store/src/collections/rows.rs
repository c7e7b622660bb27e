//! Reading sorted members, whether they lie in one page or in a tree.
//!
//! A small collection is one page, and a large one is a [`Tree`] of pages. [`Rows`] hides that
//! difference from readers: it finds the page for a name or a rank, and a [`Cursor`] continues from
//! one page to the next.

use super::tree::Tree;
use crate::page::{self, Address, Anchor, At, Kind, Page, RowRef, Spot, members_in};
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
        anchor: Anchor,
        bytes: &'a [u8],
        skipped: usize,
    },
    Tree(&'a Tree),
}

/// A place among [`Rows`], from which their members are read one after the other.
pub(super) struct Cursor<'a> {
    rows: Rows<'a>,
    page: Page<'a>,
    at: At,
    /// The number of members before the place.
    rank: usize,
}

impl<'a> Rows<'a> {
    #[inline]
    pub(super) fn in_page(kind: Kind, anchor: Anchor, bytes: &'a [u8]) -> Rows<'a> {
        Rows { kind, source: Source::Page { anchor, bytes, skipped: 0 } }
    }

    /// Leaves out the first `count` members of a page, in which each member has one row.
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
        let leaf = tree.leaf_for(spot, pass);
        leaf.filter(|_| spot.order != 0).inspect(|leaf| leaf.fetch());
        self.page(leaf)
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
        let (anchor, bytes) = match (leaf, self.source) {
            (Some(leaf), _) => (Anchor::of(leaf), leaf.value()),
            (None, Source::Page { anchor, bytes, skipped: 0 }) => (anchor, bytes),
            (None, Source::Page { anchor, bytes, skipped }) => {
                return Page::without_first(self.kind, anchor, bytes, skipped);
            }
            (None, Source::Tree(_)) => (Anchor::NONE, &[][..]),
        };
        Page::new(self.kind, anchor, bytes)
    }

    /// Calls `look` with the member at `spot`, if it is there.
    #[inline(always)]
    pub(super) fn get<R>(
        self,
        spot: Spot<'_>,
        look: impl FnOnce(RowRef<'_, 'a>) -> R,
    ) -> Option<R> {
        self.page_for(spot, |_| ()).member(spot).map(look)
    }

    /// Calls `look` with the member that has `rank`, which must exist.
    #[inline(always)]
    pub(super) fn nth<R>(self, mut rank: usize, look: impl FnOnce(RowRef<'_, 'a>) -> R) -> R {
        let page = self.page_at(&mut rank);
        look(page.row(page.nth(rank)))
    }

    /// Passes the members with these ranks to `see`, until it returns false.
    #[inline(always)]
    pub(super) fn each(self, ranks: Range<usize>, mut see: impl FnMut(RowRef<'_, 'a>) -> bool) {
        let end = ranks.end.min(self.len());
        let mut rank = ranks.start;
        while rank < end {
            let mut within = rank;
            let page = self.page_at(&mut within);
            let mut at = page.nth(within);
            while rank < end && !page.is_end(at) {
                note_visits(1);
                let row = page.row(at);
                at = row.next_member();
                rank += 1;
                if !see(row) {
                    return;
                }
            }
        }
    }

    /// Passes the events of the record at `address` to `see`.
    pub(super) fn events(self, address: &Address<'_>, see: &mut dyn FnMut(EntryRef<'_>)) {
        let page = self.page_for(address.spot, |_| ());
        let mut next = page.member(address.spot);
        while let Some(row) = &next {
            if row.is_of(address) && !row.is_derived() {
                row.with_entry(|event| see(*event));
            }
            next = row.following();
        }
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
        let read = move |member: RowRef<'_, 'a>| {
            let further: Vec<_> = member.rows().skip(1).map(|row| row.part(key)).collect();
            iter::once(member.part(key)).chain(further)
        };
        self.range(ranks, read).flatten()
    }

    /// Returns the place before the first member at `spot` or after it.
    pub(super) fn from(self, spot: Spot<'_>) -> Cursor<'a> {
        let mut before = 0;
        let page = self.page_for(spot, |len| before += len);
        let at = page.find(spot).map_or_else(|at| at, |row| row.at());
        Cursor { rows: self, rank: before + page.rank(at), page, at }
    }

    /// Number of members before `spot`.
    pub(super) fn rank(self, spot: Spot<'_>) -> usize {
        let mut before = 0;
        let page = self.page_for(spot, |len| before += len);
        before + page.rank_of(spot)
    }

    /// Returns the place before the member with `rank`, or the end.
    #[inline]
    pub(super) fn at(self, rank: usize) -> Cursor<'a> {
        let len = self.len();
        let mut within = rank.min(len.saturating_sub(1));
        let page = self.page_at(&mut within);
        let at = if rank < len { page.nth(within) } else { page.end() };
        Cursor { rows: self, page, at, rank: rank.min(len) }
    }

    /// Returns the results of `read` for the members with these ranks, in their order.
    #[inline]
    pub(super) fn range<T>(
        self,
        ranks: Range<usize>,
        mut read: impl FnMut(RowRef<'_, 'a>) -> T,
    ) -> impl Iterator<Item = T> {
        let mut cursor = self.at(ranks.start);
        iter::from_fn(move || {
            let row = if cursor.rank < ranks.end { cursor.member()? } else { return None };
            let next = row.next_member();
            let found = read(row);
            cursor.advance_to(next);
            Some(found)
        })
    }

    /// Does the same as [`Rows::range`] from the last member to the first.
    #[inline]
    pub(super) fn range_back<T>(
        self,
        ranks: Range<usize>,
        mut read: impl FnMut(RowRef<'_, 'a>) -> T,
    ) -> impl Iterator<Item = T> {
        let mut cursor = self.at(ranks.end);
        iter::from_fn(move || (cursor.rank > ranks.start).then(|| read(cursor.retreat())))
    }

    /// Returns the results of `read` for all members.
    #[inline]
    pub(super) fn all<T>(self, read: impl FnMut(RowRef<'_, 'a>) -> T) -> impl Iterator<Item = T> {
        self.range(0..usize::MAX, read)
    }
}

impl<'a> Cursor<'a> {
    /// The member after the place.
    #[inline(always)]
    pub(super) fn member(&mut self) -> Option<RowRef<'_, 'a>> {
        if self.page.is_end(self.at) {
            (self.rank < self.rows.len()).then(|| self.turn(self.rank))?;
        }
        Some(self.page.row(self.at))
    }

    /// Passes the member that [`Cursor::member`] has returned.
    #[inline(always)]
    pub(super) fn advance(&mut self) {
        self.advance_to(self.page.next(self.at));
    }

    #[inline(always)]
    fn advance_to(&mut self, next: At) {
        note_visits(1);
        self.at = next;
        self.rank += 1;
    }

    /// Goes back over a member, which must exist, and returns it.
    #[inline]
    fn retreat(&mut self) -> RowRef<'_, 'a> {
        note_visits(1);
        self.rank -= 1;
        match self.page.is_start(self.at) {
            true => self.turn(self.rank),
            false => self.at = self.page.previous(self.at),
        }
        self.page.row(self.at)
    }

    /// Goes to the page of the member with `rank`.
    #[cold]
    fn turn(&mut self, rank: usize) {
        *self = self.rows.at(rank);
    }
}
