//! Large collections, and small ones with members of several types or several fates.
//!
//! A collection stores more than readers see: expired elements, tombstones, siblings and reset
//! counter shards. If those lay among the visible members, `LLEN` would have to count, and an
//! expiry would have to touch every element. So the rows lie on [shelves](Shelf), by their kind and
//! by what they mean for readers. Ranks count only one shelf, and an expiry or a range tombstone
//! changes the state of entire shelves at once.
//!
//! For example, the list `q` expires with a million elements, and `RPUSH q a` follows. The old
//! shelf becomes hidden, and `a` starts a new shown one. Garbage collection empties the hidden
//! shelf later.
//!
//! [`LargeCollection::replace`] changes one record. Nearly always the kind has one shelf, and the
//! record stays on it. Otherwise [`LargeCollection::distribute`] works out which shelves the
//! versions belong on. [`LargeCollection::adopt`] adds an entire page.
//!
//! Invariant: a record has at most one row on the shelves that are not spare. If it has several
//! versions, that row is derived from them, and the versions themselves lie on a spare shelf.
//!
//! Shelves: the rows of a large collection that have the same kind and the same state.
//!
//! A shelf is a [`Tree`] of rows. A shelf of members also keeps a [`SegmentSummary`], so that no
//! read has to pass over all of them. For example, `ZADD z 5 m` replaces the row of `m` in the
//! tree, which is sorted by the hashes of names, and moves `m` in the summary's index, which is
//! sorted by score.
//!
//! Invariant: the summary counts exactly the members in the tree. [`Segment::put`] takes the old
//! member out of the summary, and then adds the new one. [`Segment::adopt`] adds an entire page.
//!
//! The clear markers of a table, and the records that they have left to be freed.

use super::elements::{self, has_increments, index_order, score_of_order, share};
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
    Bytes, CollectionType, RunExtents, TtlRecord, PartKey, TombstoneRange, RecordRole, CounterShard, OriginTally, TallySavepoint,
};

/// Memory of a large collection beside its shelves and its key, in bytes.
const LARGE_OVERHEAD: usize = 400;

/// The records of one collection, on shelves.
#[derive(Clone)]
pub(crate) struct LargeCollection {
    /// Sorted by kind and state, and none is empty. A kind may have several spare ones.
    segments: Vec<Segment>,
    ttl_record: Option<TtlRecord>,
    /// Members that were written before this time are hidden.
    cutoff: Millis,
    /// The time of the earliest write to any member.
    oldest: Millis,
    /// The time of the latest write to any member.
    newest: Millis,
    /// The writers of the events.
    tally: OriginTally,
    /// Covers the events that any of the clear markers removes. `None` without markers.
    tombstone_range: Option<Box<TombstoneRange>>,
    /// Bytes of the leaves that were replaced while a clone had them, since they were last taken.
    copied: usize,
}

impl LargeCollection {
    /// Returns the collection with the members in the page `bytes`. Each of its records has one
    /// event, for which [`is_element`] holds.
    pub(super) fn of_page(kind: PageKind, anchor: &Anchor, bytes: &[u8]) -> LargeCollection {
        let mut large = LargeCollection::default();
        let segment = Segment::of_page(kind, SegmentState::Shown, anchor, bytes);
        let count = |row: RowRef<'_>| {
            large.note_written(row.written());
            with_version(row, |part, version| large.tally.add(part, version));
        };
        segment.rows().page_at(&mut 0).all().for_each(count);
        large.segments = vec![segment];
        large
    }

    #[inline]
    pub(super) fn segments(&self) -> &[Segment] {
        &self.segments
    }

    /// The shelves in this state, in the order of their kinds.
    #[inline]
    pub(super) fn in_state(&self, state: SegmentState) -> impl Iterator<Item = &Segment> {
        self.segments.iter().filter(move |segment| segment.state == state)
    }

    #[inline]
    pub(super) fn ttl_record(&self) -> Option<TtlRecord> {
        self.ttl_record
    }

    /// The time of the oldest member, or an earlier one. `None` if there was no member.
    pub(super) fn oldest(&self) -> Option<Millis> {
        Some(self.oldest).filter(|oldest| oldest.0 < u64::MAX)
    }

    /// The time of the newest member, or a later one.
    pub(super) fn newest(&self) -> Millis {
        self.newest
    }

    pub(super) fn tally(&self) -> &OriginTally {
        &self.tally
    }

    /// Returns the bounds before an edit that adds `new`.
    #[inline]
    pub(super) fn bounds(&self, new: Option<&EntryRef<'_>>) -> UndoBounds {
        UndoBounds { oldest: self.oldest, newest: self.newest, tally: self.tally.savepoint(new) }
    }

    /// Restores the bounds from before an edit, after that edit and all later ones were undone.
    pub(super) fn restore(&mut self, bounds: UndoBounds) {
        self.oldest = bounds.oldest;
        self.newest = bounds.newest;
        self.tally.roll_back(bounds.tally);
    }

    /// Builds the tally anew from the events. Takes time in proportion to their number.
    pub(super) fn recount(&mut self) {
        let mut tally = OriginTally::default();
        let mut count = |element: RowRef<'_>| {
            for row in element.rows().filter(|row| !row.is_derived()) {
                with_version(row, |part, version| tally.add(part, version));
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

    /// Returns the bytes that changes have left to clones of the collection since the last call.
    pub(super) fn take_copied(&mut self) -> usize {
        std::mem::take(&mut self.copied)
    }

    /// The trees of the collection, to move their memory.
    pub(super) fn trees_mut(&mut self) -> impl Iterator<Item = &mut Tree> {
        self.segments.iter_mut().flat_map(|segment| [&mut segment.tree, &mut segment.summary.index])
    }

    /// Returns true if a clear marker has removed `version` of the record `part`.
    #[inline]
    pub(super) fn is_cleared(&self, part: PartKey<'_>, version: &EntryRef<'_>) -> bool {
        self.tombstone_range
            .as_ref()
            .is_some_and(|tombstone_range| tombstone_range.covers(part, version))
    }

    /// Passes the events of the record at `address` to `visit`.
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

    /// Removes the events `gone` of the record `part`, and adds the `new` ones.
    /// `range_deletes` gets the markers, and the records that they leave to be freed.
    pub(super) fn replace(
        &mut self,
        part: PartKey<'_>,
        gone: &mut Removal<'_>,
        new: &[EntryRef<'_>],
        range_deletes: &mut RangeDeletes,
    ) {
        let address = &RecordAddress::of(part);
        let mut tally = std::mem::take(&mut self.tally);
        new.iter().for_each(|version| tally.add(part, version));
        // Siblings are rare, so the record is first written as if it had none.
        let mut kept: Vec<Entry> = Vec::new();
        self.set(part, address, new, &mut |version| {
            if gone.removes(*version) {
                tally.remove(part, version)
            } else {
                keep(&mut kept, version)
            }
        });
        self.tally = tally;
        if !kept.is_empty() {
            self.add_siblings(part, &kept, new);
        }
        if part.role == RecordRole::RangeTombstone {
            self.follow_range_tombstone(part, !kept.is_empty() || !new.is_empty(), range_deletes);
        } else if self.tombstone_range.is_some()
            && new.iter().any(|version| self.is_cleared(part, version))
        {
            range_deletes.push(part);
        }
    }

    /// Adds a page of members, which has these `records`, as a leaf of the shown shelf. Returns
    /// false, and changes nothing, if a shelf has members in the page's range, or if a record would
    /// be hidden.
    pub(super) fn adopt<'r>(
        &mut self,
        pages: &PageBytes<'_>,
        records: impl Iterator<Item = (PartKey<'r>, EntryRef<'r>)> + Clone,
    ) -> bool {
        let kind = PageKind::Of(pages.of);
        let page = pages.elements();
        let is_free = |segment: &Segment| segment.kind != kind || segment.rows().has_gap_for(&page);
        if !self.segments.iter().all(is_free)
            || !records.clone().all(|(part, version)| self.is_plainly_shown(part, &version))
        {
            return false;
        }
        let Some(copied) = self.segment(kind, SegmentState::Shown).adopt(pages) else {
            self.segments.retain(|segment| !segment.tree.is_empty());
            return false;
        };
        self.copied += copied;
        for (part, version) in records {
            self.note_written(version.original().timestamp.millis());
            self.tally.add(part, &version);
        }
        true
    }

    /// Gives a record that has the `new` versions also the `kept` ones.
    #[cold]
    fn add_siblings(&mut self, part: PartKey<'_>, kept: &[Entry], new: &[EntryRef<'_>]) {
        let all: Vec<_> = kept.iter().map(Entry::as_ref).chain(new.iter().copied()).collect();
        self.set(part, &RecordAddress::of(part), &all, &mut |_| ());
    }

    /// Drops all members of a staged transaction's clone, after its own range tombstone.
    pub(super) fn drop_elements(&mut self) {
        self.segments.retain(|segment| segment.element_type().is_none());
        self.forget_times();
    }

    /// Gives a record these events. Passes those that it had to `visit`.
    #[inline]
    fn set(
        &mut self,
        part: PartKey<'_>,
        address: &RecordAddress<'_>,
        versions: &[EntryRef<'_>],
        visit: &mut dyn FnMut(&EntryRef<'_>),
    ) {
        let at = match (self.sole_segment(address.kind), versions) {
            (Some(at), []) => at,
            (Some(at), [only]) if self.is_plainly_shown(part, only) => {
                self.note_written(only.original().timestamp.millis());
                at
            }
            _ => return self.distribute(part, address, versions, visit),
        };
        self.copied += self.segments[at].put(address, versions, false, visit);
        if self.segments[at].tree.is_empty() {
            self.segments.remove(at);
        }
    }

    /// Returns the number of the shown shelf of `kind`, if the kind has no other shelf.
    #[inline(always)]
    fn sole_segment(&self, kind: PageKind) -> Option<usize> {
        let at = self.segments.iter().position(|segment| segment.kind == kind)?;
        let is_alone = self.segments.get(at + 1).is_none_or(|next| next.kind != kind);
        (is_alone && self.segments[at].state == SegmentState::Shown).then_some(at)
    }

    /// Returns true if readers see the only version of a record, and its time ends no lifetime.
    #[inline(always)]
    fn is_plainly_shown(&self, part: PartKey<'_>, version: &EntryRef<'_>) -> bool {
        let written = version.original().timestamp.millis();
        is_element(part.role, version.value)
            && !self.is_cleared(part, version)
            && self.state_at(written) == SegmentState::Shown
            && self.cutoff_at(written) <= self.cutoff
    }

    /// Does [`LargeCollection::set`] for any record: puts each version on the shelf for its state,
    /// and removes the record from all other shelves.
    #[inline(never)]
    fn distribute(
        &mut self,
        part: PartKey<'_>,
        address: &RecordAddress<'_>,
        versions: &[EntryRef<'_>],
        visit: &mut dyn FnMut(&EntryRef<'_>),
    ) {
        let mut merged = Default::default();
        let shown = self.shown_of(part, versions, &mut merged);
        let state = shown.map(|shown| self.state_for(part.role, &shown));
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
        if part.role == RecordRole::Ttl {
            self.ttl_record =
                versions.iter().filter_map(|version| TtlRecord::parse(version.value?)).max();
            // On a node where nobody reads the key, the members of earlier collections would
            // otherwise count as a key, and the upkeep would not find them.
            self.settle(self.ttl_record.unwrap_or_default().floor);
        }
    }

    /// Returns the shelf of this kind and state, and adds it if there is none.
    fn segment(&mut self, kind: PageKind, state: SegmentState) -> &mut Segment {
        let at =
            self.segments.partition_point(|segment| (segment.kind, segment.state) < (kind, state));
        if self
            .segments
            .get(at)
            .is_none_or(|segment| (segment.kind, segment.state) != (kind, state))
        {
            // Nearly every key has one shelf or two, and a `Vec` would reserve room for four.
            self.segments.reserve_exact(1);
            self.segments.insert(at, Segment::new(kind, state));
        }
        &mut self.segments[at]
    }

    /// Returns the entry that a member's record with these events shows. `merged` takes the value
    /// of concurrent versions of a sum.
    #[inline]
    fn shown_of<'e>(
        &self,
        part: PartKey<'_>,
        versions: &[EntryRef<'e>],
        merged: &'e mut Bytes<'static>,
    ) -> Option<EntryRef<'e>> {
        part.role.of()?;
        let values = versions.iter().filter(|it| it.value.is_some() && !self.is_cleared(part, it));
        let newest = values.clone().max_by_key(|version| version.recency())?;
        if !part.role.is_shard() || versions.len() == 1 || values.clone().count() == 1 {
            return Some(*newest);
        }
        // The increments that a reset has not seen keep their own time and expiry.
        let counting = values.clone().filter(|shard| is_element(part.role, shard.value));
        let newest = counting.max_by_key(|version| version.recency()).unwrap_or(newest);
        *merged =
            values.filter_map(|version| CounterShard::parse(version.value?)).reduce(CounterShard::merge)?.to_bytes();
        Some(EntryRef { value: Some(merged), ..*newest })
    }

    /// Returns the state of a record that shows `entry`, and notes its time.
    #[inline]
    fn state_for(&mut self, role: RecordRole, entry: &EntryRef<'_>) -> SegmentState {
        if !is_element(role, entry.value) {
            return SegmentState::Reset;
        }
        let written = entry.original().timestamp.millis();
        // The first member after an expiry must not mix with the old ones: the next reader would
        // have to separate them one by one.
        if self.cutoff_at(written) > self.cutoff {
            self.settle(written);
        }
        self.note_written(written);
        self.state_at(written)
    }

    #[inline]
    fn state_at(&self, written: Millis) -> SegmentState {
        if written >= self.cutoff { SegmentState::Shown } else { SegmentState::Hidden }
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

    /// Follows a change of the clear marker `tombstone`, which `exists` afterwards or not.
    fn follow_range_tombstone(
        &mut self,
        tombstone: PartKey<'_>,
        exists: bool,
        range_deletes: &mut RangeDeletes,
    ) {
        if !exists {
            range_deletes.tombstones.remove(&tombstone.to_bytes()[..]);
            self.tombstone_range.take_if(|_| {
                self.segments.iter().all(|segment| segment.kind != PageKind::RangeTombstones)
            });
        } else if range_deletes.tombstones.insert(tombstone.to_bytes().into()) {
            self.clear(tombstone.key, &TombstoneRange::parse(tombstone.name), range_deletes);
        }
    }

    /// Makes the members spare that a new marker with this reach removes. That takes constant time,
    /// unless some were written concurrently.
    fn clear(&mut self, key: &[u8], new: &TombstoneRange, range_deletes: &mut RangeDeletes) {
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

    /// Shows the record of `row` again, if a new marker has spared one of its events.
    fn restore_survivor(&mut self, row: RowRef<'_>) {
        with_version(row, |part, version| {
            if row.is_derived() || !self.is_cleared(part, version) {
                let address = RecordAddress::of(part);
                let mut versions = Vec::new();
                self.versions(&address, &mut |version| versions.push(version.to_entry()));
                let versions: Vec<_> = versions.iter().map(Entry::as_ref).collect();
                self.set(part, &address, &versions, &mut |_| ());
            }
        });
    }

    fn sort(&mut self) {
        self.segments.sort_by_key(|segment| (segment.kind, segment.state));
    }

    /// The cutoff at `now`: members that were written before the cutoff are hidden.
    #[inline]
    fn cutoff_at(&self, now: Millis) -> Millis {
        self.ttl_record.map_or(Millis(0), |ttl_record| ttl_record.cutoff(now))
    }

    /// Returns true if [`LargeCollection::settle`] would change nothing at `now`.
    #[inline]
    pub(super) fn is_settled(&self, now: Millis) -> bool {
        self.cutoff == self.cutoff_at(now)
    }

    /// Hides the members that have expired at `now`, and shows the others.
    pub(super) fn settle(&mut self, now: Millis) {
        let cutoff = self.cutoff_at(now);
        let before = std::mem::replace(&mut self.cutoff, cutoff);
        if before == cutoff {
            return;
        }
        let (from, to) = if before < cutoff {
            (SegmentState::Shown, SegmentState::Hidden)
        } else {
            (SegmentState::Hidden, SegmentState::Shown)
        };
        let [earlier, later] = [before.min(cutoff), before.max(cutoff)];
        if self.newest < earlier || self.oldest >= later {
            return;
        }
        // Usually a collection expires as a whole. A transaction keeps its time, so it may read
        // after a reader whose time is later.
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
            // Fewer members move if the two shelves change their roles.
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

    /// Moves the records that do not belong on a shelf, of which `source` is a clone.
    fn move_misplaced(&mut self, source: &Segment) {
        let mut check = |row: RowRef<'_>| {
            let state = self.state_at(row.written());
            if state == source.state {
                return;
            }
            with_version(row, |part, version| {
                let address = RecordAddress::of(part);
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
            newest: Millis(0),
            tally: OriginTally::default(),
            tombstone_range: None,
            copied: 0,
        }
    }
}

/// The bounds of a large collection before an edit. An edit only widens them, so writing the old
/// versions back does not restore them.
///
/// For example, node A undoes its write A.8 to a hash, and then deletes the hash. If the tally
/// still reached A.8, the range tombstone would name a write that nobody has made, and the commit
/// would have to visit every field to narrow it. Likewise, the time of an undone write would make
/// [`LargeCollection::settle`] visit every member of a collection that has expired.
#[derive(Clone, Copy)]
pub(crate) struct UndoBounds {
    oldest: Millis,
    newest: Millis,
    tally: TallySavepoint,
}

/// The meaning of a shelf's rows for readers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum SegmentState {
    /// Members that readers see. Each record has one row.
    Shown,
    /// Members of an earlier collection that expired. They return if it turns out that another
    /// island renewed the collection in time.
    Hidden,
    /// Sums whose increments are all cancelled by a reset.
    Reset,
    /// Events that only the core reads: lifetimes, markers, tombstones, events that a marker has
    /// removed, and siblings. Another shelf has a derived row for siblings.
    Internal,
}

#[derive(Clone)]
pub(super) struct Segment {
    pub(super) kind: PageKind,
    pub(super) state: SegmentState,
    pub(super) tree: Tree,
    /// Kept while the members are shown or hidden.
    pub(super) summary: SegmentSummary,
}

impl Segment {
    pub(super) fn new(kind: PageKind, state: SegmentState) -> Segment {
        Segment { kind, state, tree: Tree::default(), summary: SegmentSummary::default() }
    }

    /// Returns the shelf that has the one page `bytes`.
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

    /// The type of the members, if they are shown or hidden.
    #[inline]
    pub(super) fn element_type(&self) -> Option<CollectionType> {
        match (self.kind, self.state) {
            (PageKind::Of(of), SegmentState::Shown | SegmentState::Hidden) => Some(of),
            _ => None,
        }
    }

    #[inline]
    pub(super) fn rows(&self) -> Rows<'_> {
        Rows::in_tree(self.kind, &self.tree)
    }

    /// Memory of the shelf, in bytes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<Segment>() + self.tree.bytes() + self.summary.index.bytes()
    }

    /// Returns true if the shelf has a row of the record at `address`.
    pub(super) fn has(&self, address: &RecordAddress<'_>) -> bool {
        let has = |element: RowRef<'_>| element.rows().any(|row| row.is_of(address));
        self.rows().get(address.sort_key, has) == Some(true)
    }

    /// Adds the page of members in `pages`. The shelf must have a [gap](Rows::has_gap_for) for the
    /// page. Returns what [`Tree::adopt`] does.
    pub(super) fn adopt(&mut self, pages: &PageBytes<'_>) -> Option<usize> {
        let copied = self.tree.adopt(self.kind, &pages.anchor, pages.elements)?;
        Some(copied + self.summary.add_page(pages.of, pages.elements()))
    }

    /// Replaces the rows of the record at `address` by those of `versions`, and passes the versions
    /// that it had to `visit`. Returns what [`Tree::put`] does.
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
                    of.and_then(|of| summary.count(of, name, version, false))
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
            false => versions.first().and_then(|version| summary.count(of, name, version, true)),
        };
        if before.is_none() && after.is_none() {
            return copied;
        }
        copied + summary.reindex(name, before, after)
    }
}

/// The facts about the members of a shelf that would take a pass over all of them.
#[derive(Clone, Default)]
pub(super) struct SegmentSummary {
    /// The members that have an [`index_order`].
    pub(super) index: Tree,
    /// The runs of a stream's entries.
    pub(super) extents: RunExtents,
    /// The sum of the members' shares.
    pub(super) fingerprint: u64,
    /// Number of members that have increments.
    pub(super) with_shards: usize,
}

impl SegmentSummary {
    /// Adds a member or takes it away, except for the index. Returns its entry there.
    #[inline(never)]
    fn count(
        &mut self,
        of: CollectionType,
        name: &[u8],
        entry: &EntryRef<'_>,
        is_added: bool,
    ) -> Option<IndexEntry> {
        let share = share(of, name, entry);
        let value = entry.value.unwrap_or_default();
        let signed = if is_added { share } else { share.wrapping_neg() };
        self.fingerprint = self.fingerprint.wrapping_add(signed);
        match of {
            CollectionType::Stream if is_added => self.extents.add(name, value),
            CollectionType::Stream => self.extents.remove(name, value),
            _ => {}
        }
        let order = index_order(of, name, entry)?;
        let is_scored = of == CollectionType::SortedSet;
        let odd = (is_scored && *value != score_of_order(order)).then(|| Bytes::copied(value));
        Some(IndexEntry { order, expires: entry.expires.filter(|_| is_scored), odd })
    }

    /// Does the same as [`SegmentSummary::count`] for the member that begins with `row`.
    fn count_row(
        &mut self,
        of: CollectionType,
        row: RowRef<'_>,
        is_added: bool,
    ) -> Option<IndexEntry> {
        let with_shards = usize::from(has_increments(row));
        self.with_shards =
            if is_added { self.with_shards + with_shards } else { self.with_shards - with_shards };
        elements::shown(of, row, |entry| self.count(of, &row.name(), entry, is_added))
    }

    /// Takes away a `element` that may have several rows, if the shelf has members of the type
    /// `of`. Passes the versions of the record at `address` to `visit`.
    #[inline(never)]
    fn remove_rows(
        &mut self,
        of: Option<CollectionType>,
        address: &RecordAddress<'_>,
        element: &RowRef<'_>,
        visit: &mut dyn FnMut(&EntryRef<'_>),
    ) -> Option<IndexEntry> {
        element.each_of(address, |row| row.with_entry(&mut *visit));
        self.count_row(of?, *element, false)
    }

    /// Adds the member at `sort_key`, which may have several rows, or none.
    #[inline(never)]
    fn add_rows(
        &mut self,
        of: CollectionType,
        rows: Rows<'_>,
        sort_key: SortKey<'_>,
    ) -> Option<IndexEntry> {
        rows.get(sort_key, |element| self.count_row(of, element, true)).flatten()
    }

    /// Adds all members of `page`. Returns what [`Tree::put`] does.
    fn add_page(&mut self, of: CollectionType, page: Page<'_>) -> usize {
        let add = |row: RowRef<'_>| match self.count_row(of, row, true) {
            None => 0,
            indexed => self.reindex(&row.name(), None, indexed),
        };
        page.elements().map(add).sum()
    }

    /// Moves a member in the index. Returns what [`Tree::put`] does.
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
        if let Some(IndexEntry { order, expires, odd }) = &after {
            let sort_key = SortKey { order: *order, name };
            copied += self.index.insert(sort_key, *expires, odd.as_deref().unwrap_or_default());
        }
        copied
    }
}

/// The entry of a member in the index. It shows a sorted set's member without a further search.
#[derive(PartialEq)]
struct IndexEntry {
    order: u64,
    expires: Option<Millis>,
    /// The value, if it does not follow from the order, as with a score of -0.
    odd: Option<Bytes<'static>>,
}

/// The work that clear markers leave for later steps. Only the writer has it.
#[derive(Default)]
pub(crate) struct RangeDeletes {
    /// The keys of the markers' records.
    pub(crate) tombstones: BTreeSet<Box<[u8]>>,
    /// The keys of records that may still hold a cleared event.
    left: VecDeque<Box<dyn Iterator<Item = Box<[u8]>> + Send>>,
}

impl RangeDeletes {
    /// Adds all records in `tree`, of the collection `key`. The tree and its `index` are released
    /// as the records are taken.
    fn push_all(&mut self, key: &[u8], kind: PageKind, tree: Tree, index: Tree) {
        let key: Box<[u8]> = key.into();
        let mut index = index.into_leaves();
        let records = move |leaf: Record| {
            index.next();
            Page::of(kind, &leaf)
                .all()
                .map(|row| row.part(&key).key().to_bytes().into())
                .collect::<Vec<_>>()
        };
        self.left.push_back(Box::new(tree.into_leaves().flat_map(records)));
    }

    pub(super) fn push(&mut self, record: PartKey<'_>) {
        self.left.push_back(Box::new(iter::once(record.to_bytes().into())));
    }

    /// Takes the key of the next record that may still hold a cleared event.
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

/// Returns true if `value` is that of a member which readers see, unless it is hidden.
#[inline]
pub(super) fn is_element(role: RecordRole, value: Option<&[u8]>) -> bool {
    value.is_some_and(|value| !role.is_shard() || CounterShard::has_total(value))
}

/// Adds a copy of a version that a change leaves in place.
#[cold]
pub(super) fn keep(kept: &mut Vec<Entry>, version: &EntryRef<'_>) {
    kept.push(version.to_entry());
}

/// Passes the record and the event of `row` to `visit`.
#[inline]
fn with_version(row: RowRef<'_>, visit: impl FnOnce(PartKey<'_>, &EntryRef<'_>)) {
    let part = row.part(&[]);
    visit(part.key(), &part.entry());
}
