//! The writer's walk over all records, which includes the edits of an open batch.

use super::ConcurrentStore;
use crate::collections::{OutgoingPage, PageOffer, Parts, Stored};
use crate::record::Record;
use crate::walk;
use std::cell::Cell;
use std::ops::ControlFlow;
use tombolo_core::{Cursor, EntryRef, PageChoice, SeeEntry};
use tombolo_data::encoding::PartKey;

/// Minimum number of records that a step of a walk examines, even if it must cross small shards.
const ENOUGH: usize = 256;

/// Number of members in a page that count as one examined record, because only their dots are read.
const MEMBERS_PER_RECORD: usize = 8;

type See<'s> = dyn FnMut(&[u8], EntryRef<'_>) + 's;

fn walk_string(string: Option<&Record>, see: &mut See<'_>) {
    let versions = string.into_iter().flat_map(Record::events);
    versions.for_each(|version| see(version.key(), version.entry()));
}

impl ConcurrentStore {
    /// Does [`Store::walk_pages`](tombolo_core::Store::walk_pages), or a plain walk.
    pub(super) fn walk_step(
        &self,
        from: &Cursor,
        offer: Option<PageOffer<'_, '_>>,
        see: &mut See<'_>,
    ) -> Option<Cursor> {
        // In a batch, a step must not end within a collection.
        let mut offer = offer.filter(|_| self.batch.is_none());
        let looked_at = Cell::new(0);
        let mut next = Some(from.clone());
        while let Some(at) = next.take_if(|_| looked_at.get() < ENOUGH) {
            next = self.walk_entries(&at, &looked_at, offer.as_deref_mut(), see);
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

    /// Does [`Store::walk_key`](tombolo_core::Store::walk_key).
    pub(super) fn walk_records_of(&self, key: &[u8], see: &mut SeeEntry<'_>) -> ControlFlow<()> {
        let open = self.opened(key);
        let entry = if open.is_none() { self.writer.get(key) } else { None };
        let string = open.map_or_else(|| entry.as_deref()?.string(), |open| open.string.as_ref());
        string.into_iter().flat_map(Record::events).try_for_each(|it| see(key, it.entry()))?;
        let edited = open.and_then(|open| open.collection.snapshot());
        let collection = Stored::of(edited.as_ref().or_else(|| entry.as_deref()?.collection()));
        let mut flow = ControlFlow::Continue(());
        collection.walk(Parts::All, None, |record, events| {
            flow?;
            flow = events.iter().try_for_each(|event| see(record, event.entry()));
            flow
        });
        flow
    }

    /// Visits some entries of the map, without those of the open keys.
    fn walk_entries(
        &self,
        from: &Cursor,
        looked_at: &Cell<usize>,
        mut offer: Option<PageOffer<'_, '_>>,
        see: &mut See<'_>,
    ) -> Option<Cursor> {
        let is_closed = |entry: &Record| self.opened(entry.key()).is_none();
        let step = self.writer.step(walk::position(from.place)?);
        let entries: Vec<_> = step.items.map(|(_, entry)| entry).collect();
        // Without collections the step is short enough as a whole, and so needs no sorting.
        if from.after.is_none() && !entries.iter().any(|entry| entry.is_collection()) {
            looked_at.update(|count| count + entries.len());
            let closed = entries.iter().filter(|entry| is_closed(entry));
            closed.for_each(|entry| walk_string(entry.string(), see));
            return step.next.and_then(walk::next_place).map(Cursor::at);
        }
        walk::resume(&self.records.map, from, |entry, after| {
            if !is_closed(entry) {
                return ControlFlow::Continue(());
            }
            let last = self.walk_entry(entry, after, looked_at, offer.as_deref_mut(), see);
            if looked_at.get() < ENOUGH {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(last)
            }
        })
    }

    /// Visits the records of one key that follow the record `after`. Returns the last record that
    /// was visited, if the step has ended within the key.
    fn walk_entry(
        &self,
        entry: &Record,
        after: Option<PartKey<'_>>,
        looked_at: &Cell<usize>,
        offer: Option<PageOffer<'_, '_>>,
        see: &mut See<'_>,
    ) -> Option<Box<[u8]>> {
        let is_enough_after = |records: usize| {
            looked_at.update(|count| count + records);
            looked_at.get() >= ENOUGH
        };
        let mut offer = offer.map(|offer| {
            move |page: &OutgoingPage<'_>| {
                let records = match offer(page) {
                    PageChoice::VisitRecords => return PageChoice::VisitRecords,
                    PageChoice::Skip => 1 + page.len() / MEMBERS_PER_RECORD,
                    PageChoice::SkipAndPause => ENOUGH,
                };
                if is_enough_after(records) { PageChoice::SkipAndPause } else { PageChoice::Skip }
            }
        });
        if after.is_none() && entry.string().is_some() {
            is_enough_after(1);
            walk_string(entry.string(), see);
        } else if let Some(offer) = offer.as_mut().filter(|_| after.is_none())
            && let Some(page) = entry.collection().and_then(Stored::entire_page)
            && offer(&page) != PageChoice::VisitRecords
        {
            return None;
        }
        let offer = offer.as_mut().map(|offer| offer as PageOffer<'_, '_>);
        Stored::of(entry.collection()).walk_leaves(Parts::All, after, offer, |key, events| {
            events.iter().for_each(|event| see(key, event.entry()));
            let stops = is_enough_after(1) && self.batch.is_none();
            if stops { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })
    }
}
