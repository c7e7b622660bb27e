//! Building pages: for a first record, and from the members of other pages.
//!
//! A tree builds pages when it splits a leaf or merges two, and an edit does when its row names a
//! process that the page does not list yet. A [`PageBuilder`] copies cells as they are if their
//! page has the same bases, which is the usual case. Otherwise it packs each row anew.

use super::pack::{PackedRow, length_of};
use super::row::SEVERAL;
use super::{
    Anchor, ELEMENT_COUNT, HAS_PROCESSES, HEADER, Page, PageBases, PageKind, RecordChange, RowRef,
};
use crate::record::Record;
use std::ops::Range;
use std::slice;
use tombolo_data::encoding::Bytes;

/// Number of processes up to which a new page takes over the list of the old one. A longer list is
/// made anew, without the processes that no row names any more.
const INHERITED_PROCESSES: usize = 4;

/// A page that is being built, member by member.
pub(crate) struct PageBuilder {
    kind: PageKind,
    anchor: Anchor,
    /// The base, and then the processes.
    numbers: Vec<u8>,
    flags: u16,
    cells: Vec<u8>,
    /// The end of each cell in `cells`.
    ends: Vec<usize>,
    tags: Vec<u8>,
}

impl PageBuilder {
    fn new(kind: PageKind, anchor: Anchor, base: u64) -> PageBuilder {
        let numbers = base.to_le_bytes()[..kind.base_length()].to_vec();
        PageBuilder { kind, anchor, numbers, flags: 0, cells: vec![], ends: vec![], tags: vec![] }
    }

    /// Returns an empty page with the bases of `page`, which must have members.
    pub(crate) fn like(page: &Page<'_>) -> PageBuilder {
        let PageBases { kind, anchor, .. } = page.bases;
        let mut builder = PageBuilder::new(kind, *anchor, page.bases.base());
        if page.bases.processes().len() <= INHERITED_PROCESSES {
            builder.numbers.extend_from_slice(page.bases.processes().as_flattened());
        }
        builder
    }

    /// Returns a page whose first member is the record of `change`, which has one version.
    pub(crate) fn beginning_with(change: &RecordChange<'_>, capacity: usize) -> PageBuilder {
        let anchor = Anchor::of(&change.versions[0]);
        let mut builder =
            PageBuilder::new(change.address.kind, anchor, change.address.base(&anchor));
        builder.cells.reserve(capacity);
        builder.try_push(change, usize::MAX);
        builder
    }

    /// Appends the record of `change` as the last member. It must have one version. Returns false,
    /// and changes nothing, if the page would be longer than `limit` bytes.
    #[inline]
    pub(crate) fn try_push(&mut self, change: &RecordChange<'_>, limit: usize) -> bool {
        let cells_before = self.cells.len();
        let numbers_before = self.numbers.len();
        self.push_rows(change, false);
        let tag = &[change.address.sort_key.tag()][..self.kind.is_hashed().into()];
        let directory = 2 * self.ends.len() + self.tags.len() + tag.len();
        if 2 * HEADER + self.numbers.len() + self.cells.len() + directory > limit {
            self.cells.truncate(cells_before);
            self.numbers.truncate(numbers_before);
            return false;
        }
        self.flags |= change.header_flags();
        self.ends.push(self.cells.len());
        self.tags.extend(tag);
        true
    }

    /// Returns a leaf with the members of `page` that have these ranks. There must be some.
    pub(crate) fn part_of(page: &Page<'_>, ranks: Range<usize>) -> Record {
        let mut builder = PageBuilder::like(page);
        // Neighbours in an index have similar orders. Those in other pages may have any versions.
        if builder.kind == PageKind::Index && ranks.start > 0 {
            let first = page.row(ranks.start);
            let anchor = Anchor::of(&RecordChange::index_entry(first.expires(), &[]));
            builder = PageBuilder::new(PageKind::Index, anchor, first.order());
        }
        builder.extend(page, ranks);
        builder.into_leaf()
    }

    fn bases(&self) -> PageBases<'_> {
        PageBases { kind: self.kind, anchor: &self.anchor, numbers: &self.numbers }
    }

    /// Lists the processes that the rows of `change` name.
    pub(super) fn admit(&mut self, change: &RecordChange<'_>) {
        let origin = self.anchor.origin;
        // An owner is listed even if it is the anchor's origin, because its flag has another use.
        let owners = change.versions.iter().filter_map(|version| version.mark.owner);
        for process in change.processes(origin).filter(|it| *it != origin).chain(owners) {
            if !self.bases().processes().contains(&process.0.to_le_bytes()) {
                self.numbers.extend_from_slice(&process.0.to_le_bytes());
            }
        }
    }

    /// Appends the members of `page` that have these ranks.
    pub(crate) fn extend(&mut self, page: &Page<'_>, ranks: Range<usize>) {
        let bytes = page.start_of(ranks.start)..page.start_of(ranks.end);
        self.tags.extend_from_slice(page.tags.get(ranks.clone()).unwrap_or_default());
        self.flags |= page.header & !(ELEMENT_COUNT | HAS_PROCESSES);
        self.cells.reserve(bytes.len());
        self.ends.reserve(ranks.len());
        if self.anchor == *page.bases.anchor && self.numbers.starts_with(page.bases.numbers) {
            let start = self.cells.len();
            self.ends.extend(ranks.map(|rank| start + page.end_of(rank) - bytes.start));
            return self.cells.extend_from_slice(&page.cells[bytes]);
        }
        for first in ranks.map(|rank| page.row(rank)) {
            self.cells.extend((!first.is_alone()).then_some(SEVERAL));
            first.rows().for_each(|row| self.repack(&row));
            self.ends.push(self.cells.len());
        }
    }

    fn repack(&mut self, row: &RowRef<'_>) {
        row.with_address(|address| {
            row.with_entry(|version| {
                let versions = slice::from_ref(version);
                let change = RecordChange { address, versions, is_derived: row.is_derived() };
                self.push_rows(&change, !row.is_alone());
            });
        });
    }

    fn push_rows(&mut self, change: &RecordChange<'_>, are_several: bool) {
        let length = self.cells.len();
        loop {
            let bases = PageBases { kind: self.kind, anchor: &self.anchor, numbers: &self.numbers };
            if append_rows(&mut self.cells, bases, change, are_several) {
                return;
            }
            self.cells.truncate(length);
            self.admit(change);
        }
    }

    /// Calls `store` with the bytes of the page, which must have members.
    fn finish<R>(mut self, store: impl FnOnce(&[&[u8]]) -> R) -> R {
        let short = |number: usize| u16::try_from(number).expect("a page is short").to_le_bytes();
        let processes = self.bases().processes().len();
        self.flags |= if processes > 0 { HAS_PROCESSES } else { 0 };
        let header = [short(self.ends.len() | usize::from(self.flags)), short(processes)];
        let header = header[..1 + usize::from(processes > 0)].as_flattened();
        let start = header.len() + self.numbers.len();
        self.ends.pop();
        let ends: Vec<_> = self.ends.iter().map(|end| short(start + end)).collect();
        store(&[header, &self.numbers, &self.cells, ends.as_flattened(), &self.tags])
    }

    /// Returns the anchor and the bytes of the page, which must have members.
    pub(crate) fn into_bytes(self) -> (Anchor, Vec<u8>) {
        (self.anchor, self.finish(|page| page.concat()))
    }

    /// Returns the page, which must have members, as the leaf of a tree.
    pub(crate) fn into_leaf(self) -> Record {
        let anchor = self.anchor;
        self.finish(|page| Record::leaf(anchor, page))
    }
}

/// Appends the rows of `change` to a cell, each behind its length if the cell has several. Returns
/// false if `bases` lack a process.
pub(super) fn append_rows(
    cell: &mut Vec<u8>,
    bases: PageBases<'_>,
    change: &RecordChange<'_>,
    are_several: bool,
) -> bool {
    change.versions.iter().all(|version| {
        let mut row = PackedRow::new();
        let is_complete = row.pack(bases, change, version);
        append_row(cell, &row.pieces(), are_several);
        is_complete
    })
}

/// Does [`append_rows`] for one row that is packed already.
#[inline]
pub(super) fn append_row(cell: &mut Vec<u8>, row: &[&[u8]], are_several: bool) {
    if are_several {
        cell.extend_from_slice(&Bytes::of_numbers([length_of(row) as u64]));
    }
    row.iter().filter(|piece| !piece.is_empty()).for_each(|piece| cell.extend_from_slice(piece));
}

impl RecordChange<'_> {
    /// Calls `store` with the bytes of a page that has only this record, which must have versions.
    #[inline]
    pub(crate) fn with_page<R>(&self, anchor: &Anchor, store: impl FnOnce(&[&[u8]]) -> R) -> R {
        let kind = self.address.kind;
        let base = self.address.base(anchor);
        let tag = &[self.address.sort_key.tag()][..kind.is_hashed().into()];
        // Every new key takes this way, which allocates nothing.
        let mut front = [0; HEADER + 8];
        front[..HEADER].copy_from_slice(&(1 | self.header_flags()).to_le_bytes());
        front[HEADER..].copy_from_slice(&base.to_le_bytes());
        let front = &front[..HEADER + kind.base_length()];
        let mut row = PackedRow::new();
        if let [only] = self.versions
            && row.pack(PageBases { kind, anchor, numbers: &front[HEADER..] }, self, only)
        {
            let [opening, name, numbers, value] = row.pieces();
            return store(&[front, opening, name, numbers, value, tag]);
        }
        self.to_builder(anchor, base, tag).finish(store)
    }

    #[cold]
    fn to_builder(self, anchor: &Anchor, base: u64, tag: &[u8]) -> PageBuilder {
        let mut builder = PageBuilder::new(self.address.kind, *anchor, base);
        let are_several = self.versions.len() > 1;
        builder.flags = self.header_flags();
        builder.cells.extend(are_several.then_some(SEVERAL));
        builder.push_rows(&self, are_several);
        builder.ends.push(builder.cells.len());
        builder.tags.extend_from_slice(tag);
        builder
    }

    /// Returns a leaf that has only this record, which must have versions.
    #[inline(never)]
    pub(crate) fn to_leaf(self) -> Record {
        let anchor = Anchor::of(&self.versions[0]);
        self.with_page(&anchor, |page| Record::leaf(anchor, page))
    }
}
