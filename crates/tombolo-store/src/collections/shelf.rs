//! Shelves: the rows of a large collection that have the same kind and the same state.
//!
//! A shelf is a [`Tree`] of rows. A shelf of members also keeps a [`Summary`], so that no read has
//! to pass over all of them. For example, `ZADD z 5 m` replaces the row of `m` in the tree, which
//! is sorted by the hashes of names, and moves `m` in the summary's index, which is sorted by
//! score.
//!
//! Invariant: the summary counts exactly the members in the tree. [`Shelf::put`] takes the old
//! member out of the summary, and then adds the new one. [`Shelf::adopt`] adds an entire page.

use super::member::{self, has_increments, index_order, score_of_order, share};
use super::page_bytes::PageBytes;
use super::rows::Rows;
use super::tree::Tree;
use crate::page::{Address, Anchor, Change, Kind, Old, Page, RowRef, Spot};
use tombolo_core::{EntryRef, Millis};
use tombolo_data::encoding::{Bytes, CollectionType, Extents};

/// The meaning of a shelf's rows for readers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum State {
    /// Members that readers see. Each record has one row.
    Shown,
    /// Members of an earlier collection that expired. They return if it turns out that another
    /// island renewed the collection in time.
    Hidden,
    /// Sums whose increments are all cancelled by a reset.
    Reset,
    /// Events that only the core reads: lifetimes, markers, tombstones, events that a marker has
    /// removed, and siblings. Another shelf has a derived row for siblings.
    Spare,
}

#[derive(Clone)]
pub(super) struct Shelf {
    pub(super) kind: Kind,
    pub(super) state: State,
    pub(super) tree: Tree,
    /// Kept while the members are shown or hidden.
    pub(super) summary: Summary,
}

/// The facts about the members of a shelf that would take a pass over all of them.
#[derive(Clone, Default)]
pub(super) struct Summary {
    /// The members that have an [`index_order`].
    pub(super) index: Tree,
    /// The runs of a stream's entries.
    pub(super) extents: Extents,
    /// The sum of the members' shares.
    pub(super) fingerprint: u64,
    /// Number of members that have increments.
    pub(super) summed: usize,
}

/// The entry of a member in the index. It shows a sorted set's member without a further search.
#[derive(PartialEq)]
struct Indexed {
    order: u64,
    expires: Option<Millis>,
    /// The value, if it does not follow from the order, as with a score of -0.
    odd: Option<Bytes<'static>>,
}

impl Summary {
    /// Adds a member or takes it away, except for the index. Returns its entry there.
    #[inline(never)]
    fn count(
        &mut self,
        of: CollectionType,
        name: &[u8],
        entry: &EntryRef<'_>,
        is_added: bool,
    ) -> Option<Indexed> {
        let share = share(of, name, entry);
        let value = entry.value.unwrap_or_default();
        let signed = if is_added { share } else { share.wrapping_neg() };
        self.fingerprint = self.fingerprint.wrapping_add(signed);
        match of {
            CollectionType::Stream if is_added => self.extents.add(name, value),
            CollectionType::Stream => self.extents.remove(name, value),
            _ => {}
        }
        let order = index_order(of, name, entry)?;
        let is_scored = of == CollectionType::SortedSet;
        let odd = (is_scored && *value != score_of_order(order)).then(|| Bytes::copied(value));
        Some(Indexed { order, expires: entry.expires.filter(|_| is_scored), odd })
    }

    /// Does the same as [`Summary::count`] for the member that begins with `row`.
    fn count_row(
        &mut self,
        of: CollectionType,
        row: RowRef<'_>,
        is_added: bool,
    ) -> Option<Indexed> {
        let summed = usize::from(has_increments(row));
        self.summed = if is_added { self.summed + summed } else { self.summed - summed };
        member::shown(of, row, |entry| self.count(of, &row.name(), entry, is_added))
    }

    /// Takes away a `member` that may have several rows, if the shelf has members of the type `of`.
    /// Passes the versions of the record at `address` to `see`.
    #[inline(never)]
    fn remove_rows(
        &mut self,
        of: Option<CollectionType>,
        address: &Address<'_>,
        member: &RowRef<'_>,
        see: &mut dyn FnMut(&EntryRef<'_>),
    ) -> Option<Indexed> {
        member.each_of(address, |row| row.with_entry(&mut *see));
        self.count_row(of?, *member, false)
    }

    /// Adds the member at `spot`, which may have several rows, or none.
    #[inline(never)]
    fn add_rows(&mut self, of: CollectionType, rows: Rows<'_>, spot: Spot<'_>) -> Option<Indexed> {
        rows.get(spot, |member| self.count_row(of, member, true)).flatten()
    }

    /// Adds all members of `page`. Returns what [`Tree::put`] does.
    fn add_page(&mut self, of: CollectionType, page: Page<'_>) -> usize {
        let add = |row: RowRef<'_>| match self.count_row(of, row, true) {
            None => 0,
            indexed => self.reindex(&row.name(), None, indexed),
        };
        page.members().map(add).sum()
    }

    /// Moves a member in the index. Returns what [`Tree::put`] does.
    #[inline(never)]
    fn reindex(&mut self, name: &[u8], before: Option<Indexed>, after: Option<Indexed>) -> usize {
        if before == after {
            return 0;
        }
        let mut copied = 0;
        if let Some(Indexed { order, .. }) = before {
            copied += self.index.remove(Spot { order, name });
        }
        if let Some(Indexed { order, expires, odd }) = &after {
            let spot = Spot { order: *order, name };
            copied += self.index.insert(spot, *expires, odd.as_deref().unwrap_or_default());
        }
        copied
    }
}

impl Shelf {
    pub(super) fn new(kind: Kind, state: State) -> Shelf {
        Shelf { kind, state, tree: Tree::default(), summary: Summary::default() }
    }

    /// Returns the shelf that has the one page `bytes`.
    pub(super) fn of_page(kind: Kind, state: State, anchor: &Anchor, bytes: &[u8]) -> Shelf {
        let mut shelf = Shelf { tree: Tree::of_page(anchor, bytes), ..Shelf::new(kind, state) };
        if let Some(of) = shelf.members_of() {
            shelf.summary.add_page(of, Page::new(kind, anchor, bytes));
        }
        shelf
    }

    /// The type of the members, if they are shown or hidden.
    #[inline]
    pub(super) fn members_of(&self) -> Option<CollectionType> {
        match (self.kind, self.state) {
            (Kind::Of(of), State::Shown | State::Hidden) => Some(of),
            _ => None,
        }
    }

    #[inline]
    pub(super) fn rows(&self) -> Rows<'_> {
        Rows::in_tree(self.kind, &self.tree)
    }

    /// Memory of the shelf, in bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Shelf>() + self.tree.bytes() + self.summary.index.bytes()
    }

    /// Returns true if the shelf has a row of the record at `address`.
    pub(super) fn has(&self, address: &Address<'_>) -> bool {
        let has = |member: RowRef<'_>| member.rows().any(|row| row.is_of(address));
        self.rows().get(address.spot, has) == Some(true)
    }

    /// Adds the page of members in `pages`. The shelf must have a [gap](Rows::has_gap_for) for the
    /// page. Returns what [`Tree::adopt`] does.
    pub(super) fn adopt(&mut self, pages: &PageBytes<'_>) -> Option<usize> {
        let copied = self.tree.adopt(self.kind, &pages.anchor, pages.members)?;
        Some(copied + self.summary.add_page(pages.of, pages.members()))
    }

    /// Replaces the rows of the record at `address` by those of `events`, and passes the versions
    /// that it had to `see`. Returns what [`Tree::put`] does.
    pub(super) fn put(
        &mut self,
        address: &Address<'_>,
        events: &[EntryRef<'_>],
        is_derived: bool,
        see: &mut dyn FnMut(&EntryRef<'_>),
    ) -> usize {
        let of = self.members_of();
        let name = address.spot.name;
        let Shelf { tree, summary, .. } = self;
        let mut before = None;
        let mut is_summed = address.is_increments;
        let remove = &mut |old: Old<'_>| {
            before = match old {
                Old::Version(version) => {
                    see(version);
                    of.and_then(|of| summary.count(of, name, version, false))
                }
                Old::Rows(member) => {
                    is_summed |= has_increments(*member);
                    summary.remove_rows(of, address, member, see)
                }
            };
            true
        };
        let copied = tree.put(&Change { address, versions: events, is_derived }, Some(remove));
        let Some(of) = of else { return copied };
        debug_assert!(events.len() <= 1, "readers see one row of a record");
        let after = match is_summed {
            true => summary.add_rows(of, Rows::in_tree(address.kind, tree), address.spot),
            false => events.first().and_then(|event| summary.count(of, name, event, true)),
        };
        if before.is_none() && after.is_none() {
            return copied;
        }
        copied + summary.reindex(name, before, after)
    }
}
