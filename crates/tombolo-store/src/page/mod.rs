//! Pages: the versions of many records of one collection, packed into one block of bytes.
//!
//! Every element of a collection is replicated as a record, with its own dot and HLC timestamp.
//! Stored in full, these would take several times the memory of a typical element. But neighbours
//! have similar numbers. For example, `RPUSH q a b c` on node A makes the dots A.700, A.701 and
//! A.702 in one millisecond. The page has the first of these versions as its [`Anchor`], and the
//! three elements store the distances 0, 1 and 2 in one byte each.
//!
//! This file has the layout of a page, its search, and the checks of foreign pages. [`row`] reads
//! and packs single rows. [`mod@edit`] changes a page in place, and builds new pages.
//!
//! # Layout
//!
//! Each version is a [*row*](row). The rows of one element (its value, the counter shards with its
//! increments, and their siblings) form the element's *cell*. An element's *rank* is its index in
//! sort order. A directory behind the cells finds the cell with any rank at once, as in the slotted
//! pages of a database:
//!
//! | part | bytes | content |
//! |---|---|---|
//! | header | 2, or 4 | number of elements, and flags; number of processes, if there are any |
//! | base | 8 | in a list, a stream or an index: the number from which names count |
//! | processes | 8 each | the incarnations that rows name, except for the anchor's origin |
//! | cells | | the elements, in the order of their [`SortKey`] |
//! | ends | 2 each | the offset at which each cell ends, except for the last |
//! | tags | 1 each | in a hash, a set or a sorted set: one byte of each element's hash |
//!
//! The anchor lies in the header of the [`Record`], the block of memory that contains the page. A
//! page depends on nothing else, so a sync can send it as it is.
//!
//! An *index* in this module is a local tree of pages that sorts names by a number, for example the
//! members of a sorted set by score.
//!
//! Invariant: a page with several elements is shorter than 64 KiB. A page without elements has no
//! bytes.
//!
//! # Searching
//!
//! A lookup in a hash, a set or a sorted set compares many tags at a time, and then usually reads
//! only one name. Only an insertion needs the rank of a missing element, and finds it by a binary
//! search that hashes some names. All other pages use binary search. Lists and streams mostly
//! change at their ends, so their search tries the ends first.
//!
//! # Pages from peers and files
//!
//! The code that reads and edits pages trusts their bytes. A length that points beyond its row
//! would make it panic, and an element in the wrong order could never be found again. So a foreign
//! page passes two checks:
//!
//! - [`Page::check`] verifies the structure. After that, reading any row cannot panic.
//! - [`Page::is_editable`] verifies what edits rely on: the elements are sorted, the hash bytes in
//!   the directory and the flags in the header agree with them, and packing each row again gives
//!   the same bytes.
//!
//! A page that passes only the first check cannot be linked into a collection as it is (*adopted*),
//! but is still usable: its records are merged one by one.
//!
//! Invariant: [`check_row`] consumes the same parts of a row as `RowRef::new` and the methods of
//! `RowRef` do. A change of the row format must change both.

mod edit;
mod row;

pub(crate) use crate::record::Anchor;
pub(crate) use edit::{OldElement, OnOldElement, PageBuilder, PageFull, PagePlacement, edit};
pub(crate) use row::{RecordAddress, RecordChange, RowRef};

use crate::prefetch::{CACHE_LINE, prefetch_line};
use crate::record::Record;
use row::{
    CONFIG_VERSION, DERIVED, EXPIRY, HAS_FLAGS, HAS_NUMBERS, INCREMENTS, LONG, ORIGIN, ORIGINAL,
    ORIGINAL_ORIGIN, OWNER, PackedRow, SEVERAL, TOMBSTONE, VERBATIM, WRITER, numbers_in, rows_in,
};
use std::cmp::Ordering;
use std::slice;
use tombolo_core::EntryRef;
use tombolo_data::encoding::CollectionType::{self, Counter, Hash, List, Set, SortedSet, Stream};
use tombolo_data::encoding::{CounterShard, RecordRole, Subkey, TtlRecord, try_take_number};
use xxhash_rust::xxh3::xxh3_64;

/// Length in bytes of a page's header, unless the page has the flag [`HAS_PROCESSES`].
const HEADER: usize = 2;

/// The bits of the header that count the elements.
const ELEMENT_COUNT: u16 = (1 << 13) - 1;
/// Flag of the header: the page has a list of *processes*, the incarnations that its rows refer to.
const HAS_PROCESSES: u16 = 1 << 13;
/// Flag of the header: a row may have an expiry. Removing that row does not clear the flag.
const MAY_EXPIRE: u16 = 1 << 14;
/// Flag of the header: a row may be a counter shard that holds increments of a hash field or of a
/// score. Removing that row does not clear the flag.
const MAY_HAVE_INCREMENTS: u16 = 1 << 15;

/// A borrowed, read-only view of a page. Creating one takes constant time.
#[derive(Clone, Copy)]
pub(crate) struct Page<'a> {
    bases: PageBases<'a>,
    header: u16,
    len: usize,
    /// The bytes of the page up to the end of its *cells*. A cell has all rows of one element.
    cells: &'a [u8],
    /// Offset of the first cell.
    start: usize,
    ends: &'a [[u8; 2]],
    tags: &'a [u8],
}

impl<'a> Page<'a> {
    /// Returns a view of the page `bytes`. The bytes must have been written by this crate, or have
    /// passed [`Page::check`].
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

    /// Returns a view without the first `count` elements. The result must not be used to edit the
    /// page.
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

    /// Number of elements.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Number of rows. Takes time in proportion to the number of elements.
    pub(crate) fn rows(&self) -> usize {
        (0..self.len).map(|rank| row::rows_in(self.cell(rank)).count()).sum()
    }

    /// Returns the offset at which the bytes of the element with this rank (index in sort order)
    /// begin. For `rank == self.len()`, returns the end of the last element.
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

    /// Returns the index of the element before which to split the page so that both halves have
    /// about the same bytes.
    pub(crate) fn middle(&self) -> usize {
        let half = self.start.midpoint(self.cells.len());
        1 + self.ends.partition_point(|end| usize::from(u16::from_le_bytes(*end)) < half)
    }

    /// Returns the first row of the element with this rank (index in sort order), which must exist.
    /// An element has one row for each version of its records.
    #[inline(always)]
    pub(crate) fn row(&self, rank: usize) -> RowRef<'a> {
        self.row_as(self.bases.kind, rank)
    }

    /// Like [`Page::row`], but faster if `kind` is a compile-time constant (see [`for_type`]).
    #[inline(always)]
    pub(crate) fn row_as(&self, kind: PageKind, rank: usize) -> RowRef<'a> {
        debug_assert_eq!(kind, self.bases.kind);
        RowRef::first_in(PageBases { kind, ..self.bases }, self.cell(rank))
    }

    /// The first row of each element.
    #[inline]
    pub(crate) fn elements(self) -> impl Iterator<Item = RowRef<'a>> {
        (0..self.len).map(move |rank| self.row(rank))
    }

    /// All rows.
    #[inline]
    pub(crate) fn all(self) -> impl Iterator<Item = RowRef<'a>> {
        self.elements().flat_map(RowRef::rows)
    }

    /// Returns the first row of the element at `sort_key`.
    #[inline(always)]
    pub(crate) fn element(&self, sort_key: SortKey<'_>) -> Option<RowRef<'a>> {
        let is_hashed = self.bases.kind.is_hashed();
        let rank =
            if is_hashed { self.search_tags(sort_key) } else { bisect(&{ *self }, sort_key).ok() };
        Some(self.row(rank?))
    }

    /// Finds the element at `sort_key`, and returns its index. If the element is missing, the error
    /// has the index at which it belongs. That index is correct only if `may_be_added` is true,
    /// because finding it takes a second search.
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

    /// Returns the number of elements that sort before `sort_key`. The key's `order` need not be
    /// the hash of its name, so this can also find the position of a scan cursor.
    #[inline]
    pub(crate) fn rank(&self, sort_key: SortKey<'_>) -> usize {
        bisect(self, sort_key).unwrap_or_else(|rank| rank)
    }

    #[inline(always)]
    fn search_tags(&self, sort_key: SortKey<'_>) -> Option<usize> {
        // The element's offset in `ends` is probably needed next, so load it during the search.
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

    /// Validates the structure of the page `bytes`. Returns its number of rows, or `None` if it is
    /// malformed. Empty bytes are a valid page without rows.
    pub(crate) fn check(kind: PageKind, anchor: &'a Anchor, bytes: &'a [u8]) -> Option<usize> {
        if bytes.is_empty() {
            return Some(0);
        }
        let header = header_of(bytes);
        let elements = usize::from(header & ELEMENT_COUNT);
        let processes = match header & HAS_PROCESSES {
            0 => 0,
            _ => HEADER + 8 * usize::from(header_of(&bytes[HEADER..])),
        };
        let directory = 2 * elements.checked_sub(1)? + if kind.is_hashed() { elements } else { 0 };
        if bytes.len() < HEADER + processes + kind.base_length() + directory {
            return None;
        }
        let page = Page::new(kind, anchor, bytes);
        let mut rows = 0;
        for rank in 0..elements {
            let cell = page.cells.get(page.start_of(rank)..page.end_of(rank))?;
            rows += check_cell(page.bases, cell)?;
        }
        Some(rows)
    }

    /// Returns true if the page is exactly what this crate would have written, and no record has
    /// siblings. The page must have passed [`Page::check`], and `records` must yield the unpacked
    /// record of each row, in order.
    pub(crate) fn is_editable<'r>(
        &self,
        records: &mut impl Iterator<Item = (Subkey<'r>, EntryRef<'r>)>,
    ) -> bool {
        let mut previous = None;
        let mut tails = Vec::new();
        (0..self.len).all(|rank| {
            let cell = self.cell(rank);
            let is_shared = cell[0] == SEVERAL;
            let mut sort_key = None;
            tails.clear();
            let has_valid_rows = rows_in(cell).all(|row| {
                let Some((subkey, version)) = records.next() else { return false };
                let address = RecordAddress::of(subkey);
                tails.extend(is_shared.then_some((address.is_increments, address.tail)));
                sort_key.replace(address.sort_key).is_none_or(|earlier| earlier == address.sort_key)
                    && self.packs_to(&address, &version, row)
            });
            tails.sort_unstable();
            has_valid_rows
                && (!is_shared || tails.len() > 1 && tails.is_sorted_by(|one, next| one < next))
                && self.tags.get(rank).is_none_or(|tag| Some(*tag) == sort_key.map(|it| it.tag()))
                && std::mem::replace(&mut previous, sort_key) < sort_key
        })
    }

    /// Returns true if packing `version` for this page gives the bytes `row`, and the page's header
    /// has the flags that the version needs.
    #[inline]
    fn packs_to(&self, address: &RecordAddress<'_>, version: &EntryRef<'_>, row: &[u8]) -> bool {
        let change = RecordChange::new(address, slice::from_ref(version));
        let mut packed = PackedRow::new();
        let is_packed = address.kind == self.bases.kind
            && change.header_flags() & !self.header == 0
            && packed.pack(self.bases, &change, version);
        // An empty piece may have a dangling address, for which `memcmp` is very slow.
        let mut pieces = packed.pieces().into_iter().filter(|piece| !piece.is_empty());
        is_packed && pieces.try_fold(row, <[u8]>::strip_prefix).is_some_and(<[u8]>::is_empty)
    }
}

/// What the rows of a page are. All rows of one page have the same kind.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum PageKind {
    /// The versions of the collection's TTL record.
    TtlRecord,
    /// The collection's range tombstones.
    RangeTombstones,
    /// The elements of one collection type, including their counter shards.
    Of(CollectionType),
    /// The entries of a local secondary index: names, sorted by a number such as a score or an
    /// expiry time. They are not replicated, and have no versions.
    Index,
}

impl PageKind {
    /// Returns true if the elements are sorted by the hashes of their names. That order is the same
    /// on every node, so a scan can continue on any node.
    #[inline]
    pub(crate) fn is_hashed(self) -> bool {
        use CollectionType::{Hash, Set, SortedSet};
        matches!(self, PageKind::Of(Hash | Set | SortedSet))
    }

    /// Returns true for lists and streams, whose elements are mostly added and removed at the ends.
    #[inline]
    pub(crate) fn is_queue(self) -> bool {
        matches!(self, PageKind::Of(CollectionType::List | CollectionType::Stream))
    }

    /// Returns the bytes that a page of this kind needs for its *base*, the number from which its
    /// rows count list positions, stream ids or indexed numbers. Other pages have no base.
    #[inline]
    fn base_length(self) -> usize {
        if self.is_queue() || self == PageKind::Index { 8 } else { 0 }
    }

    /// Like [`for_type`], for any kind of page.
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

    /// Returns the sort key of the element with this name.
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

/// The position of an element in its collection: elements are sorted by `order`, and then by
/// `name`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SortKey<'a> {
    /// The hash of the name in a hash, a set or a sorted set; the indexed number in an index;
    /// otherwise 0.
    pub(crate) order: u64,
    pub(crate) name: &'a [u8],
}

impl SortKey<'_> {
    /// Returns the element's *tag*, the byte that a search compares before it reads the name. It is
    /// the lowest byte of the name's hash, because the elements of one page have similar high
    /// bytes.
    #[inline]
    fn tag(self) -> u8 {
        self.order as u8
    }
}

/// The page-wide values that are needed to decode a row.
#[derive(Clone, Copy)]
struct PageBases<'a> {
    kind: PageKind,
    anchor: &'a Anchor,
    /// The bytes of the page's [base](PageBases::base), followed by those of its
    /// [list of incarnations](PageBases::processes).
    numbers: &'a [u8],
}

impl<'a> PageBases<'a> {
    /// Returns the page's *base*. Rows store list positions, the times of stream ids and the
    /// numbers of an index as distances from it.
    #[inline]
    fn base(self) -> u64 {
        self.numbers.first_chunk().map_or(0, |base| u64::from_le_bytes(*base))
    }

    /// Returns the list of incarnations. A row refers to an incarnation by its index in this list.
    #[inline]
    fn processes(self) -> &'a [[u8; 8]] {
        self.numbers[self.kind.base_length()..].as_chunks().0
    }
}

/// `Ok` with the rank (index in sort order) of an element, or `Err` with the rank at which a
/// missing element belongs, as from `binary_search`.
pub(crate) type SearchResult = Result<usize, usize>;

/// Calls `run` with `of` as a compile-time constant.
///
/// Reading or packing a row branches on the collection type a dozen times. If `run` is inlined, the
/// compiler makes one copy of it for each type, without those branches. That halves the work of a
/// command.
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

/// Returns the number of elements in the page `bytes`.
#[inline]
pub(crate) fn elements_in(bytes: &[u8]) -> usize {
    usize::from(header_of(bytes) & ELEMENT_COUNT)
}

/// Returns false if no row of the page `bytes` has an expiry.
#[inline]
pub(crate) fn may_expire(bytes: &[u8]) -> bool {
    header_of(bytes) & MAY_EXPIRE != 0
}

/// Returns false if no row of the page `bytes` is a counter shard that holds increments of a hash
/// field or of a score.
#[inline]
pub(crate) fn may_have_increments(bytes: &[u8]) -> bool {
    header_of(bytes) & MAY_HAVE_INCREMENTS != 0
}

/// Returns the byte range of [`PageBases::numbers`] in a page that has a list of incarnations.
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
    // Try the first element first: lists and streams change there, and both `ZPOPMIN` and expiry
    // take the first entry of an index.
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

/// Compares the element of `row` with `sort_key`. `numbers` is the key's name as [`numbers_in`]
/// parses it, which saves unpacking the row's name.
#[inline(always)]
fn compare(row: &RowRef<'_>, sort_key: SortKey<'_>, numbers: Option<[u64; 3]>) -> Ordering {
    match (row.numbered_name(), numbers, row.order()) {
        (Some([a, b, c]), Some([x, y, z]), _) => a.cmp(&x).then(b.cmp(&y)).then(c.cmp(&z)),
        (.., order) if order != sort_key.order => order.cmp(&sort_key.order),
        _ => (*row.name()).cmp(sort_key.name),
    }
}

/// Prefetches the cells of a page. A binary search would otherwise wait for one cache miss after
/// the other.
#[inline(always)]
fn prefetch_cells(bytes: &[u8]) {
    // The processor loads cache lines in pairs. A page above 8 KiB has only one element, and needs
    // no search.
    for pair in bytes[..bytes.len().min(8 << 10)].as_chunks::<{ 2 * CACHE_LINE }>().0 {
        prefetch_line(&raw const pair[CACHE_LINE]);
    }
}

/// Returns the index of the first of `tags` that is `tag`.
#[inline(always)]
fn position_of(tag: u8, tags: &[u8]) -> Option<usize> {
    const ONES: u64 = u64::MAX / 0xff;
    let mut rest = tags;
    // Skip blocks of 32 tags without a match. The compiler turns this loop into vector
    // instructions.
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
        // Compare eight tags at once: the lowest set bit of `equal` is in the lowest byte of
        // `different` that is zero.
        let different = u64::from_le_bytes(*word) ^ (ONES * u64::from(tag));
        let equal = different.wrapping_sub(ONES) & !different & ONES << 7;
        if equal != 0 {
            return Some(tags.len() - rest.len() + equal.trailing_zeros() as usize / 8);
        }
        rest = later;
    }
    Some(tags.len() - rest.len() + rest.iter().position(|it| *it == tag)?)
}

/// Returns the number of rows in `cell`, the bytes of one element, if all rows are well-formed.
#[inline]
fn check_cell(bases: PageBases<'_>, cell: &[u8]) -> Option<usize> {
    let [SEVERAL, rows @ ..] = cell else { return check_row(bases, cell).map(|()| 1) };
    let mut rest = rows;
    let mut count = 0;
    while count == 0 || !rest.is_empty() {
        let length = usize::try_from(try_take_number(&mut rest)?).ok()?;
        check_row(bases, rest.split_off(..length)?)?;
        count += 1;
    }
    Some(count)
}

/// Returns `None` if the row is malformed. A row with the flag [`DERIVED`] is refused too: a node
/// computes such rows from siblings for its own readers, and never sends them.
#[inline]
fn check_row(bases: PageBases<'_>, row: &[u8]) -> Option<()> {
    let (&first, mut rest) = row.split_first()?;
    let flags = if first & HAS_FLAGS == 0 { 0 } else { try_take_number(&mut rest)? };
    let flags = u32::try_from(flags).ok().filter(|flags| *flags < 2 * INCREMENTS)?;
    let has = |flag| flags & flag != 0;
    let length = match first & SEVERAL {
        LONG => try_take_number(&mut rest)?,
        SEVERAL => return None,
        short => short.into(),
    };
    let has_numbers = first & HAS_NUMBERS != 0;
    let (name_length, numbers) = match bases.kind {
        PageKind::TtlRecord if length > 0 || has_numbers => return None,
        _ if !has_numbers => (length, 0),
        PageKind::Of(Counter | List | Stream) => (0, 1),
        PageKind::Of(Set) => ((1..=8).contains(&length).then_some(length)?, 0),
        _ => (length, 2),
    };
    rest.split_off(..usize::try_from(name_length).ok()?)?;
    skip_numbers(&mut rest, numbers)?;
    let may_have_increments = matches!(bases.kind, PageKind::Of(Hash | SortedSet));
    if has(DERIVED)
        || has(ORIGINAL_ORIGIN) && !has(ORIGINAL)
        || has(INCREMENTS) && !may_have_increments
    {
        return None;
    }
    if flags != 0 {
        check_marks(bases, flags, &mut rest)?;
    }
    // The lowest bit of a version's first number says that no further numbers follow. Test it in
    // the first byte, exactly as readers do.
    let is_short = rest.first()? & 1 == 1;
    skip_numbers(&mut rest, if is_short { 1 } else { 3 })?;
    let is_increments = has(INCREMENTS) || may_have_increments && has_numbers;
    match bases.kind {
        _ if has(VERBATIM | TOMBSTONE) => true,
        PageKind::TtlRecord => TtlRecord::is_packed(rest),
        kind => kind != PageKind::Of(Counter) && !is_increments || CounterShard::is_packed(rest),
    }
    .then_some(())
}

#[inline(never)]
fn check_marks(bases: PageBases<'_>, flags: u32, rest: &mut &[u8]) -> Option<()> {
    for mark in [WRITER, ORIGIN, OWNER, EXPIRY, ORIGINAL, ORIGINAL, ORIGINAL_ORIGIN, CONFIG_VERSION]
    {
        if flags & mark == 0 {
            continue;
        }
        let number = try_take_number(rest)?;
        let is_process = mark & (WRITER | ORIGIN | OWNER | ORIGINAL_ORIGIN) != 0;
        if is_process && number >= bases.processes().len() as u64 {
            return None;
        }
    }
    Some(())
}

#[inline]
fn skip_numbers(rest: &mut &[u8], count: usize) -> Option<()> {
    (0..count).try_for_each(|_| try_take_number(rest).map(drop))
}

#[cfg(test)]
mod tests;
