//! Reading sorted members, whether they lie in one page or in a tree.

use super::tree::Tree;
use crate::page::{self, Address, Anchor, At, Kind, Page, RowRef, Spot, members_in};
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
    Page(Anchor, &'a [u8]),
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
        Rows { kind, source: Source::Page(anchor, bytes) }
    }

    #[inline]
    pub(super) fn in_tree(kind: Kind, tree: &'a Tree) -> Rows<'a> {
        Rows { kind, source: Source::Tree(tree) }
    }

    /// Number of members.
    #[inline]
    pub(super) fn len(self) -> usize {
        match self.source {
            Source::Page(_, bytes) => members_in(bytes),
            Source::Tree(tree) => tree.len(),
        }
    }

    /// Returns false if it is known without a search that no row has an expiry.
    #[inline]
    pub(super) fn may_expire(self) -> bool {
        !matches!(self.source, Source::Page(_, bytes) if !page::may_expire(bytes))
    }

    /// Returns false if it is known without a search that no row holds increments.
    #[inline]
    pub(super) fn may_have_increments(self) -> bool {
        !matches!(self.source, Source::Page(_, bytes) if !page::may_have_increments(bytes))
    }

    /// The page in which the member at `spot` is or would be. Calls `pass` with numbers that add up
    /// to that of the members in earlier pages.
    #[inline]
    fn page_for(self, spot: Spot<'_>, pass: impl FnMut(usize)) -> Page<'a> {
        let (anchor, bytes) = match self.source {
            Source::Page(anchor, bytes) => (anchor, bytes),
            Source::Tree(tree) => {
                tree.leaf_for(spot, pass).map_or((Anchor::NONE, &[][..]), |leaf| {
                    leaf.fetch();
                    (Anchor::of(leaf), leaf.value())
                })
            }
        };
        Page::new(self.kind, anchor, bytes)
    }

    /// The page with the member that has `rank`, and the member's rank there.
    #[inline]
    pub(super) fn page_at(self, rank: usize) -> (Page<'a>, usize) {
        let (anchor, bytes, within) = match self.source {
            Source::Page(anchor, bytes) => (anchor, bytes, rank),
            Source::Tree(tree) => match tree.leaf_at(rank) {
                Some((leaf, within)) => (Anchor::of(leaf), leaf.value(), within),
                None => (Anchor::NONE, &[][..], 0),
            },
        };
        (Page::new(self.kind, anchor, bytes), within)
    }

    /// Calls `look` with the member at `spot`, if it is there.
    #[inline]
    pub(super) fn get<R>(
        self,
        spot: Spot<'_>,
        look: impl FnOnce(RowRef<'_, 'a>) -> R,
    ) -> Option<R> {
        self.page_for(spot, |_| ()).member(spot).map(look)
    }

    /// Passes the events of the record at `address` to `see`.
    #[inline]
    pub(super) fn events(self, address: &Address<'_>, see: &mut dyn FnMut(EntryRef<'_>)) {
        self.get(address.spot, |member| {
            let own = member.rows().filter(|row| row.is_of(address) && !row.is_derived());
            own.for_each(|row| see(row.entry(row.value().as_deref())));
        });
    }

    /// Returns the record and the event of each row, in the collection `key`.
    pub(super) fn parts(self, key: &'a [u8]) -> impl Iterator<Item = Part<'a>> {
        self.parts_from(key, 0)
    }

    /// Does the same as [`Rows::parts`] from the member at `rank` on.
    pub(super) fn parts_from(self, key: &'a [u8], rank: usize) -> impl Iterator<Item = Part<'a>> {
        let read = move |member: RowRef<'_, 'a>| {
            let further: Vec<_> = member.rows().skip(1).map(|row| row.part(key)).collect();
            iter::once(member.part(key)).chain(further)
        };
        self.range(rank..usize::MAX, read).flatten()
    }

    /// Returns the place before the first member at `spot` or after it.
    pub(super) fn from(self, spot: Spot<'_>) -> Cursor<'a> {
        let mut before = 0;
        let page = self.page_for(spot, |len| before += len);
        let (Ok(at) | Err(at)) = page.find(spot);
        Cursor { rows: self, rank: before + page.rank(at), page, at }
    }

    /// Number of members before `spot`.
    pub(super) fn rank(self, spot: Spot<'_>) -> usize {
        self.from(spot).rank
    }

    /// Returns the place before the member with `rank`, or the end.
    #[inline]
    pub(super) fn at(self, rank: usize) -> Cursor<'a> {
        let len = self.len();
        let (page, within) = self.page_at(rank.min(len.saturating_sub(1)));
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
            let found = (cursor.rank < ranks.end).then(|| cursor.member().map(&mut read))??;
            cursor.advance();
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
        note_visits(1);
        self.at = self.page.next(self.at);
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
