//! Finding a member in a page.

use super::{At, FIRST, Found, HINT, Kind, Page, RowRef, Spot};
use std::cmp::Ordering;
use tombolo_data::encoding::{CollectionType, STREAM_ENTRY};

/// An end of the rows that are left to search.
enum End {
    First,
    Last,
}

impl<'a> Page<'a> {
    /// Finds the member at `spot`.
    #[inline]
    pub(crate) fn find(&self, spot: Spot<'_>) -> Found {
        self.search(spot).map_err(|(row, near)| self.at(row, near))
    }

    /// Returns the first row of the member at `spot`.
    #[inline]
    pub(crate) fn member(&self, spot: Spot<'_>) -> Option<RowRef<'_, 'a>> {
        self.search(spot).ok().map(|at| self.row(at))
    }

    /// Finds the member at `spot`. Otherwise returns the row before which it would lie, and a
    /// position that is near.
    fn search(&self, spot: Spot<'_>) -> Result<At, (usize, At)> {
        let (mut low, mut high) = match self.kind {
            Kind::Index => self.rows_with(FIRST, spot.order),
            _ if self.has(HINT) => self.rows_with(HINT, spot.order >> self.shift),
            _ => (0, self.rows),
        };
        let mut near = self.start();
        // Queues change at their ends. A stream begins with the few records that are no entries.
        let mut ends = match (self.kind, spot.name) {
            (Kind::Of(CollectionType::Stream), [STREAM_ENTRY, _, ..]) => [End::Last].iter(),
            (Kind::Of(CollectionType::Stream), _) => [End::First, End::First].iter(),
            (Kind::Of(CollectionType::List), _) => [End::First, End::Last].iter(),
            _ => [].iter(),
        };
        while low < high {
            let probe = match ends.next() {
                Some(End::First) => low,
                Some(End::Last) => high - 1,
                None => low.midpoint(high),
            };
            let first = self.first_of(probe);
            let order = self.compare_numbers(first, spot.name).unwrap_or_else(|| {
                near = self.at(first, near);
                self.row(near).compare(spot)
            });
            match order {
                Ordering::Less => {
                    low = probe + 1;
                    while self.continues(low) {
                        low += 1;
                    }
                }
                Ordering::Equal => return Ok(self.at(first, near)),
                Ordering::Greater => high = first,
            }
        }
        Err((low, near))
    }

    /// Returns the first row that has `number` in an ascending column, and the first row behind
    /// those. It needs no payload, whose place costs a pass over the cells.
    #[inline]
    fn rows_with(&self, column: usize, number: u64) -> (usize, usize) {
        let first = self.first_above(0, column, |found| found < number);
        let has = |row| row < self.rows && self.get(row, column) == number;
        let end = (first..first + 2).find(|row| !has(*row));
        (first, end.unwrap_or_else(|| self.first_above(first + 2, column, |it| it <= number)))
    }

    /// Returns the first row from `low` on whose number in `column` is not below.
    #[inline]
    fn first_above(&self, mut low: usize, column: usize, is_below: impl Fn(u64) -> bool) -> usize {
        let mut high = self.rows;
        while low < high {
            let middle = (low + high) / 2;
            if is_below(self.get(middle, column)) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }
}
