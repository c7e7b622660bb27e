//! Pages: the versions of many records of one collection, packed into one block of bytes.
//!
//! Every element of a collection is replicated as a record, with its own dot and HLC timestamp.
//! Stored in full, these would take several times the memory of a typical element. But neighbours
//! have similar numbers. For example, `RPUSH q a b c` on node A makes the dots A.700, A.701 and
//! A.702 in one millisecond. The page stores the origin, the millisecond and the 700 once, and the
//! distances 0, 1 and 2 in a byte each.
//!
//! Each version is a *row*, and each of its numbers belongs to a *column*. A column has a *frame*:
//! a base, and a width in bytes for the distances from that base (frame of reference: Goldstein,
//! Ramakrishnan and Shaft, 1998). The distances of one row form its *cell*. All cells of a page
//! have the same length, so any number of any row can be read directly.
//!
//! | part | content |
//! |---|---|
//! | counts | number of rows, and of those that continue a member |
//! | columns | a bit for each that is described; the processes that rows name; the frames |
//! | cells | the distances of each row |
//! | payloads | the name and the value of each row |
//!
//! The bases are stored as distances too: from the page's [`Anchor`], a version in the header of
//! the record around the page. A column whose rows all have the anchor's number takes no bytes.
//!
//! [`Page::new`] reads the frames, [`search`] finds a member, and [`row`] converts between rows and
//! versions. A write takes the first of three ways that is open to it: it stores over the old row
//! ([`overwrite`]), it splices a row in or out ([`change`]), or it needs new frames ([`build`]).
//! If it has read the member before, a [`cursor`] spares it the second search.
//!
//! Invariant: members are in the order of their [`Spot`]. The rows of one member (its value, its
//! counter shards and their siblings) are adjacent, and so are the rows of one record among them.

mod build;
mod change;
mod cursor;
mod overwrite;
mod row;
mod search;

pub(crate) use build::{Content, Span};
pub(crate) use change::{Change, Splice};
pub(crate) use cursor::RowCursor;
pub(crate) use row::{Address, Row, RowRef};

use crate::record::Record;
use std::num::NonZeroU32;
use tombolo_core::{Dot, Incarnation, Millis, Stamp};
use tombolo_data::encoding::{CollectionType, Lifetime, take_number};
use xxhash_rust::xxh3::xxh3_64;

/// Column: the bits that say which other columns a row uses, and how its bytes are packed.
const FLAGS: usize = 0;
/// Column: the leading bits of [`Spot::order`], so that a search need not hash any name.
const HINT: usize = 1;
/// Column: the length of the name in the payload.
const NAME: usize = 2;
/// Column: the length of the value in the payload.
const VALUE: usize = 3;
const SEQ: usize = 4;
/// Column: the milliseconds of the stamp.
const MILLIS: usize = 5;
/// Column: the counter of the stamp.
const TICK: usize = 6;
const ORIGIN: usize = 7;
const OWNER: usize = 8;
const EXPIRES: usize = 9;
/// Column: the stamp of the original.
const BORN: usize = 10;
/// Column: the origin of the original.
const AUTHOR: usize = 11;
/// Three columns for a name that consists of numbers: a place, the end of a sum's name, or an id.
const FIRST: usize = 12;
const WRITER: usize = 13;
const LAST: usize = 14;
/// Number of columns, with one that is never used. A power of two saves the checks of bounds.
const COLUMNS: usize = 16;

/// The columns that hold a process, as its number in the page's list. 0 is the anchor's origin.
const PROCESSES: u16 = 1 << ORIGIN | 1 << OWNER | 1 << AUTHOR | 1 << WRITER;

/// The bit beside those of the columns which says that the page lists processes.
const HAS_LIST: u16 = 1 << (COLUMNS - 1);

/// The shift of a page without hints, which leaves no bit of an order.
const NO_HINTS: u8 = 64;

/// The records that a page holds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Kind {
    Lifetime,
    Markers,
    /// The members of a type, with their increments.
    Of(CollectionType),
    /// No records, but names in the order of a number.
    Index,
}

impl Kind {
    /// Returns true if members are in the order of their hashes, which is the same on every node.
    /// So a scan can continue on any node.
    #[inline]
    pub(crate) fn is_hashed(self) -> bool {
        use CollectionType::{Hash, Set, SortedSet};
        matches!(self, Kind::Of(Hash | Set | SortedSet))
    }

    /// Returns the sort key of the member with this name.
    #[inline]
    pub(crate) fn spot(self, name: &[u8]) -> Spot<'_> {
        Spot { order: if self.is_hashed() { xxh3_64(name) } else { 0 }, name }
    }
}

/// The sort key of a member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Spot<'a> {
    pub(crate) order: u64,
    pub(crate) name: &'a [u8],
}

/// The version to which the bases of a page are relative. The record around the page has it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Anchor {
    pub(crate) dot: Dot,
    pub(crate) stamp: Stamp,
}

impl Anchor {
    /// The anchor of pages without events.
    pub(crate) const NONE: Anchor =
        Anchor { dot: Dot { origin: Incarnation(0), seq: 0 }, stamp: Stamp(0) };

    #[inline]
    pub(crate) fn of(record: &Record) -> Anchor {
        let (dot, stamp) = record.version();
        Anchor { dot, stamp }
    }

    /// Returns the base that each column has in a page of `kind`, unless the page says otherwise.
    #[inline(always)]
    fn bases(self, kind: Kind) -> [u64; COLUMNS] {
        let mut bases = [0; COLUMNS];
        bases[FLAGS] = row::usual_flags(kind);
        bases[SEQ] = self.dot.seq;
        bases[MILLIS] = self.stamp.0 >> 16;
        bases[TICK] = self.stamp.0 & 0xffff;
        bases[EXPIRES] = self.stamp.0 >> 16;
        bases[BORN] = self.stamp.0;
        bases
    }
}

/// The position of a row in its page, or the end of the page.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct At {
    row: usize,
    /// Offset of the row's payload in the page.
    payload: usize,
}

/// The first row of a member, or else the position at which that member would lie.
pub(crate) type Found<'p, 'a> = Result<RowRef<'p, 'a>, At>;

/// A page whose frames are decoded.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Page<'a> {
    kind: Kind,
    anchor: Anchor,
    bytes: &'a [u8],
    rows: usize,
    /// Number of rows that belong to the same member as the row before.
    continued: usize,
    /// Length of the counts.
    counts: usize,
    present: u16,
    /// Number of bits of an order that its hint leaves out. [`NO_HINTS`] if there are none.
    shift: u8,
    processes: &'a [[u8; 8]],
    /// Offset of the first cell.
    cells: usize,
    /// Offset of the first payload.
    payloads: usize,
    /// Length of a cell.
    stride: usize,
    bases: [u64; COLUMNS],
    /// Offset of each column in a cell.
    offsets: [u8; COLUMNS],
    widths: [u8; COLUMNS],
}

/// Returns the number of members in the page `bytes`.
#[inline]
pub(crate) fn members_in(mut bytes: &[u8]) -> usize {
    if bytes.is_empty() {
        return 0;
    }
    (take_number(&mut bytes) - take_number(&mut bytes)) as usize
}

/// Returns the number of rows in the page `bytes`.
#[inline]
pub(crate) fn events_in(mut bytes: &[u8]) -> usize {
    if bytes.is_empty() { 0 } else { take_number(&mut bytes) as usize }
}

/// Returns true if the page `bytes` has one of these columns.
#[inline]
fn has_any(mut bytes: &[u8], columns: u16) -> bool {
    if bytes.is_empty() {
        return false;
    }
    take_number(&mut bytes);
    take_number(&mut bytes);
    u16::from_le_bytes([bytes[0], bytes[1]]) & columns != 0
}

/// Returns the greatest lifetime in the page of TTL records `bytes`, which must have rows.
///
/// Every access to a key with a TTL asks. Such a page mostly has one row with the usual flags, and
/// then ends with its packed lifetime, so that no frame needs to be decoded.
#[inline(never)]
pub(crate) fn lifetime_in(anchor: &Anchor, bytes: &[u8]) -> Option<Lifetime> {
    match bytes {
        [1, 0, present, ..] if present & 1 << FLAGS == 0 => Some(Lifetime::unpack(bytes)),
        _ => greatest_lifetime(*anchor, bytes),
    }
}

#[cold]
fn greatest_lifetime(anchor: Anchor, bytes: &[u8]) -> Option<Lifetime> {
    Page::new(Kind::Lifetime, anchor, bytes).all().filter_map(|row| row.lifetime()).max()
}

/// Returns false if no row of the page `bytes` has an expiry.
#[inline]
pub(crate) fn may_expire(bytes: &[u8]) -> bool {
    has_any(bytes, 1 << EXPIRES)
}

/// Returns false if no row of the page `bytes`, of a hash or a sorted set, holds increments.
#[inline]
pub(crate) fn may_have_increments(bytes: &[u8]) -> bool {
    has_any(bytes, 1 << FLAGS)
}

/// For each width in bytes, the largest number that fits, and half of the number after that.
const LIMITS: [[u64; 16]; 2] = {
    let mut limits = [[u64::MAX; 16], [1 << 63; 16]];
    let mut width = 0;
    while width < 8 {
        limits[0][width] = (1 << (8 * width)) - 1;
        limits[1][width] = (1 << (8 * width)) / 2;
        width += 1;
    }
    limits
};

/// Returns the largest number of `width` bytes.
#[inline(always)]
fn mask(width: u8) -> u64 {
    LIMITS[0][usize::from(width & 15)]
}

/// Returns the number that is added to a signed distance of `width` bytes, to store it unsigned.
#[inline(always)]
fn bias(width: u8) -> u64 {
    LIMITS[1][usize::from(width & 15)]
}

/// Reads eight bytes, the lowest first. Those beyond the end of `bytes` are arbitrary.
#[inline(always)]
fn word(bytes: &[u8], at: usize) -> u64 {
    // A record is shorter than 4 GiB. Saying so spares a check for overflow.
    let at = at as u32 as usize;
    match bytes.get(at..at + 8).and_then(<[u8]>::first_chunk) {
        Some(word) => u64::from_le_bytes(*word),
        None => last_word(bytes, at),
    }
}

#[cold]
fn last_word(bytes: &[u8], at: usize) -> u64 {
    match bytes.last_chunk() {
        Some(last) => u64::from_le_bytes(*last).wrapping_shr(8 * (at + 8 - bytes.len()) as u32),
        None => bytes[at..].iter().rfold(0, |sum, byte| sum << 8 | u64::from(*byte)),
    }
}

/// Returns the columns that have a bit in `set`.
#[inline(always)]
fn columns(set: u16) -> impl Iterator<Item = usize> {
    let mut left = u32::from(set & !HAS_LIST);
    std::iter::from_fn(
        #[inline(always)]
        move || {
            let column = NonZeroU32::new(left)?.trailing_zeros() as usize % COLUMNS;
            left &= left - 1;
            Some(column)
        },
    )
}

impl<'a> Page<'a> {
    /// Decodes the frames of the page `bytes`. No bytes are a page without rows.
    ///
    /// A frame is one byte with the width and with the length of the base, and then the base.
    #[inline(never)]
    pub(crate) fn new(kind: Kind, anchor: Anchor, bytes: &'a [u8]) -> Page<'a> {
        // A page without bytes reads like one whose counts and columns are all 0.
        let mut rest = if bytes.is_empty() { &[0; 4] } else { bytes };
        let length = rest.len();
        let rows = take_number(&mut rest) as usize;
        let continued = take_number(&mut rest) as usize;
        let counts = length - rest.len();
        // `page` is never borrowed, so the compiler builds it where the caller wants it.
        let mut page = Page {
            kind,
            anchor,
            bytes,
            rows,
            continued,
            counts,
            present: u16::from_le_bytes(*rest.first_chunk().expect("a page has columns")),
            shift: NO_HINTS,
            processes: &[],
            cells: 0,
            payloads: 0,
            stride: 0,
            bases: anchor.bases(kind),
            offsets: [0; COLUMNS],
            widths: [0; COLUMNS],
        };
        let mut at = bytes.len().min(counts + 2);
        if page.present & HAS_LIST != 0 {
            rest = &bytes[at..];
            let count = take_number(&mut rest) as usize;
            page.processes = &rest.as_chunks().0[..count];
            at = bytes.len() - rest.len() + 8 * count;
        }
        if page.present & 1 << HINT != 0 {
            page.shift = bytes[at];
            at += 1;
        }
        let mut stride = 0;
        for column in columns(page.present) {
            let frame = bytes[at];
            at += 1;
            page.offsets[column] = stride;
            page.widths[column] = frame & 15;
            stride += frame & 15;
            if frame > 15 {
                let length = frame >> 4;
                let distance = (word(bytes, at) & mask(length)).wrapping_sub(bias(length));
                page.bases[column] = page.bases[column].wrapping_add(distance);
                at += usize::from(length);
            }
        }
        page.cells = at;
        page.stride = stride.into();
        page.payloads = at + page.rows * page.stride;
        page
    }

    /// The page that is the whole value of `record`.
    #[inline(always)]
    pub(crate) fn of(kind: Kind, record: &'a Record) -> Page<'a> {
        Page::new(kind, Anchor::of(record), record.value())
    }

    /// Does the same as [`Page::new`] for readers, and leaves out the first `count` members. Each
    /// member must have one row.
    #[inline(never)]
    pub(crate) fn without_first(
        kind: Kind,
        anchor: Anchor,
        bytes: &'a [u8],
        count: usize,
    ) -> Page<'a> {
        let mut page = Page::new(kind, anchor, bytes);
        debug_assert_eq!(page.continued, 0, "ranks are the numbers of rows");
        page.payloads = page.at(count).payload;
        page.cells += count * page.stride;
        page.rows -= count;
        page
    }

    #[inline(always)]
    fn has(&self, column: usize) -> bool {
        self.present & 1 << column != 0
    }

    #[inline(always)]
    fn get(&self, row: usize, column: usize) -> u64 {
        let width = self.widths[column];
        if width == 0 {
            return self.bases[column];
        }
        let at = self.cells + row * self.stride + usize::from(self.offsets[column]);
        self.bases[column].wrapping_add(word(self.bytes, at) & mask(width))
    }

    /// Returns a function that does the same as [`Page::get`], for loops over one column.
    #[inline(always)]
    fn column(&self, column: usize) -> impl Fn(usize) -> u64 + Copy + use<'a> {
        let Page { bytes, stride, .. } = *self;
        let first = self.cells + usize::from(self.offsets[column]);
        let base = self.bases[column];
        let mask = mask(self.widths[column]);
        #[inline(always)]
        move |row| base.wrapping_add(word(bytes, first + row * stride) & mask)
    }

    /// Returns the process that a row names in `column`.
    #[inline(always)]
    fn process(&self, row: usize, column: usize) -> u64 {
        if self.processes.is_empty() { self.anchor.dot.origin.0 } else { self.listed(row, column) }
    }

    #[inline(never)]
    fn listed(&self, row: usize, column: usize) -> u64 {
        let listed = (self.get(row, column) as usize).checked_sub(1);
        listed.map_or(self.anchor.dot.origin.0, |at| u64::from_le_bytes(self.processes[at]))
    }

    /// Number of members.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.rows - self.continued
    }

    /// Bytes that each row takes beside its payload.
    #[inline]
    pub(crate) fn stride(&self) -> usize {
        self.stride
    }

    /// Number of events.
    pub(crate) fn events(&self) -> usize {
        self.rows
    }

    /// The time at which the value of `row` was made.
    #[inline(always)]
    fn written(&self, row: usize) -> Millis {
        let is_renewal = self.has(BORN) && self.get(row, FLAGS) & row::HAS_ORIGINAL != 0;
        Millis(if is_renewal { self.get(row, BORN) >> 16 } else { self.get(row, MILLIS) })
    }

    /// Returns the number of rows whose value was made before the time `cutoff`.
    pub(crate) fn written_before(&self, cutoff: u64) -> usize {
        // Mostly the frame of the stamps lies on one side.
        let first = self.bases[MILLIS].cast_signed();
        let is_framed = !self.has(BORN) && self.widths[MILLIS] < 8 && first >= 0;
        match cutoff.checked_sub(self.bases[MILLIS]).filter(|_| cutoff > 0) {
            None | Some(0) if is_framed || cutoff == 0 => 0,
            Some(beyond) if is_framed && beyond > mask(self.widths[MILLIS]) => self.rows,
            _ => (0..self.rows).filter(|row| self.written(*row).0 < cutoff).count(),
        }
    }

    /// Returns true if each member has one row, and the first `count` were made before `cutoff`.
    pub(crate) fn starts_before(&self, count: usize, cutoff: u64) -> bool {
        self.continued == 0 && (0..count).all(|row| self.written(row).0 < cutoff)
    }

    /// The earliest time at which the value of a row was made.
    pub(crate) fn oldest(&self) -> Option<Millis> {
        (0..self.rows).map(|row| self.written(row)).min()
    }

    #[inline(always)]
    pub(crate) fn start(&self) -> At {
        At { row: 0, payload: self.payloads }
    }

    #[inline(always)]
    pub(crate) fn end(&self) -> At {
        At { row: self.rows, payload: self.bytes.len() }
    }

    /// Returns the length of the payloads of the rows from `first` to just before `end`.
    #[inline(always)]
    fn lengths(&self, first: usize, end: usize) -> usize {
        let mut sum = (self.bases[NAME] + self.bases[VALUE]) as usize * (end - first);
        for column in [NAME, VALUE] {
            let mut at = self.cells + first * self.stride + usize::from(self.offsets[column]);
            match self.widths[column] {
                0 => {}
                1 => {
                    let cells = &self.bytes[..self.cells + end * self.stride];
                    while let Some(distance) = cells.get(at) {
                        sum += usize::from(*distance);
                        at += self.stride;
                    }
                }
                _ => sum += self.wide_distances(column, first, end),
            }
        }
        sum
    }

    #[inline(never)]
    fn wide_distances(&self, column: usize, first: usize, end: usize) -> usize {
        let get = self.column(column);
        (first..end).map(|row| (get(row) - self.bases[column]) as usize).sum()
    }

    /// Returns the position of `row`, by adding up the payloads from the nearer end.
    #[inline(always)]
    fn at(&self, row: usize) -> At {
        match row {
            0 => self.start(),
            _ => self.at_from(row, if 2 * row < self.rows { self.start() } else { self.end() }),
        }
    }

    /// Returns the position of `row`, by adding up the payloads between it and `near`.
    #[inline(never)]
    fn at_from(&self, row: usize, near: At) -> At {
        let length = self.lengths(row.min(near.row), row.max(near.row));
        let payload = if near.row < row { near.payload + length } else { near.payload - length };
        At { row, payload }
    }

    /// The first row of the member at a position other than the end.
    #[inline(always)]
    pub(crate) fn row(&self, at: At) -> RowRef<'_, 'a> {
        RowRef::new(self, at)
    }

    /// Returns the position of the row after that at `at`.
    #[inline(always)]
    fn after(&self, At { row, payload }: At) -> At {
        At {
            row: row + 1,
            payload: payload + (self.get(row, NAME) + self.get(row, VALUE)) as usize,
        }
    }

    /// Returns true if `row` exists, and belongs to the same member as the row before.
    #[inline(always)]
    fn continues(&self, row: usize) -> bool {
        self.continued > 0 && row < self.rows && self.get(row, FLAGS) & row::CONTINUED != 0
    }

    /// Returns the first row of the member that `row` belongs to.
    #[inline]
    fn first_of(&self, mut row: usize) -> usize {
        while self.continues(row) {
            row -= 1;
        }
        row
    }

    /// Returns the position of the member after that at `at`.
    #[inline(always)]
    pub(crate) fn next(&self, at: At) -> At {
        self.member_from(self.after(at))
    }

    /// Returns the first position from `at` on at which a member starts, or the end.
    #[inline(always)]
    fn member_from(&self, at: At) -> At {
        if self.continued == 0 { at } else { self.after_continued(at) }
    }

    #[inline(never)]
    fn after_continued(&self, mut at: At) -> At {
        while self.continues(at.row) {
            at = self.after(at);
        }
        at
    }

    /// Returns the position of the member before `at`.
    #[inline]
    pub(crate) fn previous(&self, at: At) -> At {
        self.at_from(self.first_of(at.row - 1), at)
    }

    /// Returns true if there is no row at `at`.
    #[inline]
    pub(crate) fn is_end(&self, at: At) -> bool {
        at.row == self.rows
    }

    /// Returns true if `at` is the start or the end.
    #[inline]
    pub(crate) fn is_edge(&self, at: At) -> bool {
        self.is_start(at) || self.is_end(at)
    }

    /// Returns true if there is no row before `at`.
    #[inline]
    pub(crate) fn is_start(&self, at: At) -> bool {
        at.row == 0
    }

    /// Returns the position of the member with this rank, or the end.
    #[inline]
    pub(crate) fn nth(&self, rank: usize) -> At {
        if self.continued == 0 {
            return self.at(rank);
        }
        self.at((0..self.rows).filter(|row| !self.continues(*row)).nth(rank).unwrap_or(self.rows))
    }

    /// Returns the number of members before `at`.
    pub(crate) fn rank(&self, at: At) -> usize {
        self.members_before(at.row)
    }

    fn members_before(&self, row: usize) -> usize {
        if self.continued == 0 { row } else { (0..row).filter(|it| !self.continues(*it)).count() }
    }

    /// All rows.
    pub(crate) fn all(&self) -> impl Iterator<Item = RowRef<'_, 'a>> {
        self.members().flat_map(RowRef::rows)
    }

    /// The first row of each member.
    pub(crate) fn members(&self) -> impl Iterator<Item = RowRef<'_, 'a>> {
        let mut at = self.start();
        std::iter::from_fn(move || {
            let first = (!self.is_end(at)).then(|| self.row(at))?;
            at = first.next_member();
            Some(first)
        })
    }
}

#[cfg(test)]
mod tests;
