//! Changing one record in a page.
//!
//! A write should cost the bytes of its row, and not those of its page. Suppose that `HSET h f 2`
//! adds a field. If its dot and its timestamp fit the frames of their columns, the page gets new
//! counts, one more cell and one more payload. The bytes between them only move, and are not
//! decoded. If a number does not fit, all cells are [built](super::build) anew, and the payloads of
//! the other rows still stay as they are.
//!
//! [`Change::new`] finds the rows of the record, and [`Change::splice`] computes the new bytes.
//! The [`Splice`] does not borrow the page, so the caller can then apply it to the page's record.
//!
//! Invariant: a change keeps the anchor of the page, which lies in the header of that record.

use super::build::{Content, Front, Span, TELLING};
use super::row::{Address, INTEGER, Row, RowRef, used};
use super::{At, COLUMNS, FLAGS, Found, HINT, ORIGIN, OWNER, PROCESSES, Page, columns, mask};
use crate::record::Edit;
use std::ops::Range;
use tombolo_data::encoding::Bytes;

/// Room for a cell, and for the rest of the last word that is written into it.
type Cell = [u8; 8 * COLUMNS + 8];

/// The replacement of all rows of one record in a page.
pub(crate) struct Change<'p, 'a> {
    page: &'p Page<'a>,
    /// The number of the first row of the record's member, if the page has that member.
    member: Option<usize>,
    /// The bounds of the record's rows. If it has none, both are the position for a new row.
    from: At,
    to: At,
}

/// The bytes that a change replaces in its page.
pub(crate) struct Splice {
    /// The length of the old bytes at the start of the page that `front` replaces: none, the
    /// counts, or all that precedes the payloads.
    old_front: usize,
    front: Front,
    old_cell: Range<usize>,
    cell: Cell,
    cell_length: usize,
    old_payload: Range<usize>,
    /// The new payloads, unless they are that of the one new row.
    joined: Option<Vec<u8>>,
}

impl Splice {
    /// Returns a splice that changes nothing.
    #[inline(always)]
    pub(crate) fn new() -> Splice {
        Splice {
            old_front: 0,
            front: Front::default(),
            old_cell: 0..0,
            cell: [0; size_of::<Cell>()],
            cell_length: 0,
            old_payload: 0..0,
            joined: None,
        }
    }

    /// Returns the edits for a page that begins at the offset `start`. `new` must be the rows that
    /// [`Change::splice`] was given.
    #[inline(always)]
    pub(crate) fn edits<'s>(&'s self, new: &'s [Row<'_>], start: usize) -> [Edit<'s>; 3] {
        let moved = |range: &Range<usize>| start + range.start..start + range.end;
        let payload = match (&self.joined, new) {
            (Some(joined), _) => [joined, &[][..]],
            (None, [row]) => row.payload(),
            (None, _) => [&[][..]; 2],
        };
        [
            Edit { old: start..start + self.old_front, new: [&self.front.head, &self.front.cells] },
            Edit { old: moved(&self.old_cell), new: [&self.cell[..self.cell_length], &[]] },
            Edit { old: moved(&self.old_payload), new: payload },
        ]
    }
}

impl<'p, 'a> Change<'p, 'a> {
    /// Prepares a change of the record at `address`, whose member [`Page::find`] has `found`.
    /// Passes the record's rows to `see`.
    #[inline(always)]
    pub(crate) fn new(
        page: &'p Page<'a>,
        address: &Address<'_>,
        found: &Found<'p, 'a>,
        mut see: impl FnMut(&RowRef<'p, 'a>),
    ) -> Self {
        let mut row = match found {
            Ok(first) => first,
            Err(at) => return Change { page, member: None, from: *at, to: *at },
        };
        let member = Some(row.at.row);
        let mut own = None;
        let mut later;
        loop {
            if row.is_of(address) {
                see(row);
                own = Some((own.map_or(row.at, |(from, _)| from), row.end()));
            }
            let Some(next) = row.following() else { break };
            later = next;
            row = &later;
        }
        let (from, to) = own.unwrap_or((row.end(), row.end()));
        Change { page, member, from, to }
    }

    /// Number of rows that the record has.
    #[inline(always)]
    pub(crate) fn old_rows(&self) -> usize {
        self.to.row - self.from.row
    }

    /// Makes a new `splice` the one that gives the record the `new` rows. It is too large to be
    /// returned without a cost.
    #[inline(always)]
    pub(crate) fn splice(&self, new: &mut [Row<'_>], splice: &mut Splice) {
        if !self.patch(new, splice) {
            self.rebuild(new, splice);
        }
    }

    /// Does the same as [`Change::splice`] for a record that keeps some rows, and may gain `new`.
    /// The splice then has all their payloads itself.
    #[cold]
    pub(crate) fn splice_siblings<'r>(
        &self,
        mut rows: Vec<Row<'r>>,
        new: Option<&Row<'r>>,
        splice: &mut Splice,
    ) {
        rows.extend(new.cloned());
        self.splice(&mut rows, splice);
        splice.joined = Some(joined_payloads(&rows));
    }

    /// Returns true if the member has rows before those of the record.
    #[inline(always)]
    fn is_continued(&self) -> bool {
        self.member.is_some_and(|first| first < self.from.row)
    }

    /// Returns true if the member's first row goes, so that a later one must take over the name.
    #[inline(always)]
    fn loses_name(&self, new: &[Row<'_>]) -> bool {
        new.is_empty() && !self.is_continued() && self.page.continues(self.to.row)
    }

    /// Computes a splice that leaves the frames as they are. Returns false if there is none.
    #[inline(never)]
    fn patch(&self, new: &mut [Row<'_>], splice: &mut Splice) -> bool {
        let page = self.page;
        let is_continued = self.is_continued();
        let rows = page.rows + new.len() - self.old_rows();
        let fits = match new {
            [] => rows > 0 && !self.loses_name(new),
            [row] => {
                if is_continued {
                    row.set_continued(true);
                }
                // A page with one row has no hints. One with more needs them, except for integers.
                let lacks_hints = page.kind.is_hashed() && !page.has(HINT) && rows > 1;
                let is_allowed = !lacks_hints || row.numbers[FLAGS] & INTEGER != 0;
                page.rows > 0 && is_allowed && page.fill(&mut splice.cell, row)
            }
            _ => false,
        };
        if !fits {
            return false;
        }
        let cell_at = |at: At| page.cells + at.row * page.stride;
        splice.old_cell = cell_at(self.from)..cell_at(self.to);
        splice.old_payload = self.from.payload..self.to.payload;
        splice.cell_length = new.len() * page.stride;
        if rows != page.rows {
            let is_member = is_continued || !new.is_empty();
            let members = page.len() + usize::from(is_member) - usize::from(self.member.is_some());
            splice.old_front = page.counts;
            splice.front.head = Bytes::of_numbers([rows as u64, (rows - members) as u64]);
        }
        true
    }

    /// Computes a splice that replaces all frames and cells.
    #[inline(never)]
    fn rebuild(&self, new: &mut [Row<'_>], splice: &mut Splice) {
        let page = self.page;
        if self.loses_name(new) {
            return self.move_name(splice);
        }
        for (at, row) in new.iter_mut().enumerate() {
            row.set_continued(at > 0 || self.is_continued());
        }
        let content = Content {
            before: Span::new(page, page.start(), self.from),
            after: Span::new(page, self.to, page.end()),
            overwritten: (self.old_rows() > 0 && !new.is_empty()).then_some((page, self.from.row)),
            ..Content::of_rows(page.kind, page.anchor, new)
        };
        splice.front = content.front();
        splice.old_front = page.payloads;
        splice.old_cell = page.payloads..page.payloads;
        splice.old_payload = self.from.payload..self.to.payload;
        if new.len() > 1 {
            splice.joined = Some(joined_payloads(new));
        }
    }

    /// Removes the first rows of a member, and makes the next row its first.
    #[cold]
    fn move_name(&self, splice: &mut Splice) {
        let mut rows = self.page.row(self.from).rows();
        let heir = rows.find(|row| row.at.row == self.to.row).expect("the member has more rows");
        let mut new = [heir.to_row()];
        Change { to: heir.end(), ..*self }.rebuild(&mut new, splice);
        splice.joined = Some(joined_payloads(&new));
    }
}

fn joined_payloads(rows: &[Row<'_>]) -> Vec<u8> {
    rows.iter().flat_map(Row::payload).collect::<Vec<_>>().concat()
}

impl Page<'_> {
    /// Writes the cell of `row`. Returns false if a number lies outside the frame of its column.
    #[inline(always)]
    fn fill(&self, cell: &mut Cell, row: &Row<'_>) -> bool {
        let used = used(row.numbers[FLAGS]);
        let mut outside = u64::from(used & TELLING & !self.present);
        // The columns ascend, so a word never overwrites an earlier one's bytes.
        macro_rules! put {
            ($column:expr, $number:expr) => {
                let distance = u64::wrapping_sub($number, self.bases[$column]);
                if distance > 0 {
                    outside |= distance & !mask(self.widths[$column]);
                    let at = usize::from(self.offsets[$column]) % (8 * COLUMNS);
                    cell[at..at + 8].copy_from_slice(&distance.to_le_bytes());
                }
            };
        }
        put!(FLAGS, row.numbers[FLAGS]);
        put!(HINT, row.numbers[HINT].unbounded_shr(self.shift.into()));
        for column in HINT + 1..ORIGIN {
            put!(column, row.numbers[column]);
        }
        put!(ORIGIN, self.number_of(row.numbers[ORIGIN]));
        for column in columns(used >> OWNER << OWNER) {
            let number = row.numbers[column];
            put!(
                column,
                if PROCESSES & 1 << column == 0 { number } else { self.number_of(number) }
            );
        }
        outside == 0
    }

    /// Returns the number by which rows name `process`, or one that fits no frame.
    #[inline(always)]
    fn number_of(&self, process: u64) -> u64 {
        if process == self.anchor.dot.origin.0 { 0 } else { self.number_in_list(process) }
    }

    #[inline(never)]
    fn number_in_list(&self, process: u64) -> u64 {
        let listed = self.processes.iter().position(|it| *it == process.to_le_bytes());
        listed.map_or(1 << 63, |at| at as u64 + 1)
    }
}
