//! Large collections, whose rows are grouped into segments by what they mean for readers.
//!
//! A collection stores more than readers see: expired elements, tombstones, siblings and reset
//! counter shards. If those lay among the visible elements, `LLEN` would have to count, and an
//! expiry would have to touch every element. So the rows are divided into [`Segment`]s, by their
//! kind and by their [`SegmentState`]. Ranks count within one segment, and an expiry or a range
//! tombstone changes the state of entire segments at once.
//!
//! A *row* is one version in a page, and a *rank* is an element's index in sort order. A segment is
//! *visible* to readers, *hidden* because the collection has expired, *reset* (cancelled counter
//! shards), or *internal* (everything else). The elements that were written before the *cutoff* are
//! hidden, and to *settle* a collection is to move them to the segments that match the cutoff at a
//! given time.
//!
//! For example, the list `q` expires with a million elements, and `RPUSH q a` follows. The old
//! segment becomes hidden in constant time, and `a` starts a new visible segment. Garbage
//! collection empties the hidden segment later.
//!
//! [`LargeCollection::replace`] changes one record. Nearly always the record's kind has only one
//! segment, and the record stays there. Otherwise [`LargeCollection::distribute`] works out the
//! segments for its versions. [`LargeCollection::adopt`] adds an entire page.
//!
//! Invariant: a record has at most one row in the segments that are not internal. If the record has
//! siblings, that row is *derived* from them, and the siblings themselves lie in an internal
//! segment.
//!
//! # Summaries
//!
//! A segment is a [`Tree`] of rows. A segment of elements also keeps a [`SegmentSummary`], so that
//! no read has to scan all of them. For example, `ZADD z 5 m` replaces the row of `m` in the tree,
//! which is sorted by the hashes of names. It also moves `m` in the summary's index, which is
//! sorted by score.
//!
//! Invariant: a summary counts exactly the elements in its tree. [`Segment::put`] subtracts the old
//! element, and then adds the new one.
//!
//! # Range tombstones
//!
//! A range tombstone hides the versions that it deletes at once, by making their segments internal.
//! Freeing them takes many steps, so they are queued in [`RangeDeletes`] for the core
//! (rule "Range tombstones").

use super::elements::{self, fingerprint_share, has_increments, index_order, score_of_order};
use super::rows::{PageBytes, Rows};
use super::tree::Tree;
use crate::page::{
    Anchor, OldElement, Page, PageKind, RecordAddress, RecordChange, RowRef, SortKey,
};
use crate::record::{Record, Removal};
use std::collections::{BTreeSet, VecDeque};
use std::{iter, slice};
use tombolo_core::{Entry, EntryRef, Millis};
use tombolo_data::encoding::{
    Bytes, CollectionType, CounterShard, OriginTally, RecordRole, RunExtents, Subkey,
    TallySavepoint, TombstoneRange, TtlRecord,
};

/// Estimated bytes of a large collection, not counting its trees and its key.
const LARGE_OVERHEAD: usize = 400;

/// All records of a collection that does not fit into one page. They are divided into [`Segment`]s,
/// trees of the records that are visible, expired, and so on. A clone shares all pages, so it is a
/// cheap snapshot.
#[derive(Clone)]
pub(crate) struct LargeCollection {
    /// Invariant: the segments are sorted by kind and state, and none is empty. Only the state
    /// `Internal` may occur several times for one kind.
    segments: Vec<Segment>,
    /// The TTL record that applies: the greatest one if there are siblings.
    ttl_record: Option<TtlRecord>,
    /// The time that currently divides the elements: those that were written before it have expired
    /// with the collection, and lie in hidden segments. [`LargeCollection::settle`] updates it.
    cutoff: Millis,
    /// A lower bound for the write times of the elements, including the expired ones. Removing an
    /// element does not raise it.
    oldest: Millis,
    /// The time of the first record of the small collection from which this one was converted.
    first_written_as_small: Option<Millis>,
    /// An upper bound for the write times of the elements, including the expired ones. Removing an
    /// element does not lower it.
    newest: Millis,
    /// The latest write of each origin to the elements, from which a delete builds its range
    /// tombstone.
    tally: OriginTally,
    /// The writes that all range tombstones of the collection together delete, or `None` if there
    /// are no range tombstones.
    tombstone_range: Option<Box<TombstoneRange>>,
    /// Bytes of the leaves that edits have copied because a snapshot shared them, since
    /// [`LargeCollection::take_copied`].
    copied: usize,
}

impl LargeCollection {
    /// Returns a collection with the elements in the page `bytes`. Each record in the page must
    /// have exactly one version, for which [`is_element`] is true.
    pub(super) fn of_page(kind: PageKind, anchor: &Anchor, bytes: &[u8]) -> LargeCollection {
        let mut large = LargeCollection::default();
        let segment = Segment::of_page(kind, SegmentState::Visible, anchor, bytes);
        let count = |row: RowRef<'_>| {
            large.note_written(row.written());
            with_version(row, |subkey, version| large.tally.add(subkey, version));
        };
        segment.rows().page_at(&mut 0).all().for_each(count);
        large.segments = vec![segment];
        large
    }

    #[inline]
    pub(super) fn segments(&self) -> &[Segment] {
        &self.segments
    }

    /// The segments in this state, in the order of their kinds.
    #[inline]
    pub(super) fn in_state(&self, state: SegmentState) -> impl Iterator<Item = &Segment> {
        self.segments.iter().filter(move |segment| segment.state == state)
    }

    #[inline]
    pub(super) fn ttl_record(&self) -> Option<TtlRecord> {
        self.ttl_record
    }

    /// Returns a lower bound for the write times of the elements, or `None` if there never was one.
    pub(super) fn oldest(&self) -> Option<Millis> {
        Some(self.oldest).filter(|oldest| oldest.0 < u64::MAX)
    }

    /// The time of the first record that this node has stored in the collection, even if that
    /// record has been overwritten since.
    pub(super) fn first_written(&self) -> Option<Millis> {
        self.oldest().into_iter().chain(self.first_written_as_small).min()
    }

    /// Notes that the collection was converted from a small one that began at `first_written`.
    pub(super) fn inherit_age(&mut self, first_written: Option<Millis>) {
        self.first_written_as_small = first_written;
    }

    /// Returns an upper bound for the write times of the elements.
    pub(super) fn newest(&self) -> Millis {
        self.newest
    }

    pub(super) fn tally(&self) -> &OriginTally {
        &self.tally
    }

    /// Returns the current `oldest`, `newest` and `tally`, before an edit that adds `new`, so that
    /// a rollback can restore them.
    #[inline]
    pub(super) fn bounds(&self, new: Option<&EntryRef<'_>>) -> UndoBounds {
        UndoBounds { oldest: self.oldest, newest: self.newest, tally: self.tally.savepoint(new) }
    }

    /// Restores `oldest`, `newest` and `tally` from before an edit, after that edit and all later
    /// ones were undone.
    pub(super) fn restore(&mut self, bounds: UndoBounds) {
        self.oldest = bounds.oldest;
        self.newest = bounds.newest;
        self.tally.roll_back(bounds.tally);
    }

    /// Rebuilds `tally`, the latest write of each origin, from all versions. Takes linear time.
    pub(super) fn recount(&mut self) {
        let mut tally = OriginTally::default();
        let mut count = |element: RowRef<'_>| {
            for row in element.rows().filter(|row| !row.is_derived()) {
                with_version(row, |subkey, version| tally.add(subkey, version));
            }
        };
        self.segments.iter().for_each(|segment| segment.rows().all(&mut count).for_each(drop));
        self.tally = tally;
    }

    /// Memory of the collection without its key, in bytes.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        LARGE_OVERHEAD + self.segments.iter().map(Segment::bytes).sum::<usize>()
    }

    /// Returns true if [`LargeCollection::take_copied`] would return more than 0.
    pub(super) fn has_copied(&self) -> bool {
        self.copied > 0
    }

    /// Returns the bytes of the pages that edits have copied since the last call. The old pages
    /// stay allocated for the snapshots that share them.
    pub(super) fn take_copied(&mut self) -> usize {
        std::mem::take(&mut self.copied)
    }

    /// Returns all trees of the collection, for compaction.
    pub(super) fn trees_mut(&mut self) -> impl Iterator<Item = &mut Tree> {
        self.segments.iter_mut().flat_map(|segment| [&mut segment.tree, &mut segment.summary.index])
    }

    /// Returns true if a range tombstone has removed `version` of the record `subkey`.
    #[inline]
    pub(super) fn is_cleared(&self, subkey: Subkey<'_>, version: &EntryRef<'_>) -> bool {
        self.tombstone_range
            .as_ref()
            .is_some_and(|tombstone_range| tombstone_range.covers(subkey, version))
    }

    /// Passes the versions of the record at `address` to `visit`.
    #[inline]
    pub(super) fn versions(
        &self,
        address: &RecordAddress<'_>,
        visit: &mut dyn FnMut(EntryRef<'_>),
    ) {
        for segment in self.segments.iter().filter(|segment| segment.kind == address.kind) {
            segment.rows().versions(address, visit);
        }
    }

    /// Removes the versions `gone` of the record `subkey`, and adds the `new` ones. If the record
    /// is a range tombstone, the records that it deletes are queued in `range_deletes`, to be freed
    /// later. So is the record itself if a range tombstone has already deleted a new version.
    pub(super) fn replace(
        &mut self,
        subkey: Subkey<'_>,
        gone: &mut Removal<'_>,
        new: &[EntryRef<'_>],
        range_deletes: &mut RangeDeletes,
    ) {
        let address = &RecordAddress::of(subkey);
        let mut tally = std::mem::take(&mut self.tally);
        new.iter().for_each(|version| tally.add(subkey, version));
        // Siblings are rare, so first write the record as if all old versions were removed. Those
        // that must stay are added back below.
        let mut kept: Vec<Entry> = Vec::new();
        self.set(subkey, address, new, &mut |version| {
            if gone.removes(*version) {
                tally.remove(subkey, version)
            } else {
                keep(&mut kept, version)
            }
        });
        self.tally = tally;
        if !kept.is_empty() {
            self.add_siblings(subkey, &kept, new);
        }
        debug_assert!(self.segments.is_sorted_by_key(|segment| (segment.kind, segment.state)));
        if subkey.role == RecordRole::RangeTombstone {
            self.follow_range_tombstone(subkey, !kept.is_empty() || !new.is_empty(), range_deletes);
        } else if self.tombstone_range.is_some()
            && new.iter().any(|version| self.is_cleared(subkey, version))
        {
            range_deletes.push(subkey);
        }
    }

    /// Adds a page of elements, as it is, as a new leaf of the tree that readers see. `records` are
    /// the page's unpacked records.
    ///
    /// Returns false, and changes nothing, if the collection already has elements in the page's
    /// range, or if readers must not see one of the records.
    pub(super) fn adopt<'r>(
        &mut self,
        pages: &PageBytes<'_>,
        records: impl Iterator<Item = (Subkey<'r>, EntryRef<'r>)> + Clone,
    ) -> bool {
        let kind = PageKind::Of(pages.of);
        let page = pages.elements();
        let is_free = |segment: &Segment| segment.kind != kind || segment.rows().has_gap_for(&page);
        if !self.segments.iter().all(is_free)
            || !records.clone().all(|(subkey, version)| self.is_plainly_visible(subkey, &version))
        {
            return false;
        }
        let Some(copied) = self.segment(kind, SegmentState::Visible).adopt(pages) else {
            self.segments.retain(|segment| !segment.tree.is_empty());
            return false;
        };
        self.copied += copied;
        for (subkey, version) in records {
            self.note_written(version.original().timestamp.millis());
            self.tally.add(subkey, &version);
        }
        true
    }

    /// Rewrites the record `subkey` with both the `kept` and the `new` versions.
    #[cold]
    fn add_siblings(&mut self, subkey: Subkey<'_>, kept: &[Entry], new: &[EntryRef<'_>]) {
        let all: Vec<_> = kept.iter().map(Entry::as_ref).chain(new.iter().copied()).collect();
        self.set(subkey, &RecordAddress::of(subkey), &all, &mut |_| ());
    }

    /// Drops all elements. This is only for the private clone of a staged transaction that has
    /// deleted the collection.
    pub(super) fn drop_elements(&mut self) {
        self.segments.retain(|segment| segment.element_type().is_none());
        self.forget_times();
    }

    /// Replaces all versions of a record by `versions`, and passes the old ones to `visit`.
    #[inline]
    fn set(
        &mut self,
        subkey: Subkey<'_>,
        address: &RecordAddress<'_>,
        versions: &[EntryRef<'_>],
        visit: &mut dyn FnMut(&EntryRef<'_>),
    ) {
        let at = match (self.sole_segment(address.kind), versions) {
            (Some(at), []) => at,
            (Some(at), [only]) if self.is_plainly_visible(subkey, only) => {
                self.note_written(only.original().timestamp.millis());
                at
            }
            _ => return self.distribute(subkey, address, versions, visit),
        };
        self.copied += self.segments[at].put(address, versions, false, visit);
        if self.segments[at].tree.is_empty() {
            self.segments.remove(at);
        }
    }

    /// Returns the index of the visible segment of `kind`, if that is the only segment of its kind.
    #[inline(always)]
    fn sole_segment(&self, kind: PageKind) -> Option<usize> {
        let at = self.segments.iter().position(|segment| segment.kind == kind)?;
        let is_alone = self.segments.get(at + 1).is_none_or(|next| next.kind != kind);
        (is_alone && self.segments[at].state == SegmentState::Visible).then_some(at)
    }

    /// Returns true if `version`, as the only version of its record, can go straight into the
    /// visible segment. Readers must see it, and it must not be the first write after the
    /// collection has expired, because the old elements must be hidden before that write.
    #[inline(always)]
    fn is_plainly_visible(&self, subkey: Subkey<'_>, version: &EntryRef<'_>) -> bool {
        let written = version.original().timestamp.millis();
        is_element(subkey.role, version.value)
            && !self.is_cleared(subkey, version)
            && self.state_at(written) == SegmentState::Visible
            && self.cutoff_at(written) <= self.cutoff
    }

    /// The general case of [`LargeCollection::set`]: puts the record's rows into the segments for
    /// their states, and removes the record from all other segments.
    #[inline(never)]
    fn distribute(
        &mut self,
        subkey: Subkey<'_>,
        address: &RecordAddress<'_>,
        versions: &[EntryRef<'_>],
        visit: &mut dyn FnMut(&EntryRef<'_>),
    ) {
        let mut merged = Default::default();
        let shown = self.visible_version_of(subkey, versions, &mut merged);
        let state = shown.map(|shown| self.state_for(subkey.role, &shown));
        let is_derived = versions.len() > 1;
        let internal = if shown.is_none() || is_derived { versions } else { &[] };
        let mut targets = [
            state.map(|state| (state, shown.as_slice(), is_derived)),
            (!internal.is_empty()).then_some((SegmentState::Internal, internal, false)),
        ];
        let is_alone =
            self.segments.iter().filter(|segment| segment.kind == address.kind).count() == 1;
        for segment in self.segments.iter_mut().filter(|segment| segment.kind == address.kind) {
            let is_meant = |target: &mut (SegmentState, _, _)| target.0 == segment.state;
            if let Some((_, versions, is_derived)) =
                targets.iter_mut().find_map(|it| it.take_if(is_meant))
            {
                self.copied += segment.put(address, versions, is_derived, visit);
            } else if is_alone || segment.has(address) {
                self.copied += segment.put(address, &[], false, visit);
            }
        }
        self.segments.retain(|segment| !segment.tree.is_empty());
        for (state, versions, is_derived) in targets.into_iter().flatten() {
            self.segment(address.kind, state).put(address, versions, is_derived, visit);
        }
        if subkey.role == RecordRole::Ttl {
            self.ttl_record =
                versions.iter().filter_map(|version| TtlRecord::parse(version.value?)).max();
            // Apply the TTL record's `floor` now. It is the time at which an earlier collection
            // under this key expired, and hides that collection's elements. If nobody on this node
            // reads the key, those elements would otherwise still count as a key, and garbage
            // collection would not find them.
            self.settle(self.ttl_record.unwrap_or_default().floor);
        }
    }

    /// Returns the segment of this kind and state, and adds it if there is none.
    fn segment(&mut self, kind: PageKind, state: SegmentState) -> &mut Segment {
        let at =
            self.segments.partition_point(|segment| (segment.kind, segment.state) < (kind, state));
        if self
            .segments
            .get(at)
            .is_none_or(|segment| (segment.kind, segment.state) != (kind, state))
        {
            // Nearly every key has one or two segments, and a `Vec` would grow to four.
            self.segments.reserve_exact(1);
            self.segments.insert(at, Segment::new(kind, state));
        }
        &mut self.segments[at]
    }

    /// Returns what readers see of a record with these `versions`, or `None` if the record is
    /// deleted or is not part of an element.
    ///
    /// That is usually the newest version. Concurrent versions of a counter shard are merged
    /// instead, and `merged` is the buffer for the resulting value.
    #[inline]
    fn visible_version_of<'e>(
        &self,
        subkey: Subkey<'_>,
        versions: &[EntryRef<'e>],
        merged: &'e mut Bytes<'static>,
    ) -> Option<EntryRef<'e>> {
        subkey.role.of()?;
        let values =
            versions.iter().filter(|it| it.value.is_some() && !self.is_cleared(subkey, it));
        let newest = values.clone().max_by_key(|version| version.recency())?;
        if !subkey.role.is_shard() || versions.len() == 1 || values.clone().count() == 1 {
            return Some(*newest);
        }
        // The versions may be an increment and a concurrent reset, such as a `DEL`. If increments
        // survive the reset, take the timestamp and the expiry of the newest version that still has
        // increments.
        let counting = values.clone().filter(|shard| is_element(subkey.role, shard.value));
        let newest = counting.max_by_key(|version| version.recency()).unwrap_or(newest);
        *merged = values
            .filter_map(|version| CounterShard::parse(version.value?))
            .reduce(CounterShard::merge)?
            .to_bytes();
        Some(EntryRef { value: Some(merged), ..*newest })
    }

    /// Returns the segment state for a record of which readers see `entry`, and widens `oldest` and
    /// `newest` to its write time.
    #[inline]
    fn state_for(&mut self, role: RecordRole, entry: &EntryRef<'_>) -> SegmentState {
        if !is_element(role, entry.value) {
            return SegmentState::Reset;
        }
        let written = entry.original().timestamp.millis();
        // This is the first element after the collection has expired. Hide the old elements first,
        // as an entire segment. Otherwise the next reader would have to separate old and new one by
        // one.
        if self.cutoff_at(written) > self.cutoff {
            self.settle(written);
        }
        self.note_written(written);
        self.state_at(written)
    }

    #[inline]
    fn state_at(&self, written: Millis) -> SegmentState {
        if written >= self.cutoff { SegmentState::Visible } else { SegmentState::Hidden }
    }

    #[inline]
    fn note_written(&mut self, written: Millis) {
        self.oldest = self.oldest.min(written);
        self.newest = self.newest.max(written);
    }

    fn forget_times(&mut self) {
        self.oldest = Millis(u64::MAX);
        self.newest = Millis(0);
    }

    /// Updates the collection after a write to the range tombstone `tombstone`. `exists` is false
    /// if the write has removed the tombstone.
    fn follow_range_tombstone(
        &mut self,
        tombstone: Subkey<'_>,
        exists: bool,
        range_deletes: &mut RangeDeletes,
    ) {
        if !exists {
            range_deletes.tombstones.remove(&tombstone.to_bytes()[..]);
            self.tombstone_range.take_if(|_| {
                self.segments.iter().all(|segment| segment.kind != PageKind::RangeTombstones)
            });
        } else if range_deletes.tombstones.insert(tombstone.to_bytes().into()) {
            self.apply_range_tombstone(
                tombstone.key,
                &TombstoneRange::parse(tombstone.name),
                range_deletes,
            );
        }
    }

    /// Applies a new range tombstone, which deletes the writes in `new`. Hides all segments of
    /// elements from readers, by making them [internal](SegmentState::Internal), and queues their
    /// records for removal.
    ///
    /// This takes constant time if the range includes every element. If some elements were written
    /// concurrently with the delete, it takes a pass over all elements to restore those.
    fn apply_range_tombstone(
        &mut self,
        key: &[u8],
        new: &TombstoneRange,
        range_deletes: &mut RangeDeletes,
    ) {
        let tombstone_range = self.tombstone_range.get_or_insert_default();
        if tombstone_range.includes(new) {
            return;
        }
        tombstone_range.merge(new);
        let covers_all = tombstone_range.includes(&self.tally.range());
        self.forget_times();
        let mut removed = Vec::new();
        for segment in self.segments.iter_mut().filter(|segment| segment.element_type().is_some()) {
            segment.state = SegmentState::Internal;
            removed.push((
                segment.kind,
                segment.tree.clone(),
                std::mem::take(&mut segment.summary).index,
            ));
        }
        self.sort();
        for (kind, tree, index) in removed {
            if !covers_all {
                let restore =
                    |element: RowRef<'_>| element.rows().for_each(|row| self.restore_survivor(row));
                Rows::in_tree(kind, &tree).all(restore).for_each(drop);
            }
            range_deletes.push_all(key, kind, tree, index);
        }
    }

    /// Makes the record of `row` visible again, unless the range tombstones have deleted all its
    /// versions.
    fn restore_survivor(&mut self, row: RowRef<'_>) {
        with_version(row, |subkey, version| {
            if row.is_derived() || !self.is_cleared(subkey, version) {
                let address = RecordAddress::of(subkey);
                let mut versions = Vec::new();
                self.versions(&address, &mut |version| versions.push(version.to_entry()));
                let versions: Vec<_> = versions.iter().map(Entry::as_ref).collect();
                self.set(subkey, &address, &versions, &mut |_| ());
            }
        });
    }

    fn sort(&mut self) {
        self.segments.sort_by_key(|segment| (segment.kind, segment.state));
    }

    /// Returns the *cutoff* at `now`: the elements that were written before the cutoff have expired
    /// with the collection, and readers must not see them.
    #[inline]
    fn cutoff_at(&self, now: Millis) -> Millis {
        self.ttl_record.map_or(Millis(0), |ttl_record| ttl_record.cutoff(now))
    }

    /// Returns true if [`LargeCollection::settle`] would change nothing at `now`.
    #[inline]
    pub(super) fn is_settled(&self, now: Millis) -> bool {
        self.cutoff == self.cutoff_at(now)
    }

    /// Applies the collection's expiry as of `now`: moves the elements that have expired with the
    /// collection to hidden segments, and the others to visible segments. This takes constant time
    /// if the collection expires entirely, and linear time if only some elements were written
    /// before the expiry.
    pub(super) fn settle(&mut self, now: Millis) {
        let cutoff = self.cutoff_at(now);
        let before = std::mem::replace(&mut self.cutoff, cutoff);
        if before == cutoff {
            return;
        }
        let (from, to) = if before < cutoff {
            (SegmentState::Visible, SegmentState::Hidden)
        } else {
            (SegmentState::Hidden, SegmentState::Visible)
        };
        let [earlier, later] = [before.min(cutoff), before.max(cutoff)];
        if self.newest < earlier || self.oldest >= later {
            return;
        }
        // Usually all elements move. They can also move from hidden back to visible: a transaction
        // reads at its starting time, which may be earlier than the time of the previous reader.
        let moves_all = [self.oldest, self.newest].map(|it| self.state_at(it)) == [to; 2];
        let kinds: Vec<PageKind> = self.in_state(from).map(|segment| segment.kind).collect();
        for kind in kinds {
            let staying = self.in_state(to).find(|segment| segment.kind == kind);
            let staying = staying.map_or(0, |segment| segment.tree.len());
            let source = self.segment(kind, from).clone();
            let stays = |element: RowRef<'_>| self.state_at(element.written()) == from;
            let kept =
                if moves_all { 0 } else { source.rows().all(stays).filter(|it| *it).count() };
            if staying + kept >= source.tree.len() - kept {
                self.move_misplaced(&source);
                continue;
            }
            // Most elements must move, so swap the states of the two segments, and move the others
            // back.
            for segment in
                self.segments.iter_mut().filter(|it| it.kind == kind && it.element_type().is_some())
            {
                segment.state = if segment.state == from { to } else { from };
            }
            self.sort();
            let unsure = |segment: &&Segment| {
                segment.element_type().is_some() && (segment.state == from || !moves_all)
            };
            let segments: Vec<Segment> =
                self.segments.iter().filter(|it| it.kind == kind).filter(unsure).cloned().collect();
            segments.iter().for_each(|segment| self.move_misplaced(segment));
        }
        self.segments.retain(|segment| !segment.tree.is_empty());
    }

    /// Moves each record of a segment whose write time does not match the segment's state: a
    /// visible one that was written before `cutoff` becomes hidden, and a hidden one that was
    /// written later becomes visible. `source` is a clone of the segment, so that the original can
    /// change during the loop.
    fn move_misplaced(&mut self, source: &Segment) {
        let mut check = |row: RowRef<'_>| {
            let state = self.state_at(row.written());
            if state == source.state {
                return;
            }
            with_version(row, |subkey, version| {
                let address = RecordAddress::of(subkey);
                self.segment(source.kind, source.state).put(&address, &[], false, &mut |_| ());
                let version = slice::from_ref(version);
                self.segment(source.kind, state).put(
                    &address,
                    version,
                    row.is_derived(),
                    &mut |_| (),
                );
            });
        };
        source.rows().all(|element| element.rows().for_each(&mut check)).for_each(drop);
    }
}

impl Default for LargeCollection {
    fn default() -> LargeCollection {
        LargeCollection {
            segments: Vec::new(),
            ttl_record: None,
            cutoff: Millis(0),
            oldest: Millis(u64::MAX),
            first_written_as_small: None,
            newest: Millis(0),
            tally: OriginTally::default(),
            tombstone_range: None,
            copied: 0,
        }
    }
}

/// The *bounds* of a large collection before an edit, for a rollback: its earliest and latest write
/// times, and its *tally* of the latest write of each origin. An edit only widens the bounds, so
/// writing the old versions back does not restore them.
///
/// For example, node A undoes its write A.8 to a hash, and then deletes the hash. If the tally
/// still included A.8, the range tombstone would name a write that nobody has made, and the commit
/// would have to visit every field to narrow it. Likewise, the time of an undone write would make
/// [`LargeCollection::settle`] visit every element of a collection that has expired.
#[derive(Clone, Copy)]
pub(crate) struct UndoBounds {
    oldest: Millis,
    newest: Millis,
    tally: TallySavepoint,
}

/// The meaning of a segment's rows for readers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum SegmentState {
    /// Elements that readers see. Each record has one row.
    Visible,
    /// Elements that have expired with their collection. They become visible again if a merge
    /// reveals that another side of a partition extended the TTL in time.
    Hidden,
    /// Counter shards whose increments have all been cancelled by a reset, such as a `SET` of the
    /// counter.
    Reset,
    /// Versions that readers never see directly: TTL records, range tombstones, tombstones,
    /// versions that a range tombstone has deleted, and siblings. For a record with siblings,
    /// another segment has one *derived* row with the value that readers see.
    Internal,
}

/// One tree of a large collection. Its rows are all of one kind, such as hash fields, and in one
/// [`SegmentState`], such as visible or expired.
#[derive(Clone)]
pub(super) struct Segment {
    pub(super) kind: PageKind,
    pub(super) state: SegmentState,
    pub(super) tree: Tree,
    /// Maintained only in the states [`SegmentState::Visible`] and [`SegmentState::Hidden`].
    /// Otherwise it is empty.
    pub(super) summary: SegmentSummary,
}

impl Segment {
    pub(super) fn new(kind: PageKind, state: SegmentState) -> Segment {
        Segment { kind, state, tree: Tree::default(), summary: SegmentSummary::default() }
    }

    /// Returns the segment that has the one page `bytes`.
    pub(super) fn of_page(
        kind: PageKind,
        state: SegmentState,
        anchor: &Anchor,
        bytes: &[u8],
    ) -> Segment {
        let mut segment =
            Segment { tree: Tree::of_page(anchor, bytes), ..Segment::new(kind, state) };
        if let Some(of) = segment.element_type() {
            segment.summary.add_page(of, Page::new(kind, anchor, bytes));
        }
        segment
    }

    /// Returns the type of the elements, if this is a visible or hidden segment.
    #[inline]
    pub(super) fn element_type(&self) -> Option<CollectionType> {
        match (self.kind, self.state) {
            (PageKind::Of(of), SegmentState::Visible | SegmentState::Hidden) => Some(of),
            _ => None,
        }
    }

    #[inline]
    pub(super) fn rows(&self) -> Rows<'_> {
        Rows::in_tree(self.kind, &self.tree)
    }

    /// Memory of the segment, in bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Segment>() + self.tree.bytes() + self.summary.index.bytes()
    }

    /// Returns true if the segment has a row of the record at `address`.
    pub(super) fn has(&self, address: &RecordAddress<'_>) -> bool {
        let has = |element: RowRef<'_>| element.rows().any(|row| row.is_of(address));
        self.rows().get(address.sort_key, has) == Some(true)
    }

    /// Adds the page of elements in `pages`. The segment must have a [gap](Rows::has_gap_for) for
    /// the page. Returns the copied bytes, as [`Tree::put`] does, or `None` if [`Tree::adopt`]
    /// refuses the page.
    pub(super) fn adopt(&mut self, pages: &PageBytes<'_>) -> Option<usize> {
        let copied = self.tree.adopt(self.kind, &pages.anchor, pages.elements)?;
        Some(copied + self.summary.add_page(pages.of, pages.elements()))
    }

    /// Replaces the rows of the record at `address` by `versions`, and updates the summary. Passes
    /// the old versions to `visit`. Returns the copied bytes, as [`Tree::put`] does.
    pub(super) fn put(
        &mut self,
        address: &RecordAddress<'_>,
        versions: &[EntryRef<'_>],
        is_derived: bool,
        visit: &mut dyn FnMut(&EntryRef<'_>),
    ) -> usize {
        let of = self.element_type();
        let name = address.sort_key.name;
        let Segment { tree, summary, .. } = self;
        let mut before = None;
        let mut has_shards = address.is_increments;
        let remove = &mut |old: OldElement<'_>| {
            before = match old {
                OldElement::Version(version) => {
                    visit(version);
                    of.and_then(|of| summary.count(of, name, version, 0, false))
                }
                OldElement::Rows(element) => {
                    has_shards |= has_increments(*element);
                    summary.remove_rows(of, address, element, visit)
                }
            };
            true
        };
        let copied = tree.put(&RecordChange { address, versions, is_derived }, Some(remove));
        let Some(of) = of else { return copied };
        debug_assert!(versions.len() <= 1, "readers see one row of a record");
        let after = match has_shards {
            true => summary.add_rows(of, Rows::in_tree(address.kind, tree), address.sort_key),
            false => versions.first().and_then(|version| summary.count(of, name, version, 0, true)),
        };
        if before.is_none() && after.is_none() {
            return copied;
        }
        copied + summary.reindex(name, before, after)
    }
}

/// Facts about all elements of a segment, which are updated with each write so that reads need not
/// scan the segment.
#[derive(Clone, Default)]
pub(super) struct SegmentSummary {
    /// The secondary index: the elements that have an [`index_order`], sorted by it.
    pub(super) index: Tree,
    /// For a stream, the ranges in which the ids of its entries lie. See [`RunExtents`].
    pub(super) extents: RunExtents,
    /// The wrapping sum of [`fingerprint_share`] over the elements, which is a hash of all of them.
    pub(super) fingerprint: u64,
    /// Number of elements that have counter shards.
    pub(super) with_shards: usize,
}

impl SegmentSummary {
    /// Adds an element to `fingerprint` and `extents` if `is_added` is true, and otherwise
    /// subtracts it. Returns the element's entry in `index`, which the caller must add or remove.
    /// See [`elements::shown`] for `increments`.
    #[inline(never)]
    fn count(
        &mut self,
        of: CollectionType,
        name: &[u8],
        entry: &EntryRef<'_>,
        increments: u64,
        is_added: bool,
    ) -> Option<IndexEntry> {
        let fingerprint_share = fingerprint_share(of, name, entry, increments);
        let value = entry.value.unwrap_or_default();
        let signed = if is_added { fingerprint_share } else { fingerprint_share.wrapping_neg() };
        self.fingerprint = self.fingerprint.wrapping_add(signed);
        match of {
            CollectionType::Stream if is_added => self.extents.add(name, value),
            CollectionType::Stream => self.extents.remove(name, value),
            _ => {}
        }
        let order = index_order(of, name, entry)?;
        let is_scored = of == CollectionType::SortedSet;
        let raw_score =
            (is_scored && *value != score_of_order(order)).then(|| Bytes::copied(value));
        Some(IndexEntry { order, expires: entry.expires.filter(|_| is_scored), raw_score })
    }

    /// Like [`SegmentSummary::count`], for an element of any number of rows, whose first row is
    /// `row`.
    fn count_element(
        &mut self,
        of: CollectionType,
        row: RowRef<'_>,
        is_added: bool,
    ) -> Option<IndexEntry> {
        let with_shards = usize::from(has_increments(row));
        self.with_shards =
            if is_added { self.with_shards + with_shards } else { self.with_shards - with_shards };
        elements::shown(of, row, |entry, increments| {
            self.count(of, &row.name(), entry, increments, is_added)
        })
    }

    /// Subtracts an `element`, which may have several rows, from the summary before it is edited.
    /// `of` is the element's type, or `None` if the segment keeps no summary. Either way, `visit`
    /// gets the old versions of the record at `address`.
    #[inline(never)]
    fn remove_rows(
        &mut self,
        of: Option<CollectionType>,
        address: &RecordAddress<'_>,
        element: &RowRef<'_>,
        visit: &mut dyn FnMut(&EntryRef<'_>),
    ) -> Option<IndexEntry> {
        element.each_of(address, |row| row.with_entry(&mut *visit));
        self.count_element(of?, *element, false)
    }

    /// Adds the element at `sort_key` to the summary again after it was edited, if it still has
    /// rows.
    #[inline(never)]
    fn add_rows(
        &mut self,
        of: CollectionType,
        rows: Rows<'_>,
        sort_key: SortKey<'_>,
    ) -> Option<IndexEntry> {
        rows.get(sort_key, |element| self.count_element(of, element, true)).flatten()
    }

    /// Adds all elements of `page`. Returns the copied bytes, as [`Tree::put`] does.
    fn add_page(&mut self, of: CollectionType, page: Page<'_>) -> usize {
        let add = |row: RowRef<'_>| match self.count_element(of, row, true) {
            None => 0,
            indexed => self.reindex(&row.name(), None, indexed),
        };
        page.elements().map(add).sum()
    }

    /// Replaces an element's entry in the index. Returns the copied bytes, as [`Tree::put`] does.
    #[inline(never)]
    fn reindex(
        &mut self,
        name: &[u8],
        before: Option<IndexEntry>,
        after: Option<IndexEntry>,
    ) -> usize {
        if before == after {
            return 0;
        }
        let mut copied = 0;
        if let Some(IndexEntry { order, .. }) = before {
            copied += self.index.remove(SortKey { order, name });
        }
        if let Some(IndexEntry { order, expires, raw_score }) = &after {
            let sort_key = SortKey { order: *order, name };
            copied +=
                self.index.insert(sort_key, *expires, raw_score.as_deref().unwrap_or_default());
        }
        copied
    }
}

/// An element's entry in the secondary index. For a sorted set, it has enough to return the member
/// without a lookup by name.
#[derive(PartialEq)]
struct IndexEntry {
    order: u64,
    expires: Option<Millis>,
    /// The score's bytes, if they cannot be recovered from `order`. For example, -0 has the order
    /// of 0.
    raw_score: Option<Bytes<'static>>,
}

/// The range tombstones of a table, and the records that they have deleted but that are still
/// stored. The core frees these records in small steps. Only the writer uses this.
#[derive(Default)]
pub(crate) struct RangeDeletes {
    /// The encoded keys of all range tombstones in the table.
    pub(crate) tombstones: BTreeSet<Box<[u8]>>,
    /// The encoded keys of the records that may still have a deleted version, produced lazily.
    left: VecDeque<Box<dyn Iterator<Item = Box<[u8]>> + Send>>,
}

impl RangeDeletes {
    /// Queues all records in `tree`, which belongs to the collection `key`. The tree and its
    /// secondary `index` are freed leaf by leaf as the records are taken, so that no single step
    /// takes long.
    fn push_all(&mut self, key: &[u8], kind: PageKind, tree: Tree, index: Tree) {
        let key: Box<[u8]> = key.into();
        let mut index = index.into_leaves();
        let records = move |leaf: Record| {
            index.next();
            Page::of(kind, &leaf)
                .all()
                .map(|row| row.record(&key).key().to_bytes().into())
                .collect::<Vec<_>>()
        };
        self.left.push_back(Box::new(tree.into_leaves().flat_map(records)));
    }

    pub(super) fn push(&mut self, record: Subkey<'_>) {
        self.left.push_back(Box::new(iter::once(record.to_bytes().into())));
    }

    /// Returns the key of the next record that may still have a deleted version.
    pub(crate) fn take(&mut self) -> Option<Box<[u8]>> {
        while let Some(first) = self.left.front_mut() {
            if let Some(record) = first.next() {
                return Some(record);
            }
            self.left.pop_front();
        }
        self.left.shrink_to_fit();
        None
    }
}

/// Returns true if a record with this role and value is part of an element: it is neither a
/// tombstone, nor a counter shard whose increments were all reset.
#[inline]
pub(super) fn is_element(role: RecordRole, value: Option<&[u8]>) -> bool {
    value.is_some_and(|value| !role.is_shard() || CounterShard::has_total(value))
}

/// Appends a copy of an old version that survives a write as a sibling. This is a function so that
/// it can be `cold`.
#[cold]
pub(super) fn keep(kept: &mut Vec<Entry>, version: &EntryRef<'_>) {
    kept.push(version.to_entry());
}

/// Unpacks `row`, and passes its record's key and its version to `visit`. The collection's key is
/// left empty.
#[inline]
fn with_version(row: RowRef<'_>, visit: impl FnOnce(Subkey<'_>, &EntryRef<'_>)) {
    let record = row.record(&[]);
    visit(record.key(), &record.entry());
}
