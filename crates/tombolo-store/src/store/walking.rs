//! The writer's walk over all records, which includes the edits of an open batch.

use super::ConcurrentStore;
use crate::collections::{OutgoingPage, PageOffer, RecordFilter, StoredCollection};
use crate::record::Record;
use crate::walk;
use std::cell::Cell;
use std::ops::ControlFlow;
use tombolo_core::{Cursor, EntryRef, PageChoice, SeeEntry};
use tombolo_data::encoding::PartKey;

/// Minimum number of records that a step of a walk examines, even if it must cross small shards.
const MIN_STEP_RECORDS: usize = 256;

/// Number of members in a page that count as one examined record, because only their dots are read.
const ELEMENTS_PER_RECORD: usize = 8;

type Visitor<'s> = dyn FnMut(&[u8], EntryRef<'_>) + 's;

fn walk_string(string: Option<&Record>, visit: &mut Visitor<'_>) {
    let versions = string.into_iter().flat_map(Record::versions);
    versions.for_each(|version| visit(version.key(), version.entry()));
}

impl ConcurrentStore {
    /// Does [`Store::walk_pages`](tombolo_core::Store::walk_pages), or a plain walk.
    pub(super) fn walk_step(
        &self,
        from: &Cursor,
        offer: Option<PageOffer<'_, '_>>,
        visit: &mut Visitor<'_>,
    ) -> Option<Cursor> {
        // In a batch, a step must not end within a collection.
        let mut offer = offer.filter(|_| self.batch.is_none());
        let examined = Cell::new(0);
        let mut next = Some(from.clone());
        while let Some(at) = next.take_if(|_| examined.get() < MIN_STEP_RECORDS) {
            next = self.walk_entries(&at, &examined, offer.as_deref_mut(), visit);
        }
        // No walk spans a commit, so an open key may be visited at any point of its step.
        for open in &self.open.keys {
            let cursor = walk::cursor_at(self.records.map.position_of_hash(open.hash));
            if cursor >= from.place && next.as_ref().is_none_or(|next| cursor < next.place) {
                walk_string(open.string.as_ref(), visit);
                let collection = StoredCollection::of(open.collection.snapshot().as_ref());
                collection.walk(RecordFilter::All, None, |key, versions| {
                    versions.iter().for_each(|version| visit(key, version.entry()));
                    ControlFlow::Continue(())
                });
            }
        }
        next
    }

    /// Does [`Store::walk_key`](tombolo_core::Store::walk_key).
    pub(super) fn walk_records_of(&self, key: &[u8], visit: &mut SeeEntry<'_>) -> ControlFlow<()> {
        let open = self.opened(key);
        let entry = if open.is_none() { self.writer.get(key) } else { None };
        let string = open.map_or_else(|| entry.as_deref()?.string(), |open| open.string.as_ref());
        string.into_iter().flat_map(Record::versions).try_for_each(|it| visit(key, it.entry()))?;
        let edited = open.and_then(|open| open.collection.snapshot());
        let collection =
            StoredCollection::of(edited.as_ref().or_else(|| entry.as_deref()?.collection()));
        let mut flow = ControlFlow::Continue(());
        collection.walk(RecordFilter::All, None, |record, versions| {
            flow?;
            flow = versions.iter().try_for_each(|version| visit(record, version.entry()));
            flow
        });
        flow
    }

    /// Visits some entries of the map, without those of the open keys.
    fn walk_entries(
        &self,
        from: &Cursor,
        examined: &Cell<usize>,
        mut offer: Option<PageOffer<'_, '_>>,
        visit: &mut Visitor<'_>,
    ) -> Option<Cursor> {
        let is_closed = |entry: &Record| self.opened(entry.key()).is_none();
        let step = self.writer.step(walk::position(from.place)?);
        let entries: Vec<_> = step.items.map(|(_, entry)| entry).collect();
        // Without collections the step is short enough as a whole, and so needs no sorting.
        if from.after.is_none() && !entries.iter().any(|entry| entry.is_collection()) {
            examined.update(|count| count + entries.len());
            let closed = entries.iter().filter(|entry| is_closed(entry));
            closed.for_each(|entry| walk_string(entry.string(), visit));
            return step.next.and_then(walk::next_cursor).map(Cursor::at);
        }
        walk::resume(&self.records.map, from, |entry, after| {
            if !is_closed(entry) {
                return ControlFlow::Continue(());
            }
            let last = self.walk_entry(entry, after, examined, offer.as_deref_mut(), visit);
            if examined.get() < MIN_STEP_RECORDS {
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
        examined: &Cell<usize>,
        offer: Option<PageOffer<'_, '_>>,
        visit: &mut Visitor<'_>,
    ) -> Option<Box<[u8]>> {
        let is_enough_after = |records: usize| {
            examined.update(|count| count + records);
            examined.get() >= MIN_STEP_RECORDS
        };
        let mut offer = offer.map(|offer| {
            move |page: &OutgoingPage<'_>| {
                let records = match offer(page) {
                    PageChoice::VisitRecords => return PageChoice::VisitRecords,
                    PageChoice::Skip => 1 + page.len() / ELEMENTS_PER_RECORD,
                    PageChoice::SkipAndPause => MIN_STEP_RECORDS,
                };
                if is_enough_after(records) { PageChoice::SkipAndPause } else { PageChoice::Skip }
            }
        });
        if after.is_none() && entry.string().is_some() {
            is_enough_after(1);
            walk_string(entry.string(), visit);
        } else if let Some(offer) = offer.as_mut().filter(|_| after.is_none())
            && let Some(page) = entry.collection().and_then(StoredCollection::entire_page)
            && offer(&page) != PageChoice::VisitRecords
        {
            return None;
        }
        let offer = offer.as_mut().map(|offer| offer as PageOffer<'_, '_>);
        StoredCollection::of(entry.collection()).walk_leaves(
            RecordFilter::All,
            after,
            offer,
            |key, versions| {
                versions.iter().for_each(|version| visit(key, version.entry()));
                let stops = is_enough_after(1) && self.batch.is_none();
                if stops { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            },
        )
    }
}
