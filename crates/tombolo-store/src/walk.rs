//! Iterates over the key entries of a table in short steps, as `SCAN` does.
//!
//! Every key has a *position*, which is derived from its hash (see `map/order.rs`). A walk meets
//! the keys in the order of their positions. That order does not depend on the size of the map, so
//! a walk can pause, and continue after any number of writes. A key that exists during the entire
//! walk is met exactly once.
//!
//! A numeric *cursor* is a position without its lowest [`CURSOR_SHIFT`] bits. Two keys can have the
//! same cursor, although that is very rare. A step never ends between two such keys.
//!
//! Within a key entry, the string comes first, and then the records of the collection. A large
//! collection may need several steps. [`resume`] therefore uses a [`WalkCursor`], which also names
//! the last record that was visited.

use crate::map::{CURSOR_SHIFT, ItemRef, Map, POSITIONS};
use crate::record::Record;
use std::cell::Cell;
use std::ops::ControlFlow;
use tombolo_core::WalkCursor;
use tombolo_data::encoding::Subkey;

/// Number of strings that a scan of collections may skip for each collection that the caller wants.
/// Skipping a string only reads its pointer, so this many take about as long as one collection.
const STRINGS_PER_COLLECTION: usize = 256;

/// Number of strings that a scan of collections may always skip, even if the caller wants very few
/// collections.
const MIN_SKIPPED_STRINGS: usize = 16_384;

/// The fixed cost of one step of a walk over the hash map, expressed as the number of strings that
/// could be skipped in the same time.
const STEP_COST: usize = 32;

/// Returns the scan cursor for a key's `position`, its place in the hash order of a walk.
pub(crate) fn cursor_at(position: u64) -> u64 {
    position >> CURSOR_SHIFT
}

/// Returns the cursor at which to continue after a step that has ended at `position`. Returns
/// `None` at the end of the table.
pub(crate) fn next_cursor(position: u64) -> Option<u64> {
    (position < POSITIONS).then(|| cursor_at(position))
}

/// Returns the place in the hash order of a walk at which `cursor` begins. Returns `None` if the
/// cursor is out of range, which is possible because clients may send any number.
pub(crate) fn position(cursor: u64) -> Option<u64> {
    cursor.checked_mul(1 << CURSOR_SHIFT).filter(|position| *position < POSITIONS)
}

/// Passes every item of a map to `visit`, in no particular order.
pub(crate) fn each(map: &Map<Record>, mut visit: impl FnMut(&Record)) {
    let mut next = Some(0);
    while let Some(from) = next {
        let pin = map.pin();
        let step = pin.step(from);
        step.items.for_each(|(_, item)| visit(&item));
        next = step.next;
    }
}

/// Continues a scan of a map from `cursor`, which is 0 at the start, until `visit` returns true.
/// Returns the next cursor, or 0 at the end. Items with the same cursor are passed in the same
/// call, even if `visit` has already returned true.
pub(crate) fn scan(map: &Map<Record>, cursor: u64, visit: impl FnMut(&Record) -> bool) -> u64 {
    scan_among(map, cursor, |_| true, || true, visit)
}

/// Like [`scan`], but visits only the entries that have a collection. The call also ends once
/// skipping strings has taken about as long as visiting `count` collections would.
pub(crate) fn scan_collections(
    map: &Map<Record>,
    cursor: u64,
    count: usize,
    visit: impl FnMut(&Record) -> bool,
) -> u64 {
    let limit = count.saturating_mul(STRINGS_PER_COLLECTION).max(MIN_SKIPPED_STRINGS);
    let cost = Cell::new(0);
    let is_wanted = |is_collection| {
        cost.set(cost.get() + 1);
        is_collection
    };
    let may_go_on = || cost.replace(cost.get() + STEP_COST) < limit;
    scan_among(map, cursor, is_wanted, may_go_on, visit)
}

/// Like [`scan`], with a filter and a work limit. `is_wanted` is told whether an entry has a
/// collection, and returns false to skip that entry. `may_go_on` is called before each step of the
/// map, and ends the call by returning false.
fn scan_among(
    map: &Map<Record>,
    cursor: u64,
    is_wanted: impl Fn(bool) -> bool,
    may_go_on: impl Fn() -> bool,
    mut visit: impl FnMut(&Record) -> bool,
) -> u64 {
    let mut enough = false;
    let mut next = position(cursor);
    while let Some(from) = next.filter(|_| !enough && may_go_on()) {
        let pin = map.pin();
        let step = pin.step_among(from, &is_wanted);
        let placed = step.items.map(|(position, item)| (cursor_at(position), item));
        let mut found: Vec<(u64, ItemRef<'_, Record>)> = placed.collect();
        found.sort_unstable_by(|(a, one), (b, other)| (a, one.key()).cmp(&(b, other.key())));
        note_visits(found.len());
        let mut last = None;
        for (cursor, item) in found {
            // Do not stop between two keys with the same cursor: no cursor could resume there.
            if enough && last != Some(cursor) {
                return cursor;
            }
            last = Some(cursor);
            enough |= visit(&item);
        }
        next = step.next.filter(|next| *next < POSITIONS);
    }
    next.map_or(0, cursor_at)
}

/// Continues a walk until `visit` breaks. Returns the cursor for the next call, or `None` at the
/// end.
///
/// `visit` gets each key entry. If the previous call stopped inside this entry's collection,
/// `visit` also gets the last record that was visited. It must then skip the string, and continue
/// after that record. To stop inside a collection, `visit` breaks with the key of the last record
/// that it has visited.
pub(crate) fn resume(
    map: &Map<Record>,
    from: &WalkCursor,
    mut visit: impl FnMut(&Record, Option<Subkey<'_>>) -> ControlFlow<Option<Box<[u8]>>>,
) -> Option<WalkCursor> {
    let after = from.after.as_deref().and_then(Subkey::parse);
    let mut stopped = None;
    let next = scan(map, from.position, |found| {
        let cursor = || cursor_at(map.position(found.key()));
        let after = after.filter(|_| cursor() == from.position);
        if stopped.is_some() || after.is_some_and(|after| found.key() < after.key) {
            return stopped.is_some();
        }
        let last = visit(found, after.filter(|after| after.key == found.key())).break_value();
        let is_enough = last.is_some();
        stopped = last.flatten().map(|last| WalkCursor { position: cursor(), after: Some(last) });
        is_enough
    });
    stopped.or((next > 0).then(|| WalkCursor::at(next)))
}

thread_local! {
    static VISITS: Cell<usize> = const { Cell::new(0) };
}

/// Returns the number of records that this thread has examined in range reads and scans. Tests use
/// it to check that the work of a read does not grow with the size of a collection. Always 0
/// without debug assertions.
pub fn visited_records() -> usize {
    VISITS.get()
}

/// Adds to the count of [`visited_records`].
#[inline]
pub(crate) fn note_visits(records: usize) {
    if cfg!(debug_assertions) {
        VISITS.set(VISITS.get() + records);
    }
}
