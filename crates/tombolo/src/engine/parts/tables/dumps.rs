//! Responses to peers that read this node's copy of a table.

use super::Tables;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use tombolo_core::{Cursor, EntryRef};
use tombolo_wire::{DumpAsk, DumpPage, DumpPart, DumpRecord};

/// Maximum bytes of records in one part of a dump, unless a single record is larger.
const PART: usize = 256 * 1024;

/// Number of dumps that can be under way. The one that has waited longest fails beyond that.
const OPEN: usize = 1_024;

/// The places of the dumps under way. A place within a large collection does not fit into the
/// number that peers send, so they get a number that stands for it. These numbers grow, as peers
/// expect.
#[derive(Default)]
pub(super) struct Dumps {
    places: BTreeMap<u64, Cursor>,
    last: u64,
}

impl Dumps {
    fn take(&mut self, number: u64) -> Option<Cursor> {
        if number == 0 { Some(Cursor::START) } else { self.places.remove(&number) }
    }

    fn keep(&mut self, place: Cursor) -> u64 {
        if self.places.len() == OPEN {
            self.places.pop_first();
        }
        self.last += 1;
        self.places.insert(self.last, place);
        self.last
    }
}

impl Tables {
    /// Returns the next part of a dump. It takes no lock of the table.
    pub(in crate::engine) fn dump(&self, ask: DumpAsk) -> DumpPart {
        let DumpAsk { table, call, cursor } = ask;
        let from = self.dumps.lock().take(cursor);
        let page = self.get(table).zip(from).map(|(table, from)| {
            let mut bytes = 0;
            let mut records = Vec::new();
            let next = table.records().resume(&from, table.now(), |stored, entry| {
                // Count the struct's size too, or a part could hold a million empty records.
                bytes += stored.len() + size_of::<DumpRecord>();
                table.fold(stored, entry, |key, EntryRef { value, expires, .. }| {
                    let value = value.unwrap_or_default();
                    bytes += value.len();
                    records.push(DumpRecord { key: key.into(), value: value.into(), expires });
                });
                if bytes < PART { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            DumpPage { next: next.map_or(0, |next| self.dumps.lock().keep(next)), records }
        });
        DumpPart { table, call, page }
    }
}
