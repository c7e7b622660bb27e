//! Edits of a page in place, and the construction of new pages.
//!
//! The terms are those of `page/mod.rs` and `page/row.rs`. A *row* is one version, a *cell* has the
//! rows of one element, and a *rank* is an element's index in sort order. The *directory* at the
//! end of a page has the cells' offsets and *tags*, which are bytes of their names' hashes. Rows
//! store their numbers as distances from the page's *anchor* and *base*. *Marks* are a row's
//! optional fields, such as an expiry.
//!
//! # Editing
//!
//! A write should not have to decode and rebuild its page. Suppose that `HSET h f 2` overwrites a
//! field. [`edit`] finds the cell of `f`, and stores the new version and value over the old ones.
//! If the length differs, the bytes behind the cell move, and the later offsets in the directory
//! change by the difference. A new element also gets an offset and a tag. No other row is decoded.
//!
//! [`edit_as`] handles the usual cases: it inserts an element, removes one, or overwrites the end
//! of a row whose flags and marks stay the same. [`edit_rows`] can replace any element.
//!
//! The page lies in the value of a [`Record`]. That is the store's block of memory, and not the
//! replicated record of an element. The block has some free space behind the value, so most edits
//! allocate nothing ([`Record::resize`]).
//!
//! Invariant: an edit that fails or is cancelled has changed nothing.
//!
//! # Building
//!
//! A tree builds pages when it splits a leaf or merges two. An edit builds one when its row refers
//! to an incarnation that the page does not list yet. A [`PageBuilder`] copies cells unchanged if
//! their old page has the same anchor and base, which is the usual case. Otherwise it packs each
//! row again.

use super::row::{PackedRow, SEVERAL, is_usual, length_of, packed_value, put_version, rows_in};
use super::{
    Anchor, ELEMENT_COUNT, HAS_PROCESSES, HEADER, Page, PageBases, PageKind, RecordChange, RowRef,
    SearchResult, header_of,
};
use crate::record::Record;
use std::ops::Range;
use std::slice;
use tombolo_core::EntryRef;
use tombolo_data::encoding::Bytes;

/// A new page inherits the old page's list of incarnations if the list has at most this many
/// entries. A longer list is rebuilt, which drops the incarnations that no row refers to any more.
const INHERITED_PROCESSES: usize = 4;

/// Where a page lies in its [`Record`], and how it may grow.
#[derive(Clone)]
pub(crate) struct PagePlacement {
    /// The page's bytes in the value of the record.
    pub(crate) bytes: Range<usize>,
    /// The length beyond which the page must not grow.
    pub(crate) limit: usize,
    /// True for the leaf of a tree. A leaf with only one element may exceed `limit`, because it
    /// cannot be split.
    pub(crate) is_leaf: bool,
    /// True if the edit may change the record's [`Anchor`], from which rows count their dots and
    /// timestamps. That is so if the record contains no other page.
    pub(crate) owns_anchor: bool,
    /// The granularity in bytes with which the record's block grows and shrinks. See
    /// [`Record::resize`].
    pub(crate) step: usize,
    /// The granularity to use instead of `step` when the first or the last element changes.
    pub(crate) step_at_ends: usize,
}

/// The error for an edit that would make its page too long. It contains the index of the edited
/// element in the page, so that the caller can choose where to split.
#[derive(Debug)]
pub(crate) struct PageFull(pub(crate) SearchResult);

/// The old content of the element that an edit is about to change.
#[derive(Clone, Copy)]
pub(crate) enum OldElement<'a> {
    /// The usual case: the element consists only of this one version of the edited record. The
    /// version was not computed from siblings, and is not a counter shard with increments of a
    /// field or a score.
    Version(&'a EntryRef<'a>),
    /// Any other case: the first row of the element. Some rows may belong to other records of the
    /// same element.
    Rows(&'a RowRef<'a>),
}

/// An optional callback that inspects the element just before an edit. It returns false to cancel
/// the edit.
pub(crate) type OnOldElement<'s, 'f> = Option<&'s mut (dyn FnMut(OldElement<'_>) -> bool + 'f)>;

/// Replaces all versions of the record of `change`, in the page that lies in `record`. If the
/// element exists and the change fits, `visit` first gets the old element, and may cancel the edit.
///
/// # Errors
///
/// [`PageFull`] if the page would exceed the limit of `placement`. `visit` was not called then.
#[inline(never)]
pub(crate) fn edit(
    record: &mut Record,
    placement: &PagePlacement,
    change: &RecordChange<'_>,
    visit: OnOldElement<'_, '_>,
) -> Result<(), PageFull> {
    change.address.kind.specialize(
        #[inline(always)]
        |kind| edit_as(kind, record, placement, change, visit),
    )
}

/// The fast path of [`edit`], compiled once for each `kind`. Falls back to [`edit_rows`].
#[inline(always)]
fn edit_as(
    kind: PageKind,
    record: &mut Record,
    placement: &PagePlacement,
    change: &RecordChange<'_>,
    visit: OnOldElement<'_, '_>,
) -> Result<(), PageFull> {
    let RecordChange { address, versions, .. } = *change;
    let page = Page::new(kind, record.anchor(), &record.value()[placement.bytes.clone()]);
    if page.len == 0 {
        return add_page(record, placement, change);
    }
    let rank = match (page.find(address.sort_key, !versions.is_empty()), versions) {
        (Ok(rank), [] | [_]) => rank,
        (Err(_), []) => return Ok(()),
        (Err(rank), [new]) => {
            let mut row = PackedRow::new();
            if !row.pack_inline(page.bases, change, new) {
                return add_processes(record, placement, change, visit);
            }
            let splice = Splice::new(&page, Err(rank), row.len());
            splice.check(placement, change, Err(rank))?;
            splice.apply(record, placement, change, row.pieces());
            return Ok(());
        }
        (found, _) => return edit_rows(record, placement, change, found, visit),
    };
    let removal = Splice::new(&page, Ok(rank), 0);
    let old = RowRef::first_in(page.bases, &page.cells[removal.start..removal.old_end]);
    let Some((ending, owner)) = old.usual_ending().filter(
        #[inline(always)]
        |_| old.is_of(address),
    ) else {
        return edit_rows(record, placement, change, Ok(rank), visit);
    };
    let Some(new) = versions.first() else {
        if offer_old(old, visit) {
            removal.apply(record, placement, change, [&[]; 4]);
        }
        return Ok(());
    };
    // If the page has only this row, as most counters do, move the anchor to the new dot. The row
    // stores its dot as a distance from the anchor, so it stays short however often it is
    // overwritten. The anchor keeps its timestamp, which tells the age of a small collection.
    let is_only_row = page.len == 1 && placement.owns_anchor;
    let mut anchor = *page.bases.anchor;
    if is_only_row {
        anchor = Anchor { timestamp: anchor.timestamp, ..Anchor::of(new) };
    }
    let keeps_marks = new.meta.owner == owner && is_usual(page.bases.anchor.origin, change, new);
    let shard_base = old.shard_base();
    let value = match new.value {
        Some(value) if kind != PageKind::Index && keeps_marks => {
            packed_value(PageBases { anchor: &anchor, ..page.bases }, address, value, shard_base)
        }
        _ => None,
    };
    let Some(value) = &value else { return edit_rows(record, placement, change, Ok(rank), visit) };
    // The beginning of the row and its name stay as they are.
    let at = removal.old_end - ending;
    let mut version = [0; 24];
    let version_length = put_version(&mut version, 0, anchor, new);
    let cell_growth = (version_length + value.len()).cast_signed() - ending.cast_signed();
    let splice = Splice { cell_growth, added: 0, elements: page.len, ..removal };
    splice.check(placement, change, Ok(rank))?;
    if offer_old(old, visit) {
        let target = &mut splice.prepare(record, placement, 0)[at..];
        write(write(target, &version[..version_length]), value);
        if is_only_row {
            record.set_anchor(anchor);
        }
    }
    Ok(())
}

/// Passes an element that consists of one row of the edited record to `visit`. Returns false if
/// `visit` cancels the edit.
#[inline(always)]
fn offer_old(old: RowRef<'_>, visit: OnOldElement<'_, '_>) -> bool {
    let Some(visit) = visit else { return true };
    match old.is_increments() || old.is_derived() {
        true => visit(OldElement::Rows(&{ old })),
        false => old.with_entry(
            #[inline(always)]
            |version| visit(OldElement::Version(version)),
        ),
    }
}

/// The general case of [`edit`], which rewrites all rows of the element. `found` is the result of
/// the search for the element.
#[inline(never)]
fn edit_rows(
    record: &mut Record,
    placement: &PagePlacement,
    change: &RecordChange<'_>,
    found: SearchResult,
    visit: OnOldElement<'_, '_>,
) -> Result<(), PageFull> {
    let bytes = &record.value()[placement.bytes.clone()];
    let page = Page::new(change.address.kind, record.anchor(), bytes);
    let old = found.ok().map(|rank| page.row(rank));
    let is_only_record =
        old.as_ref().is_some_and(|old| old.is_alone() && old.is_of(change.address));
    let mut row = PackedRow::new();
    let several;
    let cell = match change.versions {
        [] if is_only_record => Some(row.pieces()),
        [only] if is_only_record => row.pack(page.bases, change, only).then(|| row.pieces()),
        _ => {
            several = cell_with(page.bases, found.map_or(&[], |rank| page.cell(rank)), change);
            several.as_ref().map(|cell| [cell, &[][..], &[], &[]])
        }
    };
    let Some(cell) = cell else { return add_processes(record, placement, change, visit) };
    let splice = Splice::new(&page, found, length_of(&cell));
    splice.check(placement, change, found)?;
    // A single row that belongs to another record of the element must not be reported as an old
    // version of this record.
    let goes_on = match (old, visit) {
        (Some(old), visit) if is_only_record => offer_old(old, visit),
        (Some(old), Some(visit)) => visit(OldElement::Rows(&old)),
        _ => true,
    };
    if goes_on {
        splice.apply(record, placement, change, cell);
    }
    Ok(())
}

/// Returns the new bytes of an element: the rows of `change`, and those rows in the `old` bytes
/// that belong to the element's other records. Returns `None` if a new row refers to an incarnation
/// that the page does not list.
#[inline(never)]
fn cell_with(bases: PageBases<'_>, old: &[u8], change: &RecordChange<'_>) -> Option<Vec<u8>> {
    let is_other = |row: &&[u8]| !RowRef::first_in(bases, row).is_of(change.address);
    let others: Vec<_> = rows_in(old).filter(is_other).collect();
    let are_several = others.len() + change.versions.len() > 1;
    let mut cell = Vec::with_capacity(old.len() + 64);
    cell.extend(are_several.then_some(SEVERAL));
    others.iter().for_each(|row| append_row(&mut cell, &[row], are_several));
    append_rows(&mut cell, bases, change, are_several).then_some(cell)
}

/// The case of [`edit`] in which the page is empty.
#[inline(never)]
fn add_page(
    record: &mut Record,
    placement: &PagePlacement,
    change: &RecordChange<'_>,
) -> Result<(), PageFull> {
    if change.versions.is_empty() {
        return Ok(());
    }
    let anchor = *record.anchor();
    change.with_page(&anchor, |page| {
        if length_of(page) > placement.limit && !placement.is_leaf {
            return Err(PageFull(Err(0)));
        }
        replace_page(record, placement, page);
        Ok(())
    })
}

/// The case of [`edit`] in which a new row refers to an incarnation that the page does not list.
/// Rebuilds the page with a longer list, and edits that copy.
#[cold]
fn add_processes(
    record: &mut Record,
    placement: &PagePlacement,
    change: &RecordChange<'_>,
    mut visit: OnOldElement<'_, '_>,
) -> Result<(), PageFull> {
    let bytes = &record.value()[placement.bytes.clone()];
    let page = Page::new(change.address.kind, record.anchor(), bytes);
    let mut builder = PageBuilder::like(&page);
    builder.admit(change);
    builder.extend(&page, 0..page.len);
    let mut copy = builder.into_leaf();
    let within =
        PagePlacement { bytes: 0..copy.value().len(), owns_anchor: false, ..placement.clone() };
    let mut is_accepted = true;
    let forward = &mut |old: OldElement<'_>| {
        is_accepted = visit.as_mut().is_none_or(|visit| visit(old));
        is_accepted
    };
    edit(&mut copy, &within, change, Some(forward))?;
    if is_accepted {
        replace_page(record, placement, &[copy.value()]);
    }
    Ok(())
}

/// Replaces all bytes of the page.
#[inline(never)]
fn replace_page(record: &mut Record, placement: &PagePlacement, page: &[&[u8]]) {
    let Range { start, end } = placement.bytes;
    let old_length = record.value().len();
    let new_end = start + length_of(page);
    let length = old_length - end + new_end;
    let value = record.resize(length.max(old_length), placement.step);
    value.copy_within(end..old_length, new_end);
    page.iter().fold(&mut value[start..], |target, piece| write(target, piece));
    record.resize(length, placement.step);
}

/// Writes `piece` to the start of `target`, and returns the rest.
#[inline(always)]
fn write<'r>(target: &'r mut [u8], piece: &[u8]) -> &'r mut [u8] {
    let (front, rest) = target.split_at_mut(piece.len());
    match piece {
        [] => {}
        [only] => front[0] = *only,
        _ => front.copy_from_slice(piece),
    }
    rest
}

/// The replacement, insertion or removal of one *cell*, the bytes of one element in a page. Offsets
/// count from the start of the page.
#[derive(Clone, Copy)]
struct Splice {
    rank: usize,
    /// The bounds of the old cell. For a new element, both are the start of its cell.
    start: usize,
    old_end: usize,
    /// The change of the cell's length.
    cell_growth: isize,
    /// The change of the number of elements: -1, 0 or 1.
    added: isize,
    /// The number of elements afterwards.
    elements: usize,
    /// The offset of the page's directory, which follows the cells, before the change.
    directory: usize,
    has_tags: bool,
}

impl Splice {
    /// Plans a new cell of `length` bytes for the element that was `found`. A length of 0 removes
    /// the element.
    #[inline(always)]
    fn new(page: &Page<'_>, found: SearchResult, length: usize) -> Splice {
        let rank = found.unwrap_or_else(|rank| rank);
        let start = page.start_of(rank);
        let old_end = if found.is_ok() { page.end_of(rank) } else { start };
        let added = isize::from(length > 0) - isize::from(found.is_ok());
        Splice {
            rank,
            cell_growth: length.cast_signed() - (old_end - start).cast_signed(),
            start,
            old_end,
            added,
            elements: page.len.wrapping_add_signed(added),
            directory: page.cells.len(),
            has_tags: page.bases.kind.is_hashed(),
        }
    }

    /// Returns the change of the page's length, including the directory. Only valid if the page
    /// keeps an element.
    #[inline(always)]
    fn growth(&self) -> isize {
        self.cell_growth + self.added * (2 + isize::from(self.has_tags))
    }

    /// Fails if the page would become too long. A removal always succeeds.
    #[inline(always)]
    fn check(
        &self,
        placement: &PagePlacement,
        change: &RecordChange<'_>,
        found: SearchResult,
    ) -> Result<(), PageFull> {
        let length =
            (placement.bytes.end - placement.bytes.start).wrapping_add_signed(self.growth());
        let is_limited =
            || !change.versions.is_empty() && (self.elements > 1 || !placement.is_leaf);
        if length > placement.limit && is_limited() { Err(PageFull(found)) } else { Ok(()) }
    }

    #[inline(always)]
    fn apply(
        self,
        record: &mut Record,
        placement: &PagePlacement,
        change: &RecordChange<'_>,
        cell: [&[u8]; 4],
    ) {
        if self.elements == 0 {
            return replace_page(record, placement, &[]);
        }
        let page = self.prepare(record, placement, change.address.sort_key.tag());
        let header =
            header_of(page) & !ELEMENT_COUNT | self.elements as u16 | change.header_flags();
        page[..HEADER].copy_from_slice(&header.to_le_bytes());
        let [first, second, third, fourth] = cell;
        write(write(write(write(&mut page[self.start..], first), second), third), fourth);
    }

    /// Resizes the element's bytes in the page, and returns the record's value from the start of
    /// the page on. `tag` is the element's hash byte for the directory, and is used only if the
    /// element is new.
    #[inline(always)]
    fn prepare<'r>(
        self,
        record: &'r mut Record,
        placement: &PagePlacement,
        tag: u8,
    ) -> &'r mut [u8] {
        if self.cell_growth != 0 {
            Splice::resize(&{ self }, record, placement, tag);
        }
        &mut record.value_mut(placement.step)[placement.bytes.start..]
    }

    #[inline(never)]
    fn resize(&self, record: &mut Record, placement: &PagePlacement, tag: u8) {
        let is_at_end = self.rank == 0 || self.rank + 1 >= self.elements;
        let step = if is_at_end { placement.step_at_ends } else { placement.step };
        let old_length = record.value().len();
        let length = old_length.wrapping_add_signed(self.growth());
        let page = &mut record.resize(length.max(old_length), step)[placement.bytes.start..];
        self.shift_bytes(page, old_length - placement.bytes.start, tag);
        if length < old_length {
            record.resize(length, step);
        }
    }

    /// Moves the bytes between the old cell and `page_end`, and updates the directory.
    #[inline(always)]
    fn shift_bytes(&self, page: &mut [u8], page_end: usize, tag: u8) {
        let Splice { rank, cell_growth, added, elements, directory, .. } = *self;
        let old_elements = elements.wrapping_add_signed(-added);
        // The directory stores no end offset for the last element. So adding or removing the last
        // element adds or removes the end offset of its predecessor.
        let end_at = directory + 2 * rank.min(elements.max(old_elements).saturating_sub(2));
        let tag_at = directory + 2 * (old_elements - 1) + rank;
        let removed = usize::from(added < 0);
        let mut shift = |bytes: Range<usize>, by: isize| {
            if !bytes.is_empty() {
                page.copy_within(bytes.clone(), bytes.start.wrapping_add_signed(by));
            }
        };
        let cells = self.old_end..end_at;
        let ends = end_at + 2 * removed..if self.has_tags { tag_at } else { page_end };
        let tags = ends.end + removed..page_end;
        // Move the last piece first when growing, and the first piece first when shrinking, so that
        // no bytes are overwritten before they have moved.
        if added == 0 {
            shift(self.old_end..page_end, cell_growth);
        } else if added > 0 {
            shift(tags, cell_growth + 3);
            shift(ends, cell_growth + 2);
            shift(cells, cell_growth);
            let moved = |offset: usize| offset.wrapping_add_signed(cell_growth);
            page[moved(end_at)..][..2].copy_from_slice(&(self.start as u16).to_le_bytes());
            if self.has_tags {
                page[moved(tag_at) + 2] = tag;
            }
        } else {
            shift(cells, cell_growth);
            shift(ends, cell_growth - 2);
            shift(tags, cell_growth - 3);
        }
        let ends = &mut page[directory.wrapping_add_signed(cell_growth)..][..2 * (elements - 1)];
        for end in ends.as_chunks_mut().0.get_mut(rank..).unwrap_or_default() {
            *end = u16::from_le_bytes(*end).wrapping_add(cell_growth as u16).to_le_bytes();
        }
    }
}

/// A page that is being built, element by element.
pub(crate) struct PageBuilder {
    kind: PageKind,
    anchor: Anchor,
    /// The page's [base](PageBases::base), followed by its list of incarnations.
    numbers: Vec<u8>,
    flags: u16,
    cells: Vec<u8>,
    /// The offset in `cells` at which each element ends.
    ends: Vec<usize>,
    tags: Vec<u8>,
}

impl PageBuilder {
    fn new(kind: PageKind, anchor: Anchor, base: u64) -> PageBuilder {
        let numbers = base.to_le_bytes()[..kind.base_length()].to_vec();
        PageBuilder { kind, anchor, numbers, flags: 0, cells: vec![], ends: vec![], tags: vec![] }
    }

    /// Returns an empty builder whose rows count from the same numbers (anchor and base) as those
    /// of `page`, so that rows can be copied unchanged. `page` must have elements.
    pub(crate) fn like(page: &Page<'_>) -> PageBuilder {
        let PageBases { kind, anchor, .. } = page.bases;
        let mut builder = PageBuilder::new(kind, *anchor, page.bases.base());
        if page.bases.processes().len() <= INHERITED_PROCESSES {
            builder.numbers.extend_from_slice(page.bases.processes().as_flattened());
        }
        builder
    }

    /// Returns a builder whose first element is the record of `change`, which must have one
    /// version. That version also becomes the page's [`Anchor`]. `capacity` is the expected size of
    /// the page in bytes.
    pub(crate) fn beginning_with(change: &RecordChange<'_>, capacity: usize) -> PageBuilder {
        let anchor = Anchor::of(&change.versions[0]);
        let mut builder =
            PageBuilder::new(change.address.kind, anchor, change.address.base(&anchor));
        builder.cells.reserve(capacity);
        builder.try_push(change, usize::MAX);
        builder
    }

    /// Appends the record of `change` as the last element. It must have one version. Returns false,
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

    /// Returns a new leaf with the elements of `page` that have these `ranks`. The range must not
    /// be empty.
    pub(crate) fn part_of(page: &Page<'_>, ranks: Range<usize>) -> Record {
        let mut builder = PageBuilder::like(page);
        // Rows store their numbers as distances from the page's base and anchor. The entries of an
        // index are sorted by their `order`, so taking the first entry as the new base makes the
        // distances short again. Other pages are not sorted by dot or timestamp, so their old
        // anchor is as good as any.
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

    /// Adds the incarnations that the rows of `change` refer to, to the page's list.
    fn admit(&mut self, change: &RecordChange<'_>) {
        let origin = self.anchor.origin;
        // The anchor's origin need not be listed, because rows refer to it by default. An owner is
        // the exception: a row without the `OWNER` flag has no separate owner, so an owner is
        // always listed.
        let owners = change.versions.iter().filter_map(|version| version.meta.owner);
        for process in change.processes(origin).filter(|it| *it != origin).chain(owners) {
            if !self.bases().processes().contains(&process.0.to_le_bytes()) {
                self.numbers.extend_from_slice(&process.0.to_le_bytes());
            }
        }
    }

    /// Appends the elements of `page` that have these ranks.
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

    /// Calls `store` with the bytes of the page, as consecutive pieces. The page must have
    /// elements.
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

    /// Returns the anchor and the bytes of the page, which must have elements.
    pub(crate) fn into_bytes(self) -> (Anchor, Vec<u8>) {
        (self.anchor, self.finish(|page| page.concat()))
    }

    /// Returns the page, which must have elements, as the leaf of a tree.
    pub(crate) fn into_leaf(self) -> Record {
        let anchor = self.anchor;
        self.finish(|page| Record::leaf(anchor, page))
    }
}

/// Appends the rows of `change` to `cell`, the bytes of one element, each with a length prefix if
/// `are_several` is true. Returns false if a row refers to an incarnation that `bases` do not list.
fn append_rows(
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

/// Like [`append_rows`], for one row that is already packed.
#[inline]
fn append_row(cell: &mut Vec<u8>, row: &[&[u8]], are_several: bool) {
    if are_several {
        cell.extend_from_slice(&Bytes::of_numbers([length_of(row) as u64]));
    }
    row.iter().filter(|piece| !piece.is_empty()).for_each(|piece| cell.extend_from_slice(piece));
}

impl RecordChange<'_> {
    /// Calls `store` with the pieces of a new page that contains only this record. The record must
    /// have a version.
    #[inline]
    pub(crate) fn with_page<R>(&self, anchor: &Anchor, store: impl FnOnce(&[&[u8]]) -> R) -> R {
        let kind = self.address.kind;
        let base = self.address.base(anchor);
        let tag = &[self.address.sort_key.tag()][..kind.is_hashed().into()];
        // Every new collection passes through here, so the case of one row avoids the builder and
        // its allocations.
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
