//! Walks over a table: first the collections, then all other records.

use crate::map::{Map, Ref, UNWALKED_BITS};
use crate::record::Record;
use crate::visits::note_visits;
use std::ops::ControlFlow;
use tombolo_core::Cursor;
use tombolo_data::encoding::PartKey;

/// The cursor at which a walk moves from the collections to the other records.
pub(crate) const RECORDS: u64 = 1 << 63;

/// Splits a walk cursor into a flag, true for the collections, and the position in that map.
pub(crate) fn split(place: u64) -> (bool, u64) {
    (place < RECORDS, place << 1)
}

/// The walk cursor of a map position. The lowest bit is dropped, which is safe because steps begin
/// at even positions.
pub(crate) fn place(is_page: bool, position: u64) -> u64 {
    position >> 1 | if is_page { 0 } else { RECORDS }
}

/// The cursor at which a walk continues after a step that ended before the position `next`.
pub(crate) fn after(is_page: bool, next: Option<u64>) -> Option<u64> {
    match next {
        Some(next) => Some(place(is_page, next)),
        None => is_page.then_some(RECORDS),
    }
}

/// Passes every item of a map to `see`, in no particular order.
pub(crate) fn each(map: &Map<Record>, mut see: impl FnMut(&Record)) {
    let mut next = Some(0);
    while let Some(from) = next {
        let pin = map.pin();
        let step = pin.step(from);
        step.items.for_each(|(_, item)| see(&item));
        next = step.next;
    }
}

/// Continues a scan of a map from `cursor` (0 starts one) until `see` returns true. Returns the
/// next cursor, 0 at the end. Items with the same cursor, which practically never occur, are still
/// passed together.
pub(crate) fn scan(map: &Map<Record>, cursor: u64, mut see: impl FnMut(&Record) -> bool) -> u64 {
    let mut enough = false;
    // A cursor that did not come from a scan may be too large.
    let mut next = cursor.checked_mul(1 << UNWALKED_BITS);
    while let Some(from) = next.filter(|_| !enough) {
        let pin = map.pin();
        let step = pin.step(from);
        let place = |(position, item)| (position >> UNWALKED_BITS, item);
        let mut found: Vec<(u64, Ref<'_, Record>)> = step.items.map(place).collect();
        found.sort_unstable_by(|(a, one), (b, other)| (a, one.key()).cmp(&(b, other.key())));
        note_visits(found.len());
        let mut last = None;
        for (cursor, item) in found {
            // Do not stop between two keys with the same cursor: no cursor could resume there.
            if enough && last != Some(cursor) {
                return cursor;
            }
            last = Some(cursor);
            enough |= see(&item);
        }
        next = step.next;
    }
    next.map_or(0, |next| next >> UNWALKED_BITS)
}

/// Continues a walk over the collections in `map` until `see` breaks. It gets each collection, and
/// the record after which to go on there. It may break with the record at which it has stopped.
pub(crate) fn collections(
    map: &Map<Record>,
    from: &Cursor,
    mut see: impl FnMut(&Record, Option<PartKey<'_>>) -> ControlFlow<Option<Box<[u8]>>>,
) -> Cursor {
    let after = from.after.as_deref().and_then(PartKey::parse);
    let mut stopped = None;
    let next = scan(map, from.place, |found| {
        let place = || map.position(found.key()) >> UNWALKED_BITS;
        let after = after.filter(|_| place() == from.place);
        if stopped.is_some() || after.is_some_and(|after| found.key() < after.key) {
            return stopped.is_some();
        }
        let last = see(found, after.filter(|after| after.key == found.key())).break_value();
        let is_enough = last.is_some();
        stopped = last.flatten().map(|last| Cursor { place: place(), after: Some(last) });
        is_enough
    });
    stopped.unwrap_or(Cursor::at(if next == 0 { RECORDS } else { next }))
}
