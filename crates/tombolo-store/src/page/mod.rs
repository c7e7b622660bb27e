//! Pages: the versions of many records of one collection, packed into one block of bytes.
//!
//! Every element of a collection is replicated as a record, with its own dot and HLC timestamp.
//! Stored in full, these would take several times the memory of a typical element. But neighbours
//! have similar numbers. For example, `RPUSH q a b c` on node A makes the dots A.700, A.701 and
//! A.702 in one millisecond. The page has the first of these versions as its [`Anchor`], and the
//! three elements store the distances 0, 1 and 2 in a byte each.
//!
//! Each version is a [*row*](row). The rows of one member (its value, its counter shards and their
//! siblings) form its *cell*. A directory behind the cells finds the cell with any rank at once, as
//! in the slotted pages of a database:
//!
//! | part | bytes | content |
//! |---|---|---|
//! | header | 2, or 4 | number of members, and flags; number of processes, if there are any |
//! | base | 8 | in a list, a stream or an index: the number from which names count |
//! | processes | 8 each | the processes that rows name, except for the anchor's origin |
//! | cells | | the members, in the order of their [`SortKey`] |
//! | ends | 2 each | the offset at which each cell ends, except for the last |
//! | tags | 1 each | in a hash, a set or a sorted set: a byte of each member's hash |
//!
//! The anchor lies in the header of the [`Record`], the block of memory that contains the page.
//! A page depends on nothing else.
//!
//! [`search`] finds a member, and [`row`] reads it. A write [`pack`]s one row, and [`mod@edit`]
//! moves the bytes behind it. No other row is decoded. [`build`] makes pages from other pages.
//! [`check`] validates the pages of peers and files.
//!
//! Invariant: a page with several members is shorter than 64 KiB. One without members has no bytes.
//!
//! Finding a member in a page.
//!
//! - A lookup in a hash, a set or a sorted set compares many tags at a time, and then mostly reads
//!   one name. Only a new member needs its rank, which a binary search finds by hashing some names.
//! - All other pages are searched by bisection. Queues change at their ends, so the search tries
//!   those first.

mod check;
mod edit;
mod row;

pub(crate) use crate::record::Anchor;
pub(crate) use edit::{OldElement, OnOldElement, PageBuilder, PageFull, PagePlacement, edit};
pub(crate) use row::{RecordAddress, RecordChange, RowRef};

use crate::prefetch::{CACHE_LINE, prefetch_line};
use crate::record::Record;
use row::{LONG, numbers_in};
use std::cmp::Ordering;
use tombolo_data::encoding::{CollectionType, RecordRole};
use xxhash_rust::xxh3::xxh3_64;

/// Length of the header of a page without processes.
const HEADER: usize = 2;

/// The bits of the header that count the members.
const ELEMENT_COUNT: u16 = (1 << 13) - 1;
/// Flag of the header: the page lists processes.
const HAS_PROCESSES: u16 = 1 << 13;
/// Flag of the header: a row has or had an expiry.
const MAY_EXPIRE: u16 = 1 << 14;
/// Flag of the header: a row holds or held increments.
const MAY_HAVE_INCREMENTS: u16 = 1 << 15;

/// A view of a page.
#[derive(Clone, Copy)]
pub(crate) struct Page<'a> {
    bases: PageBases<'a>,
    header: u16,
    len: usize,
    /// The page up to the end of its cells.
    cells: &'a [u8],
    /// Offset of the first cell.
    start: usize,
    ends: &'a [[u8; 2]],
    tags: &'a [u8],
}

impl<'a> Page<'a> {
    /// Returns a view of the page `bytes`.
    #[inline(always)]
    pub(crate) fn new(kind: PageKind, anchor: &'a Anchor, bytes: &'a [u8]) -> Page<'a> {
        let header = header_of(bytes);
        let len = usize::from(header & ELEMENT_COUNT);
        if len == 0 {
            let bases = PageBases { kind, anchor, numbers: &[] };
            return Page { bases, header, len, cells: &[], start: 0, ends: &[], tags: &[] };
        }
        let numbers = match header & HAS_PROCESSES {
            0 => HEADER..HEADER + kind.base_length(),
            _ => numbers_with_processes(kind, bytes),
        };
        let (rest, tags) = bytes.split_at(bytes.len() - if kind.is_hashed() { len } else { 0 });
        let (cells, ends) = rest.split_at(rest.len() - 2 * (len - 1));
        let start = numbers.end;
        let bases = PageBases { kind, anchor, numbers: &cells[numbers] };
        Page { bases, header, len, cells, start, ends: ends.as_chunks().0, tags }
    }

    /// The page that is the whole value of `record`.
    #[inline(always)]
    pub(crate) fn of(kind: PageKind, record: &'a Record) -> Page<'a> {
        Page::new(kind, record.anchor(), record.value())
    }

    /// Leaves out the first `count` members. The result is only for readers.
    #[inline(always)]
    pub(crate) fn without_first(self, count: usize) -> Page<'a> {
        Page {
            len: self.len - count,
            start: self.start_of(count),
            ends: self.ends.get(count..).unwrap_or_default(),
            tags: self.tags.get(count..).unwrap_or_default(),
            ..self
        }
    }

    /// Number of members.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Number of rows. Takes time in proportion to the number of members.
    pub(crate) fn rows(&self) -> usize {
        (0..self.len).map(|rank| row::rows_in(self.cell(rank)).count()).sum()
    }

    /// Returns the offset of the cell with this rank. Behind the last rank, the end of the cells.
    #[inline(always)]
    fn start_of(&self, rank: usize) -> usize {
        rank.checked_sub(1).map_or(self.start, |previous| self.end_of(previous))
    }

    #[inline(always)]
    fn end_of(&self, rank: usize) -> usize {
        self.ends.get(rank).map_or(self.cells.len(), |end| u16::from_le_bytes(*end).into())
    }

    #[inline(always)]
    fn cell(&self, rank: usize) -> &'a [u8] {
        &self.cells[self.start_of(rank)..self.end_of(rank)]
    }

    /// Returns the rank that divides the bytes of the cells in half.
    pub(crate) fn middle(&self) -> usize {
        let half = self.start.midpoint(self.cells.len());
        1 + self.ends.partition_point(|end| usize::from(u16::from_le_bytes(*end)) < half)
    }

    /// The first row of the member with this rank, which must exist.
    #[inline(always)]
    pub(crate) fn row(&self, rank: usize) -> RowRef<'a> {
        self.row_as(self.bases.kind, rank)
    }

    /// Does [`Page::row`] for a caller that has the page's kind as a [constant](for_type).
    #[inline(always)]
    pub(crate) fn row_as(&self, kind: PageKind, rank: usize) -> RowRef<'a> {
        debug_assert_eq!(kind, self.bases.kind);
        RowRef::first_in(PageBases { kind, ..self.bases }, self.cell(rank))
    }

    /// The first row of each member.
    #[inline]
    pub(crate) fn elements(self) -> impl Iterator<Item = RowRef<'a>> {
        (0..self.len).map(move |rank| self.row(rank))
    }

    /// All rows.
    #[inline]
    pub(crate) fn all(self) -> impl Iterator<Item = RowRef<'a>> {
        self.elements().flat_map(RowRef::rows)
    }

    /// Returns the first row of the member at `sort_key`.
    #[inline(always)]
    pub(crate) fn element(&self, sort_key: SortKey<'_>) -> Option<RowRef<'a>> {
        let is_hashed = self.bases.kind.is_hashed();
        let rank =
            if is_hashed { self.search_tags(sort_key) } else { bisect(&{ *self }, sort_key).ok() };
        Some(self.row(rank?))
    }

    /// Finds the member at `sort_key`. Unless it `may_be_added`, the rank in an error is arbitrary.
    #[inline(always)]
    fn find(&self, sort_key: SortKey<'_>, may_be_added: bool) -> SearchResult {
        if !self.bases.kind.is_hashed() {
            return bisect_as(self.bases.kind, self, sort_key);
        }
        match self.search_tags(sort_key) {
            None if may_be_added => bisect(&{ *self }, sort_key),
            found => found.ok_or(0),
        }
    }

    /// Returns the number of members before `sort_key`, whose order need not be that of its name.
    #[inline]
    pub(crate) fn rank(&self, sort_key: SortKey<'_>) -> usize {
        bisect(self, sort_key).unwrap_or_else(|rank| rank)
    }

    #[inline(always)]
    fn search_tags(&self, sort_key: SortKey<'_>) -> Option<usize> {
        // The end of the member is probably needed next.
        prefetch_line(self.ends.as_ptr().wrapping_add(self.len / 2));
        let mut rank = 0;
        loop {
            rank += position_of(sort_key.tag(), &self.tags[rank..])?;
            let has_name = match self.cell(rank) {
                [length @ ..LONG, rest @ ..] => rest[..usize::from(*length)] == *sort_key.name,
                cell => has_name(self.bases, cell, sort_key.name),
            };
            if has_name {
                return Some(rank);
            }
            rank += 1;
        }
    }
}

/// The records that a page holds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum PageKind {
    TtlRecord,
    RangeTombstones,
    /// The members of a type, with their increments.
    Of(CollectionType),
    /// No records, but names in the order of a number.
    Index,
}

impl PageKind {
    /// Returns true if members are in the order of their hashes, which is the same on every node.
    /// So a scan can continue on any node.
    #[inline]
    pub(crate) fn is_hashed(self) -> bool {
        use CollectionType::{Hash, Set, SortedSet};
        matches!(self, PageKind::Of(Hash | Set | SortedSet))
    }

    /// Returns true if members mostly come and go at the ends.
    #[inline]
    pub(crate) fn is_queue(self) -> bool {
        matches!(self, PageKind::Of(CollectionType::List | CollectionType::Stream))
    }

    /// Returns the length of the base in a page of this kind.
    #[inline]
    fn base_length(self) -> usize {
        if self.is_queue() || self == PageKind::Index { 8 } else { 0 }
    }

    /// Does [`for_type`] for any kind.
    #[inline(always)]
    fn specialize<R>(self, run: impl FnOnce(PageKind) -> R) -> R {
        match self {
            PageKind::Of(of) => for_type(
                of,
                #[inline(always)]
                |of| run(PageKind::Of(of)),
            ),
            PageKind::Index => run(PageKind::Index),
            PageKind::TtlRecord | PageKind::RangeTombstones => run(self),
        }
    }

    /// Returns the sort key of the member with this name.
    #[inline(always)]
    pub(crate) fn sort_key(self, name: &[u8]) -> SortKey<'_> {
        SortKey { order: if self.is_hashed() { xxh3_64(name) } else { 0 }, name }
    }
}

impl From<RecordRole> for PageKind {
    #[inline]
    fn from(role: RecordRole) -> PageKind {
        match role {
            RecordRole::Ttl => PageKind::TtlRecord,
            RecordRole::RangeTombstone => PageKind::RangeTombstones,
            RecordRole::Element(of) | RecordRole::Increments(of) => PageKind::Of(of),
        }
    }
}

/// The sort key of a member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SortKey<'a> {
    pub(crate) order: u64,
    pub(crate) name: &'a [u8],
}

impl SortKey<'_> {
    /// The member's tag. It is the lowest byte, because the members of a leaf share the highest.
    #[inline]
    fn tag(self) -> u8 {
        self.order as u8
    }
}

/// All that the rows of a page are relative to.
#[derive(Clone, Copy)]
struct PageBases<'a> {
    kind: PageKind,
    anchor: &'a Anchor,
    /// The base, and then the processes.
    numbers: &'a [u8],
}

impl<'a> PageBases<'a> {
    /// The base of a page that has one.
    #[inline]
    fn base(self) -> u64 {
        self.numbers.first_chunk().map_or(0, |base| u64::from_le_bytes(*base))
    }

    /// The processes that rows name by their index.
    #[inline]
    fn processes(self) -> &'a [[u8; 8]] {
        self.numbers[self.kind.base_length()..].as_chunks().0
    }
}

/// The rank of a member, or else the rank that the member would have.
pub(crate) type SearchResult = Result<usize, usize>;

/// Calls `run` with `of` as a constant.
///
/// Reading or packing a row asks for the type a dozen times. If `run` is inlined, the compiler
/// makes a copy of it for each type, and answers those questions in advance. That halves the work
/// of a command, which runs only one of the copies.
#[inline(always)]
pub(crate) fn for_type<R>(of: CollectionType, run: impl FnOnce(CollectionType) -> R) -> R {
    match of {
        CollectionType::Counter => run(CollectionType::Counter),
        CollectionType::Hash => run(CollectionType::Hash),
        CollectionType::SortedSet => run(CollectionType::SortedSet),
        CollectionType::Set => run(CollectionType::Set),
        CollectionType::List => run(CollectionType::List),
        CollectionType::Stream => run(CollectionType::Stream),
    }
}

#[inline]
fn header_of(bytes: &[u8]) -> u16 {
    bytes.first_chunk().map_or(0, |header| u16::from_le_bytes(*header))
}

/// Returns the number of members in the page `bytes`.
#[inline]
pub(crate) fn elements_in(bytes: &[u8]) -> usize {
    usize::from(header_of(bytes) & ELEMENT_COUNT)
}

/// Returns false if no row of the page `bytes` has an expiry.
#[inline]
pub(crate) fn may_expire(bytes: &[u8]) -> bool {
    header_of(bytes) & MAY_EXPIRE != 0
}

/// Returns false if no row of the page `bytes` holds increments.
#[inline]
pub(crate) fn may_have_increments(bytes: &[u8]) -> bool {
    header_of(bytes) & MAY_HAVE_INCREMENTS != 0
}

/// Returns the place of the base and the processes, in a page that has processes.
#[cold]
fn numbers_with_processes(kind: PageKind, bytes: &[u8]) -> std::ops::Range<usize> {
    let processes = usize::from(header_of(&bytes[HEADER..]));
    2 * HEADER..2 * HEADER + kind.base_length() + 8 * processes
}

#[inline(never)]
fn has_name(bases: PageBases<'_>, cell: &[u8], name: &[u8]) -> bool {
    RowRef::first_in(bases, cell).with_text(|text| text == name)
}

#[inline(never)]
fn bisect(page: &Page<'_>, sort_key: SortKey<'_>) -> SearchResult {
    page.bases.kind.specialize(
        #[inline(always)]
        |kind| bisect_as(kind, page, sort_key),
    )
}

#[inline(always)]
fn bisect_as(kind: PageKind, page: &Page<'_>, sort_key: SortKey<'_>) -> SearchResult {
    let numbers = numbers_in(kind, sort_key.name, page.bases.anchor.origin);
    let mut low = 0;
    let mut high = page.len;
    // `ZPOPMIN` and expiry take the first entry of an index.
    if high > 0 && !kind.is_hashed() {
        match compare(&page.row_as(kind, 0), sort_key, numbers) {
            Ordering::Less => low = 1,
            Ordering::Equal => return Ok(0),
            Ordering::Greater => return Err(0),
        }
    }
    if kind.is_hashed() || kind == PageKind::Index {
        prefetch_cells(page.cells);
    }
    while low < high {
        let rank = if kind.is_queue() && high == page.len { high - 1 } else { (low + high) / 2 };
        match compare(&page.row_as(kind, rank), sort_key, numbers) {
            Ordering::Less => low = rank + 1,
            Ordering::Equal => return Ok(rank),
            Ordering::Greater => high = rank,
        }
    }
    Err(low)
}

/// Compares the member of `row` with that at `sort_key`, whose name may consist of `numbers`.
#[inline(always)]
fn compare(row: &RowRef<'_>, sort_key: SortKey<'_>, numbers: Option<[u64; 3]>) -> Ordering {
    match (row.numbered_name(), numbers, row.order()) {
        (Some([a, b, c]), Some([x, y, z]), _) => a.cmp(&x).then(b.cmp(&y)).then(c.cmp(&z)),
        (.., order) if order != sort_key.order => order.cmp(&sort_key.order),
        _ => (*row.name()).cmp(sort_key.name),
    }
}

/// Starts to load some of `bytes`. A search would otherwise wait for one line after the other.
#[inline(always)]
fn prefetch_cells(bytes: &[u8]) {
    // The processor loads pairs of lines. A page that is longer has only one member.
    for pair in bytes[..bytes.len().min(8 << 10)].chunks_exact(2 * CACHE_LINE) {
        prefetch_line(&raw const pair[CACHE_LINE]);
    }
}

/// Returns the index of the first of `tags` that is `tag`.
#[inline(always)]
fn position_of(tag: u8, tags: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::MAX / 0xff;
    let mut rest = tags;
    // The compiler compares such a block in a few instructions.
    while let Some((block, later)) = rest.split_first_chunk::<32>() {
        let mut has = false;
        for other in block {
            has |= *other == tag;
        }
        if has {
            break;
        }
        rest = later;
    }
    while let Some((word, later)) = rest.split_first_chunk() {
        // The lowest byte of `different` that is 0 is the lowest one with a bit in `equal`.
        let different = u64::from_le_bytes(*word) ^ (ONES * u64::from(tag));
        let equal = different.wrapping_sub(ONES) & !different & ONES << 7;
        if equal != 0 {
            return Some(tags.len() - rest.len() + equal.trailing_zeros() as usize / 8);
        }
        rest = later;
    }
    Some(tags.len() - rest.len() + rest.iter().position(|it| *it == tag)?)
}

#[cfg(test)]
mod tests;
