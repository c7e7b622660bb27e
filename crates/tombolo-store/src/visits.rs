//! A count of the work of reads, by which tests check that it does not grow with a collection.

use std::cell::Cell;

thread_local! {
    static VISITS: Cell<usize> = const { Cell::new(0) };
}

/// Number of records that this thread has passed over in ranges and scans. Always 0 without debug
/// assertions.
pub fn visited_records() -> usize {
    VISITS.get()
}

#[inline]
pub(crate) fn note_visits(records: usize) {
    if cfg!(debug_assertions) {
        VISITS.set(VISITS.get() + records);
    }
}
