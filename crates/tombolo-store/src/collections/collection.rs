//! A [`Collection`] is the snapshot of one collection that commands read.
//!
//! A reader may keep a collection for long, for example in a script, while the writer continues. A
//! `Collection` therefore owns references to the record and the pages. The writer copies whatever
//! is shared before it edits, so the snapshot never changes.
//!
//! What a snapshot shows depends on the time. Suppose that the hash `h` expires at time 100. Its
//! fields stay stored until garbage collection removes them, but a snapshot at time 101 must be
//! empty. To *settle* a collection is to work out which elements its TTL record hides at a given
//! time.
//!
//! From its *deadline* on, the TTL record *hides* the elements that were written before. A *small*
//! collection is one block of memory (`small.rs`). A *large* one consists of *segments*, trees of
//! elements that are all visible, all hidden, and so on (`large.rs`).
//!
//! After a merge, one key can have elements of several types, for example if one side ran
//! `HSET k …` and the other `SADD k …`. Readers then see only the first type that has visible
//! elements, in the order of `CollectionType`.

use super::elements::ElementView;
use super::large::{LargeCollection, RangeDeletes, Segment, SegmentState};
use super::rows::Rows;
use super::small::{self, NeedsLarge, SmallCollection};
use super::stored::{LargeSlot, StoredCollection};
use crate::key_usage::used_again;
use crate::page::{PageKind, for_type};
use crate::record::{Record, Removal};
use std::borrow::Cow;
use std::iter;
use std::ops::Range;
use std::sync::Arc;
use tombolo_core::{EntryRef, Millis};
use tombolo_data as data;
use tombolo_data::encoding::{
    Bytes, CollectionType, OriginTally, RecordRole, RunExtents, Subkey, TtlRecord,
};
use tombolo_data::{CollectionRecord, Element, LfuCounter, SampledKey};

/// Bytes that a collection takes in addition to its record: a slot of the map, and the allocator's
/// header.
const OVERHEAD: usize = 24;

/// An immutable snapshot of the elements under one key, and of the key's TTL record. Cloning takes
/// constant time. Read it through the trait [`tombolo_data::Collection`].
#[derive(Clone)]
pub struct Collection {
    /// The record from the map. For a large collection, it only provides the key and the LFU
    /// counter.
    record: Record,
    form: Representation,
    ttl_record: Option<TtlRecord>,
    /// True if the key has a hash whose fields have all expired individually. Readers must not see
    /// that hash, although the fields are still stored.
    is_hash_expired: bool,
    /// The type that readers see, and the index of the [`Segment`] with its elements. The index is
    /// 0 for [`Representation::Packed`]. `None` if no element is visible.
    visible_type: Option<(CollectionType, usize)>,
}

#[derive(Clone)]
enum Representation {
    /// A small collection that is read directly from its page. The first `hidden` elements have
    /// expired with the collection, so readers skip them.
    Packed {
        hidden: usize,
    },
    /// A small collection that cannot be read directly from its page, and was converted to the
    /// large form for this read. That is needed if it has siblings or tombstones, or if expired
    /// elements lie among visible ones.
    Unpacked(Arc<LargeCollection>),
    Large(Arc<LargeCollection>),
}

impl Collection {
    /// Returns the collection in `record` as it is at `now`. Returns `None` if it has no TTL record
    /// and no elements, not even expired ones.
    #[inline]
    pub(crate) fn at(record: Record, now: Millis) -> Option<Collection> {
        let large = LargeSlot::of(&record).map(|slot| slot.at(now));
        let mut found = Collection::unsettled(record, large);
        found.settle(now);
        found.unless_bare()
    }

    /// Returns the collection in `record` as if its expiry time had not come yet. A large
    /// collection may still appear expired, because its readers share their work: an earlier reader
    /// may already have set the expired elements aside.
    pub(crate) fn unexpired(record: Record) -> Option<Collection> {
        let large = LargeSlot::of(&record).map(LargeSlot::get);
        Collection::of(record, large, |ttl_record| ttl_record.floor).unless_bare()
    }

    /// Like [`Collection::at`], for a collection that a copy-on-write snapshot has preserved.
    pub(crate) fn from_snapshot(
        StoredCollection { record, large }: StoredCollection,
        now: Millis,
    ) -> Option<Collection> {
        let mut found = Collection::unsettled(record?, large);
        found.settle(now);
        found.unless_bare()
    }

    /// Wraps `record` without working out what is visible. The result shows no elements until it is
    /// [settled](Collection::settle). For a large collection, `large` is the content of the
    /// record's [`LargeSlot`].
    #[inline(always)]
    pub(super) fn unsettled(record: Record, large: Option<Arc<LargeCollection>>) -> Collection {
        let ttl_record = large
            .as_deref()
            .map_or_else(|| SmallCollection::of(&record).ttl_record(), LargeCollection::ttl_record);
        let form = large.map_or(Representation::Packed { hidden: 0 }, Representation::Large);
        Collection { record, form, ttl_record, is_hash_expired: false, visible_type: None }
    }

    /// Returns the record, and the trees of elements if the collection is large.
    #[inline]
    pub(super) fn into_parts(self) -> (Record, Option<Arc<LargeCollection>>) {
        (self.record, if let Representation::Large(large) = self.form { Some(large) } else { None })
    }

    /// Borrows the record, and the trees of elements if the collection is large.
    #[inline]
    pub(super) fn parts(&self) -> (&Record, Option<&LargeCollection>) {
        (
            &self.record,
            if let Representation::Large(large) = &self.form { Some(large) } else { None },
        )
    }

    /// Returns a large collection for editing, and first copies it if it is shared. The caller must
    /// [settle](Collection::settle) the collection afterwards.
    #[inline]
    pub(super) fn large_mut(&mut self) -> Option<&mut LargeCollection> {
        if let Representation::Large(large) = &mut self.form {
            Some(Arc::make_mut(large))
        } else {
            None
        }
    }

    /// Removes the versions `gone` of the record `subkey`, and adds `new`, which has at most one
    /// version. Returns true if the edit cannot have changed the type that readers see, or which
    /// elements have expired. Otherwise the caller must [settle](Collection::settle) the collection
    /// again.
    ///
    /// # Errors
    ///
    /// [`NeedsLarge`], as for [`small::edit`].
    #[inline]
    pub(super) fn edit(
        &mut self,
        subkey: Subkey<'_>,
        gone: &mut Removal<'_>,
        new: &[EntryRef<'_>],
        range_deletes: &mut RangeDeletes,
    ) -> Result<bool, NeedsLarge> {
        if let Some(large) = self.large_mut() {
            large.replace(subkey, gone, new, range_deletes);
        } else if small::edit_record(&mut self.record, subkey, gone, new)? {
            return Ok(true);
        }
        if subkey.role == RecordRole::Ttl {
            self.reload_ttl_record();
        }
        Ok(false)
    }

    /// Updates the cached `ttl_record` after that record has changed.
    #[inline(never)]
    pub(super) fn reload_ttl_record(&mut self) {
        let (record, large) = self.parts();
        self.ttl_record = large
            .map_or_else(|| SmallCollection::of(record).ttl_record(), LargeCollection::ttl_record);
    }

    /// Works out which elements have expired with the collection at `now`, and which type readers
    /// see.
    #[inline(always)]
    pub(super) fn settle(&mut self, now: Millis) {
        if let Representation::Packed { hidden: 0 } = self.form
            && !self.is_hash_expired
            && let Some(of) = SmallCollection::of(&self.record).plain_elements()
        {
            self.visible_type = Some((of, 0));
            return;
        }
        self.settle_any(now);
    }

    #[inline(never)]
    fn settle_any(&mut self, now: Millis) {
        if let Representation::Large(large) = &mut self.form
            && !large.is_settled(now)
        {
            Arc::make_mut(large).settle(now);
        }
        self.find_visible_type(now);
        self.hide_expired_hash(now);
    }

    /// Wraps `record`, and finds the type that readers see. For a small collection with a TTL
    /// record, the function `now` gets that TTL record, and returns the time at which to read.
    #[inline]
    fn of(
        record: Record,
        large: Option<Arc<LargeCollection>>,
        now: impl Fn(TtlRecord) -> Millis,
    ) -> Collection {
        let mut found = Collection::unsettled(record, large);
        found.find_visible_type(found.ttl_record.map_or(Millis(0), now));
        found
    }

    /// Sets `visible_type`, and chooses the representation of a small collection for the time
    /// `now`. A large collection must already be [settled](LargeCollection::settle) for `now`.
    #[inline(always)]
    fn find_visible_type(&mut self, now: Millis) {
        if !matches!(self.form, Representation::Large(_)) {
            self.form = match SmallCollection::of(&self.record)
                .hidden_prefix(self.ttl_record.as_ref(), now)
            {
                Some(hidden) => Representation::Packed { hidden },
                None => self.unpacked(now),
            };
        }
        self.is_hash_expired = false;
        self.visible_type = self.find(|_| true);
    }

    #[cold]
    fn unpacked(&self, now: Millis) -> Representation {
        let mut large = SmallCollection::of(&self.record).to_large();
        large.settle(now);
        Representation::Unpacked(Arc::new(large))
    }

    #[inline(always)]
    fn hide_expired_hash(&mut self, now: Millis) {
        let may_have_hash = self.visible_type.is_some_and(|(of, _)| match self.form {
            Representation::Packed { .. } => {
                of == CollectionType::Hash && self.elements_at((of, 0)).rows.may_expire()
            }
            _ => of <= CollectionType::Hash,
        });
        if may_have_hash && self.has_expired_hash(now) {
            self.is_hash_expired = true;
            self.visible_type = self.type_after(None);
        }
    }

    #[inline(never)]
    fn has_expired_hash(&self, now: Millis) -> bool {
        self.hash().is_some_and(|hash| hash.are_all_expired(now))
    }

    #[inline]
    fn unless_bare(self) -> Option<Collection> {
        (!self.is_bare()).then_some(self)
    }

    /// Returns true if the collection has no TTL record and no elements, not even expired ones.
    #[inline]
    pub(super) fn is_bare(&self) -> bool {
        let has_elements = |large: &LargeCollection| {
            large.segments().iter().any(|it| it.state != SegmentState::Internal)
        };
        self.visible_type.is_none()
            && self.ttl_record.is_none()
            && !self.large().is_none_or(has_elements)
    }

    #[inline]
    fn large(&self) -> Option<&LargeCollection> {
        match &self.form {
            Representation::Packed { .. } => None,
            Representation::Unpacked(large) | Representation::Large(large) => Some(large),
        }
    }

    /// Returns the elements of the type `of`. A collection that is
    /// [read from its page](Representation::Packed) has only that page. In any other, they lie in
    /// the [`Segment`] with the index `at`.
    #[inline(always)]
    fn elements_at(&self, (of, at): (CollectionType, usize)) -> ElementView<'_> {
        let (rows, summary) = match &self.form {
            Representation::Packed { hidden } => {
                (SmallCollection::of(&self.record).rows_of(of).without_first(*hidden), None)
            }
            Representation::Unpacked(large) | Representation::Large(large) => {
                let segment = &large.segments()[at];
                (Rows::in_tree(PageKind::Of(of), &segment.tree), Some(&segment.summary))
            }
        };
        ElementView { of, key: self.record.key(), rows, summary }
    }

    /// Returns the number of elements that have expired with the collection, if it is
    /// [read from its page](Representation::Packed). Otherwise returns 0.
    #[inline]
    fn hidden_in_page(&self) -> usize {
        if let Representation::Packed { hidden } = self.form { hidden } else { 0 }
    }

    /// Finds the first type that `is_wanted` accepts and that has elements which have not expired
    /// with the collection. Returns the type and the index of its [`Segment`].
    #[inline(always)]
    fn find(&self, is_wanted: impl Fn(CollectionType) -> bool) -> Option<(CollectionType, usize)> {
        let Some(large) = self.large() else {
            let small = SmallCollection::of(&self.record);
            let of = small.element_type().filter(|of| is_wanted(*of))?;
            let hidden = self.hidden_in_page();
            return (hidden == 0 || hidden < small.rows_of(of).len()).then_some((of, 0));
        };
        large.segments().iter().enumerate().find_map(|(at, segment)| {
            match (segment.kind, segment.state) {
                (PageKind::Of(of), SegmentState::Visible) if is_wanted(of) => Some((of, at)),
                _ => None,
            }
        })
    }

    /// Returns the fields of the key's hash, even if they have all expired individually.
    #[inline]
    fn hash(&self) -> Option<ElementView<'_>> {
        let found = match self.visible_type {
            Some((CollectionType::Hash, _)) => self.visible_type,
            Some((of, _)) if of > CollectionType::Hash && !self.is_hash_expired => None,
            _ => self.find(|of| of == CollectionType::Hash),
        };
        Some(self.elements_at(found?))
    }

    /// Finds the next type after `previous` that has visible elements, and the index of its
    /// [`Segment`]. A key can have several types after a merge.
    fn type_after(&self, previous: Option<CollectionType>) -> Option<(CollectionType, usize)> {
        self.find(|of| Some(of) > previous && !(self.is_hash_expired && of == CollectionType::Hash))
    }

    /// Returns the elements that readers see.
    #[inline(always)]
    fn elements(&self) -> Option<ElementView<'_>> {
        Some(self.elements_at(self.visible_type?))
    }

    /// Calls `inspect` with the elements that readers see, compiled separately for each type (see
    /// [`for_type`]).
    #[inline(always)]
    fn with_elements<'c, R>(
        &'c self,
        inspect: impl FnOnce(ElementView<'c>) -> Option<R>,
    ) -> Option<R> {
        let (of, at) = self.visible_type?;
        for_type(
            of,
            #[inline(always)]
            |of| inspect(self.elements_at((of, at))),
        )
    }

    /// Returns the visible elements of every type. After a merge, a key can have several types, of
    /// which commands see only the first.
    fn all_visible(&self) -> impl Iterator<Item = ElementView<'_>> {
        iter::successors(self.visible_type, |(of, _)| self.type_after(Some(*of)))
            .map(|found| self.elements_at(found))
    }

    /// Returns true if there is an element that has not expired with the collection. A hash field
    /// counts even if its own expiry has passed.
    pub(crate) fn has_elements(&self) -> bool {
        self.find(|_| true).is_some()
    }

    /// Returns true if elements that have expired with the collection are still stored.
    pub(super) fn has_hidden_elements(&self) -> bool {
        self.hidden_in_page() > 0
            || self
                .large()
                .is_some_and(|large| large.in_state(SegmentState::Hidden).next().is_some())
    }

    /// Describes the collection as a candidate for eviction, and lowers its LFU counter by `age`.
    pub(crate) fn sampled(&self, age: &dyn Fn(LfuCounter) -> LfuCounter) -> SampledKey<'_> {
        let in_page = || {
            SmallCollection::of(&self.record)
                .elements()?
                .all()
                .map(|row| row.version().0.timestamp.millis())
                .max()
        };
        SampledKey {
            key: self.record.key(),
            usage: self.record.change_usage(age),
            written: self.large().map(LargeCollection::newest).or_else(in_page).unwrap_or_default(),
            expires: self.ttl_record.and_then(TtlRecord::expires),
            bytes: data::Collection::bytes(self),
        }
    }
}

impl data::Collection for Collection {
    fn key(&self) -> &[u8] {
        self.record.key()
    }

    fn ttl_record(&self) -> Option<TtlRecord> {
        self.ttl_record
    }

    fn oldest(&self) -> Option<Millis> {
        let in_page = || SmallCollection::of(&self.record).written().map(|[oldest, _]| oldest);
        self.large().map_or_else(in_page, LargeCollection::oldest)
    }

    fn first_written(&self) -> Option<Millis> {
        let of_small = || SmallCollection::of(&self.record).first_written();
        self.large().map_or_else(of_small, LargeCollection::first_written)
    }

    fn of(&self) -> Option<CollectionType> {
        self.visible_type.map(|(of, _)| of)
    }

    fn types(&self) -> usize {
        self.all_visible().count()
    }

    fn count(&self) -> usize {
        self.elements().map_or(0, ElementView::len)
    }

    fn expired(&self, now: Millis) -> usize {
        let fields = self.visible_type.filter(|(of, _)| *of == CollectionType::Hash);
        fields.map_or(0, |fields| self.elements_at(fields).expired(now))
    }

    fn last_position(&self) -> u64 {
        self.with_elements(
            #[inline(always)]
            |elements| Some(elements.last_position()),
        )
        .unwrap_or(0)
    }

    fn get(&self, name: &[u8]) -> Option<Element<'_>> {
        self.with_elements(
            #[inline(always)]
            |elements| elements.get(name),
        )
    }

    fn rank(&self, name: &[u8]) -> Option<usize> {
        self.elements()?.rank(name)
    }

    fn count_before(&self, score: f64, name: &[u8]) -> usize {
        self.elements().map_or(0, |elements| elements.count_before(score, name))
    }

    fn count_below(&self, name: &[u8]) -> usize {
        self.elements().map_or(0, |elements| elements.count_below(name))
    }

    fn indexed_by(
        &self,
        number: u64,
        from: &[u8],
        to: &[u8],
    ) -> (usize, Box<dyn Iterator<Item = Element<'_>> + '_>) {
        let Some(elements) = self.elements() else { return (0, Box::new(iter::empty())) };
        elements.filed(number, from, to)
    }

    fn extents(&self) -> Cow<'_, RunExtents> {
        self.elements().map(ElementView::extents).unwrap_or_default()
    }

    fn nth(&self, rank: usize) -> Option<Element<'_>> {
        self.with_elements(
            #[inline(always)]
            |elements| elements.nth(rank),
        )
    }

    fn values(&self, ranks: Range<usize>, visit: &mut dyn FnMut(&[u8]) -> bool) {
        let Some((CollectionType::List, at)) = self.visible_type else { return };
        let elements = self.elements_at((CollectionType::List, at)).rows;
        elements.each(
            ranks,
            #[inline(always)]
            |row| visit(row.plain_value().unwrap_or_default()),
        );
    }

    fn range(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Element<'_>> + '_> {
        let Some(elements) = self.elements() else { return Box::new(iter::empty()) };
        elements.range(ranks)
    }

    fn range_back(&self, ranks: Range<usize>) -> Box<dyn Iterator<Item = Element<'_>> + '_> {
        let Some(elements) = self.elements() else { return Box::new(iter::empty()) };
        elements.range_back(ranks)
    }

    fn scan(&self, cursor: u64, count: usize, visit: &mut dyn FnMut(Element<'_>)) -> u64 {
        self.elements().map_or(0, |elements| elements.scan(cursor, count, visit))
    }

    fn base(&self, name: &[u8]) -> Option<Bytes<'_>> {
        self.elements()?.base(name)
    }

    fn remnants(&self, name: &[u8], now: Millis) -> Vec<CollectionRecord<'_>> {
        let hash = self.hash().filter(|hash| hash.expired(now) > 0);
        hash.and_then(|it| it.with_shards(name, |it| it.remnants(now).cloned().collect()))
            .unwrap_or_default()
    }

    fn lapsed(&self, name: &[u8], now: Millis) -> Vec<CollectionRecord<'_>> {
        let elements = self.elements().filter(|elements| elements.rows.may_expire());
        elements
            .and_then(|it| it.with_shards(name, |it| it.lapsed(now).cloned().collect()))
            .unwrap_or_default()
    }

    fn has_shards(&self) -> bool {
        self.elements().is_some_and(ElementView::has_shards)
    }

    fn may_have_shards(&self) -> bool {
        use CollectionType::{Hash, SortedSet};
        let may_have = matches!(self.visible_type, Some((Hash | SortedSet, _)));
        self.is_hash_expired
            || may_have && self.elements().is_some_and(ElementView::may_have_shards)
    }

    fn shards<'c>(
        &'c self,
        name: &[u8],
        visit: &mut dyn FnMut(&CollectionRecord<'c>),
    ) -> Option<Bytes<'c>> {
        self.elements()?.shards(name, visit)
    }

    fn entries(&self) -> Box<dyn Iterator<Item = CollectionRecord<'_>> + '_> {
        Box::new(self.all_visible().flat_map(|elements| elements.rows.records(elements.key)))
    }

    fn garbage_from(&self, rank: usize) -> Box<dyn Iterator<Item = CollectionRecord<'_>> + '_> {
        let key = self.record.key();
        let has_remains = |large: &LargeCollection| {
            large
                .segments()
                .iter()
                .any(|segment| matches!(segment.state, SegmentState::Hidden | SegmentState::Reset))
        };
        match &self.form {
            // Every removal of an element calls this method, so the usual cases must be cheap.
            // Boxing an empty iterator allocates nothing.
            Representation::Packed { hidden: 0 } => Box::new(iter::empty()),
            Representation::Large(large) if !has_remains(large) => Box::new(iter::empty()),
            Representation::Packed { hidden } => {
                let small = SmallCollection::of(&self.record);
                let rows = small.element_type().map(|of| small.rows_of(of));
                let ranks = rank % hidden..*hidden;
                Box::new(rows.into_iter().flat_map(move |rows| rows.records_in(key, ranks.clone())))
            }
            Representation::Unpacked(large) | Representation::Large(large) => {
                let segments = || {
                    large.in_state(SegmentState::Hidden).chain(large.in_state(SegmentState::Reset))
                };
                let mut rank = rank % segments().map(|it| it.rows().len()).sum::<usize>().max(1);
                Box::new(segments().flat_map(move |segment| {
                    let skipped = rank.min(segment.rows().len());
                    rank -= skipped;
                    segment.rows().records_in(key, skipped..usize::MAX)
                }))
            }
        }
    }

    fn tally(&self) -> Option<&OriginTally> {
        if let Representation::Large(large) = &self.form { Some(large.tally()) } else { None }
    }

    fn fingerprint(&self) -> u64 {
        self.all_visible().map(ElementView::fingerprint).fold(0, u64::wrapping_add)
    }

    fn bytes(&self) -> usize {
        let segments =
            if let Representation::Large(large) = &self.form { large.bytes() } else { 0 };
        OVERHEAD + self.record.length() + segments
    }

    fn garbage_bytes(&self) -> usize {
        let Representation::Large(large) = &self.form else { return self.record.length() };
        let is_other = |segment: &&Segment| {
            segment.kind != PageKind::TtlRecord && segment.state != SegmentState::Reset
        };
        let others: usize = large.segments().iter().filter(is_other).map(Segment::bytes).sum();
        self.record.key().len() + large.bytes() - others
    }

    fn note_use(&self) {
        self.record.change_usage(used_again);
    }

    fn snapshot(&self) -> Arc<dyn data::Collection> {
        // If the record is marked as busy, the writer is editing it in place, so the snapshot needs
        // a copy of the record.
        let record = match self.record.is_busy() {
            true => self.record.copy_of_collection(None),
            false => self.record.clone(),
        };
        Arc::new(Collection { record, form: self.form.clone(), ..*self })
    }
}
