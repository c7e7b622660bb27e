//! Pages: the events of many records of one collection, packed into one block of bytes.
//!
//! Each event is a *row*. Its numbers, such as the dot and the stamp, lie in columns. A column has
//! a base, and each row keeps only its distance from that base, in as many bytes as the page needs
//! (frame of reference: Goldstein, Ramakrishnan and Shaft, 1998). So a number that all rows share
//! costs nothing, and any row can be read without those before it.
//!
//! | part | content |
//! |---|---|
//! | counts | number of rows, and of those that continue a member |
//! | columns | a bit for each that is present; the processes that rows name; widths and bases |
//! | cells | the distances of each row |
//! | payloads | the name and the value of each row |
//!
//! The rows of one member are adjacent: its value, its sums, and their siblings. Members are in the
//! order of their [`Spot`].

mod row;
mod search;
mod write;

pub(crate) use row::{Address, Row, RowRef};
pub(crate) use write::{Built, Change};

use crate::record::Record;
use std::num::NonZeroU32;
use tombolo_core::{Dot, Incarnation, Millis, Stamp};
use tombolo_data::encoding::{CollectionType, at_distance, take_number};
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

    /// Returns the base that each column has unless the page says otherwise.
    #[inline]
    fn bases(self) -> [u64; COLUMNS] {
        let mut bases = [0; COLUMNS];
        bases[SEQ] = self.dot.seq;
        bases[MILLIS] = self.stamp.0 >> 16;
        bases[TICK] = self.stamp.0 & 0xffff;
        bases[EXPIRES] = self.stamp.0 >> 16;
        bases[BORN] = self.stamp.0;
        bases
    }
}

/// The position of a row in its page, or the end of the page.
#[derive(Clone, Copy)]
pub(crate) struct At {
    row: usize,
    /// Offset of the row's payload in the page.
    payload: usize,
}

/// The first row of a member, or else the row before which that member would lie.
pub(crate) type Found = Result<At, At>;

/// A page whose columns are decoded.
#[derive(Clone)]
pub(crate) struct Page<'a> {
    kind: Kind,
    bytes: &'a [u8],
    rows: usize,
    /// Number of rows that belong to the same member as the row before.
    continued: usize,
    /// Length of the counts.
    counts: usize,
    present: u16,
    /// Number of bits of an order that its hint leaves out.
    shift: u8,
    origin: u64,
    processes: &'a [[u8; 8]],
    /// Offset of the first cell.
    cells: usize,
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

/// Returns the largest number of `width` bytes.
#[inline]
fn mask(width: u8) -> u64 {
    const MASKS: [u64; 16] = {
        let mut masks = [u64::MAX; 16];
        let mut width = 0;
        while width < 8 {
            masks[width] = (1 << (8 * width)) - 1;
            width += 1;
        }
        masks
    };
    MASKS[usize::from(width & 15)]
}

/// Reads a number of `width` bytes, the lowest first.
#[inline(always)]
fn read(bytes: &[u8], at: usize, width: u8) -> u64 {
    let word = match (bytes[at..].first_chunk(), bytes.last_chunk()) {
        (Some(word), _) => u64::from_le_bytes(*word),
        (None, Some(last)) => {
            u64::from_le_bytes(*last).wrapping_shr(8 * (at + 8 - bytes.len()) as u32)
        }
        (None, None) => read_short(&bytes[at..]),
    };
    word & mask(width)
}

#[cold]
fn read_short(bytes: &[u8]) -> u64 {
    bytes.iter().rfold(0, |sum, byte| sum << 8 | u64::from(*byte))
}

/// Returns the columns that have a bit in `set`.
#[inline]
fn columns(set: u16) -> impl Iterator<Item = usize> {
    let mut left = u32::from(set & !HAS_LIST);
    std::iter::from_fn(move || {
        let column = NonZeroU32::new(left)?.trailing_zeros() as usize % COLUMNS;
        left &= left - 1;
        Some(column)
    })
}

/// Calls `see` with the columns that a row with these flags uses, in their order.
#[inline(always)]
fn each_used(flags: u64, mut see: impl FnMut(usize)) {
    // The compiler unrolls the loop over those that every row uses, and so knows each column.
    (0..OWNER).for_each(&mut see);
    columns(row::used(flags) >> OWNER << OWNER).for_each(see);
}

impl<'a> Page<'a> {
    /// Decodes the columns of the page `bytes`. No bytes are a page without rows.
    #[inline]
    pub(crate) fn new(kind: Kind, anchor: Anchor, bytes: &'a [u8]) -> Page<'a> {
        let mut page = Page {
            kind,
            bytes,
            rows: 0,
            continued: 0,
            counts: 0,
            present: 0,
            shift: 0,
            origin: anchor.dot.origin.0,
            processes: &[],
            cells: 0,
            stride: 0,
            bases: anchor.bases(),
            offsets: [0; COLUMNS],
            widths: [0; COLUMNS],
        };
        if !bytes.is_empty() {
            page.read_columns();
        }
        page
    }

    /// The page that is the whole value of `record`.
    #[inline]
    pub(crate) fn of(kind: Kind, record: &'a Record) -> Page<'a> {
        Page::new(kind, Anchor::of(record), record.value())
    }

    fn read_columns(&mut self) {
        let bytes = self.bytes;
        let mut rest = bytes;
        self.rows = take_number(&mut rest) as usize;
        self.continued = take_number(&mut rest) as usize;
        self.counts = bytes.len() - rest.len();
        self.present = u16::from_le_bytes([rest[0], rest[1]]);
        rest = &rest[2..];
        if self.present & HAS_LIST != 0 {
            let count = take_number(&mut rest) as usize;
            self.processes = &rest.as_chunks().0[..count];
            rest = &rest[8 * count..];
        }
        let mut at = bytes.len() - rest.len();
        if self.has(HINT) {
            self.shift = bytes[at];
            at += 1;
        }
        let mut stride = 0;
        for column in columns(self.present) {
            let width = bytes[at] & 15;
            let length = bytes[at] >> 4;
            at += 1;
            if length > 0 {
                self.bases[column] = at_distance(read(bytes, at, length), self.bases[column]);
                at += usize::from(length);
            }
            self.offsets[column] = stride;
            self.widths[column] = width;
            stride += width;
        }
        self.cells = at;
        self.stride = stride.into();
    }

    #[inline]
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
        self.bases[column].wrapping_add(read(self.bytes, at, width))
    }

    /// Returns the process that a row names in `column`.
    #[inline]
    fn process(&self, row: usize, column: usize) -> u64 {
        let listed = (self.get(row, column) as usize).checked_sub(1);
        listed.map_or(self.origin, |at| u64::from_le_bytes(self.processes[at]))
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

    /// Returns the number of rows whose value was made before the time `cutoff`.
    pub(crate) fn written_before(&self, cutoff: u64) -> usize {
        // Mostly the frame of the stamps lies on one side.
        let first = self.bases[MILLIS].cast_signed();
        let is_framed = !self.has(BORN) && self.widths[MILLIS] < 8 && first >= 0;
        match cutoff.checked_sub(self.bases[MILLIS]).filter(|_| cutoff > 0) {
            None | Some(0) if is_framed || cutoff == 0 => 0,
            Some(beyond) if is_framed && beyond > mask(self.widths[MILLIS]) => self.rows,
            _ => self.all().filter(|row| row.written().0 < cutoff).count(),
        }
    }

    /// The earliest time at which the value of a row was made.
    pub(crate) fn oldest(&self) -> Option<Millis> {
        // Each change of an expiry asks, so this reads one column if it can.
        match self.has(BORN) {
            true => self.all().map(|row| row.written()).min(),
            false => (0..self.rows).map(|row| Millis(self.get(row, MILLIS))).min(),
        }
    }

    #[inline]
    pub(crate) fn start(&self) -> At {
        At { row: 0, payload: self.cells + self.rows * self.stride }
    }

    #[inline]
    pub(crate) fn end(&self) -> At {
        At { row: self.rows, payload: self.bytes.len() }
    }

    /// Returns the length of the payloads of the rows from `first` to just before `end`.
    #[inline]
    fn payloads(&self, first: usize, end: usize) -> usize {
        let bases = (self.bases[NAME] + self.bases[VALUE]) as usize * (end - first);
        let mut at = self.cells + first * self.stride;
        let cells = &self.bytes[..self.cells + end * self.stride];
        let mut sum = bases;
        match (self.widths[NAME], self.widths[VALUE]) {
            (0, 0) => {}
            (0, 1) | (1, 0) => {
                at += usize::from(self.offsets[if self.widths[NAME] == 1 { NAME } else { VALUE }]);
                while let Some(length) = cells.get(at) {
                    sum += usize::from(*length);
                    at += self.stride;
                }
            }
            (1, 1) => {
                at += usize::from(self.offsets[VALUE]);
                while at < cells.len() {
                    sum += usize::from(cells[at - 1]) + usize::from(cells[at]);
                    at += self.stride;
                }
            }
            _ => sum = (first..end).map(|row| self.payload_of(row)).sum(),
        }
        sum
    }

    /// Returns the length of the payload of `row`.
    #[inline(always)]
    fn payload_of(&self, row: usize) -> usize {
        (self.get(row, NAME) + self.get(row, VALUE)) as usize
    }

    /// Returns the position of `row`, counted from `near` or from the nearer end.
    #[inline]
    fn at(&self, row: usize, near: At) -> At {
        if row == near.row { near } else { self.other(row, near) }
    }

    fn other(&self, row: usize, near: At) -> At {
        let end = if 2 * row < self.rows { self.start() } else { self.end() };
        let from = if end.row.abs_diff(row) < near.row.abs_diff(row) { end } else { near };
        let length = self.payloads(row.min(from.row), row.max(from.row));
        let payload = if from.row < row { from.payload + length } else { from.payload - length };
        At { row, payload }
    }

    /// The row at a position other than the end.
    #[inline]
    pub(crate) fn row(&self, at: At) -> RowRef<'_, 'a> {
        RowRef::new(self, at)
    }

    /// Returns the position of the row after that at `at`.
    #[inline(always)]
    fn after(&self, At { row, payload }: At) -> At {
        At { row: row + 1, payload: payload + self.payload_of(row) }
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
    pub(crate) fn next(&self, mut at: At) -> At {
        at = self.after(at);
        while self.continues(at.row) {
            at = self.after(at);
        }
        at
    }

    /// Returns the position of the member before `at`.
    #[inline]
    pub(crate) fn previous(&self, at: At) -> At {
        self.at(self.first_of(at.row - 1), at)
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
    pub(crate) fn nth(&self, rank: usize) -> At {
        let mut firsts = (0..self.rows).filter(|row| !self.continues(*row));
        let row = if self.continued == 0 { rank } else { firsts.nth(rank).unwrap_or(self.rows) };
        self.at(row, self.start())
    }

    /// Returns the number of members before `at`.
    pub(crate) fn rank(&self, at: At) -> usize {
        if self.continued == 0 {
            return at.row;
        }
        (0..at.row).filter(|row| !self.continues(*row)).count()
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
            at = self.next(at);
            Some(first)
        })
    }
}

#[cfg(test)]
mod tests;
