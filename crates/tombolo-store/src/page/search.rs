//! Finding a member in a page.
//!
//! The position of a payload is the sum of the lengths before it, so reading a name costs more
//! than reading a column. A search therefore uses columns for as long as it can:
//!
//! - Hashes, sets and sorted sets have a byte of each member's hash in the column [`HINT`], and an
//!   index has its number in [`FIRST`]. A binary search in that column mostly leaves one member,
//!   whose name is then compared.
//! - The names of list elements, stream entries and counter shards lie entirely in columns. Queues
//!   change at their ends, so the search tries those first.

use super::row::numbers_in;
use super::{At, FIRST, Found, HINT, Kind, Page, RowRef, Spot};
use std::cmp::Ordering;
use tombolo_data::encoding::{CollectionType, STREAM_ENTRY};

/// The first row of a member, or else the number of the row before which the member would lie.
type Searched<'p, 'a> = Result<RowRef<'p, 'a>, usize>;

impl<'a> Page<'a> {
    /// Finds the member at `spot`.
    #[inline(always)]
    pub(crate) fn find(&self, spot: Spot<'_>) -> Found<'_, 'a> {
        self.search(spot).map_err(|row| self.at(row))
    }

    /// Returns the first row of the member at `spot`.
    #[inline(always)]
    pub(crate) fn member(&self, spot: Spot<'_>) -> Option<RowRef<'_, 'a>> {
        self.search(spot).ok()
    }

    /// Returns the number of members before `spot`.
    pub(crate) fn rank_of(&self, spot: Spot<'_>) -> usize {
        self.members_before(self.search(spot).map_or_else(|row| row, |found| found.at.row))
    }

    #[inline(always)]
    fn search(&self, spot: Spot<'_>) -> Searched<'_, 'a> {
        if self.kind.is_hashed() || self.kind == Kind::Index {
            self.search_by_order(spot)
        } else {
            self.search_by_name(spot)
        }
    }

    #[inline(never)]
    fn search_by_order(&self, spot: Spot<'_>) -> Searched<'_, 'a> {
        let (column, number) = match self.kind {
            Kind::Index => (FIRST, spot.order),
            _ => (HINT, spot.order.unbounded_shr(self.shift.into())),
        };
        let mut low = 0;
        if self.widths[column] > 0 {
            let get = self.column(column);
            low = first_from(0, self.rows, |row| get(row) >= number);
            if low == self.rows || get(low) != number {
                return Err(low);
            }
        } else if self.rows == 0 || number != self.bases[column] {
            return Err(if number < self.bases[column] { 0 } else { self.rows });
        }
        let first = self.row(self.at(low));
        if first.has_name(spot.name) {
            Ok(first)
        } else {
            self.search_equal(first.at, column, spot)
        }
    }

    /// Searches among the rows that have the same number in `column` as the row at `first`.
    #[inline(never)]
    fn search_equal(&self, first: At, column: usize, spot: Spot<'_>) -> Searched<'_, 'a> {
        let get = self.column(column);
        let differs = |row| row >= self.rows || get(row) != get(first.row);
        let mut high = first.row + 1;
        if !differs(high) {
            high = first_from(high + 1, self.rows, differs);
        }
        let mut low = first.row;
        let mut near = first;
        while low < high {
            near = self.at_from(self.first_of(low.midpoint(high - 1)), near);
            let row = self.row(near);
            match row.compare(spot) {
                Ordering::Less => low = row.next_member().row,
                Ordering::Equal => return Ok(row),
                Ordering::Greater => high = near.row,
            }
        }
        Err(low)
    }

    #[inline(never)]
    fn search_by_name(&self, spot: Spot<'_>) -> Searched<'_, 'a> {
        let Some(last) = self.rows.checked_sub(1) else { return Err(0) };
        // No name precedes the empty one, which every TTL record has.
        if spot.name.is_empty() {
            let first = self.row(self.start());
            return if first.name().is_empty() { Ok(first) } else { Err(0) };
        }
        if let Some(numbers) = numbers_in(self.kind, spot.name, 0).filter(|_| self.continued == 0) {
            match self.is_numbered(0).then(|| self.compare_numbers(0, numbers)) {
                Some(Ordering::Greater) => return Err(0),
                Some(Ordering::Equal) => return Ok(self.row(self.start())),
                _ => {}
            }
            match self.is_numbered(last).then(|| self.compare_numbers(last, numbers)) {
                Some(Ordering::Less) => return Err(self.rows),
                Some(Ordering::Equal) => return Ok(self.row(self.previous(self.end()))),
                _ => {}
            }
        }
        self.bisect_by_name(spot)
    }

    #[inline(never)]
    fn bisect_by_name(&self, spot: Spot<'_>) -> Searched<'_, 'a> {
        let numbers = numbers_in(self.kind, spot.name, 0);
        // A stream begins with its few records that are no entries.
        let precedes_entries = self.kind == Kind::Of(CollectionType::Stream)
            && matches!(spot.name, [] | [STREAM_ENTRY] | [..STREAM_ENTRY, ..]);
        let mut low = 0;
        let mut high = self.rows;
        while low < high {
            let probe = if precedes_entries && low < 2 { low } else { low.midpoint(high) };
            let first = self.first_of(probe);
            let order = match numbers {
                _ if !self.is_numbered(first) => self.compare_name(first, spot),
                Some(numbers) => self.compare_numbers(first, numbers),
                None if precedes_entries => Ordering::Greater,
                None => self.compare_name(first, spot),
            };
            match order {
                Ordering::Less => {
                    low = probe + 1;
                    while self.continues(low) {
                        low += 1;
                    }
                }
                Ordering::Equal => return Ok(self.row(self.at(first))),
                Ordering::Greater => high = first,
            }
        }
        Err(low)
    }

    #[inline(never)]
    fn compare_name(&self, row: usize, spot: Spot<'_>) -> Ordering {
        (*self.row(self.at(row)).name()).cmp(spot.name)
    }
}

/// Returns the first row from `low` on that `is_beyond`, or else `high`. All later rows must be so.
#[inline(always)]
fn first_from(mut low: usize, mut high: usize, is_beyond: impl Fn(usize) -> bool) -> usize {
    while low < high {
        let middle = (low + high) / 2;
        if is_beyond(middle) {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    low
}
