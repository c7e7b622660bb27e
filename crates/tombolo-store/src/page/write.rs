//! Changes of pages. Most are a splice of one row; the others build the page anew.

use super::row::{Address, Row, RowRef, used};
use super::{Anchor, At, BORN, COLUMNS, EXPIRES, FIRST, FLAGS, Found, HAS_LIST, HINT, Kind, LAST};
use super::{MILLIS, NAME, OWNER, PROCESSES, Page, SEQ, columns, each_used, mask};
use crate::record::{Edit, Filler};
use std::ops::Range;
use tombolo_data::encoding::{Bytes, distance};

/// The columns whose presence tells that a row may use them.
const TELLING: u16 = 1 << EXPIRES | 1 << BORN;

/// The columns whose numbers mostly grow from one write to the next.
const GROWING: u16 = 1 << SEQ | 1 << MILLIS | 1 << EXPIRES | 1 << BORN;

/// The columns whose numbers move in either direction. All others stay small.
const MOVING: u16 = 1 << FIRST | 1 << LAST;

/// Number of rows below which the hints of a page cover all hashes. The hashes of so few members
/// tell little about the next one.
const FEW: usize = 16;

/// Length of a name from which hashing it takes longer than the rest of a search.
const LONG_NAME: u64 = 256;

/// Room for a cell, and for the rest of the last word that is written into it.
type Cell = [u8; 8 * COLUMNS + 8];

/// The replacement of all rows of one record in a page.
pub(crate) struct Change<'p, 'a> {
    page: &'p Page<'a>,
    address: &'p Address<'p>,
    found: Found,
}

/// A change that leaves the columns of its page as they are.
pub(crate) struct Splice {
    /// The length of the old counts, and the new ones unless they are the same.
    counts: (usize, Bytes<'static>),
    cell: (Range<usize>, Cell, usize),
    payload: Range<usize>,
}

impl Splice {
    /// Returns about the length that a page of `length` bytes has once `new` is put into it.
    #[inline]
    pub(crate) fn length(&self, length: usize, new: Option<&Row<'_>>) -> usize {
        length + self.cell.2 + new.map_or(0, Row::size) - self.cell.0.len() - self.payload.len()
    }

    /// Returns the edits that put `new` into a page that begins at the offset `start`.
    #[inline]
    pub(crate) fn edits<'s>(&'s self, new: Option<&'s Row<'_>>, start: usize) -> [Edit<'s>; 3] {
        let moved = |range: &Range<usize>| start + range.start..start + range.end;
        let (old_cell, cell, stride) = &self.cell;
        [
            Edit { old: start..start + self.counts.0, new: [&self.counts.1, &[]] },
            Edit { old: moved(old_cell), new: [&cell[..*stride], &[]] },
            Edit { old: moved(&self.payload), new: new.map_or([&[]; 2], Row::payload) },
        ]
    }
}

impl<'p, 'a> Change<'p, 'a> {
    /// Prepares a change of the record at `address`, which [`Page::find`] has `found`.
    #[inline]
    pub(crate) fn new(page: &'p Page<'a>, address: &'p Address<'p>, found: Found) -> Self {
        Change { page, address, found }
    }

    /// Returns true if the page has no row of another record.
    #[inline]
    pub(crate) fn is_whole(&self) -> bool {
        let is_only = |first| self.page.row(first).rows().all(|row| row.is_of(self.address));
        self.page.rows == 0 || self.page.len() == 1 && self.found.is_ok_and(is_only)
    }

    /// Returns the splice that gives the record the `new` rows, unless the page must be built anew.
    pub(crate) fn splice(&self, new: &mut [Row<'_>]) -> Option<Splice> {
        let page = self.page;
        if new.len() > 1 || self.is_whole() {
            return None;
        }
        let (from, to) = self.replaced()?;
        let is_continued = self.found.is_ok_and(|first| first.row < from.row);
        let removed = to.row - from.row;
        // The next row of the member would have to take over the name.
        if new.len() < removed && !is_continued && page.continues(to.row) {
            return None;
        }
        let mut cell = [0; size_of::<Cell>()];
        if let [row] = new {
            row.set_continued(is_continued);
            page.fill(&mut cell, row)?;
        }
        let changed = |count: usize| (count + new.len() - removed) as u64;
        let mut counts = (0, Bytes::new());
        if new.len() != removed {
            counts.0 = page.counts;
            counts.1.push_number(changed(page.rows));
            let continued = page.continued;
            counts.1.push_number(if is_continued { changed(continued) } else { continued as u64 });
        }
        let cell_at = |at: At| page.cells + at.row * page.stride;
        Some(Splice {
            counts,
            cell: (cell_at(from)..cell_at(to), cell, new.len() * page.stride),
            payload: from.payload..to.payload,
        })
    }

    /// Returns the bounds of the record's row, or twice the place for one. `None` for several rows.
    #[inline]
    fn replaced(&self) -> Option<(At, At)> {
        let first = match self.found {
            Ok(first) => first,
            Err(at) => return Some((at, at)),
        };
        let mut own = self.page.row(first).rows().filter(|row| row.is_of(self.address));
        match (own.next(), own.next()) {
            (None, _) => Some(self.page.next(first)).map(|end| (end, end)),
            (Some(only), None) => Some((only.at, self.page.after(only.at))),
            (Some(_), Some(_)) => None,
        }
    }

    /// Calls `then` with all rows of the page after the record has got the `new` ones.
    pub(crate) fn with_rows<R>(&self, new: &[Row<'_>], then: impl FnOnce(&[Row<'_>]) -> R) -> R {
        if matches!(new, [only] if !only.is_continued()) && self.is_whole() {
            return then(new);
        }
        let (Ok(at) | Err(at)) = self.found;
        let mut rows: Vec<Row<'_>> = Vec::with_capacity(self.page.rows + new.len());
        let member = at.row..self.found.map_or(at, |first| self.page.next(first)).row;
        let is_replaced =
            |row: &RowRef<'_, '_>| member.contains(&row.at.row) && row.is_of(self.address);
        self.page.all().filter(|row| !is_replaced(row)).for_each(|row| rows.push(row.to_row()));
        let end = rows.len() - (self.page.rows - member.end);
        rows.splice(end..end, new.iter().cloned());
        let member = rows[member.start..end + new.len()].iter_mut();
        member.enumerate().for_each(|(at, row)| row.set_continued(at > 0));
        then(&rows)
    }
}

impl Page<'_> {
    /// Writes the cell of `row`. `None` if a number lies outside the frame of its column.
    #[inline]
    fn fill(&self, cell: &mut Cell, row: &Row<'_>) -> Option<()> {
        let used = used(row.numbers[FLAGS]);
        (used & TELLING & !self.present == 0).then_some(())?;
        let mut fits = true;
        each_used(
            row.numbers[FLAGS],
            #[inline(always)]
            |column| {
                let number = match row.numbers[column] {
                    order if column == HINT => {
                        if self.has(HINT) {
                            order >> self.shift
                        } else {
                            0
                        }
                    }
                    number if PROCESSES & 1 << column == 0 => number,
                    process if process == self.origin => 0,
                    process => {
                        let listed =
                            self.processes.iter().position(|it| *it == process.to_le_bytes());
                        fits &= listed.is_some();
                        listed.map_or(0, |at| at as u64 + 1)
                    }
                };
                let offset = number.wrapping_sub(self.bases[column]);
                if offset > 0 {
                    fits &= offset <= mask(self.widths[column]);
                    let at = usize::from(self.offsets[column]) % (8 * COLUMNS);
                    cell[at..at + 8].copy_from_slice(&offset.to_le_bytes());
                }
            },
        );
        fits.then_some(())
    }
}

/// A page that was built, whose payloads are still in its rows.
pub(crate) struct Built<'r> {
    /// All that precedes the cells.
    head: Bytes<'static>,
    cells: Vec<u8>,
    rows: &'r [Row<'r>],
}

/// The numbers of some rows, as their page will hold them.
struct Numbers {
    origin: u64,
    processes: Vec<u64>,
    /// The number of bits that a hint leaves out. 64 without hints.
    shift: u32,
}

impl Numbers {
    /// Returns the least and the greatest number of each column.
    fn bounds(&mut self, rows: &[Row<'_>]) -> [(i64, i64); COLUMNS] {
        let mut bounds = [(i64::MAX, i64::MIN); COLUMNS];
        for row in rows {
            each_used(
                row.numbers[FLAGS],
                #[inline(always)]
                |column| {
                    let number = self.of(row, column).cast_signed();
                    bounds[column] = (bounds[column].0.min(number), bounds[column].1.max(number));
                },
            );
        }
        bounds
    }

    /// Returns the cells of `rows`. The columns `wide` have a width in `frames`.
    fn cells(&mut self, rows: &[Row<'_>], wide: u16, frames: &[(u8, u64); COLUMNS]) -> Vec<u8> {
        let stride: usize = columns(wide).map(|column| usize::from(frames[column].0)).sum();
        // Each number is written as a whole word, whose surplus bytes are 0.
        let mut cells = vec![0; rows.len() * stride + 8];
        let mut offset = 0;
        for column in columns(wide) {
            let (width, base) = frames[column];
            for (at, row) in rows.iter().enumerate() {
                if column < OWNER || used(row.numbers[FLAGS]) & 1 << column != 0 {
                    let word =
                        cells[at * stride + offset..].first_chunk_mut().expect("there is room");
                    let number = self.of(row, column).wrapping_sub(base);
                    *word = (u64::from_le_bytes(*word) | number).to_le_bytes();
                }
            }
            offset += usize::from(width);
        }
        cells.truncate(rows.len() * stride);
        cells
    }

    #[inline(always)]
    fn of(&mut self, row: &Row<'_>, column: usize) -> u64 {
        match row.numbers[column] {
            order if column == HINT => order.unbounded_shr(self.shift),
            number if PROCESSES & 1 << column == 0 => number,
            process if process == self.origin => 0,
            process => self.place_of(process) as u64 + 1,
        }
    }

    /// Returns the place of `process` in the list, and adds it if it has none.
    fn place_of(&mut self, process: u64) -> usize {
        self.processes.iter().position(|it| *it == process).unwrap_or_else(|| {
            self.processes.push(process);
            self.processes.len() - 1
        })
    }
}

/// Returns the number of bits that the hints of `rows` leave out, or 64 if they get none.
fn shift_of(kind: Kind, rows: &[Row<'_>]) -> u32 {
    let Some((first, last)) = rows.first().zip(rows.last()) else { return 64 };
    let range = last.numbers[HINT].wrapping_sub(first.numbers[HINT]);
    // Without the whole hash of a lone member, each search would hash its name.
    if kind.is_hashed() && range == 0 && first.numbers[NAME] > LONG_NAME {
        return 1;
    }
    // A hint would be a tenth of such a row, and any of them can be found without adding lengths.
    let is_number = |row: &Row<'_>| row.is_integer() && row.size() == first.numbers[NAME] as usize;
    if !kind.is_hashed() || rows.len() == 1 || rows.iter().all(is_number) {
        return 64;
    }
    if rows.len() < FEW { 56 } else { (64 - range.leading_zeros()).saturating_sub(7).clamp(1, 56) }
}

/// Returns the width and the base of a column with the numbers from `least` to `most`. The frame
/// leaves room for later rows.
#[inline]
fn frame(column: usize, least: i64, most: i64) -> (u8, u64) {
    if least == most {
        return (0, least.cast_unsigned());
    }
    let range = most.abs_diff(least);
    let wanted = if column == HINT { range } else { range.saturating_add(range / 4) };
    let width = (64 - wanted.leading_zeros()).div_ceil(8) as u8;
    let room = mask(width) - range;
    let least = least.cast_unsigned();
    let base = match 1 << column {
        bit if bit & GROWING != 0 => least.wrapping_sub(room / 4),
        bit if bit & MOVING != 0 => least.wrapping_sub(room / 2),
        // A base of 0 takes no bytes.
        _ if column != HINT && most.cast_unsigned() <= mask(width) => 0,
        _ => least.saturating_sub(room / 2),
    };
    (width, base)
}

impl<'r> Built<'r> {
    /// Builds the page of `rows`. Without rows it has no bytes.
    pub(crate) fn new(kind: Kind, anchor: Anchor, rows: &'r [Row<'r>]) -> Built<'r> {
        if rows.is_empty() {
            return Built { head: Bytes::new(), cells: Vec::new(), rows };
        }
        let origin = anchor.dot.origin.0;
        let mut numbers = Numbers { origin, processes: Vec::new(), shift: shift_of(kind, rows) };
        let all_used = rows.iter().fold(0, |all, row| all | used(row.numbers[FLAGS]));
        let mut frames = [(0, 0); COLUMNS];
        if let [only] = rows {
            each_used(
                only.numbers[FLAGS],
                #[inline(always)]
                |column| frames[column].1 = numbers.of(only, column),
            );
        } else {
            let bounds = numbers.bounds(rows);
            columns(all_used).for_each(|it| frames[it] = frame(it, bounds[it].0, bounds[it].1));
        }
        let usual = anchor.bases();
        let mut present = all_used & TELLING | u16::from(numbers.shift < 64) << HINT;
        let mut wide = 0;
        // Each column takes nine bytes at most.
        let mut described = [0; 9 * COLUMNS];
        let mut end = 0;
        for column in columns(all_used) {
            let (width, base) = frames[column];
            if (width, base) == (0, usual[column]) && present & 1 << column == 0 {
                continue;
            }
            let base = distance(base, usual[column]);
            let length = (64 - base.leading_zeros()).div_ceil(8) as u8;
            described[end] = width | length << 4;
            described[end + 1..end + 9].copy_from_slice(&base.to_le_bytes());
            end += 1 + usize::from(length);
            present |= 1 << column;
            wide |= u16::from(width > 0) << column;
        }
        let mut head = Built::columns(rows, &numbers, present);
        head.extend(&described[..end]);
        let cells = if wide == 0 { Vec::new() } else { numbers.cells(rows, wide, &frames) };
        Built { head, cells, rows }
    }

    /// Returns all that precedes the widths and bases of the columns that are `present`.
    #[inline]
    fn columns(rows: &[Row<'_>], numbers: &Numbers, present: u16) -> Bytes<'static> {
        let mut head = Bytes::new();
        head.push_number(rows.len() as u64);
        head.push_number(rows.iter().filter(|row| row.is_continued()).count() as u64);
        let has_list = !numbers.processes.is_empty();
        head.extend(&(present | if has_list { HAS_LIST } else { 0 }).to_le_bytes());
        if has_list {
            head.push_number(numbers.processes.len() as u64);
            numbers.processes.iter().for_each(|process| head.extend(&process.to_le_bytes()));
        }
        if numbers.shift < 64 {
            head.extend(&[numbers.shift as u8]);
        }
        head
    }

    /// Length of the page.
    pub(crate) fn size(&self) -> usize {
        self.head.len() + self.cells.len() + self.rows.iter().map(Row::size).sum::<usize>()
    }

    /// Writes the bytes of the page.
    #[inline]
    pub(crate) fn write(&self, value: &mut Filler<'_>) {
        value.put(&self.head);
        value.put(&self.cells);
        self.rows.iter().for_each(|row| row.payload().iter().for_each(|piece| value.put(piece)));
    }
}
