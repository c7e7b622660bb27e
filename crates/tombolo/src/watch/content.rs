//! Reads the records of a table in bounded steps.

use crate::table::RawTable;
use crate::table::span::Span;
use std::ops::{Bound, ControlFlow};
use tombolo_core::EntryRef;
use tombolo_data::stored;

/// Number of records that a step reads.
const STEP: usize = 256;

/// Bytes of keys and values at which a step ends early. The watch keeps copies until the client
/// takes them, and a stalled client never does.
const STEP_BYTES: usize = 256 << 10;

/// Numbers of records and bytes that the current step has read.
#[derive(Default)]
struct Read {
    records: usize,
    bytes: usize,
}

impl Read {
    /// Counts a record. Breaks if the step has read enough.
    fn count(&mut self, key: &[u8], entry: EntryRef<'_>) -> ControlFlow<()> {
        self.records += 1;
        self.bytes += key.len() + entry.value.map_or(0, <[u8]>::len);
        let has_room = self.records < STEP && self.bytes < STEP_BYTES;
        if has_room { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }
}

/// Position up to which a watch has read the table's content.
#[derive(Default)]
pub(super) struct Content {
    at: At,
}

#[derive(Default)]
enum At {
    #[default]
    Start,
    /// Continue after this key, in an ordered table.
    After(Vec<u8>),
    /// Continue at this scan cursor.
    Cursor(tombolo_core::Cursor),
}

impl Content {
    /// Calls `see` with the next records that lie in `span`. A step may read many records and pass
    /// on none. Returns true once everything has been read.
    pub(super) fn step(
        &mut self,
        table: &RawTable,
        span: &Span,
        mut see: impl FnMut(&[u8], EntryRef<'_>),
    ) -> bool {
        // A watch of one key must not read the whole table.
        let next = if let Some(only) = span.only() {
            table.read_entry(only, |entry| entry.into_iter().for_each(|e| see(only, e)));
            let members = stored::members(table.records(), only, table.now());
            members.iter().for_each(|(record, entry)| see(record, entry.as_ref()));
            None
        } else if table.records().ordered().is_some() {
            self.range(table, span, &mut see)
        } else {
            self.scan(table, span, &mut see)
        };
        let Some(at) = next else { return true };
        self.at = at;
        false
    }

    fn range(
        &self,
        table: &RawTable,
        span: &Span,
        see: &mut impl FnMut(&[u8], EntryRef<'_>),
    ) -> Option<At> {
        let from = match &self.at {
            At::After(key) => Bound::Excluded(&key[..]),
            _ => Bound::Included(&span.from[..]),
        };
        let to = span.to.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut read = Read::default();
        let mut last = None;
        table.records().ordered()?.range(from, to, table.now(), |key, entry| {
            see(key, entry);
            if read.count(key, entry).is_continue() {
                return ControlFlow::Continue(());
            }
            // The next step continues after this key, even if it is deleted by then.
            last = Some(At::After(key.to_vec()));
            ControlFlow::Break(())
        });
        last
    }

    fn scan(
        &self,
        table: &RawTable,
        span: &Span,
        see: &mut impl FnMut(&[u8], EntryRef<'_>),
    ) -> Option<At> {
        let from =
            if let At::Cursor(cursor) = &self.at { cursor } else { &tombolo_core::Cursor::START };
        // A scan is not in key order, so any span requires reading the whole table.
        let mut read = Read::default();
        let next = table.records().resume(from, table.now(), |key, entry| {
            if span.has(key) {
                table.fold(key, entry, &mut *see);
            }
            read.count(key, entry)
        });
        next.map(At::Cursor)
    }
}
