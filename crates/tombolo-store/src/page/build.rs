//! Building a page: choosing the frames of its columns, and writing its cells.
//!
//! Narrow frames save memory, but a row that does not fit forces a rebuild. Suppose that
//! `INCR c` runs once for every 100,000 writes of the table. A frame that just covered the shard's
//! dot would have to be chosen anew for every increment. So the room in a frame depends on why the
//! page is built:
//!
//! - For a new row or a split, frames are a quarter wider than their numbers need. Data that is
//!   written once stays small.
//! - When a row is *overwritten*, the frames of dots and times get room for dozens of further steps
//!   of the same size. Later overwrites then only store a cell.
//!
//! The [`Content`] of the new page consists of spans of stored rows, with new rows between them.
//! It is processed column by column, so that a column whose rows all have one number costs next to
//! nothing, and the payloads of a span are copied in one piece.

use super::row::{CONTINUED, INTEGER, Row, used};
use super::{Anchor, At, BORN, COLUMNS, EXPIRES, FIRST, FLAGS, HAS_LIST, HINT, Kind, LAST, MILLIS};
use super::{NAME, NO_HINTS, OWNER, PROCESSES, Page, SEQ, TICK, VALUE, bias, columns, mask};
use crate::record::{Filler, Record};
use tombolo_data::encoding::Bytes;

/// The columns whose presence tells that a row may use them.
pub(super) const TELLING: u16 = 1 << EXPIRES | 1 << BORN;

/// The columns whose numbers mostly grow from one write to the next.
const GROWING: u16 = 1 << SEQ | 1 << MILLIS | 1 << EXPIRES | 1 << BORN;

/// The columns whose numbers move in either direction. All others stay small.
const MOVING: u16 = 1 << FIRST | 1 << LAST;

/// The columns that every overwrite changes.
const VERSION: u16 = 1 << SEQ | 1 << MILLIS | 1 << TICK;

/// The columns whose frames also cover an overwritten row, which shows how their numbers vary.
const VARYING: u16 = VERSION | 1 << VALUE | 1 << EXPIRES | 1 << BORN;

/// Number of overwrites for which a frame gets room. The rows of a page share it.
const OVERWRITES: u64 = 64;

/// Number of rows below which the hints of a page cover all hashes. The hashes of so few members
/// tell little about the next one.
const FEW_ROWS: usize = 16;

/// Length of a name from which hashing it takes longer than the rest of a search.
const LONG_NAME: u64 = 256;

/// One or more adjacent rows of a page.
#[derive(Clone, Copy)]
pub(crate) struct Span<'p> {
    page: &'p Page<'p>,
    from: At,
    to: At,
}

/// The rows of a page that is to be built, in this order: `before`, `new` and `after`.
pub(crate) struct Content<'p> {
    pub(super) kind: Kind,
    pub(super) anchor: Anchor,
    pub(super) before: Option<Span<'p>>,
    pub(super) new: &'p [Row<'p>],
    pub(super) after: Option<Span<'p>>,
    /// The page and the number of a row that `new` takes the place of.
    pub(super) overwritten: Option<(&'p Page<'p>, usize)>,
}

/// All of a page that precedes its payloads.
#[derive(Default)]
pub(super) struct Front {
    /// The counts and the columns.
    pub(super) head: Bytes<'static>,
    pub(super) cells: Vec<u8>,
}

/// The state while the frames of a page are chosen.
struct Builder<'c, 'p> {
    content: &'c Content<'p>,
    rows: usize,
    /// The numbers of the columns that have a width, one column after the other.
    numbers: Vec<u64>,
    /// Where each such column starts in `numbers`.
    starts: [usize; COLUMNS],
    /// The columns that have a width.
    wide: u16,
    widths: [u8; COLUMNS],
    bases: [u64; COLUMNS],
    /// The processes that rows name, except for the anchor's origin.
    processes: Vec<u64>,
}

impl<'p> Span<'p> {
    /// Returns the rows from `from` to just before `to`. `None` if there are none.
    #[inline]
    pub(super) fn new(page: &'p Page<'p>, from: At, to: At) -> Option<Span<'p>> {
        (from.row < to.row).then_some(Span { page, from, to })
    }

    /// All rows of a page, which must have some.
    pub(crate) fn all(page: &'p Page<'p>) -> Span<'p> {
        Span { page, from: page.start(), to: page.end() }
    }

    /// Bytes of the cells and the payloads.
    pub(crate) fn size(self) -> usize {
        self.rows() * self.page.stride + self.payloads().len()
    }

    /// Cuts the span between two members, as near to its middle as possible. `None` if it has only
    /// one member.
    pub(crate) fn halves(self) -> Option<[Span<'p>; 2]> {
        let first = |to| Span { to, ..self };
        let mut cut = Some(self.page.next(self.from)).filter(|cut| cut.row < self.to.row)?;
        loop {
            let next = self.page.next(cut);
            if next.row == self.to.row || first(cut).size() + first(next).size() >= self.size() {
                return Some([first(cut), Span { from: cut, ..self }]);
            }
            cut = next;
        }
    }

    #[inline]
    fn rows(self) -> usize {
        self.to.row - self.from.row
    }

    fn payloads(self) -> &'p [u8] {
        &self.page.bytes[self.from.payload..self.to.payload]
    }

    /// Returns the number in `column` of a row of the page, with a process in place of its number.
    #[inline(always)]
    fn number(self, row: usize, column: usize) -> u64 {
        let is_process = PROCESSES & 1 << column != 0;
        if is_process { self.page.process(row, column) } else { self.page.get(row, column) }
    }

    /// Returns the order of the member that a row of the page belongs to.
    fn order(self, row: usize) -> u64 {
        self.page.row(self.page.at(self.page.first_of(row))).order()
    }

    /// Appends the numbers of `column`, which is not [`HINT`].
    #[inline(always)]
    fn gather(self, column: usize, numbers: &mut Vec<u64>) {
        let rows = self.from.row..self.to.row;
        if PROCESSES & 1 << column == 0 {
            numbers.extend(rows.map(self.page.column(column)));
        } else {
            numbers.extend(rows.map(|row| self.page.process(row, column)));
        }
    }

    /// Appends the hints for this `shift`. Names are hashed only if the stored hints are coarser.
    fn gather_hints(self, shift: u8, numbers: &mut Vec<u64>) {
        let Span { page, from: mut at, to } = self;
        if let Some(further) = shift.checked_sub(page.shift) {
            let get = page.column(HINT);
            return numbers.extend((at.row..to.row).map(|row| get(row) >> further));
        }
        let mut order = if page.continues(at.row) { self.order(at.row) } else { 0 };
        while at.row < to.row {
            let row = page.row(at);
            if !page.continues(at.row) {
                order = row.order();
            }
            numbers.push(order >> shift);
            at = row.end();
        }
    }
}

impl<'p> Content<'p> {
    /// The content that consists of `new`, whose rows already say whether they continue a member.
    #[inline]
    pub(super) fn of_rows(kind: Kind, anchor: Anchor, new: &'p [Row<'p>]) -> Content<'p> {
        Content { kind, anchor, before: None, new, after: None, overwritten: None }
    }

    /// The content that consists of the rows of one record. It must have some.
    #[inline]
    pub(crate) fn of_record<'r: 'p>(kind: Kind, rows: &'p mut [Row<'r>]) -> Content<'p> {
        rows.iter_mut().skip(1).for_each(|row| row.set_continued(true));
        Content::of_rows(kind, rows[0].anchor(), rows)
    }

    /// The content that consists of one span of entire members, or of two.
    pub(crate) fn of_spans(first: Span<'p>, second: Option<Span<'p>>) -> Content<'p> {
        let row = first.page.row(first.from);
        let anchor = Anchor { dot: row.dot(), stamp: row.stamp() };
        Content {
            before: Some(first),
            after: second,
            ..Content::of_rows(first.page.kind, anchor, &[])
        }
    }

    /// Builds the page as the leaf of a tree.
    pub(crate) fn to_leaf(&self) -> Record {
        self.build(|anchor, length, write| Record::leaf((anchor.dot, anchor.stamp), length, write))
    }

    /// Builds the page. Calls `store` with its anchor, its length, and a function that writes it.
    #[inline]
    pub(crate) fn build<R>(
        &self,
        store: impl FnOnce(Anchor, usize, &dyn Fn(&mut Filler<'_>)) -> R,
    ) -> R {
        let Front { head, cells } = &self.front();
        let before = self.before.map_or(&[][..], Span::payloads);
        let after = self.after.map_or(&[][..], Span::payloads);
        let payloads = before.len() + self.new.iter().map(Row::size).sum::<usize>() + after.len();
        store(self.anchor, head.len() + cells.len() + payloads, &|value| {
            value.put(head);
            value.put(cells);
            value.put(before);
            for row in self.new {
                let [name, rest] = row.payload();
                value.put(name);
                value.put(rest);
            }
            value.put(after);
        })
    }

    /// Chooses the frames, and returns all but the payloads. A page without rows has no bytes.
    pub(super) fn front(&self) -> Front {
        let stored = |span: Option<Span<'_>>| span.map_or(0, Span::rows);
        let rows = stored(self.before) + self.new.len() + stored(self.after);
        if rows == 0 {
            return Front::default();
        }
        let mut builder = Builder {
            content: self,
            rows,
            numbers: Vec::new(),
            starts: [0; COLUMNS],
            wide: 0,
            widths: [0; COLUMNS],
            bases: [0; COLUMNS],
            processes: Vec::new(),
        };
        builder.front()
    }

    /// Returns the number that all rows have in `column`, if that is known without reading cells.
    #[inline(always)]
    fn constant(&self, column: usize) -> Option<u64> {
        let mut found = None;
        for span in [&self.before, &self.after] {
            let Some(span) = span else { continue };
            let number = span.number(span.from.row, column);
            let is_constant = span.page.widths[column] == 0;
            (is_constant && *found.get_or_insert(number) == number).then_some(())?;
        }
        for row in self.new {
            (*found.get_or_insert(row.numbers[column]) == row.numbers[column]).then_some(())?;
        }
        found
    }

    /// Returns the orders of the first and the last row.
    fn orders(&self) -> [u64; 2] {
        let first = |span: Span<'_>| span.order(span.from.row);
        let last = |span: Span<'_>| span.order(span.to.row - 1);
        let order = |row: &Row<'_>| row.numbers[HINT];
        let least = self.before.map(first).or_else(|| self.new.first().map(order));
        let most = self.after.map(last).or_else(|| self.new.last().map(order));
        [least.or_else(|| self.after.map(first)), most.or_else(|| self.before.map(last))]
            .map(|order| order.expect("the page has rows"))
    }
}

impl Builder<'_, '_> {
    #[inline(always)]
    fn front(&mut self) -> Front {
        let Content { kind, anchor, new, overwritten, .. } = *self.content;
        let usual = anchor.bases(kind);
        let mut continued = 0;
        let all_used;
        if let ([only], 1, None) = (new, self.rows, overwritten) {
            // Every new key takes this way: each number is the base of its column.
            all_used = used(only.numbers[FLAGS]);
            self.bases = only.numbers;
            for column in columns(all_used & PROCESSES) {
                self.bases[column] = self.number_of(only.numbers[column]);
            }
        } else {
            self.frame(FLAGS, usual[FLAGS]);
            let flags = self.flags();
            all_used = used(flags.iter().fold(0, |all, flags| all | flags));
            continued = flags.iter().filter(|flags| *flags & CONTINUED != 0).count();
            for column in columns(all_used >> NAME << NAME) {
                self.frame(column, usual[column]);
            }
        }
        self.bases[HINT] = 0;
        let shift = if kind.is_hashed() { self.frame_hints(continued) } else { NO_HINTS };
        let head = self.head(all_used, &usual, continued, shift);
        Front { head, cells: if self.wide == 0 { Vec::new() } else { self.cells() } }
    }

    /// The flags of each row, or once those that all rows have.
    #[inline(always)]
    fn flags(&self) -> &[u64] {
        if self.wide & 1 << FLAGS == 0 { &self.bases[..1] } else { &self.numbers[..self.rows] }
    }

    /// Chooses the frame of `column`, whose base takes no bytes if it is `usual`.
    #[inline(always)]
    fn frame(&mut self, column: usize, usual: u64) {
        let may_vary = self.content.overwritten.is_some() && VARYING & 1 << column != 0;
        match self.content.constant(column).filter(|_| !may_vary) {
            Some(process) if PROCESSES & 1 << column != 0 => {
                self.bases[column] = self.number_of(process);
            }
            Some(number) => self.bases[column] = number,
            None => self.frame_numbers(column, usual),
        }
    }

    #[inline(never)]
    fn frame_numbers(&mut self, column: usize, usual: u64) {
        let column = column % COLUMNS;
        let Content { before, new, after, overwritten, .. } = self.content;
        let start = self.start_column(column);
        before.iter().for_each(|span| span.gather(column, &mut self.numbers));
        new.iter().for_each(|row| self.numbers.push(row.numbers[column]));
        after.iter().for_each(|span| span.gather(column, &mut self.numbers));
        if column >= OWNER || PROCESSES & 1 << column != 0 {
            self.translate(column, start);
        }
        let mut least = i64::MAX;
        let mut most = i64::MIN;
        let mut cover = |number: u64| {
            least = least.min(number.cast_signed());
            most = most.max(number.cast_signed());
        };
        self.numbers[start..].iter().for_each(|number| cover(*number));
        let old = overwritten.filter(|(page, row)| {
            VARYING & 1 << column != 0
                && (column < OWNER || used(page.get(*row, FLAGS)) & 1 << column != 0)
        });
        old.inspect(|(page, row)| cover(page.get(*row, column)));
        let (width, base) = frame(column, [least, most], usual, old.map(|_| self.rows));
        self.set_frame(column, width, base);
    }

    /// Returns the index in `numbers` at which `column` is gathered.
    #[inline(always)]
    fn start_column(&mut self, column: usize) -> usize {
        if self.numbers.capacity() == 0 {
            self.numbers = Vec::with_capacity(7 * self.rows);
        }
        self.starts[column] = self.numbers.len();
        self.numbers.len()
    }

    #[inline(always)]
    fn set_frame(&mut self, column: usize, width: u8, base: u64) {
        self.widths[column] = width;
        self.bases[column] = base;
        self.wide |= u16::from(width > 0) << column;
        if width == 0 {
            self.numbers.truncate(self.starts[column]);
        }
    }

    /// Replaces processes by their numbers. A row that does not use `column` gets the number of one
    /// that does, so that it does not widen the frame.
    fn translate(&mut self, column: usize, start: usize) {
        let is_process = PROCESSES & 1 << column != 0;
        let has_flags = self.wide & 1 << FLAGS != 0;
        if !is_process && !has_flags {
            return;
        }
        let uses = |all: &[u64], row: usize| !has_flags || used(all[row]) & 1 << column != 0;
        let user = (0..self.rows).find(|row| uses(&self.numbers, *row));
        let filler = self.numbers[start + user.expect("a row uses the column")];
        for row in 0..self.rows {
            let number = if uses(&self.numbers, row) { self.numbers[start + row] } else { filler };
            self.numbers[start + row] = if is_process { self.number_of(number) } else { number };
        }
    }

    /// Returns the number by which rows name `process`, and lists the process if necessary.
    #[inline(always)]
    fn number_of(&mut self, process: u64) -> u64 {
        if process == self.content.anchor.dot.origin.0 { 0 } else { self.number_in_list(process) }
    }

    #[inline(never)]
    fn number_in_list(&mut self, process: u64) -> u64 {
        let listed = self.processes.iter().position(|it| *it == process).unwrap_or_else(|| {
            self.processes.push(process);
            self.processes.len() - 1
        });
        listed as u64 + 1
    }

    /// Returns the number of bits that the hints leave out, so that they differ in one byte.
    fn shift(&self, continued: usize) -> u8 {
        // Without the whole hash of a lone member, each search would hash its name.
        let name = || match self.wide & 1 << NAME {
            0 => self.bases[NAME],
            _ => self.numbers[self.starts[NAME]],
        };
        if self.rows - continued == 1 && name() > LONG_NAME {
            return 1;
        }
        // A hint would be a tenth of such a row, and any of them is found without adding lengths.
        let is_uniform = self.wide & (1 << NAME | 1 << VALUE) == 0 && self.bases[VALUE] == 0;
        if self.rows == 1 || is_uniform && self.flags().iter().all(|flags| flags & INTEGER != 0) {
            return NO_HINTS;
        }
        if self.rows < FEW_ROWS {
            return 56;
        }
        let [least, most] = self.content.orders();
        let range = (most - least).saturating_add((most - least) / 8);
        (64 - range.leading_zeros() as u8).saturating_sub(8).clamp(1, 56)
    }

    /// Chooses the frame of the hints, and returns their shift.
    fn frame_hints(&mut self, continued: usize) -> u8 {
        let shift = self.shift(continued);
        if shift == NO_HINTS {
            return shift;
        }
        let Content { before, new, after, .. } = self.content;
        let start = self.start_column(HINT);
        before.iter().for_each(|span| span.gather_hints(shift, &mut self.numbers));
        new.iter().for_each(|row| self.numbers.push(row.numbers[HINT] >> shift));
        after.iter().for_each(|span| span.gather_hints(shift, &mut self.numbers));
        let least = self.numbers[start];
        let most = self.numbers[start + self.rows - 1];
        let room = mask(1) - (most - least);
        self.set_frame(HINT, 1, if most <= mask(1) { 0 } else { least.saturating_sub(room / 2) });
        shift
    }

    /// Returns the counts and the columns.
    #[inline(always)]
    fn head(
        &self,
        all_used: u16,
        usual: &[u64; COLUMNS],
        continued: usize,
        shift: u8,
    ) -> Bytes<'static> {
        let mut present = all_used & TELLING | self.wide;
        // A frame takes nine bytes at most.
        let mut frames = [0; 9 * COLUMNS];
        let mut end = 0;
        for column in columns(all_used) {
            let distance = self.bases[column].wrapping_sub(usual[column]);
            if distance == 0 && present & 1 << column == 0 {
                continue;
            }
            // One bit more than the magnitude has is needed for the sign.
            let magnitude = distance ^ (distance.cast_signed() >> 63).cast_unsigned();
            let length = if distance == 0 { 0 } else { (72 - magnitude.leading_zeros() as u8) / 8 };
            let frame = &mut frames[end..end + 9];
            frame[0] = self.widths[column] | length << 4;
            frame[1..].copy_from_slice(&distance.wrapping_add(bias(length)).to_le_bytes());
            end += 1 + usize::from(length);
            present |= 1 << column;
        }
        let mut head = Bytes::of_numbers([self.rows as u64, continued as u64]);
        let has_list = !self.processes.is_empty();
        head.extend(&(present | if has_list { HAS_LIST } else { 0 }).to_le_bytes());
        if has_list {
            head.push_number(self.processes.len() as u64);
            self.processes.iter().for_each(|process| head.extend(&process.to_le_bytes()));
        }
        if shift != NO_HINTS {
            head.extend(&[shift]);
        }
        head.extend(&frames[..end]);
        head
    }

    fn cells(&self) -> Vec<u8> {
        let stride: usize = columns(self.wide).map(|column| usize::from(self.widths[column])).sum();
        // Each number is written as a whole word, whose surplus bytes are 0.
        let mut cells = vec![0; self.rows * stride + 8];
        let mut offset = 0;
        for column in columns(self.wide) {
            let base = self.bases[column];
            let mut at = offset;
            for number in &self.numbers[self.starts[column]..][..self.rows] {
                let word = cells[at..].first_chunk_mut().expect("there is room");
                *word = (u64::from_le_bytes(*word) | number.wrapping_sub(base)).to_le_bytes();
                at += stride;
            }
            offset += usize::from(self.widths[column]);
        }
        cells.truncate(self.rows * stride);
        cells
    }
}

/// Returns the width and the base for the numbers from `least` to `most`, with room for later rows.
/// `overwritten` has the number of rows, if the page is built for an overwrite.
#[inline(always)]
fn frame(
    column: usize,
    [least, most]: [i64; 2],
    usual: u64,
    overwritten: Option<usize>,
) -> (u8, u64) {
    let bit = 1 << column;
    let range = most.abs_diff(least);
    let wanted = match overwritten {
        // The counter of a timestamp starts at 0 in each millisecond.
        Some(_) if column == TICK => return (if most < 128 { 1 } else { 2 }, 0),
        Some(rows) if bit & GROWING != 0 => {
            let more = (range.saturating_mul(OVERWRITES) / rows as u64).max(range / 4);
            range.saturating_add(more).max((bit & VERSION != 0).into())
        }
        _ => range.saturating_add(range / 4),
    };
    let width = (64 - wanted.leading_zeros()).div_ceil(8) as u8;
    let room = mask(width) - range;
    let least = least.cast_unsigned();
    let base = match bit {
        _ if width == 0 => least,
        _ if bit & GROWING != 0 && least.wrapping_sub(usual) <= room / 4 => usual,
        _ if bit & GROWING != 0 => least.wrapping_sub(room / 4),
        _ if bit & MOVING != 0 => least.wrapping_sub(room / 2),
        _ if most.cast_unsigned() <= mask(width) => 0,
        _ => least.saturating_sub(room / 2),
    };
    (width, base)
}
