//! Responses to peers that read this node's copy of a table.

use super::Tables;
use std::ops::ControlFlow;
use tombolo_core::EntryRef;
use tombolo_wire::{DumpAsk, DumpPage, DumpPart, DumpRecord};

/// Maximum bytes of records in one part of a dump, unless a single record is larger.
const PART: usize = 256 * 1024;

impl Tables {
    /// Returns the next part of a dump. It takes no lock, and keeps no state between two parts.
    pub(in crate::engine) fn dump(&self, ask: DumpAsk) -> DumpPart {
        let DumpAsk { table, call, cursor } = ask;
        let page = self.get(table).map(|table| {
            let mut bytes = 0;
            let mut records = Vec::new();
            let next = table.records().scan_while(cursor, table.now(), |stored, entry| {
                // Count the struct's size too, or a part could hold a million empty records.
                bytes += stored.len() + size_of::<DumpRecord>();
                table.fold(stored, entry, |key, EntryRef { value, expires, .. }| {
                    let value = value.unwrap_or_default();
                    bytes += value.len();
                    records.push(DumpRecord { key: key.into(), value: value.into(), expires });
                });
                if bytes < PART { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            DumpPage { next, records }
        });
        DumpPart { table, call, page }
    }
}
