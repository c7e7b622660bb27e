//! The writer's walk over all records, which includes the edits of an open batch.

use super::ConcurrentStore;
use crate::collections::{Parts, Stored};
use crate::record::Record;
use crate::walk;
use std::ops::ControlFlow;
use tombolo_core::{Cursor, EntryRef};

/// Minimum number of records that a step of a walk examines, even if it must cross small shards.
const ENOUGH: usize = 256;

type See<'s> = dyn FnMut(&[u8], EntryRef<'_>) + 's;

fn walk_string(string: Option<&Record>, see: &mut See<'_>) {
    let versions = string.into_iter().flat_map(Record::events);
    versions.for_each(|version| see(version.key(), version.entry()));
}

impl ConcurrentStore {
    /// Does [`Store::walk`](tombolo_core::Store::walk).
    pub(super) fn walk_step(&self, from: &Cursor, see: &mut See<'_>) -> Option<Cursor> {
        let mut looked_at = 0;
        let mut next = Some(from.clone());
        while let Some(at) = next.take_if(|_| looked_at < ENOUGH) {
            next = self.walk_entries(&at, &mut looked_at, see);
        }
        // No walk spans a commit, so an open key may be visited at any point of its step.
        for open in &self.open.keys {
            let place = walk::place(self.records.map.position_of_hash(open.hash));
            if place >= from.place && next.as_ref().is_none_or(|next| place < next.place) {
                walk_string(open.string.as_ref(), see);
                let collection = Stored::of(open.collection.snapshot().as_ref());
                collection.walk(Parts::All, None, |key, events| {
                    events.iter().for_each(|event| see(key, event.entry()));
                    ControlFlow::Continue(())
                });
            }
        }
        next
    }

    /// Visits some entries of the map, without those of the open keys.
    fn walk_entries(
        &self,
        from: &Cursor,
        looked_at: &mut usize,
        see: &mut See<'_>,
    ) -> Option<Cursor> {
        let is_closed = |entry: &Record| self.opened(entry.key()).is_none();
        let step = self.writer.step(walk::position(from.place)?);
        let entries: Vec<_> = step.items.map(|(_, entry)| entry).collect();
        // Without collections the step is short enough as a whole, and so needs no sorting.
        if from.after.is_none() && !entries.iter().any(|entry| entry.is_collection()) {
            *looked_at += entries.len();
            let closed = entries.iter().filter(|entry| is_closed(entry));
            closed.for_each(|entry| walk_string(entry.string(), see));
            return step.next.and_then(walk::next_place).map(Cursor::at);
        }
        walk::resume(&self.records.map, from, |entry, after| {
            if !is_closed(entry) {
                return ControlFlow::Continue(());
            }
            if after.is_none() && entry.string().is_some() {
                *looked_at += 1;
                walk_string(entry.string(), see);
            }
            let last = Stored::of(entry.collection()).walk(Parts::All, after, |key, events| {
                events.iter().for_each(|event| see(key, event.entry()));
                *looked_at += 1;
                let stops = *looked_at >= ENOUGH && self.batch.is_none();
                if stops { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            if *looked_at < ENOUGH { ControlFlow::Continue(()) } else { ControlFlow::Break(last) }
        })
    }
}
