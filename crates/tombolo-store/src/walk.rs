//! Walks and scans over the key entries of a table.
//!
//! All of them meet the entries in the order of their positions in the map. A cursor holds a
//! *place*: a position without its lowest bits. Within one entry the string comes first, and then
//! the records of the collection. A step may end within a collection, and the cursor then also
//! names the last record that was visited.
//!
//! A count of the work of reads, by which tests check that it does not grow with a collection.

use crate::map::{CURSOR_SHIFT, ItemRef, Map, POSITIONS};
use crate::record::Record;
use std::cell::Cell;
use std::ops::ControlFlow;
use tombolo_core::WalkCursor;
use tombolo_data::encoding::PartKey;

/// Number of strings that a scan of collections may pass over for each collection that it is asked
/// for. It only reads their pointers, so this takes about as long as a visit of one collection.
const STRINGS_PER_COLLECTION: usize = 256;

/// Number of strings that a scan of collections may pass over, however few it is asked for.
const MIN_SKIPPED_STRINGS: usize = 16_384;

/// The cost of beginning a step of the map, in strings that are passed over.
const STEP_COST: usize = 32;

/// Returns the place of a position.
pub(crate) fn cursor_at(position: u64) -> u64 {
    position >> CURSOR_SHIFT
}

/// Returns the place of the position at which a step has ended, or `None` if no key follows.
pub(crate) fn next_cursor(position: u64) -> Option<u64> {
    (position < POSITIONS).then(|| cursor_at(position))
}

/// Returns the first position of a place, or `None` if no key has such a place. A cursor that did
/// not come from a scan may be too large.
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

/// Continues a scan of a map from `cursor` (0 starts one) until `visit` returns true. Returns the
/// next cursor, 0 at the end. Items with the same cursor, which practically never occur, are still
/// passed together.
pub(crate) fn scan(map: &Map<Record>, cursor: u64, visit: impl FnMut(&Record) -> bool) -> u64 {
    scan_among(map, cursor, |_| true, || true, visit)
}

/// Does [`scan`] for the entries that have a collection. Also ends once it has passed over as many
/// strings as cost the same time as `count` collections.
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

/// Does [`scan`] for the entries that `is_wanted` accepts; it gets true for an entry with a
/// collection. Calls `may_go_on` before each step of the map, and ends if that returns false.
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

/// Continues a walk until `visit` breaks. Returns the cursor at which to go on, or `None` at the
/// end.
///
/// `visit` gets each entry. If the previous step ended within the entry's collection, `visit` also
/// gets the record after which to go on, and must skip the string. It may break with the record at
/// which it has stopped.
pub(crate) fn resume(
    map: &Map<Record>,
    from: &WalkCursor,
    mut visit: impl FnMut(&Record, Option<PartKey<'_>>) -> ControlFlow<Option<Box<[u8]>>>,
) -> Option<WalkCursor> {
    let after = from.after.as_deref().and_then(PartKey::parse);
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
