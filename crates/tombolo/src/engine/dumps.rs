//! Responses to peers that read this node's copy of a table.

use super::Engine;
use crate::mesh::link::Link;
use std::ops::ControlFlow;
use std::time::Duration;
use tombolo_core::EntryRef;
use tombolo_wire::{DumpAsk, DumpPage, DumpPart, DumpRecord};

/// Maximum bytes of records in one part of a dump, unless a single record is larger.
const PART: usize = 256 * 1024;

/// Interval at which the queue to a peer is checked while it has no room for a part.
const NO_ROOM: Duration = Duration::from_millis(5);

impl Engine {
    /// Answers the peer's requests for as long as the link is up. It takes neither the node
    /// machine's lock nor the table's, and keeps no state between two parts.
    pub(crate) async fn answer_dumps(&self, link: &Link) {
        loop {
            link.dumps.wanted().await;
            // Only messages are counted here. The queue of ops may never be empty while others
            // write, and a part goes ahead of them anyway.
            while !link.data.has_room_for_messages() {
                tokio::time::sleep(NO_ROOM).await;
            }
            if let Some(ask) = link.dumps.take_wanted() {
                let part = self.part(ask);
                link.data.push_message(|out| tombolo_wire::encode_dump_part(out, &part));
                self.mesh.flush_data(link);
            }
        }
    }

    fn part(&self, ask: DumpAsk) -> DumpPart {
        let DumpAsk { table, call, cursor } = ask;
        let page = self.table(table).map(|table| {
            let mut bytes = 0;
            let mut records = Vec::new();
            let next = table.records.scan_while(cursor, table.now(), |stored, entry| {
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
