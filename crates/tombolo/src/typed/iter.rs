//! Iterates over a table while others write to it.
//!
//! An iterator holds no lock between two items. It copies a page of records at a time, and
//! remembers where to continue: a scan cursor in an unsorted table, or the last key in a sorted
//! one.

use crate::codec::{Codec, DecodeError};
use std::collections::VecDeque;
use std::ops::{Bound, ControlFlow};
use tombolo_core::Kind;
use tombolo_node::RawTable;

/// Number of records in the first page. Each page has twice as many as the one before it.
const FIRST_PAGE_SIZE: usize = 64;

/// Maximum number of records in a page.
const MAX_PAGE_SIZE: usize = 1024;

/// Function that makes an item from a record's key and value.
pub(super) type Decode<T> = fn(&Codec, &[u8], &[u8]) -> Result<T, DecodeError>;

/// Table to iterate over, and the function that decodes its records.
pub(super) struct PageSource<T> {
    pub(super) raw: RawTable,
    pub(super) codec: Codec,
    pub(super) decode: Decode<T>,
}

/// Iterates over a table, with the guarantees of [`Table::iter`](crate::typed::Table::iter).
pub(super) struct Iter<T>(IterKind<T>);

enum IterKind<T> {
    Scan(Scan<T>),
    Range(Range<T>),
}

struct Scan<T> {
    source: PageSource<T>,
    page: VecDeque<Result<T, DecodeError>>,
    /// Cursor of the next page; `None` at the end.
    cursor: Option<u64>,
    size: usize,
}

impl<T> Iter<T> {
    pub(super) fn new(source: PageSource<T>) -> Iter<T> {
        Iter(match source.raw.kind() {
            Kind::Set => IterKind::Scan(Scan {
                source,
                page: VecDeque::new(),
                cursor: Some(0),
                size: FIRST_PAGE_SIZE,
            }),
            // In key order, the objects of one key of a bag are adjacent.
            Kind::OrderedSet | Kind::Bag => {
                IterKind::Range(Range::new(source, Bound::Unbounded, Bound::Unbounded))
            }
        })
    }
}

impl<T> Iterator for Iter<T> {
    type Item = Result<T, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        match &mut self.0 {
            IterKind::Scan(scan) => scan.next(),
            IterKind::Range(range) => range.next(),
        }
    }
}

impl<T> Scan<T> {
    fn next(&mut self) -> Option<Result<T, DecodeError>> {
        loop {
            if let Some(item) = self.page.pop_front() {
                return Some(item);
            }
            let PageSource { raw, codec, decode } = &self.source;
            let next = raw.scan(self.cursor?, self.size, |key, record| {
                self.page.push_back(decode(codec, key, record.value));
            });
            self.cursor = (next != 0).then_some(next);
            // The first pages are small, because the caller may stop after a few records.
            self.size = (self.size * 2).min(MAX_PAGE_SIZE);
        }
    }
}

/// Iterates over an ordered table in the order of the keys, from either end
/// ([`rev`](Iterator::rev) goes from the greatest key to the lowest).
///
/// While others write, it gives the same guarantees as `Iter`.
pub(super) struct Range<T> {
    source: PageSource<T>,
    /// Bounds of the keys that were not read yet: `from` and `to`.
    from: Bound<Vec<u8>>,
    to: Bound<Vec<u8>>,
    /// Records that were read from the front and not yet returned, in ascending order.
    front: VecDeque<Result<T, DecodeError>>,
    /// Records that were read from the back and not yet returned, in descending order.
    back: VecDeque<Result<T, DecodeError>>,
    size: usize,
    /// True once the whole range has been read from the table.
    done: bool,
}

impl<T> Range<T> {
    pub(super) fn new(source: PageSource<T>, from: Bound<Vec<u8>>, to: Bound<Vec<u8>>) -> Range<T> {
        Range {
            source,
            from,
            to,
            front: VecDeque::new(),
            back: VecDeque::new(),
            size: FIRST_PAGE_SIZE,
            done: false,
        }
    }

    fn read(&mut self, backwards: bool) {
        let PageSource { raw, codec, decode } = &self.source;
        let page = if backwards { &mut self.back } else { &mut self.front };
        let mut left = self.size;
        let mut last = None;
        let visit = |key: &[u8], record: tombolo_node::RawRecord<'_>| {
            page.push_back(decode(codec, key, record.value));
            left -= 1;
            if left > 0 {
                return ControlFlow::Continue(());
            }
            last = Some(Bound::Excluded(key.to_vec()));
            ControlFlow::Break(())
        };
        let from = self.from.as_ref().map(Vec::as_slice);
        let to = self.to.as_ref().map(Vec::as_slice);
        raw.in_order(from, to, backwards, visit);
        // A page that is not full has reached the other end.
        match last {
            None => self.done = true,
            Some(last) if backwards => self.to = last,
            Some(last) => self.from = last,
        }
        self.size = (self.size * 2).min(MAX_PAGE_SIZE);
    }
}

impl<T> Iterator for Range<T> {
    type Item = Result<T, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.front.is_empty() && !self.done {
            self.read(false);
        }
        // The remaining records may be in a page that was read from the other end.
        self.front.pop_front().or_else(|| self.back.pop_back())
    }
}

impl<T> DoubleEndedIterator for Range<T> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.back.is_empty() && !self.done {
            self.read(true);
        }
        // The remaining records may be in a page that was read from the other end.
        self.back.pop_front().or_else(|| self.front.pop_back())
    }
}
