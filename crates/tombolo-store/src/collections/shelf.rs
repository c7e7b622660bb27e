//! Shelves: the rows of a large collection that have the same kind and the same state.
//!
//! A shelf is a [`Tree`] of rows. A shelf of members also keeps a [`SegmentSummary`], so that no
//! read has to pass over all of them. For example, `ZADD z 5 m` replaces the row of `m` in the
//! tree, which is sorted by the hashes of names, and moves `m` in the summary's index, which is
//! sorted by score.
//!
//! Invariant: the summary counts exactly the members in the tree. [`Segment::put`] takes the old
//! member out of the summary, and then adds the new one. [`Segment::adopt`] adds an entire page.

use super::member::{self, has_increments, index_order, score_of_order, share};
use super::page_bytes::PageBytes;
use super::rows::Rows;
use super::tree::Tree;
use crate::page::{
    Anchor, OldElement, Page, PageKind, RecordAddress, RecordChange, RowRef, SortKey,
};
use tombolo_core::{EntryRef, Millis};
use tombolo_data::encoding::{Bytes, CollectionType, Extents};

/// The meaning of a shelf's rows for readers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum SegmentState {
    /// Members that readers see. Each record has one row.
    Shown,
    /// Members of an earlier collection that expired. They return if it turns out that another
    /// island renewed the collection in time.
    Hidden,
    /// Sums whose increments are all cancelled by a reset.
    Reset,
    /// Events that only the core reads: lifetimes, markers, tombstones, events that a marker has
    /// removed, and siblings. Another shelf has a derived row for siblings.
    Internal,
}

#[derive(Clone)]
pub(super) struct Segment {
    pub(super) kind: PageKind,
    pub(super) state: SegmentState,
    pub(super) tree: Tree,
    /// Kept while the members are shown or hidden.
    pub(super) summary: SegmentSummary,
}

/// The facts about the members of a shelf that would take a pass over all of them.
#[derive(Clone, Default)]
pub(super) struct SegmentSummary {
    /// The members that have an [`index_order`].
    pub(super) index: Tree,
    /// The runs of a stream's entries.
    pub(super) extents: Extents,
    /// The sum of the members' shares.
    pub(super) fingerprint: u64,
    /// Number of members that have increments.
    pub(super) with_shards: usize,
}

/// The entry of a member in the index. It shows a sorted set's member without a further search.
#[derive(PartialEq)]
struct IndexEntry {
    order: u64,
    expires: Option<Millis>,
    /// The value, if it does not follow from the order, as with a score of -0.
    odd: Option<Bytes<'static>>,
}

impl SegmentSummary {
    /// Adds a member or takes it away, except for the index. Returns its entry there.
    #[inline(never)]
    fn count(
        &mut self,
        of: CollectionType,
        name: &[u8],
        entry: &EntryRef<'_>,
        is_added: bool,
    ) -> Option<IndexEntry> {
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
        Some(IndexEntry { order, expires: entry.expires.filter(|_| is_scored), odd })
    }

    /// Does the same as [`SegmentSummary::count`] for the member that begins with `row`.
    fn count_row(
        &mut self,
        of: CollectionType,
        row: RowRef<'_>,
        is_added: bool,
    ) -> Option<IndexEntry> {
        let with_shards = usize::from(has_increments(row));
        self.with_shards =
            if is_added { self.with_shards + with_shards } else { self.with_shards - with_shards };
        member::shown(of, row, |entry| self.count(of, &row.name(), entry, is_added))
    }

    /// Takes away a `element` that may have several rows, if the shelf has members of the type
    /// `of`. Passes the versions of the record at `address` to `visit`.
    #[inline(never)]
    fn remove_rows(
        &mut self,
        of: Option<CollectionType>,
        address: &RecordAddress<'_>,
        element: &RowRef<'_>,
        visit: &mut dyn FnMut(&EntryRef<'_>),
    ) -> Option<IndexEntry> {
        element.each_of(address, |row| row.with_entry(&mut *visit));
        self.count_row(of?, *element, false)
    }

    /// Adds the member at `sort_key`, which may have several rows, or none.
    #[inline(never)]
    fn add_rows(
        &mut self,
        of: CollectionType,
        rows: Rows<'_>,
        sort_key: SortKey<'_>,
    ) -> Option<IndexEntry> {
        rows.get(sort_key, |element| self.count_row(of, element, true)).flatten()
    }

    /// Adds all members of `page`. Returns what [`Tree::put`] does.
    fn add_page(&mut self, of: CollectionType, page: Page<'_>) -> usize {
        let add = |row: RowRef<'_>| match self.count_row(of, row, true) {
            None => 0,
            indexed => self.reindex(&row.name(), None, indexed),
        };
        page.elements().map(add).sum()
    }

    /// Moves a member in the index. Returns what [`Tree::put`] does.
    #[inline(never)]
    fn reindex(
        &mut self,
        name: &[u8],
        before: Option<IndexEntry>,
        after: Option<IndexEntry>,
    ) -> usize {
        if before == after {
            return 0;
        }
        let mut copied = 0;
        if let Some(IndexEntry { order, .. }) = before {
            copied += self.index.remove(SortKey { order, name });
        }
        if let Some(IndexEntry { order, expires, odd }) = &after {
            let sort_key = SortKey { order: *order, name };
            copied += self.index.insert(sort_key, *expires, odd.as_deref().unwrap_or_default());
        }
        copied
    }
}

impl Segment {
    pub(super) fn new(kind: PageKind, state: SegmentState) -> Segment {
        Segment { kind, state, tree: Tree::default(), summary: SegmentSummary::default() }
    }

    /// Returns the shelf that has the one page `bytes`.
    pub(super) fn of_page(
        kind: PageKind,
        state: SegmentState,
        anchor: &Anchor,
        bytes: &[u8],
    ) -> Segment {
        let mut segment =
            Segment { tree: Tree::of_page(anchor, bytes), ..Segment::new(kind, state) };
        if let Some(of) = segment.element_type() {
            segment.summary.add_page(of, Page::new(kind, anchor, bytes));
        }
        segment
    }

    /// The type of the members, if they are shown or hidden.
    #[inline]
    pub(super) fn element_type(&self) -> Option<CollectionType> {
        match (self.kind, self.state) {
            (PageKind::Of(of), SegmentState::Shown | SegmentState::Hidden) => Some(of),
            _ => None,
        }
    }

    #[inline]
    pub(super) fn rows(&self) -> Rows<'_> {
        Rows::in_tree(self.kind, &self.tree)
    }

    /// Memory of the shelf, in bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Segment>() + self.tree.bytes() + self.summary.index.bytes()
    }

    /// Returns true if the shelf has a row of the record at `address`.
    pub(super) fn has(&self, address: &RecordAddress<'_>) -> bool {
        let has = |element: RowRef<'_>| element.rows().any(|row| row.is_of(address));
        self.rows().get(address.sort_key, has) == Some(true)
    }

    /// Adds the page of members in `pages`. The shelf must have a [gap](Rows::has_gap_for) for the
    /// page. Returns what [`Tree::adopt`] does.
    pub(super) fn adopt(&mut self, pages: &PageBytes<'_>) -> Option<usize> {
        let copied = self.tree.adopt(self.kind, &pages.anchor, pages.elements)?;
        Some(copied + self.summary.add_page(pages.of, pages.elements()))
    }

    /// Replaces the rows of the record at `address` by those of `versions`, and passes the versions
    /// that it had to `visit`. Returns what [`Tree::put`] does.
    pub(super) fn put(
        &mut self,
        address: &RecordAddress<'_>,
        versions: &[EntryRef<'_>],
        is_derived: bool,
        visit: &mut dyn FnMut(&EntryRef<'_>),
    ) -> usize {
        let of = self.element_type();
        let name = address.sort_key.name;
        let Segment { tree, summary, .. } = self;
        let mut before = None;
        let mut has_shards = address.is_increments;
        let remove = &mut |old: OldElement<'_>| {
            before = match old {
                OldElement::Version(version) => {
                    visit(version);
                    of.and_then(|of| summary.count(of, name, version, false))
                }
                OldElement::Rows(element) => {
                    has_shards |= has_increments(*element);
                    summary.remove_rows(of, address, element, visit)
                }
            };
            true
        };
        let copied = tree.put(&RecordChange { address, versions, is_derived }, Some(remove));
        let Some(of) = of else { return copied };
        debug_assert!(versions.len() <= 1, "readers see one row of a record");
        let after = match has_shards {
            true => summary.add_rows(of, Rows::in_tree(address.kind, tree), address.sort_key),
            false => versions.first().and_then(|version| summary.count(of, name, version, true)),
        };
        if before.is_none() && after.is_none() {
            return copied;
        }
        copied + summary.reindex(name, before, after)
    }
}
